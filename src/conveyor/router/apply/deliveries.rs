//! Which changed tables a sidecar is still told of.
//!
//! Conveyor's sidecars learn their tables from the answers to their heartbeats, and acknowledge nothing. So the state
//! counts the heartbeats since each change: any node knows what to repeat, and the scheduler what has arrived.

use super::store::Store;
use crate::router::Id;
use crate::router::state::{CONFIRMED, Delivery, REPEATED};

/// The number of earlier revocations that are kept for a sidecar.
const KEPT: usize = 1024;

impl Store<'_> {
    /// Sets the number of heartbeats since a table changed; `None` ends its delivery.
    pub(super) fn set_delivery(&mut self, sidecar: &Id, pipeline: &Id, heartbeats: Option<u8>) {
        let old = self.state.coordination.heartbeats_since(sidecar, pipeline);
        if old == heartbeats {
            return;
        }

        let mut hash = |count| self.hasher.delivery(sidecar, pipeline, count);
        self.state.exchange(old.map_or(0, &mut hash), heartbeats.map_or(0, &mut hash));

        let mut delivery = self.take_delivery(sidecar).unwrap_or_default();
        delivery.pipelines.set(pipeline, heartbeats);
        self.put_delivery(sidecar, delivery);

        let is_open = |count: Option<u8>| count.is_some_and(|count| count < CONFIRMED);
        let unconfirmed = &mut self.coordination().indexes.unconfirmed;
        match (is_open(old), is_open(heartbeats)) {
            (false, true) => unconfirmed.add(pipeline, sidecar),
            (true, false) => unconfirmed.take(pipeline, sidecar),
            _ => {}
        }
    }

    /// Counts a heartbeat for each change that the sidecar is told of.
    pub(super) fn count_heartbeat(&mut self, sidecar: &str) {
        let Some((sidecar, delivery)) = self.state.coordination.deliveries.get_key_value(sidecar) else {
            return;
        };
        let kept = delivery.pipelines.values().filter(|count| **count > REPEATED).count();
        if kept == delivery.pipelines.len() {
            return;
        }

        let mut excess = kept.saturating_sub(KEPT);
        let sidecar = sidecar.clone();
        let delivery = delivery.clone();
        let term = self.state.clock.term;
        for (pipeline, &count) in &delivery.pipelines {
            if count > REPEATED {
                if excess > 0 {
                    excess -= 1;
                    self.set_delivery(&sidecar, pipeline, None);
                }
                continue;
            }

            // The last answer may have been lost with its leader, or this is the same heartbeat once more.
            let is_first = count < CONFIRMED && delivery.term != term;
            let count = if is_first { 1 } else { count.saturating_add(1) };
            let stays = count <= REPEATED || self.keeps_revocation(&sidecar, pipeline);
            self.set_delivery(&sidecar, pipeline, stays.then_some(count));
        }

        if let Some(delivery) = self.take_delivery(&sidecar) {
            self.put_delivery(&sidecar, Delivery { term, ..delivery });
        }
    }

    /// Every answer may have been lost. A table can be repeated from the state, but nothing else
    /// names a deleted pipeline.
    fn keeps_revocation(&self, sidecar: &str, pipeline: &str) -> bool {
        let sidecar = self.state.sidecars.get(sidecar);
        self.state.coordination.uses_level3
            && sidecar.is_some_and(|sidecar| !sidecar.assignments.contains_key(pipeline))
    }

    /// Forgets the deliveries to a sidecar that was removed.
    pub(super) fn end_deliveries(&mut self, sidecar: &Id) {
        let delivery = self.state.coordination.deliveries.get(sidecar).cloned();
        for pipeline in delivery.iter().flat_map(|delivery| delivery.pipelines.keys()) {
            self.set_delivery(sidecar, pipeline, None);
        }
    }

    fn take_delivery(&mut self, sidecar: &str) -> Option<Delivery> {
        let delivery = self.coordination().deliveries.remove(sidecar)?;
        self.state.exchange(self.hasher.delivery_term(sidecar, delivery.term), 0);
        Some(delivery)
    }

    fn put_delivery(&mut self, sidecar: &Id, delivery: Delivery) {
        if !delivery.pipelines.is_empty() {
            self.state.exchange(0, self.hasher.delivery_term(sidecar, delivery.term));
            self.coordination().deliveries.insert(sidecar.clone(), delivery);
        }
    }
}
