//! When snapshots are taken, what the log keeps, and how transfers go.

use std::assert_matches;

use super::drivers::{Drivers, Journal, arrival, led, with_leader};
use super::quarantine::{commit, equal, restart};
use super::snapshots::receive;
use super::watching::drain;
use crate::core::{Class, Configuration, FEATURES, Heartbeat, Message, SnapshotOffer, SnapshotStatus};
use crate::entry::EntryBatch;
use crate::network::{LocalFacts, NetworkEvent, PeerFacts};
use crate::node::apply::snapshotter::SnapshotEvent;
use crate::node::events::NodeEvent;
use crate::node::inbox::Request;
use crate::node::proposal::command_run::{RunBuilder, RunReply};
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::start::one_thread::CLUSTER;
use crate::snapshot::{REPLICA_FORMAT, SnapshotHead, SnapshotOptions, StoredSnapshot};
use crate::test_recorder::Figures;
use crate::types::{AdviceKind, ClusterId, EntryKind, Incarnation, LogId, LogIndex, Micros, NodeId};
use crate::wal::{Crash, Files, SyncPolicy};

const MILLI: Micros = 1_000;
const SECOND: Micros = 1_000_000;
const ALL: [NodeId; 3] = [1, 2, 3];

fn led_with(nodes: &[NodeId], edit: impl FnOnce(&mut SnapshotOptions)) -> (Drivers, NodeId) {
    let mut drivers = Drivers::new(nodes.len(), SyncPolicy::Sync);
    edit(&mut drivers.snapshots);
    restart(&mut drivers, nodes);
    with_leader(drivers)
}

impl Drivers {
    fn request_snapshot(&mut self, node: NodeId) {
        let context = &self.node(node).context;
        (context.inbox).request(Request::Snapshot(context.applied_index()));
        self.run(200 * MILLI, |_| false);
    }

    fn log_start(&self, node: NodeId) -> LogIndex {
        self.node(node).driver.core().log_start().index
    }

    /// The name of a node's only snapshot.
    fn snapshot_file(&self, node: NodeId) -> String {
        let mut names = self.disks[node as usize - 1].list().expect("names");
        names.retain(|name| name.starts_with("snap-"));
        assert_eq!(names.len(), 1, "{names:?}");
        names.remove(0)
    }

    /// Delivers an event to a node. Returns what the node sends in the next millisecond.
    fn reaction(&mut self, node: NodeId, event: NetworkEvent) -> Vec<(NodeId, Message)> {
        self.node(node).sent.lock().expect("sent").clear();
        self.node(node).context.inbox.deliver(&mut vec![event]);
        self.run(MILLI, |_| false);
        self.node(node).sent.lock().expect("sent").clone()
    }

    /// Commits commands one by one. Returns where `node` took snapshots.
    fn snapshots_during(&mut self, node: NodeId, count: usize, bytes: usize) -> Vec<LogIndex> {
        let mut events = self.node(node).context.events.listen();
        for _ in 0..count {
            let leader = self.leader().expect("a leader");
            commit(self, leader, &"x".repeat(bytes));
            self.run(150 * MILLI, |_| false);
        }
        let taken = |event| match event {
            NodeEvent::SnapshotTaken { last } => Some(last.index),
            _ => None,
        };
        drain(&mut events).into_iter().filter_map(taken).collect()
    }
}

/// Commands of 10,000 bytes are at indexes 3 to 16. Each takes three pages, and so do the first two entries together
/// with the mark of an idle log.
#[test]
fn snapshots_follow_the_thresholds_and_leave_a_tail() {
    for (entries, bytes, times_last, expected) in [
        (0, 0, 0, &[][..]),
        (5, 0, 0, &[5, 10, 15]),
        (0, 47_000, 0, &[5, 9, 13]),
        (3, 47_000, 0, &[3, 6, 9, 12, 15]),
        (9, 47_000, 0, &[5, 9, 13]),
        (3, 0, 2, &[3, 6, 13]),
    ] {
        let (mut drivers, node) = led_with(&[1], |options| {
            (options.every_entries, options.every_bytes) = (entries, bytes);
            (options.times_last, options.keep_tail_entries) = (times_last, 2);
        });
        drivers.run(SECOND, |_| false);
        assert_eq!(drivers.snapshots_during(node, 14, 10_000), expected);
        let start = expected.last().map_or(0, |last| last - 2);
        assert_eq!(drivers.log_start(node), start);
    }

    let (mut drivers, node) = led_with(&[1], |options| {
        (options.every_entries, options.times_last) = (6, 0);
        (options.keep_tail_entries, options.keep_tail_bytes) = (5, 150_000);
    });
    assert_eq!(drivers.snapshots_during(node, 4, 70_000), [6]);
    assert_eq!(drivers.log_start(node), 4, "two commands fit the tail");

    restart(&mut drivers, &[node]);
    let (mut drivers, node) = with_leader(drivers);
    assert_eq!(drivers.snapshots_during(node, 6, 1), [12]);
}

#[test]
fn the_default_number_of_entries_causes_no_snapshot_within_five_seconds_of_the_last() {
    let (mut drivers, node) = led_with(&[1], |_| {});
    drivers.run(SECOND, |_| false);
    let began = drivers.now;
    drivers.request_snapshot(node);
    let mut events = drivers.node(node).context.events.listen();
    let mut is_taken = || drain(&mut events).iter().any(|event| matches!(event, NodeEvent::SnapshotTaken { .. }));

    let mut builder = RunBuilder::new(250);
    (0..250).for_each(|_| builder.push(&mut encode::<Journal>(None, &String::new()).expect("a command")));
    let runs = builder.finish();
    let (sink, _answers) = tokio::sync::mpsc::unbounded_channel();
    let due_at = drivers.node(node).context.applied_index() + SnapshotOptions::default().every_entries;
    for _ in 0..4 {
        for run in std::iter::repeat_n(&runs, 100).flatten() {
            let reply = RunReply { sink: sink.clone(), tickets: 0..run.count, timer: Default::default() };
            let proposal = drivers.proposal(EntryKind::Command, run.payload.clone(), Reply::Run(reply));
            drivers.submit(node, PendingProposal { count: run.count, ..proposal });
        }
        drivers.run(100 * MILLI, |_| false);
    }
    assert_eq!(drivers.node(node).context.applied_index(), due_at);

    drivers.run(began + 5 * SECOND - MILLI - drivers.now, |_| false);
    assert!(!is_taken());
    assert!(drivers.run(2 * SECOND, |_| is_taken()));
}

#[test]
fn nodes_take_large_snapshots_at_different_entries_but_a_requested_one_at_once() {
    const COMMAND: usize = 128 << 10;
    let (mut drivers, leader) = led_with(&ALL, |options| (options.every_entries, options.times_last) = (0, 1));
    let newest = |drivers: &Drivers| ALL.map(|node| drivers.node(node).context.published().snapshot);
    for _ in 0..8 {
        commit(&mut drivers, leader, &"x".repeat(8 * COMMAND));
    }
    drivers.run(SECOND, |_| false);

    for node in ALL {
        drivers.request_snapshot(node);
    }
    let requested = drivers.node(leader).context.applied_index();
    let indexes = |drivers: &Drivers| newest(drivers).map(|last| last.expect("taken").index);
    assert_eq!(indexes(&drivers), [requested; 3]);

    drivers.snapshots.every_entries = 1;
    restart(&mut drivers, &ALL);
    let (mut drivers, leader) = with_leader(drivers);
    drivers.snapshots_during(leader, 65, COMMAND);
    let waits = indexes(&drivers).map(|index| index - requested);
    assert!(waits.iter().all(|wait| (49..=66).contains(wait)), "{waits:?}");
    assert!(waits.iter().any(|wait| *wait != waits[0]), "{waits:?}");
}

#[test]
fn the_files_that_a_snapshot_frees_stay_although_the_log_is_quiet() {
    let (mut drivers, node) = led_with(&[1], |options| options.keep_tail_entries = 0);
    let free_files = |drivers: &Drivers| {
        let names = drivers.disks[0].list().expect("names");
        names.iter().filter(|name| name.starts_with("pool-")).count()
    };
    for _ in 0..36 {
        commit(&mut drivers, node, &"x".repeat(1 << 20));
    }
    drivers.run(SECOND, |_| false);
    drivers.request_snapshot(node);
    assert_eq!(free_files(&drivers), 5, "a segment holds seven commands");
    drivers.run(32 * SECOND, |_| false);
    assert_eq!(free_files(&drivers), 5);
}

/// Each sync takes a unit, and so does the mark after an idle second.
#[test]
fn small_commands_count_with_the_space_that_they_take() {
    for (unit, pause, each) in [(4 << 10, 0, 12), (64 << 10, 0, 12), (4 << 10, SECOND, 6)] {
        let mut drivers = Drivers::new(1, SyncPolicy::Sync);
        let options = &mut drivers.snapshots;
        (options.every_bytes, options.times_last) = (unit * 23 / 2, 0);
        (options.keep_tail_bytes, options.keep_tail_entries) = (4 * unit, 8);
        drivers.crash(1, Crash::PowerCut);
        drivers.disks[0].set_unit(unit as u32);
        drivers.start(1);
        let (mut drivers, node) = with_leader(drivers);

        let mut taken = Vec::new();
        for _ in 0..4 * each {
            drivers.snapshots_during(node, 1, 1);
            drivers.run(pause, |_| false);
            taken.extend(drivers.node(node).context.published().snapshot);
        }

        taken.dedup();
        let [.., before, last] = taken[..] else {
            panic!("{taken:?} in units of {unit}");
        };
        assert_eq!(last.index - before.index, each);
        assert_eq!(last.index - drivers.log_start(node), each / 3);
    }
}

#[test]
fn padding_alone_causes_no_snapshot_while_the_log_is_small() {
    let (mut drivers, node) = led_with(&[1], |options| options.every_entries = 3);
    assert_eq!(drivers.snapshots_during(node, 1, 1_000), [3]);
    assert_eq!(drivers.snapshots_during(node, 9, 1), [0; 0]);
}

/// The bytes of the entries trigger a compaction, however few they are.
#[test]
fn a_few_large_entries_are_compacted() {
    let (mut drivers, node) = led_with(&[1], |options| options.keep_tail_bytes = 1 << 20);
    drivers.snapshots_during(node, 5, 1_800_000);
    drivers.request_snapshot(node);
    assert_eq!(drivers.log_start(node), 7);
}

#[test]
fn a_snapshot_that_cannot_be_written_is_tried_again_each_second() {
    let (mut drivers, node) = led_with(&[1], |options| options.every_entries = 3);
    let mut events = drivers.node(node).context.events.listen();

    for requested in [false, true] {
        drivers.node_mut(node).writing_fails = true;
        assert_eq!(drivers.snapshots_during(node, 1, 1), [0; 0]);
        if requested {
            drivers.request_snapshot(node);
        }
        drivers.run(2 * SECOND + 200 * MILLI, |_| false);
        let failed = |event: &NodeEvent| matches!(event, NodeEvent::SnapshotFailed { .. });
        let heard = drain(&mut events);
        assert_matches!(heard[0], NodeEvent::AdviceChanged { kind: AdviceKind::SnapshotFails, text: Some(_) });
        assert!(heard.len() == 4 && heard[1..].iter().all(failed), "{heard:?}");

        drivers.node_mut(node).writing_fails = false;
        drivers.run(3 * SECOND, |_| false);
        let last = drivers.node(node).applied().id;
        // The state has that snapshot already.
        drivers.request_snapshot(node);
        let ended = NodeEvent::AdviceChanged { kind: AdviceKind::SnapshotFails, text: None };
        assert_eq!(drain(&mut events), [ended, NodeEvent::SnapshotTaken { last }]);
    }
}

#[test]
fn only_a_leader_keeps_entries_for_a_silent_peer_and_not_for_long() {
    let (mut drivers, leader) = led_with(&ALL, |options| options.keep_for_peers_entries = 100);
    let (away, follower) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    let held = drivers.node(away).context.applied_index();
    drivers.hub.isolate(away, true);
    drivers.snapshots_during(leader, 2, 1);
    drivers.request_snapshot(follower);
    assert_eq!(drivers.log_start(follower), held + 2);
    drivers.request_snapshot(leader);
    drivers.run(2 * SECOND, |_| false);
    assert_eq!(drivers.log_start(leader), held);
    drivers.run(SECOND, |_| false);
    assert_eq!(drivers.log_start(leader), held + 2);
}

/// The log may hold the bytes between two snapshots, and as many again as the snapshot has.
#[test]
fn the_entries_for_a_slow_peer_are_limited_in_bytes() {
    const COMMAND: usize = 70_000;
    let (mut drivers, leader) = led_with(&ALL, |options| {
        (options.every_bytes, options.times_last) = (2 * COMMAND as u64, 1);
        (options.keep_tail_bytes, options.keep_for_peers_entries) = (0, 1000);
    });
    let slow = leader % 3 + 1;
    drivers.run(SECOND, |_| false);
    let held = drivers.node(slow).context.applied_index();

    drivers.node_mut(slow).disk_stalls = true;
    drivers.snapshots_during(leader, 3, COMMAND);
    drivers.request_snapshot(leader);
    // The state has every command, so the limit stays as it is only without further snapshots.
    drivers.node_mut(leader).writing_stalls = true;
    drivers.snapshots_during(leader, 2, COMMAND);
    assert_eq!(drivers.log_start(leader), held);

    drivers.snapshots_during(leader, 2, COMMAND);
    assert!(drivers.log_start(leader) > held);

    drivers.node_mut(leader).writing_stalls = false;
    drivers.node_mut(slow).disk_stalls = false;
    assert!(drivers.run(20 * SECOND, |drivers| drivers.applied(slow).len() == 7));
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Trouble {
    Nothing,
    Reconnect,
    FileDamaged,
    FileLost,
}

/// One node comes back by a snapshot again and again, at 20 ms for a chunk.
#[test]
fn transfers_keep_their_rate_get_over_trouble_and_are_counted() {
    use Trouble::{FileDamaged, FileLost, Nothing, Reconnect};
    let figures = Figures::default();
    let (mut drivers, leader) = metrics::with_local_recorder(&figures, || {
        led_with(&ALL, |options| {
            (options.chunk_bytes, options.send_bytes_per_second) = (512, 512 * 50);
            (options.every_entries, options.every_bytes, options.times_last) = (2, 0, 0);
        })
    });
    let away = leader % 3 + 1;
    let ended = |node, how| figures.of("snapshot_transfers_total", format!("{node}/{how}"));

    for (nth, trouble) in (1..).zip([Nothing, Reconnect, FileDamaged, FileLost]) {
        drivers.hub.isolate(away, true);
        let before = drivers.node(away).driver.snapshot_counters();
        drivers.snapshots_during(leader, 2, 1_000);
        let (name, disk) = (drivers.snapshot_file(leader), &drivers.disks[leader as usize - 1]);
        let len = disk.size(&name).expect("a file");
        match trouble {
            FileDamaged => assert!(disk.rot(&name, len / 2, 1)),
            FileLost => disk.remove(&name).expect("a file"),
            Nothing | Reconnect => {}
        }

        let chunks = |drivers: &Drivers| drivers.node(leader).driver.snapshot_counters().chunks_sent;
        let first = chunks(&drivers);
        drivers.hub.isolate(away, false);
        assert!(drivers.run(5 * SECOND, |drivers| chunks(drivers) > first), "{trouble:?}");
        let begun = drivers.now;
        if trouble == Reconnect {
            drivers.run(30 * MILLI, |_| false);
            drivers.hub.isolate(away, true);
            drivers.hub.isolate(away, false);
        }

        let installed = |drivers: &Drivers| drivers.node(away).driver.snapshot_counters().installed == nth;
        assert!(drivers.run(5 * SECOND, installed), "{trouble:?}");
        if trouble != FileDamaged {
            let count = len.div_ceil(512);
            assert_eq!(chunks(&drivers) - first, count, "{trouble:?}");
            assert_eq!(drivers.now - begun, (count - 1) * 20 * MILLI, "{trouble:?}");
        }

        drivers.run(SECOND, |_| false);
        assert_eq!(drivers.snapshot_file(away), name);
        let after = drivers.node(away).driver.snapshot_counters();
        assert_eq!(after.taken, before.taken, "thresholds count from the install");
        assert_eq!((ended(leader, "sent"), ended(away, "received")), (nth, nth));
        assert!(nth > 2 || ended(leader, "given_up") == 0);
        assert_eq!(figures.gauge("snapshot_bytes", away), len as f64);
    }

    assert_eq!(ended(away, "damaged"), 1);
    let taken = drivers.node(leader).driver.snapshot_counters().taken;
    assert_eq!(figures.of("snapshot_duration_seconds", leader), taken);
}

#[test]
fn a_transfer_does_not_wait_for_the_answer_to_each_chunk() {
    let (mut drivers, leader) = led_with(&ALL, |options| options.chunk_bytes = 512);
    let away = leader % 3 + 1;
    drivers.hub.isolate(away, true);
    drivers.snapshots_during(leader, 4, 20_000);
    drivers.request_snapshot(leader);
    drivers.run(5 * SECOND, |_| false);
    drivers.node_mut(away).pace = 30 * MILLI;
    drivers.hub.isolate(away, false);
    let counters = |drivers: &Drivers, node| drivers.node(node).driver.snapshot_counters();
    assert!(drivers.run(5 * SECOND, |drivers| counters(drivers, leader).chunks_sent > 0));
    assert!(drivers.run(SECOND, |drivers| counters(drivers, away).installed == 1));
    assert!(counters(&drivers, leader).chunks_sent > 150);
}

#[test]
fn transfers_to_two_peers_share_the_rate() {
    let (mut drivers, leader) = led_with(&[1, 2, 3, 4, 5], |options| {
        (options.chunk_bytes, options.send_bytes_per_second) = (512, 512 * 50);
        (options.every_entries, options.every_bytes, options.times_last) = (2, 0, 0);
    });
    let away = [leader % 5 + 1, (leader + 1) % 5 + 1];
    away.iter().for_each(|node| drivers.hub.isolate(*node, true));
    drivers.snapshots_during(leader, 4, 1_000);
    let name = drivers.snapshot_file(leader);
    let len = drivers.disks[leader as usize - 1].size(&name).expect("a file");

    let counters = |drivers: &Drivers, node| drivers.node(node).driver.snapshot_counters();
    away.iter().for_each(|node| drivers.hub.isolate(*node, false));
    assert!(drivers.run(5 * SECOND, |drivers| counters(drivers, leader).chunks_sent > 0));
    let begun = drivers.now;
    let installed = |drivers: &Drivers| away.iter().all(|node| counters(drivers, *node).installed == 1);
    assert!(drivers.run(5 * SECOND, installed));

    let count = 2 * len.div_ceil(512);
    assert_eq!(counters(&drivers, leader).chunks_sent, count);
    // The last chunk of each is shorter.
    let at_the_rate = (count - 2) * 20 * MILLI..=(count - 1) * 20 * MILLI;
    assert!(at_the_rate.contains(&(drivers.now - begun)));
}

/// The second receiver begins later, so the file is still needed when the first has it.
#[test]
fn a_replaced_snapshot_stays_until_its_last_receiver_has_it() {
    let (mut drivers, leader) = led_with(&[1, 2, 3, 4, 5], |options| {
        (options.chunk_bytes, options.send_bytes_per_second) = (512, 512 * 10);
        options.keep_for_peers_entries = 2;
    });
    let away = [leader % 5 + 1, (leader + 1) % 5 + 1];
    away.iter().for_each(|node| drivers.hub.isolate(*node, true));
    drivers.snapshots_during(leader, 8, 1_000);
    drivers.request_snapshot(leader);
    let name = drivers.snapshot_file(leader);
    let len = drivers.disks[leader as usize - 1].size(&name).expect("a file");

    for node in away {
        drivers.hub.isolate(node, false);
        drivers.run(600 * MILLI, |_| false);
    }
    drivers.snapshots_during(leader, 2, 1);
    drivers.request_snapshot(leader);

    let counters = |drivers: &Drivers, node| drivers.node(node).driver.snapshot_counters();
    assert_eq!(counters(&drivers, leader).taken, 2);
    for node in away {
        assert_eq!(counters(&drivers, node).installed, 0);
        assert!(drivers.run(5 * SECOND, |drivers| counters(drivers, node).installed == 1));
    }

    drivers.run(SECOND, |_| false);
    assert_eq!(counters(&drivers, leader).chunks_sent, 2 * len.div_ceil(512));
    assert_ne!(drivers.snapshot_file(leader), name);
    for node in away {
        assert_eq!(drivers.snapshot_file(node), name);
        assert_eq!(drivers.applied(node), drivers.applied(leader));
    }
}

#[test]
fn a_received_snapshot_that_is_not_installed_is_answered_and_removed() {
    use SnapshotStatus::{Installed, Refused};
    let (mut drivers, leader) = led();
    let (from, node) = (drivers.node(leader).context.me, leader % 3 + 1);
    let core = drivers.node(node).driver.core();
    let (held, current) = (core.last(), core.configuration().expect("one"));
    let newer = Configuration { feature_level: FEATURES.1 + 1, ..Configuration::clone(current) };
    let sound = SnapshotHead {
        cluster: CLUSTER,
        genesis: core.genesis(),
        last: LogId::new(held.term, 50),
        configuration: (core.configured_at(), current.encode()),
        ..SnapshotHead::default()
    };

    for (case, expected) in [
        ("cluster", Refused),
        ("genesis", Refused),
        ("level", Refused),
        ("configuration", Refused),
        ("file", Refused),
        ("file", Refused),
        ("held", Installed),
    ] {
        let mut head = Box::new(sound.clone());
        match case {
            "cluster" => head.cluster = ClusterId([8; 16]),
            "genesis" => head.genesis = Incarnation([8; 16]),
            "level" => head.configuration.1 = newer.encode(),
            "configuration" => head.configuration.1 = vec![0xff],
            "held" => head.last = held,
            _ => {}
        }

        let disk = drivers.disks[node as usize - 1].clone();
        let (folder, last, time_us) = (receive(&disk, &head), head.last, 0);
        let sum = folder.sum(last).expect("a file");
        assert!(case != "file" || disk.rot(&drivers.snapshot_file(node), 0, 1));
        let stored = StoredSnapshot { last, time_us, sum };
        let event = SnapshotEvent::Received { from, stored, head };
        (drivers.node(node).context.inbox).enqueue(|queues| queues.snapshots.push(event));
        drivers.run(MILLI, |_| false);

        let sent = std::mem::take(&mut *drivers.node(node).sent.lock().expect("sent"));
        let answer = sent.iter().rev().find_map(|(_, message)| match message {
            Message::SnapshotAck(ack) => Some((ack.id, ack.status)),
            _ => None,
        });
        assert_eq!(answer, Some((sum.id(), expected)), "{case}");
        assert_eq!(folder.list().expect("names"), [], "{case}");
    }

    commit(&mut drivers, leader, "a");
    assert!(drivers.run(SECOND, |drivers| equal(drivers, &ALL, &["a"])));
}

/// The snapshot would hide that the follower runs on an older copy of its directory.
#[test]
fn a_restarted_follower_takes_an_offer_only_after_a_heartbeat_has_checked_its_log() {
    for has_lost in [false, true] {
        let (mut drivers, leader) = led();
        let (node, from) = (leader % 3 + 1, drivers.node(leader).context.me);
        drivers.hub.isolate(node, true);
        restart(&mut drivers, &[node]);
        drivers.hub.isolate(node, true);
        let held = drivers.node(node).driver.core().last();

        let mut is_taken_after = |message| {
            let event = arrival(from, message, EntryBatch::default());
            let sent = drivers.reaction(node, event);
            sent.iter().any(
                |(_, message)| matches!(message, Message::SnapshotAck(ack) if ack.status == SnapshotStatus::Receiving),
            )
        };

        assert!(!is_taken_after(Message::SnapshotOffer(SnapshotOffer {
            term: held.term,
            id: 0,
            last: LogId::new(held.term, 50),
            len: 1000,
            hash: [0; 32],
            chunk: 512,
            format: REPLICA_FORMAT,
        })));

        assert!(is_taken_after(Message::Heartbeat(Heartbeat {
            term: held.term,
            epoch: 1,
            seq: 0,
            commit: held.index + u64::from(has_lost),
            sent_at: 0,
            read_id: 0,
            digest_index: 0,
            digest: 0,
        })));
        assert_eq!(drivers.node(node).driver.core().is_repairing(), has_lost);
    }
}

/// The first offer is lost if that connection has to be dialled.
#[test]
fn an_offer_is_repeated_whenever_the_bulk_connection_of_its_receiver_opens() {
    let (mut drivers, leader) = led_with(&ALL, |options| (options.every_entries, options.times_last) = (2, 0));
    let (away, other) = (leader % 3 + 1, (leader + 1) % 3 + 1);
    drivers.hub.isolate(away, true);
    drivers.snapshots_during(leader, 2, 1);
    drivers.node_mut(away).disk_stalls = true;
    drivers.hub.isolate(away, false);

    let offered = |drivers: &Drivers| drivers.node(leader).driver.core().snapshot_for(away);
    assert!(drivers.run(5 * SECOND, |drivers| offered(drivers).is_some()));
    let id = offered(&drivers).expect("just seen").id;

    for (node, expected) in [(away, &[(away, id)][..]), (other, &[]), (away, &[(away, id)])] {
        let told = drivers.node(node).told.lock().expect("told").last().cloned();
        let facts: LocalFacts = told.expect("its facts");
        let up = NetworkEvent::Up {
            peer: drivers.node(node).context.me,
            class: Class::Bulk,
            epoch: 1,
            facts: PeerFacts { facts, remote: None },
        };

        let offer = |(to, message)| match message {
            Message::SnapshotOffer(offer) => Some((to, offer.id)),
            _ => None,
        };
        let sent = drivers.reaction(leader, up).into_iter();
        assert_eq!(sent.filter_map(offer).collect::<Vec<_>>(), expected);
    }
}

#[test]
fn an_offer_in_a_newer_format_is_refused_and_counted() {
    let figures = Figures::default();
    let (mut drivers, leader) = metrics::with_local_recorder(&figures, led);
    let node = leader % 3 + 1;
    let term = drivers.node(leader).driver.core().term();
    for (id, newer) in [(1, 1), (2, 9)] {
        let offer = SnapshotOffer {
            term,
            id,
            last: LogId::new(term, 50),
            len: 1_000,
            hash: Default::default(),
            chunk: 512,
            format: REPLICA_FORMAT + newer,
        };

        let event = arrival(drivers.node(leader).context.me, Message::SnapshotOffer(offer), EntryBatch::default());
        let answer = |(to, message)| match message {
            Message::SnapshotAck(ack) => Some((to, ack.id, ack.status)),
            _ => None,
        };
        let answers: Vec<_> = drivers.reaction(node, event).into_iter().filter_map(answer).collect();
        assert_eq!(answers, [(leader, id, SnapshotStatus::Refused)]);
    }

    let refused = figures.of("snapshot_transfers_total", format!("{node}/refused"));
    assert_eq!(refused, 2);
}
