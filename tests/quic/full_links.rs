//! Calls over gRPC that bring more than the links between the nodes carry.

use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::{EdgeOptions, EdgeSecurity, Role, certainty, connect, serve};
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{Certainty, ProposeRequest};
use conveyor_raft::snapshot::SnapshotOptions;
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep_until};
use tonic::Request;

use crate::common;
use crate::common::clusters::{leader, patient};
use crate::support::cluster::start;
use crate::support::memnet::{Link, MemNet};

/// The links carry fewer than 25 commands a second.
const RATE: u64 = 100_000;
const COMMAND_BYTES: usize = 4096;
const CALLS_A_SECOND: u32 = 50;
const DEADLINE: Duration = Duration::from_secs(3);
/// The seconds until the leader has noticed the overload, and those whose calls count.
const BEFORE: u32 = 7;
const COUNTED: u32 = 8;

fn request() -> Request<ProposeRequest> {
    let command = RouterCommand::UpdatePipeline {
        pipeline_id: "pipeline".to_owned(),
        config: vec![1; COMMAND_BYTES],
        expected_version: None,
    };
    let mut request = Request::new(ProposeRequest { command: Some(command.into()), ..ProposeRequest::default() });
    request.set_timeout(DEADLINE);
    request
}

/// The edge needs real time. The bounds refer to what the leader has applied, so they hold on a busy machine.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_excess_is_refused_and_the_rest_is_answered_in_time() {
    let _guard = common::waiting_guard();
    let dir = common::clusters::folder();
    let net = MemNet::new(7, Link::default());
    let nodes = start(dir.path(), &net, patient, &SnapshotOptions::default()).await;
    let leads = leader(&nodes).await;
    let create =
        RouterCommand::CreatePipeline { pipeline_id: "pipeline".to_owned(), name: String::new(), config: Vec::new() };
    leads.propose(create).await.expect("applied");

    let options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let edge = serve(leads.clone(), options, listener).await.expect("an edge");
    let client = RouterClient::new(connect(&format!("http://{}", edge.address()), None).await.expect("a channel"));

    net.set_all(Link { rate: RATE, queue: Duration::from_millis(100), ..Link::default() });
    let begun = Instant::now();
    let mut calls = JoinSet::new();
    let mut applied_before = 0;
    for nth in 0..(BEFORE + COUNTED) * CALLS_A_SECOND {
        sleep_until(begun + Duration::from_secs(1) * nth / CALLS_A_SECOND).await;
        let counts = nth >= BEFORE * CALLS_A_SECOND;
        if !counts {
            applied_before = leads.applied_index();
        }
        let mut client = client.clone();
        calls.spawn(async move { (counts, client.propose(request()).await.map(drop)) });
    }
    let applied = (leads.applied_index() - applied_before) as usize;
    let outcomes = calls.join_all().await;
    net.set_all(Link::default());

    let counted: Vec<_> = outcomes.iter().filter(|(counts, _)| *counts).map(|(_, outcome)| outcome).collect();
    let failures = || counted.iter().filter_map(|outcome| outcome.as_ref().err());
    let succeeded = counted.len() - failures().count();
    let unknown = failures().filter(|status| certainty(status) != Certainty::NotApplied).count();
    println!("{applied} applied; of {} calls, {succeeded} succeeded and {unknown} ended as unknown", counted.len());
    assert!(succeeded * 10 >= applied * 8 && unknown * 20 <= counted.len());
    assert!(failures().any(|status| status.message().contains("the budget for uncommitted entries")));

    drop(client);
    edge.shutdown().await;
    for node in &nodes {
        node.shutdown().await;
    }
}
