//! Spreads the partitions of consumer groups, and deletes the groups that hold nothing.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use crate::conveyor::description::{namespace_of, service_of};
use crate::conveyor::partitions::{is_ours, spread};
use crate::conveyor::selector::Selector;
use crate::proto::conveyor_etl::router::PipelineConfig;
use crate::router::limits::{MAX_EXPIRED, MAX_GROUPS, MAX_PARTITIONS};
use crate::router::{GroupState, Id, RouterCommand, RouterState};

/// A group without members and offsets stays for this many ticks, 30 s, unless groups are about to run out.
const KEPT_TICKS: u64 = 120;
/// A partition beyond the parallelism gets its owner just before its first offset. It is revoked if that offset has
/// not come after this many ticks, 30 s.
const FIRST_OFFSET_TICKS: u64 = 120;

#[derive(Debug, Default)]
pub(super) struct Groups {
    /// Whether partitions are assigned here.
    assigns: bool,
    /// The partitions that pipelines ask for, by the id of a stage and by the name of its service: a group may go by
    /// either. Each number comes with the namespace of its stage.
    asked: HashMap<Id, HashMap<Id, Vec<(Id, u32)>>>,
    /// The keys of `asked` that each pipeline has.
    names: HashMap<Id, Vec<Id>>,
    /// Pairs of stage and group.
    by_stage: BTreeSet<(Id, Id)>,
    stages: HashMap<Id, Id>,
    /// The tick since which a group is unused.
    unused: BTreeMap<Id, u64>,
    /// The number of ticks for which members of a group have held partitions that it no longer has.
    surplus: BTreeMap<Id, u64>,
    /// The highest partition that each group has had from a parallelism, or had when this leader first saw it.
    highest: HashMap<Id, u32>,
    /// The groups that have to be considered again.
    dirty: BTreeSet<Id>,
    due: Vec<String>,
}

impl Groups {
    pub(super) fn new(assigns: bool) -> Self {
        Self { assigns, ..Self::default() }
    }

    pub(super) fn note_group(&mut self, state: &RouterState, id: Id, tick: u64) {
        if let Some(stage) = self.stages.remove(&id) {
            self.by_stage.remove(&(stage, id.clone()));
        }

        let group = state.groups.get(&id);
        if group.is_none_or(|group| group.members.is_empty()) {
            self.highest.remove(&id);
        }
        if group.is_some_and(|group| state.is_unused(group)) {
            self.unused.insert(id, tick);
            return;
        }

        self.unused.remove(&id);
        if let Some(group) = group {
            self.stages.insert(id.clone(), group.stage_id.clone());
            self.by_stage.insert((group.stage_id.clone(), id.clone()));
            self.dirty.insert(id);
        }
    }

    /// Notes the partitions that a pipeline asks for. `config` is `None` unless the pipeline is enabled.
    pub(super) fn note_pipeline(&mut self, id: &Id, config: Option<&PipelineConfig>) {
        for name in self.names.remove(id).unwrap_or_default() {
            self.note_stage(&name);
            if let Some(asked) = self.asked.get_mut(&name)
                && asked.remove(id).is_some()
                && asked.is_empty()
            {
                self.asked.remove(&name);
            }
        }

        for stage in config.iter().flat_map(|config| &config.stages) {
            let (bare, namespace) = Selector::parse(service_of(stage)).target(namespace_of(id));
            for name in BTreeSet::from([&*stage.id, service_of(stage), bare].map(Id::from)) {
                let asked = self.asked.entry(name.clone()).or_default();
                // Several stages of a pipeline may go by one name.
                asked.entry(id.clone()).or_default().push((namespace.into(), stage.parallelism));
                self.note_stage(&name);
                self.names.entry(id.clone()).or_default().push(name);
            }
        }
    }

    fn note_stage(&mut self, name: &Id) {
        let groups = self.by_stage.range((name.clone(), Id::from(""))..).take_while(|(stage, _)| stage == name);
        self.dirty.extend(groups.map(|(_, group)| group.clone()));
    }

    /// Finds what is due without a change of a group: renewals of leases are not watched.
    pub(super) fn tick(&mut self, state: &RouterState, tick: u64) {
        let revoking = state.coordination.revocations.keys().filter_map(|id| state.groups.get(id));
        let released = revoking.filter(|group| has_released(state, group));
        self.dirty.extend(released.map(|group| group.group_id.clone()));
        // At feature level 2 a partition can be revoked only for another member, so a surplus stays.
        if state.coordination.uses_level3 {
            for (id, ticks) in &mut self.surplus {
                *ticks += 1;
                self.dirty.insert(id.clone());
            }
        }
        let is_crowded = state.groups.len() > MAX_GROUPS / 2;
        let due = self.unused.iter().filter(|(_, since)| is_crowded || tick >= **since + KEPT_TICKS);
        self.due = due.map(|(id, _)| id.into()).collect();
    }

    pub(super) fn failed(&mut self, id: Id) {
        self.dirty.insert(id);
    }

    pub(super) fn plan(&mut self, state: &RouterState, commands: &mut Vec<RouterCommand>) {
        for id in std::mem::take(&mut self.dirty) {
            let group = state.groups.get(&id);
            let group = group.filter(|group| self.assigns && is_ours(state, group));
            let ticks = self.surplus.remove(&id).unwrap_or(0);
            commands.extend(group.and_then(|group| self.assign(state, group, ticks)));
        }
        for groups in std::mem::take(&mut self.due).chunks(MAX_EXPIRED) {
            // One that has got offsets meanwhile changes no record of a group, and would be named for ever.
            groups.iter().for_each(|id| _ = self.unused.remove(id.as_str()));
            let groups = groups.to_vec();
            commands.push(RouterCommand::DeleteUnusedGroups { groups });
        }
    }

    /// The parallelism of a group's stage. Other namespaces count only if the group's own has no such stage, since its
    /// members may run a stage that is kept from there.
    fn parallelism(&self, state: &RouterState, group: &GroupState) -> u32 {
        let members = group.members.keys().map(|member| state.service_namespace(member));
        let mut inside: BTreeSet<_> = members.chain([namespace_of(&group.group_id)]).collect();
        inside.insert("");
        let asked = self.asked.get(&group.stage_id).into_iter().flat_map(|by_pipeline| by_pipeline.values().flatten());
        let asked = asked.map(|(namespace, count)| (inside.len() == 1 || inside.contains(&**namespace), *count));
        let asked = asked.max().map(|(_, count)| count);
        asked.unwrap_or(1).clamp(1, MAX_PARTITIONS as u32)
    }

    /// The command that spreads the partitions of a group, if there is anything to move.
    fn assign(&mut self, state: &RouterState, group: &GroupState, surplus_ticks: u64) -> Option<RouterCommand> {
        let id = &group.group_id;
        let parallelism = self.parallelism(state, group);
        let owned = || group.owners.keys().copied().max().unwrap_or(0);
        let highest = self.highest.entry(id.clone()).or_insert_with(owned);
        *highest = (*highest).max(parallelism - 1);
        let highest = *highest;

        let known = state.group_offsets(id, None).map(|(_, partition, _)| partition);
        let mut partitions: BTreeSet<u32> = (0..parallelism).chain(known).collect();
        let revoked = state.coordination.revocations.get(id).filter(|_| state.coordination.uses_level3);
        let mut surplus: Vec<u32> = group.owners.keys().copied().collect();
        surplus.retain(|partition| {
            !partitions.contains(partition) && revoked.is_none_or(|all| !all.contains_key(partition))
        });
        if !surplus.is_empty() {
            self.surplus.insert(id.clone(), surplus_ticks);
            let due_after = |partition: u32| if partition > highest { FIRST_OFFSET_TICKS } else { 1 };
            partitions.extend(surplus.extract_if(.., |partition| surplus_ticks < due_after(*partition)));
        }

        let is_spread = group.assigned_generation == group.generation
            && surplus.is_empty()
            && partitions.iter().all(|partition| group.owners.contains_key(partition))
            && !has_released(state, group);
        (!is_spread).then(|| spread_command(state, group, &partitions))
    }
}

fn has_released(state: &RouterState, group: &GroupState) -> bool {
    let revoked = state.coordination.revocations.get(&group.group_id);
    revoked.is_some_and(|all| all.keys().any(|partition| state.is_released(group, *partition)))
}

/// The command that spreads these partitions over the members of a group.
pub(crate) fn spread_command(state: &RouterState, group: &GroupState, partitions: &BTreeSet<u32>) -> RouterCommand {
    let revoked = state.coordination.revocations.get(&group.group_id);
    let is_revoked = |partition| revoked.is_some_and(|all| all.contains_key(&partition));
    let group_id = (&group.group_id).into();
    let generation = group.generation + 1;
    let assignments = spread(group, partitions, is_revoked);
    if state.coordination.uses_level3 {
        RouterCommand::MovePartitions { group_id, assignments, generation }
    } else {
        RouterCommand::SpreadPartitions { group_id, assignments, generation }
    }
}
