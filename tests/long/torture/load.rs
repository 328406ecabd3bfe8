//! Clients: registers whose history is judged, sessions that count, and a set that only grows.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{BATCH, Client, ClientError, Session};
use conveyor_raft::node::ReadConsistency;
use conveyor_raft::proto::{Certainty, ProposeResponse};
use tokio::task::JoinSet;

use super::faults::World;
use super::linear::{Action, Answer};
use super::processes::Processes;
use super::story::{Story, value_of};
use crate::common::open_log::is_direct;
use crate::common::random::Random;

/// Registers that are used at a time. Others take their place in every round, so that the history of
/// each is short enough to be searched.
const KEYS: u64 = 8;
const REGISTER_CLIENTS: u64 = 8;
const COUNTING: u64 = 4;
/// A command whose outcome is asked for again and again has one by then.
const DECIDED_WITHIN: Duration = Duration::from_secs(90);

/// How operations ended.
#[derive(Default)]
pub(crate) struct Outcomes {
    pub(crate) acknowledged: AtomicU64,
    pub(crate) unknown: AtomicU64,
    pub(crate) refused: AtomicU64,
    pub(crate) reads: AtomicU64,
    pub(crate) failed_reads: AtomicU64,
}

fn add(count: &AtomicU64) {
    count.fetch_add(1, Ordering::Relaxed);
}

/// What all clients of a piece share.
pub(crate) struct Load {
    processes: Arc<Processes>,
    piece: u64,
    pub(crate) members: Vec<u64>,
    pub(crate) story: Story,
    pub(crate) outcomes: Outcomes,
    pub(crate) round: AtomicU64,
    pub(crate) stop: AtomicBool,
}

pub(crate) fn create(pipeline_id: String) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id, name: String::new(), config: Vec::new() }
}

pub(crate) fn update(pipeline_id: String, config: Vec<u8>) -> RouterCommand {
    RouterCommand::UpdatePipeline { pipeline_id, config, expected_version: None }
}

fn version(response: &ProposeResponse) -> u64 {
    let answer = response.answer.as_ref().expect("an answer");
    answer.version.expect("a version")
}

impl Outcomes {
    pub(crate) fn by_name(&self) -> BTreeMap<String, u64> {
        let all = [
            ("acknowledged", &self.acknowledged),
            ("unknown", &self.unknown),
            ("refused", &self.refused),
            ("reads", &self.reads),
            ("failed_reads", &self.failed_reads),
        ];
        let all = all.map(|(name, count)| (name.to_owned(), count.load(Ordering::Relaxed)));
        all.into()
    }
}

impl Load {
    pub(crate) fn new(world: &World, piece: u64) -> Self {
        Self {
            processes: Arc::clone(&world.processes),
            piece,
            members: world.members(),
            story: Story::default(),
            outcomes: Outcomes::default(),
            round: AtomicU64::new(0),
            stop: AtomicBool::new(false),
        }
    }

    fn stops(&self) -> bool {
        self.stop.load(Ordering::Relaxed)
    }

    pub(crate) fn register(&self, key: u64) -> String {
        format!("register-{}-{key}", self.piece)
    }

    pub(crate) fn counter(&self, name: &str) -> String {
        format!("{name}-{}", self.piece)
    }

    /// The registers of a round, before anything reads or writes them.
    pub(crate) async fn begin_round(&self, round: u64, session: &Session) {
        let keys = round * KEYS..(round + 1) * KEYS;
        let all = keys.map(|key| create(self.register(key))).collect();
        for result in session.propose_batch(all).await.expect("room") {
            result.expect("created");
        }
        self.round.store(round, Ordering::Relaxed);
    }

    pub(crate) fn keys_so_far(&self) -> u64 {
        (self.round.load(Ordering::Relaxed) + 1) * KEYS
    }

    /// One operation on a register.
    async fn operate(&self, client: u64, clients: &Clients, random: &mut Random) {
        let key = self.round.load(Ordering::Relaxed) * KEYS + random.below(KEYS);
        match random.below(10) {
            0..=2 => self.write(client, key, &clients.any).await,
            3..=4 => self.exchange(client, key, clients).await,
            5..=6 => {
                let of = random.pick(&clients.pinned.iter().collect::<Vec<_>>());
                let (_, of) = of.expect("members");
                let how = ReadConsistency::Linearizable;
                self.read(client, key, of, how).await;
            }
            7 => {
                let how = ReadConsistency::Lease;
                self.read(client, key, &clients.any, how).await;
            }
            _ => {
                let nth = random.below(clients.pinned.len() as u64) as usize;
                self.look(key, &clients.pinned[nth]).await;
            }
        }
    }

    async fn write(&self, client: u64, key: u64, at: &Client) {
        let begun = self.story.begin(client, key, Action::Write);
        let command = update(self.register(key), begun.id.to_le_bytes().into());
        match at.propose(command).await {
            Ok(response) => {
                add(&self.outcomes.acknowledged);
                let (index, version) = (response.index, version(&response));
                self.story.wrote(&begun, Answer::Done, index, version);
            }
            Err(error) => self.missed(&begun, &error),
        }
    }

    fn missed(&self, begun: &super::story::Begun, error: &ClientError) {
        match error.certainty() {
            Certainty::NotApplied => {
                add(&self.outcomes.refused);
                self.story.not_applied(begun);
            }
            Certainty::Unknown => add(&self.outcomes.unknown),
            other => panic!("{other:?}: {error}"),
        }
    }

    /// Reads, and writes if nothing came between: by the version, which goes with the value.
    async fn exchange(&self, client: u64, key: u64, clients: &Clients) {
        let how = ReadConsistency::Linearizable;
        let Some((value, version_read)) = self.read(client, key, &clients.any, how).await else {
            return;
        };
        let begun = self.story.begin(client, key, |new| Action::CompareAndSet { expected: value, new });
        let command = RouterCommand::UpdatePipeline {
            pipeline_id: self.register(key),
            config: begun.id.to_le_bytes().into(),
            expected_version: Some(version_read),
        };
        match clients.any.propose(command).await {
            Ok(response) => {
                add(&self.outcomes.acknowledged);
                let (index, version) = (response.index, version(&response));
                assert_eq!(version, version_read + 1, "{begun_id}", begun_id = begun.id);
                self.story.wrote(&begun, Answer::Set(true), index, version);
            }
            Err(ClientError::Rejected(why)) => {
                assert_eq!(why.reason, "VersionMismatch", "{why:?}");
                add(&self.outcomes.acknowledged);
                let version = why.current.expect("the version");
                assert!(version > version_read, "{why:?} after {version_read}");
                self.story.refused_at(&begun, why.index, version);
            }
            Err(error) => self.missed(&begun, &error),
        }
    }

    /// A read that may not be stale: value and version.
    pub(crate) async fn read(&self, client: u64, key: u64, at: &Client, how: ReadConsistency) -> Option<(u64, u64)> {
        let begun = self.story.begin(client, key, |_| Action::Read);
        let Ok(answer) = at.get_pipeline(self.register(key), how).await else {
            add(&self.outcomes.failed_reads);
            return None;
        };
        add(&self.outcomes.reads);
        let index = answer.at.expect("where").index;
        let record = answer.pipeline.expect("the register was created before");
        self.story.read(&begun, index, &record);
        Some((value_of(&record.config), record.version))
    }

    /// A read of what one node has, which may be old.
    async fn look(&self, key: u64, (node, at): &(u64, Client)) {
        let life = self.processes.life(*node);
        let floor = self.story.floor((*node, life));
        let answer = at.get_pipeline(self.register(key), ReadConsistency::Local);
        let Ok(answer) = answer.await else {
            add(&self.outcomes.failed_reads);
            return;
        };
        add(&self.outcomes.reads);
        let index = answer.at.expect("where").index;
        if self.processes.life(*node) == life {
            self.story.never_goes_back((*node, life), floor, index);
        }
        // A node that is behind may not have the register yet.
        if let Some(record) = answer.pipeline {
            self.story.saw(*node, key, index, &record);
        }
    }
}

/// What one client calls: all nodes, and each by itself.
struct Clients {
    any: Client,
    pinned: Vec<(u64, Client)>,
}

impl Clients {
    fn new(load: &Load, deadline: Duration) -> Self {
        let (processes, members) = (&load.processes, &load.members);
        let pinned = members.iter().map(|node| (*node, processes.client(&[*node], deadline)));
        Self { any: processes.client(members, deadline), pinned: pinned.collect() }
    }
}

async fn registers(load: Arc<Load>, clients: Arc<Clients>, client: u64, seed: u64) {
    let mut random = Random::named(seed, "registers", client);
    while !load.stops() {
        load.operate(client, &clients, &mut random).await;
        tokio::time::sleep(Duration::from_millis(random.below(20))).await;
    }
}

/// Commands that change nothing, but make the batches that they share with the others large enough for direct writes.
async fn padding(load: Arc<Load>, client: Client) {
    while !load.stops() {
        let _ = client.propose(update("none".into(), vec![7; 80 << 10])).await;
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

/// Counts one pipeline's version up, each command until its outcome is known. The versions answered.
async fn counting(load: Arc<Load>, session: Arc<Session>, worker: u64) -> Vec<u64> {
    let mut versions = Vec::new();
    while !load.stops() {
        // No two are equal: one that came twice would count twice as soon as another came between.
        let unique = format!("{worker}/{}", versions.len()).into_bytes();
        let command = update(load.counter("once"), unique);
        let begun = Instant::now();
        let mut command = loop {
            match session.number(command.clone()).await {
                Ok(numbered) => break numbered,
                Err(error) => assert!(begun.elapsed() < DECIDED_WITHIN, "no room: {error}"),
            }
        };
        let response = loop {
            match command.send().await {
                Ok(response) => break response,
                Err(ClientError::Unknown { .. } | ClientError::Deadline { .. }) => {
                    assert!(begun.elapsed() < DECIDED_WITHIN, "no outcome");
                }
                Err(error) => panic!("in a session: {error}"),
            }
        };
        add(&load.outcomes.acknowledged);
        versions.push(version(&response));
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    versions
}

/// The same in batches, whose commands keep their order.
async fn batches(load: Arc<Load>, session: Session) -> Vec<u64> {
    let mut versions = Vec::new();
    while !load.stops() {
        let numbers = versions.len()..versions.len() + BATCH / 4;
        let all = numbers.map(|n| update(load.counter("batch"), n.to_string().into_bytes()));
        for result in session.propose_batch(all.collect()).await.expect("room") {
            let response = result.expect("its deadline is later than any fault's end");
            versions.push(version(&response));
            add(&load.outcomes.acknowledged);
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    versions
}

/// What became of each element that was added to the set.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Added {
    /// By the entry at this index.
    At(u64),
    Never,
    Unknown,
}

/// Adds elements, each once, and never again where the outcome is unknown.
async fn adding(load: Arc<Load>, client: Client) -> BTreeMap<String, Added> {
    let mut set = BTreeMap::new();
    while !load.stops() {
        let name = format!("{}-{:06}", load.counter("set"), set.len());
        let added = match client.propose(create(name.clone())).await {
            Ok(response) => {
                assert!(!response.unchanged, "{name} was there already");
                add(&load.outcomes.acknowledged);
                Added::At(response.index)
            }
            Err(error) if error.certainty() == Certainty::NotApplied => {
                add(&load.outcomes.refused);
                Added::Never
            }
            Err(ClientError::Unknown { .. }) => {
                add(&load.outcomes.unknown);
                Added::Unknown
            }
            Err(error) => panic!("{name}: {error}"),
        };
        set.insert(name, added);
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    set
}

/// All clients of a piece.
pub(crate) struct Working {
    registers: JoinSet<()>,
    counting: JoinSet<Vec<u64>>,
    batches: JoinSet<Vec<u64>>,
    adding: JoinSet<BTreeMap<String, Added>>,
}

/// What they were told, apart from the story of the registers.
pub(crate) struct Worked {
    /// Versions that commands of sessions were answered with, by pipeline.
    pub(crate) counted: [(&'static str, Vec<u64>); 2],
    pub(crate) set: BTreeMap<String, Added>,
}

impl Working {
    pub(crate) async fn begin(load: &Arc<Load>, seed: u64) -> Self {
        let (processes, members) = (&load.processes, &load.members);
        let long = processes.client(members, DECIDED_WITHIN);
        let short = processes.client(members, Duration::from_millis(700));
        let mut working = Self {
            registers: JoinSet::new(),
            counting: JoinSet::new(),
            batches: JoinSet::new(),
            adding: JoinSet::new(),
        };
        // Short for some, so that outcomes stay unknown.
        let deadlines = [400, 2500].map(Duration::from_millis);
        let clients = deadlines.map(|deadline| Arc::new(Clients::new(load, deadline)));
        for client in 0..REGISTER_CLIENTS {
            let clients = Arc::clone(&clients[client as usize % 2]);
            let load = Arc::clone(load);
            working.registers.spawn(registers(load, clients, client, seed));
        }
        if is_direct() {
            working.registers.spawn(padding(Arc::clone(load), short.clone()));
        }
        let session = long.open_session().await.expect("a session");
        working.batches.spawn(batches(Arc::clone(load), session));
        let session = loop {
            match short.open_session().await {
                Ok(session) => break Arc::new(session),
                Err(error) => assert_eq!(error.certainty(), Certainty::NotApplied, "{error}"),
            }
        };
        for worker in 0..COUNTING {
            let (load, session) = (Arc::clone(load), Arc::clone(&session));
            working.counting.spawn(counting(load, session, worker));
        }
        working.adding.spawn(adding(Arc::clone(load), short));
        working
    }

    /// Once `stop` is set. A client that panicked panics here.
    pub(crate) async fn end(self) -> Worked {
        self.registers.join_all().await;
        let set = self.adding.join_all().await.remove(0);
        let mut once = self.counting.join_all().await.concat();
        once.sort_unstable();
        let batch = self.batches.join_all().await.concat();
        Worked { counted: [("once", once), ("batch", batch)], set }
    }
}
