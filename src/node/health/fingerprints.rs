//! Compares the fingerprints of serde states when writes pause.
//!
//! A fingerprint takes a pass over the whole state, so a large state gets one only in some pauses. The member that
//! begins first asks the voters for theirs, and that makes them choose the same pause. A fingerprint travels only
//! in the answer, so no release gets one that does not know it.
//!
//! A replica stops its state machine if a quorum of voters has one other fingerprint. It judges only by its newest
//! fingerprint, and tells none once it has stopped. So the quorum that has caused the latest stop still runs: its
//! voters had not stopped before that index, and two quorums of one configuration cannot differ at it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use super::idle_digest::{IdleDigest, rests_among_others};
use crate::concurrency::lock;
use crate::core::{Configuration, RaftCore};
use crate::network::{Forward, ForwardOutcome, Forwarded};
use crate::node::apply::digests::StateHashes;
use crate::node::facts::Facts;
use crate::types::{AdviceKind, LogIndex, Micros, NodeId, ReplicaId};
use crate::wal::Medium;
use crate::wire::query::FINGERPRINT_QUERY;

const QUERY_INTERVAL: Micros = 1_000_000;
const QUERY_TIMEOUT: Duration = Duration::from_secs(5);
/// How long slower members are still asked after writes have resumed.
const GRACE: Micros = 10_000_000;
/// Fingerprints that others ask for are at least this many times as far apart as one takes.
const ASKED_SPACING: u64 = 20;

/// This node's newest fingerprint, and how it compares.
#[derive(Debug, Default)]
pub(crate) struct Fingerprints {
    idle: IdleDigest,
    /// The index of the newest fingerprint that was begun.
    index: LogIndex,
    begun_at: Micros,
    running: bool,
    took: Micros,
    own: Option<StateHashes>,
    /// The highest index that a member has asked for.
    asked: LogIndex,
    next_query: Micros,
    /// The answers since the last look. A member that takes no fingerprints has `None`.
    answers: Arc<Mutex<BTreeMap<NodeId, Option<StateHashes>>>>,
    /// The members that need not be asked again for this index.
    settled: BTreeSet<NodeId>,
    /// The members that differed when they were last compared, and the index at which they first did.
    differing: BTreeMap<NodeId, LogIndex>,
    /// The fingerprints that differ from the own one, from the present round of queries. Older answers must not add up
    /// to a quorum, since a member may have stopped or restarted since it gave one.
    rivals: BTreeMap<NodeId, u64>,
    /// The cluster's version of the state machine.
    version: u16,
    /// The index of the configuration in which that version was first seen. Earlier fingerprints do not count.
    version_since: LogIndex,
}

impl Fingerprints {
    /// Whether to take a fingerprint now of a state that rests at `applied`.
    fn begin(&mut self, now: Micros, applied: LogIndex) -> bool {
        if self.running || self.index == applied {
            return false;
        }
        let asked = self.asked == applied && now >= self.begun_at + ASKED_SPACING * self.took;
        // With twice the spacing of digests, fingerprints take 1 % of the time. One that a command has cancelled counts
        // with the time that it ran.
        if self.idle.is_due(now, applied, 2 * self.took) || asked {
            self.idle.note_request(now);
            self.index = applied;
            self.begun_at = now;
            self.next_query = now;
            self.settled.clear();
            self.running = true;
        }
        self.running
    }

    pub(crate) fn finish(&mut self, now: Micros, own: Option<StateHashes>) {
        self.running = false;
        self.rivals.clear();
        self.took = now.saturating_sub(self.begun_at);
        self.own = own.filter(|own| own.index >= self.version_since);
        self.next_query = now;
    }

    fn compare(&mut self) {
        let Some(own) = self.own.filter(|_| !self.running) else {
            return;
        };

        for (node, answer) in std::mem::take(&mut *lock(&self.answers)) {
            self.rivals.remove(&node);
            match answer {
                Some(other) if other.index != own.index => {}
                // Another digest means another program, or a difference that the digests report.
                Some(other) if other.digest == own.digest && other != own => {
                    self.differing.entry(node).or_insert(own.index);
                    self.rivals.insert(node, other.fingerprint);
                }
                _ => {
                    self.differing.remove(&node);
                    self.settled.insert(node);
                }
            }
        }
    }

    /// Whether a quorum of `members` has one fingerprint that is not this node's.
    fn is_outvoted(&self, members: &Configuration) -> bool {
        // An answer names no incarnation, so that of a node which is being replaced may be its successor's.
        let is_unique = |who: ReplicaId| members.members().filter(|other| other.replica.node == who.node).count() == 1;
        let has = |who: ReplicaId, fingerprint| self.rivals.get(&who.node) == Some(fingerprint) && is_unique(who);
        self.rivals.values().any(|fingerprint| members.is_quorum(|who| has(who, fingerprint)))
    }

    /// Why the state machine has to stop, if it has to.
    fn verdict(&self, core: &RaftCore, members: &Configuration) -> Option<String> {
        let own = self.own.filter(|_| !self.running)?;
        // All must count by the configuration at that index, and the leader's snapshot may have mended the state.
        let is_current = core.configured_at().max(core.log_start().index) <= own.index && !core.is_installing();
        let stops = is_current && core.is_binding(own.index, own.digest) && self.is_outvoted(members);

        stops.then(|| {
            format!(
                "the state differs from that of a quorum at index {}, so the state machine has stopped. Keep this \
                 node's data directory, since the quorum may be the wrong side. If this node's program stores other \
                 values than theirs, as after adding `skip_serializing` to a field that is not empty, give it a new \
                 version in `VERSIONS`. Otherwise correct the program, and restart this node with it. If it stops \
                 again and the others are right, move its directory aside, start it with an empty one, and `replace` \
                 it. If equal states only serialise differently, restart it with \
                 `NodeBuilder::compare_fingerprints(false)`",
                own.index
            )
        })
    }

    fn advice(&self) -> Option<String> {
        let since = self.differing.values().min()?;
        Some(format!(
            "the state differs from that of {}, first seen at index {since}: look for a field with `serde(skip)`, a \
             value that a snapshot changes, an `apply` that is not deterministic, or a changed program without a new \
             version. Correct the program, and then `replace` the nodes whose state is wrong",
            nodes(self.differing.keys())
        ))
    }

    fn query(&self, node: NodeId) -> Forward {
        let answers = Arc::clone(&self.answers);
        let note = move |answer: Forwarded| {
            let hashes = match answer {
                Ok(ForwardOutcome::Applied { index, response, .. }) if index > 0 => {
                    StateHashes::decode(index, &response)
                }
                Ok(ForwardOutcome::Invalid { .. }) => None,
                _ => return,
            };
            lock(&answers).insert(node, hashes);
        };
        let query = [FINGERPRINT_QUERY, &self.index.to_le_bytes()].concat();
        Forward::query(query, QUERY_TIMEOUT, note)
    }

    /// Answers a [`FINGERPRINT_QUERY`] with the newest fingerprint. The sender asks again if it needs a later one.
    pub(crate) fn answer(&mut self, query: &[u8]) -> ForwardOutcome {
        if let Some(Ok(index)) = query.strip_prefix(FINGERPRINT_QUERY).map(TryInto::try_into) {
            self.asked = self.asked.max(LogIndex::from_le_bytes(index));
        }
        ForwardOutcome::of_query(
            self.own.map_or(0, |own| own.index),
            self.own.map(StateHashes::encode).unwrap_or_default(),
        )
    }
}

/// What a comparison of serde states needs next.
#[derive(Default)]
pub(crate) struct FingerprintWork {
    /// The applier is to take a fingerprint.
    pub(crate) takes_own: bool,
    pub(crate) queries: Vec<(NodeId, Forward)>,
    /// The state machine is to stop, for this reason.
    pub(crate) stop: Option<String>,
}

impl Fingerprints {
    /// Makes the comparisons of a serde state.
    pub(crate) fn check(&mut self, facts: &Facts<'_, impl Medium>, is_taking_snapshot: bool) -> FingerprintWork {
        let now = facts.now;
        let core = facts.core;
        let context = facts.context;
        let mut work = FingerprintWork::default();
        if context.machine.digest_tag == 0 {
            return work;
        }

        context
            .advise(AdviceKind::DigestsDiffer, core.digests_differ_in_upgrade().map(|others| digests_differ(&others)));
        let compares = context.takes_fingerprints() && !facts.has_failed && !facts.is_stopping;
        let Some(members) = core.configuration().filter(|_| compares) else {
            return work;
        };

        let applied = context.applied_index();
        let version = members.versions().machine;
        // Behind a snapshot, a fingerprint would hold one more copy of the state while it waits.
        let rests = rests_among_others(facts, applied) && !is_taking_snapshot;
        let others = members.members().map(|member| member.replica);
        let voters = others.filter(|replica| replica.node != context.me.node && members.is_voter(*replica));
        let mut voters: Vec<_> = voters.map(|replica| replica.node).collect();

        if std::mem::replace(&mut self.version, version) != version {
            // `upgrade` may fill in the fields that differed.
            self.differing.clear();
            self.own = None;
            self.version_since = core.configured_at();
        }
        self.compare();
        self.differing.retain(|node, _| voters.contains(node));
        context.advise(AdviceKind::FingerprintsDiffer, self.advice());
        work.stop = self.verdict(core, members);
        if work.stop.is_some() {
            return work;
        }

        work.takes_own = rests && self.begin(now, applied);
        let current = self.index == applied || now < self.begun_at + self.took + GRACE;
        if (self.running || self.own.is_some()) && current && now >= self.next_query {
            self.next_query = now + QUERY_INTERVAL;
            self.rivals.clear();
            voters.retain(|node| !self.settled.contains(node));
            work.queries = Vec::from_iter(voters.into_iter().map(|node| (node, self.query(node))));
        }
        work
    }
}

fn digests_differ(others: &[NodeId]) -> String {
    format!(
        "the digests differ during the upgrade, between this node and {}: a new or changed digest function also \
         causes this, and is harmless. Otherwise the new program applies commands differently before its `upgrade`, \
         so correct it before you finalise",
        nodes(others.iter())
    )
}

/// The list is empty at a follower that knows only the digest of the majority.
fn nodes<'a>(ids: impl Iterator<Item = &'a NodeId>) -> String {
    let list: Vec<_> = ids.map(NodeId::to_string).collect();
    match &list[..] {
        [] => "the majority".to_owned(),
        [one] => format!("node {one}"),
        _ => format!("nodes {}", list.join(", ")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::MemberInfo;
    use crate::types::Incarnation;

    #[test]
    fn a_slow_fingerprint_is_rare_even_if_others_ask_in_each_pause() {
        // The fingerprints of 100 s, with a write every 2 s.
        let taken = |took, asked: bool| {
            let (mut prints, mut count) = (Fingerprints::default(), 0);
            for tenth in 0..1000_u64 {
                let (now, applied) = (tenth * 100_000, 1 + tenth / 20);
                if asked && tenth % 20 >= 10 {
                    prints.answer(&[FINGERPRINT_QUERY, &applied.to_le_bytes()].concat());
                }
                if prints.begin(now, applied) {
                    prints.finish(now + took, None);
                    count += 1;
                }
            }
            count
        };

        assert_eq!([taken(0, false), taken(0, true)], [50, 50]);
        assert_eq!([taken(500_000, false), taken(500_000, true)], [2, 10]);
    }

    #[test]
    fn only_fingerprints_of_the_same_index_and_digest_are_compared() {
        let hashes = |index, digest, fingerprint| Some(StateHashes { index, digest, fingerprint });
        let mut prints = Fingerprints::default();
        prints.finish(0, hashes(5, 1, 1));
        for (answer, differs) in [
            (hashes(4, 1, 2), false),
            (hashes(5, 2, 2), false),
            (hashes(5, 1, 2), true),
            (hashes(6, 1, 1), true),
            (hashes(5, 1, 1), false),
            (None, false),
        ] {
            lock(&prints.answers).insert(2, answer);
            prints.compare();
            assert_eq!(prints.advice().is_some(), differs, "{answer:?}");
        }
    }

    #[test]
    fn only_a_quorum_of_voters_with_one_other_fingerprint_and_the_same_digest_outvotes() {
        // Node 13 stands for the successor of node 3.
        let member = |id: &u8| {
            let replica = ReplicaId::new((id % 10).into(), Incarnation([*id; 16]));
            MemberInfo { replica, ..MemberInfo::default() }
        };
        let outvoted = |sets: [&[u8]; 3], answers: &[(NodeId, u128, u64)]| {
            let [incoming, outgoing, learners] = sets.map(|ids| ids.iter().map(member).collect());
            let mut prints = Fingerprints::default();
            prints.finish(0, Some(StateHashes { index: 5, digest: 0, fingerprint: 1 }));
            for &(node, digest, fingerprint) in answers {
                lock(&prints.answers).insert(node, Some(StateHashes { index: 5, digest, fingerprint }));
            }
            prints.compare();
            prints.is_outvoted(&Configuration { incoming, outgoing, learners, ..Configuration::default() })
        };

        let both = [(2, 0, 7), (3, 0, 7)];
        assert!(outvoted([&[1, 2, 3], &[], &[]], &both));
        assert!(outvoted([&[2, 3], &[], &[1]], &both), "a learner stops too");
        assert!(!outvoted([&[1, 2, 3], &[], &[]], &[(2, 0, 7), (3, 0, 8)]), "all differ");
        assert!(!outvoted([&[1, 2, 3], &[], &[]], &[(2, 9, 7), (3, 9, 7)]), "another program");
        assert!(!outvoted([&[1, 2, 3, 4], &[], &[]], &both), "half");
        assert!(!outvoted([&[1, 2], &[], &[3]], &both), "a learner does not count");
        assert!(!outvoted([&[1, 2, 3], &[1, 2, 4], &[]], &both), "one set of a joint configuration");
        assert!(outvoted([&[1, 2, 3], &[2, 3, 4], &[]], &both), "both sets");
        assert!(!outvoted([&[1, 2, 3], &[], &[13]], &both), "the answer may be the successor's");
    }

    #[test]
    fn a_fingerprint_from_before_an_upgrade_is_dropped() {
        let mut prints = Fingerprints { version_since: 5, ..Fingerprints::default() };
        for (index, kept) in [(4, false), (5, true)] {
            prints.finish(0, StateHashes::decode(index, &[0; 24]));
            assert_eq!(prints.own.is_some(), kept);
        }
    }
}
