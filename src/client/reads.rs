//! Reads of the whole state, from any node.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::Client;
use super::error::ClientError;
use super::leader::is_final;
use super::link::Link;
use super::nodes::{Nodes, no_answer};
use super::retry::{Attempt, Attempted, answer_by, or_overdue, request, retry, time_left};
use crate::concurrency::lock;
use crate::node::ReadConsistency;
use crate::proto::router_client::RouterClient;
use crate::proto::{
    Consistency, GetStateRequest, ReadOptions, StateRecord, SummaryRequest, SummaryResponse,
};

/// The whole state at one index.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct StateAt {
    /// Index of the last applied entry.
    pub index: u64,
    /// Term of that entry.
    pub term: u64,
    /// Log time in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// All records, by section and key.
    pub records: Vec<StateRecord>,
}

/// Largest part of a state that nodes send.
const MAX_PART: usize = 8 << 20;
/// How often a read that waits at every node checks whether they still answer pings.
const RECHECK_MS: u64 = 250;

impl Client {
    /// Record counts and digest of the state, from any node.
    ///
    /// # Errors
    /// If no node answered in time, or one refuses the call.
    pub async fn summary(
        &self,
        consistency: ReadConsistency,
    ) -> Result<SummaryResponse, ClientError> {
        let (consistency, at_least_index) = consistency_to_proto(consistency);
        self.at_any(|channel, timeout| async move {
            let message = SummaryRequest {
                at_least_index,
                consistency: consistency as i32,
            };
            let mut router = RouterClient::new(channel);
            let answer = router.summary(request(message, timeout)).await?;
            Ok(answer.into_inner())
        })
        .await
    }

    /// The whole state of the router, from any node. For your own state machine, use [`typed_query`](Self::typed_query).
    ///
    /// # Errors
    /// If no node answered in time, or one refuses the call.
    pub async fn state(&self, consistency: ReadConsistency) -> Result<StateAt, ClientError> {
        let (consistency, at_least_index) = consistency_to_proto(consistency);
        self.at_any(|channel, timeout| async move {
            let message = GetStateRequest {
                at_least_index,
                consistency: consistency as i32,
            };
            let mut router = RouterClient::new(channel).max_decoding_message_size(MAX_PART);
            let parts = router.get_state(request(message, timeout)).await?;
            let (mut parts, mut state) = (parts.into_inner(), StateAt::default());
            while let Some(mut part) = parts.message().await? {
                (state.index, state.term, state.time_ms) = (part.index, part.term, part.time_ms);
                state.records.append(&mut part.records);
            }
            Ok(state)
        })
        .await
    }

    /// Calls one node after the other until one answers.
    pub(super) async fn at_any<T, F>(
        &self,
        call: impl Fn(Channel, Duration) -> F,
    ) -> Result<T, ClientError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let answered = self.at_one_of(self.until(), call).await;
        answered.map(|(answer, _)| answer)
    }

    /// Calls one node after the other until one answers, and also returns its endpoint.
    pub(super) async fn at_one_of<T, F>(
        &self,
        until: Instant,
        call: impl Fn(Channel, Duration) -> F,
    ) -> Result<(T, String), ClientError>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let read = Arc::new(ReadAttempts {
            nodes: Arc::clone(&self.inner.nodes),
            until,
            overdue: Mutex::default(),
        });
        let attempt = || Arc::clone(&read).attempt(&call);
        retry(until, true, &mut None, attempt).await
    }
}

/// What the attempts of one read have in common.
struct ReadAttempts {
    nodes: Arc<Nodes>,
    until: Instant,
    /// The nodes that still work on it, in the order in which they were asked; `None` before the first attempt. They are
    /// not asked again, so a slow query runs once at each node at most.
    overdue: Mutex<Option<Vec<(String, Link)>>>,
}

impl ReadAttempts {
    async fn attempt<T, F>(
        self: Arc<Self>,
        call: &impl Fn(Channel, Duration) -> F,
    ) -> Attempted<(T, String)>
    where
        T: Send + 'static,
        F: Future<Output = Result<T, Status>> + Send + 'static,
    {
        let Some(endpoint) = self.next_endpoint() else {
            return Ok(Attempt::again("no node has answered yet", RECHECK_MS));
        };
        let link = match tokio::time::timeout_at(self.until, self.nodes.link(&endpoint)).await {
            Ok(Ok(link)) => link,
            Ok(Err(why)) => {
                self.nodes.not_accepted().map_or(Ok(()), Err)?;
                return Ok(Attempt::again(why, 0));
            }
            Err(_) => return Ok(Attempt::again(no_answer(&endpoint), 0)),
        };
        let called = call(link.channel(), time_left(self.until));
        let (read, at) = (Arc::clone(&self), endpoint.clone());
        let attempted = or_overdue(Box::pin(async move {
            let answer = answer_by(read.until, called).await;
            read.end_attempt(&at, answer.is_ok());
            match answer {
                Ok(answer) => Ok(Attempt::Answered((answer, at))),
                Err(status) if is_final(&status) => Err(ClientError::Refused(Box::new(status))),
                Err(status) => {
                    read.nodes.forget(&at);
                    Ok(Attempt::again(status.message(), 0))
                }
            }
        }))
        .await;
        if matches!(attempted, Ok(Attempt::Overdue(_))) {
            lock(&self.overdue)
                .get_or_insert_default()
                .push((endpoint, link));
        }
        attempted
    }

    fn next_endpoint(&self) -> Option<String> {
        let mut overdue = lock(&self.overdue);
        let is_first = overdue.is_none();
        let overdue = overdue.get_or_insert_default();
        for (endpoint, _) in overdue.extract_if(.., |(_, link)| link.is_silent()) {
            self.nodes.note_silent(&endpoint);
        }
        let busy: Vec<_> = overdue
            .iter()
            .map(|(endpoint, _)| endpoint.as_str())
            .collect();
        self.nodes.next_for_read(is_first, &busy)
    }

    fn end_attempt(&self, endpoint: &str, is_answered: bool) {
        let mut overdue = lock(&self.overdue);
        let overdue = overdue.get_or_insert_default();
        if is_answered {
            for (earlier, _) in overdue.iter().take_while(|(it, _)| it != endpoint) {
                self.nodes.note_overtaken(earlier);
            }
        }
        overdue.retain(|(it, _)| it != endpoint);
    }
}

pub(super) fn read_options(consistency: ReadConsistency) -> ReadOptions {
    let (consistency, at_least_index) = consistency_to_proto(consistency);
    ReadOptions {
        consistency: consistency as i32,
        at_least_index,
    }
}

fn consistency_to_proto(consistency: ReadConsistency) -> (Consistency, u64) {
    match consistency {
        ReadConsistency::Local => (Consistency::Local, 0),
        ReadConsistency::AtLeast(index) => (Consistency::AtLeastIndex, index),
        ReadConsistency::Lease => (Consistency::Lease, 0),
        ReadConsistency::Linearizable => (Consistency::Linearizable, 0),
    }
}
