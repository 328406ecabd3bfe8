//! Changes of the members beside voters that answer heartbeats and store nothing.

use std::assert_matches;

use super::drivers::{Drivers, led};
use super::fault_isolation::{led_with_small_logs, others};
use super::members::{change, request};
use crate::core::Change;
use crate::error::ChangeError;
use crate::types::{Micros, NodeId};

const SECOND: Micros = 1_000_000;

#[track_caller]
fn assert_refused(drivers: &mut Drivers, leader: NodeId, mistake: Change, failed: NodeId) {
    let configured = drivers.node(leader).driver.core().configured_at();
    let refused = change(drivers, leader, mistake);
    let cause = format!("count on node {failed} (its disk");
    assert_matches!(refused, Some(Err(ChangeError::Invalid(why))) if why.contains(&cause));
    let core = drivers.node(leader).driver.core();
    assert_eq!(core.configured_at(), configured);
}

#[track_caller]
fn assert_made(drivers: &mut Drivers, leader: NodeId, wanted: Change) {
    let made = change(drivers, leader, wanted);
    assert_matches!(made, Some(Ok(_)));
}

/// Commits entries until the log of `node` cannot make its next segment. It still holds all of them.
fn run_short(drivers: &mut Drivers, leader: NodeId, node: NodeId) {
    drivers.set_full(&[node], true);
    while !drivers.node(node).driver.log().has_shortage() {
        let command = "x".repeat(60_000);
        drivers.command(leader, &command).expect("a quorum");
    }
    drivers.pass(SECOND);
    let last = |node| drivers.node(node).driver.core().last();
    assert_eq!(last(node), last(leader));
}

/// After half a second the evidence is incomplete, so the change waits for it.
#[test]
fn a_voter_whose_disk_hangs_does_not_count_and_can_be_removed() {
    for hung_for in [SECOND / 2, 5 * SECOND] {
        let (mut drivers, leader) = led();
        let [healthy, hanging] = others(leader);
        drivers.node_mut(hanging).disk_stalls = true;
        drivers.command(leader, "lacking").expect("a quorum");
        drivers.pass(hung_for);
        assert_refused(&mut drivers, leader, Change::Remove(healthy), hanging);
        assert_refused(&mut drivers, leader, Change::Demote(leader), hanging);
        assert_made(&mut drivers, leader, Change::Remove(hanging));
        drivers.command(leader, "more").expect("both store");
    }
}

#[test]
fn a_voter_that_reports_no_room_does_not_count_and_can_be_removed() {
    for leads in [false, true] {
        let (mut drivers, leader) = led_with_small_logs();
        let [healthy, follower] = others(leader);
        let full = if leads { leader } else { follower };
        run_short(&mut drivers, leader, full);
        assert_refused(&mut drivers, leader, Change::Remove(healthy), full);
        assert_made(&mut drivers, leader, Change::Remove(full));
        drivers.set_full(&[full], false);
    }
}

#[test]
fn a_voter_can_be_removed_while_all_disks_are_full() {
    let (mut drivers, leader) = led_with_small_logs();
    drivers.set_full(&[1, 2, 3], true);
    run_short(&mut drivers, leader, leader);
    assert!((1..=3).all(|node| drivers.node(node).driver.log().has_shortage()));
    assert_made(&mut drivers, leader, Change::Remove(others(leader)[0]));
    drivers.set_full(&[1, 2, 3], false);
}

#[test]
fn a_voter_counts_again_if_its_disk_answers_while_the_change_waits() {
    let (mut drivers, leader) = led();
    let [healthy, slow] = others(leader);
    drivers.node_mut(slow).disk_stalls = true;
    drivers.command(leader, "lacking").expect("a quorum");
    drivers.pass(SECOND / 2);
    let mut answer = request(&drivers, leader, Change::Remove(healthy));
    drivers.pass(SECOND);
    assert!(drivers.node(leader).driver.holds_change());
    drivers.node_mut(slow).disk_stalls = false;
    let made = drivers.settle(&mut answer);
    assert!(made.is_ok(), "{made:?}");
}

#[test]
fn voters_that_always_lack_entries_under_load_count() {
    let (mut drivers, leader) = led();
    for follower in others(leader) {
        drivers.node_mut(follower).pace = 100_000;
    }
    let load = |drivers: &mut Drivers| {
        drop(drivers.propose(leader, "busy"));
        drivers.pass(20_000);
    };
    (0..200).for_each(|_| load(&mut drivers));
    let mut answer = request(&drivers, leader, Change::Remove(others(leader)[0]));
    let made = (0..100).find_map(|_| {
        load(&mut drivers);
        answer.try_recv().ok()
    });
    assert_matches!(made, Some(Ok(_)));
}
