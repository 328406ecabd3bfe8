//! The client edge's certificates in force, and the connections that depend on them.

use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use rustls::server::danger::ClientCertVerifier;
use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use crate::concurrency::lock;
use crate::labels::NodeLabels;
use crate::quic::certs::expiry::{self, ExpiryMonitor, LOOK};
use crate::quic::tls::{TrustError, verify_without_dates};
use crate::types::{ClusterId, NodeId};

use super::connections::{Client, Connections, Registration};
use crate::grpc::tls::{EdgeIdentity, EdgeReload, EdgeTlsError};

/// The certificates in force.
pub(crate) struct Trust {
    pub(crate) cluster: ClusterId,
    node: NodeId,
    connections: Arc<Connections>,
    state: Mutex<State>,
    reloaded: Notify,
}

struct State {
    /// Counts reloads.
    generation: u64,
    acceptor: TlsAcceptor,
    verifier: Arc<dyn ClientCertVerifier>,
    ends: Vec<(String, UnixTime)>,
    lists: Vec<(String, UnixTime)>,
}

impl Trust {
    pub(crate) fn new(
        cluster: ClusterId,
        node: NodeId,
        identity: &EdgeIdentity,
        connections: Arc<Connections>,
    ) -> Result<Self, EdgeTlsError> {
        let verifier = identity.verifier()?;
        Ok(Self {
            cluster,
            node,
            connections,
            state: Mutex::new(State {
                generation: 1,
                acceptor: TlsAcceptor::from(identity.server(Arc::clone(&verifier))?),
                verifier,
                ends: ends(identity),
                lists: expiry::lists("client-ca", identity.crls()),
            }),
            reloaded: Notify::new(),
        })
    }

    /// The acceptor for the next handshake, and its generation.
    pub(super) fn acceptor(&self) -> (u64, TlsAcceptor) {
        let state = self.state();
        (state.generation, state.acceptor.clone())
    }

    /// Replaces the certificates, and closes connections that the new ones do not trust.
    pub(crate) fn reload(&self, identity: &EdgeIdentity) -> Result<EdgeReload, EdgeTlsError> {
        identity.check_own(self.cluster, self.node)?;
        let verifier = identity.verifier()?;
        let acceptor = TlsAcceptor::from(identity.server(Arc::clone(&verifier))?);
        let mut state = self.state();
        state.generation += 1;
        (state.acceptor, state.verifier) = (acceptor, verifier);
        state.ends = ends(identity);
        state.lists = expiry::lists("client-ca", identity.crls());
        let (kept, closed) = self.connections.retain(|client| {
            let Err(why) = reverify(&*state.verifier, &client.chain) else {
                return true;
            };
            let (name, from) = (&client.name, client.from);
            tracing::warn!(%name, %from, why = reason(&why), "client connection closed");
            false
        });
        drop(state);
        self.reloaded.notify_one();
        tracing::info!(kept, closed, "reloaded client edge certificates");
        Ok(EdgeReload { kept, closed })
    }

    /// Registers a connection whose handshake used `generation`. A reload since then has not verified it,
    /// so this does; an error says why it must close.
    pub(super) fn admit(&self, generation: u64, client: Client) -> Result<Registration, String> {
        let state = self.state();
        if state.generation != generation {
            reverify(&*state.verifier, &client.chain).map_err(|error| reason(&error).to_owned())?;
        }
        Ok(self.connections.add(Some(client)))
    }

    /// When this node's edge certificate expires, in Unix time.
    pub(crate) fn own_end(&self) -> Option<u64> {
        let state = self.state();
        let own = state.ends.iter().find(|(name, _)| name == OWN);
        own.map(|(_, end)| end.as_secs())
    }

    /// Warns before certificates expire. Never returns.
    pub(crate) async fn watch_expiry(&self) {
        let mut expiry = ExpiryMonitor::default();
        loop {
            let (ends, lists) = {
                let state = self.state();
                (state.ends.clone(), state.lists.clone())
            };
            let node = NodeLabels::new(self.cluster, self.node);
            expiry.look(node, &ends, UnixTime::now());
            expiry.look_at_lists(node, &lists, UnixTime::now());
            wait(LOOK, &self.reloaded).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }
}

async fn wait(time: Duration, sooner: &Notify) {
    let _ = tokio::time::timeout(time, sooner.notified()).await;
}

fn reverify(
    verifier: &dyn ClientCertVerifier,
    chain: &[CertificateDer<'_>],
) -> Result<(), TrustError> {
    // A client without a certificate has no role to lose.
    let [leaf, intermediates @ ..] = chain else {
        return Ok(());
    };
    verify_without_dates(leaf, UnixTime::now(), |at| {
        let checked = verifier.verify_client_cert(leaf, intermediates, at);
        checked.map(drop)
    })
}

fn reason(error: &TrustError) -> &str {
    match error {
        TrustError::Revoked => "its certificate was revoked",
        TrustError::Untrusted(why) => why,
    }
}

/// The name of this node's certificate in metrics.
const OWN: &str = "edge";

fn ends(identity: &EdgeIdentity) -> Vec<(String, UnixTime)> {
    let own = (OWN, identity.end_entity());
    expiry::ends(own, ("client-ca", identity.cas()))
}
