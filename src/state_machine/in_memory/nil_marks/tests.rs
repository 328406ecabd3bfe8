//! A `Some` of a nil reads back from a snapshot, wherever it is.

use std::collections::BTreeMap;
use std::ffi::CString;
use std::fmt::Debug;
use std::net::Ipv4Addr;

use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use super::*;
use crate::state_machine::in_memory::to_bytes;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine, StateMachine, with_second_pass};

trait Stored: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Debug + PartialEq + Serialize + DeserializeOwned + Send + Sync + 'static> Stored for T {}

macro_rules! stored {
    ($($item:item)*) => { $(#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)] $item)* };
}

stored! {
    struct State<T>(Vec<T>);
    struct Field<T> { field: T }
    struct Flat<T> { #[serde(flatten)] inner: T }
    struct Newtype<T>(T);
    enum External<T> { One(T), Two(T, u8), Named { field: T } }
    #[serde(tag = "type")]
    enum Internal<T> { Named { field: T } }
    #[serde(tag = "type", content = "content")]
    enum Adjacent<T> { One(T) }
    #[serde(untagged)]
    enum Untagged<T> { Number(u8), Named { field: T } }
}

impl<T: Stored> SerdeStateMachine for State<T> {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {}
}

fn snapshot(value: impl Stored) -> Vec<u8> {
    let mut bytes = Vec::new();
    InMemory::new(State(vec![value])).freeze().write(&mut bytes).expect("written");
    bytes
}

fn restored<T: Stored>(bytes: &[u8]) -> Result<T, String> {
    let mut machine = InMemory::new(State::<T>(Vec::new()));
    with_second_pass(|_| machine.restore(&mut &*bytes)).map_err(|error| error.to_string())?;
    Ok(machine.view().0[0].clone())
}

#[track_caller]
fn assert_reads_back<T: Stored>(value: T) {
    assert_eq!(restored(&snapshot(value.clone())), Ok(value));
}

fn assert_reads_back_in_each_form(value: impl Stored) {
    let field = || value.clone();
    assert_reads_back((
        [External::One(field()), External::Two(field(), 212), External::Named { field: field() }],
        BTreeMap::from([((1, 2), field())]),
        Flat { inner: Field { field: field() } },
        Internal::Named { field: field() },
        Adjacent::One(field()),
        Untagged::Named { field: field() },
    ));
}

#[test]
fn each_some_of_a_nil_reads_back_in_each_form() {
    assert_reads_back_in_each_form((
        [None, Some(Value::Null), Some(json!([null, { "a": null }]))],
        [None, Some(())],
        [None, Some(None), Some(Some(None)), Some(Some(Some(212_u8)))],
        [Some(None), Some(Some(Value::Null))],
        [None, Some(Newtype(None)), Some(Newtype(Some(Box::new(None::<u8>))))],
        BTreeMap::from([(None, 1), (Some(None), 2), (Some(Some(0_u8)), 3)]),
    ));
}

#[test]
fn other_values_read_back_beside_a_mark() {
    stored! {
        #[serde(try_from = "&str")]
        struct Borrowed(String);
        struct Unit;
        enum Plain { Unit }
    }
    impl TryFrom<&str> for Borrowed {
        type Error = Name;

        fn try_from(text: &str) -> Result<Self, Self::Error> {
            if text.is_empty() { Err("empty") } else { Ok(Self(text.to_owned())) }
        }
    }

    let bytes = CString::new([FIXEXT_1, UNUSED, FIXEXT_1]).expect("no zero");
    let scalars = (Some(u128::MAX), -1_i128, 0.1_f32, 'é', Some(Unit), Some(Plain::Unit), Ipv4Addr::LOCALHOST, bytes);
    assert_reads_back((scalars.clone(), Some(())));
    assert_reads_back((scalars, Some(()), "a".repeat(2 << 20), Borrowed("text".to_owned())));
}

#[test]
fn a_mark_is_read_below_the_levels_that_are_tracked() {
    stored! { struct Chain { next: Option<Box<Chain>>, value: Option<Value> } }

    let last = Chain { next: None, value: Some(Value::Null) };
    assert_reads_back((0..130).fold(last, |next, _| Chain { next: Some(Box::new(next)), value: None }));
}

#[test]
fn a_patch_that_adds_its_outer_some_reads_back() {
    stored! {
        struct Patch {
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
            mail: Option<Option<String>>,
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
            value: Option<Value>,
        }
    }

    let patch = Patch { mail: Some(None), value: Some(Value::Null) };
    assert_reads_back_in_each_form((patch.clone(), Some(Value::Null)));

    let large = (patch, Some(None::<u8>), "a".repeat(2 << 20));
    let mut machine = InMemory::new(State(vec![large.clone(); 2]));
    machine.restore(&mut &*snapshot(large.clone())).expect("one pass will do");
    assert!(machine.view().0 == [large]);
}

#[test]
fn a_patch_reads_back_from_a_buffer_although_its_type_would_take_the_outer_some_too() {
    stored! {
        struct Patch<T> {
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
            #[serde(bound(deserialize = "T: Deserialize<'de>"))]
            field: Option<Option<T>>,
        }
        #[serde(untagged)]
        enum OrOther { Patch(Patch<u8>), Other(Value) }
    }

    let cleared = Patch::<Value> { field: Some(None) };
    assert_reads_back_in_each_form([cleared.clone(), Patch { field: Some(Some(Value::Null)) }]);
    assert_reads_back((Flat { inner: cleared }, "a".repeat(2 << 20)));
    assert_reads_back(OrOther::Patch(Patch { field: Some(None) }));
}

stored! {
    #[serde(bound(deserialize = "T: Deserialize<'de>"))]
    struct Cleared<T> {
        #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
        field: Option<T>,
    }
}

fn present<'de, D: Deserializer<'de>, T: Deserialize<'de>>(decoder: D) -> Result<Option<T>, D::Error> {
    T::deserialize(decoder).map(Some)
}

#[test]
fn a_plain_some_none_reads_back_beside_a_patch_in_a_buffer() {
    let plain = (Field { field: Some(None::<u8>) }, Some(Some(None::<u8>)), Some(Newtype(None::<u8>)));
    let patch = Cleared { field: Some(None::<u8>) };
    assert_reads_back((Flat { inner: patch.clone() }, plain.clone()));
    assert_reads_back((Internal::Named { field: patch.clone() }, patch, plain.clone(), "a".repeat(2 << 20)));
    assert_reads_back((Untagged::Named { field: Cleared { field: Some(None::<Value>) } }, plain));
}

#[test]
fn a_plain_some_none_in_a_buffer_and_a_patch_with_a_wrapped_option_read_back() {
    let patch = Cleared { field: Some(None::<u8>) };
    assert_reads_back((Flat { inner: Field { field: Some(None::<u8>) } }, patch.clone()));
    assert_reads_back((Cleared { field: Some(Newtype(None::<u8>)) }, Flat { inner: patch }));
}

#[test]
fn a_unit_whose_field_adds_its_some_reads_back() {
    stored! {
        #[serde(untagged)]
        enum Id { Null, Number(u8) }
    }

    let patch = Cleared { field: Some(None::<u8>) };
    assert_reads_back_in_each_form((Cleared { field: Some(Id::Null) }, Cleared { field: Some(Id::Number(1)) }, patch));
    assert_reads_back_in_each_form(Cleared { field: Some(()) });

    let beside_a_plain_one = snapshot((Cleared { field: Some(Id::Null) }, Some(())));
    restored::<(Cleared<Id>, Option<()>)>(&beside_a_plain_one).expect_err("it would lose a `Some`");
}

#[test]
fn a_state_with_marks_is_checked_for_lost_values_and_may_change_its_types() {
    stored! { struct Renamed { other: Option<u8> } }

    let bytes = snapshot((Some(()), Flat { inner: Field { field: 7 } }));
    let why = restored::<(Option<()>, Flat<Renamed>)>(&bytes).expect_err("refused");
    assert!(why.contains("stored values (`field`)"), "{why}");

    let bytes = snapshot((Some(Value::Null), Some(None::<u8>), Some(())));
    assert_eq!(restored(&bytes), Ok((Value::Null, None::<u8>, ())));
    restored::<Value>(&bytes[..bytes.len() - 1]).expect_err("cut short");
}

#[test]
fn a_state_is_plain_messagepack_unless_it_needs_marks_and_may_have_them() {
    let plain = (None::<()>, Some(1), Value::Null);
    assert_eq!(snapshot(plain.clone()), to_bytes(&[plain]).expect("encoded"));

    let mut bytes = Vec::new();
    without_nil_marks(InMemory::new(State(vec![Some(())])).freeze()).write(&mut bytes).expect("written");
    assert_eq!(bytes, b"\x91\xc0");
    // These bytes are in snapshots and backups.
    let marked = snapshot((Some(()), Some(None::<u8>), Some(Some(()))));
    assert_eq!(marked, b"\xc1\x91\x93\xd4\xc1\x01\xd4\xc1\xc1\xd4\xc1\x42");
}
