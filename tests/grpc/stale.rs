//! Streams on a node that can no longer keep them current.

use std::time::Duration;

use conveyor_raft::node::Stale;
use conveyor_raft::proto::WatchRequest;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::watch_response::Told;
use conveyor_raft::quic::ClientRole;
use tonic::Code;

use crate::common;
use crate::common::three::Three;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_watch_outlasts_an_election_and_ends_with_its_resume_point_without_a_leader() {
    let _turn = common::real_time_turn();
    let three = Three::start().await;
    let first = three.settle().await.clone();
    let followers = three.followers().await;
    let (watched, other) = (followers[0], followers[1]);
    let (edge, channel) = three.edge_of(watched, ClientRole::Reader).await;
    let mut router = RouterClient::new(channel);
    let watch = router.watch(WatchRequest::default()).await;
    let mut watch = watch.expect("a watch").into_inner();
    let mut next = async || {
        let message = tokio::time::timeout(Duration::from_secs(30), watch.message()).await;
        let message = message.expect("in time");
        message.map(|message| message.and_then(|it| it.told).expect("an event"))
    };

    first.shutdown().await;
    let rest = [watched.clone(), other.clone()];
    let command = || crate::support::sidecar("after-the-election");
    while common::bed::leader(&rest)
        .await
        .propose(command())
        .await
        .is_err()
    {}
    let changed = loop {
        match next().await.expect("it goes on") {
            Told::Changes(changes) => break changes.entries[0].index,
            Told::End(end) => panic!("{end:?}"),
            _ => {}
        }
    };

    other.shutdown().await;
    let end = loop {
        if let Told::End(end) = next().await.expect("the resume point comes first") {
            break end;
        }
    };
    assert!(end.resume_from >= Some(changed), "{end:?}");
    let status = next().await.expect_err("it has ended");
    assert_eq!(status.code(), Code::Unavailable);
    assert!(status.message().contains("no leader"), "{status}");
    assert_eq!(watched.until_stale().await, Stale::NoLeader);
    let refused = router.watch(WatchRequest::default()).await;
    assert_eq!(refused.expect_err("stale").code(), Code::Unavailable);
    drop(watch);
    edge.shutdown().await;
    three.stop().await;
}
