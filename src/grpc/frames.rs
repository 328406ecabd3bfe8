//! Finds the HTTP/2 frames in the bytes of a connection as they pass by.

use std::ops::Range;

/// Length of the client's connection preface.
pub(super) const PREFACE: usize = 24;
pub(super) const HEAD: usize = 9;
pub(crate) const HEADERS: u8 = 1;
pub(crate) const SETTINGS: u8 = 4;
pub(crate) const GOAWAY: u8 = 7;
/// The identifier of the setting (RFC 9113, section 6.5.2).
pub(crate) const MAX_CONCURRENT_STREAMS: u8 = 3;

/// A part of a frame.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Piece {
    /// A whole header.
    Head { kind: u8, flags: u8 },
    /// Where some of the payload of a frame of this kind is. With `ends`, it is the last part.
    Payload { kind: u8, at: Range<usize>, ends: bool },
}

/// Splits one direction of a connection into frames.
#[derive(Clone, Debug, Default)]
pub(crate) struct Frames {
    /// Bytes of the preface that are still to come.
    preface: usize,
    /// The current frame's header, of which `have` bytes have come while it is incomplete.
    head: [u8; HEAD],
    have: usize,
    /// Bytes of its payload that are still to come.
    rest: usize,
}

impl Frames {
    /// Follows the frames that a client sends.
    pub(crate) fn of_client() -> Self {
        Self { preface: PREFACE, ..Self::default() }
    }

    /// The bytes of the current frame's payload that are still to come.
    pub(super) fn rest_of_payload(&self) -> usize {
        self.rest
    }

    /// The length of the current frame's whole payload.
    pub(super) fn payload_len(&self) -> usize {
        u32::from_be_bytes([0, self.head[0], self.head[1], self.head[2]]) as usize
    }

    /// The next piece in `bytes` from `at` on, which it advances. None once all bytes are used.
    pub(crate) fn next(&mut self, bytes: &[u8], at: &mut usize) -> Option<Piece> {
        let mut take = |most: usize| {
            let start = *at;
            *at = bytes.len().min(start + most);
            start..*at
        };

        self.preface -= take(self.preface).len();
        if self.rest > 0 {
            let at = Some(take(self.rest)).filter(|at| !at.is_empty())?;
            self.rest -= at.len();
            let kind = self.head[3];
            let ends = self.rest == 0;
            return Some(Piece::Payload { kind, at, ends });
        }

        let part = &bytes[take(HEAD - self.have)];
        self.head[self.have..self.have + part.len()].copy_from_slice(part);
        self.have += part.len();
        if self.have < HEAD {
            return None;
        }

        let [_, _, _, kind, flags, ..] = self.head;
        self.rest = self.payload_len();
        self.have = 0;
        Some(Piece::Head { kind, flags })
    }
}
