//! A peer made of bare quinn and rustls, which can present any certificate and send any bytes.

use std::net::{SocketAddr, UdpSocket};
use std::sync::Arc;

use conveyor_raft::core::{AppendAck, AppendEntries, AppendStatus, Message, ReplicaState};
use conveyor_raft::quic::certs::PemPair;
use conveyor_raft::types::{ClusterId, Incarnation, LogId, NodeId};
use quinn::crypto::rustls::{QuicClientConfig, QuicServerConfig};
use quinn::{Connection, ConnectionError, Endpoint, RecvStream, SendStream};
use rustls::client::WebPkiServerVerifier;
use rustls::server::WebPkiClientVerifier;
use rustls::{ClientConfig, RootCertStore, ServerConfig};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, PrivateKeyDer};

pub(crate) const ALPN: &[u8] = b"conveyor-raft/1";

pub(crate) fn loopback() -> SocketAddr {
    SocketAddr::from(([127, 0, 0, 1], 0))
}

pub(crate) fn roots(ca: &str) -> Arc<RootCertStore> {
    let mut roots = RootCertStore::empty();
    let ca = CertificateDer::from_pem_slice(ca.as_bytes()).expect("CA");
    roots.add(ca).expect("CA");
    Arc::new(roots)
}

pub(crate) fn parts(pair: &PemPair) -> (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>) {
    let cert = CertificateDer::from_pem_slice(pair.cert.as_bytes()).expect("certificate");
    let key = PrivateKeyDer::from_pem_slice(pair.key.as_bytes()).expect("key");
    (vec![cert], key)
}

fn provider() -> Arc<rustls::crypto::CryptoProvider> {
    Arc::new(rustls::crypto::aws_lc_rs::default_provider())
}

/// TLS settings of a hand-made dialer.
pub(crate) fn client_tls(ca: &str, pair: Option<&PemPair>) -> ClientConfig {
    let verifier = WebPkiServerVerifier::builder_with_provider(roots(ca), provider()).build().expect("verifier");
    let builder = ClientConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("version")
        .with_webpki_verifier(verifier);
    let mut config = match pair {
        Some(pair) => {
            let (chain, key) = parts(pair);
            builder.with_client_auth_cert(chain, key).expect("key")
        }
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![ALPN.to_vec()];
    config
}

/// TLS settings of a hand-made acceptor, which asks for a certificate of that CA.
pub(crate) fn server_tls(ca: &str, pair: &PemPair) -> ServerConfig {
    let verifier = WebPkiClientVerifier::builder_with_provider(roots(ca), provider()).build().expect("verifier");
    let (chain, key) = parts(pair);
    let mut config = ServerConfig::builder_with_provider(provider())
        .with_protocol_versions(&[&rustls::version::TLS13])
        .expect("version")
        .with_client_cert_verifier(verifier)
        .with_single_cert(chain, key)
        .expect("key");
    config.alpn_protocols = vec![ALPN.to_vec()];
    config
}

pub(crate) fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().expect("runtime")
}

/// An endpoint that dials only, and keeps the code with which a connection was closed.
pub(crate) fn client_endpoint() -> Endpoint {
    let socket = UdpSocket::bind(loopback()).expect("bound");
    super::no_resets::endpoint(socket).expect("endpoint")
}

pub(crate) fn server_endpoint(tls: ServerConfig) -> Endpoint {
    let crypto = QuicServerConfig::try_from(tls).expect("suite");
    let config = quinn::ServerConfig::with_crypto(Arc::new(crypto));
    Endpoint::server(config, loopback()).expect("endpoint")
}

/// Dials `name` at `address`.
pub(crate) async fn connect(
    endpoint: &Endpoint,
    tls: ClientConfig,
    address: SocketAddr,
    name: &str,
) -> Result<Connection, ConnectionError> {
    let crypto = QuicClientConfig::try_from(tls).expect("suite");
    let config = quinn::ClientConfig::new(Arc::new(crypto));
    endpoint.connect_with(config, address, name).expect("dialled").await
}

/// What a hello says, with what matters to be set.
#[derive(Clone)]
pub(crate) struct RawHello {
    pub(crate) proto: (u16, u16),
    pub(crate) class: u8,
    pub(crate) feature_required: u32,
    pub(crate) cluster: ClusterId,
    pub(crate) node: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) to_node: NodeId,
    pub(crate) to_incarnation: Incarnation,
    pub(crate) epoch: u64,
    pub(crate) genesis: Incarnation,
    pub(crate) meta_seq: u64,
    pub(crate) extensions: Option<u8>,
}

impl RawHello {
    pub(crate) fn new(cluster: ClusterId, node: NodeId, to_node: NodeId) -> Self {
        Self {
            proto: (1, 1),
            class: 1,
            feature_required: 1,
            cluster,
            node,
            incarnation: Incarnation([node as u8; 16]),
            to_node,
            to_incarnation: Incarnation::NONE,
            epoch: 1000,
            genesis: Incarnation::NONE,
            meta_seq: 0,
            extensions: None,
        }
    }

    pub(crate) fn bytes(&self) -> Vec<u8> {
        let mut out = b"cnvyraft".to_vec();
        out.extend((156 + u16::from(self.extensions.is_some())).to_le_bytes());
        out.extend(self.proto.0.to_le_bytes());
        out.extend(self.proto.1.to_le_bytes());
        out.extend([self.class, 0]);
        out.extend(1u32.to_le_bytes());
        out.extend(self.feature_required.to_le_bytes());
        out.extend(self.cluster.0);
        out.extend(self.node.to_le_bytes());
        out.extend(self.incarnation.0);
        out.extend(self.to_node.to_le_bytes());
        out.extend(self.to_incarnation.0);
        out.extend(self.epoch.to_le_bytes());
        out.extend((3u32 << 20).to_le_bytes());
        out.extend(((2u32 << 20) + (64 << 10)).to_le_bytes());
        out.extend((4u32 << 20).to_le_bytes());
        out.extend(50u32.to_le_bytes());
        out.extend(0u64.to_le_bytes());
        out.extend(150u32.to_le_bytes());
        out.extend(0u32.to_le_bytes());
        assert_eq!(out.len(), 128);
        out.extend(self.genesis.0);
        out.extend(self.meta_seq.to_le_bytes());
        out.extend([0; 4]);
        out.extend(self.extensions);
        out
    }
}

/// Says hello on a new stream and waits for the answer, which is returned whole.
pub(crate) async fn greet(
    connection: &Connection,
    hello: &RawHello,
) -> Result<(SendStream, RecvStream, Vec<u8>), ConnectionError> {
    let (mut send, mut recv) = connection.open_bi().await?;
    if send.write_all(&hello.bytes()).await.is_err() {
        return Err(connection.closed().await);
    }
    let mut answer = vec![0; 128];
    if recv.read_exact(&mut answer).await.is_err() {
        return Err(connection.closed().await);
    }
    let len = usize::from(u16::from_le_bytes([answer[8], answer[9]]));
    answer.resize(len, 0);
    if recv.read_exact(&mut answer[128..]).await.is_err() {
        return Err(connection.closed().await);
    }
    Ok((send, recv, answer))
}

/// The application code with which the peer closed.
pub(crate) fn close_code(error: &ConnectionError) -> Option<u64> {
    match error {
        ConnectionError::ApplicationClosed(close) => Some(close.error_code.into_inner()),
        _ => None,
    }
}

/// Says that everything of `to` is durable.
pub(crate) fn ack(to: &AppendEntries, incarnation: Incarnation) -> Message {
    Message::AppendAck(AppendAck {
        term: to.term,
        incarnation,
        epoch: to.epoch,
        seq: to.seq,
        match_index: to.prev.index + u64::from(to.count),
        conflict: LogId::default(),
        sent_at: to.sent_at,
        status: AppendStatus::Matched,
        state: ReplicaState::Member,
    })
}
