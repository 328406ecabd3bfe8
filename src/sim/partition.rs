//! Network partitions by the roles of the members, and faults of single classes of streams.

use super::faults::FaultKind;
use super::plan::Strike;
use super::workload::Workload;
use super::world::World;
use crate::core::{Class, Configuration, MemberInfo};
use crate::types::random::Random;
use crate::types::{Micros, NodeId};

impl<W: Workload> World<W> {
    /// Cuts one side off from the rest, in both directions. Returns whether such a side exists now.
    pub(crate) fn partition(&mut self, strike: &Strike) -> bool {
        let Some(side) = self.side(strike) else {
            return false;
        };
        let until = self.now + strike.long;
        let rest = (1..=self.hosts.len() as NodeId).filter(|node| !side.contains(node));
        for other in rest {
            for node in &side {
                self.network.cut(*node, other, until);
                self.network.cut(other, *node, until);
            }
        }
        self.record(|| format!("{}: {side:?} on one side", strike.fault.name()));
        true
    }

    /// Whether the leader's configuration is joint.
    pub(crate) fn is_joint(&self) -> bool {
        let configuration = self.leaders_configuration();
        configuration.is_some_and(|configuration| !configuration.outgoing.is_empty())
    }

    fn leaders_configuration(&self) -> Option<&Configuration> {
        let host = &self.hosts[self.leader()? as usize - 1];
        host.process.as_deref()?.driver.core().configuration().map(AsRef::as_ref)
    }

    /// One side of the partition, by the leader's latest configuration, committed or not.
    fn side(&self, strike: &Strike) -> Option<Vec<NodeId>> {
        let mut random = Random::named(strike.draw, "side", 0);
        let all = self.hosts.len() as u64;
        if strike.fault == FaultKind::SplitZone {
            let nodes = (1..=all).collect();
            let many = 2 + random.below(all.saturating_sub(3));
            return Some(some_of(nodes, many, &mut random));
        }

        let leader = self.leader()?;
        let configuration = self.leaders_configuration()?;
        let numbers = |set: &[MemberInfo]| -> Vec<NodeId> { set.iter().map(|member| member.replica.node).collect() };
        let voters = numbers(&configuration.incoming);
        let before = numbers(&configuration.outgoing);
        let learners = numbers(&configuration.learners);
        let without = |one: &[NodeId], other: &[NodeId]| -> Vec<NodeId> {
            one.iter().filter(|node| !other.contains(node)).copied().collect()
        };

        let mut side = match strike.fault {
            FaultKind::SplitLearners => without(&learners, &voters),
            FaultKind::SplitJoint if before.is_empty() => return None,
            FaultKind::SplitJoint if random.chance(500) => return Some(voters),
            FaultKind::SplitJoint => return Some(before),
            _ => {
                let others = without(&voters, &[leader]);
                let minority = (voters.len() as u64).saturating_sub(1) / 2;
                let many = random.below(minority + 1);
                some_of(others, many, &mut random)
            }
        };

        if strike.fault == FaultKind::SplitLearners && side.is_empty() {
            return None;
        }
        side.push(leader);
        Some(side)
    }

    /// Cuts everything that a node sends, or else everything that it receives.
    pub(crate) fn cut_one_way(&mut self, node: NodeId, sent: bool, until: Micros) {
        for peer in 1..=self.hosts.len() as NodeId {
            let (from, to) = if sent { (node, peer) } else { (peer, node) };
            self.network.cut(from, to, until);
        }
    }

    /// Cuts or slows down one class of streams, between two nodes or between one and all others.
    pub(crate) fn disturb_class(&mut self, strike: &Strike, node: NodeId, other: NodeId) {
        let until = self.now + strike.long;
        let mut random = Random::named(strike.draw, "class", 0);
        let classes = [Class::Control, Class::Data, Class::Bulk];
        let class = random.pick(&classes).unwrap_or(Class::Data);
        let peers = if random.chance(500) { vec![other] } else { (1..=self.hosts.len() as NodeId).collect() };
        for peer in peers {
            for (from, to) in [(node, peer), (peer, node)] {
                match strike.fault {
                    FaultKind::ClassCut => self.network.cut_class(from, to, class, until),
                    _ => self.network.slow_class(from, to, class, until),
                }
            }
        }
    }
}

fn some_of(mut nodes: Vec<NodeId>, many: u64, random: &mut Random) -> Vec<NodeId> {
    while nodes.len() as u64 > many {
        let nth = random.below(nodes.len() as u64) as usize;
        nodes.swap_remove(nth);
    }
    nodes
}
