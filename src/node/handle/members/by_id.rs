//! Changes of the members by their IDs. A call reads the members and takes one step, until its goal is reached.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use super::ChangeOptions;
use super::goal::{Goal, Incarnations, Step, Waiting};
use crate::core::{Change, Configuration};
use crate::error::{ChangeError, MembersError, ReadError};
use crate::node::handle::{AnyNode, DEFAULT_DEADLINE, RaftNode};
use crate::types::{LogIndex, NodeId, ReplicaId};

/// The pause of a call that waits. Each round costs the leader a round of heartbeats.
const ROUND_PAUSE: Duration = Duration::from_millis(50);
/// How often a call checks whether this node has learnt what its leader has confirmed.
const COMMIT_POLL: Duration = Duration::from_millis(5);
/// How long a replacement waits for members to say that they refuse a newer directory. It waits at most half of the
/// time that it has left, so that a member that hangs cannot use up the deadline.
const CONTEST_TIMEOUT: Duration = Duration::from_secs(2);

/// # Members by their IDs
///
/// These four calls name a result, so you can repeat them. Each succeeds if its result is committed already,
/// and carries on through elections and lost answers until its `deadline`. A quorum confirms the members that
/// it goes by. It keeps to the data directories that it first saw, so it never adds or removes a node that
/// takes over an ID meanwhile.
///
/// Call them at any voter. Other nodes can change nothing. **A call that takes the vote of its own node may end as
/// [`Unknown`](MembersError::Unknown)**, since the others may stop talking to that node.
/// Repeat it at a remaining voter.
///
/// If a call fails or you drop its future, the steps that it has made remain, and the leader completes the promotions
/// that it has begun.
impl<S> RaftNode<S> {
    /// Makes exactly these nodes the voters.
    ///
    /// The call waits until each of them is a member or [waits to be added](Self::waiting_nodes). It adds the waiting
    /// nodes and promotes the learners, so the deadline has to cover copying the state. Only when all of them vote does
    /// it make the other voters learners, in one step. It removes no member.
    ///
    /// Before that step, a majority of `ids` must answer, report no failure and have applied the committed members.
    /// Otherwise the call ends with [`NotServing`](MembersError::NotServing). It skips this check only if this node
    /// stays a voter and has no connection to any voter that it demotes.
    ///
    /// To replace a dead voter, [remove](Self::remove_member) it first, or it counts beside its successor for a while.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_cluster(1, async |cluster| {
    /// # let node = cluster.leader().await;
    /// # for id in [2, 3] { cluster.start_blank(id).await; }
    /// // Nodes 2 and 3 were started with `Cluster::joining`.
    /// node.set_voters([1, 2, 3], std::time::Duration::from_secs(60)).await?;
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`MembersError`] and the [common rules](#members-by-their-ids). The call is refused while a replacement, or
    /// the promotion of a node outside `ids`, is pending.
    pub async fn set_voters(
        &self,
        ids: impl IntoIterator<Item = NodeId>,
        deadline: Duration,
    ) -> Result<(), MembersError> {
        let ids = BTreeSet::from_iter(ids);
        if ids.first().is_none_or(|lowest| *lowest == 0) {
            let why = "name at least one voter, and no node 0";
            return Err(MembersError::Refused(ChangeError::Invalid(why)));
        }
        pursue(self.untyped(), Goal::Voters(ids), deadline).await
    }

    /// Adds the [waiting node](Self::waiting_nodes) `id` as a learner, unless it is a learner or a voter already.
    ///
    /// The call waits for the node to appear, but not for it to catch up.
    /// A linearizable [`read`](Self::read) at the new node does that.
    ///
    /// # Errors
    /// See [`MembersError`] and the [common rules](#members-by-their-ids).
    pub async fn add_learner(&self, id: NodeId, deadline: Duration) -> Result<(), MembersError> {
        pursue(self.untyped(), Goal::Added(id), deadline).await
    }

    /// Gives the vote of the voter `id`, which has lost its data directory, to the node that waits under the same ID.
    ///
    /// Start that node with [`Cluster::joining`](crate::Cluster::joining) and an empty directory. The call returns once
    /// it votes and answers. It keeps the voter's priority. The old directory can never be a member again.
    ///
    /// If the old node still runs, stop it first. The members refuse the new one until then, and the call does not
    /// succeed while they do. It goes on without a member that has not answered after 2 s, or after half of the time
    /// that is left.
    ///
    /// # Errors
    /// See [`MembersError`] and the [common rules](#members-by-their-ids). A learner has no vote to take over, so
    /// remove it and add it again.
    pub async fn replace_member(&self, id: NodeId, deadline: Duration) -> Result<(), MembersError> {
        pursue(self.untyped(), Goal::Replaced(id), deadline).await
    }

    /// Removes the voter or learner `id`, and returns once no member has that ID. Stop the node afterwards. It can
    /// return only with an empty data directory.
    ///
    /// # Errors
    /// See [`MembersError`] and the [common rules](#members-by-their-ids).
    pub async fn remove_member(&self, id: NodeId, deadline: Duration) -> Result<(), MembersError> {
        pursue(self.untyped(), Goal::Removed(id), deadline).await
    }
}

/// One call in progress.
struct Call {
    node: AnyNode,
    goal: Goal,
    /// The data directories that the call keeps to, once a quorum has confirmed the members.
    seen: Option<Incarnations>,
    /// What the call is waiting for.
    obstacle: MembersError,
    began: Instant,
    deadline: Duration,
}

async fn pursue(node: AnyNode, goal: Goal, deadline: Duration) -> Result<(), MembersError> {
    let mut call =
        Call { node, goal, seen: None, obstacle: MembersError::Unconfirmed, began: Instant::now(), deadline };
    let rounds = async {
        while !call.round().await? {
            sleep(ROUND_PAUSE).await;
        }
        Ok(())
    };
    timeout(deadline, rounds).await.unwrap_or_else(|_| Err(call.why_late()))
}

impl Call {
    /// Reads the members and takes a step. Returns whether the goal is reached.
    async fn round(&mut self) -> Result<bool, MembersError> {
        use MembersError::{CatchingUp, NotWaiting, SeveralWaiting};
        // The limit makes a node ask again, and look whether it has been removed.
        let Ok(members) = timeout(DEFAULT_DEADLINE, self.members()).await else {
            return Ok(false);
        };
        let (index, members) = members?;

        let waiting = self.waiting();
        let votes = members.is_voter(self.node.context().me);
        let seen = self.seen.get_or_insert_with(|| Incarnations::new(&members));
        match seen.step(&self.goal, &members, &waiting) {
            Ok(Step::Done) => return Ok(true),
            Ok(Step::DoneIfAnswers(member, why)) => return Ok(self.stands(member, why).await),
            Err(why @ CatchingUp(_)) => self.obstacle = why,
            _ if !votes => return Err(MembersError::NotVoter),
            Ok(Step::Change(changes)) => return self.change(index, changes).await,
            Ok(Step::Demote(leaving)) => return self.demote(index, &members, leaving).await,
            // One of several may be a dead process, whose connection is about to end.
            Err(why @ (NotWaiting(_) | SeveralWaiting(_))) => self.obstacle = why,
            Err(why) => return Err(why),
        }
        Ok(false)
    }

    /// Waits for members that were the cluster's at some moment of this call, with no change in progress.
    async fn members(&self) -> Result<(LogIndex, Arc<Configuration>), MembersError> {
        let context = self.node.context();
        if let Some((index, members)) = self.node.committed_membership()
            && members.tombstones.contains(&context.me)
            && members.outgoing.is_empty()
        {
            // No leader answers a removed node. What it knows counts only if that is newer than the start of the call.
            let is_new = self.seen.is_some();
            return is_new.then_some((index, members)).ok_or(MembersError::NotVoter);
        }

        let confirmed = loop {
            match self.node.read_index(DEFAULT_DEADLINE).await {
                Ok((index, _)) => break index,
                Err(ReadError::Deadline | ReadError::Overloaded { .. }) => sleep(ROUND_PAUSE).await,
                Err(ReadError::Stopped | ReadError::Failed(_)) => {
                    return Err(MembersError::Stopped);
                }
            }
        };

        loop {
            if let Some(settled) = self.settled_members(confirmed)? {
                return Ok(settled);
            }
            sleep(COMMIT_POLL).await;
        }
    }

    /// The members, if this node knows that entry `confirmed` is committed and that they are not changing.
    fn settled_members(&self, confirmed: LogIndex) -> Result<Option<(LogIndex, Arc<Configuration>)>, MembersError> {
        let status = self.node.context().published();
        if status.stopping {
            return Err(MembersError::Stopped);
        }
        Ok(status.committed.clone().filter(|(index, members)| {
            status.commit >= confirmed && *index == status.configured && members.outgoing.is_empty()
        }))
    }

    fn waiting(&self) -> Vec<Waiting> {
        let transport = self.node.transport();
        let waiting = self.node.waiting_nodes().into_iter().map(|info| Waiting {
            is_contested: transport.is_some_and(|transport| transport.is_contested(info.replica)),
            info,
        });
        waiting.collect()
    }

    /// Whether the successor `member` answers and keeps out no newer one, which the caller would take for the voter.
    async fn stands(&mut self, member: ReplicaId, if_silent: MembersError) -> bool {
        let several = MembersError::SeveralWaiting(member.node);
        // What the last round has found holds until this one knows better, however late it is.
        let mut left = Duration::MAX;
        if self.obstacle != several {
            left = self.deadline.saturating_sub(self.began.elapsed());
            self.obstacle = if_silent;
        }
        if !self.node.serves(member, 0).await {
            self.obstacle = if_silent;
        } else if self.node.is_contested(member, CONTEST_TIMEOUT.min(left / 2)).await {
            self.obstacle = several;
        } else {
            return true;
        }
        false
    }

    /// Takes the votes of `leaving` if the other voters can serve: no call could get them back from state machines that
    /// have stopped. Returns whether that has reached the goal.
    async fn demote(
        &mut self,
        index: LogIndex,
        members: &Configuration,
        leaving: Vec<NodeId>,
    ) -> Result<bool, MembersError> {
        // Lost voters serve no better than any others, and their votes only endanger the quorum.
        if leaving.iter().any(|node| self.reaches(*node)) {
            let voters = members.incoming.iter().map(|voter| voter.replica);
            let staying = voters.filter(|voter| !leaving.contains(&voter.node));
            // The limit makes the call read the members again, and keeps the answers fresh.
            let serving = self.until_majority_serves(staying.collect(), index);
            if timeout(DEFAULT_DEADLINE, serving).await != Ok(true) {
                return Ok(false);
            }
        }

        let changes = leaving.into_iter().map(Change::Demote).collect();
        self.change(index, changes).await
    }

    fn reaches(&self, node: NodeId) -> bool {
        let status = self.node.context().published();
        node == self.node.id() || status.peers.iter().any(|(id, peer)| *id == node && peer.connected)
    }

    /// Waits until a majority of `voters` serve and have applied entry `index`. Each is asked at its own pace, so that
    /// one that hangs holds up no other. Returns false if the runtime ends.
    async fn until_majority_serves(&mut self, voters: Vec<ReplicaId>, index: LogIndex) -> bool {
        let mut asking = JoinSet::new();
        for &voter in &voters {
            let node = self.node.clone();
            asking.spawn(async move {
                while !node.serves(voter, index).await {
                    sleep(ROUND_PAUSE).await;
                }
                voter.node
            });
        }

        let mut missing = Vec::from_iter(voters.iter().map(|voter| voter.node));
        while 2 * missing.len() >= voters.len() {
            // A node that an earlier round has named is a better guess than one that was asked a moment ago.
            if !matches!(self.obstacle, MembersError::NotServing(node) if missing.contains(&node)) {
                self.obstacle = MembersError::NotServing(missing[0]);
            }
            let Some(Ok(serving)) = asking.join_next().await else {
                return false;
            };
            missing.retain(|node| *node != serving);
        }
        true
    }

    /// Changes the members of entry `index`. Returns whether that has reached the goal.
    async fn change(&mut self, index: LogIndex, changes: Vec<Change>) -> Result<bool, MembersError> {
        // The answer to the last step has to do, since this node may be no member afterwards.
        let is_last = changes
            .iter()
            .all(|change| matches!(change, Change::AddLearner(_) | Change::Demote(_) | Change::Remove(_)));
        let options = ChangeOptions { expected: Some(index), deadline: None };

        self.obstacle = MembersError::Unknown;
        let mut status = self.node.watch_status();
        let term = self.node.current_term();
        let outcome = tokio::select! {
            biased;
            outcome = self.node.change_members(changes, options) => outcome,
            // A follower would keep waiting for a step that was lost with its leader.
            _ = status.wait_for(|view| view.term > term) => Err(ChangeError::Unknown),
        };

        match outcome {
            Ok(_) => Ok(is_last),
            Err(why @ (ChangeError::Invalid(_) | ChangeError::NoRoom)) => Err(MembersError::Refused(why)),
            Err(ChangeError::Stopped) => Err(MembersError::Stopped),
            // An earlier attempt may be what keeps the leader busy, or what has changed the members.
            Err(ChangeError::NotLeader | ChangeError::Busy | ChangeError::Changed { .. } | ChangeError::Unknown) => {
                Ok(false)
            }
        }
    }

    /// The error of a call whose deadline has passed.
    fn why_late(&self) -> MembersError {
        let may_found = *self.node.context().may_found.borrow();
        match self.obstacle {
            MembersError::Unknown => MembersError::Unknown,
            _ if self.node.membership().is_none() && !may_found => MembersError::NotVoter,
            _ if self.node.leader_id().is_none() => MembersError::Unconfirmed,
            obstacle => obstacle,
        }
    }
}
