//! Decides when a command that is safe to repeat is sent again although an attempt is still open.
//!
//! A node that has a copy and answers gets no other: it would not be faster, and on a full link every copy delays all
//! commands. So an overdue attempt waits until its link is silent, or a [survey](super::survey) speaks against its node.

use std::sync::{Arc, Mutex, Weak};
use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::leader::{Connection, Leader};
use super::retry::{self, Attempt, Attempted, NO_ANSWER, PendingAttempt};
use super::survey::Finding;
use crate::concurrency::lock;

/// How often a call that waits looks at its node again.
const RECHECK_MS: u64 = 100;
/// The bytes a second of the slowest link that is told from a dead one. Pings queue behind what was sent before them.
const SLOWEST_LINK: u64 = 64 << 10;

/// The connections on which the earlier attempts of one call are still open.
#[derive(Debug, Default)]
pub(super) struct Holders(Mutex<Vec<Weak<Holder>>>);

/// Lives as long as its attempt.
#[derive(Debug)]
struct Holder(Arc<Connection>);

impl Holders {
    /// Whether the node of this connection has a copy, on a link that it answers.
    pub(super) fn include(&self, connection: &Connection) -> bool {
        let holders = lock(&self.0);
        let mut open = holders.iter().filter_map(Weak::upgrade);
        open.any(|it| it.0.endpoint == connection.endpoint && !it.0.link.is_silent())
    }

    fn add<T: 'static>(
        &self,
        connection: &Arc<Connection>,
        attempt: PendingAttempt<T>,
    ) -> PendingAttempt<T> {
        let holder = Arc::new(Holder(Arc::clone(connection)));
        lock(&self.0).push(Arc::downgrade(&holder));
        Box::pin(async move {
            let _holder = holder;
            attempt.await
        })
    }
}

impl Leader {
    /// Makes an attempt that is safe to repeat, unless its node has a copy. Returns when the attempt ends, or when
    /// another one should be made beside it.
    pub(super) async fn attempt_repeatable<T: 'static>(
        &self,
        connection: &Arc<Connection>,
        holders: &Holders,
        attempt: PendingAttempt<T>,
    ) -> Attempted<T> {
        if holders.include(connection) {
            return Ok(self.skip_holder(connection).await);
        }
        let written = connection.link.bytes_written();
        let waiting = match retry::or_overdue(attempt).await? {
            Attempt::Overdue(attempt) => self.await_overdue(connection, holders, written, attempt),
            ended => return Ok(ended),
        };
        Box::pin(waiting).await
    }

    /// Takes the place of an attempt at a node that has a copy.
    pub(super) async fn skip_holder<T>(&self, connection: &Arc<Connection>) -> Attempt<T> {
        if let Some(Finding::Outdated | Finding::Unreachable) = self.finding(connection) {
            self.leave(connection, "", NO_ANSWER).await;
        }
        Attempt::again(NO_ANSWER, RECHECK_MS)
    }

    /// Goes on waiting for an overdue attempt, and leaves its node once another attempt could be of use. The link had
    /// `written` so many bytes before this attempt.
    pub(super) async fn await_overdue<T: 'static>(
        &self,
        connection: &Arc<Connection>,
        holders: &Holders,
        written: u64,
        mut attempt: PendingAttempt<T>,
    ) -> Attempted<T> {
        let (link, since) = (&connection.link, Instant::now());
        let is_silent = loop {
            let backlog = Duration::from_secs((link.bytes_written() - written) / SLOWEST_LINK);
            let has_arrived = since.elapsed() >= backlog;
            if has_arrived && link.is_silent() {
                break true;
            }
            match self.finding(connection) {
                Some(Finding::Unreachable) => break !link.was_heard_lately(),
                Some(Finding::Outdated) => break false,
                Some(Finding::Follower) if has_arrived => break false,
                _ => {}
            }
            if let Ok(ended) = timeout(Duration::from_millis(RECHECK_MS), &mut attempt).await {
                return ended;
            }
        };
        if is_silent {
            self.nodes.note_silent(&connection.endpoint);
        } else {
            attempt = holders.add(connection, attempt);
        }
        self.leave(connection, "", NO_ANSWER).await;
        Ok(Attempt::Overdue(attempt))
    }

    fn finding(&self, connection: &Connection) -> Option<Finding> {
        (connection.survey).finding(&self.surveyed, &connection.endpoint)
    }
}
