//! [`Batch`]: any number of commands, as rounds in sessions of a pool.
//!
//! A round has a session to itself and fits into its window. The next one begins once all its commands are applied.
//! A node needs rounds only for commands that get no response at their first attempt.

use std::fmt;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use super::failure::{AttemptError, Failed};
use super::pool::PooledSession;
use super::round::{OnRefusal, Round, Timeout};
use crate::concurrency::lock;
use crate::error::ProposeError;
use crate::state_machine::CommandError;

/// Why a batch has stopped, and how far it got. `R` is the state machine's response.
///
/// The commands of the batch fall into three parts: the first `outcomes.len()` were applied, the next `unknown` may
/// have been, and the rest never will be. If `unknown` is 0, you can propose that rest again. In any case,
/// [`resume_batch`](crate::RaftNode::resume_batch) continues the batch, and applies no command twice.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchError<R, E = ProposeError> {
    /// The responses to the commands that were applied. `None` stands for one that was not kept.
    pub outcomes: Vec<Option<R>>,
    /// How many commands after those may have been applied, or still may be. None is applied without those before it.
    pub unknown: usize,
    /// Why the first command without an outcome has none.
    pub cause: E,
    rest: Rest,
}

/// What continues a batch. The clones of an error share it, so that only one of them does.
#[derive(Clone)]
struct Rest(Arc<Mutex<Option<Progress>>>);

impl PartialEq for Rest {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for Rest {}

/// Leaves out the responses, which may be many and need not implement `Debug`.
impl<R, E: fmt::Debug> fmt::Debug for BatchError<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("BatchError")
            .field("applied", &self.outcomes.len())
            .field("unknown", &self.unknown)
            .field("cause", &self.cause)
            .finish_non_exhaustive()
    }
}

impl<R, E: fmt::Display> fmt::Display for BatchError<R, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "the batch stopped after {} of its commands", self.outcomes.len())?;
        if self.unknown > 0 {
            write!(f, ", and the next {} may be applied", self.unknown)?;
        }
        write!(f, ": {}", self.cause)
    }
}

impl<R, E: std::error::Error + 'static> std::error::Error for BatchError<R, E> {
    fn source(&self) -> Option<&(dyn std::error::Error + 'static)> {
        Some(&self.cause)
    }
}

/// How far a batch has come.
struct Progress {
    len: usize,
    applied: usize,
    /// How many of the next commands may be applied. They keep their session and their numbers.
    unknown: usize,
    timeout: Timeout,
    session: Option<PooledSession>,
}

/// A batch in progress. `R` is the state machine's response.
pub(crate) struct Batch<R> {
    outcomes: Vec<Option<R>>,
    progress: Progress,
}

impl<R> Batch<R> {
    pub(crate) fn new(len: usize, timeout: Timeout) -> Self {
        let progress = Progress { len, applied: 0, unknown: 0, timeout, session: None };
        Self { outcomes: Vec::with_capacity(len), progress }
    }

    /// Continues a batch of `len` commands that has stopped.
    ///
    /// # Errors
    /// If that batch had another length, or was continued before.
    pub(crate) fn resume<E: AttemptError>(
        len: usize,
        mut stopped: BatchError<R, E>,
        now: Instant,
    ) -> Result<Self, BatchError<R, E>> {
        let mut rest = lock(&stopped.rest.0);
        let why = match rest.take_if(|progress| progress.len == len) {
            Some(mut progress) => {
                progress.timeout.renew(now);
                return Ok(Self { outcomes: stopped.outcomes, progress });
            }
            None if rest.is_some() => "are not those of the batch: pass all of them, also those that are applied",
            None => {
                stopped.unknown = len.saturating_sub(stopped.outcomes.len());
                "were resumed before, with a clone of this error: pass the error of the latest call"
            }
        };

        drop(rest);
        stopped.cause = E::invalid(CommandError { field: "commands".to_owned(), why: why.to_owned() });
        Err(stopped)
    }

    /// The position of the first command of the next round, if there is one.
    pub(crate) fn next_command(&self) -> Option<usize> {
        Some(self.progress.applied).filter(|next| *next < self.progress.len)
    }

    pub(crate) fn timeout(&self) -> Timeout {
        self.progress.timeout
    }

    /// The session of the next round. The caller takes one from its pool if there is none.
    pub(crate) fn session(&mut self) -> &mut Option<PooledSession> {
        &mut self.progress.session
    }

    /// Takes the responses of the next commands, which were sent without a round.
    pub(crate) fn advance(&mut self, responses: Vec<R>, now: Instant) {
        let progress = &mut self.progress;
        progress.session.as_mut().expect("they were sent in a session").advance(responses.len());
        progress.applied += responses.len();
        progress.unknown = progress.unknown.saturating_sub(responses.len());
        progress.timeout.renew(now);
        self.outcomes.extend(responses.into_iter().map(Some));
    }

    /// Begins a round with the next `len` commands.
    pub(crate) fn begin_round<T, E: AttemptError>(&mut self, len: usize) -> Round<T, E> {
        let progress = &mut self.progress;
        progress.session.as_mut().expect("a round has a session").use_numbers(len);
        Round::new(len, OnRefusal::Stop, progress.timeout).resumed(progress.unknown)
    }

    /// Takes the outcomes of a round that has ended, whose responses `read` converts.
    ///
    /// # Errors
    /// If the batch cannot go on.
    pub(crate) fn end_round<T, E: AttemptError>(
        &mut self,
        round: Round<T, E>,
        mut read: impl FnMut(T) -> Option<R>,
    ) -> Result<(), Failed<E>> {
        let progress = &mut self.progress;
        let applied = round.applied();
        progress.applied += applied;
        // A resumed round may be cut shorter than the one whose commands it repeats.
        progress.unknown = round.unknown().max(progress.unknown.saturating_sub(applied));
        progress.timeout = round.timeout();

        progress.session.as_mut().expect("a round has a session").end_round(&round);
        progress.session.take_if(|_| progress.unknown == 0);

        let goes_on = applied == round.len() || round.needs_new_session();
        let result = if goes_on { Ok(()) } else { Err(round.failure(applied)) };
        self.outcomes.extend(round.into_results().take(applied).map(|result| result.ok().and_then(&mut read)));
        result
    }

    /// The result of the call, whose rounds have `ended` so.
    pub(crate) fn finish<E>(self, ended: Result<(), E>) -> Result<Vec<Option<R>>, BatchError<R, E>> {
        let Self { outcomes, mut progress } = self;
        let Err(cause) = ended else {
            return Ok(outcomes);
        };

        let unknown = progress.unknown;
        progress.session = progress.session.filter(|_| unknown > 0).map(PooledSession::without_turn);
        Err(BatchError { outcomes, unknown, cause, rest: Rest(Arc::new(Mutex::new(Some(progress)))) })
    }
}
