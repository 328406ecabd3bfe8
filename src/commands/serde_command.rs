//! Turns the JSON of `propose` into a command of a serde state, with the version that it needs.

use serde_json::Value;

use super::msgpack;
use crate::client::{ClientError, EncodedCommand};
use crate::config::limits::MAX_LARGE_COMMAND;
use crate::node::panics::guarded;
use crate::node::proposal::envelope::decode_proposed;
use crate::state_machine::{Rules, StateMachine, UnknownFields, with_rules};

/// Makes a command of a line of input, or says why it is none.
pub(super) type Parse<C> = fn(Value) -> Result<C, String>;

/// A command of a serde state.
pub(super) struct SerdeCommand {
    pub(super) encoded: EncodedCommand,
    pub(super) doubts: Doubts,
}

/// What may explain a node's refusal of a command.
pub(super) struct Doubts {
    /// The command is an array, which may have been meant as a list of commands.
    is_array: bool,
    /// Why this program's own type does not take the command.
    undecoded: Option<String>,
}

impl SerdeCommand {
    /// For a program without the state machine's types, which knows no version.
    pub(super) fn untyped(value: Value) -> Result<Self, String> {
        let doubts = Doubts { is_array: value.is_array(), undecoded: None };
        let bytes = msgpack::from_json(value)?;
        // No node takes more. A large command is a batch of its own, so a node with a lower limit refuses only that.
        if bytes.len() > MAX_LARGE_COMMAND {
            return Err(format!("command: {} bytes encoded; at most {MAX_LARGE_COMMAND}", bytes.len()));
        }
        Ok(Self { encoded: EncodedCommand::from_json(bytes), doubts })
    }

    /// For the program of the state machine `S`. Only a command that its types fully know names the program's version,
    /// as those of a `TypedClient` do. The node judges any other, since it may be newer or allow unknown fields.
    pub(super) fn typed<S: StateMachine>(value: Value) -> Result<Self, String> {
        let Self { mut encoded, mut doubts } = Self::untyped(value)?;
        let encode = |unknown_fields| {
            let rules = Rules { is_from_json: true, unknown_fields, ..Rules::default() };
            let command = with_rules(rules, || decode_proposed::<S>(&encoded.bytes)).map_err(|error| error.why)?;
            match guarded("encode", || EncodedCommand::of::<S>(&command)).map_err(|panic| panic.to_string())? {
                Err(ClientError::Invalid { why, .. }) => Err(why),
                typed => typed.map_err(|error| error.to_string()),
            }
        };

        match encode(UnknownFields::Refused) {
            // An older node checks no field of this call, so each gets the name that the type writes, not an alias.
            Ok(typed) if typed.may_have_newer_fields() && typed.bytes.len() <= MAX_LARGE_COMMAND => encoded = typed,
            Ok(typed) => encoded = EncodedCommand { bytes: encoded.bytes, ..typed },
            Err(_) => match encode(UnknownFields::Ignored) {
                Ok(typed) => encoded.version = typed.version,
                // An older node might drop the very field that is wrong.
                Err(why) => {
                    encoded.version = *S::VERSIONS.end();
                    doubts.undecoded = Some(why);
                }
            },
        }
        Ok(Self { encoded, doubts })
    }
}

impl Doubts {
    /// Adds to the reason `why` a node has refused the command as invalid.
    pub(super) fn explain(self, why: &mut String) {
        if let Some(undecoded) = self.undecoded.filter(|undecoded| !why.contains(undecoded)) {
            *why = format!("{undecoded}; the node says: {why}");
        }
        if self.is_array {
            why.push_str(
                "; this array was taken as one command, whereas an outer array of arrays or objects is taken as a list \
                 of commands",
            );
        }
    }
}
