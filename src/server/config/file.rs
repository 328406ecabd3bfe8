//! The keys of the settings file, with their defaults.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::origins::{FROM_KUBERNETES, Origins};
use crate::backup::{Automatic, BackupLimits};
use crate::config::{Budgets, ConfigError, RaftConfig};
use crate::grpc::server::budget::DEFAULT_BUDGET;
use crate::grpc::{BackupOptions, EdgeLimits};
use crate::node::options::NodeOptions;
use crate::quic::{KeyAccess, Secret};
use crate::server::failure::Failure;
use crate::server::logging::Format;
use crate::snapshot::SnapshotOptions;
use crate::wal::LogOptions;

/// All settings of a node. Unknown keys are errors, so that a misspelt one does not silently leave the default.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Config {
    pub(crate) node: Node,
    #[serde(default)]
    pub(crate) raft: Raft,
    pub(crate) peers: Peers,
    #[serde(default)]
    pub(crate) edge: Edge,
    #[serde(default)]
    pub(crate) wal: Wal,
    #[serde(default, with = "Snapshots")]
    pub(crate) snapshots: SnapshotOptions,
    #[serde(default)]
    pub(crate) limits: Limits,
    #[serde(default)]
    pub(crate) backup: Backup,
    #[serde(default)]
    pub(crate) metrics: Metrics,
    #[serde(default)]
    pub(crate) log: Log,
    /// A sentence about each key of the file that a variable without our prefix overrides.
    #[serde(skip)]
    pub(crate) overrides: Vec<String>,
    /// The data directory that the file names, even if a variable or a flag overrides it.
    #[serde(skip)]
    pub(crate) data_dir_of_file: Option<PathBuf>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Node {
    pub(crate) id: NodeId,
    pub(crate) data_dir: PathBuf,
    /// As leader, adds waiting nodes as learners.
    #[serde(default)]
    pub(crate) auto_join: bool,
    /// As a slow leader, transfers leadership to a faster voter.
    #[serde(default)]
    pub(crate) hand_over_when_slow: bool,
    /// Keeps the feature level until `upgrade finalize`.
    #[serde(default)]
    pub(crate) hold_upgrades: bool,
    /// Allows commands of up to 16 MiB, once all members do.
    #[serde(default)]
    pub(crate) large_commands: bool,
    /// Runs the driver on its own thread instead of the network's.
    #[serde(default)]
    pub(crate) separate_driver: bool,
    /// The threads for the connections to peers. By default their number follows the machine's cores.
    pub(crate) network_threads: Option<usize>,
    /// Accepts private keys and a secret file that their group may read.
    #[serde(default)]
    pub(crate) group_readable_keys: bool,
}

impl Node {
    pub(crate) fn key_access(&self) -> KeyAccess {
        match self.group_readable_keys {
            true => KeyAccess::Group,
            false => KeyAccess::Owner,
        }
    }
}

/// A node id, or `"ordinal+1"`: the number at the end of the host name plus one, for the pods of a Kubernetes
/// stateful set.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(untagged, expecting = "a number of at least 1, or \"ordinal+1\"")]
pub(crate) enum NodeId {
    Number(u64),
    Word(String),
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Raft {
    pub(crate) election_timeout_min_ms: u64,
    pub(crate) election_timeout_max_ms: u64,
    pub(crate) heartbeat_interval_ms: u64,
    /// Enables lease reads, with the most by which one clock may run faster than another.
    pub(crate) lease_drift_ppm: Option<u32>,
    /// The highest term that others have seen of the cluster that this one was restored or recovered from.
    pub(crate) start_above_term: Option<u64>,
}

impl Default for Raft {
    fn default() -> Self {
        let config = RaftConfig::default();
        Self {
            election_timeout_min_ms: config.election_timeout_min_ms,
            election_timeout_max_ms: config.election_timeout_max_ms,
            heartbeat_interval_ms: config.heartbeat_interval_ms,
            lease_drift_ppm: None,
            start_above_term: None,
        }
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Peers {
    #[serde(default = "default_peer_listen")]
    pub(crate) listen: String,
    pub(crate) advertise: Option<String>,
    /// The source of keys that are not set.
    pub(crate) from: Option<From>,
    #[serde(default)]
    pub(crate) list: Vec<PeerEntry>,
    /// Founds a cluster of one.
    #[serde(default)]
    pub(crate) single: bool,
    /// With an empty directory, waits to be added to a cluster instead of founding one.
    #[serde(default)]
    pub(crate) join: bool,
    /// Closes the connections to a peer when its certificate expires.
    #[serde(default)]
    pub(crate) strict_expiry: bool,
    #[serde(default)]
    pub(crate) congestion_control: crate::quic::CongestionControl,
    #[serde(default)]
    pub(crate) compression: crate::quic::PeerCompression,
    /// The name from which, with a secret, the cluster's id and CAs are derived.
    pub(crate) cluster: Option<String>,
    pub(crate) secret_file: Option<PathBuf>,
    /// The secret that binds sessions to their callers, in place of the cluster's.
    pub(crate) session_secret_file: Option<PathBuf>,
    /// From the environment. Not a key, so that it is never shown with the settings.
    #[serde(skip)]
    pub(crate) secret: Option<Secret>,
    pub(crate) ca: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) crl: Option<PathBuf>,
    /// The id of a cluster that does not derive from its name.
    pub(crate) cluster_id: Option<String>,
    /// The name of peers in a company's certificates.
    pub(crate) certificate_name: Option<String>,
    pub(crate) company_ca: Option<PathBuf>,
    pub(crate) company_crl: Option<PathBuf>,
    pub(crate) company_cert: Option<PathBuf>,
    pub(crate) company_key: Option<PathBuf>,
}

impl Peers {
    pub(crate) fn in_operator_pod(&self) -> bool {
        self.from == Some(From::ConveyorOperator)
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum From {
    /// The variables of a stateful set's pod.
    Kubernetes,
    /// The same, with the volume and config map that Conveyor's operator gives.
    ConveyorOperator,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize, Serialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct PeerEntry {
    pub(crate) id: u64,
    pub(crate) addr: String,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Edge {
    pub(crate) listen: String,
    pub(crate) advertise: Option<String>,
    /// Further names in a certificate from a secret.
    pub(crate) hosts: Vec<String>,
    pub(crate) client_ca: Option<PathBuf>,
    pub(crate) cert: Option<PathBuf>,
    pub(crate) key: Option<PathBuf>,
    pub(crate) crl: Option<PathBuf>,
    pub(crate) company_ca: Option<PathBuf>,
    pub(crate) company_crl: Option<PathBuf>,
    pub(crate) company_cert: Option<PathBuf>,
    pub(crate) company_key: Option<PathBuf>,
    /// Roles by the name in a company's certificate.
    pub(crate) company_roles: BTreeMap<String, String>,
    pub(crate) plaintext: Plaintext,
    pub(crate) plaintext_role: String,
    pub(crate) allow_plaintext_anywhere: bool,
    /// A unix socket beside `listen`, whose clients are operators.
    pub(crate) operator_socket: Option<PathBuf>,
    pub(crate) roles: BTreeMap<String, String>,
    #[serde(serialize_with = "show_message_limit")]
    pub(crate) max_message_bytes: Option<usize>,
    pub(crate) request_budget_bytes: usize,
    pub(crate) max_connections: usize,
    /// Clients are asked to connect again before their connection is this old.
    pub(crate) max_connection_age_s: Option<u64>,
}

/// Shows the usual default in place of an unset limit.
fn show_message_limit<S: serde::Serializer>(set: &Option<usize>, out: S) -> Result<S::Ok, S::Error> {
    EdgeLimits { max_message_bytes: *set, ..EdgeLimits::default() }.max_message().serialize(out)
}

/// Whether clients connect without TLS.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Plaintext {
    /// With TLS only.
    #[default]
    Off,
    /// Plain text on a loopback address.
    Loopback,
    /// Plain text on a unix socket.
    Unix,
}

impl Default for Edge {
    fn default() -> Self {
        let limits = EdgeLimits::default();
        Self {
            listen: "0.0.0.0:50051".to_owned(),
            advertise: None,
            hosts: Vec::new(),
            client_ca: None,
            cert: None,
            key: None,
            crl: None,
            company_ca: None,
            company_crl: None,
            company_cert: None,
            company_key: None,
            company_roles: BTreeMap::new(),
            plaintext: Plaintext::Off,
            plaintext_role: "writer".to_owned(),
            allow_plaintext_anywhere: false,
            operator_socket: None,
            roles: BTreeMap::new(),
            max_message_bytes: limits.max_message_bytes,
            request_budget_bytes: DEFAULT_BUDGET,
            max_connections: limits.max_connections,
            max_connection_age_s: None,
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Wal {
    pub(crate) segment_bytes: Option<u64>,
    pub(crate) hot_bytes: Option<u64>,
    pub(crate) pool_segments: Option<usize>,
    pub(crate) direct_writes: Option<bool>,
    pub(crate) allow_unsupported_fs: bool,
    /// Only a flag sets this. As a setting it would stay, and let real damage pass for a torn write.
    #[serde(skip)]
    pub(crate) distrust_page_cache: bool,
}

/// The keys of [`SnapshotOptions`] for operators.
#[derive(Deserialize, Serialize)]
#[serde(remote = "SnapshotOptions", deny_unknown_fields, default = "SnapshotOptions::default")]
struct Snapshots {
    every_entries: u64,
    every_bytes: u64,
    times_last: u32,
    keep_tail_entries: u64,
    keep_tail_bytes: u64,
    keep_for_peers_entries: u64,
    history_bytes: u64,
    write_bytes_per_second: u64,
    send_bytes_per_second: u64,
    #[serde(skip)]
    chunk_bytes: u32,
}

/// [`Budgets`], and the limits of the edge that are not in `[edge]`.
#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Limits {
    pub(crate) queued: usize,
    pub(crate) uncommitted_bytes: usize,
    pub(crate) watch_history_bytes: usize,
    pub(crate) watch_behind_bytes: usize,
    pub(crate) max_calls_per_connection: u32,
    pub(crate) max_propose_streams: usize,
    pub(crate) max_watches: usize,
}

impl Default for Limits {
    fn default() -> Self {
        let budgets = Budgets::default();
        let edge = EdgeLimits::default();
        Self {
            queued: budgets.queued,
            uncommitted_bytes: budgets.uncommitted_bytes,
            watch_history_bytes: budgets.watch_history_bytes,
            watch_behind_bytes: budgets.watch_behind_bytes,
            max_calls_per_connection: edge.max_streams,
            max_propose_streams: edge.max_propose_streams,
            max_watches: edge.max_watches,
        }
    }
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Backup {
    pub(crate) dir: Option<PathBuf>,
    /// A loopback address for Conveyor's `BackupService` without TLS.
    pub(crate) plaintext_listen: Option<String>,
    /// Interval of automatic backups.
    pub(crate) every_s: Option<u64>,
    /// Number of automatic backups kept.
    pub(crate) keep: usize,
    pub(crate) max_bytes: u64,
    pub(crate) max_ratio: u64,
    pub(crate) bytes_per_second: u64,
    /// How long an interrupted upload is kept.
    pub(crate) keep_uploads_s: u64,
}

impl Default for Backup {
    fn default() -> Self {
        let limits = BackupLimits::default();
        Self {
            dir: None,
            plaintext_listen: None,
            every_s: None,
            keep: 24,
            max_bytes: limits.max_bytes,
            max_ratio: limits.max_ratio,
            bytes_per_second: limits.bytes_per_second,
            keep_uploads_s: limits.keep_uploads.as_secs(),
        }
    }
}

impl Backup {
    /// The options of the service; none without a directory.
    ///
    /// # Errors
    /// If the keys contradict each other.
    pub(crate) fn options(&self) -> Result<Option<BackupOptions>, String> {
        // Longer intervals would exceed the range of the clock.
        let every = self.every_s.map(|every| Duration::from_secs(every.min(MAX_INTERVAL_S)));
        if every.is_some_and(|every| every.is_zero()) || self.keep == 0 {
            return Err("[backup] every_s and keep must be at least 1".to_owned());
        }

        match &self.dir {
            Some(dir) => Ok(Some(BackupOptions {
                limits: BackupLimits {
                    max_bytes: self.max_bytes,
                    max_ratio: self.max_ratio,
                    bytes_per_second: self.bytes_per_second,
                    keep_uploads: Duration::from_secs(self.keep_uploads_s),
                },
                automatic: every.map(|every| Automatic { every, keep: self.keep }),
                ..BackupOptions::new(dir)
            })),
            None if every.is_some() => Err("[backup] every_s needs dir".to_owned()),
            None if self.plaintext_listen.is_some() => Err("[backup] plaintext_listen needs dir".to_owned()),
            None => Ok(None),
        }
    }
}

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Metrics {
    /// None: no listener.
    pub(crate) listen: Option<String>,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct Log {
    pub(crate) filter: String,
    pub(crate) format: Format,
}

impl Default for Log {
    fn default() -> Self {
        Self { filter: "info".to_owned(), format: Format::Text }
    }
}

/// A hundred years.
const MAX_INTERVAL_S: u64 = 100 * 365 * 24 * 3600;

/// Prefix of a unix socket, as listener and as endpoint.
pub(crate) const UNIX: &str = "unix:";

fn default_peer_listen() -> String {
    "0.0.0.0:50052".to_owned()
}

impl Config {
    /// The options of the node with this id, which are not checked yet.
    pub(crate) fn node_options(&self, node_id: u64) -> NodeOptions {
        let Self { node, raft, wal, limits, .. } = self;
        let log = LogOptions::default();
        NodeOptions {
            raft: RaftConfig {
                node_id,
                election_timeout_min_ms: raft.election_timeout_min_ms,
                election_timeout_max_ms: raft.election_timeout_max_ms,
                heartbeat_interval_ms: raft.heartbeat_interval_ms,
            },
            log: LogOptions {
                segment_bytes: wal.segment_bytes.unwrap_or(log.segment_bytes),
                hot_bytes: wal.hot_bytes.unwrap_or(log.hot_bytes),
                pool_segments: wal.pool_segments.unwrap_or(log.pool_segments),
                allow_unsupported_fs: wal.allow_unsupported_fs,
                ..log
            },
            budgets: Budgets {
                queued: limits.queued,
                uncommitted_bytes: limits.uncommitted_bytes,
                watch_history_bytes: limits.watch_history_bytes,
                watch_behind_bytes: limits.watch_behind_bytes,
            },
            direct_writes: wal.direct_writes.unwrap_or_default(),
            lease_drift_ppm: raft.lease_drift_ppm,
            start_above_term: raft.start_above_term,
            snapshots: self.snapshots.clone(),
            auto_join: node.auto_join,
            hand_over_when_slow: node.hand_over_when_slow,
            hold_upgrades: node.hold_upgrades,
            large_commands: node.large_commands,
            separate_driver: node.separate_driver,
            network_threads: node.network_threads,
            ..NodeOptions::default()
        }
    }

    /// Puts the section before an error about an option. No other section has a key of the same name.
    pub(crate) fn in_its_section(&self, error: &ConfigError) -> Failure {
        let mut sections = toml::Table::try_from(self).unwrap_or_default().into_iter();
        let section = sections.find(|(_, keys)| keys.get(error.key).is_some());
        Failure::new(section.map_or(error.to_string(), |(section, _)| format!("[{section}]: {error}")))
    }

    /// Resolves relative paths against `base`, the directory of the settings file, so that the working
    /// directory does not matter.
    pub(super) fn rebase(&mut self, base: &Path) {
        let required = [&mut self.node.data_dir];
        let optional = [
            &mut self.peers.secret_file,
            &mut self.peers.session_secret_file,
            &mut self.peers.ca,
            &mut self.peers.cert,
            &mut self.peers.key,
            &mut self.peers.crl,
            &mut self.edge.client_ca,
            &mut self.edge.cert,
            &mut self.edge.key,
            &mut self.edge.crl,
            &mut self.peers.company_ca,
            &mut self.peers.company_crl,
            &mut self.peers.company_cert,
            &mut self.peers.company_key,
            &mut self.edge.company_ca,
            &mut self.edge.company_crl,
            &mut self.edge.company_cert,
            &mut self.edge.company_key,
            &mut self.edge.operator_socket,
            &mut self.backup.dir,
        ];

        for path in required.into_iter().chain(optional.into_iter().flatten()) {
            *path = base.join(&*path);
        }
        if let Some(path) = self.edge.listen.strip_prefix(UNIX) {
            self.edge.listen = format!("{UNIX}{}", base.join(path).display());
        }
    }
}

impl Config {
    /// Keys that are set and have no effect, each with the reason.
    pub(crate) fn without_effect(&self, origins: &Origins) -> Vec<String> {
        let edge: (&[&str], _) = match self.edge.plaintext {
            Plaintext::Off => (&["plaintext_role"], "clients use TLS"),
            _ => (
                &[
                    "client_ca",
                    "cert",
                    "key",
                    "crl",
                    "roles",
                    "hosts",
                    "company_ca",
                    "company_crl",
                    "company_cert",
                    "company_key",
                    "company_roles",
                ],
                "clients connect without TLS",
            ),
        };
        let backup: (&[&str], _) = match (&self.backup.dir, self.backup.every_s) {
            (None, _) => {
                (&["keep", "max_bytes", "max_ratio", "bytes_per_second", "keep_uploads_s"], "[backup] dir is not set")
            }
            (_, None) => (&["keep"], "[backup] every_s is not set"),
            _ => (&[], ""),
        };
        let peers: (&[&str], _) = match (&self.peers.cert, &self.peers.secret_file) {
            (Some(_), _) => (&["cluster", "secret_file", "secret"], "[peers] cert is set"),
            (_, Some(_)) => (&["secret"], "[peers] secret_file is set"),
            _ => (&[], ""),
        };
        let hosts: (&[&str], _) = match (&self.edge.cert, self.edge.plaintext) {
            (Some(_), Plaintext::Off) => (&["hosts"], "[edge] cert is set"),
            (_, Plaintext::Off) if self.edge.company_cert.is_some() => (&["hosts"], "[edge] company_cert is set"),
            _ => (&[], ""),
        };

        let mut found = Vec::new();
        for (section, (keys, why)) in [("peers", peers), ("edge", edge), ("edge", hosts), ("backup", backup)] {
            for key in keys {
                let origin = origins.get(&(section.to_owned(), (*key).to_owned()));
                if origin.is_some_and(|origin| origin != FROM_KUBERNETES) {
                    found.push(format!("[{section}] {key} has no effect: {why}"));
                }
            }
        }
        found
    }
}

impl NodeId {
    /// The id on the machine named `host`.
    ///
    /// # Errors
    /// If the value or the host name has no valid id.
    pub(crate) fn resolve(&self, host: &str) -> Result<u64, String> {
        let number = match self {
            Self::Number(number) => Some(*number),
            Self::Word(word) if word == "ordinal+1" => {
                let ordinal = host.rsplit('-').next().and_then(|end| end.parse().ok());
                let id = ordinal.and_then(|ordinal: u64| ordinal.checked_add(1));
                return id
                    .ok_or(format!("[node] id = \"ordinal+1\" needs a host name that ends in -NUMBER, not {host:?}"));
            }
            Self::Word(word) => word.parse().ok(),
        };
        match number {
            Some(number) if number > 0 => Ok(number),
            _ => Err("[node] id must be a number of at least 1, or \"ordinal+1\"".to_owned()),
        }
    }
}
