//! Validation without the state: the first invalid field.

use std::collections::BTreeMap;

use super::*;
use crate::router::limits as max;

type Check = Result<(), Rejection>;

/// The model gives no reasons, since these are not compared.
fn invalid(field: &str) -> Rejection {
    let (field, why) = (field.into(), String::new());
    Rejection::Invalid { field, why }
}

fn valid(field: &str, is_valid: bool) -> Check {
    is_valid.then_some(()).ok_or_else(|| invalid(field))
}

fn at_most(which: &str, count: usize, limit: usize) -> Check {
    let (which, limit) = (which.to_owned(), limit as u64);
    (count as u64 <= limit).then_some(()).ok_or(Rejection::LimitExceeded { which, limit })
}

fn text(field: &str, text: &str, limit: usize) -> Check {
    at_most(field, text.len(), limit)?;
    valid(field, !text.chars().any(char::is_control))
}

fn id(field: &str, id: &str) -> Check {
    valid(field, !id.is_empty())?;
    text(field, id, max::MAX_ID)
}

fn each<'a>(field: &str, ids: impl IntoIterator<Item = &'a String>) -> Check {
    ids.into_iter().try_for_each(|value| id(field, value))
}

fn word(field: &str, word: &str) -> Check {
    text(field, word, max::MAX_TYPE)?;
    valid(field, word.to_lowercase() == word)
}

fn health(health: &str) -> Check {
    valid("health", ["healthy", "degraded", "unhealthy", "unknown"].contains(&health))
}

fn lease(ms: u32) -> Check {
    valid("lease_ms", ms == 0 || (max::MIN_LEASE_MS..=max::MAX_LEASE_MS).contains(&ms))
}

fn time(time: &Option<EventTime>) -> Check {
    valid("event_time", time.is_none_or(|time| (0..1_000_000_000).contains(&time.nanos)))
}

fn labels(labels: &BTreeMap<String, String>) -> Check {
    at_most("labels", labels.len(), max::MAX_LABELS)?;
    labels.iter().try_for_each(|(key, value)| {
        valid("labels", !key.is_empty())?;
        text("labels", key, max::MAX_LABEL_KEY)?;
        text("labels", value, max::MAX_LABEL_VALUE)
    })
}

fn offered(service: &LocalService) -> Check {
    id("service_name", &service.service_name)?;
    word("service_type", &service.service_type)?;
    text("local_endpoint", &service.local_endpoint, max::MAX_ENDPOINT)
}

fn stage(stage: &StageAssignment) -> Check {
    id("stage_id", &stage.stage_id)?;
    let endpoint = match &stage.target {
        StageTarget::Local { endpoint } => endpoint,
        StageTarget::Remote { sidecar_id, endpoint } => {
            id("sidecar_id", sidecar_id)?;
            endpoint
        }
    };
    text("endpoint", endpoint, max::MAX_ENDPOINT)
}

pub(super) fn check(command: &RouterCommand) -> Check {
    use RouterCommand as C;
    match command {
        C::Noop => Ok(()),
        C::RegisterService { .. } | C::RegisterSidecar { .. } => registration(command),
        C::CreatePipeline { .. }
        | C::UpdatePipeline { .. }
        | C::DeletePipeline { .. }
        | C::EnablePipeline { .. }
        | C::DisablePipeline { .. }
        | C::AssignPipeline { .. }
        | C::RevokePipeline { .. } => pipeline(command),
        C::DeregisterService { service_id } | C::RenewLease { service_id } => id("service_id", service_id),
        C::UpdateServiceHealth { service_id, health: word } => {
            id("service_id", service_id)?;
            health(word)
        }
        C::CommitSourceOffset { .. }
        | C::AdvanceWatermark { .. }
        | C::ReportSource { .. }
        | C::SaveServiceCheckpoint { .. } => source(command),
        C::JoinGroup { .. }
        | C::LeaveGroup { .. }
        | C::AssignPartitions { .. }
        | C::CommitGroupOffset { .. }
        | C::CommitGroupOffsets { .. } => group(command),
        C::DeregisterSidecar { sidecar_id } => id("sidecar_id", sidecar_id),
        C::UpdateSidecarHeartbeat { sidecar_id, health: words, .. } => {
            id("sidecar_id", sidecar_id)?;
            at_most("health", words.len(), max::MAX_SIDECAR_SERVICES)?;
            words.iter().try_for_each(|(name, word)| {
                id("health", name)?;
                health(word)
            })
        }
        C::ExpireLeases { sidecars, services } => {
            at_most("ids", sidecars.len() + services.len(), max::MAX_EXPIRED)?;
            each("sidecars", sidecars)?;
            each("services", services)
        }
        _ => unreachable!("the model has the commands of feature level 1"),
    }
}

fn pipeline(command: &RouterCommand) -> Check {
    use RouterCommand as C;
    match command {
        C::CreatePipeline { pipeline_id, name, config } => {
            id("pipeline_id", pipeline_id)?;
            text("name", name, max::MAX_NAME)?;
            at_most("config", config.len(), max::MAX_CONFIG)
        }
        C::UpdatePipeline { pipeline_id, config, .. } => {
            id("pipeline_id", pipeline_id)?;
            at_most("config", config.len(), max::MAX_CONFIG)
        }
        C::DeletePipeline { pipeline_id } | C::EnablePipeline { pipeline_id } | C::DisablePipeline { pipeline_id } => {
            id("pipeline_id", pipeline_id)
        }
        C::AssignPipeline { pipeline_id, sidecar_id, stages } => {
            id("pipeline_id", pipeline_id)?;
            id("sidecar_id", sidecar_id)?;
            at_most("stages", stages.len(), max::MAX_STAGES)?;
            stages.iter().try_for_each(stage)
        }
        C::RevokePipeline { pipeline_id, sidecar_id } => {
            id("pipeline_id", pipeline_id)?;
            id("sidecar_id", sidecar_id)
        }
        _ => Ok(()),
    }
}

fn source(command: &RouterCommand) -> Check {
    use RouterCommand as C;
    match command {
        C::CommitSourceOffset { source_id, .. } => id("source_id", source_id),
        C::AdvanceWatermark { source_id, event_time, .. } => {
            id("source_id", source_id)?;
            time(event_time)
        }
        C::ReportSource { source_id, watermarks, .. } => {
            id("source_id", source_id)?;
            watermarks.values().try_for_each(|mark| time(&mark.event_time))
        }
        C::SaveServiceCheckpoint { service_id, checkpoint_id, data, source_offsets } => {
            id("service_id", service_id)?;
            id("checkpoint_id", checkpoint_id)?;
            at_most("data", data.len(), max::MAX_CHECKPOINT)?;
            each("source_offsets", source_offsets.keys())
        }
        _ => Ok(()),
    }
}

fn registration(command: &RouterCommand) -> Check {
    match command {
        RouterCommand::RegisterService {
            service_id,
            service_type,
            endpoint,
            service_name,
            labels: pairs,
            group_id,
            sidecar_id,
            lease_ms,
        } => {
            id("service_id", service_id)?;
            valid("service_type", !service_type.is_empty())?;
            word("service_type", service_type)?;
            text("endpoint", endpoint, max::MAX_ENDPOINT)?;
            text("service_name", service_name, max::MAX_NAME)?;
            labels(pairs)?;
            each("group_id", group_id)?;
            each("sidecar_id", sidecar_id)?;
            lease(*lease_ms)
        }
        RouterCommand::RegisterSidecar { sidecar_id, endpoint, services, pod_name, namespace, lease_ms } => {
            id("sidecar_id", sidecar_id)?;
            text("endpoint", endpoint, max::MAX_ENDPOINT)?;
            at_most("services", services.len(), max::MAX_SIDECAR_SERVICES)?;
            services.iter().try_for_each(offered)?;
            text("pod_name", pod_name, max::MAX_NAME)?;
            text("namespace", namespace, max::MAX_NAME)?;
            lease(*lease_ms)
        }
        _ => Ok(()),
    }
}

fn group(command: &RouterCommand) -> Check {
    use RouterCommand as C;
    match command {
        C::JoinGroup { service_id, group_id, stage_id } => {
            id("service_id", service_id)?;
            id("group_id", group_id)?;
            id("stage_id", stage_id)
        }
        C::LeaveGroup { service_id, group_id } => {
            id("service_id", service_id)?;
            id("group_id", group_id)
        }
        C::AssignPartitions { group_id, assignments, .. } => {
            id("group_id", group_id)?;
            at_most("assignments", assignments.len(), max::MAX_MEMBERS)?;
            each("assignments", assignments.keys())?;
            at_most("partitions", assignments.values().map(Vec::len).sum(), max::MAX_PARTITIONS)
        }
        C::CommitGroupOffset { group_id, source_id, service_id, generation, .. } => {
            id("group_id", group_id)?;
            id("source_id", source_id)?;
            each("service_id", service_id)?;
            valid("generation", service_id.is_none() || generation.is_some())?;
            valid("service_id", generation.is_none() || service_id.is_some())
        }
        C::CommitGroupOffsets { group_id, service_id, offsets, .. } => {
            id("group_id", group_id)?;
            id("service_id", service_id)?;
            each("offsets", offsets.keys())
        }
        _ => Ok(()),
    }
}
