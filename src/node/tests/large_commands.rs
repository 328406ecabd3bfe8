//! Commands above 2 MiB: the gates of their feature level, and entries that are larger than a leader's window.

use std::assert_matches;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::drivers::{Answer, Drivers, Journal, with_leader};
use super::fault_isolation::others;
use super::members::{blank, change, request};
use super::versions::{Ahead, send_uncommitted};
use crate::config::limits::{MAX_COMMAND, MAX_ENTRY, MAX_LARGE_COMMAND};
use crate::core::{Change, MemberInfo, Message, Support, Versions};
use crate::error::{ChangeError, ProposeError};
use crate::network::{Forward, ForwardOutcome, NetworkEvent};
use crate::node::inbox::Request;
use crate::node::proposal::envelope::{InSession, LEN, encode_again, is_large, reseal};
use crate::state_machine::StateMachine;
use crate::types::{EntryKind, Limit, Micros, NodeId};
use crate::wal::{Crash, LogOptions};

const SECOND: Micros = 1_000_000;
const SHORTEST_LARGE: usize = MAX_COMMAND - LEN + 1;
/// This is more than a leader has in flight otherwise, and a segment holds two.
const ABOVE_WINDOW: usize = 4 << 20;

/// The log decides whether these nodes have the setting. Entries of 16 MiB would only make the tests slow.
fn log(has_setting: bool) -> LogOptions {
    LogOptions {
        segment_bytes: 9 << 20,
        ready_window_bytes: 9 << 20,
        max_entry_bytes: if has_setting { ABOVE_WINDOW + LEN } else { MAX_ENTRY },
        ..LogOptions::default()
    }
}

fn at_level_6(nodes: usize) -> (Drivers, NodeId) {
    with_leader(Drivers::with_options(nodes, log(true)))
}

/// Node 1 leads, and only node 3 lacks the setting.
fn mixed() -> Drivers {
    let mut drivers = Drivers::with_options(3, log(false));
    for node in [1, 2] {
        restart(&mut drivers, node, true);
    }
    let (mut drivers, leader) = with_leader(drivers);
    drivers.transfer(leader, Some(1));
    drivers.pass(SECOND);
    assert_eq!(drivers.leader(), Some(1));
    drivers
}

fn restart<S: StateMachine>(drivers: &mut Drivers<S>, node: NodeId, has_setting: bool) {
    drivers.stop(node);
    drivers.options = log(has_setting);
    drivers.start(node);
}

fn level<S: StateMachine>(drivers: &Drivers<S>, node: NodeId) -> u32 {
    drivers.node(node).context.published().upgrade().feature_level
}

fn payload(len: usize) -> Bytes {
    encode_again::<Journal>(None, &"x".repeat(len), None, true).expect("a command").into()
}

fn propose(drivers: &Drivers, node: NodeId, payload: Bytes) -> Answer {
    let (reply, answer) = oneshot::channel();
    drivers.pass_on(node, EntryKind::Command, payload, reply);
    answer
}

fn outcome(drivers: &mut Drivers, node: NodeId, len: usize) -> Result<usize, ProposeError> {
    let mut answer = propose(drivers, node, payload(len));
    drivers.settle(&mut answer)
}

#[track_caller]
fn assert_invalid(outcome: Result<usize, ProposeError>, text: &str) {
    assert_matches!(&outcome, Err(ProposeError::Invalid(error)) if error.why.contains(text));
}

/// The entries that the leader has sent to a node since the last call.
fn take_sent(drivers: &Drivers, leader: NodeId, node: NodeId) -> u32 {
    let sent = std::mem::take(&mut *drivers.node(leader).sent.lock().expect("sent"));
    let entries = |(to, message)| match message {
        Message::Append(append) if to == node => append.count,
        _ => 0,
    };
    sent.into_iter().map(entries).sum()
}

#[test]
fn the_limits_are_exact_with_and_without_a_session() {
    let (session, seq, floor) = (1, 1, 1);
    let at = InSession { session, seq, floor };
    for (len, large) in [(SHORTEST_LARGE - 1, false), (SHORTEST_LARGE, true), (MAX_LARGE_COMMAND, true)] {
        let plain = payload(len);
        let in_session = reseal(at, &plain).expect("it still fits");
        assert_eq!([is_large(&plain), is_large(&in_session)], [large; 2]);
    }
    let longer = "x".repeat(MAX_LARGE_COMMAND + 1);
    for has_setting in [false, true] {
        let why = encode_again::<Journal>(None, &longer, None, has_setting).expect_err("too large").why;
        assert_eq!(why.contains("`large_commands`"), !has_setting, "{why}");
    }
}

#[test]
fn a_cluster_without_the_setting_stays_at_level_5() {
    let (drivers, leader) = with_leader(Drivers::with_options(1, log(false)));
    let status = drivers.node(leader).context.published().upgrade();
    assert_eq!((status.feature_level, status.pending), (5, None));
}

#[test]
fn a_leader_appends_no_large_command_until_all_members_have_the_setting() {
    let mut drivers = mixed();
    let lacking = "node 3 lacks the setting `large_commands`";
    assert_invalid(outcome(&mut drivers, 1, SHORTEST_LARGE), lacking);

    let (reply, mut answer) = oneshot::channel();
    let timeout = std::time::Duration::from_secs(1);
    let mut forward = Forward::query(payload(SHORTEST_LARGE), timeout, |told| drop(reply.send(told)));
    forward.kind = EntryKind::Command;
    let from = drivers.node(2).context.me;
    (drivers.node(1).context.inbox).deliver(&mut vec![NetworkEvent::Forward { from, forward }]);
    assert_matches!(drivers.settle(&mut answer), Ok(ForwardOutcome::Invalid { .. }));
    assert_eq!(outcome(&mut drivers, 1, SHORTEST_LARGE - 1), Ok(1));

    restart(&mut drivers, 3, true);
    assert!(drivers.run(SECOND, |drivers| level(drivers, 3) == 6));
    assert_eq!(outcome(&mut drivers, 3, SHORTEST_LARGE), Ok(2));
}

/// Such a leader would close the connection, and the outcomes of all forwarded commands would be unknown.
#[test]
fn a_follower_forwards_no_large_command_to_a_leader_without_the_setting() {
    let mut drivers = mixed();
    drivers.transfer(1, Some(3));
    drivers.pass(SECOND);
    assert_invalid(outcome(&mut drivers, 2, SHORTEST_LARGE), "node 3 lacks");
}

#[test]
fn a_rise_that_is_not_committed_lets_no_follower_forward() {
    let mut drivers = mixed();
    send_uncommitted(&drivers, 1, 2, 6);
    let refused = outcome(&mut drivers, 2, SHORTEST_LARGE);
    assert_matches!(refused, Err(ProposeError::NotLeader(_)));
}

#[test]
fn a_hold_is_named_but_a_follower_that_may_have_missed_the_rise_has_the_call_repeated() {
    let mut drivers = mixed();
    let (newest, holds) = (Versions::unpack(6), true);
    drivers.node_mut(1).upgrade((1, Support { newest, holds }.pack()));
    restart(&mut drivers, 3, true);
    drivers.pass(SECOND);
    assert_invalid(outcome(&mut drivers, 1, SHORTEST_LARGE), "node 1 holds");
    // Node 2 has the leader's hello from before the hold, so it sees no obstacle.
    let refused = outcome(&mut drivers, 2, SHORTEST_LARGE);
    assert_matches!(refused, Err(ProposeError::NotLeader(_)));
    drivers.node(1).context.inbox.request(Request::Finalize(newest));
    assert!(drivers.run(SECOND, |drivers| level(drivers, 2) == 6));
}

#[test]
fn a_node_without_the_setting_does_not_start_after_the_rise() {
    let (mut drivers, node) = at_level_6(1);
    drivers.crash(node, Crash::PowerCut);
    let why = drivers.begins(node).expect_err("it lacks the setting");
    assert!(why.contains("`large_commands`"), "{why}");
}

#[test]
fn a_start_is_refused_with_a_second_cure_only_if_the_rise_may_not_be_committed() {
    for is_committed in [false, true] {
        let mut drivers = mixed();
        if is_committed {
            restart(&mut drivers, 3, true);
            assert!(drivers.run(5 * SECOND, |drivers| level(drivers, 2) == 6));
        } else {
            send_uncommitted(&drivers, 1, 2, 6);
            drivers.run(1, |_| false);
        }
        drivers.stop(2);
        let why = drivers.begins(2).expect_err("it lacks the setting");
        assert!(why.contains("`large_commands`"), "{why}");
        assert_eq!(why.contains("replace this node"), !is_committed, "{why}");
    }
}

#[test]
fn a_node_without_the_setting_does_not_store_the_rise() {
    let mut drivers = mixed();
    send_uncommitted(&drivers, 1, 3, 6);
    drivers.pass(SECOND);
    let why = drivers.node(3).context.published().failure.clone();
    assert!(why.expect("it stops").contains("`large_commands`"));
}

#[test]
fn a_versioned_state_machine_applies_the_rise_and_restarts_from_a_snapshot() {
    let mut drivers = Drivers::of(Ahead::default, 1, log(false), |_| ());
    drivers.run(SECOND, |_| false);
    for from_snapshot in [false, true] {
        restart(&mut drivers, 1, true);
        drivers.run(SECOND, |_| false);
        let status = drivers.node(1).context.status();
        assert_eq!((status.failure, status.feature_level), (None, 6));
        assert_eq!(status.applied_index, status.last.index);
        assert_eq!(status.snapshot.is_some(), from_snapshot);
        drivers.node(1).context.inbox.request(Request::Snapshot(status.last.index));
        drivers.run(SECOND, |_| false);
    }
}

#[test]
fn the_level_of_a_new_member_comes_from_its_hello() {
    let (mut drivers, leader) = at_level_6(1);
    // What the caller states is wrong each time.
    for (has_setting, stated) in [(false, 6), (true, 5)] {
        drivers.options = log(has_setting);
        let node = drivers.start_another();
        // The second node connects only after the request.
        drivers.hub.isolate(node, has_setting);
        let new = MemberInfo { replica: drivers.node(node).context.me, features: (1, stated), ..MemberInfo::default() };
        let mut added = request(&drivers, leader, Change::AddLearner(new));
        drivers.pass(SECOND);
        drivers.hub.isolate(node, false);
        let added = drivers.settle(&mut added);
        assert_eq!(added.is_ok(), has_setting, "{added:?}");
    }

    let unseen = change(&mut drivers, leader, Change::AddLearner(blank(9)));
    assert_matches!(unseen, Some(Err(ChangeError::Invalid(why))) if why.contains("`large_commands`"));
}

#[test]
fn a_command_from_a_timer_is_never_large() {
    let (drivers, leader) = at_level_6(1);
    let command = "x".repeat(SHORTEST_LARGE);
    assert!(drivers.node(leader).context.propose_due::<Journal>(&command).is_err());
}

#[test]
fn a_follower_keeps_an_append_while_its_log_prepares_room_but_not_for_ever() {
    let (mut drivers, leader) = at_level_6(3);
    let [slow, hanging] = others(leader);
    drivers.node_mut(slow).room_stalls = true;
    drivers.node_mut(hanging).room_stalls = true;
    take_sent(&drivers, leader, slow);

    let payload = payload(ABOVE_WINDOW);
    let [.., mut last] = [(); 5].map(|()| propose(&drivers, leader, payload.clone()));
    drivers.pass(SECOND);

    let keeps =
        |drivers: &Drivers, node| !(drivers.node(node).driver.in_use()).contains(&("appends that wait for room", 0));
    assert!(keeps(&drivers, slow) && keeps(&drivers, hanging));

    drivers.node_mut(slow).room_stalls = false;
    assert_eq!(drivers.settle(&mut last), Ok(5));
    assert_eq!(take_sent(&drivers, leader, slow), 5);

    assert!(drivers.run(5 * SECOND, |drivers| !keeps(drivers, hanging)));
    drivers.pass(SECOND);
    let attempts = take_sent(&drivers, leader, hanging);
    assert!((1..=5).contains(&attempts), "{attempts}");
}

#[test]
fn a_follower_that_catches_up_on_a_slow_disk_gets_each_large_entry_once() {
    let (mut drivers, leader) = at_level_6(3);
    let [late, _] = others(leader);
    drivers.hub.isolate(late, true);
    assert_eq!(outcome(&mut drivers, leader, ABOVE_WINDOW), Ok(1));
    take_sent(&drivers, leader, late);
    drivers.node_mut(late).disk_stalls = true;
    drivers.hub.isolate(late, false);
    drivers.pass(SECOND);
    drivers.node_mut(late).disk_stalls = false;
    drivers.pass(SECOND);
    assert_eq!(drivers.applied(late).len(), 1);
    assert_eq!(take_sent(&drivers, leader, late), 1);
}

#[test]
fn the_queue_takes_few_large_commands_and_still_takes_small_ones() {
    let (mut drivers, leader) = at_level_6(1);
    drivers.node_mut(leader).room_stalls = true;
    let payload = payload(ABOVE_WINDOW);
    let [.., mut queued, mut excess] = [(); 17].map(|()| propose(&drivers, leader, payload.clone()));
    let mut small = drivers.propose(leader, "small");
    assert_eq!(drivers.settle(&mut excess), Err(Limit::Queue.reached()));
    assert!(queued.try_recv().is_err() && small.try_recv().is_err());
    drivers.crash(leader, Crash::Kill);
}
