//! Reads the messages of `MachineStreams` ahead of the one that is being started, to find their cancellations.
//!
//! A node that has stalled finds an item together with the later message that cancels it. As for a unary call whose
//! cancellation has arrived, it must not start that item.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Mutex, Weak};
use std::task::{Context, Poll};
use std::time::Instant;

use bytes::Bytes;
use futures_util::stream::{BoxStream, Stream, StreamExt, TryStreamExt};
use prost::Message;
use rustc_hash::FxHashSet;
use tonic::Status;

use crate::concurrency::lock;
use crate::grpc::server::budget::stream::{Room, StreamMessage};

/// No further message is read while this many bytes wait. This is the window of a call, so it covers all that a caller
/// can have sent to a node that has stalled.
const MAX_BYTES: usize = 1 << 20;

/// The field that `SubmitItems` and `ReadItems` have in common.
#[derive(Message)]
struct Cancellations {
    #[prost(fixed64, repeated, tag = "2")]
    cancelled: Vec<u64>,
}

struct Received {
    message: StreamMessage,
    cancelled: Vec<u64>,
}

impl Received {
    /// Empty messages take memory too.
    fn size(&self) -> usize {
        size_of::<Self>() + self.message.bytes.len() + size_of_val(&*self.cancelled)
    }
}

/// The messages of a stream. One clone passes them on, and the stream's calls ask another about the *current* message,
/// which is the last one that was passed on.
#[derive(Clone)]
pub(super) struct Inbox(Arc<Mutex<State>>);

struct State {
    incoming: BoxStream<'static, Result<StreamMessage, Status>>,
    waiting: VecDeque<Received>,
    /// The sum of the sizes of `waiting`.
    bytes: usize,
    /// How `incoming` has ended. That is passed on after the last message.
    end: Option<Result<(), Status>>,
    /// When the current message was passed on.
    arrival: Instant,
    /// The current message's room in the edge's budget, if it is large.
    room: Weak<Room>,
    /// The ids that the current message cancels.
    cancelled_by_current: Vec<u64>,
    /// The ids that the current message or a waiting one cancels.
    cancelled: FxHashSet<u64>,
}

impl State {
    fn read_ahead(&mut self, context: &mut Context<'_>) {
        while self.end.is_none() && self.bytes < MAX_BYTES {
            let message = match self.incoming.poll_next_unpin(context) {
                Poll::Pending => break,
                Poll::Ready(Some(Ok(message))) => message,
                Poll::Ready(end) => {
                    self.end = Some(end.transpose().map(drop));
                    break;
                }
            };

            // A malformed message is refused when its turn comes.
            let cancellations = Cancellations::decode(&*message.bytes).unwrap_or_default();
            self.cancelled.extend(&cancellations.cancelled);
            let received = Received { message, cancelled: cancellations.cancelled };
            self.bytes += received.size();
            self.waiting.push_back(received);
        }
    }
}

impl Inbox {
    pub(super) fn new<M: Into<StreamMessage> + 'static>(
        incoming: impl Stream<Item = Result<M, Status>> + Send + 'static,
    ) -> Self {
        Self(Arc::new(Mutex::new(State {
            incoming: incoming.map_ok(M::into).boxed(),
            waiting: VecDeque::new(),
            bytes: 0,
            end: None,
            arrival: Instant::now(),
            room: Weak::new(),
            cancelled_by_current: Vec::new(),
            cancelled: FxHashSet::default(),
        })))
    }

    /// Reads what has arrived while the current message has waited for its turn. It waits for nothing.
    pub(super) async fn catch_up(&self) {
        let reading = poll_fn(|context| {
            lock(&self.0).read_ahead(context);
            Poll::Ready(())
        });
        reading.await;
    }

    /// When the current message was passed on. The timeouts of its items count from then, because a caller may rely on
    /// flow control to keep its later messages waiting.
    pub(super) fn arrival(&self) -> Instant {
        lock(&self.0).arrival
    }

    /// The room of the current message, which each of its items has to keep until its outcome.
    pub(super) fn room(&self) -> Option<Arc<Room>> {
        lock(&self.0).room.upgrade()
    }

    pub(super) fn has_cancellations(&self) -> bool {
        !lock(&self.0).cancelled.is_empty()
    }

    /// Whether the current message or a later one cancels this id.
    pub(super) fn is_cancelled(&self, id: u64) -> bool {
        lock(&self.0).cancelled.contains(&id)
    }
}

impl Stream for Inbox {
    type Item = Result<Bytes, Status>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = lock(&self.0);
        // A cancellation does not concern the items after it.
        for id in std::mem::take(&mut state.cancelled_by_current) {
            state.cancelled.remove(&id);
        }

        state.read_ahead(context);
        if let Some(received) = state.waiting.pop_front() {
            state.bytes -= received.size();
            state.arrival = Instant::now();
            state.cancelled_by_current = received.cancelled;
            state.room = received.message.room;
            return Poll::Ready(Some(Ok(received.message.bytes)));
        }

        match &mut state.end {
            Some(end) => Poll::Ready(std::mem::replace(end, Ok(())).err().map(Err)),
            None => Poll::Pending,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures_util::stream::{iter, repeat_with};

    use super::*;
    use crate::proto::{ReadItems, SubmitItems};

    #[tokio::test]
    async fn a_cancellation_holds_for_its_own_message_and_the_earlier_ones() {
        let queries = ReadItems { cancelled: vec![1], ..Default::default() };
        let commands = SubmitItems { cancelled: vec![2], ..Default::default() };
        let messages = [Vec::new(), queries.encode_to_vec(), commands.encode_to_vec(), Vec::new()];
        let messages = messages.map(|message| Ok(Bytes::from(message)));
        let incoming = iter(messages).chain(iter([Err(Status::aborted("cut"))]));
        let mut inbox = Inbox::new(incoming);
        for expected in [[true, true], [true, true], [false, true], [false, false]] {
            inbox.next().await.expect("a message").expect("no error");
            assert_eq!([1, 2].map(|id| inbox.is_cancelled(id)), expected);
        }
        assert_matches!(inbox.next().await, Some(Err(_)));
        assert!(inbox.next().await.is_none());
    }

    #[tokio::test]
    async fn a_message_that_waits_for_its_turn_can_still_be_cancelled() {
        let (send, messages) = tokio::sync::mpsc::unbounded_channel();
        let incoming = tokio_stream::wrappers::UnboundedReceiverStream::new(messages);
        let mut inbox = Inbox::new(incoming);
        send.send(Ok(Bytes::new())).expect("open");
        inbox.next().await.expect("a message").expect("no error");
        let cancellation = Cancellations { cancelled: vec![1] }.encode_to_vec();
        send.send(Ok(cancellation.into())).expect("open");
        inbox.catch_up().await;
        assert!(inbox.is_cancelled(1));
    }

    #[tokio::test]
    async fn the_time_of_a_message_does_not_run_while_it_is_only_read_ahead() {
        let mut inbox = Inbox::new(iter([Ok(Bytes::new()), Ok(Bytes::new())]));
        inbox.next().await.expect("a message").expect("no error");
        let between = Instant::now();
        inbox.next().await.expect("a message").expect("no error");
        assert!(inbox.arrival() >= between);
    }

    #[tokio::test]
    async fn an_endless_stream_of_empty_messages_takes_bounded_memory() {
        let endless = repeat_with(|| Ok(Bytes::new()));
        let mut inbox = Inbox::new(endless);
        inbox.next().await.expect("a message").expect("no error");
        assert!(lock(&inbox.0).waiting.len() * size_of::<Received>() <= MAX_BYTES);
    }
}
