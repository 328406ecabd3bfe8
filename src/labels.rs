//! The labels that tell the metrics of one node from those of another.

use std::collections::BTreeMap;

use crate::concurrency::{Mutex, lock};
use crate::types::{ClusterId, NodeId};

/// One for the process, as its metrics recorder.
static NAMES: Mutex<BTreeMap<ClusterId, String>> = Mutex::new(BTreeMap::new());

/// Adds the label `cluster` with this name to all metrics of the cluster's nodes. Without it, nodes of different
/// clusters in one process share their series if they have the same ID.
///
/// Call it before the first of these nodes starts. [`Credentials::cluster`](crate::Credentials::cluster) has the ID.
pub fn label_cluster(cluster: ClusterId, name: impl Into<String>) {
    lock(&NAMES).insert(cluster, name.into());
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

    /// The node's labels, followed by `more`.
    pub(crate) fn with(self, more: &[(&'static str, &str)]) -> Labels {
        let names = lock(&NAMES);
        let mut labels = Labels::new();
        labels.extend(names.get(&self.cluster).map(|it| ("cluster", it.clone())));
        labels.push(("node", self.node.to_string()));
        labels.extend(more.iter().map(|&(key, value)| (key, value.to_owned())));
        labels
    }
}
