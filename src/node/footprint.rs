//! The disk space that a node's log and snapshots may come to need.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use crate::config::Cluster;
use crate::snapshot::SnapshotOptions;
use crate::wal::LogOptions;

/// The directory of a server's store, within its data directory.
pub(crate) const STORE: &str = "store";
/// A store with more files counts as large, since measuring them all would slow down its syncs.
const MAX_STORE_FILES: usize = 64;

/// A data directory, and what decides its size.
#[derive(Clone, Debug, Default)]
pub(crate) struct Footprint {
    pub(crate) dir: PathBuf,
    pub(crate) segment_bytes: u64,
    /// Whether the state is a store on disk.
    pub(crate) on_disk: bool,
    snapshots: SnapshotOptions,
    /// Whether a peer needs an export of the store.
    exporting: Arc<AtomicBool>,
    /// The size of the store at its last sync, or 0 if that is not known.
    store_bytes: Arc<AtomicU64>,
}

impl Footprint {
    pub(super) fn new(cluster: &Cluster, log: &LogOptions, snapshots: &SnapshotOptions, on_disk: bool) -> Self {
        Self {
            dir: cluster.data_dir.clone(),
            segment_bytes: log.segment_bytes,
            on_disk,
            snapshots: snapshots.clone(),
            exporting: Arc::default(),
            store_bytes: Arc::default(),
        }
    }

    pub(super) fn set_exporting(&self, exporting: bool) {
        self.exporting.store(exporting, Ordering::Relaxed);
    }

    /// This blocks. Only a store in the usual directory is found.
    pub(super) fn measure_store(&self) {
        let bytes = self.on_disk.then(|| size_of_files(self.dir.join(STORE))).flatten();
        self.store_bytes.store(bytes.unwrap_or(0), Ordering::Relaxed);
    }

    pub(super) fn store_bytes(&self) -> Option<u64> {
        Some(self.store_bytes.load(Ordering::Relaxed)).filter(|bytes| *bytes > 0)
    }

    /// Whether the store is on the log's disk, if it is in the usual directory. This blocks.
    pub(super) fn store_shares_disk(&self) -> Option<bool> {
        let device = |dir: &Path| Some(dir.metadata().ok()?.dev());
        Some(device(&self.dir.join(STORE))? == device(&self.dir)?)
    }

    /// The free bytes that the directory needs, if its log and snapshots take `used` now and the state takes `state`.
    #[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "backups ask for it"))]
    pub(crate) fn reserve(&self, used: u64, state: u64) -> u64 {
        // A store writes no snapshots, and its log grows with it only while a peer needs an export.
        let snapshot = if self.on_disk { 0 } else { state };
        let exporting = self.exporting.load(Ordering::Relaxed);
        let export = if exporting { state } else { 0 };
        let log = self.snapshots.max_log_bytes(snapshot.max(export));
        let peak = log.saturating_add(3 * snapshot + export + 5 * self.segment_bytes);
        // Slow snapshots can take the log beyond that peak, and it must still be able to continue.
        let next = snapshot + 2 * self.segment_bytes;
        peak.saturating_sub(used).max(next)
    }
}

/// The size of a directory of plain files and further directories.
fn size_of_files(dir: PathBuf) -> Option<u64> {
    let mut dirs = vec![dir];
    let mut files = 0;
    let mut bytes = 0;

    while let Some(dir) = dirs.pop() {
        for entry in fs::read_dir(dir).ok()?.flatten() {
            files += 1;
            match entry.metadata() {
                _ if files > MAX_STORE_FILES => return Some(u64::MAX),
                Ok(metadata) if metadata.is_dir() => dirs.push(entry.path()),
                Ok(metadata) if metadata.is_file() => bytes += metadata.len(),
                Ok(_) => return None,
                // The store has just removed it.
                Err(_) => {}
            }
        }
    }
    Some(bytes)
}

#[cfg(test)]
#[test]
fn a_store_is_measured_with_its_directories_unless_it_has_links_or_many_files() {
    let dir = tempfile::tempdir().expect("a directory");
    let size = || size_of_files(dir.path().to_owned());
    let write = |name: &str| fs::write(dir.path().join(name), [0; 10]).expect("written");
    fs::create_dir(dir.path().join("tables")).expect("created");
    write("head");
    write("tables/1");
    assert_eq!(size(), Some(20));
    std::os::unix::fs::symlink("elsewhere", dir.path().join("tables/2")).expect("linked");
    assert_eq!(size(), None);
    (0..MAX_STORE_FILES).for_each(|nth| write(&nth.to_string()));
    assert_eq!(size(), Some(u64::MAX));
}

#[cfg(test)]
#[test]
fn the_size_of_a_store_counts_only_during_an_export() {
    let reserve = |footprint: &Footprint| footprint.reserve(8 << 20, 100 << 20) >> 20;
    let mut footprint = Footprint { segment_bytes: 8 << 20, ..Footprint::default() };
    assert_eq!(reserve(&footprint), 400 + 100 + 300 + 32);
    footprint.on_disk = true;
    assert_eq!(reserve(&footprint), 64 + 16 + 32);
    footprint.clone().set_exporting(true);
    assert_eq!(reserve(&footprint), 400 + 100 + 100 + 32);
}
