//! How much of a backlog one sync of a leader covers.

use super::drivers::{Drivers, with_leader};
use crate::types::{LogIndex, NodeId};
use crate::wal::{Lane, LogOptions};

const COMMANDS: LogIndex = 20;

/// A leader with a backlog of 20 MB, whose next sync has just begun.
/// Its disk and those of so many followers only sync when told to.
fn backlog(nodes: usize, waiting_followers: u64) -> (Drivers, NodeId) {
    let options = LogOptions { segment_bytes: 32 << 20, ..LogOptions::default() };
    let (mut drivers, leader) = with_leader(Drivers::with_options(nodes, options));
    for offset in 0..=waiting_followers {
        let node = (leader - 1 + offset) % nodes as NodeId + 1;
        drivers.node_mut(node).disk_stalls = true;
    }
    let command = "x".repeat(1_000_000);
    let answers = (0..=COMMANDS).map(|_| {
        let answer = drivers.propose(leader, &command);
        drivers.run(1000, |_| false);
        answer
    });
    let _answers = Vec::from_iter(answers);
    assert_eq!(sync_once(&mut drivers, leader), COMMANDS);
    (drivers, leader)
}

/// Completes the sync in flight, and returns the number of entries that still wait.
fn sync_once(drivers: &mut Drivers, node: NodeId) -> LogIndex {
    assert!(drivers.node(node).stepper.run(Lane::Sync));
    drivers.run(1000, |_| false);
    let log = drivers.node(node).driver.log();
    log.last().index - log.durable()
}

#[test]
fn a_sync_is_shortened_while_the_followers_are_no_further() {
    let (mut drivers, leader) = backlog(3, 2);
    assert_eq!(sync_once(&mut drivers, leader), COMMANDS / 2);
}

#[test]
fn a_sync_covers_all_entries_for_which_no_other_disk_is_missing() {
    let cases = [(1, 0), (3, 1), (2, 0), (3, 0)];
    for (nodes, waiting_followers) in cases {
        let (mut drivers, leader) = backlog(nodes, waiting_followers);
        let left = sync_once(&mut drivers, leader);
        assert_eq!(left, 0, "{nodes} nodes, {waiting_followers} wait");
    }
}

#[test]
fn only_a_sole_voter_gives_a_large_sync_more_time() {
    for (nodes, timeouts) in [(1, 3), (3, 1)] {
        let (mut drivers, leader) = backlog(nodes, 0);
        let (began, limit) = (drivers.now, drivers.node(leader).driver.core().stall_limit());
        let stalls = |drivers: &Drivers| drivers.node(leader).context.published().disk_stalls;
        assert!(drivers.run(5 * limit, stalls));
        let waited = (drivers.now - began + limit / 10) / limit;
        assert_eq!(waited, timeouts, "{nodes} nodes");
    }
}
