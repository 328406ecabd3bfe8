//! The method `SubmitRuns`: the commands of batches, which are checked one by one, but travel and are answered as runs.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;
use std::sync::Arc;

use prost::Message;
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::handlers::{ClientCommand, EncodedOutcome, Origin};
use super::inbox::Inbox;
use super::sessions;
use super::stream_items::{OpenCall, Shared, cancelled};
use crate::config::limits::WIDE_SESSION_WINDOW;
use crate::error::ProposeError;
use crate::grpc::deadline::{self, Deadline};
use crate::grpc::intake::deadline_class;
use crate::grpc::server::call_stream::{Calls, InFlight, MESSAGE_BYTES, Outbox};
use crate::grpc::server::caller::Caller;
use crate::grpc::server::tonic_errors::too_large;
use crate::grpc::status::invalid;
use crate::grpc::{call_failure, founding};
use crate::node::InSession;
use crate::node::batch_window::Share;
use crate::node::handle::pipeline::Line;
use crate::node::proposal::command_run::{RunAnswer, RunBuilder, RunSink};
use crate::node::proposal::proposer::Proposer;
use crate::proto::{CallOutcome, ReadAt, RunItem, RunPart};
use crate::types::LogIndex;

/// The most commands of a run.
const MAX_COMMANDS: usize = WIDE_SESSION_WINDOW as usize;
/// The commands that are checked at a time. They are replicated while the next ones are, and other callers get a turn.
const PIECE: usize = 512;

/// The runs of one stream.
pub(super) struct RunStream {
    inbox: Inbox,
    shared: Arc<Shared>,
    caller: Caller,
    proposer: Proposer,
    /// The runs of the current message that have commands to start.
    unstarted: VecDeque<Unstarted>,
    /// The number of those commands.
    backlog: usize,
    /// The runs that lack outcomes, by the ticket of their first command.
    open: BTreeMap<usize, OpenRun>,
    next_ticket: usize,
    sink: RunSink,
    answers: mpsc::UnboundedReceiver<RunAnswer>,
    in_flight: InFlight,
    /// How many of those commands have a [long deadline](deadline_class).
    patient: usize,
}

/// A run with commands that are still to be checked and proposed.
struct Unstarted {
    item: RunItem,
    /// The ticket of its first command.
    ticket: usize,
    first: Option<InSession>,
    /// The position of the next command, and where its bytes begin.
    next: usize,
    offset: usize,
    /// Each run has its own, since a failure breaks it.
    pipeline: Line,
}

struct OpenRun {
    call: OpenCall,
    deadline: Deadline,
    /// The [kind](crate::StateMachine::command_kind) of each command that has started.
    kinds: Vec<usize>,
    /// The commands without an outcome.
    missing: usize,
    mean_bytes: usize,
    is_patient: bool,
    /// That of its first failure.
    code: Code,
    _share: Share,
}

/// Outcomes of consecutive commands that are sent as one.
struct Part {
    commands: Range<usize>,
    outcome: Result<Responses, ProposeError>,
}

struct Responses {
    /// That of the first command.
    index: LogIndex,
    lengths: Vec<i32>,
    data: Vec<u8>,
}

impl RunStream {
    pub(super) fn new(shared: Arc<Shared>, inbox: Inbox, caller: Caller, proposer: Proposer) -> Self {
        let (sink, answers) = mpsc::unbounded_channel();
        Self {
            inbox,
            shared,
            caller,
            proposer,
            unstarted: VecDeque::new(),
            backlog: 0,
            open: BTreeMap::new(),
            next_ticket: 0,
            sink,
            answers,
            in_flight: InFlight { count: 0, bytes: 0 },
            patient: 0,
        }
    }

    /// Makes the checks that hold for all commands of a run. Returns the place of the first one in its session.
    async fn admit(&self, item: &RunItem, deadline: Deadline) -> Result<Option<InSession>, Status> {
        let count = item.lengths.len();
        if !(1..=MAX_COMMANDS).contains(&count) {
            return Err(invalid("lengths", format!("are {count}, but a run has 1 to {MAX_COMMANDS} commands")));
        }
        if item.lengths.iter().copied().map(u64::from).sum::<u64>() != item.commands.len() as u64 {
            return Err(invalid("lengths", "must add up to the length of the commands"));
        }
        let Some(first) = item.session else {
            return Ok(None);
        };
        if first.seq.checked_add(count as u64).is_none() {
            return Err(invalid("session.seq", "leaves no numbers for the further commands"));
        }

        let machine = &self.shared.machine;
        if !item.founding.is_empty() {
            sessions::compare_foundings(&machine.node, machine.node.founding(), founding::from_bytes(&item.founding))?;
        }
        machine.learn_session(Some(first.session), deadline).await?;
        // This is done once, so all commands are in one session even if the secret changes between them.
        machine.position(&self.caller, item.session, deadline)
    }

    /// Checks the next `count` commands of a run, and adds them to `runs`. It ends at one that is refused.
    fn check(&mut self, run: &mut Unstarted, count: usize, runs: &mut RunBuilder) -> Result<(), Status> {
        let machine = &self.shared.machine;
        let OpenRun { kinds, deadline, .. } = self.open.get_mut(&run.ticket).expect("it lacks outcomes");
        let deadline = *deadline;
        let failed = |error| sessions::failed(&machine.node, error, deadline);
        if self.inbox.is_cancelled(run.item.id) {
            return Err(cancelled());
        }
        if deadline.left().is_zero() {
            return Err(failed(ProposeError::Deadline));
        }

        let limit = self.shared.max_message;
        let origin = Origin::of_run(&run.item);
        kinds.reserve(count);
        for nth in run.next..run.next + count {
            let len = run.item.lengths[nth] as usize;
            if len > limit {
                return Err(too_large(&format!("the command has {len} bytes, and the limit is {limit}")));
            }

            let bytes = &run.item.commands[run.offset..][..len];
            let session = run.first.map(|first| first.after(nth as u64));
            let version = run.item.versions.get(nth).copied().unwrap_or(1);
            let sent = ClientCommand { caller: &self.caller, session, bytes, origin };
            let (kind, payload) = machine.accept_command(sent, version, deadline)?;
            runs.push(payload.map_err(|error| failed(error.into()))?);
            kinds.push(kind);
            run.next += 1;
            run.offset += len;
        }
        Ok(())
    }

    /// Proposes up to `count` further commands of a run, and refuses the whole rest behind one that fails its checks.
    async fn start_piece(&mut self, run: &mut Unstarted, count: usize, outbox: &mut Outbox) {
        let begin = run.next;
        let mut runs = RunBuilder::new(count);
        let checked = self.check(run, count, &mut runs);

        let open = &self.open[&run.ticket];
        let started = run.next - begin;
        self.in_flight.count += started;
        self.in_flight.bytes += started * open.mean_bytes;
        self.patient += if open.is_patient { started } else { 0 };
        let deadline = open.deadline;
        for mut commands in runs.finish() {
            let kind = self.open[&run.ticket].kinds[begin + commands.first];
            commands.first += run.ticket + begin;
            let options = sessions::options(deadline, run.item.forward);
            run.pipeline.submit_run(commands, kind, &self.sink, options).await;
        }

        if let Err(refusal) = checked {
            let refused = run.next;
            run.next = run.item.lengths.len();
            self.send(run.ticket, refused..refused + 1, Err(refusal), outbox);
            if refused + 1 < run.next {
                let rest = Part { commands: refused + 1..run.next, outcome: Err(ProposeError::Overtaking) };
                self.send_part(run.ticket, rest, outbox);
            }
        }
        self.backlog -= run.next - begin;
    }

    fn take_answer(&mut self, answer: RunAnswer, outbox: &mut Outbox) {
        let (&ticket, open) = self.open.range(..=answer.first).next_back().expect("its run lacks this outcome");
        let first = answer.first - ticket;

        let mut parts: Vec<Part> = Vec::new();
        let mut next = first;
        let machine = &self.shared.machine;
        (machine.handlers.read_answer)(&machine.node, answer, &open.kinds[first..], &mut |outcome| {
            if !parts.last().is_some_and(|part| part.goes_on_with(&outcome)) {
                let empty =
                    |(index, _): &(LogIndex, _)| Responses { index: *index, lengths: Vec::new(), data: Vec::new() };
                parts.push(Part { commands: next..next, outcome: outcome.as_ref().map(empty).map_err(Clone::clone) });
            }
            next += 1;
            parts.last_mut().expect("there is one").push(outcome.ok().and_then(|(_, response)| response));
        });

        let answered = next - first;
        self.in_flight.count -= answered;
        self.in_flight.bytes -= answered * open.mean_bytes;
        self.patient -= if open.is_patient { answered } else { 0 };
        for part in parts {
            self.send_part(ticket, part, outbox);
        }
    }

    fn send_part(&mut self, ticket: usize, part: Part, outbox: &mut Outbox) {
        let failed = |error| sessions::failed(&self.shared.machine.node, error, self.open[&ticket].deadline);
        let outcome = part.outcome.map_err(failed);
        self.send(ticket, part.commands, outcome, outbox);
    }

    /// Sends the outcome of some commands of a run, and ends the run with its last ones.
    fn send(&mut self, ticket: usize, commands: Range<usize>, outcome: Result<Responses, Status>, outbox: &mut Outbox) {
        let open = self.open.get_mut(&ticket).expect("it lacks outcomes");
        open.missing -= commands.len();
        let id = open.call.id;
        let mut run = RunPart { first: commands.start as u32, count: commands.len() as u32, ..RunPart::default() };
        let mut message = CallOutcome { id, ..CallOutcome::default() };
        match outcome {
            Ok(Responses { index, lengths, mut data }) => {
                // The pieces keep their place among the run's other outcomes, which have the same id.
                let front = data.len().saturating_sub(1) / MESSAGE_BYTES * MESSAGE_BYTES;
                for piece in data[..front].chunks(MESSAGE_BYTES) {
                    let piece = CallOutcome { id, data: Some(piece.to_vec()), more: true, ..CallOutcome::default() };
                    outbox.push(|fields| piece.encode_raw(fields.0));
                }
                data.drain(..front);
                message.data = Some(data);
                message.at = Some(ReadAt { index, ..ReadAt::default() });
                run.lengths = lengths;
            }
            Err(status) => {
                open.code = if open.code == Code::Ok { status.code() } else { open.code };
                message.failure = Some(call_failure::of_status(&status));
            }
        }

        if open.missing == 0 {
            run.last = true;
            run.batch_window = self.shared.machine.node.context().batch_window.allowed().min(MAX_COMMANDS) as u32;
            open.call.metrics.began_to_answer();
            open.call.metrics.end(open.code);
            self.open.remove(&ticket);
        }
        message.run = Some(run);
        outbox.push(|fields| message.encode_raw(fields.0));
    }
}

impl Part {
    /// Whether this outcome of the next command belongs to it.
    fn goes_on_with(&self, next: &EncodedOutcome) -> bool {
        match (&self.outcome, next) {
            (Ok(so_far), Ok((index, _))) => {
                *index == so_far.index + self.commands.len() as u64 && so_far.data.len() < MESSAGE_BYTES
            }
            // They differ only in the entries that they name.
            (Err(ProposeError::Unknown { .. }), Err(ProposeError::Unknown { .. })) => true,
            (Err(error), Err(next)) => error == next,
            _ => false,
        }
    }

    fn push(&mut self, response: Option<Vec<u8>>) {
        self.commands.end += 1;
        if let Ok(Responses { lengths, data, .. }) = &mut self.outcome {
            // No client reads a response whose length does not fit.
            let response = response.filter(|response| i32::try_from(response.len()).is_ok());
            lengths.push(response.as_ref().map_or(-1, |response| response.len() as i32));
            data.extend_from_slice(response.as_deref().unwrap_or_default());
        }
    }
}

impl Calls for RunStream {
    const ACTS_AS_UNARY: bool = true;
    const MAX_IN_FLIGHT: usize = MAX_COMMANDS;

    async fn start(&mut self, items: &[&[u8]], outbox: &mut Outbox) -> Result<(), Status> {
        let shared = Arc::clone(&self.shared);
        let node = &shared.machine.node;
        let arrival = self.inbox.arrival();

        for encoded in items {
            // The limit of a request holds for each command.
            let Some(item) = shared.admit_within::<RunItem>(usize::MAX, encoded, &shared.submit_metrics, outbox) else {
                continue;
            };
            let call = OpenCall { id: item.id, metrics: shared.submit_metrics.begin(), _room: self.inbox.room() };
            let deadline = Deadline::after(arrival, deadline::of_item(item.timeout_ms));
            let first = match self.admit(&item, deadline).await {
                Ok(first) => first,
                Err(status) => {
                    call.answer(Err(status), outbox);
                    continue;
                }
            };

            let count = item.lengths.len();
            let ticket = self.next_ticket;
            self.next_ticket += count;
            self.backlog += count;
            let open = OpenRun {
                call,
                deadline,
                kinds: Vec::new(),
                missing: count,
                mean_bytes: item.commands.len() / count,
                is_patient: deadline_class(sessions::options(deadline, item.forward)) > 1,
                code: Code::Ok,
                _share: node.context().batch_window.enter(),
            };
            self.open.insert(ticket, open);
            let pipeline = Line::new(node.clone(), self.proposer);
            self.unstarted.push_back(Unstarted { item, ticket, first, next: 0, offset: 0, pipeline });
        }
        Ok(())
    }

    fn backlog(&self) -> usize {
        self.backlog
    }

    async fn start_backlog(&mut self, count: usize, outbox: &mut Outbox) {
        self.inbox.catch_up().await;
        let mut left = count;
        while left > 0
            && let Some(mut run) = self.unstarted.pop_front()
        {
            let piece = left.min(PIECE).min(run.item.lengths.len() - run.next);
            left -= piece;
            self.start_piece(&mut run, piece, outbox).await;
            if run.next < run.item.lengths.len() {
                self.unstarted.push_front(run);
            }
            if piece == PIECE {
                tokio::task::yield_now().await;
            }
        }
    }

    async fn finish(&mut self, outbox: &mut Outbox) {
        let answer = self.answers.recv().await.expect("the stream keeps a sender");
        self.take_answer(answer, outbox);
        while !outbox.is_crowded()
            && let Ok(answer) = self.answers.try_recv()
        {
            self.take_answer(answer, outbox);
        }
    }

    fn in_flight(&self) -> InFlight {
        self.in_flight
    }

    fn in_window(&self) -> usize {
        self.in_flight.count - self.patient
    }

    fn caller(&self) -> Option<&Caller> {
        Some(&self.caller)
    }
}
