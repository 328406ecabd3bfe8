//! Ends the reading of a backup or snapshot before the copy of its state takes the last of the memory.
//!
//! A failed allocation ends the process, and no state machine says in advance what it needs. So the copy is watched as
//! it grows.

use std::io::{self, Read};

use super::memory::Memory;

/// The memory that stays free for the rest of the process.
const RESERVE: u64 = 32 << 20;
/// Bytes that are read between two looks at the memory.
pub(super) const STRIDE: usize = 1 << 20;

/// An uncompressed state, which fails with `OutOfMemory` when too little memory is free.
pub(crate) struct WithinMemory<R> {
    input: R,
    memory: fn() -> Option<Memory>,
    /// The heap of the process before the first byte was read.
    heap: u64,
    /// The free memory at the last look, and the most that was taken between two looks.
    free: u64,
    largest_step: u64,
    unchecked: usize,
    /// The needed and the free bytes, once they did not suffice.
    shortage: Option<(u64, u64)>,
}

impl<R> WithinMemory<R> {
    pub(crate) fn new(input: R, memory: fn() -> Option<Memory>) -> Self {
        let (heap, free) = memory().map_or((0, 0), |now| (now.heap, now.free));
        Self { input, memory, heap, free, largest_step: 0, unchecked: 0, shortage: None }
    }

    /// Fails if memory has run out, which a state machine may report as a damaged state.
    pub(crate) fn had_enough(&self) -> io::Result<()> {
        let Some((needed, free)) = self.shortage else {
            return Ok(());
        };
        let why =
            format!("the copy that checks the state needs at least {needed} bytes of memory, but {free} are free");
        Err(io::Error::new(io::ErrorKind::OutOfMemory, why))
    }

    fn find_shortage(&mut self) -> Option<(u64, u64)> {
        let now = (self.memory)()?;
        let copy = now.heap.saturating_sub(self.heap);
        self.largest_step = self.largest_step.max(self.free.saturating_sub(now.free));
        self.free = now.free;
        // A table that has grown by a step takes four more when it doubles again.
        let to_come = (4 * self.largest_step).min(2 * copy);
        // The copy is no larger than the original, so a table that is as large will not double.
        let peak = (copy + to_come).min(self.heap / 2 * 3).max(copy);
        let needed = peak + RESERVE;
        let free = now.free.saturating_add(copy);
        (free < needed).then_some((needed, free))
    }
}

impl<R: Read> Read for WithinMemory<R> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.unchecked >= STRIDE {
            self.shortage = self.find_shortage();
            self.unchecked = 0;
        }
        self.had_enough()?;
        let len = out.len().min(STRIDE);
        let got = self.input.read(&mut out[..len])?;
        self.unchecked += got;
        Ok(got)
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use super::*;

    thread_local!(static MEMORY: Cell<Option<Memory>> = const { Cell::new(None) });

    /// Reads a state whose copy takes this many MiB after each stride, in a process with `heap` and `free` MiB.
    fn fits(heap: u64, free: u64, copy: impl IntoIterator<Item = u64>) -> bool {
        let grown = |by: u64| {
            let (heap, free) = ((heap + by) << 20, free.saturating_sub(by) << 20);
            MEMORY.set(Some(Memory { free, heap }));
        };
        grown(0);
        let mut input = WithinMemory::new(io::repeat(0), || MEMORY.get());
        let mut piece = vec![0; STRIDE];
        let read = [0].into_iter().chain(copy).try_for_each(|copy| {
            grown(copy);
            input.read_exact(&mut piece)
        });
        assert_eq!(read.is_ok(), input.had_enough().is_ok());
        read.is_ok()
    }

    #[test]
    fn a_copy_needs_room_for_itself_and_its_next_doubling() {
        let steady = || (1..=20).map(|nth| 10 * nth);
        assert!(fits(900, 272, steady()) && !fits(900, 271, steady()));
        // A large copy needs no more to spare than a small one.
        assert!(fits(400, 400 + 36, 1..=400));
        // The table of 100 MiB has yet to double, and the one of 200 MiB is as large as the original.
        assert!(!fits(200, 331, [25, 50, 100]) && fits(200, 332, [25, 50, 100, 200]));
        // The allocator has kept the memory of an earlier copy.
        assert!(fits(400, 32, [0]) && !fits(400, 31, [0]));
        // A node that waits for a restore has no original.
        assert!(fits(10, 232, steady()) && !fits(10, 231, steady()));
    }
}
