//! Chooses the sidecars that should run a pipeline. [`transition`](super::transition) gets there safely.
//!
//! The stages are cut into parts. The entries run one part themselves, and each other part has its own targets. No
//! sidecar runs two parts, since it runs its whole table for each batch.

use std::collections::BTreeSet;

use super::fleet::{Fleet, Match, Rank, Standing};
use super::known::Known;
use super::matching::{Need, looked_for};
use crate::conveyor::description::namespace_of;
use crate::conveyor::selector::Selector;
use crate::router::{Id, PlacedSource, PlacedStage, Placement, Runner, RunnerState, Wait};

/// Stages that the same sidecars run, by their positions in the pipeline.
#[derive(Debug)]
struct Part {
    entry: bool,
    stages: Vec<usize>,
    sidecars: Vec<Id>,
    /// Whether it stays as it is on silent sidecars.
    rests: bool,
}

pub(super) struct Layout<'a> {
    fleet: &'a Fleet,
    known: &'a Known<'a>,
    stages: &'a [PlacedStage],
    needs: Vec<Need>,
    /// The sidecars of each stage.
    matches: Vec<Match>,
    /// The stages that the replicas of each source run, the source first.
    sources: Vec<Vec<usize>>,
    parts: Vec<Part>,
    used: BTreeSet<Id>,
    /// Whether the stages are the placed ones. Only those can rest on silent sidecars, which would hear of no others.
    is_placed: bool,
    /// Whether a part has a silent sidecar, or fewer than the replicas of the sources could use.
    pub(super) is_short: bool,
}

pub(super) fn wait(stage: &PlacedStage, reason: String) -> Wait {
    Wait {
        stage_id: stage.stage_id.clone(),
        service: Selector::parse(&stage.service).name.into(),
        reason: reason.into(),
    }
}

impl<'a> Layout<'a> {
    /// Chooses sidecars for all stages, or says which have none.
    pub(super) fn choose(fleet: &'a Fleet, known: &'a Known<'a>, stages: &'a [PlacedStage]) -> Result<Self, Vec<Wait>> {
        let namespace = namespace_of(known.pipeline);
        let needs: Vec<_> = stages.iter().map(|stage| Need::new(stage, namespace)).collect();
        let mut matches = Vec::new();
        let mut waits = Vec::new();
        let is_placed = known.placement.stages == stages;
        for (stage, need) in stages.iter().zip(&needs) {
            match fleet.find(need) {
                Some(found) => matches.push(found),
                None if is_placed && known.has_silent(fleet, &stage.stage_id) => matches.push(Match::NONE),
                None => waits.push(wait(stage, looked_for(stage, namespace))),
            }
        }
        if stages.is_empty() || !waits.is_empty() {
            return Err(waits);
        }

        let sources = (0..stages.len()).filter(|nth| stages[*nth].is_source());
        let mut layout = Self {
            fleet,
            known,
            stages,
            needs,
            is_short: matches.contains(&Match::NONE),
            matches,
            sources: sources.map(|nth| vec![nth]).collect(),
            parts: Vec::new(),
            used: BTreeSet::new(),
            is_placed,
        };

        layout.cut().map_err(|stage| {
            let reason = "a sidecar of its own: those that offer it run stages which get other records";
            vec![wait(&stages[stage], reason.to_owned())]
        })?;
        layout.add_replicas();
        Ok(layout)
    }

    /// Cuts the stages into parts, with one sidecar each. The error is a stage that fits into none.
    fn cut(&mut self) -> Result<(), usize> {
        let mut left: BTreeSet<usize> = (0..self.stages.len()).collect();
        left.retain(|nth| !self.stages[*nth].is_source());
        // The parts so far come first, since a sidecar can take other stages only after a pause.
        let mut earlier: Vec<&Runner> = self.known.placement.runners.iter().collect();
        earlier.sort_by_key(|runner| runner.state);

        if self.sources.is_empty() {
            let entry = earlier.iter().find(|runner| runner.entry);
            let stages = entry.and_then(|runner| self.positions(runner, &left));
            let stages = stages.filter(|stages| stages[0] == 0);
            if !stages.is_some_and(|stages| self.add_part(true, stages, &mut left)) {
                self.add_part(true, vec![0], &mut left).then_some(()).ok_or(0_usize)?;
            }
        }
        for runner in earlier.iter().filter(|runner| !runner.entry) {
            if let Some(stages) = self.positions(runner, &left) {
                self.add_part(false, stages, &mut left);
            }
        }

        let kept = self.parts.len();
        for stage in left.clone() {
            let is_placed = self.run_at_entries(stage, true)
                || self.extend_part(stage, kept)
                || self.add_part(false, vec![stage], &mut left)
                || self.extend_part(stage, 0)
                || self.run_at_entries(stage, false)
                || self.rest(false, &[stage], &mut left);
            is_placed.then_some(()).ok_or(stage)?;
        }
        Ok(())
    }

    /// The stages of a runner, if they are all `left` and get the same records.
    fn positions(&self, runner: &Runner, left: &BTreeSet<usize>) -> Option<Vec<usize>> {
        let position = |id: &Id| left.iter().copied().find(|stage| self.stages[*stage].stage_id == *id);
        let mut stages: Vec<usize> = runner.stages.iter().map(position).collect::<Option<_>>()?;
        stages.sort_unstable();
        let first = *stages.first()?;
        let is_alike = |stage: &usize| self.stages[*stage].fed_by == self.stages[first].fed_by;
        stages.iter().all(is_alike).then_some(stages)
    }

    fn add_part(&mut self, entry: bool, stages: Vec<usize>, left: &mut BTreeSet<usize>) -> bool {
        let mut part = Part { entry, stages, sidecars: Vec::new(), rests: false };
        let holder = self.holders(&part).into_iter().next();
        // A pod that is replaced says no goodbye, so a missed heartbeat is the first sign of it.
        let is_overdue = |sidecar: &Rank| !entry && sidecar.standing == Standing::Overdue;
        let overdue = holder.as_ref().filter(|holder| is_overdue(holder));
        let successor = overdue.and_then(|_| self.idlest(&part, usize::MAX));
        let found = successor.or(holder).or_else(|| self.pick(&part));

        let is_heard = |sidecar: &Rank| self.fleet.is_heard(&sidecar.id);
        let has_live = match &found {
            Some(sidecar) => is_heard(sidecar),
            // Live sidecars may take the stages in other parts.
            None => part.stages.iter().all(|stage| self.fleet.candidates(&self.matches[*stage]).any(is_heard)),
        };
        if !has_live && self.rest(entry, &part.stages, left) {
            return true;
        }
        let Some(sidecar) = found else {
            return false;
        };

        self.is_short |= is_overdue(&sidecar);
        left.retain(|stage| !part.stages.contains(stage));
        self.used.insert(sidecar.id.clone());
        part.sidecars.push(sidecar.id);
        self.parts.push(part);
        true
    }

    /// Leaves stages with the silent sidecars that run them, if there are any.
    fn rest(&mut self, entry: bool, stages: &[usize], left: &mut BTreeSet<usize>) -> bool {
        let mut sidecars = self.known.silent_runners(self.fleet, entry, &self.ids(stages));
        sidecars.retain(|id| !self.used.contains(id) && !self.is_source(id));
        if !self.is_placed || sidecars.is_empty() {
            return false;
        }
        self.is_short = true;
        left.retain(|stage| !stages.contains(stage));
        self.used.extend(sidecars.iter().cloned());
        self.parts.push(Part { entry, stages: stages.to_vec(), sidecars, rests: true });
        true
    }

    /// Adds a stage to one of the parts from `first` on whose sidecar can run it.
    fn extend_part(&mut self, stage: usize, first: usize) -> bool {
        let found = self.parts[first..].iter().position(|part| {
            !part.rests
                && self.can_run(&part.sidecars[0], stage)
                && self.stages[part.stages[0]].fed_by == self.stages[stage].fed_by
        });
        found.inspect(|nth| self.add_stage(first + nth, stage)).is_some()
    }

    fn add_stage(&mut self, part: usize, stage: usize) {
        self.parts[part].stages.push(stage);
        self.parts[part].stages.sort_unstable();
    }

    /// Has the entries run a stage themselves, if all replicas can, or else if some can and the others are left out.
    fn run_at_entries(&mut self, stage: usize, by_all: bool) -> bool {
        if self.sources.is_empty() {
            let can = !self.parts[0].rests && self.can_run(&self.parts[0].sidecars[0], stage);
            return can.then(|| self.add_stage(0, stage)).is_some();
        }

        let fed_by = &self.stages[stage].fed_by;
        let feeds = |own: &[usize]| fed_by.is_empty() || fed_by.contains(&self.stages[own[0]].stage_id);
        let can = self.sources.iter().filter(|own| feeds(own)).all(|own| {
            let mut replicas = self.replicas(own).peekable();
            let both = [own[0], stage].map(|stage| &self.stages[stage].stage_id);
            let rests = || self.is_placed && self.known.has_silent_entry(self.fleet, &both);
            if by_all && replicas.peek().is_some() {
                replicas.all(|id| self.can_run(id, stage))
            } else {
                replicas.any(|id| self.can_run(id, stage)) || rests()
            }
        });

        if can {
            // A sidecar of its own for this stage would let the other replicas take records too.
            self.is_short |= !by_all;
            self.sources.iter_mut().filter(|own| feeds(own)).for_each(|own| own.push(stage));
        }
        can
    }

    /// The replicas of a source that can run all of these stages, the first of which is the source.
    fn replicas<'s>(&'s self, own: &'s [usize]) -> impl Iterator<Item = &'s Id> {
        let all = self.fleet.candidates(&self.matches[own[0]]).map(|rank| &rank.id);
        all.filter(|id| own[1..].iter().all(|stage| self.can_run(id, *stage)))
    }

    /// Gives each part as many sidecars as a source has replicas, as far as there are any. It gives up none for
    /// a silent replica, whose routes may lead there.
    fn add_replicas(&mut self) {
        for nth in 0..self.parts.len() {
            if self.parts[nth].rests {
                continue;
            }

            let most = self.parts[nth].stages.iter().map(|stage| self.stages[*stage].replicas).max().unwrap_or(1);
            let counts = self.sources.iter().map(|own| self.replicas(own).take(most as usize).count());
            let mut holders = self.holders(&self.parts[nth]);
            if self.fleet.is_heard(&self.parts[nth].sidecars[0]) {
                holders.retain(|holder| self.fleet.is_heard(&holder.id));
            }
            let kept = self.known.entries().min(most as usize).min(1 + holders.len());
            let wanted = counts.max().map_or(1, |live| live.max(kept));

            let mut holders = holders.into_iter();
            while self.parts[nth].sidecars.len() < wanted {
                let Some(next) = holders.next().or_else(|| self.idlest(&self.parts[nth], usize::MAX)) else {
                    self.is_short = true;
                    break;
                };
                self.used.insert(next.id.clone());
                self.parts[nth].sidecars.push(next.id);
            }
        }
    }

    /// Moves a sidecar's part to one that has at least two pipelines less, if there is one.
    pub(super) fn relieve(&mut self, from: &Rank) -> bool {
        let Some(nth) = self.parts.iter().position(|part| part.sidecars.contains(&from.id)) else {
            return false;
        };
        let Some(to) = self.idlest(&self.parts[nth], from.load - 2) else {
            return false;
        };
        self.parts[nth].sidecars.retain(|id| *id != from.id);
        self.parts[nth].sidecars.push(to.id);
        true
    }

    fn can_run(&self, sidecar: &str, stage: usize) -> bool {
        self.fleet.endpoint(sidecar, &self.matches[stage]).is_some()
    }

    /// Whether a source may push records into this sidecar, which rules it out as a target.
    pub(super) fn is_source(&self, sidecar: &str) -> bool {
        self.sources.iter().any(|own| self.fleet.satisfies(sidecar, &self.needs[own[0]]))
    }

    fn fits(&self, sidecar: &Id, part: &Part) -> bool {
        !self.used.contains(sidecar)
            && part.stages.iter().all(|stage| self.can_run(sidecar, *stage))
            && !self.is_source(sidecar)
    }

    fn ids(&self, stages: &[usize]) -> Vec<Id> {
        stages.iter().map(|stage| self.stages[*stage].stage_id.clone()).collect()
    }

    /// The runners in one of these states that could run a part without a pause, by their rank.
    fn runners(&self, part: &Part, states: &[RunnerState]) -> Vec<Rank> {
        let stages = self.ids(&part.stages);
        let runners = self.known.placement.runners.iter().filter(|runner| {
            let id = &runner.sidecar_id;
            states.contains(&runner.state) && !self.known.conflicts(id, part.entry, &stages) && self.fits(id, part)
        });
        let mut ranks: Vec<_> = runners.filter_map(|runner| self.fleet.rank(&runner.sidecar_id)).collect();
        ranks.sort_unstable();
        ranks
    }

    /// The sidecars that were chosen for a part before. They keep it unless they are overdue.
    fn holders(&self, part: &Part) -> Vec<Rank> {
        self.runners(part, &[RunnerState::Joining, RunnerState::Active])
    }

    /// Picks a sidecar for a part that has none: of those with the best standing, the one that can begin soonest.
    fn pick(&self, part: &Part) -> Option<Rank> {
        let stages = self.ids(&part.stages);
        let fitting = || {
            let candidates = self.fleet.candidates(&self.matches[part.stages[0]]);
            candidates.filter(|candidate| self.fits(&candidate.id, part))
        };
        let former = self.runners(part, &RunnerState::ALL);
        let free = fitting().find(|candidate| !self.known.conflicts(&candidate.id, part.entry, &stages));
        let choices = [former.first(), free, fitting().next()];
        choices.into_iter().flatten().min_by_key(|choice| choice.standing).cloned()
    }

    /// The fresh sidecar with the least load, at most `load`, that could run a part without a pause.
    fn idlest(&self, part: &Part, load: usize) -> Option<Rank> {
        let stages = self.ids(&part.stages);
        let candidates = self.fleet.candidates(&self.matches[part.stages[0]]);
        let mut idle =
            candidates.take_while(|candidate| candidate.standing == Standing::Fresh && candidate.load <= load);
        let is_free = |id: &Id| self.fits(id, part) && !self.known.conflicts(id, part.entry, &stages);
        idle.find(|candidate| is_free(&candidate.id)).cloned()
    }

    /// The placement once every sidecar has taken up its part.
    pub(super) fn goal(&self, version: u64) -> Placement {
        let runners = self.parts.iter().flat_map(|part| {
            part.sidecars.iter().filter_map(|id| {
                if part.rests {
                    return Some(Runner { state: RunnerState::Active, ..self.known.placement.runner(id)?.clone() });
                }
                let endpoint = |stage: &usize| self.fleet.endpoint(id, &self.matches[*stage]).cloned();
                Some(Runner {
                    sidecar_id: id.clone(),
                    endpoint: self.fleet.member(id)?.endpoint.clone(),
                    entry: part.entry,
                    state: RunnerState::Active,
                    stages: self.ids(&part.stages),
                    local_endpoints: part.stages.iter().map(endpoint).collect::<Option<_>>()?,
                })
            })
        });

        let source = |own: &Vec<usize>| PlacedSource { pool_id: self.pool_id(own), stages: self.ids(own) };
        // A sidecar with several sources has one table for all of them, so such sidecars form a pool of their own.
        let mut all = self.sources.concat();
        all.sort_unstable_by_key(|stage| (!self.stages[*stage].is_source(), *stage));
        all.dedup();
        let shared = (self.sources.len() > 1).then_some(&all);

        Placement {
            version,
            stages: self.stages.to_vec(),
            sources: self.sources.iter().chain(shared).map(source).collect(),
            runners: runners.collect(),
            waits: Vec::new(),
        }
    }

    /// Pipelines whose entries run the same services share a pool. Its id is a hash, since the names may be long.
    fn pool_id(&self, own: &[usize]) -> Id {
        let mut key = namespace_of(self.known.pipeline).to_owned();
        let sources = self.sources.iter().map(|stages| &stages[0]);
        for (mark, stage) in own.iter().map(|stage| ("\0", stage)).chain(sources.map(|source| ("\n", source))) {
            let stage = &self.stages[*stage];
            key.extend([mark, &stage.service, mark, &stage.service_type]);
        }
        format!("{:032x}", xxhash_rust::xxh3::xxh3_128(key.as_bytes())).into()
    }
}
