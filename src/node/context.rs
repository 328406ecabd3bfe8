//! What a node's threads and handles share.

use std::any::Any;
use std::net::SocketAddr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use tokio::sync::{Notify, Semaphore, watch};

use super::addresses::Addresses;
use super::apply::applied::{Applied, Summary};
use super::apply::apply_time::ApplyTime;
use super::apply::digests::StateDigests;
use super::apply::replica_error::ViewError;
use super::apply::sessions::SessionSummary;
use super::apply::state_view::StateView;
use super::apply::store_views::Opened;
use super::batch_window::BatchWindow;
use super::clock::Clock;
use super::events::{EventSink, NodeEvent};
use super::footprint::Footprint;
use super::inbox::{Inbox, Request};
use super::metrics::leases::LeaseMetrics;
use super::metrics::proposals::{ProposalMetrics, ProposalTimer};
use super::metrics::{NodeMetrics, ReadMetrics};
use super::options::NodeOptions;
use super::proposal::envelope::{check_fits_log, encode};
use super::proposal::forwarded::ForwardedProposals;
use super::proposal::pending::{PendingProposal, PendingProposals, Reply};
use super::status::{NodeView, PublishedStatus, Stale};
use super::untyped::info::MachineInfo;
use super::untyped::response::AnyResponse;
#[cfg(feature = "grpc")]
use super::untyped::view::AnyView;
use super::untyped::view::DynView;
use super::versions::needed_by;
use super::watch::Feed;
use crate::concurrency::lock;
use crate::config::limits;
use crate::core::RaftRole;
use crate::in_use::InUse;
use crate::labels::NodeLabels;
use crate::network::{InProcessHub, LinkQualities};
use crate::quic::TransportObserver;
use crate::state_machine::{CommandError, StateMachine};
use crate::types::{ClusterId, EntryKind, LogIndex, Micros, ReplicaId, Term};

const OTHER_MACHINE: &str = "a node has one type of state machine";

/// What a start has made or found for a node's context. The default suits a simulated node.
#[derive(Default)]
pub(crate) struct ContextParts {
    pub(crate) inbox: Arc<Inbox>,
    pub(crate) addresses: Option<Addresses>,
    pub(crate) footprint: Footprint,
    pub(crate) transport: Option<TransportObserver>,
    pub(crate) hub: Option<InProcessHub>,
    pub(crate) began_empty: bool,
    pub(crate) is_unconfirmed: bool,
    pub(crate) may_found: bool,
    pub(crate) joins: bool,
    pub(crate) sole_start: Option<(LogIndex, Micros)>,
}

/// Shared by the driver, the applier and every handle.
///
/// Each field names its writer. "The driver" includes the parts for health and snapshots, which run within its turns.
/// A *fixed* field never changes.
pub(crate) struct NodeContext {
    /// What is known of the state machine's type. Fixed.
    pub(crate) machine: &'static MachineInfo,
    /// This replica. Fixed.
    pub(crate) me: ReplicaId,
    /// The cluster that this node belongs to. Fixed.
    pub(crate) cluster: ClusterId,
    /// Where this node listens for peers, which may differ from the address that it advertises. Fixed.
    pub(crate) peer_address: SocketAddr,
    /// The addresses in the settings, which a simulated node lacks. Fixed.
    pub(super) addresses: Option<Addresses>,
    /// The monotonic clock by which the node measures its deadlines. Fixed.
    pub(crate) clock: Clock,
    /// What waits for the driver's next turn. Any thread adds to it, and the event loop takes it.
    pub(crate) inbox: Arc<Inbox>,
    /// The appended proposals. The driver adds, expires and abandons them, and the applier answers them.
    pub(crate) pending: PendingProposals,
    /// The proposals that this node has passed on to the leader.
    /// The driver adds them and the leader's answers, and the applier adds its outcomes.
    pub(super) forwarded: ForwardedProposals,
    /// What pipelines may have on the way to the leader while this node does not lead.
    /// A pipeline takes the permits, and its proposal holds them.
    pub(super) forward_permits: Arc<Semaphore>,
    /// How long entries took to apply. The applier adds its work, and the driver takes it to decide what to admit.
    pub(crate) apply_time: ApplyTime,
    /// What batches may have in flight. The applier writes it, and each batch counts itself.
    pub(crate) batch_window: BatchWindow,
    /// The commands that may wait for one sync of the log without holding each other up.
    /// The driver writes it for the client edge.
    pub(super) commands_per_sync: Arc<AtomicU64>,
    /// How long the last sync of the log took, in microseconds. The driver writes it for the client edge.
    pub(super) last_sync_us: AtomicU64,
    /// What is in use of each budget, for leak tests. Each part declares its own here.
    pub(crate) in_use: InUse,
    /// Digests of the state at certain indexes. The applier notes them, and the driver takes them.
    pub(crate) digests: StateDigests,
    /// The node's checked options. Fixed.
    pub(crate) options: NodeOptions,
    /// The data directory, and what decides its size.
    /// The applier measures the store, and the driver notes whether it is being exported.
    pub(crate) footprint: Footprint,
    /// Statistics of the connections, which the transport keeps; none over a network without them. Fixed.
    pub(crate) transport: Option<TransportObserver>,
    /// The round trip and the lost packets of each peer, for the log. The transport writes them.
    pub(super) links: LinkQualities,
    /// The network of a test cluster. Fixed.
    pub(super) hub: Option<InProcessHub>,
    /// The status, which the driver writes. Any thread may add advice.
    published: Mutex<PublishedStatus>,
    /// The applied state and its index, which the applier writes. Readers make views in it, and they and the driver
    /// note there what they wait for.
    pub(crate) view: Arc<dyn DynView>,
    /// Sessions that are open in the applied state. The applier writes it.
    sessions: AtomicU64,
    /// The other parts of the [`SessionSummary`]. They are written in this order, and before the applied index.
    pub(super) newest_unbound_session: AtomicU64,
    pub(super) binds_sessions: AtomicBool,
    /// Turns that the event loop has finished, which only it writes. A count and not a time: neither a clock that jumps
    /// nor a machine that slept may look like a driver that hangs.
    turns: AtomicU64,
    /// The node is about to be shut down. The caller of `leave` sets it.
    pub(super) leaving: AtomicBool,
    /// When the applier of a node that stops gives up, by `clock`; 0 while the node runs. The driver's thread sets it
    /// once the event loop has ended.
    halt_at: AtomicU64,
    /// The node stops at once, and leaves log and store as a crash does. A test sets it to kill the node.
    pub(super) killed: AtomicBool,
    /// The state has everything that this node answered before its last start, even with a directory that it has lost.
    /// It begins true after a clean shutdown and in a simulated node, and otherwise the driver sets it. The driver
    /// clears it on finding that data was lost, and so does the event loop of a killed node.
    pub(super) confirmed: AtomicBool,
    /// The log was empty at the start, and not under repair. Fixed.
    pub(crate) began_empty: bool,
    /// The last index of the log and the wall clock at the start, if the node was the sole voter then. Fixed.
    #[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "backups ask for it"))]
    pub(super) sole_start: Option<(LogIndex, Micros)>,
    /// The settings say that the node waits to be added to a cluster. Fixed.
    pub(super) joins: bool,
    /// The node began empty, and may be about to found its cluster, which would confirm its empty state.
    /// The start sets it, and the driver clears it.
    pub(super) may_found: watch::Sender<bool>,
    /// No other leader can have been elected before, by `clock`; 0: there is no lease. The driver writes it.
    lease: AtomicU64,
    /// The entry at which the state machine stopped; 0 while it runs. The applier writes it after its two causes below.
    stopped_at: AtomicU64,
    /// The entry at `stopped_at` could not be decoded, or is not supported. The applier writes it.
    pub(super) stopped_unread: AtomicBool,
    /// The applier sets it if it gave up that entry after temporary errors, so other nodes may still be trying it.
    pub(super) stopped_retrying: AtomicBool,
    /// The store keeps returning temporary errors, and the applier keeps trying. The applier sets and clears it.
    pub(super) store_is_failing: AtomicBool,
    /// The highest index known committed. The driver raises it before any peer hears of it.
    commit: AtomicU64,
    /// The node has stopped. The applier's thread sets it as its last step, after it has dropped the context.
    pub(crate) stopped: watch::Sender<bool>,
    /// The term, while this node leads and has applied its first entry. The driver writes it.
    pub(super) leading: watch::Sender<Option<Term>>,
    /// The driver signals here that the published leader or term has changed.
    pub(super) leader_changed: Notify,
    /// Why the node cannot keep its state current, while that is so. The driver writes it when it checks progress.
    pub(super) stale: watch::Sender<Option<Stale>>,
    /// The events for the node's listeners. Any thread sends them, and the driver closes the sink when it stops.
    pub(crate) events: EventSink,
    /// What the watchers of the status see. The driver, the applier and each new watcher refresh it.
    pub(super) views: watch::Sender<NodeView>,
    /// Changes of the state, for watchers. The applier publishes them, and each watcher keeps its own place here.
    pub(super) feed: Feed,
    /// The metrics that have no label but the node. Any thread updates them.
    pub(super) metrics: NodeMetrics,
    /// The reads by their consistency. The callers count them.
    pub(super) read_metrics: ReadMetrics,
    /// The outcomes and durations of the proposals made here. Whoever sees a proposal end records it.
    pub(super) proposal_metrics: Arc<ProposalMetrics>,
    /// The state machine's leases that have run out. The applier counts them when it answers a command that was due.
    lease_metrics: Arc<LeaseMetrics>,
}

impl NodeContext {
    pub(crate) fn new(
        me: ReplicaId,
        cluster: ClusterId,
        peer_address: SocketAddr,
        options: NodeOptions,
        view: Arc<dyn DynView>,
        parts: ContextParts,
    ) -> Self {
        let applied = view.reached().get();
        let time_us = view.reached().time_us();
        let budgets = options.budgets;
        let clock = Clock::start();
        let machine = view.machine();
        let in_use = InUse::default();
        let labels = NodeLabels::new(cluster, me.node);
        let sessions = view.sessions();

        Self {
            machine,
            me,
            cluster,
            peer_address,
            addresses: parts.addresses,
            clock,
            inbox: parts.inbox,
            pending: PendingProposals::default(),
            forwarded: ForwardedProposals::new(machine.response_from_peer),
            forward_permits: in_use
                .semaphore("pipelined proposals on their way to the leader", limits::MAX_FORWARDS_IN_FLIGHT),
            apply_time: ApplyTime::default(),
            batch_window: BatchWindow::new(budgets.queued),
            commands_per_sync: Arc::default(),
            last_sync_us: AtomicU64::new(0),
            in_use,
            digests: StateDigests::new(options.digest_every.unwrap_or(limits::DIGEST_EVERY)),
            options,
            footprint: parts.footprint,
            links: parts.transport.as_ref().map(TransportObserver::qualities).unwrap_or_default(),
            transport: parts.transport,
            hub: parts.hub,
            published: Mutex::default(),
            sessions: AtomicU64::new(sessions.open as u64),
            newest_unbound_session: AtomicU64::new(sessions.newest_unbound),
            binds_sessions: AtomicBool::new(sessions.binds),
            turns: AtomicU64::new(0),
            view,
            leaving: AtomicBool::new(false),
            halt_at: AtomicU64::new(0),
            killed: AtomicBool::new(false),
            confirmed: AtomicBool::new(!parts.is_unconfirmed),
            began_empty: parts.began_empty,
            sole_start: parts.sole_start,
            joins: parts.joins,
            may_found: watch::Sender::new(parts.may_found),
            lease: AtomicU64::new(0),
            stopped_at: AtomicU64::new(0),
            stopped_unread: AtomicBool::new(false),
            stopped_retrying: AtomicBool::new(false),
            store_is_failing: AtomicBool::new(false),
            commit: AtomicU64::new(applied),
            stopped: watch::Sender::new(false),
            leading: watch::Sender::new(None),
            leader_changed: Notify::new(),
            stale: watch::Sender::new(None),
            events: EventSink::default(),
            views: watch::Sender::default(),
            feed: Feed::with_limits(applied, time_us, budgets.watch_history_bytes, budgets.watch_behind_bytes),
            metrics: NodeMetrics::new(labels),
            read_metrics: ReadMetrics::new(labels),
            proposal_metrics: ProposalMetrics::new(labels, clock, machine),
            lease_metrics: Arc::new(LeaseMetrics::new(labels, machine.leases)),
        }
    }

    pub(crate) fn labels(&self) -> NodeLabels {
        NodeLabels::new(self.cluster, self.me.node)
    }

    /// Declares the budgets that are kept here, for leak tests.
    pub(super) fn declare_budgets(self: &Arc<Self>) {
        let declare = |what, used: fn(&Self) -> usize| self.in_use.declare_budget(what, self, used);
        declare("what waits for the driver", |context| context.inbox.len());
        declare("proposals that wait to be applied", |context| context.pending.len());
        declare("forwarded proposals", |context| context.forwarded.any().into());
        declare("readers that wait for the applier", |context| context.view.waiting());
        declare("watchers and their topics", |context| context.feed.held());
    }

    /// Starts the timer of a command of this kind that is proposed here.
    pub(crate) fn time_proposal(&self, kind: usize) -> ProposalTimer {
        self.proposal_metrics.start(kind)
    }

    /// About how long a command spends on links and disks. It may wait for one sync before its own, and a follower
    /// needs a second round trip to forward it.
    #[cfg(feature = "grpc")]
    pub(crate) fn commit_time(&self) -> Duration {
        let leader = self.published().leader;
        let once = self.links.commit_round_trip(leader) + self.last_sync_us.load(Ordering::Relaxed);
        Duration::from_micros(2 * once)
    }

    /// The driver's status as of its last turn.
    pub(crate) fn published(&self) -> MutexGuard<'_, PublishedStatus> {
        lock(&self.published)
    }

    /// Publishes that the node stops.
    pub(crate) fn publish_stop(&self) {
        {
            let mut published = self.published();
            published.role = RaftRole::Follower;
            published.leader = None;
            published.stopping = true;
        }
        self.metrics.show_stop();
        self.leading.send_replace(None);
        self.forwarded.stop();
        self.refresh_views();
    }

    /// Publishes that everything up to `index`, with this log time, is applied and visible to readers.
    pub(crate) fn publish_applied(&self, index: LogIndex, time_us: Micros) {
        let driver_waits = self.view.reached().raise(index, time_us);
        self.refresh_views();
        if driver_waits {
            self.inbox.request_turn();
        }
    }

    /// Whether an import is known to need room on the log's disk. This blocks.
    pub(super) fn import_needs_room(&self) -> bool {
        if let Some(shares_disk) = self.footprint.store_shares_disk() {
            // An empty store has to grow.
            return shares_disk && (self.machine.import_needs_room || self.applied_index() == 0);
        }
        self.machine.import_needs_room
    }

    pub(crate) fn set_sessions(&self, sessions: SessionSummary) {
        self.sessions.store(sessions.open as u64, Ordering::Relaxed);
        self.newest_unbound_session.store(sessions.newest_unbound, Ordering::Release);
        self.binds_sessions.store(sessions.binds, Ordering::Release);
        self.batch_window.set_open(sessions.takes_long_rounds);
    }

    pub(crate) fn sessions(&self) -> u64 {
        self.sessions.load(Ordering::Relaxed)
    }

    /// Counts a turn. Only the event loop calls it, so that the addition need not be atomic.
    pub(super) fn end_turn(&self) {
        let ended = self.turns.load(Ordering::Relaxed) + 1;
        self.turns.store(ended, Ordering::Relaxed);
    }

    pub(super) fn turns(&self) -> u64 {
        self.turns.load(Ordering::Relaxed)
    }

    pub(crate) fn set_lease(&self, until: Option<Micros>) {
        self.lease.store(until.unwrap_or_default(), Ordering::SeqCst);
    }

    /// With a lease, the index from which on the state reflects everything that was acknowledged or shown by any
    /// node so far.
    ///
    /// The commit index is read before the lease is checked: while it holds, no other leader has committed
    /// anything. The applied index would be too low, since a follower may have shown more.
    pub(crate) fn lease_index(&self, now: impl FnOnce() -> Micros) -> Option<LogIndex> {
        let commit = self.commit.load(Ordering::SeqCst);
        (now() < self.lease.load(Ordering::SeqCst)).then_some(commit)
    }

    pub(crate) fn commit_index(&self) -> LogIndex {
        self.commit.load(Ordering::SeqCst)
    }

    /// Publishes the commit index. Call it before a peer hears of `commit`, and before it is applied.
    pub(crate) fn set_commit(&self, commit: LogIndex) {
        self.commit.store(commit, Ordering::SeqCst);
    }

    pub(crate) fn set_stopped_at(&self, index: LogIndex) {
        self.stopped_at.store(index, Ordering::SeqCst);
    }

    /// The entry that the state machine could not apply.
    pub(crate) fn stopped_at(&self) -> Option<LogIndex> {
        Some(self.stopped_at.load(Ordering::SeqCst)).filter(|index| *index > 0)
    }

    pub(crate) fn store_is_failing(&self) -> bool {
        self.store_is_failing.load(Ordering::Relaxed)
    }

    /// Records whether the driver holds committed entries back, having seen the applier at `applied`.
    pub(crate) fn set_apply_is_behind(&self, behind: bool, applied: LogIndex) {
        if self.view.reached().set_driver_waits(behind, applied) {
            self.inbox.request_turn();
        }
    }

    pub(super) fn takes_fingerprints(&self) -> bool {
        self.machine.digest_tag != 0 && !self.options.skips_fingerprints
    }

    /// Proposes a command that is due by log time, and counts the leases that it ends. Once it is applied, the driver
    /// asks for the next.
    pub(super) fn propose_due<S: StateMachine>(&self, command: &S::Command) -> Result<(), CommandError> {
        // The inbox holds the proposal at first, and must not own itself.
        let inbox = Arc::downgrade(&self.inbox);
        self.propose_due_and::<S>(command, move || {
            if let Some(inbox) = inbox.upgrade() {
                inbox.request(Request::DueApplied);
            }
        })
    }

    /// The same, but calls `applied` instead of asking again. If it is refused or lost, `applied` is dropped.
    pub(super) fn propose_due_and<S: StateMachine>(
        &self,
        command: &S::Command,
        applied: impl FnOnce() + Send + 'static,
    ) -> Result<(), CommandError> {
        needed_by::<S>(command)?;
        let payload = encode::<S>(None, command)?;
        check_fits_log(&payload, self.options.log.max_entry_bytes)?;

        let metrics = Arc::clone(&self.lease_metrics);
        let count = move |response: AnyResponse| {
            metrics.count(&(S::INTERNALS.expired)(response.typed()));
            applied();
        };

        let reply = Reply::Callback(Box::new(count));
        self.inbox.propose(PendingProposal::new(EntryKind::Command, payload, reply, Micros::MAX));
        Ok(())
    }

    /// The view with its type. `S` has to be the node's state machine.
    pub(crate) fn typed_view<S: StateMachine>(&self) -> &StateView<S> {
        let view: &dyn Any = &*self.view;
        view.downcast_ref().expect(OTHER_MACHINE)
    }

    /// As [`typed_view`](Self::typed_view), to keep.
    pub(crate) fn typed_view_handle<S: StateMachine>(&self) -> Arc<StateView<S>> {
        let view: Arc<dyn Any + Send + Sync> = self.view.clone();
        view.downcast().expect(OTHER_MACHINE)
    }

    /// The applied state, or after a failure the newest one that can be had. See [`StateView::applied`]. Panics if
    /// there is none.
    pub(crate) fn applied<S: StateMachine>(&self) -> Arc<Applied<S::View>> {
        let view = self.typed_view::<S>();
        let applied = match self.reported(view.applied_on_shared_thread()) {
            // This reader has found the failure, and now waits for the rebuild as all others do.
            Err(ViewError::Apply(_)) => self.try_applied::<S>(),
            applied => applied,
        };
        let applied = applied.or_else(|why| view.older().ok_or(why));
        applied.unwrap_or_else(|why| panic!("{why}"))
    }

    /// As [`applied`](Self::applied), without blocking a thread, and with an error in place of the panic.
    pub(crate) async fn applied_or_older<S: StateMachine>(&self) -> Opened<Applied<S::View>> {
        let view = self.typed_view::<S>();
        let applied = match self.applied_async::<S>().await {
            Err(ViewError::Apply(_)) => view.applied_async().await,
            applied => applied,
        };
        applied.or_else(|why| view.older().ok_or(why))
    }

    /// Returns the applied state, or an error if there is no view of it. It may block the thread for as long as the
    /// applier waits for other readers, so never call it on a runtime's worker.
    pub(super) fn try_applied<S: StateMachine>(&self) -> Opened<Applied<S::View>> {
        self.reported(self.typed_view::<S>().applied())
    }

    /// As [`try_applied`](Self::try_applied), without blocking a thread.
    pub(crate) async fn applied_async<S: StateMachine>(&self) -> Opened<Applied<S::View>> {
        self.reported(self.typed_view::<S>().applied_async().await)
    }

    /// As [`applied_async`](Self::applied_async), for any state machine.
    #[cfg(feature = "grpc")]
    pub(crate) async fn applied_untyped(&self) -> Opened<Applied<AnyView>> {
        self.reported(self.view.applied_async().await)
    }

    /// The index and digest of the applied state, or of the last view if there is none of that. It opens no view of a
    /// store, and so awaits `applied` only for a state in memory.
    pub(crate) async fn summary<V>(&self, applied: impl Future<Output = Opened<Applied<V>>>) -> Summary {
        if let Some(summary) = self.view.latest() {
            return summary;
        }
        let applied = applied.await;
        applied.map_or_else(|_| self.view.last_summary(), |applied| applied.summary())
    }

    /// Tells the driver if the state machine has panicked in a reader's call.
    pub(super) fn reported<T>(&self, view: Opened<T>) -> Opened<T> {
        if let Err(ViewError::Apply(why)) = &view {
            self.inbox.request(Request::Fail(why.to_string()));
        }
        view
    }

    /// Makes the applier give up what it has not finished after `grace`, because the node stops.
    pub(super) fn halt_after(&self, grace: Duration) {
        let at = self.clock.after(grace).max(1);
        self.halt_at.store(at, Ordering::Relaxed);
    }

    /// Whether that time has come. The next start does the rest of the work.
    #[inline]
    pub(crate) fn is_halted(&self) -> bool {
        let at = self.halt_at.load(Ordering::Relaxed);
        at != 0 && self.clock.now() >= at
    }

    pub(crate) fn applied_index(&self) -> LogIndex {
        self.view.reached().get()
    }

    /// Logs, counts and sends an event.
    pub(super) fn emit(&self, event: NodeEvent) {
        event.log(self.me.node);
        self.emit_unlogged(event);
    }

    pub(super) fn emit_unlogged(&self, event: NodeEvent) {
        self.metrics.count(&event);
        self.events.send(event);
    }
}
