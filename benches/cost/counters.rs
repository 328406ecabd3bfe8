//! Counters of this process, of the disk and of the transport.

use std::fs;
use std::os::unix::fs::MetadataExt;

use conveyor_raft::RaftNode;
use rustix::fs::{major, minor};

use crate::ALLOCATOR;
use crate::common::medium::Medium;

/// By name.
pub(crate) type Figures = Vec<(&'static str, f64)>;

const SECTOR: u64 = 512;

/// The sum of `name` in a file of lines "name: number".
fn field(text: &str, name: &str) -> u64 {
    let lines = text.lines().filter_map(|line| line.strip_prefix(name));
    let numbers = lines.filter_map(|rest| rest.trim_start_matches(':').trim().parse::<u64>().ok());
    numbers.sum()
}

/// Of all threads that there are.
fn of_threads(name: &str) -> u64 {
    let threads = fs::read_dir("/proc/self/task").expect("the list of threads");
    let status = threads.flatten().map(|thread| thread.path().join("status"));
    let texts = status.filter_map(|file| fs::read_to_string(file).ok());
    texts.map(|text| field(&text, name)).sum()
}

/// Where the kernel counts what is written to the disk that a folder is on: what the device is told, by
/// everybody, not what becomes dirty in the page cache.
fn device(medium: &Medium) -> Option<String> {
    let device = fs::metadata(medium.folder()).ok()?.dev();
    let file = format!("/sys/dev/block/{}:{}/stat", major(device), minor(device));
    fs::exists(&file).ok()?.then_some(file)
}

/// Writes, bytes written, flushes.
fn written(device: &str) -> Option<[u64; 3]> {
    let text = fs::read_to_string(device).ok()?;
    let numbers: Vec<u64> = text
        .split_whitespace()
        .filter_map(|it| it.parse().ok())
        .collect();
    let flushes = numbers.get(15).copied().unwrap_or_default();
    Some([*numbers.get(4)?, numbers.get(6)? * SECTOR, flushes])
}

/// All counters, as they were when it was made.
pub(crate) struct Counters {
    device: Option<String>,
    then: Figures,
}

fn now(nodes: &[RaftNode], device: Option<&str>) -> Figures {
    let heap = ALLOCATOR.stats();
    let links = nodes.iter().flat_map(RaftNode::transport_stats);
    let (bytes, datagrams) = links.fold((0, 0), |(bytes, datagrams), link| {
        (bytes + link.bytes_sent, datagrams + link.datagrams_sent)
    });
    let mut all = vec![
        (
            "allocations",
            (heap.allocations + heap.reallocations) as u64,
        ),
        ("bytes-allocated", heap.bytes_allocated as u64),
        ("waits", of_threads("voluntary_ctxt_switches")),
        ("preemptions", of_threads("nonvoluntary_ctxt_switches")),
        ("bytes-between-nodes", bytes),
        ("datagrams", datagrams),
    ];
    if let Some([writes, bytes, flushes]) = device.and_then(written) {
        all.extend([
            ("disk-writes", writes),
            ("disk-bytes", bytes),
            ("disk-flushes", flushes),
        ]);
    }
    let mut figures = crate::threads::processor_time(nodes);
    figures.extend(all.into_iter().map(|(name, count)| (name, count as f64)));
    figures
}

impl Counters {
    pub(crate) fn start(nodes: &[RaftNode], medium: &Medium) -> Self {
        let device = device(medium);
        if device.is_none() && medium.name == "disk" {
            println!("bytes to the disk skipped: needs a file system on one block device");
        }
        let then = now(nodes, device.as_deref());
        Self { device, then }
    }

    /// What was counted since, of one command.
    pub(crate) fn end(self, nodes: &[RaftNode], commands: u64) -> Figures {
        let now = now(nodes, self.device.as_deref());
        let pairs = self.then.iter().zip(now);
        let each = |before: f64, after: f64| (after - before) / commands as f64;
        let figures = pairs.map(|((name, before), (_, after))| (*name, each(*before, after)));
        figures.collect()
    }
}
