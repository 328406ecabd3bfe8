//! The tasks of a transport that serve no single connection, and what a panic in a lasting task does.

use std::sync::Arc;
use std::time::Duration;

use quinn::{Endpoint, VarInt};
use tokio::sync::oneshot;

use super::metrics::{EXPORT_INTERVAL, Exporter};
use super::quality::QualityMeter;
use super::state::Shared;
use crate::concurrency::lock;
use crate::pki::certs::expiry::ExpiryMonitor;
use crate::wire::CloseCode;

const PANICKED: &str = "a network thread panicked, which is a bug: acknowledged commands are in the log; restart \
                        the node, and report what it wrote to standard error";

/// Runs a task that nothing starts again, and reports if it panics. The node would otherwise look healthy while it
/// never reaches a peer. The task of an accepted connection needs no such report, since its peer dials again.
pub(super) async fn watched(shared: Arc<Shared>, task: impl Future<Output = ()>) {
    let _report = ReportPanic(shared);
    task.await;
}

struct ReportPanic(Arc<Shared>);

impl Drop for ReportPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            match self.0.on_failure.get() {
                Some(report) => report(PANICKED.to_owned()),
                None => tracing::error!(node = self.0.me.node, "{PANICKED}"),
            }
        }
    }
}

/// Watches the certificates, and measures the connections. Never returns.
pub(super) async fn periodic_work(shared: Arc<Shared>) {
    tokio::join!(shared.follow_clock(), watch_expiry(&shared), shared.close_untrusted(), measure(&shared));
}

/// Warns before certificates expire, and closes connections of expired ones if `strict_expiry` is
/// set. Never returns.
async fn watch_expiry(shared: &Shared) {
    let mut expiry = ExpiryMonitor::default();
    loop {
        let credentials = lock(&shared.current).credentials.clone();
        let now = credentials.clock().now();
        let look = expiry.look(shared.labels(), credentials.ends(), now);
        expiry.look_at_lists(shared.labels(), credentials.lists(), now);
        let next = shared.cut_expired(now).unwrap_or(look).min(look);
        let reloaded = shared.reloaded.notified();
        // Earlier if the credentials change.
        let _ = tokio::time::timeout(next, reloaded).await;
    }
}

/// Exports metrics and samples the quality of the links, periodically. Never returns.
async fn measure(shared: &Shared) {
    let mut figures = Exporter::default();
    let mut qualities = QualityMeter::default();
    loop {
        figures.show(shared);
        qualities.sample(shared);
        tokio::time::sleep(EXPORT_INTERVAL).await;
    }
}

/// Closes the endpoint once the transport is `stopped`.
pub(super) async fn close(shared: Arc<Shared>, endpoint: Endpoint, stopped: oneshot::Receiver<()>) {
    let _ = stopped.await;
    for peer in lock(&shared.peers).values() {
        peer.forwards.end();
    }
    // An observer that outlives the transport must not keep the socket open.
    drop(lock(&shared.endpoint).take());
    let shutdown = CloseCode::Shutdown;
    endpoint.close(VarInt::from(shutdown.number()), shutdown.name().as_bytes());
    // Time for the close frames to leave.
    let _ = tokio::time::timeout(Duration::from_millis(100), endpoint.wait_idle()).await;
}
