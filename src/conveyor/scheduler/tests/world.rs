//! A leader, and sidecars that behave like Conveyor's: they hear of their tables only at their registration and by
//! heartbeats, send batches to addresses, and run their whole table for each batch.

use std::collections::BTreeMap;

use prost::Message;

use crate::conveyor::admission::after_registration;
use crate::conveyor::answers::{Answers, Call, may_regain};
use crate::conveyor::delivery::is_withheld;
use crate::conveyor::description::SIDECAR_LEASE_MS;
use crate::conveyor::leader::batches;
use crate::conveyor::scheduler::{Heard, Plan, Scheduler};
use crate::proto::conveyor_etl::router::{Edge, PipelineConfig, ServiceSelector, Stage, StageType};
use crate::router::{LocalService, RouterCommand, RouterState, RouterStateMachine, StageAssignment, StageTarget};
use crate::state_machine::{ApplyContext, Changes, StateMachine};
use crate::types::Micros;

pub(super) const LOST_US: Micros = 30_000_000;

#[derive(Debug, Default)]
pub(super) struct Sidecar {
    pub(super) tables: BTreeMap<String, Vec<StageAssignment>>,
    pub(super) endpoint: String,
    /// The sidecar runs, but does not reach the routers before this second.
    pub(super) silent_until: u64,
    /// The sidecar was lost, and has had no answer since.
    pub(super) is_stale: bool,
    /// The second within each ten at which it sends its heartbeat.
    phase: u64,
    /// The number of answers in a row that were lost.
    pub(super) missed: u32,
    /// The sidecar sets deadlines, so it can miss an answer and keep its connection.
    pub(super) has_deadline: bool,
    /// The number of its connection. It goes through the three nodes in turn.
    pub(super) connection: u64,
    /// What each node remembers of it.
    answers: [Answers; 3],
}

impl Sidecar {
    fn call(&self) -> Call {
        Call { connection: Some(self.connection), waits: !self.has_deadline, ..Call::default() }
    }
}

pub(super) struct World {
    machine: RouterStateMachine,
    scheduler: Scheduler,
    keys: Vec<String>,
    term: u64,
    pub(super) second: u64,
    /// The sidecars that run.
    pub(super) sidecars: BTreeMap<String, Sidecar>,
    /// The scheduler's commands so far: their number and their bytes.
    pub(super) commands: usize,
    pub(super) bytes: usize,
    /// How often it has considered a pipeline.
    pub(super) considered: usize,
    pub(super) moves: u64,
    /// The most records that one batch of its commands has changed.
    pub(super) largest_batch: usize,
}

/// A service as Conveyor's sidecar reports it.
pub(super) fn generic(kind: &str) -> LocalService {
    LocalService { service_name: kind.into(), service_type: kind.into(), local_endpoint: "127.0.0.1:8080".into() }
}

/// A chain as Conveyor's operator describes it: a source, transforms, and a sink.
pub(super) fn chain(id: &str, services: &[&str]) -> PipelineConfig {
    let stages = services.iter().enumerate().map(|(nth, service)| Stage {
        id: format!("stage-{nth}"),
        stage_type: match nth {
            0 => StageType::Source,
            _ if nth + 1 == services.len() => StageType::Sink,
            _ => StageType::Transform,
        } as i32,
        service_selector: Some(ServiceSelector { service_name: (*service).to_owned(), ..ServiceSelector::default() }),
        parallelism: 1,
        ..Stage::default()
    });

    PipelineConfig {
        id: id.to_owned(),
        stages: stages.collect(),
        edges: (1..services.len()).map(|to| edge(to - 1, to)).collect(),
        ..PipelineConfig::default()
    }
}

pub(super) fn edge(from: usize, to: usize) -> Edge {
    Edge { from_stage: format!("stage-{from}"), to_stage: format!("stage-{to}"), condition: None }
}

impl World {
    pub(super) fn new() -> Self {
        let machine = RouterStateMachine::new();
        Self {
            scheduler: Scheduler::new(machine.state(), LOST_US, true),
            machine,
            keys: Vec::new(),
            term: 1,
            second: 1,
            sidecars: BTreeMap::new(),
            commands: 0,
            bytes: 0,
            considered: 0,
            moves: 0,
            largest_batch: 0,
        }
    }

    pub(super) fn state(&self) -> &RouterState {
        self.machine.state()
    }

    fn next_entry(&self) -> ApplyContext {
        let index = self.state().index() + 1;
        ApplyContext { index, term: self.term, time_us: self.second * 1_000_000 + index }
    }

    /// Returns whether the command was accepted.
    pub(super) fn apply(&mut self, command: RouterCommand) -> bool {
        let (at, mut changes) = (self.next_entry(), Changes::recording(false));
        changes.begin(at.index, at.time_us);
        let response = self.machine.apply_and_tell(&at, command, &mut changes);
        changes.end();
        self.keys.extend(changes.iter().map(|change| change.key.into_owned()));
        response.into_result().is_ok()
    }

    /// Lets the leader act on what has changed. `cut`: it is lost after this many of its commands.
    pub(super) fn schedule(&mut self, cut: Option<usize>) {
        let state = self.machine.view();
        self.scheduler.note(&state, &std::mem::take(&mut self.keys));
        let mut plan = self.scheduler.plan(&state, Plan::default());
        plan.commands.truncate(cut.unwrap_or(usize::MAX));
        let batches = batches(&state, plan.commands);
        drop(state);

        self.considered += plan.pipelines.len();
        self.moves += plan.lost_moves + plan.planned_moves;
        for batch in batches {
            let before = self.keys.len();
            for command in batch {
                let mut payload = Vec::new();
                RouterStateMachine::encode(&command, &mut payload).expect("valid");
                (self.commands, self.bytes) = (self.commands + 1, self.bytes + payload.len());
                assert!(self.apply(command.clone()), "{command:?}");
            }
            self.largest_batch = self.largest_batch.max(self.keys.len() - before);
        }

        if cut.is_some() {
            self.elect();
        }
    }

    /// Another node leads, which has restored a snapshot.
    pub(super) fn elect(&mut self) {
        let mut next = RouterStateMachine::new();
        next.restore(&mut &*self.snapshot()).expect("restores");
        assert!(next.state() == self.state());
        self.term += 1;
        self.apply(RouterCommand::Noop);
        next.begin_term(&ApplyContext { index: self.state().index(), ..self.next_entry() });
        self.machine = next;
        self.scheduler = Scheduler::new(self.state(), LOST_US, true);
        let services = self.state().services.keys().map(|id| format!("/services/{id}"));
        let groups = self.state().groups.keys().map(|id| format!("/groups/{id}"));
        self.keys = services.chain(groups).collect();
    }

    /// The cluster starts again from a backup, while the sidecars run on.
    pub(super) fn restore(&mut self, mut backup: &[u8]) {
        self.machine.restore(&mut backup).expect("restores");
        self.machine.begin_term(&self.next_entry());
        self.elect();
        for sidecar in self.sidecars.values_mut() {
            sidecar.answers = Default::default();
        }
    }

    pub(super) fn snapshot(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.machine.freeze().write(&mut bytes).expect("writes");
        bytes
    }

    /// Creates or updates a pipeline, and enables it.
    pub(super) fn put(&mut self, config: &PipelineConfig) {
        let id = || config.id.clone();
        self.apply(if self.state().pipelines.contains_key(config.id.as_str()) {
            RouterCommand::UpdatePipeline { pipeline_id: id(), config: config.encode_to_vec(), expected_version: None }
        } else {
            RouterCommand::CreatePipeline { pipeline_id: id(), name: String::new(), config: config.encode_to_vec() }
        });
        self.apply(RouterCommand::EnablePipeline { pipeline_id: id() });
    }

    /// Registers a sidecar without letting the leader act.
    pub(super) fn register(&mut self, id: &str, services: Vec<LocalService>) {
        self.register_at(id, &format!("{id}:1"), services);
    }

    pub(super) fn register_at(&mut self, id: &str, endpoint: &str, services: Vec<LocalService>) {
        self.apply(RouterCommand::RegisterSidecar {
            sidecar_id: id.into(),
            endpoint: endpoint.into(),
            services,
            pod_name: String::new(),
            namespace: String::new(),
            lease_ms: SIDECAR_LEASE_MS,
        });
        for command in after_registration(self.state(), id, LOST_US) {
            assert!(self.apply(command));
        }
        let sidecar = Sidecar { endpoint: endpoint.into(), phase: self.state().index() % 10, ..Sidecar::default() };
        self.sidecars.insert(id.to_owned(), sidecar);
    }

    /// Starts a sidecar, which gets its tables with the answer to its registration.
    pub(super) fn start(&mut self, id: &str, services: impl IntoIterator<Item = impl Into<LocalService>>) {
        self.register(id, services.into_iter().map(Into::into).collect());
        self.schedule(None);
        self.answer_registration(id);
    }

    pub(super) fn answer_registration(&mut self, id: &str) {
        let (mut tables, state) = (self.shown(id), self.machine.state());
        tables.retain(|pipeline, _| !is_withheld(state, id, pipeline));
        let sidecar = self.sidecars.get_mut(id).expect("runs");
        sidecar.tables = tables;
        sidecar.answers[0] = Answers::registered(state, &state.sidecars[id], sidecar.call());
    }

    /// The tables that the cluster shows for a sidecar.
    pub(super) fn shown(&self, id: &str) -> BTreeMap<String, Vec<StageAssignment>> {
        self.state().assignments(id).map(|table| (String::from(&table.pipeline_id), table.stages.clone())).collect()
    }

    /// The sidecars whose heartbeat is due in this second.
    pub(super) fn due(&self) -> Vec<String> {
        let is_due = |sidecar: &Sidecar| sidecar.phase == self.second % 10 && sidecar.silent_until <= self.second;
        self.sidecars.iter().filter(|(_, sidecar)| is_due(sidecar)).map(|(id, _)| id.clone()).collect()
    }

    /// A heartbeat, whose answer may be lost. Returns the number of its commands.
    pub(super) fn heartbeat(&mut self, id: &str, is_answered: bool) -> usize {
        let before = &self.state().sidecars[id];
        let previous_expiry_ms = before.lease.expires_at_ms();
        let was_silent = Heard::of(self.state(), before, LOST_US) != Heard::Lately;
        self.apply(RouterCommand::UpdateSidecarHeartbeat {
            sidecar_id: id.into(),
            timestamp: 0,
            health: BTreeMap::new(),
        });

        if was_silent && may_regain(self.state(), id) {
            self.scheduler.tick(self.machine.state());
            self.schedule(None);
        }

        let (state, sidecar) = (self.machine.state(), self.sidecars.get_mut(id).expect("runs"));
        let call = Call { previous_expiry_ms, expiry_ms: state.sidecars[id].lease.expires_at_ms(), ..sidecar.call() };
        let answers = &mut sidecar.answers[sidecar.connection as usize % 3];
        let named = answers.next(state, &state.sidecars[id], call, LOST_US);

        sidecar.connection += u64::from(!is_answered && call.waits);
        sidecar.is_stale &= !is_answered;
        sidecar.missed = if is_answered { 0 } else { sidecar.missed + 1 };
        for pipeline in named.iter().filter(|_| is_answered) {
            let table = state.sidecars[id].assignments.get(pipeline);
            match table.filter(|_| !is_withheld(state, id, pipeline)) {
                Some(table) => sidecar.tables.insert(pipeline.into(), table.stages.clone()),
                None => sidecar.tables.remove(&**pipeline),
            };
        }
        named.len()
    }

    /// A second passes for the leader.
    pub(super) fn tick(&mut self) {
        self.second += 1;
        self.apply(RouterCommand::Noop);
        let state = self.machine.state();
        for (id, sidecar) in &mut self.sidecars {
            sidecar.is_stale |= Heard::of(state, &state.sidecars[id.as_str()], LOST_US) == Heard::Lost;
        }
        for _ in 0..4 {
            self.scheduler.tick(self.machine.state());
        }
        self.schedule(None);
    }

    /// Lets time pass with heartbeats, and calls `check` after each.
    pub(super) fn run(&mut self, seconds: u64, mut check: impl FnMut(&Self)) {
        for _ in 0..seconds {
            self.tick();
            for id in self.due() {
                self.heartbeat(&id, true);
                check(self);
            }
        }
    }

    /// Pushes a batch into a sidecar. Returns the stages that it passes with their sidecars, sorted, and whether it is
    /// acknowledged. A sidecar goes on with its other routes after one has failed.
    pub(super) fn push(&self, sidecar: &str, pipeline: &str) -> (Vec<(&str, &str)>, bool) {
        let (mut passed, mut is_acknowledged) = (Vec::new(), true);
        let mut open = vec![(sidecar, 0)];
        while let Some((id, hops)) = open.pop() {
            // A batch that circles shows as stages that are passed again.
            if hops > 3 {
                continue;
            }

            let running = self.sidecars.get_key_value(id);
            let Some((id, table)) = running.and_then(|(id, sidecar)| Some((id, sidecar.tables.get(pipeline)?))) else {
                is_acknowledged = false;
                continue;
            };

            assert!(!table.is_empty(), "{id} would drop the batch");
            for route in table {
                match &route.target {
                    StageTarget::Local { .. } => passed.push((route.stage_id.as_str(), id.as_str())),
                    StageTarget::Remote { endpoint, .. } => {
                        let there = self.sidecars.iter().find(|(_, sidecar)| sidecar.endpoint == *endpoint);
                        open.push((there.map_or("", |(id, _)| id), hops + 1));
                    }
                }
            }
        }

        passed.sort_unstable();
        (passed, is_acknowledged)
    }

    /// The sidecars of an acknowledged batch, in the order of the stages.
    pub(super) fn path(&self, sidecar: &str, pipeline: &str) -> Option<Vec<&str>> {
        let (passed, is_acknowledged) = self.push(sidecar, pipeline);
        is_acknowledged.then(|| passed.into_iter().map(|(_, id)| id).collect())
    }

    pub(super) fn load(&self, sidecar: &str) -> usize {
        self.state().assignments(sidecar).count()
    }
}
