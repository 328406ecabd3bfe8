//! Plain quinn connections with the settings of [`RaftTransport`](super::RaftTransport): certificates
//! and their verification, windows, MTU and socket. Hidden; for benchmarks and tests that compare the
//! transport with them. Verification cannot be changed.

use std::io;
use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use quinn::{AsyncUdpSocket, Connection, Endpoint, TransportConfig};
use tokio::runtime::Handle;

use super::TransportOptions;
use super::dial::client_config;
use super::limits::{Side, transport_config, widen};
use super::options::{payload, tuning};
use super::reload::server_config;
use super::socket::BatchSocket;
use super::transport::new_endpoint;
use crate::network::LinkClass;
use crate::pki::identity::peer_dns_name;
use crate::types::NodeId;

/// One end: it accepts and dials.
#[derive(Debug)]
pub struct RawEnd {
    options: TransportOptions,
    endpoint: Endpoint,
    adjust: Adjust,
}

/// Changes quinn's settings.
pub type Adjust = fn(&mut TransportConfig);

impl RawEnd {
    /// Listens. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// If it cannot listen on the address.
    pub fn bind(options: TransportOptions) -> io::Result<Self> {
        let socket = UdpSocket::bind(options.listen)?;
        let socket = BatchSocket::new(socket, payload(&options), [&Handle::current()])?;
        Self::over(options, socket)
    }

    /// Listens on the given socket. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// If the endpoint cannot be set up.
    pub fn over(options: TransportOptions, socket: Arc<dyn AsyncUdpSocket>) -> io::Result<Self> {
        Self::new(options, socket, None)
    }

    /// As [`over`](Self::over), but quinn's random choices repeat, so that a run on a simulated network does too.
    ///
    /// # Errors
    /// If the endpoint cannot be set up.
    pub fn seeded(options: TransportOptions, socket: Arc<dyn AsyncUdpSocket>, seed: u8) -> io::Result<Self> {
        Self::new(options, socket, Some([seed; 32]))
    }

    fn new(options: TransportOptions, socket: Arc<dyn AsyncUdpSocket>, seed: Option<[u8; 32]>) -> io::Result<Self> {
        let endpoint = new_endpoint(&options, Default::default(), socket, seed)?;
        Ok(Self { options, endpoint, adjust: |_| {} })
    }

    /// Changes the settings of later connections.
    #[must_use]
    pub fn adjusted(mut self, adjust: Adjust) -> Self {
        let mut transport = transport_config(Side::Accept, tuning(&self.options, Default::default()));
        adjust(&mut transport);
        let server = server_config(&self.options.credentials, transport);
        self.endpoint.set_server_config(Some(server));
        self.adjust = adjust;
        self
    }

    /// The address that it listens on.
    ///
    /// # Errors
    /// Those of the socket.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        self.endpoint.local_addr()
    }

    /// Dials a node and verifies its identity.
    ///
    /// # Errors
    /// If the node cannot be reached or another one answers.
    pub async fn dial(&self, to: SocketAddr, node: NodeId, class: LinkClass) -> io::Result<Connection> {
        let credentials = &self.options.credentials;
        let mut transport = transport_config(Side::Dial(class), tuning(&self.options, Default::default()));
        (self.adjust)(&mut transport);
        let config = client_config(credentials.client(), transport);
        let name = peer_dns_name(credentials.cluster(), node);
        let dialled = self.endpoint.connect_with(config, to, &name);
        Ok(dialled.map_err(io::Error::other)?.await?)
    }

    /// Accepts the next peer, with the windows of the class.
    ///
    /// # Errors
    /// If its certificate is refused, or the endpoint has closed.
    pub async fn accept(&self, class: LinkClass) -> io::Result<Connection> {
        let incoming = self.endpoint.accept().await.ok_or(io::ErrorKind::NotConnected)?;
        let connection = incoming.await?;
        widen(&connection, class);
        Ok(connection)
    }

    /// Closes all connections and waits until the peers know.
    pub async fn close(&self) {
        self.endpoint.close(quinn::VarInt::from_u32(0), b"");
        self.endpoint.wait_idle().await;
    }
}
