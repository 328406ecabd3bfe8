//! Proposals that this node has forwarded, until it has applied them itself.
//!
//! Every node computes the same responses, so the leader's answer only has to name the entry, and this node's applier
//! supplies the response. Either may be first: while commands are on their way, the applier's outcomes are kept. The
//! leader's response stands in if a snapshot brings the entry. For the runs of a batch it sends none, since their
//! session has those.

use std::any::Any;
use std::collections::{BTreeMap, VecDeque};
use std::panic::catch_unwind;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering};

use bytes::Bytes;

use super::outcomes::{AnyOutcomes, Outcomes};
use super::pending::{PendingProposal, Reply, unknown};
use crate::concurrency::lock;
use crate::config::limits::MAX_FORWARD_RESPONSE_BYTES;
use crate::error::ProposeError;
use crate::network::ForwardOutcome;
use crate::node::untyped::response::AnyResponse;
use crate::types::{EntryKind, LogId, LogIndex, Micros, run};

/// Outcomes that are kept at most, if the leader's answers are slow.
const KEPT: usize = 1 << 17;

/// Stands for a proposal that is on its way.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Ticket {
    /// The proposal's entry comes after this index.
    after: LogIndex,
    bytes: usize,
}

impl Ticket {
    /// The ticket of a part that is split off the run. The last part keeps all bytes.
    pub(crate) fn of_part(self) -> Self {
        Self { bytes: 0, ..self }
    }
}

/// A forwarded proposal with the leader's answer.
pub(crate) struct LeaderAnswer {
    pub(crate) ticket: Ticket,
    /// When the proposal was sent, on the driver's clock.
    pub(crate) sent: Micros,
    /// The proposal is boxed, since it is large and passes several queues.
    pub(crate) proposal: Box<PendingProposal>,
    pub(crate) outcome: ForwardOutcome,
}

/// The driver adds proposals and the leader's answers, the applier its outcomes.
pub(crate) struct ForwardedProposals {
    inner: Mutex<Inner>,
    /// Whether there are any. Changed with the lock held.
    any: AtomicBool,
}

struct Inner {
    /// The number of commands without the leader's answer, by [`Ticket::after`].
    sent: BTreeMap<LogIndex, usize>,
    sent_count: usize,
    sent_bytes: usize,
    /// The proposals that wait for the applier, in the order of the log, each with the leader's responses.
    waiting: VecDeque<(Box<PendingProposal>, Bytes)>,
    /// Their commands.
    waiting_count: usize,
    /// Bytes of those responses.
    response_bytes: usize,
    /// No deadline of a waiting proposal is earlier.
    next_deadline: Micros,
    /// The applier's first outcomes give them their type.
    outcomes: Box<dyn AnyOutcomes>,
    /// Readers see the state up to this entry.
    applied: LogIndex,
    /// This node applies nothing more.
    stopped: bool,
    decode: fn(&[u8]) -> Option<AnyResponse>,
}

impl ForwardedProposals {
    /// `decode` reads the leader's responses.
    pub(crate) fn new(decode: fn(&[u8]) -> Option<AnyResponse>) -> Self {
        Self {
            inner: Mutex::new(Inner {
                sent: BTreeMap::new(),
                sent_count: 0,
                sent_bytes: 0,
                waiting: VecDeque::new(),
                waiting_count: 0,
                response_bytes: 0,
                next_deadline: Micros::MAX,
                outcomes: Box::new(Outcomes::<!>::new()),
                applied: 0,
                stopped: false,
                decode,
            }),
            any: AtomicBool::new(false),
        }
    }

    pub(crate) fn any(&self) -> bool {
        self.any.load(Ordering::Relaxed)
    }

    /// Makes a change, then answers what can be answered and drops the outcomes that no proposal can claim.
    fn change<T>(&self, change: impl FnOnce(&mut Inner) -> T) -> T {
        let inner = &mut *lock(&self.inner);
        let result = change(inner);

        inner.answer_applied();
        if inner.waiting.is_empty() {
            inner.next_deadline = Micros::MAX;
        }
        if inner.stopped {
            inner.waiting_count = 0;
            inner.response_bytes = 0;
            for (proposal, _) in inner.waiting.drain(..) {
                proposal.answer(Err(ProposeError::AnswerNotKept));
            }
        }

        let oldest = inner.sent.keys().next().copied().unwrap_or(LogIndex::MAX);
        inner.outcomes.trim(oldest, KEPT);

        let any = !inner.sent.is_empty() || !inner.waiting.is_empty();
        self.any.store(any && !inner.stopped, Ordering::Relaxed);
        result
    }

    /// Whether `count` further commands with `bytes` in all are within the count and the bytes of `limit`.
    pub(crate) fn has_room(&self, count: usize, bytes: usize, limit: (usize, usize)) -> bool {
        lock(&self.inner).has_room(count, bytes, limit)
    }

    /// Registers a run that is about to be sent, unless it has no [room](Self::has_room).
    pub(crate) fn sending(&self, count: usize, bytes: usize, limit: Option<(usize, usize)>) -> Option<Ticket> {
        let inner = &mut *lock(&self.inner);
        if limit.is_some_and(|limit| !inner.has_room(count, bytes, limit)) {
            return None;
        }
        *inner.sent.entry(inner.applied).or_default() += count;
        inner.sent_count += count;
        inner.sent_bytes += bytes;
        self.any.store(!inner.stopped, Ordering::Relaxed);
        let after = inner.applied;
        Some(Ticket { after, bytes })
    }

    /// Takes the leader's answers. Returns the last entry that they report as applied.
    pub(crate) fn answered(&self, answers: impl Iterator<Item = LeaderAnswer>) -> Option<LogId> {
        self.change(|inner| answers.filter_map(|answer| inner.take_answer(answer)).max_by_key(|id| id.index))
    }

    /// Readers see all entries up to `last`. Takes the applier's outcomes of those.
    pub(crate) fn applied<R: Send + 'static>(&self, last: LogIndex, outcomes: &mut Outcomes<R>) {
        self.change(|inner| {
            inner.applied = inner.applied.max(last);
            match (&mut *inner.outcomes as &mut dyn Any).downcast_mut::<Outcomes<R>>() {
                Some(kept) => kept.append(outcomes),
                None => inner.outcomes = Box::new(std::mem::replace(outcomes, Outcomes::new())),
            }
        });
    }

    /// This node applies nothing more, so nothing waits for that from now on.
    pub(crate) fn stop(&self) {
        self.change(|inner| inner.stopped = true);
    }

    /// Answers those whose deadline is over. Returns the next deadline.
    pub(crate) fn expire(&self, now: Micros) -> Micros {
        if !self.any() {
            return Micros::MAX;
        }

        self.change(|inner| {
            if now >= inner.next_deadline {
                inner.next_deadline = Micros::MAX;
                inner.waiting_count = 0;
                inner.response_bytes = 0;
                for (proposal, response) in std::mem::take(&mut inner.waiting) {
                    if proposal.deadline > now {
                        inner.wait(proposal, response)
                    } else {
                        proposal.answer(Err(ProposeError::AnswerNotKept))
                    }
                }
            }
            inner.next_deadline
        })
    }
}

impl Inner {
    /// A single command always fits.
    fn has_room(&self, count: usize, bytes: usize, (most, most_bytes): (usize, usize)) -> bool {
        let count = self.sent_count + self.waiting_count + count;
        count == 1 || (count <= most && self.sent_bytes + bytes <= most_bytes)
    }

    /// Answers the proposal or lets it wait for the applier. Returns its last entry if the leader has applied it.
    fn take_answer(&mut self, answer: LeaderAnswer) -> Option<LogId> {
        let ticket = answer.ticket;
        let mut proposal = answer.proposal;
        match self.sent.get_mut(&ticket.after) {
            Some(count) if *count > proposal.count => *count -= proposal.count,
            _ => drop(self.sent.remove(&ticket.after)),
        }
        self.sent_count -= proposal.count;
        self.sent_bytes -= ticket.bytes;

        let ForwardOutcome::Applied { index, term, response } = answer.outcome else {
            proposal.answer(Err(answer.outcome.into()));
            return None;
        };
        proposal.id = LogId::new(term, index);
        let last = LogId::new(term, index + proposal.count as u64 - 1);
        // The proposal's stream may move to another leader, since the entry is in the log.
        if let Some(position) = proposal.position.take() {
            position.settle(true);
        }

        if proposal.kind != EntryKind::Command {
            proposal.answer(Ok(None));
        } else if proposal.awaits_local_apply {
            self.wait(proposal, response);
        } else {
            self.relay(proposal, response);
        }
        Some(last)
    }

    /// Passes on those of the leader's responses that can be read. The other commands wait for the applier.
    fn relay(&mut self, mut proposal: Box<PendingProposal>, mut responses: Bytes) {
        loop {
            let count = proposal.count;
            let readable = run::items(&responses, count).map_while(|response| read(self.decode, response));
            let mut readable = Vec::from_iter(readable).into_iter();
            let front = readable.len().max(1);
            let leaders = run::split_to(&mut responses, count, front);
            let (part, later) =
                if front < count { (Box::new(proposal.split_to(front)), Some(proposal)) } else { (proposal, None) };

            if readable.len() > 0 {
                part.answer_each(|_| Ok(readable.next()));
            } else {
                self.wait(part, leaders);
            }
            match later {
                Some(later) => proposal = later,
                None => return,
            }
        }
    }

    fn wait(&mut self, proposal: Box<PendingProposal>, mut response: Bytes) {
        if self.response_bytes + response.len() > MAX_FORWARD_RESPONSE_BYTES {
            response = Bytes::new();
        }
        self.waiting_count += proposal.count;
        self.response_bytes += response.len();
        self.next_deadline = self.next_deadline.min(proposal.deadline);
        let index = proposal.id.index;
        let is_earlier = |(other, _): &(Box<PendingProposal>, Bytes)| other.id.index < index;
        // A leader answers in the order of its log.
        if self.waiting.back().is_none_or(is_earlier) {
            return self.waiting.push_back((proposal, response));
        }
        let at = self.waiting.partition_point(is_earlier);
        self.waiting.insert(at, (proposal, response));
    }

    fn answer_applied(&mut self) {
        let applied = self.applied;
        let is_applied = |(proposal, _): &mut (Box<PendingProposal>, Bytes)| proposal.id.index <= applied;
        while let Some((mut proposal, mut responses)) = self.waiting.pop_front_if(is_applied) {
            let count = proposal.count;
            self.waiting_count -= count;
            self.response_bytes -= responses.len();
            match proposal.split_through(applied) {
                Some(front) => {
                    let leaders = run::split_to(&mut responses, count, front.count);
                    self.answer(front, &leaders);
                    self.wait(proposal, responses);
                }
                None => self.answer(*proposal, &responses),
            }
        }
    }

    /// Answers commands that are applied here with this node's outcomes, or else with the leader's responses.
    fn answer(&mut self, proposal: PendingProposal, responses: &[u8]) {
        // A batch repeats commands whose outcome is unknown, and so gets their responses from its session.
        let is_repeated = responses.is_empty() && matches!(proposal.reply, Reply::Run(_));
        let first = proposal.id.index;
        let mut responses = (first..).zip(run::items(responses, proposal.count));
        let decode = self.decode;
        self.outcomes.answer_or(proposal, &mut |id| {
            let response = responses.find(|(index, _)| *index == id.index).and_then(|(_, bytes)| read(decode, bytes));
            response.map(Some).ok_or(if is_repeated { unknown(id) } else { ProposeError::AnswerNotKept })
        });
    }
}

/// The leader sends no bytes for a response that has no encoding, or for which it has no room.
fn read(decode: fn(&[u8]) -> Option<AnyResponse>, response: &[u8]) -> Option<AnyResponse> {
    let response = Some(response).filter(|bytes| !bytes.is_empty())?;
    catch_unwind(|| decode(response)).ok().flatten()
}

#[cfg(test)]
impl ForwardedProposals {
    /// The ticket of a proposal that a test pretends to send.
    pub(crate) fn ticket(&self) -> Ticket {
        self.sending(1, 1, None).expect("no limit")
    }

    /// As if the leader had named the proposal's entry, without a response.
    pub(crate) fn named(&self, ticket: Ticket, proposal: PendingProposal) {
        let outcome =
            ForwardOutcome::Applied { index: proposal.id.index, term: proposal.id.term, response: Bytes::new() };
        self.answered(std::iter::once(LeaderAnswer { ticket, sent: 0, proposal: Box::new(proposal), outcome }));
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::{mpsc, oneshot};

    use super::*;
    use crate::node::proposal::command_run::{RunOutcomes, RunReply};

    type Answer = oneshot::Receiver<Result<u64, ProposeError>>;

    /// The leader's response is one byte.
    fn forwarded() -> ForwardedProposals {
        ForwardedProposals::new(|bytes| Some(AnyResponse::new(u64::from(bytes[0]))))
    }

    /// Entries up to `last` are applied. The response to each of `indexes` is ten times that.
    fn apply(all: &ForwardedProposals, last: LogIndex, indexes: impl IntoIterator<Item = LogIndex>) {
        let mut outcomes = Outcomes::new();
        indexes.into_iter().for_each(|index| outcomes.push(LogId::new(1, index), Ok(Some(index * 10))));
        all.applied(last, &mut outcomes);
    }

    fn kept(all: &ForwardedProposals) -> usize {
        (&*lock(&all.inner).outcomes as &dyn Any).downcast_ref::<Outcomes<u64>>().map_or(0, Outcomes::len)
    }

    /// The leader says that it has applied the proposal at `index`.
    fn name(all: &ForwardedProposals, ticket: Ticket, index: LogIndex, response: &'static [u8]) -> Answer {
        let (reply, answer) = oneshot::channel();
        let proposal = PendingProposal::new(EntryKind::Command, "".into(), reply, 100);
        let outcome = ForwardOutcome::Applied { index, term: 1, response: response.into() };
        let named =
            all.answered(std::iter::once(LeaderAnswer { ticket, sent: 0, proposal: Box::new(proposal), outcome }));
        assert_eq!(named, Some(LogId::new(1, index)));
        answer
    }

    #[test]
    fn the_leader_or_the_applier_may_be_first() {
        let all = forwarded();
        let tickets = [(); 5].map(|()| all.ticket());

        apply(&all, 2, [1, 2]);
        assert_eq!(name(&all, tickets[0], 2, &[]).try_recv(), Ok(Ok(20)));
        let mut late = name(&all, tickets[1], 6, &[60]);
        let mut later = name(&all, tickets[2], 5, &[]);
        let mut in_snapshot = name(&all, tickets[3], 3, &[]);
        let mut sent_along = name(&all, tickets[4], 4, &[40]);
        assert!(sent_along.try_recv().is_err(), "it is not applied here");

        apply(&all, 5, [5]);
        assert_eq!(in_snapshot.try_recv(), Ok(Err(ProposeError::AnswerNotKept)));
        assert_eq!(sent_along.try_recv(), Ok(Ok(40)));
        assert_eq!(later.try_recv(), Ok(Ok(50)));

        assert_eq!([all.expire(99), all.expire(100)], [100, Micros::MAX]);
        assert_eq!(late.try_recv(), Ok(Err(ProposeError::AnswerNotKept)));
        assert!(!all.any() && kept(&all) == 0);
    }

    #[test]
    fn a_run_of_a_batch_is_answered_whole_and_repeated_as_far_as_a_snapshot_brings_it() {
        let all = forwarded();
        let (sink, mut answers) = mpsc::unbounded_channel();
        for index in [1, 3] {
            let reply = RunReply { sink: sink.clone(), tickets: 0..2, timer: Default::default() };
            let run = PendingProposal::new(EntryKind::Command, "".into(), Reply::Run(reply), 100);
            let ticket = all.sending(2, 0, None).expect("no limit");
            all.named(ticket, PendingProposal { count: 2, id: LogId::new(1, index), ..run });
        }
        apply(&all, 4, [2, 3, 4]);

        let mut next = || answers.try_recv().expect("answered").outcomes;
        let RunOutcomes::Each(each) = next() else { panic!("the first has no response") };
        assert!(matches!(each[..], [Err(ProposeError::Unknown { index: 1, term: 1 }), Ok((2, _))]));
        let RunOutcomes::Applied(3, responses) = next() else { panic!("both have one") };
        assert_eq!(responses.downcast_ref(), Some(&vec![30_u64, 40]));
    }

    #[test]
    fn the_leaders_responses_are_kept_up_to_a_budget() {
        static HALF: [u8; MAX_FORWARD_RESPONSE_BYTES / 2] = [0; _];
        let all = forwarded();
        for last in [4, 8] {
            let waiting = [3, 2, 1, 0].map(|back| name(&all, all.ticket(), last - back, &HALF));
            // A snapshot brings all entries but the last.
            apply(&all, last, [last]);
            let told = waiting.map(|mut answer| answer.try_recv().expect("answered"));
            assert_eq!(told, [Ok(0), Ok(0), Err(ProposeError::AnswerNotKept), Ok(last * 10)]);
        }
    }

    #[test]
    fn nothing_waits_for_an_applier_that_has_stopped() {
        let all = forwarded();
        let tickets = [(); 2].map(|()| all.ticket());
        let mut before = name(&all, tickets[0], 1, &[10]);
        all.stop();
        let mut after = name(&all, tickets[1], 2, &[20]);
        assert_eq!(before.try_recv(), Ok(Err(ProposeError::AnswerNotKept)));
        assert_eq!(after.try_recv(), Ok(Err(ProposeError::AnswerNotKept)));
        assert!(!all.any());
    }

    #[test]
    fn what_is_on_its_way_is_bounded_in_number_and_bytes() {
        let (all, limit) = (forwarded(), Some((2, 100)));
        let large = all.sending(1, 200, limit).expect("one always fits");
        assert!(all.sending(1, 1, limit).is_none());
        name(&all, large, 1, &[]);
        assert!(all.sending(1, 100, limit).is_some());
        assert!(all.sending(1, 0, limit).is_none(), "one waits to be applied");
        apply(&all, 1, []);
        assert!(all.sending(1, 1, limit).is_none() && all.sending(1, 0, limit).is_some());
    }

    #[test]
    fn outcomes_are_kept_from_the_oldest_open_ticket_on_and_up_to_a_limit() {
        let all = forwarded();
        let older = all.ticket();
        apply(&all, 3, 1..=3);
        let newer = all.ticket();
        apply(&all, 5, 4..=5);
        assert_eq!(kept(&all), 5);

        name(&all, older, 1, &[]);
        assert_eq!(kept(&all), 2);

        let last = 4 + KEPT as u64;
        apply(&all, last, 6..=last);
        assert_eq!(kept(&all), KEPT);
        assert_eq!(name(&all, newer, 5, &[]).try_recv(), Ok(Ok(50)));
    }
}
