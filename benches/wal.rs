//! The log alone: appending, reading and opening.
//!
//! * `wal_append/mem/N` appends groups of 64 entries of N bytes (8 of the largest size) on the RAM file system, without
//!   syncing. An element is an entry.
//! * `wal_append/disk/N` does the same on the disk, and `wal_append/sync/N` syncs each group before the next.
//! * `wal_read/{hot,cold}/N` reads entries from the log's recent and older segments.
//! * `wal_open/1GiB` opens a log and checks its entries.
//!
//! `benches/peers/run` compares the appends with those of other crates.

mod common;

use std::path::Path;
use std::time::{Duration, Instant};

use common::log::{Group, OwnLog, SIZES, Side, options, run, short};
use common::medium::media;
use conveyor_raft::entry::entries;
use conveyor_raft::wal::{LogOptions, SyncPolicy};
use criterion::{
    BenchmarkId, Criterion, SamplingMode, Throughput, criterion_group, criterion_main,
};
use tempfile::TempDir;

const UNSYNCED: SyncPolicy = SyncPolicy::UnsafeNoSync;

/// Makes a side.
type Make = fn(ram: &Path, disk: &Path) -> Box<dyn Side>;

const APPENDS: [(&str, Make); 3] = [
    ("mem", |ram, _| Box::new(OwnLog::new(ram, UNSYNCED))),
    ("disk", |_, disk| Box::new(OwnLog::new(disk, UNSYNCED))),
    ("sync", |_, disk| {
        Box::new(OwnLog::new(disk, SyncPolicy::Sync))
    }),
];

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
        for (name, make) in APPENDS {
            // Made by the first sample, so that a list or a filter makes nothing.
            let mut side = None;
            group.bench_function(BenchmarkId::new(name, size), |bencher| {
                let side = side.get_or_insert_with(|| make(&ram, &disk));
                bencher.iter_custom(|count| run(&mut **side, &batch, count).wall);
            });
        }
    }
    group.finish();
}

/// A log that was filled and closed, and how it is opened.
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
            written += group.bytes.len() as u64;
        }
        let last = own.log.last().index;
        own.close();
        Self { dir, last }
    }

    fn open(&self, hot_bytes: u64) -> OwnLog {
        let options = LogOptions {
            hot_bytes,
            ..options(SyncPolicy::Sync)
        };
        OwnLog::open(self.dir.path(), options)
    }
}

/// Every entry of a log once, in runs of up to 1 MiB, its header looked at.
fn read_all(own: &OwnLog, last: u64) {
    let mut next = own.log.first_index();
    while next <= last {
        let found = own.log.read(next, last, 1 << 20).expect("readable");
        for run in found.runs {
            for entry in entries(run) {
                std::hint::black_box(entry.expect("whole").payload.len());
            }
        }
        next = found.last + 1;
    }
}

fn wal_read(criterion: &mut Criterion) {
    let [_, disk] = media().map(|medium| medium.folder());
    let mut group = criterion.benchmark_group("wal_read");
    group
        .warm_up_time(Duration::from_millis(500))
        .measurement_time(Duration::from_secs(2));
    group.sample_size(20).sampling_mode(SamplingMode::Flat);
    let bytes = if short() { 1 << 20 } else { 96 << 20 };
    for size in SIZES {
        for (name, hot_bytes) in [("hot", u64::MAX), ("cold", 0)] {
            let mut bed = None;
            group.throughput(Throughput::Bytes(bytes));
            group.bench_function(BenchmarkId::new(name, size), |bencher| {
                let (filled, own) = bed.get_or_insert_with(|| {
                    let filled = Filled::new(&disk, size, bytes);
                    let own = filled.open(hot_bytes);
                    (filled, own)
                });
                bencher.iter(|| read_all(own, filled.last));
            });
        }
    }
    group.finish();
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
    let mut bed = None;
    group.throughput(Throughput::Bytes(bytes));
    group.bench_function("1GiB", |bencher| {
        let filled = bed.get_or_insert_with(|| Filled::new(&disk, 1024, bytes));
        bencher.iter_custom(|count| (0..count).map(|_| time_open(filled)).sum());
    });
    group.finish();
}

/// Opening alone: dropping what was opened, and the threads with it, is not counted.
fn time_open(filled: &Filled) -> Duration {
    let start = Instant::now();
    let own = filled.open(LogOptions::default().hot_bytes);
    let took = start.elapsed();
    assert_eq!(own.log.last().index, filled.last);
    own.close();
    took
}

criterion_group!(benches, wal_append, wal_read, wal_open);
criterion_main!(benches);
