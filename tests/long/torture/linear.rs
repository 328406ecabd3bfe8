//! The simulator's linearizability checker, here for clients of real processes.
#![allow(dead_code, unreachable_pub, reason = "the simulator uses the rest, and offers some of it")]

#[path = "../../../src/sim/checker/history.rs"]
mod history;
#[path = "../../../src/sim/checker/replay.rs"]
mod replay;
#[path = "../../../src/sim/checker/search.rs"]
mod search;

pub(crate) use history::{Action, Answer, History, Observation};
pub(crate) use replay::{LocalRead, LocalReads};

/// Keys with more operations are judged by the log alone.
const SHORT: usize = 1_000;
/// The same for keys whose search takes more steps.
const STEPS: usize = 20_000;

/// Judges operations at the places of the log that `place` tells, and local reads. The number of keys
/// for which the search, which knows nothing of the log, came to a verdict too.
pub(crate) fn judge(
    history: &History,
    reads: &LocalReads,
    place: impl Fn(u64) -> Option<u64>,
) -> Result<usize, String> {
    replay::check(history, reads.all(), place)?;
    let mut searched = 0;
    for (key, operations) in history.by_key() {
        if operations.len() > SHORT {
            continue;
        }
        match search::search(&operations, STEPS) {
            search::Verdict::Linearizable => searched += 1,
            search::Verdict::Violation(shortest) => {
                return Err(format!("key {key} is not linearizable: {shortest}"));
            }
            search::Verdict::TooLong => {}
        }
    }
    Ok(searched)
}
