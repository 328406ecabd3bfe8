//! The identity in a certificate, of peers, edges and clients: its URI name, in one canonical form.

use std::fmt;

use rustls_pki_types::CertificateDer;

use crate::types::{ClusterId, NodeId};

const SCHEME: &str = "conveyor-raft://";

/// What a client certificate may do.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub enum ClientRole {
    /// Read only.
    Reader,
    /// Read and propose.
    Writer,
    /// Everything, including membership and backups.
    Operator,
}

impl ClientRole {
    /// The role's name in a certificate.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Reader => "reader",
            Self::Writer => "writer",
            Self::Operator => "operator",
        }
    }
}

impl std::str::FromStr for ClientRole {
    type Err = IdentityError;

    fn from_str(text: &str) -> Result<Self, IdentityError> {
        match text {
            "reader" => Ok(Self::Reader),
            "writer" => Ok(Self::Writer),
            "operator" => Ok(Self::Operator),
            _ => Err(IdentityError::NotCanonical),
        }
    }
}

/// The role of a certificate's holder.
///
/// The role that a gRPC service demands is `grpc::Role`, and [`proto::Role`](crate::proto::Role) says whether a node
/// leads or follows.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum Role {
    /// A node, towards its peers.
    Peer(NodeId),
    /// A node's client edge; not valid as a client.
    Edge(NodeId),
    /// A client.
    Client(ClientRole, String),
}

/// The cluster and role that a certificate names.
///
/// Written as `conveyor-raft://<cluster id>/peer/<node id>`, `…/edge/<node id>` or
/// `…/client/<role>/<name>`, it is the only URI among the certificate's subject alternative names.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Identity {
    /// The cluster.
    pub cluster: ClusterId,
    /// The holder's role in it.
    pub role: Role,
}

/// Why a certificate gives no valid identity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum IdentityError {
    /// The certificate cannot be read.
    #[error("the certificate cannot be read")]
    Unreadable,
    /// There is not exactly one URI name.
    #[error("the certificate has {0} URI names instead of one")]
    Uris(usize),
    /// The URI name does not match one of the forms exactly.
    #[error("the certificate's URI name is not in canonical form")]
    NotCanonical,
    /// The DNS name does not match the URI name.
    #[error("the certificate's URI and DNS names disagree")]
    DnsDiffers,
    /// The certificate belongs to another cluster.
    #[error("the certificate belongs to cluster {0}")]
    OtherCluster(ClusterId),
    /// The certificate is not a peer's.
    #[error("the certificate is not a peer's")]
    NotPeer,
    /// The certificate belongs to another node.
    #[error("the certificate is that of node {0}")]
    OtherNode(NodeId),
}

impl Identity {
    /// Reads the URI name of a certificate, without verifying the certificate.
    ///
    /// # Errors
    /// If there is not exactly one, or it is not in canonical form.
    pub fn of_certificate(certificate: &CertificateDer<'_>) -> Result<Self, IdentityError> {
        let parsed = webpki::EndEntityCert::try_from(certificate).map_err(|_| IdentityError::Unreadable)?;
        let mut uris = parsed.valid_uri_names();
        let first = uris.next();
        let more = uris.count();
        match first {
            Some(uri) if more == 0 => Self::parse(uri),
            Some(_) => Err(IdentityError::Uris(1 + more)),
            None => Err(IdentityError::Uris(0)),
        }
    }

    /// Parses a URI name.
    ///
    /// # Errors
    /// If it differs from what [`Identity`] prints.
    pub fn parse(uri: &str) -> Result<Self, IdentityError> {
        let parts = Vec::from_iter(uri.strip_prefix(SCHEME).ok_or(IdentityError::NotCanonical)?.split('/'));
        let cluster = parts[0].parse().map_err(|_| IdentityError::NotCanonical)?;
        let role = match parts[1..] {
            ["peer", node] => Role::Peer(node_id(node)?),
            ["edge", node] => Role::Edge(node_id(node)?),
            ["client", role, name] if is_name(name) => Role::Client(role.parse()?, name.to_owned()),
            _ => return Err(IdentityError::NotCanonical),
        };

        let identity = Self { cluster, role };
        if identity.to_string() == uri { Ok(identity) } else { Err(IdentityError::NotCanonical) }
    }

    /// The node that a peer certificate of `cluster` names.
    ///
    /// # Errors
    /// If it is not such a certificate, or its DNS name does not match.
    pub fn peer_of(certificate: &CertificateDer<'_>, cluster: ClusterId) -> Result<NodeId, IdentityError> {
        let identity = Self::of_certificate(certificate)?;
        let Role::Peer(node) = identity.role else {
            return Err(IdentityError::NotPeer);
        };
        if identity.cluster != cluster {
            return Err(IdentityError::OtherCluster(identity.cluster));
        }
        let parsed = webpki::EndEntityCert::try_from(certificate).map_err(|_| IdentityError::Unreadable)?;
        let wanted = peer_dns_name(cluster, node);
        let mut names = parsed.valid_dns_names();
        if names.next() != Some(wanted.as_str()) || names.next().is_some() {
            return Err(IdentityError::DnsDiffers);
        }
        Ok(node)
    }
}

impl fmt::Display for Identity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{SCHEME}{}/", self.cluster)?;
        match &self.role {
            Role::Peer(node) => write!(f, "peer/{node}"),
            Role::Edge(node) => write!(f, "edge/{node}"),
            Role::Client(role, name) => write!(f, "client/{}/{name}", role.name()),
        }
    }
}

/// The DNS name in a node's peer certificate, by which rustls' verifier checks that a dialer reached the
/// intended node. It is never resolved.
pub(crate) fn peer_dns_name(cluster: ClusterId, node: NodeId) -> String {
    format!("n{node}.{cluster}.peer.conveyor-raft.internal")
}

/// The node in a name from [`peer_dns_name`].
pub(crate) fn node_of_dns_name(name: &str) -> Option<NodeId> {
    node_id(name.strip_prefix('n')?.split_once('.')?.0).ok()
}

fn node_id(text: &str) -> Result<NodeId, IdentityError> {
    match text.parse() {
        Ok(node) if node > 0 => Ok(node),
        _ => Err(IdentityError::NotCanonical),
    }
}

/// A name of 1 to 63 lower-case letters, digits and hyphens.
pub(crate) fn is_name(name: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-';
    (1..=63).contains(&name.len()) && name.bytes().all(plain)
}

#[cfg(test)]
mod tests {
    use super::*;

    const CLUSTER: &str = "00112233445566778899aabbccddeeff";

    #[test]
    fn canonical_names_parse_and_print_the_same() {
        for path in ["peer/1", "peer/18446744073709551615", "edge/7", "client/reader/a", "client/operator/ops-2"] {
            let uri = format!("{SCHEME}{CLUSTER}/{path}");
            let identity = Identity::parse(&uri).expect("canonical");
            assert_eq!(identity.to_string(), uri);
        }
    }

    #[test]
    fn a_malformed_uri_gives_no_identity() {
        for uri in [
            "".to_owned(),
            format!("conveyor-raft:/{CLUSTER}/peer/1"),
            format!("CONVEYOR-RAFT://{CLUSTER}/peer/1"),
            format!("{SCHEME}{}/peer/1", CLUSTER.to_uppercase()),
            format!("{SCHEME}{CLUSTER}0/peer/1"),
            format!("{SCHEME}{CLUSTER}/peer/0"),
            format!("{SCHEME}{CLUSTER}/peer/01"),
            format!("{SCHEME}{CLUSTER}/peer/+1"),
            format!("{SCHEME}{CLUSTER}/peer/1/"),
            format!("{SCHEME}{CLUSTER}/peer/1/x"),
            format!("{SCHEME}{CLUSTER}/peer/18446744073709551616"),
            format!("{SCHEME}{CLUSTER}/Peer/1"),
            format!("{SCHEME}{CLUSTER}/peer"),
            format!("{SCHEME}{CLUSTER}/client/admin/x"),
            format!("{SCHEME}{CLUSTER}/client/reader/X"),
            format!("{SCHEME}{CLUSTER}/client/reader/{}", "a".repeat(64)),
            format!("{SCHEME}{CLUSTER}/client/reader/"),
            format!("{SCHEME}{CLUSTER}/client/reader/a?b"),
            format!("{SCHEME}user@{CLUSTER}/peer/1"),
        ] {
            assert_eq!(Identity::parse(&uri), Err(IdentityError::NotCanonical), "{uri}");
        }
    }
}
