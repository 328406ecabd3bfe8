//! Advice from the checks of a state, most of them for one that serde encodes. None of these findings stops a replica.

use crate::types::{LogIndex, NodeId};

/// The most fields that one sentence names.
const NAMED: usize = 8;

/// The checks that a user can turn off.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SerdeChecks {
    pub(crate) read_back: bool,
    pub(crate) fingerprints: bool,
}

impl SerdeChecks {
    pub(crate) const ALL: Self = Self { read_back: true, fingerprints: true };
}

/// A check, whose latest finding the status shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    Restore,
    ReadBack,
    Digests,
    Fingerprints,
    #[cfg(feature = "conveyor")]
    Limits,
}

/// What a check has found. The texts have no semicolon, which separates the parts of a status's advice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Finding {
    #[error(
        "the restore ignored stored fields that held values{}, so this node's state lacks them: if they were renamed, \
         restart it with a program that reads both names, before its next snapshot. If they are obsolete, a snapshot \
         and a restart end this advice",
        fields(.0)
    )]
    Ignored(Vec<String>),
    #[error(
        "a snapshot reads back as another state{}, so this node will differ after a restart: look in the state's \
         types for nested options, a null in an option, untagged enums and skipped fields",
        fields(.0)
    )]
    ReadsBackChanged(Vec<String>),
    #[error(
        "the newest snapshot was not read back, because memory lacks the room for a second copy of the state: \
         add memory, or turn the check off with `NodeBuilder::read_back_snapshots`"
    )]
    NoMemory,
    /// The list is empty at a follower, which knows only the digest of the majority.
    #[error(
        "the digests differ during the upgrade, between this node and {}: a new or changed digest function also \
         causes this, and is harmless. Otherwise the new program applies commands differently before its `upgrade`, \
         so correct it before you finalise",
        nodes(.0)
    )]
    Digests(Vec<NodeId>),
    #[error(
        "the state differs from that of {}, first seen at index {since}: look for a field with `serde(skip)`, a \
         value that a snapshot changes, an `apply` that is not deterministic, or a changed program without a new \
         version. Correct the program, and then `replace` the nodes whose state is wrong",
        nodes(.others)
    )]
    Fingerprints { others: Vec<NodeId>, since: LogIndex },
    /// The router's state is close to one or more of its limits.
    #[cfg(feature = "conveyor")]
    #[error("{0}")]
    NearLimits(String),
}

fn fields(names: &[String]) -> String {
    let quoted = names.iter().map(|name| format!("`{}`", name.escape_debug()));
    let list = quoted.take(NAMED).collect::<Vec<_>>().join(", ");
    match names.len() {
        0 => list,
        1..=NAMED => format!(" ({list})"),
        all => format!(" ({list} and {} more)", all - NAMED),
    }
}

fn nodes(ids: &[NodeId]) -> String {
    let list: Vec<_> = ids.iter().map(NodeId::to_string).collect();
    match &list[..] {
        [] => "the majority".to_owned(),
        [one] => format!("node {one}"),
        _ => format!("nodes {}", list.join(", ")),
    }
}
