//! Changes of the members through the handle.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;

use super::handle::{DEFAULT_DEADLINE, RaftNode};
use super::inbox::Request;
use crate::core::{Change, Configuration, FEATURES, MemberInfo};
use crate::error::ChangeError;
use crate::network::LocalFacts;
use crate::state_machine::StateMachine;
use crate::types::{LogIndex, ReplicaId};

/// Options of one change of members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangeOptions {
    /// Only if the configuration in force is still the one at this index
    /// ([`RaftNode::membership`]).
    pub expected: Option<LogIndex>,
    /// Stop waiting after this long; 5 s if absent.
    pub deadline: Option<Duration>,
}

/// A node as a configuration lists it, from the facts in its hello.
pub(super) fn member_info(replica: ReplicaId, facts: &LocalFacts) -> MemberInfo {
    MemberInfo {
        replica,
        peer_address: facts.peer_address.clone(),
        client_endpoint: facts.client_endpoint.clone(),
        features: (FEATURES.0, facts.knows_level.max(FEATURES.0)),
        priority: 0,
    }
}

impl<S: StateMachine> RaftNode<S> {
    /// The configuration in force on this node (the newest in its log) and its index; none while
    /// the node belongs to no cluster.
    pub fn membership(&self) -> Option<(LogIndex, Arc<Configuration>)> {
        let published = self.shared().published();
        let configuration = published.configuration.clone()?;
        Some((published.configured, configuration))
    }

    /// The newest configuration that this node knows to be committed, and its index. While a change is in progress it
    /// is older than that of [`membership`](Self::membership).
    pub fn committed_membership(&self) -> Option<(LogIndex, Arc<Configuration>)> {
        self.shared().published().committed.clone()
    }

    /// Connected nodes with an empty data directory that are not members: they can be added.
    pub fn waiting_nodes(&self) -> Vec<MemberInfo> {
        let current = self.membership().map(|(_, current)| current);
        let known = |who: ReplicaId| {
            current.as_ref().is_some_and(|current| {
                let mut members = current.members().map(|one| one.replica);
                members.any(|one| one == who) || current.tombstones.contains(&who)
            })
        };
        let over_quic = self.transport().into_iter().flat_map(|it| it.blank_nodes());
        let in_process = self.shared().hub.iter();
        let blank = over_quic.chain(in_process.flat_map(|hub| hub.blank_nodes(self.id())));
        let waiting = blank.filter(|(replica, _)| !known(*replica));
        waiting
            .map(|(who, facts)| member_info(who, &facts))
            .collect()
    }

    /// Makes every state machine skip the committed entry `index`: a command that the state machines of a majority,
    /// including the leader's, cannot apply, so that they stopped there
    /// ([`NodeStatus::failure`](super::NodeStatus::failure) names it). It is refused if a reachable member has applied
    /// the entry. Call it on the leader, then restart the
    /// stopped nodes: their state is that without the command, whose proposer got an unknown outcome.
    ///
    /// # Errors
    /// See [`ChangeError`]. After `Unknown` it may still take effect.
    pub async fn skip_entry(&self, index: LogIndex) -> Result<LogIndex, ChangeError> {
        let options = ChangeOptions::default();
        self.change_members(vec![Change::Skip(index)], options)
            .await
    }

    /// Makes all of `changes` in one step and waits until they are committed. Returns the index of the configuration
    /// then in force. Voters change by joint consensus. A member that is added, or replaces another, starts as a
    /// learner; the leader promotes it to a voter once it has caught up.
    ///
    /// # Errors
    /// See [`ChangeError`]. After `Unknown` the change may still take effect.
    pub async fn change_members(
        &self,
        changes: Vec<Change>,
        options: ChangeOptions,
    ) -> Result<LogIndex, ChangeError> {
        let (reply, answer) = oneshot::channel();
        let request = Request::Change {
            expected: options.expected,
            changes,
            reply,
        };
        self.shared().inbox.request(request);
        let patience = options.deadline.unwrap_or(DEFAULT_DEADLINE);
        match tokio::time::timeout(patience, answer).await {
            Ok(answer) => answer.unwrap_or(Err(ChangeError::Stopped)),
            Err(_) => Err(ChangeError::Unknown),
        }
    }
}
