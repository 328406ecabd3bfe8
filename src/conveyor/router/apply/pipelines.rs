//! Pipelines.

use std::sync::Arc;

use super::store::Store;
use super::{Applied, CommandOutput, Rejection, applied, at_most, limits, not_found, outcome, unchanged};
use crate::router::{Id, PipelineState, Placement, SidecarState};
use crate::state_machine::Cause;

impl Store<'_> {
    pub(super) fn create_pipeline(&mut self, id: String, name: String, config: Vec<u8>) -> Applied {
        let pipeline_id = Id::from(id);
        let name = if name.is_empty() { pipeline_id.clone() } else { Id::from(name) };
        if let Some(old) = self.state.pipelines.get(&*pipeline_id) {
            let version = old.version;
            return if old.name == name && *old.config == *config {
                unchanged(CommandOutput::Pipeline { version })
            } else {
                Err(Rejection::AlreadyExists { version })
            };
        }
        at_most("pipelines", self.state.pipelines.len() + 1, limits::MAX_PIPELINES)?;

        let time_ms = self.state.clock.time_ms();
        self.put_pipeline(PipelineState {
            pipeline_id,
            name,
            config: config.into(),
            enabled: false,
            version: 1,
            created_at_ms: time_ms,
            updated_at_ms: time_ms,
            revision: self.state.clock.index,
        });
        applied(CommandOutput::Pipeline { version: 1 })
    }

    pub(super) fn update_pipeline(&mut self, id: &str, config: Vec<u8>, expected: Option<u64>) -> Applied {
        let old = self.state.pipelines.get(id).cloned().ok_or_else(|| not_found("pipeline", id))?;

        let current = old.version;
        // Before the version: a repeated update succeeds if the first one did.
        if *old.config == *config {
            return unchanged(CommandOutput::Pipeline { version: current });
        }
        if expected.is_some_and(|expected| expected != current) {
            return Err(Rejection::VersionMismatch { current });
        }

        let version = current + 1;
        self.put_pipeline(PipelineState {
            config: config.into(),
            version,
            updated_at_ms: self.state.clock.time_ms(),
            revision: self.state.clock.index,
            ..PipelineState::clone(&old)
        });
        applied(CommandOutput::Pipeline { version })
    }

    pub(super) fn set_enabled(&mut self, id: &str, enabled: bool) -> Applied {
        let old = self.state.pipelines.get(id).cloned().ok_or_else(|| not_found("pipeline", id))?;
        let output = CommandOutput::Pipeline { version: old.version };
        if old.enabled == enabled {
            return unchanged(output);
        }
        self.put_pipeline(PipelineState {
            enabled,
            updated_at_ms: self.state.clock.time_ms(),
            revision: self.state.clock.index,
            ..PipelineState::clone(&old)
        });
        applied(output)
    }

    pub(super) fn delete_pipeline(&mut self, id: &str) -> Applied {
        let gone = self.take_pipeline(id).is_some();
        let sidecars: Vec<Id> = self.state.indexes.sidecars_by_pipeline.of(id).cloned().collect();
        self.changes.set_cause(Cause::Cascade);
        self.change_placement(id, |placement| {
            placement.revoke_all();
            *placement = Placement { runners: std::mem::take(&mut placement.runners), ..Placement::default() };
        });
        for sidecar in &sidecars {
            self.drop_assignment(sidecar, id);
        }
        let changed = gone || !sidecars.is_empty();
        outcome(changed, CommandOutput::PipelineDeleted { sidecars })
    }

    /// Removes a pipeline from a sidecar; returns whether it was assigned.
    pub(super) fn drop_assignment(&mut self, sidecar: &str, pipeline: &str) -> bool {
        let Some(old) = self.state.sidecars.get(sidecar) else {
            return false;
        };
        let mut new = SidecarState::clone(old);
        if new.assignments.remove(pipeline).is_none() {
            return false;
        }
        new.assignments_revision = self.state.clock.index;
        self.put_sidecar(new);
        true
    }

    pub(super) fn sidecar(&self, id: &str) -> Option<Arc<SidecarState>> {
        self.state.sidecars.get(id).cloned()
    }
}
