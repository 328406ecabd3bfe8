//! Tracks which sidecars have been heard from lately, without looking at each heartbeat.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use crate::router::{Id, RouterState, SidecarState};
use crate::types::Micros;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Heard {
    Lately,
    /// The sidecar has missed a heartbeat. It is a target only of the stages that no other sidecar can take.
    Overdue,
    Lost,
}

impl Heard {
    /// Classifies a sidecar. It is lost if it has been silent for longer than `lost_us`.
    pub(crate) fn of(state: &RouterState, sidecar: &SidecarState, lost_us: Micros) -> Self {
        match state.active_us().saturating_sub(sidecar.lease.renewed_us) {
            silent_us if silent_us > lost_us => Self::Lost,
            silent_us if silent_us > overdue_us(lost_us) => Self::Overdue,
            _ => Self::Lately,
        }
    }
}

/// A sidecar is lost after three heartbeats, so this is one heartbeat and a fifth.
pub(crate) fn overdue_us(lost_us: Micros) -> Micros {
    lost_us / 5 * 2
}

/// Whether a sidecar has been silent for 40 times as long as makes it lost, by default 20 minutes. Linux gives up a
/// dead connection after about 15, so a sidecar that only hung in a heartbeat is back by then.
pub(super) fn is_long_lost(state: &RouterState, sidecar: &SidecarState, lost_us: Micros) -> bool {
    Heard::of(state, sidecar, lost_us.saturating_mul(40)) == Heard::Lost
}

#[derive(Debug, Default)]
pub(super) struct Heartbeats {
    pub(super) lost_us: Micros,
    /// The sidecars that were heard from lately, by a time at or before their last heartbeat.
    queue: BTreeSet<(Micros, Id)>,
    queued: HashSet<Id>,
    /// The sidecars that are overdue or lost, and whether each is long lost.
    silent: BTreeMap<Id, (Heard, bool)>,
    /// The earliest last heartbeat of an overdue sidecar, or an earlier time.
    longest_overdue: Option<Micros>,
}

impl Heartbeats {
    pub(super) fn new(lost_us: Micros) -> Self {
        Self { lost_us, ..Self::default() }
    }

    /// Records a sidecar's present state. One that is gone counts as lost, and is forgotten.
    pub(super) fn note(&mut self, state: &RouterState, id: &Id) -> Heard {
        self.silent.remove(id);
        let Some(sidecar) = state.sidecars.get(id) else {
            return Heard::Lost;
        };

        let heard = Heard::of(state, sidecar, self.lost_us);
        let at_us = sidecar.lease.renewed_us;
        if heard != Heard::Lately {
            let is_long = is_long_lost(state, sidecar, self.lost_us);
            self.silent.insert(id.clone(), (heard, is_long));
        } else if self.queued.insert(id.clone()) {
            self.queue.insert((at_us, id.clone()));
        }
        if heard == Heard::Overdue {
            self.longest_overdue = Some(at_us.min(self.longest_overdue.unwrap_or(at_us)));
        }
        heard
    }

    /// The sidecars that have fallen silent or come back since they were noted.
    pub(super) fn changed(&mut self, state: &RouterState) -> Vec<Id> {
        let mut changed = Vec::new();
        self.longest_overdue = None;
        for (id, (before, was_long)) in &self.silent {
            let Some(sidecar) = state.sidecars.get(id) else {
                continue;
            };
            let at_us = sidecar.lease.renewed_us;
            if Heard::of(state, sidecar, self.lost_us) != *before
                || is_long_lost(state, sidecar, self.lost_us) != *was_long
            {
                changed.push(id.clone());
            } else if *before == Heard::Overdue {
                self.longest_overdue = Some(at_us.min(self.longest_overdue.unwrap_or(at_us)));
            }
        }

        let due_us = state.active_us().saturating_sub(overdue_us(self.lost_us));
        while self.queue.first().is_some_and(|(at_us, _)| *at_us < due_us)
            && let Some((_, id)) = self.queue.pop_first()
        {
            self.queued.remove(&id);
            if self.note(state, &id) != Heard::Lately {
                changed.push(id);
            }
        }
        changed
    }

    /// The active time before which no sidecar becomes overdue or lost.
    pub(super) fn next_loss(&self) -> Option<Micros> {
        let overdue = self.queue.first().map(|(at_us, _)| at_us.saturating_add(overdue_us(self.lost_us)));
        let lost = self.longest_overdue.map(|at_us| at_us.saturating_add(self.lost_us));
        overdue.into_iter().chain(lost).min()
    }

    pub(super) fn lost(&self) -> usize {
        self.silent.values().filter(|(heard, _)| *heard == Heard::Lost).count()
    }
}
