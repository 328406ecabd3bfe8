//! A hash of what `Serialize` shows of a state, which is equal for equal states.
//!
//! The hash ignores the order of maps and of sequences, since serde shows a hash set as a sequence. Tuples keep their
//! order. An empty value has the hash 0, and a field with that hash counts as absent, so a program may gain a field.
//!
//! Peers compare the hash of [what is stored](Detail::Stored), so a change of that function needs a new query.

use std::any::type_name;

use rmp_serde::encode::Error;
use serde::ser::{self, Error as _, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64;

use super::serializers::{Name, parts};

/// Keeps `Some(x)` apart from `x`.
const SOME: u64 = 1;
/// Keeps a float apart from the integer with the same bits.
const FLOAT: u64 = 2;

/// Gets each part of a value, and returns whether to continue.
pub(crate) type Observer<'a> = &'a mut dyn FnMut(Seen) -> bool;

/// The differences that a fingerprint shows.
#[derive(Clone, Copy, Debug, PartialEq)]
pub enum Detail {
    /// For values of one type. `Some(x)` differs from `x` and from `None`.
    Exact,
    /// For the states of peers, whose programs may have other types for the same stored bytes. `Some(x)` equals `x`,
    /// and an empty field counts as absent in and beside `flatten` too.
    Stored,
}

/// A part of a value. Names, keys and scalars are given by their hashes.
#[derive(Clone, Copy, Debug)]
pub enum Seen {
    Scalar(u64),
    None,
    /// The value of a field or a variant begins.
    Field(u64, Name),
    /// The value of a map's entry begins.
    Key(u64),
    /// The latest of these values ends.
    End,
    /// A field that `skip_serializing_if` leaves out.
    Skipped(Name),
}

/// The hash of a state, and what else the pass over it has found.
#[derive(Debug, Default)]
pub struct Fingerprint {
    pub(crate) hash: u64,
    /// The hashes of the state's own fields, which show where two states differ.
    pub(crate) fields: Vec<(&'static str, u64)>,
    /// The number of scalars other than bytes, for an estimate of the state's memory.
    pub(crate) scalars: u64,
}

/// Returns `None` if `Serialize` fails or the observer cancels.
pub(super) fn of(state: &impl Serialize, detail: Detail, observer: Observer<'_>) -> Option<Fingerprint> {
    let mut hasher = Hasher { observer, detail, depth: 0, found: Fingerprint::default() };
    hasher.found.hash = state.serialize(&mut hasher).ok()?;
    Some(hasher.found)
}

/// Compares two values of one type. Unlike their encodings, it does not depend on the order of a hash map.
pub(super) fn exact(value: &impl Serialize) -> Option<u64> {
    of(value, Detail::Exact, &mut |_| true).map(|found| found.hash)
}

/// Whether a key or a value is a constant of a derived `Serialize`: the name of a field, or a tag. Only those are
/// passed as a `str`, since no field and no key of a collection can have that type.
#[inline]
pub(super) fn is_constant<T: ?Sized>() -> bool {
    type_name::<T>() == type_name::<str>()
}

#[inline]
pub(super) fn of_bytes(bytes: impl AsRef<[u8]>) -> u64 {
    match bytes.as_ref() {
        [] => 0,
        bytes => xxh3_64(bytes),
    }
}

/// The width does not count, since MessagePack does not keep it.
#[inline]
pub(super) fn of_integer(value: impl Into<i128>) -> u64 {
    match value.into() {
        0 => 0,
        value => xxh3_64(&value.to_le_bytes()),
    }
}

/// All NaNs are equal, since their bits depend on the processor.
pub(super) fn of_float(value: impl Into<f64>) -> u64 {
    match value.into() {
        0.0 => 0,
        value if value.is_nan() => FLOAT,
        value => pair(FLOAT, value.to_bits()),
    }
}

#[inline]
fn pair(first: u64, second: u64) -> u64 {
    xxh3_64(&((u128::from(first) << 64) | u128::from(second)).to_le_bytes())
}

struct Hasher<'a> {
    observer: Observer<'a>,
    detail: Detail,
    depth: usize,
    found: Fingerprint,
}

type Hashed = Result<u64, Error>;

impl<'a> Hasher<'a> {
    #[inline]
    fn observe(&mut self, seen: Seen) -> Result<(), Error> {
        if (self.observer)(seen) { Ok(()) } else { Err(Error::custom("cancelled")) }
    }

    #[inline]
    fn scalar(&mut self, hash: u64) -> Hashed {
        self.found.scalars += 1;
        self.observe(Seen::Scalar(hash)).map(|()| hash)
    }

    /// A 128-bit integer is stored as bytes, so an observer gets it in both forms.
    fn wide(&mut self, value: i128) -> Hashed {
        self.observe(Seen::Scalar(of_bytes(value.to_be_bytes())))?;
        self.scalar(of_integer(value))
    }

    /// Begins a value that has parts. `name` is that of its variant, or empty.
    #[inline]
    fn begin<'h>(&'h mut self, name: Name) -> Result<Parts<'h, 'a>, Error> {
        self.depth += 1;
        let variant = (!name.is_empty()).then(|| of_bytes(name));
        if let Some(hash) = variant {
            self.observe(Seen::Field(hash, name))?;
        }
        Ok(Parts { sum: 0, key: 0, variant, may_have_fields: false, hasher: self })
    }
}

macro_rules! scalars {
    ($($method:ident($($argument:tt: $type:ty),*) => $hash:expr;)*) => {$(
        #[inline]
        fn $method(self, $($argument: $type),*) -> Hashed {
            self.scalar($hash)
        }
    )*};
}

macro_rules! compounds {
    ($($method:ident($($argument:tt: $type:ty),*) => $variant:expr;)*) => {$(
        #[inline]
        fn $method(self, $($argument: $type),*) -> Result<Self::SerializeSeq, Error> {
            self.begin($variant)
        }
    )*};
}

impl<'h, 'a> Serializer for &'h mut Hasher<'a> {
    type Ok = u64;
    type Error = Error;
    type SerializeSeq = Parts<'h, 'a>;
    type SerializeTuple = Parts<'h, 'a>;
    type SerializeTupleStruct = Parts<'h, 'a>;
    type SerializeTupleVariant = Parts<'h, 'a>;
    type SerializeMap = Parts<'h, 'a>;
    type SerializeStruct = Parts<'h, 'a>;
    type SerializeStructVariant = Parts<'h, 'a>;

    scalars! {
        serialize_bool(value: bool) => of_integer(value);
        serialize_i8(value: i8) => of_integer(value);
        serialize_i16(value: i16) => of_integer(value);
        serialize_i32(value: i32) => of_integer(value);
        serialize_i64(value: i64) => of_integer(value);
        serialize_u16(value: u16) => of_integer(value);
        serialize_u32(value: u32) => of_integer(value);
        serialize_u64(value: u64) => of_integer(value);
        serialize_f32(value: f32) => of_float(value);
        serialize_f64(value: f64) => of_float(value);
        serialize_char(value: char) => of_bytes(value.encode_utf8(&mut [0; 4]));
        serialize_str(value: &str) => of_bytes(value);
        serialize_bytes(value: &[u8]) => of_bytes(value);
        serialize_unit() => 0;
        serialize_unit_struct(_: Name) => 0;
        serialize_unit_variant(_: Name, _: u32, variant: Name) => of_bytes(variant);
    }

    compounds! {
        serialize_seq(_: Option<usize>) => "";
        serialize_tuple(_: usize) => "";
        serialize_tuple_struct(_: Name, _: usize) => "";
        serialize_struct(_: Name, _: usize) => "";
        serialize_tuple_variant(_: Name, _: u32, variant: Name, _: usize) => variant;
        serialize_struct_variant(_: Name, _: u32, variant: Name, _: usize) => variant;
    }

    /// A struct with `flatten` is written as a map of unknown length.
    #[inline]
    fn serialize_map(self, len: Option<usize>) -> Result<Parts<'h, 'a>, Error> {
        let may_have_fields = len.is_none() && self.detail == Detail::Stored;
        Ok(Parts { may_have_fields, ..self.begin("")? })
    }

    #[inline]
    fn serialize_u8(self, value: u8) -> Hashed {
        let hash = of_integer(value);
        self.observe(Seen::Scalar(hash)).map(|()| hash)
    }

    fn serialize_i128(self, value: i128) -> Hashed {
        self.wide(value)
    }

    fn serialize_u128(self, value: u128) -> Hashed {
        self.wide(value.cast_signed())
    }

    #[inline]
    fn serialize_none(self) -> Hashed {
        self.found.scalars += 1;
        self.observe(Seen::None).map(|()| 0)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Hashed {
        let hash = value.serialize(&mut *self)?;
        Ok(if self.detail == Detail::Exact { pair(SOME, hash) } else { hash })
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Hashed {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, _: Name, _: u32, variant: Name, value: &T) -> Hashed {
        let name = of_bytes(variant);
        self.observe(Seen::Field(name, variant))?;
        let hash = value.serialize(&mut *self)?;
        self.observe(Seen::End).map(|()| pair(name, hash))
    }
}

/// Adds up the parts of a value. Each is hashed together with its key, so that no part can move to another unnoticed.
struct Parts<'h, 'a> {
    hasher: &'h mut Hasher<'a>,
    sum: u64,
    /// The hash of the current key of a map, the position in a tuple, or 0 in a sequence.
    key: u64,
    /// The hash of the variant's name, if the parts belong to one.
    variant: Option<u64>,
    /// It is a map whose entries may be the fields of a struct.
    may_have_fields: bool,
}

impl Parts<'_, '_> {
    fn element(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        let hash = value.serialize(&mut *self.hasher)?;
        self.sum = self.sum.wrapping_add(pair(self.key, hash));
        Ok(())
    }

    fn unless_empty(&mut self, value: &(impl Serialize + ?Sized)) -> Hashed {
        let hash = value.serialize(&mut *self.hasher)?;
        if hash != 0 {
            self.sum = self.sum.wrapping_add(pair(self.key, hash));
        }
        Ok(hash)
    }

    fn positional(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.key += 1;
        self.unless_empty(value).map(drop)
    }

    fn named(&mut self, name: Name, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.key = of_bytes(name);
        self.hasher.observe(Seen::Field(self.key, name))?;
        let hash = self.unless_empty(value)?;
        if self.hasher.depth == 1 {
            self.hasher.found.fields.push((name, hash));
        }
        self.hasher.observe(Seen::End)
    }

    fn skipped(&mut self, name: Name) -> Result<(), Error> {
        self.hasher.observe(Seen::Skipped(name))
    }

    /// A variant is hashed as the map with one entry that it is stored as.
    #[inline]
    fn finish(self) -> Hashed {
        self.hasher.depth -= 1;
        let Some(name) = self.variant else {
            return Ok(self.sum);
        };
        self.hasher.observe(Seen::End).map(|()| pair(name, self.sum))
    }
}

impl ser::SerializeMap for Parts<'_, '_> {
    type Ok = u64;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        self.key = key.serialize(&mut *self.hasher)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.hasher.observe(Seen::Key(self.key))?;
        self.element(value)?;
        self.hasher.observe(Seen::End)
    }

    fn serialize_entry<K: Serialize + ?Sized, V: Serialize + ?Sized>(
        &mut self,
        key: &K,
        value: &V,
    ) -> Result<(), Error> {
        self.serialize_key(key)?;
        // A flattened unit variant is written as its name with `()`.
        if !self.may_have_fields || !is_constant::<K>() || type_name::<V>() == type_name::<()>() {
            return self.serialize_value(value);
        }
        self.hasher.observe(Seen::Key(self.key))?;
        self.unless_empty(value)?;
        self.hasher.observe(Seen::End)
    }

    #[inline]
    fn end(self) -> Hashed {
        self.finish()
    }
}

parts!([] Parts<'_, '_> => u64; sequence: element, tuple: positional);
