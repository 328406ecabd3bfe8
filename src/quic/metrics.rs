//! Exports metrics of peers and connections through the `metrics` facade. See `docs/operations/metrics.md`.

use std::collections::HashMap;
use std::hash::Hash;
use std::time::Duration;

use metrics::{counter, describe_counter, describe_gauge, describe_histogram, gauge, histogram};

use super::link::Link;
use super::peer::Peer;
use super::state::Shared;
use super::stats::{LinkId, PeerTransportStats, Totals};
use crate::concurrency::lock;
use crate::labels::{Labels, NodeLabels};

/// The interval between two exports.
pub(super) const EXPORT_INTERVAL: Duration = Duration::from_secs(1);

macro_rules! names {
    ($($name:ident = $text:literal, $make:ident, $about:literal;)*) => {
        $(const $name: &str = concat!("conveyor_raft_transport_", $text);)*

        fn describe() {
            $($make!($name, $about);)*
        }

        /// The names of all metrics.
        #[cfg(test)]
        const NAMES: &[&str] = &[$($name,)*];
    };
}

names! {
    RTT = "rtt_seconds", describe_gauge, "estimated round trip";
    CWND = "cwnd_bytes", describe_gauge, "congestion window";
    MTU = "mtu_bytes", describe_gauge, "largest UDP payload found to pass";
    QUEUE = "queue_bytes", describe_gauge, "bytes queued to be written";
    UNACKED = "oldest_unacked_seconds", describe_gauge,
        "how long the oldest append or heartbeat has waited for its answer, 0 if none waits";
    STATE = "state", describe_gauge, "of a dialled class: 0 down, 1 dialling, 2 hellos, 3 up";
    HANDSHAKE = "handshake_seconds", describe_histogram, "handshake and hellos together";
    CONGESTION = "congestion_events_total", describe_counter,
        "times the congestion window was reduced";
    STALLS = "stalls_total", describe_counter, "streams abandoned because the peer read nothing";
    EPOCH = "epoch", describe_gauge, "the stream's epoch, modulo 2^32";
    LOST = "lost_packets_total", describe_counter, "packets lost";
    HOLES = "black_holes_total", describe_counter, "times the path stopped passing large packets";
    BYTES = "bytes_total", describe_counter, "bytes, headers of QUIC included";
    DATAGRAMS = "datagrams_total", describe_counter, "UDP datagrams";
    FRAMES = "frames_total", describe_counter, "frames by kind";
    CONNECTS = "connects_total", describe_counter, "connections that this node made";
    DOWNS = "downs_total", describe_counter, "how connections and attempts of this node ended";
    REFUSALS = "refusals_total", describe_counter, "peers refused, or refusing this node";
}

/// The counters of connections, some of them by direction, with their values.
fn counters(totals: &Totals) -> [(&'static str, Option<&'static str>, u64); 7] {
    [
        (LOST, None, totals.lost_packets),
        (CONGESTION, None, totals.congestion_events),
        (HOLES, None, totals.black_holes),
        (BYTES, Some("out"), totals.bytes_sent),
        (BYTES, Some("in"), totals.bytes_received),
        (DATAGRAMS, Some("out"), totals.datagrams_sent),
        (DATAGRAMS, Some("in"), totals.datagrams_received),
    ]
}

fn labels(node: NodeLabels, (peer, class, dialled): LinkId) -> Labels {
    let side = if dialled { "dialled" } else { "accepted" };
    let peer = peer.to_string();
    node.with(&[("peer", &peer), ("class", class.name()), ("side", side)])
}

/// Records how long the handshake and hellos of a connection took.
pub(super) fn record_handshake(node: NodeLabels, link: &Link, took: Duration) {
    histogram!(HANDSHAKE, &labels(node, link.id())).record(took.as_secs_f64());
}

/// The increase of a total since the last call.
fn since<K: Hash + Eq>(shown: &mut HashMap<K, u64>, key: K, total: u64) -> u64 {
    let before = shown.insert(key, total).unwrap_or_default();
    total.saturating_sub(before)
}

/// The totals of the last export, since counters take increments.
#[derive(Debug, Default)]
pub(super) struct Exporter(HashMap<(&'static str, Labels), u64>);

impl Exporter {
    fn count(&mut self, name: &'static str, labels: Labels, total: u64) {
        let counter = counter!(name, &labels);
        counter.increment(since(&mut self.0, (name, labels), total));
    }

    /// Exports the current values.
    pub(super) fn show(&mut self, shared: &Shared) {
        describe();
        let node = shared.labels();
        let (mut totals, links) = {
            let ended = lock(&shared.ended);
            (ended.clone(), lock(&shared.links).clone())
        };

        for &id in totals.keys() {
            if !links.iter().any(|link| link.id() == id) {
                show_link(&labels(node, id), id, None);
            }
        }
        for link in links {
            let id = link.id();
            let stats = link.stats();
            totals.entry(id).or_default().add(&stats);
            show_link(&labels(node, id), id, Some(&stats));
        }

        for (id, totals) in totals {
            for (name, direction, total) in counters(&totals) {
                let mut labels = labels(node, id);
                labels.extend(direction.map(|to| ("dir", to.to_owned())));
                self.count(name, labels, total);
            }
        }

        let peers: Vec<_> = lock(&shared.peers).values().cloned().collect();
        for peer in peers {
            self.show_peer(node, &peer);
        }
        for (reason, total) in shared.refusals.counts() {
            self.count(REFUSALS, node.with(&[("reason", reason)]), total);
        }
    }

    fn show_peer(&mut self, node: NodeLabels, peer: &Peer) {
        let id = peer.node.to_string();
        let with = |more: &[(&'static str, &str)]| node.with(&[&[("peer", &*id)], more].concat());
        for frames in peer.counters.frames() {
            for (direction, total) in [("out", frames.sent), ("in", frames.received)] {
                let labels = with(&[("dir", direction), ("kind", frames.kind)]);
                self.count(FRAMES, labels, total);
            }
        }

        for dialled in peer.counters.dialled() {
            let class = ("class", dialled.class.name());
            gauge!(STATE, &with(&[class])).set(f64::from(dialled.state as u8));
            self.count(CONNECTS, with(&[class]), dialled.connects);
            self.count(STALLS, with(&[class]), dialled.stalls);
            for (reason, total) in dialled.downs {
                self.count(DOWNS, with(&[class, ("reason", reason)]), total);
            }
        }
    }
}

/// Sets the gauges of a connection; none if it has ended.
fn show_link(labels: &Labels, (_, class, dialled): LinkId, link: Option<&PeerTransportStats>) {
    let set = |name: &'static str, value: Option<f64>| {
        gauge!(name, labels).set(value.unwrap_or(f64::NAN));
    };
    set(RTT, link.map(|link| link.rtt.as_secs_f64()));
    set(CWND, link.map(|link| link.cwnd as f64));
    set(MTU, link.map(|link| link.mtu.into()));
    set(EPOCH, link.map(|link| f64::from(link.epoch as u32)));
    set(QUEUE, Some(link.map_or(0.0, |link| link.queued_bytes as f64)));
    // Only the core's requests have answers.
    if dialled && class.messages().is_some() {
        let oldest = link.and_then(|link| link.oldest_unanswered);
        set(UNACKED, Some(oldest.unwrap_or_default().as_secs_f64()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::network::LinkClass;
    use crate::wire::Kind;

    #[test]
    fn every_figure_of_the_transport_is_documented() {
        let text = include_str!("../../docs/operations/metrics.md");
        for name in NAMES {
            assert!(text.contains(&format!("`{name}`")), "{name}");
        }
        for class in LinkClass::ALL {
            assert!(text.contains(&format!("`{}`", class.name())));
        }
        for name in Kind::ALL.map(Kind::name) {
            assert!(text.contains(&format!("`{name}`")), "{name}");
        }
    }

    #[test]
    fn totals_are_shown_as_what_came_since() {
        let mut shown = HashMap::new();
        assert_eq!(since(&mut shown, 1, 5), 5);
        assert_eq!(since(&mut shown, 1, 5), 0);
        assert_eq!(since(&mut shown, 2, 7), 7);
        assert_eq!(since(&mut shown, 1, 9), 4);
    }
}
