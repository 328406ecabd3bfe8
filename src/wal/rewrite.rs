//! The segment that an opened or repaired log continues in.
//!
//! After an unclean end the last segment is never appended to again. What no header proves durable is
//! copied to a new segment and synced there, since the page cache may show what the disk does not hold.
//! The header of the new segment is the commit point and is written last.

use std::io;

use zerocopy::{FromZeros, IntoBytes};

use super::OpenError;
use super::io::{Files, FreeSegment, PreparedSegment};
use super::layout::{BATCH_HEADER, Lsn, MetaSlot, SEGMENT_RESET, SegmentHeader};
use super::log::{PrepareRequest, Tail};
use super::options::LogOptions;
use super::prepare::{make_file, make_writable, prepare};
use super::replay::Recovered;
use super::scan::{Batch, LiveSegment, LogContents, Reader, io_error, next_at};
use crate::types::LogId;

/// A log that is being opened or repaired.
pub(super) struct Recovery<'a, F> {
    pub(super) files: &'a F,
    pub(super) options: &'a LogOptions,
    pub(super) meta: MetaSlot,
    /// Free segment files of the right size.
    pub(super) pool: Vec<String>,
}

impl<F: Files> Recovery<'_, F> {
    /// Makes everything in the log durable, and returns the segment that it continues in.
    pub(super) fn settle_tail(&mut self, recovered: &mut Recovered) -> Result<Tail, OpenError> {
        if recovered.chain.is_empty() && self.meta.start() == LogId::default() {
            return self.first_segment();
        }

        // A log that still ends where it was closed cleanly is durable, so it may continue in the same segment.
        if let Some(live) = recovered.chain.last()
            && Lsn::new(live.seq, recovered.end).0 == self.meta.clean_end.get()
            && live.header.unit.get() == self.files.unit()
            && let Some(tail) = self.continue_in(live, recovered.end)?
        {
            recovered.add_pending(self.files)?;
            if self.start_is_known(recovered) {
                return Ok(tail);
            }
        }

        self.rewrite_tail(recovered)?;
        let unusable = || io::Error::other("the pages of a new segment cannot be written");
        let tail = match recovered.chain.last() {
            Some(live) => self.continue_in(live, recovered.end)?,
            None => None,
        };
        tail.ok_or_else(|| io_error(self.files, "continuing the log")(unusable()))
    }

    /// Continues a segment whose header is written. `None` if the pages behind `end` cannot be written.
    fn continue_in(&self, live: &LiveSegment, end: u32) -> Result<Option<Tail>, OpenError> {
        let failed = || io_error(self.files, "mapping a segment");
        let map = self.files.map_to_append(&live.name, end as usize).map_err(failed())?;
        let window = self.options.ready_window_bytes;
        let warm = map.len().min(end as usize + window);
        if let Err(error) = make_writable(self.files, &map, end as usize..warm) {
            tracing::warn!(%error, file = live.name, "pages cannot be written");
            return Ok(None);
        }
        let segment = PreparedSegment { seq: live.seq, map, warm: warm as u32, recycled: false };
        Tail::new(segment, live.header.unit.get(), end, None).map(Some).map_err(failed())
    }

    /// The first segment of a new log. Its header is written with its first batch.
    fn first_segment(&mut self) -> Result<Tail, OpenError> {
        let request = self.next_request(self.options.segment_bytes);
        let failed = || io_error(self.files, "making a segment");
        let prepared = prepare(self.files, &request).map_err(failed())?;
        let header = SegmentHeader { first_batch_seq: 1.into(), ..self.header(&request).behind(LogId::default()) };
        let unit = header.unit.get();
        let data = header.data_start();
        Tail::new(prepared, unit, data, Some(header.sealed())).map_err(failed())
    }

    fn next_request(&mut self, size: u64) -> PrepareRequest {
        let fits = size == self.options.segment_bytes;
        let reuse = if fits { self.pool.pop() } else { None };
        PrepareRequest {
            seq: self.meta.take_segment_seq(),
            size,
            reuse: reuse.map(FreeSegment::unmapped),
            window: self.options.ready_window_bytes,
        }
    }

    /// A header without links for a new segment.
    fn header(&self, request: &PrepareRequest) -> SegmentHeader {
        SegmentHeader {
            unit: self.files.unit().into(),
            log_id: self.meta.log_id,
            segment_seq: request.seq.into(),
            segment_size: request.size.into(),
            ..SegmentHeader::new_zeroed()
        }
    }

    /// Moves what is not proven durable to a new segment. Begins the log anew if it does not fit the snapshot at its
    /// start.
    pub(super) fn rewrite_tail(&mut self, recovered: &mut Recovered) -> Result<(), OpenError> {
        if let Some(last) = recovered.chain.last().cloned() {
            self.move_unproven(&last, recovered)?;
        }
        if !self.start_is_known(recovered) {
            self.reset(recovered)?;
        }
        Ok(())
    }

    /// Whether the log holds the entry at its start, or follows it. If not, it does not belong to the
    /// snapshot and is replaced.
    fn start_is_known(&self, recovered: &Recovered) -> bool {
        let start = self.meta.start();
        let held = recovered.contents.terms.term_at(start.index) == Some(start.term);
        let first = recovered.chain.first();
        first.is_some_and(|first| held || first.header.prev_last() == start)
    }

    /// Copies everything of the last segment that is not proven durable to a new segment, in order and with
    /// its flags. A segment of which nothing is kept leaves the chain.
    ///
    /// After a failed sync nothing counts as proven: the kernel may report an error after the sync that lost
    /// the pages has succeeded, and then only the page cache holds them.
    ///
    /// A segment that is less than half full is copied whole too. Otherwise a node that crashes again and again
    /// would leave an almost empty one behind each time, until its disk is full. That does not apply after a move to a
    /// larger unit, in which the copy could be 16 times as large.
    fn move_unproven(&mut self, old: &LiveSegment, recovered: &mut Recovered) -> Result<(), OpenError> {
        let batches = std::mem::take(&mut recovered.pending);
        let old_unit = old.header.unit.get();
        let own_unit = self.files.unit();
        let proven = if recovered.poisoned || recovered.end < old.size / 2 && own_unit <= old_unit {
            Lsn::default()
        } else {
            let clean_end = Lsn(self.meta.clean_end.get());
            recovered.cursor.synced_upto.max(clean_end)
        };

        let is_proven = |batch: &&Batch| Lsn::new(old.seq, batch.body().end as u32) <= proven;
        let kept = batches.iter().take_while(is_proven).count();
        let (kept, moved) = batches.split_at(kept);
        recovered.contents.add_all(self.files, old, kept)?;

        // Copies that a larger unit would pad beyond a segment keep their own.
        let unit = if !moved.is_empty() && size_for(moved, own_unit) > self.options.segment_bytes {
            own_unit.min(old_unit)
        } else {
            own_unit
        };
        let (new, copies) = self.add_segment(old, (kept, moved), unit, recovered)?;
        if unit != own_unit {
            // The log appends only in its own unit.
            self.add_segment(&new, (&copies, &[]), own_unit, recovered)?;
        }
        Ok(())
    }

    /// Continues the chain behind the `kept` batches of `old`, with a segment that holds copies of the `moved` ones.
    fn add_segment(
        &mut self,
        old: &LiveSegment,
        (kept, moved): (&[Batch], &[Batch]),
        unit: u32,
        recovered: &mut Recovered,
    ) -> Result<(LiveSegment, Vec<Batch>), OpenError> {
        // Segments may have been larger before.
        let request = self.next_request(self.options.segment_bytes.max(size_for(moved, unit)));
        let header = SegmentHeader { unit: unit.into(), ..self.links(&request, old, (kept, moved), recovered) };
        let (new, copies, end) = self.copy(&request, header, old, moved)?;

        if kept.is_empty() {
            recovered.chain.pop();
            recovered.contents.indexes.pop();
        }

        recovered.contents.next_segment();
        recovered.contents.add_all(self.files, &new, &copies)?;
        recovered.chain.push(new.clone());
        recovered.end = end;
        Ok((new, copies))
    }

    /// The header of the new segment. It links to where the copied range begins, so that the originals are
    /// never needed again.
    fn links(
        &self,
        request: &PrepareRequest,
        old: &LiveSegment,
        (kept, moved): (&[Batch], &[Batch]),
        recovered: &Recovered,
    ) -> SegmentHeader {
        let new = self.header(request);
        if let Some(last) = kept.last() {
            return SegmentHeader {
                first_batch_seq: (last.header.batch_seq.get() + 1).into(),
                prev_segment_seq: old.seq.into(),
                prev_end_lsn: Lsn::new(old.seq, next_at(old, last)).0.into(),
                prev_batch_crc: last.header.crc,
                ..new.behind(recovered.contents.last())
            };
        }

        if recovered.skipped {
            // What came before was damaged and is covered by the snapshot: there is nothing to link to.
            let first = moved.first().map(|first| first.header.batch_seq);
            return SegmentHeader {
                first_batch_seq: first.unwrap_or(recovered.cursor.next_seq.into()),
                ..new.behind(recovered.contents.last())
            };
        }

        SegmentHeader { segment_seq: new.segment_seq, segment_size: new.segment_size, ..old.header }
    }

    /// Copies batches to a new segment and syncs them, then writes its header. Returns the segment, the copies
    /// and where they end.
    fn copy(
        &self,
        request: &PrepareRequest,
        header: SegmentHeader,
        old: &LiveSegment,
        moved: &[Batch],
    ) -> Result<(LiveSegment, Vec<Batch>, u32), OpenError> {
        let files = self.files;
        let name = make_file(files, request).map_err(io_error(files, "making a segment"))?;
        let writing = || io_error(files, "writing a segment");

        let mut reader = Reader::new(files, &old.name, old.size);
        let mut at = header.data_start();
        let mut copies = Vec::with_capacity(moved.len());
        for batch in moved {
            let Some(body) = reader.bytes(batch.body())? else {
                continue;
            };
            let lsn = Lsn::new(request.seq, at);
            let copy = batch.header.sealed(lsn, &self.meta.secret);
            let bytes = [copy.as_bytes(), body].concat();
            files.write(&name, u64::from(at), &bytes).map_err(writing())?;
            copies.push(Batch { at, header: copy });
            at = (at + bytes.len() as u32).next_multiple_of(header.unit.get());
        }

        files.sync(&name).map_err(writing())?;
        let new = self.write_header(name, header, at)?;
        Ok((new, copies, at))
    }

    /// Writes both copies of a segment's header and syncs them: the segment is part of the log then, and durable up to
    /// `end`.
    fn write_header(&self, name: String, header: SegmentHeader, end: u32) -> Result<LiveSegment, OpenError> {
        let writing = || io_error(self.files, "writing a segment");
        let seq = header.segment_seq.get();
        let header = SegmentHeader { synced_upto: Lsn::new(seq, end).0.into(), ..header }.sealed();
        for offset in [0, u64::from(header.unit.get())] {
            self.files.write(&name, offset, header.as_bytes()).map_err(writing())?;
        }
        self.files.sync(&name).map_err(writing())?;
        Ok(LiveSegment { seq, name, size: header.segment_size.get() as u32, header })
    }

    /// Begins the log anew behind the snapshot at its start, which does not fit what the log holds.
    fn reset(&mut self, recovered: &mut Recovered) -> Result<(), OpenError> {
        let start = self.meta.start();
        let request = self.next_request(self.options.segment_bytes);
        let name = make_file(self.files, &request).map_err(io_error(self.files, "making a segment"))?;
        let header = SegmentHeader {
            flags: SEGMENT_RESET.into(),
            first_batch_seq: recovered.cursor.next_seq.into(),
            ..self.header(&request).behind(start)
        };
        recovered.end = header.data_start();
        recovered.chain = vec![self.write_header(name, header, recovered.end)?];
        recovered.contents = LogContents::begin(start);
        recovered.contents.next_segment();
        Ok(())
    }
}

/// The size of a segment with room for copies of these batches, one more batch and the seal.
fn size_for(batches: &[Batch], unit: u32) -> u64 {
    let unit = u64::from(unit);
    let padded = |batch: &Batch| ((BATCH_HEADER + batch.body().len()) as u64).next_multiple_of(unit);
    batches.iter().map(padded).sum::<u64>() + 6 * unit
}
