//! Limits on connections, streams and headers: excess is refused without harm to other callers.

use std::assert_matches;
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::{ConnectError, Edge, EdgeBuilder, EdgeLimits, EdgeOptions, EdgeSecurity, Role, connect};
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::{CreateSnapshotRequest, ProposeRequest, ProposeResponse, SummaryRequest, WatchRequest};
use conveyor_raft::quic::ClientRole;
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tonic::codec::CompressionEncoding;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::common::noise::noise;
use crate::common::rest::{CONNECTIONS, at_rest};
use crate::support::failing_nodes::held_up;
use crate::support::long_calls::Call;
use crate::support::{One, certificates, identity, sidecar};

const TIMEOUT: Duration = Duration::from_secs(20);

async fn summary(channel: &Channel) -> Result<(), Status> {
    let mut router = RouterClient::new(channel.clone());
    router.summary(SummaryRequest::default()).await.map(drop)
}

#[tokio::test]
async fn connections_over_the_limit_are_refused_until_one_ends() {
    let one = One::start_with(|options| options.limits.max_connections = 2).await;
    let pair = one.certs.ca.issue_client(ClientRole::Operator, "caller");
    let caller = identity(&one.certs, &pair.expect("client"));
    // A place is there again a moment after its connection has ended.
    let connected = async || {
        let begun = Instant::now();
        loop {
            match connect(&one.endpoint(), Some(&caller)).await {
                Ok(channel) => break channel,
                Err(error) => assert!(begun.elapsed() < TIMEOUT, "{error}"),
            }
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    for _ in 0..3 {
        let both = [connected().await, connected().await];
        // Connections are refused before the handshake.
        for _ in 0..3 {
            let refused = connect(&one.endpoint(), Some(&caller)).await;
            assert_matches!(refused, Err(ConnectError::Unreachable { .. }));
        }
        for channel in &both {
            summary(channel).await.expect("it goes on");
        }
    }
    one.stop().await;
}

#[tokio::test]
async fn calls_over_the_stream_limit_wait_without_delaying_other_connections() {
    let one = One::start_with(|options| options.limits.max_streams = 3).await;
    let busy = one.channel(ClientRole::Reader).await;
    let other = one.channel(ClientRole::Reader).await;
    summary(&busy).await.expect("its settings are known now");
    let mut watches = Vec::new();
    for _ in 0..2 {
        while watches.len() < 3 {
            let mut router = RouterClient::new(busy.clone());
            let watch = router.watch(WatchRequest::default()).await;
            watches.push(watch.expect("one of three").into_inner());
        }
        let fourth = tokio::spawn({
            let busy = busy.clone();
            async move { summary(&busy).await }
        });
        tokio::time::sleep(Duration::from_millis(200)).await;
        assert!(!fourth.is_finished(), "three are under way");
        summary(&other).await.expect("it goes on");
        drop(watches.pop());
        let ended = tokio::time::timeout(TIMEOUT, fourth).await;
        ended.expect("in time").expect("joined").expect("there is room again");
    }
    drop(watches);
    one.stop().await;
}

/// An edge of the same node without TLS, for frames made by hand.
async fn plain(one: &One, max_streams: u32) -> Edge {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let mut options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
    options.limits.max_streams = max_streams;
    let edge = EdgeBuilder::new(options).serve(one.node.clone(), listener);
    edge.expect("edge")
}

/// Starts a node with a [`plain`] edge, and connects to that by hand.
async fn start_plain(max_streams: u32) -> (One, Edge, Rude) {
    let one = One::start().await;
    let edge = plain(&one, max_streams).await;
    let client = Rude::connect(&edge).await;
    (one, edge, client)
}

/// Closes the client first, since the edge would wait for its open calls.
async fn stop_plain(one: One, edge: Edge, client: Rude) {
    drop(client);
    edge.shutdown().await;
    one.stop().await;
}

async fn assert_others_are_served(one: &One) {
    let other = one.channel(ClientRole::Reader).await;
    summary(&other).await.expect("others go on");
}

/// The gRPC message of a request that registers a sidecar.
fn registration(sidecar_id: &str) -> Vec<u8> {
    let request = ProposeRequest { command: Some(sidecar(sidecar_id).into()), ..ProposeRequest::default() };
    let mut message = vec![0, 0, 0, 0, request.encoded_len() as u8];
    message.extend(request.encode_to_vec());
    message
}

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const PING: u8 = 6;
const GOAWAY: u8 = 7;
const CONTINUATION: u8 = 9;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;
const REFUSED_STREAM: u32 = 7;
const CANCEL: [u8; 4] = 8_u32.to_be_bytes();
const ENHANCE_YOUR_CALM: u32 = 11;

/// One end of an HTTP/2 connection that keeps to no limit.
struct Rude(TcpStream);

struct Frame {
    kind: u8,
    flags: u8,
    stream: u32,
    body: Vec<u8>,
}

impl Frame {
    /// The code with which a stream, or the connection, is ended.
    fn code(&self) -> u32 {
        let at = if self.kind == GOAWAY { 4 } else { 0 };
        let code = self.body[at..at + 4].try_into().expect("four bytes");
        u32::from_be_bytes(code)
    }
}

/// As it is on the wire.
fn frame(kind: u8, flags: u8, stream: u32, body: &[u8]) -> Vec<u8> {
    let length = (body.len() as u32).to_be_bytes();
    let mut frame = length[1..].to_vec();
    frame.extend([kind, flags]);
    frame.extend(stream.to_be_bytes());
    frame.extend(body);
    frame
}

impl Rude {
    async fn connect(edge: &Edge) -> Self {
        let to = edge.local_addr().expect("over TCP");
        let mut stream = TcpStream::connect(to).await.expect("connected");
        let preface = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
        stream.write_all(preface).await.expect("sent");
        let mut rude = Self(stream);
        rude.send(SETTINGS, 0, 0, &[]).await.expect("sent");
        rude
    }

    async fn send(&mut self, kind: u8, flags: u8, stream: u32, body: &[u8]) -> std::io::Result<()> {
        let frame = frame(kind, flags, stream, body);
        self.0.write_all(&frame).await
    }

    /// The next frame; none once the connection is closed.
    async fn receive(&mut self) -> Option<Frame> {
        let next = async {
            let mut head = [0; 9];
            self.0.read_exact(&mut head).await.ok()?;
            let length = u32::from_be_bytes([0, head[0], head[1], head[2]]);
            let mut body = vec![0; length as usize];
            self.0.read_exact(&mut body).await.ok()?;
            let stream = u32::from_be_bytes(head[5..].try_into().ok()?);
            Some(Frame { kind: head[3], flags: head[4], stream, body })
        };
        let next = tokio::time::timeout(TIMEOUT, next).await;
        next.expect("a word in time")
    }

    /// Returns once the edge has read all that was sent before.
    async fn ping(&mut self) {
        self.send(PING, 0, 0, &[7; 8]).await.expect("sent");
        while self.receive().await.expect("it goes on").kind != PING {}
    }
}

/// The headers of a call of `method` of the service `Router`, as HPACK without any table of our own.
fn headers(method: &str) -> Vec<u8> {
    let path = format!("/conveyor.raft.v1.Router/{method}");
    // `:method: POST` and `:scheme: http` have numbers; names of the others too.
    let mut block = vec![0x83, 0x86];
    for (name, value) in [(&[0x04][..], path.as_str()), (&[0x01], "localhost"), (&[0x0f, 0x10], "application/grpc")] {
        block.extend(name);
        block.push(value.len() as u8);
        block.extend(value.as_bytes());
    }
    block.extend(b"\x00\x02te\x08trailers");
    block
}

#[tokio::test]
async fn streams_over_the_offered_limit_are_refused() {
    const OFFERED: u32 = 3;
    let (one, edge, mut rude) = start_plain(OFFERED).await;
    let opened: Vec<_> = (0..2 * OFFERED).map(|nth| 2 * nth + 1).collect();
    for stream in &opened {
        let block = headers("ProposeStream");
        let sent = rude.send(HEADERS, END_HEADERS, *stream, &block).await;
        sent.expect("sent");
    }
    let (mut answered, mut refused) = (Vec::new(), Vec::new());
    while answered.len() + refused.len() < opened.len() {
        let frame = rude.receive().await.expect("the connection goes on");
        match frame.kind {
            HEADERS => answered.push(frame.stream),
            RST_STREAM => {
                assert_eq!(frame.code(), REFUSED_STREAM);
                refused.push(frame.stream);
            }
            GOAWAY => panic!("code {}", frame.code()),
            _ => {}
        }
    }
    answered.sort_unstable();
    let (first, others) = opened.split_at(OFFERED as usize);
    assert_eq!((answered.as_slice(), refused.as_slice()), (first, others));
    assert_others_are_served(&one).await;
    stop_plain(one, edge, rude).await;
}

/// A request in one piece takes the fast path. The others go to tonic, with what was read of them.
#[tokio::test]
async fn a_proposal_is_applied_once_however_its_request_is_cut_or_delayed() {
    let one = One::start().await;
    let edge = plain(&one, 8).await;
    let cuts = [(0, 0), (3, 0), (5, 0), (9, 0), (0, 60), (5, 60), (usize::MAX, 60)];
    for (nth, (cut, pause_ms)) in cuts.into_iter().enumerate() {
        let message = registration(&format!("s{nth}"));
        let (first, second) = message.split_at(cut.min(message.len()));
        let mut client = Rude::connect(&edge).await;
        let mut start = frame(HEADERS, END_HEADERS, 1, &headers("Propose"));
        start.extend(frame(DATA, 0, 1, first));
        client.0.write_all(&start).await.expect("sent");
        tokio::time::sleep(Duration::from_millis(pause_ms)).await;
        let sent = client.send(DATA, END_STREAM, 1, second).await;
        sent.expect("sent");
        let mut answer = Vec::new();
        loop {
            let frame = client.receive().await.expect("an answer");
            match frame.kind {
                DATA => answer.extend(frame.body),
                HEADERS if frame.flags & END_STREAM != 0 => break,
                _ => {}
            }
        }
        let answer = ProposeResponse::decode(&answer[5..]).expect("a response");
        assert!(!answer.unchanged, "cut at {cut}");
        assert_eq!(one.node.state().await.sidecars.len(), nth + 1);
    }
    edge.shutdown().await;
    one.stop().await;
}

/// A node that has stalled reads a call and its cancellation together.
#[tokio::test]
async fn a_call_that_is_already_cancelled_is_not_started() {
    let (one, edge, mut client) = start_plain(8).await;
    // A message in one piece takes the fast path, and one in two pieces goes to tonic.
    for (stream, cut, is_cancelled) in [(1, 0, true), (3, 9, true), (5, 9, false)] {
        let message = registration(&format!("s{stream}"));
        let mut call = frame(HEADERS, END_HEADERS, stream, &headers("Propose"));
        call.extend(frame(DATA, 0, stream, &message[..cut]));
        call.extend(frame(DATA, END_STREAM, stream, &message[cut..]));
        if is_cancelled {
            call.extend(frame(RST_STREAM, 0, stream, &CANCEL));
        }
        client.0.write_all(&call).await.expect("sent");
    }
    while client.receive().await.expect("an answer").kind != DATA {}
    let state = one.node.state().await;
    assert!(state.sidecars.keys().map(String::from).eq(["s5"]));
    stop_plain(one, edge, client).await;
}

/// A compressed request goes to tonic, and a plain one takes the fast path.
#[tokio::test]
async fn roles_and_sizes_hold_on_both_ways_of_a_proposal() {
    let one = One::start_with(|options| options.limits.max_message_bytes = Some(1000)).await;
    let propose = async |role, is_compressed, command: RouterCommand| {
        let mut router = one.router(role).await;
        if is_compressed {
            router = router.send_compressed(CompressionEncoding::Gzip);
        }
        let request = ProposeRequest { command: Some(command.into()), ..ProposeRequest::default() };
        router.propose(request).await.err().map_or(Code::Ok, |status| status.code())
    };
    let large =
        RouterCommand::CreatePipeline { pipeline_id: "large".to_owned(), name: String::new(), config: noise(1, 2000) };
    for is_compressed in [false, true] {
        for (role, command, expected) in [
            (ClientRole::Writer, sidecar("a"), Code::Ok),
            (ClientRole::Reader, sidecar("a"), Code::PermissionDenied),
            (ClientRole::Writer, large.clone(), Code::InvalidArgument),
        ] {
            assert_eq!(propose(role, is_compressed, command).await, expected);
        }
    }
    one.stop().await;
}

/// This client does not give up by itself, as tonic's does.
#[tokio::test]
async fn a_deadline_ends_a_call_on_both_ways_while_the_node_hangs() {
    let (certs, dir) = (certificates(), crate::common::clusters::folder());
    let (node, held) = held_up(&certs, &dir).await;
    let one = One::over(node, certs, dir, |_| {}).await;
    let edge = plain(&one, 8).await;
    held.hold().await;
    let mut client = Rude::connect(&edge).await;
    for (stream, way) in [(1, &b""[..]), (3, b"\x00\x0dgrpc-encoding\x04gzip")] {
        let block = [&headers("Propose"), &b"\x00\x0cgrpc-timeout\x0350m"[..], way].concat();
        let mut call = frame(HEADERS, END_HEADERS, stream, &block);
        // The command `Noop`.
        call.extend(frame(DATA, END_STREAM, stream, &[0, 0, 0, 0, 4, 0x0a, 2, 0x0a, 0]));
        let begun = Instant::now();
        client.0.write_all(&call).await.expect("sent");
        let end = loop {
            let frame = client.receive().await.expect("an answer");
            if frame.stream == stream {
                break frame;
            }
        };
        assert_eq!((end.kind, end.flags), (HEADERS, END_HEADERS | END_STREAM));
        assert!(begun.elapsed() >= Duration::from_millis(50));
    }
    held.let_go();
    stop_plain(one, edge, client).await;
}

/// The edge runs on this thread, so it finds all frames at once, as a node does after a stall.
#[tokio::test]
async fn small_messages_and_calls_that_time_out_during_a_stall_leave_the_connection_open() {
    const EMPTY_MESSAGE: [u8; 5] = [0; 5];
    let (one, edge, mut client) = start_plain(EdgeLimits::default().max_streams).await;
    client.ping().await;
    let mut all = frame(HEADERS, END_HEADERS, 1, &headers("ProposeStream"));
    all.extend(frame(DATA, 0, 1, &EMPTY_MESSAGE).repeat(5_000));
    for stream in (3..1_000).step_by(2) {
        all.extend(frame(HEADERS, END_HEADERS, stream, &headers("Summary")));
        all.extend(frame(RST_STREAM, 0, stream, &CANCEL));
    }
    client.0.write_all(&all).await.expect("sent");
    client.ping().await;
    stop_plain(one, edge, client).await;
}

#[tokio::test]
async fn a_rapid_reset_attack_closes_the_connection() {
    let (one, edge, mut rude) = start_plain(8).await;
    // In one write, so that all are there before the first is taken; it may end in the middle of that.
    let mut all = Vec::new();
    for stream in (1..2000).step_by(2) {
        all.extend(frame(HEADERS, END_HEADERS, stream, &headers("ProposeStream")));
        all.extend(frame(RST_STREAM, 0, stream, &CANCEL));
    }
    let _ = rude.0.write_all(&all).await;
    let mut ended = None;
    while let Some(frame) = rude.receive().await {
        if frame.kind == GOAWAY {
            ended = Some(frame.code());
        }
    }
    // An end of the connection without a word would do; with one, it is this.
    assert!(ended.is_none_or(|code| code == ENHANCE_YOUR_CALM), "{ended:?}");
    println!("cut off with {ended:?}");
    assert_others_are_served(&one).await;
    stop_plain(one, edge, rude).await;
}

#[tokio::test]
async fn too_large_headers_are_refused_and_the_connection_stays() {
    let one = One::start().await;
    let channel = one.channel(ClientRole::Reader).await;
    let with = |bytes: usize| {
        let mut request = Request::new(SummaryRequest::default());
        let value = "x".repeat(bytes).parse().expect("ASCII");
        request.metadata_mut().insert("x-note", value);
        let mut router = RouterClient::new(channel.clone());
        async move { router.summary(request).await.map(drop) }
    };
    with(15 << 10).await.expect("within 16 KiB, all together");
    let refused = with(17 << 10).await.expect_err("over 16 KiB");
    // Said by HTTP, as 431, before it is a call.
    assert!(refused.message().contains("431"), "{refused:?}");
    with(0).await.expect("it goes on");
    one.stop().await;
}

#[tokio::test]
async fn endless_headers_close_the_connection() {
    let (one, edge, mut rude) = start_plain(8).await;
    rude.send(HEADERS, 0, 1, &headers("Summary")).await.expect("sent");
    // Literal headers of 8 KiB each, 64 MiB of them unless it is cut off.
    let mut piece = b"\x00\x01x\x7f\x81\x3f".to_vec();
    piece.extend([b'x'; 8192]);
    let mut sent = 0;
    while sent < 64 << 20 && rude.send(CONTINUATION, 0, 1, &piece).await.is_ok() {
        sent += piece.len();
    }
    let mut ended = None;
    while let Some(frame) = rude.receive().await {
        match frame.kind {
            GOAWAY => ended = Some(frame.code()),
            DATA | HEADERS => panic!("an answer: flags {}", frame.flags),
            _ => {}
        }
    }
    println!("cut off after {sent} bytes, with {ended:?}");
    assert!(sent < 32 << 20, "{sent} bytes");
    assert_others_are_served(&one).await;
    stop_plain(one, edge, rude).await;
}

/// Sends `frame` until the connection ends, 100,000 times at most, and reads what is answered meanwhile.
async fn flood(edge: &Edge, frame: &[u8]) -> usize {
    let Rude(stream) = Rude::connect(edge).await;
    let (mut read, mut write) = stream.into_split();
    let reading = tokio::spawn(async move { while read.read_u8().await.is_ok() {} });
    let many = frame.repeat(100);
    let mut sent = 0;
    while sent < 100_000 && write.write_all(&many).await.is_ok() {
        sent += 100;
    }
    let ended = tokio::time::timeout(TIMEOUT, reading).await;
    ended.expect("cut off").expect("no panic");
    sent
}

/// The HTTP/2 library answers every PING: a connection without a call could keep a core busy.
#[tokio::test]
async fn floods_of_pings_and_settings_close_only_their_connection() {
    let one = One::start().await;
    let edge = plain(&one, 8).await;
    let other = one.channel(ClientRole::Reader).await;
    for (frame, answered) in [
        (frame(PING, 0, 0, &[7; 8]), "a PING"),
        (frame(PING, 1, 0, &[7; 8]), "an answer without a PING"),
        (frame(SETTINGS, 0, 0, &[]), "settings"),
    ] {
        let (sent, ()) = tokio::join!(flood(&edge, &frame), async {
            for _ in 0..20 {
                summary(&other).await.expect("it goes on");
            }
        });
        println!("{answered}: cut off after {sent} at most");
    }
    edge.shutdown().await;
    one.stop().await;
}

#[tokio::test]
async fn occasional_pings_are_answered() {
    let (one, edge, mut rude) = start_plain(8).await;
    for nth in 0..100_u64 {
        let payload = nth.to_be_bytes();
        rude.send(PING, 0, 0, &payload).await.expect("sent");
        let answer = loop {
            let frame = rude.receive().await.expect("the connection goes on");
            if frame.kind == PING && frame.flags == 1 {
                break frame;
            }
        };
        assert_eq!(answer.body, payload);
    }
    stop_plain(one, edge, rude).await;
}

/// Clients that measure the bandwidth do so.
#[tokio::test]
async fn a_ping_for_each_response_is_no_flood() {
    let (one, edge, mut rude) = start_plain(8).await;
    // Most of what a connection may send at once.
    for _ in 0..950 {
        rude.ping().await;
    }
    let call = headers("Unknown");
    for stream in (1..800).step_by(2) {
        let sent = rude.send(HEADERS, END_HEADERS | END_STREAM, stream, &call);
        sent.await.expect("sent");
        while rude.receive().await.expect("it goes on").kind != HEADERS {}
        rude.ping().await;
    }
    stop_plain(one, edge, rude).await;
}

/// Lets time pass at once for the edges, which run on the test's runtime.
async fn skip(secs: u64) {
    tokio::time::pause();
    tokio::time::sleep(Duration::from_secs(secs)).await;
    tokio::time::resume();
}

async fn is_closed(mut stream: TcpStream) -> bool {
    let mut rest = Vec::new();
    let read = tokio::time::timeout(Duration::from_secs(5), stream.read_to_end(&mut rest));
    read.await.is_ok()
}

/// Even a client that never sends the HTTP/2 preface must give up its slot.
#[tokio::test]
async fn a_client_that_falls_silent_at_any_step_is_disconnected() {
    let one = One::start().await;
    let edge = plain(&one, 8).await;
    let mut silent = Vec::new();
    for (step, edge, sent) in [
        ("before TLS", &one.edge, &b""[..]),
        ("in the TLS handshake", &one.edge, b"\x16\x03\x01"),
        ("before the preface", &edge, b""),
        ("in the preface", &edge, b"PRI * HTTP/2.0"),
    ] {
        let to = edge.local_addr().expect("over TCP");
        let mut stream = TcpStream::connect(to).await.expect("connected");
        stream.write_all(sent).await.expect("sent");
        silent.push((step, stream));
    }
    // Each edge accepts in order.
    drop(one.channel(ClientRole::Reader).await);
    let mut rude = Rude::connect(&edge).await;
    rude.ping().await;
    skip(6).await;
    rude.ping().await;
    for (step, stream) in silent {
        assert!(is_closed(stream).await, "{step}");
    }
    skip(60).await;
    assert!(is_closed(rude.0).await, "it answers no keep-alive");
    edge.shutdown().await;
    one.stop().await;
}

#[tokio::test]
async fn a_shutdown_waits_3_s_for_a_call_that_does_not_end() {
    let (one, edge, mut rude) = start_plain(8).await;
    let sent = rude.send(HEADERS, END_HEADERS, 1, &headers("Summary")).await;
    sent.expect("sent");
    rude.ping().await;
    tokio::time::pause();
    let begun = tokio::time::Instant::now();
    edge.shutdown().await;
    assert_eq!(begun.elapsed().as_secs(), 3);
    tokio::time::resume();
    assert!(is_closed(rude.0).await);
    one.stop().await;
}

#[tokio::test(start_paused = true)]
async fn connecting_to_a_silent_server_fails_after_5_s() {
    let certs = certificates();
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let endpoint = listener.local_addr().expect("bound").to_string();
    let caller = identity(&certs, &certs.operator);
    let begun = tokio::time::Instant::now();
    let failed = tokio::time::timeout(TIMEOUT, connect(&endpoint, Some(&caller))).await;
    assert_matches!(failed, Ok(Err(ConnectError::Unreachable { .. })));
    assert_eq!(begun.elapsed().as_secs(), 5);
}

/// How a call that holds something ends.
#[derive(Clone, Copy, Debug)]
enum End {
    Dropped,
    ConnectionLost,
}

/// The budget is free again while the edge still serves.
#[tokio::test]
async fn every_way_to_end_a_call_frees_its_budget() {
    let one = One::start().await;
    // The edge watches assignments for Conveyor's sidecars; callers' watches have a budget of their own.
    let but = [CONNECTIONS, "watchers and their topics"];
    let operator = one.channel(ClientRole::Operator).await;
    // More than a client takes ahead.
    for nth in 0..5 {
        let large = RouterCommand::CreatePipeline {
            pipeline_id: format!("large-{nth}"),
            name: String::new(),
            config: noise(nth, 1_000_000),
        };
        one.node.propose(large).await.expect("applied");
    }
    let create = CreateSnapshotRequest { snapshot_id: "a".to_owned(), ..CreateSnapshotRequest::default() };
    let mut backup = BackupClient::new(operator.clone());
    backup.create_snapshot(create).await.expect("made");
    for call in Call::ALL {
        let status = call.refused(&operator).await;
        at_rest(&one.node, &but).await;
        println!("{call:?} refused: {}", status.message());
        for end in [End::Dropped, End::ConnectionLost] {
            let channel = one.channel(ClientRole::Operator).await;
            let held = call.begin(&channel).await;
            let in_use = one.node.in_use();
            let begun = Instant::now();
            while !in_use().iter().any(|(what, used)| *what == call.holds() && *used > 0) {
                assert!(begun.elapsed() < TIMEOUT, "{call:?} holds nothing");
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
            match end {
                End::Dropped => drop(held),
                End::ConnectionLost => drop((held, channel)),
            }
            println!("{call:?}, {end:?}");
            at_rest(&one.node, &but).await;
        }
    }
    one.stop().await;
}
