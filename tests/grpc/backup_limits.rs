//! The limits of backups: who may make them, their rate and size, and calls that are cancelled or late.

use std::time::{Duration, Instant};

use conveyor_raft::backup::BackupLimits;
use conveyor_raft::grpc::{EdgeOptions, detail};
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{
    DeleteSnapshotRequest, GetStateMetadataRequest, GetUploadRequest, Invalid, ListSnapshotsRequest,
    StreamSnapshotRequest, TriggerSnapshotRequest,
};
use conveyor_raft::quic::ClientRole;
use tonic::Code;
use tonic::transport::Channel;

use crate::common::counters::counters;
use crate::common::own_process::in_own_process;
use crate::support::One;
use crate::support::backups::{chunks, client, code, create, fill, late, restore, send, settles};

#[tokio::test]
async fn every_backup_call_needs_the_operator_role() {
    let one = One::start().await;
    for role in [ClientRole::Reader, ClientRole::Writer] {
        let channel = one.channel(role).await;
        let mut client = BackupClient::new(channel.clone());
        let codes = [
            code(client.get_state_metadata(GetStateMetadataRequest {}).await),
            code(client.create_snapshot(create("a", "")).await),
            code(client.list_snapshots(ListSnapshotsRequest {}).await),
            code(client.stream_snapshot(StreamSnapshotRequest::default()).await),
            code(client.delete_snapshot(DeleteSnapshotRequest::default()).await),
            code(send(&mut client, chunks("a", b"x")).await),
            code(client.restore_snapshot(restore("a", true, "")).await),
            code(client.get_upload(GetUploadRequest::default()).await),
            code(ClusterClient::new(channel).trigger_snapshot(TriggerSnapshotRequest {}).await),
        ];
        assert_eq!(codes, [Code::PermissionDenied; 9], "{role:?}");
    }
    assert!(one.backups().is_empty());
    one.stop().await;
}

fn limited(change: impl Fn(&mut BackupLimits)) -> impl FnOnce(&mut EdgeOptions) {
    move |options| {
        if let Some(backup) = &mut options.backup {
            change(&mut backup.limits);
        }
    }
}

#[tokio::test]
async fn a_backup_keeps_to_its_rate_limit() {
    let one = One::start_with(limited(|limits| limits.bytes_per_second = 1 << 20)).await;
    fill(&one).await;
    let mut client = client(&one).await;
    let began = Instant::now();
    client.create_snapshot(create("a", "none")).await.expect("made");
    // 600 KiB; the first piece goes at once.
    assert!(began.elapsed() > Duration::from_millis(250), "{:?}", began.elapsed());
    one.stop().await;
}

#[tokio::test]
async fn the_size_limit_holds_for_uploaded_and_created_backups() {
    let one = One::start_with(limited(|limits| limits.max_bytes = 100_000)).await;
    let mut client = client(&one).await;
    client.create_snapshot(create("small", "none")).await.expect("made");
    fill(&one).await;
    for compression in ["none", "zstd"] {
        let refused = client.create_snapshot(create("a", compression)).await;
        assert_eq!(code(refused), Code::ResourceExhausted);
    }
    let refused = client.create_snapshot(create("a", "lzma")).await;
    let status = refused.expect_err("unknown");
    let invalid: Invalid = detail(&status).expect("detail");
    assert_eq!(invalid.field, "compression");
    assert_eq!(one.backups(), ["small.snapshot"]);
    one.stop().await;
}

/// Within a few seconds, there is a place for another backup.
async fn has_room(client: &mut BackupClient<Channel>) {
    let give_up = Instant::now() + Duration::from_secs(20);
    while code(client.restore_snapshot(restore("none", true, "")).await) != Code::NotFound {
        assert!(Instant::now() < give_up, "no place was given back");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// The calls would take over ten seconds. A cancelled one keeps its slot until its work has ended, which limits the
/// states in memory.
#[tokio::test]
async fn cancelled_and_late_backups_leave_no_file_and_free_their_slot() {
    if !in_own_process() {
        return;
    }
    let counted = counters();
    let one = One::start_with(limited(|limits| limits.bytes_per_second = 60 << 10)).await;
    fill(&one).await;
    let mut client = client(&one).await;
    late(async |mut request| {
        *request.get_mut() = create("late", "none");
        client.create_snapshot(request).await.map(drop)
    })
    .await;
    settles(&one, &[]).await;

    let cancelled = || counted.sum("grpc_requests_total", "Backup/CreateSnapshot/CANCELLED");
    let before = cancelled();
    let calls: Vec<_> = ["b", "c"]
        .map(|id| {
            let mut client = client.clone();
            tokio::spawn(async move { client.create_snapshot(create(id, "none")).await.map(drop) })
        })
        .into();
    settles(&one, &["b.partial", "c.partial"]).await;
    let full = client.restore_snapshot(restore("none", true, "")).await;
    assert_eq!(code(full), Code::ResourceExhausted);
    calls.iter().for_each(|call| call.abort());
    has_room(&mut client).await;
    settles(&one, &[]).await;
    assert!(cancelled() >= before + 2);
    one.stop().await;
}
