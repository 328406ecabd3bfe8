//! Automatic backups.

use std::time::{Duration, SystemTime};

use metrics::{counter, gauge};
use tonic::{Code, Status};

use crate::backup::{Automatic, Compression};
use crate::state_machine::StateMachine;

use super::errors::internal;
use super::{BackupServiceImpl, blocking};

/// Longest interval between two checks whether a backup is due.
const LOOK: Duration = Duration::from_secs(10);
/// Shortest interval; also the delay of the first check after the start.
const REST: Duration = Duration::from_millis(200);
const LAST_SUCCESS: &str = "conveyor_raft_backup_last_success_timestamp_seconds";
/// 0 while the state has not changed since the last backup.
const DUE: &str = "conveyor_raft_backup_due_timestamp_seconds";
const FAILURES: &str = "conveyor_raft_backup_failures_total";

impl<S: StateMachine> BackupServiceImpl<S> {
    /// Runs the background tasks of the service, for ever.
    pub(in crate::grpc) async fn run(self) {
        tokio::join!(self.forget_uploads(), self.make_by_itself());
    }

    /// Removes interrupted uploads that are too old.
    async fn forget_uploads(&self) {
        let look = self.store.limits().keep_uploads / 4;
        loop {
            tokio::time::sleep(look.clamp(REST, LOOK)).await;
            let store = self.store.clone();
            let _ = blocking(move || {
                store.forget_old_uploads();
                Ok(())
            })
            .await;
        }
    }

    /// Makes automatic backups, if enabled.
    async fn make_by_itself(&self) {
        let Some(automatic) = self.automatic else {
            return;
        };
        // An alert on an increase needs the value before the first failure.
        let failures = counter!(FAILURES, &self.node.labels().with(&[]));
        failures.increment(0);
        let look = automatic.every.clamp(REST, LOOK);
        let (mut rest, mut since) = (REST, None);
        loop {
            tokio::time::sleep(rest).await;
            rest = match self.make_if_due(automatic, &mut since).await {
                Ok(wait) => wait.unwrap_or(look).clamp(REST, LOOK),
                Err(status) => {
                    failures.increment(1);
                    tracing::error!(
                        why = status.message(),
                        dir = %self.store.dir().display(),
                        again_in_s = look.as_secs_f64(),
                        "no backup was made by itself; see that the directory of [backup] is there, can be \
                         written and has room"
                    );
                    look
                }
            };
        }
    }

    /// Returns the time until the next backup is due; none while the state is unchanged. `since` is when the
    /// first backup was due, while there is none or the directory cannot be read.
    async fn make_if_due(
        &self,
        automatic: Automatic,
        since: &mut Option<SystemTime>,
    ) -> Result<Option<Duration>, Status> {
        let (index, now) = (self.node.applied_index(), SystemTime::now());
        let (store, cluster) = (self.store.clone(), self.node.status().cluster);
        let looked = blocking(move || automatic.due_in(&store, cluster, index, now)).await;
        let next = match &looked {
            Ok(due) if due.newest.is_some() || due.next.is_none() => {
                *since = None;
                due.next
            }
            _ => Some(*since.get_or_insert(now)),
        };
        self.set_timestamp(DUE, next.unwrap_or(SystemTime::UNIX_EPOCH));
        if let Some(newest) = looked?.newest {
            self.set_timestamp(LAST_SUCCESS, newest);
        }
        match next.map(|next| next.duration_since(now).unwrap_or_default()) {
            Some(wait) if wait.is_zero() => {}
            later => return Ok(later),
        }
        let now = self.node.status();
        let id = Automatic::name(now.applied_index, now.log_time_us);
        let id = id.map_err(|error| internal(&error))?;
        match self.create(Some(id.clone()), Compression::Zstd).await {
            // Another member that shares the directory is making the same one.
            Err(status) if status.code() == Code::AlreadyExists && !self.store.is_damaged(&id) => {
                return Ok(None);
            }
            made => made?,
        };
        self.set_timestamp(LAST_SUCCESS, SystemTime::now());
        self.set_timestamp(DUE, SystemTime::UNIX_EPOCH);
        let store = self.store.clone();
        let gone = blocking(move || automatic.prune(&store)).await?;
        for snapshot in gone {
            tracing::info!(%snapshot, "an old backup was removed");
        }
        Ok(Some(automatic.every))
    }

    /// Sets a timestamp gauge; the Unix epoch is 0.
    fn set_timestamp(&self, name: &'static str, when: SystemTime) {
        if let Ok(when) = when.duration_since(SystemTime::UNIX_EPOCH) {
            gauge!(name, &self.node.labels().with(&[])).set(when.as_secs() as f64);
        }
    }
}
