//! Runs the checks of `health`, and carries out what they decide.

use bytes::Bytes;

use super::{Cause, DUE_INTERVAL, Driver, Now, STATUS_INTERVAL};
use crate::core::Input;
use crate::network::{LinkQuality, RaftNetwork};
use crate::node::apply::applier::ApplyJob;
use crate::node::health::PauseChange;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::types::{AdviceKind, EntryKind, LogIndex, Micros};
use crate::wal::Medium;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Notes the start of a turn, before anything in it measures a time.
    pub(super) fn note_wakeup(&mut self, now: Now) {
        let heartbeat = self.core.heartbeat_interval();
        let Some(paused) = self.health.speed.note_wakeup(now.mono, heartbeat) else {
            return;
        };
        self.health.incidents.note_pause(&self.core, now.mono, paused);
        if self.log.oldest_unsynced().is_some() {
            self.health.disk.excuse(paused);
        }
        if self.log.syncing() {
            self.health.slow_syncs.excuse(paused);
        }
    }

    /// Looks a few times a second, so that a busy turn pays only for a comparison.
    pub(super) fn check_health(&mut self, now: Now) {
        let elapsed = now.mono.saturating_sub(self.checked_at);
        if elapsed < STATUS_INTERVAL {
            if self.core.is_out_of_room() {
                // Commands are refused until the transfer begins, so an answer must not wait for the next look.
                self.ask_successors(now);
            }
            return;
        }
        self.checked_at = now.mono;
        // Time in which the process was paused says nothing about its disk or its peers.
        let elapsed = elapsed.min(STATUS_INTERVAL + self.core.stall_limit());

        self.check_claims(now);
        self.membership.warn_of_single(&self.core);
        self.advise_if_too_old();
        self.compare_states(now);

        let is_out_of_room = self.health.room.check(&facts!(self, now), elapsed);
        self.feed(now, Input::OutOfRoom(is_out_of_room));
        self.end_commands_per_sync(now);
        self.ask_successors(now);
        if let Some((leader, query)) = self.health.room.ask_leader(&facts!(self, now)) {
            self.query(leader, query);
        }

        self.check_progress(now, elapsed);
        self.context.refresh_advice();
        self.check_pause(now, elapsed);
        self.health.slow_syncs.check(&self.core, now.mono);
        let is_idle = self.proposals.uncommitted.is_empty();
        self.health.slow_commits.check(&self.core, is_idle, self.context.options.large_commands, now.mono);
        self.log_stretch(now);
    }

    fn compare_states(&mut self, now: Now) {
        // A node that is alone makes no digests in its pauses, so no agreement would end this advice.
        let has_ended = |at: &mut LogIndex| *at <= self.core.agreed_digest_index() || self.core.is_only_member();
        if self.health.states_differ_at.take_if(has_ended).is_some() {
            self.context.advise(AdviceKind::StatesDiffer, None);
        }

        let facts = facts!(self, now);
        if self.health.idle_digest.check(&facts) {
            (self.apply)(ApplyJob::Digest);
        }
        let work = self.health.fingerprints.check(&facts, self.snapshots.is_taking());
        if work.takes_own {
            (self.apply)(ApplyJob::Fingerprint);
        }
        for (node, query) in work.queries {
            self.query(node, query);
        }
        if let Some(why) = work.stop {
            self.stop_for_difference(now, why);
        }
    }

    fn ask_successors(&mut self, now: Now) {
        self.context.published().fitness = self.core.fitness(now.mono);
        let me = self.context.me.node;
        for voter in self.health.successors.update(&self.core) {
            if let Some(has_room) = self.health.successors.take_room(voter) {
                self.feed(now, Input::RoomOf(voter, has_room));
                self.step(now, Input::Tick, Cause::Other);
            }
            if let Some(fitness) = self.health.successors.take_fitness(me, voter) {
                self.feed(now, Input::FitnessOf(voter, fitness));
            }
            for query in self.health.successors.due(&self.core, now.mono, voter) {
                self.query(voter, query);
            }
        }
    }

    fn check_progress(&mut self, now: Now, elapsed: Micros) {
        let contact = self.health.progress.follow_leader(&self.core, now.mono, elapsed);
        if contact.is_leaderless {
            // No successor has come to commit the last proposals of this node.
            self.context.pending.abandon_after(self.core.commit());
        }
        if !self.core.is_leader() {
            self.context.advise(AdviceKind::TimersFail, None);
        }

        if contact.was_away {
            self.readiness.start_over(&mut self.context.published().standing);
        }
        if contact.asks_for_commit {
            let id = self.reads.next_attempt();
            self.step(now, Input::Read { id }, Cause::Other);
        }

        if let Some((leader, query)) = self.health.progress.measure_lag(&facts!(self, now), elapsed) {
            self.query(leader, query);
        }
        let chunks = self.snapshots.counters().chunks_sent;
        let recipients = self.snapshots.export_recipients();
        self.health.progress.report(&facts!(self, now), elapsed, chunks, &recipients);
    }

    fn check_pause(&mut self, now: Now, elapsed: Micros) {
        let is_paused = self.log_time.is_paused();
        match self.health.pause.check(&facts!(self, now), elapsed, is_paused) {
            Some(PauseChange::Begin) => {
                self.log_time.pause(now);
                tracing::warn!(
                    node = self.context.me.node,
                    "this leader can commit nothing: until it can, no lease or session expires"
                );
            }
            Some(PauseChange::End) => {
                self.end_pause(now);
                if !self.log_time.is_paused() {
                    tracing::info!(node = self.context.me.node, "this leader commits again");
                }
            }
            None => {}
        }
    }

    /// Ends a new leader's start once it has applied its first entry. Until then it may be replaying its log, and take
    /// no renewals.
    pub(super) fn start_log_time(&mut self, now: Now) {
        let leads = self.log_time.is_starting() && self.core.is_leader() && self.failure.is_none();
        if !leads || self.core.term_at(self.context.applied_index()) != Some(self.core.term()) {
            return;
        }

        // A pause for another cause ends too, since the commands that have waited must not carry its time. If that
        // cause lasts, `check_pause` begins it again.
        self.log_time.end_start(now);
        if self.log_time.is_paused() {
            self.end_pause(now);
            // `due` should see the deadlines after the no-op has extended them.
            self.applying.next_due = now.mono + DUE_INTERVAL;
        }
    }

    fn end_pause(&mut self, now: Now) {
        let reply = Reply::Callback(Box::new(drop));
        let no_op = PendingProposal::new(EntryKind::Noop, Bytes::new(), reply, Micros::MAX);
        // The budget for uncommitted entries does not apply: under overload the pause would never end.
        if no_op.frame_len() > self.log.ready_bytes() || self.core.is_transferring() {
            return;
        }
        self.log_time.resume();
        self.append(now, &mut vec![no_op]);
    }

    /// The core measures in real time, so it takes a pause of this process for a slow disk or peer.
    fn log_stretch(&mut self, now: Now) {
        let Some((by, why)) = self.core.take_stretch() else {
            return;
        };

        // A stretch is twice the measured time, so such a pause was at least half of that.
        let since = now.mono.saturating_sub(by + STATUS_INTERVAL);
        let links = &self.context.links;
        let (why, peer) = if self.health.speed.was_paused(since, by / 4) {
            ("this process was paused or lacked processor time".to_owned(), None)
        } else {
            (why.to_string(), why.peer(links.slowest()))
        };

        let link = peer.and_then(|peer| links.of(peer));
        tracing::info!(
            node = self.context.me.node,
            by_ms = by / 1000,
            peer,
            rtt_ms = link.map(LinkQuality::rtt_ms),
            lost_percent = link.map(|link| link.lost_percent),
            "election timeouts are stretched: {why}"
        );
    }

    /// Tells the core when the disk stalls, and when it answers again.
    pub(super) fn check_disk_stall(&mut self, now: Now) {
        let check = self.health.disk.check(&facts!(self, now));
        if let Some(stalls) = check.change {
            self.step(now, Input::DiskStalls(stalls), Cause::Other);
        }
        if check.has_logged_stall && self.core.is_leader() && !self.core.is_transferring() {
            tracing::warn!(
                node = self.context.me.node,
                "this node remains the leader although its disk has stalled: no other voter could take over"
            );
        }
    }

    /// Times a leader's entries, and tells the core how slow this node is.
    pub(super) fn measure_speed(&mut self, now: Now) {
        if self.health.speed.time_entries(&facts!(self, now)) {
            self.core.poll_voters(now.mono, &mut self.scratch);
            self.outputs.extend(self.scratch.drain(..));
            self.execute_all(now, &mut Cause::Other);
        }
        if let Some(slowness) = self.health.speed.sample(&facts!(self, now)) {
            self.feed(now, Input::Slowness(slowness));
        }
    }

    /// Lets a test see which part of a sync's time counts against the disk.
    #[cfg(test)]
    pub(in crate::node) fn without_pauses(&self, took: std::time::Duration) -> std::time::Duration {
        self.health.disk.without_pauses(took)
    }
}
