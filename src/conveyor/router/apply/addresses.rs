//! Keeps track of the sidecars at each address, and of the one that holds it.

use super::store::Store;
use super::{Applied, CommandOutput, applied, not_found, unchanged};
use crate::router::state::address;
use crate::router::{Id, SidecarState};

impl Store<'_> {
    pub(super) fn claim_endpoint(&mut self, id: &str, if_vacant: bool) -> Applied {
        let sidecar = self.sidecar(id).ok_or_else(|| not_found("sidecar", id))?;
        let endpoint = &sidecar.endpoint;
        let is_taken = self.state.displaced_by(&sidecar).is_some() && self.state.is_held(endpoint);
        if endpoint.is_empty() || (if_vacant && is_taken) {
            return unchanged(CommandOutput::None);
        }
        self.set_holder(&address(endpoint), Some(&sidecar.sidecar_id));
        // The scheduler hears of this by the first revision. The second keeps a node from answering the sidecar out of
        // a state in which it had another address.
        self.put_sidecar(SidecarState {
            revision: self.state.clock.index,
            assignments_revision: self.state.clock.index,
            ..SidecarState::clone(&sidecar)
        });
        applied(CommandOutput::None)
    }

    pub(super) fn exchange_endpoint(&mut self, id: &Id, old: Option<&Id>, new: Option<&Id>) {
        if old == new {
            return;
        }
        let index = &mut self.state.indexes.sidecars_by_address;
        if let Some(new) = new {
            index.add(&address(new), id);
        }
        if let Some(old) = old.map(address) {
            index.take(&old, id);
            if self.state.coordination.endpoint_holders.contains_key(&old) && index.of(&old).next().is_none() {
                self.set_holder(&old, None);
            }
        }
    }

    fn set_holder(&mut self, address: &Id, new: Option<&Id>) {
        let old = self.coordination().endpoint_holders.set(address, new.cloned());
        let mut hash = |holder: &Id| self.hasher.endpoint_holder(address, holder);
        self.state.exchange(old.as_ref().map_or(0, &mut hash), new.map_or(0, &mut hash));
    }
}
