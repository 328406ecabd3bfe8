//! Two transports on loopback: stream classes, epochs, order and limits.

use std::assert_matches;
use std::collections::HashSet;
use std::net::UdpSocket;
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use conveyor_raft::config::limits::{MAX_ENTRY, MAX_FRAME_BODY, MAX_INFLIGHT, MAX_SNAPSHOT_CHUNK};
use conveyor_raft::core::{Class, Heartbeat, Message, SnapshotAck, SnapshotChunk, SnapshotStatus, VoteRequest};
use conveyor_raft::network::{LinkClass, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork, SendOutcome};
use conveyor_raft::quic::TransportOptions;
use conveyor_raft::types::{Incarnation, LogId};

use crate::common::needs;
use crate::common::own_process::in_own_process_under;
use crate::support;
use crate::support::logs::logs;
use crate::support::{Node, WAIT, ack, append, certs, loopback, mesh, options, run_of};

fn pair() -> (Node, Node) {
    let mut nodes = mesh(&certs(&[1, 2]), &[1, 2]);
    let two = nodes.pop().expect("two");
    (nodes.pop().expect("one"), two)
}

fn next_message(node: &Node) -> (u64, Message) {
    node.wait(|event| match event {
        NetworkEvent::Message { from, message, .. } => Some((from.node, message)),
        _ => None,
    })
}

#[test]
fn appends_and_acks_use_the_data_class() {
    let (mut one, mut two) = pair();
    let epoch = one.up(2, Class::Data);
    let prev = LogId::new(1, 7);
    let run = run_of(prev, 3, 100);
    let sent = append(epoch, 1, prev, 3);
    one.send(2, &sent, std::slice::from_ref(&run));
    let request = two.wait(|event| match event {
        NetworkEvent::Message { from, message: Message::Append(request), entries, .. } => {
            assert_eq!(from.node, 1);
            assert_eq!(from.incarnation, one.incarnation);
            assert_eq!(entries.count(), 3);
            assert_eq!(entries.chunks().concat(), run);
            Some(request)
        }
        _ => None,
    });
    assert_eq!(Message::Append(request), sent);
    let reply = ack(&request, two.incarnation);
    two.send(1, &reply, &[]);
    assert_eq!(next_message(&one), (2, reply));
}

#[test]
fn the_bulk_class_is_connected_only_during_a_snapshot_transfer() {
    let (mut one, mut two) = pair();
    one.both_up(2);
    let bytes = Bytes::from(vec![7; MAX_SNAPSHOT_CHUNK]);
    let chunk = Message::SnapshotChunk(SnapshotChunk { term: 3, id: 9, offset: 11, crc: crc32fast::hash(&bytes) });
    let reply = Message::SnapshotAck(SnapshotAck {
        term: 3,
        incarnation: two.incarnation,
        id: 9,
        next_offset: 11 + MAX_SNAPSHOT_CHUNK as u64,
        status: SnapshotStatus::Receiving,
    });
    for _ in 0..2 {
        let early = one.transport.send(2, &chunk, std::slice::from_ref(&bytes));
        assert_eq!(early, SendOutcome::Down);
        one.transport.want_bulk(2, true);
        one.up(2, Class::Bulk);
        // The peer would close the connection.
        let too_large = vec![bytes.clone(); MAX_FRAME_BODY / bytes.len() + 1];
        assert_eq!(one.transport.send(2, &chunk, &too_large), SendOutcome::Down);
        one.send(2, &chunk, std::slice::from_ref(&bytes));
        two.wait(|event| match event {
            NetworkEvent::Message { message, chunk: beside, .. } => {
                assert_eq!((message, beside.concat()), (chunk, bytes.to_vec()));
                Some(())
            }
            _ => None,
        });
        two.send(1, &reply, &[]);
        assert_eq!(next_message(&one), (2, reply));
        one.transport.want_bulk(2, false);
        one.down(2, Class::Bulk);
    }
    let late = one.transport.send(2, &chunk, std::slice::from_ref(&bytes));
    assert_eq!(late, SendOutcome::Down);
}

#[test]
fn votes_and_heartbeats_use_the_control_class() {
    let (mut one, two) = pair();
    let epoch = one.up(2, Class::Control);
    let vote = Message::Vote(VoteRequest {
        term: 3,
        incarnation: one.incarnation,
        round: 1,
        last: LogId::default(),
        transfer: false,
    });
    one.send(2, &vote, &[]);
    assert_eq!(next_message(&two), (1, vote));
    let beat = |seq| {
        Message::Heartbeat(Heartbeat {
            term: 3,
            epoch,
            seq,
            commit: 0,
            sent_at: 0,
            read_id: 0,
            digest_index: 0,
            digest: 0,
        })
    };
    for seq in 0..1000 {
        assert_eq!(one.transport.send(2, &beat(seq), &[]), SendOutcome::Sent);
    }
    let mut last = None;
    while last != Some(999) {
        let Message::Heartbeat(beat) = next_message(&two).1 else { panic!("only heartbeats were sent") };
        assert!(last.is_none_or(|last| beat.seq > last), "in order");
        last = Some(beat.seq);
    }
}

#[test]
fn many_frames_arrive_once_and_in_order() {
    const FRAMES: u64 = 3000;
    let (mut one, mut two) = pair();
    let epoch = one.up(2, Class::Data);
    two.up(1, Class::Data);
    let sender = std::thread::spawn(move || {
        let mut prev = LogId::new(1, 0);
        for seq in 1..=FRAMES {
            let (count, size) = ((seq % 5) as u32, [0, 100, 3000, 5000, 70_000][seq as usize % 5]);
            let size = if seq % 37 == 0 { 300_000 } else { size };
            let runs = match count {
                0 => vec![],
                1 => vec![run_of(prev, 1, size)],
                _ => {
                    let next = LogId::new(1, prev.index + 1);
                    vec![run_of(prev, 1, size), run_of(next, count - 1, 64)]
                }
            };
            one.send(2, &append(epoch, seq, prev, count), &runs);
            prev.index += u64::from(count);
        }
        for seq in 1..=FRAMES {
            let (_, Message::AppendAck(ack)) = next_message(&one) else { panic!("only acks come back") };
            assert_eq!(ack.seq, seq);
        }
        one
    });
    let mut expected = 1;
    while expected <= FRAMES {
        let (_, Message::Append(request)) = next_message(&two) else { panic!("only appends were sent") };
        assert_eq!(request.seq, expected);
        two.send(1, &ack(&request, two.incarnation), &[]);
        expected += 1;
    }
    let one = sender.join().expect("sender");
    let stats = one.transport.stats();
    let data = stats.iter().find(|link| link.dialled && link.class == LinkClass::Data).expect("data link");
    assert_eq!(data.frames_sent, FRAMES);
    assert_eq!(data.frames_received, FRAMES);
    assert!(data.datagrams_sent > 0 && data.mutual_tls13);
}

#[test]
fn the_largest_entry_fits() {
    let (mut one, two) = pair();
    let epoch = one.up(2, Class::Data);
    for seq in 1..=3 {
        let prev = LogId::new(1, seq);
        let run = run_of(prev, 1, MAX_ENTRY);
        one.send(2, &append(epoch, seq, prev, 1), std::slice::from_ref(&run));
        let got = two.wait(|event| match event {
            NetworkEvent::Message { entries, .. } => Some(entries.chunks().concat()),
            _ => None,
        });
        assert!(got == run, "the same bytes");
    }
}

#[test]
fn a_stalled_peer_fills_only_its_own_queue() {
    let mut nodes = mesh(&certs(&[1, 2, 3]), &[1, 2, 3]);
    let three = nodes.pop().expect("three");
    let two = nodes.pop().expect("two");
    let mut one = nodes.pop().expect("one");
    let (mut slow, mut other) = (None, None);
    one.wait(|event| {
        if let NetworkEvent::Up { peer, class: Class::Data, epoch, .. } = event {
            match peer.node {
                2 => slow = Some(epoch),
                _ => other = Some(epoch),
            }
        }
        Some((slow?, other?))
    });
    let (slow, other) = (slow.expect("up"), other.expect("up"));
    // Twice node 2 keeps every event, and with them the room that they hold.
    let (mut seq, mut taken) = (0, Vec::new());
    for round in 1..=2 {
        let before = seq;
        let mut full_since = Instant::now();
        while full_since.elapsed() < Duration::from_millis(800) {
            let prev = LogId::new(1, seq);
            let message = append(slow, seq + 1, prev, 1);
            match one.transport.send(2, &message, &[run_of(prev, 1, 200_000)]) {
                SendOutcome::Sent => {
                    seq += 1;
                    full_since = Instant::now();
                    assert!((seq - before) * 200_000 < 40 << 20, "the bounds hold");
                }
                SendOutcome::Full => std::thread::sleep(Duration::from_millis(1)),
                SendOutcome::Down => panic!("still up"),
            }
        }
        taken.push(seq - before);
        let queued = one.transport.stats().iter().map(|link| link.queued_bytes).max();
        assert!(queued.is_some_and(|bytes| bytes <= MAX_INFLIGHT + 200_100));
        // The others do not notice.
        let prev = LogId::new(1, 0);
        one.send(3, &append(other, round, prev, 1), &[run_of(prev, 1, 100)]);
        assert_matches!(next_message(&three), (1, Message::Append(_)));
        // Once it reads, all that was taken comes, in order, and the sender is told.
        for expected in before + 1..=seq {
            let (_, Message::Append(request)) = next_message(&two) else { panic!("only appends were sent") };
            assert_eq!(request.seq, expected);
        }
        one.wait(|event| match event {
            NetworkEvent::Writable { node: 2, epoch } => {
                assert_eq!(epoch, slow);
                Some(())
            }
            NetworkEvent::Down { reason, .. } => panic!("went down: {reason}"),
            _ => None,
        });
    }
    let (first, second) = (taken[0], taken[1]);
    assert!(second * 4 >= first * 3, "as much as the first time: {taken:?}");
    let prev = LogId::new(1, seq);
    one.send(2, &append(slow, seq + 1, prev, 0), &[]);
    assert_matches!(next_message(&two), (1, Message::Append(_)));
}

#[test]
fn reopening_a_stream_starts_a_new_epoch() {
    let (mut one, two) = pair();
    let first = one.up(2, Class::Data);
    let prev = LogId::new(1, 0);
    one.send(2, &append(first, 1, prev, 0), &[]);
    assert_matches!(next_message(&two), (1, Message::Append(_)));
    for round in 1..=5 {
        one.transport.reopen(2);
        let (ended, _) = one.down(2, Class::Data);
        assert_eq!(ended, first.wrapping_add(round - 1));
        let next = one.up(2, Class::Data);
        assert_eq!(next, first.wrapping_add(round));
        let stale = append(ended, 9, prev, 0);
        assert_eq!(one.transport.send(2, &stale, &[]), SendOutcome::Down);
        let message = append(next, 100 + round, prev, 0);
        one.send(2, &message, &[]);
        assert_eq!(next_message(&two), (1, message));
    }
}

#[test]
fn replies_of_an_ended_epoch_are_dropped() {
    let (mut one, mut two) = pair();
    let mut epoch = one.up(2, Class::Data);
    for _ in 0..2 {
        one.send(2, &append(epoch, 1, LogId::default(), 0), &[]);
        let (_, Message::Append(old)) = next_message(&two) else { panic!("an append was sent") };
        one.transport.reopen(2);
        one.down(2, Class::Data);
        epoch = one.up(2, Class::Data);
        one.send(2, &append(epoch, 1, LogId::default(), 0), &[]);
        let (_, Message::Append(new)) = next_message(&two) else { panic!("an append was sent") };
        let stale = ack(&old, two.incarnation);
        assert_eq!(two.transport.send(1, &stale, &[]), SendOutcome::Down);
        let fresh = ack(&new, two.incarnation);
        two.send(1, &fresh, &[]);
        assert_eq!(next_message(&one), (2, fresh));
        one.transport.reopen(2);
        one.down(2, Class::Data);
        epoch = one.up(2, Class::Data);
    }
}

/// The peer returns at its address, then at another one, and then there as another incarnation.
#[test]
fn a_restarted_peer_reconnects_with_new_epochs() {
    let certs = certs(&[1, 2]);
    let mut nodes = mesh(&certs, &[1, 2]);
    let mut two = nodes.pop().expect("two");
    let mut one = nodes.pop().expect("one");
    let mut epochs = one.both_up(2);
    let mut seen = vec![epochs.0, epochs.1];
    for (moves, life) in [(false, 2), (true, 2), (false, 9)] {
        let mut options = options(&certs, 2);
        options.incarnation = Incarnation([life; 16]);
        if !moves {
            options.listen = two.address;
        }
        drop(two);
        let (epoch, reason) = one.down(2, Class::Data);
        assert_eq!(epoch, epochs.1);
        assert!(reason.contains("shutdown"), "{reason}");
        two = Node::with(options);
        one.transport.set_peers(&[two.peer()]);
        epochs = one.both_up(2);
        assert!(!seen.contains(&epochs.0) && !seen.contains(&epochs.1));
        seen.extend([epochs.0, epochs.1]);
        // Nothing of before is numbered on: any first number will do, and its answer comes back.
        let first = append(epochs.1, 7, LogId::default(), 0);
        one.send(2, &first, &[]);
        let (_, Message::Append(request)) = next_message(&two) else { panic!("an append was sent") };
        let reply = ack(&request, two.incarnation);
        two.send(1, &reply, &[]);
        assert_eq!(next_message(&one), (2, reply));
        let links = one.transport.stats();
        assert!(links.iter().all(|link| link.peer.incarnation == two.incarnation));
        assert!(links.iter().all(|link| link.oldest_unanswered.is_none()));
    }
}

/// Whether a peer that starts late is connected before the dialer would repeat its lost first packet.
fn late_peer_is_connected_at_once() -> bool {
    let certs = certs(&[1, 2]);
    let mut one = Node::start(&certs, 1);
    let free = std::net::UdpSocket::bind(support::loopback()).expect("bound");
    let address = free.local_addr().expect("address");
    drop(free);
    one.transport.set_peers(&[PeerAddress { node: 2, incarnation: None, address: address.to_string() }]);
    // By now the next repetition is most of a second away.
    std::thread::sleep(Duration::from_millis(1200));
    let mut two = Node::with(conveyor_raft::quic::TransportOptions { listen: address, ..options(&certs, 2) });
    let since = Instant::now();
    two.transport.set_peers(&[one.peer()]);
    one.both_up(2);
    since.elapsed() < Duration::from_millis(750)
}

#[test]
fn a_peer_that_starts_late_is_connected_at_once() {
    // A busy machine may be late at any one of them.
    assert!((0..6).any(|_| late_peer_is_connected_at_once()));
}

#[test]
fn removed_peers_are_disconnected() {
    let (mut one, two) = pair();
    one.both_up(2);
    for _ in 0..2 {
        one.transport.set_peers(&[]);
        let (mut control, mut data) = (false, false);
        one.wait(|event| {
            if let NetworkEvent::Down { class, reason, .. } = event {
                assert_eq!(reason, "no longer a peer");
                match class {
                    Class::Control => control = true,
                    Class::Data => data = true,
                    Class::Bulk => panic!("not requested"),
                }
            }
            (control && data).then_some(())
        });
        one.transport.set_peers(&[two.peer()]);
        one.both_up(2);
    }
}

#[test]
fn an_address_change_is_followed_at_once() {
    let certs = certs(&[1, 2]);
    let mut one = Node::start(&certs, 1);
    let nowhere = std::net::UdpSocket::bind(support::loopback()).expect("bound");
    let wrong = PeerAddress { node: 2, incarnation: None, address: nowhere.local_addr().expect("address").to_string() };
    one.transport.set_peers(&[wrong]);
    std::thread::sleep(Duration::from_millis(100));
    let two = Node::start(&certs, 2);
    let since = Instant::now();
    one.transport.set_peers(&[two.peer()]);
    one.both_up(2);
    assert!(since.elapsed() < Duration::from_secs(5));
}

#[test]
fn peers_are_reached_by_host_name() {
    let certs = certs(&[1, 2]);
    let (mut one, two) = (Node::start(&certs, 1), Node::start(&certs, 2));
    let named = |host: &str| PeerAddress { address: format!("{host}:{}", two.address.port()), ..two.peer() };
    one.transport.set_peers(&[named("no-such-host.invalid")]);
    std::thread::sleep(Duration::from_millis(50));
    one.transport.set_peers(&[named("localhost")]);
    one.both_up(2);
}

/// New addresses at once, anything else with the next connection.
#[test]
fn new_node_facts_reach_connected_peers() {
    let (mut one, mut two) = pair();
    one.up(2, Class::Control);
    let mut facts = LocalFacts { genesis: Incarnation([9; 16]), ..LocalFacts::default() };
    for step in 0..6 {
        facts.meta_seq += 1;
        match step % 3 {
            0 => facts.client_endpoint = format!("https://two.example:700{step}"),
            1 if facts.peer_address.is_empty() => facts.peer_address = two.address.to_string(),
            1 => facts.peer_address.clear(),
            _ => {
                one.transport.set_peers(&[]);
                one.down(2, Class::Control);
            }
        }
        two.transport.set_local(&facts);
        one.transport.set_peers(&[two.peer()]);
        let got = one.wait(|event| match event {
            NetworkEvent::Up { class: Class::Control, facts, .. } => Some(facts),
            _ => None,
        });
        assert_eq!(got.facts, facts);
        assert_eq!(got.remote, Some(two.address));
    }
}

#[test]
fn jumbo_batches_are_split() {
    let (mut one, two) = pair();
    let epoch = one.up(2, Class::Data);
    let body: Bytes = run_of(LogId::new(1, 0), 1, 1 << 20);
    for seq in 1..=100 {
        let prev = LogId::new(1, 0);
        one.send(2, &append(epoch, seq, prev, 1), std::slice::from_ref(&body));
        next_message(&two);
    }
    let stats = one.transport.stats();
    let data = stats.iter().find(|link| link.dialled && link.class == LinkClass::Data).expect("data link");
    assert!(data.mtu > 60_000, "the loopback MTU is found: {data:?}");
    assert_eq!(data.black_holes, 0, "{data:?}");
}

/// quinn's probes ignore the route's MTU, so they would grow to what the device takes.
#[test]
fn packets_stay_within_the_mtu_of_the_route() {
    const NARROW: &str = "ip link set lo up && \
        ip route replace local 127.0.0.1 dev lo table local mtu 4000 && exec \"$@\"";
    let namespace = ["unshare", "-rn", "sh", "-c", NARROW, "sh"];
    let possible = Command::new("env").args(namespace).arg("true").output();
    let possible = possible.is_ok_and(|output| output.status.success());
    if !needs("a network namespace and ip", possible) || !in_own_process_under(&namespace) {
        return;
    }
    let certs = certs(&[1, 2]);
    // A node on a loopback address would not ask for the route.
    let [mut one, mut two] =
        [1, 2].map(|id| Node::with(TransportOptions { listen: ([0, 0, 0, 0], 0).into(), ..options(&certs, id) }));
    two.address.set_ip(loopback().ip());
    one.transport.set_peers(&[two.peer()]);
    let portable = option_env!("CONVEYOR_PORTABLE").is_some();
    let bound = if portable { 1452 } else { 4000 - 48 };
    // quinn's search ends within 20 bytes of the bound.
    support::until("packets as large as the route allows", || {
        let mut links = one.transport.stats().into_iter();
        links.any(|link| link.class == LinkClass::Data && (bound - 20..=bound).contains(&link.mtu))
    });
}

#[test]
fn messages_to_peers_that_are_not_configured_are_not_sent() {
    let certs = certs(&[1, 2]);
    let (mut one, two) = (Node::start(&certs, 1), Node::start(&certs, 2));
    let message = append(1, 1, LogId::default(), 0);
    assert_eq!(one.transport.send(2, &message, &[]), SendOutcome::Down);
    assert_eq!(one.transport.send(7, &message, &[]), SendOutcome::Down);
    one.transport.reopen(7);
    assert!(one.transport.stats().is_empty() && two.transport.stats().is_empty());
}

#[test]
fn an_error_names_the_port_in_use() {
    let certs = certs(&[1]);
    let one = Node::start(&certs, 1);
    let taken = conveyor_raft::quic::TransportOptions { listen: one.address, ..options(&certs, 1) };
    let error = conveyor_raft::quic::RaftTransport::bind(taken, std::sync::Arc::new(|_| ())).expect_err("taken");
    let text = error.to_string();
    assert!(text.contains(&one.address.to_string()), "{text}");
}

/// A peer that starts between the attempts at two addresses answers at the second one first.
#[test]
fn only_a_peer_that_has_moved_is_said_to_have_another_address() {
    let log = logs();
    let certs = certs(&[1, 2]);
    let mut one = Node::start(&certs, 1);
    let peer = |address: String| PeerAddress { node: 2, incarnation: None, address };
    let silent = || {
        let socket = UdpSocket::bind(loopback()).expect("bound");
        let address = socket.local_addr().expect("address");
        (socket, address)
    };
    let (early, listen) = silent();
    // The same address, written differently.
    let alias = format!("127.0.0.1:0{}", listen.port());
    one.transport.set_peers(&[peer(listen.to_string())]);
    one.transport.set_other_addresses(&[peer(alias.clone())]);
    // Each attempt has its own connection id, and there are two classes.
    early.set_read_timeout(Some(WAIT)).expect("a timeout");
    let mut attempts = HashSet::new();
    while attempts.len() < 4 {
        let mut packet = [0; 2048];
        early.recv(&mut packet).expect("a packet");
        attempts.insert(packet[6..14].to_vec());
    }
    drop(early);
    let mut options = options(&certs, 2);
    options.listen = listen;
    let two = Node::with(options);
    one.both_up(2);
    let (_old, old) = silent();
    one.transport.set_peers(&[peer(old.to_string())]);
    one.transport.set_other_addresses(&[two.peer()]);
    let advice = |address: &str| log.with(&["members update 2", &format!("--address {address}`")]);
    let end = Instant::now() + WAIT;
    while advice(&two.address.to_string()).is_empty() {
        assert!(Instant::now() < end, "{}", log.text());
        std::thread::sleep(Duration::from_millis(20));
    }
    assert_eq!(advice(&alias), [""; 0], "it answers where it should");
}

#[test]
fn settings_that_differ_are_told_once_and_not_by_every_class() {
    let log = logs();
    let certs = certs(&[1, 2]);
    let with = |id, heartbeat_interval_ms| {
        Node::with(TransportOptions {
            heartbeat_interval_ms,
            idle_timeout: Duration::from_secs(10),
            ..options(&certs, id)
        })
    };
    let (mut one, two) = (with(1, 4321), with(2, 1234));
    one.transport.set_peers(&[two.peer()]);
    one.both_up(2);
    for differ in [["theirs=1234", "ours=4321"], ["theirs=4321", "ours=1234"]] {
        assert_eq!(log.with(&differ).len(), 1, "{differ:?}");
    }
}
