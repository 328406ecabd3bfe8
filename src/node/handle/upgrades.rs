//! The versions of the cluster through the handle: their status, the end of a hold, and the checks of commands.

use std::time::Duration;

use tokio::time::{Instant, sleep, timeout_at};

use super::{FOREVER, RaftNode};
use crate::core::Versions;
use crate::error::UpgradeError;
use crate::network::ForwardOutcome;
use crate::node::inbox::Request;
use crate::node::proposal::envelope;
use crate::proto::member_status::Answer;
use crate::proto::{MemberStatus, UpgradeStatus};
use crate::state_machine::CommandError;
use crate::wire::query::UNPROVEN_QUERY;

const POLL: Duration = Duration::from_millis(20);
/// How long the members get to hear of a restart with a new program, and then of the finalised upgrade.
const SPREAD: Duration = Duration::from_secs(1);

/// # Upgrades
impl<S> RaftNode<S> {
    /// The versions that the cluster is at, those that each member supports, and what an upgrade waits for.
    pub fn upgrade_status(&self) -> UpgradeStatus {
        self.context().published().upgrade()
    }

    /// The longest encoding of a command that this node's settings allow, also in a session: 2 MiB less 2 bytes, or
    /// 16 MiB with [`large_commands`](crate::NodeBuilder::large_commands). The cluster takes the latter once
    /// [`upgrade_status`](Self::upgrade_status) shows feature level 4 or 6.
    pub fn max_command_bytes(&self) -> usize {
        let context = self.context();
        let (header, limit) = envelope::measure(0, context.options.large_commands);
        let in_log = context.options.log.max_entry_bytes.saturating_sub(envelope::LEN + envelope::SESSION_LEN);
        in_log.min(limit - header)
    }

    /// Ends a [held](crate::NodeBuilder::hold_upgrades) upgrade: raises the cluster to the versions that its members
    /// support, and waits until that is committed. After that no node can go back. The next upgrade is held again.
    ///
    /// The call works at any member, and does nothing if no upgrade is pending.
    ///
    /// # Errors
    /// If a member runs an older program than another, or only some have `large_commands`.
    /// Also if, until `timeout`, a member or a leader is missing, or a
    /// member's state machine is stopped or has not applied what was committed when that member connected.
    pub async fn finalize_upgrade(&self, timeout: Duration) -> Result<UpgradeStatus, UpgradeError> {
        let end = Instant::now() + timeout.min(FOREVER);
        let mut asked = false;
        let mut unproven = None;
        let begun = Instant::now();

        loop {
            let (members, committed, stopping) = {
                let published = self.context().published();
                (published.support.clone(), published.versions(), published.stopping)
            };
            let waits_for = match members.newest() {
                None => Some("this node is not a member".to_owned()),
                Some(target) if committed.is_some_and(|versions| versions.covers(target)) => break,
                Some(target) => match (members.behind(target), members.absent()) {
                    (Some(why), _) if !asked && begun.elapsed() >= SPREAD => {
                        return Err(UpgradeError::NotReady(why));
                    }
                    (None, None) => {
                        // A query that the deadline cuts short must not pass for consent.
                        if let Some(answer) = self.unproven_members(end).await {
                            unproven = Some(answer).filter(|why| !why.is_empty());
                        }
                        let unproven = unproven.clone().or_else(|| members.unproven());
                        if unproven.is_none() {
                            self.context().inbox.request(Request::Finalize(target));
                            asked = true;
                        }
                        unproven
                    }
                    (behind, absent) => behind.or(absent),
                },
            };

            if stopping || Instant::now() + POLL >= end {
                let certain = waits_for.filter(|_| !asked);
                return Err(certain.map_or(UpgradeError::Unknown, UpgradeError::NotReady));
            }
            sleep(POLL).await;
        }

        if asked {
            self.await_spread(end.min(Instant::now() + SPREAD)).await;
        }
        Ok(self.upgrade_status())
    }

    /// Asks the leader whose state machines it waits for. This only explains a refusal, since the leader checks again.
    async fn unproven_members(&self, end: Instant) -> Option<String> {
        let leader = self.leader_id()?;
        if leader == self.id() {
            return Some(self.context().published().support.unproven().unwrap_or_default());
        }
        let answer = self.query(leader, UNPROVEN_QUERY, SPREAD);
        match timeout_at(end, answer).await.ok()??.ok()? {
            ForwardOutcome::Applied { response, .. } => Some(String::from_utf8_lossy(&response).into()),
            _ => None,
        }
    }

    /// Waits for the members that answer, since the caller may send a new command to any of them next.
    async fn await_spread(&self, end: Instant) {
        let lags = |member: &MemberStatus| match &member.answer {
            Some(Answer::Status(status)) => status.upgrade.iter().any(|upgrade| upgrade.pending.is_some()),
            _ => false,
        };
        while let Some(left) = end.checked_duration_since(Instant::now() + POLL)
            && self.status_of_all(left).await.iter().any(lags)
        {
            sleep(POLL).await;
        }
    }

    /// The feature level that this node knows to be committed; 0 without a configuration.
    pub(crate) fn committed_level(&self) -> u32 {
        self.context().published().versions().map_or(0, |versions| versions.level)
    }

    /// Whether this node has applied the rise from which on new sessions are bound to their callers.
    #[cfg(feature = "grpc")]
    pub(crate) fn binds_sessions(&self) -> bool {
        self.context().binds_sessions.load(std::sync::atomic::Ordering::Acquire)
    }

    /// The highest ID of a session from before that rise, among those whose opening this node has applied.
    #[cfg(feature = "grpc")]
    pub(crate) fn newest_unbound_session(&self) -> u64 {
        self.context().newest_unbound_session.load(std::sync::atomic::Ordering::Acquire)
    }

    /// Refuses a command whose `needed` feature level would stop the members which still run an older release.
    pub(crate) fn check_level(&self, needed: u32) -> Result<(), CommandError> {
        if needed <= 1 {
            return Ok(());
        }
        match self.committed_level() {
            level if level >= needed => Ok(()),
            level => {
                let [needed, current] = [needed, level].map(Versions::unpack);
                Err(self.context().published().support.refusal(needed, current))
            }
        }
    }

    /// Refuses a remote client's command unless the version that it states is committed.
    #[cfg(feature = "grpc")]
    pub(crate) fn check_reached(&self, machine: u16) -> Result<(), crate::error::ProposeError> {
        use crate::error::ProposeError;

        let published = self.context().published();
        let in_force = published.configuration.as_ref().map(|configuration| configuration.versions());
        match (published.versions(), in_force, &published.failure) {
            (Some(committed), ..) if committed.machine >= machine => Ok(()),
            (.., Some(why)) => Err(ProposeError::Failed(why.clone())),
            (_, Some(current), _) if current.machine < machine && published.leader.is_some() => {
                let needed = Versions { machine, ..current };
                Err(published.support.refusal(needed, current).into())
            }
            // This node does not know the cluster's version at the moment, so the client should try again.
            _ => Err(ProposeError::NotLeader(published.leader_hint())),
        }
    }
}
