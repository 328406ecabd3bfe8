//! Metrics of peers and connections.

use std::time::{Duration, Instant};

use conveyor_raft::core::Class;
use conveyor_raft::network::{LinkClass, NetworkEvent, RaftNetwork, SendOutcome};
use conveyor_raft::quic::{Credentials, DialledClass, LinkState, PeerTransport, PeerTransportStats};
use conveyor_raft::types::{Incarnation, LogId};

use crate::common::certs::{ca_of, crl};
use crate::common::counters::counters;
use crate::common::own_process::in_own_process;
use crate::common::test_recorder::Figures;
use crate::support::{Node, append, certs, mesh, options, run_of, until};

/// Finds series by the parts of their text, which is `name{label=value,...}`.
struct Seen(&'static Figures);

impl Seen {
    /// The values of the series whose text has all these parts.
    fn values(&self, parts: &[&str]) -> Vec<u64> {
        let mut values = Vec::new();
        for (series, value) in self.0.all() {
            let labels = series.labels.iter();
            let mut labels: Vec<_> = labels.map(|(name, value)| format!("{name}={value}")).collect();
            labels.sort();
            let text = format!("{}{{{}}}", series.name, labels.join(","));
            if parts.iter().all(|part| text.contains(part)) {
                values.push(value);
            }
        }
        values
    }

    fn sum(&self, parts: &[&str]) -> u64 {
        self.values(parts).iter().sum()
    }

    /// How many series have this in their text.
    fn names(&self, part: &str) -> usize {
        self.values(&[part]).len()
    }

    fn gauge(&self, parts: &[&str]) -> f64 {
        f64::from_bits(self.sum(parts))
    }

    fn wait(&self, parts: &[&str], least: u64) -> u64 {
        let end = Instant::now() + Duration::from_secs(10);
        loop {
            let sum = self.sum(parts);
            if sum >= least {
                return sum;
            }
            let seen = self.0.series();
            assert!(Instant::now() < end, "{parts:?} is {sum}: {seen:#?}");
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

#[test]
fn metrics_of_peers_and_connections_are_recorded() {
    if !in_own_process() {
        return;
    }
    let seen = Seen(counters());
    let certs = certs(&[1, 2]);
    let mut nodes = mesh(&certs, &[1, 2]);
    let two = nodes.pop().expect("two");
    let mut one = nodes.pop().expect("one");
    let (_, epoch) = one.both_up(2);
    for seq in 1..=5 {
        one.send(2, &append(epoch, seq, LogId::default(), 0), &[]);
    }
    // Node 2 gets them, and both count each once, however often they are shown.
    let of_one = ["node=1", "peer=2"];
    let with = |more: &[&'static str]| [&of_one[..], more].concat();
    let sent = with(&["frames_total", "dir=out", "kind=append"]);
    assert_eq!(seen.wait(&sent, 5), 5);
    let got = ["node=2", "peer=1", "frames_total", "dir=in", "kind=append"];
    assert_eq!(seen.wait(&got, 5), 5);
    std::thread::sleep(Duration::from_millis(1200));
    assert_eq!((seen.sum(&sent), seen.sum(&got)), (5, 5));
    let dialled = with(&["class=data", "side=dialled"]);
    let of = |name: &'static str| [&dialled[..], &[name]].concat();
    assert!(seen.gauge(&of("rtt_seconds")) > 0.0);
    assert!(seen.gauge(&of("cwnd_bytes")) >= 1200.0);
    assert!(seen.gauge(&of("mtu_bytes")) >= 1200.0);
    assert_eq!(seen.gauge(&of("queue_bytes")), 0.0);
    assert_eq!(seen.gauge(&of("epoch{")), f64::from(epoch as u32));
    for dir in ["dir=in", "dir=out"] {
        assert!(seen.sum(&[&of("datagrams_total")[..], &[dir]].concat()) > 0);
        assert!(seen.sum(&[&of("bytes_total")[..], &[dir]].concat()) > 500);
    }
    let hands = "handshake_seconds";
    for side in ["side=dialled", "side=accepted"] {
        assert_eq!(seen.wait(&with(&[hands, "class=data", side]), 1), 1);
    }
    let handshakes = counters().last_records("transport_handshake_seconds");
    let is_in_seconds = |value: &f64| *value > 0.0 && *value < 60.0;
    assert!(!handshakes.is_empty() && handshakes.iter().all(is_in_seconds), "{handshakes:?}");
    let state = with(&["state{", "class=data"]);
    assert_eq!(seen.gauge(&state), 3.0, "up");
    assert_eq!(seen.gauge(&with(&["state{", "class=bulk"])), 0.0, "not wanted");
    // The appends that were sent get no answer.
    let end = Instant::now() + Duration::from_secs(10);
    while seen.gauge(&of("oldest_unacked_seconds")) <= 1.0 {
        assert!(Instant::now() < end, "it grows");
        std::thread::sleep(Duration::from_millis(20));
    }
    let links = one.transport.stats();
    let waits = |link: &PeerTransportStats| link.oldest_unanswered.is_some();
    let waiting: Vec<_> = links.iter().filter(|link| waits(link)).collect();
    assert_eq!(waiting.len(), 1, "{waiting:?}");
    assert_eq!((waiting[0].class, waiting[0].dialled), (LinkClass::Data, true));
    let data = with(&["connects_total", "class=data"]);
    assert_eq!(seen.sum(&data), 1);
    let of_two = one.transport.observer().peer(2);
    let of_data = |of: &&DialledClass| of.class == LinkClass::Data;
    let dialled = of_two.dialled.iter().find(of_data).expect("of each class");
    assert_eq!((dialled.state, dialled.connects), (LinkState::Up, 1));
    assert_eq!(of_two.reconnects(), 0);
    assert!(of_two.rtt().is_some());
    let appends = of_two.frames.iter().find(|of| of.kind == "append");
    assert_eq!(appends.map(|of| (of.sent, of.received)), Some((5, 0)));
    assert_eq!(one.transport.observer().peer(3), PeerTransport::default());
    // Node 2 takes nothing: what came is not dealt with, and what is queued for it waits for 2 s.
    let run = run_of(LogId::new(1, 1), 1, 1 << 20);
    let (mut seq, end) = (6, Instant::now() + Duration::from_secs(20));
    while seen.sum(&with(&["stalls_total", "class=data"])) == 0 {
        let more = append(epoch, seq, LogId::new(1, 1), 1);
        let outcome = one.transport.send(2, &more, std::slice::from_ref(&run));
        seq += u64::from(outcome == SendOutcome::Sent);
        assert!(Instant::now() < end, "no stall after {seq} appends");
        std::thread::sleep(Duration::from_millis(2));
    }
    assert!(seen.names("congestion_events_total") >= 8, "of each connection");
    // Gone, there again, and gone again: both are counted, and what is shown is of now.
    let mut restarted = options(&certs, 2);
    restarted.listen = two.address;
    let mut there = Some(two);
    for times in 1..=2 {
        assert!(seen.wait(&data, times) >= times);
        drop(there.take());
        let end = Instant::now() + Duration::from_secs(10);
        while seen.gauge(&state) == 3.0 {
            assert!(Instant::now() < end, "no longer up");
            std::thread::sleep(Duration::from_millis(20));
        }
        let ended = with(&["downs_total", "class=data", "reason=shutdown"]);
        assert!(seen.wait(&ended, times) >= times);
        for waits in ["oldest_unacked_seconds", "queue_bytes"] {
            assert_eq!(seen.gauge(&of(waits)), 0.0, "{waits}: nothing is there");
        }
        if times == 1 {
            there = Some(Node::with(restarted.clone()));
            one.both_up(2);
            // On a busy machine the new connection may be lost once more, and its stream gets another epoch.
            let end = Instant::now() + Duration::from_secs(10);
            while [0.0, f64::from(epoch as u32)].contains(&seen.gauge(&of("epoch{"))) {
                assert!(Instant::now() < end, "that of the new stream");
                std::thread::sleep(Duration::from_millis(20));
            }
            assert!(one.transport.observer().peer(2).reconnects() >= 1);
        }
    }
    let ends = one.transport.observer().certificate_ends();
    let names: Vec<_> = ends.iter().map(|(name, _)| name.as_str()).collect();
    assert_eq!(names, ["peer", "peer-ca"]);
}

/// Also those that began and ended between two exports.
#[test]
fn ended_connections_stay_in_the_counters_and_leave_the_gauges() {
    if !in_own_process() {
        return;
    }
    let seen = Seen(counters());
    let certs = certs(&[1, 2]);
    let [mut one, two] = [1, 2].map(|id| Node::patient(&certs, id));
    let (prev, mut sent) = (LogId::new(1, 0), 0);
    for _ in 0..4 {
        one.transport.set_peers(&[two.peer()]);
        let epoch = one.up(2, Class::Data);
        one.send(2, &append(epoch, 1, prev, 1), &[run_of(prev, 1, 1 << 20)]);
        two.wait(|event| matches!(event, NetworkEvent::Message { .. }).then_some(()));
        sent += 1 << 20;
        one.transport.set_peers(&[]);
        one.down(2, Class::Data);
    }
    for (side, dir) in [("side=dialled", "dir=out"), ("side=accepted", "dir=in")] {
        seen.wait(&["bytes_total", "class=data", side, dir], sent);
        for name in ["rtt_seconds", "cwnd_bytes", "mtu_bytes", "epoch{"] {
            until(name, || seen.gauge(&[name, "class=data", side]).is_nan());
        }
    }
}

#[test]
fn refusals_queues_and_the_dates_of_reloaded_credentials_are_exported() {
    if !in_own_process() {
        return;
    }
    let seen = Seen(counters());
    let certs = certs(&[1, 2]);
    let [mut one, two] = [1, 2].map(|id| Node::patient(&certs, id));
    let (ca, own) = (certs.ca.peer_ca(), &certs.nodes[0].peer);
    let (_, end) = one.transport.observer().certificate_ends()[0];
    let shown = || seen.gauge(&["cert_not_after", "cert=peer,", "node=1"]);
    until("the end of the certificate", || shown() == end as f64);
    let list = crl(&ca_of(ca), 9999);
    let [ca, cert, key, list] = [&ca.cert, &own.cert, &own.key, &list].map(|pem| pem.as_bytes());
    let listed = Credentials::from_pem(ca, cert, key, list).expect("credentials");
    one.transport.reload(listed).expect("reloaded");
    until("the age of the list", || seen.gauge(&["crl_age", "node=1"]) > 1e8);
    let mut other_life = two.peer();
    other_life.incarnation = Some(Incarnation([9; 16]));
    one.transport.set_peers(&[other_life]);
    seen.wait(&["refusals_total", "node=1", "wrong destination"], 2);
    one.transport.set_peers(&[two.peer()]);
    // Control and data at both ends, of which only the dialler waits for answers.
    until("a gauge for each connection", || [seen.names("queue_bytes"), seen.names("oldest_unacked")] == [4, 2]);
}
