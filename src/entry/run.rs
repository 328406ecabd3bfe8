//! The frame of a *run*: consecutive commands with one term, one log time and one checksum. Each has its own index.
//!
//! ```text
//! size field
//! 2|26 the envelope of the first command. Each further one has the next number in that session, and the same floor.
//!  2+n for each command: its length, u16, and its bytes
//! ```
//!
//! The payload of a *packed* run is the length of that, u16, and one block of LZ4.
//!
//! A run is only a shorter way to write its entries. Any index may lie within one, and logs with the same entries may
//! divide them into frames differently. A reader that wants a part of a run gets a frame of its own from [`cut`].

use std::ops::RangeInclusive;

use bytes::Bytes;
use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};
use zerocopy::IntoBytes;

use super::{
    Chunks, EntryHeader, EntryRef, Envelope, FRAME_HEADER, FrameError, PACKED, RUN, frame_len, frames_in, verify_frame,
};
use crate::types::envelope::{self, InSession};
use crate::types::run::{self, PREFIX, is_short, push_item, take_item};
use crate::types::{EntryKind, LogId, LogIndex, Micros};

/// The most bytes of a run's payload, also when it is unpacked.
const MAX_BYTES: usize = u16::MAX as usize;
/// The most commands that a leader joins, so that a frame fits into one append.
const MAX_COUNT: u16 = 16_384;
/// Shorter runs are not packed. They shrink more on the wire, where they share a block with their neighbours.
const SHORTEST_PACKED: usize = 1 << 10;

/// The kind, log time and payload of an entry that has no frame yet.
type Unsealed<'a> = (EntryKind, Micros, &'a [u8]);

/// Makes the frames of a leader's new entries.
#[derive(Debug, Default)]
pub(crate) struct Sealer {
    /// The most bytes of a run's payload. With 0, each entry gets its own frame.
    max_run_bytes: usize,
    packs: bool,
    /// The payload of the open frame, once that has two commands.
    run: Vec<u8>,
    packed: Vec<u8>,
}

/// A frame that further commands may join.
struct Open<'a> {
    first: Unsealed<'a>,
    count: u16,
    /// The session of the first command, once there are two.
    session: Option<InSession>,
}

impl Sealer {
    /// Joins commands from now on, into payloads of at most this size, and compresses those if it `packs`.
    pub(crate) fn allow_runs(&mut self, max_bytes: usize, packs: bool) {
        self.max_run_bytes = max_bytes.min(MAX_BYTES);
        self.packs = packs;
    }

    /// Passes the header and the payload of each frame to `put`. The first entry is `id`.
    #[inline]
    pub(crate) fn seal<'a>(
        &mut self,
        mut id: LogId,
        mut entries: impl Iterator<Item = Unsealed<'a>>,
        mut put: impl FnMut(EntryHeader, &[u8]),
    ) {
        let Some(first) = entries.next() else { return };
        let mut open = Open { first, count: 1, session: None };
        entries.for_each(|next| {
            if !self.join(&mut open, next) {
                self.close(id, &open, &mut put);
                id.index += u64::from(open.count);
                open = Open { first: next, count: 1, session: None };
            }
        });
        self.close(id, &open, &mut put);
    }

    /// As [`seal`](Self::seal), for `count` [joined](run::joined) commands. Their bytes are a frame's payload as they
    /// are. Where that is not allowed, each command gets a frame of its own.
    pub(crate) fn seal_joined(
        &mut self,
        first: LogId,
        time_us: Micros,
        (bytes, count): (&Bytes, usize),
        mut put: impl FnMut(EntryHeader, &[u8]),
    ) {
        if let Some(payload) = run::joined(bytes, count).filter(|payload| payload.len() <= self.max_run_bytes) {
            return self.put_run(first, count as u16, time_us, payload, &mut put);
        }
        for (index, payload) in (first.index..).zip(run::singles(bytes, count)) {
            put(EntryHeader::seal(LogId::new(first.term, index), EntryKind::Command, time_us, &payload), &payload);
        }
    }

    /// Adds an entry to the open frame, if it continues that and fits.
    #[inline]
    fn join(&mut self, open: &mut Open<'_>, next: Unsealed<'_>) -> bool {
        let Some((session, command)) = short_command(next) else {
            return false;
        };
        let mut len = self.run.len();
        let mut first_command = None;
        if open.count == 1 {
            let Some((first_session, command)) = short_command(open.first) else {
                return false;
            };
            open.session = first_session;
            first_command = Some(command);
            len = PREFIX + open.first.2.len();
        }

        let continues = next.1 == open.first.1 && session == open.session.map(|at| at.after(open.count.into()));
        if !continues || open.count == MAX_COUNT || len + PREFIX + command.len() > self.max_run_bytes {
            return false;
        }

        if let Some(first_command) = first_command {
            self.run.clear();
            envelope::seal(open.session, &mut self.run);
            push_item(&mut self.run, first_command);
        }
        push_item(&mut self.run, command);
        open.count += 1;
        true
    }

    fn close(&mut self, id: LogId, open: &Open<'_>, put: &mut impl FnMut(EntryHeader, &[u8])) {
        let (kind, time_us, payload) = open.first;
        if open.count == 1 {
            return put(EntryHeader::seal(id, kind, time_us, payload), payload);
        }
        let run = std::mem::take(&mut self.run);
        self.put_run(id, open.count, time_us, &run, put);
        self.run = run;
    }

    fn put_run(
        &mut self,
        id: LogId,
        count: u16,
        time_us: Micros,
        run: &[u8],
        put: &mut impl FnMut(EntryHeader, &[u8]),
    ) {
        let (flags, payload) = self.pack(run).map_or((RUN, run), |packed| (PACKED, packed));
        put(EntryHeader::seal_run(id, (flags, count), time_us, payload), payload);
    }

    /// The packed payload of a run, if that saves at least an eighth.
    fn pack(&mut self, run: &[u8]) -> Option<&[u8]> {
        let plain = run.len();
        if !self.packs || plain < SHORTEST_PACKED {
            return None;
        }
        self.packed.resize(PREFIX + get_maximum_output_size(self.max_run_bytes), 0);
        self.packed[..PREFIX].copy_from_slice(&(plain as u16).to_le_bytes());
        let len = PREFIX + compress_into(run, &mut self.packed[PREFIX..]).ok()?;
        (len <= plain - plain / 8).then_some(&self.packed[..len])
    }
}

/// The session and the bytes of a command that may be part of a run.
#[inline]
fn short_command((kind, _, payload): Unsealed<'_>) -> Option<(Option<InSession>, &[u8])> {
    if kind == EntryKind::Command && is_short(payload) { envelope::split(payload) } else { None }
}

/// The commands of a run that were not read yet.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Commands<'a> {
    /// The entry of the next command.
    pub(crate) id: LogId,
    pub(crate) time_us: Micros,
    pub(crate) session: Option<InSession>,
    left: u16,
    items: &'a [u8],
}

impl<'a> Commands<'a> {
    #[inline]
    pub(super) fn open(header: &EntryHeader, payload: &'a [u8]) -> Result<Self, FrameError> {
        let (session, items) = envelope::split(payload).filter(|_| !header.is_packed()).ok_or(FrameError::Run)?;
        Ok(Self { id: header.id(), time_us: header.time_us(), session, left: header.count(), items })
    }

    #[inline]
    pub(crate) fn is_empty(&self) -> bool {
        self.left == 0
    }

    #[inline]
    pub(crate) fn take(&mut self) -> Result<EntryRef<'a>, FrameError> {
        self.left = self.left.checked_sub(1).ok_or(FrameError::Run)?;
        let payload = take_item(&mut self.items).ok_or(FrameError::Run)?;
        let envelope = Envelope::Apart(self.session);
        let entry = EntryRef { id: self.id, kind: EntryKind::Command, time_us: self.time_us, payload, envelope };

        self.id.index = self.id.index.saturating_add(1);
        self.session = self.session.map(|at| at.after(1));
        Ok(entry)
    }
}

/// Checks that a run has exactly the commands that its header counts. `source` begins with its whole frame. Those of a
/// packed run are checked when they are read.
///
/// Returns the length of the unpacked payload.
pub(super) fn check(header: &EntryHeader, mut source: Chunks<'_>) -> Result<usize, FrameError> {
    if header.count() == 0 || header.kind() != Ok(EntryKind::Command) {
        return Err(FrameError::Run);
    }
    let mut left = header.payload_len();
    let mut spend = |len: usize| {
        left = left.checked_sub(len).ok_or(FrameError::Run)?;
        Ok::<_, FrameError>(len)
    };

    source.skip(FRAME_HEADER);
    spend(PREFIX)?;
    let start = source.pair();
    if header.is_packed() {
        let plain = usize::from(u16::from_le_bytes(start));
        let fits = plain > header.payload_len() && plain > PREFIX * usize::from(header.count());
        return if fits { Ok(plain) } else { Err(FrameError::Run) };
    }

    source.skip(spend(envelope::rest_len(start).ok_or(FrameError::Run)?)?);
    for _ in 0..header.count() {
        spend(PREFIX)?;
        let len = u16::from_le_bytes(source.pair());
        source.skip(spend(len.into())?);
    }
    if left == 0 { Ok(header.payload_len()) } else { Err(FrameError::Run) }
}

/// The bytes of a frame once it is unpacked, which is what budgets count.
#[inline]
pub(crate) fn unpacked_len(header: &EntryHeader, payload: &[u8]) -> usize {
    match payload.first_chunk() {
        Some(plain) if header.is_packed() => frame_len(u16::from_le_bytes(*plain).into()),
        _ => header.frame_len(),
    }
}

/// Frames in the form that [`entries_in`](super::entries_in) reads: each packed run is replaced by a plain one, which
/// has no valid checksum. Without such a run, nothing is copied.
///
/// What does not unpack stays as it is, so that the reader meets the error at that entry.
pub(crate) fn unpack(frames: Bytes) -> Bytes {
    if !frames_in(&frames).flatten().any(|(header, _)| header.is_packed()) {
        return frames;
    }

    let len = frames_in(&frames).flatten().map(|(header, payload)| unpacked_len(header, payload)).sum();
    let mut plain = Vec::with_capacity(len);
    let mut at = 0;
    for (header, payload) in frames_in(&frames).flatten() {
        if !header.is_packed() {
            plain.extend_from_slice(&frames[at..at + header.frame_len()]);
        } else if unpack_run(header, payload, &mut plain).is_none() {
            break;
        }
        at += header.frame_len();
    }
    plain.extend_from_slice(&frames[at..]);
    plain.into()
}

/// As [`unpack`], in pieces that end with each packed run. A piece is still in the processor's cache when it is read.
pub(crate) fn unpack_in_pieces(mut frames: Bytes) -> impl Iterator<Item = Bytes> {
    std::iter::from_fn(move || {
        let mut len = 0;
        let has_packed = frames_in(&frames).flatten().any(|(header, _)| {
            len += header.frame_len();
            header.is_packed()
        });
        let piece = if has_packed { unpack(frames.split_to(len)) } else { std::mem::take(&mut frames) };
        (!piece.is_empty()).then_some(piece)
    })
}

/// Appends the plain frame of a packed run, or nothing if it does not unpack to its length.
fn unpack_run(header: &EntryHeader, payload: &[u8], out: &mut Vec<u8>) -> Option<()> {
    let (len, block) = payload.split_first_chunk()?;
    let len = u16::from_le_bytes(*len);
    let start = out.len();
    out.extend_from_slice(header.unpacked(len).as_bytes());
    out.resize(start + frame_len(len.into()), 0);

    let is_whole = decompress_into(block, &mut out[start + FRAME_HEADER..][..len.into()]).ok() == Some(len.into());
    if !is_whole {
        out.truncate(start);
    }
    is_whole.then_some(())
}

/// The frame of the entries `kept` of the run with which `frames` begins. The run is verified first, so that damaged
/// bytes never get a valid checksum. The result is not packed.
///
/// # Errors
/// If the frame is damaged, or is no run with all of those entries.
pub(crate) fn cut(frames: &[u8], kept: RangeInclusive<LogIndex>) -> Result<Bytes, FrameError> {
    let header = verify_frame(frames, MAX_BYTES)?;
    if !header.is_run() || kept.is_empty() || !header.covers(*kept.start()) || !header.covers(*kept.end()) {
        return Err(FrameError::Order);
    }

    let mut plain = Vec::new();
    let mut frame = &frames[..header.frame_len()];
    if header.is_packed() {
        unpack_run(&header, &frame[FRAME_HEADER..][..header.payload_len()], &mut plain).ok_or(FrameError::Run)?;
        frame = &plain;
    }
    let (header, payload) = frames_in(frame).next().ok_or(FrameError::Length)??;

    let mut first = Commands::open(header, payload)?;
    for _ in first.id.index..*kept.start() {
        first.take()?;
    }
    let mut behind = first;
    for _ in kept {
        behind.take()?;
    }

    let items = &first.items[..first.items.len() - behind.items.len()];
    let payload = envelope::sealed(first.session, items);
    let header = EntryHeader::seal_run(first.id, (RUN, first.left - behind.left), first.time_us, &payload);
    Ok(header.with_payload(&payload))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{EntryBatch, entries, entries_in};
    use crate::types::Entry;
    use crate::types::random::Random;

    const FIRST: LogId = LogId { term: 2, index: 5 };
    const PREV: LogId = LogId { term: 2, index: 4 };
    const AT: InSession = InSession { session: 3, seq: 70, floor: 60 };

    /// Entries from [`FIRST`] on, with commands of these sessions and lengths.
    fn commands(all: impl IntoIterator<Item = (Option<InSession>, usize)>) -> Vec<Entry> {
        let entry = |(index, (session, len)): (LogIndex, (_, usize))| {
            let mut payload = Vec::new();
            envelope::seal(session, &mut payload);
            payload.resize(payload.len() + len, index as u8);
            Entry { id: LogId::new(FIRST.term, index), kind: EntryKind::Command, time_us: 9, payload: payload.into() }
        };
        (FIRST.index..).zip(all).map(entry).collect()
    }

    fn in_session(count: u64) -> Vec<Entry> {
        commands((0..count).map(|nth| (Some(AT.after(nth)), nth as usize)))
    }

    fn sealed(all: &[Entry], max_bytes: usize) -> Bytes {
        sealed_with(all, max_bytes, false)
    }

    fn sealed_with(all: &[Entry], max_bytes: usize, packs: bool) -> Bytes {
        let mut sealer = Sealer::default();
        sealer.allow_runs(max_bytes, packs);
        let mut bytes = Vec::new();
        let unsealed = all.iter().map(|entry| (entry.kind, entry.time_us, &entry.payload[..]));
        sealer.seal(FIRST, unsealed, |header, payload| bytes.extend(header.with_payload(payload)));
        bytes.into()
    }

    fn read(frames: impl Into<Bytes>) -> Vec<Entry> {
        entries(frames.into()).collect::<Result<_, _>>().expect("valid")
    }

    /// The number of entries in each frame, after a check that they read back.
    fn counts(all: &[Entry], max_bytes: usize) -> Vec<u16> {
        let bytes = sealed(all, max_bytes);
        assert_eq!(read(bytes.clone()), all);
        frames_in(&bytes).map(|frame| frame.expect("valid").0.count()).collect()
    }

    /// These bytes are in logs.
    #[test]
    fn a_run_keeps_its_encoding() {
        let bytes = sealed(&commands([(None, 1), (None, 0), (None, 2)]), MAX_BYTES);
        assert_eq!(bytes[4..8], [11, 0, 3, 0], "the length and the count");
        assert_eq!(bytes[22..24], [1, 1], "the kind and the flags");
        assert_eq!(bytes[32..], [1, 0, 1, 0, 5, 0, 0, 2, 0, 7, 7, 0, 0, 0, 0, 0]);
        assert_eq!(bytes[..4], crc32fast::hash(&bytes[4..43]).to_le_bytes());
    }

    #[test]
    fn only_short_commands_that_continue_each_other_share_a_frame() {
        let others = [
            None,
            Some(AT.after(3)),
            Some(InSession { floor: 61, ..AT.after(2) }),
            Some(InSession { session: 4, ..AT.after(2) }),
        ];
        for other in others {
            let all = commands([(Some(AT), 1), (Some(AT.after(1)), 1), (other, 1)]);
            assert_eq!(counts(&all, MAX_BYTES), [2, 1], "{other:?}");
        }

        let mut all = commands([(None, 3); 9]);
        all[2].kind = EntryKind::System;
        all[5].payload = Bytes::from_static(b"\x02 of a newer release");
        all[8].time_us += 1;
        assert_eq!(counts(&all, MAX_BYTES), [2, 1, 2, 1, 2, 1]);
        assert_eq!(counts(&commands([(None, 1), (None, 3000), (None, 1)]), MAX_BYTES), [1, 1, 1]);
    }

    #[test]
    fn a_run_ends_at_its_limit() {
        let all = commands([(None, 8); 5]);
        assert_eq!([0, 31, 32].map(|limit| counts(&all, limit)), [vec![1; 5], vec![2, 2, 1], vec![3, 2]]);
        assert_eq!(counts(&commands(vec![(None, 0); 40_000]), usize::MAX), [16_384, 16_384, 7_232]);
    }

    #[test]
    fn joined_commands_get_the_frames_that_they_would_get_singly() {
        let all = in_session(60);
        let mut packer = run::Packer::new(Some(AT), 0, 0);
        all.iter().for_each(|entry| packer.push(envelope::split(&entry.payload).expect("an envelope").1));
        let joined = packer.finish();

        for (max_bytes, packs) in [(0, false), (MAX_BYTES, false), (MAX_BYTES, true)] {
            let mut sealer = Sealer::default();
            sealer.allow_runs(max_bytes, packs);
            let mut bytes: Vec<u8> = Vec::new();
            sealer.seal_joined(FIRST, 9, (&joined, 60), |header, payload| bytes.extend(header.with_payload(payload)));
            assert_eq!(bytes, sealed_with(&all, max_bytes, packs));
        }
    }

    #[test]
    fn each_part_of_a_run_has_the_same_entries() {
        let all = in_session(6);
        let bytes = sealed(&all, MAX_BYTES);
        for (from, first) in all.iter().enumerate() {
            for (to, last) in all.iter().enumerate().skip(from) {
                let part = cut(&bytes, first.id.index..=last.id.index).expect("within");
                verify_frame(&part, MAX_BYTES).expect("sealed");
                assert_eq!(read(part), all[from..=to]);
            }
        }
        assert!(cut(&bytes, 4..=6).is_err() && cut(&bytes, 6..=11).is_err());
    }

    #[test]
    fn a_suffix_begins_within_a_run_wherever_the_chunks_end() {
        let all = in_session(9);
        let bytes = sealed(&all, 50);
        assert_eq!(counts(&all, 50), [5, 3, 1]);
        for end in 1..bytes.len() {
            let batch = EntryBatch::verify(vec![bytes.slice(..end), bytes.slice(end..)], PREV, 9, 50).expect("valid");
            for skipped in 0..=9 {
                let rest = batch.clone().suffix(FIRST.index + skipped as u64).expect("whole");
                let bytes = rest.chunks().concat();
                assert_eq!((rest.len(), rest.count() as usize), (bytes.len(), 9 - skipped));
                assert_eq!(read(bytes), all[skipped..]);
            }
        }
        for count in [4, 6, 8, 10] {
            EntryBatch::verify(vec![bytes.clone()], PREV, count, 50).expect_err("the frames have 9 entries");
        }
    }

    #[test]
    fn a_flipped_bit_is_refused_and_never_sealed_again() {
        let bytes = sealed(&in_session(4), MAX_BYTES);
        for bit in 0..bytes.len() * 8 {
            let mut damaged = bytes.to_vec();
            damaged[bit / 8] ^= 1 << (bit % 8);
            cut(&damaged, 7..=8).expect_err("damaged");
            EntryBatch::verify(vec![damaged.into()], PREV, 4, MAX_BYTES).expect_err("damaged");
        }
    }

    #[test]
    fn wrong_lengths_are_refused_despite_a_valid_checksum() {
        let wrong: [(u16, &[u8]); 7] = [
            (0, &[1, 0]),
            (1, &[1]),
            (1, &[2, 0, 0, 0]),
            (1, &[1, 1, 0, 0]),
            (1, &[1, 0, 2, 0, 7]),
            (1, &[1, 0, 0, 0, 7]),
            (2, &[1, 0, 1, 0, 7, 0]),
        ];
        for (count, payload) in wrong {
            let frame = EntryHeader::seal_run(FIRST, (RUN, count), 0, payload).with_payload(payload);
            assert_eq!(verify_frame(&frame, MAX_BYTES).err(), Some(FrameError::Run), "{payload:?}");
            let batch = EntryBatch::verify(vec![frame], PREV, count.max(1).into(), MAX_BYTES);
            assert_eq!(batch.err(), Some(FrameError::Run), "{payload:?}");
        }
    }

    #[test]
    fn only_long_runs_that_shrink_are_packed() {
        let is_packed = |all: &[Entry]| {
            let bytes = sealed_with(all, MAX_BYTES, true);
            assert_eq!(read(bytes.clone()), all);
            verify_frame(&bytes, MAX_BYTES).expect("sealed").is_packed()
        };
        assert!(is_packed(&in_session(60)));
        assert!(!is_packed(&in_session(20)));

        let mut noise = commands([(None, 0); 4]);
        let mut random = Random::new(1);
        for entry in &mut noise {
            entry.payload = entry.payload.iter().copied().chain((0..500).map(|_| random.below(256) as u8)).collect();
        }
        assert!(!is_packed(&noise));
    }

    #[test]
    fn a_packed_run_is_cut_and_counted_as_the_plain_one() {
        let all = in_session(60);
        let plain = sealed(&all, MAX_BYTES);
        let packed = sealed_with(&all, MAX_BYTES, true);
        assert_eq!(packed[23], 2, "the flags");
        assert_eq!(packed[32..34], plain[4..6], "the plain length");
        assert_eq!(unpack(packed.clone())[4..], plain[4..]);
        assert_eq!(cut(&packed, 9..=50), cut(&plain, 9..=50));

        let batch = EntryBatch::verify(vec![packed.slice(..33), packed.slice(33..)], PREV, 60, 2000).expect("valid");
        assert_eq!((batch.len(), batch.unpacked_len()), (packed.len(), plain.len()));
        assert_eq!(read(batch.suffix(7).expect("whole").chunks().concat()), all[2..]);
        let refused = EntryBatch::verify(vec![packed], PREV, 60, 1000);
        assert_eq!(refused.err(), Some(FrameError::TooLarge { len: 1916, limit: 1000 }));
    }

    #[test]
    fn a_run_that_does_not_unpack_is_an_error_at_its_first_entry() {
        let good = sealed_with(&in_session(60), MAX_BYTES, true);
        let bad = [9, 0, 0xff, 0xff];
        let bad = EntryHeader::seal_run(LogId::new(2, 65), (PACKED, 2), 9, &bad).with_payload(&bad);
        assert_eq!(cut(&bad, 66..=66), Err(FrameError::Run));

        let frames = unpack([&good[..], &bad].concat().into());
        let found = Vec::from_iter(entries_in(&frames).map(|entry| entry.map(|entry| entry.id.index)));
        assert_eq!(found[59..], [Ok(64), Err(FrameError::Run)]);

        let plain = sealed(&in_session(2), MAX_BYTES);
        let pieces = unpack_in_pieces([&plain[..], &good, &bad, &plain].concat().into());
        let expected = [unpack([&plain[..], &good].concat().into()), bad.clone(), plain];
        assert_eq!(Vec::from_iter(pieces), expected);

        let batch = EntryBatch::verify(vec![good, bad], PREV, 62, MAX_BYTES).expect("the checksums are right");
        assert_eq!(batch.suffix(66).err(), Some(FrameError::Run));
    }
}
