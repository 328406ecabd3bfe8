//! The result of a run.

use std::fmt;

use super::faults::{FaultCounts, ForwardResult};
use super::plan::Plan;
use crate::types::Micros;

/// The result of a run.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Report {
    /// Events handled.
    pub events: u64,
    /// Virtual time, microseconds.
    pub virtual_us: Micros,
    /// Hash over every event and what it led to: equal on every run of the seed.
    pub trace: u64,
    /// Faults by kind.
    pub faults: FaultCounts,
    /// Entries committed.
    pub committed: u64,
    /// Proposals made.
    pub proposed: u64,
    /// Proposals answered with their response.
    pub acked: u64,
    /// Proposals whose outcome stayed unknown.
    pub unknown: u64,
    /// Linearizable reads through a quorum.
    pub quorum_reads: u64,
    /// Linearizable reads by a lease.
    pub lease_reads: u64,
    /// Snapshots taken.
    pub snapshots: u64,
    /// Snapshots that replicas received and installed.
    pub installs: u64,
    /// Sessions opened.
    pub sessions: u64,
    /// Sessions that expired.
    pub sessions_expired: u64,
    /// Answered commands of sessions.
    pub session_acked: u64,
    /// Rounds of batches that were applied whole.
    pub rounds: u64,
    /// Commands that have joined a run.
    pub joined: u64,
    /// Entries that repeat an applied command of a session.
    pub session_repeats: u64,
    /// Damaged logs that were repaired.
    pub repairs: u64,
    /// Replicas that recovered everything after a repair.
    pub rejoined: u64,
    /// Terms that had a leader.
    pub elections: u64,
    /// Times that a disk was read back.
    pub truths: u64,
}

impl Report {
    /// How many commands that followers forwarded had this result. Each attempt in a session counts.
    pub fn forwarded(&self, result: ForwardResult) -> u64 {
        self.faults.forwarded.get(&result).copied().unwrap_or(0)
    }
}

/// A run that broke an invariant.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Failure {
    /// The plan that reproduces it.
    pub plan: Plan,
    /// When, microseconds of virtual time.
    pub at_us: Micros,
    /// Which invariant was broken, and how.
    pub what: String,
    /// The figures until then.
    pub report: Report,
    /// The last events before it.
    pub tail: Vec<String>,
}

impl Failure {
    /// The invariant that was broken, such as `commit_rule`, or the first words of the failure.
    pub fn kind(&self) -> String {
        let is_name = |word: &str| word.chars().all(|letter| letter.is_ascii_lowercase() || letter == '_');
        // The name may follow the place of the failure, as in "node 2: log_recovery: ...".
        let mut prefixes = self.what.split_inclusive(": ").filter_map(|part| part.strip_suffix(": "));
        if let Some(name) = prefixes.find(|word| is_name(word)) {
            return name.to_owned();
        }
        let plain = self.what.split_whitespace().filter(|word| word.bytes().all(|byte| byte.is_ascii_alphabetic()));
        plain.take(4).collect::<Vec<_>>().join(" ")
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for line in &self.tail {
            writeln!(f, "  {line}")?;
        }
        write!(f, "seed {} after {} events at {} us: {}", self.plan.seed, self.report.events, self.at_us, self.what)
    }
}

impl std::error::Error for Failure {}
