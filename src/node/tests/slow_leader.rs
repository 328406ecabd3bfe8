//! A node finds out that it is slow, blames the right cause, and gives up the lead.

use tokio::sync::oneshot::{self, error::TryRecvError};

use super::drivers::Drivers;
use crate::core::{Change, SLOW_COOLDOWN};
use crate::node::inbox::Request;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::sim::{DiskLedger, DiskLedgerWorkload, Workload};
use crate::state_machine::OnDisk;
use crate::types::{EntryKind, Micros, NodeId};
use crate::wal::LogOptions;

const MILLI: Micros = 1000;
const SECOND: Micros = 1_000_000;

type Store = OnDisk<DiskLedger>;
type Cluster = Drivers<Store>;

/// Voters with stores, and their leader.
fn cluster(voters: usize, hand_over_when_slow: bool) -> (Cluster, NodeId) {
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut drivers = Drivers::of(|| DiskLedgerWorkload.machine(), voters, options, |_| ());
    for node in drivers.nodes.iter_mut().flatten() {
        node.driver.core_mut().settings_mut().hand_over_when_slow = hand_over_when_slow;
    }
    drivers.run(2 * SECOND, |_| false);
    let leader = drivers.leader().expect("a leader");
    (drivers, leader)
}

fn propose(drivers: &Cluster) {
    let payload = encode::<Store>(None, &0).expect("a command");
    let reply: oneshot::Sender<Result<u64, _>> = oneshot::channel().0;
    let proposal = PendingProposal::new(EntryKind::Command, payload, reply, drivers.now + SECOND);
    drivers.submit(drivers.leader().unwrap_or(1), proposal);
}

/// Troubles that last for the first 90 ms after a command.
#[derive(Clone, Copy, Debug)]
enum Trouble {
    Pause,
    Apply,
    Sync,
}

/// Proposes ten commands a second, each of which meets the trouble at these nodes.
fn load(drivers: &mut Cluster, seconds: u64, trouble: Trouble, nodes: &[NodeId]) {
    for _ in 0..10 * seconds {
        let end = drivers.now + 90 * MILLI;
        for node in nodes {
            let node = drivers.node_mut(*node);
            match trouble {
                Trouble::Pause => node.next_turn = end,
                Trouble::Apply => node.next_work = end,
                Trouble::Sync => node.disk_stalls = true,
            }
        }

        propose(drivers);
        drivers.run(90 * MILLI, |_| false);
        for node in nodes {
            drivers.node_mut(*node).disk_stalls = false;
        }
        drivers.run(10 * MILLI, |_| false);
    }
}

fn advice(drivers: &Cluster, node: NodeId) -> String {
    drivers.node(node).context.status().advice.unwrap_or_default()
}

fn term(drivers: &Cluster) -> u64 {
    drivers.node(1).context.published().term
}

fn prefer(drivers: &Cluster, node: NodeId) {
    let leader = drivers.node(drivers.leader().expect("a leader"));
    let members = leader.driver.core().configuration().expect("members");
    let mut member = members.member(node).expect("a member").clone();
    member.priority = 1;
    leader.context.inbox.request(Request::Change {
        expected: None,
        changes: vec![Change::Update(member)],
        reply: oneshot::channel().0,
    });
}

#[test]
fn by_default_a_slow_leader_names_the_cause_and_stays() {
    for (trouble, cause) in
        [(Trouble::Pause, "wakes late"), (Trouble::Apply, "its state machine"), (Trouble::Sync, "its disk")]
    {
        let (mut drivers, leader) = cluster(3, false);
        load(&mut drivers, 5, trouble, &[leader]);
        assert_eq!(advice(&drivers, leader), "", "it is too early");
        load(&mut drivers, 6, trouble, &[leader]);
        let text = advice(&drivers, leader);
        assert!(text.contains(cause), "{trouble:?}: {text}");
        assert!(text.contains("node.hand_over_when_slow"), "{text}");
        assert_eq!(advice(&drivers, leader % 3 + 1), "");
        drivers.run(18 * SECOND, |_| false);
        assert_eq!(advice(&drivers, leader), "", "it has recovered");
        assert_eq!(drivers.leader(), Some(leader));
    }
}

#[test]
fn with_the_setting_a_slow_leader_hands_over() {
    for (trouble, voters) in [(Trouble::Sync, 5), (Trouble::Pause, 3), (Trouble::Apply, 3)] {
        let (mut drivers, leader) = cluster(voters, true);
        let first = term(&drivers);
        load(&mut drivers, 12, trouble, &[leader]);
        assert_ne!(drivers.leader(), Some(leader), "{trouble:?}");
        assert_eq!(term(&drivers), first + 1);
    }
}

#[test]
fn a_leader_that_is_late_for_each_burst_of_commands_hands_over() {
    let (mut drivers, leader) = cluster(3, true);
    for _ in 0..9 {
        load(&mut drivers, 1, Trouble::Apply, &[leader]);
        drivers.run(3 * SECOND, |_| false);
    }
    assert_ne!(drivers.leader(), Some(leader));
}

#[test]
fn a_leader_among_equally_slow_nodes_stays() {
    for trouble in [Trouble::Pause, Trouble::Apply, Trouble::Sync] {
        let (mut drivers, _) = cluster(3, true);
        let first = term(&drivers);
        load(&mut drivers, 14, trouble, &[1, 2, 3]);
        assert_eq!(term(&drivers), first, "{trouble:?}");
    }
}

#[test]
fn a_slow_leader_without_commands_stays() {
    let (mut drivers, leader) = cluster(3, true);
    drivers.node_mut(leader).pace = 50 * MILLI;
    drivers.run(20 * SECOND, |_| false);
    assert!(advice(&drivers, leader).contains("wakes late"));
    assert_eq!(drivers.leader(), Some(leader));
}

#[test]
fn leadership_does_not_circle_if_leading_makes_every_node_slow() {
    let (mut drivers, _) = cluster(3, true);
    let first = term(&drivers);
    for _ in 0..60 {
        let leader = Vec::from_iter(drivers.leader());
        load(&mut drivers, 1, Trouble::Apply, &leader);
    }
    assert_eq!(term(&drivers), first + 3);
}

#[test]
fn a_priority_waits_until_its_node_may_hand_over_again() {
    let (mut drivers, preferred) = cluster(3, true);
    prefer(&drivers, preferred);
    load(&mut drivers, 12, Trouble::Pause, &[preferred]);
    let is_back = |drivers: &Cluster| drivers.leader() == Some(preferred);
    assert!(!drivers.run(20 * SECOND, is_back));
    drivers.now += SLOW_COOLDOWN;
    assert!(drivers.run(20 * SECOND, is_back));
}

#[test]
fn with_the_setting_only_a_request_brings_the_lead_back_to_a_slow_node() {
    for (trouble, setting) in [(Trouble::Pause, true), (Trouble::Apply, true), (Trouble::Apply, false)] {
        let (mut drivers, preferred) = cluster(3, setting);
        prefer(&drivers, preferred);
        load(&mut drivers, 3, trouble, &[preferred]);
        drivers.transfer(preferred, None);
        load(&mut drivers, 16, trouble, &[preferred]);
        let leader = drivers.leader().expect("a leader");
        assert_eq!(leader != preferred, setting, "{trouble:?}");
        drivers.transfer(leader, Some(preferred));
        load(&mut drivers, 3, trouble, &[preferred]);
        assert_eq!(drivers.leader(), Some(preferred));
    }
}

#[test]
fn a_pause_is_no_stall_of_the_disk_and_hides_none() {
    let (mut drivers, leader) = cluster(3, false);
    let follower = leader % 3 + 1;
    drivers.node_mut(follower).disk_stalls = true;
    propose(&drivers);
    drivers.run(MILLI, |_| false);
    let stalls = |drivers: &Cluster| drivers.node(follower).context.published().disk_stalls;
    drivers.node_mut(follower).next_turn = drivers.now + SECOND;
    assert!(!drivers.run(SECOND + 100 * MILLI, stalls));
    let disk_time = drivers.node(follower).driver.without_pauses(std::time::Duration::from_secs(1));
    assert!(disk_time.is_zero(), "{disk_time:?}");
    drivers.node_mut(follower).pace = 100 * MILLI;
    assert!(drivers.run(2 * SECOND, stalls));
}

#[test]
fn a_preferred_voter_that_imports_gets_the_lead_afterwards() {
    let (mut drivers, _, importer) = with_importer(true);
    drivers.node_mut(importer).next_work = 0;
    assert!(drivers.run(4 * SECOND, |drivers| drivers.leader() == Some(importer)));
}

#[test]
fn the_wait_for_an_import_ends_with_it() {
    let (mut drivers, leader, importer) = with_importer(false);
    let [mut importing, mut ready] = [importer, importer % 3 + 1].map(|node| {
        let (waiter, ended) = oneshot::channel();
        drivers.node(leader).context.inbox.request(Request::AwaitImport(Some(node), waiter));
        ended
    });
    drivers.run(MILLI, |_| false);
    assert_eq!(ready.try_recv(), Err(TryRecvError::Closed));
    drivers.run(2 * SECOND, |_| false);
    assert_eq!(importing.try_recv(), Err(TryRecvError::Empty));
    drivers.node_mut(importer).next_work = 0;
    drivers.run(SECOND, |_| false);
    assert_eq!(importing.try_recv(), Err(TryRecvError::Closed));
}

#[test]
fn a_transfer_to_an_importing_voter_succeeds_and_the_lead_moves_on() {
    let (mut drivers, leader, importer) = with_importer(false);
    let (reply, mut outcome) = oneshot::channel();
    let to = Some(importer);
    drivers.node(leader).context.inbox.request(Request::Transfer { to, reply });
    drivers.run(SECOND / 2, |_| false);
    assert_eq!(outcome.try_recv(), Ok(Ok(importer)));
    assert!(drivers.leader().is_some_and(|node| node != importer));
    drivers.node_mut(importer).next_work = 0;
}

/// A cluster, its leader, and a voter whose import stands still.
fn with_importer(is_preferred: bool) -> (Cluster, NodeId, NodeId) {
    let (mut drivers, leader) = cluster(3, false);
    let absent = leader % 3 + 1;
    drivers.hub.isolate(absent, true);
    if is_preferred {
        prefer(&drivers, absent);
    }

    load(&mut drivers, 1, Trouble::Apply, &[]);
    drivers.run(15 * SECOND, |_| false);
    let context = &drivers.node(leader).context;
    context.inbox.request(Request::Snapshot(context.applied_index()));
    drivers.run(SECOND, |_| false);

    drivers.node_mut(absent).next_work = Micros::MAX;
    drivers.hub.isolate(absent, false);
    let leads = |drivers: &Cluster| drivers.leader() == Some(absent);
    assert!(!drivers.run(10 * SECOND, leads));
    assert_eq!(drivers.node(absent).driver.snapshot_counters().installed, 1);

    (drivers, leader, absent)
}
