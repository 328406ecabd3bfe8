//! Forwarded proposals between transports.

use std::net::UdpSocket;
use std::sync::mpsc::{RecvTimeoutError, channel};
use std::time::{Duration, Instant};

use conveyor_raft::config::limits::MAX_QUESTIONS;
use conveyor_raft::core::Class;
use conveyor_raft::network::{
    Forward, ForwardOutcome, ForwardReply, Forwarded, InLine, LinkClass, NetworkEvent, PeerAddress, RaftNetwork, Unsent,
};
use conveyor_raft::quic::Credentials;
use conveyor_raft::types::EntryKind;

use crate::common::certs::{Leaf, ca_of, crl};
use crate::support;
use crate::support::forwards::{applied, asked, pass_on, proposal, send, told};
use crate::support::{Node, WAIT, certs, loopback, mesh, options, until};

const SECOND: Duration = Duration::from_secs(1);

fn pair() -> (Node, Node) {
    let certs = certs(&[1, 2]);
    let [mut one, mut two] = [1, 2].map(|id| Node::patient(&certs, id));
    one.transport.set_peers(&[two.peer()]);
    two.transport.set_peers(&[one.peer()]);
    one.up(2, Class::Control);
    (one, two)
}

fn forward_links(node: &Node) -> usize {
    let stats = node.transport.stats();
    let links = stats.iter().filter(|link| link.class == LinkClass::Forward);
    links.count()
}

#[test]
fn a_forwarded_proposal_returns_its_answer() {
    let (mut one, two) = pair();
    assert_eq!(forward_links(&one), 0, "dialled on first use");
    let timeout = 20 * SECOND;
    let small = pass_on(&mut one, 2, &b"small"[..], timeout);
    let large = pass_on(&mut one, 2, vec![7; 2 << 20], timeout);
    let (from, first) = asked(&two);
    assert_eq!((from, first.term, first.kind), (1, 3, EntryKind::Command));
    assert_eq!(first.payload, &b"small"[..]);
    assert!(first.patience <= timeout && first.patience > timeout / 4);
    let (_, second) = asked(&two);
    assert_eq!(second.payload, vec![7; 2 << 20]);
    for (node, budget) in [(&one, "proposals and questions passed on"), (&two, "proposals that peers passed on")] {
        let in_use = node.transport.observer().in_use();
        assert!(in_use.iter().any(|used| used.0 == budget && used.1 > 2 << 20));
    }
    // In any order.
    second.reply.answer(Ok(applied(9, b"b")));
    assert_eq!(told(&large), Ok(applied(9, b"b")));
    first.reply.answer(Ok(ForwardOutcome::ShuttingDown));
    assert_eq!(told(&small), Ok(ForwardOutcome::ShuttingDown));
    assert_eq!((forward_links(&one), forward_links(&two)), (1, 1));
    let stats = one.transport.stats();
    let link = stats.iter().find(|link| link.class == LinkClass::Forward);
    let link = link.expect("it is up");
    assert!(link.dialled && link.mutual_tls13);
    assert_eq!((link.frames_sent, link.frames_received), (2, 2));
    assert_eq!(link.queued_bytes, 0);
    for (node, peer, out) in [(&one, 2, [2, 0]), (&two, 1, [0, 2])] {
        until("both ends count frames by kind and by connection", || {
            let shown = node.transport.observer().peer(peer);
            let kinds = shown.frames.iter().map(|kind| (kind.sent, kind.received));
            let last = shown.links.last().map(|link| (link.frames_sent, link.frames_received));
            kinds.eq(out.map(|sent| (sent, 2 - sent))) && last == Some((2, 2))
        });
    }
}

/// The questions arrive together, since they wait for the connection.
#[test]
fn questions_beyond_the_limit_are_read_as_earlier_ones_are_answered() {
    let (mut one, two) = pair();
    let ask = |_| send(&mut one, 2, EntryKind::System, &[0, 1][..], 60 * SECOND);
    let answers: Vec<_> = (0..2 * MAX_QUESTIONS).map(ask).collect();
    for _ in 0..2 {
        let held: Vec<_> = (0..MAX_QUESTIONS).map(|_| asked(&two).1).collect();
        let more = |event| matches!(event, NetworkEvent::Forward { .. }).then_some(());
        assert_eq!(two.wait_for(SECOND / 20, more), None);
        for question in held {
            question.reply.answer(Ok(applied(1, b"")));
        }
    }
    assert!(answers.iter().all(|answer| told(answer) == Ok(applied(1, b""))));
}

/// This holds before the node becomes a peer, and after it has ceased to be one.
#[test]
fn proposals_to_a_node_that_is_no_peer_are_unsent() {
    let certs = certs(&[1, 2]);
    let (mut one, mut two) = (Node::start(&certs, 1), Node::start(&certs, 2));
    two.transport.set_peers(&[one.peer()]);
    two.up(1, Class::Control);
    let silent = UdpSocket::bind(loopback()).expect("bound");
    let listed = PeerAddress { address: silent.local_addr().expect("address").to_string(), ..two.peer() };
    for _ in 0..2 {
        let answer = pass_on(&mut one, 2, &b"early"[..], 60 * SECOND);
        assert_eq!(told(&answer), Err(Unsent));
        one.transport.set_peers(std::slice::from_ref(&listed));
        let answer = pass_on(&mut one, 2, &b"late"[..], 60 * SECOND);
        one.transport.set_peers(&[]);
        assert_eq!(told(&answer), Err(Unsent));
    }
}

#[test]
fn proposals_in_flight_on_a_lost_connection_are_unknown_and_not_repeated() {
    let certs = certs(&[1, 2]);
    let mut nodes = mesh(&certs, &[1, 2]);
    let two = nodes.pop().expect("two");
    let mut one = nodes.pop().expect("one");
    one.up(2, Class::Control);
    let answer = pass_on(&mut one, 2, &b"once"[..], 20 * SECOND);
    let (_, forward) = asked(&two);
    let mut options = support::options(&certs, 2);
    options.listen = two.address;
    two.drop_but(&["proposals that peers passed on"]);
    let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
    assert_eq!(told(&answer), Ok(unknown));
    forward.reply.answer(Ok(applied(1, b"late")));
    let again = Node::with(options);
    let end = Instant::now() + WAIT;
    // What is passed on from now on finds the way once the node is back.
    let next = loop {
        let answer = pass_on(&mut one, 2, &b"next"[..], 20 * SECOND);
        match answer.recv_timeout(Duration::from_millis(300)) {
            Ok(Err(Unsent)) => assert!(Instant::now() < end, "no way in time"),
            Err(RecvTimeoutError::Timeout) => break answer,
            other => panic!("{other:?}"),
        }
        std::thread::sleep(Duration::from_millis(20));
    };
    let (_, forward) = asked(&again);
    assert_eq!(forward.payload, &b"next"[..], "and not the first once more");
    forward.reply.answer(Ok(applied(2, b"")));
    assert_eq!(told(&next), Ok(applied(2, b"")));
}

/// Two connections end one after the other, and their answers come during a third.
#[test]
fn a_late_answer_of_an_earlier_connection_is_dropped() {
    let (mut one, two) = pair();
    let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
    let mut late = Vec::new();
    for round in 1..=3 {
        let answers = [(); 3].map(|()| pass_on(&mut one, 2, &b"a"[..], 20 * SECOND));
        let now = [(); 3].map(|()| asked(&two).1);
        for earlier in late.drain(..) {
            let earlier: Forward = earlier;
            earlier.reply.answer(Ok(applied(99, b"of before")));
        }
        if round == 3 {
            for (nth, forward) in (1..).zip(now) {
                forward.reply.answer(Ok(applied(nth, b"")));
            }
            for (nth, answer) in (1..).zip(&answers) {
                assert_eq!(told(answer), Ok(applied(nth, b"")));
            }
            break;
        }
        one.transport.set_peers(&[]);
        for answer in &answers {
            assert_eq!(told(answer), Ok(unknown.clone()));
        }
        late.extend(now);
        one.transport.set_peers(&[two.peer()]);
    }
    assert_eq!((forward_links(&one), forward_links(&two)), (1, 1));
}

#[test]
fn a_dropped_reply_is_an_unknown_outcome() {
    let (mut one, two) = pair();
    let answer = pass_on(&mut one, 2, &b"a"[..], 20 * SECOND);
    drop(asked(&two));
    let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
    assert_eq!(told(&answer), Ok(unknown));
}

#[test]
fn every_proposal_is_answered_by_its_deadline() {
    let (mut one, two) = pair();
    // The first one opens the connection, which may take longer than the short one waits.
    let first = pass_on(&mut one, 2, &b"first"[..], 20 * SECOND);
    asked(&two).1.reply.answer(Ok(applied(1, b"")));
    assert_eq!(told(&first), Ok(applied(1, b"")));
    let begun = Instant::now();
    let long = pass_on(&mut one, 2, &b"long"[..], 20 * SECOND);
    let short = pass_on(&mut one, 2, &b"short"[..], SECOND / 2);
    let (_, first) = asked(&two);
    let _second = asked(&two);
    let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
    assert_eq!(told(&short), Ok(unknown));
    let took = begun.elapsed();
    assert!(took >= SECOND / 2 && took < 5 * SECOND, "{took:?}");
    // The other is not affected, and a late answer goes nowhere.
    first.reply.answer(Ok(applied(1, b"")));
    assert_eq!(told(&long), Ok(applied(1, b"")));
    assert_eq!(forward_links(&one), 1);
}

/// Two proposals wait for room that never comes. A third would fit, but must not overtake them.
#[test]
fn queued_proposals_end_at_their_deadlines_and_the_next_one_leaves() {
    let (mut one, two) = pair();
    for _ in 0..2 {
        let mut queue = |len, timeout| {
            let (mut forward, answer) = proposal(EntryKind::Command, vec![1; len], timeout);
            forward.waits = true;
            one.transport.forward(2, forward);
            answer
        };
        let mut answers = vec![queue(2 << 20, 60 * SECOND), queue(1, 60 * SECOND)];
        let mut held = vec![asked(&two).1, asked(&two).1];
        let late = [SECOND / 4, SECOND / 2].map(|timeout| queue(2 << 20, timeout));
        answers.push(queue(1, 60 * SECOND));
        for answer in &late {
            assert_eq!(told(answer), Ok(ForwardOutcome::Deadline));
        }
        held.push(asked(&two).1);
        for (forward, answer) in held.into_iter().zip(&answers) {
            forward.reply.answer(Ok(applied(1, b"")));
            assert_eq!(told(answer), Ok(applied(1, b"")));
        }
    }
}

#[test]
fn a_proposal_that_cannot_be_sent_is_reported_as_not_sent() {
    let certs = certs(&[1, 2, 3]);
    let mut one = Node::start(&certs, 1);
    assert_eq!(told(&pass_on(&mut one, 2, &b"a"[..], SECOND)), Err(Unsent));
    // An unused port.
    let gone = Node::start(&certs, 2);
    let peer = gone.peer();
    drop(gone);
    one.transport.set_peers(&[peer]);
    let begun = Instant::now();
    assert_eq!(told(&pass_on(&mut one, 2, &b"a"[..], 20 * SECOND)), Err(Unsent));
    assert!(begun.elapsed() < 5 * SECOND);
    let late = pass_on(&mut one, 2, &b"a"[..], SECOND / 10);
    let late = told(&late);
    let deadline = Ok(ForwardOutcome::Deadline);
    assert!(late == deadline || late == Err(Unsent), "{late:?}");
    let all: Vec<_> = (0..100).map(|_| pass_on(&mut one, 2, &b"a"[..], 20 * SECOND)).collect();
    for answer in &all {
        assert_eq!(told(answer), Err(Unsent));
    }
}

#[test]
fn a_full_budget_is_reported_as_overload() {
    let (mut one, two) = pair();
    let overloaded = |told: &Forwarded| matches!(told, Ok(ForwardOutcome::Overloaded { .. }));
    let mut answers = Vec::new();
    // As many once there is an answer to all, and once the connection with all of them has ended.
    for ends in [false, true, false] {
        answers.extend((0..256).map(|_| pass_on(&mut one, 2, &b"a"[..], 20 * SECOND)));
        let waiting: Vec<_> = (0..256).map(|_| asked(&two).1).collect();
        let over = told(&pass_on(&mut one, 2, &b"a"[..], 20 * SECOND));
        assert!(overloaded(&over), "{over:?}");
        let mut outcome = applied(1, b"");
        if ends {
            one.transport.set_peers(&[]);
            until("the connection ends", || forward_links(&one) + forward_links(&two) == 0);
            outcome = ForwardOutcome::Unknown { index: 0, term: 0 };
        } else {
            for forward in waiting {
                forward.reply.answer(Ok(outcome.clone()));
            }
        }
        for answer in answers.drain(..) {
            assert_eq!(told(&answer), Ok(outcome.clone()));
        }
        one.transport.set_peers(&[two.peer()]);
    }
    // Bytes count as well: two of the largest fit.
    for _ in 0..2 {
        answers.push(pass_on(&mut one, 2, vec![0; 2 << 20], 20 * SECOND));
    }
    let over = told(&pass_on(&mut one, 2, &b"a"[..], 20 * SECOND));
    assert!(overloaded(&over), "{over:?}");
    for answer in &answers {
        asked(&two).1.reply.answer(Ok(applied(2, b"")));
        assert_eq!(told(answer), Ok(applied(2, b"")));
    }
}

#[test]
fn system_requests_overtake_blocked_proposals() {
    // First the number of proposals in flight reaches its limit, and then their bytes do.
    for (count, len) in [(256, 1), (255, (16 << 10) + 1), (2, 2 << 20)] {
        let (mut one, two) = pair();
        let stuck: Vec<_> = (0..count).map(|_| pass_on(&mut one, 2, vec![1; len], 20 * SECOND)).collect();
        let held: Vec<_> = (0..count).map(|_| asked(&two).1).collect();
        for nth in 1..=3 {
            let question = &[0, 1][..];
            let answer = send(&mut one, 2, EntryKind::System, question, 20 * SECOND);
            let (_, forward) = asked(&two);
            assert!(forward.is_question() && !held[0].is_question());
            forward.reply.answer(Ok(applied(nth, b"well")));
            assert_eq!(told(&answer), Ok(applied(nth, b"well")));
        }
        for forward in held {
            forward.reply.answer(Ok(applied(9, b"")));
        }
        for answer in &stuck {
            assert_eq!(told(answer), Ok(applied(9, b"")));
        }
    }
}

#[test]
fn an_idle_connection_is_closed_and_reopened_on_demand() {
    let (mut one, two) = pair();
    for nth in 1..=2 {
        let answer = pass_on(&mut one, 2, &b"a"[..], 20 * SECOND);
        asked(&two).1.reply.answer(Ok(applied(nth, b"")));
        assert_eq!(told(&answer), Ok(applied(nth, b"")));
        assert_eq!(forward_links(&one), 1);
        let begun = Instant::now();
        while forward_links(&one) + forward_links(&two) > 0 {
            assert!(begun.elapsed() < WAIT, "it is not closed");
            std::thread::sleep(Duration::from_millis(20));
        }
        assert!(begun.elapsed() > 3 * SECOND, "not at once");
    }
    let stats = one.transport.stats();
    assert_eq!(stats.len(), 4, "the other connections stay: {stats:?}");
    // The next end is a loss, which is told at once and not at the deadline.
    let answer = pass_on(&mut one, 2, &b"a"[..], 60 * SECOND);
    let _held = asked(&two);
    two.drop_but(&["proposals that peers passed on"]);
    let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
    assert_eq!(told(&answer), Ok(unknown));
}

#[test]
fn a_connection_that_waits_for_an_answer_is_not_idle() {
    let (mut one, two) = pair();
    let answer = pass_on(&mut one, 2, &b"a"[..], 60 * SECOND);
    let (_, forward) = asked(&two);
    // Longer than an idle connection stays.
    std::thread::sleep(6 * SECOND);
    forward.reply.answer(Ok(applied(1, b"")));
    assert_eq!(told(&answer), Ok(applied(1, b"")));
}

#[test]
fn queued_proposals_leave_in_order_and_once() {
    let (mut one, two) = pair();
    let answers: Vec<_> = (0..600_u32)
        .map(|nth| {
            let (told, answer) = channel();
            let forward = Forward {
                term: 0,
                kind: EntryKind::Command,
                payload: nth.to_le_bytes().repeat(4 << 10).into(),
                patience: 20 * SECOND,
                line: Some(InLine { number: 7, place: nth.into() }),
                waits: true,
                reply: ForwardReply::new(move |answer| drop(told.send(answer))),
            };
            one.transport.forward(2, forward);
            answer
        })
        .collect();
    let mut held = std::collections::VecDeque::new();
    for nth in 0..600_u32 {
        if nth >= 256 {
            // 4 MiB are there, so another comes only after an answer.
            let oldest: Forward = held.pop_front().expect("held");
            oldest.reply.answer(Ok(applied(1, b"")));
        }
        let (_, forward) = asked(&two);
        assert_eq!(forward.payload[..4], nth.to_le_bytes());
        let at = forward.line.expect("in a sequence");
        assert_eq!((at.number, at.place), (7, nth.into()));
        held.push_back(forward);
    }
    held.into_iter().for_each(|forward| forward.reply.answer(Ok(applied(1, b""))));
    for answer in &answers {
        assert_eq!(told(answer), Ok(applied(1, b"")));
    }
}

#[test]
fn thousands_of_small_proposals_are_in_flight_at_once() {
    let (mut one, two) = pair();
    let queue = |_| {
        let (mut forward, answer) = proposal(EntryKind::Command, vec![1; 100], 60 * SECOND);
        (forward.term, forward.waits) = (0, true);
        one.transport.forward(2, forward);
        answer
    };
    let answers: Vec<_> = (0..5000).map(queue).collect();
    let held: Vec<_> = answers.iter().map(|_| asked(&two).1).collect();
    for forward in held {
        forward.reply.answer(Ok(applied(1, b"small")));
    }
    assert!(answers.iter().all(|answer| told(answer) == Ok(applied(1, b"small"))));
}

/// 64 MiB of responses are ready at once.
#[test]
fn responses_beyond_the_budget_are_left_out() {
    static LARGE: [u8; 1 << 20] = [0; _];
    let (mut one, two) = pair();
    for _ in 0..2 {
        let queue = |_| {
            let (forward, answer) = proposal(EntryKind::Command, vec![1], 60 * SECOND);
            one.transport.forward(2, forward);
            answer
        };
        let answers: Vec<_> = (0..64).map(queue).collect();
        let held: Vec<_> = answers.iter().map(|_| asked(&two).1).collect();
        for forward in held {
            forward.reply.answer(Ok(applied(1, &LARGE)));
        }
        let with = |outcome: &Forwarded, response| *outcome == Ok(applied(1, response));
        let (whole, rest): (Vec<_>, Vec<_>) = answers.iter().map(told).partition(|outcome| with(outcome, &LARGE));
        assert!(whole.len() >= 3 && rest.iter().all(|outcome| with(outcome, b"")));
        assert!(!rest.is_empty());
    }
}

/// After a refusal both ends wait half a minute before they try again; with a better certificate neither need.
#[test]
fn proposals_continue_at_once_after_a_valid_certificate_is_loaded() {
    let certs = certs(&[1, 2]);
    let ca = ca_of(certs.ca.peer_ca());
    let credentials = |node, serial, revoked| {
        let mut leaf = Leaf::peer(certs.ca.cluster(), node);
        leaf.serial = serial;
        let pair = leaf.signed_by(&ca);
        let (cert, key) = (pair.cert.as_bytes(), pair.key.as_bytes());
        let trusted = certs.ca.peer_ca().cert.as_bytes();
        let credentials = Credentials::from_pem(trusted, cert, key, crl(&ca, revoked).as_bytes());
        credentials.expect("credentials")
    };
    let start = |node, credentials| {
        let mut options = options(&certs, node);
        options.credentials = credentials;
        Node::with(options)
    };
    let mut one = start(1, credentials(1, 11, 99));
    let mut two = start(2, credentials(2, 12, 11));
    one.transport.set_peers(&[two.peer()]);
    two.transport.set_peers(&[one.peer()]);
    for (from, to) in [(&mut one, 2), (&mut two, 1)] {
        let answer = pass_on(from, to, &b"a"[..], 20 * SECOND);
        assert_eq!(told(&answer), Err(Unsent));
    }
    let better = one.transport.reload(credentials(1, 13, 99));
    better.expect("taken up");
    one.up(2, Class::Control);
    let goes = |from: &mut Node, to: &Node| {
        let answer = pass_on(from, to.id, &b"b"[..], 20 * SECOND);
        asked(to).1.reply.answer(Ok(applied(1, b"")));
        assert_eq!(told(&answer), Ok(applied(1, b"")));
    };
    // Node 2 first: it has only the control and data connections of node 1 to learn it from.
    goes(&mut two, &one);
    goes(&mut one, &two);
}
