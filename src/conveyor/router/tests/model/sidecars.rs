//! The rules of sidecars, assignments and the expiry of leases.

use super::records::stage;
use super::rules::{Applied, Model, expires_at_ms, ids, missing, or, outcome};
use super::*;
use crate::proto;

impl Model {
    pub(super) fn sidecar(&mut self, command: &RouterCommand) -> Applied {
        use RouterCommand as C;
        match command {
            C::RegisterSidecar { .. } => self.register_sidecar(command),
            C::DeregisterSidecar { sidecar_id } => {
                let there = self.records.sidecars.contains_key(sidecar_id);
                let gone = Box::new(self.remove_sidecar(sidecar_id));
                outcome(there, CommandOutput::SidecarDeregistered(gone))
            }
            C::UpdateSidecarHeartbeat { sidecar_id, timestamp, health } => {
                self.heartbeat(sidecar_id, *timestamp, health)
            }
            C::AssignPipeline { pipeline_id, sidecar_id, stages } => {
                self.assign_pipeline(pipeline_id, sidecar_id, stages)
            }
            C::RevokePipeline { pipeline_id, sidecar_id } => self.revoke(pipeline_id, sidecar_id),
            C::ExpireLeases { sidecars, services } => self.expire(sidecars, services),
            _ => unreachable!(),
        }
    }

    pub(super) fn register_sidecar(&mut self, command: &RouterCommand) -> Applied {
        let RouterCommand::RegisterSidecar { sidecar_id: id, endpoint, services, pod_name, namespace, lease_ms } =
            command
        else {
            unreachable!()
        };

        let (own_namespace, own_pod) = id.split_once('/').unwrap_or_default();
        let before = self.records.sidecars.get(id);
        let registered_at_ms = before.map_or(self.time_ms(), |before| before.registered_at_ms);
        let kept = before.cloned().unwrap_or_default();

        let service = |service: &LocalService| proto::SidecarService {
            service_name: service.service_name.clone(),
            service_type: or(&service.service_type, "unknown"),
            local_endpoint: service.local_endpoint.clone(),
            health: "healthy".into(),
        };
        let mut now = proto::SidecarRecord {
            endpoint: endpoint.clone(),
            pod_name: or(pod_name, own_pod),
            namespace: or(namespace, own_namespace),
            services: services.iter().map(service).collect(),
            lease: self.lease(*lease_ms),
            sidecar_id: id.clone(),
            registered_at_ms,
            ..kept.clone()
        };

        let lease = kept.lease.filter(|lease| lease.lease_ms == *lease_ms);
        let same = kept == proto::SidecarRecord { lease, ..now.clone() };
        if !same {
            now.revision = self.index;
        }

        let revision = now.revision;
        let lost = &local_endpoints(&kept) - &local_endpoints(&now);
        self.records.sidecars.insert(id.clone(), now);
        let (assignments, dropped) = self.drop_lost(id, &lost);

        let answer = CommandOutput::SidecarRegistered {
            lease_ms: *lease_ms,
            revision,
            assignments: ids(assignments),
            dropped: ids(dropped),
        };
        outcome(!same, answer)
    }

    /// Splits assignments: those that stay, and those to lost local endpoints.
    fn drop_lost(&mut self, id: &str, lost: &BTreeSet<String>) -> (Vec<String>, Vec<String>) {
        use proto::stage_target::Target;
        let is_lost = |stage: &proto::StageAssignment| {
            let target = stage.target.as_ref().and_then(|target| target.target.as_ref());
            matches!(target, Some(Target::Local(local)) if lost.contains(&local.endpoint))
        };
        let own = self.records.assignments.iter().filter(|((sidecar, _), _)| sidecar == id);
        let own = own.map(|((_, pipeline), table)| (pipeline.clone(), table.stages.iter().any(is_lost)));
        let (dropped, stay): (Vec<_>, Vec<_>) = own.partition(|(_, dropped)| *dropped);
        for (pipeline, _) in &dropped {
            self.unassign(id, pipeline);
        }
        let names = |list: Vec<(String, bool)>| list.into_iter().map(|(id, _)| id).collect();
        (names(stay), names(dropped))
    }

    fn bound(&self, sidecar: &str) -> Vec<String> {
        let bound = self.records.services.iter().filter(|(_, service)| service.sidecar_id.as_deref() == Some(sidecar));
        bound.map(|(id, _)| id.clone()).collect()
    }

    pub(super) fn remove_sidecar(&mut self, id: &str) -> Deregistered {
        if self.records.sidecars.remove(id).is_none() {
            return Deregistered::default();
        }

        let services = self.bound(id);
        let groups: BTreeSet<String> = services.iter().flat_map(|service| self.remove_service(service)).collect();
        let all = std::mem::take(&mut self.records.assignments).into_iter();
        let (own, others): (BTreeMap<_, _>, BTreeMap<_, _>) = all.partition(|((sidecar, _), _)| sidecar == id);
        self.records.assignments = others;

        let users = self.records.assignments.iter();
        let users = users.filter(|(_, table)| remote_targets(&table.stages).any(|target| target == id));
        let users = users.map(|((sidecar, pipeline), _)| SidecarPipeline {
            sidecar_id: (&**sidecar).into(),
            pipeline_id: (&**pipeline).into(),
        });

        Deregistered {
            services: ids(services),
            groups: ids(groups),
            pipelines: ids(own.keys().map(|(_, pipeline)| pipeline)),
            remote_users: users.collect(),
        }
    }

    pub(super) fn heartbeat(&mut self, id: &str, timestamp: u64, health: &BTreeMap<String, String>) -> Applied {
        let mut sidecar = self.records.sidecars.get(id).cloned().ok_or_else(|| missing("sidecar", id))?;
        let renewed = |lease: Option<proto::Lease>| self.lease(lease.map_or(0, |lease| lease.lease_ms));
        let news = |name: &str, is: &str| health.get(name).filter(|word| **word != is);

        (sidecar.lease, sidecar.timestamp) = (renewed(sidecar.lease), timestamp);
        for service in &mut sidecar.services {
            if let Some(word) = news(&service.service_name, &service.health) {
                (service.health, sidecar.revision) = (word.clone(), self.index);
            }
        }

        let mut services = Vec::new();
        for id in self.bound(id) {
            let mut service = self.records.services[&id].clone();
            service.lease = renewed(service.lease);
            if let Some(word) = news(&service.service_name, &service.health) {
                (service.health, service.revision) = (word.clone(), self.index);
            }
            services.push((id, service));
        }

        let answer = CommandOutput::Heartbeat {
            expires_at_ms: sidecar.lease.as_ref().and_then(expires_at_ms),
            assignments_revision: sidecar.assignments_revision,
        };
        self.records.services.extend(services);
        self.records.sidecars.insert(id.to_owned(), sidecar);
        outcome(true, answer)
    }

    pub(super) fn assign_pipeline(&mut self, pipeline: &str, id: &str, stages: &[StageAssignment]) -> Applied {
        if !self.records.sidecars.contains_key(id) {
            return Err(missing("sidecar", id));
        }
        let mut named = BTreeSet::new();
        if let Some(twice) = stages.iter().find(|stage| !named.insert(&stage.stage_id)) {
            let (kind, id) = ("stage", twice.stage_id.clone());
            return Err(Rejection::Duplicate { kind, id });
        }

        let key = (id.to_owned(), pipeline.to_owned());
        let now = proto::PipelineAssignment {
            pipeline_id: pipeline.to_owned(),
            stages: stages.iter().map(stage).collect(),
            revision: self.index,
        };
        let targets: BTreeSet<&str> = remote_targets(&now.stages).collect();
        let known = &self.records.sidecars;
        let unknown_targets = ids(targets.into_iter().filter(|id| !known.contains_key(*id)));

        let before = self.records.assignments.get(&key);
        let same = before.filter(|before| before.stages == now.stages);
        let revision = same.map_or(self.index, |before| before.revision);
        let changed = same.is_none();
        if changed {
            self.records.assignments.insert(key, now);
            let sidecar = self.records.sidecars.get_mut(id).expect("there");
            sidecar.assignments_revision = revision;
        }

        let answer = CommandOutput::PipelineAssigned { revision, unknown_targets };
        outcome(changed, answer)
    }

    pub(super) fn revoke(&mut self, pipeline: &str, id: &str) -> Applied {
        let changed = self.unassign(id, pipeline);
        let sidecar = self.records.sidecars.get(id);
        let revision = sidecar.map_or(0, |sidecar| sidecar.assignments_revision);
        outcome(changed, CommandOutput::PipelineRevoked { revision })
    }

    /// Services that were bound to these sidecars come first.
    pub(super) fn expire(&mut self, sidecars: &[String], services: &[String]) -> Applied {
        let sorted = |ids: &[String]| BTreeSet::from_iter(ids.iter().cloned());
        let (mut gone_sidecars, mut gone_services) = (Vec::new(), Vec::new());

        for id in sorted(sidecars) {
            let record = self.records.sidecars.get(&id);
            if record.is_some_and(|sidecar| self.is_over(sidecar.lease.as_ref(), self.time_us)) {
                gone_services.extend(self.remove_sidecar(&id).services);
                gone_sidecars.push(Id::from(id));
            }
        }

        for id in sorted(services) {
            let free = self.records.services.get(&id).filter(|service| service.sidecar_id.is_none());
            if free.is_some_and(|service| self.is_over(service.lease.as_ref(), self.time_us)) {
                self.remove_service(&id);
                gone_services.push(Id::from(id));
            }
        }

        let changed = !gone_sidecars.is_empty() || !gone_services.is_empty();
        let (sidecars, services) = (gone_sidecars, gone_services);
        outcome(changed, CommandOutput::Expired { sidecars, services })
    }
}

fn local_endpoints(sidecar: &proto::SidecarRecord) -> BTreeSet<String> {
    let all = sidecar.services.iter().map(|service| service.local_endpoint.clone());
    all.filter(|endpoint| !endpoint.is_empty()).collect()
}

fn remote_targets(stages: &[proto::StageAssignment]) -> impl Iterator<Item = &str> {
    use proto::stage_target::Target;
    let targets = stages.iter().filter_map(|stage| stage.target.as_ref()?.target.as_ref());
    targets.filter_map(|target| match target {
        Target::Remote(remote) => Some(remote.sidecar_id.as_str()),
        Target::Local(_) => None,
    })
}
