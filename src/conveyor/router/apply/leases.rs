//! Expiry of leases, by log time only.

use std::collections::BTreeSet;

use super::store::Store;
use super::{Applied, CommandOutput, outcome};
use crate::state_machine::Cause;

impl Store<'_> {
    /// Removes those that have expired at this entry's time: a renewal earlier in the log wins.
    pub(super) fn expire(&mut self, sidecars: &[String], services: &[String]) -> Applied {
        let active_us = self.state.clock.active_us();
        self.changes.set_cause(Cause::Expired);

        let mut gone_sidecars = Vec::new();
        let mut gone_services = Vec::new();
        for id in sidecars.iter().collect::<BTreeSet<_>>() {
            let sidecar = self.state.sidecars.get(id.as_str());
            if sidecar.is_some_and(|sidecar| sidecar.lease.is_expired(active_us))
                && let Some((sidecar, removed)) = self.remove_sidecar(id)
            {
                gone_sidecars.push(sidecar);
                gone_services.extend(removed.services);
            }
        }

        for id in services.iter().collect::<BTreeSet<_>>() {
            let service = self.state.services.get(id.as_str());
            let last = service.and_then(|service| service.deadline_us());
            if last.is_some_and(|last| active_us > last)
                && let Some((service, _)) = self.remove_service(id)
            {
                gone_services.push(service);
            }
        }

        let changed = !gone_sidecars.is_empty() || !gone_services.is_empty();
        let output = CommandOutput::Expired { sidecars: gone_sidecars, services: gone_services };
        outcome(changed, output)
    }
}
