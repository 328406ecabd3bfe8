//! A sidecar and the operator against three `serve` processes, through a killed leader and a rolling restart.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use conveyor_raft::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use conveyor_raft::proto::conveyor_etl::checkpoint::{CommitOffsetRequest, GetOffsetRequest};
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::proto::conveyor_etl::router::{
    DeletePipelineRequest, GetClusterStatusRequest, UpdatePipelineRequest,
};
use conveyor_raft::proto::conveyor_etl::sidecar::SidecarHeartbeatRequest;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_command::Command;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Response, Status};

use super::services::{local, pipeline, sidecar};
use crate::common::processes::{Running, Site};

const TIMEOUT: Duration = Duration::from_secs(60);

/// Repeats a call until it succeeds.
async fn answered<T>(mut call: impl AsyncFnMut() -> Result<Response<T>, Status>) -> T {
    let begun = Instant::now();
    loop {
        match call().await {
            Ok(response) => return response.into_inner(),
            Err(status) => assert!(begun.elapsed() < TIMEOUT, "{status}"),
        }
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

struct Deployment {
    nodes: BTreeMap<u64, Running>,
    site: Site,
    /// The stages that the sidecar runs, by pipeline. Like Conveyor's, it registers once and has no watch.
    routes: BTreeMap<String, String>,
}

impl Deployment {
    fn start() -> Self {
        let site = Site::new(3);
        for node in 1..=3 {
            site.reset(node, "[edge]\n", "[edge]\nplaintext = \"loopback\"\nplaintext_role = \"writer\"\n");
            site.add_settings(node, "[raft]\nelection_timeout_min_ms = 1500\nelection_timeout_max_ms = 2500\n");
        }
        Self { nodes: (1..=3).map(|node| (node, site.start(node))).collect(), site, routes: BTreeMap::new() }
    }

    fn channel(&self, node: u64) -> Channel {
        let endpoint = Endpoint::from_shared(self.site.endpoint(node).replace("https", "http"));
        endpoint.expect("an address").connect_lazy()
    }

    fn admin(&self, node: u64) -> RouterAdminClient<Channel> {
        RouterAdminClient::new(self.channel(node))
    }

    /// 0 if the node knows none.
    async fn leader(&self, node: u64) -> u64 {
        let ask = async || self.admin(node).get_cluster_status(GetClusterStatusRequest {}).await;
        answered(ask).await.leader_id
    }

    /// One attempt, since a sidecar exits if it fails.
    async fn register(&self, node: u64, id: &str, services: &[&str]) {
        let mut request = Request::new(sidecar(id, services));
        request.set_timeout(TIMEOUT);
        let mut client = SidecarCoordinatorClient::new(self.channel(node));
        assert!(client.register_sidecar(request).await.expect("registered").get_ref().success);
    }

    /// Sends heartbeats to a node until the sidecar has these routes.
    async fn hears(&mut self, node: u64, expected: &[(&str, &str)]) {
        let mut client = SidecarCoordinatorClient::new(self.channel(node));
        answered(async || {
            let beat = SidecarHeartbeatRequest { sidecar_id: "a".to_owned(), ..SidecarHeartbeatRequest::default() };
            // Routes lead to the other sidecar once its heartbeats show that it has its table.
            let other = SidecarHeartbeatRequest { sidecar_id: "b".to_owned(), ..beat.clone() };
            client.heartbeat(other).await?;
            let answer = client.heartbeat(beat).await?.into_inner();
            assert!(answer.acknowledged);
            for command in answer.commands {
                match command.command {
                    Some(Command::Assign(it)) => self.routes.insert(it.pipeline_id.clone(), local(&it).join(" ")),
                    Some(Command::Revoke(it)) => self.routes.remove(&it.pipeline_id),
                    other => panic!("{other:?}"),
                };
            }
            let routes = self.routes.iter().map(|(id, own)| (&**id, &**own));
            if routes.eq(expected.iter().copied()) {
                Ok(Response::new(()))
            } else {
                Err(Status::unknown(format!("{:?}, not {expected:?}", self.routes)))
            }
        })
        .await;
    }

    /// Restarts a node, which has the offset in its first answer.
    async fn restart(&mut self, node: u64, offset: u64) {
        let mut client = CheckpointServiceClient::new(self.channel(node));
        let commit = CommitOffsetRequest { source_id: "orders".to_owned(), offset, ..CommitOffsetRequest::default() };
        answered(async || client.commit_offset(commit.clone()).await).await;
        assert!(self.nodes.remove(&node).expect("runs").terminate().success());
        self.nodes.insert(node, self.site.start(node));
        let asked = GetOffsetRequest { source_id: commit.source_id, partition: None };
        let known = answered(async || client.get_source_offset(asked.clone()).await).await;
        assert_eq!(known.offsets[&0], offset);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
async fn a_sidecar_follows_its_pipelines_through_a_killed_leader_and_a_rolling_restart() {
    let mut all = Deployment::start();
    // The nodes listen, usually before the first election.
    for node in 1..=3 {
        all.leader(node).await;
    }
    all.register(1, "a", &["read", "mask"]).await;
    for id in ["flow", "old"] {
        let create = async || all.admin(2).create_pipeline(pipeline(id, &["read"])).await;
        assert!(answered(create).await.success);
    }
    all.hears(3, &[("flow", "read"), ("old", "read")]).await;

    let killed = all.leader(3).await.max(1);
    all.nodes.remove(&killed).expect("runs").kill();
    let other = killed % 3 + 1;
    all.register(other, "b", &["write"]).await;
    let update = UpdatePipelineRequest {
        pipeline_id: "flow".to_owned(),
        config: pipeline("flow", &["read", "mask", "write"]).config,
    };
    let update = async || all.admin(other).update_pipeline(update.clone()).await;
    assert!(answered(update).await.success);
    all.hears(other, &[("flow", "read mask"), ("old", "read")]).await;
    all.nodes.insert(killed, all.site.start(killed));

    // No process that saw this revocation happen lives until the next heartbeat.
    let delete = DeletePipelineRequest { pipeline_id: "old".to_owned(), force: true };
    let delete = async || all.admin(killed).delete_pipeline(delete.clone()).await;
    assert!(answered(delete).await.success);
    for node in 1..=3 {
        all.restart(node, 10 + node).await;
    }
    all.hears(other, &[("flow", "read mask")]).await;
}
