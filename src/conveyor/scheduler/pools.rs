//! Keeps the members of each pool equal to the live replicas of its source.

use std::collections::{BTreeSet, HashMap};

use super::fleet::{Fleet, Match};
use super::matching::{Need, Offer};
use crate::conveyor::description::namespace_of;
use crate::router::{Id, Placement, Replica, RouterCommand, RouterState};

/// Members in one command, which keeps it below the limit of its size.
const CHUNK: usize = 500;

#[derive(Debug, Default)]
pub(super) struct Pools {
    pools: HashMap<Id, Pool>,
    /// The pools to compare with the state.
    touched: BTreeSet<Id>,
    /// The sidecars that have changed since then, by their keys.
    changed: HashMap<Offer, Vec<Id>>,
}

#[derive(Debug)]
struct Pool {
    /// The needs of the stages that the pool's members run, the source first.
    needs: Vec<Need>,
    /// The needs of the pipeline's other sources. A member's table would take their records past their stages.
    excluded: Vec<Need>,
    /// The sidecars that the needs found last time. While they stay the same, only changed sidecars join or leave.
    matches: Option<Vec<Match>>,
    users: BTreeSet<Id>,
}

impl Pools {
    pub(super) fn new(state: &RouterState) -> Self {
        Self {
            touched: state.level2.pools.keys().cloned().collect(),
            ..Self::default()
        }
    }

    pub(super) fn note_sidecar(&mut self, id: &Id, offer: &Offer) {
        self.changed
            .entry(offer.clone())
            .or_default()
            .push(id.clone());
    }

    /// Notes that a pipeline uses the pools of this placement in place of those `before`, and returns them.
    pub(super) fn note_pipeline(
        &mut self,
        id: &Id,
        before: Vec<Id>,
        placement: &Placement,
    ) -> Vec<Id> {
        for pool_id in before {
            if let Some(pool) = self.pools.get_mut(&pool_id) {
                pool.users.remove(id);
            }
            self.touched.insert(pool_id);
        }
        for source in &placement.sources {
            let stage = |own: &Id| placement.stages.iter().find(|it| it.stage_id == *own);
            let stages = source.stages.iter().filter_map(stage);
            let others = placement.stages.iter();
            let others =
                others.filter(|it| it.is_source() && !source.stages.contains(&it.stage_id));
            let pool = self
                .pools
                .entry(source.pool_id.clone())
                .or_insert_with(|| Pool {
                    needs: stages.map(|it| Need::new(it, namespace_of(id))).collect(),
                    excluded: others.map(|it| Need::new(it, namespace_of(id))).collect(),
                    matches: None,
                    users: BTreeSet::new(),
                });
            pool.users.insert(id.clone());
            self.touched.insert(source.pool_id.clone());
        }
        placement
            .sources
            .iter()
            .map(|it| it.pool_id.clone())
            .collect()
    }

    /// Compares a whole pool again, since a command for it has failed.
    pub(super) fn failed(&mut self, id: Id) {
        if let Some(pool) = self.pools.get_mut(&id) {
            pool.matches = None;
        }
        self.touched.insert(id);
    }

    /// The commands for the pools in use, and those that empty the others.
    pub(super) fn plan(&mut self, state: &RouterState, fleet: &Fleet) -> [Vec<RouterCommand>; 2] {
        let (mut used, mut unused) = (Vec::new(), Vec::new());
        let changed = std::mem::take(&mut self.changed);
        for id in std::mem::take(&mut self.touched) {
            let members = state
                .level2
                .pools
                .get(&id)
                .into_iter()
                .flat_map(|it| it.keys());
            let Some(pool) = self.pools.get_mut(&id).filter(|it| !it.users.is_empty()) else {
                self.pools.remove(&id);
                update(state, &id, members.map(|it| (it, None)), &mut unused);
                continue;
            };
            let matches: Option<Vec<_>> = pool.needs.iter().map(|it| fleet.find(it)).collect();
            let sidecars: BTreeSet<&Id> = if matches.is_some() && matches == pool.matches {
                let offers = pool.needs.iter().take(1).flat_map(Need::offers);
                offers.filter_map(|it| changed.get(it)).flatten().collect()
            } else {
                let replicas = matches.iter().flatten().take(1);
                let replicas = replicas.flat_map(|it| fleet.candidates(it));
                replicas
                    .map(|it| &it.id)
                    .chain(members.collect::<Vec<_>>())
                    .collect()
            };
            let endpoints = |sidecar: &Id| {
                let is_excluded = pool.excluded.iter().any(|it| fleet.satisfies(sidecar, it));
                let each = matches.as_ref().filter(|_| !is_excluded)?.iter();
                each.map(|it| fleet.endpoint(sidecar, it).cloned())
                    .collect()
            };
            update(
                state,
                &id,
                sidecars.into_iter().map(|it| (it, endpoints(it))),
                &mut used,
            );
            pool.matches = matches;
        }
        [used, unused]
    }
}

/// Adds the commands that give these sidecars these local endpoints in a pool, or take them out of it.
fn update<'a>(
    state: &RouterState,
    pool: &Id,
    sidecars: impl Iterator<Item = (&'a Id, Option<Vec<Id>>)>,
    commands: &mut Vec<RouterCommand>,
) {
    let members = state.level2.pools.get(pool);
    let has = |id: &Id| Some(&*members?.get(id)?.local_endpoints);
    let changes: Vec<_> = sidecars
        .filter(|(id, wanted)| has(id) != wanted.as_deref())
        .collect();
    for chunk in changes.chunks(CHUNK) {
        let (mut joined, mut left) = (Vec::new(), Vec::new());
        for (id, wanted) in chunk {
            match wanted.clone() {
                Some(local_endpoints) => joined.push(Replica {
                    sidecar_id: Id::clone(id),
                    local_endpoints,
                }),
                None => left.push(String::from(*id)),
            }
        }
        commands.push(RouterCommand::UpdatePool {
            pool_id: pool.into(),
            joined,
            left,
        });
    }
}
