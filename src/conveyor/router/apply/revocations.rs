//! Moves partitions between the members of a group so that no two of them read one at a time.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::store::Store;
use super::{Applied, Outcome, not_found};
use crate::router::state::RELEASED;
use crate::router::{GroupState, Id, RouterState};
use crate::types::Micros;

/// What frees a revoked partition whose owner stays in the group.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Release {
    /// Any later renewal of the owner's lease, which is all that feature level 2 knows.
    AnyRenewal,
    /// A renewal that names the revocation.
    OnceTold,
}

impl RouterState {
    /// Whether a revoked partition is free to move, by the rule of the feature level in use.
    #[cfg(feature = "conveyor")]
    pub(crate) fn is_released(&self, group: &GroupState, partition: u32) -> bool {
        if self.coordination.uses_level3 {
            self.is_released_by(Release::OnceTold, group, partition)
        } else {
            self.is_released_by(Release::AnyRenewal, group, partition)
        }
    }

    fn is_released_by(&self, rule: Release, group: &GroupState, partition: u32) -> bool {
        let revoked = self.coordination.revocations.get(&group.group_id);
        let since_us = revoked.and_then(|all| all.get(&partition));
        if rule == Release::OnceTold {
            return since_us == Some(&RELEASED);
        }
        let owner = group.owners.get(&partition);
        let owner = owner.and_then(|owner| self.services.get(owner));
        since_us.zip(owner).is_some_and(|(since_us, owner)| owner.lease.renewed_us > *since_us)
    }
}

impl Store<'_> {
    pub(super) fn spread_partitions(
        &mut self,
        group_id: &str,
        wanted: BTreeMap<String, Vec<u32>>,
        generation: u64,
        rule: Release,
    ) -> Applied {
        let group = self.state.groups.get(group_id).cloned().ok_or_else(|| not_found("group", group_id))?;

        let earlier = self.state.coordination.revocations.get(group_id);
        let is_held = |partition| !self.state.is_released_by(rule, &group, partition);
        // The partitions that stay with an owner that is to lose them.
        let mut staying = Vec::new();
        if rule == Release::OnceTold {
            let listed: BTreeSet<_> = wanted.values().flatten().collect();
            let dropped =
                group.owners.iter().filter(|(partition, _)| !listed.contains(partition) && is_held(**partition));
            staying.extend(dropped.map(|(partition, owner)| (*partition, owner)));
        }

        let mut assignments = wanted;
        for (member, partitions) in &mut assignments {
            partitions.retain(|&partition| {
                let owner = group.owners.get(&partition);
                let other = owner.filter(|owner| owner.as_str() != member && is_held(partition));
                staying.extend(other.map(|owner| (partition, owner)));
                other.is_none()
            });
        }

        let mut revoked = BTreeMap::new();
        for (partition, owner) in staying {
            let since_us = earlier.and_then(|all| all.get(&partition)).copied();
            revoked.insert(partition, since_us.unwrap_or(self.state.active_us()));
            assignments.entry(owner.into()).or_default().push(partition);
        }

        let outcome = self.assign_partitions(group_id, assignments, generation)?;
        if matches!(outcome, Outcome::Applied(_)) {
            self.set_revocations(&group.group_id, revoked);
        }
        Ok(outcome)
    }

    /// Frees the partitions of a member that it was `told` to give up. A partition that it has got back and lost again
    /// since then has another time of revocation.
    pub(super) fn release(&mut self, group: &str, member: &str, told: &BTreeMap<u32, Micros>) {
        let Some((group, before)) = self.state.coordination.revocations.get_key_value(group) else {
            return;
        };
        let mut revoked = BTreeMap::clone(before);
        for (partition, since_us) in told {
            let owner = self.state.partition_owner(group, *partition);
            if owner.is_some_and(|owner| owner.as_str() == member) && before.get(partition) == Some(since_us) {
                revoked.insert(*partition, RELEASED);
            }
        }
        self.set_revocations(&group.clone(), revoked);
    }

    /// Forgets the revocations of the partitions whose owner has changed.
    pub(super) fn end_revocations(&mut self, old: &GroupState, new: &GroupState) {
        if let Some(revoked) = self.state.coordination.revocations.get(&new.group_id) {
            let mut revoked = BTreeMap::clone(revoked);
            revoked.retain(|partition, _| old.owners.get(partition) == new.owners.get(partition));
            self.set_revocations(&new.group_id, revoked);
        }
    }

    fn set_revocations(&mut self, group: &Id, revoked: BTreeMap<u32, Micros>) {
        if let Some(old) = self.coordination().revocations.remove(group) {
            self.state.exchange(self.hasher.revocations(group, &old), 0);
        }
        if !revoked.is_empty() {
            self.state.exchange(0, self.hasher.revocations(group, &revoked));
            self.coordination().revocations.insert(group.clone(), Arc::new(revoked));
        }
    }
}
