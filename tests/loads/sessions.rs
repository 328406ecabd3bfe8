//! As many sessions as a cluster takes.

use std::time::Duration;

use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::config::limits;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::{OpenSessionRequest, Overloaded};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{ProposeOptions, RouterCommand};
use tokio::task::JoinSet;
use tonic::Code;

use crate::common::real_time_guard;
use crate::support::{One, identity};

/// The refusal says when to retry.
#[tokio::test]
async fn a_full_table_gives_up_only_the_sessions_of_pools() {
    let _guard = real_time_guard();
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let options = ProposeOptions { deadline: Some(Duration::from_secs(60)), forward: false };
    let first = one.node.open_session(options).await.expect("opened");
    let mut open = 1;
    while open < limits::MAX_SESSIONS {
        let some = (limits::MAX_SESSIONS - open).min(10_000);
        let mut opening = JoinSet::new();
        for _ in 0..some {
            let node = one.node.clone();
            opening.spawn(async move { node.open_session(options).await });
        }
        for opened in opening.join_all().await {
            opened.expect("opened");
        }
        open += some;
    }
    let mut another = async || router.open_session(OpenSessionRequest::default()).await;
    let mut one_of_them = first;
    for _ in 0..2 {
        let refused = another().await.expect_err("one too many");
        assert_eq!(refused.code(), Code::ResourceExhausted);
        let overloaded: Overloaded = detail(&refused).expect("detail");
        assert_eq!(overloaded.budget, "Sessions");
        let kept = one.node.keep_session(one_of_them, options).await;
        kept.expect("there");
        let closed = one.node.close_session(one_of_them, options).await;
        closed.expect("closed");
        let opened = another().await.expect("there is room");
        one_of_them = opened.into_inner().session;
    }

    // The one free place goes from pool to pool, although none closes its session, and each finds its last one gone.
    one.node.close_session(one_of_them, options).await.expect("closed");
    let job = || {
        let options = ClientOptions::new([one.endpoint()], Some(identity(&one.certs, &one.certs.operator)));
        Client::new(ClientOptions { deadline: Duration::from_secs(60), ..options }).expect("a client")
    };
    let jobs = [job(), job()];
    for job in jobs.iter().chain(&jobs) {
        job.propose_once(RouterCommand::Noop).await.expect("applied");
        one.node.propose_once_within(RouterCommand::Noop, Duration::from_secs(60)).await.expect("applied");
    }
    another().await.expect("a pool's session makes way");
    assert_eq!(another().await.expect_err("no pool has one").code(), Code::ResourceExhausted);

    drop(jobs);
    one.stop().await;
}
