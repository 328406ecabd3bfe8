//! How long a leader keeps the export of a state machine on disk.

use tokio::sync::oneshot;
use tracing::level_filters::LevelFilter;

use super::drivers::Drivers;
use super::log_causes::{LOSSY, measure};
use crate::core::{Change, MemberInfo};
use crate::node::apply::snapshotter::SnapshotEvent;
use crate::node::inbox::Request;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::sim::{DiskLedger, DiskLedgerWorkload, Workload};
use crate::snapshot::{NoRoom, SnapshotOptions};
use crate::state_machine::OnDisk;
use crate::test_subscriber::Logged;
use crate::types::{AdviceKind, EntryKind, Micros, NodeId};
use crate::wal::{Crash, LogOptions};

const SECOND: Micros = 1_000_000;
/// Commands whose entries have about 50 and 600 bytes. An export has a little over 1,000.
const SMALL: u64 = 0;
const LARGE: u64 = 6;

type Store = OnDisk<DiskLedger>;

/// A learner receives an export, which takes more than a minute.
struct Transfer {
    drivers: Drivers<Store>,
    leader: NodeId,
    learner: NodeId,
}

impl Transfer {
    fn begin(voters: usize, keep_for_peers_entries: u64) -> Self {
        Self::begin_with(voters, |options| options.keep_for_peers_entries = keep_for_peers_entries)
    }

    fn begin_with(voters: usize, edit: impl FnOnce(&mut SnapshotOptions)) -> Self {
        let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
        let machine = || DiskLedgerWorkload.machine();
        let mut drivers = Drivers::of(machine, voters, options, |snapshots| {
            (snapshots.chunk_bytes, snapshots.send_bytes_per_second) = (64, 12);
            edit(snapshots);
        });
        drivers.run(2 * SECOND, |_| false);
        let leader = drivers.leader().expect("a leader");
        let learner = drivers.start_another();

        let mut transfer = Self { drivers, leader, learner };
        transfer.commit(100, SMALL);
        transfer.compact();

        let member = MemberInfo {
            replica: transfer.drivers.node(learner).context.me,
            peer_address: "learner".into(),
            ..MemberInfo::default()
        };
        transfer.drivers.node(leader).context.inbox.request(Request::Change {
            expected: None,
            changes: vec![Change::AddLearner(member)],
            reply: oneshot::channel().0,
        });

        assert_eq!(transfer.exports_after(2), [true]);
        let counters = transfer.drivers.node(leader).driver.snapshot_counters();
        assert!(counters.chunks_sent > 0);
        assert_eq!(counters.taken, 2, "the store is synced for an export");
        transfer
    }

    fn commit(&mut self, count: u64, command: u64) {
        let last = self.drivers.node(self.leader).context.applied_index() + count;
        for _ in 0..count {
            let payload = encode::<Store>(None, &command).expect("a command");
            let (reply, deadline) = (oneshot::channel().0, self.drivers.now + SECOND);
            let reply: oneshot::Sender<Result<u64, _>> = reply;
            let proposal = PendingProposal::new(EntryKind::Command, payload, reply, deadline);
            self.drivers.submit(self.leader, proposal);
        }
        self.drivers.run(SECOND / 2, |_| false);
        assert_eq!(self.drivers.node(self.leader).context.applied_index(), last);
    }

    /// The leader syncs its store and drops the entries that no peer needs.
    fn compact(&mut self) {
        let context = &self.drivers.node(self.leader).context;
        (context.inbox).request(Request::Snapshot(context.applied_index()));
        self.drivers.run(SECOND / 2, |_| false);
    }

    /// For each export that the first leader has made, whether it still holds it after that time.
    fn exports_after(&mut self, seconds: u64) -> Vec<bool> {
        self.drivers.run(seconds * SECOND, |_| false);
        self.drivers.node(self.leader).exports.iter().map(|export| export.strong_count() > 0).collect()
    }

    #[track_caller]
    fn assert_advice(&self, node: NodeId, start: &str) {
        let advice = self.drivers.node(node).context.status().advice.unwrap_or_default();
        assert!(advice.starts_with(start), "{advice}");
        assert!(!advice.contains("has acknowledged"), "{advice}");
    }

    #[track_caller]
    fn assert_progress(&self, node: NodeId, start: &str) {
        let published = self.drivers.node(node).context.published().clone();
        let progress = published.copy_progress.unwrap_or_default();
        assert!(progress.starts_with(start), "{progress}");
        assert!(published.advice.range(AdviceKind::ExportStalls..=AdviceKind::Behind).next().is_none());
    }

    /// Takes all nodes down, since they would not come to rest in time.
    fn abandon(mut self) {
        self.drivers.nodes.clear();
    }
}

#[test]
fn one_export_serves_a_long_transfer_and_the_log_continues_from_it() {
    let mut transfer = Transfer::begin(1, 0);
    let (leader, learner) = (transfer.leader, transfer.learner);
    let installed = |drivers: &Drivers<Store>| drivers.node(learner).driver.snapshot_counters().installed;

    for _ in 0..3 {
        transfer.commit(1, SMALL);
        transfer.compact();
        assert_eq!(transfer.exports_after(20), [true]);
    }
    assert_eq!(installed(&transfer.drivers), 0, "it is still under way");

    assert!(transfer.drivers.run(60 * SECOND, |drivers| installed(drivers) > 0));
    assert_eq!(transfer.exports_after(1), [false]);

    let state = |node| {
        let applied = transfer.drivers.node(node).applied();
        (applied.id, applied.digest)
    };
    assert_eq!((state(learner), installed(&transfer.drivers)), (state(leader), 1));
}

#[test]
fn an_export_is_kept_for_a_minute_after_its_receiver_was_last_heard() {
    let mut transfer = Transfer::begin(1, 0);
    for (silent, seconds, kept) in [(true, 15, true), (false, 2, true), (true, 59, true), (true, 6, false)] {
        transfer.drivers.hub.isolate(transfer.learner, silent);
        assert_eq!(transfer.exports_after(seconds), [kept], "{seconds} s");
    }
    transfer.drivers.hub.isolate(transfer.learner, false);
    assert_eq!(transfer.exports_after(2), [false, true]);
    transfer.abandon();
}

#[test]
fn an_export_is_kept_for_a_minute_while_another_node_leads() {
    let mut transfer = Transfer::begin(2, 0);
    transfer.drivers.transfer(transfer.leader, None);
    assert_eq!(transfer.exports_after(59), [true]);
    assert_eq!(transfer.drivers.leader(), Some(3 - transfer.leader));
    assert_eq!(transfer.exports_after(2), [false]);
    transfer.abandon();
}

#[test]
fn an_export_is_replaced_once_the_entries_since_outgrow_it_in_number_and_bytes() {
    let mut transfer = Transfer::begin(1, 5);
    transfer.commit(5, LARGE);
    assert_eq!(transfer.exports_after(1), [true], "few entries");
    transfer.commit(1, SMALL);
    assert_eq!(transfer.exports_after(1), [false, true]);
    transfer.commit(10, SMALL);
    assert_eq!(transfer.exports_after(1), [false, true], "few bytes");
    transfer.commit(3, LARGE);
    assert_eq!(transfer.exports_after(1), [false, false, true]);
    transfer.abandon();
}

#[test]
fn an_export_is_replaced_once_few_entries_exceed_the_size_of_the_log() {
    let mut transfer = Transfer::begin_with(1, |options| {
        (options.every_bytes, options.keep_tail_bytes) = (30_000, 0);
        options.keep_for_peers_entries = 1000;
    });
    transfer.commit(20, LARGE);
    assert_eq!(transfer.exports_after(1), [true]);
    transfer.commit(30, LARGE);
    assert_eq!(transfer.exports_after(1), [false, true]);
    transfer.abandon();
}

/// The log does not continue from it, so it would be of no use if this node led again.
#[test]
fn an_export_is_dropped_when_its_node_installs_a_newer_snapshot() {
    let mut transfer = Transfer::begin(3, 0);
    let (drivers, first) = (&mut transfer.drivers, transfer.leader);

    drivers.hub.isolate(first, true);
    drivers.snapshots.send_bytes_per_second = 1 << 20;
    for other in (1..=3).filter(|node| *node != first) {
        drivers.crash(other, Crash::Kill);
        drivers.start(other);
    }
    drivers.run(2 * SECOND, |_| false);
    transfer.leader = drivers.leader().expect("a leader");

    transfer.commit(1, SMALL);
    transfer.compact();
    transfer.leader = first;
    assert_eq!(transfer.exports_after(1), [true]);

    transfer.drivers.hub.isolate(first, false);
    assert_eq!(transfer.exports_after(2), [false]);
    let counters = transfer.drivers.node(first).driver.snapshot_counters();
    assert_eq!(counters.installed, 1);
}

#[test]
fn a_transfer_that_stands_still_gives_up_its_export_and_is_tried_ever_more_rarely() {
    let mut transfer = Transfer::begin(1, 0);
    transfer.assert_progress(transfer.leader, "node 2 is receiving an export: 64 bytes of");
    transfer.assert_progress(transfer.learner, "this node is receiving an export: 64 bytes of");
    transfer.drivers.node_mut(transfer.learner).disk_stalls = true;
    assert_eq!(transfer.exports_after(55), [true]);
    let logged = Logged::at(LevelFilter::WARN);
    measure(&transfer.drivers, transfer.leader, &[LOSSY]);
    assert_eq!(transfer.exports_after(8), [false]);
    assert!(logged.take().concat().contains("again_in_s=10 peer=2 rtt_ms=0.3 lost_percent=35 "));
    transfer.assert_advice(transfer.leader, "node 2 makes no progress with its export");
    assert_eq!(transfer.exports_after(10), [false, true]);
    assert_eq!(transfer.exports_after(70), [false, false]);
    transfer.drivers.node_mut(transfer.learner).disk_stalls = false;
    assert_eq!(transfer.exports_after(10), [false, false, true]);
    transfer.abandon();
}

#[test]
fn a_receiver_without_room_holds_neither_an_export_nor_the_log() {
    let mut transfer = Transfer::begin(1, 1000);
    for pause in [10, 20, 40] {
        let why = "its disk is full".to_owned();
        let event = SnapshotEvent::NoRoom(NoRoom { why, free: None });
        transfer.drivers.node(transfer.learner).context.inbox.enqueue(|queues| queues.snapshots.push(event));
        let given_up = transfer.exports_after(2);
        assert!(!given_up.contains(&true));

        transfer.commit(1, SMALL);
        transfer.compact();
        let status = transfer.drivers.node(transfer.leader).context.status();
        assert_eq!(status.log_start.index, status.applied_index);
        assert_eq!(transfer.exports_after(pause - 4), given_up);

        transfer.assert_advice(transfer.leader, "node 2 has no room for an export: its disk");
        transfer.assert_advice(transfer.learner, "this node has no room for an export: its disk");
        assert_eq!(transfer.exports_after(3).last(), Some(&true));
    }

    transfer.abandon();
}

#[test]
fn an_export_that_keeps_failing_is_tried_ever_more_rarely() {
    let mut transfer = Transfer::begin(1, 0);
    for pause in [10, 20, 40] {
        let event = SnapshotEvent::StreamFailed("told to".into());
        transfer.drivers.node(transfer.leader).context.inbox.enqueue(|queues| queues.snapshots.push(event));
        assert!(!transfer.exports_after(pause - 1).contains(&true));
        transfer.assert_progress(transfer.leader, "node 2 waits for an export");
        assert_eq!(transfer.exports_after(2).last(), Some(&true));
    }
    transfer.abandon();
}

#[test]
fn an_export_that_fails_at_once_keeps_its_short_pause() {
    let mut transfer = Transfer::begin(1, 0);
    let leader = transfer.leader;
    transfer.drivers.node_mut(leader).next_work = Micros::MAX;
    let exports = |drivers: &Drivers<Store>| {
        let progress = drivers.node(leader).context.published().copy_progress.clone();
        progress.is_some_and(|text| text.contains("is exporting"))
    };
    for _ in 0..3 {
        let event = SnapshotEvent::StreamFailed("told to".into());
        transfer.drivers.node(leader).context.inbox.enqueue(|queues| queues.snapshots.push(event));
        transfer.drivers.run(9 * SECOND, |_| false);
        assert!(!exports(&transfer.drivers));
        assert!(transfer.drivers.run(2 * SECOND, exports));
    }
    transfer.abandon();
}
