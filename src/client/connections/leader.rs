//! Finds the leader and follows the hints of followers.

use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::sync::{Arc, Mutex as StdMutex};
use std::time::Duration;

use tokio::sync::{Mutex, OnceCell};
use tokio::time::Instant;
use tonic::transport::Channel;

use super::link::Link;
use super::nodes::Nodes;
use crate::client::error::ClientError;
use crate::client::probe::Prober;
use crate::client::retry::Attempt;
use crate::client::streams::call_stream::{CallStream, StreamOutcome};
use crate::concurrency::lock;
use crate::proto::propose_outcome::Outcome;
use crate::types::Backoff;

/// The pauses of the search after failures in a row.
const BACKOFF: Backoff = Backoff::between(Duration::from_millis(5), Duration::from_millis(160));
/// A search for a node holds the state lock until it succeeds. Calls that give up a connection meanwhile only wait
/// this long for the lock.
const LOCK_TIMEOUT: Duration = Duration::from_millis(10);

/// A stream of commands that lasts as long as its connection, if the state machine's service has one.
pub(in crate::client) type ProposeStream = Arc<CallStream<Option<Outcome>>>;

/// A connection to the presumed leader.
#[derive(Debug)]
pub(in crate::client) struct Connection {
    pub(in crate::client) endpoint: String,
    pub(in crate::client) link: Link,
    pub(in crate::client) prober: Arc<Prober>,
    /// Opened by the first command.
    pub(in crate::client) stream: OnceCell<ProposeStream>,
    /// Set if the connection was given up while a search held the lock.
    left: AtomicBool,
}

impl Connection {
    pub(in crate::client) fn channel(&self) -> Channel {
        self.link.channel()
    }

    fn is_open(&self) -> bool {
        !self.left.load(Ordering::Relaxed) && self.stream.get().is_none_or(|stream| stream.is_open())
    }

    /// Notes that a call begins, unless the connection is of no more use.
    fn begin_call(&self, nodes: &Nodes) -> bool {
        self.is_open() && nodes.may_use(&self.endpoint, &self.link) && self.link.begin_call()
    }
}

#[derive(Debug)]
pub(in crate::client) struct Leader {
    pub(in crate::client) nodes: Arc<Nodes>,
    /// The links for probes, which must not queue behind commands.
    pub(in crate::client) probed: Arc<Nodes>,
    /// Off if followers forward commands, since the leader may not be reachable.
    follow_hints: bool,
    state: Mutex<State>,
    /// Failures in a row.
    failures: AtomicU32,
    /// The last error, reported at the deadline.
    last_error: StdMutex<String>,
}

#[derive(Debug, Default)]
struct State {
    current: Option<Arc<Connection>>,
    /// The leader's endpoint according to a follower.
    hint: Option<String>,
    /// The end of the search's pause. The call that holds the lock is the oldest, and often ends before that.
    pause_end: Option<Instant>,
}

impl Leader {
    pub(in crate::client) fn new(nodes: Arc<Nodes>, follow_hints: bool) -> Self {
        Self {
            probed: nodes.with_own_links(None),
            nodes,
            follow_hints,
            state: Mutex::default(),
            failures: AtomicU32::new(0),
            last_error: StdMutex::new("no node answered".to_owned()),
        }
    }

    /// The current connection, or a new one.
    pub(in crate::client) async fn connection(&self, until: Instant) -> Result<Arc<Connection>, ClientError> {
        // A timeout alone would return an open connection at any time.
        if Instant::now() >= until {
            return Err(self.deadline_error());
        }
        if let Some(connection) = self.current_connection() {
            return Ok(connection);
        }
        // Boxed, since every command in flight keeps this future and few have to search.
        Box::pin(tokio::time::timeout_at(until, self.find())).await.unwrap_or_else(|_| Err(self.deadline_error()))
    }

    /// The link of the current connection, for a client that makes no more calls.
    pub(in crate::client) fn take_link(&mut self) -> Option<Link> {
        let connection = self.state.get_mut().current.take()?;
        Some(connection.link.clone())
    }

    /// The open connection, without a timer: this is the path of nearly every command.
    pub(in crate::client) fn current_connection(&self) -> Option<Arc<Connection>> {
        let state = self.state.try_lock().ok()?;
        state.current.as_ref().filter(|connection| connection.begin_call(&self.nodes)).cloned()
    }

    async fn find(&self) -> Result<Arc<Connection>, ClientError> {
        // Waiting callers reuse what the first one finds.
        let mut state = self.state.lock().await;
        loop {
            if let Some(connection) = &state.current {
                if connection.begin_call(&self.nodes) {
                    return Ok(Arc::clone(connection));
                }
                self.nodes.forget(&connection.endpoint);
                self.note_failure("the connection to the leader broke or fell silent");
                state.current = None;
            }

            let failures = self.failures.load(Ordering::Relaxed);
            let end = Instant::now() + pause(failures, state.hint.is_some());
            tokio::time::sleep_until(*state.pause_end.get_or_insert(end)).await;
            state.pause_end = None;

            // Followers name a dead leader until they have elected another.
            let hint = state.hint.take().filter(|hint| !self.nodes.avoids(hint));
            let endpoint = hint.unwrap_or_else(|| self.nodes.next());

            match self.nodes.link(&endpoint).await {
                Ok(link) => {
                    state.current = Some(Arc::new(Connection {
                        endpoint,
                        link,
                        prober: Arc::default(),
                        stream: OnceCell::new(),
                        left: AtomicBool::new(false),
                    }));
                }
                Err(why) => {
                    self.note_failure(&why);
                    self.nodes.not_accepted().map_or(Ok(()), Err)?;
                }
            }
        }
    }

    /// Gives up a connection to a node that does not lead or refuses commands; `hint` may name the leader's endpoint.
    pub(in crate::client) async fn leave(&self, connection: &Arc<Connection>, hint: &str, why: &str) {
        let Ok(mut state) = tokio::time::timeout(LOCK_TIMEOUT, self.state.lock()).await else {
            connection.left.store(true, Ordering::Relaxed);
            return;
        };
        let is_current = state.current.as_ref().is_some_and(|current| Arc::ptr_eq(current, connection));
        // Many commands may find out at the same time.
        if !is_current {
            return;
        }

        state.current = None;
        state.hint = Some(hint.to_owned()).filter(|hint| self.follow_hints && self.nodes.may_follow(hint));
        if state.hint.is_none() {
            // Another member may know the leader, or be able to forward.
            self.nodes.members.note_failure();
        }
        self.note_failure(why);
    }

    /// Gives up a connection that seems broken, unless the node only [makes calls wait](Link::is_throttled).
    pub(in crate::client) async fn lost(&self, connection: &Arc<Connection>, why: &str) {
        if connection.link.is_throttled() {
            return;
        }
        self.nodes.forget(&connection.endpoint);
        self.leave(connection, "", why).await;
    }

    /// The node's answer to an attempt on a stream, for which it waits if that is overdue.
    ///
    /// # Errors
    /// How the attempt has ended without an answer. The connection is given up then.
    pub(in crate::client) async fn streamed_answer<A, T>(
        &self,
        mut outcome: StreamOutcome<A>,
        to: &Arc<Connection>,
        until: Instant,
    ) -> Result<A, Attempt<T>> {
        loop {
            match outcome {
                StreamOutcome::Overdue(later) | StreamOutcome::Part(_, later) => {
                    outcome = later.outcome_by(until).await
                }
                StreamOutcome::Answered(answer) => return Ok(answer),
                StreamOutcome::NotStarted(why) => {
                    self.lost(to, &why).await;
                    return Err(Attempt::elsewhere(why));
                }
                StreamOutcome::Lost(why) => {
                    self.lost(to, &why).await;
                    return Err(Attempt::Unknown(why));
                }
            }
        }
    }

    /// Resets the backoff after a success.
    pub(in crate::client) fn served(&self) {
        if self.failures.load(Ordering::Relaxed) > 0 {
            self.failures.store(0, Ordering::Relaxed);
        }
    }

    /// The error when nothing was done before the deadline.
    pub(in crate::client) fn deadline_error(&self) -> ClientError {
        ClientError::Deadline { why: lock(&self.last_error).clone() }
    }

    fn note_failure(&self, why: &str) {
        let mut noted = lock(&self.last_error);
        why.clone_into(&mut noted);
        self.failures.fetch_add(1, Ordering::Relaxed);
    }
}

/// The pause before the next node is tried.
fn pause(failures: u32, hinted: bool) -> Duration {
    match (failures, hinted) {
        // Two nodes may each take the other for the leader, so only the first hint is followed at once.
        (0, _) | (1, true) => Duration::ZERO,
        _ => BACKOFF.duration(failures - 1),
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use tonic::Status;

    use super::*;
    use crate::grpc::details::is_final;

    #[test]
    fn pauses_grow_and_only_the_first_hint_is_followed_at_once() {
        let ms = |failures, hinted| pause(failures, hinted).as_millis();
        assert_eq!([0, 1, 2, 3].map(|failures| ms(failures, true)), [0, 0, 10, 20]);
        assert_eq!([0, 1, 2, 3].map(|failures| ms(failures, false)), [0, 5, 10, 20]);
        assert_eq!(ms(u32::MAX, false), 160);
    }

    #[tokio::test]
    async fn an_open_connection_is_not_used_after_the_deadline() {
        let nodes = Arc::new(Nodes::new(Vec::new(), None));
        let leader = Leader::new(nodes, true);
        leader.state.lock().await.current = Some(Arc::new(unused("http://127.0.0.1:1")));
        leader.connection(Instant::now() + Duration::from_secs(5)).await.expect("it is open");
        let late = leader.connection(Instant::now()).await.map(drop);
        assert_matches!(late, Err(ClientError::Deadline { .. }));
    }

    /// A connection that is never made.
    fn unused(endpoint: &str) -> Connection {
        Connection {
            endpoint: endpoint.to_owned(),
            link: Link::unused(endpoint),
            prober: Arc::default(),
            stream: OnceCell::new(),
            left: AtomicBool::new(false),
        }
    }

    #[tokio::test]
    async fn giving_up_a_connection_does_not_wait_for_a_search() {
        // A port without a listener.
        let port = tokio::net::TcpSocket::new_v4().expect("a socket");
        port.bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let endpoint = format!("http://{}", port.local_addr().expect("bound"));
        let nodes = Arc::new(Nodes::new(vec![endpoint.clone()], None));
        let leader = Arc::new(Leader::new(nodes, true));

        let searching = Arc::clone(&leader);
        let until = Instant::now() + Duration::from_secs(5);
        let search = tokio::spawn(async move { searching.connection(until).await.map(drop) });
        while leader.state.try_lock().is_ok() {
            tokio::task::yield_now().await;
        }

        let gone = Arc::new(unused(&endpoint));
        let begun = Instant::now();
        leader.lost(&gone, "it is silent").await;
        assert!(begun.elapsed() < Duration::from_secs(1), "{:?}", begun.elapsed());
        assert!(!gone.is_open(), "it is not used again");
        search.abort();
    }

    #[test]
    fn only_refusals_of_the_caller_or_the_request_are_final() {
        use tonic::Code::{self, InvalidArgument, PermissionDenied, Unauthenticated, Unimplemented};
        let found: Vec<_> = (0..=16).map(Code::from_i32).filter(|code| is_final(&Status::new(*code, ""))).collect();
        assert_eq!(found, [InvalidArgument, PermissionDenied, Unimplemented, Unauthenticated]);
    }
}
