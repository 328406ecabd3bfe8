//! Reads the messages of a stream at a node with large commands. One above [`MAX_COMMAND`] waits for
//! room in the budget.
//!
//! Tonic cannot read them, since it would keep the buffer of the largest message for the life of the stream.
//!
//! Streams take at most a quarter of the budget, so they never shut out unary requests. A message gets all its room at
//! once and in the order of arrival, and the earlier calls of its stream go on meanwhile. So streams cannot wait for
//! each other in a cycle. Only a caller can hold room for ever, by neither sending nor reading, which [`STALL`] ends.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use futures_util::stream::{Stream, try_unfold};
use http_body::Body as _;
use tokio::sync::OwnedSemaphorePermit;
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::framing::{Compression, PREFIX, message_len};
use super::{RequestBudget, STEP, refusal};
use crate::concurrency::lock;
use crate::config::limits::MAX_COMMAND;
use crate::grpc::server::overload::tally::Tally;
use crate::grpc::server::tonic_errors::too_large;
use crate::grpc::status::invalid;
use crate::node::STALL;

/// One stream's use of the budget.
pub(crate) struct StreamAccount {
    budget: Arc<RequestBudget>,
    /// The stream's messages that have room, or wait for it.
    messages: Tally,
}

/// The room of one message. It is held until every item of that message has its outcome.
pub(crate) struct Room {
    budget: Arc<RequestBudget>,
    size: usize,
    _permit: OwnedSemaphorePermit,
    _of_stream: Tally,
}

impl Drop for Room {
    fn drop(&mut self) {
        lock(&self.budget.ledger).streamed -= self.size;
        self.budget.freed.notify_waiters();
    }
}

impl StreamAccount {
    /// There is none at a node without large commands, whose streams have only their own limits.
    pub(crate) fn new(budget: &Arc<RequestBudget>) -> Option<Arc<Self>> {
        budget.counts_streams.then(|| Arc::new(Self { budget: Arc::clone(budget), messages: Tally::default() }))
    }

    async fn room(&self, size: usize) -> Room {
        let budget = &self.budget;
        let of_stream = self.messages.part(1);
        let waiting = budget.waiting_streams.part(1);
        // One message always fits.
        let permits = size.min(RequestBudget::part_of_streams(budget.limit));
        let permit = Arc::clone(&budget.for_streams).acquire_many_owned(permits as u32);
        let room = Room {
            _permit: permit.await.expect("it is never closed"),
            budget: Arc::clone(budget),
            size,
            _of_stream: of_stream,
        };
        drop(waiting);

        // New unary requests leave this room alone from now on, but those in progress may still use it.
        lock(&budget.ledger).streamed += size;
        loop {
            let freed = budget.freed.notified();
            if lock(&budget.ledger).has_room(0) {
                return room;
            }
            freed.await;
        }
    }

    /// Waits for the stream's caller. Returns `None` if that has stalled with room for which a stream waits.
    pub(crate) async fn unless_stalled<T>(&self, caller: impl Future<Output = T>) -> Option<T> {
        let stalled = async {
            loop {
                tokio::time::sleep(STALL).await;
                let is_wanted = self.budget.waiting_streams.total() > 0;
                if is_wanted && self.messages.total() > 0 {
                    return;
                }
            }
        };
        tokio::select! {
            biased;
            done = caller => Some(done),
            () = stalled => None,
        }
    }

    /// Takes the body of `request`, whose messages may have `limit` bytes.
    pub(crate) fn read(
        self: Arc<Self>,
        request: &mut Request<Body>,
        limit: usize,
    ) -> impl Stream<Item = Result<StreamMessage, Status>> + use<> {
        let reader = Reader {
            account: self,
            compression: Compression::of(request.headers()),
            limit,
            body: Unread { body: std::mem::take(request.body_mut()), frame: Bytes::new() },
        };
        try_unfold(reader, |mut reader| async move { Ok(reader.next().await?.map(|message| (message, reader))) })
    }
}

pub(crate) struct StreamMessage {
    pub(crate) bytes: Bytes,
    /// The room of a large message, which `bytes` owns.
    pub(crate) room: Weak<Room>,
}

impl From<Bytes> for StreamMessage {
    fn from(bytes: Bytes) -> Self {
        let room = Weak::new();
        Self { bytes, room }
    }
}

struct LargeMessage {
    bytes: Vec<u8>,
    _room: Arc<Room>,
}

impl AsRef<[u8]> for LargeMessage {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

struct Unread {
    body: Body,
    /// The rest of its latest frame.
    frame: Bytes,
}

impl Unread {
    async fn has_more(&mut self) -> Result<bool, Status> {
        while self.frame.is_empty() {
            match poll_fn(|context| Pin::new(&mut self.body).poll_frame(context)).await {
                Some(frame) => self.frame = frame?.into_data().unwrap_or_default(),
                None => return Ok(false),
            }
        }
        Ok(true)
    }

    /// Appends to `out` until that has `len` bytes.
    async fn fill(&mut self, out: &mut Vec<u8>, len: usize) -> Result<(), Status> {
        while out.len() < len {
            if !self.has_more().await? {
                return Err(invalid("message", "the stream has ended within it"));
            }
            let count = self.frame.len().min(len - out.len());
            out.extend_from_slice(&self.frame.split_to(count));
        }
        Ok(())
    }
}

struct Reader {
    account: Arc<StreamAccount>,
    compression: Option<Compression>,
    limit: usize,
    body: Unread,
}

impl Reader {
    async fn next(&mut self) -> Result<Option<StreamMessage>, Status> {
        if !self.body.has_more().await? {
            return Ok(None);
        }

        let mut prefix = Vec::new();
        self.body.fill(&mut prefix, PREFIX).await?;
        let compression = match (prefix[0], self.compression) {
            (0, _) => None,
            (1, Some(compression)) => Some(compression),
            _ => return Err(invalid("message", "its flag of compression is wrong")),
        };
        let len = self.checked(message_len(prefix.try_into().expect("it was filled")))?;

        let mut room = None;
        if len > MAX_COMMAND {
            // Asking for more room after decompression could deadlock.
            let size = compression.map_or(len, |_| self.limit.min(self.account.budget.limit).max(len));
            room = Some(self.account.room(size).await);
        }

        let mut bytes = Vec::with_capacity(len);
        while room.is_some() && bytes.len() < len {
            let goal = len.min(bytes.len() + STEP);
            let step = self.account.unless_stalled(self.body.fill(&mut bytes, goal));
            step.await.ok_or_else(refusal)??;
        }
        self.body.fill(&mut bytes, len).await?;

        if let Some(compression) = compression {
            let malformed = |error| invalid("message", format!("cannot be decompressed: {error}"));
            let size = compression.expand(&bytes, self.limit, &mut std::io::sink());
            let size = self.checked(size.map_err(malformed)?)?;
            if room.is_none() && size > MAX_COMMAND {
                room = Some(self.account.room(size).await);
            }
            let compressed = std::mem::replace(&mut bytes, Vec::with_capacity(size));
            compression.expand(&compressed, size, &mut bytes).map_err(malformed)?;
        }

        Ok(Some(match room.map(Arc::new) {
            Some(room) => StreamMessage {
                room: Arc::downgrade(&room),
                bytes: Bytes::from_owner(LargeMessage { bytes, _room: room }),
            },
            None => Bytes::from(bytes).into(),
        }))
    }

    fn checked(&self, len: usize) -> Result<usize, Status> {
        let limit = self.limit;
        if len > limit {
            return Err(too_large(&format!("it exceeds the limit of {limit} bytes")));
        }
        Ok(len)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::pin::pin;

    use futures_util::FutureExt;
    use tokio::time::timeout;

    use super::*;
    use crate::in_use::InUse;

    fn streams<const N: usize>() -> [Arc<StreamAccount>; N] {
        let budget = RequestBudget::new(100, 100, true, &InUse::default());
        [(); N].map(|()| StreamAccount::new(&budget).expect("large commands"))
    }

    #[tokio::test]
    async fn a_message_waits_for_unary_requests_and_keeps_further_ones_out_of_its_room() {
        let [stream] = streams();
        let budget = &stream.budget;
        lock(&budget.ledger).complete = 80;
        let mut waiting = pin!(stream.room(30));
        assert!(waiting.as_mut().now_or_never().is_none());
        budget.release(10);
        assert!(!lock(&budget.ledger).has_room(10));
        assert!(waiting.now_or_never().is_some());
        assert_eq!(lock(&budget.ledger).total(), 70);
    }

    #[tokio::test(start_paused = true)]
    async fn a_stalled_caller_ends_only_if_it_holds_room_for_which_a_stream_waits() {
        let [holder, idle, other] = streams();
        let ends =
            async |stream: &StreamAccount| timeout(3 * STALL, stream.unless_stalled(pending::<()>())).await.is_ok();
        let room = holder.room(1000).await;
        assert!(!ends(&holder).await);
        let mut waiting = pin!(other.room(1));
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(!ends(&idle).await);
        assert!(ends(&holder).await);
        drop(room);
        assert!(waiting.now_or_never().is_some());
    }
}
