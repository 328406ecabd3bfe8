//! A UDP socket for quinn that fits its batches of datagrams to a system call, which takes 64 KiB.
//!
//! quinn passes up to ten datagrams at once. On Ethernet they fill a quarter of a call, so batches are joined. Above
//! an MTU of 6550 they are split: the call would fail with EMSGSIZE, quinn would ignore the error, and black-hole
//! detection would drop the MTU to 1200.

mod join;
#[cfg(test)]
mod tests;

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use quinn::udp::{RecvMeta, Transmit, UdpSocketState};
use quinn::{AsyncUdpSocket, Runtime, TokioRuntime, UdpPoller};
use tokio::task::JoinHandle;

use self::join::{Joiner, MAX_BATCH};
use super::limits::SOCKET_BUFFER;

/// The size of a receive buffer that never truncates a batch from the kernel.
const RECEIVE_BATCH: usize = 65_536;

#[derive(Debug)]
pub(super) struct BatchSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    joiner: Arc<Joiner>,
    flusher: JoinHandle<()>,
    /// Datagrams that one receive buffer must be able to hold.
    receive_segments: usize,
}

impl BatchSocket {
    /// Wraps a bound socket; `payload` is the largest datagram that will be received. Must be
    /// called within a tokio runtime.
    pub(super) fn new(socket: UdpSocket, payload: u16) -> io::Result<Arc<Self>> {
        enlarge_buffers(&socket)?;
        Ok(Self::over(TokioRuntime.wrap_udp_socket(socket)?, payload))
    }

    fn over(inner: Arc<dyn AsyncUdpSocket>, payload: u16) -> Arc<Self> {
        let joiner = Arc::new(Joiner::new(Arc::clone(&inner)));
        Arc::new(Self {
            inner,
            flusher: tokio::spawn(Arc::clone(&joiner).flush()),
            joiner,
            receive_segments: RECEIVE_BATCH.div_ceil(usize::from(payload).max(1)),
        })
    }
}

impl Drop for BatchSocket {
    fn drop(&mut self) {
        // The task keeps the socket open.
        self.flusher.abort();
    }
}

/// Asks for larger buffers, since small ones lose packets when both ends share few cores. A refusal is no
/// error.
fn enlarge_buffers(socket: &UdpSocket) -> io::Result<()> {
    let state = UdpSocketState::new(socket.into())?;
    let _ = state.set_send_buffer_size(socket.into(), SOCKET_BUFFER);
    let _ = state.set_recv_buffer_size(socket.into(), SOCKET_BUFFER);
    let got = state.recv_buffer_size(socket.into())?;
    if got < SOCKET_BUFFER {
        tracing::debug!(
            got,
            wanted = SOCKET_BUFFER,
            "small UDP receive buffer; raise net.core.rmem_max for fewer lost packets"
        );
    }
    Ok(())
}

impl AsyncUdpSocket for BatchSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if self.joiner.take(transmit)? {
            return Ok(());
        }
        let Some(segment) = transmit.segment_size else {
            return self.inner.try_send(transmit);
        };
        if transmit.contents.len() <= MAX_BATCH {
            return self.inner.try_send(transmit);
        }
        let per_call = (MAX_BATCH / segment.max(1)).max(1);
        let mut parts = transmit.contents.chunks(per_call * segment.max(1));
        let send = |contents: &[u8]| {
            self.inner.try_send(&Transmit {
                contents,
                segment_size: Some(segment).filter(|_| contents.len() > segment),
                ..transmit.clone()
            })
        };
        if let Some(first) = parts.next() {
            send(first)?;
        }
        for part in parts {
            // The first part has left, so this reports success; the protocol repeats the lost rest.
            if send(part).is_err() {
                break;
            }
        }
        Ok(())
    }

    fn poll_recv(
        &self,
        cx: &mut Context<'_>,
        bufs: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        self.inner.poll_recv(cx, bufs, meta)
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.inner.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.inner.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.inner.max_receive_segments().min(self.receive_segments)
    }

    fn may_fragment(&self) -> bool {
        self.inner.may_fragment()
    }
}
