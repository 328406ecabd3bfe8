//! A certificate that a company's CA has signed, with its key.

use std::fmt;
use std::path::Path;
use std::sync::Arc;

use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

use super::error::CompanyError;
use super::pem::Pem;
use crate::pki::certs::credentials_error::CredentialsError;
use crate::pki::certs::key_file::KeyAccess;
use crate::pki::tls::provider;

/// A certificate that a company's CA has signed, its intermediates and its key.
///
/// The key may be RSA, ECDSA (P-256 or P-384) or Ed25519, in PKCS #8, PKCS #1 or SEC1. Cheap to clone. Printing it
/// never shows the key.
#[derive(Clone)]
pub struct CompanyCertificate(Arc<(Vec<CertificateDer<'static>>, PrivateKeyDer<'static>)>);

impl CompanyCertificate {
    /// Reads the PEM files of the certificate, followed by any intermediates, and of its key.
    ///
    /// # Errors
    /// If a file is unreadable or malformed, if more users can read the key than `access` allows, or if it is not the
    /// certificate's.
    pub fn load(cert: impl AsRef<Path>, key: impl AsRef<Path>, access: KeyAccess) -> Result<Self, CompanyError> {
        let cert = Pem::read(cert.as_ref())?;
        let text = Pem::read(key.as_ref())?;
        access.check(key.as_ref()).map_err(|error| match error {
            CredentialsError::Mode { mode, .. } => text.error(format!(
                "it has mode {mode:04o}, so others can read the private key; use 0600, or 0440 with \
                 [node] group_readable_keys, --group-readable-keys or KeyAccess::Group"
            )),
            other => other.into(),
        })?;
        Self::parse(&cert, &text)
    }

    /// Takes PEM texts in memory.
    ///
    /// # Errors
    /// As [`load`](Self::load), without the files.
    pub fn from_pem(cert: &[u8], key: &[u8]) -> Result<Self, CompanyError> {
        let cert = Pem::new("the certificate", cert);
        Self::parse(&cert, &Pem::new("the private key", key))
    }

    fn parse(cert: &Pem, key: &Pem) -> Result<Self, CompanyError> {
        Self::parse_verbatim(&cert.separated(), &key.separated()).or_else(|why| {
            let Ok(certificate) = Self::parse_verbatim(cert, key) else {
                return Err(why);
            };
            let joined = if cert.separated() == *cert { key } else { cert };
            tracing::warn!("{}", joined.skipped(why));
            Ok(certificate)
        })
    }

    fn parse_verbatim(cert: &Pem, key: &Pem) -> Result<Self, CompanyError> {
        let chain = cert.all("certificate")?;
        let first = key.all("unencrypted private key")?.swap_remove(0);
        let certificate = Self(Arc::new((chain, first)));
        match certificate.certified_key() {
            Ok(_) => Ok(certificate),
            Err(rustls::Error::InconsistentKeys(_)) => {
                Err(key.error("the key does not belong to the first certificate of the chain"))
            }
            Err(error @ rustls::Error::InvalidCertificate(_)) => Err(cert.error(error)),
            Err(_) => Err(key.error(
                "the key is malformed or of an unsupported kind: use RSA of 2048 to 4096 bits, ECDSA with P-256 or \
                 P-384, or Ed25519",
            )),
        }
    }

    /// The certificate and its intermediates; never empty.
    pub(crate) fn chain(&self) -> &[CertificateDer<'static>] {
        &self.0.0
    }

    pub(crate) fn key(&self) -> PrivateKeyDer<'static> {
        self.0.1.clone_key()
    }

    pub(crate) fn certified_key(&self) -> Result<CertifiedKey, rustls::Error> {
        CertifiedKey::from_der(self.chain().to_vec(), self.key(), &provider())
    }

    /// Checks the dates and the usage, as clients would of a node's certificate.
    #[cfg(feature = "client")]
    pub(crate) fn check_for_edge(&self, now: rustls_pki_types::UnixTime) -> Result<(), CompanyError> {
        use crate::pki::tls::validity;
        let checked = match validity(&self.chain()[0]) {
            Some((from, _)) if now < from => Err("it is not valid yet"),
            Some((_, until)) if now > until => Err("it has expired"),
            _ => self.check_usage(super::verifier::Usage::Server),
        };
        checked.map_err(|why| CompanyError::Refused(why.to_owned()))
    }

    /// Says early that the other side would refuse the usage. Its CAs are not known here.
    #[cfg(feature = "client")]
    pub(crate) fn check_usage(&self, usage: super::verifier::Usage) -> Result<(), &'static str> {
        use super::verifier::Usage;
        let parsed = x509_parser::parse_x509_certificate(&self.chain()[0]);
        let allows = parsed.ok().and_then(|(_, parsed)| {
            let allowed = parsed.extended_key_usage().ok()??.value;
            Some(match usage {
                Usage::Client => allowed.client_auth,
                Usage::Server => allowed.server_auth,
            })
        });
        // Without the extension, every usage is allowed.
        match allows {
            Some(false) => Err(usage.missing()),
            _ => Ok(()),
        }
    }
}

impl fmt::Debug for CompanyCertificate {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CompanyCertificate").finish_non_exhaustive()
    }
}
