//! The front of the log: removal of segments that a snapshot covers.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use zerocopy::FromZeros;

use super::io::{Event, Files, FreeSegment, Lane, Medium, MediumEvent};
use super::layout::{SEGMENT_RESET, SegmentHeader, parse_name, pool_name};
use super::log::{LogStorage, Segment};
use super::{LogFailure, WriteError};
use crate::types::{LogId, Micros, TermRuns, WriteId};

/// Leaves segment files to the history, or else removes them or keeps them for reuse. Returns the latter.
fn discard<F: Files>(files: &F, reuse: Vec<FreeSegment>, mut remove: Vec<FreeSegment>) -> io::Result<Vec<FreeSegment>> {
    let mut pooled = Vec::new();
    remove.retain(|free| !files.retire(&free.name));
    for free in reuse.into_iter().filter(|free| !files.retire(&free.name)) {
        let Some(seq) = parse_name(&free.name, "seg-") else {
            continue;
        };
        if files.is_used_elsewhere(&free.name) {
            remove.push(free);
            continue;
        }
        let name = pool_name(seq);
        files.rename(&free.name, &name)?;
        // A kept mapping saves a fault for each page.
        let map = free.map.and_then(|map| files.renew(&name, map));
        pooled.push(FreeSegment { name, map });
    }

    for free in remove {
        // Unmapped on this thread, since it takes a while, and first, since a mapped file cannot be freed in steps.
        drop(free.map);
        files.remove(&free.name)?;
    }
    files.sync_dir()?;
    Ok(pooled)
}

impl<M: Medium> LogStorage<M> {
    /// Moves the log start up to `start`, an entry of this log that a snapshot covers (Raft paper, section 7).
    /// Entries up to it can no longer be read, and segments that hold no others are removed once META records
    /// the new start. Does nothing if the log starts there or later.
    ///
    /// The compaction takes effect with the next [`pump`](Self::pump).
    ///
    /// # Errors
    /// If `start` is not an entry of this log.
    pub fn compact(&mut self, start: LogId) -> Result<(), WriteError> {
        if let Some(why) = &self.poison {
            return Err(WriteError::Poisoned(why.clone()));
        }
        if start.index <= self.snapshot().index {
            return Ok(());
        }
        if self.term(start.index) != Some(start.term) {
            return Err(WriteError::OutOfOrder {
                first: start.index,
                term: start.term,
                wanted: format!("an entry of this log, which ends at {}", self.last()),
            });
        }

        self.meta.set_start(start);
        self.meta_dirty = true;
        self.trim.in_meta = false;
        self.terms.compact(start);

        // Up to the next segment's base, not this one's last entry: a later truncation may have reached
        // back into this segment.
        while self.segments.get(1).is_some_and(|next| next.base.index <= start.index)
            && self.segments.front().is_some_and(|first| !self.is_tail(first.seq))
        {
            let Some(segment) = self.segments.pop_front() else {
                break;
            };
            self.trim.waiting.push(segment);
        }
        Ok(())
    }

    /// Continues the log behind a durable snapshot that was received (Raft paper, figure 13). Drops only what
    /// the snapshot covers if the log holds the snapshot's last entry, else everything. Durable when
    /// [`handle`](Self::handle) has returned `id`.
    ///
    /// # Errors
    /// [`WriteError::NoRoom`] while the next segment is not ready.
    pub fn install_snapshot(&mut self, id: WriteId, now: Micros, start: LogId) -> Result<(), WriteError> {
        let held = self.term(start.index) == Some(start.term);
        if held || start.index <= self.snapshot().index {
            self.compact(start)?;
        } else {
            self.reset_to_snapshot(start)?;
        }
        self.note_write(id, now);
        Ok(())
    }

    fn reset_to_snapshot(&mut self, start: LogId) -> Result<(), WriteError> {
        if let Some(why) = &self.poison {
            return Err(WriteError::Poisoned(why.clone()));
        }
        let Some(next) = self.next.take() else {
            return Err(WriteError::NoRoom { needed: 0, ready: 0 });
        };

        // META is written with the seal, the new segment's header by the next job: so the new log never
        // exists without its start in META.
        let sealed = self.seal();
        self.meta.set_start(start);
        self.meta_dirty = true;
        self.trim.in_meta = false;
        self.trim.waiting.extend(self.segments.drain(..));
        self.terms = TermRuns::new(start, start.index, Vec::new());

        // Syncs that are still to finish must not report entries of the old log as durable.
        self.durable = start.index;
        if let Some(flight) = &mut self.flight {
            flight.last = start.index;
        }
        for tail in &mut self.tails {
            tail.last = start.index;
            for end in &mut tail.batch_ends {
                end.last = start.index;
            }
        }

        self.note_term();
        self.trim.reset = Some(next.seq);
        let links = SegmentHeader {
            flags: SEGMENT_RESET.into(),
            synced_upto: sealed.synced_upto,
            ..SegmentHeader::new_zeroed()
        };
        self.follow(next, links);
        if let Some(tail) = self.tails.back_mut() {
            // So that its header is written even without a batch.
            tail.synced = 0;
        }
        Ok(())
    }

    fn is_tail(&self, seq: u64) -> bool {
        self.tails.iter().any(|tail| tail.seq == seq)
    }

    /// Removes obsolete segments once META, and the header of a new log, are durable.
    pub(super) fn start_durable(&mut self, segment: Option<u64>) {
        if segment.is_some() && segment == self.trim.reset {
            self.trim.reset = None;
        }
        let needed = !self.trim.in_meta || self.trim.reset.is_some();
        if self.trim.waiting.is_empty() || needed {
            return;
        }

        let mut reuse = Vec::new();
        let mut remove = Vec::new();
        let limit = self.pool_limit();
        for mut segment in std::mem::take(&mut self.trim.waiting) {
            self.keep_or_release_pages(&mut segment);
            let Segment { seq, name, map, pinned, size, .. } = segment;
            // A file whose bytes are still read is removed, which leaves those bytes as they are.
            let sole = pinned.upgrade().is_none_or(|map| !map.is_read());
            if !sole && self.files.history().is_some() {
                self.trim.still_read.push((seq, pinned));
            }
            let room = self.pool.len() + reuse.len() < limit;
            if sole && room && u64::from(size) == self.options.segment_bytes {
                reuse.push(FreeSegment { name, map });
            } else {
                remove.push(FreeSegment { name, map });
            }
        }

        let files = Arc::clone(&self.files);
        let task = move || MediumEvent(Event::Trimmed(discard(&*files, reuse, remove)));
        self.medium.submit(Lane::Prepare, Duration::ZERO, Box::new(task));
        self.trim_history();
    }

    pub(super) fn trimmed(&mut self, result: io::Result<Vec<FreeSegment>>) -> Result<(), LogFailure> {
        match result {
            Ok(pooled) => {
                self.pool.extend(pooled);
                Ok(())
            }
            Err(error) => Err(self.fail_at("removing old segments", &error)),
        }
    }
}
