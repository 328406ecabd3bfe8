//! Fingerprints, the fields at which a restore fails, and the adapter's digest.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::time::{Duration, Instant};

use serde::Deserialize;
use serde_json::{Value, json};

use super::*;

fn hash(value: impl Serialize) -> u64 {
    fingerprint::exact(&value).expect("hashed")
}

fn hash_for_peers(value: impl Serialize) -> u64 {
    fingerprint::of(&value, Detail::Stored, &mut |_| true).expect("hashed").hash
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct User {
    name: String,
    #[serde(alias = "tel")]
    phone: Option<String>,
}

#[derive(Clone, Serialize, Deserialize)]
enum Plain {
    Ann,
    Bob,
    One(User),
    Two(User),
    Pair(u8, u8),
    Named { age: u8 },
}

#[derive(Clone, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Tagged {
    One(User),
}

#[derive(Clone, Serialize, Deserialize)]
struct Flat {
    #[serde(flatten)]
    user: User,
}

#[derive(Clone, Default, Serialize, Deserialize)]
#[serde(default)]
struct State {
    users: BTreeMap<(u8, u8), User>,
    plain: Vec<Plain>,
    tagged: Vec<Tagged>,
    flat: Option<Flat>,
    any: Value,
    digest: u128,
}

impl SerdeStateMachine for State {
    type Command = ();
    type Response = ();

    const VERSIONS: RangeInclusive<u16> = 1..=3;

    fn apply(&mut self, _: &ApplyContext, (): ()) {}

    fn digest(&self) -> u128 {
        self.digest
    }
}

/// Restores a state that has one field. Returns the first field for whose values that is refused, if any.
fn restore(field: &str, value: impl Serialize) -> Result<String, String> {
    let (mut bytes, mut machine) = (Vec::new(), InMemory::<State>::default());
    write(&BTreeMap::from([(field, value)]), &mut bytes).expect("written");
    match machine.restore(&mut &*bytes).map_err(|why| why.to_string()) {
        Err(why) if why.contains("would ignore") => Ok(why.split('`').nth(1).expect("a field").to_owned()),
        other => other.map(|()| String::new()),
    }
}

#[test]
fn a_fingerprint_ignores_order_widths_and_empty_fields() {
    let sets = || HashMap::<u8, HashSet<u8>>::from_iter((0..20).map(|key| (key, (0..key).collect())));
    assert_eq!(hash(sets()), hash(sets()));
    assert_eq!(hash(vec![1_u8, 2]), hash(vec![2_i64, 1]));
    assert_eq!(hash(f64::NAN), hash(-f32::NAN));
    let (name, phone) = ("a".to_owned(), None);
    assert_eq!(hash(User { name, phone }), hash(json!({"name": "a"})));
}

#[test]
fn different_values_have_different_fingerprints() {
    let all = [
        hash(None::<Value>),
        hash(Some(Value::Null)),
        hash(Some(Some(()))),
        hash(1),
        hash(-1),
        hash(1.0),
        hash("1"),
        hash(1_u128 << 100),
        hash(vec![0]),
        hash(vec![0, 0]),
        hash(vec![0, 0, 0]),
        hash(json!([[1, 2], [3]])),
        hash(json!([[1], [2, 3]])),
        hash(json!({"a": 1, "b": 2})),
        hash(json!({"a": 2, "b": 1})),
        hash(json!({"a": 0})),
        hash((1, 2)),
        hash((2, 1)),
        hash(Plain::Pair(1, 2)),
        hash(Plain::Ann),
        hash(Plain::Bob),
        hash(Plain::One(User::default())),
        hash(Plain::Two(User::default())),
        hash(Plain::Named { age: 0 }),
        hash(Plain::Named { age: 1 }),
    ];

    assert_eq!(BTreeSet::from(all).len(), all.len(), "{all:?}");
    assert_ne!(hash(Some(7)), hash(7));
}

#[test]
fn peers_do_not_differ_by_what_is_not_stored() {
    #[derive(Serialize)]
    enum Changed {
        One { name: Option<Box<str>> },
        Pair((Option<u64>, Option<i8>)),
    }
    #[derive(Default, Serialize)]
    struct Extended {
        #[serde(flatten)]
        user: User,
        #[serde(flatten)]
        more: BTreeMap<String, u8>,
        #[serde(flatten)]
        plain: Option<Plain>,
        version: u16,
        tags: Vec<u8>,
    }

    let user = || User { name: "ann".into(), phone: None };
    assert_eq!(hash_for_peers(vec![0_u64, 7]), hash_for_peers(vec![Some(0_u64), Some(7)]));
    assert_eq!(hash_for_peers(Plain::One(user())), hash_for_peers(Changed::One { name: Some("ann".into()) }));
    assert_eq!(hash_for_peers(Plain::Pair(0, 1)), hash_for_peers(Changed::Pair((Some(0), Some(1)))));
    let extended = || Extended { user: user(), ..Extended::default() };
    for same in [hash_for_peers(Flat { user: user() }), hash_for_peers(extended())] {
        assert_eq!(same, hash_for_peers(user()));
    }

    let all = [
        hash_for_peers(extended()),
        hash_for_peers(Extended { version: 1, ..extended() }),
        hash_for_peers(Extended { tags: vec![0], ..extended() }),
        hash_for_peers(Extended { more: [("a".into(), 0)].into(), ..extended() }),
        hash_for_peers(Extended { plain: Some(Plain::Ann), ..extended() }),
        hash_for_peers(Extended { plain: Some(Plain::Bob), ..extended() }),
        hash_for_peers(json!({})),
        hash_for_peers(json!({"a": null})),
        hash_for_peers(BTreeMap::from([("b", 0)])),
        hash_for_peers((1, 2)),
        hash_for_peers((2, 1)),
        hash_for_peers(Plain::One(User::default())),
        hash_for_peers(Plain::Named { age: 0 }),
    ];
    assert_eq!(BTreeSet::from(all).len(), all.len(), "{all:?}");
    // Peers of other releases compare it.
    assert_eq!(hash_for_peers(all), 4_906_652_587_230_191_456);
}

#[test]
fn a_restore_refuses_ignored_fields_that_held_values() {
    let empty = json!({"a": 0, "b": "", "c": [], "d": null, "e": false, "f": [0.0]});
    for (field, value, lost) in [
        ("mobile", json!("123"), true),
        ("mobile", json!([0, 7, 0]), true),
        ("mobile", empty, false),
        ("tel", json!("123"), false),
    ] {
        let phone = if field == "tel" { "fax" } else { "phone" };
        let user = json!({"name": "ann", field: value, phone: null});
        let other = json!({"name": "bob", field: null});
        let tagged = json!({"kind": "One", "name": "ann", field: value, phone: null});
        for (found, path) in [
            (restore("users", BTreeMap::from([((1, 2), &user), ((3, 4), &other)])), "users.mobile"),
            (restore("plain", json!(["Ann", {"One": user}])), "plain.One.mobile"),
            (restore("tagged", [tagged]), "tagged.mobile"),
            (restore("flat", &user), "flat.mobile"),
            (restore("any", &user), ""),
        ] {
            assert_eq!(found.expect("restored"), if lost { path } else { "" }, "{user}");
        }
    }

    assert_eq!(restore("sum", 1_u128).expect("restored"), "sum");
    assert_eq!(restore("old", json!({"a": 1, "b": 0})).expect("restored"), "old");
    assert_eq!(restore("balances", BTreeMap::from([(7, 0)])).expect("restored"), "balances");
    assert_eq!(restore("balances", json!({"ann@example.com": 0})).expect("restored"), "balances");
}

#[test]
fn an_error_in_decoding_names_the_field() {
    for (value, path) in [
        (json!(["Ann", {"One": {"phone": "1"}}]), "`plain.One.name`"),
        (json!([{"Named": {"age": "old"}}]), "`plain.Named.age`"),
    ] {
        let why = restore("plain", value).expect_err("refused");
        assert!(why.contains(path), "{why}");
    }
}

fn with_digest(digest: u128) -> InMemory<State> {
    InMemory::new(State { digest, ..State::default() })
}

/// Wraps an `InMemory`, and stores its commands in another way.
struct Wrapper(InMemory<State>);

impl StateMachine for Wrapper {
    type Command = u8;
    type Response = ();
    type View = State;

    const INTERNALS: Internals<Self> = Internals::wrapping::<InMemory<State>>();

    fn encode(command: &u8, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.push(!command);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u8, CommandError> {
        Ok(!payload[0])
    }

    fn apply(&mut self, _: &ApplyContext, _: u8) {}

    fn view(&self) -> Arc<State> {
        self.0.view()
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        self.0.freeze()
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        self.0.restore(reader)
    }

    fn digest(&self) -> u128 {
        self.0.digest()
    }
}

#[test]
fn a_wrapper_has_the_digests_of_a_serde_state_and_its_own_encoding() {
    let Wrapper(inner) = Wrapper(with_digest(7));
    assert_eq!(inner.digest() & Wrapper::INTERNALS.digest_tag(), 2 << 112);
    assert!(!Wrapper::INTERNALS.compares_sessions());

    let payload = crate::node::proposal::envelope::encode::<Wrapper>(None, &1).expect("encoded");
    assert_eq!(payload.last(), Some(&!1));
}

#[test]
fn a_digest_names_the_program_and_depends_on_every_bit() {
    for bit in 0..128 {
        let own = 1 << (bit % 112);
        assert_eq!(with_digest(1 << bit).digest(), (2 << 112) | own);
    }
}

#[test]
fn a_snapshot_is_written_and_restored_whole_or_not_at_all() {
    let (mut bytes, mut machine) = (Vec::new(), with_digest(7));
    with_digest(8).freeze().write(&mut bytes).expect("written");
    let full = machine.freeze().write(&mut &mut [0; 9][..]);
    assert_eq!(full.expect_err("no room").kind(), io::ErrorKind::WriteZero);
    let full = write(&"beyond the buffer", &mut [0_u8; 9][..]);
    assert_eq!(full.expect_err("no room").kind(), io::ErrorKind::WriteZero);
    for mut wrong in [&bytes[..bytes.len() - 1], &[&bytes[..], &[0]].concat()] {
        machine.restore(&mut wrong).expect_err("refused");
        assert_eq!(machine.view().digest, 7);
    }
}

/// Remembers the term in a field that it does not store.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Forgetful {
    #[serde(skip)]
    term: u64,
}

impl SerdeStateMachine for Forgetful {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {}

    fn begin_term(&mut self, context: &ApplyContext, _: &mut Changes) {
        self.term = context.term;
    }

    fn digest(&self) -> u128 {
        self.term.into()
    }
}

#[test]
fn the_state_learns_of_a_new_term() {
    let mut machine = InMemory::<Forgetful>::default();
    machine.begin_term(&ApplyContext { index: 3, term: 2, time_us: 0 });
    assert_eq!(machine.view().term, 2);
}

/// A node that restored such a snapshot would differ from the others, and stop.
#[test]
fn a_snapshot_does_not_read_back_if_its_digest_changes() {
    for (term, reads_back) in [(0, true), (1, false)] {
        let (frozen, mut bytes) = (InMemory::new(Forgetful { term }).freeze(), Vec::new());
        let state = frozen.as_serde_state().expect("a serde state");
        frozen.write(&mut bytes).expect("written");
        assert_eq!(state.into_decoder()(&mut &*bytes).is_ok(), reads_back);
    }
}

#[test]
fn copies_get_one_warning_if_they_are_slow_and_take_much_of_the_time() {
    let warnings = |count, every_us, took_us| {
        let (mut copies, start) = (Copies::default(), Instant::now());
        let [every, took] = [every_us, took_us].map(Duration::from_micros);
        (0..count).filter_map(|at| copies.add(start + every * at, took)).count()
    };
    assert_eq!(warnings(100, 160_000, 100_000), 1);
    assert_eq!(warnings(100, 2_000_000, 100_000), 0);
    assert_eq!(warnings(3, 1_000_000, 1_000_000), 0);
    assert_eq!(warnings(10_000, 500, 400), 0);
}

#[test]
fn every_marker_of_a_level_is_counted_at_any_length() {
    for byte in 0..=u8::MAX {
        let begins_level = matches!(byte, 0x80..=0x9f | 0xc7..=0xc9 | 0xd4..=0xdf);
        for len in [0, 1, 127, 128, 256, 1000] {
            let expected = if begins_level { len } else { 0 };
            assert_eq!(most_levels(&vec![byte; len]), expected, "{byte:#x}");
        }
    }
}
