//! The observer of a seeded run, which sees every disk, also those that were wiped.

use std::collections::{BTreeMap, HashMap};

use super::disk::{Disk, Image, Item};
use super::driver::Checked;
use super::invariants::{History, LastStep, Property, became_durable, require};
use crate::core::RaftCore;
use crate::types::{HardState, Incarnation, LogIndex, ReplicaId, Term};

#[derive(Clone, Copy, Debug, Default)]
struct Seen {
    life: u64,
    step: LastStep,
    durable: HardState,
}

/// Facts that outlive crashes and wipes.
#[derive(Debug, Default)]
pub(crate) struct Observer {
    history: History,
    /// The only cluster's genesis.
    genesis: Option<Incarnation>,
    cells: HashMap<(LogIndex, Term), u64>,
    seen: BTreeMap<ReplicaId, Seen>,
    /// Last durable image of wiped replicas: their promises still hold.
    graves: BTreeMap<ReplicaId, Image>,
}

impl Observer {
    pub(crate) fn committed(&self) -> LogIndex {
        self.history.committed.len() as LogIndex
    }

    pub(crate) fn elections(&self) -> usize {
        self.history.leaders.len()
    }

    pub(crate) fn bury(&mut self, who: ReplicaId, image: &Image) {
        self.graves.insert(who, image.clone());
    }

    /// `log_matching`, at every append: equal index and term mean equal logs up to there.
    pub(crate) fn appended(&mut self, who: ReplicaId, index: LogIndex, item: Item) {
        if index == 1 {
            // A founder that is wiped in time may found anew. The hashes of all later entries cover this one.
            return;
        }
        let cell = self.cells.entry((index, item.term)).or_insert(item.hash);
        assert_eq!(*cell, item.hash, "log_matching: {who} holds another history at {}.{index}", item.term);
    }

    pub(crate) fn became_durable(&mut self, who: ReplicaId, image: &Image) -> Checked {
        let durable = &mut self.seen.entry(who).or_default().durable;
        became_durable(who.node, std::mem::replace(durable, image.hard), image.hard)
    }

    pub(crate) fn elected(&mut self, core: &RaftCore, disk: &Disk, living: &[(ReplicaId, &Disk)]) -> Checked {
        let me = core.me();
        let mut newest = core.configurations().iter().rev().take(2);
        let votes = newest.any(|(_, configuration)| configuration.is_voter(me));
        require(votes, || format!("{me} leads and is no voter"))?;
        let genesis = *self.genesis.get_or_insert(core.genesis());
        require(genesis == core.genesis(), || format!("{me} leads another history"))?;
        self.history.elected(core, disk, |property| quorum_has(core, living, &self.graves, property))
    }

    pub(crate) fn commits(
        &mut self,
        core: &RaftCore,
        log: &Image,
        to: LogIndex,
        living: &[(ReplicaId, &Disk)],
    ) -> Checked {
        self.history.commits(core, log, to, |property| quorum_has(core, living, &self.graves, property))
    }

    pub(crate) fn observe(&mut self, core: &RaftCore, life: u64, disk: &Disk) -> Checked {
        let seen = self.seen.entry(core.me()).or_default();
        if std::mem::replace(&mut seen.life, life) != life {
            seen.step.restart();
        }
        seen.step.advance(core, disk)
    }
}

fn quorum_has(
    leader: &RaftCore,
    living: &[(ReplicaId, &Disk)],
    graves: &BTreeMap<ReplicaId, Image>,
    property: Property<'_>,
) -> bool {
    let configuration = leader.configuration().expect("a leader has one");
    configuration.is_quorum(|who| {
        let disk = living.iter().find(|(replica, _)| *replica == who);
        let image = disk.map(|(_, disk)| &disk.durable);
        image.or_else(|| graves.get(&who)).is_some_and(property)
    })
}
