//! Positions in an ordered stream, here and at the leader.

use std::sync::Arc;

use crate::network::InLine;
use crate::node::proposal::ordering::{OrderedStream, PeerStreams, REMEMBERED, StreamPosition};

fn at(number: u64, sequence_number: u64) -> InLine {
    InLine { number, place: sequence_number }
}

#[test]
fn a_stream_at_the_leader_takes_positions_in_sequence() {
    let mut streams = PeerStreams::default();
    assert!(streams.enter(1, at(7, 1), 1).is_none(), "a stream must begin at position 0");
    let first = streams.enter(1, at(7, 0), 1).expect("the first");
    assert!(streams.enter(1, at(7, 0), 1).is_none(), "a position must be accepted only once");
    assert!(streams.enter(1, at(7, 2), 1).is_none(), "a position after a gap must be refused");
    let second = streams.enter(1, at(7, 1), 1).expect("the second");
    assert!(!second.is_overtaking());
    first.settle(false);
    assert!(second.is_overtaking() && !first.is_overtaking());
    assert!(streams.enter(2, at(7, 1), 1).is_none(), "another node's stream of that number must begin at position 0");
    let other = streams.enter(2, at(7, 0), 1).expect("another sequence");
    assert!(!other.is_overtaking());
}

#[test]
fn idle_streams_are_forgotten() {
    let mut streams = PeerStreams::default();
    let held = streams.enter(1, at(1, 0), 1);
    for number in 2..10 * REMEMBERED as u64 {
        streams.enter(1, at(number, 0), 1).expect("another");
        assert!(streams.len() <= REMEMBERED);
    }
    drop(held);
    let next = streams.enter(1, at(1, 1), 1);
    assert!(next.is_some(), "a stream with a waiting proposal must be remembered");
}

#[test]
fn a_stream_changes_its_route_only_between_answers() {
    let stream = Arc::default();
    let next_position = || StreamPosition::next_of(&stream);

    let first = next_position();
    let number = first.forward_to(2, None).expect("nothing is under way").number;
    let second = next_position();
    assert_eq!(second.forward_to(2, None), Some(at(number, 1)));
    first.settle(true);
    second.settle(true);

    let third = next_position();
    let other = third.forward_to(3, None).expect("all before are answered");
    assert!(other.place == 0 && other.number != number);
    third.settle(true);

    let here = next_position();
    assert!(here.may_append());
    let fifth = next_position();
    assert!(fifth.may_append(), "a proposal may be appended while earlier ones wait in the same log");
    let sixth = next_position();
    assert_eq!(sixth.forward_to(2, None), None, "nothing may be forwarded while proposals wait in the local log");
    assert!(next_position().is_overtaking());

    let stream = Arc::default();
    let there = StreamPosition::next_of(&stream);
    assert!(there.forward_to(2, None).is_some());
    let next = StreamPosition::next_of(&stream);
    assert!(!next.may_append(), "nothing may be appended while a forwarded proposal is unanswered");
    assert_eq!(StreamPosition::next_of(&stream).forward_to(2, None), None);
}

#[test]
fn a_stream_does_not_follow_to_another_leader_while_a_proposal_is_under_way() {
    let stream = Arc::<OrderedStream>::default();
    let [first, second, third] = [(); 3].map(|()| StreamPosition::next_of(&stream));
    assert!(first.forward_to(2, None).is_some());
    assert_eq!([second.forward_to(3, None), third.forward_to(2, None)], [None, None]);
    // Nor back to its former leader, from the log of this node.
    let stream = Arc::<OrderedStream>::default();
    let [there, here, back] = [(); 3].map(|()| StreamPosition::next_of(&stream));
    assert!(there.forward_to(2, None).is_some());
    there.settle(true);
    assert!(here.may_append());
    assert_eq!(back.forward_to(2, None), None);
}

#[test]
fn idle_streams_continue_while_there_is_room() {
    let mut streams = PeerStreams::default();
    for sequence_number in 0..2 {
        for number in 1..=REMEMBERED as u64 {
            assert!(streams.enter(1, at(number, sequence_number), 1).is_some(), "{number}");
        }
    }
}

/// A thread may take its position before another, and reach the driver after it.
#[test]
fn a_position_that_arrives_late_is_refused() {
    let stream = Arc::<OrderedStream>::default();
    let [late, second, third] = [(); 3].map(|()| StreamPosition::next_of(&stream));
    assert!(third.may_append());
    third.settle(true);
    assert_eq!(second.forward_to(2, None).map(|at| at.place), Some(0));
    assert_eq!(late.forward_to(2, None), None);
    assert!(second.is_overtaking(), "the positions after the late one must be refused");
}
