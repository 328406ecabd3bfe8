//! Proposals that peers forward to this node, and the answers to them.
//!
//! No request shows how large its response will be, and a peer may read slowly. So responses beyond a budget are left
//! out of their answers, and the peer takes those of its own state machine. An earlier release cannot do that, and is
//! limited to few proposals at a time instead.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use quinn::{RecvStream, SendStream};
use tokio::sync::mpsc;

use crate::network::{
    Forward, ForwardOutcome, ForwardReply, Forwarded, NetworkEvent, TAKES_OWN_RESPONSE, is_question,
};
use crate::quic::credit::{Credits, Room};
use crate::quic::limits::{FORWARD_BYTES, FORWARDS, FORWARDS_IN_FLIGHT, QUESTIONS, RESPONSE_BYTES};
use crate::quic::link::Link;
use crate::quic::send_queue::splice;
use crate::quic::state::Shared;
use crate::quic::stream::{End, READ_CHUNKS, read_some, write_all};
use crate::wire::{ForwardAssembler, ForwardFrame, ForwardRequest, Kind, Malformed, encode_reply};

struct Answer {
    id: u64,
    answer: Forwarded,
    /// The shares of the request and of its response, held until the answer is written.
    rooms: (Room, Option<Room>),
}

/// Serves one stream until it ends.
pub(crate) async fn answer(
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
    let proposals = Credits::new(FORWARDS_IN_FLIGHT, FORWARD_BYTES);
    let of_earlier_release = Credits::new(FORWARDS, FORWARD_BYTES);
    let questions = Credits::new(QUESTIONS, FORWARD_BYTES);
    let responses = Credits::new(FORWARDS_IN_FLIGHT, RESPONSE_BYTES);
    for (what, credits) in [
        ("proposals that peers passed on", &proposals),
        ("proposals that peers passed on", &of_earlier_release),
        ("questions of peers", &questions),
        ("responses that peers have not read", &responses),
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
            let (credits, responses) = match request.term {
                _ if is_question(request.kind, &payload) => (&questions, None),
                TAKES_OWN_RESPONSE => (&proposals, Some(Arc::clone(&responses))),
                _ => (&of_earlier_release, None),
            };
            let room = match credits.try_take(payload.len()) {
                Some(room) => room,
                None => {
                    // Room is made by answers to what was read before.
                    shared.deliver(&mut events);
                    credits.take(payload.len()).await
                }
            };
            let forward = forward_of(request, payload, room, responses, answers.clone());
            let from = link.replica;
            events.push(NetworkEvent::Forward { from, forward });
        };
        shared.deliver(&mut events);
        if let Some(end) = end {
            return end;
        }
    }
}

/// `responses` is the budget for its response, if that may be left out.
fn forward_of(
    request: ForwardRequest,
    payload: Bytes,
    room: Room,
    responses: Option<Arc<Credits>>,
    answers: mpsc::UnboundedSender<Answer>,
) -> Forward {
    let id = request.id;
    let told = move |mut answer| {
        let rooms = (
            room,
            responses.and_then(|it| fit_response(&mut answer, &it)),
        );
        // Fails if the stream has ended, which tells the peer that the outcome is unknown.
        let _ = answers.send(Answer { id, answer, rooms });
    };
    Forward {
        term: request.term,
        kind: request.kind,
        payload,
        patience: Duration::from_millis(request.deadline_ms.into()),
        line: request.sequenced,
        waits: false,
        reply: ForwardReply::new(told),
    }
}

/// Takes room for the answer's response, or leaves the response out.
fn fit_response(answer: &mut Forwarded, budget: &Arc<Credits>) -> Option<Room> {
    match answer {
        Ok(ForwardOutcome::Applied { response, .. }) if !response.is_empty() => {
            let room = budget.try_take(response.len());
            if room.is_none() {
                *response = Bytes::new();
            }
            room
        }
        _ => None,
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
        if queue.recv_many(&mut known, FORWARDS_IN_FLIGHT).await == 0 {
            return End::Stream("no answers");
        }
        // Holds the room until the answers are written.
        let mut held = Vec::with_capacity(known.len());
        let mut tail = BytesMut::new();
        for Answer { id, answer, rooms } in known {
            let outcome = answer.unwrap_or(ForwardOutcome::ShuttingDown);
            let body = encode_reply(id, &outcome, &shared.frame_limits, &mut tail);
            splice(&body, &mut burst, &mut tail);
            held.push(rooms);
        }
        if !tail.is_empty() {
            burst.push(tail.freeze());
        }
        if let Err(end) = write_all(link, send, &mut burst, |_| ()).await {
            return end;
        }
        let frames = held.len() as u64;
        link.frames_out.fetch_add(frames, Ordering::Relaxed);
        link.peer.counters.sent(Kind::ForwardReply, frames);
    }
}
