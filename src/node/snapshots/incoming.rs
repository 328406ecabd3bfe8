//! The export that a follower receives: its progress, and the wait after one for which the disk had no room.

use crate::snapshot::CopyAttempts;
use crate::types::{LogIndex, Micros};

/// The time without an offer or a chunk after which a transfer is no longer shown. Its leader may be gone.
const SILENCE_LIMIT: Micros = 30_000_000;

/// What a follower knows of exports since its log last advanced.
#[derive(Default)]
pub(super) struct Incoming {
    /// The last index of the log.
    last: LogIndex,
    pub(super) arrival: Option<Arrival>,
    /// Why exports are refused. It is set from a failure until `failures` allows the next attempt.
    pub(super) refusal: Option<String>,
    failures: CopyAttempts,
}

/// The bytes of an export that is on its way.
pub(super) struct Arrival {
    pub(super) received: u64,
    pub(super) size: u64,
    heard_at: Micros,
}

impl Incoming {
    pub(super) fn note_offer(&mut self, now: Micros, size: u64) {
        let resumed = self.arrival.take().filter(|arrival| arrival.size == size);
        self.arrival = Some(Arrival { received: resumed.map_or(0, |arrival| arrival.received), size, heard_at: now });
    }

    pub(super) fn note_received(&mut self, now: Micros, bytes: u64) {
        if let Some(arrival) = &mut self.arrival {
            arrival.received = bytes;
            arrival.heard_at = now;
        }
    }

    /// Refuses exports after one that did not fit into `free` bytes. Returns the longest time for which it does so.
    pub(super) fn refuse(&mut self, now: Micros, why: String, free: Option<u64>) -> Micros {
        self.arrival = None;
        self.refusal = Some(why);
        self.failures.fail(now, free)
    }

    pub(super) fn update(&mut self, now: Micros, last: LogIndex, free: Option<u64>) {
        if last != self.last {
            *self = Self { last, ..Self::default() };
        }
        self.refusal.take_if(|_| self.failures.is_due(now, free));
        self.arrival.take_if(|arrival| now > arrival.heard_at + SILENCE_LIMIT);
    }
}
