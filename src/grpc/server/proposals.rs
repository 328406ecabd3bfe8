//! The commands of one stream, on their way through the log.

use rustc_hash::FxHashMap;

use super::call_stream::InFlight;
use crate::node::handle::intake::Encoded;
use crate::node::handle::pipeline::{IndexedOutcome, IndexedOutcomes, UntypedPipeline};
use crate::node::proposal::proposer::Proposer;
use crate::node::{AnyNode, InSession, PipelineTicket, ProposeOptions};

/// The most outcomes that are received at once.
const RECEIVE_BATCH: usize = 1024;

/// A command of a stream that has passed its checks.
pub(crate) struct Proposal {
    pub(crate) encoded: Encoded,
    pub(crate) session: Option<InSession>,
    pub(crate) unordered: bool,
    pub(crate) options: ProposeOptions,
    /// A follower answers only once it has applied the command itself.
    pub(crate) awaits_local_apply: bool,
    /// The length of its item.
    pub(crate) bytes: usize,
}

/// Proposes commands in order, and keeps a `T` for each until its outcome is known.
pub(crate) struct Proposals<T> {
    pipeline: UntypedPipeline,
    outcomes: IndexedOutcomes,
    /// Empty between calls. It is kept for its capacity.
    received: Vec<(u64, IndexedOutcome)>,
    /// The commands without an outcome and the lengths of their items, by ticket.
    waiting: FxHashMap<u64, (T, usize)>,
    /// The sum of those lengths.
    bytes: usize,
    last_ticket: u64,
}

impl<T> Proposals<T> {
    pub(crate) fn new(node: AnyNode, proposer: Proposer) -> Self {
        let (pipeline, outcomes) = UntypedPipeline::indexed(node, proposer);
        Self {
            pipeline,
            outcomes,
            received: Vec::new(),
            waiting: FxHashMap::default(),
            bytes: 0,
            last_ticket: 0,
        }
    }

    /// Proposes a command. At a follower this may wait for room to forward it.
    pub(crate) async fn submit(&mut self, call: T, proposal: Proposal) {
        self.last_ticket += 1;
        self.bytes += proposal.bytes;
        (self.waiting).insert(self.last_ticket, (call, proposal.bytes));
        let place = PipelineTicket {
            ticket: self.last_ticket,
            session: proposal.session,
            unordered: proposal.unordered,
        };
        let (kind, payload) = proposal.encoded;
        let waits = proposal.awaits_local_apply;
        (self.pipeline)
            .submit(place, kind, payload, proposal.options, waits)
            .await;
    }

    /// Notes that an item was refused before it was proposed. No ordered command may overtake an ordered one.
    pub(crate) fn note_refusal(&self, unordered: bool) {
        if !unordered {
            self.pipeline.break_off();
        }
    }

    /// Waits for outcomes, and passes each to `answer`. It is cancel safe.
    pub(crate) async fn finish(&mut self, mut answer: impl FnMut(T, IndexedOutcome)) {
        (self.outcomes)
            .recv_many(&mut self.received, RECEIVE_BATCH)
            .await;
        for (ticket, outcome) in self.received.drain(..) {
            if let Some((call, bytes)) = self.waiting.remove(&ticket) {
                self.bytes -= bytes;
                answer(call, outcome);
            }
        }
    }

    pub(crate) fn in_flight(&self) -> InFlight {
        InFlight {
            count: self.waiting.len(),
            bytes: self.bytes,
        }
    }
}
