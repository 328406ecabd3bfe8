//! The dialer's end of a forward connection: writes the queued proposals and reads their answers.

use std::sync::atomic::Ordering;

use bytes::Bytes;
use quinn::{RecvStream, SendStream};

use super::burst::Burst;
use crate::quic::link::Link;
use crate::quic::link::stream::{End, READ_CHUNKS, read_some, write_all};
use crate::quic::state::Shared;
use crate::wire::{Extensions, ForwardAssembler, ForwardFrame, FrameLimits, Kind, Malformed};

/// Forwards proposals on a connection's only stream until it ends or is idle.
pub(crate) async fn forward(shared: &Shared, link: &Link, send: &mut SendStream, recv: &mut RecvStream) -> End {
    tokio::select! {
        end = write(link, shared.sends_with(link), send) => end,
        end = read(link, shared.frame_limits, recv) => end,
        () = link.peer.forwards.idle() => End::Stream("idle"),
    }
}

async fn write(link: &Link, extensions: Extensions, send: &mut SendStream) -> End {
    let mut burst = Burst::new(extensions);
    loop {
        let proposals = link.peer.forwards.take(&mut burst).await;
        if let Err(end) = write_all(link, send, &mut burst.chunks, |_| ()).await {
            return end;
        }
        let frames = std::mem::take(&mut burst.frames);
        let batches = std::mem::take(&mut burst.batches);
        link.frames_out.fetch_add(frames, Ordering::Relaxed);
        link.peer.counters.sent(Kind::Forward, proposals);
        link.peer.counters.sent(Kind::ForwardBatch, batches);
    }
}

async fn read(link: &Link, limits: FrameLimits, recv: &mut RecvStream) -> End {
    let mut frames = ForwardAssembler::new(link.class, true, limits);
    let mut outcomes = Vec::new();
    let mut chunks = [const { Bytes::new() }; READ_CHUNKS];
    loop {
        match read_some(recv, &mut chunks).await {
            Ok(read) => read.for_each(|chunk| frames.feed(chunk)),
            Err(end) => return end,
        }

        let parsed = loop {
            match frames.next_frame() {
                Ok(None) => break Ok(()),
                Ok(Some(ForwardFrame::Reply(ids, outcome))) => outcomes.push((ids, outcome)),
                Ok(Some(_)) => break Err(Malformed::Order),
                Err(malformed) => break Err(malformed),
            }
        };

        let count = outcomes.len() as u64;
        link.frames_in.fetch_add(count, Ordering::Relaxed);
        link.peer.counters.received(Kind::ForwardReply, count);
        if let Err(malformed) = link.peer.forwards.answered(outcomes.drain(..)).and(parsed) {
            return End::Malformed(malformed);
        }
    }
}
