//! Slow nodes and state machines delay no other node and take limited memory.

use tokio::sync::oneshot;

use super::drivers::{Drivers, led, with_leader};
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::sim::{DiskLedger, DiskLedgerWorkload, Workload};
use crate::state_machine::OnDisk;
use crate::types::{EntryKind, Micros};
use crate::wal::{LogOptions, SyncPolicy};

const MILLI: Micros = 1000;
const SECOND: Micros = 1_000_000;
const MIB: usize = 1 << 20;

#[test]
fn a_state_machine_a_hundred_times_slower_has_a_bounded_backlog() {
    let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    // One command comes in a millisecond, and one piece of work of up to 4 MiB is done in 400.
    drivers.node_mut(leader).apply_pace = 400 * MILLI;

    let large = "x".repeat(MIB);
    let (count, mut largest) = (60, 0);
    for _ in 0..count {
        drop(drivers.propose(leader, &large));
        drivers.run(MILLI, |_| false);
        largest = largest.max(drivers.node(leader).backlog());
    }

    let applied = |drivers: &Drivers| drivers.node(leader).context.applied_index();
    let last = drivers.node(leader).context.published().last.index;
    let commit = drivers.node(leader).context.commit_index();
    assert_eq!(commit, last, "the log goes on without it");
    let behind = last - applied(&drivers);
    assert!(behind > 50, "it is slow: {behind} to go");

    let all = drivers.run(60 * SECOND, |drivers| {
        largest = largest.max(drivers.node(leader).backlog());
        applied(drivers) == last
    });
    assert!(all, "{} of {last} applied", applied(&drivers));
    assert_eq!(drivers.applied(leader).len(), count, "each of them once");
    assert!(largest <= 36 * MIB, "{largest} bytes waited");
    assert!(largest >= 28 * MIB, "the bound was never met: {largest}");
}

#[test]
fn only_with_direct_writes_does_the_backlog_count_with_its_padding() {
    const COUNT: usize = 200;
    for (is_direct, expected) in [(false, COUNT..=COUNT), (true, 120..=128)] {
        let (mut drivers, leader) = led();
        let follower = leader % 3 + 1;
        drivers.stop(follower);
        let disk = &drivers.disks[follower as usize - 1];
        // Each sync then takes a 128th of the 8 MiB that the applier may pin.
        disk.set_unit(64 << 10);
        if is_direct {
            disk.set_direct();
        }
        drivers.start(follower);
        drivers.run(SECOND, |_| false);

        drivers.node_mut(follower).next_work = Micros::MAX;
        let commit = |drivers: &Drivers| drivers.node(follower).context.commit_index();
        let mut waiting = Vec::new();
        for _ in 0..COUNT {
            let before = commit(&drivers);
            drop(drivers.propose(leader, "small"));
            assert!(drivers.run(SECOND, |drivers| commit(drivers) > before));
            waiting.push(drivers.node(follower).backlog());
        }

        let entries = waiting[COUNT - 1] / waiting[0];
        assert!(expected.contains(&entries), "{entries} entries wait");

        drivers.node_mut(follower).next_work = 0;
        assert!(drivers.run(SECOND, |drivers| drivers.applied(follower).len() == COUNT));
    }
}

#[test]
fn with_direct_writes_a_store_gets_all_that_was_committed_meanwhile_in_one_transaction() {
    assert_eq!(second_transaction(LogOptions::default().hot_bytes), 299);
}

#[test]
fn with_direct_writes_a_store_gets_the_rest_of_a_segment_that_has_left_the_memory() {
    // A segment holds about 128 of the commands, and an ordinary fetch 32.
    let commands = second_transaction(0);
    assert!((100..=128).contains(&commands), "{commands}");
}

/// The commands in the second transaction of a store that has stalled while 300 were committed one by one.
fn second_transaction(hot_bytes: u64) -> u64 {
    let options = LogOptions { segment_bytes: 8 << 20, hot_bytes, ..LogOptions::default() };
    let mut drivers = Drivers::of(|| DiskLedgerWorkload.machine(), 1, options, |_| ());
    drivers.stop(1);
    // Each sync then takes a 128th of the 8 MiB that a state in memory may pin.
    drivers.disks[0].set_unit(64 << 10);
    drivers.disks[0].set_direct();
    drivers.start(1);
    drivers.run(2 * SECOND, |_| false);

    drivers.node_mut(1).next_work = Micros::MAX;
    let commit = |drivers: &Drivers<_>| drivers.node(1).context.commit_index();
    let applied = |drivers: &Drivers<_>| drivers.node(1).context.applied_index();
    let first = commit(&drivers) + 1;
    for index in first..first + 300 {
        let payload = encode::<OnDisk<DiskLedger>>(None, &0).expect("a command");
        let reply: oneshot::Sender<Result<u64, _>> = oneshot::channel().0;
        drivers.submit(1, PendingProposal::new(EntryKind::Command, payload, reply, drivers.now + SECOND));
        assert!(drivers.run(SECOND, |drivers| commit(drivers) == index));
    }

    // The first transaction has only the command that found the store idle.
    drivers.node_mut(1).next_work = 0;
    drivers.node_mut(1).apply_pace = 100 * MILLI;
    assert!(drivers.run(SECOND, |drivers| applied(drivers) > first));
    applied(&drivers) - first
}

/// The commit latency of each of many commands, one after another, of three nodes of which one may
/// be slower than the others.
fn latencies(slow_pace: Micros) -> Vec<Micros> {
    let (mut drivers, leader) = led();
    for node in 1..=3 {
        drivers.node_mut(node).pace = MILLI;
    }
    drivers.node_mut(leader % 3 + 1).pace = slow_pace;

    let mut times: Vec<Micros> = Vec::new();
    for nth in 0..400 {
        drivers.run(1 + nth * 37 % MILLI, |_| false);
        let start = drivers.now;
        let mut answer = drivers.propose(leader, "x");
        let done = drivers.run(SECOND, |_| answer.try_recv().is_ok());
        assert!(done, "command {nth} is not committed within a second");
        times.push(drivers.now - start);
    }

    assert_eq!(drivers.leader(), Some(leader));
    times.sort_unstable();
    times
}

#[test]
fn one_slow_peer_costs_the_others_little() {
    let (healthy, slow) = (latencies(MILLI), latencies(100 * MILLI));
    for share in [50, 90, 99] {
        let at = healthy.len() * share / 100;
        let (healthy, slow) = (healthy[at], slow[at]);
        eprintln!("{share} % within {healthy} us, with a slow peer {slow} us");
        assert!(slow * 10 <= healthy * 12, "{share} %: {slow} us instead of {healthy} us");
    }
}
