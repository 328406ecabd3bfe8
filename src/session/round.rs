//! [`Round`]: the attempts at commands with consecutive numbers of one session.

use std::ops::Range;
use std::time::{Duration, Instant};

use super::failure::{AttemptError, Cure, Failed, Failure};
use crate::error::Certainty;
use crate::types::LogIndex;

/// How long a call goes on without progress.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Timeout {
    pub(crate) length: Duration,
    pub(crate) end: Instant,
}

impl Timeout {
    pub(crate) fn new(now: Instant, length: Duration) -> Self {
        Self { length, end: now + length }
    }

    pub(crate) fn left(&self, now: Instant) -> Duration {
        self.end.saturating_duration_since(now)
    }

    pub(super) fn renew(&mut self, now: Instant) {
        self.end = now + self.length;
    }
}

/// What the user of a round does next.
#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Step {
    /// Send these commands once and in order, then [record](Round::record) the replies.
    Send(Range<usize>),
    /// If this pause is longer than the time that is left, no attempt follows it.
    Wait(Duration),
    Done,
}

/// What becomes of the commands behind one that is refused for good, such as an invalid one.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum OnRefusal {
    #[cfg_attr(not(feature = "client"), allow(dead_code))]
    Continue,
    Stop,
}

/// When the next attempt is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Due {
    /// At once, however little time is left.
    Now,
    /// At once, with a new timeout.
    AfterProgress,
    After(Duration),
    IfInTime,
}

/// What is known of a command. Failures are rare, so they are boxed.
type Known<R, E> = Result<R, Box<Failed<E>>>;

/// Decides what to send again, and keeps what is known of each command. `R` is the response, and `E` the error.
///
/// The caller of a single command returns its response instead of recording it, so a first attempt that succeeds
/// allocates nothing.
#[derive(Debug)]
pub(crate) struct Round<R, E> {
    len: usize,
    on_refusal: OnRefusal,
    timeout: Timeout,
    /// The commands beyond these have had no reply.
    known: Vec<Known<R, E>>,
    /// The commands of the latest attempt, and whether its replies are still to be recorded.
    sent: Range<usize>,
    awaits_replies: bool,
    due: Due,
    /// How many commands may still be on their way, from an attempt that has applied those before them.
    backlog: usize,
    /// The cluster's applied index at the latest progress.
    applied_index: LogIndex,
}

impl<E: AttemptError> Round<!, E> {
    pub(crate) fn single(timeout: Timeout) -> Self {
        Self::new(1, OnRefusal::Stop, timeout)
    }

    /// Begins another call for the same command. The last one may have been cancelled, or have got the response.
    #[cfg(feature = "client")]
    pub(crate) fn restart(&mut self, timeout: Timeout) {
        self.give_up_replies();
        let maybe_applied = self.applied() + self.unknown();
        *self = Self::single(timeout).resumed(maybe_applied);
    }
}

impl<R, E: AttemptError> Round<R, E> {
    pub(crate) fn new(len: usize, on_refusal: OnRefusal, timeout: Timeout) -> Self {
        Self {
            len,
            on_refusal,
            timeout,
            known: Vec::new(),
            sent: 0..0,
            awaits_replies: false,
            due: Due::Now,
            backlog: 0,
            applied_index: 0,
        }
    }

    /// An earlier call may have applied the first `unknown` commands.
    pub(crate) fn resumed(mut self, unknown: usize) -> Self {
        (0..unknown.min(self.len)).for_each(|nth| self.learn(nth, Err(Failure::unanswered())));
        self
    }

    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn timeout(&self) -> Timeout {
        self.timeout
    }

    pub(crate) fn next(&mut self, now: Instant) -> Step {
        self.give_up_replies();
        if self.due == Due::AfterProgress {
            self.timeout.renew(now);
            self.due = Due::Now;
        }

        let open = self.open();
        if open.is_empty() || self.due != Due::Now && now >= self.timeout.end {
            return Step::Done;
        }
        if let Due::After(pause) = std::mem::replace(&mut self.due, Due::IfInTime) {
            return Step::Wait(pause);
        }

        // A repeat is answered only behind the backlog, which the whole rest would double.
        self.sent = if self.backlog > 0 { open.start..open.start + 1 } else { open };
        self.awaits_replies = true;
        Step::Send(self.sent.clone())
    }

    /// Takes the replies to the commands that were sent last, in their order. One that is missing counts as unknown.
    pub(crate) fn record(&mut self, replies: impl IntoIterator<Item = Result<R, Failure<E>>>) {
        self.record_after(false, replies);
    }

    /// Takes the replies to an attempt at all commands that was made before the round began. It `has_progressed` if it
    /// has applied commands before these.
    pub(crate) fn record_first(
        &mut self,
        has_progressed: bool,
        replies: impl IntoIterator<Item = Result<R, Failure<E>>>,
    ) {
        self.sent = 0..self.len;
        self.due = Due::IfInTime;
        self.record_after(has_progressed, replies);
    }

    fn record_after(&mut self, has_progressed: bool, replies: impl IntoIterator<Item = Result<R, Failure<E>>>) {
        self.awaits_replies = false;
        self.known.reserve(self.sent.end.saturating_sub(self.known.len()));
        let mut replies = replies.into_iter();
        let mut unknown = 0;
        for nth in self.sent.clone() {
            let reply = replies.next().unwrap_or_else(|| Err(Failure::unanswered()));
            unknown += usize::from(reply.as_ref().is_err_and(|failure| failure.certainty == Certainty::Unknown));
            self.learn(nth, reply);
        }

        match self.known.get(self.sent.start).and_then(cure) {
            Some(Cure::Repeat(pause)) if !has_progressed => self.due = Due::After(pause),
            _ if !has_progressed && self.open().start == self.sent.start => {}
            _ => {
                self.due = Due::AfterProgress;
                self.backlog = unknown;
            }
        }
    }

    /// Ends the attempts at the first open command, which cannot be sent.
    pub(crate) fn refuse(&mut self, error: E) {
        self.learn(self.open().start, Err(Failure::refusal(error)));
    }

    /// Whether commands of an attempt that has ended may still be applied one after the other, without a reply.
    pub(crate) fn has_backlog(&self) -> bool {
        self.backlog > 0 && !self.open().is_empty()
    }

    /// Takes the cluster's applied index, which is the only sign of a backlog's progress. When the time is over and the
    /// index has risen, this renews the timeout and returns true, at most once for each command of the backlog.
    pub(crate) fn note_applied(&mut self, index: LogIndex, now: Instant) -> bool {
        let pause = match self.due {
            Due::AfterProgress => {
                self.applied_index = index;
                return false;
            }
            Due::After(pause) => pause,
            Due::Now | Due::IfInTime => Duration::ZERO,
        };

        let renews = index > self.applied_index && self.timeout.left(now) <= pause && self.has_backlog();
        if renews {
            // An unanswered repeat shows that the backlog may still be there. Without one, every entry counts as ours,
            // or the commands of other callers would keep a refused batch alive.
            let is_refused = self.failure(self.open().start).last.certainty == Certainty::NotApplied;
            let passed = if is_refused { index - self.applied_index } else { 1 };
            self.backlog = self.backlog.saturating_sub(passed as usize);
            self.applied_index = index;
            self.timeout.renew(now);
        }
        renews
    }

    fn give_up_replies(&mut self) {
        if self.awaits_replies {
            self.record([]);
        }
    }

    fn learn(&mut self, nth: usize, reply: Result<R, Failure<E>>) {
        match (self.known.get_mut(nth), reply) {
            (None, reply) => self.known.push(reply.map_err(|failure| Box::new(Failed::new(failure)))),
            (Some(Ok(_)), _) => {}
            (Some(known), Ok(response)) => *known = Ok(response),
            (Some(Err(failed)), Err(failure)) => failed.add(failure),
        }
    }

    /// The commands that another attempt can help. It ends before one that was refused for good, since another node
    /// might accept that.
    fn open(&self) -> Range<usize> {
        let is_open = |known: &Known<R, E>| match self.on_refusal {
            // A later command could overtake one whose outcome stays unknown.
            OnRefusal::Continue if !is_unknown(known) => matches!(cure(known), Some(Cure::Repeat(_))),
            _ => cure(known).is_some(),
        };
        let is_refused = |known: &Known<R, E>| matches!(cure(known), Some(Cure::NewSession | Cure::None));

        let start = self.known.iter().position(is_open).unwrap_or(self.known.len());
        start..self.known[start..].iter().position(is_refused).map_or(self.len, |nth| start + nth)
    }
}

/// # The result
/// These hold once the round has ended.
impl<R, E: AttemptError> Round<R, E> {
    /// How many commands are known to be applied, from the first one on.
    pub(crate) fn applied(&self) -> usize {
        self.known.iter().take_while(|known| cure(known).is_none()).count()
    }

    /// How many commands after those may be applied. The rest never will be.
    pub(crate) fn unknown(&self) -> usize {
        let is_refused = |failed: &Failed<E>| failed.certainty() == Certainty::NotApplied;
        let may_be_applied = |known: &Known<R, E>| !known.as_ref().is_err_and(|failed| is_refused(failed));
        self.known.iter().rposition(may_be_applied).map_or(0, |last| last + 1 - self.applied())
    }

    /// Why this command has no response.
    pub(crate) fn failure(&self, nth: usize) -> Failed<E> {
        let failed = self.known.get(nth).and_then(|known| known.as_ref().err());
        failed.map_or_else(unsent, |failed| Failed::clone(failed))
    }

    /// Whether the cluster has refused the session.
    pub(crate) fn has_lost_session(&self) -> bool {
        self.known.iter().find_map(cure) == Some(Cure::NewSession)
    }

    /// Whether the commands that are not applied can go on in another session. That session would not know an attempt
    /// whose outcome is unknown.
    pub(crate) fn needs_new_session(&self) -> bool {
        self.has_lost_session() && self.unknown() == 0
    }

    /// The result of each command.
    pub(crate) fn into_results(self) -> impl Iterator<Item = Result<R, Failed<E>>> {
        let known = self.known.into_iter().map(|known| known.map_err(|failed| *failed));
        known.chain(std::iter::repeat_with(|| Err(unsent()))).take(self.len)
    }
}

/// What a command still needs; nothing if it is applied.
fn cure<R, E>(known: &Known<R, E>) -> Option<Cure> {
    let failed = known.as_ref().err()?;
    (failed.certainty() != Certainty::Applied).then_some(failed.last.cure)
}

fn is_unknown<R, E>(known: &Known<R, E>) -> bool {
    known.as_ref().is_err_and(|failed| failed.certainty() == Certainty::Unknown)
}

fn unsent<E: AttemptError>() -> Failed<E> {
    Failed::new(Failure::refusal(E::unsent()))
}
