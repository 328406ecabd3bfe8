//! Which sidecars can run a stage.

use std::collections::BTreeMap;

use crate::conveyor::description::SIDECAR_LABEL;
use crate::conveyor::pods::{cut_pod, cut_workload, workloads};
use crate::conveyor::selector::Selector;
use crate::router::{Health, Id, PlacedStage, RouterState, ServiceFilter, SidecarState};

/// The rules by which a sidecar gets a name, with the preferred rule first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Rule {
    Offered,
    Registered,
    Workload,
    /// The beginning of a workload's name that is too long for the names of its pods.
    CutWorkload,
}

/// A key under which sidecars are found.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Offer {
    rule: Rule,
    name: Id,
    /// The type of service, which only a workload has.
    service_type: Option<Id>,
    /// `None` finds the sidecars of all namespaces, an empty one those without a namespace.
    namespace: Option<Id>,
}

impl Offer {
    fn new(rule: Rule, name: &Id, service_type: Option<&Id>) -> Self {
        Self { rule, name: name.clone(), service_type: service_type.cloned(), namespace: None }
    }

    fn within(&self, namespace: Id) -> Self {
        Self { namespace: Some(namespace), ..self.clone() }
    }
}

/// The keys of a sidecar's healthy services, with their local endpoints.
pub(super) fn offers(state: &RouterState, sidecar: &SidecarState) -> BTreeMap<Offer, Id> {
    let mut offers = BTreeMap::new();
    let mut add = |offer: Offer, endpoint: &Id| {
        for offer in [offer.within(sidecar.namespace.clone()), offer] {
            offers.entry(offer).or_insert_with(|| endpoint.clone());
        }
    };

    let services = &sidecar.services;
    let pod = &*sidecar.pod_name;
    let names = workloads(pod).map(|name| (Rule::Workload, Id::from(name)));
    let names: Vec<_> = names.chain(cut_pod(pod).map(|prefix| (Rule::CutWorkload, prefix.into()))).collect();
    for service in services.iter().filter(|service| service.health != Health::Unhealthy) {
        let kind = &service.service_type;
        let endpoint = &service.local_endpoint;
        add(Offer::new(Rule::Offered, &service.service_name, None), endpoint);
        // The pod's name says nothing about which of several services is meant.
        let alike = services.iter().filter(|other| other.service_type == *kind).count();
        for (rule, name) in &names {
            if alike == 1 {
                add(Offer::new(*rule, name, Some(kind)), endpoint);
            }
            if services.len() == 1 {
                add(Offer::new(*rule, name, None), endpoint);
            }
        }
    }

    let filter = ServiceFilter {
        labels: [(SIDECAR_LABEL.into(), String::from(&sidecar.sidecar_id))].into(),
        ..ServiceFilter::default()
    };
    let bound = state.indexes.services_by_sidecar.of(&sidecar.sidecar_id).filter_map(|id| state.services.get(id));
    let registered = state.list_services(&filter).chain(bound);
    for service in registered.filter(|service| service.health != Health::Unhealthy) {
        add(Offer::new(Rule::Registered, &service.service_name, None), &service.endpoint);
    }
    offers
}

/// The keys under which the sidecars of a stage are looked for, rule by rule.
#[derive(Clone, Debug)]
pub(super) struct Need(pub(super) Vec<Vec<Offer>>);

impl Need {
    /// `namespace` is the pipeline's namespace, or empty if it has none.
    pub(super) fn new(stage: &PlacedStage, namespace: &str) -> Self {
        let selector = Selector::parse(&stage.service);
        let scopes = selector.scopes(namespace).into_iter();
        let mut scopes: Vec<_> =
            scopes.map(|(name, scope)| (Id::from(name), (!scope.is_empty()).then(|| Id::from(scope)))).collect();
        if !namespace.is_empty() {
            scopes.push((selector.name.into(), Some("".into())));
        }

        // Any rule in the pipeline's own namespace comes before those in a kept one.
        let kept = selector.kept_scopes().map(|(name, scope)| (name.into(), Some(scope.into())));
        let kind = Some(&stage.service_type).filter(|kind| !kind.is_empty());

        let rules =
            [(Rule::Offered, None), (Rule::Registered, None), (Rule::Workload, kind), (Rule::CutWorkload, kind)];
        let tiers = [scopes, kept.collect()].into_iter().flat_map(|scopes| {
            rules.map(|(rule, kind)| {
                let offers = scopes.iter().filter_map(|(name, namespace)| {
                    let name = match rule {
                        Rule::CutWorkload => &Id::from(cut_workload(name)?),
                        _ => name,
                    };
                    Some(Offer { namespace: namespace.clone(), ..Offer::new(rule, name, kind) })
                });
                Vec::from_iter(offers)
            })
        });
        Self(tiers.filter(|tier| !tier.is_empty()).collect())
    }

    pub(super) fn offers(&self) -> impl Iterator<Item = &Offer> {
        self.0.iter().flatten()
    }
}

/// Says which sidecars were looked for.
pub(super) fn looked_for(stage: &PlacedStage, namespace: &str) -> String {
    let selector = Selector::parse(&stage.service);
    let (name, namespace) = selector.target(namespace);
    let kept: String = selector.kept.iter().map(|namespace| format!(" or {namespace:?}")).collect();
    let service =
        if stage.service_type.is_empty() { "a single service".to_owned() } else { format!("a {}", stage.service_type) };
    let place = if namespace.is_empty() { String::new() } else { format!(" in the namespace {namespace:?}{kept}") };
    format!(
        "a live sidecar with a healthy service {name:?}, offered or registered, or with {service} in a pod of the \
         workload {name:?}{place}"
    )
}
