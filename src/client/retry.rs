//! The loop in which commands and reads are repeated, as their [`Round`] decides.
//!
//! The [module](super#retries) states the policy. Each attempt has all that is left of the call's deadline, and an
//! overdue one stays open beside its hedged request, since its node may only be slow.

use std::future::poll_fn;
use std::ops::Range;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tonic::{Request, Status};

use super::Client;
use super::connections::link::NODE_TIMEOUT;
use super::error::ClientError;
pub(super) use super::error::NO_ANSWER;
use crate::error::Certainty;
use crate::session::{Cure, Failure, Round, Step, Timeout};

/// Time for the response of a node to arrive after its own timeout.
pub(super) const GRACE: Duration = Duration::from_millis(250);
/// The shortest pause before a call is repeated at the same node.
pub(super) const PAUSE: Duration = Duration::from_millis(5);
/// Every wait of a call ends soon after [`GRACE`]. A call that ends this long after its deadline has not been running.
const STALL: Duration = Duration::from_millis(750);

/// What became of an attempt. An error ends the call.
pub(super) type Attempted<T> = Result<Attempt<T>, ClientError>;
pub(super) type PendingAttempt<T> = Pin<Box<dyn Future<Output = Attempted<T>> + Send>>;

/// The attempts at one command or read.
pub(super) type Single = Round<!, ClientError>;

pub(super) enum Attempt<T> {
    Answered(T),
    /// The attempt had no effect.
    Again {
        why: String,
        pause: Duration,
    },
    /// The attempt may have had an effect.
    Unknown(String),
    /// The attempt has taken at least [`NODE_TIMEOUT`] and goes on, but a hedged request is due.
    Overdue(PendingAttempt<T>),
}

impl<T> Attempt<T> {
    /// Try again after `millis`, or after the shortest pause.
    pub(super) fn again(why: impl Into<String>, millis: u64) -> Self {
        Self::Again { why: why.into(), pause: Duration::from_millis(millis).max(PAUSE) }
    }

    /// The node was left. The search for the leader has pauses of its own.
    pub(super) fn elsewhere(why: impl Into<String>) -> Self {
        Self::Again { why: why.into(), pause: Duration::ZERO }
    }
}

impl Client {
    /// The timeout of a call that starts now.
    pub(super) fn timeout(&self) -> Timeout {
        Timeout::new(now(), self.inner.deadline)
    }

    pub(super) fn single(&self) -> Single {
        Round::single(self.timeout())
    }
}

/// Makes attempts at the open commands of a round until one is answered, or the round has ended. Only a `repeatable`
/// call goes on after an unknown outcome. Every command in flight keeps this future, so what only a second attempt
/// needs is boxed.
pub(super) async fn retry<T, R, F: Future<Output = Attempted<T>>>(
    round: &mut Round<R, ClientError>,
    repeatable: bool,
    attempt: impl Fn(Range<usize>, Instant) -> F,
) -> Option<T> {
    let repeating = match next_attempt(round, &attempt).await? {
        Ok(Attempt::Answered(answer)) => return Some(answer),
        first => Box::pin(repeat(first, round, repeatable, attempt)),
    };
    repeating.await
}

/// As [`retry`], for a call that does no harm if it has taken effect without an answer.
pub(super) async fn retry_harmless<T, F: Future<Output = Attempted<T>>>(
    until: Instant,
    attempt: impl Fn() -> F,
) -> Result<T, ClientError> {
    let mut round = Round::single(Timeout::new(until.into_std(), Duration::ZERO));
    let answer = retry(&mut round, true, move |_, _| attempt()).await;
    answer.ok_or_else(|| match round.failure(0).last {
        Failure { error: ClientError::Unknown { why }, cure: Cure::Repeat(_), .. } => ClientError::Deadline { why },
        failure => failure.error,
    })
}

/// Makes the next attempt when it is due, unless the round has ended.
async fn next_attempt<R, F: Future>(
    round: &mut Round<R, ClientError>,
    attempt: &impl Fn(Range<usize>, Instant) -> F,
) -> Option<F::Output> {
    loop {
        match round.next(now()) {
            Step::Send(open) => return Some(attempt(open, deadline(round)).await),
            Step::Wait(pause) if pause.is_zero() => {}
            Step::Wait(pause) => tokio::time::sleep(pause.min(time_left(deadline(round)))).await,
            Step::Done => return None,
        }
    }
}

async fn repeat<T, R, F: Future<Output = Attempted<T>>>(
    mut ended: Attempted<T>,
    round: &mut Round<R, ClientError>,
    repeatable: bool,
    attempt: impl Fn(Range<usize>, Instant) -> F,
) -> Option<T> {
    let mut overdue = Vec::new();
    loop {
        let until = deadline(round);
        let failure = match ended {
            Ok(Attempt::Answered(answer)) => return Some(answer),
            Ok(Attempt::Again { why, pause }) => refused_for_now(why_unanswered(why, until), pause),
            Ok(Attempt::Unknown(why)) if repeatable => lost(why_unanswered(why, until)),
            Ok(Attempt::Unknown(why)) => Failure { cure: Cure::None, ..lost(why_unanswered(why, until)) },
            Ok(Attempt::Overdue(pending)) => {
                // The call may end before this attempt does, and its command may be applied even then.
                overdue.push(pending);
                Failure { cure: Cure::Repeat(Duration::ZERO), ..lost(why_unanswered(NO_ANSWER.to_owned(), until)) }
            }
            Err(error) => error.into_failure(),
        };
        if !matches!(failure.cure, Cure::Repeat(_)) {
            // The round may go on with other commands, for which a late answer must not count.
            overdue.clear();
        }
        round.record(std::iter::repeat(failure).map(Err));

        ended = tokio::select! {
            // An answer that has already arrived makes the next attempt needless.
            biased;
            ended = first_result(&mut overdue) => ended,
            ended = next_attempt(round, &attempt) => ended?,
        };

        // The attempt that was applied has the response, and may still deliver it.
        if matches!(ended, Err(ClientError::AnswerNotKept)) && !overdue.is_empty() {
            let end = until.min(Instant::now() + NODE_TIMEOUT);
            if let Ok(answered @ Ok(_)) = timeout_at(end, first_result(&mut overdue)).await {
                ended = answered;
            }
        }
    }
}

/// An attempt that had no effect, and may be made again after `pause`.
pub(super) fn refused_for_now(why: String, pause: Duration) -> Failure<ClientError> {
    Failure { error: ClientError::Deadline { why }, certainty: Certainty::NotApplied, cure: Cure::Repeat(pause) }
}

/// An attempt that may have had an effect.
pub(super) fn lost(why: String) -> Failure<ClientError> {
    Failure { error: ClientError::Unknown { why }, certainty: Certainty::Unknown, cure: Cure::Repeat(PAUSE) }
}

/// The time on Tokio's clock, which tests pause.
pub(super) fn now() -> std::time::Instant {
    Instant::now().into_std()
}

pub(super) fn deadline<R>(round: &Round<R, ClientError>) -> Instant {
    Instant::from_std(round.timeout().end)
}

/// Returns `why` an attempt has no answer, unless the client itself was stalled past the deadline. Its timers then end
/// before it reads its sockets, so the node may have answered in time.
pub(super) fn why_unanswered(why: String, until: Instant) -> String {
    if Instant::now() < until + STALL {
        return why;
    }
    "the client itself was suspended or blocked until after the deadline".to_owned()
}

/// Waits until one of the attempts ends the call. Those that only ask for another attempt are removed.
async fn first_result<T>(attempts: &mut Vec<PendingAttempt<T>>) -> Attempted<T> {
    poll_fn(|context| {
        let mut nth = 0;
        while let Some(attempt) = attempts.get_mut(nth) {
            let Poll::Ready(ended) = attempt.as_mut().poll(context) else {
                nth += 1;
                continue;
            };
            drop(attempts.remove(nth));
            if matches!(ended, Ok(Attempt::Answered(_)) | Err(_)) {
                return Poll::Ready(ended);
            }
        }
        Poll::Pending
    })
    .await
}

/// Waits [`NODE_TIMEOUT`] for an attempt that is safe to repeat.
pub(super) async fn or_overdue<T>(mut attempt: PendingAttempt<T>) -> Attempted<T> {
    let ended = timeout(NODE_TIMEOUT, &mut attempt).await;
    ended.unwrap_or(Ok(Attempt::Overdue(attempt)))
}

/// Awaits a call whose node was told to answer by `until`.
pub(super) async fn answer_by<T>(until: Instant, call: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout_at(until + GRACE, call).await.unwrap_or_else(|_| Err(Status::deadline_exceeded(NO_ANSWER)))
}

pub(super) fn time_left(until: Instant) -> Duration {
    until.saturating_duration_since(Instant::now())
}

pub(super) async fn pause(until: Instant) {
    sleep_until(until.min(Instant::now() + PAUSE)).await;
}

pub(super) fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn only_a_client_that_was_stalled_past_its_deadline_blames_itself() {
        for (late, is_blamed) in [(GRACE, false), (Duration::from_secs(1), true)] {
            for repeatable in [false, true] {
                let until = Instant::now() + NODE_TIMEOUT;
                let attempt = |_, _| async move {
                    sleep_until(until + late).await;
                    Ok(Attempt::<()>::Unknown(NO_ANSWER.to_owned()))
                };

                let mut round = Round::single(Timeout::new(now(), NODE_TIMEOUT));
                assert_eq!(retry(&mut round, repeatable, attempt).await, None);
                let error = ClientError::of(round.failure(0));

                assert_eq!(error.certainty(), Certainty::Unknown);
                let text = error.to_string();
                assert_eq!(text.contains("the client itself"), is_blamed, "{text}");
                assert_eq!(text.contains(NO_ANSWER), !is_blamed, "{text}");
            }
        }
    }
}
