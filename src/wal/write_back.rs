//! Writes batches from a private mapping to its file.
//!
//! After a kill, the page cache must show which batches are complete. So they are written in order, the page with a
//! batch's header after its other pages, and the segment header last. A write within one page is
//! never cut short; so a header in the file proves that its body is there. Older bytes in its place name another
//! segment. The same order makes a write that a full copy-on-write disk stops look torn.

use std::io;
use std::ops::Range;

use zerocopy::FromBytes;

use super::layout::{BATCH_HEADER, BatchHeader, MIN_UNIT};
use super::mapping::Mapping;

/// Calls `put` for each piece of `range`, which begins at a batch or the segment header and ends with a batch.
///
/// # Errors
/// Those of `put`, or if the range has a batch that is not closed.
pub(super) fn write_back(
    map: &Mapping,
    range: Range<usize>,
    mut put: impl FnMut(usize, &[u8]) -> io::Result<()>,
) -> io::Result<()> {
    let data = map.data();
    let mut at = range.start.max(data);
    while at < range.end {
        let end = batch_end(map, at, data / 2)?;
        if end > range.end {
            return Err(not_closed());
        }

        let rest = at + MIN_UNIT as usize;
        if rest < end {
            put(rest, closed(map, rest..end)?)?;
        }
        put(at, closed(map, at..rest.min(end))?)?;
        at = end;
    }

    if range.start < data {
        put(0, closed(map, 0..data)?)?;
    }
    Ok(())
}

/// The end of the batch at `at`, with its padding.
fn batch_end(map: &Mapping, at: usize, unit: usize) -> io::Result<usize> {
    let bytes = closed(map, at..at + BATCH_HEADER)?;
    let header = BatchHeader::read_from_bytes(bytes).map_err(|_| not_closed())?;
    let body = header.body_len.get() as usize;
    Ok((at + BATCH_HEADER + body).next_multiple_of(unit.max(1)))
}

fn closed(map: &Mapping, range: Range<usize>) -> io::Result<&[u8]> {
    map.final_bytes(range).ok_or_else(not_closed)
}

fn not_closed() -> io::Error {
    io::Error::other("the batch to write is not closed")
}
