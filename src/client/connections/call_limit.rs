//! How many calls an endpoint takes at a time on one connection: its `SETTINGS_MAX_CONCURRENT_STREAMS`.
//!
//! The HTTP/2 library keeps further calls in one queue. Thousands of unary commands would hold up every read there, so
//! they wait here for a *slot* instead, and leave a part of the limit to the other calls.
//!
//! An overloaded node lowers the limit for a while. Calls are then slow because they wait at the client, and another
//! connection would only add to the node's load.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::time::Instant;

use crate::concurrency::lock;
use crate::grpc::frames::{Frames, MAX_CONCURRENT_STREAMS, Piece, SETTINGS};

/// A setting has an identifier of two bytes, and a value of four.
const SETTING_LEN: usize = 6;
/// The slots of an endpoint that names no limit, or a higher one.
const MAX_SLOTS: usize = 1 << 20;
/// How long a limit still counts as lowered after it was raised. Calls that have waited under it may be late until
/// their default deadline.
const BACKLOG_TIME: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(in crate::client) struct CallLimit {
    /// The free permits and the slots in use are `slots + excess` in all.
    free: Semaphore,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    slots: usize,
    /// The slots in use that are not given out again, since the limit has fallen.
    excess: usize,
    /// The latest limit of the connection, and its highest.
    limit: u32,
    highest: u32,
    /// When a lowered limit was last replaced.
    last_lowered: Option<Instant>,
    /// The number of the latest ticket, and of the latest that got a slot. Those between wait, or have given up.
    last_ticket: u64,
    last_served: u64,
    /// How long the latest command held its slot.
    last_held: Duration,
}

/// The place of a command in the queue for slots.
pub(in crate::client) struct Ticket {
    pub(in crate::client) number: u64,
    /// Once `last_served` is beyond this, a command has both begun and ended while this one waited.
    second_round: u64,
    /// The shortest time for which such a command was seen to hold its slot.
    fastest: Option<Duration>,
}

/// Held by a unary command while it is in progress.
pub(in crate::client) struct Slot<'a>(&'a CallLimit, Instant);

impl Drop for Slot<'_> {
    fn drop(&mut self) {
        let mut state = lock(&self.0.state);
        state.last_held = self.1.elapsed();
        match state.excess {
            0 => self.0.free.add_permits(1),
            _ => state.excess -= 1,
        }
    }
}

impl Default for CallLimit {
    fn default() -> Self {
        let state = State { slots: MAX_SLOTS, ..State::default() };
        Self { free: Semaphore::new(MAX_SLOTS), state: Mutex::new(state) }
    }
}

impl CallLimit {
    pub(in crate::client) fn try_slot(&self) -> Option<Slot<'_>> {
        self.free.try_acquire().ok()?.forget();
        Some(Slot(self, Instant::now()))
    }

    pub(in crate::client) fn ticket(&self) -> Ticket {
        let mut state = lock(&self.state);
        state.last_ticket += 1;
        Ticket { number: state.last_ticket, second_round: state.last_served + state.slots as u64, fastest: None }
    }

    /// Waits for a slot, in the order of arrival.
    pub(in crate::client) async fn slot(&self, ticket: u64) -> Slot<'_> {
        let permit = self.free.acquire().await;
        permit.expect("the semaphore is never closed").forget();
        let mut state = lock(&self.state);
        state.last_served = state.last_served.max(ticket);
        Slot(self, Instant::now())
    }

    /// Whether the ticket's command needs more than `time`, even at the best pace that the queue has shown it. A stall
    /// of the node shows no pace, and more commands at a time would not help with it.
    pub(in crate::client) fn takes_longer(&self, ticket: &mut Ticket, time: Duration) -> bool {
        let state = lock(&self.state);
        if state.last_served > ticket.second_round {
            ticket.fastest = Some(state.last_held.min(ticket.fastest.unwrap_or(Duration::MAX)));
        }
        let rounds = ticket.number.saturating_sub(state.last_served) / state.slots as u64 + 2;
        ticket.fastest > Some(time / rounds as u32)
    }

    /// The limit while the node is not overloaded, if it has named one above 0.
    pub(in crate::client) fn highest(&self) -> Option<u32> {
        Some(lock(&self.state).highest).filter(|limit| *limit > 0)
    }

    /// Whether the limit is below an earlier one of the same connection, or was so just now.
    pub(in crate::client) fn is_lowered(&self) -> bool {
        let state = lock(&self.state);
        let is_recent = |time: Instant| time.elapsed() < BACKLOG_TIME;
        state.limit < state.highest || state.last_lowered.is_some_and(is_recent)
    }

    /// A reader for a new connection, which may lead to a node with other settings.
    pub(in crate::client) fn reader(self: &Arc<Self>) -> SettingsReader {
        lock(&self.state).highest = 0;
        SettingsReader { limit: Arc::clone(self), frames: Frames::default(), setting: Vec::new() }
    }

    fn set(&self, limit: u32) {
        let mut state = lock(&self.state);
        if state.limit < state.highest {
            state.last_lowered = Some(Instant::now());
        }
        state.limit = limit;
        state.highest = state.highest.max(limit);
        let slots = slots_within(limit);
        let existing = state.slots + state.excess;
        state.slots = slots;
        self.free.add_permits(slots.saturating_sub(existing));
        let surplus = existing.saturating_sub(slots);
        state.excess = surplus - self.free.forget_permits(surplus);
    }
}

/// Leaves a sixteenth of the limit to other calls, and at least room for a stream of each kind. A small limit has less
/// to spare, since commands would otherwise go one at a time.
fn slots_within(limit: u32) -> usize {
    let reserved = (limit / 16).max((limit / 6).min(2));
    (limit.saturating_sub(reserved) as usize).clamp(1, MAX_SLOTS)
}

/// Follows the bytes that a server sends, since the HTTP/2 library does not tell its limit through a channel.
pub(in crate::client) struct SettingsReader {
    limit: Arc<CallLimit>,
    frames: Frames,
    /// The beginning of the setting that is being received.
    setting: Vec<u8>,
}

impl SettingsReader {
    pub(in crate::client) fn read(&mut self, bytes: &[u8]) {
        let mut offset = 0;
        while let Some(piece) = self.frames.next(bytes, &mut offset) {
            if let Piece::Payload { kind: SETTINGS, at, .. } = piece {
                bytes[at].iter().for_each(|byte| self.push(*byte));
            }
        }
    }

    fn push(&mut self, byte: u8) {
        self.setting.push(byte);
        if self.setting.len() < SETTING_LEN {
            return;
        }
        if let [0, MAX_CONCURRENT_STREAMS, a, b, c, d] = self.setting[..] {
            self.limit.set(u32::from_be_bytes([a, b, c, d]));
        }
        self.setting.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn take_all(limit: &CallLimit) -> Vec<Slot<'_>> {
        std::iter::from_fn(|| limit.try_slot()).collect()
    }

    #[test]
    fn only_the_limit_in_a_settings_frame_counts_at_any_split() {
        let frame = |kind, limit| {
            let head = [0, 0, 18, kind, 0, 0, 0, 0, 0];
            let window = [0, 4, 0, 3, 0, 3];
            [&head[..], &window, &[0, 3, 0, 0, 0, limit], &window].concat()
        };
        let bytes = [frame(SETTINGS, 128), frame(0, 5)].concat();
        for split in 1..bytes.len() {
            let limit = Arc::new(CallLimit::default());
            let mut reader = limit.reader();
            bytes.chunks(split).for_each(|chunk| reader.read(chunk));
            assert_eq!(take_all(&limit).len(), 120);
        }
    }

    #[test]
    fn a_small_limit_is_left_to_the_commands() {
        let slots = [1, 2, 5, 6, 12, 48].map(slots_within);
        assert_eq!(slots, [1, 2, 5, 5, 10, 45]);
    }

    #[test]
    fn slots_follow_the_limit_while_they_are_in_use() {
        let limit = CallLimit::default();
        limit.set(12);
        let mut held = take_all(&limit);
        assert_eq!(held.len(), 10);
        limit.set(5);
        held.truncate(5);
        assert!(limit.try_slot().is_none());
        limit.set(9);
        assert_eq!(take_all(&limit).len(), 3);
        limit.set(0);
        drop(held);
        assert_eq!(take_all(&limit).len(), 1);
        limit.set(1024);
        assert_eq!(take_all(&limit).len(), 960);
    }

    #[tokio::test(start_paused = true)]
    async fn a_limit_is_lowered_only_by_comparison_with_the_same_connection() {
        let limit = Arc::new(CallLimit::default());
        limit.set(100);
        assert!(!limit.is_lowered());
        limit.set(8);
        assert!(limit.is_lowered());
        limit.set(100);
        assert!(limit.is_lowered(), "calls that have waited are still open");
        tokio::time::advance(BACKLOG_TIME).await;
        assert!(!limit.is_lowered());
        drop(limit.reader());
        limit.set(8);
        assert!(!limit.is_lowered());
    }
}
