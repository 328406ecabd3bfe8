//! The namespaces of records. An empty one means that a record has none.

use super::{RouterState, ServiceState};

/// The sidecar of a service. The record's own field would tie the service to the sidecar's lease of a day.
pub(crate) const SIDECAR_LABEL: &str = "conveyor-etl/sidecar";

/// The namespace in an id `namespace/name`.
pub(crate) fn namespace_of(id: &str) -> &str {
    id.split_once('/').map_or("", |(namespace, _)| namespace)
}

impl RouterState {
    /// The namespace of a sidecar, which may have been removed.
    pub(crate) fn sidecar_namespace<'a>(&'a self, id: &'a str) -> &'a str {
        self.sidecars.get(id).map_or(namespace_of(id), |sidecar| &sidecar.namespace)
    }

    /// The namespace of the sidecar that a service was registered with.
    pub(crate) fn registered_namespace<'a>(&'a self, service: &'a ServiceState) -> Option<&'a str> {
        let labelled = service.labels.get(SIDECAR_LABEL).map(String::as_str);
        let sidecar = labelled.or(service.sidecar_id.as_deref())?;
        Some(self.sidecar_namespace(sidecar)).filter(|namespace| !namespace.is_empty())
    }

    /// The namespace of a service, which may have been removed: that of its sidecar, or else that of its id.
    pub(crate) fn service_namespace<'a>(&'a self, id: &'a str) -> &'a str {
        let known = match self.services.get(id) {
            Some(service) => self.registered_namespace(service),
            None => self.coordination.checkpoint_namespaces.get(id).map(|namespace| &**namespace),
        };
        known.unwrap_or(namespace_of(id))
    }
}
