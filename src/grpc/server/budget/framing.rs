//! The length and the compression of a gRPC message, which the budget must know before tonic has read it.

use std::io::{self, Read, Write};

use flate2::bufread::{GzDecoder, ZlibDecoder};
use tonic::codegen::http::HeaderMap;

/// The flag of compression and the length, which come before each message.
pub(super) const PREFIX: usize = 5;

pub(super) fn message_len([_, len @ ..]: [u8; PREFIX]) -> usize {
    u32::from_be_bytes(len) as usize
}

#[derive(Clone, Copy)]
pub(super) enum Compression {
    Gzip,
    Deflate,
}

impl Compression {
    pub(super) fn of(headers: &HeaderMap) -> Option<Self> {
        match headers.get("grpc-encoding")?.as_bytes() {
            b"gzip" => Some(Self::Gzip),
            b"deflate" => Some(Self::Deflate),
            _ => None,
        }
    }

    /// Decompresses `message` into `out`, and returns its length. It stops one byte beyond `limit`.
    pub(super) fn expand(self, message: &[u8], limit: usize, out: &mut impl Write) -> io::Result<usize> {
        let most = limit.saturating_add(1) as u64;
        let len = match self {
            Self::Gzip => io::copy(&mut GzDecoder::new(message).take(most), out),
            Self::Deflate => io::copy(&mut ZlibDecoder::new(message).take(most), out),
        };
        Ok(len? as usize)
    }
}
