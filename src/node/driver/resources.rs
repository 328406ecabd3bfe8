//! What the driver holds of its budgets, for tests of what is given back.

use super::Driver;
use crate::in_use::Used;
use crate::network::RaftNetwork;
use crate::state_machine::StateMachine;
use crate::wal::Medium;

impl<S: StateMachine, M: Medium, N: RaftNetwork> Driver<S, M, N> {
    /// What is in use, by name, with what handles and client edges declared; all 0 on an idle node. The pattern has
    /// no `..`, so that a new field has to be considered here.
    pub(crate) fn in_use(&self) -> Vec<Used> {
        let Self {
            core,
            log,
            network: _,
            apply: _,
            shared,
            metrics: _,
            most_queued: _,
            facts: _,
            listed: _,
            outputs,
            scratch,
            deferred,
            queued,
            queued_deadline: _,
            peer_streams,
            leader_applied: _,
            discovery: _,
            admission: _,
            entries,
            reads,
            readiness: _,
            snapshots,
            skips: _,
            log_time: _,
            next_due: _,
            disk_stalls: _,
            transfer,
            transferring,
            change,
            auto_join: _,
            entry_at_start: _,
            founding_write,
            next_repair_query: _,
            next_status: _,
            dispatched: _,
            backlog,
            uncommitted,
            uncommitted_bytes,
            traces,
            advice: _,
            failure: _,
            stopping: _,
            trouble: _,
        } = self;
        let room = queued.len() + entries.len();
        let writes = log.oldest_unsynced().iter().count() + founding_write.iter().count();
        let (sequences, transfers) = (peer_streams.held(), transfer.iter().count());
        let mut all = shared.in_use.all();
        all.extend(core.in_use());
        all.extend([
            ("outputs of the core", outputs.len() + scratch.len()),
            ("messages that wait for the disk", deferred.len()),
            ("proposals that wait for room", room),
            ("sequences of other nodes that proposals wait in", sequences),
            ("reads that wait for their index", reads.len()),
            ("snapshots under way", snapshots.under_way()),
            ("leadership transfers that are waited for", transfers),
            ("leadership transfers under way", usize::from(*transferring)),
            ("changes that are waited for", change.iter().count()),
            ("entries for the applier", backlog.len()),
            ("uncommitted proposals", uncommitted.len()),
            ("uncommitted bytes", *uncommitted_bytes),
            ("spans of syncs", traces.syncing()),
            ("writes that wait for the disk", writes),
        ]);
        all
    }
}
