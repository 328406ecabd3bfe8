//! The encoding of the session table, in snapshots and for its digest.
//!
//! ```text
//! version u8, 1; log time without a leader u64; sessions u32; for each session, ordered by ID:
//!   ID u64, last use u64 (active time), floor u64, responses u32 (plus 2^31: it is bound; plus 2^30: it is pooled);
//!     for each, in order: the command's number u64, length u32 (2^32 - 1: the response was not kept), the bytes
//! ```
//! Integers are little-endian, times in microseconds.

use std::collections::BTreeMap;

use bytes::Buf;
use imbl::ordmap::DiffItem;
use xxhash_rust::xxh3::{Xxh3Default, xxh3_128};

use super::{Client, Responses, SessionLimits, Sessions};
use crate::state_machine::RecordChange;
use crate::types::{LogIndex, Micros};

const VERSION: u8 = 1;
const HEAD: u64 = 13;
const CLIENT_HEAD: u64 = 28;
/// Up to this many bytes of responses, a copy costs less than hashing in pieces. The hash is the same.
const SHORT: usize = 1 << 10;
/// The bit for [`Client::is_bound`] in the number of responses.
const BOUND: u32 = 1 << 31;
/// That for [`Client::is_pooled`].
const POOLED: u32 = 1 << 30;

pub(super) fn hash_clock(leaderless_us: Micros) -> u128 {
    xxh3_128(&leaderless_us.to_le_bytes())
}

/// Why the sessions of a snapshot cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum SessionsError {
    #[error("its sessions are truncated")]
    CutOff,
    #[error("its sessions are of version {0}, this release reads {VERSION}")]
    Version(u8),
    #[error("it has a duplicate session")]
    Duplicate,
    #[error("bytes are left over after its sessions")]
    LeftOver,
}

impl Sessions {
    /// The length of [`encode`](Self::encode); 0 without sessions.
    pub(crate) fn encoded_len(&self) -> u64 {
        if self.open.is_empty() { 0 } else { HEAD + self.bytes }
    }

    /// Encodes the table for a snapshot.
    pub(crate) fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(self.encoded_len() as usize);
        if self.open.is_empty() {
            return out;
        }
        out.push(VERSION);
        out.extend_from_slice(&self.leaderless_us.to_le_bytes());
        out.extend_from_slice(&(self.open.len() as u32).to_le_bytes());
        for (session, open) in &self.open {
            self.record(*session, open).client.encode(*session, &mut out);
        }
        out
    }

    /// Decodes the table of a snapshot.
    ///
    /// # Errors
    /// What is wrong with the bytes.
    pub(crate) fn decode(limits: SessionLimits, bytes: &[u8]) -> Result<Self, SessionsError> {
        use SessionsError::CutOff;
        let mut table = Self::new(limits);
        if bytes.is_empty() {
            return Ok(table);
        }

        let mut rest = bytes;
        let version = rest.try_get_u8().map_err(|_| CutOff)?;
        if version != VERSION {
            return Err(SessionsError::Version(version));
        }

        table.leaderless_us = rest.try_get_u64_le().map_err(|_| CutOff)?;
        for _ in 0..rest.try_get_u32_le().map_err(|_| CutOff)? {
            let session = rest.try_get_u64_le().map_err(|_| CutOff)?;
            let client = Client::decode(&mut rest).ok_or(CutOff)?;
            if table.open.contains_key(&session) {
                return Err(SessionsError::Duplicate);
            }
            table.insert_session(session, client);
        }

        if !rest.is_empty() {
            return Err(SessionsError::LeftOver);
        }
        Ok(table)
    }

    pub(crate) fn leaderless_us(&self) -> Micros {
        self.leaderless_us
    }

    /// The changes for a store that has a record for each session of `before`. It needs
    /// [`Upkeep::Clones`](super::Upkeep::Clones).
    pub(crate) fn changes_since(&self, before: &Self) -> impl Iterator<Item = RecordChange> {
        before.open.diff(&self.open).map(|change| match change {
            DiffItem::Remove(session, _) => (*session, None),
            DiffItem::Add(session, open) | DiffItem::Update { new: (session, open), .. } => {
                let mut record = Vec::new();
                open.record.client.encode(*session, &mut record);
                (*session, Some(record))
            }
        })
    }

    /// The table that a store has these records of; `None` if one is cut off.
    pub(crate) fn from_records(
        limits: SessionLimits,
        leaderless_us: Micros,
        records: BTreeMap<LogIndex, Vec<u8>>,
    ) -> Option<Self> {
        let mut table = Self::new(limits);
        table.leaderless_us = leaderless_us;
        for (session, record) in records {
            let mut after_id = record.get(size_of::<LogIndex>()..)?;
            table.insert_session(session, Client::decode(&mut after_id)?);
        }
        Some(table)
    }
}

impl Client {
    #[inline]
    pub(super) fn encoded_len(&self) -> u64 {
        CLIENT_HEAD + self.responses.stored().len() as u64
    }

    pub(super) fn encode(&self, session: LogIndex, out: &mut Vec<u8>) {
        self.encode_head(session, out);
        out.extend_from_slice(self.responses.stored());
    }

    pub(super) fn hash(&self, session: LogIndex) -> u128 {
        let stored = self.responses.stored();
        let is_short = stored.len() <= SHORT;
        let mut record = Vec::with_capacity(CLIENT_HEAD as usize + if is_short { stored.len() } else { 0 });
        self.encode_head(session, &mut record);
        if is_short {
            record.extend_from_slice(stored);
            return xxh3_128(&record);
        }

        let mut hasher = Xxh3Default::new();
        hasher.update(&record);
        hasher.update(stored);
        hasher.digest128()
    }

    fn encode_head(&self, session: LogIndex, out: &mut Vec<u8>) {
        for word in [session, self.used_us, self.floor] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        let count = self.responses.count() as u32 | if self.is_bound { BOUND } else { 0 };
        let count = count | if self.is_pooled { POOLED } else { 0 };
        out.extend_from_slice(&count.to_le_bytes());
    }

    /// `None` if it is cut off.
    fn decode(rest: &mut &[u8]) -> Option<Self> {
        let used_us = rest.try_get_u64_le().ok()?;
        let floor = rest.try_get_u64_le().ok()?;
        let count = rest.try_get_u32_le().ok()?;
        let responses = Responses::decode(rest, count & !(BOUND | POOLED))?;
        Some(Self { used_us, floor, is_bound: count & BOUND != 0, is_pooled: count & POOLED != 0, responses })
    }
}
