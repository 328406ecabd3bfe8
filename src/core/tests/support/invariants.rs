//! Raft's invariants, for the seeded runs, the exhaustive search and the scripts alike.
//!
//! The invariants have the same names as in the simulator, which `src/sim/invariants/mod.rs` lists.

use super::disk::{Disk, Image};
use super::driver::Checked;
use crate::core::RaftCore;
use crate::types::{HardState, LogIndex, NodeId, ReplicaId, Term};

/// A property of a replica's durable log. The observer says whether a quorum has it.
pub(crate) type Property<'a> = &'a dyn Fn(&Image) -> bool;

pub(crate) fn require(holds: bool, otherwise: impl FnOnce() -> String) -> Checked {
    if holds { Ok(()) } else { Err(otherwise()) }
}

/// What a cluster has decided, which outlives crashes.
#[derive(Clone, Debug, Default)]
pub(crate) struct History {
    /// The leader of each term, sorted by term.
    pub(crate) leaders: Vec<(Term, ReplicaId)>,
    /// By index: the entry's hash and the term in which it was first committed.
    pub(crate) committed: Vec<(u64, Term)>,
}

impl History {
    /// `election_safety`, `single_vote` and `leader_completeness`, at every election.
    pub(crate) fn elected(
        &mut self,
        core: &RaftCore,
        disk: &Disk,
        quorum_has: impl Fn(Property<'_>) -> bool,
    ) -> Checked {
        let (me, node, term) = (core.me(), core.me().node, core.term());
        match self.leaders.binary_search_by_key(&term, |leader| leader.0) {
            Ok(at) => require(self.leaders[at].1 == me, || {
                format!("election_safety: {node} is the second leader of term {term}")
            })?,
            Err(at) => self.leaders.insert(at, (term, me)),
        }

        let voted = |image: &Image| image.hard.term == term && image.hard.voted_for == me;
        require(voted(&disk.durable), || {
            format!("single_vote: {node} leads term {term} and its own vote is not durable")
        })?;
        // A disk that has reached a later term no longer shows its vote.
        let may_have_voted = |image: &Image| image.hard.term > term || voted(image);
        require(quorum_has(&may_have_voted), || {
            format!("single_vote: {node} leads term {term} without a durable quorum of votes")
        })?;

        for (&(hash, commit_term), index) in self.committed.iter().zip(1..) {
            require(disk.live.hash_at(index) == Some(hash) || commit_term > term, || {
                format!("leader_completeness: {node} leads term {term} without committed entry {index}")
            })?;
        }
        Ok(())
    }

    /// `index_order` and `committed_immutable` for every node, and `commit_rule` for a leader, at every commit.
    pub(crate) fn commits(
        &mut self,
        core: &RaftCore,
        log: &Image,
        to: LogIndex,
        quorum_has: impl Fn(Property<'_>) -> bool,
    ) -> Checked {
        let (node, term) = (core.me().node, core.term());
        require(to <= log.last(), || format!("index_order: {node} commits {to} beyond its log"))?;

        if core.is_leader() {
            require(log.item(to).is_some_and(|item| item.term == term), || {
                format!("commit_rule: {node} commits {to}, of an old term, by counting")
            })?;
            let holds_it = |image: &Image| image.hash_at(to) == log.hash_at(to);
            require(quorum_has(&holds_it), || {
                format!("commit_rule: {node} commits {to} and no quorum holds it durably")
            })?;
        }

        for (item, index) in log.items.iter().zip(1..=to) {
            match self.committed.get(index as usize - 1) {
                Some(&(hash, _)) => {
                    require(hash == item.hash, || format!("committed_immutable: {node} commits another entry {index}"))?
                }
                None => self.committed.push((item.hash, term)),
            }
        }
        Ok(())
    }
}

/// `monotonic_state` and `single_vote`, whenever something has become durable.
pub(crate) fn became_durable(node: NodeId, before: HardState, after: HardState) -> Checked {
    let term = before.term;
    require(after.term >= term, || format!("monotonic_state: {node} forgot term {term}"))?;
    let has_voted = after.term == term && before.voted_for.node != 0;
    require(!has_voted || after.voted_for == before.voted_for, || {
        format!("single_vote: {node} changes its vote in term {term}")
    })
}

/// A node as it was after its last step.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct LastStep {
    term: Term,
    commit: LogIndex,
    /// The last term in which it led, with the length and hash of its log then.
    led: Option<(Term, LogIndex, Option<u64>)>,
}

impl LastStep {
    pub(crate) fn of(core: &RaftCore, log: &Image) -> Self {
        let (term, commit) = (core.term(), core.commit());
        let led = (core.is_leader()).then(|| (term, log.last(), log.hash_at(log.last())));
        Self { term, commit, led }
    }

    /// A restart may lose the commit index, and a term that was not durable.
    pub(crate) fn restart(&mut self) {
        (self.term, self.commit) = (0, 0);
    }

    /// `monotonic_state`, `index_order` and `leader_append_only`, after every step.
    pub(crate) fn advance(&mut self, core: &RaftCore, disk: &Disk) -> Checked {
        let (node, log) = (core.me().node, &disk.live);
        let now = Self::of(core, log);
        require(now.commit >= self.commit, || format!("monotonic_state: {node} uncommitted"))?;
        require(now.term >= self.term, || format!("monotonic_state: {node} went back to term {}", now.term))?;
        require(core.last().index == log.last(), || format!("{node}: core and log differ"))?;
        require(now.commit <= log.last(), || format!("index_order: {node} has committed beyond its log"))?;

        let durable = disk.durable.hash_at(core.durable());
        require(durable.is_some() && durable == log.hash_at(core.durable()), || {
            format!("{node} wrongly believes entry {} durable", core.durable())
        })?;
        if let Some((term, last, hash)) = self.led
            && core.is_leader()
            && (term == now.term || term == self.term)
        {
            require(log.hash_at(last) == hash, || format!("leader_append_only: leader {node} changed its log"))?;
        }

        *self = Self { led: now.led.or(self.led), ..now };
        Ok(())
    }
}
