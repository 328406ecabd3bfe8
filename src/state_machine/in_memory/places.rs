//! Identifies the fields of an encoded command by their *place*: a hash of the keys and positions that lead to them.

use std::collections::HashSet;

use rmp_serde::Deserializer;
use rmp_serde::encode::Error;
use serde::de::IgnoredAny;
use serde::ser::{self, Error as _};
use serde::{Deserialize, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::fingerprint::is_constant;
use super::serializers::{Name, methods, parts};
use super::to_bytes;

pub(super) const NIL: u8 = 0xc0;
/// The marker of a map whose length has four bytes.
const MAP_32: u8 = 0xdf;

/// An entry of a map whose key is a string.
pub(super) struct Field<'a> {
    pub(super) name: &'a str,
    pub(super) place: u64,
    /// As the place, but the same for all items of an array.
    pub(super) keys: u64,
    /// The input from the start of the field's value on.
    pub(super) from_value: &'a [u8],
    /// The same from the start of its map on, and from that map's first key on.
    from_map: &'a [u8],
    from_entries: &'a [u8],
    entries: u32,
}

impl Field<'_> {
    pub(super) fn is_nil(&self) -> bool {
        self.from_value.first() == Some(&NIL)
    }

    /// The `input` that has this field, with a second copy of the field in its map.
    pub(super) fn repeated_in(&self, input: &[u8]) -> Option<Vec<u8>> {
        let before = &input[..input.len() - self.from_map.len()];
        let entries = self.entries.checked_add(1)?.to_be_bytes();
        let name = to_bytes(&self.name).ok()?;
        let mut rest = self.from_value;
        let value = take_value(&mut rest)?;
        Some([before, &[MAP_32], &entries, &name, value, self.from_entries].concat())
    }
}

/// What a walk over an encoded value comes to.
enum Part {
    /// The start of the last field of the path.
    Field,
    Leaf(u64),
}

/// Visits the fields of an encoded value, outer ones first. `visit` gets a field, and the path that ends with it.
pub(super) fn each_field<'a>(mut bytes: &'a [u8], mut visit: impl FnMut(&Field<'a>, &[Field<'a>])) {
    visit_parts(&mut bytes, 0, 0, &mut Vec::new(), &mut |path, part| {
        if let (Part::Field, Some(field)) = (part, path.last()) {
            visit(field, path);
        }
    });
}

/// Visits the scalars and empty collections of an encoded value. `visit` gets a hash of one and of the keys that lead
/// to it, and the fields around it. The hash leaves out the positions, since a hash set changes its order.
pub(super) fn each_leaf<'a>(mut bytes: &'a [u8], mut visit: impl FnMut(u64, &[Field<'a>])) {
    visit_parts(&mut bytes, 0, 0, &mut Vec::new(), &mut |path, part| {
        if let Part::Leaf(hash) = part {
            visit(hash, path);
        }
    });
}

/// Visits the parts of the first value of `rest`, and moves `rest` behind that value. `keys` is its place without the
/// positions.
fn visit_parts<'a>(
    rest: &mut &'a [u8],
    place: u64,
    keys: u64,
    path: &mut Vec<Field<'a>>,
    visit: &mut dyn FnMut(&[Field<'a>], Part),
) -> Option<()> {
    let from_map = *rest;
    let (&marker, body) = from_map.split_first()?;
    // The markers of maps and arrays, which are followed by a length of 0, 2 or 4 bytes.
    let (length, items) = match marker {
        0x80..=0x9f => (&[marker & 0x0f][..], body),
        0xdc | 0xde => body.split_at_checked(2)?,
        0xdd | 0xdf => body.split_at_checked(4)?,
        _ => return take_value(rest).map(|scalar| visit(path, Part::Leaf(of_scalar(scalar, keys)))),
    };
    let length = length.iter().fold(0, |sum, byte| sum << 8 | u32::from(*byte));
    let is_array = matches!(marker, 0x90..=0x9f | 0xdc | 0xdd);

    *rest = items;
    if length == 0 {
        visit(path, Part::Leaf(keys));
    }
    for position in 0..length {
        if is_array {
            visit_parts(rest, at_position(place, position), at_position(keys, 0), path, visit)?;
            continue;
        }

        let key = take_value(rest)?;
        let place = xxh3_64_with_seed(key, place);
        let keys = xxh3_64_with_seed(key, keys);
        let outer = path.len();
        if let Ok(name) = rmp_serde::from_slice(key) {
            path.push(Field { name, place, keys, from_value: rest, from_map, from_entries: items, entries: length });
            visit(path, Part::Field);
        }
        visit_parts(rest, place, keys, path, visit)?;
        path.truncate(outer);
    }
    Some(())
}

/// Clients write the same number in various widths.
fn of_scalar(scalar: &[u8], seed: u64) -> u64 {
    match rmp_serde::from_slice::<f64>(scalar) {
        Ok(number) => xxh3_64_with_seed(&number.to_le_bytes(), seed),
        Err(_) => xxh3_64_with_seed(scalar, seed),
    }
}

/// Splits off the first value of `rest`.
pub(super) fn take_value<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let from_value = *rest;
    // The decoder allocates, so the most frequent values do without it: those of one byte, and short texts.
    match *rest.first()? {
        0x00..=0x7f | NIL | 0xc2 | 0xc3 => *rest = &rest[1..],
        marker @ 0xa0..=0xbf => *rest = rest.get(1 + usize::from(marker & 0x1f)..)?,
        _ => _ = IgnoredAny::deserialize(&mut Deserializer::new(&mut *rest)).ok()?,
    }
    Some(&from_value[..from_value.len() - rest.len()])
}

fn at_position(place: u64, position: u32) -> u64 {
    xxh3_64_with_seed(&position.to_le_bytes(), place)
}

fn at_key(place: u64, key: &(impl Serialize + ?Sized)) -> Result<u64, Error> {
    let key = to_bytes(&key).map_err(Error::custom)?;
    Ok(xxh3_64_with_seed(&key, place))
}

/// The places of fields that only a value's type can point out.
#[derive(Default)]
pub(super) struct Declared {
    /// `skip_serializing_if` leaves them out of the encoding.
    pub(super) skipped: HashSet<u64>,
    pub(super) tags: HashSet<u64>,
}

impl Declared {
    /// If `Serialize` fails, the result has the fields up to there.
    pub(super) fn by(value: &impl Serialize) -> Self {
        let mut declared = Self::default();
        let _ = value.serialize(Search::at(0, &mut declared));
        declared
    }
}

/// A serializer that only notes skipped fields and tags, at and below one place.
struct Search<'a> {
    place: u64,
    /// The position of the next item of an array.
    position: u32,
    /// The place of the next value of a map.
    after_key: u64,
    declared: &'a mut Declared,
}

type Searched = Result<(), Error>;

impl<'a> Search<'a> {
    fn at(place: u64, declared: &'a mut Declared) -> Self {
        Self { place, position: 0, after_key: 0, declared }
    }

    fn field<T: Serialize + ?Sized>(&mut self, place: u64, value: &T) -> Searched {
        if is_constant::<T>() {
            self.declared.tags.insert(place);
        }
        value.serialize(Search::at(place, self.declared))
    }

    fn item(&mut self, item: &(impl Serialize + ?Sized)) -> Searched {
        let place = at_position(self.place, self.position);
        self.position += 1;
        item.serialize(Search::at(place, self.declared))
    }

    fn named(&mut self, name: Name, value: &(impl Serialize + ?Sized)) -> Searched {
        self.field(at_key(self.place, name)?, value)
    }

    fn skipped(&mut self, name: Name) -> Searched {
        self.declared.skipped.insert(at_key(self.place, name)?);
        Ok(())
    }

    fn finish(self) -> Searched {
        Ok(())
    }

    /// A variant with content is a map with a single key.
    fn within(self, variant: &str) -> Result<Self, Error> {
        Ok(Self::at(at_key(self.place, variant)?, self.declared))
    }
}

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

parts!([] Search<'_> => (); sequence: item, tuple: item);

impl ser::SerializeMap for Search<'_> {
    type Ok = ();
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Searched {
        self.after_key = at_key(self.place, key)?;
        Ok(())
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Searched {
        self.field(self.after_key, value)
    }

    fn end(self) -> Searched {
        Ok(())
    }
}
