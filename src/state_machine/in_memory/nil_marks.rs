//! Stores a `Some` around a value that is written as nil, such as `Some(None)` or a `Some` of JSON's null.
//!
//! MessagePack writes `Some(x)` as `x`, so such a value would be read as `None`. A snapshot has a *mark* in its place:
//! an extension of type -63, whose one byte counts the `Some` around the nil. A state that has a mark begins with the
//! byte 0xc1, which is no MessagePack. Any other state is stored without this module, and every release reads it.
//! A typed query and its answer have marks in the same way.

use std::any::type_name;
use std::cell::{Cell, RefCell};
use std::fmt;
use std::io::{self, BufRead, Read, Write};
use std::marker::PhantomData;

use rmp_serde::MSGPACK_EXT_STRUCT_NAME;
use serde::de::{self, DeserializeSeed, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess, Visitor};
use serde::{Deserializer, Serialize, Serializer, forward_to_deserialize_any, ser};

use super::losses::with_value;
use super::lossy_forms::{count_some_nils, count_some_nones};
use super::serializers::Name;
use super::{Frozen, STATE_DEPTH, SerdeState, read_with, write};

/// The first byte of a state with marks, and the type of their extension. No value begins with it.
pub(super) const UNUSED: u8 = 0xc1;
/// The marker of an extension with one byte.
pub(super) const FIXEXT_1: u8 = 0xd4;

/// The bits of a mark that hold the number of `Some`.
pub(super) const SOMES: u8 = 0x3f;
/// The outermost `Some` holds an `Option` directly.
const IS_NESTED: u8 = 0x40;
/// The nil is a `None`, and not a unit.
const IS_NONE: u8 = 0x80;

thread_local! {
    /// `Frozen::write` has no parameter for this. It also reaches a state that the host has wrapped.
    static OMITS_MARKS: Cell<bool> = const { Cell::new(false) };
}

/// Makes a state write what the releases below feature level 5 can read.
pub(crate) fn without_nil_marks(frozen: Box<dyn Frozen>) -> Box<dyn Frozen> {
    struct Unmarked(Box<dyn Frozen>);

    impl Frozen for Unmarked {
        fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            with_value(&OMITS_MARKS, true, || self.0.write(out))
        }

        fn as_serde_state(&self) -> Option<Box<dyn SerdeState>> {
            self.0.as_serde_state()
        }
    }

    Box::new(Unmarked(frozen))
}

pub(super) fn write_state(state: &impl Serialize, mut out: impl Write) -> io::Result<()> {
    if OMITS_MARKS.get() || count_some_nils(state) == 0 {
        return write(state, out);
    }
    out.write_all(&[UNUSED])?;
    write(&Marking::new(state), out)
}

/// Whether the state that begins with these bytes has marks.
pub(super) fn is_marked(head: &[u8]) -> bool {
    head.first() == Some(&UNUSED)
}

/// How marks are read.
///
/// The usual `deserialize_with` of a patch reads an `Option<T>`, and adds the outer `Some` itself. It must get a `None`
/// for `Some(None)`. The decoder sees that from the requested type, but not within serde's buffer.
/// A state is read in the first of these ways that keeps the most `Some(None)`.
#[derive(Clone, Copy, PartialEq)]
pub(super) enum Marks {
    Exact,
    /// Each `None` that goes into serde's buffer loses one `Some`.
    WithoutOuterSomeInBuffers,
    /// Every `None` does, for a patch whose inner `Option` is wrapped.
    WithoutOuterSome,
    /// Every mark is a plain nil, for a type that adds the `Some` around a value which takes none, such as a unit
    /// variant of an `untagged` enum. This fails unless the type puts all of them back.
    WithoutAnySome,
}

impl Marks {
    pub(super) const ALL: [Self; 4] =
        [Self::Exact, Self::WithoutOuterSomeInBuffers, Self::WithoutOuterSome, Self::WithoutAnySome];
}

/// Also fails if the state lacks a stored `Some(None)`, since another way to read [`Marks`] may keep it.
pub(super) fn read_stream<'de, S>(seed: S, stream: impl BufRead + 'de) -> io::Result<S::Value>
where
    S: DeserializeSeed<'de, Value: Serialize>,
{
    let (state, Met { nones, .. }) = read(seed, Box::new(stream), None, Marks::Exact)?;
    if nones > 0 && count_some_nones(&state) < nones {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a stored `Some(None)` is read as another value"));
    }
    Ok(state)
}

pub(super) fn read_slice<'de, S>(seed: S, bytes: &'de [u8], marks: Marks) -> io::Result<S::Value>
where
    S: DeserializeSeed<'de, Value: Serialize>,
{
    let (state, Met { somes, .. }) = read(seed, Box::new(bytes), Some(bytes), marks)?;
    if marks == Marks::WithoutAnySome && count_some_nils(&state) < somes {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a stored `Some` is read as `None`"));
    }
    Ok(state)
}

/// As [`read_slice`], for a type that cannot show what it has kept.
#[cfg(feature = "client")]
pub(super) fn read_unchecked<V: de::DeserializeOwned>(bytes: &[u8], marks: Marks) -> io::Result<V> {
    read(PhantomData, Box::new(bytes), Some(bytes), marks).map(|(value, _)| value)
}

/// What the marks that have been read stand for.
#[derive(Clone, Copy, Default)]
struct Met {
    nones: usize,
    somes: usize,
}

fn read<'de, S: DeserializeSeed<'de>>(
    seed: S,
    from: Box<dyn BufRead + 'de>,
    whole: Option<&'de [u8]>,
    marks: Marks,
) -> io::Result<(S::Value, Met)> {
    let from = RefCell::new(from);
    let input = Input { from, whole, marks, position: Cell::new(0), latest: Cell::new(0), met: Cell::default() };
    (&input).read_exact(&mut [UNUSED])?;
    let decoder = rmp_serde::Deserializer::new(&input).with_human_readable();
    let state = read_with(input.unmarking(seed), decoder, STATE_DEPTH)?;
    Ok((state, input.met.get()))
}

/// The rest of a type's name, if it is an `Option`.
fn within_option(name: &str) -> Option<&str> {
    name.strip_prefix(type_name::<Option<()>>().trim_end_matches("()>"))
}

/// A value, a serializer or one of the types between them, which writes marks.
struct Marking<X> {
    inner: X,
    /// The mark for a nil in this place, which is 0 outside of a `Some`.
    mark: u8,
}

impl<X> Marking<X> {
    fn new(inner: X) -> Self {
        Self { inner, mark: 0 }
    }
}

impl<T: Serialize + ?Sized> Serialize for Marking<&T> {
    fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
        self.inner.serialize(Marking { inner: out, mark: self.mark })
    }
}

impl<S: Serializer> Marking<S> {
    fn nil(self, kind: u8) -> Result<S::Ok, S::Error> {
        struct Byte(u8);

        impl Serialize for Byte {
            fn serialize<S: Serializer>(&self, out: S) -> Result<S::Ok, S::Error> {
                out.serialize_bytes(&[self.0])
            }
        }

        if self.mark == 0 {
            return self.inner.serialize_unit();
        }
        self.inner.serialize_newtype_struct(MSGPACK_EXT_STRUCT_NAME, &(UNUSED.cast_signed(), Byte(self.mark | kind)))
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method(self, $($argument: $type),*) -> Result<S::Ok, S::Error> {
            self.inner.$method($($argument),*)
        }
    )*};
}

macro_rules! compounds {
    ($($kind:ident = $method:ident($($argument:ident: $type:ty),*))*) => {$(
        type $kind = Marking<S::$kind>;

        fn $method(self, $($argument: $type),*) -> Result<Self::$kind, S::Error> {
            self.inner.$method($($argument),*).map(Marking::new)
        }
    )*};
}

impl<S: Serializer> Serializer for Marking<S> {
    type Ok = S::Ok;
    type Error = S::Error;

    scalars! {
        serialize_i8(value: i8) serialize_i16(value: i16) serialize_i32(value: i32) serialize_i64(value: i64)
        serialize_u8(value: u8) serialize_u16(value: u16) serialize_u32(value: u32) serialize_u64(value: u64)
        serialize_i128(value: i128) serialize_u128(value: u128) serialize_f32(value: f32) serialize_f64(value: f64)
        serialize_bool(value: bool) serialize_char(value: char) serialize_str(value: &str) serialize_bytes(value: &[u8])
        serialize_unit_struct(name: Name) serialize_unit_variant(name: Name, index: u32, variant: Name)
    }
    compounds! {
        SerializeSeq = serialize_seq(len: Option<usize>)
        SerializeTuple = serialize_tuple(len: usize)
        SerializeTupleStruct = serialize_tuple_struct(name: Name, len: usize)
        SerializeTupleVariant = serialize_tuple_variant(name: Name, index: u32, variant: Name, len: usize)
        SerializeMap = serialize_map(len: Option<usize>)
        SerializeStruct = serialize_struct(name: Name, len: usize)
        SerializeStructVariant = serialize_struct_variant(name: Name, index: u32, variant: Name, len: usize)
    }

    fn serialize_none(self) -> Result<S::Ok, S::Error> {
        self.nil(IS_NONE)
    }

    fn serialize_unit(self) -> Result<S::Ok, S::Error> {
        self.nil(0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Result<S::Ok, S::Error> {
        let mark = match self.mark {
            0 if within_option(type_name::<T>()).is_some() => IS_NESTED | 1,
            mark => mark + u8::from(mark & SOMES < SOMES),
        };
        self.inner.serialize_some(&Marking { inner: value, mark })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, name: Name, value: &T) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_struct(name, &Marking { inner: value, mark: self.mark })
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(
        self,
        name: Name,
        index: u32,
        variant: Name,
        value: &T,
    ) -> Result<S::Ok, S::Error> {
        self.inner.serialize_newtype_variant(name, index, variant, &Marking::new(value))
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

macro_rules! parts {
    ($($kind:ident: $($method:ident($($name:ident)?)),*;)*) => {$(
        impl<X: ser::$kind> ser::$kind for Marking<X> {
            type Ok = X::Ok;
            type Error = X::Error;

            $(fn $method<T: Serialize + ?Sized>(&mut self, $($name: Name,)? value: &T) -> Result<(), X::Error> {
                self.inner.$method($($name,)? &Marking::new(value))
            })*

            fn end(self) -> Result<X::Ok, X::Error> {
                self.inner.end()
            }
        }
    )*};
}

parts! {
    SerializeSeq: serialize_element();
    SerializeTuple: serialize_element();
    SerializeTupleStruct: serialize_field();
    SerializeTupleVariant: serialize_field();
    SerializeMap: serialize_key(), serialize_value();
    SerializeStruct: serialize_field(name);
    SerializeStructVariant: serialize_field(name);
}

/// The bytes of a state. The decoder cannot look at a value without taking it, so a mark is recognised here.
struct Input<'de> {
    from: RefCell<Box<dyn BufRead + 'de>>,
    /// All of them, if they are in memory.
    whole: Option<&'de [u8]>,
    marks: Marks,
    position: Cell<usize>,
    /// The byte before that position.
    latest: Cell<u8>,
    met: Cell<Met>,
}

impl Read for &Input<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let len = self.from.borrow_mut().read(out)?;
        if let Some(latest) = out[..len].last() {
            self.latest.set(*latest);
        }
        self.position.update(|position| position + len);
        Ok(len)
    }
}

impl<'de> Input<'de> {
    fn unmarking<X>(&self, inner: X) -> Unmarking<'_, 'de, X> {
        Unmarking { inner, input: self, takes_any: false }
    }

    /// Whether the decoder has just read the first byte of a mark. If reading fails, the decoder finds that too.
    fn is_at_mark(&self) -> bool {
        self.latest.get() == FIXEXT_1 && self.from.borrow_mut().fill_buf().is_ok_and(is_marked)
    }

    /// Reads the rest of a mark. `is_single` says that the type has asked for an `Option` that holds no other.
    fn take_mark<D: Deserializer<'de>>(
        &self,
        decoder: D,
        is_single: bool,
        is_buffered: bool,
    ) -> Result<Nil<D::Error>, D::Error> {
        decoder.deserialize_ignored_any(IgnoredAny)?;
        let mark = self.latest.get();
        self.met.update(|met| Met {
            nones: met.nones + usize::from(mark & IS_NONE != 0),
            somes: met.somes + usize::from(mark & SOMES),
        });

        let is_patch = match self.marks {
            Marks::Exact => false,
            Marks::WithoutOuterSomeInBuffers => is_buffered,
            Marks::WithoutOuterSome => true,
            Marks::WithoutAnySome => return Ok(Nil::within(0)),
        };
        let adds_outer_some = (is_single && mark & IS_NESTED != 0) || (is_patch && mark & IS_NONE != 0);
        Ok(Nil::within((mark & SOMES).saturating_sub(adds_outer_some.into())))
    }

    /// The bytes that the decoder has just copied, for a type that borrows them.
    fn lent(&self, copied: &[u8]) -> Option<&'de [u8]> {
        let position = self.position.get();
        self.whole?.get(position.checked_sub(copied.len())?..position)
    }
}

/// A decoder, a visitor or one of the types between them, which reads marks.
struct Unmarking<'i, 'de, X> {
    inner: X,
    input: &'i Input<'de>,
    /// It is a visitor of whatever is stored, such as that of serde's buffer.
    takes_any: bool,
}

macro_rules! requests {
    ($($method:ident($($argument:ident: $type:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $($argument: $type,)* visitor: V) -> Result<V::Value, X::Error> {
            self.inner.$method($($argument,)* self.input.unmarking(visitor))
        }
    )*};
}

impl<'de, X: Deserializer<'de>> Deserializer<'de> for Unmarking<'_, 'de, X> {
    type Error = X::Error;

    requests! {
        deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128()
        deserialize_bool() deserialize_f32() deserialize_f64() deserialize_char() deserialize_identifier()
        deserialize_str() deserialize_string() deserialize_bytes() deserialize_byte_buf()
        deserialize_option() deserialize_unit() deserialize_seq() deserialize_map() deserialize_ignored_any()
        deserialize_unit_struct(name: Name) deserialize_newtype_struct(name: Name)
        deserialize_tuple(len: usize) deserialize_tuple_struct(name: Name, len: usize)
        deserialize_struct(name: Name, fields: &'static [Name]) deserialize_enum(name: Name, variants: &'static [Name])
    }

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, X::Error> {
        self.inner.deserialize_any(Unmarking { takes_any: true, ..self.input.unmarking(visitor) })
    }

    fn is_human_readable(&self) -> bool {
        self.inner.is_human_readable()
    }
}

macro_rules! visits {
    ($($method:ident($($value:ident: $type:ty)?))*) => {$(
        fn $method<E: de::Error>(self, $($value: $type)?) -> Result<X::Value, E> {
            self.inner.$method($($value)?)
        }
    )*};
}

macro_rules! descents {
    ($($method:ident($access:ident))*) => {$(
        fn $method<A: $access<'de>>(self, access: A) -> Result<X::Value, A::Error> {
            self.inner.$method(self.input.unmarking(access))
        }
    )*};
}

impl<'de, X: Visitor<'de>> Visitor<'de> for Unmarking<'_, 'de, X> {
    type Value = X::Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.inner.expecting(f)
    }

    visits! {
        visit_i8(value: i8) visit_i16(value: i16) visit_i32(value: i32) visit_i64(value: i64) visit_i128(value: i128)
        visit_u8(value: u8) visit_u16(value: u16) visit_u32(value: u32) visit_u64(value: u64) visit_u128(value: u128)
        visit_bool(value: bool) visit_f32(value: f32) visit_f64(value: f64) visit_none() visit_unit()
    }
    descents! { visit_seq(SeqAccess) visit_map(MapAccess) visit_enum(EnumAccess) }

    fn visit_str<E: de::Error>(self, text: &str) -> Result<X::Value, E> {
        match self.input.lent(text.as_bytes()).map(str::from_utf8) {
            Some(Ok(lent)) => self.inner.visit_borrowed_str(lent),
            _ => self.inner.visit_str(text),
        }
    }

    fn visit_bytes<E: de::Error>(self, bytes: &[u8]) -> Result<X::Value, E> {
        match self.input.lent(bytes) {
            Some(lent) => self.inner.visit_borrowed_bytes(lent),
            None => self.inner.visit_bytes(bytes),
        }
    }

    fn visit_some<D: Deserializer<'de>>(self, decoder: D) -> Result<X::Value, D::Error> {
        if !self.input.is_at_mark() {
            return self.inner.visit_some(self.input.unmarking(decoder));
        }
        let is_single = within_option(type_name::<X::Value>()).is_some_and(|held| within_option(held).is_none());
        self.input.take_mark(decoder, is_single, false)?.deserialize_option(self.inner)
    }

    /// The decoder also presents an extension in this way.
    fn visit_newtype_struct<D: Deserializer<'de>>(self, decoder: D) -> Result<X::Value, D::Error> {
        if !self.input.is_at_mark() {
            return self.inner.visit_newtype_struct(self.input.unmarking(decoder));
        }
        let nil = self.input.take_mark(decoder, false, self.takes_any)?;
        if self.takes_any { nil.deserialize_any(self.inner) } else { self.inner.visit_unit() }
    }
}

impl<'de, X: DeserializeSeed<'de>> DeserializeSeed<'de> for Unmarking<'_, 'de, X> {
    type Value = X::Value;

    fn deserialize<D: Deserializer<'de>>(self, decoder: D) -> Result<X::Value, D::Error> {
        self.inner.deserialize(self.input.unmarking(decoder))
    }
}

impl<'de, X: SeqAccess<'de>> SeqAccess<'de> for Unmarking<'_, 'de, X> {
    type Error = X::Error;

    fn next_element_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, X::Error> {
        self.inner.next_element_seed(self.input.unmarking(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'de, X: MapAccess<'de>> MapAccess<'de> for Unmarking<'_, 'de, X> {
    type Error = X::Error;

    fn next_key_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<Option<S::Value>, X::Error> {
        self.inner.next_key_seed(self.input.unmarking(seed))
    }

    fn next_value_seed<S: DeserializeSeed<'de>>(&mut self, seed: S) -> Result<S::Value, X::Error> {
        self.inner.next_value_seed(self.input.unmarking(seed))
    }

    fn size_hint(&self) -> Option<usize> {
        self.inner.size_hint()
    }
}

impl<'i, 'de, X: EnumAccess<'de>> EnumAccess<'de> for Unmarking<'i, 'de, X> {
    type Error = X::Error;
    type Variant = Unmarking<'i, 'de, X::Variant>;

    fn variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<(S::Value, Self::Variant), X::Error> {
        let (name, variant) = self.inner.variant_seed(self.input.unmarking(seed))?;
        Ok((name, self.input.unmarking(variant)))
    }
}

impl<'de, X: VariantAccess<'de>> VariantAccess<'de> for Unmarking<'_, 'de, X> {
    type Error = X::Error;

    requests! { tuple_variant(len: usize) struct_variant(fields: &'static [Name]) }

    fn unit_variant(self) -> Result<(), X::Error> {
        self.inner.unit_variant()
    }

    fn newtype_variant_seed<S: DeserializeSeed<'de>>(self, seed: S) -> Result<S::Value, X::Error> {
        self.inner.newtype_variant_seed(self.input.unmarking(seed))
    }
}

/// The value of a mark: a nil within a number of `Some`.
struct Nil<E> {
    somes: u8,
    error: PhantomData<E>,
}

impl<E> Nil<E> {
    fn within(somes: u8) -> Self {
        Self { somes, error: PhantomData }
    }
}

impl<'de, E: de::Error> Deserializer<'de> for Nil<E> {
    type Error = E;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        if self.somes == 0 { visitor.visit_unit() } else { self.deserialize_option(visitor) }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, E> {
        match self.somes.checked_sub(1) {
            Some(somes) => visitor.visit_some(Self::within(somes)),
            None => visitor.visit_none(),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(self, _: Name, visitor: V) -> Result<V::Value, E> {
        visitor.visit_newtype_struct(self)
    }

    forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct enum identifier ignored_any
    }
}

#[cfg(test)]
mod tests;
