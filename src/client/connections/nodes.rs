//! The known nodes, the links to them, and which of them to avoid.

use std::borrow::Cow;
use std::collections::HashMap;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};

use super::link::{Link, NODE_TIMEOUT};
use super::members::Members;
use super::ping_limit::PingLimit;
use crate::client::error::ClientError;
use crate::concurrency::lock;
use crate::grpc::{ConnectError, EdgeIdentity};
use crate::proto::MembershipResponse;

/// While calls pass over a silent node, it is dialled this often in the background.
const REDIAL_INTERVAL: Duration = Duration::from_secs(1);
/// A dial that takes this long to fail counts as silence. A router reports a dead machine only after a while.
const SLOW_FAILURE: Duration = Duration::from_millis(500);
/// A dial ends by itself before this, unless it runs on a runtime that is idle.
const DIAL_LIMIT: Duration = NODE_TIMEOUT.saturating_add(SLOW_FAILURE);
/// For this long, no read begins at a node that another has overtaken.
const OVERTAKEN_FOR: Duration = Duration::from_secs(10);
const NO_MEMBER: &str = "it is no member of this client's cluster";

/// Receives the result of a dial.
type Dial = watch::Receiver<Option<Result<Link, String>>>;

#[derive(Debug, Default)]
pub(in crate::client) struct Nodes {
    pub(in crate::client) members: Arc<Members>,
    identity: Option<EdgeIdentity>,
    /// Without this, links have the windows of the HTTP/2 library.
    call_window: Option<u32>,
    links: Mutex<FxHashMap<String, Link>>,
    /// The dials that calls wait for, and when each has begun.
    dials: Mutex<HashMap<String, (Dial, Instant)>>,
    ping_limits: Arc<Mutex<HashMap<String, PingLimit>>>,
    /// The silent nodes, each with the earliest time of its next dial.
    silent: Mutex<HashMap<String, Instant>>,
    /// When a node that answers pings was last overtaken by another. It may be cut off from its cluster.
    overtaken: Mutex<HashMap<String, Instant>>,
    next: AtomicUsize,
    /// Certificate errors in a row, and the last one.
    not_accepted: Mutex<(u32, String)>,
}

impl Nodes {
    pub(in crate::client) fn new(endpoints: Vec<String>, identity: Option<EdgeIdentity>) -> Self {
        Self { members: Arc::new(Members::new(endpoints)), identity, ..Self::default() }
    }

    /// The same nodes with links of their own, for calls that must not share a connection with the others.
    pub(in crate::client) fn with_own_links(&self, call_window: Option<u32>) -> Arc<Self> {
        Arc::new(Self {
            call_window,
            members: Arc::clone(&self.members),
            ping_limits: Arc::clone(&self.ping_limits),
            ..Self::new(Vec::new(), self.identity.clone())
        })
    }

    /// Links of their own that may lead to any cluster, and whose failures do not affect the client's calls.
    pub(in crate::client) fn unchecked(&self) -> Arc<Self> {
        Arc::new(Self { ping_limits: Arc::clone(&self.ping_limits), ..Self::new(Vec::new(), self.identity.clone()) })
    }

    /// The endpoints for a call that begins now. They change if the client follows the members.
    pub(in crate::client) fn endpoints(&self) -> Cow<'_, [String]> {
        self.members.for_calls()
    }

    /// Number of endpoints, at least 1.
    pub(in crate::client) fn count(&self) -> u32 {
        u32::try_from(self.endpoints().len()).unwrap_or(u32::MAX).max(1)
    }

    /// The next endpoint, round-robin.
    pub(in crate::client) fn next(self: &Arc<Self>) -> String {
        self.nth(self.turn())
    }

    /// The next number for [`nth`](Self::nth).
    pub(in crate::client) fn turn(&self) -> usize {
        self.next.fetch_add(1, Ordering::Relaxed)
    }

    /// The endpoint at `nth` modulo their number. Silent ones count only if there is no other.
    pub(in crate::client) fn nth(self: &Arc<Self>, nth: usize) -> String {
        self.nth_best(nth, |endpoint| Some(self.avoids(endpoint))).unwrap_or_default()
    }

    /// The endpoint for the next attempt of a read, which is still open at the endpoints in `busy`.
    pub(in crate::client) fn next_for_read(self: &Arc<Self>, is_first: bool, busy: &[&str]) -> Option<String> {
        // Nearly every read finds all endpoints equal, and need not rank them.
        if busy.is_empty() && self.avoids_none() {
            let endpoints = self.endpoints();
            return endpoints.get(self.turn() % endpoints.len().max(1)).cloned();
        }
        self.nth_best(self.turn(), |endpoint| {
            let overtaken = lock(&self.overtaken).get(endpoint).copied();
            let is_behind = is_first && overtaken.is_some_and(|time| time.elapsed() < OVERTAKEN_FOR);
            (!busy.contains(&endpoint)).then(|| (self.avoids(endpoint), is_behind))
        })
    }

    fn avoids_none(&self) -> bool {
        let is_past = |overtaken: &Instant| overtaken.elapsed() >= OVERTAKEN_FOR;
        let has_silent = !lock(&self.silent).is_empty();
        !has_silent && lock(&self.overtaken).values().all(is_past)
    }

    /// Chooses round-robin among the endpoints with the lowest rank. Those without a rank are left out.
    fn nth_best<R: Ord + Copy>(&self, nth: usize, rank: impl Fn(&str) -> Option<R>) -> Option<String> {
        let endpoints = self.endpoints();
        let mut ranked: Vec<_> = endpoints.iter().filter_map(|endpoint| Some((rank(endpoint)?, endpoint))).collect();
        let best = ranked.iter().map(|(rank, _)| *rank).min()?;
        ranked.retain(|(rank, _)| *rank == best);
        Some(ranked[nth % ranked.len()].1.clone())
    }

    /// Whether the node is silent. If so, it is dialled in the background, so that no call has to find out
    /// when it is back.
    pub(in crate::client) fn avoids(self: &Arc<Self>, endpoint: &str) -> bool {
        let mut silent = lock(&self.silent);
        let Some(next_dial) = silent.get_mut(endpoint) else {
            return false;
        };
        if *next_dial <= Instant::now() {
            *next_dial = Instant::now() + REDIAL_INTERVAL;
            tokio::spawn(Arc::clone(self).dial(endpoint.to_owned()));
        }
        true
    }

    /// Drops the link to a silent node, and avoids that node.
    pub(in crate::client) fn note_silent(&self, endpoint: &str) {
        self.members.note_failure();
        lock(&self.links).remove(endpoint);
        lock(&self.silent).entry(endpoint.to_owned()).or_insert_with(Instant::now);
    }

    /// Notes that a node which was asked later has answered a read before this one.
    pub(in crate::client) fn note_overtaken(&self, endpoint: &str) {
        lock(&self.overtaken).insert(endpoint.to_owned(), Instant::now());
    }

    /// Whether to follow a hint to this endpoint. A client with a certificate is not redirected to a listener without
    /// TLS.
    pub(in crate::client) fn may_follow(&self, endpoint: &str) -> bool {
        !endpoint.is_empty() && (self.identity.is_none() || !is_plain(endpoint))
    }

    /// Whether new calls may go to `endpoint` on this link.
    pub(in crate::client) fn may_use(&self, endpoint: &str, link: &Link) -> bool {
        !link.pings_too_often()
            && !self.members.excludes(endpoint)
            && (!self.members.needs_check(endpoint) || link.is_pinned_and_open())
    }

    /// The link to `endpoint` for a call that begins now, if it is open and its node answers.
    pub(in crate::client) fn usable_link(&self, endpoint: &str) -> Option<Link> {
        let link = self.current_link(endpoint).filter(Link::begin_call)?;
        lock(&self.not_accepted).0 = 0;
        Some(link)
    }

    fn current_link(&self, endpoint: &str) -> Option<Link> {
        let open = lock(&self.links).get(endpoint).cloned();
        open.filter(|link| self.may_use(endpoint, link))
    }

    /// As [`usable_link`](Self::usable_link), and dials if there is no link.
    pub(in crate::client) async fn link(self: &Arc<Self>, endpoint: &str) -> Result<Link, String> {
        if self.members.excludes(endpoint) {
            return Err(format!("cannot use {endpoint}: {NO_MEMBER}"));
        }
        if let Some(link) = self.usable_link(endpoint) {
            return Ok(link);
        }
        if self.current_link(endpoint).is_some_and(|link| link.ignores_calls()) {
            self.note_silent(endpoint);
            return Err(no_answer(endpoint));
        }
        let mut dial = self.join_dial(endpoint);
        // After a timeout or the end of its runtime, the dial has no result.
        let _ = tokio::time::timeout(DIAL_LIMIT, dial.changed()).await;
        let dialled = dial.borrow().clone();
        dialled.unwrap_or_else(|| Err(no_answer(endpoint)))
    }

    /// Returns the dial in progress, or begins one. A connection for each of many concurrent reads would exhaust a
    /// proxy, and each failure would start them all again.
    fn join_dial(self: &Arc<Self>, endpoint: &str) -> Dial {
        let mut dials = lock(&self.dials);
        // A dial has lost its sender if its runtime has ended.
        if let Some((dial, begun)) = dials.get(endpoint)
            && dial.has_changed().is_ok()
            && begun.elapsed() < DIAL_LIMIT
        {
            return dial.clone();
        }

        let (done, dial) = watch::channel(None);
        dials.insert(endpoint.to_owned(), (dial.clone(), Instant::now()));
        drop(dials);

        let nodes = Arc::clone(self);
        let endpoint = endpoint.to_owned();
        // In a task, so that silence is also noticed if the callers give up sooner.
        tokio::spawn(async move {
            let dialled = Arc::clone(&nodes).dial(endpoint.clone()).await;
            lock(&nodes.dials).remove(&endpoint);
            done.send_replace(Some(dialled));
        });
        dial
    }

    /// Asks the node at `endpoint` for its ID, its leader and the members.
    pub(in crate::client) async fn membership(
        self: &Arc<Self>,
        endpoint: &str,
        until: Instant,
    ) -> Option<MembershipResponse> {
        let call = async { self.link(endpoint).await.ok()?.membership().await.ok() };
        let answer = timeout_at(until, call).await.ok().flatten();
        if answer.is_none() {
            self.forget(endpoint);
        }
        answer
    }

    /// Connects, and checks the cluster of an endpoint that a client which follows the members was not given.
    async fn open_link(&self, endpoint: &str) -> Result<Link, ConnectError> {
        let ping_limit = lock(&self.ping_limits).entry(endpoint.to_owned()).or_default().clone();
        let link = Link::open(endpoint, self.identity.as_ref(), ping_limit, self.call_window).await?;
        if !self.members.needs_check(endpoint) {
            return Ok(link);
        }

        // The channel would reconnect by itself, perhaps to another cluster that has taken over the address.
        link.pin_connection();
        let why = match link.membership().await {
            Ok(answer) if self.members.recognises(&answer) => return Ok(link),
            Ok(_) => NO_MEMBER.to_owned(),
            Err(status) => status.message().to_owned(),
        };
        Err(ConnectError::Unreachable { endpoint: endpoint.to_owned(), why })
    }

    async fn dial(self: Arc<Self>, endpoint: String) -> Result<Link, String> {
        let begun = Instant::now();
        let opened = tokio::time::timeout(NODE_TIMEOUT, self.open_link(&endpoint)).await;
        self.note_dial_result(&opened);
        if !matches!(opened, Ok(Ok(_))) {
            self.members.note_failure();
        }
        if matches!(opened, Ok(Ok(_) | Err(ConnectError::Certificate { .. }))) {
            lock(&self.silent).remove(&endpoint);
        } else if begun.elapsed() >= SLOW_FAILURE && !lock(&self.links).contains_key(&endpoint) {
            self.note_silent(&endpoint);
        }
        let opened = opened.map_err(|_| no_answer(&endpoint))?;
        let link = opened.map_err(|error| error.to_string())?;
        lock(&self.links).insert(endpoint.clone(), link.clone());
        Ok(link)
    }

    fn note_dial_result<T, E>(&self, opened: &Result<Result<T, ConnectError>, E>) {
        let mut noted = lock(&self.not_accepted);
        match opened {
            Ok(Err(error @ ConnectError::Certificate { .. })) => {
                *noted = (noted.0.saturating_add(1), error.to_string());
            }
            _ => noted.0 = 0,
        }
    }

    /// The error once every endpoint has failed because of a certificate, so that retrying does not help.
    pub(in crate::client) fn not_accepted(&self) -> Option<ClientError> {
        let endpoints = self.endpoints();
        // A silent endpoint is passed over, so it has no part in the count.
        let is_silent = |endpoint: &String| lock(&self.silent).contains_key(endpoint);
        let has_silent = endpoints.iter().any(is_silent);
        let noted = lock(&self.not_accepted);
        let all = noted.0 >= self.count() && !has_silent;
        all.then(|| ClientError::Certificate { why: noted.1.clone() })
    }

    /// Drops the link to `endpoint` after a failure, unless the node only [makes calls wait](Link::is_throttled).
    pub(in crate::client) fn forget(&self, endpoint: &str) {
        self.members.note_failure();
        let is_kept = |link: Link| link.is_throttled() && !link.ignores_calls();
        if self.current_link(endpoint).is_some_and(is_kept) {
            return;
        }
        let link = lock(&self.links).remove(endpoint);
        if link.is_some_and(|link| link.ignores_calls()) {
            self.note_silent(endpoint);
        }
    }

    /// Gives later calls to `endpoint` another link than this one, which has not failed.
    pub(in crate::client) fn retire(&self, endpoint: &str, link: &Link) {
        let mut links = lock(&self.links);
        let is_same = |current: &Link| Arc::ptr_eq(&current.channel, &link.channel);
        if links.get(endpoint).is_some_and(is_same) {
            links.remove(endpoint);
        }
    }

    /// Drops the links to all other endpoints.
    pub(in crate::client) fn keep_links_to(&self, endpoints: &[String]) {
        lock(&self.links).retain(|endpoint, _| endpoints.contains(endpoint));
    }
}

pub(in crate::client) fn no_answer(endpoint: &str) -> String {
    format!("{endpoint} does not answer")
}

/// Whether the endpoint has no TLS.
fn is_plain(endpoint: &str) -> bool {
    endpoint.starts_with("http://") || endpoint.starts_with("unix:")
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::pki::certs::generate;

    #[test]
    fn endpoints_take_turns() {
        let nodes = Arc::new(Nodes::new(vec!["a:1".into(), "b:1".into()], None));
        let asked: Vec<_> = (0..3).map(|_| nodes.next()).collect();
        assert_eq!(asked, ["a:1", "b:1", "a:1"]);
        assert_eq!(Arc::new(Nodes::new(Vec::new(), None)).next(), "");
    }

    /// The dial's callers had short deadlines, so none of them has waited long enough to see that it is stuck.
    #[tokio::test(start_paused = true)]
    async fn a_dial_that_is_stuck_on_an_idle_runtime_is_replaced() {
        let endpoint = "unix:/nonexistent";
        let nodes = Arc::new(Nodes::new(vec![endpoint.into()], None));
        let (_never_done, stuck) = watch::channel(None);
        lock(&nodes.dials).insert(endpoint.to_owned(), (stuck.clone(), Instant::now()));
        assert!(nodes.join_dial(endpoint).same_channel(&stuck));
        tokio::time::advance(DIAL_LIMIT).await;
        assert!(!nodes.join_dial(endpoint).same_channel(&stuck));
    }

    fn refused() -> Result<Result<(), ConnectError>, ()> {
        Ok(Err(ConnectError::Certificate { endpoint: "a:1".to_owned(), why: "expired".to_owned() }))
    }

    #[tokio::test]
    async fn a_member_with_a_bad_certificate_does_not_count_for_a_connected_endpoint() {
        let endpoint = "http://127.0.0.1:1";
        let nodes = Arc::new(Nodes::new(vec![endpoint.into()], None));
        lock(&nodes.links).insert(endpoint.to_owned(), Link::unused(endpoint));
        nodes.note_dial_result(&refused());
        nodes.link(endpoint).await.expect("it is open");
        assert!(nodes.not_accepted().is_none());
    }

    #[test]
    fn certificate_errors_are_final_once_every_endpoint_has_one() {
        let nodes = Nodes::new(vec!["a:1".into(), "b:1".into()], None);
        nodes.note_dial_result(&refused());
        assert!(nodes.not_accepted().is_none(), "the other one may do");
        nodes.note_dial_result(&Err::<Result<(), _>, ()>(()));
        nodes.note_dial_result(&refused());
        assert!(nodes.not_accepted().is_none(), "the other one may come back");
        nodes.note_dial_result(&refused());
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
