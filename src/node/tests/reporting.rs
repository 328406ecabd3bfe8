//! Every value of the status reaches its own field and metric.

use super::failures::Alone;
use super::watching::Figures;
use crate::config::Budgets;
use crate::node::SnapshotCounters;
use crate::node::metrics::DriverMetrics;
use crate::node::status::PublishedStatus;
use crate::types::LogId;
use crate::wal::DiskRoom;

#[test]
fn each_published_value_has_its_own_metric_and_field() {
    let figures = Figures::default();
    let _recorder = metrics::set_default_local_recorder(&figures);
    let shared = Alone::new().shared;
    let published = PublishedStatus {
        leader: Some(2),
        term: 3,
        last: LogId::new(4, 90),
        durable: 80,
        log_start: LogId::new(1, 20),
        snapshot: Some(LogId::new(1, 30)),
        configured: 40,
        snapshots: SnapshotCounters {
            taken: 5,
            installed: 6,
            chunks_sent: 7,
        },
        ..PublishedStatus::default()
    };
    let budgets = Budgets {
        queued: 8,
        uncommitted_bytes: 9,
        ..Budgets::default()
    };
    shared.metrics.show(&published, &budgets, (70, 60));
    DriverMetrics::new(shared.labels()).show_disk(DiskRoom { free: 11, size: 12 });
    let gauges = "is_leader 0, leader 2, term 3, last_index 90, durable_index 80, commit_index 70, \
        applied_index 60, apply_lag 10, log_start_index 20, snapshot_index 30, configuration_index 40, \
        proposals_queue_limit 8, uncommitted_limit_bytes 9, log_disk_free_bytes 11, log_disk_size_bytes 12";
    for (name, value) in gauges.split(", ").filter_map(|it| it.split_once(' ')) {
        assert_eq!(figures.gauge(name, 1).to_string(), value, "{name}");
    }
    let counters = ["s_taken", "s_installed", "_chunks_sent"];
    let counted = counters.map(|name| figures.of(&format!("snapshot{name}_total"), 1));
    assert_eq!(counted, [5, 6, 7]);
    *shared.published() = published;
    shared.set_commit(70);
    shared.publish_applied(60, 13_000);
    let it = shared.status_proto(None);
    let terms = [it.leader_id, it.term, it.last_term, it.log_time_ms];
    assert_eq!(terms, [2, 3, 4, 13]);
    let indexes = [
        it.last_index,
        it.durable_index,
        it.commit_index,
        it.applied_index,
    ];
    assert_eq!(indexes, [90, 80, 70, 60]);
    assert_eq!([it.log_start_index, it.snapshot_index], [20, 30]);
}
