//! When a leader gives up the lead of its own accord, and to which voter.
//!
//! There are six reasons, and the first that has a successor decides. The evidence comes from `stalled_leader`,
//! `quarantine`, `import`, `priority` and the driver, and `transfer` carries the decision out. A leader without a
//! successor goes on leading, except that one whose disk stalls then leaves the choice to an election.

use std::collections::BTreeMap;

use super::interface::{Fitness, Slowness};
use super::peer::Peer;
use super::priority::{MAX_DOUBLINGS, PROVEN_TIMEOUTS, SETTLE_TIMEOUTS};
use super::{Output, RaftCore, ReplicaState};
use crate::types::{Backoff, Micros, NodeId, ReplicaId};

/// The time between the first two handovers of a slow node, which then doubles. If leading makes every node slow,
/// leadership goes round once and then stays.
pub(crate) const SLOW_COOLDOWN: Micros = 600_000_000;
/// A handover for slowness that comes a day after the cooldown has a new cause, so the doubling begins again.
const SLOW_MEMORY: Micros = 86_400_000_000;
/// The transfers that a slow leader tries before it waits for its cooldown, since each holds up commands.
const SLOW_ATTEMPTS: u32 = 3;
/// How long a voter's answer to a query counts. The driver repeats an unanswered query sooner than this.
const REPORT_LIFETIME: Micros = 3_000_000;

/// Why a leader hands over, in the order of precedence.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum HandoverReason {
    #[error("its disk stalls")]
    DiskStalls,
    #[error("its state machine has stopped")]
    Stopped,
    #[error("its store is importing a snapshot")]
    Importing,
    #[error("its log has no room")]
    NoRoom,
    #[error("it is slow")]
    Slow,
    #[error("another voter has a higher priority")]
    Priority,
}

/// The series of handovers for one reason, and the wait until the next.
#[derive(Clone, Debug, Default)]
struct Cooldown {
    until: Micros,
    /// Zero for the first handover of a series, and at most [`MAX_DOUBLINGS`].
    doublings: u32,
}

impl Cooldown {
    /// Counts a handover. It begins a new series if the last cooldown ended more than `memory` ago.
    fn count(&mut self, now: Micros, memory: Micros) {
        let continues = self.until > 0 && now < self.until + memory;
        self.doublings = if continues { MAX_DOUBLINGS.min(self.doublings + 1) } else { 0 };
    }

    /// The present wait of a series whose first is `first`.
    fn wait(&self, first: Micros) -> Micros {
        Backoff::doubling(first, MAX_DOUBLINGS).micros(self.doublings)
    }
}

/// The state of a replica's decisions to hand over.
#[derive(Clone, Debug, Default)]
pub(super) struct Handover {
    pub(super) slowness: Slowness,
    after_slowness: Cooldown,
    after_stall: Cooldown,
    term: InTerm,
}

/// The part that a new leader forgets.
#[derive(Clone, Debug, Default)]
struct InTerm {
    /// When the leader steps down. It is set from the one attempt of a stall until the disk answers.
    stall_deadline: Option<Micros>,
    /// The transfers for slowness since the cooldown began.
    slow_attempts: u32,
    /// When each voter that was tried may be tried again. The others get their turn meanwhile.
    retry_at: BTreeMap<NodeId, Micros>,
    /// Until when each voter counts as having room.
    room_until: BTreeMap<NodeId, Micros>,
    /// What each voter has said, and until when that counts.
    fitness: BTreeMap<NodeId, (Fitness, Micros)>,
}

impl Handover {
    pub(super) fn begin_term(&mut self) {
        self.term = InTerm::default();
    }

    pub(super) fn stall_deadline(&self) -> Option<Micros> {
        self.term.stall_deadline
    }

    fn fitness_of(&self, now: Micros, node: NodeId) -> Option<Fitness> {
        let (fitness, until) = self.term.fitness.get(&node)?;
        (now < *until).then_some(*fitness)
    }

    fn is_due_for_slowness(&self, now: Micros) -> bool {
        let retries = (1..SLOW_ATTEMPTS).contains(&self.term.slow_attempts);
        let may = now >= self.after_slowness.until || retries;
        self.slowness == Slowness::DelaysCommands && may
    }

    /// The cooldown runs from the attempt, since a target may take over after the transfer has timed out.
    fn count_slow_attempt(&mut self, now: Micros) {
        if now >= self.after_slowness.until {
            self.after_slowness.count(now, SLOW_MEMORY);
            self.term.slow_attempts = 0;
        }
        self.term.slow_attempts += 1;
        self.after_slowness.until = now + self.after_slowness.wait(SLOW_COOLDOWN);
    }
}

impl RaftCore {
    /// Gives up the lead if there is a reason.
    pub(super) fn decide_handover(&mut self, now: Micros, out: &mut Vec<Output>) {
        self.leave_stalled_disk(now, out);
        if !self.is_leader() {
            return;
        }
        let preferred = self.settled_preferred_voter(now);
        if self.is_transferring() {
            return;
        }
        let choice = self.successor_in_trouble(now);
        if let Some((reason, to)) = choice.or(preferred.map(|to| (HandoverReason::Priority, to))) {
            self.hand_over(now, reason, to, out);
        }
    }

    /// The first trouble of this leader that another voter does not have, and that voter.
    fn successor_in_trouble(&self, now: Micros) -> Option<(HandoverReason, ReplicaId)> {
        if self.quarantined.is_some()
            && let Some(to) = self.successor(now, |_, _| true)
        {
            return Some((HandoverReason::Stopped, to));
        }

        if let Some(export) = self.importing()
            && let Some(to) = self.successor(now, |_, peer| peer.applied_index() >= export)
        {
            return Some((HandoverReason::Importing, to));
        }

        let has_room = |node, peer: &Peer| {
            let is_current = peer.match_index >= self.commit && self.keeps_up_applying(node);
            is_current && self.handover.term.room_until.get(&node) > Some(&now)
        };
        if self.out_of_room
            && let Some(to) = self.successor(now, has_room)
        {
            return Some((HandoverReason::NoRoom, to));
        }

        if self.settings.hand_over_when_slow
            && self.handover.is_due_for_slowness(now)
            && self.settled_configuration().is_some()
            && let Some(to) = self.faster_voter(now)
        {
            return Some((HandoverReason::Slow, to));
        }
        None
    }

    /// The best voter that `suits`, whose state machine works, and that was not tried a moment ago.
    fn successor(&self, now: Micros, suits: impl Fn(NodeId, &Peer) -> bool) -> Option<ReplicaId> {
        let best = self.best_voter(now, |node, peer| {
            let was_tried = self.handover.term.retry_at.get(&node) > Some(&now);
            peer.state == Some(ReplicaState::Member) && !was_tried && suits(node, peer)
        });
        best.map(|(who, _)| who)
    }

    /// A voter that keeps up and is not known to be slow. One that declines is the last choice, since it may be
    /// unable to hand over again.
    fn faster_voter(&self, now: Micros) -> Option<ReplicaId> {
        [false, true].into_iter().find_map(|declines| {
            self.successor(now, |node, peer| {
                let fitness = self.handover.fitness_of(now, node).unwrap_or_default();
                let keeps_up = self.can_win_in_time(now, peer) && self.keeps_up_applying(node);
                keeps_up && !fitness.is_slow && fitness.declines == declines
            })
        })
    }

    fn hand_over(&mut self, now: Micros, reason: HandoverReason, to: ReplicaId, out: &mut Vec<Output>) {
        if reason == HandoverReason::Slow {
            self.handover.count_slow_attempt(now);
        }
        self.begin_transfer(now, Some(to.node), out);
        self.transfer.reason = Some(reason);
        // Each of the transfer's two steps may take this time, and commands get as much again.
        let step = self.transfer_deadline() - now;
        self.handover.term.retry_at.insert(to.node, now + 3 * step);
    }

    pub(super) fn on_disk_stalls(&mut self, now: Micros, stalls: bool, out: &mut Vec<Output>) {
        self.disk_stalls = stalls;
        self.stall_reported_at = now;
        if !stalls {
            self.handover.term.stall_deadline = None;
        }
        self.leave_stalled_disk(now, out);
    }

    /// Tries one transfer for a stall, which may be one that is under way. If that fails, the leader steps down.
    pub(super) fn leave_stalled_disk(&mut self, now: Micros, out: &mut Vec<Output>) {
        if !self.disk_stalls || !self.is_leader() {
            return;
        }

        if self.handover.term.stall_deadline.is_none() {
            if !self.quorum_has_better_disks(now) {
                return;
            }
            let needs_election = self.has_returned_early(now);
            self.count_stall(now);
            if !self.is_transferring()
                && !needs_election
                && let Some(to) = self.successor(now, |_, peer| self.has_better_disk(now, peer))
            {
                self.hand_over(now, HandoverReason::DiskStalls, to, out);
            }
        }

        if self.handover.term.stall_deadline <= Some(now) {
            self.time_out_transfer(out);
        }
        if !self.is_transferring() {
            let why = "its disk has not answered for an election timeout";
            self.step_down(now, why, out);
        }
    }

    /// The other voters take a transfer for the good end of a term, and forget their backoff for this voter's
    /// priority. So it keeps that backoff itself: with the wait of the next leader, the time doubles at each stall.
    fn count_stall(&mut self, now: Micros) {
        let timeout = self.settings.election_timeout_max;
        self.handover.term.stall_deadline = Some(now + timeout);
        let wait = SETTLE_TIMEOUTS * timeout;
        let cooldown = &mut self.handover.after_stall;
        cooldown.count(now, wait + PROVEN_TIMEOUTS * timeout);
        cooldown.until = now + cooldown.wait(wait) - wait;
    }

    /// Whether its priority has brought this voter back during that backoff. Leaders before 0.1.9 do that, and only an
    /// election makes them wait longer.
    fn has_returned_early(&self, now: Micros) -> bool {
        let cooldown = &self.handover.after_stall;
        let wait = SETTLE_TIMEOUTS * self.settings.election_timeout_max;
        let voters = self.configuration().map_or(&[][..], |all| &all.incoming);
        let own = voters.iter().find(|voter| voter.replica == self.me);
        let outranks = own.is_some_and(|own| voters.iter().any(|voter| voter.priority < own.priority));
        outranks && cooldown.doublings > 0 && now < cooldown.until + wait
    }

    /// Whether its priority may bring this voter the lead. Only a leader that avoids slow nodes waits for its answer.
    pub(super) fn priority_counts(&self, now: Micros, node: NodeId) -> bool {
        let avoids_slow = self.settings.hand_over_when_slow;
        match self.handover.fitness_of(now, node) {
            Some(fitness) => !(fitness.declines || avoids_slow && fitness.is_slow),
            None => !avoids_slow,
        }
    }

    /// What this replica says about itself.
    pub(crate) fn fitness(&self, now: Micros) -> Fitness {
        let own = &self.handover;
        let cools_down = now < own.after_slowness.until.max(own.after_stall.until);
        Fitness {
            declines: cools_down || self.importing().is_some() || self.may_leave_for_slowness(),
            is_slow: own.slowness >= Slowness::Slow,
        }
    }

    fn may_leave_for_slowness(&self) -> bool {
        self.settings.hand_over_when_slow && self.handover.slowness >= Slowness::Suspected
    }

    /// Whether a decision of this leader may soon depend on that voter's [`Fitness`].
    pub(crate) fn wants_fitness_of(&self, node: NodeId) -> bool {
        self.may_leave_for_slowness() || self.preferred_voters().any(|(_, who)| who.node == node)
    }

    pub(super) fn note_fitness(&mut self, now: Micros, node: NodeId, fitness: Fitness) {
        let report = (fitness, now + REPORT_LIFETIME);
        self.handover.term.fitness.insert(node, report);
    }

    pub(super) fn note_room(&mut self, now: Micros, node: NodeId, has_room: bool) {
        let until = if has_room { now + REPORT_LIFETIME } else { 0 };
        self.handover.term.room_until.insert(node, until);
    }

    pub(crate) fn hands_over_when_slow(&self) -> bool {
        self.settings.hand_over_when_slow
    }
}
