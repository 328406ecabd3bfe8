//! A stream of calls to one node, whose outcomes arrive in any order.

use std::collections::VecDeque;
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::Status;
use tonic::transport::Channel;

use super::codec::{Items, open};
use crate::client::error::NO_ANSWER;
use crate::concurrency::lock;
use crate::grpc::{certainty, detail, founding};
use crate::in_use::InUse;
use crate::proto::fields::FieldWriter;
use crate::proto::{Certainty, ReplicaFailed};
use crate::types::Incarnation;

/// How long a stream whose calls all have their outcomes waits for the node to end it.
const END_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval at which deadlines are checked while calls wait for an outcome.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// Reads the messages that a node sends on a stream.
pub(in crate::client) trait OutcomeReader: Send + 'static {
    type Message: prost::Message + Default + 'static;
    type Outcome: Send + 'static;

    /// Whether the stream's method can cancel single calls.
    const CAN_CANCEL: bool;

    /// Whether further outcomes of the same call follow this one.
    fn is_part(_: &Self::Outcome) -> bool {
        false
    }

    /// The outcomes that this message completes, with the ids of their calls.
    fn read(
        &mut self,
        message: Self::Message,
        founding: Option<Incarnation>,
    ) -> impl Iterator<Item = (u64, Self::Outcome)>;
}

/// The result of sending a call once.
#[derive(Debug)]
pub(in crate::client) enum StreamOutcome<T> {
    /// What the node has reported.
    Answered(T),
    /// What the node has reported of some commands of a run, whose further outcomes the call waits for.
    Part(T, SentCall<T>),
    /// The stream broke, or the deadline passed, after the call may have been started.
    Lost(String),
    /// The stream ended, and the node has certainly not started the call.
    NotStarted(String),
    /// There is no outcome yet, and the caller has asked to be told so by now.
    Overdue(SentCall<T>),
}

/// A call that waits for its outcome. Dropping it cancels the call, if its stream can do that.
#[derive(Debug)]
pub(in crate::client) struct SentCall<T> {
    outcome: oneshot::Receiver<StreamOutcome<T>>,
    /// The call's stream and its id there, while that stream may have a waiter for it.
    waits_at: Option<(Arc<Shared<T>>, u64)>,
}

impl<T> Drop for SentCall<T> {
    fn drop(&mut self) {
        if let Some((shared, id)) = self.waits_at.take() {
            shared.give_up(id);
        }
    }
}

impl<T> SentCall<T> {
    pub(in crate::client) async fn outcome(mut self) -> StreamOutcome<T> {
        let outcome = (&mut self.outcome).await;
        self.waits_at = None;
        outcome.unwrap_or_else(|_| StreamOutcome::Lost("the stream has ended".to_owned()))
    }

    /// As [`outcome`](Self::outcome), with a timer of its own. The stream's timer is coarse, and runs on a runtime that
    /// may be idle.
    pub(in crate::client) async fn outcome_by(self, until: Instant) -> StreamOutcome<T> {
        let outcome = tokio::time::timeout_at(until, self.outcome()).await;
        outcome.unwrap_or_else(|_| StreamOutcome::Lost(NO_ANSWER.to_owned()))
    }
}

/// The handle of a stream. When it is dropped, the stream takes no more calls and ends with its last outcome.
#[derive(Debug)]
pub(in crate::client) struct CallStream<T>(Arc<Shared<T>>);

impl<T> Drop for CallStream<T> {
    fn drop(&mut self) {
        self.0.state().closed = true;
        self.0.wake();
    }
}

/// Ends all waits when the stream's task ends, also if its runtime drops it.
struct BreakOnDrop<T>(Arc<Shared<T>>);

impl<T> Drop for BreakOnDrop<T> {
    fn drop(&mut self) {
        self.0.abort("the stream has ended", Certainty::Unknown);
    }
}

/// State shared by the handle, the connection and the stream's task. It is locked once per sent call and once per
/// received message.
#[derive(Debug)]
struct Shared<T> {
    /// Why the stream broke. It is set with the lock held, and can be read without.
    broken: OnceLock<String>,
    /// Set when the node accepts the stream, unless its release names no founding.
    founding: OnceLock<Incarnation>,
    state: Mutex<State<T>>,
    /// Wakes the task that checks deadlines.
    sweeper_wakeup: Notify,
}

#[derive(Debug)]
struct State<T> {
    /// Messages that the connection has not taken yet.
    outgoing: VecDeque<Items>,
    /// The number of calls that the connection has taken. Ids start at 0, so those from here on are unsent.
    sent_count: u64,
    /// The number of outcomes that have arrived, including those for which no caller waited any more.
    answered_count: u64,
    /// Size of the last message, used as the capacity of the next one.
    last_message_len: usize,
    /// The waker of the connection while it waits for a message.
    connection: Option<Waker>,
    /// Whether the connection has waited since its last poll.
    slept: bool,
    /// Calls that wait for their outcome, by id.
    waiting: FxHashMap<u64, Waiter<T>>,
    sweeper_sleeps: bool,
    /// The handle is dropped.
    closed: bool,
    /// As [`OutcomeReader::CAN_CANCEL`].
    can_cancel: bool,
}

#[derive(Debug)]
struct Waiter<T> {
    reply: oneshot::Sender<StreamOutcome<T>>,
    overdue: Option<Instant>,
    until: Instant,
}

impl<T: Send + 'static> CallStream<T> {
    /// Begins to open a stream to the method at `path`. It takes calls at once. The receiver gets the error if the node
    /// does not accept the stream, and is closed if it does.
    pub(in crate::client) fn open<R: OutcomeReader<Outcome = T>>(
        channel: Channel,
        path: &'static str,
        reader: R,
        in_use: &InUse,
    ) -> (Self, oneshot::Receiver<Status>) {
        let shared = Arc::new(Shared::new(R::CAN_CANCEL));
        in_use.declare_budget("calls without an answer", &shared, Shared::held);
        let (refuse, refusal) = oneshot::channel();
        let stream = Self(Arc::clone(&shared));
        let ends_waits = BreakOnDrop(Arc::clone(&shared));

        tokio::spawn(async move {
            let _ends_waits = ends_waits;
            let mut reading = pin!(read_outcomes(&shared, channel, path, reader, refuse));
            tokio::select! {
                () = &mut reading => {}
                // If callers have left without their outcomes, dropping the stream cancels their calls.
                () = sweep_deadlines(&shared) => if shared.is_answered() {
                    let _ = tokio::time::timeout(END_TIMEOUT, reading).await;
                }
            }
        });
        (stream, refusal)
    }

    /// Whether a node has accepted the stream. Only the founding shows that, since tonic also takes a proxy's page of
    /// error for the start of a response.
    pub(in crate::client) fn is_accepted(&self) -> bool {
        self.founding().is_some()
    }

    /// The founding that the node has named, which is [`Incarnation::NONE`] if it was in no cluster yet.
    pub(in crate::client) fn founding(&self) -> Option<Incarnation> {
        self.0.founding.get().copied()
    }

    pub(in crate::client) fn is_open(&self) -> bool {
        self.0.broken.get().is_none()
    }

    /// Sends a call, whose fields after the id `write` writes. Its wait ends at the latest [`SWEEP_INTERVAL`] after
    /// `until`, and is interrupted once at `overdue`.
    pub(in crate::client) fn send(
        &self,
        write: impl FnOnce(&mut FieldWriter<'_>),
        overdue: Option<Instant>,
        until: Instant,
    ) -> SentCall<T> {
        let (reply, outcome) = oneshot::channel();
        let waiter = Waiter { reply, overdue, until };
        let id = self.0.submit(write, waiter);
        SentCall { outcome, waits_at: id.map(|id| (Arc::clone(&self.0), id)) }
    }
}

impl<T> State<T> {
    /// Adds an item to the last message with room, and returns its id.
    fn write(&mut self, write: impl FnOnce(&mut FieldWriter<'_>)) -> u64 {
        let first = match self.outgoing.back_mut() {
            Some(items) if !items.is_full() => return items.push(write),
            Some(items) => items.next(),
            None => self.sent_count,
        };
        let mut items = Items::new(first, self.last_message_len);
        let id = items.push(write);
        self.outgoing.push_back(items);
        id
    }

    /// Tells the node that a call has no waiter any more. An unsent item travels with its cancellation, so
    /// it cannot start.
    fn cancel(&mut self, id: u64) {
        if !self.can_cancel {
            return;
        }
        if self.outgoing.is_empty() {
            self.outgoing.push_back(Items::new(self.sent_count, 0));
        }
        let nth = self.outgoing.partition_point(|items| items.next() <= id);
        self.outgoing[nth].cancel(id);
    }
}

impl<T> Shared<T> {
    fn new(can_cancel: bool) -> Self {
        let state = State {
            outgoing: VecDeque::new(),
            sent_count: 0,
            answered_count: 0,
            last_message_len: 0,
            connection: None,
            slept: false,
            waiting: FxHashMap::default(),
            sweeper_sleeps: false,
            closed: false,
            can_cancel,
        };
        Self {
            broken: OnceLock::new(),
            founding: OnceLock::new(),
            state: Mutex::new(state),
            sweeper_wakeup: Notify::new(),
        }
    }

    /// Whether no further message can follow. A call that waits may still need its cancellation.
    fn is_complete(&self, state: &State<T>) -> bool {
        self.broken.get().is_some() || state.closed && (!state.can_cancel || state.waiting.is_empty())
    }

    /// Whether the node has answered every call.
    fn is_answered(&self) -> bool {
        let state = self.state();
        state.outgoing.is_empty() && state.answered_count >= state.sent_count
    }

    fn state(&self) -> MutexGuard<'_, State<T>> {
        lock(&self.state)
    }

    /// Number of unsent messages and waiting calls.
    fn held(&self) -> usize {
        let state = self.state();
        state.outgoing.len() + state.waiting.len()
    }

    /// Wakes the connection and the task that checks deadlines.
    fn wake(&self) {
        self.wake_connection();
        self.sweeper_wakeup.notify_one();
    }

    fn wake_connection(&self) {
        let connection = self.state().connection.take();
        if let Some(connection) = connection {
            connection.wake();
        }
    }

    /// Returns the id of the call, unless it has its outcome already.
    fn submit(&self, write: impl FnOnce(&mut FieldWriter<'_>), waiter: Waiter<T>) -> Option<u64> {
        let mut state = self.state();
        if let Some(why) = self.broken.get() {
            // An error means that the caller has given up, here and below.
            let _ = waiter.reply.send(StreamOutcome::NotStarted(why.clone()));
            return None;
        }

        let id = state.write(write);
        state.waiting.insert(id, waiter);
        let connection = state.connection.take();
        let sweeper = std::mem::take(&mut state.sweeper_sleeps);
        drop(state);

        if let Some(connection) = connection {
            connection.wake();
        }
        if sweeper {
            self.sweeper_wakeup.notify_one();
        }
        Some(id)
    }

    /// Ends the wait of a call whose caller has left.
    fn give_up(&self, id: u64) {
        let mut state = self.state();
        let Some(waiter) = state.waiting.remove(&id) else {
            return;
        };
        state.cancel(id);
        drop(state);
        drop(waiter);
        self.wake_connection();
    }

    /// The next message; its items count as sent. `None` once no further one can follow.
    fn take(&self, context: &Context<'_>) -> Poll<Option<Items>> {
        let mut state = self.state();
        if std::mem::take(&mut state.slept) && !state.outgoing.is_empty() {
            // Tasks that run before the next poll may add more calls to the message.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }

        if let Some(items) = state.outgoing.pop_front() {
            state.sent_count = items.next();
            state.last_message_len = items.len();
            return Poll::Ready(Some(items));
        }
        if self.is_complete(&state) {
            return Poll::Ready(None);
        }

        state.connection = Some(context.waker().clone());
        state.slept = true;
        Poll::Pending
    }

    fn deliver(self: &Arc<Self>, outcomes: impl Iterator<Item = (u64, T)>, is_part: impl Fn(&T) -> bool) {
        // Reading a part of a large outcome may copy much, so that is done before the lock is taken.
        let outcomes: Vec<_> = outcomes.collect();
        let mut state = self.state();
        let caller_of = |(id, outcome): &(u64, T)| {
            if is_part(outcome) {
                let (reply, later) = self.interrupt(*id, state.waiting.get_mut(id)?);
                return Some((reply, Some(later)));
            }
            state.answered_count += 1;
            Some((state.waiting.remove(id)?.reply, None))
        };
        let callers: Vec<_> = outcomes.iter().map(caller_of).collect();
        let is_complete = self.is_complete(&state);
        // A woken caller may submit again at once, from another thread.
        drop(state);

        if is_complete {
            self.wake_connection();
        }
        for (caller, (_, outcome)) in callers.into_iter().zip(outcomes) {
            match caller {
                Some((reply, Some(later))) => _ = reply.send(StreamOutcome::Part(outcome, later)),
                Some((reply, None)) => _ = reply.send(StreamOutcome::Answered(outcome)),
                None => {}
            }
        }
    }

    /// Takes the way to a caller whose call goes on. Returns it with the call's next wait, whose drop takes the lock.
    fn interrupt(
        self: &Arc<Self>,
        id: u64,
        waiter: &mut Waiter<T>,
    ) -> (oneshot::Sender<StreamOutcome<T>>, SentCall<T>) {
        let (reply, outcome) = oneshot::channel();
        (std::mem::replace(&mut waiter.reply, reply), SentCall { outcome, waits_at: Some((Arc::clone(self), id)) })
    }

    /// Waits until a call waits for an outcome. Returns false once the stream has ended.
    async fn has_waiting(&self) -> bool {
        loop {
            {
                let mut state = self.state();
                if !state.waiting.is_empty() {
                    return true;
                }
                if state.closed || self.broken.get().is_some() {
                    return false;
                }
                state.sweeper_sleeps = true;
            }
            self.sweeper_wakeup.notified().await;
        }
    }

    /// Ends the wait of calls whose deadline has passed, and reports those that are overdue.
    fn sweep(self: &Arc<Self>, now: Instant) {
        let mut state = self.state();
        let late: Vec<_> = state.waiting.extract_if(|_, waiter| waiter.until <= now).collect();
        let has_late = !late.is_empty();
        for (id, waiter) in late {
            state.cancel(id);
            let _ = waiter.reply.send(StreamOutcome::Lost(NO_ANSWER.to_owned()));
        }

        let mut overdue = Vec::new();
        for (id, waiter) in &mut state.waiting {
            if waiter.overdue.take_if(|overdue| *overdue <= now).is_some() {
                overdue.push(self.interrupt(*id, waiter));
            }
        }

        // A call whose caller has just left is dropped here, which takes the lock.
        drop(state);
        for (first, later) in overdue {
            let _ = first.send(StreamOutcome::Overdue(later));
        }
        if has_late {
            self.wake_connection();
        }
    }

    /// Ends all waits. `sent` is the certainty of the calls that were sent and have no outcome.
    fn abort(&self, why: &str, sent: Certainty) {
        let mut state = self.state();
        self.broken.get_or_init(|| why.to_owned());
        state.outgoing.clear();
        let sent_count = state.sent_count;
        for (id, waiter) in state.waiting.drain() {
            let _ = waiter.reply.send(if id < sent_count && sent != Certainty::NotApplied {
                StreamOutcome::Lost(why.to_owned())
            } else {
                StreamOutcome::NotStarted(why.to_owned())
            });
        }
        drop(state);
        self.wake();
    }
}

/// The stream of messages for the connection, each with all calls that are available.
struct Outgoing<T>(Arc<Shared<T>>);

impl<T> Stream for Outgoing<T> {
    type Item = Items;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Items>> {
        self.0.take(context)
    }
}

/// Checks all deadlines with a single timer, until the stream has ended and no call waits.
async fn sweep_deadlines<T>(shared: &Arc<Shared<T>>) {
    while shared.has_waiting().await {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        shared.sweep(Instant::now());
    }
}

async fn read_outcomes<R: OutcomeReader>(
    shared: &Arc<Shared<R::Outcome>>,
    channel: Channel,
    path: &'static str,
    mut reader: R,
    refuse: oneshot::Sender<Status>,
) {
    let response = match open(channel, path, Outgoing(Arc::clone(shared))).await {
        Ok(response) => response,
        Err(status) => {
            shared.abort(status.message(), certainty(&status));
            // An error means that the caller does not wait for this.
            let _ = refuse.send(status);
            return;
        }
    };

    let founding = founding::read(response.metadata());
    if let Some(founding) = founding {
        shared.founding.get_or_init(|| founding);
    }
    drop(refuse);

    let mut messages = response.into_inner();
    let status = loop {
        match messages.message().await {
            Ok(Some(message)) => shared.deliver(reader.read(message, founding), R::is_part),
            Ok(None) => return shared.abort("the node ended the stream", Certainty::Unknown),
            Err(status) => break status,
        }
    };

    // A node that stops first answers every call that it has started.
    let sent = match detail::<ReplicaFailed>(&status) {
        Some(stopping) => stopping.certainty(),
        None => Certainty::Unknown,
    };
    shared.abort(status.message(), sent);
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::future::poll_fn;

    use super::*;
    use crate::client::streams::codec::{BYTES, ITEMS};

    type Shared = super::Shared<()>;
    type StreamOutcome = super::StreamOutcome<()>;

    fn send(shared: &Shared, until: Instant) -> oneshot::Receiver<StreamOutcome> {
        let (reply, outcome) = oneshot::channel();
        shared.submit(|_| {}, Waiter { reply, overdue: None, until });
        outcome
    }

    fn now(outcome: &mut oneshot::Receiver<StreamOutcome>) -> Option<StreamOutcome> {
        outcome.try_recv().ok()
    }

    /// The ids of the items in the next message.
    async fn take(shared: &Shared) -> Option<Vec<u64>> {
        let items = poll_fn(|context| shared.take(context)).await?;
        Some(items.ids())
    }

    /// On another thread, the task for deadlines has found nothing and does not wait yet.
    #[tokio::test(start_paused = true)]
    async fn a_wake_up_is_kept_for_the_task_that_checks_deadlines() {
        let shared = Shared::new(false);
        let is_woken = async || tokio::time::timeout(SWEEP_INTERVAL, shared.sweeper_wakeup.notified()).await;
        shared.state().sweeper_sleeps = true;
        assert!(is_woken().await.is_err());
        let _outcome = send(&shared, Instant::now());
        assert!(is_woken().await.is_ok());
        shared.abort("cut", Certainty::Unknown);
        assert!(is_woken().await.is_ok());
    }

    #[tokio::test]
    async fn only_commands_that_were_not_taken_are_certainly_unsent() {
        let shared = Shared::new(false);
        let later = Instant::now() + SWEEP_INTERVAL;
        let mut taken = send(&shared, later);
        assert_eq!(take(&shared).await, Some(vec![0]));
        let mut queued = send(&shared, later);
        shared.abort("cut", Certainty::Unknown);
        assert_matches!(now(&mut taken), Some(StreamOutcome::Lost(why)) if why == "cut");
        assert_matches!(now(&mut queued), Some(StreamOutcome::NotStarted(why)) if why == "cut");
        let mut after = send(&shared, later);
        assert_matches!(now(&mut after), Some(StreamOutcome::NotStarted(why)) if why == "cut");
        assert_eq!(take(&shared).await, None);
        assert!(!shared.has_waiting().await);
    }

    #[tokio::test(start_paused = true)]
    async fn commands_to_a_silent_node_end_soon_after_their_deadline() {
        let shared = Arc::new(Shared::new(false));
        let swept = Arc::clone(&shared);
        tokio::spawn(async move { sweep_deadlines(&swept).await });
        let begun = Instant::now();
        let mut soon = send(&shared, begun + SWEEP_INTERVAL);
        let mut late = send(&shared, begun + 9 * SWEEP_INTERVAL);
        let outcome = (&mut soon).await.expect("an outcome");
        assert_matches!(outcome, StreamOutcome::Lost(why) if why == NO_ANSWER);
        assert!(begun.elapsed() <= 2 * SWEEP_INTERVAL + SWEEP_INTERVAL / 2, "{:?}", begun.elapsed());
        assert!(now(&mut late).is_none(), "its time is not over");
        let outcome = (&mut late).await.expect("an outcome");
        assert_matches!(outcome, StreamOutcome::Lost(_));
        assert!(begun.elapsed() >= 9 * SWEEP_INTERVAL);
        assert!(shared.state().waiting.is_empty());
    }

    #[tokio::test]
    async fn commands_submitted_before_the_next_poll_share_a_message() {
        let shared = Shared::new(false);
        let later = Instant::now() + SWEEP_INTERVAL;
        let look = || poll_fn(|context| Poll::Ready(shared.take(context)));
        assert!(look().await.is_pending(), "nothing to send");
        let first = send(&shared, later);
        assert!(look().await.is_pending(), "others may have more");
        let second = send(&shared, later);
        assert_matches!(look().await, Poll::Ready(Some(items)) if items.ids() == [0, 1]);
        drop((first, second));
    }

    #[tokio::test]
    async fn messages_have_a_limited_number_of_items() {
        let shared = Shared::new(false);
        let later = Instant::now() + SWEEP_INTERVAL;
        let waiting: Vec<_> = (0..=ITEMS).map(|_| send(&shared, later)).collect();
        assert_eq!(take(&shared).await, Some((0..ITEMS).collect()));
        assert_eq!(take(&shared).await, Some(vec![ITEMS]));
        drop(waiting);
    }

    /// Nodes refuse larger messages, which would break the stream.
    #[tokio::test]
    async fn a_message_takes_no_more_items_once_it_is_large() {
        let shared = Shared::new(false);
        let text = "a".repeat(BYTES / 4);
        for id in 0..9 {
            assert_eq!(shared.state().write(|item| _ = item.text(2, &text)), id);
        }
        for ids in [0..4, 4..8, 8..9] {
            assert_eq!(take(&shared).await, Some(ids.collect()));
        }
    }

    /// The ids of the items in the next message, and those that it cancels.
    async fn take_with_cancelled(shared: &Shared) -> Option<(Vec<u64>, Vec<u64>)> {
        let items = poll_fn(|context| shared.take(context)).await?;
        let message: crate::proto::ReadItems = items.decode();
        Some((items.ids(), message.cancelled))
    }

    #[tokio::test]
    async fn a_dropped_or_expired_call_is_cancelled_as_early_as_possible() {
        let shared = Arc::new(Shared::new(true));
        let stream = CallStream(Arc::clone(&shared));
        let later = Instant::now() + SWEEP_INTERVAL;
        let call = || stream.send(|_| {}, None, later);

        let sent = call();
        let _expires = call();
        assert_eq!(take(&shared).await, Some(vec![0, 1]));

        let answered: Vec<_> = (0..ITEMS).map(|_| call()).collect();
        let unsent = call();
        drop((unsent, sent));
        let full = (2..ITEMS + 2).collect();
        assert_eq!(take_with_cancelled(&shared).await, Some((full, vec![0])));
        let last = vec![ITEMS + 2];
        let message = take_with_cancelled(&shared).await;
        assert_eq!(message, Some((last.clone(), last)));

        shared.deliver((2..ITEMS + 2).map(|id| (id, ())), |()| false);
        drop((answered, stream));
        let next = poll_fn(|context| Poll::Ready(shared.take(context)));
        assert!(next.await.is_pending(), "a call may still be cancelled");
        shared.sweep(later);
        let message = take_with_cancelled(&shared).await;
        assert_eq!(message, Some((Vec::new(), vec![1])));
        assert_eq!(take(&shared).await, None);
    }

    #[tokio::test]
    async fn a_stream_that_cannot_cancel_only_forgets_a_dropped_call() {
        let shared = Arc::new(Shared::new(false));
        let stream = CallStream(Arc::clone(&shared));
        drop(stream.send(|_| {}, None, Instant::now()));
        let message = take_with_cancelled(&shared).await;
        assert_eq!(message, Some((vec![0], Vec::new())));
        assert_eq!(shared.held(), 0);
    }
}
