//! Settings and counters of a log.

use super::layout::{BATCH_HEADER, MAX_UNIT, MIN_UNIT};
use crate::config::{ConfigError, limits};
use crate::entry::frame_len;
use crate::types::{ClusterId, NodeId};

const MIB: u64 = 1 << 20;

/// Bytes kept ready beyond [`LogStorage::ready_bytes`](super::LogStorage::ready_bytes), so that a no-op or a
/// configuration always fits.
pub(crate) const RESERVE: usize = 64 << 10;
/// Bytes of a no-op and the largest configuration, each in its own batch.
pub(crate) const OWN_ENTRIES: usize = limits::MAX_CONFIGURATION + (8 << 10);
const _: () = assert!(OWN_ENTRIES < RESERVE);

/// The owner of a log. Opening compares it with META, so that a directory never serves another node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LogIdentity {
    /// The cluster, as in the node's certificate.
    pub cluster: ClusterId,
    /// The node's number.
    pub node: NodeId,
}

/// Whether writes are synced.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum SyncPolicy {
    /// A write is reported durable after the sync that covers it.
    #[default]
    Sync,
    /// Nothing is synced, and writes are reported durable at once. A crash loses acknowledged entries and votes,
    /// after which the cluster may have two histories. For measurements only.
    UnsafeNoSync,
}

/// How entries get from the mapping of a segment into its file.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WriteMode {
    /// The faster one: [`Mapped`](Self::Mapped) on a RAM file system and without syncs, otherwise
    /// [`Through`](Self::Through).
    #[default]
    Auto,
    /// The mapping is shared with the file, and `msync` makes it durable. On a disk, each page that was written back
    /// faults when it is written again.
    ///
    /// Do not use it on btrfs, ZFS or overlayfs, or on XFS while a copy shares the log's blocks. A full disk can then
    /// kill the process with SIGBUS. The log refuses this mode on the first three, unless it may run on an unsupported
    /// file system.
    Mapped,
    /// The mapping is private; the sync lane writes closed batches to the file and calls `fdatasync`. The private
    /// pages take memory: under heavy load `hot_bytes`, two of `ready_window_bytes`, and what is not yet durable.
    Through,
}

impl WriteMode {
    pub(crate) fn is_through(self, ram: bool, sync: SyncPolicy) -> bool {
        match self {
            Self::Auto => !ram && sync == SyncPolicy::Sync,
            Self::Mapped => false,
            Self::Through => true,
        }
    }
}

/// Settings of a log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LogOptions {
    /// Size of a new segment file, bytes: a multiple of 1 MiB, 8 MiB to 2 GiB, more than twice the
    /// largest entry. Default 64 MiB.
    pub segment_bytes: u64,
    /// Largest payload of an entry, bytes. A command is invalid if it exceeds this with its envelope of up to 26 bytes.
    /// The value must be the same on all nodes, since a follower may have no room for a larger entry of its leader.
    /// Default [`limits::MAX_ENTRY`], which [`large_commands`](crate::NodeBuilder::large_commands) raises.
    pub max_entry_bytes: usize,
    /// A batch is closed at this size, bytes, even if a sync is in flight. Default 4 MiB.
    pub early_close_bytes: usize,
    /// Memory made writable ahead of the append position, bytes. At least twice the largest entry. Default 8 MiB.
    pub ready_window_bytes: usize,
    /// Memory for the newest durable entries, and for pages that wait to be reused, while the log grows by 16 MiB a
    /// second or more. A quieter log keeps about 4 MiB of entries, but may keep the pages of a whole segment for those
    /// to come. Older entries are read with `pread`. Below twice `segment_bytes`, few pages are reused, which costs
    /// processor time. Default 128 MiB.
    pub hot_bytes: u64,
    /// Segment files kept for reuse. Default 2. With the default, a node's log keeps as many more as it will fill
    /// before the next snapshot, while the disk has room. Any other value is a fixed limit.
    pub pool_segments: usize,
    /// The election timeout that this node announces to peers, milliseconds. META keeps the largest one ever
    /// announced. Default 0: none.
    pub election_timeout_min_ms: u32,
    /// Allows any file system. Without it, the log needs ext4, XFS or tmpfs, or else [`WriteMode::Through`], which is
    /// the default on a disk, on btrfs, ZFS or an overlayfs that is not `volatile`. In a build without debug
    /// assertions, a node also needs this to begin a log on overlayfs or tmpfs, except below [`std::env::temp_dir`]. A
    /// refusal names its risk. Default false.
    pub allow_unsupported_fs: bool,
    /// Treats a damaged tail as torn if the only evidence against that is that the machine was not restarted, so that
    /// the page cache should be intact. Set it for one start after a disk error. Default false.
    pub distrust_page_cache: bool,
    /// Durability. Default [`SyncPolicy::Sync`].
    pub sync: SyncPolicy,
    /// How entries get into the files. It may change between starts. Default [`WriteMode::Auto`].
    pub write_mode: WriteMode,
}

impl Default for LogOptions {
    fn default() -> Self {
        Self {
            segment_bytes: 64 * MIB,
            max_entry_bytes: limits::MAX_ENTRY,
            early_close_bytes: 4 << 20,
            ready_window_bytes: 8 << 20,
            hot_bytes: 128 * MIB,
            pool_segments: 2,
            election_timeout_min_ms: 0,
            allow_unsupported_fs: false,
            distrust_page_cache: false,
            sync: SyncPolicy::Sync,
            write_mode: WriteMode::Auto,
        }
    }
}

impl LogOptions {
    /// Validates the settings.
    ///
    /// # Errors
    /// The first invalid setting, with its valid range.
    pub fn validate(&self) -> Result<(), ConfigError> {
        self.validate_segment_bytes()?;
        self.validate_sizes()?;
        let frame = frame_len(self.max_entry_bytes);
        if self.usable(self.ready_window_bytes, MIN_UNIT) < 2 * (frame + RESERVE) {
            let least = 2 * (frame + RESERVE);
            let why = format!("must leave {least} bytes after headers and padding; raise it");
            return Err(ConfigError::new("ready_window_bytes", why));
        }
        Ok(())
    }

    pub(crate) fn validate_segment_bytes(&self) -> Result<(), ConfigError> {
        let size = self.segment_bytes;
        if !size.is_multiple_of(MIB) || !(8 * MIB..=2048 * MIB).contains(&size) {
            return Err(ConfigError::new("segment_bytes", "must be a multiple of 1 MiB from 8 MiB to 2 GiB"));
        }
        Ok(())
    }

    /// The settings of a node with large commands.
    pub(crate) fn for_large_commands(mut self) -> Result<Self, ConfigError> {
        if self.max_entry_bytes == limits::MAX_ENTRY {
            self.max_entry_bytes = limits::MAX_LARGE_ENTRY;
        }
        if self.max_entry_bytes < limits::MAX_LARGE_ENTRY {
            let least = limits::MAX_LARGE_ENTRY;
            let why = format!("must keep its default with `large_commands`, or be at least {least}");
            return Err(ConfigError::new("max_entry_bytes", why));
        }
        if self.segment_bytes < limits::TWO_LARGE_FRAMES as u64 {
            return Err(ConfigError::below_two_large_entries("segment_bytes"));
        }

        // Pages are prepared once half of the window is used, so each half must hold the largest entry. `validate`
        // names the setting that leaves no such window.
        let entry = self.max_entry_bytes.min(1 << 30);
        let least = 2 * (frame_len(entry) + RESERVE);
        let window_for = |unit| {
            let mut windows = (least.next_multiple_of(1 << 20)..2 * least).step_by(1 << 20);
            windows.find(|bytes| self.early_close_bytes > 0 && self.usable(*bytes, unit) >= least)
        };
        let window = window_for(MAX_UNIT).or_else(|| window_for(MIN_UNIT));
        self.ready_window_bytes = self.ready_window_bytes.max(window.unwrap_or(least));

        self.validate()?;
        Ok(self)
    }

    /// Bytes of so much memory that are left for frames after headers and padding, for any division into
    /// batches.
    pub(crate) fn usable(&self, bytes: usize, unit: u32) -> usize {
        let batches = bytes / self.early_close_bytes + 3;
        bytes.saturating_sub(batches * (unit as usize + BATCH_HEADER))
    }

    /// The checks that also hold for the small segments of tests.
    pub(crate) fn validate_sizes(&self) -> Result<(), ConfigError> {
        let frame = frame_len(self.max_entry_bytes) as u64;
        if self.max_entry_bytes == 0 || self.segment_bytes <= 2 * frame {
            let why = format!("must be from 1 to under half of segment_bytes ({frame} of it now)");
            return Err(ConfigError::new("max_entry_bytes", why));
        }
        if self.early_close_bytes < 4096 || self.early_close_bytes > 1 << 30 {
            let why = "must be from 4096 bytes to 1 GiB";
            return Err(ConfigError::new("early_close_bytes", why));
        }
        if (self.usable(self.ready_window_bytes, MIN_UNIT) as u64) < 2 * frame {
            let why = "must hold two of the largest entries after headers and padding";
            return Err(ConfigError::new("ready_window_bytes", why));
        }
        Ok(())
    }
}

/// Counters since the log was opened.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct LogCounters {
    /// Syncs of log data that returned without error.
    pub syncs: u64,
    /// Bytes synced, padding included.
    pub synced_bytes: u64,
    /// Updates of META.
    pub meta_updates: u64,
    /// Entries appended.
    pub entries: u64,
    /// Bytes of their frames.
    pub entry_bytes: u64,
    /// Batches closed.
    pub batches: u64,
    /// Bytes lost to padding at the end of batches and segments.
    pub padding_bytes: u64,
    /// Segments prepared.
    pub segments_prepared: u64,
    /// Prepared segments whose file was reused.
    pub segments_recycled: u64,
    /// Segments that could not be prepared because the disk was full.
    pub disk_full: u64,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn bytes_are_written_through_where_that_is_faster() {
        let auto = |ram, sync| WriteMode::Auto.is_through(ram, sync);
        assert!(auto(false, SyncPolicy::Sync));
        assert!(!auto(false, SyncPolicy::UnsafeNoSync));
        assert!(!auto(true, SyncPolicy::Sync));
        for ram in [false, true] {
            assert!(WriteMode::Through.is_through(ram, SyncPolicy::UnsafeNoSync));
            assert!(!WriteMode::Mapped.is_through(ram, SyncPolicy::Sync));
        }
    }

    #[test]
    fn defaults_are_valid_and_contradictions_are_named() {
        let ok = LogOptions::default();
        assert_eq!(ok.validate(), Ok(()));
        let key = |options: LogOptions| options.validate().expect_err("refused").key;
        let small = LogOptions { segment_bytes: 4 * MIB, ..ok.clone() };
        assert_eq!(key(small), "segment_bytes");
        let entry = LogOptions { max_entry_bytes: 40 << 20, ..ok.clone() };
        assert_eq!(key(entry), "max_entry_bytes");
        let window = LogOptions { ready_window_bytes: 1 << 20, ..ok };
        assert_eq!(key(window), "ready_window_bytes");
    }

    #[test]
    fn large_commands_raise_the_window_and_name_what_is_too_small() {
        let window_mib = |change: fn(&mut LogOptions)| {
            let mut options = LogOptions::default();
            change(&mut options);
            let raised = options.for_large_commands().map_err(|error| error.key)?;
            Ok::<_, &str>(raised.ready_window_bytes >> 20)
        };
        assert_eq!(window_mib(|log| log.segment_bytes = 33 * MIB), Ok(33));
        assert_eq!(window_mib(|log| log.ready_window_bytes = 50 << 20), Ok(50));
        assert_eq!(window_mib(|log| log.max_entry_bytes = 20 << 20), Ok(41));
        assert_eq!(window_mib(|log| log.early_close_bytes = 64 << 10), Ok(35));
        assert_eq!(window_mib(|log| log.early_close_bytes = 0), Err("early_close_bytes"));
        assert_eq!(window_mib(|log| log.segment_bytes = 32 * MIB), Err("segment_bytes"));
        assert_eq!(window_mib(|log| log.max_entry_bytes = 16 << 20), Err("max_entry_bytes"));
    }

    #[test]
    fn a_window_without_the_reserve_is_told_what_it_must_leave() {
        let mut options = LogOptions { ready_window_bytes: 0, ..LogOptions::default() };
        while options.validate_sizes().is_err() {
            options.ready_window_bytes += 4096;
        }
        let least = 2 * (frame_len(options.max_entry_bytes) + RESERVE);
        let said = options.validate().expect_err("refused").to_string();
        assert!(said.contains(&format!("leave {least} bytes")), "{said}");
    }
}
