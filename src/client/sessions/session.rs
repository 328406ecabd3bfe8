//! Sessions: commands that are applied exactly once.

use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::Instant;
use tonic::Code;

use super::calls::{Purpose, Services};
use super::numbers::{Reservation, SequenceNumbers};
use super::position::Position;
use crate::client::Client;
use crate::client::error::ClientError;
use crate::config::limits;
use crate::proto::{KeepAliveRequest, KeepAliveResponse};
use crate::session::pool::SessionId;

/// Idle sessions are kept alive at least this often, with a margin before they expire.
const MAX_IDLE: Duration = Duration::from_micros(limits::SESSION_IDLE_US * 4 / 5);
/// Bounds the rate of checks whether a session is idle.
const MIN_PAUSE: Duration = Duration::from_millis(1);

/// A session: each of its commands is applied exactly once, however often it is sent, despite lost responses, leader
/// changes and restarts. It can be shared by any number of tasks; at most 100 ([`BATCH`](crate::client::BATCH))
/// commands are in flight, and further ones wait. Their responses share 16 KiB in the cluster, so prefer
/// [`Client::propose_once`] if they are large.
///
/// A session is kept alive until it is dropped, also without commands
/// ([`ClientOptions::keep_sessions`](crate::client::ClientOptions::keep_sessions)). It expires after ten minutes
/// without a command or keep-alive, not counting time without a leader. It also ends with its cluster: one that is
/// restored or founded anew at the same endpoints refuses it as expired.
#[derive(Debug)]
pub struct Session {
    pub(in crate::client) client: Client,
    services: Services,
    id: SessionId,
    numbers: Arc<SequenceNumbers>,
    /// The task that keeps the session alive, which ends when this is dropped.
    _keeper: JoinSet<()>,
}

impl Client {
    /// Opens a session, for the router or for [encoded commands](Session::propose_bytes).
    ///
    /// # Errors
    /// As [`propose`](Self::propose). An unused session may be left behind; it expires.
    pub async fn open_session(&self) -> Result<Session, ClientError> {
        // Only this call does not know which commands will follow.
        self.open_session_at(&["Router", "MachineCommands"]).await
    }

    pub(in crate::client) async fn open_session_at(&self, services: Services) -> Result<Session, ClientError> {
        let id = self.open_session_id(services, self.until(), Purpose::Other).await?;
        let numbers: Arc<SequenceNumbers> = Arc::default();
        let open = SequenceNumbers::open;
        self.inner.in_use.declare_budget("numbers of sessions' commands", &numbers, open);
        let keep_alive = |every| self.clone().keep_alive(services, id, every, Arc::clone(&numbers));
        let keeper = JoinSet::from_iter(self.inner.keep_sessions.map(keep_alive));
        Ok(Session { client: self.clone(), services, id, numbers, _keeper: keeper })
    }

    /// Sends a keep-alive when the session had no command for `every`, until the session is over.
    async fn keep_alive(self, services: Services, id: SessionId, every: Duration, numbers: Arc<SequenceNumbers>) {
        let session = id.index;
        let mut next = numbers.next();
        loop {
            tokio::time::sleep(idle_check(every)).await;
            let before = std::mem::replace(&mut next, numbers.next());
            if next != before {
                continue;
            }

            let keep = KeepAliveRequest { session, forward: self.inner.forward };
            let kept = self
                .session_call::<_, KeepAliveResponse>(
                    services,
                    "KeepAlive",
                    keep,
                    id.founding,
                    self.until(),
                    Purpose::Other,
                )
                .await;
            // The next command gets the refusal. Other errors are retried at the next check.
            if matches!(kept, Err(ClientError::Refused(status)) if status.code() != Code::Unimplemented) {
                return;
            }
        }
    }
}

/// The interval of checks that keep a session from being idle for longer than `every`: a command right after a check
/// hides the idle time until the check after the next one.
fn idle_check(every: Duration) -> Duration {
    (every.min(MAX_IDLE) / 2).max(MIN_PAUSE)
}

impl Session {
    /// Id of the session, which is unique in the cluster.
    pub fn id(&self) -> u64 {
        self.id.index
    }

    /// Closes the session, and discards what the cluster remembers of it.
    ///
    /// # Errors
    /// As [`Client::open_session`]; the session then expires.
    pub async fn close(self) -> Result<(), ClientError> {
        self.client.close_session(self.services, self.id).await
    }

    pub(in crate::client) async fn reserve(&self, count: u64, until: Instant) -> Result<Reservation, ClientError> {
        let reserved = tokio::time::timeout_at(until, self.numbers.take(count)).await;
        reserved.map_err(|_| ClientError::Deadline { why: "too many commands of the session are in flight".to_owned() })
    }

    pub(in crate::client) fn position(&self, seq: u64) -> Position<'_> {
        Position { session: self.id, seq, numbers: Some(&self.numbers) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::client::BATCH;

    #[tokio::test(start_paused = true)]
    async fn numbers_wait_for_the_lowest_open_one() {
        let numbers = Arc::new(SequenceNumbers::default());
        let take = |count| tokio::time::timeout(Duration::from_secs(1), numbers.take(count));
        let mut reserved = Vec::new();
        for number in 1..=BATCH as u64 {
            let one = take(1).await.expect("room");
            assert_eq!((one.first, numbers.floor()), (number, 1));
            reserved.push(one);
        }

        // Releasing others does not raise the floor.
        reserved.truncate(1);
        assert!(take(1).await.is_err());

        drop(reserved);
        let next = take(BATCH as u64).await.expect("room");
        assert_eq!((next.first, numbers.floor()), (101, 101));
        assert!(take(1).await.is_err());

        drop(next);
        assert_eq!(numbers.floor(), 201);
    }

    #[test]
    fn an_idle_session_is_kept_alive_before_it_expires() {
        for minutes in 1..=60 {
            let every = Duration::from_secs(60 * minutes);
            let longest = 2 * idle_check(every);
            assert!(longest <= every && longest <= MAX_IDLE, "{minutes} min");
        }
        assert!(!idle_check(Duration::ZERO).is_zero());
    }
}
