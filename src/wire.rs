//! The wire format between peers: hello, frames and close codes. `docs/internals/wire-format.md` has the layouts.
//!
//! Decoders never panic, and check lengths against the limits before they allocate.

mod assemble;
mod chunks;
mod close_code;
mod compression;
mod forward;
mod frame;
#[cfg(any(test, feature = "sim"))]
#[doc(hidden)]
pub mod fuzz;
mod header;
mod hello;
pub(crate) mod query;
#[cfg(test)]
mod tests;

pub(crate) use assemble::Assembler;
#[cfg(any(test, feature = "sim"))]
pub(crate) use assemble::{Received, carry};
pub(crate) use close_code::{CloseCode, Redial, SECOND_LIFE_RETRY, SLOW_RETRY};
pub(crate) use compression::Compressor;
pub(crate) use forward::{
    ForwardAssembler, ForwardBatch, ForwardFrame, ForwardRequest, decode_overload, encode_overload, encode_reply,
};
pub(crate) use frame::{Kind, MAX_FIXED, encode_into};
pub(crate) use header::mark_compressed;
pub(crate) use hello::{HELLO_FIXED, Hello, HelloError, addresses_fit};

use crate::config::limits;
use crate::core::Versions;
use crate::entry::FrameError;
use crate::types::LogIndex;

/// The length of a frame header.
pub(crate) const HEADER: usize = 16;

/// The only protocol version so far.
pub(crate) const PROTOCOL: u16 = 1;

/// The highest index on the wire, so that arithmetic on indices cannot overflow.
pub(crate) const MAX_INDEX: LogIndex = 1 << 62;

/// The additions to the protocol that a node announces in its hello. A connection uses those that both ends know.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Extensions {
    pub(crate) lz4: bool,
    /// A forwarded run may be [joined](crate::types::run::joined).
    pub(crate) joined_runs: bool,
}

impl Extensions {
    pub(crate) const ALL: Self = Self { lz4: true, joined_runs: true };
}

/// A receiver's limits. Both sides send within the smaller ones.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct FrameLimits {
    /// The largest body in bytes.
    pub(crate) body: usize,
    /// The largest entry payload in bytes.
    pub(crate) entry: usize,
}

impl FrameLimits {
    /// The limits of a node whose hello has this `knows_level`.
    pub(crate) fn at_level(knows_level: u32) -> Self {
        if !Versions::unpack(knows_level).has_large_commands() {
            return Self::default();
        }
        Self { body: limits::MAX_LARGE_FRAME, entry: limits::MAX_LARGE_ENTRY }
    }

    /// The largest response in bytes. No feature level guards responses, so every peer has to take this much.
    fn response(&self) -> usize {
        self.body.min(limits::MAX_FRAME_BODY)
    }
}

impl Default for FrameLimits {
    fn default() -> Self {
        Self { body: limits::MAX_FRAME_BODY, entry: limits::MAX_ENTRY }
    }
}

/// Why a frame is malformed. The receiver closes the connection with [`Malformed::code`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Malformed {
    #[error("{0}")]
    Field(&'static str),
    #[error("a body of {len} bytes or its count is over the limit of {limit}")]
    TooLarge { len: usize, limit: usize },
    #[error("unknown kind {0:#04x}")]
    UnknownKind(u8),
    #[error("kind {0:#04x} does not belong on this stream")]
    WrongStream(u8),
    #[error("reserved bytes are not zero")]
    Reserved,
    #[error("sequence number or epoch out of order")]
    Order,
    #[error("entry {0} has a wrong checksum")]
    Checksum(LogIndex),
    #[error("the entries are not valid: {0}")]
    Entries(FrameError),
}

impl Malformed {
    pub(crate) fn code(&self) -> CloseCode {
        match self {
            Self::Field(_) | Self::Entries(_) => CloseCode::Malformed,
            Self::TooLarge { .. } => CloseCode::TooLarge,
            Self::UnknownKind(_) => CloseCode::UnknownKind,
            Self::WrongStream(_) => CloseCode::WrongStream,
            Self::Reserved => CloseCode::Reserved,
            Self::Order => CloseCode::OutOfOrder,
            Self::Checksum(_) => CloseCode::EntryChecksum,
        }
    }
}

impl From<FrameError> for Malformed {
    fn from(error: FrameError) -> Self {
        match error {
            FrameError::TooLarge { len, limit } => Self::TooLarge { len, limit },
            FrameError::Checksum { index } => Self::Checksum(index),
            FrameError::Reserved => Self::Reserved,
            other => Self::Entries(other),
        }
    }
}
