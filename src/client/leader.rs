//! Finds the leader and follows the hints of followers.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex as StdMutex};
use std::time::Duration;

use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::error::ClientError;
use super::nodes::Nodes;
use super::propose_stream::ProposeStream;
use crate::concurrency::lock;
use crate::in_use::InUse;
use crate::proto::propose_outcome::Outcome;

/// First pause after a failure; doubled by each further failure in a row.
const PAUSE: Duration = Duration::from_millis(5);
const DOUBLINGS: u32 = 5;
/// A search for a node holds the state lock until it succeeds. Calls that give up a connection meanwhile only wait
/// this long for the lock.
const BRIEFLY: Duration = Duration::from_millis(10);

/// A connection to the presumed leader.
#[derive(Debug)]
pub(super) struct Connection {
    endpoint: String,
    channel: Channel,
    /// Opened by the first command.
    stream: OnceCell<ProposeStream>,
    /// Set if the connection was given up while a search held the lock.
    left: AtomicBool,
    /// The node before this one had no sessions and may be the leader, so this one is asked to forward.
    pub(super) is_detour: bool,
    /// The cluster's version according to a node that does not check versions itself, or 0.
    pub(super) reported_version: AtomicU32,
}

impl Connection {
    pub(super) fn channel(&self) -> Channel {
        self.channel.clone()
    }

    fn is_open(&self) -> bool {
        !self.left.load(Ordering::Relaxed) && self.stream.get().is_none_or(ProposeStream::is_open)
    }
}

#[derive(Debug)]
pub(super) struct Leader {
    nodes: Arc<Nodes>,
    /// Off if followers forward commands, since the leader may not be reachable.
    follow_hints: bool,
    in_use: InUse,
    state: Mutex<State>,
    /// Whether the next connection is a detour.
    needs_detour: AtomicBool,
    /// Failures in a row.
    failures: AtomicU32,
    /// The last error, reported at the deadline.
    why: StdMutex<String>,
}

#[derive(Debug, Default)]
struct State {
    current: Option<Arc<Connection>>,
    /// The leader's endpoint according to a follower.
    hint: Option<String>,
}

impl Leader {
    pub(super) fn new(nodes: Arc<Nodes>, follow_hints: bool, in_use: InUse) -> Self {
        Self {
            nodes,
            follow_hints,
            in_use,
            state: Mutex::default(),
            needs_detour: AtomicBool::new(false),
            failures: AtomicU32::new(0),
            why: StdMutex::new("no node answered".to_owned()),
        }
    }

    /// The current connection, or a new one.
    pub(super) async fn connection(&self, until: Instant) -> Result<Arc<Connection>, ClientError> {
        // A timeout alone would return an open connection at any time.
        if Instant::now() >= until {
            return Err(self.late());
        }
        let found = tokio::time::timeout_at(until, self.find()).await;
        found.unwrap_or_else(|_| Err(self.late()))
    }

    /// The stream of the current connection, or a new one.
    pub(super) async fn stream(
        &self,
        until: Instant,
    ) -> Result<(Arc<Connection>, ProposeStream), ClientError> {
        match self.open_stream() {
            Some(open) => Ok(open),
            None => Box::pin(self.new_stream(until)).await,
        }
    }

    async fn new_stream(
        &self,
        until: Instant,
    ) -> Result<(Arc<Connection>, ProposeStream), ClientError> {
        loop {
            let connection = self.connection(until).await?;
            let open = connection
                .stream
                .get_or_try_init(|| ProposeStream::open(connection.channel(), &self.in_use));
            match tokio::time::timeout_at(until, open).await {
                Ok(Ok(stream)) => {
                    let stream = stream.clone();
                    return Ok((connection, stream));
                }
                Ok(Err(status)) if is_final(&status) => {
                    return Err(ClientError::Refused(Box::new(status)));
                }
                Ok(Err(status)) => self.leave(&connection, "", status.message()).await,
                Err(_) => return Err(self.late()),
            }
        }
    }

    /// The open stream, without a timer: this is the path of nearly every command.
    fn open_stream(&self) -> Option<(Arc<Connection>, ProposeStream)> {
        let state = self.state.try_lock().ok()?;
        let connection = state.current.as_ref().filter(|it| it.is_open())?;
        let stream = connection.stream.get()?;
        Some((Arc::clone(connection), stream.clone()))
    }

    async fn find(&self) -> Result<Arc<Connection>, ClientError> {
        // Waiting callers reuse what the first one finds.
        let mut state = self.state.lock().await;
        loop {
            if let Some(connection) = &state.current {
                if connection.is_open() {
                    return Ok(Arc::clone(connection));
                }
                self.nodes.forget(&connection.endpoint);
                self.note("the stream to the leader broke");
                state.current = None;
            }
            let failures = self.failures.load(Ordering::Relaxed);
            tokio::time::sleep(pause(failures, state.hint.is_some())).await;
            let endpoint = state.hint.take().unwrap_or_else(|| self.nodes.next());
            match self.nodes.channel(&endpoint).await {
                Ok(channel) => {
                    state.current = Some(Arc::new(Connection {
                        endpoint,
                        channel,
                        stream: OnceCell::new(),
                        left: AtomicBool::new(false),
                        is_detour: self.needs_detour.swap(false, Ordering::Relaxed),
                        reported_version: AtomicU32::new(0),
                    }));
                }
                Err(why) => {
                    self.note(&why);
                    self.nodes.not_accepted().map_or(Ok(()), Err)?;
                }
            }
        }
    }

    /// Gives up a connection to a node that does not lead or refuses commands; `hint` may name the leader's endpoint.
    pub(super) async fn leave(&self, connection: &Arc<Connection>, hint: &str, why: &str) {
        let Ok(mut state) = tokio::time::timeout(BRIEFLY, self.state.lock()).await else {
            connection.left.store(true, Ordering::Relaxed);
            return;
        };
        let is_current = state
            .current
            .as_ref()
            .is_some_and(|current| Arc::ptr_eq(current, connection));
        // Many commands may find out at the same time.
        if !is_current {
            return;
        }
        state.current = None;
        state.hint =
            Some(hint.to_owned()).filter(|hint| self.follow_hints && self.nodes.may_follow(hint));
        self.note(why);
    }

    /// Gives up a connection to a node that refuses commands by this outcome. Returns whether it does.
    pub(super) async fn redirected(&self, connection: &Arc<Connection>, by: &Outcome) -> bool {
        let (endpoint, why) = match by {
            Outcome::NotLeader(hint) => (&hint.leader_endpoint, &hint.why),
            Outcome::ReplicaFailed(failed) => (&failed.leader_endpoint, &failed.what_to_do),
            _ => return false,
        };
        self.leave(connection, endpoint, why).await;
        true
    }

    /// Gives up a connection to a node without sessions, and adds it to those that the call has `met`. Any newer node
    /// can forward to it.
    ///
    /// # Errors
    /// If every endpoint is such a node.
    pub(super) async fn go_around(
        &self,
        connection: &Arc<Connection>,
        met: &mut BTreeSet<String>,
        refusal: &Status,
    ) -> Result<(), ClientError> {
        let endpoint = &connection.endpoint;
        let why = format!(
            "{endpoint} offers no sessions: for a state machine other than the router's they need release 0.1.4"
        );
        self.needs_detour.store(true, Ordering::Relaxed);
        self.leave(connection, "", &why).await;
        met.insert(endpoint.clone());
        if !self.nodes.are_among(met) {
            return Ok(());
        }
        let details = refusal.details().to_vec().into();
        Err(ClientError::Refused(Box::new(Status::with_details(
            refusal.code(),
            why,
            details,
        ))))
    }

    /// Gives up a connection that is broken.
    pub(super) async fn lost(&self, connection: &Arc<Connection>, why: &str) {
        self.nodes.forget(&connection.endpoint);
        self.leave(connection, "", why).await;
    }

    /// Resets the backoff after a success.
    pub(super) fn served(&self) {
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.store(0, Ordering::Relaxed);
        }
    }

    /// The error when nothing was done before the deadline.
    pub(super) fn late(&self) -> ClientError {
        let why = lock(&self.why);
        ClientError::Deadline { why: why.clone() }
    }

    fn note(&self, why: &str) {
        let mut noted = lock(&self.why);
        why.clone_into(&mut noted);
        self.failures.fetch_add(1, Ordering::Relaxed);
    }
}

/// The pause before the next node is tried.
fn pause(failures: u32, hinted: bool) -> Duration {
    match (failures, hinted) {
        // Two nodes may each take the other for the leader, so only the first hint is followed at once.
        (0, _) | (1, true) => Duration::ZERO,
        _ => PAUSE * (1 << (failures - 1).min(DOUBLINGS)),
    }
}

/// Whether another attempt or another node would give the same result.
pub(super) fn is_final(status: &Status) -> bool {
    matches!(
        status.code(),
        Code::Unauthenticated
            | Code::PermissionDenied
            | Code::Unimplemented
            | Code::InvalidArgument
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_and_only_the_first_hint_is_followed_at_once() {
        let ms = |failures, hinted| pause(failures, hinted).as_millis();
        assert_eq!(
            [0, 1, 2, 3].map(|failures| ms(failures, true)),
            [0, 0, 10, 20]
        );
        assert_eq!(
            [0, 1, 2, 3].map(|failures| ms(failures, false)),
            [0, 5, 10, 20]
        );
        assert_eq!(ms(u32::MAX, false), 160);
    }

    #[tokio::test]
    async fn an_open_connection_is_not_used_after_the_deadline() {
        let nodes = Arc::new(Nodes::new(Vec::new(), None));
        let leader = Leader::new(nodes, true, InUse::default());
        leader.state.lock().await.current = Some(Arc::new(unused("http://127.0.0.1:1")));
        let open = leader.connection(Instant::now() + Duration::from_secs(5));
        open.await.expect("it is open");
        let late = leader.connection(Instant::now()).await.map(drop);
        assert!(
            matches!(late, Err(ClientError::Deadline { .. })),
            "{late:?}"
        );
    }

    /// A connection that is never made.
    fn unused(endpoint: &str) -> Connection {
        let lazy = tonic::transport::Endpoint::from_shared(endpoint.to_owned());
        Connection {
            endpoint: endpoint.to_owned(),
            channel: lazy.expect("a URL").connect_lazy(),
            stream: OnceCell::new(),
            left: AtomicBool::new(false),
            is_detour: false,
            reported_version: AtomicU32::new(0),
        }
    }

    #[tokio::test]
    async fn giving_up_a_connection_does_not_wait_for_a_search() {
        // A port without a listener.
        let port = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let endpoint = format!("http://{}", port.local_addr().expect("bound"));
        drop(port);
        let nodes = Arc::new(Nodes::new(vec![endpoint.clone()], None));
        let leader = Arc::new(Leader::new(nodes, true, InUse::default()));
        let searching = Arc::clone(&leader);
        let until = Instant::now() + Duration::from_secs(5);
        let search = tokio::spawn(async move { searching.connection(until).await.map(drop) });
        while leader.state.try_lock().is_ok() {
            tokio::task::yield_now().await;
        }
        let gone = Arc::new(unused(&endpoint));
        let begun = Instant::now();
        leader.lost(&gone, "it is silent").await;
        assert!(
            begun.elapsed() < Duration::from_secs(1),
            "{:?}",
            begun.elapsed()
        );
        assert!(!gone.is_open(), "it is not used again");
        search.abort();
    }

    #[test]
    fn only_refusals_of_the_caller_or_the_request_are_final() {
        use Code::{InvalidArgument, PermissionDenied, Unauthenticated, Unimplemented};
        let codes = (0..=16).map(Code::from_i32);
        let found: Vec<_> = codes.filter(|it| is_final(&Status::new(*it, ""))).collect();
        assert_eq!(
            found,
            [
                InvalidArgument,
                PermissionDenied,
                Unimplemented,
                Unauthenticated
            ]
        );
    }
}
