//! What a sidecar is told of its tables.
//!
//! Any answer can be lost, and a heartbeat does not say which tables the sidecar has. Assigning and revoking are
//! idempotent, so the answers repeat the present state for as long as the sidecar runs.

use std::collections::BTreeSet;
use std::ops::Bound;

use super::description::SIDECAR_LEASE_MS;
use crate::router::{Id, Placement, REPEATED, RouterState, Runner, SidecarState, is_same_address};

/// The seconds between two heartbeats of Conveyor's sidecar.
const INTERVAL: u64 = 10;
/// A list of up to this many pipelines is repeated whole in each answer.
const WHOLE: usize = 64;
/// A longer list is spread over this many answers, which come within a minute.
const SLICES: u64 = 5;
/// After a restore from a backup a sidecar may have a table of any pipeline. So a node's first answers to a sidecar
/// that registered elsewhere, or before the node started, go through all pipelines.
const FIRST_ANSWERS: u8 = 30;
/// Later answers go through only this many each, or their cost would grow with sidecars times pipelines.
const SWEPT: usize = 8;

/// The other targets of a placement at this sidecar's address. Entries may still send their batches there.
///
/// Programs that register sidecars by commands of their own decide for themselves what an endpoint means.
pub(super) fn predecessors<'a>(
    placement: &'a Placement,
    sidecar: &'a SidecarState,
) -> impl Iterator<Item = &'a Runner> {
    placement.runners.iter().filter(|it| {
        sidecar.lease.lease_ms == SIDECAR_LEASE_MS
            && !it.entry
            && is_same_address(&it.endpoint, &sidecar.endpoint)
            && it.sidecar_id != sidecar.sidecar_id
    })
}

/// Whether a sidecar must not hear of its table, because batches for other stages may arrive at its address. The
/// leader revokes such a table, but a registration can be answered before it has.
pub(super) fn is_withheld(state: &RouterState, sidecar: &str, pipeline: &str) -> bool {
    let Some((sidecar, placement)) = state.sidecars.get(sidecar).zip(state.placement(pipeline))
    else {
        return false;
    };
    predecessors(placement, sidecar).any(|other| {
        let own = placement.runner(&sidecar.sidecar_id);
        own.is_none_or(|it| {
            it.entry || it.endpoint != sidecar.endpoint || it.stages != other.stages
        })
    })
}

/// How far one node has come in repeating a sidecar's tables.
#[derive(Debug, Default)]
pub(super) struct Rotation {
    /// Selects the slice. It follows the clock, so that nodes continue each other's rounds, but rises with each answer.
    turn: u64,
    /// The time of the last answer.
    second: u64,
    /// The answers since the state keeps revocations.
    answers: u8,
    /// The last pipeline of the slow sweep.
    swept: Option<Id>,
    /// The pipelines that the sidecar had while the state did not yet keep revocations.
    earlier: BTreeSet<Id>,
}

impl Rotation {
    /// Starts with a sidecar that has just registered, and so has no tables from before.
    pub(super) fn registered(state: &RouterState, sidecar: &str) -> Self {
        let mut rotation = Self::default();
        match state.level2.uses_level3 {
            true => rotation.answers = FIRST_ANSWERS,
            false => rotation
                .earlier
                .extend(state.assignments(sidecar).map(|it| it.pipeline_id.clone())),
        }
        rotation
    }

    /// The pipelines that the answer at `second` assigns or revokes: the recent changes, and a slice of the rest.
    pub(super) fn next(
        &mut self,
        state: &RouterState,
        sidecar: &SidecarState,
        second: u64,
    ) -> Vec<Id> {
        let elapsed = second.saturating_sub(std::mem::replace(&mut self.second, second));
        self.turn += ((elapsed + INTERVAL / 2) / INTERVAL).max(1);
        let slice = self.turn % SLICES;
        let is_due = |id: &Id, of: usize| {
            of <= WHOLE || xxhash_rust::xxh3::xxh3_64(id.as_bytes()) % SLICES == slice
        };

        let own = &sidecar.assignments;
        let mut named: Vec<Id> = own
            .keys()
            .filter(|id| is_due(id, own.len()))
            .cloned()
            .collect();
        if let Some(delivery) = state.level2.deliveries.get(&sidecar.sidecar_id) {
            let all = &delivery.pipelines;
            let due = all
                .iter()
                .filter(|(id, count)| **count <= REPEATED || is_due(id, all.len()));
            named.extend(due.map(|(id, _)| id.clone()));
        }
        match state.level2.uses_level3 {
            true => self.answers = self.answers.saturating_add(1),
            false => self.earlier.extend(own.keys().chain(&named).cloned()),
        }
        named.extend(
            self.earlier
                .iter()
                .filter(|id| is_due(id, self.earlier.len()))
                .cloned(),
        );

        let all = &state.pipelines;
        if self.answers <= FIRST_ANSWERS {
            named.extend(all.keys().filter(|id| is_due(id, all.len())).cloned());
        } else {
            let after = self.swept.take().map_or(Bound::Unbounded, Bound::Excluded);
            let rest = all.range::<_, Id>((after, Bound::Unbounded));
            for (id, _) in rest.chain(all).take(SWEPT) {
                named.push(id.clone());
                self.swept = Some(id.clone());
            }
        }
        // The stable sort only merges these few ordered runs.
        named.sort();
        named.dedup();
        named
    }
}
