//! Which differences between the stored fields and a program's types lose values.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::{Value, json};

use super::*;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine, StateMachine, with_second_pass};

/// A state of version 1 that is a `T`, as its commands are.
#[derive(Clone, Serialize, Deserialize)]
struct Any<T>(Option<T>);

trait Stored: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Stored for T {}

impl<T: Stored> SerdeStateMachine for Any<T> {
    type Command = T;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, _: T) {}
}

/// The fields that a refusal names.
fn named(result: Result<(), impl ToString>) -> String {
    let Err(why) = result.map_err(|why| why.to_string()) else {
        return String::new();
    };
    let (_, rest) = why.split_once("stored values (").expect(&why);
    rest.split_once(')').expect(&why).0.replace('`', "")
}

/// Restores what a program of this version has stored.
fn lost_from<T: Stored>(writer: u128, stored: &impl Serialize) -> String {
    let bytes = to_bytes(stored).expect("encoded");
    let mut machine = InMemory::new(Any::<T>(None));
    let restore = || with_second_pass(|_| machine.restore(&mut &*bytes));
    let restored = with_stored_digest((writer - 1) << DIGEST_BITS, restore);
    assert_eq!(machine.view().0.is_some(), restored.is_ok());
    named(restored)
}

fn lost<T: Stored>(stored: &impl Serialize) -> String {
    lost_from::<T>(1, stored)
}

fn lost_in_replay<T: Stored>(stored: &Value) -> String {
    let bytes = to_bytes(stored).expect("encoded");
    let decode = || InMemory::<Any<T>>::decode(&bytes).map(drop);
    decode().expect("a live entry is not checked");
    named(replaying(decode))
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(tag = "type")]
struct Order {
    amount: u64,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct User {
    name: String,
    tel: Option<Value>,
    #[serde(alias = "mail")]
    email: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
}

#[derive(Clone, Serialize, Deserialize)]
struct Optional {
    name: String,
    tel: Option<String>,
    #[serde(alias = "mail")]
    email: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged<T> {
    One(T),
}

#[derive(Clone, Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: T,
}

fn tagged(mut value: Value) -> Value {
    value["kind"] = "One".into();
    value
}

/// Expects the same verdict on a struct that is read directly, and through serde's buffer.
macro_rules! assert_in_each_form {
    ($check:ident::<$type:ty>($($argument:expr,)* => $stored:expr), $expected:expr) => {
        let stored: Value = $stored;
        assert_eq!($check::<$type>($($argument,)* &stored), $expected, "{stored}");
        assert_eq!($check::<Flat<$type>>($($argument,)* &stored), $expected, "flattened {stored}");
        assert_eq!($check::<Tagged<$type>>($($argument,)* &tagged(stored.clone())), $expected, "tagged {stored}");
    };
}

#[test]
fn a_field_that_is_written_again_with_its_value_is_not_lost() {
    #[derive(Clone, Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Shop {
        #[serde(alias = "sales")]
        orders: BTreeMap<String, Order>,
        #[serde(skip_deserializing, default = "seven")]
        limit: u128,
    }
    fn seven() -> u128 {
        7
    }

    let order = json!({"type": "Order", "amount": 1});
    assert_in_each_form!(lost::<Order>(=> order.clone()), "");
    // A key of a map may equal the name of a field.
    let orders = json!({"amount": order, "type": order});
    assert_eq!(lost::<Shop>(&json!({"orders": orders})), "");
    assert_eq!(lost::<Shop>(&json!({"sales": orders})), "");
    assert_eq!(lost::<Shop>(&Shop { limit: 7, ..Shop::default() }), "");

    assert_eq!(lost::<Shop>(&Shop { limit: 8, ..Shop::default() }), "limit");
    assert_in_each_form!(lost::<Order>(=> json!({"type": "Refund", "amount": 1})), "type");
    assert_eq!(lost::<Shop>(&json!({"sales": {"a": {"amount": 1, "note": "b"}}})), "sales.note");
    assert_eq!(lost::<Shop>(&json!({"sales": {"a": {"amount": 1, "count": 1}}})), "sales.count");
}

#[test]
fn a_large_state_with_tags_and_aliases_is_restored_in_one_pass() {
    let user = tagged(json!({"name": "a".repeat(2 << 20), "mail": "b"}));
    let bytes = to_bytes(&(user, Order { amount: 1 })).expect("encoded");
    InMemory::new(Any::<(Tagged<User>, Order)>(None)).restore(&mut &*bytes).expect("restored");
}

#[test]
fn an_obsolete_field_that_keeps_its_type_is_not_lost() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Shop {
        name: String,
        #[serde(skip_serializing, rename = "orders")]
        _orders: Vec<Order>,
    }

    #[derive(Clone, Serialize)]
    struct Earlier {
        name: String,
        orders: Vec<Order>,
        bills: Vec<Order>,
    }

    for len in [1, 2 << 20] {
        let mut stored = Earlier { name: "a".repeat(len), orders: vec![Order { amount: 5 }], bills: Vec::new() };
        assert_eq!(lost::<Shop>(&stored), "");
        assert_eq!(lost::<Tagged<Shop>>(&Tagged::One(&stored)), "");
        stored.bills = stored.orders.clone();
        assert_eq!(lost::<Tagged<Shop>>(&Tagged::One(&stored)), "bills");
    }
}

#[test]
fn an_obsolete_field_of_bytes_is_not_lost_in_a_buffer() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Key {
        #[serde(skip_serializing, rename = "secret", deserialize_with = "any_bytes")]
        _secret: (),
    }
    fn any_bytes<'de, D: serde::Deserializer<'de>>(decoder: D) -> Result<(), D::Error> {
        decoder.deserialize_bytes(serde::de::IgnoredAny).map(drop)
    }

    assert_in_each_form!(lost::<Key>(=> json!({"secret": "a"})), "");
    assert_in_each_form!(lost::<Key>(=> json!({"secret": "a", "salt": "b"})), "salt");
}

#[test]
fn a_value_that_is_converted_in_a_buffer_is_not_lost() {
    #[derive(Deserialize)]
    #[serde(untagged)]
    enum Either {
        New { cents: u64 },
        Old { euros: u64 },
    }
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(from = "Either")]
    struct Price {
        cents: u64,
    }
    impl From<Either> for Price {
        fn from(price: Either) -> Self {
            match price {
                Either::New { cents } => Self { cents },
                Either::Old { euros } => Self { cents: euros * 100 },
            }
        }
    }

    assert_eq!(lost::<Vec<Price>>(&json!([{"euros": 3}, {"cents": 4}])), "");
    assert_eq!(lost::<Vec<Price>>(&json!([{"euros": 3, "tax": 4}])), "tax");
}

#[test]
fn a_value_is_lost_although_another_field_has_the_same() {
    assert_in_each_form!(lost::<User>(=> json!({"name": "ann", "nick": "ann"})), "nick");
}

#[test]
fn a_recursive_type_does_not_hide_a_later_field() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Tree {
        a: Option<Box<Tree>>,
        b: Option<Box<Tree>>,
        c: Option<Box<Tree>>,
    }
    let leaf = Tree { a: None, b: None, c: None };
    let tree = (0..10).fold(leaf, |inner, _| {
        let inner = Some(Box::new(inner));
        Tree { a: inner.clone(), b: inner.clone(), c: inner }
    });
    assert_eq!(lost::<(Tree, User)>(&(tree, json!({"phone": "1"}))), "phone");
}

#[test]
fn a_newer_program_may_add_fields_but_not_rename_them() {
    let added = json!({"name": "ann", "tel": null, "email": "", "limit": 10});
    assert_in_each_form!(lost_from::<User>(2, => added.clone()), "");
    assert_in_each_form!(lost_from::<User>(1, => added.clone()), "limit");

    let with_alias = json!({"name": "ann", "tel": null, "mail": "a", "limit": 10});
    assert_in_each_form!(lost_from::<User>(2, => with_alias), "");
    assert_in_each_form!(lost_from::<User>(2, => json!({"name": "ann", "phone": "1", "mail": "a"})), "phone");

    for mail in [json!(""), Value::Null] {
        let stored = json!({"name": "ann", "tel": null, "mail": mail, "limit": 10});
        assert_in_each_form!(lost_from::<Optional>(2, => stored.clone()), "");
        assert_in_each_form!(lost_in_replay::<Optional>(=> stored), "");
    }
    let stored = json!({"name": "ann", "phone": "1", "mail": "", "fax": null});
    assert_in_each_form!(lost_from::<User>(2, => stored), "phone");

    // Another struct lacks the field.
    let apart = json!({"a": [added], "b": [{"name": "bob"}]});
    #[derive(Clone, Serialize, Deserialize)]
    struct Both {
        a: Vec<User>,
        b: Vec<User>,
    }
    assert_eq!(lost_from::<Both>(2, &apart), "");
}

#[test]
fn a_replay_stops_only_at_a_renamed_field_with_a_value() {
    for (stored, expected) in [
        (json!({"name": "ann", "email": "", "phone": "1"}), "phone"),
        (json!({"name": "ann", "email": "", "phone": 0}), "phone"),
        (json!({"name": "ann", "email": "", "phone": {"home": [1]}}), "phone"),
        (json!({"name": "ann", "email": "", "phone": null}), ""),
        (json!({"name": "ann", "email": "", "phone": false}), "phone"),
        (json!({"name": "ann", "email": "", "phone": {"home": null}}), "phone"),
        (json!({"name": "ann", "email": "", "tel": null, "urgent": false}), ""),
        (json!({"name": "ann", "tel": null, "retries": 0}), ""),
        (json!({"name": "ann", "email": "", "tel": null, "limit": 10, "retries": 0}), ""),
        (json!({"name": "ann", "mail": "a", "tel": null, "limit": 10}), ""),
        (json!({"name": "ann"}), ""),
    ] {
        assert_in_each_form!(lost_in_replay::<User>(=> stored), expected);
    }
}

#[test]
fn a_command_may_gain_a_field_beside_one_that_it_writes_and_never_reads() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(tag = "type")]
    struct Purchase {
        #[serde(skip_deserializing)]
        trace: String,
        #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
        span: Option<u8>,
        #[serde(default)]
        urgent: bool,
    }

    for (stored, expected) in [
        (json!({"type": "Purchase", "trace": "a"}), ""),
        (json!({"type": "Purchase", "trace": "", "span": 1}), ""),
        (json!({"type": "Order", "trace": ""}), ""),
        (json!({"type": "Purchase", "trace": "a", "hurry": true}), "hurry"),
    ] {
        assert_eq!(lost_in_replay::<Purchase>(&stored), expected, "{stored}");
        assert_eq!(lost_in_replay::<Tagged<Purchase>>(&tagged(stored)), expected);
    }
}

#[test]
fn a_replay_passes_an_obsolete_field_beside_a_new_one() {
    #[derive(Clone, Serialize, Deserialize)]
    struct Job {
        #[serde(default, skip_serializing, rename = "comment")]
        _comment: String,
        #[serde(default)]
        urgent: bool,
    }

    let stored = json!({"comment": "a"});
    assert_in_each_form!(lost_in_replay::<Job>(=> stored), "");
}

#[test]
fn a_replay_stops_at_a_rename_in_one_variant_although_another_writes_the_name() {
    #[derive(Clone, Serialize, Deserialize)]
    #[serde(tag = "op")]
    enum Op {
        Set {
            value: u8,
        },
        Add {
            #[serde(default)]
            amount: u8,
        },
    }

    let stored = json!([{"op": "Set", "value": 1}, {"op": "Add", "value": 5}]);
    assert_eq!(lost_in_replay::<Vec<Op>>(&stored), "value");
}

macro_rules! stored {
    ($($item:item)*) => { $(#[derive(Clone, Serialize, Deserialize)] $item)* };
}

fn blanks() -> [Value; 7] {
    [json!(0), json!(0.0), json!(false), json!(""), json!([0]), json!([null]), json!({"eve": null})]
}

#[test]
fn a_zero_false_or_key_is_lost_if_its_struct_gains_a_field() {
    stored! {
        struct Limit { id: u8, limit: Option<u8> }
        struct Active { id: u8, #[serde(default = "yes")] active: bool }
        struct Blocked { id: u8, #[serde(default)] blocked: BTreeMap<String, u8> }
        struct Bare { id: u8 }
        struct Obsolete { id: u8, #[serde(skip_serializing, rename = "old")] _old: Value, limit: Option<u8> }
        struct Aliased { id: u8, #[serde(alias = "old")] new: Value, limit: Option<u8> }
    }
    fn yes() -> bool {
        true
    }

    for blank in blanks().into_iter().chain([json!([])]) {
        let stored = json!({"id": 1, "old": blank});
        assert_in_each_form!(lost::<Limit>(=> stored.clone()), "old");
        assert_in_each_form!(lost::<Active>(=> stored.clone()), "old");
        assert_in_each_form!(lost_from::<Limit>(2, => stored.clone()), "old");
        assert_in_each_form!(lost_in_replay::<Active>(=> stored.clone()), "old");

        assert_in_each_form!(lost::<Bare>(=> stored.clone()), "");
        assert_in_each_form!(lost::<Obsolete>(=> stored.clone()), "");
        assert_in_each_form!(lost::<Aliased>(=> stored.clone()), "");
        // The struct that gains a field is another one.
        assert_eq!(lost::<BTreeMap<String, Flat<Bare>>>(&json!({"a": stored, "b": {"id": 2}})), "");
    }

    assert_in_each_form!(lost::<Blocked>(=> json!({"id": 1, "old": {"eve": 0}})), "old");
    assert_in_each_form!(lost::<Blocked>(=> json!({"id": 1, "old": {}})), "");
    assert_in_each_form!(lost::<Limit>(=> json!({"id": 1, "old": null})), "");
    let wide = BTreeMap::from([("id", 1_u128), ("old", 0)]);
    stored! { struct Wide { id: u128, sum: Option<u128> } }
    assert_eq!(lost::<Wide>(&wide), "old");
}

#[test]
fn a_field_that_is_left_out_everywhere_counts_as_gained_only_if_it_would_keep_the_zero() {
    stored! {
        struct Sparse {
            #[serde(default, skip_serializing_if = "Option::is_none")]
            limit: Option<u8>,
            #[serde(default, skip_serializing_if = "String::is_empty")]
            note: String,
        }
    }

    for (old, expected) in [(json!(0), "old"), (json!(""), ""), (json!(false), ""), (json!([]), "")] {
        let stored = json!({"old": old});
        assert_eq!(lost::<Sparse>(&stored), expected, "{stored}");
        assert_eq!(lost_from::<Sparse>(2, &stored), "", "{stored}");
        assert_eq!(lost::<Tagged<Sparse>>(&tagged(stored)), expected);
    }
}

stored! {
    struct Accounts<T> { #[serde(alias = "users")] accounts: T }
    struct Limited { id: u8, limit: Option<u8> }
}

#[test]
fn a_renamed_zero_or_key_is_lost_below_an_alias() {
    stored! {
        struct Sparse { #[serde(default, skip_serializing_if = "Option::is_none")] limit: Option<u8> }
        struct Blocked { #[serde(default)] blocked: BTreeMap<String, u8> }
        enum Role { #[serde(alias = "User")] Account(Limited) }
    }

    let user = json!({"id": 1, "quota": 0});
    let users = json!({"users": [{"id": 2, "quota": null}, user]});
    assert_in_each_form!(lost::<Accounts<Vec<Limited>>>(=> users), "users.quota");
    assert_in_each_form!(lost::<Accounts<Sparse>>(=> json!({"users": {"quota": 0}})), "users.quota");
    assert_in_each_form!(lost::<Accounts<Blocked>>(=> json!({"users": {"banned": {"eve": 0}}})), "users.banned");
    assert_eq!(lost::<Accounts<BTreeMap<String, Limited>>>(&json!({"users": {"ann": user}})), "users.quota");
    assert_eq!(lost::<Accounts<Accounts<Limited>>>(&json!({"users": {"users": user}})), "users.users.quota");
    assert_eq!(lost::<Role>(&json!({"User": user})), "User.quota");

    // Another struct had the new name before.
    stored! { struct Two { a: Limited, b: Limited } }
    assert_eq!(lost::<Accounts<Two>>(&json!({"users": {"a": user, "b": {"id": 2, "limit": 3}}})), "users.a.quota");
}

#[test]
fn a_zero_below_an_alias_or_an_obsolete_field_is_not_lost_if_no_new_field_would_keep_it() {
    stored! {
        struct Bare { id: u8 }
        struct Aliased { id: u8, #[serde(alias = "quota")] share: Option<u8>, limit: Option<u8> }
        struct Beside { #[serde(alias = "users")] accounts: Bare, #[serde(default = "limited")] new: Limited }
        struct Obsolete {
            #[serde(default, skip_serializing, rename = "users")] _users: Option<Limited>,
            #[serde(default = "limited")] new: Limited,
        }
    }
    fn limited() -> Limited {
        Limited { id: 1, limit: None }
    }

    let stored = json!({"users": {"id": 1, "quota": 0}});
    assert_in_each_form!(lost::<Accounts<Bare>>(=> stored.clone()), "");
    assert_in_each_form!(lost::<Accounts<Aliased>>(=> stored.clone()), "");
    assert_in_each_form!(lost::<Beside>(=> stored.clone()), "");
    assert_in_each_form!(lost::<Obsolete>(=> stored.clone()), "");

    // An emptied field is deleted below an alias, and no struct gains one.
    let users = json!({"users": [{"id": 1, "quota": 0}, {"id": 0, "limit": 0}]});
    let bytes = to_bytes(&(&users, tagged(users.clone()), "a".repeat(2 << 20))).expect("encoded");
    type Users = Accounts<(Bare, Limited)>;
    InMemory::new(Any::<(Users, Tagged<Users>, String)>(None)).restore(&mut &*bytes).expect("one pass will do");
}

#[test]
fn a_variant_that_is_read_as_other_is_lost() {
    stored! {
        #[derive(PartialEq, Eq, PartialOrd, Ord)]
        enum Plan { #[serde(alias = "Trial")] Free, #[serde(other)] Unknown }
        #[serde(tag = "type")]
        enum Internal { #[serde(alias = "Trial")] Free, #[serde(other)] Unknown }
        #[serde(tag = "type", content = "content")]
        enum Adjacent { #[serde(alias = "Trial")] Free, #[serde(other)] Unknown }
        struct Holder<T> { plans: Vec<T> }
        struct Obsolete { #[serde(skip_serializing, rename = "plans")] _plans: Vec<Internal> }
    }
    fn verdicts<T: Stored>(stored: Value) -> [bool; 7] {
        let stored = json!({"plans": stored});
        [
            lost::<Holder<T>>(&stored),
            lost::<Flat<Holder<T>>>(&stored),
            lost::<Tagged<Holder<T>>>(&tagged(stored.clone())),
            lost_from::<Holder<T>>(2, &stored),
            lost_from::<Flat<Holder<T>>>(2, &stored),
            lost_in_replay::<Holder<T>>(&stored),
            lost_in_replay::<Flat<Holder<T>>>(&stored),
        ]
        .map(|lost| lost.starts_with("plans"))
    }

    for (name, is_lost) in [("Suspended", true), ("Trial", false), ("Unknown", false)] {
        assert_eq!(verdicts::<Plan>(json!(["Free", name])), [is_lost; 7], "{name}");
        let tags = json!([{"type": "Free"}, {"type": name}]);
        assert_eq!(verdicts::<Internal>(tags.clone()), [is_lost; 7], "{name}");
        assert_eq!(verdicts::<Adjacent>(tags.clone()), [is_lost; 7], "{name}");
        assert_eq!(lost::<Obsolete>(&json!({"plans": tags})), "");
        assert_eq!(lost::<BTreeMap<Plan, u8>>(&json!({name: 1})), if is_lost { name } else { "" });
    }
}

/// Its stored name would make the replay apply another command than the other nodes have.
#[test]
fn a_replay_that_stops_at_a_variant_which_was_never_read_asks_for_a_snapshot_first() {
    stored! {
        #[serde(rename_all(serialize = "lowercase"))]
        enum Speed { Fast, #[serde(other)] Unknown }
    }

    let stored = to_bytes(&Speed::Fast).expect("encoded");
    let why = replaying(|| InMemory::<Any<Speed>>::decode(&stored).map(drop)).expect_err("stopped").to_string();
    assert!(why.contains("a rename in one direction, first run the release that has applied it"), "{why}");
}

#[test]
fn a_conversion_with_a_fallback_is_no_removed_variant() {
    stored! { struct Contact { #[serde(deserialize_with = "valid")] mail: String } }
    fn valid<'de, D: serde::Deserializer<'de>>(decoder: D) -> Result<String, D::Error> {
        String::deserialize(decoder).map(|mail| if mail.contains('@') { mail } else { String::new() })
    }

    assert_in_each_form!(lost::<Contact>(=> json!({"mail": "none"})), "");
    assert_in_each_form!(lost_in_replay::<Contact>(=> json!({"mail": "none"})), "");
}

#[test]
fn a_field_that_one_variant_has_lost_can_be_kept_as_obsolete() {
    stored! {
        #[serde(tag = "type")]
        enum Removed { Mail {}, Call { retries: u64 } }
        #[serde(tag = "type")]
        enum Kept {
            Mail { #[serde(default, skip_serializing, rename = "retries")] _retries: u64 },
            Call { retries: u64 },
        }
    }

    let stored = json!([{"type": "Mail", "retries": 3}, {"type": "Call", "retries": 5}]);
    assert_eq!(lost::<Vec<Removed>>(&stored), "retries");
    assert_eq!(lost::<Vec<Kept>>(&stored), "");
}

#[test]
fn the_checks_see_below_the_enum_keys_of_a_map_in_one_pass() {
    stored! {
        #[derive(PartialEq, Eq, PartialOrd, Ord)]
        enum Key { Theme, Page(u8) }
    }

    let small = BTreeMap::from([(Key::Theme, json!("dark")), (Key::Page(1), json!({"a": [0, 1]}))]);
    let bytes = to_bytes(&(small, "a".repeat(2 << 20))).expect("encoded");
    InMemory::new(Any::<(BTreeMap<Key, Value>, String)>(None)).restore(&mut &*bytes).expect("restored");

    for phone in [json!("1"), json!(0)] {
        let stored = json!({"Theme": {"name": "ann", "email": "", "phone": phone}});
        assert_eq!(lost::<BTreeMap<Key, User>>(&stored), "phone");
        assert_eq!(lost_from::<BTreeMap<Key, User>>(2, &stored), "phone");
        assert_eq!(lost_in_replay::<BTreeMap<Key, User>>(&stored), "phone");
    }
    assert_eq!(lost::<BTreeMap<Key, Order>>(&json!({"Theme": {"type": "Order", "amount": 1}})), "");
}
