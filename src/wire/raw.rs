//! Encodes and decodes frames without a connection. Hidden; for benchmarks.

use bytes::{Bytes, BytesMut};

use super::{Assembler, FrameLimits, Malformed, encode_into};
use crate::core::Message;

/// Writes the header and fixed part of a frame; `body_len` bytes follow.
pub fn encode(message: &Message, body_len: usize, out: &mut BytesMut) {
    encode_into(message, body_len, out);
}

/// Decodes the frames of a stream.
#[derive(Debug)]
pub struct Decoder(Assembler);

impl Decoder {
    /// Creates a decoder for a stream that carries messages like this one.
    pub fn of(message: &Message) -> Self {
        let limits = FrameLimits::default();
        Self(Assembler::new(message.class(), message.is_reply(), limits))
    }

    /// Adds the next chunk of the stream.
    pub fn feed(&mut self, chunk: Bytes) {
        self.0.feed(chunk);
    }

    /// The next verified frame and the length of its body, if it is complete.
    ///
    /// # Errors
    /// Those for which a transport would close the stream.
    pub fn next_frame(&mut self) -> Result<Option<(Message, usize)>, String> {
        let frame = self.0.next_frame().map_err(|error: Malformed| error.to_string())?;
        Ok(frame.map(|frame| {
            let bodies = frame.entries.chunks().iter().chain(&frame.chunk);
            (frame.message, bodies.map(Bytes::len).sum())
        }))
    }
}
