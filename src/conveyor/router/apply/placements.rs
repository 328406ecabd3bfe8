//! Placements, pools and drained sidecars. Each change here derives anew the tables that depend on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::store::Store;
use super::{Applied, CommandOutput, Rejection, at_most, limits, not_found, outcome, unchanged};
use crate::router::state::{Pairs, Placed, PoolMember, Tables};
use crate::router::{Id, Placement, Replica, RunnerState, SidecarState};
use crate::state_machine::Cause;

impl Store<'_> {
    pub(super) fn change_pool(&mut self, pool: &Id, joined: Vec<Replica>, left: &[String]) -> Applied {
        let pools = &self.state.coordination.pools;
        if !pools.contains_key(pool) {
            at_most("pools", pools.len() + 1, limits::MAX_SERVICES)?;
        }
        outcome(self.update_pool(pool, joined, left.iter().map(String::as_str)), CommandOutput::None)
    }

    pub(super) fn drain_sidecar(&mut self, id: &str, is_draining: bool) -> Applied {
        let sidecar = self.sidecar(id).ok_or_else(|| not_found("sidecar", id))?;
        let changed = self.set_draining(&sidecar.sidecar_id, is_draining);
        if changed {
            // Watchers of the sidecar, the scheduler among them, hear of it by its revision.
            self.put_sidecar(SidecarState { revision: self.state.clock.index, ..SidecarState::clone(&sidecar) });
        }
        outcome(changed, CommandOutput::None)
    }

    pub(super) fn place_pipeline(&mut self, pipeline: &Id, placement: Placement, revision: u64) -> Applied {
        let placements = &self.state.coordination.placements;
        let old = placements.get(pipeline);
        let current = old.map_or(0, |old| old.revision);
        if current != revision {
            return Err(Rejection::VersionMismatch { current });
        }
        if old.is_some_and(|old| old.placement == placement) {
            return unchanged(CommandOutput::None);
        }

        if old.is_none() {
            // The placement of a deleted pipeline stays until its sidecars have heard of that.
            at_most("placements", placements.len() + 1, 2 * limits::MAX_PIPELINES)?;
        }
        for runner in &placement.runners {
            let id = &runner.sidecar_id;
            if runner.state != RunnerState::Revoked && !self.state.sidecars.contains_key(id) {
                return Err(not_found("sidecar", id));
            }
        }

        self.put_placement(pipeline, placement);
        outcome(true, CommandOutput::None)
    }

    fn put_placement(&mut self, pipeline: &Id, placement: Placement) {
        self.take_placement(pipeline);
        let mut holders: BTreeSet<Id> = self.state.sidecars_of(pipeline).cloned().collect();
        holders.extend(self.state.coordination.holders(&placement).cloned());
        let placed = Arc::new(Placed { placement, revision: self.state.clock.index });
        if placed.placement != Placement::default() {
            self.state.exchange(0, self.hasher.placement(pipeline, &placed));
            let records = self.coordination();
            records.indexes.placement(pipeline, &placed.placement, Pairs::add);
            records.placements.insert(pipeline.clone(), Arc::clone(&placed));
        }
        self.derive_tables(pipeline, &placed, &holders);
    }

    /// Removes a placement and leaves its tables, which are ordinary assignments from then on.
    pub(super) fn take_placement(&mut self, pipeline: &str) {
        let Some((pipeline, placed)) = self.placed(pipeline) else {
            return;
        };
        self.state.exchange(self.hasher.placement(&pipeline, &placed), 0);
        let records = self.coordination();
        records.placements.remove(&pipeline);
        records.indexes.placement(&pipeline, &placed.placement, Pairs::take);
    }

    /// Changes the placement of a pipeline, if it has one.
    pub(super) fn change_placement(&mut self, pipeline: &str, change: impl FnOnce(&mut Placement)) {
        let Some((pipeline, placed)) = self.placed(pipeline) else {
            return;
        };
        let mut placement = placed.placement.clone();
        change(&mut placement);
        if placement != placed.placement {
            self.put_placement(&pipeline, placement);
        }
    }

    fn placed(&self, pipeline: &str) -> Option<(Id, Arc<Placed>)> {
        let (id, placed) = self.state.coordination.placements.get_key_value(pipeline)?;
        Some((id.clone(), Arc::clone(placed)))
    }

    fn derive_tables(&mut self, pipeline: &Id, placed: &Placed, sidecars: &BTreeSet<Id>) {
        let mut tables = Tables::new(pipeline, placed);
        for sidecar in sidecars {
            let table = tables.of(&self.state.coordination, sidecar);
            self.set_assignment(sidecar, pipeline, table);
        }
    }

    /// Returns whether anything changed.
    fn update_pool<'a>(&mut self, pool: &Id, joined: Vec<Replica>, left: impl IntoIterator<Item = &'a str>) -> bool {
        let mut changed = self.leave_pool(pool, left);
        for replica in joined {
            let Some((sidecar, _)) = self.state.sidecars.get_key_value(&replica.sidecar_id) else {
                continue;
            };
            let sidecar = sidecar.clone();
            let members = self.state.coordination.pools.get(pool);
            let old = members.and_then(|members| members.get(&sidecar));
            let next = members.map_or(0, |members| members.len() as u32);
            let new =
                PoolMember { slot: old.map_or(next, |old| old.slot), local_endpoints: replica.local_endpoints.into() };
            if old != Some(&new) {
                self.set_member(pool, &sidecar, Some(new));
                changed.insert(sidecar);
            }
        }

        let users = self.state.coordination.indexes.pool_users.of(pool);
        let users: Vec<_> = users.filter_map(|pipeline| self.placed(pipeline)).collect();
        for (pipeline, placed) in users {
            self.derive_tables(&pipeline, &placed, &changed);
        }
        !changed.is_empty()
    }

    /// Removes members, and moves the last ones into their slots. Returns both.
    fn leave_pool<'a>(&mut self, pool: &Id, left: impl IntoIterator<Item = &'a str>) -> BTreeSet<Id> {
        let before = self.state.coordination.pools.get(pool).cloned().unwrap_or_default();
        let left: BTreeMap<&Id, &PoolMember> = left.into_iter().filter_map(|id| before.get_key_value(id)).collect();

        let mut changed = BTreeSet::new();
        let len = (before.len() - left.len()) as u32;
        let mut last = before.iter().filter(|(id, member)| member.slot >= len && !left.contains_key(id));
        for (&sidecar, &&PoolMember { slot, .. }) in &left {
            self.set_member(pool, sidecar, None);
            changed.insert(sidecar.clone());
            if slot < len
                && let Some((other, member)) = last.next()
            {
                let moved = PoolMember { slot, ..member.clone() };
                self.set_member(pool, other, Some(moved));
                changed.insert(other.clone());
            }
        }
        changed
    }

    fn set_member(&mut self, pool: &Id, sidecar: &Id, new: Option<PoolMember>) {
        let records = self.coordination();
        let mut members = records.pools.remove(pool).unwrap_or_default();
        let old = members.set(sidecar, new.clone());
        if !members.is_empty() {
            records.pools.insert(pool.clone(), members);
        }

        match (&old, &new) {
            (None, Some(_)) => records.indexes.pools_of.add(sidecar, pool),
            (Some(_), None) => records.indexes.pools_of.take(sidecar, pool),
            _ => {}
        }

        let mut hash = |member| self.hasher.pool_member(pool, sidecar, &member);
        self.state.exchange(old.map_or(0, &mut hash), new.map_or(0, &mut hash));
    }

    /// Takes a sidecar out of all placements and pools: it is gone, or what they say of its services is outdated.
    pub(super) fn withdraw(&mut self, sidecar: &str) {
        let indexes = &self.state.coordination.indexes;
        let pipelines: Vec<Id> = indexes.runs.of(sidecar).cloned().collect();
        let pools: Vec<Id> = indexes.pools_of.of(sidecar).cloned().collect();
        let why = self.changes.set_cause(Cause::Cascade);
        for pool in &pools {
            self.update_pool(pool, Vec::new(), [sidecar]);
        }
        for pipeline in &pipelines {
            self.change_placement(pipeline, |placement| {
                for runner in placement.runners.iter_mut().filter(|runner| runner.sidecar_id == sidecar) {
                    runner.state = RunnerState::Revoked;
                }
            });
        }
        self.changes.set_cause(why);
    }

    /// Returns whether that is a change.
    pub(super) fn set_draining(&mut self, sidecar: &Id, is_draining: bool) -> bool {
        if self.state.coordination.draining.contains_key(sidecar) == is_draining {
            return false;
        }
        let hash = self.hasher.draining(sidecar);
        if is_draining {
            self.coordination().draining.insert(sidecar.clone(), ());
            self.state.exchange(0, hash);
        } else {
            self.coordination().draining.remove(sidecar);
            self.state.exchange(hash, 0);
        }
        true
    }
}
