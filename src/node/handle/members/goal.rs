//! Decides the next step towards the members that a caller has named by their IDs.

use std::collections::{BTreeMap, BTreeSet};

use crate::core::{Change, Configuration, MemberInfo};
use crate::error::{ChangeError, MembersError};
use crate::network::is_peer_address;
use crate::types::{NodeId, ReplicaId};

/// What a call is to bring about.
#[derive(Debug)]
pub(super) enum Goal {
    Voters(BTreeSet<NodeId>),
    Added(NodeId),
    Replaced(NodeId),
    Removed(NodeId),
}

/// A node that waits to be added.
#[derive(Debug)]
pub(super) struct Waiting {
    pub(super) info: MemberInfo,
    /// The transport keeps out another empty data directory with this ID.
    pub(super) is_contested: bool,
}

/// What a call does next.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Step {
    Done,
    /// The goal is reached if this member answers. Otherwise the call waits, for this reason.
    DoneIfAnswers(ReplicaId, MembersError),
    Change(Vec<Change>),
    /// These voters become learners once those that stay can serve.
    Demote(Vec<NodeId>),
}

/// The data directories that a call keeps to.
#[derive(Debug)]
pub(super) struct Incarnations {
    /// The members when the call began.
    first: Vec<ReplicaId>,
    /// The directory that each ID stands for. For a replacement it is the new one.
    chosen: BTreeMap<NodeId, ReplicaId>,
}

type Outcome<T> = Result<T, MembersError>;

impl Incarnations {
    pub(super) fn new(members: &Configuration) -> Self {
        Self { first: members.members().map(|member| member.replica).collect(), chosen: BTreeMap::new() }
    }

    /// The next step from committed `members` that are not joint, or what stands in its way.
    pub(super) fn step(&mut self, goal: &Goal, members: &Configuration, waiting: &[Waiting]) -> Outcome<Step> {
        match *goal {
            Goal::Voters(ref ids) => self.set_voters(ids, members, waiting),
            Goal::Added(node) => {
                let new = self.missing(node, members, waiting)?;
                Ok(changes(new.map(Change::AddLearner)))
            }
            Goal::Replaced(node) => self.replace(node, members, waiting),
            Goal::Removed(node) => self.remove(node, members),
        }
    }

    fn set_voters(&mut self, ids: &BTreeSet<NodeId>, members: &Configuration, waiting: &[Waiting]) -> Outcome<Step> {
        for promotion in &members.promotions {
            let node = promotion.learner.node;
            let replaced = promotion.replaces.node;
            if replaced != 0 {
                return Err(MembersError::ReplacementPending(replaced));
            } else if !ids.contains(&node) {
                return Err(MembersError::PromotionPending(node));
            }
        }

        for voter in &members.incoming {
            self.keep_to(voter.replica)?;
        }
        // A node that is absent must not keep the call from noting the directories of the others.
        let look = |node: &NodeId| self.missing(*node, members, waiting);
        let found: Vec<_> = ids.iter().map(look).collect();

        let mut promoted = members.promotions.iter().map(|promotion| promotion.learner.node);
        let mut additions = Vec::new();
        for (&node, new) in ids.iter().zip(found) {
            let is_learner = find(&members.learners, node).is_some();
            if let Some(new) = new? {
                additions.push(Change::AddVoter(new));
            } else if is_learner && !promoted.clone().any(|other| other == node) {
                additions.push(Change::Promote(node));
            }
        }

        if !additions.is_empty() {
            return Ok(Step::Change(additions));
        }
        if let Some(node) = promoted.next() {
            return Err(MembersError::CatchingUp(node));
        }

        let voters = members.incoming.iter().map(|voter| voter.replica.node);
        let others = Vec::from_iter(voters.filter(|node| !ids.contains(node)));
        if others.is_empty() {
            return Ok(Step::Done);
        }
        Ok(Step::Demote(others))
    }

    fn replace(&mut self, node: NodeId, members: &Configuration, waiting: &[Waiting]) -> Outcome<Step> {
        self.check_not_removed(node, members)?;
        let Some(old) = members.incoming.iter().find(|voter| voter.replica.node == node) else {
            return Err(MembersError::Refused(ChangeError::Invalid(
                "no voter has that id: remove a lost learner with `remove_member`, and add a new node with \
                 `add_learner` or `set_voters`",
            )));
        };
        let voter = old.replica;
        if members.promotions.iter().any(|promotion| promotion.replaces == voter && promotion.learner.node != node) {
            return Err(MembersError::ReplacementPending(node));
        }

        let successor = find(&members.learners, node);
        for member in successor.into_iter().chain([voter]) {
            if !self.first.contains(&member) {
                self.keep_to(member)?;
            }
        }

        if let Some(mut new) = self.waiting(node, waiting)? {
            new.priority = old.priority;
            // An earlier successor has lost its directory too. Of the two members, the core removes the learner.
            let lost = successor.map(|_| Change::Remove(node));
            let replace = Change::Replace { old: node, new };
            return Ok(changes(lost.into_iter().chain([replace])));
        }

        let has_predecessor = members.tombstones.iter().any(|gone| gone.node == node);
        let absent = MembersError::NotWaiting(node);
        match (self.chosen.get(&node).copied(), successor) {
            (Some(new), _) if new == voter => Ok(Step::DoneIfAnswers(voter, MembersError::Silent(node))),
            (Some(new), _) if Some(new) != successor => Err(absent),
            (_, Some(successor)) => {
                self.keep_to(successor)?;
                Err(MembersError::CatchingUp(node))
            }
            // Only its answer tells the result of an earlier call from a voter that has been lost again.
            _ if has_predecessor => Ok(Step::DoneIfAnswers(voter, absent)),
            _ => Err(absent),
        }
    }

    fn remove(&self, node: NodeId, members: &Configuration) -> Outcome<Step> {
        let mut removals = Vec::new();
        // During a replacement, two members have the ID.
        for member in members.members().filter(|member| member.replica.node == node) {
            if !self.first.contains(&member.replica) {
                return Err(MembersError::Changed(node));
            }
            removals.push(Change::Remove(node));
        }
        Ok(changes(removals))
    }

    /// The node that has to be added under this ID, unless it is a member.
    fn missing(&mut self, node: NodeId, members: &Configuration, waiting: &[Waiting]) -> Outcome<Option<MemberInfo>> {
        self.check_not_removed(node, members)?;
        let Some(member) = members.member(node) else {
            return self.waiting(node, waiting)?.ok_or(MembersError::NotWaiting(node)).map(Some);
        };
        self.keep_to(member.replica)?;
        if waiting.iter().any(|new| new.info.replica.node == node) {
            return Err(MembersError::LostDirectory(node));
        }
        Ok(None)
    }

    /// The node that waits under this ID, as it has announced itself.
    fn waiting(&mut self, node: NodeId, waiting: &[Waiting]) -> Outcome<Option<MemberInfo>> {
        let mut named = waiting.iter().filter(|new| new.info.replica.node == node);
        let Some(new) = named.next() else {
            return Ok(None);
        };
        if new.is_contested || named.next().is_some() {
            return Err(MembersError::SeveralWaiting(node));
        }
        self.keep_to(new.info.replica)?;
        match new.info.peer_address.as_str() {
            // A node whose port the system has chosen announces it a moment after its start.
            "" => Err(MembersError::NotWaiting(node)),
            address if is_peer_address(address) => Ok(Some(new.info.clone())),
            _ => Err(MembersError::NoAddress(node)),
        }
    }

    fn keep_to(&mut self, replica: ReplicaId) -> Outcome<()> {
        let is_same = *self.chosen.entry(replica.node).or_insert(replica) == replica;
        is_same.then_some(()).ok_or(MembersError::Changed(replica.node))
    }

    fn check_not_removed(&self, node: NodeId, members: &Configuration) -> Outcome<()> {
        match self.chosen.get(&node) {
            Some(chosen) if members.tombstones.contains(chosen) => Err(MembersError::Changed(node)),
            _ => Ok(()),
        }
    }
}

fn changes(changes: impl IntoIterator<Item = Change>) -> Step {
    let changes = Vec::from_iter(changes);
    if changes.is_empty() { Step::Done } else { Step::Change(changes) }
}

fn find(members: &[MemberInfo], node: NodeId) -> Option<ReplicaId> {
    members.iter().map(|member| member.replica).find(|replica| replica.node == node)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::Incarnation;
    use Change::{AddLearner, AddVoter, Promote, Remove};
    use MembersError::{CatchingUp, Changed, NotWaiting};

    fn life(node: NodeId, life: u8) -> MemberInfo {
        MemberInfo {
            replica: ReplicaId::new(node, Incarnation([life; 16])),
            peer_address: format!("node-{node}:1"),
            // Not the default, which a step must not put in place of what a node has announced.
            features: (1, 2),
            ..MemberInfo::default()
        }
    }

    fn replace(old: NodeId, new: MemberInfo) -> Change {
        Change::Replace { old, new }
    }

    /// The voters 1 to 3, after these changes.
    fn three(changes: &[Change]) -> Configuration {
        let founded =
            Configuration { incoming: [1, 2, 3].map(|node| life(node, 1)).into(), ..Configuration::default() };
        founded.after(changes).expect("valid changes")
    }

    /// The voters 1 to 3, of which the last has its second directory.
    fn replaced() -> Configuration {
        let mut members = three(&[Remove(3)]);
        members.incoming.push(life(3, 2));
        members
    }

    /// A call, which takes the members and the waiting nodes of each of its rounds.
    fn call(goal: Goal) -> impl FnMut(Configuration, &[MemberInfo]) -> Outcome<Step> {
        let mut seen = None;
        move |members, waiting| {
            let waiting = waiting.iter().map(|info| Waiting { info: info.clone(), is_contested: false });
            let seen = seen.get_or_insert_with(|| Incarnations::new(&members));
            seen.step(&goal, &members, &Vec::from_iter(waiting))
        }
    }

    #[test]
    fn voters_are_demoted_together_and_only_after_all_promotions() {
        let mut next = call(Goal::Voters([1, 4, 5].into()));
        let start = three(&[AddLearner(life(4, 1))]);
        assert_eq!(next(start.clone(), &[]), Err(NotWaiting(5)));
        let additions = [Promote(4), AddVoter(life(5, 1))];
        let mut members = start.after(&additions).expect("valid changes");
        assert_eq!(next(start, &[life(5, 1)]), Ok(changes(additions)));
        assert_eq!(next(members.clone(), &[]), Err(CatchingUp(4)));
        members.promotions.clear();
        members.incoming.append(&mut members.learners);
        assert_eq!(next(members, &[]), Ok(Step::Demote(vec![2, 3])));
    }

    #[test]
    fn voters_are_not_set_while_another_change_of_them_is_pending() {
        for (pending, why) in [
            (AddVoter(life(4, 1)), MembersError::PromotionPending(4)),
            (replace(3, life(3, 2)), MembersError::ReplacementPending(3)),
            (replace(3, life(4, 1)), MembersError::ReplacementPending(3)),
        ] {
            let mut next = call(Goal::Voters([1, 2, 3].into()));
            assert_eq!(next(three(&[pending]), &[]), Err(why));
        }
    }

    #[test]
    fn a_call_keeps_to_the_directories_that_it_first_saw() {
        let mut next = call(Goal::Removed(3));
        assert_eq!(next(three(&[]), &[]), Ok(changes([Remove(3)])));
        assert_eq!(next(replaced(), &[]), Err(Changed(3)));

        let mut next = call(Goal::Voters([4, 5].into()));
        assert_eq!(next(three(&[]), &[life(5, 1)]), Err(NotWaiting(4)));
        assert_eq!(next(three(&[]), &[life(4, 1), life(5, 2)]), Err(Changed(5)));

        let mut next = call(Goal::Added(4));
        let added = AddLearner(life(4, 1));
        assert_eq!(next(three(&[]), &[life(4, 1)]), Ok(changes([added.clone()])));
        assert_eq!(next(three(&[added, Remove(4)]), &[]), Err(Changed(4)));

        let mut next = call(Goal::Replaced(3));
        assert_eq!(next(three(&[]), &[]), Err(NotWaiting(3)));
        assert_eq!(next(replaced(), &[life(3, 3)]), Err(Changed(3)));
    }

    #[test]
    fn an_earlier_replacement_counts_only_if_its_node_answers() {
        let mut next = call(Goal::Replaced(3));
        let asks = Step::DoneIfAnswers(life(3, 2).replica, NotWaiting(3));
        assert_eq!(next(replaced(), &[]), Ok(asks));
        let again = changes([replace(3, life(3, 3))]);
        assert_eq!(next(replaced(), &[life(3, 3)]), Ok(again));
        assert_eq!(next(replaced(), &[]), Err(NotWaiting(3)));
    }

    #[test]
    fn a_replacement_keeps_the_priority() {
        let preferred = |member| MemberInfo { priority: 7, ..member };
        let members = three(&[Change::Update(preferred(life(3, 1)))]);
        let step = call(Goal::Replaced(3))(members, &[life(3, 2)]);
        assert_eq!(step, Ok(changes([replace(3, preferred(life(3, 2)))])));
    }

    #[test]
    fn a_pending_replacement_is_awaited_renewed_or_removed_whole() {
        let pending = || three(&[replace(3, life(3, 2))]);
        assert_eq!(call(Goal::Replaced(3))(pending(), &[]), Err(CatchingUp(3)));
        let lives_after = |goal| {
            let Ok(Step::Change(changes)) = call(goal)(pending(), &[life(3, 3)]) else {
                panic!("no change");
            };
            let members = pending().after(&changes).expect("valid changes");
            Vec::from_iter(members.members().skip(2).cloned())
        };
        assert_eq!(lives_after(Goal::Replaced(3)), [life(3, 1), life(3, 3)]);
        assert_eq!(lives_after(Goal::Removed(3)), []);
    }
}
