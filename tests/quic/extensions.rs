//! Batches, and compression, which goes only to peers whose hello announces it.

use bytes::Bytes;
use conveyor_raft::PeerCompression;
use conveyor_raft::core::Class;
use conveyor_raft::network::{Forward, InLine, LinkClass, NetworkEvent, PeerAddress, RaftNetwork};
use conveyor_raft::quic::TransportOptions;
use conveyor_raft::quic::certs::GeneratedCerts;
use conveyor_raft::types::{EntryKind, LogId};

use crate::support::forwards::{Told, applied, asked, proposal, told};
use crate::support::messages::chunk;
use crate::support::raw::{RawHello, runtime, server_endpoint, server_tls};
use crate::support::{Node, WAIT, append, certs, options, run_of, until};

const BYTES: usize = 200_000;

fn sender(certs: &GeneratedCerts, compression: PeerCompression, to: PeerAddress) -> Node {
    // Probes for a larger MTU would count as bytes sent.
    let mut node = Node::with(TransportOptions { mtu: Some(1200), idle_timeout: WAIT / 2, ..options(certs, 1) });
    node.transport.observer().set_compression(compression);
    node.transport.set_peers(&[to]);
    node
}

/// Sends an append and a chunk, and passes each body to `sent`.
fn replicate(node: &mut Node, mut sent: impl FnMut(Bytes)) {
    let (epoch, prev) = (node.up(2, Class::Data), LogId::default());
    node.transport.want_bulk(2, true);
    let entries = (append(epoch, 0, prev, 200), run_of(prev, 200, BYTES / 200));
    for (message, body) in [entries, chunk(1, BYTES)] {
        node.send(2, &message, std::slice::from_ref(&body));
        sent(body);
    }
}

/// The one in the middle is too large for a batch.
fn command(place: u64) -> (Forward, Told) {
    let len = if place == 50 { BYTES / 2 } else { BYTES / 190 };
    let (mut forward, answer) = proposal(EntryKind::Command, vec![place as u8; len], WAIT);
    (forward.term, forward.line) = (0, Some(InLine { number: 9, place }));
    (forward, answer)
}

#[test]
fn compression_shrinks_appends_snapshots_and_batches_without_changing_them() {
    let certs = certs(&[1, 2]);
    for compression in [PeerCompression::None, PeerCompression::Lz4] {
        let two = Node::patient(&certs, 2);
        let mut one = sender(&certs, compression, two.peer());
        replicate(&mut one, |body| {
            let arrived = two.wait(|event| match event {
                NetworkEvent::Message { entries, chunk, .. } => Some([entries.chunks(), &chunk].concat().concat()),
                _ => None,
            });
            assert!(arrived == body);
        });
        let (forwards, answers): (Vec<_>, Vec<_>) = (0..100).map(command).unzip();
        one.transport.forward_all(2, forwards);
        for place in 0..100 {
            let (got, sent) = (asked(&two).1, command(place).0);
            assert!((got.payload, got.line, got.term) == (sent.payload, sent.line, 0));
            got.reply.answer(Ok(applied(place, b"")));
        }
        for (place, answer) in (0..).zip(&answers) {
            assert_eq!(told(answer), Ok(applied(place, b"")));
        }
        let link = |class| {
            let mut links = one.transport.stats().into_iter();
            links.find(|link| link.class == class).expect("connected")
        };
        until("five frames", || link(LinkClass::Forward).frames_sent == 5);
        for class in [LinkClass::Data, LinkClass::Bulk, LinkClass::Forward] {
            let shrank = link(class).bytes_sent < BYTES as u64 / 4;
            assert_eq!(shrank, compression == PeerCompression::Lz4, "{class:?}");
        }
    }
}

#[test]
fn a_peer_that_announces_nothing_gets_plain_frames() {
    let (certs, runtime) = (certs(&[1, 2]), runtime());
    let tls = server_tls(&certs.ca.peer_ca().cert, &certs.nodes[1].peer);
    let endpoint = runtime.block_on(async { server_endpoint(tls) });
    let peer = PeerAddress { node: 2, incarnation: None, address: endpoint.local_addr().expect("bound").to_string() };
    let (cluster, (report, starts)) = (certs.ca.cluster(), std::sync::mpsc::channel());
    let serve = move |incoming: quinn::Incoming, report: std::sync::mpsc::Sender<_>| async move {
        let (mut send, mut recv) = incoming.await.ok()?.accept_bi().await.ok()?;
        let (mut hello, mut kind_and_flags) = ([0; 157], [0; 2]);
        recv.read_exact(&mut hello).await.ok()?;
        let answer = RawHello { class: hello[14], ..RawHello::new(cluster, 2, 1) };
        send.write_all(&answer.bytes()).await.ok()?;
        recv.read_exact(&mut kind_and_flags).await.ok()?;
        report.send(kind_and_flags).ok()?;
        recv.read_to_end(2 * BYTES).await.ok()
    };
    runtime.spawn(async move {
        while let Some(incoming) = endpoint.accept().await {
            tokio::spawn(serve(incoming, report.clone()));
        }
    });
    let mut one = sender(&certs, PeerCompression::Lz4, peer);
    replicate(&mut one, drop);
    (one.transport).forward_all(2, vec![command(0).0, command(1).0]);
    let mut starts = [(); 3].map(|()| starts.recv_timeout(WAIT).expect("a frame"));
    starts.sort_unstable();
    assert_eq!(starts, [[0x10, 0], [0x3e, 0], [0x41, 0]]);
    one.drop_but(&["proposals and questions passed on"]);
}
