//! Which sidecar is behind an address. Kubernetes gives the address of a dead pod to a new one.

use super::{RouterState, SidecarState};
use crate::router::Id;

fn host_and_port(endpoint: &str) -> &str {
    let schemes = ["http://", "https://"].into_iter();
    schemes.fold(endpoint, |rest, scheme| rest.strip_prefix(scheme).unwrap_or(rest)).trim_end_matches('/')
}

/// The form that all spellings of an endpoint share.
pub(crate) fn address(endpoint: &Id) -> Id {
    let bare = host_and_port(endpoint);
    if bare.len() == endpoint.len() && !bare.bytes().any(|byte| byte.is_ascii_uppercase()) {
        endpoint.clone()
    } else {
        bare.to_ascii_lowercase().into()
    }
}

/// Whether two endpoints lead to the same place. An empty one leads nowhere.
pub(crate) fn is_same_address(one: &str, other: &str) -> bool {
    !one.is_empty() && host_and_port(one).eq_ignore_ascii_case(host_and_port(other))
}

impl RouterState {
    /// The sidecars that are registered at an endpoint.
    #[cfg(feature = "conveyor")]
    pub(crate) fn sidecars_at(&self, endpoint: &Id) -> Vec<&Id> {
        let address = address(endpoint);
        self.indexes.sidecars_by_address.of(&address).take_while(|_| !address.is_empty()).collect()
    }

    /// The sidecar that last claimed an endpoint. It may have left since.
    pub(crate) fn holder_of(&self, endpoint: &Id) -> Option<&Id> {
        self.coordination.endpoint_holders.get(&address(endpoint))
    }

    /// Whether the holder of an endpoint is still registered there.
    pub(crate) fn is_held(&self, endpoint: &Id) -> bool {
        let holder = self.holder_of(endpoint).and_then(|id| self.sidecars.get(id));
        holder.is_some_and(|sidecar| is_same_address(&sidecar.endpoint, endpoint))
    }

    /// The sidecar that has taken this one's endpoint.
    pub(crate) fn displaced_by(&self, sidecar: &SidecarState) -> Option<&Id> {
        self.holder_of(&sidecar.endpoint).filter(|holder| **holder != sidecar.sidecar_id)
    }
}
