//! A stream of proposals to one node.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use rustc_hash::FxHashMap;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;
use tokio_stream::Stream;
use tonic::transport::Channel;
use tonic::{Status, Streaming};

use super::propose_codec::{Item, Items, open};
use super::retry::NO_ANSWER;
use crate::concurrency::lock;
use crate::grpc::founding;
use crate::in_use::InUse;
use crate::proto::propose_outcome::Outcome;
use crate::proto::{ProposeResponse, ProposeStreamResponse};
use crate::types::Incarnation;

/// Interval at which deadlines are checked while commands wait for an outcome.
const SWEEP_INTERVAL: Duration = Duration::from_millis(50);

/// The result of sending a command once.
#[derive(Debug)]
pub(super) enum StreamOutcome {
    Applied(ProposeResponse),
    /// Any other outcome that the node reported.
    Other(Box<Outcome>),
    /// The stream broke after the command may have been sent.
    Lost(String),
    /// The stream broke before the command was sent.
    NotSent(String),
    /// There is no outcome yet, and the caller has asked to be told so by now.
    Overdue(SentCommand),
}

/// A command that waits for its outcome.
#[derive(Debug)]
pub(super) struct SentCommand(oneshot::Receiver<StreamOutcome>);

impl SentCommand {
    pub(super) async fn outcome(self) -> StreamOutcome {
        let gone = |_| StreamOutcome::Lost("the stream has ended".to_owned());
        self.0.await.unwrap_or_else(gone)
    }
}

/// A handle to a stream, which ends when the last clone is dropped.
#[derive(Clone, Debug)]
pub(super) struct ProposeStream(Arc<Handle>);

#[derive(Debug)]
struct Handle {
    shared: Arc<Shared>,
    founding: Option<Incarnation>,
}

impl Drop for Handle {
    fn drop(&mut self) {
        self.shared.state().closed = true;
        self.shared.wake();
    }
}

/// State shared by the handles, the connection and the two tasks. It is locked once per sent command and once per
/// received message.
#[derive(Debug, Default)]
struct Shared {
    broken: AtomicBool,
    state: Mutex<State>,
    /// Wakes the task that checks deadlines.
    sweeper_wakeup: Notify,
}

#[derive(Debug, Default)]
struct State {
    /// Messages that the connection has not taken yet.
    outgoing: VecDeque<Items>,
    /// Number of commands that the connection has taken. Ids start at 0.
    sent_count: u64,
    /// Size of the last message, used as the capacity of the next one.
    last_message_len: usize,
    /// The waker of the connection while it waits for a message.
    connection: Option<Waker>,
    /// Whether the connection has waited since its last poll.
    slept: bool,
    /// Commands that wait for their outcome, by id.
    waiting: FxHashMap<u64, Waiter>,
    sweeper_sleeps: bool,
    /// No handle is left.
    closed: bool,
    /// Why the stream broke.
    broken: Option<String>,
}

#[derive(Debug)]
struct Waiter {
    reply: oneshot::Sender<StreamOutcome>,
    overdue: Option<Instant>,
    until: Instant,
}

impl ProposeStream {
    pub(super) async fn open(channel: Channel, in_use: &InUse) -> Result<Self, Status> {
        let shared = Arc::new(Shared::default());
        in_use.declare("commands without an answer", &shared, Shared::held);
        let answers = open(channel, Outgoing(Arc::clone(&shared))).await?;
        let founding = founding::read(answers.metadata());
        tokio::spawn(read_outcomes(answers.into_inner(), Arc::clone(&shared)));
        tokio::spawn(sweep_deadlines(Arc::clone(&shared)));
        Ok(Self(Arc::new(Handle { shared, founding })))
    }

    /// The founding that the node has named, which is [`Incarnation::NONE`] if it was in no cluster yet.
    pub(super) fn founding(&self) -> Option<Incarnation> {
        self.0.founding
    }

    pub(super) fn is_open(&self) -> bool {
        !self.0.shared.broken.load(Ordering::Acquire)
    }

    /// Sends a command. Its wait ends at the latest [`SWEEP_INTERVAL`] after `until`, and is interrupted once at `overdue`.
    pub(super) fn send(
        &self,
        item: Item<'_>,
        overdue: Option<Instant>,
        until: Instant,
    ) -> SentCommand {
        let (reply, fate) = oneshot::channel();
        self.0.shared.submit(
            item,
            Waiter {
                reply,
                overdue,
                until,
            },
        );
        SentCommand(fate)
    }
}

impl State {
    /// Adds an item to the last message with room, and returns its id.
    fn write(&mut self, item: Item<'_>) -> u64 {
        let first = match self.outgoing.back_mut() {
            Some(items) if !items.is_full() => return items.push(item),
            Some(items) => items.next(),
            None => self.sent_count,
        };
        let mut items = Items::new(first, self.last_message_len);
        let id = items.push(item);
        self.outgoing.push_back(items);
        id
    }
}

impl Shared {
    fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    /// Number of unsent messages and waiting commands.
    fn held(&self) -> usize {
        let state = self.state();
        state.outgoing.len() + state.waiting.len()
    }

    /// Wakes the connection and the task that checks deadlines.
    fn wake(&self) {
        let connection = self.state().connection.take();
        if let Some(connection) = connection {
            connection.wake();
        }
        self.sweeper_wakeup.notify_one();
    }

    fn submit(&self, item: Item<'_>, waiter: Waiter) {
        let mut state = self.state();
        if let Some(why) = &state.broken {
            // An error means that the caller has given up, here and below.
            let _ = waiter.reply.send(StreamOutcome::NotSent(why.clone()));
            return;
        }
        let id = state.write(item);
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
    }

    /// The next message; its items count as sent. `None` once the stream is closed or broken.
    fn take(&self, context: &Context<'_>) -> Poll<Option<Items>> {
        let mut state = self.state();
        if std::mem::take(&mut state.slept) && !state.outgoing.is_empty() {
            // Tasks that run before the next poll may add more commands to the message.
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        if let Some(items) = state.outgoing.pop_front() {
            state.sent_count = items.next();
            state.last_message_len = items.len();
            return Poll::Ready(Some(items));
        }
        if state.closed || state.broken.is_some() {
            return Poll::Ready(None);
        }
        state.connection = Some(context.waker().clone());
        state.slept = true;
        Poll::Pending
    }

    fn deliver(&self, message: ProposeStreamResponse) {
        let mut state = self.state();
        let waiters = message.outcomes.into_iter().filter_map(|item| {
            let waiter = state.waiting.remove(&item.id)?;
            Some((waiter, item.outcome.and_then(|outcome| outcome.outcome)))
        });
        let waiters: Vec<_> = waiters.collect();
        // A woken caller may submit again at once, from another thread.
        drop(state);
        for (waiter, outcome) in waiters {
            let _ = waiter.reply.send(match outcome {
                Some(Outcome::Response(response)) => StreamOutcome::Applied(response),
                Some(outcome) => StreamOutcome::Other(Box::new(outcome)),
                None => StreamOutcome::Lost("the node returned no outcome".to_owned()),
            });
        }
    }

    /// Waits until a command waits for an outcome. Returns false once the stream has ended.
    async fn has_waiting(&self) -> bool {
        loop {
            {
                let mut state = self.state();
                if !state.waiting.is_empty() {
                    return true;
                }
                if state.closed || state.broken.is_some() {
                    return false;
                }
                state.sweeper_sleeps = true;
            }
            self.sweeper_wakeup.notified().await;
        }
    }

    /// Ends the wait of commands whose deadline has passed or whose caller has left, and reports those that are overdue.
    fn sweep(&self, now: Instant) {
        let mut state = self.state();
        let is_over = |waiter: &Waiter| waiter.until <= now || waiter.reply.is_closed();
        let late = state.waiting.extract_if(|_, waiter| is_over(waiter));
        for (_, waiter) in late {
            let _ = waiter.reply.send(StreamOutcome::Lost(NO_ANSWER.to_owned()));
        }
        for waiter in state.waiting.values_mut() {
            if waiter.overdue.take_if(|overdue| *overdue <= now).is_some() {
                let (reply, fate) = oneshot::channel();
                let first = std::mem::replace(&mut waiter.reply, reply);
                let _ = first.send(StreamOutcome::Overdue(SentCommand(fate)));
            }
        }
    }

    fn break_off(&self, why: &str) {
        let mut state = self.state();
        self.broken.store(true, Ordering::Release);
        state.broken.get_or_insert_with(|| why.to_owned());
        state.outgoing.clear();
        let sent_count = state.sent_count;
        for (id, waiter) in state.waiting.drain() {
            let _ = waiter.reply.send(if id < sent_count {
                StreamOutcome::Lost(why.to_owned())
            } else {
                StreamOutcome::NotSent(why.to_owned())
            });
        }
        drop(state);
        self.wake();
    }
}

/// The stream of messages for the connection, each with all commands that are available.
struct Outgoing(Arc<Shared>);

impl Stream for Outgoing {
    type Item = Items;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Items>> {
        self.0.take(context)
    }
}

/// Checks all deadlines with a single timer.
async fn sweep_deadlines(shared: Arc<Shared>) {
    while shared.has_waiting().await {
        tokio::time::sleep(SWEEP_INTERVAL).await;
        shared.sweep(Instant::now());
    }
}

async fn read_outcomes(mut answers: Streaming<ProposeStreamResponse>, shared: Arc<Shared>) {
    loop {
        match answers.message().await {
            Ok(Some(message)) => shared.deliver(message),
            Ok(None) => return shared.break_off("the node ended the stream"),
            Err(status) => return shared.break_off(status.message()),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::future::poll_fn;

    use super::super::propose_codec::ITEMS;
    use super::*;
    use crate::router::RouterCommand;

    fn send(shared: &Shared, until: Instant) -> oneshot::Receiver<StreamOutcome> {
        let (reply, fate) = oneshot::channel();
        let item = Item {
            command: &RouterCommand::Noop,
            session: None,
            timeout_ms: 1,
            forward: false,
        };
        shared.submit(
            item,
            Waiter {
                reply,
                overdue: None,
                until,
            },
        );
        fate
    }

    fn now(fate: &mut oneshot::Receiver<StreamOutcome>) -> Option<StreamOutcome> {
        fate.try_recv().ok()
    }

    /// The ids of the items in the next message.
    async fn take(shared: &Shared) -> Option<Vec<u64>> {
        let items = poll_fn(|context| shared.take(context)).await?;
        Some(items.ids())
    }

    /// On another thread, the task for deadlines has found nothing and does not wait yet.
    #[tokio::test(start_paused = true)]
    async fn a_wake_up_is_kept_for_the_task_that_checks_deadlines() {
        let shared = Shared::default();
        let is_woken =
            async || tokio::time::timeout(SWEEP_INTERVAL, shared.sweeper_wakeup.notified()).await;
        shared.state().sweeper_sleeps = true;
        assert!(is_woken().await.is_err());
        let _fate = send(&shared, Instant::now());
        assert!(is_woken().await.is_ok());
        shared.break_off("cut");
        assert!(is_woken().await.is_ok());
    }

    #[tokio::test]
    async fn only_commands_that_were_not_taken_are_certainly_unsent() {
        let (shared, later) = (Shared::default(), Instant::now() + SWEEP_INTERVAL);
        let mut taken = send(&shared, later);
        assert_eq!(take(&shared).await, Some(vec![0]));
        let mut queued = send(&shared, later);
        shared.break_off("cut");
        assert!(matches!(now(&mut taken), Some(StreamOutcome::Lost(why)) if why == "cut"));
        assert!(matches!(now(&mut queued), Some(StreamOutcome::NotSent(why)) if why == "cut"));
        let mut after = send(&shared, later);
        assert!(matches!(now(&mut after), Some(StreamOutcome::NotSent(why)) if why == "cut"));
        assert_eq!(take(&shared).await, None);
        assert!(!shared.has_waiting().await);
    }

    #[tokio::test(start_paused = true)]
    async fn commands_to_a_silent_node_end_soon_after_their_deadline() {
        let shared = Arc::new(Shared::default());
        tokio::spawn(sweep_deadlines(Arc::clone(&shared)));
        let begun = Instant::now();
        let (mut soon, mut late) = (
            send(&shared, begun + SWEEP_INTERVAL),
            send(&shared, begun + 9 * SWEEP_INTERVAL),
        );
        let fate = (&mut soon).await.expect("an outcome");
        assert!(matches!(fate, StreamOutcome::Lost(why) if why == NO_ANSWER));
        assert!(
            begun.elapsed() <= 2 * SWEEP_INTERVAL + SWEEP_INTERVAL / 2,
            "{:?}",
            begun.elapsed()
        );
        assert!(now(&mut late).is_none(), "its time is not over");
        let fate = (&mut late).await.expect("an outcome");
        assert!(matches!(fate, StreamOutcome::Lost(_)));
        assert!(begun.elapsed() >= 9 * SWEEP_INTERVAL);
        assert!(shared.state().waiting.is_empty());
    }

    #[tokio::test]
    async fn commands_submitted_before_the_next_poll_share_a_message() {
        let (shared, later) = (Shared::default(), Instant::now() + SWEEP_INTERVAL);
        let look = || poll_fn(|context| Poll::Ready(shared.take(context)));
        assert!(look().await.is_pending(), "nothing to send");
        let first = send(&shared, later);
        assert!(look().await.is_pending(), "others may have more");
        let second = send(&shared, later);
        assert!(matches!(look().await, Poll::Ready(Some(items)) if items.ids() == [0, 1]));
        drop((first, second));
    }

    #[tokio::test]
    async fn messages_have_a_limited_number_of_items() {
        let (shared, later) = (Shared::default(), Instant::now() + SWEEP_INTERVAL);
        let waiting: Vec<_> = (0..=ITEMS).map(|_| send(&shared, later)).collect();
        assert_eq!(take(&shared).await, Some((0..ITEMS).collect()));
        assert_eq!(take(&shared).await, Some(vec![ITEMS]));
        drop(waiting);
    }

    /// Nodes refuse larger messages, which would break the stream.
    #[tokio::test]
    async fn a_message_takes_no_more_items_after_one_mebibyte() {
        let shared = Shared::default();
        let service_id = "a".repeat(256 << 10);
        let item = Item {
            command: &RouterCommand::RenewLease { service_id },
            session: None,
            timeout_ms: 1,
            forward: false,
        };
        for id in 0..9 {
            assert_eq!(shared.state().write(item), id);
        }
        for ids in [0..4, 4..8, 8..9] {
            assert_eq!(take(&shared).await, Some(ids.collect()));
        }
    }
}
