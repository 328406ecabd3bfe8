//! YAML and JSON as kubectl reads them.
//!
//! The library's own tree does not serve: it turns the label `1.10` into `1.1`, refuses repeated keys even in resources
//! that are skipped, and merges by other rules.

use std::collections::BTreeMap;
use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, EnumAccess, IgnoredAny, MapAccess, SeqAccess, VariantAccess, Visitor};

use crate::server::failure::Failure;
use crate::text::pasted_character;

pub(super) enum Node {
    Null,
    Text(String),
    /// A number or a boolean, as it was typed.
    Unquoted(String),
    List(Vec<Node>),
    /// The entries in their order, with merge keys and repetitions.
    Map(Vec<(String, Node)>),
}

/// The documents of a file.
pub(super) fn documents(text: &str) -> Result<Vec<Node>, Failure> {
    // Files that were joined keep their byte order marks.
    let text = &text.replace('\u{feff}', "");
    let yaml = || serde_yaml_ng::Deserializer::from_str(text);
    let read = yaml().zip(yaml()).map(|(first, second)| {
        let mut node = Node::deserialize(first)?;
        AsTyped(&mut node).deserialize(second).map(|()| node)
    });
    read.collect::<Result<_, _>>().or_else(|error| {
        // Objects that follow each other, as jq prints them, and escaped surrogates are JSON but not YAML.
        let json = serde_json::Deserializer::from_str(text).into_iter();
        json.collect::<Result<_, _>>().map_err(|_| explain(&error, text))
    })
}

/// Adds the usual causes to an error of the parser, which does not name them.
fn explain(error: &serde_yaml_ng::Error, text: &str) -> Failure {
    let at = error.location().map(|at| at.line().saturating_sub(1));
    let line = at.and_then(|at| text.lines().nth(at)).unwrap_or_default();
    let indentation = &line[..line.len() - line.trim_start().len()];

    let cure = if indentation.contains('\t') {
        "(the line has a tab: indent with spaces)".to_owned()
    } else if text.lines().any(|line| line.starts_with("```")) {
        "(remove the lines of ``` that were copied with it)".to_owned()
    } else if line.contains("{{") {
        "(this is a template: render it first, as with helm template)".to_owned()
    } else if text.lines().any(|line| line.trim_start().starts_with("//")) {
        "(begin comments with #, not with //)".to_owned()
    } else {
        // After a key with a wrong space, the parser fails only on the next line.
        let above = at.and_then(|at| text.lines().nth(at.checked_sub(1)?));
        let above = above.and_then(pasted_character).map(|cure| cure.replace("the line", "the line above"));
        pasted_character(line).or(above).unwrap_or_default()
    };
    Failure::new(format!("{error} {cure}"))
}

/// A mapping after its merge keys were applied.
#[derive(Default)]
pub(super) struct Fields<'a> {
    pub(super) values: BTreeMap<&'a str, &'a Node>,
    /// A key that was written twice. Its last value counts.
    pub(super) repeated: Option<&'a str>,
    /// A key that a merge key below it replaced. YAML's specification would keep it, but kubectl does not.
    pub(super) replaced: Option<&'a str>,
}

impl<'a> Fields<'a> {
    /// `None` unless the node, and all that it merges, is a mapping or empty.
    pub(super) fn of(node: &'a Node) -> Option<Self> {
        let mut all = Self::default();
        let mut own = std::collections::BTreeSet::new();
        let Node::Map(entries) = node else {
            return matches!(node, Node::Null).then_some(all);
        };

        for (key, value) in entries {
            if key != "<<" {
                all.values.insert(key, value);
                all.repeated = all.repeated.or((!own.insert(&**key)).then_some(key));
                continue;
            }

            let merged = match value {
                Node::List(items) => items,
                Node::Null => return None,
                one => std::slice::from_ref(one),
            };
            for other in merged.iter().rev() {
                let other = Self::of(other)?;
                let replaced = other.values.keys().copied().find(|key| own.contains(key));
                all.replaced = all.replaced.or(replaced).or(other.replaced);
                all.repeated = all.repeated.or(other.repeated);
                all.values.extend(other.values);
            }
        }
        Some(all)
    }

    pub(super) fn get(&self, key: &str) -> &'a Node {
        self.values.get(key).copied().unwrap_or(&Node::Null)
    }
}

impl Node {
    /// The text of a scalar, which is empty for null.
    pub(super) fn text(&self, field: &str) -> Result<&str, Failure> {
        match self {
            Self::Null => Ok(""),
            Self::Text(text) | Self::Unquoted(text) => Ok(text),
            _ => Err(Failure::new(format!("{field} must be a single value: check the indentation below it"))),
        }
    }

    pub(super) fn items(&self, field: &str) -> Result<&[Self], Failure> {
        match self {
            Self::Null => Ok(&[]),
            Self::List(items) => Ok(items),
            _ => Err(Failure::new(format!(
                "{field} must be a list: write [a, b], or begin each item's line with \"- \""
            ))),
        }
    }
}

impl<'de> Deserialize<'de> for Node {
    fn deserialize<D: Deserializer<'de>>(from: D) -> Result<Self, D::Error> {
        from.deserialize_any(AnyNode)
    }
}

struct AnyNode;

macro_rules! unquoted {
    ($($visit:ident $type:ty),*) => {
        $(fn $visit<E>(self, value: $type) -> Result<Node, E> {
            Ok(Node::Unquoted(value.to_string()))
        })*
    };
}

impl<'de> Visitor<'de> for AnyNode {
    type Value = Node;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("any value")
    }

    unquoted!(visit_bool bool, visit_i64 i64, visit_u64 u64, visit_i128 i128, visit_u128 u128, visit_f64 f64);

    fn visit_unit<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_none<E>(self) -> Result<Node, E> {
        Ok(Node::Null)
    }

    fn visit_str<E>(self, text: &str) -> Result<Node, E> {
        Ok(Node::Text(text.to_owned()))
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| items.next_element().transpose()).collect::<Result<_, _>>().map(Node::List)
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Node, A::Error> {
        std::iter::from_fn(|| entries.next_entry().transpose()).collect::<Result<_, _>>().map(Node::Map)
    }

    /// Ignores a tag.
    fn visit_enum<A: EnumAccess<'de>>(self, tagged: A) -> Result<Node, A::Error> {
        tagged.variant::<IgnoredAny>()?.1.newtype_variant()
    }
}

/// The second pass over a document. The parser gives the text of a number only to a caller that asks for a string.
struct AsTyped<'a>(&'a mut Node);

impl<'de> DeserializeSeed<'de> for AsTyped<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, from: D) -> Result<(), D::Error> {
        match self.0 {
            Node::Unquoted(text) => String::deserialize(from).map(|typed| *text = typed),
            Node::List(_) => from.deserialize_seq(self),
            Node::Map(_) => from.deserialize_map(self),
            Node::Null | Node::Text(_) => IgnoredAny::deserialize(from).map(drop),
        }
    }
}

impl<'de> Visitor<'de> for AsTyped<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a list or a mapping")
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        if let Node::List(items) = self.0 {
            for item in items {
                from.next_element_seed(AsTyped(item))?;
            }
        }
        Ok(())
    }

    fn visit_map<A: MapAccess<'de>>(self, mut from: A) -> Result<(), A::Error> {
        if let Node::Map(entries) = self.0 {
            for (_, value) in entries {
                from.next_key::<IgnoredAny>()?;
                from.next_value_seed(AsTyped(value))?;
            }
        }
        Ok(())
    }
}
