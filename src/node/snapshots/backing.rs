//! Where the state is that lets the log be compacted: in snapshot files, or in a store on disk.

use std::sync::Arc;

use super::action::Action;
use super::store::Store;
use crate::core::SnapshotInput;
use crate::node::apply::applier::ApplyJob;
use crate::node::apply::snapshotter::SnapshotEvent;
use crate::node::context::NodeContext;
use crate::node::events::NodeEvent;
use crate::snapshot::StoredSnapshot;
use crate::types::{LogId, Micros, WriteId};

/// The start decides which one a node has.
pub(super) enum Backing {
    Files(Files),
    Store(Box<Store>),
}

/// The snapshot files of a state in memory.
#[derive(Default)]
pub(super) struct Files {
    /// The newest durable snapshot.
    pub(super) newest: Option<StoredSnapshot>,
    /// The snapshot from which the applier rebuilds its state after a panic. It stays until the next start.
    rebuilt_from: Option<LogId>,
    /// Snapshots that the old log needs until these writes are durable.
    pub(super) old: Vec<(WriteId, LogId)>,
}

impl Backing {
    /// A state in memory was restored from `newest`.
    pub(super) fn new(context: &NodeContext, newest: Option<StoredSnapshot>) -> Self {
        if context.machine.on_disk {
            // A store is synced when it is opened.
            let opened = context.view.latest().filter(|at| at.id.index > 0);
            Self::Store(Box::new(Store::new(opened.map(|at| (at.id, at.time_us)))))
        } else {
            Self::Files(Files { newest, ..Files::default() })
        }
    }

    pub(super) fn store(&self) -> Option<&Store> {
        match self {
            Self::Files(_) => None,
            Self::Store(store) => Some(store),
        }
    }

    pub(super) fn newest_file(&self) -> Option<StoredSnapshot> {
        match self {
            Self::Files(files) => files.newest,
            Self::Store(_) => None,
        }
    }

    /// The entry up to which a start needs no log, and its log time.
    pub(super) fn covered(&self) -> Option<(LogId, Micros)> {
        match self {
            Self::Files(files) => files.newest.map(|stored| (stored.last, stored.time_us)),
            Self::Store(store) => store.durable,
        }
    }

    /// The snapshot for a peer that needs one.
    pub(super) fn for_peers(&self) -> Option<StoredSnapshot> {
        match self {
            Self::Files(files) => files.newest,
            Self::Store(store) => store.export().map(|export| export.snapshot),
        }
    }

    /// The applier's part of a new snapshot.
    pub(super) fn job_to_take(&self, context: &NodeContext) -> ApplyJob {
        match self {
            Self::Files(_) => {
                let inbox = Arc::clone(&context.inbox);
                ApplyJob::Freeze(Box::new(move |frozen| {
                    let event = SnapshotEvent::Frozen(Box::new(frozen));
                    inbox.enqueue(|queues| queues.snapshots.push(event));
                }))
            }
            Self::Store(_) => ApplyJob::Sync,
        }
    }

    /// Returns the newest snapshot file, which then stays until the next start.
    pub(super) fn keep_for_rebuild(&mut self) -> Option<StoredSnapshot> {
        let Self::Files(files) = self else {
            return None;
        };
        files.rebuilt_from = files.newest.map(|stored| stored.last);
        files.newest
    }

    /// Makes `whole` the newest snapshot. The log starts after it once `write` is durable.
    pub(super) fn install(
        &mut self,
        context: &NodeContext,
        write: WriteId,
        whole: StoredSnapshot,
        actions: &mut Vec<Action>,
    ) {
        match self {
            Self::Files(files) => {
                if let Some(before) = files.newest.replace(whole) {
                    // After a power cut now, the log would continue from the old one.
                    files.old.push((write, before.last));
                }
                context.emit(NodeEvent::SnapshotInstalled { last: whole.last });
                actions.push(Action::Apply(ApplyJob::Show));
            }
            Self::Store(store) => {
                store.durable = Some((whole.last, whole.time_us));
                store.imports.push((Some(write), whole));
                actions.push(Action::BeginImport);
                // The file is not kept for peers.
                actions.push(Action::Feed(SnapshotInput::Stored(None)));
            }
        }
    }

    /// The installs that wait for the log or for the store.
    pub(super) fn installs(&self) -> usize {
        match self {
            Self::Files(files) => files.old.len(),
            Self::Store(store) => store.imports.len(),
        }
    }

    /// Whether a start, a rebuild or an import needs the file of this snapshot.
    pub(super) fn needs_file(&self, last: LogId) -> bool {
        match self {
            Self::Files(files) => {
                files.newest.is_some_and(|stored| stored.last == last)
                    || files.rebuilt_from == Some(last)
                    || files.old.iter().any(|(_, old)| *old == last)
            }
            Self::Store(store) => store.imports.iter().any(|(_, export)| export.last == last),
        }
    }
}
