//! As many sessions as a cluster takes.

use std::time::Duration;

use conveyor_raft::ProposeOptions;
use conveyor_raft::config::limits;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::{OpenSessionRequest, Overloaded};
use conveyor_raft::quic::ClientRole;
use tokio::task::JoinSet;
use tonic::Code;

use crate::common::real_time_guard;
use crate::support::One;

/// A new session never replaces an open one; the refusal says when to retry.
#[tokio::test]
async fn no_session_opens_at_the_limit_until_one_is_closed() {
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
    one.stop().await;
}
