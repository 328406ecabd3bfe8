//! Compares the fields of a stored state or command with those that its decoded value writes again.
//!
//! A snapshot is streamed and may be large, so only its shape is kept: a tree of its fields, in which the items of a
//! list or a map share one node. A field that the type ignores, or reads through serde's buffer, also keeps samples of
//! its values. A sample that is not written again is a loss.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use serde::Serialize;

use super::fingerprint::{self, Seen, of_bytes};

/// The most distinct values that are kept of one field.
const SAMPLES: usize = 32;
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
    /// As `Renamed`, but only those of a field that is no longer written. A zero or an empty text counts too if `None`
    /// takes its place, as in a condition that is lost.
    RenamedInCommand,
}

#[derive(Clone, Copy)]
struct Sample {
    hash: u64,
    /// Its number among the buffered values. No decoder sees what serde drops from its buffer, and the type may have
    /// converted the value instead. So its loss is certain only if [another value](Probe) in its place changes nothing.
    probe: Option<u64>,
}

/// Replaces one buffered value while the whole is decoded.
#[derive(Clone, Copy)]
pub(super) struct Probe {
    pub(super) number: u64,
    /// The other value is either bytes that are not UTF-8, or `true`. Hardly any type accepts both.
    pub(super) is_bytes: bool,
}

/// Says whether the type ignores the buffered value with this number.
pub(super) type IsIgnored<'a> = &'a mut dyn FnMut(u64) -> bool;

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
    /// Its value was ignored or buffered. Otherwise the type has certainly read it.
    is_sampled: bool,
    /// The number of its first buffered value.
    first_buffered: Option<u64>,
    /// A sample was taken here or below.
    had_values: bool,
    /// The scalars that are not empty, until they are written again.
    samples: Vec<Sample>,
    /// An empty scalar other than `false` and null.
    zero: Option<Sample>,
    is_written: bool,
    /// `skip_serializing_if` has left it out.
    is_skipped: bool,
    /// How often it was stored, less how often it was written or skipped. The items of a list share their fields.
    unwritten: isize,
    /// The hashes of the names that it writes and that were not stored, and whether one of them has held `None`.
    added: BTreeSet<u64>,
    adds_none: bool,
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
    /// The number of buffered values so far.
    buffered: u64,
    probe: Option<Probe>,
}

impl StoredFields {
    pub(super) fn new() -> Self {
        Self { fields: vec![Field { is_written: true, ..Field::default() }], at: Some(0), ..Self::default() }
    }

    pub(super) fn probing(probe: Probe) -> Self {
        Self { probe: Some(probe), ..Self::default() }
    }

    /// The probe that replaces the latest buffered value.
    #[inline]
    pub(super) fn take_probe(&mut self) -> Option<Probe> {
        self.probe.take_if(|probe| probe.number == self.buffered)
    }

    /// Goes to the field of this name. The empty name leads to the values of a map.
    #[inline]
    pub(super) fn enter(&mut self, name: &str, is_in_buffer: bool) {
        self.at = self.at.and_then(|parent| self.child(parent, name, is_in_buffer));
        if let Some(at) = self.at {
            self.fields[at].unwritten += 1;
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
        self.buffered += u64::from(is_buffered);
        if let Some(at) = self.at {
            let field = &mut self.fields[at];
            field.is_sampled = true;
            field.first_buffered = field.first_buffered.or(is_buffered.then_some(self.buffered));
        }
    }

    /// Notes a scalar of such a value.
    pub(super) fn sample(&mut self, is_buffered: bool, hash: impl FnOnce() -> u64) {
        let Some(mut at) = self.at.filter(|at| self.fields[*at].samples.len() < SAMPLES) else {
            return;
        };

        let sample = Sample { hash: hash(), probe: is_buffered.then_some(self.buffered) };
        let field = &mut self.fields[at];
        if sample.hash == 0 {
            field.zero.get_or_insert(sample);
        } else if field.samples.iter().all(|known| known.hash != sample.hash) {
            field.samples.push(sample);
            while !std::mem::replace(&mut self.fields[at].had_values, true) {
                at = self.fields[at].parent;
            }
        }
    }

    /// The paths of the fields that `value`, which was decoded from the stored one, has lost.
    pub(super) fn losses(mut self, value: &impl Serialize, counted: Counted, is_ignored: IsIgnored<'_>) -> Vec<String> {
        let counts_zeros = counted == Counted::RenamedInCommand;
        if !self.fields[0].had_values && !counts_zeros {
            return Vec::new();
        }
        let unmoved = self.follow_writing(value);

        let mut lost = BTreeMap::new();
        for (at, field) in self.fields.iter().enumerate() {
            let parent = &self.fields[field.parent];
            // With an `alias`, a buffered value is written under another name. An ignored field has no alias.
            let has_moved =
                |sample: &Sample| sample.probe.is_some() && !field.is_written && !unmoved.contains(&sample.hash);
            let missing = field.samples.iter().find(|sample| !has_moved(sample));
            let is_absent = !field.is_written && !field.is_skipped;
            let zero = field.zero.filter(|_| counts_zeros && is_absent && parent.adds_none);
            if let Some(sample) = missing.copied().or(zero) {
                // The last field is probed, since the first may be a struct's tag, which is never read.
                lost.insert(self.outermost_unwritten(at), sample.probe);
            }
        }

        if counted == Counted::RenamedInCommand {
            // A field that keeps its name was not renamed. A command may write it and never read it, as a struct's tag.
            lost.retain(|at, _| self.fields[*at].unwritten > 0);
        }

        // Each probe decodes the whole value, so a first round without any leaves only the losses that may count.
        self.keep_counted(&mut lost, counted, &mut |_| true);
        lost.retain(|_, probe| probe.is_none_or(&mut *is_ignored));
        self.keep_counted(&mut lost, counted, is_ignored);
        lost.into_keys().map(|at| self.path(at)).collect()
    }

    fn keep_counted(&self, lost: &mut BTreeMap<usize, Option<u64>>, counted: Counted, is_ignored: IsIgnored<'_>) {
        if counted == Counted::All {
            return;
        }
        let mut parents: BTreeSet<_> = lost.keys().map(|at| self.fields[*at].parent).collect();
        parents.retain(|parent| self.has_renamed(*parent, lost, is_ignored));
        lost.retain(|at, _| parents.contains(&self.fields[*at].parent));
    }

    /// Marks what `value` writes. Returns the samples that it does not write in any field that was not stored.
    fn follow_writing(&mut self, value: &impl Serialize) -> HashSet<u64> {
        let samples = self.fields.iter().flat_map(|field| &field.samples);
        let mut unmoved: HashSet<u64> = samples.map(|sample| sample.hash).collect();

        let mut now = Writing::Stored(0);
        let mut outer = Vec::new();
        // If `Serialize` fails, the rest counts as not written.
        fingerprint::of(value, &mut |seen| {
            let (Writing::Stored(at) | Writing::AddedTo(at) | Writing::Below(at)) = now;
            let is_stored = matches!(now, Writing::Stored(_));
            match seen {
                Seen::Scalar(hash) => {
                    self.fields[at].samples.retain(|sample| sample.hash != hash);
                    if !is_stored {
                        unmoved.remove(&hash);
                    }
                }
                Seen::None => self.fields[at].adds_none |= matches!(now, Writing::AddedTo(_)),
                Seen::Field(name) | Seen::Key(name) => {
                    outer.push(now);
                    let is_key = matches!(seen, Seen::Key(_));
                    now = if is_stored { self.write(at, name, is_key) } else { Writing::Below(at) };
                }
                Seen::End => now = outer.pop().unwrap_or(now),
                Seen::Skipped(name) => {
                    if is_stored && let Some(&skipped) = self.fields[at].children.get(&name) {
                        self.fields[skipped].is_skipped = true;
                        self.fields[skipped].unwritten -= 1;
                    }
                }
            }
            true
        });
        unmoved
    }

    /// A key of a map may also be a name, as in a struct with `flatten`.
    fn write(&mut self, parent: usize, name: u64, is_key: bool) -> Writing {
        let outer = &mut self.fields[parent];
        let stored = outer.children.get(&name).or_else(|| outer.children.get(&ANY_KEY).filter(|_| is_key));
        if let Some(&stored) = stored {
            self.fields[stored].is_written = true;
            self.fields[stored].unwritten -= 1;
            return Writing::Stored(stored);
        }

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
    fn has_renamed(&self, parent: usize, lost: &BTreeMap<usize, Option<u64>>, is_ignored: IsIgnored<'_>) -> bool {
        let is_alias = |at: &&usize| {
            let field = &self.fields[**at];
            if field.is_written || field.is_skipped || lost.contains_key(at) {
                return false;
            }
            // An empty value is neither lost nor found elsewhere, so only a probe shows whether it was read.
            !field.is_sampled || field.had_values || field.first_buffered.is_some_and(|number| !is_ignored(number))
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
