//! What each command does to the state.

mod addresses;
mod change_feed;
mod deliveries;
mod expiry_search;
mod groups;
mod hash_indexes;
mod leases;
mod offsets;
mod pipelines;
mod placements;
mod removals;
mod revocations;
mod services;
mod sidecars;
mod store;

pub(crate) use change_feed::ChangeReporter;
pub(crate) use expiry_search::ExpirySearch;
pub(crate) use hash_indexes::HashIndexes;
pub(crate) use store::Store;

#[cfg(not(test))]
use super::command::limits;
use super::command::{FrequentCommand, RouterCommand, at_most};
use super::response::{CommandOutput, Outcome, Rejection};
use super::state::GroupKey;
use groups::Committer;
use revocations::Release;

/// The outcome of a command; `Err` is [`Outcome::Rejected`].
pub(crate) type Applied = Result<Outcome, Rejection>;

fn applied(output: CommandOutput) -> Applied {
    Ok(Outcome::Applied(output))
}

fn unchanged(output: CommandOutput) -> Applied {
    Ok(Outcome::Unchanged(output))
}

fn outcome(changed: bool, output: CommandOutput) -> Applied {
    if changed { applied(output) } else { unchanged(output) }
}

fn not_found(kind: &'static str, id: &str) -> Rejection {
    Rejection::NotFound { kind, id: id.to_owned() }
}

impl Store<'_> {
    pub(crate) fn apply(&mut self, command: RouterCommand) -> Applied {
        use RouterCommand as C;
        if let Some(command) = command.frequent() {
            return self.apply_frequent(&command);
        }

        self.use_level(command.feature_level());
        match command {
            C::RegisterService { .. }
            | C::DeregisterService { .. }
            | C::EndRegistration { .. }
            | C::RenewService { .. }
            | C::RenewRegistration { .. }
            | C::UpdateServiceHealth { .. } => self.apply_service(command),
            C::CreatePipeline { pipeline_id, name, config } => self.create_pipeline(pipeline_id, name, config),
            C::UpdatePipeline { pipeline_id, config, expected_version } => {
                self.update_pipeline(&pipeline_id, config, expected_version)
            }
            C::DeletePipeline { pipeline_id } => self.delete_pipeline(&pipeline_id),
            C::EnablePipeline { pipeline_id } => self.set_enabled(&pipeline_id, true),
            C::DisablePipeline { pipeline_id } => self.set_enabled(&pipeline_id, false),
            C::SaveServiceCheckpoint { service_id, checkpoint_id, data, source_offsets } => {
                self.save_checkpoint(service_id.into(), checkpoint_id.into(), data, source_offsets)
            }
            C::ReportSource { source_id, offsets, watermarks } => self.report_source(&source_id, &offsets, &watermarks),
            C::JoinGroup { service_id, group_id, stage_id } => self.join(&service_id, &group_id, &stage_id),
            C::EnterGroup { service_id, group_id, stage_id } => self.enter(&service_id, &group_id, &stage_id),
            C::LeaveGroup { service_id, group_id } => self.leave_group(&group_id, &service_id),
            C::AssignPartitions { group_id, assignments, generation } => {
                self.assign_partitions(&group_id, assignments, generation)
            }
            C::SpreadPartitions { group_id, assignments, generation } => {
                self.spread_partitions(&group_id, assignments, generation, Release::AnyRenewal)
            }
            C::MovePartitions { group_id, assignments, generation } => {
                self.spread_partitions(&group_id, assignments, generation, Release::OnceTold)
            }
            C::CommitGroupOffsets { group_id, service_id, generation, offsets } => {
                self.commit_group_offsets(&group_id, &service_id, generation, &offsets)
            }
            C::RegisterSidecar { .. }
            | C::DeregisterSidecar { .. }
            | C::UpdateSidecarHeartbeat { .. }
            | C::AssignPipeline { .. }
            | C::RevokePipeline { .. } => self.apply_sidecar(command),
            C::ClaimEndpoint { sidecar_id, if_vacant } => self.claim_endpoint(&sidecar_id, if_vacant),
            C::ExpireLeases { sidecars, services } => self.expire(&sidecars, &services),
            C::PlacePipeline { pipeline_id, placement, revision } => {
                self.place_pipeline(&pipeline_id.into(), *placement, revision)
            }
            C::UpdatePool { pool_id, joined, left } => self.change_pool(&pool_id.into(), joined, &left),
            C::DrainSidecar { sidecar_id, undo } => self.drain_sidecar(&sidecar_id, !undo),
            C::DeleteGroup { .. }
            | C::DeleteUnusedGroups { .. }
            | C::ResetGroupOffsets { .. }
            | C::DeleteGroupOffsets { .. }
            | C::DeleteSourceOffsets { .. }
            | C::ResetWatermark { .. }
            | C::DeleteWatermarks { .. }
            | C::DeleteServiceCheckpoint { .. } => self.apply_removal(command),
            // Frequent commands were applied above.
            C::Noop
            | C::UseLevel2 {}
            | C::UseLevel3 {}
            | C::RenewLease { .. }
            | C::CommitSourceOffset { .. }
            | C::AdvanceWatermark { .. }
            | C::CommitPartitionOffset { .. }
            | C::CommitGroupOffset { .. } => applied(CommandOutput::None),
        }
    }

    /// Starts the bookkeeping of a feature level and of those below it.
    fn use_level(&mut self, level: u32) {
        if level >= 2 && !self.state.coordination.uses_level2 {
            self.coordination().uses_level2 = true;
            self.state.exchange(0, self.hasher.level2());
        }
        if level >= 3 && !self.state.coordination.uses_level3 {
            self.coordination().uses_level3 = true;
            self.state.exchange(0, self.hasher.level3());
        }
    }

    pub(crate) fn apply_frequent(&mut self, command: &FrequentCommand<'_>) -> Applied {
        match *command {
            FrequentCommand::RenewLease { service_id } => self.renew(service_id),
            FrequentCommand::CommitSourceOffset { source_id, partition, offset, rewind } => {
                self.commit_source_offset(source_id, partition, offset, rewind)
            }
            FrequentCommand::AdvanceWatermark { source_id, partition, position, event_time } => {
                self.advance_watermark(source_id, partition, position, event_time)
            }
            FrequentCommand::CommitGroupOffset {
                group_id,
                source_id,
                partition,
                offset,
                service_id,
                generation,
                rewind,
            } => {
                let key = GroupKey(group_id, source_id, partition);
                let committer = match service_id.zip(generation) {
                    Some((service, generation)) => Committer::Member(service, generation),
                    None => Committer::Unknown,
                };
                self.commit_group_offset(key, offset, committer, rewind)
            }
            FrequentCommand::CommitPartitionOffset { group_id, source_id, partition, offset } => {
                let key = GroupKey(group_id, source_id, partition);
                self.commit_group_offset(key, offset, Committer::Owner, false)
            }
        }
    }
}

/// The limits in unit tests: the two that would take seconds to reach are lower.
#[cfg(test)]
pub(super) mod limits {
    pub(crate) use crate::router::limits::*;

    pub(crate) const MAX_SERVICES: usize = 30_000;
    pub(crate) const MAX_OFFSETS: usize = 10_000;
}
