//! Notices that an endpoint limits pings.
//!
//! gRPC's own servers, and the proxies that are built on them, end a connection that is pinged every second. They say
//! so in a GOAWAY frame, which the HTTP/2 library passes only to the calls that happen to be open.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use crate::grpc::frames::{Frames, GOAWAY, Piece};

/// The payload of such a frame after the ID of the last stream: the code ENHANCE_YOUR_CALM, and gRPC's text.
const TOO_MANY_PINGS: &[u8] = b"\0\0\0\x0btoo_many_pings";
const STREAM_ID: usize = 4;

/// Whether an endpoint has complained of too many pings. All links of a client to that endpoint share it.
#[derive(Clone, Debug, Default)]
pub(in crate::client) struct PingLimit(Arc<AtomicBool>);

impl PingLimit {
    pub(in crate::client) fn is_known(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }

    /// A reader for one connection.
    pub(in crate::client) fn reader(&self) -> GoAwayReader {
        GoAwayReader { limit: self.clone(), frames: Frames::default(), payload: Vec::new(), has_seen_any: false }
    }
}

/// Follows the bytes that a server sends.
pub(in crate::client) struct GoAwayReader {
    limit: PingLimit,
    frames: Frames,
    /// The beginning of the GOAWAY that is being received.
    payload: Vec<u8>,
    /// A GOAWAY has come, for whatever reason, so the connection takes no new calls.
    pub(in crate::client) has_seen_any: bool,
}

impl GoAwayReader {
    pub(in crate::client) fn read(&mut self, bytes: &[u8]) {
        let mut offset = 0;
        while let Some(piece) = self.frames.next(bytes, &mut offset) {
            let Piece::Payload { kind: GOAWAY, at, ends } = piece else {
                continue;
            };
            self.has_seen_any = true;
            self.payload.extend_from_slice(&bytes[at]);
            self.payload.truncate(STREAM_ID + TOO_MANY_PINGS.len());
            if ends && std::mem::take(&mut self.payload).get(STREAM_ID..) == Some(TOO_MANY_PINGS) {
                self.limit.0.store(true, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn frame(kind: u8, code: u8, text: &str) -> Vec<u8> {
        let head = [0, 0, 8 + text.len() as u8, kind, 0, 0, 0, 0, 0];
        [&head[..], &[0, 0, 0, 1, 0, 0, 0, code], text.as_bytes()].concat()
    }

    #[test]
    fn only_a_goaway_for_too_many_pings_counts_at_any_split() {
        let others = [frame(0, 11, "too_many_pings"), frame(GOAWAY, 0, ""), frame(GOAWAY, 11, "too_many_resets")];
        for split in 1..100 {
            let limit = PingLimit::default();
            let mut reader = limit.reader();
            let mut read = |bytes: Vec<u8>| bytes.chunks(split).for_each(|chunk| reader.read(chunk));
            read(others.concat());
            assert!(!limit.is_known());
            read(frame(GOAWAY, 11, "too_many_pings"));
            assert!(limit.is_known());
        }
    }
}
