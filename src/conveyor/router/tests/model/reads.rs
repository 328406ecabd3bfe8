//! All queries of a state, compared with a search through all records of the model.

use super::draw::{IDS, PARTITIONS};
use super::rules::{Model, expires_at_ms};
use super::run::{Check, same};
use super::*;
use crate::proto;

/// Ids after which lists continue: none, one between others, and existing ones.
const AFTER: [Option<&str>; 6] = [None, Some(""), Some("AA"), Some("a"), Some("b%"), Some("é")];

fn behind(id: &str, after: Option<&str>) -> bool {
    after.is_none_or(|after| id > after)
}

pub(super) fn check(model: &Model, state: &RouterState) -> Check {
    totals(model, state)?;
    // One id and one end of a page per command, in turn: fast, and all come soon.
    let after = AFTER[model.index as usize % AFTER.len()];
    let id = IDS[model.index as usize % IDS.len()];
    lists(model, state, after)?;
    services(model, state, id)?;
    source(model, state, id)?;
    group(model, state, id)?;
    assignments(model, state, id, after)?;
    pipeline(model, state, id)?;
    locations(model, state, id)
}

fn totals(model: &Model, state: &RouterState) -> Check {
    same("the index", state.index(), model.index)?;
    same("the term", state.term(), model.term)?;
    same("the time", state.time_ms(), model.time_ms())?;
    same("active time", state.active_us(), model.time_us - model.leaderless_us)?;
    same("refusals", state.rejections(), model.refusals.len() as u64)?;

    let locations = model.records.locations();
    let offered = state.service_locations.iter().map(|(name, sidecars)| {
        let sidecars = sidecars.keys().map(Id::as_str).collect();
        (name.as_str(), sidecars)
    });
    same("locations", offered.collect(), locations.clone())?;

    let records = &model.records;
    let members = records.groups.values().map(|group| group.members.len());
    let counts = [
        ("sidecars", records.sidecars.len()),
        ("services", records.services.len()),
        ("pipelines", records.pipelines.len()),
        ("assignments", records.assignments.len()),
        ("groups", records.groups.len()),
        ("members", members.sum()),
        ("source_offsets", records.source_offsets.len()),
        ("group_offsets", records.group_offsets.len()),
        ("watermarks", records.watermarks.len()),
        ("service_checkpoints", records.checkpoints.len()),
        ("service_locations", locations.len()),
    ];
    let counts = counts.map(|(name, count)| (name, count as u64));

    let summary = state.summary();
    same("counts", summary.counts, counts.into())?;
    same("the summary's digest", summary.digest, state.digest())?;
    let at = (summary.index, summary.term, summary.time_ms, summary.rejections);
    same("the summary", at, (state.index(), state.term(), state.time_ms(), state.rejections()))
}

fn lists(model: &Model, state: &RouterState, after: Option<&str>) -> Check {
    let records = &model.records;
    let groups = records.groups.keys().filter(|id| behind(id, after));
    let found = state.list_groups(after).map(|group| group.group_id.as_str());
    same("groups", found.collect::<Vec<_>>(), groups.map(String::as_str).collect())?;

    for enabled_only in [false, true] {
        let filter = PipelineFilter { enabled_only, after: after.map(Into::into) };
        let found = state.list_pipelines(&filter).map(|pipeline| pipeline.pipeline_id.as_str());
        let all = records.pipelines.iter().filter(|(id, _)| behind(id, after));
        let all = all.filter(|(_, pipeline)| pipeline.enabled || !enabled_only);
        same("pipelines", found.collect::<Vec<_>>(), all.map(|(id, _)| id.as_str()).collect())?;
    }

    for namespace in [None, Some(""), Some("b")] {
        let [namespace, after] = [namespace, after].map(|text| text.map(ToOwned::to_owned));
        let all = records.sidecars.iter().filter(|(id, _)| behind(id, after.as_deref()));
        let all = all.filter(|(_, sidecar)| namespace.as_ref().is_none_or(|wanted| *wanted == sidecar.namespace));
        let all = all.map(|(id, _)| id.as_str()).collect();
        let filter = SidecarFilter { namespace, after };
        let found = state.list_sidecars(&filter).map(|sidecar| sidecar.sidecar_id.as_str());
        same("sidecars", found.collect::<Vec<_>>(), all)?;
    }
    Ok(())
}

/// By each field of the filter, and by several together.
fn filters(id: &str) -> [ServiceFilter; 7] {
    let given = || Some(id.to_owned());
    let none = ServiceFilter::default;
    let labels = || BTreeMap::from([(id.to_owned(), String::new())]);
    let two = || BTreeMap::from([(id.to_owned(), String::new()), ("a".into(), "one:1".into())]);
    [
        none(),
        ServiceFilter { name: given(), ..none() },
        ServiceFilter { group_id: given(), ..none() },
        ServiceFilter { labels: labels(), ..none() },
        ServiceFilter { service_type: Some("sink".into()), healthy_only: true, ..none() },
        ServiceFilter { name: given(), group_id: given(), labels: two(), ..none() },
        ServiceFilter { service_type: Some("é".into()), labels: two(), ..none() },
    ]
}

fn services(model: &Model, state: &RouterState, id: &str) -> Check {
    for mut filter in filters(id) {
        if model.index.is_multiple_of(2) {
            filter.after = Some(id.to_owned());
        }
        let takes = |service: &&proto::ServiceRecord| {
            let is = |wanted: &Option<String>, has: Option<&String>| wanted.is_none() || wanted.as_ref() == has;
            behind(&service.service_id, filter.after.as_deref())
                && is(&filter.name, Some(&service.service_name))
                && is(&filter.service_type, Some(&service.service_type))
                && is(&filter.group_id, service.group_id.as_ref())
                && (!filter.healthy_only || service.health == "healthy")
                && filter.labels.iter().all(|(key, value)| service.labels.get(key) == Some(value))
        };
        let all = model.records.services.values().filter(takes).map(|service| service.service_id.as_str()).collect();
        let found = state.list_services(&filter).map(|service| service.service_id.as_str());
        same(&format!("services by {filter:?}"), found.collect::<Vec<_>>(), all)?;
    }

    if let Some(record) = state.services.get(id) {
        let service = &model.records.services[id];
        let sidecar = service.sidecar_id.as_ref().map(|id| &model.records.sidecars[id]);
        let lease = sidecar.map_or(service.lease, |sidecar| sidecar.lease);
        let found = state.lease_of(record).expires_at_ms();
        same("the end of a service", found, lease.as_ref().and_then(expires_at_ms))?;
    }
    Ok(())
}

fn source(model: &Model, state: &RouterState, id: &str) -> Check {
    let offsets = model.records.source_offsets.iter().filter(|((source, _), _)| source == id);
    let offsets: Vec<_> = offsets.map(|((_, partition), offset)| (*partition, *offset)).collect();
    let marks: Vec<GlobalWatermark> = model.watermarks(id).collect();
    same("a source's offsets", state.source_offsets(id, None).collect(), offsets.clone())?;
    same("a source's watermarks", state.watermarks(id, None).collect(), marks.clone())?;
    same("the source's watermark", state.global_watermark(id), model.global_watermark(id))?;

    for wanted in PARTITIONS {
        let own = offsets.iter().find(|(partition, _)| *partition == wanted);
        same("an offset", state.source_offset(id, wanted), own.map(|(_, offset)| *offset))?;
        let one = state.source_offsets(id, Some(wanted));
        same("offsets of a partition", one.collect(), Vec::from_iter(own.copied()))?;
        same("a watermark", state.watermark(id, wanted), model.own_watermark(id, wanted))?;

        let range = if model.index.is_multiple_of(2) { wanted..=u32::MAX } else { 1..=wanted };
        let inside = offsets.iter().filter(|(partition, _)| range.contains(partition));
        let found = state.source_offsets_in(id, range.clone()).map(|(key, offset)| (key.partition, *offset));
        same("offsets in a range", found.collect(), Vec::from_iter(inside.copied()))?;
        let inside = marks.iter().filter(|mark| range.contains(&mark.partition));
        let found = state.watermarks_in(id, range.clone()).map(|(key, mark)| (key.partition, mark.position));
        let inside = inside.map(|mark| (mark.partition, mark.position));
        same("watermarks in a range", found.collect(), Vec::from_iter(inside))?;
    }
    Ok(())
}

fn group(model: &Model, state: &RouterState, id: &str) -> Check {
    let joined =
        model.records.groups.values().filter(|group| group.members.iter().any(|member| member.service_id == id));
    let joined: Vec<_> = joined.map(|group| group.group_id.as_str()).collect();
    let found = state.groups_of(id).map(|group| group.group_id.as_str());
    same("groups of a service", found.collect(), joined)?;
    for partition in PARTITIONS {
        same("an owner", state.partition_owner(id, partition).cloned(), model.owner(id, partition))?;
    }

    let all = model.records.group_offsets.iter().filter(|((group, ..), _)| group == id);
    let all: Vec<_> = all.map(|((_, source, partition), offset)| (source.as_str(), *partition, *offset)).collect();
    for (source, partition, offset) in &all {
        same("a group's offset", state.group_offset(id, source, *partition), Some(*offset))?;
    }

    let sources = [None, Some("a"), Some("b%")];
    let places = [None, Some(("", 0)), Some(("a", 1)), Some(("b%", u32::MAX)), Some(("é", 0))];
    let after = places[model.index as usize % places.len()];
    for wanted in sources {
        let inside = all.iter().filter(|(source, partition, _)| {
            wanted.is_none_or(|wanted| wanted == *source) && after.is_none_or(|after| (*source, *partition) > after)
        });
        let found = state.group_offsets_after(id, wanted, after);
        let found = found.map(|(key, offset)| (key.source_id.as_str(), key.partition, *offset));
        let what = format!("offsets of group {id:?}, source {wanted:?}, behind {after:?}");
        same(&what, found.collect(), Vec::from_iter(inside.copied()))?;
    }
    Ok(())
}

fn assignments(model: &Model, state: &RouterState, id: &str, after: Option<&str>) -> Check {
    let records = &model.records;
    let sidecars: Vec<String> = state.sidecars_of(id).map(Id::to_string).collect();
    same("sidecars of a pipeline", sidecars, model.sidecars_of(id))?;
    let own = records.assignments.keys().filter(|(sidecar, _)| sidecar == id);
    let own = own.map(|(_, pipeline)| pipeline.as_str()).filter(|pipeline| behind(pipeline, after));
    let found = state.assignments_after(id, after).map(|table| table.pipeline_id.as_str());
    same("assignments", found.collect::<Vec<_>>(), own.collect())
}

/// Whether a service has the name of a stage in a sidecar's table, and is in a namespace that the stage reaches.
fn is_behind_stage(
    model: &Model,
    service: &str,
    pipeline: &str,
    sidecar: &str,
    stage: &proto::StageAssignment,
) -> bool {
    use crate::router::{StageAssignment, StageTarget};
    fn prefix(id: &str) -> &str {
        &id[..id.find('/').unwrap_or(0)]
    }

    let (sidecars, record) = (&model.records.sidecars, model.records.services.get(service));
    let bound = record.and_then(|record| sidecars.get(record.sidecar_id.as_ref()?));
    let namespace = bound.map(|sidecar| sidecar.namespace.as_str()).filter(|namespace| !namespace.is_empty());
    let namespace = namespace.unwrap_or(prefix(service));

    let is_local = matches!(StageAssignment::from(stage.clone()).target, StageTarget::Local { .. });
    let is_inside = prefix(pipeline).is_empty()
        || ["", prefix(pipeline), prefix(&stage.stage_id)].contains(&namespace)
        || (is_local && sidecars[sidecar].namespace == namespace);
    is_inside && (stage.stage_id == service || record.is_some_and(|record| record.service_name == stage.stage_id))
}

/// Where a pipeline resumes.
fn pipeline(model: &Model, state: &RouterState, id: &str) -> Check {
    let records = &model.records;
    let run = records.assignments.iter().filter(|((_, pipeline), _)| pipeline == id);
    let routes = run.flat_map(|((sidecar, _), table)| table.stages.iter().map(move |stage| (sidecar, stage)));
    let stages: BTreeSet<&str> = routes.clone().map(|(_, stage)| stage.stage_id.as_str()).collect();

    // A checkpoint outlives its service.
    let ids: BTreeSet<&str> = records.services.keys().chain(records.checkpoints.keys()).map(String::as_str).collect();
    let mut services = ids.clone();
    services
        .retain(|service| routes.clone().any(|(sidecar, stage)| is_behind_stage(model, service, id, sidecar, stage)));

    let checkpoints = records.checkpoints.iter().filter(|(id, _)| services.contains(id.as_str()));
    let named = checkpoints.clone().flat_map(|(_, checkpoint)| checkpoint.source_offsets.keys().map(String::as_str));
    let sources: BTreeSet<&str> = stages.difference(&ids).chain(&services).copied().chain(named).collect();
    let offsets = records.source_offsets.keys().filter(|(id, _)| sources.contains(id.as_str()));
    let marks = records.watermarks.keys().filter(|(id, _)| sources.contains(id.as_str()));

    let found = state.pipeline_checkpoints(id);
    same("stages of a pipeline", &found.stages, &stages)?;
    same("services of a pipeline", &found.services, &services)?;
    same("sources of a pipeline", &found.sources, &sources)?;
    let owners = found.checkpoints.iter().map(|checkpoint| checkpoint.service_id.as_str());
    same("checkpoints of a pipeline", owners.collect::<Vec<_>>(), checkpoints.map(|(id, _)| id.as_str()).collect())?;
    let plain = |key: &crate::router::SourcePartition| (key.source_id.to_string(), key.partition);
    let keys = found.offsets().map(|(key, _)| plain(key));
    same("offsets of a pipeline", keys.collect::<Vec<_>>(), offsets.cloned().collect())?;
    let keys = found.watermarks().map(|(key, _)| plain(key));
    same("watermarks of a pipeline", keys.collect::<Vec<_>>(), marks.cloned().collect())
}

fn locations(model: &Model, state: &RouterState, name: &str) -> Check {
    type Found = (LocationKey, Option<String>, String, String, String);
    let mut all = Vec::<Found>::new();
    for (id, sidecar) in &model.records.sidecars {
        for service in sidecar.services.iter().filter(|service| service.service_name == name) {
            let (kind, health) = (service.service_type.clone(), service.health.clone());
            let key = LocationKey::Sidecar(id.as_str().into());
            all.push((key, Some(id.clone()), kind, sidecar.endpoint.clone(), health));
        }
    }
    for (id, service) in model.records.services.iter().filter(|(_, service)| service.service_name == name) {
        let (kind, health) = (service.service_type.clone(), service.health.clone());
        let key = LocationKey::Service(id.as_str().into());
        all.push((key, service.sidecar_id.clone(), kind, service.endpoint.clone(), health));
    }

    same("how many places", state.locate(name).len(), all.len())?;
    let last = || Id::from(IDS[model.index as usize / IDS.len() % IDS.len()]);
    for after in [None, Some(LocationKey::Sidecar(last())), Some(LocationKey::Service(last()))] {
        let found = state.locations_after(name, after.as_ref()).map(|(key, location)| {
            let sidecar = location.sidecar_id.as_ref().map(Id::to_string);
            (
                key,
                sidecar,
                location.service_type.to_string(),
                location.endpoint.to_string(),
                location.health.to_string(),
            )
        });
        let rest = all.iter().filter(|(key, ..)| after.as_ref().is_none_or(|after| key > after));
        same("places of a name", found.collect::<Vec<_>>(), rest.cloned().collect())?;
    }
    Ok(())
}
