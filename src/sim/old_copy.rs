//! A follower is given an older copy of its directory.
//!
//! Only a leader that still counts the lost acknowledgements can reveal that. If none has done so before the node
//! would give votes again, the operator replaces the directory.

use super::faults::FaultKind;
use super::host::{ELECTION_MIN, Loss, OldCopy};
use super::workload::Workload;
use super::world::{Event, World, process_on};
use crate::types::{Micros, NodeId};
use crate::wal::Crash;

/// Shorter than the time after a start in which a replica gives no vote. Its first may be for
/// itself, at its first timeout.
const NOTICE_WITHIN: Micros = ELECTION_MIN * 5 / 6;

impl<W: Workload> World<W> {
    /// Copies the directory of a node, to put it back after `long`.
    pub(crate) fn copy_directory(&mut self, node: NodeId, long: Micros) {
        let host = &self.hosts[node as usize - 1];
        let sound = !host.is_damaged() && !host.disk_faults;
        let Some(process) = host.process.as_deref().filter(|_| sound) else {
            return;
        };
        let copy = Box::new(OldCopy {
            of: process.me,
            last: process.chain.last(),
            disk: host.disk.after_power_cut(),
            store: host.store.after_power_cut(),
        });
        self.schedule.add(self.now + long, Event::PutBack(copy));
    }

    pub(crate) fn put_back(&mut self, copy: OldCopy) {
        let node = copy.of.node;
        // The repair needs an answer of every other voter.
        let sound = !self.hosts.iter().any(|host| host.is_damaged());
        if self.healed || !sound || !self.may_damage(node) || !self.would_be_revealed(&copy) {
            return;
        }

        let state = self.host(node).state();
        self.crash(node, Crash::PowerCut);
        let host = self.host(node);
        host.disk = copy.disk;
        host.store = copy.store;
        host.repairing = true;
        host.loss = Some(Loss::Unnoticed);

        self.invariants.mark_vote_lost(copy.of);
        self.counted.faults.count_in(FaultKind::OldCopy, state);
        self.record(|| format!("node {node} gets a copy that ends at {}", copy.last));
        self.schedule.add(self.now + 1_000, Event::Start(node));
        self.schedule.add(self.now + NOTICE_WITHIN, Event::CheckLoss(node));
    }

    /// Whether the node's leader counts it for committed entries that the copy lacks.
    fn would_be_revealed(&self, copy: &OldCopy) -> bool {
        let core_of = |node| Some(process_on(&self.hosts, node)?.1.driver.core());
        let (Some(leader), Some(follower)) = (self.leader().and_then(core_of), core_of(copy.of.node)) else {
            return false;
        };
        let matched = leader.peer(copy.of.node).map_or(0, |peer| peer.match_index);
        follower.me() == copy.of && follower.term() == leader.term() && matched.min(leader.commit()) > copy.last
    }

    pub(crate) fn replace_if_unnoticed(&mut self, node: NodeId) {
        if self.host(node).loss == Some(Loss::Unnoticed) {
            self.record(|| format!("node {node} has not noticed its loss"));
            let draw = self.host(node).random.next();
            self.crash(node, Crash::PowerCut);
            self.replace_directory(node, None, draw);
        }
    }
}
