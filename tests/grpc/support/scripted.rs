//! Nodes that the test plays call by call, so that the Rust client meets a failure at an exact point.
//!
//! Tests run with `start_paused`: the clock then only moves while the test's thread has nothing to do, so timeouts
//! and pauses are the same on a busy machine. Unix sockets deliver at once, which TCP need not.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::proto::{Certainty, NotLeader};
use prost::{Message, Name};
use tokio::io::DuplexStream;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;
use tokio_stream::StreamExt;
use tokio_stream::wrappers::{UnboundedReceiverStream, UnixListenerStream};
use tonic::body::Body;
use tonic::codegen::http;
use tonic::server::Grpc;
use tonic::transport::Server;
use tonic::{Code, Request, Response, Status, Streaming};
use tower::service_fn;

use super::dynamic::Raw;

/// Longer than the client waits for anything.
const TIMEOUT: Duration = Duration::from_secs(30);

pub(crate) struct Scripted {
    pub(crate) endpoints: Vec<String>,
    pub(crate) dir: tempfile::TempDir,
    calls: mpsc::UnboundedReceiver<Call>,
    /// For each node, how many of its connections are frozen, from the first one on.
    frozen: Vec<watch::Sender<usize>>,
    _tasks: JoinSet<()>,
}

/// A call that waits for the test. Dropping it ends it without an error.
pub(crate) struct Call {
    /// The position of the called node in [`Scripted::endpoints`].
    pub(crate) node: usize,
    /// Connections that this node had accepted when the call came.
    pub(crate) connections: usize,
    pub(crate) headers: http::HeaderMap,
    pub(crate) path: String,
    requests: Streaming<Bytes>,
    /// Until the response has begun. A status with the code `Ok` begins it, and has its metadata.
    refusal: Option<oneshot::Sender<Status>>,
    answers: mpsc::UnboundedSender<Result<Bytes, Status>>,
}

impl Scripted {
    pub(crate) fn start(nodes: usize) -> Self {
        let dir = tempfile::tempdir().expect("directory");
        let (send, calls) = mpsc::unbounded_channel();
        let (mut tasks, mut endpoints) = (JoinSet::new(), Vec::new());
        let frozen: Vec<_> = (0..nodes).map(|_| watch::Sender::new(0)).collect();
        for (node, frozen) in frozen.iter().enumerate() {
            let path = dir.path().join(node.to_string());
            let listener = UnixListener::bind(&path).expect("listener");
            tasks.spawn(serve(node, listener, frozen.subscribe(), send.clone()));
            endpoints.push(format!("unix:{}", path.display()));
        }
        // A paused clock jumps to the next timer also while sockets are ready. This keeps the jumps short.
        tasks.spawn(async {
            loop {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
        });
        Self { endpoints, dir, calls, frozen, _tasks: tasks }
    }

    pub(crate) fn options(&self) -> ClientOptions {
        ClientOptions::new(&self.endpoints, None)
    }

    pub(crate) fn client(&self) -> Client {
        Client::new(self.options()).expect("a client")
    }

    /// A frozen node accepts connections, as its kernel would, but reads and writes nothing.
    pub(crate) fn freeze(&self, node: usize, frozen: bool) {
        self.frozen[node].send_replace(if frozen { usize::MAX } else { 0 });
    }

    /// Freezes only the connections that the node of this call had when it came.
    pub(crate) fn freeze_connections_of(&self, call: &Call) {
        self.frozen[call.node].send_replace(call.connections);
    }

    /// No call comes for this long.
    pub(crate) async fn assert_quiet(&mut self, time: Duration) {
        let call = tokio::time::timeout(time, self.calls.recv()).await;
        assert_eq!(call.ok().flatten().map(|call| call.path), None);
    }

    /// The next call at any node, which must be of `method`.
    pub(crate) async fn call(&mut self, method: &str) -> Call {
        let call = in_time(method, self.any_call()).await;
        assert_eq!(call.method(), method);
        call
    }

    pub(crate) async fn any_call(&mut self) -> Call {
        self.calls.recv().await.expect("the nodes run")
    }
}

impl Call {
    pub(crate) fn method(&self) -> &str {
        self.path.rsplit('/').next().unwrap_or_default()
    }

    pub(crate) async fn read<M: Message + Default>(&mut self) -> M {
        let message = in_time("a message", self.requests.message()).await;
        M::decode(message.expect("no error").expect("no end")).expect("its type")
    }

    /// Waits until the caller has ended its messages.
    pub(crate) async fn ended(&mut self) {
        let message = in_time("the end", self.requests.message()).await;
        assert!(!matches!(message, Ok(Some(_))), "{message:?}");
    }

    /// Begins the response.
    pub(crate) fn accept(&mut self) {
        self.refusal = None;
    }

    /// Begins the response with a founding, by which the client knows that a node has accepted its stream.
    pub(crate) fn accept_with_founding(&mut self) {
        let mut head = Status::ok("");
        let founding = "07".repeat(16).parse().expect("ASCII");
        head.metadata_mut().insert("conveyor-raft-founding", founding);
        self.begin_response(head);
    }

    /// Begins the response as a node does that takes runs.
    #[cfg(feature = "testing")]
    pub(crate) fn offer_runs(&mut self) {
        let mut head = Status::ok("");
        head.metadata_mut().insert("conveyor-raft-runs", 1_u16.into());
        self.begin_response(head);
    }

    fn begin_response(&mut self, head: Status) {
        let refusal = self.refusal.take().expect("the response has not begun");
        refusal.send(head).expect("the caller is there");
    }

    pub(crate) fn send(&mut self, message: &impl Message) {
        self.accept();
        // An error means that the caller has given up, as it does when its deadline passes during an attempt.
        drop(self.answers.send(Ok(message.encode_to_vec().into())));
    }

    /// Refuses the call, or ends it with an error after what was sent.
    pub(crate) fn fail(self, status: Status) {
        // An error means that the caller has given up.
        match self.refusal {
            Some(refusal) => drop(refusal.send(status)),
            None => drop(self.answers.send(Err(status))),
        }
    }

    /// Ends the call as a broken connection does.
    pub(crate) fn cut(self) {
        self.fail(Status::unavailable("cut"));
    }
}

pub(crate) async fn in_time<T>(what: &str, future: impl Future<Output = T>) -> T {
    let ended = tokio::time::timeout(TIMEOUT, future).await;
    ended.unwrap_or_else(|_| panic!("not in time: {what}"))
}

/// Carries the bytes of the `nth` connection of a node while that is not frozen.
async fn carry(mut socket: UnixStream, mut server: DuplexStream, nth: usize, mut frozen: watch::Receiver<usize>) {
    let mut copying = std::pin::pin!(tokio::io::copy_bidirectional(&mut socket, &mut server));
    while frozen.wait_for(|frozen| *frozen <= nth).await.is_ok() {
        tokio::select! {
            biased;
            changed = frozen.changed() => if changed.is_err() {
                return;
            },
            _ = &mut copying => return,
        }
    }
}

async fn serve(
    node: usize,
    listener: UnixListener,
    frozen: watch::Receiver<usize>,
    calls: mpsc::UnboundedSender<Call>,
) {
    let accepted = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&accepted);
    let incoming = UnixListenerStream::new(listener).map(move |connection| {
        let nth = counted.fetch_add(1, Ordering::Relaxed);
        let (near, far) = tokio::io::duplex(1 << 20);
        tokio::spawn(carry(connection?, near, nth, frozen.clone()));
        std::io::Result::Ok(far)
    });
    let service = service_fn(move |request: http::Request<Body>| {
        let (calls, connections) = (calls.clone(), accepted.load(Ordering::Relaxed));
        let path = request.uri().path().to_owned();
        let headers = request.headers().clone();
        let relay = service_fn(move |request: Request<Streaming<Bytes>>| {
            let (refusal, refused) = oneshot::channel();
            let (answers, sent) = mpsc::unbounded_channel();
            // An error means that the test has ended.
            let _ = calls.send(Call {
                node,
                connections,
                headers: headers.clone(),
                path: path.clone(),
                requests: request.into_inner(),
                refusal: Some(refusal),
                answers,
            });
            async move {
                let head = refused.await.unwrap_or_else(|_| Status::ok(""));
                if head.code() != Code::Ok {
                    return Err(head);
                }
                let mut response = Response::new(UnboundedReceiverStream::new(sent));
                *response.metadata_mut() = head.metadata().clone();
                Ok(response)
            }
        });
        let answer: Answer = Box::pin(async move {
            let mut grpc = Grpc::new(Raw);
            Ok(grpc.streaming(relay, request).await)
        });
        answer
    });
    let served = Server::builder().serve_with_incoming(service, incoming);
    served.await.expect("it serves");
}

type Answer = tonic::codegen::BoxFuture<http::Response<Body>, !>;

/// Nothing of the client's budgets is in use.
pub(crate) fn assert_idle(client: &Client) {
    let in_use = client.in_use();
    assert!(in_use.iter().all(|(_, used)| *used == 0), "{in_use:?}");
}

/// `google.rpc.Status` with only its details.
#[derive(Message)]
struct Details {
    #[prost(message, repeated, tag = "3")]
    details: Vec<prost_reflect::prost_types::Any>,
}

/// An error as nodes send it.
pub(crate) fn with_detail<M: Name>(code: Code, detail: &M) -> Status {
    let details = vec![prost_reflect::prost_types::Any {
        type_url: format!("type.googleapis.com/{}", M::full_name()),
        value: detail.encode_to_vec(),
    }];
    let details = Details { details }.encode_to_vec();
    Status::with_details(code, M::NAME, details.into())
}

/// A node's answer when nginx asks it for an error page.
pub(crate) fn error_page() -> Status {
    let mut refusal = Status::invalid_argument("this port serves only gRPC");
    let post = "POST".parse().expect("ASCII");
    refusal.metadata_mut().insert("allow", post);
    refusal
}

pub(crate) fn not_leader() -> Status {
    let detail = NotLeader { certainty: Certainty::NotApplied as i32, ..NotLeader::default() };
    with_detail(Code::Unavailable, &detail)
}
