//! The queries of one stream of `MachineStreams.Read`.
//!
//! A query waits for its index, then for its turn with the [workers](super::queries), and then for its answer. The
//! queries of one message that ask for the same consistency wait for their index together. That wait begins after all
//! of them have arrived, so they may share a read index. One timer serves all deadlines.
//!
//! A query that expires or is cancelled gets its outcome at once, at whichever of these steps it is.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::stream::{FuturesUnordered, StreamExt};
use rustc_hash::{FxHashMap, FxHashSet};
use tokio::sync::oneshot;
use tokio::task::coop::unconstrained;
use tokio::time::{Instant, Sleep, sleep, sleep_until};
use tonic::Status;

use super::backlog::{Answered, Backlog, Query, StreamedQuery, Ticket};
use super::consistency::Wanted;
use super::handlers::Origin;
use super::inbox::Inbox;
use super::stream_items::{ItemAnswer, OpenCall, Shared, cancelled};
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::founding;
use crate::grpc::server::call_stream::{Calls, InFlight, Outbox};
use crate::grpc::server::caller::Caller;
use crate::proto::ReadItem;

/// How long a stream [gathers](super::backlog) answers at a time.
const GATHERING: Duration = Duration::from_millis(1);

pub(super) struct QueryStream {
    shared: Arc<Shared>,
    inbox: Inbox,
    caller: Caller,
    origin: Origin,
    /// The queries without an outcome. A ticket anywhere else is ignored unless it is here too.
    open: FxHashMap<Ticket, OpenQuery>,
    /// The sum of the lengths of their items.
    bytes: usize,
    last_ticket: Ticket,
    /// One that no open query needs any more ends with `None`.
    index_waits: FuturesUnordered<BoxFuture<'static, Option<IndexWait>>>,
    /// The queries that have their index, and their answers.
    backlog: Arc<Backlog>,
    /// Set exactly while the backlog gathers.
    gathering: Option<Pin<Box<Sleep>>>,
    /// Ends no later than the first expiry of an open query.
    timer: Option<Pin<Box<Sleep>>>,
}

struct OpenQuery {
    call: OpenCall,
    /// The length of its item.
    bytes: usize,
    /// The encoded query, which the workers take.
    query: Vec<u8>,
    origin: Origin,
    wanted: Wanted,
    /// When the caller gives up. The node's waits end a little earlier, at the deadline in `wanted`.
    expiry: Option<Instant>,
    /// The wait for an index lasts while any query holds this. A cancelled long poll must not keep its
    /// place in the node.
    needs_wait: Option<Arc<oneshot::Receiver<()>>>,
}

/// A wait for an index that has ended.
struct IndexWait {
    /// The first one has the earliest deadline, with which the wait was made.
    tickets: Vec<Ticket>,
    reached: Result<(), Status>,
}

impl QueryStream {
    pub(super) fn new(shared: Arc<Shared>, inbox: Inbox, caller: Caller, origin: Origin) -> Self {
        Self {
            shared,
            inbox,
            caller,
            origin,
            open: FxHashMap::default(),
            bytes: 0,
            last_ticket: 0,
            index_waits: FuturesUnordered::new(),
            backlog: Arc::default(),
            gathering: None,
            timer: None,
        }
    }

    fn wait_for_index(&mut self, wanted: Wanted, tickets: Vec<Ticket>) {
        let shared = Arc::clone(&self.shared);
        let (mut needed, need) = oneshot::channel();
        let need = Arc::new(need);
        for ticket in &tickets {
            if let Some(query) = self.open.get_mut(ticket) {
                query.needs_wait = Some(Arc::clone(&need));
            }
        }

        // The task's budget would end in the middle of many waits, and the rest would be polled in vain.
        self.index_waits.push(Box::pin(unconstrained(async move {
            let reached = tokio::select! {
                biased;
                reached = wanted.reach_for(&shared.machine.node, tickets.len()) => reached,
                () = needed.closed() => return None,
            };
            Some(IndexWait { tickets, reached })
        })));
    }

    fn end_index_wait(&mut self, wait: IndexWait, outbox: &mut Outbox) {
        let Err(status) = wait.reached else {
            return self.pass_to_workers(wait.tickets);
        };
        self.answer(wait.tickets[0], Err(status), outbox);
        // The others may have more time, so each waits by itself.
        for &ticket in &wait.tickets[1..] {
            if let Some(query) = self.open.get(&ticket) {
                self.wait_for_index(query.wanted, vec![ticket]);
            }
        }
    }

    /// Adds the queries that have their index to the backlog.
    fn pass_to_workers(&mut self, tickets: Vec<Ticket>) {
        self.backlog.add(tickets.into_iter().filter_map(|ticket| {
            let open = self.open.get_mut(&ticket)?;
            let query = Query {
                bytes: std::mem::take(&mut open.query),
                deadline: open.wanted.deadline,
                origin: open.origin,
                caller: self.caller.clone(),
            };
            Some(StreamedQuery { ticket, query, expiry: open.expiry })
        }));
    }

    fn answer(&mut self, ticket: Ticket, answered: Answered, outbox: &mut Outbox) {
        let Some(query) = self.open.remove(&ticket) else {
            return;
        };
        self.bytes -= query.bytes;
        let reply = answered.map(|response| ItemAnswer { data: Some(response.answer), at: response.at });
        query.call.answer(reply, outbox);
    }

    /// Fails the open queries that `is_over` selects, so that no worker begins them.
    fn withdraw(&mut self, is_over: impl Fn(&OpenQuery) -> bool, status: fn() -> Status, outbox: &mut Outbox) {
        let over = self.open.iter().filter(|(_, query)| is_over(query));
        let over: FxHashSet<_> = over.map(|(ticket, _)| *ticket).collect();
        if over.is_empty() {
            return;
        }
        self.backlog.remove(&over);
        for ticket in over {
            self.answer(ticket, Err(status()), outbox);
        }
        // An idle stream is not polled, so its waits would not notice that they have ended.
        if self.open.is_empty() {
            self.index_waits.clear();
        }
    }

    /// Fails the queries whose time is over, and sets the timer for the next one.
    fn expire(&mut self, outbox: &mut Outbox) {
        let now = Instant::now();
        let is_late = |query: &OpenQuery| query.expiry.is_some_and(|expiry| expiry <= now);
        self.withdraw(is_late, deadline::expired, outbox);
        let next = self.open.values().filter_map(|query| query.expiry).min();
        self.timer = next.map(|expiry| Box::pin(sleep_until(expiry)));
    }

    /// Begins, renews or ends the gathering of answers, with its timer.
    fn gather(&mut self, context: &mut Context<'_>, has_new_queries: bool) {
        self.gathering.take_if(|timer| timer.as_mut().poll(context).is_ready());
        let expects_answers = has_new_queries || self.gathering.is_some();
        if !self.backlog.gather(expects_answers) {
            self.gathering = None;
        } else if self.gathering.is_none() {
            let timer = self.gathering.insert(Box::pin(sleep(GATHERING)));
            if timer.as_mut().poll(context).is_ready() {
                context.waker().wake_by_ref();
            }
        }
    }

    /// Moves every query on as far as it can. Is ready once one has got its outcome.
    fn poll_queries(&mut self, context: &mut Context<'_>, outbox: &mut Outbox) -> Poll<()> {
        let before = self.open.len();
        let mut has_new_queries = false;
        while let Poll::Ready(Some(wait)) = self.index_waits.poll_next_unpin(context) {
            if let Some(wait) = wait {
                has_new_queries = true;
                self.end_index_wait(wait, outbox);
            }
        }
        self.gather(context, has_new_queries);

        while !outbox.is_crowded()
            && let Poll::Ready((ticket, answered)) = self.backlog.poll_answer(context)
        {
            self.answer(ticket, answered, outbox);
        }
        while let Some(timer) = &mut self.timer
            && timer.as_mut().poll(context).is_ready()
        {
            self.expire(outbox);
        }

        self.shared.machine.queries.serve(&self.backlog);
        match self.open.len() < before {
            true => Poll::Ready(()),
            false => Poll::Pending,
        }
    }
}

impl Calls for QueryStream {
    const ACTS_AS_UNARY: bool = true;
    const ARE_COMMANDS: bool = false;

    async fn start(&mut self, items: &[&[u8]], outbox: &mut Outbox) -> Result<(), Status> {
        self.inbox.catch_up().await;
        let has_cancellations = self.inbox.has_cancellations();
        if has_cancellations {
            let inbox = self.inbox.clone();
            let is_cancelled = |query: &OpenQuery| inbox.is_cancelled(query.call.id);
            self.withdraw(is_cancelled, cancelled, outbox);
        }

        let arrival = self.inbox.arrival();
        let room = self.inbox.room();
        let waited = arrival.elapsed();
        let now = Instant::now();
        let method = &self.shared.read_metrics;
        let mut groups = FxHashMap::<_, (Wanted, Vec<Ticket>)>::default();
        let mut first_expiry = None;

        for encoded in items {
            let Some(item) = self.shared.admit::<ReadItem>(encoded, method, outbox) else {
                continue;
            };
            let call = OpenCall { id: item.id, metrics: method.begin(), _room: room.clone() };
            if has_cancellations && self.inbox.is_cancelled(item.id) {
                call.answer(Err(cancelled()), outbox);
                continue;
            }

            let timeout = deadline::of_item(item.timeout_ms);
            let wanted = Wanted {
                options: item.read.unwrap_or_default(),
                founding: founding::from_bytes(&item.founding),
                deadline: Deadline::after(arrival, timeout),
            };

            self.last_ticket += 1;
            let group = groups.entry((wanted.options, wanted.founding));
            let (earliest, tickets) = group.or_insert_with(|| (wanted, Vec::new()));
            tickets.push(self.last_ticket);
            if wanted.deadline < earliest.deadline {
                *earliest = wanted;
                let last = tickets.len() - 1;
                tickets.swap(0, last);
            }

            let expiry = timeout.map(|timeout| now + timeout.saturating_sub(waited));
            first_expiry = first_expiry.into_iter().chain(expiry).min();
            let mut origin = self.origin;
            origin.reads_marks = item.reads_marks;
            let query =
                OpenQuery { call, bytes: encoded.len(), query: item.query, origin, wanted, expiry, needs_wait: None };
            self.bytes += query.bytes;
            self.open.insert(self.last_ticket, query);
        }

        for (wanted, tickets) in groups.into_values() {
            self.wait_for_index(wanted, tickets);
        }
        if let Some(expiry) = first_expiry
            && self.timer.as_ref().is_none_or(|timer| expiry < timer.deadline())
        {
            self.timer = Some(Box::pin(sleep_until(expiry)));
        }
        Ok(())
    }

    async fn finish(&mut self, outbox: &mut Outbox) {
        poll_fn(|context| self.poll_queries(context, outbox)).await;
    }

    fn in_flight(&self) -> InFlight {
        InFlight { count: self.open.len(), bytes: self.bytes }
    }

    fn caller(&self) -> Option<&Caller> {
        Some(&self.caller)
    }
}
