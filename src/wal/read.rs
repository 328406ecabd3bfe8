//! Reads of entries: pieces of whole frames, without a copy if their segment is mapped.
//!
//! A frame of many commands is cut only if it is the first of a read. Otherwise the read ends before a frame that
//! reaches beyond its last entry, so that a reader with a limit on entries stays at the ends of frames.

use std::cmp::{max_by_key, min_by_key};
use std::collections::VecDeque;
use std::ops::Range;

use bytes::Bytes;
use zerocopy::FromBytes;

use super::ReadError;
use super::index::{BatchSpan, Position};
use super::io::{Files, Medium};
use super::log::{LogStorage, Segment};
use crate::entry::{EntryHeader, FRAME_HEADER, cut, frames_in, unpacked_len, verify_frame};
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
    /// Bytes of all runs, once they are unpacked.
    pub bytes: usize,
}

/// Whole frames that lie next to each other.
pub(super) struct Piece {
    frames: Bytes,
    last: LogIndex,
    /// Its bytes, once it is unpacked.
    bytes: usize,
}

impl Piece {
    /// Takes the first frames that end by `last` and fit into `max_bytes`. One may be longer if it `must`.
    pub(super) fn split_from(frames: &mut Bytes, last: LogIndex, max_bytes: usize, must: bool) -> Option<Self> {
        let mut stored = 0;
        let mut bytes = 0;
        let mut reached = None;
        for (header, payload) in frames_in(frames).flatten() {
            let with_frame = bytes + unpacked_len(header, payload);
            if header.end() - 1 > last || (with_frame > max_bytes && (bytes > 0 || !must)) {
                break;
            }
            stored += header.frame_len();
            bytes = with_frame;
            reached = Some(header.end() - 1);
        }
        reached.map(|last| Self { frames: frames.split_to(stored), last, bytes })
    }
}

impl Runs {
    pub(super) fn push(&mut self, piece: Piece) {
        self.runs.push(piece.frames);
        self.last = piece.last;
        self.bytes += piece.bytes;
    }
}

impl<M: Medium> LogStorage<M> {
    /// Reads entries from `first` on, at most up to `last` and within `max_bytes`, but at least one.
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
        let position = batch.walk(batch.near, |_, next| next.index <= index)?;
        Ok(Some(batch.header_at(position)?.time_us()))
    }

    /// Whether an entry shares its frame with the next one.
    #[cfg(test)]
    pub(crate) fn is_within_run(&self, index: LogIndex) -> bool {
        find(&*self.files, &self.segments, index + 1).is_some_and(|batch| {
            batch.walk(batch.near, |_, next| next.index <= index + 1).is_ok_and(|frame| frame.index <= index)
        })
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
        let Some(piece) = batch.run(index, last, left, found.bytes == 0)? else {
            break;
        };
        found.push(piece);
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
    fn run(&self, index: LogIndex, last: LogIndex, left: usize, must: bool) -> Result<Option<Piece>, ReadError> {
        let last = last.min(self.batch.last());
        let begin = self.walk(self.near, |_, next| next.index <= index)?;
        let max_bytes = left.min(RUN_BYTES);
        let cap = begin.at.saturating_add(max_bytes as u32);
        let mut end = if begin.index < index {
            begin
        } else if self.batch.last() == last && self.batch.end <= cap {
            Position { index: self.batch.last() + 1, at: self.batch.end }
        } else {
            let near = self.near_end(begin, last, cap);
            self.walk(near, |_, next| next.index <= last + 1 && next.at <= cap)?
        };

        // The first frame is too long, or only a part of it is wanted.
        if end.at == begin.at {
            if !must {
                return Ok(None);
            }
            end = self.walk(begin, |position, _| position.at == begin.at)?;
        }

        let mut frames = self.bytes_of(begin, end.at)?;
        let last = last.min(end.index - 1);
        if begin.index < index || last < end.index - 1 {
            frames = cut(&frames, index..=last).map_err(|_| self.damaged(begin))?;
        } else if self.segment.index.has_packed {
            return Ok(Piece::split_from(&mut frames, last, max_bytes, must));
        }
        Ok(Some(Piece { bytes: frames.len(), frames, last }))
    }

    /// The last known position before the end of the run that starts at `begin`.
    fn near_end(&self, begin: Position, last: LogIndex, cap: u32) -> Position {
        let index = &self.segment.index;
        let by_bytes = index.last_mark_below(&self.batch, cap);
        let by_index = index.seek(last).map_or(by_bytes, |found| found.1);
        let near = min_by_key(by_bytes, by_index, |position| position.index);
        max_by_key(near, begin, |position| position.index)
    }

    /// Steps from frame to frame while `go(start of the frame, start of the next)` is true, up to the end of the batch.
    /// It returns the start of a frame, even if `from` names a later entry of its frame.
    fn walk(&self, from: Position, go: impl Fn(Position, Position) -> bool) -> Result<Position, ReadError> {
        let mut position = from;
        // Truncated frames may follow the last entry.
        while position.index <= self.batch.last() {
            let header = self.header_at(position)?;
            let next = position.at as u64 + header.frame_len() as u64;
            if !header.covers(position.index) || next > u64::from(self.batch.end) {
                return Err(self.damaged(position));
            }

            position.index = header.id().index;
            let next = Position { index: header.end(), at: next as u32 };
            if !go(position, next) {
                break;
            }
            position = next;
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
                    position.index = header.end();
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
