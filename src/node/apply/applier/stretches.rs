//! Stretches: commands of one frame between which the applier has nothing else to do, so that they share its checks
//! and the look-up of their session.

use std::panic::{AssertUnwindSafe, catch_unwind};

use super::Applier;
use crate::entry::Commands;
use crate::node::apply::copy_policy::CopyPolicy;
use crate::node::apply::replica_error::{ApplyError, EntryError};
use crate::node::apply::state_view::CurrentState;
use crate::node::panics::panic_text;
use crate::state_machine::{StateMachine, replaying};
use crate::types::LogIndex;

impl<S: StateMachine> Applier<S> {
    /// Applies the next commands of `run`, which follow the last applied entry. It stops before one that is skipped
    /// or has a digest, at the end of the slice, and when a reader waits.
    #[inline]
    pub(super) fn apply_stretch(
        &mut self,
        current: &mut CurrentState<S>,
        run: &mut Commands<'_>,
    ) -> Result<(), ApplyError> {
        if run.is_empty() || self.policy.as_ref().is_some_and(CopyPolicy::expects_copy) {
            return Ok(());
        }

        let before = current.at.index;
        let next_skip = self.skips.range(before + 1..).next().copied().unwrap_or(LogIndex::MAX);
        let end = next_skip.min(self.context.digests.next_after(before));
        let first_pending = self.first_pending.unwrap_or(LogIndex::MAX);
        let ends_slice = |applied| self.policy.is_some() && self.slice.ends_after(applied);
        let goes_on = |index| {
            index < end && !self.view.is_wanted() && !self.context.is_halted() && !ends_slice(index - 1 - before)
        };
        let mut apply = || {
            current.state.apply_commands(run, &mut self.changes, goes_on, |id, outcome| {
                current.at = id;
                if first_pending <= id.index {
                    self.outcomes.push(id, outcome);
                }
            })
        };

        let is_replaying = self.is_replaying;
        let applied = catch_unwind(AssertUnwindSafe(|| if is_replaying { replaying(apply) } else { apply() }));
        let applied = applied.unwrap_or_else(|panic| {
            current.hidden = true;
            Err(EntryError::Machine(panic_text(&panic)))
        });
        self.slice.add(current.at.index - before);
        applied.map_err(|why| self.stop_at(current.at.index + 1, why))
    }
}
