//! Connects clients to the client edge of a node.

mod greeting;

use std::error::Error;
use std::io;
use std::iter::successors;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::ClientConfig;
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpStream, UnixStream};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tonic::codegen::http::Uri;
use tonic::codegen::http::uri::Scheme;
use tonic::transport::{Channel, Endpoint};

use super::tls::{ClientTls, EdgeIdentity, EdgeTlsError, check_edge_of};
use crate::pki::company::verifier::explain;
use crate::types::ClusterId;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
pub(crate) const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
/// A connection with open calls fails after this silence.
const MAX_SILENCE: Duration = Duration::from_secs(20);

/// Why a connection to a node failed.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConnectError {
    /// The endpoint is not `https://HOST:PORT`, `http://HOST:PORT` or `unix:PATH`.
    #[error("{endpoint:?} is not an endpoint; write https://HOST:PORT")]
    Endpoint {
        /// The endpoint.
        endpoint: String,
    },
    /// An `https` endpoint without a client certificate.
    #[error(
        "{endpoint} needs a client certificate: give --ca, --cert and --key, or --certs, or for a company's \
         certificates --company-ca, --company-cert and --company-key"
    )]
    NoIdentity {
        /// The endpoint.
        endpoint: String,
    },
    /// The certificates cannot be used.
    #[error(transparent)]
    Tls(#[from] EdgeTlsError),
    /// One side does not accept the other's certificate: it belongs to another cluster or CA, is expired or revoked,
    /// or has the wrong role. Trying again does not help until a certificate is replaced.
    #[error("{endpoint}: a certificate is not accepted: {why}")]
    Certificate {
        /// The endpoint.
        endpoint: String,
        /// Which certificate, and why.
        why: String,
    },
    /// The node cannot be reached.
    #[error("cannot reach {endpoint}: {why}")]
    Unreachable {
        /// The endpoint.
        endpoint: String,
        /// Why.
        why: String,
    },
}

/// Connects to the client edge at `endpoint`: `https://HOST:PORT` with `identity`, a client certificate of the
/// node's cluster; `http://HOST:PORT` for a listener without TLS; or `unix:PATH` for a unix socket. Without a
/// scheme, `https` is assumed.
///
/// The channel notices a silent node only after 20 s, so give your calls a timeout. A
/// [`Client`](crate::client::Client) leaves such a node after 2 s.
///
/// # Errors
/// See [`ConnectError`]. With TLS that includes a server that refuses the certificate.
pub async fn connect(endpoint: &str, identity: Option<&EdgeIdentity>) -> Result<Channel, ConnectError> {
    connect_with(endpoint, identity, KEEPALIVE_INTERVAL, None, Arc::new(Ok)).await
}

/// Wraps the byte stream of a new connection, or refuses it.
type Wrap = Arc<dyn Fn(Box<dyn Stream>) -> io::Result<Box<dyn Stream>> + Send + Sync>;

/// As [`connect`]. While calls are open, the node gets a ping after each `ping_interval` in which it has sent nothing.
///
/// `call_window` is the bytes that the node may send on a call before they are read. With it, the connection gets the
/// largest window that HTTP/2 allows, so that unread calls hold up no other.
pub(crate) async fn connect_with(
    endpoint: &str,
    identity: Option<&EdgeIdentity>,
    ping_interval: Duration,
    call_window: Option<u32>,
    wrap: Wrap,
) -> Result<Channel, ConnectError> {
    let (uri, transport) = prepare(endpoint, identity)?;
    let settings = endpoint_of(uri)
        .connect_timeout(CONNECT_TIMEOUT)
        .initial_stream_window_size(call_window)
        .initial_connection_window_size(call_window.map(|_| i32::MAX as u32))
        .http2_keep_alive_interval(ping_interval)
        .keep_alive_timeout(MAX_SILENCE - ping_interval);

    let connector = tower::service_fn(move |uri: Uri| {
        let transport = transport.clone();
        let wrap = Arc::clone(&wrap);
        async move { wrap(dial(&uri, transport).await?).map(TokioIo::new) }
    });
    settings.connect_with_connector(connector).await.map_err(|error| {
        let endpoint = endpoint.to_owned();
        match not_accepted(&error) {
            Some(why) => ConnectError::Certificate { endpoint, why },
            None => ConnectError::Unreachable { endpoint, why: root_cause(&error) },
        }
    })
}

/// Our connector does the TLS. If any crate of a program turns on tonic's own TLS, tonic refuses to dial `https`
/// without it. So it dials `http`, and only the requests name the true scheme.
fn endpoint_of(uri: Uri) -> Endpoint {
    let mut dialled = uri.clone().into_parts();
    dialled.scheme = Some(Scheme::HTTP);
    let dialled = Uri::from_parts(dialled).unwrap_or_else(|_| uri.clone());
    Endpoint::from(dialled).origin(uri)
}

/// A certificate was not accepted by either side.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct NotAccepted(String);

/// Finds [`NotAccepted`] among the causes of an error.
fn not_accepted(error: &(dyn Error + 'static)) -> Option<String> {
    successors(Some(error), |&error| error.source()).find_map(|error| {
        // The error inside an I/O error is not its source.
        let inner = error.downcast_ref::<io::Error>()?.get_ref()?;
        inner.downcast_ref().map(NotAccepted::to_string)
    })
}

/// Turns a TLS error about a certificate into [`NotAccepted`].
fn classify_tls_error(error: io::Error) -> io::Error {
    use rustls::AlertDescription as Alert;
    const RESTORED: &str = "the cluster may have been restored, and then its clients need its new CA and certificates";

    let inner = error.get_ref();
    let why = match inner.and_then(|inner| inner.downcast_ref::<rustls::Error>()) {
        Some(rustls::Error::AlertReceived(Alert::UnknownCA)) => {
            "the server reports UnknownCA for this client's certificate: its intermediates must follow it in its \
             file, and the node must trust its CA"
                .to_owned()
        }
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownIssuer)) => {
            format!(
                "the server's certificate is invalid: UnknownIssuer: this client must trust its CA, and its \
                 intermediates must follow it in the node's file; {RESTORED}"
            )
        }
        // The new CA has the name of the old one.
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::BadSignature)) => {
            format!("the server's certificate is invalid: BadSignature: it is from another CA; {RESTORED}")
        }
        Some(rustls::Error::InvalidCertificate(rustls::CertificateError::UnknownRevocationStatus)) => {
            "this client has no revocation list of the server's CA: copy that cluster's newest client-ca.crl beside \
             the CA's file, or name it with the key `crl` (a command also takes --crl)"
                .to_owned()
        }
        Some(rustls::Error::AlertReceived(
            alert @ (Alert::BadCertificate
            | Alert::UnsupportedCertificate
            | Alert::CertificateRevoked
            | Alert::CertificateExpired
            | Alert::CertificateUnknown
            | Alert::CertificateRequired
            | Alert::AccessDenied),
        )) => format!("the server reports {alert:?} for this client's certificate"),
        Some(rustls::Error::InvalidCertificate(why)) => {
            format!("the server's certificate is invalid: {}", explain(why))
        }
        _ => return error,
    };
    io::Error::other(NotAccepted(why))
}

/// Checks an endpoint and the identity for it without connecting.
pub(crate) fn check(endpoint: &str, identity: Option<&EdgeIdentity>) -> Result<(), ConnectError> {
    prepare(endpoint, identity).map(drop)
}

fn prepare(endpoint: &str, identity: Option<&EdgeIdentity>) -> Result<(Uri, Transport), ConnectError> {
    if let Some(path) = unix_path(endpoint) {
        // The URI only provides the host header; the connector uses the path.
        return Ok((Uri::from_static("http://localhost"), Transport::Unix(path)));
    }
    let uri = parse_endpoint(endpoint)?;
    let transport = match (uri.scheme_str(), identity) {
        (Some("https"), None) => {
            return Err(ConnectError::NoIdentity { endpoint: endpoint.to_owned() });
        }
        (Some("https"), Some(identity)) => Transport::Tls(identity.client()?),
        _ => Transport::Plain,
    };
    Ok((uri, transport))
}

/// The path in `unix:PATH` or `unix:///PATH`.
fn unix_path(endpoint: &str) -> Option<PathBuf> {
    let path = endpoint.strip_prefix("unix:")?;
    let path = match path.strip_prefix("//") {
        Some(absolute) if absolute.starts_with('/') => absolute,
        Some(_) => return None,
        None => path,
    };
    (!path.is_empty()).then(|| path.into())
}

fn parse_endpoint(endpoint: &str) -> Result<Uri, ConnectError> {
    let text = if endpoint.contains("://") { endpoint.to_owned() } else { format!("https://{endpoint}") };
    let refused = || ConnectError::Endpoint { endpoint: endpoint.to_owned() };
    let uri: Uri = text.parse().map_err(|_| refused())?;
    let scheme = matches!(uri.scheme_str(), Some("http" | "https"));
    let path = matches!(uri.path(), "" | "/") && uri.query().is_none();
    if scheme && path && uri.host().is_some_and(|host| !host.is_empty()) && uri.port_u16().is_some() {
        Ok(uri)
    } else {
        Err(refused())
    }
}

/// The last cause of an error; tonic's own text is only "transport error".
fn root_cause(error: &(dyn Error + 'static)) -> String {
    successors(error.source(), |&error| error.source()).last().unwrap_or(error).to_string()
}

/// A byte stream, encrypted or not.
pub(crate) trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// The transport of a connection.
#[derive(Clone)]
enum Transport {
    Plain,
    Tls(ClientTls),
    Unix(PathBuf),
}

async fn dial(uri: &Uri, transport: Transport) -> io::Result<Box<dyn Stream>> {
    let tls = match transport {
        Transport::Unix(path) => return Ok(Box::new(UnixStream::connect(path).await?)),
        Transport::Plain => None,
        Transport::Tls(tls) => Some(tls),
    };

    let incomplete = || io::Error::other("the endpoint has no host or port");
    let host = uri.host().ok_or_else(incomplete)?.trim_start_matches('[').trim_end_matches(']');
    let port = uri.port_u16().ok_or_else(incomplete)?;
    let addresses = crate::quic::resolve(&format!("{host}:{port}")).await?;
    let open = || async {
        let stream = TcpStream::connect(&*addresses).await?;
        stream.set_nodelay(true).map(|()| stream)
    };

    let stream = open().await?;
    let Some(tls) = tls else {
        return Ok(Box::new(stream));
    };

    let tls = tls.renewed();
    let name = ServerName::try_from(host.to_owned()).map_err(io::Error::other)?;
    let secured = handshake(stream, name.clone(), tls.config, tls.cluster).await;
    match (secured, tls.fallback) {
        (Err(error), Some(config)) if not_accepted(&error).is_some() => {
            handshake(open().await?, name, config, tls.cluster).await
        }
        (secured, _) => secured,
    }
}

async fn handshake(
    stream: TcpStream,
    name: ServerName<'static>,
    config: Arc<ClientConfig>,
    cluster: Option<ClusterId>,
) -> io::Result<Box<dyn Stream>> {
    let stream = TlsConnector::from(config).connect(name, stream).await.map_err(classify_tls_error)?;
    if let Some(cluster) = cluster {
        check_server(&stream, cluster)?;
    }
    Ok(Box::new(greeting::wait(stream).await.map_err(classify_tls_error)?))
}

fn check_server(stream: &TlsStream<TcpStream>, cluster: ClusterId) -> io::Result<()> {
    let refused = |why| io::Error::other(NotAccepted(why));
    let certificate = stream
        .get_ref()
        .1
        .peer_certificates()
        .and_then(<[_]>::first)
        .ok_or_else(|| refused("the server has no certificate".to_owned()))?;
    check_edge_of(cluster, certificate).map_err(refused)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;

    #[test]
    fn tonic_is_never_asked_to_dial_https() {
        for (given, dialled) in [
            ("node-1:50051", "http://node-1:50051/"),
            ("https://[::1]:443/", "http://[::1]:443/"),
            ("http://node-1:50051", "http://node-1:50051/"),
        ] {
            let endpoint = endpoint_of(parse_endpoint(given).expect("an endpoint"));
            assert_eq!(endpoint.uri().to_string(), dialled);
        }
    }

    #[test]
    fn a_list_of_another_ca_is_not_blamed_on_the_server() {
        let error = rustls::Error::from(rustls::CertificateError::UnknownRevocationStatus);
        let why = not_accepted(&classify_tls_error(io::Error::other(error))).expect("not accepted");
        assert!(why.contains("client-ca.crl"), "{why}");
    }

    #[test]
    fn endpoints_are_urls_with_a_port() {
        let scheme = |text: &str| parse_endpoint(text).map(|uri| uri.scheme_str() == Some("https"));
        assert_matches!(scheme("127.0.0.1:50051"), Ok(true));
        assert_matches!(scheme("https://node-1:50051"), Ok(true));
        assert_matches!(scheme("http://[::1]:50051/"), Ok(false));
        for wrong in ["", "node-1", "ftp://a:1", "https://a:1/path", "https://a:1/?query", "https://:1", "a b:1"] {
            assert!(scheme(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_unix_socket_is_named_by_its_path() {
        let path = |endpoint| unix_path(endpoint).map(|path| path.display().to_string());
        assert_eq!(path("unix:/run/a.sock").as_deref(), Some("/run/a.sock"));
        assert_eq!(path("unix:///run/a.sock").as_deref(), Some("/run/a.sock"));
        assert_eq!(path("unix:a.sock").as_deref(), Some("a.sock"));
        for wrong in ["unix:", "unix://host/a", "https://unix:1", "/run/a.sock"] {
            assert_eq!(path(wrong), None, "{wrong}");
        }
        assert!(prepare("unix:", None).is_err() && prepare("unix://host/a", None).is_err());
    }
}
