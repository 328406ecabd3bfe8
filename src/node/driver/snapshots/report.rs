//! What a node says about exports and imports. Only troubles are advice, since programs take advice for a fault.
//!
//! The sentences have no semicolon, which separates them.

use std::sync::atomic::Ordering;

use super::Snapshots;
use super::recipients::Recipient;
use crate::snapshot::Size;
use crate::types::{Micros, NodeId};

impl Snapshots {
    /// The followers about which these sentences say why they get no entries.
    pub(in crate::node::driver) fn export_recipients(&self) -> Vec<NodeId> {
        Vec::from_iter(self.store.recipients.iter().map(|(node, _)| *node))
    }

    pub(super) fn copy_troubles(&self, now: Micros) -> Vec<String> {
        let recipients = self.store.recipients.iter();
        let sent = recipients.filter_map(|(node, recipient)| trouble(now, *node, recipient));
        let refusal = self.incoming.refusal.iter();
        let own = refusal.map(|why| format!("this node has no room for an export: {why}"));
        sent.chain(own).collect()
    }

    pub(super) fn copy_progress(&self, now: Micros) -> Option<String> {
        let recipients = self.store.recipients.iter();
        let healthy = recipients.filter(|(node, it)| trouble(now, **node, it).is_none());
        let mut sentences = Vec::from_iter(healthy.map(|(node, it)| self.describe(*node, it)));
        if let Some(arrival) = &self.incoming.arrival {
            let progress = progress(arrival.received, arrival.size);
            sentences.push(format!("this node is receiving an export: {progress}"));
        }
        if let Some((read, size)) = self.receiving.import_progress() {
            let progress = progress(read, size);
            sentences.push(format!(
                "this node is importing an export: it has read {progress}"
            ));
        }
        (!sentences.is_empty()).then(|| sentences.join("; "))
    }

    fn describe(&self, node: NodeId, recipient: &Recipient) -> String {
        if let Some(export) = self.store.export() {
            let progress = progress(recipient.received, export.snapshot.sum.len);
            format!("node {node} is receiving an export: {progress}")
        } else if let Some(exporting) = &self.store.exporting {
            let read = Size(exporting.read.load(Ordering::Relaxed));
            format!("this node is exporting its store for node {node}: {read} so far")
        } else {
            format!("node {node} waits for an export of this node's store")
        }
    }
}

fn trouble(now: Micros, node: NodeId, recipient: &Recipient) -> Option<String> {
    if let Some((why, _)) = &recipient.refusal {
        return Some(format!("node {node} has no room for an export: {why}"));
    }
    let remedy = "check its status, its disk and its connections";
    (!recipient.is_ready(now))
        .then(|| format!("node {node} makes no progress with its export, so {remedy}"))
}

fn progress(done: u64, size: u64) -> String {
    let done = done.min(size);
    let percent = done.saturating_mul(100) / size.max(1);
    format!("{} of {} ({percent} %)", Size(done), Size(size))
}
