//! Nothing leaves before the sync that it waits for: the disks of these nodes sync when told to.

use tokio::sync::oneshot;

use super::drivers::{Answer, Drivers, arrival, led};
use super::quarantine::restart;
use crate::config::limits;
use crate::core::{AppendStatus, Heartbeat, Message, ReadIndexReply};
use crate::entry::EntryBatch;
use crate::error::{ProposeError, ReadError};
use crate::node::inbox::ReadWaiter;
use crate::types::{LogIndex, NodeId};
use crate::wal::{MemoryDisk, SyncPolicy};

const SECOND: u64 = 1_000_000;

struct Stalled {
    bed: Drivers,
    leader: NodeId,
    answer: Answer,
    before: LogIndex,
    syncs: u64,
}

/// A healthy cluster whose disks all stop syncing, if they ever do; then a proposal comes.
fn propose_while_disks_stall(sync: SyncPolicy) -> Stalled {
    let mut bed = Drivers::new(3, sync);
    assert!(bed.run(5 * SECOND, |bed| {
        bed.leader()
            .is_some_and(|leader| bed.node(leader).shared.commit_index() >= 2)
    }));
    bed.run(SECOND, |_| false);
    let leader = bed.leader().expect("a leader");
    let before = bed.node(leader).shared.published().last.index;
    for node in 1..=3 {
        bed.node_mut(node).disk_stalls = sync == SyncPolicy::Sync;
        bed.node(node).sent.lock().expect("sent").clear();
    }
    let syncs = bed.disks.iter().map(MemoryDisk::syncs).sum();
    let answer = bed.propose(leader, "x");
    // Shorter than an election timeout, so that nothing but the proposal goes on.
    bed.run(100_000, |_| false);
    Stalled {
        bed,
        leader,
        answer,
        before,
        syncs,
    }
}

impl Stalled {
    /// What the rule forbids: a promise before any sync.
    fn promised_early(&mut self) -> bool {
        let syncs: u64 = self.bed.disks.iter().map(MemoryDisk::syncs).sum();
        let acked = (1..=3).any(|node| acks_beyond(&self.bed, node, self.before));
        syncs == self.syncs && (acked || self.answer.try_recv().is_ok())
    }
}

fn acks_beyond(bed: &Drivers, node: NodeId, index: LogIndex) -> bool {
    bed.node(node)
        .sent
        .lock()
        .expect("sent")
        .iter()
        .any(|(_, message)| {
            matches!(message, Message::AppendAck(ack)
            if ack.status == AppendStatus::Matched && ack.match_index > index)
        })
}

#[test]
fn no_ack_and_no_answer_before_the_sync() {
    let mut stalled = propose_while_disks_stall(SyncPolicy::Sync);
    assert!(!stalled.promised_early());
    let Stalled {
        mut bed,
        leader,
        mut answer,
        before,
        ..
    } = stalled;
    let followers = (1..=3).filter(|node| *node != leader);
    for node in followers {
        assert_eq!(
            bed.node(node).shared.published().last.index,
            before + 1,
            "it has the entry"
        );
        // A majority without the leader's own disk is enough.
        bed.node_mut(node).disk_stalls = false;
    }
    let mut outcome = None;
    bed.run(SECOND, |_| {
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
    let (mut bed, leader) = led();
    let (from, node) = (bed.node(leader).shared.me, leader % 3 + 1);
    let term = bed.node(leader).shared.published().term;
    // What it says goes nowhere, and what it hears comes from here.
    bed.hub.isolate(node, true);
    bed.node(node).sent.lock().expect("sent").clear();
    let hears = |bed: &mut Drivers, message| {
        let event = arrival(from, message, EntryBatch::default());
        let inbox = &bed.node(node).shared.inbox;
        inbox.put(|queues| queues.network.push(event));
        bed.run(25_000, |_| false);
    };
    let (reply, mut answer) = oneshot::channel();
    let deadline = bed.now + 5 * SECOND;
    let inbox = &bed.node(node).shared.inbox;
    inbox.put(|queues| queues.reads.push(ReadWaiter { reply, deadline }));
    for seq in 0..16 {
        let heartbeat = Heartbeat {
            term,
            epoch: 1,
            seq,
            commit: 0,
            sent_at: 0,
            read_id: 0,
            digest_index: 0,
            digest: 0,
        };
        hears(&mut bed, Message::Heartbeat(heartbeat));
    }
    let asked = |(_, message): &(NodeId, Message)| match message {
        Message::ReadIndex(ask) => Some(ask.id),
        _ => None,
    };
    let sent = bed.node(node).sent.lock().expect("sent").clone();
    let asked: Vec<_> = sent.iter().filter_map(asked).collect();
    assert_eq!(
        asked.len(),
        3,
        "again after two heartbeats without an answer"
    );
    let (id, index) = (asked[0], Some(1));
    hears(
        &mut bed,
        Message::ReadIndexReply(ReadIndexReply { term, id, index }),
    );
    assert_eq!(answer.try_recv(), Ok(Ok(1)));
}

/// There is no leader for long, and the driver takes new readers out of its inbox again and again.
#[test]
fn waiting_reads_are_limited() {
    const AT_ONCE: usize = 1 << 10;
    let mut bed = Drivers::new(3, SyncPolicy::Sync);
    assert!(bed.run(5 * SECOND, |bed| bed.leader().is_some()));
    (1..=3).for_each(|node| bed.hub.isolate(node, true));
    assert!(bed.run(5 * SECOND, |bed| {
        bed.node(1).shared.published().leader.is_none()
    }));
    let deadline = bed.now + 60 * SECOND;
    let mut answers = Vec::new();
    for _ in 0..=limits::MAX_SUBMITTED / AT_ONCE {
        let inbox = &bed.node(1).shared.inbox;
        for _ in 0..AT_ONCE {
            let (reply, answer) = oneshot::channel();
            inbox.put(|queues| queues.reads.push(ReadWaiter { reply, deadline }));
            answers.push(answer);
        }
        bed.run(1_000, |_| false);
    }
    let refused = answers
        .iter_mut()
        .filter_map(|answer| answer.try_recv().ok());
    let refused: Vec<_> = refused.collect();
    assert_eq!(refused.len(), AT_ONCE);
    let full = |answer: &_| matches!(answer, Err(ReadError::Overloaded { .. }));
    assert!(refused.iter().all(full));
}

/// A newer leader may have replaced the acknowledged entries, and the old leader would still count them.
#[test]
fn promises_of_an_older_term_are_void() {
    let Stalled {
        mut bed, leader, ..
    } = propose_while_disks_stall(SyncPolicy::Sync);
    let (node, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let term = bed.node(leader).shared.published().term + 1;
    let heartbeat = Heartbeat {
        term,
        epoch: 1,
        seq: 0,
        commit: 0,
        sent_at: 0,
        read_id: 0,
        digest_index: 0,
        digest: 0,
    };
    let event = arrival(
        bed.node(other).shared.me,
        Message::Heartbeat(heartbeat),
        EntryBatch::default(),
    );
    let inbox = &bed.node(node).shared.inbox;
    inbox.put(|queues| queues.network.push(event));
    let follows = |bed: &Drivers| bed.node(node).shared.published().term == term;
    assert!(bed.run(1_000, follows));
    bed.node(node).sent.lock().expect("sent").clear();
    bed.node_mut(node).disk_stalls = false;
    bed.run(20_000, |_| false);
    let sent = bed.node(node).sent.lock().expect("sent").clone();
    assert!(!sent.is_empty(), "its disk is back");
    let old: Vec<_> = sent
        .iter()
        .filter(|(_, message)| message.term() < term)
        .collect();
    assert!(old.is_empty(), "{old:?}");
}

#[test]
fn no_vote_leaves_before_it_is_durable() {
    let (mut bed, leader) = led();
    bed.hub.isolate(leader, true);
    let others: Vec<NodeId> = (1..=3).filter(|node| *node != leader).collect();
    for node in &others {
        bed.node_mut(*node).disk_stalls = true;
        bed.node(*node).sent.lock().expect("sent").clear();
    }
    bed.run(3 * SECOND, |_| false);
    let votes = |bed: &Drivers| {
        let of = |node: &NodeId| {
            let sent = bed.node(*node).sent.lock().expect("sent").clone();
            sent.into_iter().filter(|(_, message)| {
                matches!(message, Message::Vote(_))
                    || matches!(message, Message::VoteReply(reply) if reply.granted)
            })
        };
        others.iter().flat_map(of).count()
    };
    assert_eq!(
        votes(&bed),
        0,
        "a term or vote was told before it was durable"
    );
    assert!(bed.leader().is_none_or(|who| who == leader));
    others
        .iter()
        .for_each(|node| bed.node_mut(*node).disk_stalls = false);
    assert!(bed.run(3 * SECOND, |bed| {
        bed.leader().is_some_and(|who| who != leader)
    }));
    assert!(votes(&bed) > 0);
}

/// Three nodes, one leads, and its disk stops answering.
fn leader_with_a_stalled_disk() -> (Drivers, NodeId) {
    let (mut bed, leader) = led();
    bed.node_mut(leader).disk_stalls = true;
    (bed, leader)
}

#[test]
fn a_short_disk_stall_does_not_interrupt_a_leader() {
    let (mut bed, leader) = leader_with_a_stalled_disk();
    let term = bed.node(leader).shared.published().term;
    let mut answer = bed.propose(leader, "x");
    let mut outcome = None;
    bed.run(SECOND / 4, |_| {
        outcome = outcome.take().or_else(|| answer.try_recv().ok());
        false
    });
    bed.node_mut(leader).disk_stalls = false;
    bed.run(SECOND, |_| false);
    assert_eq!(outcome, Some(Ok(1)), "the majority's disks are enough");
    assert_eq!(bed.leader(), Some(leader));
    assert_eq!(
        bed.node(leader).shared.published().term,
        term,
        "no heartbeat was missed"
    );
}

#[test]
fn a_leader_whose_disk_stalls_for_an_election_timeout_leads_no_more() {
    let (mut bed, leader) = leader_with_a_stalled_disk();
    let mut answer = bed.propose(leader, "x");
    let another = |bed: &Drivers| bed.leader().is_some_and(|who| who != leader);
    assert!(bed.run(2 * SECOND, another), "the others go on");
    assert_eq!(answer.try_recv().expect("answered"), Ok(1));
    let successor = bed.leader().expect("a leader");
    bed.propose(successor, "y");
    bed.run(3 * SECOND, |_| false);
    assert_eq!(bed.leader(), Some(successor), "it does not come back");
    bed.node_mut(leader).disk_stalls = false;
    bed.run(SECOND, |_| false);
    let applied = |node: NodeId| bed.node(node).shared.applied_index();
    assert_eq!(applied(leader), applied(successor), "but it follows");
}

/// A sole voter keeps leading while its disk stalls.
#[test]
fn a_cluster_of_one_waits_for_its_disk() {
    let mut bed = Drivers::new(1, SyncPolicy::Sync);
    assert!(bed.run(5 * SECOND, |bed| bed.leader().is_some()));
    bed.run(SECOND, |_| false);
    let term = bed.node(1).shared.published().term;
    bed.node_mut(1).disk_stalls = true;
    let mut answer = bed.propose(1, "x");
    bed.run(2 * SECOND, |_| false);
    assert!(answer.try_recv().is_err(), "it waits");
    bed.node_mut(1).disk_stalls = false;
    bed.run(SECOND, |_| false);
    assert_eq!(answer.try_recv().expect("answered"), Ok(1));
    assert_eq!(bed.node(1).shared.published().term, term);
}

#[test]
fn uncommitted_bytes_are_limited() {
    const MIB: usize = 1 << 20;
    let (mut bed, leader) = led();
    for node in (1..=3).filter(|node| *node != leader) {
        bed.node_mut(node).disk_stalls = true;
    }
    let large = "x".repeat(MIB);
    let mut answers = Vec::new();
    for _ in 0..80 {
        answers.push(bed.propose(leader, &large));
        bed.run(5_000, |_| false);
    }
    let refused = answers
        .iter_mut()
        .filter_map(|answer| answer.try_recv().ok());
    let refused = refused.inspect(|outcome| {
        assert!(
            matches!(outcome, Err(ProposeError::Overloaded { .. })),
            "{outcome:?}"
        );
    });
    let refused = refused.count();
    let budget = limits::MAX_UNCOMMITTED / MIB;
    assert!(refused >= 80 - budget, "{refused} of 80 were refused");
    assert!(
        refused < 80 - budget / 2,
        "up to the budget, proposals are taken"
    );
}

/// A refusal names the stalled disk, and not the budget or deadline that runs out because of it.
#[test]
fn refusals_name_a_disk_that_does_not_answer() {
    for room_stalls in [false, true] {
        let mut bed = Drivers::new(1, SyncPolicy::Sync);
        assert!(bed.run(5 * SECOND, |bed| bed.leader().is_some()));
        bed.run(SECOND, |_| false);
        (bed.node_mut(1).disk_stalls, bed.node_mut(1).room_stalls) = (true, room_stalls);
        drop(bed.propose(1, "x"));
        bed.run(SECOND, |_| false);
        let large = "x".repeat(1 << 20);
        let mut answers: Vec<Answer> = (0..80).map(|_| bed.propose(1, &large)).collect();
        bed.run(6 * SECOND, |_| false);
        let outcomes = answers.iter_mut().map(|answer| answer.try_recv());
        let mut refused = 0;
        for outcome in outcomes.map(|outcome| outcome.expect("its time is over")) {
            match outcome {
                Err(ProposeError::Unknown { .. }) => {}
                Err(ProposeError::Overloaded { budget, .. }) => {
                    assert!(budget.contains("stalled disk"), "{budget}");
                    refused += 1;
                }
                other => panic!("{other:?}"),
            }
        }
        assert!((1..80).contains(&refused), "{refused}, {room_stalls}");
    }
}

/// A proposal keeps its deadline while it waits for prepared room in the log.
#[test]
fn a_proposal_without_room_expires_and_is_not_applied() {
    let (mut bed, leader) = led();
    bed.node_mut(leader).room_stalls = true;
    let large = "x".repeat(1 << 20);
    // Their deadline comes before the leader takes its disk to hang.
    let propose = |_| {
        let (reply, answer) = oneshot::channel();
        bed.propose_with(leader, &large, reply, SECOND);
        answer
    };
    let mut answers: Vec<Answer> = (0..24).map(propose).collect();
    bed.run(2 * SECOND, |_| false);
    let outcomes: Vec<_> = answers.iter_mut().map(|answer| answer.try_recv()).collect();
    let applied = outcomes
        .iter()
        .filter(|outcome| matches!(outcome, Ok(Ok(_))))
        .count();
    let late = outcomes
        .iter()
        .filter(|outcome| **outcome == Ok(Err(ProposeError::Deadline)));
    assert_eq!(applied + late.count(), 24, "{outcomes:?}");
    assert!((1..24).contains(&applied), "{applied} found room");
    assert_eq!(
        bed.applied(leader).len(),
        applied,
        "nothing else was applied"
    );
}

/// The driver wakes at a proposal's deadline, so that it answers before the caller's own timer ends the call.
#[test]
fn an_expired_proposal_is_answered_before_the_next_heartbeat() {
    let (mut bed, leader) = led();
    // Some find no room in the log; those that did are not committed.
    bed.node_mut(leader).room_stalls = true;
    for node in 1..=3 {
        bed.node_mut(node).disk_stalls = true;
    }
    let large = "x".repeat(1 << 20);
    let (mut appended, mut waited) = (0, 0);
    for nth in 0..24 {
        let (reply, mut answer) = oneshot::channel();
        // Heartbeats are 50 ms apart.
        let timeout = 1_000 + 700 * nth;
        bed.propose_with(leader, &large, reply, timeout);
        bed.run(timeout - 500, |_| false);
        assert!(answer.try_recv().is_err(), "{nth}: its time is not over");
        bed.run(1_000, |_| false);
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
    let mut bed = Drivers::new(1, SyncPolicy::Sync);
    bed.node_mut(1).disk_stalls = true;
    bed.run(SECOND, |_| false);
    assert_eq!(
        bed.node(1).shared.published().last.index,
        1,
        "entry 1 is in the log"
    );
    let members = |bed: &Drivers| {
        let told = bed.node(1).told.lock().expect("told");
        told.iter().filter(|facts| !facts.blank).count()
    };
    assert_eq!(
        members(&bed),
        0,
        "the update counter of META could be taken back by a crash"
    );
    bed.node_mut(1).disk_stalls = false;
    assert!(bed.run(SECOND, |bed| members(bed) > 0));
    restart(&mut bed, &[1]);
    let facts = bed.node(1).told.lock().expect("told").pop().expect("facts");
    assert_eq!(facts.meta_seq, bed.node(1).driver.log().meta_seq());
}
