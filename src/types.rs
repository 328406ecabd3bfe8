//! Basic types: ids of nodes and clusters, terms, log positions, entries.

mod advice;
pub(crate) mod envelope;
mod limit;
pub(crate) mod random;
pub(crate) mod run;
mod term_runs;
#[cfg(test)]
pub(crate) mod test_tier;
#[cfg(test)]
mod tests;
mod timing;

use std::fmt;
use std::str::FromStr;

use bytes::Bytes;

pub use advice::AdviceKind;
pub use limit::Limit;
pub(crate) use term_runs::TermRuns;
pub(crate) use timing::{Backoff, Timeouts};

/// The id of a node, at least 1. Zero stands for "none", such as a vote that was not given.
pub type NodeId = u64;
/// A Raft term (Raft paper, section 5.1). At most 2^48 - 1, the width it has in an entry frame.
pub type Term = u64;
/// The index of a log entry. The first entry has index 1; zero is before the log.
pub type LogIndex = u64;
/// Microseconds, of the monotonic clock in parameters called `now` and of the leader's log clock in
/// those called `time_us`.
pub type Micros = u64;

/// The largest term that an entry frame can carry (48 bits).
pub const MAX_TERM: Term = (1 << 48) - 1;

/// The largest encoded configuration in bytes. The log reserves room for it (`config::limits`).
pub(crate) const MAX_CONFIGURATION: usize = 32 << 10;

/// The term and index of an entry.
///
/// Ordered as in section 5.4.1 of the Raft paper: by term, then by index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct LogId {
    /// Term of the leader that appended the entry.
    pub term: Term,
    /// Index of the entry.
    pub index: LogIndex,
}

impl LogId {
    /// Stands in place of a repair's floor if the floor is unknown and the replica has also lost its term and vote.
    pub(crate) const VOTE_LOST: Self = Self::new(1, 0);

    /// The id of the entry at `index` with `term`.
    pub const fn new(term: Term, index: LogIndex) -> Self {
        Self { term, index }
    }
}

impl fmt::Display for LogId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}", self.term, self.index)
    }
}

macro_rules! id128 {
    ($(#[$doc:meta])* $name:ident) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub struct $name(pub [u8; 16]);

        impl $name {
            /// Stands for "none".
            pub const NONE: Self = Self([0; 16]);

            /// Whether this is [`NONE`](Self::NONE).
            pub fn is_none(&self) -> bool {
                self.0 == [0; 16]
            }

            /// A new random value from the operating system.
            ///
            /// # Errors
            /// If the operating system cannot provide random numbers.
            pub fn random() -> std::io::Result<Self> {
                let mut bytes = [0; 16];
                getrandom::fill(&mut bytes).map_err(std::io::Error::other)?;
                Ok(Self(bytes))
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                self.0.iter().try_for_each(|byte| write!(f, "{byte:02x}"))
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}({self})", stringify!($name))
            }
        }

        impl FromStr for $name {
            type Err = ParseIdError;

            fn from_str(text: &str) -> Result<Self, ParseIdError> {
                let bytes = data_encoding::HEXLOWER.decode(text.as_bytes()).map_err(|_| ParseIdError)?;
                bytes.try_into().map(Self).map_err(|_| ParseIdError)
            }
        }
    };
}

id128! {
    /// Identifies a data directory. It is random, so that a node with a new directory is a different voter
    /// than before.
    Incarnation
}

id128! {
    /// Identifies a cluster. `certs init` draws it at random; every certificate contains it.
    ClusterId
}

/// An id that is not 32 lower-case hexadecimal digits.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected 32 lower-case hexadecimal digits")]
pub struct ParseIdError;

/// A replica: a node with one data directory. Quorums, votes, acknowledgements and configurations name
/// both, so that a node that lost its disk cannot answer for what was on it.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ReplicaId {
    /// The node.
    pub node: NodeId,
    /// The identity of the node's data directory.
    pub incarnation: Incarnation,
}

impl ReplicaId {
    /// The replica of `node` with the data directory `incarnation`.
    pub const fn new(node: NodeId, incarnation: Incarnation) -> Self {
        Self { node, incarnation }
    }
}

impl fmt::Display for ReplicaId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.incarnation)
    }
}

/// Term and vote, which must be durable before a vote counts (Raft paper, figure 2).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[doc(hidden)]
pub struct HardState {
    /// Latest term seen.
    pub term: Term,
    /// The candidate that got this replica's vote in that term; node 0 if none.
    pub voted_for: ReplicaId,
}

/// The kind of an entry. The numbers are those in the entry frame.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[repr(u8)]
#[doc(hidden)]
pub enum EntryKind {
    /// The empty first entry of a term (section 8 of the Raft paper).
    Noop = 0,
    /// A command for the state machine.
    Command = 1,
    /// A cluster configuration; takes effect when appended.
    Configuration = 2,
    /// A command of the crate itself, such as opening a session.
    System = 3,
}

impl EntryKind {
    /// The kind with this number.
    pub const fn from_u8(number: u8) -> Option<Self> {
        match number {
            0 => Some(Self::Noop),
            1 => Some(Self::Command),
            2 => Some(Self::Configuration),
            3 => Some(Self::System),
            _ => None,
        }
    }
}

/// A decoded log entry. The payload shares the buffer that it was read from.
#[derive(Clone, Debug, PartialEq, Eq)]
#[doc(hidden)]
pub struct Entry {
    /// Term and index.
    pub id: LogId,
    /// The kind of the payload.
    pub kind: EntryKind,
    /// The leader's log clock when it appended the entry. It never decreases along the log.
    pub time_us: Micros,
    /// The proposed bytes.
    pub payload: Bytes,
}

/// The number of a write to the log, rising by one. Completion of a write means that it and all writes
/// before it are durable.
#[doc(hidden)]
pub type WriteId = u64;
