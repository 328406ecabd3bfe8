//! Watches, events and metrics of a node.

use std::assert_matches;
use std::pin::pin;
use std::task::{Context, Poll, Waker};

use super::drivers::{Drivers, led};
use crate::core::RaftRole;
use crate::node::events::{EventSink, EventsError, KEPT, NodeEvent, NodeEvents};
use crate::node::metrics::leases::LEASES_NAME;
use crate::node::metrics::peers::PEER_NAMES;
use crate::node::metrics::proposals::PROPOSE_NAMES;
use crate::node::metrics::transfers::TRANSFERS_NAME;
use crate::node::metrics::{NodeMetrics, READS_NAME, ROOM_NAMES};
use crate::node::{NodeView, NodeWatch};
use crate::test_recorder::Figures;

const SECOND: u64 = 1_000_000;

/// What a future has at once, if anything.
pub(super) fn at_once<T>(future: impl Future<Output = T>) -> Option<T> {
    let mut context = Context::from_waker(Waker::noop());
    match pin!(future).poll(&mut context) {
        Poll::Ready(value) => Some(value),
        Poll::Pending => None,
    }
}

fn change(watch: &mut NodeWatch) -> Option<NodeView> {
    at_once(watch.changed()).map(|view| view.expect("it runs"))
}

/// What has happened since.
pub(super) fn drain(events: &mut NodeEvents) -> Vec<NodeEvent> {
    std::iter::from_fn(|| at_once(events.next())).map(|event| event.expect("none is missed")).collect()
}

#[test]
fn a_watch_reports_every_kind_of_change() {
    let (mut drivers, leader) = led();
    let follower = leader % 3 + 1;
    let mut watch = drivers.node(follower).context.watch_status();
    let first = watch.current();
    assert_eq!((first.role, first.leader), (RaftRole::Follower, Some(leader)));
    let members = first.membership.as_ref().expect("a configuration").members();
    assert_eq!((members.count(), first.configured), (3, 1));
    drivers.run(SECOND, |_| false);
    assert_eq!(change(&mut watch), None, "nothing but heartbeats");

    drop(drivers.propose(leader, "a"));
    drivers.run(SECOND, |_| false);
    let second = change(&mut watch).expect("a change");
    assert_eq!((second.commit, second.applied), (first.commit + 1, first.applied + 1));
    assert_eq!(second.commit, second.applied);
    assert_eq!(change(&mut watch), None, "it was seen");

    drivers.hub.isolate(leader, true);
    let another = |drivers: &Drivers| drivers.leader().is_some_and(|now| now != leader);
    assert!(drivers.run(2 * SECOND, another));
    drivers.run(SECOND, |_| false);
    let third = change(&mut watch).expect("a change");
    assert!(third.term > second.term, "{third:?}");
    assert_eq!(third.leader, drivers.leader());
}

/// Before the driver's next turn, which on an idle node may be a while.
#[test]
fn a_watch_reports_applied_entries_at_once() {
    let (mut drivers, leader) = led();
    let follower = leader % 3 + 1;
    drivers.node_mut(follower).apply_pace = SECOND / 1000;
    let mut watch = drivers.node(follower).context.watch_status();
    let before = watch.current().applied;
    drop(drivers.propose(leader, "a"));
    let applied = |drivers: &Drivers| drivers.node(follower).context.applied_index() > before;
    assert!(drivers.run(SECOND, applied));
    let view = change(&mut watch).expect("a change");
    assert_eq!(view.applied, before + 1);
}

#[test]
fn listeners_get_events_of_leadership_and_the_disk() {
    let (mut drivers, leader) = led();
    let mut events = drivers.node(leader).context.events.listen();
    drop(drivers.propose(leader, "a"));
    drivers.run(SECOND, |_| false);
    assert_eq!(drain(&mut events), [], "a command is no event");

    let term = drivers.node(leader).context.published().term;
    drivers.node_mut(leader).disk_stalls = true;
    drop(drivers.propose(leader, "b"));
    drivers.run(SECOND, |_| false);
    drivers.node_mut(leader).disk_stalls = false;
    drivers.run(SECOND, |_| false);

    let heard = drain(&mut events);
    let stepped_down = |event: &NodeEvent| matches!(event, NodeEvent::SteppedDown { term: of, .. } if *of == term);
    assert_eq!(heard.first(), Some(&NodeEvent::DiskStalls), "{heard:?}");
    assert!(heard.iter().any(stepped_down), "{heard:?}");
    assert!(heard.contains(&NodeEvent::DiskAnswers), "{heard:?}");
}

#[test]
fn a_transfer_event_names_the_new_leader() {
    let (mut drivers, leader) = led();
    let to = leader % 3 + 1;
    let mut events = drivers.node(leader).context.events.listen();
    let mut elsewhere = drivers.node(to).context.events.listen();
    drivers.transfer(leader, Some(to));
    assert!(drivers.run(SECOND, |drivers| drivers.leader() == Some(to)));
    drivers.run(SECOND, |_| false);
    let heard = drain(&mut events);
    assert_eq!(heard.last(), Some(&NodeEvent::HandedOver { to }), "{heard:?}");
    let heard = drain(&mut elsewhere);
    assert_matches!(heard[..], [NodeEvent::BecameLeader { .. }, NodeEvent::Leading { .. }], "{heard:?}");
}

#[test]
fn a_slow_listener_learns_how_many_events_it_missed() {
    let sink = EventSink::default();
    sink.send(NodeEvent::DiskStalls);
    let mut events = sink.listen();
    for from in 0..KEPT as u64 + 3 {
        sink.send(NodeEvent::Truncated { from });
    }
    assert_eq!(at_once(events.next()), Some(Err(EventsError::Missed(3))));
    let next = NodeEvent::Truncated { from: 3 };
    assert_eq!(at_once(events.next()), Some(Ok(next)));
    sink.close();
    assert_eq!(drain_to_end(&mut events), KEPT - 1);
    assert_eq!(at_once(sink.listen().next()), Some(Err(EventsError::Stopped)));
}

fn drain_to_end(events: &mut NodeEvents) -> usize {
    let mut heard = 0;
    while at_once(events.next()).expect("closed") != Err(EventsError::Stopped) {
        heard += 1;
    }
    heard
}

#[test]
fn metrics_equal_the_status() {
    let figures = Figures::default();
    let (mut drivers, leader) = metrics::with_local_recorder(&figures, led);
    for command in ["a", "b", "c"] {
        drop(drivers.propose(leader, command));
    }
    drivers.run(SECOND, |_| false);

    for node in 1..=3 {
        let leads = node == leader;
        assert_eq!(figures.gauge("is_leader", node) == 1.0, leads);
        assert_eq!(figures.of("elections_won_total", node), u64::from(leads));
        assert_eq!(figures.gauge("leader", node), leader as f64);

        let context = &drivers.node(node).context;
        let published = context.published();
        assert_eq!(figures.gauge("term", node), published.term as f64);
        let commit = context.commit_index() as f64;
        assert_eq!(figures.gauge("commit_index", node), commit);
        assert_eq!(figures.gauge("applied_index", node), commit);
        assert_eq!(figures.gauge("apply_lag", node), 0.0);
        assert_eq!(figures.gauge("members", node), 3.0);

        assert_eq!(figures.of("log_entries_total", node) as f64, commit);
        assert!(figures.of("log_syncs_total", node) > 0);
        assert!(figures.of("log_entry_bytes_total", node) > 0);
        // Each sync that was counted was timed.
        let syncs = figures.of("log_syncs_total", node);
        assert_eq!(figures.of("log_sync_duration_seconds", node), syncs);
        assert!(figures.gauge("log_segments", node) >= 1.0);
        assert_eq!(figures.gauge("log_oldest_unsynced_seconds", node), 0.0);
        assert!(figures.of("elections_started_total", node) >= u64::from(leads));

        let level = published.configuration.as_ref().expect("one").feature_level;
        assert_eq!(figures.gauge("feature_level", node), f64::from(level));
        let release = format!("{node}/{}", env!("CARGO_PKG_VERSION"));
        assert_eq!(figures.gauge("build_info", release), 1.0);
        assert!(figures.gauge("proposals_queue_limit", node) > 0.0);

        // Three proposals in a batch each, or fewer.
        let batches = figures.of("batch_entries", node);
        assert_eq!(figures.of("commit_duration_seconds", node), batches);
        assert_eq!(batches > 0, leads);
        assert_eq!(figures.of("digest_mismatches_total", node), 0);
        let applies = figures.of("apply_duration_seconds", node);
        assert!(applies > 0 && applies == figures.of("apply_batch_entries", node));
        let synced = figures.of("log_synced_bytes_total", node);
        assert!(synced > figures.of("log_entry_bytes_total", node));
        assert!((1..20).contains(&figures.of("log_meta_updates_total", node)));
    }

    drivers.node_mut(leader).disk_stalls = true;
    drop(drivers.propose(leader, "d"));
    drivers.run(SECOND, |_| false);
    let waited = figures.gauge("log_oldest_unsynced_seconds", leader);
    assert!((0.5..=1.0).contains(&waited), "{waited}");
}

#[test]
fn states_that_differ_are_counted_where_that_is_seen() {
    let figures = Figures::default();
    let (mut drivers, leader) = metrics::with_local_recorder(&figures, led);
    let wrong = leader % 3 + 1;
    let index = drivers.node(leader).context.commit_index();
    for node in 1..=3 {
        let digest = u128::from(node == wrong);
        drivers.node(node).context.digests.note(index, digest);
    }
    drivers.run(2 * SECOND, |_| false);
    for node in 1..=3 {
        let seen = figures.of("digest_mismatches_total", node);
        assert_eq!(seen, u64::from(node == wrong), "{node}");
    }
}

#[test]
fn a_leader_shows_how_far_each_peer_is_until_it_leads_no_more() {
    let figures = Figures::default();
    metrics::with_local_recorder(&figures, || {
        let (mut drivers, leader) = led();
        drivers.run(SECOND, |_| false);

        let commit = drivers.node(leader).context.commit_index() as f64;
        let of = |peer| format!("{leader}/{peer}");
        let others = (1..=3).filter(|node| *node != leader);
        for peer in others.clone() {
            let at = |name: &str| figures.gauge(name, of(peer));
            assert_eq!(at("peer_match_index"), commit);
            assert_eq!(at("peer_inflight_bytes"), 0.0);
            assert!(at("peer_last_contact_seconds") < 1.0);
        }

        let lost = others.clone().next().expect("one");
        drivers.hub.isolate(lost, true);
        drivers.run(2 * SECOND, |_| false);
        assert!(figures.gauge("peer_last_contact_seconds", of(lost)) > 1.0);

        drivers.hub.isolate(leader, true);
        drivers.run(5 * SECOND, |drivers| drivers.node(leader).context.published().role != RaftRole::Leader);
        drivers.run(SECOND, |_| false);
        for peer in others {
            assert_eq!(figures.gauge("peer_match_index", of(peer)), 0.0);
            assert_eq!(figures.gauge("peer_last_contact_seconds", of(peer)), 0.0);
        }
    });
}

/// An alert rests on this figure.
#[test]
fn a_dead_member_stays_stalled_without_writes() {
    let figures = Figures::default();
    metrics::with_local_recorder(&figures, || {
        let (mut drivers, leader) = led();
        let (dead, idle) = (leader % 3 + 1, (leader + 1) % 3 + 1);
        let stalled = |peer| figures.gauge("peer_stalled_seconds", format!("{leader}/{peer}"));
        drivers.stop(dead);
        drivers.run(70 * SECOND, |_| false);
        assert!(stalled(dead) > 60.0, "{}", stalled(dead));
        assert_eq!(stalled(idle), 0.0);
        drivers.start(dead);
        drivers.run(SECOND, |_| false);
        assert_eq!(stalled(dead), 0.0);
    });
}

#[test]
fn every_metric_is_documented() {
    let text = concat!(
        include_str!("../../../docs/operations/metrics.md"),
        include_str!("../../../docs/conveyor/operating.md")
    );
    let more = [&READS_NAME, &LEASES_NAME, &TRANSFERS_NAME]
        .into_iter()
        .chain(&PROPOSE_NAMES)
        .chain(&ROOM_NAMES)
        .chain(&PEER_NAMES);
    for name in NodeMetrics::NAMES.iter().chain(more) {
        assert!(text.contains(&format!("`{name}`")), "{name}");
    }
}
