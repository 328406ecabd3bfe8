//! The documented rules on plain maps.

use super::records::Records;
use super::shape;
use super::*;
use crate::proto;

/// The state by the rules.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Model {
    pub(super) records: Records,
    pub(super) index: u64,
    pub(super) term: u64,
    pub(super) time_us: u64,
    /// Time between the last entry of a term and the first of the next.
    pub(super) leaderless_us: u64,
    /// All rejections: index, rule and current value.
    pub(super) refusals: Vec<(u64, &'static str, Option<u64>)>,
}

pub(super) type Applied = Result<Outcome, Rejection>;

/// `Applied` if anything changed, else `Unchanged`.
pub(super) fn outcome(changed: bool, answer: CommandOutput) -> Applied {
    Ok(if changed { Outcome::Applied(answer) } else { Outcome::Unchanged(answer) })
}

pub(super) fn missing(kind: &'static str, id: &str) -> Rejection {
    let id = id.into();
    Rejection::NotFound { kind, id }
}

pub(super) fn ids<T: AsRef<str>>(texts: impl IntoIterator<Item = T>) -> Vec<Id> {
    texts.into_iter().map(|id| id.as_ref().into()).collect()
}

pub(super) fn or<'a>(text: &'a str, default: &'a str) -> String {
    if text.is_empty() { default } else { text }.into()
}

pub(super) fn expires_at_ms(lease: &proto::Lease) -> Option<u64> {
    (lease.lease_ms > 0).then(|| lease.last_heartbeat_ms + u64::from(lease.lease_ms))
}

/// The last moment of active time before a lease expires.
fn end_us(lease: &proto::Lease) -> u64 {
    lease.renewed_us + u64::from(lease.lease_ms) * 1000
}

impl Model {
    pub(super) fn time_ms(&self) -> u64 {
        self.time_us / 1000
    }

    pub(super) fn begin_term(&mut self, at: &ApplyContext) {
        self.leaderless_us += at.time_us.saturating_sub(self.time_us);
        self.enter(at);
    }

    pub(super) fn enter(&mut self, at: &ApplyContext) {
        (self.index, self.term) = (at.index, at.term);
        self.time_us = self.time_us.max(at.time_us);
    }

    pub(super) fn apply(&mut self, at: &ApplyContext, command: &RouterCommand) -> RouterResponse {
        self.enter(at);
        let mut next = self.clone();
        let result = shape::check(command).and_then(|()| next.run(command));
        let outcome = match result {
            Ok(outcome) => {
                *self = next;
                outcome
            }
            Err(rejection) => {
                self.refusals.push((self.index, rejection.reason(), rejection.current()));
                Outcome::Rejected(rejection)
            }
        };
        RouterResponse { index: self.index, term: self.term, time_ms: self.time_ms(), duplicate: false, outcome }
    }

    /// A lease that begins now.
    pub(super) fn lease(&self, lease_ms: u32) -> Option<proto::Lease> {
        Some(proto::Lease {
            lease_ms,
            last_heartbeat_ms: self.time_ms(),
            renewed_us: self.time_us - self.leaderless_us,
            expires_at_ms: None,
        })
    }

    pub(super) fn is_over(&self, lease: Option<&proto::Lease>, time_us: u64) -> bool {
        let active_us = time_us - self.leaderless_us;
        lease.is_some_and(|lease| lease.lease_ms > 0 && active_us > end_us(lease))
    }

    /// The command of [`StateMachine::due`]: the longest expired first.
    pub(super) fn due(&self, time_us: u64) -> Option<RouterCommand> {
        let ended = |lease: Option<proto::Lease>, id: &str| {
            let end = lease.filter(|lease| self.is_over(Some(lease), time_us)).map(|lease| end_us(&lease));
            end.map(|end| (end, id.to_owned()))
        };
        let free = self.records.services.iter().filter(|(_, service)| service.sidecar_id.is_none());
        let services: BTreeSet<_> = free.filter_map(|(id, service)| ended(service.lease, id)).collect();
        let sidecars: BTreeSet<_> =
            self.records.sidecars.iter().filter_map(|(id, sidecar)| ended(sidecar.lease, id)).collect();
        let any = !sidecars.is_empty() || !services.is_empty();
        let ids = |ended: BTreeSet<(u64, String)>| ended.into_iter().map(|(_, id)| id).collect();
        any.then(|| RouterCommand::ExpireLeases { sidecars: ids(sidecars), services: ids(services) })
    }

    /// Microseconds until the last moment of the lease that expires next.
    pub(super) fn until_next_deadline(&self) -> u64 {
        let sidecars = self.records.sidecars.values().map(|sidecar| sidecar.lease);
        let services = self.records.services.values().map(|service| service.lease);
        let leases = sidecars.chain(services).flatten().filter(|lease| lease.lease_ms > 0);
        let ends = leases.map(|lease| end_us(&lease) + self.leaderless_us);
        ends.filter_map(|end| end.checked_sub(self.time_us)).min().unwrap_or(0)
    }

    fn run(&mut self, command: &RouterCommand) -> Applied {
        use RouterCommand as C;
        match command {
            C::Noop => outcome(true, CommandOutput::None),
            C::RegisterService { .. }
            | C::DeregisterService { .. }
            | C::RenewLease { .. }
            | C::UpdateServiceHealth { .. } => self.service(command),
            C::CreatePipeline { .. }
            | C::UpdatePipeline { .. }
            | C::DeletePipeline { .. }
            | C::EnablePipeline { .. }
            | C::DisablePipeline { .. } => self.pipeline(command),
            C::CommitSourceOffset { .. }
            | C::AdvanceWatermark { .. }
            | C::SaveServiceCheckpoint { .. }
            | C::ReportSource { .. } => self.source(command),
            C::JoinGroup { .. }
            | C::LeaveGroup { .. }
            | C::AssignPartitions { .. }
            | C::CommitGroupOffset { .. }
            | C::CommitGroupOffsets { .. } => self.group(command),
            C::RegisterSidecar { .. }
            | C::DeregisterSidecar { .. }
            | C::UpdateSidecarHeartbeat { .. }
            | C::AssignPipeline { .. }
            | C::RevokePipeline { .. }
            | C::ExpireLeases { .. } => self.sidecar(command),
            _ => unreachable!("the model has the commands of feature level 1"),
        }
    }
}

/// Services.
impl Model {
    fn service(&mut self, command: &RouterCommand) -> Applied {
        use RouterCommand as C;
        match command {
            C::RegisterService { .. } => self.register_service(command),
            C::DeregisterService { service_id } => {
                let there = self.records.services.contains_key(service_id);
                let groups = ids(self.remove_service(service_id));
                outcome(there, CommandOutput::ServiceDeregistered { groups })
            }
            C::RenewLease { service_id } => self.renew(service_id),
            C::UpdateServiceHealth { service_id, health } => self.service_health(service_id, health),
            _ => unreachable!(),
        }
    }

    pub(super) fn register_service(&mut self, command: &RouterCommand) -> Applied {
        let RouterCommand::RegisterService {
            service_id,
            service_type,
            endpoint,
            service_name,
            labels,
            group_id,
            sidecar_id,
            lease_ms,
        } = command
        else {
            unreachable!()
        };
        if let Some(id) = sidecar_id.as_ref().filter(|id| !self.records.sidecars.contains_key(*id)) {
            return Err(missing("sidecar", id));
        }

        let before = self.records.services.get(service_id);
        let mut now = proto::ServiceRecord {
            service_id: service_id.clone(),
            service_type: service_type.clone(),
            endpoint: endpoint.clone(),
            service_name: or(service_name, service_id),
            labels: labels.clone(),
            group_id: group_id.clone(),
            sidecar_id: sidecar_id.clone(),
            health: "healthy".into(),
            registered_at_ms: before.map_or(self.time_ms(), |before| before.registered_at_ms),
            revision: before.map_or(0, |before| before.revision),
            lease: self.lease(*lease_ms),
        };

        // A reset of its health changes the record, but the outcome is `Unchanged`.
        let same_lease = |service: &proto::ServiceRecord| service.lease.map(|lease| lease.lease_ms) == Some(*lease_ms);
        let same_but_health = before.is_some_and(|before| {
            let (health, lease) = (before.health.clone(), before.lease);
            same_lease(before) && *before == proto::ServiceRecord { health, lease, ..now.clone() }
        });
        if !same_but_health || before.is_some_and(|before| before.health != "healthy") {
            now.revision = self.index;
        }

        let answer = CommandOutput::ServiceRegistered {
            lease_ms: *lease_ms,
            revision: now.revision,
            replaced: before.is_some(),
        };
        self.records.services.insert(service_id.clone(), now);
        outcome(!same_but_health, answer)
    }

    /// Returns the groups that it left.
    pub(super) fn remove_service(&mut self, id: &str) -> Vec<String> {
        if self.records.services.remove(id).is_none() {
            return Vec::new();
        }
        let groups: Vec<String> = self.records.groups.keys().cloned().collect();
        groups.into_iter().filter(|group| self.leave(group, id)).collect()
    }

    pub(super) fn renew(&mut self, id: &str) -> Applied {
        let lease = |lease_ms| self.lease(lease_ms);
        let service = self.records.services.get(id).ok_or_else(|| missing("service", id))?;
        let own = lease(service.lease.map_or(0, |lease| lease.lease_ms));
        let sidecar = service.sidecar_id.as_ref().map(|id| &self.records.sidecars[id]);
        let counts = sidecar.map_or(own, |sidecar| sidecar.lease).expect("all have one");
        self.records.services.get_mut(id).expect("there").lease = own;
        let answer = CommandOutput::LeaseRenewed { lease_ms: counts.lease_ms, expires_at_ms: expires_at_ms(&counts) };
        outcome(true, answer)
    }

    pub(super) fn service_health(&mut self, id: &str, health: &str) -> Applied {
        let index = self.index;
        let service = self.records.services.get_mut(id).ok_or_else(|| missing("service", id))?;
        let previous = service.health.parse().expect("a health");
        let changed = service.health != health;
        if changed {
            (service.health, service.revision) = (health.into(), index);
        }
        outcome(changed, CommandOutput::Health { previous })
    }
}

/// Pipelines.
impl Model {
    pub(super) fn pipeline(&mut self, command: &RouterCommand) -> Applied {
        let (index, now_ms) = (self.index, self.time_ms());
        let pipelines = &mut self.records.pipelines;
        match command {
            RouterCommand::CreatePipeline { pipeline_id, name, config } => {
                self.create_pipeline(pipeline_id, name, config)
            }
            RouterCommand::DeletePipeline { pipeline_id } => self.delete_pipeline(pipeline_id),
            RouterCommand::UpdatePipeline { pipeline_id: id, config, expected_version } => {
                let there = pipelines.get_mut(id).ok_or_else(|| missing("pipeline", id))?;
                let current = there.version;
                // The expected version does not matter if the config is the same.
                let same = there.config == *config;
                if !same && expected_version.is_some_and(|expected| expected != current) {
                    return Err(Rejection::VersionMismatch { current });
                }
                if !same {
                    there.config = config.clone();
                    there.version += 1;
                    (there.updated_at_ms, there.revision) = (now_ms, index);
                }
                outcome(!same, CommandOutput::Pipeline { version: there.version })
            }
            RouterCommand::EnablePipeline { pipeline_id: id } | RouterCommand::DisablePipeline { pipeline_id: id } => {
                let there = pipelines.get_mut(id).ok_or_else(|| missing("pipeline", id))?;
                let enabled = matches!(command, RouterCommand::EnablePipeline { .. });
                let changed = there.enabled != enabled;
                if changed {
                    there.enabled = enabled;
                    (there.updated_at_ms, there.revision) = (now_ms, index);
                }
                outcome(changed, CommandOutput::Pipeline { version: there.version })
            }
            _ => unreachable!(),
        }
    }

    fn create_pipeline(&mut self, id: &str, name: &str, config: &[u8]) -> Applied {
        let name = or(name, id);
        let pipelines = &mut self.records.pipelines;
        if let Some(there) = pipelines.get(id) {
            let version = there.version;
            return if there.name == name && there.config == config {
                outcome(false, CommandOutput::Pipeline { version })
            } else {
                Err(Rejection::AlreadyExists { version })
            };
        }

        let record = proto::PipelineRecord {
            pipeline_id: id.into(),
            name,
            config: config.into(),
            enabled: false,
            version: 1,
            created_at_ms: self.time_us / 1000,
            updated_at_ms: self.time_us / 1000,
            revision: self.index,
        };
        pipelines.insert(id.into(), record);
        outcome(true, CommandOutput::Pipeline { version: 1 })
    }

    pub(super) fn delete_pipeline(&mut self, id: &str) -> Applied {
        let there = self.records.pipelines.remove(id).is_some();
        let sidecars = self.sidecars_of(id);
        for sidecar in &sidecars {
            self.unassign(sidecar, id);
        }
        let sidecars = ids(&sidecars);
        outcome(there || !sidecars.is_empty(), CommandOutput::PipelineDeleted { sidecars })
    }

    pub(super) fn sidecars_of(&self, pipeline: &str) -> Vec<String> {
        self.records.assignments.keys().filter(|(_, id)| id == pipeline).map(|(sidecar, _)| sidecar.clone()).collect()
    }

    pub(super) fn unassign(&mut self, sidecar: &str, pipeline: &str) -> bool {
        let pair = (sidecar.to_owned(), pipeline.to_owned());
        let there = self.records.assignments.remove(&pair).is_some();
        if there && let Some(sidecar) = self.records.sidecars.get_mut(sidecar) {
            sidecar.assignments_revision = self.index;
        }
        there
    }
}
