//! Which parts of a mapping its readers hold.
//!
//! The page cache lacks what was written directly. If the file replaced the pages under a reader, such as a network
//! thread, that would wait for the disk, and get SIGBUS if the disk has failed. So those pages stay, and only the
//! others are released.

use std::ops::Range;
use std::sync::atomic::{AtomicU32, Ordering};

/// Memory is released in multiples of this, which is a multiple of every page size.
pub(super) const STEP: u32 = 1 << 20;
/// Marks a step that was released.
const TAKEN: u32 = 1 << 31;

/// The number of readers of each step. The log hands out no bytes below an offset once it has ordered their release, so
/// a step there gains no reader.
#[derive(Debug)]
pub(super) struct Holds(Box<[AtomicU32]>);

impl Holds {
    pub(super) fn new(len: usize) -> Self {
        Self((0..len.div_ceil(STEP as usize)).map(|_| AtomicU32::new(0)).collect())
    }

    fn steps(&self, bytes: &Range<usize>) -> &[AtomicU32] {
        &self.0[bytes.start / STEP as usize..bytes.end.div_ceil(STEP as usize)]
    }

    pub(super) fn add(&self, bytes: &Range<usize>) {
        for readers in self.steps(bytes) {
            readers.fetch_add(1, Ordering::Relaxed);
        }
    }

    pub(super) fn remove(&self, bytes: &Range<usize>) {
        for readers in self.steps(bytes) {
            readers.fetch_sub(1, Ordering::Release);
        }
    }

    /// Whether [`take_free`](Self::take_free) would find a step.
    pub(super) fn has_free(&self, end: usize) -> bool {
        self.0.iter().take(end / STEP as usize).any(|readers| readers.load(Ordering::Relaxed) == 0)
    }

    /// The bytes of each whole step below `end` that has no reader, and was not taken before.
    pub(super) fn take_free(&self, end: usize) -> impl Iterator<Item = Range<usize>> {
        let step = STEP as usize;
        self.0.iter().take(end / step).enumerate().filter_map(move |(nth, readers)| {
            let taken = readers.compare_exchange(0, TAKEN, Ordering::Acquire, Ordering::Relaxed);
            taken.is_ok().then_some(nth * step..(nth + 1) * step)
        })
    }
}
