//! A changed program neither drops stored values nor applies stored commands differently, and a harmless one goes on.

use std::io::Read;
use std::ops::RangeInclusive;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::node::recover::Survivor;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{
    ApplyContext, CommandError, Frozen, InMemory, NodeBuilder, RaftConfig, RaftNode, RestoreError, SerdeStateMachine,
    StateMachine,
};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::common::clusters::{Places, builder, leader, patient, threaded, until};
use crate::common::rest::watched;
use crate::common::waiting_guard;
use crate::toy_store::Disks;

const TIMEOUT: Duration = Duration::from_secs(30);

/// A program whose newest version is `V`, and which keeps its commands.
#[derive(Clone, Serialize, Deserialize)]
struct Users<T, const V: u16> {
    users: Vec<T>,
}

trait Record: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Record for T {}

impl<T: Record, const V: u16> SerdeStateMachine for Users<T, V> {
    type Command = T;
    type Response = ();

    const VERSIONS: RangeInclusive<u16> = 1..=V;

    fn apply(&mut self, _: &ApplyContext, user: T) {
        self.users.push(user);
    }
}

fn program<T: Record, const V: u16>(_: u64) -> InMemory<Users<T, V>> {
    InMemory::new(Users { users: Vec::new() })
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(tag = "type")]
struct User {
    tel: Option<String>,
    #[serde(default, alias = "email")]
    mail: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename = "User")]
struct Extended {
    tel: Option<String>,
    #[serde(default, alias = "mail")]
    email: String,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
    #[serde(default = "ten")]
    limit: u8,
}

fn ten() -> u8 {
    10
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "type", rename = "User")]
struct Renamed {
    phone: Option<String>,
    mail: String,
}

fn user(tel: &str) -> User {
    User { tel: Some(tel.into()), mail: "a@b".into(), ..User::default() }
}

fn held(config: RaftConfig) -> NodeBuilder {
    let no_tail = SnapshotOptions { keep_tail_entries: 0, keep_for_peers_entries: 0, ..SnapshotOptions::default() };
    threaded(config).hold_upgrades(true).snapshots(no_tail)
}

async fn compact<S: StateMachine>(node: RaftNode<S>) {
    let last = node.take_snapshot(TIMEOUT).await.expect("taken");
    until("compaction", || node.status().log_start == last).await;
}

#[track_caller]
fn says(text: impl ToString, words: &[&str]) {
    let text = text.to_string();
    assert!(words.iter().all(|words| text.contains(words)), "{text}");
    assert!(!text.contains("members skip") && !text.contains("replace"), "{text}");
}

#[tokio::test]
async fn harmless_changes_go_through_a_held_upgrade_a_restart_of_an_old_node_and_a_rollback() {
    let mut old = TestCluster::start_with(3, held, program::<User, 1>).await;
    let mut new = old.with_version(program::<Extended, 2>);
    let extended = |tel: &str| Extended { tel: Some(tel.into()), email: "a@b".into(), tags: Vec::new(), limit: ten() };
    let of_old = |state: &Users<User, 1>| Vec::from_iter(state.users.iter().flat_map(|user| user.tel.clone()));
    let of_new = |state: &Users<Extended, 2>| Vec::from_iter(state.users.iter().flat_map(|user| user.tel.clone()));

    old.propose(user("1")).await.expect("applied");
    old.assert_converged_by(of_old).await;
    compact(old.node(1)).await;
    new.restart(1).await;
    new.restart(2).await;

    // The old node replays a command of the new program, and then receives its snapshot.
    new.propose(extended("2")).await.expect("applied");
    old.assert_converged_by(of_old).await;
    old.restart(3).await;
    assert_eq!(old.assert_converged_by(of_old).await, ["1", "2"]);
    old.kill(3).await;
    new.propose(extended("3")).await.expect("applied");
    compact(new.leader().await).await;
    old.restart(3).await;
    assert_eq!(old.assert_converged_by(of_old).await, ["1", "2", "3"]);

    // Each node goes back with a snapshot and a later command of the new program.
    new.restart(3).await;
    new.propose(extended("4")).await.expect("applied");
    new.assert_converged_by(of_new).await;
    for node in new.nodes() {
        compact(node).await;
    }
    new.propose(extended("5")).await.expect("applied");
    for id in 1..=3 {
        old.restart(id).await;
    }
    assert_eq!(old.assert_converged_by(of_old).await, ["1", "2", "3", "4", "5"]);
    assert!(old.assert_converged_by(|state| state.users.iter().all(|user| user.mail == "a@b")).await);
}

#[tokio::test]
async fn a_rollback_is_refused_after_a_rename() {
    let mut old = TestCluster::start_with(1, held, program::<User, 1>).await;
    let mut new = old.with_version(program::<Renamed, 2>);
    new.restart(1).await;
    new.propose(Renamed { phone: Some("1".into()), mail: String::new() }).await.expect("applied");
    compact(new.node(1)).await;

    says(old.try_restart(1).await.expect_err("refused"), &["`users.phone`", "a newer program", "rename ="]);
    new.restart(1).await;
    assert!(new.assert_converged_by(|state| state.users[0].phone.is_some()).await);
}

/// The hashes of a directory's files. Opening the log counts a start in its metadata, and renames an empty segment.
fn data(dir: &Path) -> Vec<u64> {
    let files = std::fs::read_dir(dir).expect("listed").map(|file| file.expect("listed").path());
    let hash = |path| xxhash_rust::xxh3::xxh3_64(&std::fs::read(path).expect("read"));
    let mut hashes: Vec<_> = files.filter(|path| path.is_file() && !path.ends_with("META")).map(hash).collect();
    hashes.sort_unstable();
    hashes
}

#[tokio::test]
async fn a_start_and_a_recovery_refuse_a_renamed_field_although_the_log_is_whole() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = builder(patient(1)).start(program::<User, 1>(1), places.cluster(1)).await;
    let node = leader(&[watched(node.expect("starts"))]).await;
    node.propose_once(user("1")).await.expect("applied");
    node.take_snapshot(TIMEOUT).await.expect("taken");
    assert_eq!(node.status().log_start.index, 0);
    node.shutdown().await;
    let before = data(&places.dir(1));

    let words = ["`users.tel`", "rename =", "skip_serializing", "empty it first"];
    says(Survivor::read(places.dir(1), program::<Renamed, 1>(1)).expect_err("refused"), &words);
    let started = builder(patient(1)).start(program::<Renamed, 1>(1), places.cluster(1)).await;
    says(started.expect_err("refused"), &words);
    assert_eq!(data(&places.dir(1)), before);
}

#[tokio::test]
async fn a_received_snapshot_with_a_renamed_field_is_refused() {
    let mut old = TestCluster::start_with(3, held, program::<User, 1>).await;
    let mut new = old.with_version(program::<Renamed, 1>);
    let behind = old.leader().await.id() % 3 + 1;
    old.kill(behind).await;
    old.propose(user("1")).await.expect("applied");
    old.assert_converged_by(|state| state.users.len()).await;
    for node in old.nodes() {
        compact(node).await;
    }

    new.restart(behind).await;
    until("the refusal", || new.node(behind).status().advice.is_some_and(|why| why.contains("`users.tel`"))).await;
    old.restart(behind).await;
    assert!(old.assert_converged_by(|state| state.users[0].tel.is_some()).await);
}

#[tokio::test]
async fn a_replay_stops_at_a_renamed_field_in_the_own_log_and_in_the_leaders() {
    for is_in_own_log in [true, false] {
        let mut old = TestCluster::start(3, program::<User, 1>).await;
        let mut new = old.with_version(program::<Renamed, 1>);
        let id = old.leader().await.id() % 3 + 1;
        if !is_in_own_log {
            old.kill(id).await;
        }
        old.propose(user("1")).await.expect("applied");
        old.assert_converged_by(|state| state.users.len()).await;

        new.restart(id).await;
        until("the stop", || new.node(id).status().failure.is_some()).await;
        says(new.node(id).status().failure.expect("a failure"), &["(`tel`)", "its stored name"]);
        old.restart(id).await;
        assert!(old.assert_converged_by(|state| state.users[0].tel.is_some()).await);
    }
}

#[tokio::test]
async fn a_recovery_stops_at_a_renamed_field_of_a_command() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = builder(patient(1)).start(program::<User, 1>(1), places.cluster(1)).await;
    let node = leader(&[watched(node.expect("starts"))]).await;
    node.propose_once(user("1")).await.expect("applied");
    node.shutdown().await;

    says(Survivor::read(places.dir(1), program::<Renamed, 1>(1)).expect_err("refused"), &["(`tel`)"]);
    says(Survivor::read(places.dir(1), Wrapper(program::<Renamed, 1>(1))).expect_err("refused"), &["(`tel`)"]);
    Survivor::read(places.dir(1), program::<Extended, 1>(1)).expect("it loses nothing");
}

/// Passes only the required items on.
struct Wrapper<S>(S);

impl<S: StateMachine> StateMachine for Wrapper<S> {
    type Command = S::Command;
    type Response = S::Response;
    type View = S::View;

    fn encode(command: &S::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        S::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<S::Command, CommandError> {
        S::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, command: S::Command) -> S::Response {
        self.0.apply(context, command)
    }

    fn view(&self) -> Arc<S::View> {
        self.0.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.0.freeze()
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        self.0.restore(reader)
    }

    fn digest(&self) -> u128 {
        0
    }
}

#[tokio::test]
async fn a_rollback_behind_a_wrapper_that_hides_the_version_succeeds_with_the_new_field_as_obsolete() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Prepared {
        #[serde(flatten)]
        user: Renamed,
        #[serde(default, skip_serializing, rename = "limit")]
        _limit: u8,
    }
    #[derive(Clone, Serialize, Deserialize)]
    struct Limited {
        #[serde(flatten)]
        user: Renamed,
        limit: u8,
    }

    let new = TestCluster::start_with(1, held, |id| Wrapper(program::<Limited, 2>(id))).await;
    let user = Renamed { phone: None, mail: "a@b".into() };
    new.propose(Limited { user, limit: ten() }).await.expect("applied");
    compact(new.node(1)).await;

    let mut old = new.with_version(|id| Wrapper(program::<Renamed, 1>(id)));
    says(old.try_restart(1).await.expect_err("refused"), &["`users.limit`", "wrapper", "the field as obsolete"]);
    let mut cured = new.with_version(|id| Wrapper(program::<Prepared, 1>(id)));
    cured.restart(1).await;
    assert_eq!(cured.assert_converged_by(|state| state.users[0].user.mail.clone()).await, "a@b");
}

#[tokio::test]
async fn a_rollback_that_stops_at_a_shorter_command_succeeds_after_a_snapshot() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Old {
        owner: Option<u8>,
    }
    #[derive(Clone, Serialize, Deserialize)]
    struct Shorter {
        #[serde(skip_serializing_if = "Option::is_none")]
        owner: Option<u8>,
        limit: u8,
    }

    let mut old = TestCluster::start_with(1, held, program::<Old, 1>).await;
    let mut new = old.with_version(program::<Shorter, 2>);
    new.restart(1).await;
    new.propose(Shorter { owner: None, limit: ten() }).await.expect("applied");
    old.restart(1).await;
    until("the stop", || old.node(1).status().failure.is_some()).await;
    says(old.node(1).status().failure.expect("a failure"), &["(`limit`)", "rollback", "take a snapshot"]);

    // The commands are also the state, in which one stored `owner` shows that nothing was renamed.
    new.restart(1).await;
    new.propose(Shorter { owner: Some(1), limit: ten() }).await.expect("applied");
    new.node(1).take_snapshot(TIMEOUT).await.expect("taken");
    old.restart(1).await;
    assert_eq!(old.assert_converged_by(|state| state.users.len()).await, 2);
}

#[tokio::test]
async fn a_wrapped_store_is_refused_if_the_log_would_be_applied_to_it_again() {
    let disks = Disks::default();
    let open = disks.opener::<false>();
    let mut wrapped = TestCluster::start(1, move |id| Wrapper(open(id))).await;
    wrapped.propose("a".to_owned()).await.expect("applied");
    let why = wrapped.try_restart(1).await.expect_err("refused");
    says(why, &["wraps an `OnDisk`", "Move the store away"]);
    assert_eq!(disks.with(1, |disk| disk.notes.clone()), ["a"]);

    let mut cured = wrapped.with_version(Disks::default().opener::<false>());
    cured.restart(1).await;
    assert_eq!(cured.assert_converged_by(|view| view.notes.clone()).await, ["a"]);
}

#[tokio::test]
async fn a_wrapped_store_starts_if_it_is_new_or_a_snapshot_replaces_its_state() {
    let open = Disks::default().opener::<false>();
    let mut kept = TestCluster::start(1, move |id| Wrapper(open(id))).await;
    let mut renewed = kept.with_version(|id| Wrapper(Disks::default().opener::<false>()(id)));
    kept.propose("a".to_owned()).await.expect("applied");
    renewed.restart(1).await;
    assert_eq!(renewed.assert_converged_by(|view| view.notes.clone()).await, ["a"]);

    renewed.node(1).take_snapshot(TIMEOUT).await.expect("taken");
    kept.restart(1).await;
    assert_eq!(kept.assert_converged_by(|view| view.notes.clone()).await, ["a"]);
}
