//! Follows the decoding of a state or a command, to name the field at which it fails and the fields that it ignores.
//!
//! The crate `serde_ignored` cannot do this: it refuses maps with keys such as tuples, and does not show the values.

use std::any::type_name;
use std::collections::BTreeSet;
use std::mem::{replace, take};
use std::{fmt, io};

use serde::de::value::MapDeserializer;
use serde::de::{
    DeserializeSeed, Deserializer, EnumAccess, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, VariantAccess,
    Visitor,
};

use super::fingerprint::{of_bytes, of_float, of_integer};
use super::stored_fields::{Blank, Position, StoredFields, Substitute};
use super::{Unreadable, excerpts};

/// Deeper values of a state are not followed, so that a deep state needs hardly more stack than without a tracker.
const DEPTH: usize = 32;
/// The most fields that are remembered. Within `flatten`, the keys of a map look like fields.
const FIELDS: usize = 1024;
/// The bytes that a probe puts in place of a value.
const PROBE: &[u8] = b"\xff\xfe\x00probe";

/// How a tracker changes the decoding. A value that was decoded in any mode but `Plain` is not to be used.
#[derive(Clone, Copy, Default, PartialEq, PartialOrd)]
pub(super) enum Mode {
    /// The tracker changes nothing.
    #[default]
    Plain,
    /// An error says what was found and what was expected, at any depth.
    Explaining,
    /// The tracker also refuses a number in place of a name, and a negative number for a `u128`.
    Json,
    /// The tracker also makes serde refuse a number in place of a name when it reads from its buffer.
    JsonInBuffers,
}

/// What the type asks the decoder for.
#[derive(Clone, Copy, Default, PartialEq)]
enum Request {
    #[default]
    Typed,
    /// The name of a field.
    Name,
    /// The name of a variant, which may be the value of a tag.
    Variant,
    /// Whatever is stored as the key of a map, which may be the name of a field.
    Key,
    /// Whatever is stored. serde reads so into its buffer for `flatten`, `tag` and `untagged`.
    Any,
}

/// What has been seen of a state so far.
#[derive(Default)]
pub(super) struct Tracker {
    mode: Mode,
    /// The input is a request. Its nesting is bounded.
    is_request: bool,
    /// All paths are empty, which saves their allocations.
    omits_names: bool,
    /// The name of the innermost struct, which is the value of its `tag`.
    struct_name: &'static str,
    /// The variants of the enum that was just requested.
    variants: &'static [&'static str],
    /// The fields and variants around the current value, each after a dot. An error leaves it as it is.
    path: String,
    depth: usize,
    /// The levels of serde's buffer around the current value.
    buffer_depth: usize,
    /// The values that serde holds at worst: a recursive `untagged` enum copies its buffer at each level.
    copies: usize,
    /// Decoding fails beyond these, before serde has made any copy.
    most_copies: Option<usize>,
    request: Request,
    at_key: bool,
    /// An enum has been requested, and the decoder has not come to its variant.
    awaits_variant: bool,
    ignoring: bool,
    within_key: bool,
    /// The paths of ignored fields.
    ignored: BTreeSet<String>,
    pub(super) stored: StoredFields,
    /// Whether a value was buffered or too deep to follow, so that `ignored` may lack fields.
    pub(super) is_incomplete: bool,
    /// Whether an enum has read a name that it does not list, as with `serde(other)`. Only a tracker without names
    /// notes this.
    pub(super) has_unlisted_variant: bool,
}

impl Tracker {
    /// A tracker for a request.
    pub(super) fn new(mode: Mode) -> Self {
        Self { mode, is_request: true, ..Self::default() }
    }

    /// A tracker that only finds out whether a request has ignored or buffered values, or unlisted variants.
    pub(super) fn without_names() -> Self {
        Self { omits_names: true, ..Self::new(Mode::Plain) }
    }

    pub(super) fn with_most_copies(most: usize) -> Self {
        Self { most_copies: Some(most), ..Self::new(Mode::Plain) }
    }

    #[inline]
    pub(super) fn has_too_many_copies(&self) -> bool {
        self.most_copies.is_some_and(|most| self.copies > most)
    }

    pub(super) fn with_fields(stored: StoredFields) -> Self {
        Self { stored, ..Self::default() }
    }

    pub(super) fn follow<X>(&mut self, inner: X) -> Tracked<'_, X> {
        Tracked { inner, start: self.path.len(), field: self.stored.at, tracker: self }
    }

    /// The error at which decoding has failed, with its field. That is empty for the state as a whole.
    pub(super) fn failure(&self, error: &io::Error) -> Unreadable {
        let why = error.to_string();
        let missing = why.strip_prefix("missing field `").unwrap_or_default();
        let path = format!("{}.{}", excerpts::of_path(&self.path), missing.trim_end_matches('`'));
        Unreadable::at_field(path.trim_matches('.').escape_debug().to_string(), why)
    }

    /// The paths of the fields that were ignored, whatever their values.
    pub(super) fn ignored_paths(&self) -> impl Iterator<Item = &str> {
        self.ignored.iter().map(String::as_str)
    }

    #[inline]
    fn begin(&mut self, request: Request) {
        self.request = match (request, take(&mut self.at_key)) {
            (Request::Any, true) => Request::Key,
            (Request::Name, false) => Request::Variant,
            _ => request,
        };
    }

    /// Whether to pass an unsigned number on as a signed one. A derived `Deserialize` takes only the former for a name,
    /// and either for a number.
    #[inline]
    fn signs_numbers(&self) -> bool {
        match self.request {
            Request::Name | Request::Variant => self.mode >= Mode::Json,
            Request::Any => self.mode == Mode::JsonInBuffers,
            Request::Typed | Request::Key => false,
        }
    }

    fn scalar(&mut self, hash: impl FnOnce() -> u64) {
        if self.ignoring || self.request == Request::Any {
            self.stored.sample(!self.ignoring, hash);
        }
    }

    fn collection(&mut self, len: Option<usize>) {
        if self.ignoring || self.request == Request::Any {
            self.stored.blank(!self.ignoring, if len == Some(0) { Blank::Empty } else { Blank::Filled });
        }
    }

    #[inline]
    fn text(&mut self, text: &str) {
        match self.request {
            Request::Name | Request::Key if self.omits_names => {}
            Request::Variant if self.omits_names => {
                self.has_unlisted_variant |= !take(&mut self.variants).contains(&text);
            }
            Request::Name | Request::Key => {
                self.path.extend([".", text]);
                self.stored.enter(text, self.request == Request::Key);
            }
            Request::Variant => {
                self.path.extend([".", text]);
                self.stored.enter_variant(text, take(&mut self.variants));
            }
            // A name is no value, because a struct of empty fields is empty.
            _ if self.ignoring && self.within_key && may_be_name(text) => {}
            // Nor is a tag, even if its struct is obsolete and so not written again.
            _ if self.ignoring && !text.is_empty() && text == self.struct_name => {}
            _ => self.scalar(|| of_bytes(text)),
        }
    }

    /// A 128-bit integer is stored as bytes, and is empty if they are all 0.
    fn bytes(&mut self, bytes: &[u8]) {
        self.scalar(|| if bytes == [0; 16] { 0 } else { of_bytes(bytes) });
    }

    fn note_ignored(&mut self) {
        let path = excerpts::of_path(self.path.trim_start_matches('.'));
        if self.ignored.len() < FIELDS && !self.ignored.contains(&*path) {
            self.ignored.insert(path.into_owned());
        }
    }
}

/// An ignored struct is stored like a map, so only its keys can tell them apart.
fn may_be_name(key: &str) -> bool {
    !key.starts_with(char::is_numeric) && key.chars().all(|letter| letter.is_alphanumeric() || "_-".contains(letter))
}

/// Skips a value, and gives the visitor another.
#[cold]
fn substitute<'de, D: Deserializer<'de>, V: Visitor<'de>>(
    decoder: D,
    visitor: V,
    substitute: Substitute,
) -> Result<V::Value, D::Error> {
    decoder.deserialize_ignored_any(IgnoredAny)?;
    match substitute {
        Substitute::Bytes => visitor.visit_bytes(PROBE),
        Substitute::True => visitor.visit_bool(true),
        Substitute::Name(name) => visitor.visit_borrowed_str(name),
        Substitute::UnknownTag => visitor.visit_u64(u64::MAX),
        Substitute::UnknownVariant => visitor.visit_map(MapDeserializer::new(std::iter::once((u64::MAX, ())))),
    }
}

/// A decoder, a visitor or one of the types between them, which reports to a [`Tracker`].
pub(super) struct Tracked<'t, X> {
    inner: X,
    tracker: &'t mut Tracker,
    /// The length of the path to this value.
    start: usize,
    /// The stored field that this value belongs to.
    field: Position,
}

macro_rules! requests {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, Self::Error> {
            self.tracker.begin(Request::Typed);
            let value = self.inner.$method($($argument,)* self.tracker.follow(visitor));
            self.tracker.request = Request::Typed;
            value
        }
    )*};
}

/// If these find another type, the decoder names only its marker. Asked for any value, it lets the visitor object.
macro_rules! numbers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Self::Error> {
            self.tracker.begin(Request::Typed);
            match self.tracker.mode {
                Mode::Plain => self.inner.$method(self.tracker.follow(visitor)),
                _ => self.inner.deserialize_any(visitor),
            }
        }
    )*};
}

/// Reads the bits of a 128-bit integer, which is stored as a shorter one or as 16 bytes.
struct Wide {
    name: &'static str,
    may_be_negative: bool,
}

impl Visitor<'_> for Wide {
    type Value = i128;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name)
    }

    fn visit_u64<E>(self, number: u64) -> Result<i128, E> {
        Ok(number.into())
    }

    fn visit_i64<E: Error>(self, number: i64) -> Result<i128, E> {
        if number < 0 && !self.may_be_negative {
            return Err(E::invalid_value(Unexpected::Signed(number), &self));
        }
        Ok(number.into())
    }

    fn visit_bytes<E: Error>(self, bytes: &[u8]) -> Result<i128, E> {
        bytes.try_into().map(i128::from_be_bytes).map_err(|_| E::invalid_length(bytes.len(), &"16 bytes"))
    }
}

impl<'de, X: Deserializer<'de>> Deserializer<'de> for Tracked<'_, X> {
    type Error = X::Error;

    numbers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64
        deserialize_bool deserialize_f32 deserialize_f64
    }
    requests! {
        deserialize_char() deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map()
        deserialize_unit_struct(name: &'static str)
        deserialize_newtype_struct(name: &'static str)
        deserialize_tuple(len: usize)
        deserialize_tuple_struct(name: &'static str, len: usize)
    }

    fn deserialize_identifier<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, X::Error> {
        let Self { inner, tracker, .. } = self;
        tracker.begin(Request::Name);
        if let Some(other) = tracker.stored.count() {
            return substitute(inner, visitor, other);
        }
        inner.deserialize_identifier(tracker.follow(visitor))
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, X::Error> {
        let Self { inner, tracker, .. } = self;
        tracker.begin(Request::Any);
        if let Some(other) = tracker.stored.count() {
            return substitute(inner, visitor, other);
        }
        if tracker.request == Request::Any {
            tracker.is_incomplete = true;
            tracker.stored.begin_samples(true);
        }

        tracker.buffer_depth += 1;
        // A JSON value also asks for whatever is stored, but is no buffer.
        if tracker.most_copies.is_some() && type_name::<V::Value>() != type_name::<serde_json::Value>() {
            tracker.copies += tracker.buffer_depth;
        }
        if tracker.has_too_many_copies() {
            return Err(Error::custom("too many copies"));
        }
        let value = inner.deserialize_any(tracker.follow(visitor));
        tracker.buffer_depth -= 1;
        tracker.request = Request::Any;
        value
    }

    fn deserialize_struct<V: Visitor<'de>>(
        self,
        name: &'static str,
        fields: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, X::Error> {
        let Self { inner, tracker, .. } = self;
        tracker.begin(Request::Typed);
        let outer = replace(&mut tracker.struct_name, name);
        let value = inner.deserialize_struct(name, fields, tracker.follow(visitor));
        tracker.struct_name = outer;
        tracker.request = Request::Typed;
        value
    }

    fn deserialize_i128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, X::Error> {
        self.tracker.begin(Request::Typed);
        if self.tracker.mode == Mode::Plain {
            return self.inner.deserialize_i128(self.tracker.follow(visitor));
        }
        visitor.visit_i128(self.inner.deserialize_any(Wide { name: "i128", may_be_negative: true })?)
    }

    fn deserialize_u128<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, X::Error> {
        self.tracker.begin(Request::Typed);
        if self.tracker.mode == Mode::Plain {
            return self.inner.deserialize_u128(self.tracker.follow(visitor));
        }
        let bits =
            self.inner.deserialize_any(Wide { name: "u128", may_be_negative: self.tracker.mode < Mode::Json })?;
        visitor.visit_u128(bits.cast_unsigned())
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, X::Error> {
        let Self { inner, tracker, .. } = self;
        tracker.begin(Request::Typed);
        tracker.awaits_variant = tracker.mode != Mode::Plain;
        tracker.variants = variants;
        let value = inner.deserialize_enum(name, variants, tracker.follow(visitor));
        tracker.request = Request::Typed;

        if take(&mut tracker.awaits_variant) && value.is_err() {
            // The decoder would speak of the length of an array.
            return Err(Error::custom(format_args!(
                "expected a map with a single key, which names a variant of `{name}`"
            )));
        }
        value
    }

    fn deserialize_ignored_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, X::Error> {
        let Self { inner, tracker, .. } = self;
        tracker.begin(Request::Typed);
        tracker.stored.begin_samples(false);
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
        fn $method<E: Error>(self, $value: $type) -> Result<X::Value, E> {
            let $tracker = self.tracker;
            $note;
            self.inner.$method($value)
        }
    )*};
}

macro_rules! unsigned_visits {
    ($($method:ident($type:ty))*) => {$(
        fn $method<E: Error>(self, value: $type) -> Result<X::Value, E> {
            self.tracker.scalar(|| of_integer(value));
            match i64::try_from(i128::from(value)) {
                Ok(signed) if self.tracker.signs_numbers() => self.inner.visit_i64(signed),
                _ => self.inner.$method(value),
            }
        }
    )*};
}

macro_rules! descents {
    ($($method:ident($access:ident $(, $len:ident)?))*) => {$(
        fn $method<A: $access<'de>>(self, access: A) -> Result<X::Value, A::Error> {
            $(self.tracker.collection(access.$len());)?
            if self.tracker.depth == DEPTH && !self.tracker.is_request {
                self.tracker.is_incomplete = true;
                return self.inner.$method(access);
            }
            self.tracker.depth += 1;
            let value = self.inner.$method(self.tracker.follow(access));
            self.tracker.depth -= 1;
            if value.is_ok() {
                self.tracker.path.truncate(self.start);
                self.tracker.stored.at = self.field;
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
    }
    visits! { |tracker, value| tracker.scalar(|| of_integer(value)); visit_bool(bool) }
    unsigned_visits! { visit_u8(u8) visit_u16(u16) visit_u32(u32) visit_u64(u64) }
    visits! { |tracker, value| tracker.scalar(|| of_integer(value.cast_signed())); visit_u128(u128) }
    visits! { |tracker, value| tracker.scalar(|| of_float(value)); visit_f32(f32) visit_f64(f64) }
    visits! { |tracker, value| tracker.text(value.encode_utf8(&mut [0; 4])); visit_char(char) }
    visits! { |tracker, value| tracker.text(value); visit_str(&str) visit_borrowed_str(&'de str) }
    visits! { |tracker, value| tracker.text(&value); visit_string(String) }
    visits! { |tracker, value| tracker.bytes(value); visit_bytes(&[u8]) visit_borrowed_bytes(&'de [u8]) }
    visits! { |tracker, value| tracker.bytes(&value); visit_byte_buf(Vec<u8>) }

    descents! {
        visit_some(Deserializer) visit_newtype_struct(Deserializer)
        visit_seq(SeqAccess, size_hint) visit_map(MapAccess, size_hint) visit_enum(EnumAccess)
    }

    fn visit_none<E: Error>(self) -> Result<X::Value, E> {
        self.inner.visit_none()
    }

    fn visit_unit<E: Error>(self) -> Result<X::Value, E> {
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

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, X::Error> {
        self.inner.next_element_seed(self.tracker.follow(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, X: MapAccess<'de>> MapAccess<'de> for Tracked<'_, X> {
    type Error = X::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, X::Error> {
        let within_key = replace(&mut self.tracker.within_key, true);
        self.tracker.at_key = true;
        let key = self.inner.next_key_seed(self.tracker.follow(seed));
        self.tracker.at_key = false;
        self.tracker.within_key = within_key;
        key
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, X::Error> {
        let tracker = &mut *self.tracker;
        if tracker.path.len() == self.start && !tracker.ignoring {
            // The key was no name.
            tracker.stored.enter("", tracker.request == Request::Key);
        }
        let value = self.inner.next_value_seed(tracker.follow(seed))?;
        tracker.path.truncate(self.start);
        tracker.stored.at = self.field;
        Ok(value)
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, 't, X: EnumAccess<'de>> EnumAccess<'de> for Tracked<'t, X> {
    type Error = X::Error;
    type Variant = Tracked<'t, X::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), X::Error> {
        self.tracker.awaits_variant = false;
        let (name, variant) = self.inner.variant_seed(self.tracker.follow(seed))?;
        Ok((name, self.tracker.follow(variant)))
    }
}

impl<'de, X: VariantAccess<'de>> VariantAccess<'de> for Tracked<'_, X> {
    type Error = X::Error;

    requests! { tuple_variant(len: usize) struct_variant(fields: &'static [&'static str]) }

    fn unit_variant(self) -> Result<(), X::Error> {
        match self.inner.unit_variant() {
            Err(_) if self.tracker.mode != Mode::Plain => Err(Error::custom("this variant takes no value")),
            read => read,
        }
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, X::Error> {
        self.inner.newtype_variant_seed(self.tracker.follow(seed))
    }
}
