//! The records of feature levels 2 and 3. There are none until a command of their level is applied, so that a state
//! which older releases have to read has their digest and their snapshots.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::{Pairs, RouterState};
use crate::router::{Id, OrderedMap, Placement};
use crate::types::{LogIndex, Micros, Term};

/// A sidecar has had a change after this many heartbeats: the answer to the first carries it, and the second shows that
/// the sidecar went on.
pub(crate) const CONFIRMED: u8 = 2;
/// A change is in this many answers, unless one of them is proved to have arrived.
pub(crate) const REPEATED: u8 = 6;
/// The label that tells one registration of a service from the next.
pub(crate) const REGISTRATION_LABEL: &str = "conveyor-etl/registration";
/// Replaces the time of a revocation once the owner has shown that it was told.
pub(crate) const RELEASED: Micros = 0;

/// What coordinates the fleet: where stages run, what is being delivered or revoked, and what is remembered of removed
/// services and groups.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct Coordination {
    /// Whether a command of level 2 or later has been applied.
    pub(crate) uses_level2: bool,
    /// Whether a command of level 3 has been applied.
    pub(crate) uses_level3: bool,
    /// The placement of each pipeline. The assignments of these pipelines are exactly their derived tables.
    pub(crate) placements: OrderedMap<Id, Arc<Placed>>,
    /// The members of each pool, by sidecar.
    pub(crate) pools: OrderedMap<Id, OrderedMap<Id, PoolMember>>,
    /// What has to be delivered to each sidecar.
    pub(crate) deliveries: OrderedMap<Id, Delivery>,
    /// The sidecars that an operator has drained.
    pub(crate) draining: OrderedMap<Id, ()>,
    /// The active time at which a partition was revoked from its present owner, or
    /// [`RELEASED`], by group and partition.
    pub(crate) revocations: OrderedMap<Id, Arc<BTreeMap<u32, Micros>>>,
    /// The names that the services with a checkpoint had when they were removed, by service.
    pub(crate) checkpoint_names: OrderedMap<Id, Id>,
    /// The namespaces that those services had, from level 3 on.
    pub(crate) checkpoint_namespaces: OrderedMap<Id, Id>,
    /// The sidecar that last claimed each address, from level 3 on. It stays while any sidecar is registered there.
    pub(crate) endpoint_holders: OrderedMap<Id, Id>,
    /// The highest generation of the deleted groups in each [`bucket`].
    pub(crate) retired: OrderedMap<u32, u64>,
    pub(crate) indexes: CoordinationIndexes,
}

/// Derived from the records.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CoordinationIndexes {
    /// Pipelines by their runners.
    pub(crate) runs: Pairs,
    /// Pools by member.
    pub(crate) pools_of: Pairs,
    /// Pipelines by pool.
    pub(crate) pool_users: Pairs,
    /// The sidecars that have not had a pipeline's last change, by pipeline.
    pub(crate) unconfirmed: Pairs,
    /// The inverse of `checkpoint_names`.
    pub(crate) checkpoints_by_name: Pairs,
}

/// A placement, and the index of its last change.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Placed {
    pub(crate) placement: Placement,
    pub(crate) revision: LogIndex,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct PoolMember {
    /// Selects the member's targets. The slots of a pool have no gaps, so its routes spread evenly.
    pub(crate) slot: u32,
    pub(crate) local_endpoints: Arc<[Id]>,
}

/// The changed and revoked tables that a sidecar is still told of.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Delivery {
    /// The term of its last heartbeat.
    pub(crate) term: Term,
    /// The number of heartbeats since the change, by pipeline. From level 3 on, a revocation stays above [`REPEATED`].
    pub(crate) pipelines: OrderedMap<Id, u8>,
}

/// Deleted groups share 65,536 records of their generations, which bounds the state. Most new groups still start at 1.
pub(crate) fn bucket(group: &str) -> u32 {
    crc32fast::hash(group.as_bytes()) & 0xffff
}

impl CoordinationIndexes {
    pub(crate) fn placement(&mut self, pipeline: &Id, placement: &Placement, change: fn(&mut Pairs, &Id, &Id)) {
        for runner in &placement.runners {
            change(&mut self.runs, &runner.sidecar_id, pipeline);
        }
        for source in &placement.sources {
            change(&mut self.pool_users, &source.pool_id, pipeline);
        }
    }

    pub(super) fn rebuild(records: &Coordination) -> Self {
        let mut indexes = Self::default();
        for (pipeline, placed) in &records.placements {
            indexes.placement(pipeline, &placed.placement, Pairs::add);
        }
        for (pool, members) in &records.pools {
            members.keys().for_each(|sidecar| indexes.pools_of.add(sidecar, pool));
        }
        for (sidecar, delivery) in &records.deliveries {
            for (pipeline, _) in delivery.pipelines.iter().filter(|(_, heartbeats)| **heartbeats < CONFIRMED) {
                indexes.unconfirmed.add(pipeline, sidecar);
            }
        }
        for (service, name) in &records.checkpoint_names {
            indexes.checkpoints_by_name.add(name, service);
        }
        indexes
    }
}

impl Coordination {
    /// The highest feature level of the commands that have been applied.
    pub(crate) fn level_in_use(&self) -> u32 {
        1 + u32::from(self.uses_level2) + u32::from(self.uses_level3)
    }

    /// The heartbeats of a sidecar since its table of a pipeline changed, while it is still told of that.
    pub(crate) fn heartbeats_since(&self, sidecar: &str, pipeline: &str) -> Option<u8> {
        let delivery = self.deliveries.get(sidecar)?;
        delivery.pipelines.get(pipeline).copied()
    }

    /// The sidecars that a placement may give a table, some of them twice.
    pub(crate) fn holders<'a>(&'a self, placement: &'a Placement) -> impl Iterator<Item = &'a Id> {
        let pools = placement.sources.iter().filter_map(|source| self.pools.get(&source.pool_id));
        let runners = placement.runners.iter().map(|runner| &runner.sidecar_id);
        runners.chain(pools.flat_map(OrderedMap::keys))
    }
}

impl RouterState {
    /// Where a pipeline runs, as the leader has decided. Pipelines that other programs assign have no placement.
    pub fn placement(&self, pipeline: &str) -> Option<&Placement> {
        Some(&self.coordination.placements.get(pipeline)?.placement)
    }
}
