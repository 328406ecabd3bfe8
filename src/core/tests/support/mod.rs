//! The harnesses that the tests of the core run in, and the invariants that they check.

pub(super) mod audit;
pub(super) mod cores;
pub(super) mod cores_harness;
pub(super) mod cores_snapshots;
pub(super) mod disk;
pub(super) mod driver;
pub(super) mod invariants;
pub(super) mod net;
pub(super) mod observer;
pub(super) mod script;
