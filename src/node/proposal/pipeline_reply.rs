//! The way of an outcome back to its pipeline.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, mpsc};

use super::UNANSWERED;
use crate::error::ProposeError;
use crate::node::metrics::proposals::{ProposalMetrics, ProposalTimer};
use crate::node::untyped::response::AnyResponse;
use crate::types::LogIndex;

/// The channel for the outcomes of a pipeline, for any type of response.
pub(crate) trait OutcomeSink: Send + Sync {
    /// `index` is that of the command's entry, if it was applied.
    fn deliver(&self, ticket: u64, index: LogIndex, outcome: Result<AnyResponse, ProposeError>);
}

impl<R: Send + 'static> OutcomeSink for mpsc::UnboundedSender<(u64, Result<R, ProposeError>)> {
    fn deliver(&self, ticket: u64, _: LogIndex, outcome: Result<AnyResponse, ProposeError>) {
        // The pipeline's receiver may be gone.
        let _ = self.send((ticket, outcome.map(AnyResponse::into_typed)));
    }
}

/// Delivers the result of one pipelined command. If dropped first, it reports an unknown outcome.
pub(crate) struct PipelineReply {
    ticket: u64,
    outcomes: Option<Arc<dyn OutcomeSink>>,
    timer: Option<(Arc<ProposalMetrics>, ProposalTimer)>,
    /// Held while it may be on its way to the leader.
    permit: Option<OwnedSemaphorePermit>,
}

impl PipelineReply {
    pub(crate) fn new(
        ticket: u64,
        outcomes: Arc<dyn OutcomeSink>,
        timer: Option<(Arc<ProposalMetrics>, ProposalTimer)>,
        permit: Option<OwnedSemaphorePermit>,
    ) -> Self {
        Self { ticket, outcomes: Some(outcomes), timer, permit }
    }

    pub(crate) fn has_permit(&self) -> bool {
        self.permit.is_some()
    }

    pub(crate) fn send(&mut self, index: LogIndex, outcome: Result<AnyResponse, ProposeError>) {
        if let Some(outcomes) = self.outcomes.take() {
            self.permit = None;
            if let Some((metrics, timer)) = &self.timer {
                metrics.finish(timer, &outcome);
            }
            outcomes.deliver(self.ticket, index, outcome);
        }
    }
}

impl Drop for PipelineReply {
    fn drop(&mut self) {
        self.send(0, Err(UNANSWERED));
    }
}
