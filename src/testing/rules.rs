//! The rules of the state machine traits, and the error that names a broken one.

use std::fmt::{self, Debug, Display};
use std::panic::{AssertUnwindSafe, catch_unwind};

use crate::node::panics::panic_text;

/// A rule that every state machine has to keep.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub enum Rule {
    /// Commands and responses mean the same after they are encoded and decoded.
    Encoding,
    /// The same commands give the same responses and the same state.
    Determinism,
    /// Equal states have equal digests, and different states have different ones.
    Digest,
    /// A view does not change.
    View,
    /// A snapshot or an export restores exactly the state at which it was taken.
    Snapshot,
    /// A store commits the commands of a batch and the node's records together, or nothing.
    Transaction,
    /// A store keeps the node's records, and keeps them out of exports.
    Records,
    /// A store that is opened again has everything that was synced.
    Reopening,
    /// A store says whether it is empty.
    Emptiness,
    /// The reported changes turn the records that `scan` listed before into those that it lists afterwards.
    Watch,
    /// Timers survive a snapshot, and a command from `due` does nothing once it is no longer due.
    Timers,
}

impl Display for Rule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Encoding => "commands and responses must survive their encoding",
            Self::Determinism => "the same commands must give the same responses and state",
            Self::Digest => "digests must be equal exactly if the states are",
            Self::View => "a view must not change",
            Self::Snapshot => "a snapshot must restore exactly the state at which it was taken",
            Self::Transaction => "a batch must be committed whole or not at all",
            Self::Records => "the node's records must be kept, and kept out of exports",
            Self::Reopening => "a store that is opened again must have all that was synced",
            Self::Emptiness => "`is_empty` must be true exactly for a store without data",
            Self::Watch => "a watcher must receive exactly the records of the state",
            Self::Timers => "a timer must take effect exactly when it is due",
        })
    }
}

/// A rule that a state machine has broken. Its `Debug` form is its message, so that `unwrap` and `?` print that.
#[derive(Clone, PartialEq, Eq, thiserror::Error)]
#[error("{rule}, but {found}")]
#[non_exhaustive]
pub struct Violation {
    /// The rule.
    pub rule: Rule,
    /// What the check did, and what it found.
    pub found: String,
}

impl Debug for Violation {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:?}: {self}", self.rule)
    }
}

pub(super) type Checked<T = ()> = Result<T, Violation>;

impl Rule {
    pub(super) fn broken(self, found: impl Into<String>) -> Violation {
        Violation { rule: self, found: found.into() }
    }

    pub(super) fn require(self, kept: bool, found: impl Into<String>) -> Checked {
        kept.then_some(()).ok_or_else(|| self.broken(found))
    }

    pub(super) fn equal<T: PartialEq + Debug>(self, what: &str, got: &T, expected: &T) -> Checked {
        if got == expected { Ok(()) } else { Err(self.broken(format!("{what} is {got:?} instead of {expected:?}"))) }
    }

    /// Turns the error of `call`, a method of the state machine, into a violation.
    pub(super) fn works<T>(self, call: &str, result: Result<T, impl Display>) -> Checked<T> {
        result.map_err(|error| self.broken(format!("`{call}` failed: {error}")))
    }

    /// Runs a part of the check, in which a panic of the state machine breaks this rule.
    pub(super) fn guard<T>(self, when: &str, part: impl FnOnce() -> Checked<T>) -> Checked<T> {
        let done = catch_unwind(AssertUnwindSafe(part));
        done.unwrap_or_else(|panic| Err(self.broken(format!("{when} {}", panic_text(&panic)))))
    }
}
