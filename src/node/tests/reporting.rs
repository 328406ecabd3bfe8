//! Every value of the status and every event reaches its own field and metric.

use std::sync::Arc;

use super::drivers::Drivers;
use super::failures::Alone;
use crate::config::Budgets;
use crate::error::{ChangeError, TransferError};
use crate::node::metrics::DriverMetrics;
use crate::node::metrics::transfers::Transfer;
use crate::node::status::PublishedStatus;
use crate::node::{NodeEvent, SnapshotCounters};
use crate::test_recorder::Figures;
use crate::types::{AdviceKind, LogId};
use crate::wal::{DiskRoom, SyncPolicy};

#[test]
fn each_published_value_has_its_own_metric_and_field() {
    let figures = Figures::default();
    let _recorder = metrics::set_default_local_recorder(&figures);
    let context = Alone::new().context;
    let published = PublishedStatus {
        leader: Some(2),
        term: 3,
        last: LogId::new(4, 90),
        durable: 80,
        log_start: LogId::new(1, 20),
        snapshot: Some(LogId::new(1, 30)),
        configured: 40,
        snapshots: SnapshotCounters { taken: 5, installed: 6, chunks_sent: 7 },
        ..PublishedStatus::default()
    };

    let budgets = Budgets { queued: 8, uncommitted_bytes: 9, ..Budgets::default() };
    context.metrics.show(&published, &budgets, (70, 60));
    DriverMetrics::new(context.labels(), None).show_disk(DiskRoom { free: 11, size: 12 });

    let gauges = "is_leader 0, leader 2, term 3, last_index 90, durable_index 80, commit_index 70, \
        applied_index 60, apply_lag 10, log_start_index 20, snapshot_index 30, configuration_index 40, \
        proposals_queue_limit 8, uncommitted_limit_bytes 9, log_disk_free_bytes 11, log_disk_size_bytes 12";
    for (name, value) in gauges.split(", ").filter_map(|gauge| gauge.split_once(' ')) {
        assert_eq!(figures.gauge(name, 1).to_string(), value, "{name}");
    }
    let counters = ["s_taken", "s_installed", "_chunks_sent"];
    let counted = counters.map(|name| figures.of(&format!("snapshot{name}_total"), 1));
    assert_eq!(counted, [5, 6, 7]);

    *context.published() = published;
    context.set_commit(70);
    context.publish_applied(60, 13_000);
    let status = context.status_proto(None);
    let terms = [status.leader_id, status.term, status.last_term, status.log_time_ms];
    assert_eq!(terms, [2, 3, 4, 13]);
    let indexes = [status.last_index, status.durable_index, status.commit_index, status.applied_index];
    assert_eq!(indexes, [90, 80, 70, 60]);
    assert_eq!([status.log_start_index, status.snapshot_index], [20, 30]);
}

#[test]
fn each_event_and_transfer_has_its_own_counter() {
    use NodeEvent as Of;
    let figures = Figures::default();
    let _recorder = metrics::set_default_local_recorder(&figures);
    let context = Alone::new().context;
    let (who, why, index, configuration) = (context.me, "", 1, Arc::default());
    let (address, refused, busy) = (String::new(), TransferError::Refused, ChangeError::Busy);
    let configured = Of::Configured { index, configuration };

    for (event, name) in [
        (Of::BecameLeader { term: 1 }, "elections_won"),
        (Of::SteppedDown { term: 1, why }, "step_downs"),
        (Of::HandedOver { to: 2 }, "hand_overs"),
        (Of::HandOverFailed { why: refused }, "hand_overs_failed"),
        (configured, "configurations"),
        (Of::ChangeRefused { why: busy }, "changes_refused"),
        (Of::LearnerAutoAdded { who, address }, "joins"),
        (Of::LeftOut { who, why }, "joins_left_out"),
        (Of::Truncated { from: 1 }, "truncations"),
        (Of::SnapshotFailed { why: why.into() }, "snapshots_failed"),
        (Of::AdviceChanged { kind: AdviceKind::Repair, text: Some(why.into()) }, "advice"),
        (Of::AdviceChanged { kind: AdviceKind::LeftOut, text: Some(why.into()) }, "advice_to_add"),
        (Of::DiskStalls, "disk_stalls"),
    ] {
        (0..2).for_each(|_| context.metrics.count(&event));
        assert_eq!(figures.of(&format!("{name}_total"), 1), 2, "{name}");
    }

    assert_eq!(figures.gauge("disk_stalls", 1), 1.0);
    context.metrics.count(&Of::DiskAnswers);
    assert_eq!(figures.gauge("disk_stalls", 1), 0.0);

    let transfers = crate::node::metrics::transfers::TransferMetrics::new(context.labels());
    for (how, labels) in [
        (Transfer::Sent, "1/sent"),
        (Transfer::GivenUp, "1/given_up"),
        (Transfer::Received, "1/received"),
        (Transfer::Damaged, "1/damaged"),
        (Transfer::Refused, "1/refused"),
    ] {
        transfers.ended(how);
        assert_eq!(figures.of("snapshot_transfers_total", labels), 1);
    }
}

#[test]
fn a_segment_that_finds_no_room_is_counted() {
    let figures = Figures::default();
    let mut drivers = metrics::with_local_recorder(&figures, || Drivers::new(1, SyncPolicy::Sync));
    drivers.disks[0].set_quota(Some(12 << 20));
    let failed = |drivers: &Drivers| drivers.node(1).driver.log().counters().disk_full;
    assert!(drivers.run(1_000_000, |drivers| failed(drivers) > 0));
    drivers.disks[0].set_quota(None);
    drivers.run(2_000_000, |_| false);
    assert_eq!(figures.of("log_disk_full_total", 1), failed(&drivers));
}
