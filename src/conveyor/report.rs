//! Log and metrics of the leader's placements.

use std::collections::{HashMap, HashSet};

use metrics::{Counter, Gauge, counter, describe_counter, describe_gauge, gauge};

use super::description::is_run_by_host;
use super::scheduler::{Plan, rests_on, running_version};
use super::selector::Selector;
use crate::labels::NodeLabels;
use crate::router::{Id, RouterState, Wait};
use crate::types::Micros;

const UNPLACED: &str = "conveyor_raft_pipelines_unplaced";
const OUTDATED: &str = "conveyor_raft_pipelines_outdated";
const SILENT: &str = "conveyor_raft_pipelines_silent";
const WAITING: &str = "conveyor_raft_stage_waiting";
const LOST: &str = "conveyor_raft_sidecars_lost";
const MOVES: &str = "conveyor_raft_stage_moves_total";
/// Clients choose the labels of a waiting stage, and a series cannot be removed, so a leader makes no more than these.
const WAITING_SERIES: usize = 1000;

/// What was last reported. Its gauges return to 0 when it is dropped.
pub(super) struct Report {
    node: NodeLabels,
    /// The enabled pipelines for sidecars that do not run their current version.
    behind: HashMap<Id, Behind>,
    series: HashSet<[Id; 3]>,
    /// The services of each pipeline that are kept in other namespaces.
    kept: HashMap<Id, Vec<Id>>,
    /// The pipelines with a stage that only lost sidecars run.
    resting: HashSet<Id>,
    silent: Gauge,
    unplaced: Gauge,
    outdated: Gauge,
    lost: Gauge,
    /// Counts the moves away from lost sidecars and from live ones.
    moves: [Counter; 2],
}

#[derive(PartialEq)]
struct Behind {
    running_version: u64,
    waits: Vec<Wait>,
}

impl Report {
    pub(super) fn new(node: NodeLabels) -> Self {
        describe_gauge!(UNPLACED, "enabled pipelines that take no records");
        describe_gauge!(OUTDATED, "pipelines that run an earlier version");
        describe_gauge!(SILENT, "pipelines with a stage that only lost sidecars run");
        describe_gauge!(WAITING, "1 while a stage waits for a sidecar");
        describe_gauge!(LOST, "registered sidecars whose heartbeats have ended");
        describe_counter!(MOVES, "times that stages moved to another sidecar");

        let [unplaced, outdated, silent, lost] =
            [UNPLACED, OUTDATED, SILENT, LOST].map(|name| gauge!(name, &node.with(&[])));
        Self {
            node,
            behind: HashMap::new(),
            series: HashSet::new(),
            kept: HashMap::new(),
            resting: HashSet::new(),
            silent,
            unplaced,
            outdated,
            lost,
            moves: ["lost", "planned"].map(|reason| counter!(MOVES, &node.with(&[("reason", reason)]))),
        }
    }

    pub(super) fn lost_sidecars(&self, count: usize) {
        self.lost.set(count as f64);
    }

    /// Reports the pipelines of a plan that was applied.
    pub(super) fn update(&mut self, state: &RouterState, plan: &Plan, lost_us: Micros) {
        self.moves[0].increment(plan.lost_moves);
        self.moves[1].increment(plan.planned_moves);
        for id in &plan.pipelines {
            self.log_kept(state, id);
            self.note_silent(state, id, lost_us);

            let enabled = state.pipelines.get(id).filter(|pipeline| pipeline.enabled && !is_run_by_host(pipeline));
            let behind = enabled.and_then(|pipeline| {
                let running_version = running_version(state, pipeline);
                let waits = state.placement(id).map(|placement| placement.waits.clone());
                (running_version != pipeline.version)
                    .then(|| Behind { running_version, waits: waits.unwrap_or_default() })
            });
            if self.behind.get(id) == behind.as_ref() {
                continue;
            }

            if let Some(before) = self.behind.remove(id) {
                self.count(id, &before, -1.0);
            }

            let node = self.node.node;
            match (behind, enabled) {
                (Some(behind), _) => {
                    let running_version = behind.running_version;
                    for Wait { stage_id, service, reason } in &behind.waits {
                        tracing::warn!(node, pipeline = ?id, stage = ?stage_id, ?service, running_version,
                            "a stage waits for {reason}");
                    }
                    self.count(id, &behind, 1.0);
                    self.behind.insert(id.clone(), behind);
                }
                (None, Some(pipeline)) => {
                    tracing::info!(node, pipeline = ?id, version = pipeline.version, "the pipeline is placed");
                }
                (None, None) => {}
            }
        }
    }

    fn note_silent(&mut self, state: &RouterState, id: &Id, lost_us: Micros) {
        let node = self.node.node;
        let lost = rests_on(state, id, lost_us);
        match lost.first() {
            Some(sidecar) if self.resting.insert(id.clone()) => {
                tracing::warn!(node, pipeline = ?id, ?sidecar, others = lost.len() - 1,
                    "the pipeline rests on a silent sidecar. Its routes stay, because no live sidecar can take the \
                     stage");
            }
            None if self.resting.remove(id) => {
                tracing::info!(node, pipeline = ?id, "the pipeline no longer rests on a silent sidecar");
            }
            _ => return,
        }
        self.silent.set(self.resting.len() as f64);
    }

    fn log_kept(&mut self, state: &RouterState, id: &Id) {
        let node = self.node.node;
        let before = self.kept.remove(id).unwrap_or_default();

        for stage in state.placement(id).iter().flat_map(|placement| &placement.stages) {
            let Selector { name, kept } = Selector::parse(&stage.service);
            if kept.is_empty() {
                continue;
            }

            if !before.contains(&stage.service) {
                tracing::warn!(node, pipeline = ?id, stage = ?stage.stage_id, service = name, namespaces = ?kept,
                    "an earlier release placed this stage in another namespace. It keeps that namespace and its \
                     checkpoints until its selector changes or its own namespace offers a match");
            }
            self.kept.entry(id.clone()).or_default().push(stage.service.clone());
        }

        if !before.is_empty() && !self.kept.contains_key(id) {
            tracing::info!(node, pipeline = ?id, "the pipeline no longer keeps a stage in another namespace");
        }
    }

    /// Adds a pipeline to the gauges, or takes it out of them.
    fn count(&mut self, pipeline: &Id, behind: &Behind, change: f64) {
        match behind.running_version {
            0 => self.unplaced.increment(change),
            _ => self.outdated.increment(change),
        }
        for Wait { stage_id, service, .. } in &behind.waits {
            let series = [pipeline, stage_id, service].map(Id::clone);
            if self.series.len() < WAITING_SERIES || self.series.contains(&series) {
                let labels = [("pipeline", &**pipeline), ("stage", stage_id), ("service", service)];
                gauge!(WAITING, &self.node.with(&labels)).set(change.max(0.0));
                self.series.insert(series);
            }
        }
    }
}

impl Drop for Report {
    fn drop(&mut self) {
        for (id, behind) in std::mem::take(&mut self.behind) {
            self.count(&id, &behind, -1.0);
        }
        self.silent.set(0.0);
        self.lost.set(0.0);
    }
}
