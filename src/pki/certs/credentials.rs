//! A node's certificate and key, and the CAs and revocation lists that it trusts.

use std::fmt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};

use super::credentials_error::CredentialsError;
use super::expiry::{End, company_ends, ends};
use super::key_file::KeyAccess;
use super::peer_trust::{CompanyTrust, Holder, OwnTrust, PeerTrust};
use super::revocations::Revocations;
use crate::pki::company::verifier::{Chain, explain_own};
use crate::pki::company::{CaBundle, CompanyCertificate, CompanyError, PeerName, lacks_own_list, skipped_own_cas};
use crate::pki::identity::{Identity, IdentityError, Role};
use crate::pki::tls::{Clock, TrustError, pem_objects, provider, verify_without_dates};
use crate::types::{ClusterId, NodeId};

/// The name of this node's certificate in logs and metrics.
const OWN: &str = "peer";

/// The PEM files of a node's credentials.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CredentialFiles {
    /// The peer CA, or two while the cluster rotates it.
    pub ca: PathBuf,
    /// This node's peer certificate, followed by any intermediates.
    pub cert: PathBuf,
    /// The private key, which only its owner may read.
    pub key: PathBuf,
    /// The revocation lists, one of every CA, even if empty.
    pub crl: PathBuf,
}

impl CredentialFiles {
    /// The files of node `node` in a directory that `certs init` wrote.
    pub fn in_dir(dir: impl AsRef<Path>, node: NodeId) -> Self {
        let dir = dir.as_ref();
        let of_node = dir.join(format!("node-{node}"));
        Self {
            ca: dir.join("peer-ca.pem"),
            cert: of_node.join("peer.pem"),
            key: of_node.join("peer.key"),
            crl: dir.join("peer-ca.crl"),
        }
    }
}

/// A node's certificate, private key, CA bundle and revocation lists, checked against each other.
///
/// Cheap to clone. Printing it never shows the key.
#[derive(Clone)]
pub struct Credentials(Arc<Inner>, Option<Arc<Renew>>);

/// Issues new credentials if they are due.
type Renew = dyn Fn() -> Option<Credentials> + Send + Sync;

struct Inner {
    parts: Parts,
    server: Arc<QuicServerConfig>,
    client: Arc<QuicClientConfig>,
    /// The expiry of this node's certificate and of the CAs.
    ends: Vec<End>,
    /// Name and issue time of each revocation list.
    lists: Vec<(String, UnixTime)>,
}

/// What the configurations of TLS are made from.
#[derive(Clone)]
struct Parts {
    cluster: ClusterId,
    node: NodeId,
    key: Arc<CertifiedKey>,
    /// Whether `key` is a company's certificate.
    is_company: bool,
    trust: PeerTrust,
    /// Whether a CA in the file of the cluster's own ones accepts nobody.
    omits_own_ca: bool,
    clock: Clock,
}

impl Parts {
    fn build(self) -> Result<Credentials, CredentialsError> {
        let key = &self.key;
        let trust = &self.trust;
        let clock = &self.clock;
        let own = match self.is_company {
            true => company_ends(OWN, &key.cert),
            false => ends(OWN, key.cert.get(..1).unwrap_or_default()),
        };
        let inner = Inner {
            server: trust.server_config(Arc::clone(key), clock.clone())?,
            client: trust.client_config(Arc::clone(key), clock.clone())?,
            ends: [own, trust.ends(&key.cert)].concat(),
            lists: trust.lists(),
            parts: self,
        };
        Ok(Credentials(Arc::new(inner), None))
    }

    /// Also checks a company's certificate, since every peer would otherwise refuse it later.
    fn check_and_build(self) -> Result<Credentials, CompanyError> {
        if self.is_company {
            let (Some(company), Some(chain)) = (self.trust.company(), Chain::of(&self.key.cert)) else {
                let why = "the company's CAs are not trusted yet";
                return Err(CompanyError::Refused(why.to_owned()));
            };
            for holder in [Holder::Dialer(Some(self.node)), Holder::Acceptor(self.node)] {
                let verified = company.verify(chain, holder, self.clock.now());
                verified.map_err(|error| CompanyError::Refused(explain_own(&error, chain)))?;
            }
        }
        Ok(self.build()?)
    }
}

impl Credentials {
    /// Reads and checks a node's credentials.
    ///
    /// # Errors
    /// If a file is unreadable or not PEM, if others can read the key, if key and certificate do not
    /// match, or if the certificate is not a peer's or its own CA refuses it.
    pub fn load(files: &CredentialFiles) -> Result<Self, CredentialsError> {
        Self::load_with(files, KeyAccess::Owner)
    }

    /// As [`load`](Self::load), with another rule for who may read the key.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn load_with(files: &CredentialFiles, access: KeyAccess) -> Result<Self, CredentialsError> {
        access.check(&files.key)?;
        let read = |path: &PathBuf| match std::fs::read(path) {
            Ok(text) => Ok((text, path.display().to_string())),
            Err(source) => Err(CredentialsError::Read { path: path.clone(), source }),
        };
        let ca = read(&files.ca)?;
        let cert = read(&files.cert)?;
        let key = read(&files.key)?;
        let crl = read(&files.crl)?;
        let texts = [&ca, &cert, &key, &crl].map(|(text, name)| (&text[..], &name[..]));
        Self::build(texts, Clock::system())
    }

    /// Checks credentials given as PEM text: CA bundle, certificate, key, revocation lists.
    ///
    /// # Errors
    /// As [`Credentials::load`], without the files.
    pub fn from_pem(ca: &[u8], cert: &[u8], key: &[u8], crl: &[u8]) -> Result<Self, CredentialsError> {
        Self::from_pem_with_clock(ca, cert, key, crl, Clock::system().0)
    }

    /// Checks credentials against another clock. This is for tests of expiry only: with a stopped clock nothing
    /// expires. Chains, names and revocation are verified as usual.
    ///
    /// # Errors
    /// As [`Credentials::load`], without the files.
    #[doc(hidden)]
    pub fn from_pem_with_clock(
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
        crl: &[u8],
        clock: Arc<dyn Fn() -> SystemTime + Send + Sync>,
    ) -> Result<Self, CredentialsError> {
        let texts = [(ca, "CA bundle"), (cert, "certificate"), (key, "private key"), (crl, "revocation lists")];
        Self::build(texts, Clock(clock))
    }

    /// `texts` have the name of each.
    fn build(texts: [(&[u8], &str); 4], clock: Clock) -> Result<Self, CredentialsError> {
        let [ca, cert, (key, key_name), crl] = texts;
        let skipped = skipped_own_cas(ca.1, ca.0);
        if let Some(warning) = &skipped {
            tracing::warn!("{warning}");
        }

        let cas = read_all(ca, "CA certificate")?;
        let chain = read_all(cert, "certificate")?;
        let crls = read_all(crl, "revocation list")?;
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|error| pem_error("private key", key_name, error.to_string()))?;
        let key = match CertifiedKey::from_der(chain, key, &provider()) {
            Err(rustls::Error::InconsistentKeys(_)) => return Err(CredentialsError::KeyMismatch),
            other => Arc::new(other?),
        };

        let checked = Self::check(cas, crls, key, clock)?;
        match skipped {
            Some(_) => Parts { omits_own_ca: true, ..checked.0.parts.clone() }.build(),
            None => Ok(checked),
        }
    }

    pub(crate) fn check(
        cas: Vec<CertificateDer<'static>>,
        crls: Vec<CertificateRevocationListDer<'static>>,
        key: Arc<CertifiedKey>,
        clock: Clock,
    ) -> Result<Self, CredentialsError> {
        let leaf = key.end_entity_cert()?;
        let identity = Identity::of_certificate(leaf)?;
        let Role::Peer(_) = identity.role else {
            return Err(IdentityError::NotPeer.into());
        };
        let node = Identity::peer_of(leaf, identity.cluster)?;

        let omits_own_ca = lacks_own_list(&cas, &crls);
        let own = OwnTrust::new(identity.cluster, cas, &crls)?;
        // Otherwise every peer would refuse it later.
        let chain = Chain::of(&key.cert).ok_or(IdentityError::Unreadable)?;
        own.verify(chain, Holder::Dialer(None), clock.now())
            .map_err(|error| CredentialsError::Untrusted(error.to_string()))?;

        let trust = PeerTrust::Own(own);
        Parts { cluster: identity.cluster, node, key, is_company: false, trust, omits_own_ca, clock }.build()
    }

    /// The credentials of `node` with a [company's certificate](crate::quic::company). They accept the peers that have
    /// `name` under `cas`, and no others.
    ///
    /// # Errors
    /// If such a peer would refuse the certificate as that of `node`. It needs the usages of both a
    /// client and a server.
    pub fn from_company(
        cluster: ClusterId,
        node: NodeId,
        certificate: CompanyCertificate,
        cas: CaBundle,
        name: PeerName,
    ) -> Result<Self, CompanyError> {
        let parts = Parts {
            cluster,
            node,
            key: Arc::new(certificate.certified_key().map_err(CredentialsError::Tls)?),
            is_company: true,
            trust: PeerTrust::Company(CompanyTrust { cas, name }, None),
            omits_own_ca: false,
            clock: Clock::system(),
        };
        parts.check_and_build()
    }

    /// Also accepts the peers that have `name` under `cas`, in place of any earlier company's. This is
    /// the first step of a move to a company's certificates, which all nodes must take before any takes
    /// the [second](Self::with_company_certificate).
    ///
    /// # Errors
    /// If `cas` has one of the cluster's own CAs, or refuses a company's certificate that these credentials present.
    pub fn with_company_trust(self, cas: CaBundle, name: PeerName) -> Result<Self, CompanyError> {
        let parts = &self.0.parts;
        let company = CompanyTrust { cas, name };
        let parts = Parts { trust: parts.trust.with_company(company.clone())?, ..parts.clone() };
        let credentials = parts.check_and_build()?;
        let Some(renew) = self.1 else {
            return Ok(credentials);
        };
        // A certificate that is issued anew from the secret must not end the trust in the company.
        Ok(credentials.renewed_by(Arc::new(move || {
            let CompanyTrust { cas, name } = company.clone();
            renew()?.with_company_trust(cas, name).ok()
        })))
    }

    /// Presents the company's certificate, and still accepts the same peers. This is the second step of a move, and
    /// [`from_company`](Self::from_company) is the last.
    ///
    /// # Errors
    /// As [`from_company`](Self::from_company), and without [trust in the company](Self::with_company_trust).
    pub fn with_company_certificate(self, certificate: CompanyCertificate) -> Result<Self, CompanyError> {
        let parts = Parts {
            key: Arc::new(certificate.certified_key().map_err(CredentialsError::Tls)?),
            is_company: true,
            ..self.0.parts.clone()
        };
        parts.check_and_build()
    }

    /// Presents a certificate that no constructor would take, as a stranger's program can.
    #[cfg(test)]
    pub(crate) fn presenting(&self, certificate: &CompanyCertificate) -> Self {
        let parts = Parts { key: Arc::new(certificate.certified_key().expect("a pair")), ..self.0.parts.clone() };
        parts.build().expect("built")
    }

    pub(super) fn renewed_by(self, renew: Arc<Renew>) -> Self {
        Self(self.0, Some(renew))
    }

    /// Whether these are from a secret, and trust no company's CAs.
    pub(crate) fn trusts_only_secret(&self) -> bool {
        self.1.is_some() && self.0.parts.trust.company().is_none()
    }

    /// New credentials, if these are from a secret and their dates do not fit the clock.
    pub(crate) fn renewed(&self) -> Option<Self> {
        self.1.as_ref()?()
    }

    /// The cluster that these credentials are for.
    pub fn cluster(&self) -> ClusterId {
        self.0.parts.cluster
    }

    /// The node that these credentials are for.
    pub fn node(&self) -> NodeId {
        self.0.parts.node
    }

    /// Whether a CA or a revocation list of the files is not in force.
    pub(crate) fn is_partial(&self) -> bool {
        let parts = &self.0.parts;
        parts.omits_own_ca || parts.trust.company().is_some_and(|company| company.cas.skipped().is_some())
    }

    /// The name of peers, if a company's CAs are trusted.
    pub(crate) fn peer_name(&self) -> Option<&PeerName> {
        self.0.parts.trust.company().map(|company| &company.name)
    }

    /// Repeats the handshake's checks for an established connection to `node`, the dates only if `strict`:
    /// an expired certificate opens no new connection but closes none.
    pub(crate) fn reverify(
        &self,
        chain: &[CertificateDer<'_>],
        node: NodeId,
        dialled: bool,
        strict: bool,
    ) -> Result<(), TrustError> {
        let Some(chain) = Chain::of(chain) else {
            return Err(TrustError::Untrusted("no certificate".to_owned()));
        };

        let holder = match dialled {
            true => Holder::Acceptor(node),
            false => Holder::Dialer(Some(node)),
        };
        let now = self.clock().now();
        let verify = |at| self.0.parts.trust.verify(chain, holder, at);
        verify_without_dates(chain.leaf, now, verify)?;
        if strict { verify(now).map_err(|error| TrustError::Untrusted(error.to_string())) } else { Ok(()) }
    }

    /// What the lists of the cluster's own CAs name.
    pub(crate) fn own_revocations(&self) -> Revocations {
        self.0.parts.trust.own_revocations()
    }

    /// The chain that this node presents.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.parts.key.cert
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.0.parts.clock
    }

    /// When this node's certificate (`peer`) and each CA of the bundle (`peer-ca`, then `peer-ca-2` and
    /// so on) expire.
    pub(crate) fn ends(&self) -> &[End] {
        &self.0.ends
    }

    /// When each revocation list was issued: `peer-ca`, then `peer-ca-2` and so on.
    pub(crate) fn lists(&self) -> &[(String, UnixTime)] {
        &self.0.lists
    }

    pub(crate) fn server(&self) -> Arc<QuicServerConfig> {
        Arc::clone(&self.0.server)
    }

    pub(crate) fn client(&self) -> Arc<QuicClientConfig> {
        Arc::clone(&self.0.client)
    }
}

impl fmt::Debug for Credentials {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Credentials")
            .field("cluster", &self.0.parts.cluster)
            .field("node", &self.0.parts.node)
            .finish_non_exhaustive()
    }
}

/// Everything of one kind in a PEM text; at least one.
fn read_all<T: PemObject>((text, from): (&[u8], &str), what: &'static str) -> Result<Vec<T>, CredentialsError> {
    pem_objects(text).map_err(|why| pem_error(what, from, why.to_string()))
}

fn pem_error(what: &'static str, from: &str, why: String) -> CredentialsError {
    let from = from.to_owned();
    CredentialsError::Pem { what, from, why }
}
