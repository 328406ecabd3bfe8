//! [`TestCluster`]: nodes in one process, with their logs in memory.

use std::collections::BTreeMap;
use std::fmt::{self, Debug};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use xxhash_rust::xxh3::Xxh3;

use super::hosts::{Host, Hosts, Node, POLL, TIMEOUT};
use crate::config::{Cluster, RaftConfig};
use crate::core::{Change, RaftRole, digests_conflict};
use crate::error::{Certainty, ProposeError, StartError};
use crate::network::InProcessHub;
use crate::node::untyped::replica::any_replica;
use crate::node::{Applied, ChangeOptions, NodeBuilder, ProposeOptions, RaftNode};
use crate::quic::{Credentials, Secret};
use crate::state_machine::StateMachine;
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::Crash;

/// How far a test may advance log time in all, so that every deadline is still a valid date.
const MAX_ADVANCE: Duration = Duration::from_secs(1_000 * 365 * 24 * 3600);

const EQUAL_STATES_DIFFER: &str = "\nThe state has no digest, so the bytes of its snapshots were compared. Those also \
    differ for equal states that have a hash map or a hash set. Use `assert_converged_by` then.";

/// A cluster for tests. Its nodes are real [`RaftNode`]s with their own threads, numbered from 1. Their logs and
/// snapshots are in memory and their network is in the process, so the cluster opens no port and writes no file.
/// Dropping it stops all nodes.
///
/// Methods that wait panic after 30 seconds, with the status of each node. They wait in real time, so do not pause
/// tokio's clock.
///
/// ```
/// use conveyor_raft::testing::TestCluster;
/// # use conveyor_raft::testing::example::Map;
/// # #[tokio::main(flavor = "current_thread")]
/// # async fn main() -> Result<(), Box<dyn std::error::Error>> {
///
/// let mut cluster = TestCluster::start(3, |_id| Map::default()).await;
/// let first = cluster.leader().await.id();
/// cluster.kill(first).await;
/// cluster.propose(("colour".into(), "red".into())).await?;
/// cluster.restart(first).await;
/// cluster.assert_converged().await;
/// # Ok(())
/// # }
/// ```
pub struct TestCluster<S: StateMachine> {
    founders: NodeId,
    hosts: Arc<Hosts>,
    /// How far log time was advanced, in microseconds.
    advanced_us: Arc<AtomicU64>,
    hub: InProcessHub,
    secret: Secret,
    builder: Arc<dyn Fn(RaftConfig) -> NodeBuilder + Send + Sync>,
    machine: Box<dyn Fn(NodeId) -> S + Send + Sync>,
}

impl<S: StateMachine> TestCluster<S> {
    /// Starts `nodes` voters and waits until each has applied the first leader's first entry.
    ///
    /// `machine` makes the state machine of a node at each of its starts. Return an empty state machine, or for an
    /// [`OnDisk`](crate::OnDisk) open the store that belongs to this ID.
    ///
    /// # Panics
    /// If `nodes` is 0, or a node refuses to start.
    pub async fn start(nodes: u64, machine: impl Fn(NodeId) -> S + Send + Sync + 'static) -> Self {
        Self::start_with(nodes, RaftNode::builder, machine).await
    }

    /// As [`start`](Self::start), with options such as those of snapshots. `builder` gets the ID and the cluster's
    /// timing, with election timeouts of 500 to 1,000 ms, and passes them to [`RaftNode::builder`]. The options of the
    /// log are ignored.
    ///
    /// To force the transfer of a snapshot, set `keep_tail_entries` and `keep_for_peers_entries` of `SnapshotOptions`
    /// to 0. Kill a follower, write, call [`RaftNode::take_snapshot`] at the other nodes, and restart the follower.
    ///
    /// # Panics
    /// As `start`.
    pub async fn start_with(
        nodes: u64,
        builder: impl Fn(RaftConfig) -> NodeBuilder + Send + Sync + 'static,
        machine: impl Fn(NodeId) -> S + Send + Sync + 'static,
    ) -> Self {
        assert!(nodes > 0, "a cluster needs at least one node");
        let mut cluster = Self {
            founders: nodes,
            hosts: Arc::default(),
            advanced_us: Arc::default(),
            hub: InProcessHub::default(),
            secret: Secret::generate().expect("the system has random numbers"),
            builder: Arc::new(builder),
            machine: Box::new(machine),
        };

        for id in 1..=nodes {
            started(id, cluster.launch(id).await);
        }
        cluster.settled().await;
        cluster
    }

    /// Returns the same cluster as another version of your program sees it. A node that you [`restart`](Self::restart)
    /// through the result runs `machine`, and one that you restart through `self` goes back. The nodes stop when both
    /// are dropped.
    ///
    /// Methods that return nodes or states use only the nodes with their own type of state machine.
    pub fn with_version<T: StateMachine>(
        &self,
        machine: impl Fn(NodeId) -> T + Send + Sync + 'static,
    ) -> TestCluster<T> {
        TestCluster {
            founders: self.founders,
            hosts: Arc::clone(&self.hosts),
            advanced_us: Arc::clone(&self.advanced_us),
            hub: self.hub.clone(),
            secret: self.secret.clone(),
            builder: Arc::clone(&self.builder),
            machine: Box::new(machine),
        }
    }

    /// A handle to a node. After a [`restart`](Self::restart), ask for a new one.
    ///
    /// # Panics
    /// If there is no such node, it was killed and not restarted, or it runs another version.
    #[track_caller]
    pub fn node(&self, id: NodeId) -> RaftNode<S> {
        match &self.host(id).node {
            Some(node) => node.typed().unwrap_or_else(|| panic!("node {id} runs another version")),
            None => panic!("node {id} was killed; restart it first"),
        }
    }

    /// The nodes that are running, ordered by ID.
    pub fn nodes(&self) -> Vec<RaftNode<S>> {
        self.hosts.running().iter().filter_map(Node::typed).collect()
    }

    /// Waits for a leader that a quorum can reach and follows. A former leader that is cut off is never returned,
    /// even if it has not noticed yet. A leader of [another version](Self::with_version) is made to hand over.
    pub async fn leader(&self) -> RaftNode<S> {
        let begun = Instant::now();
        let mut attempts = 0;
        loop {
            let leader = self.wait("a leader", || self.find_leader()).await;
            if let Some(leader) = leader.typed() {
                return leader;
            }
            assert!(begun.elapsed() < TIMEOUT, "no node of this version takes over: {self:#?}");
            let nodes = self.nodes();
            assert!(!nodes.is_empty(), "no node runs this version");
            let _ = leader.transfer_leadership(Some(nodes[attempts % nodes.len()].id())).await;
            attempts += 1;
            tokio::time::sleep(POLL).await;
        }
    }

    /// The leader, or a node that follows it if it runs another version.
    async fn entrance(&self) -> RaftNode<S> {
        self.wait("a leader, and a node of this version", || {
            let leader = self.find_leader()?;
            let id = leader.id();
            let follows = |node: &RaftNode<S>| node.leader_id() == Some(id) && self.hub.reaches(node.id(), id);
            leader.typed().or_else(|| self.nodes().into_iter().find(follows))
        })
        .await
    }

    /// Proposes a command at the leader. While it is refused without entering the log, as during an election, it
    /// is proposed again. If the leader runs another version, a follower forwards the command.
    ///
    /// # Errors
    /// Any other error of [`RaftNode::propose`].
    pub async fn propose(&self, command: S::Command) -> Result<S::Response, ProposeError>
    where
        S::Command: Clone,
    {
        let begun = Instant::now();
        loop {
            let node = self.entrance().await;
            let options = ProposeOptions { deadline: Some(TIMEOUT), forward: !node.is_leader() };
            match node.propose_with(command.clone(), options).await {
                Err(error) if is_transient(&error) && begun.elapsed() < TIMEOUT => {}
                outcome => return outcome,
            }
            tokio::time::sleep(POLL).await;
        }
    }

    /// Advances [log time](crate::ApplyContext::time_us) by `step`, and applies the commands that are then
    /// [due](StateMachine::due). It returns once nothing is due, and the members that the leader reaches have caught up.
    ///
    /// ```
    /// # use std::time::Duration;
    /// # conveyor_raft::testing::example::on_cluster(3, async |cluster| {
    /// cluster.advance_time(Duration::from_secs(3600)).await; // Ends the leases of an hour.
    /// # Ok(()) });
    /// ```
    ///
    /// The time moves on all nodes, also on those that are cut off or start later. It moves in one step, once there is
    /// a leader that has applied its first entry. Sessions expire too, while elections and the deadlines of calls keep
    /// real time.
    ///
    /// The call writes no entry of its own, so the cluster is as if it had been idle for that long. As in any idle
    /// cluster, **a new leader gives leases and sessions back the time that no entry has carried**, through
    /// [`begin_term`](StateMachine::begin_term). To make the time count, propose a command before the leader changes.
    ///
    /// # Panics
    /// If there is no leader, or a command is still due, after 30 seconds. Also if the steps exceed 1,000 years.
    pub async fn advance_time(&self, step: Duration) {
        let before = Duration::from_micros(self.advanced_us.load(Ordering::SeqCst));
        assert!(before.saturating_add(step) <= MAX_ADVANCE, "log time can be advanced by 1,000 years at most");
        let (leader, _) = self.timekeeper().await;

        // The leader comes last. Otherwise a successor could find the step in the log, and then add it again.
        let step_us = step.as_micros() as Micros;
        let total = self.advanced_us.fetch_add(step_us, Ordering::SeqCst) + step_us;
        let mut nodes = self.hosts.running();
        nodes.sort_by_key(|node| node.id() == leader.id());
        for node in nodes {
            node.advance_time_to(total).await;
        }

        let leader = self.apply_all_due().await.status();
        self.wait("the members to apply what was due", || {
            let (_, members) = self.find_leader()?.membership()?;
            let is_behind = |node: &Node| {
                let status = node.status();
                let is_member = members.members().any(|member| member.replica == status.id);
                let can_follow = status.failure.is_none() && self.hub.reaches(leader.id.node, status.id.node);
                is_member && can_follow && status.applied_index < leader.applied_index
            };
            (!self.hosts.running().iter().any(is_behind)).then_some(())
        })
        .await;
    }

    /// Waits for a leader whose log time counts against leases, and returns it with that time. A step before its first
    /// entry, or while it can commit nothing, would be given back by its next no-op.
    async fn timekeeper(&self) -> (Node, Micros) {
        let begun = Instant::now();
        loop {
            let ready = || self.find_leader().filter(|leader| leader.leading_term().is_some());
            let leader = self.wait("a leader that has applied its first entry", ready).await;
            if let Some(time_us) = leader.advance_time_to(0).await {
                return (leader, time_us);
            }
            assert!(begun.elapsed() < TIMEOUT, "the leader can commit nothing: {self:#?}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Returns the leader at which nothing was due.
    async fn apply_all_due(&self) -> Node {
        let begun = Instant::now();
        loop {
            let (leader, time_us) = self.timekeeper().await;
            let why = match tokio::time::timeout(TIMEOUT, leader.calls.apply_due(time_us)).await {
                Ok(Ok(false)) => return leader,
                Ok(Ok(true)) => "`due` keeps returning commands".to_owned(),
                Ok(Err(error)) => {
                    tokio::time::sleep(POLL).await;
                    error.to_string()
                }
                Err(_) => "the leader does not apply it".to_owned(),
            };
            assert!(begun.elapsed() < TIMEOUT, "timed out applying what is due: {why}: {self:#?}");
        }
    }

    /// Cuts a node off from all others until [`heal`](Self::heal).
    #[track_caller]
    pub fn isolate(&self, id: NodeId) {
        self.partition(&[id]);
    }

    /// Cuts these nodes off from all others until [`heal`](Self::heal). They still reach each other. Each call makes
    /// another side.
    #[track_caller]
    pub fn partition(&self, side: &[NodeId]) {
        for id in side {
            self.host(*id);
        }
        self.hub.partition(side);
    }

    /// Ends all partitions.
    pub fn heal(&self) {
        self.hub.heal();
    }

    /// Stops a node as `kill -9` does: it sends nothing more, transfers no leadership, and leaves its log as after
    /// a crash. A store on disk is dropped without a sync, so it keeps whatever it keeps when it is dropped.
    pub async fn kill(&mut self, id: NodeId) {
        let node = self.host(id).node.unwrap_or_else(|| panic!("node {id} was killed; restart it first"));
        self.hub.isolate(id, true);
        node.kill();
        node.shutdown().await;
        self.hosts.set(id, None);
    }

    /// Starts a node again from its log, with a new state machine. A node that is still running is shut down
    /// cleanly first.
    ///
    /// # Panics
    /// If there is no such node, or it refuses to start.
    pub async fn restart(&mut self, id: NodeId) {
        started(id, self.try_restart(id).await);
    }

    /// As [`restart`](Self::restart), for a node that may refuse to start, such as one whose version is too old.
    ///
    /// # Errors
    /// Those of [`NodeBuilder::start`]. The node then counts as killed.
    pub async fn try_restart(&mut self, id: NodeId) -> Result<(), StartError> {
        if let Some(node) = self.host(id).node {
            node.shutdown().await;
        }
        self.launch(id).await.map(drop)
    }

    /// Starts node `id` with an empty log, so that it waits for [`RaftNode::set_voters`] or a related call. An existing
    /// node of that ID is killed and loses its log. If it has a store on disk, [`kill`](Self::kill) it and delete the
    /// store first.
    ///
    /// # Panics
    /// If the node refuses to start.
    pub async fn start_blank(&mut self, id: NodeId) -> RaftNode<S> {
        if self.hosts.all().get(&id).is_some_and(|host| host.node.is_some()) {
            self.kill(id).await;
        }
        self.hosts.wipe(id);
        started(id, self.launch(id).await)
    }

    /// Starts a node with the next ID and an empty log, has the leader add it, and waits until it is a voter.
    pub async fn add(&mut self) -> RaftNode<S> {
        let id = self.hosts.all().into_keys().next_back().unwrap_or(0) + 1;
        let node = self.start_blank(id).await;
        let me = node.status().id;

        let begun = Instant::now();
        let mut refusal = None;
        loop {
            let leader = self.leader().await;
            let committed = leader.committed_membership();
            if committed.is_some_and(|(_, members)| members.is_voter(me) && members.outgoing.is_empty()) {
                return node;
            }

            if let Some(member) = leader.waiting_nodes().into_iter().find(|member| member.replica == me) {
                let changes = vec![Change::AddVoter(member)];
                refusal = leader.change_members(changes, ChangeOptions::default()).await.err();
            }
            assert!(begun.elapsed() < TIMEOUT, "node {id} has not become a voter (last error: {refusal:?}): {self:#?}");
            tokio::time::sleep(POLL).await;
        }
    }

    /// Waits until all running members have applied the leader's whole log, and compares their states by their
    /// digests. If the state machine has none (its digest is 0), it compares the bytes of their snapshots. Those differ
    /// for equal states that have a hash map, so use [`assert_converged_by`](Self::assert_converged_by) then.
    ///
    /// # Panics
    /// If the states differ, or a member does not catch up, for example because it is still cut off.
    pub async fn assert_converged(&self) {
        let digests = self.at_one_index(|node| async move { Some(node.calls.digest().await) }).await;
        let conflicts = |one| digests.iter().any(|&(_, other)| digests_conflict(one, other, S::INTERNALS.digest_tag()));
        if digests.iter().any(|&(_, digest)| conflicts(digest)) {
            assert_equal("digests", digests, "");
        }

        let states = self.states().await;
        if states.iter().any(|(_, state)| state.state_digest & !S::INTERNALS.digest_tag() != 0) {
            return;
        }
        drop(states);

        let hashes = self.at_one_index(|node| async move {
            let cut = node.typed::<S>()?.freeze().await.expect("the state machine runs");
            let mut hash = Xxh3::new();
            cut.frozen.write(&mut hash).expect("the snapshot can be written");
            Some((cut.id.index, hash.digest128()))
        });
        assert_equal("hashes of their snapshots", hashes.await, EQUAL_STATES_DIFFER);
    }

    /// As [`assert_converged`](Self::assert_converged), but compares what `read` finds in each state, and returns it.
    ///
    /// # Panics
    /// As `assert_converged`.
    pub async fn assert_converged_by<T: PartialEq + Debug>(&self, read: impl Fn(&S::View) -> T) -> T {
        let states = self.states().await;
        let found = states.iter().map(|(id, state)| (*id, read(&state.view)));
        assert_equal("states", found.collect(), "");
        read(&states.first().expect("a member runs this version").1.view)
    }

    #[track_caller]
    fn host(&self, id: NodeId) -> Host {
        self.hosts.all().remove(&id).unwrap_or_else(|| panic!("the cluster has no node {id}"))
    }

    async fn launch(&mut self, id: NodeId) -> Result<RaftNode<S>, StartError> {
        // The old node's last view may keep its store open.
        let disk = self.hosts.set(id, None);
        disk.crash(Crash::Kill);
        self.hub.isolate(id, false);

        let mut builder = (self.builder)(RaftConfig {
            node_id: id,
            election_timeout_min_ms: 500,
            election_timeout_max_ms: 1_000,
            heartbeat_interval_ms: 50,
        });
        builder.options.advanced_us = self.advanced_us.load(Ordering::SeqCst);
        let settings = self.settings(id);
        let hub = self.hub.clone();
        let replica = any_replica((self.machine)(id));

        let node: RaftNode<S> = builder.start_in_memory(replica, settings, disk, hub).await?.into_typed();
        self.hosts.set(id, Some(Node::new(node.clone())));
        Ok(node)
    }

    /// The directory, the credentials and the addresses are never used.
    fn settings(&self, id: NodeId) -> Cluster {
        let credentials = Credentials::from_secret(&self.secret, "test", id).expect("the name and the ID are valid");
        let listen = ([127, 0, 0, 1], 0).into();
        let address = |id| format!("node-{id}:1");
        let others = (1..=self.founders).map(|id| (id, address(id)));
        let all = self.hosts.all().into_keys().map(|id| (id, address(id)));
        let settings = match self.founders {
            _ if self.host(id).joins => Cluster::joining("memory", credentials, listen, all),
            1 => Cluster::single("memory", credentials),
            _ => Cluster::new("memory", credentials, listen, others),
        };
        settings.advertise(address(id))
    }

    fn find_leader(&self) -> Option<Node> {
        let nodes = self.hosts.running();
        let all: Vec<_> = nodes.iter().map(|node| node.status()).collect();
        nodes.into_iter().zip(&all).find_map(|(node, status)| {
            let id = status.id.node;
            let follows = |other| {
                let mut seen = all.iter().map(|theirs| (theirs.id.node, theirs.leader.node, theirs.term));
                seen.any(|claim| claim == (other, Some(id), status.term)) && self.hub.reaches(other, id)
            };
            let leads = status.role == RaftRole::Leader;
            (leads && node.membership()?.1.is_quorum(|who| follows(who.node))).then_some(node)
        })
    }

    /// Waits until the running members have applied everything in the leader's log, and returns them.
    async fn settled(&self) -> Vec<Node> {
        self.wait("all members to catch up", || {
            let leader = self.find_leader()?;
            let status = leader.status();
            let (_, members) = leader.membership()?;
            let mut nodes = self.hosts.running();
            nodes.retain(|node| members.members().any(|one| one.replica == node.status().id));

            let mut has_all = status.last.term == status.term;
            for node in nodes.iter().map(|node| node.status()) {
                if let Some(why) = node.failure {
                    panic!("node {} has failed: {why}", node.id.node);
                }
                has_all &= node.applied_index >= status.last.index;
            }
            has_all.then_some(nodes)
        })
        .await
    }

    /// The states of the running members of this version, all at one index.
    async fn states(&self) -> Vec<(NodeId, Arc<Applied<S::View>>)> {
        self.at_one_index(|node| async move {
            let state = node.typed::<S>()?.applied_within(TIMEOUT).await.expect("the state machine runs");
            Some((state.id.index, state))
        })
        .await
    }

    /// What `read` finds at the running members, all at one index. It returns `None` for one that is left out.
    async fn at_one_index<T, F>(&self, read: impl Fn(Node) -> F) -> Vec<(NodeId, T)>
    where
        F: Future<Output = Option<(LogIndex, T)>>,
    {
        let begun = Instant::now();
        loop {
            let mut indexes = Vec::new();
            let mut found = Vec::new();
            for node in self.settled().await {
                let id = node.id();
                if let Some((index, value)) = read(node).await {
                    indexes.push(index);
                    found.push((id, value));
                }
            }
            if indexes.iter().all(|index| *index == indexes[0]) {
                return found;
            }
            assert!(begun.elapsed() < TIMEOUT, "commands keep coming: {self:#?}");
        }
    }

    async fn wait<T>(&self, what: &str, mut found: impl FnMut() -> Option<T>) -> T {
        let begun = Instant::now();
        loop {
            if let Some(found) = found() {
                return found;
            }
            assert!(begun.elapsed() < TIMEOUT, "timed out waiting for {what}: {self:#?}");
            tokio::time::sleep(POLL).await;
        }
    }
}

fn started<T>(id: NodeId, result: Result<T, StartError>) -> T {
    result.unwrap_or_else(|error| panic!("node {id} does not start: {error}"))
}

fn is_transient(error: &ProposeError) -> bool {
    let lasts = matches!(error, ProposeError::Invalid(_) | ProposeError::Failed(_));
    error.certainty() == Certainty::NotApplied && !lasts
}

fn assert_equal<T: PartialEq + Debug>(what: &str, found: Vec<(NodeId, T)>, advice: &str) {
    let equal = found.iter().all(|(_, state)| *state == found[0].1);
    assert!(equal, "the nodes have diverged; {what} by node: {:#?}{advice}", BTreeMap::from_iter(found));
}

impl<S: StateMachine> Debug for TestCluster<S> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let describe = |node: &Node| {
            let status = node.status();
            let failure = status.failure.map(|why| format!(", failed: {why}"));
            format!(
                "{:?} in term {}, last entry {}, applied {}{}",
                status.role,
                status.term,
                status.last.index,
                status.applied_index,
                failure.unwrap_or_default()
            )
        };
        let hosts = self.hosts.all().into_iter();
        let nodes = hosts.map(|(id, host)| (id, host.node.as_ref().map_or("killed".into(), describe)));
        f.debug_map().entries(nodes).finish()
    }
}
