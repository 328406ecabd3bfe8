//! Clients that send commands in sessions and repeat them. Each command must be applied at most once, and all answers
//! to it must be equal.
//!
//! Half of them run the product's [rounds]. The others number their commands themselves, as users of `propose_in` do,
//! and repeat them at random: before and after an answer, at the same node and at others.

mod rounds;

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Clients, Command, Request, Response, Route, SHORT_TIMEOUT, TIMEOUT, take_answered};
use crate::error::{Certainty, ProposeError, SessionRefusal};
use crate::node::context::NodeContext;
use crate::node::proposal::envelope::InSession;
use crate::node::proposal::pending::{PendingProposal, Reply};
use crate::node::proposal::proposer::Proposer;
use crate::node::proposal::system_entry::SystemEntry;
use crate::sim::checker::Answer;
use crate::sim::invariants::Invariants;
use crate::sim::limits::Limits;
use crate::sim::workload::Workload;
use crate::state_machine::StateMachine;
use crate::types::random::Random;
use crate::types::{EntryKind, LogIndex, Micros, NodeId};
use rounds::Call;

/// More than the session limit, so that some are refused.
const CLIENTS: usize = 4;
/// One more than a session's window.
const MAX_SENT: usize = 9;
/// Command numbers that no other client uses.
const FIRST_ID: u64 = 1 << 40;
/// Client numbers that no other client uses.
const FIRST_CLIENT: u64 = 1_000;

/// One attempt of a command.
struct Attempt<R> {
    request: Request<Result<R, ProposeError>>,
    route: Route,
    id: u64,
    session: LogIndex,
    seq: u64,
    /// The client whose round waits for it.
    awaited_by: Option<usize>,
}

/// A command as an attempt carries it.
struct Encoded {
    id: u64,
    at: InSession,
    payload: Bytes,
}

struct Opening {
    request: Request<Result<LogIndex, ProposeError>>,
    client: usize,
}

/// A command that may be repeated.
struct Sent<C> {
    id: u64,
    seq: u64,
    command: C,
    /// The newest position that the client had seen when it sent the command.
    seen: u64,
    operation: Option<usize>,
    /// The first answer, as bytes if the state machine has them.
    answered: Option<Option<Vec<u8>>>,
}

struct Client<C> {
    session: Option<LogIndex>,
    next: u64,
    sent: Vec<Sent<C>>,
    /// A command that the client has forgotten and that may still arrive.
    late: Option<Encoded>,
    quiet_until: Micros,
    call: Option<Call>,
}

/// All clients with sessions.
pub(crate) struct SessionClients<W: Workload> {
    clients: Vec<Client<Command<W>>>,
    attempts: Vec<Attempt<Response<W>>>,
    opening: Vec<Opening>,
    random: Random,
    next_id: u64,
    /// Commands that were answered.
    pub(crate) acked: u64,
    /// What rounds take for the time 0. Only differences from it matter.
    epoch: Instant,
    /// Whether rounds may have several commands.
    sends_batches: bool,
    /// The rounds that were applied whole.
    pub(crate) rounds: u64,
}

impl<W: Workload> SessionClients<W> {
    pub(super) fn new(seed: u64, sends_batches: bool) -> Self {
        let client = || Client { session: None, next: 1, sent: Vec::new(), late: None, quiet_until: 0, call: None };
        Self {
            clients: (0..CLIENTS).map(|_| client()).collect(),
            attempts: Vec::new(),
            opening: Vec::new(),
            random: Random::named(seed, "sessions", 0),
            next_id: FIRST_ID,
            acked: 0,
            epoch: Instant::now(),
            sends_batches,
            rounds: 0,
        }
    }

    pub(crate) fn waiting(&self) -> usize {
        self.attempts.len() + self.opening.len()
    }

    /// Draws the node that one of them talks to now, if any.
    pub(crate) fn draw(&mut self, nodes: u64, leader: Option<NodeId>) -> Option<NodeId> {
        let acts = self.random.chance(500) && self.waiting() < 50;
        let drawn = 1 + self.random.below(nodes);
        let to_anyone = self.random.chance(150);
        acts.then(|| leader.filter(|_| !to_anyone).unwrap_or(drawn))
    }

    fn put(
        &mut self,
        invariants: &mut Invariants,
        context: &Arc<NodeContext>,
        (life, deadline): (u64, Micros),
        route: Route,
        Encoded { id, at, payload }: Encoded,
    ) -> &mut Attempt<Response<W>> {
        invariants.attempt(id);
        let (reply, answer) = oneshot::channel();
        let mut proposal = PendingProposal::new(EntryKind::Command, payload, reply, deadline);
        proposal.proposer = Proposer::Call;
        route.set_on(&mut proposal);
        context.inbox.propose(proposal);

        self.attempts.push_mut(Attempt {
            request: Request { node: context.me.node, life, deadline, answer },
            route,
            id,
            session: at.session,
            seq: at.seq,
            awaited_by: None,
        })
    }

    pub(super) fn died(&mut self, node: NodeId, life: u64) {
        self.attempts.retain(|one| !one.request.is_to(node, life));
        self.opening.retain(|one| !one.request.is_to(node, life));
    }
}

impl<W: Workload> Clients<W> {
    /// One of the clients with sessions talks to a process.
    pub(crate) fn act_in_session(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        context: &Arc<NodeContext>,
        life: u64,
        (now, local): (Micros, Micros),
        route: Route,
    ) -> Result<(), String> {
        self.connect(context, life);
        let sessions = &mut self.sessions;
        let nth = sessions.random.below(CLIENTS as u64) as usize;
        let timeout = if sessions.random.chance(600) { SHORT_TIMEOUT } else { TIMEOUT };
        let deadline = local + self.order.timeout(timeout);
        let client = &mut sessions.clients[nth];

        if client.quiet_until > now {
            return Ok(());
        }
        if sessions.random.chance(15) {
            client.quiet_until = now + sessions.random.below(4_000_000);
        }

        let Some(session) = client.session else {
            if !sessions.opening.iter().any(|one| one.client == nth) {
                let level = context.published().versions().map_or(0, |versions| versions.level);
                let entry = if runs_rounds(nth) { SystemEntry::open_for_pool(level) } else { SystemEntry::OpenSession };
                let answer = put_system(context, entry, deadline, route);
                sessions
                    .opening
                    .push(Opening { request: Request { node: context.me.node, life, deadline, answer }, client: nth });
            }
            return Ok(());
        };

        if sessions.random.chance(10) {
            // Commands that are still pending must not take effect after this.
            let entry = SystemEntry::CloseSession(session);
            drop(put_system(context, entry, deadline, route));
            // A round learns of this only from a refusal.
            if !runs_rounds(nth) {
                client.leave();
            }
            return Ok(());
        }
        if sessions.random.chance(30) {
            let entry = SystemEntry::KeepAlive(session);
            drop(put_system(context, entry, deadline, route));
            return Ok(());
        }
        if sessions.random.chance(100)
            && let Some(late) = client.late.take()
        {
            sessions.put(invariants, context, (life, deadline), route, late);
            return Ok(());
        }

        if runs_rounds(nth) {
            return self.step_round(nth, workload, invariants, (context, life), (now, local), route);
        }

        let newest = sessions.next_id;
        let sent = self.choose(nth, workload, invariants)?;
        match self.sessions.clients[nth].sent[sent].id {
            id if id > newest => self.order.propose_in(session, id, (context.me.node, life), route.forwards()),
            id => self.order.repeat(id),
        }

        let client = &self.sessions.clients[nth];
        if let Some(encoded) = client.payload(workload, &client.sent[sent], client.sent[0].seq)? {
            self.sessions.put(invariants, context, (life, deadline), route, encoded);
        }
        Ok(())
    }

    /// Chooses what to send, a repetition or a new command. Returns its index in the client's list.
    fn choose(&mut self, nth: usize, workload: &W, invariants: &mut Invariants) -> Result<usize, String> {
        let sessions = &mut self.sessions;
        let random = &mut sessions.random;
        let client = &mut sessions.clients[nth];
        // Answered commands, and now and then others, are forgotten from the front on.
        while let Some(front) = client.sent.first()
            && random.chance(if front.answered.is_some() { 500 } else { 20 })
        {
            let floor = front.seq;
            if front.answered.is_none() {
                self.order.repeat(front.id);
            }
            client.late = client.payload(workload, front, floor)?;
            client.sent.remove(0);
        }

        let again = !client.sent.is_empty() && random.chance(450);
        if again || client.sent.len() >= MAX_SENT {
            return Ok(random.below(client.sent.len() as u64) as usize);
        }
        self.add_command(nth, workload, invariants)
    }

    /// Adds a new command to a client's list, and returns its index there.
    fn add_command(&mut self, nth: usize, workload: &W, invariants: &mut Invariants) -> Result<usize, String> {
        let sessions = &mut self.sessions;
        let client = &mut sessions.clients[nth];
        sessions.next_id += 1;
        let id = sessions.next_id;
        let command = workload.command(id, &mut sessions.random);
        let mut bytes = Vec::new();
        W::Machine::encode(&command, &mut bytes).map_err(|error| format!("the workload's command {id}: {error}"))?;
        invariants.propose(id, &bytes)?;

        let observed = workload.observes(&command);
        let who = FIRST_CLIENT + nth as u64;
        let operation = observed.map(|observed| self.history.invoke(who, id, observed));
        client.sent.push(Sent { id, seq: client.next, command, seen: self.floor, operation, answered: None });
        client.next += 1;
        Ok(client.sent.len() - 1)
    }

    /// Receives the answers of a process to clients with sessions. Returns whether a caller of a forwarded command has
    /// got its response, and so reads its own write next.
    pub(super) fn poll_sessions(
        &mut self,
        workload: &W,
        invariants: &mut Invariants,
        node: NodeId,
        local: Micros,
    ) -> Result<bool, String> {
        let opening = &mut self.sessions.opening;
        for (one, answer) in take_answered(opening, |one| &mut one.request, node, local)? {
            if let Ok(session) = answer {
                self.sessions.clients[one.client].session = Some(session);
            }
        }

        let mut reads = false;
        let attempts = &mut self.sessions.attempts;
        for (one, answer) in take_answered(attempts, |one| &mut one.request, node, local)? {
            match answer.as_ref().map_err(|error| (error.certainty_of_attempt(), error)) {
                Ok(_) => reads |= one.route == Route::Forward,
                Err((Certainty::NotApplied, error)) => invariants.refuse_attempt(one.id, error.to_string())?,
                Err((Certainty::Unknown, _)) => self.order.lose(one.id),
                Err((Certainty::Applied, _)) => {}
            }
            if let Some(call) = one.awaited_by.and_then(|nth| self.sessions.clients[nth].call.as_mut()) {
                call.reply(one.seq, &answer);
            }
            self.check_attempt(workload, invariants, &one, answer)?;
        }
        Ok(reads)
    }

    fn check_attempt(
        &mut self,
        workload: &W,
        invariants: &Invariants,
        one: &Attempt<Response<W>>,
        answer: Result<Response<W>, ProposeError>,
    ) -> Result<(), String> {
        let session = one.session;
        let seq = one.seq;
        let Some(nth) = self.sessions.clients.iter().position(|client| client.session == Some(session)) else {
            // The client has left the session.
            return Ok(());
        };

        let client = &mut self.sessions.clients[nth];
        let sent = client.sent.iter_mut().find(|sent| sent.seq == seq);
        let response = match outcome_of(answer, sent.is_some(), session, invariants)? {
            AttemptOutcome::Applied(response) => response,
            AttemptOutcome::Expired if !runs_rounds(nth) => {
                client.leave();
                return Ok(());
            }
            AttemptOutcome::Expired | AttemptOutcome::Unknown => return Ok(()),
        };

        let Some(sent) = sent else { return Ok(()) };
        let position = invariants.check_answer(sent.id, sent.seen)?;
        let mut bytes = None;
        if let Some(response) = &response {
            workload.check(sent.id, position, response)?;
            bytes = W::Machine::encode_response(response);
        }

        // A follower that is behind lacks the response, even if the session has kept it.
        let is_comparable = response.is_some() || !one.route.forwards();
        match &sent.answered {
            Some(first) if *first != bytes && first.is_some() && is_comparable => {
                return Err(format!(
                    "client_answers: command {seq} of session {session} was answered twice, differently"
                ));
            }
            Some(_) => {}
            None => {
                let answer = response.as_ref().map(|one| workload.answers(one));
                if let Some(operation) = sent.operation {
                    self.history.answer(operation, answer.unwrap_or(Answer::Done));
                }
                sent.answered = Some(bytes);
                self.sessions.acked += 1;
            }
        }

        if one.route.reads_own_write(response.is_some()) {
            self.reads.answered(one.request.node, one.request.life, position);
        }
        self.floor = self.floor.max(position);
        Ok(())
    }
}

fn runs_rounds(client: usize) -> bool {
    client < CLIENTS / 2
}

/// What an answer says about its command.
enum AttemptOutcome<R> {
    /// The command was applied, with its response if the session kept that.
    Applied(Option<R>),
    /// The session is over.
    Expired,
    Unknown,
}

/// `client_answers`: refusals by the session are true. `remembered`: the client may still repeat the command.
fn outcome_of<R>(
    answer: Result<R, ProposeError>,
    remembered: bool,
    session: LogIndex,
    invariants: &Invariants,
) -> Result<AttemptOutcome<R>, String> {
    let refusal = match answer {
        Ok(response) => return Ok(AttemptOutcome::Applied(Some(response))),
        Err(ProposeError::AnswerNotKept) => return Ok(AttemptOutcome::Applied(None)),
        Err(ProposeError::Session(refusal)) => refusal,
        Err(_) => return Ok(AttemptOutcome::Unknown),
    };

    match refusal {
        SessionRefusal::Expired if invariants.sessions.is_open(session) => {
            Err(format!("client_answers: a client was told that session {session} has expired"))
        }
        SessionRefusal::Expired => Ok(AttemptOutcome::Expired),
        SessionRefusal::Stale { floor } if remembered => Err(format!(
            "client_answers: a command of session {session} is below its floor, {floor}; its client never \
             said so"
        )),
        SessionRefusal::Stale { .. } | SessionRefusal::TooFarAhead { .. } => Ok(AttemptOutcome::Unknown),
    }
}

impl<C> Client<C> {
    fn leave(&mut self) {
        self.session = None;
        self.next = 1;
        self.sent.clear();
        self.late = None;
    }

    /// Encodes a command, as long as there is a session.
    fn payload<W>(&self, workload: &W, sent: &Sent<C>, floor: u64) -> Result<Option<Encoded>, String>
    where
        W: Workload,
        W::Machine: StateMachine<Command = C>,
    {
        let seq = sent.seq;
        let at = self.session.map(|session| InSession { session, seq, floor });
        let Some(at) = at else { return Ok(None) };
        let payload = Limits::of(workload).encode::<W::Machine>(sent.id, Some(at), &sent.command)?;
        Ok(Some(Encoded { id: sent.id, at, payload }))
    }
}

fn put_system(
    context: &Arc<NodeContext>,
    entry: SystemEntry,
    deadline: Micros,
    route: Route,
) -> oneshot::Receiver<Result<LogIndex, ProposeError>> {
    let (reply, answer) = oneshot::channel();
    let payload = entry.encode();
    let reply = Reply::System(reply);
    let mut proposal = PendingProposal::new(EntryKind::System, payload, reply, deadline);
    route.set_on(&mut proposal);
    context.inbox.propose(proposal);
    answer
}
