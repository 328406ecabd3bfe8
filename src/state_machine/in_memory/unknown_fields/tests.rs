//! Which fields of a command or a query are refused.

use std::collections::BTreeMap;
use std::net::IpAddr;

use serde::de::IgnoredAny;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::super::requests::{Rules, UnknownFields, with_rules};
use super::*;

#[derive(Default, Serialize, Deserialize)]
#[serde(tag = "kind")]
struct Set {
    to: u8,
    #[serde(skip_deserializing)]
    notes: Vec<Note>,
    #[serde(skip_deserializing, skip_serializing_if = "Option::is_none")]
    trace: Option<Note>,
    #[serde(skip_serializing_if = "Option::is_none")]
    only_if: Option<u8>,
}

#[derive(Serialize, Deserialize)]
struct Note {
    text: String,
}

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Buffered {
    Set(Set),
}

#[derive(Serialize, Deserialize)]
enum Command {
    Pair(Set, Note),
    Buffered(Vec<Buffered>),
    Flat {
        #[serde(flatten)]
        note: Option<Note>,
        #[serde(flatten)]
        condition: Condition,
    },
}

#[derive(Serialize, Deserialize)]
struct Condition {
    #[serde(skip_serializing_if = "Option::is_none")]
    only_if: Option<u8>,
}

fn note() -> Note {
    Note { text: "a".into() }
}

fn full() -> Set {
    Set { to: 1, notes: vec![note()], trace: Some(note()), only_if: None }
}

fn verdict<T>(
    read: fn(&[u8]) -> io::Result<T>,
    unknown_fields: UnknownFields,
    sent: &impl Serialize,
) -> Result<(), String> {
    let bytes = to_bytes(sent).expect("encoded");
    let rules = Rules { unknown_fields, ..Rules::default() };
    with_rules(rules, || read(&bytes)).map(drop).map_err(|error| error.to_string())
}

fn check(command: &impl Serialize) -> Result<(), String> {
    verdict(read_command::<Command>, UnknownFields::Refused, command)
}

const RULES: [UnknownFields; 4] =
    [UnknownFields::Allowed, UnknownFields::OfNewerProgram, UnknownFields::Refused, UnknownFields::Lost];

#[derive(Serialize, Deserialize)]
#[serde(tag = "type")]
enum Tagged<T> {
    One(T),
}

#[derive(Serialize, Deserialize)]
struct Flat<T> {
    #[serde(flatten)]
    inner: T,
}

/// Expects a refusal that begins with `refusal`, or none, whether a struct is read directly or through serde's buffer.
#[track_caller]
fn assert_in_each_form<T: Serialize + DeserializeOwned>(rule: UnknownFields, sent: &Value, refusal: Option<&str>) {
    let mut tagged = sent.clone();
    tagged["type"] = "One".into();
    let verdicts = [
        verdict(read_query::<T>, rule, sent),
        verdict(read_query::<Flat<T>>, rule, sent),
        verdict(read_query::<Tagged<T>>, rule, &tagged),
    ];
    for verdict in verdicts {
        match (verdict, refusal) {
            (Ok(()), None) => {}
            (Err(why), Some(refusal)) if why.starts_with(refusal) => {}
            (verdict, _) => panic!("{sent}: {verdict:?}"),
        }
    }
}

#[test]
fn a_field_that_a_type_writes_and_never_reads_is_accepted_unless_it_loses_a_value() {
    let noted = || Set { notes: vec![note()], ..Set::default() };
    let traced = || Set { trace: Some(note()), ..Set::default() };
    let sets: [(&dyn Fn() -> Set, _); 3] = [(&Set::default, None), (&noted, Some("notes")), (&traced, Some("trace"))];
    for (set, lost) in sets {
        let list = vec![Buffered::Set(Set::default()), Buffered::Set(set())];
        for (command, variant) in [(Command::Pair(set(), note()), "Pair"), (Command::Buffered(list), "Buffered")] {
            let expected = lost.map_or(Ok(()), |field| Err(format!("`{variant}.{field}` {LOST}")));
            for rule in RULES {
                assert_eq!(verdict(read_command::<Command>, rule, &command), expected);
                // JSON has the fields in another order.
                assert_eq!(verdict(read_command::<Command>, rule, &json!(command)), expected);
            }
            assert_eq!(verdict(read_command::<Command>, UnknownFields::Ignored, &command), Ok(()));
        }
    }
}

#[test]
fn a_tag_may_have_any_value_and_an_unread_field_may_be_nil() {
    let set = json!({ "kind": "set", "to": 1, "notes": null, "trace": null });
    for rule in RULES {
        assert_eq!(verdict(read_command::<Set>, rule, &set), Ok(()));
        assert_eq!(
            verdict(read_command::<Tagged<Set>>, rule, &json!({ "type": "One", "kind": "set", "to": 1 })),
            Ok(())
        );
    }
}

#[test]
fn a_rename_in_one_direction_loses_no_value() {
    #[derive(Serialize, Deserialize)]
    #[serde(rename_all(deserialize = "camelCase"))]
    struct OneWay {
        only_if: Option<Value>,
        #[serde(default)]
        dry_run: bool,
    }

    for rule in RULES {
        for value in [json!("free"), json!(0), json!(false), json!([]), json!([null]), json!({ "version": null })] {
            assert_in_each_form::<OneWay>(
                rule,
                &json!({ "only_if": value }),
                Some("`only_if` is written but not read"),
            );
            assert_in_each_form::<OneWay>(rule, &json!({ "onlyIf": value }), None);
        }
        assert_in_each_form::<OneWay>(rule, &json!({ "dry_run": true }), Some("`dry_run` is written but not read"));
        assert_in_each_form::<OneWay>(rule, &json!({ "only_if": null, "dry_run": false }), None);
    }
}

macro_rules! commands {
    ($($item:item)*) => { $(#[derive(Clone, Serialize, Deserialize)] $item)* };
}

commands! {
    #[derive(PartialEq, Eq, Hash)]
    #[serde(rename_all(serialize = "lowercase"))]
    enum Speed { Fast, #[serde(alias = "slow")] Slow, #[serde(other)] Unknown }
    #[serde(tag = "is", rename_all(serialize = "lowercase"))]
    enum Internal { Fast, Limited { to: u8 }, #[serde(alias = "slow")] Slow, #[serde(other)] Unknown }
    #[serde(tag = "is", content = "with", rename_all(serialize = "lowercase"))]
    enum Adjacent { Fast, #[serde(alias = "slow")] Slow, #[serde(other)] Unknown }
    struct Run<T> {
        speeds: Vec<T>,
        #[serde(default, deserialize_with = "upper_case")]
        name: String,
        #[serde(default)]
        hosts: HashSet<u8>,
    }
}

fn upper_case<'de, D: Deserializer<'de>>(decoder: D) -> Result<String, D::Error> {
    String::deserialize(decoder).map(|name| name.to_uppercase())
}

/// Reads a command back as its proposal does. If that accepts it, a replay must too.
fn proposed<C: Serialize + DeserializeOwned>(command: &C) -> Result<(), String> {
    verdict(read_command::<C>, UnknownFields::Lost, command)?;
    let stored = to_bytes(command).expect("encoded");
    let decoded: C = read_command(&stored).expect("decoded");
    losses::replaying(|| losses::check_if_replayed(&stored, &decoded)).expect("replayed");
    Ok(())
}

/// Proposes the variants in a command that is not written again as the same bytes.
fn proposed_in_each_form<T: Clone + Serialize + DeserializeOwned>(speeds: &[T]) -> [Result<(), String>; 3] {
    let run = || Run { speeds: speeds.to_vec(), name: "a".into(), hosts: (0..20).collect() };
    [proposed(&run()), proposed(&Flat { inner: run() }), proposed(&Tagged::One(run()))]
}

#[test]
fn a_variant_that_is_written_and_then_read_as_other_is_refused_at_its_proposal() {
    assert_eq!(proposed(&Speed::Fast), Err(format!("`fast` {OTHER_VARIANT}")));
    assert_eq!(proposed(&HashMap::from([(Speed::Fast, 1)])), Err(format!("`fast` {OTHER_VARIANT}")));

    for verdicts in [
        proposed_in_each_form(&[Speed::Slow, Speed::Fast, Speed::Unknown]),
        proposed_in_each_form(&[Internal::Slow, Internal::Fast, Internal::Unknown]),
        proposed_in_each_form(&[Adjacent::Slow, Adjacent::Fast, Adjacent::Unknown]),
        proposed_in_each_form(&[Internal::Limited { to: 1 }]),
    ] {
        for verdict in verdicts {
            let why = verdict.expect_err("refused");
            assert!(why.contains("`speeds") && why.contains("the same name in both directions"), "{why}");
        }
    }
}

#[test]
fn the_other_variant_itself_an_alias_and_an_unknown_variant_of_a_client_are_proposed_and_replayed() {
    fn assert_accepted<T: Clone + Serialize + DeserializeOwned>(speeds: Value) {
        let sent = json!({ "speeds": speeds });
        for rule in [UnknownFields::Allowed, UnknownFields::OfNewerProgram, UnknownFields::Refused] {
            assert_in_each_form::<Run<T>>(rule, &sent, None);
        }
        // The log gets what the node's type writes.
        let run: Run<T> = serde_json::from_value(sent).expect("decoded");
        assert_eq!(proposed_in_each_form(&run.speeds), [Ok(()), Ok(()), Ok(())]);
    }

    let names = ["Slow", "Unknown", "Warp"];
    assert_accepted::<Speed>(json!(names));
    assert_accepted::<Internal>(json!(names.map(|name| json!({ "is": name }))));
    assert_accepted::<Adjacent>(json!(names.map(|name| json!({ "is": name }))));
    assert_eq!(proposed(&HashMap::from([(Speed::Slow, 1), (Speed::Unknown, 2)])), Ok(()));
}

#[test]
fn conversions_aliases_and_the_order_of_sets_lose_nothing() {
    #[derive(Default, Serialize, Deserialize)]
    #[serde(default)]
    struct Converted {
        #[serde(deserialize_with = "lower_case")]
        name: String,
        #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
        lenient: u8,
        #[serde(alias = "weight")]
        share: f32,
        #[serde(skip_deserializing)]
        score: f32,
        sets: HashSet<Item>,
        any: BTreeMap<String, Value>,
        colour: Option<Colour>,
    }
    #[derive(PartialEq, Eq, Hash, Serialize, Deserialize)]
    #[serde(tag = "is")]
    struct Item {
        id: u8,
    }
    #[derive(Serialize, Deserialize)]
    enum Colour {
        #[serde(other)]
        Other,
    }
    fn lower_case<'de, D: Deserializer<'de>>(decoder: D) -> Result<String, D::Error> {
        String::deserialize(decoder).map(|name| name.to_lowercase())
    }
    fn or_default<'de, D: Deserializer<'de>>(decoder: D) -> Result<u8, D::Error> {
        Ok(u8::deserialize(decoder).unwrap_or_default())
    }
    fn is_zero(number: &u8) -> bool {
        *number == 0
    }

    let sets = Vec::from_iter((0..40).map(|id| Item { id: id / 2 }));
    for rule in RULES {
        // Only a client may name a variant that the type does not read.
        let colour = if rule == UnknownFields::Lost { "Other" } else { "Mauve" };
        let sent = json!({
            "name": "Ann", "weight": 0.1, "score": 0, "sets": sets, "any": { "a": [null] }, "colour": colour
        });
        assert_in_each_form::<Converted>(rule, &sent, None);
        // Within `flatten`, this cannot be told from an invalid value that makes serde drop a flattened `Option`.
        assert_eq!(verdict(read_command::<Tagged<Converted>>, rule, &json!({ "type": "One", "lenient": 0 })), Ok(()));
    }
}

#[test]
fn a_field_that_takes_its_default_for_an_invalid_value_is_read() {
    commands! {
        struct Host {
            #[serde(deserialize_with = "if_valid")]
            address: Option<IpAddr>,
        }
        #[serde(untagged)]
        enum Address { Valid(IpAddr), #[serde(skip_serializing)] Invalid(IgnoredAny) }
    }
    fn if_valid<'de, D: Deserializer<'de>>(decoder: D) -> Result<Option<IpAddr>, D::Error> {
        Ok(if let Address::Valid(address) = Address::deserialize(decoder)? { Some(address) } else { None })
    }

    for rule in RULES {
        assert_in_each_form::<Host>(rule, &json!({ "address": "n/a" }), None);
    }
}

#[test]
fn a_query_of_a_newer_client_may_have_only_nil_in_its_unknown_fields() {
    #[derive(Serialize, Deserialize)]
    struct List {
        #[serde(alias = "line")]
        row: String,
    }

    for value in [json!(null), json!("bob"), json!(0), json!(false), json!([]), json!({ "Owner": null })] {
        let sent = json!({ "line": "a", "owned_by": value });
        let older = (!value.is_null()).then_some("unknown field `owned_by`: this node runs an older program");
        assert_in_each_form::<List>(UnknownFields::OfNewerProgram, &sent, older);
        assert_in_each_form::<List>(UnknownFields::Refused, &sent, Some("unknown field `owned_by`: correct it"));
        assert_in_each_form::<List>(UnknownFields::Allowed, &sent, None);
        assert_eq!(verdict(read_command::<List>, UnknownFields::OfNewerProgram, &sent), Ok(()));
    }
}

#[test]
fn a_misspelt_or_misplaced_field_beside_them_is_refused() {
    let pair = json!(Command::Pair(full(), note()));
    let list = json!(Command::Buffered(vec![Buffered::Set(full())]));
    for (command, object, name, path) in [
        (&pair, "/Pair/0", "onlyIf", "Pair.onlyIf"),
        (&pair, "/Pair/1", "only_if", "Pair.only_if"),
        (&pair, "/Pair/1", "trace", "Pair.trace"),
        (&list, "/Buffered/0", "onlyIf", "Buffered.onlyIf"),
    ] {
        let mut command = command.clone();
        command.pointer_mut(object).expect(object)[name] = Value::from(0);
        let why = check(&command).expect_err(path);
        assert!(why.starts_with(&format!("unknown field `{path}`")), "{why}");
    }
}

/// serde drops such a field as it drops a misspelt one, whose `null` can be a condition.
#[test]
fn a_null_within_flatten_is_refused_only_where_it_is_dropped() {
    assert_eq!(check(&json!({ "Flat": { "only_if": null } })), Ok(()));
    assert_eq!(check(&json!({ "Flat": { "text": "a" } })), Ok(()));

    let why = check(&json!({ "Flat": { "text": null } })).expect_err("dropped");
    assert!(why.starts_with("unknown field `Flat.text`"), "{why}");
}
