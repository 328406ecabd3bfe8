//! Feature level 5: its rise beside that to large commands, and the level that the applier goes by.

use std::assert_matches;

use super::drivers::{Drivers, Journal, with_leader};
use super::members::change;
use crate::core::{Change, FEATURES, MemberInfo, Support, Versions};
use crate::error::ChangeError;
use crate::node::inbox::Request;
use crate::types::{Micros, NodeId};
use crate::wal::{Crash, SyncPolicy};

const SECOND: Micros = 1_000_000;

/// A cluster that was founded at level 3, and its leader. A node offers level 5 from its next start on.
pub(super) fn at_level_3(nodes: usize) -> (Drivers, NodeId) {
    let mut drivers = Drivers::new(nodes, SyncPolicy::Sync);
    (1..=nodes as NodeId).for_each(|node| drivers.node_mut(node).upgrade((1, 3)));
    with_leader(drivers)
}

fn committed_level(drivers: &Drivers, node: NodeId) -> u32 {
    drivers.node(node).context.published().upgrade().feature_level
}

fn applied_level(drivers: &Drivers, node: NodeId) -> u32 {
    drivers.node(node).context.typed_view::<Journal>().current().state.level
}

#[test]
fn neither_of_levels_4_and_5_covers_the_other() {
    let at = Versions::unpack;
    for (one, other, lowest, highest) in [(4, 5, 3, 6), (3, 5, 3, 5), (4, 6, 4, 6), (5, 6, 5, 6), (2, 6, 2, 6)] {
        for (one, other) in [(at(one), at(other)), (at(other), at(one))] {
            assert_eq!((one.lowest(other).level, one.highest(other).level), (lowest, highest));
            assert_eq!(one.check(other).is_ok(), other.covers(one));
        }
    }

    let refusal = |level, known| at(level).check(at(known)).expect_err("refused").to_string();
    assert!(refusal(4, 5).contains("level 4, which allows") && refusal(6, 5).contains("level 6, which allows"));
    assert!(refusal(8, 5).contains("use a newer release"));
}

#[test]
fn the_applier_takes_a_level_when_it_applies_the_rise_and_keeps_it_in_restarts() {
    let (mut drivers, node) = at_level_3(1);
    drivers.node_mut(node).disk_stalls = true;
    drivers.node_mut(node).upgrade(FEATURES);
    drivers.pass(SECOND / 5);
    assert_eq!(drivers.node(node).driver.core().feature_level(), 5);
    assert_eq!((committed_level(&drivers, node), applied_level(&drivers, node)), (3, 3));

    drivers.node_mut(node).disk_stalls = false;
    drivers.pass(SECOND);
    assert_eq!((committed_level(&drivers, node), applied_level(&drivers, node)), (5, 5));

    for from_snapshot in [false, true] {
        drivers.crash(node, Crash::PowerCut);
        drivers.start(node);
        drivers.pass(SECOND);
        let status = drivers.node(node).context.status();
        assert_eq!((status.snapshot.is_some(), applied_level(&drivers, node)), (from_snapshot, 5));
        drivers.node(node).context.inbox.request(Request::Snapshot(status.last.index));
        drivers.pass(SECOND);
    }
}

#[test]
fn a_hold_keeps_level_5_off_until_it_is_finalised() {
    let (mut drivers, node) = at_level_3(1);
    let (newest, holds) = (Versions::unpack(FEATURES.1), true);
    drivers.node_mut(node).upgrade((1, Support { newest, holds }.pack()));
    drivers.pass(SECOND);
    let status = drivers.node(node).context.published().upgrade();
    assert_eq!(status.feature_level, 3);
    assert_matches!(status.pending, Some(why) if why.starts_with("feature level 5 is pending: node 1 holds"));

    drivers.node(node).context.inbox.request(Request::Finalize(newest));
    assert!(drivers.run(SECOND, |drivers| applied_level(drivers, node) == 5));
}

#[test]
fn a_node_of_the_last_release_is_not_added_at_level_5_even_with_large_commands() {
    let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    for offer in [3, 4] {
        let node = drivers.start_another();
        let new = MemberInfo { replica: drivers.node(node).context.me, features: (1, offer), ..MemberInfo::default() };
        drivers.stop(node);
        let refused = change(&mut drivers, leader, Change::AddLearner(new));
        assert_matches!(refused, Some(Err(ChangeError::Invalid(why))) if why.contains("use a newer one"));
    }
}
