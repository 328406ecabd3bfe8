//! [`ServerBuilder`]: what a host adds to the settings.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use serde::de::DeserializeOwned;

use super::config::{Config, Origins, Section, ServeArgs};
use super::failure::Failure;
use super::machines::{Machines, Make, Open};
use super::tasks::{StopSignal, TaskError, TaskFuture};
use crate::grpc::services::machine::{Answer, Authorize};
use crate::grpc::{Caller, Edge, EdgeBuilder, EdgeError, EdgeListener, Status};
use crate::node::{NodeBuilder, RaftNode};

#[cfg(feature = "conveyor")]
use crate::router::RouterStateMachine;
use crate::state_machine::{DiskStateMachine, OnDisk, StateMachine, StoreError};

type Task<S> = dyn Fn(RaftNode<S>, StopSignal) -> TaskFuture + Send + Sync;
type Services<S> = dyn Fn(EdgeBuilder, &RaftNode<S>) -> EdgeBuilder + Send + Sync;
/// The number of records in each section of a state.
type Counts = Vec<(&'static str, u64)>;

/// Describes a server: its state machine, and what your program adds to it. [`run`](Self::run) or
/// [`start`](Self::start) then reads the settings. The [module](super) has a whole program.
#[must_use]
pub struct ServerBuilder<S: StateMachine> {
    pub(super) machines: Arc<dyn Machines<S>>,
    pub(super) router: Option<Router<S>>,
    answer: Arc<Answer<S::View>>,
    authorize: Option<Arc<Authorize<S::Command>>>,
    services: Vec<Box<Services<S>>>,
    pub(super) tasks: Vec<Box<Task<S>>>,
    pub(super) node_options: Box<dyn Fn(NodeBuilder) -> NodeBuilder + Send + Sync>,
    file: Option<PathBuf>,
    sections: Vec<Section>,
    pub(super) label: Option<String>,
    pub(super) render: Option<Box<dyn Fn() -> String + Send + Sync>>,
}

/// What the server does for Conveyor's router only.
pub(super) struct Router<S: StateMachine> {
    serve: fn(EdgeBuilder, RaftNode<S>, EdgeListener) -> Result<Edge, EdgeError>,
    pub(super) counts: fn(&S::View) -> Counts,
    pub(super) bytes: fn(&S::View) -> f64,
}

impl<S: StateMachine> fmt::Debug for ServerBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerBuilder")
            .field("file", &self.file)
            .finish_non_exhaustive()
    }
}

#[cfg(feature = "conveyor")]
impl ServerBuilder<RouterStateMachine> {
    /// A server of Conveyor's router, with all of its control plane. It needs the feature `conveyor`.
    ///
    /// ```no_run
    /// fn main() -> std::process::ExitCode {
    ///     conveyor_raft::server::ServerBuilder::router().run()
    /// }
    /// ```
    pub fn router() -> Self {
        let router = Router::<RouterStateMachine> {
            serve: EdgeBuilder::serve,
            counts: |state| state.summary().counts.into_iter().collect(),
            bytes: |state| state.approximate_bytes() as f64,
        };
        Self {
            router: Some(router),
            ..Self::new(RouterStateMachine::new)
        }
    }
}

impl<D: DiskStateMachine> ServerBuilder<OnDisk<D>> {
    /// A server of a state machine on disk. `open` opens the store in the directory that it is given, or creates it
    /// there. **It must use no other place**, because it also makes the temporary stores in which backups are checked.
    ///
    /// The node's store is the directory `store` within `[node] data_dir`. Temporary stores lie in `[backup] dir`, and
    /// those of the commands in `TMPDIR`.
    ///
    /// ```no_run
    /// # use conveyor_raft::{DiskStateMachine, server::ServerBuilder, state_machine::StoreError};
    /// # fn example<D: DiskStateMachine>(open: fn(&std::path::Path) -> Result<D, StoreError>) {
    /// ServerBuilder::on_disk(move |dir| open(&dir.join("shop.db"))).run();
    /// # }
    /// ```
    pub fn on_disk(open: impl Fn(&Path) -> Result<D, StoreError> + Send + Sync + 'static) -> Self {
        Self::of(Arc::new(Open(open)))
    }
}

impl<S: StateMachine> ServerBuilder<S> {
    /// A server of a state machine in memory, as in the [module's example](super). `make` returns the initial state. It
    /// is called at each start and to check backups, so its results must share nothing.
    pub fn new(make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        const { assert!(!S::ON_DISK, "use `ServerBuilder::on_disk` for a store") };
        Self::of(Arc::new(Make(make)))
    }

    fn of(machines: Arc<dyn Machines<S>>) -> Self {
        Self {
            machines,
            router: None,
            answer: Arc::new(|_, _| Err(Status::unimplemented("this service answers no queries"))),
            authorize: None,
            services: Vec::new(),
            tasks: Vec::new(),
            node_options: Box::new(|node| node),
            file: None,
            sections: Vec::new(),
            label: None,
            render: None,
        }
    }

    /// Answers the [queries of clients](crate::client::Client::query), as in the [module's example](super). `answer` may
    /// block. The router has reads of its own, and does not use it.
    pub fn queries(
        mut self,
        answer: impl Fn(&S::View, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync + 'static,
    ) -> Self {
        self.answer = Arc::new(answer);
        self
    }

    /// Checks each command that a client sends to this node, before it reaches the log. If `check` returns an error, the
    /// client gets `PERMISSION_DENIED` with that text. A panic refuses the command too. If you add several checks, all
    /// must pass.
    ///
    /// `check` must not block. It does not see the commands that your own services and tasks propose. Conveyor's router
    /// does not start with a check, because its services make commands that no client has sent.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, grpc::Role, server::ServerBuilder};
    /// enum Command { Order(u64), ExpireOrders }
    ///
    /// # fn example<S: StateMachine<Command = Command>>(builder: ServerBuilder<S>) {
    /// let builder = builder.authorize(|caller, command| match command {
    ///     Command::ExpireOrders if caller.role() < Role::Operator => Err("only operators may expire orders".into()),
    ///     _ => Ok(()),
    /// });
    /// # }
    /// ```
    pub fn authorize(
        mut self,
        check: impl Fn(&Caller, &S::Command) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        let earlier = self.authorize.take();
        self.authorize = Some(Arc::new(move |caller, command| {
            if let Some(earlier) = &earlier {
                earlier(caller, command)?;
            }
            check(caller, command)
        }));
        self
    }

    /// Adds a task of your own, such as an HTTP API or work of the leader. `task` is spawned for each node that the
    /// server starts, so it runs again after a restore and after a skipped entry. It may end early.
    ///
    /// When the server stops or replaces its node, it first lets the calls at its edge end. It then tells all tasks to
    /// stop, and gives them 10 s before it cancels them and closes the node. A server that stops has transferred its
    /// leadership by then, so propose in a way that works at a follower.
    ///
    /// If a task returns an error or panics, the server stops and fails with that error. Once the server is stopping or
    /// replacing its node, the error is only logged. `examples/jobs` is a whole program.
    ///
    /// ```no_run
    /// # use conveyor_raft::{RaftNode, RouterStateMachine, server::{ServerBuilder, TaskError}};
    /// # async fn write_out_buffer(_: &RaftNode) -> Result<(), TaskError> { Ok(()) }
    /// # fn example(builder: ServerBuilder<RouterStateMachine>) {
    /// let builder = builder.task(|node, stop| async move {
    ///     let mut seconds = tokio::time::interval(std::time::Duration::from_secs(1));
    ///     while stop.until_requested(seconds.tick()).await.is_some() {
    ///         write_out_buffer(&node).await?;
    ///     }
    ///     write_out_buffer(&node).await
    /// });
    /// # }
    /// ```
    pub fn task<F>(
        mut self,
        task: impl Fn(RaftNode<S>, StopSignal) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), TaskError>> + Send + 'static,
    {
        let task = Arc::new(task);
        self.tasks.push(Box::new(move |node, stop| {
            let task = Arc::clone(&task);
            // A panic before the first `await` must not unwind through the server.
            Box::pin(async move { task(node, stop).await })
        }));
        self
    }

    /// Adds your gRPC services to the client edge, or sets other options of it. `add` is called on the runtime for each
    /// node that the server starts. The server does not end tasks that `add` spawns, so use [`task`](Self::task) for those.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// # let orders = |_| tonic::service::Routes::default();
    /// let builder = builder.services(move |edge, node| {
    ///     edge.add_service("shop.Orders", conveyor_raft::grpc::Role::Writer, orders(node.clone()))
    /// });
    /// # }
    /// ```
    pub fn services(
        mut self,
        add: impl Fn(EdgeBuilder, &RaftNode<S>) -> EdgeBuilder + Send + Sync + 'static,
    ) -> Self {
        self.services.push(Box::new(add));
        self
    }

    /// Sets options of the node that have no setting. `change` is applied after the settings, and overrides them: for
    /// example, [`NodeBuilder::log`] replaces all of `[wal]`.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// let builder = builder.node_options(|node| node.digest_every(1_000));
    /// # }
    /// ```
    pub fn node_options(
        mut self,
        change: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static,
    ) -> Self {
        let earlier = self.node_options;
        self.node_options = Box::new(move |node| change(earlier(node)));
        self
    }

    /// Reads this settings file, unless `--config` or `CONVEYOR_RAFT_CONFIG` names another. Under Conveyor's operator, a
    /// file has to say `from = "conveyor-operator"` in `[peers]`.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// let builder = builder.settings_file("/etc/shop.toml");
    /// # }
    /// ```
    pub fn settings_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.file = Some(path.into());
        self
    }

    /// Keeps your own settings in the section `[name]` of the settings file, and in the variables
    /// `CONVEYOR_RAFT__NAME__KEY`. A missing section counts as an empty one.
    ///
    /// `accept` is called once, before the state machine is made. `config check` checks the section, but does not print
    /// it. The commands `backup` and `recover` read no settings, so they do not call `accept`.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// #[derive(serde::Deserialize)]
    /// #[serde(deny_unknown_fields)]
    /// struct Shop {
    ///     currency: String,
    /// }
    /// static SHOP: std::sync::OnceLock<Shop> = std::sync::OnceLock::new();
    ///
    /// let builder = builder.section("shop", |shop| _ = SHOP.set(shop));
    /// # }
    /// ```
    pub fn section<T: DeserializeOwned>(
        mut self,
        name: &str,
        accept: impl Fn(T) + Send + Sync + 'static,
    ) -> Self {
        self.sections.push(Section::new(name, accept));
        self
    }

    /// Names the cluster in metrics and log lines, as [`label_cluster`](crate::label_cluster) does. Set it if the process
    /// has nodes of several clusters.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// let builder = builder.settings_file("shard-3.toml").label_cluster("shard-3");
    /// # }
    /// ```
    pub fn label_cluster(mut self, name: impl Into<String>) -> Self {
        self.label = Some(name.into());
        self
    }

    /// Has `/metrics` show the text of your own Prometheus recorder. Without this, [`run`](Self::run) installs a recorder,
    /// while after [`start`](Self::start) only `/live` and `/ready` are served. The alerts need a recorder that has the
    /// [`histogram_buckets`](crate::histogram_buckets).
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// # let with_buckets = metrics_exporter_prometheus::PrometheusBuilder::new();
    /// let recorder = with_buckets.install_recorder().expect("the first recorder");
    /// let builder = builder.metrics(move || recorder.render());
    /// # }
    /// ```
    pub fn metrics(mut self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.render = Some(Box::new(render));
        self
    }

    pub(super) fn load(&self, args: ServeArgs) -> Result<(Config, Origins), Failure> {
        let (config, origins) = args.load(self.file.as_deref(), &self.sections)?;
        if self.router.is_none() && config.backup.plaintext_listen.is_some() {
            return Err(Failure::new(
                "[backup] plaintext_listen is for Conveyor's router only: use [edge] operator_socket",
            ));
        }
        if self.router.is_some() && self.authorize.is_some() {
            return Err(Failure::new(
                "`ServerBuilder::authorize` cannot check the commands of Conveyor's router: use roles",
            ));
        }
        Ok((config, origins))
    }

    /// Starts the edge, with the host's services.
    pub(super) fn serve(
        &self,
        edge: EdgeBuilder,
        node: &RaftNode<S>,
        listener: EdgeListener,
        config: &Config,
    ) -> Result<Edge, EdgeError> {
        let edge = self.services.iter().fold(edge, |edge, add| add(edge, node));
        if let Some(router) = &self.router {
            return (router.serve)(edge, node.clone(), listener);
        }
        let (machines, answer) = (Arc::clone(&self.machines), Arc::clone(&self.answer));
        let parent = config.backup.dir.clone().unwrap_or_else(std::env::temp_dir);
        let empty = move || machines.temporary(&parent, None);
        edge.serve_authorized(
            node.clone(),
            listener,
            empty,
            answer,
            self.authorize.clone(),
        )
    }
}
