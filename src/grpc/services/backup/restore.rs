//! Restores: into a temporary state as a check, or on a blank node that becomes the first member of a new
//! cluster.

use std::io;
use std::time::Instant;

use tokio::sync::{OwnedSemaphorePermit, watch};
use tonic::{Code, Status};

use crate::backup::{BackupId, BackupInfo, Job, Listed, RestoreError, Verified, Waiting, restored_directory};
use crate::config::limits::MAX_COMMAND;
use crate::core::Versions;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::recover::{NewCluster, RecoverError};
use crate::node::untyped::machine::DynMachine;
use crate::proto::{RestoreSnapshotRequest, RestoreSnapshotResponse};
use crate::types::ReplicaId;

use super::errors::{ErrorBuilder, Reason, explain, full};
use super::{BackupServiceImpl, Counts, invalid, metadata, parse_id};

impl BackupServiceImpl {
    pub(super) async fn restore(
        &self,
        request: RestoreSnapshotRequest,
        until: Option<Instant>,
    ) -> Result<RestoreSnapshotResponse, Status> {
        let call = self.reserve_job(until)?;
        let id = parse_id(&request.snapshot_id)?;
        let target = if request.validate_only { None } else { Some(self.target(&request.target_cluster_id)?) };
        let disk = self.disk();
        let mut replica = self.scratch().await?;

        let restore = move |job: &Job| {
            let state = replica.state();
            let check = match target {
                // A blank node serves no clients, so its restore may use the whole disk.
                Some(_) => job.clone(),
                None => disk.sparing_the_reserve(job, 0),
            };
            let verified = disk.store.verify(&id, &check, &mut state.machine).map_err(|error| explain(&error))?;

            let mut answer = response_with_counts(&id, &verified, &state.machine);
            if let Some(target) = target {
                let me = target.found(&id, &verified.info, state, job)?;
                answer.restored = true;
                answer.incarnation = me.incarnation.to_string();
            }
            Ok(answer)
        };

        call.run(restore).await
    }

    /// Prepares this node to become the first member of the cluster that the caller names.
    fn target(&self, cluster: &str) -> Result<Target, Status> {
        let own = self.node.status().cluster;
        if cluster != own.to_string() {
            let why = format!("this node's certificates are for cluster {own}: name it in full");
            return Err(invalid("target_cluster_id", why));
        }

        let blank = self.node.membership().is_none() && self.node.status().last.index == 0;
        if !blank {
            return Err(refused(
                "this node belongs to a cluster and keeps its state; restore on a node that waits with an empty \
                 directory and certificates of a new cluster, or offline with `backup restore`",
            ));
        }

        let waiting =
            self.waiting.clone().ok_or_else(|| refused("this program restores offline only; use `backup restore`"))?;
        let only = self.founding.clone().try_acquire_owned().ok().filter(|_| self.restored.borrow().is_none());
        Ok(Target {
            only: only.ok_or_else(|| {
                restoring(
                    "a restore is running on this node or has just finished; check its `status` before you try \
                     again",
                )
            })?,
            cluster: NewCluster {
                peer_address: Some(waiting.peer_address.clone()),
                client_endpoint: Some(waiting.client_endpoint.clone()),
                ..NewCluster::new(own, self.node.id())
            },
            waiting,
            has_large_commands: self.node.max_command_bytes() > MAX_COMMAND,
            restored: self.restored.clone(),
        })
    }
}

/// The response, with the record counts of the restored state.
fn response_with_counts(id: &BackupId, verified: &Verified<()>, machine: &dyn DynMachine) -> RestoreSnapshotResponse {
    let counts = Counts::of(|section| machine.count_section(section));
    RestoreSnapshotResponse {
        snapshot: Some(metadata(Listed {
            id: id.clone(),
            size: verified.size,
            info: BackupInfo { sidecars: counts.sidecars, groups: counts.groups, ..verified.info.clone() },
            compression: verified.compression,
        })),
        service_count: counts.services,
        pipeline_count: counts.pipelines,
        restored: false,
        incarnation: String::new(),
    }
}

/// A blank node that becomes the first member of a cluster; one restore at a time.
struct Target {
    only: OwnedSemaphorePermit,
    cluster: NewCluster,
    waiting: Waiting,
    has_large_commands: bool,
    restored: watch::Sender<Option<ReplicaId>>,
}

impl Target {
    /// Creates the restored directory and makes the node restart with it, even if the caller is gone.
    fn found(
        self,
        id: &BackupId,
        backup: &BackupInfo,
        state: &mut ReplicaState<dyn DynMachine>,
        job: &Job,
    ) -> Result<ReplicaId, Status> {
        // A temporary state reads every level, but the node would refuse to start from the restored directory.
        if Versions::unpack(backup.feature_level).has_large_commands() && !self.has_large_commands {
            return Err(refused(
                "nothing was done: the backup is of a cluster with large commands; restart this node with the \
                 setting `large_commands`, then try again",
            ));
        }

        let into = restored_directory(&self.waiting.data_dir);
        let me = backup.found(state, &into, &self.cluster, job).map_err(|error| match job.go_on() {
            Ok(()) => founding_failure(&error),
            Err(_) => explain(&crate::backup::BackupError::Cancelled(id.clone())),
        })?;

        tracing::info!(snapshot = %id, %me, "restored; the node restarts as the first member");
        self.restored.send_replace(Some(me));
        drop(self.only);
        Ok(me)
    }
}

fn refused(text: impl Into<String>) -> Status {
    ErrorBuilder::new(Code::FailedPrecondition, Reason::Refused).status(text)
}

fn restoring(text: &str) -> Status {
    ErrorBuilder::new(Code::Aborted, Reason::Restoring).for_now().status(text)
}

fn founding_failure(error: &RestoreError) -> Status {
    match error {
        RestoreError::Found(RecoverError::SameCluster(_) | RecoverError::Member(_)) => refused(error.to_string()),
        RestoreError::Found(RecoverError::Exists(_)) => restoring(
            "the result of an earlier restore is already in or beside the data directory; restart the node, or move \
             that result away",
        ),
        RestoreError::Found(RecoverError::Io { source, .. }) if source.kind() == io::ErrorKind::StorageFull => {
            full("the disk of the data directory is full; free some space, then try again".to_owned())
        }
        _ => {
            tracing::error!(%error, "restore failed");
            ErrorBuilder::new(Code::Internal, Reason::Directory).for_now().status(
                "nothing was done: the restored directory cannot be created in or beside the data directory; see \
                 the log of the node",
            )
        }
    }
}
