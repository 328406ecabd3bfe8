//! Commands by seed, chosen to interact: few ids, reused names, leases at their last moment, numbers at
//! their limits, and some invalid fields.

use super::rules::Model;
use super::*;
use crate::router::limits::{MAX_ID, MAX_LEASE_MS, MAX_TYPE};
use crate::types::random::Random;

/// Shared by sidecars, services, pipelines, groups, sources, stages and names.
pub(super) const IDS: [&str; 4] = ["a", "A", "b/é", "b%"];
pub(super) const PARTITIONS: [u32; 4] = [0, 1, 2, u32::MAX];
const ENDPOINTS: [&str; 3] = ["", "one:1", "two:2"];
const HEALTH: [&str; 4] = ["healthy", "degraded", "unhealthy", "unknown"];

/// A step, after a wait in microseconds.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Apply(u64, RouterCommand),
    /// The leader proposes what is due.
    Due(u64),
    /// A new leader begins its term.
    Lead(u64),
    /// A machine that lags behind is restored from the snapshot of one that does not, and takes its place.
    Restore,
}

pub(super) struct Draw {
    random: Random,
    /// Number of ids in use, at least 2.
    ids: usize,
    /// The kind of most of its commands.
    theme: u64,
    /// Commands that the others depend on, last one first.
    first: Vec<RouterCommand>,
    last: RouterCommand,
}

impl Draw {
    pub(super) fn new(seed: u64) -> Self {
        let theme = seed % 4;
        let ids = 2 + seed as usize / 4 % (IDS.len() - 1);
        let first = IDS[..ids].iter().flat_map(|id| match theme {
            1 => vec![
                RouterCommand::JoinGroup { service_id: (*id).into(), group_id: "a".into(), stage_id: "a".into() },
                RouterCommand::register_service(*id, "sink", ""),
            ],
            2 => vec![RouterCommand::register_sidecar(*id, "", ["a"])],
            _ => Vec::new(),
        });
        Self { random: Random::new(seed), ids, theme, first: first.collect(), last: RouterCommand::Noop }
    }

    /// True once in this many `times`.
    fn rarely(&mut self, times: u64) -> bool {
        self.random.below(times) == 0
    }

    fn of<T: Clone>(&mut self, all: &[T]) -> T {
        all[self.random.below(all.len() as u64) as usize].clone()
    }

    fn id(&mut self) -> String {
        if self.rarely(400) {
            let (longest, longer) = ("x".repeat(MAX_ID), "é".repeat(MAX_ID / 2 + 1));
            self.of(&["".into(), longer, "a\nb".into(), "\u{85}".into(), longest])
        } else {
            self.of(&IDS[..self.ids]).into()
        }
    }

    fn partition(&mut self) -> u32 {
        self.of(&PARTITIONS)
    }

    fn number(&mut self) -> u64 {
        self.of(&[0, 1, 2, 3, 4, 5, u64::MAX - 1, u64::MAX])
    }

    fn endpoint(&mut self) -> String {
        self.of(&ENDPOINTS).into()
    }

    fn lease_ms(&mut self) -> u32 {
        if self.rarely(50) {
            self.of(&[1, 999, MAX_LEASE_MS, MAX_LEASE_MS + 1, u32::MAX])
        } else {
            self.of(&[0, 1000, 1000, 1001, 5000])
        }
    }

    fn word(&mut self) -> String {
        if self.rarely(50) {
            self.of(&["".into(), "Sink".into(), "É".into(), "x".repeat(MAX_TYPE + 1)])
        } else {
            self.of(&["source", "sink", "é"]).into()
        }
    }

    fn health(&mut self) -> String {
        if self.rarely(50) { self.of(&["", "Healthy"]).into() } else { self.of(&HEALTH).into() }
    }

    fn event_time(&mut self) -> Option<EventTime> {
        let nanos = if self.rarely(50) { self.of(&[-1, 1_000_000_000]) } else { self.of(&[0, 999_999_999]) };
        let seconds = self.of(&[i64::MIN, -1, 0, 1, 2, i64::MAX]);
        (!self.rarely(3)).then_some(EventTime { seconds, nanos })
    }

    fn some<T>(&mut self, most: u64, mut each: impl FnMut(&mut Self) -> T) -> Vec<T> {
        let count = self.random.below(most + 1);
        (0..count).map(|_| each(self)).collect()
    }

    fn offsets(&mut self) -> BTreeMap<u32, u64> {
        self.some(3, |draw| (draw.partition(), draw.number())).into_iter().collect()
    }

    fn by_source(&mut self) -> BTreeMap<String, BTreeMap<u32, u64>> {
        self.some(2, |draw| (draw.id(), draw.offsets())).into_iter().collect()
    }

    fn stage(&mut self) -> StageAssignment {
        let endpoint = self.endpoint();
        StageAssignment {
            stage_id: self.id(),
            target: if self.rarely(2) {
                StageTarget::Local { endpoint }
            } else {
                StageTarget::Remote { sidecar_id: self.id(), endpoint }
            },
        }
    }

    fn sidecar(&mut self) -> RouterCommand {
        let offered = |draw: &mut Self| LocalService {
            service_name: draw.id(),
            service_type: if draw.rarely(3) { String::new() } else { draw.word() },
            local_endpoint: draw.endpoint(),
        };
        RouterCommand::RegisterSidecar {
            sidecar_id: self.id(),
            endpoint: self.endpoint(),
            services: self.some(2, offered),
            pod_name: if self.rarely(8) { self.id() } else { String::new() },
            namespace: if self.rarely(8) { self.id() } else { String::new() },
            lease_ms: self.lease_ms(),
        }
    }

    fn service(&mut self) -> RouterCommand {
        RouterCommand::RegisterService {
            service_id: self.id(),
            service_type: self.word(),
            endpoint: self.endpoint(),
            service_name: if self.rarely(2) { self.id() } else { String::new() },
            labels: (self.some(2, |draw| (draw.id(), draw.endpoint())).into_iter()).collect(),
            group_id: self.rarely(3).then(|| self.id()),
            sidecar_id: (self.theme != 1 && self.rarely(2)).then(|| self.id()),
            lease_ms: self.lease_ms(),
        }
    }

    fn pipeline(&mut self, model: &Model) -> RouterCommand {
        let pipeline_id = self.id();
        let version = model.records.pipelines.get(&pipeline_id).map_or(1, |pipeline| pipeline.version);
        let config = self.of(&[vec![], vec![0], vec![0xff, 0]]);
        match self.random.below(8) {
            0 | 1 => {
                let name = if self.rarely(4) { self.id() } else { String::new() };
                RouterCommand::CreatePipeline { pipeline_id, name, config }
            }
            2 | 3 => {
                let expected = self.of(&[version, version, version.wrapping_sub(1), version + 1, 0, u64::MAX]);
                let expected_version = (!self.rarely(3)).then_some(expected);
                RouterCommand::UpdatePipeline { pipeline_id, config, expected_version }
            }
            4 | 5 => RouterCommand::EnablePipeline { pipeline_id },
            6 => RouterCommand::DisablePipeline { pipeline_id },
            _ => RouterCommand::DeletePipeline { pipeline_id },
        }
    }

    fn assignment(&mut self) -> RouterCommand {
        let (pipeline_id, sidecar_id) = (self.id(), self.id());
        if self.rarely(4) {
            RouterCommand::RevokePipeline { pipeline_id, sidecar_id }
        } else {
            RouterCommand::AssignPipeline { pipeline_id, sidecar_id, stages: self.some(2, Self::stage) }
        }
    }

    fn source(&mut self) -> RouterCommand {
        let (source_id, partition) = (self.id(), self.partition());
        match self.random.below(4) {
            0 => RouterCommand::CommitSourceOffset {
                source_id,
                partition,
                offset: self.number(),
                rewind: self.rarely(4),
            },
            1 => RouterCommand::AdvanceWatermark {
                source_id,
                partition,
                position: self.number(),
                event_time: self.event_time(),
            },
            2 => RouterCommand::SaveServiceCheckpoint {
                service_id: source_id,
                checkpoint_id: self.id(),
                data: self.of(&[vec![], vec![0xff]]),
                source_offsets: self.by_source(),
            },
            _ => {
                let mark = |draw: &mut Self| {
                    let (position, event_time) = (draw.number(), draw.event_time());
                    (draw.partition(), SourceWatermark { position, event_time })
                };
                RouterCommand::ReportSource {
                    source_id,
                    offsets: self.offsets(),
                    watermarks: self.some(3, mark).into_iter().collect(),
                }
            }
        }
    }

    fn group(&mut self, model: &Model) -> RouterCommand {
        let group_id = if self.rarely(4) { self.id() } else { "a".into() };
        let service_id = self.id();
        let group = model.records.groups.get(&group_id).cloned().unwrap_or_default();
        let current = group.generation;
        match self.random.below(12) {
            0..3 => {
                let stage_id = if self.rarely(8) { self.id() } else { "a".into() };
                RouterCommand::JoinGroup { service_id, group_id, stage_id }
            }
            3 => RouterCommand::LeaveGroup { service_id, group_id },
            4..7 => {
                // Mostly, each member gets a range of its own.
                let mut from = 0;
                let mut assignments = BTreeMap::new();
                for member in group.members {
                    let more = self.random.below(4) as u32;
                    let own: Vec<u32> = (from..from + more).rev().collect();
                    from += if self.rarely(12) { 0 } else { more };
                    if !self.rarely(4) {
                        assignments.insert(member.service_id, own);
                    }
                }
                if self.rarely(8) {
                    assignments.insert(service_id, vec![self.partition()]);
                }

                let next = current + 1;
                let generation = self.of(&[next, next, next, next, next, next, current, 0, u64::MAX]);
                RouterCommand::AssignPartitions { group_id, assignments, generation }
            }
            _ => self.commit(group_id, &group),
        }
    }

    /// Mostly by the owner of a partition, with a valid generation.
    fn commit(&mut self, group_id: String, group: &crate::proto::GroupRecord) -> RouterCommand {
        let (current, assigned) = (group.generation, group.assigned_generation);
        let stale = assigned.saturating_sub(1);
        let generation = self.of(&[current, current, current, assigned, assigned, stale, current + 1]);

        let (mut service, mut own) = (self.id(), PARTITIONS.to_vec());
        if !group.members.is_empty() && !self.rarely(6) {
            let member = self.of(&group.members);
            (service, own) = (member.service_id, member.partitions);
        }
        if own.is_empty() || self.rarely(6) {
            own = vec![self.partition()];
        }

        if self.rarely(3) {
            let source = |draw: &mut Self| {
                let offsets = draw.some(2, |draw| (draw.of(&own), draw.number()));
                (draw.id(), offsets.into_iter().collect())
            };
            return RouterCommand::CommitGroupOffsets {
                group_id,
                service_id: service,
                generation,
                offsets: self.some(2, source).into_iter().collect(),
            };
        }

        let unfenced = self.rarely(5);
        RouterCommand::CommitGroupOffset {
            group_id,
            source_id: self.id(),
            partition: self.of(&own),
            offset: self.number(),
            service_id: (!unfenced || self.rarely(8)).then_some(service),
            generation: (!unfenced || self.rarely(8)).then_some(generation),
            rewind: self.rarely(6),
        }
    }

    fn life(&mut self) -> RouterCommand {
        let id = self.id();
        match self.random.below(8) {
            0 | 1 => RouterCommand::RenewLease { service_id: id },
            2 => {
                let health = self.health();
                RouterCommand::UpdateServiceHealth { service_id: id, health }
            }
            3 | 4 => RouterCommand::UpdateSidecarHeartbeat {
                sidecar_id: id,
                timestamp: self.number(),
                health: (self.some(2, |draw| (draw.id(), draw.health())).into_iter()).collect(),
            },
            5 => RouterCommand::ExpireLeases { sidecars: self.some(3, Self::id), services: self.some(3, Self::id) },
            6 => RouterCommand::DeregisterService { service_id: id },
            _ => RouterCommand::DeregisterSidecar { sidecar_id: id },
        }
    }

    fn command(&mut self, model: &Model) -> RouterCommand {
        if let Some(command) = self.first.pop() {
            return command;
        }
        // Otherwise repeats the previous command.
        if !self.rarely(8) {
            let theme = if self.rarely(4) { self.random.below(4) } else { self.theme };
            self.last = match (theme, self.random.below(6)) {
                (0, 0..2) => self.sidecar(),
                (0, 2..4) | (1, 0) => self.service(),
                (0, _) => self.life(),
                (1, _) => self.group(model),
                (2, 0) => self.sidecar(),
                (2, 1..4) => self.assignment(),
                (2, _) => self.pipeline(model),
                _ => self.source(),
            };
        }
        self.last.clone()
    }

    /// Mostly no time, or up to the last moment of a lease, or one microsecond beyond.
    fn wait(&mut self, model: &Model) -> u64 {
        // Groups need members that do not expire.
        let still = self.theme == 1 && !self.rarely(8);
        match self.random.below(12) {
            _ if still => 0,
            0..5 => 0,
            5..8 => self.random.below(700_000),
            8 | 9 => model.until_next_deadline(),
            10 => model.until_next_deadline() + 1,
            _ => self.random.below(10_000_000),
        }
    }

    pub(super) fn step(&mut self, model: &Model) -> Step {
        let wait = self.wait(model);
        match self.random.below(40) {
            0 => Step::Lead(self.of(&[0, 1, 90_000_000])),
            1 => Step::Restore,
            2..5 => Step::Due(wait),
            _ => Step::Apply(wait, self.command(model)),
        }
    }
}
