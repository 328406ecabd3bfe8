//! TLS for openraft's connections, with the library that conveyor-raft uses.

use std::sync::Arc;

use conveyor_raft::quic::certs::{self, GeneratedCerts};
use tokio_rustls::rustls::crypto::{CryptoProvider, aws_lc_rs};
use tokio_rustls::rustls::pki_types::pem::PemObject;
use tokio_rustls::rustls::pki_types::{CertificateDer, PrivateKeyDer};
use tokio_rustls::rustls::{ClientConfig, RootCertStore, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::transport::{Certificate, ClientTlsConfig, Identity, ServerTlsConfig};

/// The name in the certificate that all nodes share.
pub(crate) const NAME: &str = "localhost";

pub(crate) fn certificates() -> GeneratedCerts {
    certs::generate("bench", &[1], &[NAME.to_owned()]).expect("certificates")
}

/// For tonic, which chooses the cipher itself.
pub(crate) fn for_tonic(made: &GeneratedCerts) -> (ClientTlsConfig, ServerTlsConfig) {
    let ca = Certificate::from_pem(&made.ca.client_ca().cert);
    let own = &made.nodes[0].edge;
    (
        ClientTlsConfig::new().ca_certificate(ca).domain_name(NAME),
        ServerTlsConfig::new().identity(Identity::from_pem(&own.cert, &own.key)),
    )
}

/// For the bench's own transport, with the cipher that conveyor-raft uses.
pub(crate) fn ends(made: &GeneratedCerts) -> Result<(TlsConnector, TlsAcceptor), Box<dyn std::error::Error>> {
    let provider = Arc::new(CryptoProvider {
        cipher_suites: vec![aws_lc_rs::cipher_suite::TLS13_AES_128_GCM_SHA256],
        ..aws_lc_rs::default_provider()
    });
    let mut roots = RootCertStore::empty();
    let own = &made.nodes[0].edge;
    roots.add(CertificateDer::from_pem_slice(made.ca.client_ca().cert.as_bytes())?)?;
    let client = ClientConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_no_client_auth();
    let chain = vec![CertificateDer::from_pem_slice(own.cert.as_bytes())?];
    let server = ServerConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?
        .with_no_client_auth()
        .with_single_cert(chain, PrivateKeyDer::from_pem_slice(own.key.as_bytes())?)?;
    Ok((Arc::new(client).into(), Arc::new(server).into()))
}
