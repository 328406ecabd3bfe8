//! Records for the tests of this module. Whole conversations are in `tests/grpc/conveyor/services.rs`.

use std::sync::Arc;

use crate::router::{Lease, RouterCommand, RouterState, RouterStateMachine, ServiceState};
use crate::state_machine::{ApplyContext, Changes, StateMachine};

use crate::proto::conveyor_etl::router::{PipelineConfig, Stage};

/// A state machine without a node.
#[derive(Default)]
pub(super) struct Replica {
    machine: RouterStateMachine,
}

impl Replica {
    pub(super) fn apply(&mut self, command: RouterCommand) {
        let at = ApplyContext { index: self.state().index() + 1, term: 1, time_us: 1_000_000 };
        let mut changes = Changes::recording(false);
        changes.begin(at.index, at.time_us);
        let response = self.machine.apply_and_tell(&at, command, &mut changes);
        changes.end();
        response.into_result().expect("accepted");
    }

    pub(super) fn state(&self) -> &RouterState {
        self.machine.state()
    }
}

/// A pipeline whose stages are named like the services that run them.
pub(super) fn pipeline(id: &str, stages: &[&str]) -> PipelineConfig {
    let stages = stages.iter().map(|name| Stage { id: (*name).to_owned(), ..Stage::default() });
    PipelineConfig { id: id.to_owned(), stages: stages.collect(), ..PipelineConfig::default() }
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
