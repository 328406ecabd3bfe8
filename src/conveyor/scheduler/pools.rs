//! Keeps the members of each pool equal to the live replicas of its source, and the silent ones that may still run.

use std::collections::{BTreeSet, HashMap};

use super::fleet::{Fleet, Match};
use super::matching::{Need, Offer};
use crate::conveyor::description::namespace_of;
use crate::router::{Id, OrderedMap, Placement, Replica, RouterCommand, RouterState};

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
    /// The members that stay although they are silent.
    silent: BTreeSet<Id>,
    /// The latest log time at which a live replica has registered.
    newest_ms: u64,
}

impl Pool {
    fn is_excluded(&self, fleet: &Fleet, sidecar: &str) -> bool {
        self.excluded.iter().any(|need| fleet.satisfies(sidecar, need))
    }

    /// The local endpoints of a live replica.
    fn endpoints(&self, fleet: &Fleet, sidecar: &str) -> Option<Vec<Id>> {
        let each = self.matches.as_ref().filter(|_| !self.is_excluded(fleet, sidecar))?.iter();
        each.map(|found| fleet.endpoint(sidecar, found).cloned()).collect()
    }

    /// The sidecars that can run the source.
    fn candidates<'a>(&'a self, fleet: &'a Fleet) -> impl Iterator<Item = &'a Id> {
        let source = self.matches.iter().flatten().take(1);
        source.flat_map(|found| fleet.candidates(found)).map(|rank| &rank.id)
    }

    /// Whether a silent member stays. Taking it out changes the routes of a live one, and its own when it returns. But
    /// the slots of dead members spread the routes unevenly, so it gives way to a successor, or once it is long lost.
    fn keeps(&self, fleet: &Fleet, sidecar: &str) -> bool {
        let is_live = |id: &Id| fleet.is_heard(id) && self.endpoints(fleet, id).is_some();
        fleet.silent(sidecar).is_some_and(|silent| {
            let seems_dead = silent.is_long_lost || self.newest_ms > silent.succeeded_after_ms;
            !(self.is_excluded(fleet, sidecar) || (seems_dead && self.candidates(fleet).any(is_live)))
        })
    }

    /// The local endpoints that these sidecars and the silent members should have. Members that stay are left out.
    fn wanted(
        &mut self,
        state: &RouterState,
        fleet: &Fleet,
        pool: &Id,
        mut sidecars: BTreeSet<Id>,
    ) -> Vec<(Id, Option<Vec<Id>>)> {
        sidecars.append(&mut self.silent);
        let mut wanted = Vec::new();
        for id in sidecars {
            let endpoints = self.endpoints(fleet, &id);
            if let Some(sidecar) = state.sidecars.get(&id).filter(|_| endpoints.is_some()) {
                self.newest_ms = self.newest_ms.max(sidecar.registered_at_ms);
            }
            wanted.push((id, endpoints));
        }

        let members = state.coordination.pools.get(pool);
        let staying = wanted.extract_if(.., |(id, endpoints)| {
            endpoints.is_none() && members.is_some_and(|members| members.contains_key(&*id)) && self.keeps(fleet, id)
        });
        self.silent = staying.map(|(id, _)| id).collect();
        wanted
    }
}

impl Pools {
    pub(super) fn new(state: &RouterState) -> Self {
        Self { touched: state.coordination.pools.keys().cloned().collect(), ..Self::default() }
    }

    pub(super) fn note_sidecar(&mut self, id: &Id, offer: &Offer) {
        self.changed.entry(offer.clone()).or_default().push(id.clone());
    }

    /// Notes that a pipeline uses the pools of this placement in place of those `before`, and returns them.
    pub(super) fn note_pipeline(&mut self, id: &Id, before: Vec<Id>, placement: &Placement) -> Vec<Id> {
        for pool_id in before {
            if let Some(pool) = self.pools.get_mut(&pool_id) {
                pool.users.remove(id);
            }
            self.touched.insert(pool_id);
        }

        for source in &placement.sources {
            let stage = |own: &Id| placement.stages.iter().find(|stage| stage.stage_id == *own);
            let stages = source.stages.iter().filter_map(stage);
            let others = placement.stages.iter();
            let others = others.filter(|stage| stage.is_source() && !source.stages.contains(&stage.stage_id));
            let pool = self.pools.entry(source.pool_id.clone()).or_insert_with(|| Pool {
                needs: stages.map(|stage| Need::new(stage, namespace_of(id))).collect(),
                excluded: others.map(|stage| Need::new(stage, namespace_of(id))).collect(),
                matches: None,
                users: BTreeSet::new(),
                silent: BTreeSet::new(),
                newest_ms: 0,
            });
            pool.users.insert(id.clone());
            self.touched.insert(source.pool_id.clone());
        }

        placement.sources.iter().map(|source| source.pool_id.clone()).collect()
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
        let mut used = Vec::new();
        let mut unused = Vec::new();
        let changed = std::mem::take(&mut self.changed);
        for id in std::mem::take(&mut self.touched) {
            let members = state.coordination.pools.get(&id).into_iter().flat_map(OrderedMap::keys);
            let Some(pool) = self.pools.get_mut(&id).filter(|pool| !pool.users.is_empty()) else {
                self.pools.remove(&id);
                update(state, &id, members.map(|member| (member.clone(), None)), &mut unused);
                continue;
            };

            let matches = pool.needs.iter().map(|need| fleet.find(need)).collect();
            let before = std::mem::replace(&mut pool.matches, matches);
            let sidecars = if before.is_some() && before == pool.matches {
                let offers = pool.needs.iter().take(1).flat_map(Need::offers);
                offers.filter_map(|offer| changed.get(offer)).flatten().cloned().collect()
            } else {
                pool.candidates(fleet).cloned().chain(members.cloned()).collect()
            };

            let wanted = pool.wanted(state, fleet, &id, sidecars);
            update(state, &id, wanted.into_iter(), &mut used);
        }
        [used, unused]
    }
}

/// Adds the commands that give these sidecars these local endpoints in a pool, or take them out of it.
fn update(
    state: &RouterState,
    pool: &Id,
    sidecars: impl Iterator<Item = (Id, Option<Vec<Id>>)>,
    commands: &mut Vec<RouterCommand>,
) {
    let members = state.coordination.pools.get(pool);
    let has = |id: &Id| Some(&*members?.get(id)?.local_endpoints);
    let changes: Vec<_> = sidecars.filter(|(id, wanted)| has(id) != wanted.as_deref()).collect();

    for chunk in changes.chunks(CHUNK) {
        let mut joined = Vec::new();
        let mut left = Vec::new();
        for (id, wanted) in chunk {
            match wanted.clone() {
                Some(local_endpoints) => joined.push(Replica { sidecar_id: id.clone(), local_endpoints }),
                None => left.push(String::from(id)),
            }
        }
        commands.push(RouterCommand::UpdatePool { pool_id: pool.into(), joined, left });
    }
}
