use std::assert_matches;
use std::io::Read;
use std::sync::Arc;

use rustls::{ServerConfig, ServerConnection};
use tokio::io::{AsyncReadExt, duplex};
use tokio::time::{sleep, timeout};

use super::*;
use crate::grpc::{ConnectError, EdgeIdentity, ExpectedServer, connect};
use crate::pki::company::test_ca::TestCa;

/// An empty frame of settings.
const SETTINGS: [u8; 9] = [0, 0, 0, 4, 0, 0, 0, 0, 0];

#[tokio::test(start_paused = true)]
async fn the_preface_is_sent_ahead_only_to_a_silent_server_and_never_twice() {
    for (silence_ms, expected) in [(249, &[][..]), (251, PREFACE), (4000, PREFACE)] {
        for piece in [1, 10, 24, 33] {
            let (near, mut far) = duplex(1024);
            let client = async {
                let mut stream = wait(near).await.expect("greeted");
                let mut first = [0; 9];
                stream.read_exact(&mut first).await.expect("read");
                assert_eq!(first, SETTINGS);

                let mut rest = &[PREFACE, &SETTINGS].concat()[..];
                while !rest.is_empty() {
                    let slices = [&[][..], &rest[..piece.min(rest.len())]].map(io::IoSlice::new);
                    rest = &rest[stream.write_vectored(&slices).await.expect("written")..];
                }
            };

            let server = async {
                let mut received = Vec::new();
                let silence = Duration::from_millis(silence_ms);
                timeout(silence, far.read_to_end(&mut received)).await.expect_err("still open");
                assert_eq!(received, expected);

                far.write_all(&SETTINGS).await.expect("written");
                far.read_to_end(&mut received).await.expect("read");
                assert_eq!(received, [PREFACE, &SETTINGS].concat());
            };

            tokio::join!(client, server);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn after_a_failed_write_the_reason_of_the_server_is_still_read() {
    let (reader, mut far) = duplex(64);
    let (writer, _) = duplex(64);
    let server = async move {
        sleep(2 * PREFACE_DELAY).await;
        far.shutdown().await.expect("closed");
    };
    let (greeted, ()) = tokio::join!(wait(tokio::io::join(reader, writer)), server);
    assert_eq!(greeted.err().map(|error| error.kind()), Some(io::ErrorKind::UnexpectedEof));
}

#[tokio::test(start_paused = true)]
async fn an_error_page_after_the_preface_is_no_greeting() {
    let (near, mut far) = duplex(1024);
    let server = async {
        far.read_exact(&mut [0; PREFACE.len()]).await.expect("read");
        far.write_all(b"HTTP/1.1 400 Bad Request\r\n\r\n").await.expect("written");
    };
    let (greeted, ()) = tokio::join!(wait(near), server);
    assert_eq!(greeted.err().expect("refused").to_string(), "the server does not speak HTTP/2");
}

/// A client, and a server that revokes it or not.
fn client_and_server(is_revoked: bool) -> (EdgeIdentity, Arc<ServerConfig>) {
    let ca = TestCa::new("company");
    let leaf = ca.issue(&["billing.test"]);
    let cas = ca.bundle_with(&ca.list(is_revoked.then_some(leaf.serial).as_slice()));
    let server = EdgeIdentity::from_company(ca.issue(&["127.0.0.1"]).certificate(), cas);
    let verifier = server.client_trust().expect("a trust").verifier();
    let client = EdgeIdentity::from_company(leaf.certificate(), ca.bundle());
    (client.expecting_server(ExpectedServer::DialledHost), server.server(verifier).expect("usable"))
}

#[tokio::test]
async fn a_server_that_waits_for_the_preface_is_reached_over_tls() {
    let (client, config) = client_and_server(false);
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let endpoint = listener.local_addr().expect("an address").to_string();

    let server = tokio::spawn(async move {
        let (stream, _) = listener.accept().await?;
        let mut stream = tokio_rustls::TlsAcceptor::from(config).accept(stream).await?;
        let mut received = [0; 24 + 9];
        stream.read_exact(&mut received[..24]).await?;
        stream.write_all(&SETTINGS).await?;
        stream.read_exact(&mut received[24..]).await?;
        Ok::<_, io::Error>((received, stream))
    });

    let _channel = connect(&endpoint, Some(&client)).await.expect("connected");
    let (received, _) = server.await.expect("no panic").expect("served");
    assert_eq!(received[..24], *PREFACE);
    assert_eq!(received[24 + 3], SETTINGS[3]);
}

/// The server closes with the preface unread, so the system resets the connection right after the alert.
#[tokio::test]
async fn the_refusal_of_a_slow_server_keeps_its_reason() {
    /// The head of the TLS record with the preface, which also holds its type and a tag of 16 bytes.
    const PREFACE_RECORD: [u8; 5] = [23, 3, 3, 0, 24 + 1 + 16];

    let (client, config) = client_and_server(true);
    let listener = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let endpoint = listener.local_addr().expect("an address").to_string();

    let server = std::thread::spawn(move || {
        let (mut stream, _) = listener.accept().expect("accepted");
        stream.set_nodelay(true).expect("set");
        let mut tls = ServerConnection::new(config).expect("a server");
        loop {
            let read = tls.read_tls(&mut Read::by_ref(&mut stream).take(1));
            assert_eq!(read.expect("read"), 1);
            if tls.process_new_packets().is_err() {
                break;
            }
            while tls.wants_write() {
                tls.write_tls(&mut stream).expect("written");
            }
        }

        let mut unread = [0; 4096];
        for _ in 0..1000 {
            let length = stream.peek(&mut unread).expect("open");
            if unread[..length].windows(5).any(|head| head == PREFACE_RECORD) {
                tls.write_tls(&mut stream).expect("written");
                return;
            }
            std::thread::sleep(Duration::from_millis(10));
        }
        panic!("no preface has come");
    });

    let refused = connect(&endpoint, Some(&client)).await.expect_err("revoked");
    assert_matches!(&refused, ConnectError::Certificate { why, .. } if why.contains("CertificateRevoked"));
    server.join().expect("no panic");
}
