//! The dialer and the acceptor of node 1 against a scripted node 2, over sockets in memory and under a paused clock.

use std::assert_matches;
use std::collections::HashSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use quinn::crypto::rustls::HandshakeData;
use quinn::{Connection, Endpoint, RecvStream, SendStream};
use rustls::pki_types::UnixTime;
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};
use tokio::time::{Instant, sleep, timeout};
use tracing::level_filters::LevelFilter;

use super::memnet::{Link, MemNet};
use super::{hello, options};
use crate::concurrency::lock;
use crate::core::{Class, Message, SnapshotChunk};
use crate::network::{LinkClass, NetworkEvent, PeerAddress, SendOutcome};
use crate::pki::certs::{GeneratedCerts, generate};
use crate::pki::company::test_ca::TestCa;
use crate::pki::tls::WRONG_CLOCK;
use crate::quic::dial::{Dialer, client_config};
use crate::quic::dial_failures::DialFailures;
use crate::quic::limits::{
    CONNECTIONS_OVER, CONNECTIONS_PER_PEER, HELLO_TIMEOUT, HELLO_TIMEOUT_MAX, MAX_HANDSHAKES, QUICK, RETRY_FROM, STALL,
};
use crate::quic::link::close;
use crate::quic::link::handshake::{read_hello, send_hello};
use crate::quic::peer::Peer;
use crate::quic::quality::QualityMeter;
use crate::quic::raw::RawEnd;
use crate::quic::refusals::Reason;
use crate::quic::reload::server_config;
use crate::quic::state::Shared;
use crate::quic::transport::new_endpoint;
use crate::quic::{Credentials, LinkState, RaftTransportService};
use crate::test_subscriber::Logged;
use crate::types::{ClusterId, Incarnation};
use crate::wire::{CloseCode, Hello, Redial, SLOW_RETRY};

/// Longer than a round trip, with quinn's pacing.
const MOMENT: Duration = Duration::from_millis(40);
const MINUTE: Duration = Duration::from_secs(60);

fn at(port: u16) -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], port))
}

/// Node 1, at port 1.
struct LocalNode {
    certs: GeneratedCerts,
    net: MemNet,
    shared: Arc<Shared>,
    endpoint: Endpoint,
    peer: Arc<Peer>,
    events: UnboundedReceiver<NetworkEvent>,
}

/// A connection with node 1, with that node's hello.
struct Call {
    connection: Connection,
    streams: (SendStream, RecvStream),
    hello: Hello,
}

impl LocalNode {
    fn new() -> Self {
        let certs = generate("test", &[1, 2], &[]).expect("certificates");
        let net = MemNet::default();
        let mut options = options(&certs, 1);
        options.facts.genesis = Incarnation([7; 16]);
        options.strict_expiry = true;
        let (sender, events) = unbounded_channel();
        let sink = move |batch: &mut Vec<NetworkEvent>| batch.drain(..).for_each(|event| drop(sender.send(event)));
        let shared = Shared::new(&options, Default::default(), Arc::new(sink));
        let endpoint = new_endpoint(&options, Default::default(), net.socket(at(1)), None).expect("an endpoint");
        let peer = shared.peer(2);
        Self { certs, net, shared, endpoint, peer, events }
    }

    /// Node 2, with a window that a frame of 64 KiB fills.
    fn listen(&self, port: u16) -> RawEnd {
        let end = RawEnd::over(options(&self.certs, 2), self.net.socket(at(port)));
        end.expect("an endpoint").adjusted(|config| {
            config.stream_receive_window(16_384_u32.into());
        })
    }

    fn configure(&self, port: u16) {
        *lock(&self.peer.target) =
            Some(PeerAddress { node: 2, incarnation: Some(Incarnation([2; 16])), address: at(port).to_string() });
        self.peer.wake();
    }

    fn dial(&self, class: LinkClass, port: u16) {
        self.configure(port);
        self.peer.bulk.store(true, Ordering::Relaxed);
        let (shared, peer) = (Arc::clone(&self.shared), Arc::clone(&self.peer));
        let runtime = tokio::runtime::Handle::current();
        tokio::spawn(Dialer::new(shared, self.endpoint.clone(), runtime, peer, class, 100).run());
    }

    async fn answer(&self, call: &mut Call, change: impl Fn(&mut Hello)) {
        let mut hello = hello(&self.certs, 2, 1, call.hello.epoch);
        (hello.class, hello.facts.meta_seq) = (call.hello.class, 5);
        change(&mut hello);
        send_hello(&mut call.streams.0, &hello).await.expect("sent");
        sleep(MOMENT).await;
    }

    fn accept(&self) {
        let service = RaftTransportService::new(Arc::clone(&self.shared), self.endpoint.clone());
        tokio::spawn(service.run());
    }

    /// Sends the hello of this incarnation of node 2, which node 1 must answer.
    async fn greet(&self, connection: Connection, life: u8) -> Call {
        let mut streams = connection.open_bi().await.expect("a stream");
        let mut mine = hello(&self.certs, 2, 1, 7);
        (mine.incarnation, mine.facts.meta_seq) = (Incarnation([life; 16]), 5);
        send_hello(&mut streams.0, &mine).await.expect("sent");
        let hello = read_hello(&mut streams.1).await.expect("an answer");
        sleep(MOMENT).await;
        Call { connection, streams, hello }
    }

    /// Changes the credentials in force, as a reload does before it verifies the registered connections.
    fn trust(&self, credentials: Credentials) {
        let mut current = lock(&self.shared.current);
        current.number += 1;
        current.credentials = credentials;
    }

    /// Credentials of node 1 by whose clock all certificates have expired.
    fn in_a_century(&self) -> Credentials {
        let (ca, pair) = (&self.certs.ca, &self.certs.nodes[0].peer);
        let loaded = Arc::new(AtomicBool::new(false));
        let late = Arc::clone(&loaded);
        let century = move || MINUTE * 52_560_000 * late.load(Ordering::Relaxed).into();
        let credentials = Credentials::from_pem_with_clock(
            ca.peer_ca().cert.as_bytes(),
            pair.cert.as_bytes(),
            pair.key.as_bytes(),
            ca.peer_crl().as_bytes(),
            Arc::new(move || SystemTime::now() + century()),
        );
        loaded.store(true, Ordering::Relaxed);
        credentials.expect("credentials")
    }

    /// The next stream that begins, or that ends for a reason.
    async fn next(&mut self) -> (u64, String) {
        loop {
            match timeout(MINUTE, self.events.recv()).await.expect("in time") {
                Some(NetworkEvent::Up { epoch, .. }) => return (epoch, "up".to_owned()),
                Some(NetworkEvent::Down { epoch, reason, .. }) => return (epoch, reason),
                _ => {}
            }
        }
    }
}

impl Call {
    async fn next(end: &RawEnd) -> Self {
        let accepted = timeout(MINUTE, end.accept(LinkClass::Data)).await;
        let connection = accepted.expect("dialled in time").expect("accepted");
        let tls = connection.handshake_data().expect("a handshake");
        let tls = tls.downcast::<HandshakeData>().expect("of rustls");
        assert_eq!(tls.server_name, None, "it would travel unencrypted");
        let mut streams = connection.accept_bi().await.expect("a stream");
        let hello = read_hello(&mut streams.1).await.expect("a hello");
        Self { connection, streams, hello }
    }

    /// The code with which node 1 has closed it.
    fn code(&self) -> Option<CloseCode> {
        self.connection.close_reason().map(|error| match error.into() {
            Reason::Theirs(code) => code,
            other => panic!("{other}"),
        })
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_node_with_large_commands_accepts_a_peer_at_their_level() {
    for (offered, code) in [(5, Some(CloseCode::FeatureLevel)), (6, None)] {
        let local = LocalNode::new();
        lock(&local.shared.facts).knows_level = offered;
        let two = local.listen(2);
        local.dial(LinkClass::Control, 2);
        let mut call = Call::next(&two).await;
        local.answer(&mut call, |hello| hello.facts.needs_level = 4).await;
        assert_eq!(call.code(), code);
        let advice = lock(&local.shared.unsupported).clone();
        assert_eq!(advice.is_some_and(|why| why.contains("`large_commands`")), code.is_some());
    }
}

/// The rise may not be committed. A blank node has no cluster that it could stay in.
#[tokio::test(start_paused = true)]
async fn a_member_does_not_take_the_versions_of_a_peer_for_those_of_the_cluster() {
    let newer_machine = 3 | 1 << 16;
    for (blank, needed, beginning, cure) in [
        (false, 4, "the log of node 2 has feature level 4", "`large_commands`"),
        (false, 7, "the log of node 2 has feature level 7", "knows level 7"),
        (false, newer_machine, "the log of node 2 has version 2", "supports version 2"),
        (true, 4, "the cluster is at feature level 4", "`large_commands`"),
    ] {
        let local = LocalNode::new();
        lock(&local.shared.facts).blank = blank;
        let two = local.listen(2);
        local.dial(LinkClass::Control, 2);
        let mut call = Call::next(&two).await;
        local.answer(&mut call, |hello| hello.facts.needs_level = needed).await;
        let advice = lock(&local.shared.unsupported).take().expect("refused");
        assert!(advice.starts_with(beginning) && advice.contains(cure), "{advice}");
        assert_eq!(advice.contains("replace"), !blank, "{advice}");

        let mut call = Call::next(&two).await;
        local.answer(&mut call, |_| ()).await;
        assert_eq!(call.code(), None);
        assert!(lock(&local.shared.risen_peers).is_empty());
    }
}

#[tokio::test(start_paused = true)]
async fn a_dialer_checks_every_field_of_the_answering_hello() {
    type Change = fn(&mut Hello);
    const OTHER: Incarnation = Incarnation([9; 16]);
    let cases: [(Change, CloseCode); 12] = [
        (|hello| hello.facts.meta_seq -= 1, CloseCode::RolledBack),
        (|hello| hello.proto_min -= 1, CloseCode::BadHello),
        (|hello| hello.proto_max += 1, CloseCode::BadHello),
        (|hello| (hello.proto_min, hello.proto_max) = (8, 9), CloseCode::NoCommonVersion),
        (|hello| hello.class = LinkClass::Bulk, CloseCode::BadHello),
        (|hello| hello.cluster = ClusterId([9; 16]), CloseCode::WrongCluster),
        (|hello| hello.facts.genesis = OTHER, CloseCode::WrongCluster),
        (|hello| hello.node = 3, CloseCode::HelloMismatch),
        (|hello| hello.incarnation = OTHER, CloseCode::WrongDestination),
        (|hello| hello.to_node = 3, CloseCode::WrongDestination),
        (|hello| hello.to_incarnation = OTHER, CloseCode::WrongDestination),
        (|hello| hello.facts.needs_level = 99, CloseCode::FeatureLevel),
    ];

    let local = LocalNode::new();
    let (two, class) = (local.listen(2), LinkClass::Control);
    let shown = || local.peer.counters.class(class).clone();
    local.dial(class, 2);
    sleep(MOMENT).await;
    assert_eq!(shown().state, LinkState::Dialling);
    let mut call = Call::next(&two).await;
    assert_eq!(shown().state, LinkState::Hello);
    local.answer(&mut call, |_| ()).await;
    assert_eq!((shown().state, call.code()), (LinkState::Up, None));
    let mut epochs = HashSet::from([call.hello.epoch]);
    drop(call);

    for (nth, (change, code)) in cases.into_iter().enumerate() {
        let since = Instant::now();
        let mut call = Call::next(&two).await;
        assert_eq!(since.elapsed() > SLOW_RETRY / 2, nth > 0, "after a refusal");
        assert!(epochs.insert(call.hello.epoch), "an epoch is used once");
        local.answer(&mut call, change).await;
        assert_eq!(call.code(), Some(code), "case {nth}");
        assert_eq!((shown().state, shown().connects), (LinkState::Down, 1));
    }

    let mut refusals = shown().downs;
    refusals.retain(|down| *down != ("shutdown", 1));
    assert_eq!(refusals, local.shared.refusals.counts());
    assert_eq!(refusals.iter().map(|(_, count)| count).sum::<u64>(), 12);
}

#[tokio::test(start_paused = true)]
async fn the_backoff_grows_at_one_address_and_begins_anew_at_the_next() {
    let local = LocalNode::new();
    local.dial(LinkClass::Control, 2);
    for port in 2..5 {
        let two = local.listen(port);
        local.configure(port);
        let (mut call, mut backoff) = (Call::next(&two).await, DialFailures::default());
        for failure in 0..7 {
            // Neither a short connection nor a hello that a newer one has overtaken resets it.
            let mut code = CloseCode::Overloaded;
            match failure {
                3 => local.answer(&mut call, |_| ()).await,
                5 => {
                    lock(&local.shared.facts).meta_seq += 1;
                    code = CloseCode::RolledBack;
                }
                _ => {}
            }

            let mut random = lock(&local.shared.random).clone();
            let wait = backoff.after(&Reason::Timeout, |limit| random.up_to(limit));
            close(&call.connection, code);
            let since = Instant::now();
            call = Call::next(&two).await;
            let waited = since.elapsed();
            assert!(waited.abs_diff(wait) < MOMENT, "{waited:?}, not {wait:?}");
        }
    }
}

/// `s`: the stream stalls. `r`: the core asks for the next one.
#[tokio::test(start_paused = true)]
async fn only_consecutive_stalls_close_a_data_connection_and_any_stall_the_others() {
    let chunk = Message::SnapshotChunk(SnapshotChunk { term: 1, id: 1, offset: 0, crc: 0 });
    for (class, ends, code) in [
        (LinkClass::Data, "ssrsss", CloseCode::Stalled),
        (LinkClass::Control, "s", CloseCode::Shutdown),
        (LinkClass::Bulk, "s", CloseCode::Shutdown),
    ] {
        let mut local = LocalNode::new();
        let (two, peer) = (local.listen(2), Arc::clone(&local.peer));
        let queue = peer.send_queue(class.messages().expect("of the core"), false);
        local.dial(class, 2);

        for round in 1..=2 {
            let mut call = Call::next(&two).await;
            local.answer(&mut call, |_| ()).await;
            for (epoch, end) in (call.hello.epoch..).zip(ends.chars()) {
                assert_eq!(local.next().await, (epoch, "up".to_owned()));
                let (since, stalls) = (Instant::now(), end == 's');
                let body = Bytes::from(vec![0; usize::from(stalls) << 16]);
                assert_eq!(queue.push(&chunk, &[body]), SendOutcome::Sent);
                if epoch != call.hello.epoch {
                    let reset = timeout(MOMENT, call.streams.1.received_reset()).await;
                    assert_matches!(reset, Ok(Ok(Some(_))));
                    call.streams = call.connection.accept_bi().await.expect("a stream");
                }

                if !stalls {
                    queue.reopen();
                }
                let reason = if stalls { "stalled" } else { "reopened" };
                assert_eq!(local.next().await, (epoch, reason.to_owned()));
                let limit = (QUICK + STALL) * stalls.into();
                assert!(since.elapsed().abs_diff(limit) < MOMENT);
            }

            sleep(MOMENT).await;
            assert_eq!((call.code(), queue.held()), (Some(code), 0));
            let shown = peer.counters.class(class).clone();
            let stalls = round * ends.matches('s').count() as u64;
            let expected = (round, stalls, vec![("stalled", round)]);
            assert_eq!((shown.connects, shown.stalls, shown.downs), expected);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_peer_has_moved_to_its_advertised_address_until_the_old_one_answers() {
    for advertised in [3, 4] {
        let local = LocalNode::new();
        let moved = || local.shared.open_links()[0].moved.load(Ordering::Relaxed);
        *lock(&local.peer.other_addresses) = vec![at(3).to_string()];
        let new = local.listen(3);
        local.dial(LinkClass::Control, 2);

        let mut call = Call::next(&new).await;
        let advertise = |hello: &mut Hello| hello.facts.peer_address = at(advertised).to_string();
        local.answer(&mut call, advertise).await;
        assert!(!moved(), "the old address is still being asked");
        sleep(HELLO_TIMEOUT).await;
        assert_eq!(moved(), advertised == 3);

        let (old, since) = (local.listen(2), Instant::now());
        // The end of the first question may still arrive.
        let asked = || timeout(MINUTE, old.accept(LinkClass::Control));
        while asked().await.expect("asked again").is_err() {}
        assert!(since.elapsed() > HELLO_TIMEOUT, "after a pause");
        sleep(MOMENT).await;
        assert!(!moved());
    }
}

/// The whole seconds after which node 1 gives up its next handshake, whose hello is not answered.
async fn patience(two: &RawEnd) -> u64 {
    let call = Call::next(two).await;
    let since = Instant::now();
    call.connection.closed().await;
    assert_eq!(call.code(), Some(CloseCode::HelloTimeout));
    (since.elapsed() + 5 * MOMENT).as_secs()
}

#[tokio::test(start_paused = true)]
async fn a_slow_peer_gets_ever_more_time_for_a_handshake_and_a_silent_one_does_not() {
    let local = LocalNode::new();
    let two = local.listen(2);
    local.dial(LinkClass::Control, 2);
    for limit in [2, 4, 8, 8] {
        assert_eq!(patience(&two).await, limit);
    }

    local.net.set(at(1), at(2), Link { cut: true, ..Link::default() });
    sleep(MINUTE).await;
    let failures = local.peer.counters.class(LinkClass::Control).downs[0].1;
    // An attempt and the pause after it take 2 s each at most, except for the first attempt.
    assert!(failures >= 4 + 13, "{failures}");
    local.net.set(at(1), at(2), Link::default());
    assert!(patience(&two).await <= 2);
}

#[tokio::test(start_paused = true)]
async fn an_acceptor_waits_as_long_for_a_hello_as_the_most_patient_dialer() {
    let local = LocalNode::new();
    local.accept();
    let two = local.listen(2);
    let connection = two.dial(at(1), 1, LinkClass::Control).await.expect("connected");
    sleep(HELLO_TIMEOUT_MAX - 5 * MOMENT).await;
    assert_eq!(local.greet(connection, 2).await.code(), None);
}

#[tokio::test(start_paused = true)]
async fn a_busy_acceptor_validates_addresses_and_a_full_one_admits_only_members() {
    let local = LocalNode::new();
    local.accept();
    local.configure(2);
    local.peer.accepted_from(LinkClass::Control, at(2), "");
    let (member, stranger) = (local.listen(2), local.listen(3));

    for (pending, from, admitted, retries) in [
        (RETRY_FROM - 1, &stranger, true, 0),
        (RETRY_FROM, &stranger, true, 1),
        (MAX_HANDSHAKES - 1, &stranger, true, 1),
        (MAX_HANDSHAKES, &stranger, false, 0),
        (MAX_HANDSHAKES, &member, true, 1),
    ] {
        let room = local.shared.handshakes[0].try_acquire_many(pending as u32);
        let _taken = room.expect("every handshake has returned its permit");
        let dialled = from.dial(at(1), 1, LinkClass::Control).await;
        let retried = local.net.take_retries();
        assert_eq!((dialled.is_ok(), retried), (admitted, retries), "{pending}");
        sleep(HELLO_TIMEOUT_MAX + MOMENT).await;
    }

    let refusals = local.shared.refusals.counts();
    assert_eq!(refusals, [("overloaded", 1), ("timeout", 4)]);
}

/// Dials node 1 as node 2 with this META counter, and advertises the address that it dials from.
async fn dial_in(local: &LocalNode, end: &RawEnd, class: LinkClass, meta_seq: u64) -> Result<Call, CloseCode> {
    let connection = end.dial(at(1), 1, class).await.expect("connected");
    let mut streams = connection.open_bi().await.expect("a stream");
    let mut mine = hello(&local.certs, 2, 1, 7);
    mine.class = class;
    mine.facts.meta_seq = meta_seq;
    mine.facts.peer_address = end.local_addr().expect("an address").to_string();
    send_hello(&mut streams.0, &mine).await.expect("sent");

    let answer = read_hello(&mut streams.1).await;
    sleep(MOMENT).await;
    match answer {
        Ok(hello) => Ok(Call { connection, streams, hello }),
        Err(Reason::Theirs(code)) => Err(code),
        Err(other) => panic!("{other}"),
    }
}

#[tokio::test(start_paused = true)]
async fn a_copy_of_a_connected_member_is_refused_and_changes_nothing() {
    for counter_of_copy in [4, 5, 6] {
        let local = LocalNode::new();
        let logged = Logged::at(LevelFilter::WARN);
        local.accept();
        let original = local.listen(2);
        let copy = local.listen(3);
        let first = dial_in(&local, &original, LinkClass::Control, 5).await.expect("let in");

        let refused = dial_in(&local, &copy, LinkClass::Control, counter_of_copy).await;
        assert_eq!(refused.err(), Some(CloseCode::SecondIncarnation));
        // This is also how a member with two addresses looks.
        let of_free_class = dial_in(&local, &copy, LinkClass::Forward, counter_of_copy).await;
        assert_eq!(of_free_class.is_ok(), counter_of_copy >= 5);

        assert_eq!(first.code(), None);
        assert_eq!(*lock(&local.peer.last_address), Some(at(2)));
        assert_eq!(*lock(&local.peer.stated_address), Some(at(2).to_string()));
        dial_in(&local, &original, LinkClass::Control, 5).await.expect("the original connects again");
        let log = logged.take().concat();
        assert!(log.contains("from 127.0.0.1:2, and also dials from 127.0.0.1:3") && !log.contains("delete"), "{log}");
    }
}

/// The copy has connected first, as it can after a restart of node 1.
#[tokio::test(start_paused = true)]
async fn a_member_behind_its_running_copy_is_not_called_an_old_copy() {
    for (classes, code) in [
        (&[LinkClass::Data, LinkClass::Control][..], CloseCode::SecondIncarnation),
        (&[LinkClass::Data], CloseCode::SecondIncarnation),
        (&[], CloseCode::RolledBack),
    ] {
        let local = LocalNode::new();
        local.accept();
        let original = local.listen(2);
        let copy = dial_in(&local, &local.listen(3), LinkClass::Control, 6).await.expect("let in");
        for class in classes {
            assert_eq!(dial_in(&local, &original, *class, 5).await.err(), Some(code));
        }

        close(&copy.connection, CloseCode::Shutdown);
        sleep(MOMENT).await;
        assert_eq!(dial_in(&local, &original, LinkClass::Control, 5).await.err(), Some(code));
        assert_eq!(code.advice().contains("If it has stopped"), code == CloseCode::SecondIncarnation);
    }
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_killed_and_has_moved_gets_in_when_its_old_connection_ends() {
    let local = LocalNode::new();
    local.accept();
    let _killed = dial_in(&local, &local.listen(2), LinkClass::Control, 5).await.expect("let in");
    local.net.set(at(2), at(1), Link { cut: true, ..Link::default() });
    local.net.set(at(1), at(2), Link { cut: true, ..Link::default() });
    let old = local.shared.open_links().remove(0);
    let ended = tokio::spawn(async move {
        old.connection.closed().await;
        Instant::now()
    });

    let moved = local.listen(3);
    while let Err(code) = dial_in(&local, &moved, LinkClass::Control, 6).await {
        assert_eq!(code.redial(), Redial::Backoff);
    }

    assert!(ended.is_finished());
    assert!(ended.await.expect("ended").elapsed() < 3 * MOMENT);
    assert_eq!(*lock(&local.peer.last_address), Some(at(3)));
    assert_eq!(local.shared.refusals.counts(), []);
}

async fn connect(end: &RawEnd) -> Connection {
    end.dial(at(1), 1, LinkClass::Data).await.expect("connected")
}

#[tokio::test(start_paused = true)]
async fn a_handshake_that_was_given_up_is_no_refusal_once_its_dialer_has_connected() {
    for connects in [false, true] {
        let local = LocalNode::new();
        local.accept();
        // The dialer's abandoned connection is soon forgotten, and then does not answer.
        let two = local.listen(2).adjusted(|config| {
            config.initial_rtt(Duration::from_millis(1));
        });

        let cut = Link { cut: true, ..Link::default() };
        local.net.set(at(1), at(2), cut);
        let mut attempt = Box::pin(connect(&two));
        assert!(timeout(MOMENT, &mut attempt).await.is_err());
        local.net.set(at(2), at(1), cut);
        drop(attempt);
        sleep(10 * MOMENT).await;

        local.net.set(at(1), at(2), Link::default());
        local.net.set(at(2), at(1), Link::default());
        let mut calls = Vec::new();
        if connects {
            calls.push(local.greet(connect(&two).await, 2).await);
        }
        sleep(HELLO_TIMEOUT_MAX).await;

        let expected = Vec::from_iter((!connects).then_some(("timeout", 1)));
        assert_eq!(local.shared.refusals.counts(), expected);
        assert!(calls.iter().all(|call| call.code().is_none()));
    }
}

fn of_another_ca() -> Credentials {
    let certs = generate("test", &[1], &[]).expect("certificates");
    certs.credentials(1).expect("credentials")
}

#[tokio::test(start_paused = true)]
async fn beyond_the_connection_limit_only_a_member_is_admitted_until_it_is_refused() {
    let local = LocalNode::new();
    local.accept();
    local.configure(2);
    local.peer.accepted_from(LinkClass::Control, at(2), "");
    let (member, stranger) = (local.listen(2), local.listen(3));

    // Attempts that get no answer fill all places but one.
    let credentials = local.certs.credentials(1).expect("credentials");
    let config = client_config(credentials.client(), Default::default());
    let attempt = |_| local.endpoint.connect_with(config.clone(), at(9), "nowhere");
    let places = 2 * (2 * CONNECTIONS_PER_PEER + CONNECTIONS_OVER);
    let attempts: Result<Vec<_>, _> = (1..places).map(attempt).collect();
    let (_attempts, mut open) = (attempts.expect("begun"), Vec::new());

    for (from, admitted, retries) in [(&stranger, true, 0), (&stranger, false, 0), (&member, true, 1)] {
        let dialled = from.dial(at(1), 1, LinkClass::Control).await;
        let retried = local.net.take_retries();
        assert_eq!((dialled.is_ok(), retried), (admitted, retries));
        open.push(dialled);
    }

    let server = server_config(&local.in_a_century(), Default::default());
    local.endpoint.set_server_config(Some(server));
    connect(&member).await.closed().await;
    sleep(MOMENT).await;
    assert!(member.dial(at(1), 1, LinkClass::Control).await.is_err());
}

#[tokio::test(start_paused = true)]
async fn a_connection_whose_hello_spans_a_reload_is_verified_by_the_new_credentials() {
    for trusted in [true, false] {
        let local = LocalNode::new();
        let two = local.listen(2);
        local.accept();
        local.dial(LinkClass::Control, 2);
        let (mut dialled, accepted) = (Call::next(&two).await, connect(&two).await);

        local.trust(if trusted { local.certs.credentials(1).expect("credentials") } else { of_another_ca() });
        local.answer(&mut dialled, |_| ()).await;
        let mut streams = accepted.open_bi().await.expect("a stream");
        let mut hello = hello(&local.certs, 2, 1, 7);
        hello.facts.meta_seq = 5;
        send_hello(&mut streams.0, &hello).await.expect("sent");
        sleep(MOMENT).await;

        let accepted = Call { connection: accepted, streams, hello };
        let code = (!trusted).then_some(CloseCode::Rotating);
        assert_eq!([dialled.code(), accepted.code()], [code; 2]);
    }
}

#[tokio::test(start_paused = true)]
async fn an_expired_certificate_is_cut_at_once_and_one_of_a_retired_ca_is_not() {
    let local = LocalNode::new();
    let two = local.listen(2);
    local.accept();
    let call = local.greet(connect(&two).await, 2).await;
    for (credentials, code) in [(of_another_ca(), None), (local.in_a_century(), Some(CloseCode::Rotating))] {
        local.trust(credentials);
        local.shared.cut_expired(UnixTime::now());
        sleep(MOMENT).await;
        assert_eq!(call.code(), code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_backdated_certificate_is_cut_when_it_or_its_intermediate_expires() {
    let (root, end) = (TestCa::new("root"), 1 << 32);
    let stale = TestCa::valid(Some(&root), "issuer", 0, 10).pem;
    for (leaf_end, issuer_end, unused) in [(end, 2 * end, ""), (2 * end, end, ""), (end, 2 * end, &*stale)] {
        let local = LocalNode::new();
        let issuer = TestCa::valid(Some(&root), "issuer", 1030, issuer_end);
        let mut leaf = issuer.leaf(&["raft.test"]).valid(1000, leaf_end).issue().without_intermediates();
        leaf.cert = [&leaf.cert, unused, &issuer.pem].join("\n");

        let mut theirs = options(&local.certs, 2);
        theirs.credentials = theirs.credentials.presenting(&leaf.certificate());
        let own = local.certs.credentials(1).expect("credentials");
        let both = own.with_company_trust(root.bundle(), "raft.test".parse().expect("a name"));
        *lock(&local.shared.endpoint) = Some(local.endpoint.clone());
        local.shared.reload(both.expect("apart")).expect("reloaded");
        local.accept();
        let two = RawEnd::over(theirs, local.net.socket(at(2))).expect("an endpoint");
        let call = local.greet(connect(&two).await, 2).await;

        for (now, expected) in [(end, None), (end + 1, Some(CloseCode::Rotating))] {
            let now = Duration::from_secs(now);
            WRONG_CLOCK.set(Some(now));
            let next = local.shared.cut_expired(UnixTime::since_unix_epoch(now));
            let _ = timeout(MOMENT, local.shared.close_untrusted()).await;
            WRONG_CLOCK.set(None);
            assert_eq!(call.code(), expected);
            assert_eq!(next == Some(Duration::from_secs(1)), expected.is_none());
        }
    }
}

#[cfg(feature = "server")]
#[tokio::test(start_paused = true)]
async fn a_refused_list_cuts_the_peers_of_an_intermediate_unless_that_has_also_signed_this_node() {
    use rustls::pki_types::{CertificateRevocationListDer, pem::PemObject};

    use crate::pki::certs::revocations::Revocations;

    let root = TestCa::new("root");
    let [revoked, other] = ["revoked", "other"].map(|name| TestCa::below(Some(&root), name));
    let list = CertificateRevocationListDer::from_pem_slice(root.list(&[revoked.serial]).as_bytes()).expect("a list");
    for (own_issuer, code) in [(&other, Some(CloseCode::Revoked)), (&revoked, None)] {
        let local = LocalNode::new();
        let credentials = |node, issuer: &TestCa| {
            let certificate = issuer.issue(&["raft.test"]).certificate();
            let name = "raft.test".parse().expect("a name");
            Credentials::from_company(local.shared.cluster, node, certificate, root.bundle(), name).expect("usable")
        };
        *lock(&local.shared.endpoint) = Some(local.endpoint.clone());
        local.shared.reload(credentials(1, own_issuer)).expect("reloaded");
        local.accept();
        let mut theirs = options(&local.certs, 2);
        theirs.credentials = credentials(2, &revoked);
        let two = RawEnd::over(theirs, local.net.socket(at(2))).expect("an endpoint");
        let call = local.greet(connect(&two).await, 2).await;

        local.shared.revoke(&Revocations::new(&[], std::slice::from_ref(&list)));
        sleep(MOMENT).await;
        assert_eq!(call.code(), code);
    }
}

#[tokio::test(start_paused = true)]
async fn a_closed_but_registered_connection_does_not_keep_out_another_incarnation() {
    let local = LocalNode::new();
    let two = local.listen(2);
    local.accept();
    let _old = local.greet(connect(&two).await, 2).await;
    let link = local.shared.open_links().remove(0);
    link.close(CloseCode::Shutdown);
    sleep(MOMENT).await;
    lock(&local.shared.accepted).insert((2, link.class), link);
    assert_eq!(local.greet(connect(&two).await, 3).await.code(), None);
}

#[tokio::test(start_paused = true)]
async fn connections_are_listed_in_order_and_a_dialer_says_why_it_closes_one() {
    let local = LocalNode::new();
    let two = local.listen(2);
    local.accept();
    let _accepted = local.greet(connect(&two).await, 2).await;

    let mut calls = Vec::new();
    for class in [LinkClass::Data, LinkClass::Control] {
        local.dial(class, 2);
        let mut call = Call::next(&two).await;
        local.answer(&mut call, |_| ()).await;
        calls.push(call);
    }

    let links = local.shared.peer_transport(2).links;
    let listed: Vec<_> = links.iter().map(|link| (link.class, link.dialled)).collect();
    let (control, data) = (LinkClass::Control, LinkClass::Data);
    assert_eq!(listed, [(control, true), (data, true), (data, false)]);

    calls[1].streams.0.write_all(&[0xff; 64]).await.expect("sent");
    // Node 2 ends no stream, so that node 1 cannot open a third one.
    for _ in 0..2 {
        local.peer.send_queue(Class::Data, false).reopen();
        sleep(MOMENT).await;
    }
    sleep(HELLO_TIMEOUT).await;
    assert_eq!(calls[0].code(), Some(CloseCode::Stalled));
    assert!(calls[1].code().is_some_and(|code| code != CloseCode::Shutdown));
}

#[tokio::test(start_paused = true)]
async fn an_acceptor_keeps_a_connection_whose_dialer_is_too_quiet() {
    let local = LocalNode::new();
    local.accept();
    let end = local.listen(2).adjusted(|config| {
        config.keep_alive_interval(None);
    });
    let call = local.greet(connect(&end).await, 2).await;
    sleep(MINUTE).await;
    assert_eq!(call.connection.close_reason(), None);
}

#[tokio::test(start_paused = true)]
async fn the_quality_of_a_link_follows_its_losses_and_its_round_trip() {
    let local = LocalNode::new();
    let two = local.listen(2);
    // The first packets of the handshake are lost, which says nothing about the link.
    local.net.set_all(Link { cut: true, ..Link::default() });
    local.dial(LinkClass::Control, 2);
    sleep(Duration::from_millis(200)).await;
    let good = Link { delay: Duration::from_millis(5), ..Link::default() };
    local.net.set_all(good);
    let mut call = Call::next(&two).await;
    local.answer(&mut call, |_| ()).await;

    let mut meter = QualityMeter::default();
    let mut measure = async |link, seconds| {
        local.net.set(at(1), at(2), link);
        for _ in 0..seconds {
            sleep(Duration::from_secs(1)).await;
            meter.sample(&local.shared);
        }
        local.shared.qualities.of(2)
    };
    let usual = measure(good, 2).await.expect("connected");
    assert!(usual.lost_percent == 0 && (10_000..20_000).contains(&usual.round_trip), "{usual:?}");

    let lossy = measure(Link { lost_ppm: 350_000, ..good }, 6).await.expect("connected");
    assert!((20..=50).contains(&lossy.lost_percent), "{lossy:?}");

    measure(good, 1).await;
    let queued = measure(Link { delay: Duration::from_millis(150), ..good }, 10).await.expect("connected");
    assert!(queued.round_trip > 140_000 && queued.usual_round_trip < 20_000 && queued.lost_percent == 0, "{queued:?}");

    let cut = Link { cut: true, ..good };
    local.net.set(at(2), at(1), cut);
    assert_eq!(measure(cut, 7).await, None);
}

#[tokio::test(start_paused = true)]
async fn a_node_on_loopback_warns_at_growing_intervals_of_a_peer_elsewhere_that_it_does_not_reach() {
    for (address, warnings) in [("192.0.2.2:2", 3), ("127.0.0.1:2", 0)] {
        let local = LocalNode::new();
        let logged = Logged::at(LevelFilter::WARN);
        local.dial(LinkClass::Control, 2);
        local.dial(LinkClass::Data, 2);
        *lock(&local.peer.target) = Some(PeerAddress { node: 2, incarnation: None, address: address.to_owned() });
        sleep(MINUTE).await;
        *lock(&local.peer.target) = None;

        let lines = logged.take();
        let names_both = |line: &String| line.contains("peer=2 addresses=[192.0.2.2:2] listen=127.0.0.1:1");
        assert!(lines.len() == warnings && lines.iter().all(names_both), "{lines:#?}");
    }
}
