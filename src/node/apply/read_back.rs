//! Decodes a new snapshot of a serde state, before it may replace the log.

use std::collections::BTreeSet;
use std::io::{self, BufReader, Read};

use super::memory::Memory;
use super::within_memory::WithinMemory;
use crate::node::panics::guarded;
use crate::snapshot::Pace;
use crate::state_machine::{Detail, Fingerprint, SerdeState, Unreadable};

/// A generous estimate of the memory for one scalar besides its bytes: its allocation, and its share of a collection.
const SCALAR_BYTES: u64 = 128;
/// Bytes that are read between two looks whether the node stops.
const BUFFER: usize = 64 << 10;

/// The check was skipped.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the newest snapshot was not read back, because there is not enough memory for a second copy of the state: \
     add memory, or turn the check off with `NodeBuilder::read_back_snapshots`"
)]
pub(crate) struct NoMemory;

/// Returns `None` if the node stops, if it `is_cancelled`, or if `Serialize` fails, which the next snapshot reports.
pub(super) fn fingerprint(
    state: &dyn SerdeState,
    detail: Detail,
    pace: &mut Pace,
    is_cancelled: impl Fn() -> bool,
) -> Option<Fingerprint> {
    let mut seen = 0_u16;
    let mut goes_on = |_| {
        seen = seen.wrapping_add(1);
        !is_cancelled() && (seen != 0 || pace(0).is_ok())
    };
    guarded("serialize", || state.fingerprint(detail, &mut goes_on)).ok()?
}

/// Checks the snapshots of one node.
pub(super) struct ReadBack {
    memory: fn() -> Option<Memory>,
    /// Why the last snapshot that was read could not be used.
    unreadable: Option<Unreadable>,
}

impl ReadBack {
    pub(super) fn new(memory: fn() -> Option<Memory>) -> Self {
        Self { memory, unreadable: None }
    }

    /// Reads what `state` has written to `file`, which has about `len` bytes. `seek_to_state` goes to their start.
    ///
    /// # Errors
    /// If the snapshot must not be used. The error holds an [`Unreadable`] if the state's type is the cause.
    pub(super) fn check<R: Read>(
        &mut self,
        state: Box<dyn SerdeState>,
        file: &mut R,
        seek_to_state: fn(&mut R) -> io::Result<()>,
        len: u64,
        pace: &mut Pace,
    ) -> io::Result<Option<NoMemory>> {
        let before = fingerprint(&*state, Detail::Exact, pace, || false);
        let needed = len + before.as_ref().map_or(0, |found| found.scalars) * SCALAR_BYTES;
        // A collection that grows holds its old and its new table for a moment.
        if (self.memory)().is_some_and(|memory| memory.free < needed.min(memory.heap) / 2 * 3) {
            return self.skip();
        }

        let mut decoder = match guarded("digest", || state.into_decoder()) {
            Ok(decoder) => decoder,
            Err(panic) => return Err(io::Error::other(Unreadable::as_a_whole(panic))),
        };

        let read = loop {
            seek_to_state(file)?;
            let mut input = Input { file, pace, error: None };
            let mut watched = BufReader::with_capacity(BUFFER, WithinMemory::new(&mut input, self.memory));
            let read = guarded("deserialize", || decoder(&mut watched));
            if watched.get_ref().had_enough().is_err() {
                return self.skip();
            }
            input.error.map_or(Ok(()), Err)?;

            let read = read.unwrap_or_else(|panic| Err(Unreadable::as_a_whole(panic)));
            self.unreadable = read.as_ref().err().cloned();
            // Only the first pass asks for another one.
            if !read.as_ref().is_err_and(|why| why.needs_second_pass) {
                break read;
            }
        };

        let after = fingerprint(&*read.map_err(io::Error::other)?, Detail::Exact, pace, || false);
        // A shutdown may have cancelled a fingerprint.
        pace(0)?;
        let Some((before, after)) = before.zip(after).filter(|(before, after)| before.hash != after.hash) else {
            return Ok(None);
        };

        let [before, after] = [before, after].map(|found| BTreeSet::from_iter(found.fields));
        let field = before.symmetric_difference(&after).next().map_or("", |(name, _)| name);
        Err(io::Error::other(self.unreadable.insert(Unreadable::changed(field.to_owned())).clone()))
    }

    /// A lack of memory lets no snapshot pass after one that could not be used.
    fn skip(&self) -> io::Result<Option<NoMemory>> {
        match &self.unreadable {
            Some(why) => Err(io::Error::other(why.clone())),
            None => Ok(Some(NoMemory)),
        }
    }
}

/// A snapshot's file, which fails if the node stops.
struct Input<'a> {
    file: &'a mut dyn Read,
    pace: &'a mut Pace,
    /// An error in reading is kept here so that it is not taken for an error in decoding.
    error: Option<io::Error>,
}

impl Read for Input<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = (self.pace)(0).and_then(|()| self.file.read(out));
        read.map_err(|error| self.error.insert(error).kind().into())
    }
}

#[cfg(test)]
mod tests;
