//! Rounds and batches with scripted replies. The tables in `tests/replies` have the short sequences.

use std::ops::Range;
use std::sync::Arc;
use std::time::{Duration, Instant};

use super::batch::BatchError;
use super::pool::SessionPool;
use super::{AttemptError, Batch, Failure, OnRefusal, Round, Step, Timeout};
use crate::error::{ProposeError, SessionRefusal};
use crate::state_machine::CommandError;

const SECOND: Duration = Duration::from_secs(1);

/// Each letter is a reply: a Response, Unknown, Overtaking, Invalid, Expired, or Not kept.
fn replies(letters: &str) -> impl Iterator<Item = Result<(), Failure<ProposeError>>> {
    letters.chars().map(|letter| {
        let error = match letter {
            'R' => return Ok(()),
            'U' => ProposeError::unanswered(),
            'O' => ProposeError::Overtaking,
            'I' => CommandError { field: String::new(), why: String::new() }.into(),
            'E' => SessionRefusal::Expired.into(),
            _ => ProposeError::AnswerNotKept,
        };
        Err(Failure::at_node(error, true))
    })
}

/// The commands of the next attempt, if there is one.
fn attempt(round: &mut Round<(), ProposeError>, now: Instant, letters: &str) -> Option<Range<usize>> {
    loop {
        match round.next(now) {
            Step::Send(open) => {
                round.record(replies(letters));
                return Some(open);
            }
            Step::Wait(_) => {}
            Step::Done => return None,
        }
    }
}

#[test]
fn every_command_up_to_the_last_that_may_be_applied_counts_as_unknown() {
    let now = Instant::now();
    // A missing reply counts as unknown.
    for (letters, expected) in [("RNRR", (4, 0)), ("ROOO", (1, 0)), ("UOOO", (0, 1)), ("UORO", (0, 3)), ("RO", (1, 3))]
    {
        let mut round = Round::new(4, OnRefusal::Stop, Timeout::new(now, SECOND));
        attempt(&mut round, now, letters);
        assert_eq!((round.applied(), round.unknown()), expected, "{letters}");
    }
}

#[test]
fn a_refused_command_is_never_sent_again_and_those_behind_it_only_if_the_round_continues() {
    let now = Instant::now();
    for (on_refusal, last) in [(OnRefusal::Stop, None), (OnRefusal::Continue, Some(3..5))] {
        let mut round = Round::new(5, on_refusal, Timeout::new(now, SECOND));
        assert_eq!(attempt(&mut round, now, "OOIOO"), Some(0..5));
        assert_eq!(attempt(&mut round, now, "NR"), Some(0..2));
        assert_eq!(attempt(&mut round, now, "RR"), last);
        assert_eq!(attempt(&mut round, now, ""), None);
    }
}

#[test]
fn no_round_continues_behind_a_command_whose_outcome_stays_unknown() {
    let now = Instant::now();
    let mut round = Round::new(2, OnRefusal::Continue, Timeout::new(now, SECOND));
    attempt(&mut round, now, "UO");
    attempt(&mut round, now, "IO");
    assert_eq!((attempt(&mut round, now, ""), round.unknown()), (None, 1));
}

#[test]
fn a_backlog_renews_the_timeout_only_while_the_log_is_applied_and_once_for_each_command() {
    let busy = [100, 200, 300];
    for (reply, indexes, probes) in
        [("U", [7; 3], 1), ("U", [8; 3], 2), ("U", busy, 3), ("O", busy, 2), ("O", [8, 9, 9], 3)]
    {
        let mut now = Instant::now();
        let mut round = Round::new(3, OnRefusal::Stop, Timeout::new(now, SECOND));
        attempt(&mut round, now, "RUU");
        round.note_applied(7, now);

        let mut sent = Vec::new();
        for index in indexes {
            sent.extend(attempt(&mut round, now, reply));
            now += SECOND;
            round.note_applied(index, now);
        }
        assert_eq!(attempt(&mut round, now, ""), None);
        assert_eq!((sent.len(), &sent[0]), (probes, &(1..2)));
    }
}

/// Runs a round of the batch with one attempt. Returns the numbers of its session and of its first command.
async fn run_round(
    pool: &Arc<SessionPool>,
    batch: &mut Batch<()>,
    letters: &str,
) -> ((u64, u64), Result<(), ProposeError>) {
    if batch.session().is_none() {
        let opened = u64::from(letters.as_bytes()[0]);
        *batch.session() = match pool.turn(|| SECOND).await.expect("room").try_take() {
            Ok(idle) => Some(idle),
            Err(turn) => turn.open(|| std::future::ready(Ok::<_, ()>(opened)), |_| None).await.ok(),
        };
    }
    let first = batch.session().as_ref().map(|session| (session.id().index, session.first())).expect("a session");

    let mut round = batch.begin_round(letters.len());
    attempt(&mut round, Instant::now(), letters);
    (first, batch.end_round(round, Some).map_err(|failed| failed.into_error()))
}

async fn stopped(pool: &Arc<SessionPool>) -> ((u64, u64), BatchError<()>) {
    let mut batch = Batch::new(5, Timeout::new(Instant::now(), SECOND));
    let (first, ended) = run_round(pool, &mut batch, "RUUO").await;
    (first, batch.finish(ended).expect_err("it has stopped"))
}

#[tokio::test]
async fn a_resumed_batch_keeps_the_numbers_of_its_unknown_commands_however_it_is_cut() {
    let pool = Arc::default();
    let ((session, first), error) = stopped(&pool).await;
    assert_eq!((error.outcomes.len(), error.unknown), (1, 2));

    let mut batch = Batch::resume(5, error, Instant::now()).expect("the same batch");
    let (numbers, ended) = run_round(&pool, &mut batch, "O").await;
    let error = batch.finish(ended).expect_err("it has stopped again");
    assert_eq!((numbers, error.unknown), ((session, first + 1), 2));

    let mut batch = Batch::resume(5, error, Instant::now()).expect("the same batch");
    assert_eq!(run_round(&pool, &mut batch, "R").await, ((session, first + 1), Ok(())));
    assert_eq!(run_round(&pool, &mut batch, "N").await, ((session, first + 2), Ok(())));
    let ((again, next), ended) = run_round(&pool, &mut batch, "RR").await;
    assert!(again == session && next > first + 3);
    assert_eq!(batch.finish(ended), Ok(vec![Some(()), Some(()), None, Some(()), Some(())]));
}

#[tokio::test]
async fn a_resumed_batch_does_not_leave_an_expired_session() {
    let pool = Arc::default();
    let mut batch = Batch::resume(5, stopped(&pool).await.1, Instant::now()).expect("the same batch");
    let (_, ended) = run_round(&pool, &mut batch, "EEEE").await;
    assert_eq!(batch.finish(ended).map_err(|error| error.unknown), Err(2));
    assert!(pool.take_idle().is_empty());
}

#[tokio::test]
async fn a_batch_is_resumed_once_and_only_whole() {
    let pool = Arc::default();
    let resume = |len, error| Batch::resume(len, error, Instant::now()).map(drop);
    let (_, error) = stopped(&pool).await;

    let error = resume(4, error).expect_err("only the rest");
    assert!(error.to_string().contains("pass all of them") && error.unknown == 2, "{error}");
    assert_eq!(resume(5, error.clone()), Ok(()));
    let error = resume(5, error).expect_err("the clone may have applied all commands");
    assert!(error.to_string().contains("resumed before") && error.unknown == 4, "{error}");
}
