//! Limits what a connection has received and this node has not processed.

use std::sync::Arc;

use super::sync::{Mutex, MutexGuard, Notify, PoisonError};

/// A limit in frames and bytes.
#[derive(Debug)]
pub(in crate::quic) struct Credits {
    frames: usize,
    bytes: usize,
    used: Mutex<Used>,
    freed: Notify,
}

#[derive(Debug, Default)]
struct Used {
    bytes: usize,
    frames: usize,
    reader_waits: bool,
}

/// The share of a frame, returned when dropped.
#[derive(Debug)]
pub(in crate::quic) struct Permit {
    credits: Arc<Credits>,
    bytes: usize,
}

impl Credits {
    pub(in crate::quic) fn new(frames: usize, bytes: usize) -> Arc<Self> {
        Arc::new(Self { frames, bytes, used: Mutex::default(), freed: Notify::new() })
    }

    fn used(&self) -> MutexGuard<'_, Used> {
        self.used.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Takes room for a frame of `bytes`. A single frame always fits.
    pub(in crate::quic) fn try_take(self: &Arc<Self>, bytes: usize) -> Option<Permit> {
        let mut used = self.used();
        let fits = used.bytes + bytes <= self.bytes && used.frames < self.frames;
        if used.frames > 0 && !fits {
            used.reader_waits = true;
            return None;
        }
        used.bytes += bytes;
        used.frames += 1;
        let credits = Arc::clone(self);
        Some(Permit { credits, bytes })
    }

    /// Frames and bytes held.
    pub(in crate::quic) fn held(&self) -> usize {
        let used = self.used();
        used.frames + used.bytes
    }

    /// Waits for room.
    pub(in crate::quic) async fn take(self: &Arc<Self>, bytes: usize) -> Permit {
        if let Some(held) = self.try_take(bytes) {
            return held;
        }
        loop {
            self.freed.notified().await;
            if let Some(held) = self.try_take(bytes) {
                // One stream is woken at a time: the other one may fit too.
                self.freed.notify_one();
                return held;
            }
        }
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        let mut used = self.credits.used();
        used.bytes -= self.bytes;
        used.frames -= 1;
        let wake = std::mem::take(&mut used.reader_waits);
        drop(used);
        if wake {
            self.credits.freed.notify_one();
        }
    }
}
