//! Short commands and responses share allocations, since another thread frees them, for which an allocator may need a
//! lock. One that is kept for long keeps the memory of its neighbours.

use std::cell::Cell;
use std::ops::Deref;

use bytes::{Bytes, BytesMut};

/// The length up to which a copy costs less than an allocation.
const SHORT: usize = 2 << 10;
/// The size of a shared allocation.
const SHARED: usize = 8 << 10;

thread_local! {
    static ROOM: Cell<BytesMut> = Cell::new(BytesMut::with_capacity(SHARED));
    /// The buffer of the last short [`Draft`].
    static SPARE: Cell<Vec<u8>> = const { Cell::new(Vec::new()) };
}

/// A copy of `bytes` in a shared allocation, if they are short.
#[inline]
pub(crate) fn copy_if_short(bytes: &[u8]) -> Option<Bytes> {
    if bytes.len() > SHORT {
        return None;
    }
    let mut room = ROOM.take();
    room.extend_from_slice(bytes);
    let copy = room.split().freeze();
    ROOM.set(room);
    Some(copy)
}

/// An encoded command: [`Bytes`], or a [`Draft`].
pub(crate) trait Payload: Deref<Target = [u8]> + Into<Bytes> + Default {}

impl<P: Deref<Target = [u8]> + Into<Bytes> + Default> Payload for P {}

/// An encoded command in a buffer that its thread reuses. One that joins a run is copied from here, and never becomes
/// [`Bytes`].
#[derive(Debug, Default)]
pub(crate) struct Draft(Vec<u8>);

impl Draft {
    /// An empty draft in the buffer of an earlier one.
    #[inline]
    pub(crate) fn reused() -> Self {
        Self(SPARE.take())
    }

    /// Empties its buffer for another command.
    #[inline]
    pub(super) fn begin(&mut self) -> &mut Vec<u8> {
        self.0.clear();
        &mut self.0
    }
}

impl Deref for Draft {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        &self.0
    }
}

impl From<Draft> for Bytes {
    #[inline]
    fn from(mut draft: Draft) -> Self {
        copy_if_short(&draft).unwrap_or_else(|| std::mem::take(&mut draft.0).into())
    }
}

impl Drop for Draft {
    #[inline]
    fn drop(&mut self) {
        if self.len() <= SHORT {
            self.0.clear();
            // A future that waits with a draft may be dropped while its thread ends.
            let _ = SPARE.try_with(|spare| spare.set(std::mem::take(&mut self.0)));
        }
    }
}
