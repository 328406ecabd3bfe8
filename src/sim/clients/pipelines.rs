//! The pipelines whose commands join runs, and the runs of batches, as a node's handle makes them.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

use super::Route;
use crate::error::ProposeError;
use crate::node::context::NodeContext;
use crate::node::metrics::proposals::ProposalTimer;
use crate::node::proposal::command_run::{RunAnswer, RunBuilder, RunReply, RunSink};
use crate::node::proposal::open_runs::PipelineCommand;
use crate::node::proposal::ordering::{OrderedStream, StreamPosition};
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::pipeline_reply::{self, IndexedOutcome, OutcomeReceiver, OutcomeSink};
use crate::node::proposal::proposer::Proposer;
use crate::types::{EntryKind, Micros};

/// Pipeline numbers that no other client uses.
const FIRST_NUMBER: u64 = 1 << 41;

/// The sending half of a pipeline.
pub(super) struct Pipeline {
    pub(super) proposer: Proposer,
    sink: Arc<OutcomeSink>,
    stream: Arc<OrderedStream>,
}

/// The receiving halves of all pipelines. `R` is the response.
pub(super) struct Pipelines<R> {
    receivers: Vec<(Weak<OutcomeSink>, OutcomeReceiver)>,
    runs: (RunSink, mpsc::UnboundedReceiver<RunAnswer>),
    /// By ticket.
    callers: BTreeMap<u64, oneshot::Sender<Result<R, ProposeError>>>,
    /// Numbers both pipelines and tickets.
    next: u64,
    /// Commands that have joined a run.
    pub(super) joined: u64,
}

impl<R: Send + 'static> Pipelines<R> {
    pub(super) fn new() -> Self {
        Self {
            receivers: Vec::new(),
            runs: mpsc::unbounded_channel(),
            callers: BTreeMap::new(),
            next: FIRST_NUMBER,
            joined: 0,
        }
    }

    pub(super) fn open(&mut self) -> Pipeline {
        let (sink, receiver) = pipeline_reply::channel(None);
        self.receivers.push((Arc::downgrade(&sink), receiver));
        self.next += 1;
        Pipeline { proposer: Proposer::Pipeline(self.next), sink, stream: Arc::default() }
    }

    fn new_caller(&mut self) -> oneshot::Receiver<Result<R, ProposeError>> {
        let (caller, answer) = oneshot::channel();
        self.next += 1;
        self.callers.insert(self.next, caller);
        answer
    }

    /// Submits the commands of a round in a new pipeline, or in whole runs as a batch does.
    pub(super) fn submit_round(
        &mut self,
        context: &NodeContext,
        payloads: Vec<Bytes>,
        deadline: Micros,
        route: Route,
    ) -> Vec<oneshot::Receiver<Result<R, ProposeError>>> {
        let pipeline = self.open();
        if route == Route::Relay || self.next.is_multiple_of(4) {
            return payloads
                .into_iter()
                .map(|payload| self.submit(&pipeline, context, payload, deadline, route))
                .collect();
        }

        let ticket = self.next as usize + 1;
        let answers = payloads.iter().map(|_| self.new_caller()).collect();
        let mut runs = RunBuilder::new(payloads.len());
        payloads.into_iter().for_each(|mut payload| runs.push(&mut payload));
        for run in runs.finish() {
            self.joined += run.count as u64 - 1;
            let tickets = ticket + run.first..ticket + run.first + run.count;
            let reply = RunReply { sink: self.runs.0.clone(), tickets, timer: ProposalTimer::default() };
            context.inbox.propose(PendingProposal {
                count: run.count,
                proposer: pipeline.proposer,
                forward: route.forwards(),
                position: Some(StreamPosition::next_run_of(&pipeline.stream, run.count)),
                ..PendingProposal::new(EntryKind::Command, run.payload, Reply::Run(reply), deadline)
            });
        }
        answers
    }

    pub(super) fn submit(
        &mut self,
        pipeline: &Pipeline,
        context: &NodeContext,
        payload: Bytes,
        deadline: Micros,
        route: Route,
    ) -> oneshot::Receiver<Result<R, ProposeError>> {
        let answer = self.new_caller();
        let mut command = PipelineCommand {
            sink: &pipeline.sink,
            stream: Some(&pipeline.stream),
            proposer: pipeline.proposer,
            ticket: self.next,
            payload,
            deadline,
            forward: route.forwards(),
            awaits_local_apply: route != Route::Relay,
            timer: ProposalTimer::default(),
            permit: None,
        };
        if context.inbox.join_run(&mut command, usize::MAX) {
            self.joined += 1;
        } else {
            context.inbox.propose(command.into_proposal());
        }
        answer
    }

    /// Passes the outcomes that have come to their callers.
    pub(super) fn deliver(&mut self) {
        while let Ok(answer) = self.runs.1.try_recv() {
            for (ticket, outcome) in (answer.first as u64..).zip(answer.outcomes.into_each::<R>()) {
                drop(self.callers.remove(&ticket).expect("a command has one outcome").send(outcome));
            }
        }
        self.receivers.retain_mut(|(sink, receiver)| {
            receiver.try_receive(usize::MAX, |ticket, outcome: IndexedOutcome| {
                let caller = self.callers.remove(&ticket).expect("a command has one outcome");
                drop(caller.send(outcome.map(|(_, response)| response.into_typed())));
            });
            sink.strong_count() > 0
        });
    }
}
