//! Memory of a leader whose follower is stopped (SIGSTOP), and the disk space of a node under load.

use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;

use crate::common;
use crate::common::processes::{Running, Site};
use crate::support::client::{Caller, Fate};

const MIB: u64 = 1 << 20;
const CALLERS: u64 = 8;
/// Bytes of a command: in a second they are more than a queue to a peer may hold.
const COMMAND: usize = 16 << 10;
/// What load makes a node keep by itself, most of it what changed lately, for watchers.
const KEPT: u64 = 80 * MIB;
/// A quarter of a minute on a slow machine.
const FILLED_WITHIN: Duration = Duration::from_secs(120);
/// How long the rate is looked at before.
const BEFORE: Duration = Duration::from_secs(3);
/// What the leader may take more for a peer that takes nothing: what may be queued and under way to it,
/// and what an allocator does not give back.
const MORE: u64 = 48 * MIB;

/// `CONVEYOR_STOPPED_SECS`: how long it stands still, 8 s without it.
fn stopped_for() -> Duration {
    let set = std::env::var("CONVEYOR_STOPPED_SECS").ok();
    Duration::from_secs(set.map_or(8, |secs| secs.parse().expect("seconds")))
}

/// Callers that overwrite a pipeline each, so that the state does not grow.
struct Load {
    applied: Arc<AtomicU64>,
    last_index: Arc<AtomicU64>,
    stop: Arc<AtomicBool>,
    callers: Vec<tokio::task::JoinHandle<()>>,
}

impl Load {
    async fn start(site: &Site) -> Self {
        let (applied, last_index, stop) = Default::default();
        let mut load = Self { applied, last_index, stop, callers: Vec::new() };
        for number in 0..CALLERS {
            let mut caller = Caller::new(site);
            let pipeline_id = format!("pipeline-{number}");
            let create = RouterCommand::CreatePipeline {
                pipeline_id: pipeline_id.clone(),
                name: String::new(),
                config: Vec::new(),
            };
            while matches!(caller.propose(create.clone()).await, Fate::Unknown) {}
            let (applied, last) = (Arc::clone(&load.applied), Arc::clone(&load.last_index));
            let stop = Arc::clone(&load.stop);
            load.callers.push(tokio::spawn(async move {
                for nth in 0_u64.. {
                    if stop.load(Ordering::Relaxed) {
                        break;
                    }
                    let mut config = vec![number as u8; COMMAND];
                    config[..8].copy_from_slice(&nth.to_le_bytes());
                    let command = RouterCommand::UpdatePipeline {
                        pipeline_id: pipeline_id.clone(),
                        config,
                        expected_version: None,
                    };
                    if let Fate::Applied(response) = caller.propose(command).await {
                        applied.fetch_add(1, Ordering::Relaxed);
                        last.fetch_max(response.index, Ordering::Relaxed);
                    }
                }
            }));
        }
        load
    }

    /// Bytes of all commands applied.
    fn bytes(&self) -> u64 {
        self.applied.load(Ordering::Relaxed) * COMMAND as u64
    }

    /// Commands applied a second while `time` passes; `look` is called now and then.
    async fn rate(&self, time: Duration, mut look: impl FnMut()) -> f64 {
        let (begun, before) = (Instant::now(), self.applied.load(Ordering::Relaxed));
        while begun.elapsed() < time {
            look();
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        let applied = self.applied.load(Ordering::Relaxed) - before;
        applied as f64 / begun.elapsed().as_secs_f64()
    }

    async fn end(self) -> u64 {
        self.stop.store(true, Ordering::Relaxed);
        for caller in self.callers {
            caller.await.expect("no panic");
        }
        self.last_index.load(Ordering::Relaxed)
    }
}

fn of(nodes: &[Running], id: u64) -> &Running {
    nodes.iter().find(|node| node.node == id).expect("runs")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stopped_follower_costs_its_leader_no_memory_and_no_commits() {
    let _guard = common::real_time_guard();
    let site = Site::new(3);
    let nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    caller.reachable().await;
    let leads = caller.leader().await;
    let stands = (1..=3).find(|node| *node != leads).expect("another");
    let (leader, follower) = (of(&nodes, leads), of(&nodes, stands));
    let load = Load::start(&site).await;
    let begun = Instant::now();
    while load.bytes() < KEPT {
        assert!(begun.elapsed() < FILLED_WITHIN, "too few commits");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    let before = load.rate(BEFORE, || {}).await;
    let heap = leader.memory("RssAnon");
    follower.freeze();
    let (mut most, mut resident) = (0, 0);
    let mut look = || {
        most = most.max(leader.memory("RssAnon"));
        resident = resident.max(leader.memory("VmRSS"));
    };
    let (begun, at_stop) = (Instant::now(), load.bytes());
    // Until more has passed than may be kept, and at the earlier rate: other work on the machine comes and goes.
    let mut during = load.rate(stopped_for(), &mut look).await;
    while load.bytes() - at_stop <= MORE || during <= before / 2.0 {
        let patient = begun.elapsed() < stopped_for() + FILLED_WITHIN;
        assert!(patient, "{during} commits/s, {before} before");
        during = load.rate(BEFORE, &mut look).await;
    }
    follower.thaw();
    let after = load.rate(BEFORE, || {}).await;
    let last = load.end().await;
    println!(
        "commits/s before {before:.0}, during {during:.0}, after {after:.0}; heap {} MiB, at most {} MiB, \
         with the log {} MiB",
        heap / MIB,
        most / MIB,
        resident / MIB
    );
    assert!(most < heap + MORE, "{} MiB more", (most - heap) / MIB);
    // All nodes have all entries, including the one that was stopped.
    caller.agree(last).await;
    for node in nodes {
        let id = node.node;
        assert!(node.terminate().success(), "node {id}: {}", site.log(id));
    }
}

/// Bytes that the files of a directory take on the disk; those that go meanwhile take none.
fn taken(dir: &Path) -> u64 {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    let sizes = entries.map(|entry| match entry.metadata() {
        Ok(found) if found.is_dir() => taken(&entry.path()),
        Ok(found) => found.blocks() * 512,
        Err(_) => 0,
    });
    sizes.sum()
}

/// The sum of docs/operations/sizing.md, with small figures in place of the defaults.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_disk_use_of_a_node_stays_within_its_sizing() {
    let _guard = common::real_time_guard();
    let site = Site::new(1);
    let (every, tail, segment) = (8 * MIB, MIB, 8 * MIB);
    let history = 24 * MIB;
    let snapshots =
        format!("[snapshots]\nevery_bytes = {every}\nkeep_tail_bytes = {tail}\nhistory_bytes = {history}\n");
    site.add_settings(1, &snapshots);
    let node = site.start(1);
    let load = Load::start(&site).await;
    // What callers overwrite, and the names.
    let state = CALLERS * COMMAND as u64 + MIB;
    // One is prepared, two are kept to be used again, and of two only a part is needed.
    let allowed = every + tail + 3 * state + 5 * segment + history;
    let (begun, mut most) = (Instant::now(), 0);
    while load.bytes() < 3 * allowed {
        assert!(begun.elapsed() < FILLED_WITHIN, "{} bytes", load.bytes());
        most = most.max(taken(&site.path("data-1")));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let all = load.bytes() / MIB;
    load.end().await;
    let (most, allowed) = (most / MIB, allowed / MIB);
    println!("{all} MiB of commands, at most {most} MiB on the disk, {allowed} allowed");
    assert!(most <= allowed, "{most} MiB, {allowed} allowed: {}", site.log(1));
    assert!(node.terminate().success());
}
