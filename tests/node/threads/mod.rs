//! Nodes with all their threads, and many callers, readers, watchers and operators at once.
//!
//! The seed decides what each task does and where it pauses; the scheduler decides the rest, so a seed
//! that fails may pass the next time. `CONVEYOR_THREADS_SECS` sets how long to go on with further seeds,
//! `CONVEYOR_THREADS_SEED` the first of them.

mod callers;
mod machine;
mod observers;
mod operators;
mod site;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use callers::{Fate, Numbers, Told};
use conveyor_raft::{LogIndex, ReadConsistency, ReadOptions};
use machine::Record;
use site::{Draw, LIMIT, Site, ends};
use tokio::task::JoinSet;

use crate::common;
use crate::common::own_process::in_own_process;

/// How long the tasks of one seed race at least.
const RACE: Duration = Duration::from_millis(1500);
/// And until this many entries are acknowledged: a busy machine may have no leader for a while.
const ENTRIES: LogIndex = 200;

fn setting(name: &str) -> Option<u64> {
    let value = std::env::var(name).ok()?;
    Some(value.parse().expect("a number"))
}

#[test]
fn racing_threads_lose_no_command_and_leak_no_resources() {
    if !in_own_process() {
        return;
    }
    let _guard = common::real_time_guard();
    let budget = Duration::from_secs(setting("CONVEYOR_THREADS_SECS").unwrap_or(0));
    let first = setting("CONVEYOR_THREADS_SEED").unwrap_or(1);
    let begun = Instant::now();
    for seed in first.. {
        for nodes in [1, 3] {
            println!("CONVEYOR_THREADS_SEED={seed}, {nodes} nodes");
            // The first runtime of a process opens files that stay.
            drop(runtime());
            let before = Resources::now();
            let runtime = runtime();
            runtime.block_on(race(seed, nodes));
            drop(runtime);
            before.assert_back();
        }
        if begun.elapsed() >= budget {
            break;
        }
    }
}

fn runtime() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    let runtime = builder.worker_threads(4).enable_all().build();
    runtime.expect("a runtime")
}

/// What a node that is gone must have given back.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Resources {
    threads: usize,
    files: usize,
}

impl Resources {
    fn now() -> Self {
        let count = |folder| std::fs::read_dir(folder).expect("Linux").count();
        Self { threads: count("/proc/self/task"), files: count("/proc/self/fd") - common::ports::open_files() }
    }

    fn assert_back(self) {
        let begun = Instant::now();
        loop {
            let now = Self::now();
            if now.threads <= self.threads && now.files <= self.files {
                return;
            }
            let patient = begun.elapsed() < LIMIT;
            assert!(patient, "{now:?} are left of {self:?}");
            std::thread::sleep(Duration::from_millis(5));
        }
    }
}

/// Starts a cluster, lets all tasks race, and compares what they were told.
async fn race(seed: u64, nodes: u64) {
    let site = Arc::new(Site::start(nodes).await);
    command(&site, 0).await;
    let (mut callers, mut others) = (JoinSet::new(), JoinSet::new());
    let mut tasks = 0..;
    let mut next = || {
        let task = tasks.next().unwrap_or_default();
        (Arc::clone(&site), Draw::new(seed, task), task)
    };
    for _ in 0..3 {
        let (site, draw, task) = next();
        callers.spawn(callers::propose(site, draw, Numbers::new(task)));
        let (site, draw, task) = next();
        callers.spawn(callers::pipelines(site, draw, Numbers::new(task)));
        let (site, draw, task) = next();
        callers.spawn(callers::sessions(site, draw, Numbers::new(task)));
        let (site, draw, _) = next();
        others.spawn(observers::read(site, draw));
        let (site, draw, _) = next();
        others.spawn(observers::follow(site, draw));
    }
    let (last, _) = tokio::sync::watch::channel(0);
    let mut watchers = JoinSet::new();
    for _ in 0..3 {
        let (site, draw, _) = next();
        watchers.spawn(observers::watch(site, draw, last.subscribe()));
    }
    let (site_, draw, _) = next();
    others.spawn(operators::operate(site_, draw));
    let (site_, draw, _) = next();
    others.spawn(operators::restart(site_, draw));

    tokio::time::sleep(RACE).await;
    let enough = async {
        while site.acknowledged() < ENTRIES {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    ends("the race", enough).await;
    site.end();
    ends("the tasks", others.join_all()).await;
    let told = ends("the callers", callers.join_all()).await;
    let index = command(&site, 0).await;
    let state = settle(&site, index).await;
    last.send_replace(index);
    for copy in ends("the watchers", watchers.join_all()).await {
        let copy = through(index, copy);
        assert!(copy == state, "a watcher missed or repeated a change");
    }
    compare(&state, told.iter().flatten());
    wake(&site).await;
    stop(&site, seed).await;
}

/// The records up to entry `last`. Commands whose callers gave up may still follow it.
fn through(last: LogIndex, records: impl IntoIterator<Item = Record>) -> Vec<Record> {
    let records = records.into_iter();
    records.filter(|record| record.1 <= last).collect()
}

/// The state up to entry `last`, which must be the same everywhere.
async fn settle(site: &Site, last: LogIndex) -> Vec<Record> {
    let mut states = Vec::new();
    for node in site.nodes() {
        let read =
            node.read_with(ReadOptions { consistency: ReadConsistency::AtLeast(last), deadline: Some(LIMIT / 2) });
        let applied = ends("a last read", read).await.unwrap_or_else(|error| {
            let statuses: Vec<_> = site.nodes().iter().map(|node| node.status()).collect();
            panic!("node {}, entry {last}: {error}\n{statuses:#?}", node.id())
        });
        states.push(through(last, applied.view.iter().copied()));
    }
    let state = states.pop().expect("a node");
    assert!(states.iter().all(|other| *other == state), "states differ");
    state
}

/// Proposes until a leader takes it. Returns the index.
async fn command(site: &Site, number: u64) -> LogIndex {
    let begun = Instant::now();
    loop {
        for node in site.nodes() {
            if let Ok(index) = ends("a command", node.propose(number)).await {
                site.acknowledge(index);
                return index;
            }
        }
        assert!(begun.elapsed() < LIMIT, "no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

/// What was acknowledged is there once, what was refused is not, and pipelines kept their order.
fn compare<'a>(state: &[Record], told: impl Iterator<Item = &'a Told>) {
    let mut applied = HashMap::new();
    for &(number, index) in state.iter().filter(|record| record.0 != 0) {
        let again = applied.insert(number, index);
        assert_eq!(again, None, "command {number} was applied twice");
    }
    let mut known = 0;
    for Told { ordered, commands } in told {
        let mut missing = None;
        let mut before = 0;
        for &(number, fate) in commands {
            let found = applied.get(&number).copied();
            let fits = match fate {
                Fate::Applied(index) => found == Some(index),
                Fate::AppliedSomewhere => found.is_some(),
                Fate::NotApplied => found.is_none(),
                Fate::Unknown => true,
            };
            assert!(fits, "command {number}: {fate:?}, found at {found:?}");
            known += usize::from(matches!(fate, Fate::Applied(_)));
            match found {
                Some(index) if *ordered => {
                    assert_eq!(missing, None, "{number} entered the log after it");
                    assert!(index > before, "{number} overtook another");
                    before = index;
                }
                None => missing = Some(number),
                Some(_) => {}
            }
        }
    }
    println!("{known} commands acknowledged, {} applied", applied.len());
    assert!(known > 0, "the race was none");
}

/// A reader that begins to wait at the moment when the last entry is applied is woken by it.
async fn wake(site: &Site) {
    for _ in 0..20 {
        let mut readers = JoinSet::new();
        for node in site.nodes() {
            let next = node.applied_index() + 1;
            readers.spawn(async move { node.wait_applied(next, LIMIT / 2).await });
        }
        command(site, 0).await;
        for woken in readers.join_all().await {
            woken.expect("applied while it waited");
        }
    }
}

/// Shuts down, or drops, every node.
async fn stop(site: &Site, seed: u64) {
    for id in 1..=site.count() {
        let node = site.put(id, None).expect("a node");
        if !(seed + id).is_multiple_of(2) {
            ends("a shutdown", node.shutdown()).await;
        }
    }
}
