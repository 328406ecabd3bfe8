//! Whom a node accepts as a peer: by the cluster's own CAs, by a company's, or by both during a move.

use std::sync::Arc;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::Error;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{VerifierBuilderError, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, ServerName, UnixTime};

use super::credentials_error::CredentialsError;
use super::expiry::{self, End};
use super::revocations::Revocations;
use crate::pki::company::verifier::{Chain, Usage, client_verifier, either_trust, refusal, verify_servers};
use crate::pki::company::{CaBundle, CompanyError, PeerName};
use crate::pki::identity::{Identity, IdentityError, node_of_dns_name, peer_dns_name};
use crate::pki::tls::{Clock, client_config, provider, roots_of, server_config};
use crate::types::{ClusterId, NodeId};

/// The names of the bundles in logs and metrics.
const OWN_CA: &str = "peer-ca";
const COMPANY_CA: &str = "peer-company-ca";

/// The peer that a certificate is checked for.
#[derive(Clone, Copy)]
pub(crate) enum Holder {
    /// A peer that has dialled this node, with its id once its hello has stated that.
    Dialer(Option<NodeId>),
    /// A peer that this node has dialled.
    Acceptor(NodeId),
}

impl Holder {
    fn node(self) -> Option<NodeId> {
        match self {
            Self::Dialer(node) => node,
            Self::Acceptor(node) => Some(node),
        }
    }
}

/// The cluster's own CAs, under which only the URI of an [`Identity`] counts.
#[derive(Clone)]
pub(super) struct OwnTrust {
    cluster: ClusterId,
    cas: Vec<CertificateDer<'static>>,
    lists: Vec<(String, UnixTime)>,
    revoked: Arc<Revocations>,
    /// Verifies their chains, but not their names.
    dialers: Arc<dyn ClientCertVerifier>,
    acceptors: Arc<WebPkiServerVerifier>,
}

impl OwnTrust {
    pub(super) fn new(
        cluster: ClusterId,
        cas: Vec<CertificateDer<'static>>,
        crls: &[CertificateRevocationListDer<'static>],
    ) -> Result<Self, CredentialsError> {
        let roots = Arc::new(roots_of(&cas).map_err(|error| CredentialsError::Trust(error.to_string()))?);
        let dialers = WebPkiClientVerifier::builder_with_provider(Arc::clone(&roots), provider());
        let acceptors = WebPkiServerVerifier::builder_with_provider(roots, provider());
        let unusable = |error: VerifierBuilderError| CredentialsError::Trust(error.to_string());

        Ok(Self {
            cluster,
            cas,
            lists: expiry::lists(OWN_CA, crls),
            revoked: Arc::new(Revocations::new(crls, &[])),
            dialers: dialers.with_crls(crls.to_vec()).build().map_err(unusable)?,
            acceptors: acceptors.with_crls(crls.to_vec()).build().map_err(unusable)?,
        })
    }

    pub(super) fn verify(&self, chain: Chain<'_>, holder: Holder, at: UnixTime) -> Result<(), Error> {
        let leaf = chain.leaf;
        let intermediates = chain.intermediates;
        if let Holder::Acceptor(node) = holder {
            let name = ServerName::try_from(peer_dns_name(self.cluster, node))
                .map_err(|error| Error::General(error.to_string()))?;
            self.acceptors.verify_server_cert(leaf, intermediates, &name, &[], at)?;
        } else {
            self.dialers.verify_client_cert(leaf, intermediates, at)?;
        }
        let named = Identity::peer_of(leaf, self.cluster).map_err(refusal)?;
        if holder.node().is_some_and(|node| node != named) {
            return Err(refusal(IdentityError::OtherNode(named)));
        }
        Ok(())
    }
}

/// A company's CAs, under which only the stated name counts.
#[derive(Clone)]
pub(super) struct CompanyTrust {
    pub(super) cas: CaBundle,
    pub(super) name: PeerName,
}

impl CompanyTrust {
    pub(super) fn verify(&self, chain: Chain<'_>, holder: Holder, at: UnixTime) -> Result<(), Error> {
        let usage = match holder {
            Holder::Dialer(_) => Usage::Client,
            Holder::Acceptor(_) => Usage::Server,
        };
        self.cas.verify(chain, usage, at)?;
        self.name.check(chain.leaf, holder.node())
    }
}

#[derive(Clone)]
pub(super) enum PeerTrust {
    Own(OwnTrust),
    Company(CompanyTrust, Option<OwnTrust>),
}

impl PeerTrust {
    /// The same own CAs, with this trust in a company.
    pub(super) fn with_company(&self, mut company: CompanyTrust) -> Result<Self, CompanyError> {
        if let Some(own) = self.own() {
            company.cas = company.cas.apart_from(&own.cas)?;
        }
        Ok(Self::Company(company, self.own().cloned()))
    }

    fn own(&self) -> Option<&OwnTrust> {
        match self {
            Self::Own(own) => Some(own),
            Self::Company(_, own) => own.as_ref(),
        }
    }

    pub(super) fn company(&self) -> Option<&CompanyTrust> {
        match self {
            Self::Own(_) => None,
            Self::Company(company, _) => Some(company),
        }
    }

    /// What the lists of the cluster's own CAs name.
    pub(super) fn own_revocations(&self) -> Revocations {
        self.own().map(|own| Revocations::clone(&own.revoked)).unwrap_or_default()
    }

    /// The rule for handshakes, hellos and rechecks alike.
    pub(super) fn verify(&self, chain: Chain<'_>, holder: Holder, at: UnixTime) -> Result<(), Error> {
        match self {
            Self::Own(own) => own.verify(chain, holder, at),
            Self::Company(company, own) => {
                let own = own.as_ref().map(|own| {
                    own.verify(chain, holder, at)?;
                    company.cas.check_absent(chain)
                });
                either_trust(own, || company.verify(chain, holder, at)).map(drop)
            }
        }
    }

    pub(super) fn server_config(
        &self,
        key: Arc<CertifiedKey>,
        clock: Clock,
    ) -> Result<Arc<QuicServerConfig>, CredentialsError> {
        let mut hints = self.company().map(|company| company.cas.subjects()).unwrap_or_default();
        hints.extend(self.own().into_iter().flat_map(|own| own.dialers.root_hint_subjects().to_vec()));

        let trust = self.clone();
        let verifier = client_verifier(hints, true, move |chain, now| trust.verify(chain, Holder::Dialer(None), now));
        server_config(key, clock, verifier)
    }

    pub(super) fn client_config(
        &self,
        key: Arc<CertifiedKey>,
        clock: Clock,
    ) -> Result<Arc<QuicClientConfig>, CredentialsError> {
        client_config(key, clock, |builder| match self.clone() {
            Self::Own(own) => builder.with_webpki_verifier(own.acceptors),
            trust => verify_servers(builder, move |chain, dialled, now| {
                let node = node_of_dns_name(&dialled.to_str()).ok_or_else(|| refusal("no node was dialled"))?;
                trust.verify(chain, Holder::Acceptor(node), now)
            }),
        })
    }

    /// When the CAs expire, for a node that presents `chain`.
    pub(super) fn ends(&self, chain: &[CertificateDer<'_>]) -> Vec<End> {
        let own = self.own().map(|own| expiry::ends(OWN_CA, &own.cas));
        let company = self.company().and_then(|trust| trust.cas.end(COMPANY_CA, chain));
        own.into_iter().flatten().chain(company).collect()
    }

    /// When each revocation list was issued.
    pub(super) fn lists(&self) -> Vec<(String, UnixTime)> {
        let own = self.own().map(|own| own.lists.clone());
        let company = self.company().map(|trust| trust.cas.lists(COMPANY_CA));
        own.into_iter().chain(company).flatten().collect()
    }
}
