//! The Rust client of a cluster: finds and follows the leader, pipelines commands, and retries what is safe to retry.
//!
//! ```no_run
//! use conveyor_raft::client::{ClientOptions, TypedClient};
//! use conveyor_raft::{ApplyContext, InMemory, ReadConsistency, SerdeStateMachine};
//!
//! // The state machine that your nodes run.
//! #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
//! struct Counter(u64);
//!
//! impl SerdeStateMachine for Counter {
//!     type Command = u64;
//!     type Response = u64;
//!
//!     fn apply(&mut self, _: &ApplyContext, amount: u64) -> u64 {
//!         self.0 = self.0.saturating_add(amount);
//!         self.0
//!     }
//! }
//!
//! // The types of the state machine, of a query and of its answer.
//! type CounterClient = TypedClient<InMemory<Counter>, (), u64>;
//!
//! # async fn run() -> Result<(), Box<dyn std::error::Error>> {
//! let client = CounterClient::new(ClientOptions::load("client.toml")?)?;
//!
//! // Applied exactly once: retried until the outcome is known, whichever node leads.
//! let total = client.propose_once(&5).await?;
//!
//! // Any node answers, by the function of its `typed_queries`. The answer includes every command acknowledged before.
//! let (_index, now) = client.query(&(), ReadConsistency::Linearizable).await?;
//! assert!(now >= total);
//! client.close().await;
//! # Ok(())
//! # }
//! ```
//!
//! A [`TypedClient`] serves your own state machine. It is a thin layer over [`Client`], which has the calls that do not
//! depend on a state machine, and whose `propose`, `propose_once` and `watch` serve only Conveyor's router. Those need
//! the feature `router`.
//!
//! # Retries
//! | call | retried |
//! |---|---|
//! | command | while it has certainly entered no log: the node was not the leader, was overloaded or unreachable, or a GOAWAY has excluded the call |
//! | command of [`propose_once`](TypedClient::propose_once), a [batch](TypedClient::propose_batch) or a [session](TypedSession) | also when its outcome is unknown |
//! | read | always |
//! | [watch](TypedClient::watch) | continues at another node |
//! | upload of a backup ([`upload_backup`]) | continues at the last received offset |
//!
//! All attempts end at the deadline of [`ClientOptions`]. The client pings a node every second while a call is open,
//! and avoids one that has been silent for 2 s until it answers again. An endpoint that complains of too many pings, as
//! a gRPC proxy may, gets one every 15 s from then on. A plain channel from [`connect`](crate::grpc::connect) notices a
//! silent node only after 20 s.
//!
//! An attempt that is safe to repeat is *overdue* after 2 s. It stays open, and the client may send a *hedged request*
//! beside it; the first answer counts. An overdue read is hedged at the next endpoint, and runs once at each. For an
//! overdue command, the client first *probes* the nodes with small calls:
//!
//! | the command's endpoint | hedged request |
//! |---|---|
//! | is the leader, and answers | none, since it would only add load |
//! | is silent, or does not answer the probe | at the next endpoint |
//! | has been replaced as the leader | at the next endpoint |
//! | is a follower that forwards it | at the next endpoint, unless the link is still busy sending |
//! | gives the calls of one connection to several nodes | at the next or the same endpoint, up to three open attempts at each, unless the link is still busy sending |
//!
//! # Concurrent calls
//! Concurrent commands are applied in any order, and so is a command whose outcome was unknown. Put changes that depend
//! on each other into one command, or into a [batch](TypedClient::propose_batch).
//!
//! Concurrent queries, and concurrent commands in a session, share a stream. A call is unary if it is alone, has more
//! than 64 KiB, or is a retry. If a stream is refused or cut, as by a proxy, its calls are repeated as unary calls. A
//! batch of up to 32 commands shares the stream too, and otherwise has one of its own. If the node has no stream left,
//! the batch sends one command at a time.
//!
//! A stream takes calls for a second or up to 1 MiB, so a balancer still spreads them, and the default size limit of
//! nginx lets the stream pass. A slow call holds up no other, but the calls of a stream wait while it sends 16 large
//! answers. [`TypedClient::propose`] says how commands without a session travel.
//!
//! A [`Client`] is cheap to clone, needs a tokio runtime, and connects with its first call.

mod at_leader;
mod attempts;
mod connections;
#[cfg(feature = "router")]
#[path = "../conveyor/client/mod.rs"]
mod conveyor;
mod error;
mod failures;
mod foundings;
mod hedge;
mod machine;
mod machine_attempts;
mod probe;
mod reads;
mod retry;
mod room;
mod sessions;
pub(crate) mod settings;
mod status;
mod streams;
mod typed;
mod upload;
mod watches;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::Instant;

#[cfg(feature = "router")]
pub use conveyor::{Numbered, Pages, ReadCall, StateAt, WatchNews, Watcher};
pub use error::ClientError;
#[cfg(feature = "commands")]
pub(crate) use machine_attempts::EncodedCommand;
pub use sessions::numbered::NumberedCommand;
pub use sessions::numbers::BATCH;
pub use sessions::session::Session;
pub use settings::ClientSettingsError;
pub use status::{ClusterStatus, MemberStatus};
pub use typed::{TypedClient, TypedSession};
pub use upload::{UploadOptions, upload_backup};
pub use watches::watcher::{MachineNews, MachineWatcher, WatchFailure};

use crate::grpc::{ConnectError, EdgeIdentity, check};
use crate::in_use::InUse;
use crate::session::pool::SessionPool;
use connections::leader::Leader;
use connections::nodes::Nodes;
use foundings::Foundings;
use sessions::calls::Services;

/// Longer deadlines are shortened to this, since no clock could represent their end.
const MAX_DEADLINE: Duration = Duration::from_secs(365 * 24 * 3600);

/// Settings of a client.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// Endpoints of nodes: `https://HOST:PORT`, or `http://HOST:PORT` and `unix:PATH` for listeners without TLS. One is
    /// enough to find the leader, as long as that node is reachable. To outlive these nodes, call
    /// [`Client::follow_members`].
    pub endpoints: Vec<String>,
    /// The client's certificate, for `https`.
    pub identity: Option<EdgeIdentity>,
    /// Timeout of a call with all its attempts. Default 5 s; nodes wait at most 60 s.
    pub deadline: Duration,
    /// Commands in flight; further calls wait. Default 4,096. Those of one batch count as at most 256.
    pub under_way: usize,
    /// Longest time without a command after which an idle [`Session`] is kept alive. Default 3 min; sessions expire
    /// after ten. `None` lets idle sessions expire.
    pub keep_sessions: Option<Duration>,
    /// Lets followers forward commands to the leader, for clients that cannot reach every node. Default false.
    pub forward: bool,
}

impl ClientOptions {
    /// The default settings with these endpoints and this certificate.
    pub fn new(endpoints: impl IntoIterator<Item = impl Into<String>>, identity: Option<EdgeIdentity>) -> Self {
        Self {
            endpoints: endpoints.into_iter().map(Into::into).collect(),
            identity,
            deadline: Duration::from_secs(5),
            under_way: 4096,
            keep_sessions: Some(Duration::from_secs(180)),
            forward: false,
        }
    }
}

/// A client of one cluster. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Client {
    inner: Arc<Inner>,
}

#[derive(Debug)]
struct Inner {
    deadline: Duration,
    keep_sessions: Option<Duration>,
    forward: bool,
    nodes: Arc<Nodes>,
    /// Connections for watches, so that a slow watcher does not block commands.
    /// The first have narrow windows, and the second wide ones.
    watches: [Arc<Nodes>; 2],
    /// The places for watchers with a wide window.
    wide_watchers: Arc<Semaphore>,
    leader: Leader,
    /// The task of [`Client::follow_members`], which ends when this is dropped.
    poller: OnceLock<JoinSet<()>>,
    sessions: Arc<SessionPool>,
    /// Where the sessions of that pool were opened, and so are closed.
    pool_services: OnceLock<Services>,
    foundings: Foundings,
    /// A response that could not be decoded has been logged.
    has_logged_undecodable: AtomicBool,
    /// The number of permits in `room`.
    under_way: usize,
    /// A permit for each command in flight.
    room: Arc<Semaphore>,
    in_use: InUse,
}

impl Client {
    /// Creates a client. It connects with its first call.
    ///
    /// # Errors
    /// If there is no endpoint, one is invalid, or the certificate cannot be used.
    pub fn new(options: ClientOptions) -> Result<Self, ConnectError> {
        let identity = options.identity.as_ref();
        if options.endpoints.is_empty() {
            return Err(ConnectError::Endpoint { endpoint: String::new() });
        }
        for endpoint in &options.endpoints {
            check(endpoint, identity)?;
        }

        let nodes = Arc::new(Nodes::new(options.endpoints, options.identity));
        let under_way = options.under_way.clamp(1, Semaphore::MAX_PERMITS);
        let in_use = InUse::default();
        Ok(Self {
            inner: Arc::new(Inner {
                deadline: options.deadline.min(MAX_DEADLINE),
                keep_sessions: options.keep_sessions,
                forward: options.forward,
                leader: Leader::new(Arc::clone(&nodes), !options.forward),
                watches: [watches::room::NARROW_WINDOW, watches::room::WIDE_WINDOW]
                    .map(|window| nodes.with_own_links(Some(window))),
                wide_watchers: Arc::new(Semaphore::new(watches::room::WIDE_WATCHERS)),
                nodes,
                poller: OnceLock::new(),
                sessions: Arc::default(),
                pool_services: OnceLock::new(),
                foundings: Foundings::default(),
                has_logged_undecodable: AtomicBool::new(false),
                under_way,
                room: in_use.semaphore("commands under way", under_way),
                in_use,
            }),
        })
    }

    /// The budgets of this client that are in use, by name. All are 0 when the client is idle.
    #[doc(hidden)]
    pub fn in_use(&self) -> Vec<(&'static str, usize)> {
        self.inner.in_use.all()
    }

    /// The deadline of a call that starts now.
    fn until(&self) -> Instant {
        Instant::now() + self.inner.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_longest_deadline_is_valid() {
        let mut options = ClientOptions::new(["http://127.0.0.1:1"], None);
        options.deadline = Duration::MAX;
        let client = Client::new(options).expect("a client");
        assert!(client.until() > Instant::now());
    }
}
