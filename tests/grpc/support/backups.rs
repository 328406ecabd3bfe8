//! Calls of the service `Backup`.

use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::{
    BackupFailed, Certainty, CreateSnapshotRequest, RestoreSnapshotRequest, SnapshotChunk, SnapshotMetadata,
    StreamSnapshotRequest,
};
use conveyor_raft::quic::ClientRole;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use super::{One, propose, sidecar};
use crate::common::noise::noise;

pub(crate) const CHUNK: usize = 256 << 10;

pub(crate) async fn client(one: &One) -> BackupClient<Channel> {
    BackupClient::new(one.channel(ClientRole::Operator).await)
}

pub(crate) fn create(id: &str, compression: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest { snapshot_id: id.into(), compression: compression.into() }
}

pub(crate) fn restore(id: &str, validate_only: bool, target: &str) -> RestoreSnapshotRequest {
    RestoreSnapshotRequest { snapshot_id: id.into(), validate_only, target_cluster_id: target.into() }
}

/// A state of some hundred kilobytes that do not compress.
pub(crate) async fn fill(one: &One) {
    let mut router = one.router(ClientRole::Writer).await;
    propose(&mut router, sidecar("shop/a")).await.expect("applied");
    for n in 0..3 {
        let command = RouterCommand::CreatePipeline {
            pipeline_id: format!("p-{n}"),
            name: String::new(),
            config: noise(n + 1, 200 << 10),
        };
        propose(&mut router, command).await.expect("applied");
    }
}

pub(crate) async fn fetched(client: &mut BackupClient<Channel>, id: &str) -> Vec<u8> {
    let request = StreamSnapshotRequest { snapshot_id: id.into(), offset: 0 };
    let stream = client.stream_snapshot(request).await.expect("stream");
    let (mut stream, mut bytes) = (stream.into_inner(), Vec::new());
    while let Some(chunk) = stream.message().await.expect("chunk") {
        bytes.extend(chunk.data);
    }
    bytes
}

pub(crate) fn chunks(id: &str, bytes: &[u8]) -> Vec<SnapshotChunk> {
    let sha256 = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, bytes);
    let last = bytes.len().div_ceil(CHUNK).max(1) - 1;
    let mut chunks: Vec<_> = (0..=last)
        .map(|n| {
            let data = &bytes[n * CHUNK..bytes.len().min((n + 1) * CHUNK)];
            SnapshotChunk {
                snapshot_id: id.into(),
                offset: (n * CHUNK) as u64,
                data: data.to_vec(),
                crc32: crc32fast::hash(data),
                is_last: n == last,
                ..SnapshotChunk::default()
            }
        })
        .collect();
    chunks[0].total_size = bytes.len() as u64;
    chunks[0].sha256 = sha256.as_ref().to_vec();
    chunks
}

pub(crate) async fn send(
    client: &mut BackupClient<Channel>,
    chunks: Vec<SnapshotChunk>,
) -> Result<SnapshotMetadata, Status> {
    let answer = client.upload_snapshot(tokio_stream::iter(chunks)).await;
    answer.map(Response::into_inner)
}

pub(crate) fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// Within a few seconds.
pub(crate) async fn settles(one: &One, expected: &[&str]) {
    let give_up = Instant::now() + Duration::from_secs(20);
    while one.backups() != expected {
        assert!(Instant::now() < give_up, "{:?}", one.backups());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

pub(crate) fn why(status: &Status) -> BackupFailed {
    let why: BackupFailed = detail(status).unwrap_or_else(|| panic!("no detail: {status:?}"));
    assert_eq!(why.certainty(), Certainty::NotApplied);
    why
}

/// Makes a call that takes longer than its caller waits, and is told so.
pub(crate) async fn late<M: Default>(mut call: impl AsyncFnMut(tonic::Request<M>) -> Result<(), Status>) {
    // An answer that is held up on its way is overtaken by the caller's own timer.
    for _ in 0..5 {
        let mut request = tonic::Request::new(M::default());
        request.set_timeout(Duration::from_secs(2));
        let status = call(request).await.expect_err("late");
        if status.code() == Code::DeadlineExceeded {
            let late = why(&status);
            assert!(late.reason == "Late" && late.retryable, "{late:?}");
            return;
        }
        assert_eq!(status.code(), Code::Cancelled, "{status:?}");
        // What it began may be there for a moment longer.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("no answer in time");
}

pub(crate) fn fetch(id: &str, offset: u64) -> StreamSnapshotRequest {
    StreamSnapshotRequest { snapshot_id: id.into(), offset }
}

/// What a refusal says, which had no effect.
pub(crate) fn failed<T>(result: Result<Response<T>, Status>) -> (Code, String, bool) {
    let status = result.map(drop).expect_err("refused");
    let detail: BackupFailed = detail(&status).unwrap_or_else(|| panic!("no detail: {status:?}"));
    assert_eq!(detail.certainty(), Certainty::NotApplied, "{status:?}");
    assert!(status.message().contains("; "), "what to do next: {status:?}");
    let is_about_one = ["NotFound", "Exists", "Damaged", "TooLarge"].contains(&&*detail.reason);
    assert_eq!(!detail.snapshot_id.is_empty(), is_about_one, "{detail:?}");
    (status.code(), detail.reason, detail.retryable)
}

pub(crate) fn is(code: Code, reason: &str, retryable: bool) -> (Code, String, bool) {
    (code, reason.to_owned(), retryable)
}
