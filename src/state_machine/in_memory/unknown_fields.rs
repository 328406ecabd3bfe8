//! Finds a field of a command or a query that its type would ignore.
//!
//! A type writes some fields that it never reads: the `tag` of a struct, those with `skip_deserializing`, and those
//! that are renamed in one direction. Encoding the decoded request again shows which these are. Any other ignored field
//! is *unknown*. One of these is *lost* if it is no tag, and is not written again with the value that was sent.
//!
//! A [`Tracker`] sees an ignored field unless serde first reads it into a buffer, as for `flatten`, `tag` and
//! `untagged`. In that case a field is suspect if it is missing or changed once the request is encoded again. That also
//! happens to fields that are read, as by `alias` or a conversion. So a suspect gets other values, and is ignored if
//! they change nothing.
//!
//! A variant may be written and not read too, and `serde(other)` then takes its place. Only in the type's own encoding
//! is that certainly a mistake. There, whatever would stop a replay is refused.

use std::cell::{OnceCell, RefCell};
use std::collections::{HashMap, HashSet};
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::{Mode, Tracker};
use super::places::{Declared, Field, each_field, each_leaf, take_value};
use super::requests::{UnknownFields, follow, read_by_rules};
use super::{COMMAND_DEPTH, excerpts, fingerprint, losses, read, to_bytes};

/// The most suspects of one kind that are tested, since each test decodes the whole request.
const SUSPECTS: usize = 16;
/// Bytes that are not UTF-8, which few types accept and hardly any request contains.
const OTHER_VALUE: &[u8] = b"\xc4\x08\xff\xfe\x00probe";
/// `true`, 1 and "a". A type that takes its default in place of an invalid value may still read one of these.
const COMMON_VALUES: [&[u8]; 3] = [b"\xc3", b"\x01", b"\xa1a"];

const LOST: &str = "is written but not read, so its value would be lost: give it the same name in both directions, \
                    with `alias` for another one, and remove `skip_deserializing` or leave the field at its default";
const OTHER_VARIANT: &str = "would be read as `serde(other)` or dropped: give each variant and field the same name in \
                             both directions, with `alias` for another one, and remove `skip_deserializing`";

/// Decodes a command by the present [rules](super::requests::Rules).
pub(super) fn read_command<C: Serialize + DeserializeOwned>(sent: &[u8]) -> io::Result<C> {
    read_by_rules(sent, |command, tracker, rule| {
        let rule = if rule == UnknownFields::OfNewerProgram { UnknownFields::Allowed } else { rule };
        Comparison::new(sent, command, tracker)?.objection(rule)
    })
}

/// The same for a query.
#[cfg(any(test, feature = "client"))]
pub(super) fn read_query<Q: Serialize + DeserializeOwned>(sent: &[u8]) -> io::Result<Q> {
    read_by_rules(sent, |query, tracker, rule| Comparison::new(sent, query, tracker)?.objection(rule))
}

/// A request as it was sent, and as its type writes it again.
struct Comparison<'a, R> {
    sent: &'a [u8],
    request: &'a R,
    encoded: Vec<u8>,
    /// It has followed the decoding of `sent`.
    tracker: Tracker,
    /// The places of the fields in `encoded`.
    written: HashSet<u64>,
    /// The [keys](Field::keys) of its tags, since a set moves its items and drops those that are repeated.
    tags: HashSet<u64>,
    /// The places of the fields that would be written if they had another value.
    skipped: HashSet<u64>,
    hash: OnceCell<Option<u64>>,
    /// Whether the fields that have been tested are ignored, by their distance from the end of `sent`.
    tested: RefCell<HashMap<usize, bool>>,
}

impl<'a, R: Serialize + DeserializeOwned> Comparison<'a, R> {
    /// Returns `None` if there is no difference. The `tracker` may lack the names of the ignored fields.
    fn new(sent: &'a [u8], request: &'a R, mut tracker: Tracker) -> Option<Self> {
        // A request that cannot be encoded has no fields of its own.
        let encoded = to_bytes(request).unwrap_or_default();
        if encoded == sent {
            return None;
        }

        if tracker.ignored_paths().next().is_some() {
            tracker = Self::tracked(sent);
        }
        let declared = Declared::by(request);
        let mut written = HashSet::new();
        let mut tags = HashSet::new();
        each_field(&encoded, |field, _| {
            written.insert(field.place);
            if declared.tags.contains(&field.place) {
                tags.insert(field.keys);
            }
        });
        Some(Self {
            sent,
            request,
            encoded,
            tracker,
            written,
            tags,
            skipped: declared.skipped,
            hash: OnceCell::new(),
            tested: RefCell::default(),
        })
    }

    fn tracked(bytes: &[u8]) -> Tracker {
        let mut tracker = Tracker::new(Mode::Plain);
        let _ = follow::<R>(bytes, &mut tracker);
        tracker
    }

    /// Why the request is refused under this rule, if it is.
    fn objection(&self, rule: UnknownFields) -> Option<String> {
        let cure = match rule {
            // An earlier variant may have matched without the field, and then both cures would apply the wrong command.
            UnknownFields::Refused if self.tracker.is_incomplete => {
                "correct it or leave it out, or let the service call `allow_unknown_fields`; but if it belongs to an \
                 `untagged` enum, use an ordinary one"
            }
            UnknownFields::Refused => "correct it or leave it out, or let the service call `allow_unknown_fields`",
            UnknownFields::Lost => {
                "use an ordinary enum in place of `untagged`, give the field and its variant the same name in both \
                 directions, or `skip` the field"
            }
            _ => "this node runs an older program, so leave the field out or nil until every node is upgraded",
        };
        let unknown = |path: String| format!("unknown field `{}`: {cure}", path.escape_debug());

        if matches!(rule, UnknownFields::Refused | UnknownFields::Lost)
            && let Some(path) = self.first_unknown()
        {
            return Some(unknown(path));
        }
        let missing = self.missing_leaves();
        if missing.is_empty() {
            return None;
        }

        match self.first_lost(&missing, |field| rule != UnknownFields::Allowed || self.is_own(field)) {
            Some((path, false)) if rule == UnknownFields::OfNewerProgram => Some(unknown(path)),
            Some((path, _)) => Some(format!("`{}` {LOST}", path.escape_debug())),
            None if rule == UnknownFields::Lost => {
                let lost = losses::of_command(self.sent, self.request).ok()?;
                Some(format!("`{}` {OTHER_VARIANT}", excerpts::of_path(lost.first()?).escape_debug()))
            }
            None => None,
        }
    }

    /// Whether the type writes this field, or would if it had another value.
    fn is_own(&self, field: &Field<'_>) -> bool {
        self.written.contains(&field.place) || self.skipped.contains(&field.place) || self.tags.contains(&field.keys)
    }

    /// The path of an ignored field that is none of the type's own, whatever its value.
    fn first_unknown(&self) -> Option<String> {
        if self.tracker.ignored_paths().next().is_some() {
            let unread = Self::tracked(&self.encoded);
            let is_own = |path: &str| unread.ignored_paths().any(|unread| unread == path) || self.are_skipped(path);
            // The path is empty if the type takes any request.
            if let Some(path) = self.tracker.ignored_paths().find(|path| !path.is_empty() && !is_own(path)) {
                return Some(path.to_owned());
            }
        }
        if self.tracker.is_incomplete { self.dropped_from_buffer() } else { None }
    }

    /// Whether the ignored fields at `path` are such as the type only leaves out. A path does not tell the items of a
    /// list apart, so no field of that name may be foreign.
    fn are_skipped(&self, path: &str) -> bool {
        let mut has_skipped = false;
        let mut has_foreign = false;
        each_field(self.sent, |field, _| {
            if path.strip_suffix(field.name).is_some_and(|before| before.is_empty() || before.ends_with('.')) {
                has_skipped |= self.skipped.contains(&field.place);
                has_foreign |= !self.is_own(field);
            }
        });
        has_skipped && !has_foreign
    }

    /// The path of the first foreign field whose value has no effect on the request.
    fn dropped_from_buffer(&self) -> Option<String> {
        let mut suspects = Suspects::default();
        let mut unknown = None;
        each_field(self.sent, |field, path| {
            if unknown.is_some() || self.is_own(field) || !suspects.admit(path) {
                return;
            }

            // Within a field that the type writes and never reads, it is that field which is lost.
            let parent = path.iter().rfind(|outer| self.is_own(outer));
            if self.is_ignored(field) && !parent.is_some_and(|parent| self.is_ignored(parent)) {
                unknown = Some(joined(path));
            }
        });
        unknown
    }

    /// The [leaves](each_leaf) that are sent more often than they are written again.
    fn missing_leaves(&self) -> HashMap<u64, isize> {
        let mut missing = HashMap::<u64, isize>::new();
        each_leaf(self.sent, |leaf, _| *missing.entry(leaf).or_default() += 1);
        each_leaf(&self.encoded, |leaf, _| _ = missing.entry(leaf).and_modify(|count| *count -= 1));
        missing.retain(|_, count| *count > 0);
        missing
    }

    /// The path of the first ignored field that `counts`, is neither nil nor a tag, and has a `missing` leaf. The
    /// result also says whether it is one of the type's own.
    fn first_lost(&self, missing: &HashMap<u64, isize>, counts: impl Fn(&Field<'_>) -> bool) -> Option<(String, bool)> {
        // Conversions must not use up the tests of the fields that the tracker has seen ignored.
        let ignored: HashSet<_> = self.tracker.ignored_paths().map(last_name).collect();
        let mut seen = Suspects::default();
        let mut buffered = Suspects::default();
        let mut lost = None;
        each_leaf(self.sent, |leaf, around| {
            if lost.is_some() || !missing.contains_key(&leaf) {
                return;
            }
            let Some(depth) = around.iter().rposition(|field| !field.is_nil() && counts(field)) else {
                return;
            };

            let path = &around[..=depth];
            let is_seen = path.iter().any(|field| ignored.contains(last_name(field.name)));
            let is_suspect =
                if is_seen { seen.admit(path) } else { self.tracker.is_incomplete && buffered.admit(path) };
            let field = &path[depth];
            if is_suspect
                && !self.tags.contains(&field.keys)
                && self.is_ignored(field)
                && COMMON_VALUES.iter().all(|value| self.is_same_with(field, value))
                // A type that takes its default for all these values still refuses a repeated field that it reads.
                && field.repeated_in(self.sent).is_some_and(|repeated| self.is_same_as(&repeated))
            {
                let outermost = path.partition_point(|field| !self.is_ignored(field)).min(depth);
                lost = Some((joined(&path[..=outermost]), self.is_own(&path[outermost])));
            }
        });
        lost
    }

    /// Whether another value in a field of `sent` changes nothing.
    fn is_ignored(&self, field: &Field<'_>) -> bool {
        let test = || self.is_same_with(field, OTHER_VALUE);
        *self.tested.borrow_mut().entry(field.from_value.len()).or_insert_with(test)
    }

    fn is_same_with(&self, field: &Field<'_>, value: &[u8]) -> bool {
        let before = &self.sent[..self.sent.len() - field.from_value.len()];
        let mut after = field.from_value;
        take_value(&mut after);
        self.is_same_as(&[before, value, after].concat())
    }

    fn is_same_as(&self, other: &[u8]) -> bool {
        let changed = read::<R>(other, COMMAND_DEPTH);
        let original = || *self.hash.get_or_init(|| fingerprint::exact(self.request));
        changed.is_ok_and(|changed| fingerprint::exact(&changed) == original())
    }
}

/// The names and depths of the fields that have been tested.
#[derive(Default)]
struct Suspects<'a>(HashSet<(usize, Option<&'a str>)>);

impl<'a> Suspects<'a> {
    /// Whether to test the last field of `path`. The items of a long list have the same suspects, which would use up
    /// the tests.
    fn admit(&mut self, path: &[Field<'a>]) -> bool {
        self.0.len() < SUSPECTS && self.0.insert((path.len(), path.last().map(|field| field.name)))
    }
}

fn joined(path: &[Field<'_>]) -> String {
    let names: Vec<_> = path.iter().map(|field| field.name).collect();
    excerpts::of_path(&names.join(".")).into_owned()
}

fn last_name(path: &str) -> &str {
    path.rsplit_once('.').map_or(path, |(_, name)| name)
}

#[cfg(test)]
mod tests;
