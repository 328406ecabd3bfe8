//! A connection to a node, and whether that node still answers.
//!
//! A machine without power closes no connection, and the kernel of a frozen process even accepts new ones. So the node
//! gets HTTP/2 pings while calls are open. Any bytes from it count as an answer, since that to a ping may be queued
//! behind a large response. An endpoint that [limits pings](super::ping_limit) gets them as seldom as on a plain
//! channel, and its silence then means nothing.

use std::io;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tonic::Status;
use tonic::transport::Channel;

use super::call_limit::{CallLimit, SettingsReader};
use super::ping_limit::{GoAwayReader, PingLimit};
use crate::client::streams::machine::Lane;
use crate::client::streams::runs::Runs;
use crate::concurrency::lock;
use crate::grpc::frames::{Frames, HEADERS, Piece};
use crate::grpc::{ConnectError, EdgeIdentity, KEEPALIVE_INTERVAL, READ_STREAM, SUBMIT_STREAM, Stream, connect_with};
use crate::proto::cluster_client::ClusterClient;
use crate::proto::{MembershipRequest, MembershipResponse};

/// How long the client waits for one node before it turns to another. This is longer than an election, and leaves time
/// for another attempt within the default deadline.
pub(in crate::client) const NODE_TIMEOUT: Duration = Duration::from_secs(2);
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A node that answers pings is heard from within this time while a call is open.
const MAX_GAP: Duration = Duration::from_millis(1500);

#[derive(Clone, Debug)]
pub(in crate::client) struct Link {
    /// Every call clones its link, and a clone of the channel itself costs more.
    pub(in crate::client) channel: Arc<Channel>,
    activity: Arc<Activity>,
    pub(in crate::client) commands: Arc<Lane>,
    pub(in crate::client) queries: Arc<Lane>,
    pub(in crate::client) runs: Arc<Runs>,
}

#[derive(Debug, Default)]
struct Activity {
    call_limit: Arc<CallLimit>,
    ping_limit: PingLimit,
    /// The limit was known when the link was opened, so the node is not pinged every second.
    pings_seldom: bool,
    /// The bytes that the system has taken for sending.
    written: AtomicU64,
    /// The requests whose heads are among those bytes.
    requests: AtomicU64,
    /// The bytes that are known to have arrived, since a call behind them was answered. At most `written`.
    delivered: AtomicU64,
    /// The node that last answered a probe on the open connection, or 0.
    last_node: AtomicU64,
    /// Different nodes have answered on one connection. Other connections do not count, since a balancer of connections
    /// gives all calls of this one to the same node.
    is_balanced: AtomicBool,
    times: Mutex<Times>,
    /// Ends the wait of a new link for the node's first bytes.
    greeted: Notify,
    /// Each watch on the link holds a clone.
    watches: Arc<()>,
}

#[derive(Debug, Default)]
struct Times {
    /// When the node last sent something.
    heard: Option<Instant>,
    /// When the first call after that began.
    called: Option<Instant>,
    /// Since when the connection has been open. A channel replaces a lost connection by itself.
    opened: Option<Instant>,
    /// The shortest measured wait for the node, either for its first bytes or for the start of a watch.
    round_trip: Option<Duration>,
    /// The number of connections so far. One that was asked to go away may outlast the start of the next.
    connections: u64,
    /// The connection must not be replaced any more.
    is_last: bool,
    /// The node has announced that the open connection takes no new calls.
    is_going_away: bool,
}

impl Link {
    /// Connects, and waits for the node's first bytes, so that no command is lost on a node that was silent all along.
    pub(in crate::client) async fn open(
        endpoint: &str,
        identity: Option<&EdgeIdentity>,
        ping_limit: PingLimit,
        call_window: Option<u32>,
    ) -> Result<Self, ConnectError> {
        let activity = Arc::new(Activity { pings_seldom: ping_limit.is_known(), ping_limit, ..Activity::default() });
        let interval = match activity.pings_seldom {
            true => KEEPALIVE_INTERVAL,
            false => PING_INTERVAL,
        };

        let shared = Arc::clone(&activity);
        let observe = Arc::new(move |stream| observe(stream, &shared));
        let channel = connect_with(endpoint, identity, interval, call_window, observe).await?;
        activity.greeted.notified().await;

        Ok(Self {
            channel: Arc::new(channel),
            commands: Lane::new(SUBMIT_STREAM, &activity.call_limit),
            queries: Lane::new(READ_STREAM, &activity.call_limit),
            runs: Runs::new(&activity.call_limit),
            activity,
        })
    }

    /// A link that is never made.
    #[cfg(test)]
    pub(in crate::client) fn unused(endpoint: &str) -> Self {
        let lazy = tonic::transport::Endpoint::from_shared(endpoint.to_owned());
        Self {
            channel: Arc::new(lazy.expect("a URL").connect_lazy()),
            activity: Arc::default(),
            commands: Lane::new(SUBMIT_STREAM, &Arc::default()),
            queries: Lane::new(READ_STREAM, &Arc::default()),
            runs: Runs::new(&Arc::default()),
        }
    }

    pub(in crate::client) fn channel(&self) -> Channel {
        Channel::clone(&self.channel)
    }

    pub(in crate::client) fn call_limit(&self) -> &CallLimit {
        &self.activity.call_limit
    }

    pub(in crate::client) fn is_connected(&self) -> bool {
        lock(&self.activity.times).opened.is_some()
    }

    /// Whether the node is there, and makes calls wait because it is overloaded. A late call is then no
    /// fault of the link.
    pub(in crate::client) fn is_throttled(&self) -> bool {
        self.call_limit().is_lowered() && self.is_connected() && self.was_heard_lately()
    }

    /// Lets the runtime read what the node has sent to an idle link. A runtime that has rested between calls of
    /// `block_on` would otherwise write a command to a connection that the node has closed since, and its outcome
    /// would be unknown.
    pub(in crate::client) async fn catch_up(&self) {
        if !self.was_heard_lately() {
            // Tokio polls its sockets before it resumes a task that has yielded.
            tokio::task::yield_now().await;
            // Tokio resumes such tasks in reverse, so this restores the order of concurrent commands.
            tokio::task::yield_now().await;
        }
    }

    /// Room for one watch, until it is dropped. There is none beyond `most` watches, or beyond the node's
    /// limit of calls.
    pub(in crate::client) fn watch_room(&self, most: u32) -> Option<Arc<()>> {
        let room = Arc::clone(&self.activity.watches);
        let watches = Arc::strong_count(&room) - 1;
        let limit = self.call_limit().highest().unwrap_or(most).min(most);
        (watches <= limit as usize).then_some(room)
    }

    pub(in crate::client) fn round_trip(&self) -> Option<Duration> {
        lock(&self.activity.times).round_trip
    }

    /// Notes how long the node took to begin a response.
    pub(in crate::client) fn note_round_trip(&self, took: Duration) {
        let mut times = lock(&self.activity.times);
        times.round_trip = Some(times.round_trip.map_or(took, |least| least.min(took)));
    }

    /// Keeps the channel from making calls on another connection than the present one. Returns since when that has been
    /// open, if it is.
    pub(in crate::client) fn pin_connection(&self) -> Option<Instant> {
        let mut times = lock(&self.activity.times);
        times.is_last = true;
        times.opened
    }

    /// Whether the link is [pinned](Self::pin_connection) to a connection that still takes calls.
    pub(in crate::client) fn is_pinned_and_open(&self) -> bool {
        let times = lock(&self.activity.times);
        times.is_last && times.opened.is_some() && !times.is_going_away
    }

    /// Asks the node for its ID, its leader and the members.
    pub(in crate::client) async fn membership(&self) -> Result<MembershipResponse, Status> {
        let written = self.bytes_written();
        let mut cluster = ClusterClient::new(self.channel());
        let answer = cluster.membership(MembershipRequest {}).await?.into_inner();
        // A connection delivers its bytes in order.
        self.activity.delivered.fetch_max(written, Ordering::Relaxed);
        let last = self.activity.last_node.swap(answer.node_id, Ordering::Relaxed);
        if last != 0 && last != answer.node_id {
            self.activity.is_balanced.store(true, Ordering::Relaxed);
        }
        Ok(answer)
    }

    /// Whether the endpoint is known to be a balancer, which gives this link's calls to several nodes.
    pub(in crate::client) fn is_balanced(&self) -> bool {
        self.activity.is_balanced.load(Ordering::Relaxed)
    }

    /// The bytes after the first `offset` ones that were sent, and are not known to have arrived.
    pub(in crate::client) fn bytes_in_transit(&self, offset: u64) -> u64 {
        let delivered = self.activity.delivered.load(Ordering::Relaxed);
        self.bytes_written().saturating_sub(offset.max(delivered))
    }

    /// The bytes that were sent so far, of which the last may still be on their way.
    pub(in crate::client) fn bytes_written(&self) -> u64 {
        self.activity.written.load(Ordering::Relaxed)
    }

    /// The requests that were sent so far, by all callers and on all connections of the link.
    pub(in crate::client) fn requests_sent(&self) -> u64 {
        self.activity.requests.load(Ordering::Relaxed)
    }

    /// Whether the endpoint has complained of this link's rate of pings, so that another link has to replace it.
    pub(in crate::client) fn pings_too_often(&self) -> bool {
        !self.activity.pings_seldom && self.activity.ping_limit.is_known()
    }

    /// Notes that a call begins. Returns false if the node [ignores calls](Self::ignores_calls).
    pub(in crate::client) fn begin_call(&self) -> bool {
        let now = Instant::now();
        self.activity.pings_seldom || now < *lock(&self.activity.times).called.get_or_insert(now) + NODE_TIMEOUT
    }

    /// Whether a call began at least [`NODE_TIMEOUT`] ago, and the node has sent nothing since. This also holds if the
    /// callers have given up sooner.
    pub(in crate::client) fn ignores_calls(&self) -> bool {
        let called = lock(&self.activity.times).called;
        called.is_some_and(|called| called.elapsed() >= NODE_TIMEOUT)
    }

    /// Whether the node has missed a ping. Only a caller whose call has been open for [`NODE_TIMEOUT`] can tell.
    pub(in crate::client) fn is_silent(&self) -> bool {
        !self.activity.pings_seldom && !self.was_heard_lately()
    }

    pub(in crate::client) fn was_heard_lately(&self) -> bool {
        self.heard().is_some_and(|heard| heard.elapsed() < MAX_GAP)
    }

    /// Awaits a call that has been open `since` then. Returns `None` once the node has been silent
    /// for [`NODE_TIMEOUT`].
    pub(in crate::client) async fn unless_silent<T>(&self, since: Instant, call: impl Future<Output = T>) -> Option<T> {
        let mut call = pin!(call);
        let quiet_since = || self.heard().map_or(since, |heard| heard.max(since));
        loop {
            let begun = quiet_since();
            if let Ok(answer) = timeout_at(begun + NODE_TIMEOUT, &mut call).await {
                return Some(answer);
            }
            if self.activity.pings_seldom {
                return Some(call.await);
            }
            if quiet_since() == begun {
                return None;
            }
        }
    }

    fn heard(&self) -> Option<Instant> {
        lock(&self.activity.times).heard
    }
}

/// Wraps a new connection of a link.
fn observe(stream: Box<dyn Stream>, activity: &Arc<Activity>) -> io::Result<Box<dyn Stream>> {
    let mut times = lock(&activity.times);
    if times.is_last {
        // A failure to connect shows that the call was not sent.
        return Err(io::Error::other("the connection has ended"));
    }

    times.opened = Some(Instant::now());
    times.connections += 1;
    times.is_going_away = false;
    activity.last_node.store(0, Ordering::Relaxed);

    Ok(Box::new(ObservedStream {
        stream,
        activity: Arc::clone(activity),
        number: times.connections,
        go_aways: activity.ping_limit.reader(),
        settings: activity.call_limit.reader(),
        sent: Frames::of_client(),
    }))
}

/// A byte stream that notes when it receives something, and what it sends.
struct ObservedStream {
    stream: Box<dyn Stream>,
    activity: Arc<Activity>,
    /// The stream is the link's open connection while this equals [`Times::connections`].
    number: u64,
    go_aways: GoAwayReader,
    settings: SettingsReader,
    sent: Frames,
}

impl ObservedStream {
    /// Counts the first `len` bytes of `slices`, and the requests that begin in them.
    fn count_sent(&mut self, slices: &[io::IoSlice<'_>], mut len: usize) {
        let activity = &self.activity;
        activity.written.fetch_add(len as u64, Ordering::Relaxed);
        for slice in slices {
            let bytes = &slice[..len.min(slice.len())];
            let mut offset = 0;
            len -= bytes.len();
            while let Some(piece) = self.sent.next(bytes, &mut offset) {
                if matches!(piece, Piece::Head { kind: HEADERS, .. }) {
                    activity.requests.fetch_add(1, Ordering::Relaxed);
                }
            }
        }
    }
}

impl Drop for ObservedStream {
    fn drop(&mut self) {
        let mut times = lock(&self.activity.times);
        if times.connections == self.number {
            times.opened = None;
        }
        drop(times);
        // A node that closes the connection at once is not silent: its calls fail without a wait.
        self.activity.greeted.notify_one();
    }
}

impl AsyncRead for ObservedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(context, buffer);
        if buffer.filled().len() > before {
            let this = &mut *self;
            let received = &buffer.filled()[before..];
            this.go_aways.read(received);

            let mut times = lock(&this.activity.times);
            times.called = None;
            if times.connections == this.number {
                this.settings.read(received);
                times.is_going_away |= this.go_aways.has_seen_any;
            }
            if times.heard.replace(Instant::now()).is_none() {
                times.round_trip = times.opened.map(|opened| opened.elapsed());
                this.activity.greeted.notify_one();
            }
        }

        polled
    }
}

impl AsyncWrite for ObservedStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let len = ready!(Pin::new(&mut self.stream).poll_write(context, bytes))?;
        self.count_sent(&[io::IoSlice::new(bytes)], len);
        Poll::Ready(Ok(len))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let len = ready!(Pin::new(&mut self.stream).poll_write_vectored(context, slices))?;
        self.count_sent(slices, len);
        Poll::Ready(Ok(len))
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(context)
    }
}
