//! A node's options, and their checks. A new one takes a field here, a setter of `NodeBuilder`, and a key in the
//! server's settings file.

use super::start::abstention::Backups;
use crate::config::{Budgets, ConfigError, RaftConfig, limits};
use crate::snapshot::SnapshotOptions;
use crate::types::{MAX_TERM, Term};
use crate::wal::LogOptions;

/// The setters of [`NodeBuilder`](super::NodeBuilder) describe the fields.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeOptions {
    pub(crate) raft: RaftConfig,
    pub(crate) log: LogOptions,
    pub(crate) direct_writes: bool,
    pub(crate) lease_drift_ppm: Option<u32>,
    pub(crate) snapshots: SnapshotOptions,
    pub(crate) digest_every: Option<u64>,
    pub(crate) skips_read_back: bool,
    pub(crate) skips_fingerprints: bool,
    pub(crate) auto_join: bool,
    pub(crate) hand_over_when_slow: bool,
    pub(crate) hold_upgrades: bool,
    /// This node has that option. The cluster's feature level says whether all members do.
    pub(crate) large_commands: bool,
    /// The node has `peers.compression`, so it compresses the runs that it writes as the leader.
    pub(crate) packs_runs: bool,
    pub(crate) allows_stopped_replay: bool,
    pub(crate) separate_driver: bool,
    pub(crate) network_threads: Option<usize>,
    pub(crate) start_above_term: Option<Term>,
    pub(crate) budgets: Budgets,
    pub(crate) host_version: Option<String>,
    /// How far a test had advanced the log time of its cluster when this node started.
    #[cfg(feature = "testing")]
    pub(crate) advanced_us: u64,
    /// A server logs the first line itself, since it opens the store before it starts the node.
    pub(crate) is_start_logged: bool,
    /// Where a blank node looks for backups of its cluster before it takes part in a founding.
    pub(crate) backups: Option<Backups>,
}

impl NodeOptions {
    /// Checks the options, and makes room for large commands if they are allowed. Each call adds that room again.
    pub(crate) fn checked(mut self) -> Result<Self, ConfigError> {
        self.raft.validate()?;
        let most = limits::MAX_NETWORK_THREADS;
        if self.network_threads.is_some_and(|count| !(1..=most).contains(&count)) {
            let why = format!("must be from 1 to {most}, or left out to follow the machine's cores");
            return Err(ConfigError::new("network_threads", why));
        }

        self.snapshots.validate()?;
        // The log checks its other sizes once it is clear how large an entry can be.
        self.log.validate_segment_bytes()?;
        self.budgets.validate()?;
        if self.large_commands {
            self.log = self.log.for_large_commands()?;
            self.budgets = self.budgets.for_large_commands()?;
        }

        // Half of the terms are left for elections.
        let most = MAX_TERM.div_ceil(2);
        if self.start_above_term.is_some_and(|term| term > most) {
            return Err(ConfigError::new("start_above_term", format!("must be at most {most}")));
        }
        Ok(self)
    }
}
