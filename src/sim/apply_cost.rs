//! A state machine that takes time for each entry, so that a leader holds commands back and lets some pass others.

use std::time::Duration;

use super::host::Process;
use crate::node::apply::apply_time::Work;
use crate::state_machine::StateMachine;
use crate::types::{LogId, Micros};

/// The most work that a leader may have unapplied, as the manual states it.
const UNAPPLIED_WORK: Micros = 500_000;
/// No job takes longer, or the replay of a whole log would outlast the phase of faults.
const LONGEST_JOB: Micros = 1_000_000;

impl<S: StateMachine> Process<S> {
    /// How long the applier's next job takes at `cost` for each entry.
    pub(super) fn job_time(&self, cost: Micros) -> Micros {
        LONGEST_JOB.min(self.next_entries().saturating_mul(cost))
    }

    /// Reports the work of the next job, as an applier in real time does.
    pub(super) fn report_job(&mut self, cost: Micros) {
        let entries = self.next_entries();
        let took = Duration::from_micros(entries.saturating_mul(cost));
        self.context.apply_time.add(Work { entries, took });
        self.reported_jobs += u64::from(entries > 0);
    }

    /// `admission`, for the commands that a leader has appended behind `previous` in its last turn.
    pub(super) fn check_admission(&self, previous: LogId, cost: Micros) -> Result<(), String> {
        let core = self.driver.core();
        // A leader may discard its first measurement.
        if !core.is_leader() || core.term() != previous.term || self.reported_jobs < 3 {
            return Ok(());
        }

        let appended = self.chain.0.get(previous.index as usize..).unwrap_or(&[]);
        let Some(last) = appended.iter().rposition(|entry| entry.command.is_some()) else {
            return Ok(());
        };
        let ahead = previous.index + last as u64 - self.context.applied_index();
        if ahead.saturating_mul(cost) > UNAPPLIED_WORK {
            return Err(format!(
                "admission: {} appends a command behind {ahead} unapplied entries of {cost} us",
                self.me
            ));
        }
        Ok(())
    }
}
