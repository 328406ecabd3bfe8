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
    node.close_session(id, options).await.expect("it is open");
    let closed = session.propose(service("mask-2")).await;
    let closed = closed.expect_err("it is closed");
    assert_eq!(closed.cause, ProposeError::Session(SessionRefusal::Expired));
    assert_eq!(closed.certainty, Certainty::NotApplied);
    assert!(!node.state().await.services.contains_key("mask-2"));
    node.shutdown().await;
}
