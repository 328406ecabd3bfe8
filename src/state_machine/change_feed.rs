//! The change feed: which records of the state an entry changed, for those who watch them.
//!
//! The feed stands beside the state: neither a response nor the digest depends on whether changes are recorded.

pub(super) mod packed;

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt::{self, Display, Write};
use std::ops::Range;
use std::sync::Arc;

use crate::types::{LogIndex, Micros};

/// Why a record changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Cause {
    /// The command asked for it.
    Command,
    /// A record that it depends on changed.
    Cascade,
    /// The record's lease expired.
    Expired,
    /// Only its lease, or a value that heartbeats carry for display, changed.
    Renewal,
}

/// One changed record.
///
/// The [`Change`](crate::Change) at the crate's root is a change of the members.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Change<'a> {
    /// Index of the entry that changed it.
    pub index: LogIndex,
    /// Log time of that entry, microseconds.
    pub time_us: Micros,
    /// The record's key.
    pub key: Cow<'a, str>,
    /// The record after the change; `None` if it was deleted.
    pub value: Option<Cow<'a, [u8]>>,
    /// Why it changed.
    pub cause: Cause,
}

/// Changed records in log order. Keys and values share two buffers, so that recording rarely allocates.
#[derive(Clone, Debug, Default)]
pub struct Changes {
    keys: String,
    values: Vec<u8>,
    recorded: Vec<Recorded>,
    /// Encodes the records that were [deferred](Self::put_deferred).
    encoder: Option<Arc<dyn RecordEncoder>>,
    recording: Recording,
    /// The entry that is being applied, and where its records begin.
    at: (LogIndex, Micros),
    first: usize,
}

#[derive(Clone, Debug)]
struct Recorded {
    at: (LogIndex, Micros),
    key: usize,
    value: usize,
    key_len: u32,
    value_len: u32,
    kind: Kind,
    cause: Cause,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Kind {
    Put,
    Delete,
    /// The record's number in the encoder; the value is what the encoder needs.
    Deferred(u32),
}

/// Encodes records only when a watcher reads them: a state machine whose records change all the time
/// numbers them, and records the number with a few bytes in place of key and value.
pub trait RecordEncoder: fmt::Debug + Send + Sync {
    /// Appends key and value of record `number` as of the change that was recorded as `change`.
    fn encode(&self, number: u32, change: &[u8], key: &mut String, value: &mut Vec<u8>);
}

/// Which changes are recorded.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Recording {
    #[default]
    Off,
    WithoutRenewals,
    All,
}

impl Changes {
    /// Records nothing.
    pub fn disabled() -> Self {
        Self::default()
    }

    /// Records changes; those of [`Cause::Renewal`] only if `renewals`.
    pub fn recording(renewals: bool) -> Self {
        let mut changes = Self::default();
        changes.record(renewals);
        changes
    }

    /// Records from here on, as [`recording`](Self::recording).
    pub(crate) fn record(&mut self, renewals: bool) {
        self.recording = if renewals { Recording::All } else { Recording::WithoutRenewals };
    }

    /// Forgets all changes, and keeps the buffers.
    pub(crate) fn clear(&mut self) {
        self.keys.clear();
        self.values.clear();
        self.recorded.clear();
        self.encoder = None;
        self.first = 0;
    }

    /// Forgets all changes but the first `len`. Their bytes stay in the buffers until [`clear`](Self::clear).
    pub(crate) fn truncate(&mut self, len: usize) {
        self.recorded.truncate(len);
    }

    /// Begins the changes of an entry.
    pub fn begin(&mut self, index: LogIndex, time_us: Micros) {
        self.at = (index, time_us);
        self.first = self.recorded.len();
    }

    /// Ends the changes of an entry. Of several changes of one record only the last is kept.
    #[inline]
    pub fn end(&mut self) {
        if self.recorded.len() > self.first + 1 {
            self.drop_overwritten();
        }
    }

    fn drop_overwritten(&mut self) {
        let own = &self.recorded[self.first..];
        let each = own.iter().enumerate();
        let last: BTreeMap<_, usize> = each.map(|(nth, record)| (self.identity(record), nth)).collect();
        if last.len() < own.len() {
            let kept: BTreeSet<usize> = last.into_values().collect();
            let own = self.recorded.split_off(self.first).into_iter().enumerate().filter(|(nth, _)| kept.contains(nth));
            self.recorded.extend(own.map(|(_, record)| record));
        }
    }

    /// What tells a record from others: its number, or its key.
    fn identity(&self, record: &Recorded) -> (Option<u32>, &str) {
        match record.kind {
            Kind::Deferred(number) => (Some(number), ""),
            Kind::Put | Kind::Delete => (None, &self.keys[record.key()]),
        }
    }

    /// Whether changes with this cause are recorded.
    pub fn records(&self, cause: Cause) -> bool {
        match self.recording {
            Recording::Off => false,
            Recording::WithoutRenewals => cause != Cause::Renewal,
            Recording::All => true,
        }
    }

    /// Records that the value of `key` is now what `write` writes.
    pub fn put(&mut self, cause: Cause, key: impl Display, write: impl FnOnce(&mut Vec<u8>)) {
        if self.records(cause) {
            self.push(cause, Kind::Put, key, write);
        }
    }

    /// Records that `key` was deleted.
    pub fn delete(&mut self, cause: Cause, key: impl Display) {
        if self.records(cause) {
            self.push(cause, Kind::Delete, key, |_| {});
        }
    }

    /// Records that `encoder`'s record `number` changed; `write` writes what the encoder needs to tell its
    /// value. Its key starts with `/`.
    ///
    /// The record is encoded only when a watcher reads it, so use this for frequent changes whose encoding costs too
    /// much. If [`RecordEncoder::encode`] panics, the replica stops, or the watcher that reads the record panics.
    pub fn put_deferred<E: RecordEncoder + 'static>(
        &mut self,
        cause: Cause,
        encoder: &Arc<E>,
        number: u32,
        write: impl FnOnce(&mut Vec<u8>),
    ) {
        if !self.records(cause) {
            return;
        }

        let same = |known: &Arc<dyn RecordEncoder>| std::ptr::addr_eq(Arc::as_ptr(known), Arc::as_ptr(encoder));
        if !self.encoder.as_ref().is_some_and(same) {
            // Numbers of another encoder mean other records.
            self.encode_deferred();
            self.encoder = Some(Arc::clone(encoder) as Arc<dyn RecordEncoder>);
        }
        self.push(cause, Kind::Deferred(number), "", write);
    }

    /// Encodes what was deferred, once for all who are about to read it.
    pub(crate) fn encode_deferred(&mut self) {
        let Some(encoder) = self.encoder.take() else {
            return;
        };

        let mut change = Vec::new();
        for record in &mut self.recorded {
            if let Kind::Deferred(number) = record.kind {
                change.clear();
                change.extend_from_slice(&self.values[record.value()]);
                record.key = self.keys.len();
                record.value = self.values.len();
                encoder.encode(number, &change, &mut self.keys, &mut self.values);
                record.key_len = (self.keys.len() - record.key) as u32;
                record.value_len = (self.values.len() - record.value) as u32;
                record.kind = Kind::Put;
            }
        }
    }

    /// No key and no value comes near 4 GiB.
    fn push(&mut self, cause: Cause, kind: Kind, key: impl Display, write: impl FnOnce(&mut Vec<u8>)) {
        let key_start = self.keys.len();
        let value_start = self.values.len();
        if !matches!(kind, Kind::Deferred(_)) {
            // Writing to a `String` fails only if the key's `Display` does.
            let _ = write!(self.keys, "{key}");
        }
        write(&mut self.values);

        self.recorded.push(Recorded {
            at: self.at,
            key: key_start,
            value: value_start,
            key_len: (self.keys.len() - key_start) as u32,
            value_len: (self.values.len() - value_start) as u32,
            kind,
            cause,
        });
    }

    /// Number of changes.
    pub fn len(&self) -> usize {
        self.recorded.len()
    }

    /// Whether there are no changes.
    pub fn is_empty(&self) -> bool {
        self.recorded.is_empty()
    }

    /// Memory that they take, bytes.
    pub fn size(&self) -> usize {
        self.keys.capacity()
            + self.values.capacity()
            + self.recorded.capacity() * size_of::<Recorded>()
            + size_of::<Self>()
    }

    /// The change at position `nth`.
    pub fn get(&self, nth: usize) -> Option<Change<'_>> {
        self.recorded.get(nth).map(|record| self.change(record))
    }

    /// All changes in order.
    pub fn iter(&self) -> impl DoubleEndedIterator<Item = Change<'_>> + ExactSizeIterator {
        self.recorded.iter().map(|record| self.change(record))
    }

    /// All changes but those that are still deferred, with their positions.
    pub(crate) fn encoded(&self) -> impl Iterator<Item = (u32, Change<'_>)> {
        let encoded = (0..).zip(&self.recorded).filter(|(_, record)| !record.is_deferred());
        encoded.map(|(nth, record)| (nth, self.change(record)))
    }

    /// Whether there is a change at position `nth` that is still deferred.
    pub(crate) fn is_deferred(&self, nth: usize) -> bool {
        self.recorded.get(nth).is_some_and(Recorded::is_deferred)
    }

    /// Index of the last entry that changed anything.
    pub(crate) fn last_index(&self) -> Option<LogIndex> {
        self.recorded.last().map(|record| record.at.0)
    }

    /// Log time of that entry.
    pub(crate) fn last_time_us(&self) -> Option<Micros> {
        self.recorded.last().map(|record| record.at.1)
    }

    /// Keys and values of the records that were [`put`](Self::put).
    pub(crate) fn written(&self) -> impl Iterator<Item = (&str, &[u8])> {
        let put = self.recorded.iter().filter(|record| record.kind == Kind::Put);
        put.map(|record| (&self.keys[record.key()], &self.values[record.value()]))
    }

    fn change(&self, record: &Recorded) -> Change<'_> {
        let (index, time_us) = record.at;
        let key = &self.keys[record.key()];
        let value = &self.values[record.value()];
        let (key, value) = match record.kind {
            Kind::Put => (key.into(), Some(value.into())),
            Kind::Delete => (key.into(), None),
            Kind::Deferred(number) => {
                let mut key = String::new();
                let mut encoded = Vec::new();
                if let Some(encoder) = &self.encoder {
                    encoder.encode(number, value, &mut key, &mut encoded);
                }
                (key.into(), Some(encoded.into()))
            }
        };
        Change { index, time_us, key, value, cause: record.cause }
    }
}

impl Recorded {
    fn is_deferred(&self) -> bool {
        matches!(self.kind, Kind::Deferred(_))
    }

    fn key(&self) -> Range<usize> {
        self.key..self.key + self.key_len as usize
    }

    fn value(&self) -> Range<usize> {
        self.value..self.value + self.value_len as usize
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(changes: &Changes) -> Vec<(u64, String, Option<Vec<u8>>)> {
        changes
            .iter()
            .map(|change| {
                let value = change.value.map(Cow::into_owned);
                (change.index, change.key.into_owned(), value)
            })
            .collect()
    }

    #[test]
    fn the_last_change_of_a_record_within_an_entry_is_kept() {
        let mut changes = Changes::recording(false);
        changes.begin(7, 70);
        changes.put(Cause::Command, "/a", |out| out.push(1));
        changes.end();

        changes.begin(8, 80);
        changes.put(Cause::Command, "/b", |out| out.push(2));
        changes.put(Cause::Command, "/a", |out| out.push(3));
        changes.put(Cause::Cascade, "/b", |out| out.push(4));
        changes.delete(Cause::Cascade, "/c");
        changes.end();

        assert_eq!(
            keys(&changes),
            [
                (7, "/a".into(), Some(vec![1])),
                (8, "/a".into(), Some(vec![3])),
                (8, "/b".into(), Some(vec![4])),
                (8, "/c".into(), None),
            ]
        );
        assert_eq!(changes.get(3).map(|change| change.time_us), Some(80));
    }

    /// Encodes record 1 of encoder "a" as `/a/1`, with the recorded bytes twice as its value.
    #[derive(Debug)]
    struct Doubled(&'static str);

    impl RecordEncoder for Doubled {
        fn encode(&self, number: u32, change: &[u8], key: &mut String, value: &mut Vec<u8>) {
            key.push_str(&format!("/{}/{number}", self.0));
            value.extend([change, change].concat());
        }
    }

    #[test]
    fn a_deferred_change_reads_as_its_encoded_record() {
        let [first, second] = ["a", "b"].map(|name| Arc::new(Doubled(name)));
        let mut changes = Changes::recording(false);
        changes.begin(7, 70);
        changes.put_deferred(Cause::Command, &first, 1, |out| out.push(5));
        changes.put(Cause::Command, "/2", |out| out.extend([2, 6]));
        changes.put_deferred(Cause::Command, &first, 0, |out| out.push(6));
        changes.put_deferred(Cause::Command, &first, 1, |out| out.push(7));
        changes.put_deferred(Cause::Renewal, &first, 1, |_| panic!("recorded"));
        changes.end();
        changes.begin(8, 80);
        changes.put_deferred(Cause::Command, &second, 1, |out| out.push(8));
        changes.end();

        let expected = [
            (7, "/2".into(), Some(vec![2, 6])),
            (7, "/a/0".into(), Some(vec![6, 6])),
            (7, "/a/1".into(), Some(vec![7, 7])),
            (8, "/b/1".into(), Some(vec![8, 8])),
        ];
        assert_eq!(keys(&changes), expected);
        assert_eq!(changes.last_index(), Some(8));

        changes.encode_deferred();
        assert_eq!(keys(&changes), expected);
        let borrowed = |change: Change<'_>| {
            matches!(change.key, Cow::Borrowed(_)) && matches!(change.value, Some(Cow::Borrowed(_)))
        };
        assert!(changes.iter().all(borrowed));
    }

    #[test]
    fn renewals_are_recorded_on_demand_and_nothing_if_disabled() {
        let record = |changes: &mut Changes| {
            changes.put(Cause::Renewal, "/a", |_| {});
            changes.put(Cause::Expired, "/b", |_| {});
            changes.len()
        };
        assert_eq!(record(&mut Changes::disabled()), 0);
        assert_eq!(record(&mut Changes::recording(false)), 1);
        assert_eq!(record(&mut Changes::recording(true)), 2);
        let mut disabled = Changes::disabled();
        disabled.put(Cause::Command, "/a", |_| panic!("recorded"));
    }
}
