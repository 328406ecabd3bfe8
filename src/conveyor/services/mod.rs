//! The gRPC services of Conveyor's programs. They translate calls into commands and reads, and decide nothing.

mod backups;
mod callers;
mod calls;
mod checkpoints;
pub(super) mod convert;
mod earlier_names;
mod fleet;
mod heartbeats;
mod pipelines;
mod registry;
mod sidecars;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, watch};
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};
use tracing::Instrument;

use super::api::long_lists::{EncodeLongLists, Lists};
use super::api::propose::Commands;
use super::{capacity, leader};
use crate::grpc::server::authorize::Roles;
use crate::grpc::server::direct::DirectMethods;
use crate::grpc::server::overload::Overload;
use crate::grpc::server::requests::accepting;
use crate::grpc::services::handlers::Handlers;
use crate::grpc::services::machine::MachineService;
use crate::grpc::{BackupServiceImpl, EdgeLimits, Role};
use crate::node::RaftNode;
use crate::proto::fleet_server::FleetServer;
use crate::router::RouterStateMachine;

use crate::proto::conveyor_etl::backup::backup_service_server::BackupServiceServer;
use crate::proto::conveyor_etl::checkpoint::checkpoint_service_server::{
    self, CheckpointService, CheckpointServiceServer,
};
use crate::proto::conveyor_etl::registry::service_registry_server::ServiceRegistryServer;
use crate::proto::conveyor_etl::router::router_admin_server::RouterAdminServer;
use crate::proto::conveyor_etl::sidecar::sidecar_coordinator_server::{
    self, SidecarCoordinator, SidecarCoordinatorServer,
};
use backups::Backups;
use calls::{Background, Calls};
use checkpoints::Checkpoints;
use earlier_names::EarlierName;
use fleet::FleetService;
use heartbeats::Listeners;
use pipelines::Pipelines;
pub use pipelines::check_stages;
use registry::Registry;
use sidecars::Sidecars;

/// Conveyor's control plane on a node. The [module](crate::conveyor) lists its services.
#[derive(Debug)]
pub struct Services {
    node: RaftNode,
    planner: leader::Options,
    max_message_bytes: usize,
    max_watches: usize,
    /// See [`EdgeBuilder::operator_pods`](crate::grpc::EdgeBuilder::operator_pods).
    pub(super) pod_ordinals: bool,
    /// Lets the heartbeats of streams take turns while that edge is overloaded.
    pub(super) overload: Option<Arc<Overload>>,
}

/// Adds a server under both of its names.
macro_rules! add {
    ($routes:expr, $server:expr, $max:expr, $check:expr) => {{
        let server = EncodeLongLists(accepting!($server, $max));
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
            planner: leader::Options { assign_partitions: true, lost_after: Duration::from_secs(30) },
            max_message_bytes: limits.max_message(),
            max_watches: limits.max_watches,
            pod_ordinals: false,
            overload: None,
        }
    }

    /// Whether the leader assigns partitions to the members of groups that joined here, the default. Without it, an
    /// assigner of your own proposes [`AssignPartitions`](crate::router::RouterCommand::AssignPartitions).
    pub fn assign_partitions(mut self, assign_partitions: bool) -> Self {
        self.planner.assign_partitions = assign_partitions;
        self
    }

    /// A sidecar without a heartbeat for this long loses the stages that others can run. Default 30 s, three
    /// heartbeats.
    pub fn lost_after(mut self, lost_after: Duration) -> Self {
        self.planner.lost_after = lost_after;
        self
    }

    /// Largest request message, bytes. Default 4 MiB.
    pub fn max_message_bytes(self, max_message_bytes: usize) -> Self {
        Self { max_message_bytes, ..self }
    }

    /// Concurrent watches of assignments and services. Default 20,000.
    pub fn max_watches(mut self, max_watches: usize) -> Self {
        self.max_watches = max_watches.min(Semaphore::MAX_PERMITS);
        self
    }

    /// The services for a tonic server. They check no identities: every program that reaches the server may call them.
    /// Needs a tokio runtime; the leader's assignments end once the routes are dropped.
    ///
    /// The routes lack health, backups, the fast path and what the program's commands call. To have those beside your
    /// own services, use [`EdgeBuilder::add_service`](crate::grpc::EdgeBuilder::add_service) instead.
    pub fn routes(self) -> Routes {
        let machine = MachineService::new(self.node.untyped(), Roles::default(), Handlers::of::<RouterStateMachine>());
        let commands = Commands { node: self.node.clone(), machine };
        self.add_to((Routes::default(), &mut DirectMethods::default()), commands, None, Ok)
    }

    /// Adds `BackupService` behind a check of its callers.
    pub(super) fn add_backups(
        &self,
        routes: Routes,
        service: BackupServiceImpl,
        check: impl Interceptor + Clone + Send + Sync + 'static,
    ) -> Routes {
        add!(routes, BackupServiceServer::new(Backups(service)), self.max_message_bytes, check)
    }

    /// Adds `Fleet` behind a check of its callers.
    pub(super) fn add_fleet(&self, routes: Routes, check: impl Interceptor + Clone + Send + Sync + 'static) -> Routes {
        let server = FleetServer::new(FleetService::new(self.node.clone(), self.planner.lost_us()));
        let server = accepting!(server, self.max_message_bytes);
        routes.add_service(InterceptedService::new(server, check))
    }

    /// Adds the other services behind a check of their callers. Streams end once `closing` is true.
    pub(super) fn add_to(
        self,
        (routes, direct): (Routes, &mut DirectMethods),
        commands: Commands,
        closing: Option<watch::Receiver<bool>>,
        check: impl Interceptor + Clone + Send + Sync + 'static,
    ) -> Routes {
        let planner = leader::run(self.node.clone(), self.planner);
        let listeners = Arc::<Listeners>::default();
        let woken = heartbeats::wake_owners(self.node.clone(), Arc::clone(&listeners));
        let planner = planner.instrument(self.node.labels().span());
        let limits = capacity::watch_limits(self.node.clone());
        let background = [tokio::spawn(planner), tokio::spawn(woken), tokio::spawn(limits)];

        let in_use = &self.node.context().in_use;
        let calls = Calls {
            watches: in_use.semaphore("watches of Conveyor's programs", self.max_watches),
            lists: Lists::new(in_use),
            node: self.node,
            commands,
            closing,
            overload: self.overload,
            level_in_use: Arc::default(),
            _background: Arc::new(Background(background.map(|task| task.abort_handle()).into())),
        };

        let sidecars = Sidecars::new(calls.clone(), self.planner.lost_us());
        let registry = Registry { listeners, calls: calls.clone(), assign_partitions: self.planner.assign_partitions };
        let checkpoints = Checkpoints {
            unowned: Default::default(),
            calls: calls.clone(),
            assign_partitions: self.planner.assign_partitions,
        };
        let pipelines = Pipelines { calls, pod_ordinals: self.pod_ordinals };

        let sidecars = Arc::new(sidecars);
        let checkpoints = Arc::new(checkpoints);
        add_direct(direct, &sidecars, &checkpoints);
        let max = self.max_message_bytes;
        let routes = add!(routes, SidecarCoordinatorServer::from_arc(sidecars), max, check);
        let routes = add!(routes, ServiceRegistryServer::new(registry), max, check);
        let routes = add!(routes, CheckpointServiceServer::from_arc(checkpoints), max, check);
        add!(routes, RouterAdminServer::new(pipelines), max, check)
    }
}

/// Gives the calls that a fleet makes all day the fast path.
fn add_direct(direct: &mut DirectMethods, sidecars: &Arc<Sidecars>, checkpoints: &Arc<Checkpoints>) {
    let path = format!("/{}/Heartbeat", sidecar_coordinator_server::SERVICE_NAME);
    direct.add(Role::Writer, path, sidecars, |service, request| service.heartbeat(request));
    let path = |method| format!("/{}/{method}", checkpoint_service_server::SERVICE_NAME);
    direct.add(Role::Writer, path("CommitOffset"), checkpoints, |service, request| service.commit_offset(request));
    direct.add(Role::Writer, path("CommitGroupOffset"), checkpoints, |service, request| {
        service.commit_group_offset(request)
    });
    direct
        .add(Role::Writer, path("ReportWatermark"), checkpoints, |service, request| service.report_watermark(request));
    direct.add(Role::Writer, path("SaveCheckpoint"), checkpoints, |service, request| service.save_checkpoint(request));
    direct.add_aliases(earlier_names::earlier_path);
}
