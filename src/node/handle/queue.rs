//! The way of an encoded command from the handle to the driver. It is the same for every state machine.

#[cfg(feature = "conveyor")]
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Answer, DEFAULT_DEADLINE, ProposeOptions, RaftNode};
use crate::core::RaftRole;
use crate::error::ProposeError;
use crate::node::metrics::proposals::ProposalTimer;
use crate::node::proposal::UNANSWERED;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::proposer::Proposer;
use crate::node::untyped::response::AnyResponse;
use crate::state_machine::CommandError;
use crate::types::{EntryKind, Limit, LogIndex, Micros, NodeId, Term};

impl<S> RaftNode<S> {
    /// Proposes an encoded command by way of `queue`, and waits for its index and response.
    pub(crate) async fn propose_payload(
        &self,
        timer: ProposalTimer,
        payload: Result<Bytes, CommandError>,
        options: ProposeOptions,
        queue: impl FnOnce(PendingProposal) -> Result<(), ProposeError>,
    ) -> Result<(LogIndex, AnyResponse), ProposeError> {
        let (reply, answer) = oneshot::channel();
        let proposal = self.command_proposal(&timer, payload, Reply::Indexed(reply), options);
        let answer = match proposal.and_then(queue) {
            Ok(()) => answer.await.unwrap_or(Err(UNANSWERED)),
            Err(error) => Err(error),
        };

        let index = answer.as_ref().map_or(0, |(index, _)| *index);
        let result = answer.map(|(_, response)| response);
        self.context().proposal_metrics.finish(&timer, &result);
        result.map(|response| (index, response))
    }

    pub(super) fn queue_command<R: Send + 'static>(
        &self,
        timer: &ProposalTimer,
        payload: Result<Bytes, CommandError>,
        options: ProposeOptions,
        proposer: Proposer,
    ) -> Result<Answer<R>, ProposeError> {
        let (reply, answer) = oneshot::channel();
        let mut proposal = self.command_proposal(timer, payload, reply.into(), options)?;
        proposal.proposer = proposer;
        self.queue(proposal)?;
        Ok(answer)
    }

    fn command_proposal(
        &self,
        timer: &ProposalTimer,
        payload: Result<Bytes, CommandError>,
        reply: Reply,
        options: ProposeOptions,
    ) -> Result<PendingProposal, ProposeError> {
        let deadline = self.deadline(options);
        let mut proposal = PendingProposal::new(EntryKind::Command, payload?, reply, deadline);
        proposal.proposer = Proposer::Call;
        proposal.forward = options.forward;
        proposal.trace = timer.trace();
        Ok(proposal)
    }

    /// Waits until this node knows another leader or term than `known`, for `timeout` at most.
    #[cfg(feature = "conveyor")]
    pub(crate) async fn await_other_leader(&self, known: (Term, Option<NodeId>), timeout: Duration) {
        let _ = tokio::time::timeout(timeout, super::session::other_leader(self.context(), known)).await;
    }

    pub(crate) fn term_and_leader(&self) -> (Term, Option<NodeId>) {
        let published = self.context().published();
        (published.term, published.leader)
    }

    /// The commands that may wait for one sync of the log without holding each other up.
    #[cfg(feature = "grpc")]
    pub(crate) fn commands_per_sync(&self) -> std::sync::Arc<std::sync::atomic::AtomicU64> {
        self.context().commands_per_sync.clone()
    }

    /// When the driver is to answer a proposal at the latest.
    pub(super) fn deadline(&self, options: ProposeOptions) -> Micros {
        let timeout = options.deadline.unwrap_or(DEFAULT_DEADLINE);
        self.context().clock.after(timeout)
    }

    /// Hands a proposal to the driver.
    ///
    /// # Errors
    /// If it is refused at once; its reply says the same.
    pub(super) fn queue(&self, proposal: PendingProposal) -> Result<(), ProposeError> {
        let context = self.context();
        let leads = self.check_leader(proposal.forward);
        let mut proposal = Some(proposal);
        let queued = leads.and_then(|()| {
            context.inbox.enqueue(|queues| {
                if queues.proposed() >= context.options.budgets.queued {
                    return Err(Limit::Queue.reached());
                }
                queues.proposals.extend(proposal.take().inspect(|run| queues.runs.note(run)));
                Ok(())
            })
        });

        if let (Err(error), Some(refused)) = (&queued, proposal) {
            refused.answer(Err(error.clone()));
        }
        queued
    }

    /// Hands all of `proposals` to the driver at once, so that one turn takes them. Refusals go to their replies.
    #[cfg(feature = "grpc")]
    pub(crate) fn queue_all(&self, proposals: &mut Vec<PendingProposal>) {
        if proposals.is_empty() {
            return;
        }
        let context = self.context();
        if self.check_leader(proposals.iter().all(|proposal| proposal.forward)).is_ok() {
            context.inbox.enqueue(|queues| {
                if queues.proposed() + proposals.len() <= context.options.budgets.queued {
                    queues.proposals.append(proposals);
                }
            });
        }
        for proposal in proposals.drain(..) {
            let _ = self.queue(proposal);
        }
    }

    /// Checks that this node leads or, with `forward`, that it knows a leader.
    fn check_leader(&self, forward: bool) -> Result<(), ProposeError> {
        let published = self.context().published();
        if published.role == RaftRole::Leader {
            return Ok(());
        }
        let error = match &published.failure {
            Some(why) => ProposeError::Failed(why.clone()),
            None if published.stopping => ProposeError::ShuttingDown,
            None if forward && published.leader.is_some() => return Ok(()),
            None => ProposeError::NotLeader(published.leader_hint()),
        };
        drop(published);
        if *self.context().stopped.borrow() { Err(ProposeError::ShuttingDown) } else { Err(error) }
    }
}
