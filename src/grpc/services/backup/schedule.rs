//! Automatic backups.

use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use metrics::{counter, describe_counter, describe_gauge, gauge};
use tonic::{Code, Status};

use crate::backup::{Automatic, Compression};
use crate::snapshot::CopyAttempts;
use crate::types::Micros;

use super::attempt::Attempt;
use super::errors::{Reason, internal};
use super::{BackupServiceImpl, Trigger, blocking};

/// Longest interval between two checks whether a backup is due.
const LOOK: Duration = Duration::from_secs(10);
/// Shortest interval; also the delay of the first check after the start.
const REST: Duration = Duration::from_millis(200);
const LAST_SUCCESS: &str = "conveyor_raft_backup_last_success_timestamp_seconds";
/// 0 while the state is confirmed not to have changed since the last backup.
const DUE: &str = "conveyor_raft_backup_due_timestamp_seconds";
const FAILURES: &str = "conveyor_raft_backup_failures_total";

/// What the directory does not show.
#[derive(Default)]
struct Remembered {
    /// When a backup became due.
    since: Option<SystemTime>,
    /// When this node last made a confirmed one.
    made: Option<Instant>,
}

/// Spaces out attempts that fail after the state has begun to write itself, since each costs up to a whole copy.
struct Retries {
    /// The origin of the times of `backoff`.
    epoch: Instant,
    first_pause: Micros,
    attempts: CopyAttempts,
    /// The free bytes of the disk at the last look, before any attempt.
    free: Option<u64>,
    /// The attempt since the last look.
    attempt: Arc<Attempt>,
}

impl Retries {
    fn new(first_pause: Duration) -> Self {
        let first_pause = first_pause.as_micros() as Micros;
        Self {
            epoch: Instant::now(),
            first_pause,
            attempts: CopyAttempts::starting_at(first_pause),
            free: None,
            attempt: Arc::default(),
        }
    }

    fn now(&self) -> Micros {
        self.epoch.elapsed().as_micros() as Micros
    }

    fn is_due(&self) -> bool {
        self.attempts.is_due(self.now(), self.free)
    }

    /// Ends a look. Returns the pause before the next attempt, if a costly one has failed.
    fn finish(&mut self, failure: Option<&Status>) -> Option<Duration> {
        if !std::mem::take(&mut self.attempt).has_begun() {
            return None;
        }
        let Some(failure) = failure else {
            self.attempts = CopyAttempts::starting_at(self.first_pause);
            return None;
        };
        let is_too_large = Reason::TooLarge.is_in(failure);
        let free = self.free.filter(|_| !is_too_large);
        Some(Duration::from_micros(self.attempts.fail(self.now(), free)))
    }
}

impl BackupServiceImpl {
    /// Runs the background tasks of the service, for ever.
    pub(in crate::grpc) async fn run(self) {
        tokio::join!(self.forget_uploads(), self.make_automatic_backups());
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
    async fn make_automatic_backups(&self) {
        let Some(automatic) = self.automatic else {
            return;
        };
        describe_gauge!(DUE, "when the next automatic backup is or was due, in Unix time, 0 = the state is unchanged");

        describe_gauge!(LAST_SUCCESS, "when the newest automatic backup was made, in Unix time");
        describe_counter!(FAILURES, "attempts at an automatic backup that failed");
        // An alert on an increase needs the value before the first failure.
        let failures = counter!(FAILURES, &self.node.labels().with(&[]));
        failures.increment(0);

        let look = automatic.every.clamp(REST, LOOK);
        let mut rest = REST;
        let mut memory = Remembered::default();
        let mut retries = Retries::new(look);
        loop {
            tokio::time::sleep(rest).await;
            let looked = self.make_if_due(automatic, &mut memory, &mut retries).await;
            let pause = retries.finish(looked.as_ref().err());
            rest = match looked {
                Ok(wait) => wait.unwrap_or(look).clamp(REST, LOOK),
                Err(status) => {
                    failures.increment(1);
                    tracing::error!(
                        why = status.message(),
                        dir = %self.store.dir().display(),
                        again_in_s = pause.unwrap_or(look).as_secs_f64(),
                        "no backup was made by itself; see that the directory of [backup] is there, can be \
                         written and has room beside what the log needs"
                    );
                    look
                }
            };
        }
    }

    /// Returns the time until the next backup is due, if that is known.
    async fn make_if_due(
        &self,
        automatic: Automatic,
        Remembered { since, made }: &mut Remembered,
        retries: &mut Retries,
    ) -> Result<Option<Duration>, Status> {
        let index = self.node.applied_index();
        let now = SystemTime::now();
        let disk = self.disk();
        let looked = blocking(move || {
            // Each look does so, since a share may be mounted over the empty directory at any time.
            disk.series.rename_lost(&disk.store);
            // The log's needs grow with the state, also between backups. The next backup reports a lack of space.
            disk.relieve_log();
            Ok((automatic.due(&disk.store, disk.series, index, now)?, disk.free()))
        });

        let looked = match self.preparation.finished().await {
            Ok(()) => looked.await,
            Err(status) => Err(status),
        };
        let mut mark_due = || self.set_timestamp(DUE, *since.get_or_insert(now));
        let (mut due, free) = looked.inspect_err(|_| mark_due())?;
        retries.free = free;

        // A file server whose clock is far ahead would make each backup due as soon as the last one is written.
        if let Some(made) = made.filter(|_| due.newest > Some(now)) {
            let earliest = now + automatic.every.saturating_sub(made.elapsed());
            due.next = due.next.map(|next| next.max(earliest));
        }
        if let Some(newest) = due.newest {
            self.set_timestamp(LAST_SUCCESS, newest);
        }

        // The state of a node that is cut off only seems unchanged.
        let is_old =
            due.newest.is_some_and(|newest| now.duration_since(newest).is_ok_and(|age| age >= automatic.every));
        let is_in_doubt = is_old && due.next.is_none() && self.confirm(None).await.is_err();
        match (due.newest, due.next) {
            (None, Some(_)) => mark_due(),
            _ if is_in_doubt => mark_due(),
            (_, next) => {
                *since = None;
                self.set_timestamp(DUE, next.unwrap_or(SystemTime::UNIX_EPOCH));
            }
        }

        match due.next.map(|next| next.duration_since(now).unwrap_or_default()) {
            Some(wait) if wait.is_zero() && !retries.is_due() => Ok(None),
            Some(wait) if wait.is_zero() => {
                let attempt = Arc::clone(&retries.attempt);
                let is_confirmed = self.make_due_backup(automatic, attempt).await?;
                if is_confirmed {
                    *made = Some(Instant::now());
                }
                Ok(is_confirmed.then_some(automatic.every))
            }
            later => Ok(later),
        }
    }

    /// Makes the backup that is due, or an unconfirmed one, after which it stays due. Returns whether it
    /// made the former.
    async fn make_due_backup(&self, automatic: Automatic, attempt: Arc<Attempt>) -> Result<bool, Status> {
        let confirmed = self.confirm(None).await.is_ok();
        let index = self.node.applied_index();
        let series = self.series();
        if !confirmed {
            let store = self.store.clone();
            if !blocking(move || automatic.unconfirmed_is_due(&store, series, index)).await? {
                return Ok(false);
            }
        }

        let call = self.reserve_job(None)?;
        let cut = self.freeze().await?;
        // Commands may have been applied since `index`, so only the frozen state can give the name.
        let id = series.name(cut.id.index, cut.time_us, confirmed).map_err(|error| internal(&error))?;

        let written = self.write(id.clone(), cut, Compression::Zstd, call, Trigger::Schedule, attempt);
        match written.await {
            // Another member that shares the directory is making the same one.
            Err(status) if status.code() == Code::AlreadyExists && !self.store.is_damaged(&id) => {
                return Ok(false);
            }
            made => made?,
        };

        if confirmed {
            self.set_timestamp(LAST_SUCCESS, SystemTime::now());
            self.set_timestamp(DUE, SystemTime::UNIX_EPOCH);
        }

        // The history has grown since the backup began.
        let series = self.series();
        let store = self.store.clone();
        for snapshot in blocking(move || automatic.prune(&store, series)).await? {
            tracing::info!(%snapshot, "an old backup was removed");
        }
        Ok(confirmed)
    }

    /// Sets a timestamp gauge; the Unix epoch is 0.
    fn set_timestamp(&self, name: &'static str, when: SystemTime) {
        if let Ok(when) = when.duration_since(SystemTime::UNIX_EPOCH) {
            gauge!(name, &self.node.labels().with(&[])).set(when.as_secs() as f64);
        }
    }
}
