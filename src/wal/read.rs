//! Reads of entries: runs of whole frames, without a copy if their segment is mapped.

use std::cmp::{max_by_key, min_by_key};
use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use zerocopy::FromBytes;

use super::ReadError;
use super::index::{BatchSpan, Position};
use super::io::{Files, Medium};
use super::log::{LogStorage, Segment};
use crate::entry::{EntryHeader, FRAME_HEADER, verify_frame};
use crate::types::{LogIndex, Micros};

/// Largest run, unless a single entry is larger.
pub(super) const RUN_BYTES: usize = 256 << 10;

/// Entries in the log's own format.
#[derive(Clone, Debug, Default)]
pub struct Runs {
    /// Whole frames each, in order. They keep the mapping alive.
    pub runs: Vec<Bytes>,
    /// Index of the last entry; one below the requested first if there is none.
    pub last: LogIndex,
    /// Bytes of all runs.
    pub bytes: usize,
}

impl<M: Medium> LogStorage<M> {
    /// Reads entries `first..=last`, as many as fit into `max_bytes`, but at least one.
    ///
    /// The newest entries are mapped. Older ones are read from their files, which may block, and verified.
    ///
    /// # Errors
    /// [`ReadError`], also for entries that do not exist or were compacted.
    pub fn read(&self, first: LogIndex, last: LogIndex, max_bytes: usize) -> Result<Runs, ReadError> {
        self.check_range(first, last)?;
        read(&*self.files, &self.segments, first, last, max_bytes)
    }

    pub(super) fn check_range(&self, first: LogIndex, last: LogIndex) -> Result<(), ReadError> {
        if first <= last && first < self.first_index() {
            return Err(ReadError::Compacted { wanted: first, first: self.first_index() });
        }
        if first <= last && last > self.last().index {
            return Err(ReadError::Beyond { wanted: last, last: self.last().index });
        }
        Ok(())
    }

    /// The log time of an entry; `None` if the log does not hold it.
    pub(super) fn time_of(&self, index: LogIndex) -> Result<Option<Micros>, ReadError> {
        let Some(batch) = find(&*self.files, &self.segments, index) else {
            return Ok(None);
        };
        let position = batch.walk(batch.near, |position, _| position.index < index)?;
        Ok(Some(batch.header_at(position)?.time_us()))
    }

    /// Whether direct writes have left an entry only on the disk.
    pub(super) fn is_uncached(&self, index: LogIndex) -> bool {
        self.has_direct_writes()
            && find(&*self.files, &self.segments, index)
                .is_some_and(|batch| batch.segment.map_at(batch.near.at).is_none())
    }

    pub(super) fn has_direct_writes(&self) -> bool {
        let tail = self.tails.back();
        tail.is_some_and(|tail| tail.writer.map().direct().is_some())
    }

    /// Live segments, and bytes of entry frames in them.
    pub fn extent(&self) -> (usize, u64) {
        let bytes = self.segments.iter().map(|segment| frame_bytes(&*self.files, segment));
        (self.segments.len(), bytes.sum())
    }
}

/// Reads entries `first..=last` of these segments, as many as fit into `max_bytes`, but at least one.
pub(super) fn read<F: Files>(
    files: &F,
    segments: &VecDeque<Segment>,
    first: LogIndex,
    last: LogIndex,
    max_bytes: usize,
) -> Result<Runs, ReadError> {
    read_from(Source::Anywhere, files, segments, first, last, max_bytes)
}

/// Where entries may be read from.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Source {
    Memory,
    Anywhere,
}

/// As [`read`], but ends before the first entry that `source` does not have.
pub(super) fn read_from<F: Files>(
    source: Source,
    files: &F,
    segments: &VecDeque<Segment>,
    first: LogIndex,
    last: LogIndex,
    max_bytes: usize,
) -> Result<Runs, ReadError> {
    let mut found = Runs { last: first.saturating_sub(1), ..Runs::default() };
    while found.last < last && (found.bytes < max_bytes || found.bytes == 0) {
        let index = found.last + 1;
        let batch = find(files, segments, index).ok_or(ReadError::Beyond { wanted: index, last: found.last })?;
        if source == Source::Memory && batch.segment.map_at(batch.near.at).is_none() {
            break;
        }

        let left = max_bytes - found.bytes;
        let Some((run, upto)) = batch.run(index, last, left, found.bytes == 0)? else {
            break;
        };
        found.bytes += run.len();
        found.last = upto;
        found.runs.push(run);
    }
    Ok(found)
}

/// Bytes of all frames in a segment, without truncated batches that cannot be read.
pub(super) fn frame_bytes<F: Files>(files: &F, segment: &Segment) -> u64 {
    segment.index.frame_bytes(|last| {
        let batch = BatchReader::new(files, segment, last)?;
        let end = batch.walk(batch.near, |_, _| true);
        end.ok().map(|end| end.at)
    })
}

/// The batch that holds an entry.
fn find<'a, F: Files>(files: &'a F, segments: &'a VecDeque<Segment>, index: LogIndex) -> Option<BatchReader<'a, F>> {
    let mut newest_first = segments.iter().rev();
    newest_first.find_map(|segment| BatchReader::new(files, segment, index))
}

/// Reads the entries of one batch.
struct BatchReader<'a, F> {
    files: &'a F,
    segment: &'a Segment,
    batch: BatchSpan,
    /// The nearest known position at or before the wanted entry.
    near: Position,
}

impl<'a, F: Files> BatchReader<'a, F> {
    fn new(files: &'a F, segment: &'a Segment, index: LogIndex) -> Option<Self> {
        let (batch, near) = segment.index.seek(index)?;
        Some(Self { files, segment, batch, near })
    }

    /// One run from `index` on, of at most `left` bytes, or of one larger entry if `must`.
    fn run(
        &self,
        index: LogIndex,
        last: LogIndex,
        left: usize,
        must: bool,
    ) -> Result<Option<(Bytes, LogIndex)>, ReadError> {
        let begin = self.walk(self.near, |position, _| position.index < index)?;
        let cap = begin.at.saturating_add(left.min(RUN_BYTES) as u32);
        let mut end = if self.batch.last() <= last && self.batch.end <= cap {
            Position { index: self.batch.last() + 1, at: self.batch.end }
        } else {
            let near = self.near_end(begin, last, cap);
            self.walk(near, |position, next| position.index <= last && next <= cap)?
        };

        if end.at == begin.at {
            if !must {
                return Ok(None);
            }
            end = self.walk(begin, |position, _| position.at == begin.at)?;
        }

        let run = self.bytes_of(begin, end.at)?;
        Ok(Some((run, end.index - 1)))
    }

    /// The last known position before the end of the run that starts at `begin`.
    fn near_end(&self, begin: Position, last: LogIndex, cap: u32) -> Position {
        let index = &self.segment.index;
        let by_bytes = index.last_mark_below(&self.batch, cap);
        let by_index = index.seek(last.min(self.batch.last())).map_or(by_bytes, |found| found.1);
        let near = min_by_key(by_bytes, by_index, |position| position.index);
        max_by_key(near, begin, |position| position.index)
    }

    /// Steps from frame to frame while `go(position, end of its frame)` is true, up to the end of the batch.
    fn walk(&self, from: Position, go: impl Fn(Position, u32) -> bool) -> Result<Position, ReadError> {
        let mut position = from;
        // Truncated frames may follow the last entry.
        while position.index <= self.batch.last() {
            let header = self.header_at(position)?;
            let next = position.at as u64 + header.frame_len() as u64;
            if header.id().index != position.index || next > u64::from(self.batch.end) {
                return Err(self.damaged(position));
            }
            if !go(position, next as u32) {
                break;
            }
            position = Position { index: position.index + 1, at: next as u32 };
        }
        Ok(position)
    }

    fn header_at(&self, position: Position) -> Result<EntryHeader, ReadError> {
        let at = position.at as usize;
        if let Some(map) = self.segment.map_at(position.at) {
            let bytes = map.bytes(at..at + FRAME_HEADER).unwrap_or_default();
            return EntryHeader::read_from_bytes(bytes).map_err(|_| self.damaged(position));
        }
        let mut bytes = [0; FRAME_HEADER];
        self.read_cold(at, &mut bytes)?;
        Ok(zerocopy::transmute!(bytes))
    }

    /// The frames from `begin` to the offset `end`.
    fn bytes_of(&self, begin: Position, end: u32) -> Result<Bytes, ReadError> {
        let span: Range<usize> = begin.at as usize..end as usize;
        if let Some(map) = self.segment.map_at(begin.at) {
            return map.run(span).ok_or_else(|| self.damaged(begin));
        }

        let mut bytes = vec![0; span.len()];
        self.read_cold(span.start, &mut bytes)?;

        // The disk may return other bytes than were written.
        let mut position = begin;
        while position.at < end {
            let rest = &bytes[position.at as usize - span.start..];
            match verify_frame(rest, rest.len()) {
                Ok(header) if header.id().index == position.index => {
                    position.index += 1;
                    position.at += header.frame_len() as u32;
                }
                _ => return Err(self.damaged(position)),
            }
        }
        Ok(bytes.into())
    }

    fn read_cold(&self, at: usize, buf: &mut [u8]) -> Result<(), ReadError> {
        let read = self.files.read(&self.segment.name, at as u64, buf);
        read.map_err(|source| ReadError::Io { file: self.file(), source })
    }

    fn damaged(&self, position: Position) -> ReadError {
        ReadError::Damaged { file: self.file(), offset: u64::from(position.at), index: position.index }
    }

    fn file(&self) -> String {
        format!("{} in {}", self.segment.name, self.files.place())
    }
}
