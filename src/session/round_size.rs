//! How many commands a batch has in flight.
//!
//! Whatever is in flight delays other callers. So a batch begins with few commands, and gets more only as far as the
//! node allows and its own commands were applied quickly.

use std::time::Duration;

use crate::config::limits::{SESSION_WINDOW, WIDE_SESSION_WINDOW};

/// The commands that are sent first. Every cluster takes this many.
pub(crate) const FIRST_WINDOW: usize = SESSION_WINDOW as usize;
/// More commands than those have at most this many bytes for each command of their window.
const COMMAND_BYTES: usize = 64;
/// A window grows only as far as its commands would take this long at the last ones' rate.
pub(crate) const LONGEST_ROUND: Duration = Duration::from_millis(100);

/// Commands in flight, or the most that may be.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Load {
    pub(crate) commands: usize,
    pub(crate) bytes: usize,
}

impl Load {
    #[inline]
    pub(crate) fn and(self, commands: usize, bytes: usize) -> Self {
        Self { commands: self.commands + commands, bytes: self.bytes + bytes }
    }

    #[inline]
    pub(crate) fn fits(self, window: Self) -> bool {
        let is_short = self.commands <= FIRST_WINDOW || self.bytes <= window.commands * COMMAND_BYTES;
        self.commands <= window.commands && self.bytes <= window.bytes && is_short
    }
}

/// The window after `applied` commands `took` this long, if the node has `allowed` that many.
pub(crate) fn next_window(applied: usize, took: Duration, allowed: usize) -> usize {
    let quick = applied as u128 * LONGEST_ROUND.as_micros() / took.as_micros().max(1);
    (quick.min(WIDE_SESSION_WINDOW.into()) as usize).min(allowed).max(FIRST_WINDOW)
}

/// Counts the commands that fit into the window behind the `open` ones, given the length of each as it is encoded. They
/// end before one that cannot be encoded. Only a command that is alone may exceed the window. All that it takes from
/// `lens` fit, except perhaps the last.
///
/// # Errors
/// If none is open, and the first command cannot be encoded.
#[inline]
pub(crate) fn fill_window<E>(
    lens: impl Iterator<Item = Result<usize, E>>,
    [open, window]: [Load; 2],
) -> Result<usize, E> {
    let mut load = open;
    for len in lens {
        let last = match len {
            Ok(len) if load.commands == 0 || load.and(1, len).fits(window) => len,
            Err(error) if load.commands == 0 => return Err(error),
            _ => break,
        };

        load = load.and(1, last);
        // The next command is probably as large, and would be encoded in vain.
        if !load.and(1, last).fits(window) {
            break;
        }
    }
    Ok(load.commands - open.commands)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(lens: &[Result<usize, ()>], (commands, bytes): (usize, usize)) -> Result<usize, ()> {
        let mut rest = lens.iter().copied();
        let count = fill_window(&mut rest, [Load::default(), Load { commands, bytes }])?;
        assert!(lens.len() - rest.len() <= count + 1, "at most one is encoded in vain");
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
    fn open_commands_take_their_part_of_the_window_and_put_off_an_error() {
        let behind = |command: Result<usize, ()>| {
            let limits = [Load { commands: 6, bytes: 100 }, Load { commands: 10, bytes: 200 }];
            fill_window(std::iter::repeat(command), limits)
        };
        assert_eq!([Ok(1), Ok(50), Ok(101), Err(())].map(behind), [4, 2, 0, 0].map(Ok));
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
