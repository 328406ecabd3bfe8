//! Reads of the whole state, from any node.

use std::future::Future;
use std::time::Duration;

use tokio::time::Instant;
use tonic::Status;
use tonic::transport::Channel;

use super::Client;
use super::error::ClientError;
use super::leader::is_final;
use super::propose::{GRACE, attempt_timeout, pause, request};
use crate::node::ReadConsistency;
use crate::proto::router_client::RouterClient;
use crate::proto::{Consistency, GetStateRequest, StateRecord, SummaryRequest, SummaryResponse};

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

impl Client {
    /// Record counts and digest of the state, from any node.
    ///
    /// # Errors
    /// If no node answered in time, or one refuses the call.
    pub async fn summary(
        &self,
        consistency: ReadConsistency,
    ) -> Result<SummaryResponse, ClientError> {
        let (consistency, at_least_index) = asked(consistency);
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

    /// The whole state, from any node.
    ///
    /// # Errors
    /// If no node answered in time, or one refuses the call.
    pub async fn state(&self, consistency: ReadConsistency) -> Result<StateAt, ClientError> {
        let (consistency, at_least_index) = asked(consistency);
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
        F: Future<Output = Result<T, Status>>,
    {
        let asked = self.at_one_of(self.until(), call).await;
        asked.map(|(answer, _)| answer)
    }

    /// Calls one node after the other until one answers, and also returns its endpoint.
    pub(super) async fn at_one_of<T, F>(
        &self,
        until: Instant,
        call: impl Fn(Channel, Duration) -> F,
    ) -> Result<(T, String), ClientError>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let nodes = &self.inner.nodes;
        let mut why = String::new();
        while Instant::now() < until {
            let endpoint = nodes.next();
            let timeout = attempt_timeout(until);
            let tried = async {
                let channel = nodes.channel(&endpoint).await;
                call(channel.map_err(Status::unavailable)?, timeout).await
            };
            match tokio::time::timeout(timeout + GRACE, tried).await {
                Ok(Ok(answer)) => return Ok((answer, endpoint)),
                Ok(Err(status)) if is_final(&status) => {
                    return Err(ClientError::Refused(Box::new(status)));
                }
                Ok(Err(status)) => status.message().clone_into(&mut why),
                Err(_) => why = format!("{endpoint} does not answer"),
            }
            nodes.not_accepted().map_or(Ok(()), Err)?;
            nodes.forget(&endpoint);
            pause(until).await;
        }
        Err(ClientError::Deadline { why })
    }
}

pub(super) fn asked(consistency: ReadConsistency) -> (Consistency, u64) {
    match consistency {
        ReadConsistency::Local => (Consistency::Local, 0),
        ReadConsistency::AtLeast(index) => (Consistency::AtLeastIndex, index),
        ReadConsistency::Lease => (Consistency::Lease, 0),
        ReadConsistency::Linearizable => (Consistency::Linearizable, 0),
    }
}
