//! Sessions through the node's handle: a repeated command is applied once.

use std::time::Duration;

use conveyor_raft::testing::TestCluster;
use conveyor_raft::{
    Certainty, InSession, ProposeError, ProposeOptions, RouterCommand, RouterStateMachine, SessionRefusal,
};

use crate::common;
use crate::common::rest::watched;

fn service(id: &str) -> RouterCommand {
    RouterCommand::register_service(id, "transform", "10.0.1.5:8081")
}

#[tokio::test]
async fn a_session_goes_on_after_a_restart_and_repeats_the_first_answer() {
    let _guard = common::waiting_guard();
    let mut cluster = TestCluster::start(1, |_| RouterStateMachine::new()).await;
    let node = watched(cluster.leader().await);
    let plain = node.digest().await;
    let mut session = node.session().await.expect("it leads");
    let first = session.propose(service("mask-0")).await.expect("applied");
    assert!(!first.duplicate);
    assert_ne!(node.digest().await.1, plain.1);
    let id = session.id();
    node.shutdown().await;
    let late = session.propose(service("mask-1")).await;
    let late = late.expect_err("it is shut down");
    assert_eq!((late.seq, late.certainty), (2, Certainty::NotApplied));
    assert_eq!(late.cause, ProposeError::ShuttingDown);

    cluster.restart(1).await;
    let node = watched(cluster.leader().await);
    let again = node.resume_session(id, 1).propose(service("mask-0")).await;
    let again = again.expect("it was applied before");
    assert!(again.duplicate);
    assert_eq!((again.index, again.outcome), (first.index, first.outcome));

    let mut session = node.resume_session(id, late.seq);
    // The longest deadline there is.
    let patient = ProposeOptions { deadline: Some(Duration::MAX), ..ProposeOptions::default() };
    let applied = session.propose_with(service("mask-1"), patient).await;
    applied.expect("applied");
    assert_eq!(node.status_of_all(Duration::MAX).await.len(), 1);
    let options = ProposeOptions::default();
    let old = InSession { session: id, seq: 1, floor: 1 };
    let stale = node.propose_in(old, service("mask-0"), options).await;
    let stale = stale.expect_err("the client has gone on");
    let floor = 2;
    assert_eq!(stale, ProposeError::Session(SessionRefusal::Stale { floor }));
    assert_eq!(stale.certainty(), Certainty::Unknown);
    node.close_session(id, options).await.expect("it is open");
    let closed = session.propose(service("mask-2")).await;
    let closed = closed.expect_err("it is closed");
    assert_eq!(closed.cause, ProposeError::Session(SessionRefusal::Expired));
    assert_eq!(closed.certainty, Certainty::Unknown);
    assert!(!node.state().await.services.contains_key("mask-2"));
    node.shutdown().await;
}

#[tokio::test]
async fn a_resumed_session_denies_no_command_that_was_applied() {
    let _guard = common::waiting_guard();
    let cluster = TestCluster::start(3, |_| RouterStateMachine::new()).await;
    let leader = watched(cluster.leader().await);
    let mut session = leader.session().await.expect("it leads");
    for name in ["mask-0", "mask-1"] {
        session.propose(service(name)).await.expect("applied");
    }

    let cut_off = cluster.node(leader.id() % 3 + 1);
    cluster.isolate(cut_off.id());
    let briefly = ProposeOptions { deadline: Some(Duration::from_millis(30)), forward: false };
    let mut resumed = cut_off.resume_session(session.id(), 1);
    for name in ["mask-0", "mask-1"] {
        let refused = resumed.propose_with(service(name), briefly).await.expect_err("it does not lead");
        assert_eq!((refused.cause.certainty(), refused.certainty), (Certainty::NotApplied, Certainty::Unknown));
    }

    let forward = ProposeOptions { deadline: None, forward: true };
    leader.close_session(session.id(), forward).await.expect("it is open");
    let expired = leader.resume_session(session.id(), 2).propose(service("mask-1")).await.expect_err("it is closed");
    assert_eq!((expired.cause.certainty(), expired.certainty), (Certainty::Unknown, Certainty::Unknown));

    // The handle that opened the session knows that it has never sent this number.
    let new = session.propose(service("mask-2")).await.expect_err("it is closed");
    assert_eq!((new.cause, new.certainty), (SessionRefusal::Expired.into(), Certainty::NotApplied));
}
