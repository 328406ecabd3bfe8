//! State machines whose state, commands and responses are encoded by serde.

use std::io::{self, BufReader, BufWriter, Read, Write};
use std::sync::Arc;

use cbor4ii::core::dec::Read as _;
use cbor4ii::core::error::DecodeError as ReadError;
use cbor4ii::core::utils::IoReader;
use cbor4ii::serde::{DecodeError, Deserializer, EncodeError, to_writer};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::{
    ApplyContext, Changes, CommandError, Frozen, RecordVisitor, RestoreError, StateMachine,
};
use crate::types::Micros;

/// Of the decoder's 256 levels of nesting, a command leaves so many unused. Otherwise it could put a value into the
/// state that is too deep to be restored from a snapshot.
const RESERVED_LEVELS: usize = 128;

/// A state in memory that needs only [`apply`](Self::apply). Start a node with it in an [`InMemory`]. The
/// [front page](crate) has an example.
///
/// It must be deterministic, as a [`StateMachine`]. Readers get the state itself, and the next command clones it. So
/// keep data that grows in persistent collections, such as those of the crate `imbl`.
///
/// Commands, responses and snapshots are stored as CBOR, with the names of fields and variants and every bit of a
/// float. As in JSON, `Some(None)` is read as `None`, so use an enum in place of nested options.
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

    fn encode(command: &T::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        write(command, out).map_err(invalid)
    }

    fn decode(payload: &[u8]) -> Result<T::Command, CommandError> {
        read(payload, RESERVED_LEVELS).map_err(invalid)
    }

    fn encode_response(response: &T::Response) -> Option<Vec<u8>> {
        let mut bytes = Vec::new();
        write(response, &mut bytes).ok().map(|()| bytes)
    }

    fn decode_response(bytes: &[u8]) -> Option<T::Response> {
        read(bytes, 0).ok()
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
        self.0 = Arc::new(read(BufReader::new(reader), 0)?);
        Ok(())
    }

    fn digest(&self) -> u128 {
        self.0.digest()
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

/// The error of `out` keeps its kind, so that a full disk is reported as one.
fn write(value: &impl Serialize, out: impl Write) -> io::Result<()> {
    to_writer(out, value).map_err(|error| match error {
        EncodeError::Core(cbor4ii::core::error::EncodeError::Write(error)) => error,
        other => io::Error::other(other.to_string()),
    })
}

/// Reads one value, which must take all of the input.
fn read<V: DeserializeOwned>(mut from: impl io::BufRead, reserved_levels: usize) -> io::Result<V> {
    let malformed = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    let mut reader = IoReader::new(&mut from);
    for _ in 0..reserved_levels {
        reader.step_in();
    }
    let value = V::deserialize(&mut Deserializer::new(reader)).map_err(|error| match error {
        DecodeError::Core(ReadError::Read(error)) => error,
        DecodeError::Core(ReadError::DepthOverflow { .. }) => malformed("it is nested too deeply"),
        DecodeError::Core(other) => malformed(&format!("it is not CBOR of this type: {other}")),
        DecodeError::Custom(why) => malformed(&why),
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
