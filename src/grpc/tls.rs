//! TLS of the client edge: TLS 1.3 on both ends, clients verified against the client CA.
//!
//! Set up here rather than through tonic, whose own TLS installs a process-wide crypto provider.

mod company;
#[cfg(feature = "server")]
mod partial_reload;
mod reloading;

use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::danger::ServerCertVerifier;
use rustls::client::{WebPkiServerVerifier, verify_server_cert_signed_by_trust_anchor};
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{ParsedCertificate, WebPkiClientVerifier};
use rustls::{CertificateError, ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer, UnixTime};

use crate::pki::certs::credentials_error::CredentialsError;
use crate::pki::certs::expiry::{self, End};
use crate::pki::certs::is_ca_from_secret;
use crate::pki::certs::key_file::KeyAccess;
use crate::pki::certs::revocations::Revocations;
use crate::pki::company::verifier::{ServerRule, Usage, verify_servers};
use crate::pki::company::{CaBundle, CompanyError, lacks_own_list, skipped_own_cas};
use crate::pki::identity::{Identity, Role};
use crate::pki::tls::{Clock, base_provider, pem_objects, roots_of};
use crate::types::{ClusterId, NodeId};
use company::Company;
pub use company::ExpectedServer;
#[cfg(feature = "grpc")]
pub(super) use company::{ClientTrust, SHOWN};
use reloading::Reloading;

/// What a reload of the client edge's certificates did to the connections.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct EdgeReload {
    /// Connections that stay open.
    pub kept: usize,
    /// Connections closed because the client's certificate is now revoked, or leads to no CA of the
    /// new bundle.
    pub closed: usize,
}

/// HTTP/2, the only protocol of gRPC.
const ALPN: &[u8] = b"h2";
/// The names of a node's certificate and of its bundles in logs and metrics.
pub(super) const OWN: &str = "edge";
const OWN_CA: &str = "client-ca";
const COMPANY_CA: &str = "client-company-ca";
/// The file in which `certs` keeps the revocation lists of the client CAs.
const OWN_LIST: &str = "client-ca.crl";

/// Why certificates or keys cannot be used. Each text names the file and what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum EdgeTlsError {
    /// A file cannot be read.
    #[error(
        "cannot read {path}: {source}; make certificates with `certs init`, \
         or with `certs client` or `certs add` from a secret"
    )]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// Why it cannot be read.
        source: io::Error,
    },
    /// A file does not hold what it should.
    #[error("{path} holds no valid {what} in PEM form: {why}")]
    Content {
        /// The path of the file.
        path: PathBuf,
        /// What was looked for.
        what: &'static str,
        /// Why it could not be parsed.
        why: String,
    },
    /// A key that others can read.
    #[error(
        "{path} can be read by others (mode {mode:04o}); \
         run `chmod 600 {path}` and replace the key, since others may have read it \
         (mode 0440 is accepted with [node] group_readable_keys or --group-readable-keys)"
    )]
    KeyMode {
        /// The path of the file.
        path: PathBuf,
        /// The permission bits of the file.
        mode: u32,
    },
    /// Certificate, key and CA do not go together.
    #[error("the certificate, key and CA of the client edge do not match: {0}")]
    Mismatch(String),
}

/// One end's certificate, its key and the CA that the other end must come from.
///
/// Used by servers (the CA signs clients) and by clients (the CA signs the edge's certificates):
/// it is the same client CA. For another CA, see [`from_company`](Self::from_company).
#[derive(Clone, Debug)]
pub struct EdgeIdentity {
    chain: Vec<CertificateDer<'static>>,
    key: Arc<PrivateKeyDer<'static>>,
    ca: Vec<CertificateDer<'static>>,
    crls: Vec<CertificateRevocationListDer<'static>>,
    company: Company,
    /// Whether a part of the files was skipped, or is held back by a partial reload.
    omits_files: bool,
    reloading: Option<Reloading>,
}

/// How a client secures a connection.
#[derive(Clone)]
pub(super) struct ClientTls {
    pub(super) config: Arc<ClientConfig>,
    /// The same with the previous certificate, while the new one may not be valid yet.
    pub(super) fallback: Option<Arc<ClientConfig>>,
    /// The cluster whose edge the server's certificate must name. None if `config` checks the name.
    pub(super) cluster: Option<ClusterId>,
    reloading: Option<Reloading>,
}

/// Where the PEM files of an [`EdgeIdentity`] are.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct EdgeFiles {
    /// The client CA's certificates.
    pub ca: PathBuf,
    /// The own certificate, its chain after it.
    pub cert: PathBuf,
    /// The own private key; readable by its owner only.
    pub key: PathBuf,
    /// Revocation lists, one for each certificate of `ca`. None means `client-ca.crl` beside `ca`, or else the file
    /// that has the name of `ca` with the extension `crl`. Only CAs from a secret need no list, since they revoke
    /// nothing.
    pub crl: Option<PathBuf>,
}

impl EdgeFiles {
    /// Where the revocation lists are looked for, in this order.
    pub(crate) fn list_places(&self) -> Vec<PathBuf> {
        match &self.crl {
            Some(named) => vec![named.clone()],
            None => vec![self.ca.with_file_name(OWN_LIST), self.ca.with_extension("crl")],
        }
    }

    /// The file with the revocation lists, if one is named or lies beside the CAs.
    pub(crate) fn list(&self) -> Option<PathBuf> {
        self.crl.clone().or_else(|| self.list_places().into_iter().find(|path| path.exists()))
    }

    /// Reads the revocation lists for the CAs in `ca`.
    fn read_list(&self, ca: &Pem) -> Result<Option<Pem>, EdgeTlsError> {
        if self.crl.is_none() && parse_all(ca, "certificate")?.iter().all(is_ca_from_secret) {
            return Ok(None);
        }

        let missing = || {
            let why = "without this revocation list a revoked certificate would be accepted: copy the one that `certs` \
                       has written to this place, or name it with the key `crl` (a command also takes --crl)";
            let source = io::Error::new(io::ErrorKind::NotFound, why);
            EdgeTlsError::Read { path: self.ca.with_file_name(OWN_LIST), source }
        };
        read(&self.list().ok_or_else(missing)?).map(Some)
    }
}

impl EdgeIdentity {
    /// Creates an identity from certificates in memory.
    pub fn new(
        chain: Vec<CertificateDer<'static>>,
        key: PrivateKeyDer<'static>,
        ca: Vec<CertificateDer<'static>>,
        crls: Vec<CertificateRevocationListDer<'static>>,
    ) -> Self {
        let key = Arc::new(key);
        Self { chain, key, ca, crls, company: Company::default(), omits_files: false, reloading: None }
    }

    /// Creates an identity from PEM texts in memory.
    ///
    /// # Errors
    /// If one does not hold what it should; the error then names it in place of a file.
    pub fn from_pem(ca: &str, cert: &str, key: &str, crl: &str) -> Result<Self, EdgeTlsError> {
        let text = |name, text: &str| (PathBuf::from(name), text.as_bytes().to_owned());
        Self::parse(text("CA", ca), text("certificate", cert), text("key", key), Some(text("revocation list", crl)))
    }

    /// Reads the files.
    ///
    /// # Errors
    /// If one is missing, unreadable or not PEM, or if others than its owner can read the key.
    pub fn load(files: &EdgeFiles) -> Result<Self, EdgeTlsError> {
        Self::load_with(files, KeyAccess::Owner)
    }

    /// As [`load`](Self::load), with another rule for who may read the key.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn load_with(files: &EdgeFiles, access: KeyAccess) -> Result<Self, EdgeTlsError> {
        check_key(&files.key, access)?;
        let ca = read(&files.ca)?;
        let crl = files.read_list(&ca)?;
        Self::parse(ca, read(&files.cert)?, read(&files.key)?, crl)
    }

    /// Parses PEM texts, each with its place for errors.
    fn parse(ca: Pem, cert: Pem, key: Pem, crl: Option<Pem>) -> Result<Self, EdgeTlsError> {
        let skipped = skipped_own_cas(&ca.0.to_string_lossy(), &ca.1);
        if let Some(warning) = &skipped {
            tracing::warn!("{warning}");
        }

        let key =
            PrivateKeyDer::from_pem_slice(&key.1).map_err(|why| content(&key.0, "private key", why.to_string()))?;
        let chain = parse_all(&cert, "certificate")?;
        let ca = parse_all(&ca, "certificate")?;
        let crls = crl.map_or(Ok(Vec::new()), |crl| parse_all(&crl, "revocation list"))?;
        Ok(Self { omits_files: skipped.is_some(), ..Self::new(chain, key, ca, crls) })
    }

    /// Whether a CA, a revocation list or the certificate of the files is not in force.
    pub(super) fn is_partial(&self) -> bool {
        self.omits_files
            || lacks_own_list(&self.ca, &self.crls)
            || self.company.cas.as_ref().is_some_and(|cas| cas.skipped().is_some())
    }

    /// All that counts as revoked for an edge with this identity.
    pub(super) fn revocations(&self) -> Revocations {
        let of_company = self.company.cas.as_ref().map_or(&[][..], CaBundle::crls);
        let mut all = Revocations::new(&self.crls, of_company);
        all.add(&self.company.also_revoked);
        all
    }

    /// This identity, which also refuses the clients that `more` names.
    pub(super) fn refusing(mut self, more: &Revocations) -> Self {
        Arc::make_mut(&mut self.company.also_revoked).add(more);
        self
    }

    /// When a node's certificate and its CAs expire.
    pub(super) fn ends(&self) -> Vec<End> {
        let mut ends = match &self.company.certificate {
            Some(certificate) => expiry::company_ends(OWN, certificate.chain()),
            None => expiry::ends(OWN, self.chain.get(..1).unwrap_or_default()),
        };
        ends.extend(expiry::ends(OWN_CA, &self.ca));
        ends.extend(self.company.cas.iter().filter_map(|cas| cas.end(COMPANY_CA, self.presented_chain())));
        ends
    }

    /// When each revocation list was issued.
    pub(super) fn lists(&self) -> Vec<(String, UnixTime)> {
        let mut lists = expiry::lists(OWN_CA, &self.crls);
        lists.extend(self.company.cas.iter().flat_map(|cas| cas.lists(COMPANY_CA)));
        lists
    }

    fn presented_chain(&self) -> &[CertificateDer<'static>] {
        match &self.company.certificate {
            Some(certificate) => certificate.chain(),
            None => &self.chain,
        }
    }

    /// The chain and key to present.
    fn presented(&self) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
        match &self.company.certificate {
            Some(certificate) => (certificate.chain().to_vec(), certificate.key()),
            None => (self.chain.clone(), self.key.clone_key()),
        }
    }

    /// Checks what clients would check of this server's certificate: that it is the edge's of this
    /// node and that the CA bundle, which clients have too, accepts it.
    pub(super) fn check_own(&self, cluster: ClusterId, node: NodeId) -> Result<(), EdgeTlsError> {
        if self.company.certificate.is_some() {
            return self.check_company_certificate().map_err(mismatch);
        }
        let [leaf, intermediates @ ..] = self.chain.as_slice() else {
            return Err(mismatch("there is no certificate"));
        };
        let edge = Identity { cluster, role: Role::Edge(node) };
        if Identity::of_certificate(leaf).map_err(mismatch)? != edge {
            return Err(mismatch(format!("the certificate is not that of node {node}'s edge in cluster {cluster}")));
        }
        let parsed = ParsedCertificate::try_from(leaf).map_err(mismatch)?;
        let algorithms = provider().signature_verification_algorithms.all;
        let roots = self.roots()?;
        let now = Clock::system().now();
        verify_server_cert_signed_by_trust_anchor(&parsed, &roots, intermediates, now, algorithms).map_err(mismatch)
    }

    fn roots(&self) -> Result<Arc<RootCertStore>, EdgeTlsError> {
        roots_of(&self.ca).map(Arc::new).map_err(mismatch)
    }

    fn own_client_verifier(&self) -> Result<Arc<dyn ClientCertVerifier>, EdgeTlsError> {
        WebPkiClientVerifier::builder_with_provider(self.roots()?, provider())
            .with_crls(self.crls.iter().cloned())
            .allow_unauthenticated()
            .build()
            .map_err(mismatch)
    }

    pub(super) fn server(&self, verifier: Arc<dyn ClientCertVerifier>) -> Result<Arc<ServerConfig>, EdgeTlsError> {
        let (chain, key) = self.presented();
        let mut config = ServerConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(mismatch)?
            .with_client_cert_verifier(verifier)
            .with_single_cert(chain, key)
            .map_err(mismatch)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        // A resumed session would skip the check of a certificate revoked since.
        config.send_tls13_tickets = 0;
        config.session_storage = Arc::new(rustls::server::NoServerSessionStorage {});
        Ok(Arc::new(config))
    }

    fn own_server_rule(&self) -> Result<Box<ServerRule>, EdgeTlsError> {
        let builder = WebPkiServerVerifier::builder_with_provider(self.roots()?, provider());
        let verifier = builder.with_crls(self.crls.iter().cloned()).build().map_err(mismatch)?;
        // webpki reads only the first list of a CA, and joined files may begin with a stale one.
        let revoked = Revocations::new(&self.crls, &[]);

        Ok(Box::new(move |chain, dialled, now| {
            verifier.verify_server_cert(chain.leaf, chain.intermediates, dialled, &[], now)?;
            if revoked.names(chain.leaf) { Err(CertificateError::Revoked.into()) } else { Ok(()) }
        }))
    }

    /// The cluster that a client's certificate from the cluster's own CA names.
    fn own_cluster(&self) -> Result<ClusterId, EdgeTlsError> {
        let leaf = self.chain.first().ok_or_else(|| mismatch("there is no client certificate"))?;
        match Identity::of_certificate(leaf).map_err(mismatch)? {
            Identity { cluster, role: Role::Client(..) } => Ok(cluster),
            other => Err(mismatch(format!("{other} is not a client certificate"))),
        }
    }

    /// A client that verifies the server and shows this certificate.
    pub(super) fn client(&self) -> Result<ClientTls, EdgeTlsError> {
        if let Some(certificate) = &self.company.certificate {
            certificate.check_usage(Usage::Client).map_err(|why| mismatch(CompanyError::Refused(why.to_owned())))?;
        }

        let builder = ClientConfig::builder_with_provider(provider())
            .with_protocol_versions(&[&rustls::version::TLS13])
            .map_err(mismatch)?;
        let builder = match self.company.cas.clone() {
            Some(cas) => self.verify_company_servers(cas, builder)?,
            None => verify_servers(builder, self.own_server_rule()?),
        };

        let (chain, key) = self.presented();
        let mut config = builder.with_client_auth_cert(chain, key).map_err(mismatch)?;
        config.alpn_protocols = vec![ALPN.to_vec()];
        config.resumption = rustls::client::Resumption::disabled();

        let cluster = self.company.cas.is_none().then(|| self.own_cluster());
        Ok(ClientTls {
            config: Arc::new(config),
            fallback: None,
            cluster: cluster.transpose()?,
            reloading: self.reloading.clone(),
        })
    }
}

/// Clients have certificates of the same CA as nodes: only one that names a server of this cluster is accepted.
pub(super) fn check_edge_of(cluster: ClusterId, leaf: &CertificateDer<'_>) -> Result<(), String> {
    match Identity::of_certificate(leaf).map_err(|error| error.to_string())? {
        Identity { cluster: theirs, role: Role::Edge(_) } if theirs == cluster => Ok(()),
        other => Err(format!("{other} does not name a server of cluster {cluster}")),
    }
}

fn provider() -> Arc<CryptoProvider> {
    Arc::new(base_provider())
}

fn mismatch(error: impl std::fmt::Display) -> EdgeTlsError {
    EdgeTlsError::Mismatch(error.to_string())
}

fn content(path: &Path, what: &'static str, why: String) -> EdgeTlsError {
    EdgeTlsError::Content { path: path.to_owned(), what, why }
}

/// A PEM text and where it is from.
type Pem = (PathBuf, Vec<u8>);

fn read(path: &Path) -> Result<Pem, EdgeTlsError> {
    let path = path.to_owned();
    match std::fs::read(&path) {
        Ok(pem) => Ok((path, pem)),
        Err(source) => Err(EdgeTlsError::Read { path, source }),
    }
}

fn parse_all<T: PemObject>((path, pem): &Pem, what: &'static str) -> Result<Vec<T>, EdgeTlsError> {
    pem_objects(pem).map_err(|why| content(path, what, why.to_string()))
}

/// The check of peers' keys, with this module's errors.
fn check_key(path: &Path, access: KeyAccess) -> Result<(), EdgeTlsError> {
    access.check(path).map_err(|error| match error {
        CredentialsError::Mode { path, mode } => EdgeTlsError::KeyMode { path, mode },
        CredentialsError::Read { path, source } => EdgeTlsError::Read { path, source },
        other => {
            EdgeTlsError::Read { path: path.to_owned(), source: io::Error::new(io::ErrorKind::PermissionDenied, other) }
        }
    })
}

#[cfg(test)]
mod tests {
    use rustls_pki_types::ServerName;

    use super::*;
    use crate::pki::certs::{InitOptions, LEAF_DAYS, Revoke, init, revoke};
    use crate::pki::company::verifier::Chain;

    #[test]
    fn a_client_refuses_a_node_that_any_list_of_its_ca_names() {
        let dir = tempfile::tempdir().expect("a directory");
        let hosts = vec!["localhost".to_owned()];
        let options = InitOptions { label: "test".into(), nodes: vec![1, 2], hosts, days: LEAF_DAYS };
        init(dir.path(), &options).expect("issued");
        let read = |name: &str| std::fs::read_to_string(dir.path().join(name)).expect(name);
        let stale = read("client-ca.crl");
        revoke(dir.path(), &Revoke::Node(1)).expect("revoked");

        let [ca, cert, key] = ["client-ca.pem", "clients/operator.pem", "clients/operator.key"].map(read);
        let client = EdgeIdentity::from_pem(&ca, &cert, &key, &(stale + &read("client-ca.crl"))).expect("an identity");
        let rule = client.own_server_rule().expect("a rule");
        let verdict = |file| {
            let leaf = CertificateDer::from_pem_slice(read(file).as_bytes()).expect("a certificate");
            let dialled = ServerName::try_from("localhost").expect("a name");
            rule(Chain { leaf: &leaf, intermediates: &[] }, &dialled, UnixTime::now())
        };
        assert_eq!(verdict("node-1/edge.pem"), Err(CertificateError::Revoked.into()));
        assert_eq!(verdict("node-2/edge.pem"), Ok(()));
    }
}
