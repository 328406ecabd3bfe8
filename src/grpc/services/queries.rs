//! Runs the host's queries on threads that may block.
//!
//! Waking a thread costs more than a small query. So a worker answers one waiting query after the other. Any of them may
//! block, so before a worker begins one while others wait, it makes sure that another worker is starting.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard};

use tokio::runtime::Handle;
use tokio::sync::{mpsc, oneshot};
use tonic::Status;

use super::consistency::at;
use super::handlers::Handlers;
use crate::concurrency::lock;
use crate::grpc::deadline::Deadline;
use crate::grpc::server::tonic_errors::with_details;
use crate::grpc::status::{gone, unread};
use crate::node::panics::guarded;
use crate::node::untyped::view::AnyView;
use crate::node::{AnyNode, Applied};
use crate::proto::MachineReadResponse;
use crate::types::LogIndex;

/// The most queries that are answered at a time. Each has a thread and at most one view.
pub(super) const WORKERS: usize = 64;

pub(super) type Answered = Result<MachineReadResponse, Status>;

/// A query whose index the node has applied.
pub(super) struct Query {
    pub(super) bytes: Vec<u8>,
    pub(super) deadline: Deadline,
    pub(super) reply_to: ReplyTo,
}

pub(super) enum ReplyTo {
    Call(oneshot::Sender<Answered>),
    /// With the number by which the stream knows the query.
    Stream(mpsc::UnboundedSender<(u64, Answered)>, u64),
}

impl ReplyTo {
    fn has_left(&self) -> bool {
        match self {
            Self::Call(caller) => caller.is_closed(),
            Self::Stream(stream, _) => stream.is_closed(),
        }
    }

    /// Sending fails only if the caller has given up.
    fn send(self, answered: Answered) {
        match self {
            Self::Call(caller) => drop(caller.send(answered)),
            Self::Stream(stream, ticket) => drop(stream.send((ticket, answered))),
        }
    }
}

pub(super) struct Queries {
    node: AnyNode,
    handlers: Handlers,
    runtime: Handle,
    queue: Mutex<Queue>,
}

/// While a job waits, a worker is starting or there are [`WORKERS`] of them.
#[derive(Default)]
struct Queue {
    jobs: VecDeque<Job>,
    /// The number that the next job gets.
    next_number: u64,
    /// This includes the one that is starting.
    workers: usize,
    /// A worker has been requested, and has not begun a query yet.
    is_starting: bool,
}

struct Job {
    /// Counts the jobs in the order of their arrival.
    number: u64,
    /// The answer has to reflect this entry.
    index: LogIndex,
    query: Query,
}

/// A view that a worker keeps for the jobs that waited when it was opened. Later jobs do not get it, or a steady load of
/// queries would never let the applier have it back.
struct SharedView {
    state: Arc<Applied<AnyView>>,
    /// The number of the first job that came later.
    before: u64,
}

impl Queries {
    /// The workers will be threads of the current runtime.
    pub(super) fn new(node: AnyNode, handlers: Handlers) -> Arc<Self> {
        let queries = Arc::new(Self {
            node,
            handlers,
            runtime: Handle::current(),
            queue: Mutex::default(),
        });
        let in_use = |queries: &Self| {
            let queue = lock(&queries.queue);
            queue.workers + queue.jobs.len()
        };
        (queries.node.budgets_in_use()).declare_budget("queries", &queries, in_use);
        queries
    }

    /// Answers a query from the state that the node has applied by now, or from a later one.
    pub(super) async fn answer(self: &Arc<Self>, bytes: Vec<u8>, deadline: Deadline) -> Answered {
        let (reply, answered) = oneshot::channel();
        self.add([Query {
            bytes,
            deadline,
            reply_to: ReplyTo::Call(reply),
        }]);
        // The job is dropped only if the runtime shuts down.
        answered.await.unwrap_or_else(|_| Err(gone(&self.node)))
    }

    /// As [`answer`](Self::answer), for queries that say where their answers go.
    pub(super) fn add(self: &Arc<Self>, queries: impl IntoIterator<Item = Query>) {
        let index = self.node.applied_index();
        let mut queue = lock(&self.queue);
        for query in queries {
            if queue.jobs.len() == queue.jobs.capacity() {
                // Queries that block for good must not make the queue grow with callers that have given up.
                queue.jobs.retain(|job| !job.query.reply_to.has_left());
                let waiting = queue.jobs.len();
                queue.jobs.reserve(waiting);
            }
            let number = queue.next_number;
            queue.next_number += 1;
            queue.jobs.push_back(Job {
                number,
                index,
                query,
            });
        }
        self.start_worker(queue);
    }

    /// Restores the invariant of the queue.
    fn start_worker(self: &Arc<Self>, mut queue: MutexGuard<'_, Queue>) {
        if queue.jobs.is_empty() || queue.is_starting || queue.workers == WORKERS {
            return;
        }
        queue.is_starting = true;
        queue.workers += 1;
        drop(queue);
        let queries = Arc::clone(self);
        self.runtime.spawn_blocking(move || queries.work());
    }

    /// Answers jobs until none waits.
    fn work(self: Arc<Self>) {
        let mut is_starting = true;
        let mut shared: Option<SharedView> = None;
        while let Some(job) = self.next_job(is_starting) {
            // An older view has to be given back before the wait for the next one.
            shared.take_if(|view| job.number >= view.before || job.index > view.state.id.index);
            let answered = if let Some(view) = &shared {
                self.call_host(&view.state, &job.query.bytes)
            } else if self.handlers.shares_views {
                // Further workers would only wait for the same view, so the next one starts once it is here.
                let opened = self.open_view(job.query.deadline);
                let before = self.begin_query(&mut is_starting);
                opened.and_then(|state| {
                    let view = shared.insert(SharedView { state, before });
                    self.call_host(&view.state, &job.query.bytes)
                })
            } else {
                self.begin_query(&mut is_starting);
                let opened = self.open_view(job.query.deadline);
                opened.and_then(|state| self.call_host(&state, &job.query.bytes))
            };
            job.query.reply_to.send(answered);
        }
        // The view counts against the limit for as long as it is open.
        drop(shared);
        let mut queue = lock(&self.queue);
        queue.workers -= 1;
        self.start_worker(queue);
    }

    /// The next job whose caller still waits. Without one, the worker ends, and so is no longer starting.
    fn next_job(&self, is_starting: bool) -> Option<Job> {
        let mut queue = lock(&self.queue);
        let mut jobs = std::iter::from_fn(|| queue.jobs.pop_front());
        let job = jobs.find(|job| !job.query.reply_to.has_left());
        if job.is_none() && is_starting {
            queue.is_starting = false;
        }
        job
    }

    /// Lets another worker take the jobs that wait behind this one. Returns the number of the next job to come.
    fn begin_query(self: &Arc<Self>, is_starting: &mut bool) -> u64 {
        let mut queue = lock(&self.queue);
        if std::mem::take(is_starting) {
            queue.is_starting = false;
        }
        let next_number = queue.next_number;
        self.start_worker(queue);
        next_number
    }

    /// Waits as a task does. A reader that blocks would be served while the applier waits for its view, and overlapping
    /// queries would then force a copy of the state.
    fn open_view(&self, deadline: Deadline) -> Result<Arc<Applied<AnyView>>, Status> {
        let opening = || self.runtime.block_on(self.node.open_view(deadline.left()));
        // A timer panics once its runtime has shut down.
        let opened = guarded("view", opening).map_err(|_| gone(&self.node))?;
        opened.map_err(|error| unread(&error, &self.node))
    }

    fn call_host(&self, state: &Applied<AnyView>, query: &[u8]) -> Answered {
        let answer = guarded("query", || (self.handlers.answer)(&state.view, query));
        let panicked = |_| Status::internal("the query panicked; see the log of the node");
        Ok(MachineReadResponse {
            answer: answer.map_err(panicked)?.map_err(with_details)?,
            at: Some(at(state)),
        })
    }
}
