//! The Rust client's calls on one connection: under a limit for concurrent calls, after a GOAWAY,
//! and when a stream is cut.

use std::assert_matches;
use std::io;
use std::net::Shutdown;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::mpsc;
use std::time::Duration;

use conveyor_raft::ReadConsistency::Local;
use conveyor_raft::client::{Client, ClientError, ClientOptions, TypedClient};
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{
    CallOutcome, CallOutcomes, Certainty, MachineProposeResponse, MachineReadResponse, MachineSubmitRequest,
    OpenSessionResponse, ReadItems, StatusRequest, SubmitItems,
};
use h2::Reason;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWriteExt};
use tokio::join;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{Mutex, broadcast};
use tokio::task::{JoinHandle, JoinSet};
use tokio::time::sleep;
use tonic::{Code, Status};

use crate::support::counting::Count;
use crate::support::scripted::{Call, Scripted};

const HEADERS: u8 = 1;
const RST_STREAM: u8 = 3;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const MOMENT: Duration = Duration::from_millis(100);

type Commands = JoinSet<Result<MachineProposeResponse, ClientError>>;

/// One node, behind a proxy that adds frames to those of the node.
struct Proxied {
    node: Scripted,
    client: Client,
    added: broadcast::Sender<Vec<u8>>,
    /// The proxy's side of each connection of the client.
    sockets: mpsc::Receiver<OwnedFd>,
    _proxy: JoinSet<()>,
}

impl Proxied {
    /// The client has its connection when this returns.
    async fn start() -> Self {
        let node = Scripted::start(1);
        let path = node.dir.path().join("proxy");
        let listener = UnixListener::bind(&path).expect("a listener");
        let upstream = node.dir.path().join("0");
        let added = broadcast::Sender::new(4);
        let frames = added.clone();
        let (accepted, sockets) = mpsc::channel();
        let mut proxy = JoinSet::new();
        proxy.spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let socket = client.as_fd().try_clone_to_owned().expect("a copy");
                accepted.send(socket).expect("the test runs");
                let node = UnixStream::connect(&upstream).await.expect("the node");
                tokio::spawn(carry(client, node, frames.subscribe()));
            }
        });
        let options = ClientOptions::new([format!("unix:{}", path.display())], None);
        let mut proxied = Self { node, client: Client::new(options).expect("a client"), added, sockets, _proxy: proxy };
        assert_eq!(proxied.apply_command().await, 1);
        proxied
    }

    async fn add_frame(&self, kind: u8, stream: u8, payload: &[u8]) {
        // HEADERS has the flags that end both its block and its stream.
        let flags = if kind == HEADERS { 5 } else { 0 };
        let head = [0, 0, payload.len() as u8, kind, flags, 0, 0, 0, stream];
        let sent = self.added.send([&head, payload].concat());
        sent.expect("a connection");
        sleep(MOMENT).await;
    }

    async fn limit_calls(&self, limit: u8) {
        self.add_frame(SETTINGS, 0, &[0, 3, 0, 0, 0, limit]).await;
    }

    /// The open calls go on.
    async fn go_away(&self) {
        self.go_away_after(u32::MAX >> 1, Reason::NO_ERROR).await;
    }

    /// The command of [`Self::start`] was stream 1, and the next calls are 3 and 5.
    async fn go_away_after(&self, last_stream: u32, reason: Reason) {
        let payload = [last_stream, reason.into()].map(u32::to_be_bytes);
        self.add_frame(GOAWAY, 0, &payload.concat()).await;
    }

    async fn reset(&self, stream: u8, reason: Reason) {
        let payload = u32::from(reason).to_be_bytes();
        self.add_frame(RST_STREAM, stream, &payload).await;
    }

    /// Answers with an HTTP status and no body.
    async fn empty_page(&self, stream: u8, status: &[u8; 3]) {
        // A literal for entry 8 of HPACK's static table, which is `:status`.
        let block = [&[8, 3], &status[..]].concat();
        self.add_frame(HEADERS, stream, &block).await;
    }

    fn close_connection(&self) {
        let socket = self.sockets.try_recv().expect("a connection");
        let socket = std::os::unix::net::UnixStream::from(socket);
        socket.shutdown(Shutdown::Both).expect("closed");
    }

    async fn assert_sent_again(&mut self, command: Commands) {
        let applied = MachineProposeResponse::default();
        self.node.call("Submit").await.send(&applied);
        command.join_all().await.remove(0).expect("applied");
    }

    async fn assert_unknown(&mut self, commands: Commands) {
        self.node.assert_quiet(10 * MOMENT).await;
        for ended in commands.join_all().await {
            assert_matches!(ended, Err(ClientError::Unknown { .. }));
        }
    }

    /// Has a command without a session applied. Returns the number of connections so far.
    async fn apply_command(&mut self) -> usize {
        let command = self.client.clone();
        let command = tokio::spawn(async move { command.propose_bytes([1]).await });
        let mut call = self.node.call("Submit").await;
        call.send(&MachineProposeResponse::default());
        let connections = call.connections;
        drop(call);
        command.await.expect("no panic").expect("applied");
        connections
    }

    fn begin_commands(&self, count: usize) -> Commands {
        let clients = (0..count).map(|_| self.client.clone());
        let commands = clients.map(|client| async move { client.propose_bytes([1]).await });
        commands.collect()
    }

    fn begin_query(&self) -> JoinHandle<Result<MachineReadResponse, ClientError>> {
        let client = self.client.clone();
        tokio::spawn(async move { client.query("count", Local).await })
    }

    /// Returns two unary queries that are in progress, and the stream that the second has opened.
    async fn open_stream(&mut self) -> (Vec<Call>, Call) {
        self.begin_query();
        let mut unary = vec![self.node.call("Read").await];
        self.begin_query();
        let mut both = [self.node.call("Read").await, self.node.call("Read").await];
        both.sort_by_key(|call| call.path.contains("MachineStreams"));
        let [second, mut stream] = both;
        unary.push(second);
        stream.accept_with_founding();
        sleep(MOMENT).await;
        (unary, stream)
    }
}

async fn read_frame(from: &mut (impl AsyncRead + Unpin)) -> io::Result<Vec<u8>> {
    let mut frame = vec![0; 9];
    from.read_exact(&mut frame).await?;
    let length = u32::from_be_bytes([0, frame[0], frame[1], frame[2]]);
    frame.resize(9 + length as usize, 0);
    from.read_exact(&mut frame[9..]).await?;
    Ok(frame)
}

async fn carry(
    mut client: UnixStream,
    mut node: UnixStream,
    mut added: broadcast::Receiver<Vec<u8>>,
) -> io::Result<()> {
    let (mut from_client, to_client) = client.split();
    let (mut from_node, mut to_node) = node.split();
    let to_client = Mutex::new(to_client);
    let requests = async {
        let mut preface = [0; 24];
        from_client.read_exact(&mut preface).await?;
        to_node.write_all(&preface).await?;
        let mut is_acknowledged = false;
        loop {
            let frame = read_frame(&mut from_client).await?;
            // The node expects an acknowledgement only of its own settings.
            if frame[3..5] != [SETTINGS, 1] || !std::mem::replace(&mut is_acknowledged, true) {
                to_node.write_all(&frame).await?;
            }
        }
    };
    let responses = async {
        loop {
            let frame = read_frame(&mut from_node).await?;
            to_client.lock().await.write_all(&frame).await?;
        }
    };
    let additions = async {
        while let Ok(frame) = added.recv().await {
            to_client.lock().await.write_all(&frame).await?;
        }
        Ok(())
    };
    tokio::select! {
        ended = requests => ended,
        ended = responses => ended,
        ended = additions => ended,
    }
}

#[tokio::test(start_paused = true)]
async fn commands_without_a_session_are_unary_and_leave_room_for_a_read() {
    let mut proxied = Proxied::start().await;
    proxied.limit_calls(16).await;
    let commands = proxied.begin_commands(100);
    let mut open = Vec::new();
    for _ in 0..14 {
        open.push(proxied.node.call("Submit").await);
    }
    proxied.node.assert_quiet(MOMENT).await;
    let query = proxied.begin_query();
    let answer = MachineReadResponse::default();
    proxied.node.call("Read").await.send(&answer);
    query.await.expect("no panic").expect("read");

    let applied = MachineProposeResponse::default();
    open.pop().expect("a command").send(&applied);
    open.push(proxied.node.call("Submit").await);
    let results = commands.join_all().await;
    let errors = results.iter().filter_map(|result| result.as_ref().err());
    let certainties: Vec<_> = errors.map(ClientError::certainty).collect();
    let count = |wanted| certainties.iter().filter(|found| **found == wanted).count();
    assert_eq!(count(Certainty::Unknown), 14);
    assert_eq!(count(Certainty::NotApplied), 85);
}

#[tokio::test(start_paused = true)]
async fn late_calls_cost_the_connection_unless_the_node_has_lowered_its_limit() {
    for (limit, connections) in [(100, 2), (4, 1)] {
        let mut proxied = Proxied::start().await;
        proxied.limit_calls(100).await;
        proxied.limit_calls(limit).await;
        let command = proxied.begin_commands(1);
        let _late_command = proxied.node.call("Submit").await;
        let query = proxied.begin_query();
        let _late_query = proxied.node.call("Read").await;
        let (command, query) = join!(command.join_all(), query);
        assert!(command[0].is_err() && query.expect("no panic").is_err());
        assert_eq!(proxied.apply_command().await, connections);
    }
}

#[tokio::test(start_paused = true)]
async fn under_a_lowered_limit_a_call_tries_a_stream_before_it_is_unary() {
    let mut proxied = Proxied::start().await;
    proxied.limit_calls(100).await;
    proxied.limit_calls(8).await;
    proxied.begin_query();
    let _lone = proxied.node.call("Read").await;
    let query = proxied.begin_query();
    let mut stream = proxied.node.call("Read").await;
    proxied.node.assert_quiet(MOMENT).await;
    assert_eq!(stream.read::<ReadItems>().await.items.len(), 1);

    stream.fail(tonic::Status::unimplemented(""));
    let answer = MachineReadResponse::default();
    proxied.node.call("Read").await.send(&answer);
    query.await.expect("no panic").expect("answered");
}

#[tokio::test(start_paused = true)]
async fn a_node_that_falls_silent_under_a_lowered_limit_is_left_by_the_commands_that_wait() {
    let mut proxied = Proxied::start().await;
    proxied.limit_calls(100).await;
    proxied.limit_calls(1).await;
    let _commands = proxied.begin_commands(2);
    let first = proxied.node.call("Submit").await;
    proxied.node.freeze_connections_of(&first);
    let second = proxied.node.call("Submit").await;
    assert!(second.connections > 1);
}

#[tokio::test(start_paused = true)]
async fn a_call_that_a_goaway_has_kept_from_being_sent_is_made_again() {
    let mut proxied = Proxied::start().await;
    // An open call keeps the connection, so the next call is the first to notice the GOAWAY.
    proxied.begin_query();
    let _open = proxied.node.call("Read").await;
    proxied.go_away().await;
    assert_eq!(proxied.apply_command().await, 2);
}

#[tokio::test(start_paused = true)]
async fn concurrent_commands_keep_their_order_after_a_rest() {
    let mut proxied = Proxied::start().await;
    sleep(Duration::from_secs(3)).await;
    let mut commands = JoinSet::new();
    for byte in 0..4 {
        let client = proxied.client.clone();
        commands.spawn(async move { client.propose_bytes([byte]).await });
    }
    let mut calls = Vec::new();
    for byte in 0..4 {
        let mut call = proxied.node.call("Submit").await;
        let request: MachineSubmitRequest = call.read().await;
        assert_eq!(request.command, [byte]);
        calls.push(call);
    }
}

/// The function may have made other calls before the one that was not sent.
#[tokio::test(start_paused = true)]
async fn a_goaway_does_not_make_at_leader_run_its_function_again() {
    let mut proxied = Proxied::start().await;
    proxied.begin_query();
    let _open = proxied.node.call("Read").await;
    proxied.go_away().await;
    let ask = async |channel| ClusterClient::new(channel).status(StatusRequest {}).await;
    let error = proxied.client.at_leader(ask).await.expect_err("not sent");
    assert_matches!(error, ClientError::Refused(_));
    assert_eq!(error.certainty(), Certainty::Unknown);
}

#[tokio::test(start_paused = true)]
async fn a_command_is_not_sent_on_a_connection_that_was_closed_while_the_runtime_rested() {
    let mut proxied = Proxied::start().await;
    sleep(30 * MOMENT).await;
    // No task runs between this and the command.
    proxied.close_connection();
    let answering = async {
        let applied = MachineProposeResponse::default();
        proxied.node.call("Submit").await.send(&applied);
    };
    let (result, ()) = join!(proxied.client.propose_bytes([1]), answering);
    result.expect("applied");
}

#[tokio::test(start_paused = true)]
async fn a_command_that_was_cancelled_after_it_was_sent_is_not_repeated() {
    let mut proxied = Proxied::start().await;
    let command = proxied.begin_commands(1);
    let call = proxied.node.call("Submit").await;
    proxied.go_away().await;
    call.fail(Status::cancelled("operation was canceled"));
    proxied.assert_unknown(command).await;
}

#[tokio::test(start_paused = true)]
async fn a_query_can_be_cancelled_after_its_stream_has_stopped_taking_calls() {
    let mut proxied = Proxied::start().await;
    let (_unary, mut stream) = proxied.open_stream().await;
    let dropped = proxied.begin_query();
    let id = stream.read::<ReadItems>().await.items[0].id;
    let _patient = proxied.begin_query();
    stream.read::<ReadItems>().await;
    sleep(12 * MOMENT).await;
    dropped.abort();
    assert_eq!(stream.read::<ReadItems>().await.cancelled, [id]);
}

#[tokio::test(start_paused = true)]
async fn a_query_whose_stream_is_cut_is_asked_again_on_the_same_connection() {
    let mut proxied = Proxied::start().await;
    let (_unary, mut stream) = proxied.open_stream().await;
    let query = proxied.begin_query();
    stream.read::<ReadItems>().await;
    stream.cut();
    let mut again = proxied.node.call("Read").await;
    assert_eq!(again.path, "/conveyor.raft.v1.Machine/Read");
    assert_eq!(again.connections, 1);
    again.send(&MachineReadResponse::default());
    drop(again);
    query.await.expect("no panic").expect("read");
}

#[tokio::test(start_paused = true)]
async fn only_a_command_above_the_last_stream_of_a_goaway_is_sent_again() {
    for reason in [Reason::NO_ERROR, Reason::INTERNAL_ERROR, Reason::REFUSED_STREAM] {
        let mut proxied = Proxied::start().await;
        let lower = proxied.begin_commands(1);
        let _processed = proxied.node.call("Submit").await;
        let higher = proxied.begin_commands(1);
        let _ignored = proxied.node.call("Submit").await;
        proxied.go_away_after(3, reason).await;
        proxied.assert_sent_again(higher).await;
        proxied.close_connection();
        proxied.assert_unknown(lower).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_reset_command_is_not_sent_again_even_if_its_stream_was_refused() {
    for reason in [Reason::REFUSED_STREAM, Reason::NO_ERROR, Reason::CANCEL] {
        let mut proxied = Proxied::start().await;
        let command = proxied.begin_commands(1);
        let _call = proxied.node.call("Submit").await;
        proxied.reset(3, reason).await;
        proxied.assert_unknown(command).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_empty_page_of_a_proxy_leaves_a_command_unknown() {
    for (page, code) in
        [(b"401", Code::Unauthenticated), (b"403", Code::PermissionDenied), (b"404", Code::Unimplemented)]
    {
        let mut proxied = Proxied::start().await;
        let command = proxied.begin_commands(1);
        let _call = proxied.node.call("Submit").await;
        proxied.empty_page(3, page).await;
        let error = command.join_all().await.remove(0).expect_err("failed");
        assert_matches!(&error, ClientError::Refused(status) if status.code() == code);
        assert_eq!(error.certainty(), Certainty::Unknown);
    }
}

#[tokio::test(start_paused = true)]
async fn after_the_page_404_of_a_proxy_a_command_of_a_session_is_sent_again_and_stays_unknown() {
    for is_batch in [false, true] {
        let mut proxied = Proxied::start().await;
        let client = TypedClient::<Count>::from(proxied.client.clone());
        // Both outlive the call, so that no session is closed meanwhile.
        let (mut session, mut stopped) = (None, None);
        let sending = async {
            if !is_batch {
                return session.insert(client.open_session().await?).propose(&vec![1]).await.map(drop);
            }
            let error = client.propose_batch(&[vec![1]]).await.expect_err("failed");
            Err(stopped.insert(error).cause.clone())
        };
        let (result, ()) = join!(sending, async {
            proxied.node.call("OpenSession").await.send(&OpenSessionResponse::default());
            let _call = proxied.node.call("Submit").await;
            proxied.empty_page(5, b"404").await;
            proxied.node.call("Submit").await.fail(Status::permission_denied("no"));
            proxied.node.assert_quiet(10 * MOMENT).await;
        });
        assert_eq!(result.expect_err("failed").certainty(), Certainty::Unknown);
    }
}

#[tokio::test(start_paused = true)]
async fn a_refusal_does_not_count_once_the_response_has_begun() {
    for kind in [GOAWAY, RST_STREAM] {
        let mut proxied = Proxied::start().await;
        let command = proxied.begin_commands(1);
        let mut call = proxied.node.call("Submit").await;
        call.accept();
        sleep(MOMENT).await;
        match kind {
            GOAWAY => proxied.go_away_after(1, Reason::INTERNAL_ERROR).await,
            _ => proxied.reset(3, Reason::REFUSED_STREAM).await,
        }
        proxied.assert_unknown(command).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_goaway_of_the_client_itself_leaves_its_commands_unknown() {
    let mut proxied = Proxied::start().await;
    let command = proxied.begin_commands(1);
    let _call = proxied.node.call("Submit").await;
    // Stream 0 cannot be reset, so the client ends the connection.
    proxied.reset(0, Reason::REFUSED_STREAM).await;
    proxied.assert_unknown(command).await;
}

#[tokio::test(start_paused = true)]
async fn at_leader_ends_as_unknown_if_only_its_last_request_was_not_processed() {
    for can_connect in [true, false] {
        let mut proxied = Proxied::start().await;
        let client = proxied.client.clone();
        let ask_twice = async |channel| {
            let mut cluster = ClusterClient::new(channel);
            cluster.status(StatusRequest {}).await?;
            sleep(2 * MOMENT).await;
            cluster.status(StatusRequest {}).await
        };
        let (ended, ()) = join!(client.at_leader(ask_twice), async {
            proxied.node.call("Status").await.send(&());
            sleep(MOMENT).await;
            if can_connect {
                let _second = proxied.node.call("Status").await;
                proxied.go_away_after(3, Reason::NO_ERROR).await;
            } else {
                std::fs::remove_file(proxied.node.dir.path().join("proxy")).expect("removed");
                proxied.close_connection();
            }
            proxied.node.assert_quiet(10 * MOMENT).await;
        });
        assert_eq!(ended.expect_err("failed").certainty(), Certainty::Unknown);
    }
}

/// Lets two rounds of five commands take a second each. Returns the command that waits behind
/// the third, which stays open.
async fn queue_behind_slow_commands(proxied: &mut Proxied) -> (Commands, Vec<Call>) {
    proxied.begin_commands(15).detach_all();
    sleep(MOMENT / 10).await;
    let command = proxied.begin_commands(1);
    let mut open = Vec::new();
    for count in 1..=15 {
        open.push(proxied.node.call("Submit").await);
        if count == 5 || count == 10 {
            sleep(10 * MOMENT).await;
            for mut call in open.drain(..) {
                call.send(&MachineProposeResponse::default());
            }
        }
    }
    (command, open)
}

#[tokio::test(start_paused = true)]
async fn commands_without_a_slot_take_a_stream_after_half_of_their_deadline() {
    for is_cut in [false, true] {
        let mut proxied = Proxied::start().await;
        proxied.limit_calls(6).await;
        let (command, _open) = queue_behind_slow_commands(&mut proxied).await;
        proxied.node.assert_quiet(4 * MOMENT).await;
        let mut stream = proxied.node.call("Submit").await;
        assert_eq!(stream.path, "/conveyor.raft.v1.MachineStreams/Submit");
        stream.accept_with_founding();
        let outcome = CallOutcome { id: stream.read::<SubmitItems>().await.items[0].id, ..Default::default() };
        if is_cut {
            stream.cut();
            proxied.assert_unknown(command).await;
        } else {
            let mut answer = CallOutcomes::default();
            answer.outcomes.push(outcome);
            stream.send(&answer);
            command.join_all().await.remove(0).expect("applied");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn commands_without_a_slot_keep_waiting_under_a_lowered_limit() {
    let mut proxied = Proxied::start().await;
    proxied.limit_calls(100).await;
    proxied.limit_calls(6).await;
    let _queued = queue_behind_slow_commands(&mut proxied).await;
    proxied.node.assert_quiet(25 * MOMENT).await;
}

#[tokio::test(start_paused = true)]
async fn commands_without_a_slot_keep_waiting_while_the_node_stalls() {
    let mut proxied = Proxied::start().await;
    proxied.limit_calls(6).await;
    let _commands = proxied.begin_commands(10);
    let mut open = Vec::new();
    for _ in 0..5 {
        open.push(proxied.node.call("Submit").await);
    }
    proxied.node.assert_quiet(45 * MOMENT).await;
}

#[tokio::test(start_paused = true)]
async fn a_command_that_waits_for_a_free_stream_at_a_goaway_is_sent_again() {
    let mut proxied = Proxied::start().await;
    proxied.limit_calls(1).await;
    proxied.begin_query();
    let _open = proxied.node.call("Read").await;
    let command = proxied.begin_commands(1);
    proxied.node.assert_quiet(MOMENT).await;
    proxied.go_away_after(3, Reason::NO_ERROR).await;
    proxied.assert_sent_again(command).await;
}

#[tokio::test(start_paused = true)]
async fn commands_whose_slots_come_in_time_take_no_stream() {
    let mut proxied = Proxied::start().await;
    proxied.limit_calls(6).await;
    let commands = proxied.begin_commands(60);
    for _ in 0..60 {
        let mut call = proxied.node.call("Submit").await;
        assert_eq!(call.path, "/conveyor.raft.v1.MachineCommands/Submit");
        sleep(Duration::from_millis(60)).await;
        call.send(&MachineProposeResponse::default());
    }
    assert!(commands.join_all().await.iter().all(Result::is_ok));
}

#[tokio::test(start_paused = true)]
async fn at_leader_ends_as_not_applied_if_it_could_not_connect_at_all() {
    let mut proxied = Proxied::start().await;
    std::fs::remove_file(proxied.node.dir.path().join("proxy")).expect("removed");
    proxied.close_connection();
    proxied.node.assert_quiet(MOMENT).await;
    let ask = async |channel| ClusterClient::new(channel).status(StatusRequest {}).await;
    let error = proxied.client.at_leader(ask).await.expect_err("not sent");
    assert_matches!(error, ClientError::Refused(_));
    assert_eq!(error.certainty(), Certainty::NotApplied);
}
