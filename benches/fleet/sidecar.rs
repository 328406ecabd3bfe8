//! A sidecar as Conveyor makes them: one plain connection, one registration, a heartbeat every 10 s and an offset
//! every 5 s.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use conveyor_raft::proto::conveyor_etl::checkpoint::CommitOffsetRequest;
use conveyor_raft::proto::conveyor_etl::checkpoint::checkpoint_service_client::CheckpointServiceClient;
use conveyor_raft::proto::conveyor_etl::sidecar::sidecar_coordinator_client::SidecarCoordinatorClient;
use conveyor_raft::proto::conveyor_etl::sidecar::{
    HeartbeatResponse, LocalService, LocalServiceHealth, RegisterSidecarRequest, ServiceType,
    SidecarHeartbeatRequest,
};
use tokio::time::{Instant, interval_at};
use tonic::Status;
use tonic::transport::{Channel, Endpoint};

use crate::patient;

pub(crate) const HEARTBEATS: Duration = Duration::from_secs(10);
const OFFSETS: Duration = Duration::from_secs(5);

/// The calls of all sidecars.
#[derive(Default)]
pub(crate) struct Calls {
    /// From the moment at which each was due.
    pub(crate) latencies: Vec<Duration>,
    /// By reason.
    pub(crate) failed: BTreeMap<String, u64>,
}

pub(crate) struct Sidecar {
    pub(crate) id: String,
    service: String,
    channel: Channel,
}

impl Sidecar {
    pub(crate) async fn register(node: &Endpoint, id: String, service: String) -> Self {
        let request = RegisterSidecarRequest {
            sidecar_id: id.clone(),
            sidecar_endpoint: "127.0.0.1:50053".to_owned(),
            local_services: vec![LocalService {
                service_name: service.clone(),
                service_type: ServiceType::Transform as i32,
                local_endpoint: "127.0.0.1:8080".to_owned(),
            }],
            ..RegisterSidecarRequest::default()
        };
        let channel = node.connect().await.expect("connected");
        let sidecar = Self {
            id,
            service,
            channel,
        };
        let registered = sidecar.client().register_sidecar(patient(request)).await;
        assert!(registered.expect("registered").get_ref().success);
        sidecar
    }

    pub(crate) fn client(&self) -> SidecarCoordinatorClient<Channel> {
        SidecarCoordinatorClient::new(self.channel.clone())
    }

    pub(crate) async fn heartbeat(&self) -> Result<HeartbeatResponse, Status> {
        let request = SidecarHeartbeatRequest {
            sidecar_id: self.id.clone(),
            service_health: vec![LocalServiceHealth {
                service_name: self.service.clone(),
                healthy: true,
                active_requests: 0,
            }],
            load: None,
        };
        let answer = self.client().heartbeat(request).await?.into_inner();
        let answer = Some(answer).filter(|answer| answer.acknowledged);
        answer.ok_or_else(|| Status::not_found("not acknowledged"))
    }

    async fn commit(&self, offset: u64) -> Result<(), Status> {
        let request = CommitOffsetRequest {
            source_id: self.id.clone(),
            offset,
            ..CommitOffsetRequest::default()
        };
        let mut client = CheckpointServiceClient::new(self.channel.clone());
        client.commit_offset(request).await.map(drop)
    }

    /// Calls for ever. `phase`, 0 to 1, delays the first calls, as if the pods had started at different times.
    pub(crate) async fn run(self, phase: f64, calls: Arc<Mutex<Calls>>) {
        let every = |period: Duration| interval_at(Instant::now() + period.mul_f64(phase), period);
        let (mut heartbeats, mut offsets) = (every(HEARTBEATS), every(OFFSETS));
        for offset in 0.. {
            let (due, result) = tokio::select! {
                due = heartbeats.tick() => (due, self.heartbeat().await.map(drop)),
                due = offsets.tick() => (due, self.commit(offset).await),
            };
            let mut calls = calls.lock().expect("no panic");
            calls.latencies.push(due.elapsed());
            if let Err(status) = result {
                *calls
                    .failed
                    .entry(format!("{:?}", status.code()))
                    .or_default() += 1;
            }
        }
    }
}
