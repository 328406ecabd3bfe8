//! How soon a follower applies what is committed, and how many messages that takes.

use super::bed::{Bed, led};
use crate::core::Message;
use crate::types::{Micros, NodeId};

/// Runs until just after a regular heartbeat, and forgets what the leader has sent.
fn after_a_heartbeat(bed: &mut Bed, leader: NodeId) {
    bed.node(leader).sent.lock().expect("sent").clear();
    assert!(bed.run(1_000_000, |bed| heartbeats(bed, leader) > 0));
    bed.run(1, |_| false);
    bed.node(leader).sent.lock().expect("sent").clear();
}

fn heartbeats(bed: &Bed, leader: NodeId) -> usize {
    let sent = bed.node(leader).sent.lock().expect("sent");
    let is_heartbeat = |(_, message): &&(NodeId, Message)| matches!(message, Message::Heartbeat(_));
    sent.iter().filter(is_heartbeat).count()
}

const MILLISECOND: Micros = 1_000;

#[test]
fn followers_apply_a_commit_within_a_millisecond_by_one_heartbeat_each() {
    let (mut bed, leader) = led();
    after_a_heartbeat(&mut bed, leader);
    let mut answer = bed.propose(leader, "one");
    assert_eq!(bed.settle(&mut answer), Ok(1));
    let everywhere = |bed: &Bed| (1..=3).all(|node| bed.applied(node) == ["one"]);
    assert!(bed.run(MILLISECOND, everywhere));
    bed.run(20 * MILLISECOND, |_| false);
    assert_eq!(heartbeats(&bed, leader), 2);
}

#[test]
fn a_follower_that_acknowledges_after_the_commit_hears_of_it_too() {
    let (mut bed, leader) = led();
    after_a_heartbeat(&mut bed, leader);
    let slow = leader % 3 + 1;
    bed.node_mut(slow).disk_stalls = true;
    let mut answer = bed.propose(leader, "one");
    assert_eq!(bed.settle(&mut answer), Ok(1));
    bed.run(5 * MILLISECOND, |_| false);
    bed.node_mut(slow).disk_stalls = false;
    assert!(bed.run(MILLISECOND, |bed| bed.applied(slow) == ["one"]));
}

#[test]
fn appends_carry_the_commit_index_while_commands_follow_each_other() {
    let (mut bed, leader) = led();
    after_a_heartbeat(&mut bed, leader);
    for count in 1..=50 {
        let mut answer = bed.propose(leader, "next");
        assert_eq!(bed.settle(&mut answer), Ok(count));
        bed.run(MILLISECOND / 5, |_| false);
        assert_eq!(bed.applied(leader % 3 + 1).len(), count - 1);
    }
    assert_eq!(heartbeats(&bed, leader), 0);
}
