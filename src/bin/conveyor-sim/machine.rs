//! The state machines that can be simulated.

use clap::ValueEnum;
use conveyor_raft::sim::{
    DiskLedgerWorkload, Failure, FaultKind, LedgerWorkload, Plan, RegisterWorkload, Report, RouterWorkload, shrink,
    simulate_plan,
};

/// A replicated state machine.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum Machine {
    /// A list of numbers; each answer is checked.
    Ledger,
    /// A few registers; the history must be linearizable.
    Registers,
    /// Conveyor's router.
    Router,
    /// The ledger in a store on disk.
    Disk,
}

impl Machine {
    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::Ledger => "ledger",
            Self::Registers => "registers",
            Self::Router => "router",
            Self::Disk => "disk",
        }
    }

    /// Whether this fault can be injected: only the ledger's digest can change without its answers.
    pub(crate) fn can_meet(self, fault: FaultKind) -> bool {
        fault != FaultKind::Diverge || self == Self::Ledger
    }

    pub(crate) fn run(self, plan: &Plan) -> Result<Report, Box<Failure>> {
        match self {
            Self::Ledger => simulate_plan(LedgerWorkload, plan),
            Self::Registers => simulate_plan(RegisterWorkload, plan),
            Self::Router => simulate_plan(RouterWorkload, plan),
            Self::Disk => simulate_plan(DiskLedgerWorkload, plan),
        }
    }

    /// The smallest plan found in `runs` runs that fails in the same way.
    pub(crate) fn shrink(self, failure: &Failure, runs: usize) -> Failure {
        match self {
            Self::Ledger => shrink(&LedgerWorkload, failure, runs),
            Self::Registers => shrink(&RegisterWorkload, failure, runs),
            Self::Router => shrink(&RouterWorkload, failure, runs),
            Self::Disk => shrink(&DiskLedgerWorkload, failure, runs),
        }
    }
}
