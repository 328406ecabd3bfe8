//! Runs the host's queries on threads that may block.
//!
//! Waking a thread costs more than a small query. So a worker answers one waiting query after the other. Any of them
//! may block, so before a worker begins one while others wait, it makes sure that another worker is starting.
//!
//! The threads belong to the host's blocking pool, which may be small. So a worker ends after a time slice, and its
//! successor queues behind the host's tasks.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::task::Waker;
use std::time::Duration;

use tokio::runtime::Handle;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::Status;

use super::backlog::{Answered, Backlog, Query, StreamedQuery, Ticket};
use super::consistency::at;
use super::handlers::Handlers;
use crate::concurrency::lock;
use crate::grpc::deadline::Deadline;
use crate::grpc::details::of_host;
use crate::grpc::server::tonic_errors::with_details;
use crate::grpc::status::{gone, unread};
use crate::node::panics::guarded;
use crate::node::untyped::view::AnyView;
use crate::node::{AnyNode, Applied};
use crate::proto::MachineReadResponse;
use crate::state_machine::with_rules;

/// The most queries that are answered at a time. Each has a thread and at most one view.
const WORKERS: usize = 64;
/// A worker begins no further query after this long.
const TIME_SLICE: Duration = Duration::from_millis(5);

/// An entry of the queue. A stream goes to the end after each of its queries, so it cannot crowd out other callers.
enum Waiting {
    Call(Query, oneshot::Sender<Answered>),
    Stream(Weak<Backlog>),
}

impl Waiting {
    fn has_left(&self) -> bool {
        match self {
            Self::Call(_, caller) => caller.is_closed(),
            Self::Stream(backlog) => backlog.strong_count() == 0,
        }
    }
}

enum ReplyTo {
    Call(oneshot::Sender<Answered>),
    Stream(Weak<Backlog>, Ticket),
}

impl ReplyTo {
    /// The answer is dropped if the caller has given up.
    fn send(self, answered: Answered) {
        match self {
            Self::Call(caller) => drop(caller.send(answered)),
            Self::Stream(backlog, ticket) => {
                if let Some(backlog) = backlog.upgrade() {
                    backlog.answer(ticket, answered);
                }
            }
        }
    }
}

pub(super) struct Queries {
    node: AnyNode,
    handlers: Handlers,
    runtime: Handle,
    /// Locked before any [`Backlog`].
    queue: Mutex<Queue>,
}

/// Unless `waiting` is empty, a worker is starting or there are [`WORKERS`] of them.
#[derive(Default)]
struct Queue {
    waiting: VecDeque<Waiting>,
    /// This includes the one that is starting.
    workers: usize,
    /// A worker has been requested, and has not begun a query yet.
    is_starting: bool,
}

impl Queue {
    /// Whether the invariant needs another worker.
    fn lacks_worker(&self) -> bool {
        debug_assert!(usize::from(self.is_starting) <= self.workers && self.workers <= WORKERS);
        !self.waiting.is_empty() && !self.is_starting && self.workers < WORKERS
    }

    /// The next query whose caller still waits. It adds the streams that have to be woken to `due`.
    fn next_query(&mut self, now: Instant, due: &mut Vec<Waker>) -> Option<(Query, ReplyTo)> {
        loop {
            let stream = match self.waiting.pop_front()? {
                Waiting::Call(_, caller) if caller.is_closed() => continue,
                Waiting::Call(query, caller) => return Some((query, ReplyTo::Call(caller))),
                Waiting::Stream(stream) => stream,
            };
            let Some(backlog) = stream.upgrade() else {
                continue;
            };

            let taken = backlog.take_query(now);
            due.extend(taken.stream);
            if taken.has_more {
                self.waiting.push_back(Waiting::Stream(stream.clone()));
            }
            if let Some(StreamedQuery { ticket, query, .. }) = taken.query {
                return Some((query, ReplyTo::Stream(stream, ticket)));
            }
        }
    }
}

impl Queries {
    /// The workers will be threads of the current runtime.
    pub(super) fn new(node: AnyNode, handlers: Handlers) -> Arc<Self> {
        let queries = Arc::new(Self { node, handlers, runtime: Handle::current(), queue: Mutex::default() });
        let in_use = |queries: &Self| {
            let queue = lock(&queries.queue);
            queue.workers + queue.waiting.len()
        };
        queries.node.context().in_use.declare_budget("queries", &queries, in_use);
        queries
    }

    /// Answers a query from the state that the node has applied by now, or from a later one.
    pub(super) async fn answer(self: &Arc<Self>, query: Query) -> Answered {
        let (reply, answered) = oneshot::channel();
        self.enqueue(Waiting::Call(query, reply));
        // The query is dropped only if the runtime shuts down.
        answered.await.unwrap_or_else(|_| Err(gone(&self.node)))
    }

    /// Queues a stream's backlog if it has work. Call it after adding queries, and after taking answers.
    pub(super) fn serve(self: &Arc<Self>, backlog: &Arc<Backlog>) {
        if backlog.enter_queue() {
            self.enqueue(Waiting::Stream(Arc::downgrade(backlog)));
        }
    }

    fn enqueue(self: &Arc<Self>, waiting: Waiting) {
        let mut queue = lock(&self.queue);
        if queue.waiting.len() == queue.waiting.capacity() {
            // Queries that block for good must not make the queue grow with callers that have given up.
            queue.waiting.retain(|waiting| !waiting.has_left());
            let remaining = queue.waiting.len();
            queue.waiting.reserve(remaining);
        }
        queue.waiting.push_back(waiting);
        self.start_worker(queue);
    }

    /// Restores the invariant of the queue.
    fn start_worker(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>) {
        if !queue.lacks_worker() {
            return;
        }
        queue.is_starting = true;
        queue.workers += 1;
        drop(queue);
        let queries = Arc::clone(self);
        self.runtime.spawn_blocking(move || queries.work());
    }

    /// Answers queries until none waits, or the time slice is over.
    fn work(self: Arc<Self>) {
        let slice_end = std::time::Instant::now() + TIME_SLICE;
        let mut is_starting = true;
        let mut kept: Option<Arc<Applied<AnyView>>> = None;

        while let Some((query, reply_to)) = self.next_query(is_starting) {
            // The applier may be waiting for the view, so it has to be given back before the wait for the next one.
            kept.take_if(|state| !self.node.context().view.is_current(&state.view));
            let answered = if let Some(state) = &kept {
                self.call_host(state, &query)
            } else if self.handlers.shares_views {
                // Further workers would only wait for the same view, so the next one starts once it is here.
                let opened = self.open_view(query.deadline);
                self.begin_query(&mut is_starting);
                opened.and_then(|state| self.call_host(kept.insert(state), &query))
            } else {
                self.begin_query(&mut is_starting);
                self.open_view(query.deadline).and_then(|state| self.call_host(&state, &query))
            };

            reply_to.send(answered);
            if std::time::Instant::now() >= slice_end {
                break;
            }
        }

        // The view counts against the limit for as long as it is open.
        drop(kept);
        let mut queue = lock(&self.queue);
        queue.workers -= 1;
        self.start_worker(queue);
    }

    /// Takes a worker's next query. Without one, the worker ends, and so is no longer starting.
    fn next_query(&self, is_starting: bool) -> Option<(Query, ReplyTo)> {
        let now = Instant::now();
        let mut due = Vec::new();
        let mut queue = lock(&self.queue);
        let next = queue.next_query(now, &mut due);
        if next.is_none() && is_starting {
            queue.is_starting = false;
        }
        drop(queue);
        due.into_iter().for_each(Waker::wake);
        next
    }

    /// Lets another worker take the queries that wait behind this one.
    fn begin_query(self: &Arc<Self>, is_starting: &mut bool) {
        let mut queue = lock(&self.queue);
        if std::mem::take(is_starting) {
            queue.is_starting = false;
        }
        self.start_worker(queue);
    }

    /// Waits as a task does. A reader that blocks would be served while the applier waits for its view, and overlapping
    /// queries would then force a copy of the state.
    fn open_view(&self, deadline: Deadline) -> Result<Arc<Applied<AnyView>>, Status> {
        let opening = || self.runtime.block_on(self.node.open_view(deadline.left()));
        // A timer panics once its runtime has shut down.
        let opened = guarded("view", opening).map_err(|_| gone(&self.node))?;
        opened.map_err(|error| unread(&error, &self.node))
    }

    fn call_host(&self, state: &Applied<AnyView>, query: &Query) -> Answered {
        let ask = || (self.handlers.answer)(&query.caller, &state.view, &query.bytes);
        let answer = with_rules(self.handlers.rules(query.origin), || guarded("query", ask));
        let panicked = |_| Status::internal("the query panicked; see the log of the node");
        let answer = answer.map_err(panicked).flatten().map_err(|status| with_details(of_host(status)))?;
        Ok(MachineReadResponse { answer, at: Some(at(state)) })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_waits_for_one_query_of_each_stream_that_is_still_there() {
        let mut queue = Queue::default();
        let mut stream = |tickets| {
            let backlog = Arc::new(Backlog::with(tickets, None));
            let waiting = Waiting::Stream(Arc::downgrade(&backlog));
            queue.waiting.push_back(waiting);
            backlog
        };

        let _long = stream(10..14);
        drop(stream(20..24));
        let _short = stream(30..32);
        let (reply, _answered) = oneshot::channel();
        queue.waiting.push_back(Waiting::Call(Query::empty(), reply));

        let next = || match queue.next_query(Instant::now(), &mut Vec::new())?.1 {
            ReplyTo::Call(_) => Some(0),
            ReplyTo::Stream(_, ticket) => Some(ticket),
        };
        let order: Vec<_> = std::iter::from_fn(next).collect();
        assert_eq!(order, [10, 30, 0, 11, 31, 12, 13]);
    }
}
