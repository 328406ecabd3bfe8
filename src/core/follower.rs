//! The follower: appends and heartbeats from a leader (section 5.3).

use super::message::{AppendAck, AppendEntries, AppendStatus, Class, Heartbeat, HeartbeatReply, Message};
use super::{AppendSource, EntrySummary, Output, RaftCore, RaftRole};
use crate::types::{Incarnation, LogId, LogIndex, Micros, NodeId, ReplicaId, Term};

impl RaftCore {
    /// Accepts `from` as the leader of `term`, unless that is an old term.
    pub(super) fn accept_leader(&mut self, now: Micros, from: NodeId, term: Term, out: &mut Vec<Output>) -> bool {
        if term < self.hard.term {
            return false;
        }
        if term > self.hard.term {
            self.enter_term(now, term, out);
        }
        if self.role == RaftRole::Leader {
            // Two leaders in one term: some replica broke a promise (invariant `election_safety`).
            let text = format!("node {from} leads term {term}, and so does this node");
            self.fail(text, out);
            return false;
        }

        self.stretch.end_election();
        self.step_down(now, "another leader", out);
        // `verified` stays: a term has one leader, and an idle leader would not send entries again.
        self.leader = Some(from);
        let sticky = now + self.settings.election_timeout_min;
        // Not shorter than what was promised before a restart.
        self.sticky_until = self.sticky_until.max(sticky);
        self.restart_election_timer(now);
        true
    }

    pub(super) fn on_append(
        &mut self,
        now: Micros,
        from: ReplicaId,
        append: AppendEntries,
        entries: EntrySummary,
        out: &mut Vec<Output>,
    ) {
        // A blank node accepts appends: only a leader whose configuration has this incarnation sends them.
        if !self.accept_leader(now, from.node, append.term, out) {
            if !self.failed {
                self.send_ack(from, &append, AppendStatus::StaleTerm, out);
            }
            return;
        }
        self.note_leader_message(from.node, Class::Data);

        if self.snapshots.is_installing() {
            return self.send_ack(from, &append, AppendStatus::Busy, out);
        }
        if !self.log_matches(append.prev) {
            self.check_missing(append.prev.index, out);
            return self.send_ack(from, &append, AppendStatus::Conflict, out);
        }

        self.note_matching_append();
        let end = append.prev.index + u64::from(append.count);
        if let Some(new) = self.first_new_entry(&entries) {
            if !entries.fits {
                return self.send_ack(from, &append, AppendStatus::Busy, out);
            }
            if !self.append_entries(new, entries, out) {
                return;
            }
        } else if self.disk_stalls && end > self.durable {
            // The leader asks again. An acknowledgement would wait for the disk, which it would take for a broken link.
            return self.send_ack(from, &append, AppendStatus::Busy, out);
        }

        // Entries beyond `verified` may be left over from another leader, so the commit stops there.
        self.verified = self.verified.max(end);
        self.advance_commit(append.commit.min(self.verified), out);
        self.send_ack(from, &append, AppendStatus::Matched, out);
    }

    /// Fails because the leader contradicts what is committed here. The usual cure, an empty directory, loses data.
    pub(super) fn fail_for_other_history(&mut self, evidence: &str, out: &mut Vec<Output>) {
        let reason = format!(
            "{evidence}, as happens if the nodes start from copies that were made at different times. Keep this \
             node's data directory, which may hold the only copy of acknowledged commands. To save those, stop all \
             nodes and make a new cluster from it with `recover`, which loses what only the others have. To give them \
             up, move the directory aside, start with `join = true`, and run `members replace {}`",
            self.me().node
        );
        self.fail(reason, out);
    }

    /// The consistency check. Entries below the snapshot are committed, so they match.
    fn log_matches(&self, prev: LogId) -> bool {
        prev.index < self.log.snapshot().index || self.log.term_at(prev.index) == Some(prev.term)
    }

    /// The first entry that the log lacks or holds with another term. The snapshot covers earlier ones.
    fn first_new_entry(&self, entries: &EntrySummary) -> Option<LogIndex> {
        let end = entries.first + u64::from(entries.count);
        let first = entries.first.max(self.log.snapshot().index);
        (first..end).find(|&index| self.log.term_at(index) != entries.term_at(index))
    }

    /// Appends the entries from `new` on, after dropping a conflicting suffix (only a real
    /// conflict truncates, and never committed entries). Returns false if it cannot.
    fn append_entries(&mut self, new: LogIndex, entries: EntrySummary, out: &mut Vec<Output>) -> bool {
        let conflict = new <= self.log.last().index;
        if conflict && new <= self.commit {
            self.fail_for_other_history(&format!("the leader's entry {new} differs from the committed one here"), out);
            return false;
        }

        let genesis = if self.genesis.is_none() {
            // A blank log can only begin with entry 1, which names the founder.
            let Some(founder) = entries.founder() else {
                return false;
            };
            self.genesis = founder;
            Some(founder)
        } else {
            None
        };

        let truncate_from = conflict.then_some(new);
        if conflict {
            self.truncate(new, out);
        }
        entries.runs_from(new).for_each(|(term, count)| self.log.append(term, count));
        self.persist(out, |write| {
            write.genesis = genesis;
            write.truncate_from = truncate_from;
            write.append = AppendSource::Message { from: new };
        });

        // A configuration is in force from its append, not from its commit.
        for (index, configuration) in entries.configurations {
            if index >= new {
                self.adopt_configuration(index, configuration, out);
            }
        }
        true
    }

    fn send_ack(&mut self, to: ReplicaId, append: &AppendEntries, status: AppendStatus, out: &mut Vec<Output>) {
        let prev = append.prev;
        let mut match_index = 0;
        let mut conflict = LogId::default();
        match status {
            AppendStatus::Matched => match_index = prev.index + u64::from(append.count),
            AppendStatus::Conflict => conflict = self.log.agreement_below(prev.index, prev.term),
            AppendStatus::StaleTerm | AppendStatus::Busy => {}
        }

        let ack = AppendAck {
            term: self.hard.term,
            incarnation: self.me.incarnation,
            epoch: append.epoch,
            seq: append.seq,
            match_index,
            conflict,
            sent_at: append.sent_at,
            status,
            state: self.state(),
        };
        let after = self.write_covering(match_index);
        self.send(to.node, Message::AppendAck(ack), after, out);
    }

    pub(super) fn on_heartbeat(&mut self, now: Micros, from: ReplicaId, heartbeat: Heartbeat, out: &mut Vec<Output>) {
        if !self.is_blank() && self.accept_leader(now, from.node, heartbeat.term, out) {
            self.note_acknowledged(heartbeat.commit, out);
            self.ask_for_terms(out);
            self.note_leader_message(from.node, Class::Control);
            // A heartbeat may overtake appends: commit verified entries only.
            if !self.snapshots.is_installing() {
                self.advance_commit(heartbeat.commit.min(self.verified), out);
            }
        }
        if self.leader == Some(from.node) && heartbeat.term == self.hard.term {
            self.on_agreed_digest(heartbeat.digest_index, heartbeat.digest, out);
        }

        if self.failed {
            return;
        }
        if self.is_blank() {
            self.note_added(now);
        }

        // The leader of an old term gets a reply too, from which it learns the newer term.
        let (digest_index, digest) = self.digests.own();
        let reply = HeartbeatReply {
            term: self.hard.term,
            incarnation: self.me.incarnation,
            epoch: heartbeat.epoch,
            seq: heartbeat.seq,
            sent_at: heartbeat.sent_at,
            read_id: heartbeat.read_id,
            applied: self.applied_for_leader(),
            digest_index,
            digest,
            election_timeout_min_ms: (self.settings.election_timeout_min / 1000) as u32,
            state: self.state(),
        };
        self.reply(from.node, Message::HeartbeatReply(reply), out);
    }
}

impl EntrySummary {
    /// The founder of the cluster, if these are the first entries of its log: the first member with the
    /// lowest node id.
    fn founder(&self) -> Option<Incarnation> {
        let (_, first) = self.configurations.iter().find(|(index, _)| *index == 1)?;
        first.incoming.iter().map(|member| member.replica).min().map(|founder| founder.incarnation)
    }

    fn term_at(&self, index: LogIndex) -> Option<Term> {
        let after = self.terms.partition_point(|run| run.index <= index);
        after.checked_sub(1).map(|run| self.terms[run].term)
    }

    /// Term and length of each run, from `from` on.
    fn runs_from(&self, from: LogIndex) -> impl Iterator<Item = (Term, u64)> {
        let end = self.first + u64::from(self.count);
        let starts = self.terms.iter().map(move |run| run.index.max(from));
        let ends = self.terms.iter().skip(1).map(|run| run.index).chain([end]);
        let runs = self.terms.iter().zip(starts.zip(ends));
        runs.filter(|(_, (start, end))| start < end).map(|(run, (start, end))| (run.term, end - start))
    }
}
