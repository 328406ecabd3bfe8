//! The [`StateMachine`] and [`DiskStateMachine`] traits, and the feed of changes that a state machine may report.

mod change_feed;
mod disk;
mod scratch;

pub use change_feed::{Cause, Change, Changes, RecordEncoder};
pub(crate) use disk::{Apply, ExportParts, Exported, PROGRESS, Store};
pub use disk::{Batch, DiskStateMachine, OnDisk, RecordChange, StoreError};
#[cfg(feature = "testing")]
pub(crate) use scratch::ScratchDir;

use std::io;
use std::sync::Arc;

#[doc(hidden)]
pub use crate::released::state_machine::*;
use crate::types::{LogIndex, Micros, Term};

/// The entry that is being applied: the only source of time and randomness for `apply`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplyContext {
    /// Its index.
    pub index: LogIndex,
    /// Its term.
    pub term: Term,
    /// Its log time: microseconds since the Unix epoch by the leaders' clocks; never decreases.
    pub time_us: Micros,
}

impl ApplyContext {
    /// A number that is the same on every node and different for every entry.
    pub fn seed(&self) -> u64 {
        // SplitMix64's finaliser over (index, term).
        let mut z = self.index ^ self.term.rotate_left(40) ^ 0x9e37_79b9_7f4a_7c15;
        z = (z ^ (z >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        z = (z ^ (z >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        z ^ (z >> 31)
    }
}

/// A command that cannot be encoded, or a payload that cannot be decoded.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {why}")]
pub struct CommandError {
    /// The invalid field.
    pub field: String,
    /// What is wrong with it.
    pub why: String,
}

/// A snapshot that cannot be restored.
#[derive(Debug, thiserror::Error)]
pub enum RestoreError {
    /// Reading it failed.
    #[error("the snapshot cannot be read: {0}")]
    Io(#[from] io::Error),
    /// It is damaged or of an unknown version.
    #[error("the snapshot is not valid: {0}")]
    Invalid(String),
}

/// A state as of one moment, to be written while the state machine goes on.
pub trait Frozen: Send + 'static {
    /// Writes the state. Called once, on another thread.
    ///
    /// # Errors
    /// Those of `out`.
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()>;
}

/// Gets a record's key and a function that appends its value; returns whether to continue. See
/// [`StateMachine::scan`].
pub type RecordVisitor<'f> = dyn FnMut(&str, &mut dyn FnMut(&mut Vec<u8>)) -> bool + 'f;

/// The outcome that a response reports, for metrics.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResponseKind {
    /// The command changed the state.
    Applied,
    /// The state was already as the command asks.
    Unchanged,
    /// The state machine refused the command.
    Rejected,
}

/// A replicated state machine. Every node applies the same commands in the same order, and must come to
/// the same state, responses and digest. So `apply` must not depend on clocks, random numbers or the
/// iteration order of hash maps, only on its arguments.
pub trait StateMachine: Send + 'static {
    /// The command type.
    type Command: Send + 'static;
    /// The result of a command. A refusal by the state machine is a response like any other.
    type Response: Send + 'static;
    /// An immutable state for readers.
    type View: Send + Sync + 'static;

    /// Appends the encoded `command` to `out`. The log carries these bytes unchanged.
    ///
    /// # Errors
    /// If the command is invalid in any state: its shape or size are wrong.
    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError>;

    /// Decodes a command.
    ///
    /// # Errors
    /// If `payload` is not a command of a version known here.
    fn decode(payload: &[u8]) -> Result<Self::Command, CommandError>;

    /// Applies one command.
    fn apply(&mut self, context: &ApplyContext, command: Self::Command) -> Self::Response;

    /// Whether [`apply_and_tell`](Self::apply_and_tell) reports changes. Without it the state's records
    /// cannot be watched.
    const TELLS_CHANGES: bool = false;

    /// Every key that is reported by [`Changes::put_deferred`] starts with one of these. Such records are not
    /// encoded for watchers of other keys.
    const DEFERRED_PREFIXES: &'static [&'static str] = &["/"];

    /// As [`apply`](Self::apply), and reports the changed records. State and response must not depend on
    /// whether `changes` records anything.
    fn apply_and_tell(
        &mut self,
        context: &ApplyContext,
        command: Self::Command,
        _changes: &mut Changes,
    ) -> Self::Response {
        self.apply(context, command)
    }

    /// As [`decode`](Self::decode) followed by [`apply_and_tell`](Self::apply_and_tell): nodes apply log
    /// entries with it. Override it to apply commands without an owned copy; the results must be the same.
    ///
    /// # Errors
    /// As `decode`; nothing was applied.
    fn apply_payload(
        &mut self,
        context: &ApplyContext,
        payload: &[u8],
        changes: &mut Changes,
    ) -> Result<Self::Response, CommandError> {
        let command = Self::decode(payload)?;
        Ok(self.apply_and_tell(context, command, changes))
    }

    /// Visits the records whose keys begin with `prefix` and come behind the key `after`, until `visit`
    /// returns false. Any order will do if it is always the same. A watcher begins with these records.
    fn scan(
        _view: &Self::View,
        _prefix: &str,
        _after: Option<&str>,
        _visit: &mut RecordVisitor<'_>,
    ) {
    }

    /// Encodes a response, to be stored for a client that repeats the command in its session. The bytes
    /// must be the same on every node, and readable by later releases. With `None`, a repeated command is
    /// still not applied again, but its response is lost.
    fn encode_response(_response: &Self::Response) -> Option<Vec<u8>> {
        None
    }

    /// Decodes what [`encode_response`](Self::encode_response) returned.
    fn decode_response(_bytes: &[u8]) -> Option<Self::Response> {
        None
    }

    /// Encodes a response for the node that forwarded the command to the leader. That node computes the response
    /// itself, and needs this one only if it receives the command within a snapshot.
    fn response_to_peer(response: &Self::Response) -> Option<Vec<u8>> {
        Self::encode_response(response)
    }

    /// Replaces [`response_to_peer`](Self::response_to_peer) for nodes that take their own response if they cannot
    /// read the leader's. [`response_from_peer`](Self::response_from_peer) reads both forms.
    #[doc(hidden)]
    fn compact_response(response: &Self::Response) -> Option<Vec<u8>> {
        Self::response_to_peer(response)
    }

    /// Decodes what [`response_to_peer`](Self::response_to_peer) returned.
    fn response_from_peer(bytes: &[u8]) -> Option<Self::Response> {
        Self::decode_response(bytes)
    }

    /// Names of the kinds of commands, for metrics: few, and none chosen by clients.
    const COMMANDS: &'static [&'static str] = &["command"];

    /// The position of a command's kind in [`COMMANDS`](Self::COMMANDS).
    fn command_kind(_command: &Self::Command) -> usize {
        0
    }

    /// The outcome that a response reports, for metrics.
    fn response_kind(_response: &Self::Response) -> ResponseKind {
        ResponseKind::Applied
    }

    /// Applies a no-op: the first entry of a new leader, or the entry with which a leader ends a time in
    /// which it could commit nothing. Clients could not renew leases between the entry before and this
    /// one, so that time should not count against them.
    fn begin_term(&mut self, _context: &ApplyContext) {}

    /// The command that log time `time_us` makes due, such as the expiry of leases. The leader asks once a
    /// second and proposes it. `apply` must decide anew, since other commands may come before it.
    fn due(&self, _time_us: Micros) -> Option<Self::Command> {
        None
    }

    /// Names of the kinds of leases that a command from [`due`](Self::due) ends, for metrics.
    const LEASES: &'static [&'static str] = &[];

    /// Number of leases of each of the [`LEASES`](Self::LEASES) that ended, by the response to such a
    /// command.
    fn expired(_response: &Self::Response) -> Vec<usize> {
        Vec::new()
    }

    /// The current state, in O(1). Readers may keep it as long as they like.
    fn view(&self) -> Arc<Self::View>;

    /// The current state, in O(1), to be written on another thread.
    fn freeze(&self) -> Box<dyn Frozen>;

    /// Replaces the state by one that [`Frozen::write`] wrote.
    ///
    /// # Errors
    /// If the snapshot cannot be read or is not valid; the state is then unchanged.
    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), RestoreError>;

    /// A digest of the state: equal on two nodes exactly if, but for chance, their states are equal.
    fn digest(&self) -> u128;

    /// The number of records in a section of the state, for the metadata of backups.
    #[doc(hidden)]
    fn count_records(_view: &Self::View, _section: &str) -> u64 {
        0
    }

    /// The feature level of the cluster from which on every member can apply `command`.
    #[doc(hidden)]
    fn feature_level(_command: &Self::Command) -> u32 {
        1
    }

    /// Whether this is an [`OnDisk`].
    #[doc(hidden)]
    const ON_DISK: bool = false;

    /// The store of an [`OnDisk`].
    #[doc(hidden)]
    fn disk_store(&mut self) -> Option<&mut dyn Store<Self::Command, Self::Response>> {
        None
    }

    /// As [`DiskStateMachine::SHARES_VIEWS`].
    #[doc(hidden)]
    const SHARES_VIEWS: bool = true;

    /// As [`view`](Self::view), with the error of an [`OnDisk`] whose store cannot open one.
    #[doc(hidden)]
    fn open_view(&self) -> Result<Arc<Self::View>, StoreError> {
        Ok(self.view())
    }
}
