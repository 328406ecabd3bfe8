//! The labels that tell the metrics and log lines of one node from those of another.

use std::collections::BTreeMap;

use tracing::Span;

use crate::concurrency::{Mutex, lock};
use crate::types::{ClusterId, NodeId};

/// One for the process, as its metrics recorder.
static NAMES: Mutex<BTreeMap<ClusterId, (String, Span)>> = Mutex::new(BTreeMap::new());

/// Adds the label `cluster` with this name to all metrics of the cluster's nodes. Without it, nodes of different
/// clusters in one process share their series if they have the same ID. Their log lines get the same field, from a
/// span named `raft`.
///
/// Call it before the first of these nodes starts. [`Credentials::cluster`](crate::Credentials::cluster) has the ID.
pub fn label_cluster(cluster: ClusterId, name: impl Into<String>) {
    let name = name.into();
    let mut names = lock(&NAMES);
    if names.get(&cluster).is_none_or(|(known, _)| *known != name) {
        names.insert(cluster, (name, Span::none()));
    }
}

/// The span that the threads and tasks of a cluster's nodes run in. It is empty unless the cluster has a name.
pub(crate) fn cluster_span(cluster: ClusterId) -> Span {
    let mut names = lock(&NAMES);
    let Some((name, span)) = names.get_mut(&cluster) else {
        return Span::none();
    };
    // The subscriber may be installed after the name is given. The span has the highest level to pass every filter, and
    // is kept so that its end is not logged as an error.
    if span.is_disabled() {
        *span = tracing::error_span!(target: "conveyor_raft", parent: None, "raft", cluster = name.as_str());
    }
    span.clone()
}

pub(crate) type Labels = Vec<(&'static str, String)>;

/// The node that a series belongs to.
#[derive(Clone, Copy, Debug)]
pub(crate) struct NodeLabels {
    cluster: ClusterId,
    pub(crate) node: NodeId,
}

impl NodeLabels {
    pub(crate) fn new(cluster: ClusterId, node: NodeId) -> Self {
        Self { cluster, node }
    }

    pub(crate) fn span(self) -> Span {
        cluster_span(self.cluster)
    }

    /// The node's labels, followed by `more`.
    pub(crate) fn with(self, more: &[(&'static str, &str)]) -> Labels {
        let names = lock(&NAMES);
        let mut labels = Labels::new();
        labels.extend(names.get(&self.cluster).map(|(name, _)| ("cluster", name.clone())));
        labels.push(("node", self.node.to_string()));
        labels.extend(more.iter().map(|&(key, value)| (key, value.to_owned())));
        labels
    }
}
