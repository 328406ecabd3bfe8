//! Reads that never wait for the disk: entries that are not in memory are fetched on another thread.

use std::collections::VecDeque;
use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use zerocopy::FromBytes;

use super::ReadError;
use super::io::{Event, Files, Medium, MediumEvent};
use super::layout::segment_name;
use super::log::{Fetch, LogStorage, Segment};
use super::read::{Piece, RUN_BYTES, Runs, Source, read, read_from};
use crate::entry::{EntryHeader, FrameError, cut};
use crate::types::{LogIndex, Micros};

/// The part of a file that one fetch covers. Small batches lie far apart, so their bytes alone would not bound its
/// time.
const FETCH_BYTES: u32 = 2 << 20;
/// How long fetched entries are kept for a reader that does not take them.
const KEPT_FOR: Micros = 5_000_000;

/// Returns some runs of entries, for which it may wait for the disk.
type Part = Box<dyn FnOnce() -> Result<Vec<Bytes>, ReadError> + Send>;

impl<M: Medium> LogStorage<M> {
    /// As [`read`](Self::read), for entries that are in memory or were fetched for `reader`, which is any number.
    /// Returns `None` if `first` needs a [`fetch`](Self::fetch).
    pub(crate) fn try_read(
        &mut self,
        reader: u64,
        first: LogIndex,
        last: LogIndex,
        max_bytes: usize,
    ) -> Result<Option<Runs>, ReadError> {
        self.check_range(first, last)?;
        let files = &*self.files;
        let segments = &self.segments;
        let found = read_from(Source::Memory, files, segments, first, last, max_bytes)?;
        if found.bytes > 0 || first > last {
            return Ok(Some(found));
        }

        if !self.is_fetching(reader, first) {
            return Ok(None);
        }
        let fetch = self.fetches.get_mut(&reader).expect("it was just found");
        let Some(result) = Arc::get_mut(&mut fetch.result).and_then(OnceLock::take) else {
            return Ok(None);
        };

        let mut rest = Bytes::new();
        let found = result.and_then(|frames| {
            rest = frames;
            split_runs(&mut rest, first, last, max_bytes).map_err(|_| {
                let file = format!("{} in {}", segment_name(fetch.segment), self.files.place());
                ReadError::Damaged { file, offset: 0, index: first }
            })
        });

        // Frames that this read has left over are kept for the reader's next one.
        match &found {
            Ok(found) if !rest.is_empty() => {
                fetch.first = found.last + 1;
                fetch.unused_since = None;
                fetch.result.get_or_init(|| Ok(rest));
            }
            _ => drop(self.fetches.remove(&reader)),
        }
        found.map(Some)
    }

    /// Begins to read from `first` on, unless that is under way for `reader`. At the end it calls `done`, and the
    /// medium reports an event.
    pub(crate) fn fetch(&mut self, reader: u64, first: LogIndex, done: impl FnOnce() + Send + 'static) {
        self.fetch_within(FETCH_BYTES, reader, first, done);
    }

    /// As [`fetch`](Self::fetch), for a store that makes one transaction of it. With direct writes, even recent entries
    /// leave the memory, and an ordinary fetch may cover only 512 of them. So this covers the rest of the segment.
    pub(crate) fn fetch_for_store(&mut self, reader: u64, first: LogIndex) {
        let span = if self.has_direct_writes() { u32::MAX } else { FETCH_BYTES };
        self.fetch_within(span, reader, first, || ());
    }

    fn fetch_within(&mut self, span: u32, reader: u64, first: LogIndex, done: impl FnOnce() + Send + 'static) {
        if self.is_fetching(reader, first) {
            return;
        }
        let Some(excerpt) = self.segment_of(first).map(|segment| excerpt(segment, first, span)) else {
            return;
        };
        let Some((_, last)) = excerpt.index.range() else {
            return;
        };

        let fetch = Fetch {
            segment: excerpt.seq,
            first,
            last,
            last_term: self.term(last),
            result: Arc::default(),
            unused_since: None,
        };

        let files = Arc::clone(&self.files);
        let wanted = Arc::downgrade(&fetch.result);
        self.fetches.insert(reader, fetch);
        self.medium.submit_read(Box::new(move || {
            if let Some(result) = wanted.upgrade() {
                read_ahead(&*files, &excerpt, first, last);
                let segments = VecDeque::from([excerpt]);
                let found = read(&*files, &segments, first, last, FETCH_BYTES as usize);
                result.get_or_init(|| found.map(|found| found.runs.concat().into()));
            }
            // The reader can take the result only as its sole holder.
            drop(wanted);
            done();
            MediumEvent(Event::Fetched)
        }));
    }

    /// Entries `first..=last` in runs, for another thread. Those that are not in memory are read when they are reached,
    /// which fails if the log has dropped them by then.
    pub(crate) fn read_later(
        &self,
        first: LogIndex,
        last: LogIndex,
    ) -> impl Iterator<Item = Result<Bytes, ReadError>> + Send + use<M> {
        let mut parts = Vec::<Part>::new();
        let mut next = first;
        while next <= last {
            match self.part_from(next, last) {
                Ok((part, end)) => {
                    parts.push(part);
                    next = end + 1;
                }
                Err(error) => {
                    parts.push(Box::new(move || Err(error)));
                    break;
                }
            }
        }

        parts.into_iter().flat_map(|part| match part() {
            Ok(runs) => runs.into_iter().map(Ok).collect(),
            Err(error) => vec![Err(error)],
        })
    }

    /// The first part of [`read_later`](Self::read_later), and its last entry.
    fn part_from(&self, first: LogIndex, last: LogIndex) -> Result<(Part, LogIndex), ReadError> {
        self.check_range(first, last)?;
        let files = Arc::clone(&self.files);
        let segments = &self.segments;
        let found = read_from(Source::Memory, &*files, segments, first, last, usize::MAX)?;
        if found.bytes > 0 {
            return Ok((Box::new(move || Ok(found.runs)), found.last));
        }

        let excerpt = self.segment_of(first).map(|segment| excerpt(segment, first, FETCH_BYTES));
        let end = excerpt.as_ref().and_then(|excerpt| excerpt.index.range());
        // Without the entry in any segment, the read says so.
        let last = end.map_or(last, |(_, end)| end.clamp(first, last));
        let segments = VecDeque::from_iter(excerpt);

        let part = move || {
            if let Some(excerpt) = segments.front() {
                read_ahead(&*files, excerpt, first, last);
            }
            let mut runs = Vec::new();
            let mut next = first;
            // A read ends before a large entry.
            while next <= last {
                let found = read(&*files, &segments, next, last, usize::MAX)?;
                runs.extend(found.runs);
                next = found.last + 1;
            }
            Ok(runs)
        };
        Ok((Box::new(part), last))
    }

    /// Whether the reader's fetch begins at `first`, and no truncation or snapshot has replaced any of its entries.
    fn is_fetching(&self, reader: u64, first: LogIndex) -> bool {
        self.fetches.get(&reader).is_some_and(|fetch| {
            fetch.first == first
                && self.term(fetch.last) == fetch.last_term
                && self.segment_of(first).map(|segment| segment.seq) == Some(fetch.segment)
        })
    }

    fn segment_of(&self, index: LogIndex) -> Option<&Segment> {
        self.segments.iter().rfind(|segment| segment.index.seek(index).is_some())
    }

    pub(super) fn drop_unused_fetches(&mut self, now: Micros) {
        self.fetches
            .retain(|_, fetch| fetch.result.get().is_none() || now < *fetch.unused_since.get_or_insert(now) + KEPT_FOR);
    }
}

/// An unmapped copy of a segment with the batches of one fetch. Those that are still mapped may not be in the file yet.
fn excerpt(segment: &Segment, first: LogIndex, span: u32) -> Segment {
    let is_in_file = |start| segment.map_at(start).is_none();
    Segment {
        index: segment.index.excerpt(first, span, is_in_file),
        ..Segment::new(segment.seq, segment.size, segment.base)
    }
}

/// Announces the read of entries `first..=last`. It steps from header to header, and would wait for the disk at each.
fn read_ahead(files: &impl Files, segment: &Segment, first: LogIndex, last: LogIndex) {
    if let (Some((_, near)), Some((batch, _))) = (segment.index.seek(first), segment.index.seek(last)) {
        // The end of a truncated batch is not known.
        let end = batch.end.min(near.at + 4 * FETCH_BYTES);
        files.read_ahead(&segment.name, near.at.into()..end.into());
    }
}

/// Takes entries off verified frames that begin at `first`, as a read would.
fn split_runs(frames: &mut Bytes, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Runs, FrameError> {
    if EntryHeader::read_from_prefix(&frames[..]).is_ok_and(|(header, _)| header.end() > last + 1) {
        // The next read fetches the rest again.
        *frames = cut(&frames[..], first..=last)?;
    }

    let mut found = Runs { last: first - 1, ..Runs::default() };
    loop {
        let left = max_bytes.saturating_sub(found.bytes).min(RUN_BYTES);
        match Piece::split_from(frames, last, left, found.bytes == 0) {
            Some(piece) => found.push(piece),
            None => return Ok(found),
        }
    }
}
