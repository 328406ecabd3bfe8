//! The log alone: appending and opening.
//!
//! * `wal_append/mem/N` appends groups of 64 entries of N bytes (8 of the largest size) on the RAM file system, without
//!   syncing. An element is an entry.
//! * `wal_append/disk/N` does the same on the disk, and `wal_append/sync/N` syncs each group before the next.
//! * `wal_open/1GiB` opens a log and checks its entries.

mod common;

use std::path::Path;
use std::time::{Duration, Instant};

use common::log::{Group, OwnLog, SIZES, options, short};
use common::medium::media;
use conveyor_raft::wal::SyncPolicy;
use criterion::{
    BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use tempfile::TempDir;

const UNSYNCED: SyncPolicy = SyncPolicy::UnsafeNoSync;

fn wal_append(criterion: &mut Criterion) {
    let [ram, disk] = media().map(|medium| medium.folder());
    let mut group = criterion.benchmark_group("wal_append");
    group
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2));
    group.sample_size(20).sampling_mode(SamplingMode::Flat);
    for size in SIZES {
        let batch = Group::new(size);
        group.throughput(Throughput::Elements(batch.len() as u64));
        for (name, folder, sync) in [
            ("mem", &ram, UNSYNCED),
            ("disk", &disk, UNSYNCED),
            ("sync", &disk, SyncPolicy::Sync),
        ] {
            // Made by the first sample, so that a list or a filter makes nothing.
            let mut log = None;
            group.bench_function(BenchmarkId::new(name, size), |bencher| {
                let log = log.get_or_insert_with(|| OwnLog::new(folder, sync));
                bencher.iter(|| log.append(&batch));
            });
        }
    }
    group.finish();
}

/// A log that was filled and closed.
struct Filled {
    dir: TempDir,
    last: u64,
}

impl Filled {
    fn new(folder: &Path, size: usize, bytes: u64) -> Self {
        let dir = tempfile::tempdir_in(folder).expect("a folder");
        let group = Group::new(size);
        let mut own = OwnLog::open(dir.path(), options(UNSYNCED)).without_compaction();
        let mut written = 0;
        while written < bytes {
            own.append(&group);
            written += (size * group.len()) as u64;
        }
        let last = own.log.last().index;
        own.close();
        Self { dir, last }
    }
}

/// 1 GiB of entries of 1 KiB.
fn wal_open(criterion: &mut Criterion) {
    let [_, disk] = media().map(|medium| medium.folder());
    let mut group = criterion.benchmark_group("wal_open");
    group
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(5));
    group.sample_size(10).sampling_mode(SamplingMode::Flat);
    let bytes = if short() { 16 << 20 } else { 1 << 30 };
    let mut filled = None;
    group.throughput(Throughput::Bytes(bytes));
    group.bench_function("1GiB", |bencher| {
        let filled = filled.get_or_insert_with(|| Filled::new(&disk, 1024, bytes));
        bencher.iter_custom(|count| (0..count).map(|_| time_open(filled)).sum());
    });
    group.finish();
}

/// Opening alone: dropping what was opened, and the threads with it, is not counted.
fn time_open(filled: &Filled) -> Duration {
    let start = Instant::now();
    let own = OwnLog::open(filled.dir.path(), options(SyncPolicy::Sync));
    let took = start.elapsed();
    assert_eq!(own.log.last().index, filled.last);
    own.close();
    took
}

criterion_group!(benches, wal_append, wal_open);
criterion_main!(benches);
