//! Reads and writes the frames of a stream.

use std::future::pending;
use std::pin::pin;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use quinn::{Connection, ConnectionError, ReadError, RecvStream, SendStream, WriteError, Written};

use super::Link;
use super::progress::{LOOK, Progress};
use super::send_queue::{Dequeued, SendQueue, numbers};
use crate::core::{Class, Message};
use crate::network::{Held, LinkClass, NetworkEvent};
use crate::quic::limits::{QUICK, STALL};
use crate::quic::refusals::Reason;
use crate::quic::state::Shared;
use crate::wire::{Assembler, CloseCode, Kind, Malformed};

/// Chunks read from quinn at a time.
pub(in crate::quic) const READ_CHUNKS: usize = 32;

/// Why a stream ended.
#[derive(Debug)]
pub(in crate::quic) enum End {
    /// The core asked for the next epoch.
    Reopen,
    /// Another stream writes from the send queue.
    Superseded,
    /// The peer reads nothing.
    Stalled,
    /// The peer ended the stream but not the connection.
    Stream(&'static str),
    /// The peer sent a malformed frame.
    Malformed(Malformed),
    /// The connection was lost.
    Lost(ConnectionError),
    /// This node needs no such connection any more.
    Unneeded(&'static str),
}

impl End {
    pub(in crate::quic) fn reason(&self) -> Reason {
        match self {
            Self::Reopen => Reason::Stream("reopened"),
            Self::Superseded => Reason::Stream("replaced"),
            Self::Stalled => Reason::Stream("stalled"),
            Self::Stream(why) | Self::Unneeded(why) => Reason::Stream(why),
            Self::Malformed(malformed) => (*malformed).into(),
            Self::Lost(error) => error.clone().into(),
        }
    }

    /// The code to close a connection of this class with, if this was its last stream.
    pub(in crate::quic) fn code(&self, class: LinkClass) -> CloseCode {
        match self {
            Self::Malformed(malformed) => malformed.code(),
            Self::Superseded => CloseCode::Replaced,
            Self::Stalled if class == LinkClass::Data => CloseCode::Stalled,
            _ => CloseCode::Shutdown,
        }
    }
}

/// The context of a stream.
pub(in crate::quic) struct Io<'a> {
    shared: &'a Shared,
    link: &'a Link,
    class: Class,
    epoch: u64,
}

impl<'a> Io<'a> {
    /// Creates the state for the current stream of a connection.
    pub(in crate::quic) fn new(shared: &'a Shared, link: &'a Link, class: Class) -> Self {
        Self { shared, link, class, epoch: link.epoch() }
    }

    /// Reads and writes until either ends.
    pub(in crate::quic) async fn run(&self, send: &mut SendStream, recv: &mut RecvStream) -> End {
        tokio::select! {
            end = self.write(send) => end,
            end = self.read(recv) => end,
            never = self.tell_what_gets_through() => match never {},
        }
    }

    /// A dialled stream carries requests out and replies in; an accepted one the reverse.
    fn send_queue(&self) -> &SendQueue {
        self.link.peer.send_queue(self.class, !self.link.dialled)
    }

    async fn write(&self, send: &mut SendStream) -> End {
        let queue = self.send_queue();
        let mut burst = Vec::new();
        loop {
            let frames = match queue.take(self.epoch, &mut burst).await {
                Dequeued::Frames(frames) => frames,
                Dequeued::Closed => return End::Superseded,
                Dequeued::Reopen => return End::Reopen,
            };

            let written = |bytes| {
                if queue.written(self.epoch, bytes) && self.link.dialled {
                    self.shared.emit(NetworkEvent::Writable { node: self.link.peer.node, epoch: self.epoch });
                }
            };
            if let Err(end) = write_all(self.link, send, &mut burst, written).await {
                return end;
            }
            self.link.frames_out.fetch_add(frames as u64, Ordering::Relaxed);
        }
    }

    /// While the peer owes an answer, reports whether data still reaches it: on a slow link a frame may
    /// take longer than the core waits for an answer.
    async fn tell_what_gets_through(&self) -> ! {
        if self.class != Class::Data || !self.link.dialled {
            pending::<!>().await;
        }
        let connection = &self.link.connection;
        let mut progress = Progress::of(connection);
        loop {
            tokio::time::sleep(LOOK).await;
            let owed = self.send_queue().unanswered_for();
            if owed.is_some_and(|long| long >= LOOK) && progress.goes_on(connection) {
                self.shared.emit(NetworkEvent::GetsThrough { node: self.link.peer.node, epoch: self.epoch });
            }
        }
    }

    async fn read(&self, recv: &mut RecvStream) -> End {
        let class = self.class;
        let limits = self.shared.frame_limits;
        let mut frames = Assembler::new(class, self.link.dialled, limits).with(self.link.extensions);
        let mut order = Order::new(self.epoch);
        let mut events = Vec::new();
        let mut chunks = [const { Bytes::new() }; READ_CHUNKS];

        loop {
            match read_some(recv, &mut chunks).await {
                Ok(read) => read.for_each(|chunk| frames.feed(chunk)),
                Err(end) => return end,
            }

            // The frames before a malformed one are valid, so they are delivered before the stream ends.
            let parsed = self.parse(&mut frames, &mut order, &mut events).await;
            self.deliver(&mut events);
            if let Err(malformed) = parsed {
                return End::Malformed(malformed);
            }
        }
    }

    async fn parse(
        &self,
        frames: &mut Assembler,
        order: &mut Order,
        events: &mut Vec<NetworkEvent>,
    ) -> Result<(), Malformed> {
        while let Some(len) = frames.ready()? {
            // Undelivered events hold credits too, so they go to the core before this task waits for more.
            let held = match (self.class, self.link.dialled) {
                (Class::Data | Class::Bulk, false) => Held::new(match self.link.credits.try_take(len) {
                    Some(room) => room,
                    None => {
                        self.deliver(events);
                        self.link.credits.take(len).await
                    }
                }),
                _ => Held::default(),
            };

            let Some(frame) = frames.next_frame()? else {
                break;
            };
            order.check(&frame.message)?;
            self.link.peer.counters.received(Kind::of(&frame.message), 1);
            if self.link.dialled {
                self.send_queue().answered(&frame.message);
            }

            events.push(NetworkEvent::Message {
                from: self.link.replica,
                message: frame.message,
                entries: frame.entries,
                chunk: frame.chunk,
                held,
            });
        }
        Ok(())
    }

    fn deliver(&self, events: &mut Vec<NetworkEvent>) {
        let count = events.len() as u64;
        self.link.frames_in.fetch_add(count, Ordering::Relaxed);
        self.shared.deliver(events);
    }
}

/// Writes and empties a burst. Calls `written` with the number of bytes whenever quinn accepts some.
pub(in crate::quic) async fn write_all(
    link: &Link,
    send: &mut SendStream,
    burst: &mut Vec<Bytes>,
    written: impl Fn(usize),
) -> Result<(), End> {
    let mut rest = burst.as_mut_slice();
    while !rest.is_empty() {
        let some = match write_some(&link.connection, send, rest).await {
            Ok(some) => some,
            Err(end) => {
                if matches!(end, End::Stalled) {
                    link.peer.counters.class(link.class).stalls += 1;
                }
                return Err(end);
            }
        };
        written(some.bytes);
        rest = rest.get_mut(some.chunks..).unwrap_or_default();
    }

    burst.clear();
    Ok(())
}

/// Writes what quinn accepts. Fails if the peer reads nothing.
async fn write_some(connection: &Connection, send: &mut SendStream, rest: &mut [Bytes]) -> Result<Written, End> {
    let mut writing = pin!(send.write_chunks(rest));
    let mut progress = None;
    loop {
        let timeout = if progress.is_none() { QUICK } else { STALL };
        match tokio::time::timeout(timeout, &mut writing).await {
            Ok(Ok(written)) => return Ok(written),
            Ok(Err(WriteError::ConnectionLost(error))) => return Err(End::Lost(error)),
            Ok(Err(_)) => return Err(End::Stream("stopped by the peer")),
            Err(_) => {
                let known = progress.get_or_insert_with(|| Progress::of(connection));
                if timeout == STALL && !known.goes_on(connection) {
                    return Err(End::Stalled);
                }
            }
        }
    }
}

/// Waits for data and returns all available chunks.
pub(in crate::quic) async fn read_some<'a>(
    recv: &mut RecvStream,
    chunks: &'a mut [Bytes],
) -> Result<impl Iterator<Item = Bytes> + use<'a>, End> {
    let read = match recv.read_chunks(chunks).await {
        Ok(Some(read)) => read,
        Ok(None) => return Err(End::Stream("finished by the peer")),
        Err(ReadError::ConnectionLost(error)) => return Err(End::Lost(error)),
        Err(_) => return Err(End::Stream("reset by the peer")),
    };
    Ok(chunks.iter_mut().take(read).map(std::mem::take))
}

/// Checks sequence numbers: without gaps for appends, rising for heartbeats, since a newer one may have
/// replaced an older one in the queue. Both name the epoch of their stream.
struct Order {
    epoch: u64,
    last: Option<u64>,
}

impl Order {
    fn new(epoch: u64) -> Self {
        Self { epoch, last: None }
    }

    fn check(&mut self, message: &Message) -> Result<(), Malformed> {
        let Some((epoch, seq)) = numbers(message) else {
            return Ok(());
        };
        if epoch != self.epoch {
            return Err(Malformed::Order);
        }
        let fits = match self.last.replace(seq) {
            // Replies name the epoch of the stream that carries them.
            _ if message.is_reply() => true,
            None => true,
            Some(last) if matches!(message, Message::Append(_)) => last.checked_add(1) == Some(seq),
            Some(last) => seq > last,
        };
        if fits { Ok(()) } else { Err(Malformed::Order) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::core::{AppendEntries, Heartbeat};
    use crate::types::LogId;

    fn append(epoch: u64, seq: u64) -> Message {
        Message::Append(AppendEntries { term: 1, epoch, seq, prev: LogId::default(), commit: 0, sent_at: 0, count: 0 })
    }

    fn heartbeat(epoch: u64, seq: u64) -> Message {
        Message::Heartbeat(Heartbeat {
            term: 1,
            epoch,
            seq,
            commit: 0,
            sent_at: 0,
            read_id: 0,
            digest_index: 0,
            digest: 0,
        })
    }

    #[test]
    fn appends_come_without_a_gap_and_heartbeats_in_order() {
        let mut order = Order::new(7);
        assert_eq!(order.check(&append(7, 3)), Ok(()), "any first number");
        assert_eq!(order.check(&append(7, 4)), Ok(()));
        assert_eq!(order.check(&append(8, 5)), Err(Malformed::Order));
        assert_eq!(order.check(&append(7, 6)), Err(Malformed::Order), "gap");
        let mut order = Order::new(7);
        assert_eq!(order.check(&heartbeat(7, 3)), Ok(()));
        assert_eq!(order.check(&heartbeat(7, 9)), Ok(()));
        assert_eq!(order.check(&heartbeat(7, 9)), Err(Malformed::Order));
        assert_eq!(order.check(&heartbeat(6, 10)), Err(Malformed::Order));
        let mut order = Order::new(7);
        assert_eq!(order.check(&append(7, u64::MAX)), Ok(()));
        assert_eq!(order.check(&append(7, 0)), Err(Malformed::Order));
    }
}
