//! The edge's budget in bytes, which bounds the memory of large requests in progress.
//!
//! A [unary request](request) that does not fit is refused. The [ledger] decides which one that is. A large message
//! of a [stream] waits instead.

mod framing;
mod ledger;
pub(super) mod request;
pub(crate) mod stream;

use std::sync::{Arc, Mutex};

use tokio::sync::{Notify, Semaphore};
use tonic::Status;

use self::ledger::Ledger;
use super::overload::tally::Tally;
use crate::concurrency::lock;
use crate::grpc::status::overloaded;
use crate::in_use::InUse;
use crate::types::Limit;

pub(crate) const DEFAULT_BUDGET: usize = 256 << 20;
/// A request of at most this size is small, and does not count. A larger one reports its progress in such steps, so a
/// trickle of bytes is no progress.
pub(super) const STEP: usize = 64 << 10;

/// The budget of one edge, which all its listeners share.
pub(crate) struct RequestBudget {
    pub(super) limit: usize,
    /// The limit of the edge's own services for one message.
    max_message: usize,
    ledger: Mutex<Ledger>,
    /// Notified when room is freed that could not give way.
    freed: Notify,
    counts_streams: bool,
    /// The bytes that streams may still take.
    for_streams: Arc<Semaphore>,
    /// The streams that wait for those bytes.
    waiting_streams: Tally,
}

impl RequestBudget {
    pub(crate) fn new(limit: usize, max_message: usize, counts_streams: bool, in_use: &InUse) -> Arc<Self> {
        let budget = Arc::new(Self {
            limit,
            max_message,
            ledger: Mutex::new(Ledger::new(limit)),
            freed: Notify::new(),
            counts_streams,
            for_streams: Arc::new(Semaphore::new(Self::part_of_streams(limit))),
            waiting_streams: Tally::default(),
        });
        in_use.declare_budget("bytes of large requests", &budget, |budget| lock(&budget.ledger).total());
        budget
    }

    /// Frees the room of a complete request.
    fn release(&self, size: usize) {
        lock(&self.ledger).complete -= size;
        self.freed.notify_waiters();
    }

    /// A quarter of the budget, as far as a semaphore can give it out at once. With default settings that fits into the
    /// leader's queue, which would refuse further large commands.
    fn part_of_streams(limit: usize) -> usize {
        (limit / 4).clamp(1, Semaphore::MAX_PERMITS.min(u32::MAX as usize))
    }
}

pub(super) fn refusal() -> Status {
    overloaded(Limit::LargeRequests)
}
