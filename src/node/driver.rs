//! The driver: connects the protocol core with the log, the network and the state machine.
//!
//! A turn passes everything that has arrived to the core and executes what the core decides. Nothing here waits, and
//! time is an argument: the event loop around it has the clock, and a simulation runs the same code.
//!
//! # Where things are
//! * A command: `proposals` admits or forwards it, `writes` stores it, `network` replicates it, and `apply` hands it
//!   to the applier.
//! * Reads: `reads` waits for a confirmed index, and `readiness` says when the state has caught up.
//! * Changes of the cluster: `membership`, `transfer` and `upgrades`.
//! * The log's ends: `snapshots` and `repair`.
//! * Reports: `events` publishes the status, and `checks` acts on the lasting trouble that `health` finds.
//!   `protocol_log` writes the lines for debugging.
//! * For tests and debug builds: `consistency`, `invariants` and `resources`.

/// The [`Facts`](super::facts::Facts) of a driver. A method would borrow all of it,
/// and so also the part that takes them.
macro_rules! facts {
    ($driver:ident, $now:ident) => {
        crate::node::facts::Facts {
            now: $now.mono,
            core: &$driver.core,
            log: &$driver.log,
            context: &$driver.context,
            skips: &$driver.applying.skips,
            has_failed: $driver.failure.is_some(),
            is_stopping: $driver.stopping,
        }
    };
}

mod apply;
mod checks;
#[cfg(any(test, debug_assertions, feature = "sim"))]
mod consistency;
mod events;
#[cfg(any(test, feature = "sim"))]
pub(crate) mod invariants;
mod membership;
mod network;
mod proposals;
mod protocol_log;
mod readiness;
mod reads;
mod repair;
mod resources;
mod snapshots;
mod transfer;
mod upgrades;
mod writes;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use bytes::Bytes;

use super::apply::applier::ApplyJob;
use super::clock::{LogTime, Now};
use super::context::NodeContext;
use super::health::Health;
use super::inbox::Queues;
use super::metrics::DriverMetrics;
use super::proposal::pending::PendingProposal;
use super::snapshots::Snapshots;
use crate::core::{ChangeError, Input, Message, Output, RaftCore};
use crate::entry::EntryBatch;
use crate::error::{ProposeError, ReadError, TransferError};
use crate::network::{LocalFacts, NetworkEvent, PeerAddress, RaftNetwork};
use crate::types::{Micros, NodeId, WriteId};
use crate::wal::{LogStorage, Medium, NewEntry};
use apply::Applying;
use membership::Membership;
use proposals::Proposals;
pub(crate) use proposals::decoding::Decoder;
use protocol_log::ProtocolLog;
use readiness::Readiness;
use reads::Reads;
pub(crate) use snapshots::{SnapshotParts, SnapshotSink};
use transfer::Transfer;

/// How often the part of the status that changes slowly is published.
const STATUS_INTERVAL: Micros = 100_000;
/// How often the leader asks the state machine for a command that is due.
const DUE_INTERVAL: Micros = 1_000_000;
/// The same while it works off a backlog. This bounds the cost of a command that stays due.
const BACKLOG_INTERVAL: Micros = 10_000;
/// Bytes of entries that the applier may have before it, at most.
const APPLY_BACKLOG: usize = 32 << 20;
/// Bytes of entries in one job of the applier.
const APPLY_PIECE: usize = 4 << 20;

/// Queues jobs for the applier.
pub(crate) type ApplySink = Box<dyn FnMut(ApplyJob) + Send>;

/// Passes each event to the protocol core, and carries out its decisions on the log, the network and the applier.
pub(crate) struct Driver<M: Medium, N: RaftNetwork> {
    core: RaftCore,
    log: LogStorage<M>,
    network: N,
    apply: ApplySink,
    snapshot_jobs: SnapshotSink,
    context: Arc<NodeContext>,
    metrics: DriverMetrics,
    local_facts: LocalFacts,
    outputs: VecDeque<Output>,
    scratch: Vec<Output>,
    /// Messages that must not leave before a write is durable.
    deferred: Vec<(WriteId, NodeId, Message)>,
    /// An append for which the log prepares room, and those that arrived behind it.
    kept_appends: VecDeque<NetworkEvent>,
    /// Scratch buffer, reused to avoid an allocation per turn.
    entries: Vec<NewEntry>,
    proposals: Proposals,
    applying: Applying,
    membership: Membership,
    transfer: Transfer,
    health: Health,
    protocol_log: ProtocolLog,
    reads: Reads,
    readiness: Readiness,
    snapshots: Snapshots,
    log_time: LogTime,
    next_status: Micros,
    /// When `health` was last checked.
    checked_at: Micros,
    /// When the leader may be asked again where a repair ends.
    next_repair_query: Micros,
    failure: Option<String>,
    stopping: bool,
}

/// The parts of a driver.
pub(crate) struct Parts<M: Medium, N: RaftNetwork> {
    pub(crate) core: RaftCore,
    pub(crate) log: LogStorage<M>,
    pub(crate) network: N,
    pub(crate) apply: ApplySink,
    pub(crate) context: Arc<NodeContext>,
    pub(crate) local_facts: LocalFacts,
    /// Whether the settings name the peer address in `local_facts`. Otherwise the system has chosen it at this start.
    pub(crate) has_fixed_address: bool,
    /// The first members, dialled until there is a configuration.
    pub(crate) listed: Vec<PeerAddress>,
    pub(crate) snapshots: SnapshotParts,
}

/// Bytes that wait in memory, for checks of the limits.
#[cfg(any(test, feature = "sim"))]
pub(crate) struct Load {
    /// Own proposals that are not committed.
    pub(crate) uncommitted: usize,
    /// Entries that the applier has not applied, and their limit.
    pub(crate) backlog: usize,
    pub(crate) most_backlog: usize,
}

/// The data that belongs to the input whose outputs are being executed.
enum Cause<'a> {
    Entries(&'a EntryBatch),
    Proposals(&'a mut Vec<PendingProposal>),
    Chunk(&'a [Bytes]),
    Other,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    pub(crate) fn new(parts: Parts<M, N>) -> Self {
        let Parts { core, log, network, apply, context, local_facts, has_fixed_address, listed, snapshots } = parts;
        context.declare_budgets();
        context.set_commit(core.commit());
        let proposals = Proposals::new(&context.options.budgets);
        let applying = Applying::after(core.applied());
        let reads = Reads::new(log.meta_seq(), core.heartbeat_interval());
        let snapshot_jobs = snapshots.jobs;
        let snapshots = Snapshots::new(&context, snapshots.stored, snapshots.unused);
        let membership = Membership::new(listed, context.options.auto_join, has_fixed_address);
        let readiness = Readiness::new(context.began_empty);

        let mut driver = Self {
            core,
            log,
            network,
            apply,
            snapshot_jobs,
            metrics: DriverMetrics::new(context.labels(), context.options.host_version.as_deref()),
            context,
            local_facts,
            outputs: VecDeque::new(),
            scratch: Vec::new(),
            deferred: Vec::new(),
            kept_appends: VecDeque::new(),
            entries: Vec::new(),
            proposals,
            applying,
            membership,
            transfer: Transfer::default(),
            health: Health::default(),
            protocol_log: ProtocolLog::default(),
            reads,
            readiness,
            snapshots,
            log_time: LogTime::default(),
            next_status: 0,
            checked_at: 0,
            next_repair_query: 0,
            failure: None,
            stopping: false,
        };

        let now = Now { mono: 0, wall: 0 };
        #[cfg(feature = "testing")]
        driver.log_time.advance_to(driver.context.options.advanced_us);
        driver.health.incidents.start(&driver.core, driver.context.links.clone());
        driver.carry_out_all(now);
        driver.applying.skips.restore(&driver.core);
        driver.check_own_address();
        driver.dial();
        driver.announce_facts();
        driver.publish(now);
        driver
    }

    /// Handles everything in `queues`, and timers. Returns when to call again at the latest.
    ///
    /// The four stages depend on this order. Within a stage, comments name the steps that depend on theirs.
    pub(crate) fn turn(&mut self, now: Now, queues: &mut Queues) -> Micros {
        self.pass_time(now);
        self.take_arrivals(now, queues);
        self.start_work(now);
        self.report(now);
        #[cfg(debug_assertions)]
        self.assert_consistent();
        let forwarded = self.context.forwarded.expire(now.mono);
        let own = forwarded.min(self.health.speed.deadline()).min(self.applying.early_due());
        self.next_deadline(now.mono).min(own)
    }

    /// Timers come before arrivals: after the machine slept, an expired lease must not answer anything.
    fn pass_time(&mut self, now: Now) {
        // A pause of the process has to be known before anything measures a time.
        self.note_wakeup(now);
        if self.log_time.clock_jumped(now) {
            self.core.clock_jumped(now.mono);
        }
        if now.mono >= self.core.deadline() {
            self.step(now, Input::Tick, Cause::Other);
        }
        self.context.pending.expire(now.mono);
        self.proposals.expire_queued(now.mono, self.health.disk.stalls());
    }

    /// Passes all that has arrived to the core.
    fn take_arrivals(&mut self, now: Now, queues: &mut Queues) {
        queues.requests.drain(..).for_each(|request| self.request(now, request));
        queues.log.drain(..).for_each(|event| self.log_event(now, event));
        self.resume_appends(now);
        queues.network.drain(..).for_each(|event| self.receive(now, event));
        queues.snapshots.drain(..).for_each(|event| self.snapshot_event(now, event));
        self.pass_answers(now, queues);
        self.release_import_waiters(now);

        // Commands and reads follow the events and these checks, so that they meet the present role, room and log time.
        self.check_health(now);
        self.start_log_time(now);
        self.raise_version_if_sole_member(now);
        self.decode_proposals(now, &mut queues.proposals);
        self.propose(now, &mut queues.proposals);
        self.read(now, &mut queues.reads);
        self.request_confirmation(now);

        let index = self.context.applied_index();
        self.step(now, Input::Applied { index }, Cause::Other);
        for (index, digest) in self.context.digests.take() {
            self.step(now, Input::Digest { index, digest }, Cause::Other);
        }

        // This is last, so that all arrivals share the messages that it causes.
        self.step(now, Input::Settle, Cause::Other);
    }

    /// Gives the applier, the snapshotter and the log what the arrivals have made due.
    fn start_work(&mut self, now: Now) {
        // The applier has to know a skip before it reaches that entry.
        self.dispatch_skips();
        self.dispatch(now);
        self.drive_snapshots(now);
        self.drive_repair(now);
        self.drive_membership(now);
        self.discover_members(now);
        self.request_due_command(now);
        // The log follows the steps that write to it, so that their writes share a sync.
        self.log.note_commit(self.core.commit());
        self.log.tick(now.mono);
        self.log.pump_awaited(|| self.core.held_by_others());
        // The checks of speed come last, so that they time the writes and entries of this turn too.
        self.check_disk_stall(now);
        self.measure_speed(now);
    }

    fn report(&mut self, now: Now) {
        // The status is published before any caller hears of it.
        self.publish(now);
        self.publish_readiness();
        self.transfer.complete(&self.core, &self.context);
        self.membership.complete_change(&self.core);
        let Health { incidents, progress, .. } = &mut self.health;
        incidents.report(&self.core, progress, now);
    }

    /// Includes callers' deadlines: they are to be answered in time, and the next heartbeat may be seconds away.
    fn next_deadline(&self, now: Micros) -> Micros {
        self.core
            .deadline()
            .min(self.reads.deadline())
            .min(self.snapshots.deadline())
            .min(self.context.pending.next_deadline())
            .min(self.proposals.queued_deadline)
            .max(now)
    }

    /// Lets a simulation inspect the core.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn core(&self) -> &RaftCore {
        &self.core
    }

    /// Lets a test make the core behave as another release.
    #[cfg(test)]
    pub(crate) fn core_mut(&mut self) -> &mut RaftCore {
        &mut self.core
    }

    /// Lets a simulation inspect the log.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn log(&self) -> &LogStorage<M> {
        &self.log
    }

    /// Lets a simulation inspect the counters of snapshots.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn snapshot_counters(&self) -> super::status::SnapshotCounters {
        self.snapshots.counters()
    }

    /// Returns the current [`Load`] of this driver.
    #[cfg(any(test, feature = "sim"))]
    pub(crate) fn load(&self) -> Load {
        Load {
            uncommitted: self.proposals.uncommitted_bytes,
            backlog: self.applying.backlog.iter().map(|(_, bytes)| bytes).sum(),
            most_backlog: APPLY_BACKLOG,
        }
    }

    /// Whether the driver was asked to stop.
    pub(crate) fn stopping(&self) -> bool {
        self.stopping
    }

    /// Answers everything that waits and closes the log.
    pub(crate) fn close(mut self) -> Result<(), crate::wal::LogFailure> {
        // The state machine may yet panic in its backlog, or may have done so since the last turn.
        let is_busy = self.context.applied_index() < self.applying.dispatched;
        if !self.context.machine.on_disk && (is_busy || self.context.view.is_rebuilding()) {
            self.request_rebuild();
        }

        self.reads.refuse(&ReadError::Stopped);
        self.transfer.fail(TransferError::Stopped);
        self.membership.fail_change(ChangeError::Stopped);
        for proposal in self.proposals.queued.take_all() {
            proposal.answer(Err(ProposeError::ShuttingDown));
        }
        self.context.pending.abandon_after(self.applying.dispatched);
        self.context.publish_stop();
        self.context.events.close();

        drop(self.network);
        // The gauges of the peers end before the log is closed, since a successor in this process may start then.
        drop(self.metrics);

        // A state that was not confirmed must not look complete at the next start. An empty log never does.
        if self.context.confirmed.load(Ordering::Relaxed) || self.readiness.is_still_empty {
            self.log.close()
        } else {
            self.log.close_unmarked()
        }
    }

    fn step(&mut self, now: Now, input: Input, mut cause: Cause<'_>) {
        let lacks_reserve = !self.log.has_reserve();
        if lacks_reserve != self.core.lacks_reserve() {
            self.feed(now, Input::NoRoom(lacks_reserve));
        }
        self.feed(now, input);
        self.execute_all(now, &mut cause);
    }

    /// Passes an input to the core while the outputs of an earlier one are being executed.
    fn feed(&mut self, now: Now, input: Input) {
        self.core.step(now.mono, input, &mut self.scratch);
        self.protocol_log.note_step(&self.core);
        self.outputs.extend(self.scratch.drain(..));
    }

    fn execute_all(&mut self, now: Now, cause: &mut Cause<'_>) {
        while let Some(output) = self.outputs.pop_front() {
            self.execute(now, output, cause);
        }
    }

    fn execute(&mut self, now: Now, output: Output, cause: &mut Cause<'_>) {
        match output {
            Output::Persist(persist) => self.persist(now, persist, cause),
            Output::Send { to, message, after } => match after {
                Some(write) => self.deferred.push((write, to, message)),
                None => self.send(to, &message, &[]),
            },
            Output::Replicate { to, append, last, max_bytes } => {
                self.replicate(now, to, append, last, max_bytes);
            }
            Output::SendFirstEntry { to, message } => match self.log.read(1, 1, 1) {
                Ok(first) => self.send(to, &message, &first.runs),
                Err(error) => self.fail(now, error.to_string()),
            },
            Output::Commit { index } => {
                self.context.set_commit(index);
                self.proposals.committed(&self.context, &mut self.health.slow_commits, now, index);
            }
            Output::ReadReady { id, index } => {
                self.health.progress.note_commit(index);
                self.readiness.read_ready(id, index);
                self.reads.ready(id, index);
            }
            Output::Event(event) => self.event(now, event),
            Output::OfferSnapshot { to, mark } => self.offer_snapshot(now, to, mark),
            Output::SendChunks { to, id, offset } => {
                self.with_snapshots(now, |snapshots, _| snapshots.send_chunks(now.mono, to, id, offset));
            }
            Output::CheckSnapshot { mark } => {
                self.with_snapshots(now, |snapshots, _| snapshots.check(mark));
            }
            Output::TakeOffer { from, offer } => {
                self.with_snapshots(now, |snapshots, facts| snapshots.take_offer(facts, from, offer));
            }
            Output::TakeChunk { from, chunk } => {
                if let Cause::Chunk(bytes) = cause {
                    self.with_snapshots(now, |snapshots, _| snapshots.take_chunk(from, chunk, bytes));
                }
            }
            Output::Restore { mark } => {
                self.with_snapshots(now, |snapshots, facts| snapshots.restore(facts, mark));
            }
            Output::Install { id, last } => self.install(now, id, last),
            Output::Repair { id, floor } => self.repair(now, id, floor),
        }
    }
}
