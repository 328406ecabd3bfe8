//! Tells a client that floods an [overloaded](super) edge to keep fewer calls open.
//!
//! The HTTP/2 library cannot change `SETTINGS_MAX_CONCURRENT_STREAMS` on an open connection, but it can change
//! `SETTINGS_INITIAL_WINDOW_SIZE`. So it is asked to set the window to its present size, and that setting is replaced as
//! the frame is written. The library still places the frame and awaits its acknowledgement. It goes on enforcing the
//! usual limit, so a call that crosses the frame is served.

use std::borrow::Cow;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::Relaxed;
use std::task::Context;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::{Sleep, sleep};

use super::Overload;
use crate::grpc::frames::{Frames, Piece, SETTINGS};

/// The identifier of the setting (RFC 9113, section 6.5.2).
const MAX_CONCURRENT_STREAMS: u8 = 3;
/// Calls that stay in progress for this long wait for something other than the edge, as long polls do.
const LONG_LIVED: Duration = Duration::from_millis(500);

/// The limit that replaces the content of a connection's SETTINGS frames. It is 0 until the limit first changes.
#[derive(Clone, Default)]
pub(in crate::grpc::server) struct Announced(Arc<AtomicU32>);

impl Announced {
    /// Returns the bytes to write in place of `bytes`, which follow those that `written` has seen.
    pub(in crate::grpc::server) fn rewrite<'a>(
        &self,
        written: &Frames,
        bytes: &'a [u8],
    ) -> Cow<'a, [u8]> {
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
            if let Piece::Payload {
                kind: SETTINGS, at, ..
            } = piece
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
pub(in crate::grpc::server) struct OpenCalls {
    pub(in crate::grpc::server) waiting: usize,
    /// Those that have begun, and have no response yet.
    pub(in crate::grpc::server) in_progress: usize,
    /// Those whose response is being sent, such as watches and heartbeat streams.
    pub(in crate::grpc::server) responding: usize,
}

/// The limit of one connection.
pub(in crate::grpc::server) struct StreamLimit<'a> {
    overload: &'a Overload,
    announced: Announced,
    usual: u32,
    told: u32,
    /// Set from the time at which the connection reaches the share until the overload ends.
    lowered: Option<Lowered>,
}

struct Lowered {
    end: oneshot::Receiver<()>,
    /// The fewest calls that were in progress lately.
    long_lived: usize,
    /// While there are more, a timer and the fewest since it was set.
    rising: Option<(Pin<Box<Sleep>>, usize)>,
}

impl Lowered {
    fn count_long_lived(&mut self, in_progress: usize, context: &mut Context<'_>) -> usize {
        while in_progress > self.long_lived {
            let start = || (Box::pin(sleep(LONG_LIVED)), in_progress);
            let (timer, fewest) = self.rising.get_or_insert_with(start);
            *fewest = in_progress.min(*fewest);
            if timer.as_mut().poll(context).is_pending() {
                return self.long_lived;
            }
            self.long_lived = *fewest;
            self.rising = None;
        }
        self.long_lived = in_progress;
        self.rising = None;
        in_progress
    }
}

impl<'a> StreamLimit<'a> {
    pub(in crate::grpc::server) fn new(
        overload: &'a Overload,
        announced: Announced,
        usual: u32,
    ) -> Self {
        Self {
            overload,
            announced,
            usual,
            told: usual,
            lowered: None,
        }
    }

    /// Has `send_settings` queue a frame if the client needs another limit, and returns whether it did. It may fail while
    /// the previous frame is not acknowledged, and the acknowledgement wakes the connection.
    pub(in crate::grpc::server) fn update(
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
            self.announced.0.store(wanted, Relaxed);
        }
        is_sent
    }

    fn wanted(&mut self, calls: OpenCalls, context: &mut Context<'_>) -> u32 {
        let share = self.overload.share();
        if self.lowered.is_none() && calls.waiting >= share as usize {
            self.lowered = Some(Lowered {
                end: self.overload.end(),
                long_lived: calls.in_progress,
                rising: None,
            });
        }
        (self.lowered).take_if(|lowered| Pin::new(&mut lowered.end).poll(context).is_ready());
        let Some(lowered) = &mut self.lowered else {
            return self.usual;
        };
        let long_lived = lowered.count_long_lived(calls.in_progress, context);
        // With half as many again, a client that opens hundreds of long polls needs only a few steps.
        let allowance = calls.responding + long_lived + long_lived / 2;
        let allowance = u32::try_from(allowance).unwrap_or(u32::MAX);
        share.saturating_add(allowance).min(self.usual)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn streams_never_count_against_the_share_and_long_polls_only_at_first() {
        let overload = Overload::for_tests();
        overload.make_late();
        let share = overload.share();
        let mut limit = StreamLimit::new(&overload, Announced::default(), 1024);
        let mut wanted = |in_progress, responding| {
            let calls = OpenCalls {
                waiting: share as usize,
                in_progress,
                responding,
            };
            limit.wanted(calls, &mut Context::from_waker(std::task::Waker::noop()))
        };
        assert_eq!(wanted(0, 0), share);
        assert_eq!(wanted(0, 300), share + 300);
        assert_eq!(wanted(0, 1000), 1024);
        assert_eq!(wanted(20, 0), share);
        sleep(2 * LONG_LIVED).await;
        assert_eq!(wanted(20, 0), share + 30);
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
