//! Identifies the fields of an encoded command by their *place*: a hash of the keys and positions that lead to them.

use std::collections::HashSet;

use rmp_serde::Deserializer;
use rmp_serde::encode::Error;
use serde::de::IgnoredAny;
use serde::ser::{self, Error as _};
use serde::{Deserialize, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::to_bytes;

/// An entry of a map whose key is a string.
pub(super) struct Field<'a, 'p> {
    /// The names around the field, and its own.
    pub(super) path: &'p [&'a str],
    pub(super) place: u64,
    /// The input from the start of the field's value on.
    pub(super) from_value: &'a [u8],
}

/// Visits the fields of an encoded value, outer ones first.
pub(super) fn each_field<'a>(mut bytes: &'a [u8], mut visit: impl FnMut(Field<'a, '_>)) {
    visit_fields(&mut bytes, 0, &mut Vec::new(), &mut visit);
}

/// Visits the fields in the first value of `rest`, and moves `rest` behind that value.
fn visit_fields<'a>(
    rest: &mut &'a [u8],
    place: u64,
    path: &mut Vec<&'a str>,
    visit: &mut dyn FnMut(Field<'a, '_>),
) -> Option<()> {
    let (&marker, body) = rest.split_first()?;
    // The markers of maps and arrays, which are followed by a length of 0, 2 or 4 bytes.
    let (length, items) = match marker {
        0x80..=0x9f => (&[marker & 0x0f][..], body),
        0xdc | 0xde => body.split_at_checked(2)?,
        0xdd | 0xdf => body.split_at_checked(4)?,
        _ => return skip_value(rest),
    };
    let length = length.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
    let is_array = matches!(marker, 0x90..=0x9f | 0xdc | 0xdd);

    *rest = items;
    for position in 0..length {
        if is_array {
            visit_fields(rest, at_position(place, position), path, visit)?;
            continue;
        }

        let from_key = *rest;
        skip_value(rest)?;
        let key = &from_key[..from_key.len() - rest.len()];
        let place = xxh3_64_with_seed(key, place);

        let outer = path.len();
        if let Ok(name) = rmp_serde::from_slice(key) {
            path.push(name);
            let from_value = *rest;
            visit(Field { path, place, from_value });
        }
        visit_fields(rest, place, path, visit)?;
        path.truncate(outer);
    }
    Some(())
}

pub(super) fn skip_value(rest: &mut &[u8]) -> Option<()> {
    IgnoredAny::deserialize(&mut Deserializer::new(rest)).ok().map(drop)
}

fn at_position(place: u64, position: u32) -> u64 {
    xxh3_64_with_seed(&position.to_le_bytes(), place)
}

fn at_key(place: u64, key: &(impl Serialize + ?Sized)) -> Result<u64, Error> {
    let key = to_bytes(&key).map_err(Error::custom)?;
    Ok(xxh3_64_with_seed(&key, place))
}

/// The places of the fields that `skip_serializing_if` leaves out of a value's encoding.
pub(super) fn skipped_fields(value: &impl Serialize) -> Option<HashSet<u64>> {
    let mut skipped = HashSet::new();
    value.serialize(Search::at(0, &mut skipped)).ok()?;
    Some(skipped)
}

/// A serializer that only notes skipped fields, at and below one place.
struct Search<'a> {
    place: u64,
    /// The position of the next item of an array.
    position: u32,
    /// The place of the next value of a map.
    after_key: u64,
    skipped: &'a mut HashSet<u64>,
}

type Searched = Result<(), Error>;

impl<'a> Search<'a> {
    fn at(place: u64, skipped: &'a mut HashSet<u64>) -> Self {
        Self { place, position: 0, after_key: 0, skipped }
    }

    /// A variant with content is a map with a single key.
    fn within(self, variant: &str) -> Result<Self, Error> {
        Ok(Self::at(at_key(self.place, variant)?, self.skipped))
    }
}

macro_rules! methods {
    ($output:ty = |$search:ident| $result:expr; $($method:ident($($type:ty),*))*) => {$(
        fn $method(self, $(_: $type),*) -> Result<$output, Error> {
            let $search = self;
            Ok($result)
        }
    )*};
}

type Name = &'static str;

impl Serializer for Search<'_> {
    type Ok = ();
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    methods! { () = |_search| ();
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool) serialize_f32(f32) serialize_f64(f64) serialize_char(char)
        serialize_str(&str) serialize_bytes(&[u8]) serialize_none() serialize_unit()
        serialize_unit_struct(Name) serialize_unit_variant(Name, u32, Name)
    }
    methods! { Self = |search| search;
        serialize_seq(Option<usize>) serialize_tuple(usize) serialize_tuple_struct(Name, usize)
        serialize_map(Option<usize>) serialize_struct(Name, usize)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> Searched {
        value.serialize(self)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> Searched {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(self, _: Name, _: u32, variant: Name, value: &T) -> Searched {
        value.serialize(self.within(variant)?)
    }

    fn serialize_tuple_variant(self, _: Name, _: u32, variant: Name, _: usize) -> Result<Self, Error> {
        self.within(variant)
    }

    fn serialize_struct_variant(self, _: Name, _: u32, variant: Name, _: usize) -> Result<Self, Error> {
        self.within(variant)
    }
}

macro_rules! arrays {
    ($($kind:ident::$method:ident)*) => {$(
        impl ser::$kind for Search<'_> {
            type Ok = ();
            type Error = Error;

            fn $method<T: Serialize + ?Sized>(&mut self, item: &T) -> Searched {
                let place = at_position(self.place, self.position);
                self.position += 1;
                item.serialize(Search::at(place, self.skipped))
            }

            fn end(self) -> Searched {
                Ok(())
            }
        }
    )*};
}

arrays! {
    SerializeSeq::serialize_element SerializeTuple::serialize_element
    SerializeTupleStruct::serialize_field SerializeTupleVariant::serialize_field
}

macro_rules! structs {
    ($($kind:ident)*) => {$(
        impl ser::$kind for Search<'_> {
            type Ok = ();
            type Error = Error;

            fn serialize_field<T: Serialize + ?Sized>(&mut self, name: Name, value: &T) -> Searched {
                value.serialize(Search::at(at_key(self.place, name)?, self.skipped))
            }

            fn skip_field(&mut self, name: Name) -> Searched {
                self.skipped.insert(at_key(self.place, name)?);
                Ok(())
            }

            fn end(self) -> Searched {
                Ok(())
            }
        }
    )*};
}

structs! { SerializeStruct SerializeStructVariant }

impl ser::SerializeMap for Search<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Searched {
        self.after_key = at_key(self.place, key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Searched {
        value.serialize(Search::at(self.after_key, self.skipped))
    }

    fn end(self) -> Searched {
        Ok(())
    }
}
