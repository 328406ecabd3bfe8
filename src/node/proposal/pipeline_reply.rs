//! The way of outcomes back to their pipeline. Those of a run travel together.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, PoisonError};
use std::vec;

use tokio::sync::mpsc;

use super::UNANSWERED;
use crate::error::ProposeError;
use crate::node::metrics::proposals::{ProposalMetrics, ProposalTimer};
use crate::node::untyped::response::AnyResponse;
use crate::types::LogIndex;

/// The index and response of a command of any state machine.
pub(crate) type IndexedOutcome = Result<(LogIndex, AnyResponse), ProposeError>;

/// An outcome with the ticket of its command.
type TicketOutcome = (u64, IndexedOutcome);

/// Where the outcomes of one pipeline go.
pub(crate) struct OutcomeSink {
    sender: mpsc::UnboundedSender<Vec<TicketOutcome>>,
    metrics: Option<Arc<ProposalMetrics>>,
}

/// Receives the outcomes of one pipeline.
pub(crate) struct OutcomeReceiver {
    receiver: mpsc::UnboundedReceiver<Vec<TicketOutcome>>,
    /// What is left of the last run. The mutex is never locked, and only makes the receiver `Sync`.
    rest: Mutex<vec::IntoIter<TicketOutcome>>,
}

pub(crate) fn channel(metrics: Option<Arc<ProposalMetrics>>) -> (Arc<OutcomeSink>, OutcomeReceiver) {
    let (sender, receiver) = mpsc::unbounded_channel();
    (Arc::new(OutcomeSink { sender, metrics }), OutcomeReceiver { receiver, rest: Mutex::default() })
}

impl std::fmt::Debug for OutcomeReceiver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("OutcomeReceiver").finish_non_exhaustive()
    }
}

impl OutcomeReceiver {
    /// Waits for outcomes, and passes up to `limit` of them to `take`. Returns their number; 0 once the sink is gone
    /// and all are taken. It is cancel safe.
    pub(crate) async fn receive(&mut self, limit: usize, take: impl FnMut(u64, IndexedOutcome)) -> usize {
        let rest = self.rest.get_mut().unwrap_or_else(PoisonError::into_inner);
        if limit > 0 && rest.as_slice().is_empty() {
            *rest = self.receiver.recv().await.unwrap_or_default().into_iter();
        }
        self.try_receive(limit, take)
    }

    /// As [`receive`](Self::receive), without waiting.
    pub(crate) fn try_receive(&mut self, limit: usize, mut take: impl FnMut(u64, IndexedOutcome)) -> usize {
        let rest = self.rest.get_mut().unwrap_or_else(PoisonError::into_inner);
        let mut count = 0;
        loop {
            for (ticket, outcome) in rest.take(limit - count) {
                take(ticket, outcome);
                count += 1;
            }
            if count == limit {
                return count;
            }

            // This also frees the last run, so an idle pipeline keeps no buffer.
            *rest = self.receiver.try_recv().unwrap_or_default().into_iter();
            if rest.as_slice().is_empty() {
                return count;
            }
        }
    }
}

/// Delivers the outcomes of a run. If dropped first, it reports them as unknown.
pub(crate) struct PipelineReply {
    sink: Arc<OutcomeSink>,
    /// The ticket and the [kind](crate::StateMachine::command_kind) of each command.
    commands: VecDeque<(u64, usize)>,
    /// That of the first command.
    timer: ProposalTimer,
}

impl PipelineReply {
    pub(crate) fn new(ticket: u64, sink: Arc<OutcomeSink>, timer: ProposalTimer) -> Self {
        Self { sink, commands: [(ticket, timer.command())].into(), timer }
    }

    pub(crate) fn goes_to(&self, sink: &Arc<OutcomeSink>) -> bool {
        Arc::ptr_eq(&self.sink, sink)
    }

    #[inline]
    pub(crate) fn push(&mut self, ticket: u64, kind: usize) {
        self.commands.push_back((ticket, kind));
    }

    /// Removes the first `front` commands, and returns the reply to them.
    pub(crate) fn split_to(&mut self, front: usize) -> Self {
        let commands = self.commands.drain(..front).collect();
        Self { sink: Arc::clone(&self.sink), commands, timer: self.timer.untraced() }
    }

    /// Sends the outcome of each command, which `next` returns in their order.
    pub(crate) fn send(&mut self, mut next: impl FnMut() -> IndexedOutcome) {
        let commands = std::mem::take(&mut self.commands);
        let outcomes: Vec<_> = commands.iter().map(|(ticket, _)| (*ticket, next())).collect();

        if let Some(metrics) = &self.sink.metrics {
            let kinds = commands.iter().map(|(_, kind)| *kind);
            let responses = outcomes.iter().map(|(_, outcome)| outcome.as_ref().map(|(_, response)| response));
            metrics.finish_run(&self.timer, kinds.zip(responses));
        }
        // The pipeline's receiver may be gone.
        let _ = self.sink.sender.send(outcomes);
    }
}

impl Drop for PipelineReply {
    fn drop(&mut self) {
        if !self.commands.is_empty() {
            self.send(|| Err(UNANSWERED));
        }
    }
}
