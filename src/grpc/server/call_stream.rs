//! The server side of a stream of calls: reads items, and sends their outcomes as they become known.
//!
//! A stream reads nothing while too many calls are in flight, or while its caller does not receive their outcomes. The
//! caller's sends then wait, and its stream takes bounded memory.
//!
//! A message is started in parts while the [window of commands](super::overload::command_window) or that of its
//! caller's [name](super::overload::names) is full, or the edge is [overloaded](super::overload). So the items of
//! different streams take turns.

use std::collections::VecDeque;
use std::future::{poll_fn, ready};
use std::ops::Range;
use std::sync::Arc;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::stream::{BoxStream, Stream, StreamExt, select};
use tokio::sync::{Semaphore, mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Response, Status};

use super::caller::Caller;
use super::encoded::AHEAD;
use super::overload::command_window::CommandWindow;
use super::overload::names::{Name, NameWindow};
use super::overload::turns::{CALL_WORK, Class};
use super::overload::{Flow, Overload};
use super::tonic_errors::with_details;
use crate::grpc::intake::BACKLOG_TIME;
use crate::grpc::options::EdgeLimits;
use crate::grpc::status::{invalid, overloaded, stopping};
use crate::grpc::{MAX_STREAM_ITEMS, founding};
use crate::node::AnyNode;
use crate::proto::fields::{FieldWriter, find_entries};
use crate::types::Limit;

/// The most bytes of the items in flight.
const MAX_BYTES: usize = 8 << 20;
/// A message of outcomes takes no further one once it has this many bytes.
pub(crate) const MESSAGE_BYTES: usize = 256 << 10;
/// The most outcomes that are sent in parts at a time. Further ones hold up all calls of their stream.
const MAX_LARGE: usize = 16;
/// The number of items that cost the edge about as much as one unary call.
const ITEMS_PER_CALL: usize = 8;
/// The tag of the only field of every message of a stream: its items, or its outcomes.
pub(crate) const ENTRIES: u32 = 1;

/// The encoded messages with which a stream answers.
pub(crate) type OutcomeMessages = BoxStream<'static, Result<Vec<u8>, Status>>;

/// The calls of one stream.
pub(crate) trait Calls: Send + 'static {
    /// Whether the client may have meant each item as a call of its own. Such a stream behaves as unary calls would:
    ///
    /// * It is dropped with its response, and starts nothing once its cancellation has arrived.
    /// * While the edge closes it is still read, and [`start`](Self::start) has to refuse the items. They would
    ///   otherwise wait for the slowest call in flight.
    const ACTS_AS_UNARY: bool;
    /// Whether the calls share the edge's window of commands.
    const ARE_COMMANDS: bool = true;
    /// With this many calls in flight, no further ones start.
    const MAX_IN_FLIGHT: usize = MAX_STREAM_ITEMS;

    /// Starts the calls of a message, or of its next part. Those that are refused get their outcomes at once. It is
    /// also called for a message without items, which may cancel earlier ones.
    ///
    /// # Errors
    /// The status with which the stream ends. None of these calls was started then.
    fn start(&mut self, items: &[&[u8]], outbox: &mut Outbox) -> impl Future<Output = Result<(), Status>> + Send;

    /// If an item has many calls: those that [`start`](Self::start) has left. No further item starts before them.
    fn backlog(&self) -> usize {
        0
    }

    /// Starts or refuses at least this many calls of the backlog.
    fn start_backlog(&mut self, _count: usize, _outbox: &mut Outbox) -> impl Future<Output = ()> + Send {
        ready(())
    }

    /// Waits until calls have ended, and adds their outcomes. It must be cancel safe.
    fn finish(&mut self, outbox: &mut Outbox) -> impl Future<Output = ()> + Send;

    fn in_flight(&self) -> InFlight;

    /// The calls in flight that take a place in the window.
    fn in_window(&self) -> usize {
        self.in_flight().count
    }

    /// The caller, under whose name the calls take their turns.
    fn caller(&self) -> Option<&Caller> {
        None
    }
}

/// The calls that have no outcome yet.
#[derive(Clone, Copy, Debug)]
pub(crate) struct InFlight {
    pub(crate) count: usize,
    /// The sum of their items' lengths.
    pub(crate) bytes: usize,
}

impl InFlight {
    fn has_room(self, max_count: usize) -> bool {
        self.count < max_count && self.bytes < MAX_BYTES
    }
}

/// An outcome that is too large for one message. Each call appends its next part, and returns whether more follow.
type LargeOutcome = Box<dyn FnMut(&mut FieldWriter<'_>) -> bool + Send>;

/// The outcomes that the connection has not taken yet.
#[derive(Default)]
pub(crate) struct Outbox {
    messages: VecDeque<Vec<u8>>,
    large: VecDeque<LargeOutcome>,
}

impl Outbox {
    /// Adds an outcome, whose fields `write` writes.
    pub(crate) fn push(&mut self, write: impl FnOnce(&mut FieldWriter<'_>)) {
        let is_full = |message: &Vec<u8>| message.len() >= MESSAGE_BYTES;
        if self.messages.back().is_none_or(is_full) {
            self.messages.push_back(Vec::new());
        }
        let message = self.messages.back_mut().expect("there is one with room");
        FieldWriter(message).message(ENTRIES, write);
    }

    /// Adds an outcome that is sent in parts. `write_part` returns whether more follow.
    pub(crate) fn push_large(&mut self, write_part: impl FnMut(&mut FieldWriter<'_>) -> bool + Send + 'static) {
        self.large.push_back(Box::new(write_part));
    }

    fn is_empty(&self) -> bool {
        self.messages.is_empty() && self.large.is_empty()
    }

    /// Whether the caller keeps up, so that more outcomes may be made.
    fn has_room(&self) -> bool {
        self.messages.is_empty() && self.large.len() < MAX_LARGE
    }

    /// Whether a batch of outcomes should end here, since a message is full or there are too many large ones.
    pub(crate) fn is_crowded(&self) -> bool {
        self.messages.len() > 1 || self.large.len() >= MAX_LARGE
    }

    /// The next message. It also has a part of a large outcome, so that neither kind can starve the other.
    fn take_message(&mut self) -> Vec<u8> {
        let mut message = self.messages.pop_front().unwrap_or_default();
        if let Some(mut write_part) = self.large.pop_front() {
            let mut has_more = false;
            FieldWriter(&mut message).message(ENTRIES, |part| has_more = write_part(part));
            if has_more {
                self.large.push_back(write_part);
            }
        }
        message
    }
}

/// Opens the streams of one edge, up to its limit.
pub(crate) struct CallStreams {
    node: AnyNode,
    permits: Arc<Semaphore>,
    /// Whether the edge is closing.
    closing: watch::Receiver<bool>,
    overload: Arc<Overload>,
    pub(crate) window: CommandWindow,
}

impl CallStreams {
    pub(crate) fn new(
        node: AnyNode,
        limits: EdgeLimits,
        closing: watch::Receiver<bool>,
        overload: &Arc<Overload>,
    ) -> Self {
        let limit = limits.max_propose_streams.min(Semaphore::MAX_PERMITS);
        Self {
            permits: node.context().in_use.semaphore("streams of proposals", limit),
            window: CommandWindow::new(node.commands_per_sync()),
            node,
            closing,
            overload: Arc::clone(overload),
        }
    }

    /// The refusal of a new call, if the edge is closing.
    pub(crate) fn refusal(&self) -> Option<Status> {
        let is_closing = *self.closing.borrow();
        is_closing.then(|| stopping(self.node.leader()))
    }

    pub(crate) fn name_of(&self, caller: &Caller) -> Option<Arc<Name>> {
        self.overload.names.of(&caller.authentication, caller.role)
    }

    /// Serves a stream.
    pub(crate) fn open<C: Calls>(
        &self,
        calls: C,
        incoming: impl Stream<Item = Result<Bytes, Status>> + Send + Unpin + 'static,
    ) -> Result<Response<OutcomeMessages>, Status> {
        let Ok(permit) = Arc::clone(&self.permits).try_acquire_owned() else {
            return Err(overloaded(Limit::ProposalStreams));
        };

        let (send, receive) = mpsc::channel(AHEAD);
        let mut starter = Starter::new(&self.overload, C::ARE_COMMANDS.then(|| self.window.join()));
        let name = calls.caller().and_then(|caller| self.name_of(caller));
        starter.of_name =
            name.clone().filter(|_| C::ARE_COMMANDS).map(|name| (NameWindow::new(name), self.node.clone()));
        starter.flow.name = name;
        let serving = serve(calls, starter, incoming, send, self.node.clone(), self.closing.clone());
        let serving = async move {
            serving.await;
            drop(permit);
        };

        let messages = ReceiverStream::new(receive);
        let messages = if C::ACTS_AS_UNARY {
            // The task of the response looks for a cancellation before each poll.
            let serving = serving.into_stream().filter_map(|()| ready(None));
            select(serving, messages).boxed()
        } else {
            self.overload.spawn(serving);
            messages.boxed()
        };

        // A stream may carry sessions that are opened later, so its client can compare their founding with this one.
        let mut response = Response::new(messages);
        founding::write(response.metadata_mut(), self.node.founding());
        Ok(response)
    }
}

/// Runs until the caller is gone, or until every call has its outcome after the last message or the edge's closing.
async fn serve<C: Calls>(
    mut calls: C,
    mut starter: Starter,
    mut incoming: impl Stream<Item = Result<Bytes, Status>> + Unpin,
    send: mpsc::Sender<Result<Vec<u8>, Status>>,
    node: AnyNode,
    mut closing: watch::Receiver<bool>,
) {
    let mut outbox = Outbox::default();
    // Set once the stream accepts no more items. It is sent after the last outcome, which tells the caller that the
    // items without one were never started.
    let mut end: Option<Result<(), Status>> = None;

    loop {
        let in_flight = calls.in_flight();
        starter.backlog = calls.backlog();
        let is_idle = in_flight.count == 0 && starter.backlog == 0;
        debug_assert!(!is_idle || in_flight.bytes == 0, "{in_flight:?}");
        if end.is_some() && is_idle && outbox.is_empty() {
            break;
        }

        let is_held = starter.is_held(&calls);
        let may_go_on = end.is_none() && in_flight.has_room(C::MAX_IN_FLIGHT) && outbox.has_room();
        // A stream that could not start if it were called would stop the line.
        let of_name = starter.of_name.as_ref().filter(|_| is_held && may_go_on).map(|(window, _)| window.wait());
        let has_work = starter.message.is_some() || starter.backlog > 0;
        let may_read = may_go_on && !has_work;
        let may_start = may_go_on && has_work && !is_held;
        let may_close = end.is_none() && (is_idle || !C::ACTS_AS_UNARY);

        tokio::select! {
            // Outcomes come first, since they make room.
            biased;
            permit = send.reserve(), if !outbox.is_empty() => match permit {
                Ok(permit) => permit.send(Ok(outbox.take_message())),
                Err(_) => return,
            },
            () = calls.finish(&mut outbox), if !is_idle && outbox.has_room() => {}
            () = closed(&mut closing), if may_close => end = Some(Err(stopping(node.leader()))),
            turn = poll_fn(|context| starter.poll_turn(context)), if may_start => {
                end = starter.start(&mut calls, turn, &mut outbox).await.err().map(Err);
            }
            () = pause(of_name), if is_held => if let Some((window, _)) = &mut starter.of_name {
                window.has_waited = true;
            },
            message = incoming.next(), if may_read => match message.transpose() {
                Ok(Some(message)) => match PendingItems::new(message) {
                    Ok(message) => starter.message = Some(message),
                    Err(status) => end = Some(Err(status)),
                },
                Ok(None) => end = Some(Ok(())),
                Err(status) => end = Some(Err(with_details(status))),
            },
        }
    }

    if let Some(Err(status)) = end {
        // An error means that the caller is gone.
        let _ = send.send(Err(status)).await;
    }
}

/// A message whose items are being started.
struct PendingItems {
    bytes: Bytes,
    /// Where the items are that have not started.
    items: VecDeque<Range<usize>>,
}

impl PendingItems {
    fn new(bytes: Bytes) -> Result<Self, Status> {
        let items = find_entries(&bytes, ENTRIES, MAX_STREAM_ITEMS);
        let items = items.map_err(|error| invalid("message", error.to_string()))?;
        if items.len() > MAX_STREAM_ITEMS {
            let why = format!("are more than the {MAX_STREAM_ITEMS} that fit in a message");
            return Err(invalid("items", why));
        }
        let items = items.into();
        Ok(Self { bytes, items })
    }
}

/// Starts the items of a stream as its turns and the window allow.
struct Starter {
    /// The latest message, until all its items have started.
    message: Option<PendingItems>,
    /// As [`Calls::backlog`].
    backlog: usize,
    flow: Flow,
    /// The items that the last turn still allows. A stream of small messages would otherwise need a turn for each.
    rest_of_turn: usize,
    window: Option<CommandWindow>,
    /// The window of the caller's name, and the node whose speed decides its size.
    of_name: Option<(NameWindow, AnyNode)>,
}

impl Starter {
    fn new(overload: &Arc<Overload>, window: Option<CommandWindow>) -> Self {
        let flow = Flow::new(overload, Class::Fair);
        Self { message: None, backlog: 0, flow, rest_of_turn: 0, window, of_name: None }
    }

    /// Notes how many calls are in flight, and returns whether a window allows no more.
    fn is_held(&mut self, calls: &impl Calls) -> bool {
        let is_full = self.window.as_mut().is_some_and(|window| window.note(calls.in_window()) == 0);
        self.room_of_name(calls.in_flight()) == 0 || is_full
    }

    /// Commands with long deadlines count here too, since those of another name would wait behind them.
    fn room_of_name(&mut self, in_flight: InFlight) -> usize {
        self.of_name.as_mut().map_or(usize::MAX, |(window, node)| {
            window.has_run = self.backlog > 0;
            window.hold(in_flight.count, in_flight.bytes);
            window.room(node)
        })
    }

    /// The calls or items that are next.
    fn wanted(&self) -> usize {
        if self.backlog > 0 { self.backlog } else { self.message.as_ref().map_or(0, |next| next.items.len()) }
    }

    /// Waits for a turn, and returns how many items it allows. Without an overload there is no limit.
    fn poll_turn(&mut self, context: &mut Context<'_>) -> Poll<Option<usize>> {
        if self.rest_of_turn > 0 {
            return Poll::Ready(Some(self.rest_of_turn));
        }
        let calls = self.flow.poll_turn(context, 1 + self.wanted() / ITEMS_PER_CALL);
        calls.map(|calls| Some(calls? * ITEMS_PER_CALL))
    }

    /// Starts up to `turn` calls of the backlog, or items of the message.
    async fn start(&mut self, calls: &mut impl Calls, turn: Option<usize>, outbox: &mut Outbox) -> Result<(), Status> {
        let in_flight = calls.in_flight();
        let mut count = self.wanted().min(turn.unwrap_or(MAX_STREAM_ITEMS)).min(self.room_of_name(in_flight));
        if let Some(window) = &mut self.window {
            count = window.reserve(calls.in_window(), count);
        }
        if let Some((window, _)) = &mut self.of_name {
            window.hold(in_flight.count + count, in_flight.bytes);
        }
        if let Some(turn) = turn {
            // A message without items is work too.
            let begun = count.max(1);
            self.rest_of_turn = turn - begun;
            self.flow.charge(CALL_WORK * begun as u64 / ITEMS_PER_CALL as u64);
        }

        if self.backlog > 0 {
            calls.start_backlog(count, outbox).await;
        } else {
            let mut message = self.message.take().expect("a turn needs a message");
            let items: Vec<_> = message.items.drain(..count).map(|item| &message.bytes[item]).collect();
            calls.start(&items, outbox).await?;
            self.message = (!message.items.is_empty()).then_some(message);
        }

        if let Some(window) = &mut self.window {
            window.hold(calls.in_window());
        }
        Ok(())
    }
}

/// Ends when a stream that a window holds should ask again.
async fn pause(of_name: Option<impl Future<Output = ()>>) {
    match of_name {
        Some(wait) => wait.await,
        None => tokio::time::sleep(BACKLOG_TIME).await,
    }
}

async fn closed(closing: &mut watch::Receiver<bool>) {
    // An error means that the edge was dropped.
    let _ = closing.wait_for(|closing| *closing).await;
}

#[cfg(test)]
mod tests {
    use prost::Message;

    use super::*;
    use crate::proto::{CallOutcome, CallOutcomes};

    fn take_ids(outbox: &mut Outbox) -> Vec<u64> {
        let message = outbox.take_message();
        assert!(message.len() < MESSAGE_BYTES + 30_000, "{}", message.len());
        let message = CallOutcomes::decode(&*message).expect("outcomes");
        message.outcomes.iter().map(|outcome| outcome.id).collect()
    }

    /// Calls that never end.
    #[derive(Default)]
    struct Started(Vec<Vec<u8>>);

    const PATIENT: &[u8] = b"patient";

    impl Calls for Started {
        const ACTS_AS_UNARY: bool = false;

        async fn start(&mut self, items: &[&[u8]], _: &mut Outbox) -> Result<(), Status> {
            self.0.extend(items.iter().map(|item| item.to_vec()));
            Ok(())
        }

        async fn finish(&mut self, _: &mut Outbox) {}

        fn in_flight(&self) -> InFlight {
            let count = self.0.len();
            InFlight { count, bytes: 0 }
        }

        fn in_window(&self) -> usize {
            self.0.iter().filter(|item| *item != PATIENT).count()
        }
    }

    #[tokio::test]
    async fn a_message_is_started_in_order_as_far_as_the_turn_and_the_window_allow() {
        let items: Vec<_> = (0..100).map(|nth| vec![nth; usize::from(nth % 7)]).collect();
        let mut message = Vec::new();
        for item in &items {
            FieldWriter(&mut message).message(ENTRIES, |fields| fields.0.extend(item));
        }

        let window = CommandWindow::new(Arc::default());
        let mut starter = Starter::new(&Overload::for_tests(), Some(window.join()));
        starter.message = PendingItems::new(message.into()).ok();
        let mut calls = Started::default();
        let mut start = async |turn| {
            let mut outbox = Outbox::default();
            starter.start(&mut calls, turn, &mut outbox).await.expect("valid");
            calls.0.len()
        };

        assert_eq!(start(Some(8)).await, 8);

        let mut others: Vec<_> = (0..63).map(|_| window.join()).collect();
        others.iter_mut().for_each(|other| _ = other.note(100));
        assert_eq!(start(None).await, 32, "a 64th of the window");

        drop(others);
        start(None).await;
        assert_eq!(calls.0, items);
        assert!(starter.message.is_none());
    }

    #[tokio::test]
    async fn only_the_patient_commands_of_a_stream_are_outside_the_window() {
        let mut message = Vec::new();
        for _ in 0..100 {
            FieldWriter(&mut message).message(ENTRIES, |fields| fields.0.extend(PATIENT));
        }

        let window = CommandWindow::new(Arc::default());
        let mut others: Vec<_> = (0..63).map(|_| window.join()).collect();
        others.iter_mut().for_each(|other| _ = other.note(100));
        let mut starter = Starter::new(&Overload::for_tests(), Some(window.join()));
        starter.message = PendingItems::new(message.into()).ok();
        let mut calls = Started::default();

        for expected in [32, 64, 96, 100] {
            let mut outbox = Outbox::default();
            starter.start(&mut calls, None, &mut outbox).await.expect("valid");
            assert_eq!(calls.0.len(), expected);
        }

        assert_eq!(window.join().note(0), 32, "it takes no part");
        calls.0.extend(vec![Vec::new(); 32]);
        assert!(starter.is_held(&calls));
        assert_eq!(window.join().note(0), 31);
    }

    #[tokio::test(start_paused = true)]
    async fn one_turn_covers_many_small_messages() {
        let overload = Overload::for_tests();
        overload.make_late();
        let regulator = tokio::spawn(Arc::clone(&overload).run());
        let mut starter = Starter::new(&overload, None);
        let mut turn = poll_fn(|context| starter.poll_turn(context)).now_or_never();
        assert_eq!(turn, None);
        turn = Some(poll_fn(|context| starter.poll_turn(context)).await);
        regulator.abort();

        let mut message = Vec::new();
        FieldWriter(&mut message).message(ENTRIES, |_| {});
        let mut calls = Started::default();
        while let Some(items) = turn {
            starter.message = PendingItems::new(message.clone().into()).ok();
            let mut outbox = Outbox::default();
            starter.start(&mut calls, items, &mut outbox).await.expect("valid");
            turn = poll_fn(|context| starter.poll_turn(context)).now_or_never();
        }
        assert_eq!(calls.0.len(), 128);
    }

    #[test]
    fn calls_in_flight_are_bounded_in_number_and_bytes() {
        let has_room = |count, bytes| InFlight { count, bytes }.has_room(MAX_STREAM_ITEMS);
        assert!(has_room(MAX_STREAM_ITEMS - 1, MAX_BYTES - 1));
        assert!(!has_room(MAX_STREAM_ITEMS, 0));
        assert!(!has_room(1, MAX_BYTES));
    }

    #[test]
    fn outcomes_are_sent_once_each_in_messages_of_a_limited_size() {
        let mut outbox = Outbox::default();
        for id in 0..100 {
            let outcome = CallOutcome { id, data: Some(vec![7; 10_000]), ..Default::default() };
            outbox.push(|fields| outcome.encode_raw(fields.0));
        }
        let mut ids = Vec::new();
        while !outbox.is_empty() {
            assert!(!outbox.has_room());
            ids.extend(take_ids(&mut outbox));
        }
        assert_eq!(ids, Vec::from_iter(0..100));
    }

    #[test]
    fn only_few_large_outcomes_are_sent_at_a_time() {
        let mut outbox = Outbox::default();
        for _ in 0..16 {
            assert!(outbox.has_room() && !outbox.is_crowded());
            outbox.push_large(|_| false);
        }
        assert!(!outbox.has_room() && outbox.is_crowded());
        outbox.take_message();
        assert!(outbox.has_room() && !outbox.is_crowded());
    }

    #[test]
    fn large_outcomes_alternate_and_let_small_ones_pass() {
        let mut outbox = Outbox::default();
        for id in [1, 2] {
            let mut parts_left = 2;
            outbox.push_large(move |part| {
                part.number(1, id);
                parts_left -= 1;
                parts_left > 0
            });
        }

        assert_eq!(take_ids(&mut outbox), [1]);
        assert!(outbox.has_room());

        outbox.push(|fields| _ = fields.number(1, 3));
        assert_eq!(take_ids(&mut outbox), [3, 2]);
        assert_eq!(take_ids(&mut outbox), [1]);
        assert_eq!(take_ids(&mut outbox), [2]);
        assert!(outbox.is_empty());
    }
}
