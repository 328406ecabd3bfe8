//! Simulated clients: they propose commands and check the answers.

mod order;
mod pipelines;
mod reads;
mod routes;
mod sessions;

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;
use tokio::sync::oneshot::error::TryRecvError;

use super::checker::{self, Answer, History, LocalRead, LocalReads};
use super::invariants::Invariants;
use super::limits::Limits;
use super::plan::Rates;
use super::workload::Workload;
use crate::error::{Certainty, ProposeError};
use crate::node::context::NodeContext;
use crate::node::proposal::pending::PendingProposal;
use crate::state_machine::StateMachine;
use crate::types::random::Random;
use crate::types::{EntryKind, Micros, NodeId};
use order::Order;
use pipelines::{Pipeline, Pipelines};
use reads::{Readers, ReadyRead};
pub(crate) use routes::Route;
use routes::Routes;
use sessions::SessionClients;

/// How long a client waits for an answer.
const TIMEOUT: Micros = 3_000_000;
/// The timeout of a client that gives up early.
const SHORT_TIMEOUT: Micros = 300_000;
/// A request is answered at most this long after its deadline (`termination`): at the next tick.
const GRACE: Micros = 1_000_000;
/// How many clients there are.
const CLIENTS: u64 = 8;
/// Pending operations on registers of one client.
const MAX_PENDING: usize = 4;
/// How many commands a client submits to a pipeline at once.
const RUN: Range<u64> = 2..40;

type Command<W> = <<W as Workload>::Machine as StateMachine>::Command;
type Response<W> = <<W as Workload>::Machine as StateMachine>::Response;

/// A request to a process.
struct Request<T> {
    node: NodeId,
    life: u64,
    /// The deadline, by the clock of the process.
    deadline: Micros,
    answer: oneshot::Receiver<T>,
}

impl<T> Request<T> {
    fn is_to(&self, node: NodeId, life: u64) -> bool {
        self.node == node && self.life == life
    }

    /// The answer, if it was sent to `node` and has come.
    fn poll(&mut self, node: NodeId, local: Micros) -> Result<Option<T>, String> {
        if self.node != node {
            return Ok(None);
        }
        match self.answer.try_recv() {
            Ok(answer) => Ok(Some(answer)),
            Err(TryRecvError::Empty) if local <= self.deadline + GRACE => Ok(None),
            Err(why) => Err(format!("termination: node {node} never answered a request: {why}")),
        }
    }
}

/// Removes what a node has answered from `all`, and returns it with the answers.
fn take_answered<P, T>(
    all: &mut Vec<P>,
    request: impl Fn(&mut P) -> &mut Request<T>,
    node: NodeId,
    local: Micros,
) -> Result<Vec<(P, T)>, String> {
    let mut nth = 0;
    let mut answered = Vec::new();
    while let Some(one) = all.get_mut(nth) {
        match request(one).poll(node, local)? {
            Some(answer) => answered.push((all.swap_remove(nth), answer)),
            None => nth += 1,
        }
    }
    Ok(answered)
}

/// A proposal without an answer.
struct Pending<W: Workload> {
    id: u64,
    client: u64,
    route: Route,
    request: Request<Result<Response<W>, ProposeError>>,
    /// The position of the newest command that was answered when this one was proposed.
    floor: u64,
    command: Command<W>,
    /// The command's number in the history, if it is an operation on a register.
    operation: Option<usize>,
}

/// A process that clients are connected to.
struct Connection {
    life: u64,
    context: Arc<NodeContext>,
    /// The pipeline of the last run.
    pipeline: Option<Pipeline>,
}

/// All clients.
pub(crate) struct Clients<W: Workload> {
    pending: Vec<Pending<W>>,
    /// Commands to retry, with their clients.
    retries: Vec<(u64, Command<W>)>,
    connections: BTreeMap<NodeId, Connection>,
    history: History,
    order: Order,
    pipelines: Pipelines<Response<W>>,
    /// Draws the runs.
    pub(crate) runs: Random,
    reads: LocalReads,
    pub(crate) readers: Readers,
    pub(crate) routes: Routes,
    pub(crate) sessions: SessionClients<W>,
    pub(crate) random: Random,
    /// Draws the choices that matter only to registers.
    habits: Random,
    floor: u64,
    pub(crate) proposed: u64,
    pub(crate) acked: u64,
    pub(crate) unknown: u64,
    /// Commands without a session that were reported as applied, but without their response.
    pub(crate) without_response: u64,
}

impl<W: Workload> Clients<W> {
    pub(crate) fn new(seed: u64, rates: &Rates) -> Self {
        let mixes_interfaces = rates.apply_cost > 0 || rates.forward > 0;
        Self {
            pending: Vec::new(),
            retries: Vec::new(),
            connections: BTreeMap::new(),
            history: History::default(),
            order: Order::new(seed, mixes_interfaces),
            pipelines: Pipelines::new(),
            runs: Random::named(seed, "runs of clients", 0),
            reads: LocalReads::default(),
            readers: Readers::new(seed),
            routes: Routes::new(seed),
            sessions: SessionClients::new(seed, rates.runs > 0),
            random: Random::named(seed, "clients", 0),
            habits: Random::named(seed, "habits", 0),
            floor: 0,
            proposed: 0,
            acked: 0,
            unknown: 0,
            without_response: 0,
        }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.pending.len() + self.readers.waiting()
    }

    /// How many commands have joined a run.
    pub(crate) fn joined(&self) -> u64 {
        self.pipelines.joined
    }

    /// Submits several commands to a pipeline at once. Half of the runs go on in the pipeline of the last one.
    pub(crate) fn propose_run(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        context: &Arc<NodeContext>,
        life: u64,
        local: Micros,
        route: Route,
    ) -> Result<(), String> {
        let node = context.me.node;
        let last = self.connect(context, life).pipeline.take();
        let pipeline = last.filter(|_| self.runs.chance(500)).unwrap_or_else(|| self.pipelines.open());
        let deadline = local + self.order.timeout(TIMEOUT);

        for _ in 0..self.runs.within(&RUN) {
            let Some((client, command)) = self.next(workload) else { break };
            let id = self.proposed;
            let (payload, operation) = self.invoke(workload, invariants, client, &command)?;
            self.order.note(id, (node, life), pipeline.proposer, route.forwards());
            let answer = self.pipelines.submit(&pipeline, context, payload, deadline, route);
            let request = Request { node, life, deadline, answer };
            self.pending.push(Pending { id, client, route, request, floor: self.floor, command, operation });
        }
        self.connect(context, life).pipeline = Some(pipeline);
        Ok(())
    }

    /// Proposes the next command to a process, unless all clients have enough pending operations.
    pub(crate) fn propose(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        context: &Arc<NodeContext>,
        life: u64,
        local: Micros,
        route: Route,
    ) -> Result<(), String> {
        self.connect(context, life);
        let Some((client, command)) = self.next(workload) else {
            return Ok(());
        };

        let id = self.proposed;
        let (payload, operation) = self.invoke(workload, invariants, client, &command)?;

        let short = operation.is_some() && self.habits.chance(500);
        let deadline = local + if short { SHORT_TIMEOUT } else { self.order.timeout(TIMEOUT) };
        let (reply, answer) = oneshot::channel();
        let mut proposal = PendingProposal::new(EntryKind::Command, payload, reply, deadline);
        route.set_on(&mut proposal);
        self.order.propose(id, (context.me.node, life), &mut proposal);
        context.inbox.propose(proposal);

        self.pending.push(Pending {
            id,
            client,
            route,
            request: Request { node: context.me.node, life, deadline, answer },
            floor: self.floor,
            command,
            operation,
        });
        Ok(())
    }

    /// Records the newest command. Returns its payload, and its number in the history if it has one.
    fn invoke(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        client: u64,
        command: &Command<W>,
    ) -> Result<(Bytes, Option<usize>), String> {
        let id = self.proposed;
        let payload = Limits::of(workload).encode::<W::Machine>(id, None, command)?;
        invariants.propose(id, &payload)?;
        Ok((payload, workload.observes(command).map(|observed| self.history.invoke(client, id, observed))))
    }

    fn connect(&mut self, context: &Arc<NodeContext>, life: u64) -> &mut Connection {
        let connection = || Connection { life, context: Arc::clone(context), pipeline: None };
        self.connections.entry(context.me.node).or_insert_with(connection)
    }

    /// Starts a linearizable read at a process.
    pub(crate) fn read(&mut self, context: &Arc<NodeContext>, life: u64, local: Micros) {
        self.connect(context, life);
        self.readers.read(context, life, local, self.floor);
    }

    /// `read_consistency`: a linearizable read reflects every command that was answered or read before it began.
    fn check_read(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        node: NodeId,
        ready: &ReadyRead,
    ) -> Result<(), String> {
        let Some(position) = self.read_locally(workload, invariants, node)? else {
            return Ok(());
        };
        if position < ready.floor {
            return Err(format!(
                "read_consistency: a read at node {node} by {} shows command number {position}, and number {} was \
                 seen before it began",
                ready.how, ready.floor
            ));
        }

        self.floor = self.floor.max(position);
        Ok(())
    }

    /// The next command, a retry or a new one, and its client.
    fn next(&mut self, workload: &W) -> Option<(u64, Command<W>)> {
        let drawn = self.habits.below(CLIENTS);
        if let Some((client, command)) = self.retries.pop()
            && let Some(command) = workload.again(self.proposed + 1, &command)
        {
            self.proposed += 1;
            return Some((client, command));
        }
        let has_room = |client: &u64| {
            let is_its = |one: &&Pending<W>| one.client == *client && one.operation.is_some();
            self.pending.iter().filter(is_its).count() < MAX_PENDING
        };
        let client = (0..CLIENTS).map(|nth| (drawn + nth) % CLIENTS).find(has_room)?;
        self.proposed += 1;
        let command = workload.command(self.proposed, &mut self.random);
        Some((client, command))
    }

    /// Receives the answers of a process.
    pub(crate) fn poll(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        node: NodeId,
        local: Micros,
    ) -> Result<(), String> {
        self.pipelines.deliver();
        let mut answered = false;
        let all = take_answered(&mut self.pending, |one| &mut one.request, node, local)?;
        for (pending, answer) in all {
            answered |= answer.is_ok();
            self.check_answer(workload, invariants, pending, answer)?;
        }
        answered |= self.poll_sessions(workload, invariants, node, local)?;

        if answered || self.habits.chance(50) {
            self.read_locally(workload, invariants, node)?;
        }
        let applied = self.connections.get(&node).map(|connection| connection.context.applied_index());
        for ready in self.readers.ready(node, applied.unwrap_or_default(), local)? {
            self.check_read(workload, invariants, node, &ready)?;
        }
        Ok(())
    }

    fn check_answer(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        pending: Pending<W>,
        answer: Result<Response<W>, ProposeError>,
    ) -> Result<(), String> {
        match answer.as_ref().map_err(|error| (error.certainty(), error)) {
            Ok(response) => {
                return self.check_applied(workload, invariants, &pending, Some(response));
            }
            Err((Certainty::Applied, _)) => {
                return self.check_applied(workload, invariants, &pending, None);
            }
            Err((Certainty::NotApplied, error)) => {
                invariants.refuse(pending.id, error.to_string())?;
                if let Some(operation) = pending.operation {
                    self.history.refuse(operation);
                }
            }
            Err((Certainty::Unknown, _)) => {
                self.order.lose(pending.id);
                self.unknown += 1;
            }
        }

        self.may_retry(pending);
        Ok(())
    }

    /// `client_answers`, for a command that was reported as applied.
    fn check_applied(
        &mut self,
        workload: &W,
        invariants: &Invariants,
        pending: &Pending<W>,
        response: Option<&Response<W>>,
    ) -> Result<(), String> {
        let position = invariants.check_answer(pending.id, pending.floor)?;
        if let Some(response) = response {
            workload.check(pending.id, position, response)?;
            self.acked += 1;
        } else {
            self.without_response += 1;
        }

        if let Some(operation) = pending.operation {
            let answer = response.map_or(Answer::Done, |response| workload.answers(response));
            self.history.answer(operation, answer);
        }

        if pending.route.reads_own_write(response.is_some()) {
            let Request { node, life, .. } = pending.request;
            self.reads.answered(node, life, position);
        }
        self.floor = self.floor.max(position);
        Ok(())
    }

    /// Half of the clients retry.
    fn may_retry(&mut self, failed: Pending<W>) {
        if failed.operation.is_some() && self.habits.chance(500) {
            self.retries.push((failed.client, failed.command));
        }
    }

    /// Reads a node's own state, as `RaftNode::state` does. Returns how many commands it reflects.
    fn read_locally(&mut self, workload: &W, invariants: &mut Invariants, node: NodeId) -> Result<Option<u64>, String> {
        let Some(Connection { life, context, .. }) = self.connections.get(&node) else {
            return Ok(None);
        };
        let applied = context.applied::<W::Machine>();
        let index = applied.id.index;
        invariants.check_applied(context.me, index, applied.digest)?;
        let position = invariants.position_at(index);
        self.reads.check_progress(node, *life, index, position)?;
        let key = self.history.some_key(self.habits.next());
        let read = key.and_then(|key| Some((key, workload.shows(&applied.view, key)?)));
        if let Some((key, value)) = read {
            self.reads.add(LocalRead { node, position, key, value });
        }
        Ok(Some(position))
    }

    /// A process died: its pending requests will not be answered.
    pub(crate) fn died(&mut self, node: NodeId, life: u64) {
        self.connections.remove(&node);
        self.readers.died(node, life);
        self.sessions.died(node, life);
        let lost = |one: &mut Pending<W>| one.request.is_to(node, life);
        let lost: Vec<_> = self.pending.extract_if(.., lost).collect();
        for pending in lost {
            self.unknown += 1;
            self.may_retry(pending);
        }
    }

    /// `command_order`. Returns how many commands have passed another.
    pub(crate) fn check_order(&self, invariants: &Invariants) -> Result<u64, String> {
        self.order.check(invariants)
    }

    /// `linearizability`: the history of all clients is linearizable.
    pub(crate) fn check_history(&self, invariants: &Invariants) -> Result<(), String> {
        checker::check(&self.history, &self.reads, |id| invariants.position(id))
    }

    #[cfg(test)]
    pub(crate) fn seen(&self) -> (&History, &LocalReads) {
        (&self.history, &self.reads)
    }
}
