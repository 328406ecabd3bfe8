//! When the Rust client sends a hedged request for a command whose attempt is still open, and when it does not.

use std::time::Duration;

use conveyor_raft::RouterCommand::Noop;
use conveyor_raft::client::{Client, ClientError, ClientOptions, Session};
use conveyor_raft::node::WatchOptions;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::{
    MachineProposeResponse, MembershipResponse, NotLeader, ProposeBatchResponse, ProposeOutcome, ProposeResponse,
};
use tokio::join;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use super::retries::{leader_is, session, settle_next};
use crate::support::scripted::{Call, Scripted, assert_idle, with_detail};

const METHODS: [&str; 4] = ["ProposeStream", "ProposeBatch", "Submit", "OpenSession"];
/// Shortly before the deadline.
const END: u64 = 4800;
/// The index of every command that is answered.
const INDEX: u64 = 77;

/// Three nodes, which answer the client's question for the leader. Each has its position plus one as its ID.
struct Cluster {
    nodes: Scripted,
    client: Client,
    /// The leader that each node names. A node without one leaves the question open.
    leaders: [Option<u64>; 3],
    unanswered: Vec<Call>,
    begun: Instant,
}

impl Cluster {
    /// The session is opened at the first node.
    async fn start(leader: u64, forward: bool) -> (Self, Client, Session) {
        let mut nodes = Scripted::start(3);
        let options = ClientOptions { forward, ..nodes.options() };
        let client = Client::new(options).expect("a client");
        let session = session(&mut nodes, &client).await;
        let cluster = Self {
            nodes,
            client: client.clone(),
            leaders: [Some(leader); 3],
            unanswered: Vec::new(),
            begun: Instant::now(),
        };
        (cluster, client, session)
    }

    /// The next attempt that comes within `millis` of the start.
    async fn attempt_by(&mut self, millis: u64) -> Option<Call> {
        let end = self.begun + Duration::from_millis(millis);
        loop {
            let mut call = timeout_at(end, self.nodes.any_call()).await.ok()?;
            match (call.method(), self.leaders[call.node]) {
                ("Membership", None) => self.unanswered.push(call),
                ("Membership", Some(leader_id)) => {
                    call.send(&MembershipResponse { node_id: call.node as u64 + 1, leader_id, ..Default::default() })
                }
                ("ProposeStream", _) => {
                    call.accept();
                    return Some(call);
                }
                _ => return Some(call),
            }
        }
    }

    async fn assert_no_attempt_by(&mut self, millis: u64) {
        let attempt = self.attempt_by(millis).await;
        let attempt = attempt.map(|call| (call.node, call.method().to_owned()));
        assert_eq!(attempt, None, "after {:?}", self.begun.elapsed());
    }

    async fn assert_idle(&self) {
        sleep(Duration::from_millis(100)).await;
        assert_idle(&self.client);
    }
}

async fn make_call(method: &str, client: &Client, session: &Session) -> Result<(), ClientError> {
    match method {
        "ProposeStream" => session.propose(Noop).await.map(drop),
        "ProposeBatch" => session.propose_batch(vec![Noop]).await?.remove(0).map(drop),
        "Submit" => session.propose_bytes([1], 1).await.map(drop),
        _ => client.open_session().await.map(drop),
    }
}

async fn answer(mut call: Call) {
    let applied = Outcome::Response(ProposeResponse { index: INDEX, ..Default::default() });
    let outcome = Some(applied.clone());
    let outcomes = vec![ProposeOutcome { outcome }];
    match call.method() {
        "ProposeStream" => settle_next(&mut call, applied).await,
        "ProposeBatch" => call.send(&ProposeBatchResponse { outcomes }),
        "Submit" => call.send(&MachineProposeResponse { index: INDEX, response: None }),
        _ => call.send(&()),
    }
}

#[tokio::test(start_paused = true)]
async fn no_hedged_request_is_sent_while_the_leader_has_the_command_and_answers() {
    for (method, forward) in METHODS.into_iter().flat_map(|method| [(method, false), (method, true)]) {
        let (mut cluster, client, session) = Cluster::start(1, forward).await;
        // A follower that is cut off knows of no leader.
        cluster.leaders[2] = Some(0);
        let (outcome, ()) = join!(make_call(method, &client, &session), async {
            let first = cluster.attempt_by(100).await.expect("sent");
            cluster.assert_no_attempt_by(END).await;
            answer(first).await;
        });
        outcome.expect(method);
        cluster.assert_idle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_waits_for_a_command_of_its_client_that_was_answered_late() {
    for method in ["ProposeStream", "ProposeBatch", "Submit"] {
        let (mut cluster, client, session) = Cluster::start(1, false).await;
        let (outcome, ()) = join!(make_call(method, &client, &session), async {
            let first = cluster.attempt_by(100).await.expect("sent");
            cluster.assert_no_attempt_by(END).await;
            answer(first).await;
        });
        outcome.expect(method);
        let mut watcher = client.watch(WatchOptions::default());
        let watch = tokio::select! {
            call = cluster.attempt_by(2 * END) => call.expect("a watch"),
            news = watcher.next() => panic!("{news:?}"),
        };
        let index = &watch.headers["conveyor-raft-at-least-index"];
        assert_eq!(*index, INDEX.to_string(), "{method}");
    }
}

/// The old leader answers pings and still takes itself for the leader, as one whose driver hangs does.
#[tokio::test(start_paused = true)]
async fn a_hedged_request_goes_to_a_leader_that_is_elected_while_the_command_waits() {
    for method in METHODS {
        let (mut cluster, client, session) = Cluster::start(1, false).await;
        let (outcome, _first) = join!(make_call(method, &client, &session), async {
            let first = cluster.attempt_by(100).await.expect("sent");
            cluster.assert_no_attempt_by(3200).await;
            cluster.leaders = [1, 2, 2].map(Some);
            let second = cluster.attempt_by(4000).await.expect("sent again");
            assert_eq!(second.node, 1);
            answer(second).await;
            first
        });
        outcome.expect(method);
        cluster.assert_idle().await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_follower_that_lags_is_passed_over() {
    for method in METHODS {
        let (mut cluster, client, session) = Cluster::start(3, true).await;
        let (outcome, _first) = join!(make_call(method, &client, &session), async {
            let first = cluster.attempt_by(100).await.expect("sent");
            let second = cluster.attempt_by(2400).await.expect("sent again");
            assert_eq!((first.node, second.node), (0, 1));
            answer(second).await;
            first
        });
        outcome.expect(method);
    }
}

/// The leader answers only pings, so the client asks the others.
#[tokio::test(start_paused = true)]
async fn a_hint_leads_no_hedged_request_back_to_a_node_until_its_attempt_has_ended() {
    for method in ["ProposeStream", "Submit"] {
        let (mut cluster, client, session) = Cluster::start(1, false).await;
        cluster.leaders[0] = None;
        let (outcome, ()) = join!(make_call(method, &client, &session), async {
            let first = cluster.attempt_by(100).await.expect("sent");
            let mut second = cluster.attempt_by(3400).await.expect("sent again");
            assert_eq!(second.node, 1);
            let leader_endpoint = cluster.nodes.endpoints[0].clone();
            let mut stream = None;
            if method == "ProposeStream" {
                settle_next(&mut second, leader_is(&leader_endpoint)).await;
                stream = cluster.attempt_by(3500).await;
                let stream = stream.as_mut().expect("a stream to the leader");
                let end = cluster.begun + Duration::from_millis(3800);
                let item = timeout_at(end, stream.read::<()>()).await;
                item.expect_err("no command on it");
            } else {
                let hint = NotLeader { leader_endpoint, ..NotLeader::default() };
                second.fail(with_detail(Code::Unavailable, &hint));
            }
            cluster.assert_no_attempt_by(3800).await;
            first.cut();
            let third = match stream {
                Some(stream) => stream,
                None => cluster.attempt_by(4000).await.expect("sent again"),
            };
            assert_eq!(third.node, 0);
            answer(third).await;
        });
        outcome.expect(method);
    }
}

/// Pings queue behind the command, so the connection is silent although its node is well.
#[tokio::test(start_paused = true)]
async fn a_large_command_on_a_full_link_is_sent_again_only_if_its_node_is_dead() {
    for is_dead in [false, true] {
        let (mut cluster, _client, session) = Cluster::start(1, false).await;
        let (outcome, _first) = join!(session.propose_bytes(vec![0; 200 << 10], 1), async {
            let first = cluster.attempt_by(100).await.expect("sent");
            sleep(Duration::from_millis(100)).await;
            if is_dead {
                cluster.nodes.freeze(0, true);
                answer(cluster.attempt_by(3300).await.expect("sent again")).await;
                return Some(first);
            }
            cluster.nodes.freeze_connections_of(&first);
            cluster.assert_no_attempt_by(END).await;
            cluster.nodes.freeze(0, false);
            answer(first).await;
            None
        });
        outcome.expect("applied");
    }
}

#[tokio::test(start_paused = true)]
async fn a_small_command_is_sent_again_if_only_its_connection_is_dead() {
    let (mut cluster, _client, session) = Cluster::start(1, false).await;
    let (outcome, _first) = join!(session.propose_bytes([1], 1), async {
        let first = cluster.attempt_by(100).await.expect("sent");
        cluster.nodes.freeze_connections_of(&first);
        answer(cluster.attempt_by(2200).await.expect("sent again")).await;
        first
    });
    outcome.expect("applied");
}

/// One endpoint gives each call to the next of three nodes. The command goes to the first, which is frozen.
#[tokio::test(start_paused = true)]
async fn a_hedged_request_passes_a_balancer_whichever_node_leads() {
    // A link that has carried a large command is free again once a call behind it is answered.
    for (leader_id, bytes) in [(2, 1), (3, 1), (2, 512 << 10), (3, 512 << 10)] {
        let mut balancer = Scripted::start(1);
        let client = balancer.client();
        let session = session(&mut balancer, &client).await;
        let balance = async {
            let mut frozen = Vec::new();
            for node_id in (1..=3).cycle() {
                let mut call = balancer.any_call().await;
                if call.method() == "Submit" {
                    call.read::<()>().await;
                }
                match (node_id, call.method()) {
                    (1, _) => frozen.push(call),
                    (_, "Membership") => call.send(&MembershipResponse { node_id, leader_id, ..Default::default() }),
                    _ => call.send(&()),
                }
            }
        };
        let commands = async {
            for _ in 0..6 {
                let outcome = session.propose_bytes(vec![0; bytes], 1).await;
                outcome.unwrap_or_else(|error| panic!("{leader_id}, {bytes} bytes: {error}"));
            }
        };
        tokio::select! {
            () = balance => unreachable!("it goes on for ever"),
            () = commands => {}
        }
    }
}

/// Every node answers probes, and none answers the command.
#[tokio::test(start_paused = true)]
async fn a_slow_leader_gets_three_attempts_at_most_through_a_balancer() {
    let mut balancer = Scripted::start(1);
    let options = ClientOptions { deadline: Duration::from_secs(12), ..balancer.options() };
    let client = Client::new(options).expect("a client");
    let session = session(&mut balancer, &client).await;
    let mut attempts = Vec::new();
    let balance = async {
        for node_id in (1..=3).cycle() {
            let mut call = balancer.any_call().await;
            if call.method() == "Membership" {
                call.send(&MembershipResponse { node_id, leader_id: 1, ..Default::default() });
            } else {
                attempts.push(call);
            }
        }
    };
    tokio::select! {
        () = balance => unreachable!("it goes on for ever"),
        outcome = session.propose_bytes([1], 1) => assert!(outcome.is_err()),
    }
    assert_eq!(attempts.len(), 3);
}

/// Only the connection of the probes gets through.
#[tokio::test(start_paused = true)]
async fn no_hedged_request_is_sent_on_a_full_link_to_a_balancer() {
    let mut balancer = Scripted::start(1);
    let client = balancer.client();
    let session = session(&mut balancer, &client).await;
    let (outcome, ()) = join!(session.propose_bytes(vec![0; 512 << 10], 1), async {
        let end = Instant::now() + Duration::from_millis(END);
        let mut first = balancer.call("Submit").await;
        first.read::<()>().await;
        balancer.freeze_connections_of(&first);
        let mut node_ids = (1..=3).cycle();
        while let Ok(mut call) = timeout_at(end, balancer.any_call()).await {
            assert_eq!(call.method(), "Membership");
            call.send(&MembershipResponse {
                node_id: node_ids.next().expect("endless"),
                leader_id: 1,
                ..Default::default()
            });
        }
        balancer.freeze(0, false);
        first.send(&());
    });
    outcome.expect("applied");
    while let Ok(call) = timeout(Duration::from_secs(1), balancer.any_call()).await {
        assert_eq!(call.method(), "Membership", "nothing else was queued");
    }
}
