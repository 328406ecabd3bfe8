//! Upgrades: keeps commands out of the log until every member can apply them, and ends a hold.

use std::time::Duration;

use super::{Cause, Driver, Now};
use crate::core::{Change, ChangeError, Input, RaftCore, Versions};
use crate::error::ProposeError;
use crate::network::{Forward, ForwardOutcome, RaftNetwork};
use crate::node::handle::members::member_info;
use crate::node::versions::MemberSupport;
use crate::types::{AdviceKind, ReplicaId};
use crate::wal::Medium;
use crate::wire::query::FINALIZE_QUERY;

const QUERY_TIMEOUT: Duration = Duration::from_secs(1);

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Whether this program has commands that the cluster cannot apply yet. Only then does the gate cost anything.
    #[inline]
    pub(super) fn is_ahead(&self) -> bool {
        let newest = self.context.machine.newest_version;
        newest > 1 && usable_versions(&self.core).machine < newest
    }

    /// Refuses a command that needs a later version than the cluster has.
    #[inline]
    pub(super) fn check_version(&self, machine: u16) -> Result<(), ProposeError> {
        if !self.is_ahead() {
            return Ok(());
        }
        let current = usable_versions(&self.core);
        if machine <= current.machine {
            return Ok(());
        }
        // A node that has just started or joined may not know the cluster's version, so its caller should try again.
        let in_force = self.core.configuration().map(|current| current.versions().machine);
        if self.core.leader().is_none() || in_force.is_none_or(|version| version >= machine) {
            return Err(self.refusal());
        }
        Err(self.member_support().refusal(Versions { machine, ..current }, current).into())
    }

    /// Whether this node may neither append nor forward a large command now. Ask at the last moment, since a rise that
    /// is not committed may be truncated while a command waits.
    #[inline]
    pub(super) fn bars_large_commands(&self) -> bool {
        !usable_versions(&self.core).has_large_commands()
    }

    /// The answer to a large command that is barred.
    #[cold]
    pub(super) fn large_command_refusal(&self) -> ProposeError {
        let members = self.member_support();
        let log_is_current = self.context.published().standing.log_is_current;
        let knows_level = self.core.is_leader() || members.rules_out_large_commands(log_is_current);
        match self.core.configuration().map(|in_force| in_force.versions()) {
            Some(current) if knows_level && !current.has_large_commands() => {
                let mut error = members.refusal(current.with_large_commands(true), current);
                error.why.insert_str(0, "a size above 2 MiB ");
                error.into()
            }
            // The caller should try again.
            _ => self.refusal(),
        }
    }

    fn member_support(&self) -> MemberSupport {
        let mut support = self.context.published().support.clone();
        support.members = self.core.support().collect();
        support
    }

    /// Lets a sole member rise before it checks new proposals, whose caller may have waited for it to apply its log.
    #[inline]
    pub(super) fn raise_version_if_sole_member(&mut self, now: Now) {
        let awaits_level = self.context.options.large_commands && self.bars_large_commands();
        if (self.is_ahead() || awaits_level) && self.core.support().count() == 1 {
            let index = self.context.applied_index();
            self.step(now, Input::Applied { index }, Cause::Other);
            self.step(now, Input::Settle, Cause::Other);
        }
    }

    /// Makes one attempt to finalise an upgrade, here or at the leader.
    pub(super) fn finalize_upgrade(&mut self, now: Now, target: Versions) {
        if let Some(leader) = self.core.leader().filter(|_| !self.core.is_leader()) {
            let query = [FINALIZE_QUERY, &target.pack().to_le_bytes()].concat();
            self.query(leader, Forward::query(query, QUERY_TIMEOUT, drop));
        } else if !self.stopping && self.failure.is_none() && self.log.has_reserve() {
            self.core.finalize_upgrade(now.mono, target, &mut self.scratch);
            self.outputs.extend(self.scratch.drain(..));
            self.execute_all(now, &mut Cause::Other);
        }
    }

    /// Answers a [`FINALIZE_QUERY`]. The member that sent it sees the outcome in its own log.
    pub(super) fn receive_finalize(&mut self, now: Now, from: ReplicaId, query: &[u8]) -> ForwardOutcome {
        let led = self.core.configuration().filter(|_| self.core.is_leader());
        if led.is_some_and(|current| current.members().any(|member| member.replica == from))
            && let Some(Ok(word)) = query.strip_prefix(FINALIZE_QUERY).map(TryInto::try_into)
        {
            self.finalize_upgrade(now, Versions::unpack(u32::from_le_bytes(word)));
        }
        ForwardOutcome::Unknown { index: 0, term: 0 }
    }

    /// Gives the nodes that are added the levels of their hellos.
    pub(super) fn take_levels_from_hellos(&self, changes: &mut [Change]) {
        for (who, facts) in self.network.blank_nodes() {
            let waits = member_info(who, &facts);
            changes.iter_mut().for_each(|change| change.take_features_of(&waits));
        }
    }

    /// Whether the cluster has large commands, and a change adds a node that has not offered them in a hello.
    pub(super) fn lacks_hello(&self, changes: &[Change]) -> bool {
        let adds_unknown = |change: &Change| match change {
            Change::AddLearner(new) | Change::AddVoter(new) | Change::Replace { new, .. } => {
                !Versions::unpack(new.features.1).has_large_commands()
            }
            _ => false,
        };
        self.core.is_leader() && !self.bars_large_commands() && changes.iter().any(adds_unknown)
    }

    /// Refuses a change that adds a node whose hello shows that its state machine is too old.
    pub(super) fn refuse_older_node(&self, changes: &[Change]) -> Option<ChangeError> {
        let needed = self.core.configuration()?.versions().machine;
        let mut older = self.network.blank_nodes();
        older.retain(|(_, facts)| Versions::unpack(facts.knows_level).machine < needed);
        let adds_older = |change: &Change| match change {
            Change::AddLearner(new) | Change::AddVoter(new) | Change::Replace { new, .. } => {
                older.iter().any(|(who, _)| *who == new.replica)
            }
            _ => false,
        };
        let why = "its program does not support the cluster's version; use a newer one";
        changes.iter().any(adds_older).then_some(ChangeError::Invalid(why))
    }

    /// Shows in the status that this node refuses its peers because it is too old for their cluster.
    pub(super) fn advise_if_too_old(&mut self) {
        let transport = self.context.transport.as_ref();
        if let Some(text) = transport.and_then(|transport| transport.take_unsupported()) {
            self.context.advise(AdviceKind::TooOld, text);
        }
    }
}

/// A leader appends a command behind its newest configuration. A follower's may be truncated, unless it is the
/// first, and a leader with an older program would not notice a new field in a forwarded command.
fn usable_versions(core: &RaftCore) -> Versions {
    let usable = if core.is_leader() || core.configured_at() == 1 {
        core.configuration()
    } else {
        core.committed_configuration().map(|(_, committed)| committed)
    };
    Versions::unpack(usable.map_or(0, |configuration| configuration.feature_level))
}
