//! The map of `examples/disk.rs`: restarts, stores that are refused or fail, and a member that is killed at each step
//! of installing a snapshot.

#[path = "../../examples/disk.rs"]
#[allow(dead_code, reason = "its `main`")]
pub(crate) mod example;

use std::io::Read;
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::time::Duration;

use conveyor_raft::node::recover::{NewCluster, SavedState};
use conveyor_raft::quic::CredentialFiles;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::{ApplyContext, Batch, CommandError, StoreError};
use conveyor_raft::{
    Certainty, Cluster, Credentials, DiskStateMachine, InSession, LogId, OnDisk, ProposeOptions, RaftNode, StartError,
    StateMachine,
};
use example::{Map, Put};
use redb::ReadableTable;
use rustix::process::{Signal, getpid, kill_process};

use crate::common;
use crate::common::clusters::{self, Places, config, until};
use crate::common::has_file;
use crate::common::rest::watched;
use crate::common::test_tier::by_tier;

const TIMEOUT: Duration = Duration::from_secs(60);
const PATIENT: ProposeOptions = ProposeOptions { deadline: Some(TIMEOUT), forward: false };

type Result<T, E = StoreError> = std::result::Result<T, E>;
type Node = RaftNode<OnDisk<Hooked>>;
type Hook = Box<dyn Fn(&str) -> Result<()> + Send>;

/// The map, with a call after each of its steps.
struct Hooked(Map, Hook);

impl DiskStateMachine for Hooked {
    type Command = Put;
    type Response = bool;
    /// The view does not own the database, so that a test can open the store again while it has a handle of the stopped
    /// node.
    type View = example::Pairs;

    fn encode(command: &Put, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Map::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<Put, CommandError> {
        // A panic in the proposer's thread would only refuse the command.
        let applies = std::thread::current().name().is_some_and(|name| name.ends_with("-apply"));
        Map::decode(payload).inspect(|put| assert!(!applies || put.0 != b"poison"))
    }

    fn encode_response(new: &bool) -> Option<Vec<u8>> {
        Map::encode_response(new)
    }

    fn decode_response(bytes: &[u8]) -> Option<bool> {
        Map::decode_response(bytes)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>> {
        self.1("records").and_then(|()| self.0.records())
    }

    fn is_empty(&self) -> Result<bool> {
        self.0.is_empty()
    }

    fn apply(&mut self, batch: Batch<'_, Put, bool>) -> Result<()> {
        self.0.apply(batch).and_then(|()| self.1("apply"))
    }

    fn sync(&mut self) -> Result<()> {
        self.0.sync().and_then(|()| self.1("sync"))
    }

    fn view(&self) -> Result<Self::View> {
        Ok(self.0.view()?.pairs)
    }

    fn export(view: &Self::View, from: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>> {
        example::export_pairs(view, from, out)
    }

    /// As a store that cannot do it atomically.
    fn import(&mut self, parts: &mut dyn Read) -> Result<()> {
        self.0.import(&mut std::io::empty())?;
        self.0.sync().and_then(|()| self.1("emptied"))?;
        self.0.import(parts).and_then(|()| self.1("import"))
    }
}

fn store_of(dir: &Path) -> PathBuf {
    dir.with_extension("redb")
}

async fn start_hooked(dir: &Path, id: u64, cluster: Cluster, hook: Hook) -> Result<Node, StartError> {
    let map = Map::open(&store_of(dir)).expect("opens");
    let snapshots = SnapshotOptions {
        keep_tail_entries: 0,
        keep_for_peers_entries: 0,
        chunk_bytes: 16 << 10,
        ..SnapshotOptions::default()
    };
    let builder = clusters::builder(config(id)).snapshots(snapshots);
    let machine = OnDisk::new(Hooked(map, hook)).expect("a view");
    builder.auto_join(true).start(machine, cluster).await
}

fn no_hook() -> Hook {
    Box::new(|_| Ok(()))
}

async fn single(places: &Places, hook: Hook) -> Result<Node, StartError> {
    start_hooked(&places.dir(1), 1, places.cluster(1), hook).await.map(watched)
}

/// Even a single voter steps down on a busy machine.
async fn retry<T, E: std::fmt::Debug>(call: impl AsyncFn() -> Result<T, E>) -> T {
    let begun = std::time::Instant::now();
    loop {
        match call().await {
            Ok(result) => return result,
            Err(error) => assert!(begun.elapsed() < TIMEOUT, "{error:?}"),
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn put(node: &Node, key: &[u8], value: &[u8]) {
    retry(async || node.propose(Put(key.into(), value.into())).await).await;
}

fn pairs(node: &Node) -> Vec<[Vec<u8>; 2]> {
    let applied = node.applied();
    let pairs = applied.view.iter().expect("readable");
    let pairs = pairs.map(|pair| pair.expect("readable"));
    pairs.map(|(key, value)| [key, value].map(|stored| stored.value().to_vec())).collect()
}

async fn compact(node: &Node) {
    let last = node.take_snapshot(TIMEOUT).await.expect("synced");
    until("the log is compacted", || node.status().log_start.index >= last.index).await;
}

#[tokio::test]
async fn a_restart_continues_from_the_store_with_its_sessions() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let mut session = None;
    for value in ["first", "repeated"] {
        let node = single(&places, no_hook()).await.expect("starts");
        if session.is_none() {
            session = Some(retry(async || node.open_session(PATIENT).await).await);
        }
        let at = InSession { session: session.expect("opened"), seq: 1, floor: 1 };
        let command = || Put("key".into(), value.into());
        assert!(retry(async || node.propose_in(at, command(), PATIENT).await).await);
        assert_eq!(pairs(&node), [["key", "first"].map(Vec::from)]);
        compact(&node).await;
        assert!(!has_file(&places.dir(1), "snap-"));
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_store_that_does_not_belong_to_the_log_is_refused() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let (dir, old) = (places.dir(1), places.dir(2));
    let refusal = async |store: &Path, log: &Path| {
        let started = start_hooked(store, 1, places.cluster_in(log.into(), 1), no_hook());
        started.await.expect_err("refused").to_string()
    };
    let node = single(&places, no_hook()).await.expect("starts");
    put(&node, b"a", b"").await;
    node.shutdown().await;
    let copied = std::process::Command::new("cp").arg("-a").args([&dir, &old]).status();
    assert!(copied.expect("cp runs").success());
    let node = single(&places, no_hook()).await.expect("starts");
    put(&node, b"b", b"").await;
    compact(&node).await;
    node.shutdown().await;
    for (store, log, why) in [
        (&dir, &old, "it is ahead of the log"),
        (&dir, &places.dir(3), "it belongs to replica 1"),
        (&places.dir(3), &dir, "store is at entry 0"),
    ] {
        let refusal = refusal(store, log).await;
        assert!(refusal.contains(why), "{refusal}");
    }
}

#[tokio::test]
async fn an_error_of_the_store_ends_the_replica_and_a_panic_can_be_skipped() {
    let _guard = common::waiting_guard();
    let (places, fails) = (Places::new(1), Arc::new(AtomicBool::new(false)));
    let failing = Arc::clone(&fails);
    let hook = move |_: &str| {
        if failing.load(SeqCst) { Err("no space".into()) } else { Ok(()) }
    };
    let stops = async |node: &Node, key: &str| {
        retry(async || {
            let proposed = node.propose_with(Put(key.into(), Vec::new()), PATIENT);
            let error = proposed.await.expect_err("not applied");
            let over = error.certainty() == Certainty::Unknown || node.status().failure.is_some();
            over.then_some(()).ok_or(error)
        })
        .await;
        until("it fails", || node.status().failure.is_some()).await;
        node.status()
    };
    let node = single(&places, Box::new(hook)).await.expect("starts");
    put(&node, b"a", b"").await;
    fails.store(true, SeqCst);
    let status = stops(&node, "a").await;
    assert!(status.failure.is_some_and(|why| why.contains("no space")));
    assert_eq!(status.stopped_at, None);
    node.shutdown().await;

    let node = single(&places, no_hook()).await.expect("starts");
    let index = stops(&node, "poison").await.stopped_at.expect("an entry");
    retry(async || {
        let skipped = node.skip_entry(index).await;
        node.status().to_restart.then_some(()).ok_or(skipped)
    })
    .await;
    node.shutdown().await;

    let node = single(&places, no_hook()).await.expect("starts");
    put(&node, b"c", b"").await;
    assert_eq!(pairs(&node).concat().concat(), b"ac");
    node.shutdown().await;
}

#[tokio::test]
async fn a_cluster_is_seeded_from_an_exported_state() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let map = Map::open(&store_of(&places.dir(2))).expect("opens");
    let mut machine = OnDisk::new(map).expect("a view");
    let context = ApplyContext { index: 1, term: 1, time_us: 0 };
    machine.apply(&context, Put("key".into(), "old".into()));
    let saved =
        SavedState { machine, cluster: Default::default(), last: LogId::new(1, 1), time_us: 0, feature_level: 1 };
    let new = NewCluster::new(places.certs.ca.cluster(), 1);
    saved.found(places.dir(1), &new).expect("founded");
    let node = single(&places, no_hook()).await.expect("starts");
    put(&node, b"new", b"").await;
    assert_eq!(pairs(&node).concat().concat(), b"keyoldnew");
    node.shutdown().await;
    let dir = places.dir(2);
    let unseeded = start_hooked(&dir, 1, places.cluster_in(dir.clone(), 1), no_hook());
    let refusal = unseeded.await.expect_err("only this node would have the state");
    assert!(refusal.to_string().contains("belongs to no replica"));
}

#[tokio::test]
#[cfg(feature = "backup")]
async fn a_restore_in_the_place_of_a_blank_log_replaces_only_an_empty_store() {
    use conveyor_raft::backup::install_restored;

    let _guard = common::waiting_guard();
    let context = ApplyContext { index: 1, term: 1, time_us: 0 };
    let filled = |dir: &Path, key: &str| {
        let mut machine = OnDisk::new(Map::open(&store_of(dir)).expect("opens")).expect("a view");
        machine.apply(&context, Put(key.into(), Vec::new()));
        machine
    };

    for has_data in [false, true] {
        let places = Places::new(1);
        let dir = places.dir(1);
        let credentials = places.certs.credentials(1).expect("credentials");
        let blank = Cluster::joining(&dir, credentials, ([127, 0, 0, 1], 0).into(), []);
        start_hooked(&dir, 1, blank, no_hook()).await.expect("it waits").shutdown().await;
        if has_data {
            drop(filled(&dir, "own"));
        }

        let machine = filled(&places.dir(2), "restored");
        let saved =
            SavedState { machine, cluster: Default::default(), last: LogId::new(1, 1), time_us: 0, feature_level: 1 };
        let new = NewCluster::new(places.certs.ca.cluster(), 1);
        saved.found(dir.with_added_extension("restored"), &new).expect("founded");
        assert!(install_restored(&dir).expect("taken up"));

        if has_data {
            for _ in 0..2 {
                let refusal = single(&places, no_hook()).await.expect_err("the store has data");
                assert!(refusal.to_string().contains("move the store away"), "{refusal}");
            }
            std::fs::rename(store_of(&dir), dir.with_extension("away")).expect("moved");
        }
        let node = single(&places, no_hook()).await.expect("starts");
        assert_eq!(pairs(&node).concat().concat(), b"restored");
        assert!(!dir.join("CHECK-STORE").exists(), "an interrupted import would be refused");
        node.shutdown().await;
    }
}

/// Syncs continue during an export, so that the store reuses space and no later sync holds commands up for long. Here
/// the export begins during a sync, which does not cover its view.
#[tokio::test]
async fn a_store_is_synced_while_it_is_sent() {
    const EVERY: u64 = 20;
    let _guard = common::waiting_guard();
    let places = Places::growing(1, 2);
    let (hold, holds) = std::sync::mpsc::channel::<std::sync::mpsc::Receiver<()>>();
    let syncs = Arc::new(AtomicBool::new(false));
    let is_held = Arc::clone(&syncs);
    let hook: Hook = Box::new(move |call| {
        if call == "sync"
            && let Ok(released) = holds.try_recv()
        {
            is_held.store(true, SeqCst);
            released.recv().expect_err("only dropped");
        }
        Ok(())
    });
    let start = async |id, cluster, hook| {
        let snapshots = SnapshotOptions {
            every_entries: EVERY,
            keep_tail_entries: 0,
            send_bytes_per_second: 1 << 20,
            ..SnapshotOptions::default()
        };
        let map = Map::open(&store_of(&places.dir(id))).expect("opens");
        let machine = OnDisk::new(Hooked(map, hook)).expect("a view");
        let builder = clusters::builder(config(id)).snapshots(snapshots);
        let node = builder.auto_join(true).start(machine, cluster);
        watched(node.await.expect("starts"))
    };
    let leader = start(1, places.cluster(1), hook).await;
    // Each takes a second to transfer.
    for key in 0..by_tier(30, 60) {
        put(&leader, &[key], &vec![key; 1 << 20]).await;
    }
    compact(&leader).await;
    let credentials = places.certs.credentials(2).expect("credentials");
    let founders = [(1, leader.peer_address().to_string())];
    let joining = Cluster::joining(places.dir(2), credentials, places.address(2), founders);
    let (release, released) = std::sync::mpsc::channel();
    put(&leader, b"key", b"value").await;
    hold.send(released).expect("the store is open");
    let asked = leader.take_snapshot(Duration::from_millis(50)).await;
    asked.expect_err("the sync is held");
    until("the sync", || syncs.load(SeqCst)).await;
    let (before, member) = (leader.applied_index(), start(2, joining, no_hook()).await);
    until("the leader has heard the member", || {
        (leader.status().peers.iter()).any(|peer| peer.last_contact_ms.is_some())
    })
    .await;
    // Nothing shows that the driver has asked for the export.
    tokio::time::sleep(Duration::from_millis(500)).await;
    drop(release);
    until("the transfer", || leader.status().snapshots.chunks_sent > 0).await;
    let synced = || leader.status().snapshot.map_or(0, |last| last.index);
    until("the exported view is synced", || synced() > before).await;
    let exported = synced();
    for _ in 0..EVERY {
        put(&leader, b"key", b"value").await;
    }
    until("the next sync", || synced() > exported).await;
    assert_eq!(member.applied_index(), 0, "the transfer goes on");
    member.shutdown().await;
    leader.shutdown().await;
}

/// The files that appear while a snapshot is installed, then the calls of the store.
const STEPS: [&str; 10] =
    ["snap-receiving", "snap-0", "records", "apply", "sync", "emptied", "import", "sync", "apply", "sync"];
const FIRST_CALL: usize = 2;
/// Makes the test's process the member: its step, its address, the leader's, and its directory.
const MEMBER: &str = "CONVEYOR_TEST_MEMBER";

async fn member(place: &str, hook: Hook) -> Node {
    let [listen, leader, dir] = place.splitn(3, ' ').collect::<Vec<_>>()[..] else {
        panic!("{place}");
    };
    let files = CredentialFiles::in_dir(Path::new(dir).with_extension("certs"), 2);
    let credentials = Credentials::load(&files).expect("credentials");
    let listen = listen.parse().expect("an address");
    let cluster = Cluster::joining(dir, credentials, listen, [(1, leader.to_owned())]);
    let node = start_hooked(Path::new(dir), 2, cluster, hook).await;
    node.expect("starts")
}

async fn be_killed(step: usize, place: &str) {
    let kill = || kill_process(getpid(), Signal::KILL).expect("its own process");
    let (opened, next) = (AtomicBool::new(false), AtomicUsize::new(FIRST_CALL));
    let hook = move |call: &str| {
        // The start reads the records, and an import begins with that.
        if call == "records" && opened.swap(true, SeqCst) || next.load(SeqCst) > FIRST_CALL {
            let nth = next.fetch_add(1, SeqCst);
            assert_eq!(call, STEPS[nth]);
            if nth >= step {
                kill();
            }
        }
        Ok(())
    };
    let _node = member(place, Box::new(hook)).await;
    let dir = Path::new(place.splitn(3, ' ').last().expect("a directory"));
    let begun = std::time::Instant::now();
    while !has_file(dir, STEPS[step]) {
        assert!(begun.elapsed() < TIMEOUT, "no snapshot is installed");
        std::thread::sleep(Duration::from_micros(100));
    }
    kill();
}

fn write_credentials(places: &Places) {
    let (dir, certs) = (places.dir(2).with_extension("certs"), &places.certs);
    std::fs::create_dir_all(dir.join("node-2")).expect("made");
    let write = |name: &str, text: &str| {
        std::fs::write(dir.join(name), text).expect("written");
        std::fs::set_permissions(dir.join(name), PermissionsExt::from_mode(0o600)).expect("set");
    };
    write("peer-ca.pem", &certs.ca.peer_ca().cert);
    write("peer-ca.crl", certs.ca.peer_crl());
    write("node-2/peer.pem", &certs.nodes[1].peer.cert);
    write("node-2/peer.key", &certs.nodes[1].peer.key);
}

#[tokio::test]
async fn a_member_is_killed_at_each_step_of_installing() {
    if let Ok(task) = std::env::var(MEMBER) {
        let (step, place) = task.split_once(' ').expect("a task");
        return be_killed(step.parse().expect("a step"), place).await;
    }
    let _guard = common::waiting_guard();
    let places = Places::growing(1, 2);
    write_credentials(&places);
    let leader = single(&places, no_hook()).await.expect("starts");
    let (listen, dir) = (places.address(2), places.dir(2));
    let place = format!("{listen} {} {}", leader.peer_address(), dir.display());
    for step in 0..STEPS.len() {
        // Entries of several times the size of the state, so that they are not kept for the member.
        retry(async || leader.open_session(PATIENT).await).await;
        let lacking = leader.applied_index();
        for key in (0..5).cycle().take(15) {
            put(&leader, &[key], &vec![step as u8; 70_000]).await;
        }
        leader.take_snapshot(TIMEOUT).await.expect("synced");
        until("compaction", || leader.status().log_start.index > lacking).await;
        let killed = std::process::Command::new(std::env::current_exe().expect("this program"))
            .args(["--exact", std::thread::current().name().expect("the test")])
            .env(MEMBER, format!("{step} {place}"))
            .output()
            .expect("this program runs");
        assert_eq!(killed.status.signal(), Some(9), "step {step}: {killed:?}");

        let node = watched(member(&place, no_hook()).await);
        if step >= FIRST_CALL {
            assert!(pairs(&node) == pairs(&leader), "at the start, step {step}");
        }
        put(&leader, b"after", &[step as u8]).await;
        let reached = node.wait_applied(leader.applied_index(), TIMEOUT).await;
        reached.expect("it catches up");
        assert!(pairs(&node) == pairs(&leader), "step {step}");
        assert_eq!(node.sessions(), leader.sessions());
        until("its file is removed", || !has_file(&dir, "snap-0")).await;
        node.shutdown().await;
    }
    assert!(!has_file(&places.dir(1), "snap-"));
    leader.shutdown().await;
}
