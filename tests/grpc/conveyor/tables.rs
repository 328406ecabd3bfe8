//! What the answers to a sidecar's heartbeats carry, depending on how it calls.

use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::conveyor::Services;
use conveyor_raft::proto::conveyor_etl::sidecar::SidecarHeartbeatRequest;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::quic::ClientRole;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Request;
use tonic::transport::{Endpoint, Server};

use super::services::{heartbeat, sidecar};
use crate::common::clusters::until;
use crate::support::{One, certificates, single_node};

#[tokio::test]
async fn changes_are_repeated_only_without_proof_that_they_arrived() {
    let one = One::start().await;
    let connect = async || SidecarCoordinatorClient::new(one.channel(ClientRole::Writer).await);
    for (id, expected) in
        [("waits", [2, 0, 0]), ("deadline", [2, 2, 2]), ("shares", [2, 2, 2]), ("reconnects", [2, 2, 1])]
    {
        let mut client = connect().await;
        client.register_sidecar(sidecar(id, &["mask"])).await.expect("registered");
        for pipeline in ["p", "q"] {
            let assign = RouterCommand::assign_pipeline(pipeline, id, ["mask"]);
            one.node.propose(assign).await.expect("applied");
        }
        for (nth, expected) in expected.into_iter().enumerate() {
            let mut request = Request::new(SidecarHeartbeatRequest {
                sidecar_id: id.to_owned(),
                ..SidecarHeartbeatRequest::default()
            });
            match (id, nth) {
                ("deadline", _) => request.set_timeout(Duration::from_secs(60)),
                ("shares", 1) => _ = heartbeat(&mut client, "waits").await,
                ("reconnects", 1) => client = connect().await,
                _ => {}
            }
            let answer = client.heartbeat(request).await.expect("answered");
            assert_eq!(answer.get_ref().commands.len(), expected, "{id}: {nth}");
        }
    }
    one.stop().await;
}

/// The test takes the leader's part, on a tonic server of one's own.
#[tokio::test]
async fn a_sidecar_that_returns_hears_nothing_of_a_table_that_it_gets_back() {
    let dir = tempfile::tempdir().expect("directory");
    let node = single_node(&certificates(), &dir).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let address = format!("http://{}", listener.local_addr().expect("bound"));
    let services = Services::new(node.clone()).lost_after(Duration::from_secs(5));
    let server = Server::builder().add_routes(services.routes());
    let server = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let endpoint = Endpoint::from_shared(address).expect("an address");
    let mut client = SidecarCoordinatorClient::new(endpoint.connect_lazy());
    let propose = async |command| drop(node.propose(command).await.expect("applied"));
    let assign = || RouterCommand::assign_pipeline("p", "a", ["mask"]);

    client.register_sidecar(sidecar("a", &["mask"])).await.expect("registered");
    let create = RouterCommand::CreatePipeline { pipeline_id: "p".into(), name: String::new(), config: Vec::new() };
    let pipeline_id = "p".into();
    for command in [create, RouterCommand::EnablePipeline { pipeline_id }, assign()] {
        propose(command).await;
    }
    assert_eq!(heartbeat(&mut client, "a").await.commands.len(), 1);

    let renewed_us = || node.applied().view.sidecars["a"].lease.renewed_us;
    let before = renewed_us();
    until("it is overdue", || node.applied().view.active_us() > before + 2_000_000).await;
    propose(RouterCommand::revoke_pipeline("p", "a")).await;
    let leader = async {
        until("its return", || renewed_us() > before).await;
        propose(assign()).await;
    };
    let (answer, ()) = tokio::join!(heartbeat(&mut client, "a"), leader);
    assert_eq!((answer.acknowledged, answer.commands), (true, vec![]));
    drop(client);
    server.abort();
    node.shutdown().await;
}
