//! The handle without a driver: the test publishes the status, reads the inbox and answers.

mod replies;
mod rounds;

use std::assert_matches;
use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::watching::at_once;
use crate::config::limits;
use crate::core::{Configuration, RaftRole};
use crate::entry::frame;
use crate::error::{Certainty, ChangeError, LeaderHint, ProposeError};
use crate::error::{LeadershipError, ReadError, SnapshotError, TransferError, WaitError};
use crate::network::{Forward, ForwardOutcome, NetworkEvent, PeerAddress, RaftNetwork, Unsent};
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::apply::replica_state::ReplicaState;
use crate::node::context::ContextParts;
use crate::node::handle::members::member_info;
use crate::node::inbox::{Queues, Request};
use crate::node::options::NodeOptions;
use crate::node::proposal::envelope::{self, InSession, encode};
use crate::node::proposal::system_entry::SystemEntry;
use crate::node::start::one_thread::simulated_context;
use crate::node::{ChangeOptions, PeerStatus, PipelineTicket, ProposeOptions, RaftNode};
use crate::node::{ReadConsistency, ReadOptions};
use crate::quic::{RaftTransport, TransportOptions, certs};
use crate::router::{RouterCommand, RouterStateMachine as Router};
use crate::test_recorder::Figures;
use crate::types::{EntryKind, Incarnation, Limit, LogId, NodeId, ReplicaId};

const MINUTE: Duration = Duration::from_secs(60);
const NOOP: RouterCommand = RouterCommand::Noop;

/// Node 2, whose queues take two.
fn undriven() -> RaftNode {
    let certs = certs::generate("test", &[2], &[]).expect("certificates");
    undriven_over(&bind(&certs, 2))
}

/// The transport of a node that belongs to no cluster yet.
fn bind(certs: &certs::GeneratedCerts, node: NodeId) -> RaftTransport {
    let credentials = certs.credentials(node).expect("credentials");
    let (at, incarnation) = (([127, 0, 0, 1], 0), Incarnation([node as u8; 16]));
    let mut options = TransportOptions::new(at.into(), credentials, incarnation);
    (options.facts.blank, options.idle_timeout) = (true, Duration::from_secs(10));
    RaftTransport::bind(options, Arc::new(|_| {})).expect("bound")
}

fn undriven_over(transport: &RaftTransport) -> RaftNode {
    let mut options = NodeOptions::default();
    options.budgets.queued = 2;
    undriven_with(transport, options)
}

fn undriven_with(transport: &RaftTransport, options: NodeOptions) -> RaftNode {
    let me = ReplicaId::new(2, Incarnation([2; 16]));
    let parts = ContextParts { transport: Some(transport.observer()), ..ContextParts::default() };
    let context = simulated_context(me, ReplicaState::new(Router::new()), Default::default(), options, parts);
    RaftNode::from_parts(Arc::new(context), mpsc::channel().0).into_typed()
}

fn follow(node: &RaftNode, leader: Option<NodeId>) {
    let mut published = node.context().published();
    published.leader = leader;
    published.role = match leader {
        Some(2) => RaftRole::Leader,
        _ => RaftRole::Follower,
    };
}

fn take(node: &RaftNode) -> Queues {
    let mut queues = Queues::default();
    node.context().inbox.take(&mut queues);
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
    InSession { session: 9, seq, floor: seq }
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
            let earliest = node.context().clock.after(MINUTE);
            let mut call = pin!(propose(&node, nth, for_a_minute(forward)));
            assert_eq!(at_once(&mut call), refusal.clone().map(Err), "{nth}");
            let mut queued = take(&node).proposals;
            assert_eq!(queued.len(), usize::from(refusal.is_none()), "{nth}");

            if let Some(proposal) = queued.pop() {
                let latest = node.context().clock.after(MINUTE);
                assert!((earliest..=latest).contains(&proposal.deadline), "{nth}");
                assert_eq!(proposal.forward, forward, "{nth}");
                assert_eq!(proposal.permit.is_some(), (nth, leader) == (7, Some(1)));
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
async fn a_session_repeats_a_command_while_that_can_help() {
    use Certainty::{Applied, NotApplied, Unknown};
    let node = undriven();
    follow(&node, Some(2));
    let lost = || ProposeError::Unknown { index: 5, term: 1 };
    let full = |retry_after_ms| ProposeError::Overloaded { limit: Limit::Queue, retry_after_ms };
    let (late, not_kept) = (|| ProposeError::Deadline, || ProposeError::AnswerNotKept);
    let [nowhere, here, there] = [None, Some(2), Some(1)].map(|leader| move || not_leader(leader));

    let mut session = node.new_session(9);
    for (forward, errors, paused_ms, certainty) in [
        (false, vec![lost(), full(70), there()], 80, Unknown),
        (false, vec![nowhere(), here(), there()], 20, NotApplied),
        (true, vec![there(), there(), late()], 20, NotApplied),
        (true, vec![lost(), not_kept()], 10, Applied),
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
async fn a_pipeline_at_a_follower_waits_for_room_by_bytes_until_its_deadline() {
    let node = undriven();
    follow(&node, Some(1));
    let ((pipeline, _outcomes), at) = (node.pipeline(), PipelineTicket::default());
    let submit = |len, forward| {
        let payload = Ok(bytes::Bytes::from(vec![0; len]));
        pipeline.untyped.submit(at, 0, payload, for_a_minute(forward), true)
    };
    let all = limits::MAX_FORWARDS_IN_FLIGHT;
    let used = || all - node.context().forward_permits.available_permits();

    let mut held = Vec::new();
    for (len, total) in [(0, 1), (256, 2), (257, 4), ((4 << 20) - 1024, all)] {
        submit(len, true).await;
        held.extend(take(&node).proposals);
        assert_eq!(used(), total);
    }

    let mut waits = pin!(submit(1, true));
    assert_eq!(at_once(&mut waits), None);
    held.remove(0).answer(Ok(None));
    assert_eq!((at_once(waits), used()), (Some(()), all));

    let begun = Instant::now();
    submit(1, true).await;
    let late = take(&node).proposals;
    assert_eq!((begun.elapsed(), late.len()), (MINUTE, 2));
    assert!(late[1].deadline <= node.context().clock.now() && late[1].permit.is_none());
    assert_eq!(at_once(submit(1, false)), Some(()), "it is not forwarded");

    drop((held, late));
    assert_eq!(used(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_read_waits_for_the_index_of_its_consistency() {
    use ReadConsistency::{AtLeast, Lease, Linearizable, Local};
    let figures = Figures::default();
    let node = metrics::with_local_recorder(&figures, undriven);
    let (context, deadline) = (node.context(), Some(MINUTE));
    let read = async |consistency| {
        let read = node.read_with(ReadOptions { consistency, deadline });
        read.await.map(|applied| applied.id.index)
    };

    let mut applier = Applier::<Router>::alone(node.context_handle());
    for (consistency, lease, asks, last) in [
        (AtLeast(1), None, false, 1),
        (Lease, Some(u64::MAX), false, 2),
        (Linearizable, Some(u64::MAX), true, 3),
        (Lease, Some(context.clock.now()), true, 4),
        (Lease, None, true, 5),
    ] {
        context.set_lease(lease);
        context.set_commit(if asks { last - 1 } else { last });
        let mut call = pin!(read(consistency));
        assert_eq!(at_once(&mut call), None);

        let readers = take(&node).reads;
        assert_eq!(readers.len(), usize::from(asks), "{last}");
        readers.into_iter().for_each(|reader| reader.answer(Ok(last)));
        assert_eq!(at_once(&mut call), None, "{last} is not applied");

        context.set_apply_is_behind(asks, last - 1);
        let runs = vec![frame(LogId::new(1, last), EntryKind::Noop, last, &[])];
        assert_eq!(applier.run(ApplyJob::Entries { runs, last }), Ok(()));
        assert_eq!(take(&node).turn, asks, "a driver that waits is woken");

        // The reader has to wait for the applier's next job too.
        let busy = context.typed_view::<Router>().current();
        assert_eq!(at_once(&mut call), None);
        drop(busy);
        context.typed_view::<Router>().release();
        assert_eq!(at_once(call), Some(Ok(last)));
    }

    context.set_apply_is_behind(true, 4);
    assert!(take(&node).turn, "the applier went on meanwhile");
    assert_eq!([read(Local).await, read(Local).await], [Ok(5), Ok(5)]);

    let full = Some(Err(ReadError::Overloaded { retry_after_ms: 10 }));
    let three = [(); 3].map(|()| at_once(read(Linearizable)));
    assert_eq!(three, [None, None, full]);

    let labels = ["2/at_least", "2/local", "2/lease", "2/linearizable"];
    assert_eq!(labels.map(|label| figures.of("reads_total", label)), [1, 2, 3, 4]);
}

#[tokio::test(start_paused = true)]
async fn calls_end_at_their_deadline_if_the_driver_is_silent() {
    let (node, begun) = (undriven(), Instant::now());
    let (expected, deadline) = (None, Some(MINUTE));
    let changed = node.change_members(Vec::new(), ChangeOptions { expected, deadline });
    assert_eq!(changed.await, Err(ChangeError::Unknown));
    let late = |wanted| Some(WaitError::Deadline { wanted, applied: 0 });
    assert_eq!(node.wait_applied(7, MINUTE).await.err(), late(7));
    let peer = |node| PeerStatus { node, ..PeerStatus::default() };
    node.context().published().awaited = [3, 1, 3].map(peer).into();
    let all = node.status_of_all(MINUTE).await;
    assert!(all.iter().map(|status| status.node_id).eq([1, 2, 3]), "{all:?}");
    assert_eq!(begun.elapsed(), 3 * MINUTE);
    assert_eq!(node.take_snapshot(MINUTE / 600).await, Err(SnapshotError::Deadline));
    assert_eq!((node.leave().await, node.status().leaving), (Ok(None), true));
    follow(&node, Some(2));
    assert_eq!(node.leave().await, Err(TransferError::TimedOut));
}

#[tokio::test]
async fn a_loop_of_refused_commands_at_a_follower_lets_its_task_go_on() {
    let node = undriven();
    follow(&node, None);
    let (pipeline, _outcomes) = node.pipeline();
    let producer = async {
        for _ in 0..1000 {
            pipeline.submit_when_room(PipelineTicket::default(), &NOOP, for_a_minute(true)).await;
        }
    };
    assert_eq!(at_once(pin!(producer)), None);
}

#[tokio::test(start_paused = true)]
async fn a_stop_ends_leadership_and_every_wait() {
    let node = undriven();
    let (context, (heard, answers)) = (node.context(), mpsc::channel());
    follow(&node, Some(2));
    context.leading.send_replace(Some(1));
    let leadership = node.wait_until_leading().await.expect("it leads");
    let mut watch = node.watch_status();

    let [mut forwarded, mut queued] = [(); 2].map(|()| node.submit(NOOP, for_a_minute(true)).expect("queued"));
    let third = node.submit(NOOP, for_a_minute(true)).err();
    assert_matches!(third, Some(ProposeError::Overloaded { .. }));

    let mut named = context.inbox.enqueue(|queues| queues.proposals.remove(0));
    named.id = LogId::new(1, 5);
    (context.forwarded).named(context.forwarded.ticket(), named);
    let [query, forward] = [heard.clone(), heard]
        .map(|heard| Forward::query(Vec::new(), MINUTE, move |outcome| drop(heard.send(outcome))));
    context.inbox.request(Request::Query(1, query));
    let from = context.me;
    (context.inbox).deliver(&mut vec![NetworkEvent::Forward { from, forward }]);

    context.publish_stop();
    context.inbox.close().refuse();
    let (view, status) = (watch.current(), node.status());
    assert_eq!((view.role, view.leader), (RaftRole::Follower, None));
    assert!(status.stopping && at_once(leadership.ended()).is_some());
    let not_kept = ProposeError::AnswerNotKept;
    assert_eq!(at_once(&mut forwarded), Some(Err(not_kept)));
    assert_eq!(at_once(&mut queued), Some(Err(ProposeError::ShuttingDown)));
    let answers: Vec<_> = answers.try_iter().collect();
    assert_eq!(answers, [Err(Unsent), Ok(ForwardOutcome::ShuttingDown)]);
    assert_eq!(node.propose(NOOP).await, Err(ProposeError::ShuttingDown));
    assert_eq!(node.take_snapshot(MINUTE).await, Err(SnapshotError::Stopped));
    assert_eq!(node.skip_entry(1).await, Err(ChangeError::Stopped));
    assert_eq!(node.transfer_within(None, MINUTE).await, Err(TransferError::Stopped));
}

#[test]
fn a_command_that_is_due_is_proposed_and_its_leases_are_counted() {
    let figures = Figures::default();
    let node = metrics::with_local_recorder(&figures, undriven);
    let mut applier = Applier::<Router>::alone(node.context_handle());
    let mut run = |job| assert_eq!(applier.run(job), Ok(()));
    let entry = |last, kind, time_us, payload: &[u8]| {
        let runs = vec![frame(LogId::new(1, last), kind, time_us, payload)];
        ApplyJob::Entries { runs, last }
    };

    let service = RouterCommand::register_service("a", "t", "10.0.0.1:1");
    let service = encode::<Router>(None, &service).expect("a command");
    run(entry(1, EntryKind::Command, 1, &service));

    let time_us = 1 << 40;
    run(ApplyJob::Due { time_us });
    let mut due = take(&node).proposals.pop().expect("it is proposed");
    due.id = LogId::new(1, 2);
    let job = entry(2, due.kind, time_us, &due.payload);
    node.context().pending.add(std::iter::once(due));
    run(job);
    assert_eq!(figures.of("leases_expired_total", "2/service"), 1);

    let open = SystemEntry::OpenSession.encode();
    run(entry(3, EntryKind::System, time_us, &open));
    assert_eq!(node.sessions(), 1);
}

#[test]
fn the_largest_command_is_the_same_in_a_session() {
    for at in [None, Some(numbered(1))] {
        let fits = |len: usize| {
            let write = |out: &mut Vec<u8>| {
                out.append(&mut vec![0; len - envelope::LEN]);
                Ok(())
            };
            envelope::encode_with(at, write).is_ok()
        };
        assert!(fits(limits::MAX_COMMAND) && !fits(limits::MAX_COMMAND + 1));
    }
}

#[tokio::test(start_paused = true)]
async fn a_call_without_options_has_five_seconds() {
    let (node, five) = (undriven(), Duration::from_secs(5));
    let (context, begun) = (node.context(), Instant::now());
    follow(&node, Some(2));

    let earliest = context.clock.after(five);
    at_once(node.read(ReadConsistency::Linearizable));
    at_once(node.propose(NOOP));
    at_once(node.session());
    let Queues { proposals, reads, .. } = take(&node);
    for deadline in [reads[0].deadline, proposals[0].deadline, proposals[1].deadline] {
        assert!((earliest..=context.clock.after(five)).contains(&deadline));
    }
    assert!(!proposals[0].forward && proposals[1].forward, "only a session forwards");

    assert_eq!(node.skip_entry(7).await, Err(ChangeError::Unknown));
    assert_eq!(node.transfer_leadership(Some(3)).await, Err(TransferError::TimedOut));

    // The applier hangs in a command, and there is no view of the one before.
    context.publish_applied(1, 1);
    let handle = node.context_handle();
    let ((held, holds), (end, ends)) = (mpsc::channel(), mpsc::channel::<()>());
    let applier = std::thread::spawn(move || {
        let _current = handle.typed_view::<Router>().current();
        held.send(()).expect("the test waits");
        ends.recv().expect_err("the test ends");
    });
    holds.recv().expect("it holds the state");

    for consistency in [ReadConsistency::Local, ReadConsistency::AtLeast(1), ReadConsistency::AtLeast(2)] {
        assert_eq!(node.read(consistency).await.err(), Some(ReadError::Deadline));
    }
    assert_eq!(begun.elapsed(), 5 * five);

    drop(end);
    applier.join().expect("it ends");
}

#[tokio::test(start_paused = true)]
async fn later_steps_of_a_call_get_only_the_time_that_is_left() {
    let (node, delay) = (undriven(), Duration::from_millis(20));
    let clock = node.context().clock;
    follow(&node, Some(2));
    let (consistency, deadline) = (ReadConsistency::Linearizable, Some(MINUTE));
    let mut read = pin!(node.read_with(ReadOptions { consistency, deadline }));
    let mut session = node.resume_session(9, 1);
    let mut proposes = pin!(session.propose_with(NOOP, for_a_minute(false)));

    assert!(at_once(&mut read).is_none() && at_once(&mut proposes).is_none());
    let (end, mut queues) = (clock.after(MINUTE), take(&node));

    std::thread::sleep(delay);
    queues.proposals.remove(0).abandon();
    assert!(at_once(&mut proposes).is_none());

    sleep(delay).await;
    let before = clock.now();
    assert!(at_once(proposes).is_none());
    let latest = end + (clock.now() - before) + 1000;
    assert!(take(&node).proposals[0].deadline <= latest);

    queues.reads.remove(0).answer(Ok(1));
    let begun = Instant::now();
    assert_eq!(read.await.err(), Some(ReadError::Deadline));
    assert!((MINUTE / 2..MINUTE - delay / 2).contains(&begun.elapsed()));
}

#[tokio::test(start_paused = true)]
async fn a_wait_ends_with_what_it_waits_for_or_with_the_node() {
    let node = undriven();
    let context = node.context();
    context.leading.send_replace(Some(1));
    let first = node.wait_until_leading().await.expect("it leads");
    assert_eq!((first.term(), at_once(first.ended())), (1, None));
    context.leading.send_replace(Some(3));
    assert_eq!(at_once(first.ended()), Some(()), "it leads in another term");
    context.leading.send_replace(None);

    context.publish_applied(5, 5);
    let mut taken = pin!(node.take_snapshot(MINUTE));
    for older in [None, Some(LogId::new(1, 4))] {
        context.published().snapshot = older;
        assert_eq!(at_once(&mut taken), None);
        assert!(matches!(take(&node).requests[..], [Request::Snapshot(5)]));
        context.publish_applied(6, 6);
        sleep(Duration::from_millis(10)).await;
    }
    context.published().snapshot = Some(LogId::new(1, 5));
    assert_eq!(at_once(taken), Some(Ok(LogId::new(1, 5))));

    context.published().failure = Some("it panicked".into());
    assert_eq!(node.take_snapshot(MINUTE).await, Err(SnapshotError::Stopped));
    // Only the state before the failure is left.
    context.typed_view::<Router>().current().hidden = true;
    assert_eq!(node.wait_applied(6, MINUTE).await.err(), Some(WaitError::Stopped));
    let read = node.read(ReadConsistency::AtLeast(6)).await;
    assert_matches!(read, Err(ReadError::Failed(_)));

    let mut all = pin!(async {
        let (leader, leads) = (node.wait_for_leader(), node.wait_until_leading());
        let read = node.read(ReadConsistency::AtLeast(7));
        let (leader, leads, read, ()) = tokio::join!(leader, leads, read, node.shutdown());
        (leader.err(), leads.err(), read.err())
    });
    assert_eq!(at_once(&mut all), None);
    context.stopped.send_replace(true);
    let stopped = || Some(WaitError::Stopped);
    assert_eq!(at_once(all), Some((stopped(), stopped(), Some(ReadError::Stopped))));
}

#[test]
fn a_connected_node_waits_unless_its_own_directory_is_a_member_or_was_removed() {
    let certs = certs::generate("test", &[2, 3], &[]).expect("certificates");
    let (own, mut other) = (bind(&certs, 2), bind(&certs, 3));
    let (node, begun) = (undriven_over(&own), Instant::now());
    other.set_peers(&[PeerAddress { node: 2, incarnation: None, address: own.local_addr().to_string() }]);
    while node.waiting_nodes().is_empty() {
        assert!(begun.elapsed() < MINUTE / 2, "node 3 does not connect");
        std::thread::sleep(Duration::from_millis(5));
    }

    for (incarnation, waits) in [(3, 0), (4, 1)] {
        let who = ReplicaId::new(3, Incarnation([incarnation; 16]));
        let mut known = [(); 3].map(|()| Configuration::default());
        known[0].incoming.push(member_info(who, &Default::default()));
        known[1].learners.push(member_info(who, &Default::default()));
        known[2].tombstones.push(who);
        for configuration in known {
            node.context().published().configuration = Some(Arc::new(configuration));
            assert_eq!(node.waiting_nodes().len(), waits, "{:?}", node.membership());
        }
    }
}

#[tokio::test(start_paused = true)]
async fn only_a_quorum_confirms_leadership_and_only_within_one_term() {
    let node = undriven();
    let context = node.context();
    context.published().role = RaftRole::Leader;
    let not_leading = Err(LeadershipError::NotLeading(node.leader()));
    let early = at_once(node.confirm_leadership());
    assert_eq!(early, Some(not_leading.clone()), "it has applied nothing");

    context.set_lease(Some(u64::MAX));
    for (answer, term_afterwards, expected) in
        [(Ok(0), 1, Ok(1)), (Ok(0), 3, not_leading), (Err(ReadError::Deadline), 1, Err(ReadError::Deadline.into()))]
    {
        context.leading.send_replace(Some(1));
        let mut confirmation = pin!(node.confirm_leadership());
        assert_eq!(at_once(&mut confirmation), None, "the lease does not count");
        context.leading.send_replace(Some(term_afterwards));
        take(&node).reads.remove(0).answer(answer);
        assert_eq!(confirmation.await, expected);
    }
}
