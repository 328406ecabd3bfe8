//! Proposals that peers forward to this node, and the answers to them.

use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;

use super::credit::{Credits, Room};
use super::limits::{FORWARD_BYTES, FORWARDS, QUESTIONS};
use super::link::Link;
use super::send_queue::splice;
use super::state::Shared;
use super::stream::{End, READ_CHUNKS, read_some, write_all};
use crate::network::{Forward, ForwardOutcome, ForwardReply, Forwarded, NetworkEvent, is_question};
use crate::wire::{ForwardAssembler, ForwardFrame, ForwardRequest, Kind, Malformed, encode_reply};

struct Answer {
    id: u64,
    answer: Forwarded,
    room: Room,
}

/// Serves one stream until it ends.
pub(super) async fn answer(
    shared: &Shared,
    link: &Link,
    send: &mut SendStream,
    recv: &mut RecvStream,
) -> End {
    // Bounded by the limits on proposals and questions.
    let (answers, mut queue) = mpsc::unbounded_channel();
    tokio::select! {
        end = take_requests(shared, link, recv, &answers) => end,
        end = send_answers(shared, link, send, &mut queue) => end,
    }
}

async fn take_requests(
    shared: &Shared,
    link: &Link,
    recv: &mut RecvStream,
    answers: &mpsc::UnboundedSender<Answer>,
) -> End {
    // From when they are read until their answers are written. Questions do not wait for proposals.
    let proposals = Credits::new(FORWARDS, FORWARD_BYTES);
    let questions = Credits::new(QUESTIONS, FORWARD_BYTES);
    for (what, credits) in [
        ("proposals that peers passed on", &proposals),
        ("questions of peers", &questions),
    ] {
        shared.in_use.declare(what, credits, Credits::held);
    }
    let mut frames = ForwardAssembler::new(link.class, false, shared.frame_limits);
    let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
    let (mut next_id, mut events) = (0, Vec::new());
    loop {
        match read_some(recv, &mut chunks).await {
            Ok(read) => read.for_each(|chunk| frames.feed(chunk)),
            Err(end) => return end,
        }
        let end = loop {
            let (request, payload) = match frames.next_frame() {
                Ok(None) => break None,
                // A repeated id would be a repeated proposal.
                Ok(Some(ForwardFrame::Request(request, payload))) if request.id >= next_id => {
                    (request, payload)
                }
                Ok(Some(_)) => break Some(End::Malformed(Malformed::Order)),
                Err(malformed) => break Some(End::Malformed(malformed)),
            };
            next_id = request.id.saturating_add(1);
            link.frames_in.fetch_add(1, Ordering::Relaxed);
            link.peer.counters.received(Kind::Forward, 1);
            let credits = match is_question(request.kind, &payload) {
                true => &questions,
                false => &proposals,
            };
            let room = match credits.try_take(payload.len()) {
                Some(room) => room,
                None => {
                    // Room is made by answers to what was read before.
                    shared.deliver(&mut events);
                    credits.take(payload.len()).await
                }
            };
            let forward = forward_of(request, payload, room, answers.clone());
            let from = link.replica;
            events.push(NetworkEvent::Forward { from, forward });
        };
        shared.deliver(&mut events);
        if let Some(end) = end {
            return end;
        }
    }
}

fn forward_of(
    request: ForwardRequest,
    payload: Bytes,
    room: Room,
    answers: mpsc::UnboundedSender<Answer>,
) -> Forward {
    let id = request.id;
    let told = move |answer| {
        // Fails if the stream has ended, which tells the peer that the outcome is unknown.
        let _ = answers.send(Answer { id, answer, room });
    };
    Forward {
        term: request.term,
        kind: request.kind,
        payload,
        patience: Duration::from_millis(request.deadline_ms.into()),
        line: request.line,
        waits: false,
        reply: ForwardReply::new(told),
    }
}

async fn send_answers(
    shared: &Shared,
    link: &Link,
    send: &mut SendStream,
    queue: &mut mpsc::UnboundedReceiver<Answer>,
) -> End {
    let mut burst = Vec::new();
    loop {
        let mut known = Vec::new();
        if queue.recv_many(&mut known, FORWARDS).await == 0 {
            return End::Stream("no answers");
        }
        // Holds the room until the answers are written.
        let mut rooms = Vec::with_capacity(known.len());
        let mut tail = BytesMut::new();
        for Answer { id, answer, room } in known {
            let outcome = answer.unwrap_or(ForwardOutcome::ShuttingDown);
            let body = encode_reply(id, &outcome, &shared.frame_limits, &mut tail);
            splice(&body, &mut burst, &mut tail);
            rooms.push(room);
        }
        if !tail.is_empty() {
            burst.push(tail.freeze());
        }
        if let Err(end) = write_all(link, send, &mut burst, |_| ()).await {
            return end;
        }
        let frames = rooms.len() as u64;
        link.frames_out.fetch_add(frames, Ordering::Relaxed);
        link.peer.counters.sent(Kind::ForwardReply, frames);
    }
}
