//! Changes of the members, one at a time and by joint consensus (section 6; thesis, chapter 4).

use std::sync::Arc;

use super::change::Change;
use super::configuration::{Configuration, Promotion};
use super::interface::ChangeError;
use super::{AppendSource, Event, Output, RaftCore, RaftRole};
use crate::types::{LogIndex, Micros, ReplicaId};

impl RaftCore {
    /// Appends the next configuration, if the current one is at index `expected`.
    pub(super) fn change(
        &mut self,
        now: Micros,
        expected: Option<LogIndex>,
        changes: &[Change],
        out: &mut Vec<Output>,
    ) {
        let next = self.next_configuration(now, expected, changes);
        match next.and_then(|next| self.check_quorum_of(now, &next).map(|()| next)) {
            Ok(next) => self.append_configuration(next, out),
            Err(why) => out.push(Output::Event(Event::ChangeRefused { why })),
        }
    }

    /// The configuration that a change would append, or why it is refused.
    pub(crate) fn next_configuration(
        &self,
        now: Micros,
        expected: Option<LogIndex>,
        changes: &[Change],
    ) -> Result<Configuration, ChangeError> {
        let (index, current) = match self.configurations.last() {
            Some(last) if self.role == RaftRole::Leader => last,
            _ => return Err(ChangeError::NotLeader),
        };
        if expected.is_some_and(|expected| expected != *index) {
            return Err(ChangeError::Changed { now: *index });
        }
        if self.lacks_reserve {
            return Err(ChangeError::NoRoom);
        }
        if !self.may_change() {
            return Err(ChangeError::Busy);
        }
        if let Some(why) = changes.iter().find_map(|change| self.skip_refusal(now, change)) {
            return Err(ChangeError::Invalid(why));
        }

        let next = current.after(changes).map_err(ChangeError::Invalid)?;
        Ok(current.towards(next))
    }

    /// One change at a time, and none before an entry of the term is committed: otherwise two
    /// leaders could change the same configuration in different ways.
    pub(crate) fn may_change(&self) -> bool {
        self.settled_configuration().is_some() && self.has_committed_in_term() && !self.is_transferring()
    }

    pub(super) fn append_configuration(&mut self, next: Configuration, out: &mut Vec<Output>) {
        let index = self.log.last().index + 1;
        let configuration = Arc::new(next);
        self.log.append(self.hard.term, 1);
        let source = AppendSource::Configuration { index, configuration: Arc::clone(&configuration) };
        self.persist(out, |write| write.append = source);
        self.adopt_configuration(index, configuration, out);
    }

    /// Continues a committed change, whichever leader began it: leaves the joint configuration, promotes
    /// learners that have caught up, raises the feature level.
    pub(super) fn settle_membership(&mut self, now: Micros, out: &mut Vec<Output>) {
        let Some((index, current)) = self.configurations.last() else {
            return;
        };
        if *index > self.commit || !self.has_committed_in_term() {
            return;
        }

        let current = Arc::clone(current);
        if current.outgoing.is_empty() && !current.is_voter(self.me) {
            self.leave_cluster(now, out);
        } else if self.lacks_reserve {
            // Finished later, by this leader or the next.
        } else if !current.outgoing.is_empty() {
            self.append_configuration(current.left_joint(), out);
        } else if let Some(promotion) = self.caught_up(now, &current)
            && self.may_change()
        {
            let next = current.towards(current.promoted(&promotion));
            if self.check_quorum_of(now, &next).is_ok() {
                self.append_configuration(next, out);
            }
        } else if let Some(next) = self.raised(now, &current)
            && self.may_change()
        {
            self.append_configuration(next, out);
        }
    }

    /// A removed leader steps down once its removal is committed. It transfers leadership
    /// first, which saves an election timeout.
    fn leave_cluster(&mut self, now: Micros, out: &mut Vec<Output>) {
        if !self.is_transferring() {
            self.begin_transfer(now, None, out);
        }
        if !self.target_lags() {
            self.step_down(now, "it is no longer a voter", out);
        }
    }

    /// Whether this node is a voter, or was one before a change that is not known to be committed. If only its log has
    /// that change, the others may need its vote and cannot get it (thesis, section 4.2.2).
    pub(super) fn is_electable(&self) -> bool {
        self.is_voter()
            || matches!(&self.configurations[..], [.., (_, before), (index, _)]
                if *index > self.commit && before.is_voter(self.me))
    }

    /// The newest committed configuration, with its index.
    pub(crate) fn committed_configuration(&self) -> Option<&(LogIndex, Arc<Configuration>)> {
        let mut newest_first = self.configurations.iter().rev();
        newest_first.find(|(index, _)| *index <= self.commit)
    }

    /// Index of the configuration in force, if no change is in progress.
    pub(crate) fn settled_configuration(&self) -> Option<LogIndex> {
        let (index, current) = self.configurations.last()?;
        let settled = *index <= self.commit && current.outgoing.is_empty();
        settled.then_some(*index)
    }

    /// A learner that can be promoted: it received the entries of the last round within an election
    /// timeout (thesis, section 4.2.1), which is stretched if the voters are slow too.
    ///
    /// The learner's distance does not count against it. Only its least round trip is allowed for, since a longer one
    /// may be the queue of a link that cannot keep up.
    fn caught_up(&mut self, now: Micros, current: &Configuration) -> Option<Promotion> {
        let last = self.log.last().index;
        let timeout = self.settings.election_timeout_min + self.allowance_for_commit(now);
        let done = |promotion: &&Promotion| {
            let peer = self.peers.get_mut(&promotion.learner.node);
            let Some(peer) = peer.filter(|peer| peer.answered == Some(promotion.learner) && !peer.repairing) else {
                return false;
            };
            if peer.match_index < peer.catch_up_goal || peer.match_index == 0 {
                return false;
            }

            let round_trip = peer.latency.least_round_trip.unwrap_or(0);
            let quick = peer.catch_up_goal > 0 && now - peer.catch_up_began <= timeout + round_trip;
            peer.catch_up_goal = last;
            peer.catch_up_began = now;
            quick
        };
        current.promotions.iter().find(done).copied()
    }

    /// Starts tracking the members that were not among those `before`.
    pub(super) fn track_new_members(&mut self, before: &[ReplicaId]) {
        let next = self.log.last().index + 1;
        for member in self.others().iter().filter(|who| !before.contains(who)) {
            self.peers.entry(member.node).or_default().start_term(next, 0);
        }
    }

    /// Whether a replica was removed from the cluster: it gets no vote. An uncommitted removal
    /// does not count: it may be undone, and may need the votes of the removed replicas.
    pub(super) fn was_removed(&self, who: ReplicaId) -> bool {
        self.committed_configuration()
            .is_some_and(|(_, configuration)| configuration.tombstones.contains(&who) && !configuration.is_voter(who))
    }
}
