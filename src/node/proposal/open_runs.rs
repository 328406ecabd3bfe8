//! How runs form: a command of a pipeline joins the pipeline's last proposal while that waits in the inbox.

use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::OwnedSemaphorePermit;

use super::ordering::{OrderedStream, StreamPosition};
use super::pending::{PendingProposal, Reply};
use super::pipeline_reply::{OutcomeSink, PipelineReply};
use super::proposer::Proposer;
use super::short_bytes::Payload;
use crate::node::metrics::proposals::ProposalTimer;
use crate::types::run::{self, Packer};
use crate::types::{EntryKind, Micros};

/// A run stays open while fewer proposals than this are behind it, all of other pipelines. Threads that submit at the
/// same time would otherwise end each other's runs.
const LOOK_BACK: usize = 8;
/// How far a command's deadline may be from its run's. Timers and forwarded proposals count in milliseconds too.
const DEADLINE_TOLERANCE: Micros = 1_000;

/// A command of a pipeline that is not in the inbox yet. [`PendingProposal`] describes the fields.
pub(crate) struct PipelineCommand<'a, P = Bytes> {
    pub(crate) sink: &'a Arc<OutcomeSink>,
    /// The pipeline's stream, unless the command is unordered.
    pub(crate) stream: Option<&'a Arc<OrderedStream>>,
    pub(crate) proposer: Proposer,
    pub(crate) ticket: u64,
    pub(crate) payload: P,
    pub(crate) deadline: Micros,
    pub(crate) forward: bool,
    pub(crate) awaits_local_apply: bool,
    pub(crate) timer: ProposalTimer,
    pub(crate) permit: Option<OwnedSemaphorePermit>,
}

impl<P: Payload> PipelineCommand<'_, P> {
    /// Makes it a run of one.
    pub(crate) fn into_proposal(self) -> PendingProposal {
        let trace = self.timer.trace();
        let reply = PipelineReply::new(self.ticket, Arc::clone(self.sink), self.timer);
        PendingProposal {
            proposer: self.proposer,
            forward: self.forward,
            awaits_local_apply: self.awaits_local_apply,
            position: self.stream.map(StreamPosition::next_of),
            trace,
            permit: self.permit,
            ..PendingProposal::new(EntryKind::Command, self.payload.into(), Reply::Pipeline(reply), self.deadline)
        }
    }

    /// Whether it is treated as the commands of `run` are. A traced command has spans of its own.
    fn is_like(&self, run: &PendingProposal) -> bool {
        self.deadline.abs_diff(run.deadline) <= DEADLINE_TOLERANCE
            && (self.forward, self.awaits_local_apply) == (run.forward, run.awaits_local_apply)
            && (self.stream.is_some(), self.permit.is_some()) == (run.position.is_some(), run.permit.is_some())
            && !self.timer.is_traced()
            && run.trace.is_none()
    }
}

/// The payloads of those proposals in the inbox that have been joined.
#[derive(Default)]
pub(crate) struct OpenRuns {
    /// Each with the position of its proposal.
    payloads: Vec<(usize, Packer)>,
    joined: usize,
}

impl OpenRuns {
    /// How many commands have joined a proposal.
    pub(crate) fn joined(&self) -> usize {
        self.joined
    }

    /// Counts the further commands of a run that came whole.
    pub(crate) fn note(&mut self, run: &PendingProposal) {
        self.joined += run.count - 1;
    }

    /// Adds a command to a run among `proposals`, if it can. That takes its permit.
    pub(crate) fn join(
        &mut self,
        proposals: &mut [PendingProposal],
        command: &mut PipelineCommand<'_, impl Payload>,
    ) -> bool {
        let Some(at) = last_of_pipeline(proposals, command) else {
            return false;
        };
        let run = &mut proposals[at];
        if !command.is_like(run) || !run::is_short(&run.payload) {
            return false;
        }

        let known = if run.count > 1 { self.payloads.iter().rposition(|(of, _)| *of == at) } else { None };
        let has_room = |nth: usize| self.payloads[nth].1.has_room(&command.payload);
        let fits = known.map_or_else(|| run::is_short(&command.payload), has_room);
        if !fits || !run.position.as_mut().is_none_or(StreamPosition::extend) {
            return false;
        }

        let nth = known.unwrap_or_else(|| {
            let mut payloads = Packer::default();
            payloads.push(&run.payload);
            self.payloads.push((at, payloads));
            self.payloads.len() - 1
        });
        self.payloads[nth].1.push(&command.payload);
        if let Reply::Pipeline(reply) = &mut run.reply {
            reply.push(command.ticket, command.timer.command());
        }
        if let Some((held, permit)) = run.permit.as_mut().zip(command.permit.take()) {
            held.merge(permit);
        }
        run.count += 1;
        self.joined += 1;
        true
    }

    /// Gives the runs their payloads, before `proposals` leave the inbox.
    pub(crate) fn close(&mut self, proposals: &mut [PendingProposal]) {
        for (at, payloads) in self.payloads.drain(..) {
            proposals[at].payload = payloads.finish();
        }
        self.joined = 0;
    }
}

/// The position of the last proposal of a command's pipeline, if the command may pass all that are behind it.
fn last_of_pipeline(proposals: &[PendingProposal], command: &PipelineCommand<'_, impl Payload>) -> Option<usize> {
    for (at, proposal) in proposals.iter().enumerate().rev().take(LOOK_BACK) {
        match &proposal.reply {
            Reply::Pipeline(reply) if reply.goes_to(command.sink) => return Some(at),
            Reply::Pipeline(_) if proposal.proposer != command.proposer => {}
            _ => break,
        }
    }
    None
}
