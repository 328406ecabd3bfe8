//! What callers are told when a leader stops, fails or loses its quorum, and when a node counts as caught up.

use std::assert_matches;
use std::fmt::Debug;
use std::pin::pin;
use std::sync::atomic::Ordering;
use std::sync::{Arc, mpsc};

use tokio::sync::oneshot;

use super::drivers::{Drivers, led, with_leader};
use super::quarantine::{commit, equal, failure, restart};
use super::watching::at_once;
use crate::core::{Change, Message};
use crate::error::{LeadershipError, ProposeError, ReadError};
use crate::node::RaftNode;
use crate::node::inbox::{ReadWaiter, Request};
use crate::types::{LogIndex, Micros, NodeId};
use crate::wal::{SyncFault, SyncPolicy};

const MILLI: Micros = 1_000;
const SECOND: Micros = 1_000_000;

/// Returns the name of a caller's outcome.
type Caller = Box<dyn FnMut() -> String>;

fn caller<T: 'static, E: Debug + 'static>(mut answer: oneshot::Receiver<Result<T, E>>) -> Caller {
    Box::new(move || {
        let text = match answer.try_recv() {
            Ok(Ok(_)) => "Ok".to_owned(),
            Ok(Err(why)) => format!("{why:?}"),
            Err(none) => format!("{none:?}"),
        };
        text.chars().take_while(|letter| letter.is_alphabetic()).collect()
    })
}

fn outcomes(callers: &mut [Caller]) -> String {
    let all: Vec<_> = callers.iter_mut().map(|caller| caller()).collect();
    all.join(" ")
}

impl Drivers {
    fn ask_to_read(&self, at: NodeId, timeout: Micros) -> oneshot::Receiver<Result<LogIndex, ReadError>> {
        let (reply, answer) = oneshot::channel();
        let deadline = self.now + timeout;
        self.node(at).context.inbox.enqueue(|queues| queues.reads.push(ReadWaiter { reply, deadline }));
        answer
    }

    fn ask_for_change(&self, at: NodeId, change: Change) -> Caller {
        let (reply, answer) = oneshot::channel();
        self.node(at).context.inbox.request(Request::Change { expected: None, changes: vec![change], reply });
        caller(answer)
    }

    /// A proposal, a change, a transfer, another proposal and a read, each in a turn of its own.
    fn ask_for_everything(&mut self, at: NodeId) -> [Caller; 5] {
        [0, 1, 2, 3, 4].map(|nth| {
            let asked = match nth {
                0 | 3 => caller(self.propose(at, "a")),
                1 => self.ask_for_change(at, Change::AddLearner(super::members::blank(4))),
                2 => {
                    let (reply, answer) = oneshot::channel();
                    let request = Request::Transfer { to: None, reply };
                    self.node(at).context.inbox.request(request);
                    caller(answer)
                }
                _ => caller(self.ask_to_read(at, SECOND)),
            };
            self.run(MILLI, |_| false);
            asked
        })
    }

    /// The IDs of a follower's requests for a read index since the last call.
    fn requested_reads(&self, at: NodeId) -> Vec<u64> {
        let sent = std::mem::take(&mut *self.node(at).sent.lock().expect("sent"));
        let id = |(_, message)| match message {
            Message::ReadIndex(request) => Some(request.id),
            _ => None,
        };
        sent.into_iter().filter_map(id).collect()
    }
}

/// `Empty`: the caller still waits. The second list is for callers that come afterwards.
#[test]
fn each_caller_is_told_how_its_leader_ended() {
    let fail = Request::Fail("told to".to_owned());
    for (end, waiting, later) in [
        (None, "Unknown Stopped Stopped ShuttingDown Stopped", ""),
        (
            Some(Request::Shutdown),
            "Empty Empty Empty ShuttingDown Stopped",
            "ShuttingDown Stopped UnderWay ShuttingDown Stopped",
        ),
        (Some(fail), "Unknown Unknown Stopped Failed Failed", "Failed Stopped Stopped Failed Failed"),
    ] {
        let (mut drivers, leader) = led();
        for other in (1..=3).filter(|node| *node != leader) {
            drivers.node_mut(other).next_turn = drivers.now + 100 * MILLI;
        }

        let mut callers = drivers.ask_for_everything(leader);
        assert_eq!(outcomes(&mut callers), "Empty Empty Empty Empty Empty");

        let context = Arc::clone(&drivers.node(leader).context);
        let Some(request) = end else {
            drivers.stop(leader);
            assert_eq!(outcomes(&mut callers), waiting);
            assert!(context.published().stopping && context.leading.borrow().is_none());
            continue;
        };

        context.inbox.request(request);
        drivers.run(MILLI, |_| false);
        assert_eq!(outcomes(&mut callers), waiting);
        assert_eq!(outcomes(&mut drivers.ask_for_everything(leader)), later);
    }
}

/// No successor contacts it, so its callers must not wait for one.
#[test]
fn a_leader_that_is_removed_under_load_lets_no_proposal_expire() {
    let (mut drivers, leader) = led();
    for other in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(other).pace = 5 * MILLI;
    }
    let mut removal = drivers.ask_for_change(leader, Change::Remove(leader));
    let mut answers = Vec::new();
    for _ in 0..110 {
        answers.push(drivers.propose(leader, "a"));
        drivers.run(MILLI, |_| false);
    }
    drivers.run(100 * MILLI, |_| false);
    assert_eq!(removal(), "Ok");
    let last = answers.iter_mut().map(|answer| answer.try_recv().expect("answered")).collect::<Vec<_>>().pop();
    assert_matches!(last, Some(Err(ProposeError::NotLeader(_))));
}

#[test]
fn reads_share_few_requests_and_expire_while_the_leader_is_slow() {
    let (mut drivers, leader) = led();
    let follower = leader % 3 + 1;
    let mut earlier = 0;
    for _ in 0..2 {
        drivers.requested_reads(follower);
        drivers.node_mut(leader).next_turn = drivers.now + 80 * MILLI;
        let mut callers = [1, 900, 900, 900, 1, 900].map(|timeout| {
            let asked = caller(drivers.ask_to_read(follower, timeout * MILLI));
            drivers.run(MILLI, |_| false);
            asked
        });

        let ids = drivers.requested_reads(follower);
        assert!(ids.len() == 4 && ids[0] > earlier, "{ids:?}");
        assert!(ids.is_sorted_by(|one, next| one < next), "{ids:?}");

        drivers.run(60 * MILLI, |_| false);
        let expired = "Deadline Empty Empty Empty Deadline Empty";
        assert_eq!(outcomes(&mut callers), expired);
        let last = drivers.requested_reads(follower);
        assert_eq!(last.len(), 1, "in place of the expired one: {last:?}");

        drivers.run(100 * MILLI, |_| false);
        assert_eq!(outcomes(&mut callers), "Closed Ok Ok Ok Closed Ok");
        earlier = last[0];
    }
}

#[test]
fn a_state_is_confirmed_as_soon_as_the_committed_entries_are_applied() {
    let (mut drivers, leader) = led();
    let node = leader % 3 + 1;
    commit(&mut drivers, leader, "a");
    let committed = drivers.node(leader).context.commit_index();
    let confirmed = |drivers: &Drivers| drivers.node(node).context.confirmed.load(Ordering::Relaxed);

    for applies in [false, true] {
        restart(&mut drivers, &[node]);
        (drivers.node(node).context.confirmed).store(false, Ordering::Relaxed);
        drivers.node_mut(node).next_work = drivers.now + SECOND + 7;
        assert!(!drivers.run(SECOND, confirmed), "nothing is applied");
        assert_eq!(drivers.requested_reads(node).len(), 1);

        if applies {
            let applied = |drivers: &Drivers| drivers.node(node).context.applied_index() >= committed;
            assert!(drivers.run(SECOND, applied) && confirmed(&drivers));
            drivers.run(SECOND / 2, |_| false);
            assert_eq!(drivers.requested_reads(node), [0; 0]);
        }

        drivers.stop(node);
        drivers.start(node);
        assert_eq!(drivers.node(node).driver.log().closed_cleanly(), applies);
    }
}

/// The request or its answer may be lost.
#[test]
fn a_request_to_confirm_a_state_is_repeated_every_other_heartbeat() {
    let (mut drivers, leader) = led();
    let node = leader % 3 + 1;
    let confirmed = |drivers: &Drivers| drivers.node(node).context.confirmed.load(Ordering::Relaxed);
    let turn = |drivers: &mut Drivers, millis| {
        drivers.node(node).context.inbox.request_turn();
        drivers.run(millis * MILLI, |_| false);
        drivers.requested_reads(node).len()
    };
    commit(&mut drivers, leader, "a");
    drivers.requested_reads(node);
    drivers.node_mut(leader).next_turn = drivers.now + 130 * MILLI;
    (drivers.node(node).context.confirmed).store(false, Ordering::Relaxed);
    let requests = [99, 1, 10].map(|millis| turn(&mut drivers, millis));
    assert_eq!(requests, [1, 0, 1]);
    assert!(!confirmed(&drivers) && drivers.run(100 * MILLI, confirmed));
}

#[test]
fn each_leader_proposes_what_is_due_after_a_second_and_then_a_hundred_times_a_second() {
    let (mut drivers, first) = led();
    commit(&mut drivers, first, "due");
    for leader in [first % 3 + 1, first] {
        let former = drivers.leader().expect("a leader");
        drivers.transfer(former, Some(leader));
        drivers.run(SECOND / 10, |_| false);
        let before = drivers.applied(leader).len();
        drivers.run(SECOND * 8 / 10, |_| false);
        assert_eq!(drivers.applied(leader).len(), before);

        drivers.run(SECOND / 4, |_| false);
        let before = drivers.applied(leader).len();
        drivers.run(SECOND, |_| false);
        assert_eq!(drivers.applied(leader).len(), before + 100);

        let due = drivers.applied(leader).pop().expect("a command");
        let log_time = drivers.node(leader).applied().time_us;
        assert_eq!(due, format!("due {log_time}"));
    }
}

#[test]
fn a_lost_command_of_a_timer_is_not_repeated_at_once_and_holds_up_no_later_one() {
    let (mut drivers, leader) = with_leader(Drivers::new(1, SyncPolicy::Sync));
    commit(&mut drivers, leader, "due");
    assert!(drivers.run(2 * SECOND, |drivers| drivers.applied(leader).len() > 5));

    // The applier has proposed the command, and the driver has not taken it yet.
    let inbox = Arc::clone(&drivers.node(leader).context.inbox);
    assert!(drivers.run(SECOND, |_| inbox.enqueue(|queues| queues.proposals.pop().is_some())));
    let before = drivers.applied(leader).len();
    drivers.run(SECOND * 9 / 10, |_| false);
    assert_eq!(drivers.applied(leader).len(), before);
    drivers.run(SECOND / 2, |_| false);
    assert!(drivers.applied(leader).len() > before + 10);
}

#[test]
fn proposals_that_wait_for_a_transfer_are_limited() {
    let (mut drivers, leader) = led();
    for other in (1..=3).filter(|node| *node != leader) {
        drivers.node_mut(other).next_turn = drivers.now + 100 * MILLI;
    }
    drivers.transfer(leader, None);

    let most = drivers.node(leader).context.options.budgets.queued;
    let ask = |drivers: &Drivers| {
        let (reply, answer) = oneshot::channel::<Result<usize, _>>();
        drivers.propose_with(leader, "", reply, 10 * MILLI);
        answer
    };

    let mut answers: Vec<_> = (0..most + 2).map(|_| ask(&drivers)).collect();
    drivers.run(20 * MILLI, |_| false);
    let mut beyond: Vec<_> = answers.drain(most..).map(caller).collect();
    assert_eq!(outcomes(&mut beyond), "Overloaded Overloaded");
    let expired = Ok(Err(ProposeError::Deadline));
    assert!(answers.iter_mut().all(|answer| answer.try_recv() == expired));

    let mut next = caller(ask(&drivers));
    drivers.run(20 * MILLI, |_| false);
    assert_eq!(next(), "Deadline", "there is room again");
}

/// The write that fails is an entry or a vote, at a follower or at the leader.
#[test]
fn a_node_whose_log_write_fails_acknowledges_nothing_more_until_its_restart() {
    for (leads, election) in [(false, false), (false, true), (true, false), (true, true)] {
        let (mut drivers, first) = led();
        let broken = if leads { first } else { first % 3 + 1 };
        commit(&mut drivers, first, "a");
        drivers.run(3 * SECOND, |_| false);
        let durable = drivers.node(broken).driver.core().durable();

        drivers.disks[broken as usize - 1].fail_sync(0, SyncFault::Revert);
        if election {
            drivers.transfer(first, Some((first + 1) % 3 + 1));
        } else {
            drivers.propose(first, "b");
        }
        drivers.run(2 * SECOND, |_| false);

        let case = format!("leads: {leads}, election: {election}");
        assert!(failure(&drivers, broken).is_some(), "{case}");
        let leader = drivers.leader().expect("a leader");
        assert_ne!(leader, broken, "{case}");

        commit(&mut drivers, leader, "c");
        drivers.run(SECOND, |_| false);
        let peer = drivers.node(leader).driver.core().peer(broken);
        assert!(peer.expect("a member").match_index <= durable, "{case}");

        restart(&mut drivers, &[broken]);
        let applied = drivers.applied(leader);
        let applied: Vec<_> = applied.iter().map(String::as_str).collect();
        let caught_up = |drivers: &Drivers| equal(drivers, &[1, 2, 3], &applied);
        assert!(drivers.run(5 * SECOND, caught_up), "{case}");
    }
}

/// The paused node still takes itself for the leader as it wakes, and its successor answers its reads.
#[tokio::test(start_paused = true)]
async fn a_paused_leader_that_wakes_after_an_election_is_not_confirmed() {
    let (mut drivers, former) = led();
    let context = Arc::clone(&drivers.node(former).context);
    let node = RaftNode::from_parts(context, mpsc::channel().0);
    let term = node.current_term();
    let mut confirmation = pin!(node.confirm_leadership());
    assert_eq!(at_once(&mut confirmation), None);
    drivers.run(10 * MILLI, |_| false);
    assert_eq!(at_once(confirmation), Some(Ok(term)));

    drivers.node_mut(former).next_turn = Micros::MAX;
    assert!(drivers.run(2 * SECOND, |drivers| drivers.leader() != Some(former)));
    let successor = drivers.leader().expect("a leader");
    commit(&mut drivers, successor, "a");
    assert_eq!(node.leading_term(), Some(term));
    let mut confirmation = pin!(node.confirm_leadership());
    assert_eq!(at_once(&mut confirmation), None);
    let mut read = drivers.ask_to_read(former, SECOND);

    drivers.node_mut(former).next_turn = drivers.now;
    drivers.run(SECOND, |_| false);
    assert_matches!(read.try_recv(), Ok(Ok(_)));
    assert_eq!(node.leader_id(), Some(successor));
    let refusal = Some(Err(LeadershipError::NotLeading(node.leader())));
    assert_eq!(at_once(confirmation), refusal);
    assert_eq!(at_once(node.confirm_leadership()), refusal);
    assert_eq!(node.leading_term(), None);
}
