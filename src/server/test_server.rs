//! [`TestServer`]: a host's whole server, for its tests.

use std::fmt;
use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt;
use std::time::Instant;

use tempfile::TempDir;
use toml::{Table, Value};

use super::builder::ServerBuilder;
use super::failure::{Context, Failure};
use super::handle::Server;
use crate::client::{Client, ClientOptions};
use crate::grpc::{EdgeIdentity, Role};
use crate::node::RaftNode;
use crate::pki::certs::ClusterCa;
use crate::quic::{ClientRole, Secret};
use crate::state_machine::StateMachine;
use crate::testing::{POLL, TIMEOUT};
use crate::text::parse_toml;

const CLUSTER: &str = "test";

/// Your whole [`ServerBuilder`] as a cluster of one node, for tests of its rules, queries, services and tasks. It needs
/// the feature `testing` too.
///
/// The node has a temporary directory, and serves with TLS at a free port of the loopback address, so tests can run in
/// parallel. It ignores the builder's [`settings_file`](ServerBuilder::settings_file) and every variable for the node's
/// settings. Variables of your own [sections](ServerBuilder::section) still apply.
///
/// Dropping it kills the node and removes the directory. To test what your tasks do at the end, call
/// [`Server::stop`] first.
///
/// ```
/// use conveyor_raft::client::TypedClient;
/// use conveyor_raft::grpc::Role;
/// use conveyor_raft::server::{ServerBuilder, TestServer};
/// # use conveyor_raft::testing::example::Map;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
///
/// let builder = ServerBuilder::new(Map::default).authorize(|caller, (key, _)| match key.as_str() {
///     "price" if caller.role() < Role::Operator => Err("only operators set the price".into()),
///     _ => Ok(()),
/// });
/// let server = TestServer::start(builder).await;
/// let client = |role| TypedClient::<Map>::from(server.client(role));
///
/// let command = ("price".into(), "3".into());
/// assert!(client(Role::Writer).propose_once(&command).await.is_err());
/// client(Role::Operator).propose_once(&command).await?;
/// # Ok(())
/// # }
/// ```
pub struct TestServer<S> {
    server: Server<S>,
    endpoint: String,
    ca: ClusterCa,
    settings: Table,
    dir: TempDir,
}

impl<S: StateMachine> TestServer<S> {
    /// Starts the server on the test's runtime, and waits until its node leads. Do not pause tokio's clock.
    ///
    /// # Panics
    /// If the server does not start, or its node does not lead within 30 seconds.
    pub async fn start(builder: ServerBuilder<S>) -> Self {
        Self::start_with(builder, "").await
    }

    /// As [`start`](Self::start), with further `settings` in TOML, such as `"[shop]\ncurrency = 'EUR'"` for a section
    /// of your own. They may also have keys of the node, and relative paths start at the temporary directory. The
    /// log has files of 8 MiB, unless you set another size or `large_commands`.
    ///
    /// # Panics
    /// As `start`.
    pub async fn start_with(builder: ServerBuilder<S>, settings: &str) -> Self {
        match Self::try_start(builder, settings).await {
            Ok(server) => server,
            Err(failure) => panic!("the server does not start: {failure}"),
        }
    }

    async fn try_start(builder: ServerBuilder<S>, settings: &str) -> Result<Self, Failure> {
        let settings = with_defaults(parse_toml(settings).context("the settings")?);
        let dir = tempfile::Builder::new().prefix("test-server-").permissions(Permissions::from_mode(0o700)).tempdir();
        let dir = dir.context("cannot make a temporary directory")?;
        let secret = Secret::generate()?;
        secret.save(dir.path().join("secret"))?;
        let cluster = settings["peers"].get("cluster").and_then(Value::as_str).unwrap_or(CLUSTER);
        let ca = ClusterCa::from_secret(&secret, cluster)?;

        let server = start_in(&dir, &settings, builder).await?;
        let mut this = Self { server, endpoint: String::new(), ca, settings, dir };
        this.wait_until_leading().await?;
        Ok(this)
    }

    /// Stops the server, and starts `builder` on its data and at its endpoint, so that its clients keep working. If
    /// the state machine stops at an entry of the log, the server stays up, and its node's status names that entry.
    ///
    /// # Panics
    /// As [`start`](Self::start).
    pub async fn restart(&mut self, builder: ServerBuilder<S>) {
        // A server that has failed can be started again too.
        let _ = self.server.stop().await;
        if let (Some(listen), Some((_, address))) =
            (self.settings["edge"].get_mut("listen"), self.endpoint.split_once("://"))
            && listen.as_str().is_some_and(|listen| listen.ends_with(":0"))
        {
            *listen = address.into();
        }

        let restarted = async {
            self.server = start_in(&self.dir, &self.settings, builder).await?;
            if self.server.node().await?.status().stopped_at.is_some() {
                return Ok(());
            }
            self.wait_until_leading().await
        };
        restarted.await.unwrap_or_else(|failure| panic!("the server does not start again: {failure}"));
    }

    async fn wait_until_leading(&mut self) -> Result<(), Failure> {
        let node = self.server.node().await?;
        let leading = tokio::time::timeout(TIMEOUT, node.wait_until_leading()).await;
        if leading.context("its node does not lead")?.is_err() {
            // A task that fails at once has stopped the node, and the server has its error.
            self.server.wait().await?;
        }
        self.endpoint = node.own_client_endpoint();
        Ok(())
    }

    /// A new client with this role, whose certificate has the name `test`. For your own state machine, turn it into a
    /// [`TypedClient`](crate::client::TypedClient) with `from`.
    pub fn client(&self, role: Role) -> Client {
        Client::new(self.client_options(role, "test")).expect("the endpoint and the certificate are valid")
    }

    /// The options of a client with this role and [name](crate::grpc::Caller::name), and a deadline of 30 seconds. Their
    /// endpoint and identity also [`connect`](crate::grpc::connect) to your own gRPC services.
    ///
    /// # Panics
    /// If a certificate cannot have this name.
    #[track_caller]
    pub fn client_options(&self, role: Role, name: &str) -> ClientOptions {
        let role = match role {
            Role::Reader => ClientRole::Reader,
            Role::Writer => ClientRole::Writer,
            Role::Operator => ClientRole::Operator,
        };
        let own = match self.ca.issue_client(role, name) {
            Ok(own) => own,
            Err(error) => panic!("the client gets no certificate: {error}"),
        };

        let identity = EdgeIdentity::from_pem(&self.ca.client_ca().cert, &own.cert, &own.key, self.ca.client_crl());
        let identity = identity.expect("the cluster's CA has issued the certificate");
        ClientOptions { deadline: TIMEOUT, ..ClientOptions::new([&self.endpoint], Some(identity)) }
    }

    /// The server's node, to propose and read without a client.
    ///
    /// # Panics
    /// If the server has stopped or failed, as it does after an error of a task.
    pub async fn node(&self) -> RaftNode<S> {
        self.server.node().await.unwrap_or_else(|error| panic!("the server has no node: {error}"))
    }

    /// The server's handle, to stop it or to wait for the failure of a task.
    pub fn server(&self) -> &Server<S> {
        &self.server
    }
}

async fn start_in<S: StateMachine>(
    dir: &TempDir,
    settings: &Table,
    mut builder: ServerBuilder<S>,
) -> Result<Server<S>, Failure> {
    let file = dir.path().join("node.toml");
    fs::write(&file, settings.to_string()).context(file.display())?;
    builder.host.isolate(file);
    Ok(builder.node_options(|node| node.allow_stopped_replay(true)).start().await?)
}

/// Adds the keys that a node of its own needs, unless the test has set them.
fn with_defaults(mut settings: Table) -> Table {
    let defaults = toml::toml! {
        node = { id = 1, data_dir = "data" }
        peers = { cluster = CLUSTER, secret_file = "secret", single = true }
        edge = { listen = "127.0.0.1:0" }
        // No test needs its log after a power cut, and the temporary directory may be in memory.
        snapshots = { history_bytes = 0 }
        wal = { allow_unsupported_fs = true }
    };

    for (name, keys) in defaults {
        let section = settings.entry(name).or_insert_with(|| Table::new().into());
        if let (Value::Table(section), Value::Table(keys)) = (section, keys) {
            for (key, value) in keys {
                section.entry(key).or_insert(value);
            }
        }
    }
    settings
}

impl<S> Drop for TestServer<S> {
    /// Waits for the node's threads, which would otherwise write to the directory while it is removed.
    fn drop(&mut self) {
        let Some(node) = self.server.running_node() else {
            return;
        };

        node.kill();
        let begun = Instant::now();
        while !node.has_stopped() && begun.elapsed() < TIMEOUT {
            std::thread::sleep(POLL);
        }
    }
}

impl<S> fmt::Debug for TestServer<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TestServer").field("endpoint", &self.endpoint).finish_non_exhaustive()
    }
}
