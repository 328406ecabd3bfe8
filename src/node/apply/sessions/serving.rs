//! The verdict on each command of a session.
//!
//! It depends only on the table and on the command's own number and floor. So replicas agree, although their logs may
//! divide a run into other frames.

use bytes::Bytes;

use super::{Client, SessionLimits};
use crate::core::LEVEL_5;
use crate::error::SessionRefusal;
use crate::node::proposal::envelope::InSession;

/// What to do with a command of a session.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Verdict {
    /// Apply it and remember its response.
    Apply,
    /// The command was applied before, with this response if it was kept.
    Repeat(Option<Bytes>),
    /// Do not apply it.
    Refuse(SessionRefusal),
}

/// A session while its commands are applied.
pub(crate) struct Serving<'a> {
    /// `None` if it has ended.
    client: Option<&'a mut Client>,
    limits: &'a SessionLimits,
    window: u64,
    /// Bytes of all other sessions.
    others: u64,
    /// Takes the response to each command.
    response: &'a mut Vec<u8>,
}

impl<'a> Serving<'a> {
    #[inline]
    pub(super) fn new(
        client: Option<&'a mut Client>,
        limits: &'a SessionLimits,
        level: u32,
        table_bytes: u64,
        response: &'a mut Vec<u8>,
    ) -> Self {
        let window = if level >= LEVEL_5 { limits.wide_window } else { limits.window };
        let others = table_bytes - client.as_deref().map_or(0, Client::encoded_len);
        Self { client, limits, window, others, response }
    }

    /// Decides about a command. If it is to take effect, calls `apply` with an empty buffer, and keeps the
    /// response in that if `apply` returns `true`.
    ///
    /// # Errors
    /// That of `apply`.
    #[inline]
    pub(crate) fn apply<E>(
        &mut self,
        at: InSession,
        apply: impl FnOnce(&mut Vec<u8>) -> Result<bool, E>,
    ) -> Result<Verdict, E> {
        let Some(client) = self.client.as_deref_mut() else {
            return Ok(Verdict::Refuse(SessionRefusal::Expired));
        };
        if let Some(verdict) = client.objection(at, self.window) {
            return Ok(verdict);
        }

        // Only responses are dropped for want of room, since their lengths may differ between replicas.
        let limits = self.limits;
        let has_room = |response: &&[u8]| {
            let kept = (client.responses.kept_bytes() + response.len()) as u64;
            let least = limits.answer_bytes as u64;
            let in_flight = at.seq - client.floor + 1;
            kept <= least
                || kept * limits.window <= least * in_flight && self.others + client.encoded_len() < limits.table_bytes
        };
        self.response.clear();
        let answer = apply(self.response)?.then_some(&self.response[..]).filter(has_room);
        client.responses.insert(at.seq, answer);
        Ok(Verdict::Apply)
    }
}

impl Client {
    /// Raises the floor, and returns the verdict on a command unless it is to be applied.
    #[inline(always)]
    fn objection(&mut self, at: InSession, window: u64) -> Option<Verdict> {
        if at.floor > self.floor {
            self.floor = at.floor;
            self.responses.remove_below(at.floor);
        }

        let floor = self.floor;
        Some(match self.responses.get(at.seq) {
            Some((_, answer)) => Verdict::Repeat(answer.map(Bytes::copy_from_slice)),
            None if at.seq < floor => Verdict::Refuse(SessionRefusal::Stale { floor }),
            None if at.seq - floor >= window => Verdict::Refuse(SessionRefusal::TooFarAhead { floor, window }),
            None => return None,
        })
    }
}
