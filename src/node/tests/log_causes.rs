//! The lines that name a cause: a slow disk, a bad link, missing entries, or a step of the wall clock.

use std::assert_matches;
use std::time::Duration;

use tokio::sync::oneshot;
use tracing::level_filters::LevelFilter;

use super::drivers::{Drivers, led, with_leader};
use super::fault_isolation::{led_with_small_logs, others};
use crate::network::LinkQuality;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::sim::{DiskLedger, DiskLedgerWorkload, Workload};
use crate::state_machine::{OnDisk, StateMachine};
use crate::test_subscriber::Logged;
use crate::types::{EntryKind, Micros, NodeId};
use crate::wal::{Crash, LogOptions, SyncPolicy};

const MILLI: Micros = 1000;
const SECOND: Micros = 1_000_000;

const SLOW_DISK: &str = "the disk of this node is slow";
const QUICK_DISK: &str = "the disk of this node is no longer slow";
const OWN_NETWORK: &str = "check this leader's own network";
const GOOD_LINK: &str = "this leader has a good link to a peer again";
const STALLS: &str = "makes no progress";
const ADVANCES: &str = "makes progress again";

const GOOD: LinkQuality =
    LinkQuality { round_trip: 300, usual_round_trip: 200, lost_percent: 0, loses_each_second: false };
pub(super) const LOSSY: LinkQuality = LinkQuality { lost_percent: 35, ..GOOD };
const QUEUED: LinkQuality = LinkQuality { round_trip: 150 * MILLI, ..GOOD };

/// The lines since the last call that have one of the texts.
pub(super) fn take(logged: &Logged, texts: &[&str]) -> Vec<String> {
    let mut lines = logged.take();
    lines.retain(|line| texts.iter().any(|text| line.contains(text)));
    lines
}

/// Asserts that there is one line for each list of parts, which has them all.
#[track_caller]
pub(super) fn assert_lines(lines: &[String], expected: &[&[&str]]) {
    let fits = |(line, parts): (&String, &&[&str])| parts.iter().all(|part| line.contains(part));
    assert!(lines.len() == expected.len() && lines.iter().zip(expected).all(fits), "{expected:?}: {lines:#?}");
}

fn alone() -> Drivers {
    with_leader(Drivers::new(1, SyncPolicy::Sync)).0
}

/// Writes two commands a second at node 1, whose syncs report this time.
fn write(drivers: &mut Drivers, seconds: u64, sync_ms: u64) {
    drivers.node_mut(1).sync_time = Some(Duration::from_millis(sync_ms));
    for _ in 0..2 * seconds {
        drop(drivers.propose(1, "small"));
        drivers.pass(SECOND / 2);
    }
}

/// Sets what a node's transport has measured of its peers, in the order of their ids.
pub(super) fn measure<S: StateMachine>(drivers: &Drivers<S>, node: NodeId, links: &[LinkQuality]) {
    let peers = (1..).filter(|peer| *peer != node);
    drivers.node(node).context.links.replace(peers.zip(links.iter().copied()).collect());
}

#[test]
fn slow_syncs_are_logged_after_five_seconds_then_at_growing_intervals_and_at_their_end() {
    let mut drivers = alone();
    write(&mut drivers, 2, 2);
    let logged = Logged::at(LevelFilter::INFO);
    let mut lines_after = |seconds, sync_ms| {
        write(&mut drivers, seconds, sync_ms);
        take(&logged, &[SLOW_DISK, QUICK_DISK])
    };

    assert_lines(&lines_after(3, 250), &[]);
    assert_lines(&lines_after(4, 250), &[&[SLOW_DISK, "node=1 sync_ms="]]);
    assert_lines(&lines_after(33, 250), &[&["sync_ms=250 ", "repeats=1"], &["repeats=2"]]);
    assert_lines(&lines_after(3, 2), &[]);
    assert_lines(&lines_after(20, 2), &[&[QUICK_DISK]]);
}

#[test]
fn syncs_that_are_quick_on_average_or_slow_only_briefly_are_not_logged() {
    let mut drivers = alone();
    let logged = Logged::at(LevelFilter::INFO);
    write(&mut drivers, 10, 99);
    for _ in 0..5 {
        write(&mut drivers, 3, 250);
        write(&mut drivers, 2, 2);
    }
    assert_lines(&take(&logged, &[SLOW_DISK, QUICK_DISK]), &[]);

    write(&mut drivers, 7, 100);
    assert_lines(&take(&logged, &[SLOW_DISK]), &[&["sync_ms=100 "]]);
}

#[test]
fn large_syncs_may_be_slow() {
    let mut drivers = alone();
    let logged = Logged::at(LevelFilter::INFO);
    let command = "x".repeat(1 << 20);
    for _ in 0..8 {
        drivers.node_mut(1).sync_time = Some(Duration::from_millis(900));
        drivers.command(1, &command).expect("committed");
        write(&mut drivers, 1, 2);
    }
    assert_lines(&take(&logged, &[SLOW_DISK]), &[]);
}

#[test]
fn a_pause_of_the_process_is_no_slow_sync() {
    let mut drivers = alone();
    let logged = Logged::at(LevelFilter::INFO);
    drivers.node_mut(1).pace = 250 * MILLI;
    write(&mut drivers, 20, 250);
    assert_lines(&take(&logged, &[SLOW_DISK]), &[]);
}

#[test]
fn lines_about_an_unheard_peer_have_its_link_if_that_was_measured() {
    for is_measured in [true, false] {
        let (mut drivers, leader) = led();
        let logged = Logged::at(LevelFilter::INFO);
        let [away, _] = others(leader);
        if is_measured {
            measure(&drivers, leader, &[LOSSY; 2]);
            measure(&drivers, away, &[LOSSY; 2]);
        }
        drivers.hub.isolate(away, true);
        drivers.pass(7 * SECOND);

        let lines = take(&logged, &["does not hear a peer", "has lost its leader", STALLS, OWN_NETWORK]);
        assert_eq!(lines.len(), 3, "{lines:#?}");
        for line in lines {
            let peer = if line.contains("has lost its leader") { leader } else { away };
            assert!(line.contains(&format!(" peer={peer} ")), "{line}");
            assert_eq!(line.contains("rtt_ms=0.3 lost_percent=35 "), is_measured, "{line}");
        }
    }
}

#[test]
fn a_stretch_of_the_timeouts_names_the_slow_peer() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    let [slow, _] = others(leader);
    measure(&drivers, leader, &[LOSSY; 2]);
    drivers.pass(SECOND);
    assert_lines(&logged.take(), &[]);

    drivers.node_mut(slow).pace = 140 * MILLI;
    drivers.pass(SECOND);
    let fields = format!("peer={slow} rtt_ms=0.3 lost_percent=35 ");
    assert_lines(&take(&logged, &["ms to answer"])[..1], &[&[&fields]]);
}

#[test]
fn a_leader_suggests_its_own_network_while_all_links_are_bad() {
    for links in [[LOSSY; 2], [QUEUED; 2], [LOSSY, QUEUED]] {
        let (mut drivers, leader) = led();
        let logged = Logged::at(LevelFilter::INFO);
        let mut lines_after = |seconds, links: &[LinkQuality]| {
            (1..=3).for_each(|node| measure(&drivers, node, links));
            drivers.pass(seconds * SECOND);
            logged.take()
        };

        assert_lines(&lines_after(2, &links), &[]);
        let first = [OWN_NETWORK, &format!("node={leader} "), "(usually 0.2)"];
        assert_lines(&lines_after(35, &links), &[&first, &["repeats=1"], &["repeats=2"]]);
        assert_lines(&lines_after(10, &[GOOD; 2]), &[&[GOOD_LINK, "rtt_ms=0.3 lost_percent=0 "]]);
    }
}

#[test]
fn a_leader_does_not_suggest_its_own_network_if_a_peer_may_be_at_fault() {
    let distant = LinkQuality { round_trip: 280 * MILLI, usual_round_trip: 140 * MILLI, lost_percent: 1, ..GOOD };
    let busy = LinkQuality { round_trip: 50 * MILLI, ..GOOD };
    for (links, has_dead_peer) in [
        (&[LOSSY][..], false),
        (&[LOSSY, GOOD], false),
        (&[distant; 2], false),
        (&[busy; 2], false),
        (&[LOSSY; 4], true),
    ] {
        let (mut drivers, leader) = with_leader(Drivers::new(links.len() + 1, SyncPolicy::Sync));
        let logged = Logged::at(LevelFilter::INFO);
        measure(&drivers, leader, links);
        if has_dead_peer {
            drivers.crash(leader % 5 + 1, Crash::PowerCut);
        }

        drivers.pass(10 * SECOND);
        assert_eq!(drivers.leader(), Some(leader));
        assert_lines(&take(&logged, &[OWN_NETWORK, GOOD_LINK]), &[]);
    }
}

#[test]
fn one_link_that_keeps_losing_packets_is_named_by_its_sender() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    for node in [leader, others(leader)[0]] {
        let mut lines_after = |seconds, lost_percent, loses_each_second| {
            measure(&drivers, node, &[LinkQuality { lost_percent, loses_each_second, ..GOOD }, GOOD]);
            drivers.pass(seconds * SECOND);
            logged.take()
        };

        assert_lines(&lines_after(6, 60, false), &[]);
        assert_lines(&lines_after(6, 4, true), &[]);
        let fields = format!("node={node} peer={} rtt_ms=0.3 lost_percent=5 ", others(node).iter().min().expect("two"));
        assert_lines(&lines_after(35, 5, true), &[&["keeps losing packets", &fields], &["repeats=1"], &["repeats=2"]]);
        assert_lines(&lines_after(6, 3, false), &[]);
        assert_lines(&lines_after(6, 0, false), &[&["no longer loses packets"]]);
    }
}

#[test]
fn a_leader_that_lacks_processor_time_does_not_suggest_its_network() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    drivers.node_mut(leader).pace = 100 * MILLI;
    measure(&drivers, leader, &[QUEUED; 2]);
    drivers.pass(10 * SECOND);
    assert_eq!(drivers.leader(), Some(leader));
    assert_lines(&take(&logged, &[OWN_NETWORK]), &[]);
}

#[test]
fn a_node_that_is_behind_tells_missing_entries_from_a_slow_state_machine() {
    for lacks_entries in [true, false] {
        let (mut drivers, leader) = led_with_small_logs();
        let logged = Logged::at(LevelFilter::INFO);
        let [behind, _] = others(leader);
        measure(&drivers, behind, &[LOSSY; 2]);
        if lacks_entries {
            drivers.set_full(&[behind], true);
        } else {
            drivers.node_mut(behind).next_work = Micros::MAX;
        }

        for _ in 0..40 {
            drivers.command(leader, &"x".repeat(60_000)).expect("committed");
        }
        drivers.pass(10 * SECOND);

        let cause = if lacks_entries {
            format!("cause=\"the entries have not arrived\" peer={leader} rtt_ms=0.3 lost_percent=35 ")
        } else {
            "cause=\"the state machine is slow\" ".to_owned()
        };
        let lines = take(&logged, &["this node is behind"]);
        assert_matches!(&lines[..], [line] if line.ends_with(&cause), "{lines:#?}");
        drivers.set_full(&[behind], false);
    }
}

#[test]
fn a_follower_whose_disk_holds_up_its_entries_does_not_blame_the_network() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    drivers.node_mut(others(leader)[0]).disk_stalls = true;
    for _ in 0..40 {
        drivers.command(leader, &"x".repeat(1 << 20)).expect("committed");
    }
    drivers.pass(10 * SECOND);
    assert_lines(&take(&logged, &["this node is behind"]), &[&["cause=\"this node's disk is slow\""]]);
}

#[test]
fn a_store_that_waits_for_its_log_is_not_called_slow() {
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut drivers = Drivers::of(|| DiskLedgerWorkload.machine(), 3, options, |_| ());
    drivers.run(2 * SECOND, |_| false);
    let leader = drivers.leader().expect("a leader");
    let logged = Logged::at(LevelFilter::INFO);

    drivers.node_mut(others(leader)[0]).disk_stalls = true;
    let payload = encode::<OnDisk<DiskLedger>>(None, &0).expect("a command");
    let reply: oneshot::Sender<Result<u64, _>> = oneshot::channel().0;
    drivers.submit(leader, PendingProposal::new(EntryKind::Command, payload, reply, drivers.now + SECOND));
    drivers.run(10 * SECOND, |_| false);
    assert_lines(&take(&logged, &["this node is behind"]), &[&["the store waits for the syncs of the log"]]);
}

#[test]
fn a_follower_that_stalls_again_and_again_causes_few_lines_and_the_last_one_is_true() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    let [flapping, _] = others(leader);
    for _ in 0..12 {
        drivers.hub.isolate(flapping, true);
        drivers.pass(6 * SECOND);
        drivers.hub.isolate(flapping, false);
        drivers.pass(SECOND);
    }
    drivers.pass(61 * SECOND);

    let lines = take(&logged, &[STALLS, ADVANCES]);
    assert!((7..=10).contains(&lines.len()), "{lines:#?}");
    assert_lines(&lines[..2], &[&[STALLS], &[ADVANCES]]);
    assert_lines(&lines[lines.len() - 1..], &[&[ADVANCES, "changes="]]);
}

#[test]
fn a_follower_that_stays_down_is_named_at_growing_intervals() {
    let (mut drivers, leader) = led();
    let logged = Logged::at(LevelFilter::INFO);
    drivers.crash(others(leader)[0], Crash::PowerCut);
    drivers.pass(40 * SECOND);
    assert_lines(&take(&logged, &[STALLS, ADVANCES]), &[&[STALLS], &[STALLS, "repeats=1"], &[STALLS, "repeats=2"]]);
}

#[test]
fn only_a_step_of_the_wall_clock_by_more_than_a_minute_is_logged() {
    let mut drivers = alone();
    let logged = Logged::at(LevelFilter::INFO);
    let mut lines_after = |step: i64| {
        drivers.wall = drivers.wall.saturating_add_signed(step * 1_000_000);
        drivers.pass(SECOND);
        take(&logged, &["wall clock"])
    };

    assert_lines(&lines_after(60), &[]);
    assert_lines(&lines_after(-60), &[]);
    assert_lines(&lines_after(7200), &[&["stepped forward by 7200 s", "node=1 step_s=7200 "]]);
    assert_lines(&lines_after(-61), &[&["stepped back by 61 s", "step_s=-61 "]]);

    drivers.node_mut(1).next_turn = drivers.now + 600 * SECOND;
    drivers.pass(601 * SECOND);
    assert_lines(&take(&logged, &["wall clock"]), &[]);
}
