//! The payload of a command entry: a header with the session, if any, then the state machine's bytes.
//!
//! ```text
//! off size field
//!   0    1 version, 1
//!   1    1 flags: 1 = in a session
//!   2   24 in a session: its ID, the command's number, and the floor; u64 each, little-endian
//!          the command
//! ```

use super::LogIndex;

/// Bytes of the header outside of sessions.
pub(crate) const LEN: usize = 2;
/// Bytes that a session adds.
pub(crate) const SESSION_LEN: usize = 24;
const VERSION: u8 = 1;
const PLAIN: u8 = 0;
const IN_SESSION: u8 = 1;

/// Identifies a command of a client session (section 6.3 of the Raft thesis).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct InSession {
    /// The session's ID, which is the index of the entry that opened it.
    pub session: LogIndex,
    /// The command's sequence number, from 1 on. A command that is sent again keeps its number; no other command of the
    /// session may use it.
    pub seq: u64,
    /// The client needs no more responses to commands with lower numbers. None of them takes effect from now on.
    pub floor: u64,
}

impl InSession {
    /// The command `count` numbers later, with the same floor.
    #[inline]
    pub fn after(self, count: u64) -> Self {
        let seq = self.seq.saturating_add(count);
        Self { seq, ..self }
    }
}

/// Writes the header; the command's bytes follow.
#[inline]
pub(crate) fn seal(session: Option<InSession>, out: &mut Vec<u8>) {
    match session {
        None => out.extend_from_slice(&[VERSION, PLAIN]),
        Some(at) => {
            let mut header = [0; LEN + SESSION_LEN];
            header[..LEN].copy_from_slice(&[VERSION, IN_SESSION]);
            header[LEN..].copy_from_slice([at.session, at.seq, at.floor].map(u64::to_le_bytes).as_flattened());
            out.extend_from_slice(&header);
        }
    }
}

/// The header, followed by `bytes`.
pub(crate) fn sealed(session: Option<InSession>, bytes: &[u8]) -> Vec<u8> {
    let mut payload = Vec::with_capacity(LEN + SESSION_LEN + bytes.len());
    seal(session, &mut payload);
    payload.extend_from_slice(bytes);
    payload
}

/// Splits a payload into its session and the command's bytes. `None` if a newer release wrote it.
#[inline]
pub(crate) fn split(payload: &[u8]) -> Option<(Option<InSession>, &[u8])> {
    match payload.split_first_chunk::<LEN>()? {
        ([VERSION, PLAIN], command) => Some((None, command)),
        ([VERSION, IN_SESSION], rest) => in_session(rest),
        _ => None,
    }
}

/// The bytes of the header that follow these first ones. `None` if a newer release wrote it.
pub(crate) fn rest_len(start: [u8; LEN]) -> Option<usize> {
    match start {
        [VERSION, PLAIN] => Some(0),
        [VERSION, IN_SESSION] => Some(SESSION_LEN),
        _ => None,
    }
}

#[inline]
fn in_session(rest: &[u8]) -> Option<(Option<InSession>, &[u8])> {
    let (words, command) = rest.split_first_chunk::<SESSION_LEN>()?;
    let (words, _) = words.as_chunks::<8>();
    let [session, seq, floor] = words.try_into().ok()?;
    let at = InSession {
        session: u64::from_le_bytes(session),
        seq: u64::from_le_bytes(seq),
        floor: u64::from_le_bytes(floor),
    };
    Some((Some(at), command))
}
