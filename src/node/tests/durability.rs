//! Nothing leaves before the sync that it waits for: the disks of these nodes sync when told to.

use std::assert_matches;

use tokio::sync::oneshot;

use super::drivers::{Answer, Drivers, Journal, arrival, led, with_leader};
use super::quarantine::restart;
use crate::config::limits;
use crate::core::{AppendStatus, Heartbeat, Message, ReadIndexReply};
use crate::entry::EntryBatch;
use crate::error::{ProposeError, ReadError};
use crate::node::inbox::ReadWaiter;
use crate::types::{Limit, LogIndex, NodeId};
use crate::wal::{LogOptions, MemoryDisk, SyncPolicy};

const SECOND: u64 = 1_000_000;

struct Stalled {
    drivers: Drivers,
    leader: NodeId,
    answer: Answer,
    before: LogIndex,
    syncs: u64,
}

/// A healthy cluster whose disks all stop syncing, if they ever do; then a proposal comes.
fn propose_while_disks_stall(sync: SyncPolicy) -> Stalled {
    let mut drivers = Drivers::new(3, sync);
    assert!(drivers.run(5 * SECOND, |drivers| {
        drivers.leader().is_some_and(|leader| drivers.node(leader).context.commit_index() >= 2)
    }));
    drivers.run(SECOND, |_| false);
    let leader = drivers.leader().expect("a leader");
    let before = drivers.node(leader).context.published().last.index;

    for node in 1..=3 {
        drivers.node_mut(node).disk_stalls = sync == SyncPolicy::Sync;
        drivers.node(node).sent.lock().expect("sent").clear();
    }
    let syncs = drivers.disks.iter().map(MemoryDisk::syncs).sum();
    let answer = drivers.propose(leader, "x");
    // Shorter than an election timeout, so that nothing but the proposal goes on.
    drivers.run(100_000, |_| false);

    Stalled { drivers, leader, answer, before, syncs }
}

impl Stalled {
    /// What the rule forbids: a promise before any sync.
    fn promised_early(&mut self) -> bool {
        let syncs: u64 = self.drivers.disks.iter().map(MemoryDisk::syncs).sum();
        let acked = (1..=3).any(|node| acks_beyond(&self.drivers, node, self.before));
        syncs == self.syncs && (acked || self.answer.try_recv().is_ok())
    }
}

fn acks_beyond(drivers: &Drivers, node: NodeId, index: LogIndex) -> bool {
    drivers.node(node).sent.lock().expect("sent").iter().any(|(_, message)| {
        matches!(message, Message::AppendAck(ack)
            if ack.status == AppendStatus::Matched && ack.match_index > index)
    })
}

#[test]
fn no_ack_and_no_answer_before_the_sync() {
    let mut stalled = propose_while_disks_stall(SyncPolicy::Sync);
    assert!(!stalled.promised_early());
    let Stalled { mut drivers, leader, mut answer, before, .. } = stalled;
    let followers = (1..=3).filter(|node| *node != leader);
    for node in followers {
        assert_eq!(drivers.node(node).context.published().last.index, before + 1, "it has the entry");
        // A majority without the leader's own disk is enough.
        drivers.node_mut(node).disk_stalls = false;
    }
    let mut outcome = None;
    drivers.run(SECOND, |_| {
        outcome = outcome.take().or_else(|| answer.try_recv().ok());
        outcome.is_some()
    });
    assert_eq!(outcome, Some(Ok(1)));
}

/// This is the negative control: without the sync, the same check fails.
#[test]
fn an_ack_without_a_sync_is_detected() {
    assert!(propose_while_disks_stall(SyncPolicy::UnsafeNoSync).promised_early());
}

/// The leader is so far away that its answer takes longer than it takes to ask again.
#[test]
fn a_late_answer_to_a_read_counts() {
    let (mut drivers, leader) = led();
    let (from, node) = (drivers.node(leader).context.me, leader % 3 + 1);
    let term = drivers.node(leader).context.published().term;

    // What it says goes nowhere, and what it hears comes from here.
    drivers.hub.isolate(node, true);
    drivers.node(node).sent.lock().expect("sent").clear();
    let hears = |drivers: &mut Drivers, message| {
        let event = arrival(from, message, EntryBatch::default());
        drivers.node(node).context.inbox.enqueue(|queues| queues.network.push(event));
        drivers.run(25_000, |_| false);
    };

    let (reply, mut answer) = oneshot::channel();
    let deadline = drivers.now + 5 * SECOND;
    drivers.node(node).context.inbox.enqueue(|queues| queues.reads.push(ReadWaiter { reply, deadline }));
    for seq in 0..16 {
        let heartbeat =
            Heartbeat { term, epoch: 1, seq, commit: 0, sent_at: 0, read_id: 0, digest_index: 0, digest: 0 };
        hears(&mut drivers, Message::Heartbeat(heartbeat));
    }

    let asked = |(_, message): &(NodeId, Message)| match message {
        Message::ReadIndex(ask) => Some(ask.id),
        _ => None,
    };
    let sent = drivers.node(node).sent.lock().expect("sent").clone();
    let asked: Vec<_> = sent.iter().filter_map(asked).collect();
    assert_eq!(asked.len(), 3, "again after two heartbeats without an answer");

    let (id, index) = (asked[0], Some(1));
    hears(&mut drivers, Message::ReadIndexReply(ReadIndexReply { term, id, index }));
    assert_eq!(answer.try_recv(), Ok(Ok(1)));
}

/// There is no leader for long, and the driver takes new readers out of its inbox again and again.
#[test]
fn waiting_reads_are_limited() {
    const AT_ONCE: usize = 1 << 10;
    let mut drivers = Drivers::new(3, SyncPolicy::Sync);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
    (1..=3).for_each(|node| drivers.hub.isolate(node, true));
    assert!(drivers.run(5 * SECOND, |drivers| { drivers.node(1).context.published().leader.is_none() }));

    let deadline = drivers.now + 60 * SECOND;
    let mut answers = Vec::new();
    for _ in 0..=limits::MAX_SUBMITTED / AT_ONCE {
        let inbox = &drivers.node(1).context.inbox;
        for _ in 0..AT_ONCE {
            let (reply, answer) = oneshot::channel();
            inbox.enqueue(|queues| queues.reads.push(ReadWaiter { reply, deadline }));
            answers.push(answer);
        }
        drivers.run(1_000, |_| false);
    }

    let refused: Vec<_> = answers.iter_mut().filter_map(|answer| answer.try_recv().ok()).collect();
    assert_eq!(refused.len(), AT_ONCE);
    let full = |answer: &_| matches!(answer, Err(ReadError::Overloaded { .. }));
    assert!(refused.iter().all(full));
}

/// A newer leader may have replaced the acknowledged entries, and the old leader would still count them.
#[test]
fn promises_of_an_older_term_are_void() {
    let Stalled { mut drivers, leader, .. } = propose_while_disks_stall(SyncPolicy::Sync);
    let (node, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let term = drivers.node(leader).context.published().term + 1;
    let heartbeat = Heartbeat { term, epoch: 1, seq: 0, commit: 0, sent_at: 0, read_id: 0, digest_index: 0, digest: 0 };
    let event = arrival(drivers.node(other).context.me, Message::Heartbeat(heartbeat), EntryBatch::default());
    drivers.node(node).context.inbox.enqueue(|queues| queues.network.push(event));
    let follows = |drivers: &Drivers| drivers.node(node).context.published().term == term;
    assert!(drivers.run(1_000, follows));
    drivers.node(node).sent.lock().expect("sent").clear();
    drivers.node_mut(node).disk_stalls = false;
    drivers.run(20_000, |_| false);
    let sent = drivers.node(node).sent.lock().expect("sent").clone();
    assert!(!sent.is_empty(), "its disk is back");
    let old: Vec<_> = sent.iter().filter(|(_, message)| message.term() < term).collect();
    assert!(old.is_empty(), "{old:?}");
}

#[test]
fn no_vote_leaves_before_it_is_durable() {
    let (mut drivers, leader) = led();
    drivers.hub.isolate(leader, true);
    let others: Vec<NodeId> = (1..=3).filter(|node| *node != leader).collect();
    for node in &others {
        drivers.node_mut(*node).disk_stalls = true;
        drivers.node(*node).sent.lock().expect("sent").clear();
    }

    drivers.run(3 * SECOND, |_| false);
    let votes = |drivers: &Drivers| {
        let of = |node: &NodeId| {
            let sent = drivers.node(*node).sent.lock().expect("sent").clone();
            sent.into_iter().filter(|(_, message)| {
                matches!(message, Message::Vote(_)) || matches!(message, Message::VoteReply(reply) if reply.granted)
            })
        };
        others.iter().flat_map(of).count()
    };
    assert_eq!(votes(&drivers), 0, "a term or vote was told before it was durable");
    assert!(drivers.leader().is_none_or(|who| who == leader));

    others.iter().for_each(|node| drivers.node_mut(*node).disk_stalls = false);
    assert!(drivers.run(3 * SECOND, |drivers| { drivers.leader().is_some_and(|who| who != leader) }));
    assert!(votes(&drivers) > 0);
}

/// Three nodes, one leads, and its disk stops answering.
fn leader_with_a_stalled_disk() -> (Drivers, NodeId) {
    let (mut drivers, leader) = led();
    drivers.node_mut(leader).disk_stalls = true;
    (drivers, leader)
}

#[test]
fn a_short_disk_stall_does_not_interrupt_a_leader() {
    let (mut drivers, leader) = leader_with_a_stalled_disk();
    let term = drivers.node(leader).context.published().term;
    let mut answer = drivers.propose(leader, "x");
    let mut outcome = None;
    drivers.run(SECOND / 4, |_| {
        outcome = outcome.take().or_else(|| answer.try_recv().ok());
        false
    });
    drivers.node_mut(leader).disk_stalls = false;
    drivers.run(SECOND, |_| false);
    assert_eq!(outcome, Some(Ok(1)), "the majority's disks are enough");
    assert_eq!(drivers.leader(), Some(leader));
    assert_eq!(drivers.node(leader).context.published().term, term, "no heartbeat was missed");
}

#[test]
fn a_leader_whose_disk_stalls_for_an_election_timeout_leads_no_more() {
    let (mut drivers, leader) = leader_with_a_stalled_disk();
    let mut answer = drivers.propose(leader, "x");
    let another = |drivers: &Drivers| drivers.leader().is_some_and(|who| who != leader);
    assert!(drivers.run(2 * SECOND, another), "the others go on");
    assert_eq!(answer.try_recv().expect("answered"), Ok(1));
    let successor = drivers.leader().expect("a leader");
    drivers.propose(successor, "y");
    drivers.run(3 * SECOND, |_| false);
    assert_eq!(drivers.leader(), Some(successor), "it does not come back");
    drivers.node_mut(leader).disk_stalls = false;
    drivers.run(SECOND, |_| false);
    let applied = |node: NodeId| drivers.node(node).context.applied_index();
    assert_eq!(applied(leader), applied(successor), "but it follows");
}

/// A sole voter keeps leading while its disk stalls.
#[test]
fn a_cluster_of_one_waits_for_its_disk() {
    let mut drivers = Drivers::new(1, SyncPolicy::Sync);
    assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
    drivers.run(SECOND, |_| false);
    let term = drivers.node(1).context.published().term;
    drivers.node_mut(1).disk_stalls = true;
    let mut answer = drivers.propose(1, "x");
    drivers.run(2 * SECOND, |_| false);
    assert!(answer.try_recv().is_err(), "it waits");
    drivers.node_mut(1).disk_stalls = false;
    drivers.run(SECOND, |_| false);
    assert_eq!(answer.try_recv().expect("answered"), Ok(1));
    assert_eq!(drivers.node(1).context.published().term, term);
}

/// For tests that fill a budget, after which a snapshot would take most of their time.
fn led_without_snapshots() -> (Drivers, NodeId) {
    let options = LogOptions { segment_bytes: 8 << 20, sync: SyncPolicy::Sync, ..LogOptions::default() };
    with_leader(Drivers::of(Journal::default, 3, options, |snapshots| {
        snapshots.every_bytes = 128 << 20;
    }))
}

#[test]
fn uncommitted_bytes_are_limited() {
    const MIB: usize = 1 << 20;
    let (mut drivers, leader) = led_without_snapshots();
    for node in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(node).disk_stalls = true;
    }

    let large = "x".repeat(MIB);
    let mut answers = Vec::new();
    for _ in 0..80 {
        answers.push(drivers.propose(leader, &large));
        drivers.run(5_000, |_| false);
    }

    let refused = answers.iter_mut().filter_map(|answer| answer.try_recv().ok()).inspect(|outcome| {
        assert_matches!(outcome, Err(ProposeError::Overloaded { .. }));
    });
    let refused = refused.count();
    let budget = limits::MAX_UNCOMMITTED / MIB;
    assert!(refused >= 80 - budget, "{refused} of 80 were refused");
    assert!(refused < 80 - budget / 2, "up to the budget, proposals are taken");
}

#[test]
fn proposals_that_wait_for_a_segment_are_refused_only_beyond_the_budget() {
    for (mebibytes, all_succeed) in [(60, true), (70, false)] {
        let (mut drivers, leader) = led_without_snapshots();
        for node in 1..=3 {
            drivers.node_mut(node).disk_stalls = node != leader;
        }

        let large = "x".repeat(1 << 20);
        let mut answers = Vec::new();
        for nth in 0..mebibytes {
            drivers.node_mut(leader).room_stalls = nth > 34;
            answers.push(drivers.propose(leader, &large));
            drivers.run(1_000, |_| false);
        }

        for node in 1..=3 {
            let node = drivers.node_mut(node);
            (node.disk_stalls, node.room_stalls) = (false, false);
        }
        drivers.run(3 * SECOND, |_| false);

        let outcomes = answers.iter_mut().map(|answer| answer.try_recv().expect("answered"));
        let errors = Vec::from_iter(outcomes.filter_map(Result::err));
        assert_eq!(errors.is_empty(), all_succeed, "{errors:?}");
        assert!(errors.iter().all(|error| *error == Limit::Uncommitted.reached()), "{errors:?}");
    }
}

/// A refusal names the stalled disk, and not the budget or deadline that runs out because of it.
#[test]
fn refusals_name_a_disk_that_does_not_answer() {
    for room_stalls in [false, true] {
        let mut drivers = Drivers::new(1, SyncPolicy::Sync);
        assert!(drivers.run(5 * SECOND, |drivers| drivers.leader().is_some()));
        drivers.run(SECOND, |_| false);
        (drivers.node_mut(1).disk_stalls, drivers.node_mut(1).room_stalls) = (true, room_stalls);
        drop(drivers.propose(1, "x"));
        drivers.run(SECOND, |_| false);

        let large = "x".repeat(1 << 20);
        let mut answers: Vec<Answer> = (0..80).map(|_| drivers.propose(1, &large)).collect();
        drivers.run(6 * SECOND, |_| false);

        let outcomes = answers.iter_mut().map(|answer| answer.try_recv());
        let mut refused = 0;
        for outcome in outcomes.map(|outcome| outcome.expect("its time is over")) {
            match outcome {
                Err(ProposeError::Unknown { .. }) => {}
                Err(ProposeError::Overloaded { limit: Limit::StalledDisk, .. }) => refused += 1,
                other => panic!("{other:?}"),
            }
        }
        assert!((1..80).contains(&refused), "{refused}, {room_stalls}");
    }
}

/// A proposal keeps its deadline while it waits for prepared room in the log.
#[test]
fn a_proposal_without_room_expires_and_is_not_applied() {
    let (mut drivers, leader) = led();
    drivers.node_mut(leader).room_stalls = true;
    let large = "x".repeat(1 << 20);

    // The proposals' deadline comes before the leader takes its disk to hang.
    let propose = |_| {
        let (reply, answer) = oneshot::channel();
        drivers.propose_with(leader, &large, reply, SECOND);
        answer
    };
    let mut answers: Vec<Answer> = (0..24).map(propose).collect();
    drivers.run(2 * SECOND, |_| false);

    let outcomes: Vec<_> = answers.iter_mut().map(|answer| answer.try_recv()).collect();
    let applied = outcomes.iter().filter(|outcome| matches!(outcome, Ok(Ok(_)))).count();
    let late = outcomes.iter().filter(|outcome| **outcome == Ok(Err(ProposeError::Deadline)));
    assert_eq!(applied + late.count(), 24, "{outcomes:?}");
    assert!((1..24).contains(&applied), "{applied} found room");
    assert_eq!(drivers.applied(leader).len(), applied, "nothing else was applied");
}

/// The driver wakes at a proposal's deadline, so that it answers before the caller's own timer ends the call.
#[test]
fn an_expired_proposal_is_answered_before_the_next_heartbeat() {
    let (mut drivers, leader) = led();
    // Some find no room in the log; those that did are not committed.
    drivers.node_mut(leader).room_stalls = true;
    for node in 1..=3 {
        drivers.node_mut(node).disk_stalls = true;
    }

    let large = "x".repeat(1 << 20);
    let (mut appended, mut waited) = (0, 0);
    for nth in 0..24 {
        let (reply, mut answer) = oneshot::channel::<Result<usize, _>>();
        // Heartbeats are 50 ms apart.
        let timeout = 1_000 + 700 * nth;
        drivers.propose_with(leader, &large, reply, timeout);
        drivers.run(timeout - 500, |_| false);
        assert!(answer.try_recv().is_err(), "{nth}: its time is not over");
        drivers.run(1_000, |_| false);
        let outcome = answer.try_recv().expect("its time is over");
        match outcome {
            Err(ProposeError::Unknown { .. }) => appended += 1,
            Err(ProposeError::Deadline) => waited += 1,
            other => panic!("{nth}: {other:?}"),
        }
    }

    assert!(appended > 0 && waited > 0, "{appended} and {waited}");
}

/// Peers learn only a durable update counter of META, or they would refuse the node as rolled back after a crash.
#[test]
fn the_first_configuration_is_announced_once_durable() {
    let mut drivers = Drivers::new(1, SyncPolicy::Sync);
    drivers.node_mut(1).disk_stalls = true;
    drivers.run(SECOND, |_| false);
    assert_eq!(drivers.node(1).context.published().last.index, 1, "entry 1 is in the log");
    let members = |drivers: &Drivers| {
        let told = drivers.node(1).told.lock().expect("told");
        told.iter().filter(|facts| !facts.blank).count()
    };
    assert_eq!(members(&drivers), 0, "the update counter of META could be taken back by a crash");
    drivers.node_mut(1).disk_stalls = false;
    assert!(drivers.run(SECOND, |drivers| members(drivers) > 0));
    restart(&mut drivers, &[1]);
    let facts = drivers.node(1).told.lock().expect("told").pop().expect("facts");
    assert_eq!(facts.meta_seq, drivers.node(1).driver.log().meta_seq());
}
