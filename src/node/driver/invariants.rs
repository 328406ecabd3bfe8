//! What has to be true after every turn: the status, the events, the log and the driver's own memory agree with the
//! core. The simulator and the tests in virtual time check it.

use std::collections::BTreeSet;

use std::pin::pin;
use std::task::{Context, Poll, Waker};

use super::consistency::first_false;
use super::{Driver, STATUS_INTERVAL};
use crate::network::RaftNetwork;
use crate::node::events::{EventsError, NodeEvent, NodeEvents};
use crate::node::snapshots::SnapshotObserver;
use crate::node::status::SnapshotCounters;
use crate::types::{AdviceKind, LogId, LogIndex, Micros, Term};
use crate::wal::Medium;

/// Follows one driver from turn to turn.
pub(crate) struct DriverObserver {
    events: NodeEvents,
    heard: Heard,
    /// The log's last entry and the counters after the previous turn.
    before: (LogId, SnapshotCounters),
    /// When the whole status was last up to date.
    current_at: Micros,
    repairing: bool,
    snapshots: SnapshotObserver,
}

/// What a listener knows from the events alone.
#[derive(Debug, Default)]
struct Heard {
    leads: Option<Term>,
    leading: Option<Term>,
    configured: LogIndex,
    disk_stalls: bool,
    failed: bool,
    advice: BTreeSet<AdviceKind>,
    taken: u64,
    installed: u64,
    /// The lowest index that was dropped in this turn.
    truncated: Option<LogIndex>,
}

impl Heard {
    /// Returns whether the event may follow the earlier ones.
    fn add(&mut self, event: &NodeEvent) -> bool {
        match *event {
            NodeEvent::BecameLeader { term } => return self.leads.replace(term).is_none(),
            NodeEvent::SteppedDown { term, .. } => return self.leads.take() == Some(term),
            NodeEvent::Leading { term } => {
                return self.leading.replace(term) < Some(term) && self.leads == Some(term);
            }
            NodeEvent::DiskStalls => return !std::mem::replace(&mut self.disk_stalls, true),
            NodeEvent::DiskAnswers => return std::mem::take(&mut self.disk_stalls),
            NodeEvent::Configured { index, .. } => self.configured = index,
            NodeEvent::Truncated { from } => {
                self.truncated = Some(self.truncated.map_or(from, |other| other.min(from)));
            }
            NodeEvent::SnapshotTaken { .. } => self.taken += 1,
            NodeEvent::SnapshotInstalled { .. } => self.installed += 1,
            NodeEvent::StateMachineStopped { .. } => {
                return !std::mem::replace(&mut self.failed, true);
            }
            NodeEvent::AdviceChanged { kind, text: Some(_) } => _ = self.advice.insert(kind),
            NodeEvent::AdviceChanged { kind, text: None } => return self.advice.remove(&kind),
            NodeEvent::Failed(_) => self.failed = true,
            _ => {}
        }
        true
    }
}

impl DriverObserver {
    /// Starts the checks. Call it before the driver's first turn.
    pub(crate) fn new<M: Medium, N: RaftNetwork>(driver: &Driver<M, N>) -> Self {
        Self {
            events: driver.context.events.listen(),
            heard: Heard {
                configured: driver.core.configured_at(),
                advice: driver.context.published().advice.keys().copied().collect(),
                ..Heard::default()
            },
            before: (driver.core.last(), SnapshotCounters::default()),
            current_at: 0,
            repairing: driver.core.is_repairing(),
            snapshots: SnapshotObserver::default(),
        }
    }

    /// Checks the turn at `now`, which returned `deadline`, before anything else has run.
    pub(crate) fn check<M: Medium, N: RaftNetwork>(
        &mut self,
        driver: &Driver<M, N>,
        now: Micros,
        deadline: Micros,
    ) -> Result<(), String> {
        if driver.core.failed() && !driver.outputs.is_empty() {
            // The replica failed at the end of this turn, and reports that in the next.
            return Ok(());
        }
        self.listen()?;

        let stale = driver.stale_status();
        if stale.is_none() {
            self.current_at = now;
        }

        let stale = stale.filter(|_| now >= self.current_at + STATUS_INTERVAL);
        let wrong = driver.wrong_status().or(stale);
        let mut wrong = wrong.or_else(|| self.wrong_events(driver));
        if !driver.core.failed() {
            let core = &driver.core;
            let applied = driver.context.applied_index();
            let wrong_snapshots = first_false(self.snapshots.check(&driver.snapshots, core, applied, now));
            wrong = wrong.or(wrong_snapshots).or_else(|| driver.wrong_memory(now, deadline));
        }

        self.repairing = driver.core.is_repairing();
        self.before = (driver.core.last(), driver.snapshots.counters());
        wrong.map_or(Ok(()), |what| Err(format!("is wrong about {what}")))
    }

    fn listen(&mut self) -> Result<(), String> {
        self.heard.truncated = None;
        while let Some(event) = self.next_event() {
            let event = event.map_err(|why| format!("has too many events in a turn: {why}"))?;
            if !self.heard.add(&event) {
                return Err(format!("reports {event:?} out of order"));
            }
        }
        Ok(())
    }

    fn next_event(&mut self) -> Option<Result<NodeEvent, EventsError>> {
        // A simulation may run inside a task, whose budget must not hold events back.
        let next = pin!(tokio::task::coop::unconstrained(self.events.next()));
        match next.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(event) => Some(event),
            Poll::Pending => None,
        }
    }

    fn wrong_events<M: Medium, N: RaftNetwork>(&self, driver: &Driver<M, N>) -> Option<&'static str> {
        let heard = &self.heard;
        let core = &driver.core;
        let counters = driver.snapshots.counters();
        let (last, before) = self.before;
        let leads = core.is_leader().then(|| core.term());
        let leading = *driver.context.leading.borrow();
        let configured = core.is_blank() || heard.configured == core.configured_at();
        // A store reports an install once it has imported the snapshot.
        let imports = driver.context.machine.on_disk && driver.snapshots.in_flight() > 0;
        let installed = imports || heard.installed == counters.installed;

        let kept = last.index <= core.log_start().index
            || core.term_at(last.index) == Some(last.term)
            || counters.installed > before.installed;
        let truncated = heard.truncated.is_some_and(|from| from <= last.index);

        // The core's advice ends with a repair.
        let repaired = self.repairing && !core.is_repairing();
        let outlasts_repair = repaired && AdviceKind::OF_CORE.iter().any(|kind| heard.advice.contains(kind));
        let advised = driver.context.published().advice.keys().eq(&heard.advice) && !outlasts_repair;

        first_false([
            ("its advice", advised),
            ("events of elections", heard.leads == leads),
            ("leading", leading.is_none() || heard.leading == leading),
            ("events of configurations", configured),
            ("events of stalls", heard.disk_stalls == driver.health.disk.stalls()),
            ("events of failures", heard.failed == driver.failure.is_some()),
            ("events of own snapshots", heard.taken == counters.taken),
            ("events of installs", installed),
            ("events of truncations", kept || truncated),
        ])
    }
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Whether the driver has something to do once more entries are applied.
    #[cfg(test)]
    pub(crate) fn awaits_applier(&self) -> bool {
        let runs = self.failure.is_none() && !self.stopping && !self.core.failed();
        let begins = self.core.is_leader() && self.context.leading.borrow().is_none();
        runs && (begins || self.applying.dispatched < self.core.commit())
    }

    /// Whether a leader holds an export although all peers can continue from its log.
    pub(crate) fn has_unused_export(&self) -> bool {
        self.snapshots.has_unused_export(&self.core)
    }

    /// The part of the status that every turn publishes.
    fn wrong_status(&self) -> Option<&'static str> {
        let core = &self.core;
        let context = &self.context;
        let shown = context.published();
        let committed = core.committed_configuration().map(|(index, _)| *index);
        let serves = self.failure.is_none();
        let lease = core.lease().filter(|_| serves).unwrap_or(0);
        let holds = |at: Micros| context.lease_index(|| at).is_some();
        let applied_term = core.term_at(context.applied_index());
        let leading = applied_term.filter(|term| *term == core.term());
        let leading = leading.filter(|_| core.is_leader() && serves && !self.stopping);
        let members = shown.configuration.as_ref() == core.configuration();
        let configured = core.is_blank() || shown.configured == core.configured_at();

        first_false([
            ("its role", shown.role == core.role()),
            ("its term", shown.term == core.term()),
            ("its leader", shown.leader == core.leader()),
            ("its last entry", shown.last == core.last()),
            ("its durable index", shown.durable == core.durable()),
            ("its commit index", context.commit_index() == core.commit()),
            ("its configuration", members && configured),
            ("its committed configuration", shown.committed.as_ref().map(|(index, _)| *index) == committed),
            ("its failure", shown.failure == self.failure),
            ("its shutdown", shown.stopping == self.stopping),
            ("its lease", !holds(lease) && (lease == 0 || holds(lease - 1))),
            ("having caught up", *context.leading.borrow() == leading),
        ])
    }

    /// The part of the status that may lag by [`STATUS_INTERVAL`].
    fn stale_status(&self) -> Option<&'static str> {
        let core = &self.core;
        let shown = self.context.published();
        let members = core.configuration().into_iter().flat_map(|configuration| configuration.members());
        let peers = members.map(|member| member.replica.node).filter_map(|node| Some((node, core.peer(node)?)));
        let listed = self.membership.listed.iter().filter(|_| core.configuration().is_none());
        let connected = |node| core.peer(node).is_some_and(|peer| peer.connected);
        let listed = listed.map(|peer| (peer.node, &peer.address, connected(peer.node)));
        let awaited = shown.awaited.iter().map(|peer| (peer.node, &peer.address, peer.connected));
        let stopped_at = core.quarantined().filter(|_| !core.failed());

        first_false([
            ("its peers", peers.eq(shown.peers.iter().copied())),
            ("the nodes that it awaits", listed.eq(awaited)),
            ("its syncs", shown.syncs == self.log.counters().syncs),
            ("its log's start", shown.log_start == core.log_start()),
            ("its repair", shown.repairing == core.is_repairing()),
            ("where it stopped", shown.stopped_at == stopped_at),
            ("its snapshot", shown.snapshot == self.snapshots.newest()),
            ("its counters", shown.snapshots == self.snapshots.counters()),
            ("a full disk", shown.disk_full == self.log.refuses_entries()),
            ("a stalled disk", shown.disk_stalls == self.health.disk.stalls()),
        ])
    }

    fn wrong_memory(&self, now: Micros, deadline: Micros) -> Option<&'static str> {
        let core = &self.core;
        let awaited = self.transfer.begun || self.transfer.caller.is_some();
        let transfer = !core.is_leader() || !awaited || core.is_transferring();
        let queued = self.proposals.queued.iter().map(|proposal| proposal.deadline);
        let timers = [core.deadline(), self.reads.deadline(), self.snapshots.deadline()];
        let reads = self.reads.len() == 0 || self.reads.deadline() < Micros::MAX;
        let wakes = reads && queued.chain(timers).all(|due| deadline <= due.max(now));
        self.inconsistency().or(first_false([
            ("what is applied", core.applied() >= self.context.applied_index()),
            ("a change", self.membership.change.is_none() || core.is_leader()),
            ("a transfer", transfer),
            // A node with `start_above_term` breaks this until it campaigns, so debug builds cannot assert it.
            ("its term and vote", self.log.hard_state() == core.hard_state()),
            ("its next turn", wakes),
        ]))
    }
}
