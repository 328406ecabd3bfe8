//! The entry frame: the same bytes on the wire and on disk.
//!
//! ```text
//! off size field
//!   0    4 crc-32 over [4 .. 32 + len)
//!   4    4 len of the payload
//!   8    8 index
//!  16    6 term
//!  22    1 kind
//!  23    1 flags: 1 = a run, 2 = a packed run
//!  24    8 log time, microseconds
//!  32  len payload, then zeros up to a multiple of 8
//! ```
//! Integers are little-endian. Only the leader computes the checksum. Every other node verifies it and
//! stores the same bytes, so damaged bytes never get a valid checksum.
//!
//! From feature level 5 on, a frame may hold a *run* of commands, which `run` describes. Its `len` has only two bytes,
//! and the next two count its entries. The index is that of the first.

mod run;

use std::borrow::Cow;

use bytes::{BufMut, Bytes, BytesMut};
use zerocopy::byteorder::little_endian::{U32, U64};
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

pub(crate) use self::run::{Commands, Sealer, cut, unpack, unpack_in_pieces, unpacked_len};
use crate::types::envelope::{self, InSession};
use crate::types::{Entry, EntryKind, LogId, LogIndex, MAX_TERM, Micros, Term};

/// Bytes of a frame before its payload.
pub const FRAME_HEADER: usize = 32;

/// Bytes of the checksum, with which a frame begins.
const CRC: usize = 4;

/// The flags of a frame that holds a run.
const RUN: u8 = 1;
/// The flags of a frame that holds a compressed run.
const PACKED: u8 = 2;

/// Payloads of up to this many bytes are checksummed together with their header.
const SHORT: usize = 128;

/// The fixed part of an entry frame.
#[derive(Clone, Copy, Debug, FromBytes, IntoBytes, Immutable, KnownLayout, Unaligned)]
#[repr(C)]
pub struct EntryHeader {
    crc: U32,
    len: U32,
    index: U64,
    term: [u8; 6],
    kind: u8,
    flags: u8,
    time_us: U64,
}

const _: () = assert!(size_of::<EntryHeader>() == FRAME_HEADER);

/// Bytes of the whole frame of an entry with `payload_len` bytes of payload.
pub const fn frame_len(payload_len: usize) -> usize {
    FRAME_HEADER + payload_len.next_multiple_of(8)
}

/// Why bytes are not valid entry frames.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum FrameError {
    /// The payload is longer than allowed.
    #[error("an entry of {len} bytes is over the limit of {limit}")]
    TooLarge {
        /// Length in the header.
        len: usize,
        /// The limit.
        limit: usize,
    },
    /// The bytes end within a frame, or do not end with the last one.
    #[error("the frame's length does not match the bytes")]
    Length,
    /// The checksum does not match.
    #[error("the checksum of entry {index} does not match")]
    Checksum {
        /// Index in the damaged header.
        index: LogIndex,
    },
    /// Padding or flags are not zero.
    #[error("reserved bytes are not zero")]
    Reserved,
    /// A kind that this version does not know.
    #[error("unknown entry kind {0}: written by a newer version")]
    UnknownKind(u8),
    /// The commands of a run do not fit its header.
    #[error("the commands of a run do not fit its header")]
    Run,
    /// Index, term or time do not continue the entry before.
    #[error("the entry does not continue the one before it")]
    Order,
}

/// The field `len` of a run.
fn run_len(count: u16, payload_len: u16) -> u32 {
    (u32::from(count) << 16) | u32::from(payload_len)
}

impl EntryHeader {
    /// The header of an entry, checksum included.
    #[inline]
    pub fn seal(id: LogId, kind: EntryKind, time_us: Micros, payload: &[u8]) -> Self {
        Self::seal_with(id, kind, time_us, (0, payload.len() as u32), payload)
    }

    /// The header of a run of `count` commands from `first` on.
    fn seal_run(first: LogId, (flags, count): (u8, u16), time_us: Micros, payload: &[u8]) -> Self {
        let len = u16::try_from(payload.len()).expect("a run is short");
        Self::seal_with(first, EntryKind::Command, time_us, (flags, run_len(count, len)), payload)
    }

    /// The header of a packed run once its payload is unpacked to `len` bytes. The checksum does not fit that.
    fn unpacked(&self, len: u16) -> Self {
        Self { len: U32::new(run_len(self.count(), len)), flags: RUN, ..*self }
    }

    #[inline]
    fn seal_with(id: LogId, kind: EntryKind, time_us: Micros, (flags, len): (u8, u32), payload: &[u8]) -> Self {
        debug_assert!(id.term <= MAX_TERM);
        let mut term = [0; 6];
        term.copy_from_slice(&id.term.to_le_bytes()[..6]);
        let mut header = Self {
            crc: U32::ZERO,
            len: U32::new(len),
            index: U64::new(id.index),
            term,
            kind: kind as u8,
            flags,
            time_us: U64::new(time_us),
        };
        header.crc = U32::new(header.crc_with(payload));
        header
    }

    /// The checksum over all of this header but the checksum itself, and the payload.
    #[inline]
    fn crc_with(&self, payload: &[u8]) -> u32 {
        let head = &self.as_bytes()[CRC..];
        if payload.len() > SHORT {
            let mut crc = crc32fast::Hasher::new();
            crc.update(head);
            crc.update(payload);
            return crc.finalize();
        }
        // One call for both, since the cost of a call dominates for small commands.
        let mut bytes = [0; FRAME_HEADER - CRC + SHORT];
        let (of_head, rest) = bytes.split_at_mut(head.len());
        of_head.copy_from_slice(head);
        rest[..payload.len()].copy_from_slice(payload);
        crc32fast::hash(&bytes[..head.len() + payload.len()])
    }

    /// The whole frame.
    pub(crate) fn with_payload(&self, payload: &[u8]) -> Bytes {
        let mut bytes = BytesMut::zeroed(self.frame_len());
        bytes[..FRAME_HEADER].copy_from_slice(self.as_bytes());
        bytes[FRAME_HEADER..FRAME_HEADER + payload.len()].copy_from_slice(payload);
        bytes.freeze()
    }

    /// Position of the first entry.
    #[inline]
    pub fn id(&self) -> LogId {
        let [a, b, c, d, e, f] = self.term;
        LogId::new(Term::from_le_bytes([a, b, c, d, e, f, 0, 0]), self.index.get())
    }

    #[inline]
    pub(crate) fn is_run(&self) -> bool {
        matches!(self.flags, RUN | PACKED)
    }

    #[inline]
    pub(crate) fn is_packed(&self) -> bool {
        self.flags == PACKED
    }

    /// The number of entries in the frame.
    #[inline]
    pub(crate) fn count(&self) -> u16 {
        if self.is_run() { (self.len.get() >> 16) as u16 } else { 1 }
    }

    /// The index behind the last entry.
    #[inline]
    pub(crate) fn end(&self) -> LogIndex {
        self.index.get().saturating_add(self.count().into())
    }

    pub(crate) fn covers(&self, index: LogIndex) -> bool {
        (self.index.get()..self.end()).contains(&index)
    }

    /// Payload bytes.
    #[inline]
    pub fn payload_len(&self) -> usize {
        let len = self.len.get();
        if self.is_run() { usize::from(len as u16) } else { len as usize }
    }

    /// Bytes of the whole frame.
    #[inline]
    pub fn frame_len(&self) -> usize {
        frame_len(self.payload_len())
    }

    /// The stored checksum; batches are checksummed over these.
    pub fn crc(&self) -> u32 {
        self.crc.get()
    }

    /// Log time.
    pub fn time_us(&self) -> Micros {
        self.time_us.get()
    }

    /// The kind, or the unknown number.
    pub fn kind(&self) -> Result<EntryKind, FrameError> {
        EntryKind::from_u8(self.kind).ok_or(FrameError::UnknownKind(self.kind))
    }

    fn checked(&self, limit: usize) -> Result<(), FrameError> {
        let len = self.payload_len();
        if len > limit {
            return Err(FrameError::TooLarge { len, limit });
        }
        Ok(())
    }
}

/// Verifies the first frame of `bytes` and returns its header; the frame takes
/// [`EntryHeader::frame_len`] bytes.
///
/// # Errors
/// Any [`FrameError`] but `Order`, which takes the previous entry to detect.
pub fn verify_frame(bytes: &[u8], limit: usize) -> Result<EntryHeader, FrameError> {
    let (header, rest) = EntryHeader::read_from_prefix(bytes).map_err(|_| FrameError::Length)?;
    header.checked(limit)?;
    let len = header.payload_len();
    let padded = len.next_multiple_of(8);
    if rest.len() < padded {
        return Err(FrameError::Length);
    }
    if crc32fast::hash(&bytes[CRC..FRAME_HEADER + len]) != header.crc() {
        return Err(FrameError::Checksum { index: header.index.get() });
    }
    if rest[len..padded].iter().any(|&byte| byte != 0) || header.flags > PACKED {
        return Err(FrameError::Reserved);
    }
    header.kind()?;
    if header.is_run() {
        run::check(&header, Chunks { current: bytes, later: &[] })?;
    }
    Ok(header)
}

/// An entry within the bytes of its frame.
#[derive(Clone, Copy, Debug)]
pub(crate) struct EntryRef<'a> {
    pub(crate) id: LogId,
    pub(crate) kind: EntryKind,
    pub(crate) time_us: Micros,
    pub(crate) payload: &'a [u8],
    pub(crate) envelope: Envelope,
}

/// Where the envelope of a command is.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Envelope {
    InPayload,
    /// The command is part of a run. It has this session, and its payload has no envelope.
    Apart(Option<InSession>),
}

impl<'a> EntryRef<'a> {
    /// The payload that the entry has in a frame of its own.
    pub(crate) fn whole_payload(&self) -> Cow<'a, [u8]> {
        match self.envelope {
            Envelope::InPayload => Cow::Borrowed(self.payload),
            Envelope::Apart(session) => Cow::Owned(envelope::sealed(session, self.payload)),
        }
    }
}

impl<'a> From<&'a Entry> for EntryRef<'a> {
    fn from(entry: &'a Entry) -> Self {
        Self {
            id: entry.id,
            kind: entry.kind,
            time_us: entry.time_us,
            payload: &entry.payload,
            envelope: Envelope::InPayload,
        }
    }
}

/// The header and the payload of each frame. The frames were verified when they were written or received, so only
/// their structure is checked again.
pub(crate) fn frames_in(frames: &[u8]) -> impl Iterator<Item = Result<(&EntryHeader, &[u8]), FrameError>> {
    let mut rest = frames;
    std::iter::from_fn(move || (!rest.is_empty()).then(|| split_frame(&mut rest)))
}

/// The entries of such frames, which must be [unpacked](unpack).
#[inline]
pub(crate) fn entries_in(frames: &[u8]) -> Entries<'_> {
    Entries { rest: frames, run: Commands::default() }
}

/// See [`entries_in`]. It ends after an error.
#[derive(Debug, Default)]
pub(crate) struct Entries<'a> {
    /// The frames that were not begun.
    rest: &'a [u8],
    /// What is left of the frame of the last entry.
    pub(crate) run: Commands<'a>,
}

impl<'a> Iterator for Entries<'a> {
    type Item = Result<EntryRef<'a>, FrameError>;

    #[inline]
    fn next(&mut self) -> Option<Self::Item> {
        if self.run.is_empty() && self.rest.is_empty() {
            return None;
        }
        let next = next_entry(&mut self.rest, &mut self.run);
        if next.is_err() {
            *self = Self::default();
        }
        Some(next)
    }
}

/// The entries of verified frames. An entry with a frame of its own shares its bytes.
pub fn entries(mut frames: Bytes) -> impl Iterator<Item = Result<Entry, FrameError>> {
    let each_frame = std::iter::from_fn(move || {
        let len = frames_in(&frames).next()?.map_or(frames.len(), |(header, _)| header.frame_len());
        Some(unpack(frames.split_to(len)))
    });
    each_frame.flat_map(|frame| {
        let owned = |entry: EntryRef<'_>| {
            let payload = match entry.whole_payload() {
                Cow::Borrowed(payload) => frame.slice_ref(payload),
                Cow::Owned(payload) => payload.into(),
            };
            Entry { id: entry.id, kind: entry.kind, time_us: entry.time_us, payload }
        };
        entries_in(&frame).map(|entry| entry.map(owned)).collect::<Vec<_>>()
    })
}

/// Takes the first frame off `rest`, or all bytes if there is none.
#[inline]
fn split_frame<'a>(rest: &mut &'a [u8]) -> Result<(&'a EntryHeader, &'a [u8]), FrameError> {
    let frames = std::mem::take(rest);
    let (header, body) = EntryHeader::ref_from_prefix(frames).map_err(|_| FrameError::Length)?;
    let payload = body.get(..header.payload_len()).ok_or(FrameError::Length)?;
    *rest = frames.get(header.frame_len()..).ok_or(FrameError::Length)?;
    Ok((header, payload))
}

#[inline]
fn next_entry<'a>(rest: &mut &'a [u8], run: &mut Commands<'a>) -> Result<EntryRef<'a>, FrameError> {
    if run.is_empty() {
        let (header, payload) = split_frame(rest)?;
        if !header.is_run() {
            let envelope = Envelope::InPayload;
            return Ok(EntryRef {
                id: header.id(),
                kind: header.kind()?,
                time_us: header.time_us(),
                payload,
                envelope,
            });
        }
        *run = Commands::open(header, payload)?;
    }
    run.take()
}

/// Builds the frame of one entry. The log builds its frames in place instead.
pub fn frame(id: LogId, kind: EntryKind, time_us: Micros, payload: &[u8]) -> Bytes {
    EntryHeader::seal(id, kind, time_us, payload).with_payload(payload)
}

/// Verified entries in the chunks that the network delivered, which may end anywhere, with the positions,
/// terms and configurations that the core needs.
#[derive(Clone, Debug, Default)]
pub struct EntryBatch {
    chunks: Vec<Bytes>,
    bytes: usize,
    /// The bytes that unpacking would add.
    growth: usize,
    first: LogIndex,
    count: u32,
    terms: Vec<LogId>,
    last_time_us: Micros,
    configurations: Vec<Entry>,
}

impl EntryBatch {
    /// Verifies that `chunks` hold exactly `count` entries that follow `prev`.
    ///
    /// # Errors
    /// The first [`FrameError`] found.
    pub fn verify(chunks: Vec<Bytes>, prev: LogId, count: u32, max_entry: usize) -> Result<Self, FrameError> {
        let bytes = chunks.iter().map(Bytes::len).sum();
        // No index of the batch or after it overflows.
        let after = prev.index.checked_add(u64::from(count) + 1);
        let mut batch =
            Self { bytes, first: after.ok_or(FrameError::Order)? - u64::from(count), count, ..Self::default() };

        let mut source = Chunks::new(&chunks);
        let mut last = prev;
        let mut left = bytes;
        while last.index < batch.last_index() {
            let (header, payload) = source.frame(&mut left, &mut batch.growth, max_entry)?;
            let id = header.id();
            let in_order = id.index == last.index + 1 && id.term >= last.term && header.time_us() >= batch.last_time_us;
            if !in_order {
                return Err(FrameError::Order);
            }
            batch.note(&header, payload)?;
            last = LogId::new(id.term, header.end() - 1);
        }

        if left != 0 || last.index != batch.last_index() {
            return Err(FrameError::Length);
        }
        batch.chunks = chunks;
        Ok(batch)
    }

    fn note(&mut self, header: &EntryHeader, payload: Option<Bytes>) -> Result<(), FrameError> {
        let id = header.id();
        if self.terms.last().is_none_or(|run| run.term != id.term) {
            self.terms.push(id);
        }
        self.last_time_us = header.time_us();
        if let Some(payload) = payload {
            let kind = header.kind()?;
            let time_us = header.time_us();
            self.configurations.push(Entry { id, kind, time_us, payload });
        }
        Ok(())
    }

    /// The batch without the entries below `from`, which must be within it or one past its end.
    ///
    /// # Errors
    /// If `from` lies within a packed run that does not unpack.
    pub fn suffix(mut self, from: LogIndex) -> Result<Self, FrameError> {
        let skip = from.saturating_sub(self.first).min(u64::from(self.count)) as u32;
        if skip == 0 {
            return Ok(self);
        }

        let first = self.first + u64::from(skip);
        let mut source = Chunks::new(&self.chunks);
        let mut dropped = 0;
        let mut next = self.first;
        let mut rest_of_run = None;
        while next < first {
            let header = source.header();
            next = header.end();
            if next > first {
                let run = source.copy(header.frame_len());
                rest_of_run = Some(cut(&run, first..=next - 1)?);
            }
            source.skip(header.frame_len());
            dropped += header.frame_len();
        }

        self.bytes -= dropped;
        drop_front(&mut self.chunks, dropped);
        if let Some(rest) = rest_of_run {
            self.bytes += rest.len();
            self.chunks.insert(0, rest);
        }
        self.first = first;
        self.count -= skip;

        let running = self.terms.iter().rposition(|run| run.index <= first);
        if let Some(running) = running {
            self.terms.drain(..running);
            self.terms[0].index = first;
        }
        self.configurations.retain(|entry| entry.id.index >= first);
        Ok(self)
    }

    /// The chunks, in order. Together they are whole frames.
    pub fn chunks(&self) -> &[Bytes] {
        &self.chunks
    }

    /// Bytes of all frames.
    pub fn len(&self) -> usize {
        self.bytes
    }

    /// Bytes of all frames if they were unpacked. No [`suffix`](Self::suffix) is longer.
    pub(crate) fn unpacked_len(&self) -> usize {
        self.bytes + self.growth
    }

    /// Whether it has no entry.
    pub fn is_empty(&self) -> bool {
        self.count == 0
    }

    /// Index of the first entry.
    pub fn first(&self) -> LogIndex {
        self.first
    }

    /// Number of entries.
    pub fn count(&self) -> u32 {
        self.count
    }

    /// Index of the last entry; `first - 1` when empty.
    pub fn last_index(&self) -> LogIndex {
        self.first + u64::from(self.count) - 1
    }

    /// For each run of equal terms, its term and first index.
    pub fn terms(&self) -> &[LogId] {
        &self.terms
    }

    /// Log time of the last entry.
    pub fn last_time_us(&self) -> Micros {
        self.last_time_us
    }

    /// The entries of kind [`EntryKind::Configuration`] among them.
    pub fn configurations(&self) -> &[Entry] {
        &self.configurations
    }
}

fn drop_front(chunks: &mut Vec<Bytes>, mut cut: usize) {
    let whole = chunks.iter().take_while(|chunk| {
        let fits = chunk.len() <= cut;
        if fits {
            cut -= chunk.len();
        }
        fits
    });
    let whole = whole.count();
    chunks.drain(..whole);
    if cut > 0 {
        chunks[0] = chunks[0].slice(cut..);
    }
}

/// Reads frames from chunks that may end anywhere. Callers have checked that the bytes are there.
#[derive(Clone)]
pub(crate) struct Chunks<'a> {
    /// What is left of the chunk that is being read.
    current: &'a [u8],
    later: &'a [Bytes],
}

impl<'a> Chunks<'a> {
    pub(crate) fn new(chunks: &'a [Bytes]) -> Self {
        Self { current: &[], later: chunks }
    }

    /// Calls `each` for the pieces of the next `len` bytes.
    #[inline]
    pub(crate) fn take(&mut self, mut len: usize, mut each: impl FnMut(&[u8])) {
        while len > self.current.len() {
            each(self.current);
            len -= self.current.len();
            self.current = self.later.split_off_first().expect("the caller has checked the length");
        }
        let (piece, rest) = self.current.split_at(len);
        each(piece);
        self.current = rest;
    }

    #[inline]
    fn skip(&mut self, len: usize) {
        self.take(len, |_| ());
    }

    /// Takes the next two bytes.
    #[inline]
    fn pair(&mut self) -> [u8; 2] {
        if let Some((pair, rest)) = self.current.split_first_chunk() {
            self.current = rest;
            return *pair;
        }
        let mut pair = [0; 2];
        let mut unfilled = &mut pair[..];
        self.take(2, |piece| unfilled.put_slice(piece));
        pair
    }

    /// The header of the next frame. It is not taken, so that a frame within one chunk is one piece.
    #[inline]
    pub(crate) fn header(&self) -> EntryHeader {
        EntryHeader::read_from_prefix(self.current).map_or_else(|_| self.split_header(), |(header, _)| header)
    }

    fn split_header(&self) -> EntryHeader {
        let mut bytes = [0; FRAME_HEADER];
        let mut unfilled = &mut bytes[..];
        self.clone().take(FRAME_HEADER, |piece| unfilled.put_slice(piece));
        zerocopy::transmute!(bytes)
    }

    /// Reads and verifies one frame. The payload is returned only if it is a configuration.
    #[inline]
    fn frame(
        &mut self,
        left: &mut usize,
        growth: &mut usize,
        limit: usize,
    ) -> Result<(EntryHeader, Option<Bytes>), FrameError> {
        if *left < FRAME_HEADER {
            return Err(FrameError::Length);
        }
        let header = self.header();
        header.checked(limit)?;
        *left = left.checked_sub(header.frame_len()).ok_or(FrameError::Length)?;

        let len = header.payload_len();
        let payload = (header.kind == EntryKind::Configuration as u8)
            .then(|| self.copy(FRAME_HEADER + len).slice(FRAME_HEADER..));
        let whole = self.clone();
        let mut crc = crc32fast::Hasher::new();
        self.skip(CRC);
        self.take(FRAME_HEADER - CRC + len, |piece| crc.update(piece));
        if crc.finalize() != header.crc() {
            return Err(FrameError::Checksum { index: header.index.get() });
        }

        let mut clean = header.flags <= PACKED;
        self.take(len.next_multiple_of(8) - len, |piece| {
            clean &= piece.iter().all(|&byte| byte == 0);
        });
        if !clean {
            return Err(FrameError::Reserved);
        }

        header.kind()?;
        if header.is_run() {
            let len = run::check(&header, whole)?;
            if len > limit {
                return Err(FrameError::TooLarge { len, limit });
            }
            *growth += frame_len(len) - header.frame_len();
        }
        Ok((header, payload))
    }

    /// The next `len` bytes, which are not taken.
    fn copy(&self, len: usize) -> Bytes {
        let mut bytes = BytesMut::with_capacity(len);
        self.clone().take(len, |piece| bytes.extend_from_slice(piece));
        bytes.freeze()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LIMIT: usize = 1 << 20;

    fn sample() -> Bytes {
        let mut all = BytesMut::new();
        let payloads: [&[u8]; 4] = [b"", b"abc", b"configuration", b"12345678"];
        for (nth, payload) in payloads.into_iter().enumerate() {
            let id = LogId::new(2 + nth as u64 / 2, 5 + nth as u64);
            let kind = [EntryKind::Noop, EntryKind::Command, EntryKind::Configuration][nth % 3];
            all.extend_from_slice(&frame(id, kind, 100 + nth as u64, payload));
        }
        all.freeze()
    }

    fn verify(chunks: Vec<Bytes>) -> Result<EntryBatch, FrameError> {
        EntryBatch::verify(chunks, LogId::new(1, 4), 4, LIMIT)
    }

    #[test]
    fn an_entry_of_an_unknown_kind_is_refused_not_skipped() {
        let id = LogId::new(3, 7);
        for kind in (0..=u8::MAX).filter(|kind| EntryKind::from_u8(*kind).is_none()) {
            let mut bytes = frame(id, EntryKind::Command, 9, b"from a newer release").to_vec();
            bytes[22] = kind;
            let crc = crc32fast::hash(&bytes[4..FRAME_HEADER + 20]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            let unknown = FrameError::UnknownKind(kind);
            assert_eq!(verify_frame(&bytes, bytes.len()).err(), Some(unknown));
            let chunk = vec![Bytes::from(bytes.clone())];
            let batch = EntryBatch::verify(chunk, LogId::new(3, 6), 1, 100);
            assert_eq!(batch.err(), Some(unknown));
            let mut read = entries(Bytes::from(bytes));
            assert_eq!(read.next(), Some(Err(unknown)));
        }
    }

    #[test]
    fn a_batch_is_the_same_wherever_its_chunks_are_cut() {
        let all = sample();
        let whole = verify(vec![all.clone()]).expect("valid");
        assert_eq!(whole.terms(), [LogId::new(2, 5), LogId::new(3, 7)]);
        assert_eq!(whole.configurations()[0].payload, "configuration");

        for cut in 1..all.len() {
            let parts = verify(vec![all.slice(..cut), all.slice(cut..)]).expect("valid");
            assert_eq!(parts.terms(), whole.terms());
            assert_eq!(parts.configurations(), whole.configurations());
            for from in 5..=9 {
                let tail = parts.clone().suffix(from).expect("no runs");
                let bytes: Vec<u8> = tail.chunks().concat();
                let skip = all.len() - bytes.len();
                assert_eq!(bytes, all[skip..]);
                assert_eq!((tail.first(), tail.count()), (from, (9 - from) as u32));
                if from < 9 {
                    let term = if from < 7 { 2 } else { 3 };
                    assert_eq!(tail.terms()[0], LogId::new(term, from));
                }
            }
        }
    }

    #[test]
    fn every_flipped_bit_is_refused() {
        let all = sample();
        for bit in 0..all.len() * 8 {
            let mut bytes = all.to_vec();
            bytes[bit / 8] ^= 1 << (bit % 8);
            verify(vec![bytes.into()]).expect_err("damaged");
        }
    }

    #[test]
    fn order_and_length_are_checked() {
        let all = sample();
        let wrong_prev = EntryBatch::verify(vec![all.clone()], LogId::new(1, 3), 4, LIMIT);
        assert_eq!(wrong_prev.unwrap_err(), FrameError::Order);
        let later_prev = EntryBatch::verify(vec![all.clone()], LogId::new(3, 4), 4, LIMIT);
        assert_eq!(later_prev.unwrap_err(), FrameError::Order);
        let short = EntryBatch::verify(vec![all.clone()], LogId::new(1, 4), 3, LIMIT);
        assert_eq!(short.unwrap_err(), FrameError::Length);

        for cut in 0..all.len() {
            verify(vec![all.slice(..cut)]).expect_err("cut off");
        }

        let beyond = EntryBatch::verify(Vec::new(), LogId::new(1, u64::MAX), 0, LIMIT);
        assert_eq!(beyond.unwrap_err(), FrameError::Order);
        let wrapped = [u64::MAX, 0].map(|index| {
            let id = LogId::new(1, index);
            frame(id, EntryKind::Noop, 0, b"")
        });
        let wrapped = EntryBatch::verify(wrapped.into(), LogId::new(1, u64::MAX - 1), 2, LIMIT);
        assert_eq!(wrapped.unwrap_err(), FrameError::Order);

        let limited = EntryBatch::verify(vec![all], LogId::new(1, 4), 4, 8);
        assert_eq!(limited.unwrap_err(), FrameError::TooLarge { len: 13, limit: 8 });
    }

    #[test]
    fn a_run_gives_its_entries_back() {
        let read: Vec<Entry> = entries(sample()).collect::<Result<_, _>>().expect("valid");
        assert_eq!(read.len(), 4);
        assert_eq!(read[1].payload, "abc");
        assert_eq!(read[3].id, LogId::new(3, 8));
        let header = verify_frame(&sample(), LIMIT).expect("valid");
        assert_eq!(header.frame_len(), 32);
    }
}
