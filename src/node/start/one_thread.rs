//! A node on its caller's thread, in virtual time: for tests, and to count the instructions of a command.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};

use super::launch::settings;
use super::restore::restore_replica;
use super::restore_error::ReplicaRestoreError;
use crate::concurrency::lock;
use crate::config::limits;
use crate::core::BootstrapMembers;
use crate::network::{EventSink, LocalFacts, PeerAddress, RaftNetwork};
use crate::node::apply::applied::Applied;
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::apply::replica_state::ReplicaState;
use crate::node::apply::state_view::StateView;
use crate::node::context::{ContextParts, NodeContext};
use crate::node::driver::{Driver, Parts, SnapshotParts, SnapshotSink};
use crate::node::inbox::{Inbox, Request};
use crate::node::options::NodeOptions;
use crate::node::untyped::info::MachineInfo;
use crate::snapshot::SnapshotOptions;
use crate::state_machine::StateMachine;
use crate::types::{ClusterId, LogId, Micros, NodeId, ReplicaId};
use crate::wal::{LogIdentity, LogOptions, LogStorage, Medium, MediumEvent};

/// The cluster of these nodes.
pub(crate) const CLUSTER: ClusterId = ClusterId([7; 16]);

type Jobs = Arc<Mutex<VecDeque<ApplyJob>>>;

/// The owner of the log of `node`.
pub(crate) fn identity(node: NodeId) -> LogIdentity {
    LogIdentity { cluster: CLUSTER, node }
}

/// Passes the events of a log to the inbox.
pub(crate) fn log_sink(inbox: &Arc<Inbox>) -> Arc<dyn Fn(MediumEvent) + Send + Sync> {
    let inbox = Arc::clone(inbox);
    Arc::new(move |event| inbox.enqueue(|queues| queues.log.push(event)))
}

/// The context of a node without a listener. `applied` is the entry that `state` reflects, with the log time there.
pub(crate) fn simulated_context<S: StateMachine>(
    me: ReplicaId,
    state: ReplicaState<S>,
    applied: (LogId, Micros),
    options: NodeOptions,
    parts: ContextParts,
) -> NodeContext {
    let view = Arc::new(StateView::new(state, applied));
    NodeContext::new(me, CLUSTER, ([127, 0, 0, 1], 1).into(), options, view, parts)
}

/// A driver, an applier and the jobs between them.
pub(crate) struct OneThread<S: StateMachine, M: Medium, N: RaftNetwork> {
    pub(crate) context: Arc<NodeContext>,
    pub(crate) driver: Driver<M, N>,
    pub(crate) applier: Applier<S>,
    jobs: Jobs,
}

impl<S: StateMachine, M: Medium, N: RaftNetwork> OneThread<S, M, N> {
    /// Starts a node of a cluster of nodes 1 to `nodes`; `plug_in` makes its network. The caller runs the jobs for
    /// snapshots. The node has the setting `large_commands` if its log allows larger entries than by default.
    ///
    /// # Errors
    /// If the log and its snapshots do not fit each other.
    pub(crate) fn start(
        log: LogStorage<M>,
        machine: S,
        inbox: Arc<Inbox>,
        (node, nodes, now): (NodeId, NodeId, Micros),
        (snapshots, snapshot_jobs): (SnapshotOptions, SnapshotSink),
        plug_in: impl FnOnce(ReplicaId, &LocalFacts, EventSink) -> N,
    ) -> Result<Self, ReplicaRestoreError> {
        let me = ReplicaId::new(node, log.incarnation());
        let mut state = ReplicaState::new(machine);
        let large_commands = log.max_entry_bytes() > limits::MAX_ENTRY;
        let newest = MachineInfo::of::<S>().offered(large_commands).pack();
        let restored = restore_replica(&log, &mut state, identity(node), newest)?;

        let facts = restored.facts(0, address(node), String::new());
        let sink: EventSink = {
            let inbox = Arc::clone(&inbox);
            Arc::new(move |events| inbox.deliver(events))
        };
        let network = plug_in(me, &facts, sink);

        let options = NodeOptions {
            log: LogOptions { max_entry_bytes: log.max_entry_bytes(), ..LogOptions::default() },
            snapshots,
            large_commands,
            ..NodeOptions::default()
        };
        let parts = ContextParts { inbox, ..ContextParts::default() };
        let context = Arc::new(simulated_context(me, state, restored.applied, options, parts));

        let jobs = Jobs::default();
        let listed = listed(node, nodes);
        let founding = BootstrapMembers {
            single: listed.is_empty(),
            peer_address: address(node),
            others: listed.iter().map(|peer| peer.node).collect(),
            ..BootstrapMembers::default()
        };

        let driver = Driver::new(Parts {
            core: restored.core(me, settings(&context, &restored), founding, now),
            log,
            network,
            apply: {
                let jobs = Arc::clone(&jobs);
                Box::new(move |job| lock(&jobs).push_back(job))
            },
            context: Arc::clone(&context),
            local_facts: facts,
            has_fixed_address: true,
            listed,
            snapshots: SnapshotParts { stored: restored.stored, unused: restored.unused, jobs: snapshot_jobs },
        });
        Ok(Self { applier: Applier::alone(Arc::clone(&context)), context, driver, jobs })
    }

    pub(crate) fn applied(&self) -> Arc<Applied<S::View>> {
        self.context.applied::<S>()
    }

    #[cfg(test)]
    pub(crate) fn view(&self) -> &StateView<S> {
        self.context.typed_view()
    }

    /// Closes the driver and does the jobs that it left, as the threads of a node do.
    ///
    /// # Errors
    /// If the log does not close cleanly.
    #[cfg(test)]
    pub(crate) fn close(mut self) -> Result<(), crate::wal::LogFailure> {
        let closed = self.driver.close();
        let left = std::mem::take(&mut *lock(&self.jobs));
        for job in left {
            let _ = self.applier.run(job);
        }
        // Handles keep the context, so a caller that has no answer here would wait for ever.
        assert!(self.context.pending.is_empty(), "a caller has no answer");
        closed
    }

    #[cfg(test)]
    pub(crate) fn has_work(&self) -> bool {
        !lock(&self.jobs).is_empty()
    }

    /// The number of entries in the applier's next job.
    #[cfg(test)]
    pub(crate) fn next_entries(&self) -> u64 {
        match lock(&self.jobs).front() {
            Some(ApplyJob::Entries { last, .. }) => last - self.context.applied_index(),
            _ => 0,
        }
    }

    /// Bytes of entries that wait for the applier.
    #[cfg(test)]
    pub(crate) fn backlog(&self) -> usize {
        let bytes = |job: &ApplyJob| match job {
            ApplyJob::Entries { runs, .. } => runs.iter().map(bytes::Bytes::len).sum(),
            _ => 0,
        };
        lock(&self.jobs).iter().map(bytes).sum()
    }

    /// Does one job of the applier. Returns whether there was any.
    pub(crate) fn work(&mut self) -> bool {
        let Some(job) = lock(&self.jobs).pop_front() else {
            return false;
        };
        if let Err(reason) = self.applier.run(job) {
            self.context.inbox.request(Request::Fail(reason.to_string()));
        }
        true
    }
}

fn address(node: NodeId) -> String {
    format!("node-{node}:1")
}

fn listed(node: NodeId, nodes: NodeId) -> Vec<PeerAddress> {
    let others = (1..=nodes).filter(|other| *other != node);
    others.map(|node| PeerAddress { node, incarnation: None, address: address(node) }).collect()
}
