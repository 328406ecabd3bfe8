//! Snapshots that an operator asks for.

use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{StatusRequest, TriggerSnapshotRequest};
use conveyor_raft::quic::ClientRole;

use crate::support::One;
use crate::support::backups::fill;

#[tokio::test]
async fn an_operator_can_trigger_a_snapshot() {
    let one = One::start().await;
    fill(&one).await;
    let mut cluster = ClusterClient::new(one.channel(ClientRole::Operator).await);
    assert!(one.node.status().snapshot.is_none());
    let before = one.node.applied_index();
    let taken = cluster.trigger_snapshot(TriggerSnapshotRequest {}).await;
    let taken = taken.expect("taken").into_inner();
    assert!(taken.index >= before && taken.term > 0);
    assert_eq!(one.node.status().snapshot.map(|last| last.index), Some(taken.index));
    // Nothing new: the same one.
    let again = cluster.trigger_snapshot(TriggerSnapshotRequest {}).await;
    assert_eq!(again.expect("there").into_inner().index, taken.index);
    assert_eq!(one.node.status().snapshots.taken, 1);
    assert!(cluster.status(StatusRequest {}).await.is_ok());
    one.stop().await;
}
