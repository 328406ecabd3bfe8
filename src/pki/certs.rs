//! Issues a cluster's certificates: two private CAs, a peer and an edge certificate for each node,
//! and certificates for clients.
//!
//! `peer-ca` signs the certificates between nodes, `client-ca` those between clients and nodes. They are
//! independent, so a client's certificate is refused on the peer port.

pub(super) mod cluster_id;
pub(crate) mod credentials;
pub(crate) mod credentials_error;
mod directory;
pub(crate) mod expiry;
mod files;
mod inspect;
pub(crate) mod key_file;
mod peer_trust;
pub(crate) mod revocations;
mod revoke;
mod rotate;
mod secret;

use std::fmt;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
    SanType, SerialNumber, date_time_ymd,
};

#[doc(hidden)]
pub use files::{CertsReport, InitOptions, add_client, add_nodes, init, renew};
#[doc(hidden)]
pub use inspect::{CertificateInfo, show};
use revoke::first_crl;
#[doc(hidden)]
pub use revoke::{Revoke, RevokeReport, revoke};
#[doc(hidden)]
pub use rotate::{Rotation, RotationStep, rotate, rotation};
#[cfg(feature = "server")]
pub(crate) use secret::IssueTime;
#[cfg(feature = "client")]
pub(crate) use secret::is_ca_from_secret;
pub use secret::{Secret, SecretError};

use super::identity::{ClientRole, Identity, Role, is_name, peer_dns_name};
use super::tls::since_epoch;
use crate::types::{ClusterId, NodeId};
use credentials::Credentials;
use credentials_error::CredentialsError;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// The validity of a CA.
const CA_LIFE: Duration = DAY.saturating_mul(3650);
/// The default validity of a node's or client's certificate, in days.
pub const LEAF_DAYS: u32 = 365;
const LEAF_LIFE: Duration = DAY.saturating_mul(LEAF_DAYS);
/// Certificates are backdated, since clocks differ.
const BACKDATE: Duration = Duration::from_secs(5 * 60);

/// Why certificates could not be issued. The text says what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CertsError {
    /// A label or client name is not 1 to 63 lower-case letters, digits and hyphens.
    #[error("`{0}` is not a valid name: use 1 to 63 lower-case letters, digits and hyphens")]
    Name(String),
    /// No node, node 0, or a duplicate.
    #[error("node ids must be at least 1 and given once each; got {0:?}")]
    Nodes(Vec<NodeId>),
    /// A host is neither an IP address nor a DNS name.
    #[error("`{0}` is neither an IP address nor a DNS name")]
    Host(String),
    /// A file exists already.
    #[error("{} exists; nothing was written. Choose another directory", .0.display())]
    Exists(PathBuf),
    /// A file that `init` wrote cannot be read.
    #[error(
        "cannot read {}: {source}; name the directory that `certs init` made, with the keys of both CAs",
        path.display()
    )]
    Read {
        /// The path of the file.
        path: PathBuf,
        /// Why it cannot be read.
        source: std::io::Error,
    },
    /// A file could not be written.
    #[error("cannot write {}: {source}", path.display())]
    Write {
        /// The path of the file.
        path: PathBuf,
        /// Why it cannot be written.
        source: std::io::Error,
    },
    /// A file has unexpected content.
    #[error("{} is not what `certs init` made; put the right file there", .0.display())]
    Content(PathBuf),
    /// A validity of no days, or longer than a CA's.
    #[error("a certificate is valid for 1 to 3650 days, not {0}")]
    Days(u32),
    /// The directory has no certificate for that name.
    #[error("the directory has no certificate of {0}; `certs show` lists all, and --serial takes any")]
    NoCertificate(String),
    /// Not a serial number.
    #[error("`{0}` is not a serial number: give up to 20 bytes in hexadecimal, as `certs show` prints them")]
    Serial(String),
    /// A CA's certificate cannot be revoked.
    #[error("{0} is a CA, which cannot be revoked; replace it with `certs rotate`")]
    RevokeCa(String),
    /// Another step comes first.
    #[error("run `certs rotate {0}` first")]
    Turn(&'static str),
    /// Certificates of the old CAs remain.
    #[error(
        "still signed by the old CA: {}. Reissue them with `certs rotate issue`, or delete unused ones",
        list(.0)
    )]
    Lagging(Vec<PathBuf>),
    /// The operating system's random numbers failed.
    #[error("cannot get random numbers: {0}")]
    Random(std::io::Error),
    /// The certificate library failed.
    #[error("cannot make a certificate: {0}")]
    Make(#[from] rcgen::Error),
}

impl CertsError {
    fn write(path: &Path, source: std::io::Error) -> Self {
        let path = path.to_owned();
        Self::Write { path, source }
    }
}

fn list(files: &[PathBuf]) -> String {
    let names: Vec<_> = files.iter().map(|file| file.display().to_string()).collect();
    names.join(", ")
}

/// A certificate and its private key in PEM form. Debug output omits the key.
#[derive(Clone)]
pub struct PemPair {
    /// The certificate.
    pub cert: String,
    /// The private key.
    pub key: String,
}

impl PemPair {
    /// Returns the issuer that signs with this CA's key.
    fn issuer(&self) -> Result<Issuer<'static, KeyPair>, CertsError> {
        let key = KeyPair::from_pem(&self.key)?;
        Ok(Issuer::from_ca_cert_pem(&self.cert, key)?)
    }
}

impl fmt::Debug for PemPair {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("PemPair").field("cert", &self.cert).finish_non_exhaustive()
    }
}

/// The certificates of a node.
#[derive(Clone, Debug)]
pub struct NodeCerts {
    /// The node.
    pub node: NodeId,
    /// Presented to other nodes.
    pub peer: PemPair,
    /// Presented to clients.
    pub edge: PemPair,
}

/// One CA: its certificate, its key and its revocation list.
struct Authority {
    pair: PemPair,
    crl: String,
    issuer: Issuer<'static, KeyPair>,
    /// How long before their issue its certificates are valid.
    backdate: Duration,
}

/// Both CAs of a cluster, with their keys.
pub struct ClusterCa {
    cluster: ClusterId,
    label: String,
    peer: Authority,
    client: Authority,
    /// The validity of issued certificates.
    life: Duration,
}

impl fmt::Debug for ClusterCa {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ClusterCa").field("cluster", &self.cluster).field("label", &self.label).finish_non_exhaustive()
    }
}

impl ClusterCa {
    /// Generates a cluster id and two CAs. `label` appears in the CAs' names.
    ///
    /// # Errors
    /// If the label is not a valid name, or random numbers fail.
    pub fn generate(label: &str) -> Result<Self, CertsError> {
        if !is_name(label) {
            return Err(CertsError::Name(label.to_owned()));
        }
        let cluster = ClusterId::random().map_err(CertsError::Random)?;
        Ok(Self {
            cluster,
            label: label.to_owned(),
            peer: Authority::generate(&format!("{label} peer CA"))?,
            client: Authority::generate(&format!("{label} client CA"))?,
            life: LEAF_LIFE,
        })
    }

    /// The cluster's id.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The name given to [`ClusterCa::generate`].
    pub fn label(&self) -> &str {
        &self.label
    }

    /// The CA of the peers and its key.
    pub fn peer_ca(&self) -> &PemPair {
        &self.peer.pair
    }

    /// The peer CA's revocation list, PEM.
    pub fn peer_crl(&self) -> &str {
        &self.peer.crl
    }

    /// The CA of clients and edges and its key.
    pub fn client_ca(&self) -> &PemPair {
        &self.client.pair
    }

    /// The client CA's revocation list, PEM.
    pub fn client_crl(&self) -> &str {
        &self.client.crl
    }

    /// Sets the validity of later certificates in days.
    ///
    /// # Errors
    /// If it is 0 or longer than a CA's.
    pub fn days(mut self, days: u32) -> Result<Self, CertsError> {
        self.life = DAY.saturating_mul(days);
        if (DAY..=CA_LIFE).contains(&self.life) { Ok(self) } else { Err(CertsError::Days(days)) }
    }

    /// Issues both certificates of a node. `hosts` are the DNS names and IP addresses by which clients reach
    /// it; none means this machine only.
    ///
    /// # Errors
    /// If the id is 0 or a host is malformed.
    pub fn issue_node(&self, node: NodeId, hosts: &[String]) -> Result<NodeCerts, CertsError> {
        if node == 0 {
            return Err(CertsError::Nodes(vec![node]));
        }
        let peer = self.issue_peer(node)?;
        let edge = self.issue_edge(node, hosts)?;
        Ok(NodeCerts { node, peer, edge })
    }

    fn issue_peer(&self, node: NodeId) -> Result<PemPair, CertsError> {
        let dns = SanType::DnsName(peer_dns_name(self.cluster, node).try_into()?);
        let names = vec![self.identity(Role::Peer(node))?, dns];
        let both = [ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
        self.peer.issue(&format!("node {node}"), names, &both, self.life)
    }

    fn issue_edge(&self, node: NodeId, hosts: &[String]) -> Result<PemPair, CertsError> {
        let mut names = vec![self.identity(Role::Edge(node))?];
        let local = ["localhost", "127.0.0.1", "::1"].map(str::to_owned);
        let hosts = if hosts.is_empty() { &local } else { hosts };
        for host in hosts {
            names.push(host_name(host)?);
        }
        let server = [ExtendedKeyUsagePurpose::ServerAuth];
        self.client.issue(&format!("node {node} edge"), names, &server, self.life)
    }

    /// Issues a client's certificate.
    ///
    /// # Errors
    /// If `name` is not a valid name.
    pub fn issue_client(&self, role: ClientRole, name: &str) -> Result<PemPair, CertsError> {
        if !is_name(name) {
            return Err(CertsError::Name(name.to_owned()));
        }
        let uri = self.identity(Role::Client(role, name.to_owned()))?;
        let client = [ExtendedKeyUsagePurpose::ClientAuth];
        self.client.issue(name, vec![uri], &client, self.life)
    }

    fn credentials(&self, peer: &PemPair) -> Result<Credentials, CredentialsError> {
        Credentials::from_pem(
            self.peer_ca().cert.as_bytes(),
            peer.cert.as_bytes(),
            peer.key.as_bytes(),
            self.peer_crl().as_bytes(),
        )
    }

    fn identity(&self, role: Role) -> Result<SanType, CertsError> {
        let cluster = self.cluster;
        let uri = Identity { cluster, role }.to_string();
        Ok(SanType::URI(uri.try_into()?))
    }
}

/// rcgen's default curve is P-384, with which a handshake costs several times as much.
fn new_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

impl Authority {
    fn generate(name: &str) -> Result<Self, CertsError> {
        Self::self_signed(name, dated(BACKDATE, CA_LIFE)?, new_key()?)
    }

    fn self_signed(name: &str, mut params: CertificateParams, key: KeyPair) -> Result<Self, CertsError> {
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages =
            vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign, KeyUsagePurpose::DigitalSignature];
        let cert = params.self_signed(&key)?.pem();
        let pair = PemPair { cert, key: key.serialize_pem() };
        let issuer = Issuer::new(params, key);
        let crl = first_crl(&issuer)?;
        Ok(Self { pair, crl, issuer, backdate: BACKDATE })
    }

    fn load(pair: PemPair, crl: String) -> Result<Self, CertsError> {
        let issuer = pair.issuer()?;
        Ok(Self { pair, crl, issuer, backdate: BACKDATE })
    }

    fn issue(
        &self,
        name: &str,
        names: Vec<SanType>,
        usages: &[ExtendedKeyUsagePurpose],
        life: Duration,
    ) -> Result<PemPair, CertsError> {
        let key = new_key()?;
        let mut params = dated(self.backdate, life)?;
        params.distinguished_name.push(DnType::CommonName, name);
        params.subject_alt_names = names;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = usages.to_vec();
        params.use_authority_key_identifier_extension = true;

        let cert = params.signed_by(&key, &self.issuer)?.pem();
        let key = key.serialize_pem();
        Ok(PemPair { cert, key })
    }
}

/// Parameters with dates and a random serial number, which revocation needs.
fn dated(backdate: Duration, life: Duration) -> Result<CertificateParams, CertsError> {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.not_before = date_time_ymd(1970, 1, 1) + since_epoch().saturating_sub(backdate);
    params.not_after = date_time_ymd(1970, 1, 1) + since_epoch() + life;
    params.serial_number = Some(random_serial()?);
    Ok(params)
}

fn random_serial() -> Result<SerialNumber, CertsError> {
    let mut bytes = ClusterId::random().map_err(CertsError::Random)?.0;
    // A positive number of exactly 16 bytes (RFC 5280, section 4.1.2.2).
    bytes[0] = bytes[0] & 0x7f | 0x40;
    Ok(SerialNumber::from_slice(&bytes))
}

fn host_name(host: &str) -> Result<SanType, CertsError> {
    if let Ok(ip) = host.parse::<IpAddr>() {
        return Ok(SanType::IpAddress(ip));
    }
    let label = |label: &str| {
        (1..=63).contains(&label.len())
            && label.bytes().all(|byte| byte.is_ascii_alphanumeric() || byte == b'-')
            && !label.starts_with('-')
            && !label.ends_with('-')
    };
    if host.len() > 253 || !host.split('.').all(label) {
        return Err(CertsError::Host(host.to_owned()));
    }
    Ok(SanType::DnsName(host.try_into()?))
}

/// The certificates of a whole cluster, in memory.
#[derive(Debug)]
pub struct GeneratedCerts {
    /// The CAs.
    pub ca: ClusterCa,
    /// One per node.
    pub nodes: Vec<NodeCerts>,
    /// An operator client.
    pub operator: PemPair,
}

/// Generates the certificates of a whole cluster in memory: the CAs, those of `nodes`, and an operator's.
///
/// ```
/// let certs = conveyor_raft::quic::certs::generate("example", &[1, 2, 3], &[])?;
/// let credentials = certs.credentials(2)?;
/// assert_eq!(credentials.node(), 2);
/// assert_eq!(credentials.cluster(), certs.ca.cluster());
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
///
/// # Errors
/// If a name, node id or host is malformed.
pub fn generate(label: &str, nodes: &[NodeId], hosts: &[String]) -> Result<GeneratedCerts, CertsError> {
    issue_all(ClusterCa::generate(label)?, nodes, hosts)
}

/// Issues the certificates of a new cluster.
fn issue_all(ca: ClusterCa, nodes: &[NodeId], hosts: &[String]) -> Result<GeneratedCerts, CertsError> {
    check_ids(nodes)?;
    let nodes = nodes.iter().map(|&node| ca.issue_node(node, hosts)).collect::<Result<_, _>>()?;
    let operator = ca.issue_client(ClientRole::Operator, "operator")?;
    Ok(GeneratedCerts { ca, nodes, operator })
}

fn check_ids(nodes: &[NodeId]) -> Result<(), CertsError> {
    let mut sorted = nodes.to_vec();
    sorted.sort_unstable();
    sorted.dedup();
    if sorted.len() == nodes.len() && sorted.first().is_some_and(|&node| node > 0) {
        Ok(())
    } else {
        Err(CertsError::Nodes(nodes.to_vec()))
    }
}

impl GeneratedCerts {
    /// The credentials of one of the nodes.
    ///
    /// # Errors
    /// If `node` was not among those generated.
    pub fn credentials(&self, node: NodeId) -> Result<Credentials, CredentialsError> {
        let found = self.nodes.iter().find(|certs| certs.node == node);
        let certs = found.ok_or(super::identity::IdentityError::OtherNode(node))?;
        self.ca.credentials(&certs.peer)
    }
}
