//! The bytes of a *run*: consecutive commands that travel together, or their responses.
//!
//! The bytes of a run of one are its item. In a longer run, each item follows its length in two bytes, little-endian.
//! No bytes at all stand for any number of empty items. The holder of the bytes knows the count.
//!
//! Commands with consecutive numbers and one floor in a session may be *joined*. Their run then begins with 0xffff,
//! which is no item's length, and the envelope of the first command. Its items have no envelopes. Behind that mark,
//! these are the bytes that the log stores.

use bytes::{Buf, Bytes};

use super::envelope::{self, InSession};

/// The most items of a run.
pub(crate) const MAX_COUNT: usize = 256;
/// The most bytes of a run of several items. The leader can use none of them until all have arrived.
pub(crate) const MAX_BYTES: usize = 32 << 10;
/// A longer item travels alone, since copying it would cost more than its bookkeeping.
const MAX_ITEM: usize = 2 << 10;
/// Bytes of the length before each item.
pub(crate) const PREFIX: usize = size_of::<u16>();
const JOINED: [u8; PREFIX] = [0xff; PREFIX];
/// Bytes of the envelope that joined commands share.
const SHARED: usize = envelope::LEN + envelope::SESSION_LEN;

/// Builds the bytes of a run.
#[derive(Debug, Default)]
pub(crate) struct Packer {
    count: usize,
    bytes: Vec<u8>,
    /// The place of the first command, if they are joined.
    first: Option<InSession>,
}

impl Packer {
    /// A packer for about `count` items of `len` bytes. It joins them if the `first` one has a place in a session.
    pub(crate) fn new(first: Option<InSession>, count: usize, len: usize) -> Self {
        let mut bytes = Vec::with_capacity((PREFIX + SHARED + count.min(MAX_COUNT) * (PREFIX + len)).min(MAX_BYTES));
        if first.is_some() {
            bytes.extend_from_slice(&JOINED);
            envelope::seal(first, &mut bytes);
        }
        Self { count: 0, bytes, first }
    }

    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The place of the next command, if they are joined.
    #[inline]
    pub(crate) fn next_in_session(&self) -> Option<InSession> {
        self.first.map(|first| first.after(self.count as u64))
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

    pub(crate) fn finish(mut self) -> Bytes {
        if self.count != 1 {
            return self.bytes.into();
        }
        if self.first.is_some() {
            self.bytes.drain(PREFIX + SHARED..2 * PREFIX + SHARED);
        }
        let mut bytes = Bytes::from(self.bytes);
        bytes.advance(PREFIX);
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

/// As [`is_valid`], for joined commands.
pub(crate) fn is_valid_joined(bytes: &[u8], count: usize) -> bool {
    open_joined(bytes, count).is_some_and(|(_, items)| is_valid(items, count))
}

/// The shared envelope and the items of a run, if it is joined.
#[inline]
pub(crate) fn joined(bytes: &[u8], count: usize) -> Option<&[u8]> {
    if count > 1 { bytes.strip_prefix(&JOINED) } else { None }
}

#[inline]
fn open_joined(bytes: &[u8], count: usize) -> Option<(InSession, &[u8])> {
    let (first, items) = envelope::split(joined(bytes, count)?)?;
    Some((first?, items))
}

/// The items of a run, which lack their envelopes if it is [`joined`].
#[inline]
pub(crate) fn items(bytes: &[u8], count: usize) -> impl Iterator<Item = &[u8]> {
    let mut rest = open_joined(bytes, count).map_or(bytes, |(_, items)| items);
    (0..count).map(move |_| if count == 1 { rest } else { take_item(&mut rest).unwrap_or_default() })
}

/// The length that each item has in a run of one.
#[inline]
pub(crate) fn single_lens(bytes: &[u8], count: usize) -> impl Iterator<Item = usize> {
    let shared = if joined(bytes, count).is_some() { SHARED } else { 0 };
    items(bytes, count).map(move |item| shared + item.len())
}

/// Each item as a run of one.
pub(crate) fn singles(bytes: &Bytes, count: usize) -> impl Iterator<Item = Bytes> {
    let first = open_joined(bytes, count).map(|(first, _)| first);
    (0..).zip(items(bytes, count)).map(move |(nth, item)| match first {
        Some(first) => envelope::sealed(Some(first.after(nth)), item).into(),
        None => bytes.slice_ref(item),
    })
}

/// Removes the first `front` of `count` items, and returns them as a run. Joined commands are copied.
#[inline]
pub(crate) fn split_to(bytes: &mut Bytes, count: usize, front: usize) -> Bytes {
    if front == count || bytes.is_empty() {
        return std::mem::take(bytes);
    }

    let end = items(bytes, count).take(front).map(|item| PREFIX + item.len()).sum();
    if let Some((at, items)) = open_joined(bytes, count) {
        let first = rejoin(at, &items[..end], front);
        *bytes = rejoin(at.after(front as u64), &items[end..], count - front);
        return first;
    }

    let mut first = bytes.split_to(end);
    if front == 1 {
        first.advance(PREFIX);
    }
    if count - front == 1 {
        bytes.advance(PREFIX);
    }
    first
}

fn rejoin(first: InSession, items: &[u8], count: usize) -> Bytes {
    let mut packer = Packer::new(Some(first), 1, items.len());
    packer.bytes.extend_from_slice(items);
    Packer { count, ..packer }.finish()
}

#[cfg(test)]
mod tests {
    use super::*;

    const ITEMS: [&[u8]; 4] = [b"", b"one", b"\x01\x00two", b""];

    const AT: InSession = InSession { session: 3, seq: 70, floor: 60 };

    fn packed_from(first: Option<InSession>, items: &[&[u8]]) -> Bytes {
        let mut packer = Packer::new(first, 0, 0);
        items.iter().for_each(|item| packer.push(item));
        packer.finish()
    }

    fn packed(items: &[&[u8]]) -> Bytes {
        packed_from(None, items)
    }

    #[test]
    fn each_part_of_a_run_is_the_run_of_its_items() {
        for first in [None, Some(AT)] {
            let part = |from: usize, to: usize| packed_from(first.map(|at| at.after(from as u64)), &ITEMS[from..to]);
            for count in 1..=ITEMS.len() {
                let whole = part(0, count);
                assert!(singles(&whole, count).eq((0..count).map(|nth| part(nth, nth + 1))));
                assert!(single_lens(&whole, count).eq((0..count).map(|nth| part(nth, nth + 1).len())));
                for front in 1..count {
                    let mut rest = whole.clone();
                    assert_eq!(split_to(&mut rest, count, front), part(0, front));
                    assert_eq!(rest, part(front, count));
                }
            }
            assert_eq!(Vec::from_iter(items(&part(0, 4), 4)), ITEMS);
        }
        assert_eq!(packed(&ITEMS[1..2]), ITEMS[1]);
        assert_eq!(packed_from(Some(AT), &ITEMS[1..2]), envelope::sealed(Some(AT), ITEMS[1]));
        assert_eq!(Vec::from_iter(items(&[], 3)), [b""; 3]);
    }

    /// These bytes are on the wire.
    #[test]
    fn joined_commands_keep_their_encoding_and_are_valid_only_whole() {
        let bytes = packed_from(Some(AT), &[&b"a"[..], b"", b"bc"]);
        let words = [3_u64, 70, 60].map(u64::to_le_bytes).concat();
        assert_eq!(bytes, [&b"\xff\xff\x01\x01"[..], &words, b"\x01\0a\0\0\x02\0bc"].concat());

        assert_eq!([1, 2, 3, 4].map(|count| is_valid_joined(&bytes, count)), [false, false, true, false]);
        assert!((0..bytes.len()).all(|len| !is_valid_joined(&bytes[..len], 3)));
        assert!(!is_valid(&bytes, 3));
        assert!(!is_valid_joined(&[&bytes[..28], &[0, 0x80], &[0; 0x8002]].concat(), 2), "too long");
        assert!(!is_valid_joined(b"\xff\xff\x01\0\0\0\0\0", 2), "without a session");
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
