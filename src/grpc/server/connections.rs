//! The table of open client connections, through which a reload or a shutdown closes them.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::sync::oneshot;

use crate::concurrency::lock;
use crate::pki::company::verifier::TrustKind;
use crate::pki::tls::validity;

/// The open connections of an edge. Each runs in a task of its own, which ends when its entry here is removed.
#[derive(Default)]
pub(crate) struct Connections(Mutex<Table>);

#[derive(Default)]
struct Table {
    next: u64,
    /// Dropping a sender ends its connection.
    live: HashMap<u64, (Option<Client>, oneshot::Sender<!>)>,
    closed: bool,
}

/// The client of a connection with TLS.
pub(crate) struct Client {
    pub(crate) chain: Vec<CertificateDer<'static>>,
    pub(crate) name: String,
    pub(crate) from: SocketAddr,
    /// The trust that has accepted `chain`, if there is one.
    pub(crate) trust: Option<TrustKind>,
}

impl Client {
    /// Since the Unix epoch, when the certificate or its issuer is no longer valid. Each is valid through its last
    /// second.
    fn expired(&self) -> Option<Duration> {
        let (leaf, issuers) = self.chain.split_first()?;
        // A connection whose end is unknown must not last for ever.
        let end = |certificate| validity(certificate).map_or(0, |(_, until)| until.as_secs() + 1);
        // An intermediate that has expired already is not on the verified path.
        let now = UnixTime::now().as_secs();
        let ends = issuers.iter().map(end).filter(|end| *end >= now);
        Some(Duration::from_secs(ends.fold(end(leaf), u64::min)))
    }
}

impl Connections {
    pub(super) fn add(self: &Arc<Self>, client: Option<Client>) -> Registration {
        let (alive, end) = oneshot::channel();
        let expired = client.as_ref().and_then(Client::expired);
        let mut connections = lock(&self.0);
        let number = connections.next;
        connections.next += 1;
        if !connections.closed {
            connections.live.insert(number, (client, alive));
        }
        Registration { number, connections: Arc::clone(self), end, expired }
    }

    pub(crate) fn len(&self) -> usize {
        lock(&self.0).live.len()
    }

    /// Ends the connections whose client is not `wanted`. Returns how many stay, and how many ended.
    pub(super) fn retain(&self, wanted: impl Fn(&Client) -> bool) -> (usize, usize) {
        let mut connections = lock(&self.0);
        let before = connections.live.len();
        let live = &mut connections.live;
        live.retain(|_, (client, _)| client.as_ref().is_none_or(&wanted));
        (live.len(), before - live.len())
    }

    /// Ends all connections, present and future.
    pub(crate) fn end(&self) {
        let mut connections = lock(&self.0);
        connections.closed = true;
        connections.live.clear();
    }
}

/// The entry of a connection, removed when it is dropped.
pub(super) struct Registration {
    number: u64,
    connections: Arc<Connections>,
    pub(crate) end: oneshot::Receiver<!>,
    /// When the connection has to end, since the Unix epoch.
    pub(super) expired: Option<Duration>,
}

impl Drop for Registration {
    fn drop(&mut self) {
        lock(&self.connections.0).live.remove(&self.number);
    }
}
