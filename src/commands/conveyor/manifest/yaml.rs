//! YAML and JSON as kubectl reads them.
//!
//! The tree is built from the parser's events. serde would turn the label `1.10` into `1.1`, refuse repeated keys even
//! in resources that are skipped, and merge by other rules.

use std::collections::{BTreeMap, HashMap};
use std::fmt;

use serde::Deserialize;
use serde::de::{Deserializer, MapAccess, SeqAccess, Visitor};
use serde_json::Value;
use serde_saphyr::granit_parser::{Event, Parser, ScalarStyle, ScanError, Span};

use crate::server::failure::Failure;
use crate::text::pasted_character;

/// The values that the aliases of a file may repeat. Aliases of aliases grow exponentially.
const MAX_REPEATED: usize = 1_000_000;

#[derive(Clone)]
pub(super) enum Node {
    Null,
    Text(String),
    /// A scalar that may be a number or a boolean, as it was typed.
    Unquoted(String),
    List(Vec<Node>),
    /// The entries in their order, with merge keys and repetitions.
    Map(Vec<(String, Node)>),
}

/// The documents of a file.
pub(super) fn documents(text: &str) -> Result<Vec<Node>, Failure> {
    // Files that were joined keep their byte order marks.
    let text = &text.replace('\u{feff}', "");
    let mut tree = Tree { events: Parser::new_from_str(text), anchors: HashMap::new(), repeated: 0 };
    tree.until_end().or_else(|error| {
        // Objects that follow each other, as jq prints them, are JSON but not YAML.
        let json = serde_json::Deserializer::from_str(text).into_iter();
        json.collect::<Result<_, _>>().map_err(|_| explain(&error, text))
    })
}

/// Builds nodes. The parser limits their depth.
struct Tree<E> {
    events: E,
    anchors: HashMap<usize, Node>,
    repeated: usize,
}

impl<'a, E: Iterator<Item = Result<(Event<'a>, Span), ScanError>>> Tree<E> {
    /// The items of the open list, or the documents of the file.
    fn until_end(&mut self) -> Result<Vec<Node>, ScanError> {
        std::iter::from_fn(|| self.next().map(|next| next.map(|(node, _)| node)).transpose()).collect()
    }

    /// The next node, unless its collection has ended.
    fn next(&mut self) -> Result<Option<(Node, Span)>, ScanError> {
        while let Some((event, span)) = self.events.next().transpose()? {
            let anchor = event.anchor_id();
            let node = match event {
                Event::Scalar { value, style: ScalarStyle::Plain { .. }, tag, .. }
                    if tag.as_ref().is_none_or(|tag| !tag.is_yaml_core_schema_tag("str")) =>
                {
                    let is_null = matches!(&*value, "" | "~" | "null" | "Null" | "NULL");
                    if is_null { Node::Null } else { Node::Unquoted(value.into_owned()) }
                }
                Event::Scalar { value, .. } => Node::Text(value.into_owned()),
                Event::SequenceStart { .. } => Node::List(self.until_end()?),
                Event::MappingStart { .. } => Node::Map(self.entries()?),
                Event::Alias { anchor_id, .. } => self.repeat(anchor_id, span)?,
                Event::SequenceEnd { .. } | Event::MappingEnd { .. } => break,
                _ => continue,
            };
            self.anchors.extend(anchor.map(|anchor| (anchor, node.clone())));
            return Ok(Some((node, span)));
        }
        Ok(None)
    }

    fn entries(&mut self) -> Result<Vec<(String, Node)>, ScanError> {
        let mut entries = Vec::new();
        while let Some((key, span)) = self.next()? {
            let key = key.text("a key").map_err(|_| ScanError::new(span.start, "a key must be a single value"))?;
            entries.push((key.to_owned(), self.next()?.map_or(Node::Null, |(value, _)| value)));
        }
        Ok(entries)
    }

    fn repeat(&mut self, anchor: usize, span: Span) -> Result<Node, ScanError> {
        let node = self.anchors.get(&anchor);
        let node = node.ok_or_else(|| ScanError::new(span.start, "an alias stands within its own anchor"))?;
        self.repeated += node.size();
        if self.repeated > MAX_REPEATED {
            let why = format!("aliases repeat more than {MAX_REPEATED} values: split the file");
            return Err(ScanError::new(span.start, why));
        }
        Ok(node.clone())
    }
}

/// Adds the usual causes to an error of the parser, which does not name them.
fn explain(error: &ScanError, text: &str) -> Failure {
    let at = error.marker().line().saturating_sub(1);
    let line = text.lines().nth(at).unwrap_or_default();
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
        let above = at.checked_sub(1).and_then(|above| text.lines().nth(above));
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
    fn size(&self) -> usize {
        match self {
            Self::List(items) => 1 + items.iter().map(Self::size).sum::<usize>(),
            Self::Map(entries) => 1 + entries.iter().map(|(_, value)| value.size()).sum::<usize>(),
            _ => 1,
        }
    }

    /// The text of a scalar that YAML reads as a number or a boolean.
    pub(super) fn number_or_boolean(&self) -> Option<&str> {
        let Self::Unquoted(text) = self else {
            return None;
        };
        matches!(serde_saphyr::from_str(text), Ok(Value::Number(_) | Value::Bool(_))).then_some(text)
    }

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

/// Reads JSON.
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

    unquoted!(visit_bool bool, visit_i64 i64, visit_u64 u64, visit_f64 f64);

    fn visit_unit<E>(self) -> Result<Node, E> {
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
}
