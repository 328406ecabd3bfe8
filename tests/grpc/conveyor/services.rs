//! The conversations of Conveyor's own programs with their control plane.

use std::assert_matches;
use std::time::Duration;

use conveyor_raft::RouterCommand;
use conveyor_raft::conveyor::Services;
use conveyor_raft::proto::conveyor_etl::backup::backup_service_client::BackupServiceClient;
use conveyor_raft::proto::conveyor_etl::backup::{
    CreateSnapshotRequest, DataChunk, ListSnapshotsRequest, RestoreSnapshotRequest, StreamSnapshotRequest,
};
use conveyor_raft::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use conveyor_raft::proto::conveyor_etl::checkpoint::{
    CommitGroupOffsetRequest, CommitOffsetRequest, GetCheckpointRequest, GetGroupOffsetsRequest, GetOffsetRequest,
    PartitionOffsets, SaveCheckpointRequest, WatermarkRequest,
};
use conveyor_raft::proto::conveyor_etl::common::{Endpoint, ServiceIdentity, ServiceType, Watermark};
use conveyor_raft::proto::conveyor_etl::registry::router_command::Command as Partitions;
use conveyor_raft::proto::conveyor_etl::registry::service_registry_client::ServiceRegistryClient;
use conveyor_raft::proto::conveyor_etl::registry::{
    HeartbeatRequest, JoinGroupRequest, ListServicesRequest, RegisterRequest, WatchServicesRequest,
    service_registry_server,
};
use conveyor_raft::proto::conveyor_etl::router::router_admin_client::RouterAdminClient;
use conveyor_raft::proto::conveyor_etl::router::{
    ClusterHealth, CreatePipelineRequest, DeletePipelineRequest, DisablePipelineRequest, GetClusterStatusRequest,
    GetPipelineRequest, PipelineConfig, Stage,
};
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_command::Command;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::proto::conveyor_etl::sidecar::stage_assignment::Target;
use conveyor_raft::proto::conveyor_etl::sidecar::{
    EventType, HeartbeatResponse, LocalService, PipelineAssignment, RegisterSidecarRequest, SidecarHeartbeatRequest,
    WatchAssignmentsRequest,
};
use conveyor_raft::quic::ClientRole;
use tokio::net::TcpListener;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::Code;
use tonic::transport::{Channel, Endpoint as Address, Server};

use crate::common::clusters::until;
use crate::support::{One, certificates, dynamic, single_node};

pub(crate) fn sidecar(id: &str, services: &[&str]) -> RegisterSidecarRequest {
    let services = services.iter().map(|name| LocalService {
        service_name: (*name).to_owned(),
        service_type: 2,
        local_endpoint: format!("127.0.0.1:8080/{name}"),
    });
    RegisterSidecarRequest {
        sidecar_id: id.to_owned(),
        pod_name: id.to_owned(),
        namespace: "shop".to_owned(),
        sidecar_endpoint: format!("{id}:50053"),
        local_services: services.collect(),
    }
}

/// An enabled pipeline whose stages are named like their services.
pub(crate) fn pipeline(id: &str, stages: &[&str]) -> CreatePipelineRequest {
    let stages = stages.iter().map(|name| Stage { id: (*name).to_owned(), parallelism: 6, ..Stage::default() });
    CreatePipelineRequest {
        config: Some(PipelineConfig {
            id: id.to_owned(),
            stages: stages.collect(),
            enabled: true,
            ..PipelineConfig::default()
        }),
    }
}

pub(crate) async fn heartbeat(sidecars: &mut SidecarCoordinatorClient<Channel>, id: &str) -> HeartbeatResponse {
    let request = SidecarHeartbeatRequest { sidecar_id: id.to_owned(), ..SidecarHeartbeatRequest::default() };
    sidecars.heartbeat(request).await.expect("answered").into_inner()
}

/// The stages of an assignment that the sidecar runs itself.
pub(crate) fn local(assignment: &PipelineAssignment) -> Vec<&str> {
    let stages = assignment.stages.iter();
    let own = stages.filter(|stage| matches!(stage.target, Some(Target::LocalEndpoint(_))));
    own.map(|stage| stage.stage_id.as_str()).collect()
}

#[tokio::test]
async fn sidecars_get_the_stages_that_they_can_run() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    let mut pipelines = RouterAdminClient::new(channel);

    let first = sidecars.register_sidecar(sidecar("a", &["read"])).await.expect("registered");
    assert!(first.get_ref().success && first.get_ref().initial_assignments.is_empty());
    assert_eq!(one.node.watchers(), 0, "its own are not counted");
    let watch = WatchAssignmentsRequest { sidecar_id: "a".to_owned() };
    let watched = sidecars.watch_pipeline_assignments(watch).await;
    let mut watched = watched.expect("watched").into_inner();

    let created = pipelines.create_pipeline(pipeline("flow", &["read", "mask"])).await;
    assert!(created.expect("created").get_ref().success);
    // Without a sidecar for each stage the pipeline takes no records.
    let waits = || one.node.applied().view.placement("flow").is_some();
    until("a placement", waits).await;
    assert_eq!(one.node.applied().view.sidecars_of("flow").count(), 0);

    let second = sidecars.register_sidecar(sidecar("b", &["mask", "read"])).await;
    assert!(second.expect("registered").get_ref().success);
    let event = watched.message().await.expect("an event").expect("more");
    assert_eq!(event.event_type(), EventType::Assigned);
    let assigned = event.assignment.expect("an assignment");
    assert_eq!((local(&assigned), assigned.is_local_complete), (vec!["read"], false));
    let target = &assigned.stages[1].target;
    assert_matches!(target, Some(Target::RemoteSidecar(to)) if to.endpoint == "b:50053");
    // Again, as after a restart: the first answer waits only a moment for the leader.
    let second = sidecars.register_sidecar(sidecar("b", &["mask", "read"]));
    let second = second.await.expect("registered").into_inner();
    let [assigned] = &second.initial_assignments[..] else {
        panic!("{second:?}");
    };
    // A target has no route back to the entry.
    assert_eq!((local(assigned), assigned.stages.len()), (vec!["mask"], 1));

    // On a shared connection, heartbeats repeat what has changed.
    let answer = heartbeat(&mut sidecars, "b").await;
    assert_matches!(&answer.commands[..], [one] if matches!(one.command, Some(Command::Assign(_))));
    assert!(!heartbeat(&mut sidecars, "unknown").await.acknowledged);

    let disable = DisablePipelineRequest { pipeline_id: "flow".to_owned(), drain: true };
    assert!(pipelines.disable_pipeline(disable).await.expect("disabled").get_ref().success);
    let event = watched.message().await.expect("an event").expect("more");
    assert_eq!(event.event_type(), EventType::Revoked);
    let answer = heartbeat(&mut sidecars, "b").await;
    assert_matches!(&answer.commands[..], [one] if matches!(one.command, Some(Command::Revoke(_))));
    drop(watched);
    one.stop().await;
}

/// The services on a tonic server of one's own, with sidecars that are soon lost.
#[tokio::test]
async fn the_stages_of_a_silent_sidecar_go_to_another() {
    let dir = tempfile::tempdir().expect("directory");
    let node = single_node(&certificates(), &dir).await;
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let address = format!("http://{}", listener.local_addr().expect("bound"));
    let services = Services::new(node.clone()).lost_after(Duration::from_secs(1));
    let server = Server::builder().add_routes(services.routes());
    let server = tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    let channel = Address::from_shared(address).expect("an address").connect_lazy();
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    let mut pipelines = RouterAdminClient::new(channel);

    let created = pipelines.create_pipeline(pipeline("flow", &["mask"])).await;
    assert!(created.expect("created").get_ref().success);
    let runs = |id: &str| node.applied().view.assignments(id).count() == 1;
    for id in ["a", "b"] {
        let registered = sidecars.register_sidecar(sidecar(id, &["mask"])).await;
        assert!(registered.expect("registered").get_ref().success);
    }
    // One is heard of at a time, and each comes back without a registration.
    for (heard, silent) in [("a", "b"), ("b", "a"), ("a", "b")] {
        let moved = async {
            while !runs(heard) || runs(silent) {
                assert!(heartbeat(&mut sidecars, heard).await.acknowledged);
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        tokio::time::timeout(Duration::from_secs(60), moved).await.expect("moved");
    }
    // Log time stands still without entries, so the leader adds one to see that the last sidecar is lost.
    let lost_at = node.applied().view.sidecars["a"].lease.renewed_us + 1_000_000;
    until("a loss", || node.applied().view.active_us() > lost_at).await;
    drop((sidecars, pipelines));
    server.abort();
    node.shutdown().await;
}

pub(crate) async fn register(registry: &mut ServiceRegistryClient<Channel>, id: &str) {
    let request = RegisterRequest {
        identity: Some(ServiceIdentity {
            service_id: id.to_owned(),
            service_type: ServiceType::Transform as i32,
            name: "mask".to_owned(),
            version: "1.2".to_owned(),
            capabilities: vec!["json".to_owned()],
            ..ServiceIdentity::default()
        }),
        endpoint: Some(Endpoint { host: "10.0.0.7".to_owned(), port: 8081, use_tls: false }),
        sidecar_id: "a".to_owned(),
        ..RegisterRequest::default()
    };
    assert!(registry.register(request).await.expect("registered").get_ref().success);
}

pub(crate) fn join(service: &str) -> JoinGroupRequest {
    JoinGroupRequest {
        service_id: service.to_owned(),
        group_id: "g".to_owned(),
        stage_id: "mask".to_owned(),
        ..JoinGroupRequest::default()
    }
}

#[tokio::test]
async fn a_service_beside_a_sidecar_lives_by_its_own_heartbeats() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let registered = SidecarCoordinatorClient::new(channel.clone()).register_sidecar(sidecar("a", &["mask"])).await;
    assert!(registered.expect("registered").get_ref().success);
    let mut registry = ServiceRegistryClient::new(channel);
    register(&mut registry, "m1").await;
    let beat = HeartbeatRequest { service_id: "m1".to_owned(), ..HeartbeatRequest::default() };
    let beats = registry.heartbeat(tokio_stream::iter([beat])).await;
    let answer = beats.expect("answered").into_inner().message().await;
    let next = answer.expect("an answer").expect("one");
    let next = next.next_heartbeat_deadline.expect("a deadline");
    assert_eq!(next.seconds, 30);
    one.stop().await;
}

#[tokio::test]
async fn a_heartbeat_that_cannot_be_read_ends_its_stream_with_an_error() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let path = format!("/{}/Heartbeat", service_registry_server::SERVICE_NAME);
    for (message, is_refused) in [(Some(vec![0xff; 3]), true), (Some(vec![0; 5 << 20]), true), (None, false)] {
        let messages = tokio_stream::iter(message.map(Into::into));
        let ended = async { dynamic::open(&channel, &path, messages).await?.message().await }.await;
        let expected = if is_refused { Err(Code::InvalidArgument) } else { Ok(None) };
        assert_eq!(ended.map_err(|status| status.code()), expected);
    }
    one.stop().await;
}

#[tokio::test]
async fn members_of_a_group_share_its_partitions_and_commit() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut registry = ServiceRegistryClient::new(channel.clone());
    let mut checkpoints = CheckpointServiceClient::new(channel.clone());
    let mut pipelines = RouterAdminClient::new(channel);
    let created = pipelines.create_pipeline(pipeline("flow", &["mask"])).await;
    assert!(created.expect("created").get_ref().success);

    register(&mut registry, "m1").await;
    register(&mut registry, "m2").await;
    let first = registry.join_group(join("m1")).await.expect("joined").into_inner();
    assert_eq!(first.assigned_partitions, [0, 1, 2, 3, 4, 5]);
    let second = registry.join_group(join("m2")).await.expect("joined").into_inner();
    assert!(second.assigned_partitions.is_empty(), "none is free yet");
    assert!(second.generation > first.generation);

    // The first learns by its heartbeats, also on a stream that never told it of the partitions.
    let beat = HeartbeatRequest { service_id: "m1".to_owned(), ..HeartbeatRequest::default() };
    let (beats, stream) = tokio::sync::mpsc::channel(1);
    beats.send(beat.clone()).await.expect("open");
    let answers = registry.heartbeat(tokio_stream::wrappers::ReceiverStream::new(stream)).await;
    let mut answers = answers.expect("answered").into_inner();
    let answer = answers.message().await.expect("an answer").expect("one");
    let told: Vec<_> = answer.commands.into_iter().map(|command| command.command).collect();
    let [Some(Partitions::Revoke(lost)), Some(Partitions::Assign(own))] = &told[..] else {
        panic!("{told:?}");
    };
    assert_eq!(lost.partitions, [3, 4, 5]);
    assert_eq!(own.partitions, [0, 1, 2]);
    let moved = || one.node.applied().view.groups["g"].members["m2"][..] == [3, 4, 5];
    tokio::time::sleep(Duration::from_millis(600)).await;
    assert!(!moved(), "the heartbeat that told the owner released them");
    beats.send(beat).await.expect("open");
    until("the move", moved).await;
    drop((beats, answers));

    // Callers say neither who they are nor what generation they know; 9 is a partition that no member has yet.
    let mut commit = async |partition, offset| {
        let request = CommitGroupOffsetRequest {
            group_id: "g".to_owned(),
            source_id: "orders".to_owned(),
            partition,
            offset,
            ..CommitGroupOffsetRequest::default()
        };
        checkpoints.commit_group_offset(request).await.map(|done| done.get_ref().success)
    };
    for (partition, offset) in [(0, 7), (5, 8), (9, 9), (0, 3)] {
        assert!(commit(partition, offset).await.expect("committed"));
    }
    let asked = GetGroupOffsetsRequest { group_id: "g".to_owned(), source_id: None };
    let known = checkpoints.get_group_offsets(asked).await.expect("read").into_inner();
    let known = &known.source_offsets["orders"].offsets;
    assert_eq!(known.iter().collect::<Vec<_>>(), [(&0, &7), (&5, &8), (&9, &9)]);

    let listed = registry.list_services(ListServicesRequest::default()).await;
    let listed = listed.expect("listed").into_inner().services;
    let identity = listed[0].identity.as_ref().expect("an identity");
    assert_eq!((identity.version.as_str(), &identity.capabilities[..]), ("1.2", &["json".to_owned()][..]));
    assert!(listed[0].metadata.as_ref().expect("metadata").labels.is_empty());
    let watched = registry.watch_services(WatchServicesRequest::default()).await;
    let mut watched = watched.expect("watched").into_inner();
    for _ in 0..2 {
        let event = watched.message().await.expect("an event").expect("more");
        assert_eq!(event.event_type, 1);
    }
    drop(watched);
    one.stop().await;
}

#[tokio::test]
async fn look_alike_ids_and_commits_without_a_group_fail_with_a_status() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut sidecars = SidecarCoordinatorClient::new(channel.clone());
    let mut admin = RouterAdminClient::new(channel.clone());
    let odd = "a\u{a0}b";
    for refused in [
        sidecars.register_sidecar(sidecar(odd, &[])).await.err(),
        admin.create_pipeline(pipeline(odd, &["mask"])).await.err(),
        admin.create_pipeline(pipeline("flow", &[odd])).await.err(),
    ] {
        assert!(refused.expect("refused").message().contains("U+00A0"));
    }
    let commit = CommitGroupOffsetRequest {
        group_id: "g".to_owned(),
        source_id: "orders".to_owned(),
        ..CommitGroupOffsetRequest::default()
    };
    let refused = CheckpointServiceClient::new(channel).commit_group_offset(commit).await;
    assert_eq!(refused.expect_err("no group").code(), Code::NotFound);
    one.stop().await;
}

#[tokio::test]
async fn many_first_commits_of_a_group_at_once_all_succeed() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut registry = ServiceRegistryClient::new(channel.clone());
    for member in ["m1", "m2"] {
        register(&mut registry, member).await;
        registry.join_group(join(member)).await.expect("joined");
    }
    let mut commits = tokio::task::JoinSet::new();
    for partition in 0..200 {
        let mut commit = tonic::Request::new(CommitGroupOffsetRequest {
            group_id: "g".to_owned(),
            source_id: "orders".to_owned(),
            partition,
            ..CommitGroupOffsetRequest::default()
        });
        commit.set_timeout(Duration::from_secs(60));
        let mut client = CheckpointServiceClient::new(channel.clone());
        commits.spawn(async move { client.commit_group_offset(commit).await.expect("committed") });
    }
    commits.join_all().await;
    let state = one.node.state().await;
    assert_eq!(state.group_offsets("g", None).count(), 200);
    assert!(state.groups["g"].members.values().all(|own| own.len() == 100));
    one.stop().await;
}

/// Programs that use `conveyor.raft.v1` assign by themselves.
#[tokio::test]
async fn assignments_of_other_programs_stay() {
    let one = One::start().await;
    let commands = [
        RouterCommand::register_service("theirs", "transform", "10.0.0.7:1"),
        RouterCommand::JoinGroup {
            service_id: "theirs".to_owned(),
            group_id: "g".to_owned(),
            stage_id: "mask".to_owned(),
        },
        RouterCommand::AssignPartitions {
            group_id: "g".to_owned(),
            assignments: [("theirs".to_owned(), vec![0])].into(),
            generation: 2,
        },
        RouterCommand::RegisterSidecar {
            sidecar_id: "a".to_owned(),
            endpoint: "a:50053".to_owned(),
            services: Vec::new(),
            pod_name: String::new(),
            namespace: String::new(),
            lease_ms: 0,
        },
        RouterCommand::AssignPipeline {
            pipeline_id: "without-a-record".to_owned(),
            sidecar_id: "a".to_owned(),
            stages: Vec::new(),
        },
    ];
    for command in commands {
        let response = one.node.propose(command).await.expect("applied");
        response.into_result().expect("accepted");
    }
    let before = one.node.applied().view.rejections();
    let commit = CommitGroupOffsetRequest {
        group_id: "g".to_owned(),
        source_id: "orders".to_owned(),
        partition: 5,
        offset: 1,
        ..CommitGroupOffsetRequest::default()
    };
    CheckpointServiceClient::new(one.channel(ClientRole::Writer).await)
        .commit_group_offset(commit)
        .await
        .expect_err("a partition without an owner");
    // The leader considers everything when it begins.
    let routes = Services::new(one.node.clone()).routes();
    tokio::time::sleep(Duration::from_secs(1)).await;
    let state = one.node.state().await;
    assert_eq!(state.rejections(), before + 1, "it was tried once");
    assert_eq!(state.groups["g"].generation, 2);
    assert_eq!(state.assignments("a").count(), 1);
    drop(routes);
    one.stop().await;
}

#[tokio::test]
async fn lower_offsets_and_watermarks_are_no_errors() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Writer).await;
    let mut checkpoints = CheckpointServiceClient::new(channel);
    for offset in [7, 3] {
        let commit = CommitOffsetRequest { source_id: "orders".to_owned(), partition: 1, offset, timestamp: None };
        assert!(checkpoints.commit_offset(commit).await.expect("committed").get_ref().success);
        let watermark = Watermark { source_id: "orders".to_owned(), partition: 1, position: offset, timestamp: None };
        let report = WatermarkRequest { watermark: Some(watermark) };
        let reported = checkpoints.report_watermark(report).await.expect("reported").into_inner();
        assert!(reported.accepted);
        assert_eq!(reported.current_global_watermark.expect("one").position, 7);
    }
    let asked = GetOffsetRequest { source_id: "orders".to_owned(), partition: None };
    let known = checkpoints.get_source_offset(asked).await.expect("read").into_inner();
    assert_eq!(known.offsets.into_iter().collect::<Vec<_>>(), [(1, 7)]);

    let offsets = PartitionOffsets { offsets: [(0, 5), (1, 6)].into() };
    let mut checkpoint = SaveCheckpointRequest {
        service_id: "mask-0".to_owned(),
        checkpoint_id: "c".to_owned(),
        data: b"state".to_vec(),
        source_offsets: [("orders".to_owned(), offsets)].into(),
    };
    checkpoints.save_checkpoint(checkpoint.clone()).await.expect("saved");
    let asked = GetCheckpointRequest { service_id: "mask-0".to_owned() };
    let kept = checkpoints.get_checkpoint(asked).await.expect("read").into_inner();
    assert_eq!((&kept.data, &kept.source_offsets), (&checkpoint.data, &checkpoint.source_offsets));
    checkpoint.data = vec![0; (1 << 20) + 1];
    let refused = checkpoints.save_checkpoint(checkpoint).await.expect_err("too large");
    assert_eq!(refused.code(), Code::InvalidArgument);
    one.stop().await;
}

#[tokio::test]
async fn watches_are_limited_and_end_with_the_edge() {
    let one = One::start_with(|options| options.limits.max_watches = 2).await;
    let channel = one.channel(ClientRole::Writer).await;
    let watch = WatchAssignmentsRequest { sidecar_id: "a".to_owned() };
    let assignments = SidecarCoordinatorClient::new(channel.clone()).watch_pipeline_assignments(watch).await;
    let mut registry = ServiceRegistryClient::new(channel);
    let services = registry.watch_services(WatchServicesRequest::default()).await;
    let third = registry.watch_services(WatchServicesRequest::default()).await;
    assert_eq!(third.expect_err("too many").code(), Code::ResourceExhausted);
    let mut assignments = assignments.expect("watched").into_inner();
    let mut services = services.expect("watched").into_inner();
    one.stop().await;
    let ended = [assignments.message().await.err(), services.message().await.err()];
    for why in ended {
        let why = why.expect("a reason");
        assert!(why.message().contains("shutting down"), "{why:?}");
    }
}

#[tokio::test]
async fn pipelines_and_the_cluster_are_described() {
    let one = One::start().await;
    let mut pipelines = RouterAdminClient::new(one.channel(ClientRole::Writer).await);
    let twice = pipelines.create_pipeline(pipeline("shop/flow", &["mask", "mask"]));
    let twice = twice.await.expect_err("two stages with one id");
    assert_eq!(twice.code(), Code::InvalidArgument);
    let mut wide = pipeline("shop/flow", &["mask"]);
    wide.config.as_mut().expect("a config").stages[0].parallelism = u32::MAX;
    let wide = pipelines.create_pipeline(wide).await;
    assert_eq!(wide.expect_err("too many partitions").code(), Code::InvalidArgument);
    let request = pipeline("shop/flow", &["mask"]);
    let created = pipelines.create_pipeline(request.clone()).await.expect("created");
    assert_eq!(created.get_ref().pipeline_id, "shop/flow");
    let asked = GetPipelineRequest { pipeline_id: "shop/flow".to_owned() };
    let found = pipelines.get_pipeline(asked).await.expect("read").into_inner();
    assert_eq!(found.config, request.config);
    let mut delete = DeletePipelineRequest { pipeline_id: "shop/flow".to_owned(), force: false };
    let refused = pipelines.delete_pipeline(delete.clone()).await.expect("answered").into_inner();
    assert!(!refused.success && refused.error.contains("enabled"));
    delete.force = true;
    assert!(pipelines.delete_pipeline(delete).await.expect("answered").get_ref().success);

    let status = pipelines.get_cluster_status(GetClusterStatusRequest {}).await;
    let status = status.expect("answered").into_inner();
    assert_eq!((status.node_id, status.leader_id, status.nodes.len()), (1, 1, 1));
    assert_eq!(status.health(), ClusterHealth::Healthy);
    one.stop().await;
}

#[tokio::test]
async fn backups_are_made_sent_and_checked() {
    let one = One::start().await;
    let refused =
        BackupServiceClient::new(one.channel(ClientRole::Writer).await).list_snapshots(ListSnapshotsRequest {}).await;
    assert_eq!(refused.expect_err("a writer").code(), Code::PermissionDenied);

    let mut backups = BackupServiceClient::new(one.channel(ClientRole::Operator).await);
    let create = CreateSnapshotRequest { snapshot_id: "0f8fad5b-d9cb".to_owned() };
    backups.create_snapshot(create).await.expect("made");
    let stream = StreamSnapshotRequest { snapshot_id: "0f8fad5b-d9cb".to_owned(), compression: 2 };
    let mut stream = backups.stream_snapshot(stream).await.expect("sent").into_inner();
    let mut file = Vec::new();
    while let Some(chunk) = stream.message().await.expect("a chunk") {
        file.extend(chunk.data);
    }
    let size = 1 + file.len() / 3;
    let chunks = file.chunks(size).enumerate().map(|(nth, data)| DataChunk {
        data: data.to_vec(),
        offset: (nth * size) as u64,
        is_last: nth == 2,
    });
    let chunks: Vec<_> = chunks.collect();
    let mut ids = Vec::new();
    for _ in 0..2 {
        let chunks = tokio_stream::iter(chunks.clone());
        let uploaded = backups.upload_snapshot(chunks).await.expect("stored").into_inner();
        ids.push(uploaded.snapshot_id);
    }
    assert_eq!(ids[0], ids[1]);
    let restore = RestoreSnapshotRequest { snapshot_id: ids.remove(0), validate_only: true };
    let restored = backups.restore_snapshot(restore).await.expect("checked").into_inner();
    assert!(restored.success && restored.state.is_some());
    let cut = tokio_stream::iter(chunks.into_iter().take(1));
    let refused = backups.upload_snapshot(cut).await.expect_err("only a part");
    assert!(refused.details().is_empty() && !refused.message().is_empty());
    let listed = backups.list_snapshots(ListSnapshotsRequest {}).await.expect("listed");
    assert_eq!(listed.get_ref().snapshots.len(), 2);
    one.stop().await;
}

#[tokio::test]
async fn an_upload_that_stops_coming_is_given_up() {
    let one = One::start_with(|options| {
        let backup = options.backup.as_mut().expect("backups");
        backup.patience = Duration::from_millis(300);
    })
    .await;
    let first = DataChunk { data: b"a part".to_vec(), ..DataChunk::default() };
    let chunks = tokio_stream::iter([first]).chain(tokio_stream::pending());
    let refused = BackupServiceClient::new(one.channel(ClientRole::Operator).await).upload_snapshot(chunks).await;
    assert_eq!(refused.expect_err("no more chunks").code(), Code::DeadlineExceeded);
    one.stop().await;
}

/// Programs of earlier releases call `conveyor.` in place of `conveyor_etl.`.
#[tokio::test]
async fn earlier_names_reach_the_same_services() {
    use conveyor_raft::proto::conveyor_etl::router::GetClusterStatusResponse;
    let one = One::start().await;
    let mut grpc = tonic::client::Grpc::new(one.channel(ClientRole::Writer).await);
    grpc.ready().await.expect("ready");
    let codec = tonic_prost::ProstCodec::<GetClusterStatusRequest, GetClusterStatusResponse>::default();
    let path = "/conveyor.router.RouterAdmin/GetClusterStatus".parse().expect("a path");
    let request = tonic::Request::new(GetClusterStatusRequest {});
    let answer = grpc.unary(request, path, codec).await.expect("answered");
    assert_eq!(answer.get_ref().leader_id, 1);
    one.stop().await;
}
