//! Proposals that this node forwards to the leader, in a queue per peer.
//!
//! The queue outlives connections, but no proposal is sent twice. When a stream ends, a proposal that
//! was written without an answer has an unknown outcome; one that was not written is reported as unsent.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use tokio::sync::Notify;

use super::burst::Burst;
use crate::concurrency::lock;
use crate::network::{Forward, ForwardOutcome, ForwardReply, Forwarded, Unsent};
use crate::quic::limits::{FORWARD_BYTES, FORWARD_GRACE, FORWARD_IDLE, FORWARDS, FORWARDS_IN_FLIGHT};
use crate::types::{Limit, run};
use crate::wire::query::STATUS_QUERY;
use crate::wire::{ForwardRequest, Malformed, encode_overload};

/// How long a former leader may be silent, besides three round trips, before its proposals are given up.
const SILENCE: Duration = Duration::from_millis(500);

/// Proposals for one peer.
#[derive(Debug, Default)]
pub(crate) struct Forwards {
    state: Mutex<State>,
    /// Signals a proposal to write.
    pushed: Notify,
    /// Signals an earlier deadline.
    earlier: Notify,
    /// Signals that another node leads.
    deposed: Notify,
}

#[derive(Debug, Default)]
struct State {
    waiting: VecDeque<(Forward, Instant)>,
    /// By the id of their first command.
    in_flight: HashMap<u64, Sent>,
    next_id: u64,
    /// Payload bytes of both.
    bytes: usize,
    /// Payload bytes in flight.
    sent_bytes: usize,
    /// Commands in flight.
    sent_count: usize,
    /// A connection is needed.
    wanted: bool,
    /// The last connection was closed because it was idle.
    idle: bool,
    /// The time of the last proposal or answer.
    used: Option<Instant>,
    /// The peer was not reached: until then proposals fail at once.
    refused_until: Option<Instant>,
    next_deadline: Option<Instant>,
    /// Another node leads.
    is_deposed: bool,
    /// No answer has come since the last probe.
    is_silent: bool,
    ended: bool,
}

#[derive(Debug)]
struct Sent {
    reply: ForwardReply,
    /// If a run is answered in parts, the last one has all its bytes, as it has at the leader.
    bytes: usize,
    deadline: Instant,
}

/// Replies with their answers, sent after the lock is released.
type Answers = Vec<(ForwardReply, Forwarded)>;

fn tell(answers: Answers) {
    for (reply, answer) in answers {
        reply.answer(answer);
    }
}

impl Forwards {
    /// Queues or refuses each proposal. True if they need a new connection.
    pub(crate) fn push(&self, forwards: impl IntoIterator<Item = Forward>) -> bool {
        let now = Instant::now();
        let mut refused = Answers::new();
        let mut state = lock(&self.state);
        let was_wanted = state.wanted;
        let deadline = state.next_deadline;

        for forward in forwards {
            match state.refusal(&forward, now) {
                Some(refusal) => refused.push((forward.reply, refusal)),
                None => state.queue(forward, now),
            }
        }

        if state.next_deadline != deadline {
            self.earlier.notify_one();
        }
        let dial = state.wanted && !was_wanted;
        drop(state);

        self.pushed.notify_one();
        tell(refused);
        dial
    }

    pub(crate) fn wanted(&self) -> bool {
        lock(&self.state).wanted
    }

    /// Payload bytes queued and in flight.
    pub(crate) fn queued(&self) -> usize {
        lock(&self.state).bytes
    }

    /// Proposals and bytes, for the check that budgets are returned.
    pub(crate) fn held(&self) -> usize {
        let state = lock(&self.state);
        state.waiting.len() + state.sent_count + state.bytes + state.sent_bytes
    }

    /// Fails all proposals after a connection ended or could not be made, and new ones for `wait`.
    pub(crate) fn down(&self, wait: Duration) {
        let mut state = lock(&self.state);
        if std::mem::take(&mut state.idle) {
            // Proposals pushed since then leave on the next connection.
            return;
        }
        state.refused_until = (!wait.is_zero()).then(|| Instant::now() + wait);
        let answers = state.clear();
        drop(state);
        tell(answers);
    }

    /// Ends the wait after a failed connection.
    pub(crate) fn try_again(&self) {
        lock(&self.state).refused_until = None;
    }

    /// Fails all proposals, now and later: the transport ends.
    pub(crate) fn end(&self) {
        let mut state = lock(&self.state);
        state.ended = true;
        let answers = state.clear();
        drop(state);
        tell(answers);
    }

    /// Answers proposals whose deadline has passed. Never returns.
    pub(crate) async fn watch_deadlines(&self) {
        loop {
            let now = Instant::now();
            let (answers, next) = {
                let mut state = lock(&self.state);
                let answers = state.expire(now);
                (answers, state.next_deadline)
            };
            if !answers.is_empty() {
                // This may have made room for others.
                self.pushed.notify_one();
            }
            tell(answers);

            let earlier = self.earlier.notified();
            match next {
                Some(at) => {
                    let wait = at.saturating_duration_since(now);
                    let _ = tokio::time::timeout(wait, earlier).await;
                }
                None => earlier.await,
            }
        }
    }

    /// Notes whether another node than this peer leads.
    pub(crate) fn set_deposed(&self, is_deposed: bool) {
        lock(&self.state).is_deposed = is_deposed;
        self.deposed.notify_one();
    }

    /// Returns once it has failed all proposals, because another node leads and the peer is silent. A peer that has
    /// transferred its leadership answers probes, and may take as long as it needs for the real outcomes.
    pub(crate) async fn until_abandoned(&self, round_trip: impl Fn() -> Duration) {
        // A pause of this process ends only one of the steps.
        const STEPS: u32 = 5;
        loop {
            if !lock(&self.state).begin_probe() {
                self.deposed.notified().await;
                continue;
            }

            let timeout = SILENCE + 3 * round_trip();
            self.push([Forward::query(STATUS_QUERY, timeout, drop)]);
            for _ in 0..STEPS {
                tokio::time::sleep(timeout / STEPS).await;
            }

            let mut state = lock(&self.state);
            if state.is_deposed && state.is_silent {
                let answers = state.clear();
                drop(state);
                return tell(answers);
            }
        }
    }

    /// Waits for proposals and encodes them into `burst`. Returns their number.
    pub(crate) async fn take(&self, burst: &mut Burst) -> u64 {
        loop {
            let taken = lock(&self.state).take(burst, Instant::now());
            if taken > 0 {
                return taken;
            }
            self.pushed.notified().await;
        }
    }

    pub(crate) fn answered(
        &self,
        outcomes: impl IntoIterator<Item = (Range<u64>, ForwardOutcome)>,
    ) -> Result<(), Malformed> {
        let now = Instant::now();
        let mut outcomes = outcomes.into_iter();
        let mut answers = Answers::with_capacity(outcomes.size_hint().0);
        let mut state = lock(&self.state);

        let result = outcomes.try_for_each(|(ids, outcome)| {
            let reply = state.take_answered(&ids)?;
            state.used = Some(now);
            state.is_silent = false;
            answers.extend(reply.map(|reply| (reply, Ok(outcome))));
            Ok(())
        });
        let more = !state.waiting.is_empty();
        drop(state);

        if more {
            self.pushed.notify_one();
        }
        tell(answers);
        result
    }

    /// Returns once the connection was idle for a while, and marks it as not needed.
    pub(crate) async fn idle(&self) {
        loop {
            let wait = {
                let mut state = lock(&self.state);
                let quiet = state.used.map_or(Duration::MAX, |used| used.elapsed());
                let empty = state.waiting.is_empty() && state.in_flight.is_empty();
                if empty && quiet >= FORWARD_IDLE {
                    state.wanted = false;
                    state.idle = true;
                    return;
                }
                FORWARD_IDLE.saturating_sub(quiet)
            };
            tokio::time::sleep(wait.max(Duration::from_millis(10))).await;
        }
    }
}

impl State {
    fn refusal(&self, forward: &Forward, now: Instant) -> Option<Forwarded> {
        if self.ended || self.refused_until.is_some_and(|until| now < until) {
            return Some(Err(Unsent));
        }
        let is_over = !forward.waits && !forward.is_question() && self.is_full(forward.payload.len());
        is_over.then(|| Ok(encode_overload(Limit::Forwards, Limit::Forwards.retry_after_ms())))
    }

    fn queue(&mut self, forward: Forward, now: Instant) {
        let deadline = now + forward.patience;
        self.bytes += forward.payload.len();
        if forward.is_question() {
            self.waiting.push_front((forward, deadline))
        } else {
            self.waiting.push_back((forward, deadline))
        }
        self.used = Some(now);
        self.wanted = true;
        if self.next_deadline.is_none_or(|next| deadline < next) {
            self.next_deadline = Some(deadline);
        }
    }

    /// Removes the commands with these ids from those in flight. `None` if they were answered at their deadline.
    fn take_answered(&mut self, ids: &Range<u64>) -> Result<Option<ForwardReply>, Malformed> {
        if ids.end > self.next_id {
            return Err(Malformed::Order);
        }

        // The leader may refuse the end of a run before it has applied the start.
        let mut firsts = (0..=ids.start).rev().take(run::MAX_COUNT);
        let found = firsts.find_map(|first| Some((first, first + self.in_flight.get(&first)?.reply.count() as u64)));
        let Some((first, end)) = found.filter(|(_, end)| ids.start < *end) else {
            return Ok(None);
        };
        if ids.end > end {
            return Err(Malformed::Order);
        }

        let mut sent = self.in_flight.remove(&first).expect("it was found");
        let [before, answered] = sent.reply.cut(first, ids);
        self.sent_count -= answered.count();
        if first < ids.start {
            self.in_flight.insert(first, Sent { reply: before, bytes: 0, deadline: sent.deadline });
        }
        if ids.end < end {
            self.in_flight.insert(ids.end, sent);
        } else {
            self.bytes -= sent.bytes;
            self.sent_bytes -= sent.bytes;
        }
        Ok(Some(answered))
    }

    /// Returns whether anything waits for a former leader.
    fn begin_probe(&mut self) -> bool {
        self.is_silent = true;
        self.is_deposed && !(self.waiting.is_empty() && self.in_flight.is_empty())
    }

    fn is_full(&self, len: usize) -> bool {
        let count = self.waiting.len() + self.in_flight.len();
        count >= FORWARDS || (count > 0 && self.bytes + len > FORWARD_BYTES)
    }

    /// Dropping the reply of a written proposal reports an unknown outcome.
    fn clear(&mut self) -> Answers {
        self.in_flight.clear();
        self.bytes = 0;
        self.sent_bytes = 0;
        self.sent_count = 0;
        self.wanted = false;
        self.next_deadline = None;
        self.waiting.drain(..).map(|(forward, _)| (forward.reply, Err(Unsent))).collect()
    }

    fn expire(&mut self, now: Instant) -> Answers {
        let mut answers = Vec::new();
        let mut bytes = 0;
        let mut late = |reply, len, outcome| {
            bytes += len;
            answers.push((reply, Ok(outcome)));
        };

        for (forward, deadline) in std::mem::take(&mut self.waiting) {
            if deadline <= now {
                late(forward.reply, forward.payload.len(), ForwardOutcome::Deadline)
            } else {
                self.waiting.push_back((forward, deadline))
            }
        }

        let overdue = |_: &u64, sent: &mut Sent| sent.deadline <= now;
        for (_, sent) in self.in_flight.extract_if(overdue) {
            let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
            self.sent_bytes -= sent.bytes;
            self.sent_count -= sent.reply.count();
            late(sent.reply, sent.bytes, unknown);
        }
        self.bytes -= bytes;

        let waiting = self.waiting.iter().map(|(_, deadline)| *deadline);
        let in_flight = self.in_flight.values().map(|sent| sent.deadline);
        self.next_deadline = waiting.chain(in_flight).min();
        answers
    }

    /// The next proposal, if the limit in flight has room. A question needs none: it may be asked because
    /// proposals are stuck.
    fn next_to_leave(&mut self) -> Option<(Forward, Instant)> {
        let (forward, _) = self.waiting.front()?;
        let is_over = self.sent_count + forward.reply.count() > FORWARDS_IN_FLIGHT
            || self.sent_bytes + forward.payload.len() > FORWARD_BYTES;
        let full = self.sent_count > 0 && is_over;
        if full && !forward.is_question() { None } else { self.waiting.pop_front() }
    }

    /// Encodes proposals. From here on each may have reached the leader.
    fn take(&mut self, burst: &mut Burst, now: Instant) -> u64 {
        let first_id = self.next_id;
        while let Some((forward, deadline)) = self.next_to_leave() {
            if burst.takes_run(&forward) {
                self.send(forward, deadline, burst, now);
                continue;
            }

            self.bytes -= forward.payload.len();
            for single in forward.singles() {
                self.bytes += single.payload.len();
                self.send(single, deadline, burst, now);
            }
        }

        burst.finish();
        self.next_id - first_id
    }

    fn send(&mut self, forward: Forward, deadline: Instant, burst: &mut Burst, now: Instant) {
        let left = deadline.saturating_duration_since(now).as_millis();
        let request = ForwardRequest {
            term: forward.term,
            id: self.next_id,
            count: forward.reply.count(),
            kind: forward.kind,
            deadline_ms: u32::try_from(left).unwrap_or(u32::MAX),
            sequenced: forward.line,
        };
        burst.add(&request, &forward.payload);

        let sent = Sent { reply: forward.reply, bytes: forward.payload.len(), deadline: deadline + FORWARD_GRACE };
        self.sent_bytes += sent.bytes;
        self.sent_count += request.count;
        self.in_flight.insert(request.id, sent);
        self.next_id = request.ids().end;
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;
    use std::collections::BTreeMap;
    use std::pin::pin;
    use std::sync::mpsc::{Receiver, Sender, channel};
    use std::task::{Context, Waker};

    use bytes::Bytes;

    use super::*;
    use crate::network::{InLine, LinkClass, Recipient};
    use crate::types::random::Random;
    use crate::types::{EntryKind, envelope};
    use crate::wire::{Extensions, ForwardAssembler, ForwardFrame, FrameLimits};

    /// Pushes a proposal. Returns whether it needs a connection, and its answer.
    fn push(forwards: &Forwards) -> (bool, Receiver<Forwarded>) {
        let (told, answer) = channel();
        let dials = forwards.push([Forward {
            term: 1,
            kind: EntryKind::Command,
            payload: Bytes::from_static(b"a"),
            patience: Duration::from_secs(60),
            line: None,
            waits: false,
            reply: ForwardReply::new(move |answer| drop(told.send(answer))),
        }]);
        (dials, answer)
    }

    /// Notes the answer to each command of a run, with its number.
    struct Noted(Sender<(u64, Forwarded)>, u64);

    impl Recipient for Noted {
        fn answer(&mut self, count: usize, answer: Forwarded) {
            (self.1..).take(count).for_each(|nth| drop(self.0.send((nth, answer.clone()))));
        }

        fn split_to(&mut self, front: usize) -> ForwardReply {
            self.1 += front as u64;
            ForwardReply::to(Self(self.0.clone(), self.1 - front as u64), front)
        }
    }

    #[test]
    fn a_run_is_answered_in_any_parts_and_a_short_one_goes_singly_with_lz4() {
        for (extensions, frames) in [(Extensions::default(), (1, 0)), (Extensions::ALL, (1, 1))] {
            let forwards = Forwards::default();
            let (told, answers) = channel();
            forwards.push([Forward {
                kind: EntryKind::Command,
                payload: b"\x01\x00a".repeat(5).into(),
                reply: ForwardReply::to(Noted(told, 0), 5),
                ..Forward::query(Vec::new(), Duration::from_secs(60), drop)
            }]);
            let mut burst = Burst::new(extensions);
            assert_eq!(lock(&forwards.state).take(&mut burst, Instant::now()), 5);
            assert_eq!((burst.frames, burst.batches), frames);

            let answer = |ids| forwards.answered([(ids, ForwardOutcome::Deadline)]);
            assert_eq!([answer(2..3), answer(2..3), answer(4..5), answer(0..1)], [Ok(()); 4]);
            assert_eq!([answer(1..3), answer(5..6)], [Err(Malformed::Order); 2]);
            assert_eq!([answer(1..2), answer(3..4)], [Ok(()); 2]);
            let expected = [2, 4, 0, 1, 3].map(|nth| (nth, Ok(ForwardOutcome::Deadline)));
            assert_eq!((Vec::from_iter(answers.try_iter()), forwards.held()), (expected.into(), 0));
        }
    }

    /// A leader of 0.2.0 announces no joined runs.
    #[test]
    fn joined_commands_get_their_own_envelopes_and_places_for_a_leader_that_takes_no_such_run() {
        let at = envelope::InSession { session: 3, seq: 70, floor: 60 };
        let commands: [&[u8]; 3] = [b"a", b"", b"bc"];
        let mut packer = run::Packer::new(Some(at), 0, 0);
        commands.iter().for_each(|command| packer.push(command));

        let forwards = Forwards::default();
        let (told, answers) = channel();
        forwards.push([Forward {
            kind: EntryKind::Command,
            payload: packer.finish(),
            line: Some(InLine { number: 9, place: 4 }),
            reply: ForwardReply::to(Noted(told, 0), 3),
            ..Forward::query(Vec::new(), Duration::from_secs(60), drop)
        }]);
        let mut burst = Burst::default();
        assert_eq!(lock(&forwards.state).take(&mut burst, Instant::now()), 3);

        let mut frames = ForwardAssembler::new(LinkClass::Forward, false, FrameLimits::default());
        for chunk in burst.chunks {
            frames.feed(chunk);
        }
        let Ok(Some(ForwardFrame::Batch(sent))) = frames.next_frame() else { panic!("they share one batch") };
        assert_eq!(sent.len(), 3);
        for (nth, (request, payload)) in (0_u64..).zip(sent) {
            assert_eq!(request.sequenced, Some(InLine { number: 9, place: 4 + nth }));
            assert_eq!(payload, envelope::sealed(Some(at.after(nth)), commands[nth as usize]));
            assert_eq!(forwards.answered([(request.ids(), ForwardOutcome::Deadline)]), Ok(()));
            assert_eq!(answers.try_recv(), Ok((nth, Ok(ForwardOutcome::Deadline))));
        }
        assert_eq!(forwards.held(), 0);
    }

    #[test]
    fn an_unreachable_peer_is_tried_again_once_it_is_there() {
        let forwards = Forwards::default();
        for _ in 0..2 {
            let (dials, answer) = push(&forwards);
            assert!(dials && answer.try_recv().is_err());
            forwards.down(Duration::from_secs(30));
            assert_eq!(answer.try_recv(), Ok(Err(Unsent)));
            let (dials, answer) = push(&forwards);
            assert_eq!((dials, answer.try_recv()), (false, Ok(Err(Unsent))));
            forwards.try_again();
        }
    }

    #[test]
    fn all_the_room_is_there_again_after_each_connection() {
        let forwards = Forwards::default();
        let mut numbers = 0;
        for _ in 0..3 {
            let answers: Vec<_> = (0..FORWARDS).map(|_| push(&forwards).1).collect();
            let over = push(&forwards).1.try_recv();
            assert_matches!(over, Ok(Ok(ForwardOutcome::Overloaded { .. })));

            let mut burst = Burst::default();
            let sent = lock(&forwards.state).take(&mut burst, Instant::now());
            assert_eq!(sent, FORWARDS as u64);

            // Half have an answer when the connection ends.
            for id in numbers..numbers + sent / 2 {
                let answered = forwards.answered([(id..id + 1, ForwardOutcome::ShuttingDown)]);
                assert_eq!(answered, Ok(()));
            }
            numbers += sent;
            forwards.down(Duration::ZERO);

            let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
            let told = answers.iter().map(|answer| answer.try_recv());
            let lost = told.filter(|told| *told == Ok(Ok(unknown.clone())));
            assert_eq!(lost.count(), FORWARDS / 2);
            assert_eq!(forwards.queued(), 0);

            // A late answer changes nothing.
            let late = forwards.answered([(numbers - 1..numbers, ForwardOutcome::ShuttingDown)]);
            assert_eq!((late, forwards.queued()), (Ok(()), 0));
        }
    }

    /// One proposal waits for a connection, and one for its answer.
    #[test]
    fn all_the_room_is_there_again_after_a_deadline() {
        let forwards = Forwards::default();
        let answers = [push(&forwards).1, push(&forwards).1];
        lock(&forwards.state).take(&mut Burst::default(), Instant::now());
        let queued = push(&forwards).1;
        let end = Instant::now() + Duration::from_secs(60) + FORWARD_GRACE;
        let late = lock(&forwards.state).expire(end);
        tell(late);
        assert_eq!(queued.try_recv(), Ok(Ok(ForwardOutcome::Deadline)));
        let unknown = ForwardOutcome::Unknown { index: 0, term: 0 };
        for answer in answers {
            assert_eq!(answer.try_recv(), Ok(Ok(unknown.clone())));
        }
        assert_eq!(forwards.held(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn proposals_wait_for_a_former_leader_only_while_it_answers() {
        let forwards = Forwards::default();
        let write = || lock(&forwards.state).take(&mut Burst::default(), Instant::now());
        let [slow, lost] = [(); 2].map(|()| push(&forwards).1);
        write();
        let mut abandoned = pin!(forwards.until_abandoned(|| Duration::ZERO));
        let mut ends_within = async |time| tokio::time::timeout(time, &mut abandoned).await.is_ok();
        assert!(!ends_within(10 * SILENCE).await, "it still leads");

        forwards.set_deposed(true);
        assert!(!ends_within(SILENCE / 2).await);
        for probe in 2..6 {
            assert_eq!(write(), 1);
            assert_eq!(forwards.answered([(probe..probe + 1, ForwardOutcome::Deadline)]), Ok(()));
            assert!(!ends_within(SILENCE).await);
        }

        assert_eq!(forwards.answered([(0..1, ForwardOutcome::Overtaking)]), Ok(()));
        assert_eq!(slow.try_recv(), Ok(Ok(ForwardOutcome::Overtaking)));

        let queued = push(&forwards).1;
        assert!(ends_within(2 * SILENCE).await);
        assert_eq!(lost.try_recv(), Ok(UNKNOWN));
        assert_eq!(queued.try_recv(), Ok(Err(Unsent)));
        assert_eq!(forwards.held(), 0);
    }

    const UNKNOWN: Forwarded = Ok(ForwardOutcome::Unknown { index: 0, term: 0 });
    type Told = (u64, Forwarded);

    struct Proposal {
        number: u64,
        len: usize,
        asks: bool,
        deadline: Instant,
    }

    /// A queue, and beside it what it must hold and answer. The model keeps no counts: they are recomputed.
    #[derive(Default)]
    struct Model {
        real: Forwards,
        waiting: VecDeque<Proposal>,
        sent: BTreeMap<u64, Proposal>,
        due: Vec<Told>,
        numbers: u64,
        ids: u64,
        wanted: bool,
        refuses: bool,
        used: bool,
    }

    fn is_full<'a>(held: impl Iterator<Item = &'a Proposal>, len: usize, most: usize) -> bool {
        let (count, bytes) = held.fold((0, len), |(count, sum), proposal| (count + 1, sum + proposal.len));
        count >= most || (count > 0 && bytes > FORWARD_BYTES)
    }

    impl Model {
        fn all(&self) -> impl Iterator<Item = &Proposal> {
            self.waiting.iter().chain(self.sent.values())
        }

        /// A payload of zeros is a question if its kind is `System`.
        fn push(&mut self, payload: Bytes, random: &mut Random, told: Sender<Told>) {
            self.numbers += 1;
            let (number, len) = (self.numbers, payload.len());
            let (asks, waits) = (random.up_to(9) == 0, random.up_to(3) == 0);
            let dials = self.real.push([Forward {
                term: number,
                kind: [EntryKind::Command, EntryKind::System][usize::from(asks)],
                payload,
                patience: Duration::from_secs(random.up_to(1000)),
                line: None,
                waits,
                reply: ForwardReply::new(move |answer| drop(told.send((number, answer)))),
            }]);

            if self.refuses || (!asks && !waits && is_full(self.all(), len, FORWARDS)) {
                let full = ForwardOutcome::Overloaded { retry_after_ms: 10 };
                let refusal = if self.refuses { Err(Unsent) } else { Ok(full) };
                assert!(!dials);
                return self.due.push((number, refusal));
            }

            assert_eq!(dials, !self.wanted);
            (self.wanted, self.used) = (true, true);
            let place = if asks { 0 } else { self.waiting.len() };
            let deadline = lock(&self.real.state).waiting[place].1;
            self.waiting.insert(place, Proposal { number, len, asks, deadline });
        }

        fn take(&mut self) {
            while let Some(next) = self.waiting.front()
                && (next.asks || !is_full(self.sent.values(), next.len, FORWARDS_IN_FLIGHT))
            {
                let mut next = self.waiting.pop_front().expect("the first");
                next.deadline += FORWARD_GRACE;
                self.sent.insert(self.ids, next);
                self.ids += 1;
            }
            lock(&self.real.state).take(&mut Burst::default(), Instant::now());
        }

        fn answer(&mut self, id: u64) {
            let outcome = ForwardOutcome::SessionStale { floor: id };
            let taken = self.real.answered([(id..id + 1, outcome.clone())]).is_ok();
            assert_eq!(taken, id < self.ids, "only what was sent has an answer");
            self.used |= taken;
            let sent = self.sent.remove(&id);
            self.due.extend(sent.map(|proposal| (proposal.number, Ok(outcome))));
        }

        /// Removes the proposals that end, and notes their answers.
        fn end(&mut self, ends: impl Fn(&Proposal) -> bool, unsent: &Forwarded) {
            let waiting = self.waiting.iter().map(|proposal| (proposal, unsent.clone()));
            let ended = waiting
                .chain(self.sent.values().map(|proposal| (proposal, UNKNOWN)))
                .filter(|(proposal, _)| ends(proposal));
            self.due.extend(ended.map(|(proposal, told)| (proposal.number, told)));
            self.waiting.retain(|proposal| !ends(proposal));
            self.sent.retain(|_, proposal| !ends(proposal));
        }

        fn expire(&mut self, now: Instant) {
            self.end(|proposal| proposal.deadline <= now, &Ok(ForwardOutcome::Deadline));
            let mut state = lock(&self.real.state);
            tell(state.expire(now));
            assert_eq!(state.next_deadline, self.all().map(|proposal| proposal.deadline).min());
        }

        /// Whether the connection closes as idle.
        fn idles(&mut self) -> bool {
            let mut context = Context::from_waker(Waker::noop());
            let idle = pin!(self.real.idle()).poll(&mut context).is_ready();
            assert_eq!(idle, !self.used && self.all().count() == 0);
            self.wanted &= !idle;
            idle
        }
    }

    #[tokio::test]
    async fn answers_and_counts_follow_a_model_after_random_operations() {
        let (mut model, mut random) = (Model::default(), Random::new(1));
        let (zeros, (told, answers)) = (Bytes::from(vec![0; FORWARD_BYTES + 1]), channel());
        for step in 0..3000 {
            let lengths = [1, 1, FORWARD_BYTES / 2, FORWARD_BYTES / 2, zeros.len()];
            let payload = zeros.slice(..lengths[random.up_to(4) as usize]);
            match random.up_to(99) {
                0 => (0..2 * FORWARDS).for_each(|_| model.push(zeros.slice(..1), &mut random, told.clone())),
                1..=20 => model.push(payload, &mut random, told.clone()),
                21..=40 => model.take(),
                41..=55 => model.answer(model.ids.saturating_sub(random.up_to(3))),
                56..=62 => {
                    let one = model.all().nth(random.up_to(2) as usize);
                    let at = one.map_or_else(Instant::now, |proposal| proposal.deadline);
                    model.expire(at - FORWARD_GRACE * random.up_to(1) as u32);
                }
                63..=67 => {
                    model.refuses = random.up_to(2) == 0;
                    model.real.down(Duration::from_secs(3600) * model.refuses.into());
                    model.end(|_| true, &Err(Unsent));
                    model.wanted = false;
                }
                68..=73 => {
                    model.real.try_again();
                    model.refuses = false;
                }
                74..=85 => {
                    lock(&model.real.state).used = Instant::now().checked_sub(FORWARD_IDLE);
                    model.used = false;
                }
                // What is pushed while an idle connection closes waits for the next one.
                _ if model.idles() => {
                    model.push(payload, &mut random, told.clone());
                    model.real.down(Duration::ZERO);
                }
                _ => {}
            }

            let got: BTreeMap<_, _> = answers.try_iter().collect();
            assert_eq!(got, model.due.drain(..).collect(), "step {step}");
            let bytes: usize = model.all().map(|proposal| proposal.len).sum();
            let sent: usize = model.sent.values().map(|proposal| proposal.len).sum();
            let recount = (bytes, model.all().count() + bytes + sent, model.wanted);
            let real = &model.real;
            assert_eq!((real.queued(), real.held(), real.wanted()), recount);
            let wakes = lock(&real.state).next_deadline;
            let in_time = |proposal: &Proposal| wakes.is_some_and(|at| at <= proposal.deadline);
            assert!(model.all().all(in_time), "step {step}");
        }

        model.real.end();
        model.real.try_again();
        assert_eq!(push(&model.real).1.try_recv(), Ok(Err(Unsent)), "ended");
    }
}
