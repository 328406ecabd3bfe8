//! The method `SubmitRuns`: the commands of batches, which are checked one by one, but travel and are answered as runs.

use std::collections::{BTreeMap, VecDeque};
use std::iter::Peekable;
use std::ops::Range;
use std::sync::Arc;

use prost::Message;
use tokio::sync::mpsc;
use tonic::{Code, Status};

use super::handlers::{ClientCommand, EncodedOutcome, EncodedOutcomes, Origin};
use super::inbox::Inbox;
use super::machine::MachineService;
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
    /// The answer whose outcomes are being sent. They stay in flight until then, and no command starts meanwhile.
    sending: Option<Sending>,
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

/// An answer whose responses are encoded as the caller takes them.
struct Sending {
    /// That of its run.
    ticket: usize,
    /// The position of the first command of `outcomes`.
    next: usize,
    outcomes: Peekable<EncodedOutcomes>,
    /// A part that takes several messages.
    long: Option<Part>,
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
    /// The bytes of `data` that have left in earlier messages.
    sent: usize,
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
            sending: None,
            in_flight: InFlight { count: 0, bytes: 0 },
            patient: 0,
        }
    }

    /// Makes the checks that hold for all commands of a run. Returns the place of the first one in its session.
    async fn admit(
        machine: &MachineService,
        caller: &Caller,
        item: &RunItem,
        deadline: Deadline,
    ) -> Result<Option<InSession>, Status> {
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

        if !item.founding.is_empty() {
            sessions::compare_foundings(&machine.node, machine.node.founding(), founding::from_bytes(&item.founding))?;
        }
        machine.learn_session(Some(first.session), deadline).await?;
        // This is done once, so all commands are in one session even if the secret changes between them.
        machine.position(caller, item.session, deadline)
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
        // They would use up the caller's quota, although none of them can enter the log.
        if run.pipeline.is_broken() {
            return Err(failed(ProposeError::Overtaking));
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
            runs.push(&mut payload.map_err(|error| failed(error.into()))?);
            kinds.push(kind);
            run.next += 1;
            run.offset += len;
        }
        Ok(())
    }

    /// Proposes up to `count` further commands of a run, and refuses the whole rest behind one that fails its checks.
    async fn start_piece(&mut self, run: &mut Unstarted, count: usize, outbox: &mut Outbox) {
        debug_assert!(self.sending.is_none(), "a refusal would come between the messages of a part");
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
            run.pipeline.submit_run(commands, kind, options).await;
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

    fn open_answer(&self, answer: RunAnswer) -> Sending {
        let (&ticket, open) = self.open.range(..=answer.first).next_back().expect("its run lacks this outcome");
        let next = answer.first - ticket;
        let machine = &self.shared.machine;
        let outcomes = (machine.handlers.read_answer)(&machine.node, answer, &open.kinds[next..]);
        Sending { ticket, next, outcomes: outcomes.peekable(), long: None }
    }

    /// Sends at most one message of an answer, and keeps the rest.
    fn send_next(&mut self, mut answer: Sending, outbox: &mut Outbox) {
        let Some(mut part) = answer.long.take().or_else(|| answer.next_part()) else {
            return;
        };

        let open = &self.open[&answer.ticket];
        if let Some(data) = part.take_front() {
            let front = CallOutcome { id: open.call.id, data: Some(data), more: true, ..CallOutcome::default() };
            outbox.push(|fields| front.encode_raw(fields.0));
            answer.long = Some(part);
        } else {
            let count = part.commands.len();
            self.in_flight.count -= count;
            self.in_flight.bytes -= count * open.mean_bytes;
            self.patient -= if open.is_patient { count } else { 0 };
            self.send_part(answer.ticket, part, outbox);
        }

        if answer.long.is_some() || answer.outcomes.peek().is_some() {
            self.sending = Some(answer);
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
            Ok(Responses { index, lengths, mut data, sent }) => {
                data.drain(..sent);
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

impl Sending {
    fn next_part(&mut self) -> Option<Part> {
        let empty =
            |(index, _): &(LogIndex, _)| Responses { index: *index, lengths: Vec::new(), data: Vec::new(), sent: 0 };
        let first = self.outcomes.next()?;
        let mut part =
            Part { commands: self.next..self.next, outcome: first.as_ref().map(empty).map_err(Clone::clone) };
        part.push(first);
        while let Some(outcome) = self.outcomes.next_if(|outcome| part.goes_on_with(outcome)) {
            part.push(outcome);
        }
        self.next = part.commands.end;
        Some(part)
    }
}

impl Part {
    /// Takes the next bytes of its responses, unless all the rest fits in one message.
    fn take_front(&mut self) -> Option<Vec<u8>> {
        let Responses { data, sent, .. } = self.outcome.as_mut().ok()?;
        let rest = &data[*sent..];
        (rest.len() > MESSAGE_BYTES).then(|| {
            *sent += MESSAGE_BYTES;
            rest[..MESSAGE_BYTES].to_vec()
        })
    }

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

    fn push(&mut self, outcome: EncodedOutcome) {
        self.commands.end += 1;
        if let (Ok(Responses { lengths, data, .. }), Ok((_, response))) = (&mut self.outcome, outcome) {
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
            let first = match Self::admit(&shared.machine, &self.caller, &item, deadline).await {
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
            let pipeline = Line::new(node.clone(), self.proposer, self.sink.clone());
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
        if self.sending.is_none() {
            let answer = self.answers.recv().await.expect("the stream keeps a sender");
            self.sending = Some(self.open_answer(answer));
        }
        while !outbox.is_crowded()
            && let Some(answer) =
                self.sending.take().or_else(|| self.answers.try_recv().ok().map(|next| self.open_answer(next)))
        {
            self.send_next(answer, outbox);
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
