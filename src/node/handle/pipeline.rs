//! Pipelines: many commands in flight, in order, whose outcomes arrive on one channel.

use std::marker::PhantomData;
use std::sync::Arc;

use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;

use super::{AnyNode, DEFAULT_DEADLINE, FOREVER, ProposeOptions, RaftNode};
use crate::config::limits::{MAX_FORWARD_BYTES, MAX_FORWARDS_IN_FLIGHT};
use crate::error::ProposeError;
use crate::node::DefaultStateMachine;
use crate::node::proposal::command_run::{CommandRun, RunReply, RunSink};
use crate::node::proposal::envelope::InSession;
use crate::node::proposal::open_runs::PipelineCommand;
use crate::node::proposal::ordering::{OrderedStream, StreamPosition};
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::pipeline_reply::{self, IndexedOutcome, OutcomeReceiver, OutcomeSink};
use crate::node::proposal::proposer::Proposer;
use crate::node::proposal::short_bytes::Payload;
use crate::state_machine::{CommandError, StateMachine};
use crate::types::EntryKind;

/// Payload bytes for each permit of `NodeContext::forward_permits`, so that the permits limit both number and bytes.
const FORWARD_GRAIN: usize = MAX_FORWARD_BYTES / MAX_FORWARDS_IN_FLIGHT;

/// Submits commands in order; their outcomes arrive at one [`Outcomes`]. See [`RaftNode::pipeline`].
#[derive(Debug)]
pub struct Pipeline<S: StateMachine = DefaultStateMachine> {
    node: RaftNode<S>,
    pub(in crate::node) untyped: UntypedPipeline,
}

/// A [`Pipeline`] for the encoded commands of any state machine.
pub(crate) type UntypedPipeline = Line<Arc<OutcomeSink>>;

/// The way of commands into the log, in order. After one that did not enter it, none does. Outcomes go to a `K`.
pub(crate) struct Line<K = RunSink> {
    node: AnyNode,
    stream: Arc<OrderedStream>,
    proposer: Proposer,
    sink: K,
}

impl<K> std::fmt::Debug for Line<K> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.stream.fmt(f)
    }
}

type Outcome<S> = Result<<S as StateMachine>::Response, ProposeError>;

/// The outcomes of a [`Pipeline`]'s commands, each with the ticket that it was submitted with.
#[derive(Debug)]
pub struct Outcomes<S: StateMachine = DefaultStateMachine> {
    receiver: OutcomeReceiver,
    machine: PhantomData<fn() -> S>,
}

/// One command in a pipeline.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PipelineTicket {
    /// Returned with the outcome.
    pub ticket: u64,
    /// The session and the command's number in it, if it belongs to one.
    pub session: Option<InSession>,
    /// The command may enter the log although an earlier one of the pipeline did not.
    pub unordered: bool,
}

/// # Pipelines
impl<S: StateMachine> RaftNode<S> {
    /// Opens a pipeline into this node. Its commands enter the log in the order in which they are submitted; after
    /// one that did not, the rest are refused ([`ProposeError::Overtaking`]).
    ///
    /// That order holds only within the pipeline. At an overloaded leader, a later `propose` or `submit` may pass
    /// commands of the pipeline that have longer deadlines. To keep a command behind them, submit it to the same
    /// pipeline, or receive their outcomes first.
    ///
    /// The caller bounds how many are in flight: each takes memory until its outcome is received.
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// use conveyor_raft::node::PipelineTicket;
    ///
    /// let (pipeline, mut outcomes) = node.pipeline();
    /// for ticket in 0..100 {
    ///     let at = PipelineTicket { ticket, ..Default::default() };
    ///     pipeline.submit(at, &(format!("key-{ticket}"), "value".into()), Default::default());
    /// }
    /// drop(pipeline);
    ///
    /// let mut received = Vec::new();
    /// while outcomes.receive(&mut received, 64).await > 0 {}
    /// assert_eq!(received.len(), 100);
    /// assert!(received.iter().all(|(_ticket, outcome)| outcome.is_ok()));
    /// # Ok(()) });
    /// ```
    pub fn pipeline(&self) -> (Pipeline<S>, Outcomes<S>) {
        let (untyped, receiver) = UntypedPipeline::open(self.untyped(), Proposer::new_pipeline());
        (Pipeline { node: self.clone(), untyped }, Outcomes { receiver, machine: PhantomData })
    }
}

impl<S: StateMachine> Pipeline<S> {
    /// Submits a command. Its outcome arrives at the [`Outcomes`], also if it is refused.
    ///
    /// With [`ProposeOptions::forward`], a follower forwards it to the leader, in order: the leader appends nothing of
    /// this pipeline after a command that did not arrive. If leadership changes while earlier commands are on their
    /// way to the old leader, later ones are refused.
    pub fn submit(&self, at: PipelineTicket, command: &S::Command, options: ProposeOptions) {
        let payload = self.node.encode_as::<S>(at.session, command, None);
        let kind = S::command_kind(command);
        self.untyped.propose(at, kind, payload, options, None, true);
    }

    /// As [`submit`](Self::submit), but if the command is to be forwarded and too much is on its way to the leader
    /// (4 MiB of all pipelines of this node, in units of 256 bytes), it waits for room until its deadline.
    ///
    /// If the future is dropped while it waits, the command is not submitted and gets no outcome.
    pub async fn submit_when_room(&self, at: PipelineTicket, command: &S::Command, options: ProposeOptions) {
        let payload = self.node.encode_as::<S>(at.session, command, None);
        let kind = S::command_kind(command);
        self.untyped.submit(at, kind, payload, options, true).await;
    }

    /// Refuses everything that is submitted from here on, except for unordered commands: for a caller that could not
    /// submit one of its commands.
    pub fn abort(&self) {
        self.untyped.abort();
    }
}

impl UntypedPipeline {
    pub(crate) fn open(node: AnyNode, proposer: Proposer) -> (Self, OutcomeReceiver) {
        let (sink, receiver) = pipeline_reply::channel(Some(Arc::clone(&node.context().proposal_metrics)));
        (Self::new(node, proposer, sink), receiver)
    }

    /// As [`Pipeline::submit_when_room`], for the payload of a command of this [kind](StateMachine::command_kind).
    /// Without `awaits_local_apply`, a follower passes on the leader's response at once,
    /// and its own state may lack the command.
    pub(crate) async fn submit(
        &self,
        at: PipelineTicket,
        kind: usize,
        payload: Result<impl Payload, CommandError>,
        options: ProposeOptions,
        awaits_local_apply: bool,
    ) {
        let len = payload.as_ref().map_or(0, |payload| payload.len());
        let (options, permit) = self.await_room(1, len, options).await;
        self.propose(at, kind, payload, options, permit, awaits_local_apply);
    }

    fn propose(
        &self,
        at: PipelineTicket,
        kind: usize,
        payload: Result<impl Payload, CommandError>,
        options: ProposeOptions,
        permit: Option<OwnedSemaphorePermit>,
        awaits_local_apply: bool,
    ) {
        let (payload, invalid) = match payload {
            Ok(payload) => (payload, None),
            Err(error) => (Default::default(), Some(error)),
        };

        let context = self.node.context();
        let timer = context.time_proposal(kind);
        let mut command = PipelineCommand {
            sink: &self.sink,
            stream: (!at.unordered).then_some(&self.stream),
            proposer: self.proposer,
            ticket: at.ticket,
            payload,
            deadline: timer.after(options.deadline.unwrap_or(DEFAULT_DEADLINE)),
            forward: options.forward,
            awaits_local_apply,
            timer,
            permit,
        };
        if invalid.is_none() && context.inbox.join_run(&mut command, context.options.budgets.queued) {
            return;
        }

        self.queue(command.into_proposal(), invalid);
    }
}

impl Line<RunSink> {
    /// Submits a whole run whose first command is of this kind, once there is room to forward it. It is answered when
    /// this node has applied it.
    pub(crate) async fn submit_run(&self, run: CommandRun, kind: usize, options: ProposeOptions) {
        let CommandRun { first, count, payload } = run;
        let (options, permit) = self.await_room(count, payload.len(), options).await;

        let timer = self.node.context().time_proposal(kind);
        let deadline = timer.after(options.deadline.unwrap_or(DEFAULT_DEADLINE));
        let trace = timer.trace();
        let reply = Reply::Run(RunReply { sink: self.sink.clone(), tickets: first..first + count, timer });
        let proposal = PendingProposal {
            count,
            proposer: self.proposer,
            forward: options.forward,
            position: Some(StreamPosition::next_run_of(&self.stream, count)),
            trace,
            permit,
            ..PendingProposal::new(EntryKind::Command, payload, reply, deadline)
        };
        self.queue(proposal, None);
    }
}

impl<K> Line<K> {
    pub(crate) fn new(node: AnyNode, proposer: Proposer, sink: K) -> Self {
        Self { node, stream: Arc::default(), proposer, sink }
    }

    /// As [`Pipeline::abort`].
    pub(crate) fn abort(&self) {
        self.stream.abort();
    }

    /// Whether it refuses all further ordered commands.
    #[cfg(feature = "grpc")]
    pub(crate) fn is_broken(&self) -> bool {
        self.stream.is_broken()
    }

    /// Waits for room if `count` commands with `len` bytes in all are to be forwarded. Returns the options with the
    /// time that is left.
    async fn await_room(
        &self,
        count: usize,
        len: usize,
        options: ProposeOptions,
    ) -> (ProposeOptions, Option<OwnedSemaphorePermit>) {
        if !options.forward || self.node.is_leader() {
            return (options, None);
        }

        // A loop whose commands are all refused at once must let its task see their outcomes.
        tokio::task::coop::consume_budget().await;
        let needed = len.div_ceil(FORWARD_GRAIN).clamp(count, MAX_FORWARDS_IN_FLIGHT) as u32;
        let permits = || Arc::clone(&self.node.context().forward_permits);
        if let Ok(permit) = permits().try_acquire_many_owned(needed) {
            return (options, Some(permit));
        }

        let timeout = options.deadline.unwrap_or(DEFAULT_DEADLINE);
        let end = Instant::now() + timeout.min(FOREVER);
        let permit = permits().acquire_many_owned(needed);
        // The semaphore is never closed. Without a permit the time is over.
        let permit = tokio::time::timeout_at(end, permit).await.ok().and_then(Result::ok);

        let deadline = Some(end.saturating_duration_since(Instant::now()));
        (ProposeOptions { deadline, ..options }, permit)
    }

    fn queue(&self, proposal: PendingProposal, invalid: Option<CommandError>) {
        if proposal.position.as_ref().is_some_and(StreamPosition::is_overtaking) {
            proposal.answer(Err(ProposeError::Overtaking));
        } else if let Some(error) = invalid {
            proposal.answer(Err(error.into()));
        } else {
            // One that is refused has its answer.
            let _ = self.node.queue(proposal);
        }
    }
}

impl<S: StateMachine> Outcomes<S> {
    /// Waits for outcomes and appends up to `limit` of them to `into`. Returns their number; 0 once the pipeline is
    /// dropped and every command has its outcome.
    ///
    /// It is cancel safe: if the future is dropped, as in `tokio::select!`, no outcome has been taken.
    pub async fn receive(&mut self, into: &mut Vec<(u64, Outcome<S>)>, limit: usize) -> usize {
        let push = |ticket, outcome: IndexedOutcome| {
            into.push((ticket, outcome.map(|(_, response)| response.into_typed())));
        };
        self.receiver.receive(limit, push).await
    }
}
