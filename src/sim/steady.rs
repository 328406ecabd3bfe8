//! A cluster without faults in one thread, on any medium, to count the instructions of a command from
//! the proposal to the answer, without threads, frame headers, sockets and encryption.

use std::sync::Arc;

use tokio::sync::oneshot;

use crate::error::ProposeError;
use crate::network::{InProcessHub, InProcessNetwork, LocalFacts};
use crate::node::clock::Now;
use crate::node::driver::SnapshotSink;
use crate::node::inbox::{Inbox, Queues};
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::node::start::one_thread::{OneThread, identity, log_sink};
use crate::snapshot::SnapshotOptions;
use crate::state_machine::StateMachine;
use crate::types::{EntryKind, LogIndex, Micros, NodeId};
use crate::wal::{EventSink, LogOptions, LogStorage, Medium};

/// Virtual time within which a cluster must elect a leader, or commit.
const TIMEOUT: Micros = 60_000_000;
/// The wall clock at the start.
const EPOCH: Micros = 1_700_000_000_000_000;

struct Node<S: StateMachine, M: Medium> {
    node: OneThread<S, M, InProcessNetwork>,
    deadline: Micros,
    queues: Queues,
}

/// Runs a cluster without faults in one thread. The driver, the core, the log and the state machine are those of a
/// real node, received entries are verified, and time is virtual.
///
/// The medium must run its own tasks, on the caller's thread if they are to be counted.
pub struct SteadyCluster<S: StateMachine, M: Medium> {
    nodes: Vec<Node<S, M>>,
    now: Micros,
    leader: usize,
    last: LogIndex,
}

// Responses without a type are not `Unpin` by themselves. Nothing here is ever pinned.
impl<S: StateMachine, M: Medium> Unpin for SteadyCluster<S, M> {}

impl<S: StateMachine, M: Medium> SteadyCluster<S, M> {
    /// A new cluster of nodes 1 to `nodes` with a leader.
    ///
    /// # Errors
    /// If a log cannot be opened, or there is no leader within a minute of virtual time.
    pub fn start(
        nodes: NodeId,
        options: &LogOptions,
        machine: impl Fn() -> S,
        mut medium: impl FnMut(NodeId, EventSink) -> M,
    ) -> Result<Self, String> {
        let hub = InProcessHub::default();
        let mut cluster = Self { nodes: Vec::new(), now: 1, leader: 0, last: 0 };

        for id in 1..=nodes {
            let inbox: Arc<Inbox> = Arc::default();
            let medium = medium(id, log_sink(&inbox));
            let log = LogStorage::open(medium, identity(id), options.clone()).map_err(|error| error.to_string())?;
            let plug_in = |me, facts: &LocalFacts, sink| hub.attach(me, facts.clone(), sink);
            let setup = (id, nodes, cluster.now);
            // None is due.
            let snapshots = (SnapshotOptions::default(), Box::new(drop) as SnapshotSink);
            cluster.nodes.push(Node {
                node: OneThread::start(log, machine(), inbox, setup, snapshots, plug_in)
                    .map_err(|why| why.to_string())?,
                deadline: cluster.now,
                queues: Queues::default(),
            });
        }

        let leads = |node: &Node<S, M>| node.node.driver.core().is_leader();
        cluster.run("elects no leader", |cluster| cluster.nodes.iter().any(leads))?;
        cluster.leader = cluster.nodes.iter().position(leads).unwrap_or_default();
        Ok(cluster)
    }

    /// Proposes all commands at once to the leader, and returns the responses once the last one is
    /// there. Followers learn of the commit with the next message.
    ///
    /// # Errors
    /// If one is invalid, or not committed within a minute of virtual time.
    pub fn commit(&mut self, commands: &[S::Command]) -> Result<Vec<S::Response>, String> {
        let mut answers = Vec::with_capacity(commands.len());
        for command in commands {
            let (reply, answer) = oneshot::channel::<Result<S::Response, ProposeError>>();
            let payload = encode::<S>(None, command).map_err(|error| error.to_string())?;
            let deadline = self.now + TIMEOUT;
            let proposal = PendingProposal::new(EntryKind::Command, payload, reply, deadline);
            self.nodes[self.leader].node.context.inbox.propose(proposal);
            answers.push(answer);
        }

        let mut responses = Vec::with_capacity(commands.len());
        let mut answers = answers.into_iter().peekable();
        self.run("does not commit", |_| {
            while let Some(answer) = answers.peek_mut() {
                match answer.try_recv() {
                    Ok(answer) => responses.push(answer),
                    Err(oneshot::error::TryRecvError::Empty) => return false,
                    Err(oneshot::error::TryRecvError::Closed) => {
                        responses.push(Err(ProposeError::ShuttingDown));
                    }
                }
                answers.next();
            }
            true
        })?;

        self.last = self.nodes[self.leader].node.context.applied_index();
        let responses: Result<Vec<_>, _> = responses.into_iter().collect();
        responses.map_err(|error| error.to_string())
    }

    /// Waits until every node has applied everything that was committed, and returns the digest of the
    /// state.
    ///
    /// # Errors
    /// If that takes more than a minute of virtual time, or the digests differ.
    pub fn settle(&mut self) -> Result<u128, String> {
        let last = self.last;
        let done = |node: &Node<S, M>| node.node.context.applied_index() >= last;
        self.run("does not apply", |cluster| cluster.nodes.iter().all(done))?;
        let mut digests = self.nodes.iter().map(|node| node.node.applied().digest);
        let first = digests.next().unwrap_or_default();
        if digests.all(|digest| digest == first) { Ok(first) } else { Err("the nodes' states differ".to_owned()) }
    }

    fn run(&mut self, what: &str, mut done: impl FnMut(&Self) -> bool) -> Result<(), String> {
        let end = self.now + TIMEOUT;
        while self.now < end {
            while self.round() {
                if done(self) {
                    return Ok(());
                }
            }
            let next = self.nodes.iter().map(|node| node.deadline).min();
            self.now = next.unwrap_or(end).clamp(self.now + 1, end);
        }
        Err(format!("the cluster {what} within a minute"))
    }

    /// Whether anything happened.
    fn round(&mut self) -> bool {
        let now = Now { mono: self.now, wall: EPOCH + self.now };
        let mut busy = false;
        for Node { node, deadline, queues } in &mut self.nodes {
            node.context.inbox.take(queues);
            if queues.is_empty() && now.mono < *deadline {
                continue;
            }
            busy = true;
            *deadline = node.driver.turn(now, queues);
            while node.work() {}
        }
        busy
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::router::{Outcome, RouterCommand, RouterStateMachine};
    use crate::wal::{Memory, MemoryDisk};

    #[test]
    fn every_node_of_a_steady_cluster_has_what_was_answered() {
        let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
        let disks = [(); 3].map(|()| MemoryDisk::new());
        let medium = |node: NodeId, sink| Memory::new(&disks[node as usize - 1], sink);
        let mut cluster = SteadyCluster::start(3, &options, RouterStateMachine::new, medium).expect("a leader");

        for round in 2..=4 {
            let commands: Vec<_> = (0..100).map(|nth| RouterCommand::sized(round * 100 + nth, 100, 128)).collect();
            let responses = cluster.commit(&commands).expect("committed");
            let applied = |outcome: &Outcome| matches!(outcome, Outcome::Applied(_));
            assert_eq!(responses.len(), 100);
            assert!(responses.iter().all(|response| applied(&response.outcome)));
        }

        let digest = cluster.settle().expect("equal");
        for Node { node, .. } in &cluster.nodes {
            let applied = node.applied();
            assert_eq!(applied.digest, digest);
            assert_eq!(applied.view.checkpoints.source_offsets.len(), 100);
        }
    }
}
