//! Connections of every class end for each reason, leave nothing behind, and work again.

use std::assert_matches;
use std::net::UdpSocket;
use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::core::{Class, Message, SnapshotAck, SnapshotStatus};
use conveyor_raft::network::{
    Forward, ForwardOutcome, LinkClass, LocalFacts, NetworkEvent, PeerAddress, RaftNetwork, SendOutcome, Unsent,
};
use conveyor_raft::quic::{LinkState, RaftTransport, TransportError};
use conveyor_raft::types::{Incarnation, LogId};

use crate::support::forwards::{Told, applied, asked, pass_on, told};
use crate::support::logs::logs;
use crate::support::messages::{beat, beat_reply, chunk};
use crate::support::{Node, WAIT, ack, append, certs, loopback, options, until};

const UNKNOWN: ForwardOutcome = ForwardOutcome::Unknown { index: 0, term: 0 };

#[derive(Clone, Copy, Debug)]
enum End {
    Removed,
    Moved,
    OtherIncarnation,
    Stopped,
}

/// The classes that node 1 shows as up.
fn shown_up(one: &Node) -> Vec<LinkClass> {
    let dialled = one.transport.observer().peer(2).dialled;
    let up = dialled.iter().filter(|of| of.state == LinkState::Up);
    up.map(|of| of.class).collect()
}

fn next_message(node: &Node) -> Message {
    node.wait(|event| match event {
        NetworkEvent::Message { message, .. } => Some(message),
        _ => None,
    })
}

/// Sends a request of each of the core's classes and its reply. Returns the replies.
fn exchange(one: &mut Node, two: &mut Node) -> [Message; 3] {
    let epochs = [LinkClass::Control, LinkClass::Data, LinkClass::Bulk].map(|class| {
        let mut epoch = None;
        until(class.name(), || {
            let mut links = one.transport.stats().into_iter();
            epoch = links.find(|link| link.class == class).map(|link| link.epoch);
            epoch.is_some()
        });
        epoch.expect("connected")
    });
    let (chunk, bytes) = chunk(0, 100);
    let requests =
        [(beat(epochs[0], 1), vec![]), (append(epochs[1], 1, LogId::default(), 0), vec![]), (chunk, vec![bytes])];
    requests.map(|(request, body)| {
        one.send(2, &request, &body);
        assert_eq!(next_message(two), request);
        let reply = match &request {
            Message::Heartbeat(beat) => beat_reply(beat, two),
            Message::Append(append) => ack(append, two.incarnation),
            _ => Message::SnapshotAck(SnapshotAck {
                term: 1,
                incarnation: two.incarnation,
                id: 9,
                next_offset: 100,
                status: SnapshotStatus::Receiving,
            }),
        };
        two.send(1, &reply, &[]);
        assert_eq!(next_message(one), reply);
        reply
    })
}

/// Has one proposal answered, and leaves a second one without an answer.
fn leave_in_flight(one: &mut Node, two: &Node) -> (Told, Forward) {
    until("a proposal is answered", || {
        let (answer, mut outcome) = (pass_on(one, 2, &b"a"[..], 6 * WAIT), None);
        until("it arrives or is refused", || {
            for event in two.events.try_iter() {
                if let NetworkEvent::Forward { forward, .. } = event {
                    forward.reply.answer(Ok(applied(1, b"")));
                }
            }
            outcome = answer.try_recv().ok();
            outcome.is_some()
        });
        // Proposals are refused while the dialer waits after the last connection.
        let answered = outcome == Some(Ok(applied(1, b"")));
        assert!(answered || outcome == Some(Err(Unsent)), "{outcome:?}");
        answered
    });
    (pass_on(one, 2, &b"b"[..], 6 * WAIT), asked(two).1)
}

#[test]
fn every_class_ends_for_every_reason_and_works_again() {
    let certs = certs(&[1, 2]);
    let [mut one, mut two] = [1, 2].map(|id| Node::patient(&certs, id));
    let silent = UdpSocket::bind(loopback()).expect("bound");
    one.transport.set_peers(&[two.peer()]);
    one.transport.want_bulk(2, true);
    let ends = [End::Removed, End::Moved, End::OtherIncarnation, End::Stopped];
    for end in ends.repeat(2) {
        println!("{end:?}");
        let replies = exchange(&mut one, &mut two);
        let (answer, _held) = leave_in_flight(&mut one, &two);
        assert_eq!(shown_up(&one), LinkClass::ALL);
        match end {
            End::Removed => one.transport.set_peers(&[]),
            End::Moved => one
                .transport
                .set_peers(&[PeerAddress { address: silent.local_addr().expect("address").to_string(), ..two.peer() }]),
            End::OtherIncarnation => {
                one.transport.set_peers(&[PeerAddress { incarnation: Some(Incarnation([9; 16])), ..two.peer() }])
            }
            End::Stopped => {
                std::mem::replace(&mut two, Node::patient(&certs, 2)).drop_but(&["proposals that peers passed on"])
            }
        }
        assert_eq!(told(&answer), Ok(UNKNOWN));
        until("every connection ends", || {
            let links = one.transport.stats().len() + two.transport.stats().len();
            links == 0 && shown_up(&one).is_empty()
        });
        for reply in &replies {
            until("a reply without a connection is refused", || two.transport.send(1, reply, &[]) == SendOutcome::Down);
        }
        one.transport.set_peers(&[two.peer()]);
    }
    exchange(&mut one, &mut two);
    // An observer keeps the queues alive, so the transport has to answer when it ends.
    let (answer, _held) = leave_in_flight(&mut one, &two);
    let _observer = one.transport.observer();
    one.drop_but(&["proposals and questions passed on"]);
    assert_eq!(told(&answer), Ok(UNKNOWN));
}

/// Otherwise the losses of months would add up to a pause that causes an election.
#[test]
fn a_connection_that_lasted_is_dialled_again_without_a_pause() {
    // The log is shared, and no other test has this node.
    const PEER: u64 = 7301;
    let (log, node) = (logs(), format!("node={PEER} "));
    let losses = || log.with(&["not connected", &node, "class=Control"]);
    let certs = certs(&[1, PEER]);
    let [mut one, mut other] = [1, PEER].map(|id| Node::patient(&certs, id));
    one.transport.set_peers(&[other.peer()]);
    for (nth, lasts) in [false, true, false, true].into_iter().enumerate() {
        one.up(PEER, Class::Control);
        if lasts {
            std::thread::sleep(Duration::from_millis(2100));
        }
        let before = losses().len();
        // New addresses end the control connection.
        other.transport.set_local(&LocalFacts {
            client_endpoint: format!("https://other.example:700{nth}"),
            ..LocalFacts::default()
        });
        until("the loss is logged", || losses().len() > before);
        let loss = &losses()[before];
        assert!(!lasts || loss.contains("wait=0ns"), "{loss}");
    }
}

#[test]
fn only_new_addresses_that_fit_end_a_connection_and_only_the_accepted_control_one() {
    let certs = certs(&[1, 2]);
    let [mut one, mut two] = [1, 2].map(|id| Node::patient(&certs, id));
    one.transport.set_peers(&[two.peer()]);
    two.transport.set_peers(&[one.peer()]);
    let links = |node: &Node| -> Vec<_> {
        let links = node.transport.observer().peer(2).links.into_iter();
        links.map(|link| (link.class, link.dialled, link.epoch)).collect()
    };
    for (meta_seq, (len, ends)) in (1..).zip([(0, false), (350, true), (400, false), (350, false)]) {
        until("both have dialled", || links(&one).len() == 4);
        let mut ended = links(&one);
        one.transport.set_local(&LocalFacts { meta_seq, client_endpoint: "a".repeat(len), ..LocalFacts::default() });
        let left = links(&one);
        ended.retain(|link| !left.contains(link));
        let ended = ended.iter().map(|link| (link.0, link.1));
        assert!(ended.eq(ends.then_some((LinkClass::Control, false))), "{len}");
    }
    let mut long = options(&certs, 1);
    long.facts.client_endpoint = "a".repeat(400);
    let refused = RaftTransport::bind(long, Arc::new(|_| ()));
    assert_matches!(refused, Err(TransportError::Addresses));
}

#[test]
fn a_peer_whose_name_is_stale_is_dialled_at_the_source_of_its_own_connection() {
    let certs = certs(&[1, 2]);
    let silent = UdpSocket::bind(loopback()).expect("bound");
    let old_port = silent.local_addr().expect("address").port();
    // One name leads to the old address. The other has no port, so its lookup fails.
    for name in [format!("localhost:{old_port}"), "unpublished".to_owned()] {
        let (mut one, mut two) = (Node::patient(&certs, 1), Node::patient(&certs, 2));
        one.transport.set_peers(&[PeerAddress { address: name, ..two.peer() }]);
        two.transport.set_peers(&[one.peer()]);
        one.both_up(2);
    }
}
