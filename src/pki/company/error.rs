//! Why a company's certificates, or the names for them, cannot be used.

use crate::pki::certs::credentials_error::CredentialsError;

/// Why a company's certificates cannot be used. The text names the cause.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CompanyError {
    /// A stated name is malformed.
    #[error("{name:?} cannot be the name of a certificate: {why}")]
    Name {
        /// The text that was given.
        name: String,
        /// What is wrong with it.
        why: &'static str,
    },
    /// A file or a PEM text cannot be read, or does not hold what it should.
    #[error("{from}: {why}")]
    Source {
        /// The file, or the name of the text.
        from: String,
        /// What is wrong with it.
        why: String,
    },
    /// There are revocation lists, but none of this CA.
    #[error(
        "the CA {0:?} has no revocation list, so its certificates would be refused: once a trust has any list, \
         every issuer needs one"
    )]
    MissingList(String),
    /// The company's bundle has one of the cluster's own CAs, or a CA of one side has issued one of the other.
    #[error(
        "a CA is among both the cluster's own CAs and the company's, or has issued one of the others: keep them \
         apart, or a stranger's certificate could claim any identity"
    )]
    SharedCa,
    /// The other side would refuse this certificate.
    #[error("the company's certificate would be refused: {0}")]
    Refused(String),
    /// The parts do not go together.
    #[error(transparent)]
    Credentials(#[from] CredentialsError),
}
