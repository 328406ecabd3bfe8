//! A failure stops the replica at once, is reported, and leaves no caller waiting.

use std::assert_matches;
use std::sync::atomic::Ordering;
use std::sync::{Arc, Weak, mpsc};
use std::task::{Context, Wake, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use tokio::sync::oneshot;

use super::drivers::{Answer, BEGUN, Drivers, Journal, LET_GO, arrival, led, with_leader};
use crate::core::{Message, RaftRole, TimeoutNow};
use crate::entry::{EntryBatch, frame};
use crate::error::ProposeError;
use crate::node::apply::applier::{Applier, ApplyJob, Restoring};
use crate::node::apply::rebuild::History;
use crate::node::apply::replica_error::LoadError;
use crate::node::apply::replica_state::{Put, ReplicaState};
use crate::node::context::{ContextParts, NodeContext};
use crate::node::inbox::{Inbox, Queues, ReadWaiter, Request};
use crate::node::options::NodeOptions;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::node::start::one_thread::simulated_context;
use crate::node::start::threads::start_applier;
use crate::types::{EntryKind, Incarnation, LogId, LogIndex, NodeId, ReplicaId};
use crate::wal::{Crash, LogOptions, SyncFault, SyncPolicy};

const SECOND: u64 = 1_000_000;

type Outcome = Result<usize, ProposeError>;

/// Runs until it is answered, at most for `limit`.
fn outcome(drivers: &mut Drivers, limit: u64, answer: &mut Answer) -> Option<Outcome> {
    let mut outcome = None;
    drivers.run(limit, |_| {
        outcome = outcome.take().or_else(|| answer.try_recv().ok());
        outcome.is_some()
    });
    outcome
}

fn failure(drivers: &mut Drivers, node: NodeId) -> Option<String> {
    drivers.run(SECOND / 10, |_| false);
    drivers.node(node).context.published().failure.clone()
}

/// A failed read ends the replica, and is not retried.
#[test]
fn a_node_that_cannot_read_committed_entries_fails() {
    let (mut drivers, leader) = with_leader(Drivers::with_options(
        3,
        LogOptions { segment_bytes: 8 << 20, hot_bytes: 0, ..LogOptions::default() },
    ));
    let large = "x".repeat(1 << 20);
    for _ in 0..20 {
        let mut answer = drivers.propose(leader, &large);
        assert_matches!(outcome(&mut drivers, SECOND, &mut answer), Some(Ok(_)));
    }

    let other = leader % 3 + 1;
    drivers.crash(other, Crash::Kill);
    drivers.start(other);
    drivers.disks[other as usize - 1].fail_reads();
    drivers.run(SECOND, |_| false);

    let why = failure(&mut drivers, other).expect("it has failed");
    assert!(why.contains("cannot read committed entries"), "{why}");

    let mut answer = drivers.propose(leader, "the others go on");
    assert_matches!(outcome(&mut drivers, SECOND, &mut answer), Some(Ok(_)));
}

#[test]
fn a_leader_that_cannot_read_its_log_fails_and_sends_no_empty_append() {
    let (mut drivers, leader) = with_leader(Drivers::with_options(
        3,
        LogOptions { segment_bytes: 8 << 20, hot_bytes: 8 << 20, ..LogOptions::default() },
    ));
    let behind = leader % 3 + 1;
    drivers.hub.isolate(behind, true);
    let large = "x".repeat(1 << 20);
    for _ in 0..30 {
        let mut answer = drivers.propose(leader, &large);
        assert_matches!(outcome(&mut drivers, SECOND, &mut answer), Some(Ok(_)));
    }

    let last = drivers.node(leader).context.published().last;
    drivers.node(leader).sent.lock().expect("sent").clear();
    drivers.disks[leader as usize - 1].fail_reads();
    drivers.hub.isolate(behind, false);
    drivers.run(SECOND / 10, |_| false);

    let why = failure(&mut drivers, leader).expect("it has failed");
    assert!(why.contains(&format!("cannot read entries for node {behind}")), "{why}");
    assert_ne!(drivers.node(leader).context.published().role, RaftRole::Leader);
    for (to, message) in drivers.node(leader).sent.lock().expect("sent").iter() {
        if let Message::Append(append) = message {
            assert!(
                append.count > 0 || append.prev.index >= last.index,
                "{to} gets the place {} without its entries",
                append.prev
            );
        }
    }

    let mut late = drivers.propose(leader, "late");
    let late = outcome(&mut drivers, SECOND, &mut late);
    assert_matches!(late, Some(Err(ProposeError::Failed(_))));
    let caught_up = |drivers: &Drivers| drivers.applied(behind).len() == 30;
    assert!(drivers.run(10 * SECOND, caught_up), "another one leads, and can read");
}

/// A follower that has asked its leader for readers, as often as it may at a time, leads itself before it
/// hears anything.
#[test]
fn a_new_leader_answers_reads_that_waited_there() {
    let (mut drivers, leader) = led();
    let next = leader % 3 + 1;
    let read = |drivers: &mut Drivers| {
        let (reply, answer) = oneshot::channel();
        let deadline = drivers.now + 5 * SECOND;
        drivers.node(next).context.inbox.enqueue(|queues| queues.reads.push(ReadWaiter { reply, deadline }));
        drivers.run(1_000, |_| false);
        answer
    };

    drivers.hub.isolate(leader, true);
    let mut answers: Vec<_> = (0..4).map(|_| read(&mut drivers)).collect();

    let (term, last) = {
        let published = drivers.node(next).context.published();
        (published.term, published.last)
    };
    let target = drivers.node(next).context.me.incarnation;
    let urge = TimeoutNow { term, target, last };
    let event = arrival(drivers.node(leader).context.me, Message::TimeoutNow(urge), EntryBatch::default());
    drivers.node(next).context.inbox.enqueue(|queues| queues.network.push(event));
    assert!(drivers.run(SECOND / 20, |drivers| drivers.leader() == Some(next)));

    answers.push(read(&mut drivers));
    drivers.run(SECOND, |_| false);
    for mut answer in answers {
        let answer = answer.try_recv();
        assert_matches!(answer, Ok(Ok(_)));
    }
}

#[test]
fn after_a_crash_before_or_inside_apply_each_command_is_there_once() {
    for applied in 0..=4 {
        let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
        for nth in 0..applied {
            let mut answer = drivers.propose(leader, &format!("{nth}"));
            let done = outcome(&mut drivers, SECOND, &mut answer);
            assert_eq!(done, Some(Ok(nth + 1)));
        }

        // The rest is committed, and handed to a state machine that gets to none of it.
        drivers.node_mut(leader).next_work = u64::MAX;
        let mut rest: Vec<Answer> = (applied..5).map(|nth| drivers.propose(leader, &format!("{nth}"))).collect();
        drivers.run(SECOND, |_| false);
        assert!(rest.iter_mut().all(|one| one.try_recv().is_err()));
        assert!(drivers.node(leader).context.commit_index() >= 7);

        drivers.crash(leader, Crash::PowerCut);
        drivers.start(leader);
        let all = ["0", "1", "2", "3", "4"];
        let replayed = drivers.run(5 * SECOND, |drivers| drivers.applied(leader) == all);
        assert!(replayed, "{:?}", drivers.applied(leader));
    }
}

/// A state machine of its own, without a node.
pub(super) struct Alone {
    pub(super) context: Arc<NodeContext>,
    answers: Vec<oneshot::Receiver<Outcome>>,
}

impl Alone {
    pub(super) fn new() -> Self {
        let me = ReplicaId::new(1, Incarnation([1; 16]));
        let state = ReplicaState::new(Journal::default());
        let context = simulated_context(me, state, Default::default(), NodeOptions::default(), ContextParts::default());
        Self { context: Arc::new(context), answers: Vec::new() }
    }

    /// A job with `commands` as entries from `first` on, with a caller for each.
    fn job(&mut self, first: LogIndex, commands: &[&str]) -> ApplyJob {
        let (replies, answers): (Vec<_>, Vec<_>) = commands.iter().map(|_| oneshot::channel()).unzip();
        self.answers.extend(answers);
        for (reply, index) in replies.into_iter().zip(first..) {
            self.append(LogId::new(1, index), reply);
        }
        replay(first, commands)
    }

    /// A proposal that was appended there.
    fn append(&self, id: LogId, reply: oneshot::Sender<Outcome>) {
        let (kind, payload) = (EntryKind::Command, Bytes::new());
        let mut proposal = PendingProposal::new(kind, payload, reply, u64::MAX);
        proposal.id = id;
        self.context.pending.add(std::iter::once(proposal));
    }

    fn outcomes(&mut self) -> Vec<Option<Outcome>> {
        self.answers.iter_mut().map(|answer| answer.try_recv().ok()).collect()
    }

    fn shows(&self) -> (LogIndex, Vec<String>) {
        let applied = self.context.applied::<Journal>();
        (applied.id.index, applied.view.to_vec())
    }
}

fn replay(first: LogIndex, commands: &[&str]) -> ApplyJob {
    let run = |(command, index): (&&str, LogIndex)| {
        let payload = encode::<Journal>(None, &(*command).to_owned()).expect("a command");
        frame(LogId::new(1, index), EntryKind::Command, index, &payload)
    };
    let runs: Vec<Bytes> = commands.iter().zip(first..).map(run).collect();
    let last = first + commands.len() as LogIndex - 1;
    ApplyJob::Entries { runs, last }
}

/// What the driver sends after a panic, if these commands are all of the log.
fn history(commands: &[&str]) -> ApplyJob {
    let ApplyJob::Entries { runs, .. } = replay(1, commands) else {
        unreachable!("they are entries");
    };
    let (snapshot, runs) = (None, Box::new(runs.into_iter().map(Ok)));
    ApplyJob::Rebuild(History { snapshot, runs })
}

/// A snapshot up to `last` that changes nothing, and takes the state's place or cannot. How it went is told.
fn restore(last: LogIndex, put: Result<(), LoadError>) -> (ApplyJob, mpsc::Receiver<Result<(), LoadError>>) {
    let (told, hears) = mpsc::channel();
    let restoring = Restoring {
        last: LogId::new(1, last),
        time_us: last,
        put: Box::new(move |_| Ok(put)),
        done: Box::new(move |result| told.send(result).expect("the test receives")),
    };
    (ApplyJob::Restore(restoring), hears)
}

/// The refused snapshot follows one that was installed.
#[test]
fn readers_see_new_entries_after_a_refused_snapshot() {
    let alone = Alone::new();
    let mut applier = Applier::<Journal>::alone(Arc::clone(&alone.context));
    let (taken, hears) = restore(5, Ok(()));
    assert_eq!(applier.run(taken), Ok(()));
    assert_eq!(applier.run(ApplyJob::Show), Ok(()));
    assert_eq!(hears.try_recv(), Ok(Ok(())));
    let (refused, hears) = restore(9, Err(LoadError::Digest));
    assert_eq!(applier.run(refused), Ok(()));
    assert_eq!(hears.try_recv(), Ok(Err(LoadError::Digest)));
    assert_eq!(applier.run(replay(6, &["a"])), Ok(()));
    assert_eq!(alone.shows(), (6, vec!["a".into()]));
}

/// Behind a compacted log, only a snapshot gets a replica past the entry at which it stops.
#[test]
fn a_stopped_state_machine_takes_a_snapshot_and_applies_nothing_more() {
    let alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    applier.run(replay(1, &["half"])).expect_err("it panics");
    let (job, hears) = restore(5, Ok(()));
    assert_eq!(applier.run(job), Ok(()));
    assert_eq!(hears.try_recv(), Ok(Ok(())));
    assert_eq!(applier.run(replay(6, &["a"])), Ok(()));
    assert_eq!(alone.context.applied_index(), 0);
}

/// The log is about to start after that snapshot, so there may be nothing to rebuild the state from.
#[test]
fn readers_that_wait_for_a_rebuild_get_a_received_snapshot() {
    let alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    assert_eq!(applier.run(replay(1, &["a"])), Ok(()));
    applier.run(replay(2, &["half"])).expect_err("it panics");
    let (mut job, _hears) = restore(5, Ok(()));
    if let ApplyJob::Restore(restoring) = &mut job {
        restoring.put = Box::new(|state| {
            state.machine.restore(&mut &b"a\nb"[..]).expect("it is text");
            Ok(Ok(()))
        });
    }
    assert_eq!(applier.run(job), Ok(()));
    assert_eq!(applier.run(history(&["a", "half"])), Ok(()));
    assert_eq!(alone.shows(), (5, vec!["a".into(), "b".into()]));
}

/// The driver waits for that answer, and its log takes nothing meanwhile.
#[test]
fn a_stopped_state_machine_answers_if_it_cannot_take_a_snapshot() {
    let alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    applier.run(replay(1, &["half"])).expect_err("it panics");
    let puts: [Put; 4] = [
        Box::new(|state| {
            state.machine.restore(&mut &b"part"[..]).expect("it is text");
            Err(LoadError::LeftOver)
        }),
        Box::new(|_| panic!("told to")),
        Box::new(|_| Ok(Err(LoadError::OtherCluster))),
        Box::new(|_| Ok(Err(LoadError::SessionsCutShort))),
    ];

    for put in puts {
        let (mut job, hears) = restore(5, Ok(()));
        if let ApplyJob::Restore(restoring) = &mut job {
            restoring.put = put;
        }
        let _ = applier.run(job);
        assert_matches!(hears.try_recv(), Ok(Err(_)));
    }

    let shown = alone.shows();
    assert_eq!(shown, (0, vec![]), "a part is nothing to show");
}

fn unknown(index: LogIndex) -> Option<Outcome> {
    Some(Err(ProposeError::Unknown { index, term: 1 }))
}

/// After a panic, readers see no part of the failed entry.
#[test]
fn index_and_state_are_shown_together_and_no_entry_is_applied_twice() {
    let mut alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    let job = alone.job(1, &["a", "b"]);
    assert_eq!(applier.run(job), Ok(()));
    assert_eq!(alone.shows(), (2, vec!["a".into(), "b".into()]));

    for (first, commands) in [(1, &["a", "b"][..]), (2, &["b"]), (4, &["d"])] {
        let alone = Alone::new();
        let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
        assert_eq!(applier.run(replay(1, &["a", "b"])), Ok(()));
        let why = applier.run(replay(first, commands)).expect_err("out of order").to_string();
        assert_eq!(why, format!("entry {first} came after 2"));
        assert_eq!(alone.shows(), (2, vec!["a".into(), "b".into()]));
    }

    let job = alone.job(3, &["c", "half", "e"]);
    let why = applier.run(job).expect_err("it panics").to_string();
    assert!(why.contains("cannot apply entry 4"), "{why}");
    assert_eq!(applier.run(history(&["a", "b", "c", "half", "e"])), Ok(()));
    assert_eq!(alone.shows(), (2, vec!["a".into(), "b".into()]), "half an entry is nothing to show");
    let expected = [Some(Ok(1)), Some(Ok(2)), unknown(3), unknown(4), unknown(5)];
    assert_eq!(alone.outcomes(), expected);
}

/// After a change of leader, another entry may be applied at the proposal's index.
#[test]
fn a_proposal_never_gets_the_response_of_another_entry() {
    let mut alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    let (reply, answer) = oneshot::channel();
    alone.answers.push(answer);
    // Proposed in term 7; what is committed there is of term 1.
    alone.append(LogId::new(7, 1), reply);
    assert_eq!(applier.run(replay(1, &["a"])), Ok(()));
    let unknown = Err(ProposeError::Unknown { index: 1, term: 7 });
    assert_eq!(alone.outcomes(), [Some(unknown)]);
}

#[test]
fn a_skipped_entry_is_not_applied_and_a_replica_that_did_stops() {
    let mut alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    assert_eq!(applier.run(ApplyJob::Skip(2)), Ok(()));
    let job = alone.job(1, &["a", "panic", "c"]);
    assert_eq!(applier.run(job), Ok(()));
    assert_eq!(alone.shows(), (3, vec!["a".into(), "c".into()]));
    assert_eq!(alone.outcomes(), [Some(Ok(1)), unknown(2), Some(Ok(2))]);
    let why = applier.run(ApplyJob::Skip(3)).expect_err("it is applied").to_string();
    assert!(why.contains("applied entry 3, which the cluster skips"), "{why}");
    assert_eq!(alone.context.stopped_at(), None, "nothing to be skipped");
}

#[test]
fn a_system_entry_of_an_unknown_kind_is_refused_not_skipped() {
    let alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    let unknown = frame(LogId::new(1, 1), EntryKind::System, 1, &[1, 255]);
    let (runs, last) = (vec![unknown], 1);
    let why = applier.run(ApplyJob::Entries { runs, last }).expect_err("unknown").to_string();
    assert!(why.contains("written by a newer release"), "{why}");
    assert_eq!(alone.context.stopped_at(), Some(1));
    assert_eq!(alone.shows().0, 0);
}

/// The request arrives after the driver's last turn.
#[test]
fn a_request_during_a_shutdown_is_answered() {
    let inbox = Inbox::default();
    let (reply, mut answer) = oneshot::channel();
    let request = Request::Transfer { to: None, reply };
    inbox.request(request);
    inbox.close().refuse();
    assert_eq!(answer.try_recv(), Err(oneshot::error::TryRecvError::Closed));
}

/// What the thread of the state machine reported to the driver, once it did.
fn reported(context: &NodeContext) -> Option<String> {
    let end = Instant::now() + Duration::from_secs(20);
    while Instant::now() < end {
        let mut queues = Queues::default();
        context.inbox.take(&mut queues);
        if let Some(Request::Fail(why)) = queues.requests.pop() {
            return Some(why);
        }
        std::thread::sleep(Duration::from_millis(2));
    }
    None
}

/// The proposals behind the entry at which the state machine panics are answered too.
#[test]
fn a_panic_of_the_state_machine_is_reported_and_all_proposals_are_answered() {
    let reason = "the state machine cannot apply entry 2: it panicked: ";
    for poison in ["panic", "half"] {
        let mut alone = Alone::new();
        let (jobs, queue) = mpsc::channel();
        let work = [alone.job(1, &["a"]), alone.job(2, &[poison, "c"]), alone.job(4, &["d", "e"])];
        let context = Arc::clone(&alone.context);
        start_applier(context, Applier::<Journal>::boxed, queue).expect("a thread");
        for job in work {
            jobs.send(job).expect("the thread lives");
        }

        let why = reported(&alone.context).expect("it is reported");
        assert!(why.starts_with(reason), "{why}");

        jobs.send(history(&["a", poison])).expect("the thread lives");
        jobs.send(ApplyJob::Stop).expect("the thread lives");
        let end = Instant::now() + Duration::from_secs(20);
        while !*alone.context.stopped.borrow() && Instant::now() < end {
            std::thread::sleep(Duration::from_millis(2));
        }
        assert!(*alone.context.stopped.borrow(), "the node can be shut down");

        let lost = (2..=5).map(unknown);
        let expected: Vec<_> = std::iter::once(Some(Ok(1))).chain(lost).collect();
        assert_eq!(alone.outcomes(), expected, "{poison}");
        // There was no view yet: the state is rebuilt.
        assert_eq!(alone.shows(), (1, vec!["a".into()]), "{poison}");
    }
}

/// After a panic outside `apply`, the node reports its failure and can be shut down.
#[test]
fn a_panic_while_making_a_view_is_reported() {
    let mut alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    let job = alone.job(1, &["a"]);
    assert_eq!(applier.run(job), Ok(()));
    assert_eq!(alone.shows(), (1, vec!["a".into()]));
    let job = alone.job(2, &["blind", "c"]);
    assert_eq!(applier.run(job), Ok(()));
    assert_eq!(alone.outcomes(), [Some(Ok(1)), Some(Ok(2)), Some(Ok(3))]);
    alone.context.try_applied::<Journal>().expect_err("it panics");
    assert_eq!(applier.run(history(&["a", "blind", "c"])), Ok(()));
    assert_eq!(alone.shows(), (1, vec!["a".into()]), "what was seen before");
    alone.context.try_applied::<Journal>().expect_err("not as if it were the newest");
    let why = reported(&alone.context).expect("it is reported");
    let reason = "the state machine failed after entry 3: it panicked: told not to look";
    assert_eq!(why, reason);
}

#[test]
fn reads_beside_a_busy_state_machine_see_acknowledged_entries() {
    const ENTRIES: LogIndex = 3_000;
    let alone = Alone::new();
    let readers: Vec<_> = (0..2)
        .map(|_| {
            let context = Arc::clone(&alone.context);
            std::thread::spawn(move || {
                while context.applied::<Journal>().id.index < ENTRIES {
                    let answered = context.applied_index();
                    let seen = context.applied::<Journal>().id.index;
                    assert!(seen >= answered, "{seen}, and {answered} was answered");
                }
            })
        })
        .collect();

    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    for index in 1..=ENTRIES {
        assert_eq!(applier.run(replay(index, &["a"])), Ok(()));
    }
    for reader in readers {
        reader.join().expect("it sees enough, and does not wait for ever");
    }
}

#[test]
fn a_view_that_the_state_machine_has_built_outlasts_a_failed_rebuild() {
    let alone = Alone::new();
    let mut applier = Applier::<Journal>::new(Arc::clone(&alone.context));
    assert_eq!(applier.run(replay(1, &["a"])), Ok(()));
    assert_eq!(alone.shows(), (1, vec!["a".into()]));
    assert_eq!(applier.run(replay(2, &["b"])), Ok(()));
    applier.run(replay(3, &["half"])).expect_err("it panics");
    applier.close();
    let (index, state) = alone.shows();
    assert!(index >= 1 && state.len() as u64 == index, "{state:?}");
}

/// What a slow state machine has answered is seen at once, whatever it is doing now.
#[test]
fn reads_do_not_wait_for_the_next_slow_command() {
    let alone = Alone::new();
    let (jobs, queue) = mpsc::channel();
    start_applier(Arc::clone(&alone.context), Applier::<Journal>::boxed, queue).expect("a thread");
    let nap = Duration::from_secs(3);
    let begun = Instant::now();
    for (command, index) in ["nap 20", "nap 3000"].into_iter().zip(1..) {
        jobs.send(replay(index, &[command])).expect("the thread lives");
    }
    while alone.context.applied_index() < 1 {
        std::thread::sleep(Duration::from_millis(1));
    }
    assert_eq!(alone.shows(), (1, vec!["nap 20".into()]));
    assert!(begun.elapsed() < nap, "{:?}", begun.elapsed());
    jobs.send(ApplyJob::Stop).expect("the thread lives");
}

/// Otherwise the last view could keep a store open after the caller has dropped its last handle.
#[test]
fn the_applier_has_dropped_the_context_when_it_reports_the_stop() {
    /// Counts the references on the thread that wakes it.
    struct Count(Weak<NodeContext>, mpsc::Sender<usize>);
    impl Wake for Count {
        fn wake(self: Arc<Self>) {
            self.1.send(self.0.strong_count()).expect("the test waits");
        }
    }

    let alone = Alone::new();
    let before = Arc::strong_count(&alone.context);
    let (counts, counted) = mpsc::channel();
    let waker = Waker::from(Arc::new(Count(Arc::downgrade(&alone.context), counts)));
    let mut stopped = alone.context.stopped.subscribe();
    let mut changed = std::pin::pin!(stopped.changed());
    assert!(changed.as_mut().poll(&mut Context::from_waker(&waker)).is_pending());

    let (jobs, queue) = mpsc::channel();
    start_applier(Arc::clone(&alone.context), Applier::<Journal>::boxed, queue).expect("a thread");
    jobs.send(ApplyJob::Stop).expect("the thread lives");
    assert_eq!(counted.recv(), Ok(before));
}

/// Readers take what is there between two entries of a long piece of work.
#[test]
fn reads_during_a_long_batch_see_the_state_between_two_entries() {
    const LAST: LogIndex = 20_000;
    let alone = Alone::new();
    let (jobs, queue) = mpsc::channel();
    start_applier(Arc::clone(&alone.context), Applier::<Journal>::boxed, queue).expect("a thread");
    jobs.send(replay(1, &["a"])).expect("the thread lives");
    while alone.context.applied_index() < 1 {
        std::thread::sleep(Duration::from_millis(1));
    }

    // The first read comes while the second entry takes its time.
    let mut long = vec!["b"; LAST as usize - 1];
    long[0] = "nap 1000";
    jobs.send(replay(2, &long)).expect("the thread lives");
    std::thread::sleep(Duration::from_millis(100));

    let mut seen = alone.context.applied::<Journal>().id.index;
    assert!(seen < LAST, "it waited for all of the work");
    while seen < LAST {
        let applied = alone.context.applied::<Journal>();
        let (index, length) = (applied.id.index, applied.view.len() as LogIndex);
        assert_eq!(index, length, "index and state belong together");
        assert!(index >= seen, "{index} after {seen}");
        seen = index;
    }

    jobs.send(ApplyJob::Stop).expect("the thread lives");
}

/// A reader that found the state locked is woken once it is free, regardless of what held it.
#[test]
fn a_read_while_the_state_is_frozen_is_answered_afterwards() {
    let alone = Alone::new();
    let (jobs, queue) = mpsc::channel();
    start_applier(Arc::clone(&alone.context), Applier::<Journal>::boxed, queue).expect("a thread");
    jobs.send(replay(1, &["a"])).expect("the thread lives");

    let (begin, begun) = mpsc::channel();
    let freeze = ApplyJob::Freeze(Box::new(move |_| {
        begin.send(()).expect("the test waits");
        std::thread::sleep(Duration::from_millis(500));
    }));
    jobs.send(freeze).expect("the thread lives");
    begun.recv().expect("it is being frozen");

    let (tell, told) = mpsc::channel();
    let context = Arc::clone(&alone.context);
    std::thread::spawn(move || tell.send(context.applied::<Journal>().id.index));
    assert_eq!(told.recv_timeout(Duration::from_secs(20)), Ok(1));
    jobs.send(ApplyJob::Stop).expect("the thread lives");
}

#[test]
fn a_node_with_a_failed_state_machine_refuses_proposals() {
    for poison in ["panic", "half", "blind"] {
        let (mut drivers, leader) = led();
        let mut answers: Vec<Answer> = ["a", poison, "c"].map(|command| drivers.propose(leader, command)).into();
        let outcomes: Vec<_> = answers.iter_mut().map(|answer| outcome(&mut drivers, SECOND, answer)).collect();
        assert!(outcomes.iter().all(Option::is_some), "{outcomes:?}");
        // What panics only when it is looked at.
        drivers.applied(leader);

        let why = failure(&mut drivers, leader).expect("it has failed");
        assert!(why.contains("the state machine"), "{why}");
        if poison == "blind" {
            // No entry that could be skipped.
            assert_ne!(drivers.node(leader).context.published().role, RaftRole::Leader);
        }

        let mut later = drivers.propose(leader, "later");
        let later = outcome(&mut drivers, SECOND, &mut later);
        assert_matches!(later, Some(Err(ProposeError::Failed(_))));
    }
}

/// Deadlines also hold after the replica has failed.
#[test]
fn a_failed_node_with_a_slow_state_machine_answers_by_the_deadline() {
    let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    drivers.node_mut(leader).apply_pace = 60 * SECOND;
    let mut answers: Vec<Answer> = Vec::new();
    for command in ["a", "b"] {
        answers.push(drivers.propose(leader, command));
        drivers.run(SECOND / 10, |_| false);
    }

    drivers.disks[leader as usize - 1].fail_sync(0, SyncFault::Keep);
    answers.push(drivers.propose(leader, "c"));
    let why = failure(&mut drivers, leader);
    assert!(why.is_some(), "its log is broken");
    drivers.run(6 * SECOND, |_| false);

    let outcomes: Vec<_> = answers.iter_mut().map(|one| one.try_recv().ok()).collect();
    let given_up = |outcome: &Option<Outcome>| matches!(outcome, Some(Ok(_) | Err(ProposeError::Unknown { .. })));
    assert!(outcomes.iter().all(given_up), "{outcomes:?}");
    assert!(outcomes[1].as_ref().is_some_and(Result::is_err), "it waits");
}

/// Deadlines do not depend on the election timer, which every heartbeat of the new leader postpones.
#[test]
fn a_deposed_leader_with_a_slow_state_machine_answers_by_the_deadline() {
    let (mut drivers, leader) = led();
    drivers.node_mut(leader).apply_pace = 60 * SECOND;
    let mut answers: Vec<Answer> = Vec::new();
    for command in ["a", "b"] {
        answers.push(drivers.propose(leader, command));
        drivers.run(SECOND / 10, |_| false);
    }
    let to = 1 + leader % 3;
    drivers.transfer(leader, Some(to));
    assert!(drivers.run(SECOND, |drivers| drivers.leader() == Some(to)));
    drivers.run(5 * SECOND, |_| false);
    let waits = answers.pop().expect("two").try_recv();
    assert_matches!(waits, Ok(Err(ProposeError::Unknown { .. })));
}

/// One slow command does not delay the answers to the expired proposals behind it.
#[test]
fn deadlines_hold_while_a_command_is_being_applied() {
    let mut alone = Alone::new();
    let (jobs, queue) = mpsc::channel();
    let work = alone.job(1, &["a", "held", "b"]);
    let context = Arc::clone(&alone.context);
    start_applier(context, Applier::<Journal>::boxed, queue).expect("a thread");
    jobs.send(work).expect("the thread lives");
    while !BEGUN.load(Ordering::SeqCst) {
        std::thread::sleep(Duration::from_millis(1));
    }
    alone.context.pending.expire(u64::MAX);
    let told = alone.outcomes();
    LET_GO.store(true, Ordering::SeqCst);
    let expected: Vec<_> = (1..=3).map(unknown).collect();
    assert_eq!(told, expected);
    jobs.send(ApplyJob::Stop).expect("the thread lives");
}
