//! The service `Backup`.
//!
//! Every call needs the role operator, and calls that change or copy a backup enter the audit log, refused or not.
//! The work runs on blocking threads that share one rate limit, and is cancelled when the caller is gone or its
//! deadline passes.

mod attempt;
pub(crate) mod errors;
mod job;
mod preparation;
mod restore;
mod schedule;
mod space;
mod streaming;
#[cfg(feature = "conveyor")]
mod unannounced;

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tonic::{Code, Request, Response, Status, Streaming};

use crate::backup::{
    Automatic, BackupError, BackupId, BackupIdError, BackupInfo, BackupLimits, BackupStore, Compression,
    FORMAT_VERSION, Job, Listed, Series, Waiting,
};
use crate::core::Versions;
use crate::error::ReadError;
use crate::node::apply::full_disk::names_full_disk;
use crate::node::untyped::replica::AnyReplica;
use crate::node::{AnyNode, DEFAULT_DEADLINE, FrozenState, ReadConsistency, ReadOptions};
use crate::proto::backup_server::Backup;
use crate::proto::{
    CreateSnapshotRequest, DamagedSnapshot, DeleteSnapshotRequest, DeleteSnapshotResponse, GetStateMetadataRequest,
    GetUploadRequest, GetUploadResponse, ListSnapshotsRequest, ListSnapshotsResponse, RestoreSnapshotRequest,
    RestoreSnapshotResponse, SnapshotChunk, SnapshotMetadata, StateMetadata, StreamSnapshotRequest,
};
use crate::types::{Limit, LogIndex, ReplicaId};

use crate::grpc::deadline::{self, Deadline};
use crate::grpc::server::audit::{Audit, Origin};
use crate::grpc::server::authorize::Roles;
use crate::grpc::status::{invalid, overloaded, unread, wait};

use attempt::Attempt;
use errors::explain;
use job::{JobCall, blocking};
use preparation::Preparation;
use space::{Disk, Trigger};

/// Backups created, received or restored at a time; each holds a state in memory.
const JOBS: usize = 2;
/// Backups sent at a time.
const SENDINGS: usize = 8;

/// Makes an empty state, in which a backup is checked.
pub(crate) type MakeReplica = dyn Fn() -> io::Result<AnyReplica> + Send + Sync;

/// Settings of the service `Backup`.
#[derive(Clone, Debug)]
pub struct BackupOptions {
    /// Directory of the backups, which a start creates if it is missing. While it cannot be used, only backups fail.
    pub dir: PathBuf,
    /// Limits.
    pub limits: BackupLimits,
    /// A client that neither reads nor sends anything for this time is considered gone. Default one minute.
    pub patience: Duration,
    /// Automatic backups; off by default. They need an [`Edge`](crate::grpc::Edge).
    pub automatic: Option<Automatic>,
    /// What a restore needs to know about this node. Without it backups can only be restored offline.
    pub waiting: Option<Waiting>,
}

impl BackupOptions {
    /// The default settings with this directory.
    pub fn new(dir: impl Into<PathBuf>) -> Self {
        Self {
            dir: dir.into(),
            limits: BackupLimits::default(),
            patience: Duration::from_secs(60),
            automatic: None,
            waiting: None,
        }
    }
}

/// The service `conveyor.raft.v1.Backup`, which most applications do not need, since the client edge
/// serves it for them.
///
/// The service keeps backups of a node's state, one file each in a directory of the node. Every call needs the role
/// operator.
#[derive(Clone)]
pub struct BackupServiceImpl {
    node: AnyNode,
    empty: Arc<MakeReplica>,
    store: Arc<BackupStore>,
    preparation: Preparation,
    roles: Roles,
    /// Parent of all jobs, which share its rate limit.
    job: Job,
    jobs: Arc<Semaphore>,
    sendings: Arc<Semaphore>,
    /// Allows one restore of this node at a time.
    founding: Arc<Semaphore>,
    idle_timeout: Duration,
    automatic: Option<Automatic>,
    waiting: Option<Waiting>,
    restored: watch::Sender<Option<ReplicaId>>,
}

impl std::fmt::Debug for BackupServiceImpl {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("BackupServiceImpl").field("dir", &self.store.dir()).finish_non_exhaustive()
    }
}

impl BackupServiceImpl {
    pub(crate) fn of_machine(node: AnyNode, options: BackupOptions, roles: Roles, empty: Arc<MakeReplica>) -> Self {
        let store = Arc::new(BackupStore::unprepared(options.dir, options.limits));
        let in_use = &node.context().in_use;
        in_use.declare_budget("uploads that come in", &store, BackupStore::uploads_under_way);
        Self {
            preparation: Preparation::start(&store),
            store,
            roles,
            empty,
            job: Job::at_rate(options.limits.bytes_per_second),
            jobs: in_use.semaphore("backup jobs", JOBS),
            sendings: in_use.semaphore("backups being sent", SENDINGS),
            founding: in_use.semaphore("restores of this node", 1),
            node,
            idle_timeout: options.patience,
            automatic: options.automatic,
            waiting: options.waiting,
            restored: watch::Sender::new(None),
        }
    }

    /// The store, for work on its directory.
    async fn store(&self) -> Result<Arc<BackupStore>, Status> {
        self.preparation.finished().await?;
        Ok(Arc::clone(&self.store))
    }

    /// An empty state machine. Making one may write to the directory.
    async fn scratch(&self) -> Result<AnyReplica, Status> {
        self.preparation.finished().await?;
        let empty = Arc::clone(&self.empty);
        blocking(move || Ok(empty())).await?.map_err(|error| errors::internal(&error))
    }

    /// The replica that this node becomes after a restore.
    pub(crate) fn restored(&self) -> watch::Receiver<Option<ReplicaId>> {
        self.restored.subscribe()
    }

    /// Writes a backup with everything that was acknowledged before this call, and returns once it is on disk. Works on
    /// any node, which continues to serve. If the future is dropped, nothing is left behind.
    ///
    /// A name that starts with [`BackupId::UNCONFIRMED`] needs no quorum. That backup has what this node has applied.
    /// A later backup of this cluster whose name lacks only that prefix replaces it, while the log still has its entry.
    ///
    /// # Errors
    /// If a quorum does not confirm the state within 5 s, the node has stopped, the name is taken, or disk space or
    /// memory is short.
    pub async fn create(&self, id: Option<BackupId>, compression: Compression) -> Result<Listed, Status> {
        self.create_until(id, compression, None).await
    }

    /// [`create`](Self::create) with a deadline.
    async fn create_until(
        &self,
        id: Option<BackupId>,
        compression: Compression,
        until: Option<Instant>,
    ) -> Result<Listed, Status> {
        self.preparation.finished().await?;
        if !id.as_ref().is_some_and(BackupId::is_unconfirmed) {
            self.confirm(until).await?;
        }

        let call = self.reserve_job(until)?;
        let cut = self.freeze().await?;
        let id = match id {
            Some(id) => id,
            None => default_name(&cut).map_err(|error| errors::internal(&error))?,
        };
        self.write(id, cut, compression, call, Trigger::Call, Arc::default()).await
    }

    /// Waits until this node has applied everything that was acknowledged before.
    async fn confirm(&self, until: Option<Instant>) -> Result<(), Status> {
        if self.node.membership().is_none() {
            return Err(errors::no_state());
        }
        let left = until.map(|until| until.saturating_duration_since(Instant::now()));
        let options = ReadOptions {
            consistency: ReadConsistency::Linearizable,
            deadline: left.map(|left| left.min(DEFAULT_DEADLINE)),
        };
        match self.node.reach(options).await {
            Ok(()) => Ok(()),
            Err(ReadError::Deadline) => Err(errors::unconfirmed("it reaches no quorum, or is far behind")),
            Err(error @ ReadError::Failed(_)) => Err(errors::unconfirmed(&error.to_string())),
            Err(error) => Err(unread(&error, &self.node)),
        }
    }

    /// The state at the applied index.
    async fn freeze(&self) -> Result<FrozenState, Status> {
        // The applier would answer only after its last attempt.
        if self.node.context().store_is_failing() {
            let why = self.node.status().advice.unwrap_or_default();
            return Err(errors::state_failed(Code::Unavailable, &why));
        }
        let cut = self.node.freeze().await.map_err(|error| match self.node.status().failure {
            Some(why) => errors::state_failed(Code::Unavailable, &why),
            None => wait(&error),
        })?;
        if cut.id.index == 0 {
            return Err(errors::no_state());
        }
        Ok(cut)
    }

    /// Writes a frozen state, and reads it back.
    async fn write(
        &self,
        id: BackupId,
        cut: FrozenState,
        compression: Compression,
        call: JobCall,
        trigger: Trigger,
        attempt: Arc<Attempt>,
    ) -> Result<Listed, Status> {
        let feature_level = Versions { level: cut.feature_level, machine: cut.version }.pack();
        let disk = self.disk();
        let empty = Arc::clone(&self.empty);
        let cluster = disk.series.cluster;
        let log_start = self.node.status().log_start.index;
        let applied = cut.id;
        let time_us = cut.time_us;
        let digest = cut.digest;

        let check = move |scratch: &mut AnyReplica, written: &mut dyn io::Read| {
            let counts = read_back(scratch, written, digest).map_err(|why| {
                // A store without room for the check says nothing about the backup.
                let kind = if names_full_disk(&why) { io::ErrorKind::StorageFull } else { io::ErrorKind::InvalidData };
                io::Error::new(kind, why)
            })?;
            Ok(BackupInfo {
                cluster,
                applied,
                time_us,
                digest,
                sidecars: counts.sidecars,
                groups: counts.groups,
                feature_level,
            })
        };

        let create = move |job: &Job| {
            let job = match trigger {
                Trigger::Call => disk.sparing_the_reserve(job, 0),
                Trigger::Schedule => disk.sparing_the_log(job, &id),
            };
            let failed = |why| disk.explain(errors::internal(&why), &job, trigger, false);
            let mut scratch = empty().map_err(failed)?;
            let check = move |written: &mut dyn io::Read| check(&mut scratch, written);

            let store = &disk.store;
            let state = attempt.observe(cut.frozen);
            let made = store.create(&id, state, compression, &job, check).map_err(|error| {
                if let Some(why) = attempt.state_error() {
                    return errors::state_failed(Code::Internal, why);
                }
                let lacks_space = matches!(error, BackupError::Full { .. });
                disk.explain(explain(&error), &job, trigger, lacks_space)
            })?;
            remove_replaced(&disk, &made, log_start);
            Ok(made)
        };

        let made = call.run(create).await?;
        tracing::info!(snapshot = %made.id, index = applied.index, size = made.size, "snapshot made");
        if made.id.is_unconfirmed() {
            tracing::warn!(
                snapshot = %made.id,
                "no quorum has confirmed this backup, so it may lack acknowledged commands"
            );
        }
        Ok(made)
    }

    fn disk(&self) -> Disk {
        Disk { store: self.store.clone(), series: self.series(), log: self.node.context().footprint.clone() }
    }

    fn series(&self) -> Series {
        Series { cluster: self.node.status().cluster, founding: self.node.founding(), history: self.node.history() }
    }

    /// A job for a call, if there is a permit.
    fn reserve_job(&self, until: Option<Instant>) -> Result<JobCall, Status> {
        Ok(JobCall { permit: acquire(&self.jobs, Limit::Backups)?, job: self.job.another(), until })
    }

    /// Makes the backup that a client asks for.
    async fn create_requested(
        &self,
        request: &CreateSnapshotRequest,
        until: Option<Instant>,
    ) -> Result<Listed, Status> {
        let id = match request.snapshot_id.as_str() {
            "" => None,
            text => Some(parse_id(text)?),
        };
        let compression = match request.compression.as_str() {
            "" => Compression::Zstd,
            text => text.parse().map_err(|_| invalid("compression", "must be none, gzip or zstd"))?,
        };
        self.create_until(id, compression, until).await
    }
}

/// The records that the metadata of a backup counts; all 0 unless the state is the router's.
#[derive(Default)]
struct Counts {
    sidecars: u64,
    groups: u64,
    services: u64,
    pipelines: u64,
}

impl Counts {
    fn of(count: impl Fn(&str) -> u64) -> Self {
        Self {
            sidecars: count("sidecars"),
            groups: count("groups"),
            services: count("services"),
            pipelines: count("pipelines"),
        }
    }
}

/// Restores a written backup and compares its digest.
fn read_back(scratch: &mut AnyReplica, written: &mut dyn io::Read, digest: u128) -> Result<Counts, String> {
    let machine = &mut scratch.state().machine;
    machine.restore(written).map_err(|error| error.to_string())?;
    if machine.digest() == digest {
        Ok(Counts::of(|section| machine.count_section(section)))
    } else {
        Err("the written state differs from the frozen one".to_owned())
    }
}

/// Deletes the unconfirmed backup of the same name, if the one that was `made` holds all its commands. One from
/// before the start of the log may be of an earlier cluster with this id, above which a restored one begins.
fn remove_replaced(Disk { store, series, .. }: &Disk, made: &Listed, log_start: LogIndex) {
    let is_replaced = |old: &Listed| {
        old.id.as_str().strip_prefix(BackupId::UNCONFIRMED) == Some(made.id.as_str())
            && old.info.cluster == made.info.cluster
            && (log_start..=made.info.applied.index).contains(&old.info.applied.index)
            && !series.is_lost(old)
    };
    if let Some(Listed { id, .. }) = store.list().unwrap_or_default().whole.into_iter().find(is_replaced) {
        match store.delete(&id) {
            Ok(()) => tracing::info!(snapshot = %id, "a confirmed backup has replaced this one"),
            Err(error) => tracing::warn!(%error, "a replaced backup was not removed"),
        }
    }
}

/// A name that sorts by age and shows the index.
fn default_name(cut: &FrozenState) -> Result<BackupId, BackupIdError> {
    format!("at-{:015}-index-{}", cut.time_us / 1000, cut.id.index).parse()
}

fn parse_id(text: &str) -> Result<BackupId, Status> {
    text.parse().map_err(|error: BackupIdError| invalid("snapshot_id", error.to_string()))
}

/// Begins the line of a call on the backup `name`, which has not been checked yet.
fn audit(origin: &Origin, action: &str, name: &str) -> Audit {
    origin.audit(action, &name.escape_debug().to_string())
}

fn acquire(slots: &Arc<Semaphore>, limit: Limit) -> Result<OwnedSemaphorePermit, Status> {
    Arc::clone(slots).try_acquire_owned().map_err(|_| overloaded(limit))
}

#[tonic::async_trait]
impl Backup for BackupServiceImpl {
    async fn get_state_metadata(
        &self,
        request: Request<GetStateMetadataRequest>,
    ) -> Result<Response<StateMetadata>, Status> {
        self.roles.require_operator(&request, "GetStateMetadata")?;
        // One view has all fields, so that they belong to the same index.
        let left = Deadline::of(&request).left();
        let now = self.node.open_view(left).await.map_err(|error| match error {
            ReadError::Failed(why) => errors::state_failed(Code::Unavailable, &why),
            error => unread(&error, &self.node),
        })?;

        let counts = Counts::of(|section| self.node.context().view.count_section(&now.view, section));
        Ok(Response::new(StateMetadata {
            commit_index: now.id.index,
            term: now.id.term,
            timestamp: now.time_us / 1000,
            sidecar_count: counts.sidecars,
            group_count: counts.groups,
            state_format: FORMAT_VERSION,
            feature_level: self.node.status().feature_level,
            digest: format!("{:032x}", now.state_digest),
            cluster_id: self.node.status().cluster.to_string(),
        }))
    }

    async fn create_snapshot(
        &self,
        request: Request<CreateSnapshotRequest>,
    ) -> Result<Response<SnapshotMetadata>, Status> {
        let origin = self.roles.require_operator(&request, "CreateSnapshot")?;
        let mut audit = audit(&origin, "CreateSnapshot", &request.get_ref().snapshot_id);
        let made = self.create_requested(request.get_ref(), deadline::asked(&request));
        let made = made.await.inspect(|made| audit.set_object(made.id.as_str()));
        Ok(Response::new(metadata(audit.end(made)?)))
    }

    async fn list_snapshots(
        &self,
        request: Request<ListSnapshotsRequest>,
    ) -> Result<Response<ListSnapshotsResponse>, Status> {
        self.roles.require_operator(&request, "ListSnapshots")?;
        let store = self.store().await?;
        let list = blocking(move || store.list()).await?;
        let damaged = list
            .damaged
            .into_iter()
            .map(|damaged| DamagedSnapshot { snapshot_id: damaged.id.to_string(), why: damaged.why });
        Ok(Response::new(ListSnapshotsResponse {
            snapshots: list.whole.into_iter().map(metadata).collect(),
            damaged: damaged.collect(),
        }))
    }

    type StreamSnapshotStream = streaming::Sending;

    async fn stream_snapshot(
        &self,
        request: Request<StreamSnapshotRequest>,
    ) -> Result<Response<Self::StreamSnapshotStream>, Status> {
        let origin = self.roles.require_operator(&request, "StreamSnapshot")?;
        let request = request.into_inner();
        let mut audit = audit(&origin, "StreamSnapshot", &request.snapshot_id);
        let sending = self.begin_download(&request).await.inspect_err(|status| audit.failed(status))?;
        audit.changed(format!("begun at offset {}", request.offset));
        Ok(Response::new(sending))
    }

    async fn delete_snapshot(
        &self,
        request: Request<DeleteSnapshotRequest>,
    ) -> Result<Response<DeleteSnapshotResponse>, Status> {
        let origin = self.roles.require_operator(&request, "DeleteSnapshot")?;
        let name = &request.get_ref().snapshot_id;
        let audit = audit(&origin, "DeleteSnapshot", name);
        let delete = async {
            let id = parse_id(name)?;
            let store = self.store().await?;
            blocking(move || store.delete(&id)).await
        };
        audit.end(delete.await)?;
        Ok(Response::new(DeleteSnapshotResponse {}))
    }

    async fn upload_snapshot(
        &self,
        request: Request<Streaming<SnapshotChunk>>,
    ) -> Result<Response<SnapshotMetadata>, Status> {
        let origin = self.roles.require_operator(&request, "UploadSnapshot")?;
        let mut audit = origin.audit("UploadSnapshot", "");
        let received = self.receive_upload(request.into_inner(), &mut audit).await;
        Ok(Response::new(metadata(audit.end(received)?)))
    }

    async fn get_upload(&self, request: Request<GetUploadRequest>) -> Result<Response<GetUploadResponse>, Status> {
        self.roles.require_operator(&request, "GetUpload")?;
        let id = parse_id(&request.into_inner().snapshot_id)?;
        let store = self.store.clone();
        let known = blocking(move || Ok(store.upload(&id))).await?.map(|upload| GetUploadResponse {
            received: upload.received,
            total_size: upload.sum.len,
            sha256: upload.sum.sha256.to_vec(),
            under_way: upload.under_way,
            finished: upload.finished.map(metadata),
        });
        Ok(Response::new(known.unwrap_or_default()))
    }

    async fn restore_snapshot(
        &self,
        request: Request<RestoreSnapshotRequest>,
    ) -> Result<Response<RestoreSnapshotResponse>, Status> {
        let origin = self.roles.require_operator(&request, "RestoreSnapshot")?;
        let until = deadline::asked(&request);
        let request = request.into_inner();
        if request.validate_only {
            return self.restore(request, until).await.map(Response::new);
        }
        let audit = audit(&origin, "RestoreSnapshot", &request.snapshot_id);
        audit.end(self.restore(request, until).await.map(Response::new))
    }
}

fn metadata(listed: Listed) -> SnapshotMetadata {
    SnapshotMetadata {
        snapshot_id: listed.id.to_string(),
        size_bytes: listed.size,
        commit_index: listed.info.applied.index,
        term: listed.info.applied.term,
        timestamp: listed.info.time_us / 1000,
        sidecar_count: listed.info.sidecars,
        group_count: listed.info.groups,
        state_format: FORMAT_VERSION,
        feature_level: Versions::unpack(listed.info.feature_level).level,
        digest: format!("{:032x}", listed.info.digest),
        cluster_id: listed.info.cluster.to_string(),
        compression: listed.compression.to_string(),
    }
}
