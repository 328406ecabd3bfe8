//! [`ServerBuilder`]: what a host adds to the settings.

use std::fmt;
use std::marker::PhantomData;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use serde::de::DeserializeOwned;

use super::config::Section;
use super::host::Host;
use super::machines::{Machines, Make, Open};
use super::tasks::{StopSignal, TaskError};
use crate::grpc::services::handlers::Handlers;
use crate::grpc::{Caller, EdgeBuilder, Status};
use crate::node::{NodeBuilder, RaftNode};
use crate::state_machine::{DiskStateMachine, OnDisk, StateMachine, StoreError};

const ONE_TYPE: &str = "a node has one type of command";

/// Describes a server: its state machine, and what your program adds to it. [`run`](Self::run) or
/// [`start`](Self::start) then reads the settings. The [module](super) has a whole program.
#[must_use]
pub struct ServerBuilder<S: StateMachine> {
    pub(crate) host: Host,
    machine: PhantomData<fn() -> S>,
}

impl<S: StateMachine> fmt::Debug for ServerBuilder<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ServerBuilder").field("file", &self.host.file).finish_non_exhaustive()
    }
}

impl<D: DiskStateMachine> ServerBuilder<OnDisk<D>> {
    /// A server of a state machine on disk. `open` opens the store in the directory that it is given, or creates it
    /// there. **It must use no other place**, because it also makes the temporary stores in which backups are checked.
    ///
    /// The node's store is the directory `store` within `[node] data_dir`. Temporary stores lie in `[backup] dir`, and
    /// those of the commands in `TMPDIR`. `open` is also called for reads after a [stop](super::Server::stop).
    ///
    /// ```no_run
    /// # use conveyor_raft::{DiskStateMachine, server::ServerBuilder, state_machine::StoreError};
    /// # fn example<D: DiskStateMachine>(open: fn(&std::path::Path) -> Result<D, StoreError>) {
    /// ServerBuilder::on_disk(move |dir| open(&dir.join("shop.db"))).run();
    /// # }
    /// ```
    pub fn on_disk(open: impl Fn(&Path) -> Result<D, StoreError> + Send + Sync + 'static) -> Self {
        Self::of(Arc::new(Open(Arc::new(open))))
    }
}

impl<S: StateMachine> ServerBuilder<S> {
    /// A server of a state machine in memory, as in the [module's example](super). `make` returns the initial state. It
    /// is called at each start and to check backups, so its results must share nothing.
    pub fn new(make: impl Fn() -> S + Send + Sync + 'static) -> Self {
        const { assert!(!S::INTERNALS.on_disk, "use `ServerBuilder::on_disk` for a store") };
        Self::of(Arc::new(Make(make)))
    }

    fn of(machines: Arc<dyn Machines>) -> Self {
        Self { host: Host::new(machines, Handlers::of::<S>()), machine: PhantomData }
    }

    /// Answers the [queries of clients](crate::client::Client::query), as in the [module's example](super). `answer`
    /// may block. The router has reads of its own, and does not use it.
    pub fn queries(self, answer: impl Fn(&S::View, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync + 'static) -> Self {
        self.queries_with_caller(move |_, view, query| answer(view, query)).ignoring_caller()
    }

    /// Notes that the host's function for queries does not get the caller.
    pub(super) fn ignoring_caller(mut self) -> Self {
        self.host.handlers.answers_by_caller = false;
        self
    }

    /// As [`queries`](Self::queries), for a function that also sees the caller, and so can refuse it.
    /// [`typed_queries_with_caller`](Self::typed_queries_with_caller) has an example. A server with such queries that
    /// [serves watches](Self::serve_watches) starts only with a [rule](Self::authorize_watches) for them.
    pub fn queries_with_caller(
        mut self,
        answer: impl Fn(&Caller, &S::View, &[u8]) -> Result<Vec<u8>, Status> + Send + Sync + 'static,
    ) -> Self {
        self.host.handlers.answer_with::<S>(answer);
        self.host.handlers.answers_by_caller = true;
        self.host.has_typed_queries = false;
        self
    }

    /// Drops the fields of a client's serde command or [typed query](Self::typed_queries) that its type does not know.
    /// By default such a request is refused as invalid, since **a misspelt optional field is dropped too**, which can
    /// turn a compare-and-set into a plain write. Use this only for clients that cannot leave out their extra fields.
    ///
    /// ```no_run
    /// # use conveyor_raft::{InMemory, SerdeStateMachine, server::ServerBuilder};
    /// # fn example<Store: SerdeStateMachine + Default>() {
    /// ServerBuilder::new(InMemory::<Store>::default).allow_unknown_fields().run();
    /// # }
    /// ```
    pub fn allow_unknown_fields(self) -> Self {
        self.services(|edge, _| edge.allow_unknown_fields())
    }

    /// Lets clients [watch](crate::client::TypedClient::watch) the records of the state machine, which has to
    /// [report its changes](StateMachine#watches). **Every reader can then see all records**, also those that your
    /// queries hide, unless you add a [rule](Self::authorize_watches). The server requires that rule if its queries
    /// [know their caller](Self::queries_with_caller). The router always serves watches.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// let builder = builder.serve_watches();
    /// # }
    /// ```
    pub fn serve_watches(mut self) -> Self {
        const { assert!(S::TELLS_CHANGES, "watches need `TELLS_CHANGES`") };
        self.host.serves_watches = true;
        self.services(|edge, _| edge.serve_watches())
    }

    /// Checks each prefix of a watch that a client begins at this node. A watch without prefixes counts as one of `/`.
    /// If `check` returns an error or panics, the client gets `PERMISSION_DENIED`, and the audit log has a line. If you
    /// add several checks, all must pass. You still have to call [`serve_watches`](Self::serve_watches).
    ///
    /// A prefix selects every key that starts with it, so `/users/ann` includes `/users/anna`. `check` must not block.
    /// It is asked again every 2 s while the watch lasts, and a refusal ends the watch. Conveyor's router does not
    /// start with a check.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, server::ServerBuilder};
    /// # fn example<S: StateMachine>(builder: ServerBuilder<S>) {
    /// let builder = builder.authorize_watches(|caller, prefix| match caller.name() {
    ///     Some(name) if prefix.starts_with(&format!("/users/{name}/")) => Ok(()),
    ///     _ => Err("watch only below /users/YOUR_NAME/".into()),
    /// });
    /// # }
    /// ```
    pub fn authorize_watches(
        mut self,
        check: impl Fn(&Caller, &str) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        self.host.handlers.watch_checks.push(Arc::new(check));
        self
    }

    /// Changes each command that a client sends to this node, for example to tell `apply` who has sent it. The result
    /// is checked as any command is, also by [`authorize`](Self::authorize), whose rules for errors, panics and blocking
    /// apply here too. Several stamps run in the order in which you add them.
    ///
    /// Overwrite the field, since a client can fill it too. **A stamp can be trusted only once every node has this
    /// rule.** Each attempt of a command in a session is stamped, and only one is applied.
    ///
    /// With a stamp, a session serves only callers with the [name](Caller::name) of the one that opened it. For that,
    /// all nodes need the same secret: the cluster's, or that in `[peers] session_secret_file`.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, server::ServerBuilder};
    /// struct Order { customer: String, item: String }
    ///
    /// # fn example<S: StateMachine<Command = Order>>(builder: ServerBuilder<S>) {
    /// let builder = builder.stamp(|caller, order| {
    ///     order.customer = caller.name().ok_or("orders need a client certificate")?.to_owned();
    ///     Ok(())
    /// });
    /// # }
    /// ```
    pub fn stamp(
        mut self,
        stamp: impl Fn(&Caller, &mut S::Command) -> Result<(), String> + Send + Sync + 'static,
    ) -> Self {
        let stamps = &mut self.host.handlers.stamps;
        stamps.push(Arc::new(move |caller, command| stamp(caller, command.downcast_mut().expect(ONE_TYPE))));
        self
    }

    /// Checks each command that a client sends to this node, before it reaches the log. If `check` returns an error,
    /// the client gets `PERMISSION_DENIED` with that text. A panic refuses the command too. If you add several
    /// checks, all must pass.
    ///
    /// `check` must not block. It does not see the commands that your own services and tasks propose. At Conveyor's
    /// router it sees those that the control plane makes for a call too, such as a sidecar's heartbeat.
    ///
    /// With a check, a session serves only callers with the [name](Caller::name) of the one that opened it, unless it is
    /// from before feature level 5. For that, all nodes need the same secret: the cluster's, or that in
    /// `[peers] session_secret_file`.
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
        let checks = &mut self.host.handlers.checks;
        checks.push(Arc::new(move |caller, command| check(caller, command.downcast_ref().expect(ONE_TYPE))));
        self
    }

    /// Lets you put off a client's command, for example to keep a quota. If `throttle` returns a delay, the command is
    /// refused as an overload with the budget `Quota`, and the Rust client sends it again after that delay, unless its
    /// deadline comes first. A delay above a day counts as a day. If you add several rules, all must pass.
    ///
    /// `throttle` sees each attempt at a valid command that [`authorize`](Self::authorize) has let pass at this node,
    /// also one that repeats an applied command. It must not block, and a panic refuses the command for good.
    ///
    /// ```no_run
    /// # use conveyor_raft::{StateMachine, server::ServerBuilder};
    /// # fn is_rush_hour() -> bool { true }
    /// # fn example<S: StateMachine>(builder: ServerBuilder<S>) {
    /// let builder = builder.throttle(|caller, _command| match caller.name() {
    ///     Some("import") if is_rush_hour() => Err(std::time::Duration::from_secs(1)),
    ///     _ => Ok(()),
    /// });
    /// # }
    /// ```
    pub fn throttle(
        mut self,
        throttle: impl Fn(&Caller, &S::Command) -> Result<(), Duration> + Send + Sync + 'static,
    ) -> Self {
        let throttles = &mut self.host.handlers.throttles;
        throttles.push(Arc::new(move |caller, command| throttle(caller, command.downcast_ref().expect(ONE_TYPE))));
        self
    }

    /// Adds a task of your own, such as an HTTP API or work of the leader. `task` is spawned for each node that the
    /// server starts, so it runs again after a restore and after a skipped entry. It may end early.
    ///
    /// When the server stops or replaces its node, it first lets the calls at its edge end. It then tells all tasks to
    /// stop, and gives them [10 s](Self::task_stop_timeout) before it cancels them and closes the node. A server that
    /// stops has transferred its leadership by then, so propose in a way that works at a follower.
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
    pub fn task<F>(mut self, task: impl Fn(RaftNode<S>, StopSignal) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), TaskError>> + Send + 'static,
    {
        let task = Arc::new(task);
        self.host.tasks.push(Box::new(move |node, stop| {
            let task = Arc::clone(&task);
            // A panic before the first `await` must not unwind through the server.
            Box::pin(async move { task(node.into_typed(), stop).await })
        }));
        self
    }

    /// Sets how long [tasks](Self::task) may take once they are told to stop, by default 10 s. They are then cancelled.
    /// If that happens when the server stops, [`run`](Self::run) exits with 1, because their work may be lost.
    ///
    /// Let your supervisor wait 15 s longer than this before it kills the process.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// let builder = builder.task_stop_timeout(std::time::Duration::from_secs(60));
    /// # }
    /// ```
    pub fn task_stop_timeout(mut self, timeout: Duration) -> Self {
        self.host.task_stop_timeout = timeout;
        self
    }

    /// Adds your gRPC services to the client edge, or sets other options of it. `add` is called on the runtime for
    /// each node that the server starts. The server does not end tasks that `add` spawns, so use
    /// [`task`](Self::task) for those.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// # let orders = |_| tonic::service::Routes::default();
    /// let builder = builder.services(move |edge, node| {
    ///     edge.add_service("shop.Orders", conveyor_raft::grpc::Role::Writer, orders(node.clone()))
    /// });
    /// # }
    /// ```
    pub fn services(mut self, add: impl Fn(EdgeBuilder, &RaftNode<S>) -> EdgeBuilder + Send + Sync + 'static) -> Self {
        self.host.services.push(Box::new(move |edge, node| add(edge, &node.into_typed())));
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
    pub fn node_options(mut self, change: impl Fn(NodeBuilder) -> NodeBuilder + Send + Sync + 'static) -> Self {
        self.host.node_options.push(Box::new(change));
        self
    }

    /// Reads this settings file, unless `--config` or `CONVEYOR_RAFT_CONFIG` names another. Under Conveyor's operator,
    /// a file has to say `from = "conveyor-operator"` in `[peers]`.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// let builder = builder.settings_file("/etc/shop.toml");
    /// # }
    /// ```
    pub fn settings_file(mut self, path: impl Into<PathBuf>) -> Self {
        self.host.file = Some(path.into());
        self
    }

    /// Keeps your own settings in the section `[name]` of the settings file, and in the variables
    /// `CONVEYOR_RAFT__NAME__KEY`. A missing section counts as an empty one.
    ///
    /// `accept` is called once, before the state machine is made. `config check` checks the section, but does not print
    /// it. `backup restore` and `recover` call `accept` only with `--config`, and `backup verify` never does.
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
    pub fn section<T: DeserializeOwned>(mut self, name: &str, accept: impl Fn(T) + Send + Sync + 'static) -> Self {
        self.host.sections.push(Section::new(name, accept));
        self
    }

    /// Names the cluster in metrics and log lines, as [`label_cluster`](crate::label_cluster) does. Set it if the
    /// process has nodes of several clusters.
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// let builder = builder.settings_file("shard-3.toml").label_cluster("shard-3");
    /// # }
    /// ```
    pub fn label_cluster(mut self, name: impl Into<String>) -> Self {
        self.host.label = Some(name.into());
        self
    }

    /// Names the version of your program, as [`NodeBuilder::host_version`] does. `all_commands` calls this.
    pub fn host_version(mut self, version: impl Into<String>) -> Self {
        self.host.version = Some(version.into());
        self
    }

    /// Has `/metrics` show the text of your own Prometheus recorder. Without this, [`run`](Self::run) installs a
    /// recorder, while after [`start`](Self::start) only `/live` and `/ready` are served. The alerts need a recorder
    /// that has the [`histogram_buckets`](crate::histogram_buckets).
    ///
    /// ```no_run
    /// # fn example(builder: conveyor_raft::server::ServerBuilder<conveyor_raft::RouterStateMachine>) {
    /// # let with_buckets = metrics_exporter_prometheus::PrometheusBuilder::new();
    /// let recorder = with_buckets.install_recorder().expect("the first recorder");
    /// let builder = builder.metrics(move || recorder.render());
    /// # }
    /// ```
    pub fn metrics(mut self, render: impl Fn() -> String + Send + Sync + 'static) -> Self {
        self.host.render = Some(Box::new(render));
        self
    }
}
