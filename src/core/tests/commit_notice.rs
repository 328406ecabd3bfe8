//! How followers learn of a commit between two regular heartbeats.

use super::super::{Class, Input, Message};
use super::support::script::{PACED, Script, matched};
use crate::types::{LogId, LogIndex, Micros, NodeId};

const LINGER: Micros = 500;

/// Lets `wait` pass, and returns the receiver and the commit index of each heartbeat that is sent then.
fn heartbeats_after(one: &mut Script, wait: Micros) -> Vec<(NodeId, LogIndex)> {
    one.out.clear();
    one.now += wait;
    one.feed(Input::Tick);
    let heartbeats = one.sends().into_iter().filter_map(|(to, message, _)| match message {
        Message::Heartbeat(heartbeat) => Some((to, heartbeat.commit)),
        _ => None,
    });
    heartbeats.collect()
}

fn disconnect(one: &mut Script, class: Class) {
    let (node, epoch) = (2, 7);
    one.feed(Input::PeerDown { node, class, epoch });
}

#[test]
fn a_commit_that_no_append_follows_is_sent_once_to_those_who_have_the_entry() {
    let mut one = Script::leading();
    one.acked(2);
    assert_eq!(one.core.deadline(), one.now + LINGER);
    assert_eq!(heartbeats_after(&mut one, LINGER - 1), []);
    assert_eq!(heartbeats_after(&mut one, 1), [(2, 3)]);
    one.settle();
    assert_eq!(heartbeats_after(&mut one, LINGER), []);
}

#[test]
fn no_timer_is_set_for_a_peer_without_a_control_connection() {
    let mut one = Script::leading();
    one.acked(2);
    disconnect(&mut one, Class::Control);
    assert!(one.core.deadline() > one.now + LINGER);
}

#[test]
fn an_append_that_waits_for_its_time_carries_the_commit() {
    let mut one = Script::leading();
    one.acked(2);
    for wait in [0, PACED, 0] {
        one.now += wait;
        one.feed(Input::Propose { count: 1 });
        one.sync();
    }

    let sent = one.appends_to(2);
    let fourth = sent.iter().find(|append| append.prev.index == 3);
    let ack = matched(2, *fourth.expect("sent"), 4);
    one.tell(2, Message::AppendAck(ack));
    one.settle();
    assert_eq!(one.core.commit(), 4);
    assert!(one.core.deadline() > one.now + LINGER);
    assert_eq!(heartbeats_after(&mut one, LINGER), []);

    // The append can no longer be sent, so a heartbeat takes its place.
    disconnect(&mut one, Class::Data);
    assert_eq!(one.core.deadline(), one.now + LINGER);
    assert_eq!(heartbeats_after(&mut one, LINGER), [(2, 4)]);
}

#[test]
fn the_answer_to_a_forwarded_proposal_commits_only_what_matches_that_leader() {
    for (term, index, commit) in [(3, 3, 3), (3, 9, 4), (2, 2, 0), (4, 4, 0)] {
        let mut two = Script::new(2, 3, &[1, 2], 3);
        two.append(1, 3, LogId::new(2, 2), &[3, 3], 0);
        two.core.learn_commit(LogId::new(term, index), &mut two.out);
        assert_eq!(two.core.commit(), commit, "entry {index} of term {term}");
    }
}
