//! The settings of a transport, and the limits that follow from them.

use std::net::SocketAddr;
use std::time::Duration;

use super::congestion::CongestionControl;
use super::limits::{IDLE_TIMEOUT_MAX, IDLE_TIMEOUT_MIN, JUMBO_MTU, Mtu, Tuning};
use crate::network::LocalFacts;
use crate::pki::certs::credentials::Credentials;
use crate::types::Incarnation;

/// Settings of a [`RaftTransport`](super::RaftTransport).
#[derive(Clone, Debug)]
pub struct TransportOptions {
    /// The UDP address to listen on and to dial from; port 0 takes any free port.
    pub listen: SocketAddr,
    /// This node's certificate and key, and the CAs that it trusts.
    pub credentials: Credentials,
    /// The incarnation of this node's data directory.
    pub incarnation: Incarnation,
    /// Facts for the hello; see [`RaftNetwork::set_local`](crate::RaftNetwork::set_local).
    pub facts: LocalFacts,
    /// The key for stateless resets, kept in the data directory: with the same key after a restart, this
    /// node ends connections that peers still hold with its previous process. All zeros: a random key.
    pub reset_key: [u8; 32],
    /// Closes a connection on which the peer is silent for this long (500 ms to 10 s; three times the
    /// longest election timeout is a good value).
    pub idle_timeout: Duration,
    /// Sent to peers, which warn if theirs differs; milliseconds.
    pub heartbeat_interval_ms: u64,
    /// Sent to peers; milliseconds.
    pub election_timeout_min_ms: u64,
    /// Seeds the jitter of retry delays.
    pub seed: u64,
    /// Upper bound of path MTU discovery as UDP payload in bytes (1200 to 65 500). None: 65 500 on the
    /// loopback interface, else 1452, or up to 8952 where the route to a peer has jumbo frames.
    pub mtu: Option<u16>,
    /// Whether to close established connections when the peer's certificate expires. Without it an
    /// expired certificate only prevents new connections, so that a cluster whose certificates were
    /// forgotten continues, with errors in the log.
    pub strict_expiry: bool,
}

impl TransportOptions {
    /// Options with default values for all other fields.
    pub fn new(listen: SocketAddr, credentials: Credentials, incarnation: Incarnation) -> Self {
        Self {
            listen,
            credentials,
            incarnation,
            facts: LocalFacts::default(),
            reset_key: [0; 32],
            idle_timeout: Duration::from_millis(900),
            heartbeat_interval_ms: 50,
            election_timeout_min_ms: 150,
            seed: 0,
            mtu: None,
            strict_expiry: false,
        }
    }

    pub(super) fn mtu(&self) -> Mtu {
        match self.mtu {
            Some(payload) => Mtu::Fixed(payload),
            None if self.listen.ip().is_loopback() => Mtu::Loopback,
            None => Mtu::Route,
        }
    }
}

pub(super) fn tuning(options: &TransportOptions, congestion: CongestionControl) -> Tuning {
    Tuning {
        heartbeat_ms: options.heartbeat_interval_ms,
        idle_timeout: options.idle_timeout.clamp(IDLE_TIMEOUT_MIN, IDLE_TIMEOUT_MAX),
        mtu: options.mtu(),
        congestion,
    }
}

/// A node accepts this many bytes more than it sends. On loopback, that makes 65,527, the largest payload
/// that QUIC allows.
const RECEIVE_HEADROOM: u16 = 27;
/// Ethernet's MTU of 1500 less the headers of IPv4 and UDP. Any peer may send that much.
const MIN_RECEIVED_PAYLOAD: u16 = 1472;

/// The largest datagram that can be received.
pub(super) fn payload(options: &TransportOptions) -> u16 {
    match options.mtu() {
        Mtu::Route => JUMBO_MTU,
        other => other.bound().saturating_add(RECEIVE_HEADROOM).max(MIN_RECEIVED_PAYLOAD),
    }
}
