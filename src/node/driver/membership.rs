//! Changes of the members.

pub(super) mod addresses;
pub(super) mod auto_join;
pub(super) mod discovery;
mod founder;

use super::{Cause, Driver, Now};
use crate::core::{Change, ChangeError, Input};
use crate::network::{Forward, ForwardReply, RaftNetwork};
use crate::node::inbox::ChangeReply;
use crate::node::proposal::forwarded_change;
use crate::state_machine::StateMachine;
use crate::types::{LogId, LogIndex, ReplicaId};
use crate::wal::Medium;

/// Where the result of a change goes.
pub(super) enum ChangeCaller {
    Local(ChangeReply),
    /// Another member forwarded the change.
    Peer(ForwardReply),
}

impl From<ChangeReply> for ChangeCaller {
    fn from(reply: ChangeReply) -> Self {
        Self::Local(reply)
    }
}

impl ChangeCaller {
    fn send(self, result: Result<LogIndex, ChangeError>) {
        match self {
            Self::Local(reply) => _ = reply.send(result),
            Self::Peer(reply) => reply.answer(Ok(forwarded_change::outcome(result))),
        }
    }
}

impl<S: StateMachine, M: Medium, N: RaftNetwork> Driver<S, M, N> {
    /// Takes a forwarded change from a voter only: a certificate alone must not let a node add itself.
    pub(super) fn receive_change(&mut self, now: Now, from: ReplicaId, query: Forward) {
        let caller = ChangeCaller::Peer(query.reply);
        let from_voter = (self.core.configuration()).is_some_and(|it| it.is_voter(from));
        match forwarded_change::decode(&query.payload) {
            Some((expected, changes)) if from_voter && self.core.is_leader() => {
                tracing::info!(%from, ?changes, "a voter forwards a change of members");
                self.change(now, expected, changes, caller);
            }
            _ => caller.send(Err(ChangeError::NotLeader)),
        }
    }

    pub(super) fn change(
        &mut self,
        now: Now,
        expected: Option<LogIndex>,
        changes: Vec<Change>,
        reply: ChangeCaller,
    ) {
        // A leader whose state machine has stopped takes skips only.
        let skips = changes
            .iter()
            .all(|change| matches!(change, Change::Skip(_)));
        let failed = self.failure.is_some() && (self.core.failed() || !skips);
        let refused = if self.stopping || failed {
            Some(ChangeError::Stopped)
        } else {
            self.change.is_some().then_some(ChangeError::Busy)
        };
        if let Some(why) = refused {
            reply.send(Err(why));
            return;
        }
        self.change = Some((LogId::default(), reply));
        self.step(now, Input::Change { expected, changes }, Cause::Other);
        let began = LogId::new(self.core.term(), self.core.configured_at());
        if let Some((at, _)) = &mut self.change {
            *at = began;
        }
    }

    pub(super) fn fail_change(&mut self, why: ChangeError) {
        if let Some((_, reply)) = self.change.take() {
            reply.send(Err(why));
        }
    }

    /// Answers the caller of a change once its configuration is committed and, if it was joint, the one after it. (A
    /// later promotion is a change of its own.) The entry is compared, since another leader may have dropped the change
    /// in this step.
    pub(super) fn complete_change(&mut self) {
        let Some((began, _)) = &self.change else {
            return;
        };
        let compacted = began.index <= self.core.log_start().index;
        let kept = compacted || self.core.term_at(began.index) == Some(began.term);
        let settled = self.core.settled_configuration().filter(|_| kept);
        if let Some(index) = settled
            && let Some((_, reply)) = self.change.take()
        {
            reply.send(Ok(index));
        }
    }
}
