//! A company's certificates at the client edge, for nodes and for clients.

use std::cell::Cell;
use std::sync::Arc;

use rustls::client::{WantsClientCert, verify_server_name};
use rustls::server::ParsedCertificate;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, ConfigBuilder, DistinguishedName, Error, WantsVerifier};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use super::{EdgeIdentity, EdgeTlsError, check_edge_of, mismatch};
use crate::pki::certs::revocations::Revocations;
use crate::pki::company::verifier::{Chain, TrustKind, Usage, client_verifier, either_trust, refusal, verify_servers};
use crate::pki::company::{CaBundle, CompanyCertificate, CompanyError, StatedName};
use crate::pki::tls::Clock;

/// The name that a client expects in a node's certificate from a company's CA. That CA also signs certificates for
/// other servers, so there is no default.
#[derive(Clone, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum ExpectedServer {
    /// The host or IP address of the endpoint, also of one that a node has named as the leader's. A wildcard does not
    /// count.
    DialledHost,
    /// This name, at every endpoint.
    Name(StatedName),
}

impl ExpectedServer {
    pub(crate) fn check(&self, leaf: &CertificateDer<'_>, dialled: &ServerName<'_>) -> Result<(), Error> {
        match (self, dialled) {
            (Self::Name(name), _) => name.check(leaf),
            (Self::DialledHost, ServerName::DnsName(host)) => {
                let host: StatedName = host.as_ref().parse().map_err(refusal)?;
                host.check(leaf)
            }
            (Self::DialledHost, address) => verify_server_name(&ParsedCertificate::try_from(leaf)?, address),
        }
    }
}

/// What an identity has from a company.
#[derive(Clone, Debug, Default)]
pub(super) struct Company {
    pub(super) cas: Option<CaBundle>,
    pub(super) certificate: Option<CompanyCertificate>,
    server: Option<ExpectedServer>,
    /// What a node refuses beside its lists, under either trust.
    pub(super) also_revoked: Arc<Revocations>,
    /// Identities without lists, whose CAs must accept a client too until the node takes a reload whole.
    pub(super) also_required: Arc<Vec<EdgeIdentity>>,
}

impl EdgeIdentity {
    /// An identity with a [company's certificate](crate::quic::company). `cas` are those of the other side, and need
    /// not have signed `certificate`.
    ///
    /// A client also needs [`expecting_server`](Self::expecting_server). A node gives roles by
    /// `EdgeBuilder::company_roles`.
    pub fn from_company(certificate: CompanyCertificate, cas: CaBundle) -> Self {
        let chain = certificate.chain().to_vec();
        let key = certificate.key();
        let mut identity = Self::new(chain, key, Vec::new(), Vec::new());
        identity.company.cas = Some(cas);
        identity.with_company_certificate(certificate)
    }

    /// Also trusts a company's CAs, in place of any earlier company's. This is the first step of a move to its
    /// certificates. A client also needs [`expecting_server`](Self::expecting_server).
    ///
    /// # Errors
    /// If `cas` has one of the cluster's own CAs.
    pub fn with_company_trust(mut self, cas: CaBundle) -> Result<Self, CompanyError> {
        self.company.cas = Some(cas.apart_from(&self.ca)?);
        Ok(self)
    }

    /// Presents a company's certificate, and still trusts the same CAs. This is the second step of a move, and
    /// [`from_company`](Self::from_company) is the last.
    #[must_use]
    pub fn with_company_certificate(mut self, certificate: CompanyCertificate) -> Self {
        self.company.certificate = Some(certificate);
        self
    }

    /// States the name that a client expects of a node whose certificate is from the company's CAs.
    #[must_use]
    pub fn expecting_server(mut self, expected: ExpectedServer) -> Self {
        self.company.server = Some(expected);
        self
    }

    /// Checks what clients would check of a node's certificate from a company, as far as that needs none of their CAs.
    pub(crate) fn check_company_certificate(&self) -> Result<(), String> {
        let certificate = self.company.certificate.as_ref();
        let checked = certificate.map_or(Ok(()), |certificate| certificate.check_for_edge(Clock::system().now()));
        checked.map_err(|error| error.to_string())
    }

    /// The company's certificate that is presented, and its CAs that are trusted.
    #[cfg(feature = "server")]
    pub(crate) fn company_parts(&self) -> (Option<&CompanyCertificate>, Option<&CaBundle>) {
        (self.company.certificate.as_ref(), self.company.cas.as_ref())
    }

    /// Whom a node accepts as a client.
    pub(in crate::grpc) fn client_trust(&self) -> Result<ClientTrust, EdgeTlsError> {
        let trust = match self.company.cas.clone() {
            None => ClientTrust::Own(self.own_client_verifier()?),
            Some(cas) if self.ca.is_empty() => ClientTrust::Company(cas, None),
            Some(cas) => ClientTrust::Company(cas, Some(self.own_client_verifier()?)),
        };
        if !self.company.also_revoked.is_empty() || !self.company.also_required.is_empty() {
            return Ok(ClientTrust::Narrowed {
                trust: Box::new(trust),
                required: self.company.also_required.iter().map(Self::client_trust).collect::<Result<_, _>>()?,
                revoked: Arc::clone(&self.company.also_revoked),
            });
        }
        Ok(trust)
    }

    /// Has a client accept a node by the company's CAs and the expected name, or as without them.
    pub(super) fn verify_company_servers(
        &self,
        cas: CaBundle,
        builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    ) -> Result<ConfigBuilder<ClientConfig, WantsClientCert>, EdgeTlsError> {
        let unstated = "a client that trusts a company's CAs must state which name it expects of a node";
        let expected = self.company.server.clone().ok_or_else(|| mismatch(unstated))?;
        let own = match self.ca.is_empty() {
            true => None,
            false => Some((self.own_server_rule()?, self.own_cluster()?)),
        };

        Ok(verify_servers(builder, move |chain, dialled, now| {
            let own = own.as_ref().map(|(rule, cluster)| {
                rule(chain, dialled, now)?;
                cas.check_absent(chain)?;
                check_edge_of(*cluster, chain.leaf).map_err(refusal)
            });
            let company = || {
                cas.verify(chain, Usage::Server, now)?;
                expected.check(chain.leaf, dialled)
            };
            either_trust(own, company).map(drop)
        }))
    }
}

tokio::task_local! {
    /// The certificate that the client of this task's handshake has shown. rustls forgets one that it refuses.
    pub(in crate::grpc) static SHOWN: Cell<Option<CertificateDer<'static>>>;
}

/// The CAs whose clients may connect. A client's name then gives its role, by the rule of the trust that accepted it.
#[derive(Clone)]
pub(in crate::grpc) enum ClientTrust {
    Own(Arc<dyn ClientCertVerifier>),
    Company(CaBundle, Option<Arc<dyn ClientCertVerifier>>),
    /// A trust without the certificates that are `revoked`, or that one of the `required` trusts refuses.
    Narrowed {
        trust: Box<Self>,
        required: Vec<Self>,
        revoked: Arc<Revocations>,
    },
}

impl ClientTrust {
    pub(in crate::grpc) fn verify(&self, chain: Chain<'_>, at: UnixTime) -> Result<TrustKind, Error> {
        let by_own =
            |own: &Arc<dyn ClientCertVerifier>| own.verify_client_cert(chain.leaf, chain.intermediates, at).map(drop);
        match self {
            Self::Own(own) => by_own(own).map(|()| TrustKind::Own),
            Self::Company(cas, own) => {
                let own = own.as_ref().map(|own| by_own(own).and_then(|()| cas.check_absent(chain)));
                either_trust(own, || cas.verify(chain, Usage::Client, at))
            }
            Self::Narrowed { trust, required, revoked } => {
                let kind = trust.verify(chain, at)?;
                if revoked.names(chain.leaf) {
                    return Err(rustls::CertificateError::Revoked.into());
                }

                for other in required {
                    if other.verify(chain, at)? != kind {
                        return Err(refusal("its CA has moved to the other trust"));
                    }
                }

                // A client may send a revoked certificate that its path does not need.
                let rest: Vec<_> = chain.intermediates.iter().filter(|ca| !revoked.names(ca)).cloned().collect();
                let accepts_rest = |one: &Self| one.verify(Chain { intermediates: &rest, ..chain }, at) == Ok(kind);
                if rest.len() < chain.intermediates.len() && !required.iter().chain([&**trust]).all(accepts_rest) {
                    return Err(rustls::CertificateError::Revoked.into());
                }
                Ok(kind)
            }
        }
    }

    /// The trust by which [`verifier`](Self::verifier) has just accepted a chain. rustls does not pass that on.
    pub(in crate::grpc) fn kind_of(&self, accepted: Chain<'_>) -> Result<TrustKind, Error> {
        match self {
            Self::Own(_) => Ok(TrustKind::Own),
            Self::Company(_, None) => Ok(TrustKind::Company),
            Self::Company(_, Some(_)) => self.verify(accepted, UnixTime::now()),
            Self::Narrowed { trust, .. } => trust.kind_of(accepted),
        }
    }

    /// Verifies every certificate that a client shows. A client without one is let in for the health service only:
    /// probes carry none.
    pub(in crate::grpc) fn verifier(&self) -> Arc<dyn ClientCertVerifier> {
        let trust = self.clone();
        client_verifier(self.hints(), false, move |chain, now| {
            let _ = SHOWN.try_with(|shown| shown.set(Some(chain.leaf.clone().into_owned())));
            trust.verify(chain, now).map(drop)
        })
    }

    /// The subjects of the CAs from which a client should choose its certificate.
    fn hints(&self) -> Vec<DistinguishedName> {
        match self {
            Self::Own(own) => own.root_hint_subjects().to_vec(),
            Self::Company(cas, own) => {
                let mut hints = cas.subjects();
                hints.extend(own.iter().flat_map(|own| own.root_hint_subjects().to_vec()));
                hints
            }
            Self::Narrowed { trust, required, .. } => {
                let mut hints = trust.hints();
                // A client with several certificates would choose one from a CA that was removed.
                for fewer in required.iter().map(Self::hints) {
                    if fewer.iter().all(|name| hints.iter().any(|hint| hint.as_ref() == name.as_ref())) {
                        hints = fewer;
                    }
                }
                hints
            }
        }
    }
}
