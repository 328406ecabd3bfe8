//! TLS between peers: version 1.3 only, mutual authentication, no early data, no resumption.
//!
//! Nodes accept only QUIC version 1, with one ALPN and without migration, so an attacker has nothing to downgrade to.
//! Resumption would skip the certificate check, and early data can be replayed. No SNI is sent, which keeps names out
//! of the readable part of the handshake.
//!
//! Each of our CAs has a revocation list, even an empty one. Once any list is loaded, a certificate without one is
//! refused. A peer counts as connected only after its hello, because the dialer's handshake ends before the other side
//! has checked the dialer's certificate.

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use rustls::client::{Resumption, WantsClientCert};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{cipher_suite, default_provider, kx_group};
use rustls::server::NoServerSessionStorage;
use rustls::server::danger::ClientCertVerifier;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::time_provider::TimeProvider;
use rustls::{CertificateError, ClientConfig, ConfigBuilder, RootCertStore, WantsVerifier};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, UnixTime};
use x509_parser::time::ASN1Time;

use super::certs::credentials_error::CredentialsError;

/// The application protocol with its version; a peer that offers another is refused.
pub(crate) const ALPN: &[u8] = b"conveyor-raft/1";

/// The system's time, by which certificates are dated and checked.
pub(crate) fn since_epoch() -> Duration {
    #[cfg(test)]
    if let Some(wrong) = WRONG_CLOCK.get() {
        return wrong;
    }
    SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default()
}

#[cfg(test)]
thread_local! {
    /// The time that the thread of a test sees in place of the system's.
    pub(crate) static WRONG_CLOCK: std::cell::Cell<Option<Duration>> = const { std::cell::Cell::new(None) };
}

/// The clock for the dates of certificates; tests replace the system's.
#[derive(Clone)]
pub(crate) struct Clock(pub(crate) Arc<dyn Fn() -> SystemTime + Send + Sync>);

impl Clock {
    pub(crate) fn system() -> Self {
        Self(Arc::new(|| SystemTime::UNIX_EPOCH + since_epoch()))
    }

    pub(crate) fn now(&self) -> UnixTime {
        let since = (self.0)().duration_since(SystemTime::UNIX_EPOCH);
        UnixTime::since_unix_epoch(since.unwrap_or_default())
    }
}

impl fmt::Debug for Clock {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Clock")
    }
}

impl TimeProvider for Clock {
    fn current_time(&self) -> Option<UnixTime> {
        Some(self.now())
    }
}

/// Cipher suites in order of speed on this CPU. AES-128 is required: QUIC protects its first packets
/// with it.
pub(crate) fn provider() -> Arc<CryptoProvider> {
    let mut cipher_suites = vec![cipher_suite::TLS13_AES_128_GCM_SHA256, cipher_suite::TLS13_AES_256_GCM_SHA384];
    if !has_aes() {
        cipher_suites.insert(0, cipher_suite::TLS13_CHACHA20_POLY1305_SHA256);
    }
    Arc::new(CryptoProvider { cipher_suites, ..base_provider() })
}

/// The provider that all of TLS here uses. It names the groups, because a handshake's cost depends on the first, and
/// rustls has changed its own order before. The share of the hybrid also serves a peer that has only X25519.
pub(crate) fn base_provider() -> CryptoProvider {
    let kx_groups = vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1, kx_group::SECP384R1];
    CryptoProvider { kx_groups, ..default_provider() }
}

#[cfg(any(target_arch = "x86_64", target_arch = "x86"))]
fn has_aes() -> bool {
    std::arch::is_x86_feature_detected!("aes")
}

#[cfg(target_arch = "aarch64")]
fn has_aes() -> bool {
    std::arch::is_aarch64_feature_detected!("aes")
}

#[cfg(not(any(target_arch = "x86_64", target_arch = "x86", target_arch = "aarch64")))]
fn has_aes() -> bool {
    false
}

/// The trust anchors of these CAs.
pub(crate) fn roots_of(cas: &[CertificateDer<'_>]) -> Result<RootCertStore, rustls::Error> {
    let mut roots = RootCertStore::empty();
    cas.iter().try_for_each(|ca| roots.add(ca.clone()))?;
    Ok(roots)
}

pub(super) fn server_config(
    key: Arc<CertifiedKey>,
    clock: Clock,
    verifier: Arc<dyn ClientCertVerifier>,
) -> Result<Arc<QuicServerConfig>, CredentialsError> {
    let mut config = rustls::ServerConfig::builder_with_details(provider(), Arc::new(clock))
        .with_protocol_versions(&[&rustls::version::TLS13])?
        .with_client_cert_verifier(verifier)
        .with_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = vec![ALPN.to_vec()];
    // A resumed session skips the certificate check, so that a revoked peer could return; early data can be
    // replayed.
    config.max_early_data_size = 0;
    config.send_tls13_tickets = 0;
    config.session_storage = Arc::new(NoServerSessionStorage {});

    let config = QuicServerConfig::try_from(config).map_err(|_| CredentialsError::Suite)?;
    Ok(Arc::new(config))
}

pub(super) fn client_config(
    key: Arc<CertifiedKey>,
    clock: Clock,
    verify: impl FnOnce(ConfigBuilder<ClientConfig, WantsVerifier>) -> ConfigBuilder<ClientConfig, WantsClientCert>,
) -> Result<Arc<QuicClientConfig>, CredentialsError> {
    let builder = ClientConfig::builder_with_details(provider(), Arc::new(clock))
        .with_protocol_versions(&[&rustls::version::TLS13])?;
    let mut config = verify(builder).with_client_cert_resolver(Arc::new(SingleCertAndKey::from(key)));
    config.alpn_protocols = vec![ALPN.to_vec()];
    config.enable_early_data = false;
    config.resumption = Resumption::disabled();
    // The name holds the cluster and node, which need not travel unencrypted.
    config.enable_sni = false;
    let config = QuicClientConfig::try_from(config).map_err(|_| CredentialsError::Suite)?;
    Ok(Arc::new(config))
}

/// Why an established connection is no longer trusted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum TrustError {
    /// A revocation list names the peer's certificate.
    Revoked,
    /// The peer's certificate leads to no CA of the bundle or is otherwise invalid. The peer may have a
    /// newer one by now.
    Untrusted(String),
}

/// Runs `verify` as of now, and after an error about dates again as of the certificate's first moment.
/// rustls checks dates before revocation, so an expired certificate would hide that it was revoked.
pub(crate) fn verify_without_dates(
    leaf: &CertificateDer<'_>,
    now: UnixTime,
    verify: impl Fn(UnixTime) -> Result<(), rustls::Error>,
) -> Result<(), TrustError> {
    let mut result = verify(now);
    if result.as_ref().is_err_and(is_date)
        && let Some((from, _)) = validity(leaf)
    {
        result = verify(from);
    }
    match result {
        Ok(()) => Ok(()),
        Err(rustls::Error::InvalidCertificate(CertificateError::Revoked)) => Err(TrustError::Revoked),
        Err(error) => Err(TrustError::Untrusted(error.to_string())),
    }
}

fn is_date(error: &rustls::Error) -> bool {
    use CertificateError::{Expired, ExpiredContext, NotValidYet, NotValidYetContext};
    let rustls::Error::InvalidCertificate(error) = error else {
        return false;
    };
    matches!(error, Expired | ExpiredContext { .. } | NotValidYet | NotValidYetContext { .. })
}

/// Why a PEM text yields no objects of the wanted kind.
#[derive(Debug, thiserror::Error)]
pub(crate) enum PemError {
    #[error("there is none")]
    Empty,
    #[error(transparent)]
    Malformed(#[from] rustls_pki_types::pem::Error),
}

/// Everything of one kind in a PEM text; an error if there is none.
pub(crate) fn pem_objects<T: PemObject>(text: &[u8]) -> Result<Vec<T>, PemError> {
    let all = T::pem_slice_iter(text).collect::<Result<Vec<T>, _>>();
    match all {
        Ok(all) if all.is_empty() => Err(PemError::Empty),
        other => Ok(other?),
    }
}

/// The validity period of a certificate.
pub(crate) fn validity(certificate: &CertificateDer<'_>) -> Option<(UnixTime, UnixTime)> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate).ok()?;
    let validity = parsed.validity();
    Some((unix_time(validity.not_before), unix_time(validity.not_after)))
}

/// When a revocation list was issued.
pub(crate) fn issued(list: &CertificateRevocationListDer<'_>) -> Option<UnixTime> {
    let (_, parsed) = x509_parser::parse_x509_crl(list).ok()?;
    Some(unix_time(parsed.last_update()))
}

fn unix_time(time: ASN1Time) -> UnixTime {
    let seconds = u64::try_from(time.timestamp()).unwrap_or(0);
    UnixTime::since_unix_epoch(Duration::from_secs(seconds))
}

#[cfg(test)]
mod tests {
    use rustls::NamedGroup::{X25519, X25519MLKEM768, secp256r1, secp384r1};

    use super::*;

    #[test]
    fn a_cheap_post_quantum_key_exchange_comes_first_for_peers_and_for_clients() {
        for provider in [&*provider(), &base_provider()] {
            let groups = Vec::from_iter(provider.kx_groups.iter().map(|group| group.name()));
            assert_eq!(groups, [X25519MLKEM768, X25519, secp256r1, secp384r1]);
        }
    }
}
