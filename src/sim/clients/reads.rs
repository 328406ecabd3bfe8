//! Clients that read linearizably, by a lease or through a quorum.

use std::sync::Arc;

use tokio::sync::oneshot;

use super::{Request, TIMEOUT};
use crate::error::ReadError;
use crate::node::context::NodeContext;
use crate::node::inbox::ReadWaiter;
use crate::types::random::Random;
use crate::types::{LogIndex, Micros, NodeId};

/// A read that has not returned.
struct PendingRead {
    request: Request<Result<LogIndex, ReadError>>,
    /// The position of the newest command that was answered or read before this read began.
    floor: u64,
    /// The index that has to be applied first, once it is known.
    index: Option<LogIndex>,
    by_lease: bool,
}

/// A read that may return its node's state now.
pub(crate) struct ReadyRead {
    pub(crate) floor: u64,
    pub(crate) how: &'static str,
}

/// All readers.
pub(crate) struct Readers {
    pending: Vec<PendingRead>,
    random: Random,
    pub(crate) by_quorum: u64,
    pub(crate) by_lease: u64,
}

impl Readers {
    pub(crate) fn new(seed: u64) -> Self {
        Self { pending: Vec::new(), random: Random::named(seed, "readers", 0), by_quorum: 0, by_lease: 0 }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.pending.len()
    }

    /// Draws the node that is read now, if any.
    pub(crate) fn draw(&mut self, nodes: u64) -> Option<NodeId> {
        let reads = self.random.chance(200) && self.pending.len() < 50;
        reads.then(|| 1 + self.random.below(nodes))
    }

    /// Reads at a process: by its lease, if it has one, or else through a quorum.
    pub(crate) fn read(&mut self, context: &Arc<NodeContext>, life: u64, local: Micros, floor: u64) {
        let by_lease = self.random.chance(700);
        let index = context.lease_index(|| local).filter(|_| by_lease);
        let deadline = local + TIMEOUT;
        let (reply, answer) = oneshot::channel();
        let waiter = ReadWaiter { reply, deadline };
        if index.is_none() {
            context.inbox.enqueue(|queues| queues.reads.push(waiter));
        }
        self.pending.push(PendingRead {
            request: Request { node: context.me.node, life, deadline, answer },
            floor,
            index,
            by_lease: index.is_some(),
        });
    }

    /// The reads that may return the state of a process, which is at `applied`.
    pub(crate) fn ready(&mut self, node: NodeId, applied: LogIndex, local: Micros) -> Result<Vec<ReadyRead>, String> {
        let mut ready = Vec::new();
        let mut nth = 0;
        while let Some(read) = self.pending.get_mut(nth) {
            let answer = match read.index {
                None => read.request.poll(node, local)?.map(Result::ok),
                known => (read.request.node == node).then_some(known),
            };
            let Some(index) = answer else {
                nth += 1;
                continue;
            };

            read.index = index;
            let behind = index.is_some_and(|index| index > applied);
            // A removed replica may never apply that much; its reader times out.
            if behind && local <= read.request.deadline {
                nth += 1;
                continue;
            }

            let read = self.pending.swap_remove(nth);
            if read.index.is_some() && !behind {
                let (counter, how) =
                    if read.by_lease { (&mut self.by_lease, "a lease") } else { (&mut self.by_quorum, "a quorum") };
                *counter += 1;
                let floor = read.floor;
                ready.push(ReadyRead { floor, how });
            }
        }
        Ok(ready)
    }

    /// A process died: its pending reads will not return.
    pub(crate) fn died(&mut self, node: NodeId, life: u64) {
        self.pending.retain(|read| !read.request.is_to(node, life));
    }
}
