//! The applier's work on a store on disk: its transactions and syncs.

use std::cell::Cell;
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;

use super::{Applier, ApplyJob};
use crate::entry::{EntryRef, entries_in};
use crate::node::apply::apply_time::{Slice, Work};
use crate::node::apply::replica_error::{ApplyError, StoreFailure};
use crate::node::apply::replica_state::following;
use crate::node::apply::snapshotter::SnapshotEvent;
use crate::node::apply::state_view::CurrentState;
use crate::state_machine::StateMachine;
use crate::types::LogIndex;

impl<S: StateMachine> Applier<S> {
    /// Applies entries in one transaction, or in more where a digest is due between them or they take long.
    pub(super) fn apply_to_store(
        &mut self,
        current: &mut CurrentState<S>,
        runs: &[Bytes],
        last: LogIndex,
    ) -> Result<(), ApplyError> {
        let applied = current.at.index;
        self.give_up_if_due(applied, last)?;

        let is_retry = self.retry.is_some();
        let entries = runs.iter().flat_map(|run| entries_in(run));
        let entries =
            entries.skip_while(|entry| is_retry && entry.as_ref().is_ok_and(|entry| entry.id.index <= applied));
        let entries = (applied..).zip(entries).map(|(at, entry)| following(at, entry));
        let entries = entries.collect::<Result<Vec<_>, _>>()?;

        let context = Arc::clone(&self.context);
        let digests = &context.digests;
        let mut rest = &entries[..];
        // A retry begins with one entry and doubles that. So it finds the entry that does not fit, even if only the
        // commit fails, and all nodes give up at the same one.
        let mut max_entries = if is_retry { 1 } else { usize::MAX };
        while let Some(batch) = rest.split_inclusive(|entry| digests.wants(entry.id.index)).next() {
            let before = current.at.index;
            let took_long = match self.transact(current, &batch[..batch.len().min(max_entries)]) {
                Ok(took_long) => took_long,
                Err(ApplyError::Store(StoreFailure::Temporary(why))) => {
                    let runs = runs.to_vec();
                    self.postpone(ApplyJob::Entries { runs, last }, &why);
                    break;
                }
                Err(ApplyError::Entry { index, why }) => return Err(self.stop_at(index, why)),
                Err(other) => return Err(other),
            };

            self.note_store_works();
            max_entries = max_entries.saturating_mul(2);
            if digests.wants(current.at.index) {
                digests.note(current.at.index, current.state.digest());
            }

            if context.is_halted() {
                break;
            }
            rest = &rest[(current.at.index - before) as usize..];
            if took_long && !rest.is_empty() {
                self.view.update(current);
                self.answer_so_far(current);
            }
        }

        self.view.update(current);
        Ok(())
    }

    /// Applies entries in one transaction, until its time is over. Returns whether it is.
    fn transact(&mut self, current: &mut CurrentState<S>, entries: &[EntryRef<'_>]) -> Result<bool, ApplyError> {
        let slice = Slice::begin(self.overhead);
        let work = Cell::new(Work::default());
        let is_over = || self.policy.is_some() && slice.ends_with(work.get());
        let enough = || {
            let entries = work.get().entries + 1;
            work.set(Work { entries, ..slice.work() });
            is_over() || self.context.is_halted()
        };

        let earlier_outcomes = self.outcomes.len();
        let earlier_changes = self.changes.len();
        let state = &mut current.state;
        let changes = &mut self.changes;
        let done = state.transact(entries, &self.skips, changes, enough, |id, outcome| {
            if self.first_pending.is_some_and(|first| first <= id.index) {
                self.outcomes.push(id, outcome);
            }
        });

        if let Err(why) = done {
            self.outcomes.truncate(earlier_outcomes);
            self.changes.truncate(earlier_changes);
            return Err(why);
        }

        let progress = &current.state.progress;
        current.at = progress.last;
        current.time_us = progress.time_us;
        // The commit does not count: its cost is shared by more entries the more are admitted.
        self.overhead = slice.work().took.saturating_sub(work.get().took);
        self.report_work(work.get());
        Ok(is_over())
    }

    pub(super) fn sync_store(&mut self, current: &mut CurrentState<S>) -> Result<(), ApplyError> {
        let begun = Instant::now();
        match current.state.untyped().sync_store() {
            Err(StoreFailure::Temporary(why)) if !self.is_retry_period_over() => {
                self.postpone(ApplyJob::Sync, &why);
                return Ok(());
            }
            synced => synced?,
        }
        self.note_store_works();
        let took = begun.elapsed().as_secs_f64();
        self.context.metrics.snapshots_took.record(took);
        self.context.footprint.measure_store();
        self.report(SnapshotEvent::Synced(current.at, current.time_us));
        Ok(())
    }
}
