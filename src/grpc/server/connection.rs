//! One HTTP/2 connection of a client, from its preface to its end.
//!
//! The frequent calls run inside the connection's task, which answers and flushes them in one turn; see
//! [`direct`](super::direct). Every other call gets a task and goes to tonic; see [`routed`](super::routed).

use std::future::poll_fn;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{FuturesUnordered, Stream};
use h2::server::{Builder, Connection};
use h2::{Ping, PingPong, Reason};
use tokio::time::{Instant, Sleep, sleep};

use super::accept::{EdgeIo, LastRead};
use super::authorize::Roles;
use super::connection_waker::ConnectionWaker;
use super::direct::DirectCalls;
use super::go_away::GoAway;
use super::lifetime::{Lifetime, Stage};
use super::overload::Overload;
use super::overload::stream_limit::{OpenCalls, StreamLimit};
use super::overload::waiting_calls::{NewCall, WaitingCalls};
use super::requests::refusal;
use super::routed::{OfConnection, RoutedCalls};
use crate::concurrency::lock;
use crate::grpc::identity::Role;
use crate::grpc::intake::{Callers, Counted};
use crate::grpc::options::EdgeLimits;

const MAX_HEADER_LIST: u32 = 16 << 10;
/// A client that has sent nothing for this long gets a PING.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(20);
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(10);
/// Streams that a client may reset before they were handled, for each one that it may have open. While a node stalls,
/// every call that times out is such a stream. More are treated as abuse (rapid reset).
const PENDING_RESETS_PER_STREAM: usize = 16;
/// Frames for streams that have ended, in the whole life of a connection. A call that is refused or times out while its
/// client still sends causes some.
const MAX_STREAM_ERRORS: usize = 1 << 20;
/// Unread bytes of one call.
const STREAM_WINDOW: u32 = 1 << 20;
/// The largest that HTTP/2 allows, so that the windows of the calls are the limit. The HTTP/2 library ends a connection
/// whose unread small frames, at 256 bytes each, exceed half of it. One call whose window is full of small messages
/// counts for 8 MiB or more.
const CONNECTION_WINDOW: u32 = (1 << 31) - 1;

/// What the connections of one listener share.
pub(crate) struct Server {
    pub(crate) limits: EdgeLimits,
    pub(crate) roles: Roles,
    pub(crate) callers: Arc<Callers>,
    pub(crate) go_away: Arc<GoAway>,
    pub(crate) overload: Arc<Overload>,
    pub(crate) is_for_operators: bool,
    pub(crate) direct: DirectCalls,
    pub(crate) routed: RoutedCalls,
}

impl Server {
    /// Serves a connection until it ends. Once the client is sent away, only the calls in progress go on.
    pub(crate) async fn serve(&self, io: EdgeIo) {
        let shared = OfConnection::new(io.info.clone());
        let last_read = Arc::clone(&io.last_read);
        let mut limit = StreamLimit::new(&self.overload, io.announced.clone());
        let is_operator = self.roles.check(&shared.info.caller, Role::Operator).is_ok();
        let mut stay = self.go_away.add(is_operator, Instant::now().into_std());
        let mut lifetime = io.registration.expired.map(Lifetime::until);

        let handshake = tokio::select! {
            biased;
            handshake = self.settings().handshake::<_, Bytes>(io) => handshake,
            _ = &mut stay.over => return,
        };
        let mut connection: Connection<EdgeIo, Bytes> = match handshake {
            Ok(connection) => connection,
            Err(error) => return tracing::debug!(%error, "a client did not begin HTTP/2"),
        };

        let mut keep_alive = KeepAlive::new(connection.ping_pong(), last_read);
        let role = self.roles.check(&shared.info.caller, Role::Reader).ok();
        let mut counted = Counted::default();
        let name = role.and_then(|role| self.overload.names.of(&shared.info.caller, role));
        let mut waiting = WaitingCalls::new(&self.overload, &self.routed, self.is_for_operators).named(name);
        let mut direct = InProgress { single: pin!(None), others: FuturesUnordered::new() };
        let waker = poll_fn(|context| Poll::Ready(ConnectionWaker::new(context.waker()))).await;
        let mut is_closing = false;

        let ended = poll_fn(|context| {
            let stage = lifetime.as_mut().map(|lifetime| lifetime.poll(context));
            let is_ending = stage == Some(Stage::Ending);
            if !is_closing && (is_ending || Pin::new(&mut stay.over).poll(context).is_ready()) {
                is_closing = true;
                self.go_away.sent_expiring.increment(is_ending.into());
                connection.graceful_shutdown();
            }

            if stage == Some(Stage::Expired) || keep_alive.has_failed(context) {
                connection.abrupt_shutdown(Reason::NO_ERROR);
                // One attempt to send that, since the client may never read again.
                let _ = connection.poll_closed(context);
                return Poll::Ready(Ok(()));
            }

            let mut admitted = None;
            let mut is_reading = false;
            loop {
                // Before the connection is polled, so that their answers leave in this turn.
                let mut own = waker.muted(|| {
                    let mut begin = |call| direct.add(self.begin(call, &shared, role, &mut counted));
                    if let Some(call) = admitted.take() {
                        begin(call);
                    }
                    // The connection's weight depends on all the calls that have arrived.
                    if !is_reading {
                        waiting.poll_turns(context, begin);
                    }
                    direct.poll(context);
                });

                match connection.poll_accept(&mut own) {
                    Poll::Ready(Some(accepted)) => {
                        let (request, mut respond) = accepted?;
                        match refusal(&request) {
                            Some(refusal) => _ = respond.send_response(refusal, true),
                            None => admitted = waiting.admit(NewCall { request, respond }),
                        }
                        is_reading = waiting.len() > 0;
                    }
                    Poll::Ready(None) => return Poll::Ready(Ok::<_, h2::Error>(())),
                    Poll::Pending if is_reading => is_reading = false,
                    Poll::Pending => {
                        let calls = OpenCalls {
                            waiting: waiting.len(),
                            in_progress: direct.len() + shared.unanswered_calls(),
                            responding: shared.responding_calls(),
                        };
                        let send = || connection.set_initial_window_size(STREAM_WINDOW).is_ok();
                        if !limit.update(calls, context, send) {
                            return Poll::Pending;
                        }
                    }
                }
            }
        });

        if let Err(error) = ended.await {
            tracing::debug!(%error, "a client's connection failed");
        }
    }

    /// Returns a direct call, which the connection has to poll, or gives any other call a task.
    fn begin<'a>(
        &'a self,
        NewCall { request, respond }: NewCall,
        shared: &'a OfConnection,
        role: Option<Role>,
        counted: &mut Counted,
    ) -> Option<impl Future<Output = ()> + use<'a>> {
        // Tonic's services refuse the calls for which the client's role is too low.
        let method = self.direct.find(&request);
        let Some(method) = method.filter(|method| role >= Some(method.role)) else {
            self.routed.spawn(request, Bytes::new(), respond, shared);
            return None;
        };

        // Commands wait for those of other callers, and a caller that only reads sends none.
        if method.role == Role::Writer {
            self.callers.count(counted);
        }
        Some(method.call(request, respond, shared, &self.routed))
    }

    fn settings(&self) -> Builder {
        let streams = self.limits.max_streams;
        let mut settings = Builder::new();
        settings
            .initial_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW)
            .max_local_error_reset_streams(Some(MAX_STREAM_ERRORS))
            .max_concurrent_streams(streams)
            .max_header_list_size(MAX_HEADER_LIST)
            .max_pending_accept_reset_streams(PENDING_RESETS_PER_STREAM.saturating_mul(streams as usize));
        settings
    }
}

/// The direct calls of a connection.
struct InProgress<'a, F> {
    /// Most connections have one call at a time. `others` would allocate for it, and wake the task once more.
    single: Pin<&'a mut Option<F>>,
    others: FuturesUnordered<F>,
}

impl<F: Future<Output = ()>> InProgress<'_, F> {
    /// Calls are first polled in the order in which they are added.
    fn add(&mut self, call: Option<F>) {
        if self.single.is_none() {
            self.single.set(call);
        } else {
            self.others.extend(call);
        }
    }

    fn len(&self) -> usize {
        usize::from(self.single.is_some()) + self.others.len()
    }

    fn poll(&mut self, context: &mut Context<'_>) {
        let single = self.single.as_mut().as_pin_mut();
        if single.is_some_and(|call| call.poll(context).is_ready()) {
            self.single.set(None);
        }
        while !self.others.is_empty() && Pin::new(&mut self.others).poll_next(context).is_ready() {}
    }
}

/// Finds clients that have vanished without closing their connection.
struct KeepAlive {
    pings: Option<PingPong>,
    last_read: LastRead,
    /// When the latest PING was sent.
    pinged: Option<Instant>,
    timer: Pin<Box<Sleep>>,
}

impl KeepAlive {
    fn new(pings: Option<PingPong>, last_read: LastRead) -> Self {
        Self { pings, last_read, pinged: None, timer: Box::pin(sleep(KEEPALIVE_INTERVAL)) }
    }

    /// Whether the client has sent nothing since a PING whose time is over.
    fn has_failed(&mut self, context: &mut Context<'_>) -> bool {
        while self.timer.as_mut().poll(context).is_ready() {
            let now = Instant::now();
            let last_read = *lock(&self.last_read);
            if self.pinged.take().is_some_and(|pinged| last_read < pinged) {
                return true;
            }

            let mut next = last_read + KEEPALIVE_INTERVAL;
            if next <= now {
                if let Some(pings) = &mut self.pings {
                    // The library sends no PING until the previous answer is taken.
                    let _ = pings.poll_pong(context);
                    let _ = pings.send_ping(Ping::opaque());
                }
                self.pinged = Some(now);
                next = now + KEEPALIVE_TIMEOUT;
            }
            self.timer.as_mut().reset(next);
        }
        false
    }
}
