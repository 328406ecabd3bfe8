//! Refuses a stored state or command whose values the program's types would ignore.
//!
//! What the node knows of the stored bytes reaches an [`InMemory`](super::InMemory) through thread-local values. The
//! methods of a state machine have no parameter for it, and a host's wrapper would not pass a further method on.

use std::cell::Cell;
use std::io;
use std::marker::PhantomData;
use std::thread::LocalKey;

use rmp_serde::Deserializer;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::Tracker;
use super::stored_fields::{Counted, Probe, StoredFields};
use super::{DIGEST_BITS, STATE_DEPTH, Unreadable, fingerprint, read_with, to_bytes};

/// The most fields that are probed, since each probe decodes the whole value.
const PROBES: usize = 32;
/// The most fields that a message names.
const NAMED: usize = 8;

thread_local! {
    /// The digest that was stored with the state that is being restored.
    static STORED_DIGEST: Cell<u128> = const { Cell::new(0) };
    /// The next command that is decoded comes from a replay.
    static IS_REPLAYED: Cell<bool> = const { Cell::new(false) };
}

/// Runs `restore` for a state that was stored with `digest`, which names the newest version of its writer. The caller
/// has checked that this program runs the version of the state's cluster.
pub(crate) fn with_stored_digest<T>(digest: u128, restore: impl FnOnce() -> T) -> T {
    with_value(&STORED_DIGEST, digest, restore)
}

/// Runs `apply` for an entry that another program may have applied before.
pub(crate) fn replaying<T>(apply: impl FnOnce() -> T) -> T {
    with_value(&IS_REPLAYED, true, apply)
}

fn with_value<V: Default, T>(key: &'static LocalKey<Cell<V>>, value: V, work: impl FnOnce() -> T) -> T {
    /// Also ends the value after a panic.
    struct Reset<V: Default + 'static>(&'static LocalKey<Cell<V>>);

    impl<V: Default> Drop for Reset<V> {
        fn drop(&mut self) {
            self.0.take();
        }
    }

    key.set(value);
    let _reset = Reset(key);
    work()
}

/// The losses that stop the current restore of a program with this newest version.
pub(super) fn counted_by(newest_version: u16) -> Counted {
    let writer = (STORED_DIGEST.get() >> DIGEST_BITS) + 1;
    if writer > newest_version.into() { Counted::Renamed } else { Counted::All }
}

/// Refuses a replayed command that was decoded from `stored` without the value of a renamed field.
#[inline]
pub(super) fn check_if_replayed<C: Serialize + DeserializeOwned>(stored: &[u8], command: &C) -> io::Result<()> {
    if IS_REPLAYED.take() { check_replayed(stored, command) } else { Ok(()) }
}

fn check_replayed<C: Serialize + DeserializeOwned>(stored: &[u8], command: &C) -> io::Result<()> {
    if to_bytes(command).is_ok_and(|again| again == stored) {
        return Ok(());
    }

    let mut tracker = Tracker::with_fields(StoredFields::new());
    decode::<C>(stored, &mut tracker)?;
    let lost = tracker.stored.losses(command, Counted::RenamedInCommand, &mut prober(stored, command));
    if lost.is_empty() {
        return Ok(());
    }

    Err(io::Error::other(format!(
        "this program would ignore stored values ({}) and has other fields in their place, so it would apply another \
         command: give a renamed field its stored name, with `#[serde(rename = \"...\")]`",
        names(&lost)
    )))
}

/// Finds out whether a buffered value of `stored` has no effect on the `value` that was decoded from it.
pub(super) fn prober<V: Serialize + DeserializeOwned>(stored: &[u8], value: &V) -> impl FnMut(u64) -> bool {
    // Unlike the encoding, the hash does not depend on the order of a hash map.
    let hash = |value: &V| fingerprint::of(value, &mut |_| true).map(|found| found.hash);
    let mut original = None;
    let mut probes = 0;
    move |number| {
        probes += 1;
        let changes_nothing = |is_bytes| {
            let mut tracker = Tracker::with_fields(StoredFields::probing(Probe { number, is_bytes }));
            let changed = decode::<V>(stored, &mut tracker);
            changed.is_ok_and(|changed| hash(&changed) == *original.get_or_insert_with(|| hash(value)))
        };
        probes <= PROBES && [true, false].into_iter().all(changes_nothing)
    }
}

fn decode<V: DeserializeOwned>(stored: &[u8], tracker: &mut Tracker) -> io::Result<V> {
    let decoder = Deserializer::from_read_ref(stored).with_human_readable();
    read_with(tracker.follow(PhantomData::<V>), decoder, STATE_DEPTH)
}

/// Why a state with these losses is not restored.
pub(super) fn refusal(lost: &[String], counted: Counted) -> Unreadable {
    let cure = if counted == Counted::All {
        "give a renamed field its stored name, with `#[serde(rename = \"...\")]`. Keep an obsolete field with its type \
         and `#[serde(default, skip_serializing)]`, or empty it first with the earlier program and take a snapshot"
    } else {
        "a newer program has stored them in place of fields that this one has, so go on with that program. To roll \
         back, first give a renamed field its earlier name there, with `#[serde(rename = \"old\", alias = \"new\")]`, \
         and take a snapshot"
    };
    let why = format!("this program would ignore stored values ({}), and then lose them: {cure}", names(lost));
    Unreadable { ignored: lost.first().map(|path| path.escape_debug().to_string()), ..Unreadable::as_a_whole(why) }
}

/// Whether a restore has failed with such a [`refusal`], and so has read all of an intact state.
pub(crate) fn ignores_values(error: &io::Error) -> bool {
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref::<Unreadable>());
    cause.is_some_and(|cause| cause.ignored.is_some())
}

fn names(lost: &[String]) -> String {
    let quoted = lost.iter().map(|path| format!("`{}`", path.escape_debug()));
    let list = quoted.take(NAMED).collect::<Vec<_>>().join(", ");
    match lost.len().saturating_sub(NAMED) {
        0 => list,
        more => format!("{list} and {more} more"),
    }
}

#[cfg(test)]
mod tests;
