//! The client edge's certificates in force, and the connections that depend on them.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard};

use rustls_pki_types::{CertificateDer, UnixTime};
use tokio::sync::Notify;
use tokio_rustls::TlsAcceptor;

use crate::concurrency::lock;
use crate::labels::NodeLabels;
use crate::pki::certs::expiry::{End, ExpiryMonitor};
use crate::pki::certs::revocations::Revocations;
use crate::pki::company::verifier::{Chain, TrustKind, explain, refusal};
use crate::pki::company::{PeerName, StatedName};
use crate::pki::tls::{TrustError, verify_without_dates};
use crate::types::{ClusterId, NodeId};

use super::connections::{Client, Connections, Registration};
use crate::grpc::identity::{Authentication, Role, check_company_roles};
use crate::grpc::tls::{ClientTrust, EdgeIdentity, EdgeReload, EdgeTlsError, OWN};

/// Returns the node's present name of peers, which a reload of its credentials can change.
pub(crate) type NameOfPeers = Box<dyn Fn() -> Option<PeerName> + Send + Sync>;

/// The certificates in force.
pub(crate) struct Trust {
    cluster: ClusterId,
    node: NodeId,
    company_roles: BTreeMap<StatedName, Role>,
    peers: NameOfPeers,
    connections: Arc<Connections>,
    state: Mutex<Arc<InForce>>,
    reloaded: Notify,
}

/// What a reload replaces.
pub(super) struct InForce {
    pub(super) acceptor: TlsAcceptor,
    identity: EdgeIdentity,
    clients: ClientTrust,
    ends: Vec<End>,
    lists: Vec<(String, UnixTime)>,
}

impl InForce {
    fn new(identity: &EdgeIdentity) -> Result<Arc<Self>, EdgeTlsError> {
        // webpki reads only the first list of an issuer, and a file may have an older one before the newest.
        let identity = identity.clone().refusing(&identity.revocations().lasting());
        let clients = identity.client_trust()?;
        Ok(Arc::new(Self {
            acceptor: TlsAcceptor::from(identity.server(clients.verifier())?),
            clients,
            ends: identity.ends(),
            lists: identity.lists(),
            identity,
        }))
    }

    /// The client's role comes from the trust of its handshake, so only that trust can keep it.
    fn reverify(&self, client: &Client) -> Result<(), String> {
        // A client without a certificate has no role to lose.
        let Some(chain) = Chain::of(&client.chain) else {
            return Ok(());
        };
        let verified = verify_without_dates(chain.leaf, UnixTime::now(), |at| {
            if Some(self.clients.verify(chain, at)?) == client.trust {
                Ok(())
            } else {
                Err(refusal("its CA has moved to the other trust"))
            }
        });
        verified.map_err(|error| match error {
            TrustError::Revoked => "its certificate was revoked".to_owned(),
            TrustError::Untrusted(why) => explain(why),
        })
    }
}

impl Trust {
    pub(crate) fn new(
        cluster: ClusterId,
        node: NodeId,
        identity: &EdgeIdentity,
        company_roles: BTreeMap<StatedName, Role>,
        peers: NameOfPeers,
        connections: Arc<Connections>,
    ) -> Result<Self, EdgeTlsError> {
        identity.check_company_certificate().map_err(EdgeTlsError::Mismatch)?;
        check_company_roles(&company_roles, peers().as_ref()).map_err(EdgeTlsError::Mismatch)?;
        Ok(Self {
            peers,
            cluster,
            node,
            company_roles,
            connections,
            state: Mutex::new(InForce::new(identity)?),
            reloaded: Notify::new(),
        })
    }

    /// The certificates for the next handshake.
    pub(super) fn in_force(&self) -> Arc<InForce> {
        Arc::clone(&self.state())
    }

    #[cfg(feature = "server")]
    pub(crate) fn identity(&self) -> EdgeIdentity {
        self.state().identity.clone()
    }

    /// Replaces the certificates, and closes connections that the new ones do not trust. Of an identity that is
    /// refused, the revocations count.
    pub(crate) fn reload(&self, identity: &EdgeIdentity) -> Result<EdgeReload, EdgeTlsError> {
        let replaced = identity.check_own(self.cluster, self.node).and_then(|()| {
            let state = self.state();
            let new = InForce::new(&identity.clone().refusing(&state.identity.revocations().lasting()))?;
            Ok(self.install(state, new))
        });
        let report = replaced.inspect_err(|_| self.revoke(&identity.revocations()))?;

        // A partial reload is logged differently, since operators take the usual line as the signal to switch CAs.
        let outcome = match identity.is_partial() {
            true => "client edge certificates are only partly in force: see `config check`",
            false => "reloaded client edge certificates",
        };
        tracing::info!(kept = report.kept, closed = report.closed, "{outcome}");
        Ok(report)
    }

    /// Keeps the certificates, and also refuses the clients that `more` names.
    pub(crate) fn revoke(&self, more: &Revocations) {
        let state = self.state();
        let has_news = state.identity.revocations().add(more);
        if has_news {
            let new = InForce::new(&state.identity.clone().refusing(more));
            self.install(state, new.expect("the same certificates are in force"));
        }
    }

    fn install(&self, mut state: MutexGuard<'_, Arc<InForce>>, new: Arc<InForce>) -> EdgeReload {
        *state = new;
        let (kept, closed) = self.connections.retain(|client| {
            let Err(why) = state.reverify(client) else {
                return true;
            };
            let name = &client.name;
            let from = client.from;
            tracing::warn!(%name, %from, why, "client connection closed");
            false
        });
        drop(state);
        self.reloaded.notify_one();
        EdgeReload { kept, closed }
    }

    /// Names the client of a handshake that has `used` these certificates, and registers its connection. A reload since
    /// then has not verified it, so this does; an error says why it must close.
    pub(super) fn admit(
        &self,
        used: &Arc<InForce>,
        chain: Vec<CertificateDer<'static>>,
        from: SocketAddr,
    ) -> Result<(Authentication, Registration), String> {
        let trust = Chain::of(&chain).map(|chain| used.clients.kind_of(chain)).transpose().map_err(explain)?;
        let caller = match chain.first().zip(trust) {
            Some((leaf, TrustKind::Own)) => Authentication::of_certificate(leaf, self.cluster),
            Some((leaf, TrustKind::Company)) => {
                check_company_roles(&self.company_roles, (self.peers)().as_ref())?;
                Authentication::of_company_certificate(leaf, &self.company_roles)
            }
            // Health probes have no certificate, and are frequent.
            None => Authentication::Anonymous,
        };

        let name = match &caller {
            Authentication::Client { name, .. } => name.clone(),
            _ => "without a certificate".to_owned(),
        };
        let client = Client { chain, name, from, trust };

        let state = self.state();
        if !Arc::ptr_eq(&state, used) {
            state.reverify(&client)?;
        }
        Ok((caller, self.connections.add(Some(client))))
    }

    /// When this node's edge certificate expires, in Unix time.
    pub(crate) fn own_end(&self) -> Option<u64> {
        let state = self.state();
        state.ends.iter().find(|end| end.name == OWN).map(|end| end.at.as_secs())
    }

    /// Warns before certificates expire. Never returns.
    pub(crate) async fn watch_expiry(&self) {
        let mut expiry = ExpiryMonitor::default();
        loop {
            let InForce { ends, lists, .. } = &*self.in_force();
            let node = NodeLabels::new(self.cluster, self.node);
            let next = expiry.look(node, ends, UnixTime::now());
            expiry.look_at_lists(node, lists, UnixTime::now());
            let _ = tokio::time::timeout(next, self.reloaded.notified()).await;
        }
    }

    fn state(&self) -> MutexGuard<'_, Arc<InForce>> {
        lock(&self.state)
    }
}

#[cfg(test)]
mod tests;
