//! Short commands and responses share allocations, since another thread frees them, for which an allocator may need a
//! lock. One that is kept for long keeps the memory of its neighbours.

use std::cell::Cell;

use bytes::{Bytes, BytesMut};

/// The length up to which a copy costs less than an allocation.
const SHORT: usize = 2 << 10;
/// The size of a shared allocation.
const SHARED: usize = 8 << 10;

thread_local! {
    static ROOM: Cell<BytesMut> = Cell::new(BytesMut::with_capacity(SHARED));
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
