//! Finds a field of a client's command that the command's type would ignore, and does not write itself.
//!
//! A type writes some fields that it never reads: the `tag` of a struct, and those with `skip_deserializing`. Encoding
//! the decoded command again shows which these are.
//!
//! A [`Tracker`] sees an ignored field unless serde first reads it into a buffer, as for `flatten`, `tag` and
//! `untagged`. In that case a field is suspect if it is missing once the command is encoded again. That also happens to
//! known fields, as by `alias`. So a suspect gets another value, and is unknown if that changes nothing.

use std::collections::HashSet;
use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::{Mode, Tracker};
use super::places::{each_field, skip_value, skipped_fields};
use super::requests::{follow, read_by_rules};
use super::{COMMAND_DEPTH, excerpts, fingerprint, read, to_bytes};

/// The most suspects of one command that are tested, since each test decodes the whole command.
const SUSPECTS: usize = 16;
/// Bytes that are not UTF-8, which few types accept and hardly any command contains.
const OTHER_VALUE: &[u8] = b"\xc4\x08\xff\xfe\x00probe";

/// Decodes a command by the present [rules](super::requests::Rules).
pub(super) fn read_command<C: Serialize + DeserializeOwned>(sent: &[u8]) -> io::Result<C> {
    read_by_rules(sent, || Tracker::new(Mode::Plain), |command, tracker| first_unknown(sent, command, tracker))
}

/// The path of an unknown field in `sent`, from which the `tracker` has seen `command` being decoded.
fn first_unknown<C: Serialize + DeserializeOwned>(sent: &[u8], command: &C, tracker: &Tracker) -> Option<String> {
    if tracker.ignored_paths().next().is_none() && !tracker.is_incomplete {
        return None;
    }

    // A command that cannot be encoded is refused later, for that reason.
    let encoded = to_bytes(command).ok().filter(|encoded| encoded != sent)?;
    let own = OwnFields::of(command, &encoded)?;
    let mut unread = Tracker::new(Mode::Plain);
    if tracker.ignored_paths().next().is_some() {
        follow::<C>(&encoded, &mut unread).ok()?;
    }

    let is_own = |path: &&str| unread.ignored_paths().any(|unread| unread == *path) || own.are_skipped(sent, path);
    match tracker.ignored_paths().find(|path| !is_own(path)) {
        Some(path) => Some(path.to_owned()),
        None if tracker.is_incomplete => dropped_from_buffer(sent, command, &own),
        None => None,
    }
}

/// The places of the fields that a command has when its type encodes it.
struct OwnFields {
    written: HashSet<u64>,
    /// The fields that would be written if they had another value.
    skipped: HashSet<u64>,
}

impl OwnFields {
    fn of(command: &impl Serialize, encoded: &[u8]) -> Option<Self> {
        let mut written = HashSet::new();
        each_field(encoded, |field| {
            written.insert(field.place);
        });
        let skipped = skipped_fields(command)?;
        Some(Self { written, skipped })
    }

    fn contains(&self, place: u64) -> bool {
        self.written.contains(&place) || self.skipped.contains(&place)
    }

    /// Whether the ignored fields at `path` are such as the type only leaves out. A path does not tell the items of a
    /// list apart, so no field of that name may be foreign.
    fn are_skipped(&self, sent: &[u8], path: &str) -> bool {
        let mut places = Vec::new();
        each_field(sent, |field| {
            let before = field.path.last().and_then(|name| path.strip_suffix(name));
            if before.is_some_and(|before| before.is_empty() || before.ends_with('.')) {
                places.push(field.place);
            }
        });
        places.iter().any(|place| self.skipped.contains(place)) && places.iter().all(|place| self.contains(*place))
    }
}

/// The path of the first foreign field in `sent` whose value has no effect on the `command` that was decoded from it.
fn dropped_from_buffer<C: Serialize + DeserializeOwned>(sent: &[u8], command: &C, own: &OwnFields) -> Option<String> {
    // Unlike the encoding, the hash does not depend on the order of a hash map.
    let hash = |command: &C| fingerprint::of(command, &mut |_| true).map(|found| found.hash);
    let original = hash(command)?;
    let is_ignored = |from_value: &[u8]| {
        let before = &sent[..sent.len() - from_value.len()];
        let mut after = from_value;
        skip_value(&mut after);
        let changed = read::<C>(&[before, OTHER_VALUE, after].concat(), COMMAND_DEPTH);
        changed.is_ok_and(|changed| hash(&changed) == Some(original))
    };

    // For each name of the current path: the field's value, if the field is one of the type's own.
    let mut around: Vec<Option<&[u8]>> = Vec::new();
    let mut tested = HashSet::new();
    let mut unknown = None;
    each_field(sent, |field| {
        let is_own = own.contains(field.place);
        around.truncate(field.path.len() - 1);
        around.push(is_own.then_some(field.from_value));

        // The items of a long list have the same suspects, which would use up the tests.
        let kind = (field.path.len(), field.path.last().copied());
        if is_own || unknown.is_some() || tested.len() == SUSPECTS || !tested.insert(kind) {
            return;
        }

        // If the type writes a field that it never reads, anything may be in it.
        let parent = around.iter().rev().find_map(|value| *value);
        if is_ignored(field.from_value) && !parent.is_some_and(is_ignored) {
            unknown = Some(excerpts::of_path(&field.path.join(".")).into_owned());
        }
    });
    unknown
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;
    use serde_json::{Value, json};

    use super::super::requests::{Rules, UnknownFields, with_rules};
    use super::*;

    #[derive(Default, Serialize, Deserialize)]
    #[serde(tag = "kind")]
    struct Set {
        to: u8,
        #[serde(skip_deserializing)]
        notes: Vec<Note>,
        #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
        trace: Option<Note>,
        #[serde(skip_serializing_if = "Option::is_none")]
        only_if: Option<u8>,
    }

    #[derive(Serialize, Deserialize)]
    struct Note {
        text: String,
    }

    #[derive(Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Buffered {
        Set(Set),
    }

    #[derive(Serialize, Deserialize)]
    enum Command {
        Pair(Set, Note),
        Buffered(Vec<Buffered>),
        Flat {
            #[serde(flatten)]
            note: Option<Note>,
            #[serde(flatten)]
            condition: Condition,
        },
    }

    #[derive(Serialize, Deserialize)]
    struct Condition {
        #[serde(skip_serializing_if = "Option::is_none")]
        only_if: Option<u8>,
    }

    fn note() -> Note {
        Note { text: "a".into() }
    }

    fn full() -> Set {
        Set { to: 1, notes: vec![note()], trace: Some(note()), only_if: None }
    }

    fn check(command: &impl Serialize) -> Result<(), String> {
        let bytes = to_bytes(command).expect("encoded");
        let rules = Rules { unknown_fields: UnknownFields::Refused, ..Rules::default() };
        with_rules(rules, || read_command::<Command>(&bytes)).map(drop).map_err(|error| error.to_string())
    }

    #[test]
    fn fields_that_a_type_writes_and_never_reads_are_accepted() {
        for set in [Set::default, full] {
            let list = vec![Buffered::Set(Set::default()), Buffered::Set(set())];
            for command in [Command::Pair(set(), note()), Command::Buffered(list)] {
                assert_eq!(check(&command), Ok(()));
                // JSON has the fields in another order.
                assert_eq!(check(&json!(command)), Ok(()));
            }
        }
    }

    #[test]
    fn a_misspelt_or_misplaced_field_beside_them_is_refused() {
        let pair = json!(Command::Pair(full(), note()));
        let list = json!(Command::Buffered(vec![Buffered::Set(full())]));
        for (command, object, name, path) in [
            (&pair, "/Pair/0", "onlyIf", "Pair.onlyIf"),
            (&pair, "/Pair/1", "only_if", "Pair.only_if"),
            (&pair, "/Pair/1", "trace", "Pair.trace"),
            (&list, "/Buffered/0", "onlyIf", "Buffered.onlyIf"),
        ] {
            let mut command = command.clone();
            command.pointer_mut(object).expect(object)[name] = Value::from(0);
            let why = check(&command).expect_err(path);
            assert!(why.starts_with(&format!("unknown field `{path}`")), "{why}");
        }
    }

    /// serde drops such a field as it drops a misspelt one, whose `null` can be a condition.
    #[test]
    fn a_null_within_flatten_is_refused_only_where_it_is_dropped() {
        assert_eq!(check(&json!({ "Flat": { "only_if": null } })), Ok(()));
        assert_eq!(check(&json!({ "Flat": { "text": "a" } })), Ok(()));

        let why = check(&json!({ "Flat": { "text": null } })).expect_err("dropped");
        assert!(why.starts_with("unknown field `Flat.text`"), "{why}");
    }
}
