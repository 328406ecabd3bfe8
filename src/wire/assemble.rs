//! Splits a stream into frames without copying their bodies, unless those are compressed.

use bytes::Bytes;

use super::chunks::Chunks;
use super::compression::decompress;
#[cfg(any(test, feature = "sim"))]
use super::frame::encode_into;
use super::frame::{Fixed, Head, MAX_FIXED};
use super::{Extensions, FrameLimits, HEADER, Malformed};
use crate::core::Message;
use crate::entry::EntryBatch;
use crate::network::LinkClass;
use crate::types::LogId;

/// A complete, verified frame.
#[derive(Clone, Debug)]
pub(crate) struct Received {
    pub(crate) message: Message,
    pub(crate) entries: EntryBatch,
    /// The bytes of a `SnapshotChunk`.
    pub(crate) chunk: Vec<Bytes>,
}

/// Encodes and decodes a message, for the simulated network.
///
/// # Errors
/// Those for which a transport would close the stream.
#[cfg(any(test, feature = "sim"))]
pub(crate) fn carry(message: &Message, body: &[Bytes], limits: FrameLimits) -> Result<Received, Malformed> {
    let mut head = bytes::BytesMut::new();
    encode_into(message, body.iter().map(Bytes::len).sum(), &mut head);
    let mut assembler = Assembler::new(message.class(), message.is_reply(), limits);
    assembler.feed(head.freeze());
    body.iter().for_each(|chunk| assembler.feed(chunk.clone()));
    assembler.next_frame()?.ok_or(Malformed::Field("the frame is incomplete"))
}

/// Collects chunks until a frame is complete. Holds at most one frame and the rest of the same read.
#[derive(Debug)]
pub(crate) struct FrameAssembler<F> {
    class: LinkClass,
    replies: bool,
    pub(super) extensions: Extensions,
    pub(super) limits: FrameLimits,
    pub(super) chunks: Chunks,
    head: Option<Head>,
    /// The fixed part and the length of the body.
    fixed: Option<(F, usize)>,
    /// Set while that body is still compressed.
    unpacked_limit: Option<usize>,
}

/// Assembles the core's messages.
pub(crate) type Assembler = FrameAssembler<Message>;

impl<F: Fixed> FrameAssembler<F> {
    /// Creates an assembler for a stream of `class` that carries `replies`, or else requests.
    pub(crate) fn new(class: impl Into<LinkClass>, replies: bool, limits: FrameLimits) -> Self {
        Self {
            class: class.into(),
            replies,
            extensions: Extensions::default(),
            limits,
            chunks: Chunks::default(),
            head: None,
            fixed: None,
            unpacked_limit: None,
        }
    }

    /// Also accepts the frames of these extensions.
    pub(crate) fn with(self, extensions: Extensions) -> Self {
        Self { extensions, ..self }
    }

    /// Adds the next chunk of the stream.
    pub(crate) fn feed(&mut self, chunk: Bytes) {
        self.chunks.feed(chunk);
    }

    /// Bytes collected but not returned yet.
    #[cfg(test)]
    pub(crate) fn buffered(&self) -> usize {
        self.chunks.len()
    }

    /// The body length of the next frame once the frame is complete.
    pub(crate) fn ready(&mut self) -> Result<Option<usize>, Malformed> {
        self.advance()?;
        let len = self.fixed.map(|(_, len)| len);
        Ok(len.filter(|&len| len <= self.chunks.len()))
    }

    /// Takes the fixed part of a complete frame, whose body the chunks begin with.
    pub(super) fn take_fixed(&mut self) -> Result<Option<(F, usize)>, Malformed> {
        self.advance()?;
        let complete = |&mut (_, len): &mut (F, usize)| len <= self.chunks.len();
        Ok(self.fixed.take_if(complete))
    }

    /// Parses as much of the next frame as has arrived, and replaces a complete compressed body by its plain bytes.
    fn advance(&mut self) -> Result<(), Malformed> {
        self.parse_head()?;
        if let Some((_, len)) = &mut self.fixed
            && let Some(limit) = self.unpacked_limit.take_if(|_| *len <= self.chunks.len())
        {
            let plain = decompress(&self.chunks.take_copy(*len), limit)?;
            *len = plain.len();
            self.chunks.put_back(plain);
        }
        Ok(())
    }

    /// Parses header and fixed part once they are complete.
    fn parse_head(&mut self) -> Result<(), Malformed> {
        if self.fixed.is_some() {
            return Ok(());
        }

        let head = match self.head {
            Some(head) => head,
            None => {
                let mut bytes = [0; HEADER];
                if !self.chunks.copy(&mut bytes) {
                    return Ok(());
                }
                *self.head.insert(Head::decode(&bytes, self.class, self.replies, self.extensions, &self.limits)?)
            }
        };

        let mut scratch = [0; MAX_FIXED];
        let Some(fixed) = scratch.get_mut(..head.kind.fixed_len()) else {
            return Err(Malformed::Field("the fixed part is too long"));
        };
        if !self.chunks.copy(fixed) {
            return Ok(());
        }

        self.fixed = Some((F::decode(&head, fixed, &self.limits)?, head.body_len));
        self.head = None;
        self.unpacked_limit = head.unpacked_limit;
        Ok(())
    }
}

impl Assembler {
    /// The next frame, if it is complete.
    ///
    /// # Errors
    /// If it is malformed; the rest of the stream must not be used then.
    pub(crate) fn next_frame(&mut self) -> Result<Option<Received>, Malformed> {
        let Some((message, len)) = self.take_fixed()? else {
            return Ok(None);
        };
        let chunks = self.chunks.take(len);
        let limit = self.limits.entry;
        let mut entries = EntryBatch::default();
        let mut chunk = Vec::new();
        match &message {
            Message::Append(append) => {
                entries = EntryBatch::verify(chunks, append.prev, append.count, limit)?;
            }
            Message::Found(_) => entries = EntryBatch::verify(chunks, LogId::default(), 1, limit)?,
            _ => chunk = chunks,
        }
        Ok(Some(Received { message, entries, chunk }))
    }
}
