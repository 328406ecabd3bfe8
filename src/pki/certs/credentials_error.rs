//! Why a node's certificates, key or revocation lists cannot be used.

use std::io;
use std::path::PathBuf;

use crate::pki::identity::IdentityError;

/// Why credentials cannot be used. The text says what to do.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum CredentialsError {
    /// A file cannot be read.
    #[error(
        "cannot read {}: {source}; `certs init` makes one, or `certs add` from a secret",
        path.display()
    )]
    Read {
        /// The file.
        path: PathBuf,
        /// The error.
        source: io::Error,
    },
    /// Others than its owner can read the private key.
    #[error("{} has mode {mode:04o}: others can read the private key; run `chmod 600 {}` \
         (a node accepts mode 0440 with [node] group_readable_keys)",
        path.display(), path.display())]
    Mode {
        /// The file.
        path: PathBuf,
        /// The permission bits of the file.
        mode: u32,
    },
    /// The private key belongs to another user.
    #[error("{} belongs to user {owner}; run `chown {me} {}`", path.display(), path.display())]
    Owner {
        /// The file.
        path: PathBuf,
        /// The user who owns the file.
        owner: u32,
        /// This process's user.
        me: u32,
    },
    /// A PEM text without the expected content.
    #[error("no valid {what} in the {from}: {why}")]
    Pem {
        /// The expected content.
        what: &'static str,
        /// The file, or the name of the text.
        from: String,
        /// The error.
        why: String,
    },
    /// The private key is not the certificate's.
    #[error("the private key does not belong to the certificate; use a matching pair")]
    KeyMismatch,
    /// The certificate is not a peer's.
    #[error("{0}; give the node's own peer.pem")]
    Identity(#[from] IdentityError),
    /// Peers with the same CA bundle would refuse the certificate.
    #[error("the certificate would be refused by its own CA bundle: {0}; issue a new one")]
    Untrusted(String),
    /// The CA bundle or the revocation lists cannot be used.
    #[error("the CA bundle or revocation lists cannot be used: {0}")]
    Trust(String),
    /// rustls refused the settings.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// The cipher suite that QUIC's first packets need is missing.
    #[error("the crypto provider lacks AES-128-GCM, which QUIC needs")]
    Suite,
}
