//! The sessions that `propose_once` and `propose_batch` keep, on a node and in the Rust client.
//!
//! A session carries one call at a time, whose first open command is also its floor. So the
//! responses have all of the session's room, and a command whose call was cancelled can no longer be applied once one
//! of the next call has been.

use std::hash::{BuildHasher, RandomState};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::Instant;

use super::failure::AttemptError;
use super::round::Round;
use crate::concurrency::lock;
use crate::config::limits::SESSION_IDLE_US;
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

/// Lends sessions, and opens another one when all are in use. Those that it no longer needs expire in the cluster,
/// or make way for new ones if its table is full.
#[derive(Debug)]
pub(crate) struct SessionPool {
    /// The last one is taken first, so that the surplus of a burst stays idle.
    idle: Mutex<Vec<OpenSession>>,
    /// A permit for each idle session, which makes callers wait in turn.
    idle_permits: Semaphore,
    /// A permit for each [`Turn`]. A call opens a session only if none is idle, so this limits the sessions too.
    turns: Semaphore,
    /// The secret key of the steps.
    steps: RandomState,
}

#[derive(Clone, Copy, Debug)]
struct OpenSession {
    id: SessionId,
    /// No higher number has been sent. A command with a lower one would pass for a repetition.
    highest: u64,
    /// The cluster has seen the session at this time or later.
    renewed: Instant,
}

/// The right to hold or to open one session of a pool.
#[derive(Debug)]
pub(crate) struct Turn {
    pool: Arc<SessionPool>,
    has_ended: bool,
}

/// A session that is lent with one window of numbers. It returns to its pool when it is dropped.
#[derive(Debug)]
pub(crate) struct PooledSession {
    /// It ends after the session has returned, so that the next call finds that.
    turn: Turn,
    session: OpenSession,
    is_discarded: bool,
    /// The number of the first open command, which is also the floor.
    first: u64,
    lent: Instant,
}

impl Default for SessionPool {
    fn default() -> Self {
        Self {
            idle: Mutex::default(),
            idle_permits: Semaphore::new(0),
            turns: Semaphore::new(MAX_SESSIONS),
            steps: RandomState::new(),
        }
    }
}

impl SessionPool {
    /// Waits until fewer than [`MAX_SESSIONS`] calls have a turn, for the time that is `left`. Thousands of calls may
    /// wait here, so each is in one queue only and allocates nothing.
    pub(crate) async fn turn(self: &Arc<Self>, left: impl FnOnce() -> Duration) -> Option<Turn> {
        if self.turns.try_acquire().map(SemaphorePermit::forget).is_err() {
            let permit = tokio::time::timeout(left(), self.turns.acquire()).await.ok()?;
            permit.expect("it is never closed").forget();
        }
        Some(Turn { pool: Arc::clone(self), has_ended: false })
    }

    /// Takes the session that `permit` stands for, and drops it if it is too old or its numbers are used up.
    fn pop_idle(&self, permit: SemaphorePermit<'_>, now: Instant) -> Option<OpenSession> {
        permit.forget();
        let session = lock(&self.idle).pop()?;
        (now - session.renewed < MAX_IDLE && session.highest < u64::MAX / 2).then_some(session)
    }

    /// Removes the idle sessions, and returns each with a time at which the cluster had it.
    pub(crate) fn take_idle(&self) -> Vec<(SessionId, Instant)> {
        let take = || {
            self.idle_permits.try_acquire().ok()?.forget();
            lock(&self.idle).pop()
        };
        std::iter::from_fn(take).map(|session| (session.id, session.renewed)).collect()
    }
}

impl Turn {
    /// Lends an idle session if that needs no wait.
    pub(crate) fn try_take(self) -> Result<PooledSession, Self> {
        let now = Instant::now();
        let pool = &self.pool;
        let idle =
            std::iter::from_fn(|| pool.idle_permits.try_acquire().ok()).find_map(|idle| pool.pop_idle(idle, now));
        match idle {
            Some(session) => Ok(self.lend(session, now)),
            None => Err(self),
        }
    }

    /// Lends a session that `open` opens. If that fails, `pause_after` says when to try again, and a session that
    /// becomes idle meanwhile is taken instead. The caller limits the time.
    pub(crate) async fn open<I, E, F>(
        self,
        open: impl Fn() -> F,
        mut pause_after: impl FnMut(&E) -> Option<Duration>,
    ) -> Result<PooledSession, E>
    where
        E: Send + 'static,
        I: Into<SessionId>,
        F: Future<Output = Result<I, E>> + Send + 'static,
    {
        let mut turn = self;
        loop {
            let opening = open();
            let begun = Instant::now();
            // In a task, so that the session reaches the pool even if this call is cancelled.
            let opened = tokio::spawn(async move {
                match opening.await {
                    Ok(id) => Ok(turn.lend(OpenSession::new(id.into(), begun), begun)),
                    Err(error) => Err((turn, error)),
                }
            });
            let (unused, error) = match opened.await {
                Ok(Ok(session)) => return Ok(session),
                Ok(Err(failed)) => failed,
                // The runtime is shutting down.
                Err(_) => std::future::pending().await,
            };
            turn = unused;

            let pause = pause_after(&error).ok_or(error)?;
            let idle = tokio::time::timeout(pause, turn.pool.idle_permits.acquire()).await;
            let now = Instant::now();
            let idle = idle.ok().and_then(|idle| turn.pool.pop_idle(idle.expect("it is never closed"), now));
            if let Some(session) = idle {
                return Ok(turn.lend(session, now));
            }
        }
    }

    fn lend(self, mut session: OpenSession, lent: Instant) -> PooledSession {
        session.highest += 1 + self.pool.steps.hash_one(session.highest) % MAX_STEP;
        PooledSession { turn: self, session, is_discarded: false, first: session.highest, lent }
    }

    fn end(&mut self) {
        if !std::mem::replace(&mut self.has_ended, true) {
            self.pool.turns.add_permits(1);
        }
    }
}

impl Drop for Turn {
    fn drop(&mut self) {
        self.end();
    }
}

impl OpenSession {
    fn new(id: SessionId, renewed: Instant) -> Self {
        Self {
            id,
            // A cluster that was restored or founded anew may give the same ID to another client. With a random start,
            // one of the two is refused, and neither takes the other's response for its own.
            highest: RandomState::new().hash_one(id) >> 32,
            renewed,
        }
    }
}

impl PooledSession {
    pub(crate) fn id(&self) -> SessionId {
        self.session.id
    }

    /// The number of the first open command, which is also the floor.
    pub(crate) fn first(&self) -> u64 {
        self.first
    }

    /// Notes that `count` numbers are about to be sent, from the first one on. One number needs no call.
    pub(crate) fn use_numbers(&mut self, count: usize) {
        self.session.highest = self.session.highest.max(self.first + count as u64 - 1);
    }

    /// Notes that a command was answered, which has put off the session's expiry.
    pub(crate) fn renew(&mut self) {
        self.session.renewed = self.lent;
    }

    /// Moves on behind `count` commands that are applied.
    pub(super) fn advance(&mut self, count: usize) {
        self.first += count as u64;
        if count > 0 {
            self.renew();
        }
    }

    /// Moves on behind the applied commands of a round. If the cluster has refused the session, the pool forgets it,
    /// and the idle ones too, which are most likely gone as well.
    pub(crate) fn end_round<R, E: AttemptError>(&mut self, round: &Round<R, E>) {
        self.advance(round.applied());
        if round.has_lost_session() {
            self.is_discarded = true;
            self.turn.pool.take_idle();
        }
    }

    /// Keeps the session beyond its call. Errors that hold sessions would otherwise make all further calls wait.
    pub(super) fn without_turn(mut self) -> Self {
        self.turn.end();
        self
    }
}

impl Drop for PooledSession {
    fn drop(&mut self) {
        if !self.is_discarded {
            lock(&self.turn.pool.idle).push(self.session);
            self.turn.pool.idle_permits.add_permits(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    async fn take(pool: &Arc<SessionPool>, opened: Result<LogIndex, ()>) -> Option<PooledSession> {
        match pool.turn(|| SECOND).await?.try_take() {
            Ok(session) => Some(session),
            Err(turn) => turn.open(|| std::future::ready(opened), |_| Some(SECOND)).await.ok(),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn calls_beyond_the_limit_wait_in_turn_until_a_session_returns_or_is_discarded() {
        let pool = Arc::<SessionPool>::default();
        let mut lent = Vec::new();
        for index in 1..=MAX_SESSIONS as u64 {
            lent.push(take(&pool, Ok(index)).await.expect("room"));
        }
        assert!(take(&pool, Ok(5000)).await.is_none());

        let (first, second, ()) = tokio::join!(biased; take(&pool, Ok(5001)), take(&pool, Ok(5002)), async {
            lent.pop().expect("a session").is_discarded = true;
            lent.remove(0);
        });
        assert_eq!([first, second].map(|taken| taken.expect("its turn").id().index), [1, 5002]);

        drop(lent);
        assert_eq!((pool.turns.available_permits(), lock(&pool.idle).len()), (MAX_SESSIONS, MAX_SESSIONS));
    }

    #[tokio::test(start_paused = true)]
    async fn a_call_that_cannot_open_a_session_takes_the_next_idle_one() {
        let pool = Arc::<SessionPool>::default();
        let held = take(&pool, Ok(7)).await.expect("room");
        let before = held.first();

        let (next, ()) = tokio::join!(take(&pool, Err(())), async {
            tokio::time::sleep(SECOND * 5 / 2).await;
            drop(held);
        });

        let next = next.expect("it has returned");
        assert!(next.id().index == 7 && next.first() > before);
    }

    #[tokio::test]
    async fn a_session_returns_with_the_highest_number_that_it_has_sent() {
        let pool = Arc::<SessionPool>::default();
        let mut held = take(&pool, Ok(7)).await.expect("room");
        let before = held.first();
        // The random step cannot pass this many by chance.
        held.use_numbers(2 * MAX_STEP as usize);
        held.use_numbers(1);
        drop(held);

        let next = take(&pool, Err(())).await.expect("it is idle");
        assert!(next.first() >= before + 2 * MAX_STEP);
    }

    #[tokio::test]
    async fn a_session_that_is_kept_beyond_its_call_is_not_lent_and_takes_no_turn() {
        let pool = Arc::<SessionPool>::default();
        let kept = take(&pool, Ok(7)).await.expect("room").without_turn();
        assert_eq!(pool.turns.available_permits(), MAX_SESSIONS);
        assert_eq!(take(&pool, Ok(8)).await.expect("room").id().index, 8);

        drop(kept);
        assert_eq!(take(&pool, Ok(9)).await.expect("room").id().index, 7);
        assert_eq!(pool.turns.available_permits(), MAX_SESSIONS);
    }
}
