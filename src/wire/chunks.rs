//! A queue of the chunks that quinn reads from a stream.

use std::collections::VecDeque;

use bytes::{Buf, Bytes, BytesMut};

/// Copies up to this length share allocations of [`SHARED`] bytes.
const SHORT: usize = 1 << 10;
const SHARED: usize = 8 << 10;

/// Bytes received but not consumed.
#[derive(Debug, Default)]
pub(super) struct Chunks {
    chunks: VecDeque<Bytes>,
    len: usize,
    /// The rest of the allocation that short copies share.
    spare: BytesMut,
}

impl Chunks {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    /// Adds the next chunk of the stream.
    pub(super) fn feed(&mut self, chunk: Bytes) {
        if !chunk.is_empty() {
            self.len += chunk.len();
            self.chunks.push_back(chunk);
        }
    }

    /// Puts a chunk before all others.
    pub(super) fn put_back(&mut self, chunk: Bytes) {
        self.len += chunk.len();
        self.chunks.push_front(chunk);
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = &Bytes> {
        self.chunks.iter()
    }

    /// Moves `out.len()` bytes out of the chunks, if there are enough.
    #[inline]
    pub(super) fn copy(&mut self, out: &mut [u8]) -> bool {
        match self.chunks.front_mut() {
            Some(chunk) if chunk.len() > out.len() => {
                out.copy_from_slice(&chunk[..out.len()]);
                chunk.advance(out.len());
                self.len -= out.len();
                true
            }
            _ => self.copy_across_chunks(out),
        }
    }

    fn copy_across_chunks(&mut self, out: &mut [u8]) -> bool {
        if self.len < out.len() {
            return false;
        }

        let mut rest = out;
        while !rest.is_empty() {
            let Some(chunk) = self.chunks.front_mut() else {
                return false;
            };
            let len = chunk.len().min(rest.len());
            let (now, later) = std::mem::take(&mut rest).split_at_mut(len);
            chunk.copy_to_slice(now);
            self.len -= len;
            rest = later;
            if chunk.is_empty() {
                self.chunks.pop_front();
            }
        }
        true
    }

    /// A copy of the next `len` bytes, which must be available.
    pub(super) fn take_copy(&mut self, len: usize) -> Bytes {
        if len == 0 || len > SHORT {
            return self.take(len).concat().into();
        }
        if self.spare.capacity() < len {
            self.spare = BytesMut::with_capacity(SHARED);
        }
        self.spare.resize(len, 0);
        let mut copy = self.spare.split();
        self.copy(&mut copy);
        copy.freeze()
    }

    /// The next `len` bytes, which must be available, without copying.
    pub(super) fn take(&mut self, len: usize) -> Vec<Bytes> {
        let mut taken = Vec::new();
        let mut left = len;
        while left > 0 {
            let Some(chunk) = self.chunks.front_mut() else {
                break;
            };
            let piece =
                if chunk.len() > left { chunk.split_to(left) } else { self.chunks.pop_front().unwrap_or_default() };
            left -= piece.len();
            self.len -= piece.len();
            taken.push(piece);
        }
        taken
    }
}
