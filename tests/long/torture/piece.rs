//! One piece of the run: rounds of faults under load, then everything is healed and judged.

use std::collections::BTreeMap;
use std::fs;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{BATCH, Client, ClientError, Session};
use conveyor_raft::node::ReadConsistency;
use conveyor_raft::proto::PipelineRecord;
use conveyor_raft::proto::state_record::Record;
use conveyor_raft::proto::watched_value::Value;
use tokio::task::JoinSet;

use super::disk::is_btrfs;
use super::drills;
use super::faults::{FAULTS, Fault, Strike, World};
use super::load::{Added, Load, Worked, Working, create, update};
use super::processes::{NO_ROOM, NODES, Usage};
use super::story::value_of;
use crate::common::random::Random;
use crate::support::watchers::{Seen, Watching};

/// From the end of the last fault until every node answers a linearizable read and a command is applied,
/// on a machine that does nothing else; see [`scaled`].
const SERVES_WITHIN: Duration = Duration::from_secs(15);
/// All nodes stand at one index with one digest by then, and watchers were told everything.
const SETTLES_WITHIN: Duration = Duration::from_secs(30);
/// From the start of all processes to the first command, on such a machine.
const STARTS_WITHIN: Duration = Duration::from_secs(60);
/// The pipeline that says which piece was finished last.
const FINISHED: &str = "finished";

/// What a piece is made of; all else follows from the seed.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) seed: u64,
    pub(crate) number: u64,
    pub(crate) rounds: u64,
    /// The longest strike, milliseconds.
    pub(crate) longest: u64,
}

/// What a piece came to, besides what its load counted.
#[derive(Debug, Default)]
pub(crate) struct Result {
    /// Longest time until the cluster served again.
    pub(crate) recovery: Duration,
    pub(crate) operations: usize,
    pub(crate) searched_keys: usize,
    pub(crate) local_reads: usize,
    pub(crate) usage: Vec<Usage>,
}

impl Plan {
    /// The kinds of faults in this piece: about half of them, so that one does not hide another.
    fn kinds(&self, world: &World) -> Vec<Fault> {
        let mut random = Random::named(self.seed, "kinds", self.number);
        let mut kinds = FAULTS.to_vec();
        kinds.retain(|fault| random.chance(500) && (*fault != Fault::Full || world.fills()));
        if kinds.is_empty() {
            kinds.push(Fault::Kill);
        }
        kinds
    }

    fn strikes(&self, world: &World, round: u64) -> Vec<Strike> {
        let mut random = Random::named(self.seed, "strikes", self.number * 1000 + round);
        let (kinds, members) = (self.kinds(world), world.members());
        let count = 1 + random.below(4);
        let draw = |_| Strike::draw(&mut random, &kinds, &members, self.longest);
        let mut strikes: Vec<_> = (0..count).map(draw).collect();
        // What one lost directory held is on a majority of the others only until the next one is lost.
        // And the SIGHUP of one renewal could meet the half-written files of the next, which is logged as an error.
        for once in [Fault::Replace, Fault::Renew] {
            let mut had = false;
            strikes.retain(|strike| strike.fault != once || !std::mem::replace(&mut had, true));
        }
        strikes
    }
}

/// Runs a piece; panics at the first thing that cannot be.
pub(crate) async fn run(world: Arc<World>, load: Arc<Load>, plan: Plan) -> Result {
    let all = world.processes.client(&load.members, Duration::from_secs(60));
    let session = all.open_session().await.expect("a session");
    clean(&session, &all).await;
    let counters = ["once", "batch"].map(|name| create(load.counter(name)));
    for created in session.propose_batch(counters.into()).await.expect("room") {
        created.expect("created");
    }
    load.begin_round(0, &session).await;
    let mut watching = vec![Watching::begin(&all, &["/pipelines/"])];
    for (_, client) in world.pinned(Duration::from_secs(5)).iter().take(2) {
        watching.push(Watching::begin(client, &["/pipelines/"]));
    }
    let working = Working::begin(&load, plan.seed ^ plan.number).await;
    let mut recovery = Duration::ZERO;
    for round in 0..plan.rounds {
        if round > 0 {
            load.begin_round(round, &session).await;
        }
        strike(&world, &plan, round).await;
        let waited = serves_again(&world).await;
        println!("  round {round}: served again after {waited:?}");
        recovery = recovery.max(waited);
        // The short piece ends before these rounds.
        match round {
            2 if world.fills() => drills::fill_the_leaders_disk(&world).await,
            4 => drills::restore_an_older_copy(&world).await,
            _ => continue,
        }
        recovery = recovery.max(serves_again(&world).await);
    }
    load.stop.store(true, Ordering::Relaxed);
    let worked = working.end().await;
    let usage = world.usage().await;
    let mut result = judge(&world, &load, &all, worked, watching).await;
    (result.recovery, result.usage) = (recovery, usage);
    clean(&session, &all).await;
    let finished = update(FINISHED.into(), plan.number.to_le_bytes().into());
    session.propose(finished).await.expect("applied");
    session.close().await.expect("closed");
    result
}

/// Several faults at once, until the last has ended.
async fn strike(world: &Arc<World>, plan: &Plan, round: u64) {
    let mut strikes = JoinSet::new();
    for strike in plan.strikes(world, round) {
        println!("  round {round}: {strike}");
        let world = Arc::clone(world);
        strikes.spawn(async move { world.strike(strike).await });
    }
    let resized = Arc::clone(world);
    let grown = world.members().len() as u64 == NODES;
    match (plan.number % 4, round) {
        (1, 1) if !grown => drop(strikes.spawn(async move { resized.grow().await })),
        (2, 2) if grown => drop(strikes.spawn(async move { resized.shrink().await })),
        _ => {}
    }
    tokio::select! {
        _ = strikes.join_all() => {}
        () = world.supervise() => {}
    }
}

/// What is to be done in `time` may take longer where more wants to run than the machine has processors for.
pub(crate) fn scaled(time: Duration) -> Duration {
    let load = fs::read_to_string("/proc/loadavg").unwrap_or_default();
    let load = load.split(' ').next().and_then(|load| load.parse().ok());
    let processors = std::thread::available_parallelism().map_or(1, usize::from);
    time.mul_f64((load.unwrap_or(0.0) / processors as f64).clamp(1.0, 8.0))
}

/// Everything is healed: how long it takes until every node serves.
async fn serves_again(world: &World) -> Duration {
    let (begun, most) = (Instant::now(), scaled(SERVES_WITHIN));
    for (node, client) in world.pinned(Duration::from_secs(1)) {
        loop {
            // A read needs a quorum, and a full disk may have ended any node.
            for member in world.members() {
                world.node(member).await.supervise(&world.processes);
            }
            let read = client.summary(ReadConsistency::Linearizable).await;
            let Err(why) = read else { break };
            let waited = begun.elapsed();
            assert!(waited < most, "node {node} does not serve: {why}");
        }
    }
    let client = world.processes.client(&world.members(), most);
    // A command's outcome may be unknown where leadership moves once more; then it is another command's turn.
    while let Err(why) = client.propose(RouterCommand::Noop).await {
        let waited = begun.elapsed();
        assert!(waited < most, "no command is applied: {why}");
    }
    begun.elapsed()
}

impl World {
    /// The most that each process uses.
    async fn usage(&self) -> Vec<Usage> {
        let mut usage = Vec::new();
        for node in self.members() {
            let mut node = self.node(node).await;
            node.supervise(&self.processes);
            usage.push(node.usage());
        }
        usage
    }
}

/// All pipelines but the one that says how far the run is.
async fn clean(session: &Session, client: &Client) {
    let (_, pipelines) = pipelines(client, ReadConsistency::Linearizable).await;
    let all = pipelines.into_keys().filter(|id| id != FINISHED);
    let delete = |pipeline_id| RouterCommand::DeletePipeline { pipeline_id };
    let all: Vec<_> = all.map(delete).collect();
    for some in all.chunks(BATCH) {
        for deleted in session.propose_batch(some.to_vec()).await.expect("room") {
            deleted.expect("deleted");
        }
    }
}

/// The state's index, and its pipelines.
async fn pipelines(client: &Client, how: ReadConsistency) -> (u64, BTreeMap<String, PipelineRecord>) {
    let state = client.state(how).await.expect("the state");
    let records = state.records.into_iter();
    let pipelines = records.filter_map(|record| match record.record {
        Some(Record::Pipeline(it)) => Some((it.pipeline_id.clone(), it)),
        _ => None,
    });
    (state.index, pipelines.collect())
}

async fn judge(world: &World, load: &Load, all: &Client, worked: Worked, watching: Vec<Watching>) -> Result {
    for key in 0..load.keys_so_far() {
        let last = load.read(u64::MAX, key, all, ReadConsistency::Linearizable);
        assert!(last.await.is_some(), "all is healed, and key {key} cannot be read");
    }
    let (index, state) = pipelines(all, ReadConsistency::Linearizable).await;
    agree(world, index).await;
    for (node, client) in world.pinned(SETTLES_WITHIN) {
        let (_, own) = pipelines(&client, ReadConsistency::AtLeast(index)).await;
        assert!(own == state, "node {node} has another state at {index}");
    }
    judge_sessions(&worked, |name| state[&load.counter(name)].version);
    judge_set(&worked.set, &load.counter("set"), &state);
    judge_watching(load, watching, index, &state).await;
    let judged = load.story.judge();
    let judged = judged.unwrap_or_else(|why| panic!("registers: {why}"));
    Result {
        operations: judged.operations,
        searched_keys: judged.searched_keys,
        local_reads: judged.local_reads,
        ..Result::default()
    }
}

/// All members stand at one index with one digest.
async fn agree(world: &World, index: u64) {
    let (begun, nodes) = (Instant::now(), world.pinned(SETTLES_WITHIN));
    loop {
        let mut seen = Vec::new();
        for (node, client) in &nodes {
            let summary = client.summary(ReadConsistency::AtLeast(index)).await;
            let summary = summary.expect("it answers");
            seen.push((summary.index, summary.digest, *node));
        }
        seen.sort_unstable();
        for two in seen.windows(2) {
            let differ = two[0].0 == two[1].0 && two[0].1 != two[1].1;
            assert!(!differ, "digests differ at one index: {seen:?}");
        }
        if seen[0].0 == seen[seen.len() - 1].0 {
            return;
        }
        assert!(begun.elapsed() < SETTLES_WITHIN, "indexes differ: {seen:?}");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

/// Exactly once: the versions that were answered are all that there are, without a gap.
fn judge_sessions(worked: &Worked, version: impl Fn(&str) -> u64) {
    for (name, versions) in &worked.counted {
        let gap = versions.iter().zip(2..).find(|(version, nth)| **version != *nth);
        assert_eq!(gap, None, "{name}: a version is missing, or came twice");
        let count = versions.len() as u64;
        assert_eq!(version(name), 1 + count, "{name}: commands applied");
    }
}

fn judge_set(set: &BTreeMap<String, Added>, prefix: &str, state: &BTreeMap<String, PipelineRecord>) {
    for (name, added) in set {
        let there = state.get(name).map(|record| record.revision);
        match added {
            Added::At(index) => assert_eq!(there, Some(*index), "{name} was acknowledged"),
            Added::Never => assert_eq!(there, None, "{name} was refused"),
            Added::Unknown => {}
        }
    }
    let stray = state.keys().find(|key| key.starts_with(prefix) && !set.contains_key(*key));
    assert_eq!(stray, None, "no client added it");
}

async fn judge_watching(load: &Load, watching: Vec<Watching>, index: u64, state: &BTreeMap<String, PipelineRecord>) {
    let mut told: Vec<Seen> = Vec::new();
    for watching in watching {
        let begun = Instant::now();
        while watching.seen(|seen| seen.index) < index {
            assert!(begun.elapsed() < SETTLES_WITHIN, "a watcher is not told all");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
        told.push(watching.end());
    }
    for seen in &told {
        let mirror = seen.mirror.values().filter_map(|record| match &record.value {
            Some(Value::Pipeline(record)) => Some((record.pipeline_id.clone(), record.clone())),
            _ => None,
        });
        let mirror: BTreeMap<_, _> = mirror.collect();
        assert!(mirror == *state, "a watcher's picture is not the state");
        seen.agrees_with(&told[0], "/pipelines/");
        for change in seen.entries.values().flatten() {
            if let Some(Value::Pipeline(record)) = change.value.as_ref().and_then(|stored| stored.value.as_ref())
                && record.pipeline_id.starts_with("register-")
            {
                load.story.heard(record);
            }
        }
    }
}

/// Lines of the nodes' logs that no fault explains.
pub(crate) fn complaints(world: &World) -> Vec<String> {
    let mut found = Vec::new();
    for node in 1..=NODES {
        let log = fs::read(world.processes.log(node)).unwrap_or_default();
        let log = super::processes::text(&log);
        let signs = [" ERROR ", "panicked", "direct writes are not used"];
        let wrong = |line: &&str| signs.iter().any(|sign| line.contains(sign));
        let is_expected = |line: &str| is_btrfs() && line.contains(NO_ROOM) && !line.contains("panicked");
        let lines = log.lines().filter(wrong).filter(|line| !is_expected(line));
        found.extend(lines.map(|line| format!("node {node}: {line}")));
    }
    found
}

/// The piece that the cluster finished last, as it says itself.
pub(crate) async fn finished(world: &World) -> Option<u64> {
    let client = world.processes.client(&world.members(), scaled(STARTS_WITHIN));
    let session = client.open_session().await.expect("a session");
    match session.propose(create(FINISHED.into())).await {
        Err(ClientError::Rejected(why)) if why.reason == "AlreadyExists" => {}
        created => drop(created.expect("created")),
    }
    session.close().await.expect("closed");
    let (_, mut pipelines) = pipelines(&client, ReadConsistency::Linearizable).await;
    let config = pipelines.remove(FINISHED).expect("created before").config;
    Some(config).filter(|config| !config.is_empty()).map(|config| value_of(&config))
}
