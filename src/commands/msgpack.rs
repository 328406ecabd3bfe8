//! Converts between JSON and the MessagePack of a serde state, without the state's types.
//!
//! What JSON cannot express is written as an object with a single tag:
//!
//! | MessagePack | JSON |
//! |---|---|
//! | bytes | `{"$bytes": "AP8="}`, in base64 |
//! | a map with a key that is no string | `{"$map": [[1, "one"], [2, "two"]]}` |
//! | a float that is not finite, or as large as an integer beyond 64 bits | `{"$float": "NaN"}` |
//! | a 128-bit integer, which is stored as 16 bytes and is therefore shown as bytes | `{"$integer": "-5"}` |

use std::collections::BTreeSet;
use std::fmt;

use base64::prelude::{BASE64_STANDARD, Engine as _};
use serde::de::{self, MapAccess, SeqAccess, Visitor};
use serde::ser::Error as _;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::{Value, json};

use crate::node::decode_command;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine, StateMachine};

const BYTES: &str = "$bytes";
const MAP: &str = "$map";
const FLOAT: &str = "$float";
const INTEGER: &str = "$integer";
const TAGS: [&str; 4] = [BYTES, MAP, FLOAT, INTEGER];

/// Converts a response, an answer or a watched value. It may be nested as deeply as a command.
pub(crate) fn to_json(bytes: &[u8]) -> Result<Value, String> {
    InMemory::<AnyState>::decode(bytes).map(|json| json.0).map_err(|error| error.why)
}

/// Converts the command in the payload of a log entry, if it is MessagePack.
pub(crate) fn entry_to_json(payload: &[u8]) -> Option<Value> {
    Some(decode_command::<InMemory<AnyState>>(payload).ok()?.0)
}

/// Converts a command or a query. The JSON parser has bounded its nesting.
pub(crate) fn from_json(value: Value) -> Result<Vec<u8>, String> {
    let mut bytes = Vec::new();
    InMemory::<AnyState>::encode(&Decoded(value), &mut bytes).map(|()| bytes).map_err(|error| error.why)
}

/// A state that takes any command. It lends this module the encoding and the limits of every serde state.
#[derive(Clone, Serialize, Deserialize)]
struct AnyState;

impl SerdeStateMachine for AnyState {
    type Command = Decoded;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, _: Decoded) {}
}

/// The JSON form of a value, with tags.
struct Decoded(Value);

/// The JSON parser turns an integer beyond 64 bits into the nearest float, without a trace.
fn may_be_rounded_integer(float: f64) -> bool {
    float >= u64::MAX as f64 || float <= i64::MIN as f64
}

impl<'de> Deserialize<'de> for Decoded {
    fn deserialize<D: Deserializer<'de>>(decoder: D) -> Result<Self, D::Error> {
        decoder.deserialize_any(AddTags).map(Self)
    }
}

struct AddTags;

macro_rules! unchanged {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E>(self, value: $type) -> Result<Value, E> {
            Ok(value.into())
        }
    )*};
}

impl<'de> Visitor<'de> for AddTags {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("MessagePack without extension types")
    }

    unchanged! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_str(&str) }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }

    fn visit_f32<E: de::Error>(self, value: f32) -> Result<Value, E> {
        // Widening alone would show 0.1 as 0.10000000149011612.
        let short = value.to_string().parse::<f64>().ok();
        let short = short.filter(|short| *short as f32 == value);
        self.visit_f64(short.unwrap_or(value.into()))
    }

    fn visit_f64<E>(self, value: f64) -> Result<Value, E> {
        if value.is_nan() || may_be_rounded_integer(value) {
            return Ok(json!({ FLOAT: format!("{value:e}") }));
        }
        Ok(value.into())
    }

    fn visit_bytes<E>(self, bytes: &[u8]) -> Result<Value, E> {
        Ok(json!({ BYTES: BASE64_STANDARD.encode(bytes) }))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut items = Vec::new();
        while let Some(Decoded(item)) = access.next_element()? {
            items.push(item);
        }
        Ok(Value::Array(items))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut access: A) -> Result<Value, A::Error> {
        let mut entries = Vec::new();
        while let Some((Decoded(key), Decoded(value))) = access.next_entry()? {
            entries.push([key, value]);
        }
        let names: BTreeSet<_> = entries.iter().filter_map(|[key, _]| key.as_str()).collect();
        let looks_tagged = names.len() == 1 && TAGS.iter().any(|tag| names.contains(tag));
        if names.len() < entries.len() || looks_tagged {
            let pairs: Value = entries.into_iter().map(Vec::from).collect();
            return Ok(Value::from_iter([(MAP, pairs)]));
        }
        let field = |[key, value]: [Value; 2]| Some((key.as_str()?.to_owned(), value));
        Ok(entries.into_iter().filter_map(field).collect())
    }
}

impl Serialize for Decoded {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        ResolveTags(&self.0).serialize(out)
    }
}

struct ResolveTags<'a>(&'a Value);

impl Serialize for ResolveTags<'_> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        match self.0 {
            Value::Array(items) => out.collect_seq(items.iter().map(Self)),
            Value::Object(fields) => match fields.iter().next() {
                Some((tag, content)) if fields.len() == 1 && TAGS.contains(&tag.as_str()) => {
                    write_tagged(tag, content, out)
                }
                _ => out.collect_map(fields.iter().map(|(name, value)| (name, Self(value)))),
            },
            Value::Number(number) if number.is_f64() && number.as_f64().is_some_and(may_be_rounded_integer) => {
                Err(S::Error::custom(format!(
                    "the number near {number} is too large for an integer of 64 bits: \
                     write {{\"{INTEGER}\":\"DIGITS\"}} or {{\"{FLOAT}\":\"{number}\"}}"
                )))
            }
            scalar => scalar.serialize(out),
        }
    }
}

fn write_tagged<S: Serializer>(tag: &str, content: &Value, out: S) -> Result<S::Ok, S::Error> {
    let needs = |what: &str| S::Error::custom(format!("\"{tag}\" needs {what}"));
    let text = content.as_str();
    match tag {
        BYTES => {
            let bytes = text.and_then(|text| BASE64_STANDARD.decode(text).ok());
            out.serialize_bytes(&bytes.ok_or_else(|| needs("a string in base64, with padding"))?)
        }
        FLOAT => {
            let float = text.and_then(|text| text.parse().ok());
            out.serialize_f64(float.ok_or_else(|| needs("a number, NaN or inf in a string"))?)
        }
        INTEGER => {
            let text = text.unwrap_or_default();
            // The short forms fit a field of any width.
            match (text.parse::<i128>(), text.parse::<u128>()) {
                (Ok(signed), _) if i64::try_from(signed).is_ok() => out.serialize_i64(signed as i64),
                (_, Ok(unsigned)) if u64::try_from(unsigned).is_ok() => out.serialize_u64(unsigned as u64),
                (Ok(signed), _) => out.serialize_i128(signed),
                (_, Ok(unsigned)) => out.serialize_u128(unsigned),
                _ => Err(needs("an integer of at most 128 bits in a string")),
            }
        }
        _ => {
            let pairs = content.as_array().and_then(|pairs| {
                let each = pairs.iter().map(|pair| match pair.as_array()?.as_slice() {
                    [key, value] => Some((ResolveTags(key), ResolveTags(value))),
                    _ => None,
                });
                each.collect::<Option<Vec<_>>>()
            });
            out.collect_map(pairs.ok_or_else(|| needs("an array of pairs [KEY, VALUE]"))?)
        }
    }
}
