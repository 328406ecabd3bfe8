//! Which sidecars can run a stage.

use std::collections::BTreeMap;

use crate::conveyor::description::{SIDECAR_LABEL, workload};
use crate::router::{Health, Id, PlacedStage, RouterState, ServiceFilter, SidecarState};

/// What Conveyor's sidecars call every service that they find.
const GENERIC: [&str; 3] = ["source", "transform", "sink"];

/// The rules by which a sidecar gets a name, with the preferred rule first.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
enum Rule {
    Offered,
    Registered,
    Workload,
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
        Self {
            rule,
            name: name.clone(),
            service_type: service_type.cloned(),
            namespace: None,
        }
    }

    /// Whether the name means another service in each namespace.
    fn is_scoped(&self) -> bool {
        self.rule == Rule::Workload || GENERIC.contains(&&*self.name)
    }

    fn within(&self, namespace: Id) -> Self {
        Self {
            namespace: Some(namespace),
            ..self.clone()
        }
    }
}

/// The keys of a sidecar's healthy services, with their local endpoints.
pub(super) fn offers(state: &RouterState, sidecar: &SidecarState) -> BTreeMap<Offer, Id> {
    let mut offers = BTreeMap::new();
    let mut add = |offer: Offer, endpoint: &Id| {
        let scoped = offer
            .is_scoped()
            .then(|| offer.within(sidecar.namespace.clone()));
        for offer in scoped.into_iter().chain([offer]) {
            offers.entry(offer).or_insert_with(|| endpoint.clone());
        }
    };
    let (services, workload) = (&sidecar.services, Id::from(workload(&sidecar.pod_name)));
    for service in services.iter().filter(|it| it.health != Health::Unhealthy) {
        let (kind, endpoint) = (&service.service_type, &service.local_endpoint);
        add(
            Offer::new(Rule::Offered, &service.service_name, None),
            endpoint,
        );
        // The pod's name says nothing about which of several services is meant.
        if services
            .iter()
            .filter(|it| it.service_type == *kind)
            .count()
            == 1
        {
            add(Offer::new(Rule::Workload, &workload, Some(kind)), endpoint);
        }
        if services.len() == 1 {
            add(Offer::new(Rule::Workload, &workload, None), endpoint);
        }
    }
    let filter = ServiceFilter {
        labels: [(SIDECAR_LABEL.into(), String::from(&sidecar.sidecar_id))].into(),
        ..ServiceFilter::default()
    };
    let bound = state.indexes.services_by_sidecar.of(&sidecar.sidecar_id);
    let bound = bound.filter_map(|id| state.services.get(id));
    let registered = state.list_services(&filter).chain(bound);
    for service in registered.filter(|it| it.health != Health::Unhealthy) {
        add(
            Offer::new(Rule::Registered, &service.service_name, None),
            &service.endpoint,
        );
    }
    offers
}

/// The keys under which the sidecars of a stage are looked for, rule by rule.
#[derive(Clone, Debug)]
pub(super) struct Need(pub(super) [Vec<Offer>; 3]);

impl Need {
    /// `namespace` is the pipeline's namespace, or empty if it has none.
    pub(super) fn new(stage: &PlacedStage, namespace: &str) -> Self {
        let kind = Some(&stage.service_type).filter(|it| !it.is_empty());
        let rules = [
            (Rule::Offered, None),
            (Rule::Registered, None),
            (Rule::Workload, kind),
        ];
        Self(rules.map(|(rule, kind)| {
            let offer = Offer::new(rule, &stage.service, kind);
            match offer.is_scoped() && !namespace.is_empty() {
                true => vec![offer.within(namespace.into()), offer.within("".into())],
                false => vec![offer],
            }
        }))
    }

    pub(super) fn offers(&self) -> impl Iterator<Item = &Offer> {
        self.0.iter().flatten()
    }
}

/// Says which sidecars were looked for.
pub(super) fn looked_for(stage: &PlacedStage, namespace: &str) -> String {
    let name = &stage.service;
    let service = match stage.service_type.is_empty() {
        true => "a single service".to_owned(),
        false => format!("a {}", stage.service_type),
    };
    let place = match namespace.is_empty() {
        true => String::new(),
        false => format!(" in the namespace {namespace:?}"),
    };
    format!(
        "a live sidecar with a healthy service {name:?}, offered or registered, or with {service} in a pod of the \
         workload {name:?}{place}"
    )
}
