//! What a node says about exports and imports. Only troubles are advice, since programs take advice for a fault.
//!
//! The sentences have no semicolon, which separates them.

use std::sync::atomic::Ordering;

use super::Snapshots;
use super::recipients::Recipient;
use super::store::Store;
use crate::node::facts::Facts;
use crate::snapshot::Size;
use crate::types::{AdviceKind, Micros, NodeId};
use crate::wal::Medium;

impl Snapshots {
    /// The followers about which these sentences say why they get no entries.
    pub(crate) fn export_recipients(&self) -> Vec<NodeId> {
        let stores = self.backing.store().into_iter();
        Vec::from_iter(stores.flat_map(|store| store.recipients.iter()).map(|(node, _)| *node))
    }

    /// Publishes how the copies of a store proceed.
    pub(crate) fn report_copies(&mut self, facts: &Facts<'_, impl Medium>) {
        let Some(store) = self.backing.store() else {
            return;
        };
        let free = facts.log.usable_room().map(|room| room.free);
        self.incoming.update(facts.now, facts.log.last().index, free);
        facts.context.advise_all(AdviceKind::ExportStalls, &self.copy_troubles(store, facts.now));
        facts.context.published().copy_progress = self.copy_progress(store, facts.now);
    }

    fn copy_troubles(&self, store: &Store, now: Micros) -> Vec<String> {
        let sent = store.recipients.iter().filter_map(|(node, recipient)| trouble(now, *node, recipient));
        let own = self.incoming.refusal.iter().map(|why| format!("this node has no room for an export: {why}"));
        sent.chain(own).collect()
    }

    fn copy_progress(&self, store: &Store, now: Micros) -> Option<String> {
        let healthy = store.recipients.iter().filter(|(node, peer)| trouble(now, **node, peer).is_none());
        let mut sentences = Vec::from_iter(healthy.map(|(node, peer)| describe(store, *node, peer)));
        if let Some(arrival) = &self.incoming.arrival {
            let progress = progress(arrival.received, arrival.size);
            sentences.push(format!("this node is receiving an export: {progress}"));
        }
        if let Some((read, size)) = store.import_progress() {
            let progress = progress(read, size);
            sentences.push(format!("this node is importing an export: it has read {progress}"));
        }
        (!sentences.is_empty()).then(|| sentences.join("; "))
    }
}

fn describe(store: &Store, node: NodeId, recipient: &Recipient) -> String {
    if let Some(export) = store.export() {
        let progress = progress(recipient.received, export.snapshot.sum.len);
        format!("node {node} is receiving an export: {progress}")
    } else if let Some(exporting) = &store.exporting {
        let read = Size(exporting.read.load(Ordering::Relaxed));
        format!("this node is exporting its store for node {node}: {read} so far")
    } else {
        format!("node {node} waits for an export of this node's store")
    }
}

fn trouble(now: Micros, node: NodeId, recipient: &Recipient) -> Option<String> {
    if let Some((why, _)) = &recipient.refusal {
        return Some(format!("node {node} has no room for an export: {why}"));
    }
    let remedy = "check its status, its disk and its connections";
    (!recipient.is_ready(now)).then(|| format!("node {node} makes no progress with its export, so {remedy}"))
}

fn progress(done: u64, size: u64) -> String {
    let done = done.min(size);
    let percent = done.saturating_mul(100) / size.max(1);
    format!("{} of {} ({percent} %)", Size(done), Size(size))
}
