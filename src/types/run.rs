//! The bytes of a *run*: consecutive commands that travel together, or their responses.
//!
//! The bytes of a run of one are its item. In a longer run, each item follows its length in two bytes, little-endian.
//! No bytes at all stand for any number of empty items. The holder of the bytes knows the count.

use bytes::{Buf, Bytes};

/// The most items of a run.
pub(crate) const MAX_COUNT: usize = 256;
/// The most bytes of a run of several items. The leader can use none of them until all have arrived.
pub(crate) const MAX_BYTES: usize = 32 << 10;
/// A longer item travels alone, since copying it would cost more than its bookkeeping.
const MAX_ITEM: usize = 2 << 10;
/// Bytes of the length before each item.
pub(crate) const PREFIX: usize = size_of::<u16>();

/// Builds the bytes of a run.
#[derive(Debug, Default)]
pub(crate) struct Packer {
    count: usize,
    bytes: Vec<u8>,
}

impl Packer {
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Makes room for as many as fit of `count` items with `len` bytes each.
    pub(crate) fn reserve(&mut self, count: usize, len: usize) {
        self.bytes.reserve((count.min(MAX_COUNT) * (PREFIX + len)).min(MAX_BYTES));
    }

    #[inline]
    pub(crate) fn has_room(&self, item: &[u8]) -> bool {
        self.count < MAX_COUNT && is_short(item) && self.bytes.len() + PREFIX + item.len() <= MAX_BYTES
    }

    /// Adds an item for which there is room.
    #[inline]
    pub(crate) fn push(&mut self, item: &[u8]) {
        debug_assert!(self.has_room(item));
        push_item(&mut self.bytes, item);
        self.count += 1;
    }

    pub(crate) fn finish(self) -> Bytes {
        let mut bytes = Bytes::from(self.bytes);
        if self.count == 1 {
            bytes.advance(PREFIX);
        }
        bytes
    }
}

/// Whether an item may share a run with others.
#[inline]
pub(crate) fn is_short(item: &[u8]) -> bool {
    item.len() <= MAX_ITEM
}

/// Appends a [short](is_short) item with its length.
#[inline]
pub(crate) fn push_item(bytes: &mut Vec<u8>, item: &[u8]) {
    bytes.extend_from_slice(&(item.len() as u16).to_le_bytes());
    bytes.extend_from_slice(item);
}

/// Takes an item with its length off the front. `None` if it is cut off.
#[inline]
pub(crate) fn take_item<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let len = rest.try_get_u16_le().ok()?;
    rest.split_off(..usize::from(len))
}

/// Whether bytes from a peer are exactly `count` items, within the limit.
pub(crate) fn is_valid(mut bytes: &[u8], count: usize) -> bool {
    count == 1 || (bytes.len() <= MAX_BYTES && (0..count).all(|_| take_item(&mut bytes).is_some()) && bytes.is_empty())
}

#[inline]
pub(crate) fn items(mut bytes: &[u8], count: usize) -> impl Iterator<Item = &[u8]> {
    (0..count).map(move |_| if count == 1 { bytes } else { take_item(&mut bytes).unwrap_or_default() })
}

/// Removes the first `front` of `count` items, and returns them as a run.
#[inline]
pub(crate) fn split_to(bytes: &mut Bytes, count: usize, front: usize) -> Bytes {
    if front == count || bytes.is_empty() {
        return std::mem::take(bytes);
    }

    let end = items(bytes, count).take(front).map(|item| PREFIX + item.len()).sum();
    let mut first = bytes.split_to(end);
    if front == 1 {
        first.advance(PREFIX);
    }
    if count - front == 1 {
        bytes.advance(PREFIX);
    }
    first
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEMS: [&[u8]; 4] = [b"", b"one", b"\x01\x00two", b""];

    fn packed(items: &[&[u8]]) -> Bytes {
        let mut packer = Packer::default();
        items.iter().for_each(|item| packer.push(item));
        packer.finish()
    }

    #[test]
    fn each_part_of_a_run_is_the_run_of_its_items() {
        for count in 1..=ITEMS.len() {
            assert_eq!(Vec::from_iter(items(&packed(&ITEMS[..count]), count)), ITEMS[..count]);
            for front in 1..=count {
                let mut rest = packed(&ITEMS[..count]);
                assert_eq!(split_to(&mut rest, count, front), packed(&ITEMS[..front]));
                assert_eq!(rest, packed(&ITEMS[front..count]));
            }
        }
        assert_eq!(packed(&ITEMS[1..2]), ITEMS[1]);
        assert_eq!(Vec::from_iter(items(&[], 3)), [b""; 3]);
    }

    #[test]
    fn only_the_exact_count_and_length_are_valid() {
        let bytes = packed(&ITEMS);
        assert_eq!([3, 4, 5].map(|count| is_valid(&bytes, count)), [false, true, false]);
        assert!((0..bytes.len()).all(|len| !is_valid(&bytes[..len], 4)));
        assert!(!is_valid(&[&[0, 0x80][..], &[0; MAX_BYTES + PREFIX]].concat(), 2));
    }

    #[test]
    fn a_run_ends_at_its_count_or_at_its_bytes() {
        for (len, count) in [(0, MAX_COUNT), (1022, 32), (1023, 31), (MAX_ITEM + 1, 0)] {
            let mut packer = Packer::default();
            while packer.has_room(&vec![7; len]) {
                packer.push(&vec![7; len]);
            }
            assert_eq!(packer.count(), count);
        }
    }
}
