//! What a command reports to the change feed.

use std::fmt::Write;
use std::sync::{Arc, PoisonError, RwLock};

use crate::router::watch::WatchedRecord;
use crate::router::{EventTime, GroupPartition, Offset, SourcePartition, StateKey, Watermark};
use crate::state_machine::{Cause, Changes, RecordEncoder};

/// Reports the records that a command changes, and why.
pub(crate) struct ChangeReporter<'a> {
    changes: &'a mut Changes,
    cause: Cause,
}

impl<'a> ChangeReporter<'a> {
    pub(crate) fn new(changes: &'a mut Changes) -> Self {
        let cause = Cause::Command;
        Self { changes, cause }
    }

    /// Sets the cause of the changes from here on; returns the one before.
    pub(super) fn set_cause(&mut self, cause: Cause) -> Cause {
        std::mem::replace(&mut self.cause, cause)
    }

    pub(super) fn put_record(&mut self, record: &impl WatchedRecord) {
        self.changes.put(self.cause, record.key(), |out| record.write(out));
    }

    /// Reports a record of which only the lease has changed.
    pub(super) fn renew(&mut self, record: &impl WatchedRecord) {
        self.changes.put(Cause::Renewal, record.key(), |out| record.write(out));
    }

    pub(super) fn delete(&mut self, key: StateKey<'_>) {
        self.changes.delete(self.cause, key);
    }

    pub(super) fn put_offset(&mut self, keys: &Arc<ProgressKeys>, number: u32, value: Offset) {
        let numbers = [value.offset, value.revision];
        self.put_progress(keys, number, &numbers);
    }

    pub(super) fn put_watermark(&mut self, keys: &Arc<ProgressKeys>, number: u32, value: &Watermark) {
        let numbers = [value.position, value.revision];
        match value.event_time {
            None => self.put_progress(keys, number, &numbers),
            Some(EventTime { seconds, nanos }) => {
                let [position, revision] = numbers;
                let numbers = [position, revision, seconds as u64, nanos as u64];
                self.put_progress(keys, number, &numbers);
            }
        }
    }

    fn put_progress(&mut self, keys: &Arc<ProgressKeys>, number: u32, numbers: &[u64]) {
        self.changes.put_deferred(self.cause, keys, number, |out| {
            for number in numbers {
                out.extend_from_slice(&number.to_le_bytes());
            }
        });
    }
}

/// The key of an offset or a watermark.
#[derive(Debug)]
pub(super) enum ProgressKey {
    SourceOffset(SourcePartition),
    Watermark(SourcePartition),
    GroupOffset(GroupPartition),
}

/// Offsets and watermarks change with most commands: each change is recorded as the number of the key here
/// and the new value, and encoded only when a watcher reads it, on the watcher's thread.
#[derive(Debug, Default)]
pub(crate) struct ProgressKeys(RwLock<Vec<ProgressKey>>);

impl ProgressKeys {
    /// Returns the key's number.
    pub(super) fn add(&self, key: ProgressKey) -> u32 {
        let mut keys = self.0.write().unwrap_or_else(PoisonError::into_inner);
        keys.push(key);
        keys.len() as u32 - 1
    }
}

impl RecordEncoder for ProgressKeys {
    fn encode(&self, number: u32, change: &[u8], key: &mut String, value: &mut Vec<u8>) {
        let mut numbers = change.as_chunks().0.iter().copied().map(u64::from_le_bytes);
        let first = numbers.next().unwrap_or_default();
        let revision = numbers.next().unwrap_or_default();
        let offset = Offset { offset: first, revision };

        let mut encode = |record: &dyn WatchedRecord| {
            // Writing to a `String` does not fail.
            let _ = write!(key, "{}", record.key());
            record.write(value);
        };

        let keys = self.0.read().unwrap_or_else(PoisonError::into_inner);
        match &keys[number as usize] {
            ProgressKey::SourceOffset(key) => encode(&(key, &offset)),
            ProgressKey::GroupOffset(key) => encode(&(key, &offset)),
            ProgressKey::Watermark(key) => {
                let event_time = numbers.next().zip(numbers.next());
                let watermark = Watermark {
                    position: first,
                    event_time: event_time
                        .map(|(seconds, nanos)| EventTime { seconds: seconds as i64, nanos: nanos as i32 }),
                    revision,
                };
                encode(&(key, &watermark));
            }
        }
    }
}
