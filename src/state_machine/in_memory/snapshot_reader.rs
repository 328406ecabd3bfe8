//! Decodes a snapshot as a stream, or from memory if the state's type borrows from its input.
//!
//! A type that asks for a `&str` or a `&[u8]`, as with `serde(try_from = "&str")`, needs all of its input in a slice.
//! Other types must not pay for that memory, and only a failure tells which kind a type is. So every snapshot is
//! streamed first. After a failure in its head, which is kept, the rest is appended and decoding begins again. After a
//! later failure the caller has to supply the snapshot again: see [`with_second_pass`].
//!
//! The same happens if a value seems to be lost in serde's buffer, since only further decodings can tell, and if
//! the type does not take a [mark](super::nil_marks) as it is.

use std::cmp::Reverse;
use std::fmt::Display;
use std::io::{self, BufReader, Read};
use std::marker::PhantomData;

use rmp_serde::Deserializer;
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::fields::Tracker;
use super::losses::{self, prober, refusal};
use super::lossy_forms::count_some_nones;
use super::nil_marks::{self, Marks};
use super::stored_fields::{Counted, StoredFields};
use super::{STATE_DEPTH, Unreadable, read_with};

/// The bytes that are kept while a snapshot is streamed. They serve callers that cannot rewind their input.
const HEAD: u64 = 1 << 20;

/// Ends the error that asks for a second pass. It is a text, because a host's own state machine that wraps an
/// `InMemory` may pass on nothing else.
pub(super) const SECOND_PASS: &str =
    "to decode the state from memory, which may succeed, call `restore` again with the same snapshot";

/// How a snapshot is read.
#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Pass {
    #[default]
    Streamed,
    /// Into memory first.
    Whole,
}

type Decoded<T> = Result<T, (io::ErrorKind, Unreadable)>;

/// Calls `restore`, and once more if a serde state asks for that. Its argument says whether it has to rewind its input.
/// Both calls must restore the same state machine.
pub(crate) fn with_second_pass<T, E: Display>(mut restore: impl FnMut(bool) -> Result<T, E>) -> Result<T, E> {
    match restore(false) {
        Err(error) if error.to_string().contains(SECOND_PASS) => restore(true),
        result => result,
    }
}

/// Decodes a state, unless it would have one of the `counted` losses.
pub(super) fn read_state<T: Serialize + DeserializeOwned>(
    from: &mut dyn Read,
    pass: Pass,
    counted: Counted,
) -> Decoded<T> {
    let unread = |error: io::Error| (error.kind(), Unreadable::as_a_whole(error));
    let unless_lost = |state, lost: Vec<String>| {
        if lost.is_empty() { Ok(state) } else { Err((io::ErrorKind::InvalidData, refusal(&lost, counted))) }
    };

    let mut bytes = Vec::new();
    if matches!(pass, Pass::Streamed) {
        from.take(HEAD).read_to_end(&mut bytes).map_err(unread)?;
        // The limit only counts what is read behind the head.
        let mut rest = from.take(u64::MAX);
        let stream = BufReader::new(bytes.as_slice().chain(&mut rest));
        let streamed = decode(|tracker| {
            let seed = tracker.follow(PhantomData::<T>);
            if nil_marks::is_marked(&bytes) {
                return nil_marks::read_stream(seed, stream);
            }
            read_with(seed, Deserializer::new(stream).with_human_readable(), STATE_DEPTH)
        });
        let (kind, mut why) = match streamed {
            Ok((state, stored)) => {
                let mut needs_probe = false;
                let lost = stored.losses(&state, counted, &mut |_| {
                    needs_probe = true;
                    true
                });
                if !needs_probe {
                    return unless_lost(state, lost);
                }
                (io::ErrorKind::InvalidData, Unreadable::as_a_whole("some stored values are not written again"))
            }
            Err((kind, why)) if may_borrow(kind, &why) => (kind, why),
            Err(failed) => return Err(failed),
        };
        if rest.limit() != u64::MAX {
            why.needs_second_pass = true;
            return Err((kind, why));
        }
    }

    from.read_to_end(&mut bytes).map_err(unread)?;
    // Each of these states is dropped before the next one is decoded.
    let kept = |marks| read_whole::<T>(&bytes, marks, &mut Tracker::default()).ok().as_ref().map(count_some_nones);
    let ways = Marks::ALL.into_iter().filter(|_| nil_marks::is_marked(&bytes));
    let marks = ways.min_by_key(|marks| Reverse(kept(*marks))).unwrap_or(Marks::Exact);

    let (state, stored) = decode(|tracker| read_whole::<T>(&bytes, marks, tracker))?;
    let lost = stored.losses(&state, counted, &mut prober(&state, |tracker| read_whole(&bytes, marks, tracker)));
    unless_lost(state, lost)
}

fn read_whole<T: Serialize + DeserializeOwned>(bytes: &[u8], marks: Marks, tracker: &mut Tracker) -> io::Result<T> {
    if nil_marks::is_marked(bytes) {
        return nil_marks::read_slice(tracker.follow(PhantomData::<T>), bytes, marks);
    }
    losses::decode(bytes, tracker)
}

/// Whether the same bytes might decode from a slice. `untagged` and a type's own errors hide what it has asked for, so
/// this only rules out the usual results of a changed type.
fn may_borrow(kind: io::ErrorKind, error: &Unreadable) -> bool {
    let other_causes = ["missing field", "unknown field", "unknown variant"];
    let has_other_cause = other_causes.iter().any(|cause| error.why.starts_with(cause));
    kind == io::ErrorKind::InvalidData && !has_other_cause
}

fn decode<T>(read: impl FnOnce(&mut Tracker) -> io::Result<T>) -> Decoded<(T, StoredFields)> {
    let mut tracker = Tracker::with_fields(StoredFields::new());
    match read(&mut tracker) {
        Ok(state) => Ok((state, tracker.stored)),
        Err(error) => Err((error.kind(), tracker.failure(&error))),
    }
}
