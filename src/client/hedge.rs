//! Decides when an overdue command gets a hedged request: a second attempt beside one that is still open.
//!
//! The [module](super#retries) states the policy. A hedged request helps only if it reaches another node, or replaces a
//! dead connection. Otherwise it adds load where load is the likely cause, and on a full link it delays every command.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::connections::leader::{Connection, Leader};
use super::probe::ProbeResult;
use super::retry::{self, Attempt, Attempted, NO_ANSWER, PendingAttempt};
use crate::concurrency::lock;

/// How often a call that waits looks at its node again.
const RECHECK_MS: u64 = 100;
/// The slowest link that the client can tell from a dead one, in bytes a second.
const SLOWEST_LINK: u64 = 64 << 10;
/// The open attempts of one call at one endpoint. If all of them are overdue, the leader is slow, and more
/// would add load.
const MAX_OPEN: usize = 3;

/// The overdue attempts of one call that are still open. Each entry lives as long as its attempt.
#[derive(Debug, Default)]
pub(super) struct OpenAttempts(Mutex<Vec<Weak<OverdueAttempt>>>);

#[derive(Debug)]
struct OverdueAttempt {
    connection: Arc<Connection>,
    /// The bytes that the link had written before the attempt began.
    written_before: u64,
    overdue_since: Instant,
}

impl OverdueAttempt {
    /// Whether even the slowest link would have delivered the command, and the pings behind it:
    /// `time overdue >= bytes that may be in transit / SLOWEST_LINK`.
    fn has_arrived(&self) -> bool {
        let in_transit = self.connection.link.bytes_in_transit(self.written_before);
        self.overdue_since.elapsed() >= Duration::from_secs(in_transit / SLOWEST_LINK)
    }

    /// Whether another attempt on the same link would reach another node, without filling that link further.
    fn can_be_rerouted(&self) -> bool {
        self.connection.link.is_balanced() && self.has_arrived()
    }
}

impl OpenAttempts {
    /// Whether a hedged request on this connection would only queue behind open attempts of the same call.
    pub(super) fn block_hedge_at(&self, connection: &Connection) -> bool {
        let attempts = lock(&self.0);
        let open: Vec<_> = attempts
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|open| open.connection.endpoint == connection.endpoint)
            .filter(|open| !open.connection.link.is_silent())
            .collect();
        open.len() >= MAX_OPEN || open.iter().any(|open| !open.can_be_rerouted())
    }

    /// Lists `overdue` until `attempt` ends or is dropped.
    fn add<T: 'static>(&self, overdue: OverdueAttempt, attempt: PendingAttempt<T>) -> PendingAttempt<T> {
        let overdue = Arc::new(overdue);
        lock(&self.0).push(Arc::downgrade(&overdue));
        Box::pin(async move {
            let _listed = overdue;
            attempt.await
        })
    }
}

impl Leader {
    /// Makes an attempt that is safe to repeat, unless an open one blocks it. Returns when the attempt ends, or when a
    /// hedged request is due.
    pub(super) async fn attempt_repeatable<T: 'static>(
        &self,
        connection: &Arc<Connection>,
        open_attempts: &OpenAttempts,
        attempt: PendingAttempt<T>,
    ) -> Attempted<T> {
        if open_attempts.block_hedge_at(connection) {
            return Ok(self.skip_attempt(connection).await);
        }
        let written = connection.link.bytes_written();
        let waiting = match retry::or_overdue(attempt).await? {
            Attempt::Overdue(attempt) => self.await_overdue(connection, open_attempts, written, attempt),
            ended => return Ok(ended),
        };
        Box::pin(waiting).await
    }

    /// Takes the place of a hedged request that an open attempt blocks.
    pub(super) async fn skip_attempt<T>(&self, connection: &Arc<Connection>) -> Attempt<T> {
        // A hint has led back to this node. The others may name a new leader by now.
        if let Some(ProbeResult::Outdated | ProbeResult::Unreachable) = self.probe(connection) {
            self.leave(connection, "", NO_ANSWER).await;
        }
        Attempt::again(NO_ANSWER, RECHECK_MS)
    }

    /// Goes on waiting for an overdue attempt, and leaves its node once a hedged request could be of use.
    /// `written_before` is the link's count of bytes before this attempt.
    pub(super) async fn await_overdue<T: 'static>(
        &self,
        connection: &Arc<Connection>,
        open_attempts: &OpenAttempts,
        written_before: u64,
        mut attempt: PendingAttempt<T>,
    ) -> Attempted<T> {
        let link = &connection.link;
        let overdue =
            OverdueAttempt { connection: Arc::clone(connection), written_before, overdue_since: Instant::now() };

        let is_silent = loop {
            // Pings queue behind the command, so silence means nothing before it has arrived.
            if overdue.has_arrived() && link.is_silent() {
                break true;
            }
            // A probe cannot choose its node behind a balancer, so its result would say nothing about this attempt.
            if overdue.can_be_rerouted() {
                break false;
            }

            match self.probe(connection) {
                Some(ProbeResult::Unreachable) => break !link.was_heard_lately(),
                Some(ProbeResult::Outdated) => break false,
                Some(ProbeResult::Follower) if overdue.has_arrived() => break false,
                _ => {}
            }

            if let Ok(ended) = timeout(Duration::from_millis(RECHECK_MS), &mut attempt).await {
                return ended;
            }
        };

        if is_silent {
            // The link is dropped, so the hedged request may go to the same endpoint on a new connection.
            self.nodes.note_silent(&connection.endpoint);
        } else {
            attempt = open_attempts.add(overdue, attempt);
        }
        self.leave(connection, "", NO_ANSWER).await;
        Ok(Attempt::Overdue(attempt))
    }

    fn probe(&self, connection: &Connection) -> Option<ProbeResult> {
        let result = connection.prober.result(&self.probed, &connection.endpoint, &connection.link);
        // A node that has lowered its limit speaks for itself on that link, and is only too busy for the probe.
        result.filter(|result| *result != ProbeResult::Unreachable || !connection.link.is_throttled())
    }
}
