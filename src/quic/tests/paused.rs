//! The dialer and the acceptor of node 1 against a scripted node 2, over sockets in memory and under a paused clock.

mod accepting;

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
