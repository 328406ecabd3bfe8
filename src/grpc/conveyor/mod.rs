//! Conveyor's own control plane: what its sidecars, services, operator and command line call.
//!
//! | service | calls |
//! |---|---|
//! | `conveyor_etl.sidecar.SidecarCoordinator` | registration, heartbeats and assignments of sidecars |
//! | `conveyor_etl.registry.ServiceRegistry` | stage services, consumer groups |
//! | `conveyor_etl.checkpoint.CheckpointService` | offsets, watermarks, checkpoints |
//! | `conveyor_etl.router.RouterAdmin` | pipelines, the state of the cluster |
//! | `conveyor_etl.backup.BackupService` | backups; by [`serve`](crate::grpc::serve) only |
//!
//! Each is served under its earlier name too, which begins with `conveyor.`. Every node answers all calls and forwards
//! commands to the leader, which also assigns pipelines to sidecars and partitions to members of groups.
//!
//! [`serve`](crate::grpc::serve) has them beside `conveyor.raft.v1`. On a tonic server of your own:
//!
//! ```no_run
//! # async fn example(node: conveyor_raft::RaftNode) -> Result<(), tonic::transport::Error> {
//! tonic::transport::Server::builder()
//!     .add_routes(conveyor_raft::grpc::conveyor::Services::new(node).routes())
//!     .serve("127.0.0.1:50051".parse().expect("an address"))
//!     .await
//! # }
//! ```

mod backups;
mod calls;
mod checkpoints;
mod convert;
mod earlier_names;
mod fleet;
mod leader;
mod partitions;
mod pipelines;
mod planner;
mod recent;
mod registry;
mod sidecars;
#[cfg(test)]
mod tests;
mod watched;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tokio::task::AbortHandle;
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};

use crate::grpc::{BackupServiceImpl, EdgeLimits};
use crate::node::RaftNode;

use crate::proto::conveyor_etl::backup::backup_service_server::BackupServiceServer;
use crate::proto::conveyor_etl::checkpoint::checkpoint_service_server::CheckpointServiceServer;
use crate::proto::conveyor_etl::registry::service_registry_server::ServiceRegistryServer;
use crate::proto::conveyor_etl::router::router_admin_server::RouterAdminServer;
use crate::proto::conveyor_etl::sidecar::sidecar_coordinator_server::SidecarCoordinatorServer;
use backups::Backups;
use calls::Calls;
use checkpoints::Checkpoints;
use earlier_names::EarlierName;
use pipelines::Pipelines;
use recent::RecentChanges;
use registry::Registry;
use sidecars::Sidecars;

/// Conveyor's control plane on a node. See the [module](self).
#[derive(Debug)]
pub struct Services {
    node: RaftNode,
    planner: leader::Options,
    max_message_bytes: usize,
    max_watches: usize,
    pod_ordinals: bool,
}

/// Tasks that end with the services.
#[derive(Debug)]
struct Background(Vec<AbortHandle>);

impl Drop for Background {
    fn drop(&mut self) {
        self.0.iter().for_each(AbortHandle::abort);
    }
}

/// Adds a server under both of its names. The generated servers share no trait for the limit.
macro_rules! add {
    ($routes:expr, $server:expr, $max:expr, $check:expr) => {{
        let server = $server.max_decoding_message_size($max);
        let checked = InterceptedService::new(server, $check.clone());
        let routes = $routes.add_service(EarlierName(checked.clone()));
        routes.add_service(checked)
    }};
}

impl Services {
    /// The services over this node.
    pub fn new(node: RaftNode) -> Self {
        let limits = EdgeLimits::default();
        Self {
            node,
            planner: leader::Options {
                assign_partitions: true,
                lost_after: Duration::from_secs(30),
            },
            max_message_bytes: limits.max_message_bytes,
            max_watches: limits.max_watches,
            pod_ordinals: false,
        }
    }

    /// Whether the leader assigns partitions to the members of groups that joined here, the default. Without it, an assigner of your own
    /// proposes [`AssignPartitions`](crate::router::RouterCommand::AssignPartitions).
    pub fn assign_partitions(mut self, assign_partitions: bool) -> Self {
        self.planner.assign_partitions = assign_partitions;
        self
    }

    /// A sidecar without a heartbeat for so long loses its stages to others. Default 30 s, three heartbeats.
    pub fn lost_after(mut self, lost_after: Duration) -> Self {
        self.planner.lost_after = lost_after;
        self
    }

    /// Largest request message, bytes. Default 4 MiB.
    pub fn max_message_bytes(self, max_message_bytes: usize) -> Self {
        Self {
            max_message_bytes,
            ..self
        }
    }

    /// Concurrent watches of assignments and services. Default 20,000.
    pub fn max_watches(mut self, max_watches: usize) -> Self {
        self.max_watches = max_watches.min(Semaphore::MAX_PERMITS);
        self
    }

    /// See [`EdgeBuilder::operator_pods`](crate::grpc::EdgeBuilder::operator_pods).
    pub(super) fn pod_ordinals(mut self, pod_ordinals: bool) -> Self {
        self.pod_ordinals = pod_ordinals;
        self
    }

    /// The services for a tonic server. They check no identities: every program that reaches the server may call them. Needs a tokio
    /// runtime; the leader's assignments end once the routes are dropped.
    pub fn routes(self) -> Routes {
        self.add_to(Routes::default(), None, Ok)
    }

    /// Adds `BackupService` behind a check of its callers.
    pub(super) fn add_backups(
        &self,
        routes: Routes,
        service: BackupServiceImpl,
        check: impl Interceptor + Clone + Send + Sync + 'static,
    ) -> Routes {
        add!(
            routes,
            BackupServiceServer::new(Backups(service)),
            self.max_message_bytes,
            check
        )
    }

    /// Adds the other services behind a check of their callers. Streams end once `closing` is true.
    pub(super) fn add_to(
        self,
        routes: Routes,
        closing: Option<watch::Receiver<bool>>,
        check: impl Interceptor + Clone + Send + Sync + 'static,
    ) -> Routes {
        let recent = Arc::<RecentChanges>::default();
        let planner = leader::run(self.node.clone(), self.planner);
        let noted = recent::note(self.node.clone(), Arc::clone(&recent));
        let background = [tokio::spawn(planner), tokio::spawn(noted)];
        let in_use = self.node.budgets_in_use();
        let calls = Calls {
            watches: in_use.semaphore("watches of Conveyor's programs", self.max_watches),
            node: self.node,
            closing,
            _background: Arc::new(Background(background.map(|it| it.abort_handle()).into())),
        };
        let sidecars = Sidecars {
            calls: calls.clone(),
            recent,
        };
        let registry = Registry {
            calls: calls.clone(),
            assign_partitions: self.planner.assign_partitions,
        };
        let checkpoints = Checkpoints {
            unowned: Default::default(),
            calls: calls.clone(),
            assign_partitions: self.planner.assign_partitions,
        };
        let pipelines = Pipelines {
            calls,
            pod_ordinals: self.pod_ordinals,
        };
        let max = self.max_message_bytes;
        let routes = add!(routes, SidecarCoordinatorServer::new(sidecars), max, check);
        let routes = add!(routes, ServiceRegistryServer::new(registry), max, check);
        let routes = add!(
            routes,
            CheckpointServiceServer::new(checkpoints),
            max,
            check
        );
        add!(routes, RouterAdminServer::new(pipelines), max, check)
    }
}
