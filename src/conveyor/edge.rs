//! Puts Conveyor's services on a client edge.

#[cfg(feature = "conveyor")]
use std::io;
use std::sync::Arc;

#[cfg(feature = "conveyor")]
use tonic::service::Routes;
use tonic_reflection::server::Builder as Reflection;

use super::api::long_lists::EncodeLongLists;
use super::api::propose::Commands;
use super::api::server::RouterWithCodec;
use super::api::service::RouterService;
use crate::backup::{BackupError, BackupStore};
#[cfg(feature = "conveyor")]
use crate::grpc::EdgeAddress;
#[cfg(feature = "conveyor")]
use crate::grpc::serve::{Port, Prepared, require};
use crate::grpc::server::authorize::Roles;
use crate::grpc::server::hosted::FurtherMethods;
use crate::grpc::services::backup::MakeReplica;
use crate::grpc::services::handlers::Handlers;
use crate::grpc::{BackupOptions, BackupServiceImpl, Edge, EdgeBuilder, EdgeError, EdgeListener, Role};
use crate::node::RaftNode;
use crate::node::untyped::replica::any_replica;
use crate::proto::PROPOSE_STREAM;
use crate::proto::router_server::Router;
use crate::router::RouterStateMachine;

const PROPOSE: &str = "/conveyor.raft.v1.Router/Propose";

impl BackupServiceImpl {
    /// Creates the service. The directory is created if missing.
    ///
    /// # Errors
    /// If the directory cannot be created or read.
    pub fn new(node: RaftNode, options: BackupOptions) -> Result<Self, BackupError> {
        BackupStore::open(&options.dir, options.limits)?;
        Ok(Self::of_machine(node.untyped(), options, Roles::default(), empty_router()))
    }
}

fn empty_router() -> Arc<MakeReplica> {
    Arc::new(|| Ok(any_replica(RouterStateMachine::new())))
}

impl EdgeBuilder {
    /// Serves a node of the router on the caller's tokio runtime, until the edge is shut down or dropped. The node
    /// tells clients the address of [`Cluster::client_endpoint`](crate::Cluster::client_endpoint).
    ///
    /// # Errors
    /// See [`EdgeError`]; the listeners are then closed.
    pub fn serve(self, node: RaftNode, listener: impl Into<EdgeListener>) -> Result<Edge, EdgeError> {
        self.serve_router(node, listener.into(), Handlers::of::<RouterStateMachine>())
    }

    /// This is not generic, so that the services are compiled once.
    pub(crate) fn serve_router(
        mut self,
        node: RaftNode,
        listener: EdgeListener,
        handlers: Handlers,
    ) -> Result<Edge, EdgeError> {
        #[cfg(feature = "conveyor")]
        {
            self.further_services = conveyor_services(self.options.backup.is_some());
            let taken = conveyor_services(true);
            self.hosted.check(|name| taken.iter().any(|service| service == name))?;
        }

        self.hosted.further =
            FurtherMethods { streams: &[PROPOSE_STREAM], propose_once: &[PROPOSE], urgent: &["/RegisterSidecar"] };

        let reflection = Reflection::configure();
        #[cfg(feature = "conveyor")]
        let reflection = reflection
            .register_encoded_file_descriptor_set(crate::proto::conveyor_etl::FILE_DESCRIPTOR_SET)
            .register_encoded_file_descriptor_set(crate::proto::FLEET_DESCRIPTOR_SET);

        let mut prepared = self.prepare(&node.untyped(), listener, reflection, empty_router(), handlers)?;
        let commands = Commands { node, machine: Arc::clone(&prepared.machine) };
        let limits = self.options.limits;
        #[cfg(feature = "conveyor")]
        self.add_conveyor(commands.clone(), &mut prepared)?;

        let closing = prepared.edge.closing.subscribe();
        let router = Arc::new(RouterService::new(commands, limits, closing, &prepared.overload));
        prepared.direct.add(Role::Writer, PROPOSE.to_owned(), &router, |service, request| service.propose(request));
        let router = RouterWithCodec::new(router, limits.max_message());
        prepared.routes = prepared.routes.add_service(EncodeLongLists(router));

        Ok(prepared.start())
    }

    /// Adds what Conveyor's own programs call.
    #[cfg(feature = "conveyor")]
    fn add_conveyor(self, commands: Commands, to: &mut Prepared) -> Result<(), EdgeError> {
        let limits = self.options.limits;
        let mut services = super::Services::new(commands.node.clone())
            .max_message_bytes(limits.max_message())
            .max_watches(limits.max_watches);
        services.pod_ordinals = self.operator_pods;
        services.overload = Some(Arc::clone(&to.overload));

        let roles = to.machine.roles.clone();
        let operator =
            move |request: tonic::Request<()>| roles.require_operator(&request, "BackupService").map(|_| request);
        if let Some(listener) = self.plaintext_backups {
            let Some(backup) = to.backup.clone() else {
                let why = "backups without TLS need a directory for backups";
                return Err(EdgeError::Listener(io::Error::other(why)));
            };
            let routes = services.add_backups(Routes::default(), backup, operator.clone());
            to.listen(backup_port(listener)?, routes, Default::default());
        }

        let mut routes = std::mem::take(&mut to.routes);
        if let Some(backup) = to.backup.clone() {
            routes = services.add_backups(routes, backup, operator);
        }
        let closing = Some(to.edge.closing.subscribe());
        let routes = services.add_fleet(routes, require(&to.machine.roles, Role::Reader));
        let writer = require(&to.machine.roles, Role::Writer);
        to.routes = services.add_to((routes, &mut to.direct), commands, closing, writer);
        Ok(())
    }
}

/// The services that the edge has for Conveyor. A host may serve the others, such as `SourceRouter`.
#[cfg(feature = "conveyor")]
fn conveyor_services(has_backups: bool) -> Vec<String> {
    let served = [
        "checkpoint.CheckpointService",
        "registry.ServiceRegistry",
        "router.RouterAdmin",
        "sidecar.SidecarCoordinator",
    ];
    let backups = has_backups.then_some("backup.BackupService");
    let both_names = |name| [format!("conveyor_etl.{name}"), format!("conveyor.{name}")];
    let names = served.into_iter().chain(backups).flat_map(both_names);
    let fleet = crate::proto::fleet_server::SERVICE_NAME.to_owned();
    names.chain([fleet]).collect()
}

#[cfg(feature = "conveyor")]
fn backup_port(listener: EdgeListener) -> Result<Port, EdgeError> {
    let address = listener.address().map_err(EdgeError::Listener)?;
    if !matches!(address, EdgeAddress::Tcp(to) if to.ip().is_loopback()) {
        return Err(EdgeError::PlainElsewhere(address));
    }
    tracing::info!(%address, "backups are served without TLS to every program on this machine");
    Ok(Port::for_operators(listener))
}

#[cfg(all(feature = "conveyor", feature = "testing"))]
#[cfg(test)]
mod tests {
    use tonic::client::Grpc;
    use tonic::codegen::http::uri::PathAndQuery;
    use tonic::{Code, Request};
    use tonic_prost::ProstCodec;

    use super::*;
    use crate::grpc::server::routed::ROUTED;
    use crate::grpc::{EdgeOptions, EdgeSecurity, connect};
    use crate::testing::TestCluster;

    /// Whether any of several calls takes the fast path. On a busy machine a message may come too late for it.
    async fn is_direct(edge: &Edge, path: &'static str) -> bool {
        let channel = connect(&format!("http://{}", edge.address()), None).await;
        let mut client = Grpc::new(channel.expect("a channel"));
        let before = ROUTED.get();
        for _ in 0..10 {
            client.ready().await.expect("ready");
            let (method, codec) = (PathAndQuery::from_static(path), ProstCodec::default());
            let answer = client.unary::<(), (), _>(Request::new(()), method, codec);
            let code = answer.await.map_or_else(|status| status.code(), |_| Code::Ok);
            assert_ne!(code, Code::Unimplemented, "{path}");
        }
        ROUTED.get() - before < 10
    }

    #[tokio::test]
    async fn the_frequent_calls_take_the_fast_path() {
        let cluster = TestCluster::start(1, |_| RouterStateMachine::new()).await;
        let node = cluster.leader().await;
        let plain = || EdgeSecurity::PlainLoopback { role: Role::Writer };
        let builder = || EdgeBuilder::new(EdgeOptions::new(plain()));
        let bind = || tokio::net::TcpListener::bind("127.0.0.1:0");
        let edge = builder().serve(node.clone(), bind().await.expect("a port")).expect("an edge");

        for path in [
            "/conveyor.raft.v1.Router/Propose",
            "/conveyor_etl.sidecar.SidecarCoordinator/Heartbeat",
            "/conveyor_etl.checkpoint.CheckpointService/CommitOffset",
            "/conveyor_etl.checkpoint.CheckpointService/CommitGroupOffset",
            "/conveyor_etl.checkpoint.CheckpointService/ReportWatermark",
            "/conveyor_etl.checkpoint.CheckpointService/SaveCheckpoint",
        ] {
            assert!(is_direct(&edge, path).await, "{path}");
        }
        assert!(!is_direct(&edge, "/conveyor.raft.v1.Cluster/Status").await);

        let (listener, empty) = (bind().await.expect("a port"), || Ok(Default::default()));
        let edge = builder().serve_machine(node, listener, empty, |_, _| Ok(Vec::new()));
        assert!(is_direct(&edge.expect("an edge"), "/conveyor.raft.v1.Machine/Propose").await);
    }
}
