//! Versions of a state machine: the gate, the hold, and digests after writes have paused.

#[path = "../../examples/upgrade/main.rs"]
mod example;

use std::assert_matches;
use std::io::{self, Read, Write};
use std::marker::PhantomData;
use std::ops::RangeInclusive;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::node::recover::{NewCluster, SavedState};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::Changes;
use conveyor_raft::testing::{TestCluster, check_state_machine};
use conveyor_raft::{
    ApplyContext, Change, CommandError, Frozen, InMemory, LogId, NodeBuilder, OnDisk, ProposeError, ProposeOptions,
    RaftConfig, RaftNode, ReadConsistency, RestoreError, SerdeStateMachine, StateMachine, UpgradeError,
};
use example::{v1, v2};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::common::clusters::{Places, config, until};
use crate::common::{self, rest::watched};
use crate::toy_store::{Disks, Toy};

const TIMEOUT: Duration = Duration::from_secs(30);
const FORWARD: ProposeOptions = ProposeOptions { forward: true, deadline: Some(TIMEOUT) };

/// Records each command, which is the version that it needs, and ten times each version that it rises to. The
/// program of version 8 can apply no command, and that of version 9 no upgrade.
#[derive(Clone, Default)]
struct Notes<const OLDEST: u16, const NEWEST: u16> {
    notes: Vec<u8>,
    due: Option<u8>,
}

impl<const OLDEST: u16, const NEWEST: u16> StateMachine for Notes<OLDEST, NEWEST> {
    type Command = u8;
    type Response = ();
    type View = Vec<u8>;

    const VERSIONS: RangeInclusive<u16> = OLDEST..=NEWEST;

    fn command_version(command: &u8) -> u16 {
        assert!(*command > 0, "a mistake");
        (*command).into()
    }

    fn upgrade(&mut self, _: &ApplyContext, version: u16, _: &mut Changes) {
        assert!(NEWEST < 9, "a mistake");
        self.notes.push(10 * version as u8);
    }

    fn encode(command: &u8, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.push(*command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u8, CommandError> {
        Ok(payload.iter().sum())
    }

    fn apply(&mut self, _: &ApplyContext, command: u8) {
        assert!(NEWEST != 8, "a mistake");
        self.notes.push(command);
    }

    fn due(&self, _: u64) -> Option<u8> {
        self.due.filter(|due| !self.notes.contains(due))
    }

    fn view(&self) -> Arc<Vec<u8>> {
        Arc::new(self.notes.clone())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(self.clone())
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let mut notes = Vec::new();
        reader.read_to_end(&mut notes)?;
        self.notes = notes;
        Ok(())
    }

    fn digest(&self) -> u128 {
        xxhash_rust::xxh3::xxh3_128(&self.notes)
    }
}

impl<const OLDEST: u16, const NEWEST: u16> Frozen for Notes<OLDEST, NEWEST> {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.notes)
    }
}

fn notes<const OLDEST: u16, const NEWEST: u16>(_: u64) -> Notes<OLDEST, NEWEST> {
    Notes::default()
}

fn held(config: RaftConfig) -> NodeBuilder {
    let snapshots = SnapshotOptions { keep_tail_entries: 0, ..SnapshotOptions::default() };
    crate::common::clusters::threaded(config).hold_upgrades(true).snapshots(snapshots).digest_every(1)
}

#[track_caller]
fn says(text: impl ToString, words: &str) {
    let text = text.to_string();
    assert!(text.contains(words), "{text}");
    assert!(!text.contains("skip") && !text.contains("replace the"), "{text}");
}

async fn compact<S: StateMachine>(node: &RaftNode<S>) {
    let last = node.take_snapshot(TIMEOUT).await.expect("taken");
    until("compaction", || node.status().log_start == last).await;
}

/// A version of the example's queue that reads commands as a `C`, and snapshots as a `T`.
#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(transparent)]
struct Reading<C, T>(T, #[serde(skip)] PhantomData<C>);

impl<C, T> SerdeStateMachine for Reading<C, T>
where
    Self: Clone + Send + Sync + Serialize + DeserializeOwned + 'static,
    C: Send + Serialize + DeserializeOwned + 'static,
{
    type Command = C;
    type Response = ();

    const VERSIONS: RangeInclusive<u16> = 1..=2;

    fn apply(&mut self, _: &ApplyContext, _: C) {}
}

#[tokio::test]
async fn the_example_leaves_data_that_a_new_field_without_a_default_cannot_be_read_from() {
    #[derive(Clone, Serialize, Deserialize)]
    enum StrictCommand {
        Push { job: String, urgent: bool },
    }
    #[derive(Clone, Default, Serialize, Deserialize)]
    struct StrictQueue {
        version: u16,
    }

    let old = example::cluster_of_version_1().await.expect("it runs");
    let mut new = old.with_version(|_| InMemory::new(Reading::<StrictCommand, _>(v2::Queue::default(), PhantomData)));
    new.restart(1).await;
    until("the failure", || new.node(1).status().failure.is_some()).await;
    says(new.node(1).status().failure.expect("a failure"), "missing field `urgent`");

    let mut new = old.with_version(|_| InMemory::new(Reading::<v2::Command, _>(StrictQueue::default(), PhantomData)));
    says(new.try_restart(2).await.expect_err("refused"), "missing field `version`");
}

#[test]
fn the_example_runs_and_is_that_of_its_page() {
    example::main().expect("it runs");
    let code = include_str!("../../examples/upgrade/v2.rs");
    let page = include_str!("../../docs/guide/upgrading.md");
    let blocks: Vec<_> = page.split("```").filter_map(|part| part.strip_prefix("rust\n")).collect();
    assert_eq!(blocks.len(), 1);
    for block in blocks {
        assert!(code.contains(block), "{block}");
    }
}

#[tokio::test]
async fn a_new_command_is_refused_on_every_path_until_all_members_support_it() {
    let old = TestCluster::start(3, notes::<1, 1>).await;
    let mut new = old.with_version(notes::<1, 3>);
    new.restart(2).await;
    for leads in [false, true] {
        if leads {
            new.leader().await;
        } else {
            old.leader().await;
        }
        let refused = new.propose(2).await.expect_err("refused");
        assert_matches!(refused, ProposeError::Invalid(_));
        says(refused, "needs version 2, and the cluster is at 1: nodes 1, 3 run an older program");
        let node = new.node(2);
        let submitted = node.submit(2, FORWARD).expect("queued");
        submitted.await.expect_err("refused");
        node.propose_indexed(2, FORWARD).await.expect_err("refused");
        let mut session = node.session().await.expect("open");
        says(session.propose(2).await.expect_err("refused"), "older program");
        session.propose(1).await.expect("applied");
    }
    says(new.propose(4).await.expect_err("unknown"), "`VERSIONS`");
    says(new.propose(0).await.expect_err("panics"), "`command_version` failed");
    new.assert_converged().await;
    new.restart(1).await;
    new.restart(3).await;
    let risen = |node: &RaftNode<_>| node.upgrade_status().machine_version == 3;
    until("version 3", || new.nodes().iter().all(risen)).await;
    new.propose(2).await.expect("applied");
    assert_eq!(new.assert_converged_by(Vec::clone).await, [1, 1, 20, 30, 2]);
    assert_eq!(new.node(1).status().feature_level, 5);
}

#[tokio::test]
async fn the_hold_of_one_follower_lasts_until_all_are_ready_and_it_is_finalised() {
    let builder = |config: RaftConfig| {
        let holds = config.node_id == 3;
        held(config).hold_upgrades(holds)
    };
    let old = TestCluster::start_with(3, builder, notes::<1, 1>).await;
    let mut new = old.with_version(notes::<1, 2>);
    new.restart(1).await;
    new.restart(2).await;
    let leader = new.leader().await;
    let refused = leader.finalize_upgrade(TIMEOUT).await;
    assert_eq!(refused, Err(UpgradeError::NotReady("node 3 runs an older program".into())));
    new.kill(3).await;
    until("the loss", || leader.upgrade_status().members[2].feature_level == 0).await;
    let refused = leader.finalize_upgrade(Duration::ZERO).await;
    says(refused.expect_err("absent"), "node 3 is not connected");
    new.restart(3).await;
    new.propose(1).await.expect("applied");
    new.assert_converged().await;
    says(new.propose(2).await.expect_err("held"), "node 3 holds the upgrade");
    for _ in 0..2 {
        let status = new.node(3).finalize_upgrade(TIMEOUT).await.expect("done");
        assert_eq!((status.machine_version, status.pending), (2, None));
    }
    new.propose(2).await.expect("applied");
    assert_eq!(new.assert_converged_by(Vec::clone).await, [1, 20, 2]);
}

#[tokio::test]
async fn timers_wait_for_their_version_and_a_start_needs_that_of_the_data() {
    let mut old = TestCluster::start_with(1, held, notes::<1, 1>).await;
    let mut new = old.with_version(|_| Notes::<1, 2> { notes: Vec::new(), due: Some(2) });
    let mut newest = old.with_version(notes::<2, 3>);
    new.restart(1).await;
    let node = new.leader().await;
    tokio::time::sleep(Duration::from_millis(1200)).await;
    node.finalize_upgrade(TIMEOUT).await.expect("done");
    let at = node.membership().expect("a member").0;
    node.wait_applied(at + 1, TIMEOUT).await.expect("the timer");
    says(old.try_restart(1).await.expect_err("the log"), "supports version 2");
    says(newest.try_restart(1).await.expect_err("the log"), "versions from 2 on");
    new.restart(1).await;
    new.assert_converged().await;
    compact(&new.node(1)).await;
    says(old.try_restart(1).await.expect_err("the snapshot"), "supports version 2");
    newest.restart(1).await;
    newest.add().await.finalize_upgrade(TIMEOUT).await.expect("done");
    assert_eq!(newest.assert_converged_by(Vec::clone).await, [20, 2, 30]);
}

#[tokio::test]
async fn a_store_is_upgraded_once_across_restarts_imports_and_a_recovery() {
    let _guard = common::waiting_guard();
    let disks = Disks::default();
    let mut old = TestCluster::start_with(1, held, disks.opener::<false>()).await;
    let open = move |id| OnDisk::new(Toy::<false, 2>(disks.of(id))).expect("a view");
    let mut new = old.with_version(open.clone());
    new.restart(1).await;
    says(new.propose("newest".into()).await.expect_err("held"), "needs version 2");
    new.node(1).finalize_upgrade(TIMEOUT).await.expect("done");
    new.propose("newest".into()).await.expect("applied");
    compact(&new.node(1)).await;
    says(old.try_restart(1).await.expect_err("too old"), "supports version 2");
    new.restart(1).await;
    new.add().await;
    let expected = ["version 2", "newest"];
    assert_eq!(new.assert_converged_by(|state| state.notes.clone()).await, expected);

    let (status, places) = (new.node(1).status(), Places::new(1));
    drop((old, new));
    let saved = SavedState {
        machine: open(1),
        cluster: status.cluster,
        last: LogId::new(1, 1),
        time_us: 0,
        feature_level: status.feature_level,
    };
    let cluster = places.certs.credentials(1).expect("credentials").cluster();
    saved.found(places.dir(1), &NewCluster::new(cluster, 1)).expect("founded");
    let node = watched(held(config(1)).start(open(9), places.cluster(1)).await.expect("starts"));
    node.wait_until_leading().await.expect("it leads");
    assert_eq!(node.upgrade_status().machine_version, 2);
    assert_eq!(node.state().await.notes, expected);
    node.shutdown().await;
}

#[tokio::test]
async fn a_new_cluster_has_the_newest_version_and_an_older_node_says_why_it_does_not_join() {
    let _guard = common::waiting_guard();
    let places = Places::growing(2, 3);
    let start = async |id| {
        let node = held(config(id)).start(notes::<1, 2>(id), places.cluster(id));
        watched(node.await.expect("starts"))
    };
    let first = start(1).await;
    let early = first.propose(2).await;
    assert_matches!(early, Err(ProposeError::NotLeader(_)));
    let second = start(2).await;
    until("the first entry", || first.applied_index() > 0).await;
    assert_eq!(*first.read(ReadConsistency::AtLeast(1)).await.expect("read").view, [20]);
    let old = RaftNode::new(config(3), notes::<1, 1>(3), places.cluster(3)).await;
    let old = watched(old.expect("it is blank"));
    let advice = || old.status().advice.unwrap_or_default();
    until("the reason", || advice().contains("supports version 2")).await;
    tokio::join!(first.shutdown(), second.shutdown(), old.shutdown());
}

#[tokio::test]
async fn a_panic_in_an_upgrade_is_cured_by_the_right_program_and_not_by_a_skip() {
    let old = TestCluster::start(2, notes::<1, 2>).await;
    let (mut faulty, mut mended) = (old.with_version(notes::<1, 9>), old.with_version(notes::<1, 3>));
    old.assert_converged().await;
    old.node(2).take_snapshot(TIMEOUT).await.expect("taken");
    faulty.restart(2).await;
    mended.restart(1).await;
    let node = faulty.node(2);
    until("the stop", || node.status().stopped_at.is_some()).await;
    says(node.status().failure.expect("a reason"), "a program that can apply");
    mended.restart(2).await;
    assert_eq!(mended.assert_converged_by(Vec::clone).await, [20, 30]);
}

#[tokio::test]
async fn the_adapter_compares_digests_only_between_equal_programs() {
    let old = TestCluster::start_with(3, held, |_| InMemory::new(v1::Queue::default())).await;
    let mut new = old.with_version(|_| InMemory::new(v2::Queue::default()));
    old.node(1).take_snapshot(TIMEOUT).await.expect("taken");
    new.restart(1).await;
    old.propose(v1::Command::Push { job: "a".into() }).await.expect("applied");
    // Digests travel with heartbeats.
    tokio::time::sleep(Duration::from_millis(300)).await;
    new.assert_converged().await;
    assert_ne!(new.node(1).digest().await.1, old.node(2).digest().await.1);
}

#[tokio::test]
async fn a_state_that_differs_is_found_once_writes_pause() {
    let mut cluster = TestCluster::start(3, notes::<1, 1>).await;
    let mut odd = cluster.with_version(|_| Notes::<1, 2> { notes: vec![7], due: None });
    odd.restart(3).await;
    let node = odd.node(3);
    until("the comparison", || node.status().failure.is_some()).await;
    says(node.status().failure.expect("a reason"), "restart it with theirs");
    cluster.restart(3).await;
    cluster.assert_converged().await;
}

#[test]
fn the_conformance_test_runs_the_newest_version() {
    let read = |notes: &Vec<u8>| {
        assert!(notes.starts_with(&[20, 30]));
        notes.clone()
    };
    check_state_machine(Notes::<1, 3>::default, [1, 3], read).expect("it conforms");
}

#[tokio::test]
async fn a_waiting_node_that_is_too_old_is_not_added() {
    let new = TestCluster::start(1, notes::<1, 2>).await;
    let (mut old, leader) = (new.with_version(notes::<1, 1>), new.node(1));
    let mut adding = std::pin::pin!(old.add());
    tokio::select! {
        _ = &mut adding => panic!("it was added"),
        () = until("its hello", || !leader.waiting_nodes().is_empty()) => {}
    }
    let changes = Vec::from_iter(leader.waiting_nodes().pop().map(Change::AddVoter));
    let refused = leader.change_members(changes, Default::default()).await;
    says(refused.expect_err("too old"), "the cluster's version");
}

#[tokio::test]
async fn an_upgrade_cannot_be_skipped() {
    let old = TestCluster::start(1, notes::<1, 1>).await;
    let mut faulty = old.with_version(notes::<1, 9>);
    faulty.restart(1).await;
    let node = faulty.node(1);
    until("the stop", || node.status().stopped_at.is_some()).await;
    let refused = node.skip_entry(node.status().stopped_at.unwrap_or(0)).await;
    says(refused.expect_err("refused"), "is an upgrade");
}

#[tokio::test]
async fn a_stopped_state_machine_keeps_the_way_back_open_and_every_member_names_it() {
    let mut old = TestCluster::start(3, notes::<1, 1>).await;
    old.propose(1).await.expect("applied");
    let mut new = old.with_version(notes::<1, 8>);
    old.assert_converged().await;
    new.restart(3).await;
    for id in [1, 2] {
        // The snapshot spares these two the command.
        old.node(id).take_snapshot(TIMEOUT).await.expect("taken");
        new.restart(id).await;
    }
    let reason = "node 3 has a stopped state machine";
    for id in [1, 2] {
        let named = async {
            loop {
                let refused = new.node(id).finalize_upgrade(Duration::from_millis(200)).await;
                if refused.expect_err("stopped") == UpgradeError::NotReady(reason.into()) {
                    break;
                }
            }
        };
        tokio::time::timeout(TIMEOUT, named).await.expect(reason);
    }
    says(new.node(3).upgrade_status().pending.expect("pending"), reason);
    old.restart(3).await;
    assert_eq!(old.assert_converged_by(Vec::clone).await, [1]);
}

#[tokio::test]
async fn one_snapshot_lets_a_quiet_cluster_drop_its_old_version() {
    let old = TestCluster::start(1, notes::<1, 1>).await;
    let (mut new, mut newest) = (old.with_version(notes::<1, 2>), old.with_version(notes::<2, 2>));
    old.propose(1).await.expect("applied");
    new.restart(1).await;
    let node = new.node(1);
    node.wait_until_leading().await.expect("it leads");
    node.propose(2).await.expect("a sole member has risen by now");
    node.take_snapshot(TIMEOUT).await.expect("taken");
    newest.restart(1).await;
    newest.add().await;
    assert_eq!(newest.assert_converged_by(Vec::clone).await, [1, 20, 2]);
}
