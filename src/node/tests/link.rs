//! The way to one of the drivers in virtual time, with a delay and a rate.

use std::collections::VecDeque;

use crate::core::Message;
use crate::network::NetworkEvent;
use crate::types::Micros;

/// Appends take turns on the link. Other events have their own connections, and are only delayed.
#[derive(Default)]
pub(super) struct Link {
    pub(super) delay: Micros,
    /// Bytes a second.
    pub(super) rate: u64,
    /// When the last append will have left.
    free_at: Micros,
    appends: VecDeque<(Micros, NetworkEvent)>,
    others: VecDeque<(Micros, NetworkEvent)>,
}

impl Link {
    /// Replaces the events that were sent by those that have arrived.
    pub(super) fn carry(&mut self, now: Micros, events: &mut Vec<NetworkEvent>) {
        for event in events.drain(..) {
            if let NetworkEvent::Message { message: Message::Append(_), entries, .. } = &event {
                self.free_at = self.free_at.max(now) + entries.len() as u64 * 1_000_000 / self.rate;
                self.appends.push_back((self.free_at + self.delay, event));
            } else {
                self.others.push_back((now + self.delay, event));
            }
        }

        for queue in [&mut self.appends, &mut self.others] {
            while let Some((_, event)) = queue.pop_front_if(|(due, _)| *due <= now) {
                events.push(event);
            }
        }
    }

    /// The epoch of the stream on which an append is under way.
    pub(super) fn busy_epoch(&self) -> Option<u64> {
        match self.appends.front()? {
            (_, NetworkEvent::Message { message: Message::Append(append), .. }) => Some(append.epoch),
            _ => None,
        }
    }
}
