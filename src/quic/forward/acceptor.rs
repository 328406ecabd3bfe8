//! Proposals that peers forward to this node, and the answers to them.
//!
//! No request shows how large its response will be, and a peer may read slowly. So responses beyond a budget are left
//! out of their answers, and the peer takes those of its own state machine.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::sync::Notify;

use crate::concurrency::lock;
use crate::network::{Forward, ForwardOutcome, ForwardReply, Forwarded, NetworkEvent, Recipient, is_question};
use crate::quic::limits::{FORWARD_BYTES, FORWARDS_IN_FLIGHT, QUESTIONS, RESPONSE_BYTES};
use crate::quic::link::Link;
use crate::quic::link::send_queue::splice;
use crate::quic::link::stream::{End, READ_CHUNKS, read_some, write_all};
use crate::quic::state::Shared;
use crate::types::ReplicaId;
use crate::wire::{ForwardAssembler, ForwardFrame, ForwardRequest, FrameLimits, Kind, Malformed, encode_reply};

/// What a stream limits. Queries have a budget of their own, so that they do not wait for proposals.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Traffic {
    Proposals,
    Queries,
    Responses,
}

/// A count and bytes for each [`Traffic`].
#[derive(Clone, Copy, Default)]
struct Usage([(usize, usize); 3]);

impl Usage {
    fn add(&mut self, traffic: Traffic, count: usize, len: usize) {
        let (used, bytes) = &mut self.0[traffic as usize];
        *used += count;
        *bytes += len;
    }

    /// Adds `count` items with `len` bytes in all, if they fit. A single request or response always does.
    fn try_add(&mut self, traffic: Traffic, count: usize, len: usize) -> bool {
        let (most, most_bytes) = match traffic {
            Traffic::Proposals => (FORWARDS_IN_FLIGHT, FORWARD_BYTES),
            Traffic::Queries => (QUESTIONS, FORWARD_BYTES),
            Traffic::Responses => (FORWARDS_IN_FLIGHT, RESPONSE_BYTES),
        };
        let (used, bytes) = self.0[traffic as usize];
        let fits = used == 0 || (used + count <= most && bytes + len <= most_bytes);
        if fits {
            self.add(traffic, count, len);
        }
        fits
    }

    fn subtract(&mut self, other: Self) {
        for (own, (count, bytes)) in self.0.iter_mut().zip(other.0) {
            *own = (own.0 - count, own.1 - bytes);
        }
    }
}

/// Encoded answers that are written together.
#[derive(Default)]
struct Batch {
    burst: Vec<Bytes>,
    tail: BytesMut,
    frames: u64,
    /// What their requests and responses take of the budgets.
    usage: Usage,
}

#[derive(Default)]
struct State {
    /// A request counts from when it is read until its answer is written.
    usage: Usage,
    batch: Batch,
}

/// The answers of one stream. Those that come after its end are dropped with it, and the peer takes their outcomes as
/// unknown.
struct Answers {
    state: Mutex<State>,
    limits: FrameLimits,
    /// Signals the first answer of a batch.
    ready: Notify,
    written: Notify,
}

impl Answers {
    fn held(&self, traffic: Traffic) -> usize {
        let (count, bytes) = lock(&self.state).usage.0[traffic as usize];
        count + bytes
    }

    /// Adds the answer to the commands with these `ids`, which took `len` bytes of the budget for their `traffic`.
    fn add(&self, ids: Range<u64>, traffic: Traffic, len: usize, mut outcome: ForwardOutcome) {
        let State { usage, batch } = &mut *lock(&self.state);
        if let ForwardOutcome::Applied { response, .. } = &mut outcome
            && traffic == Traffic::Proposals
            && !response.is_empty()
        {
            if usage.try_add(Traffic::Responses, 1, response.len()) {
                batch.usage.add(Traffic::Responses, 1, response.len())
            } else {
                *response = Bytes::new()
            }
        }

        batch.usage.add(traffic, (ids.end - ids.start) as usize, len);
        let body = encode_reply(ids, outcome, &self.limits, &mut batch.tail);
        splice(&body, &mut batch.burst, &mut batch.tail);
        batch.frames += 1;
        if batch.frames == 1 {
            self.ready.notify_one();
        }
    }
}

/// A request, or the part of a run, that has no answer yet.
struct Unanswered {
    answers: Arc<Answers>,
    id: u64,
    traffic: Traffic,
    /// The last part of a run has all its bytes.
    len: usize,
}

impl Recipient for Unanswered {
    fn answer(&mut self, count: usize, answer: Forwarded) {
        let outcome = answer.unwrap_or(ForwardOutcome::ShuttingDown);
        self.answers.add(self.id..self.id + count as u64, self.traffic, self.len, outcome);
    }

    fn split_to(&mut self, front: usize) -> ForwardReply {
        let first = Self { answers: Arc::clone(&self.answers), len: 0, ..*self };
        self.id += front as u64;
        ForwardReply::to(first, front)
    }
}

/// Serves one stream until it ends.
pub(crate) async fn answer(shared: &Shared, link: &Link, send: &mut SendStream, recv: &mut RecvStream) -> End {
    let answers = Arc::new(Answers {
        state: Mutex::default(),
        limits: shared.frame_limits,
        ready: Notify::new(),
        written: Notify::new(),
    });

    let in_use = &shared.in_use;
    in_use.declare_budget("proposals that peers passed on", &answers, |answers| answers.held(Traffic::Proposals));
    in_use.declare_budget("questions of peers", &answers, |answers| answers.held(Traffic::Queries));
    in_use.declare_budget("responses that peers have not read", &answers, |answers| answers.held(Traffic::Responses));

    tokio::select! {
        end = take_requests(shared, link, recv, &answers) => end,
        end = send_answers(link, send, &answers) => end,
    }
}

async fn take_requests(shared: &Shared, link: &Link, recv: &mut RecvStream, answers: &Arc<Answers>) -> End {
    let mut frames = ForwardAssembler::new(link.class, false, shared.frame_limits).with(link.extensions);
    let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
    let mut next_id = 0;
    let mut events = Vec::new();
    let mut requests = VecDeque::new();
    let deliver = |events: &mut Vec<NetworkEvent>| {
        let count = events.len() as u64;
        link.peer.counters.received(Kind::Forward, count);
        shared.deliver(events);
    };

    loop {
        match read_some(recv, &mut chunks).await {
            Ok(read) => read.for_each(|chunk| frames.feed(chunk)),
            Err(end) => return end,
        }

        let malformed = loop {
            match frames.next_frame() {
                Ok(None) => break None,
                Ok(Some(ForwardFrame::Request(request, payload))) => requests.push_back((request, payload)),
                Ok(Some(ForwardFrame::Batch(commands))) => {
                    link.peer.counters.received(Kind::ForwardBatch, 1);
                    requests = commands.into();
                }
                Ok(Some(ForwardFrame::Reply(..))) => {}
                Err(malformed) => break Some(malformed),
            }

            // A repeated id would be a repeated proposal.
            match requests.front().zip(requests.back()) {
                Some(((first, _), (last, _))) if first.id >= next_id => next_id = last.ids().end,
                _ => break Some(Malformed::Order),
            }
            link.frames_in.fetch_add(1, Ordering::Relaxed);
            while !admit(link.replica, answers, &mut requests, &mut events) {
                // Only answers to what was read before can free the budget.
                deliver(&mut events);
                answers.written.notified().await;
            }
        };

        deliver(&mut events);
        if let Some(malformed) = malformed {
            return End::Malformed(malformed);
        }
    }
}

/// Turns requests into events while their budgets have room. Returns whether none is left.
fn admit(
    from: ReplicaId,
    answers: &Arc<Answers>,
    requests: &mut VecDeque<(ForwardRequest, Bytes)>,
    events: &mut Vec<NetworkEvent>,
) -> bool {
    let usage = &mut lock(&answers.state).usage;
    while let Some((request, payload)) = requests.pop_front() {
        let traffic = if is_question(request.kind, &payload) { Traffic::Queries } else { Traffic::Proposals };
        if !usage.try_add(traffic, request.count, payload.len()) {
            requests.push_front((request, payload));
            return false;
        }

        let forward = forward_of(request, payload, traffic, Arc::clone(answers));
        events.push(NetworkEvent::Forward { from, forward });
    }
    true
}

fn forward_of(request: ForwardRequest, payload: Bytes, traffic: Traffic, answers: Arc<Answers>) -> Forward {
    let unanswered = Unanswered { answers, id: request.id, traffic, len: payload.len() };
    Forward {
        term: request.term,
        kind: request.kind,
        payload,
        patience: Duration::from_millis(request.deadline_ms.into()),
        line: request.sequenced,
        waits: false,
        reply: ForwardReply::to(unanswered, request.count),
    }
}

async fn send_answers(link: &Link, send: &mut SendStream, answers: &Answers) -> End {
    loop {
        answers.ready.notified().await;
        let mut batch = std::mem::take(&mut lock(&answers.state).batch);
        if !batch.tail.is_empty() {
            batch.burst.push(batch.tail.freeze());
        }
        if let Err(end) = write_all(link, send, &mut batch.burst, |_| ()).await {
            return end;
        }
        lock(&answers.state).usage.subtract(batch.usage);
        answers.written.notify_one();
        link.frames_out.fetch_add(batch.frames, Ordering::Relaxed);
        link.peer.counters.sent(Kind::ForwardReply, batch.frames);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::types::EntryKind;

    #[test]
    fn a_command_that_finds_the_budget_full_keeps_its_place_in_its_batch() {
        let answers = Arc::new(Answers {
            state: Mutex::default(),
            limits: FrameLimits::default(),
            ready: Notify::new(),
            written: Notify::new(),
        });
        // The second and the fourth do not fit beside those before them. The small ones behind them would.
        let lengths = [FORWARD_BYTES - 9, 10, 1, FORWARD_BYTES - 5, 2, 3];
        let mut requests = VecDeque::from_iter((0..).zip(lengths).map(|(id, len)| {
            let request =
                ForwardRequest { term: 0, id, count: 1, kind: EntryKind::Command, deadline_ms: 1000, sequenced: None };
            (request, Bytes::from(vec![1; len]))
        }));

        let (from, mut events) = (ReplicaId::new(2, Default::default()), Vec::new());
        let mut waits = Vec::new();
        while !admit(from, &answers, &mut requests, &mut events) {
            waits.push(events.len());
            lock(&answers.state).usage = Usage::default();
        }

        let admitted = events.iter().map(|event| match event {
            NetworkEvent::Forward { forward, .. } => forward.payload.len(),
            _ => panic!("no forwarded command"),
        });
        assert_eq!(Vec::from_iter(admitted), lengths);
        assert_eq!(waits, [1, 3]);
    }
}
