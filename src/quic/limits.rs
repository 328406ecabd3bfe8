//! The limits of the transport, and quinn's settings, several of which are unbounded by default.

use std::time::Duration;

use quinn::{AckFrequencyConfig, Connection, IdleTimeout, MtuDiscoveryConfig, TransportConfig, VarInt};

use super::congestion::CongestionControl;
use crate::config::limits::{MAX_FRAME_BODY, MAX_INFLIGHT, MAX_INFLIGHT_APPENDS};
use crate::network::LinkClass;

const KIB: u32 = 1 << 10;
const MIB: u32 = 1 << 20;

/// A dialer's first limit for a handshake with both hellos; quinn has no handshake timer.
pub(super) const HELLO_TIMEOUT: Duration = Duration::from_secs(2);
/// A dialer's longest limit, and the acceptor's.
pub(super) const HELLO_TIMEOUT_MAX: Duration = Duration::from_secs(8);
/// Concurrent handshakes; more are refused.
pub(super) const MAX_HANDSHAKES: usize = 32;
/// Further handshakes reserved for members: validated addresses from which a member last connected.
pub(super) const MEMBER_HANDSHAKES: usize = 16;
/// From this number of handshakes on, addresses are validated by a round trip first.
pub(super) const RETRY_FROM: usize = 16;
/// Accepted connections per known peer.
pub(super) const CONNECTIONS_PER_PEER: usize = 4;
/// Accepted connections beyond [`CONNECTIONS_PER_PEER`].
pub(super) const CONNECTIONS_OVER: usize = 16;
/// A stream is abandoned when quinn accepts nothing and nothing is delivered for this long. A peer that
/// reads opens its window in steps of an eighth, which take long on a slow link.
pub(super) const STALL: Duration = Duration::from_secs(2);
/// Faster writes are not checked for progress.
pub(super) const QUICK: Duration = Duration::from_millis(250);
/// Consecutive stalls that close the connection.
pub(super) const STALLS: u32 = 3;
/// The shortest idle timeout that a node may have.
pub(super) const IDLE_TIMEOUT_MIN: Duration = Duration::from_millis(500);
/// The longest one.
pub(super) const IDLE_TIMEOUT_MAX: Duration = Duration::from_secs(10);
/// The first delay of a dialer after failures; doubles up to [`BACKOFF_MAX`].
pub(super) const BACKOFF_MIN: Duration = Duration::from_millis(20);
/// The longest delay of a dialer after failures.
pub(super) const BACKOFF_MAX: Duration = Duration::from_secs(2);
/// The longest delay after a malformed frame.
pub(super) const BACKOFF_LONG: Duration = Duration::from_secs(60);
/// Bytes queued for a data stream, including those being written.
pub(super) const QUEUE_BYTES: usize = MAX_INFLIGHT;
/// Frames queued for a data stream.
pub(super) const QUEUE_FRAMES: usize = MAX_INFLIGHT_APPENDS;
/// Acks queued for a data stream, control frames for a control stream.
pub(super) const QUEUE_REPLIES: usize = 1024;
/// Control frames queued for one stream.
pub(super) const QUEUE_CONTROL: usize = 64;
/// Unanswered appends and heartbeats whose times are kept, for the metrics.
pub(super) const UNANSWERED: usize = 2 * MAX_INFLIGHT_APPENDS;
/// Body bytes of a peer's appends that may wait for the core before reading stops: two of the largest
/// usual frames. A frame with a large command waits alone.
pub(super) const UNREAD_BYTES: usize = 2 * MAX_FRAME_BODY;
/// A peer's appends that may wait for the core. Each pins the batch of datagrams that carried it.
pub(super) const UNREAD_FRAMES: usize = MAX_INFLIGHT_APPENDS;
/// Shorter runs are copied behind their header, which costs less than a chunk of their own in quinn.
pub(super) const COPY_BELOW: usize = 4 << 10;
/// The longest chunk given to quinn, which counts a partly acknowledged one in full.
pub(super) const CHUNK: usize = 256 << 10;
/// The requested size of the socket's buffers.
pub(super) const SOCKET_BUFFER: usize = 4 << 20;
/// The loopback interface's MTU less headers, rounded.
const LOOPBACK_MTU: u16 = 65_500;
/// Ethernet's MTU less headers, quinn's default.
pub(super) const ETHERNET_MTU: u16 = 1452;
/// The usual MTU of jumbo frames less headers.
pub(super) const JUMBO_MTU: u16 = 9000 - HEADERS;
/// Bytes of the headers of IPv6 and UDP.
const HEADERS: u16 = 48;

/// The round trip assumed before one is measured. With quinn's 333 ms a first packet that is lost while
/// the peer starts would be repeated only after a second.
const INITIAL_RTT: Duration = Duration::from_millis(50);
/// The initial congestion window in packets of the largest size (RFC 9002 has 10 of 1200).
const INITIAL_WINDOW_PACKETS: u64 = 16;

/// How long a peer may delay an acknowledgement. The repair of a last lost packet waits this long too, and QUIC's
/// default is 25 ms.
const ACK_DELAY: Duration = Duration::from_millis(2);

/// A packet is lost once this many later ones have arrived. QUIC's default of 3 takes a slightly late packet for lost,
/// and unlike TCP, quinn neither adapts that number nor takes the verdict back.
const LOST_AFTER_PACKETS: u32 = 32;
/// An overtaken packet is also lost after this many round trips. QUIC's default is 9/8.
const LOST_AFTER_ROUND_TRIPS: f32 = 1.5;

/// The side and class of a connection, which set its limits. The acceptor learns the class from the
/// hello, so it begins with the smallest windows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Side {
    Dial(LinkClass),
    Accept,
}

/// Windows of small classes and of directions that carry only acknowledgements.
const SMALL_CONNECTION_WINDOW: u32 = 160 * KIB;
const SMALL_STREAM_WINDOW: u32 = 64 * KIB;
/// Data: 10 Gbit/s for 0.5 ms are 0.6 MiB, 1 Gbit/s for 30 ms are 3.6 MiB.
const DATA_STREAM_WINDOW: u32 = 4 * MIB;
/// More than two streams, so that an unread old epoch never blocks the new one.
const DATA_CONNECTION_WINDOW: u32 = 9 * MIB;
const DATA_SEND_WINDOW: u32 = 8 * MIB;
/// Bulk: all chunks that a sender may have in flight.
const BULK_WINDOW: u32 = MAX_INFLIGHT as u32;
/// Forward: two of the largest proposals, and a part of the next.
const FORWARD_CONNECTION_WINDOW: u32 = 25 * MIB / 4;
const FORWARD_SEND_WINDOW: u32 = 4 * MIB;
/// Answers to forwarded proposals, which carry their responses.
const ANSWER_WINDOW: u32 = RESPONSE_BYTES as u32;
/// Proposals for one peer from which on those that do not wait for room are refused.
pub(super) const FORWARDS: usize = crate::config::limits::MAX_FORWARDS;
/// Unanswered proposals forwarded to one peer. The sender holds more back; the leader does not read them.
pub(super) const FORWARDS_IN_FLIGHT: usize = crate::config::limits::MAX_FORWARDS_IN_FLIGHT;
/// The bytes of the unanswered proposals forwarded to one peer; a single proposal may be larger.
pub(super) const FORWARD_BYTES: usize = crate::config::limits::MAX_FORWARD_BYTES;
/// Unsent responses to one peer, bytes; a single response may be larger.
pub(super) const RESPONSE_BYTES: usize = crate::config::limits::MAX_FORWARD_RESPONSE_BYTES;
/// Unanswered questions of one peer before reading stops.
pub(super) const QUESTIONS: usize = crate::config::limits::MAX_QUESTIONS;
/// A forward connection that is idle for this long is closed.
pub(super) const FORWARD_IDLE: Duration = Duration::from_secs(5);
/// How long after a proposal's deadline this node waits for the leader's answer.
pub(crate) const FORWARD_GRACE: Duration = Duration::from_millis(100);
/// Open streams of a data connection: an old epoch and the new one.
const DATA_STREAMS: u32 = 2;

/// What bounds the discovery of a path's MTU.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Mtu {
    /// The loopback interface, whose MTU one probe confirms.
    Loopback,
    /// The route to each peer, which may have jumbo frames.
    Route,
    /// A configured UDP payload.
    Fixed(u16),
}

impl Mtu {
    /// The largest UDP payload, unless a route raises it.
    pub(super) fn bound(self) -> u16 {
        match self {
            Self::Loopback => LOOPBACK_MTU,
            Self::Route => ETHERNET_MTU,
            Self::Fixed(payload) => payload.clamp(1200, LOOPBACK_MTU),
        }
    }
}

/// The settings that options change.
#[derive(Clone, Copy, Debug)]
pub(super) struct Tuning {
    pub(super) heartbeat_ms: u64,
    pub(super) idle_timeout: Duration,
    pub(super) mtu: Mtu,
    pub(super) congestion: CongestionControl,
}

impl Tuning {
    /// The silence after which a dialer sends a packet. Most connections of an idle cluster carry nothing else. Three
    /// heartbeats are at most an election timeout, in which a peer's restart should be noticed.
    pub(super) fn keep_alive(&self) -> Duration {
        Duration::from_millis(self.heartbeat_ms.saturating_mul(3)).clamp(IDLE_TIMEOUT_MIN / 4, self.idle_timeout / 4)
    }
}

/// quinn's settings for one side of a connection.
pub(super) fn transport_config(side: Side, tuning: Tuning) -> TransportConfig {
    let mut config = TransportConfig::default();
    let idle_ms = u32::try_from(tuning.idle_timeout.as_millis()).unwrap_or(u32::MAX);
    config
        .max_idle_timeout(Some(IdleTimeout::from(VarInt::from_u32(idle_ms))))
        .max_concurrent_uni_streams(VarInt::from_u32(0))
        .datagram_receive_buffer_size(None)
        .crypto_buffer_size(16 << 10)
        .allow_spin(false);
    config.initial_rtt(INITIAL_RTT);

    // MTU probes count against the congestion window: with quinn's default of ten small packets, the
    // first 64 KiB probe would delay the hello and every close frame.
    let initial_window = u64::from(tuning.mtu.bound()) * INITIAL_WINDOW_PACKETS;
    config.congestion_controller_factory(tuning.congestion.factory(initial_window));

    let mut acks = AckFrequencyConfig::default();
    acks.max_ack_delay(Some(ACK_DELAY));
    // A late packet is acknowledged at once, before it counts as lost.
    acks.reordering_threshold(VarInt::from_u32(1));
    config.ack_frequency_config(Some(acks)).packet_threshold(LOST_AFTER_PACKETS).time_threshold(LOST_AFTER_ROUND_TRIPS);

    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(tuning.mtu.bound());
    if tuning.mtu == Mtu::Loopback {
        // With a least step of more than half the range, quinn probes only the upper bound. A search would send a dozen
        // probes full of padding, which the receiver parses byte by byte: a second's work in a debug build.
        discovery.minimum_change(LOOPBACK_MTU / 3 * 2);
    }
    config.mtu_discovery_config(Some(discovery));

    let (streams, stream, connection, send) = match side {
        Side::Dial(class) => {
            config.keep_alive_interval(Some(tuning.keep_alive()));
            let send = match class {
                LinkClass::Control => SMALL_CONNECTION_WINDOW,
                LinkClass::Data => DATA_SEND_WINDOW,
                LinkClass::Bulk => BULK_WINDOW,
                LinkClass::Forward => FORWARD_SEND_WINDOW,
            };
            match class {
                LinkClass::Forward => (0, ANSWER_WINDOW, ANSWER_WINDOW, send),
                _ => (0, SMALL_STREAM_WINDOW, SMALL_CONNECTION_WINDOW, send),
            }
        }
        Side::Accept => {
            // Due only if the dialer's is late, as when this node has the shorter timeout.
            config.keep_alive_interval(Some(tuning.idle_timeout / 3));
            let window = SMALL_CONNECTION_WINDOW;
            (1, DATA_STREAM_WINDOW, window, window)
        }
    };
    config
        .max_concurrent_bidi_streams(VarInt::from_u32(streams))
        .stream_receive_window(VarInt::from_u32(stream))
        .receive_window(VarInt::from_u32(connection))
        .send_window(send.into());
    config
}

/// Lets a connection probe for packets as large as its route allows, since most of QUIC's cost is for each packet.
/// The initial window stays, because a later hop may allow less.
pub(super) fn discover_up_to(route_mtu: u32, config: &mut TransportConfig) {
    let payload = u16::try_from(route_mtu).map_or(u16::MAX, |mtu| mtu.saturating_sub(HEADERS));
    let mut discovery = MtuDiscoveryConfig::default();
    discovery.upper_bound(payload.clamp(ETHERNET_MTU, JUMBO_MTU));
    config.mtu_discovery_config(Some(discovery));
}

/// Sets the acceptor's windows once the hello has stated the class.
pub(super) fn widen(connection: &Connection, class: LinkClass) {
    let window = match class {
        LinkClass::Control => return,
        LinkClass::Data => {
            connection.set_max_concurrent_bi_streams(VarInt::from_u32(DATA_STREAMS));
            DATA_CONNECTION_WINDOW
        }
        LinkClass::Bulk => BULK_WINDOW,
        LinkClass::Forward => {
            connection.set_send_window(ANSWER_WINDOW.into());
            FORWARD_CONNECTION_WINDOW
        }
    };
    connection.set_receive_window(VarInt::from_u32(window));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn jumbo_frames_are_probed_only_as_far_as_the_route_allows() {
        for (route, bound) in [(1280, 1452), (1500, 1452), (4000, 3952), (65_536, 8952)] {
            let mut config = TransportConfig::default();
            discover_up_to(route, &mut config);
            // quinn's settings have no getters.
            let shown = format!("{config:?}");
            assert!(shown.contains(&format!("upper_bound: {bound},")), "{route}: {shown}");
        }
    }
}
