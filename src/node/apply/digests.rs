//! Digests of the state at certain indexes, from the applier to the driver.

use std::sync::Mutex;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::concurrency::lock;
use crate::types::{LogIndex, Micros};

/// Digests that are kept; only the newest are compared.
const KEPT: usize = 64;

/// The digest and the fingerprint of a serde state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct StateHashes {
    pub(crate) index: LogIndex,
    pub(crate) digest: u128,
    pub(crate) fingerprint: u64,
}

impl StateHashes {
    /// The body of a reply to a peer, whose head has the index.
    pub(crate) fn encode(self) -> Vec<u8> {
        [&self.digest.to_le_bytes()[..], &self.fingerprint.to_le_bytes()].concat()
    }

    pub(crate) fn decode(index: LogIndex, body: &[u8]) -> Option<Self> {
        let (digest, fingerprint) = body.split_first_chunk()?;
        Some(Self {
            index,
            digest: u128::from_le_bytes(*digest),
            fingerprint: u64::from_le_bytes(fingerprint.try_into().ok()?),
        })
    }
}

/// Carries digests of the state from the applier to the driver.
pub(crate) struct StateDigests {
    /// There is a digest at each index that is a multiple of this. Members compare digests at the same index only.
    pub(crate) every: u64,
    noted: Mutex<Vec<(LogIndex, u128)>>,
    took: AtomicU64,
}

impl StateDigests {
    pub(crate) fn new(every: u64) -> Self {
        Self { every, noted: Mutex::default(), took: AtomicU64::new(0) }
    }

    /// Whether there is a digest at this index.
    pub(crate) fn wants(&self, index: LogIndex) -> bool {
        index.is_multiple_of(self.every)
    }

    /// The next index that has a digest.
    #[inline]
    pub(crate) fn next_after(&self, index: LogIndex) -> LogIndex {
        (index + 1).checked_next_multiple_of(self.every).unwrap_or(LogIndex::MAX)
    }

    /// Adds the digest of the state at `index`.
    pub(crate) fn note(&self, index: LogIndex, digest: u128) {
        let mut noted = lock(&self.noted);
        noted.push((index, digest));
        let surplus = noted.len().saturating_sub(KEPT);
        noted.drain(..surplus);
    }

    /// How long the last digest of an idle state took.
    pub(crate) fn took(&self) -> Micros {
        self.took.load(Ordering::Relaxed)
    }

    pub(crate) fn set_took(&self, took: Duration) {
        self.took.store(took.as_micros() as Micros, Ordering::Relaxed);
    }

    /// Takes the digests since the last call.
    pub(crate) fn take(&self) -> Vec<(LogIndex, u128)> {
        std::mem::take(&mut *lock(&self.noted))
    }
}
