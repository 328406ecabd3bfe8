//! Helpers for the tests of backups.

use std::fs;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};

use super::job::Job;
use super::store::BackupStore;
use super::uploads::Sum;
use super::{BackupId, BackupInfo, BackupLimits};
use crate::types::{ClusterId, LogId};

pub(super) const LIMITS: BackupLimits = BackupLimits {
    max_bytes: 64 << 20,
    max_ratio: 256,
    bytes_per_second: 1 << 30,
    keep_uploads: Duration::from_secs(60),
};

pub(super) fn store(limits: BackupLimits) -> (tempfile::TempDir, BackupStore) {
    let dir = tempfile::tempdir().expect("directory");
    let store = BackupStore::open(dir.path().join("backups"), limits).expect("store");
    (dir, store)
}

pub(super) fn id(text: &str) -> BackupId {
    text.parse().expect("id")
}

pub(super) fn job() -> Job {
    Job::at_rate(1 << 30)
}

pub(super) fn info(index: u64, digest: u128) -> BackupInfo {
    BackupInfo {
        cluster: ClusterId([7; 16]),
        applied: LogId::new(3, index),
        time_us: index,
        digest,
        sidecars: 36,
        groups: 10,
        feature_level: 1,
    }
}

pub(super) fn sum(bytes: &[u8]) -> Sum {
    Sum { len: bytes.len() as u64, sha256: digest(&SHA256, bytes).as_ref().try_into().expect("32 bytes") }
}

/// The names of all files in `dir/backups`, sorted.
pub(super) fn names(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir.join("backups")).expect("names");
    let names = entries.map(|entry| entry.expect("entry").file_name().into_string());
    let mut names: Vec<_> = names
        .map(|name| {
            let mut name = name.expect("UTF-8");
            // The name of an incomplete file has a random part.
            if let Some(at) = name.find('~') {
                name.replace_range(at..=at + 16, "");
            }
            name
        })
        .collect();
    names.sort();
    names
}

pub(super) fn files(store: &BackupStore) -> Vec<String> {
    names(store.dir().parent().expect("its parent"))
}
