//! Commands that share a frame in the log.

use super::drivers::{Drivers, Journal, led};
use super::fault_isolation::others;
use super::levels::at_level_3;
use super::quarantine::{failure, skip};
use crate::core::FEATURES;
use crate::entry::frames_in;
use crate::node::inbox::Request;
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::Crash;

const SECOND: Micros = 1_000_000;

/// Proposes each word as a command, all for one turn.
fn propose_all(drivers: &mut Drivers, node: NodeId, words: &str) {
    words.split(' ').for_each(|word| drop(drivers.propose(node, word)));
    drivers.pass(SECOND / 10);
}

/// The number of entries in each frame of a log behind `after`.
fn frames(drivers: &Drivers, node: NodeId, after: LogIndex) -> Vec<u16> {
    let log = drivers.node(node).driver.log();
    let bytes = log.read(after + 1, log.last().index, usize::MAX).expect("readable").runs.concat();
    frames_in(&bytes).map(|frame| frame.expect("whole").0.count()).collect()
}

fn last(drivers: &Drivers, node: NodeId) -> LogIndex {
    drivers.node(node).driver.log().last().index
}

#[test]
fn commands_share_a_frame_only_once_level_5_is_committed() {
    let (mut drivers, node) = at_level_3(1);
    let before = last(&drivers, node);
    propose_all(&mut drivers, node, "a b");

    drivers.node_mut(node).disk_stalls = true;
    drivers.node_mut(node).upgrade(FEATURES);
    drivers.pass(SECOND / 10);
    assert_eq!(drivers.node(node).driver.core().feature_level(), 5);
    propose_all(&mut drivers, node, "c d");

    drivers.node_mut(node).disk_stalls = false;
    drivers.pass(SECOND);
    propose_all(&mut drivers, node, "e f g");
    assert_eq!(frames(&drivers, node, before), [1, 1, 1, 1, 1, 3]);
    assert_eq!(drivers.applied(node).concat(), "abcdefg");
}

#[test]
fn a_command_within_a_run_is_skipped_alone() {
    let (mut drivers, leader) = led();
    let before = last(&drivers, leader);
    propose_all(&mut drivers, leader, "a b panic c d");
    drivers.pass(SECOND);
    assert_eq!(frames(&drivers, leader, before)[0], 5);
    assert!((1..=3).all(|node| failure(&drivers, node).is_some()));

    skip(&mut drivers, before + 3);
    drivers.pass(SECOND);
    for node in 1..=3 {
        drivers.crash(node, Crash::Kill);
        drivers.start(node);
    }
    drivers.pass(5 * SECOND);
    (1..=3).for_each(|node| assert_eq!(drivers.applied(node).concat(), "abcd"));
}

#[test]
fn a_state_is_rebuilt_up_to_the_command_of_a_run_that_panics() {
    let (mut drivers, leader) = led();
    // A rebuild ends with the last job that was answered.
    (1..=3).for_each(|node| drivers.node_mut(node).driver.set_job_entries(1));
    propose_all(&mut drivers, leader, "a b half c");
    drivers.pass(SECOND);
    for node in 1..=3 {
        assert!(failure(&drivers, node).is_some());
        let applied = drivers.node(node).context.try_applied::<Journal>().expect("rebuilt");
        assert_eq!(applied.view.to_vec(), ["a", "b"]);
    }
}

#[test]
fn a_follower_with_a_snapshot_within_a_run_gets_the_rest_and_later_leads() {
    let (mut drivers, leader) = led();
    let [late, other] = others(leader);
    let before = last(&drivers, leader);
    drivers.hub.isolate(late, true);
    drivers.pass(3 * SECOND);

    drivers.node_mut(leader).driver.set_job_entries(1);
    drivers.node_mut(leader).apply_pace = SECOND / 15;
    propose_all(&mut drivers, leader, "a b c d e f g h i");
    drivers.node(leader).context.inbox.request(Request::Snapshot(before + 1));
    drivers.pass(3 * SECOND);
    let start = drivers.node(leader).driver.log().snapshot().index;
    assert!((before + 1..before + 9).contains(&start), "{start} after {before}");

    drivers.hub.isolate(late, false);
    drivers.pass(3 * SECOND);
    assert_eq!(drivers.node(late).driver.log().snapshot().index, start);
    assert_eq!(frames(&drivers, late, start), [(before + 9 - start) as u16]);
    assert_eq!(frames(&drivers, other, before), [9]);

    drivers.transfer(leader, Some(late));
    drivers.pass(SECOND);
    propose_all(&mut drivers, late, "j k");
    for node in 1..=3 {
        drivers.crash(node, Crash::PowerCut);
        drivers.start(node);
    }
    drivers.pass(5 * SECOND);
    (1..=3).for_each(|node| assert_eq!(drivers.applied(node).concat(), "abcdefghijk"));
}
