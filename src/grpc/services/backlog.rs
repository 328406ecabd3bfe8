//! What a stream of queries shares with the [workers](super::queries): the queries that wait for a worker, and the
//! answers that the stream has not taken yet.
//!
//! Waking the stream for each answer would cost more than a small query, and would make as many messages. So a stream
//! may *gather*: it is then not woken while workers can begin further queries of it. Since those may all block, a
//! stream gathers only until a timer of its own ends.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::task::{Context, Poll, Waker};

use rustc_hash::FxHashSet;
use tokio::time::Instant;
use tonic::Status;

use super::handlers::Origin;
use crate::concurrency::lock;
use crate::grpc::deadline::Deadline;
use crate::grpc::server::caller::Caller;
use crate::proto::MachineReadResponse;

/// No further query of a stream begins while this many bytes of its answers wait. A caller that does not read takes
/// this much memory, and that for the answers of the queries that have begun.
const MAX_ANSWER_BYTES: usize = 1 << 20;

/// Names a query within its stream, since the caller's ids may repeat.
pub(super) type Ticket = u64;

pub(super) type Answered = Result<MachineReadResponse, Status>;

/// A query whose index the node has applied.
pub(super) struct Query {
    pub(super) bytes: Vec<u8>,
    pub(super) deadline: Deadline,
    pub(super) origin: Origin,
    pub(super) caller: Caller,
}

pub(super) struct StreamedQuery {
    pub(super) ticket: Ticket,
    pub(super) query: Query,
    /// When the caller gives up. No worker begins it after that, and the stream's timer answers it.
    pub(super) expiry: Option<Instant>,
}

impl StreamedQuery {
    fn has_expired(&self, now: Instant) -> bool {
        self.expiry.is_some_and(|expiry| expiry <= now)
    }
}

#[derive(Default)]
pub(super) struct Backlog(Mutex<State>);

#[derive(Default)]
struct State {
    queries: VecDeque<StreamedQuery>,
    answers: VecDeque<(Ticket, Answered)>,
    /// The sum of the sizes of `answers`.
    answer_bytes: usize,
    /// The backlog is in the workers' queue, which has it at most once.
    is_queued: bool,
    is_gathering: bool,
    /// The stream's waker, from a poll that found no answer until the stream is woken.
    waker: Option<Waker>,
}

impl State {
    /// Whether a worker may begin a query.
    fn has_work(&self) -> bool {
        !self.queries.is_empty() && self.answer_bytes < MAX_ANSWER_BYTES
    }

    fn take_waker_if_due(&mut self) -> Option<Waker> {
        let waits_for_more = self.is_gathering && self.has_work();
        let is_due = !self.answers.is_empty() && !waits_for_more;
        self.waker.take_if(|_| is_due)
    }
}

/// What a worker finds in a backlog.
pub(super) struct Taken {
    pub(super) query: Option<StreamedQuery>,
    /// The worker has to put the backlog back into the queue.
    pub(super) has_more: bool,
    /// The worker has to wake the stream before it begins the query.
    pub(super) stream: Option<Waker>,
}

/// # For the stream
impl Backlog {
    pub(super) fn add(&self, queries: impl IntoIterator<Item = StreamedQuery>) {
        lock(&self.0).queries.extend(queries);
    }

    /// Removes queries that have got their outcome without a worker.
    pub(super) fn remove(&self, tickets: &FxHashSet<Ticket>) {
        let mut state = lock(&self.0);
        state.queries.retain(|query| !tickets.contains(&query.ticket));
    }

    /// Marks the backlog as queued if it has work and is not. Returns whether it has to be put into the queue now.
    pub(super) fn enter_queue(&self) -> bool {
        let mut state = lock(&self.0);
        let enters = !state.is_queued && state.has_work();
        state.is_queued |= enters;
        enters
    }

    /// Gathers if several queries wait, and answers have come or are expected. So no timer runs on while all workers
    /// block. Returns whether it gathers. Nothing wakes the stream for the answers so far, so poll for them afterwards.
    pub(super) fn gather(&self, expects_answers: bool) -> bool {
        let mut state = lock(&self.0);
        let is_moving = expects_answers || !state.answers.is_empty();
        state.is_gathering = is_moving && state.queries.len() > 1;
        state.is_gathering
    }

    pub(super) fn poll_answer(&self, context: &Context<'_>) -> Poll<(Ticket, Answered)> {
        let mut state = lock(&self.0);
        let Some((ticket, answered)) = state.answers.pop_front() else {
            state.waker = Some(context.waker().clone());
            return Poll::Pending;
        };
        state.answer_bytes -= size(&answered);
        Poll::Ready((ticket, answered))
    }
}

/// # For the workers
impl Backlog {
    /// Takes the next query, for a worker that has removed the backlog from the queue.
    pub(super) fn take_query(&self, now: Instant) -> Taken {
        let mut state = lock(&self.0);
        let mut query = None;
        while query.is_none() && state.has_work() {
            query = state.queries.pop_front().filter(|query| !query.has_expired(now));
        }
        state.is_queued = state.has_work();
        Taken { query, has_more: state.is_queued, stream: state.take_waker_if_due() }
    }

    pub(super) fn answer(&self, ticket: Ticket, answered: Answered) {
        let mut state = lock(&self.0);
        state.answer_bytes += size(&answered);
        state.answers.push_back((ticket, answered));
        let stream = state.take_waker_if_due();
        drop(state);
        if let Some(stream) = stream {
            stream.wake();
        }
    }
}

fn size(answered: &Answered) -> usize {
    match answered {
        Ok(response) => response.answer.capacity(),
        Err(status) => status.message().len() + status.details().len(),
    }
}

#[cfg(test)]
impl Query {
    pub(super) fn empty() -> Self {
        Self { bytes: Vec::new(), deadline: Deadline::default(), origin: Origin::default(), caller: Caller::plain() }
    }
}

#[cfg(test)]
impl Backlog {
    /// A backlog of queries that expire at `expiry`.
    pub(super) fn with(tickets: std::ops::Range<Ticket>, expiry: Option<Instant>) -> Self {
        let backlog = Self::default();
        backlog.add(tickets.map(|ticket| StreamedQuery { ticket, query: Query::empty(), expiry }));
        backlog
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    fn next(backlog: &Backlog) -> Option<Ticket> {
        Some(backlog.take_query(Instant::now()).query?.ticket)
    }

    fn poll(backlog: &Backlog) -> Poll<Ticket> {
        let context = Context::from_waker(Waker::noop());
        backlog.poll_answer(&context).map(|(ticket, _)| ticket)
    }

    fn was_woken(backlog: &Backlog) -> bool {
        lock(&backlog.0).waker.is_none()
    }

    #[test]
    fn a_backlog_is_queued_once_and_its_queries_begin_only_until_they_expire() {
        let now = Instant::now();
        let expiry = now + Duration::from_secs(1);
        let backlog = Backlog::with(0..3, Some(expiry));
        assert!(backlog.enter_queue());
        let taken = backlog.take_query(now);
        assert!(taken.query.is_some() && taken.has_more);
        assert!(!backlog.enter_queue());
        let taken = backlog.take_query(expiry);
        assert!(taken.query.is_none() && !taken.has_more);
    }

    #[test]
    fn a_stream_that_gathers_is_woken_when_its_last_query_is_taken() {
        for gathers in [false, true] {
            let backlog = Backlog::with(0..2, None);
            assert_eq!(backlog.gather(gathers), gathers);
            assert!(poll(&backlog).is_pending());
            assert_eq!(next(&backlog), Some(0));
            assert!(!was_woken(&backlog));
            backlog.answer(0, Ok(MachineReadResponse::default()));
            assert_eq!(was_woken(&backlog), !gathers);
            assert_eq!(backlog.take_query(Instant::now()).stream.is_some(), gathers);
        }
    }

    #[test]
    fn queries_wait_until_the_stream_has_taken_a_large_answer_or_error() {
        let answer = MachineReadResponse { answer: vec![0; MAX_ANSWER_BYTES], at: None };
        let error = Status::not_found("a".repeat(MAX_ANSWER_BYTES));
        for large in [Ok(answer), Err(error)] {
            let backlog = Backlog::with(0..2, None);
            assert!(backlog.gather(true) && backlog.enter_queue());
            assert!(poll(&backlog).is_pending());
            assert_eq!(next(&backlog), Some(0));
            backlog.answer(0, large);
            assert!(was_woken(&backlog));
            assert_eq!(next(&backlog), None);
            assert!(!backlog.enter_queue());
            assert_eq!(poll(&backlog), Poll::Ready(0));
            assert!(backlog.enter_queue());
            assert_eq!(next(&backlog), Some(1));
        }
    }
}
