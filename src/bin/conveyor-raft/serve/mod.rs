//! `conveyor-raft serve`: one node as a process.

mod certificates;
mod edge_options;
mod metrics;
mod preflight;
mod reload;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::backup::{Waiting, take_up};
use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions};
use conveyor_raft::wal::{LogIdentity, LogOptions, check_directory};
use conveyor_raft::{Cluster, Credentials, RaftConfig, RaftNode, RouterStateMachine};
use metrics_exporter_prometheus::PrometheusHandle;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::config::{Config, ServeArgs};
use crate::failure::{Context, Failure};
use crate::logging;

use certificates::Certificates;
use reload::Seen;

/// How often the status of the node is checked for a failure.
const STATUS_INTERVAL: Duration = Duration::from_millis(200);
/// How often a leaving leader checks whether any peer is left.
const PEERS_INTERVAL: Duration = Duration::from_millis(20);
/// Closing waits for the disk and the state machine, for this long at most.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);
const CLOSE_TIMED_OUT: &str = "the node did not close within 5 s, since its disk or its state machine hangs; \
                               acknowledged commands are in the log";

/// Why the node is closed.
enum End {
    Signal(&'static str),
    /// A backup was restored: the node restarts as the first member of a new cluster.
    Restored,
    /// The cluster skips the entry at which the state machine had stopped: the node restarts without it.
    Skipped,
}

pub(crate) async fn run(args: ServeArgs, filter: Option<String>) -> Result<(), Failure> {
    let (config, origins) = args.load()?;
    let filter = logging::filter(filter.as_deref().unwrap_or(&config.log.filter))?;
    logging::init(filter, config.log.format)?;
    for setting in config.without_effect(&origins) {
        tracing::warn!("{setting}");
    }
    raise_open_files();
    // Installed before anything is open, so that an early SIGTERM also closes cleanly.
    let mut terminate = signal(SignalKind::terminate()).context("cannot wait for SIGTERM")?;
    let mut hangup = signal(SignalKind::hangup()).context("cannot wait for SIGHUP")?;
    let metrics = metrics_listener(&config).await?;
    let certificates = Certificates::new(&config, node_id(&config)?)?;
    loop {
        if take_up(&config.node.data_dir, RouterStateMachine::new())? {
            tracing::info!("the data directory was replaced by the restored one");
        }
        // Read before use: a change in between is then noticed by the reload.
        let seen = Seen::now(&certificates);
        let (node, edge) = tokio::select! {
            started = start(&config) => started?,
            // Applying the log may take long. What is durable stays so.
            signal = signalled(&mut terminate) => {
                tracing::info!(signal = signal?, "ending before the node is up");
                return Ok(());
            }
        };
        let metrics = metrics.clone().map(|(listener, recorder)| {
            let serving = metrics::serve(listener, node.clone(), edge.probe(), recorder);
            tokio::spawn(serving)
        });
        let ended = tokio::select! {
            signal = signalled(&mut terminate) => signal.map(End::Signal),
            ended = ended(&node) => ended,
            _ = edge.restored() => Ok(End::Restored),
            never = reload::run(&certificates, seen, &mut hangup, &node, &edge) => match never {},
        };
        if let Ok(End::Signal(signal)) = &ended {
            tracing::info!(signal, "closing");
            leave(&node).await;
        }
        // Calls end before the log closes.
        edge.shutdown().await;
        let closed = tokio::time::timeout(CLOSE_TIMEOUT, node.shutdown()).await;
        if let Some(metrics) = metrics {
            metrics.abort();
        }
        let ended = ended?;
        closed.map_err(|_| Failure::new(CLOSE_TIMED_OUT))?;
        match ended {
            End::Signal(_) => return Ok(()),
            End::Restored => {}
            End::Skipped => tracing::info!("restarting without the entry that the cluster skips"),
        }
    }
}

/// Waits for a signal that ends the program.
async fn signalled(terminate: &mut Signal) -> Result<&'static str, Failure> {
    tokio::select! {
        _ = terminate.recv() => Ok("SIGTERM"),
        interrupted = tokio::signal::ctrl_c() => {
            interrupted.context("cannot wait for Ctrl-C")?;
            Ok("Ctrl-C")
        }
    }
}

/// Raises the limit of open files as far as it is allowed, as every client connection needs one.
fn raise_open_files() {
    let Rlimit { current, maximum } = getrlimit(Resource::Nofile);
    if current != maximum {
        // The edge adapts to the limit that is in force.
        let current = maximum;
        let _ = setrlimit(Resource::Nofile, Rlimit { current, maximum });
    }
}

/// Transfers leadership, so that clients find a leader when this node is gone.
async fn leave(node: &RaftNode) {
    // If all nodes stop together, the successor ends before it is elected.
    let alone = async {
        while !node.transport_stats().is_empty() {
            tokio::time::sleep(PEERS_INTERVAL).await;
        }
    };
    let left = tokio::select! {
        biased;
        left = node.leave() => left,
        () = alone => return tracing::info!("no peer is connected to take over leadership"),
    };
    match left {
        Ok(Some(to)) => tracing::info!(to, "another leads"),
        Ok(None) => {}
        Err(error) => tracing::info!(%error, "no other node took over leadership"),
    }
}

/// Binds the listener for metrics and installs the recorder, before anything is counted.
async fn metrics_listener(
    config: &Config,
) -> Result<Option<(Arc<TcpListener>, PrometheusHandle)>, Failure> {
    let Some(address) = &config.metrics.listen else {
        return Ok(None);
    };
    let address = resolve("[metrics] listen", address).await?;
    let listener = TcpListener::bind(address).await;
    let listener = listener.context(format!("[metrics] listen: cannot listen on {address}"))?;
    Ok(Some((Arc::new(listener), metrics::install()?)))
}

/// The settings as the library takes them.
struct Checked {
    raft: RaftConfig,
    cluster: Cluster,
    edge: EdgeOptions,
}

/// Checks everything that can be checked before anything is opened.
async fn check(config: &Config) -> Result<Checked, Failure> {
    let id = node_id(config)?;
    let certificates = Certificates::new(config, id)?;
    let cluster = cluster(config, id, certificates.peers()?).await?;
    cluster.validate(id)?;
    let raft = RaftConfig {
        node_id: id,
        election_timeout_min_ms: config.raft.election_timeout_min_ms,
        election_timeout_max_ms: config.raft.election_timeout_max_ms,
        heartbeat_interval_ms: config.raft.heartbeat_interval_ms,
    };
    raft.validate().context("[raft]")?;
    config.snapshots.validate().context("[snapshots]")?;
    log_options(config).validate().context("[wal]")?;
    config.limits.budgets().validate().context("[limits]")?;
    logging::filter(&config.log.filter).context("[log] filter")?;
    if let Some(address) = &config.metrics.listen {
        resolve("[metrics] listen", address).await?;
    }
    Ok(Checked {
        raft,
        cluster,
        edge: edge_options::options(config, certificates.edge()?).await?,
    })
}

/// Also checks what `serve` finds out by opening its directories and listeners.
pub(crate) async fn dry_run(config: &Config) -> Result<(), Failure> {
    let node = check(config).await?.raft.node_id;
    let cluster = Certificates::new(config, node)?.peers()?.cluster();
    let identity = LogIdentity { cluster, node };
    check_directory(&config.node.data_dir, identity, &log_options(config))?;
    preflight::check(config).await
}

async fn start(config: &Config) -> Result<(RaftNode, Edge), Failure> {
    let Checked {
        raft,
        cluster,
        edge: mut options,
    } = check(config).await?;
    let id = raft.node_id;
    let listener = edge_options::listen(&config.edge.listen).await?;
    let operators = edge_options::operator_socket(config)?;
    let backups = edge_options::backup_listener(config).await?;
    let endpoint = edge_options::endpoint(config, &listener.address()?);
    if endpoint.is_empty() {
        tracing::warn!(
            "followers cannot tell clients the address of this node: set [edge] advertise"
        );
    }
    let mut builder = RaftNode::builder(raft);
    if let Some(ppm) = config.raft.lease_drift_ppm {
        builder = builder.lease_reads(ppm);
    }
    let node = builder
        .log(log_options(config))
        .snapshots(config.snapshots.clone())
        .auto_join(config.node.auto_join)
        .hold_upgrades(config.node.hold_upgrades)
        .separate_driver(config.node.separate_driver)
        .budgets(config.limits.budgets())
        .start(
            RouterStateMachine::new(),
            cluster.client_endpoint(&endpoint),
        )
        .await?;
    if let Some(backup) = &mut options.backup {
        let listening = node.peer_address().to_string();
        backup.waiting = Some(Waiting {
            data_dir: config.node.data_dir.clone(),
            peer_address: config.peers.advertise.clone().unwrap_or(listening),
            client_endpoint: endpoint.clone(),
        });
    }
    let edge = EdgeBuilder::new(options)
        .plaintext_anywhere(config.edge.allow_plaintext_anywhere)
        .max_connection_age(config.edge.max_connection_age_s.map(Duration::from_secs))
        .operator_pods(config.peers.in_operator_pod())
        .operator_socket(operators)
        .plaintext_backups(backups)
        .serve(node.clone(), listener)?;
    tracing::info!(
        node_id = id,
        cluster = %node.status().cluster,
        peers = %node.peer_address(),
        clients = %edge.address(),
        %endpoint,
        "node is up"
    );
    Ok((node, edge))
}

fn log_options(config: &Config) -> LogOptions {
    let defaults = LogOptions::default();
    LogOptions {
        segment_bytes: config.wal.segment_bytes.unwrap_or(defaults.segment_bytes),
        allow_unsupported_fs: config.wal.allow_unsupported_fs,
        ..defaults
    }
}

async fn cluster(config: &Config, id: u64, credentials: Credentials) -> Result<Cluster, Failure> {
    let peers = &config.peers;
    let dir = &config.node.data_dir;
    let listen = resolve("[peers] listen", &peers.listen).await?;
    let others = peers.list.iter().filter(|peer| peer.id != id);
    let others = others.map(|peer| (peer.id, peer.addr.clone()));
    // A listener on all addresses has none that others could dial; the list may name this node.
    let own = peers
        .list
        .iter()
        .find(|peer| peer.id == id && listen.ip().is_unspecified());
    let advertise = peers.advertise.as_ref().or(own.map(|peer| &peer.addr));
    let cluster = match (peers.single, peers.list.is_empty(), peers.join) {
        (true, true, false) => Cluster::single(dir, credentials).listen(listen),
        (true, ..) => {
            return Err(Failure::new(
                "[peers] single = true contradicts [peers] list and join: drop one of them",
            ));
        }
        (false, _, true) => Cluster::joining(dir, credentials, listen, others),
        (false, _, false) => Cluster::new(dir, credentials, listen, others),
    };
    let cluster = cluster.strict_expiry(peers.strict_expiry);
    let cluster = cluster.congestion_control(peers.congestion_control);
    Ok(match advertise {
        Some(address) => cluster.advertise(address),
        None => cluster,
    })
}

fn node_id(config: &Config) -> Result<u64, Failure> {
    let host = rustix::system::uname();
    let id = config.node.id.resolve(&host.nodename().to_string_lossy());
    id.map_err(Failure::new)
}

/// The socket address of a listener's `HOST:PORT`.
async fn resolve(key: &str, address: &str) -> Result<SocketAddr, Failure> {
    let found = tokio::net::lookup_host(address).await;
    let mut found = found.context(format!("{key}: cannot resolve {address:?}"))?;
    let none = || Failure::new(format!("{key}: {address:?} has no address"));
    found.next().ok_or_else(none)
}

/// Waits until the node ends by itself. A stopped state machine does not end it: the log continues, and the
/// cluster may need this node's vote to skip the entry.
async fn ended(node: &RaftNode) -> Result<End, Failure> {
    loop {
        let status = node.status();
        if status.to_restart {
            return Ok(End::Skipped);
        }
        if let (Some(why), None) = (status.failure, status.stopped_at) {
            return Err(Failure::new(format!("the replica has failed: {why}")));
        }
        tokio::time::sleep(STATUS_INTERVAL).await;
    }
}
