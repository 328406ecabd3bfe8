//! The outcomes of an input, counted.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::commands::input::{Place, Problems};
use crate::commands::output::count;
use crate::server::failure::{Exit, Failure};

#[derive(Default)]
pub(in crate::commands) struct Tally {
    pub(in crate::commands) applied: u64,
    pub(in crate::commands) unchanged: u64,
    pub(in crate::commands) rejected: Problems,
    pub(in crate::commands) invalid: Problems,
    pub(in crate::commands) unknown: u64,
    pub(super) denied: u64,
    /// The last line that has an outcome.
    pub(super) last: Option<Place>,
    /// The first line that later ones must not pass.
    pub(super) stopped_at: Option<Place>,
    pub(in crate::commands) elapsed: Duration,
    /// The number of commands by their latency, in tenths of a millisecond.
    latencies: BTreeMap<u64, usize>,
}

impl Tally {
    pub(super) fn note_latency(&mut self, latency: Duration, commands: usize) {
        *self.latencies.entry(latency.as_micros().div_ceil(100) as u64).or_default() += commands;
    }

    /// The latency in milliseconds that this percentage of the commands has not exceeded, or 0 without commands.
    pub(in crate::commands) fn latency_ms(&self, percent: usize) -> f64 {
        let wanted = (self.latencies.values().sum::<usize>() * percent).div_ceil(100);
        let mut counted = 0;
        let reached = self.latencies.iter().find(|(_, commands)| {
            counted += **commands;
            counted >= wanted
        });
        reached.map_or(0.0, |(tenths, _)| *tenths as f64 / 10.0)
    }

    /// Fails if a line may not have reached the state machine, or if one was rejected and `rejections_fail`.
    pub(in crate::commands) fn verdict(&self, rejections_fail: bool) -> Result<(), Failure> {
        let wrong = [
            (self.invalid.count > 0).then(|| format!("not proposed: {}", self.invalid.total())),
            (self.rejected.count > 0 && rejections_fail).then(|| format!("rejected: {}", count(self.rejected.count))),
            (self.denied > 0).then(|| format!("not allowed: {}", count(self.denied))),
            (self.unknown > 0).then(|| format!("outcome unknown: {}", self.unknown)),
            self.how_to_go_on(),
        ];
        let wrong: Vec<_> = wrong.into_iter().flatten().collect();
        if wrong.is_empty() {
            return Ok(());
        }

        Err(Failure::new(wrong.join("; ")).with(match self.unknown {
            0 if self.denied > 0 => Exit::Denied,
            0 => Exit::Failed,
            _ => Exit::Unknown,
        }))
    }

    /// After a stop, says which lines are left, and what to do about them.
    fn how_to_go_on(&self) -> Option<String> {
        let (first, last) = self.stopped_at.zip(self.last)?;
        let cure = match self.unknown {
            0 => format!("correct {first} and go on from there, or give --keep-going to pass over such lines"),
            _ => format!("check the state before you go on from {first}"),
        };
        Some(format!("nothing after {last} was applied: {cure}"))
    }
}

#[cfg(test)]
#[test]
fn a_batch_counts_in_the_latencies_as_often_as_it_has_commands() {
    let mut tally = Tally::default();
    assert_eq!(tally.latency_ms(50), 0.0);
    tally.note_latency(Duration::from_millis(40), 2);
    tally.note_latency(Duration::from_micros(1_450), 98);
    assert_eq!([50, 98, 99].map(|percent| tally.latency_ms(percent)), [1.5, 1.5, 40.0]);
}
