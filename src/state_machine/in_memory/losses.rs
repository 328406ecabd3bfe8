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
use super::stored_fields::{Counted, Probe, Question, StoredFields, Substitute};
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

pub(super) fn with_value<V: Default, T>(key: &'static LocalKey<Cell<V>>, value: V, work: impl FnOnce() -> T) -> T {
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

    let lost = of_command(stored, command)?;
    if lost.is_empty() {
        return Ok(());
    }

    Err(io::Error::other(format!(
        "this program would ignore stored values ({}) and has other fields or variants in their place, so it would \
         apply another command: give a renamed one its stored name, with `#[serde(rename = \"...\")]`, and keep a \
         removed one. If this is a rollback, or the command has always been read this way, as with `untagged` or a \
         rename in one direction, first run the release that has applied it, and take a snapshot on each node",
        names(&lost)
    )))
}

/// The paths of the fields and variants at which a replay of this command stops.
pub(super) fn of_command<C: Serialize + DeserializeOwned>(stored: &[u8], command: &C) -> io::Result<Vec<String>> {
    let mut tracker = Tracker::with_fields(StoredFields::new());
    decode::<C>(stored, &mut tracker)?;
    let mut ask = prober(command, |tracker| decode(stored, tracker));
    Ok(tracker.stored.losses(command, Counted::RenamedInCommand, &mut ask))
}

/// Answers questions about a stored `value`, each by decoding it again with one part changed.
pub(super) fn prober<V: Serialize>(
    value: &V,
    decode: impl Fn(&mut Tracker) -> io::Result<V>,
) -> impl FnMut(Question) -> bool {
    let mut original = None;
    let mut probes = 0;
    move |question| {
        probes += 1;
        if probes > PROBES {
            return false;
        }

        // It is `None` if the type refuses the substitute.
        let mut is_same = |number, substitute| {
            let changed =
                decode(&mut Tracker::with_fields(StoredFields::probing(Probe { number, substitute }))).ok()?;
            Some(fingerprint::exact(&changed) == *original.get_or_insert_with(|| fingerprint::exact(value)))
        };
        match question {
            Question::Ignored(number) => {
                [Substitute::Bytes, Substitute::True].into_iter().all(|other| is_same(number, other) == Some(true))
            }
            Question::OtherVariant(number) => {
                // A tag also takes bytes for a name, which tells it from a number that is read and then dropped.
                let mut fits = |other| is_same(number, other) == Some(true);
                ((fits(Substitute::UnknownTag) && fits(Substitute::Bytes)) || fits(Substitute::UnknownVariant))
                    && is_same(number, Substitute::True).is_none()
            }
            Question::KeptAs(number, name) => is_same(number, Substitute::Name(name)) == Some(false),
        }
    }
}

/// Decodes a stored value that has no marks.
pub(super) fn decode<V: DeserializeOwned>(stored: &[u8], tracker: &mut Tracker) -> io::Result<V> {
    let decoder = Deserializer::from_read_ref(stored).with_human_readable();
    read_with(tracker.follow(PhantomData::<V>), decoder, STATE_DEPTH)
}

/// Why a state with these losses is not restored.
pub(super) fn refusal(lost: &[String], counted: Counted) -> Unreadable {
    let cure = if counted == Counted::All {
        "give a renamed field or variant its stored name, with `#[serde(rename = \"...\")]`, and keep a removed \
         variant. Keep an obsolete field with its type and `#[serde(default, skip_serializing)]`, in each variant that \
         had it. Or empty it first with the earlier program, take a snapshot, and remove it in a release that adds no \
         field to its struct; older backups still need the field. If a newer program has added the field, behind a \
         wrapper that does not pass on `digest`, go on with that program or give this one the field as obsolete"
    } else {
        "a newer program has stored them in place of fields or variants that this one has, so go on with that program. \
         To roll back, first make it write every field that this one writes, a renamed one with \
         `#[serde(rename = \"old\", alias = \"new\")]`, and no new variant. Then take a snapshot"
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
