//! A node's certificate and key, and the CAs and revocation lists that it trusts.

use std::fmt;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::SystemTime;

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::RootCertStore;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::CertifiedKey;
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{
    CertificateDer, CertificateRevocationListDer, PrivateKeyDer, ServerName, UnixTime,
};

use super::credentials_error::CredentialsError;
use super::expiry::{ends, lists};
use crate::quic::identity::{Identity, IdentityError, Role, peer_dns_name};
use crate::quic::tls::{
    Clock, PeerVerifier, TrustError, acceptor_verifier, client_config, dialer_verifier,
    pem_objects, provider, server_config, verify_without_dates,
};
use crate::types::{ClusterId, NodeId};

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
    cluster: ClusterId,
    node: NodeId,
    server: Arc<QuicServerConfig>,
    client: Arc<QuicClientConfig>,
    dialers: Arc<PeerVerifier>,
    acceptors: Arc<WebPkiServerVerifier>,
    clock: Clock,
    /// Name and expiry of this node's certificate and each CA.
    ends: Vec<(String, UnixTime)>,
    /// Name and issue time of each revocation list.
    lists: Vec<(String, UnixTime)>,
}

impl Credentials {
    /// Reads and checks a node's credentials.
    ///
    /// # Errors
    /// If a file is unreadable or not PEM, if others can read the key, if key and certificate do not
    /// match, or if the certificate is not a peer's or its own CA refuses it.
    pub fn load(files: &CredentialFiles) -> Result<Self, CredentialsError> {
        check_key_file(&files.key)?;
        let read = |path: &PathBuf| match std::fs::read(path) {
            Ok(text) => Ok((text, path.display().to_string())),
            Err(source) => Err(CredentialsError::Read {
                path: path.clone(),
                source,
            }),
        };
        let (ca, cert) = (read(&files.ca)?, read(&files.cert)?);
        let (key, crl) = (read(&files.key)?, read(&files.crl)?);
        let texts = [&ca, &cert, &key, &crl].map(|(text, name)| (&text[..], &name[..]));
        Self::build(texts, Clock::system())
    }

    /// Checks credentials given as PEM text: CA bundle, certificate, key, revocation lists.
    ///
    /// # Errors
    /// As [`Credentials::load`], without the files.
    pub fn from_pem(
        ca: &[u8],
        cert: &[u8],
        key: &[u8],
        crl: &[u8],
    ) -> Result<Self, CredentialsError> {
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
        let texts = [
            (ca, "CA bundle"),
            (cert, "certificate"),
            (key, "private key"),
            (crl, "revocation lists"),
        ];
        Self::build(texts, Clock(clock))
    }

    /// `texts` have the name of each.
    fn build(texts: [(&[u8], &str); 4], clock: Clock) -> Result<Self, CredentialsError> {
        let [ca, cert, (key, key_name), crl] = texts;
        let cas = read_all(ca, "CA certificate")?;
        let chain = read_all(cert, "certificate")?;
        let crls = read_all(crl, "revocation list")?;
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|error| pem_error("private key", key_name, error.to_string()))?;
        let key = match CertifiedKey::from_der(chain, key, &provider()) {
            Err(rustls::Error::InconsistentKeys(_)) => return Err(CredentialsError::KeyMismatch),
            other => Arc::new(other?),
        };
        Self::check(cas, crls, key, clock)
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
        let ends = ends(("peer", Some(leaf)), ("peer-ca", &cas));
        let lists = lists("peer-ca", &crls);
        let mut roots = RootCertStore::empty();
        for ca in cas {
            roots
                .add(ca)
                .map_err(|error| CredentialsError::Trust(error.to_string()))?;
        }
        let roots = Arc::new(roots);
        let dialers = dialer_verifier(identity.cluster, Arc::clone(&roots), &crls)?;
        let acceptors = acceptor_verifier(roots, &crls)?;
        // Otherwise every peer would refuse it later.
        let intermediates = key.cert.get(1..).unwrap_or_default();
        dialers
            .verify_client_cert(leaf, intermediates, clock.now())
            .map_err(|error| CredentialsError::Untrusted(error.to_string()))?;
        let inner = Inner {
            cluster: identity.cluster,
            node,
            server: server_config(Arc::clone(&key), clock.clone(), Arc::clone(&dialers))?,
            client: client_config(Arc::clone(&key), clock.clone(), Arc::clone(&acceptors))?,
            dialers,
            acceptors,
            clock,
            ends,
            lists,
        };
        Ok(Self(Arc::new(inner), None))
    }

    pub(super) fn renewed_by(self, renew: Arc<Renew>) -> Self {
        Self(self.0, Some(renew))
    }

    /// New credentials, if these are from a secret and their dates do not fit the clock.
    pub(super) fn renewed(&self) -> Option<Self> {
        self.1.as_ref()?()
    }

    /// The cluster that the certificate names.
    pub fn cluster(&self) -> ClusterId {
        self.0.cluster
    }

    /// The node that the certificate names.
    pub fn node(&self) -> NodeId {
        self.0.node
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
        let [leaf, intermediates @ ..] = chain else {
            return Err(TrustError::Untrusted("no certificate".to_owned()));
        };
        let (inner, now) = (&self.0, self.0.clock.now());
        let verify = |at: UnixTime| {
            if !dialled {
                let checked = inner.dialers.verify_client_cert(leaf, intermediates, at);
                return checked.map(drop);
            }
            let name = ServerName::try_from(peer_dns_name(inner.cluster, node))
                .map_err(|error| rustls::Error::General(error.to_string()))?;
            let acceptors = &inner.acceptors;
            let checked = acceptors.verify_server_cert(leaf, intermediates, &name, &[], at);
            checked.map(drop)
        };
        verify_without_dates(leaf, now, verify)?;
        if strict {
            verify(now).map_err(|error| TrustError::Untrusted(error.to_string()))
        } else {
            Ok(())
        }
    }

    pub(crate) fn clock(&self) -> &Clock {
        &self.0.clock
    }

    /// When this node's certificate (`peer`) and each CA of the bundle (`peer-ca`, then `peer-ca-2` and
    /// so on) expire.
    pub(crate) fn ends(&self) -> &[(String, UnixTime)] {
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
            .field("cluster", &self.0.cluster)
            .field("node", &self.0.node)
            .finish_non_exhaustive()
    }
}

/// Everything of one kind in a PEM text; at least one.
fn read_all<T: PemObject>(
    (text, from): (&[u8], &str),
    what: &'static str,
) -> Result<Vec<T>, CredentialsError> {
    pem_objects(text).map_err(|why| pem_error(what, from, why.to_string()))
}

fn pem_error(what: &'static str, from: &str, why: String) -> CredentialsError {
    let from = from.to_owned();
    CredentialsError::Pem { what, from, why }
}

/// Checks the file of a private key, of a peer or a client.
///
/// # Errors
/// If the file cannot be examined, if group or others have access, or if another user than this
/// process's or root owns it. Root may use any owner's.
pub fn check_key_file(path: &Path) -> Result<(), CredentialsError> {
    let path = path.to_owned();
    let metadata = match std::fs::metadata(&path) {
        Ok(metadata) => metadata,
        Err(source) => return Err(CredentialsError::Read { path, source }),
    };
    let mode = metadata.mode() & 0o7777;
    if mode & 0o077 != 0 {
        return Err(CredentialsError::Mode { path, mode });
    }
    let (owner, me) = (metadata.uid(), rustix::process::geteuid().as_raw());
    if may_use(owner, me) {
        Ok(())
    } else {
        Err(CredentialsError::Owner { path, owner, me })
    }
}

/// Root checks the files of services that run as other users.
const fn may_use(owner: u32, user: u32) -> bool {
    owner == user || owner == 0 || user == 0
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_for_their_owner_and_root() {
        for (owner, user, fine) in [(7, 7, true), (0, 7, true), (7, 0, true), (7, 8, false)] {
            assert_eq!(may_use(owner, user), fine, "{user} uses a key of {owner}");
        }
    }
}
