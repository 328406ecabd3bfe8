//! The driver, three at a time in virtual time.

mod answers;
mod auto_join;
mod bed;
mod durability;
mod ends;
mod failures;
mod figures;
mod forwarding;
mod handle;
mod installs;
mod interleavings;
mod members;
mod ordering;
mod pending;
mod pipelines;
mod quarantine;
mod reporting;
mod sessions;
mod slow;
mod smoke;
mod snapshot_rules;
mod snapshots;
mod transfer;
mod versions;
mod watching;
mod ways_out;
