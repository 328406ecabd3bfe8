//! The service `Cluster`: refusals by a follower, a full disk or a slow snapshot, and the status of all nodes.

use std::collections::BTreeMap;
use std::io::Read;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, connect, detail};
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    Certainty, ChangeMembersRequest, ChangeRefused, DeadlinePassed, HandOverRefused, Member, MemberChange,
    MembershipRequest, NotLeader, OutcomeUnknown, Overloaded, ProposeBatchRequest, ProposeItem, ProposeOutcome,
    ProposeRequest, ProposeStreamRequest, Role, StatusOfAllRequest, StatusResponse, TransferLeadershipRequest,
    TriggerSnapshotRequest, member_change::Change, member_status::Answer,
};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::quic::certs::GeneratedCerts;
use conveyor_raft::router::RouterResponse;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::{ApplyContext, CommandError, Frozen, RestoreError};
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{
    Cluster, ProposeOptions, RaftConfig, RaftNode, RouterCommand, RouterState, RouterStateMachine, StateMachine,
};
use tokio::net::TcpListener;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::common;
use crate::common::clusters;
use crate::common::small_disk::SmallDisk;
use crate::common::three::{self, Three, edge_of, told_endpoint};
use crate::support::answer_at;
use crate::support::{One, certificates, identity};

fn change(wish: Change) -> ChangeMembersRequest {
    ChangeMembersRequest { changes: vec![MemberChange { change: Some(wish) }], expected_index: None }
}

/// A node that was never started.
fn stranger() -> Member {
    Member { node_id: 9, incarnation: "09".repeat(16), address: "127.0.0.1:9".to_owned(), ..Member::default() }
}

fn pipeline(nth: usize, bytes: usize) -> RouterCommand {
    RouterCommand::CreatePipeline {
        pipeline_id: format!("pipeline-{nth}"),
        name: String::new(),
        // Incompressible, so that each entry takes its full size on disk.
        config: (0..bytes).map(|at| (at * 31 + nth * 7) as u8 ^ (at >> 8) as u8).collect(),
    }
}

fn names_the_leader(call: &str, status: &Status, leader: &RaftNode) {
    assert_eq!(status.code(), Code::Unavailable, "{call}: {status:?}");
    let told: NotLeader = detail(status).expect(call);
    assert_eq!(told.leader_id, leader.id(), "{call}");
    assert_eq!(told.leader_endpoint, told_endpoint(leader.id()), "{call}");
    assert_eq!(told.term, leader.current_term(), "{call}");
    assert_eq!(told.certainty(), Certainty::NotApplied, "{call}");
    assert!(status.message().contains(&told.leader_endpoint), "{call}");
}

#[tokio::test]
async fn a_follower_forwards_membership_changes_and_answers_transfers_with_the_leader() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(clusters::patient(1)).await;
    let (leader, follower) = (three.settle().await, three.followers().await[0]);
    let (edge, channel) = three.edge_of(follower, ClientRole::Operator).await;
    let mut cluster = ClusterClient::new(channel);
    settled(&mut cluster).await;
    let added = cluster.change_members(change(Change::AddLearner(stranger())));
    let index = added.await.expect("added").into_inner().index;
    for node in [leader, follower] {
        let (at, members) = node.committed_membership().expect("members");
        assert_eq!((at, members.learners.len()), (index, 1));
    }
    let status = cluster.change_members(change(Change::Remove(77))).await;
    assert_eq!(status.expect_err("no member").code(), Code::InvalidArgument);
    for to in [0, follower.id(), leader.id()] {
        let status = cluster.transfer_leadership(TransferLeadershipRequest { to });
        let status = status.await.expect_err("it follows");
        names_the_leader(&format!("transfer to {to}"), &status, leader);
    }
    // Any node can take a snapshot of itself.
    let taken = cluster.trigger_snapshot(TriggerSnapshotRequest {}).await;
    assert!(taken.expect("a snapshot").into_inner().index > 0);
    // Also the node that a change removes learns the result.
    let removed = cluster.change_members(change(Change::Remove(follower.id())));
    let index = removed.await.expect("removed").into_inner().index;
    assert_eq!(leader.committed_membership().expect("members").0, index);
    edge.shutdown().await;
    three.stop().await;
}

/// Two transfers to a node that just stopped: the second is refused, and the first times out.
async fn one_transfer_at_a_time(cluster: &ClusterClient<Channel>, to: u64) {
    let transfer = || {
        let mut cluster = cluster.clone();
        let mut request = Request::new(TransferLeadershipRequest { to });
        // Longer than the leader tries.
        request.set_timeout(Duration::from_secs(30));
        async move { cluster.transfer_leadership(request).await.map(drop) }
    };
    let (one, two) = tokio::join!(transfer(), transfer());
    let mut refusals = [one, two].map(|ended| {
        let status = ended.expect_err("the target is gone");
        assert_eq!(status.code(), Code::Aborted, "{status:?}");
        let refused: HandOverRefused = detail(&status).expect("detail");
        (refused.reason.clone(), refused.certainty())
    });
    refusals.sort();
    let timed_out = ("TimedOut".to_owned(), Certainty::Unknown);
    let under_way = ("UnderWay".to_owned(), Certainty::NotApplied);
    assert_eq!(refusals, [timed_out, under_way]);
}

#[tokio::test]
async fn a_pending_change_or_transfer_blocks_the_next_one() {
    let _guard = common::waiting_guard();
    // Long timeouts: the leader does not notice for seconds that it is alone.
    let patient = RaftConfig {
        election_timeout_min_ms: 5_000,
        election_timeout_max_ms: 6_000,
        heartbeat_interval_ms: 100,
        ..RaftConfig::default()
    };
    let three = Three::start_with(patient).await;
    let leader = three.settle().await;
    let (edge, channel) = three.edge_of(leader, ClientRole::Operator).await;
    let mut cluster = ClusterClient::new(channel);
    settled(&mut cluster).await;
    let followers = three.followers().await;
    let other = followers[0].id();
    followers[0].shutdown().await;
    one_transfer_at_a_time(&cluster, other).await;
    assert!(leader.is_leader(), "it leads on");
    followers[1].shutdown().await;
    // The first of two changes stays pending, since no other node is there to commit it.
    let begun = |wish, timeout| {
        let mut cluster = cluster.clone();
        let mut request = Request::new(change(wish));
        request.set_timeout(timeout);
        tokio::spawn(async move { answer_at(timeout, cluster.change_members(request)).await.map(drop) })
    };
    let first = begun(Change::AddLearner(stranger()), Duration::from_secs(2));
    let at = Instant::now();
    while leader.membership() == leader.committed_membership() {
        assert!(at.elapsed() < Duration::from_secs(10), "it is in force at once");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let status = begun(Change::Demote(other), Duration::from_secs(2)).await;
    let status = status.expect("joined").expect_err("one at a time");
    assert_eq!(status.code(), Code::Unavailable, "{status:?}");
    let refused: ChangeRefused = detail(&status).expect("detail");
    assert_eq!(refused.reason, "Busy");
    assert_eq!(refused.certainty(), Certainty::NotApplied);
    assert!(status.message().contains("try again"), "{status:?}");
    let late = first.await.expect("joined").expect_err("it cannot end");
    assert_eq!(late.code(), Code::DeadlineExceeded, "{late:?}");
    let unknown: OutcomeUnknown = detail(&late).expect("detail");
    assert_eq!(unknown.certainty(), Certainty::Unknown);
    edge.shutdown().await;
    leader.shutdown().await;
}

/// Which members these are counts once they are committed.
async fn settled(cluster: &mut ClusterClient<Channel>) -> (u64, Member) {
    let begun = Instant::now();
    loop {
        let shown = cluster.membership(MembershipRequest {}).await;
        let shown = shown.expect("members").into_inner();
        if let (Some(now), Some(committed)) = (&shown.in_force, &shown.committed)
            && now == committed
        {
            return (now.index, now.members[0].clone());
        }
        assert!(begun.elapsed() < Duration::from_secs(20), "{shown:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn single_on(data: &Path, certs: &GeneratedCerts, snapshots: SnapshotOptions) -> RaftNode {
    let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
    let credentials = certs.credentials(1).expect("node 1");
    let node = RaftNode::builder(clusters::patient(1))
        .log(log)
        .snapshots(snapshots)
        .start(RouterStateMachine::new(), Cluster::single(data.join("log"), credentials))
        .await
        .map(common::rest::watched)
        .expect("node");
    let begun = Instant::now();
    while !node.is_leader() || node.applied().id.term == 0 {
        assert!(begun.elapsed() < Duration::from_secs(20), "no leader");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    node
}

async fn operator_of(node: &RaftNode, certs: &GeneratedCerts) -> (Edge, ClusterClient<Channel>) {
    let server = identity(certs, &certs.nodes[0].edge);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let options = EdgeOptions::new(EdgeSecurity::Tls(server));
    let edge = EdgeBuilder::new(options).serve(node.clone(), listener).expect("edge");
    let channel = channel_to(&edge, certs).await;
    (edge, ClusterClient::new(channel))
}

async fn channel_to(edge: &Edge, certs: &GeneratedCerts) -> Channel {
    let operator = identity(certs, &certs.operator);
    let endpoint = format!("https://{}", edge.address());
    connect(&endpoint, Some(&operator)).await.expect("channel")
}

#[tokio::test]
async fn a_slow_snapshot_ends_the_call_at_its_deadline() {
    let _guard = common::waiting_guard();
    let (dir, certs) = (tempfile::tempdir().expect("a folder"), certificates());
    // Ten MiB at one MiB a second.
    let slow = SnapshotOptions { write_bytes_per_second: 1 << 20, ..SnapshotOptions::default() };
    let node = single_on(dir.path(), &certs, slow).await;
    for nth in 0..10 {
        let proposed = node.propose(pipeline(nth, 1 << 20)).await;
        proposed.expect("applied");
    }
    let (edge, mut cluster) = operator_of(&node, &certs).await;
    let begun = Instant::now();
    let mut request = Request::new(TriggerSnapshotRequest {});
    request.set_timeout(Duration::from_secs(2));
    let status = answer_at(Duration::from_secs(2), cluster.trigger_snapshot(request)).await;
    let status = status.expect_err("it takes ten seconds");
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
    let told: DeadlinePassed = detail(&status).expect("detail");
    assert_eq!(told.certainty(), Certainty::Unknown);
    assert!(told.why.contains("it may still be"), "{status:?}");
    assert!(begun.elapsed() < Duration::from_secs(8), "by its deadline");
    // The snapshot was not given up: it is there a while later, and the next call is told so.
    let mut request = Request::new(TriggerSnapshotRequest {});
    request.set_timeout(Duration::from_secs(50));
    let taken = cluster.trigger_snapshot(request).await;
    assert!(taken.expect("a snapshot").into_inner().index >= 10);
    edge.shutdown().await;
    node.shutdown().await;
}

/// Proposes until the disk takes no more.
async fn fill(node: &RaftNode) {
    let options = ProposeOptions {
        // A shorter one passes on a busy machine before the disk is full.
        deadline: Some(Duration::from_secs(5)),
        ..ProposeOptions::default()
    };
    let mut full = false;
    for nth in 0..2_000 {
        if node.propose_with(pipeline(nth, 40_000), options).await.is_err() {
            full = true;
            break;
        }
    }
    assert!(full, "16 MiB are full some day");
}

#[tokio::test]
async fn membership_changes_are_refused_while_the_disk_is_full() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let _guard = common::waiting_guard();
    let (disk, certs) = (disk.expect("mounted"), certificates());
    let node = single_on(disk.path(), &certs, SnapshotOptions::default()).await;
    let (edge, mut cluster) = operator_of(&node, &certs).await;
    let (_, me) = settled(&mut cluster).await;
    fill(&node).await;
    // What is kept free for changes is used up by them.
    let mut change_me = async |nth: usize| {
        let moved = Member { client_endpoint: format!("https://{nth}.{}.example:1", "x".repeat(400)), ..me.clone() };
        cluster.change_members(change(Change::Update(moved))).await
    };
    let mut refused = None;
    for nth in 0..500 {
        if let Err(status) = change_me(nth).await {
            refused = Some(status);
            break;
        }
    }
    let status = refused.expect("no room is left some day");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    let told: Overloaded = detail(&status).expect("detail");
    assert_eq!(told.budget, "MemberChange");
    assert!(told.retry_after_ms > 0);
    assert_eq!(told.certainty(), Certainty::NotApplied);
    disk.grow();
    let begun = Instant::now();
    while let Err(status) = change_me(501).await {
        assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
        assert!(begun.elapsed() < Duration::from_secs(30), "there is room");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    edge.shutdown().await;
    node.shutdown().await;
}

/// What Propose, ProposeBatch and ProposeStream say of a command for which the log needs more room.
async fn propose_by_each(channel: &Channel, nth: usize) -> [Result<(), Refusal>; 3] {
    let mut router = RouterClient::new(channel.clone());
    let command = || Some(pipeline(nth, 40_000).into());
    let alone = ProposeRequest { command: command(), ..ProposeRequest::default() };
    let alone = router.propose(alone).await.map(drop);
    let batch = ProposeBatchRequest { commands: command().into_iter().collect(), ..ProposeBatchRequest::default() };
    let batch = router.propose_batch(batch).await.expect("an outcome");
    let item = ProposeItem { command: command(), timeout_ms: 500, ..ProposeItem::default() };
    let stream = tokio_stream::once(ProposeStreamRequest { items: vec![item] });
    let stream = router.propose_stream(stream).await.expect("a stream");
    let told = stream.into_inner().message().await.expect("it goes on");
    let mut told = told.expect("an answer").outcomes;
    [
        alone.map_err(|status| Refusal::Call(Box::new(status))),
        outcome(batch.into_inner().outcomes.pop()),
        outcome(told.pop().and_then(|item| item.outcome)),
    ]
}

#[derive(Debug)]
enum Refusal {
    Call(Box<Status>),
    Item(Box<Outcome>),
}

fn outcome(told: Option<ProposeOutcome>) -> Result<(), Refusal> {
    match told.and_then(|told| told.outcome).expect("an outcome") {
        // There is one of that name, from the call before it.
        Outcome::Response(_) | Outcome::Rejected(_) => Ok(()),
        refused => Err(Refusal::Item(Box::new(refused))),
    }
}

impl Refusal {
    /// What it says, if it is that there is no room.
    fn overload(&self) -> Option<Overloaded> {
        match self {
            Self::Call(status) if status.code() == Code::ResourceExhausted => detail(status),
            Self::Item(outcome) => match &**outcome {
                Outcome::Overloaded(it) => Some(it.clone()),
                _ => None,
            },
            Self::Call(_) => None,
        }
    }
}

#[tokio::test]
async fn proposals_of_every_kind_are_refused_while_the_disk_is_full() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let _guard = common::waiting_guard();
    let (disk, certs) = (disk.expect("mounted"), certificates());
    let node = single_on(disk.path(), &certs, SnapshotOptions::default()).await;
    let (edge, _) = operator_of(&node, &certs).await;
    let channel = channel_to(&edge, &certs).await;
    fill(&node).await;
    let begun = Instant::now();
    while !node.status().disk_full {
        assert!(begun.elapsed() < Duration::from_secs(30), "it says so");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    for refused in propose_by_each(&channel, 3_000).await {
        let refused = refused.expect_err("no room");
        let told = refused.overload();
        let told = told.unwrap_or_else(|| panic!("{refused:?}"));
        assert_eq!(told.budget, "Disk");
        assert_eq!(told.certainty(), Certainty::NotApplied);
        assert!(told.retry_after_ms > 0);
    }
    disk.grow();
    let begun = Instant::now();
    for nth in 4_000.. {
        if propose_by_each(&channel, nth).await.iter().all(Result::is_ok) {
            break;
        }
        assert!(begun.elapsed() < Duration::from_secs(30), "there is room");
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    edge.shutdown().await;
    node.shutdown().await;
}

/// The router's state machine, which hangs at the next command while it is told to.
struct Hanging {
    inner: RouterStateMachine,
    hangs: Arc<AtomicBool>,
}

impl StateMachine for Hanging {
    type Command = RouterCommand;
    type Response = RouterResponse;
    type View = RouterState;

    fn encode(command: &RouterCommand, out: &mut Vec<u8>) -> Result<(), CommandError> {
        RouterStateMachine::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<RouterCommand, CommandError> {
        RouterStateMachine::decode(payload)
    }

    fn apply(&mut self, context: &ApplyContext, command: RouterCommand) -> RouterResponse {
        while self.hangs.load(Ordering::Relaxed) {
            std::thread::sleep(Duration::from_millis(1));
        }
        self.inner.apply(context, command)
    }

    fn begin_term(&mut self, context: &ApplyContext) {
        self.inner.begin_term(context);
    }

    fn view(&self) -> Arc<RouterState> {
        self.inner.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.inner.freeze()
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        self.inner.restore(reader)
    }

    fn digest(&self) -> u128 {
        self.inner.digest()
    }
}

/// Three nodes, the third with a state machine that can be made to hang, and a reader of the first one's edge.
struct Mixed {
    nodes: [RaftNode; 2],
    third: RaftNode<Hanging>,
    hangs: Arc<AtomicBool>,
    edge: Edge,
    cluster: ClusterClient<Channel>,
    _places: clusters::Places,
}

impl Mixed {
    async fn start() -> Self {
        let places = clusters::Places::new(3);
        let start = async |id| {
            let cluster = three::cluster(&places, id);
            let node = RaftNode::new(clusters::patient(id), RouterStateMachine::new(), cluster).await;
            common::rest::watched(node.expect("starts"))
        };
        let nodes = [start(1).await, start(2).await];
        let hangs = Arc::new(AtomicBool::new(false));
        let machine = Hanging { inner: RouterStateMachine::new(), hangs: Arc::clone(&hangs) };
        let third = RaftNode::new(clusters::patient(3), machine, three::cluster(&places, 3)).await;
        let (edge, channel) = edge_of(&places.certs, &nodes[0], ClientRole::Reader).await;
        Self {
            nodes,
            third: common::rest::watched(third.expect("starts")),
            hangs,
            edge,
            cluster: ClusterClient::new(channel),
            _places: places,
        }
    }

    /// The status of all nodes by the first one, which waits a second at most for each.
    async fn all(&mut self) -> BTreeMap<u64, Result<StatusResponse, String>> {
        let mut request = Request::new(StatusOfAllRequest {});
        // Without one, the call would end after 5 s by itself.
        request.set_timeout(Duration::from_secs(30));
        let begun = Instant::now();
        let answer = self.cluster.status_of_all(request).await;
        let nodes = answer.expect("an answer").into_inner().nodes;
        let took = begun.elapsed();
        assert!(took < Duration::from_secs(10), "{took:?}");
        let nodes = nodes.into_iter().map(|node| match node.answer {
            Some(Answer::Status(status)) => (node.node_id, Ok(status)),
            Some(Answer::Unreachable(why)) => (node.node_id, Err(why)),
            None => panic!("{node:?}"),
        });
        nodes.collect()
    }

    /// The same once these nodes have answered in time, which a busy machine may prevent.
    async fn all_with(&mut self, nodes: &[u64]) -> BTreeMap<u64, Result<StatusResponse, String>> {
        let begun = Instant::now();
        loop {
            let told = self.all().await;
            if nodes.iter().all(|node| told[node].is_ok()) {
                return told;
            }
            assert!(begun.elapsed() < Duration::from_secs(30), "{told:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Which of the first two leads, once all say so.
    async fn leader(&mut self) -> RaftNode {
        let begun = Instant::now();
        loop {
            let told = self.all().await;
            let all: Vec<_> = told.values().flatten().collect();
            let leads = |status: &&&StatusResponse| status.role() == Role::Leader;
            let leader = all.iter().find(leads).map_or(0, |status| status.node_id);
            let agree = all.iter().all(|status| status.leader_id == leader);
            match leader {
                1 | 2 if agree && all.len() == 3 => return self.nodes[leader as usize - 1].clone(),
                // It may be too early for a transfer.
                3 => drop(self.third.transfer_leadership(None).await),
                _ => {}
            }
            assert!(begun.elapsed() < Duration::from_secs(20), "{told:?}");
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }
}

#[tokio::test]
async fn status_of_all_includes_a_hanging_and_a_stopped_node() {
    let _guard = common::waiting_guard();
    let mut mixed = Mixed::start().await;
    let leader = mixed.leader().await;

    // No reader has seen the last state of the third node when it hangs, so a read of it blocks.
    let unseen = leader.propose(pipeline(2, 1)).await.expect("applied").index;
    let begun = Instant::now();
    while mixed.third.status().applied_index < unseen {
        assert!(begun.elapsed() < Duration::from_secs(20), "it applies");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    mixed.hangs.store(true, Ordering::Relaxed);
    let response = leader.propose(pipeline(1, 1)).await;
    let index = response.expect("applied where nothing hangs").index;
    let begun = Instant::now();
    while mixed.third.status().commit_index < index {
        assert!(begun.elapsed() < Duration::from_secs(20), "it hears of it");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    // Committed, and soon in the state machine's hands.
    tokio::time::sleep(Duration::from_millis(100)).await;
    let told = mixed.all_with(&[3]).await;
    let status = told[&3].as_ref().expect("it hangs, and answers");
    assert!(status.applied_index < index, "{status:?}");
    assert!(status.commit_index >= index, "{status:?}");
    mixed.hangs.store(false, Ordering::Relaxed);

    mixed.nodes[1].shutdown().await;
    let told = mixed.all_with(&[1, 3]).await;
    let why = told[&2].as_ref().expect_err("it is gone");
    assert!(why.contains("connection") || why.contains("in time"), "{why}");
    mixed.edge.shutdown().await;
    mixed.nodes[0].shutdown().await;
    mixed.third.shutdown().await;
}

#[tokio::test]
async fn status_of_all_is_rate_limited() {
    let one = One::start().await;
    let cluster = ClusterClient::new(one.channel(ClientRole::Reader).await);
    let mut asked = tokio::task::JoinSet::new();
    for _ in 0..100 {
        let mut cluster = cluster.clone();
        asked.spawn(async move { cluster.status_of_all(StatusOfAllRequest {}).await });
    }
    let answers = asked.join_all().await;
    let (answered, refused): (Vec<_>, Vec<_>) = answers.into_iter().partition(Result::is_ok);
    assert!(answered.len() >= 32, "{}", answered.len());
    let status = refused.into_iter().find_map(Result::err);
    let status = status.expect("100 at once are too many");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    let told: Overloaded = detail(&status).expect("detail");
    assert!(told.retry_after_ms > 0);
    one.stop().await;
}
