//! Reads segments, batches and entries from a log's files. Changes nothing.

use std::ops::Range;

use bytes::Bytes;

use super::error::BatchError;
use super::index::SegmentIndex;
use super::io::Files;
use super::layout::{
    BATCH_HEADER, BatchHeader, BatchKind, Lsn, MAX_SEGMENT, MAX_UNIT, MIN_UNIT, Record, SegmentHeader, VERSION,
    looks_closed, parse_name,
};
use super::{Damage, OpenError};
use crate::entry::{frames_in, verify_frame};
use crate::types::{Entry, EntryKind, LogId, LogIndex, TermRuns};

/// Bytes read at once.
const WINDOW: usize = 1 << 20;

/// A segment with a valid header.
#[derive(Clone, Debug)]
pub(crate) struct LiveSegment {
    pub(crate) seq: u64,
    pub(crate) name: String,
    pub(crate) size: u32,
    pub(crate) header: SegmentHeader,
}

impl LiveSegment {
    pub(crate) fn data(&self) -> u32 {
        self.header.data_start()
    }
}

/// The segment files of a directory.
#[derive(Clone, Debug, Default)]
pub(crate) struct Listing {
    /// The live segments, in ascending order.
    pub(crate) live: Vec<LiveSegment>,
    /// The names of invalid segments, and what is wrong: copied from another log, or of a wrong size.
    pub(crate) invalid: Vec<(String, Damage)>,
    /// Prepared, incomplete or obsolete.
    pub(crate) unused: Vec<(u64, String)>,
    /// Free files and their sizes.
    pub(crate) pool: Vec<(String, u64)>,
    /// The highest number in any name.
    pub(crate) highest: u64,
}

/// Whether a file has the name of a segment.
pub(crate) fn is_segment(name: &str) -> bool {
    parse_name(name, "seg-").is_some()
}

/// The number in a segment's or free file's name.
pub(crate) fn number(name: &str) -> Option<u64> {
    parse_name(name, "seg-").or_else(|| parse_name(name, "pool-"))
}

/// The error of an operation on a directory.
pub(super) fn io_error<F: Files>(files: &F, what: &str) -> impl FnOnce(std::io::Error) -> OpenError + use<F> {
    OpenError::io(format!("{what} in {}", files.place()))
}

fn reading<F: Files>(files: &F, name: &str) -> impl FnOnce(std::io::Error) -> OpenError + use<F> {
    io_error(files, &format!("reading {name}"))
}

/// Finds all segment files and reads their headers.
pub(crate) fn list<F: Files>(files: &F, log_id: &[u8; 16]) -> Result<Listing, OpenError> {
    let mut listing = Listing::default();
    for name in files.list().map_err(reading(files, "the directory"))? {
        let Some(seq) = number(&name) else {
            continue;
        };
        listing.highest = listing.highest.max(seq);
        let size = files.size(&name).map_err(reading(files, &name))?;
        if is_segment(&name) {
            let header = any_header(files, &name, seq)?;
            listing.add(files, (name, seq, size), header, log_id);
        } else {
            listing.pool.push((name, size));
        }
    }

    listing.live.sort_by_key(|live| live.seq);
    Ok(listing)
}

impl Listing {
    /// Segment files that are not in this chain: prepared, free, or obsolete.
    pub(crate) fn spare(&self, chain: &[LiveSegment]) -> Vec<String> {
        let in_chain = |seq: u64| chain.iter().any(|live| live.seq == seq);
        let obsolete = self.live.iter().filter(|live| !in_chain(live.seq));
        let unused = self.unused.iter().map(|(_, name)| name);
        let pool = self.pool.iter().map(|(name, _)| name);
        obsolete.map(|live| &live.name).chain(unused).chain(pool).cloned().collect()
    }

    fn add<F: Files>(
        &mut self,
        files: &F,
        (name, seq, size): (String, u64, u64),
        header: Option<SegmentHeader>,
        log_id: &[u8; 16],
    ) {
        let Some(header) = header else {
            return self.unused.push((seq, name));
        };

        let what = if header.log_id != *log_id {
            "it belongs to another log and was copied here"
        } else if header.segment_seq.get() != seq {
            // The header is from an earlier use of the file.
            return self.unused.push((seq, name));
        } else if header.segment_size.get() != size || size > MAX_SEGMENT {
            "its size differs from its header's"
        } else {
            return self.live.push(LiveSegment { seq, name, size: size as u32, header });
        };

        let damage = Damage {
            file: format!("{name} in {}", files.place()),
            offset: 0,
            first: header.base_index.get(),
            last: None,
            what: what.to_owned(),
            evidence: "its header is valid".to_owned(),
        };
        self.invalid.push((name, damage));
    }
}

/// The valid header of a segment file, from either copy, of any log and number. Among second copies, that of number
/// `seq` is preferred: a file that was used with a smaller unit before still has the copy from then.
pub(crate) fn any_header<F: Files>(files: &F, name: &str, seq: u64) -> Result<Option<SegmentHeader>, OpenError> {
    let size = files.size(name).map_err(reading(files, name))?;
    let mut copy = 0;
    let mut other = None;
    while copy <= MAX_UNIT && u64::from(copy) + 128 <= size {
        let mut bytes = [0; 128];
        files.read(name, u64::from(copy), &mut bytes).map_err(reading(files, name))?;
        match SegmentHeader::parse(&bytes) {
            Record::Valid(header) if copy == 0 || header.unit.get() == copy => {
                if copy == 0 || header.segment_seq.get() == seq {
                    return Ok(Some(header));
                }
                other = other.or(Some(header));
            }
            Record::Newer(found) => {
                return Err(OpenError::Version { file: format!("{name} in {}", files.place()), found, known: VERSION });
            }
            _ => {}
        }
        copy = (copy * 2).max(MIN_UNIT);
    }
    Ok(other)
}

/// Reads a segment front to back through a window.
pub(crate) struct Reader<'a, F> {
    files: &'a F,
    name: &'a str,
    size: usize,
    window: Vec<u8>,
    at: usize,
}

impl<'a, F: Files> Reader<'a, F> {
    pub(crate) fn new(files: &'a F, name: &'a str, size: u32) -> Self {
        Self { files, name, size: size as usize, window: Vec::new(), at: 0 }
    }

    /// Bytes of the file; `None` if it ends before. A read error is never taken for a torn tail.
    pub(crate) fn bytes(&mut self, range: Range<usize>) -> Result<Option<&[u8]>, OpenError> {
        if range.end > self.size || range.start > range.end {
            return Ok(None);
        }
        let held = self.at..self.at + self.window.len();
        if range.start < held.start || range.end > held.end {
            let len = range.len().max(WINDOW).min(self.size - range.start);
            if self.window.len() != len {
                // Unlike `resize`, this is quick in unoptimised builds too.
                self.window = vec![0; len];
            }
            self.at = range.start;
            self.files.read(self.name, range.start as u64, &mut self.window).map_err(reading(self.files, self.name))?;
        }
        Ok(self.window.get(range.start - self.at..range.end - self.at))
    }
}

/// A position in the sequence of batches.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Cursor {
    /// Number of the next batch.
    pub(crate) next_seq: u64,
    /// The last entry. After a truncation its term is 0, since only [`LogContents`] knows it.
    pub(crate) last: LogId,
    /// Checksum of the last batch's header.
    pub(crate) crc: u32,
    /// What the last header records as durable.
    pub(crate) synced_upto: Lsn,
}

impl Cursor {
    pub(crate) fn at_start_of(header: &SegmentHeader) -> Self {
        Self {
            next_seq: header.first_batch_seq.get(),
            last: header.prev_last(),
            crc: header.prev_batch_crc.get(),
            synced_upto: Lsn(header.synced_upto.get()),
        }
    }
}

/// A valid batch.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Batch {
    pub(crate) at: u32,
    pub(crate) header: BatchHeader,
}

impl Batch {
    pub(crate) fn body(&self) -> Range<usize> {
        let start = self.at as usize + BATCH_HEADER;
        start..start + self.header.body_len.get() as usize
    }
}

/// Reads and verifies the batch at `at`, which must continue `cursor`. The outer error is one of reading, the
/// inner one says what is wrong with the bytes.
pub(crate) fn read_batch<F: Files>(
    reader: &mut Reader<'_, F>,
    live: &LiveSegment,
    at: u32,
    secret: &[u8; 16],
    cursor: &mut Cursor,
) -> Result<Result<Batch, BatchError>, OpenError> {
    let start = at as usize;
    let Some(bytes) = reader.bytes(start..start + BATCH_HEADER)? else {
        return Ok(Err(BatchError::SegmentEnds));
    };
    let Some(header) = BatchHeader::parse(bytes, Lsn::new(live.seq, at), secret) else {
        return Ok(Err(BatchError::NoHeader));
    };

    let batch = Batch { at, header };
    let Some(body) = reader.bytes(batch.body())? else {
        return Ok(Err(BatchError::BeyondSegment));
    };
    Ok(check_batch(&header, body, cursor).map(|()| batch))
}

/// Checks a body against its header, and both against the batch before.
fn check_batch(header: &BatchHeader, body: &[u8], cursor: &mut Cursor) -> Result<(), BatchError> {
    if header.batch_seq.get() != cursor.next_seq {
        return Err(BatchError::Number { found: header.batch_seq.get(), expected: cursor.next_seq });
    }
    let Some(kind) = header.kind() else {
        return Err(BatchError::Kind(header.kind));
    };

    let first = header.first_index.get();
    let mut last = cursor.last;
    if header.truncates() && kind == BatchKind::Entries && first <= last.index && first > 0 {
        last = LogId::new(0, first - 1);
    }
    if first != last.index + 1 {
        return Err(BatchError::FirstIndex { found: first, expected: last.index + 1 });
    }

    let mut crcs = crc32fast::Hasher::new();
    let mut rest = body;
    let mut count = 0;
    while count < u64::from(header.entry_count.get()) {
        let entry = verify_frame(rest, rest.len())?;
        let id = entry.id();
        if id.index != last.index + 1 || id.term < last.term {
            return Err(BatchError::Order { id, last });
        }
        crcs.update(&entry.crc().to_le_bytes());
        count += u64::from(entry.count());
        last = LogId::new(id.term, entry.end() - 1);
        rest = rest.get(entry.frame_len()..).unwrap_or_default();
    }

    if !rest.is_empty() || count != u64::from(header.entry_count.get()) {
        return Err(BatchError::LeftOver);
    }
    // The checksum of an empty body is 0.
    if crcs.finalize() != header.body_crc.get() {
        return Err(BatchError::Checksum);
    }

    *cursor = Cursor { next_seq: cursor.next_seq + 1, last, crc: header.crc.get(), synced_upto: header.synced_upto() };
    Ok(())
}

/// Where the next batch begins.
pub(crate) fn next_at(live: &LiveSegment, batch: &Batch) -> u32 {
    let end = batch.body().end as u32;
    end.next_multiple_of(live.header.unit.get())
}

/// What follows an invalid batch.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Lookahead {
    /// The first valid header after it.
    pub(crate) valid: Option<Batch>,
    /// The highest `synced_upto` among those headers.
    pub(crate) synced_upto: Lsn,
    /// The last index in those headers.
    pub(crate) last: Option<LogIndex>,
    /// The invalid batch itself has the magic of a closed one and this segment's number.
    pub(crate) closed_here: bool,
    /// Where the last of these batches ends, in whole units.
    pub(crate) until: u32,
}

/// Looks for valid batch headers at every unit from `at` on.
pub(crate) fn look_ahead<F: Files>(
    files: &F,
    name: &str,
    (seq, size, unit): (u64, u32, u32),
    at: u32,
    secret: &[u8; 16],
) -> Result<Lookahead, OpenError> {
    let mut reader = Reader::new(files, name, size);
    let mut ahead = Lookahead::default();
    if let Some(bytes) = reader.bytes(at as usize..at as usize + BATCH_HEADER)? {
        ahead.closed_here = looks_closed(bytes, seq);
        ahead.until = at + unit;
    }

    let mut from = at + unit;
    while let Some(batch) = next_header(&mut reader, (seq, unit), from, secret)? {
        let header = &batch.header;
        ahead.valid.get_or_insert(batch);
        ahead.synced_upto = ahead.synced_upto.max(header.synced_upto());
        let last = header.first_index.get() + u64::from(header.entry_count.get());
        ahead.last = ahead.last.max(last.checked_sub(1));
        let body = header.body_len.get().saturating_add(BATCH_HEADER as u32);
        let end = batch.at.saturating_add(body).min(size);
        ahead.until = ahead.until.max(end.next_multiple_of(unit));
        from = batch.at + unit;
    }
    Ok(ahead)
}

/// The first valid batch header at `at` or a later unit.
pub(crate) fn next_header<F: Files>(
    reader: &mut Reader<'_, F>,
    (seq, unit): (u64, u32),
    at: u32,
    secret: &[u8; 16],
) -> Result<Option<Batch>, OpenError> {
    let mut candidate = at;
    // Ends with the file.
    while let Some(bytes) = reader.bytes(candidate as usize..candidate as usize + BATCH_HEADER)? {
        if let Some(header) = BatchHeader::parse(bytes, Lsn::new(seq, candidate), secret) {
            return Ok(Some(Batch { at: candidate, header }));
        }
        candidate += unit;
    }
    Ok(None)
}

/// The contents of a log, as its batches add up to them.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogContents {
    /// One for each segment of the chain.
    pub(crate) indexes: Vec<SegmentIndex>,
    /// The terms, which follow the entry before the first batch.
    pub(crate) terms: TermRuns,
    pub(crate) configurations: Vec<Entry>,
    pub(crate) commit: LogIndex,
    /// Whether any of the frames is a run.
    pub(crate) has_runs: bool,
}

impl LogContents {
    /// Empty contents that continue `base`.
    pub(crate) fn begin(base: LogId) -> Self {
        Self { terms: TermRuns::new(base, base.index, Vec::new()), ..Self::default() }
    }

    /// Drops everything and continues behind `base`, whose term may be unknown.
    pub(crate) fn step_over(&mut self, base: LogId) {
        let segments = self.indexes.len();
        *self = Self::begin(base);
        self.indexes.resize_with(segments, SegmentIndex::default);
    }

    pub(crate) fn next_segment(&mut self) {
        self.indexes.push(SegmentIndex::default());
    }

    /// The last entry, or the one that the first batch follows.
    pub(crate) fn last(&self) -> LogId {
        self.terms.last()
    }

    /// Adds a verified batch with its body.
    pub(crate) fn add(&mut self, batch: &Batch, body: &[u8]) {
        let header = &batch.header;
        let first = header.first_index.get();
        self.commit = self.commit.max(header.commit_hint.get());
        if header.truncates() && first <= self.last().index {
            self.truncate(first);
        }

        let Some(index) = self.indexes.last_mut().filter(|_| !body.is_empty()) else {
            return;
        };
        let mut at = batch.body().start as u32;
        index.open_batch(first, at);
        for (frame, payload) in frames_in(body).flatten() {
            let id = frame.id();
            let len = frame.frame_len() as u32;
            index.push(id.index, frame.count(), at, len);
            index.has_packed |= frame.is_packed();
            at += len;
            self.terms.append(id.term, frame.count().into());
            self.has_runs |= frame.is_run();
            if let Ok(kind @ EntryKind::Configuration) = frame.kind() {
                let payload = Bytes::copy_from_slice(payload);
                self.configurations.push(Entry { id, kind, time_us: frame.time_us(), payload });
            }
        }
    }

    /// Adds batches of the last segment.
    pub(super) fn add_all<F: Files>(
        &mut self,
        files: &F,
        live: &LiveSegment,
        batches: &[Batch],
    ) -> Result<(), OpenError> {
        let mut reader = Reader::new(files, &live.name, live.size);
        for batch in batches {
            if let Some(body) = reader.bytes(batch.body())? {
                self.add(batch, body);
            }
        }
        Ok(())
    }

    fn truncate(&mut self, from: LogIndex) {
        for index in &mut self.indexes {
            index.truncate(from);
        }
        self.configurations.retain(|entry| entry.id.index < from);
        if from > self.terms.snapshot().index {
            self.terms.truncate(from);
        } else {
            // Also replaces the entry that the first batch follows. The term of the one before it is unknown.
            self.terms = TermRuns::new(LogId::new(0, from - 1), 0, Vec::new());
        }
    }
}

/// A missing segment that has a successor.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MissingSegment {
    pub(crate) wanted: u64,
    /// The last entry of the missing segment.
    pub(crate) last: LogIndex,
    /// The successor of the missing segment.
    pub(crate) by: u64,
}

/// The chain of live segments that ends with the newest, oldest first. All others are obsolete.
pub(crate) fn chain(listing: &Listing, start: LogId) -> Result<Vec<LiveSegment>, MissingSegment> {
    let Some(newest) = listing.live.last() else {
        return Ok(Vec::new());
    };

    let mut chain = vec![newest.clone()];
    let mut header = newest.header;
    while !header.reset() && header.prev_segment_seq.get() != 0 {
        // The snapshot covers everything before, so damage there does not matter.
        if header.prev_last_index.get() <= start.index {
            break;
        }

        let wanted = header.prev_segment_seq.get();
        let older = |live: &&LiveSegment| live.seq == wanted && wanted < header.segment_seq.get();
        let Some(found) = listing.live.iter().find(older) else {
            return Err(MissingSegment { wanted, last: header.prev_last_index.get(), by: header.segment_seq.get() });
        };
        chain.push(found.clone());
        header = found.header;
    }

    chain.reverse();
    Ok(chain)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::DirReader;
    use crate::wal::layout::segment_name;
    use zerocopy::{FromZeros, IntoBytes};

    /// Recovery copies a whole segment after a failed sync, and the next open must accept the copy's size.
    #[test]
    fn a_copy_of_the_largest_segment_belongs_to_the_log() {
        let dir = tempfile::tempdir().expect("directory");
        let size = (2 << 30) + 3 * u64::from(MIN_UNIT);
        let header = SegmentHeader {
            unit: MIN_UNIT.into(),
            log_id: [1; 16],
            segment_seq: 1.into(),
            segment_size: size.into(),
            ..SegmentHeader::new_zeroed()
        };
        let path = dir.path().join(segment_name(1));
        std::fs::write(&path, header.sealed().as_bytes()).expect("written");
        let file = std::fs::File::options().write(true).open(&path);
        file.and_then(|file| file.set_len(size)).expect("sized");

        let files = DirReader::open(dir.path()).expect("opens");
        let listing = list(&files, &[1; 16]).expect("listed");
        assert_eq!((listing.live.len(), listing.invalid.len()), (1, 0));
    }
}
