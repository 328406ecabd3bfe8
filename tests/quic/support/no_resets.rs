//! An endpoint that ignores stateless resets.
//!
//! A node forgets a closed connection after three probe timeouts, and then answers its packets with a reset. A peer
//! that was not scheduled for that long reads the close and the reset together, and quinn then reports only the reset.

use std::io::{self, IoSliceMut};
use std::net::{SocketAddr, UdpSocket};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use quinn::udp::{RecvMeta, Transmit};
use quinn::{
    AsyncUdpSocket, ConnectionId, ConnectionIdGenerator, Endpoint, EndpointConfig, Runtime, TokioRuntime, UdpPoller,
};
use quinn_proto::HashedConnectionIdGenerator;

const LONG_HEADER: u8 = 0x80;

pub(super) fn endpoint(socket: UdpSocket) -> io::Result<Endpoint> {
    let mut config = EndpointConfig::default();
    config.cid_generator(|| Box::new(ids()));
    let socket = NoResets(TokioRuntime.wrap_udp_socket(socket)?);
    Endpoint::new_with_abstract_socket(config, None, Arc::new(socket), Arc::new(TokioRuntime))
}

fn ids() -> HashedConnectionIdGenerator {
    HashedConnectionIdGenerator::from_key(1)
}

/// A reset has a short header, with random bytes in place of a connection ID (RFC 9000, section 10.3).
fn is_reset(datagram: &[u8]) -> bool {
    let ids = ids();
    let id = datagram.get(1..=ids.cid_len()).map(ConnectionId::new);
    id.is_some_and(|id| datagram[0] & LONG_HEADER == 0 && ids.validate(&id).is_err())
}

#[derive(Debug)]
struct NoResets(Arc<dyn AsyncUdpSocket>);

impl AsyncUdpSocket for NoResets {
    fn create_io_poller(self: Arc<Self>) -> Pin<Box<dyn UdpPoller>> {
        Arc::clone(&self.0).create_io_poller()
    }

    fn try_send(&self, transmit: &Transmit<'_>) -> io::Result<()> {
        self.0.try_send(transmit)
    }

    fn poll_recv(
        &self,
        context: &mut Context<'_>,
        buffers: &mut [IoSliceMut<'_>],
        meta: &mut [RecvMeta],
    ) -> Poll<io::Result<usize>> {
        let count = ready!(self.0.poll_recv(context, buffers, meta))?;
        for (buffer, meta) in buffers.iter_mut().zip(&meta[..count]) {
            let datagrams = buffer[..meta.len].chunks_mut(meta.stride.max(1));
            for reset in datagrams.filter(|datagram| is_reset(datagram)) {
                reset.fill(0);
            }
        }
        Poll::Ready(Ok(count))
    }

    fn local_addr(&self) -> io::Result<SocketAddr> {
        self.0.local_addr()
    }

    fn max_transmit_segments(&self) -> usize {
        self.0.max_transmit_segments()
    }

    fn max_receive_segments(&self) -> usize {
        self.0.max_receive_segments()
    }

    fn may_fragment(&self) -> bool {
        self.0.may_fragment()
    }
}
