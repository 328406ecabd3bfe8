//! The event loop: runs the driver turn by turn until the node stops.
//!
//! The loop is a task of the network's runtime, so that messages reach the driver without a change of thread,
//! or has a runtime of its own.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::sync::mpsc;
use std::time::Duration;

use tokio::runtime::{Builder, Handle};
use tokio::time::{Instant, sleep_until};

use super::apply::applier::ApplyJob;
use super::clock::Now;
use super::context::NodeContext;
use super::driver::{Decoder, Driver};
use super::inbox::Queues;
use super::start::threads::Snapshotters;
use crate::network::RaftNetwork;
use crate::types::Micros;
use crate::wal::Medium;

/// How long a clean shutdown waits for pending proposals.
const DRAIN: Micros = 1_000_000;
/// How long the applier may then go on with committed entries, or with a snapshot.
const APPLY_GRACE: Duration = Duration::from_millis(300);
/// The longest time between two turns.
const LONGEST_SLEEP: Micros = 1_000_000;

const PANICKED: &str = "the driver panicked, which is a bug: acknowledged commands are in the log; restart \
                        the node, and report what it wrote to standard error";

/// Runs the driver until the node stops, in `runtime` if there is one. The driver is made and closed on a thread of its
/// own, since both block.
pub(super) fn start<M: Medium, N: RaftNetwork>(
    driver: impl FnOnce() -> Driver<M, N> + Send + 'static,
    context: Arc<NodeContext>,
    jobs: mpsc::Sender<ApplyJob>,
    snapshotters: Snapshotters,
    runtime: Option<Handle>,
) -> std::io::Result<()> {
    let (own, runtime) = match runtime {
        Some(runtime) => (None, runtime),
        None => {
            let own = Builder::new_current_thread().enable_time().build()?;
            let runtime = own.handle().clone();
            (Some(own), runtime)
        }
    };
    let decoder = Decoder::start(&context)?;
    let name = format!("raft-{}-driver", context.me.node);

    std::thread::Builder::new().name(name).spawn(move || {
        let _cluster = context.labels().span().entered();
        let mut driver = driver();
        driver.set_decoder(decoder);

        let event_loop =
            EventLoop { driver, context: Arc::clone(&context), queues: Queues::default(), stop_at: Micros::MAX };
        let task = runtime.spawn(event_loop.run());
        let ended = match own {
            Some(own) => own.block_on(task),
            None => runtime.block_on(task),
        };

        // The panic hook has reported a panic.
        stop(ended.ok(), context, snapshotters, &jobs);
    })?;
    Ok(())
}

/// Answers everything that waits, closes the log and ends the other threads. `driver` is `None` if it panicked.
pub(super) fn stop<M: Medium, N: RaftNetwork>(
    driver: Option<Driver<M, N>>,
    context: Arc<NodeContext>,
    snapshotters: Snapshotters,
    jobs: &mpsc::Sender<ApplyJob>,
) {
    if driver.is_none() {
        {
            let mut published = context.published();
            published.failure = Some(PANICKED.to_owned());
            published.stopped_at = None;
        }
        context.metrics.failed.set(1.0);
        context.publish_stop();
        context.pending.abandon_after(0);
    }

    // Closing the log takes a while; callers must not wait for it.
    context.inbox.close().refuse();
    snapshotters.stop.store(true, Ordering::Relaxed);
    context.halt_after(if context.killed.load(Ordering::Relaxed) { Duration::ZERO } else { APPLY_GRACE });
    if let Some(Err(error)) = driver.map(Driver::close) {
        tracing::error!(node = context.me.node, %error, "the log did not close cleanly");
    }

    // These threads hold the directory, which another process may open next.
    for thread in snapshotters.threads {
        let _ = thread.join();
    }
    // Events that arrived meanwhile may hold files, and handles keep the inbox.
    drop(context.inbox.close());

    // Once the applier reports the stop, only handles may keep the context and its last view.
    drop(context);
    let _ = jobs.send(ApplyJob::Stop);
}

struct EventLoop<M: Medium, N: RaftNetwork> {
    driver: Driver<M, N>,
    context: Arc<NodeContext>,
    /// Scratch queues, reused to avoid allocations in each turn.
    queues: Queues,
    /// When a shutdown waits no longer for pending proposals.
    stop_at: Micros,
}

impl<M: Medium, N: RaftNetwork> EventLoop<M, N> {
    async fn run(mut self) -> Driver<M, N> {
        self.context.inbox.attach().await;
        let mut timer = pin!(sleep_until(Instant::now()));
        while let Some(sleep) = self.turn() {
            let deadline = Instant::now() + sleep;
            // To wake up too early once is cheaper than to reset the timer at each turn.
            if timer.is_elapsed() || deadline < timer.deadline() {
                timer.as_mut().reset(deadline);
            }
            if !sleep.is_zero() {
                self.context.inbox.wait(timer.as_mut()).await;
            }
            // The network's tasks get their turn, however much arrives.
            tokio::task::yield_now().await;
        }
        self.driver
    }

    /// Lets the driver take one turn. Returns how long it may sleep; `None` once the node is to stop.
    fn turn(&mut self) -> Option<Duration> {
        if self.context.killed.load(Ordering::Relaxed) {
            // The log of an unconfirmed state is not marked as closed.
            self.context.confirmed.store(false, Ordering::Relaxed);
            return None;
        }

        self.context.inbox.take(&mut self.queues);
        let now = Now::read(&self.context.clock);
        let deadline = self.driver.turn(now, &mut self.queues);
        self.context.end_turn();

        if self.driver.stopping() {
            self.stop_at = self.stop_at.min(now.mono + DRAIN);
            let answered = self.context.pending.is_empty() && !self.context.forwarded.any();
            let done = answered && !self.driver.is_transferring();
            if done || now.mono >= self.stop_at {
                return None;
            }
        }

        let left = deadline.min(self.stop_at).saturating_sub(self.context.clock.now());
        Some(Duration::from_micros(left.min(LONGEST_SLEEP)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::RaftRole;
    use crate::network::{InProcessHub, InProcessNetwork};
    use crate::node::driver::SnapshotSink;
    use crate::node::inbox::Request;
    use crate::node::proposal::pending::{PendingProposal, Reply};
    use crate::node::start::one_thread::{OneThread, identity, log_sink};
    use crate::router::RouterStateMachine as Router;
    use crate::types::{EntryKind, NodeId};
    use crate::wal::{LogOptions, LogStorage, Memory, MemoryDisk};

    type Looping = EventLoop<Memory, InProcessNetwork>;

    /// One of two nodes, whose applier does nothing.
    fn node(hub: &InProcessHub, id: NodeId) -> Looping {
        let inbox = Arc::default();
        let medium = Memory::new(&MemoryDisk::new(), log_sink(&inbox));
        let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
        let log = LogStorage::open(medium, identity(id), options).expect("the log opens");
        let snapshots = (Default::default(), Box::new(drop) as SnapshotSink);
        let node = OneThread::start(log, Router::new(), inbox, (id, 2, 0), snapshots, |me, facts, sink| {
            hub.attach(me, facts.clone(), sink)
        });
        let OneThread { driver, context, .. } = node.expect("a state");
        EventLoop { driver, context, queues: Queues::default(), stop_at: Micros::MAX }
    }

    #[test]
    fn a_shutdown_waits_for_pending_proposals_only_and_for_a_second_at_most() {
        for answered in [true, false] {
            let mut node = node(&InProcessHub::default(), 1);
            let (context, reply) = (Arc::clone(&node.context), Reply::Callback(Box::new(drop)));
            let mut proposal = PendingProposal::new(EntryKind::Command, "".into(), reply, Micros::MAX);
            proposal.id.index = 1;
            assert!(node.turn().is_some());

            context.pending.add(std::iter::once(proposal));
            context.inbox.request(Request::Shutdown);
            let earliest = context.clock.now() + 1_000_000;
            assert!(node.turn().is_some());
            assert!((earliest..=context.clock.now() + 1_000_000).contains(&node.stop_at));

            if answered {
                context.pending.abandon_after(0)
            } else {
                node.stop_at = context.clock.now()
            }
            assert_eq!(node.turn(), None, "{answered}");
        }
    }

    #[test]
    fn a_shutdown_waits_for_the_transfer_of_leadership() {
        // On a busy machine a leader may step down just before.
        assert!((0..20).any(|_| shutdown_begins_a_transfer()));
    }

    fn shutdown_begins_a_transfer() -> bool {
        let hub = InProcessHub::default();
        let mut nodes = [1, 2].map(|id| node(&hub, id));
        let leads = |node: &Looping| {
            let role = node.context.published().role;
            role == RaftRole::Leader && node.context.commit_index() > 1
        };

        while !nodes.iter().any(leads) {
            assert!(nodes[0].context.clock.now() < 60_000_000, "no leader");
            std::thread::sleep(Duration::from_millis(1));
            assert!(nodes.iter_mut().all(|node| node.turn().is_some()));
        }

        let leader = nodes.iter_mut().find(|node| leads(node)).expect("found");
        leader.context.inbox.request(Request::Shutdown);
        let waits = leader.turn().is_some();
        assert_eq!(waits, leader.driver.is_transferring());
        waits
    }
}
