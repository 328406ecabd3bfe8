//! What the registration of one of Conveyor's sidecars means beyond its record.

use super::delivery::is_withheld;
use super::scheduler::Heard;
use crate::router::{Id, RouterCommand, RouterState};
use crate::types::Micros;

/// The commands that follow a registration: it displaces the other sidecars at its endpoint, and ends a drain.
pub(super) fn after_registration(state: &RouterState, id: &str, lost_us: Micros) -> Vec<RouterCommand> {
    let mut commands = Vec::new();
    let Some(sidecar) = state.sidecars.get(id) else {
        return commands;
    };

    let mut others = state.sidecars_at(&sidecar.endpoint);
    others.retain(|other| **other != id);
    if !state.coordination.uses_level3 {
        // The state cannot yet mark them as displaced. A lost one matters only while it has tables.
        others.retain(|other_id| {
            let other = &state.sidecars[*other_id];
            !other.assignments.is_empty() || Heard::of(state, other, lost_us) != Heard::Lost
        });
        commands.extend(others.into_iter().map(|other| RouterCommand::deregister_sidecar(other.as_str())));
    } else if !others.is_empty()
        || state.displaced_by(sidecar).is_some()
        || sidecar.assignments.keys().any(|pipeline| is_withheld(state, id, pipeline))
    {
        commands.push(RouterCommand::ClaimEndpoint { sidecar_id: id.into(), if_vacant: false });
    }

    if state.coordination.draining.contains_key(id) {
        commands.push(RouterCommand::DrainSidecar { sidecar_id: id.into(), undo: true });
    }
    commands
}

/// The sidecar that gives way to a new one at the limit.
pub(super) fn longest_lost(state: &RouterState, lost_us: Micros) -> Option<&Id> {
    // A sidecar without a lease was registered to stay.
    let leased = state.sidecars.values().filter(|sidecar| sidecar.lease.lease_ms > 0);
    let lost = leased.filter(|sidecar| Heard::of(state, sidecar, lost_us) == Heard::Lost);
    // One that has tables may still pass records.
    let oldest = lost.min_by_key(|sidecar| (!sidecar.assignments.is_empty(), sidecar.lease.renewed_us))?;
    Some(&oldest.sidecar_id)
}
