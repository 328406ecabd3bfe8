//! Encodes commands as the payloads of entries, and checks them. [`crate::types::envelope`] has the format.

use bytes::Bytes;

use super::short_bytes::Draft;
use crate::config::limits;
use crate::entry::{EntryRef, Envelope};
use crate::node::panics::{Panicked, guarded};
use crate::state_machine::{CommandError, Rules, StateMachine, UnknownFields, with_rules};
pub use crate::types::envelope::InSession;
use crate::types::envelope::split;
pub(crate) use crate::types::envelope::{LEN, SESSION_LEN, seal};

/// Splits a payload into its session and the command's bytes.
///
/// # Errors
/// If a newer release wrote the payload.
#[inline]
pub(crate) fn open(payload: &[u8]) -> Result<(Option<InSession>, &[u8]), CommandError> {
    split(payload).ok_or_else(unknown_envelope)
}

/// As [`open`], for an entry that may be part of a run.
#[inline]
pub(crate) fn open_entry<'a>(entry: &EntryRef<'a>) -> Result<(Option<InSession>, &'a [u8]), CommandError> {
    match entry.envelope {
        Envelope::InPayload => open(entry.payload),
        Envelope::Apart(session) => Ok((session, entry.payload)),
    }
}

#[cold]
fn unknown_envelope() -> CommandError {
    CommandError {
        field: "envelope".to_owned(),
        why: "unknown version or flags: written by a newer release".to_owned(),
    }
}

/// The command in the payload of a command entry, for tools that read a log.
///
/// # Errors
/// If this release or the state machine cannot read it.
pub fn decode_command<S: StateMachine>(payload: &[u8]) -> Result<S::Command, CommandError> {
    S::decode(open(payload)?.1)
}

/// Decodes a command that is not in the log yet, so that a panic only refuses it.
#[inline]
pub(crate) fn decode_proposed<S: StateMachine>(command: &[u8]) -> Result<S::Command, CommandError> {
    guarded("decode", || S::decode(command)).map_err(refusal)?
}

fn refusal(panic: Panicked) -> CommandError {
    CommandError { field: "command".to_owned(), why: panic.without_text() }
}

#[cold]
fn unreadable(CommandError { field, why }: CommandError) -> CommandError {
    CommandError { field, why: format!("`decode` cannot read what `encode` wrote: {why}") }
}

/// Encodes a command as the payload of an entry. One that does not decode is refused, since it would stop every
/// replica. So is a [large](is_large) one.
pub(crate) fn encode<S: StateMachine>(session: Option<InSession>, command: &S::Command) -> Result<Bytes, CommandError> {
    encode_again::<S>(session, command, None, false).map(Bytes::from)
}

/// As [`encode`], for a command that may have been `decoded_from` these bytes. They need not be decoded a second time.
pub(crate) fn encode_again<S: StateMachine>(
    session: Option<InSession>,
    command: &S::Command,
    decoded_from: Option<&[u8]>,
    may_be_large: bool,
) -> Result<Draft, CommandError> {
    drafted(|draft| encode_into::<S>(session, command, decoded_from, may_be_large, draft))
}

/// As [`encode_again`], into a draft that the caller reuses.
#[inline(always)]
pub(crate) fn encode_into<S: StateMachine>(
    session: Option<InSession>,
    command: &S::Command,
    decoded_from: Option<&[u8]>,
    may_be_large: bool,
    draft: &mut Draft,
) -> Result<(), CommandError> {
    if const { S::INTERNALS.always_decodes } {
        return build(session, may_be_large, draft, |payload| S::encode(command, payload));
    }

    build(session, may_be_large, draft, |payload| {
        let head = payload.len();
        let read_back = |payload: &[u8]| {
            let encoded = match open(payload) {
                Ok((found, _)) if found == session => &payload[head..],
                _ => {
                    return Err(CommandError {
                        field: "command".to_owned(),
                        why: "`encode` must only append to its buffer".to_owned(),
                    });
                }
            };

            if decoded_from == Some(encoded) {
                return Ok(());
            }
            let rules = Rules { unknown_fields: UnknownFields::Lost, ..Rules::default() };
            // The decoded command stays where it is, since moving it out of these calls takes as long as decoding it.
            let mut compared = Ok(());
            let compare = |decoded| {
                let compare = || (const { S::INTERNALS.compare_proposal })(command, &decoded);
                compared = guarded("encode", compare).map_err(refusal).flatten();
            };
            let decode = || guarded("decode", || S::decode(encoded).map(compare)).map_err(refusal)?;
            with_rules(rules, decode).map_err(unreadable)?;
            compared
        };

        let encode = || {
            (const { S::INTERNALS.encode_proposal })(command, payload)?;
            read_back(payload)
        };
        guarded("encode", encode).map_err(refusal)?
    })
}

/// The command of `payload` under other numbers or in another session.
pub(crate) fn reseal(session: InSession, payload: &[u8]) -> Result<Bytes, CommandError> {
    let copy = |out: &mut Vec<u8>| {
        out.extend_from_slice(open(payload)?.1);
        Ok(())
    };
    drafted(|draft| build(Some(session), is_large(payload), draft, copy)).map(Bytes::from)
}

/// Builds the payload of an entry from a command that `write` encodes.
#[cfg(any(test, feature = "grpc"))]
pub(crate) fn encode_with(
    session: Option<InSession>,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), CommandError>,
) -> Result<Bytes, CommandError> {
    drafted(|draft| build(session, false, draft, write)).map(Bytes::from)
}

fn drafted(write: impl FnOnce(&mut Draft) -> Result<(), CommandError>) -> Result<Draft, CommandError> {
    let mut draft = Draft::reused();
    write(&mut draft).map(|()| draft)
}

#[inline(always)]
fn build(
    session: Option<InSession>,
    may_be_large: bool,
    draft: &mut Draft,
    write: impl FnOnce(&mut Vec<u8>) -> Result<(), CommandError>,
) -> Result<(), CommandError> {
    let payload = draft.begin();
    seal(session, payload);
    let head = payload.len();
    write(payload)?;

    let (len, limit) = measure(payload.len() - head, may_be_large);
    if len > limit {
        // The router refuses the setting, but its own check of the size comes first.
        let cure = if may_be_large { "" } else { ", or 16 MiB if all members have the setting `large_commands`" };
        let why = format!("{len} bytes encoded; at most {limit}{cure}");
        return Err(CommandError { field: "command".to_owned(), why });
    }
    Ok(())
}

/// What counts of a command with an encoding of `len` bytes, and its limit. Only the default limit includes the header,
/// and neither includes a session.
#[inline]
pub(crate) fn measure(len: usize, may_be_large: bool) -> (usize, usize) {
    if may_be_large { (len, limits::MAX_LARGE_COMMAND) } else { (LEN + len, limits::MAX_COMMAND) }
}

/// Whether the command in `payload` exceeds the default limit.
#[inline]
pub(crate) fn is_large(payload: &[u8]) -> bool {
    payload.len() > limits::MAX_COMMAND
        && !open(payload).is_ok_and(|(_, command)| LEN + command.len() <= limits::MAX_COMMAND)
}

/// Refuses the payload of a command that the log would not take.
#[inline]
pub(crate) fn check_fits_log(payload: &[u8], max_entry_bytes: usize) -> Result<(), CommandError> {
    let len = payload.len();
    if len <= max_entry_bytes {
        return Ok(());
    }
    Err(CommandError {
        field: "command".to_owned(),
        why: format!("{len} bytes with its envelope; the log's `max_entry_bytes` is {max_entry_bytes}"),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    /// These bytes are in logs. A change needs a new version.
    #[test]
    fn an_envelope_keeps_its_encoding() {
        let mut payload = Vec::new();
        seal(None, &mut payload);
        assert_eq!(payload, [1, 0]);
        assert_eq!(open(&[1, 0, 7, 8]), Ok((None, &[7, 8][..])));
        let at = InSession { session: 7, seq: 8, floor: 9 };
        let mut payload = Vec::new();
        seal(Some(at), &mut payload);
        let words = [7_u64, 8, 9].map(u64::to_le_bytes).concat();
        assert_eq!(payload, [&[1, 1][..], &words].concat());
    }

    #[test]
    fn an_envelope_opens_and_an_unknown_one_is_refused() {
        let mut payload = Vec::new();
        seal(None, &mut payload);
        assert_eq!(payload, [1, 0], "outside of sessions nothing is added");
        payload.extend_from_slice(b"command");
        assert_eq!(open(&payload), Ok((None, b"command".as_slice())));
        let at = InSession { session: 7, seq: 1 << 33, floor: 5 };
        let mut payload = Vec::new();
        seal(Some(at), &mut payload);
        assert_eq!(payload.len(), LEN + SESSION_LEN);
        assert_eq!(open(&payload), Ok((Some(at), b"".as_slice())));
        let short = &payload[..payload.len() - 1];
        for bad in [&b""[..], &[1], &[2, 0, 1], &[1, 2, 1], short] {
            open(bad).expect_err("unknown");
        }
    }
}
