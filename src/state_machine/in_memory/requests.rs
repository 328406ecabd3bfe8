//! Decodes commands and queries, and says what is wrong with those that do not fit their type.
//!
//! MessagePack's decoder takes a number for the variant at that position, and a negative number for a large `u128`.
//! Clients and entries of the log may rely on that. In JSON both are mistakes, so a call can ask for JSON's rules.

use std::cell::Cell;
use std::io;
use std::marker::PhantomData;

use rmp_serde::Deserializer;
use serde::de::{DeserializeOwned, IgnoredAny};

use super::fields::{Mode, Tracker};
use super::{COMMAND_DEPTH, may_be_too_deep, read, read_with};

/// What a derived `Deserialize` says it expects in place of a variant's name.
const EXPECTED_VARIANT: &str = "expected variant identifier";
/// How often serde may have to copy a value, for each byte of a client's request. No flatter request can exceed that.
const COPIES_PER_BYTE: usize = 8;
/// The copies that any request may need, which take 4 MiB.
const FREE_COPIES: usize = 1 << 17;

/// What a request is held to beyond its type. An entry of the log is held to nothing.
#[derive(Clone, Copy, Default)]
pub(crate) struct Rules {
    pub(crate) is_from_json: bool,
    pub(crate) unknown_fields: UnknownFields,
    /// The sender of a query reads an answer with [marks](super::nil_marks).
    #[cfg_attr(not(feature = "client"), allow(dead_code, reason = "queries use it"))]
    pub(crate) reads_marks: bool,
}

/// What becomes of the fields of a request that its type does not read.
#[derive(Clone, Copy, Default, PartialEq)]
pub(crate) enum UnknownFields {
    /// Nothing is checked.
    #[default]
    Ignored,
    /// The service drops them, but a field that the type writes must still keep its value.
    #[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "the client edge uses it"))]
    Allowed,
    /// The types of a newer client write their new fields too. In a command they are allowed, since its version says
    /// that they may be dropped. A query has no version, so there they must be nil.
    #[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "the client edge uses it"))]
    OfNewerProgram,
    /// They are the mistake of a client.
    #[cfg_attr(not(feature = "grpc"), allow(dead_code, reason = "the client edge uses it"))]
    Refused,
    /// The type has just written them itself, so its encoding loses values.
    Lost,
}

thread_local! {
    /// Neither `StateMachine::decode` nor the host's function for queries has a parameter for this. It also reaches an
    /// `InMemory` that the host has wrapped.
    static RULES: Cell<Option<Rules>> = const { Cell::new(None) };
}

/// Runs `decode`, which must not unwind. The first request that it reads is held to the `rules`.
#[inline]
pub(crate) fn with_rules<T>(rules: Rules, decode: impl FnOnce() -> T) -> T {
    // `set` goes through the code for lazy initialisation, which is not always inlined.
    RULES.replace(Some(rules));
    let decoded = decode();
    RULES.take();
    decoded
}

/// What the present [`Rules`] say about marks, until the request has been read.
#[cfg(feature = "client")]
pub(super) fn reads_marks() -> bool {
    RULES.get().is_some_and(|rules| rules.reads_marks)
}

/// Decodes a command or a query, which any client may have sent, whatever the rules are.
pub(super) fn read_request<V: DeserializeOwned>(bytes: &[u8]) -> io::Result<V> {
    check_nesting(bytes)?;
    read(bytes, COMMAND_DEPTH).map_err(|error| explained::<V>(bytes, error))
}

/// Decodes a command that its type has written, or that a leader has decoded. Its lengths are true, so one pass will do
/// unless it has the markers for too deep a nesting.
#[inline]
pub(super) fn read_own<V: DeserializeOwned>(bytes: &[u8]) -> io::Result<V> {
    if may_be_too_deep(bytes) { read_request(bytes) } else { read(bytes, COMMAND_DEPTH) }
}

/// Decodes a request by the present [`Rules`]. If it has ignored or buffered values or an unlisted variant,
/// `objection` may say why it is refused.
pub(super) fn read_by_rules<V: DeserializeOwned>(
    bytes: &[u8],
    objection: impl FnOnce(&V, Tracker, UnknownFields) -> Option<String>,
) -> io::Result<V> {
    let Some(rules) = RULES.take() else {
        return read_request(bytes);
    };
    if rules.unknown_fields != UnknownFields::Lost {
        check_memory::<V>(bytes)?;
    } else if may_be_too_deep(bytes) {
        // What the type has written states true lengths. The pass that this saves makes up for the tracker.
        check_nesting(bytes)?;
    }
    if rules.is_from_json {
        check_json_rules::<V>(bytes)?;
    }
    if rules.unknown_fields == UnknownFields::Ignored {
        return read(bytes, COMMAND_DEPTH).map_err(|error| explained::<V>(bytes, error));
    }

    let mut tracker = Tracker::without_names();
    let request = follow(bytes, &mut tracker).map_err(|error| explained::<V>(bytes, error))?;
    if tracker.ignored_paths().next().is_none() && !tracker.is_incomplete && !tracker.has_unlisted_variant {
        return Ok(request);
    }
    match objection(&request, tracker, rules.unknown_fields) {
        Some(why) => Err(io::Error::new(io::ErrorKind::InvalidData, why)),
        None => Ok(request),
    }
}

/// The decoder counts the levels of enums only when it skips them. This also proves each length that the request
/// states, before a collection reserves room for it.
fn check_nesting(bytes: &[u8]) -> io::Result<()> {
    read::<IgnoredAny>(bytes, COMMAND_DEPTH).map(drop)
}

/// As [`check_nesting`], and refuses a request of which serde's buffers might hold too many copies.
fn check_memory<V: DeserializeOwned>(bytes: &[u8]) -> io::Result<()> {
    if read::<IgnoredAny>(bytes, COPIES_PER_BYTE).is_ok() {
        return Ok(());
    }
    check_nesting(bytes)?;

    let most = COPIES_PER_BYTE * bytes.len() + FREE_COPIES;
    if COMMAND_DEPTH * bytes.len() <= most {
        return Ok(());
    }
    // The pass that follows reports any other mistake.
    let mut tracker = Tracker::with_most_copies(most);
    let _ = follow::<V>(bytes, &mut tracker);
    if tracker.has_too_many_copies() {
        let why = "too many values are nested deeply within `untagged`, `tag` or `flatten`, where each level may \
                   copy them: nest them less deeply, or send them in several requests";
        return Err(io::Error::new(io::ErrorKind::InvalidData, why));
    }
    Ok(())
}

fn check_json_rules<V: DeserializeOwned>(bytes: &[u8]) -> io::Result<()> {
    let mut tracker = Tracker::new(Mode::Json);
    let mut checked = follow::<V>(bytes, &mut tracker).map(drop);
    if checked.is_ok() && tracker.is_incomplete {
        // Other errors of this pass come from types that take only unsigned numbers, and are not the caller's fault.
        checked = match follow::<V>(bytes, &mut Tracker::new(Mode::JsonInBuffers)) {
            Err(error) if error.to_string().contains(EXPECTED_VARIANT) => Err(error),
            _ => Ok(()),
        };
    }
    checked
}

/// Improves on the `error` of the plain decoder, which names neither the field nor what it has expected.
pub(super) fn explained<V: DeserializeOwned>(bytes: &[u8], error: io::Error) -> io::Error {
    follow::<V>(bytes, &mut Tracker::new(Mode::Explaining)).err().unwrap_or(error)
}

/// Decodes a request whose nesting is known to be bounded. An error names the field at fault.
pub(super) fn follow<V: DeserializeOwned>(bytes: &[u8], tracker: &mut Tracker) -> io::Result<V> {
    let decoder = Deserializer::from_read_ref(bytes).with_human_readable();
    let decoded = read_with(tracker.follow(PhantomData::<V>), decoder, COMMAND_DEPTH);
    decoded.map_err(|error| io::Error::new(error.kind(), tracker.failure(&error)))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use serde::{Deserialize, Deserializer, Serialize};
    use serde_json::json;

    use super::super::to_bytes;
    use super::super::unknown_fields::read_command;
    use super::*;

    #[derive(Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
    enum Colour {
        Red,
        Green,
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Tagged {
        Stop,
        Wrap { inner: Box<Tagged> },
        Name { id: Unsigned },
    }

    /// Like many visitors that are written by hand, its own takes no signed number.
    #[derive(Debug, PartialEq, Serialize)]
    struct Unsigned(u64);

    impl<'de> Deserialize<'de> for Unsigned {
        fn deserialize<D: Deserializer<'de>>(decoder: D) -> Result<Self, D::Error> {
            struct Visitor;
            impl serde::de::Visitor<'_> for Visitor {
                type Value = Unsigned;

                fn expecting(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                    f.write_str("an id")
                }

                fn visit_u64<E>(self, id: u64) -> Result<Unsigned, E> {
                    Ok(Unsigned(id))
                }
            }
            decoder.deserialize_u64(Visitor)
        }
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    enum Command {
        Clear,
        Paint(Option<Colour>),
        Mix(BTreeMap<Colour, u8>),
        Count(BTreeMap<u128, i128>),
        Add { amount: u128 },
        Pay(i128, Unsigned, bool),
        Tagged(Tagged),
        Then(Box<Command>),
    }

    fn decode(sent: &impl Serialize, is_from_json: bool) -> Result<Command, String> {
        let bytes = to_bytes(sent).expect("encoded");
        with_rules(Rules { is_from_json, ..Rules::default() }, || read_command(&bytes))
            .map_err(|error| error.to_string())
    }

    fn assert_only_json_refuses(sent: &impl Serialize, cause: &str) {
        let why = decode(sent, true).expect_err(cause);
        assert!(why.contains(cause), "{why}");
        decode(sent, false).expect("as in the log");
    }

    #[test]
    fn json_has_no_variant_by_number_and_no_negative_unsigned_integer() {
        for sent in [
            json!(0),
            json!({ "Paint": 1 }),
            json!({ "Tagged": { "type": 0 } }),
            json!({ "Tagged": [0] }),
            json!({ "Tagged": { "type": "Wrap", "inner": { "type": 0 } } }),
            (0..120).fold(json!(0), |inner, _| json!({ "Then": inner })),
        ] {
            assert_only_json_refuses(&sent, EXPECTED_VARIANT);
        }
        let with_key = |variant, key: i8| BTreeMap::from([(variant, BTreeMap::from([(key, 1)]))]);
        assert_only_json_refuses(&with_key("Mix", 1), EXPECTED_VARIANT);
        assert_only_json_refuses(&with_key("Count", -1), "`-1`, expected u128");
        let negative = json!({ "Add": { "amount": -1 } });
        assert_only_json_refuses(&negative, "expected u128 (at `Add.amount`)");
    }

    #[test]
    fn json_rules_accept_what_the_type_encodes_and_short_integers() {
        let inner = Box::new(Tagged::Name { id: Unsigned(1) });
        for command in [
            Command::Clear,
            Command::Paint(None),
            Command::Mix([(Colour::Red, 1), (Colour::Green, 0)].into()),
            Command::Count([(u128::MAX, i128::MIN), (0, -1)].into()),
            Command::Tagged(Tagged::Wrap { inner }),
        ] {
            assert_eq!(decode(&command, true), Ok(command));
        }
        let paid = decode(&json!({ "Pay": [-1, 2, true] }), true);
        assert_eq!(paid, Ok(Command::Pay(-1, Unsigned(2), true)));
        let added = decode(&json!({ "Add": { "amount": u64::MAX } }), true);
        let amount = u64::MAX.into();
        assert_eq!(added, Ok(Command::Add { amount }));
    }

    #[test]
    fn a_client_cannot_make_serde_copy_a_request_at_each_level() {
        #[derive(Serialize, Deserialize)]
        #[serde(untagged)]
        enum Tree {
            Leaf(u8),
            List(Vec<Tree>),
        }
        #[derive(Serialize, Deserialize)]
        struct Plain(Vec<Plain>);

        let nested = |depth, width| {
            let wide = json!(vec![[0; 0]; width]);
            to_bytes(&(0..depth).fold(wide, |inner, _| json!([inner]))).expect("encoded")
        };
        let as_tree = |bytes: &[u8]| with_rules(Rules::default(), || read_command::<Tree>(bytes)).map(drop);

        let deep_and_wide = nested(50, 4_000);
        let why = as_tree(&deep_and_wide).expect_err("refused").to_string();
        assert!(why.contains("nest them less deeply"), "{why}");

        as_tree(&nested(100, 1_000)).expect("it is small");
        as_tree(&nested(6, 30_000)).expect("it is flat");
        read_command::<Tree>(&deep_and_wide).expect("an entry of the log is always decoded");
        with_rules(Rules::default(), || read_command::<Plain>(&deep_and_wide)).expect("this type has no buffer");
        with_rules(Rules::default(), || read_command::<serde_json::Value>(&deep_and_wide)).expect("nor has this one");
    }

    #[test]
    fn a_wrong_type_is_named_with_its_field_and_the_expected_one() {
        for (sent, cause) in [
            (json!({ "Add": { "amount": "9" } }), "string \"9\", expected u128 (at `Add.amount`)"),
            (json!({ "Pay": [1.5, 2, true] }), "`1.5`, expected i128"),
            (json!({ "Pay": [1, [], true] }), "sequence, expected an id"),
            (json!({ "Pay": [1, 2, "yes"] }), "expected a boolean"),
            (json!({ "Clear": 1 }), "takes no value (at `Clear`)"),
            (json!({ "Paint": {} }), "a variant of `Colour` (at `Paint`)"),
            (json!({ "key": 1, "value": 2 }), "a variant of `Command`"),
        ] {
            for is_from_json in [false, true] {
                let why = decode(&sent, is_from_json).expect_err(cause);
                assert!(why.contains(cause), "{why}");
            }
        }
    }
}
