//! The Rust client finds the leader of three processes, or reports that there is none.

use std::assert_matches;
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{Client, ClientError, ClientOptions};
use conveyor_raft::grpc::connect;
use conveyor_raft::node::ReadConsistency;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{Certainty, ProposeItem, ProposeStreamRequest};
use tokio::task::JoinSet;

use crate::common;
use crate::common::processes::{Site, TIMEOUT};
use crate::common::test_tier::by_tier;
use crate::support::client::{Caller, operator};

const DEADLINE: Duration = Duration::from_millis(600);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_client_finds_the_leader_or_reports_that_there_is_none() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let mut nodes: Vec<_> = (1..=3).map(|node| site.start(node)).collect();
    let caller = Caller::new(&site);
    let leader = caller.leader().await;
    let follower = (1..=3).find(|node| *node != leader).expect("another");

    // A follower takes nothing on a stream either, and leads the way.
    let identity = operator(&site);
    let channel = connect(&site.endpoint(follower), Some(&identity)).await;
    let mut router = RouterClient::new(channel.expect("reachable"));
    let give_up = Instant::now() + TIMEOUT;
    let hint = loop {
        let items = vec![ProposeItem { id: 9, command: Some(RouterCommand::Noop.into()), ..ProposeItem::default() }];
        let request = tokio_stream::once(ProposeStreamRequest { items });
        let answers = router.propose_stream(request).await.expect("stream");
        let answer = answers.into_inner().message().await.expect("answer");
        let told = answer.expect("one").outcomes.remove(0);
        assert_eq!(told.id, 9);
        match told.outcome.and_then(|outcome| outcome.outcome) {
            Some(Outcome::NotLeader(hint)) if hint.leader_id != 0 => break hint,
            Some(Outcome::NotLeader(_)) => assert!(Instant::now() < give_up),
            other => panic!("{other:?}"),
        }
        tokio::time::sleep(Duration::from_millis(20)).await;
    };
    assert_eq!(
        (hint.leader_id, hint.leader_endpoint, hint.certainty),
        (leader, site.endpoint(leader), Certainty::NotApplied as i32)
    );

    // One endpoint is enough, and thousands go at a time.
    let mut options = ClientOptions::new([site.endpoint(follower)], Some(identity));
    options.under_way = 1000;
    options.deadline = Duration::from_secs(20);
    let client = Client::new(options).expect("a client");
    let mut all = JoinSet::new();
    let count = by_tier(1500, 5000);
    for n in 0..count as u64 {
        let client = client.clone();
        all.spawn(async move {
            let source_id = format!("s-{n}");
            let offset = RouterCommand::CommitSourceOffset { source_id, partition: 0, offset: n, rewind: false };
            client.propose(offset).await.expect("applied").index
        });
    }
    let mut indexes: Vec<u64> = all.join_all().await;
    indexes.sort_unstable();
    indexes.dedup();
    assert_eq!(indexes.len(), count);
    let last = indexes[count - 1];
    let summary = client.summary(ReadConsistency::AtLeast(last)).await;
    let summary = summary.expect("the follower answers");
    assert!(summary.index >= last);

    // Read at the follower, which learns of a commit after the client does.
    for round in 0..60 {
        let index = client.propose(RouterCommand::Noop).await.expect("applied").index;
        let consistency = match round % 3 {
            0 => ReadConsistency::Linearizable,
            1 => ReadConsistency::Lease,
            _ => ReadConsistency::AtLeast(index),
        };
        let summary = client.summary(consistency).await.expect("read");
        assert!(summary.index >= index, "{consistency:?} shows what was acknowledged");
    }

    // Refused by the state machine: known, and nothing to send again.
    let renew = RouterCommand::RenewLease { service_id: "nobody".into() };
    let refused = client.propose(renew).await.expect_err("refused");
    assert_eq!(refused.certainty(), Certainty::NoEffect);
    assert_matches!(refused, ClientError::Rejected(_));

    // Without a majority nothing is done, and the client does not claim to know more than it does.
    nodes.retain(|running| running.node == follower);
    let mut options = ClientOptions::new([site.endpoint(follower)], Some(operator(&site)));
    options.deadline = DEADLINE;
    let client = Client::new(options).expect("a client");
    tokio::time::sleep(Duration::from_secs(1)).await;
    // A busy machine delays some calls, and hardly all of them.
    let (mut command, mut read) = (Duration::MAX, Duration::MAX);
    for _ in 0..5 {
        let begun = Instant::now();
        let alone = client.propose(RouterCommand::Noop).await;
        let alone = alone.expect_err("alone");
        command = command.min(begun.elapsed());
        assert_eq!(alone.certainty(), Certainty::NotApplied, "{alone}");
        assert_matches!(alone, ClientError::Deadline { .. });
        let begun = Instant::now();
        let summary = client.summary(ReadConsistency::Linearizable).await;
        summary.expect_err("no quorum");
        read = read.min(begun.elapsed());
        if by_tier(command.max(read) < 2 * DEADLINE, false) {
            break;
        }
    }
    let in_time = DEADLINE..2 * DEADLINE;
    assert!(in_time.contains(&command) && in_time.contains(&read), "{command:?}, {read:?}");
    client.summary(ReadConsistency::Local).await.expect("local");
}
