//! State machines whose state, commands and responses are encoded by serde.

mod copies;
mod excerpts;
mod fields;
mod fingerprint;
#[cfg(any(feature = "testing", feature = "sim"))]
pub mod fuzz;
mod losses;
mod lossy_forms;
mod nil_marks;
mod places;
#[cfg(feature = "client")]
#[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "the client edge uses it"))]
pub(crate) mod queries;
mod requests;
mod serializers;
mod snapshot_reader;
mod stored_fields;
#[cfg(test)]
mod tests;
mod unknown_fields;

use std::io::{self, BufWriter, Read, Write};
use std::marker::PhantomData;
use std::ops::RangeInclusive;
use std::sync::Arc;

use rmp_serde::config::SerializerConfig;
use rmp_serde::decode::ReadSlice;
use rmp_serde::{Deserializer, Serializer, decode, encode};
use serde::de::{DeserializeOwned, DeserializeSeed};
use serde::{Deserialize, Serialize};

use super::internals::{DIGEST_BITS, Internals};
use super::{ApplyContext, Changes, CommandError, Frozen, RecordVisitor, RestoreError, StateMachine};
use crate::types::Micros;
use copies::Copies;
pub(crate) use copies::take_clone_time;
use fingerprint::Observer;
pub(crate) use fingerprint::{Detail, Fingerprint};
pub(crate) use losses::{ignores_values, replaying, with_stored_digest};
pub(crate) use nil_marks::without_nil_marks;
pub(crate) use requests::{Rules, UnknownFields, with_rules};
pub(crate) use snapshot_reader::with_second_pass;
use snapshot_reader::{Pass, SECOND_PASS, read_state};
use stored_fields::Counted;

/// The nesting at which a command is refused, so that decoding it cannot overflow the stack.
const COMMAND_DEPTH: usize = 128;
/// The same for a snapshot or a response, which must have room for the deepest command.
const STATE_DEPTH: usize = 1024;

/// A state in memory that needs only [`apply`](Self::apply). Start a node with it in an [`InMemory`]. The
/// [front page](crate) has an example.
///
/// The state must be deterministic, as a [`StateMachine`]. Readers get the state itself. If its `clone` is costly, a
/// command clones it only while a snapshot is being written or a reader holds on to it, so std collections will do.
/// From about a million keys, use persistent ones, such as those of the crate `imbl`.
///
/// Commands, responses and snapshots are stored as MessagePack, with the names of fields and variants and every bit of
/// a float. Snapshots, typed queries and their answers keep `Some(None)` and `Some(())`. Elsewhere they are read as
/// `None`, as in JSON, so use an enum in their place. A command is refused if it would change in this way, if a `None`
/// would be read as `Some`, or if a field that is written and not read would lose its value. So is one with a variant
/// that would be read as `serde(other)`, unless that is a key within `flatten`, `tag` or `untagged`. Other conversions
/// are allowed.
/// Within `untagged`, a unit struct such as `PhantomData` cannot be read, so mark it `#[serde(skip)]`.
/// There, and within `flatten` or `tag`, an answer's patch of a JSON `Value` reads `Some(None)` as a `Some` of null.
/// A 128-bit integer within `flatten`, `tag` or `untagged` cannot be read, so use a string there. A type may ask for a
/// `&str` or `&[u8]`, as with `try_from = "&str"`, but a snapshot is then decoded from a copy of its file in memory.
///
/// A command must be nested less than 128 levels deep, and the state less than 1,024. Within `flatten`, `tag` or
/// `untagged`, serde may copy a request at each level, so a client's request is refused if the depths of all its values
/// add up to more than 131,072 plus 8 for each byte. A snapshot does not read back if, within these attributes, both a
/// plain field and one whose `deserialize_with` reads null as `Some` hold `Some(None)`.
///
/// A snapshot is not restored if the state would ignore stored values, and a replay stops at a command with a renamed
/// field. Both checks go by samples, and follow the first 32 levels of nesting. Within `flatten`, `tag` and `untagged`
/// they can miss a field that only one of several variants has lost. A field that holds only zeros, `false`, empty
/// texts or collections of these counts only if its struct gains a field, and one that holds only `None` never counts.
/// A gained field with `skip_serializing_if` is not seen in or beside `flatten`, or in place of an empty collection.
/// Below a field that is read through an `alias`, that holds for every gained field.
/// A replay misses a rename if the new field has `skip_serializing_if`, or if the same struct has an obsolete field or
/// still writes the old name.
///
/// A command also looks renamed if a newer version has added one field and left out another, or if an `untagged` enum
/// takes one variant for another. Then run the release that has applied it, and take a snapshot on each node.
///
/// A node [reads each snapshot back](crate::NodeBuilder::read_back_snapshots), and
/// [compares its state](crate::NodeBuilder::compare_fingerprints) with the others' when writes pause. A replica that
/// differs from a quorum stops. To compare states under load too, implement [`digest`](Self::digest).
pub trait SerdeStateMachine: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {
    /// A request to change the state.
    type Command: Serialize + DeserializeOwned + Send + 'static;
    /// The result of a command. A refusal by the state machine is a response like any other.
    type Response: Serialize + DeserializeOwned + Send + 'static;

    /// Applies one committed command, as [`StateMachine::apply`] does.
    fn apply(&mut self, context: &ApplyContext, command: Self::Command) -> Self::Response;

    /// Returns a [digest](StateMachine::digest), such as a sum of hashes that `apply` keeps in a field of the state.
    ///
    /// Add or change it only in a new [version](Self::VERSIONS), and compute it afresh in [`upgrade`](Self::upgrade).
    /// Until the cluster has reached that version, a difference is advice and stops no node of the new program.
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
///
/// # Copies
/// Readers share the state itself, so a command must first clone a state that a view still shares. The node measures
/// such a copy, and calls it *cheap* if it takes at most 0.2 ms. That holds for small states and for persistent
/// collections.
///
/// | | a copy is cheap | a copy is costly |
/// |---|---|---|
/// | A reader holds a view. | The next command clones the state at once. | The next command waits for the reader, at most as long as a copy takes, and then clones the state. |
/// | A read arrives during a command. | It gets the view of the previous read, if that is still current and the node has kept it. Otherwise it waits. | It waits for about 1 ms of commands, or for one slow command. |
/// | A snapshot or backup is being written. | The next command clones the state. | The same. |
/// | A fingerprint is being taken. | The next command usually clones the state. | The next command cancels the fingerprint. |
///
/// The first copies also grow the heap, and so take longer. A new node keeps a clone of its initial state, in place of
/// a first snapshot. Even a persistent collection copies every part that commands change while a view shares it.
///
/// # Wrappers
/// A state machine that wraps this one has to pass on every item of [`StateMachine`] that it does not replace,
/// including those with a default:
///
/// | items | without them |
/// |---|---|
/// | `VERSIONS`, `command_version`, `upgrade` | The cluster stays at version 1. |
/// | `begin_term`, `begin_term_and_tell`, `due` | No timer runs, and no lease is extended. |
/// | `TELLS_CHANGES`, `apply_and_tell`, `scan` | Watches are refused, or miss records. |
/// | `encode_response`, `decode_response` | A repeated command gets no response. |
/// | the result of `freeze`, unwrapped | Snapshots are not read back, and fingerprints are not compared. |
/// | the result of `digest` and the error of `restore`, unchanged | A rollback takes the fields of the newer program for lost values. |
/// | `INTERNALS` | A rolling upgrade, or a hash map in a response, makes digests differ. Commands cannot be written as JSON. |
///
/// Pass on the last as `const INTERNALS: Internals<Self> = Internals::wrapping::<InMemory<Yours>>();`.
#[derive(Debug, Default)]
pub struct InMemory<T> {
    state: Arc<T>,
    /// How the next restore reads its snapshot.
    next_pass: Pass,
    copies: Copies,
}

impl<T: SerdeStateMachine> InMemory<T> {
    /// Takes the state before the first command, which must be the same on every node.
    pub fn new(state: T) -> Self {
        Self { state: Arc::new(state), next_pass: Pass::default(), copies: Copies::default() }
    }

    fn state_mut(&mut self) -> &mut T {
        self.copies.make_mut(&mut self.state)
    }
}

impl<T: SerdeStateMachine> StateMachine for InMemory<T> {
    type Command = T::Command;
    type Response = T::Response;
    type View = T;

    const TELLS_CHANGES: bool = T::TELLS_CHANGES;
    const VERSIONS: RangeInclusive<u16> = T::VERSIONS;

    const INTERNALS: Internals<Self> = Internals {
        is_serde_state: true,
        response_error: |bytes| {
            let error = read_response::<T::Response>(bytes).err()?;
            Some(requests::explained::<T::Response>(bytes, error).to_string())
        },
        // The node decodes a proposal anyway, so these two need not do it again, as `encode` does.
        encode_proposal: |command, out| write(command, out).map_err(invalid),
        compare_proposal: |command, decoded| lossy_forms::compare(command, decoded).map_err(invalid),
        ..Internals::PLAIN
    };

    fn command_version(command: &T::Command) -> u16 {
        T::command_version(command)
    }

    fn upgrade(&mut self, context: &ApplyContext, version: u16, changes: &mut Changes) {
        self.state_mut().upgrade(context, version, changes);
    }

    fn encode(command: &T::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        let begin = out.len();
        write(command, &mut *out).and_then(|()| lossy_forms::check(command, &out[begin..])).map_err(invalid)
    }

    fn decode(payload: &[u8]) -> Result<T::Command, CommandError> {
        let command = unknown_fields::read_command(payload).map_err(invalid)?;
        losses::check_if_replayed(payload, &command).map_err(invalid)?;
        Ok(command)
    }

    fn encode_response(response: &T::Response) -> Option<Vec<u8>> {
        to_bytes(response).ok()
    }

    fn write_response(response: &T::Response, out: &mut Vec<u8>) -> bool {
        write(response, out).is_ok()
    }

    fn decode_response(bytes: &[u8]) -> Option<T::Response> {
        read_response(bytes).ok()
    }

    fn apply(&mut self, context: &ApplyContext, command: T::Command) -> T::Response {
        self.state_mut().apply(context, command)
    }

    fn apply_and_tell(&mut self, context: &ApplyContext, command: T::Command, changes: &mut Changes) -> T::Response {
        self.state_mut().apply_and_tell(context, command, changes)
    }

    fn apply_payload(
        &mut self,
        context: &ApplyContext,
        payload: &[u8],
        changes: &mut Changes,
    ) -> Result<T::Response, CommandError> {
        let command = requests::read_own(payload).map_err(invalid)?;
        losses::check_if_replayed(payload, &command).map_err(invalid)?;
        Ok(self.apply_and_tell(context, command, changes))
    }

    fn scan(view: &T, prefix: &str, after: Option<&str>, visit: &mut RecordVisitor<'_>) {
        view.scan(prefix, after, visit);
    }

    fn begin_term(&mut self, context: &ApplyContext) {
        self.begin_term_and_tell(context, &mut Changes::disabled());
    }

    fn begin_term_and_tell(&mut self, context: &ApplyContext, changes: &mut Changes) {
        self.state_mut().begin_term(context, changes);
    }

    fn due(&self, time_us: Micros) -> Option<T::Command> {
        self.state.due(time_us)
    }

    fn view(&self) -> Arc<T> {
        Arc::clone(&self.state)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(FrozenState(self.view()))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let pass = std::mem::take(&mut self.next_pass);
        let counted = losses::counted_by(*T::VERSIONS.end());
        let state = read_state::<T>(reader, pass, counted).map_err(|(kind, why)| {
            if why.needs_second_pass {
                self.next_pass = Pass::Whole;
                return io::Error::new(kind, format!("{why}; {SECOND_PASS}"));
            }
            io::Error::new(kind, why)
        })?;

        self.state = Arc::new(state);
        Ok(())
    }

    fn digest(&self) -> u128 {
        let own = self.state.digest();
        let tag = u128::from(T::VERSIONS.end() - 1);
        ((own ^ (own >> DIGEST_BITS)) & !Self::INTERNALS.digest_tag()) | (tag << DIGEST_BITS)
    }
}

/// A frozen state that the node can check without knowing its type.
pub trait SerdeState: Send {
    /// Returns `None` if `Serialize` fails or the observer cancels.
    fn fingerprint(&self, detail: Detail, observer: Observer<'_>) -> Option<Fingerprint>;

    /// Returns a decoder for what this state has written. It does not hold the state, because commands may have copied
    /// that by now, and a third copy is not needed.
    fn into_decoder(self: Box<Self>) -> StateDecoder;
}

/// Returns the state that a restore would make of a snapshot, or why a restore would fail.
pub(crate) type StateDecoder = Box<dyn FnMut(&mut dyn Read) -> Result<Box<dyn SerdeState>, Unreadable>>;

/// Why a snapshot cannot be restored as the state's type.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{why}{}", if .field.is_empty() { String::new() } else { format!(" (at `{}`)", .field) })]
pub struct Unreadable {
    /// The path of the field, or nothing for the state as a whole.
    pub(crate) field: String,
    why: String,
    /// Decoding the same snapshot once more may succeed, because that reads it into memory first.
    pub(crate) needs_second_pass: bool,
    /// The snapshot can be decoded, but without the values of this field, and maybe of others.
    ignored: Option<String>,
}

impl Unreadable {
    pub(crate) fn as_a_whole(why: impl ToString) -> Self {
        Self::at_field(String::new(), why.to_string())
    }

    /// A new snapshot is decoded as another state than was written.
    pub(crate) fn changed(field: String) -> Self {
        let why = "a snapshot reads back as another state, as it may with untagged enums, or with a null in an option \
                   until the upgrade to feature level 5 is final. If the difference is harmless, turn the check off \
                   with `NodeBuilder::read_back_snapshots(false)`";
        Self::at_field(field, why.to_owned())
    }

    /// A new snapshot has a field that is not read. Turning the check off is no cure, since a start would refuse it.
    fn unread(field: String) -> Self {
        let why = "a snapshot reads back as another state, since a field or a variant is written and not read. Give it \
                   the same name in both directions, or use `#[serde(default, skip_serializing)]` in place of \
                   `skip_deserializing`";
        Self::at_field(field, why.to_owned())
    }

    fn at_field(field: String, why: String) -> Self {
        Self { field, why, needs_second_pass: false, ignored: None }
    }
}

struct FrozenState<T>(Arc<T>);

impl<T: SerdeStateMachine> Frozen for FrozenState<T> {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let mut out = BufWriter::new(out);
        nil_marks::write_state(&*self.0, &mut out)?;
        out.into_inner()?;
        Ok(())
    }

    fn as_serde_state(&self) -> Option<Box<dyn SerdeState>> {
        Some(Box::new(Self(Arc::clone(&self.0))))
    }
}

impl<T: SerdeStateMachine> SerdeState for FrozenState<T> {
    fn fingerprint(&self, detail: Detail, observer: Observer<'_>) -> Option<Fingerprint> {
        fingerprint::of(&*self.0, detail, observer)
    }

    fn into_decoder(self: Box<Self>) -> StateDecoder {
        let digest = self.0.digest();
        let mut next_pass = Pass::Streamed;
        Box::new(move |from| {
            let pass = std::mem::replace(&mut next_pass, Pass::Whole);
            let state = read_state::<T>(from, pass, Counted::All);
            let state = state.map_err(|(_, mut why)| why.ignored.take().map_or(why, Unreadable::unread))?;
            if state.digest() != digest {
                return Err(Unreadable::as_a_whole(
                    "`digest` depends on a field that is skipped or changes when it is stored",
                ));
            }
            Ok(Box::new(Self(Arc::new(state))))
        })
    }
}

/// Encodes a response, a query or its answer.
pub(crate) fn to_bytes(value: &impl Serialize) -> io::Result<Vec<u8>> {
    // Most values then need one allocation.
    let mut bytes = Vec::with_capacity(256);
    write(value, &mut bytes).map(|()| bytes)
}

fn may_be_too_deep(command: &[u8]) -> bool {
    most_levels(command) >= COMMAND_DEPTH - 1
}

/// Counts the bytes that could begin a map, an array or an extension, and so a level of nesting.
fn most_levels(bytes: &[u8]) -> usize {
    // Without branches and with sums of one byte, the compiler uses vector instructions.
    let begins_level = |byte: &u8| {
        let within = |markers: RangeInclusive<u8>| u8::from(markers.contains(byte));
        within(0x80..=0x9f) + within(0xc7..=0xc9) + within(0xd4..=0xdf)
    };
    let count = |chunk: &[u8]| usize::from(chunk.iter().map(begins_level).sum::<u8>());
    let with_markers = bytes.chunks(128).filter(|chunk| !chunk.is_ascii());
    with_markers.map(count).sum()
}

/// Decodes a response, or the answer to a query.
pub(crate) fn read_response<V: DeserializeOwned>(bytes: &[u8]) -> io::Result<V> {
    read(bytes, STATE_DEPTH)
}

/// Types such as addresses take their readable form, the only one that serde reads within `flatten` and `tag`.
pub(super) fn write(value: &impl Serialize, out: impl Write) -> io::Result<()> {
    let mut serializer = Serializer::new(out).with_struct_map().with_human_readable();
    value.serialize(&mut serializer).map_err(|error| match error {
        // The error of `out` keeps its kind, so that a full disk is reported as one.
        encode::Error::InvalidValueWrite(error) => error.into(),
        other => io::Error::other(other),
    })
}

fn read<V: DeserializeOwned>(from: &[u8], depth: usize) -> io::Result<V> {
    // Unlike a reader, a slice needs no buffer for its strings.
    let deserializer = Deserializer::from_read_ref(from).with_human_readable();
    read_with(PhantomData, deserializer, depth)
}

/// Reads one value, which must take all of the input.
fn read_with<'de, V>(
    seed: impl DeserializeSeed<'de, Value = V>,
    mut deserializer: Deserializer<impl ReadSlice<'de>, impl SerializerConfig>,
    depth: usize,
) -> io::Result<V> {
    let malformed = |why: &str| io::Error::new(io::ErrorKind::InvalidData, why);
    deserializer.set_max_depth(depth);
    let value = seed.deserialize(&mut deserializer).map_err(|error| match error {
        decode::Error::InvalidMarkerRead(error) | decode::Error::InvalidDataRead(error) => error,
        decode::Error::Syntax(why) => malformed(&excerpts::of_error(&why)),
        other => malformed(&other.to_string()),
    })?;

    // The decoder does not tell its position, so it has to find that no further value begins.
    match bool::deserialize(&mut deserializer) {
        Err(decode::Error::InvalidMarkerRead(end)) if end.kind() == io::ErrorKind::UnexpectedEof => Ok(value),
        Err(decode::Error::InvalidMarkerRead(error)) => Err(error),
        _ => Err(malformed("bytes are left over after its end")),
    }
}

fn invalid(error: io::Error) -> CommandError {
    CommandError { field: "command".to_owned(), why: error.to_string() }
}
