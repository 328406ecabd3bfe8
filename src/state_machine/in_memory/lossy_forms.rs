//! Refuses a command whose encoding leaves out a value that its decoding does not put back.
//!
//! A `Some` around a value that is written as nil is read as `None`, a `None` may be read as `Some`, and a field that
//! `skip_serializing_if` leaves out gets its default. Whether that changes the command depends on its `Deserialize`, so
//! a command with such a form is decoded. The two are compared by how often each field has a form, since a hash set
//! changes its order.
//!
//! A struct with `flatten` is written as a map of unknown length, and does not tell which fields it leaves out. So it
//! is always decoded, and must not gain entries.

use std::collections::BTreeMap;
use std::io;

use rmp_serde::encode::Error;
use serde::de::DeserializeOwned;
use serde::ser::{self, Serialize, Serializer};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::requests::read_own;
use super::serializers::{Name, methods, parts};

/// How a field is encoded.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Form {
    Written,
    Skipped,
    /// Each of these three is directly within so many `Some`.
    None(u8),
    Some(u8),
    Unit(u8),
    /// The field contains a `Some` that is written as nil.
    SomeNil,
    /// A map of unknown length begins.
    Flattened,
    /// An entry of such a map.
    FlatEntry,
}

/// How often a command has each form that may lose a value.
#[derive(Default, PartialEq)]
struct Counts {
    skipped: usize,
    some_nils: usize,
    /// A sum of hashes, so that a nil which one field gains does not make up for one that another loses.
    nils: u64,
    flattened: usize,
    flat_entries: usize,
}

/// Fails if `encoded` would be decoded to another value than this `command`, because of one of these forms.
pub(super) fn check<C: Serialize + DeserializeOwned>(command: &C, encoded: &[u8]) -> io::Result<()> {
    if count_lossy(command) == Counts::default() {
        return Ok(());
    }
    // The node refuses a command that cannot be decoded at all, and says why.
    read_own::<C>(encoded).map_or(Ok(()), |decoded| compare(command, &decoded))
}

/// As [`check`], for a caller that has `decoded` the command.
pub(super) fn compare<C: Serialize>(command: &C, decoded: &C) -> io::Result<()> {
    let forms = count_lossy(command);
    if forms == Counts::default() || count_lossy(decoded) == forms {
        return Ok(());
    }

    let mut gained = BTreeMap::<_, isize>::new();
    each_form(decoded, |form, field| *gained.entry((form, field)).or_default() += 1);
    each_form(command, |form, field| *gained.entry((form, field)).or_default() -= 1);

    let gains = |form, field| gained.get(&(form, field)).is_some_and(|count| *count > 0);
    let within = |field: Name| if field.is_empty() { String::new() } else { format!(" in `{field}`") };
    let becomes_some = |field| {
        format!(
            "`None`{} would be decoded as `Some`: leave it out with \
             `#[serde(default, skip_serializing_if = \"Option::is_none\")]`, or use an enum in its place",
            within(field)
        )
    };
    let why = gained.iter().find_map(|(&(form, field), &count)| match form {
        Form::None(somes) if count < 0 && gains(Form::Some(somes), field) => Some(becomes_some(field)),
        // The `double_option` of `serde_with` writes `None` as a unit, and `Some(None)` as `None`.
        Form::Unit(somes) if count < 0 && gains(Form::None(somes), field) => Some(becomes_some(field)),
        Form::SomeNil if count < 0 => Some(format!(
            "`Some(None)`, `Some(())` or a `Some` of null{} would be decoded as `None`: use an enum in its place",
            within(field)
        )),
        Form::Skipped if count < 0 && gains(Form::Written, field) => Some(format!(
            "`{field}` is left out, and would be decoded as another value: make its `skip_serializing_if` agree with \
             its `default`"
        )),
        Form::FlatEntry if count > 0 => Some(format!(
            "a field in or beside `flatten`{} is left out, and would be decoded as another value: make its \
             `skip_serializing_if` agree with its `default`, and flatten no `Option` whose fields are all optional",
            within(field)
        )),
        _ => None,
    });
    why.map_or(Ok(()), |why| Err(io::Error::other(why)))
}

/// How often a value has a `Some` that is written as nil.
pub(super) fn count_some_nils(value: &impl Serialize) -> usize {
    let mut count = 0;
    each_form(value, |form, _| count += usize::from(form == Form::SomeNil));
    count
}

/// How often a value has a `None` directly within a `Some`.
pub(super) fn count_some_nones(value: &impl Serialize) -> usize {
    let mut count = 0;
    each_form(value, |form, _| count += usize::from(matches!(form, Form::None(1..))));
    count
}

/// This allocates nothing.
fn count_lossy(command: &impl Serialize) -> Counts {
    let mut counts = Counts::default();
    each_form(command, |form, field| match form {
        Form::Written | Form::Some(_) => {}
        Form::None(somes) | Form::Unit(somes) => {
            let seed = u64::from(somes) << 1 | u64::from(form == Form::Unit(somes));
            counts.nils = counts.nils.wrapping_add(xxh3_64_with_seed(field.as_bytes(), seed));
        }
        Form::Skipped => counts.skipped += 1,
        Form::SomeNil => counts.some_nils += 1,
        Form::Flattened => counts.flattened += 1,
        Form::FlatEntry => counts.flat_entries += 1,
    });
    counts
}

fn each_form(command: &impl Serialize, mut visit: impl FnMut(Form, Name)) {
    // The command has just been encoded or decoded. If its type fails now, the forms up to there are all that is known.
    let _ = command.serialize(Search { field: "", somes: 0, is_flat: false, visit: &mut visit });
}

/// A serializer that reports forms, and returns whether its value is written as nil.
struct Search<'a, F> {
    /// The innermost field around the value.
    field: Name,
    /// The `Some` directly around it.
    somes: u8,
    is_flat: bool,
    visit: &'a mut F,
}

type IsNil = Result<bool, Error>;

impl<F: FnMut(Form, Name)> Search<'_, F> {
    fn part(&mut self, field: Name, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        value.serialize(Search { field, somes: 0, is_flat: false, visit: &mut *self.visit }).map(drop)
    }

    fn item(&mut self, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        self.part(self.field, value)
    }

    fn named(&mut self, name: Name, value: &(impl Serialize + ?Sized)) -> Result<(), Error> {
        (self.visit)(Form::Written, name);
        self.part(name, value)
    }

    fn skipped(&mut self, name: Name) -> Result<(), Error> {
        (self.visit)(Form::Skipped, name);
        Ok(())
    }

    fn finish(self) -> IsNil {
        Ok(false)
    }
}

impl<F: FnMut(Form, Name)> Serializer for Search<'_, F> {
    type Ok = bool;
    type Error = Error;
    type SerializeSeq = Self;
    type SerializeTuple = Self;
    type SerializeTupleStruct = Self;
    type SerializeTupleVariant = Self;
    type SerializeMap = Self;
    type SerializeStruct = Self;
    type SerializeStructVariant = Self;

    methods! { bool = |_search| false;
        serialize_i8(i8) serialize_i16(i16) serialize_i32(i32) serialize_i64(i64) serialize_i128(i128)
        serialize_u8(u8) serialize_u16(u16) serialize_u32(u32) serialize_u64(u64) serialize_u128(u128)
        serialize_bool(bool) serialize_f32(f32) serialize_f64(f64) serialize_char(char)
        serialize_str(&str) serialize_bytes(&[u8]) serialize_unit_struct(Name) serialize_unit_variant(Name, u32, Name)
    }
    methods! { Self = |search| search;
        serialize_seq(Option<usize>) serialize_tuple(usize) serialize_tuple_struct(Name, usize)
        serialize_struct(Name, usize)
        serialize_tuple_variant(Name, u32, Name, usize) serialize_struct_variant(Name, u32, Name, usize)
    }

    fn serialize_map(self, len: Option<usize>) -> Result<Self, Error> {
        if len.is_none() {
            (self.visit)(Form::Flattened, self.field);
        }
        Ok(Self { is_flat: len.is_none(), ..self })
    }

    fn serialize_none(self) -> IsNil {
        (self.visit)(Form::None(self.somes), self.field);
        Ok(true)
    }

    fn serialize_unit(self) -> IsNil {
        (self.visit)(Form::Unit(self.somes), self.field);
        Ok(true)
    }

    fn serialize_some<T: Serialize + ?Sized>(self, value: &T) -> IsNil {
        (self.visit)(Form::Some(self.somes), self.field);
        let somes = self.somes.saturating_add(1);
        let is_nil = value.serialize(Search { field: self.field, somes, is_flat: false, visit: &mut *self.visit })?;
        if is_nil {
            (self.visit)(Form::SomeNil, self.field);
        }
        Ok(is_nil)
    }

    fn serialize_newtype_struct<T: Serialize + ?Sized>(self, _: Name, value: &T) -> IsNil {
        value.serialize(self)
    }

    fn serialize_newtype_variant<T: Serialize + ?Sized>(mut self, _: Name, _: u32, _: Name, value: &T) -> IsNil {
        self.item(value).map(|()| false)
    }

    /// The default would format the value.
    fn collect_str<T: std::fmt::Display + ?Sized>(self, _: &T) -> IsNil {
        Ok(false)
    }
}

parts!([F: FnMut(Form, Name)] Search<'_, F> => bool; sequence: item, tuple: item);

impl<F: FnMut(Form, Name)> ser::SerializeMap for Search<'_, F> {
    type Ok = bool;
    type Error = Error;

    fn serialize_key<T: Serialize + ?Sized>(&mut self, key: &T) -> Result<(), Error> {
        if self.is_flat {
            (self.visit)(Form::FlatEntry, self.field);
        }
        self.item(key)
    }

    fn serialize_value<T: Serialize + ?Sized>(&mut self, value: &T) -> Result<(), Error> {
        self.item(value)
    }

    fn end(self) -> IsNil {
        Ok(false)
    }
}

#[cfg(test)]
mod tests {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use super::super::to_bytes;
    use super::check;

    #[derive(Serialize, Deserialize)]
    struct Job {
        #[serde(default = "three", skip_serializing_if = "Option::is_none")]
        priority: Option<u8>,
        #[serde(flatten)]
        retry: Retry,
    }

    #[derive(Serialize, Deserialize)]
    struct Retry {
        #[serde(default = "three", skip_serializing_if = "Option::is_none")]
        times: Option<u8>,
        #[serde(default, skip_serializing_if = "Option::is_none")]
        pause: Option<u8>,
    }

    fn three() -> Option<u8> {
        Some(3)
    }

    #[derive(Serialize, Deserialize)]
    enum Patch {
        Present {
            #[serde(deserialize_with = "present")]
            mail: Option<Option<u8>>,
            #[serde(deserialize_with = "unless_zero")]
            age: Option<u8>,
        },
        Double(#[serde(serialize_with = "double_option", deserialize_with = "present")] Option<Option<u8>>),
        Flat {
            #[serde(flatten)]
            inner: Inner,
        },
    }

    #[derive(Serialize, Deserialize)]
    struct Inner {
        #[serde(deserialize_with = "present")]
        mail: Option<Option<u8>>,
    }

    fn present<'de, D: Deserializer<'de>>(decoder: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(decoder).map(Some)
    }

    fn unless_zero<'de, D: Deserializer<'de>>(decoder: D) -> Result<Option<u8>, D::Error> {
        Option::deserialize(decoder).map(|age| age.filter(|age| *age != 0))
    }

    fn double_option<S: Serializer>(value: &Option<Option<u8>>, out: S) -> Result<S::Ok, S::Error> {
        match value {
            Some(inner) => inner.serialize(out),
            None => out.serialize_unit(),
        }
    }

    #[test]
    fn a_none_must_not_be_decoded_as_some_but_the_opposite_is_a_conversion() {
        for mail in [None, Some(None), Some(Some(0))] {
            for patch in [
                Patch::Present { mail, age: None },
                Patch::Present { mail, age: Some(0) },
                Patch::Double(mail),
                Patch::Flat { inner: Inner { mail } },
            ] {
                let refusal = check(&patch, &to_bytes(&patch).expect("encoded")).err();
                let is_some = refusal.map(|why| why.to_string().contains("would be decoded as `Some`"));
                assert_eq!(is_some, mail.is_none().then_some(true));
            }
        }
    }

    #[test]
    fn a_field_in_or_beside_flatten_is_left_out_only_if_it_is_decoded_as_it_was() {
        for (priority, times) in [(None, Some(1)), (Some(1), None), (Some(1), Some(1))] {
            let job = Job { priority, retry: Retry { times, pause: None } };
            let checked = check(&job, &to_bytes(&job).expect("encoded"));
            assert_eq!(checked.is_ok(), priority == times, "{checked:?}");
        }
    }
}
