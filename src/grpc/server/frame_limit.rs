//! Limits HTTP/2 control frames.
//!
//! The server has to answer each PING and acknowledge each SETTINGS frame, and the HTTP/2 library does not limit
//! their rate. They are counted as the bytes of a connection pass by.

use std::time::{Duration, Instant};

use crate::grpc::frames::{Frames, HEAD, Piece};

/// Control frames that a connection may send at once.
const BURST: u32 = 1000;
/// Interval after which another one is allowed. Clients send keep-alive PINGs every few seconds, and PINGs that
/// measure the bandwidth a few times a second.
const INTERVAL: Duration = Duration::from_millis(20);

/// Length of a PING, and of its acknowledgement.
const PONG: usize = HEAD + 8;

/// Types of frames that are not counted: DATA, HEADERS, RST_STREAM, WINDOW_UPDATE, CONTINUATION. They belong to
/// calls, which have limits of their own.
const OF_CALLS: [u8; 5] = [0, 1, 3, 8, 9];

/// Counts the control frames of a connection.
#[derive(Debug)]
pub(super) struct FrameLimiter {
    frames: Frames,
    left: u32,
    /// When `left` was last refilled.
    since: Instant,
    /// Bytes of acknowledgements that are still to be written.
    owed: usize,
    has_begun: bool,
}

impl FrameLimiter {
    pub(crate) fn new(now: Instant) -> Self {
        Self { frames: Frames::of_client(), left: BURST, since: now, owed: 0, has_begun: false }
    }

    /// Whether the preface and the header of the first frame were received.
    pub(super) fn has_begun(&self) -> bool {
        self.has_begun
    }

    /// Counts received frames. Returns whether the connection may continue.
    pub(crate) fn received(&mut self, bytes: &[u8], now: impl Fn() -> Instant) -> bool {
        let mut at = 0;
        while let Some(piece) = self.frames.next(bytes, &mut at) {
            if let Piece::Head { kind, .. } = piece {
                self.has_begun = true;
                if !OF_CALLS.contains(&kind) && !self.count(&now) {
                    return false;
                }
            }
        }
        true
    }

    fn count(&mut self, now: impl Fn() -> Instant) -> bool {
        if self.left == 0 {
            let now = now();
            let passed = now.duration_since(self.since).as_millis() / INTERVAL.as_millis();
            self.left = u32::try_from(passed).unwrap_or(BURST).min(BURST);
            self.since = now;
        }
        self.owed += PONG;
        self.left = match self.left.checked_sub(1) {
            Some(left) => left,
            None => return false,
        };
        true
    }

    /// Counts written bytes. Clients that measure the bandwidth send a PING per response, so each write that is more
    /// than acknowledgements allows another one.
    pub(crate) fn sent(&mut self, bytes: usize) {
        if bytes > self.owed {
            self.left = (self.left + 1).min(BURST);
        }
        self.owed = self.owed.saturating_sub(bytes);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PING: u8 = 6;

    fn frame(kind: u8, length: u8) -> Vec<u8> {
        let mut frame = vec![0, 0, length, kind, 0, 0, 0, 0, 0];
        frame.resize(HEAD + usize::from(length), 0xff);
        frame
    }

    fn begun(now: Instant) -> FrameLimiter {
        let mut frames = FrameLimiter::new(now);
        assert!(frames.received(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n", || now));
        frames
    }

    #[test]
    fn frames_are_found_at_any_split() {
        let now = Instant::now();
        let mut all = Vec::new();
        for kind in [0, PING, 1, 9, PING, 8, 4] {
            all.extend(frame(kind, 20 * kind));
        }
        for piece in 1..all.len() {
            let mut frames = begun(now);
            for bytes in all.chunks(piece) {
                assert!(frames.received(bytes, || now));
            }
            assert_eq!(frames.left, BURST - 3, "by {piece}");
        }
    }

    #[test]
    fn only_floods_of_pings_are_cut() {
        let start = Instant::now();
        let ping = frame(PING, 8);
        let mut frames = begun(start);
        let taken = (0..).take_while(|_| frames.received(&ping, || start));
        assert_eq!(taken.count(), BURST as usize);

        // The burst is refilled after a pause, never beyond its size.
        let mut frames = begun(start);
        for rest in [0, 1, 2, 10] {
            let now = start + rest * BURST * INTERVAL;
            assert!((0..BURST).all(|_| frames.received(&ping, || now)), "{rest}");
        }
        assert!(!frames.received(&ping, || start + 10 * BURST * INTERVAL));

        // A PING per interval, for days.
        let mut frames = begun(start);
        for nth in 0..100_000 {
            assert!(frames.received(&ping, || start + INTERVAL * nth), "{nth}");
        }

        // A PING per response.
        let mut frames = begun(start);
        for nth in 0..100_000 {
            assert!(frames.received(&ping, || start), "{nth}");
            frames.sent(PONG + 100);
        }

        // Acknowledgements alone allow nothing.
        let mut frames = begun(start);
        let mut taken = 0;
        while frames.received(&ping, || start) {
            taken += 1;
            frames.sent(PONG);
        }
        assert_eq!(taken, BURST);
    }
}
