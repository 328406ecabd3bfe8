//! Refusals of the client edge that no other test provokes.

use std::time::{Duration, Instant};

use bytes::Bytes;
use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::{certainty, detail};
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{
    Certainty, ChangeMembersRequest, ChangeRefused, Compacted, Consistency, DeadlinePassed, GetStateRequest, Invalid,
    Member, MemberChange, MembershipRequest, Overloaded, ReplicaFailed, Unsupported, WatchRequest, member_change,
};
use conveyor_raft::quic::ClientRole;
use http_body_util::Full;
use tonic::body::Body;
use tonic::codegen::http;
use tonic::{Code, Request, Status};
use tower::ServiceExt;

use crate::common;
use crate::support::dynamic;
use crate::support::failing_nodes;
use crate::support::reflection::Learnt;
use crate::support::{One, certificates, propose, settled, sidecar, single_node};

/// The field that an INVALID_ARGUMENT is about.
fn field(status: &Status) -> String {
    assert_eq!(status.code(), Code::InvalidArgument, "{status:?}");
    let invalid: Invalid = detail(status).expect("detail");
    assert_eq!(invalid.certainty(), Certainty::NotApplied);
    invalid.field
}

/// The same directory under a new node and a new edge.
async fn restarted(one: One) -> One {
    one.edge.shutdown().await;
    one.node.shutdown().await;
    let One { certs, dir, .. } = one;
    let node = single_node(&certs, &dir).await;
    One::over(node, certs, dir, |_| {}).await
}

#[tokio::test]
async fn a_watch_with_invalid_prefixes_is_refused() {
    let one = One::start_with(|options| options.limits.max_watches = 1).await;
    let mut router = one.router(ClientRole::Reader).await;
    for (prefixes, why) in [
        (vec!["sidecars/".to_owned()], "slash"),
        (vec!["/x".to_owned(); 65], "at most 64"),
        (vec![format!("/{}", "x".repeat(4096))], "at most 4096"),
    ] {
        let request = WatchRequest { prefixes, ..WatchRequest::default() };
        let status = router.watch(request).await.expect_err("refused");
        assert_eq!(field(&status), "prefixes");
        assert!(status.message().contains(why), "{status:?}");
    }
    // What was refused took no place; what goes on does.
    for _ in 0..2 {
        let begun = Instant::now();
        let watch = loop {
            match router.watch(WatchRequest::default()).await {
                Ok(watch) => break watch,
                // The one before may not have ended yet.
                Err(status) => assert!(begun.elapsed() < Duration::from_secs(20), "{status:?}"),
            }
            tokio::time::sleep(Duration::from_millis(5)).await;
        };
        let status = router.watch(WatchRequest::default()).await;
        let status = status.expect_err("one too many");
        assert_eq!(status.code(), Code::ResourceExhausted);
        let told: Overloaded = detail(&status).expect("detail");
        assert!(told.budget == "Watches" && told.retry_after_ms > 0);
        drop(watch);
    }
    one.stop().await;
}

#[tokio::test]
async fn a_watch_from_a_compacted_index_is_refused_with_the_oldest() {
    let one = One::start().await;
    for n in 0..5 {
        one.node.propose(sidecar(&format!("s-{n}"))).await.expect("applied");
    }
    let taken = one.node.take_snapshot(Duration::from_secs(20)).await.expect("a snapshot");
    // Started anew, a node has the changes since its newest snapshot only.
    let one = restarted(one).await;
    let mut router = one.router(ClientRole::Writer).await;
    let from = |from| WatchRequest { from: Some(from), ..WatchRequest::default() };
    let status = router.watch(from(1)).await.expect_err("too old");
    assert_eq!(status.code(), Code::OutOfRange);
    let told: Compacted = detail(&status).expect("detail");
    assert!(told.oldest >= taken.index, "{told:?}");
    let refused = router.watch(from(told.oldest - 1)).await.map(drop);
    assert_eq!(refused.expect_err("just too old").code(), Code::OutOfRange);
    router.watch(from(told.oldest)).await.expect("it goes on from there");
    propose(&mut router, RouterCommand::Noop).await.expect("nothing else is wrong");
    one.stop().await;
}

#[tokio::test]
async fn invalid_and_late_state_requests_are_refused() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Reader).await;
    let request =
        |consistency: Consistency, at_least_index| GetStateRequest { at_least_index, consistency: consistency as i32 };
    for other in [Consistency::Local, Consistency::Lease, Consistency::Linearizable] {
        let status = router.get_state(request(other, 1)).await.expect_err("both");
        assert_eq!(field(&status), "at_least_index");
    }
    // The node answers just before the client's own timer, which may win on a busy machine.
    let begun = Instant::now();
    let late = loop {
        let mut never = Request::new(request(Consistency::AtLeastIndex, u64::MAX));
        never.set_timeout(Duration::from_secs(1));
        let late = router.get_state(never).await.expect_err("late");
        if late.code() != Code::Cancelled || begun.elapsed() > Duration::from_secs(30) {
            break late;
        }
    };
    assert_eq!(late.code(), Code::DeadlineExceeded, "{late:?}");
    detail::<DeadlinePassed>(&late).expect("detail");
    assert_eq!(certainty(&late), Certainty::NotApplied);
    one.node.shutdown().await;
    let closed = router.get_state(request(Consistency::Linearizable, 0)).await;
    let closed = closed.expect_err("closed");
    assert_eq!(closed.code(), Code::Unavailable);
    detail::<ReplicaFailed>(&closed).expect("detail");
    one.edge.shutdown().await;
}

fn change(wish: member_change::Change, expected_index: Option<u64>) -> ChangeMembersRequest {
    ChangeMembersRequest { changes: vec![MemberChange { change: Some(wish) }], expected_index }
}

#[tokio::test]
async fn invalid_membership_changes_are_refused_with_the_reason() {
    let one = One::start().await;
    let mut cluster = ClusterClient::new(one.channel(ClientRole::Operator).await);
    let empty = MemberChange { change: None };
    let nameless = member_change::Change::AddVoter(Member::default());
    for wrong in [
        ChangeMembersRequest::default(),
        ChangeMembersRequest { changes: vec![empty], expected_index: None },
        change(member_change::Change::Promote(9), None),
        change(nameless, None),
    ] {
        let status = cluster.change_members(wrong.clone()).await;
        let status = status.expect_err("refused");
        assert_eq!(status.code(), Code::InvalidArgument, "{wrong:?}: {status:?}");
        detail::<Invalid>(&status).expect("detail");
    }
    // Which members these are counts once they are committed.
    settled(&one.node).await;
    let shown = cluster.membership(MembershipRequest {}).await;
    let members = shown.expect("members").into_inner().in_force;
    let member = members.expect("in force").members.remove(0);
    let update = member_change::Change::Update(member);
    let status = cluster.change_members(change(update, Some(999_999))).await;
    let status = status.expect_err("not those that were looked at");
    assert_eq!(status.code(), Code::Aborted, "{status:?}");
    let refused: ChangeRefused = detail(&status).expect("detail");
    assert_eq!(refused.reason, "Changed");
    assert!(refused.configuration_index > 0);
    one.stop().await;
}

/// What becomes of a call of a node that does nothing any more.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Became {
    /// The call needs no driver.
    Answered,
    /// Each command has an outcome that says so.
    ByItem,
    Refused,
}

fn expected(call: &str) -> Became {
    let (service, method) = call.split_once('/').expect("SERVICE/METHOD");
    match (service, method) {
        ("conveyor.raft.v1.Cluster", "Status" | "StatusOfAll" | "Membership") => Became::Answered,
        ("conveyor.raft.v1.Router", "ProposeBatch" | "ProposeStream") => Became::ByItem,
        ("conveyor.raft.v1.Router" | "conveyor.raft.v1.Cluster" | "conveyor.raft.v1.Fleet", _) => Became::Refused,
        _ => Became::Answered,
    }
}

/// Every call of `Router` and `Cluster`, over TLS, of a node that does nothing any more, for which it
/// gives the reason `why`.
async fn refused_by_every_call(caller: &mut Learnt, why: &str) {
    let theirs = |name: &str| {
        let others = ["conveyor.raft.v1.Backup", "conveyor_etl."];
        !others.iter().any(|service| name.starts_with(service))
    };
    for (name, became) in caller.call_those(theirs).await {
        let got = match &became {
            Ok(answer) if format!("{answer:?}").contains("replica_failed") => Became::ByItem,
            Ok(_) => Became::Answered,
            Err(status) => {
                assert_eq!(status.code(), Code::Unavailable, "{name}: {status:?}");
                let told: ReplicaFailed = detail(status).expect(name);
                assert!(told.what_to_do.contains(why), "{name}: {told:?}");
                assert_eq!(certainty(status), Certainty::NotApplied, "{name}");
                Became::Refused
            }
        };
        // A transfer to the node that still counts as leader has nothing to do.
        let leads = got == Became::Answered && name.ends_with("/TransferLeadership");
        assert!(got == expected(name) || leads, "{name}: {became:?}");
    }
}

#[tokio::test]
async fn a_closed_node_refuses_every_call_that_needs_the_driver() {
    let one = One::start().await;
    settled(&one.node).await;
    let mut caller = Learnt::from(one.channel(ClientRole::Operator).await).await;
    // Some calls ask for what others have made.
    caller.call_all().await;
    one.node.shutdown().await;
    refused_by_every_call(&mut caller, "shutting down").await;
    one.edge.shutdown().await;
}

/// Changes of members, transfers and snapshots are refused with the failure as the reason, and not with a shutdown.
#[tokio::test]
async fn a_node_with_a_stopped_state_machine_refuses_every_call_that_needs_it() {
    let (certs, dir) = (certificates(), common::clusters::folder());
    let one = One::start().await;
    settled(&one.node).await;
    let mut caller = Learnt::from(one.channel(ClientRole::Operator).await).await;
    caller.call_all().await;
    one.stop().await;

    let node = failing_nodes::quarantined(&certs, &dir).await;
    let one = One::over(node, certs, dir, |_| {}).await;
    caller.goes_to(one.channel(ClientRole::Operator).await);
    refused_by_every_call(&mut caller, "cannot apply entry").await;
    one.stop().await;
}

#[tokio::test]
async fn a_node_with_a_panicked_driver_refuses_every_call_that_needs_it() {
    let _guard = common::waiting_guard();
    let (certs, dir) = (certificates(), common::clusters::folder());
    let (node, held) = failing_nodes::held_up(&certs, &dir).await;
    let one = One::over(node, certs, dir, |_| {}).await;
    settled(&one.node).await;
    let mut caller = Learnt::from(one.channel(ClientRole::Operator).await).await;
    caller.call_all().await;
    held.break_down(&one.node).await;
    refused_by_every_call(&mut caller, "panicked").await;
    one.stop().await;
}

/// Calls that read the state, each asking for a linearizable one.
fn reads(name: &str) -> bool {
    let method = name.strip_prefix("conveyor.raft.v1.Router/");
    let kinds = ["Get", "List", "Locate", "Partition", "Summary"];
    method.is_some_and(|method| kinds.iter().any(|kind| method.starts_with(kind)))
}

#[tokio::test]
async fn reads_are_refused_while_the_queue_is_full() {
    let _guard = common::waiting_guard();
    let (certs, dir) = (certificates(), common::clusters::folder());
    let (node, held) = failing_nodes::held_up(&certs, &dir).await;
    let one = One::over(node, certs, dir, |_| {}).await;
    settled(&one.node).await;
    let mut caller = Learnt::from(one.channel(ClientRole::Reader).await).await;
    held.hold().await;
    let waiting = failing_nodes::fill_with_reads(&one.node);
    for (name, became) in caller.call_those(reads).await {
        let status = became.expect_err(name);
        assert_eq!(status.code(), Code::ResourceExhausted, "{name}: {status:?}");
        let told: Overloaded = detail(&status).expect(name);
        assert!(told.budget == "Reads" && told.retry_after_ms > 0);
        assert_eq!(certainty(&status), Certainty::NotApplied, "{name}");
    }
    held.let_go();
    drop(waiting);
    // The driver answers what has waited first.
    let begun = Instant::now();
    let newest = conveyor_raft::node::ReadConsistency::Linearizable;
    while one.node.read(newest).await.is_err() {
        assert!(begun.elapsed() < Duration::from_secs(20), "no room again");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    for (name, became) in caller.call_those(reads).await {
        let again = became.map_err(|status| status.code());
        assert!(again.is_ok(), "{name}: {again:?}");
    }
    one.stop().await;
}

#[tokio::test]
async fn malformed_messages_and_unknown_methods_are_refused_with_a_detail() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Operator).await;
    let call = async |path: &str, message: &'static [u8]| {
        let answer = dynamic::call(&channel, path, Bytes::from_static(message)).await;
        answer.expect_err(path)
    };
    for path in [
        "/conveyor.raft.v1.Router/Propose",
        "/conveyor.raft.v1.Router/ProposeStream",
        "/conveyor.raft.v1.Cluster/ChangeMembers",
    ] {
        assert_eq!(field(&call(path, &[0xff; 7]).await), "message");
    }
    for path in ["/conveyor.raft.v1.Router/Forget", "/conveyor.raft.v9.Router/Propose"] {
        let status = call(path, b"").await;
        assert_eq!(status.code(), Code::Unimplemented, "{path}: {status:?}");
        let told: Unsupported = detail(&status).expect("detail");
        assert!(told.feature_level > 0 && !told.what.is_empty());
        assert_eq!(certainty(&status), Certainty::NotApplied);
    }
    one.stop().await;
}

/// The node recognises these errors by tonic's texts, which a new version may change.
#[tokio::test]
async fn a_body_that_is_not_one_message_is_refused_as_not_applied() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;

    // A message begins with a flag for compression and its length.
    let bodies: [(&[u8], &str); 3] = [
        (&[], "Missing request message"),
        (&[0; 10], "More than one request message"),
        (&[2, 0, 0, 0, 0], "invalid compression flag"),
    ];
    for (body, cause) in bodies {
        let request = http::Request::post("/conveyor.raft.v1.Router/Propose")
            .header("content-type", "application/grpc")
            .body(Body::new(Full::new(Bytes::from_static(body))));
        let response = channel.clone().oneshot(request.expect("a request")).await.expect("a response");

        let status = Status::from_header_map(response.headers()).expect("a refusal");
        assert!(status.message().contains(cause), "{cause}: {status:?}");
        assert_eq!(field(&status), "message");
    }
    one.stop().await;
}

#[tokio::test]
async fn a_call_that_could_not_connect_is_not_applied() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    propose(&mut router, RouterCommand::Noop).await.expect("applied");
    one.edge.shutdown().await;
    // The first may still be the one that finds the connection closed.
    let begun = Instant::now();
    let refused = loop {
        let status = propose(&mut router, RouterCommand::Noop).await;
        let status = status.expect_err("no server");
        assert!(status.details().is_empty(), "no node's word: {status:?}");
        if certainty(&status) == Certainty::NotApplied {
            break status;
        }
        assert!(begun.elapsed() < Duration::from_secs(10), "{status:?}");
    };
    assert_eq!(refused.code(), Code::Unavailable, "{refused:?}");
    one.node.shutdown().await;
}
