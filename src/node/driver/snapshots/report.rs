//! The sentences of the status about exports and imports. They have no semicolon, which separates the parts of advice.

use std::sync::atomic::Ordering;

use super::Snapshots;
use super::recipients::Recipient;
use crate::snapshot::Size;
use crate::types::{Micros, NodeId};

/// Copies are shown once they have lasted for this time, so that a quick one leaves the advice empty.
const REPORT_DELAY: Micros = 1_000_000;

impl Snapshots {
    /// The followers about which [`report`](Self::report) says why they get no entries.
    pub(in crate::node::driver) fn export_recipients(&self) -> Vec<NodeId> {
        Vec::from_iter(self.store.recipients.iter().map(|(node, _)| *node))
    }

    pub(super) fn report(&mut self, now: Micros) -> Vec<String> {
        let recipients = self.store.recipients.iter();
        let sent = recipients.map(|(node, recipient)| self.describe(now, *node, recipient));
        let mut sentences = Vec::from_iter(sent);
        if let Some(why) = &self.incoming.refusal {
            sentences.push(format!("this node has no room for an export: {why}"));
        }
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
        if sentences.is_empty() {
            self.store.copying_since = None;
        } else if now < *self.store.copying_since.get_or_insert(now) + REPORT_DELAY {
            sentences.clear();
        }
        sentences
    }

    fn describe(&self, now: Micros, node: NodeId, recipient: &Recipient) -> String {
        if let Some((why, _)) = &recipient.refusal {
            format!("node {node} has no room for an export: {why}")
        } else if !recipient.is_ready(now) {
            format!(
                "node {node} makes no progress with its export, so check its status, its disk and its connections"
            )
        } else if let Some(export) = self.store.export() {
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

fn progress(done: u64, size: u64) -> String {
    let done = done.min(size);
    let percent = done.saturating_mul(100) / size.max(1);
    format!("{} of {} ({percent} %)", Size(done), Size(size))
}
