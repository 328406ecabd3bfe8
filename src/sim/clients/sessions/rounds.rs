//! Clients that call as `propose_once` and `propose_batch` do. The product's [`Round`] decides what they send, and what
//! it reports at its end has to be true.

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::{Attempt, Encoded};
use crate::error::{Certainty, ProposeError};
use crate::node::context::NodeContext;
use crate::session::{AttemptError, Failure, OnRefusal, Round, Step, Timeout};
use crate::sim::clients::{Clients, Request, Route, SHORT_TIMEOUT, TIMEOUT};
use crate::sim::invariants::{Invariants, SESSION_LIMITS};
use crate::sim::workload::Workload;
use crate::types::Micros;

/// A round in progress. Its commands are those that its client has [sent](super::Client::sent).
pub(super) struct Call {
    round: Round<(), ProposeError>,
    /// The number of the first command in the latest attempt, and the replies to that so far.
    first: u64,
    replies: Vec<Option<Result<(), Failure<ProposeError>>>>,
    paused_until: Micros,
}

impl Call {
    fn new(len: usize, unknown: usize, timeout: Timeout) -> Self {
        let round = Round::new(len, OnRefusal::Stop, timeout).resumed(unknown);
        Self { round, first: 0, replies: Vec::new(), paused_until: 0 }
    }

    pub(super) fn reply<R>(&mut self, seq: u64, answer: &Result<R, ProposeError>) {
        // The client may choose another node for each attempt.
        let reply = answer.as_ref().map(drop).map_err(|error| Failure::at_node(error.clone(), true));
        self.replies[(seq - self.first) as usize] = Some(reply);
    }

    fn record(&mut self) {
        if !self.replies.is_empty() {
            let lost = || Err(Failure::at_node(ProposeError::unanswered(), true));
            self.round.record(self.replies.drain(..).map(|reply| reply.unwrap_or_else(lost)));
        }
    }
}

impl<W: Workload> Clients<W> {
    /// Takes the next step of a client's round at a process, or begins a round.
    pub(super) fn step_round(
        &mut self,
        nth: usize,
        workload: &W,
        invariants: &mut Invariants,
        (context, life): (&Arc<NodeContext>, u64),
        (now, local): (Micros, Micros),
        route: Route,
    ) -> Result<(), String> {
        // A node gives an attempt up when the leader is replaced, and the Rust client when it is overdue.
        let sessions = &mut self.sessions;
        if sessions.attempts.iter().any(|attempt| attempt.awaited_by == Some(nth)) && !sessions.random.chance(20) {
            return Ok(());
        }
        for attempt in &mut sessions.attempts {
            attempt.awaited_by.take_if(|client| *client == nth);
        }

        let instant = sessions.epoch + Duration::from_micros(now);
        let mut call = match sessions.clients[nth].call.take() {
            Some(call) => call,
            None => self.begin_round(nth, workload, invariants, instant)?,
        };
        if now >= call.paused_until {
            call.record();
            call.round.note_applied(context.applied_index(), instant);
            match call.round.next(instant) {
                Step::Done => return self.end_round(nth, invariants, call.round, instant),
                Step::Wait(pause) => call.paused_until = now + pause.as_micros() as Micros,
                Step::Send(open) => {
                    let client = &self.sessions.clients[nth];
                    let encode = |sent| client.payload(workload, sent, client.sent[0].seq).transpose();
                    let commands: Vec<_> = client.sent[open].iter().filter_map(encode).collect::<Result<_, _>>()?;
                    call.first = commands[0].at.seq;
                    call.replies = vec![None; commands.len()];

                    let deadline = local + call.round.timeout().left(instant).as_micros() as Micros;
                    self.attempt_round(nth, commands, invariants, context, (life, deadline), route);
                }
            }
        }
        self.sessions.clients[nth].call = Some(call);
        Ok(())
    }

    fn timeout_of_round(&mut self, now: Instant) -> Timeout {
        let length = if self.sessions.random.chance(600) { SHORT_TIMEOUT } else { TIMEOUT };
        Timeout::new(now, Duration::from_micros(length))
    }

    /// Begins a round with new commands, unless some are left from a session that has ended.
    fn begin_round(
        &mut self,
        nth: usize,
        workload: &W,
        invariants: &mut Invariants,
        now: Instant,
    ) -> Result<Call, String> {
        if self.sessions.clients[nth].sent.is_empty() {
            let len = if self.sessions.sends_batches { 1 + self.runs.below(SESSION_LIMITS.window) } else { 1 };
            let first = self.sessions.next_id + 1;
            for _ in 0..len {
                self.add_command(nth, workload, invariants)?;
            }
            self.order.note_round(first..=self.sessions.next_id);
        }
        Ok(Call::new(self.sessions.clients[nth].sent.len(), 0, self.timeout_of_round(now)))
    }

    /// Sends commands once: a single one as a call, and several in a new pipeline.
    fn attempt_round(
        &mut self,
        nth: usize,
        commands: Vec<Encoded>,
        invariants: &mut Invariants,
        context: &Arc<NodeContext>,
        (life, deadline): (u64, Micros),
        route: Route,
    ) {
        if commands.len() <= 1 {
            for command in commands {
                self.sessions.put(invariants, context, (life, deadline), route, command).awaited_by = Some(nth);
            }
            return;
        }

        let payloads = commands.iter().map(|command| command.payload.clone()).collect();
        let answers = self.pipelines.submit_round(context, payloads, deadline, route);
        for (Encoded { id, at, .. }, answer) in commands.into_iter().zip(answers) {
            invariants.attempt(id);
            let request = Request { node: context.me.node, life, deadline, answer };
            let attempt = Attempt { request, route, id, session: at.session, seq: at.seq, awaited_by: Some(nth) };
            self.sessions.attempts.push(attempt);
        }
    }

    /// `client_answers`, for what a round reports. The client then goes on in another session, resumes the round as
    /// `resume_batch` does, or forgets it.
    fn end_round(
        &mut self,
        nth: usize,
        invariants: &mut Invariants,
        round: Round<(), ProposeError>,
        now: Instant,
    ) -> Result<(), String> {
        let applied = round.applied();
        let unknown = round.unknown();
        let has_lost_session = round.has_lost_session();
        let needs_new_session = round.needs_new_session();
        let timeout = self.timeout_of_round(now);
        let sessions = &mut self.sessions;
        let client = &mut sessions.clients[nth];

        for (sent, result) in client.sent.iter().zip(round.into_results()) {
            match result.map_err(|failed| (failed.certainty(), failed.last.error)) {
                Ok(()) | Err((Certainty::Applied, _)) => drop(invariants.check_answer(sent.id, sent.seen)?),
                Err((Certainty::NotApplied, error)) => invariants.refuse(sent.id, error.to_string())?,
                Err((Certainty::Unknown, _)) => {}
            }
        }

        let mut rest = client.sent.split_off(applied);
        client.sent.clear();
        sessions.rounds += u64::from(rest.is_empty());
        if has_lost_session {
            client.leave();
        }
        if needs_new_session {
            for sent in &mut rest {
                sent.seq = client.next;
                client.next += 1;
            }
            client.sent = rest;
        } else if !has_lost_session && !rest.is_empty() && sessions.random.chance(700) {
            client.call = Some(Call::new(rest.len(), unknown, timeout));
            client.sent = rest;
        }
        Ok(())
    }
}
