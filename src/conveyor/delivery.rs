//! The tables that must not be delivered to a sidecar at a reused address.

use super::description::SIDECAR_LEASE_MS;
use crate::router::{Placement, RouterState, Runner, SidecarState, is_same_address};

/// The other targets of a placement at this sidecar's address. Entries may still send their batches there.
///
/// Programs that register sidecars by commands of their own decide for themselves what an endpoint means.
pub(super) fn predecessors<'a>(
    placement: &'a Placement,
    sidecar: &'a SidecarState,
) -> impl Iterator<Item = &'a Runner> {
    placement.runners.iter().filter(|runner| {
        sidecar.lease.lease_ms == SIDECAR_LEASE_MS
            && !runner.entry
            && is_same_address(&runner.endpoint, &sidecar.endpoint)
            && runner.sidecar_id != sidecar.sidecar_id
    })
}

/// Whether a sidecar must not hear of its table, because batches for other stages may arrive at its address. The
/// leader revokes such a table, but a registration can be answered before it has.
pub(super) fn is_withheld(state: &RouterState, sidecar: &str, pipeline: &str) -> bool {
    let Some((sidecar, placement)) = state.sidecars.get(sidecar).zip(state.placement(pipeline)) else {
        return false;
    };
    predecessors(placement, sidecar).any(|other| {
        let own = placement.runner(&sidecar.sidecar_id);
        own.is_none_or(|own| own.entry || own.endpoint != sidecar.endpoint || own.stages != other.stages)
    })
}
