//! The driver's inbox: everything that the network, the log, other threads and callers have for it.

use std::future::Future;
use std::pin::Pin;
use std::sync::{OnceLock, mpsc};
use std::task::{Context, Poll, Waker};

use tokio::sync::oneshot;

use super::apply::snapshotter::SnapshotEvent;
use super::proposal::forwarded::LeaderAnswer;
use super::proposal::open_runs::{OpenRuns, PipelineCommand};
use super::proposal::peer_reply::PeerAnswer;
use super::proposal::pending::PendingProposal;
use super::proposal::short_bytes::Payload;
use super::sync::{AtomicBool, Mutex, MutexGuard, Ordering, PoisonError};
use crate::core::{Change, Versions};
use crate::error::{ChangeError, ProposeError, ReadError, TransferError};
use crate::in_use::Used;
use crate::network::{Forward, ForwardOutcome, NetworkEvent, PeerAddress, Unsent};
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::MediumEvent;

/// A caller of a linearizable read.
pub(crate) struct ReadWaiter {
    /// Receives the index that has to be applied first. The caller may have stopped listening.
    pub(crate) reply: oneshot::Sender<Result<LogIndex, ReadError>>,
    /// When the caller stops waiting, on the driver's clock.
    pub(crate) deadline: Micros,
}

impl ReadWaiter {
    pub(crate) fn answer(self, result: Result<LogIndex, ReadError>) {
        let _ = self.reply.send(result);
    }
}

/// Receives the index of the configuration that a change led to.
pub(crate) type ChangeReply = oneshot::Sender<Result<LogIndex, ChangeError>>;

/// Receives the new leader's number.
pub(crate) type TransferReply = oneshot::Sender<Result<NodeId, TransferError>>;

/// A request to the driver.
pub(crate) enum Request {
    /// Close cleanly.
    Shutdown,
    /// Change the members, if the configuration in force is still the expected one.
    Change { expected: Option<LogIndex>, changes: Vec<Change>, reply: ChangeReply },
    /// Transfer leadership to this member, or to the voter that is furthest along.
    Transfer { to: Option<NodeId>, reply: TransferReply },
    /// Keep the sender for as long as this node leads, and the target of a transfer receives or imports a snapshot.
    AwaitImport(Option<NodeId>, oneshot::Sender<()>),
    /// Have the leader raise the cluster to these versions despite a hold.
    Finalize(Versions),
    /// Send a query to this member.
    Query(NodeId, Forward),
    /// A member has named its peers to this blank node.
    Discovered(Vec<PeerAddress>),
    /// Why this node takes part in no founding, or that it may. The reply is dropped once the node is a member.
    Abstain { why: Option<String>, still_blank: mpsc::Sender<()> },
    /// Take a snapshot that covers everything up to here.
    Snapshot(LogIndex),
    /// A command of `due` was applied, so ask for the next.
    DueApplied,
    /// The state machine has failed.
    Fail(String),
    /// Report what is in use of the driver's budgets.
    InUse(mpsc::Sender<Vec<Used>>),
    /// Put log time this far ahead of the clock. The reply has the log time, if this node leads and that time runs.
    #[cfg(feature = "testing")]
    AdvanceTime(Micros, oneshot::Sender<Option<Micros>>),
}

/// What has arrived since the driver's last turn.
#[derive(Default)]
pub(crate) struct Queues {
    pub(crate) network: Vec<NetworkEvent>,
    pub(crate) log: Vec<MediumEvent>,
    pub(crate) proposals: Vec<PendingProposal>,
    pub(super) runs: OpenRuns,
    /// The leader's answers to proposals that this node forwarded.
    pub(crate) leader_answers: Vec<LeaderAnswer>,
    /// The applier's answers to other nodes. The driver sends them, so that those of a batch leave together.
    pub(crate) peer_answers: Vec<PeerAnswer>,
    pub(crate) reads: Vec<ReadWaiter>,
    pub(crate) requests: Vec<Request>,
    pub(crate) snapshots: Vec<SnapshotEvent>,
    /// The driver is to take a turn although nothing has arrived.
    pub(crate) turn: bool,
    /// The driver takes no more turns.
    closed: bool,
}

impl Queues {
    /// Whether there is nothing to take a turn for.
    pub(crate) fn is_empty(&self) -> bool {
        !self.turn && self.len() == 0
    }

    /// The entries that the proposals would make.
    pub(crate) fn proposed(&self) -> usize {
        self.proposals.len() + self.runs.joined()
    }

    /// Answers everything for a driver that has stopped. None of the new proposals has entered the log.
    pub(crate) fn refuse(self) {
        for proposal in self.proposals {
            proposal.answer(Err(ProposeError::ShuttingDown));
        }
        for answer in self.leader_answers {
            answer.proposal.answer(Err(answer.outcome.into()));
        }
        for (peer, outcome) in self.peer_answers {
            peer.answer(Ok(outcome));
        }
        for reader in self.reads {
            reader.answer(Err(ReadError::Stopped));
        }
        for request in self.requests {
            // The callers of the others see that their replies are dropped.
            if let Request::Query(_, query) = request {
                query.reply.answer(Err(Unsent));
            }
        }
        for event in self.network {
            if let NetworkEvent::Forward { forward, .. } = event {
                forward.reply.answer(Ok(ForwardOutcome::ShuttingDown));
            }
        }
    }

    fn take_all(&mut self) -> Self {
        self.runs.close(&mut self.proposals);
        let closed = self.closed;
        let all = std::mem::take(self);
        self.closed = closed;
        all
    }

    fn len(&self) -> usize {
        let asked = self.proposed() + self.reads.len() + self.requests.len();
        let answers = self.leader_answers.len() + self.peer_answers.len();
        self.network.len() + self.log.len() + self.snapshots.len() + asked + answers
    }
}

/// Collects the driver's input under one lock, so that everything that arrives during a turn costs one wake-up.
#[derive(Default)]
pub(crate) struct Inbox {
    queues: Mutex<Queues>,
    /// The driver sleeps, or is about to: the next arrival wakes it.
    sleeping: AtomicBool,
    driver: OnceLock<Waker>,
}

impl Inbox {
    fn queues(&self) -> MutexGuard<'_, Queues> {
        // A panic while the lock was held cannot leave the vectors half changed.
        self.queues.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Adds to the queues and wakes the driver if it sleeps. Once the driver has stopped, what was added is refused.
    pub(crate) fn enqueue<T>(&self, add: impl FnOnce(&mut Queues) -> T) -> T {
        let mut queues = self.queues();
        let result = add(&mut queues);
        let late = queues.closed.then(|| queues.take_all());
        drop(queues);
        if let Some(late) = late {
            late.refuse();
        }
        self.wake();
        result
    }

    pub(crate) fn propose(&self, proposal: PendingProposal) {
        self.enqueue(|queues| queues.proposals.push(proposal));
    }

    /// Adds a command to a run of its pipeline, if it can and fewer than `limit` commands wait here. The run has woken
    /// the driver already.
    pub(crate) fn join_run(&self, command: &mut PipelineCommand<'_, impl Payload>, limit: usize) -> bool {
        let queues = &mut *self.queues();
        queues.proposed() < limit && queues.runs.join(&mut queues.proposals, command)
    }

    pub(crate) fn request(&self, request: Request) {
        self.enqueue(|queues| queues.requests.push(request));
    }

    /// Adds what the network has received.
    pub(crate) fn deliver(&self, events: &mut Vec<NetworkEvent>) {
        self.enqueue(|queues| queues.network.append(events));
    }

    /// Has the driver take a turn after the present one.
    pub(crate) fn request_turn(&self) {
        self.enqueue(|queues| queues.turn = true);
    }

    fn wake(&self) {
        let order = Ordering::SeqCst;
        if self.sleeping.load(order)
            && self.sleeping.compare_exchange(true, false, order, order).is_ok()
            && let Some(driver) = self.driver.get()
        {
            driver.wake_by_ref();
        }
    }

    /// Makes the calling task the one to wake.
    pub(crate) async fn attach(&self) {
        let attach = |context: &mut Context<'_>| {
            let _ = self.driver.set(context.waker().clone());
            Poll::Ready(())
        };
        std::future::poll_fn(attach).await;
    }

    /// Refuses everything from here on, and returns what the driver has not taken.
    pub(crate) fn close(&self) -> Queues {
        let mut queues = self.queues();
        queues.closed = true;
        queues.take_all()
    }

    pub(crate) fn len(&self) -> usize {
        self.queues().len()
    }

    /// Takes everything, and leaves the emptied vectors of `into` behind for reuse.
    pub(crate) fn take(&self, into: &mut Queues) {
        into.turn = false;
        debug_assert!(into.is_empty());
        std::mem::swap(&mut *self.queues(), into);
        into.runs.close(&mut into.proposals);
    }

    /// Waits until something arrives or `timer` ends.
    pub(crate) async fn wait(&self, mut timer: Pin<&mut impl Future<Output = ()>>) {
        self.sleeping.store(true, Ordering::SeqCst);
        std::future::poll_fn(|context| {
            let woken = !self.sleeping.load(Ordering::SeqCst);
            if woken || !self.queues().is_empty() {
                return Poll::Ready(());
            }
            timer.as_mut().poll(context)
        })
        .await;
        self.sleeping.store(false, Ordering::SeqCst);
    }
}
