//! The traits [`SerdeStateMachine`], [`StateMachine`] and [`DiskStateMachine`], and the feed of changes that a state
//! machine may report.

mod change_feed;
mod disk;
mod in_memory;
mod internals;
mod record_values;
mod scratch;
mod store_error;

pub(crate) use change_feed::packed::PackedChanges;
pub use change_feed::{Cause, Change, Changes, RecordEncoder};
pub(crate) use disk::{Apply, ExportParts, Exported, Hooks, PROGRESS, Store, StoreControl, wraps_used_store};
pub use disk::{Batch, DiskStateMachine, OnDisk, RecordChange};
#[cfg(any(feature = "testing", feature = "sim"))]
#[doc(hidden)]
pub use in_memory::fuzz;
pub(crate) use in_memory::{
    Detail, Fingerprint, SerdeState, Unreadable, ignores_values, replaying, take_clone_time, with_second_pass,
    with_stored_digest, without_nil_marks,
};
pub use in_memory::{InMemory, SerdeStateMachine};
pub(crate) use in_memory::{Rules, UnknownFields, with_rules};
#[cfg(feature = "client")]
pub(crate) use in_memory::{queries, to_bytes};
pub use internals::Internals;
pub use record_values::{decode_value, encode_value};
#[cfg(any(feature = "backup", feature = "testing"))]
pub(crate) use scratch::ScratchDir;
pub use store_error::{StoreError, TemporaryError};

use std::io;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::types::{LogIndex, Micros, Term};

/// The entry that is being applied: the only source of time and randomness for `apply`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplyContext {
    /// The index of the entry in the log.
    pub index: LogIndex,
    /// The term of the leader that appended the entry.
    pub term: Term,
    /// The log time of the entry, in microseconds since the Unix epoch by the leaders' clocks. It never decreases.
    pub time_us: Micros,
}

impl ApplyContext {
    /// Returns a seed for random numbers, which is the same on every node and differs for every entry.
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
///
/// A state machine returns this error. The restore of a backup fails with `backup::RestoreError`.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RestoreError {
    /// Reading it failed.
    #[error("the snapshot cannot be read: {0}")]
    Io(#[from] io::Error),
    /// The snapshot is damaged or of an unknown version.
    #[error("the snapshot is not valid: {0}")]
    Invalid(String),
}

/// A state that [`StateMachine::freeze`] captured. It is written while the state machine applies further commands.
pub trait Frozen: Send + 'static {
    /// Writes the state in the form that [`StateMachine::restore`] reads. It is called once, on another thread.
    ///
    /// # Errors
    /// If writing to `out` fails.
    fn write(self: Box<Self>, out: &mut dyn io::Write) -> io::Result<()>;

    /// The state of an [`InMemory`], for the checks that need its type.
    #[doc(hidden)]
    fn as_serde_state(&self) -> Option<Box<dyn SerdeState>> {
        None
    }
}

/// The callback of [`StateMachine::scan`]. It takes a record's key and a function that appends the record's value,
/// and returns whether to continue.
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

/// The state that a cluster replicates, and the commands that change it.
///
/// Every node applies the same commands in the same order, and must reach the same state, responses and digest. So
/// [`apply`](Self::apply) must depend only on the state and its arguments, never on a clock, a random number, the
/// iteration order of a hash map, or floating-point functions whose results differ between platforms.
///
/// `examples/kv.rs` is a whole implementation, and `testing::check_state_machine` tests yours against these rules. If
/// you need no encodings of your own, [`SerdeStateMachine`] is shorter. For a state that lives in a database, implement
/// [`DiskStateMachine`] instead.
///
/// # What you must implement
///
/// | Methods | Purpose |
/// |---|---|
/// | [`encode`](Self::encode), [`decode`](Self::decode) | Convert a command to the bytes in the log, and back. |
/// | [`apply`](Self::apply) | Changes the state and returns the response. |
/// | [`view`](Self::view) | Gives readers an immutable state. |
/// | [`freeze`](Self::freeze), [`restore`](Self::restore) | Write and read snapshots. |
/// | [`digest`](Self::digest) | Lets the nodes compare their states. |
///
/// Everything else has a default. Override only the subjects that you need.
///
/// # Sessions and forwarding
///
/// A [session](crate::Session) applies a repeated command only once. To give the repetition the original response too,
/// implement [`encode_response`](Self::encode_response) and [`decode_response`](Self::decode_response). The leader also
/// uses them to answer a command that a follower forwarded.
///
/// # Watches
///
/// A [watch](crate::RaftNode::watch) sees the state as records with string keys. To support watches, set
/// [`TELLS_CHANGES`](Self::TELLS_CHANGES), report each changed record in [`apply_and_tell`](Self::apply_and_tell), and
/// list the existing records in [`scan`](Self::scan).
///
/// # Leases and timers
///
/// `apply` has no clock, so time-outs are commands too. Return the command from [`due`](Self::due), and the leader
/// proposes it. In [`begin_term`](Self::begin_term) you can extend leases by the time that the cluster had no leader.
///
/// # Upgrades
///
/// Before you change what a command does or add one, raise [`VERSIONS`](Self::VERSIONS).
/// [`command_version`](Self::command_version) then keeps new commands out of the log until all members can apply them,
/// and [`upgrade`](Self::upgrade) tells the state from which entry on that is so.
///
/// # Metrics
///
/// [`COMMANDS`](Self::COMMANDS), [`command_kind`](Self::command_kind) and [`response_kind`](Self::response_kind) label
/// the metrics of proposals.
///
/// A panic in `command_kind` reaches the proposing task, before anything is proposed. A panic in `response_kind` is
/// logged, and affects only the metrics.
///
/// # Speed
///
/// [`apply_payload`](Self::apply_payload) applies a command straight from the bytes of the log, without an owned copy.
/// [`write_response`](Self::write_response) encodes a response without an allocation.
#[diagnostic::on_unimplemented(note = "wrap a `SerdeStateMachine` in `InMemory`, and a `DiskStateMachine` in `OnDisk`")]
pub trait StateMachine: Send + 'static {
    /// A request to change the state.
    type Command: Send + 'static;
    /// The result of a command. A refusal by the state machine is a response like any other.
    type Response: Send + 'static;
    /// An immutable state for readers.
    type View: Send + Sync + 'static;

    /// Appends the encoded `command` to `out`. The log carries these bytes unchanged. The node decodes them first, and
    /// refuses the command if that fails.
    ///
    /// # Errors
    /// If the command is invalid in any state: its shape or size are wrong.
    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError>;

    /// Decodes a command.
    ///
    /// # Errors
    /// If `payload` is not a command of a version known here.
    fn decode(payload: &[u8]) -> Result<Self::Command, CommandError>;

    /// Applies one committed command and returns its response.
    ///
    /// This method must be deterministic: take the time and random seeds from `context`. To refuse a command, return a
    /// response that says so. A panic stops the state machine of every node at this entry, until the program is mended
    /// or an operator [skips](crate::RaftNode::skip_entry) the entry. To rebuild the state for readers, the node may
    /// then call `apply` again for earlier commands.
    ///
    /// Do not wait here for a task that reads the state. That read waits for this command unless the node has kept a
    /// view, which it does only while the copies for it are cheap. `docs/guide/state-machines.md` has the rules.
    fn apply(&mut self, context: &ApplyContext, command: Self::Command) -> Self::Response;

    /// Returns the current state for readers, who may keep it as long as they like.
    ///
    /// No command is applied during this call, so it should take constant time. Best keep the state in an `Arc`,
    /// return a clone of that, and change it through [`Arc::make_mut`]. The node then sees which views are still held,
    /// and lets short reads end before the next command, which saves the copy. A view that is built anew stays with the
    /// node until the next one.
    fn view(&self) -> Arc<Self::View>;

    /// Captures the current state for a snapshot, which is then written on another thread.
    ///
    /// Like [`view`](Self::view), it should take constant time.
    fn freeze(&self) -> Box<dyn Frozen>;

    /// Replaces the state by one that [`Frozen::write`] wrote.
    ///
    /// # Errors
    /// If the snapshot cannot be read or is not valid; the state is then unchanged.
    fn restore(&mut self, reader: &mut dyn io::Read) -> Result<(), RestoreError>;

    /// Returns a hash of the state. Equal states must have equal digests, however they were reached.
    ///
    /// The nodes compare their digests, and a node that differs from the majority stops. It is called often, so update
    /// the hash in `apply` instead of computing it here. Returning a constant turns the comparison off.
    fn digest(&self) -> u128;

    // Sessions and forwarding.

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

    // Watches.

    /// Whether [`apply_and_tell`](Self::apply_and_tell) reports changes. If it is `false`, watches are refused.
    const TELLS_CHANGES: bool = false;

    /// Applies a command as [`apply`](Self::apply) does, and reports the records that it changes to watchers.
    ///
    /// The state and the response must not depend on whether `changes` records anything.
    ///
    /// ```
    /// # use conveyor_raft::{ApplyContext, state_machine::{Cause, Changes}};
    /// # struct Map;
    /// # impl Map {
    /// # fn apply(&mut self, _: &ApplyContext, _: (String, String)) -> Option<String> { None }
    /// fn apply_and_tell(
    ///     &mut self,
    ///     context: &ApplyContext,
    ///     (key, value): (String, String),
    ///     changes: &mut Changes,
    /// ) -> Option<String> {
    ///     changes.put(Cause::Command, &key, |out| out.extend(value.as_bytes()));
    ///     self.apply(context, (key, value))
    /// }
    /// # }
    /// ```
    fn apply_and_tell(
        &mut self,
        context: &ApplyContext,
        command: Self::Command,
        _changes: &mut Changes,
    ) -> Self::Response {
        self.apply(context, command)
    }

    /// Lists the existing records, which a new watcher receives before any change.
    ///
    /// This method visits the records whose keys begin with `prefix` and come after the key `after`, until `visit`
    /// returns `false`. Any order will do, provided that it is always the same. But a watch that
    /// [begins behind a key](crate::WatchOptions::after_key) needs the order of the keys, and its `after` may be any text
    /// that starts with `prefix`.
    ///
    /// ```
    /// # use std::collections::BTreeMap;
    /// # use conveyor_raft::state_machine::RecordVisitor;
    /// # type View = BTreeMap<String, String>;
    /// fn scan(view: &View, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
    ///     let wanted = |key: &str| key.starts_with(prefix) && Some(key) > after;
    ///     for (key, value) in view.iter().filter(|(key, _)| wanted(key)) {
    ///         if !visit(key, &mut |out| out.extend(value.as_bytes())) {
    ///             return;
    ///         }
    ///     }
    /// }
    /// ```
    fn scan(_view: &Self::View, _prefix: &str, _after: Option<&str>, _visit: &mut RecordVisitor<'_>) {}

    // Leases and timers.

    /// Applies a no-op: the first entry of a new leader, or the entry with which a leader ends a time in which it
    /// could commit nothing or was catching up with its log. Clients could not renew leases between the entry before
    /// and this one, so that time should not count against them. A [seeded](crate::node::recover::seed) state has no
    /// entry before its first term, so extend nothing then.
    fn begin_term(&mut self, _context: &ApplyContext) {}

    /// Replaces [`begin_term`](Self::begin_term) in a state machine that is watched, and reports the records that it
    /// changes. An extended lease has the cause [`Cause::Renewal`].
    fn begin_term_and_tell(&mut self, context: &ApplyContext, _changes: &mut Changes) {
        self.begin_term(context);
    }

    /// Returns the command that is due at log time `time_us`, such as one that expires leases.
    ///
    /// The leader asks once a second and proposes the result. Once that is applied it asks again, up to 100 times a
    /// second, so return `None` unless there is work. Other commands may be applied first, so `apply` must check again
    /// that the command is still due.
    fn due(&self, _time_us: Micros) -> Option<Self::Command> {
        None
    }

    // Upgrades.

    /// The versions that this program can run, counted from 1.
    ///
    /// The cluster rises to the newest version that all members support, unless one
    /// [holds upgrades](crate::NodeBuilder::hold_upgrades). Until then, responses, snapshots and digests must be those
    /// of the older version. A node refuses to start or join at a version outside this range.
    const VERSIONS: RangeInclusive<u16> = 1..=1;

    /// Returns the first version that applies `command` as it is meant. While the cluster is below it, the command is
    /// refused as [invalid](crate::ProposeError::Invalid), and enters no log.
    fn command_version(_command: &Self::Command) -> u16 {
        1
    }

    /// Applies the entry at which the cluster rises to `version`. A new state is at version 1, and gets one call for
    /// each later version, in order. Like `apply`, it must be deterministic.
    ///
    /// Convert the state here. If `apply`, snapshots or the digest depend on the version, store it in the state and in
    /// its snapshots: the call is not repeated after [`restore`](Self::restore).
    fn upgrade(&mut self, _context: &ApplyContext, _version: u16, _changes: &mut Changes) {}

    // Metrics.

    /// The names of the kinds of commands. They become labels of metrics, so keep the list short.
    const COMMANDS: &'static [&'static str] = &["command"];

    /// Returns the position of a command's kind in [`COMMANDS`](Self::COMMANDS).
    fn command_kind(_command: &Self::Command) -> usize {
        0
    }

    /// Classifies a response for the metrics of proposals.
    fn response_kind(_response: &Self::Response) -> ResponseKind {
        ResponseKind::Applied
    }

    // Speed.

    /// Decodes and applies a log entry. The default calls [`decode`](Self::decode) and then
    /// [`apply_and_tell`](Self::apply_and_tell).
    ///
    /// Override it to apply commands without an owned copy. The results must be the same.
    ///
    /// # Errors
    /// If `payload` cannot be decoded. The state must then be unchanged.
    fn apply_payload(
        &mut self,
        context: &ApplyContext,
        payload: &[u8],
        changes: &mut Changes,
    ) -> Result<Self::Response, CommandError> {
        let command = Self::decode(payload)?;
        Ok(self.apply_and_tell(context, command, changes))
    }

    /// Writes what [`encode_response`](Self::encode_response) returns into `out`, which is empty. Returns `false` in
    /// place of `None`, and `out` is then ignored.
    ///
    /// Every node calls this for each command of a session, and reuses the buffer. Override it to save an allocation.
    #[inline]
    fn write_response(response: &Self::Response, out: &mut Vec<u8>) -> bool {
        Self::encode_response(response).map(|bytes| *out = bytes).is_some()
    }

    // Wrappers.

    /// What the node knows of this crate's own state machines beyond their methods. Set it only in a state machine that
    /// [wraps an `InMemory`](InMemory#wrappers).
    const INTERNALS: Internals<Self> = Internals::PLAIN;
}
