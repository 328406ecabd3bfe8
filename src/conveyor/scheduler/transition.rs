//! The next step from a pipeline's placement towards the one that it should have.
//!
//! Sidecars learn their tables a heartbeat apart, so a batch meets any mixture of old and new ones. Four rules make it
//! pass each stage once or be refused:
//!
//! 1. An entry's table names all the targets of a batch, so it may change at any time.
//! 2. A target keeps its stages for as long as it has a table. It gets other stages, or becomes an entry, only once
//!    its table is revoked and every live sidecar has heard so. A target without a table refuses the batch.
//! 3. Routes move to a target that has had its table, unless the old target is overdue or lost, or nothing runs yet.
//!    The old one keeps its table until the entries have heard of the move.
//! 4. Batches go to addresses, so the second rule also binds the next sidecar at a target's address. A revoked runner
//!    stays in the placement, with that address, for as long as a route may lead there, also that of a lost entry.

use std::collections::BTreeSet;

use super::fleet::Fleet;
use super::known::{Known, takes_records};
use super::layout::wait;
use super::matching::Need;
use crate::conveyor::delivery::predecessors;
use crate::conveyor::description::namespace_of;
use crate::router::RunnerState::{Active, Joining, Leaving, Replaced, Revoked};
use crate::router::{Id, Placement, Runner, is_same_address};

/// One step of a pipeline.
pub(super) struct Step<'a> {
    known: &'a Known<'a>,
    fleet: &'a Fleet,
    next: Placement,
}

impl<'a> Step<'a> {
    pub(super) fn new(known: &'a Known<'a>, fleet: &'a Fleet) -> Self {
        let mut next = Placement::clone(&known.placement);
        next.waits.clear();
        next.runners.retain(|runner| known.revision == 0 || *runner != barred(&runner.sidecar_id));
        Self { known, fleet, next }
    }

    /// Takes all tables away. A pipeline that `may_resume` remembers its stages, and its lost sidecars, which then
    /// need no pause when they return.
    pub(super) fn stop(mut self, may_resume: bool) -> Placement {
        self.next.revoke_all();
        if !may_resume {
            self.next.version = 0;
            self.next.stages = Vec::new();
        }
        let state = self.known.state;
        let fleet = self.fleet;
        self.finish(|id| may_resume && fleet.member(id).is_none() && state.sidecars.contains_key(id));
        self.next
    }

    /// Moves towards `goal`. `is_source` says whether a sidecar is a replica of one of its sources.
    pub(super) fn towards(mut self, goal: Placement, is_source: impl Fn(&str) -> bool) -> Placement {
        let mut lost = Vec::new();
        for nth in 0..self.next.runners.len() {
            let runner = &self.next.runners[nth];
            if !self.still_runs(runner) || (!runner.entry && is_source(&runner.sidecar_id)) {
                lost.extend(runner.state.is_routed().then(|| runner.stages.clone()));
                self.next.runners[nth].state = Revoked;
            } else if runner.state.is_routed()
                && !self.fleet.is_heard(&runner.sidecar_id)
                && goal.runner(&runner.sidecar_id).is_none()
            {
                lost.push(runner.stages.clone());
            }
        }

        if !self.revoke_conflicts(&goal) {
            self.advance(goal, lost);
        }
        self.finish(|_| false);
        self.bar_sources(is_source);
        self.next
    }

    /// Keeps this pipeline's table from the replicas of a source that have a former target's address. They stay in
    /// their pool, which other pipelines share.
    fn bar_sources(&mut self, is_source: impl Fn(&str) -> bool) {
        let state = self.known.state;
        let former = self.next.runners.iter().filter(|runner| runner.state == Revoked);
        let newcomers: BTreeSet<&Id> = former.flat_map(|runner| state.sidecars_at(&runner.endpoint)).collect();
        for id in newcomers {
            if is_source(id)
                && self.next.runner(id).is_none()
                && predecessors(&self.next, &state.sidecars[id]).next().is_some()
            {
                self.next.runners.push(barred(id));
                let source = self.next.stages.iter().find(|stage| stage.is_source());
                self.next.waits.extend(source.map(|stage| wait(stage, reused_address(self.known, id))));
            }
        }
    }

    /// Whether a runner may be alive and, if records pass it, still has the services of its stages.
    fn still_runs(&self, runner: &Runner) -> bool {
        if self.fleet.is_only_silent(runner) {
            return true;
        }
        let id = &runner.sidecar_id;
        let namespace = namespace_of(self.known.pipeline);
        let own = self.next.stages.iter();
        let mut own = own.filter(|stage| runner.state.is_routed() && runner.stages.contains(&stage.stage_id));
        self.fleet.member(id).is_some_and(|member| member.endpoint == runner.endpoint)
            && own.all(|stage| self.fleet.satisfies(id, &Need::new(stage, namespace)))
    }

    /// Revokes the tables of the sidecars that need another role. Returns whether the goal has to wait for any.
    fn revoke_conflicts(&mut self, goal: &Placement) -> bool {
        for wanted in &goal.runners {
            let id = &wanted.sidecar_id;
            if !self.known.conflicts(id, wanted.entry, &wanted.stages) {
                continue;
            }
            match self.next.runners.iter_mut().find(|runner| runner.sidecar_id == *id) {
                Some(runner) => runner.state = Revoked,
                None if self.known.has_table(id) => self.next.sources.clear(),
                None => {}
            }

            let reason = match self.known.predecessor(id, wanted.entry, &wanted.stages) {
                None if self.known.reserved_for(id).is_none() => {
                    format!("the heartbeats which show that the earlier table of {id:?} is no longer used")
                }
                _ => reused_address(self.known, id),
            };
            let stages = goal.stages.iter().filter(|stage| wanted.stages.contains(&stage.stage_id));
            self.next.waits.extend(stages.map(|stage| wait(stage, reason.clone())));
        }
        !self.next.waits.is_empty()
    }

    /// `lost` holds the stages of each runner that records passed until this step.
    fn advance(&mut self, goal: Placement, mut lost: Vec<Vec<Id>>) {
        let known = &*self.known.placement;
        let state = self.known.state;
        let was_running = takes_records(state, known);
        let is_same = was_running && has_same_parts(known, &goal);
        let is_ready = |wanted: &Runner| {
            let id = &wanted.sidecar_id;
            let has_table = self.next.runner(id).is_some_and(|runner| runner.state != Revoked);
            wanted.entry || (has_table && (self.known.has_confirmed(id) || self.fleet.member(id).is_none()))
        };
        // Other parts begin all at once: an entry cannot route to some of the old and some of the new ones.
        let switches = is_same || !takes_records(state, &self.next) || goal.runners.iter().all(is_ready);

        let mut wanted = goal.runners;
        wanted.retain(|runner| switches || !runner.entry);
        for runner in &mut wanted {
            let routed = self.next.runner(&runner.sidecar_id).filter(|runner| runner.state.is_routed());
            let mut fills_a_gap = || {
                let gap = lost.iter().position(|stages| *stages == runner.stages);
                gap.map(|nth| lost.swap_remove(nth)).is_some()
            };
            match routed {
                Some(_) if switches => {}
                Some(old) => runner.local_endpoints.clone_from(&old.local_endpoints),
                None if switches && (!is_same || is_ready(runner) || fills_a_gap()) => {}
                None => runner.state = Joining,
            }
        }

        self.retire(&wanted, switches);
        self.merge(wanted);
        if switches {
            let next = &mut self.next;
            next.version = goal.version;
            next.stages = goal.stages;
            next.sources = goal.sources;
        }
    }

    /// Steps down the runners that are not wanted.
    fn retire(&mut self, wanted: &[Runner], switches: bool) {
        let mut joining: Vec<&Runner> = wanted.iter().filter(|runner| runner.state == Joining).collect();
        for runner in &mut self.next.runners {
            if wanted.iter().any(|other| other.sidecar_id == runner.sidecar_id) {
                continue;
            }

            let mut is_awaited = || {
                let replacement = joining.iter().position(|other| other.stages == runner.stages);
                replacement.map(|nth| joining.swap_remove(nth)).is_some()
            };
            let is_deserted = !self.fleet.is_heard(&runner.sidecar_id)
                && wanted.iter().any(|other| other.state == Active && other.stages == runner.stages);
            runner.state = match runner.state {
                Joining => Revoked,
                Active | Replaced if runner.entry => [Active, Revoked][usize::from(switches)],
                Active | Replaced if !switches || (!is_deserted && is_awaited()) => Replaced,
                Active | Replaced => Leaving,
                state @ (Leaving | Revoked) => state,
            };
        }
    }

    /// Puts a new runner beside the one that it replaces, so that the routes to all others stay as they are.
    fn merge(&mut self, wanted: Vec<Runner>) {
        let mut taken: BTreeSet<Id> = wanted.iter().map(|runner| runner.sidecar_id.clone()).collect();
        let runners = &mut self.next.runners;
        for new in wanted {
            if let Some(old) = runners.iter_mut().find(|runner| runner.sidecar_id == new.sidecar_id) {
                let has_moved = !old.entry && old.endpoint != new.endpoint;
                let old = std::mem::replace(old, new);
                runners.extend(has_moved.then(|| vacated(old, self.known.revision)));
                continue;
            }

            let replaced = runners.iter().position(|old| {
                let before = self.known.placement.runner(&old.sidecar_id);
                before.is_some_and(|before| before.state.is_routed() && before.stages == new.stages)
                    && taken.insert(old.sidecar_id.clone())
            });
            runners.insert(replaced.unwrap_or(runners.len()), new);
        }
    }

    /// Revokes the tables that no route leads to any more. Forgets the runners that all sidecars know to have none,
    /// except those that `keeps` names.
    fn finish(&mut self, keeps: impl Fn(&str) -> bool) {
        self.next.runners.retain_mut(|runner| {
            if !self.known.progress.settled.contains(&runner.sidecar_id) {
                return true;
            }
            let before = self.known.placement.runner(&runner.sidecar_id);
            match (before.map(|before| before.state), runner.state) {
                (Some(Revoked), Revoked) => return keeps(&runner.sidecar_id),
                (Some(Leaving), Leaving) => runner.state = Revoked,
                _ => {}
            }
            true
        });
    }
}

/// Puts back the runners of [`Known::take_succeeded`], unless a target has taken their place and guards the address.
pub(super) fn keep_reserved(next: &mut Placement, former: Vec<Runner>, revision: u64) {
    for old in former {
        let takes_place = |new: &Runner| {
            !new.entry
                && (new.state != Revoked || new.sidecar_id == old.sidecar_id)
                && is_same_address(&new.endpoint, &old.endpoint)
        };
        if !next.runners.iter().any(takes_place) {
            let is_named = next.runner(&old.sidecar_id).is_some();
            next.runners.push(if is_named { vacated(old, revision) } else { old });
        }
    }
}

fn reused_address(known: &Known<'_>, sidecar: &Id) -> String {
    if let Some(entry) = known.reserved_for(sidecar) {
        return format!(
            "the lost sidecar {entry:?}, which may still send batches for another stage to the address of \
             {sidecar:?}; if its pod has stopped, remove it with `sidecars remove`"
        );
    }
    format!("the heartbeats which show that batches for an earlier sidecar no longer go to the address of {sidecar:?}")
}

/// A runner whose only effect is that this sidecar gets no table.
fn barred(sidecar: &Id) -> Runner {
    Runner {
        sidecar_id: sidecar.clone(),
        endpoint: "".into(),
        entry: false,
        state: Revoked,
        stages: Vec::new(),
        local_endpoints: Vec::new(),
    }
}

/// Stands for the address that a target has left. A placement names each sidecar once, so it needs an id of its own.
fn vacated(old: Runner, revision: u64) -> Runner {
    let hash = xxhash_rust::xxh3::xxh3_64(old.sidecar_id.as_bytes());
    Runner { sidecar_id: format!("vacated-{revision}-{hash:x}").into(), state: Revoked, ..old }
}

/// Whether two placements differ only in the sidecars that run their parts.
fn has_same_parts(one: &Placement, other: &Placement) -> bool {
    fn parts(placement: &Placement) -> BTreeSet<(bool, &[Id])> {
        let routed = placement.runners.iter().filter(|runner| runner.state.is_routed());
        routed.map(|runner| (runner.entry, &*runner.stages)).collect()
    }
    one.stages == other.stages && one.sources == other.sources && parts(one) == parts(other)
}
