//! Tells a client that floods an [overloaded](super) edge to keep fewer calls open.
//!
//! The HTTP/2 library cannot change `SETTINGS_MAX_CONCURRENT_STREAMS` on an open connection, but it can change
//! `SETTINGS_INITIAL_WINDOW_SIZE`. So it is asked to set the window to its present size, and that setting is replaced
//! as the frame is written. The library still places the frame and awaits its acknowledgement. It goes on enforcing the
//! usual limit, so a call that crosses the frame is served.

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::Duration;

use tokio::time::{Instant, Sleep, sleep};

use super::Overload;
use crate::grpc::frames::{Frames, MAX_CONCURRENT_STREAMS, Piece, SETTINGS};

/// Calls that stay in progress for this long wait for something other than the edge, as long polls do.
const LONG_POLL_AGE: Duration = Duration::from_millis(500);

/// The limit that replaces the content of a connection's SETTINGS frames. It is 0 until the limit first changes.
#[derive(Clone, Default)]
pub(crate) struct Announced(Arc<AtomicU32>);

impl Announced {
    /// Returns the bytes to write in place of `bytes`, which follow those that `written` has seen. If the library
    /// should ever send further settings in the same frame, that frame stays as it is.
    pub(crate) fn rewrite<'a>(&self, written: &Frames, bytes: &'a [u8]) -> Cow<'a, [u8]> {
        let mut rewritten = Cow::Borrowed(bytes);
        let limit = self.0.load(Relaxed);
        if limit == 0 {
            return rewritten;
        }

        let [a, b, c, d] = limit.to_be_bytes();
        let setting = [0, MAX_CONCURRENT_STREAMS, a, b, c, d];
        let mut frames = written.clone();
        let mut position = 0;
        while let Some(piece) = frames.next(bytes, &mut position) {
            if let Piece::Payload { kind, at, .. } = piece
                && kind == SETTINGS
                && frames.payload_len() == setting.len()
            {
                // A write may begin or end within the frame.
                let end = setting.len() - frames.rest_of_payload();
                let part = &setting[end - at.len()..end];
                rewritten.to_mut()[at].copy_from_slice(part);
            }
        }
        rewritten
    }
}

/// The calls of a connection.
#[derive(Clone, Copy, Debug)]
pub(crate) struct OpenCalls {
    pub(crate) waiting: usize,
    /// The calls that have begun, and have no response yet.
    pub(crate) in_progress: usize,
    /// The calls whose response is being sent, such as watches and heartbeat streams.
    pub(crate) responding: usize,
}

/// The limit of one connection.
pub(crate) struct StreamLimit<'a> {
    overload: &'a Overload,
    announced: Announced,
    told: usize,
    /// Set from the time at which the connection reaches the share until the overload ends.
    lowered: Option<Lowered>,
}

struct Lowered {
    /// The calls that count as long polls. They are at most `fewest`.
    long_lived: usize,
    /// The fewest calls that were in progress since `timer` was set.
    fewest: usize,
    /// The timer also wakes an idle connection, which thus learns of a higher share and of the end of the overload.
    timer: Pin<Box<Sleep>>,
}

impl Lowered {
    fn count_long_lived(&mut self, calls: OpenCalls, context: &mut Context<'_>) -> usize {
        self.long_lived = self.long_lived.min(calls.in_progress);
        self.fewest = self.fewest.min(calls.in_progress);
        loop {
            if self.fewest == self.long_lived {
                self.fewest = calls.in_progress;
                self.timer.as_mut().reset(Instant::now() + LONG_POLL_AGE);
            }
            // A connection whose calls wait is woken by its next turn.
            if calls.waiting > 0 || self.timer.as_mut().poll(context).is_pending() {
                return self.long_lived;
            }
            self.long_lived = self.fewest;
        }
    }
}

impl<'a> StreamLimit<'a> {
    pub(crate) fn new(overload: &'a Overload, announced: Announced) -> Self {
        Self { overload, announced, told: overload.usual_limit, lowered: None }
    }

    /// Has `send_settings` queue a frame if the client needs another limit, and returns whether it did. It may fail
    /// while the previous frame is not acknowledged, and the acknowledgement wakes the connection.
    pub(crate) fn update(
        &mut self,
        calls: OpenCalls,
        context: &mut Context<'_>,
        send_settings: impl FnOnce() -> bool,
    ) -> bool {
        let wanted = self.wanted(calls, context);
        // A frame and its acknowledgement cost as much as a call, so a limit that is only a little too high stays.
        let is_due = wanted > self.told || wanted < self.told - self.told / 4;
        let is_sent = is_due && send_settings();
        if is_sent {
            self.told = wanted;
            self.announced.0.store(wanted as u32, Relaxed);
        }
        is_sent
    }

    fn wanted(&mut self, calls: OpenCalls, context: &mut Context<'_>) -> usize {
        let share = self.overload.share();
        if !self.overload.is_on() || (self.lowered.is_none() && calls.waiting < share) {
            self.lowered = None;
            return self.overload.usual_limit;
        }
        let lowered = self.lowered.get_or_insert_with(|| Lowered {
            long_lived: calls.in_progress,
            fewest: calls.in_progress,
            timer: Box::pin(sleep(LONG_POLL_AGE)),
        });
        let long_lived = lowered.count_long_lived(calls, context);
        // With half as many again, a client that opens hundreds of long polls needs only a few steps.
        let allowance = calls.responding + long_lived + long_lived / 2;
        (share + allowance).min(self.overload.usual_limit)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_never_count_against_the_share_and_long_polls_only_at_first() {
        let overload = Overload::for_tests();
        overload.make_late();
        let share = 8;
        overload.share.store(share, Relaxed);
        let mut waiting = share;
        let mut limit = StreamLimit::new(&overload, Announced::default());
        let mut wanted = |in_progress, responding| {
            let calls = OpenCalls { waiting: std::mem::take(&mut waiting), in_progress, responding };
            limit.wanted(calls, &mut Context::from_waker(std::task::Waker::noop()))
        };

        assert_eq!(wanted(0, 0), share);
        assert_eq!(wanted(0, 300), share + 300);
        assert_eq!(wanted(0, 2000), 1024);
        assert_eq!(wanted(20, 0), share);

        sleep(2 * LONG_POLL_AGE).await;
        assert_eq!(wanted(20, 0), share + 30);
        assert_eq!(wanted(2, 0), share + 3);
    }

    #[test]
    fn a_frame_with_two_settings_stays_as_it_is() {
        let frame = b"\0\0\x0c\x04\0\0\0\0\0\0\x04\0\x10\0\0\0\x08\0\0\0\x01";
        let announced = Announced(Arc::new(8.into()));
        for end in 0..=frame.len() {
            assert_eq!(announced.rewrite(&Frames::default(), &frame[..end]), &frame[..end]);
        }
    }

    #[test]
    fn only_the_setting_is_replaced_wherever_a_write_ends() {
        let connection = |setting: &[u8]| {
            let data = b"\0\0\x06\0\0\0\0\0\x01\0\x04\0\x10\0\0";
            let acknowledgement = b"\0\0\0\x04\x01\0\0\0\0";
            let head = b"\0\0\x06\x04\0\0\0\0\0";
            [&data[..], acknowledgement, head, setting, data].concat()
        };

        let queued = connection(b"\0\x04\0\x10\0\0");
        let announced = Announced::default();
        assert_eq!(announced.rewrite(&Frames::default(), &queued), queued);

        announced.0.store(0x0102, Relaxed);
        for (offered, taken) in [(1, 1), (4, 3), (7, 7), (100, 5), (100, 100)] {
            let mut frames = Frames::default();
            let mut written = Vec::new();
            while written.len() < queued.len() {
                let rest = &queued[written.len()..];
                let bytes = announced.rewrite(&frames, &rest[..offered.min(rest.len())]);
                let bytes = &bytes[..taken.min(bytes.len())];
                let mut position = 0;
                while frames.next(bytes, &mut position).is_some() {}
                written.extend_from_slice(bytes);
            }
            assert_eq!(written, connection(b"\0\x03\0\0\x01\x02"));
        }
    }
}
