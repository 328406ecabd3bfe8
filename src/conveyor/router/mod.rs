//! Conveyor's router: its commands and its state, an application of the engine.
//!
//! [`RouterStateMachine`] applies [`RouterCommand`]s to a [`RouterState`] and answers each with a
//! [`RouterResponse`]. The state's maps are persistent, so a reader may keep an old state for as long as
//! it likes while new commands are applied.

mod apply;
mod collections;
mod command;
mod digest;
pub mod json;
mod machine;
mod messages;
mod response;
mod snapshot;
mod state;
#[cfg(test)]
mod tests;
mod watch;

pub use collections::{GrowOnlyMap, OrderedMap};
pub use command::{
    EventTime, LocalService, PlacedSource, PlacedStage, Placement, Replica, RouterCommand, Runner, RunnerState,
    SourceWatermark, StageAssignment, StageTarget, Wait, limits,
};
#[cfg(feature = "grpc")]
pub(crate) use command::{FrequentCommand, encode_frequent};
pub use machine::RouterStateMachine;
pub use response::{Behind, CommandOutput, Deregistered, Outcome, Rejection, RouterResponse, SidecarPipeline};
pub use state::{
    Assignment, Checkpoints, GlobalWatermark, GroupPartition, GroupState, Health, Id, Lease, Location, LocationKey,
    Offset, PipelineCheckpoints, PipelineFilter, PipelineState, RouterState, ServiceCheckpoint, ServiceFilter,
    ServiceState, SidecarFilter, SidecarService, SidecarState, SourcePartition, Summary, Watermark,
};
#[cfg(feature = "conveyor")]
pub(crate) use state::{
    CONFIRMED, REGISTRATION_LABEL, RELEASED, REPEATED, SIDECAR_LABEL, is_same_address, namespace_of,
};
pub use watch::StateKey;
