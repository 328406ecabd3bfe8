//! Finds a field of a client's command that the command's type would ignore.
//!
//! A [`Tracker`] sees such a field unless serde first reads it into a buffer, as for `flatten`, `tag` and `untagged`.
//! In that case a field is suspect if it is missing once the command is encoded again. That also happens to known
//! fields, by `alias` and `skip_serializing_if`. So a suspect gets another value, and is unknown if that changes nothing.

use std::collections::HashSet;
use std::marker::PhantomData;

use rmp_serde::Deserializer;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::fields::Tracker;
use super::{COMMAND_DEPTH, Unreadable, fingerprint, invalid, read, read_with, to_bytes};
use crate::state_machine::CommandError;

/// The most suspects of one command that are tested, since each test decodes the whole command.
const SUSPECTS: usize = 16;
/// Bytes that are not UTF-8, which few types accept and hardly any command contains.
const OTHER_VALUE: &[u8] = b"\xc4\x08\xff\xfe\x00probe";

/// Refuses a command with a field that `C` ignores. If it is no `C` at all, the error names the field at fault.
pub(crate) fn deny_unknown_fields<C: Serialize + DeserializeOwned>(
    bytes: &[u8],
) -> Result<(), CommandError> {
    let refusal = |why| CommandError {
        field: "command".to_owned(),
        why,
    };
    // This bounds the nesting for all that follows.
    read::<IgnoredAny>(bytes, COMMAND_DEPTH).map_err(invalid)?;
    let mut tracker = Tracker::default();
    let decoder = Deserializer::from_read_ref(bytes).with_human_readable();
    let decoded = read_with(tracker.follow(PhantomData::<C>), decoder, COMMAND_DEPTH);
    let command = decoded.map_err(|error| {
        let why = error.to_string();
        let field = tracker.failed_field(&why).escape_debug().to_string();
        refusal(Unreadable::at_field(field, why).to_string())
    })?;
    let unknown = match tracker.first_ignored() {
        Some(path) => Some(path.to_owned()),
        None if tracker.is_incomplete => dropped_from_buffer(bytes, &command),
        None => None,
    };
    match unknown {
        Some(path) => Err(refusal(format!("unknown field `{}`", path.escape_debug()))),
        None => Ok(()),
    }
}

/// The path of the first field in `sent` whose value has no effect on the `command` that was decoded from it.
fn dropped_from_buffer<C: Serialize + DeserializeOwned>(
    sent: &[u8],
    command: &C,
) -> Option<String> {
    let encoded = to_bytes(command).ok().filter(|encoded| encoded != sent)?;
    let mut kept = HashSet::new();
    each_field(&mut &encoded[..], 0, &mut Vec::new(), &mut |field| {
        kept.insert(field.place);
    });
    // Unlike the encoding, the hash does not depend on the order of a hash map.
    let hash = |command: &C| fingerprint::of(command, &mut |_| true).map(|found| found.hash);
    let original = hash(command)?;
    let mut tested = HashSet::new();
    let mut unknown = None;
    each_field(&mut &sent[..], 0, &mut Vec::new(), &mut |field| {
        let is_suspect = unknown.is_none() && !kept.contains(&field.place);
        // The items of a long list have the same suspects, which would use up the tests.
        let kind = (field.path.len(), field.path.last().copied());
        if !is_suspect || tested.len() == SUSPECTS || !tested.insert(kind) {
            return;
        }
        let before = &sent[..sent.len() - field.from_value.len()];
        let mut after = field.from_value;
        skip_value(&mut after);
        let changed = read::<C>(&[before, OTHER_VALUE, after].concat(), COMMAND_DEPTH);
        if changed.is_ok_and(|changed| hash(&changed) == Some(original)) {
            unknown = Some(field.path.join("."));
        }
    });
    unknown
}

/// An entry of a map whose key is a string.
struct Field<'a, 'p> {
    /// The names around the field, and its own.
    path: &'p [&'a str],
    /// A hash of the keys and positions that lead to the field.
    place: u64,
    /// The input from the start of the field's value on.
    from_value: &'a [u8],
}

/// Visits the fields in the first value of `rest`, outer ones first, and moves `rest` behind that value.
fn each_field<'a>(
    rest: &mut &'a [u8],
    place: u64,
    path: &mut Vec<&'a str>,
    visit: &mut dyn FnMut(Field<'a, '_>),
) -> Option<()> {
    let (&marker, body) = rest.split_first()?;
    // The markers of maps and arrays, which are followed by a length of 0, 2 or 4 bytes.
    let (length, items) = match marker {
        0x80..=0x9f => (&[marker & 0x0f][..], body),
        0xdc | 0xde => body.split_at_checked(2)?,
        0xdd | 0xdf => body.split_at_checked(4)?,
        _ => return skip_value(rest),
    };
    let length = (length.iter()).fold(0, |sum, byte| sum << 8 | u32::from(*byte));
    let is_array = matches!(marker, 0x90..=0x9f | 0xdc | 0xdd);
    *rest = items;
    for position in 0..length {
        if is_array {
            let place = xxh3_64_with_seed(&position.to_le_bytes(), place);
            each_field(rest, place, path, visit)?;
            continue;
        }
        let from_key = *rest;
        skip_value(rest)?;
        let key = &from_key[..from_key.len() - rest.len()];
        let place = xxh3_64_with_seed(key, place);
        let outer = path.len();
        if let Ok(name) = rmp_serde::from_slice(key) {
            path.push(name);
            let from_value = *rest;
            visit(Field {
                path,
                place,
                from_value,
            });
        }
        each_field(rest, place, path, visit)?;
        path.truncate(outer);
    }
    Some(())
}

fn skip_value(rest: &mut &[u8]) -> Option<()> {
    let skipped = IgnoredAny::deserialize(&mut Deserializer::new(rest));
    skipped.ok().map(drop)
}
