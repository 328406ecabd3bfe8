//! Advice that lasts until its cause ends. Each subject has its own finding, so that none hides or ends another. Code
//! decides by the findings, and their texts are only for output. None of them stops a replica.

use std::collections::BTreeMap;

use crate::core::AdviceSubject;
use crate::types::{LogIndex, NodeId};

/// A check, whose latest finding the status shows.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Check {
    /// The advice of the core, of which the newest replaces the last.
    Core,
    States,
    Versions,
    Address,
    ReadBack,
    Digests,
    Fingerprints,
    #[cfg(feature = "conveyor")]
    Limits,
}

/// The first of the checks of this node's own state. Those before it concern its place in the cluster.
const FIRST_OF_STATE: Check = Check::ReadBack;

/// What a check has found. New texts should have no semicolon, which separates the parts of a status's advice.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Finding {
    #[error("{text}")]
    Core { subject: AdviceSubject, text: String },
    /// No automatic repair would be safe: an operator has to find out which state is right.
    #[error(
        "the states of the members differ at index {index} and no majority agrees ({}): start any voter that is down, \
         and run the same program on all. Only if they still differ then, find out which is right and `replace` the \
         wrong one",
        digests_of(.digests)
    )]
    StatesDiffer { index: LogIndex, digests: Vec<(NodeId, u128)> },
    /// This node refuses its peers because it is too old for their cluster. The transport words the reason.
    #[error("{0}")]
    TooOld(String),
    #[error(
        "this node advertises {advertised}, but the cluster's configuration has {configured}: another leader that \
         reaches it only at the new address updates that; otherwise correct `advertise` or run `members \
         update {node} --address {advertised}`"
    )]
    OtherAddress { node: NodeId, advertised: String, configured: String },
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

/// The latest finding of each check that has one.
#[derive(Clone, Debug, Default)]
pub(crate) struct Findings(BTreeMap<Check, Finding>);

impl Findings {
    pub(crate) fn get(&self, check: Check) -> Option<&Finding> {
        self.0.get(&check)
    }

    pub(crate) fn set(&mut self, check: Check, finding: Finding) {
        self.0.insert(check, finding);
    }

    pub(crate) fn end(&mut self, check: Check) {
        self.0.remove(&check);
    }

    /// What the core's advice is about, while there is some.
    pub(crate) fn core_subject(&self) -> Option<AdviceSubject> {
        match self.get(Check::Core)? {
            Finding::Core { subject, .. } => Some(*subject),
            _ => None,
        }
    }

    /// Whether this node knows that it was removed from its cluster.
    pub(crate) fn is_removed(&self) -> bool {
        self.core_subject() == Some(AdviceSubject::Removed)
    }

    /// The findings about this node's place in the cluster.
    pub(crate) fn of_cluster(&self) -> impl Iterator<Item = &Finding> {
        self.0.range(..FIRST_OF_STATE).map(|(_, finding)| finding)
    }

    /// The findings about this node's own state.
    pub(crate) fn of_state(&self) -> impl Iterator<Item = &Finding> {
        self.0.range(FIRST_OF_STATE..).map(|(_, finding)| finding)
    }

    /// A leader's heartbeat has reached this blank node. So it was added, although its first snapshot may take long.
    pub(crate) fn note_added(&mut self) {
        if self.core_subject() == Some(AdviceSubject::LeftOut) {
            self.end(Check::Core);
        }
    }

    /// A configuration that names this node has come into force, which ends the advice about joining the cluster.
    pub(crate) fn note_member(&mut self, is_repairing: bool) {
        if !is_repairing || self.core_subject() != Some(AdviceSubject::Repair) {
            self.end(Check::Core);
        }
        self.end(Check::Versions);
    }

    /// The log is complete again, so this node follows a leader.
    pub(crate) fn note_repaired(&mut self) {
        self.end(Check::Core);
        self.end(Check::Versions);
    }

    /// A majority has the same digest at the index `agreed`.
    pub(crate) fn note_agreement(&mut self, agreed: LogIndex) {
        if matches!(self.get(Check::States), Some(Finding::StatesDiffer { index, .. }) if *index <= agreed) {
            self.end(Check::States);
        }
    }
}

fn digests_of(digests: &[(NodeId, u128)]) -> String {
    let all: Vec<_> = digests.iter().map(|(node, digest)| format!("node {node} has {digest:032x}")).collect();
    all.join(", ")
}

fn nodes(ids: &[NodeId]) -> String {
    let list: Vec<_> = ids.iter().map(NodeId::to_string).collect();
    match &list[..] {
        [] => "the majority".to_owned(),
        [one] => format!("node {one}"),
        _ => format!("nodes {}", list.join(", ")),
    }
}
