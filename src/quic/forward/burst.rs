//! Encodes the proposals of one write.

use bytes::{Bytes, BytesMut};

use crate::network::Forward;
use crate::quic::limits::COPY_BELOW;
use crate::quic::link::send_queue::splice;
use crate::types::{EntryKind, run};
use crate::wire::{Compressor, Extensions, ForwardBatch, ForwardRequest, mark_compressed};

/// A batch ends at this length, since the leader can use none of it until all has arrived.
const BATCH_BYTES: usize = 32 << 10;
/// A run of fewer bytes compresses badly by itself.
const SHORT_RUN: usize = 4 << 10;

/// The frames of one write.
#[derive(Default)]
pub(crate) struct Burst {
    pub(crate) chunks: Vec<Bytes>,
    /// The frames among them, and how many of those are batches.
    pub(super) frames: u64,
    pub(super) batches: u64,
    tail: BytesMut,
    batch: ForwardBatch,
    compressor: Option<Compressor>,
    joins_runs: bool,
}

impl Burst {
    pub(crate) fn new(extensions: Extensions) -> Self {
        Self {
            compressor: extensions.lz4.then(Compressor::default),
            joins_runs: extensions.joined_runs,
            ..Self::default()
        }
    }

    /// Whether a run is sent as one request. Short plain runs would compress worse than one batch of all.
    pub(crate) fn takes_run(&self, forward: &Forward) -> bool {
        let count = forward.reply.count();
        match run::joined(&forward.payload, count) {
            Some(_) => self.joins_runs,
            None => count == 1 || self.compressor.is_none() || forward.payload.len() >= SHORT_RUN,
        }
    }

    /// Adds the request with the next number. A run or a large payload gets a frame of its own.
    pub(crate) fn add(&mut self, request: &ForwardRequest, payload: &Bytes) {
        if (request.kind, request.term, request.count) == (EntryKind::Command, 0, 1) && payload.len() < COPY_BELOW {
            if self.batch.push(request, payload) >= BATCH_BYTES {
                self.close_batch();
            }
        } else {
            self.close_batch();
            self.frame(payload, |len, out| request.encode(len, out));
        }
    }

    /// Moves everything that was added into `chunks`.
    pub(crate) fn finish(&mut self) {
        self.close_batch();
        if !self.tail.is_empty() {
            self.chunks.push(self.tail.split().freeze());
        }
    }

    fn close_batch(&mut self) {
        if let Some((head, body)) = self.batch.take() {
            self.frame(&body, |len, out| head.encode(len, out));
            self.batches += 1;
        }
    }

    fn frame(&mut self, plain: &Bytes, encode_head: impl FnOnce(usize, &mut BytesMut)) {
        let compressor = self.compressor.as_mut();
        let compressed = compressor.and_then(|compressor| compressor.whole(std::slice::from_ref(plain)));
        let body = compressed.as_ref().unwrap_or(plain);
        let start = self.tail.len();
        encode_head(body.len(), &mut self.tail);
        if compressed.is_some() {
            mark_compressed(&mut self.tail[start..]);
        }
        splice(body, &mut self.chunks, &mut self.tail);
        self.frames += 1;
    }
}
