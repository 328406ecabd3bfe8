//! Watches, timers and `begin_term`, with the same leases in memory and in a store.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::{Path, PathBuf};
use std::time::Duration;

use conveyor_raft::node::{WatchEnded, WatchEvent};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::{Batch, Cause, Changes, RecordVisitor, StoreError};
use conveyor_raft::testing::{Rule, TestCluster, check_state_machine, check_store};
use conveyor_raft::{
    ApplyContext, CommandError, DiskStateMachine, InMemory, OnDisk, RaftNode, SerdeStateMachine, StateMachine,
    StateWatch, WatchOptions,
};
use serde::{Deserialize, Serialize};

use crate::common::advice::has_no_advice;
use crate::common::clusters::{folder, until};
use crate::common::rest::Rest;

type Result<T, E = StoreError> = std::result::Result<T, E>;

#[derive(Clone, Serialize, Deserialize)]
enum Command {
    Grant(String, u64),
    Expire(String),
    /// Makes this mistake from now on.
    Mistake(String),
    #[serde(skip)]
    BeginTerm,
}

fn grant(key: &str, seconds: u64) -> Command {
    Command::Grant(key.into(), seconds)
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Leases {
    deadlines: BTreeMap<String, u64>,
    time_us: u64,
    mistake: String,
    #[serde(skip)]
    has_applied: bool,
}

impl SerdeStateMachine for Leases {
    type Command = Command;
    type Response = ();

    const TELLS_CHANGES: bool = true;

    fn apply(&mut self, at: &ApplyContext, command: Command) {
        self.apply_and_tell(at, command, &mut Changes::disabled());
    }

    fn apply_and_tell(&mut self, at: &ApplyContext, command: Command, changes: &mut Changes) {
        match command {
            Command::Grant(key, seconds) => {
                let late = self.mistake == "depends on watchers" && changes.records(Cause::Command);
                let deadline = at.time_us + seconds * 1_000_000 + u64::from(late);
                let told = &key[usize::from(self.mistake == "no slash")..];
                changes.put(Cause::Command, told, |out| out.extend(deadline.to_le_bytes()));
                self.deadlines.insert(key, deadline);
            }
            Command::Expire(key) => {
                if self.deadlines.get(&key) <= Some(&at.time_us) || self.mistake == "no second check" {
                    self.deadlines.remove(&key);
                    if self.mistake != "silent expiry" {
                        changes.delete(Cause::Expired, key);
                    }
                }
            }
            Command::Mistake(mistake) => self.mistake = mistake,
            Command::BeginTerm => {
                // A seeded state has seen no entry, so its deadlines stand.
                let last = if self.time_us == 0 { at.time_us } else { self.time_us };
                for (key, deadline) in &mut self.deadlines {
                    *deadline += at.time_us - last;
                    if self.mistake != "silent term" {
                        changes.put(Cause::Renewal, key, |out| out.extend(deadline.to_le_bytes()));
                    }
                }
            }
        }
        (self.time_us, self.has_applied) = (at.time_us, true);
    }

    fn scan(&self, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        for (key, deadline) in &self.deadlines {
            let below = key.starts_with(prefix) || self.mistake == "ignores the prefix";
            let behind = Some(key.as_str()) > after || self.mistake == "starts over";
            if below
                && behind
                && !visit(key, &mut |out| out.extend(deadline.to_le_bytes()))
                && self.mistake != "does not stop"
            {
                break;
            }
        }
    }

    fn begin_term(&mut self, at: &ApplyContext, changes: &mut Changes) {
        self.apply_and_tell(at, Command::BeginTerm, changes);
    }

    fn due(&self, time_us: u64) -> Option<Command> {
        let (key, _) = self.deadlines.iter().find(|(_, deadline)| **deadline <= time_us)?;
        match &*self.mistake {
            "timers are not restored" if !self.has_applied => None,
            "invalid timer" => Some(Command::BeginTerm),
            _ => Some(Command::Expire(key.clone())),
        }
    }
}

impl Leases {
    fn works(&self, method: &str) -> Result<()> {
        assert_ne!(self.mistake, format!("{method} panics"));
        if self.mistake == format!("{method} fails") { Err(self.mistake.clone().into()) } else { Ok(()) }
    }
}

/// The leases in a file, which is written at each sync.
struct Store {
    file: PathBuf,
    leases: Leases,
    records: BTreeMap<u64, Vec<u8>>,
}

impl Store {
    fn open(file: PathBuf) -> Result<Self> {
        let (leases, records) = match std::fs::read(&file) {
            Ok(bytes) => serde_json::from_slice(&bytes)?,
            Err(_) => Default::default(),
        };
        Ok(Self { file, leases, records })
    }
}

fn stores() -> impl Fn(u64) -> OnDisk<Store> {
    let dir = folder();
    move |id| Store::open(dir.path().join(id.to_string())).and_then(OnDisk::new).expect("opened")
}

impl DiskStateMachine for Store {
    type Command = Command;
    type Response = ();
    type View = Leases;

    const TELLS_CHANGES: bool = true;

    fn encode(command: &Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        InMemory::<Leases>::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<Command, CommandError> {
        InMemory::<Leases>::decode(payload)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>> {
        Ok(self.records.clone().into_iter().collect())
    }

    fn is_empty(&self) -> Result<bool> {
        Ok(self.leases.deadlines.is_empty())
    }

    fn apply(&mut self, batch: Batch<'_, Command, ()>) -> Result<()> {
        let mut leases = self.leases.clone();
        let records = batch.run_and_tell(|at, command, changes| {
            leases.apply_and_tell(at, command, changes);
            Ok(())
        })?;
        self.leases.works("commit")?;
        self.leases = leases;
        for (key, value) in records {
            match value {
                Some(value) => self.records.insert(key, value),
                None => self.records.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        let bytes = serde_json::to_vec(&(&self.leases, &self.records))?;
        Ok(std::fs::write(&self.file, bytes)?)
    }

    fn view(&self) -> Result<Leases> {
        self.leases.works("view").map(|()| self.leases.clone())
    }

    fn export(view: &Leases, _: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>> {
        serde_json::to_writer(out, view)?;
        Ok(None)
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<()> {
        self.leases = serde_json::from_reader(parts)?;
        Ok(())
    }

    fn scan(view: &Leases, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) -> Result<()> {
        view.works("scan").map(|()| view.scan(prefix, after, visit))
    }

    fn begin_term() -> Option<Command> {
        Some(Command::BeginTerm)
    }

    fn due(&self, time_us: u64) -> Result<Option<Command>> {
        self.leases.works("due").map(|()| self.leases.due(time_us))
    }
}

#[test]
fn the_conformance_test_names_each_mistake_in_watches_and_timers() {
    for (mistake, expected) in [
        ("none", None),
        ("depends on watchers", Some(Rule::Determinism)),
        ("no slash", Some(Rule::Watch)),
        ("silent expiry", Some(Rule::Watch)),
        ("silent term", Some(Rule::Watch)),
        ("ignores the prefix", Some(Rule::Watch)),
        ("starts over", Some(Rule::Watch)),
        ("does not stop", Some(Rule::Watch)),
        ("no second check", Some(Rule::Timers)),
        ("timers are not restored", Some(Rule::Timers)),
        ("invalid timer", Some(Rule::Encoding)),
    ] {
        let commands = [Command::Mistake(mistake.into()), grant("/a", 60), grant("/b", 600)];
        let read = |leases: &Leases| leases.deadlines.clone();
        let open = |dir: &Path| Store::open(dir.join("leases"));
        for checked in [
            check_state_machine(InMemory::<Leases>::default, commands.clone(), read),
            check_store(open, commands, read),
        ] {
            assert_eq!(checked.as_ref().err().map(|violation| violation.rule), expected, "{mistake}: {checked:?}");
        }
    }
}

/// A watcher's copy of the deadlines.
struct Mirror<S: StateMachine> {
    watch: StateWatch<S>,
    copy: BTreeMap<String, u64>,
    causes: Vec<Cause>,
    resets: usize,
}

impl<S: StateMachine<View = Leases>> Mirror<S> {
    fn of(node: &RaftNode<S>) -> Self {
        let watch = node.watch_with(WatchOptions { renewals: true, ..Default::default() });
        Self { watch: watch.expect("a watch"), copy: BTreeMap::new(), causes: Vec::new(), resets: 0 }
    }

    fn update(&mut self) -> &Self {
        let number = |bytes: &[u8]| u64::from_le_bytes(bytes.try_into().expect("a deadline"));
        while let Some(event) = self.watch.try_next().expect("it goes on") {
            match event {
                WatchEvent::State(part) => {
                    self.copy.extend(part.records().map(|(key, value)| (key.into(), number(value))))
                }
                WatchEvent::Changes(entry) => {
                    for change in entry.changes() {
                        self.causes.push(change.cause);
                        match change.value {
                            Some(value) => self.copy.insert(change.key.into(), number(&value)),
                            None => self.copy.remove(&*change.key),
                        };
                    }
                }
                WatchEvent::Reset { .. } => (self.copy, self.resets) = (BTreeMap::new(), self.resets + 1),
                WatchEvent::Progress { .. } => {}
            }
        }
        self
    }
}

/// A watched follower receives a snapshot, then leads, and expires a lease that came within the snapshot.
async fn leases_work_across_a_snapshot<S>(machine: impl Fn(u64) -> S + Send + Sync + 'static)
where
    S: StateMachine<Command = Command, Response = (), View = Leases>,
{
    let snapshots = SnapshotOptions { keep_tail_entries: 0, keep_for_peers_entries: 0, ..Default::default() };
    let builder = move |config| crate::common::clusters::threaded(config).snapshots(snapshots.clone());
    let cluster = TestCluster::start_with(3, builder, machine).await;
    let late = cluster.node(cluster.leader().await.id() % 3 + 1);
    let mut mirror = Mirror::of(&late);
    cluster.propose(grant("/long", 3_600)).await.expect("applied");
    until("the change", || mirror.update().causes.contains(&Cause::Command)).await;

    cluster.isolate(late.id());
    // The mistake keeps the present leader from expiring the lease.
    for command in [Command::Mistake("invalid timer".into()), grant("/short", 0)] {
        cluster.propose(command).await.expect("applied");
    }
    for node in cluster.nodes().iter().filter(|node| node.id() != late.id()) {
        until("the lease", || node.applied().view.deadlines.len() == 2).await;
        let last = node.take_snapshot(Duration::from_secs(30)).await.expect("taken");
        until("compaction", || node.status().log_start == last).await;
    }
    cluster.heal();
    until("the snapshot", || mirror.update().copy.len() == 2).await;
    assert_eq!(mirror.resets, 1);

    for _ in 0..10 {
        if cluster.leader().await.transfer_leadership(Some(late.id())).await.is_ok() {
            break;
        }
    }
    until("the renewal", || mirror.update().causes.contains(&Cause::Renewal)).await;
    cluster.propose(Command::Mistake("none".into())).await.expect("applied");
    until("the expiry", || mirror.update().causes.contains(&Cause::Expired)).await;
    let deadlines = cluster.assert_converged_by(|state| state.deadlines.clone()).await;
    assert!(deadlines.keys().eq(["/long"]));
    until("the copy", || mirror.update().copy == late.applied().view.deadlines).await;
    drop(mirror);
    drop(Rest::of(&late));
}

#[tokio::test]
async fn leases_in_memory_work_across_a_snapshot() {
    leases_work_across_a_snapshot(|_| InMemory::<Leases>::default()).await;
}

#[tokio::test]
async fn leases_in_a_store_work_across_an_import() {
    leases_work_across_a_snapshot(stores()).await;
}

#[tokio::test]
async fn a_store_that_cannot_be_read_ends_the_watch_or_delays_the_timers() {
    let cluster = TestCluster::start(1, stores()).await;
    let node = cluster.node(1);
    let make = async |mistake: &str| cluster.propose(Command::Mistake(mistake.into())).await.expect("applied");
    for mistake in ["scan fails", "scan panics", "view fails", "view panics"] {
        make(mistake).await;
        let ended = Mirror::of(&node).watch.next().await.err();
        assert_eq!(ended, Some(WatchEnded::Stopped { resume_from: None }), "{mistake}");
    }
    make("due fails").await;
    until("the advice", || node.status().advice.is_some_and(|advice| advice.contains("due fails"))).await;
    make("none").await;
    until("its end", || has_no_advice(&node)).await;
}

#[tokio::test]
async fn a_failed_commit_is_reported_and_reaches_no_watcher() {
    for mistake in ["commit fails", "commit panics"] {
        let cluster = TestCluster::start(1, stores()).await;
        let node = cluster.node(1);
        let mut mirror = Mirror::of(&node);
        cluster.propose(Command::Mistake(mistake.into())).await.expect("applied");
        node.propose(grant("/a", 60)).await.expect_err("it fails");
        until(mistake, || node.status().failure.is_some_and(|failure| failure.contains(mistake))).await;
        assert!(mirror.update().copy.is_empty());
    }
}
