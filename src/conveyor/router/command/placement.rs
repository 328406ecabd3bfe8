//! The scheduler's decision for a pipeline, from which the tables of its sidecars are derived.
//!
//! Conveyor's sidecar runs its whole table for each batch that it receives. So only the sidecars where records enter
//! hold remote routes, one to each target, and a target holds nothing but its own stages.

use serde::{Deserialize, Serialize};

use crate::router::Id;

/// Where a pipeline runs.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Placement {
    /// The version of the pipeline that the stages belong to.
    pub version: u64,
    /// The stages, in order.
    pub stages: Vec<PlacedStage>,
    /// The pools whose members take records.
    pub sources: Vec<PlacedSource>,
    /// The other sidecars that run stages, are about to, or may still have a table.
    pub runners: Vec<Runner>,
    /// Why the pipeline's current version is not placed.
    pub waits: Vec<Wait>,
}

/// A stage of a [`Placement`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacedStage {
    /// The ID of the stage.
    pub stage_id: Id,
    /// The name of the service that runs it.
    pub service: Id,
    /// source, transform or sink; empty if the pipeline does not say.
    pub service_type: Id,
    /// The most sidecars that share the stage, unless it is a source.
    pub replicas: u32,
    /// The source stages whose records reach it; empty for all.
    pub fed_by: Vec<Id>,
}

/// A pool whose members take the records of a pipeline.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PlacedSource {
    /// The pool.
    pub pool_id: Id,
    /// The stages that its members run themselves, the source stage first.
    pub stages: Vec<Id>,
}

/// A member of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Replica {
    /// The sidecar.
    pub sidecar_id: Id,
    /// One for each stage that the members of the pool run.
    pub local_endpoints: Vec<Id>,
}

/// A sidecar that runs stages, other than as a member of a pool.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Runner {
    /// The sidecar.
    pub sidecar_id: Id,
    /// Where other sidecars reach it.
    pub endpoint: Id,
    /// Whether it takes the records of a pipeline without a source stage.
    pub entry: bool,
    /// Whether it has a table, and whether routes lead to it.
    pub state: RunnerState,
    /// The stages that it runs.
    pub stages: Vec<Id>,
    /// One for each stage.
    pub local_endpoints: Vec<Id>,
}

/// The steps by which a sidecar takes up stages and gives them away, in their order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum RunnerState {
    /// The sidecar has a table. Routes follow once it has received it.
    Joining,
    /// Routes lead to the sidecar.
    Active,
    /// Routes lead to the sidecar until its replacement has received its table.
    Replaced,
    /// The sidecar keeps its table until the entries have received their new routes.
    Leaving,
    /// The sidecar has no table. Until all sidecars know that, it must not be given other stages.
    Revoked,
}

/// Why a stage has no sidecar.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Wait {
    /// The stage.
    pub stage_id: Id,
    /// The name of its service.
    pub service: Id,
    /// What it waits for, in words.
    pub reason: Id,
}

impl PlacedStage {
    /// Whether records enter here.
    pub fn is_source(&self) -> bool {
        self.service_type == "source"
    }
}

impl RunnerState {
    pub(crate) const ALL: [Self; 5] = [Self::Joining, Self::Active, Self::Replaced, Self::Leaving, Self::Revoked];

    /// Returns the name that commands use.
    pub fn as_str(self) -> &'static str {
        ["joining", "active", "replaced", "leaving", "revoked"][self as usize]
    }

    /// Whether records pass the sidecar.
    pub fn is_routed(self) -> bool {
        matches!(self, Self::Active | Self::Replaced)
    }
}

impl Placement {
    /// The runner that this sidecar is, if any.
    pub fn runner(&self, sidecar: &str) -> Option<&Runner> {
        self.runners.iter().find(|runner| runner.sidecar_id == sidecar)
    }

    /// Takes all tables away. The runners stay known, since their sidecars hear of that a heartbeat later.
    pub(crate) fn revoke_all(&mut self) {
        self.sources.clear();
        for runner in &mut self.runners {
            runner.state = RunnerState::Revoked;
        }
    }
}
