//! Reads the fields of an object one by one, and collects errors.

use std::collections::BTreeMap;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use jiff::Timestamp;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use crate::proto::BASE64_PREFIX;
use crate::router::EventTime;

/// A number that may be written as a string, or with a point, as spreadsheets do. Beyond 15 digits those may have
/// rounded it.
pub(super) fn unsigned(value: &Value) -> Option<u64> {
    match value {
        Value::Number(number) => number.as_u64().or_else(|| {
            let float = number.as_f64()?;
            (float.fract() == 0.0 && (0.0..1e15).contains(&float)).then_some(float as u64)
        }),
        Value::String(text) => text.parse().ok(),
        _ => None,
    }
}

/// The same for a narrower type.
pub(super) fn narrow<T: TryFrom<u64>>(value: &Value) -> Option<T> {
    unsigned(value)?.try_into().ok()
}

/// ` (did you mean "labels"?)` if one of `names` is near.
pub(super) fn suggestion<'a>(name: &str, names: impl Iterator<Item = &'a str>) -> String {
    let near = names
        .map(|each| (strsim::osa_distance(name, each), each))
        .filter(|(distance, each)| *distance <= 1 + each.len() / 4)
        .min();
    near.map_or_else(String::new, |(_, each)| format!(" (did you mean \"{each}\"?)"))
}

/// The remaining fields of an object, the names requested so far, and the first error.
///
/// All methods return a value even if the field is missing or invalid, so that a command is built in one
/// expression. [`Fields::finish`] returns the error.
pub(in crate::router) struct Fields {
    left: Map<String, Value>,
    asked: Vec<&'static str>,
    wrong: Option<String>,
}

impl Fields {
    pub(super) fn new(left: Map<String, Value>) -> Self {
        Self { left, asked: Vec::new(), wrong: None }
    }

    /// # Errors
    /// The first error; an unknown field before others, since it may be the reason why another is missing.
    pub(super) fn finish(self) -> Result<(), String> {
        if let Some(unknown) = self.left.keys().next() {
            let near = suggestion(unknown, self.asked.iter().copied());
            return Err(format!("unknown field \"{unknown}\"{near}"));
        }
        self.wrong.map_or(Ok(()), Err)
    }

    fn note(&mut self, why: String) {
        self.wrong.get_or_insert(why);
    }

    /// The value of the first of `names` that exists and is not `null`.
    fn take(&mut self, names: &[&'static str]) -> Option<Value> {
        self.asked.extend(names);
        let mut found = None;
        for name in names {
            match self.left.remove(*name) {
                Some(_) if found.is_some() => {
                    self.note(format!("{name}: is stated twice, by two of its names"));
                }
                Some(value) if !value.is_null() => found = Some(value),
                _ => {}
            }
        }
        found
    }

    /// The value of the first of `names`, parsed by `read`. The error says that it must be `what`.
    pub(super) fn optional<T>(
        &mut self,
        names: &[&'static str],
        what: &str,
        read: impl FnOnce(Value) -> Option<T>,
    ) -> Option<T> {
        let value = self.take(names)?;
        let read = read(value);
        if read.is_none() {
            self.note(format!("{}: must be {what}", names[0]));
        }
        read
    }

    pub(super) fn required<T: Default>(&mut self, name: &'static str, value: Option<T>) -> T {
        if value.is_none() {
            self.note(format!("missing field \"{name}\""));
        }
        value.unwrap_or_default()
    }

    pub(super) fn optional_string(&mut self, name: &'static str) -> Option<String> {
        self.optional(&[name], "a string", string)
    }

    pub(super) fn string_or_empty(&mut self, name: &'static str) -> String {
        self.optional_string(name).unwrap_or_default()
    }

    pub(super) fn string(&mut self, name: &'static str) -> String {
        let value = self.optional_string(name);
        self.required(name, value)
    }

    pub(super) fn flag(&mut self, name: &'static str) -> bool {
        self.optional(&[name], "true or false", |value| value.as_bool()).unwrap_or(false)
    }

    /// An object as a map, its values parsed by `read`.
    pub(super) fn map<T>(
        &mut self,
        name: &'static str,
        what: &str,
        read: impl Fn(&str, Value) -> Option<T>,
    ) -> BTreeMap<String, T> {
        let map = self.optional(&[name], what, |value| {
            let Value::Object(object) = value else {
                return None;
            };
            object.into_iter().map(|(key, value)| read(&key, value).map(|value| (key, value))).collect()
        });
        map.unwrap_or_default()
    }

    /// Reports a missing field. Some writers have `null` for an empty map, so that is a value if `or_null`.
    pub(super) fn require(&mut self, name: &'static str, or_null: bool) {
        let value = self.left.get(name);
        if value.is_none_or(|value| value.is_null() && !or_null) {
            self.note(format!("missing field \"{name}\""));
        }
    }

    /// A value in the form that serde prints; the default if it is missing.
    pub(super) fn nested<T: DeserializeOwned + Default>(&mut self, name: &'static str) -> T {
        let read = self.take(&[name]).map(serde_json::from_value).transpose();
        let read = read.inspect_err(|error| self.note(format!("{name}: {error}")));
        read.ok().flatten().unwrap_or_default()
    }

    /// A list of objects; a string stands for an object with only `key`.
    pub(super) fn objects<T>(&mut self, names: &[&'static str], key: &str, read: impl Fn(&mut Fields) -> T) -> Vec<T> {
        let name = names[0];
        let Some(value) = self.take(names) else {
            return Vec::new();
        };
        let Value::Array(items) = value else {
            self.note(format!("{name}: must be an array"));
            return Vec::new();
        };

        let mut list = Vec::with_capacity(items.len());
        for (nth, item) in items.into_iter().enumerate() {
            let object = match item {
                Value::String(_) => Map::from_iter([(key.to_owned(), item)]),
                Value::Object(object) => object,
                _ => {
                    self.note(format!("{name}[{nth}]: must be an object or a string"));
                    continue;
                }
            };

            let mut fields = Fields::new(object);
            list.push(read(&mut fields));
            if let Err(why) = fields.finish() {
                self.note(format!("{name}[{nth}]: {why}"));
            }
        }
        list
    }

    /// The single entry of object `name`, as in `{"Local":{...}}`, by its key and fields.
    pub(super) fn variant<T: Default>(
        &mut self,
        name: &'static str,
        what: &str,
        read: impl Fn(&str, &mut Fields) -> Option<T>,
    ) -> T {
        let Some(value) = self.take(&[name]) else {
            return T::default();
        };

        let parts = match value {
            Value::Object(object) if object.len() == 1 => object.into_iter().next(),
            _ => None,
        };
        let Some((key, Value::Object(body))) = parts else {
            self.note(format!("{name}: must be {what}"));
            return T::default();
        };

        let mut fields = Fields::new(body);
        let Some(read) = read(&key, &mut fields) else {
            self.note(format!("{name}: must be {what}"));
            return T::default();
        };
        if let Err(why) = fields.finish() {
            self.note(format!("{name}.{key}: {why}"));
        }
        read
    }
}

pub(super) fn string(value: Value) -> Option<String> {
    match value {
        Value::String(text) => Some(text),
        _ => None,
    }
}

pub(super) fn partitions<T>(value: Value, read: impl Fn(Value) -> Option<T>) -> Option<BTreeMap<u32, T>> {
    let Value::Object(object) = value else {
        return None;
    };
    object.into_iter().map(|(key, value)| Some((key.parse().ok()?, read(value)?))).collect()
}

pub(super) fn bytes(value: Value) -> Option<Vec<u8>> {
    match value {
        Value::String(text) => match text.strip_prefix(BASE64_PREFIX) {
            Some(encoded) => STANDARD.decode(encoded).ok(),
            None => Some(text.into_bytes()),
        },
        Value::Array(items) => items.iter().map(narrow).collect(),
        Value::Object(_) => serde_json::to_vec(&value).ok(),
        _ => None,
    }
}

/// Seconds since the Unix epoch, or RFC 3339.
pub(super) fn seconds(value: Value) -> Option<u64> {
    unsigned(&value).or_else(|| value.as_str()?.parse::<Timestamp>().ok()?.as_second().try_into().ok())
}

pub(super) fn event_time(value: Value) -> Option<EventTime> {
    if let Value::String(text) = value {
        let time: Timestamp = text.parse().ok()?;
        let nanos = time.as_nanosecond();
        return Some(EventTime {
            seconds: nanos.div_euclid(1_000_000_000).try_into().ok()?,
            nanos: nanos.rem_euclid(1_000_000_000).try_into().ok()?,
        });
    }

    let Value::Object(mut object) = value else {
        return None;
    };
    let seconds = match object.remove("seconds")? {
        Value::String(text) => text.parse().ok()?,
        number => number.as_i64()?,
    };
    let nanos = match object.remove("nanos") {
        None | Some(Value::Null) => 0,
        Some(number) => number.as_i64()?.try_into().ok()?,
    };
    object.is_empty().then_some(EventTime { seconds, nanos })
}
