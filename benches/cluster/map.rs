//! A large map that is read while it is written. `benches/peers` gives the same load to other libraries.

use std::collections::BTreeMap;
use std::future::Future;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::{ApplyContext, SerdeStateMachine};
use serde::{Deserialize, Serialize};
use tokio::task::JoinSet;

pub(crate) const KEYS: u64 = 300_000;
pub(crate) const VALUE_BYTES: usize = 128;
pub(crate) const CLIENTS: usize = 1024;
/// Each node has one reader.
pub(crate) const NODES: usize = 3;
const READ_PAUSE: Duration = Duration::from_millis(10);

/// Values are cut from these, so that they compress as real records do.
pub(crate) static RECORDS: &str = include_str!("../../examples/conveyor-day.ndjson");

/// Which of the `keys` a command changes. Successive commands are far apart, and every key has its turn.
pub(crate) fn slot(nth: u64, keys: u64) -> u64 {
    const PRIME: u64 = 185_401;
    nth * PRIME % keys
}

pub(crate) fn key(nth: u64, keys: u64) -> String {
    format!("key-{}", slot(nth, keys))
}

/// The key and the value of a command.
pub(crate) fn pair(nth: u64, keys: u64) -> (String, String) {
    let start = nth as usize % (RECORDS.len() / VALUE_BYTES) * VALUE_BYTES;
    (key(nth, keys), RECORDS[start..][..VALUE_BYTES].to_owned())
}

#[derive(Clone, PartialEq, Serialize, Deserialize)]
pub(crate) struct Tree(pub(crate) BTreeMap<String, String>);

impl Tree {
    pub(crate) fn full(keys: u64) -> Self {
        // Unlike `collect`, inserts leave the tree as loosely packed as commands do.
        let mut map = BTreeMap::new();
        map.extend((0..keys).map(|nth| pair(nth, keys)));
        Self(map)
    }
}

impl SerdeStateMachine for Tree {
    type Command = (String, String);
    type Response = Option<String>;

    fn apply(&mut self, _: &ApplyContext, (key, value): Self::Command) -> Option<String> {
        self.0.insert(key, value)
    }
}

/// A cluster whose state has all keys. Both calls panic if they fail, or do not find their key.
pub(crate) trait Keys: Send + Sync + 'static {
    /// Changes a key at the leader, and returns once that is applied.
    fn write(&self, nth: u64) -> impl Future<Output = ()> + Send;

    /// Reads a key linearizably at one of the nodes.
    fn read(&self, node: usize, nth: u64) -> impl Future<Output = ()> + Send;
}

/// The name of a thread that writes packets to network devices, which the kernel counts like writes to files.
pub(crate) const FORWARDER: &str = "forwarder";

/// The bytes that this process has written to files, and read from disks.
#[derive(Clone, Copy, Default)]
pub(crate) struct DiskBytes {
    written: u64,
    read: u64,
}

impl DiskBytes {
    /// Zero on a system without `/proc/self/io`.
    fn so_far() -> Self {
        let text = |dir: &Path, name| std::fs::read_to_string(dir.join(name)).unwrap_or_default();
        let count = |dir: &Path, name: &str| -> u64 {
            let counters = text(dir, "io");
            let value = counters.lines().find_map(|line| line.strip_prefix(name));
            value.map_or(0, |value| value.trim().parse().expect("a number"))
        };
        let process = Path::new("/proc/self");
        let threads = std::fs::read_dir(process.join("task")).into_iter().flatten();
        let forwarded: u64 = threads
            .flatten()
            .map(|thread| thread.path())
            .filter(|thread| text(thread, "comm").trim() == FORWARDER)
            .map(|thread| count(&thread, "wchar:"))
            .sum();
        Self {
            // `write_bytes` counts a whole folio for each sync, although the disk gets only the changed blocks.
            written: count(process, "wchar:") - forwarded,
            read: count(process, "read_bytes:"),
        }
    }

    fn since(before: Self) -> Self {
        let now = Self::so_far();
        Self { written: now.written.saturating_sub(before.written), read: now.read - before.read }
    }

    pub(crate) fn add(&mut self, other: Self) {
        self.written += other.written;
        self.read += other.read;
    }

    /// What one node has spent on commands of so many bytes in all.
    pub(crate) fn per_byte(self, command_bytes: u64) -> String {
        if self.written == 0 {
            return "no bytes counted at the disk".to_owned();
        }
        let share = |bytes| bytes as f64 / (NODES as u64 * command_bytes) as f64;
        let written = share(self.written);
        let read = share(self.read);
        format!("{written:.2} bytes written and {read:.2} read for each byte of a command")
    }
}

/// The latencies of a run, and the time until its last write was answered.
pub(crate) struct Run {
    pub(crate) writes: Vec<Duration>,
    pub(crate) reads: Vec<Duration>,
    pub(crate) time: Duration,
    pub(crate) disk: DiskBytes,
}

/// Makes `count` writes that are numbered from `first`, each client one at a time, while the readers read.
pub(crate) async fn run<K: Keys>(cluster: &Arc<K>, first: u64, count: u64) -> Run {
    let next = Arc::new(AtomicU64::new(first));
    let end = first + count;
    let start = Instant::now();
    let disk_before = DiskBytes::so_far();
    let mut clients = JoinSet::new();
    let mut readers = JoinSet::new();
    for node in 0..NODES {
        let cluster = Arc::clone(cluster);
        let next = Arc::clone(&next);
        readers.spawn(async move {
            let mut times = Vec::new();
            while times.is_empty() || next.load(Ordering::Relaxed) < end {
                let begun = Instant::now();
                cluster.read(node, times.len() as u64).await;
                times.push(begun.elapsed());
                tokio::time::sleep(READ_PAUSE).await;
            }
            times
        });
    }
    for _ in 0..CLIENTS {
        let cluster = Arc::clone(cluster);
        let next = Arc::clone(&next);
        clients.spawn(async move {
            let mut times = Vec::new();
            loop {
                let nth = next.fetch_add(1, Ordering::Relaxed);
                let begun = Instant::now();
                if nth >= end {
                    return times;
                }
                cluster.write(nth).await;
                times.push(begun.elapsed());
            }
        });
    }
    let writes = clients.join_all().await;
    Run {
        time: start.elapsed(),
        disk: DiskBytes::since(disk_before),
        writes: writes.concat(),
        reads: readers.join_all().await.concat(),
    }
}

/// The 99th percentile.
pub(crate) fn tail_ms(times: &mut [Duration]) -> f64 {
    let (_, p99, _) = times.select_nth_unstable(times.len() * 99 / 100);
    p99.as_secs_f64() * 1e3
}
