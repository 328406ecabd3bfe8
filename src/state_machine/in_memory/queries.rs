//! Keeps `Some(None)` and its like in typed queries and their answers, by the [marks](super::nil_marks) of snapshots.
//!
//! Only a value that needs marks has them. An answer gets them only if its caller has said that it reads them.

use std::cmp::Reverse;
use std::io;
use std::marker::PhantomData;

use serde::Serialize;
use serde::de::DeserializeOwned;

use super::lossy_forms::{count_some_nils, count_some_nones};
use super::nil_marks::{FIXEXT_1, Marks, SOMES, UNUSED, is_marked, read_slice, read_unchecked, write_state};
use super::places::{NIL, take_value};
use super::read_response;
use super::requests::reads_marks;
use super::unknown_fields::read_query;

/// The most `Some` of a mark in a query. In serde's buffer, each of them takes an allocation.
const MOST_SOMES: u8 = 4;

/// Why a query cannot be answered.
#[derive(Debug)]
pub(crate) enum QueryError {
    /// It would be refused without its marks too.
    Value(io::Error),
    Marks(io::Error),
}

/// A query that has been decoded.
pub(crate) struct TypedQuery<Q> {
    pub(crate) query: Q,
    /// Whether its answer may have marks.
    pub(crate) reads_marks: bool,
}

/// Encodes a query or an answer again with marks, if its `plain` encoding has lost a `Some`.
pub(crate) fn with_marks(value: &impl Serialize, plain: &[u8]) -> io::Result<Option<Vec<u8>>> {
    if !plain.contains(&NIL) || count_some_nils(value) == 0 {
        return Ok(None);
    }
    let mut marked = Vec::with_capacity(plain.len());
    write_state(value, &mut marked).map(|()| Some(marked))
}

/// Decodes a query by the present [rules](super::Rules).
pub(crate) fn read_typed_query<Q: Serialize + DeserializeOwned>(sent: &[u8]) -> Result<TypedQuery<Q>, QueryError> {
    let reads_marks = reads_marks();
    if !is_marked(sent) {
        return Ok(TypedQuery { query: read_query(sent).map_err(QueryError::Value)?, reads_marks });
    }

    // The checks know no marks. They also bound the nesting and the lengths for the passes that follow.
    let plain = without_marks(sent).map_err(QueryError::Marks)?;
    read_query::<Q>(&plain).map_err(QueryError::Value)?;

    let read = |marks| read_slice(PhantomData::<Q>, sent, marks);
    let kept = |marks: &Marks| Reverse(read(*marks).ok().as_ref().map(count_some_nones));
    let marks = Marks::ALL.into_iter().min_by_key(kept).unwrap_or(Marks::Exact);
    Ok(TypedQuery { query: read(marks).map_err(QueryError::Marks)?, reads_marks })
}

/// Decodes an answer. Its type need not be `Serialize`, so the first way to read the marks counts that succeeds.
pub(crate) fn read_answer<A: DeserializeOwned>(bytes: &[u8]) -> io::Result<A> {
    if !is_marked(bytes) {
        return read_response(bytes);
    }
    let [first, others @ ..] = Marks::ALL;
    let read = |marks| read_unchecked(bytes, marks);
    read(first).or_else(|error| others.into_iter().find_map(|marks| read(marks).ok()).ok_or(error))
}

/// Replaces each mark by a nil. It leaves bytes that are no MessagePack to the decoder.
fn without_marks(marked: &[u8]) -> io::Result<Vec<u8>> {
    let mut plain = Vec::with_capacity(marked.len());
    let mut rest = &marked[1..];
    while let Some(marker) = rest.first() {
        if let [FIXEXT_1, UNUSED, mark, behind @ ..] = rest {
            if mark & SOMES > MOST_SOMES {
                return Err(io::Error::other(format!("more than {MOST_SOMES} `Some` are around one nil")));
            }
            plain.push(NIL);
            rest = behind;
            continue;
        }

        // Of a map or an array, this is only the head.
        let len = match marker {
            0x80..=0x9f => 1,
            0xdc | 0xde => 3,
            0xdd | 0xdf => 5,
            _ => take_value(&mut { rest }).map_or(rest.len(), <[u8]>::len),
        };
        let (kept, behind) = rest.split_at(len.min(rest.len()));
        plain.extend_from_slice(kept);
        rest = behind;
    }
    Ok(plain)
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeMap;
    use std::ffi::CString;

    use serde::{Deserialize, Deserializer};
    use serde_json::{Value, json};

    use super::super::{Rules, UnknownFields, to_bytes, with_rules};
    use super::*;

    fn marked(value: &impl Serialize) -> Vec<u8> {
        with_marks(value, &to_bytes(value).expect("encoded")).expect("encoded").expect("it needs marks")
    }

    fn query<Q: Serialize + DeserializeOwned>(sent: &[u8]) -> Result<Q, QueryError> {
        let rules = Rules { unknown_fields: UnknownFields::Refused, ..Rules::default() };
        with_rules(rules, || read_typed_query(sent)).map(|read| read.query)
    }

    #[derive(Debug, PartialEq, Serialize, Deserialize)]
    #[serde(tag = "type")]
    enum Filter {
        Plain {
            owner: Option<Option<u8>>,
        },
        Patch {
            #[serde(default, skip_serializing_if = "Option::is_none", deserialize_with = "present")]
            owner: Option<Option<u8>>,
        },
    }

    fn present<'de, D: Deserializer<'de>>(decoder: D) -> Result<Option<Option<u8>>, D::Error> {
        Option::deserialize(decoder).map(Some)
    }

    #[test]
    fn queries_and_answers_keep_each_some_around_a_nil() {
        for filter in [Filter::Plain { owner: Some(None) }, Filter::Patch { owner: Some(None) }] {
            let like_a_mark = CString::new([FIXEXT_1, UNUSED, 1]).expect("no zero");
            let long = (vec![Some(()); 16], BTreeMap::from_iter((0..16).map(|key| (key, Some(Value::Null)))));
            let value = (filter, like_a_mark, long, None::<Option<u8>>);
            let bytes = marked(&value);
            assert_eq!(without_marks(&bytes).ok(), to_bytes(&value).ok());
            assert_eq!(query(&bytes).ok().as_ref(), Some(&value));
            assert_eq!(read_answer(&bytes).ok(), Some(value));
        }
    }

    #[test]
    fn a_query_with_marks_is_held_to_the_rules() {
        let unknown =
            BTreeMap::from([("type", Some(json!("Plain"))), ("owner", Some(json!(null))), ("x", Some(json!(1)))]);
        let refused = query::<Filter>(&marked(&unknown));
        assert_matches!(refused, Err(QueryError::Value(error)) if error.to_string().contains("unknown field `x`"));

        let deep = (0..200).fold(json!(0), |inner, _| json!([inner]));
        assert_matches!(query::<Value>(&marked(&(Some(()), deep))), Err(QueryError::Value(_)));
        assert_matches!(query::<Value>(&marked(&Some(Some(Some(Some(Some(()))))))), Err(QueryError::Marks(_)));

        let whole = marked(&(vec![Some(()); 16], "text", 0.5));
        for len in 1..whole.len() {
            assert_matches!(query::<Value>(&whole[..len]), Err(QueryError::Value(_)));
        }
    }
}
