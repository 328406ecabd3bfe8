//! How many commands the rounds of a batch have.
//!
//! Whatever is in flight delays other callers. So a batch begins with few commands, and gets more only as far as the
//! node allows and its own last round was quick.

use std::time::Duration;

use crate::config::limits::{SESSION_WINDOW, WIDE_SESSION_WINDOW};

/// The commands of a first round. Every cluster takes this many.
pub(crate) const FIRST_WINDOW: usize = SESSION_WINDOW as usize;
/// A round beyond the first window has at most this many bytes for each command of its window.
const COMMAND_BYTES: usize = 64;
/// A round grows only as far as it would take this long at the last one's rate.
const LONGEST_ROUND: Duration = Duration::from_millis(100);

/// The window after a round in which `applied` commands `took` this long, if the node has `allowed` that many.
pub(crate) fn next_window(applied: usize, took: Duration, allowed: usize) -> usize {
    let quick = applied as u128 * LONGEST_ROUND.as_micros() / took.as_micros().max(1);
    (quick.min(WIDE_SESSION_WINDOW.into()) as usize).min(allowed).max(FIRST_WINDOW)
}

/// Passes the commands of the next round to `take`, and returns their count. The round ends before one that cannot be
/// encoded. Only a round of a single command has more than `max_bytes`.
///
/// # Errors
/// If the first command cannot be encoded.
#[inline]
pub(crate) fn next_round<C, E>(
    encoded: impl Iterator<Item = Result<C, E>>,
    len: impl Fn(&C) -> usize,
    (window, max_bytes): (usize, usize),
    mut take: impl FnMut(C),
) -> Result<usize, E> {
    let limit = |count| if count < FIRST_WINDOW { max_bytes } else { max_bytes.min(window * COMMAND_BYTES) };
    let mut count = 0;
    let mut bytes = 0;
    for command in encoded.take(window) {
        let command = match command {
            Ok(command) if count == 0 || bytes + len(&command) <= limit(count) => command,
            Err(error) if count == 0 => return Err(error),
            _ => break,
        };

        let last = len(&command);
        bytes += last;
        count += 1;
        take(command);
        // The next command is probably as large, and would be encoded in vain.
        if bytes + last > limit(count) {
            break;
        }
    }
    Ok(count)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(lens: &[Result<usize, ()>], limits: (usize, usize)) -> Result<usize, ()> {
        let mut taken = Vec::new();
        let count = next_round(lens.iter().copied(), |len| *len, limits, |len| taken.push(Ok(len)))?;
        assert_eq!(taken, lens[..count]);
        Ok(count)
    }

    #[test]
    fn a_round_ends_at_the_window_at_its_bytes_or_before_an_invalid_command() {
        let first = (FIRST_WINDOW, 1000);
        assert_eq!(round(&[Ok(1); 300], first), Ok(FIRST_WINDOW));
        assert_eq!(round(&[Ok(500); 3], first), Ok(2));
        assert_eq!(round(&[Ok(1), Ok(1000), Ok(1)], first), Ok(1));
        assert_eq!(round(&[Ok(5000), Ok(1)], first), Ok(1));
        assert_eq!(round(&[Ok(1), Err(()), Ok(1)], first), Ok(1));
        assert_eq!(round(&[Err(()), Ok(1)], first), Err(()));
    }

    #[test]
    fn long_commands_get_less_of_a_wide_window() {
        let counts = [64, 128, 1000].map(|len| round(&vec![Ok(len); 2000], (1000, usize::MAX)));
        assert_eq!(counts, [1000, 500, FIRST_WINDOW].map(Ok));
    }

    #[test]
    fn a_window_grows_only_after_a_quick_round_and_as_far_as_the_node_allows() {
        let after = |millis, allowed| next_window(256, Duration::from_millis(millis), allowed);
        assert_eq!([0, 10, 100, 5000].map(|millis| after(millis, usize::MAX)), [16_384, 2560, 256, 256]);
        assert_eq!([0, 1000].map(|allowed| after(10, allowed)), [256, 1000]);
    }
}
