//! Reads from any node.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::{Instant, timeout_at};
use tonic::{Code, Request, Status};

use super::Client;
use super::connections::link::{Link, NODE_TIMEOUT};
use super::connections::nodes::{Nodes, no_answer};
use super::error::ClientError;
use super::failures::is_missing_route;
use super::retry::{Attempt, Attempted, GRACE, NO_ANSWER, answer_by, retry_harmless, time_left};
use super::sessions::position::request_with_founding;
use crate::concurrency::lock;
use crate::grpc::detail;
use crate::grpc::details::is_final;
use crate::node::ReadConsistency;
use crate::proto::{Compacted, Consistency, ReadOptions};
use crate::types::{Incarnation, LogIndex};

/// How often a read that waits at every node checks whether they still answer pings.
const RECHECK_MS: u64 = 250;

impl Client {
    /// Calls one node after the other until one answers, and also returns its endpoint. `at_least` is the index that
    /// the read asks for, or 0.
    pub(super) async fn read_at_any_node<T, F>(
        &self,
        until: Instant,
        at_least: LogIndex,
        call: impl Fn(ReadAttempt<'_>) -> F,
    ) -> Result<(T, String), ClientError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let read = Arc::new(ReadAttempts {
            nodes: Arc::clone(&self.inner.nodes),
            until,
            waits_for_index: at_least > 0,
            founding: self.inner.foundings.of_index(at_least),
            overdue: Mutex::default(),
            failed: Mutex::default(),
        });
        let attempt = || Arc::clone(&read).attempt(&call);
        retry_harmless(until, attempt).await
    }
}

/// What a read needs to ask one node.
pub(super) struct ReadAttempt<'a> {
    pub(super) link: &'a Link,
    /// No attempt of this read came before.
    pub(super) is_first: bool,
    /// Attempts came before, and every other endpoint has failed this read or is silent.
    pub(super) is_last: bool,
    /// The founding of the cluster whose index the read asks for.
    pub(super) founding: Option<Incarnation>,
    pub(super) until: Instant,
}

impl ReadAttempt<'_> {
    pub(super) fn request<T>(&self, message: T) -> Request<T> {
        request_with_founding(message, self.founding, self.until)
    }
}

/// What the attempts of one read have in common.
struct ReadAttempts {
    nodes: Arc<Nodes>,
    until: Instant,
    /// The read asks for an index, so it may be a long poll.
    waits_for_index: bool,
    founding: Option<Incarnation>,
    /// The nodes that still work on it, in the order in which they were asked; `None` before the first attempt. They
    /// are not asked again, so a slow query runs once at each node at most.
    overdue: Mutex<Option<Vec<(String, Link)>>>,
    /// The endpoints at which an attempt has failed.
    failed: Mutex<BTreeSet<String>>,
}

impl ReadAttempts {
    async fn attempt<T, F>(self: Arc<Self>, call: &impl Fn(ReadAttempt<'_>) -> F) -> Attempted<(T, String)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let is_first = lock(&self.overdue).is_none();
        let Some(endpoint) = self.next_endpoint(is_first) else {
            return Ok(Attempt::again("no node has answered yet", RECHECK_MS));
        };

        let dialled = match self.nodes.usable_link(&endpoint) {
            Some(link) => Ok(Ok(link)),
            // Boxed, since every read in flight keeps this future and few have to dial.
            None => Box::pin(timeout_at(self.until, self.nodes.link(&endpoint))).await,
        };
        let link = match dialled {
            Ok(Ok(link)) => link,
            Ok(Err(why)) => {
                self.nodes.not_accepted().map_or(Ok(()), Err)?;
                lock(&self.failed).insert(endpoint);
                return Ok(Attempt::again(why, 0));
            }
            Err(_) => return Ok(Attempt::again(no_answer(&endpoint), 0)),
        };

        let is_last = !is_first && self.has_no_other_than(&endpoint);
        let mut called =
            Box::pin(call(ReadAttempt { link: &link, is_first, is_last, founding: self.founding, until: self.until }));
        // One timer serves both limits until the attempt is overdue.
        let overdue_at = Instant::now() + NODE_TIMEOUT;
        let end = self.until + GRACE;
        let answer = match timeout_at(overdue_at.min(end), &mut called).await {
            Ok(answer) => answer,
            Err(_) if end <= overdue_at => Err(Status::deadline_exceeded(NO_ANSWER)),
            Err(_) => {
                let overdue = (endpoint.clone(), link.clone());
                lock(&self.overdue).get_or_insert_default().push(overdue);
                return Ok(Attempt::Overdue(Box::pin(async move {
                    let answer = answer_by(self.until, called).await;
                    self.evaluate(answer, endpoint, &link)
                })));
            }
        };
        self.evaluate(answer, endpoint, &link)
    }

    fn evaluate<T>(&self, answer: Result<T, Status>, endpoint: String, link: &Link) -> Attempted<(T, String)> {
        self.end_attempt(&endpoint, answer.is_ok());
        let status = match answer {
            Ok(answer) => return Ok(Attempt::Answered((answer, endpoint))),
            Err(status) => status,
        };

        let is_of_earlier_founding = self.waits_for_index && detail::<Compacted>(&status).is_some();
        if (is_final(&status) && !is_missing_route(&status)) || is_of_earlier_founding {
            return Err(ClientError::Refused(Box::new(status)));
        }

        // Tonic reports its own timeout as a cancellation.
        let is_timeout = matches!(status.code(), Code::DeadlineExceeded | Code::Cancelled);
        if is_timeout && self.waits_for_index && !link.ignores_calls() {
            // A long poll has ended without news, which is no fault of the connection. A node answers a little before
            // the deadline, and that time is too short for another attempt.
            let left = time_left(self.until);
            let pause = if left <= GRACE { GRACE } else { Duration::ZERO };
            return Ok(Attempt::again(status.message(), pause.as_millis() as u64));
        }

        self.nodes.forget(&endpoint);
        lock(&self.failed).insert(endpoint);
        Ok(Attempt::again(status.message(), 0))
    }

    fn has_no_other_than(&self, endpoint: &str) -> bool {
        let failed = lock(&self.failed);
        self.nodes
            .endpoints()
            .iter()
            .all(|other| other == endpoint || failed.contains(other) || self.nodes.avoids(other))
    }

    fn next_endpoint(&self, is_first: bool) -> Option<String> {
        let mut overdue = lock(&self.overdue);
        let overdue = overdue.get_or_insert_default();
        for (endpoint, _) in overdue.extract_if(.., |(_, link)| link.is_silent()) {
            self.nodes.note_silent(&endpoint);
        }
        let busy: Vec<_> = overdue.iter().map(|(endpoint, _)| endpoint.as_str()).collect();
        self.nodes.next_for_read(is_first, &busy)
    }

    fn end_attempt(&self, endpoint: &str, is_answered: bool) {
        let mut overdue = lock(&self.overdue);
        let overdue = overdue.get_or_insert_default();
        if is_answered {
            for (earlier, _) in overdue.iter().take_while(|(other, _)| other != endpoint) {
                self.nodes.note_overtaken(earlier);
            }
        }
        overdue.retain(|(other, _)| other != endpoint);
    }
}

pub(super) fn read_options(consistency: ReadConsistency) -> ReadOptions {
    let (consistency, at_least_index) = match consistency {
        ReadConsistency::Local => (Consistency::Local, 0),
        ReadConsistency::AtLeast(index) => (Consistency::AtLeastIndex, index),
        ReadConsistency::Lease => (Consistency::Lease, 0),
        ReadConsistency::Linearizable => (Consistency::Linearizable, 0),
    };
    ReadOptions { consistency: consistency as i32, at_least_index }
}
