//! The node's records in a store. Integers are little-endian.
//!
//! | key | value |
//! |---|---|
//! | 0 | [`Fixed`], then the index of each skipped entry, u64; empty while the state belongs to no replica |
//! | 1 | the configuration in force: its index, u64, and its entry's payload |
//! | a session's ID, 2 or more | the session, as in a snapshot |

use std::collections::BTreeMap;

use zerocopy::byteorder::little_endian::{U64, U128};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use crate::node::apply::sessions::{SessionLimits, Sessions};
use crate::state_machine::{PROGRESS, RecordChange};
use crate::types::{ClusterId, Incarnation, LogId, LogIndex, Micros, ReplicaId};

const VERSION: u8 = 1;
const CONFIGURATION: u64 = 1;
const DAMAGED: &str = "the node's records in it are incomplete or damaged";

#[derive(FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
struct Fixed {
    version: u8,
    cluster: [u8; 16],
    node: U64,
    incarnation: [u8; 16],
    index: U64,
    term: U64,
    time_us: U64,
    leaderless_us: U64,
    /// The next two show whether the store has kept the other records of the same transaction.
    sessions_digest: U128,
    configuration_index: U64,
}

/// Which replica a store belongs to, and how far it is.
#[derive(Clone, Debug, Default)]
pub(crate) struct Progress {
    pub(crate) owner: (ClusterId, ReplicaId),
    pub(crate) last: LogId,
    pub(crate) time_us: Micros,
    pub(crate) configuration: (LogIndex, Vec<u8>),
    /// Entries that were passed over. The configuration that lists one may come after `last`.
    pub(crate) skipped: Vec<LogIndex>,
}

impl Progress {
    /// The changes from the records of `before` to those of this progress with `sessions`.
    pub(crate) fn changes(&self, sessions: &Sessions, before: (&Self, &Sessions)) -> Vec<RecordChange> {
        let (cluster, replica) = self.owner;
        let (index, payload) = &self.configuration;
        let fixed = Fixed {
            version: VERSION,
            cluster: cluster.0,
            node: replica.node.into(),
            incarnation: replica.incarnation.0,
            index: self.last.index.into(),
            term: self.last.term.into(),
            time_us: self.time_us.into(),
            leaderless_us: sessions.leaderless_us().into(),
            sessions_digest: sessions.digest().into(),
            configuration_index: (*index).into(),
        };
        let mut progress = fixed.as_bytes().to_vec();
        progress.extend(self.skipped.iter().flat_map(|index| index.to_le_bytes()));

        let mut changes = vec![(PROGRESS, Some(progress))];
        if self.configuration != before.0.configuration {
            let record = [&index.to_le_bytes(), payload.as_slice()].concat();
            changes.push((CONFIGURATION, Some(record)));
        }
        changes.extend(sessions.changes_since(before.1));
        changes
    }

    /// `None` if the state belongs to no replica.
    ///
    /// # Errors
    /// What is wrong with the records.
    pub(crate) fn decode(
        mut records: BTreeMap<u64, Vec<u8>>,
        limits: SessionLimits,
    ) -> Result<Option<(Self, Sessions)>, &'static str> {
        let progress = records.remove(&PROGRESS).ok_or(DAMAGED)?;
        match progress.first() {
            None => return Ok(None),
            Some(&VERSION) => {}
            Some(_) => return Err("a newer release wrote it"),
        }

        let (fixed, skipped) = Fixed::read_from_prefix(&progress).map_err(|_| DAMAGED)?;
        let skipped = <[U64]>::ref_from_bytes(skipped).map_err(|_| DAMAGED)?;
        let configuration = records.remove(&CONFIGURATION).ok_or(DAMAGED)?;
        let (index, payload) = U64::read_from_prefix(&configuration).map_err(|_| DAMAGED)?;
        let sessions = Sessions::from_records(limits, fixed.leaderless_us.get(), records).ok_or(DAMAGED)?;
        if sessions.digest() != fixed.sessions_digest.get() || index != fixed.configuration_index {
            return Err(DAMAGED);
        }

        let replica = ReplicaId::new(fixed.node.get(), Incarnation(fixed.incarnation));
        let progress = Self {
            owner: (ClusterId(fixed.cluster), replica),
            last: LogId::new(fixed.term.get(), fixed.index.get()),
            time_us: fixed.time_us.get(),
            configuration: (index.get(), payload.to_vec()),
            skipped: skipped.iter().map(|index| index.get()).collect(),
        };
        Ok(Some((progress, sessions)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Enough sessions for a tree of several levels, whose unchanged nodes the search for changes skips.
    #[test]
    fn records_follow_the_sessions_and_a_missing_or_short_one_is_noticed() {
        let progress = Progress { configuration: (1, Vec::new()), skipped: vec![7], ..Progress::default() };
        let (mut records, mut sessions) = (BTreeMap::new(), Sessions::default());
        for index in 2..2000 {
            let before = sessions.clone();
            sessions.open(index, index, 3);
            sessions.keep(index * index % 1009, index);
            sessions.close(index * 31 % 1999, index);
            for (key, value) in progress.changes(&sessions, (&Progress::default(), &before)) {
                match value {
                    Some(value) => records.insert(key, value),
                    None => records.remove(&key),
                };
            }
        }

        let decode = |records| Progress::decode(records, SessionLimits::default());
        let (read, table) = decode(records.clone()).expect("valid").expect("bound");
        assert_eq!((read.skipped, table.encode()), (vec![7], sessions.encode()));

        for key in records.keys().take(3) {
            let mut damaged = records.clone();
            damaged.entry(*key).or_default().pop();
            assert_eq!(decode(damaged.clone()).err(), Some(DAMAGED));
            damaged.remove(key);
            assert_eq!(decode(damaged).err(), Some(DAMAGED));
        }
    }
}
