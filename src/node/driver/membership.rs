//! Changes of the members.

pub(super) mod addresses;
mod auto_join;
pub(super) mod discovery;
mod founder;

use super::{Cause, Driver, Now};
use crate::core::{Change, ChangeError, Input, MemberInfo};
use crate::network::{Forward, ForwardReply, PeerAddress, RaftNetwork};
use crate::node::inbox::ChangeReply;
use crate::node::proposal::forwarded_change;
use crate::state_machine::StateMachine;
use crate::types::{LogId, LogIndex, ReplicaId, WriteId};
use crate::wal::Medium;
use auto_join::AutoJoin;
use discovery::Discovery;

/// What the driver knows of the members beside the configuration, which the core has.
pub(super) struct Membership {
    /// The first members, dialled until there is a configuration.
    pub(super) listed: Vec<PeerAddress>,
    pub(super) discovery: Discovery,
    /// The caller of the present change of members, and the entry that it began with.
    pub(super) change: Option<(LogId, ChangeCaller)>,
    auto_join: AutoJoin,
    /// This node in the configuration that it started with; none once that entry has changed.
    pub(super) entry_at_start: Option<MemberInfo>,
    /// The write of this node's first configuration, until it is durable.
    pub(super) founding_write: Option<WriteId>,
    warned_of_single: bool,
}

impl Membership {
    pub(super) fn new(listed: Vec<PeerAddress>, auto_join: bool) -> Self {
        Self {
            discovery: Discovery::new(listed.len()),
            listed,
            change: None,
            auto_join: AutoJoin::new(auto_join),
            entry_at_start: None,
            founding_write: None,
            warned_of_single: false,
        }
    }
}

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
    /// Sets whether this node adds waiting nodes while it leads.
    #[cfg(test)]
    pub(crate) fn set_auto_join(&mut self, wanted: bool) {
        self.membership.auto_join = AutoJoin::new(wanted);
    }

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
            self.membership
                .change
                .is_some()
                .then_some(ChangeError::Busy)
        };
        if let Some(why) = refused.or_else(|| self.refuse_older_node(&changes)) {
            reply.send(Err(why));
            return;
        }
        self.membership.change = Some((LogId::default(), reply));
        self.step(now, Input::Change { expected, changes }, Cause::Other);
        let began = LogId::new(self.core.term(), self.core.configured_at());
        if let Some((at, _)) = &mut self.membership.change {
            *at = began;
        }
    }

    pub(super) fn fail_change(&mut self, why: ChangeError) {
        if let Some((_, reply)) = self.membership.change.take() {
            reply.send(Err(why));
        }
    }

    /// Answers the caller of a change once its configuration is committed and, if it was joint, the one after it. (A
    /// later promotion is a change of its own.) The entry is compared, since another leader may have dropped the change
    /// in this step.
    pub(super) fn complete_change(&mut self) {
        let Some((began, _)) = &self.membership.change else {
            return;
        };
        let compacted = began.index <= self.core.log_start().index;
        let kept = compacted || self.core.term_at(began.index) == Some(began.term);
        let settled = self.core.settled_configuration().filter(|_| kept);
        if let Some(index) = settled
            && let Some((_, reply)) = self.membership.change.take()
        {
            reply.send(Ok(index));
        }
    }
}
