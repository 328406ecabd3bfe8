//! Applies Raft's invariants to a world, and adds those that are affordable only in a small one.

use std::rc::Rc;

use super::super::super::RaftRole;
use super::FOUNDED;
use super::world::{NODES, Node, Note, Start, World};
use crate::core::tests::support::disk::Image;
use crate::core::tests::support::invariants::{LastStep, Property, became_durable};
use crate::types::{HardState, LogIndex, Term};

impl World {
    pub(super) fn elected(&mut self, at: usize) {
        let node = Rc::clone(&self.nodes[at]);
        let checked = self.history.elected(&node.core, &node.disk, |property| majority_has(&self.nodes, property));
        checked.unwrap_or_else(|why| self.fail(why));
        let started = self.bounds.start.iter().map(|start| start.term).max();
        match node.core.term() - started.unwrap_or(0) {
            1 => self.note(Note::Elected),
            2 => self.note(Note::ElectedLater),
            _ => self.note(Note::ElectedLast),
        }
    }

    /// The first term in which a leader can have been.
    fn first_term(&self) -> Term {
        let second = |start: &Start| start.terms.get(1).copied();
        self.bounds.start.iter().filter_map(second).min().unwrap_or(FOUNDED.term + 1)
    }

    pub(super) fn commits(&mut self, at: usize, to: LogIndex) {
        let node = Rc::clone(&self.nodes[at]);
        let (live, term) = (&node.disk.live, node.core.term());
        if node.core.is_leader() {
            let founded = self.first_term();
            let older = (self.history.committed.len() as LogIndex + 1..to)
                .filter_map(|index| live.item(index))
                .any(|item| item.term >= founded && item.term < term);
            self.note(Note::Committed);
            if older {
                self.note(Note::CommittedOlderTerm);
            }
        }
        let checked = self.history.commits(&node.core, live, to, |property| majority_has(&self.nodes, property));
        checked.unwrap_or_else(|why| self.fail(why));
    }

    pub(super) fn became_durable(&mut self, at: usize, before: HardState) {
        let node = &self.nodes[at];
        became_durable(node.id.node, before, node.disk.durable.hard).unwrap_or_else(|why| self.fail(why));
    }

    /// Checks a step of a node, `log_matching`, and what a core believes of disks.
    pub(super) fn observe(&mut self, at: usize, before: &Node) {
        let node = Rc::clone(&self.nodes[at]);
        let (core, live) = (&node.core, &node.disk.live);
        let me = at + 1;
        let checked = LastStep::of(&before.core, &before.disk.live).advance(core, &node.disk);
        checked.unwrap_or_else(|why| self.fail(why));

        let agree = (1..=live.last()).all(|i| core.term_at(i) == live.item(i).map(|item| item.term))
            && core.hard_state() == live.hard;
        self.check(agree, || format!("node {me}: core and log differ"));

        for other in (0..NODES).filter(|other| *other != at) {
            let other = Rc::clone(&self.nodes[other]);
            self.check(matching(live, &other.disk.live), || {
                format!("log_matching: nodes {me} and {} differ", other.id.node)
            });
            self.leader_believes(&node, &other);
        }
        self.committed_is_durable();
    }

    /// What a leader counts is there, unless a newer term has been at that disk.
    fn leader_believes(&mut self, node: &Node, other: &Node) {
        let (term, there) = (node.core.term(), &other.disk.durable);
        if node.core.role() != RaftRole::Leader || there.hard.term > term {
            return;
        }
        let matched = node.core.match_of(other.id.node);
        let held = there.hash_at(matched);
        let equal = held.is_some() && held == node.disk.live.hash_at(matched);
        self.check(equal, || format!("durable_promises: the leader of {term} counts {matched} at {}", other.id.node));
    }

    /// `committed_durable`: a quorum holds durably what is committed, at all times.
    fn committed_is_durable(&mut self) {
        let Some((hash, _)) = self.history.committed.last().copied() else {
            return;
        };
        let index = self.history.committed.len() as LogIndex;
        let held = majority_has(&self.nodes, &|image| image.hash_at(index) == Some(hash));
        self.check(held, || format!("committed_durable: committed entry {index} left the quorum"));
    }
}

/// This function counts by itself, since the core's rule for quorums is under test too.
fn majority_has(nodes: &[Rc<Node>], property: Property<'_>) -> bool {
    nodes.iter().filter(|node| property(&node.disk.durable)).count() * 2 > NODES
}

/// `log_matching`: where index and term are equal, all up to there is equal.
fn matching(a: &Image, b: &Image) -> bool {
    a.items.iter().zip(&b.items).all(|(a, b)| a.term != b.term || a.hash == b.hash)
}
