//! Reloads secrets, certificates, keys, CA bundles and revocation lists of a running node.

use std::fmt::Display;
use std::os::unix::fs::MetadataExt;
use std::path::Path;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use tokio::sync::{mpsc, oneshot};

use super::certificates::{Certificates, Decision};
use super::failure::Failure;
use crate::grpc::Edge;
use crate::node::AnyNode;
use crate::pki::certs::IssueTime;

/// Interval at which the files are checked.
const INTERVAL: Duration = Duration::from_secs(2);

/// Asks for a reload at once, and takes its result.
pub(super) type Request = oneshot::Sender<Result<(), Failure>>;

/// Fingerprints of the files. Contents are compared, as modification times may be misleading; no key is kept.
#[derive(Clone)]
pub(super) struct Seen {
    at: IssueTime,
    peers: Vec<Content>,
    edge: Vec<Content>,
}

/// Mode, owner and SHA-256; none if the file cannot be read.
type Content = Option<(u32, u32, Vec<u8>)>;

impl Seen {
    pub(super) fn now(certificates: &Certificates) -> Self {
        Self {
            at: IssueTime::now(),
            peers: certificates.peer_files().iter().map(|path| content(path)).collect(),
            edge: certificates.edge_files().iter().map(|path| content(path)).collect(),
        }
    }
}

fn content(path: &Path) -> Content {
    let bytes = std::fs::read(path).ok()?;
    let metadata = std::fs::metadata(path).ok()?;
    let hash = digest(&SHA256, &bytes).as_ref().to_vec();
    Some((metadata.mode(), metadata.uid(), hash))
}

/// Checks the files every two seconds. Changed files are loaded once they have been stable for that long, so that a
/// certificate is not loaded without its key. A request loads all files at once.
///
/// It also renews an edge certificate from a secret if its dates do not fit the clock. The transport
/// does so for the peers.
pub(super) async fn run(
    certificates: &Certificates,
    started_with: Seen,
    requests: &mut mpsc::Receiver<Request>,
    node: &AnyNode,
    edge: &Edge,
) -> ! {
    let mut before = started_with.clone();
    let mut installed = started_with.clone();
    let mut peers = Watched::new("peers", started_with.peers);
    let mut clients = Watched::new("clients", started_with.edge);
    let mut last_kept = None;

    loop {
        let request = tokio::select! {
            () = tokio::time::sleep(INTERVAL) => None,
            Some(request) = requests.recv() => Some(request),
        };
        let at_once = request.is_some();
        let now = Seen::now(certificates);
        let settled = now.peers == before.peers && now.edge == before.edge;
        before = now.clone();
        if !at_once && !settled {
            continue;
        }

        let peers = peers.reload(now.peers, at_once, || {
            reload_peers(certificates, node).and_then(|()| reload_sessions(certificates, edge))
        });
        let is_due = certificates.edge_is_from_secret() && installed.at.needs_renewal();
        let is_new = at_once || is_due || now.edge != installed.edge;
        // A renewal that was refused is tried again anyway, without a further line in the log.
        let renews = is_due && !clients.refused;
        let clients = clients.reload(now.edge, at_once || renews, || {
            reload_edge(certificates, edge, is_new, &mut last_kept, || installed = before.clone())
                .inspect_err(|_| edge.revoke(&certificates.edge_revocations()))
        });

        if let Some(request) = request {
            let _ = request.send(peers.and(clients));
        }
    }
}

/// The files of one listener.
struct Watched {
    of: &'static str,
    last: Vec<Content>,
    refused: bool,
}

impl Watched {
    fn new(of: &'static str, last: Vec<Content>) -> Self {
        Self { of, last, refused: false }
    }

    /// Reloads files that changed, and retries refused ones: a certificate may become valid later. Each refusal
    /// is logged once.
    fn reload<E: Display>(
        &mut self,
        now: Vec<Content>,
        at_once: bool,
        reload: impl FnOnce() -> Result<(), E>,
    ) -> Result<(), E> {
        let new = at_once || now != self.last;
        if !new && !self.refused {
            return Ok(());
        }

        let result = reload();
        self.last = now;
        self.refused = result.is_err();
        if let (true, Err(why)) = (new, &result) {
            tracing::error!(of = self.of, %why, "certificates refused: the old ones stay in force");
        }
        result
    }
}

/// Of files that are refused, the revocations count.
fn reload_peers(certificates: &Certificates, node: &AnyNode) -> Result<(), Failure> {
    let reloaded = certificates.peers().and_then(|new| Ok(node.reload_credentials(new)?));
    if let (Err(_), Some(transport)) = (&reloaded, node.transport()) {
        transport.revoke(&certificates.peer_revocations());
    }
    reloaded.map(drop)
}

fn reload_sessions(certificates: &Certificates, edge: &Edge) -> Result<(), Failure> {
    if let Some(ids) = &edge.session_ids {
        ids.reload(&certificates.session_secret()?);
    }
    Ok(())
}

/// Installs what is usable. It also fails if the edge keeps only a part of the old files, so that it is tried again.
/// `last_kept` is what the last installation kept.
fn reload_edge(
    certificates: &Certificates,
    edge: &Edge,
    is_new: bool,
    last_kept: &mut Option<String>,
    on_install: impl FnOnce(),
) -> Result<(), Failure> {
    let Some(old) = edge.identity() else {
        return Ok(());
    };
    let Some(Decision { identity, kept }) = certificates.edge_after(&old)? else {
        return Ok(());
    };

    // A reload verifies every connection, so a retry with the same files makes none unless the decision changes.
    if is_new || kept.is_none() || kept != *last_kept {
        edge.reload(&identity)?;
        last_kept.clone_from(&kept);
        on_install();
    }
    kept.map_or(Ok(()), |kept| Err(Failure::new(kept)))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The server runs on the thread of the test, and so has its clock.
    #[cfg(feature = "conveyor")]
    #[tokio::test]
    async fn clients_can_connect_once_the_clock_of_a_node_with_a_secret_is_right() {
        use tonic_health::pb::{HealthCheckRequest, health_client::HealthClient};

        use crate::grpc::{EdgeIdentity, connect};
        use crate::pki::{certs::ClusterCa, tls::WRONG_CLOCK};
        use crate::quic::{ClientRole, Secret};

        let (dir, secret) = (tempfile::tempdir().unwrap(), Secret::generate().unwrap());
        secret.save(dir.path().join("secret")).unwrap();
        let settings = "node = { id = 1, data_dir = 'data' }
            peers = { single = true, cluster = 'test', secret_file = 'secret', listen = '127.0.0.1:0' }
            edge.listen = '127.0.0.1:0'
            wal = { allow_unsupported_fs = true, segment_bytes = 8388608 }";
        let file = dir.path().join("node.toml");
        std::fs::write(&file, settings).unwrap();
        let ca = ClusterCa::from_secret(&secret, "test").unwrap();
        let own = ca.issue_client(ClientRole::Reader, "reader").unwrap();
        let (trusted, crl) = (&ca.client_ca().cert, ca.client_crl());
        let identity = EdgeIdentity::from_pem(trusted, &own.cert, &own.key, crl).unwrap();

        WRONG_CLOCK.set(Some(Duration::from_secs(10)));
        let builder = crate::server::ServerBuilder::router().settings_file(file);
        let server = builder.start().await.unwrap();
        let node = server.node().await.unwrap();
        node.wait_until_leading().await.unwrap();
        let endpoint = node.leader().endpoint;

        let answers = async || {
            let channel = connect(&endpoint, Some(&identity)).await.ok()?;
            let request = HealthCheckRequest::default();
            HealthClient::new(channel).check(request).await.ok()
        };
        assert!(answers().await.is_none(), "its certificate ended in 1979");

        WRONG_CLOCK.set(None);
        let answered = async {
            while answers().await.is_none() {
                tokio::time::sleep(Duration::from_millis(100)).await;
            }
        };
        tokio::time::timeout(15 * INTERVAL, answered).await.unwrap();
        server.stop().await.unwrap();
    }

    #[test]
    fn refused_certificates_are_retried_until_they_are_valid() {
        let content = |byte| vec![Some((0o600, 0, vec![byte]))];
        let mut watched = Watched::new("peers", content(1));
        let mut reloads = |byte, at_once, result: Result<(), &'static str>| {
            let mut tried = false;
            let _ = watched.reload(content(byte), at_once, || {
                tried = true;
                result
            });
            tried
        };

        assert!(!reloads(1, false, Ok(())), "unchanged");
        assert!(reloads(2, false, Err("not valid yet")));
        assert!(reloads(2, false, Err("not valid yet")));
        assert!(reloads(2, false, Ok(())));
        assert!(!reloads(2, false, Ok(())), "in force");
        assert!(reloads(2, true, Ok(())), "SIGHUP");
    }
}
