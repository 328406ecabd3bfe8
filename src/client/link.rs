//! A connection to a node, and whether that node still answers.
//!
//! A machine without power closes no connection, and the kernel of a frozen process even accepts new ones. So the node
//! gets HTTP/2 pings while calls are open. Any bytes from it count as an answer, since that to a ping may be queued
//! behind a large response.

use std::io;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::Notify;
use tokio::time::{Instant, timeout_at};
use tonic::transport::Channel;

use crate::concurrency::lock;
use crate::grpc::{ConnectError, EdgeIdentity, Stream, connect_with};

/// How long the client waits for one node before it turns to another. This is longer than an election, and leaves time
/// for another attempt within the default deadline.
pub(super) const PATIENCE: Duration = Duration::from_secs(2);
const PING_INTERVAL: Duration = Duration::from_secs(1);
/// A node that answers pings is heard from within this time while a call is open.
const MAX_GAP: Duration = Duration::from_millis(1500);

#[derive(Clone, Debug)]
pub(super) struct Link {
    channel: Channel,
    activity: Arc<Activity>,
}

#[derive(Debug, Default)]
struct Activity {
    times: Mutex<Times>,
    /// Ends the wait of a new link for the node's first bytes.
    greeted: Notify,
}

#[derive(Debug, Default)]
struct Times {
    /// When the node last sent something.
    heard: Option<Instant>,
    /// When the first call after that began.
    called: Option<Instant>,
}

impl Link {
    /// Connects, and waits for the node's first bytes, so that no command is lost on a node that was silent all along.
    pub(super) async fn open(
        endpoint: &str,
        identity: Option<&EdgeIdentity>,
    ) -> Result<Self, ConnectError> {
        let activity = Arc::<Activity>::default();
        let shared = Arc::clone(&activity);
        let observe = move |stream: Box<dyn Stream>| -> Box<dyn Stream> {
            let activity = Arc::clone(&shared);
            Box::new(ObservedStream { stream, activity })
        };
        let channel = connect_with(endpoint, identity, PING_INTERVAL, Arc::new(observe)).await?;
        activity.greeted.notified().await;
        Ok(Self { channel, activity })
    }

    /// A link that is never made.
    #[cfg(test)]
    pub(super) fn unused(endpoint: &str) -> Self {
        let lazy = tonic::transport::Endpoint::from_shared(endpoint.to_owned());
        Self {
            channel: lazy.expect("a URL").connect_lazy(),
            activity: Arc::default(),
        }
    }

    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    /// Notes that a call begins. Returns false if the node [ignores calls](Self::ignores_calls).
    pub(super) fn begin_call(&self) -> bool {
        let now = Instant::now();
        now < *lock(&self.activity.times).called.get_or_insert(now) + PATIENCE
    }

    /// Whether a call began at least [`PATIENCE`] ago, and the node has sent nothing since. This also holds if the
    /// callers have given up sooner.
    pub(super) fn ignores_calls(&self) -> bool {
        let called = lock(&self.activity.times).called;
        called.is_some_and(|called| called.elapsed() >= PATIENCE)
    }

    /// Whether the node has missed a ping. Only a caller whose call has been open for [`PATIENCE`] can tell.
    pub(super) fn is_silent(&self) -> bool {
        self.heard().is_none_or(|heard| heard.elapsed() >= MAX_GAP)
    }

    /// Awaits a call that has been open `since` then. Returns `None` once the node has been silent for [`PATIENCE`].
    pub(super) async fn unless_silent<T>(
        &self,
        since: Instant,
        call: impl Future<Output = T>,
    ) -> Option<T> {
        let mut call = pin!(call);
        let quiet_since = || self.heard().map_or(since, |heard| heard.max(since));
        loop {
            let begun = quiet_since();
            if let Ok(answer) = timeout_at(begun + PATIENCE, &mut call).await {
                return Some(answer);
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

/// A byte stream that notes when it receives something.
struct ObservedStream {
    stream: Box<dyn Stream>,
    activity: Arc<Activity>,
}

impl Drop for ObservedStream {
    fn drop(&mut self) {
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
            let mut times = lock(&self.activity.times);
            times.called = None;
            if times.heard.replace(Instant::now()).is_none() {
                self.activity.greeted.notify_one();
            }
        }
        polled
    }
}

impl AsyncWrite for ObservedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write_vectored(context, slices)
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
