//! Sessions without commands, at the edge and in the Rust client.

use std::time::{Duration, Instant};

use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::config::limits;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::{Certainty, CloseSessionRequest, KeepAliveRequest, SessionRefused};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{ProposeOptions, RouterCommand};
use tonic::Code;

use crate::support::{One, identity};

fn client(one: &One, keep_sessions: Option<Duration>) -> Client {
    let pair = one.certs.ca.issue_client(ClientRole::Writer, "caller");
    let identity = identity(&one.certs, &pair.expect("client"));
    let mut options = ClientOptions::new([one.endpoint()], Some(identity));
    options.keep_sessions = keep_sessions;
    Client::new(options).expect("a client")
}

fn keep(session: u64) -> KeepAliveRequest {
    let forward = false;
    KeepAliveRequest { session, forward }
}

#[tokio::test]
async fn a_session_lives_until_it_is_closed() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let mut over = vec![0];
    for _ in 0..2 {
        let session = one.node.open_session(ProposeOptions::default()).await;
        let session = session.expect("opened");
        assert!(!over.contains(&session), "another number each time");
        let kept = router.keep_alive(keep(session)).await.expect("kept");
        assert_eq!(kept.into_inner().idle_ms, limits::SESSION_IDLE_US / 1000);
        let close = CloseSessionRequest { session, forward: false };
        router.close_session(close).await.expect("closed");
        let again = router.close_session(close).await.map(drop);
        let mut refusals = vec![again];
        over.push(session);
        for session in &over {
            refusals.push(router.keep_alive(keep(*session)).await.map(drop));
        }
        for refused in refusals {
            let status = refused.expect_err("there is none");
            assert_eq!(status.code(), Code::FailedPrecondition);
            let refused: SessionRefused = detail(&status).expect("detail");
            assert_eq!(refused.reason, "Expired");
            assert_eq!(refused.certainty(), Certainty::Unknown);
        }
    }
    one.stop().await;
}

/// Waits until the log has grown this many entries behind `from`.
async fn grows(one: &One, from: u64, entries: u64) {
    let until = Instant::now() + Duration::from_secs(20);
    while one.node.applied_index() < from + entries {
        assert!(Instant::now() < until, "nothing more is in the log");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
}

#[tokio::test]
async fn the_client_keeps_an_idle_session_alive_until_it_is_dropped() {
    let one = One::start().await;
    let quiet = client(&one, None).open_session().await.expect("opened");
    let kept = client(&one, Some(Duration::from_millis(10)));
    let kept = kept.open_session().await.expect("opened");
    // There are no other writers.
    grows(&one, one.node.applied_index(), 5).await;
    let answer = kept.propose(RouterCommand::Noop).await.expect("it goes on");
    grows(&one, answer.index, 2).await;
    drop(kept);
    // One may be under way; then there is silence.
    let last = quiet.propose(RouterCommand::Noop).await.expect("applied");
    tokio::time::sleep(Duration::from_millis(300)).await;
    let after = one.node.applied_index() - last.index;
    assert!(after <= 1, "{after} entries after the last word");
    // A session that is closed elsewhere is not asked for for ever.
    let over = client(&one, Some(Duration::from_millis(10)));
    let over = over.open_session().await.expect("opened");
    let closed = one.node.close_session(over.id(), ProposeOptions::default());
    closed.await.expect("closed");
    let last = quiet.propose(RouterCommand::Noop).await.expect("applied");
    tokio::time::sleep(Duration::from_millis(300)).await;
    let after = one.node.applied_index() - last.index;
    assert!(after <= 2, "{after} entries after the last word");
    one.stop().await;
}
