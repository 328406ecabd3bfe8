//! What the caller decides of a run.

use crate::types::Micros;

/// How to simulate one seed.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SimOptions {
    /// Decides everything. The same seed and options give the same run, bit for bit.
    pub seed: u64,
    /// How many nodes; `None` draws 3 or 5 from the seed.
    pub nodes: Option<usize>,
    /// How long faults are injected, microseconds of virtual time. Recovery comes on top.
    pub chaos_us: Micros,
    /// The disks are read back at one in this many of the checks that need it, and more rarely as the log grows.
    /// Elections always read them.
    pub truth_every: u64,
}

impl SimOptions {
    /// Ten seconds of faults, every check.
    pub fn new(seed: u64) -> Self {
        Self { seed, nodes: None, chaos_us: 10_000_000, truth_every: 1 }
    }
}
