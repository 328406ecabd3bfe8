//! Reads of the whole state, from any node.

use crate::client::Client;
use crate::client::error::ClientError;
use crate::client::reads::read_options;
use crate::grpc::founding;
use crate::node::ReadConsistency;
use crate::proto::router_client::RouterClient;
use crate::proto::{GetStateRequest, ReadOptions, StateRecord, SummaryRequest, SummaryResponse};

/// The whole state at one index.
#[derive(Clone, Debug, Default, PartialEq)]
#[non_exhaustive]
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
    pub async fn summary(&self, consistency: ReadConsistency) -> Result<SummaryResponse, ClientError> {
        let ReadOptions { consistency, at_least_index } = read_options(consistency);
        let message = SummaryRequest { at_least_index, consistency };
        let answered = self.read_at_any_node(self.until(), at_least_index, |attempt| {
            let request = attempt.request(message);
            let mut router = RouterClient::new(attempt.link.channel());
            async move { router.summary(request).await }
        });
        let (response, _) = answered.await?;
        self.inner.foundings.note(founding::read(response.metadata()), response.get_ref().index);
        Ok(response.into_inner())
    }

    /// The whole state of the router, from any node. For your own state machine, use
    /// [`TypedClient::query`](crate::client::TypedClient::query).
    ///
    /// # Errors
    /// If no node answered in time, or one refuses the call.
    pub async fn state(&self, consistency: ReadConsistency) -> Result<StateAt, ClientError> {
        let ReadOptions { consistency, at_least_index } = read_options(consistency);
        let message = GetStateRequest { at_least_index, consistency };
        let answered = self.read_at_any_node(self.until(), at_least_index, |attempt| {
            let request = attempt.request(message);
            let mut router = RouterClient::new(attempt.link.channel()).max_decoding_message_size(MAX_PART);
            async move {
                let (metadata, mut parts, _) = router.get_state(request).await?.into_parts();
                let mut state = StateAt::default();
                while let Some(mut part) = parts.message().await? {
                    state.index = part.index;
                    state.term = part.term;
                    state.time_ms = part.time_ms;
                    state.records.append(&mut part.records);
                }
                Ok((metadata, state))
            }
        });

        let ((metadata, state), _) = answered.await?;
        self.inner.foundings.note(founding::read(&metadata), state.index);
        Ok(state)
    }
}
