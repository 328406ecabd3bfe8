//! Joins quinn's batches to one peer into one system call.
//!
//! Only a full batch is held back, because quinn then probably has more. It waits for no timer: it leaves with the
//! next batch that is not full, or once the other tasks of the thread have had a turn without adding to it.

use std::future::poll_fn;
use std::io;
use std::mem::take;
use std::sync::{Arc, Mutex};
use std::task::{Poll, Waker, ready};

use quinn::AsyncUdpSocket;
use quinn::udp::Transmit;

use crate::concurrency::lock;

/// The limit of one system call: 65 535 bytes less the headers of IPv6 and UDP.
pub(super) const MAX_BATCH: usize = 65_487;
/// The datagrams in a full batch of quinn.
const FULL: usize = 10;

#[derive(Debug)]
pub(super) struct Joiner {
    socket: Arc<dyn AsyncUdpSocket>,
    state: Mutex<State>,
}

#[derive(Debug, Default)]
struct State {
    /// At most one for each destination. An empty one is kept for its buffer, and serves any destination.
    batches: Vec<Batch>,
    flusher: Option<Waker>,
}

#[derive(Debug)]
struct Batch {
    /// What the datagrams have in common. It has no contents.
    header: Transmit<'static>,
    bytes: Vec<u8>,
    /// Whether datagrams were added since the flusher's last turn.
    grew: bool,
}

/// The length of each datagram but the last, which may be shorter.
fn segment(transmit: &Transmit<'_>) -> usize {
    transmit.segment_size.unwrap_or(transmit.contents.len())
}

impl Joiner {
    pub(super) fn new(socket: Arc<dyn AsyncUdpSocket>) -> Self {
        Self { socket, state: Mutex::default() }
    }

    /// Returns whether it has taken the datagrams. If not, all earlier ones to that destination have left.
    ///
    /// # Errors
    /// If earlier datagrams have to leave first and the socket is full. quinn then offers these again.
    pub(super) fn take(&self, next: &Transmit<'_>) -> io::Result<bool> {
        let state = &mut *lock(&self.state);
        let full = next.contents.len() == FULL * segment(next);
        let mut held = state.batches.iter_mut().filter(|batch| !batch.bytes.is_empty());
        if let Some(batch) = held.find(|batch| batch.header.destination == next.destination) {
            if self.fits(batch, next) {
                batch.bytes.extend_from_slice(next.contents);
                batch.grew = true;
                if !full || !self.fits(batch, next) {
                    // If the socket is full, the flusher sends the batch later.
                    let _ = self.send(batch);
                }
                return Ok(true);
            }
            self.send(batch)?;
        }

        let holds = full && 2 * next.contents.len() <= self.capacity(next);
        if holds {
            state.hold(next);
        }
        Ok(holds)
    }

    /// The bytes of such datagrams that one system call takes.
    fn capacity(&self, like: &Transmit<'_>) -> usize {
        MAX_BATCH.min(segment(like) * self.socket.max_transmit_segments())
    }

    /// Whether the kernel would cut the joined bytes into the same datagrams.
    fn fits(&self, Batch { header, bytes, .. }: &Batch, next: &Transmit<'_>) -> bool {
        (header.ecn, header.src_ip) == (next.ecn, next.src_ip)
            && bytes.len().is_multiple_of(segment(header))
            && match next.segment_size {
                Some(size) => size == segment(header),
                None => next.contents.len() <= segment(header),
            }
            && bytes.len() + next.contents.len() <= self.capacity(header)
    }

    /// Empties a batch. What a full socket refuses stays in it.
    fn send(&self, Batch { header, bytes, .. }: &mut Batch) -> io::Result<()> {
        while !bytes.is_empty() {
            let len = bytes.len().min(self.capacity(header));
            let sent = self.socket.try_send(&Transmit {
                contents: &bytes[..len],
                segment_size: header.segment_size.filter(|size| len > *size),
                ..*header
            });
            match sent {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => return Err(error),
                // The device has refused to segment. quinn's socket reports no error then, but lowers its limit.
                _ if len > self.capacity(header) => {}
                // Any other failure is a loss, which the protocol repairs.
                _ => drop(bytes.drain(..len)),
            }
        }
        Ok(())
    }

    /// Sends the batches that have stopped growing, until its task is aborted.
    pub(super) async fn flush(self: Arc<Self>) {
        let mut poller = Arc::clone(&self.socket).create_io_poller();
        poll_fn(|cx| {
            let state = &mut *lock(&self.state);
            let mut again = false;
            for batch in state.batches.iter_mut().filter(|batch| !batch.bytes.is_empty()) {
                if ready!(poller.as_mut().poll_writable(cx)).is_err() {
                    // The runtime is shutting down.
                    return Poll::Ready(());
                }
                again |= take(&mut batch.grew) || self.send(batch).is_err();
            }

            if again {
                // A connection with more to send does the same, so the two take turns.
                cx.waker().wake_by_ref()
            } else {
                state.flusher = Some(cx.waker().clone())
            }
            Poll::Pending
        })
        .await;
    }
}

impl State {
    fn hold(&mut self, first: &Transmit<'_>) {
        let spare = self.batches.iter().position(|batch| batch.bytes.is_empty());
        let mut bytes = match spare {
            Some(at) => self.batches.remove(at).bytes,
            None => Vec::with_capacity(MAX_BATCH),
        };
        bytes.extend_from_slice(first.contents);
        self.batches.push(Batch { header: Transmit { contents: &[], ..*first }, bytes, grew: true });
        if let Some(flusher) = self.flusher.take() {
            flusher.wake();
        }
    }
}
