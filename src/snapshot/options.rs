//! Settings of snapshots: when they are taken, and their rates.

use crate::config::{ConfigError, limits};
use crate::types::random::Random;
use crate::types::{LogIndex, NodeId};

const MIB: u64 = 1 << 20;
/// Nodes take snapshots of this size or more at different times.
const LARGE: u64 = 8 * MIB;
/// The wait after such a snapshot is shorter by up to one part in this many.
const STAGGER_DIVISOR: u64 = 5;

/// Settings of a replica's snapshots. For a state machine on disk, to take one is to sync its store.
///
/// The limits in bytes count the log as it is stored, with each sync padded to a whole page.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SnapshotOptions {
    /// Takes a snapshot after this many applied entries. 0: not by entries. Default 100,000.
    ///
    /// At this default, their number causes at most one snapshot in five seconds.
    pub every_entries: u64,
    /// Takes a snapshot after this many bytes of applied entries. 0: not by bytes. Default 64 MiB.
    pub every_bytes: u64,
    /// Delays a snapshot until the entries since the last one take this many times the bytes of its file, so that a
    /// large state is not written too often. The log grows accordingly. 0: no delay. Default 4.
    ///
    /// After a snapshot of 8 MiB or more, each node shortens this delay by up to a fifth, so that the nodes do not
    /// write their snapshots at the same time.
    pub times_last: u32,
    /// Entries that the log keeps before the newest snapshot, for peers that are a little behind. Default 10,000.
    ///
    /// At this default, a node with a store on disk keeps more for a member that is absent or behind: its whole log may
    /// then take `every_bytes` plus `keep_tail_bytes`, unless the disk is nearly full. If you change `keep_tail_bytes`
    /// or `keep_for_peers_entries`, they limit that tail too.
    pub keep_tail_entries: u64,
    /// Limit of their bytes. Default 16 MiB.
    pub keep_tail_bytes: u64,
    /// Entries that the log keeps at most before the newest snapshot for a reachable peer that is further behind, or
    /// that is receiving a snapshot. Default 400,000.
    ///
    /// These entries are also limited in bytes: the whole log then holds at most the bytes between two snapshots, plus
    /// `keep_tail_bytes` or the size of the snapshot, whichever is larger.
    ///
    /// At this default, if the last second or two have brought more entries than that, the peer gets all of those. The
    /// log may then take three times as many bytes, unless the disk is nearly full.
    pub keep_for_peers_entries: u64,
    /// Limit of the bytes of older entries and snapshots that a node keeps on its disk, so that a
    /// [recovery](crate::node::recover::Survivor::read_until) can undo an old command. They are the first to go when
    /// space is short. A node with a store on disk keeps none. 0: none. Default 512 MiB, and at this default at most a
    /// tenth of the volume.
    pub history_bytes: u64,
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
            history_bytes: 512 * MIB,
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

    /// How long after a snapshot the number of entries causes no other, in microseconds. Runs bring the default number
    /// dozens of times a second. With a small map, even one snapshot a second takes a tenth of a node's processor time.
    pub(crate) fn pause_by_entries(&self) -> u64 {
        if self.every_entries == Self::default().every_entries { 5_000_000 } else { 0 }
    }

    /// The bytes of entries for which `node` waits after its snapshot at `index`, which has `snapshot_bytes`.
    ///
    /// All nodes apply the same entries. With equal waits they would all be slow at once, and no quorum could hide
    /// that.
    pub(crate) fn wait_bytes(&self, snapshot_bytes: u64, node: NodeId, index: LogIndex) -> u64 {
        let longest = snapshot_bytes.saturating_mul(self.times_last.into());
        if snapshot_bytes < LARGE {
            return longest;
        }
        longest - Random::named(node, "snapshot", index).below(longest / STAGGER_DIVISOR)
    }

    /// The bytes of entries up to which the log may grow for a peer, beside a snapshot of this size.
    ///
    /// A snapshot may be a whole interval old when its transfer begins. If the peer's link is faster than the log
    /// grows, the entries that arrive during the transfer take less than the snapshot. Such a peer therefore catches
    /// up.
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
    fn only_the_wait_after_a_large_snapshot_differs_and_it_is_never_longer() {
        let mut options = SnapshotOptions::default();
        let mut waits = std::collections::BTreeSet::new();
        for node in 1..=5 {
            for index in 1000..1020 {
                assert_eq!(options.wait_bytes(LARGE - 1, node, index), 4 * (LARGE - 1));
                let wait = options.wait_bytes(100 * MIB, node, index);
                assert!((320 * MIB..=400 * MIB).contains(&wait), "{wait}");
                assert_eq!(wait, options.wait_bytes(100 * MIB, node, index));
                waits.insert(wait / MIB);
            }
        }
        assert!(waits.len() > 40, "{waits:?}");
        options.times_last = 0;
        assert_eq!(options.wait_bytes(100 * MIB, 1, 1000), 0);
    }

    #[test]
    fn defaults_are_valid_and_contradictions_are_named() {
        let ok = SnapshotOptions::default();
        assert_eq!(ok.validate(), Ok(()));
        let key = |options: SnapshotOptions| options.validate().expect_err("refused").key;
        for chunk_bytes in [0, 511, 1 << 20] {
            let wrong = SnapshotOptions { chunk_bytes, ..ok.clone() };
            assert_eq!(key(wrong), "chunk_bytes");
        }
        let slow = SnapshotOptions { send_bytes_per_second: 0, ..ok.clone() };
        assert_eq!(key(slow), "send_bytes_per_second");
        let slow = SnapshotOptions { write_bytes_per_second: MIB - 1, ..ok };
        assert_eq!(key(slow), "write_bytes_per_second");
    }
}
