//! The sessions that `propose_once` keeps, on a node and in the Rust client.
//!
//! A session carries one command at a time, whose number is also its floor. So the response has all of the session's
//! room, and a command whose call was cancelled can no longer be applied once the next one has been.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};
use tokio::time::Instant;

use crate::concurrency::lock;
use crate::config::limits::SESSION_IDLE_US;
use crate::node::proposal::envelope::InSession;
use crate::types::{Incarnation, LogIndex};

/// The sessions of one pool. The cluster's limit is shared by all nodes and clients, so further calls wait.
const MAX_SESSIONS: usize = 1024;
/// A session is not used after this idle time. If it expired under a command whose first attempt was lost, the outcome
/// could not be learnt.
const MAX_IDLE: Duration = Duration::from_micros(SESSION_IDLE_US / 2);
/// A session's number rises by a random step up to this. A remote writer can send commands of any session. If it could
/// guess the next number, the pool's command would pass for a repetition of its own.
const MAX_STEP: u64 = 1 << 32;

/// Names a session. A cluster that is founded anew gives out the same indexes again.
#[derive(Clone, Copy, Debug, Hash)]
pub(crate) struct SessionId {
    pub(crate) index: LogIndex,
    /// The founding of its cluster, if a client was told it. A node never sees another cluster than its own.
    pub(crate) founding: Option<Incarnation>,
}

impl From<LogIndex> for SessionId {
    fn from(index: LogIndex) -> Self {
        Self { index, founding: None }
    }
}

/// Lends sessions, and opens another one when all are in use. Those that it no longer needs expire in the cluster.
#[derive(Debug)]
pub(crate) struct SessionPool {
    /// The last one is taken first, so that the surplus of a burst stays idle.
    idle: Mutex<Vec<OpenSession>>,
    /// A permit for each idle session, which makes callers wait in turn.
    idle_permits: Semaphore,
    /// A permit for each session that may still be opened.
    room: Arc<Semaphore>,
    /// The secret key of the steps.
    steps: RandomState,
}

#[derive(Debug)]
struct OpenSession {
    id: SessionId,
    /// The number of its current or last command.
    seq: u64,
    /// The cluster has seen the session at this time or later.
    renewed: Instant,
    _room: OwnedSemaphorePermit,
}

/// A session that is lent for one command. It returns to its pool when it is dropped.
#[derive(Debug)]
pub(crate) struct PooledSession {
    pool: Arc<SessionPool>,
    /// `None` once it is discarded.
    session: Option<OpenSession>,
    at: InSession,
    lent: Instant,
}

impl Default for SessionPool {
    fn default() -> Self {
        Self {
            idle: Mutex::default(),
            idle_permits: Semaphore::new(0),
            room: Arc::new(Semaphore::new(MAX_SESSIONS)),
            steps: RandomState::new(),
        }
    }
}

impl SessionPool {
    /// Lends an idle session, or one that `open` opens. If that fails, `pause_after` says when to try again, and a
    /// session that becomes idle meanwhile is taken instead. The caller limits the time.
    pub(crate) async fn take<I, E, F>(
        self: &Arc<Self>,
        open: impl Fn() -> F,
        mut pause_after: impl FnMut(&E) -> Option<Duration>,
    ) -> Result<PooledSession, E>
    where
        E: Send + 'static,
        I: Into<SessionId>,
        F: Future<Output = Result<I, E>> + Send + 'static,
    {
        loop {
            let room = tokio::select! {
                biased;
                session = self.next_idle() => return Ok(session),
                Ok(room) = Arc::clone(&self.room).acquire_owned() => room,
            };

            let pool = Arc::clone(self);
            let opening = open();
            let begun = Instant::now();
            // In a task, so that the session reaches the pool even if this call is cancelled.
            let opened = tokio::spawn(async move {
                opening.await.map(|id| pool.lend(OpenSession::new(id.into(), begun, room), begun))
            });
            let error = match opened.await {
                Ok(Ok(session)) => return Ok(session),
                Ok(Err(error)) => error,
                // The runtime is shutting down.
                Err(_) => std::future::pending().await,
            };

            let pause = pause_after(&error).ok_or(error)?;
            if let Ok(session) = tokio::time::timeout(pause, self.next_idle()).await {
                return Ok(session);
            }
        }
    }

    /// Lends an idle session if that needs no wait.
    pub(crate) fn try_take(self: &Arc<Self>) -> Option<PooledSession> {
        self.lend_idle(self.idle_permits.try_acquire().ok()?)
    }

    async fn next_idle(self: &Arc<Self>) -> PooledSession {
        loop {
            let permit = self.idle_permits.acquire().await;
            if let Some(session) = self.lend_idle(permit.expect("it is never closed")) {
                return session;
            }
        }
    }

    /// Takes the session that `permit` stands for, and drops it if it is too old or its numbers are used up.
    fn lend_idle(self: &Arc<Self>, permit: SemaphorePermit<'_>) -> Option<PooledSession> {
        permit.forget();
        let session = lock(&self.idle).pop()?;
        let now = Instant::now();
        let is_usable = now - session.renewed < MAX_IDLE && session.seq < u64::MAX / 2;
        is_usable.then(|| self.lend(session, now))
    }

    fn lend(self: &Arc<Self>, mut session: OpenSession, lent: Instant) -> PooledSession {
        session.seq += 1 + self.steps.hash_one(session.seq) % MAX_STEP;
        PooledSession {
            pool: Arc::clone(self),
            at: InSession { session: session.id.index, seq: session.seq, floor: session.seq },
            session: Some(session),
            lent,
        }
    }
}

impl OpenSession {
    fn new(id: SessionId, renewed: Instant, room: OwnedSemaphorePermit) -> Self {
        Self {
            id,
            // A cluster that was restored or founded anew may give the same ID to another client. With a random start,
            // one of the two is refused, and neither takes the other's response for its own.
            seq: RandomState::new().hash_one(id) >> 32,
            renewed,
            _room: room,
        }
    }
}

impl PooledSession {
    /// The session fields of the command.
    pub(crate) fn at(&self) -> InSession {
        self.at
    }

    /// Returns the session after its command was answered, which has put off its expiry.
    pub(crate) fn renew(mut self) {
        if let Some(session) = &mut self.session {
            session.renewed = self.lent;
        }
    }

    /// Forgets a session that the cluster refuses. The idle ones are most likely gone too.
    pub(crate) fn discard(mut self) {
        self.session = None;
        while let Ok(permit) = self.pool.idle_permits.try_acquire() {
            permit.forget();
            lock(&self.pool.idle).pop();
        }
    }
}

#[cfg(feature = "client")]
impl SessionPool {
    /// The idle sessions, each with a time at which the cluster had it.
    pub(crate) fn idle_sessions(&self) -> Vec<(SessionId, Instant)> {
        let idle = lock(&self.idle);
        idle.iter().map(|session| (session.id, session.renewed)).collect()
    }
}

#[cfg(feature = "client")]
impl PooledSession {
    pub(crate) fn id(&self) -> SessionId {
        self.session.as_ref().expect("discarding consumes it").id
    }
}

impl Drop for PooledSession {
    fn drop(&mut self) {
        if let Some(session) = self.session.take() {
            lock(&self.pool.idle).push(session);
            self.pool.idle_permits.add_permits(1);
        }
    }
}
