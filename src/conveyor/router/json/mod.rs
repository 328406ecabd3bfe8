//! The JSON form of commands: one a line, `{"Command":{fields}}`, names as in [`RouterCommand`].
//!
//! [`parse_line`] parses a command; `serde_json::to_string` prints one, and that parses to the same command.
//!
//! - The spellings of Conveyor's own API are accepted: `AssignPipelineToSidecar`,
//!   `RevokePipelineFromSidecar`, `local_services`, `stage_assignments`, `SERVICE_TYPE_SOURCE`.
//! - A bare string in `services` or `stages` is an object with only its name.
//! - Bytes are a string, taken as its UTF-8 text unless it starts with `base64:`; or an array of
//!   numbers; or an object, taken as its compact JSON text with its keys in order.
//! - A 64-bit number may be a string, for writers without integers above 2^53.
//! - A time may be in RFC 3339.
//! - `AdvanceWatermark` with `"rewind": true` is `ResetWatermark`, since offsets are set back in that way.

mod commands;
mod fields;
mod state;

use serde::{Serialize, Serializer};
use serde_json::{Map, Value};

use super::RouterCommand;
use super::command::NAMES;
use crate::proto;
pub(super) use commands::Parse;
pub(super) use fields::Fields;
use fields::suggestion;

/// Serializes bytes as a string.
pub(crate) fn bytes<T: AsRef<[u8]>, S: Serializer>(bytes: &T, serializer: S) -> Result<S::Ok, S::Error> {
    proto::bytes_as_text(bytes.as_ref(), serializer)
}

/// A line of input.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Line {
    /// The command.
    pub command: RouterCommand,
    /// When to send it, milliseconds from the start, if the line states it.
    pub at_ms: Option<u64>,
}

impl Serialize for Line {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct Form<C> {
            #[serde(flatten)]
            command: C,
            #[serde(skip_serializing_if = "Option::is_none")]
            at_ms: Option<u64>,
        }

        let at_ms = self.at_ms;
        match &self.command {
            // `Noop` alone serializes as a string, which has no room for the time.
            RouterCommand::Noop => Form { command: serde_json::json!({ "Noop": {} }), at_ms }.serialize(serializer),
            command => Form { command, at_ms }.serialize(serializer),
        }
    }
}

/// Why a line is invalid, with command and field. The caller knows the line's number.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct LineError(pub String);

/// The command in one line of input; `None` if the line is blank or a comment (`#`).
///
/// # Errors
/// If the line is not JSON or not a command, or if a field is missing, unknown, over a limit or of a wrong
/// type.
pub fn parse_line(line: &str) -> Result<Option<Line>, LineError> {
    let line = line.trim();
    if line.is_empty() || line.starts_with('#') {
        return Ok(None);
    }
    let value: Value = serde_json::from_str(line).map_err(|error| {
        // The caller states the line; serde_json counts from 1 within it.
        let why = error.to_string().replace(" at line 1 column ", " at column ");
        LineError(format!("not a JSON value: {why}"))
    })?;
    parse(value).map(Some)
}

/// The command in a JSON value.
///
/// # Errors
/// As [`parse_line`].
pub fn parse(value: Value) -> Result<Line, LineError> {
    let mut object = match value {
        Value::String(name) => Map::from_iter([(name, Value::Object(Map::new()))]),
        Value::Object(object) => object,
        _ => return Err(LineError(SHAPE.into())),
    };
    let at_ms = match object.remove("at_ms") {
        None => None,
        Some(value) => {
            Some(fields::unsigned(&value).ok_or_else(|| LineError("at_ms: must be a number of milliseconds".into()))?)
        }
    };

    let mut entries = object.into_iter();
    let (Some((name, body)), None) = (entries.next(), entries.next()) else {
        return Err(LineError(SHAPE.into()));
    };
    let Some(name) = canonical(&name) else {
        let near = suggestion(&name, NAMES.iter().copied());
        return Err(LineError(format!("unknown command \"{name}\"{near}")));
    };

    let named = |why: String| LineError(format!("{name}: {why}"));
    let body = match body {
        Value::Object(body) => body,
        Value::Null => Map::new(),
        _ => return Err(named("its fields must be an object".into())),
    };

    let mut fields = Fields::new(body);
    if name == "UpdatePipeline" {
        fields.require("config", false);
    }
    let name = if name == "AdvanceWatermark" && fields.flag("rewind") { "ResetWatermark" } else { name };
    let command = RouterCommand::from_fields(name, &mut fields);

    fields.finish().map_err(named)?;
    command.validate().map_err(|error| named(error.to_string()))?;
    Ok(Line { command, at_ms })
}

const SHAPE: &str = "must be one command, as in {\"RenewLease\":{\"service_id\":\"shop/mask-0\"}}";

#[cfg(test)]
mod tests;
#[cfg(test)]
pub(super) use tests::unchecked;

/// The name of the command with this name or alias.
fn canonical(name: &str) -> Option<&'static str> {
    match name {
        "AssignPipelineToSidecar" => Some("AssignPipeline"),
        "RevokePipelineFromSidecar" => Some("RevokePipeline"),
        _ => NAMES.iter().copied().find(|each| *each == name),
    }
}
