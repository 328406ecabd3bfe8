//! The log alone: appending and opening.
//!
//! * `wal_append/mem/N` appends groups of 64 entries of N bytes (8 of the largest size) on the RAM file system, without
//!   syncing. An element is an entry.
//! * `wal_append/disk/N` does the same on the disk, and `wal_append/sync/N` syncs each group before the next.
//! * `wal_open/1GiB` opens a log and checks its entries.
//! * `steady/log` appends entries of 128 bytes in one thread, and counts only the appends that nothing disturbed.

mod common;

use std::path::Path;
use std::time::{Duration, Instant};

use common::harness::{self, ARGS, short};
use common::log::{Group, OwnLog, SIZES};
use common::medium::media;
use conveyor_raft::wal::{LogOptions, SyncPolicy};
use criterion::{BenchmarkId, Throughput};
use tempfile::TempDir;

const UNSYNCED: SyncPolicy = SyncPolicy::UnsafeNoSync;
const SMALL_SEGMENT: u64 = 16 << 20;

/// What a node takes by default.
fn options(sync: SyncPolicy) -> LogOptions {
    let mut options = LogOptions { sync, ..LogOptions::default() };
    if short() {
        options.segment_bytes = SMALL_SEGMENT;
    }
    options
}

fn steady_log() {
    const GROUPS: u64 = 16;
    let [ram, _] = media();
    let batch = Group::new(128);
    let mut log = None;
    let mut criterion = harness::steady_criterion();
    let mut group = harness::group(&mut criterion, "steady");
    group.throughput(Throughput::Elements(GROUPS * batch.len() as u64));
    group.bench_function("log", |bencher| {
        let log = log.get_or_insert_with(|| OwnLog::single_threaded(&ram.folder(), SMALL_SEGMENT));
        let mut append = || {
            let start = Instant::now();
            (0..GROUPS).for_each(|_| log.append(&batch));
            start.elapsed()
        };
        bencher.iter_custom(|count| harness::undisturbed(count, &mut append));
    });
}

fn wal_append() {
    let [ram, disk] = media();
    let mut criterion = harness::criterion(20, 2);
    let mut group = harness::group(&mut criterion, "wal_append");
    for size in SIZES {
        let batch = Group::new(size);
        group.throughput(Throughput::Elements(batch.len() as u64));
        for (name, medium, sync) in
            [("mem", &ram, UNSYNCED), ("disk", &disk, UNSYNCED), ("sync", &disk, SyncPolicy::Sync)]
        {
            // Made by the first sample, so that a list or a filter makes nothing.
            let mut log = None;
            group.bench_function(BenchmarkId::new(name, size), |bencher| {
                let log = log.get_or_insert_with(|| OwnLog::new(&medium.folder(), options(sync)));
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
fn wal_open() {
    let [_, disk] = media();
    let mut criterion = harness::criterion(10, 5);
    let mut group = harness::group(&mut criterion, "wal_open");
    let bytes = if short() { 16 << 20 } else { 1 << 30 };
    let mut filled = None;
    group.throughput(Throughput::Bytes(bytes));
    group.bench_function("1GiB", |bencher| {
        let filled = filled.get_or_insert_with(|| Filled::new(&disk.folder(), 1024, bytes));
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

fn main() {
    if short() {
        harness::check();
    }
    if ARGS.runs_criterion(&[]) {
        steady_log();
        wal_append();
        wal_open();
    }
}
