//! Learns who the client of a new connection is, through TLS or from the kind of listener.

use std::cell::Cell;
use std::future::pending;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rustls::server::Acceptor;
use tokio::net::TcpStream;
use tokio_rustls::server::TlsStream;
use tokio_rustls::{LazyConfigAcceptor, TlsAcceptor};

use super::connections::{Connections, Registration};
use super::listener::{Accepted, is_own_user};
use super::overload::tally::Tally;
use super::overload::turns::Class;
use super::overload::{Flow, Overload};
use super::trust::Trust;
use crate::grpc::connect::Stream;
use crate::grpc::identity::{Authentication, Role};
use crate::grpc::tls::SHOWN;
use crate::pki::company::verifier::explain;

/// The time limit of the TLS handshake, and then of the HTTP/2 preface.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(5);
/// The same in a crowd. Its connections share the processors, so with the short limit all of them could fail, and come
/// back together.
const CROWDED_TIMEOUT: Duration = Duration::from_secs(30);
/// The connections at those steps that make a crowd.
const CROWD_HANDSHAKES: usize = 128;

/// How connections are secured.
pub(crate) enum Security {
    Tls(Arc<Trust>),
    Plain { role: Role },
}

impl Security {
    /// The trust settings; none without TLS.
    pub(crate) fn trust(&self) -> Option<Arc<Trust>> {
        match self {
            Self::Tls(trust) => Some(Arc::clone(trust)),
            Self::Plain { .. } => None,
        }
    }
}

/// Completes when the time for one step of a handshake is over.
pub(super) async fn step_timeout(handshakes: &Tally) {
    tokio::time::sleep(HANDSHAKE_TIMEOUT).await;
    if handshakes.total() >= CROWD_HANDSHAKES {
        tokio::time::sleep(CROWDED_TIMEOUT - HANDSHAKE_TIMEOUT).await;
    }
}

/// # Errors
/// Why the client is refused; nothing if it closed the connection first, as checks of load balancers do.
pub(super) async fn handshake(
    accepted: Accepted,
    security: &Security,
    connections: &Arc<Connections>,
    overload: &Arc<Overload>,
) -> Result<(Box<dyn Stream>, Authentication, Registration), Option<String>> {
    let (stream, from) = match accepted {
        Accepted::Tcp(stream, from) => (stream, from),
        Accepted::Unix(stream) => {
            is_own_user(&stream)?;
            let Security::Plain { role } = *security else {
                return Err(Some("a unix socket has no TLS".to_owned()));
            };
            let caller = Authentication::Plain { role };
            return Ok((Box::new(stream), caller, connections.add(None)));
        }
    };

    stream.set_nodelay(true).map_err(|error| error.to_string())?;
    let trust = match security {
        Security::Plain { role } => {
            let caller = Authentication::Plain { role: *role };
            return Ok((Box::new(stream), caller, connections.add(None)));
        }
        Security::Tls(trust) => trust,
    };

    let in_force = trust.in_force();
    let accepting = async { (accept_tls(stream, &in_force.acceptor, overload).await, SHOWN.with(Cell::take)) };
    let (accepted, shown) = tokio::select! {
        biased;
        accepted = SHOWN.scope(Cell::default(), accepting) => accepted,
        () = step_timeout(&overload.handshakes) => return Err(Some("the TLS handshake took too long".to_owned())),
    };
    let naming = |why| with_names(why, shown.as_deref());
    let tls = accepted.map_err(|error| {
        let gone = [io::ErrorKind::UnexpectedEof, io::ErrorKind::ConnectionReset];
        (!gone.contains(&error.kind())).then(|| naming(format!("TLS: {}", explain(error))))
    })?;

    let chain = tls.get_ref().1.peer_certificates().unwrap_or_default();
    let chain: Vec<_> = chain.iter().map(|der| der.clone().into_owned()).collect();
    let (mut caller, registration) = trust.admit(&in_force, chain, from).map_err(naming)?;
    if let Authentication::Refused { why } = &mut caller {
        *why = naming(std::mem::take(why));
    }
    Ok((Box::new(tls), caller, registration))
}

/// Adds the names in a refused certificate. A stranger has chosen them, so their length is limited.
fn with_names(why: String, certificate: Option<&[u8]>) -> String {
    let Some(Ok((_, parsed))) = certificate.map(x509_parser::parse_x509_certificate) else {
        return why;
    };
    format!("{why} (subject: {:.200}; issuer: {:.200})", parsed.subject().to_string(), parsed.issuer().to_string())
}

/// The costly part waits for a turn of an overloaded edge. A client gets none until it has sent its whole hello, or
/// once it has left.
async fn accept_tls(
    stream: TcpStream,
    acceptor: &TlsAcceptor,
    overload: &Arc<Overload>,
) -> io::Result<TlsStream<TcpStream>> {
    let hello = LazyConfigAcceptor::new(Acceptor::default(), stream).await?;
    let mut flow = Flow::new(overload, Class::Handshake);
    tokio::select! {
        biased;
        error = departure(&hello.io) => return Err(error),
        () = flow.take_turn() => {}
    }
    hello.into_stream(Arc::clone(acceptor.config())).await
}

/// Completes when a client that waits for the server's hello closes its connection.
async fn departure(stream: &TcpStream) -> io::Error {
    match stream.peek(&mut [0]).await {
        Ok(0) => io::ErrorKind::UnexpectedEof.into(),
        // Early data hides the end.
        Ok(_) => pending().await,
        Err(error) => error,
    }
}

#[cfg(test)]
mod tests {
    use rustls::server::ResolvesServerCertUsingSni;
    use rustls::{ClientConfig, ClientConnection, RootCertStore, ServerConfig};
    use tokio::net::TcpListener;

    use super::*;
    use crate::pki::tls::provider;

    /// Sends a hello to a server without a certificate, so that a handshake fails with `InvalidData` once it is begun.
    async fn fail_handshake(overload: &Arc<Overload>, client_leaves: bool) -> io::ErrorKind {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("an address");
        let mut client = std::net::TcpStream::connect(address).expect("connected");
        let config = ClientConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("TLS 1.3")
            .with_root_certificates(RootCertStore::empty())
            .with_no_client_auth();
        let hello = ClientConnection::new(config.into(), address.ip().into());
        hello.expect("a client").write_tls(&mut client).expect("sent");
        let _staying = (!client_leaves).then_some(client);

        let config = ServerConfig::builder_with_provider(provider())
            .with_safe_default_protocol_versions()
            .expect("TLS 1.3")
            .with_no_client_auth()
            .with_cert_resolver(Arc::new(ResolvesServerCertUsingSni::new()));

        let (stream, _) = listener.accept().await.expect("accepted");
        let accepted = accept_tls(stream, &Arc::new(config).into(), overload).await;
        accepted.expect_err("no certificate").kind()
    }

    #[tokio::test]
    async fn an_overloaded_edge_begins_a_handshake_only_for_a_client_that_still_waits() {
        let overload = Overload::for_tests();
        overload.make_late();
        assert_eq!(fail_handshake(&overload, true).await, io::ErrorKind::UnexpectedEof);
        tokio::spawn(Arc::clone(&overload).run());
        assert_eq!(fail_handshake(&overload, false).await, io::ErrorKind::InvalidData);
    }

    #[tokio::test(start_paused = true)]
    async fn a_crowd_gets_more_time_for_its_handshakes() {
        for (count, limit) in [(2, HANDSHAKE_TIMEOUT), (128, CROWDED_TIMEOUT)] {
            let begun = tokio::time::Instant::now();
            step_timeout(&Tally::default().part(count)).await;
            assert_eq!(begun.elapsed().as_secs(), limit.as_secs());
        }
    }
}
