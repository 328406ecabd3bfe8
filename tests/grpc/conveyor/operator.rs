//! What Conveyor's operator, the pods that it replaces, and people who steer it can rely on.

use conveyor_raft::RouterCommand;
use conveyor_raft::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use conveyor_raft::proto::conveyor_etl::checkpoint::{GetPipelineCheckpointsRequest, SaveCheckpointRequest};
use conveyor_raft::proto::conveyor_etl::common::{Endpoint, ServiceIdentity};
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::proto::conveyor_etl::registry::{DeregisterRequest, HeartbeatRequest, RegisterRequest};
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::proto::conveyor_etl::router::{
    DeletePipelineRequest, EnablePipelineRequest, ServiceSelector, UpdatePipelineRequest,
};
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::proto::fleet_client::FleetClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{DescribeRequest, ProposeRequest};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{ProposeError, RaftNode, RouterStateMachine};
use tonic::Code;

use super::services::{heartbeat, pipeline, register, sidecar};
use crate::common::clusters::{Places, config, until};
use crate::common::rest::watched;
use crate::common::three::cluster;
use crate::common::waiting_guard;
use crate::support::One;

#[tokio::test]
async fn repeated_calls_of_the_operator_write_no_entry() {
    let one = One::start().await;
    let mut admin = RouterAdminClient::new(one.channel(ClientRole::Writer).await);
    let create = pipeline("shop/flow", &["mask"]);
    admin.create_pipeline(create.clone()).await.expect("created");
    until("a placement", || one.node.applied().view.placement("shop/flow").is_some()).await;
    let before = one.node.applied_index();
    let id = || "shop/flow".to_owned();
    let update = UpdatePipelineRequest { pipeline_id: id(), config: create.config.clone() };
    assert!(admin.create_pipeline(create).await.expect("answered").get_ref().success);
    assert_eq!(admin.update_pipeline(update).await.expect("answered").get_ref().version, 1);
    for (pipeline_id, exists) in [(id(), true), ("none".to_owned(), false)] {
        let enabled = admin.enable_pipeline(EnablePipelineRequest { pipeline_id }).await;
        assert_eq!(enabled.expect("answered").get_ref().success, exists);
    }
    let delete = DeletePipelineRequest { pipeline_id: "none".to_owned(), force: false };
    assert!(admin.delete_pipeline(delete).await.expect("answered").get_ref().success);
    assert_eq!(one.node.applied_index(), before);
    one.stop().await;
}

#[tokio::test]
async fn an_old_pod_can_neither_renew_nor_deregister_its_successor() {
    let one = One::start().await;
    let registry = ServiceRegistryClient::new(one.channel(ClientRole::Writer).await);
    let register = async || {
        let request = RegisterRequest {
            identity: Some(ServiceIdentity { service_id: "m".to_owned(), ..ServiceIdentity::default() }),
            endpoint: Some(Endpoint { host: "m".to_owned(), ..Endpoint::default() }),
            ..RegisterRequest::default()
        };
        let answer = registry.clone().register(request).await;
        answer.expect("registered").into_inner().registration_id
    };
    let removes = async |registration_id: &str| {
        let request = DeregisterRequest {
            service_id: "m".to_owned(),
            registration_id: registration_id.to_owned(),
            ..DeregisterRequest::default()
        };
        registry.clone().deregister(request).await.expect("answered");
        one.node.state().await.services.is_empty()
    };
    let (old, new) = (register().await, register().await);
    for (id, is_acknowledged) in [(&*old, false), (&new, true), ("", true), ("m", true)] {
        let beat = HeartbeatRequest {
            service_id: "m".to_owned(),
            registration_id: id.to_owned(),
            ..HeartbeatRequest::default()
        };
        let answers = registry.clone().heartbeat(tokio_stream::iter([beat])).await;
        let answer = answers.expect("a stream").into_inner().message().await;
        assert_eq!(answer.expect("an answer").expect("one").acknowledged, is_acknowledged, "{id}");
    }
    assert!(!removes(&old).await);
    assert!(removes(&new).await);
    for any in ["", "m"] {
        register().await;
        assert!(removes(any).await);
    }
    one.stop().await;
}

#[tokio::test]
async fn a_disabled_pipeline_finds_the_checkpoints_of_services_that_are_down() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut create = pipeline("shop/flow", &["step-1"]);
    let config = create.config.as_mut().expect("a config");
    config.enabled = false;
    config.stages[0].service_selector =
        Some(ServiceSelector { service_name: "mask".to_owned(), ..ServiceSelector::default() });
    RouterAdminClient::new(channel.clone()).create_pipeline(create).await.expect("created");
    register(&mut ServiceRegistryClient::new(channel.clone()), "m1").await;
    let mut checkpoints = CheckpointServiceClient::new(channel);
    for service in ["m1", "shop/mask-0", "shop/mask-pii-0", "bank/mask-0"] {
        let save = SaveCheckpointRequest {
            service_id: service.to_owned(),
            checkpoint_id: "c".to_owned(),
            ..SaveCheckpointRequest::default()
        };
        checkpoints.save_checkpoint(save).await.expect("saved");
    }
    one.node.propose(RouterCommand::deregister_service("m1")).await.expect("applied");
    let pipeline_id = "shop/flow".to_owned();
    let found = checkpoints.get_pipeline_checkpoints(GetPipelineCheckpointsRequest { pipeline_id });
    let found = found.await.expect("read").into_inner().service_checkpoints;
    assert_eq!(Vec::from_iter(found.iter().map(|checkpoint| &*checkpoint.service_id)), ["m1", "shop/mask-0"]);
    one.stop().await;
}

#[tokio::test]
async fn readers_see_the_fleet_and_writers_drain_it() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    sidecars.register_sidecar(sidecar("mask-0", &["mask"])).await.expect("registered");
    let mut admin = RouterAdminClient::new(channel.clone());
    for (id, stage) in [("runs", "mask"), ("waits", "sort")] {
        admin.create_pipeline(pipeline(id, &[stage])).await.expect("created");
        until("a placement", || one.node.applied().view.placement(id).is_some()).await;
    }
    let drain = RouterCommand::DrainSidecar { sidecar_id: "mask-0".to_owned(), undo: false };
    let drain = ProposeRequest { command: Some(drain.into()), ..ProposeRequest::default() };
    let mut reader = RouterClient::new(one.channel(ClientRole::Reader).await);
    let refused = reader.propose(drain.clone()).await.expect_err("a reader");
    assert_eq!(refused.code(), Code::PermissionDenied);
    let mut writer = RouterClient::new(channel);
    writer.propose(drain).await.expect("drained");

    let mut fleet = FleetClient::new(one.channel(ClientRole::Reader).await);
    let all = fleet.describe_pipelines(DescribeRequest::default()).await;
    let mut all = all.expect("described").into_inner();
    let runs = all.message().await.expect("one").expect("the first");
    assert_eq!((runs.running_version, &*runs.stages[0].sidecars[0].sidecar_id), (1, "mask-0"));
    let waits = all.message().await.expect("one").expect("the second");
    assert_eq!((waits.running_version, &*waits.waits[0].service), (0, "sort"));
    let id = "mask-0".to_owned();
    let found = fleet.describe_sidecars(DescribeRequest { id }).await;
    let found = found.expect("described").into_inner().message().await;
    let found = found.expect("one").expect("the sidecar");
    assert_eq!((&*found.workload, found.lost, found.draining), ("mask", false, true));
    assert_eq!([found.pipelines, found.unconfirmed], [["runs"]; 2]);
    one.stop().await;
}

#[tokio::test]
async fn a_sidecar_is_displaced_until_its_heartbeat_finds_the_endpoint_vacant() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    let mut fleet = FleetClient::new(channel);
    for id in ["a", "b"] {
        let mut request = sidecar(id, &["mask"]);
        request.sidecar_endpoint = "shared:1".to_owned();
        sidecars.register_sidecar(request).await.expect("registered");
    }
    let mut displaced_by = async || {
        assert!(heartbeat(&mut sidecars, "a").await.acknowledged);
        let found = fleet.describe_sidecars(DescribeRequest { id: "a".into() }).await;
        let found = found.expect("described").into_inner().message().await;
        found.expect("one").expect("the sidecar").displaced_by
    };
    assert_eq!(displaced_by().await, "b");
    one.node.propose(RouterCommand::deregister_sidecar("b")).await.expect("applied");
    let returns = async { while !displaced_by().await.is_empty() {} };
    tokio::time::timeout(std::time::Duration::from_secs(30), returns).await.expect("it returns");
    one.stop().await;
}

#[tokio::test]
async fn a_command_of_level_2_is_refused_until_that_level_is_committed() {
    let _guard = waiting_guard();
    let places = Places::new(3);
    let node = RaftNode::new(config(1), RouterStateMachine::new(), cluster(&places, 1)).await;
    let node = watched(node.expect("starts"));
    let refused = node.propose(RouterCommand::UseLevel2 {}).await;
    let is_named = |error: &ProposeError| error.to_string().contains("feature level 2");
    assert!(refused.as_ref().is_err_and(is_named), "{refused:?}");
    node.shutdown().await;
}
