//! The history of a node: how far back a recovery reaches, and what that costs on the disk.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::io::Write as _;
use std::net::UdpSocket;
use std::os::unix::fs::{FileExt, MetadataExt};
use std::path::{Path, PathBuf};
use std::time::Duration;

use conveyor_raft::node::recover::{RecoverError, Survivor};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{ApplyContext, InMemory, RaftNode, SerdeStateMachine, StartError};

use crate::common;
use crate::common::clusters::{Places, patient, threaded, until};
use crate::common::small_disk::SmallDisk;

const MIB: u64 = 1 << 20;
const HISTORY: &str = "recovery-history";
const PATIENCE: Duration = Duration::from_secs(30);

/// Counts its commands.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Count(u64);

impl SerdeStateMachine for Count {
    type Command = String;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, _: String) {
        self.0 += 1;
    }
}

type Node = RaftNode<InMemory<Count>>;

fn log_options() -> LogOptions {
    LogOptions { segment_bytes: 8 * MIB, allow_unsupported_fs: true, ..LogOptions::default() }
}

async fn start(places: &Places, dir: &Path, history_bytes: u64) -> Node {
    let snapshots =
        SnapshotOptions { history_bytes, keep_tail_entries: 0, every_bytes: 16 * MIB, ..SnapshotOptions::default() };
    let builder = threaded(patient(1)).log(log_options()).snapshots(snapshots);
    let node = builder.start(InMemory::default(), places.cluster_in(dir.to_owned(), 1)).await;
    let node = common::rest::watched(node.expect("starts"));
    node.wait_until_leading().await.expect("it leads");
    node
}

/// Fills about a segment and takes a snapshot. Returns the index and the digest after its first command.
async fn fill_segment(node: &Node) -> (u64, u128) {
    node.propose(String::new()).await.expect("applied");
    let early = node.digest().await;
    for _ in 0..16 {
        node.propose("x".repeat(500 << 10)).await.expect("applied");
    }
    node.take_snapshot(PATIENCE).await.expect("taken");
    early
}

/// The files whose names have this beginning.
fn files(dir: &Path, prefix: &str) -> BTreeMap<PathBuf, fs::Metadata> {
    let entries = fs::read_dir(dir).into_iter().flatten().flatten();
    let named = entries.filter(|entry| entry.file_name().to_string_lossy().starts_with(prefix));
    named.filter_map(|entry| Some((entry.path(), entry.metadata().ok()?))).collect()
}

fn history_bytes(dir: &Path) -> u64 {
    files(&dir.join(HISTORY), "s").values().map(fs::Metadata::len).sum()
}

fn digest_at(dir: &Path, index: u64) -> Result<u128, RecoverError> {
    Survivor::read_until(dir, InMemory::<Count>::default(), index).map(|survivor| survivor.plan().digest)
}

fn reach(node: &Node) -> u64 {
    node.status().reach.map_or(0, |(index, _)| index)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_recovery_reaches_back_as_far_as_the_status_says_within_the_limit() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let folder = tempfile::tempdir().expect("a folder");
    let dir = &folder.path().join("data");
    let history = dir.join(HISTORY);

    // The stop may come before the files have moved.
    let node = start(&places, dir, 28 * MIB).await;
    let mut states = vec![fill_segment(&node).await, fill_segment(&node).await];
    node.shutdown().await;
    assert_eq!(digest_at(dir, states[0].0).expect("the first command"), states[0].1);

    let node = start(&places, dir, 28 * MIB).await;
    until("all entries are in reach", || reach(&node) == 1 && history_bytes(dir) > 8 * MIB).await;
    let first = files(&history, "seg-").into_values().next().expect("a segment");
    for _ in 0..4 {
        states.push(fill_segment(&node).await);
    }
    until("the oldest entries go", || reach(&node) > states[1].0 && history_bytes(dir) <= 28 * MIB).await;
    let is_first = |file: &fs::Metadata| (file.ino(), file.created().ok()) == (first.ino(), first.created().ok());
    until("their file is used again", || files(dir, "").values().any(is_first)).await;
    node.shutdown().await;

    let node = start(&places, dir, 28 * MIB).await;
    until("the reach is known", || reach(&node) > 0).await;
    let oldest = reach(&node);
    node.shutdown().await;
    assert!(oldest < states[4].0, "{oldest}, {states:?}");
    for (index, digest) in &states {
        match digest_at(dir, *index) {
            Err(RecoverError::OutOfRange { range, .. }) => assert!(range.0 == oldest && *index < oldest, "{range:?}"),
            found => assert_eq!(found.expect("in reach"), *digest),
        }
    }

    // Damage there stops only the recoveries that need those entries.
    let damaged = files(&history, "seg-").into_keys().next().expect("a segment");
    let damaged = fs::File::options().write(true).open(damaged).expect("opened");
    damaged.write_all_at(&vec![0; MIB as usize], 7 * MIB).expect("written");
    let refusal = digest_at(dir, oldest).expect_err("damaged").to_string();
    assert!(refusal.contains("the history cannot give that state"), "{refusal}");
    assert_eq!(digest_at(dir, states[5].0).expect("behind the damage"), states[5].1);

    fs::write(history.join("notes"), "a user's").expect("written");
    let node = start(&places, dir, 0).await;
    until("a history that is turned off goes", || history_bytes(dir) == 0).await;
    assert!(history.join("notes").exists() && node.status().reach.is_none());
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_new_log_inherits_no_history() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let folder = tempfile::tempdir().expect("a folder");
    let [old, new] = ["old", "new"].map(|name| folder.path().join(name));

    let node = start(&places, &old, 28 * MIB).await;
    fill_segment(&node).await;
    fill_segment(&node).await;
    until("it has history", || history_bytes(&old) > 8 * MIB).await;
    node.shutdown().await;

    // This log has the same indexes and terms, with other commands.
    let node = start(&places, &new, 0).await;
    for _ in 0..3 {
        node.propose_batch_within(vec![String::new(); 20], PATIENCE).await.expect("applied");
    }
    node.take_snapshot(PATIENCE).await.expect("taken");
    node.shutdown().await;
    fs::rename(old.join(HISTORY), new.join(HISTORY)).expect("moved");
    let survivor = Survivor::read_until(&new, InMemory::<Count>::default(), 30).expect("its own log has that entry");
    assert_eq!(survivor.plan().snapshot, None);
    drop(survivor);

    let archive = new.join("history");
    let (snapshot, _) = files(&new, "snap-").pop_first().expect("a snapshot");
    fs::create_dir(&archive).expect("made");
    fs::copy(&snapshot, archive.join(snapshot.file_name().expect("a name"))).expect("copied");
    let node = start(&places, &new, 28 * MIB).await;
    until("the other log's history goes", || history_bytes(&new) == 0).await;
    assert_eq!(files(&archive, "snap-").len(), 1, "a user's archive stays");
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_starts_add_nothing_to_the_history() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let folder = tempfile::tempdir().expect("a folder");
    let dir = &folder.path().join("data");
    start(&places, dir, 28 * MIB).await.shutdown().await;

    // Each leaves the log as a crash does, so the next one copies its tail.
    let taken = UdpSocket::bind("127.0.0.1:0").expect("bound");
    for _ in 0..3 {
        let cluster = places.cluster_in(dir.clone(), 1).listen(taken.local_addr().expect("its address"));
        let started = threaded(patient(1)).log(log_options()).start(InMemory::<Count>::default(), cluster).await;
        assert_matches!(started.err(), Some(StartError::Transport(_)));
    }
    assert_eq!(history_bytes(dir), 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_full_disk_takes_the_history_and_fails_no_command() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let disk = disk.expect("there is one");
    let _guard = common::waiting_guard();
    assert!(disk.remount("size=160m"));
    let places = Places::new(1);
    let dir = &disk.path().join("data");

    let node = start(&places, dir, 40 * MIB).await;
    for _ in 0..4 {
        fill_segment(&node).await;
    }
    until("it has history", || history_bytes(dir) > 24 * MIB).await;

    let mut ballast = fs::File::create(disk.path().join("ballast")).expect("created");
    let free = rustix::fs::statvfs(disk.path()).map(|room| room.f_bavail * room.f_frsize).expect("its room");
    // The node may take some of that meanwhile.
    let _ = ballast.write_all(&vec![0; free as usize]);
    for _ in 0..3 {
        fill_segment(&node).await;
    }
    until("the history is gone", || files(&dir.join(HISTORY), "seg-").is_empty()).await;
    node.shutdown().await;
}
