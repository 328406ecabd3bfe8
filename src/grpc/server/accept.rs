//! Accepts client connections, and passes them on to the server after their handshake.

use std::collections::HashMap;
use std::future::Future;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tracing::Instrument;

use crate::concurrency::lock;

use super::connections::{Connections, Registration};
use super::frame_limit::FrameLimiter;
use super::frames::{Farewell, SocketAuthority};
use super::handshake::{Security, handshake, step_timeout};
use super::listener::EdgeListener;
use super::overload::Overload;
use super::overload::stream_limit::Announced;
use crate::grpc::connect::Stream;
use crate::grpc::identity::Authentication;

/// Pause after a failed accept, so that the loop does not spin while descriptors are exhausted.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);

/// A client connection with its caller.
pub(crate) struct EdgeIo {
    stream: Box<dyn Stream>,
    pub(super) info: ConnectInfo,
    /// Cuts the connection if it floods the server with control frames.
    frames: FrameLimiter,
    farewell: Farewell,
    pub(super) last_read: LastRead,
    pub(super) announced: Announced,
    /// Mends the authority of requests on a unix socket.
    authority: Option<SocketAuthority>,
    /// Until the client has begun HTTP/2: the server sends no keep-alives before that, and would wait for ever.
    preface_timeout: Option<Pin<Box<dyn Future<Output = ()> + Send>>>,
    refusals: Arc<RefusalLog>,
    pub(super) registration: Registration,
    /// Counts against the limit of connections.
    _permit: OwnedSemaphorePermit,
}

/// What a request knows about its connection.
#[derive(Clone, Debug)]
pub(super) struct ConnectInfo {
    pub(crate) caller: Arc<Authentication>,
    /// None on a unix socket.
    pub(super) from: Option<SocketAddr>,
    /// When the connection has to end, since the Unix epoch.
    pub(super) expired: Option<Duration>,
    /// No other connection of this process has this number.
    serial: u64,
}

/// Identifies the connection of a request. A tonic server of the user's own tells only the client's address and port.
pub(crate) fn connection_of<T>(request: &tonic::Request<T>) -> Option<u64> {
    use std::hash::{BuildHasher, BuildHasherDefault, DefaultHasher};
    match request.extensions().get::<ConnectInfo>() {
        Some(info) => Some(info.serial),
        None => Some(BuildHasherDefault::<DefaultHasher>::new().hash_one(request.remote_addr()?)),
    }
}

/// When a connection last received anything.
pub(super) type LastRead = Arc<Mutex<tokio::time::Instant>>;

/// How many connections a port may have.
pub(crate) struct ConnectionLimit {
    pub(crate) permits: Arc<Semaphore>,
    /// What the log says about a connection beyond the limit: what sets it, and the cure.
    pub(crate) refusal: String,
}

/// Accepts connections for ever. Each gets a task, which runs `serve` after the handshake.
pub(crate) async fn accept<F: Future<Output = ()> + Send>(
    listener: EdgeListener,
    security: Security,
    limit: ConnectionLimit,
    connections: Arc<Connections>,
    overload: Arc<Overload>,
    serve: impl FnOnce(EdgeIo) -> F + Clone + Send + 'static,
) {
    static SERIAL: AtomicU64 = AtomicU64::new(0);
    let security = Arc::new(security);
    let refusals = Arc::new(RefusalLog::default());

    loop {
        let accepted = match listener.accept().await {
            Ok(accepted) => accepted,
            Err(error) => {
                refusals.log(None, &format!("accepting failed: {error}"));
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };

        let from = accepted.from();
        let Ok(permit) = limit.permits.clone().try_acquire_owned() else {
            refusals.log(from, &limit.refusal);
            continue;
        };

        let security = security.clone();
        let refusals = refusals.clone();
        let serve = serve.clone();
        let connections = connections.clone();
        let meter = &overload.meter;
        // The connection counts as a handshake until the timeout of the preface is dropped.
        let open = overload.handshakes.part(1);
        let overload = Arc::clone(&overload);

        let connection = async move {
            // Boxed, so that the task does not keep the memory of a TLS handshake.
            let shaking = Box::pin(handshake(accepted, &security, &connections, &overload));
            match shaking.await {
                Ok((stream, caller, registration)) => {
                    if let Authentication::Refused { why } = &caller {
                        refusals.log(from, why);
                    }
                    let io = EdgeIo {
                        stream,
                        info: ConnectInfo {
                            caller: Arc::new(caller),
                            from,
                            expired: registration.expired,
                            serial: SERIAL.fetch_add(1, Ordering::Relaxed),
                        },
                        frames: FrameLimiter::new(Instant::now()),
                        farewell: Farewell::default(),
                        last_read: Arc::new(tokio::time::Instant::now().into()),
                        announced: Announced::default(),
                        authority: from.is_none().then(SocketAuthority::new),
                        preface_timeout: Some(Box::pin(async move { step_timeout(&open).await })),
                        refusals,
                        registration,
                        _permit: permit,
                    };
                    serve(io).await;
                }
                Err(Some(why)) => refusals.log(from, &why),
                Err(None) => tracing::debug!(?from, "connection closed before its TLS handshake"),
            }
        };

        tokio::spawn(meter.measure(connection.in_current_span()));
    }
}

/// Logs refused clients, at most one line per source address in an interval.
#[derive(Default)]
struct RefusalLog {
    logged: std::sync::Mutex<HashMap<Option<IpAddr>, (Instant, u64)>>,
}

const REFUSAL_INTERVAL: Duration = Duration::from_secs(10);
const REFUSAL_SOURCES: usize = 1024;

impl RefusalLog {
    fn log(&self, from: Option<SocketAddr>, why: &str) {
        let Some(suppressed) = self.admit(from.map(|from| from.ip()), Instant::now()) else {
            return;
        };
        let from = from.map_or_else(|| "-".to_owned(), |from| from.to_string());
        tracing::info!(%from, why = %why.escape_debug(), suppressed, "client refused");
    }

    /// The number of suppressed lines since the last one about this source; `None` suppresses this one.
    fn admit(&self, source: Option<IpAddr>, now: Instant) -> Option<u64> {
        let mut logged = lock(&self.logged);
        if let Some((last, suppressed)) = logged.get_mut(&source)
            && now.duration_since(*last) < REFUSAL_INTERVAL
        {
            *suppressed += 1;
            return None;
        }
        if logged.len() >= REFUSAL_SOURCES {
            logged.retain(|_, (last, _)| now.duration_since(*last) < REFUSAL_INTERVAL);
        }
        if logged.len() >= REFUSAL_SOURCES {
            return None;
        }
        let before = logged.insert(source, (now, 0));
        Some(before.map_or(0, |(_, suppressed)| suppressed))
    }
}

impl AsyncRead for EdgeIo {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // The server always has a read pending, so failing reads ends the connection.
        if Pin::new(&mut self.registration.end).poll(cx).is_ready() {
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        let before = buf.filled().len();
        let polled = Pin::new(&mut self.stream).poll_read(cx, buf);
        let read = buf.filled_mut().get_mut(before..).unwrap_or_default();
        if !read.is_empty() {
            self.farewell.heard_client();
            *lock(&self.last_read) = tokio::time::Instant::now();
        }

        if let Some(authority) = &mut self.authority {
            authority.mend(read);
        }
        if !self.frames.received(read, Instant::now) {
            let why = "connection cut: too many HTTP/2 control frames";
            self.refusals.log(self.info.from, why);
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }

        if self.frames.has_begun() {
            self.preface_timeout = None;
        } else if polled.is_pending()
            && let Some(timeout) = &mut self.preface_timeout
            && timeout.as_mut().poll(cx).is_ready()
        {
            // A future that has completed must not be polled again.
            self.preface_timeout = None;
            self.refusals.log(self.info.from, "the HTTP/2 preface took too long");
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        polled
    }
}

impl AsyncWrite for EdgeIo {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let buf = self.announced.rewrite(self.farewell.frames(), buf);
        let polled = Pin::new(&mut self.stream).poll_write(cx, &buf);
        if let Poll::Ready(Ok(bytes)) = &polled {
            self.frames.sent(*bytes);
            if let Some(why) = self.farewell.sent(&buf[..*bytes]) {
                let why = format!("connection ended: {why}");
                self.refusals.log(self.info.from, &why);
            }
        }
        polled
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(cx)
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    #[test]
    fn closing_an_edge_ends_connections_whose_handshake_is_under_way() {
        let connections = Arc::new(Connections::default());
        let mut before = connections.add(None);
        assert!(before.end.try_recv() == Err(TryRecvError::Empty));
        connections.end();
        let mut after = connections.add(None);
        for end in [&mut before.end, &mut after.end] {
            assert!(end.try_recv() == Err(TryRecvError::Closed));
        }
    }

    #[test]
    fn refusals_are_logged_once_per_interval_and_counted() {
        let refusals = RefusalLog::default();
        let (start, source) = (Instant::now(), Some(IpAddr::from([10, 0, 0, 1])));
        assert_eq!(refusals.admit(source, start), Some(0));
        assert_eq!(refusals.admit(source, start), None);
        assert_eq!(refusals.admit(None, start), Some(0));
        assert_eq!(refusals.admit(source, start + REFUSAL_INTERVAL), Some(1));
    }

    #[test]
    fn refusals_from_many_sources_take_bounded_memory() {
        let refusals = RefusalLog::default();
        let start = Instant::now();
        for n in 0..2 * REFUSAL_SOURCES as u32 {
            refusals.admit(Some(IpAddr::from(n.to_be_bytes())), start);
        }
        assert_eq!(refusals.logged.lock().expect("lock").len(), REFUSAL_SOURCES);
        assert_eq!(refusals.admit(None, start + REFUSAL_INTERVAL), Some(0));
    }
}
