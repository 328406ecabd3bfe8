//! Certificates from the CA of a company, such as those of cert-manager, Vault or SPIRE.
//!
//! Such a CA also signs certificates for strangers, with any name. So a node has up to two trusts, which never mix:
//!
//! | trust | CAs | the name that counts |
//! |---|---|---|
//! | own | those of `certs init` or of a secret | the URI of an [`Identity`](crate::quic::Identity) |
//! | company | a [`CaBundle`] | a [`PeerName`] or a [`StatedName`] |
//!
//! ```no_run
//! use conveyor_raft::quic::company::{CaBundle, CompanyCertificate, cluster_id};
//! use conveyor_raft::quic::{Credentials, KeyAccess};
//!
//! let certificate = CompanyCertificate::load("tls.crt", "tls.key", KeyAccess::Group)?;
//! let (cas, name) = (CaBundle::load("ca.crt", None)?, "raft-{id}.example.org".parse()?);
//! let credentials = Credentials::from_company(cluster_id("shop")?, 2, certificate, cas, name)?;
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```
//!
//! After each renewal, pass new credentials to [`reload_credentials`](crate::RaftNode::reload_credentials). A node of
//! the feature `server` does that by itself.

mod bundle;
mod certificate;
mod error;
mod name;
mod pem;
#[cfg(test)]
pub(crate) mod test_ca;
#[cfg(test)]
mod tests;
pub(crate) mod verifier;

pub use super::certs::cluster_id::cluster_id;
pub use bundle::CaBundle;
#[cfg(feature = "server")]
pub(crate) use bundle::NO_LIST;
pub(crate) use bundle::lacks_own_list;
pub use certificate::CompanyCertificate;
pub use error::CompanyError;
#[cfg(feature = "client")]
pub(crate) use name::names_in;
pub use name::{PeerName, StatedName};
#[cfg(feature = "server")]
pub(crate) use pem::readable_lists;
pub(crate) use pem::skipped_own_cas;
