//! How the indexes of the core, the log, the snapshots and the applier relate after every turn.
//!
//! ```text
//! log start <= newest snapshot <= given to the applier <= committed <= last entry
//! ```
//!
//! These checks read nothing that another thread changes, and cost little, so every debug build makes them.

use super::Driver;
use crate::network::RaftNetwork;
use crate::wal::Medium;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    #[cfg(debug_assertions)]
    pub(super) fn assert_consistent(&self) {
        // A write that has failed leaves the log behind the core.
        if !self.core.failed()
            && let Some(what) = self.inconsistency()
        {
            panic!("node {} is wrong about {what}", self.context.me.node);
        }
    }

    /// The first subject on which the parts of a driver that has not failed disagree.
    pub(super) fn inconsistency(&self) -> Option<&'static str> {
        let core = &self.core;
        let log = &self.log;
        let in_log = (log.snapshot(), log.last());
        let in_core = (core.log_start(), core.last());
        let snapshot = self.snapshots.newest().map_or(0, |last| last.index);
        let open = core.commit() + 1..=core.last().index;
        let batches = || self.proposals.uncommitted.iter();
        let uncommitted = batches().all(|batch| batch.bytes > 0 && open.contains(&batch.last))
            && batches().map(|batch| batch.bytes).sum::<usize>() == self.proposals.uncommitted_bytes;
        let dispatched = (snapshot..=core.commit()).contains(&self.applying.dispatched)
            && self.applying.backlog.back().is_none_or(|(last, _)| *last == self.applying.dispatched);

        first_false([
            ("its log", in_log == in_core),
            ("its log's start", core.log_start().index <= snapshot),
            ("its commit index", core.commit() <= core.last().index),
            ("its log's commit index", log.commit() >= core.commit()),
            ("what is uncommitted", uncommitted),
            ("what the applier has", dispatched),
        ])
    }
}

/// The first of these statements that is false.
pub(super) fn first_false<const N: usize>(all: [(&'static str, bool); N]) -> Option<&'static str> {
    all.into_iter().find(|(_, holds)| !holds).map(|(what, _)| what)
}
