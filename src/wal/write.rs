//! Writes: term and vote, truncation and entries.

use bytes::Bytes;

use super::WriteError;
use super::io::{Files, Medium};
use super::log::LogStorage;
use super::options::{OWN_ENTRIES, RESERVE};
use crate::entry::{Chunks, EntryBatch, EntryHeader, frame_len};
use crate::types::{
    EntryKind, HardState, Incarnation, LogId, LogIndex, MAX_CONFIGURATION, MAX_TERM, Micros, Term, WriteId, run,
};

/// One write, applied in this order: hard state and genesis, which are durable before any entry is;
/// truncation; entries.
#[derive(Debug, Default)]
pub struct Write<'a> {
    /// Increases by one with each write. A write is durable only when all before it are.
    pub id: WriteId,
    /// The monotonic clock, for the age of writes that are not yet durable.
    pub now: Micros,
    /// New term or vote.
    pub hard_state: Option<HardState>,
    /// The founder's incarnation, written once.
    pub genesis: Option<Incarnation>,
    /// Drops this index and everything after it, where a follower's log conflicts with the leader's (Raft
    /// paper, section 5.3). Does nothing beyond the end.
    pub truncate_from: Option<LogIndex>,
    /// Entries to append.
    pub append: Append<'a>,
}

/// Entries to append.
#[derive(Clone, Copy, Debug, Default)]
pub enum Append<'a> {
    /// Nothing.
    #[default]
    None,
    /// The leader's: frames are built in the mapping.
    Entries {
        /// Index of the first.
        first: LogIndex,
        /// The term of the entries.
        term: Term,
        /// The entries. An earlier time than that of the previous entry is raised to it.
        entries: &'a [NewEntry],
    },
    /// A follower's: frames that were verified when they were received, copied unchanged.
    Frames(&'a EntryBatch),
}

/// An entry that the leader appends, or a run of them.
#[derive(Clone, Debug)]
pub struct NewEntry {
    /// Kind of the payload.
    pub kind: EntryKind,
    /// The leader's log clock.
    pub time_us: Micros,
    /// The payload. A run has all of its payloads here.
    pub payload: Bytes,
    pub(crate) count: usize,
}

impl NewEntry {
    /// A single entry.
    pub fn new(kind: EntryKind, time_us: Micros, payload: Bytes) -> Self {
        Self { kind, time_us, payload, count: 1 }
    }

    #[inline]
    fn is_joined(&self) -> bool {
        run::joined(&self.payload, self.count).is_some()
    }
}

impl Write<'_> {
    /// Frame bytes to append, and the largest payload among them that `max_entry_bytes` applies to.
    fn measure(&self) -> (usize, usize) {
        match self.append {
            Append::None => (0, 0),
            Append::Entries { entries, .. } => {
                let lens = entries
                    .iter()
                    .flat_map(|entry| run::single_lens(&entry.payload, entry.count).map(|len| (entry.kind, len)));
                lens.fold((0, 0), |(sum, max), (kind, len)| {
                    // A cluster cannot do without its own entries, and the reserve holds them whatever the limit is.
                    let is_exempt = kind != EntryKind::Command && len <= MAX_CONFIGURATION;
                    (sum + frame_len(len), if is_exempt { max } else { max.max(len) })
                })
            }
            // The payloads were checked against the node's limit when they were received.
            Append::Frames(batch) => (batch.len(), 0),
        }
    }

    /// Position of the first entry, if there is any.
    fn first(&self) -> Option<LogId> {
        match self.append {
            Append::Entries { first, term, entries } if !entries.is_empty() => Some(LogId::new(term, first)),
            Append::Frames(batch) if !batch.is_empty() => {
                let term = batch.terms().first().map_or(0, |run| run.term);
                Some(LogId::new(term, batch.first()))
            }
            _ => None,
        }
    }
}

impl<M: Medium> LogStorage<M> {
    /// Applies one write in memory. It can be read when this returns, and is durable when
    /// [`handle`](Self::handle) has returned its id or a later one.
    ///
    /// # Errors
    /// [`WriteError`]; the log is unchanged then.
    pub fn write(&mut self, write: Write<'_>) -> Result<(), WriteError> {
        let cut = self.check(&write)?;

        if let Some(state) = write.hard_state {
            self.meta.set_hard_state(state);
            self.meta_dirty = true;
        }
        if let Some(genesis) = write.genesis {
            self.meta.genesis = genesis.0;
            self.meta_dirty = true;
            self.new_genesis = true;
        }

        if let Some(from) = cut {
            self.reserve_truncation();
            self.cut_suffix(from);
            self.open_batch(true);
        }
        match write.append {
            Append::None => {}
            Append::Entries { term, entries, .. } => self.append_entries(term, entries),
            Append::Frames(batch) => self.append_frames(batch),
        }

        self.note_term();
        self.publish();
        self.note_write(write.id, write.now);
        Ok(())
    }

    /// Lets consecutive commands of a write share a frame from now on, which is compressed if the log `packs`. A write
    /// still needs the room for a frame of each. Releases before feature level 5 cannot open a log that has a run.
    pub(crate) fn allow_runs(&mut self, packs: bool) {
        self.sealer.allow_runs(self.options.max_entry_bytes, packs);
    }

    pub(super) fn note_write(&mut self, id: WriteId, now: Micros) {
        self.newest_write = id;
        if let Some(tail) = self.tails.back_mut() {
            tail.id = id;
        }
        self.ages.push_back((id, now));
        self.last_write_at = now;
        self.idle_marked = false;
    }

    /// Bytes of entry frames (32 + payload, rounded up to 8, each) that can be appended without waiting. A
    /// reserve for a no-op and a configuration is not included. Handled events increase it.
    pub fn ready_bytes(&self) -> usize {
        self.room().saturating_sub(RESERVE)
    }

    pub(crate) fn max_entry_bytes(&self) -> usize {
        self.options.max_entry_bytes
    }

    /// Whether a no-op and a configuration fit now. The reserve for them is not part of
    /// [`ready_bytes`](Self::ready_bytes).
    pub(crate) fn has_reserve(&self) -> bool {
        self.room() >= OWN_ENTRIES
    }

    /// Bytes that fit for certain, for any division into batches and segments.
    pub(super) fn room(&self) -> usize {
        let Some(tail) = self.tails.back() else {
            return 0;
        };

        let end = tail.warm.min(tail.limit());
        let here = self.options.usable(end.saturating_sub(tail.at) as usize, tail.unit);
        match &self.next {
            Some(next) if tail.warm >= tail.limit() => {
                let unit = self.files.unit();
                let end = next.warm.min((next.map.len() as u32).saturating_sub(unit));
                let there = self.options.usable(end.saturating_sub(2 * unit) as usize, unit);
                // An entry that does not fit here leaves the rest of this segment empty.
                let waste = frame_len(self.options.max_entry_bytes);
                (here + there).saturating_sub(waste)
            }
            _ => here,
        }
    }

    /// Validates a write. Returns where to truncate, if anywhere.
    fn check(&self, write: &Write<'_>) -> Result<Option<LogIndex>, WriteError> {
        if let Some(why) = &self.poison {
            return Err(WriteError::Poisoned(why.clone()));
        }
        let cut = write.truncate_from.filter(|&from| from <= self.last().index);
        let (needed, largest) = write.measure();
        let limit = self.options.max_entry_bytes;
        if largest > limit {
            return Err(WriteError::TooLarge { len: largest, limit });
        }
        self.check_order(write, cut)?;
        let ready = self.room();
        if (cut.is_some() || needed > 0) && needed.max(1) > ready {
            return Err(WriteError::NoRoom { needed, ready });
        }
        Ok(cut)
    }

    fn check_order(&self, write: &Write<'_>, cut: Option<LogIndex>) -> Result<(), WriteError> {
        let out_of_order =
            |at: LogId, wanted: String| WriteError::OutOfOrder { first: at.index, term: at.term, wanted };
        let start = self.snapshot().index;
        if let Some(from) = cut.filter(|&from| from <= start) {
            let wanted = format!("a truncation above the log start at {start}");
            return Err(out_of_order(LogId::new(0, from), wanted));
        }
        let end = cut.map_or(self.last().index, |from| from - 1);
        let end = LogId::new(self.term(end).unwrap_or(0), end);
        match write.first() {
            Some(first) if first.index != end.index + 1 || first.term < end.term || first.term > MAX_TERM => {
                Err(out_of_order(first, format!("what follows {end}")))
            }
            _ => Ok(()),
        }
    }

    /// Records the term of an entry in META if it is newer than META's.
    pub(super) fn note_term(&mut self) {
        // Acknowledged with the entry, so the term must survive a truncation of the entry.
        self.meta_dirty |= self.meta.raise_term(self.last().term);
    }

    fn append_entries(&mut self, term: Term, entries: &[NewEntry]) {
        let mut sealer = std::mem::take(&mut self.sealer);
        let mut time_us = self.last_time_us;
        for part in entries.chunk_by(|one, next| !one.is_joined() && !next.is_joined()) {
            let first = LogId::new(term, self.last().index + 1);
            let put = |header: EntryHeader, payload: &[u8]| {
                self.reserve_frame(header.frame_len());
                self.put_frame(&header, |writer, at| writer.put_frame(at, &zerocopy::transmute!(header), payload));
            };

            if let [joined] = part
                && joined.is_joined()
            {
                time_us = joined.time_us.max(time_us);
                sealer.seal_joined(first, time_us, (&joined.payload, joined.count), put);
                continue;
            }
            let unsealed = part.iter().flat_map(|entry| {
                time_us = entry.time_us.max(time_us);
                let time_us = time_us;
                run::items(&entry.payload, entry.count).map(move |payload| (entry.kind, time_us, payload))
            });
            sealer.seal(first, unsealed, put);
        }
        self.sealer = sealer;
    }

    /// Copies frames whose chunks may end anywhere.
    fn append_frames(&mut self, batch: &EntryBatch) {
        let mut source = Chunks::new(batch.chunks());
        while !batch.is_empty() && self.last().index < batch.last_index() {
            let header = source.header();
            self.reserve_frame(header.frame_len());
            self.put_frame(&header, |writer, mut at| {
                source.take(header.frame_len(), |piece| {
                    writer.put_bytes(at, piece);
                    at += piece.len();
                });
            });
        }
    }

    /// Drops `from` and everything after it from the index. The bytes stay, since readers may hold them and the
    /// batch that records the truncation is still to be written.
    fn cut_suffix(&mut self, from: LogIndex) {
        for segment in &mut self.segments {
            segment.index.truncate(from);
        }
        self.terms.truncate(from);

        let index = from - 1;
        // Log time must never decrease. If that of the new end cannot be read, or only from the disk, the later one
        // of the old end is kept.
        if !self.is_uncached(index)
            && let Ok(Some(time_us)) = self.time_of(index)
        {
            self.last_time_us = time_us;
        }

        // Syncs that are still to finish must not report the dropped entries as durable.
        self.durable = self.durable.min(index);
        if let Some(flight) = &mut self.flight {
            flight.last = flight.last.min(index);
        }
        for tail in &mut self.tails {
            tail.last = tail.last.min(index);
            for end in &mut tail.batch_ends {
                end.last = end.last.min(index);
            }
        }
    }
}
