//! A lowered `max_entry_bytes`, on each way by which an entry reaches the log.

use std::assert_matches;

use tokio::sync::oneshot;

use super::drivers::{Drivers, Journal, with_leader};
use crate::error::ProposeError;
use crate::node::proposal::envelope::{InSession, LEN, encode};
use crate::types::{EntryKind, Micros, NodeId};
use crate::wal::LogOptions;

const SECOND: Micros = 1_000_000;

fn limited_to(max_entry_bytes: usize) -> (Drivers, NodeId) {
    let options = LogOptions { segment_bytes: 1 << 20, max_entry_bytes, ..LogOptions::default() };
    with_leader(Drivers::with_options(3, options))
}

#[track_caller]
fn assert_too_large(outcome: Result<usize, ProposeError>) {
    assert_matches!(&outcome, Err(ProposeError::Invalid(error)) if error.why.contains("max_entry_bytes"));
}

#[test]
fn a_command_above_the_limit_is_invalid_and_delays_no_other() {
    let (mut drivers, leader) = limited_to(1000);
    let largest = "x".repeat(1000 - LEN);
    // The second would never find room.
    for len in [1001 - LEN, (2 << 20) - LEN] {
        let mut refused = drivers.propose(leader, &"x".repeat(len));
        drivers.command(leader, &largest).expect("it just fits");
        assert_too_large(drivers.settle(&mut refused));
    }
    let mut opened = drivers.open_session(leader);
    let session = drivers.settle(&mut opened).expect("a session");
    let (seq, floor) = (1, 1);
    let mut refused = drivers.propose_in(leader, InSession { session, seq, floor }, &largest);
    assert_too_large(drivers.settle(&mut refused));
}

#[test]
fn a_member_with_a_higher_limit_stops_no_other() {
    let (mut drivers, leader) = limited_to(1000);
    let (other, command) = (leader % 3 + 1, "x".repeat(100_000));
    drivers.stop(other);
    drivers.options.max_entry_bytes = 128 << 10;
    drivers.start(other);
    drivers.pass(SECOND);

    let (reply, mut refused) = oneshot::channel();
    let payload = encode::<Journal>(None, &command).expect("a command");
    drivers.pass_on(other, EntryKind::Command, payload, reply);
    assert_too_large(drivers.settle(&mut refused));

    drivers.transfer(leader, Some(other));
    drivers.pass(SECOND);
    // These commands cross the end of a segment.
    for _ in 0..12 {
        drivers.command(other, &command).expect("the followers store it");
    }
}

#[test]
fn the_limit_spares_configurations_and_sessions_and_is_reported_for_timers() {
    let (mut drivers, leader) = limited_to(1);
    let mut opened = drivers.open_session(leader);
    drivers.settle(&mut opened).expect("a session");

    let (mut drivers, leader) = limited_to(8);
    drivers.command(leader, "due").expect("applied");
    drivers.pass(2 * SECOND);
    let advice = drivers.node(leader).context.status().advice;
    assert!(advice.expect("advice").contains("max_entry_bytes"));
    assert_eq!(drivers.command(leader, "next"), Ok(2));
}
