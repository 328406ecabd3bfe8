//! Receives a state faster than the watcher's caller handles it.
//!
//! A node cannot tell a very slow reader from one that has stopped, and ends its watch in order to free the view. A
//! caller that gets as far as that end has proved that it reads, but would meet the same end in every later state.

use std::collections::VecDeque;

use prost::Message;

use crate::proto::machine_watch_response::Event;
use crate::proto::{MachineRecord, MachineWatchResponse};

/// The most bytes of a state that are kept. The rest of a larger one is received at the caller's pace.
const MAX_BYTES: usize = 64 << 20;

/// The first messages of a stream. By default, none are received ahead.
#[derive(Debug, Default)]
pub(in crate::client) struct ReadAhead {
    messages: VecDeque<MachineWatchResponse>,
    /// The bytes that may still be added, or 0 once the state is complete.
    room: usize,
}

impl ReadAhead {
    pub(in crate::client) fn of_state() -> Self {
        Self { messages: VecDeque::new(), room: MAX_BYTES }
    }

    pub(in crate::client) fn push(&mut self, message: MachineWatchResponse) {
        self.room = match &message.event {
            Some(Event::State(part)) if !part.complete && self.room > 0 => {
                let bytes = part.encoded_len() + part.records.len() * size_of::<MachineRecord>();
                self.room.saturating_sub(bytes)
            }
            _ => 0,
        };
        self.messages.push_back(message);
    }

    /// The next message for the caller, unless more should be received first.
    pub(in crate::client) fn pop(&mut self) -> Option<MachineWatchResponse> {
        if self.room > 0 {
            return None;
        }
        self.messages.pop_front()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::proto::MachineRecords;

    fn part(bytes: usize, complete: bool) -> MachineWatchResponse {
        let record = MachineRecord { key: "/a".into(), value: vec![0; bytes] };
        let event = Some(Event::State(MachineRecords { records: vec![record], complete, ..MachineRecords::default() }));
        MachineWatchResponse { event }
    }

    #[test]
    fn a_state_is_kept_until_it_is_complete_or_too_large() {
        for last in [part(1, true), part(MAX_BYTES, false)] {
            let mut ahead = ReadAhead::of_state();
            ahead.push(part(7, false));
            assert!(ahead.pop().is_none());
            ahead.push(last);
            assert_eq!(ahead.pop(), Some(part(7, false)));
            assert!(ahead.pop().is_some() && ahead.pop().is_none());
        }
    }
}
