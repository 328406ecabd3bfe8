//! What the driver holds of its budgets, for leak tests.

use super::Driver;
use crate::in_use::Used;
use crate::network::RaftNetwork;
use crate::wal::Medium;

impl<M: Medium, N: RaftNetwork> Driver<M, N> {
    /// What is in use, by name, with what handles and client edges declared; all 0 on an idle node. The pattern has
    /// no `..`, so that a new field has to be considered here.
    pub(crate) fn in_use(&self) -> Vec<Used> {
        let Self {
            core,
            log,
            network: _,
            apply: _,
            snapshot_jobs: _,
            context,
            metrics: _,
            local_facts: _,
            outputs,
            scratch,
            deferred,
            kept_appends,
            entries,
            reads,
            readiness: _,
            snapshots,
            log_time: _,
            proposals,
            applying,
            membership,
            transfer,
            health: _,
            next_status: _,
            checked_at: _,
            next_repair_query: _,
            failure: _,
            protocol_log: _,
            stopping: _,
        } = self;

        let writes = log.oldest_unsynced().iter().count() + membership.founding_write.iter().count();
        let mut all = context.in_use.all();
        all.extend(core.in_use());
        all.extend(proposals.in_use());
        all.extend([
            ("entries on their way to the log", entries.len()),
            ("outputs of the core", outputs.len() + scratch.len()),
            ("messages that wait for the disk", deferred.len()),
            ("appends that wait for room", kept_appends.len()),
            ("reads that wait for their index", reads.len()),
            ("snapshots under way", snapshots.in_flight()),
            ("leadership transfers that are waited for", transfer.caller.iter().count()),
            ("leadership transfers under way", usize::from(transfer.begun)),
            ("changes that are waited for", usize::from(membership.is_changing())),
            ("entries for the applier", applying.backlog.len()),
            ("writes that wait for the disk", writes),
        ]);
        all
    }
}
