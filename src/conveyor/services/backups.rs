//! The service `BackupService`, over the node's own service for backups.

use std::pin::Pin;

use tokio_stream::{Stream, StreamExt};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::grpc::BackupServiceImpl;
use crate::grpc::server::audit::Origin;
use crate::grpc::status::invalid;
use crate::proto::backup_server::Backup;
use crate::proto::{self as own, SnapshotMetadata};
use crate::router::RouterStateMachine;

use crate::proto::conveyor_etl::backup::backup_service_server::BackupService;
use crate::proto::conveyor_etl::backup::{
    CreateSnapshotRequest, CreateSnapshotResponse, DataChunk, DeleteSnapshotRequest, DeleteSnapshotResponse,
    GetStateMetadataRequest, ListSnapshotsRequest, ListSnapshotsResponse, RestoreSnapshotRequest,
    RestoreSnapshotResponse, SnapshotInfo, StateMetadata, StreamSnapshotRequest, UploadSnapshotResponse,
};

#[derive(Debug)]
pub(super) struct Backups(pub(super) BackupServiceImpl);

#[tonic::async_trait]
impl BackupService for Backups {
    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<CreateSnapshotResponse>, Status> {
        let request = request
            .map(|request| own::CreateSnapshotRequest { snapshot_id: request.snapshot_id, compression: String::new() });
        let made = Backup::create_snapshot(&self.0, request).await.map_err(in_words)?;
        Ok(made.map(|made| CreateSnapshotResponse {
            snapshot_id: made.snapshot_id,
            size_bytes: made.size_bytes,
            commit_index: made.commit_index,
            term: made.term,
            timestamp: made.timestamp,
        }))
    }

    type StreamSnapshotStream = Pin<Box<dyn Stream<Item = Result<DataChunk, Status>> + Send>>;

    async fn stream_snapshot(
        &self,
        request: Request<StreamSnapshotRequest>,
    ) -> Result<Response<Self::StreamSnapshotStream>, Status> {
        let request = request.map(|request| own::StreamSnapshotRequest { snapshot_id: request.snapshot_id, offset: 0 });
        let chunks = Backup::stream_snapshot(&self.0, request).await.map_err(in_words)?;
        let chunk =
            |chunk: own::SnapshotChunk| DataChunk { data: chunk.data, offset: chunk.offset, is_last: chunk.is_last };
        Ok(chunks.map(|chunks| Box::pin(chunks.map(move |next| next.map(chunk))) as _))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        let request = request.map(|request| own::DeleteSnapshotRequest { snapshot_id: request.snapshot_id });
        match Backup::delete_snapshot(&self.0, request).await {
            Err(error) if error.code() != Code::NotFound => Err(in_words(error)),
            _ => Ok(Response::new(DeleteSnapshotResponse { success: true })),
        }
    }

    async fn upload_snapshot(
        &self,
        request: Request<Streaming<DataChunk>>,
    ) -> Result<Response<UploadSnapshotResponse>, Status> {
        let mut audit = Origin::of(&request).audit("UploadSnapshot", "");
        let mut at = 0;
        let pieces = request.into_inner().map(|chunk| {
            let chunk = chunk?;
            if chunk.offset != at {
                return Err(invalid("offset", format!("is {}, expected {at}", chunk.offset)));
            }
            at += chunk.data.len() as u64;
            Ok(chunk.data)
        });

        // A file that was cut off fails its own checks: the mark of the last chunk says nothing more.
        let taken = self.0.receive_unannounced_upload(pieces).await;
        let taken = taken.inspect(|taken| audit.set_object(taken.id.as_str()));
        let taken = audit.end(taken).map_err(in_words)?;
        Ok(Response::new(UploadSnapshotResponse { success: true, snapshot_id: taken.id.to_string() }))
    }

    async fn restore_snapshot(
        &self,
        request: Request<RestoreSnapshotRequest>,
    ) -> Result<Response<RestoreSnapshotResponse>, Status> {
        let cluster = self.0.cluster();
        let request = request.map(|request| own::RestoreSnapshotRequest {
            snapshot_id: request.snapshot_id,
            validate_only: request.validate_only,
            target_cluster_id: cluster,
        });
        let restored = Backup::restore_snapshot(&self.0, request).await.map_err(in_words)?.into_inner();

        let of = restored.snapshot.unwrap_or_default();
        let message =
            if restored.restored { "restored: the node restarts with this state" } else { "the snapshot is valid" };
        Ok(Response::new(RestoreSnapshotResponse {
            success: true,
            message: message.to_owned(),
            state: Some(StateMetadata {
                commit_index: of.commit_index,
                term: of.term,
                service_count: count(restored.service_count),
                pipeline_count: count(restored.pipeline_count),
                version: env!("CARGO_PKG_VERSION").to_owned(),
            }),
        }))
    }

    async fn get_state_metadata(&self, _: Request<GetStateMetadataRequest>) -> Result<Response<StateMetadata>, Status> {
        let summary = self.0.state::<RouterStateMachine>().await.summary();
        let counted = |name| count(summary.counts.get(name).copied().unwrap_or(0));
        Ok(Response::new(StateMetadata {
            commit_index: summary.index,
            term: summary.term,
            service_count: counted("services"),
            pipeline_count: counted("pipelines"),
            version: env!("CARGO_PKG_VERSION").to_owned(),
        }))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        let request = request.map(|_| own::ListSnapshotsRequest {});
        let listed = Backup::list_snapshots(&self.0, request).await.map_err(in_words)?;
        let mut snapshots = listed.into_inner().snapshots;
        snapshots.sort_by_key(|snapshot| std::cmp::Reverse(snapshot.timestamp));
        let info = |snapshot: SnapshotMetadata| SnapshotInfo {
            snapshot_id: snapshot.snapshot_id,
            size_bytes: snapshot.size_bytes,
            commit_index: snapshot.commit_index,
            term: snapshot.term,
            created_at: snapshot.timestamp,
        };
        Ok(Response::new(ListSnapshotsResponse { snapshots: snapshots.into_iter().map(info).collect() }))
    }
}

/// Without the details, which Conveyor's command line prints as a list of bytes.
fn in_words(status: Status) -> Status {
    Status::new(status.code(), status.message())
}

fn count(count: u64) -> u32 {
    u32::try_from(count).unwrap_or(u32::MAX)
}
