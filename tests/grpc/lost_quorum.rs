//! Outcomes of calls whose leader loses its majority: unknown, not appended, or refused as overload.

use std::time::{Duration, Instant};

use conveyor_raft::grpc::{certainty, detail};
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    Certainty, ChangeMembersRequest, CloseSessionRequest, DeadlinePassed, KeepAliveRequest, Member, MemberChange,
    MembershipRequest, NotAppended, NotLeader, OpenSessionRequest, OutcomeUnknown, Overloaded, ProposeBatchRequest,
    ProposeItem, ProposeRequest, ProposeStreamRequest, TransferLeadershipRequest, member_change::Change,
};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{RaftConfig, RaftNode, RouterCommand};
use prost::Message;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::common;
use crate::common::three::{Three, told_endpoint};
use crate::support::answer_at;

/// Longer than a leader takes to see that it is alone.
const LONG: Duration = Duration::from_secs(40);
const SHORT: Duration = Duration::from_millis(500);
/// As large as a command may be, nearly.
const LARGE: usize = 1 << 20;

/// Long timeouts: the leader does not notice for seconds that it is alone, and its timers do nothing for a
/// second and a half. Calls must end in time all the same.
async fn patient() -> Three {
    let patient = RaftConfig {
        election_timeout_min_ms: 5_000,
        election_timeout_max_ms: 6_000,
        heartbeat_interval_ms: 1_500,
        ..RaftConfig::default()
    };
    Three::start_with(patient).await
}

fn pipeline(id: &str, bytes: usize) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: id.to_owned(), name: String::new(), config: vec![b'x'; bytes] }
}

/// A request that the caller waits for during the given time.
fn within<T>(timeout: Duration, message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

async fn propose(channel: &Channel, timeout: Duration, command: RouterCommand) -> Result<(), Status> {
    let message = ProposeRequest { command: Some(command.into()), ..ProposeRequest::default() };
    let mut router = RouterClient::new(channel.clone());
    router.propose(within(timeout, message)).await.map(drop)
}

async fn batch(channel: &Channel, timeout: Duration, commands: &[RouterCommand]) -> Vec<Outcome> {
    let message = ProposeBatchRequest {
        commands: commands.iter().cloned().map(Into::into).collect(),
        ..ProposeBatchRequest::default()
    };
    let mut router = RouterClient::new(channel.clone());
    let answer = router.propose_batch(within(timeout, message)).await;
    let outcomes = answer.expect("an outcome each").into_inner().outcomes;
    let outcomes = outcomes.into_iter().filter_map(|told| told.outcome);
    outcomes.collect()
}

/// What becomes of the only item of a stream.
async fn item(channel: &Channel, timeout: Duration, command: RouterCommand) -> Outcome {
    let item = ProposeItem {
        id: 7,
        command: Some(command.into()),
        timeout_ms: timeout.as_millis() as u32,
        ..ProposeItem::default()
    };
    let request = tokio_stream::once(ProposeStreamRequest { items: vec![item] });
    let mut router = RouterClient::new(channel.clone());
    let answers = router.propose_stream(request).await.expect("a stream");
    let told = answers.into_inner().message().await.expect("it goes on");
    let mut outcomes = told.expect("an answer").outcomes;
    assert_eq!(outcomes.len(), 1);
    let told = outcomes.remove(0);
    assert_eq!(told.id, 7);
    told.outcome.and_then(|told| told.outcome).expect("an outcome")
}

async fn change_members(channel: &Channel, timeout: Duration) -> Result<(), Status> {
    let stranger =
        Member { node_id: 9, incarnation: "09".repeat(16), address: "127.0.0.1:9".to_owned(), ..Member::default() };
    let wish = MemberChange { change: Some(Change::AddLearner(stranger)) };
    let message = ChangeMembersRequest { changes: vec![wish], expected_index: None };
    let mut cluster = ClusterClient::new(channel.clone());
    let changed = cluster.change_members(within(timeout, message)).await;
    changed.map(drop)
}

/// Waits until the members are changed no more, which they are at first: each says where it is found.
async fn settled(channel: &Channel) {
    let mut cluster = ClusterClient::new(channel.clone());
    let begun = Instant::now();
    loop {
        let shown = cluster.membership(MembershipRequest {}).await;
        let shown = shown.expect("members").into_inner();
        if shown.in_force.is_some() && shown.in_force == shown.committed {
            return;
        }
        assert!(begun.elapsed() < Duration::from_secs(20), "{shown:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn alone(three: &Three) {
    for follower in three.followers().await {
        follower.shutdown().await;
    }
}

fn unknown_at(status: &Status, code: Code) -> OutcomeUnknown {
    assert_eq!(status.code(), code, "{status:?}");
    let unknown: OutcomeUnknown = detail(status).expect("detail");
    assert_eq!(unknown.certainty(), Certainty::Unknown);
    unknown
}

#[tokio::test]
async fn commands_appended_before_the_majority_is_lost_have_an_unknown_outcome() {
    let _guard = common::waiting_guard();
    let three = patient().await;
    let leader = three.settle().await;
    let (edge, channel) = three.edge_of(leader, ClientRole::Operator).await;
    settled(&channel).await;
    alone(&three).await;

    let late = answer_at(SHORT, propose(&channel, SHORT, pipeline("late", 1))).await;
    let late = late.expect_err("never committed");
    let at = unknown_at(&late, Code::DeadlineExceeded);
    assert!(at.index > 0 && at.term == leader.current_term(), "{at:?}");
    assert!(late.message().contains("the deadline passed"), "{late:?}");

    // The calls that wait for longer learn that the node leads no more.
    let two = [pipeline("b", 1), pipeline("c", 1)];
    let (alone, both, streamed, members) = tokio::join!(
        propose(&channel, LONG, pipeline("a", 1)),
        batch(&channel, LONG, &two),
        item(&channel, LONG, pipeline("d", 1)),
        change_members(&channel, LONG),
    );
    let alone = alone.expect_err("never committed");
    assert!(unknown_at(&alone, Code::Unknown).index > at.index);
    assert!(alone.message().contains("leadership was lost"), "{alone:?}");
    assert_eq!(both.len(), 2);
    for outcome in both.iter().chain([&streamed]) {
        match outcome {
            Outcome::Unknown(it) => {
                assert!(it.index > at.index && it.certainty() == Certainty::Unknown);
            }
            other => panic!("{other:?}"),
        }
    }
    let members = members.expect_err("never committed");
    unknown_at(&members, Code::Unknown);
    assert!(members.message().contains("look at the members"));

    // From then on the node refuses commands without naming a leader.
    let refused = propose(&channel, SHORT, pipeline("e", 1)).await;
    let refused = refused.expect_err("it leads no more");
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    let told: NotLeader = detail(&refused).expect("detail");
    assert_eq!((told.leader_id, told.certainty()), (0, Certainty::NotApplied));
    assert!(refused.message().contains("try again in a moment"));
    edge.shutdown().await;
    leader.shutdown().await;
}

/// Proposals and `TransferLeadership` are answered before the client's own timer ends the call, so that it learns the
/// outcome.
#[tokio::test]
async fn proposals_during_a_transfer_end_at_their_deadline_as_not_appended() {
    let _guard = common::waiting_guard();
    let three = patient().await;
    let leader = three.settle().await;
    let (edge, channel) = three.edge_of(leader, ClientRole::Operator).await;
    let to = three.followers().await[0].id();
    alone(&three).await;
    let mut cluster = ClusterClient::new(channel.clone());
    let transferring = tokio::spawn(async move {
        let begun = Instant::now();
        let to = within(Duration::from_secs(2), TransferLeadershipRequest { to });
        let ended = answer_at(Duration::from_secs(2), cluster.transfer_leadership(to)).await.map(drop);
        (ended, begun.elapsed())
    });
    // The transfer begins in a moment; commands before it are appended and end with an unknown outcome.
    let begun = Instant::now();
    let (status, told) = loop {
        let status = answer_at(SHORT, propose(&channel, SHORT, pipeline("a", 1))).await;
        let status = status.expect_err("never committed");
        assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
        if let Some(told) = detail::<NotAppended>(&status) {
            break (status, told);
        }
        assert!(begun.elapsed() < Duration::from_secs(5), "{status:?}");
    };
    assert_eq!(told.certainty(), Certainty::NotApplied, "{status:?}");
    assert_eq!(told.why, status.message());
    // The transfer would go on for an election timeout; the caller is told when its own time is over.
    let (ended, took) = transferring.await.expect("joined");
    let status = ended.expect_err("it is away");
    assert_eq!(status.code(), Code::DeadlineExceeded, "{status:?}");
    detail::<DeadlinePassed>(&status).expect("detail");
    assert_eq!(certainty(&status), Certainty::Unknown);
    assert!(took < Duration::from_secs(4), "{took:?}");
    edge.shutdown().await;
    leader.shutdown().await;
}

/// Proposes entries of 1 MiB that are never committed, until one more exceeds the budget of 64 MiB.
async fn fill(leader: &RaftNode) {
    let full = leader.status().last.index + 63;
    let begun = Instant::now();
    // What finds no room in the log for the moment is refused too, so there are more tries than that.
    for nth in 0.. {
        if leader.status().last.index >= full {
            return;
        }
        let (leader, id) = (leader.clone(), format!("fill-{nth}"));
        tokio::spawn(async move { leader.propose(pipeline(&id, LARGE)).await });
        assert!(begun.elapsed() < Duration::from_secs(4), "it is full soon");
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

/// `google.rpc.Status` and two of its details, as far as they are looked at here.
#[derive(Clone, PartialEq, Message)]
struct RpcStatus {
    #[prost(message, repeated, tag = "3")]
    details: Vec<Any>,
}

#[derive(Clone, PartialEq, Message)]
struct Any {
    #[prost(string, tag = "1")]
    type_url: String,
    #[prost(bytes = "vec", tag = "2")]
    value: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct RetryInfo {
    #[prost(message, optional, tag = "1")]
    delay: Option<Delay>,
}

#[derive(Clone, PartialEq, Message)]
struct Delay {
    #[prost(int64, tag = "1")]
    seconds: i64,
    #[prost(int32, tag = "2")]
    nanos: i32,
}

/// When to try again, as clients read it that know nothing of this crate.
fn retry_after(status: &Status) -> Duration {
    let whole = RpcStatus::decode(status.details()).expect("details");
    let mut of_kind = whole.details.iter();
    let retry = of_kind.find(|detail| detail.type_url == "type.googleapis.com/google.rpc.RetryInfo");
    let retry = RetryInfo::decode(&*retry.expect("RetryInfo").value).expect("RetryInfo");
    let delay = retry.delay.expect("a delay");
    Duration::from_secs(delay.seconds as u64) + Duration::from_nanos(delay.nanos as u64)
}

fn is_overload(outcome: &Outcome) -> bool {
    match outcome {
        Outcome::Overloaded(it) => {
            it.certainty() == Certainty::NotApplied && it.retry_after_ms > 0 && !it.budget.is_empty()
        }
        _ => false,
    }
}

#[tokio::test]
async fn an_overloaded_leader_refuses_every_call_with_a_retry_delay() {
    let _guard = common::waiting_guard();
    let three = patient().await;
    let leader = three.settle().await;
    let (edge, channel) = three.edge_of(leader, ClientRole::Writer).await;
    alone(&three).await;
    fill(leader).await;

    let status = propose(&channel, LONG, pipeline("a", LARGE)).await;
    let status = status.expect_err("no room");
    assert_eq!(status.code(), Code::ResourceExhausted, "{status:?}");
    let told: Overloaded = detail(&status).expect("detail");
    assert_eq!(told.certainty(), Certainty::NotApplied);
    assert!(told.budget == "Uncommitted", "{told:?}");
    let again = Duration::from_millis(told.retry_after_ms);
    assert!(!again.is_zero() && retry_after(&status) == again);

    let two = [pipeline("b", LARGE), pipeline("c", 1)];
    let outcomes = batch(&channel, LONG, &two).await;
    assert!(is_overload(&outcomes[0]), "{outcomes:?}");
    // The second command would fit, and is not to overtake; or it came with the first, and was refused with it.
    let behind = &outcomes[1];
    assert!(matches!(behind, Outcome::NotAppended(_)) || is_overload(behind), "{outcomes:?}");
    let outcome = item(&channel, LONG, pipeline("d", LARGE)).await;
    assert!(is_overload(&outcome), "{outcome:?}");
    edge.shutdown().await;
    leader.shutdown().await;
}

#[tokio::test]
async fn a_follower_answers_proposals_and_session_calls_with_the_leader() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let (leader, follower) = (three.settle().await, three.followers().await[0]);
    let (edge, channel) = three.edge_of(follower, ClientRole::Writer).await;
    let mut router = RouterClient::new(channel.clone());
    let opened = router.open_session(OpenSessionRequest::default()).await;
    let kept = router.keep_alive(KeepAliveRequest { session: 1, forward: false });
    let kept = kept.await;
    let closed = router.close_session(CloseSessionRequest { session: 1, forward: false });
    let closed = closed.await;
    for (call, ended) in [
        ("Propose", propose(&channel, LONG, pipeline("a", 1)).await),
        ("OpenSession", opened.map(drop)),
        ("KeepAlive", kept.map(drop)),
        ("CloseSession", closed.map(drop)),
    ] {
        let status = ended.expect_err("it follows");
        assert_eq!(status.code(), Code::Unavailable, "{call}: {status:?}");
        let told: NotLeader = detail(&status).expect(call);
        assert_eq!(told.leader_id, leader.id(), "{call}");
        assert_eq!(told.leader_endpoint, told_endpoint(leader.id()), "{call}");
        assert_eq!(certainty(&status), Certainty::NotApplied, "{call}");
        // The same for clients that decode no details.
        let trailer = |key| status.metadata().get(key)?.to_str().ok().map(str::to_owned);
        let id = trailer("conveyor-raft-leader-id");
        assert_eq!(id, Some(leader.id().to_string()), "{call}");
        let endpoint = trailer("conveyor-raft-leader-endpoint");
        assert_eq!(endpoint, Some(told_endpoint(leader.id())), "{call}");
    }
    let mut outcomes = batch(&channel, LONG, &[pipeline("b", 1), pipeline("c", 1)]).await;
    assert_eq!(outcomes.len(), 2);
    outcomes.push(item(&channel, LONG, pipeline("d", 1)).await);
    // The one behind the first of a batch is refused because of that.
    for (nth, outcome) in outcomes.iter().enumerate() {
        match outcome {
            Outcome::NotLeader(told) => {
                assert_eq!(told.leader_endpoint, told_endpoint(leader.id()));
                assert_eq!(told.certainty(), Certainty::NotApplied);
            }
            Outcome::NotAppended(told) => {
                assert_eq!((nth, told.certainty()), (1, Certainty::NotApplied));
            }
            other => panic!("{other:?}"),
        }
    }
    edge.shutdown().await;
    three.stop().await;
}
