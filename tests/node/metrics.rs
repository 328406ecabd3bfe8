//! Metrics of several clusters in one process.

use std::assert_matches;

use conveyor_raft::RouterCommand;

use crate::common;
use crate::common::clusters::{Places, leader, patient};
use crate::common::counters::counters;
use crate::common::own_process::in_own_process;
use crate::common::rest::watched;

#[tokio::test]
async fn every_series_of_a_labelled_cluster_has_its_name() {
    if !in_own_process() {
        return;
    }
    let (_guard, counters) = (common::waiting_guard(), counters());
    let clusters = [("north", 1), ("south", 2)];
    for (name, commands) in clusters {
        let places = Places::new(2);
        conveyor_raft::label_cluster(places.certs.ca.cluster(), name);
        let mut nodes = Vec::new();
        for id in [1, 2] {
            nodes.push(watched(places.start(patient(id)).await.expect("starts")));
        }
        let leader = leader(&nodes).await;
        for _ in 0..commands {
            leader.propose(RouterCommand::Noop).await.expect("applied");
        }
        for node in nodes {
            node.shutdown().await;
        }
    }
    for (name, commands) in clusters {
        let proposals = format!("proposals_total/{name}/");
        assert_eq!(counters.sum(&proposals, "Noop/applied"), commands);
    }
    let series = counters.series();
    assert!(series.iter().any(|key| key.contains("handshake")));
    for key in series {
        let cluster = key.split('/').nth(1);
        assert_matches!(cluster, Some("north" | "south"), "{key}");
    }
}
