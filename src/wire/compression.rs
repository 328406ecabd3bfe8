//! Compressed bodies: a sequence of blocks, each of which holds LZ4 or its bytes as they are.

use std::collections::{BTreeMap, VecDeque};

use bytes::{Bytes, BytesMut};
use lz4_flex::block::{compress_into, decompress_into, get_maximum_output_size};
use zerocopy::byteorder::little_endian::U32;
use zerocopy::{FromBytes, Immutable, IntoBytes, KnownLayout, Unaligned};

use super::Malformed;
use super::chunks::Chunks;
use super::header::part;
use crate::config::limits::{MAX_INFLIGHT, MAX_SNAPSHOT_CHUNK};
use crate::core::{AppendEntries, Message, SnapshotChunk};
use crate::entry::EntryHeader;
use crate::types::{LogIndex, Term};

/// Shorter bodies are sent as they are, since compression would save no packet.
const SHORTEST: usize = 256;
/// A block of entries ends at this length. LZ4 looks no further back.
const BLOCK: usize = 64 << 10;
/// The most blocks that are kept for other peers.
const KEPT_BLOCKS: usize = 4096;

part!(BlockPart, 8 {
    plain_len: U32,
    stored_len: U32,
});

/// Compresses the bodies that a node sends.
///
/// Followers get the same entries, but in appends that begin and end at different places. So the newest blocks are kept
/// by their first index, and the append for a second follower is put together from them.
#[derive(Debug, Default)]
pub(crate) struct Compressor {
    /// Within its term, a leader never replaces an entry.
    term: Term,
    blocks: BTreeMap<LogIndex, Block>,
    kept_bytes: usize,
    /// The newest chunks of snapshots, for a second transfer at the same time.
    chunks: VecDeque<(SnapshotChunk, Option<Bytes>)>,
    scratch: Vec<u8>,
}

/// The frames of a block.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Span {
    entries: u64,
    len: usize,
    /// All of them are packed runs, which are not compressed again. Otherwise none is.
    is_packed: bool,
}

#[derive(Clone, Debug)]
struct Block {
    span: Span,
    /// The block's lengths and its LZ4 data, or only its lengths if it does not shrink.
    encoded: Bytes,
}

impl Block {
    fn write(&self, plain: &[Bytes], out: &mut Vec<Bytes>) {
        out.push(self.encoded.clone());
        if self.encoded.len() == size_of::<BlockPart>() {
            out.extend_from_slice(plain);
        }
    }
}

fn length(pieces: &[Bytes]) -> usize {
    pieces.iter().map(Bytes::len).sum()
}

impl Compressor {
    /// The compressed body of a message, if that is shorter.
    pub(crate) fn message(&mut self, message: &Message, body: &[Bytes]) -> Option<Vec<Bytes>> {
        match message {
            Message::Append(append) if length(body) >= SHORTEST => self.entries(append, body),
            Message::SnapshotChunk(chunk) => self.chunk(chunk, body).map(|block| vec![block]),
            _ => None,
        }
    }

    /// A body as one block, if that is shorter.
    pub(crate) fn whole(&mut self, body: &[Bytes]) -> Option<Bytes> {
        let encoded = (length(body) >= SHORTEST).then(|| self.encode(body))?;
        (encoded.len() > size_of::<BlockPart>()).then_some(encoded)
    }

    fn chunk(&mut self, chunk: &SnapshotChunk, body: &[Bytes]) -> Option<Bytes> {
        if let Some((_, block)) = self.chunks.iter().find(|(kept, _)| kept == chunk) {
            return block.clone();
        }
        let block = self.whole(body);
        self.chunks.push_front((*chunk, block.clone()));
        self.chunks.truncate(MAX_INFLIGHT / MAX_SNAPSHOT_CHUNK);
        block
    }

    fn entries(&mut self, append: &AppendEntries, body: &[Bytes]) -> Option<Vec<Bytes>> {
        if append.term != self.term {
            self.term = append.term;
            self.kept_bytes = 0;
            self.blocks.clear();
        }

        let mut rest = Chunks::default();
        let mut out = Vec::new();
        body.iter().for_each(|run| rest.feed(run.clone()));
        let mut index = append.prev.index + 1;
        while rest.len() > 0 {
            // A run may have been cut for only one of the peers.
            let is_same = |block: &&Block| next_block(&rest, block.span.entries) == Some(block.span);
            if let Some(block) = self.blocks.get(&index).filter(is_same) {
                block.write(&rest.take(block.span.len), &mut out);
                index += block.span.entries;
                continue;
            }

            let next_kept = self.blocks.range(index + 1..).next();
            let most = next_kept.map_or(u64::MAX, |(first, _)| first - index);
            let span = next_block(&rest, most)?;
            let plain = rest.take(span.len);
            let encoded = if span.is_packed { block_of(span.len, &[]) } else { self.encode(&plain) };
            let block = Block { span, encoded };
            block.write(&plain, &mut out);
            self.keep(index, block);
            index += span.entries;
        }

        (length(&out) < length(body)).then_some(out)
    }

    fn keep(&mut self, first: LogIndex, block: Block) {
        self.kept_bytes += block.encoded.len();
        let replaced = self.blocks.insert(first, block);
        self.kept_bytes -= replaced.map_or(0, |replaced| replaced.encoded.len());
        while (self.kept_bytes > MAX_INFLIGHT || self.blocks.len() > KEPT_BLOCKS)
            && let Some((_, oldest)) = self.blocks.pop_first()
        {
            self.kept_bytes -= oldest.encoded.len();
        }
    }

    fn encode(&mut self, pieces: &[Bytes]) -> Bytes {
        let plain = match pieces {
            [only] => only,
            _ => &Bytes::from(pieces.concat()),
        };
        let room = get_maximum_output_size(plain.len());
        if self.scratch.len() < room {
            self.scratch = vec![0; room];
        }

        let len = compress_into(plain, &mut self.scratch).ok();
        let len = len.filter(|len| len + size_of::<BlockPart>() < plain.len());
        block_of(plain.len(), &self.scratch[..len.unwrap_or(0)])
    }
}

/// The lengths of a block and its LZ4 data. Without any, the plain bytes must follow.
fn block_of(plain_len: usize, data: &[u8]) -> Bytes {
    let stored_len = if data.is_empty() { plain_len } else { data.len() };
    let part = BlockPart { plain_len: U32::new(plain_len as u32), stored_len: U32::new(stored_len as u32) };
    [part.as_bytes(), data].concat().into()
}

/// The frames that fill a block, or that reach `most` entries. `None` unless each chunk holds whole frames.
fn next_block(runs: &Chunks, most: u64) -> Option<Span> {
    let mut span = Span::default();
    for run in runs.iter() {
        let mut rest = &run[..];
        while !rest.is_empty() {
            let (header, _) = EntryHeader::read_from_prefix(rest).ok()?;
            if span.entries >= most || span.len >= BLOCK || (span.len > 0 && span.is_packed != header.is_packed()) {
                return Some(span);
            }
            rest = rest.get(header.frame_len()..)?;
            span.entries += u64::from(header.count());
            span.len += header.frame_len();
            span.is_packed = header.is_packed();
        }
    }
    Some(span)
}

/// Takes a block off a body. Returns its plain length and its data.
fn take_block<'a>(body: &mut &'a [u8]) -> Result<(usize, &'a [u8]), Malformed> {
    const CUT: Malformed = Malformed::Field("a block is cut short");
    let (part, rest) = BlockPart::read_from_prefix(body).map_err(|_| CUT)?;
    let plain_len = part.plain_len.get() as usize;
    let stored_len = part.stored_len.get() as usize;
    if !(1..=plain_len).contains(&stored_len) {
        return Err(Malformed::Field("the lengths of a block do not fit"));
    }
    let (data, rest) = rest.split_at_checked(stored_len).ok_or(CUT)?;
    *body = rest;
    Ok((plain_len, data))
}

/// Unpacks a body of at most `limit` plain bytes. All lengths are checked before anything is allocated.
pub(super) fn decompress(mut body: &[u8], limit: usize) -> Result<Bytes, Malformed> {
    let mut unchecked = body;
    let mut len = 0_usize;
    while !unchecked.is_empty() {
        len = len.saturating_add(take_block(&mut unchecked)?.0);
    }
    if len > limit {
        return Err(Malformed::TooLarge { len, limit });
    }

    let mut plain = BytesMut::zeroed(len);
    let mut at = 0;
    while !body.is_empty() {
        let (plain_len, data) = take_block(&mut body)?;
        let out = &mut plain[at..at + plain_len];
        if data.len() == plain_len {
            out.copy_from_slice(data);
        } else if decompress_into(data, out).ok() != Some(plain_len) {
            return Err(Malformed::Field("a block does not unpack to its length"));
        }
        at += plain_len;
    }
    Ok(plain.freeze())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::entry::{Sealer, cut, frame};
    use crate::types::random::Random;
    use crate::types::{EntryKind, LogId};

    /// Entries `first..=last`, of which those from 200 on are noise.
    fn append(term: Term, first: LogIndex, last: LogIndex) -> (Message, Vec<Bytes>) {
        let entry = |index| {
            let mut random = Random::new(index);
            let payload: Vec<u8> = match index {
                ..200 => format!("{term} {index:8}").repeat(200).into(),
                _ => (0..1000).flat_map(|_| random.next().to_le_bytes()).collect(),
            };
            frame(LogId::new(term, index), EntryKind::Command, 0, &payload)
        };

        let append = AppendEntries {
            term,
            epoch: 0,
            seq: 0,
            prev: LogId::new(term, first - 1),
            commit: 0,
            sent_at: 0,
            count: (last + 1 - first) as u32,
        };
        (Message::Append(append), (first..=last).map(entry).collect())
    }

    #[test]
    fn appends_come_back_however_they_overlap_and_in_any_term() {
        let (mut compressor, mut random) = (Compressor::default(), Random::new(1));
        for round in 0..90 {
            let first = 120 + random.below(80);
            let (message, body) = append(1 + round / 30, first, first + random.below(45));
            let packed = compressor.message(&message, &body).expect("it shrinks");
            let plain = decompress(&packed.concat(), length(&body));
            assert!(plain.expect("valid") == body.concat(), "round {round}");
        }
    }

    #[test]
    fn a_run_comes_back_although_another_peer_got_only_a_part() {
        let mut sealer = Sealer::default();
        sealer.allow_runs(BLOCK, false);
        let command = [&[1, 0][..], &[7; 100]].concat();
        let mut run = Bytes::new();
        let commands = std::iter::repeat_n((EntryKind::Command, 0, &command[..]), 30);
        sealer.seal(LogId::new(1, 1), commands, |header, payload| run = header.with_payload(payload));

        let mut compressor = Compressor::default();
        for (first, last) in [(1, 10), (1, 30), (1, 20), (11, 30), (1, 30)] {
            let body = [cut(&run, first..=last).expect("within")];
            let packed = compressor.message(&append(1, first, last).0, &body).expect("it shrinks");
            assert_eq!(decompress(&packed.concat(), BLOCK).expect("valid"), body[0]);
        }
    }

    #[test]
    fn a_packed_run_is_sent_as_it_is_beside_entries_that_shrink() {
        let mut sealer = Sealer::default();
        sealer.allow_runs(BLOCK, true);
        let command = [&[1, 0][..], &[7; 100]].concat();
        let mut run = Bytes::new();
        let commands = std::iter::repeat_n((EntryKind::Command, 0, &command[..]), 30);
        sealer.seal(LogId::new(1, 1), commands, |header, payload| run = header.with_payload(payload));

        let body = [run, frame(LogId::new(1, 31), EntryKind::Command, 0, &[7; 3000])];
        let sent = Compressor::default().message(&append(1, 1, 31).0, &body).expect("it shrinks");
        assert_eq!(sent[1].as_ptr(), body[0].as_ptr());
        assert_eq!(decompress(&sent.concat(), BLOCK).expect("valid"), body.concat());
    }

    #[test]
    fn entries_are_compressed_once_for_peers_whose_appends_differ() {
        let mut compressor = Compressor::default();
        let sent = [(1, 5), (6, 9), (1, 12), (10, 12)].map(|(first, last)| {
            let (message, body) = append(1, first, last);
            compressor.message(&message, &body).expect("it shrinks")
        });
        let first_peer = [&sent[0], &sent[1], &sent[3]].into_iter().flatten();
        let place = |block: &Bytes| block.as_ptr();
        assert!(first_peer.map(place).eq(sent[2].iter().map(place)));
    }

    #[test]
    fn a_chunk_is_compressed_once_for_two_transfers() {
        let mut compressor = Compressor::default();
        let [first, next, again] = [0, 1, 0].map(|offset| {
            let chunk = SnapshotChunk { term: 1, id: 1, offset, crc: 0 };
            compressor.chunk(&chunk, &[vec![offset as u8; 999].into()]).expect("it shrinks")
        });
        assert!(first != next && first.as_ptr() == again.as_ptr());
    }

    #[test]
    fn what_does_not_shrink_is_left_as_it_is() {
        let (mut compressor, (message, body)) = (Compressor::default(), append(1, 200, 200));
        assert_eq!(compressor.message(&message, &body), None);
        assert_eq!(compressor.whole(&body), None);
    }

    #[test]
    fn kept_blocks_are_bounded_in_number_and_bytes() {
        for (len, kept) in [(8, KEPT_BLOCKS), (MAX_INFLIGHT / 4, 4)] {
            let mut compressor = Compressor::default();
            let block = Block { span: Span { entries: 1, len, is_packed: false }, encoded: vec![0; len].into() };
            (0..9000).for_each(|nth| compressor.keep(nth / 2, block.clone()));
            assert_eq!(compressor.blocks.len(), kept);
        }
    }
}
