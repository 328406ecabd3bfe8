//! The way to one of the drivers in virtual time, with a rate.

use std::collections::VecDeque;

use crate::core::Message;
use crate::network::NetworkEvent;
use crate::types::Micros;

/// Appends take turns on the link. Other events have their own connections, and do not wait.
pub(super) struct Link {
    /// Bytes a second.
    rate: u64,
    /// The appends that are under way, with the time at which each arrives.
    appends: VecDeque<(Micros, NetworkEvent)>,
}

impl Link {
    pub(super) fn new(rate: u64) -> Self {
        Self { rate, appends: VecDeque::new() }
    }

    /// Replaces the events that were sent by those that have arrived.
    pub(super) fn carry(&mut self, now: Micros, events: &mut Vec<NetworkEvent>) {
        for event in std::mem::take(events) {
            if let NetworkEvent::Message { message: Message::Append(_), entries, .. } = &event {
                let free_at = self.appends.back().map_or(now, |(due, _)| now.max(*due));
                self.appends.push_back((free_at + entries.len() as u64 * 1_000_000 / self.rate, event));
            } else {
                events.push(event);
            }
        }

        while let Some((_, event)) = self.appends.pop_front_if(|(due, _)| *due <= now) {
            events.push(event);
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
