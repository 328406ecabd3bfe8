//! Replays the files of a log, and tells damage from a torn tail. Changes nothing.
//!
//! Opening, `verify` and repair share this code, so they always agree.

use std::collections::VecDeque;

use super::io::Files;
use super::layout::{HintRecord, Lsn, MAX_SEGMENT, MIN_UNIT, MetaSlot, segment_name};
use super::log::Segment;
use super::scan::{self, Batch, Cursor, Listing, LiveSegment, LogContents, Lookahead, MissingSegment, Reader};
use super::{Damage, OpenError, meta};
use crate::types::LogId;

/// Replays the files of a directory, with META and HINT as evidence.
pub(super) struct Replayer<'a, F> {
    files: &'a F,
    meta: MetaSlot,
    hint: Option<HintRecord>,
    boot_id: Option<[u8; 16]>,
    distrust_page_cache: bool,
}

/// A replayed log.
#[derive(Clone)]
pub(super) struct Recovered {
    pub(super) chain: Vec<LiveSegment>,
    pub(super) contents: LogContents,
    /// The position in the sequence of batches at the end.
    pub(super) cursor: Cursor,
    /// The batches of the last segment, which `contents` does not include yet.
    pub(super) pending: Vec<Batch>,
    /// End of the last whole batch of the last segment.
    pub(super) end: u32,
    /// Part of the last segment was damaged, and a snapshot covers it.
    pub(super) skipped: bool,
    /// What follows the end and was never acknowledged.
    pub(super) torn: Option<TornTail>,
    /// HINT records that the log failed, so no earlier sync counts as proof.
    pub(super) poisoned: bool,
}

/// Bytes that a crash left behind the end of the log.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct TornTail {
    /// Bytes up to the end of the last batch that has a header.
    pub(super) bytes: u32,
    /// What is wrong with the first batch.
    pub(super) what: String,
}

/// Whether the device is known to be another than at the last open, or to have been attached again. Its page cache is
/// gone then.
fn is_on_another_device<F: Files>(files: &F, meta: &MetaSlot) -> bool {
    let known = meta.disk_sequence().zip(files.disk_sequence());
    known.is_some_and(|(before, now)| before != now)
}

impl<'a, F: Files> Replayer<'a, F> {
    /// Reads HINT. Call it before listing the files, so that HINT is older than the files of a log that is in use.
    pub(super) fn new(files: &'a F, meta: MetaSlot, distrust_page_cache: bool) -> Self {
        Self {
            files,
            hint: meta::read_hint(files, &meta.log_id),
            boot_id: files.boot_id(),
            meta,
            distrust_page_cache: distrust_page_cache || is_on_another_device(files, &meta),
        }
    }

    /// Replays all segments.
    ///
    /// # Errors
    /// [`OpenError::Corrupt`] if anything that was durable is damaged or missing.
    pub(super) fn replay(&self, listing: &Listing) -> Result<Recovered, OpenError> {
        if let Some((_, damage)) = listing.invalid.first() {
            return Err(OpenError::Corrupt(Box::new(damage.clone())));
        }
        let chain = scan::chain(listing, self.meta.start()).map_err(|missing| self.missing_link(&missing))?;
        self.check_unused(listing, &chain)?;

        let mut recovered = self.begin(&chain);
        for (nth, live) in chain.iter().enumerate() {
            recovered.contents.next_segment();
            match chain.get(nth + 1) {
                Some(next) => self.read_sealed(live, next, &mut recovered)?,
                None => self.read_last(live, &mut recovered)?,
            }
        }
        recovered.chain = chain;

        self.check_commit(&recovered)?;
        let commit = &mut recovered.contents.commit;
        *commit = (*commit).max(self.hinted_commit());
        Ok(recovered)
    }

    /// Replays the longest intact part from the log start on: what a repair can keep of a log that
    /// [`replay`](Self::replay) refuses.
    pub(super) fn intact_prefix(&self, listing: &Listing) -> Result<Recovered, OpenError> {
        let mut chain = self.unbroken(listing);
        let mut recovered = self.begin(&chain);

        let mut whole = 0;
        while let (Some(live), Some(next)) = (chain.get(whole), chain.get(whole + 1)) {
            let mut longer = recovered.clone();
            longer.contents.next_segment();
            match self.read_sealed(live, next, &mut longer) {
                Ok(()) => recovered = longer,
                Err(OpenError::Corrupt(_)) => break,
                Err(error) => return Err(error),
            }
            whole += 1;
        }

        // The first segment that is not known to be whole is kept as far as its batches are valid.
        if let Some(live) = chain.get(whole) {
            let next = chain.get(whole + 1);
            let until = next.map_or(live.size, |next| Lsn(next.header.prev_end_lsn.get()).offset());
            recovered.contents.next_segment();
            recovered.enter_last(live);
            self.read_batches(live, until, &mut recovered)?;
        }

        chain.truncate(whole + 1);
        recovered.chain = chain;
        Ok(recovered)
    }

    /// The newest chain of segments without a missing one.
    fn unbroken(&self, listing: &Listing) -> Vec<LiveSegment> {
        let mut listing = listing.clone();
        loop {
            match scan::chain(&listing, self.meta.start()) {
                Ok(chain) => return chain,
                Err(missing) => listing.live.retain(|live| live.seq < missing.wanted),
            }
        }
    }

    /// The furthest durable position that HINT or META records.
    pub(super) fn reached(&self) -> Lsn {
        let hinted = Lsn(self.hint.map_or(0, |hint| hint.durable.get()));
        hinted.max(Lsn(self.meta.clean_end.get()))
    }

    /// The committed and durable index that HINT records.
    pub(super) fn hinted_commit(&self) -> u64 {
        self.hint.map_or(0, |hint| hint.commit.get())
    }

    fn begin(&self, chain: &[LiveSegment]) -> Recovered {
        let start = self.meta.start();
        let base = chain.first().map_or(start, |first| first.header.prev_last());
        Recovered {
            contents: LogContents::begin(base),
            cursor: Cursor { next_seq: 1, last: start, crc: 0, synced_upto: Lsn::default() },
            pending: Vec::new(),
            end: 0,
            skipped: false,
            torn: None,
            poisoned: self.poisoned(),
            chain: Vec::new(),
        }
    }

    fn missing_link(&self, missing: &MissingSegment) -> OpenError {
        OpenError::Corrupt(Box::new(Damage {
            file: format!("{} in {}", segment_name(missing.wanted), self.files.place()),
            offset: 0,
            first: self.meta.start().index + 1,
            last: Some(missing.last),
            what: "the segment is missing or has no valid header".to_owned(),
            evidence: format!("the header of segment {:x} names it", missing.by),
        }))
    }

    /// Refuses a log that ends below an index that was committed and durable here.
    fn check_commit(&self, recovered: &Recovered) -> Result<(), OpenError> {
        let last = recovered.cursor.last.index.max(self.meta.start().index);
        let commit = self.hinted_commit();
        // A log under repair may end earlier, since its replica neither votes nor counts.
        if commit <= last || self.meta.repairing().is_some() {
            return Ok(());
        }
        Err(OpenError::Corrupt(Box::new(Damage {
            file: self.files.place(),
            offset: 0,
            first: last + 1,
            last: Some(commit),
            what: format!("the log ends at index {last}"),
            evidence: format!("HINT records that index {commit} was committed and durable"),
        })))
    }

    /// Replays a segment that has a successor, whose header says exactly how this one ends.
    fn read_sealed(&self, live: &LiveSegment, next: &LiveSegment, recovered: &mut Recovered) -> Result<(), OpenError> {
        let until = Lsn(next.header.prev_end_lsn.get());
        let mut cursor = Cursor::at_start_of(&live.header);
        let mut reader = Reader::new(self.files, &live.name, live.size);
        let mut at = live.data();
        let evidence = || format!("segment {:x} follows it", next.seq);

        while at < until.offset() {
            let found = scan::read_batch(&mut reader, live, at, &self.meta.secret, &mut cursor)?;
            let batch = match found {
                Ok(batch) => batch,
                Err(what) => match self.skip_covered(live, at, &mut cursor, recovered)? {
                    Some(later) => {
                        at = later;
                        continue;
                    }
                    None => {
                        let first = cursor.last.index + 1;
                        let last = Some(next.header.prev_last_index.get());
                        let damage = self.damage(live, at, first, last, what.to_string(), evidence());
                        return Err(OpenError::Corrupt(Box::new(damage)));
                    }
                },
            };

            if let Some(body) = reader.bytes(batch.body())? {
                recovered.contents.add(&batch, body);
            }
            at = scan::next_at(live, &batch);
        }

        // Valid batches do not suffice: the segment must end exactly as its successor's header says.
        let same = at == until.offset()
            && cursor.next_seq == next.header.first_batch_seq.get()
            && recovered.contents.last() == next.header.prev_last()
            && cursor.crc == next.header.prev_batch_crc.get();
        if !same {
            let what = format!("it ends with {}, unlike its successor says", recovered.contents.last());
            let first = cursor.last.index + 1;
            let last = next.header.prev_last_index.get();
            let damage = self.damage(live, at, first, Some(last), what, evidence());
            return Err(OpenError::Corrupt(Box::new(damage)));
        }
        Ok(())
    }

    /// Reads the last segment up to the first invalid batch, and classifies what follows.
    fn read_last(&self, live: &LiveSegment, recovered: &mut Recovered) -> Result<(), OpenError> {
        recovered.enter_last(live);
        let mut classified = None;
        loop {
            let what = self.read_batches(live, live.size, recovered)?;
            match self.classify_end(live, recovered, what)? {
                // A log in use grows while it is read, so the bytes are read again after the evidence.
                Err(_) if classified != Some(recovered.end) => classified = Some(recovered.end),
                Err(damage) => return Err(OpenError::Corrupt(Box::new(damage))),
                Ok(torn) => {
                    recovered.torn = torn;
                    return Ok(());
                }
            }
        }
    }

    /// Reads batches up to the first invalid one, or to `until`. Returns why it stopped.
    fn read_batches(&self, live: &LiveSegment, until: u32, recovered: &mut Recovered) -> Result<String, OpenError> {
        let mut reader = Reader::new(self.files, &live.name, live.size);
        let mut at = recovered.end;
        let mut cursor = recovered.cursor;
        let mut what = "the segment ends".to_owned();

        while at < until {
            match scan::read_batch(&mut reader, live, at, &self.meta.secret, &mut cursor)? {
                Ok(batch) => {
                    at = scan::next_at(live, &batch);
                    recovered.pending.push(batch);
                }
                Err(why) => match self.skip_covered(live, at, &mut cursor, recovered)? {
                    Some(later) => at = later,
                    None => {
                        what = why.to_string();
                        break;
                    }
                },
            }
        }

        recovered.end = at;
        recovered.cursor = cursor;
        Ok(what)
    }

    /// Skips damage that the snapshot covers: the log continues with the next valid batch, if that begins at or
    /// below the first index needed.
    fn skip_covered(
        &self,
        live: &LiveSegment,
        at: u32,
        cursor: &mut Cursor,
        recovered: &mut Recovered,
    ) -> Result<Option<u32>, OpenError> {
        let start = self.meta.start().index;
        if cursor.last.index >= start {
            return Ok(None);
        }

        let shape = (live.seq, live.size, live.header.unit.get());
        let ahead = scan::look_ahead(self.files, &live.name, shape, at, &self.meta.secret)?;
        let first = |batch: &Batch| batch.header.first_index.get();
        let Some(later) = ahead.valid.filter(|batch| first(batch) <= start + 1) else {
            return Ok(None);
        };

        tracing::warn!(file = live.name, offset = at, "skipped damage that the snapshot covers");
        cursor.next_seq = later.header.batch_seq.get();
        let before = first(&later).saturating_sub(1);
        let known = before == start;
        cursor.last = if known { self.meta.start() } else { LogId::new(0, before) };
        recovered.contents.step_over(cursor.last);
        recovered.pending.clear();
        recovered.skipped = true;
        Ok(Some(later.at))
    }

    /// Tells a torn tail from damage: a tail is torn if nothing proves that it was durable.
    fn classify_end(
        &self,
        live: &LiveSegment,
        recovered: &Recovered,
        what: String,
    ) -> Result<Result<Option<TornTail>, Damage>, OpenError> {
        let at = recovered.end;
        let lsn = Lsn::new(live.seq, at);
        let shape = (live.seq, live.size, live.header.unit.get());
        let secret = &self.meta.secret;
        let ahead = scan::look_ahead(self.files, &live.name, shape, at, secret)?;

        // A start after a crash syncs the batches that it copies before it writes this header.
        let copied = Lsn(live.header.synced_upto.get());
        let by_header =
            (copied > lsn).then(|| format!("the segment's header records that everything up to {copied} was durable"));
        let Some(evidence) = by_header.or_else(|| self.evidence(lsn, &ahead)) else {
            let torn = ahead.valid.is_some() || ahead.closed_here;
            return Ok(Ok(torn.then(|| TornTail { bytes: ahead.until.saturating_sub(at), what })));
        };

        let first = recovered.cursor.last.index + 1;
        Ok(Err(self.damage(live, at, first, ahead.last, what, evidence)))
    }

    fn poisoned(&self) -> bool {
        self.hint.is_some_and(|hint| hint.poisoned.get() != 0)
    }

    fn evidence(&self, lsn: Lsn, ahead: &Lookahead) -> Option<String> {
        if ahead.synced_upto > lsn {
            let upto = ahead.synced_upto;
            return Some(format!("a later batch records that everything up to {upto} was durable"));
        }

        let hint = self.hint.map(|hint| Lsn(hint.durable.get()));
        if let Some(upto) = hint.filter(|&upto| upto > lsn) {
            return Some(format!("HINT records that everything up to {upto} was durable"));
        }

        let clean = Lsn(self.meta.clean_end.get());
        if clean > lsn {
            return Some(format!("the log was closed cleanly at {clean}"));
        }

        let same_boot = self.boot_id.is_some_and(|boot| boot == self.meta.boot_id);
        let trusted = same_boot && !self.poisoned() && !self.distrust_page_cache;
        (trusted && (ahead.closed_here || ahead.valid.is_some())).then(|| {
            "the machine was not restarted since, so the page cache should hold all of it (this \
             is the only evidence: if the disk failed or was detached, restart the machine, or start the node \
             once with `serve --distrust-page-cache` or, in a program, LogOptions::distrust_page_cache)"
                .to_owned()
        })
    }

    /// Refuses a segment without a valid header if anything proves that it had one.
    fn check_unused(&self, listing: &Listing, chain: &[LiveSegment]) -> Result<(), OpenError> {
        let last = chain.last().map_or(0, |live| live.seq);
        for (seq, name) in listing.unused.iter().filter(|unused| unused.0 > last) {
            let size = self.files.size(name).map_err(OpenError::io(name.clone()))?;
            // Another machine may have written the file, and only its header tells in which unit.
            let shape = (*seq, size.min(MAX_SEGMENT) as u32, MIN_UNIT);
            let ahead = scan::look_ahead(self.files, name, shape, 0, &self.meta.secret)?;
            let begin = Lsn::new(*seq, 0);
            if ahead.synced_upto > begin || self.reached() > begin {
                return Err(OpenError::Corrupt(Box::new(Damage {
                    file: format!("{name} in {}", self.files.place()),
                    offset: 0,
                    first: ahead.valid.map_or(0, |batch| batch.header.first_index.get()),
                    last: ahead.last,
                    what: "neither copy of its header is valid".to_owned(),
                    evidence: "a batch, HINT or META records that it was durable".to_owned(),
                })));
            }
        }

        // META or HINT may also name a segment of which no file is left.
        let named = self.reached();
        if named.segment() > listing.highest && named.offset() > 0 {
            return Err(OpenError::Corrupt(Box::new(Damage {
                file: format!("{} in {}", segment_name(named.segment()), self.files.place()),
                offset: 0,
                first: self.meta.start().index + 1,
                last: None,
                what: "the segment is missing".to_owned(),
                evidence: format!("META or HINT records that the log reached {named}"),
            })));
        }
        Ok(())
    }

    fn damage(
        &self,
        live: &LiveSegment,
        at: u32,
        first: u64,
        last: Option<u64>,
        what: String,
        evidence: String,
    ) -> Damage {
        Damage {
            file: format!("{} in {}", live.name, self.files.place()),
            offset: u64::from(at),
            first,
            last,
            what,
            evidence,
        }
    }
}

impl Recovered {
    /// Adds the batches of the last segment to the contents.
    pub(super) fn add_pending<F: Files>(&mut self, files: &F) -> Result<(), OpenError> {
        let pending = std::mem::take(&mut self.pending);
        match self.chain.last() {
            Some(live) => self.contents.add_all(files, live, &pending),
            None => Ok(()),
        }
    }

    /// The segments with their indexes. None is mapped.
    pub(super) fn take_segments(&mut self) -> VecDeque<Segment> {
        let indexes = std::mem::take(&mut self.contents.indexes);
        let segments = self.chain.iter().zip(indexes);
        let segment = |(live, index): (&LiveSegment, _)| Segment {
            index,
            ..Segment::new(live.seq, live.size, live.header.prev_last())
        };
        segments.map(segment).collect()
    }

    fn enter_last(&mut self, live: &LiveSegment) {
        // What was skipped in an older segment does not matter for its successor.
        self.skipped = false;
        self.cursor = Cursor::at_start_of(&live.header);
        self.end = live.data();
    }
}
