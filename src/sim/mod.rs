//! A simulator of whole clusters: the real driver, core, log, codec and state machine, on simulated
//! clocks, networks and disks, in one thread.
//!
//! One seed decides everything that happens, so a run that breaks an invariant can be repeated bit
//! for bit ([`Report::trace`] shows whether it was). Each seed leaves some kinds of faults out and
//! draws how often the others occur. After a phase of faults, a random quorum must serve while the
//! other nodes are down; then every fault is healed and all nodes must converge. The simulator sees
//! every message, reads back every disk, and checks the invariants after every step.
//!
//! Faults are drawn before the run, as a [`Plan`], which prints as a script and parses back.
//! [`shrink`] removes from a failing plan what does not matter, [`simulate_plan`] runs what is left.
//!
//! Implement [`Workload`] to run your own state machine through it:
//!
//! ```
//! use conveyor_raft::sim::{LedgerWorkload, SimOptions, simulate};
//!
//! let options = SimOptions {
//!     chaos_us: 500_000,
//!     ..SimOptions::new(7)
//! };
//! let report = simulate(LedgerWorkload, &options).expect("no invariant is broken");
//! assert_eq!(simulate(LedgerWorkload, &options).expect("again").trace, report.trace);
//! ```
//!
//! # Where things are
//! * `run`: the phases of a run. `plan`: what is drawn from the seed. `shrink`: smaller plans.
//! * `world`: the event loop. `host`: a machine, its disk and its process. `network`: the links.
//! * `nemesis`, `partition`, `slow_nodes`: inject faults. `operator`: changes members, repairs, upgrades.
//! * `clients`: propose and read at any node. `checker`: whether their histories are linearizable.
//! * `invariants`: what must hold after every step.

mod apply_cost;
mod checker;
mod clients;
#[path = "../conveyor/sim/mod.rs"]
mod conveyor;
mod disk_ledger;
mod faults;
mod host;
pub(crate) mod invariants;
mod limits;
mod nemesis;
mod network;
mod old_copy;
mod operator;
mod options;
mod partition;
mod plan;
mod report;
mod run;
mod shrink;
mod slow_nodes;
mod steady;
mod workload;
mod world;

#[cfg(test)]
mod tests;

pub use crate::types::random::Random;
pub use checker::{Action, Answer, Observation};
#[doc(hidden)]
pub use conveyor::RouterWorkload;
#[doc(hidden)]
pub use disk_ledger::{DiskLedger, DiskLedgerWorkload};
pub use faults::{FaultCounts, FaultKind, ForwardResult, NodeState};
pub use options::SimOptions;
pub use plan::{Plan, ScriptError};
pub use report::{Failure, Report};
pub use run::{simulate, simulate_plan};
pub use shrink::shrink;
#[doc(hidden)]
pub use steady::SteadyCluster;
pub use workload::Workload;
#[doc(hidden)]
pub use workload::{Ledger, LedgerWorkload, RegisterCommand, RegisterWorkload, Registers};
