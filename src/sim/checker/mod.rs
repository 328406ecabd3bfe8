//! A linearizability checker (Herlihy and Wing, 1990): whether the answers that clients got can be
//! explained by registers that change at one moment between each call and its answer.
//!
//! Two checks with different knowledge. [`search`] sees only what the clients saw, and looks for an
//! order that explains it; that is hard in general, so it is for short histories. [`replay`] takes
//! the order from the log and checks in one pass that it is such an explanation, for histories of any
//! length. An error in the simulator's own view of the log can deceive only the second.

mod history;
mod replay;
mod search;

#[cfg(test)]
mod tests;

pub(crate) use history::History;
pub use history::{Action, Answer, Observation};
pub(crate) use replay::{LocalRead, LocalReads};
use search::Verdict;

/// Keys with more operations than this are left to [`replay`].
const SHORT: usize = 1_000;
/// Steps of [`search`] for one key. A longer search is left to [`replay`], too.
const STEPS: usize = 20_000;

/// Checks a history whose commands took effect at the log positions that `position` returns, and
/// local reads at positions of that log. Keys are searched one by one: a history is linearizable
/// exactly when its restriction to each key is (theorem 1 of Herlihy and Wing).
pub(crate) fn check(
    history: &History,
    reads: &LocalReads,
    position: impl Fn(u64) -> Option<u64>,
) -> Result<(), String> {
    for (key, operations) in history.by_key() {
        if operations.len() > SHORT {
            continue;
        }
        if let Verdict::Violation(shortest) = search::search(&operations, STEPS) {
            return Err(format!("linearizability: key {key} is not linearizable: {shortest}"));
        }
    }
    replay::check(history, reads.all(), position).map_err(|why| format!("linearizability: {why}"))
}
