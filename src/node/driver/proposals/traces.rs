//! Updates of the spans of appended commands. See [`trace`](crate::node::proposal::trace).

use std::collections::VecDeque;

use crate::node::proposal::pending::PendingProposals;
use crate::node::proposal::trace::{self, PortableSpan, Trace};
use crate::types::{LogIndex, NodeId, Term, WriteId};

/// Advances the spans of traced commands once they are appended.
#[derive(Debug, Default)]
pub(in crate::node::driver) struct Traces {
    /// The last appended entry that is traced.
    last: LogIndex,
    committed: LogIndex,
    /// Spans of writes that are not durable on this node.
    syncing: VecDeque<(WriteId, PortableSpan)>,
}

impl Traces {
    pub(in crate::node::driver) fn syncing(&self) -> usize {
        self.syncing.len()
    }

    /// An entry is about to be written to the log.
    pub(super) fn appending(&mut self, trace: &mut Trace, term: Term, index: LogIndex) {
        trace.appending(term, index);
        self.last = index;
    }

    /// The entries from `first` on are in the log, by this write.
    pub(in crate::node::driver) fn appended(&mut self, pending: &PendingProposals, first: LogIndex, write: WriteId) {
        if first <= self.last {
            let syncing = &mut self.syncing;
            pending.trace(first, self.last, |trace| {
                syncing.push_back((write, trace.appended()));
            });
        }
    }

    /// The leader's entries are in the log of this node.
    pub(in crate::node::driver) fn replicated(
        &mut self,
        node: NodeId,
        entries: (Term, LogIndex, LogIndex),
        write: WriteId,
    ) {
        let span = trace::follower_sync(node, entries);
        self.syncing.extend(span.map(|span| (write, span)));
    }

    /// This write and all before it are durable.
    pub(in crate::node::driver) fn durable(&mut self, write: WriteId) {
        while self.syncing.pop_front_if(|(of, _)| *of <= write).is_some() {}
    }

    /// Everything up to `index` is committed.
    pub(in crate::node::driver) fn committed(&mut self, pending: &PendingProposals, index: LogIndex) {
        let before = std::mem::replace(&mut self.committed, index);
        if before < self.last {
            pending.trace(before + 1, index, Trace::committed);
        }
    }
}
