//! Which member of a consumer group has which partitions.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use crate::router::{GroupState, Id, RouterState};

use super::description::is_conveyors;

/// Whether a group has members, all of them registered through Conveyor's registry. The partitions of other groups are
/// assigned by other programs, or not at all.
pub(super) fn is_ours(state: &RouterState, group: &GroupState) -> bool {
    let is_registered = |member: &Id| {
        let service = state.services.get(&**member);
        service.is_some_and(|service| is_conveyors(service))
    };
    !group.members.is_empty() && group.members.keys().all(is_registered)
}

/// The partitions that a member is to read: its own, without those that are being taken from it.
pub(super) fn held(state: &RouterState, group: &GroupState, service: &str) -> Vec<u32> {
    let revoked = state.coordination.revocations.get(&group.group_id);
    let own = group.members.get(service).into_iter().flat_map(|own| own.iter().copied());
    own.filter(|partition| revoked.is_none_or(|revoked| !revoked.contains_key(partition))).collect()
}

/// Partitions by member: each member keeps its own up to a fair share, and the others go to those with the fewest.
/// A partition that was revoked already is free.
pub(super) fn spread(
    group: &GroupState,
    partitions: &BTreeSet<u32>,
    is_revoked: impl Fn(u32) -> bool,
) -> BTreeMap<String, Vec<u32>> {
    let members = group.members.len();
    if members == 0 {
        return BTreeMap::new();
    }

    let share = partitions.len() / members;
    let mut larger = partitions.len() % members;
    let mut assigned = BTreeMap::new();
    let mut free = partitions.clone();
    for (member, own) in &group.members {
        let wanted = own.iter().copied().filter(|own| partitions.contains(own) && !is_revoked(*own));
        let mut kept: Vec<u32> = wanted.take(share + 1).collect();
        if kept.len() > share && larger > 0 {
            larger -= 1
        } else {
            kept.truncate(share)
        }
        for partition in &kept {
            free.remove(partition);
        }
        assigned.insert(String::from(member), kept);
    }

    let mut free: VecDeque<u32> = free.into_iter().collect();
    for own in assigned.values_mut() {
        let missing = share.saturating_sub(own.len());
        own.extend(free.drain(..missing.min(free.len())));
    }
    for own in assigned.values_mut().filter(|own| own.len() == share) {
        own.extend(free.pop_front());
    }
    assigned
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;
    use crate::router::OrderedMap;

    fn group(members: &[(&str, &[u32])]) -> GroupState {
        let members = members.iter().map(|(id, own)| ((*id).into(), Arc::from(*own)));
        GroupState {
            group_id: "g".into(),
            stage_id: "mask".into(),
            generation: 1,
            assigned_generation: 0,
            members: members.collect(),
            owners: OrderedMap::new(),
            revision: 1,
        }
    }

    #[test]
    fn every_partition_has_one_owner_and_shares_differ_by_one_at_most() {
        for members in 1..6_usize {
            for count in 0..20 {
                let names: Vec<_> = (0..members).map(|nth| format!("m{nth}")).collect();
                // The first had all until now, some of which are gone.
                let had: Vec<u32> = (0..25).collect();
                let had = |nth| if nth == 0 { &had[..] } else { &[] };
                let all: Vec<_> = names.iter().enumerate().collect();
                let all: Vec<_> = all.iter().map(|(nth, id)| (id.as_str(), had(*nth))).collect();
                let partitions: BTreeSet<u32> = (0..count).collect();
                let assigned = spread(&group(&all), &partitions, |_| false);

                let owned: Vec<u32> = assigned.values().flatten().copied().collect();
                assert_eq!(owned.len(), partitions.len());
                assert_eq!(owned.into_iter().collect::<BTreeSet<_>>(), partitions);
                let sizes = assigned.values().map(Vec::len);
                let (least, most) = (sizes.clone().min(), sizes.max());
                assert!(most.unwrap_or(0) - least.unwrap_or(0) <= 1);
            }
        }
    }

    #[test]
    fn members_keep_their_partitions_when_another_joins() {
        let before = group(&[("a", &[0, 1, 2]), ("b", &[3, 4, 5]), ("c", &[])]);
        let assigned = spread(&before, &(0..6).collect(), |_| false);
        assert_eq!(assigned["a"], [0, 1]);
        assert_eq!(assigned["b"], [3, 4]);
        assert_eq!(assigned["c"], [2, 5]);
    }
}
