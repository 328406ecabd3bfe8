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
use tokio::runtime::{self, Handle};
use tokio::task::JoinSet;

use self::join::{Joiner, MAX_BATCH};
use super::limits::SOCKET_BUFFER;

/// The size of a receive buffer that never truncates a batch from the kernel.
const RECEIVE_BATCH: usize = 65_536;

#[derive(Debug)]
pub(super) struct BatchSocket {
    inner: Arc<dyn AsyncUdpSocket>,
    /// One for each runtime: a joiner is locked during its system calls, and waits for the tasks of its own thread.
    joiners: Vec<(runtime::Id, Arc<Joiner>)>,
    /// The flushing tasks keep the socket open, and are aborted when this set is dropped.
    _flushers: JoinSet<()>,
    /// Datagrams that one receive buffer must be able to hold.
    receive_segments: usize,
}

impl BatchSocket {
    /// Wraps a bound socket, on which the `runtimes` will send. `payload` is the largest datagram that will be
    /// received. Must be called within the tokio runtime that is to poll the socket.
    pub(super) fn new<'a>(
        socket: UdpSocket,
        payload: u16,
        runtimes: impl IntoIterator<Item = &'a Handle>,
    ) -> io::Result<Arc<Self>> {
        enlarge_buffers(&socket, SOCKET_BUFFER)?;
        let inner = TokioRuntime.wrap_udp_socket(socket)?;
        Ok(Self::over(inner, payload, runtimes))
    }

    fn over<'a>(
        inner: Arc<dyn AsyncUdpSocket>,
        payload: u16,
        runtimes: impl IntoIterator<Item = &'a Handle>,
    ) -> Arc<Self> {
        let mut joiners = Vec::new();
        let mut flushers = JoinSet::new();
        for runtime in runtimes {
            let joiner = Arc::new(Joiner::new(Arc::clone(&inner)));
            flushers.spawn_on(Arc::clone(&joiner).flush(), runtime);
            joiners.push((runtime.id(), joiner));
        }

        Arc::new(Self {
            inner,
            joiners,
            _flushers: flushers,
            receive_segments: RECEIVE_BATCH.div_ceil(usize::from(payload).max(1)),
        })
    }

    /// The joiner of the calling thread's runtime.
    fn joiner(&self) -> Option<&Joiner> {
        let current = Handle::try_current().ok()?.id();
        self.joiners.iter().find(|(id, _)| *id == current).map(|(_, joiner)| &**joiner)
    }
}

/// Asks for buffers of `wanted` bytes, and logs if the kernel allows less. Returns whether it allows them.
///
/// A small receive buffer loses packets. A small send buffer fills with the packets to one slow peer, and then holds up
/// the heartbeats to all others.
fn enlarge_buffers(socket: &UdpSocket, wanted: usize) -> io::Result<bool> {
    let state = UdpSocketState::new(socket.into())?;
    let _ = state.set_send_buffer_size(socket.into(), wanted);
    let _ = state.set_recv_buffer_size(socket.into(), wanted);

    // Linux reports twice the size that it has granted: see socket(7).
    let factor = if cfg!(target_os = "linux") { 2 } else { 1 };
    let receive = state.recv_buffer_size(socket.into())? / factor;
    let send = state.send_buffer_size(socket.into())? / factor;
    if receive.min(send) >= wanted {
        return Ok(true);
    }

    let advice = format!(
        "the kernel allows UDP buffers of only {} KiB to receive and {} KiB to send, so replication is slower and one \
         slow peer can delay all heartbeats: run `sysctl -w net.core.rmem_max={wanted} net.core.wmem_max={wanted}` \
         on the host",
        receive >> 10,
        send >> 10,
    );
    // A cluster on loopback is a trial, and has no slow links.
    if socket.local_addr()?.ip().is_loopback() {
        tracing::info!("{advice}");
    } else {
        tracing::warn!("{advice}");
    }
    Ok(false)
}

impl AsyncUdpSocket for BatchSocket {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.inner).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        if let Some(joiner) = self.joiner()
            && joiner.take(transmit)?
        {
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
                segment_size: (contents.len() > segment).then_some(segment),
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
