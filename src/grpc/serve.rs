//! The server of the client edge.

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use rustix::process::{Resource, getrlimit};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::{Bytes, Service, StdError, http};
use tonic::service::interceptor::InterceptedService;
use tonic::service::{Interceptor, Routes};
use tonic::{Request, Status};
use tonic_reflection::server::Builder as Reflection;
use tracing::Instrument;

use crate::config::limits::{MAX_COMMAND, MAX_LARGE_COMMAND, MAX_QUESTIONS};
use crate::labels::NodeLabels;
use crate::node::untyped::replica::any_replica;
use crate::node::{AnyNode, RaftNode};
use crate::pki::company::StatedName;
use crate::proto::backup_server::{self, BackupServer};
use crate::proto::cluster_server::{self, ClusterServer};
use crate::proto::machine_commands_server::{self, MachineCommands, MachineCommandsServer};
use crate::proto::machine_server::{self, Machine, MachineServer};
use crate::proto::machine_streams_server;
use crate::proto::upgrade_server::{self, UpgradeServer};
use crate::proto::{FILE_DESCRIPTOR_SET, MACHINE_DESCRIPTOR_SET};
use crate::state_machine::StateMachine;
use crate::types::ReplicaId;

use super::identity::Role;
use super::options::{EdgeError, EdgeLimits, EdgeOptions, EdgeSecurity};
use super::server::accept::{self, ConnectionLimit};
use super::server::authorize::Roles;
use super::server::budget::{DEFAULT_BUDGET, RequestBudget};
use super::server::connection::Server;
use super::server::connections::Connections;
use super::server::direct::{DirectCalls, DirectMethods};
use super::server::go_away::GoAway;
use super::server::handshake::Security;
use super::server::hosted::{Hosted, RequestKinds};
use super::server::listener::{EdgeAddress, EdgeListener, UnixSocket};
use super::server::metrics::CallMetrics;
use super::server::overload::Overload;
use super::server::requests::{accepting, from_v1alpha, route_of};
use super::server::routed::RoutedCalls;
use super::server::tonic_errors;
use super::server::trust::Trust;
use super::services::backup::{BackupServiceImpl, MakeReplica};
use super::services::cluster::ClusterService;
use super::services::handlers::Handlers;
use super::services::health::{self, Probe};
use super::services::machine::{MachineService, PROPOSE, READ, SUBMIT};
use super::services::machine_streams::MachineStreams;
use super::services::session_ids::SessionIds;
use super::services::watch::Watches;
use super::tls::{EdgeIdentity, EdgeReload, EdgeTlsError};

/// Name of the budget in [`RaftNode::in_use`].
const CONNECTIONS: &str = "connections of clients";
/// Open files that clients leave to the log, snapshots, backups and peers; at most half of the limit.
const RESERVED_FILES: u64 = 128;
/// Connections of a listener for operators on this machine, whom other clients must not crowd out.
const LOCAL_CONNECTIONS: usize = 16;
/// The default limit of a request at a node with large commands. It has room for the fields around a command.
pub(crate) const MAX_LARGE_MESSAGE: usize = MAX_LARGE_COMMAND + (1 << 20);
/// How long calls in progress may take once the edge is closing.
const DRAIN: Duration = Duration::from_secs(3);

/// A running client edge. Dropping it closes it at once.
pub struct Edge {
    address: EdgeAddress,
    /// None without TLS.
    trust: Option<Arc<Trust>>,
    /// Has a receiver for each connection that is being served.
    serving: watch::Sender<()>,
    /// The tasks that own the listeners.
    accepting: JoinSet<()>,
    connections: Arc<Connections>,
    go_away: Arc<GoAway>,
    /// The other tasks, which end when this is dropped.
    _helpers: JoinSet<()>,
    /// Ends streams when the edge closes.
    pub(crate) closing: watch::Sender<bool>,
    /// The replica that the node becomes after a restore. None without backups.
    restored: Option<watch::Receiver<Option<ReplicaId>>>,
    /// Set if sessions are bound to their callers.
    #[cfg_attr(not(feature = "server"), allow(dead_code, reason = "a server reloads its key"))]
    pub(crate) session_ids: Option<Arc<SessionIds>>,
}

impl std::fmt::Debug for Edge {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Edge").field("address", &self.address).finish_non_exhaustive()
    }
}

impl Edge {
    /// The address that it listens on.
    pub fn address(&self) -> &EdgeAddress {
        &self.address
    }

    /// The address that it listens on, if that is TCP.
    pub fn local_addr(&self) -> Option<SocketAddr> {
        match self.address {
            EdgeAddress::Tcp(address) => Some(address),
            EdgeAddress::Unix(_) => None,
        }
    }

    /// Replaces certificate, client CAs and revocation lists of the running edge. New connections use the new ones.
    /// Open connections are closed if their certificate is revoked or leads to no CA of the new bundle, but not if it
    /// has expired, since a connection ends at that expiry by itself. Does nothing without TLS.
    ///
    /// A certificate that a list of the cluster's own CAs has named stays revoked, even if a later list lacks it.
    ///
    /// # Errors
    /// If the certificate is not that of this node's edge, or the parts do not match. The old ones then stay in
    /// force, and the edge also refuses what the new lists name.
    pub fn reload(&self, identity: &EdgeIdentity) -> Result<EdgeReload, EdgeTlsError> {
        match &self.trust {
            Some(trust) => trust.reload(identity),
            None => Ok(EdgeReload::default()),
        }
    }

    /// Also refuses these certificates, although the files with their lists were refused.
    #[cfg(feature = "server")]
    pub(crate) fn revoke(&self, more: &crate::pki::certs::revocations::Revocations) {
        if let Some(trust) = &self.trust {
            trust.revoke(more);
        }
    }

    /// The certificates in force; none without TLS.
    #[cfg(feature = "server")]
    pub(crate) fn identity(&self) -> Option<EdgeIdentity> {
        self.trust.as_ref().map(|trust| trust.identity())
    }

    /// A health probe that includes the certificate of this edge.
    pub fn probe(&self) -> Probe {
        Probe::new(self.trust.clone())
    }

    /// Waits until a backup has been restored on this blank node, and returns the replica that it becomes. Then shut
    /// down edge and node, call [`install_restored`](crate::backup::install_restored), and start them again.
    pub async fn restored(&self) -> ReplicaId {
        if let Some(mut restored) = self.restored.clone()
            && let Ok(me) = restored.wait_for(Option::is_some).await
            && let Some(me) = *me
        {
            return me;
        }
        std::future::pending().await
    }

    /// Refuses new calls, waits up to 3 s for calls in progress, and closes.
    pub async fn shutdown(mut self) {
        self.closing.send_replace(true);
        self.go_away.close();
        // Frees the address, and removes the file of a unix socket.
        self.accepting.shutdown().await;
        if tokio::time::timeout(DRAIN, self.serving.closed()).await.is_err() {
            tracing::info!("calls still in progress are cut off");
        }
    }
}

impl Prepared {
    /// Serves these services on a port.
    pub(crate) fn listen(&mut self, port: Port, routes: Routes, direct: DirectMethods) {
        if let Err(error) = port.listener.lengthen_queue() {
            tracing::warn!(%error, "the listen queue stays short, so a burst of new clients has to wait");
        }

        let metrics = CallMetrics::new(self.labels);
        let server = Arc::new(Server {
            limits: self.limits,
            roles: self.machine.roles.clone(),
            callers: Arc::clone(&self.machine.intake.callers),
            go_away: Arc::clone(&self.edge.go_away),
            overload: Arc::clone(&self.overload),
            is_for_operators: port.is_for_operators,
            direct: DirectCalls::new(direct, &metrics, self.limits.max_message()),
            routed: RoutedCalls::new(routes, metrics, &self.overload, Arc::clone(&self.budget), self.kinds.clone()),
        });

        let serving = self.edge.serving.clone();
        let serve = move |io| async move {
            let _serving = serving.subscribe();
            server.serve(io).await;
        };

        let connections = Arc::clone(&self.edge.connections);
        let accepting =
            accept::accept(port.listener, port.security, port.limit, connections, Arc::clone(&self.overload), serve);
        self.edge.accepting.spawn(accepting.instrument(self.labels.span()));
    }

    /// Serves all services on all ports.
    pub(crate) fn start(mut self) -> Edge {
        for port in std::mem::take(&mut self.ports) {
            self.listen(port, self.routes.clone(), self.direct.clone());
        }
        self.edge
    }
}

/// A listener, and which connections it accepts.
pub(crate) struct Port {
    listener: EdgeListener,
    security: Security,
    limit: ConnectionLimit,
    is_for_operators: bool,
}

impl Port {
    pub(crate) fn for_operators(listener: impl Into<EdgeListener>) -> Self {
        Self {
            listener: listener.into(),
            security: Security::Plain { role: Role::Operator },
            limit: ConnectionLimit {
                permits: Arc::new(Semaphore::new(LOCAL_CONNECTIONS)),
                refusal: format!(
                    "too many connections: the socket for operators takes only {LOCAL_CONNECTIONS}. End some of the \
                     commands that use it"
                ),
            },
            is_for_operators: true,
        }
    }
}

impl Drop for Edge {
    fn drop(&mut self) {
        self.accepting.abort_all();
        self.go_away.close();
        self.connections.end();
    }
}

/// Starts a client edge, for the router or for any other state machine.
#[derive(Debug)]
#[must_use]
pub struct EdgeBuilder {
    pub(crate) options: EdgeOptions,
    plaintext_anywhere: bool,
    company_roles: BTreeMap<StatedName, Role>,
    max_connection_age: Option<Duration>,
    request_budget_bytes: usize,
    pub(crate) operator_pods: bool,
    operator_socket: Option<UnixSocket>,
    serves_watches: bool,
    pub(crate) hosted: Hosted,
    allows_unknown_fields: bool,
    /// The services that the state machine adds to those of every edge, for health checks.
    pub(crate) further_services: Vec<String>,
    #[cfg(feature = "conveyor")]
    pub(crate) plaintext_backups: Option<EdgeListener>,
}

/// An edge that does not listen yet.
pub(crate) struct Prepared {
    pub(crate) edge: Edge,
    ports: Vec<Port>,
    limits: EdgeLimits,
    labels: NodeLabels,
    budget: Arc<RequestBudget>,
    kinds: RequestKinds,
    pub(crate) overload: Arc<Overload>,
    pub(crate) direct: DirectMethods,
    /// The services that every state machine has.
    pub(crate) routes: Routes,
    /// Serves all commands and sessions, whichever service they come through.
    pub(crate) machine: Arc<MachineService>,
    #[cfg_attr(not(feature = "conveyor"), allow(dead_code, reason = "Conveyor's services use it"))]
    pub(crate) backup: Option<BackupServiceImpl>,
}

impl EdgeBuilder {
    /// An edge with these settings.
    pub fn new(options: EdgeOptions) -> Self {
        Self {
            options,
            plaintext_anywhere: false,
            company_roles: BTreeMap::new(),
            max_connection_age: None,
            request_budget_bytes: DEFAULT_BUDGET,
            operator_pods: false,
            operator_socket: None,
            serves_watches: false,
            hosted: Hosted::default(),
            allows_unknown_fields: false,
            further_services: Vec::new(),
            #[cfg(feature = "conveyor")]
            plaintext_backups: None,
        }
    }

    /// Allows [`EdgeSecurity::PlainLoopback`] on any address: **everyone who reaches it has the role**, at most
    /// [`Role::Writer`], and the traffic can be read on the way. Logs a warning at each start. Off by default.
    pub fn plaintext_anywhere(mut self, allowed: bool) -> Self {
        self.plaintext_anywhere = allowed;
        self
    }

    /// Grants roles to the clients that have these names in a certificate from the
    /// [company's CAs](EdgeIdentity::from_company). A client with none of them, or with two, gets what one without a
    /// certificate gets. [`Caller::name`](super::Caller::name) and the audit log have the name.
    ///
    /// The edge does not start if a name fits the node's [`PeerName`](crate::quic::company::PeerName). If new
    /// credentials of the node make one fit, it refuses all clients of the company.
    pub fn company_roles(mut self, roles: impl IntoIterator<Item = (StatedName, Role)>) -> Self {
        self.company_roles = roles.into_iter().collect();
        self
    }

    /// Asks each client to connect again at a random time in the last fifth of `age`, so that a load balancer
    /// spreads the clients over all nodes again after a restart. Calls and streams in progress go on. There is no
    /// limit by default.
    pub fn max_connection_age(mut self, age: Option<Duration>) -> Self {
        self.max_connection_age = age;
        self
    }

    /// Bounds the bytes of the unary requests above 64 KiB that are in progress, counted after decompression. The
    /// default is 256 MiB. The excess is refused as overload and has no effect, but one request is always admitted. At
    /// a node with large commands, messages above 2 MiB in streams of commands or queries count too, and wait for room.
    ///
    /// A slow upload is refused only if the budget is full. At an overloaded edge, large calls keep to fair queueing
    /// while the waiting calls fit into the budget. Beyond that they skip their turn, and are admitted or refused at
    /// once.
    ///
    /// Streams take at most a quarter of the budget, so that unary requests still fit. A stream ends if its caller
    /// stalls for 10 s while it holds bytes that other streams wait for.
    ///
    /// Requests to [your own services](Self::add_service) do not count, so limit those yourself.
    pub fn request_budget_bytes(mut self, bytes: usize) -> Self {
        self.request_budget_bytes = bytes;
        self
    }

    /// Whether the node runs in a pod of Conveyor's operator. Off by default.
    ///
    /// The health name `grpc.health.v1.Health` then answers liveness instead of readiness: both probes of these pods
    /// ask for it, and each pod waits for the one before. For at most 30 s after the start it also fails while the
    /// node catches up with a running cluster. `GetClusterStatus` reports the ordinals of the pods, which
    /// are the node ids minus one.
    pub fn operator_pods(mut self, operator_pods: bool) -> Self {
        self.operator_pods = operator_pods;
        self
    }

    /// Serves everything on this unix socket too, where programs of this process's user and of root are operators. An
    /// edge without TLS has no other operator.
    pub fn operator_socket(mut self, socket: Option<UnixSocket>) -> Self {
        self.operator_socket = socket;
        self
    }

    /// Has [`serve`](Self::serve) answer Conveyor's `BackupService`, and nothing else, without TLS on this loopback
    /// listener, for a port-forward. **Every program on this machine can then read the state and delete backups.**
    /// Needs [`EdgeOptions::backup`].
    #[cfg(feature = "conveyor")]
    pub fn plaintext_backups(mut self, listener: Option<tokio::net::TcpListener>) -> Self {
        self.plaintext_backups = listener.map(Into::into);
        self
    }

    /// Has [`serve_machine`](Self::serve_machine) serve [watches](crate::client::TypedClient::watch). The state
    /// machine has to [report its changes](StateMachine#watches). **Every reader can then see all records**, also those
    /// that your queries hide, so this is off by default. The router always serves watches.
    pub fn serve_watches(mut self) -> Self {
        self.serves_watches = true;
        self
    }

    /// Serves a gRPC service of your own beside the edge's, to callers that have at least `role`.
    ///
    /// `name` has the form `package.Service`, and tonic generates it as `SERVICE_NAME`. The server may come from tonic
    /// 0.12 or later. It shares the edge's listeners, TLS and limits of connections, and keeps its own limit on the
    /// size of messages. The metrics count its calls under the method `other`. `examples/router.rs` is a whole program.
    ///
    /// Each request has its [`Caller`](super::Caller) among its extensions. With this crate's version of tonic,
    /// `Request::remote_addr` works too. A health check for `name` reports the node's readiness.
    ///
    /// The edge does not start if the name is malformed, is added twice, or belongs to one of its own services.
    pub fn add_service<S, B>(mut self, name: &str, role: Role, service: S) -> Self
    where
        S: Service<http::Request<Body>, Response = http::Response<B>, Error = !>,
        S: Clone + Send + Sync + 'static,
        S::Future: Send + 'static,
        B: http_body::Body<Data = Bytes> + Send + 'static,
        B::Error: Into<StdError>,
    {
        self.hosted.add(name, role, service);
        self
    }

    /// Shows the services of [`add_service`](Self::add_service) in reflection, from an encoded `FileDescriptorSet`.
    pub fn add_descriptors(mut self, descriptors: &'static [u8]) -> Self {
        self.hosted.descriptors.push(descriptors);
        self
    }

    /// Has [`serve_machine`](Self::serve_machine) drop the fields of a serde command or a
    /// [typed query](super::typed_queries) that its type does not know. By default it refuses such a request as
    /// invalid, since **a misspelt optional field is dropped too**. Use this only for clients that cannot leave out
    /// their extra fields.
    pub fn allow_unknown_fields(mut self) -> Self {
        self.allows_unknown_fields = true;
        self
    }

    /// Serves a node of any state machine: `Cluster`, `Backup` and health, which the program's commands for
    /// operators call, and `Machine`, `MachineCommands` and `MachineStreams` with commands and queries as bytes.
    /// Needs a tokio runtime.
    ///
    /// `empty` makes a new state machine that shares nothing with the node's: each backup is checked by restoring it
    /// into one. For a store on disk, use [`OnDisk::scratch`](crate::OnDisk::scratch). `answer` answers the query of a
    /// `Read`. Both may block.
    ///
    /// # Errors
    /// See [`EdgeError`]; the listener is then closed.
    pub fn serve_machine<S: StateMachine>(
        self,
        node: RaftNode<S>,
        listener: impl Into<EdgeListener>,
        empty: impl Fn() -> io::Result<S> + Send + Sync + 'static,
        answer: impl Fn(&S::View, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync + 'static,
    ) -> Result<Edge, EdgeError> {
        let mut handlers = Handlers::of::<S>();
        handlers.answer_with::<S>(move |_, view, query| answer(view, query));
        let empty = Arc::new(move || empty().map(any_replica));
        self.serve_untyped(node.untyped(), listener.into(), empty, handlers)
    }

    /// As [`serve_machine`](Self::serve_machine), for any state machine.
    pub(crate) fn serve_untyped(
        mut self,
        node: AnyNode,
        listener: EdgeListener,
        empty: Arc<MakeReplica>,
        mut handlers: Handlers,
    ) -> Result<Edge, EdgeError> {
        handlers.allows_unknown_fields = self.allows_unknown_fields;
        if self.serves_watches {
            handlers.may_serve_watches()?;
        } else {
            handlers.open_watch = Watches::not_served;
        }

        // By name, since the descriptors have `Router` too.
        let reflection = self
            .hosted
            .listed()
            .register_encoded_file_descriptor_set(MACHINE_DESCRIPTOR_SET)
            .with_service_name(machine_server::SERVICE_NAME)
            .with_service_name(machine_commands_server::SERVICE_NAME)
            .with_service_name(machine_streams_server::SERVICE_NAME)
            .with_service_name(cluster_server::SERVICE_NAME)
            .with_service_name(upgrade_server::SERVICE_NAME)
            .with_service_name(backup_server::SERVICE_NAME)
            .with_service_name(tonic_health::pb::health_server::SERVICE_NAME);

        let mut prepared = self.prepare(&node, listener, reflection, empty, handlers)?;
        let machine = Arc::clone(&prepared.machine);

        let direct = &mut prepared.direct;
        direct.add(Role::Writer, PROPOSE.to_owned(), &machine, |service, request| service.propose(request));
        direct.add(Role::Writer, SUBMIT.to_owned(), &machine, |service, request| service.submit(request));
        direct.add(Role::Reader, READ.to_owned(), &machine, |service, request| service.read(request));

        let closing = prepared.edge.closing.subscribe();
        let streams = MachineStreams::new(Arc::clone(&machine), prepared.limits, closing, &prepared.overload);
        prepared.routes = prepared.routes.add_service(streams);

        let commands = MachineCommandsServer::from_arc(Arc::clone(&machine));
        let commands = accepting!(commands, prepared.limits.max_message());
        let machine = accepting!(MachineServer::from_arc(machine), prepared.limits.max_message());
        prepared.routes = prepared.routes.add_service(machine).add_service(commands);

        Ok(prepared.start())
    }

    /// Opens what every edge has.
    pub(crate) fn prepare(
        &mut self,
        node: &AnyNode,
        listener: EdgeListener,
        reflection: Reflection<'static>,
        empty: Arc<MakeReplica>,
        handlers: Handlers,
    ) -> Result<Prepared, EdgeError> {
        let address = listener.address().map_err(EdgeError::Listener)?;
        let connections = Arc::<Connections>::default();
        let security = self.secure(node, &address, &connections)?;
        let trust = security.trust();

        let mut limits = self.options.limits;
        let has_large_commands = node.max_command_bytes() > MAX_COMMAND;
        if has_large_commands {
            limits.max_message_bytes.get_or_insert(MAX_LARGE_MESSAGE);
        }

        let roles = Roles::new(self.options.roles.clone()).with_names_of(&self.company_roles);
        let roles = roles.map_err(EdgeError::RoleName)?;
        let routes = reflect(self.hosted.describe(reflection), &roles, limits)?;
        let mut routes = self.hosted.add_to(routes, &roles)?;

        let backup = |options| BackupServiceImpl::of_machine(node.clone(), options, roles.clone(), empty);
        let backup = self.options.backup.clone().map(backup);
        if let Some(server) = backup.clone().map(BackupServer::new) {
            routes = routes.add_service(accepting!(server, limits.max_message()));
        } else {
            routes = tonic_errors::refuse_backups(routes);
        }

        let cluster = Arc::new(ClusterService {
            node: node.clone(),
            roles: roles.clone(),
            questions: node.context().in_use.semaphore("questions to all members", MAX_QUESTIONS),
        });
        let upgrade = UpgradeServer::from_arc(Arc::clone(&cluster));
        routes = routes.add_service(accepting!(upgrade, limits.max_message()));
        let cluster = accepting!(ClusterServer::from_arc(cluster), limits.max_message());

        let names = self.health_names();
        let closing = watch::Sender::new(false);
        let go_away = GoAway::new(node.labels(), self.max_connection_age);
        let mut helpers = JoinSet::new();
        let health = health::start(node, trust.clone(), names, go_away.clone(), &closing, &mut helpers);

        let overload = Overload::new(node.labels(), limits.max_streams);
        helpers.spawn(Arc::clone(&overload).run().instrument(node.labels().span()));
        if let Some(trust) = trust.clone() {
            helpers.spawn(async move { trust.watch_expiry().await }.instrument(node.labels().span()));
        }
        if let Some(backup) = backup.clone() {
            helpers.spawn(backup.run().instrument(node.labels().span()));
        }

        let mut ports = vec![Port {
            listener,
            security,
            limit: connection_limit(node, limits, &connections),
            is_for_operators: false,
        }];
        ports.extend(self.operator_socket.take().map(Port::for_operators));

        Ok(Prepared {
            ports,
            limits,
            labels: node.labels(),
            budget: RequestBudget::new(
                self.request_budget_bytes,
                limits.max_message(),
                has_large_commands,
                &node.context().in_use,
            ),
            kinds: self.hosted.request_kinds(),
            overload,
            direct: DirectMethods::default(),
            edge: Edge {
                address,
                trust,
                serving: watch::Sender::new(()),
                accepting: JoinSet::new(),
                connections,
                go_away,
                _helpers: helpers,
                closing,
                restored: backup.as_ref().map(BackupServiceImpl::restored),
                session_ids: handlers.session_ids.clone(),
            },
            routes: routes.add_service(cluster).add_service(accepting!(health, limits.max_message())),
            machine: MachineService::new(node.clone(), roles, handlers),
            backup,
        })
    }

    fn health_names(&self) -> health::Names {
        health::Names {
            backup: self.options.backup.is_some(),
            itself_is_liveness: self.operator_pods,
            further: self.further_services.iter().cloned().chain(self.hosted.names()).collect(),
        }
    }

    fn secure(
        &self,
        node: &AnyNode,
        address: &EdgeAddress,
        connections: &Arc<Connections>,
    ) -> Result<Security, EdgeError> {
        let elsewhere = || address.clone();
        match (&self.options.security, address) {
            (EdgeSecurity::Tls(identity), EdgeAddress::Tcp(_)) => {
                let roles = self.company_roles.clone();
                let connections = Arc::clone(connections);
                let transport = node.transport().cloned();
                let peers = Box::new(move || transport.as_ref()?.peer_name());
                let cluster = node.status().cluster;
                let trust = Trust::new(cluster, node.id(), identity, roles, peers, connections)?;
                Ok(Security::Tls(Arc::new(trust)))
            }
            (EdgeSecurity::PlainUnix { role }, EdgeAddress::Unix(_)) => Ok(Security::Plain { role: *role }),
            (EdgeSecurity::PlainUnix { .. }, _) => Err(EdgeError::NoUnix(elsewhere())),
            (_, EdgeAddress::Unix(_)) => Err(EdgeError::UnixElsewhere(elsewhere())),
            (EdgeSecurity::PlainLoopback { role }, EdgeAddress::Tcp(to)) => plain(*role, *to, self.plaintext_anywhere),
        }
    }
}

/// Refuses all calls of a service to callers below this role.
pub(crate) fn require(roles: &Roles, role: Role) -> impl Interceptor + Clone + Send + Sync + use<> {
    let roles = roles.clone();
    move |request: Request<()>| roles.require(&request, role).map(|_| request)
}

/// The budget of connections.
fn connection_limit(node: &AnyNode, limits: EdgeLimits, connections: &Arc<Connections>) -> ConnectionLimit {
    let in_use = &node.context().in_use;
    in_use.declare_budget(CONNECTIONS, connections, Connections::len);

    let open_files = getrlimit(Resource::Nofile).current;
    let allowed = affordable(limits.max_connections, open_files);
    if allowed < limits.max_connections {
        tracing::warn!(
            ?open_files,
            allowed,
            max_connections = limits.max_connections,
            needed = RESERVED_FILES.saturating_add(limits.max_connections as u64),
            "the limit of open files allows fewer client connections than max_connections: raise it \
             (ulimit -n, or LimitNOFILE of systemd)"
        );
    }

    ConnectionLimit {
        permits: in_use.semaphore(CONNECTIONS, allowed.min(Semaphore::MAX_PERMITS)),
        refusal: too_many_connections(limits.max_connections, open_files),
    }
}

/// Why a connection beyond the limit is refused, with the cure.
fn too_many_connections(max_connections: usize, open_files: Option<u64>) -> String {
    let allowed = affordable(max_connections, open_files);
    let (limit, cure) = match open_files.filter(|_| allowed < max_connections) {
        Some(files) => {
            (format!("the limit of {files} open files"), "that limit (ulimit -n, or LimitNOFILE of systemd)")
        }
        None => ("[edge] max_connections".to_owned(), "that setting"),
    };
    format!(
        "too many connections: {limit} allows {allowed}, and all are in use. Look for a client that does not close its \
         connections, or raise {cure}"
    )
}

/// How many connections there may be with this limit of open files.
fn affordable(max_connections: usize, open_files: Option<u64>) -> usize {
    let free = open_files.map(|limit| limit - RESERVED_FILES.min(limit / 2));
    let free = free.and_then(|free| usize::try_from(free).ok());
    free.map_or(max_connections, |free| free.min(max_connections))
}

/// The reflection service, for `others` and the services that every edge has.
fn reflect(others: Reflection<'static>, roles: &Roles, limits: EdgeLimits) -> Result<Routes, EdgeError> {
    let service = others
        .register_encoded_file_descriptor_set(FILE_DESCRIPTOR_SET)
        .register_encoded_file_descriptor_set(tonic_health::pb::FILE_DESCRIPTOR_SET)
        .build_v1()
        .map_err(|error| EdgeError::Reflection(error.to_string()))?;
    let service = accepting!(service, limits.max_message());
    let service = InterceptedService::new(service, require(roles, Role::Reader));
    let v1alpha = tower::util::MapRequest::new(service.clone(), from_v1alpha);
    let path = route_of("grpc.reflection.v1alpha.ServerReflection");
    Ok(Routes::new(service).into_axum_router().route_service(&path, v1alpha).into())
}

/// TCP without TLS.
fn plain(role: Role, address: SocketAddr, anywhere: bool) -> Result<Security, EdgeError> {
    if role > Role::Writer {
        return Err(EdgeError::PlainRole(role));
    }
    if anywhere {
        tracing::warn!(
            %address,
            %role,
            "the client edge has no TLS: everyone who reaches it has this role, and the traffic can be read on the way"
        );
    } else if !address.ip().is_loopback() {
        return Err(EdgeError::PlainElsewhere(EdgeAddress::Tcp(address)));
    }
    Ok(Security::Plain { role })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clients_leave_open_files_to_the_log_and_the_peers() {
        assert_eq!(affordable(10_000, None), 10_000);
        assert_eq!(affordable(10_000, Some(1 << 20)), 10_000);
        assert_eq!(affordable(10_000, Some(1024)), 896);
        assert_eq!(affordable(10_000, Some(100)), 50);
        assert_eq!(affordable(10, Some(1024)), 10);
    }

    #[test]
    fn a_refused_connection_names_the_limit_that_applies() {
        let files = too_many_connections(10_000, Some(1024));
        assert!(files.contains("the limit of 1024 open files allows 896,") && files.contains("ulimit -n"), "{files}");
        assert!(!files.contains("max_connections"), "{files}");

        for open_files in [None, Some(1024)] {
            let setting = too_many_connections(896, open_files);
            assert!(setting.contains("max_connections allows 896,") && !setting.contains("files"), "{setting}");
        }
    }
}
