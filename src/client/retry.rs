//! The loop in which commands and reads are repeated.
//!
//! The [module](super#retries) states the policy. Each attempt has all that is left of the call's deadline, and an
//! overdue one stays open beside its hedged request, since its node may only be slow.

use std::future::poll_fn;
use std::pin::Pin;
use std::task::Poll;
use std::time::Duration;

use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tonic::{Request, Status};

use super::connections::link::NODE_TIMEOUT;
use super::error::ClientError;
pub(super) use super::error::NO_ANSWER;
use crate::proto::Certainty;

/// Time for the response of a node to arrive after its own timeout.
pub(super) const GRACE: Duration = Duration::from_millis(250);
/// The shortest pause before a call is repeated at the same node.
const PAUSE: Duration = Duration::from_millis(5);
/// Every wait of a call ends soon after [`GRACE`]. A call that ends this long after its deadline has not been running.
const STALL: Duration = Duration::from_millis(750);

/// What became of an attempt. An error ends the call.
pub(super) type Attempted<T> = Result<Attempt<T>, ClientError>;
pub(super) type PendingAttempt<T> = Pin<Box<dyn Future<Output = Attempted<T>> + Send>>;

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

/// Makes attempts until one is answered. Only a `repeatable` call goes on after an unknown outcome, which is recorded
/// in `unknown`. Every command in flight keeps this future, so what only a second attempt needs is boxed.
pub(super) async fn retry<T, F: Future<Output = Attempted<T>>>(
    until: Instant,
    repeatable: bool,
    unknown: &mut Option<String>,
    attempt: impl Fn() -> F,
) -> Result<T, ClientError> {
    let repeating = match attempt().await? {
        Attempt::Answered(answer) => return Ok(answer),
        first => Box::pin(repeat(first, until, repeatable, unknown, attempt)),
    };
    repeating.await
}

async fn repeat<T, F: Future<Output = Attempted<T>>>(
    mut last: Attempt<T>,
    until: Instant,
    repeatable: bool,
    unknown: &mut Option<String>,
    attempt: impl Fn() -> F,
) -> Result<T, ClientError> {
    let mut overdue = Vec::new();
    loop {
        let (why, pause) = match last {
            Attempt::Answered(answer) => return Ok(answer),
            Attempt::Again { why, pause } => (why_unanswered(why, until), pause),
            Attempt::Unknown(why) => {
                let why = why_unanswered(why, until);
                if !repeatable {
                    return Err(ClientError::Unknown { why });
                }
                (unknown.insert(why).clone(), PAUSE)
            }
            Attempt::Overdue(pending) => {
                // The call may end before this attempt does, and its command may be applied even then.
                overdue.push(pending);
                let why = why_unanswered(NO_ANSWER.to_owned(), until);
                (unknown.insert(why).clone(), Duration::ZERO)
            }
        };

        let next = async {
            if !pause.is_zero() {
                tokio::time::sleep(pause.min(time_left(until))).await;
            }
            if Instant::now() >= until {
                return Err(ClientError::Deadline { why });
            }
            attempt().await
        };
        let ended = tokio::select! {
            // An answer that has already arrived makes the next attempt needless.
            biased;
            ended = first_result(&mut overdue) => ended,
            ended = next => ended,
        };

        last = match ended {
            // The attempt that was applied has the response, and may still deliver it.
            Err(ClientError::AnswerNotKept) if !overdue.is_empty() => {
                let end = until.min(Instant::now() + NODE_TIMEOUT);
                match timeout_at(end, first_result(&mut overdue)).await {
                    Ok(Ok(answered)) => answered,
                    _ => return Err(ClientError::AnswerNotKept),
                }
            }
            ended => ended?,
        };
    }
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

/// The error of a command, given why an earlier attempt may have been applied. A refusal says nothing about that one.
pub(super) fn error_after_attempts(unknown: Option<&str>, error: ClientError) -> ClientError {
    let Some(earlier) = unknown.filter(|_| error.certainty() == Certainty::NotApplied) else {
        return error;
    };
    match error {
        ClientError::Deadline { why } if why == earlier => ClientError::Unknown { why },
        ClientError::Deadline { why } => ClientError::Unknown { why: format!("{earlier}; after that: {why}") },
        // Not `Unknown`, after which callers send the command again, only to be refused at once.
        refusal => ClientError::SessionOver {
            why: format!("{refusal}; the outcome of an earlier attempt is unknown: {earlier}"),
            certainty: Certainty::Unknown,
        },
    }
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
                let attempt = || async move {
                    sleep_until(until + late).await;
                    Ok(Attempt::<()>::Unknown(NO_ANSWER.to_owned()))
                };

                let mut unknown = None;
                let ended = retry(until, repeatable, &mut unknown, attempt).await;
                let error = error_after_attempts(unknown.as_deref(), ended.expect_err("late"));

                assert_eq!(error.certainty(), Certainty::Unknown);
                let text = error.to_string();
                assert_eq!(text.contains("the client itself"), is_blamed, "{text}");
                assert_eq!(text.contains(NO_ANSWER), !is_blamed, "{text}");
            }
        }
    }
}
