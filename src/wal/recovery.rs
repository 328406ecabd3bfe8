//! Opening a log: replay, a new tail, and removal of files that are not part of it.
//!
//! Nothing is changed before damage is told from a torn tail, and a crash at any step leaves a log that
//! opens to the same result.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;
use std::time::Duration;

use super::flush::JOB_BYTES;
use super::io::{Files, FreeSegment, Medium};
use super::layout::{HINT_FILE, HintRecord, MetaSlot, pool_name};
use super::log::{Activity, Disk, LogStorage, Segment, SpaceBudget, Spare, Tail, Trim};
use super::options::{LogIdentity, LogOptions};
use super::replay::{Recovered, Replayer};
use super::rewrite::Recovery;
use super::scan::{self, Listing};
use super::{LogCounters, OpenError, ReadError, meta};
use crate::entry::Sealer;
use crate::types::{ClusterId, Incarnation};

impl<M: Medium> LogStorage<M> {
    /// Opens the log over `medium`, or creates one. Blocks until recovery is done and durable.
    ///
    /// # Errors
    /// [`OpenError`], whose text says what to do. Nothing was truncated then.
    pub fn open(medium: M, identity: LogIdentity, options: LogOptions) -> Result<Self, OpenError> {
        options.validate()?;
        Self::open_checked(medium, identity, options)
    }

    /// [`open`](Self::open) with sizes that only tests use.
    pub(crate) fn open_checked(medium: M, identity: LogIdentity, options: LogOptions) -> Result<Self, OpenError> {
        options.validate_sizes()?;
        let files = Arc::clone(medium.files());
        let meta = open_meta(&*files, identity)?;
        let closed_cleanly = meta.clean_end.get() != 0;
        // META is created with this count, and each open raises it.
        let is_new = meta.seq.get() == 1;

        let replayer = Replayer::new(&*files, meta, options.distrust_page_cache);
        let listing = scan::list(&*files, &meta.log_id)?;
        let mut recovered = replayer.replay(&listing)?;
        if let Some(torn) = &recovered.torn {
            tracing::warn!(place = files.place(), bytes = torn.bytes, what = torn.what, "torn tail dropped");
        }

        let mut recovery =
            Recovery { files: &*files, options: &options, pool: usable_pool(&listing, options.segment_bytes), meta };
        let next = &mut recovery.meta.next_segment;
        *next = next.get().max(listing.highest + 1).into();
        recovery.reuse_unused(&listing)?;
        let tail = recovery.settle_tail(&mut recovered)?;
        let told = recovery.finish_meta(&recovered)?;
        recovery.sweep(&listing, &recovered, &tail)?;

        let meta = recovery.meta;
        let pool = recovery.pool;
        let mut log = Self::assemble(medium, options, meta, recovered, tail)?;
        log.pool = pool.into_iter().map(FreeSegment::unmapped).collect();
        log.told_timeout_ms = told;
        log.closed_cleanly = closed_cleanly;
        log.is_new = is_new;

        log.order_segment(Duration::ZERO);
        log.order_pages();
        Ok(log)
    }

    fn assemble(
        medium: M,
        options: LogOptions,
        meta: MetaSlot,
        mut recovered: Recovered,
        tail: Tail,
    ) -> Result<Self, OpenError> {
        let start = meta.start();
        let mut segments = recovered.take_segments();
        if segments.is_empty() {
            segments.push_back(Segment::new(tail.seq, 0, start));
        }
        if let Some(newest) = segments.back_mut() {
            newest.set_map(tail.writer.map());
            // A direct write can drop the earlier pages from the cache too, and their readers would then fault from the
            // disk.
            if tail.writer.map().direct().is_some() {
                newest.released = tail.end_of_log().offset();
            }
        }

        let mut contents = recovered.contents;
        contents.terms.compact(start);
        contents.configurations.retain(|entry| entry.id.index > start.index);

        let mut log = Self {
            files: Arc::clone(medium.files()),
            medium,
            // The option is public and cannot tell a default from a choice.
            pool_grows: options.pool_segments == LogOptions::default().pool_segments,
            options,
            meta,
            meta_dirty: false,
            new_genesis: false,
            segments,
            next: None,
            preparing: None,
            pool: Vec::new(),
            spare: Spare::default(),
            budget: SpaceBudget::default(),
            trim: Trim::default(),
            batch_seq: recovered.cursor.next_seq - 1,
            durable_upto: tail.end_of_log(),
            commit: contents.commit,
            tails: VecDeque::from([tail]),
            crcs: Vec::new(),
            sealer: Sealer::default(),
            last_time_us: 0,
            recovered_configurations: contents.configurations,
            flight: None,
            job_bytes: JOB_BYTES,
            newest_write: 0,
            durable_write: 0,
            durable: contents.terms.last().index,
            terms: contents.terms,
            ages: VecDeque::new(),
            since_hint: 0,
            last_write_at: 0,
            idle_marked: true,
            told_timeout_ms: 0,
            closed_cleanly: false,
            is_new: false,
            shortage: false,
            disk_full: false,
            disk: Disk::default(),
            fetches: BTreeMap::new(),
            activity: Activity::default(),
            poison: None,
            counters: LogCounters::default(),
        };

        // Without it, a leader could give the next entry an earlier time.
        log.last_time_us = log.time_of(log.last().index).map_err(unreadable)?.unwrap_or(0);
        Ok(log)
    }
}

fn unreadable(error: ReadError) -> OpenError {
    OpenError::io("the time of the last entry")(std::io::Error::other(error))
}

/// Reads META and writes it anew, or creates it in a directory without META and segments.
fn open_meta<F: Files>(files: &F, identity: LogIdentity) -> Result<MetaSlot, OpenError> {
    let io = |source| OpenError::Io { what: format!("META in {}", files.place()), source };
    match meta::read_valid(files) {
        Ok((slot, found)) => {
            check_owner(files, &slot, identity)?;
            meta::settle(files, &slot, &found).map_err(io)?;
            return Ok(slot);
        }
        Err(OpenError::NoLog { .. }) => {}
        Err(error) => return Err(error),
    }

    let mut incarnation = Incarnation::NONE;
    files.random(&mut incarnation.0).map_err(io)?;
    let mut slot = MetaSlot::fresh(incarnation, identity.cluster, identity.node);
    files.random(&mut slot.secret).map_err(io)?;
    files.random(&mut slot.reset_key).map_err(io)?;
    slot.seq = 1.into();

    meta::write_both(files, &slot.to_bytes(), true).map_err(io)?;
    files.sync_dir().map_err(io)?;
    Ok(slot)
}

pub(super) fn check_owner<F: Files>(files: &F, slot: &MetaSlot, identity: LogIdentity) -> Result<(), OpenError> {
    if slot.cluster == identity.cluster.0 && slot.node.get() == identity.node {
        return Ok(());
    }
    Err(OpenError::WrongOwner { directory: files.place(), node: slot.node.get(), cluster: ClusterId(slot.cluster) })
}

fn usable_pool(listing: &Listing, size: u64) -> Vec<String> {
    listing.pool.iter().filter(|free| free.1 == size).map(|free| free.0.clone()).collect()
}

impl<F: Files> Recovery<'_, F> {
    /// Reuses segments that were prepared and never became part of the log: nothing in them is valid under
    /// another number.
    fn reuse_unused(&mut self, listing: &Listing) -> Result<(), OpenError> {
        for (_, name) in &listing.unused {
            let size = self.files.size(name).map_err(OpenError::io(name.clone()))?;
            if size == self.options.segment_bytes {
                self.pool.push(name.clone());
            }
        }
        Ok(())
    }

    /// Records in META that the log is open, in which boot, and the largest election timeout announced.
    /// Returns the largest one before.
    fn finish_meta(&mut self, recovered: &Recovered) -> Result<u32, OpenError> {
        let told = self.meta.election_timeout_ms.get();
        self.meta.raise_term(recovered.contents.last().term);
        // A run can outlast a crash without the update of META that precedes its sync.
        if recovered.contents.has_runs {
            self.meta.note_runs();
        }
        self.meta.clean_end = 0.into();
        self.meta.boot_id = self.files.boot_id().unwrap_or_default();
        self.meta.election_timeout_ms = told.max(self.options.election_timeout_min_ms).into();
        self.meta.set_disk_sequence(self.files.disk_sequence());
        self.meta.seq = (self.meta.seq.get() + 1).into();
        let io = OpenError::io(format!("writing META in {}", self.files.place()));
        meta::write_both(self.files, &self.meta.to_bytes(), true).map_err(io)?;
        Ok(told)
    }

    /// Removes files that are not part of the log, so that a crash loop does not fill the disk.
    fn sweep(&mut self, listing: &Listing, recovered: &Recovered, tail: &Tail) -> Result<(), OpenError> {
        let keep = |seq: u64| recovered.chain.iter().any(|live| live.seq == seq) || tail.seq == seq;
        let io = |name: &str| OpenError::io(format!("removing {name} in {}", self.files.place()));
        // A stop between a compaction and its removals must leave no gap in the history. A tail that was copied is no
        // part of it, and each failed start would add one.
        let before = recovered.chain.first().map_or(0, |first| first.header.prev_segment_seq.get());
        let retire = |seq: u64, name: &str| seq <= before && self.files.retire(name);
        for live in listing.live.iter().filter(|live| !keep(live.seq) && !retire(live.seq, &live.name)) {
            self.files.remove(&live.name).map_err(io(&live.name))?;
        }

        let unused = listing.unused.iter().map(|(_, name)| name);
        let pooled = listing.pool.iter().map(|(name, _)| name);
        let mut free = Vec::new();
        for name in unused.chain(pooled) {
            // The file that became the tail has another name now.
            let Some(seq) = scan::number(name).filter(|_| self.files.size(name).is_ok()) else {
                continue;
            };
            if free.len() >= self.options.pool_segments || !self.pool.contains(name) {
                self.files.remove(name).map_err(io(name))?;
                continue;
            }

            let pool = pool_name(seq);
            if *name != pool {
                self.files.rename(name, &pool).map_err(io(name))?;
            }
            free.push(pool);
        }
        self.pool = free;
        self.files.sync_dir().map_err(io("old segments"))?;

        let commit = recovered.contents.commit.min(recovered.contents.last().index);
        let hint = HintRecord::new(self.meta.log_id, tail.end_of_log(), commit, false);
        // Clears the mark of an earlier failure: all that counts was written anew.
        let _ = self.files.write(HINT_FILE, 0, &hint.to_bytes());
        Ok(())
    }
}
