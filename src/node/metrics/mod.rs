//! Metrics of a node, through the `metrics` facade. `docs/operations/metrics.md` describes them.

pub(crate) mod buckets;
pub(crate) mod leases;
pub(crate) mod peers;
pub(crate) mod proposals;
pub(crate) mod transfers;

use std::sync::OnceLock;
use std::sync::atomic::{AtomicU64, Ordering};

use metrics::{
    Counter, Gauge, Histogram, counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram,
};

use self::peers::PeerMetrics;
use super::events::NodeEvent;
use super::status::PublishedStatus;
use crate::config::Budgets;
use crate::core::RaftRole;
use crate::labels::NodeLabels;
use crate::types::{AdviceKind, LogIndex, Micros};
use crate::wal::{DiskRoom, LogStorage, Medium};

macro_rules! figures {
    ($($make:ident $kind:ident $field:ident, $name:literal, $about:literal;)*) => {
        /// Metrics without labels but the node. They go to the recorder that was installed when the node
        /// started; without one, an update costs a comparison.
        pub(crate) struct NodeMetrics { $(pub(crate) $field: $kind,)* }

        impl NodeMetrics {
            pub(crate) fn new(node: NodeLabels) -> Self {
                let labels = node.with(&[]);
                $(figures!(@describe $make, concat!("conveyor_raft_", $name), $about);)*
                Self { $($field: $make!(concat!("conveyor_raft_", $name), &labels).into(),)* }
            }

            /// All names.
            #[cfg(test)]
            pub(crate) const NAMES: &'static [&'static str] = &[$(concat!("conveyor_raft_", $name),)*];
        }
    };
    (@describe counter, $name:expr, $about:literal) => { describe_counter!($name, $about) };
    (@describe gauge, $name:expr, $about:literal) => { describe_gauge!($name, $about) };
    (@describe histogram, $name:expr, $about:literal) => { describe_histogram!($name, $about) };
}

figures! {
    gauge Gauge is_leader, "is_leader", "1 while this node leads";
    gauge Gauge leader, "leader", "the leader as far as this node knows, 0 = none";
    gauge Gauge term, "term", "current term";
    gauge Gauge commit_index, "commit_index", "highest index known committed";
    gauge Gauge applied_index, "applied_index", "highest index applied";
    gauge Gauge apply_lag, "apply_lag", "entries committed and not yet applied";
    gauge Gauge lag, "lag_seconds", "time for which a known commit index has stayed unapplied";
    gauge Gauge last_index, "last_index", "last index in the log";
    gauge Gauge durable_index, "durable_index", "highest own index known durable";
    gauge Gauge log_start_index, "log_start_index", "the log begins after this index";
    gauge Gauge snapshot_index, "snapshot_index", "last index of the newest snapshot, 0 = none";
    gauge Gauge configuration_index, "configuration_index", "index of the configuration in force";
    gauge Gauge members, "members", "members of the configuration in force";
    gauge Gauge uncommitted_bytes, "uncommitted_bytes", "bytes of own proposals that are not committed";
    gauge Gauge proposals_queued, "proposals_queued", "longest queue of proposals in the last 100 ms";
    gauge Gauge proposals_queue_limit, "proposals_queue_limit", "proposals that may wait; more are refused";
    gauge Gauge uncommitted_limit, "uncommitted_limit_bytes", "bytes that may be uncommitted; more are refused";
    gauge Gauge feature_level, "feature_level", "the cluster's feature level, 0 = no configuration";
    gauge Gauge disk_stalls, "disk_stalls", "1 while a write waits longer than an election timeout";
    gauge Gauge slow, "slow", "1 while this node wakes late, or as the leader applies later than the others";
    gauge Gauge failed, "failed", "1 once the replica or its state machine has failed";
    gauge Gauge log_segments, "log_segments", "segments of the log";
    gauge Gauge log_oldest_unsynced, "log_oldest_unsynced_seconds", "how long the oldest write has waited for its sync";
    gauge Gauge snapshot_bytes, "snapshot_bytes", "size of the newest snapshot";
    gauge Gauge log_time_skew, "log_time_skew_seconds", "log time minus the leader's clock, 0 on others";
    histogram Histogram batches, "batch_entries", "proposals that were appended together";
    histogram Histogram commits, "commit_duration_seconds", "seconds from append to commit, one count a batch";
    histogram Histogram applies_took, "apply_duration_seconds", "seconds to apply a batch of entries and publish it";
    histogram Histogram applied_entries, "apply_batch_entries", "entries per apply batch";
    histogram Histogram log_syncs_took, "log_sync_duration_seconds", "seconds that a sync of log data took";
    histogram Histogram snapshots_took, "snapshot_duration_seconds", "seconds to write a snapshot of the own state";
    counter Counter elections_started, "elections_started_total", "times this node became a candidate";
    counter Counter elections_won, "elections_won_total", "times this node became leader";
    counter Counter step_downs, "step_downs_total", "times this node stepped down as leader";
    counter Counter leadership_transfers, "hand_overs_total", "leadership transfers";
    counter Counter leadership_transfers_failed, "hand_overs_failed_total", "leadership transfers that failed";
    counter Counter configurations, "configurations_total", "configurations that came into force";
    counter Counter changes_refused, "changes_refused_total", "changes of members that were refused";
    counter Counter joins, "joins_total", "waiting nodes that this leader added automatically";
    counter Counter left_out, "joins_left_out_total", "waiting nodes that this leader did not add automatically";
    counter Counter watches_behind, "watches_behind_total", "watches that ended because they were behind";
    counter Counter digest_mismatches, "digest_mismatches_total", "times that members had different states";
    counter Counter truncations, "truncations_total", "times conflicting entries were dropped";
    counter Counter stalls, "disk_stalls_total", "times the disk stalled";
    counter Counter advice, "advice_total", "times an operator was asked to do something";
    counter Counter advice_to_add, "advice_to_add_total", "those of them in which this empty node asked to be added";
    counter Counter log_time_jumps, "log_time_jumps_total", "times a new leader's clock was over an hour from log time";
    counter Total snapshots_taken, "snapshots_taken_total", "snapshots taken";
    counter Counter snapshots_failed, "snapshots_failed_total", "snapshots that could not be written";
    counter Total snapshots_installed, "snapshots_installed_total", "snapshots received and installed";
    counter Total snapshot_chunks, "snapshot_chunks_sent_total", "snapshot chunks sent to others";
    counter Total log_entries, "log_entries_total", "entries appended to the log";
    counter Total log_entry_bytes, "log_entry_bytes_total", "bytes of the appended entries";
    counter Total log_syncs, "log_syncs_total", "syncs of log data";
    counter Total log_synced_bytes, "log_synced_bytes_total", "bytes synced, with padding";
    counter Total log_meta_updates, "log_meta_updates_total", "updates of term and vote on disk";
    counter Total log_disk_full, "log_disk_full_total", "segments that found no room on the disk";
}

/// A counter that follows a total which the node keeps. The series outlives the node, and `Counter::absolute` only
/// rises, so it would hide the work of a later node in this process until that has done more.
pub(crate) struct Total {
    counter: Counter,
    shown: AtomicU64,
}

impl From<Counter> for Total {
    fn from(counter: Counter) -> Self {
        Self { counter, shown: AtomicU64::new(0) }
    }
}

impl Total {
    /// Adds what the total has gained since the last call.
    fn show(&self, total: u64) {
        let before = self.shown.swap(total, Ordering::Relaxed);
        self.counter.increment(total.saturating_sub(before));
    }
}

/// Metrics of the driver with more labels, or that begin later.
pub(crate) struct DriverMetrics {
    /// Free bytes and size. The series begin once these are known, since 0 would mean a full disk.
    disk_room: OnceLock<[Gauge; 2]>,
    pub(crate) peers: PeerMetrics,
}

impl DriverMetrics {
    pub(crate) fn new(node: NodeLabels, host_version: Option<&str>) -> Self {
        describe_gauge!(BUILD_NAME, "always 1; the label version names the release, and host_version the host's own");
        let mut versions = vec![("version", env!("CARGO_PKG_VERSION"))];
        versions.extend(host_version.map(|version| ("host_version", version)));
        gauge!(BUILD_NAME, &node.with(&versions)).set(1.0);
        Self { disk_room: OnceLock::new(), peers: PeerMetrics::new(node) }
    }

    pub(crate) fn show_disk(&self, room: DiskRoom) {
        let make = || {
            let [free, size] = ROOM_NAMES;
            describe_gauge!(free, "bytes free on the log's file system");
            describe_gauge!(size, "size of the log's file system");
            ROOM_NAMES.map(|name| gauge!(name, &self.peers.node.with(&[])))
        };
        let [free, size] = self.disk_room.get_or_init(make);
        free.set(room.free as f64);
        size.set(room.size as f64);
    }
}

const BUILD_NAME: &str = "conveyor_raft_build_info";

pub(crate) const ROOM_NAMES: [&str; 2] = ["conveyor_raft_log_disk_free_bytes", "conveyor_raft_log_disk_size_bytes"];

/// Reads through the handle. The values are ordered as [`READ_CONSISTENCIES`].
pub(crate) struct ReadMetrics([Counter; 4]);

pub(crate) const READS_NAME: &str = "conveyor_raft_reads_total";

/// Values of the label `consistency`.
const READ_CONSISTENCIES: [&str; 4] = ["local", "at_least", "lease", "linearizable"];

impl ReadMetrics {
    pub(crate) fn new(node: NodeLabels) -> Self {
        describe_counter!(READS_NAME, "reads with a stated consistency");
        let make = |label| counter!(READS_NAME, &node.with(&[("consistency", label)]));
        Self(READ_CONSISTENCIES.map(make))
    }

    /// Counts reads. `consistency` is a position in [`READ_CONSISTENCIES`].
    pub(crate) fn count(&self, consistency: usize, reads: u64) {
        self.0[consistency].increment(reads);
    }
}

impl NodeMetrics {
    /// Counts an event.
    pub(crate) fn count(&self, event: &NodeEvent) {
        match event {
            NodeEvent::BecameLeader { .. } => self.elections_won.increment(1),
            NodeEvent::SteppedDown { .. } => self.step_downs.increment(1),
            NodeEvent::HandedOver { .. } => self.leadership_transfers.increment(1),
            NodeEvent::HandOverFailed { .. } => self.leadership_transfers_failed.increment(1),
            NodeEvent::Configured { .. } => self.configurations.increment(1),
            NodeEvent::ChangeRefused { .. } => self.changes_refused.increment(1),
            NodeEvent::LearnerAutoAdded { .. } => self.joins.increment(1),
            NodeEvent::LeftOut { .. } => self.left_out.increment(1),
            NodeEvent::Truncated { .. } => self.truncations.increment(1),
            NodeEvent::SnapshotFailed { .. } => self.snapshots_failed.increment(1),
            NodeEvent::DiskStalls => {
                self.stalls.increment(1);
                self.disk_stalls.set(1.0);
            }
            NodeEvent::DiskAnswers => self.disk_stalls.set(0.0),
            NodeEvent::AdviceChanged { kind, text: Some(_) } => {
                self.advice.increment(kind.is_warning().into());
                self.advice_to_add.increment((*kind == AdviceKind::LeftOut).into());
            }
            NodeEvent::LogTimeJumps { .. } => self.log_time_jumps.increment(1),
            // The metrics of these events follow from the status.
            NodeEvent::SnapshotTaken { .. }
            | NodeEvent::SnapshotInstalled { .. }
            | NodeEvent::StateMachineStopped { .. }
            | NodeEvent::Leading { .. }
            | NodeEvent::AdviceChanged { text: None, .. }
            | NodeEvent::PeerUp { .. }
            | NodeEvent::PeerDown { .. }
            | NodeEvent::Failed(_) => {}
        }
    }

    /// Updates the gauges from the published status.
    pub(crate) fn show(&self, published: &PublishedStatus, budgets: &Budgets, (commit, applied): (LogIndex, LogIndex)) {
        let leads = published.role == RaftRole::Leader;
        let in_force = published.configuration.as_ref();
        let members = in_force.map_or(0, |configuration| configuration.members().count());
        let versions = in_force.map(|configuration| configuration.versions());

        self.feature_level.set(versions.map_or(0, |versions| versions.level));
        self.is_leader.set(f64::from(u8::from(leads)));
        self.leader.set(published.leader.unwrap_or_default() as f64);
        self.slow.set(f64::from(published.advice.contains_key(&AdviceKind::Slow)));

        self.term.set(published.term as f64);
        self.commit_index.set(commit as f64);
        self.applied_index.set(applied as f64);
        self.apply_lag.set(commit.saturating_sub(applied) as f64);
        self.last_index.set(published.last.index as f64);
        self.durable_index.set(published.durable as f64);
        self.log_start_index.set(published.log_start.index as f64);
        let snapshot = published.snapshot.map_or(0, |last| last.index);
        self.snapshot_index.set(snapshot as f64);
        self.configuration_index.set(published.configured as f64);
        self.members.set(members as f64);

        self.proposals_queue_limit.set(budgets.queued as f64);
        let bytes = budgets.uncommitted_bytes;
        self.uncommitted_limit.set(bytes as f64);

        self.snapshots_taken.show(published.snapshots.taken);
        self.snapshots_installed.show(published.snapshots.installed);
        self.snapshot_chunks.show(published.snapshots.chunks_sent);
    }

    /// Ends the gauges that hold only while the node runs. `failed` stays, for its alert.
    ///
    /// The node calls this when it stops, and not when it is dropped: a handle may keep it until a successor with the
    /// same series runs.
    pub(crate) fn show_stop(&self) {
        for gauge in [
            &self.is_leader,
            &self.leader,
            &self.log_time_skew,
            &self.slow,
            &self.lag,
            &self.disk_stalls,
            &self.log_oldest_unsynced,
            &self.proposals_queued,
            &self.uncommitted_bytes,
        ] {
            gauge.set(0.0);
        }
    }

    /// Updates the metrics of the log.
    pub(crate) fn show_log<M: Medium>(&self, log: &LogStorage<M>, now: Micros) {
        let counters = log.counters();
        self.log_segments.set(log.segments() as f64);
        let oldest = log.oldest_unsynced().unwrap_or(now);
        let waited = now.saturating_sub(oldest);
        self.log_oldest_unsynced.set(waited as f64 / 1e6);
        self.log_entries.show(counters.entries);
        self.log_entry_bytes.show(counters.entry_bytes);
        self.log_syncs.show(counters.syncs);
        self.log_synced_bytes.show(counters.synced_bytes);
        self.log_meta_updates.show(counters.meta_updates);
        self.log_disk_full.show(counters.disk_full);
    }
}
