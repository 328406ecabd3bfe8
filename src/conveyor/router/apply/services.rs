//! Services: registration, lease, health.

use std::collections::BTreeMap;
use std::sync::Arc;

use super::store::Store;
use super::{Applied, CommandOutput, applied, at_most, limits, not_found, outcome, unchanged};
use crate::router::command::parse_health;
use crate::router::state::REGISTRATION_LABEL;
use crate::router::{Health, Id, Lease, Rejection, RouterCommand, RouterState, ServiceState};
use crate::state_machine::Cause;

impl RouterState {
    /// Whether this is the current registration of a service.
    pub(crate) fn has_registration(&self, service: &str, registration: &str) -> bool {
        let service = self.services.get(service);
        let current = service.and_then(|service| service.labels.get(REGISTRATION_LABEL));
        current.is_some_and(|current| current == registration)
    }
}

impl Store<'_> {
    pub(super) fn apply_service(&mut self, command: RouterCommand) -> Applied {
        match command {
            RouterCommand::RegisterService {
                service_id,
                service_type,
                endpoint,
                service_name,
                labels,
                group_id,
                sidecar_id,
                lease_ms,
            } => {
                let sidecars = &self.state.sidecars;
                let stored = |id: String| match sidecars.get_key_value(id.as_str()) {
                    Some((stored, _)) => Ok(stored.clone()),
                    None => Err(not_found("sidecar", &id)),
                };
                let sidecar_id = sidecar_id.map(stored).transpose()?;

                let service_id = Id::from(service_id);
                self.register_service(ServiceState {
                    service_name: if service_name.is_empty() { service_id.clone() } else { service_name.into() },
                    service_id,
                    service_type: service_type.into(),
                    endpoint: endpoint.into(),
                    labels: Arc::new(labels),
                    group_id: group_id.map(Id::from),
                    sidecar_id,
                    health: Health::Healthy,
                    registered_at_ms: self.state.clock.time_ms(),
                    revision: self.state.clock.index,
                    lease: self.lease(lease_ms),
                })
            }
            RouterCommand::EndRegistration { service_id, registration_id }
                if !self.state.has_registration(&service_id, &registration_id) =>
            {
                unchanged(CommandOutput::ServiceDeregistered { groups: Vec::new() })
            }
            RouterCommand::DeregisterService { service_id } | RouterCommand::EndRegistration { service_id, .. } => {
                match self.remove_service(&service_id) {
                    Some((_, groups)) => applied(CommandOutput::ServiceDeregistered { groups }),
                    None => unchanged(CommandOutput::ServiceDeregistered { groups: Vec::new() }),
                }
            }
            RouterCommand::UpdateServiceHealth { service_id, health } => self.update_health(&service_id, &health),
            RouterCommand::RenewService { service_id, health } => self.renew_and_report(&service_id, health.as_deref()),
            RouterCommand::RenewRegistration { service_id, registration_id, health, told } => {
                self.renew_registration(&service_id, registration_id, health, &told)
            }
            _ => unchanged(CommandOutput::None),
        }
    }

    fn register_service(&mut self, new: ServiceState) -> Applied {
        let Some(old) = self.state.services.get(&*new.service_id).cloned() else {
            at_most("services", self.state.services.len() + 1, limits::MAX_SERVICES)?;
            let output = CommandOutput::ServiceRegistered {
                lease_ms: new.lease.lease_ms,
                revision: new.revision,
                replaced: false,
            };
            self.put_service(new);
            return applied(output);
        };

        let again = ServiceState { registered_at_ms: old.registered_at_ms, ..new };
        let same = ServiceState { health: old.health, revision: old.revision, lease: old.lease, ..again.clone() }
            == *old
            && old.lease.lease_ms == again.lease.lease_ms;
        // A new health is a change of the record, a renewed lease is not.
        let revision = if same && old.health == again.health { old.revision } else { again.revision };

        let output = CommandOutput::ServiceRegistered { lease_ms: again.lease.lease_ms, revision, replaced: true };
        self.put_service(ServiceState { revision, ..again });
        outcome(!same, output)
    }

    /// Removes a service, also from its groups. Returns its id and these groups if it existed.
    pub(super) fn remove_service(&mut self, id: &str) -> Option<(Id, Vec<Id>)> {
        let gone = self.take_service(id)?;
        let groups: Vec<Id> = self.state.indexes.memberships.of(id).cloned().collect();
        let why = self.changes.set_cause(Cause::Cascade);
        for group in &groups {
            self.leave(group, id);
        }
        self.changes.set_cause(why);
        Some((gone.service_id.clone(), groups))
    }

    /// Renews a service's lease, and returns the one that it lives by.
    fn renewed_lease(&mut self, service_id: &str) -> Result<Lease, Rejection> {
        let (own, sidecar) = self.renew_service(service_id).ok_or_else(|| not_found("service", service_id))?;
        let bound = sidecar.and_then(|id| self.state.sidecars.get(&*id));
        Ok(bound.map_or(own, |sidecar| sidecar.lease))
    }

    fn renew_registration(
        &mut self,
        service_id: &str,
        registration: Option<String>,
        health: Option<String>,
        told: &BTreeMap<String, BTreeMap<u32, u64>>,
    ) -> Applied {
        if registration.is_some_and(|registration| !self.state.has_registration(service_id, &registration)) {
            return Err(not_found("service", service_id));
        }
        let renewed = self.renew_and_report(service_id, health.as_deref())?;
        for (group, revocations) in told {
            self.release(group, service_id, revocations);
        }
        Ok(renewed)
    }

    fn renew_and_report(&mut self, service_id: &str, health: Option<&str>) -> Applied {
        let health = health.map(parse_health).transpose()?;
        let lease = self.renewed_lease(service_id)?;
        if let Some(health) = health {
            self.set_health(service_id, health);
        }
        let mut groups = Vec::new();
        let mut revision = 0;
        for group in self.state.groups_of(service_id) {
            groups.push(group.group_id.clone());
            revision = revision.max(group.revision);
        }
        applied(CommandOutput::ServiceRenewed { lease_ms: lease.lease_ms, groups, revision })
    }

    pub(super) fn renew(&mut self, service_id: &str) -> Applied {
        let lease = self.renewed_lease(service_id)?;
        applied(CommandOutput::LeaseRenewed { lease_ms: lease.lease_ms, expires_at_ms: lease.expires_at_ms() })
    }

    fn update_health(&mut self, service_id: &str, health: &str) -> Applied {
        let health = parse_health(health)?;
        let previous = self.set_health(service_id, health).ok_or_else(|| not_found("service", service_id))?;
        outcome(previous != health, CommandOutput::Health { previous })
    }

    /// Sets a service's health. Returns the previous one, or `None` if there is no such service.
    pub(super) fn set_health(&mut self, id: &str, health: Health) -> Option<Health> {
        let service = self.state.services.get(id)?;
        let previous = service.health;
        if previous != health {
            let mut service = ServiceState::clone(service);
            service.health = health;
            service.revision = self.state.clock.index;
            self.put_service(service);
        }
        Some(previous)
    }
}
