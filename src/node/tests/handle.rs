//! The handle without a driver: the test publishes the status, reads the inbox and answers.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::watching::{Figures, at_once};
use crate::core::RaftRole;
use crate::error::{Certainty, ChangeError, LeaderHint, ProposeError, SessionRefusal};
use crate::error::{TransferError, WaitError};
use crate::network::{Forward, ForwardOutcome, NetworkEvent, Unsent};
use crate::node::clock::Clock;
use crate::node::context::NodeContext;
use crate::node::envelope::{InSession, encode};
use crate::node::inbox::{Queues, Request};
use crate::node::one_thread::CLUSTER;
use crate::node::replica_state::ReplicaState;
use crate::node::{PipelineTicket, ProposeOptions, RaftNode};
use crate::quic::{RaftTransport, TransportOptions, certs};
use crate::router::{RouterCommand, RouterResponse, RouterStateMachine as Router};
use crate::types::{Incarnation, LogId, NodeId, ReplicaId};

const MINUTE: Duration = Duration::from_secs(60);
const NOOP: RouterCommand = RouterCommand::Noop;

/// Node 2, whose queues take two.
fn undriven() -> RaftNode {
    let certs = certs::generate("test", &[2], &[]).expect("certificates");
    let credentials = certs.credentials(2).expect("credentials");
    let (me, at) = (ReplicaId::new(2, Incarnation([2; 16])), ([127, 0, 0, 1], 0));
    let options = TransportOptions::new(at.into(), credentials, me.incarnation);
    let transport = RaftTransport::bind(options, Arc::new(|_| {})).expect("bound");
    let (clock, inbox, start) = (Clock::start(), Arc::default(), Default::default());
    let state = ReplicaState::new(Router::new());
    let mut shared = NodeContext::new(me, CLUSTER, at.into(), clock, inbox, state, start);
    shared.budgets.queued = 2;
    RaftNode::from_parts(Arc::new(shared), mpsc::channel().0, transport.observer())
}

fn follow(node: &RaftNode, leader: Option<NodeId>) {
    let mut published = node.shared().published();
    published.leader = leader;
    published.role = match leader {
        Some(2) => RaftRole::Leader,
        _ => RaftRole::Follower,
    };
}

fn take(node: &RaftNode) -> Queues<RouterResponse> {
    let mut queues = Queues::default();
    node.shared().inbox.take(&mut queues);
    queues
}

fn for_a_minute(forward: bool) -> ProposeOptions {
    let deadline = Some(MINUTE);
    ProposeOptions { deadline, forward }
}

fn not_leader(node: Option<NodeId>) -> ProposeError {
    let hint = LeaderHint::default();
    ProposeError::NotLeader(LeaderHint { node, ..hint })
}

fn numbered(seq: u64) -> InSession {
    InSession {
        session: 9,
        seq,
        floor: seq,
    }
}

/// Proposes in the `nth` of eight ways.
async fn propose(node: &RaftNode, nth: usize, options: ProposeOptions) -> Result<(), ProposeError> {
    let ((pipeline, mut outcomes), ticket) = (node.pipeline(), PipelineTicket::default());
    match nth {
        0 => return node.open_session(options).await.map(drop),
        1 => return node.close_session(1, options).await,
        2 => return node.keep_session(1, options).await,
        3 => return node.propose_with(NOOP, options).await.map(drop),
        4 => return node.submit(NOOP, options)?.await.map(drop),
        5 => return node.propose_in(numbered(1), NOOP, options).await.map(drop),
        6 => pipeline.submit(ticket, &NOOP, options),
        _ => pipeline.submit_when_room(ticket, &NOOP, options).await,
    }
    let mut all = Vec::new();
    outcomes.receive(&mut all, 1).await;
    all.remove(0).1.map(drop)
}

#[tokio::test(start_paused = true)]
async fn every_way_to_propose_keeps_its_options_and_is_counted_once() {
    let figures = Figures::default();
    let _recorder = metrics::set_default_local_recorder(&figures);
    let node = undriven();
    let mut count = 0;
    for (leader, forward, refusal) in [
        (Some(2), false, None),
        (Some(2), true, None),
        (Some(1), true, None),
        (Some(1), false, Some(not_leader(Some(1)))),
        (None, true, Some(not_leader(None))),
    ] {
        follow(&node, leader);
        for nth in 0..8 {
            tokio::task::yield_now().await;
            let earliest = node.shared().clock.after(MINUTE);
            let mut call = pin!(propose(&node, nth, for_a_minute(forward)));
            assert_eq!(at_once(&mut call), refusal.clone().map(Err), "{nth}");
            let mut queued = take(&node).proposals;
            assert_eq!(queued.len(), usize::from(refusal.is_none()), "{nth}");
            if let Some(proposal) = queued.pop() {
                let latest = node.shared().clock.after(MINUTE);
                assert!((earliest..=latest).contains(&proposal.deadline), "{nth}");
                assert_eq!(proposal.forward, forward, "{nth}");
                assert_eq!(proposal.waits_for_room(), (nth, leader) == (7, Some(1)));
                proposal.answer(Err(ProposeError::Deadline));
                assert_eq!(at_once(call), Some(Err(ProposeError::Deadline)), "{nth}");
            }
            count += 1;
            assert_eq!(figures.of("propose_duration_seconds", 2), count, "{nth}");
        }
    }
    let commands = ["OpenSession", "CloseSession", "KeepAlive", "Noop"];
    for (command, ways) in commands.into_iter().zip([1, 1, 1, 5]) {
        let counted = |outcome| figures.of("proposals_total", format!("2/{command}/{outcome}"));
        let counted = ["deadline", "not_leader"].map(counted);
        assert_eq!(counted, [3 * ways, 2 * ways], "{command}");
    }
}

#[tokio::test(start_paused = true)]
async fn f4_a_session_repeats_a_command_while_that_can_help() {
    use Certainty::{Applied, NotApplied, Unknown};
    let node = undriven();
    follow(&node, Some(2));
    let lost = || ProposeError::Unknown { index: 5, term: 1 };
    let full = |retry_after_ms| ProposeError::Overloaded {
        budget: "",
        retry_after_ms,
    };
    let (late, not_kept) = (|| ProposeError::Deadline, SessionRefusal::AnswerNotKept);
    let [nowhere, here, there] = [None, Some(2), Some(1)].map(|it| move || not_leader(it));
    let mut session = node.resume_session(9, 1);
    for (forward, errors, paused_ms, certainty) in [
        (false, vec![lost(), full(70), there()], 80, Unknown),
        (false, vec![nowhere(), here(), there()], 20, NotApplied),
        (true, vec![there(), there(), late()], 20, NotApplied),
        (true, vec![lost(), not_kept.into()], 10, Applied),
        (true, vec![full(61_000)], 0, NotApplied),
    ] {
        let (begun, seq) = (Instant::now(), session.next());
        let mut call = pin!(session.propose_with(NOOP, for_a_minute(forward)));
        let mut script = errors.iter();
        let error = loop {
            if let Some(result) = at_once(&mut call) {
                break result.expect_err("no attempt succeeds");
            }
            let Some(attempt) = take(&node).proposals.pop() else {
                sleep(Duration::from_millis(10)).await;
                continue;
            };
            let payload = encode::<Router>(Some(numbered(seq)), &NOOP).expect("a command");
            assert_eq!((&attempt.payload, attempt.forward), (&payload, forward));
            attempt.answer(Err(script.next().expect("no more attempts").clone()));
        };
        assert_eq!((script.len(), Some(&error.cause)), (0, errors.last()));
        assert_eq!((error.seq, error.certainty), (seq, certainty));
        assert_eq!(begun.elapsed().as_millis(), paused_ms, "{errors:?}");
    }
    assert_eq!(session.next(), 6);
}

#[tokio::test(start_paused = true)]
async fn f5_a_stop_ends_leadership_and_every_wait() {
    let node = undriven();
    let (shared, (heard, answers)) = (node.shared(), mpsc::channel());
    follow(&node, Some(2));
    shared.leading.send_replace(Some(1));
    let leadership = node.wait_until_leading().await.expect("it leads");
    let mut watch = node.watch_status();
    let [mut forwarded, mut queued] =
        [(); 2].map(|()| node.submit(NOOP, for_a_minute(true)).expect("queued"));
    let third = node.submit(NOOP, for_a_minute(true)).err();
    assert!(matches!(third, Some(ProposeError::Overloaded { .. })));
    let mut named = shared.inbox.put(|queues| queues.proposals.remove(0));
    named.id = LogId::new(1, 5);
    (shared.forwarded).answered(shared.forwarded.sending(), Some(named));
    let [query, forward] = [heard.clone(), heard]
        .map(|heard| Forward::query(&[], MINUTE, move |it| drop(heard.send(it))));
    shared.inbox.request(Request::Query(1, query));
    let from = shared.me;
    (shared.inbox).deliver(&mut vec![NetworkEvent::Forward { from, forward }]);

    shared.publish_stop();
    shared.inbox.close().refuse();
    let (view, status) = (watch.current(), node.status());
    assert_eq!((view.role, view.leader), (RaftRole::Follower, None));
    assert!(status.stopping && at_once(leadership.ended()).is_some());
    let not_kept = SessionRefusal::AnswerNotKept.into();
    assert_eq!(at_once(&mut forwarded), Some(Err(not_kept)));
    assert_eq!(at_once(&mut queued), Some(Err(ProposeError::ShuttingDown)));
    let answers: Vec<_> = answers.try_iter().collect();
    assert_eq!(answers, [Err(Unsent), Ok(ForwardOutcome::ShuttingDown)]);
    assert_eq!(node.propose(NOOP).await, Err(ProposeError::ShuttingDown));
    assert_eq!(node.take_snapshot(MINUTE).await, Err(WaitError::Stopped));
    assert_eq!(node.skip_entry(1).await, Err(ChangeError::Stopped));
    assert_eq!(
        node.hand_over(None, MINUTE).await,
        Err(TransferError::Stopped)
    );
}
