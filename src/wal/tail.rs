//! The end of the log: batches are opened, filled and closed, segments sealed and followed by the next.

use std::time::Duration;

use zerocopy::FromZeros;
use zerocopy::byteorder::little_endian::U32;

use super::io::{Event, Files, Lane, Medium, MediumEvent, PreparedSegment};
use super::layout::{BATCH_HEADER, BATCH_TRUNCATES, BatchHeader, BatchKind, Lsn, SegmentHeader};
use super::log::{BatchEnd, LogStorage, OpenBatch, Segment, Tail};
use super::mapping::Writer;
use crate::entry::EntryHeader;
use crate::types::Micros;

/// Time without a write after which the log is idle, microseconds.
const IDLE: Micros = 1_000_000;

impl OpenBatch {
    fn body_start(&self) -> u32 {
        self.at + BATCH_HEADER as u32
    }
}

impl Tail {
    /// The end of what entries may use: the last unit is reserved for the seal.
    pub(super) fn limit(&self) -> u32 {
        self.end - self.unit
    }

    #[inline]
    fn open_fits(&self, len: usize, early_close: usize) -> bool {
        self.open.as_ref().is_some_and(|open| {
            let body = (self.at - open.body_start()) as usize;
            body < early_close && self.at as usize + len <= self.limit() as usize
        })
    }

    fn new_fits(&self, len: usize) -> bool {
        self.at as usize + BATCH_HEADER + len <= self.limit() as usize
    }
}

impl<M: Medium> LogStorage<M> {
    pub(super) fn tail(&mut self) -> &mut Tail {
        // A log is created with one, and the last one is never removed.
        self.tails.back_mut().expect("a log has a tail")
    }

    /// Opens a batch in the current segment; the caller has checked that it fits. With `truncates` it drops everything
    /// after the present end of the log.
    pub(super) fn open_batch(&mut self, truncates: bool) {
        let first = self.last().index + 1;
        let mut crcs = std::mem::take(&mut self.crcs);
        crcs.clear();
        let tail = self.tail();
        let at = tail.at;
        tail.writer.open_header(at as usize);
        tail.at = at + BATCH_HEADER as u32;
        let start = tail.at;
        tail.open = Some(OpenBatch { at, first, truncates, count: 0, crcs });
        if let Some(segment) = self.segments.back_mut() {
            segment.index.open_batch(first, start);
        }
    }

    /// Makes room for a batch that truncates. Call it before the log's end changes, which a seal and the next segment's
    /// header record.
    pub(super) fn reserve_truncation(&mut self) {
        self.close_batch();
        if !self.tail().new_fits(0) {
            self.rotate();
        }
    }

    /// Makes room for a frame of `len` bytes in the open batch, or in a new one.
    #[inline]
    pub(super) fn reserve_frame(&mut self, len: usize) {
        let early_close = self.options.early_close_bytes;
        if !self.tail().open_fits(len, early_close) {
            self.next_batch(len);
        }
    }

    /// Continues in a new batch that has room for `len` bytes.
    #[cold]
    fn next_batch(&mut self, len: usize) {
        self.close_batch();
        if !self.tail().new_fits(len) {
            self.rotate();
        }
        self.open_batch(false);
    }

    /// Appends one frame to the open batch. `fill` stores all of it at the offset it is called with.
    #[inline]
    pub(super) fn put_frame(&mut self, header: &EntryHeader, fill: impl FnOnce(&mut Writer, usize)) {
        let id = header.id();
        let count = header.count();
        let len = header.frame_len() as u32;
        let tail = self.tail();
        let at = tail.at;
        fill(&mut tail.writer, at as usize);
        tail.at = at + len;

        if let Some(open) = &mut tail.open {
            open.count += u32::from(count);
            open.crcs.extend_from_slice(&header.crc().to_le_bytes());
        }
        if let Some(segment) = self.segments.back_mut() {
            segment.index.push(id.index, count, at, len);
            segment.index.has_packed |= header.is_packed();
        }

        // A sync writes META before the log.
        self.meta_dirty |= header.is_run() && self.meta.note_runs();
        self.terms.append(id.term, count.into());
        self.last_time_us = header.time_us();
        self.counters.entries += u64::from(count);
        self.counters.entry_bytes += u64::from(len);
    }

    /// Makes what was appended readable.
    pub(super) fn publish(&mut self) {
        let tail = self.tail();
        tail.writer.publish(tail.at as usize);
    }

    /// Closes the open batch, if there is one. The next one begins in a new unit, since a unit that a sync
    /// writes must not change.
    pub(super) fn close_batch(&mut self) {
        let Some(open) = self.tail().open.take() else {
            return;
        };
        if open.count == 0
            && let Some(segment) = self.segments.back_mut()
        {
            segment.index.drop_empty_batch();
        }

        let header = BatchHeader {
            first_index: open.first.into(),
            body_len: (self.tail().at - open.body_start()).into(),
            entry_count: open.count.into(),
            body_crc: crc32fast::hash(&open.crcs).into(),
            kind: BatchKind::Entries as u8,
            flags: if open.truncates { BATCH_TRUNCATES } else { 0 },
            ..BatchHeader::new_zeroed()
        };
        self.crcs = open.crcs;
        self.finish_batch(open.at, header);
    }

    /// A batch without a body.
    fn put_bare_batch(&mut self, kind: BatchKind) -> U32 {
        let header =
            BatchHeader { first_index: (self.last().index + 1).into(), kind: kind as u8, ..BatchHeader::new_zeroed() };
        let tail = self.tail();
        let at = tail.at;
        tail.writer.open_header(at as usize);
        tail.at += BATCH_HEADER as u32;
        self.finish_batch(at, header)
    }

    /// Closes the batch at `at`. Returns the checksum of its header.
    fn finish_batch(&mut self, at: u32, header: BatchHeader) -> U32 {
        self.batch_seq += 1;
        let header = BatchHeader {
            batch_seq: self.batch_seq.into(),
            synced_upto: self.durable_upto.0.into(),
            commit_hint: self.commit.into(),
            ..header
        };

        let secret = self.meta.secret;
        let last = self.last().index;
        // A write that is being applied is noted only at its end, since it may go on in the next batch.
        let id = self.newest_write;
        let tail = self.tail();
        let header = header.sealed(Lsn::new(tail.seq, at), &secret);
        let end = tail.at.next_multiple_of(tail.unit);
        let padding = u64::from(end - tail.at);
        tail.writer.close_header(&zerocopy::transmute!(header), end as usize);

        tail.at = end;
        tail.closed = end;
        tail.last = last;
        tail.batch_ends.push_back(BatchEnd { at: end, id, last });

        self.counters.batches += 1;
        self.counters.padding_bytes += padding;
        header.crc
    }

    /// Seals the current segment and continues in the next, whose header is written only when the seal is
    /// durable: so a valid header proves that everything before it was synced.
    fn rotate(&mut self) {
        let Some(next) = self.next.take() else {
            unreachable!("`write` checks that there is room");
        };
        let links = self.seal();
        self.follow(next, links);
        self.cool_down();
    }

    /// Ends the current segment. Returns the links to it for the header of the next.
    pub(super) fn seal(&mut self) -> SegmentHeader {
        self.close_batch();
        let crc = self.put_bare_batch(BatchKind::Seal);
        let tail = self.tail();
        tail.sealed = true;
        let end = Lsn::new(tail.seq, tail.closed);
        let unused = tail.end.saturating_sub(tail.closed);
        self.counters.padding_bytes += u64::from(unused);
        SegmentHeader {
            prev_segment_seq: end.segment().into(),
            prev_end_lsn: end.0.into(),
            prev_batch_crc: crc,
            synced_upto: end.0.into(),
            ..SegmentHeader::new_zeroed()
        }
    }

    /// Does what is due by time; call it regularly. It looks at the disk and releases memory. Once a second has passed
    /// since the last write, it records that everything is durable, so that fewer bytes are in doubt after
    /// a crash. That costs one sync and takes effect with the next [`pump`](Self::pump).
    pub fn tick(&mut self, now: Micros) {
        self.look_at_disk(now);
        self.release_unneeded(now);
        self.drop_unused_fetches(now);
        let idle = now.saturating_sub(self.last_write_at) >= IDLE;
        if !idle || self.idle_marked || self.poison.is_some() || self.unsynced() {
            return;
        }
        let tail = self.tail();
        let fits = tail.new_fits(0) && tail.at + 2 * tail.unit <= tail.warm;
        if fits && tail.head.is_none() {
            self.put_bare_batch(BatchKind::Mark);
            self.since_hint = u64::MAX >> 1;
        }
        self.idle_marked = true;
    }

    /// Continues in a prepared segment, whose header has these links.
    pub(super) fn follow(&mut self, mut next: PreparedSegment, links: SegmentHeader) {
        self.reuse_pages(&mut next);
        let last = self.last();
        let unit = self.files.unit();
        let header = SegmentHeader {
            unit: unit.into(),
            log_id: self.meta.log_id,
            segment_seq: next.seq.into(),
            segment_size: (next.map.len() as u64).into(),
            first_batch_seq: (self.batch_seq + 1).into(),
            ..links
        };

        let mut segment = Segment::new(next.seq, 0, last);
        segment.set_map(&next.map);
        self.segments.push_back(segment);

        let head = header.behind(last).sealed();
        let tail = Tail::new(next, unit, head.data_start(), Some(head));
        self.tails.push_back(tail.expect("a prepared segment has no writer"));
    }

    /// Unmaps segments beyond the newest `hot_bytes`; bytes that readers hold stay. On a lane, since it
    /// takes milliseconds to free the pages of a segment.
    fn cool_down(&mut self) {
        let mut hot = 0;
        let mut cold = Vec::new();
        let oldest_tail = self.tails.front().map_or(0, |tail| tail.seq);
        for segment in self.segments.iter_mut().rev() {
            if hot > self.options.hot_bytes && segment.seq < oldest_tail {
                cold.extend(segment.map.take());
            }
            hot += u64::from(segment.size);
        }

        if !cold.is_empty() {
            let task = move || {
                drop(cold);
                MediumEvent(Event::Unmapped)
            };
            self.medium.submit(Lane::Prepare, Duration::ZERO, Box::new(task));
        }
    }
}
