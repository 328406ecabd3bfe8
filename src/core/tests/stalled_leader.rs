//! A leader whose heartbeats arrive and whose entries do not.

use super::super::{AppendAck, AppendStatus, Event, Input, Message, RaftRole};
use super::support::cores::T_MAX;
use super::support::script::{Script, beat_reply, matched};
use crate::types::{LogId, Micros, NodeId};

/// Node 1 of three leads term 3; its log and both others' are equal.
fn leading() -> Script {
    let mut one = Script::leading();
    one.acked(2);
    one.acked(3);
    assert_eq!(one.core.commit(), 3);
    one
}

fn propose(one: &mut Script) {
    one.feed(Input::Propose { count: 1 });
    one.sync();
}

/// Runs for `long`. Every heartbeat is answered, and `answer` handles the appends.
fn go_on(one: &mut Script, long: Micros, answer: impl Fn(&mut Script)) {
    let end = one.now + long;
    while one.now < end && one.core.is_leader() {
        for node in [2, 3] {
            one.tell(node, Message::HeartbeatReply(beat_reply(node, 3, 7)));
        }
        one.time_out();
        one.settle();
        answer(one);
    }
}

fn busy(one: &mut Script, node: NodeId) {
    let append = *one.appends_to(node).last().expect("an append");
    let ack = AppendAck { status: AppendStatus::Busy, ..matched(node, append, 0) };
    one.tell(node, Message::AppendAck(ack));
}

#[test]
fn a_leader_that_heartbeats_and_cannot_replicate_steps_down() {
    let mut one = leading();
    let begun = one.now;
    propose(&mut one);
    go_on(&mut one, 9 * T_MAX, |_| ());
    assert!(one.core.is_leader(), "not at once");
    go_on(&mut one, 2 * T_MAX, |_| ());
    assert!(!one.core.is_leader() && one.now >= begun + 10 * T_MAX);
    let why = "no quorum answers what it replicates";
    assert!(one.events().contains(&Event::SteppedDown { term: 3, why }));
    // Others come first.
    let stepped_down = one.now;
    assert_eq!(one.core.deadline(), stepped_down + 2 * T_MAX);
    one.time_out();
    assert_eq!(one.core.role(), RaftRole::PreCandidate, "but it may again");
}

#[test]
fn one_follower_that_answers_is_enough() {
    let mut one = leading();
    propose(&mut one);
    go_on(&mut one, 30 * T_MAX, |one| busy(one, 2));
    assert!(one.core.is_leader());
    assert!(one.core.commit() < one.core.last().index);
}

/// A long transfer on a slow link is no failure to replicate.
#[test]
fn a_transport_that_makes_progress_keeps_the_leader() {
    let mut one = leading();
    propose(&mut one);
    go_on(&mut one, 30 * T_MAX, |one| {
        one.feed(Input::GetsThrough { node: 2, epoch: 7 });
    });
    assert!(one.core.is_leader());
    // Progress of another stream does not count.
    go_on(&mut one, 11 * T_MAX, |one| {
        one.feed(Input::GetsThrough { node: 2, epoch: 6 });
    });
    assert!(!one.core.is_leader());
}

#[test]
fn an_idle_leader_stays() {
    let mut one = leading();
    go_on(&mut one, 30 * T_MAX, |_| ());
    assert!(one.core.is_leader());
    // Silence counts from the first unanswered append.
    propose(&mut one);
    go_on(&mut one, 9 * T_MAX, |_| ());
    assert!(one.core.is_leader());
}

#[test]
fn a_leader_whose_disk_stalls_waits_until_the_others_can_do_without_it() {
    let mut one = leading();
    one.feed(Input::Propose { count: 1 });
    one.settle();
    one.feed(Input::DiskStalls(true));

    for node in [2, 3] {
        go_on(&mut one, T_MAX / 2, |_| ());
        assert!(!one.core.is_transferring(), "before node {node} has the entry");
        let append = *one.appends_to(node).last().expect("an append");
        one.tell(node, Message::AppendAck(matched(node, append, 4)));
    }

    go_on(&mut one, T_MAX, |_| ());
    let stays = one.core.is_leader() && !one.core.is_transferring();
    assert!(stays, "their disks were not much faster");

    go_on(&mut one, 4 * T_MAX, |_| ());
    let why = "its disk has not answered for an election timeout";
    assert_eq!(one.events().last(), Some(&Event::SteppedDown { term: 3, why }));
}

#[test]
fn a_disk_that_has_not_been_timed_yet_does_not_count_as_fast() {
    let mut one = leading();
    one.feed(Input::Propose { count: 2 });
    one.settle();
    go_on(&mut one, T_MAX, |_| ());
    // The entry that is being timed is the second one.
    for node in [2, 3] {
        let append = *one.appends_to(node).last().expect("an append");
        one.tell(node, Message::AppendAck(matched(node, append, 4)));
    }
    one.settle();
    assert_eq!((one.core.durable(), one.core.commit()), (3, 4));
    one.feed(Input::DiskStalls(true));
    assert!(one.core.is_leader() && !one.core.is_transferring());
}

#[test]
fn a_leader_whose_disk_is_only_slower_than_the_others_stays() {
    let mut one = leading();
    one.feed(Input::Propose { count: 1 });
    one.settle();
    one.acked(2);
    one.acked(3);
    go_on(&mut one, T_MAX, |_| ());
    assert!(one.core.is_leader() && one.core.durable() < one.core.commit());
}

/// An acknowledgement would wait for the disk, and the leader would take that for silence.
#[test]
fn a_follower_whose_disk_stalls_says_that_it_is_busy() {
    let mut two = Script::new(2, 3, &[1, 2], 2);
    two.append(1, 3, LogId::new(2, 2), &[3], 2);
    let (ack, after) = two.last_ack();
    assert_eq!(ack.status, AppendStatus::Matched);
    let write = after.expect("it waits for the write");

    two.feed(Input::DiskStalls(true));
    for (prev, terms) in [(LogId::new(2, 2), &[3][..]), (LogId::new(3, 3), &[])] {
        two.append(1, 3, prev, terms, 2);
        let (ack, after) = two.last_ack();
        assert_eq!((ack.status, ack.match_index), (AppendStatus::Busy, 0));
        assert!(after.is_none_or(|after| after < write), "{after:?}");
    }

    two.append(1, 3, LogId::new(3, 3), &[3], 2);
    assert_eq!(two.terms(), [1, 2, 3, 3], "new entries are kept");
    assert!(two.last_ack().1 > Some(write), "and acknowledged later");
    two.append(1, 3, LogId::new(1, 1), &[2], 2);
    assert_eq!(two.last_ack().0.status, AppendStatus::Matched, "that is durable");

    two.durable(write);
    two.feed(Input::DiskStalls(false));
    two.append(1, 3, LogId::new(2, 2), &[3, 3], 2);
    assert_eq!(two.last_ack().0.match_index, 4);
}

#[test]
fn a_leader_that_was_paused_does_not_blame_its_peers() {
    let mut one = leading();
    one.now += T_MAX + 1;
    one.feed(Input::Tick);
    let why = "the process was paused";
    assert!(one.events().contains(&Event::SteppedDown { term: 3, why }));
}
