//! Conversion between Conveyor's messages and the router's records.

use std::collections::BTreeMap;
use std::time::Duration;

use prost_types::Timestamp;

use crate::conveyor::description::WEIGHT_LABEL;
use crate::router::{EventTime, GlobalWatermark, Health, RouterState, ServiceState, StageAssignment, StageTarget};

use crate::proto::conveyor_etl::common::{Endpoint, HealthStatus, ServiceIdentity, ServiceType, Watermark};
use crate::proto::conveyor_etl::registry::{RegisteredService, ServiceHealth, ServiceMetadata};
use crate::proto::conveyor_etl::sidecar::stage_assignment::Target;
use crate::proto::conveyor_etl::sidecar::{self, RemoteSidecar};

/// Labels that hold what a service's record has no field for. They are not shown as labels.
const RESERVED: &str = "conveyor-etl/";
const VERSION: &str = "conveyor-etl/version";
const CAPABILITIES: &str = "conveyor-etl/capabilities";
const RECORD_TYPES: &str = "conveyor-etl/record-types";
const MAX_REQUESTS: &str = "conveyor-etl/max-concurrent-requests";
const TLS: &str = "conveyor-etl/tls";
/// The weight of a service that states none.
const DEFAULT_WEIGHT: u32 = 100;
/// The most concurrent requests of a service that states no limit.
const DEFAULT_REQUESTS: u32 = 100;

pub(super) fn timestamp(ms: u64) -> Timestamp {
    Timestamp { seconds: (ms / 1000) as i64, nanos: (ms % 1000) as i32 * 1_000_000 }
}

pub(super) fn duration(ms: u32) -> prost_types::Duration {
    prost_types::Duration { seconds: i64::from(ms / 1000), nanos: (ms % 1000) as i32 * 1_000_000 }
}

/// Whole milliseconds; `None` for none and for negative ones.
pub(super) fn milliseconds(duration: Option<prost_types::Duration>) -> Option<u64> {
    let duration = Duration::try_from(duration?).ok()?;
    u64::try_from(duration.as_millis()).ok()
}

pub(super) fn event_time(timestamp: Option<Timestamp>) -> Option<EventTime> {
    timestamp.map(|timestamp| EventTime { seconds: timestamp.seconds, nanos: timestamp.nanos })
}

pub(super) fn watermark(source: &str, watermark: GlobalWatermark) -> Watermark {
    Watermark {
        source_id: source.to_owned(),
        partition: watermark.partition,
        position: watermark.position,
        timestamp: watermark.event_time.map(|time| Timestamp { seconds: time.seconds, nanos: time.nanos }),
    }
}

/// The word of a service type in the state.
pub(super) fn type_word(service_type: ServiceType) -> &'static str {
    match service_type {
        ServiceType::Unspecified => "unknown",
        ServiceType::Source => "source",
        ServiceType::Transform => "transform",
        ServiceType::Sink => "sink",
        ServiceType::Lookup => "lookup",
    }
}

fn service_type(word: &str) -> ServiceType {
    match word {
        "source" => ServiceType::Source,
        "transform" => ServiceType::Transform,
        "sink" => ServiceType::Sink,
        "lookup" => ServiceType::Lookup,
        _ => ServiceType::Unspecified,
    }
}

pub(super) fn health(status: HealthStatus) -> Health {
    match status {
        HealthStatus::Unspecified => Health::Unknown,
        HealthStatus::Healthy => Health::Healthy,
        HealthStatus::Degraded => Health::Degraded,
        HealthStatus::Unhealthy => Health::Unhealthy,
    }
}

pub(super) fn health_status(health: Health) -> HealthStatus {
    match health {
        Health::Unknown => HealthStatus::Unspecified,
        Health::Healthy => HealthStatus::Healthy,
        Health::Degraded => HealthStatus::Degraded,
        Health::Unhealthy => HealthStatus::Unhealthy,
    }
}

/// `HOST:PORT`, with brackets around an IPv6 address.
pub(super) fn address(endpoint: &Endpoint) -> String {
    let host = &endpoint.host;
    let port = endpoint.port;
    if host.contains(':') && !host.starts_with('[') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
}

fn endpoint(service: &ServiceState) -> Endpoint {
    let (host, port) = service.endpoint.rsplit_once(':').unwrap_or((&service.endpoint, ""));
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    Endpoint {
        host: host.to_owned(),
        port: port.parse().unwrap_or_default(),
        use_tls: service.labels.contains_key(TLS),
    }
}

/// The labels of a service, with those for what its record has no field for.
pub(in crate::conveyor) fn labels(
    identity: &ServiceIdentity,
    endpoint: &Endpoint,
    metadata: ServiceMetadata,
) -> BTreeMap<String, String> {
    let or = |number: u32, other: u32| if number == 0 { other } else { number }.to_string();
    let more = [
        (VERSION, identity.version.clone()),
        (CAPABILITIES, identity.capabilities.join(",")),
        (RECORD_TYPES, metadata.record_types_handled.join(",")),
        (MAX_REQUESTS, or(metadata.max_concurrent_requests, DEFAULT_REQUESTS)),
        (WEIGHT_LABEL, or(metadata.weight, DEFAULT_WEIGHT)),
        (TLS, if endpoint.use_tls { "true".to_owned() } else { String::new() }),
    ];
    let more = more.into_iter().filter(|(_, value)| !value.is_empty());

    let mut labels = metadata.labels;
    labels.extend(more.map(|(key, value)| (key.to_owned(), value)));
    labels
}

fn list(service: &ServiceState, label: &str) -> Vec<String> {
    let all = service.labels.get(label).into_iter();
    all.flat_map(|all| all.split(',')).map(str::to_owned).collect()
}

fn number(service: &ServiceState, label: &str) -> Option<u32> {
    service.labels.get(label)?.parse().ok()
}

pub(super) fn weight(service: &ServiceState) -> u32 {
    number(service, WEIGHT_LABEL).unwrap_or(DEFAULT_WEIGHT)
}

pub(super) fn registered(state: &RouterState, service: &ServiceState) -> RegisteredService {
    let labels = service.labels.iter().filter(|(key, _)| !key.starts_with(RESERVED));
    let heartbeat = state.lease_of(service).last_heartbeat_ms;
    RegisteredService {
        identity: Some(ServiceIdentity {
            service_id: (&service.service_id).into(),
            service_type: service_type(&service.service_type) as i32,
            name: (&service.service_name).into(),
            version: service.labels.get(VERSION).cloned().unwrap_or_default(),
            capabilities: list(service, CAPABILITIES),
            group_id: service.group_id.as_ref().map(Into::into).unwrap_or_default(),
        }),
        endpoint: Some(endpoint(service)),
        metadata: Some(ServiceMetadata {
            labels: labels.map(|(key, value)| (key.clone(), value.clone())).collect(),
            record_types_handled: list(service, RECORD_TYPES),
            max_concurrent_requests: number(service, MAX_REQUESTS).unwrap_or_default(),
            weight: weight(service),
        }),
        health: Some(ServiceHealth { status: health_status(service.health) as i32, ..ServiceHealth::default() }),
        registered_at: Some(timestamp(service.registered_at_ms)),
        last_heartbeat: Some(timestamp(heartbeat)),
        assigned_partitions: partitions(state, &service.service_id),
    }
}

/// The partitions of a service in all its groups.
pub(super) fn partitions(state: &RouterState, service: &str) -> Vec<u32> {
    let own = state.groups_of(service).filter_map(|group| group.members.get(service));
    let mut partitions: Vec<u32> = own.flat_map(|own| own.iter().copied()).collect();
    partitions.sort_unstable();
    partitions.dedup();
    partitions
}

/// An assignment as a sidecar is told of it; `None` if it is revoked.
pub(super) fn assignment(state: &RouterState, sidecar: &str, pipeline: &str) -> Option<sidecar::PipelineAssignment> {
    let assignment = state.sidecars.get(sidecar)?.assignments.get(pipeline)?;
    let stages = &assignment.stages;
    let is_local = |stage: &StageAssignment| matches!(stage.target, StageTarget::Local { .. });
    let count = match state.placement(pipeline) {
        // A target never has all stages, although it may have as many as the version that it is to replace.
        Some(placement) if placement.runner(sidecar).is_some_and(|runner| !runner.entry) => Some(0),
        Some(placement) => Some(placement.stages.len()),
        None => {
            let config = state.pipelines.get(pipeline).and_then(|pipeline| pipeline.description());
            config.map(|config| config.stages.len())
        }
    };
    let is_whole = count.is_none_or(|count| count == stages.len());

    Some(sidecar::PipelineAssignment {
        pipeline_id: pipeline.to_owned(),
        is_local_complete: is_whole && stages.iter().all(is_local),
        stages: stages.iter().map(stage).collect(),
    })
}

fn stage(stage: &StageAssignment) -> sidecar::StageAssignment {
    let target = match &stage.target {
        StageTarget::Local { endpoint } => Target::LocalEndpoint(endpoint.clone()),
        StageTarget::Remote { sidecar_id, endpoint } => {
            Target::RemoteSidecar(RemoteSidecar { sidecar_id: sidecar_id.clone(), endpoint: endpoint.clone() })
        }
    };
    sidecar::StageAssignment { stage_id: stage.stage_id.clone(), target: Some(target) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn addresses_are_written_and_read_back() {
        for (host, port, text) in [
            ("10.0.0.7", 8081, "10.0.0.7:8081"),
            ("mask.shop.svc", 1, "mask.shop.svc:1"),
            ("fd00::7", 8081, "[fd00::7]:8081"),
        ] {
            let given = Endpoint { host: host.to_owned(), port, use_tls: true };
            assert_eq!(address(&given), text);
            let mut service = crate::conveyor::tests::service("s", text);
            let labels = labels(&ServiceIdentity::default(), &given, ServiceMetadata::default());
            service.labels = labels.into();
            assert_eq!(endpoint(&service), given);
        }
    }

    #[test]
    fn durations_below_zero_are_none() {
        let given = |seconds| milliseconds(Some(prost_types::Duration { seconds, nanos: 0 }));
        assert_eq!((given(2), given(-2), milliseconds(None)), (Some(2000), None, None));
    }
}
