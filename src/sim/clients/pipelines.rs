//! The pipelines whose commands join runs, as those of a node's handle do.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::Route;
use crate::error::ProposeError;
use crate::node::context::NodeContext;
use crate::node::metrics::proposals::ProposalTimer;
use crate::node::proposal::open_runs::PipelineCommand;
use crate::node::proposal::ordering::OrderedStream;
use crate::node::proposal::pipeline_reply::{self, IndexedOutcome, OutcomeReceiver, OutcomeSink};
use crate::node::proposal::proposer::Proposer;
use crate::types::Micros;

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
    /// By ticket.
    callers: BTreeMap<u64, oneshot::Sender<Result<R, ProposeError>>>,
    /// Numbers both pipelines and tickets.
    next: u64,
    /// Commands that have joined a run.
    pub(super) joined: u64,
}

impl<R: Send + 'static> Pipelines<R> {
    pub(super) fn new() -> Self {
        Self { receivers: Vec::new(), callers: BTreeMap::new(), next: FIRST_NUMBER, joined: 0 }
    }

    pub(super) fn open(&mut self) -> Pipeline {
        let (sink, receiver) = pipeline_reply::channel(None);
        self.receivers.push((Arc::downgrade(&sink), receiver));
        self.next += 1;
        Pipeline { proposer: Proposer::Pipeline(self.next), sink, stream: Arc::default() }
    }

    pub(super) fn submit(
        &mut self,
        pipeline: &Pipeline,
        context: &NodeContext,
        payload: Bytes,
        deadline: Micros,
        route: Route,
    ) -> oneshot::Receiver<Result<R, ProposeError>> {
        let (caller, answer) = oneshot::channel();
        self.next += 1;
        self.callers.insert(self.next, caller);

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
        self.receivers.retain_mut(|(sink, receiver)| {
            receiver.try_receive(usize::MAX, |ticket, outcome: IndexedOutcome| {
                let caller = self.callers.remove(&ticket).expect("a command has one outcome");
                drop(caller.send(outcome.map(|(_, response)| response.into_typed())));
            });
            sink.strong_count() > 0
        });
    }
}
