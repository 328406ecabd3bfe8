//! Both CAs of a cluster, derived from one secret.

use std::fmt;
use std::path::Path;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::hkdf::{HKDF_SHA256, Salt};
use base64::Engine;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use rcgen::{CertificateParams, DistinguishedName, KeyPair};

use super::cluster_id::cluster_id;
use super::directory::{sync_dir, write_new};
use super::key_file::KeyAccess;
use super::{Authority, CA_LIFE, CertsError, ClusterCa, DAY};
use crate::pki::certs::credentials::Credentials;
use crate::pki::certs::credentials_error::CredentialsError;
use crate::pki::tls::since_epoch;
use crate::types::NodeId;

const KEY_LEN: usize = 32;
/// The start of an Ed25519 key in PKCS #8 (RFC 8410, section 7). Any 32 bytes after it are a valid key.
const ED25519_PKCS8: &[u8] = b"\x30\x2e\x02\x01\x00\x30\x05\x06\x03\x2b\x65\x70\x04\x22\x04\x20";

/// A node presents its certificate at once, also to peers whose clocks are behind.
const BACKDATE: Duration = DAY;
/// How long before their end a node renews its certificates. The warnings begin a day later.
const RENEW_AHEAD: Duration = DAY.saturating_mul(31);

type Key = [u8; KEY_LEN];

/// When a node has issued itself a certificate from a secret, by a clock that may have been wrong.
#[derive(Clone, Copy)]
pub(crate) struct IssueTime(Duration);

impl IssueTime {
    pub(crate) fn now() -> Self {
        Self(since_epoch())
    }

    /// Whether the certificate is not valid yet, or not for much longer. A smaller step of the clock is no reason for a
    /// new one: if it is the step that is wrong, the peers accept only the old certificate.
    pub(crate) fn needs_renewal(self) -> bool {
        let now = since_epoch();
        now + BACKDATE < self.0 || now + RENEW_AHEAD > self.0 + CA_LIFE
    }
}

/// Why a secret cannot be used. The text never contains the secret.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SecretError {
    /// The text is empty.
    #[error("the secret is empty; generate one with `certs secret`")]
    Empty,
    /// The secret at this position, counted from 1, was not generated or was copied wrongly.
    #[error("secret number {0} is incomplete or not from `certs secret`; passphrases are not accepted")]
    Malformed(usize),
    /// A secret was given in place of the name of its file.
    #[error("expected the name of a file, got a secret")]
    NotAPath,
    /// The file cannot be read.
    #[error("cannot read {}: {source}; `certs secret --out FILE` makes one", path.display())]
    Read {
        /// The file.
        path: std::path::PathBuf,
        /// The error.
        source: std::io::Error,
    },
    /// A name or node id is invalid, or a file cannot be written.
    #[error(transparent)]
    Certs(#[from] CertsError),
    /// Others have access to the file, or the certificates cannot be used.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}

/// The secret from which the nodes of a cluster derive their certificates, or several during a rotation: the
/// first issues, all are trusted.
///
/// Its holder can act as any node and any client, so clients get [certificates](ClusterCa::issue_client) instead.
/// It is parsed from secrets separated by commas or white space. Debug output omits it.
#[derive(Clone)]
pub struct Secret {
    issuing: Key,
    also_trusted: Vec<Key>,
}

impl Secret {
    /// The start of every secret's text, by which scanners can find a misplaced one.
    pub const PREFIX: &str = "crsecret1_";

    /// Generates a secret of 256 random bits.
    ///
    /// # Errors
    /// If the operating system's random numbers fail.
    pub fn generate() -> Result<Self, SecretError> {
        let mut issuing = [0; KEY_LEN];
        getrandom::fill(&mut issuing).map_err(|error| CertsError::Random(std::io::Error::other(error)))?;
        Ok(Self { issuing, also_trusted: Vec::new() })
    }

    /// Reads a file of secrets.
    ///
    /// # Errors
    /// If it is unreadable, holds anything else, or others than its owner have access.
    pub fn load(path: impl AsRef<Path>) -> Result<Self, SecretError> {
        Self::load_with(path, KeyAccess::Owner)
    }

    /// As [`load`](Self::load), with another rule for who may read the file.
    ///
    /// # Errors
    /// As [`load`](Self::load).
    pub fn load_with(path: impl AsRef<Path>, access: KeyAccess) -> Result<Self, SecretError> {
        let path = path.as_ref();
        if path.to_string_lossy().contains(Self::PREFIX) {
            return Err(SecretError::NotAPath);
        }
        let text =
            std::fs::read_to_string(path).map_err(|source| SecretError::Read { path: path.to_owned(), source })?;
        access.check(path)?;
        text.trim_start_matches('\u{feff}').parse()
    }

    /// Writes a new file with mode 0600.
    ///
    /// # Errors
    /// If the file exists or cannot be written.
    pub fn save(&self, path: impl AsRef<Path>) -> Result<(), SecretError> {
        let path = path.as_ref();
        write_new(path, &(self.expose() + "\n"), true).map_err(|error| CertsError::write(path, error))?;
        Ok(sync_dir(&path.with_file_name("."))?)
    }

    /// The secret as text, one line for each.
    pub fn expose(&self) -> String {
        let keys = std::iter::once(&self.issuing).chain(&self.also_trusted);
        keys.map(encode).collect::<Vec<_>>().join("\n")
    }

    /// The key that binds sessions to their callers. It comes from the first secret.
    #[cfg(feature = "grpc")]
    pub(crate) fn session_key(&self) -> aws_lc_rs::hkdf::Prk {
        Salt::new(HKDF_SHA256, b"conveyor-raft sessions 1").extract(&self.issuing)
    }

    /// The first secret's CA, with the certificates and revocation lists of the others after its own.
    fn authority(&self, cluster: &str, purpose: &str) -> Result<Authority, CertsError> {
        let mut first = derive(&self.issuing, cluster, purpose)?;
        for key in &self.also_trusted {
            let other = derive(key, cluster, purpose)?;
            first.pair.cert += &other.pair.cert;
            first.crl += &other.crl;
        }
        Ok(first)
    }
}

impl FromStr for Secret {
    type Err = SecretError;

    fn from_str(text: &str) -> Result<Self, SecretError> {
        let words = text.split(',').flat_map(str::split_whitespace).zip(1..);
        let mut keys = words.map(|(word, nth)| decode(word).ok_or(SecretError::Malformed(nth)));
        Ok(Self { issuing: keys.next().ok_or(SecretError::Empty)??, also_trusted: keys.collect::<Result<_, _>>()? })
    }
}

impl fmt::Debug for Secret {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Secret").finish_non_exhaustive()
    }
}

/// The checksum keeps out passphrases, which could be guessed offline from any certificate.
fn encode(key: &Key) -> String {
    let checked = [&key[..], &crc32fast::hash(key).to_le_bytes()].concat();
    format!("{}{}", Secret::PREFIX, URL_SAFE_NO_PAD.encode(checked))
}

fn decode(word: &str) -> Option<Key> {
    let bytes = URL_SAFE_NO_PAD.decode(word.strip_prefix(Secret::PREFIX)?);
    let key = *bytes.ok()?.first_chunk()?;
    (encode(&key) == word).then_some(key)
}

/// Every node derives the same certificate, byte for byte: Ed25519 signs deterministically, and rcgen's default
/// dates and serial number depend on no clock.
fn derive(secret: &Key, cluster: &str, purpose: &str) -> Result<Authority, CertsError> {
    let extracted = Salt::new(HKDF_SHA256, b"conveyor-raft secret 1").extract(secret);
    let expand = |part: &str| {
        let info = format!("{cluster}/{purpose}/{part}");
        let mut bytes = [0; KEY_LEN];
        extracted
            .expand(&[info.as_bytes()], HKDF_SHA256)
            .and_then(|material| material.fill(&mut bytes))
            .map(|()| bytes)
            .map_err(|_| rcgen::Error::RingUnspecified)
    };

    let key = KeyPair::try_from([ED25519_PKCS8, &expand("key")?].concat())?;
    // A revocation list is matched to its CA by name, so the CAs of two secrets need different names.
    let [a, b, c, d, ..] = expand("name")?;
    let name = format!("{cluster} {purpose} CA {:08x}", u32::from_be_bytes([a, b, c, d]));
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    Ok(Authority { backdate: BACKDATE, ..Authority::self_signed(&name, params, key)? })
}

/// Whether this client CA is derived from a secret, by its name and by rcgen's default end. Any other CA of `certs`
/// ends after ten years.
#[cfg(feature = "client")]
pub(crate) fn is_ca_from_secret(ca: &rustls_pki_types::CertificateDer<'_>) -> bool {
    x509_parser::parse_x509_certificate(ca).is_ok_and(|(_, ca)| {
        ca.validity().not_after.timestamp() == CertificateParams::default().not_after.unix_timestamp()
            && ca.subject().to_string().contains(" client CA ")
    })
}

impl ClusterCa {
    /// Derives the CAs of the cluster named `cluster`. Its id depends on the name alone, so it outlasts the secret.
    /// With several secrets, CA certificates and revocation lists are bundles.
    ///
    /// Certificates last ten years unless [`days`](Self::days) is set: a node's key is no more exposed than the
    /// secret beside it.
    ///
    /// # Errors
    /// If `cluster` is not a valid name.
    pub fn from_secret(secret: &Secret, cluster: &str) -> Result<Self, CertsError> {
        Ok(Self {
            cluster: cluster_id(cluster)?,
            label: cluster.to_owned(),
            peer: secret.authority(cluster, "peer")?,
            client: secret.authority(cluster, "client")?,
            life: CA_LIFE,
        })
    }
}

impl Credentials {
    /// Issues the credentials of `node` in the cluster named `cluster`, with a new random key.
    ///
    /// The credentials keep the secret, so a running node can issue them again if its clock was wrong at this call.
    ///
    /// ```
    /// use conveyor_raft::quic::{Credentials, Secret};
    ///
    /// let secret = Secret::generate()?;
    /// let credentials = Credentials::from_secret(&secret, "shop", 2)?;
    /// assert_eq!(credentials.node(), 2);
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    ///
    /// # Errors
    /// If `node` is 0, or `cluster` is not 1 to 63 lower-case letters, digits and hyphens.
    pub fn from_secret(secret: &Secret, cluster: &str, node: NodeId) -> Result<Self, SecretError> {
        super::check_ids(&[node])?;
        let issued = IssueTime::now();
        let ca = ClusterCa::from_secret(secret, cluster)?;
        let credentials = ca.credentials(&ca.issue_peer(node)?)?;
        let secret = secret.clone();
        let cluster = cluster.to_owned();
        let issue = move || Self::from_secret(&secret, &cluster, node).ok();
        let renew = move || issued.needs_renewal().then(&issue)?;
        Ok(credentials.renewed_by(Arc::new(renew)))
    }
}
