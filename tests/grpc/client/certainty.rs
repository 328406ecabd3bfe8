//! What the client and the program conclude from an answer that covers only a part of what they have sent.

use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::client::{Client, ClientError};
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{
    Certainty, Invalid, MachineProposeResponse, NotLeader, ProposeStreamRequest, Rejected,
    StatusRequest,
};
use tokio::join;
use tonic::{Code, Status};

use crate::support::scripted::{Scripted, with_detail};

fn invalid() -> Status {
    let detail = Invalid {
        certainty: Certainty::NotApplied as i32,
        ..Invalid::default()
    };
    with_detail(Code::InvalidArgument, &detail)
}

fn not_leader() -> Status {
    let detail = NotLeader {
        certainty: Certainty::NotApplied as i32,
        ..NotLeader::default()
    };
    with_detail(Code::Unavailable, &detail)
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
    let rejected = Rejected {
        certainty: Certainty::NoEffect as i32,
        ..Rejected::default()
    };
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
    for (is_first_served, expected) in [(false, Certainty::NotApplied), (true, Certainty::Unknown)]
    {
        for ends_at_deadline in [false, true] {
            let mut nodes = Scripted::start(1);
            let client = nodes.client();
            let script = async {
                if is_first_served {
                    nodes.call("Status").await.send(&());
                }
                nodes.call("Status").await.fail(not_leader());
                loop {
                    let refusal = if ends_at_deadline {
                        not_leader()
                    } else {
                        invalid()
                    };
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
        let mut refusal = Status::invalid_argument("this port serves only gRPC");
        let post = "POST".parse().expect("ASCII");
        refusal.metadata_mut().insert("allow", post);
        nodes.call("Propose").await.fail(refusal);
    });
    assert!(
        matches!(result, Err(ClientError::Unknown { .. })),
        "{result:?}"
    );
    let (result, ()) = join!(client.propose_bytes([1]), async {
        let applied = MachineProposeResponse::default();
        nodes.call("Propose").await.send(&applied);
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
        assert!(
            matches!(result, Err(ClientError::Unknown { .. })),
            "{result:?}"
        );
    }
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn pipelines_apply_goes_to_the_next_node_only_after_a_refusal() {
    let mut nodes = Scripted::start(3);
    let manifest = nodes.dir.path().join("orders.yaml");
    let text = include_str!("../../released/promised/orders.yaml");
    std::fs::write(&manifest, text).expect("written");
    let mut program = tokio::process::Command::new(crate::common::processes::BINARY);
    program
        .args(["pipelines", "apply", "--timeout", "30", "-f"])
        .arg(manifest);
    for endpoint in &nodes.endpoints {
        program.args(["-e", endpoint]);
    }
    let mut asked = Vec::new();
    let script = async {
        loop {
            let mut call = nodes.any_call().await;
            if call.method() != "CreatePipeline" {
                call.send(&());
                continue;
            }
            asked.push(call.node);
            match call.node {
                0 => call.fail(not_leader()),
                _ => call.cut(),
            }
        }
    };
    let output = tokio::select! {
        output = program.output() => output.expect("it runs"),
        never = script => never,
    };
    assert_eq!(
        (asked, output.status.code()),
        (vec![0, 1], Some(5)),
        "{output:?}"
    );
}
