//! The leader: replication, commit, heartbeats, check-quorum (sections 5.3 and 5.4.2; thesis, section 6.2).

use super::message::{AppendAck, AppendEntries, AppendStatus, Heartbeat, HeartbeatReply, Message};
use super::peer::Peer;
use super::stretch::StretchCause;
use super::transfer::Transfer;
use super::window::Inflight;
use super::{AppendSource, Output, RaftCore, RaftRole};
use crate::types::{LogId, LogIndex, Micros, NodeId, ReplicaId};

impl RaftCore {
    pub(super) fn become_leader(&mut self, now: Micros, out: &mut Vec<Output>) {
        self.role = RaftRole::Leader;
        self.leader = Some(self.me.node);
        self.transfer = Transfer::new(self.commit);
        self.digests.begin_term();
        let index = self.log.last().index + 1;
        for member in self.others().iter() {
            self.peers.entry(member.node).or_default().start_term(index, now);
        }
        self.handover.begin_term();
        // The no-op commits the entries of older terms (sections 5.4.2 and 8).
        self.log.append(self.hard.term, 1);
        self.persist(out, |write| write.append = AppendSource::Noop { index });
        self.heartbeat(now, out);
    }

    pub(super) fn propose(&mut self, count: u32, out: &mut Vec<Output>) {
        if self.role != RaftRole::Leader || count == 0 {
            return;
        }
        let first = self.log.last().index + 1;
        self.log.append(self.hard.term, u64::from(count));
        self.persist(out, |write| write.append = AppendSource::Proposals { first, count });
    }

    pub(super) fn leader_deadline(&self) -> Micros {
        let timeout = self.settings.election_timeout_max;
        let ends = self.peers.values().filter_map(|peer| peer.answer_deadline(timeout));
        let first = self.heartbeat_due.min(self.transfer_deadline());
        let others = self.others();
        let paced = others.iter().filter_map(|member| {
            let peer = self.peers.get(&member.node)?;
            let (next_send_at, _) = peer.send_window(self.log.last().index, &self.settings)?;
            let reached = peer.answered == Some(*member) && peer.data.is_some();
            // Only peers that wait for a time need a tick; other waits end with an input.
            (reached && next_send_at > 0).then_some(next_send_at)
        });
        let first = first.min(self.notice_deadline());
        let stall = self.handover.stall_deadline();
        ends.chain(paced).chain(stall).fold(first, Micros::min)
    }

    pub(super) fn tick_leader(&mut self, now: Micros, out: &mut Vec<Output>) {
        // After a pause longer than an election timeout there may be another leader: step down before
        // answering anything that has queued up.
        if now > self.heartbeat_due + self.settings.election_timeout_max {
            return self.step_down(now, "the process was paused", out);
        }

        let timeout = self.settings.election_timeout_max;
        let next_turn = now + self.settings.heartbeat_interval;
        for peer in self.peers.values_mut() {
            let ended = peer.answer_deadline(timeout).is_some_and(|end| now >= end);
            match peer.snapshot_sent() {
                // Peers that wait for a snapshot go first: this one may never accept it.
                Some(_) if ended => peer.back_off(next_turn),
                None if ended => peer.time_out(),
                _ => {}
            }
        }

        if !self.quorum_is_active(now) {
            return self.step_down(now, self.why_no_quorum(now), out);
        }

        self.time_peers(now);
        self.step_down_if_stalled(now, out);
        self.tick_transfer(now, out);
        self.decide_handover(now, out);

        // One of the steps above may have ended this leadership.
        if self.role != RaftRole::Leader {
            return;
        }
        if now >= self.heartbeat_due {
            self.heartbeat(now, out);
        }
        self.send_commit_notices(now, out);
    }

    /// Check-quorum: whether a quorum has replied within an election timeout. Sends do not count.
    fn quorum_is_active(&self, now: Micros) -> bool {
        let horizon = now.saturating_sub(self.settings.election_timeout_max);
        self.is_quorum_with(|peer| peer.last_contact + self.allowance_for(peer) >= horizon)
    }

    /// The peers are not to blame for their silence if this leader has neither asked nor listened for most of it.
    fn why_no_quorum(&self, now: Micros) -> &'static str {
        if now > self.heartbeat_due + self.settings.election_timeout_max / 2 {
            "the process was paused"
        } else {
            "no quorum answers"
        }
    }

    /// What is added to timeouts for the round trip to a peer. Until it answers a heartbeat, the votes tell that time.
    pub(super) fn allowance_for(&self, peer: &Peer) -> Micros {
        let by_votes = || self.settings.allowance(self.stretch.answer_time);
        peer.latency.allowance.unwrap_or_else(by_votes)
    }

    /// What is added to timeouts for the time that the fastest quorum takes to store an entry.
    pub(super) fn allowance_for_commit(&self, now: Micros) -> Micros {
        let horizon = now.saturating_sub(self.settings.election_timeout_max);
        let speed = |peer: &Peer| {
            if peer.last_contact >= horizon { Micros::MAX - peer.latency.store_time } else { 0 }
        };
        match self.quorum_value(Micros::MAX, speed) {
            0 => 0,
            speed => self.settings.allowance(Micros::MAX - speed),
        }
    }

    /// The highest index that a follower which answers has applied.
    pub(crate) fn applied_by_followers(&self, now: Micros) -> Option<LogIndex> {
        let applied = |who: &ReplicaId| Some(self.active_peer(now, *who)?.applied?.0);
        self.others.iter().filter_map(applied).max()
    }

    /// The highest index that enough other voters for a quorum have reported as applied.
    pub(crate) fn applied_by_other_voters(&self) -> LogIndex {
        self.quorum_value(0, Peer::applied_index)
    }

    /// Sends an extra heartbeat to each voter that has not reported the commit index as applied.
    pub(crate) fn poll_voters(&mut self, now: Micros, out: &mut Vec<Output>) {
        for who in self.others().iter().copied() {
            let votes = self.configuration().is_some_and(|all| all.is_voter(who));
            let peer = self.active_peer(now, who);
            if votes && peer.is_some_and(|peer| peer.applied_index() < self.commit) {
                self.send_heartbeat(now, who.node, out);
            }
        }
    }

    pub(super) fn time_peers(&mut self, now: Micros) {
        let horizon = now.saturating_sub(self.settings.election_timeout_max);
        let last = self.log.last().index;
        for peer in self.peers.values_mut() {
            if peer.last_contact >= horizon {
                peer.latency.time_entries(now, peer.match_index, last)
            } else {
                peer.latency.skip_entry()
            }
        }
    }

    fn time_heartbeat(&mut self, now: Micros, node: NodeId, sent_at: Micros) {
        if let Some(peer) = self.peers.get_mut(&node)
            && let Some(took) = peer.latency.round_trip(now, sent_at)
        {
            let allowance = self.settings.allowance(took);
            // One slow answer is not worth a line in the log.
            if peer.latency.allowance.replace(allowance) > Some(0) {
                self.stretch.report(allowance, StretchCause::Follower(node, took));
            }
        }
    }

    pub(super) fn heartbeat(&mut self, now: Micros, out: &mut Vec<Output>) {
        self.heartbeat_due = now + self.settings.heartbeat_interval;
        self.reads.begin_round();
        for member in self.others().iter() {
            // Retry even if the transport never reports room again.
            if let Some(peer) = self.peers.get_mut(&member.node)
                && peer.answered == Some(*member)
            {
                peer.refused = false;
                self.send_heartbeat(now, member.node, out);
            }
        }
        self.send_timeout_now(now, out);
        self.transfer.note_heartbeats(self.commit);
        self.report_disagreement(now, out);
    }

    pub(super) fn send_heartbeat(&mut self, now: Micros, node: NodeId, out: &mut Vec<Output>) {
        let read_id = self.reads.round();
        let Some(peer) = self.peers.get_mut(&node) else {
            return;
        };
        let Some(epoch) = peer.control else { return };

        let (digest_index, digest) = self.digests.agreed();
        let heartbeat = Heartbeat {
            term: self.hard.term,
            epoch,
            seq: peer.control_seq,
            // The commit stops at the peer's match index, since its later entries may differ from the leader's.
            commit: self.commit.min(peer.match_index),
            sent_at: now,
            read_id,
            digest_index,
            digest,
        };

        peer.control_seq += 1;
        peer.note_commit_sent(heartbeat.commit);
        self.send(node, Message::Heartbeat(heartbeat), None, out);
    }

    pub(super) fn on_heartbeat_reply(
        &mut self,
        now: Micros,
        from: ReplicaId,
        reply: HeartbeatReply,
        out: &mut Vec<Output>,
    ) {
        if reply.term == self.hard.term && self.role == RaftRole::Leader {
            self.time_heartbeat(now, from.node, reply.sent_at);
        }

        let last = self.log.last().index;
        let round = self.reads.round();
        let promised = Micros::from(reply.election_timeout_min_ms) * 1000;
        // From when the heartbeat was sent: the promise began later.
        let lease_until = self.lease_until(reply.sent_at.min(now), promised);

        if let Some(peer) = self.replying_peer(now, from, reply.term, reply.incarnation, out)
            && peer.control == Some(reply.epoch)
        {
            peer.last_contact = now;
            if !peer.record_state(reply.state) {
                return;
            }
            peer.applied = Some((reply.applied, reply.state));
            peer.read_round = peer.read_round.max(reply.read_id.min(round));
            peer.lease_until = peer.lease_until.max(lease_until);
            peer.must_apply.get_or_insert(last);
            self.confirm_reads(out);
            self.on_member_digest(now, from, reply.digest_index, reply.digest, out);
            if self.importing().is_some() {
                // Commands that are appended until the next tick would wait for the whole import.
                self.decide_handover(now, out);
            }
        }
    }

    /// The sender of a reply, if the reply is of the current term and its sender is a member. A newer term
    /// ends this leadership.
    pub(super) fn replying_peer(
        &mut self,
        now: Micros,
        from: ReplicaId,
        term: u64,
        incarnation: crate::types::Incarnation,
        out: &mut Vec<Output>,
    ) -> Option<&mut Peer> {
        if term > self.hard.term {
            self.enter_term(now, term, out);
            return None;
        }

        let member = self.configuration()?.members().any(|member| member.replica == from);
        let counts =
            self.role == RaftRole::Leader && term == self.hard.term && member && incarnation == from.incarnation;
        let peer = self.peers.get_mut(&from.node).filter(|_| counts)?;
        (peer.answered == Some(from)).then_some(peer)
    }

    pub(super) fn on_append_ack(&mut self, now: Micros, from: ReplicaId, ack: AppendAck, out: &mut Vec<Output>) {
        let last = self.log.last().index;
        let hint = self.log.agreement_below(ack.conflict.index, ack.conflict.term);
        // A peer with a full disk refuses each attempt, so a large entry is offered less often.
        let refusing = (ack.status == AppendStatus::Busy).then(|| self.peers.get(&from.node));
        let weight = refusing.flatten().map_or(1, |peer| peer.window.weight_of_newest(&self.settings));
        let retry_at = now + weight * self.settings.heartbeat_interval;
        let start = self.log.snapshot();
        // `conflict` is the last entry at which the logs may match. Before our start, it needs a snapshot.
        let lacks_start = ack.conflict.index < start.index || ack.conflict.term < start.term;

        let Some(peer) = self.replying_peer(now, from, ack.term, ack.incarnation, out) else {
            return;
        };
        // Acknowledgements of another epoch, or beyond what was sent, do not count.
        if peer.data != Some(ack.epoch) {
            return;
        }
        peer.note_answer();
        peer.latency.catches_up |= ack.status == AppendStatus::Conflict && peer.sent_upto == 0;

        if ack.status == AppendStatus::Busy && peer.window.awaits(ack.seq) {
            peer.last_contact = now;
            peer.record_state(ack.state);
            return peer.wait_while_busy(retry_at);
        }

        // An append that has timed out may still be answered, and then the entries that the peer holds count.
        if !peer.window.answered(now, ack.seq) {
            if ack.status == AppendStatus::Matched && ack.match_index <= last {
                peer.matched_late(ack.seq, ack.match_index);
            }
            return;
        }

        peer.last_contact = now;
        peer.record_state(ack.state);
        match ack.status {
            AppendStatus::Matched if ack.match_index <= last => peer.matched(ack.match_index),
            AppendStatus::Conflict if lacks_start && peer.match_index < start.index => {
                peer.probe_at(ack.conflict.index.min(start.index - 1) + 1);
            }
            AppendStatus::Conflict if hint.index >= peer.match_index => {
                peer.probe_after_conflict(hint.index + 1);
            }
            // The peer has lost entries that it had acknowledged: retry later.
            _ => peer.back_off(retry_at),
        }
    }

    /// Commits what a quorum holds, then sends new entries to every peer.
    pub(super) fn settle(&mut self, now: Micros, out: &mut Vec<Output>) {
        if self.role != RaftRole::Leader {
            return;
        }
        self.commit_by_count(out);
        self.settle_reads(now, out);
        if self.target_lags() {
            self.send_timeout_now(now, out);
        }
        self.settle_membership(now, out);
        if self.role != RaftRole::Leader {
            return;
        }
        for member in self.others().iter() {
            self.replicate(now, *member, out);
        }
    }

    /// Only entries of the current term are committed by counting (figure 8), and this node
    /// counts as far as its log is durable.
    fn commit_by_count(&mut self, out: &mut Vec<Output>) {
        let reached = self.quorum_value(self.durable, |peer| peer.match_index);
        if self.log.term_at(reached) == Some(self.hard.term) {
            self.advance_commit(reached, out);
        }
    }

    /// Sends the next append to a peer. The driver reports how much was sent, and
    /// [`replicated`](Self::replicated) continues while the window has room.
    fn replicate(&mut self, now: Micros, member: ReplicaId, out: &mut Vec<Output>) {
        let last = self.log.last().index;
        let term = self.hard.term;
        let commit = self.commit;
        let start = self.replication_start();
        let Some(peer) = self.peers.get_mut(&member.node) else {
            return;
        };

        peer.note_lag(now, last);
        peer.note_commit(now, commit);

        let Some(epoch) = peer.data else { return };
        let Some((next_send_at, room)) = peer.send_window(last, &self.settings) else {
            return;
        };
        if peer.answered != Some(member) || now < next_send_at {
            return;
        }

        // Entries up to `start` can reach the peer only in a snapshot.
        let prev_index = peer.prev_index();
        let seq = peer.data_seq;
        let Some(prev_term) = self.log.term_at(prev_index).filter(|_| prev_index >= start) else {
            return self.offer_snapshot(now, member.node, out);
        };

        let append =
            AppendEntries { term, epoch, seq, prev: LogId::new(prev_term, prev_index), commit, sent_at: now, count: 0 };
        let max_bytes = room.min(self.settings.max_append_bytes);
        let last = if peer.empty_since.is_some() { prev_index } else { last };
        out.push(Output::Replicate { to: member.node, append, last, max_bytes });
    }

    pub(super) fn replicated(
        &mut self,
        now: Micros,
        to: NodeId,
        seq: u64,
        sent: Option<(LogIndex, usize)>,
        out: &mut Vec<Output>,
    ) {
        let retry_at = now + self.settings.election_timeout_min;
        let end = self.log.last().index;
        let Some(peer) = self.peers.get_mut(&to).filter(|peer| peer.data_seq == seq) else {
            return;
        };
        let Some((last, bytes)) = sent else {
            peer.refused = true;
            return;
        };

        peer.data_seq += 1;
        peer.note_commit_sent(self.commit.min(last));
        peer.sent(Inflight { seq, bytes, sent_at: now }, (last, end), retry_at + peer.latency.allowance.unwrap_or(0));
        if bytes > self.settings.max_inflight_bytes {
            peer.note_large_append(last);
        }

        // Of two incarnations with one node id, the one that answers.
        let answered = peer.answered;
        let others = self.others();
        if let Some(member) = others.iter().find(|member| answered == Some(**member)) {
            self.replicate(now, *member, out);
        }
    }
}
