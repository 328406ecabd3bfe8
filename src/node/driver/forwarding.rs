//! Proposals that are forwarded to the leader, by this node and to it. A node forwards its own callers' proposals only:
//! one that another node forwarded is refused if this node does not lead.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;

use super::addresses::ADDRESS_QUERY;
use super::{Driver, Now};
use crate::config::limits;
use crate::error::ProposeError;
use crate::network::{Forward, ForwardOutcome, ForwardReply, Forwarded, RaftNetwork, Unsent};
use crate::node::envelope;
use crate::node::pending::{PendingProposal, Reply};
use crate::node::system_entry::SystemEntry;
use crate::node::trace::Trace;
use crate::state_machine::{CommandError, StateMachine};
use crate::types::{EntryKind, LogId, Micros, NodeId, ReplicaId};
use crate::wal::Medium;

impl<S: StateMachine, M: Medium, N: RaftNetwork> Driver<S, M, N> {
    /// Forwards a proposal that cannot be appended here, if its caller wants that and there is a leader.
    pub(super) fn forward_or_reject(
        &mut self,
        now: Now,
        mut proposal: PendingProposal<S::Response>,
        error: &Arc<ProposeError>,
    ) {
        let leader = match &**error {
            ProposeError::NotLeader(hint) if proposal.forward => {
                let other = hint.node.filter(|node| *node != self.shared.me.node);
                other.map(|node| (node, hint.term))
            }
            _ => None,
        };
        let Some((leader, term)) = leader else {
            return proposal.answer(Err(ProposeError::clone(error)));
        };
        let left = proposal.deadline.saturating_sub(now.mono);
        if left == 0 {
            return proposal.answer(Err(ProposeError::Deadline));
        }
        let line = match &proposal.position {
            Some(position) => match position.forward_to(leader) {
                Some(line) => Some(line),
                None => return proposal.answer(Err(ProposeError::Overtaking)),
            },
            None => None,
        };
        if let Some(trace) = &mut proposal.trace {
            trace.forwarding();
        }
        let forward = Forward {
            line,
            waits: proposal.waits_for_room(),
            term,
            kind: proposal.kind,
            payload: std::mem::take(&mut proposal.payload),
            patience: Duration::from_micros(left),
            reply: {
                let error = Arc::clone(error);
                let forwarded = Arc::clone(&self.shared.forwarded);
                let ticket = forwarded.sending();
                ForwardReply::new(move |answer| {
                    forwarded.answered(ticket, answer_forwarded::<S>(proposal, &error, answer));
                })
            },
        };
        self.network.forward(leader, forward);
    }

    /// Sends a query to a member if it is connected. Otherwise dialling it would count as a failed attempt, and delay the
    /// next proposals.
    pub(super) fn query(&mut self, to: NodeId, query: Forward) {
        match self.core.peer(to).is_some_and(|peer| peer.connected) {
            true => self.network.forward(to, query),
            false => query.reply.answer(Err(Unsent)),
        }
    }

    /// Queues a proposal that another node forwarded, within the same limits as this node's own.
    pub(super) fn receive_forwarded(&mut self, now: Now, from: ReplicaId, forward: Forward) {
        if forward.is_question() {
            let answer = match &*forward.payload {
                ADDRESS_QUERY => self.offered_address(),
                query => self.shared.answer_query(query),
            };
            return forward.reply.answer(Ok(answer));
        }
        let Forward {
            kind,
            payload,
            patience,
            reply,
            line,
            ..
        } = forward;
        let position = match line {
            Some(at) => match self.peer_streams.enter(from.node, at) {
                Some(position) => Some(position),
                None => return reply.answer(Ok(ForwardOutcome::Overtaking)),
            },
            None => None,
        };
        let valid = check::<S>(kind, &payload);
        let patience = Micros::try_from(patience.as_micros()).unwrap_or(Micros::MAX);
        let deadline = now.mono.saturating_add(patience);
        let reply = Reply::Peer(reply, response_to_peer::<S>);
        let mut proposal = PendingProposal::new(kind, payload, reply, deadline);
        proposal.position = position;
        if let Err(error) = valid {
            let CommandError { field, why } = &error;
            tracing::warn!(%from, field, why, "a forwarded proposal is refused");
            return proposal.answer(Err(error.into()));
        }
        proposal.trace = Trace::of_peer(self.shared.me.node, from);
        self.queue(proposal);
    }
}

/// Nothing may enter the log that this release cannot apply, since it would stop every replica (hazard G2). A node of
/// a newer release may have made it.
fn check<S: StateMachine>(kind: EntryKind, payload: &Bytes) -> Result<(), CommandError> {
    let wrong = |field: &str, why: String| CommandError {
        field: field.to_owned(),
        why,
    };
    match kind {
        EntryKind::Command => {
            let (session, command) = envelope::open(payload)?;
            let head = session.map_or(0, |_| envelope::SESSION_LEN);
            if payload.len() - head > limits::MAX_COMMAND {
                let why = format!("over {} bytes encoded", limits::MAX_COMMAND);
                return Err(wrong("command", why));
            }
            let decode = AssertUnwindSafe(|| S::decode(command).map(drop));
            let panicked = |_| Err(wrong("command", "cannot be read".to_owned()));
            catch_unwind(decode).unwrap_or_else(panicked)
        }
        EntryKind::System => match SystemEntry::decode(payload) {
            Ok(_) => Ok(()),
            Err(why) => Err(wrong("entry", why)),
        },
        EntryKind::Noop | EntryKind::Configuration => Err(wrong(
            "entry",
            "of a kind that is never proposed".to_owned(),
        )),
    }
}

/// A response that has no encoding, or fits no frame, is sent as no bytes: the peer then takes its own, unless it would
/// decode those as another response.
fn response_to_peer<S: StateMachine>(response: &S::Response) -> Option<Vec<u8>> {
    let encoded = S::response_to_peer(response);
    let sent = encoded.filter(|bytes| bytes.len() <= limits::MAX_FRAME_BODY);
    sent.or_else(|| {
        let decoded = catch_unwind(|| S::response_from_peer(&[]));
        matches!(decoded, Ok(None)).then(Vec::new)
    })
}

/// Answers a proposal with the leader's outcome, or returns it if it was applied and the response is missing.
/// `not_leader` names the leader that it was forwarded to.
fn answer_forwarded<S: StateMachine>(
    mut proposal: PendingProposal<S::Response>,
    not_leader: &ProposeError,
    answer: Forwarded,
) -> Option<PendingProposal<S::Response>> {
    let outcome = match answer {
        Ok(ForwardOutcome::Applied {
            index,
            term,
            response,
        }) => {
            proposal.id = LogId::new(term, index);
            match proposal.kind {
                EntryKind::Command => match S::response_from_peer(&response) {
                    None => return Some(proposal),
                    response => Ok(response),
                },
                _ => Ok(None),
            }
        }
        Ok(refused) => Err(refused.into()),
        // The caller may reach the leader where this node does not.
        Err(Unsent) => Err(not_leader.clone()),
    };
    proposal.answer(outcome);
    None
}
