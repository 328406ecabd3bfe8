//! Follows the decoding of a state or a command, to name the field at which it fails and the fields that it ignores.
//!
//! The crate `serde_ignored` cannot do this: it refuses maps with keys such as tuples, and does not show the values.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::mem::{replace, take};

use serde::Serialize;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, MapAccess, SeqAccess, VariantAccess, Visitor,
};

use super::fingerprint::{self, of_bytes, of_float, of_integer};

/// Deeper values are not followed, so that a deep state needs hardly more stack than without a tracker.
const DEPTH: usize = 32;
/// The most fields that are remembered. Within `flatten`, the keys of a map look like fields.
const FIELDS: usize = 1024;

/// What the type asks the decoder for.
#[derive(Clone, Copy, Default, PartialEq)]
enum Request {
    #[default]
    Typed,
    /// The name of a field or a variant.
    Name,
    /// Whatever is stored. serde reads so into its buffer for `flatten`, `tag` and `untagged`.
    Any,
}

/// What has been seen of a state so far.
#[derive(Default)]
pub(super) struct Tracker {
    /// The fields and variants around the current value, each after a dot. An error leaves it as it is.
    path: String,
    depth: usize,
    request: Request,
    at_key: bool,
    ignoring: bool,
    /// The hash of a scalar that is not empty in the current value, if that is ignored or buffered. Otherwise 0.
    sample: u64,
    /// The paths of ignored fields, and whether any of their values was not empty.
    ignored: BTreeMap<String, bool>,
    /// The path and a sample of each buffered field, by the hash of its name.
    buffered: BTreeMap<u64, (String, u64)>,
    /// Whether a value was buffered or too deep to follow, so that `ignored` may lack fields.
    pub(super) is_incomplete: bool,
}

impl Tracker {
    pub(super) fn follow<X>(&mut self, inner: X) -> Tracked<'_, X> {
        Tracked {
            inner,
            start: self.path.len(),
            tracker: self,
        }
    }

    /// The field at which decoding has failed with `message`. It is empty for the state as a whole.
    pub(super) fn failed_field(&self, message: &str) -> String {
        let missing = message.strip_prefix("missing field `").unwrap_or_default();
        let path = format!("{}.{}", self.path, missing.trim_end_matches('`'));
        path.trim_matches('.').to_owned()
    }

    /// The path of a field that was ignored, whatever its value.
    #[cfg(feature = "grpc")]
    pub(super) fn first_ignored(&self) -> Option<&str> {
        self.ignored.keys().next().map(String::as_str)
    }

    /// The stored fields that `state` has ignored, and whether each held more than empty values.
    ///
    /// No decoder sees what serde drops from its buffer. Such a field counts as ignored if the state has neither its
    /// name nor its sample. With an `alias` it has the sample.
    pub(super) fn ignored_by(mut self, state: &impl Serialize) -> BTreeMap<String, bool> {
        let sought = self.buffered.iter().flat_map(|(name, it)| [*name, it.1]);
        let mut absent: BTreeSet<u64> = sought.collect();
        let mut observer = |hash| {
            absent.remove(&hash);
            !absent.is_empty()
        };
        if !self.buffered.is_empty() && fingerprint::of(state, &mut observer).is_some() {
            for (name, (path, sample)) in self.buffered {
                if absent.contains(&name) && absent.contains(&sample) {
                    self.ignored.insert(path, true);
                }
            }
        }
        self.ignored
    }

    #[inline]
    fn begin(&mut self, request: Request) {
        let is_name = take(&mut self.at_key) && request == Request::Any;
        self.request = if is_name { Request::Name } else { request };
        self.is_incomplete |= self.request == Request::Any;
    }

    fn scalar(&mut self, hash: impl FnOnce() -> u64) {
        if self.sample == 0 && (self.ignoring || self.request == Request::Any) {
            self.sample = hash();
        }
    }

    #[inline]
    fn text(&mut self, text: &str) {
        match self.request {
            Request::Name => self.path.extend([".", text]),
            _ => self.scalar(|| of_bytes(text)),
        }
    }

    /// A 128-bit integer is stored as bytes, and is empty if they are all 0.
    fn bytes(&mut self, bytes: &[u8]) {
        if bytes != [0; 16] {
            self.scalar(|| of_bytes(bytes));
        }
    }

    fn note_ignored(&mut self) {
        let (path, filled) = (
            self.path.trim_start_matches('.'),
            take(&mut self.sample) != 0,
        );
        if let Some(any) = self.ignored.get_mut(path) {
            *any |= filled;
        } else if self.ignored.len() < FIELDS {
            self.ignored.insert(path.to_owned(), filled);
        }
    }

    /// Notes the field whose name follows the dot at `start` of the path.
    fn note_buffered(&mut self, start: usize) {
        if let Some(name) = self.path.get(start + 1..)
            && self.buffered.len() < FIELDS
        {
            let field = || (self.path.trim_start_matches('.').to_owned(), self.sample);
            self.buffered.entry(of_bytes(name)).or_insert_with(field);
        }
    }
}

/// A decoder, a visitor or one of the types between them, which reports to a [`Tracker`].
pub(super) struct Tracked<'t, X> {
    inner: X,
    tracker: &'t mut Tracker,
    /// The length of the path to this value.
    start: usize,
}

macro_rules! requests {
    ($request:ident: $($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.tracker.begin(Request::$request);
            let value = self.inner.$method($($argument,)* self.tracker.follow(visitor));
            self.tracker.request = Request::$request;
            value
        }
    )*};
}

impl<'de, X: Deserializer<'de>> Deserializer<'de> for Tracked<'_, X> {
    type Error = X::Error;

    requests! { Any: deserialize_any() }
    requests! { Name: deserialize_identifier() }
    requests! { Typed:
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_bool() deserialize_f32() deserialize_f64() deserialize_char()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map()
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
        deserialize_struct(name: &'static str, fields: &'static [&'static str])
        deserialize_enum(name: &'static str, variants: &'static [&'static str])
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, X::Error> {
        let Self { inner, tracker, .. } = self;
        tracker.begin(Request::Typed);
        let nested = replace(&mut tracker.ignoring, true);
        let value = inner.deserialize_ignored_any(tracker.follow(visitor));
        tracker.ignoring = nested;
        if !nested {
            tracker.note_ignored();
        }
        value
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

macro_rules! visits {
    (|$tracker:ident, $value:ident| $note:expr; $($method:ident($type:ty))*) => {$(
        fn $method<E: serde::de::Error>(self, $value: $type) -> Result<X::Value, E> {
            let $tracker = self.tracker;
            $note;
            self.inner.$method($value)
        }
    )*};
}

macro_rules! descents {
    ($($method:ident($access:ident))*) => {$(
        fn $method<A: $access<'de>>(self, access: A) -> Result<X::Value, A::Error> {
            if self.tracker.depth == DEPTH {
                self.tracker.is_incomplete = true;
                return self.inner.$method(access);
            }
            self.tracker.depth += 1;
            let value = self.inner.$method(self.tracker.follow(access));
            self.tracker.depth -= 1;
            if value.is_ok() {
                self.tracker.path.truncate(self.start);
            }
            value
        }
    )*};
}

impl<'de, X: Visitor<'de>> Visitor<'de> for Tracked<'_, X> {
    type Value = X::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    visits! { |tracker, value| tracker.scalar(|| of_integer(value));
        visit_i8(i8) visit_i16(i16) visit_i32(i32) visit_i64(i64) visit_i128(i128)
        visit_u8(u8) visit_u16(u16) visit_u32(u32) visit_u64(u64) visit_bool(bool)
    }
    visits! { |tracker, value| tracker.scalar(|| of_integer(value.cast_signed())); visit_u128(u128) }
    visits! { |tracker, value| tracker.scalar(|| of_float(value)); visit_f32(f32) visit_f64(f64) }
    visits! { |tracker, value| tracker.text(value.encode_utf8(&mut [0; 4])); visit_char(char) }
    visits! { |tracker, value| tracker.text(value); visit_str(&str) visit_borrowed_str(&'de str) }
    visits! { |tracker, value| tracker.text(&value); visit_string(String) }
    visits! { |tracker, value| tracker.bytes(value); visit_bytes(&[u8]) visit_borrowed_bytes(&'de [u8]) }
    visits! { |tracker, value| tracker.bytes(&value); visit_byte_buf(Vec<u8>) }

    descents! {
        visit_some(Deserializer) visit_newtype_struct(Deserializer)
        visit_seq(SeqAccess) visit_map(MapAccess) visit_enum(EnumAccess)
    }

    fn visit_none<E: serde::de::Error>(self) -> Result<X::Value, E> {
        self.inner.visit_none()
    }

    fn visit_unit<E: serde::de::Error>(self) -> Result<X::Value, E> {
        self.inner.visit_unit()
    }
}

impl<'de, X: DeserializeSeed<'de>> DeserializeSeed<'de> for Tracked<'_, X> {
    type Value = X::Value;

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<X::Value, D::Error> {
        self.inner.deserialize(self.tracker.follow(decoder))
    }
}

impl<'de, X: SeqAccess<'de>> SeqAccess<'de> for Tracked<'_, X> {
    type Error = X::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, X::Error> {
        self.inner.next_element_seed(self.tracker.follow(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, X: MapAccess<'de>> MapAccess<'de> for Tracked<'_, X> {
    type Error = X::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(
        &mut self,
        seed: S,
    ) -> Result<Option<S::Value>, X::Error> {
        // A key is no sample, because a struct of empty fields is empty.
        let sample = take(&mut self.tracker.sample);
        self.tracker.at_key = true;
        let key = self.inner.next_key_seed(self.tracker.follow(seed));
        (self.tracker.at_key, self.tracker.sample) = (false, sample);
        key
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, X::Error> {
        let tracker = &mut *self.tracker;
        let earlier = take(&mut tracker.sample);
        let value = self.inner.next_value_seed(tracker.follow(seed))?;
        if tracker.sample == 0 {
            tracker.sample = earlier;
        } else if tracker.request == Request::Any {
            tracker.note_buffered(self.start);
        }
        tracker.path.truncate(self.start);
        Ok(value)
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, 't, X: EnumAccess<'de>> EnumAccess<'de> for Tracked<'t, X> {
    type Error = X::Error;
    type Variant = Tracked<'t, X::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(
        self,
        seed: S,
    ) -> Result<(S::Value, Self::Variant), X::Error> {
        let (name, variant) = self.inner.variant_seed(self.tracker.follow(seed))?;
        Ok((name, self.tracker.follow(variant)))
    }
}

impl<'de, X: VariantAccess<'de>> VariantAccess<'de> for Tracked<'_, X> {
    type Error = X::Error;

    requests! { Typed: tuple_variant(len: usize) struct_variant(fields: &'static [&'static str]) }

    fn unit_variant(self) -> Result<(), X::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, X::Error> {
        self.inner.newtype_variant_seed(self.tracker.follow(seed))
    }
}
