//! Pure functions that apply changes to a configuration, for [`membership`](super::membership).

use super::configuration::{Configuration, MemberInfo, Promotion};
use crate::types::{LogIndex, MAX_CONFIGURATION, NodeId, ReplicaId};

/// One change of the members. Several can be made in one step.
///
/// A change of a record, which a watch delivers, is a [`state_machine::Change`](crate::state_machine::Change).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Change {
    /// Adds a learner: it receives the log and does not vote.
    AddLearner(MemberInfo),
    /// Adds a learner that becomes a voter once it has caught up.
    AddVoter(MemberInfo),
    /// Makes a learner a voter once it has caught up.
    Promote(NodeId),
    /// Makes a voter a learner.
    Demote(NodeId),
    /// Removes a voter or learner. Its data directory can never be a member again.
    Remove(NodeId),
    /// Replaces a voter by a new member once that has caught up. Both may have the same node id with
    /// different data directories. Until then the old one is a voter.
    Replace {
        /// The voter to replace.
        old: NodeId,
        /// The new member.
        new: MemberInfo,
    },
    /// Changes the addresses or the election priority of a member.
    Update(MemberInfo),
    /// Makes all state machines skip a committed entry at which those of a majority have stopped.
    Skip(LogIndex),
}

impl Change {
    /// If this adds the node that `waits`, gives it the feature levels of its hello. They depend on its settings, which
    /// the caller may not know.
    pub(crate) fn take_features_of(&mut self, waits: &MemberInfo) {
        if let Self::AddLearner(new) | Self::AddVoter(new) | Self::Replace { new, .. } = self
            && new.replica == waits.replica
        {
            new.features = waits.features;
        }
    }
}

/// Removed incarnations that are kept. Older ones are forgotten.
const MAX_TOMBSTONES: usize = 512;
/// Entries that can be skipped. They are kept for ever: some log may still hold them.
const MAX_SKIPPED: usize = 256;

impl Configuration {
    /// Applies changes to a configuration that is not joint. The result is not joint, either.
    pub(crate) fn after(&self, changes: &[Change]) -> Result<Self, &'static str> {
        let mut next = self.clone();
        for change in changes {
            match change {
                Change::AddLearner(new) => next.add(new)?,
                Change::AddVoter(new) => {
                    next.add(new)?;
                    next.promote(new.replica, ReplicaId::default());
                }
                Change::Promote(node) => {
                    let learner = find(&next.learners, *node).ok_or("there is no such learner")?;
                    // A learner with the node id of a voter replaces it.
                    let replaced = find(&next.incoming, *node).unwrap_or_default();
                    next.promote(learner, replaced);
                }
                Change::Demote(node) => next.demote(*node)?,
                Change::Remove(node) => next.remove(*node)?,
                Change::Replace { old, new } => {
                    let old = find(&next.incoming, *old).ok_or("there is no such voter")?;
                    next.add_learner(new)?;
                    next.promote(new.replica, old);
                }
                Change::Update(info) => next.update(info)?,
                Change::Skip(index) => next.skip(*index)?,
            }
        }

        next.check().map_err(|error| error.0)?;
        // Every step of the change must fit the log's reserve, or no leader could finish it on a full disk.
        let joint = Self { outgoing: next.incoming.clone(), ..next.clone() };
        if joint.encode().len() > MAX_CONFIGURATION {
            return Err("too many members or too long addresses: the configuration would be too large");
        }

        // The leader makes the promotions later: their configurations must be valid, too.
        for promotion in &next.promotions {
            next.promoted(promotion).check().map_err(|_| "a node with that id is a voter already; use replace")?;
        }
        Ok(next)
    }

    /// The configuration after a promotion.
    pub(super) fn promoted(&self, promotion: &Promotion) -> Self {
        let mut next = self.clone();
        next.promotions.retain(|other| other.learner != promotion.learner);
        let at = next.learners.iter().position(|member| member.replica == promotion.learner);
        if let Some(at) = at {
            let member = next.learners.remove(at);
            next.remove_replica(promotion.replaces);
            next.incoming.push(member);
            next.incoming.sort_unstable_by_key(|member| member.replica);
        }
        next
    }

    /// The configuration to append on the way to `next`: joint if the voters differ (section 6).
    pub(super) fn towards(&self, next: Self) -> Self {
        let same = self.incoming.len() == next.incoming.len()
            && next.incoming.iter().all(|member| self.is_voter(member.replica));
        let outgoing = if same { Vec::new() } else { self.incoming.clone() };
        Self { outgoing, ..next }
    }

    /// The configuration after a joint one.
    pub(super) fn left_joint(&self) -> Self {
        Self { outgoing: Vec::new(), ..self.clone() }
    }

    fn add(&mut self, new: &MemberInfo) -> Result<(), &'static str> {
        if self.member(new.replica.node).is_some() {
            return Err("a node with that id is a member already; use replace");
        }
        self.add_learner(new)
    }

    fn add_learner(&mut self, new: &MemberInfo) -> Result<(), &'static str> {
        if self.tombstones.contains(&new.replica) {
            return Err("that data directory was removed from the cluster; start with an empty one");
        }
        if self.members().any(|member| member.replica == new.replica) {
            return Err("that data directory is a member already");
        }
        self.check_levels_of(new)?;

        self.learners.push(new.clone());
        Ok(())
    }

    fn promote(&mut self, learner: ReplicaId, replaces: ReplicaId) {
        self.promotions.retain(|other| other.learner != learner);
        self.promotions.push(Promotion { learner, replaces });
    }

    fn demote(&mut self, node: NodeId) -> Result<(), &'static str> {
        let at = self.incoming.iter().position(|member| member.replica.node == node);
        let member = self.incoming.remove(at.ok_or("there is no such voter")?);
        self.drop_promotions_replacing(member.replica);
        self.learners.push(member);
        Ok(())
    }

    fn remove(&mut self, node: NodeId) -> Result<(), &'static str> {
        // Of two members with one node id the learner, which is about to replace the voter, is removed.
        let life = find(&self.learners, node).or(find(&self.incoming, node));
        self.remove_replica(life.ok_or("there is no such member")?);
        Ok(())
    }

    fn remove_replica(&mut self, who: ReplicaId) {
        let before = self.incoming.len() + self.learners.len();
        self.incoming.retain(|member| member.replica != who);
        self.learners.retain(|member| member.replica != who);
        if self.incoming.len() + self.learners.len() < before {
            self.tombstones.push(who);
            let surplus = self.tombstones.len().saturating_sub(MAX_TOMBSTONES);
            self.tombstones.drain(..surplus);
        }
        self.promotions.retain(|other| other.learner != who);
        self.drop_promotions_replacing(who);
    }

    /// The replaced voter is gone: the learner that was to replace it stays a learner.
    fn drop_promotions_replacing(&mut self, replaced: ReplicaId) {
        // Node 0 stands for no voter: all promotions that only add a voter name it.
        if replaced.node != 0 {
            self.promotions.retain(|other| other.replaces != replaced);
        }
    }

    fn skip(&mut self, index: LogIndex) -> Result<(), &'static str> {
        match self.skipped.binary_search(&index) {
            Ok(_) => Err("that entry is skipped already"),
            Err(_) if self.skipped.len() >= MAX_SKIPPED => Err("too many entries are skipped"),
            Err(at) => {
                self.skipped.insert(at, index);
                Ok(())
            }
        }
    }

    fn update(&mut self, info: &MemberInfo) -> Result<(), &'static str> {
        let member = self.incoming.iter_mut().chain(&mut self.learners).find(|member| member.replica == info.replica);
        *member.ok_or("there is no such member with that data directory")? = info.clone();
        Ok(())
    }
}

fn find(members: &[MemberInfo], node: NodeId) -> Option<ReplicaId> {
    members.iter().map(|member| member.replica).find(|replica| replica.node == node)
}
