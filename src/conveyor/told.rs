//! What one stream of heartbeats has told a service of its partitions.
//!
//! Conveyor's services acknowledge no revocation. A stream delivers in order or ends, so a heartbeat that follows a
//! revocation on the same stream stands in for that. A new stream knows nothing, and tells everything again.

use std::collections::BTreeMap;

use super::partitions::held;
use crate::proto::conveyor_etl::registry::router_command::Command;
use crate::proto::conveyor_etl::registry::{AssignPartitions, RevokePartitions};
use crate::router::{GroupState, Id, RELEASED, RouterCommand, RouterState};
use crate::types::{LogIndex, Micros};

/// Within this many generations a member can leave, join with fewer partitions and get its earlier ones back. The
/// stream would see no change, so it repeats the assignment.
const REJOIN_GENERATIONS: u64 = 4;

/// Whether a caller names no particular registration. Earlier releases answered one with the id of the service.
pub(super) fn is_any_registration(service: &str, registration: &str) -> bool {
    registration.is_empty() || registration == service
}

#[derive(Debug, Default)]
pub(super) struct Told {
    /// The registration that the last heartbeat named, or `None` for any.
    pub(super) registration: Option<String>,
    groups: BTreeMap<Id, ToldGroup>,
    /// The revocations that the next renewal releases, by group.
    sent: BTreeMap<String, BTreeMap<u32, Micros>>,
}

#[derive(Debug)]
struct ToldGroup {
    revision: LogIndex,
    generation: u64,
    held: Vec<u32>,
    /// The times of revocation of the partitions that the service has yet to release.
    revoked: BTreeMap<u32, Micros>,
}

impl Told {
    /// Notes the registration that a heartbeat names. A new one has heard nothing yet.
    pub(super) fn set_registration(&mut self, service: &str, registration: String) {
        let registration = Some(registration).filter(|registration| !is_any_registration(service, registration));
        if self.registration != registration {
            *self = Self { registration, ..Self::default() };
        }
    }

    /// The command for a heartbeat.
    pub(super) fn renewal(&self, service: &str, health: Option<String>) -> RouterCommand {
        RouterCommand::RenewRegistration {
            service_id: service.to_owned(),
            registration_id: self.registration.clone(),
            health,
            told: self.sent.clone(),
        }
    }

    /// Notes that all commands so far are sent before the next heartbeat arrives.
    pub(super) fn mark_sent(&mut self) {
        let revoking = self.groups.iter().filter(|(_, told)| !told.revoked.is_empty());
        self.sent = revoking.map(|(id, told)| (id.into(), told.revoked.clone())).collect();
    }

    /// Whether no other registration has replaced that of the caller.
    pub(super) fn is_registered(&self, state: &RouterState, service: &str) -> bool {
        let registration = self.registration.as_ref();
        registration.is_none_or(|registration| state.has_registration(service, registration))
    }

    /// Whether the service knows exactly these groups, up to their last change at `revision`.
    pub(super) fn knows(&self, groups: &[Id], revision: LogIndex) -> bool {
        self.groups.keys().eq(groups) && self.groups.values().map(|told| told.revision).max().unwrap_or(0) == revision
    }

    /// The commands for what has changed: in each group what the service has lost, then all that it has.
    pub(super) fn changes(&mut self, state: &RouterState, service: &str) -> Vec<Command> {
        let mut before = std::mem::take(&mut self.groups);
        let mut commands = Vec::new();
        if self.is_registered(state, service) {
            for group in state.groups_of(service) {
                let now = ToldGroup::new(state, group, service);
                commands.extend(now.since(before.remove(&group.group_id), group));
                self.groups.insert(group.group_id.clone(), now);
            }
        }
        let is_open = |id: &str| self.groups.get(id).is_some_and(|told| !told.revoked.is_empty());
        self.sent.retain(|id, _| is_open(id));
        commands.extend(revoke_all(state, before));
        commands
    }

    /// The commands for a caller that has lost its registration.
    pub(super) fn end(self, state: &RouterState) -> Vec<Command> {
        revoke_all(state, self.groups).collect()
    }
}

impl ToldGroup {
    fn new(state: &RouterState, group: &GroupState, service: &str) -> Self {
        let all = state.coordination.revocations.get(&group.group_id);
        let own = group.members.get(service).into_iter().flat_map(|own| own.iter());
        let revoked = own.filter_map(|partition| Some((*partition, *all?.get(partition)?)));
        Self {
            revision: group.revision,
            generation: group.generation,
            held: held(state, group, service),
            revoked: revoked.filter(|(_, since_us)| *since_us != RELEASED).collect(),
        }
    }

    fn since(&self, before: Option<Self>, group: &GroupState) -> Vec<Command> {
        let mut lost: Vec<u32> = match before {
            // On a new stream the service may still hold any partition.
            None => group.owners.keys().copied().collect(),
            Some(before) => {
                // The service may have these from `JoinGroup`, although this stream never assigned them.
                let revoked = self.revoked.iter().filter(|(partition, at)| before.revoked.get(partition) != Some(at));
                let revoked: Vec<u32> = revoked.map(|(partition, _)| *partition).collect();
                let is_recent = self.generation < before.generation + REJOIN_GENERATIONS;
                if is_recent && revoked.is_empty() && before.held == self.held {
                    return Vec::new();
                }
                [before.held, revoked].concat()
            }
        };

        lost.retain(|partition| self.held.binary_search(partition).is_err());
        lost.sort_unstable();
        lost.dedup();

        let assign = Command::Assign(AssignPartitions {
            group_id: (&group.group_id).into(),
            partitions: self.held.clone(),
            generation: self.generation,
        });
        let revoke = revoke(&group.group_id, lost, self.generation);
        revoke.into_iter().chain([assign]).collect()
    }
}

fn revoke_all(state: &RouterState, groups: BTreeMap<Id, ToldGroup>) -> impl Iterator<Item = Command> {
    groups.into_iter().filter_map(|(id, told)| {
        let generation = state.groups.get(&id).map_or(0, |group| group.generation);
        revoke(&id, told.held, generation)
    })
}

fn revoke(group: &Id, partitions: Vec<u32>, generation: u64) -> Option<Command> {
    (!partitions.is_empty())
        .then(|| Command::Revoke(RevokePartitions { group_id: group.into(), partitions, generation }))
}
