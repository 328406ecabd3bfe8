//! Moves partitions between the members of a group so that no two of them read one at a time.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::store::Store;
use super::{Applied, Outcome, not_found};
use crate::router::{GroupState, Id, RouterState};
use crate::types::Micros;

impl RouterState {
    /// Whether a revoked partition is free to move: its owner has renewed its lease since.
    pub(crate) fn is_released(&self, group: &GroupState, partition: u32) -> bool {
        let revoked = self.level2.revocations.get(&group.group_id);
        let since_us = revoked.and_then(|all| all.get(&partition));
        let owner = group.owners.get(&partition);
        let owner = owner.and_then(|owner| self.services.get(owner));
        (since_us.zip(owner)).is_some_and(|(since_us, owner)| owner.lease.renewed_us > *since_us)
    }
}

impl Store<'_> {
    pub(super) fn spread_partitions(
        &mut self,
        group_id: &str,
        wanted: BTreeMap<String, Vec<u32>>,
        generation: u64,
    ) -> Applied {
        let Some(group) = self.state.groups.get(group_id).cloned() else {
            return Err(not_found("group", group_id));
        };
        let earlier = self.state.level2.revocations.get(group_id);
        let (mut assignments, mut revoked) = (BTreeMap::<_, Vec<u32>>::new(), BTreeMap::new());
        for (member, partitions) in wanted {
            let mut own = Vec::new();
            for partition in partitions {
                match group.owners.get(&partition) {
                    Some(owner)
                        if *owner != *member && !self.state.is_released(&group, partition) =>
                    {
                        let since_us = earlier.and_then(|all| all.get(&partition)).copied();
                        revoked.insert(partition, since_us.unwrap_or(self.state.active_us()));
                        assignments.entry(owner.into()).or_default().push(partition);
                    }
                    _ => own.push(partition),
                }
            }
            assignments.entry(member).or_default().extend(own);
        }
        let outcome = self.assign_partitions(group_id, assignments, generation)?;
        if matches!(outcome, Outcome::Applied(_)) {
            self.set_revocations(&group.group_id, revoked);
        }
        Ok(outcome)
    }

    /// Forgets the revocations of the partitions whose owner has changed.
    pub(super) fn end_revocations(&mut self, old: &GroupState, new: &GroupState) {
        if let Some(revoked) = self.state.level2.revocations.get(&new.group_id) {
            let mut revoked = BTreeMap::clone(revoked);
            revoked.retain(|partition, _| old.owners.get(partition) == new.owners.get(partition));
            self.set_revocations(&new.group_id, revoked);
        }
    }

    fn set_revocations(&mut self, group: &Id, revoked: BTreeMap<u32, Micros>) {
        if let Some(old) = self.level2().revocations.remove(group) {
            let gone = self.hasher.revocations(group, &old);
            self.exchange(gone, 0);
        }
        if !revoked.is_empty() {
            let new = self.hasher.revocations(group, &revoked);
            self.exchange(0, new);
            (self.level2().revocations).insert(group.clone(), Arc::new(revoked));
        }
    }
}
