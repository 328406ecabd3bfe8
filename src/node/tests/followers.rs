//! How soon a follower applies what is committed and answers what it forwarded, and how many messages that takes.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::drivers::{Drivers, Journal, led, with_leader};
use crate::config::limits::{MAX_ENTRY, MAX_FRAME_BODY};
use crate::core::{AppendEntries, Change, Message};
use crate::entry::EntryBatch;
use crate::error::{Certainty, ChangeError};
use crate::network::{Held, NetworkEvent};
use crate::node::proposal::envelope::encode;
use crate::node::proposal::forwarded_change;
use crate::node::proposal::pending::PendingProposal;
use crate::state_machine::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};
use crate::types::{EntryKind, LogId, Micros, NodeId};
use crate::wal::LogOptions;

/// Runs until just after a regular heartbeat, and forgets what the leader has sent.
fn after_a_heartbeat(drivers: &mut Drivers, leader: NodeId) {
    drivers.node(leader).sent.lock().expect("sent").clear();
    assert!(drivers.run(1_000_000, |drivers| heartbeats(drivers, leader) > 0));
    drivers.run(1, |_| false);
    drivers.node(leader).sent.lock().expect("sent").clear();
}

fn heartbeats(drivers: &Drivers, leader: NodeId) -> usize {
    let sent = drivers.node(leader).sent.lock().expect("sent");
    let is_heartbeat = |(_, message): &&(NodeId, Message)| matches!(message, Message::Heartbeat(_));
    sent.iter().filter(is_heartbeat).count()
}

const MILLISECOND: Micros = 1_000;

#[test]
fn followers_apply_a_commit_within_a_millisecond_by_one_heartbeat_each() {
    let (mut drivers, leader) = led();
    after_a_heartbeat(&mut drivers, leader);
    let mut answer = drivers.propose(leader, "one");
    assert_eq!(drivers.settle(&mut answer), Ok(1));
    let everywhere = |drivers: &Drivers| (1..=3).all(|node| drivers.applied(node) == ["one"]);
    assert!(drivers.run(MILLISECOND, everywhere));
    drivers.run(20 * MILLISECOND, |_| false);
    assert_eq!(heartbeats(&drivers, leader), 2);
}

#[test]
fn a_follower_that_acknowledges_after_the_commit_hears_of_it_too() {
    let (mut drivers, leader) = led();
    after_a_heartbeat(&mut drivers, leader);
    let slow = leader % 3 + 1;
    drivers.node_mut(slow).disk_stalls = true;
    let mut answer = drivers.propose(leader, "one");
    assert_eq!(drivers.settle(&mut answer), Ok(1));
    drivers.run(5 * MILLISECOND, |_| false);
    drivers.node_mut(slow).disk_stalls = false;
    assert!(drivers.run(MILLISECOND, |drivers| drivers.applied(slow) == ["one"]));
}

#[test]
fn appends_carry_the_commit_index_while_commands_follow_each_other() {
    let (mut drivers, leader) = led();
    after_a_heartbeat(&mut drivers, leader);
    for count in 1..=50 {
        let mut answer = drivers.propose(leader, "next");
        assert_eq!(drivers.settle(&mut answer), Ok(count));
        drivers.run(MILLISECOND / 5, |_| false);
        assert_eq!(drivers.applied(leader % 3 + 1).len(), count - 1);
    }
    assert_eq!(heartbeats(&drivers, leader), 0);
}

#[test]
fn a_follower_has_applied_what_it_answers_and_waits_for_no_timer() {
    let (mut drivers, leader) = led();
    after_a_heartbeat(&mut drivers, leader);
    let (follower, begun) = (leader % 3 + 1, drivers.now);
    for count in 1..=50 {
        let mut answer = drivers.ask(follower, "next");
        assert_eq!(drivers.settle(&mut answer), Ok(count));
        assert_eq!(drivers.applied(follower).len(), count);
    }
    assert_eq!((drivers.now - begun, heartbeats(&drivers, leader)), (0, 0));
}

#[test]
fn a_follower_that_lags_says_applied_at_the_deadline_unless_the_call_need_not_wait() {
    let (mut drivers, leader) = led();
    let follower = leader % 3 + 1;
    drivers.node_mut(follower).next_work = Micros::MAX;
    let ask = |drivers: &mut Drivers, awaits_local_apply| {
        let (reply, mut answer) = oneshot::channel::<Result<usize, _>>();
        let payload = encode::<Journal>(None, &"one".to_owned()).expect("a command");
        let mut proposal = drivers.proposal(EntryKind::Command, payload, reply);
        (proposal.forward, proposal.awaits_local_apply) = (true, awaits_local_apply);
        let begun = drivers.now;
        drivers.submit(follower, proposal);
        let answer = drivers.settle(&mut answer);
        (answer.map_err(|error| error.certainty()), drivers.now - begun)
    };
    assert_eq!(ask(&mut drivers, false), (Ok(1), 0));
    assert_eq!(ask(&mut drivers, true), (Err(Certainty::Applied), 5_000_000));
}

#[test]
fn thousands_of_forwarded_commands_share_an_append_and_one_turn_answers_them() {
    let (mut drivers, leader) = led();
    after_a_heartbeat(&mut drivers, leader);
    let follower = leader % 3 + 1;
    drivers.node_mut(leader).next_work = Micros::MAX;
    let mut answers: Vec<_> = (0..3000).map(|_| drivers.ask(follower, "many")).collect();
    drivers.run(5 * MILLISECOND, |_| false);

    let sent = drivers.node(leader).sent.lock().expect("sent").clone();
    let counts = sent.iter().filter_map(|(to, message)| match message {
        Message::Append(append) if *to == follower => Some(append.count),
        _ => None,
    });
    assert_eq!(counts.collect::<Vec<_>>(), [3000]);

    while drivers.node_mut(leader).work() {}
    let inbox = &drivers.node(leader).context.inbox;
    assert_eq!(inbox.enqueue(|queues| queues.peer_answers.len()), 3000);
    for (count, answer) in (1..).zip(&mut answers) {
        assert_eq!(drivers.settle(answer), Ok(count));
    }
}

#[test]
fn a_leader_takes_no_forwarded_change_from_a_node_that_is_no_voter() {
    let (mut drivers, leader) = led();
    let before = drivers.node(leader).context.published().configured;
    let query = forwarded_change::encode(None, &[Change::Remove(leader % 3 + 1)]);
    let mut answer = drivers.hand_in(leader, EntryKind::System, query);
    let result = forwarded_change::result(drivers.settle(&mut answer));
    assert_eq!(result, Err(ChangeError::NotLeader));
    assert_eq!(drivers.node(leader).context.published().configured, before);
}

/// Responds with as many bytes as the command says. Its codec reads no bytes as a valid response.
struct Filler;

impl StateMachine for Filler {
    type Command = usize;
    type Response = Vec<u8>;
    type View = ();

    fn encode(len: &usize, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend(len.to_le_bytes());
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<usize, CommandError> {
        Ok(usize::from_le_bytes(payload.try_into().expect("a length")))
    }

    fn apply(&mut self, _: &ApplyContext, len: usize) -> Vec<u8> {
        vec![7; len]
    }

    fn encode_response(response: &Vec<u8>) -> Option<Vec<u8>> {
        Some(response.clone())
    }

    fn decode_response(bytes: &[u8]) -> Option<Vec<u8>> {
        Some(bytes.to_vec())
    }

    fn view(&self) -> Arc<()> {
        Arc::new(())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(Journal::default())
    }

    fn restore(&mut self, _: &mut dyn std::io::Read) -> Result<(), RestoreError> {
        Ok(())
    }

    fn digest(&self) -> u128 {
        0
    }
}

#[test]
fn a_forwarded_response_arrives_whatever_its_size() {
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut drivers = Drivers::of(|| Filler, 3, options, |_| ());
    drivers.run(3_000_000, |_| false);
    let follower = drivers.leader().expect("a leader") % 3 + 1;

    for awaits_local_apply in [true, false] {
        for len in [0, 1, MAX_FRAME_BODY, MAX_FRAME_BODY + 1] {
            let (reply, mut answer) = oneshot::channel::<Result<Vec<u8>, _>>();
            let payload = encode::<Filler>(None, &len).expect("a command");
            let deadline = drivers.now + 1_000_000;
            let mut proposal = PendingProposal::new(EntryKind::Command, payload, reply, deadline);
            (proposal.forward, proposal.awaits_local_apply) = (true, awaits_local_apply);
            drivers.submit(follower, proposal);
            drivers.run(MILLISECOND, |_| false);

            let response = answer.try_recv().expect("it is answered");
            assert_eq!(response.map(|bytes| bytes.len()), Ok(len));
        }
    }
}

/// The entries that the leader has sent to a follower since its record was cleared.
fn entries_sent(drivers: &Drivers, leader: NodeId, follower: NodeId) -> u32 {
    let sent = drivers.node(leader).sent.lock().expect("sent");
    let count = |(to, message): &(NodeId, Message)| match message {
        Message::Append(append) if *to == follower => append.count,
        _ => 0,
    };
    sent.iter().map(count).sum()
}

#[test]
fn a_follower_with_a_slow_disk_is_sent_each_entry_once() {
    for commands_per_sync in [7, 20, 100] {
        let (mut drivers, leader) = led();
        after_a_heartbeat(&mut drivers, leader);
        let slow = leader % 3 + 1;
        for count in 1..=200 {
            drivers.node_mut(slow).disk_stalls = !usize::is_multiple_of(count, commands_per_sync);
            let mut answer = drivers.propose(leader, "next");
            assert_eq!(drivers.settle(&mut answer), Ok(count));
            drivers.node_mut(slow).disk_stalls = true;
            drivers.run(50 * MILLISECOND, |_| false);
        }
        drivers.node_mut(slow).disk_stalls = false;
        assert!(drivers.run(1_000_000, |drivers| drivers.applied(slow).len() == 200));
        assert_eq!(entries_sent(&drivers, leader, slow), 200);
    }
}

/// An earlier release goes on sending after a timeout, which the appends here stand for.
#[test]
fn a_follower_keeps_a_bounded_part_of_the_log_while_its_disk_hangs() {
    let options = LogOptions { segment_bytes: 32 << 20, ..LogOptions::default() };
    let (mut drivers, leader) = with_leader(Drivers::with_options(3, options));
    let (hanging, command) = (leader % 3 + 1, "x".repeat(1_000_000));
    drivers.node_mut(hanging).disk_stalls = true;
    for count in 1..=12 {
        let mut answer = drivers.propose(leader, &command);
        assert_eq!(drivers.settle(&mut answer), Ok(count));
    }

    let waiting = |drivers: &Drivers| {
        let log = drivers.node(hanging).driver.log();
        log.last().index - log.durable()
    };
    drivers.run(1_000_000, |_| false);
    assert!((4..=5).contains(&waiting(&drivers)), "one window");

    let (index, time) = (drivers.node(hanging).driver.log().last().index, drivers.now);
    let term = drivers.node(leader).driver.core().term();
    let from = drivers.node(leader).context.me;
    for index in index + 1..index + 7 {
        let prev = LogId::new(term, index - 1);
        let read = drivers.node(leader).driver.log().read(index, index, 1);
        let entries = EntryBatch::verify(read.expect("there").runs, prev, 1, MAX_ENTRY);
        let append = AppendEntries { term, epoch: 0, seq: 0, prev, commit: 0, sent_at: time, count: 1 };
        let event = NetworkEvent::Message {
            from,
            message: Message::Append(append),
            entries: entries.expect("whole"),
            chunk: Vec::new(),
            held: Held::default(),
        };
        drivers.node(hanging).context.inbox.deliver(&mut vec![event]);
        drivers.run(MILLISECOND, |_| false);
    }
    assert_eq!(waiting(&drivers), 8);

    drivers.node_mut(hanging).disk_stalls = false;
    assert!(drivers.run(1_000_000, |drivers| drivers.applied(hanging).len() == 12));
}
