//! Joins the cluster's own trust and the company's in one verifier for rustls.

use std::fmt;
use std::sync::Arc;

use rustls::client::WantsClientCert;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls12_signature, verify_tls13_signature};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, ClientConfig, ConfigBuilder, DigitallySignedStruct, DistinguishedName, Error, OtherError,
    SignatureScheme, WantsVerifier,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::pki::tls::base_provider;

/// The certificates that one side has presented.
#[derive(Clone, Copy)]
pub(crate) struct Chain<'a> {
    pub(crate) leaf: &'a CertificateDer<'a>,
    pub(crate) intermediates: &'a [CertificateDer<'a>],
}

impl<'a> Chain<'a> {
    pub(crate) fn of(all: &'a [CertificateDer<'a>]) -> Option<Self> {
        let (leaf, intermediates) = all.split_first()?;
        Some(Self { leaf, intermediates })
    }
}

/// The side of a connection that presents a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Usage {
    Client,
    Server,
}

impl Usage {
    /// Why a certificate without this usage is refused.
    pub(super) const fn missing(self) -> &'static str {
        match self {
            Self::Client => "it lacks the extended key usage for client authentication (clientAuth)",
            Self::Server => "it lacks the extended key usage for server authentication (serverAuth)",
        }
    }
}

/// The trust that has accepted a certificate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum TrustKind {
    Own,
    Company,
}

/// Accepts what one trust accepts as a whole, by both its CAs and its rule for names. `own` is the verdict of the
/// cluster's own trust, if there is one. The error comes from the trust that knows the issuer.
pub(crate) fn either_trust(
    own: Option<Result<(), Error>>,
    company: impl FnOnce() -> Result<(), Error>,
) -> Result<TrustKind, Error> {
    match own {
        Some(Ok(())) => Ok(TrustKind::Own),
        Some(Err(revoked @ Error::InvalidCertificate(CertificateError::Revoked))) => Err(revoked),
        own => match (company(), own) {
            (Ok(()), _) => Ok(TrustKind::Company),
            (Err(Error::InvalidCertificate(CertificateError::UnknownIssuer)), Some(Err(error))) | (Err(error), _) => {
                Err(error)
            }
        },
    }
}

/// A cause for which rustls has no variant.
#[derive(thiserror::Error)]
#[error("{0}")]
struct Refusal(String);

/// rustls prints foreign errors in this form, and quinn keeps only that text.
impl fmt::Debug for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Refusal({})", self.0)
    }
}

/// Refuses a certificate for this reason.
pub(crate) fn refusal(why: impl fmt::Display) -> Error {
    CertificateError::Other(OtherError(Arc::new(Refusal(why.to_string())))).into()
}

/// The text of an error, without the wrappers in which rustls prints a [`refusal`].
pub(crate) fn explain(error: impl fmt::Display) -> String {
    let text = error.to_string();
    let inner = text.split_once("Other(OtherError(Refusal(");
    match inner.and_then(|(_, rest)| rest.strip_suffix(")))")) {
        Some(why) => why.to_owned(),
        None => text,
    }
}

/// Why peers would refuse a node's own `chain`, with the cure where rustls has only a name for the cause.
pub(crate) fn explain_own(error: &Error, chain: Chain<'_>) -> String {
    let cure = match error {
        Error::InvalidCertificate(CertificateError::UnknownIssuer) => {
            let last = chain.intermediates.last().unwrap_or(chain.leaf);
            let parsed = x509_parser::parse_x509_certificate(last);
            let issuer = parsed.map_or(String::new(), |(_, last)| last.issuer().to_string());
            format!(
                "its chain ends at the issuer {issuer:?}: put all intermediates after the certificate in its file, \
                 and the root among the company's CAs"
            )
        }
        Error::InvalidCertificate(CertificateError::Revoked) => {
            "get a new certificate, from an intermediate that is not revoked".to_owned()
        }
        _ => return explain(error),
    };
    format!("{error}; {cure}")
}

type ClientRule = dyn Fn(Chain<'_>, UnixTime) -> Result<(), Error> + Send + Sync;
pub(crate) type ServerRule = dyn Fn(Chain<'_>, &ServerName<'_>, UnixTime) -> Result<(), Error> + Send + Sync;

/// Verifies clients by `rule`, which has to verify their whole chain. `hints` are the subjects of all trusted CAs.
pub(crate) fn client_verifier(
    hints: Vec<DistinguishedName>,
    is_mandatory: bool,
    rule: impl Fn(Chain<'_>, UnixTime) -> Result<(), Error> + Send + Sync + 'static,
) -> Arc<dyn ClientCertVerifier> {
    Arc::new(OfClients {
        hints,
        is_mandatory,
        rule: Box::new(rule),
        algorithms: base_provider().signature_verification_algorithms,
    })
}

/// Verifies servers by `rule`, which has to verify their whole chain and their name.
///
/// rustls' own verifier cannot do that: it has one set of CAs, knows no URI names, and lets wildcards match.
pub(crate) fn verify_servers(
    builder: ConfigBuilder<ClientConfig, WantsVerifier>,
    rule: impl Fn(Chain<'_>, &ServerName<'_>, UnixTime) -> Result<(), Error> + Send + Sync + 'static,
) -> ConfigBuilder<ClientConfig, WantsClientCert> {
    let verifier =
        Arc::new(OfServers { rule: Box::new(rule), algorithms: base_provider().signature_verification_algorithms });
    builder.dangerous().with_custom_certificate_verifier(verifier)
}

struct OfClients {
    hints: Vec<DistinguishedName>,
    is_mandatory: bool,
    rule: Box<ClientRule>,
    algorithms: WebPkiSupportedAlgorithms,
}

struct OfServers {
    rule: Box<ServerRule>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl fmt::Debug for OfClients {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OfClients").finish_non_exhaustive()
    }
}

impl fmt::Debug for OfServers {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OfServers").finish_non_exhaustive()
    }
}

impl ClientCertVerifier for OfClients {
    fn client_auth_mandatory(&self) -> bool {
        self.is_mandatory
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &self.hints
    }

    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let chain = Chain { leaf, intermediates };
        (self.rule)(chain, now).map(|()| ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}

impl ServerCertVerifier for OfServers {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        dialled: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        let chain = Chain { leaf, intermediates };
        (self.rule)(chain, dialled, now).map(|()| ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
