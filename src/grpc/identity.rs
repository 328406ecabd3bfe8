//! The caller of the client edge, by its certificate.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;

use rustls_pki_types::CertificateDer;

use crate::pki::company::{PeerName, StatedName, names_in};
use crate::pki::identity::{self, ClientRole, Identity};
use crate::types::ClusterId;

/// What a caller may do. Each role includes those before it.
///
/// This is the role that a service demands. [`quic::Role`](crate::quic::Role) says whom a certificate names, and
/// [`proto::Role`](crate::proto::Role) whether a node leads or follows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Role {
    /// Reads, status.
    Reader,
    /// May read and propose.
    Writer,
    /// May also rewind offsets, and call all methods of the services `Cluster` and `Backup`.
    Operator,
}

impl Role {
    /// The role's name in certificates, settings and errors.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Reader => ClientRole::Reader.name(),
            Self::Writer => ClientRole::Writer.name(),
            Self::Operator => ClientRole::Operator.name(),
        }
    }
}

impl From<ClientRole> for Role {
    fn from(role: ClientRole) -> Self {
        match role {
            ClientRole::Reader => Self::Reader,
            ClientRole::Writer => Self::Writer,
            ClientRole::Operator => Self::Operator,
        }
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An unknown role.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("unknown role {0:?}; use reader, writer or operator")]
pub struct ParseRoleError(String);

impl FromStr for Role {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, ParseRoleError> {
        text.parse::<ClientRole>().map(Self::from).map_err(|_| ParseRoleError(text.to_owned()))
    }
}

/// What the other end of a connection has proved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Authentication {
    /// A client with a verified certificate.
    Client { name: String, role: Role },
    /// A client of the plain listener, with the role from the settings.
    Plain { role: Role },
    /// A client without a certificate, which may only call health checks.
    Anonymous,
    /// A client whose certificate gives no role here, and why.
    Refused { why: String },
}

impl Authentication {
    /// Reads the verified end-entity certificate of a client of `cluster`.
    pub(crate) fn of_certificate(certificate: &CertificateDer<'_>, cluster: ClusterId) -> Self {
        let why = match Identity::of_certificate(certificate) {
            Ok(identity) if identity.cluster != cluster => {
                let theirs = identity.cluster;
                format!("the certificate is for cluster {theirs}, this is {cluster}")
            }
            Ok(identity) => match identity.role {
                identity::Role::Client(role, name) => {
                    let role = role.into();
                    return Self::Client { name, role };
                }
                identity::Role::Edge(node) | identity::Role::Peer(node) => {
                    format!("the certificate is that of node {node}, not a client's")
                }
            },
            Err(error) => error.to_string(),
        };
        Self::Refused { why }
    }

    /// Reads an end-entity certificate that a company's CAs have verified. Only a name in `roles` counts.
    pub(crate) fn of_company_certificate(certificate: &CertificateDer<'_>, roles: &BTreeMap<StatedName, Role>) -> Self {
        let found = names_in(certificate);
        let mut listed = found.iter().filter_map(|name| roles.get_key_value(name));
        let why = match (listed.next(), listed.next()) {
            (Some((name, &role)), None) => {
                let name = name.to_string();
                return Self::Client { name, role };
            }
            (Some((one, _)), Some((other, _))) => {
                format!("the certificate has two names in company_roles, {one} and {other}")
            }
            (None, _) => StatedName::mismatch("a name in company_roles", &found),
        };
        Self::Refused { why }
    }
}

/// Keeps the names of clients and of peers apart. A client with a peer's name could act as that node.
pub(crate) fn check_company_roles(roles: &BTreeMap<StatedName, Role>, peers: Option<&PeerName>) -> Result<(), String> {
    let Some(peers) = peers else {
        return Ok(());
    };
    match roles.keys().find(|name| peers.fits(name)) {
        Some(name) => Err(format!(
            "the client {name} fits the name of peers, {peers}, so it could act as a node; give it another name"
        )),
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::pki::certs::generate;
    use rustls_pki_types::pem::PemObject;

    #[test]
    fn roles_include_each_other() {
        assert!(Role::Reader < Role::Writer && Role::Writer < Role::Operator);
        assert!("root".parse::<Role>().is_err());
        for role in [Role::Reader, Role::Writer, Role::Operator] {
            assert_eq!(role.name().parse(), Ok(role));
        }
    }

    #[test]
    fn only_client_certificates_of_the_cluster_give_a_role() {
        let certs = generate("test", &[3], &[]).expect("certificates");
        let (cluster, node) = (certs.ca.cluster(), &certs.nodes[0]);
        let caller = |pem: &str, cluster| {
            let certificate = CertificateDer::from_pem_slice(pem.as_bytes());
            Authentication::of_certificate(&certificate.expect("PEM"), cluster)
        };

        let operator = Authentication::Client { name: "operator".to_owned(), role: Role::Operator };
        assert_eq!(caller(&certs.operator.cert, cluster), operator);

        for (pem, cluster) in [
            (&certs.operator.cert, ClusterId([1; 16])),
            (&node.edge.cert, cluster),
            (&node.peer.cert, cluster),
            (&certs.ca.client_ca().cert, cluster),
        ] {
            assert_matches!(caller(pem, cluster), Authentication::Refused { .. });
        }
    }
}
