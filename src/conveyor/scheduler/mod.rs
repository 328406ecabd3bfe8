//! Decides where pipelines run, and which member of a group reads which partition.
//!
//! The scheduler has no clock, no node and no network: it is given states and returns commands. What it remembers is
//! an index of the state, so that a change costs work only for the pipelines that it concerns. A new leader builds
//! that index again and goes on where the last one stopped.

mod fleet;
mod groups;
mod heartbeats;
mod kept;
mod known;
mod layout;
mod matching;
mod near_misses;
mod pools;
mod settling;
mod silence;
#[cfg(test)]
mod tests;
mod transition;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use super::description::{self, SIDECAR_LABEL, namespace_of};
use crate::router::{Id, PlacedStage, Placement, RouterCommand, RouterState, RunnerState, StateKey};
use crate::types::Micros;
use fleet::{Fleet, Member, Rank, Standing};
use groups::Groups;
pub(super) use groups::spread_command;
use heartbeats::Heartbeats;
pub(super) use heartbeats::{Heard, overdue_us};
pub(super) use kept::placed_stages;
use known::Known;
pub(super) use known::running_version;
use layout::Layout;
use matching::{Need, Offer};
pub(super) use near_misses::near_misses;
use pools::Pools;
use settling::{Progress, Retiring};
use silence::Silent;
pub(super) use silence::rests_on;
use transition::Step;

/// The time between two calls of [`Scheduler::tick`].
pub(super) const TICK: Duration = Duration::from_millis(250);
/// Work is spread once in this many ticks.
const SPREAD_TICKS: u64 = 4;
/// Each time at most this share of the work under a key moves, so that all of it could move within a minute.
const SPREAD_SHARE: usize = 60;

#[derive(Debug, Default)]
pub(super) struct Scheduler {
    heartbeats: Heartbeats,
    fleet: Fleet,
    pools: Pools,
    groups: Groups,
    /// The sidecar that each service was registered with.
    services: HashMap<Id, Id>,
    pipelines: HashMap<Id, Pipeline>,
    /// The pipelines that look for sidecars under each key.
    users: HashMap<Offer, Users>,
    /// The pipelines that have to be considered again.
    dirty: BTreeSet<Id>,
    /// The pipelines that wait for heartbeats, which are not watched. They are considered at each tick.
    settling: BTreeSet<Id>,
    /// The pipelines that only wait to let go of former runners. They are considered once one of those is settled.
    retiring: BTreeSet<Id>,
    /// The keys under which the loads may differ by more than one.
    uneven: BTreeSet<Offer>,
    /// The pipelines whose placement may still be that of an earlier release.
    unadopted: BTreeSet<Id>,
    ticks: u64,
    may_spread: bool,
}

#[derive(Debug, Default)]
struct Pipeline {
    /// The pipeline's version and stages, while it is enabled and Conveyor has described it for sidecars.
    wanted: Option<(u64, Vec<PlacedStage>)>,
    /// The sidecars whose load includes this pipeline.
    sidecars: BTreeSet<Id>,
    pools: Vec<Id>,
    /// The keys under which the pipeline is listed in `users`, and whether it could use more sidecars of each.
    offers: BTreeMap<Offer, bool>,
    retiring: Retiring,
    /// The progress of its former runners when it was last considered.
    progress: Progress,
    /// Whether all its runners are known to stem from the placed version.
    has_one_version: bool,
}

impl Pipeline {
    /// A runner that records do not pass may belong to another version, if there was one since it last had none such.
    fn note_versions(&mut self, placement: &Placement) {
        let is_wanted = self.wanted.as_ref().is_some_and(|(version, _)| *version == placement.version);
        let is_steady = placement.runners.iter().all(|runner| runner.state.is_routed());
        self.has_one_version = is_wanted && (self.has_one_version || is_steady);
    }
}

#[derive(Debug, Default)]
struct Users {
    /// These pipelines are considered when the first sidecar comes or the last one goes.
    all: BTreeSet<Id>,
    /// These pipelines could use any further sidecar.
    eager: BTreeSet<Id>,
}

/// What the scheduler has decided.
#[derive(Debug, Default)]
pub(super) struct Plan {
    /// The commands must be applied in order, or be reported as [failed](Scheduler::failed), before the next plan.
    pub(super) commands: Vec<RouterCommand>,
    /// The pipelines that were considered.
    pub(super) pipelines: Vec<Id>,
    /// Parts of pipelines that left a lost sidecar.
    pub(super) lost_moves: u64,
    /// Parts of pipelines that left a live sidecar.
    pub(super) planned_moves: u64,
    /// The pipelines that have a command. A second one would be based on an outdated placement.
    placed: BTreeSet<Id>,
}

impl Scheduler {
    /// A sidecar without a heartbeat for `lost_us` is lost.
    pub(super) fn new(state: &RouterState, lost_us: Micros, assigns_partitions: bool) -> Self {
        let mut scheduler = Self {
            heartbeats: Heartbeats::new(lost_us),
            pools: Pools::new(state),
            groups: Groups::new(assigns_partitions),
            unadopted: state.pipelines.keys().cloned().collect(),
            ..Self::default()
        };

        for id in state.sidecars.keys() {
            scheduler.note_sidecar(state, id, true);
        }
        for (id, placed) in &state.coordination.placements {
            let runners = placed.placement.runners.iter().filter(|runner| runner.state <= RunnerState::Active);
            scheduler.set_sidecars(id, runners.map(|runner| runner.sidecar_id.clone()).collect());
            scheduler.dirty.insert(id.clone());
        }
        for id in state.pipelines.keys() {
            scheduler.note_pipeline(state, id);
        }
        scheduler
    }

    /// Notes the keys of records that changed. The first call must name all services and groups.
    pub(super) fn note(&mut self, state: &RouterState, keys: &[String]) {
        for key in keys {
            match StateKey::parse(key) {
                Some(StateKey::Sidecar(id)) => {
                    self.note_sidecar(state, &Id::from(&*id), true);
                    self.note_displaced(state, &id);
                }
                Some(StateKey::Service(id)) => self.note_service(state, Id::from(&*id)),
                Some(StateKey::Pipeline(id)) => self.note_pipeline(state, &Id::from(&*id)),
                Some(StateKey::Group(id)) => self.groups.note_group(state, Id::from(&*id), self.ticks),
                _ => {}
            }
        }
    }

    /// Notes what heartbeats, and their absence, have changed.
    pub(super) fn tick(&mut self, state: &RouterState) {
        self.ticks += 1;
        for id in self.heartbeats.changed(state) {
            self.note_sidecar(state, &id, false);
        }
        self.dirty.append(&mut self.settling);
        for id in &self.retiring {
            if let Some(pipeline) = self.pipelines.get_mut(id)
                && let progress = pipeline.retiring.progress(state, &self.fleet, id, self.heartbeats.lost_us)
                && (!progress.settled.is_empty() || progress != pipeline.progress)
            {
                self.dirty.insert(id.clone());
            }
        }
        self.groups.tick(state, self.ticks);
        self.may_spread = self.ticks.is_multiple_of(SPREAD_TICKS);
    }

    /// The active time before which no sidecar becomes overdue or lost.
    pub(super) fn next_loss(&self) -> Option<Micros> {
        self.heartbeats.next_loss()
    }

    /// The number of lost sidecars.
    pub(super) fn lost(&self) -> usize {
        self.heartbeats.lost()
    }

    /// Marks the subject of a failed or rejected command, so that it is considered again.
    pub(super) fn failed(&mut self, state: &RouterState, command: RouterCommand) {
        match command {
            RouterCommand::PlacePipeline { pipeline_id, .. } => {
                if let Some(pipeline) = self.pipelines.get_mut(pipeline_id.as_str()) {
                    pipeline.has_one_version = false;
                }
                self.unadopted.insert(pipeline_id.as_str().into());
                _ = self.settling.insert(pipeline_id.into())
            }
            RouterCommand::UpdatePool { pool_id, .. } => self.pools.failed(pool_id.into()),
            RouterCommand::SpreadPartitions { group_id, .. } | RouterCommand::MovePartitions { group_id, .. } => {
                self.groups.failed(group_id.into())
            }
            RouterCommand::DeleteUnusedGroups { groups } => {
                for id in groups {
                    self.groups.note_group(state, id.into(), self.ticks);
                }
            }
            _ => {}
        }
    }

    /// Adds the next pipeline that has changed to a plan. Returns whether there was one.
    pub(super) fn consider(&mut self, state: &RouterState, plan: &mut Plan) -> bool {
        self.dirty.pop_first().inspect(|id| self.place_pipeline(state, id, None, plan)).is_some()
    }

    /// Completes a plan with all commands that the changes since the last one call for.
    pub(super) fn plan(&mut self, state: &RouterState, mut plan: Plan) -> Plan {
        while self.consider(state, &mut plan) {}
        if std::mem::take(&mut self.may_spread) {
            for offer in std::mem::take(&mut self.uneven) {
                self.spread(state, offer, &mut plan);
            }
        }

        // A pool has its members before a placement names it, and keeps them until none does.
        let [used, unused] = self.pools.plan(state, &self.fleet);
        for command in &used {
            // A smaller pool may need fewer targets.
            if let RouterCommand::UpdatePool { pool_id, left, .. } = command
                && !left.is_empty()
            {
                self.settling.extend(state.coordination.indexes.pool_users.of(pool_id).cloned());
            }
        }

        plan.commands.splice(..0, used);
        plan.commands.extend(unused);
        self.groups.plan(state, &mut plan.commands);
        plan
    }

    /// Notes the sidecars whose endpoint this one has taken. Their own records do not change.
    fn note_displaced(&mut self, state: &RouterState, id: &str) {
        if let Some(sidecar) = state.sidecars.get(id)
            && state.holder_of(&sidecar.endpoint) == Some(&sidecar.sidecar_id)
        {
            for other in state.sidecars_at(&sidecar.endpoint) {
                if self.fleet.member(other).is_some() || self.fleet.silent(other).is_some() {
                    self.note_sidecar(state, other, false);
                }
            }
        }
    }

    /// If the sidecar's record `has_changed`, it may have left its placements and pools although it looks the same.
    fn note_sidecar(&mut self, state: &RouterState, id: &Id, has_changed: bool) {
        let heard = self.heartbeats.note(state, id);
        self.note_silence(state, id);

        let standing = match heard {
            Heard::Lost => None,
            _ if state.coordination.draining.contains_key(id) => Some(Standing::Draining),
            Heard::Overdue => Some(Standing::Overdue),
            Heard::Lately => Some(Standing::Fresh),
        };
        let new = standing
            .zip(state.sidecars.get(id))
            .filter(|(_, sidecar)| state.displaced_by(sidecar).is_none())
            .map(|(standing, sidecar)| Member {
                endpoint: sidecar.endpoint.clone(),
                standing,
                is_overdue: heard == Heard::Overdue,
                offers: matching::offers(state, sidecar),
            });

        let old = self.fleet.member(id);
        if !has_changed && old == new.as_ref() {
            return;
        }

        let offers = old.into_iter().chain(&new).flat_map(|member| member.offers.keys());
        let offers = offers.filter(|offer| self.users.contains_key(offer));
        let offers: BTreeMap<_, _> = offers.map(|offer| (offer.clone(), self.fleet.supply(offer))).collect();
        self.fleet.set(id, new);

        for (offer, supply) in offers {
            let users = &self.users[&offer];
            let woken = [&users.eager, &users.all][usize::from(self.fleet.supply(&offer) != supply)];
            self.dirty.extend(woken.iter().cloned());
            self.pools.note_sidecar(id, &offer);
            self.uneven.insert(offer);
        }
        self.dirty.extend(state.coordination.indexes.runs.of(id).cloned());
    }

    /// A lost sidecar is under no key, so the pipelines that rest on it are found by its placements and pools.
    fn note_silence(&mut self, state: &RouterState, id: &Id) {
        let sidecar = state.sidecars.get(id);
        let new = sidecar.and_then(|sidecar| Silent::of(state, sidecar, self.heartbeats.lost_us));
        let old = self.fleet.silent(id);
        let indexes = &state.coordination.indexes;
        if old.is_none() && new.is_none() {
            return;
        }
        for pool in old.into_iter().chain(&new).flat_map(|silent| &silent.pools) {
            self.dirty.extend(indexes.pool_users.of(pool).cloned());
        }
        self.dirty.extend(indexes.runs.of(id).cloned());
        self.fleet.set_silent(id, new);
    }

    fn note_service(&mut self, state: &RouterState, id: Id) {
        let sidecar = state.services.get(&id).and_then(|service| {
            let labelled = service.labels.get(SIDECAR_LABEL);
            labelled.map(|label| label.as_str().into()).or(service.sidecar_id.clone())
        });
        let before = match &sidecar {
            Some(sidecar) => self.services.insert(id, sidecar.clone()),
            None => self.services.remove(&id),
        };
        for sidecar in before.iter().chain(&sidecar) {
            self.note_sidecar(state, sidecar, false);
        }
    }

    fn note_pipeline(&mut self, state: &RouterState, id: &Id) {
        let record = state.pipelines.get(id);
        let config = record.and_then(|record| record.description());
        // Other programs assign their own pipelines.
        if config.is_none() && state.placement(id).is_none() && !self.pipelines.contains_key(id) {
            return;
        }
        let enabled = record.zip(config).filter(|(record, _)| record.enabled);
        self.groups.note_pipeline(id, enabled.as_ref().map(|(_, config)| config));
        let for_sidecars = enabled.filter(|(_, config)| !config.is_run_by_host());
        let wanted = for_sidecars.map(|(record, config)| (record.version, description::stages(&config)));
        self.pipelines.entry(id.clone()).or_default().wanted = wanted;
        self.dirty.insert(id.clone());
    }

    /// Plans a pipeline's next step. With `relieved`, only if that moves a part away from this sidecar.
    fn place_pipeline(&mut self, state: &RouterState, id: &Id, relieved: Option<&Rank>, plan: &mut Plan) {
        let mut known = Known::new(state, id);
        if self.unadopted.remove(id) {
            kept::adopt(&mut known);
        }

        let pipeline = self.pipelines.entry(id.clone()).or_default();
        pipeline.note_versions(&known.placement);
        known.has_one_version = pipeline.has_one_version;
        known.progress = pipeline.retiring.progress(state, &self.fleet, id, self.heartbeats.lost_us);
        let succeeded = known.take_succeeded(&self.fleet);

        let wanted = pipeline.wanted.as_ref();
        let Some(mut next) = next(&known, &self.fleet, wanted, relieved) else {
            return;
        };
        next.is_retiring |= !succeeded.is_empty();
        transition::keep_reserved(&mut next.placement, succeeded, known.revision);
        pipeline.progress.clone_from(&known.progress);

        let offers = offers(id, wanted, &next);
        let is_wanted = wanted.is_some();

        let gone = self.set_sidecars(id, next.sidecars);
        let is_lost = |id: &&Id| self.fleet.member(id).is_none();
        let lost = gone.iter().filter(is_lost).count();
        plan.lost_moves += lost as u64;
        plan.planned_moves += (gone.len() - lost) as u64;
        self.set_offers(id, offers);

        let pipeline = self.pipelines.entry(id.clone()).or_default();
        pipeline.note_versions(&next.placement);
        let pools = std::mem::take(&mut pipeline.pools);
        pipeline.pools = self.pools.note_pipeline(id, pools, &next.placement);

        let is_empty = next.placement == Placement::default();
        if is_empty && !is_wanted {
            self.pipelines.remove(id);
        }
        if next.is_settling {
            self.settling.insert(id.clone());
        }
        if next.is_retiring {
            self.retiring.insert(id.clone())
        } else {
            self.retiring.remove(id)
        };

        plan.pipelines.push(id.clone());
        if state.placement(id).map_or(!is_empty, |now| *now != next.placement) {
            plan.placed.insert(id.clone());
            plan.commands.push(RouterCommand::PlacePipeline {
                pipeline_id: id.into(),
                placement: Box::new(next.placement),
                revision: known.revision,
            });
        }
    }

    /// Moves some of the work under a key from its busiest sidecars to its idlest.
    fn spread(&mut self, state: &RouterState, offer: Offer, plan: &mut Plan) {
        if !self.users.contains_key(&offer) || self.fleet.overloaded(&offer, None).is_none() {
            return;
        }

        let mut moves = 1 + self.fleet.load(&offer) / SPREAD_SHARE;
        // The sidecars from this one on have nothing that could move.
        let mut stuck = None;
        while moves > 0
            && let Some(from) = self.fleet.overloaded(&offer, stuck.as_ref())
        {
            let has_moved = state.coordination.indexes.runs.of(&from.id).any(|id| {
                if plan.placed.contains(id) {
                    self.uneven.insert(offer.clone());
                    return false;
                }
                self.place_pipeline(state, id, Some(&from), plan);
                plan.placed.contains(id)
            });
            if has_moved { moves -= 1 } else { stuck = Some(from) }
        }
    }

    /// Counts a pipeline for the load of these sidecars. Returns the earlier ones that others have replaced.
    fn set_sidecars(&mut self, id: &Id, sidecars: BTreeSet<Id>) -> Vec<Id> {
        let pipeline = self.pipelines.entry(id.clone()).or_default();
        for sidecar in pipeline.sidecars.symmetric_difference(&sidecars) {
            let change = if sidecars.contains(sidecar) { 1 } else { -1 };
            self.fleet.add_load(sidecar, change);
            let offers = self.fleet.member(sidecar).into_iter().flat_map(|member| member.offers.keys());
            self.uneven.extend(offers.cloned());
        }
        let new = sidecars.difference(&pipeline.sidecars).count();
        let replaced = pipeline.sidecars.difference(&sidecars).take(new).cloned().collect();
        pipeline.sidecars = sidecars;
        replaced
    }

    fn set_offers(&mut self, id: &Id, offers: BTreeMap<Offer, bool>) {
        let pipeline = self.pipelines.entry(id.clone()).or_default();
        if pipeline.offers == offers {
            return;
        }

        for offer in pipeline.offers.keys() {
            if let Some(users) = self.users.get_mut(offer) {
                users.all.remove(id);
                users.eager.remove(id);
                if users.all.is_empty() {
                    self.users.remove(offer);
                }
            }
        }

        for (offer, is_eager) in &offers {
            let users = self.users.entry(offer.clone()).or_default();
            users.all.insert(id.clone());
            users.eager.extend(is_eager.then(|| id.clone()));
        }
        pipeline.offers = offers;
    }
}

/// A pipeline's next placement.
struct Next {
    placement: Placement,
    /// The sidecars that were chosen.
    sidecars: BTreeSet<Id>,
    /// Whether it has a use for more sidecars.
    is_short: bool,
    /// Whether its next step waits for heartbeats.
    is_settling: bool,
    /// Whether it has former runners to let go of.
    is_retiring: bool,
}

/// The next placement of a pipeline that should run the `wanted` version, or nothing. `None` if a part was to leave
/// the `relieved` sidecar and cannot.
fn next(
    known: &Known<'_>,
    fleet: &Fleet,
    wanted: Option<&(u64, Vec<PlacedStage>)>,
    relieved: Option<&Rank>,
) -> Option<Next> {
    let step = Step::new(known, fleet);
    let running = &*known.placement;
    let mut waits = Vec::new();
    let kept = wanted.and_then(|(version, stages)| Some((*version, kept::inherited(known, fleet, stages)?)));
    let chosen = kept.as_ref().or(wanted).and_then(|(version, stages)| {
        match Layout::choose(fleet, known, stages) {
            Ok(layout) => Some((*version, layout)),
            // An update that cannot be placed leaves the old version running.
            Err(missing) => {
                waits = missing;
                Some((running.version, Layout::choose(fleet, known, &running.stages).ok()?))
            }
        }
    });

    let Some((version, mut layout)) = chosen else {
        let mut placement = step.stop(wanted.is_some());
        placement.waits = waits;
        if wanted.is_none() {
            placement.stages = kept::while_disabled(known, fleet);
        }
        let is_settling = placement.runners != running.runners
            || placement.runners.iter().any(|runner| wanted.is_none() || fleet.member(&runner.sidecar_id).is_some());
        return relieved.is_none().then_some(Next {
            placement,
            sidecars: BTreeSet::new(),
            is_short: true,
            is_retiring: false,
            is_settling,
        });
    };

    if relieved.is_some_and(|from| !layout.relieve(from)) {
        return None;
    }

    let goal = layout.goal(version);
    let sidecars: BTreeSet<Id> = goal.runners.iter().map(|runner| runner.sidecar_id.clone()).collect();
    let sources = goal.sources.clone();
    let mut placement = step.towards(goal, |id| layout.is_source(id));

    let states = || placement.runners.iter().map(|runner| runner.state);
    // A runner that is forgotten frees its sidecar and its address for other stages.
    let is_settling = !placement.waits.is_empty()
        || (placement.version, &placement.sources) != (version, &sources)
        || sidecars.iter().any(|id| placement.runner(id).is_none())
        || (layout.is_short && !known.progress.settled.is_empty())
        || states().any(|state| matches!(state, RunnerState::Joining | RunnerState::Replaced));
    let is_retiring = states().any(|state| state >= RunnerState::Leaving);
    let is_short = layout.is_short || !waits.is_empty();

    placement.waits.splice(..0, waits);
    Some(Next { placement, sidecars, is_short, is_settling, is_retiring })
}

/// The keys that concern a pipeline, in its wanted and its placed version, and whether it is eager there.
fn offers(id: &Id, wanted: Option<&(u64, Vec<PlacedStage>)>, next: &Next) -> BTreeMap<Offer, bool> {
    let mut offers = BTreeMap::new();
    let wanted = wanted.into_iter().flat_map(|(_, stages)| stages);
    for stage in wanted.chain(&next.placement.stages) {
        for offer in Need::new(stage, namespace_of(id)).offers() {
            *offers.entry(offer.clone()).or_default() |= stage.is_source() || next.is_short;
        }
    }
    offers
}
