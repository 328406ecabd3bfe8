//! What each committed configuration changes: members, the feature level and the state machine's version.

use std::sync::Arc;

use super::line::Committed;
use crate::core::{Configuration, Versions};
use crate::types::{LogIndex, ReplicaId};

#[derive(Debug, Default)]
pub(super) struct Changes {
    /// The index of the last configuration that was noted.
    index: LogIndex,
    /// The configuration at `index`, once this node has been a member. A node that joins does not log the cluster's
    /// past.
    known: Option<Arc<Configuration>>,
}

impl Changes {
    pub(super) fn after(known: Option<&(LogIndex, Arc<Configuration>)>) -> Self {
        Self {
            index: known.map_or(0, |(index, _)| *index),
            known: known.map(|(_, configuration)| Arc::clone(configuration)),
        }
    }

    pub(super) fn index(&self) -> LogIndex {
        self.index
    }

    /// Returns what a committed configuration changes, unless it was noted before.
    pub(super) fn note(&mut self, me: ReplicaId, index: LogIndex, new: &Arc<Configuration>) -> Vec<Committed> {
        if index <= self.index {
            return Vec::new();
        }
        self.index = index;
        if self.known.is_none() && has_vote(new, me).is_none() {
            return Vec::new();
        }
        let old = self.known.replace(Arc::clone(new));
        old.map_or_else(Vec::new, |old| differences(&old, new))
    }
}

fn differences(old: &Configuration, new: &Configuration) -> Vec<Committed> {
    let added = new.members().filter(|member| has_vote(old, member.replica).is_none());
    let members = old.members().chain(added).filter_map(|member| {
        let who = member.replica;
        let was = match (has_vote(old, who), has_vote(new, who)) {
            (None, Some(false)) => "added as a learner",
            (None, Some(true)) => "added as a voter",
            (Some(false), Some(true)) => "promoted to a voter",
            (Some(true), Some(false)) => "demoted to a learner",
            (Some(_), None) => "removed",
            _ => return None,
        };
        Some(Committed::Member { who, was })
    });
    let mut changes: Vec<_> = members.collect();
    // After a replacement under the same id, the last line about that id is to say that it votes.
    changes.sort_by_key(|change| !matches!(change, Committed::Member { was: "removed", .. }));

    let from = Versions::unpack(old.feature_level);
    let to = Versions::unpack(new.feature_level);
    if to.level > from.level {
        changes.push(Committed::Level { from: from.level, to: to.level });
    }
    if to.machine > from.machine {
        changes.push(Committed::Version { from: from.machine, to: to.machine });
    }
    changes
}

/// Whether a member has a vote, or `None` for a stranger. A joint configuration counts with its old voters, so that a
/// change is logged when it is complete.
fn has_vote(configuration: &Configuration, who: ReplicaId) -> Option<bool> {
    let voters = if configuration.outgoing.is_empty() { &configuration.incoming } else { &configuration.outgoing };
    let is_member = configuration.members().any(|member| member.replica == who);
    is_member.then(|| voters.iter().any(|voter| voter.replica == who))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::MemberInfo;
    use crate::types::{Incarnation, NodeId};

    fn replica(node: NodeId) -> ReplicaId {
        ReplicaId::new(node, Incarnation([1; 16]))
    }

    fn configuration(incoming: &[NodeId], outgoing: &[NodeId], learners: &[NodeId]) -> Configuration {
        let member = |node: &NodeId| MemberInfo { replica: replica(*node), ..MemberInfo::default() };
        Configuration {
            incoming: incoming.iter().map(member).collect(),
            outgoing: outgoing.iter().map(member).collect(),
            learners: learners.iter().map(member).collect(),
            ..Configuration::default()
        }
    }

    #[test]
    fn a_node_names_each_complete_change_since_it_has_joined() {
        let history = [
            configuration(&[1], &[], &[]),
            configuration(&[1], &[], &[2]),
            configuration(&[1], &[], &[2, 3]),
            configuration(&[2], &[1], &[1, 3]),
            configuration(&[2], &[], &[1, 3]),
            configuration(&[2], &[], &[3]),
        ];

        let mut changes = Changes::default();
        let mut noted = Vec::new();
        for (index, configuration) in (1..).zip(history.map(Arc::new)) {
            let new = changes.note(replica(3), index, &configuration);
            noted.extend(new.into_iter().map(|change| (index, change)));
        }

        let member = |node, was| Committed::Member { who: replica(node), was };
        let expected =
            [(5, member(2, "promoted to a voter")), (5, member(1, "demoted to a learner")), (6, member(1, "removed"))];
        assert_eq!(noted, expected);
    }

    #[test]
    fn a_replacement_names_the_removal_first() {
        let member = |node, was| Committed::Member { who: replica(node), was };
        let changes = differences(&configuration(&[1, 3], &[1, 2], &[]), &configuration(&[1, 3], &[], &[]));
        assert_eq!(changes, [member(2, "removed"), member(3, "promoted to a voter")]);
    }

    #[test]
    fn the_level_and_the_version_rise_separately() {
        let with = |level, machine| Configuration {
            feature_level: Versions { level, machine }.pack(),
            ..configuration(&[1], &[], &[])
        };
        assert_eq!(differences(&with(3, 1), &with(4, 1)), [Committed::Level { from: 3, to: 4 }]);
        assert_eq!(differences(&with(3, 1), &with(3, 2)), [Committed::Version { from: 1, to: 2 }]);
    }
}
