//! Checks the settings, and starts a node and its edge from them.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use super::certificates::Certificates;
use super::config::{Config, resolve};
use super::failure::{Context, Failure};
use super::host::Host;
use super::logging;
use super::{company, edge_options, preflight};
use crate::backup::{Waiting, newest_of, replace_blank};
use crate::config::{Cluster, RaftConfig};
use crate::grpc::services::session_ids::SessionIds;
use crate::grpc::{Edge, EdgeAddress, EdgeBuilder, EdgeOptions, Role};
use crate::node::handle::store::ReleaseStore;
use crate::node::start::abstention::Backups;
use crate::node::untyped::replica::AnyReplica;
use crate::node::{AnyNode, NodeBuilder, RaftNode};
use crate::quic::Credentials;
use crate::quic::company::StatedName;
use crate::wal::{LogIdentity, LogOptions, check_directory};

/// Closing waits for the disk and the state machine, for this long at most.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings as the library takes them.
struct Checked {
    raft: RaftConfig,
    cluster: Cluster,
    edge: EdgeOptions,
    company_roles: BTreeMap<StatedName, Role>,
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
    crate::config::validate_network_threads(config.node.network_threads).context("[node]")?;
    config.snapshots.validate().context("[snapshots]")?;
    log_options(config).validate().context("[wal]")?;
    config.limits.budgets().validate().context("[limits]")?;
    if config.node.large_commands {
        log_options(config).for_large_commands().context("[wal]")?;
        config.limits.budgets().for_large_commands().context("[limits]")?;
    }
    let builder = node_builder(config, raft.clone());
    builder.validate().context("[raft]")?;

    logging::filter(&config.log.filter).context("[log] filter")?;
    if let Some(address) = &config.metrics.listen {
        resolve("[metrics] listen", address).await?;
    }

    Ok(Checked {
        raft,
        cluster,
        edge: edge_options::options(config, certificates.edge()?).await?,
        company_roles: company::roles(config)?,
    })
}

/// What `serve` accepts of the certificates, although it makes some connections fail.
pub(crate) async fn certificate_warnings(config: &Config) -> Vec<String> {
    let listen = resolve("[edge] listen", &config.edge.listen).await;
    let endpoint = listen.map(|at| edge_options::endpoint(config, &EdgeAddress::Tcp(at)));
    let certificates = node_id(config).and_then(|node| Certificates::new(config, node));
    certificates.map_or(Vec::new(), |all| all.warnings(&endpoint.unwrap_or_default()))
}

/// Also checks what `serve` finds out by opening its directories and listeners.
pub(crate) async fn dry_run(config: &Config) -> Result<(), Failure> {
    let node = check(config).await?.raft.node_id;
    let cluster = Certificates::new(config, node)?.peers()?.cluster();
    let identity = LogIdentity { cluster, node };
    check_directory(&config.node.data_dir, identity, &log_options(config))?;
    preflight::check(config).await
}

/// What binds sessions to their callers, if the host stamps commands.
pub(super) fn session_ids(host: &Host, config: &Config) -> Result<Option<SessionIds>, Failure> {
    if host.handlers.stamps.is_empty() {
        return Ok(None);
    }
    let secret = Certificates::new(config, node_id(config)?)?.session_secret()?;
    Ok(Some(SessionIds::new(&secret)))
}

/// `opened` is called when the log is applied, before any client is served.
pub(super) async fn start(host: &Host, config: &Config, opened: impl FnOnce()) -> Result<(AnyNode, Edge), Failure> {
    let Checked { raft, cluster, edge: mut options, company_roles } = check(config).await?;
    let id = raft.node_id;
    let session_ids = session_ids(host, config)?;

    let listener = edge_options::listen(&config.edge.listen).await?;
    let operators = edge_options::operator_socket(config)?;
    #[cfg(feature = "conveyor")]
    let backups = edge_options::backup_listener(config).await?;
    let endpoint = edge_options::endpoint(config, &listener.address()?);
    if endpoint.is_empty() {
        tracing::warn!("followers cannot tell clients the address of this node: set [edge] advertise");
    }

    let changes = host.node_options.iter();
    let mut builder = changes.fold(node_builder(config, raft), |builder, change| change(builder));
    // After the host's changes, which may replace all options of the log.
    builder.log_options().distrust_page_cache |= config.wal.distrust_page_cache;
    builder.is_start_logged = true;
    builder.backups = config.backup.dir.clone().map(|dir| Backups { dir, newest_of });
    let owner = LogIdentity { cluster: cluster.credentials.cluster(), node: id };
    let replica = open(host, config, owner).await?;
    let node = builder.start_untyped(replica, cluster.client_endpoint(&endpoint)).await?;
    opened();

    if let Some(backup) = &mut options.backup {
        let listening = node.peer_address().to_string();
        backup.waiting = Some(Waiting {
            data_dir: config.node.data_dir.clone(),
            peer_address: config.peers.advertise.clone().unwrap_or(listening),
            client_endpoint: endpoint.clone(),
        });
    }

    let edge = EdgeBuilder::new(options)
        .company_roles(company_roles)
        .plaintext_anywhere(config.edge.allow_plaintext_anywhere)
        .max_connection_age(config.edge.max_connection_age_s.map(Duration::from_secs))
        .request_budget_bytes(config.edge.request_budget_bytes)
        .operator_pods(config.peers.in_operator_pod())
        .operator_socket(operators);
    #[cfg(feature = "conveyor")]
    let edge = edge.plaintext_backups(backups);
    let edge = match host.serve(edge, &node, listener, config, session_ids) {
        Ok(edge) => edge,
        Err(error) => {
            // Frees the directory and the port for the host's next attempt.
            let closed = tokio::time::timeout(CLOSE_TIMEOUT, node.shutdown()).await;
            release(closed.ok().and(node.store_release(true))).await;
            return Err(error.into());
        }
    };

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

/// Lets the store of a closed node be opened again, although the host may still have handles of that node.
pub(super) async fn release(store: Option<ReleaseStore>) {
    if let Some(release) = store {
        let released = tokio::task::spawn_blocking(move || release());
        if !matches!(tokio::time::timeout(CLOSE_TIMEOUT, released).await, Ok(Ok(()))) {
            tracing::error!("the last view of the store did not close");
        }
    }
}

/// Puts a restored data directory in place, and makes the state machine. Both may block.
async fn open(host: &Host, config: &Config, owner: LogIdentity) -> Result<AnyReplica, Failure> {
    let machines = Arc::clone(&host.machines);
    let dir = config.node.data_dir.clone();
    let span = tracing::Span::current();
    let open = move || {
        if replace_blank(&dir, Some(owner))? {
            tracing::info!("the data directory was replaced by the restored one");
        }
        Ok(machines.of_node(&dir)?)
    };
    tokio::task::spawn_blocking(move || span.in_scope(open)).await?
}

fn node_builder(config: &Config, raft: RaftConfig) -> NodeBuilder {
    let mut builder = RaftNode::builder(raft);
    if let Some(ppm) = config.raft.lease_drift_ppm {
        builder = builder.lease_reads(ppm);
    }
    if let Some(count) = config.node.network_threads {
        builder = builder.network_threads(count);
    }
    if let Some(term) = config.raft.start_above_term {
        builder = builder.start_above_term(term);
    }

    builder
        .log(log_options(config))
        .direct_writes(config.wal.direct_writes.unwrap_or_default())
        .snapshots(config.snapshots.clone())
        .auto_join(config.node.auto_join)
        .hand_over_when_slow(config.node.hand_over_when_slow)
        .hold_upgrades(config.node.hold_upgrades)
        .large_commands(config.node.large_commands)
        .separate_driver(config.node.separate_driver)
        .budgets(config.limits.budgets())
}

fn log_options(config: &Config) -> LogOptions {
    let defaults = LogOptions::default();
    LogOptions {
        segment_bytes: config.wal.segment_bytes.unwrap_or(defaults.segment_bytes),
        hot_bytes: config.wal.hot_bytes.unwrap_or(defaults.hot_bytes),
        pool_segments: config.wal.pool_segments.unwrap_or(defaults.pool_segments),
        allow_unsupported_fs: config.wal.allow_unsupported_fs,
        ..defaults
    }
}

async fn cluster(config: &Config, id: u64, credentials: Credentials) -> Result<Cluster, Failure> {
    let peers = &config.peers;
    let dir = &config.node.data_dir;
    let listen = resolve("[peers] listen", &peers.listen).await?;
    let others = peers.list.iter().filter(|peer| peer.id != id).map(|peer| (peer.id, peer.addr.clone()));
    // A listener on all addresses has none that others could dial; the list may name this node.
    let own = peers.list.iter().find(|peer| peer.id == id && listen.ip().is_unspecified());
    let advertise = peers.advertise.as_ref().or(own.map(|peer| &peer.addr));

    let cluster = match (peers.single, peers.list.is_empty(), peers.join) {
        (true, true, false) => Cluster::single(dir, credentials).listen(listen),
        (true, ..) => {
            return Err(Failure::new("[peers] single = true contradicts [peers] list and join: drop one of them"));
        }
        (false, _, true) => Cluster::joining(dir, credentials, listen, others),
        (false, _, false) => Cluster::new(dir, credentials, listen, others),
    };

    let cluster = cluster
        .strict_expiry(peers.strict_expiry)
        .congestion_control(peers.congestion_control)
        .compression(peers.compression);
    Ok(match advertise {
        Some(address) => cluster.advertise(address),
        None => cluster,
    })
}

pub(super) fn node_id(config: &Config) -> Result<u64, Failure> {
    let host = rustix::system::uname();
    config.node.id.resolve(&host.nodename().to_string_lossy()).map_err(Failure::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_limit_of_free_files_reaches_the_log() {
        let limit = |wal: &str| {
            let text = format!(
                "node = {{ id = 1, data_dir = 'data' }}\npeers = {{ listen = '127.0.0.1:0' }}\nwal = {{ {wal} }}"
            );
            log_options(&toml::from_str(&text).expect("settings")).pool_segments
        };
        assert_eq!(["", "pool_segments = 0", "pool_segments = 5"].map(limit), [2, 0, 5]);
    }
}
