//! The frames that wait to be written to one peer, per class and direction.
//!
//! The driver pushes frames; the stream's task takes all of them at once, and compresses them if that is wanted.
//! A queue outlives its streams: each stream opens it with its epoch, and frames still queued at the end of that epoch
//! are dropped, since the core repeats them.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::{Bytes, BytesMut};
use tokio::sync::Notify;

use crate::concurrency::lock;
use crate::core::{Class, Message};
use crate::network::SendOutcome;
use crate::quic::limits::{CHUNK, COPY_BELOW, QUEUE_BYTES, QUEUE_CONTROL, QUEUE_FRAMES, QUEUE_REPLIES, UNANSWERED};
use crate::wire::{Compressor, HEADER, Kind, MAX_FIXED, encode_into, mark_compressed};

#[derive(Debug)]
pub(in crate::quic) struct SendQueue {
    class: Class,
    replies: bool,
    state: Mutex<State>,
    wake: Notify,
}

#[derive(Debug, Default)]
struct State {
    epoch: Option<u64>,
    compressor: Option<Arc<Mutex<Compressor>>>,
    reopen: bool,
    /// Data: whole chunks, then a tail that collects small frames.
    chunks: Vec<Bytes>,
    tail: BytesMut,
    /// Data that the stream's task compresses, so that the driver's thread does not.
    plain: Vec<(Message, Vec<Bytes>)>,
    /// Control: one frame each, so that a newer one can replace an older one.
    slots: Vec<(Kind, Bytes)>,
    bytes: usize,
    frames: usize,
    refused: bool,
    writer_waits: bool,
    /// Sequence number and time of unanswered appends and heartbeats, oldest first.
    unanswered: VecDeque<(u64, Instant)>,
}

/// The result of a read from the queue.
#[derive(Debug, PartialEq, Eq)]
pub(in crate::quic) enum Dequeued {
    /// The number of frames taken.
    Frames(usize),
    /// The epoch has ended: another stream writes from this queue.
    Closed,
    /// The core asked for a new epoch.
    Reopen,
}

/// Epoch and sequence number of an append or heartbeat, or of the one that a reply answers.
pub(in crate::quic) fn numbers(message: &Message) -> Option<(u64, u64)> {
    match message {
        Message::Append(m) => Some((m.epoch, m.seq)),
        Message::AppendAck(m) => Some((m.epoch, m.seq)),
        Message::Heartbeat(m) => Some((m.epoch, m.seq)),
        Message::HeartbeatReply(m) => Some((m.epoch, m.seq)),
        _ => None,
    }
}

impl SendQueue {
    pub(in crate::quic) fn new(class: Class, replies: bool) -> Self {
        Self { class, replies, state: Mutex::default(), wake: Notify::new() }
    }

    /// Begins `epoch` with an empty queue.
    pub(in crate::quic) fn open(&self, epoch: u64) {
        self.open_with(epoch, None);
    }

    /// As [`open`](Self::open), for a stream whose bodies may be compressed.
    pub(in crate::quic) fn open_with(&self, epoch: u64, compressor: Option<Arc<Mutex<Compressor>>>) {
        let mut state = lock(&self.state);
        *state = State { epoch: Some(epoch), compressor, ..State::default() };
        drop(state);
        self.wake.notify_one();
    }

    /// Ends `epoch` if it is still current, and drops its frames.
    pub(in crate::quic) fn close(&self, epoch: u64) {
        let mut state = lock(&self.state);
        if state.epoch == Some(epoch) {
            *state = State::default();
        }
        drop(state);
        self.wake.notify_one();
    }

    /// Asks the stream's task to end the current epoch and begin the next.
    pub(in crate::quic) fn reopen(&self) {
        let mut state = lock(&self.state);
        state.reopen = state.epoch.is_some();
        drop(state);
        self.wake.notify_one();
    }

    /// Queues a frame if there is room. Wakes the writer once per burst.
    pub(in crate::quic) fn push(&self, message: &Message, body: &[Bytes]) -> SendOutcome {
        let mut state = lock(&self.state);
        let Some(epoch) = state.epoch else {
            return SendOutcome::Down;
        };
        let numbers = numbers(message);
        if numbers.is_some_and(|(of, _)| of != epoch) || state.reopen {
            return SendOutcome::Down;
        }

        let taken = match self.class {
            Class::Data | Class::Bulk => state.push_data(message, body, self.frame_limit()),
            Class::Control => state.push_control(message, body, self.replies),
        };
        if !taken {
            state.refused = true;
            return SendOutcome::Full;
        }

        if let Some((_, seq)) = numbers.filter(|_| !self.replies) {
            state.asked(seq);
        }

        // The writer needs the lock at once, so it is woken only after the lock is free.
        let wake = std::mem::take(&mut state.writer_waits);
        drop(state);
        if wake {
            self.wake.notify_one();
        }
        SendOutcome::Sent
    }

    const fn frame_limit(&self) -> usize {
        if self.replies { QUEUE_REPLIES } else { QUEUE_FRAMES }
    }

    /// Waits for frames and moves all into `burst`.
    pub(in crate::quic) async fn take(&self, epoch: u64, burst: &mut Vec<Bytes>) -> Dequeued {
        loop {
            if let Some(taken) = self.try_take(epoch, burst) {
                return taken;
            }
            self.wake.notified().await;
        }
    }

    fn try_take(&self, epoch: u64, burst: &mut Vec<Bytes>) -> Option<Dequeued> {
        let mut state = lock(&self.state);
        if state.epoch != Some(epoch) {
            return Some(Dequeued::Closed);
        }
        if state.reopen {
            return Some(Dequeued::Reopen);
        }
        if state.frames == 0 {
            state.writer_waits = true;
            return None;
        }

        burst.append(&mut state.chunks);
        if !state.tail.is_empty() {
            let tail = state.tail.split().freeze();
            burst.push(tail);
        }
        burst.extend(state.slots.drain(..).map(|(_, bytes)| bytes));
        state.writer_waits = false;
        let frames = std::mem::take(&mut state.frames);

        // Compression is slow, so it runs without the lock that `push` needs.
        if let Some(compressor) = state.compressor.clone() {
            let plain = std::mem::take(&mut state.plain);
            drop(state);
            self.compress(epoch, &plain, &compressor, burst);
        }
        Some(Dequeued::Frames(frames))
    }

    /// Encodes frames into `burst`. From then on they count with their length on the wire.
    fn compress(
        &self,
        epoch: u64,
        plain: &[(Message, Vec<Bytes>)],
        compressor: &Mutex<Compressor>,
        burst: &mut Vec<Bytes>,
    ) {
        let mut tail = BytesMut::new();
        let mut counted = 0;
        let mut encoded = 0;
        for (message, body) in plain {
            let compressed = lock(compressor).message(message, body);
            let sent = compressed.as_deref().unwrap_or(body);
            counted += length(body);
            encoded += encode(message, sent, compressed.is_some(), burst, &mut tail);
        }
        if !tail.is_empty() {
            burst.push(tail.freeze());
        }

        // The epoch may have ended while the lock was free, and its count of bytes with it.
        let mut state = lock(&self.state);
        if state.epoch == Some(epoch) {
            state.bytes = (state.bytes + encoded).saturating_sub(counted);
        }
    }

    /// Records that quinn took `bytes`. True once there is room again after a refusal.
    pub(in crate::quic) fn written(&self, epoch: u64, bytes: usize) -> bool {
        let mut state = lock(&self.state);
        if state.epoch != Some(epoch) {
            return false;
        }
        state.bytes = state.bytes.saturating_sub(bytes);
        let room = state.bytes <= QUEUE_BYTES / 2 && state.frames <= self.frame_limit() / 2;
        room && std::mem::take(&mut state.refused)
    }

    /// Records a reply, which also answers all earlier requests.
    pub(in crate::quic) fn answered(&self, reply: &Message) {
        let Some((epoch, seq)) = numbers(reply) else {
            return;
        };
        let mut state = lock(&self.state);
        if state.epoch == Some(epoch) {
            let left = state.unanswered.partition_point(|(asked, _)| *asked <= seq);
            state.unanswered.drain(..left);
        }
    }

    /// The age of the oldest unanswered append or heartbeat.
    pub(in crate::quic) fn unanswered_for(&self) -> Option<Duration> {
        let state = lock(&self.state);
        state.unanswered.front().map(|(_, since)| since.elapsed())
    }

    /// Queued bytes.
    pub(in crate::quic) fn queued(&self) -> usize {
        lock(&self.state).bytes
    }

    /// Queued bytes and frames, for the check that budgets are returned.
    pub(in crate::quic) fn held(&self) -> usize {
        let state = lock(&self.state);
        state.bytes + state.frames + state.chunks.len() + state.plain.len() + state.slots.len()
    }

    /// The number of unanswered appends and heartbeats.
    pub(in crate::quic) fn unanswered(&self) -> usize {
        lock(&self.state).unanswered.len()
    }
}

impl State {
    /// Bounded: keeps the oldest entry, which is the one reported, and drops from the middle.
    fn asked(&mut self, seq: u64) {
        if self.unanswered.len() >= UNANSWERED {
            self.unanswered.remove(1);
        }
        self.unanswered.push_back((seq, Instant::now()));
    }

    fn push_data(&mut self, message: &Message, body: &[Bytes], frames: usize) -> bool {
        let len = length(body);
        // An empty queue takes a frame of any size, so that the largest entry can be sent.
        if self.frames >= frames || (self.bytes + len > QUEUE_BYTES && self.bytes > 0) {
            return false;
        }
        self.frames += 1;
        if self.compressor.is_some() {
            self.plain.push((*message, body.to_vec()));
            self.bytes += len;
        } else {
            self.bytes += encode(message, body, false, &mut self.chunks, &mut self.tail);
        }
        true
    }

    /// Keeps the newest request of each kind, since a stale heartbeat is useless; a reply over the limit
    /// replaces the oldest.
    fn push_control(&mut self, message: &Message, body: &[Bytes], replies: bool) -> bool {
        let len = length(body);
        let kind = Kind::of(message);
        let old = if replies {
            (self.slots.len() >= QUEUE_CONTROL).then_some(0)
        } else {
            self.slots.iter().position(|&(of, _)| of == kind)
        };
        if let Some(old) = old {
            let (_, bytes) = self.slots.remove(old);
            self.bytes -= bytes.len();
            self.frames -= 1;
        }

        let mut bytes = BytesMut::with_capacity(HEADER + MAX_FIXED + len);
        encode_into(message, len, &mut bytes);
        for run in body {
            bytes.extend_from_slice(run);
        }
        self.bytes += bytes.len();
        self.frames += 1;
        self.slots.push((kind, bytes.freeze()));
        true
    }
}

fn length(body: &[Bytes]) -> usize {
    body.iter().map(Bytes::len).sum()
}

/// Appends a frame behind `chunks` and `tail`, and returns its length.
fn encode(
    message: &Message,
    body: &[Bytes],
    is_compressed: bool,
    chunks: &mut Vec<Bytes>,
    tail: &mut BytesMut,
) -> usize {
    let start = tail.len();
    let len = length(body);
    encode_into(message, len, tail);
    if is_compressed {
        mark_compressed(&mut tail[start..]);
    }

    let head = tail.len() - start;
    for run in body {
        splice(run, chunks, tail);
    }
    head + len
}

/// Appends `run` behind `chunks` and `tail`: copies a short run and shares a longer one.
pub(in crate::quic) fn splice(run: &Bytes, chunks: &mut Vec<Bytes>, tail: &mut BytesMut) {
    if run.len() < COPY_BELOW {
        tail.extend_from_slice(run);
        return;
    }
    chunks.push(tail.split().freeze());
    let mut rest = run.clone();
    while rest.len() > CHUNK {
        chunks.push(rest.split_to(CHUNK));
    }
    chunks.push(rest);
}

#[cfg(test)]
mod tests {
    use std::task::{Context, Poll, Waker};

    use super::*;
    use crate::config::limits::MAX_FRAME_BODY;
    use crate::core::{AppendAck, AppendEntries, AppendStatus, Heartbeat, VoteRequest};
    use crate::entry::frame;
    use crate::types::random::Random;
    use crate::types::{EntryKind, Incarnation, LogId};

    fn append(epoch: u64) -> Message {
        Message::Append(AppendEntries {
            term: 1,
            epoch,
            seq: 1,
            prev: LogId::default(),
            commit: 0,
            sent_at: 0,
            count: 1,
        })
    }

    fn heartbeat(seq: u64) -> Message {
        Message::Heartbeat(Heartbeat {
            term: 1,
            epoch: 7,
            seq,
            commit: 0,
            sent_at: 0,
            read_id: 0,
            digest_index: 0,
            digest: 0,
        })
    }

    fn vote() -> Message {
        Message::Vote(VoteRequest {
            term: 1,
            incarnation: Incarnation([1; 16]),
            round: 1,
            last: LogId::default(),
            transfer: false,
        })
    }

    fn take_all(queue: &SendQueue) -> (usize, Vec<Bytes>) {
        let mut burst = Vec::new();
        match queue.try_take(7, &mut burst) {
            Some(Dequeued::Frames(frames)) => (frames, burst),
            other => panic!("no frames: {other:?}"),
        }
    }

    #[test]
    fn heartbeats_replace_each_other_and_never_a_vote() {
        let queue = SendQueue::new(Class::Control, false);
        queue.open(7);
        assert_eq!(queue.push(&vote(), &[]), SendOutcome::Sent);
        for seq in 1..=100 {
            assert_eq!(queue.push(&heartbeat(seq), &[]), SendOutcome::Sent);
        }
        let (frames, burst) = take_all(&queue);
        assert_eq!((frames, burst.len()), (2, 2));
        let bytes = |message: &Message| {
            let mut out = BytesMut::new();
            encode_into(message, 0, &mut out);
            out
        };
        assert_eq!(burst[0], bytes(&vote()));
        assert_eq!(burst[1], bytes(&heartbeat(100)));
    }

    #[test]
    fn small_frames_share_a_chunk_and_long_runs_are_not_copied() {
        let queue = SendQueue::new(Class::Data, false);
        queue.open(7);
        let (small, long) = (Bytes::from(vec![1; 100]), Bytes::from(vec![2; 600 << 10]));
        for body in [&small, &small, &long, &small] {
            let body = std::slice::from_ref(body);
            assert_eq!(queue.push(&append(7), body), SendOutcome::Sent);
        }

        let (frames, burst) = take_all(&queue);
        let lengths: Vec<usize> = burst.iter().map(Bytes::len).collect();
        let head = HEADER + 56;
        let last = (600 << 10) - 2 * CHUNK;
        assert_eq!(frames, 4);
        assert_eq!(
            lengths,
            [3 * head + 200, CHUNK, CHUNK, last, head + 100],
            "one chunk for what is small, none longer than the limit"
        );
        assert_eq!(burst[1].as_ptr(), long.as_ptr(), "spliced, not copied");
        assert_eq!(queue.queued(), lengths.iter().sum::<usize>());
    }

    #[test]
    fn bodies_are_compressed_when_they_are_taken_and_then_count_as_they_are_sent() {
        let queue = SendQueue::new(Class::Data, false);
        queue.open_with(7, Some(Arc::default()));
        let entry = frame(LogId::new(1, 1), EntryKind::Command, 0, &[7; 50_000]);
        for body in [std::slice::from_ref(&entry), &[]] {
            assert_eq!(queue.push(&append(7), body), SendOutcome::Sent);
        }
        assert_eq!(queue.queued(), entry.len(), "the driver compresses nothing");
        let (frames, burst) = take_all(&queue);
        assert!(frames == 2 && length(&burst) < 1000);
        assert_eq!(queue.queued(), length(&burst));
        queue.written(7, length(&burst));
        assert_eq!(queue.held(), 0);
    }

    #[test]
    fn the_queue_is_bounded_and_tells_when_there_is_room() {
        let queue = SendQueue::new(Class::Data, false);
        queue.open(7);
        let big = Bytes::from(vec![0; MAX_FRAME_BODY]);
        let big = std::slice::from_ref(&big);
        assert_eq!(queue.push(&append(7), big), SendOutcome::Sent);
        assert_eq!(queue.push(&append(7), big), SendOutcome::Full);

        let (_, burst) = take_all(&queue);
        let total: usize = burst.iter().map(Bytes::len).sum();
        assert_eq!(queue.push(&append(7), big), SendOutcome::Full, "not written yet");
        assert!(!queue.written(7, 1), "still no room");
        assert!(queue.written(7, total - 1), "told once");
        assert!(!queue.written(7, 0));

        for _ in 0..QUEUE_FRAMES {
            assert_eq!(queue.push(&append(7), &[]), SendOutcome::Sent);
        }
        assert_eq!(queue.push(&append(7), &[]), SendOutcome::Full);
    }

    #[test]
    fn only_the_current_epoch_is_sent() {
        let queue = SendQueue::new(Class::Data, false);
        assert_eq!(queue.push(&append(7), &[]), SendOutcome::Down);
        queue.open(7);
        assert_eq!(queue.push(&append(6), &[]), SendOutcome::Down);
        assert_eq!(queue.push(&append(7), &[]), SendOutcome::Sent);

        queue.open(8);
        let mut burst = Vec::new();
        assert_eq!(queue.try_take(7, &mut burst), Some(Dequeued::Closed));
        assert_eq!(queue.try_take(8, &mut burst), None, "nothing of the old epoch");
        queue.close(7);
        assert_eq!(queue.push(&append(8), &[]), SendOutcome::Sent, "still open");

        queue.reopen();
        assert_eq!(queue.try_take(8, &mut burst), Some(Dequeued::Reopen));
        assert_eq!(queue.push(&append(8), &[]), SendOutcome::Down);
        queue.close(8);
        assert_eq!(queue.push(&append(8), &[]), SendOutcome::Down);
        assert!(burst.is_empty());
    }

    /// This holds whether or not the previous epoch was closed.
    #[test]
    fn every_epoch_begins_with_nothing_of_those_before() {
        let queue = SendQueue::new(Class::Data, false);
        let small = Bytes::from_static(b"small");
        for epoch in 7..13 {
            queue.open(epoch);
            assert_eq!((queue.queued(), queue.unanswered_for()), (0, None));
            let mut burst = Vec::new();
            assert_eq!(queue.try_take(epoch, &mut burst), None);
            assert!(!queue.written(epoch, 0), "no refusal of this epoch");

            let push = || queue.push(&append(epoch), std::slice::from_ref(&small));
            let taken = (0..).take_while(|_| push() == SendOutcome::Sent);
            assert_eq!(taken.count(), QUEUE_FRAMES, "epoch {epoch}");

            if epoch % 3 > 0 {
                queue.reopen();
            }
            if epoch % 2 > 0 {
                queue.close(epoch);
            }
        }
    }

    fn reply(epoch: u64, seq: u64) -> Message {
        Message::AppendAck(AppendAck {
            term: 1,
            incarnation: Incarnation([1; 16]),
            epoch,
            seq,
            match_index: 0,
            conflict: LogId::default(),
            sent_at: 0,
            status: AppendStatus::Matched,
            state: Default::default(),
        })
    }

    #[test]
    fn the_oldest_that_waits_for_an_answer_is_known_and_bounded() {
        let queue = SendQueue::new(Class::Data, false);
        queue.open(7);
        assert_eq!(queue.unanswered_for(), None);
        let number = |seq| {
            let Message::Append(append) = append(7) else {
                panic!("an append");
            };
            Message::Append(AppendEntries { seq, ..append })
        };

        for seq in 1..=3 {
            assert_eq!(queue.push(&number(seq), &[]), SendOutcome::Sent);
        }
        queue.answered(&reply(6, 3));
        queue.answered(&reply(7, 2));
        assert_eq!(lock(&queue.state).unanswered.len(), 1, "an answer of this epoch");
        std::thread::sleep(Duration::from_millis(2));
        assert!(queue.unanswered_for() >= Some(Duration::from_millis(2)));

        for seq in 4..2 * UNANSWERED as u64 {
            lock(&queue.state).asked(seq);
        }
        assert_eq!(lock(&queue.state).unanswered.len(), UNANSWERED);
        assert_eq!(lock(&queue.state).unanswered[0].0, 3, "the oldest stays");
        queue.answered(&reply(7, 2 * UNANSWERED as u64));
        assert_eq!(queue.unanswered_for(), None);

        lock(&queue.state).asked(9);
        queue.open(8);
        assert_eq!(queue.unanswered_for(), None, "another epoch begins without");
    }

    #[test]
    fn control_replies_queue_and_the_oldest_gives_way() {
        let queue = SendQueue::new(Class::Control, true);
        queue.open(7);
        let reply = |round| {
            Message::VoteReply(crate::core::VoteReply {
                term: 1,
                incarnation: Incarnation([1; 16]),
                round,
                granted: true,
                reason: Default::default(),
                state: Default::default(),
            })
        };

        for round in 0..2 * QUEUE_CONTROL as u64 {
            assert_eq!(queue.push(&reply(round), &[]), SendOutcome::Sent);
        }

        let (frames, burst) = take_all(&queue);
        assert_eq!((frames, burst.len()), (QUEUE_CONTROL, QUEUE_CONTROL));
        let mut newest = BytesMut::new();
        encode_into(&reply(2 * QUEUE_CONTROL as u64 - 1), 0, &mut newest);
        assert_eq!(burst.last(), Some(&newest.freeze()));
    }

    /// What a queue must hold. It keeps no counts: they are recomputed.
    #[derive(Default)]
    struct Model {
        epoch: Option<u64>,
        reopen: bool,
        refused: bool,
        frames: Vec<(Kind, Vec<Bytes>)>,
        /// Bytes that were taken and are not written yet.
        writing: usize,
        unanswered: Vec<u64>,
    }

    impl Model {
        fn bytes(&self) -> usize {
            let runs = self.frames.iter().flat_map(|(_, runs)| runs);
            self.writing + runs.map(Bytes::len).sum::<usize>()
        }

        fn push(&mut self, queue: &SendQueue, message: &Message, body: &Bytes) -> SendOutcome {
            let (kind, numbers) = (Kind::of(message), numbers(message));
            let stale = numbers.is_some_and(|(epoch, _)| Some(epoch) != self.epoch);
            if self.epoch.is_none() || self.reopen || stale {
                return SendOutcome::Down;
            }

            let (bytes, count) = (self.bytes(), self.frames.len());
            match (queue.class, queue.replies) {
                (Class::Control, false) => self.frames.retain(|(of, _)| *of != kind),
                (Class::Control, true) if count == QUEUE_CONTROL => drop(self.frames.remove(0)),
                (Class::Control, true) => {}
                _ if count == QUEUE_FRAMES || (bytes > 0 && bytes + body.len() > QUEUE_BYTES) => {
                    self.refused = true;
                    return SendOutcome::Full;
                }
                _ => {}
            }

            let mut head = BytesMut::new();
            encode_into(message, body.len(), &mut head);
            self.frames.push((kind, vec![head.freeze(), body.clone()]));
            let asks = numbers.filter(|_| !queue.replies);
            self.unanswered.extend(asks.map(|(_, seq)| seq));
            if self.unanswered.len() > UNANSWERED {
                self.unanswered.remove(1);
            }
            SendOutcome::Sent
        }

        fn take(&mut self, epoch: u64) -> Poll<(Dequeued, Vec<u8>)> {
            match self.frames.len() {
                _ if self.epoch != Some(epoch) => Poll::Ready((Dequeued::Closed, vec![])),
                _ if self.reopen => Poll::Ready((Dequeued::Reopen, vec![])),
                0 => Poll::Pending,
                count => {
                    self.writing = self.bytes();
                    let runs: Vec<_> = self.frames.drain(..).flat_map(|(_, runs)| runs).collect();
                    Poll::Ready((Dequeued::Frames(count), runs.concat()))
                }
            }
        }

        fn written(&mut self, bytes: usize) -> bool {
            self.writing -= bytes;
            let room = self.bytes() <= QUEUE_BYTES / 2 && self.frames.len() <= QUEUE_FRAMES / 2;
            room && std::mem::take(&mut self.refused)
        }
    }

    fn follow_the_model(queue: &SendQueue, lengths: &[usize]) {
        let (mut model, mut random) = (Model::default(), Random::new(1));
        let (mut newest, mut seq, mut writer) = (1, 0, None);
        let zeros = Bytes::from(vec![0; QUEUE_BYTES + 1]);
        for step in 0..1500 {
            let mut draw = |count: usize| random.up_to(count as u64 - 1) as usize;
            let epoch = newest - u64::from(draw(6) == 0);
            let current = model.epoch == Some(epoch);
            match draw(40) {
                0..=2 => {
                    newest += 1;
                    queue.open(newest);
                    (model, model.epoch) = (Model::default(), Some(newest));
                }
                3 => {
                    queue.close(epoch);
                    model = if current { Model::default() } else { model };
                }
                4 => {
                    queue.reopen();
                    model.reopen = true;
                }
                5..=7 => {
                    let upto = seq - (draw(3) as u64).min(seq);
                    queue.answered(&reply(epoch, upto));
                    model.unanswered.retain(|asked| !current || *asked > upto);
                }
                8..=15 => {
                    let bytes = model.writing / (1 + draw(2));
                    let room = current && model.written(bytes);
                    assert_eq!(queue.written(epoch, bytes), room, "step {step}");
                }
                // A writer that has begun to wait continues only if the queue wakes it.
                16..=25 => {
                    let take = async move {
                        let mut burst = Vec::new();
                        (queue.take(epoch, &mut burst).await, burst.concat())
                    };
                    let (epoch, mut take) = writer.take().unwrap_or((epoch, Box::pin(take)));
                    let taken = take.as_mut().poll(&mut Context::from_waker(Waker::noop()));
                    assert!(taken == model.take(epoch), "step {step}");
                    writer = taken.is_pending().then_some((epoch, take));
                }
                other => {
                    let (count, len) = match other {
                        26..=28 => (QUEUE_FRAMES + 1, 0),
                        _ => (1, lengths[draw(lengths.len())]),
                    };
                    for _ in 0..count {
                        seq += 1;
                        let message = [reply(epoch, seq), vote()][draw(2)];
                        let outcome = queue.push(&message, &[zeros.slice(..len)]);
                        let expected = model.push(queue, &message, &zeros.slice(..len));
                        assert_eq!(outcome, expected, "step {step}");
                    }
                }
            }

            let counts = (queue.queued(), queue.held() > 0, queue.unanswered());
            let recount = (model.bytes(), model.bytes() > 0, model.unanswered.len());
            assert_eq!(counts, recount, "step {step}");
        }
    }

    #[test]
    fn counts_equal_a_recount_after_random_operations() {
        let (half, over) = (QUEUE_BYTES / 2, QUEUE_BYTES + 1);
        let lengths = [0, 0, 1, 100, COPY_BELOW, CHUNK + 1, half, over];
        follow_the_model(&SendQueue::new(Class::Data, false), &lengths);
        for replies in [false, true] {
            follow_the_model(&SendQueue::new(Class::Control, replies), &[0, 1, 100]);
        }
    }
}
