//! Changes of the members through the handle.

mod by_id;
mod goal;

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{DEFAULT_DEADLINE, FOREVER, RaftNode};
use crate::config::limits;
use crate::core::{Change, Configuration, FEATURES, MemberInfo, Versions};
use crate::error::ChangeError;
use crate::network::LocalFacts;
use crate::node::inbox::Request;
use crate::node::proposal::forwarded_change;
use crate::types::{LogIndex, NodeId, ReplicaId};

/// How often a follower checks whether it knows a change that it forwarded.
const MEMBERS_POLL: Duration = Duration::from_millis(2);

/// Options of one change of members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ChangeOptions {
    /// Refuses the change unless the configuration in force is still the one at this index
    /// ([`RaftNode::membership`]).
    pub expected: Option<LogIndex>,
    /// How long to wait, by default 5 s.
    pub deadline: Option<Duration>,
}

/// A node as a configuration lists it, from the facts in its hello.
pub(crate) fn member_info(replica: ReplicaId, facts: &LocalFacts) -> MemberInfo {
    MemberInfo {
        replica,
        peer_address: facts.peer_address.clone(),
        client_endpoint: facts.client_endpoint.clone(),
        features: (FEATURES.0, Versions::unpack(facts.knows_level).level.max(FEATURES.0)),
        priority: 0,
    }
}

/// # Members
impl<S> RaftNode<S> {
    /// The client endpoint with which this node was started. The configuration may still have an earlier one.
    #[cfg(all(feature = "server", feature = "testing"))]
    pub(crate) fn own_client_endpoint(&self) -> String {
        self.context().addresses.as_ref().map(|addresses| addresses.client_endpoint.clone()).unwrap_or_default()
    }

    /// The configuration in force on this node (the newest in its log) and its index; none while
    /// the node belongs to no cluster.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let (_index, configuration) = node.membership().ok_or("not a member yet")?;
    /// for member in configuration.members() {
    ///     println!("node {} at {}", member.replica.node, member.peer_address);
    /// }
    /// # Ok(()) });
    /// ```
    pub fn membership(&self) -> Option<(LogIndex, Arc<Configuration>)> {
        let published = self.context().published();
        let configuration = published.configuration.clone()?;
        Some((published.configured, configuration))
    }

    /// The newest configuration that this node knows to be committed, and its index. While a change is in progress it
    /// is older than that of [`membership`](Self::membership).
    pub fn committed_membership(&self) -> Option<(LogIndex, Arc<Configuration>)> {
        self.context().published().committed.clone()
    }

    /// Connected nodes with an empty data directory that are not members: they can be added.
    ///
    /// Start such a node with [`Cluster::joining`](crate::Cluster::joining), then add it by
    /// [its ID](#members-by-their-ids), or as one of several changes:
    ///
    /// ```no_run
    /// # use conveyor_raft::{Change, ChangeError, RaftNode};
    /// # async fn grow(leader: RaftNode) -> Result<(), ChangeError> {
    /// if let Some(new) = leader.waiting_nodes().into_iter().find(|new| new.replica.node == 4) {
    ///     leader.change_members(vec![Change::AddVoter(new)], Default::default()).await?;
    /// }
    /// # Ok(()) }
    /// ```
    pub fn waiting_nodes(&self) -> Vec<MemberInfo> {
        let current = self.membership().map(|(_, current)| current);
        let known = |who: ReplicaId| {
            current.as_ref().is_some_and(|current| {
                let mut members = current.members().map(|member| member.replica);
                members.any(|member| member == who) || current.tombstones.contains(&who)
            })
        };
        let over_quic = self.transport().into_iter().flat_map(|transport| transport.blank_nodes());
        let in_process = self.context().hub.iter();
        let blank = over_quic.chain(in_process.flat_map(|hub| hub.blank_nodes(self.id())));
        blank.filter(|(replica, _)| !known(*replica)).map(|(who, facts)| member_info(who, &facts)).collect()
    }

    /// Makes every state machine skip the committed entry `index`: a command that the state machines of a majority,
    /// including the leader's, cannot apply, so that they stopped there
    /// ([`NodeStatus::failure`](crate::node::NodeStatus::failure) names it). It is refused if a reachable member has
    /// applied the entry. Call it on the leader, then restart the stopped nodes:
    /// their state is that without the command.
    ///
    /// **This may undo an acknowledged command**, if a node applied it before it was rolled back or lost. If any
    /// version of the program can apply the entry, start the nodes with that one instead.
    ///
    /// # Errors
    /// See [`ChangeError`]. After `Unknown` it may still take effect.
    pub async fn skip_entry(&self, index: LogIndex) -> Result<LogIndex, ChangeError> {
        let options = ChangeOptions::default();
        self.change_members(vec![Change::Skip(index)], options).await
    }

    /// Makes all of `changes` in one step and waits until they are committed. Returns the index of the configuration
    /// then in force. Voters change by joint consensus. A member that is added, or replaces another, starts as a
    /// learner; the leader promotes it to a voter once it has caught up. If the quorum would afterwards need voters
    /// that are silent, or whose disks are full or hang, the error is [`ChangeError::Invalid`] and names them.
    ///
    /// A follower forwards the changes to the leader, and waits within the deadline until it knows the new members
    /// itself. The leader takes them from voters only; a learner gets [`ChangeError::NotLeader`].
    ///
    /// This is a single attempt, and a change that is in force already is refused. The calls that name
    /// [members by their IDs](#members-by-their-ids) can be repeated.
    ///
    /// This example removes a member. [`waiting_nodes`](Self::waiting_nodes) shows how to add one.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_cluster(3, async |cluster| {
    /// use conveyor_raft::Change;
    /// # let leader = cluster.leader().await;
    /// # let retired = leader.id() % 3 + 1;
    ///
    /// leader.change_members(vec![Change::Remove(retired)], Default::default()).await?;
    /// let (_, configuration) = leader.membership().ok_or("not a member")?;
    /// assert!(configuration.member(retired).is_none());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`ChangeError`]. After `Unknown` the change may still take effect.
    pub async fn change_members(
        &self,
        mut changes: Vec<Change>,
        options: ChangeOptions,
    ) -> Result<LogIndex, ChangeError> {
        if self.context().options.large_commands {
            // The leader does the same, but a node may be connected to this one only.
            for waits in self.waiting_nodes() {
                changes.iter_mut().for_each(|change| change.take_features_of(&waits));
            }
        }
        match self.leader_id().filter(|leader| *leader != self.id()) {
            Some(leader) => self.forward_change(leader, &changes, options).await,
            None => self.change_members_here(changes, options).await,
        }
    }

    async fn forward_change(
        &self,
        leader: NodeId,
        changes: &[Change],
        options: ChangeOptions,
    ) -> Result<LogIndex, ChangeError> {
        let timeout = options.deadline.unwrap_or(DEFAULT_DEADLINE).min(FOREVER);
        let end = Instant::now() + timeout;
        let (before, current) = self.membership().ok_or(ChangeError::NotLeader)?;
        let wanted = current.after(changes).ok();
        let query = forwarded_change::encode(options.expected, changes);
        if query.len() > limits::MAX_COMMAND {
            return Err(ChangeError::Invalid("too many changes or too long addresses"));
        }

        let answer = self.query(leader, query, timeout).await;
        let result = answer.map_or(Err(ChangeError::Unknown), forwarded_change::result);

        let me = self.context().me;
        // A removed member is not sent the configuration that removes it.
        let is_member = |configuration: &Configuration| configuration.members().any(|member| member.replica == me);
        match result {
            _ if wanted.as_ref().is_some_and(|wanted| !is_member(wanted)) => result,
            Ok(index) => {
                self.await_members(end, |at, _| at >= index).await;
                Ok(index)
            }
            // The connection to a leader ends with its removal, before it can answer.
            Err(ChangeError::Unknown) => {
                let is_done = |at, now: &Configuration| at > before && Some(now) == wanted.as_ref();
                self.await_members(end, is_done).await.ok_or(ChangeError::Unknown)
            }
            Err(refusal) => Err(refusal),
        }
    }

    /// Waits until `end` for a committed configuration that is `wanted`, and returns its index.
    async fn await_members(&self, end: Instant, wanted: impl Fn(LogIndex, &Configuration) -> bool) -> Option<LogIndex> {
        loop {
            match self.committed_membership() {
                Some((at, now)) if wanted(at, &now) => return Some(at),
                _ if Instant::now() >= end || self.context().published().stopping => return None,
                _ => tokio::time::sleep(MEMBERS_POLL).await,
            }
        }
    }

    /// [`change_members`](Self::change_members) without forwarding.
    async fn change_members_here(&self, changes: Vec<Change>, options: ChangeOptions) -> Result<LogIndex, ChangeError> {
        let (reply, answer) = oneshot::channel();
        let request = Request::Change { expected: options.expected, changes, reply };
        self.context().inbox.request(request);
        let timeout = options.deadline.unwrap_or(DEFAULT_DEADLINE);
        match tokio::time::timeout(timeout, answer).await {
            Ok(answer) => answer.unwrap_or(Err(ChangeError::Stopped)),
            Err(_) => Err(ChangeError::Unknown),
        }
    }
}
