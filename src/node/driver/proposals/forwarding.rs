//! Proposals that are forwarded to the leader, by this node and to it. A node forwards its own callers' proposals only:
//! one that another node forwarded is refused if this node does not lead.

use std::sync::Arc;
use std::time::Duration;

use super::ordering_labels::Labels;
use crate::error::ProposeError;
use crate::network::{Forward, ForwardOutcome, ForwardReply, Forwarded, InLine, RaftNetwork, Recipient, Unsent};
use crate::node::context::NodeContext;
use crate::node::driver::{Cause, Driver, Now};
use crate::node::health::room_answer;
use crate::node::inbox::{Inbox, Queues};
use crate::node::proposal::envelope::is_large;
use crate::node::proposal::forwarded::{LeaderAnswer, Ticket};
use crate::node::proposal::ordering::new_number;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::proposer::{Label, Proposer};
use crate::node::proposal::trace::{self, Trace};
use crate::types::{Limit, Micros, NodeId, ReplicaId, run};
use crate::wal::Medium;
use crate::wire::query::{ADDRESS_QUERY, CHANGE_QUERY, EXPORT_QUERY, FINALIZE_QUERY, FINGERPRINT_QUERY, ROOM_QUERY};

/// What the answers to one batch of forwarded proposals share.
struct ReturnPath {
    inbox: Arc<Inbox>,
    /// The answer to a proposal that cannot be sent. Its caller may reach the leader where this node does not.
    refusal: ProposeError,
}

/// A forwarded proposal, until the leader answers.
struct Sent {
    path: Arc<ReturnPath>,
    ticket: Ticket,
    at: Micros,
    /// `None` once it is answered.
    proposal: Option<Box<PendingProposal>>,
}

impl Recipient for Sent {
    fn answer(&mut self, _: usize, answer: Forwarded) {
        let Some(proposal) = self.proposal.take() else { return };
        let outcome = answer.unwrap_or_else(|Unsent| self.path.refusal.clone().into());
        let answer = LeaderAnswer { ticket: self.ticket, sent: self.at, proposal, outcome };
        self.path.inbox.enqueue(|queues| queues.leader_answers.push(answer));
    }

    fn split_to(&mut self, front: usize) -> ForwardReply {
        let proposal = self.proposal.as_mut().map(|run| Box::new(run.split_to(front)));
        ForwardReply::to(
            Self { path: Arc::clone(&self.path), ticket: self.ticket.of_part(), at: self.at, proposal },
            front,
        )
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Forwards the proposals that cannot be appended here, if their callers want that and there is a leader.
    pub(super) fn forward_or_reject(&mut self, now: Now, proposals: impl Iterator<Item = PendingProposal>) {
        let path = Arc::new(ReturnPath { inbox: Arc::clone(&self.context.inbox), refusal: self.refusal() });
        let leader = match &path.refusal {
            ProposeError::NotLeader(hint) => hint.node.filter(|node| *node != self.context.me.node),
            _ => None,
        };

        let mut batch = Vec::with_capacity(proposals.size_hint().0);
        for proposal in proposals {
            match leader.filter(|_| proposal.forward) {
                Some(_) if is_large(&proposal.payload) && self.bars_large_commands() => {
                    proposal.answer(Err(self.large_command_refusal()));
                }
                Some(leader) => {
                    let labels = &mut self.proposals.labels;
                    add_forward(&self.context, labels, now, leader, Box::new(proposal), &path, &mut batch)
                }
                None => proposal.answer(Err(path.refusal.clone())),
            }
        }

        if let Some(leader) = leader.filter(|_| !batch.is_empty()) {
            self.network.forward_all(leader, batch);
        }
    }

    /// Sends the applier's answers to other nodes, and takes those of the leader, which also say what is committed.
    pub(in crate::node::driver) fn pass_answers(&mut self, now: Now, queues: &mut Queues) {
        for (peer, outcome) in queues.peer_answers.drain(..) {
            peer.answer(Ok(outcome));
        }

        for answer in &queues.leader_answers {
            self.proposals.labels.answered(answer.sent, &answer.proposal);
        }
        if !queues.leader_answers.is_empty()
            && let Some(last) = self.context.forwarded.answered(queues.leader_answers.drain(..))
            && last.index > self.proposals.leader_applied.index
        {
            self.proposals.leader_applied = last;
        }

        // The entries may arrive in a later turn than the answer.
        if self.proposals.leader_applied.index > self.core.commit() {
            self.core.learn_commit(self.proposals.leader_applied, &mut self.scratch);
            self.outputs.extend(self.scratch.drain(..));
            self.execute_all(now, &mut Cause::Other);
        }
    }

    /// Sends a query to a member if it is connected. Otherwise dialling it would count as a failed attempt,
    /// and delay the next proposals.
    pub(in crate::node::driver) fn query(&mut self, to: NodeId, query: Forward) {
        if self.core.peer(to).is_some_and(|peer| peer.connected) {
            self.network.forward(to, query)
        } else {
            query.reply.answer(Err(Unsent))
        }
    }

    /// Queues a proposal that another node forwarded, within the same limits as this node's own.
    pub(in crate::node::driver) fn receive_forwarded(&mut self, now: Now, from: ReplicaId, forward: Forward) {
        if forward.is_question() && forward.payload.starts_with(CHANGE_QUERY) {
            return self.receive_change(now, from, forward);
        }
        if forward.is_question() {
            // A state that has stopped must not help to stop another.
            let compares = self.context.takes_fingerprints() && self.failure.is_none();
            let answer = match &*forward.payload {
                ADDRESS_QUERY => self.offered_address(),
                ROOM_QUERY => room_answer(&facts!(self, now), self.health.disk.stalls()),
                EXPORT_QUERY => self.snapshots.export_refusal(),
                query if query.starts_with(FINGERPRINT_QUERY) && compares => self.health.fingerprints.answer(query),
                query if query.starts_with(FINALIZE_QUERY) => self.receive_finalize(now, from, query),
                query => self.context.answer_query(query),
            };
            return forward.reply.answer(Ok(answer));
        }

        let count = forward.reply.count();
        if count > 1 && trace::is_enabled() {
            // Each command gets spans of its own.
            return forward.singles().for_each(|single| self.receive_forwarded(now, from, single));
        }

        let Forward { kind, payload, patience: timeout, reply, line, .. } = forward;
        let label = line.and_then(|at| Label::of(at.number));
        let position = match line.filter(|at| !Label::is_single(at.number)) {
            Some(at) => match self.proposals.peer_streams.enter(from.node, at, count) {
                Some(position) => Some(position),
                None => return reply.answer(Ok(ForwardOutcome::Overtaking)),
            },
            None => None,
        };

        let timeout = Micros::try_from(timeout.as_micros()).unwrap_or(Micros::MAX);
        let deadline = now.mono.saturating_add(timeout);
        // The sender of joined commands takes their responses from its own applier.
        let encode = run::joined(&payload, count).is_none().then_some(self.context.machine.response_to_peer);
        let reply = Reply::Peer(reply, encode);
        let mut proposal = PendingProposal::new(kind, payload, reply, deadline);
        proposal.count = count;
        proposal.position = position;
        proposal.proposer = Proposer::Peer(from.node, label);
        proposal.trace = Trace::of_peer(self.context.me.node, from);
        self.decode(now, proposal, Some(from));
    }
}

/// Adds a proposal to the batch for the leader, or refuses it.
fn add_forward(
    context: &NodeContext,
    labels: &mut Labels,
    now: Now,
    leader: NodeId,
    mut proposal: Box<PendingProposal>,
    path: &Arc<ReturnPath>,
    batch: &mut Vec<Forward>,
) {
    let left = proposal.deadline.saturating_sub(now.mono);
    if left == 0 {
        return proposal.answer(Err(ProposeError::Deadline));
    }

    // The network keeps it until there is room or its deadline is over, so the limits of a leader apply here too.
    let count = proposal.count;
    let budgets = &context.options.budgets;
    let limit = proposal.permit.is_none().then_some((budgets.queued, budgets.uncommitted_bytes));
    if count > 1 && limit.is_some_and(|limit| !context.forwarded.has_room(count, proposal.payload.len(), limit)) {
        for single in proposal.singles() {
            add_forward(context, labels, now, leader, Box::new(single), path, batch);
        }
        return;
    }

    let label = labels.choose(now.mono, &proposal);
    let line = match &proposal.position {
        Some(position) => match position.forward_to(leader, label) {
            Some(line) => Some(line),
            None => return proposal.answer(Err(ProposeError::Overtaking)),
        },
        None => label.map(|label| InLine { number: label.single(new_number()), place: 0 }),
    };

    let Some(ticket) = context.forwarded.sending(count, proposal.payload.len(), limit) else {
        return proposal.answer(Err(Limit::Forwards.reached()));
    };

    labels.sent(now.mono, &proposal, label);
    if let Some(trace) = &mut proposal.trace {
        trace.forwarding();
    }

    let path = Arc::clone(path);
    let forward = Forward {
        line,
        waits: true,
        term: 0,
        kind: proposal.kind,
        payload: std::mem::take(&mut proposal.payload),
        patience: Duration::from_micros(left),
        reply: ForwardReply::to(Sent { path, ticket, at: now.mono, proposal: Some(proposal) }, count),
    };
    batch.push(forward);
}
