//! Settings of snapshots: when they are taken, and their rates.

use crate::config::{ConfigError, limits};

const MIB: u64 = 1 << 20;

/// Settings of a replica's snapshots. For a state machine on disk, to take one is to sync its store.
///
/// The limits in bytes count the log as it is stored, with each sync padded to a whole page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// Takes a snapshot after so many applied entries. 0: not by entries. Default 100,000.
    pub every_entries: u64,
    /// Takes a snapshot after so many bytes of applied entries. 0: not by bytes. Default 64 MiB.
    pub every_bytes: u64,
    /// Delays a snapshot until the entries since the last one take so many times the bytes of its file, so that a large
    /// state is not written too often. The log grows accordingly. 0: no delay. Default 4.
    pub times_last: u32,
    /// Entries that the log keeps before the newest snapshot, for peers that are a little behind. Default 10,000.
    pub keep_tail_entries: u64,
    /// Limit of their bytes. Default 16 MiB.
    pub keep_tail_bytes: u64,
    /// Entries that the log keeps at most before the newest snapshot for a reachable peer that is further behind, or that
    /// is receiving a snapshot. Default 400,000.
    ///
    /// They are also limited in bytes: the whole log then holds at most the bytes between two snapshots, plus
    /// `keep_tail_bytes` or the size of the snapshot, whichever is larger.
    pub keep_for_peers_entries: u64,
    /// Limit of the rate at which a snapshot is written to disk, bytes a second. Default 256 MiB.
    pub write_bytes_per_second: u64,
    /// Limit of the rate at which snapshots are sent, to all peers together, bytes a second. Default 64 MiB.
    pub send_bytes_per_second: u64,
    /// Size of the chunks sent, bytes. At most 256 KiB, the default.
    pub chunk_bytes: u32,
}

impl Default for SnapshotOptions {
    fn default() -> Self {
        Self {
            every_entries: 100_000,
            every_bytes: 64 * MIB,
            times_last: 4,
            keep_tail_entries: 10_000,
            keep_tail_bytes: 16 * MIB,
            keep_for_peers_entries: 400_000,
            write_bytes_per_second: 256 * MIB,
            send_bytes_per_second: 64 * MIB,
            chunk_bytes: limits::MAX_SNAPSHOT_CHUNK as u32,
        }
    }
}

impl SnapshotOptions {
    /// Validates the settings.
    ///
    /// # Errors
    /// The first invalid setting, with its valid range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        let most = limits::MAX_SNAPSHOT_CHUNK as u32;
        if !(512..=most).contains(&self.chunk_bytes) {
            let why = format!("must be from 512 to {most}");
            return Err(ConfigError::new("chunk_bytes", why));
        }
        for (key, rate) in [
            ("write_bytes_per_second", self.write_bytes_per_second),
            ("send_bytes_per_second", self.send_bytes_per_second),
        ] {
            if rate < MIB {
                return Err(ConfigError::new(key, "must be at least 1 MiB"));
            }
        }
        Ok(())
    }

    /// The bytes of entries up to which the log may grow for a peer, beside a snapshot of this size.
    ///
    /// A snapshot may be a whole interval old when its transfer begins. If the peer's link is faster than the log
    /// grows, the entries that arrive during the transfer take less than the snapshot. Such a peer therefore catches up.
    pub(crate) fn max_log_bytes(&self, snapshot_bytes: u64) -> u64 {
        let every_bytes = match self.every_bytes {
            0 => Self::default().every_bytes,
            bytes => bytes,
        };
        let interval = every_bytes.max(snapshot_bytes.saturating_mul(self.times_last.into()));
        interval.saturating_add(self.keep_tail_bytes.max(snapshot_bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn defaults_are_valid_and_contradictions_are_named() {
        let ok = SnapshotOptions::default();
        assert_eq!(ok.validate(), Ok(()));
        let key = |options: SnapshotOptions| options.validate().expect_err("refused").key;
        for chunk_bytes in [0, 511, 1 << 20] {
            let wrong = SnapshotOptions {
                chunk_bytes,
                ..ok.clone()
            };
            assert_eq!(key(wrong), "chunk_bytes");
        }
        let slow = SnapshotOptions {
            send_bytes_per_second: 0,
            ..ok.clone()
        };
        assert_eq!(key(slow), "send_bytes_per_second");
        let slow = SnapshotOptions {
            write_bytes_per_second: MIB - 1,
            ..ok
        };
        assert_eq!(key(slow), "write_bytes_per_second");
    }
}
