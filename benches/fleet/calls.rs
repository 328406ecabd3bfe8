//! The calls of Conveyor's sidecars and services.
//!
//! A sidecar's pod has three services. One reads a source with four partitions, one keeps a checkpoint, and one is a
//! member of a consumer group, where it reads eight partitions.

use conveyor_raft::proto::conveyor_etl::{checkpoint, common, registry, router, sidecar};
use prost::Message;

use crate::http2::Request;

const SERVICES: [&str; 3] = ["source", "transform", "sink"];
const GROUP_PARTITIONS: u32 = 8;
const SOURCE_PARTITIONS: u32 = 4;
const CHECKPOINT_BYTES: usize = 4 << 10;
/// A service expires, and a sidecar is lost, after this long without a renewal or heartbeat.
pub(crate) const LEASE_SECONDS: f64 = 30.0;
pub(crate) const GROUP_MEMBERS: u32 = 4;
/// For each sidecar of a pipeline, the stage whose service it offers: two replicas of the source and of the
/// transform, and one of the sink.
pub(crate) const REPLICAS: [usize; 5] = [0, 0, 1, 1, 2];

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Kind {
    Heartbeat,
    Renewal,
    GroupOffset,
    SourceOffset,
    Watermark,
    Checkpoint,
    /// The two calls with which the operator reconciles a pipeline.
    Update,
    Enable,
}

/// Each kind of call, how many of them a sidecar repeats, and after how many seconds.
const MIXTURE: [(Kind, u32, f64); 6] = [
    (Kind::Heartbeat, 1, 10.0),
    (Kind::Renewal, SERVICES.len() as u32, 10.0),
    (Kind::GroupOffset, GROUP_PARTITIONS, 5.0),
    (Kind::SourceOffset, SOURCE_PARTITIONS, 5.0),
    (Kind::Watermark, SOURCE_PARTITIONS, 5.0),
    (Kind::Checkpoint, 1, 60.0),
];

impl Kind {
    /// Whether a lease depends on the call.
    pub(crate) fn keeps_alive(self) -> bool {
        matches!(self, Self::Heartbeat | Self::Renewal)
    }
}

/// The calls a second of one sidecar, counting the kinds that `counts` accepts.
pub(crate) fn rate_of_sidecar(counts: impl Fn(Kind) -> bool) -> f64 {
    let kinds = MIXTURE.iter().filter(|(kind, ..)| counts(*kind));
    kinds.map(|(_, count, period)| f64::from(*count) / period).sum()
}

/// A call that a sidecar, one of its services or the operator repeats.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Call {
    pub(crate) sidecar: u32,
    pub(crate) kind: Kind,
    /// The service, the partition or the pipeline.
    pub(crate) nth: u32,
    /// The pool of services that the sidecar belongs to, or that the pipeline uses.
    pool: u32,
    /// Numbers the calls of the whole fleet without gaps.
    pub(crate) number: u32,
}

impl Call {
    pub(crate) fn all_of(sidecar: u32) -> impl Iterator<Item = Self> {
        let count: u32 = MIXTURE.iter().map(|(_, count, _)| count).sum();
        let all = MIXTURE.iter();
        let all = all.flat_map(|&(kind, count, _)| (0..count).map(move |nth| (kind, nth)));
        all.zip(0..).map(move |((kind, nth), slot)| Self {
            sidecar,
            kind,
            nth,
            pool: pool_of(sidecar),
            // The rotation keeps a kind of call from always going to the same node.
            number: sidecar * count + (slot + sidecar) % count,
        })
    }

    /// The heartbeat of a sidecar without services, in a fleet that offers the stages of `pools` different pipelines.
    pub(crate) fn heartbeat(sidecar: u32, pools: u32) -> Self {
        Self { sidecar, kind: Kind::Heartbeat, nth: 0, pool: pool_of(sidecar) % pools, number: sidecar }
    }

    pub(crate) fn reconcile(pipeline: u32, pools: u32) -> [Self; 2] {
        [(Kind::Update, 0), (Kind::Enable, 1)].map(|(kind, slot)| Self {
            sidecar: 0,
            kind,
            nth: pipeline,
            pool: pipeline % pools,
            number: 2 * pipeline + slot,
        })
    }

    /// The seconds after which it is repeated at a pace of 1.
    pub(crate) fn period(self) -> f64 {
        MIXTURE.get(self.kind as usize).map_or(1.0, |(.., period)| *period)
    }

    /// The operator makes all its calls on one connection.
    pub(crate) fn connection(self) -> usize {
        match self.kind {
            Kind::Update | Kind::Enable => 0,
            _ => self.number as usize,
        }
    }

    /// The registration of the sidecar that makes this call.
    pub(crate) fn registration(self) -> Request {
        register_pod(self.sidecar, offered(self.sidecar, self.pool), self.sidecar)
    }

    /// The call to conveyor-raft. `position` must rise from one call to the next.
    pub(crate) fn request(self, position: u64) -> Request {
        let number = self.sidecar;
        let nth = self.nth;
        let source_id = format!("shop/orders-{number}");
        match self.kind {
            Kind::Heartbeat => heartbeat(number, self.pool),
            Kind::Update => update_pipeline(nth, self.pool),
            Kind::Enable => enable_pipeline(nth),
            Kind::Renewal => Request {
                stream: Some(self.number),
                ..unary(
                    "/conveyor_etl.registry.ServiceRegistry/Heartbeat",
                    &registry::HeartbeatRequest { service_id: service_id(number, nth as usize), ..Default::default() },
                )
            },
            Kind::GroupOffset => unary(
                "/conveyor_etl.checkpoint.CheckpointService/CommitGroupOffset",
                &checkpoint::CommitGroupOffsetRequest {
                    group_id: group_id(number),
                    source_id: format!("shop/events-{}", number / GROUP_MEMBERS),
                    partition: number % GROUP_MEMBERS * GROUP_PARTITIONS + nth,
                    offset: position,
                    timestamp: None,
                },
            ),
            Kind::SourceOffset => unary(
                "/conveyor_etl.checkpoint.CheckpointService/CommitOffset",
                &checkpoint::CommitOffsetRequest { source_id, partition: nth, offset: position, timestamp: None },
            ),
            Kind::Watermark => unary(
                "/conveyor_etl.checkpoint.CheckpointService/ReportWatermark",
                &checkpoint::WatermarkRequest {
                    watermark: Some(common::Watermark {
                        source_id,
                        partition: nth,
                        position,
                        timestamp: Some(prost_types::Timestamp {
                            seconds: 1_800_000_000 + (position / 1_000_000) as i64,
                            nanos: 0,
                        }),
                    }),
                },
            ),
            Kind::Checkpoint => unary(
                "/conveyor_etl.checkpoint.CheckpointService/SaveCheckpoint",
                &checkpoint::SaveCheckpointRequest {
                    service_id: service_id(number, 1),
                    checkpoint_id: position.to_string(),
                    data: vec![position as u8; CHECKPOINT_BYTES],
                    ..Default::default()
                },
            ),
        }
    }
}

/// Conveyor's responses to commands all start with a flag, named `success`, `accepted` or `acknowledged`.
#[derive(Message)]
struct Response {
    #[prost(bool, tag = "1")]
    success: bool,
}

pub(crate) fn is_success(response: &[u8]) -> bool {
    Response::decode(response).expect("a response").success
}

pub(crate) fn unary(path: &'static str, message: &impl Message) -> Request {
    Request { path, message: message.encode_to_vec(), stream: None, expiry: None }
}

fn sidecar_id(sidecar: u32) -> String {
    format!("shop/pod-{sidecar}")
}

fn service_id(sidecar: u32, service: usize) -> String {
    format!("shop/pod-{sidecar}/{}", SERVICES[service])
}

fn group_id(sidecar: u32) -> String {
    format!("shop/group-{}", sidecar / GROUP_MEMBERS)
}

/// Conveyor's enums of service types and stage types all number source, transform and sink from 1.
fn type_of(stage: usize) -> i32 {
    stage as i32 + 1
}

fn pool_of(sidecar: u32) -> u32 {
    sidecar / REPLICAS.len() as u32
}

/// The name and the type of the service that a sidecar offers to pipelines.
fn offered(sidecar: u32, pool: u32) -> (String, i32) {
    let stage = REPLICAS[sidecar as usize % REPLICAS.len()];
    (format!("{}-{pool}", SERVICES[stage]), type_of(stage))
}

pub(crate) fn register_sidecar(number: u32) -> Request {
    register_pod(number, offered(number, pool_of(number)), number)
}

fn heartbeat(number: u32, pool: u32) -> Request {
    unary(
        "/conveyor_etl.sidecar.SidecarCoordinator/Heartbeat",
        &sidecar::SidecarHeartbeatRequest {
            sidecar_id: sidecar_id(number),
            service_health: vec![sidecar::LocalServiceHealth {
                service_name: offered(number, pool).0,
                healthy: true,
                active_requests: 1,
            }],
            load: None,
        },
    )
}

/// Registers a sidecar that offers a stage of the first pipeline, at the address with this number.
pub(crate) fn register_replica(number: u32, stage: usize, address: u32) -> Request {
    register_pod(number, (format!("{}-0", SERVICES[stage]), type_of(stage)), address)
}

fn register_pod(number: u32, (service_name, service_type): (String, i32), address: u32) -> Request {
    unary(
        "/conveyor_etl.sidecar.SidecarCoordinator/RegisterSidecar",
        &sidecar::RegisterSidecarRequest {
            sidecar_id: sidecar_id(number),
            pod_name: format!("pod-{number}"),
            namespace: "shop".to_owned(),
            sidecar_endpoint: format!("pod-{address}.invalid:50053"),
            local_services: vec![sidecar::LocalService {
                service_name,
                service_type,
                local_endpoint: "127.0.0.1:8080".to_owned(),
            }],
        },
    )
}

pub(crate) fn register_services(sidecar: u32) -> impl Iterator<Item = Request> {
    (0..SERVICES.len()).map(move |service| {
        unary(
            "/conveyor_etl.registry.ServiceRegistry/Register",
            &registry::RegisterRequest {
                identity: Some(common::ServiceIdentity {
                    service_id: service_id(sidecar, service),
                    service_type: type_of(service),
                    name: format!("orders-{}-{}", SERVICES[service], sidecar / GROUP_MEMBERS),
                    ..Default::default()
                }),
                endpoint: Some(common::Endpoint {
                    host: format!("pod-{sidecar}.invalid"),
                    port: 8080 + service as u32,
                    use_tls: false,
                }),
                ..Default::default()
            },
        )
    })
}

pub(crate) fn join_group(sidecar: u32) -> Request {
    unary(
        "/conveyor_etl.registry.ServiceRegistry/JoinGroup",
        &registry::JoinGroupRequest {
            service_id: service_id(sidecar, 2),
            group_id: group_id(sidecar),
            stage_id: "sink".to_owned(),
            partition_preferences: Vec::new(),
        },
    )
}

pub(crate) fn create_pipeline(number: u32, pool: u32) -> Request {
    let config = Some(pipeline(number, pool));
    unary("/conveyor_etl.router.RouterAdmin/CreatePipeline", &router::CreatePipelineRequest { config })
}

fn update_pipeline(number: u32, pool: u32) -> Request {
    let request =
        router::UpdatePipelineRequest { pipeline_id: pipeline_id(number), config: Some(pipeline(number, pool)) };
    unary("/conveyor_etl.router.RouterAdmin/UpdatePipeline", &request)
}

fn enable_pipeline(number: u32) -> Request {
    let request = router::EnablePipelineRequest { pipeline_id: pipeline_id(number) };
    unary("/conveyor_etl.router.RouterAdmin/EnablePipeline", &request)
}

fn pipeline_id(number: u32) -> String {
    format!("shop/flow-{number}")
}

/// An enabled pipeline of three stages in a chain, as Conveyor's operator makes it. Pipelines with the same
/// `pool` share their sidecars.
fn pipeline(number: u32, pool: u32) -> router::PipelineConfig {
    let id = |stage: usize| format!("flow-{number}-{}", SERVICES[stage]);
    let stages = (0..SERVICES.len()).map(|stage| router::Stage {
        id: id(stage),
        name: id(stage),
        stage_type: type_of(stage),
        service_selector: Some(router::ServiceSelector {
            service_name: format!("{}-{pool}", SERVICES[stage]),
            ..Default::default()
        }),
        routing_rules: Vec::new(),
        parallelism: 1,
    });
    let edges = (1..SERVICES.len()).map(|stage| router::Edge {
        from_stage: id(stage - 1),
        to_stage: id(stage),
        condition: None,
    });
    router::PipelineConfig {
        id: pipeline_id(number),
        name: format!("flow-{number}"),
        stages: stages.collect(),
        edges: edges.collect(),
        enabled: true,
        ..Default::default()
    }
}

pub(crate) fn get_metrics() -> Request {
    let request = router::GetMetricsRequest::default();
    unary("/conveyor_etl.router.RouterAdmin/GetMetrics", &request)
}

pub(crate) fn metric(response: &[u8], name: &str) -> u64 {
    let response = router::GetMetricsResponse::decode(response).expect("metrics");
    response.metrics[name] as u64
}

/// A call that conveyor-raft and etcd both answer without their logs.
pub(crate) fn check_health() -> Request {
    unary("/grpc.health.v1.Health/Check", &())
}
