//! What the fuzz target for serde requests needs. This is not part of the API.

use std::io;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::requests::{Rules, UnknownFields, with_rules};
use super::unknown_fields::read_command;

/// Decodes a command as the client edge does by default.
///
/// # Errors
/// The edge's refusal.
pub fn read_as_edge<C: Serialize + DeserializeOwned>(request: &[u8], is_from_json: bool) -> io::Result<C> {
    let rules = Rules { is_from_json, unknown_fields: UnknownFields::Refused, ..Rules::default() };
    with_rules(rules, || read_command(request))
}
