//! State machines whose state, commands and responses are encoded by serde.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::ops::RangeInclusive;
use std::sync::Arc;

use rmp_serde::{Deserializer, Serializer, decode, encode};
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::{
    ApplyContext, Changes, CommandError, Frozen, RecordVisitor, RestoreError, StateMachine,
};
use crate::types::Micros;

/// The nesting at which a command is refused, so that decoding it cannot overflow the stack.
const COMMAND_DEPTH: usize = 128;
/// The same for a snapshot or a response, which must have room for the deepest command.
const STATE_DEPTH: usize = 1024;
/// The bits of a digest that come from the state. The others hold the program's newest version.
const DIGEST_BITS: u32 = 112;

/// A state in memory that needs only [`apply`](Self::apply). Start a node with it in an [`InMemory`]. The
/// [front page](crate) has an example.
///
/// It must be deterministic, as a [`StateMachine`]. Readers get the state itself, and the next command clones it. So
/// keep data that grows in persistent collections, such as those of the crate `imbl`.
///
/// Commands, responses and snapshots are stored as MessagePack, with the names of fields and variants and every bit of
/// a float. As in JSON, `Some(None)` and `Some(())` are read as `None`, so use an enum in their place.
///
/// **There is no digest** unless you implement [`digest`](Self::digest), so the nodes do not compare their states.
pub trait SerdeStateMachine: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A request to change the state.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command. A refusal by the state machine is a response like any other.
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// Applies one committed command, as [`StateMachine::apply`] does.
    fn apply(&mut self, context: &ApplyContext, command: Self::Command) -> Self::Response;

    /// Returns a [digest](StateMachine::digest), such as a sum of hashes that `apply` keeps in a field of the state.
    ///
    /// It is compared only between programs with the same newest [version](Self::VERSIONS), so a new version may hash
    /// new fields at once.
    fn digest(&self) -> u128 {
        0
    }

    /// Whether the state can be [watched](StateMachine#watches).
    const TELLS_CHANGES: bool = false;

    /// Applies a command and reports its changes, as [`StateMachine::apply_and_tell`] does.
    fn apply_and_tell(
        &mut self,
        context: &ApplyContext,
        command: Self::Command,
        _changes: &mut Changes,
    ) -> Self::Response {
        self.apply(context, command)
    }

    /// Lists the records for a new watcher, as [`StateMachine::scan`] does.
    fn scan(&self, _prefix: &str, _after: Option<&str>, _visit: &mut RecordVisitor<'_>) {}

    /// Applies the first entry of a leader, as [`StateMachine::begin_term`] does, and reports its changes.
    fn begin_term(&mut self, _context: &ApplyContext, _changes: &mut Changes) {}

    /// Returns the command that is due at a log time, as [`StateMachine::due`] does.
    fn due(&self, _time_us: Micros) -> Option<Self::Command> {
        None
    }

    /// The versions that this program can run, as [`StateMachine::VERSIONS`].
    const VERSIONS: RangeInclusive<u16> = 1..=1;

    /// Returns the version that a command needs, as [`StateMachine::command_version`] does.
    fn command_version(_command: &Self::Command) -> u16 {
        1
    }

    /// Applies the entry at which the cluster rises to `version`, as [`StateMachine::upgrade`] does.
    fn upgrade(&mut self, _context: &ApplyContext, _version: u16, _changes: &mut Changes) {}
}

/// A [`SerdeStateMachine`] as the [`StateMachine`] of a node.
#[derive(Debug, Default)]
pub struct InMemory<T>(Arc<T>);

impl<T: SerdeStateMachine> InMemory<T> {
    /// Takes the state before the first command, which must be the same on every node.
    pub fn new(state: T) -> Self {
        Self(Arc::new(state))
    }
}

impl<T: SerdeStateMachine> StateMachine for InMemory<T> {
    type Command = T::Command;
    type Response = T::Response;
    type View = T;

    const TELLS_CHANGES: bool = T::TELLS_CHANGES;
    // A response may contain a hash map, which each node writes in another order.
    const COMPARES_SESSIONS: bool = false;
    const DIGEST_TAG: u128 = u128::MAX << DIGEST_BITS;
    const VERSIONS: RangeInclusive<u16> = T::VERSIONS;

    fn command_version(command: &T::Command) -> u16 {
        T::command_version(command)
    }

    fn upgrade(&mut self, context: &ApplyContext, version: u16, changes: &mut Changes) {
        Arc::make_mut(&mut self.0).upgrade(context, version, changes);
    }

    fn encode(command: &T::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        write(command, out).map_err(invalid)
    }

    fn decode(payload: &[u8]) -> Result<T::Command, CommandError> {
        // The decoder counts the levels of enums only when it skips them.
        read::<IgnoredAny>(payload, COMMAND_DEPTH).map_err(invalid)?;
        read(payload, COMMAND_DEPTH).map_err(invalid)
    }

    fn encode_response(response: &T::Response) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        write(response, &mut bytes).ok().map(|()| bytes)
    }

    fn decode_response(bytes: &[u8]) -> Option<T::Response> {
        read(bytes, STATE_DEPTH).ok()
    }

    fn apply(&mut self, context: &ApplyContext, command: T::Command) -> T::Response {
        Arc::make_mut(&mut self.0).apply(context, command)
    }

    fn apply_and_tell(
        &mut self,
        context: &ApplyContext,
        command: T::Command,
        changes: &mut Changes,
    ) -> T::Response {
        Arc::make_mut(&mut self.0).apply_and_tell(context, command, changes)
    }

    fn scan(view: &T, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        view.scan(prefix, after, visit);
    }

    fn begin_term(&mut self, context: &ApplyContext) {
        self.begin_term_and_tell(context, &mut Changes::disabled());
    }

    fn begin_term_and_tell(&mut self, context: &ApplyContext, changes: &mut Changes) {
        Arc::make_mut(&mut self.0).begin_term(context, changes);
    }

    fn due(&self, time_us: Micros) -> Option<T::Command> {
        self.0.due(time_us)
    }

    fn view(&self) -> Arc<T> {
        Arc::clone(&self.0)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(FrozenState(self.view()))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        self.0 = Arc::new(read(BufReader::new(reader), STATE_DEPTH)?);
        Ok(())
    }

    fn digest(&self) -> u128 {
        let (own, tag) = (self.0.digest(), u128::from(T::VERSIONS.end() - 1));
        ((own ^ (own >> DIGEST_BITS)) & !Self::DIGEST_TAG) | (tag << DIGEST_BITS)
    }
}

struct FrozenState<T>(Arc<T>);

impl<T: SerdeStateMachine> Frozen for FrozenState<T> {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let mut out = BufWriter::new(out);
        write(&*self.0, &mut out)?;
        out.into_inner()?;
        Ok(())
    }
}

/// Types such as addresses take their readable form, the only one that serde reads within `flatten` and `tag`.
fn write(value: &impl Serialize, out: impl Write) -> io::Result<()> {
    let mut serializer = Serializer::new(out).with_struct_map().with_human_readable();
    value
        .serialize(&mut serializer)
        .map_err(|error| match error {
            // The error of `out` keeps its kind, so that a full disk is reported as one.
            encode::Error::InvalidValueWrite(error) => error.into(),
            other => io::Error::other(other),
        })
}

/// Reads one value, which must take all of the input.
fn read<V: DeserializeOwned>(mut from: impl io::BufRead, depth: usize) -> io::Result<V> {
    let malformed = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let mut deserializer = Deserializer::new(&mut from).with_human_readable();
    deserializer.set_max_depth(depth);
    let value = V::deserialize(&mut deserializer).map_err(|error| match error {
        decode::Error::InvalidMarkerRead(error) | decode::Error::InvalidDataRead(error) => error,
        other => malformed(&other.to_string()),
    })?;
    match from.fill_buf()? {
        [] => Ok(value),
        _ => Err(malformed("bytes are left over after its end")),
    }
}

fn invalid(error: io::Error) -> CommandError {
    CommandError {
        field: "command".to_owned(),
        why: error.to_string(),
    }
}
