//! Bounds the commands that all streams and batches of an edge have in flight.
//!
//! Such commands cost the edge little, so they would fill the leader's queue, and a heartbeat would wait behind them all.
//! Together they get as many places as the cluster has lately answered in a short time. While those are taken, each
//! sender gets an equal part. It then waits only for its own outcomes, so no sender has to wake another.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::concurrency::lock;
use crate::grpc::MAX_STREAM_ITEMS;
use crate::node::handle::intake::Recent;

/// The window has as many commands as were answered in this time.
const PERIOD: Duration = Duration::from_millis(500);
/// The window of an idle edge. A leader with a tenth of a core must take this many from every node at once, and still
/// answer its peers within an election timeout.
const LEAST_WINDOW: usize = 2048;

#[derive(Debug)]
pub(crate) struct CommandWindow(Arc<Mutex<Window>>);

#[derive(Debug)]
struct Window {
    in_flight: usize,
    /// Those that have commands in flight.
    senders: usize,
    answered: Recent,
}

impl Window {
    fn replace(&mut self, before: usize, after: usize) {
        self.in_flight = self.in_flight - before + after;
        self.senders = self.senders - usize::from(before > 0) + usize::from(after > 0);
    }
}

impl Default for CommandWindow {
    fn default() -> Self {
        Self(Arc::new(Mutex::new(Window {
            in_flight: 0,
            senders: 0,
            answered: Recent::new(PERIOD),
        })))
    }
}

impl CommandWindow {
    pub(crate) fn join(&self) -> Sender {
        Sender {
            window: Arc::clone(&self.0),
            in_flight: 0,
        }
    }
}

/// A stream or a batch.
#[derive(Debug)]
pub(crate) struct Sender {
    window: Arc<Mutex<Window>>,
    in_flight: usize,
}

impl Sender {
    /// Notes how many commands it has in flight, and returns how many more it may start. That is 0 only if it has some.
    pub(crate) fn note(&mut self, in_flight: usize) -> usize {
        self.room_at(in_flight, Instant::now())
    }

    /// Takes places for up to `wanted` more commands, and returns their number. Starting them may take a while.
    pub(crate) fn reserve(&mut self, in_flight: usize, wanted: usize) -> usize {
        let more = self.note(in_flight).min(wanted);
        self.note(in_flight + more);
        more
    }

    /// Gives up its places until the next [`note`](Self::note). Its commands do not count as answered.
    pub(crate) fn leave(&mut self) {
        lock(&self.window).replace(std::mem::take(&mut self.in_flight), 0);
    }

    fn room_at(&mut self, in_flight: usize, now: Instant) -> usize {
        let before = std::mem::replace(&mut self.in_flight, in_flight);
        let mut window = lock(&self.window);
        window.replace(before, in_flight);
        window.answered.add(now, before.saturating_sub(in_flight));
        let senders = window.senders + usize::from(in_flight == 0);
        // A single sender has only its own limit.
        if senders == 1 {
            return MAX_STREAM_ITEMS;
        }
        let size = window.answered.count(now).max(LEAST_WINDOW);
        let free = size.saturating_sub(window.in_flight);
        let part = (size / senders).max(1);
        free.max(part.saturating_sub(in_flight))
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        self.leave();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn senders_get_equal_parts_only_while_the_window_is_full() {
        let window = CommandWindow::default();
        let now = Instant::now();
        let mut first = window.join();
        assert_eq!(first.room_at(LEAST_WINDOW, now), MAX_STREAM_ITEMS);
        let mut second = window.join();
        assert_eq!(second.room_at(100, now), LEAST_WINDOW / 2 - 100);
        assert_eq!(first.room_at(LEAST_WINDOW, now), 0);
        assert_eq!(window.join().room_at(0, now), LEAST_WINDOW / 3);
        let mut crowd: Vec<_> = (0..3000).map(|_| window.join()).collect();
        crowd
            .iter_mut()
            .for_each(|sender| _ = sender.room_at(1, now));
        assert_eq!(window.join().room_at(0, now), 1);
        crowd.truncate(1000);
        drop(first);
        assert_eq!(second.room_at(100, now), LEAST_WINDOW - 1100);
    }

    #[test]
    fn a_sender_that_leaves_does_not_enlarge_the_window() {
        let window = CommandWindow::default();
        let [mut leaving, mut staying] = [(); 2].map(|()| window.join());
        leaving.note(2 * LEAST_WINDOW);
        leaving.leave();
        staying.note(LEAST_WINDOW);
        assert_eq!(window.join().note(0), LEAST_WINDOW / 2);
    }

    #[test]
    fn the_window_follows_the_rate_of_answers() {
        let window = CommandWindow::default();
        let now = Instant::now();
        let mut other = window.join();
        other.room_at(MAX_STREAM_ITEMS, now);
        let mut fast = window.join();
        for _ in 0..10 {
            fast.room_at(MAX_STREAM_ITEMS, now);
            fast.room_at(0, now);
        }
        assert_eq!(fast.room_at(8 * MAX_STREAM_ITEMS, now), MAX_STREAM_ITEMS);
        assert_eq!(fast.room_at(8 * MAX_STREAM_ITEMS, now + 3 * PERIOD), 0);
    }
}
