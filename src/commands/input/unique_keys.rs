//! JSON values that refuse a repeated key, of which `serde_json` would silently keep the last.

use std::fmt;

use serde::de::{self, Deserialize, Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Value};

/// Any value without a repeated key at any depth. The last of two fields would win, even over a condition in the first.
pub(super) struct AnyValue(pub(super) Value);

impl<'de> Deserialize<'de> for AnyValue {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(UniqueKeys).map(Self)
    }
}

/// Writes the methods of a visitor for null, booleans, numbers and strings. Each calls `scalar` with the [`Value`].
macro_rules! visit_scalars {
    () => {
        visit_scalars! { visit_bool(bool) visit_i64(i64) visit_u64(u64) visit_f64(f64) visit_str(&str) }

        fn visit_unit<E: de::Error>(self) -> Result<Self::Value, E> {
            self.scalar(Value::Null)
        }
    };
    ($($method:ident($type:ty))+) => {$(
        fn $method<E: de::Error>(self, value: $type) -> Result<Self::Value, E> {
            self.scalar(value.into())
        }
    )+};
}
pub(super) use visit_scalars;

pub(super) struct UniqueKeys;

impl UniqueKeys {
    fn scalar<E>(self, value: Value) -> Result<Value, E> {
        Ok(value)
    }
}

impl<'de> Visitor<'de> for UniqueKeys {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    visit_scalars!();

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        let mut array = Vec::new();
        while let Some(AnyValue(item)) = items.next_element()? {
            array.push(item);
        }
        Ok(array.into())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        let mut object = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            if object.contains_key(&key) {
                return Err(de::Error::custom(format!("{key:?} is in one object twice")));
            }
            object.insert(key, entries.next_value::<AnyValue>()?.0);
        }
        Ok(object.into())
    }
}
