//! Leadership transfer to a voter that holds the whole log (thesis, section 3.10).

use super::handover::HandoverReason;
use super::interface::TransferError;
use super::message::{Message, ReplicaState, TimeoutNow, TimeoutNowReply};
use super::peer::Peer;
use super::stretch::MAX_STRETCH;
use super::{Event, Output, RaftCore, RaftRole};
use crate::types::{LogIndex, Micros, NodeId, ReplicaId};

/// The transfers of a leader in one term.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Transfer {
    attempt: Option<Attempt>,
    /// Why the leader has begun that attempt. `None` without one, or if it was requested.
    pub(super) reason: Option<HandoverReason>,
    /// A target may campaign in this term although its voters hear a leader, so leases are void for the
    /// rest of the term.
    pub(super) attempted: bool,
    /// The voter of a higher priority that is to lead next, and since when it has been ready.
    pub(super) preferred: Option<(ReplicaId, Micros)>,
    /// The commit index at each of the last rounds of heartbeats, oldest first. A peer that keeps up reports the index
    /// of one round as applied in the next, and that report has arrived by the round after it.
    recent_commits: [LogIndex; 3],
}

impl Transfer {
    /// The state of a new leader.
    pub(super) fn new(commit: LogIndex) -> Self {
        Self { recent_commits: [commit; 3], ..Self::default() }
    }

    pub(super) fn note_heartbeats(&mut self, commit: LogIndex) {
        let [_, older, newer] = self.recent_commits;
        self.recent_commits = [older, newer, commit];
    }
}

#[derive(Clone, Copy, Debug)]
struct Attempt {
    target: ReplicaId,
    /// The target has this long to get the whole log, and as long again to store its vote.
    time: Micros,
    deadline: Micros,
    timeout_now_sent: bool,
}

impl RaftCore {
    /// Begins a transfer to `to`, or to the [best voter](Self::best_voter).
    pub(super) fn begin_transfer(&mut self, now: Micros, to: Option<NodeId>, out: &mut Vec<Output>) {
        let target = if self.role != RaftRole::Leader {
            Err(TransferError::NotLeader)
        } else if self.transfer.attempt.is_some() {
            Err(TransferError::UnderWay)
        } else {
            let is_wanted = |node, _: &Peer| to.is_none_or(|to| to == node);
            self.best_voter(now, is_wanted).ok_or(TransferError::NoTarget)
        };

        match target {
            Ok((target, peer)) => {
                let time = self.time_for_transfer(now, peer);
                self.transfer.attempt = Some(Attempt { target, time, deadline: now + time, timeout_now_sent: false });
                self.send_timeout_now(now, out);
            }
            Err(why) => out.push(Output::Event(Event::HandOverFailed { why })),
        }
    }

    /// How long each step of a transfer to this peer may take.
    pub(super) fn time_for_transfer(&self, now: Micros, target: &Peer) -> Micros {
        let stretch = self.allowance_for(target) + 2 * self.allowance_for_commit(now);
        self.settings.election_timeout_max + stretch.min(MAX_STRETCH)
    }

    /// Of the voters that answer and that suit, the one that could answer commands soonest.
    pub(super) fn best_voter(&self, now: Micros, suits: impl Fn(NodeId, &Peer) -> bool) -> Option<(ReplicaId, &Peer)> {
        let configuration = self.configuration()?;
        let voters = self.others.iter().filter(|who| configuration.is_voter(**who));
        let active = voters.filter_map(|who| Some((*who, self.active_peer(now, *who)?)));
        let suitable = active.filter(|(who, peer)| suits(who.node, peer));
        let [recent_commit, ..] = self.transfer.recent_commits;
        suitable.max_by_key(|(_, peer)| {
            let works = peer.state == Some(ReplicaState::Member);
            let can_win = self.can_win_in_time(now, peer);
            let applied = peer.applied_index();
            // Reports beyond the recent commit differ only by their age, so the longest log decides among those.
            let progress = applied.min(recent_commit);
            (works, can_win, progress, peer.match_index, applied)
        })
    }

    /// Whether a peer has applied what was committed a moment ago, or at least as much as this node.
    pub(super) fn keeps_up_applying(&self, node: NodeId) -> bool {
        let [recent_commit, ..] = self.transfer.recent_commits;
        let applied = self.peers.get(&node).map_or(0, Peer::applied_index);
        applied >= recent_commit.min(self.applied)
    }

    /// Whether leadership is being transferred. New commands should wait: they would delay it.
    pub(crate) fn is_transferring(&self) -> bool {
        self.transfer.attempt.is_some()
    }

    /// Why this leader is handing over, unless it was asked to.
    pub(crate) fn handover_reason(&self) -> Option<HandoverReason> {
        self.transfer.reason
    }

    /// Whether the log cannot take the commands of clients.
    pub(crate) fn is_out_of_room(&self) -> bool {
        self.out_of_room
    }

    /// Whether the target still lacks entries, so that it was not told to campaign.
    pub(super) fn target_lags(&self) -> bool {
        let attempt = self.transfer.attempt.as_ref();
        attempt.is_some_and(|attempt| !attempt.timeout_now_sent)
    }

    /// Tells the target to campaign once it holds the whole log. Repeated with every heartbeat, since the
    /// message may be lost.
    pub(super) fn send_timeout_now(&mut self, now: Micros, out: &mut Vec<Output>) {
        let last = self.log.last();
        let Some(attempt) = &mut self.transfer.attempt else {
            return;
        };

        let target = attempt.target;
        let holds_all = self.peers.get(&target.node).is_some_and(|peer| peer.match_index == last.index);
        // With a stalled disk, this node could not learn from its successor what became of uncommitted commands.
        let awaits_commit = self.handover.stall_deadline().is_some() && self.commit < last.index;
        if holds_all && !awaits_commit {
            if !std::mem::replace(&mut attempt.timeout_now_sent, true) {
                // Commands that were appended before its request arrives would turn the transfer into an election.
                attempt.deadline = now + attempt.time;
            }
            self.transfer.attempted = true;
            let request = TimeoutNow { term: self.hard.term, target: target.incarnation, last };
            self.send(target.node, Message::TimeoutNow(request), None, out);
        }
    }

    pub(super) fn transfer_deadline(&self) -> Micros {
        let attempt = self.transfer.attempt.as_ref();
        attempt.map_or(Micros::MAX, |attempt| attempt.deadline)
    }

    pub(super) fn tick_transfer(&mut self, now: Micros, out: &mut Vec<Output>) {
        if now >= self.transfer_deadline() {
            self.time_out_transfer(out);
        }
    }

    pub(super) fn time_out_transfer(&mut self, out: &mut Vec<Output>) {
        self.abort_transfer(TransferError::TimedOut, out);
    }

    fn abort_transfer(&mut self, why: TransferError, out: &mut Vec<Output>) {
        if let Some(attempt) = self.transfer.attempt.take() {
            self.transfer.reason = None;
            self.count_attempt(attempt.target);
            out.push(Output::Event(Event::HandOverFailed { why }));
        }
    }

    pub(super) fn on_timeout_now(&mut self, now: Micros, from: ReplicaId, request: TimeoutNow, out: &mut Vec<Output>) {
        // Of an earlier term, or a repetition after the campaign began.
        if request.term != self.hard.term || self.leader != Some(from.node) {
            return;
        }
        let accepted = request.target == self.me.incarnation
            && self.may_campaign()
            && self.quarantined.is_none()
            && self.log.last() == request.last;
        let accepted = accepted && !self.out_of_room;
        if accepted {
            self.campaign(now, true, out);
        }
        let reply = TimeoutNowReply { term: self.hard.term, incarnation: self.me.incarnation, accepted };
        self.reply(from.node, Message::TimeoutNowReply(reply), out);
    }

    pub(super) fn on_timeout_now_reply(
        &mut self,
        now: Micros,
        from: ReplicaId,
        reply: TimeoutNowReply,
        out: &mut Vec<Output>,
    ) {
        if reply.term > self.hard.term {
            return self.enter_term(now, reply.term, out);
        }
        let target = self.transfer.attempt.as_ref().map(|attempt| attempt.target);
        let current = reply.term == self.hard.term && target == Some(from);
        if current && !reply.accepted && reply.incarnation == from.incarnation {
            self.abort_transfer(TransferError::Refused, out);
            self.leave_stalled_disk(now, out);
        }
    }
}
