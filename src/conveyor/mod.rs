//! Conveyor's own control plane: what its sidecars, services, operator and command line call.
//!
//! | service | calls |
//! |---|---|
//! | `conveyor_etl.sidecar.SidecarCoordinator` | registration, heartbeats and assignments of sidecars |
//! | `conveyor_etl.registry.ServiceRegistry` | stage services, consumer groups |
//! | `conveyor_etl.checkpoint.CheckpointService` | offsets, watermarks, checkpoints |
//! | `conveyor_etl.router.RouterAdmin` | pipelines, the state of the cluster |
//! | `conveyor_etl.backup.BackupService` | backups; by the client edge only |
//! | `conveyor.raft.v1.Fleet` | where pipelines run, for operators; by the client edge only |
//!
//! Each of Conveyor's is served under its earlier name too, which begins with `conveyor.`. Every node answers all calls
//! and forwards commands to the leader, which also assigns pipelines to sidecars and partitions to members of groups.
//! These services need the feature `conveyor`.
//!
//! [`EdgeBuilder::serve`](crate::grpc::EdgeBuilder::serve) has them beside `conveyor.raft.v1`, and
//! [`EdgeBuilder::add_service`](crate::grpc::EdgeBuilder::add_service) puts your own services on the same port. A tonic
//! server of your own can have the first four, without roles, health, backups or what the program's commands need:
//!
//! ```no_run
//! # async fn example(node: conveyor_raft::RaftNode) -> Result<(), tonic::transport::Error> {
//! tonic::transport::Server::builder()
//!     .add_routes(conveyor_raft::conveyor::Services::new(node).routes())
//!     .serve("127.0.0.1:50051".parse().expect("an address"))
//!     .await
//! # }
//! ```

#[cfg(feature = "conveyor")]
mod admission;
#[cfg(feature = "conveyor")]
mod answers;
mod api;
#[cfg(feature = "conveyor")]
mod capacity;
#[cfg(feature = "conveyor")]
mod delivery;
#[cfg(feature = "conveyor")]
pub(crate) mod description;
pub(crate) mod edge;
#[cfg(feature = "conveyor")]
mod leader;
#[cfg(feature = "conveyor")]
mod partitions;
#[cfg(feature = "conveyor")]
mod pods;
#[cfg(feature = "conveyor")]
mod report;
#[cfg(feature = "conveyor")]
mod scheduler;
#[cfg(feature = "conveyor")]
mod selector;
#[cfg(feature = "conveyor")]
mod services;
#[cfg(all(test, feature = "conveyor"))]
mod tests;
#[cfg(feature = "conveyor")]
mod told;
#[cfg(feature = "conveyor")]
mod watched;

#[cfg(feature = "conveyor")]
pub use services::{Services, check_stages};
