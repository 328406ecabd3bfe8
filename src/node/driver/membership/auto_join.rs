//! `auto_join`: a leader adds waiting nodes as learners, one at a time.
//!
//! The leader adds only nodes that an operator could add with `members add`, and never undoes what an operator did: it
//! replaces no member, and adds no node that was removed.

use std::collections::BTreeMap;

use crate::core::{Change, Configuration, Input, MemberInfo, Versions};
use crate::network::{LocalFacts, RaftNetwork, can_be_dialled};
use crate::node::driver::{Cause, Driver, Now};
use crate::node::events::NodeEvent;
use crate::node::handle::members::member_info;
use crate::types::{Micros, ReplicaId};
use crate::wal::Medium;

/// How often a leader checks for nodes that wait or have moved.
const LOOK_INTERVAL: Micros = 1_000_000;
/// Pause after a change that was refused.
const AFTER_REFUSAL: Micros = 30_000_000;

/// Chooses the next waiting node that the leader adds as a learner.
#[derive(Debug, Default)]
pub(in crate::node::driver) struct AutoJoin {
    wanted: bool,
    pub(in crate::node::driver) next_look: Micros,
    /// Waiting nodes that are not added, and the reason that was reported.
    left_out: BTreeMap<ReplicaId, &'static str>,
}

impl AutoJoin {
    pub(in crate::node::driver) fn new(wanted: bool) -> Self {
        Self { wanted, ..Self::default() }
    }
}

/// What a leader does about a waiting node.
#[derive(Debug, PartialEq, Eq)]
enum Fate {
    Joins,
    /// An operator has to decide; reported once.
    LeftOut(&'static str),
    /// The node is a member, or it is not clear which of two processes to add.
    Nothing,
}

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// Continues a held change. While no change is in progress, updates the address of a member that has moved, or adds
    /// a waiting node.
    pub(in crate::node::driver) fn drive_membership(&mut self, now: Now) {
        if let Some(request) = self.membership.held.take() {
            self.begin_change(now, request);
        }

        if now.mono < self.membership.auto_join.next_look || !self.core.is_leader() {
            return;
        }
        self.membership.auto_join.next_look = now.mono + LOOK_INTERVAL;
        let ends = self.stopping || self.failure.is_some();
        if ends || self.membership.is_changing() || self.core.lacks_reserve() || !self.core.may_change() {
            return;
        }

        self.follow_moved_member(now);
        if self.membership.auto_join.wanted
            && let Some(new) = self.next_to_join()
        {
            self.add_learner(now, new);
        }
    }

    /// The first node to add. Reports those that are left out.
    fn next_to_join(&mut self) -> Option<MemberInfo> {
        let current = self.core.configuration()?.clone();
        let waiting = self.network.blank_nodes();
        let still = |who: &ReplicaId| waiting.iter().any(|(other, _)| other == who);
        self.membership.auto_join.left_out.retain(|who, _| still(who));

        let mut first = None;
        for (who, facts) in &waiting {
            match fate(&current, &waiting, *who, facts) {
                Fate::Joins => {
                    first = first.or_else(|| Some(member_info(*who, facts)));
                }
                Fate::LeftOut(why) => {
                    if self.membership.auto_join.left_out.insert(*who, why) != Some(why) {
                        self.context.emit(NodeEvent::LeftOut { who: *who, why });
                    }
                }
                Fate::Nothing => {}
            }
        }
        first
    }

    fn add_learner(&mut self, now: Now, new: MemberInfo) {
        let before = self.core.configured_at();
        let who = new.replica;
        let address = new.peer_address.clone();
        let change = Input::Change { expected: Some(before), changes: vec![Change::AddLearner(new)] };
        self.step(now, change, Cause::Other);
        if self.core.configured_at() > before {
            self.context.emit(NodeEvent::LearnerAutoAdded { who, address });
        } else {
            // An event has the reason.
            self.membership.auto_join.next_look = now.mono + AFTER_REFUSAL;
        }
    }
}

fn fate(current: &Configuration, waiting: &[(ReplicaId, LocalFacts)], who: ReplicaId, facts: &LocalFacts) -> Fate {
    if current.member(who.node).is_some() {
        // Another incarnation of a member: only an operator may replace a member.
        return Fate::Nothing;
    }
    let removed = |gone: &ReplicaId| gone.node == who.node;
    if current.tombstones.iter().any(removed) {
        return Fate::LeftOut("a node with this ID was removed: add it with `members add`");
    }
    let lives = waiting.iter().filter(|(other, _)| other.node == who.node);
    if lives.count() > 1 {
        // Either the connection of a dead process is still open, or two processes have the same node ID.
        return Fate::Nothing;
    }

    if !can_be_dialled(&facts.peer_address) {
        return Fate::LeftOut("it advertises no address that others can dial: set its `advertise`");
    }
    if current.members().any(|member| member.peer_address == facts.peer_address) {
        return Fate::LeftOut("it advertises the address of another member: correct its `advertise`");
    }

    let offered = Versions::unpack(facts.knows_level);
    if current.versions().has_large_commands() && !offered.has_large_commands() {
        return Fate::LeftOut("it lacks the setting `large_commands`, which the cluster has");
    }
    if !offered.covers(current.versions()) {
        return Fate::LeftOut("its program is too old for the cluster's version or feature level");
    }

    Fate::Joins
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use super::*;
    use crate::core::FEATURES;
    use crate::types::Incarnation;

    fn life(node: u64, life: u8) -> ReplicaId {
        ReplicaId::new(node, Incarnation([life; 16]))
    }

    fn facts(address: &str) -> LocalFacts {
        LocalFacts { blank: true, knows_level: FEATURES.1, peer_address: address.to_owned(), ..LocalFacts::default() }
    }

    /// Node 1 votes, node 2 learns, node 3 was removed.
    fn current() -> Configuration {
        let member = |node| member_info(life(node, 1), &facts(&format!("host-{node}:1")));
        Configuration {
            incoming: vec![member(1)],
            learners: vec![member(2)],
            tombstones: vec![life(3, 1)],
            feature_level: FEATURES.1,
            ..Configuration::default()
        }
    }

    fn alone(who: ReplicaId, facts: LocalFacts) -> Fate {
        fate(&current(), &[(who, facts.clone())], who, &facts)
    }

    #[test]
    fn an_unknown_node_with_an_address_joins() {
        for address in ["host-4:1", "10.0.0.4:50052", "[2001:db8::4]:1"] {
            assert_eq!(alone(life(4, 1), facts(address)), Fate::Joins, "{address}");
        }
    }

    #[test]
    fn a_member_is_never_replaced_by_another_incarnation() {
        for node in [1, 2] {
            assert_eq!(alone(life(node, 2), facts("host-9:1")), Fate::Nothing);
            assert_eq!(alone(life(node, 1), facts("host-9:1")), Fate::Nothing);
        }
    }

    #[test]
    fn a_removed_node_is_not_added_in_any_incarnation() {
        for one in [1, 2] {
            let fate = alone(life(3, one), facts("host-3:1"));
            assert_matches!(fate, Fate::LeftOut(why) if why.contains("was removed"));
        }
    }

    #[test]
    fn of_two_incarnations_neither_joins() {
        let both = [(life(4, 1), facts("host-4:1")), (life(4, 2), facts("host-4:1"))];
        for (who, said) in &both {
            assert_eq!(fate(&current(), &both, *who, said), Fate::Nothing);
        }
    }

    #[test]
    fn an_unusable_or_taken_address_is_reported() {
        for wrong in [
            "",
            "host-4",
            ":1",
            "host-4:",
            "host-4:0",
            "host-4:99999",
            "0.0.0.0:1",
            "[::]:1",
            "224.0.0.1:1",
            "host-1:1",
            "host-2:1",
        ] {
            let fate = alone(life(4, 1), facts(wrong));
            assert_matches!(fate, Fate::LeftOut(why) if why.contains("`advertise`"), "{wrong}");
        }
    }

    #[test]
    fn a_release_that_is_too_old_is_reported() {
        let mut old = facts("host-4:1");
        old.knows_level = FEATURES.1 - 2;
        let fate = alone(life(4, 1), old);
        assert_matches!(fate, Fate::LeftOut(why) if why.contains("feature level"));
    }
}
