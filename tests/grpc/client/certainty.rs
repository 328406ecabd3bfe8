//! What the client concludes from an answer that covers only a part of what it has sent.

use std::assert_matches;
use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{Client, ClientError};
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{Certainty, Invalid, MachineProposeResponse, ProposeStreamRequest, Rejected, StatusRequest};
use tokio::join;
use tokio::task::JoinSet;
use tonic::{Code, Status};

use crate::support::scripted::{Call, Scripted, error_page, not_leader, with_detail};

fn invalid() -> Status {
    let detail = Invalid { certainty: Certainty::NotApplied as i32, ..Invalid::default() };
    with_detail(Code::InvalidArgument, &detail)
}

/// The error of a function that makes so many requests, and then fails by itself.
async fn ask(client: &Client, requests: usize) -> ClientError {
    let call = async |channel| {
        let mut cluster = ClusterClient::new(channel);
        for _ in 0..requests {
            cluster.status(StatusRequest {}).await?;
        }
        Err::<(), _>(Status::invalid_argument("the answer does not fit"))
    };
    client.at_leader(call).await.expect_err("it never succeeds")
}

#[tokio::test(start_paused = true)]
async fn a_refusal_settles_at_leader_only_if_no_request_came_before() {
    let rejected = Rejected { certainty: Certainty::NoEffect as i32, ..Rejected::default() };
    for (refusal, alone) in [
        (invalid(), Certainty::NotApplied),
        (Status::permission_denied("no"), Certainty::NotApplied),
        (with_detail(Code::NotFound, &rejected), Certainty::NoEffect),
    ] {
        for (requests, expected) in [(1, alone), (2, Certainty::Unknown)] {
            let mut nodes = Scripted::start(1);
            let client = nodes.client();
            let (error, ()) = join!(ask(&client, requests), async {
                if requests == 2 {
                    nodes.call("Status").await.send(&());
                }
                nodes.call("Status").await.fail(refusal.clone());
            });
            assert_eq!(error.certainty(), expected, "{error}");
            let ClientError::Refused(status) = error else {
                panic!("{error}");
            };
            assert_eq!(status.code(), refusal.code());
            assert_eq!(detail::<Invalid>(&status), detail(&refusal));
        }
    }
}

#[tokio::test(start_paused = true)]
async fn at_leader_remembers_the_requests_of_its_earlier_runs() {
    for (is_first_served, expected) in [(false, Certainty::NotApplied), (true, Certainty::Unknown)] {
        for ends_at_deadline in [false, true] {
            let mut nodes = Scripted::start(1);
            let client = nodes.client();
            let script = async {
                if is_first_served {
                    nodes.call("Status").await.send(&());
                }
                nodes.call("Status").await.fail(not_leader());
                loop {
                    let refusal = if ends_at_deadline { not_leader() } else { invalid() };
                    nodes.call("Status").await.fail(refusal);
                }
            };
            let error = tokio::select! {
                error = ask(&client, 2) => error,
                never = script => never,
            };
            assert_eq!(error.certainty(), expected, "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_error_of_the_function_of_at_leader_undoes_no_request() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    assert_eq!(ask(&client, 0).await.certainty(), Certainty::NotApplied);
    let (error, ()) = join!(ask(&client, 1), async {
        nodes.call("Status").await.send(&());
    });
    assert_eq!(error.certainty(), Certainty::Unknown);
}

#[tokio::test(start_paused = true)]
async fn the_refusal_of_a_proxys_request_for_its_error_page_says_nothing_of_a_command() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let (result, ()) = join!(client.propose_bytes([1]), async {
        nodes.call("Submit").await.fail(error_page());
    });
    assert_matches!(result, Err(ClientError::Unknown { .. }));
    let (result, ()) = join!(client.propose_bytes([1]), async {
        let applied = MachineProposeResponse::default();
        nodes.call("Submit").await.send(&applied);
    });
    result.expect("applied");
}

#[tokio::test(start_paused = true)]
async fn a_stream_that_ends_without_the_word_of_its_node_leaves_its_commands_unknown() {
    let ends = [None, Some(Status::permission_denied("no")), Some(invalid())];
    for end in ends {
        let mut nodes = Scripted::start(1);
        let client = nodes.client();
        let (result, ()) = join!(client.propose(RouterCommand::Noop), async {
            let mut stream = nodes.call("ProposeStream").await;
            stream.accept();
            stream.read::<ProposeStreamRequest>().await;
            match end {
                Some(status) => stream.fail(status),
                None => drop(stream),
            }
            nodes.assert_quiet(Duration::from_secs(1)).await;
        });
        assert_matches!(result, Err(ClientError::Unknown { .. }));
    }
}

/// Starts runs of `at_leader` one after the other, and returns them with their open calls.
async fn begin_runs(nodes: &mut Scripted, client: &Client, count: usize) -> (JoinSet<Certainty>, Vec<Call>) {
    let (mut runs, mut calls) = (JoinSet::new(), Vec::new());
    for _ in 0..count {
        let client = client.clone();
        runs.spawn(async move { ask(&client, 1).await.certainty() });
        calls.push(nodes.call("Status").await);
    }
    (runs, calls)
}

/// Refuses the calls, and returns how many runs end as unknown.
async fn refuse((runs, calls): (JoinSet<Certainty>, Vec<Call>)) -> usize {
    calls.into_iter().for_each(|call| call.fail(invalid()));
    let ended = runs.join_all().await.into_iter();
    ended.filter(|end| *end != Certainty::NotApplied).count()
}

/// Further connections could fill a node or a proxy, reach another node, or belong to a runtime that rests.
#[tokio::test(start_paused = true)]
async fn runs_of_at_leader_share_one_connection_and_count_for_each_other() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    let running = begin_runs(&mut nodes, &client, 3).await;
    assert!(running.1.iter().all(|call| call.connections == 1));
    // No request was sent during the last one but its own.
    assert_eq!(refuse(running).await, 2);
}

#[tokio::test(start_paused = true)]
async fn the_calls_of_another_client_do_not_count_for_at_leader() {
    let mut nodes = Scripted::start(1);
    let clients = [nodes.client(), nodes.client()];
    let first = begin_runs(&mut nodes, &clients[0], 1).await;
    let second = begin_runs(&mut nodes, &clients[1], 1).await;
    assert_eq!(refuse(first).await + refuse(second).await, 0);
}
