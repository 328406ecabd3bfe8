//! [`RaftNode`]: the handle to a node.

mod batch;
pub(super) mod leadership;
#[cfg(feature = "testing")]
mod log_time;
pub(super) mod members;
mod once;
pub(super) mod peer_status;
pub(crate) mod pipeline;
mod queue;
pub(super) mod reads;
pub(super) mod session;
mod stale;
#[cfg(feature = "server")]
pub(crate) mod store;
mod upgrades;

use std::future::poll_fn;
use std::marker::PhantomData;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::apply::applied::Applied;
use super::apply::applier::ApplyJob;
use super::apply::replica_error::ViewError;
use super::apply::replica_state::FrozenState;
use super::context::NodeContext;
use super::events::NodeEvents;
use super::inbox::Request;
use super::metrics::proposals::{ProposalMetrics, ProposalTimer};
use super::proposal::UNANSWERED;
use super::proposal::envelope::{InSession, check_fits_log, encode_into};
use super::proposal::proposer::Proposer;
use super::proposal::short_bytes::Draft;
use super::status::NodeStatus;
use super::versions::needed_by;
use crate::core::RaftRole;
use crate::error::{LeaderHint, ProposeError, SnapshotError, TransferError, WaitError};
use crate::node::DefaultStateMachine;
#[cfg(feature = "grpc")]
use crate::proto::StatusResponse;
use crate::quic::{Credentials, PeerTransportStats, ReloadError, ReloadReport, TransportObserver};
use crate::session::pool::SessionPool;
use crate::state_machine::{CommandError, StateMachine};
use crate::types::{LogId, LogIndex, NodeId, Term};

/// How long a call may take unless it says otherwise.
pub const DEFAULT_DEADLINE: Duration = Duration::from_secs(5);

/// The longest time that a clock can add to the present.
pub(super) const FOREVER: Duration = Duration::from_secs(100 * 366 * 24 * 60 * 60);

/// How often [`RaftNode::take_snapshot`] checks whether the snapshot is there.
const SNAPSHOT_POLL: Duration = Duration::from_millis(5);

/// Options of one proposal.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct ProposeOptions {
    /// How long to wait, by default 5 s. The answer arrives within a heartbeat of it.
    pub deadline: Option<Duration>,
    /// On a follower: forward the proposal to the leader, once. If the connection breaks meanwhile, the outcome
    /// is unknown; a node that turns out not to lead refuses the proposal. A [`Pipeline`](super::Pipeline) keeps
    /// its order on the way.
    ///
    /// The call returns once this node has applied the command too, so [`RaftNode::state`] has it. If the deadline or a
    /// shutdown comes before that, the error is [`AnswerNotKept`](ProposeError::AnswerNotKept), whose
    /// certainty is `Applied`. The same holds if the command arrives within a snapshot and the leader could not send
    /// its response ([`StateMachine::encode_response`]).
    ///
    /// | what else happens | what the caller is told |
    /// |---|---|
    /// | There is no connection to the leader, or the receiver does not lead. | The node is not the leader. Nothing was appended. |
    /// | No answer arrives within 100 ms after the deadline. | The outcome is unknown. |
    /// | Another node leads, and the former leader answers nothing for 500 ms plus three round trips. | The outcome is unknown. |
    /// | The proposal still waits behind others at its deadline. | The deadline has passed. Nothing was sent. |
    /// | The receiver's release cannot read the entry, which would stop every replica. | The command is invalid. |
    pub forward: bool,
}

/// A handle to a member of a cluster. Cheap to clone; every method takes `&self` and may be called from any
/// thread.
///
/// When the last handle is dropped, the node closes in the background: it answers pending proposals with
/// "unknown", then syncs and closes its log. [`shutdown`](Self::shutdown) does the same and waits for it.
///
/// The methods are grouped by subject: [starting](#starting), [exactly once](#exactly-once), [batches](#batches),
/// [proposing](#proposing), [reading](#reading), [the local state](#the-local-state), [sessions](#sessions),
/// [pipelines](#pipelines), [watches](#watches), [leadership](#leadership), [members](#members),
/// [members by their IDs](#members-by-their-ids), [status](#status) and
/// [maintenance](#maintenance). In their examples, `node` runs a map whose command is a key with its value, and
/// `cluster` is a `testing::TestCluster` of such nodes.
pub struct RaftNode<S = DefaultStateMachine> {
    inner: Arc<Inner>,
    machine: PhantomData<fn() -> S>,
}

/// Stands for whichever state machine a node has. It is none itself, so the methods that need one are not available.
pub(crate) enum Untyped {}

/// The handle for code that is compiled once for all state machines.
pub(crate) type AnyNode = RaftNode<Untyped>;

struct Inner {
    context: Arc<NodeContext>,
    jobs: mpsc::Sender<ApplyJob>,
    sessions: Arc<SessionPool>,
}

impl Drop for Inner {
    fn drop(&mut self) {
        self.context.inbox.request(Request::Shutdown);
    }
}

impl AnyNode {
    pub(super) fn from_parts(context: Arc<NodeContext>, jobs: mpsc::Sender<ApplyJob>) -> Self {
        Self::of(Arc::new(Inner { context, jobs, sessions: Arc::default() }))
    }

    /// The handle with its type. `S` has to be the node's state machine.
    pub(crate) fn into_typed<S: StateMachine>(self) -> RaftNode<S> {
        // A mistake shows here, and not at some later call.
        self.context().typed_view::<S>();
        RaftNode::of(self.inner)
    }
}

impl<S> Clone for RaftNode<S> {
    fn clone(&self) -> Self {
        Self::of(Arc::clone(&self.inner))
    }
}

impl<S> std::fmt::Debug for RaftNode<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftNode").field("id", &self.context().me).finish_non_exhaustive()
    }
}

/// # Status
impl<S> RaftNode<S> {
    fn of(inner: Arc<Inner>) -> Self {
        Self { inner, machine: PhantomData }
    }

    pub(crate) fn untyped(&self) -> AnyNode {
        RaftNode::of(Arc::clone(&self.inner))
    }

    /// What tells this cluster from one that was founded anew. It is none until the node has joined.
    #[cfg(feature = "grpc")]
    pub(crate) fn founding(&self) -> crate::types::Incarnation {
        self.context().published().genesis
    }

    #[cfg(feature = "grpc")]
    pub(crate) fn labels(&self) -> crate::labels::NodeLabels {
        self.context().labels()
    }

    pub(crate) fn transport(&self) -> Option<&TransportObserver> {
        self.context().transport.as_ref()
    }

    pub(crate) fn context(&self) -> &NodeContext {
        &self.inner.context
    }

    pub(crate) fn context_handle(&self) -> Arc<NodeContext> {
        Arc::clone(&self.inner.context)
    }

    /// This node's ID.
    pub fn id(&self) -> NodeId {
        self.context().me.node
    }

    /// Whether this node believes that it leads. A node that is cut off learns late that it was replaced.
    pub fn is_leader(&self) -> bool {
        self.role() == RaftRole::Leader
    }

    /// The leader, as far as this node knows.
    pub fn leader_id(&self) -> Option<NodeId> {
        self.context().published().leader
    }

    /// The leader, its client endpoint and the term, as far as this node knows.
    pub fn leader(&self) -> LeaderHint {
        self.context().published().leader_hint()
    }

    /// The current term of this node.
    pub fn current_term(&self) -> Term {
        self.context().published().term
    }

    /// The current role of this node.
    pub fn role(&self) -> RaftRole {
        self.context().published().role
    }

    /// The highest index applied on this node.
    pub fn applied_index(&self) -> LogIndex {
        self.context().applied_index()
    }

    /// Reloads this node's credentials; see
    /// [`RaftTransport::reload`](crate::quic::RaftTransport::reload).
    ///
    /// # Errors
    /// If the credentials cannot replace the current ones, which then stay in force.
    pub fn reload_credentials(&self, credentials: Credentials) -> Result<ReloadReport, ReloadError> {
        let reload = |transport: &TransportObserver| transport.reload(credentials);
        self.transport().map_or(Ok(ReloadReport::default()), reload)
    }

    /// The number of open client sessions in the state that this node has applied.
    pub fn sessions(&self) -> u64 {
        self.context().sessions()
    }

    /// The address that the peer listener is bound to.
    pub fn peer_address(&self) -> SocketAddr {
        self.context().peer_address
    }

    /// Statistics of the open connections to and from the peers.
    pub fn transport_stats(&self) -> Vec<PeerTransportStats> {
        self.transport().map(TransportObserver::stats).unwrap_or_default()
    }

    /// What this node knows of itself and its peers. Peers, advice and failure are up to 100 ms old. Never waits,
    /// not even for a state machine or a disk that hangs.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let status = node.status();
    /// println!("{:?} in term {}, applied up to {}", status.role, status.term, status.applied_index);
    /// # Ok(()) });
    /// ```
    pub fn status(&self) -> NodeStatus {
        self.context().status()
    }

    /// Returns a function that lists what is in use of each budget of this node, its transport and its client edge.
    /// Once the node is idle, nothing is. Each call waits for the driver's turn; the function does not keep the
    /// node open.
    #[doc(hidden)]
    pub fn in_use(&self) -> impl Fn() -> Vec<(&'static str, usize)> + Send + Sync + use<S> {
        let context = self.context_handle();
        let transport = self.transport().cloned();
        move || {
            let (reply, answer) = mpsc::channel();
            context.inbox.request(Request::InUse(reply));
            let mut all = match answer.recv_timeout(DEFAULT_DEADLINE) {
                Ok(all) => all,
                Err(RecvTimeoutError::Timeout) => vec![("a driver that hangs", 1)],
                // The driver has stopped and holds nothing any more.
                Err(RecvTimeoutError::Disconnected) => context.in_use.all(),
            };
            all.extend(transport.iter().flat_map(TransportObserver::in_use));
            all
        }
    }

    /// The status for the client edge. It has the state's digest unless the command that is being applied takes
    /// longer than `timeout`.
    #[cfg(feature = "grpc")]
    pub(crate) async fn status_proto(&self, timeout: Duration) -> StatusResponse {
        let context = self.context();
        let summary = within(timeout, context.summary(context.applied_untyped())).await;
        context.status_proto(summary)
    }
}

/// # Proposing
impl<S: StateMachine> RaftNode<S> {
    /// Proposes a command and waits, 5 s at most, until the leader has applied it.
    ///
    /// A follower refuses the command and names the leader. [`propose_once`](Self::propose_once) works at any node.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let previous = node.propose(("colour".into(), "red".into())).await?;
    /// assert_eq!(previous, None);
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`ProposeError`]; its [`certainty`](ProposeError::certainty) tells whether the command
    /// may have taken effect. A refusal by the state machine is not an error but a response.
    pub async fn propose(&self, command: S::Command) -> Result<S::Response, ProposeError> {
        self.propose_with(command, ProposeOptions::default()).await
    }

    /// Proposes a command with a deadline of your choice, or through a follower.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_cluster(3, async |cluster| {
    /// use conveyor_raft::ProposeOptions;
    /// # let leader = cluster.leader().await.id();
    /// # let follower = cluster.node(leader % 3 + 1);
    ///
    /// let options = ProposeOptions { forward: true, ..Default::default() };
    /// follower.propose_with(("colour".into(), "red".into()), options).await?;
    /// assert_eq!(follower.state().await["colour"], "red");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// As `propose`.
    pub async fn propose_with(
        &self,
        command: S::Command,
        options: ProposeOptions,
    ) -> Result<S::Response, ProposeError> {
        let timer = self.context().time_proposal(S::command_kind(&command));
        let payload = self.encode(None, &command);
        drop(command);
        self.propose_encoded(timer, payload, options).await
    }

    /// Proposes a command and returns its index in the log with the response. A read with
    /// [`AtLeast(index)`](super::ReadConsistency::AtLeast) reflects the command on any node.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// # use conveyor_raft::ReadConsistency;
    /// let (index, _) = node.propose_indexed(("colour".into(), "red".into()), Default::default()).await?;
    /// let state = node.read(ReadConsistency::AtLeast(index)).await?;
    /// assert_eq!(state.view["colour"], "red");
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// As `propose`.
    pub async fn propose_indexed(
        &self,
        command: S::Command,
        options: ProposeOptions,
    ) -> Result<(LogIndex, S::Response), ProposeError> {
        let timer = self.context().time_proposal(S::command_kind(&command));
        let payload = self.encode(None, &command);
        drop(command);
        let queue = |proposal| self.queue(proposal);
        let (index, response) = self.propose_payload(timer, payload, options, queue).await?;
        Ok((index, response.into_typed()))
    }

    /// Proposes a command without waiting for its response: when this returns, the command is queued behind all that
    /// were submitted before it. The future resolves when it is applied; dropping the future does not withdraw the
    /// command.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let first = node.submit(("colour".into(), "red".into()), Default::default())?;
    /// let second = node.submit(("colour".into(), "blue".into()), Default::default())?;
    /// assert_eq!(first.await?, None);
    /// assert_eq!(second.await?.as_deref(), Some("red"));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// If the command is invalid, this node does not lead, or its queue is full: nothing entered
    /// the log. Later refusals come from the future.
    pub fn submit(&self, command: S::Command, options: ProposeOptions) -> Result<Proposal<S>, ProposeError> {
        let timer = self.context().time_proposal(S::command_kind(&command));
        match self.queue_command(&timer, self.encode(None, &command), options, Proposer::Submit) {
            Ok(answer) => Ok(Proposal { answer, metrics: Arc::clone(&self.context().proposal_metrics), timer }),
            Err(error) => {
                self.context().proposal_metrics.finish(&timer, &Err(error.clone()));
                Err(error)
            }
        }
    }

    /// Queues a command that was encoded, and returns its response as a future. An `async fn` would keep its arguments,
    /// and thousands of callers wait at once.
    pub(super) fn propose_encoded(
        &self,
        timer: ProposalTimer,
        payload: Result<Bytes, CommandError>,
        options: ProposeOptions,
    ) -> impl Future<Output = Result<S::Response, ProposeError>> {
        let mut queued = self.queue_command(&timer, payload, options, Proposer::Call).map_err(Box::new);
        std::future::poll_fn(move |cx| {
            let result = match &mut queued {
                Ok(answer) => ready!(Pin::new(answer).poll(cx)).unwrap_or(Err(UNANSWERED)),
                Err(refusal) => Err(ProposeError::clone(refusal)),
            };
            self.context().proposal_metrics.finish_as(&timer, &result, S::response_kind);
            Poll::Ready(result)
        })
    }
}

impl<S> RaftNode<S> {
    /// Encodes a command as the payload of an entry. The driver compares its version with the cluster's.
    pub(crate) fn encode(&self, session: Option<InSession>, command: &S::Command) -> Result<Bytes, CommandError>
    where
        S: StateMachine,
    {
        self.encode_as::<S>(session, command, None).map(Bytes::from)
    }

    /// As [`encode`](Self::encode), on any handle. `T` has to be the node's state machine. A client's command
    /// comes with the bytes that it was `decoded_from`.
    #[inline]
    pub(crate) fn encode_as<T: StateMachine>(
        &self,
        session: Option<InSession>,
        command: &T::Command,
        decoded_from: Option<&[u8]>,
    ) -> Result<Draft, CommandError> {
        let mut draft = Draft::reused();
        self.encode_into::<T>(session, command, decoded_from, &mut draft)?;
        Ok(draft)
    }

    /// As [`encode_as`](Self::encode_as), into a draft that serves many commands.
    #[inline(always)]
    fn encode_into<T: StateMachine>(
        &self,
        session: Option<InSession>,
        command: &T::Command,
        decoded_from: Option<&[u8]>,
        draft: &mut Draft,
    ) -> Result<(), CommandError> {
        self.check_level((const { T::INTERNALS.feature_level })(command))?;
        needed_by::<T>(command)?;
        let context = self.context();
        encode_into::<T>(session, command, decoded_from, context.options.large_commands, draft)?;
        check_fits_log(draft, context.options.log.max_entry_bytes)
    }
}

/// # The local state
impl<S: StateMachine> RaftNode<S> {
    /// Returns the state that this node has applied, without contacting other nodes.
    ///
    /// The state reflects everything that this node has answered, also before a clean
    /// restart, and may be stale without a bound on a node that is cut off. After a crash, a node that is not the only
    /// voter applies its last entries once a leader confirms them.
    ///
    /// Drop the result soon. It never changes and cannot block commands,
    /// but they must copy what it shares with the state.
    ///
    /// Costs an `Arc` clone, and a new view of the state machine if this is the first read since the last change. If
    /// the node has no current view, it waits for about 1 ms of commands or for one slow command, and for a copy that
    /// another reader causes. With a store on disk it waits for the running transaction or sync, and opens a view
    /// unless it can share that of another reader.
    ///
    /// After a panic of the state machine, this is never older than a state that was returned before. If `read` returns
    /// an error, it may include a part of the failed command.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let before = node.state().await;
    /// node.propose(("colour".into(), "red".into())).await?;
    /// assert_eq!(node.state().await["colour"], "red");
    /// assert!(before.is_empty()); // A state that you hold never changes.
    /// # Ok(()) });
    /// ```
    ///
    /// # Panics
    /// If there is no view at all, as when a store on disk cannot open one.
    /// [`read`](Self::read) returns an error instead.
    pub async fn state(&self) -> Arc<S::View> {
        let applied = self.context().applied_or_older::<S>().await;
        Arc::clone(&applied.unwrap_or_else(|why| panic!("{why}")).view)
    }

    /// The state with its index, log time and digest. Blocks the thread where [`state`](Self::state)
    /// waits; [`applied_within`](Self::applied_within) does not.
    ///
    /// # Panics
    /// As [`state`](Self::state).
    pub fn applied(&self) -> Arc<Applied<S::View>> {
        self.context().applied::<S>()
    }

    /// [`applied`](Self::applied) without blocking, or `None` if that takes longer than `timeout`, or if there is no
    /// view.
    pub async fn applied_within(&self, timeout: Duration) -> Option<Arc<Applied<S::View>>> {
        within(timeout, self.context().applied_or_older::<S>()).await?.ok()
    }

    /// Returns the applied index and the digest of the state there. All nodes have the same digest at the same index.
    pub async fn digest(&self) -> (LogIndex, u128) {
        let context = self.context();
        let applied = context.summary(context.applied_async::<S>()).await;
        (applied.id.index, applied.digest)
    }

    /// Waits until `index` is applied on this node, then returns the state: a caller reads its own write, on any
    /// node.
    ///
    /// # Errors
    /// If that did not happen within `deadline`, or the node stopped.
    pub async fn wait_applied(&self, index: LogIndex, deadline: Duration) -> Result<Arc<Applied<S::View>>, WaitError> {
        let applied = self.context().applied_async::<S>();
        self.wait_for_view(index, deadline, applied).await
    }
}

impl<S> RaftNode<S> {
    /// Waits until `index` is applied, and only then awaits `applied`.
    async fn wait_for_view<V>(
        &self,
        index: LogIndex,
        deadline: Duration,
        applied: impl Future<Output = Result<V, ViewError>>,
    ) -> Result<V, WaitError> {
        let context = self.context();
        let mut stopped = context.stopped.subscribe();
        let reached = async {
            tokio::select! {
                biased;
                () = context.view.reached().reach(index) => {}
                _ = stopped.wait_for(|stopped| *stopped) => return Err(WaitError::Stopped),
            }
            applied.await.map_err(|_| WaitError::Stopped)
        };

        tokio::time::timeout(deadline, reached)
            .await
            .unwrap_or_else(|_| Err(WaitError::Deadline { wanted: index, applied: context.applied_index() }))
    }
}

/// # Maintenance
impl<S> RaftNode<S> {
    /// Captures the state at one index, so that it can be written out while the node continues.
    ///
    /// # Errors
    /// If the node has stopped or its state machine has failed.
    pub async fn freeze(&self) -> Result<FrozenState, WaitError> {
        let (reply, answer) = oneshot::channel();
        self.inner
            .jobs
            .send(ApplyJob::Freeze(Box::new(|frozen| {
                let _ = reply.send(frozen);
            })))
            .map_err(|_| WaitError::Stopped)?;
        answer.await.map_err(|_| WaitError::Stopped)
    }

    /// Takes a snapshot of this node's state now, regardless of the snapshot options. Returns the last entry of the
    /// newest snapshot once that covers everything applied before this call.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let last = node.take_snapshot(std::time::Duration::from_secs(30)).await?;
    /// assert_eq!(node.status().snapshot, Some(last));
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// If that takes longer than `deadline`, or the node has stopped.
    pub async fn take_snapshot(&self, deadline: Duration) -> Result<LogId, SnapshotError> {
        // There is no snapshot of an empty log: wait for the first entry.
        let wanted = self.applied_index().max(1);
        let taken = async {
            loop {
                let status = self.status();
                if let Some(last) = status.snapshot.filter(|last| last.index >= wanted) {
                    return Ok(last);
                }
                if status.stopping || status.failure.is_some() {
                    return Err(SnapshotError::Stopped);
                }
                // Requested each time, since writing it may have failed.
                self.context().inbox.request(Request::Snapshot(wanted));
                tokio::time::sleep(SNAPSHOT_POLL).await;
            }
        };

        tokio::time::timeout(deadline, taken).await.unwrap_or(Err(SnapshotError::Deadline))
    }

    /// Subscribes to the events of this node. A listener that falls behind by more than 256 events is told how many
    /// it missed; the node never waits for one.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// let mut events = node.events();
    /// tokio::spawn(async move {
    ///     while let Ok(event) = events.next().await {
    ///         println!("{event:?}");
    ///     }
    /// });
    /// # Ok(()) });
    /// ```
    pub fn events(&self) -> NodeEvents {
        self.context().events.listen()
    }

    /// Transfers leadership to member `to`, or to the voter that is furthest along, and returns the new leader. New
    /// commands wait meanwhile; they are then refused with the new leader's ID, and none of them entered the log.
    ///
    /// If the target's store is importing a snapshot, this first waits up to 5 s for that, while commands go on. A
    /// member that still imports then takes the lead, but passes it on to a voter that can answer commands. For a gRPC
    /// client, the wait takes at most three quarters of the call's deadline.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_cluster(3, async |cluster| {
    /// let leader = cluster.leader().await;
    /// let successor = leader.transfer_leadership(None).await?;
    /// assert_ne!(successor, leader.id());
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`TransferError`]. Except after `Stopped`, this node still leads if it can.
    pub async fn transfer_leadership(&self, to: Option<NodeId>) -> Result<NodeId, TransferError> {
        self.await_import(to, DEFAULT_DEADLINE).await;
        self.transfer_within(to, DEFAULT_DEADLINE).await
    }

    /// Gives the target of a transfer this time to finish an import, during which it would not keep the lead.
    pub(crate) async fn await_import(&self, to: Option<NodeId>, timeout: Duration) {
        if self.context().machine.on_disk {
            let (waiter, ended) = oneshot::channel();
            self.context().inbox.request(Request::AwaitImport(to, waiter));
            let _ = tokio::time::timeout(timeout, ended).await;
        }
    }

    /// Transfers leadership at once, with a deadline.
    pub(crate) async fn transfer_within(&self, to: Option<NodeId>, timeout: Duration) -> Result<NodeId, TransferError> {
        let (reply, answer) = oneshot::channel();
        self.context().inbox.request(Request::Transfer { to, reply });
        match tokio::time::timeout(timeout, answer).await {
            Ok(answer) => answer.unwrap_or(Err(TransferError::Stopped)),
            Err(_) => Err(TransferError::TimedOut),
        }
    }

    /// Prepares for [`shutdown`](Self::shutdown) while clients are still served: the node reports itself as
    /// [leaving](NodeStatus::leaving), so that load balancers take it out, and transfers leadership if it leads.
    /// Returns the new leader. Later proposals are refused with that leader's ID instead of a closed connection.
    /// If the only successor is importing a snapshot, this first waits up to 5 s for that.
    ///
    /// # Errors
    /// See [`TransferError`]: it leads until it is shut down.
    pub async fn leave(&self) -> Result<Option<NodeId>, TransferError> {
        self.context().leaving.store(true, Ordering::Relaxed);
        if !self.is_leader() {
            return Ok(None);
        }
        self.transfer_leadership(None).await.map(Some)
    }

    /// Shuts down cleanly: transfers leadership, refuses new proposals, gives pending ones a second to finish,
    /// answers the rest with "unknown", then syncs and closes the log. Returns when all threads have ended. A backlog
    /// of commands or the import of a snapshot is left to the next start. Later
    /// calls get [`ProposeError::ShuttingDown`]; reads return the last state.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// node.shutdown().await;
    /// let refused = node.propose(("colour".into(), "red".into())).await;
    /// assert!(matches!(refused, Err(conveyor_raft::ProposeError::ShuttingDown)));
    /// # Ok(()) });
    /// ```
    pub async fn shutdown(&self) {
        let context = self.context();
        let mut stopped = context.stopped.subscribe();
        context.inbox.request(Request::Shutdown);
        let _ = stopped.wait_for(|stopped| *stopped).await;
    }
}

/// The output of `state`, or `None` after `timeout`. Usually it is available at once, and then no timer is set.
pub(crate) async fn within<T>(timeout: Duration, state: impl Future<Output = T>) -> Option<T> {
    let mut state = pin!(state);
    let at_once = poll_fn(|cx| Poll::Ready(state.as_mut().poll(cx)));
    if let Poll::Ready(state) = at_once.await {
        return Some(state);
    }
    tokio::time::timeout(timeout, state).await.ok()
}

/// Receives a command's response. Its sender is dropped only if the node goes down without answering.
type Answer<R> = oneshot::Receiver<Result<R, ProposeError>>;

/// A submitted command. Resolves when the leader has applied it.
#[derive(Debug)]
#[must_use = "the outcome of a command is known only from its future"]
pub struct Proposal<S: StateMachine = DefaultStateMachine> {
    answer: Answer<S::Response>,
    metrics: Arc<ProposalMetrics>,
    timer: ProposalTimer,
}

impl<S: StateMachine> Future for Proposal<S> {
    type Output = Result<S::Response, ProposeError>;

    fn poll(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Self::Output> {
        Pin::new(&mut self.answer).poll(cx).map(|answer| {
            let answer = answer.unwrap_or(Err(UNANSWERED));
            self.metrics.finish_as(&self.timer, &answer, S::response_kind);
            answer
        })
    }
}
