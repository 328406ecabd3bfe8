//! What the batches of a node and of the Rust client have in common.
//!
//! A batch is sent in *rounds*. A round has a session of the pool to itself and fits into its window, and the next one
//! begins once all its commands are applied. Each attempt at a round sends the commands from the first open one on, in
//! a stream that appends nothing after a failure. So however the attempts mix in the log, no command is applied before
//! its predecessor. The session's next user raises the floor above the whole round, which leaves no gap either.

use std::fmt;

use crate::config::limits::SESSION_WINDOW;
use crate::error::{Certainty, ProposeError};

/// The most commands in a round.
pub(crate) const MAX_ROUND: usize = SESSION_WINDOW as usize;

/// Why a batch has stopped, and how far it got. `R` is the state machine's response.
///
/// The commands of the batch fall into three parts: the first `outcomes.len()` were applied, the next `unknown` may
/// have been, and the rest never will be. If `unknown` is 0, you can propose that rest again.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchError<R, E = ProposeError> {
    /// The responses to the commands that were applied. `None` stands for one that was not kept.
    pub outcomes: Vec<Option<R>>,
    /// How many commands after those may have been applied, or still may be. None is applied without those before it.
    pub unknown: usize,
    /// Why the first command without an outcome has none.
    pub cause: E,
}

impl<R, E> BatchError<R, E> {
    /// The error of a round that was not sent.
    pub(crate) fn unsent(cause: impl Into<E>) -> Self {
        Self { outcomes: Vec::new(), unknown: 0, cause: cause.into() }
    }
}

/// Leaves out the responses, which may be many and need not implement `Debug`.
impl<R, E: fmt::Debug> fmt::Debug for BatchError<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchError")
            .field("applied", &self.outcomes.len())
            .field("unknown", &self.unknown)
            .field("cause", &self.cause)
            .finish()
    }
}

impl<R, E: fmt::Display> fmt::Display for BatchError<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the batch stopped after {} of its commands", self.outcomes.len())?;
        if self.unknown > 0 {
            write!(f, ", and the next {} may be applied", self.unknown)?;
        }
        write!(f, ": {}", self.cause)
    }
}

impl<R, E: std::error::Error + 'static> std::error::Error for BatchError<R, E> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.cause)
    }
}

/// Takes the commands of the next round, which ends before one that cannot be encoded. Only a round of a single
/// command has more than `max_bytes`.
///
/// # Errors
/// If the first command cannot be encoded.
pub(crate) fn next_round<C, E>(
    encoded: impl Iterator<Item = Result<C, E>>,
    len: impl Fn(&C) -> usize,
    max_bytes: usize,
) -> Result<Vec<C>, E> {
    let mut round = Vec::with_capacity(encoded.size_hint().0.min(MAX_ROUND));
    let mut bytes = 0;
    for command in encoded.take(MAX_ROUND) {
        let command = match command {
            Ok(command) if round.is_empty() || bytes + len(&command) <= max_bytes => command,
            Err(error) if round.is_empty() => return Err(error),
            _ => break,
        };

        let last = len(&command);
        bytes += last;
        round.push(command);
        // The next command is probably as large, and would be encoded in vain.
        if bytes + last > max_bytes {
            break;
        }
    }
    Ok(round)
}

/// Adds the results of a round to `outcomes`, up to the first command that is not known to be applied. The `certainty`
/// of an error has to cover all attempts at its command.
///
/// # Errors
/// If there is such a command. The caller adds the outcomes to the error.
pub(crate) fn record_round<R, E>(
    outcomes: &mut Vec<Option<R>>,
    mut results: impl Iterator<Item = Result<R, E>>,
    certainty: impl Fn(&E) -> Certainty,
) -> Result<(), BatchError<R, E>> {
    let cause = loop {
        match results.next() {
            None => return Ok(()),
            Some(Ok(response)) => outcomes.push(Some(response)),
            Some(Err(error)) if certainty(&error) == Certainty::Applied => outcomes.push(None),
            Some(Err(error)) => break error,
        }
    };

    let is_refusal = |error: &E| certainty(error) == Certainty::NotApplied;
    let mut unknown = usize::from(!is_refusal(&cause));
    for (count, result) in (2..).zip(results) {
        if !result.as_ref().is_err_and(is_refusal) {
            unknown = count;
        }
    }
    Err(BatchError { outcomes: Vec::new(), unknown, cause })
}

#[cfg(test)]
mod tests {
    use super::*;
    use Certainty::{Applied, NotApplied, Unknown};

    #[test]
    fn a_round_ends_at_the_window_at_its_bytes_or_before_an_invalid_command() {
        let round = |lens: &[Result<usize, ()>]| next_round(lens.iter().copied(), |len| *len, 1000);
        assert_eq!(round(&[Ok(1); 300]), Ok(vec![1; MAX_ROUND]));
        assert_eq!(round(&[Ok(500); 3]), Ok(vec![500; 2]));
        assert_eq!(round(&[Ok(1), Ok(1000), Ok(1)]), Ok(vec![1]));
        assert_eq!(round(&[Ok(5000), Ok(1)]), Ok(vec![5000]));
        assert_eq!(round(&[Ok(1), Err(()), Ok(1)]), Ok(vec![1]));
        assert_eq!(round(&[Err(()), Ok(1)]), Err(()));
    }

    #[test]
    fn every_command_up_to_the_last_that_may_be_applied_counts_as_unknown() {
        let record = |results: &[Result<u8, Certainty>]| {
            let mut outcomes = Vec::new();
            let recorded = record_round(&mut outcomes, results.iter().copied(), |certainty| *certainty);
            (outcomes, recorded.err().map(|error| (error.cause, error.unknown)))
        };
        assert_eq!(record(&[Ok(1), Err(Applied), Ok(3)]), (vec![Some(1), None, Some(3)], None));
        assert_eq!(record(&[Ok(1), Err(NotApplied), Err(NotApplied)]), (vec![Some(1)], Some((NotApplied, 0))));
        assert_eq!(record(&[Err(Unknown), Err(NotApplied)]), (vec![], Some((Unknown, 1))));
        assert_eq!(record(&[Err(Unknown), Err(NotApplied), Ok(3), Err(NotApplied)]), (vec![], Some((Unknown, 3))));
    }
}
