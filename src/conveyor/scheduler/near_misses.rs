//! The sidecars that almost match a stage which waits, with what each lacks.

use std::collections::BTreeSet;

use super::heartbeats::Heard;
use super::matching::{Need, offers};
use crate::conveyor::description::{SIDECAR_LABEL, namespace_of};
use crate::conveyor::pods::{belongs_to, workload};
use crate::conveyor::selector::Selector;
use crate::router::{PlacedStage, RouterState, SidecarState};
use crate::types::Micros;

const MOST_NAMED: usize = 3;

/// Describes the closest sidecars, unless one matches. This looks at all sidecars, so it is done only on request.
pub(crate) fn near_misses(state: &RouterState, pipeline: &str, stage: &PlacedStage, lost_us: Micros) -> Option<String> {
    let selector = Selector::parse(&stage.service);
    let own = namespace_of(pipeline);
    let (name, namespace) = selector.target(own);
    let need = Need::new(stage, own);

    let mut misses = Vec::new();
    let mut registered = BTreeSet::new();
    let named = state.indexes.services_by_name.of(name);
    for service in named.filter_map(|id| state.services.get(id)) {
        let labelled = service.labels.get(SIDECAR_LABEL).map(String::as_str);
        match labelled.or(service.sidecar_id.as_deref()) {
            Some(sidecar) if state.sidecars.contains_key(sidecar) => _ = registered.insert(sidecar),
            _ => misses.push((1, format!("the service {} is registered without a known sidecar", service.service_id))),
        }
    }

    for (id, sidecar) in &state.sidecars {
        let theirs = &*sidecar.namespace;
        let is_inside = namespace.is_empty()
            || theirs == namespace
            || selector.kept.contains(&theirs)
            || (theirs.is_empty() && name == selector.name);
        let names = || sidecar.services.iter().map(|service| &*service.service_name);
        let has_service = names().any(|offered| offered == name) || registered.contains(id.as_str());
        let is_lost = Heard::of(state, sidecar, lost_us) == Heard::Lost;

        if !has_service && !belongs_to(&sidecar.pod_name, name) {
            let mut names = names().chain([workload(&sidecar.pod_name)]);
            let similar = names.find(|other| is_inside && !is_lost && is_similar(other, name));
            misses.extend(similar.map(|other| (4, format!("{id} goes by the name {other:?}"))));
        } else if !is_inside {
            let how = match theirs {
                "" => "has no namespace".to_owned(),
                _ => format!("is in the namespace {theirs:?}, which a stage reaches by naming {theirs}/{name}"),
            };
            misses.extend((!is_lost).then(|| (2, format!("{id} {how}"))));
        } else if is_lost {
            misses.push((3, format!("{id} is lost")));
        } else if offers(state, sidecar).keys().any(|offer| need.offers().any(|needed| needed == offer)) {
            return None;
        } else {
            misses.push((0, format!("{id} {}", lack(sidecar, stage, has_service))));
        }
    }

    misses.sort_unstable();
    let mut named: Vec<_> = misses.iter().take(MOST_NAMED).map(|(_, text)| text.clone()).collect();
    if misses.len() > MOST_NAMED {
        named.push(format!("and {} more", misses.len() - MOST_NAMED));
    }
    (!named.is_empty()).then(|| named.join("; "))
}

/// Why a live sidecar with the right name and namespace does not match.
fn lack(sidecar: &SidecarState, stage: &PlacedStage, has_service: bool) -> String {
    let kind = &stage.service_type;
    let kinds: Vec<_> = sidecar.services.iter().map(|service| &*service.service_type).collect();
    match kinds.iter().filter(|offered| kind.is_empty() || **offered == kind.as_str()).count() {
        count if has_service || count == 1 => "reports the service as unhealthy".to_owned(),
        0 if kinds.is_empty() => "has no services".to_owned(),
        0 => format!("has a {}, but no {kind}", kinds.join(" and a ")),
        count => format!("has {count} services that could be meant"),
    }
}

/// Whether two names differ only by case, by a typing error, or by words at one end.
fn is_similar(one: &str, other: &str) -> bool {
    let one = one.to_lowercase();
    let other = other.to_lowercase();
    let extends = |long: &str, short: &str| {
        long.strip_prefix(short).is_some_and(|rest| rest.starts_with('-'))
            || long.strip_suffix(short).is_some_and(|rest| rest.ends_with('-'))
    };
    let errors = if other.len() < 8 { 1 } else { 2 };
    extends(&one, &other)
        || extends(&other, &one)
        || (one.len().abs_diff(other.len()) <= errors && strsim::osa_distance(&one, &other) <= errors)
}
