//! Records for the tests of this module. Whole conversations are in `tests/grpc/conveyor.rs`.

use std::sync::Arc;

use crate::router::{
    Lease, Rejection, RouterCommand, RouterState, RouterStateMachine, ServiceState, SidecarService,
    SidecarState,
};
use crate::state_machine::{ApplyContext, Changes, StateMachine};

use crate::proto::conveyor_etl::router::{PipelineConfig, Stage};

/// A state machine without a node.
#[derive(Default)]
pub(super) struct Replica {
    machine: RouterStateMachine,
    pub(super) seconds: u64,
}

impl Replica {
    pub(super) fn apply(&mut self, command: RouterCommand) {
        self.try_apply(command).expect("accepted");
    }

    /// Returns the keys of the records that changed.
    pub(super) fn try_apply(&mut self, command: RouterCommand) -> Result<Vec<String>, Rejection> {
        let at = ApplyContext {
            index: self.state().index() + 1,
            term: 1,
            time_us: (1 + self.seconds) * 1_000_000,
        };
        let mut changes = Changes::recording(false);
        changes.begin(at.index, at.time_us);
        let response = self.machine.apply_and_tell(&at, command, &mut changes);
        changes.end();
        response.into_result()?;
        Ok(changes.iter().map(|it| it.key.into_owned()).collect())
    }

    pub(super) fn state(&self) -> &RouterState {
        self.machine.state()
    }
}

pub(super) fn sidecar(id: &str, services: &[&str]) -> SidecarState {
    let services = services.iter().map(|name| SidecarService {
        service_name: (*name).into(),
        service_type: "transform".into(),
        local_endpoint: format!("127.0.0.1:8080/{name}").into(),
        health: crate::router::Health::Healthy,
    });
    SidecarState {
        sidecar_id: id.into(),
        endpoint: format!("{id}:50053").into(),
        pod_name: "".into(),
        namespace: "".into(),
        services: services.collect(),
        assignments: Default::default(),
        assignments_revision: 0,
        registered_at_ms: 0,
        revision: 1,
        timestamp: 0,
        lease: Lease::default(),
    }
}

/// A pipeline whose stages are named like the services that run them.
pub(super) fn pipeline(id: &str, stages: &[&str]) -> PipelineConfig {
    let stages = stages.iter().map(|name| Stage {
        id: (*name).to_owned(),
        ..Stage::default()
    });
    PipelineConfig {
        id: id.to_owned(),
        stages: stages.collect(),
        ..PipelineConfig::default()
    }
}

pub(super) fn service(id: &str, endpoint: &str) -> ServiceState {
    ServiceState {
        service_id: id.into(),
        service_type: "transform".into(),
        endpoint: endpoint.into(),
        service_name: id.into(),
        labels: Arc::default(),
        group_id: None,
        sidecar_id: None,
        health: crate::router::Health::Healthy,
        registered_at_ms: 0,
        revision: 1,
        lease: Lease::default(),
    }
}
