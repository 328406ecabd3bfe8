//! Syncs: one job is in flight, and writes that arrive meanwhile share the next one.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use zerocopy::IntoBytes;

use super::error::FlushError;
use super::io::{Event, Files, Lane, Medium, MediumEvent};
use super::layout::{HINT_FILE, HintRecord, Lsn, META_SLOT};
use super::log::{BatchEnd, LogStorage, SyncInFlight, Tail};
use super::mapping::Mapping;
use super::options::SyncPolicy;
use super::{LogFailure, meta};
use crate::types::{LogIndex, WriteId};

/// Synced bytes after which HINT is refreshed. A mark and a rotation refresh it in any case.
const HINT_EVERY: u64 = 1 << 20;
/// The size at which a job ends. A disk that works through a backlog thus keeps answering, and does not count as
/// stalled.
pub(super) const JOB_BYTES: u32 = 8 << 20;

/// One job: META first, so that no entry is durable before its term, then the log.
struct SyncJob<F> {
    files: Arc<F>,
    policy: SyncPolicy,
    // Boxed, since most jobs have neither and a job is moved several times.
    meta: Option<Box<[u8; META_SLOT]>>,
    range: Option<(String, Arc<Mapping>, Range<usize>)>,
    /// The range ends with the seal of its segment.
    seals: bool,
    hint: Option<Box<[u8; META_SLOT]>>,
}

impl<F: Files> SyncJob<F> {
    fn run(&self) -> Result<(), FlushError> {
        let sync = self.policy == SyncPolicy::Sync;
        if let Some(meta) = &self.meta {
            meta::write_both(&*self.files, &meta[..], sync).map_err(|error| FlushError::Meta(error.into()))?;
        }

        if let Some((name, map, range)) = &self.range {
            let written = self.files.write_map(name, map, range.clone());
            written.map_err(|error| FlushError::Write(name.to_string(), error.into()))?;
            if sync {
                let synced = self.files.sync_map(name, map, range.clone());
                synced.map_err(|error| FlushError::Sync(name.to_string(), error.into()))?;
            }
            if self.seals
                && let Some(direct) = map.direct()
            {
                direct.close();
            }
        }

        if let Some(hint) = &self.hint {
            // HINT is only a lower bound, so an error does no harm.
            let _ = self.files.write(HINT_FILE, 0, &hint[..]);
        }
        Ok(())
    }
}

impl Tail {
    /// Takes the batches for a job of about `bytes`, or of more to reach the entry `awaited`. Returns the end of the
    /// last one, unless they are all that is closed.
    fn take_batches(&mut self, bytes: u32, awaited: impl Fn() -> LogIndex) -> Option<BatchEnd> {
        while let Some(end) = self.batch_ends.pop_front() {
            if end.at - self.synced >= bytes && end.at < self.closed && end.last >= awaited() {
                return Some(end);
            }
        }
        None
    }
}

impl<M: Medium> LogStorage<M> {
    /// Whether anything is not yet durable.
    pub(super) fn unsynced(&self) -> bool {
        let open = self.tails.iter().any(|tail| tail.closed > tail.synced || tail.open.is_some());
        open || self.meta_dirty || self.newest_write > self.durable_write
    }

    /// Submits a sync of what is unsynced, unless one is in flight, and prepares segments and pages ahead.
    /// Call it at the end of every step.
    pub fn pump(&mut self) {
        self.pump_awaited(|| 0);
    }

    /// As [`pump`](Self::pump), but a job is not shortened below the entry `awaited`. Short jobs would limit a disk
    /// with slow flushes to [`JOB_BYTES`] for each, and so hold up what waits for it alone.
    pub(crate) fn pump_awaited(&mut self, awaited: impl Fn() -> LogIndex) {
        if self.poison.is_some() {
            return;
        }

        self.order_segment(Duration::ZERO);
        self.order_pages();

        if self.flight.is_none() && self.unsynced() {
            let (flight, job) = self.next_job(awaited);
            let outcome = Arc::clone(&flight.outcome);
            self.flight = Some(flight);
            let task = move || {
                let begun = Instant::now();
                let result = job.run();
                let took = begun.elapsed();
                let _ = outcome.set(result.clone());
                MediumEvent(Event::Flushed { took, result })
            };
            self.medium.submit(Lane::Sync, Duration::ZERO, Box::new(task));
        }
    }

    /// The size of the job in flight in multiples of [`JOB_BYTES`], rounded up. It is at least 1.
    pub(crate) fn job_units(&self) -> u64 {
        let bytes = self.flight.as_ref().map_or(0, |flight| flight.bytes);
        bytes.div_ceil(self.job_bytes.into()).max(1)
    }

    /// The next job, and what it covers: META if it changed, and the oldest unsynced batches of one segment.
    ///
    /// With a new genesis it is META alone, and the batch stays open: a first entry that survived a crash
    /// without the genesis could never be completed.
    fn next_job(&mut self, awaited: impl Fn() -> LogIndex) -> (SyncInFlight, SyncJob<M::Files>) {
        let only_meta = std::mem::take(&mut self.new_genesis);
        if !only_meta {
            self.close_batch();
        }

        let meta = std::mem::take(&mut self.meta_dirty).then(|| Box::new(self.next_meta()));
        let (id, last) = match self.tails.front() {
            _ if only_meta => (self.durable_write, self.durable),
            Some(front) if self.tails.len() > 1 => (front.id, front.last),
            _ => (self.newest_write, self.last().index),
        };
        let mut flight = SyncInFlight { id, last, upto: None, bytes: 0, meta: meta.is_some(), outcome: Arc::default() };

        let mut range = None;
        let mut seals = false;
        if let Some(front) = self.tails.front_mut()
            && front.closed > front.synced
            && !only_meta
        {
            let mut from = front.synced;
            if let Some(head) = front.head.take() {
                front.writer.put_head(front.unit as usize, head.as_bytes());
                from = 0;
            }
            let mut upto = front.closed;
            if let Some(end) = front.take_batches(self.job_bytes, awaited) {
                upto = end.at;
                flight.id = end.id;

                flight.last = end.last;
            }
            let span = from as usize..upto as usize;
            flight.upto = Some(Lsn::new(front.seq, upto));
            flight.bytes = span.len() as u64;
            range = Some((front.name.clone(), Arc::clone(front.writer.map()), span));
            seals = front.sealed && upto == front.closed;
        }

        let job = SyncJob {
            files: Arc::clone(&self.files),
            policy: self.options.sync,
            meta,
            range,
            seals,
            hint: self.next_hint(),
        };
        (flight, job)
    }

    /// What was durable before this job, if HINT is due.
    fn next_hint(&mut self) -> Option<Box<[u8; META_SLOT]>> {
        if self.options.sync != SyncPolicy::Sync || self.since_hint < HINT_EVERY {
            return None;
        }
        self.since_hint = 0;
        let commit = self.commit.min(self.durable);
        let hint = HintRecord::new(self.meta.log_id, self.durable_upto, commit, false);
        Some(Box::new(hint.to_bytes()))
    }

    /// Handles an event of the medium. Returns the newest write that is durable now, with all before it.
    ///
    /// # Errors
    /// If the log failed, now or earlier. It does not recover before the next open.
    pub fn handle(&mut self, event: MediumEvent) -> Result<Option<WriteId>, LogFailure> {
        if let Some(why) = &self.poison {
            return Err(LogFailure(why.clone()));
        }
        match event.0 {
            Event::Flushed { took, result } => self.flushed(took, result),
            Event::Prepared(result) => self.prepared(result).map(|()| None),
            Event::Warmed { seq, upto, result } => {
                self.warmed(seq, upto, result);
                Ok(None)
            }
            Event::Trimmed(result) => self.trimmed(result).map(|()| None),
            Event::Disk { room, usable, replaced } => self.looked_at_disk(room, usable, replaced).map(|()| None),
            Event::Unmapped | Event::Fetched => Ok(None),
        }
    }

    fn flushed(&mut self, took: Duration, result: Result<(), FlushError>) -> Result<Option<WriteId>, LogFailure> {
        let covers_log = self.flight.as_ref().is_some_and(|flight| flight.upto.is_some());
        let synced = covers_log && self.options.sync == SyncPolicy::Sync && result.is_ok();
        self.disk.sync_took = synced.then_some(took);
        match result {
            Ok(()) => {
                let before = self.durable_upto;
                let durable = self.sync_succeeded();
                self.stay_within_hot_bytes(before);
                Ok(durable)
            }
            Err(why) => Err(self.fail(why.explain(&self.files.place()))),
        }
    }

    /// The job in flight has succeeded.
    fn sync_succeeded(&mut self) -> Option<WriteId> {
        let flight = self.flight.take()?;
        if flight.meta {
            self.counters.meta_updates += 1;
        }
        if let Some(upto) = flight.upto {
            self.durable_upto = upto;
            if let Some(tail) = self.tails.front_mut() {
                tail.synced = upto.offset();
                tail.writer.set_durable(upto.offset() as usize);
            }
            if self.options.sync == SyncPolicy::Sync {
                self.counters.syncs += 1;
                self.counters.synced_bytes += flight.bytes;
                self.since_hint = self.since_hint.saturating_add(flight.bytes);
            }
        }

        self.start_durable(flight.upto.map(Lsn::segment));
        let ended = |tail: &Tail| tail.sealed && tail.synced == tail.closed;
        if self.tails.len() > 1 && self.tails.front().is_some_and(ended) {
            self.tails.pop_front();
            self.since_hint = HINT_EVERY;
        }

        self.durable = flight.last;
        if flight.id <= self.durable_write {
            return None;
        }
        self.durable_write = flight.id;
        while self.ages.front().is_some_and(|age| age.0 <= flight.id) {
            self.ages.pop_front();
        }
        Some(flight.id)
    }

    /// Fails the log for good. A mark in HINT, if it can be written, tells the next open not to trust the
    /// page cache.
    pub(super) fn fail(&mut self, why: String) -> LogFailure {
        let why = self.cause(why);
        tracing::error!(%why, place = self.files.place(), "the log has failed");
        let hint = HintRecord::new(self.meta.log_id, self.durable_upto, 0, true);
        let _ = self.files.write(HINT_FILE, 0, &hint.to_bytes());
        self.poison = Some(why.clone());
        LogFailure(why)
    }

    /// Syncs everything and marks the log as closed cleanly, so that the next open continues in the same
    /// segment. Blocks.
    ///
    /// # Errors
    /// If the log failed, now or earlier.
    pub fn close(self) -> Result<(), LogFailure> {
        self.end(true)
    }

    /// Syncs and closes the log without marking it as closed cleanly, so the next open finds it as after a crash.
    pub(crate) fn close_unmarked(self) -> Result<(), LogFailure> {
        self.end(false)
    }

    fn end(mut self, mark: bool) -> Result<(), LogFailure> {
        self.medium.stop();
        if let Some(why) = &self.poison {
            return Err(LogFailure(why.clone()));
        }

        // The lanes have stopped, so the outcome of the job in flight is taken here and not from its event.
        if let Some(flight) = &self.flight {
            match flight.outcome.get() {
                Some(Ok(())) => _ = self.sync_succeeded(),
                Some(Err(why)) => {
                    let why = why.explain(&self.files.place());
                    return Err(self.fail(why));
                }
                None => return Err(self.fail("a sync was dropped".to_owned())),
            }
        }

        while self.unsynced() {
            self.flush_blocking()?;
        }

        if mark {
            self.meta.clean_end = self.tail().end_of_log().0.into();
        }
        self.meta_dirty = true;
        // The next start applies everything up to the commit index that is recorded here.
        self.since_hint = HINT_EVERY;
        self.flush_blocking()
    }

    fn flush_blocking(&mut self) -> Result<(), LogFailure> {
        let (flight, job) = self.next_job(|| 0);
        self.flight = Some(flight);
        match job.run() {
            Ok(()) => {
                self.sync_succeeded();
                Ok(())
            }
            Err(why) => Err(self.fail(why.explain(&self.files.place()))),
        }
    }
}
