//! Detects replicas whose state differs, by the digests of their states at some indexes.
//!
//! Each heartbeat reply carries the sender's newest digest, and the leader compares digests at equal
//! indexes, its own included. The digest of a quorum is correct and goes out with the next heartbeats; a
//! replica with another digest at that index fails, even if it is the leader. So a minority can never stop
//! a majority. If no quorum has the same digest, no replica stops, and the operator is informed.
//!
//! The serde adapter tags a digest with its program's newest version. Such a digest stops a replica only from the entry
//! on at which the cluster reached that version. Before it, the program may already use a new digest function.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use super::{Configuration, Event, Output, RaftCore};
use crate::types::{LogIndex, Micros, NodeId, ReplicaId};

/// Digests kept. Replicas that are further apart are not compared.
const KEPT: usize = 64;

/// Whether two digests show different states. Those that differ in the bits of `tag` come from different programs, and
/// prove nothing.
pub(crate) fn digests_conflict(one: u128, other: u128, tag: u128) -> bool {
    one != other && (one ^ other) & tag == 0
}

/// Index and digest, oldest first.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
struct DigestHistory(VecDeque<(LogIndex, u128)>);

impl DigestHistory {
    fn add(&mut self, index: LogIndex, digest: u128) {
        if index > self.newest().0 {
            self.0.push_back((index, digest));
            let surplus = self.0.len().saturating_sub(KEPT);
            self.0.drain(..surplus);
        }
    }

    fn at(&self, index: LogIndex) -> Option<u128> {
        let mut newest_first = self.0.iter().rev();
        newest_first.find(|mark| mark.0 == index).map(|mark| mark.1)
    }

    /// Zeroes if there is none.
    fn newest(&self) -> (LogIndex, u128) {
        self.0.back().copied().unwrap_or_default()
    }
}

/// Different digests at one index without a quorum for any of them.
#[derive(Clone, Copy, Debug)]
struct Disagreement {
    index: LogIndex,
    since: Micros,
    reported: bool,
}

/// All digests that a replica knows.
#[derive(Debug, Default)]
#[cfg_attr(test, derive(Clone))]
pub(super) struct Digests {
    own: DigestHistory,
    /// Digests of a quorum.
    agreed: DigestHistory,
    /// Digests of the other members, as leader.
    others: BTreeMap<LogIndex, BTreeMap<ReplicaId, u128>>,
    disagreement: Option<Disagreement>,
}

impl Digests {
    /// The newest digest of the own state, for heartbeat replies.
    pub(super) fn own(&self) -> (LogIndex, u128) {
        self.own.newest()
    }

    /// The newest digest of a quorum, for heartbeats.
    pub(super) fn agreed(&self) -> (LogIndex, u128) {
        self.agreed.newest()
    }

    /// The state was replaced by a snapshot's.
    pub(super) fn forget_own(&mut self) {
        self.own = DigestHistory::default();
    }

    /// Digests that others had in an earlier term are void.
    pub(super) fn begin_term(&mut self) {
        self.others.clear();
        self.disagreement = None;
    }

    /// Records a member's digest. Returns whether it is new.
    fn record(&mut self, from: ReplicaId, index: LogIndex, digest: u128) -> bool {
        let news = self.others.entry(index).or_default().insert(from, digest) != Some(digest);
        while self.others.len() > KEPT {
            self.others.pop_first();
        }
        news
    }
}

impl RaftCore {
    /// The highest index at which a quorum is known to have the same digest, or 0.
    pub(crate) fn agreed_digest_index(&self) -> LogIndex {
        self.digests.agreed().0
    }

    /// The own state has this digest at `index`.
    pub(super) fn note_digest(&mut self, now: Micros, index: LogIndex, digest: u128, out: &mut Vec<Output>) {
        self.digests.own.add(index, digest);
        if self.is_leader() {
            self.compare_digests(now, index);
        }
        self.check_own_digest(index, out);
    }

    /// The leader reports the digest of a quorum.
    pub(super) fn on_agreed_digest(&mut self, index: LogIndex, digest: u128, out: &mut Vec<Output>) {
        self.digests.agreed.add(index, digest);
        self.check_own_digest(index, out);
    }

    /// A member reports its digest to this leader.
    pub(super) fn on_member_digest(
        &mut self,
        now: Micros,
        from: ReplicaId,
        index: LogIndex,
        digest: u128,
        out: &mut Vec<Output>,
    ) {
        if index > 0 && self.digests.record(from, index, digest) {
            self.compare_digests(now, index);
            self.check_own_digest(index, out);
        }
    }

    fn digest_of(&self, who: ReplicaId, index: LogIndex) -> Option<u128> {
        if who == self.me { self.digests.own.at(index) } else { self.digests.others.get(&index)?.get(&who).copied() }
    }

    /// The known digests of all members at `index`.
    fn digests_at(&self, index: LogIndex) -> Vec<(NodeId, u128)> {
        let members = self.configuration().into_iter().flat_map(|configuration| configuration.members());
        let known = members.filter_map(|member| {
            let digest = self.digest_of(member.replica, index)?;
            Some((member.replica.node, digest))
        });
        known.collect()
    }

    fn compare_digests(&mut self, now: Micros, index: LogIndex) {
        let Some(configuration) = self.configuration() else {
            return;
        };

        // A digest is right only if a quorum has it. Until then, a difference does not show which replica is wrong.
        let known = self.digests_at(index);
        let right = known
            .iter()
            .map(|(_, digest)| *digest)
            .find(|digest| configuration.is_quorum(|who| self.digest_of(who, index) == Some(*digest)));
        let tag = self.settings.digest_tag;
        let conflicts = |digest| known.iter().any(|&(_, other)| digests_conflict(digest, other, tag));
        let differ = known.iter().any(|&(_, digest)| conflicts(digest) && self.is_binding(index, digest));

        match right {
            Some(digest) => {
                self.digests.agreed.add(index, digest);
                let later = |open: &Disagreement| open.index > index;
                self.digests.disagreement = self.digests.disagreement.filter(later);
            }
            None if differ && self.digests.disagreement.is_none() => {
                self.digests.disagreement = Some(Disagreement { index, since: now, reported: false });
            }
            None => {}
        }
    }

    /// The state machine's version at `index`, unless the log has dropped the configuration.
    fn version_at(&self, index: LogIndex) -> Option<u16> {
        let in_force = self.configurations().iter().rfind(|(at, _)| *at <= index);
        in_force.map(|(_, configuration)| configuration.versions().machine)
    }

    /// Whether the cluster had reached, at `index`, the version of the program that made this digest.
    pub(crate) fn is_binding(&self, index: LogIndex, digest: u128) -> bool {
        let tag = self.settings.digest_tag;
        // The tag is the version minus 1.
        digest & tag == 0 || (digest & tag) >> tag.trailing_zeros() < self.version_at(index).unwrap_or(1).into()
    }

    /// Whether the newest digest that can be compared with one of `other` differs in a way that stops no replica.
    fn differs_in_upgrade(&self, other: impl Fn(LogIndex) -> Option<u128>) -> bool {
        let mut own = self.digests.own.0.iter().rev();
        let newest = own.find_map(|&(index, own)| Some((index, own, other(index)?)));
        newest.is_some_and(|(index, own, other)| {
            (own ^ other) & !self.settings.digest_tag != 0
                && !(self.is_binding(index, own) && self.is_binding(index, other))
                && self.version_at(index) == self.version_at(self.commit())
        })
    }

    /// The members whose digests differ from this leader's during an upgrade. A follower that differs from the quorum
    /// gets an empty list.
    pub(crate) fn digests_differ_in_upgrade(&self) -> Option<Vec<NodeId>> {
        if !self.is_leader() {
            return self.differs_in_upgrade(|index| self.digests.agreed.at(index)).then(Vec::new);
        }
        let members = self.configuration()?.members().map(|member| member.replica);
        let differing = members.filter(|who| self.differs_in_upgrade(|index| self.digest_of(*who, index)));
        let nodes: Vec<_> = differing.map(|who| who.node).collect();
        (!nodes.is_empty()).then_some(nodes)
    }

    /// Fails if the own digest differs from the quorum's.
    fn check_own_digest(&mut self, index: LogIndex, out: &mut Vec<Output>) {
        let own = self.digests.own.at(index).filter(|own| self.is_binding(index, *own));
        let agreed = self.digests.agreed.at(index);
        let (Some(own), Some(agreed)) = (own, agreed) else {
            return;
        };
        if !digests_conflict(own, agreed, self.settings.digest_tag) || self.failed {
            return;
        }
        out.push(Output::Event(Event::Diverged { index, own, agreed }));
        let text = format!(
            "state digest differs from the quorum's at index {index}: if this node runs another program \
             than the others, restart it with theirs. Only if it still differs then, its stored state is wrong: \
             move its data directory away, start the node with an empty one, and `replace` it"
        );
        self.fail(text, out);
    }

    /// Whether all other members have been removed, so that no state can differ from this one.
    pub(crate) fn is_only_member(&self) -> bool {
        let only_me = |configuration: &Arc<Configuration>| configuration.members().all(|who| who.replica == self.me);
        self.settled_configuration().is_some() && self.configuration().is_some_and(only_me)
    }

    /// Reports a disagreement that has lasted for an election timeout: by then all members have answered.
    pub(super) fn report_disagreement(&mut self, now: Micros, out: &mut Vec<Output>) {
        if self.is_only_member() {
            // It would hide the next one, with a member that is added later.
            self.digests.disagreement = None;
        }

        let timeout = self.settings.election_timeout_max;
        let due = |open: &&mut Disagreement| !open.reported && now >= open.since + timeout;
        let Some(open) = self.digests.disagreement.as_mut().filter(due) else {
            return;
        };
        open.reported = true;
        let index = open.index;
        let digests = self.digests_at(index);
        out.push(Output::Event(Event::StatesDiffer { index, digests }));
    }
}
