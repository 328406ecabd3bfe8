//! What clients see of an edge that has more work than processor time.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use conveyor_raft::RouterStateMachine;
use conveyor_raft::grpc::{Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role};
use conveyor_raft::testing::TestCluster;
use futures_util::future::join_all;
use h2::client::{ResponseFuture, SendRequest};
use tokio::net::{TcpListener, TcpStream};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tonic::body::Body;
use tonic::codegen::http::Request;
use tonic::{Code, Status};

use crate::common::clusters::until;
use crate::common::real_time_guard;

const USUAL_LIMIT: usize = 1024;
const CONNECTIONS: usize = 32;
/// The callers on each of them. Together they are a crowd.
const CALLERS: usize = 128;
/// More calls than the edge works off while a busy machine keeps the test from running.
const BACKLOG: usize = 200;

/// An edge with one worker, and a service that keeps the worker for 1 ms in each call.
struct Slow {
    edge: Edge,
    runtime: Option<Runtime>,
    /// The methods of the calls, in the order in which they began.
    begun: Arc<Mutex<Vec<String>>>,
    _cluster: TestCluster<RouterStateMachine>,
}

impl Slow {
    async fn start() -> Self {
        let cluster = TestCluster::start(1, |_| RouterStateMachine::new()).await;
        let begun = Arc::<Mutex<Vec<String>>>::default();
        let noted = Arc::clone(&begun);
        let service = tower::service_fn(move |request: Request<Body>| {
            let noted = Arc::clone(&noted);
            async move {
                let method = &request.uri().path()["/test.Slow/".len()..];
                noted.lock().expect("lock").push(method.to_owned());
                std::thread::sleep(Duration::from_millis(1));
                if method == "Poll" {
                    std::future::pending::<()>().await;
                }
                Ok::<_, !>(Status::ok("").into_http::<Body>())
            }
        });
        let options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Writer });
        let builder = EdgeBuilder::new(options).add_service("test.Slow", Role::Reader, service);
        let runtime = Builder::new_multi_thread().worker_threads(1).enable_all().build();
        let runtime = runtime.expect("a runtime");
        let node = cluster.node(1);
        let edge = runtime.spawn(async {
            let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            builder.serve(node, listener).expect("an edge")
        });
        Self { edge: edge.await.expect("started"), runtime: Some(runtime), begun, _cluster: cluster }
    }

    async fn client(&self) -> SendRequest<Bytes> {
        let stream = TcpStream::connect(self.edge.local_addr().expect("TCP")).await;
        let stream = stream.expect("connected");
        stream.set_nodelay(true).expect("set");
        let (client, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
        tokio::spawn(connection);
        client
    }

    fn begun(&self) -> Vec<String> {
        self.begun.lock().expect("lock").clone()
    }
}

impl Drop for Slow {
    fn drop(&mut self) {
        self.runtime.take().expect("dropped once").shutdown_background();
    }
}

/// Queues a call, which leaves once the connection's limit allows it.
fn send(client: &SendRequest<Bytes>, method: &str, timeout: &str) -> ResponseFuture {
    let request = Request::post(format!("http://localhost/test.Slow/{method}"))
        .header("content-type", "application/grpc")
        .header("grpc-timeout", timeout);
    let sent = client.clone().send_request(request.body(()).expect("valid"), true);
    sent.expect("the connection is open").0
}

async fn code(call: ResponseFuture) -> Code {
    let response = tokio::time::timeout(Duration::from_secs(60), call).await;
    let response = response.expect("an answer in time").expect("no reset");
    Status::from_header_map(response.headers()).expect("a status").code()
}

/// Connections that each want more calls in progress than the edge can answer in time.
struct Crowd {
    clients: Vec<SendRequest<Bytes>>,
    callers: JoinSet<()>,
    ends: Arc<AtomicBool>,
}

impl Crowd {
    /// Returns once all connections have a low limit.
    async fn flood(slow: &Slow) -> Self {
        let clients = join_all((0..CONNECTIONS).map(|_| slow.client())).await;
        let ends = Arc::<AtomicBool>::default();
        let mut callers = JoinSet::new();
        for client in clients.iter().cycle().take(CALLERS * CONNECTIONS) {
            let client = client.clone();
            let ends = Arc::clone(&ends);
            callers.spawn(async move {
                while !ends.load(Ordering::Relaxed) {
                    assert_eq!(code(send(&client, "Work", "1H")).await, Code::Ok);
                }
            });
        }
        let is_low = |client: &SendRequest<Bytes>| client.current_max_send_streams() < CALLERS;
        until("low limits", || clients.iter().all(is_low)).await;
        Self { clients, callers, ends }
    }

    /// Checks that no call has failed.
    async fn end(self) -> Vec<SendRequest<Bytes>> {
        self.ends.store(true, Ordering::Relaxed);
        self.callers.join_all().await;
        self.clients
    }
}

#[tokio::test]
async fn a_quiet_client_passes_a_crowd() {
    let _guard = real_time_guard();
    let slow = Slow::start().await;
    let _crowd = Crowd::flood(&slow).await;
    let quiet = slow.client().await;
    let mut passed = Vec::new();
    for _ in 0..3 {
        let before = slow.begun().len();
        assert_eq!(code(send(&quiet, "Quiet", "1H")).await, Code::Ok);
        let since = slow.begun().split_off(before);
        passed.extend(since.iter().position(|method| method == "Quiet"));
    }
    // In the order of arrival it would wait for dozens of calls of each connection.
    assert!(passed.iter().any(|&calls| calls < 6 * CONNECTIONS), "{passed:?}");
    assert_eq!(quiet.current_max_send_streams(), USUAL_LIMIT);
}

#[tokio::test]
async fn a_gateway_beside_a_few_hundred_callers_keeps_its_limit() {
    let _guard = real_time_guard();
    // A call usually takes half a second. The edge measures real time, so a busy machine can make that a true overload.
    for _ in 0..5 {
        let seen = call_through_a_gateway().await;
        if seen.iter().all(|(_, limit)| *limit == USUAL_LIMIT) {
            return;
        }
        let was_late = seen.iter().any(|(took, _)| took.as_millis() > 1800);
        assert!(was_late, "the limit fell without an overload");
    }
    panic!("the limit fell in each attempt");
}

/// Returns how long each call took, and the gateway's limit after it.
async fn call_through_a_gateway() -> Vec<(Duration, usize)> {
    let slow = Slow::start().await;
    let gateway = slow.client().await;
    assert_eq!(code(send(&gateway, "Work", "1H")).await, Code::Ok);
    let others = join_all((0..CONNECTIONS).map(|_| slow.client())).await;
    let callers = others.iter().cycle().take(100).chain([&gateway; 300]);
    let calling = callers.map(async |client| {
        let mut seen = Vec::new();
        for _ in 0..4 {
            let sent = Instant::now();
            assert_eq!(code(send(client, "Work", "1H")).await, Code::Ok);
            seen.push((sent.elapsed(), gateway.current_max_send_streams()));
        }
        seen
    });
    join_all(calling).await.concat()
}

#[tokio::test]
async fn a_crowd_gets_its_limits_back_when_idle() {
    let _guard = real_time_guard();
    let slow = Slow::start().await;
    let idle = Crowd::flood(&slow).await.end().await;
    let is_usual = |client: &SendRequest<Bytes>| client.current_max_send_streams() == USUAL_LIMIT;
    until("the usual limits", || idle.iter().all(is_usual)).await;
}

#[tokio::test]
async fn a_backlog_is_served_after_a_heartbeat_except_for_late_and_cancelled_calls() {
    let _guard = real_time_guard();
    let slow = Slow::start().await;
    let crowd = Crowd::flood(&slow).await;
    // These calls all leave before the client learns of a lower limit.
    let client = slow.client().await;
    let backlog: Vec<_> = (0..BACKLOG).map(|_| send(&client, "Backlog", "1H")).collect();
    let late = send(&client, "Late", "20m");
    let cancelled = send(&client, "Cancelled", "1H");
    assert_eq!(code(send(&client, "Heartbeat", "1H")).await, Code::Ok);
    drop(cancelled);
    crowd.end().await;
    assert_eq!(join_all(backlog.into_iter().map(code)).await, [Code::Ok; BACKLOG]);
    assert_eq!(code(late).await, Code::DeadlineExceeded);

    let mut own = slow.begun();
    own.retain(|method| method != "Work");
    assert_eq!(own.len(), BACKLOG + 1, "{own:?}");
    assert_eq!(own[BACKLOG], "Backlog");
}

#[tokio::test]
async fn long_polls_leave_a_connection_its_share() {
    let _guard = real_time_guard();
    let slow = Slow::start().await;
    let crowd = Crowd::flood(&slow).await;
    let client = &crowd.clients[0];
    let _polls: Vec<_> = (0..CALLERS / 2).map(|_| send(client, "Poll", "1H")).collect();
    assert_eq!(code(send(client, "Work", "1H")).await, Code::Ok);
    assert!(client.current_max_send_streams() < USUAL_LIMIT);
}
