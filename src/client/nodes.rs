//! The known nodes and the connections to them.

use std::collections::{BTreeSet, HashMap};
use std::sync::Mutex;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use tonic::transport::Channel;

use super::error::ClientError;
use crate::concurrency::lock;
use crate::grpc::{ConnectError, EdgeIdentity, connect};

/// Connect timeout; after it another node is tried.
const CONNECT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct Nodes {
    endpoints: Vec<String>,
    identity: Option<EdgeIdentity>,
    channels: Mutex<HashMap<String, Channel>>,
    next: AtomicUsize,
    /// Certificate errors in a row, and the last one.
    not_accepted: Mutex<(u32, String)>,
}

impl Nodes {
    pub(super) fn new(endpoints: Vec<String>, identity: Option<EdgeIdentity>) -> Self {
        Self {
            endpoints,
            identity,
            channels: Mutex::default(),
            next: AtomicUsize::new(0),
            not_accepted: Mutex::default(),
        }
    }

    /// Number of endpoints, at least 1.
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.endpoints.len())
            .unwrap_or(u32::MAX)
            .max(1)
    }

    /// Whether `some` includes every endpoint.
    pub(super) fn are_among(&self, some: &BTreeSet<String>) -> bool {
        self.endpoints.iter().all(|it| some.contains(it))
    }

    /// The next endpoint, round-robin.
    pub(super) fn next(&self) -> String {
        self.nth(self.turn())
    }

    /// The next number for [`nth`](Self::nth).
    pub(super) fn turn(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// An endpoint, counted round and round.
    pub(super) fn nth(&self, nth: usize) -> String {
        let endpoint = self.endpoints.get(nth % self.endpoints.len().max(1));
        endpoint.cloned().unwrap_or_default()
    }

    /// Whether to follow a hint to this endpoint. A client with a certificate is not redirected to a listener without
    /// TLS.
    pub(super) fn may_follow(&self, endpoint: &str) -> bool {
        !endpoint.is_empty() && (self.identity.is_none() || !is_plain(endpoint))
    }

    /// The open connection to `endpoint`, or a new one.
    pub(super) async fn channel(&self, endpoint: &str) -> Result<Channel, String> {
        if let Some(channel) = lock(&self.channels).get(endpoint) {
            lock(&self.not_accepted).0 = 0;
            return Ok(channel.clone());
        }
        let opened = tokio::time::timeout(CONNECT, connect(endpoint, self.identity.as_ref())).await;
        self.note(&opened);
        let channel = match opened {
            Ok(Ok(channel)) => channel,
            Ok(Err(error)) => return Err(error.to_string()),
            Err(_) => return Err(format!("{endpoint} does not answer")),
        };
        lock(&self.channels).insert(endpoint.to_owned(), channel.clone());
        Ok(channel)
    }

    fn note<T, E>(&self, opened: &Result<Result<T, ConnectError>, E>) {
        let mut noted = lock(&self.not_accepted);
        match opened {
            Ok(Err(error @ ConnectError::Certificate { .. })) => {
                *noted = (noted.0.saturating_add(1), error.to_string());
            }
            _ => noted.0 = 0,
        }
    }

    /// The error once every endpoint has failed because of a certificate, so that retrying does not help.
    pub(super) fn not_accepted(&self) -> Option<ClientError> {
        let noted = lock(&self.not_accepted);
        let all = noted.0 >= self.count();
        all.then(|| ClientError::Certificate {
            why: noted.1.clone(),
        })
    }

    /// Drops the connection to `endpoint`.
    pub(super) fn forget(&self, endpoint: &str) {
        lock(&self.channels).remove(endpoint);
    }
}

/// Whether the endpoint has no TLS.
fn is_plain(endpoint: &str) -> bool {
    endpoint.starts_with("http://") || endpoint.starts_with("unix:")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::quic::certs::generate;

    #[test]
    fn endpoints_take_turns() {
        let nodes = Nodes::new(vec!["a:1".into(), "b:1".into()], None);
        let asked: Vec<_> = (0..3).map(|_| nodes.next()).collect();
        assert_eq!(asked, ["a:1", "b:1", "a:1"]);
        assert_eq!(Nodes::new(Vec::new(), None).next(), "");
    }

    fn refused() -> Result<Result<(), ConnectError>, ()> {
        Ok(Err(ConnectError::Certificate {
            endpoint: "a:1".to_owned(),
            why: "expired".to_owned(),
        }))
    }

    #[tokio::test]
    async fn a_member_with_a_bad_certificate_does_not_count_for_a_connected_endpoint() {
        let endpoint = "http://127.0.0.1:1";
        let nodes = Nodes::new(vec![endpoint.into()], None);
        let open = tonic::transport::Endpoint::from_static(endpoint).connect_lazy();
        lock(&nodes.channels).insert(endpoint.to_owned(), open);
        nodes.note(&refused());
        nodes.channel(endpoint).await.expect("it is open");
        assert!(nodes.not_accepted().is_none());
    }

    #[test]
    fn certificate_errors_are_final_once_every_endpoint_has_one() {
        let nodes = Nodes::new(vec!["a:1".into(), "b:1".into()], None);
        nodes.note(&refused());
        assert!(nodes.not_accepted().is_none(), "the other one may do");
        nodes.note(&Err::<Result<(), _>, ()>(()));
        nodes.note(&refused());
        assert!(
            nodes.not_accepted().is_none(),
            "the other one may come back"
        );
        nodes.note(&refused());
        let error = nodes.not_accepted().expect("both");
        assert!(error.to_string().contains("expired"), "{error}");
    }

    #[test]
    fn a_client_with_a_certificate_is_not_redirected_to_a_plain_listener() {
        let certs = generate("test", &[1], &[]).expect("certificates");
        let pair = &certs.nodes[0].edge;
        let (ca, crl) = (&certs.ca.client_ca().cert, certs.ca.client_crl());
        let identity = EdgeIdentity::from_pem(ca, &pair.cert, &pair.key, crl).expect("identity");
        let nodes = Nodes::new(Vec::new(), Some(identity));
        assert!(nodes.may_follow("https://a:1") && nodes.may_follow("a:1"));
        assert!(!nodes.may_follow("http://a:1") && !nodes.may_follow(""));
        assert!(!nodes.may_follow("unix:/run/a.sock"));
        let plain = Nodes::new(Vec::new(), None);
        assert!(plain.may_follow("http://a:1") && plain.may_follow("unix:/run/a.sock"));
    }
}
