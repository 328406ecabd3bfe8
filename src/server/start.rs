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
use crate::config::Cluster;
use crate::grpc::server::authorize::Roles;
use crate::grpc::services::session_ids::{Binding, SessionIds};
use crate::grpc::{Edge, EdgeAddress, EdgeBuilder, EdgeError, EdgeOptions, Role};
use crate::node::handle::store::ReleaseStore;
use crate::node::options::NodeOptions;
use crate::node::start::abstention::Backups;
use crate::node::start::launch;
use crate::node::start::volume::check_volume;
use crate::node::untyped::replica::AnyReplica;
use crate::node::{AnyNode, NodeBuilder};
use crate::pki::company::StatedName;
use crate::quic::Credentials;
use crate::wal::{LogIdentity, LogOptions, check_directory};

/// Closing waits for the disk and the state machine, for this long at most.
pub(super) const CLOSE_TIMEOUT: Duration = Duration::from_secs(5);

/// The settings as the library takes them.
struct Checked {
    node: NodeOptions,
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

    let node = config.node_options(id);
    // The host's changes come between this check and that of the start.
    node.clone().checked().map_err(|error| config.in_its_section(&error))?;

    logging::filter(&config.log.filter).context("[log] filter")?;
    if let Some(address) = &config.metrics.listen {
        resolve("[metrics] listen", address).await?;
    }

    let edge = edge_options::options(config, certificates.edge()?).await?;
    let company_roles = company::roles(config)?;
    let roles = Roles::new(edge.roles.clone()).with_names_of(&company_roles);
    roles.map_err(EdgeError::RoleName).context("[edge] roles")?;

    Ok(Checked { node, cluster, edge, company_roles })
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
    let Checked { node, cluster, .. } = check(config).await?;
    let identity = LogIdentity { cluster: cluster.credentials.cluster(), node: node.raft.node_id };
    check_directory(&config.node.data_dir, identity, &node.log)?;
    check_volume(&config.node.data_dir, &node.log)?;
    preflight::check(config).await
}

/// What binds sessions to their callers, if the host has rules for commands.
pub(super) fn session_ids(host: &Host, config: &Config) -> Result<Option<SessionIds>, Failure> {
    let binding = match (host.handlers.stamps.is_empty(), host.handlers.checks.is_empty()) {
        (true, true) => return Ok(None),
        (true, false) => Binding::FromLevel5,
        (false, _) => Binding::All,
    };
    let secret = Certificates::new(config, node_id(config)?)?.session_secret()?;
    Ok(Some(SessionIds::new(&secret, binding)))
}

/// `opened` is called when the log is applied, before any client is served. With `stays_up`, a sole voter serves even
/// if its replay stops, so that an operator can skip the entry.
pub(super) async fn start(
    host: &Host,
    config: &Config,
    stays_up: bool,
    opened: impl FnOnce(),
) -> Result<(AnyNode, Edge), Failure> {
    let Checked { node, cluster, edge: mut options, company_roles } = check(config).await?;
    let id = node.raft.node_id;
    let session_ids = session_ids(host, config)?;

    let listener = edge_options::listen(&config.edge.listen).await?;
    let operators = edge_options::operator_socket(config)?;
    #[cfg(feature = "conveyor")]
    let backups = edge_options::backup_listener(config).await?;
    let endpoint = edge_options::endpoint(config, &listener.address()?);
    if endpoint.is_empty() {
        tracing::warn!("followers cannot tell clients the address of this node: set [edge] advertise");
    }

    let node = NodeOptions { host_version: host.version.clone(), ..node };
    let changes = host.node_options.iter();
    let mut node = changes.fold(NodeBuilder { options: node }, |builder, change| change(builder)).options;
    // After the host's changes, which may replace all options of the log.
    node.log.distrust_page_cache |= config.wal.distrust_page_cache;
    if host.is_isolated && config.wal.segment_bytes.is_none() && !node.large_commands {
        shrink_segments(&mut node.log);
    }
    node.is_start_logged = true;
    node.allows_stopped_replay |= stays_up;
    node.backups = config.backup.dir.clone().map(|dir| Backups { dir, newest_of });
    let owner = LogIdentity { cluster: cluster.credentials.cluster(), node: id };
    // Once the store is there, a restored directory looks like one in which a node has run.
    check_volume(&config.node.data_dir, &node.log)?;
    let replica = open(host, config, owner).await?;
    let node = launch::over_quic(node, replica, cluster.client_endpoint(&endpoint)).await?;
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

/// Gives a trial the smallest files, unless the host has chosen a size or needs a larger one.
fn shrink_segments(log: &mut LogOptions) {
    let small = LogOptions { segment_bytes: 8 << 20, ..log.clone() };
    if log.segment_bytes == LogOptions::default().segment_bytes && small.validate().is_ok() {
        *log = small;
    }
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
            toml::from_str::<Config>(&text).expect("settings").node_options(1).log.pool_segments
        };
        assert_eq!(["", "pool_segments = 0", "pool_segments = 5"].map(limit), [2, 0, 5]);
    }
}
