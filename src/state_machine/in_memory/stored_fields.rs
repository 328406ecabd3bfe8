//! Compares the fields of a stored state or command with those that its decoded value writes again.
//!
//! A snapshot is streamed and may be large, so only its shape is kept: a tree of its fields, in which the items of a
//! list or a map share one node. A field that the type ignores, or reads through serde's buffer, also keeps samples of
//! its values. A sample that is not written again is a loss.
//!
//! A field that holds only [blanks](Blank) may have been emptied for its removal. So it is a loss only if its struct
//! has gained a field, which may be the same one under another name.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use super::fingerprint::{self, Detail, Seen, of_bytes};

/// The most distinct values that are kept of one field.
const SAMPLES: usize = 32;
/// The most samples of one field that are tested for a removed variant.
const VARIANT_SAMPLES: usize = 4;
/// The most fields that are followed in one struct, and in all.
const FIELDS: Limit = Limit { in_struct: 1024, in_all: 1 << 16 };
/// The same in serde's buffer, where the keys of a large map look like fields and must not crowd the others out.
const BUFFERED_FIELDS: Limit = Limit { in_struct: 128, in_all: 1 << 14 };
/// Fields above this depth are followed even after a recursive type has filled the tree.
const SHALLOW: usize = 4;
/// The characters of a name that are kept for a message.
const NAME_CHARS: usize = 128;
/// The hash of the empty name, which stands for any key of a map.
const ANY_KEY: u64 = 0;

struct Limit {
    in_struct: usize,
    in_all: usize,
}

/// The position of a field in the tree, or `None` where the decoding is not followed.
pub(super) type Position = Option<usize>;

/// The losses that make a value unusable.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Counted {
    All,
    /// Only those whose struct writes a field that was not stored. A newer program may add fields, but not rename them.
    Renamed,
    /// As `Renamed`, but only those of a field that is no longer written.
    RenamedInCommand,
}

#[derive(Clone, Copy)]
struct Sample {
    hash: u64,
    /// Its number, if it was buffered. No decoder sees what serde drops from its buffer, and the type may have
    /// converted the value instead. So its loss is certain only if [another value](Probe) in its place changes
    /// nothing.
    probe: Option<u64>,
}

/// A value other than nil that gives no sample. Each kind says more than the one before.
#[derive(Clone, Copy, PartialEq, PartialOrd)]
pub(super) enum Blank {
    /// A collection without items.
    Empty,
    /// A zero, `false` or an empty text.
    Zero,
    /// A collection with items, or a struct.
    Filled,
}

#[derive(Clone, Copy)]
struct StoredBlank {
    kind: Blank,
    /// As in a [`Sample`].
    probe: Option<u64>,
    /// The number of the field's name in front of it.
    name: u64,
}

/// Replaces one name or buffered value while the whole is decoded. Both are numbered in the order of the input.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub(super) number: u64,
    pub(super) substitute: Substitute,
}

#[derive(Clone, Copy)]
pub(super) enum Substitute {
    /// Bytes that are not UTF-8. Hardly any type accepts both these and `true`.
    Bytes,
    True,
    Name(&'static str),
    /// The index of no variant, which a tag takes only with `serde(other)`.
    UnknownTag,
    /// The same for an ordinary enum in serde's buffer.
    UnknownVariant,
}

/// What only further decodings can tell about the name or value with a number.
#[derive(Clone, Copy)]
pub(super) enum Question {
    /// Whether the type ignores the value.
    Ignored(u64),
    /// Whether it is the name of a variant that is read as `serde(other)`.
    OtherVariant(u64),
    /// Whether the field's value would be kept under this other name.
    KeptAs(u64, &'static str),
}

pub(super) type Ask<'a> = &'a mut dyn FnMut(Question) -> bool;

#[derive(Default)]
struct Field {
    name: String,
    parent: usize,
    depth: usize,
    /// By the hash of their names.
    children: BTreeMap<u64, usize>,
    /// Some of its stored fields are not among the `children`.
    is_full: bool,
    /// It is part of a value that went into serde's buffer as a whole.
    is_in_buffer: bool,
    is_variant: bool,
    /// The number of its name, if it is a variant that its enum does not list.
    unlisted: Option<u64>,
    /// The number of its name where it was stored last.
    latest_name: u64,
    /// Its value was ignored or buffered. Otherwise the type has certainly read it.
    is_sampled: bool,
    /// The number of its first buffered value.
    first_buffered: Option<u64>,
    /// A sample was taken here or below.
    had_values: bool,
    /// The scalars that are not empty, until they are written again.
    samples: Vec<Sample>,
    /// The first one of the highest kind.
    blank: Option<StoredBlank>,
    is_written: bool,
    /// `skip_serializing_if` has left it out.
    is_skipped: bool,
    /// How often it was stored, less how often it was written or skipped. The items of a list share their fields.
    unwritten: isize,
    /// The hashes of the names that it writes and that were not stored.
    added: BTreeSet<u64>,
    /// One of those holds `None` or a scalar that is not empty.
    adds_other_than_zeros: bool,
    /// The names that `skip_serializing_if` leaves out and that were not stored.
    never_stored: BTreeSet<&'static str>,
}

/// Where a value is being written.
#[derive(Clone, Copy)]
enum Writing {
    Stored(usize),
    /// A field of this one that was not stored.
    AddedTo(usize),
    /// Somewhere within such a field.
    Below(usize),
}

/// The shape of a stored value. The default follows nothing.
#[derive(Default)]
pub(super) struct StoredFields {
    /// The first one is the value as a whole.
    fields: Vec<Field>,
    pub(super) at: Position,
    /// The number of the latest name or buffered value.
    number: u64,
    probe: Option<Probe>,
    /// How often each name is written or skipped within the fields that were not stored, by its depth.
    moved: BTreeMap<(usize, &'static str), isize>,
}

impl StoredFields {
    pub(super) fn new() -> Self {
        Self { fields: vec![Field { is_written: true, ..Field::default() }], at: Some(0), ..Self::default() }
    }

    pub(super) fn probing(probe: Probe) -> Self {
        Self { probe: Some(probe), ..Self::default() }
    }

    /// Numbers a name or a buffered value, and returns what a probe puts in its place.
    #[inline]
    pub(super) fn count(&mut self) -> Option<Substitute> {
        self.number += 1;
        self.probe.filter(|probe| probe.number == self.number).map(|probe| probe.substitute)
    }

    /// Goes to the field of this name. The empty name leads to the values of a map.
    #[inline]
    pub(super) fn enter(&mut self, name: &str, is_in_buffer: bool) {
        self.at = self.at.and_then(|parent| self.child(parent, name, is_in_buffer));
        if let Some(at) = self.at {
            self.fields[at].unwritten += 1;
            self.fields[at].latest_name = self.number;
        }
    }

    /// Goes to a variant of an enum that has `listed` its variants. A tag lists none.
    #[inline]
    pub(super) fn enter_variant(&mut self, name: &str, listed: &[&str]) {
        self.enter(name, false);
        if let Some(at) = self.at
            && !std::mem::replace(&mut self.fields[at].is_variant, true)
        {
            self.fields[at].unlisted = (!listed.contains(&name)).then_some(self.number);
        }
    }

    fn child(&mut self, parent: usize, name: &str, is_in_buffer: bool) -> Position {
        let hash = of_bytes(name);
        let next = self.fields.len();
        let outer = &mut self.fields[parent];
        if let Some(known) = outer.children.get(&hash) {
            return Some(*known);
        }

        let limit = if is_in_buffer { BUFFERED_FIELDS } else { FIELDS };
        let has_room = next < limit.in_all || (!is_in_buffer && outer.depth < SHALLOW);
        if !has_room || outer.children.len() >= limit.in_struct {
            outer.is_full = true;
            return None;
        }

        outer.children.insert(hash, next);
        let depth = outer.depth + 1;
        let name = name.chars().take(NAME_CHARS).collect();
        self.fields.push(Field { name, parent, depth, is_in_buffer, ..Field::default() });
        Some(next)
    }

    /// Notes that the current value is ignored or buffered.
    #[inline]
    pub(super) fn begin_samples(&mut self, is_buffered: bool) {
        if let Some(at) = self.at {
            let field = &mut self.fields[at];
            field.is_sampled = true;
            field.first_buffered = field.first_buffered.or(is_buffered.then_some(self.number));
        }
    }

    /// Notes a scalar of such a value.
    pub(super) fn sample(&mut self, is_buffered: bool, hash: impl FnOnce() -> u64) {
        let Some(mut at) = self.at.filter(|at| self.fields[*at].samples.len() < SAMPLES) else {
            return;
        };

        let sample = Sample { hash: hash(), probe: is_buffered.then_some(self.number) };
        let field = &mut self.fields[at];
        if sample.hash == 0 {
            self.blank(is_buffered, Blank::Zero);
        } else if field.samples.iter().all(|known| known.hash != sample.hash) {
            field.samples.push(sample);
            while !std::mem::replace(&mut self.fields[at].had_values, true) {
                at = self.fields[at].parent;
            }
        }
    }

    /// Notes a blank in such a value.
    pub(super) fn blank(&mut self, is_buffered: bool, kind: Blank) {
        if let Some(field) = self.at.map(|at| &mut self.fields[at])
            && field.blank.is_none_or(|known| known.kind < kind)
        {
            field.blank =
                Some(StoredBlank { kind, probe: is_buffered.then_some(self.number), name: field.latest_name });
        }
    }

    /// The paths of the fields and variants that `value`, which was decoded from the stored one, has lost.
    pub(super) fn losses(mut self, value: &impl Serialize, counted: Counted, ask: Ask<'_>) -> Vec<String> {
        if !self.fields.iter().any(|field| field.had_values || field.blank.is_some() || field.unlisted.is_some()) {
            return Vec::new();
        }
        let unmoved = self.follow_writing(value);

        let mut lost = BTreeMap::new();
        for (at, field) in self.fields.iter().enumerate() {
            // With an `alias`, a buffered value is written under another name. An ignored field has no alias.
            let has_moved =
                |sample: &Sample| sample.probe.is_some() && !field.is_written && !unmoved.contains(&sample.hash);
            if let Some(sample) = field.samples.iter().find(|sample| !has_moved(sample)) {
                // The last field is probed, since the first may be a struct's tag, which is never read.
                lost.insert(self.outermost_unwritten(at), sample.probe);
            } else if let Some(blank) = field.blank.filter(|blank| self.is_displaced(field, *blank, counted, ask)) {
                lost.insert(at, blank.probe);
            }
        }

        if counted == Counted::RenamedInCommand {
            // A field that keeps its name was not renamed. A command may write it and never read it, as a struct's tag.
            lost.retain(|at, _| self.fields[*at].unwritten > 0);
        }

        // Each probe decodes the whole value, so a first round without any leaves only the losses that may count.
        self.keep_counted(&mut lost, counted, &mut |_| true);
        lost.retain(|_, probe| probe.is_none_or(|number| ask(Question::Ignored(number))));
        self.keep_counted(&mut lost, counted, ask);

        let is_lost = |at: &usize| lost.contains_key(at) || self.has_other_variant(&self.fields[*at], ask);
        let mut lost: Vec<_> = (0..self.fields.len()).filter(is_lost).collect();
        // This comes last, so that it uses up no probes that the others need.
        if lost.is_empty() && counted == Counted::All {
            lost.extend(self.displaced_below_alias(ask));
        }
        lost.into_iter().map(|at| self.path(at)).collect()
    }

    /// Whether a field that holds only blanks is gone, and its struct has another one that may stand for it.
    fn is_displaced(&self, field: &Field, blank: StoredBlank, counted: Counted, ask: Ask<'_>) -> bool {
        let parent = &self.fields[field.parent];
        if field.had_values || field.unwritten <= 0 || parent.is_full {
            return false;
        }

        let has_gained = match blank.kind {
            Blank::Filled => !parent.added.is_empty(),
            Blank::Zero if counted == Counted::All && blank.probe.is_none() => !parent.added.is_empty(),
            // A zero that is written as a zero has lost nothing, and an `alias` in a buffer then needs no probe.
            Blank::Zero | Blank::Empty => parent.adds_other_than_zeros,
        };
        // A field that is left out everywhere may as well be an old one, so it counts only if it would take the value.
        let may_be_left_out = counted == Counted::All && blank.kind != Blank::Empty;
        has_gained || may_be_left_out && parent.never_stored.iter().any(|name| ask(Question::KeptAs(blank.name, name)))
    }

    /// The first field that [is displaced](Self::is_displaced) in a struct which is written below another name than it
    /// was stored. Nothing tells which name that is. So the struct may have gained any field that has become more
    /// frequent at that depth, which counts only if it would take the value.
    fn displaced_below_alias(&self, ask: Ask<'_>) -> Option<usize> {
        let is_below = |field: &&Field| !self.fields[field.parent].is_written;
        let mut gains: BTreeMap<(usize, &str), isize> = self.moved.clone();
        for field in self.fields.iter().filter(is_below) {
            *gains.entry((field.depth, &field.name)).or_default() -= field.unwritten;
        }
        let gained: Vec<_> = self.moved.keys().filter(|key| gains[key] > 0).collect();

        self.fields.iter().position(|field| {
            let parent = &self.fields[field.parent];
            let is_gone = is_below(&field) && !parent.is_full && gains[&(field.depth, &*field.name)] < 0;
            let Some(blank) = field.blank.filter(|blank| is_gone && !field.had_values && blank.kind != Blank::Empty)
            else {
                return false;
            };

            let is_new = |name| !parent.children.contains_key(&of_bytes(name));
            let mut names = gained.iter().filter(|(depth, name)| *depth == field.depth && is_new(name)).peekable();
            names.peek().is_some()
                && blank.probe.is_none_or(|number| ask(Question::Ignored(number)))
                && names.any(|(_, name)| ask(Question::KeptAs(blank.name, name)))
        })
    }

    /// Whether this is a variant that was read as `serde(other)`, or holds one in serde's buffer.
    fn has_other_variant(&self, field: &Field, ask: Ask<'_>) -> bool {
        let mut is_other = |number| ask(Question::OtherVariant(number));
        if field.is_written {
            field.samples.iter().filter_map(|sample| sample.probe).take(VARIANT_SAMPLES).any(is_other)
        } else {
            // An obsolete field writes none of its variants.
            self.fields[field.parent].is_written && field.unlisted.is_some_and(&mut is_other)
        }
    }

    fn keep_counted(&self, lost: &mut BTreeMap<usize, Option<u64>>, counted: Counted, ask: Ask<'_>) {
        if counted == Counted::All {
            return;
        }
        let mut parents: BTreeSet<_> = lost.keys().map(|at| self.fields[*at].parent).collect();
        parents.retain(|parent| self.has_renamed(*parent, lost, ask));
        lost.retain(|at, _| parents.contains(&self.fields[*at].parent));
    }

    /// Marks what `value` writes. Returns the samples that it does not write in any field that was not stored.
    fn follow_writing(&mut self, value: &impl Serialize) -> HashSet<u64> {
        let samples = self.fields.iter().flat_map(|field| &field.samples);
        let mut unmoved: HashSet<u64> = samples.map(|sample| sample.hash).collect();

        let mut now = Writing::Stored(0);
        let mut outer = Vec::new();
        // If `Serialize` fails, the rest counts as not written.
        fingerprint::of(value, Detail::Exact, &mut |seen| {
            let (Writing::Stored(at) | Writing::AddedTo(at) | Writing::Below(at)) = now;
            let is_stored = matches!(now, Writing::Stored(_));
            if !is_stored && let Seen::Field(_, name) | Seen::Skipped(name) = seen {
                *self.moved.entry((outer.len() + 1, name)).or_default() += 1;
            }
            match seen {
                Seen::Scalar(hash) => {
                    self.fields[at].samples.retain(|sample| sample.hash != hash);
                    if !is_stored {
                        unmoved.remove(&hash);
                        self.fields[at].adds_other_than_zeros |= hash != 0;
                    } else if let Some(&named) = self.fields[at].children.get(&hash) {
                        // A unit variant and a tag are written as their names.
                        let named = &mut self.fields[named];
                        named.is_written |= named.is_variant;
                    }
                }
                Seen::None => self.fields[at].adds_other_than_zeros |= !is_stored,
                Seen::Field(name, _) | Seen::Key(name) => {
                    outer.push(now);
                    let is_key = matches!(seen, Seen::Key(_));
                    now = if is_stored { self.write(at, name, is_key) } else { Writing::Below(at) };
                }
                Seen::End => now = outer.pop().unwrap_or(now),
                Seen::Skipped(name) if is_stored => self.skip(at, name),
                Seen::Skipped(_) => {}
            }
            true
        });
        unmoved
    }

    fn skip(&mut self, parent: usize, name: &'static str) {
        if let Some(&skipped) = self.fields[parent].children.get(&of_bytes(name)) {
            self.fields[skipped].is_skipped = true;
            self.fields[skipped].unwritten -= 1;
        } else {
            self.fields[parent].never_stored.insert(name);
        }
    }

    /// A key of a map may also be a name, as in a struct with `flatten`. But a key that is a variant is like any other.
    fn write(&mut self, parent: usize, name: u64, is_key: bool) -> Writing {
        let children = &self.fields[parent].children;
        let named = children.get(&name);
        let of_map = children.get(&ANY_KEY).filter(|_| is_key);
        let stored =
            if named.is_some_and(|at| self.fields[*at].is_variant) { of_map.or(named) } else { named.or(of_map) };
        if let Some(&stored) = stored {
            self.fields[stored].is_written = true;
            self.fields[stored].unwritten -= 1;
            return Writing::Stored(stored);
        }

        let outer = &mut self.fields[parent];
        if outer.added.len() <= FIELDS.in_struct {
            outer.added.insert(name);
        }
        Writing::AddedTo(parent)
    }

    /// The field that was dropped from serde's buffer, given one within it.
    fn outermost_unwritten(&self, mut at: usize) -> usize {
        loop {
            let field = &self.fields[at];
            let is_part = field.is_in_buffer || field.name.is_empty();
            if !is_part || self.fields[field.parent].is_written {
                return at;
            }
            at = field.parent;
        }
    }

    /// Whether a struct writes more fields that were not stored than it has read under an `alias`.
    fn has_renamed(&self, parent: usize, lost: &BTreeMap<usize, Option<u64>>, ask: Ask<'_>) -> bool {
        let is_alias = |at: &&usize| {
            let field = &self.fields[**at];
            if field.is_written || field.is_skipped || lost.contains_key(at) {
                return false;
            }
            // An empty value is neither lost nor found elsewhere, so only a probe shows whether it was read.
            let is_read = |number| !ask(Question::Ignored(number));
            !field.is_sampled || field.had_values || field.first_buffered.is_some_and(is_read)
        };
        let outer = &self.fields[parent];
        !outer.is_full && outer.added.len() > outer.children.values().filter(is_alias).count()
    }

    fn path(&self, at: usize) -> String {
        let outward = std::iter::successors(Some(at), |at| (*at != 0).then(|| self.fields[*at].parent));
        let mut names: Vec<_> = outward.map(|at| &*self.fields[at].name).filter(|name| !name.is_empty()).collect();
        names.reverse();
        names.join(".")
    }
}
