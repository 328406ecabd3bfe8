//! Tests of the core on simulated logs, links and time. Invariants are checked on all disks after every
//! event, and a seed replays a whole run.

mod bootstrap;
mod commit_notice;
mod conflicts;
mod contract;
mod digests;
mod election;
mod features;
mod handover;
mod learners;
mod links;
mod lost_data;
mod membership;
mod membership_changes;
mod priority;
mod quarantine;
mod quorums;
mod reads;
mod repair;
mod replication;
mod room;
mod seeds;
mod slow;
mod small;
mod snapshots;
mod stalled_leader;
mod strays;
mod support;
mod timeouts;
mod transfer;
mod window;
