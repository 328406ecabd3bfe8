//! Proposals forwarded by followers, through the node's handle and through a client edge.

use std::assert_matches;
use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role};
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{
    CloseSessionRequest, InSession as InSessionMessage, OpenSessionRequest, ProposeBatchRequest, ProposeItem,
    ProposeRequest, ProposeStreamRequest, propose_outcome::Outcome as Item,
};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::router::Outcome;
use conveyor_raft::{Certainty, InSession, ProposeError, ProposeOptions, RouterCommand, SessionRefusal};
use tokio::net::TcpListener;
use tonic::Code;

use crate::common;
use crate::common::three::Three;

const PASS_ON: ProposeOptions = ProposeOptions { deadline: None, forward: true };

fn pipeline(id: &str) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: id.to_owned(), name: String::new(), config: vec![1, 2, 3] }
}

/// Of the same name, and another.
fn taken(id: &str) -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: id.to_owned(), name: String::new(), config: vec![4] }
}

#[tokio::test]
async fn a_follower_forwards_proposals_on_request() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let followers = three.followers().await;
    let leader = three.settle().await;
    for (nth, node) in followers.iter().enumerate() {
        let command = pipeline(&format!("p-{nth}"));
        let response = node.propose_with(command.clone(), PASS_ON).await;
        let response = response.expect("applied");
        assert_matches!(response.outcome, Outcome::Applied(_));
        assert!(!response.duplicate && response.index > 0 && response.time_ms > 0);
        assert_eq!(response.term, leader.current_term());
        let again = node.propose_with(command, PASS_ON).await;
        let again = again.expect("answered");
        assert_matches!(again.outcome, Outcome::Unchanged(_));
        // A refusal by the state machine is a response like any other.
        let other = node.propose_with(taken(&format!("p-{nth}")), PASS_ON);
        let other = other.await.expect("answered");
        assert_matches!(other.outcome, Outcome::Rejected(_));
        let plain = node.propose(pipeline("no")).await.expect_err("not asked to");
        match plain {
            ProposeError::NotLeader(hint) => assert_eq!(hint.node, Some(leader.id())),
            other => panic!("{other}"),
        }
    }
    let status = leader.status();
    for peer in &status.peers {
        let rtt = peer.transport.rtt().expect("it is connected");
        assert!(!rtt.is_zero() && rtt < Duration::from_secs(1), "{rtt:?}");
    }
    let year = 300 * 24 * 60 * 60;
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH);
    let now = now.expect("after 1970").as_secs();
    let names = status.certificates.iter().map(|(name, end)| {
        assert!(*end > now + year, "{name}");
        name.as_str()
    });
    assert_eq!(names.collect::<Vec<_>>(), ["peer", "peer-ca"]);
    let mine = leader.propose_with(pipeline("leader"), PASS_ON).await;
    mine.expect("applied by the leader itself");
    let state = leader.state().await;
    let ids: Vec<_> = state.pipelines.keys().map(String::from).collect();
    assert_eq!(ids, ["leader", "p-0", "p-1"]);
    let invalid = followers[0].propose_with(pipeline(""), PASS_ON).await;
    assert_matches!(invalid, Err(ProposeError::Invalid(_)));
    three.stop().await;
}

#[tokio::test]
async fn a_session_continues_at_any_node() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let followers = three.followers().await;
    let id = followers[0].open_session(PASS_ON).await.expect("opened");
    let mut session = followers[0].resume_session(id, 1);
    let first = session.propose_with(pipeline("a"), PASS_ON).await;
    let first = first.expect("applied");
    assert!(!first.duplicate);
    let at = InSession { session: id, seq: 1, floor: 1 };
    for node in &three.nodes {
        let again = node.propose_in(at, pipeline("a"), PASS_ON).await;
        let again = again.expect("answered");
        assert!(again.duplicate, "at node {}", node.id());
        assert_eq!((again.index, &again.outcome), (first.index, &first.outcome));
    }
    let closed = followers[1].close_session(id, PASS_ON).await;
    closed.expect("closed");
    let over = followers[1].close_session(id, PASS_ON).await;
    let expired = ProposeError::Session(SessionRefusal::Expired);
    assert_eq!(over, Err(expired.clone()));
    let over = session.propose_with(pipeline("b"), PASS_ON).await;
    assert_eq!(over.expect_err("it is over").cause, expired);
    three.stop().await;
}

/// Both followers forward commands while leadership moves repeatedly, and finally the leader stops.
#[tokio::test]
async fn forwarded_commands_are_applied_once_across_leader_changes() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let (mut sure, mut unknown, mut refused) = (BTreeSet::new(), BTreeSet::new(), BTreeSet::new());
    let begun = Instant::now();
    let mut nth = 0;
    let nodes = three.nodes.clone();
    let change = tokio::spawn(async move {
        let leader = || nodes.iter().find(|node| node.is_leader());
        for _ in 0..6 {
            tokio::time::sleep(Duration::from_millis(150)).await;
            if let Some(leader) = leader() {
                // Refused now and then: then it leads on.
                let _ = leader.transfer_leadership(None).await;
            }
        }
        if let Some(leader) = leader() {
            leader.shutdown().await;
        }
        tokio::time::sleep(Duration::from_millis(500)).await;
    });
    while !change.is_finished() || sure.len() <= 100 {
        let batch: Vec<_> = (0..24).map(|of| format!("p-{nth}-{of}")).collect();
        nth += 1;
        // A state has room for 20,000 pipelines, and a fast machine for more rounds than that.
        tokio::time::sleep(Duration::from_millis(4)).await;
        let proposals = batch.iter().zip(three.nodes.iter().cycle()).map(|(id, node)| {
            let options = ProposeOptions { deadline: Some(Duration::from_secs(2)), forward: true };
            let submitted = node.submit(pipeline(id), options);
            async move {
                match submitted {
                    Ok(proposal) => (id, proposal.await),
                    Err(error) => (id, Err(error)),
                }
            }
        });
        let proposals: Vec<_> = proposals.collect();
        for proposal in proposals {
            let (id, result) = proposal.await;
            match result.map(|response| response.outcome) {
                Ok(Outcome::Applied(_)) => sure.insert(id.clone()),
                Ok(other) => panic!("{id} was proposed once, and came to {other:?}"),
                Err(error) if error.certainty() == Certainty::Unknown => unknown.insert(id.clone()),
                Err(_) => refused.insert(id.clone()),
            };
        }
        assert!(begun.elapsed() < Duration::from_secs(60), "it ends");
    }
    change.await.expect("joined");
    let living = common::clusters::leader(&three.nodes).await;
    let last = living.propose(pipeline("last")).await.expect("applied");
    // Each stands in the log once: beside them only the first entry of each term, and the members.
    let most = sure.len() + unknown.len() + 1;
    assert!(last.index <= most as u64 + last.term + 2, "{last:?}");
    let state = living.state().await;
    let applied: BTreeSet<_> = state.pipelines.keys().map(String::from).collect();
    assert!(sure.is_subset(&applied), "all that was acknowledged is there");
    assert!(applied.is_disjoint(&refused), "nothing that was refused is");
    let more = applied.difference(&sure).filter(|id| *id != "last");
    assert!(more.into_iter().all(|id| unknown.contains(id)));
    assert!(sure.len() > 100, "{} {} {}", sure.len(), unknown.len(), refused.len());
    three.stop().await;
}

#[tokio::test]
async fn a_client_call_at_a_follower_is_forwarded_to_the_leader() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let follower = three.followers().await[0];
    let (edge, channel) = three.edge_of(follower, ClientRole::Writer).await;
    let mut router = RouterClient::new(channel);
    let request = |id: &str, forward| ProposeRequest { command: Some(pipeline(id).into()), session: None, forward };
    let refused = router.propose(request("a", false)).await;
    assert_eq!(refused.expect_err("it follows").code(), Code::Unavailable);
    let applied = router.propose(request("a", true)).await.expect("applied");
    let applied = applied.into_inner();
    assert!(applied.index > 0 && applied.term > 0 && !applied.duplicate);
    let other = ProposeRequest { command: Some(taken("a").into()), ..request("a", true) };
    let other = router.propose(other).await;
    assert_eq!(other.expect_err("it exists").code(), Code::AlreadyExists);
    let open = OpenSessionRequest { forward: true };
    let session = router.open_session(open).await.expect("opened");
    let session = session.into_inner().session;
    let at = InSessionMessage { session, seq: 1, floor: 0 };
    let in_session = ProposeRequest { session: Some(at), ..request("b", true) };
    let first = router.propose(in_session.clone()).await.expect("applied");
    let second = router.propose(in_session).await.expect("answered");
    let (first, second) = (first.into_inner(), second.into_inner());
    assert!(!first.duplicate && second.duplicate);
    assert_eq!(first.index, second.index);
    let close = CloseSessionRequest { session, forward: true };
    router.close_session(close).await.expect("closed");
    edge.shutdown().await;
    three.stop().await;
}

fn item(id: u64, command: RouterCommand) -> ProposeItem {
    ProposeItem { id, command: Some(command.into()), forward: true, timeout_ms: 30_000, ..ProposeItem::default() }
}

#[tokio::test]
async fn a_stream_to_a_follower_is_forwarded_in_order_and_once() {
    const ITEMS: u64 = 3000;
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let follower = three.followers().await[0];
    let (edge, channel) = three.edge_of(follower, ClientRole::Writer).await;
    let mut router = RouterClient::new(channel);
    let (send, items) = tokio::sync::mpsc::channel(4);
    let answers = router.propose_stream(tokio_stream::wrappers::ReceiverStream::new(items));
    let mut answers = answers.await.expect("stream").into_inner();
    // Many more than may be on their way, in few messages; all of one sequence.
    let sender = tokio::spawn(async move {
        let all: Vec<_> = (0..ITEMS).map(|id| item(id, pipeline(&format!("p-{id}")))).collect();
        for items in all.chunks(1000) {
            let items = items.to_vec();
            send.send(ProposeStreamRequest { items }).await.expect("open");
        }
        // One that is refused, one behind it, and one that does not mind.
        let apart = ProposeItem { unordered: true, ..item(ITEMS + 2, pipeline("apart")) };
        let items = vec![item(ITEMS, pipeline("")), item(ITEMS + 1, pipeline("behind")), apart];
        send.send(ProposeStreamRequest { items }).await.expect("open");
    });
    let mut indexes = std::collections::BTreeMap::new();
    let mut others = std::collections::BTreeMap::new();
    while let Some(message) = answers.message().await.expect("it ends well") {
        for told in message.outcomes {
            let outcome = told.outcome.and_then(|told| told.outcome).expect("an outcome");
            let before = match outcome {
                Item::Response(response) => indexes.insert(told.id, response.index),
                other => others.insert(told.id, other).map(|_| 0),
            };
            assert!(before.is_none(), "number {} is told twice", told.id);
        }
    }
    sender.await.expect("sent");
    assert_matches!(others.get(&ITEMS), Some(Item::Invalid(_)));
    assert_matches!(others.get(&(ITEMS + 1)), Some(Item::NotAppended(_)));
    assert_eq!(others.len(), 2, "{others:?}");
    assert!(indexes.remove(&(ITEMS + 2)).is_some(), "it does not mind");
    assert_eq!(indexes.len() as u64, ITEMS);
    assert!(indexes.values().is_sorted_by(|one, next| one < next), "in order");
    let state = three.settle().await.state().await;
    assert_eq!(state.pipelines.len() as u64, ITEMS + 1, "each once");
    edge.shutdown().await;
    three.stop().await;
}

#[tokio::test]
async fn batches_and_the_client_work_through_a_follower() {
    let _guard = common::waiting_guard();
    let three = Three::start_with(common::clusters::patient(1)).await;
    let follower = three.followers().await[0];
    let (edge, channel) = three.edge_of(follower, ClientRole::Writer).await;
    let mut router = RouterClient::new(channel);
    let batch = |forward| ProposeBatchRequest {
        commands: ["a", "b", "", "d"].map(|id| pipeline(id).into()).into(),
        session: None,
        forward,
    };
    let refused = router.propose_batch(batch(false)).await.expect("told");
    for told in refused.into_inner().outcomes.into_iter().take(2) {
        let not_here = told.outcome.expect("an outcome");
        assert_matches!(not_here, Item::NotLeader(_) | Item::NotAppended(_));
    }
    let told = router.propose_batch(batch(true)).await.expect("told");
    let told = told.into_inner().outcomes.into_iter();
    let told: Vec<_> = told.filter_map(|told| told.outcome).collect();
    match told.as_slice() {
        [Item::Response(a), Item::Response(b), Item::Invalid(_), Item::NotAppended(_)] => {
            assert!(a.index < b.index);
        }
        other => panic!("{other:?}"),
    }
    edge.shutdown().await;
    let plain = EdgeSecurity::PlainLoopback { role: Role::Writer };
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let edge = EdgeBuilder::new(EdgeOptions::new(plain)).serve(follower.clone(), listener);
    let edge = edge.expect("edge");
    let endpoint = format!("http://{}", edge.address());
    let mut options = ClientOptions::new([&endpoint], None);
    options.forward = true;
    let client = Client::new(options).expect("client");
    client.propose(pipeline("e")).await.expect("passed on");
    let session = client.open_session().await.expect("opened");
    let commands: Vec<_> = (0..100).map(|nth| pipeline(&format!("s-{nth}"))).collect();
    let results = session.propose_batch(commands).await.expect("tried");
    let indexes = results.into_iter().map(|result| result.expect("applied").index);
    assert!(indexes.is_sorted_by(|one, next| one < next));
    session.close().await.expect("closed");
    // The same by the command `propose`; without forwarding no leader is reachable.
    let command = r#"{"CreatePipeline":{"pipeline_id":"cli","name":"","config":""}}"#;
    let run = |more: &'static [&'static str]| {
        let mut run = tokio::process::Command::new(env!("CARGO_BIN_EXE_conveyor-raft"));
        run.args(["propose", "--timeout", "5", "--endpoint", &endpoint]);
        run.args(more).arg(command).kill_on_drop(true);
        run.output()
    };
    let passed = run(&["--forward"]).await.expect("runs");
    assert!(passed.status.success(), "{passed:?}");
    let refused = run(&[]).await.expect("runs");
    assert!(!refused.status.success(), "{refused:?}");
    let state = three.settle().await.state().await;
    assert!(["a", "b", "e", "s-99", "cli"].iter().all(|id| state.pipelines.contains_key(*id)));
    assert_eq!(state.pipelines.len(), 104);
    edge.shutdown().await;
    three.stop().await;
}
