//! Reloads credentials while the transport runs.
//!
//! Later handshakes use the new generation of credentials. Established connections are verified by it
//! once, and stay open if it trusts them.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use quinn::{Connection, ServerConfig, TransportConfig};
use rustls_pki_types::UnixTime;

use super::limits::{Side, transport_config};
use super::link::Link;
use super::link::handshake::chain_of;
use super::refusals::{Reason, Remote};
use super::state::Shared;
use crate::concurrency::lock;
use crate::pki::certs::credentials::Credentials;
use crate::pki::company::verifier::explain;
use crate::pki::tls::{TrustError, validity};
use crate::types::{ClusterId, NodeId};
use crate::wire::CloseCode;

/// Pause between closing two connections of a retired CA: time for a handshake.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);

/// How often the wall clock is read. Nothing reports that it was set.
const CLOCK_INTERVAL: Duration = Duration::from_secs(1);
/// A difference between two such readings above this many seconds counts as a step of the clock.
const CLOCK_STEP_S: u64 = 60;

/// Why a transport refused new credentials; the old ones stay in force.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ReloadError {
    /// The credentials belong to another node or cluster.
    #[error(
        "the certificate is that of node {node} of cluster {cluster}, this is node {me}; the old \
         one stays in force. Use this node's own peer.pem"
    )]
    Other {
        /// Whose certificate it is.
        node: NodeId,
        /// The cluster that the certificate is for.
        cluster: ClusterId,
        /// This node.
        me: NodeId,
    },
    /// The transport has ended.
    #[error("the transport has stopped")]
    Stopped,
}

/// What a reload of credentials did to the connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct ReloadReport {
    /// The generation of credentials now in force; the first one is 1.
    pub generation: u64,
    /// Connections that stay open.
    pub kept: usize,
    /// Connections closed because a revocation list names the peer's certificate.
    pub revoked: usize,
    /// Connections being closed because the new bundle does not trust the certificate that they began with.
    /// The dialer reconnects at once, with its current certificate.
    pub untrusted: usize,
}

/// The configuration for incoming connections.
pub(crate) fn server_config(credentials: &Credentials, transport: TransportConfig) -> ServerConfig {
    let mut server = ServerConfig::with_crypto(credentials.server());
    server
        .transport_config(Arc::new(transport))
        .migration(false)
        .max_incoming(64)
        .incoming_buffer_size(64 << 10)
        .incoming_buffer_size_total(1 << 20);
    server
}

impl Shared {
    /// The number of the generation in force.
    pub(crate) fn generation(&self) -> u64 {
        lock(&self.current).number
    }

    pub(crate) fn reload(&self, new: Credentials) -> Result<ReloadReport, ReloadError> {
        // A partial reload is logged differently, since operators take the usual line as the signal to switch CAs.
        let outcome = match new.is_partial() {
            true => "peer credentials are only partly in force: see `config check`",
            false => "reloaded peer credentials",
        };

        let report = self.replace(new, None)?;
        let ReloadReport { generation, kept, revoked, untrusted } = report;
        tracing::info!(generation, kept, revoked, untrusted, "{outcome}");
        Ok(report)
    }

    /// Does nothing if `generation` is given and is no longer in force.
    fn replace(&self, new: Credentials, generation: Option<u64>) -> Result<ReloadReport, ReloadError> {
        let cluster = new.cluster();
        let node = new.node();
        let me = self.me.node;
        if cluster != self.cluster || node != me {
            return Err(ReloadError::Other { node, cluster, me });
        }

        let mut report = ReloadReport::default();
        {
            let endpoint = lock(&self.endpoint);
            let endpoint = endpoint.as_ref().ok_or(ReloadError::Stopped)?;
            if generation.is_some_and(|expected| expected != self.generation()) {
                return Ok(report);
            }

            if new.peer_name().is_some() {
                self.has_trusted_company.store(true, Ordering::SeqCst);
            }
            let transport = transport_config(Side::Accept, self.tuning);
            // In this order, so that a task that reads the new generation also accepts by it.
            endpoint.set_server_config(Some(server_config(&new, transport)));
            let mut current = lock(&self.current);
            current.number += 1;
            // A renewal from the secret has read no files.
            if generation.is_none() {
                current.revoked = current.revoked.lasting();
            }
            current.revoked.add(&new.own_revocations());
            current.credentials = new;
            report.generation = current.number;
        }

        self.reverify_all(&mut report);
        self.wake_dialers();
        self.reloaded.notify_one();
        Ok(report)
    }

    /// Takes what the lists of refused files name, and closes the connections that this revokes.
    #[cfg(feature = "server")]
    pub(crate) fn revoke(&self, more: &crate::pki::certs::revocations::Revocations) {
        if lock(&self.current).revoked.add(more) {
            self.reverify_all(&mut ReloadReport::default());
        }
    }

    /// Whether a list that need not be in force has named a certificate of the peer. An intermediate of this node's own
    /// chain does not count: the node has refused its files for that very entry, and all nodes would lose each other.
    pub(crate) fn is_revoked(&self, connection: &Connection) -> bool {
        let current = lock(&self.current);
        let own_issuers = current.credentials.chain().get(1..).unwrap_or_default();
        !current.revoked.is_empty()
            && chain_of(connection).iter().any(|one| current.revoked.names(one) && !own_issuers.contains(one))
    }

    /// A dialer that waits after a refusal may succeed now.
    fn wake_dialers(&self) {
        let peers: Vec<_> = lock(&self.peers).values().cloned().collect();
        peers.iter().for_each(|peer| peer.wake());
    }

    /// Lets a node that has started with a wrong clock connect once that is set. Never returns.
    pub(crate) async fn follow_clock(&self) {
        let mut before = None;
        loop {
            let (generation, credentials) = {
                let current = lock(&self.current);
                (current.number, current.credentials.clone())
            };
            let now = credentials.clock().now().as_secs();
            let step = before.replace(now).map_or(0, |before| now.abs_diff(before));

            if let Some(renewed) = credentials.renewed() {
                tracing::info!("the node renews its certificate, whose dates do not fit the clock");
                // This must not undo a reload with another secret. It fails only if the transport has ended.
                let _ = self.replace(renewed, Some(generation));
            } else if step > CLOCK_STEP_S {
                self.wake_dialers();
            }

            tokio::time::sleep(CLOCK_INTERVAL).await;
        }
    }

    fn reverify_all(&self, report: &mut ReloadReport) {
        for link in self.open_links() {
            match self.judge(&link, self.strict_expiry) {
                Ok(()) => report.kept += 1,
                Err(TrustError::Revoked) => {
                    report.revoked += 1;
                    self.disconnect(&link, &TrustError::Revoked);
                }
                Err(TrustError::Untrusted(_)) => report.untrusted += 1,
            }
        }
        if report.untrusted > 0 {
            self.untrusted.notify_one();
        }
    }

    /// Closes connections of a retired CA one by one: all at once would cut a leader off from its quorum for longer
    /// than an election timeout. Never returns.
    pub(crate) async fn close_untrusted(&self) {
        loop {
            self.untrusted.notified().await;
            for link in self.open_links() {
                if link.is_open() && self.reverify(&link).is_err() {
                    tokio::time::sleep(RECONNECT_PAUSE).await;
                }
            }
        }
    }

    /// With `strict_expiry`, closes connections whose certificate has expired, and returns the time until
    /// the next one expires.
    pub(crate) fn cut_expired(&self, now: UnixTime) -> Option<Duration> {
        if !self.strict_expiry {
            return None;
        }

        for link in self.open_links() {
            match self.judge(&link, true) {
                Ok(()) => {}
                Err(expired) if self.judge(&link, false).is_ok() => self.disconnect(&link, &expired),
                // Connections with a certificate of a retired CA wait for their turn, as do those whose certificate
                // is backdated to before its intermediate.
                Err(_) => self.untrusted.notify_one(),
            }
        }

        let links = self.open_links();
        // An intermediate may expire before the certificate that it has issued.
        let all = links.iter().flat_map(|link| chain_of(&link.connection));
        let ends = all.filter_map(|certificate| Some(validity(&certificate)?.1.as_secs()));
        // A certificate is valid through its last second.
        let next = ends.map(|end| end + 1).filter(|end| *end > now.as_secs()).min()?;
        Some(Duration::from_secs(next - now.as_secs()))
    }

    /// Judges a live connection by the credentials in force, and closes it if it falls.
    pub(crate) fn reverify(&self, link: &Link) -> Result<(), TrustError> {
        self.judge(link, self.strict_expiry).inspect_err(|error| self.disconnect(link, error))
    }

    fn judge(&self, link: &Link, with_dates: bool) -> Result<(), TrustError> {
        if self.is_revoked(&link.connection) {
            return Err(TrustError::Revoked);
        }
        let credentials = lock(&self.current).credentials.clone();
        let chain = chain_of(&link.connection);
        credentials.reverify(&chain, link.peer.node, link.dialled, with_dates)
    }

    fn disconnect(&self, link: &Link, error: &TrustError) {
        let (code, why) = match error {
            TrustError::Revoked => (CloseCode::Revoked, "its certificate was revoked"),
            // The peer may have a newer certificate, which a new handshake shows.
            TrustError::Untrusted(why) => (CloseCode::Rotating, why.as_str()),
        };
        link.close(code);
        let who = if link.dialled { Remote::Dialled(link.peer.node) } else { Remote::Node(link.peer.node) };
        let reason = Reason::Ours(code, explain(why));
        let at = link.connection.remote_address();
        if reason.is_refusal() {
            self.record_refusal(who, Some(at), &reason);
        } else {
            tracing::info!(%who, %at, %reason, "connection closed to reconnect with current certificates");
        }
    }
}
