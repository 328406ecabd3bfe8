//! Streams of proposals, sessions and reads with a consistency, through gRPC.

use std::assert_matches;
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use conveyor_raft::grpc::detail;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::router_client::RouterClient;
use conveyor_raft::proto::watch_response::Told;
use conveyor_raft::proto::{
    Certainty, CloseSessionRequest, Consistency, GetStateRequest, InSession, Invalid, KeepAliveRequest,
    OpenSessionRequest, Overloaded, ProposeBatchRequest, ProposeItem, ProposeRequest, ProposeResponse, ReplicaFailed,
    SessionRefused, SummaryRequest, WatchRequest,
};
use conveyor_raft::quic::ClientRole;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};

use crate::common::clusters::folder;
use crate::support::failing_nodes::held_up;
use crate::support::streams::{Caller, TIMEOUT, item};
use crate::support::{One, certificates, propose, sidecar, tls_client};

fn renew() -> RouterCommand {
    RouterCommand::RenewLease { service_id: "nobody".into() }
}

fn pipeline(version: u64) -> RouterCommand {
    RouterCommand::UpdatePipeline {
        pipeline_id: "p".into(),
        config: version.to_string().into(),
        expected_version: None,
    }
}

fn create() -> RouterCommand {
    RouterCommand::CreatePipeline { pipeline_id: "p".into(), name: String::new(), config: Vec::new() }
}

#[tokio::test]
async fn thousands_of_pending_commands_each_get_their_outcome() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let mut caller = Caller::open(&mut router).await.expect("stream");
    let command = |id: u64| match id % 3 {
        0 => renew(),
        1 => sidecar(&format!("s-{id}")),
        _ => RouterCommand::Noop,
    };
    for message in 0..20 {
        let items = (1..=500).map(|n| message * 500 + n);
        let items = items.map(|id| ProposeItem { timeout_ms: 60_000, ..item(id, command(id)) });
        caller.send(items.collect()).await;
    }
    let (outcomes, end) = caller.finish().await;
    end.expect("it ends well");
    assert_eq!(outcomes.len(), 10_000);
    let mut last = 0;
    for (id, outcome) in outcomes {
        let index = match (id % 3, outcome) {
            (0, Outcome::Rejected(refusal)) => {
                assert_eq!(refusal.reason, "NotFound");
                refusal.index
            }
            (1 | 2, Outcome::Response(response)) => response.index,
            (_, outcome) => panic!("{id}: {outcome:?}"),
        };
        assert!(index > last, "in the order of the stream");
        last = index;
    }
    assert_eq!(one.node.state().await.sidecars.len(), 3334);
    one.stop().await;
}

#[tokio::test]
async fn after_a_command_that_was_not_appended_only_unordered_ones_are() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let mut caller = Caller::open(&mut router).await.expect("stream");
    let unordered = ProposeItem { unordered: true, ..item(4, sidecar("d")) };
    let harmless = ProposeItem { unordered: true, ..item(2, sidecar("")) };
    let items = vec![item(1, sidecar("a")), harmless, item(3, sidecar("c")), unordered, item(5, sidecar(""))];
    caller.send(items).await;
    caller.send(vec![item(6, sidecar("f")), ProposeItem { unordered: true, ..item(7, sidecar("g")) }]).await;
    let (outcomes, end) = caller.finish().await;
    end.expect("it ends well");
    for id in [1, 3, 4, 7] {
        assert_matches!(outcomes[&id], Outcome::Response(_), "{outcomes:?}");
    }
    for id in [2, 5] {
        assert_matches!(outcomes[&id], Outcome::Invalid(_), "{outcomes:?}");
    }
    let Outcome::NotAppended(overtaking) = &outcomes[&6] else {
        panic!("{outcomes:?}");
    };
    assert_eq!(overtaking.certainty(), Certainty::NotApplied);
    let sidecars = &one.node.state().await.sidecars;
    assert!(sidecars.contains_key("g") && !sidecars.contains_key("f"));
    one.stop().await;
}

/// Commands behind one that is refused stay out of the log, for every kind of refusal.
#[tokio::test]
async fn every_refusal_stops_the_commands_behind_it() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let rewind =
        RouterCommand::CommitSourceOffset { source_id: "orders".into(), partition: 0, offset: 0, rewind: true };
    let refused = [
        item(1, sidecar("")),
        item(1, rewind),
        ProposeItem { session: at(0, 1, 1), ..item(1, sidecar("a")) },
        ProposeItem { id: 1, ..ProposeItem::default() },
    ];
    for refused in refused {
        let mut caller = Caller::open(&mut router).await.expect("stream");
        caller.send(vec![refused.clone(), item(2, sidecar("b"))]).await;
        let (outcomes, end) = caller.finish().await;
        end.expect("it ends well");
        let batch = ProposeBatchRequest {
            commands: vec![refused.command.unwrap_or_default(), sidecar("b").into()],
            session: refused.session,
            forward: false,
        };
        let batch = router.propose_batch(batch).await;
        let of_batch = match batch {
            Ok(batch) => batch.into_inner().outcomes,
            // A batch has one session for all its commands, so the whole call is refused for an invalid session.
            Err(status) => {
                assert_eq!(status.code(), Code::InvalidArgument);
                Vec::new()
            }
        };
        let of_batch: Vec<_> = of_batch.into_iter().filter_map(|told| told.outcome).collect();
        for told in [outcomes.into_values().collect(), of_batch] {
            assert_matches!(told[..], [Outcome::Invalid(_), Outcome::NotAppended(_)] | [], "{told:?}");
        }
    }
    assert!(one.node.state().await.sidecars.is_empty());
    one.stop().await;
}

/// The edge finds that out while it collects changes for one message.
#[tokio::test]
async fn a_resumed_watch_tells_that_it_has_caught_up() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let first = propose(&mut router, sidecar("a")).await.expect("applied");
    let request = WatchRequest { from: Some(first.index - 1), ..WatchRequest::default() };
    let watch = router.watch(request).await.expect("a watch");
    let mut watch = watch.into_inner();
    let mut told = Vec::new();
    for _ in 0..3 {
        let next = tokio::time::timeout(TIMEOUT, watch.message()).await;
        let next = next.expect("in time").expect("no error").expect("no end");
        told.push(match next.told {
            Some(Told::Changes(changes)) => ("changes", changes.entries[0].index),
            Some(Told::Progress(progress)) => ("progress", progress.index),
            other => panic!("{other:?}"),
        });
        if told.len() == 1 {
            propose(&mut router, sidecar("b")).await.expect("applied");
        }
    }
    let index = first.index;
    let expected = [("changes", index), ("progress", index), ("changes", index + 1)];
    assert_eq!(told, expected);
    one.stop().await;
}

#[tokio::test]
async fn the_number_of_streams_and_the_size_of_messages_are_limited() {
    let one = One::start_with(|options| options.limits.max_propose_streams = 1).await;
    let mut router = one.router(ClientRole::Writer).await;
    // A stream that is over makes room for another, and for one only.
    let mut next = async || {
        let give_up = Instant::now() + TIMEOUT;
        let mut next = Caller::open(&mut router).await;
        while next.is_err() && Instant::now() < give_up {
            tokio::time::sleep(Duration::from_millis(10)).await;
            next = Caller::open(&mut router).await;
        }
        let refused = Caller::open(&mut router).await.map(drop);
        let refused = refused.expect_err("one too many");
        assert_eq!(refused.code(), Code::ResourceExhausted);
        let told: Overloaded = detail(&refused).expect("detail");
        assert!(told.retry_after_ms > 0 && told.budget == "ProposalStreams");
        next.expect("room")
    };
    let mut caller = next().await;
    caller.send(vec![item(1, RouterCommand::Noop)]).await;
    let many = (0..4097).map(|id| item(id + 10, RouterCommand::Noop));
    caller.send(many.collect()).await;
    let (outcomes, end) = caller.rest().await;
    assert_eq!(outcomes.len(), 1, "what is under way is answered");
    let status = end.expect_err("too many items");
    assert_eq!(status.code(), Code::InvalidArgument);
    let invalid: Invalid = detail(&status).expect("detail");
    assert_eq!(invalid.field, "items");

    let mut caller = next().await;
    let large =
        RouterCommand::CreatePipeline { pipeline_id: "p".into(), name: String::new(), config: vec![b'x'; 1 << 20] };
    caller.send((0..5).map(|id| item(id, large.clone())).collect()).await;
    let (_, end) = caller.rest().await;
    let status = end.expect_err("too large");
    assert_eq!(status.code(), Code::InvalidArgument);
    let invalid: Invalid = detail(&status).expect("detail");
    assert_eq!(invalid.field, "message");
    one.stop().await;
}

#[tokio::test]
async fn closing_an_edge_ends_its_streams() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let mut caller = Caller::open(&mut router).await.expect("stream");
    caller.send(vec![item(1, RouterCommand::Noop)]).await;
    // The edge waits 3 s at most for its calls to end, and need not here.
    let begun = Instant::now();
    let (closed, (outcomes, end)) = tokio::join!(one.edge.shutdown(), caller.rest());
    let () = closed;
    assert!(begun.elapsed() < Duration::from_secs(3));
    let status = end.expect_err("it is cut off");
    assert_eq!(status.code(), Code::Unavailable);
    let failed: ReplicaFailed = detail(&status).expect("detail");
    assert_eq!(failed.certainty(), Certainty::NotApplied);
    assert!(outcomes.len() <= 1);
    one.node.shutdown().await;
}

#[tokio::test]
async fn a_closed_node_refuses_each_command_of_a_stream() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let mut caller = Caller::open(&mut router).await.expect("stream");
    one.node.shutdown().await;
    caller.send(vec![item(1, RouterCommand::Noop), item(2, RouterCommand::Noop)]).await;
    let (outcomes, end) = caller.finish().await;
    end.expect("it ends well");
    assert_matches!(outcomes[&1], Outcome::ReplicaFailed(_), "{outcomes:?}");
    assert_matches!(outcomes[&2], Outcome::NotAppended(_), "{outcomes:?}");
    one.edge.shutdown().await;
}

async fn open(router: &mut RouterClient<Channel>) -> u64 {
    let opened = router.open_session(OpenSessionRequest::default()).await;
    opened.expect("opened").into_inner().session
}

fn at(session: u64, seq: u64, floor: u64) -> Option<InSession> {
    Some(InSession { session, seq, floor })
}

async fn in_session(
    router: &mut RouterClient<Channel>,
    session: Option<InSession>,
    command: RouterCommand,
) -> Result<ProposeResponse, Status> {
    let request = ProposeRequest { command: Some(command.into()), session, forward: false };
    Ok(router.propose(request).await?.into_inner())
}

fn refusal(status: &Status) -> (String, Certainty) {
    assert_eq!(status.code(), Code::FailedPrecondition, "{status:?}");
    let refused: SessionRefused = detail(status).expect("detail");
    let certainty = refused.certainty();
    (refused.reason, certainty)
}

#[tokio::test]
async fn a_command_repeated_in_a_session_is_applied_once() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    propose(&mut router, create()).await.expect("created");
    let session = open(&mut router).await;
    let first = in_session(&mut router, at(session, 1, 1), pipeline(7)).await;
    let first = first.expect("applied");
    assert!(!first.duplicate);
    // Another one between: applied a second time, the first would show.
    in_session(&mut router, at(session, 2, 1), pipeline(8)).await.expect("applied");
    let again = in_session(&mut router, at(session, 1, 1), pipeline(7)).await;
    let again = again.expect("remembered");
    assert_eq!((again.duplicate, again.index), (true, first.index));
    assert_eq!(again.answer, first.answer);

    // A batch and a stream go on with the same numbers.
    let request = ProposeBatchRequest {
        commands: [pipeline(8), pipeline(9)].map(Into::into).into(),
        session: at(session, 2, 2),
        ..ProposeBatchRequest::default()
    };
    let batch = router.propose_batch(request).await.expect("batch");
    let duplicates: Vec<_> = batch.into_inner().outcomes;
    let duplicates = duplicates.into_iter().map(|outcome| match outcome.outcome {
        Some(Outcome::Response(response)) => response.duplicate,
        outcome => panic!("{outcome:?}"),
    });
    assert_eq!(duplicates.collect::<Vec<_>>(), [true, false]);
    let mut caller = Caller::open(&mut router).await.expect("stream");
    let numbered = |id, session, command| ProposeItem { session, ..item(id, command) };
    let items = vec![
        numbered(1, at(session, 3, 2), pipeline(9)),
        numbered(2, at(session, 4, 2), pipeline(10)),
        numbered(3, at(session, 4, 2), pipeline(10)),
        numbered(4, at(session, 1, 0), pipeline(7)),
        numbered(5, at(session, 20_000, 2), pipeline(11)),
    ];
    caller.send(items).await;
    let (outcomes, end) = caller.finish().await;
    end.expect("it ends well");
    let duplicate = |id: u64| match &outcomes[&id] {
        Outcome::Response(response) => response.duplicate,
        outcome => panic!("{outcome:?}"),
    };
    assert_eq!([1, 2, 3].map(duplicate), [true, false, true]);
    let refused = |id: u64| match &outcomes[&id] {
        Outcome::SessionRefused(refused) => (refused.reason.as_str(), refused.floor),
        outcome => panic!("{outcome:?}"),
    };
    assert_eq!(refused(4), ("Stale", 2));
    assert_eq!(refused(5), ("TooFarAhead", 2));
    let version = one.node.state().await.pipelines["p"].version;
    assert_eq!(version, 5, "each of four updates once");
    one.stop().await;
}

#[tokio::test]
async fn session_refusals_state_their_certainty() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    let session = open(&mut router).await;
    let noop = RouterCommand::Noop;
    in_session(&mut router, at(session, 5, 5), noop.clone()).await.expect("applied");
    let status = in_session(&mut router, at(session, 4, 4), noop.clone()).await;
    let stale = refusal(&status.expect_err("below the floor"));
    assert_eq!(stale, ("Stale".to_owned(), Certainty::Unknown));
    let status = in_session(&mut router, at(session, 20_000, 5), noop.clone()).await;
    let ahead = refusal(&status.expect_err("too far"));
    assert_eq!(ahead, ("TooFarAhead".to_owned(), Certainty::NotApplied));

    let request = CloseSessionRequest { session, forward: false };
    router.close_session(request).await.expect("closed");
    for expired in [
        router.close_session(request).await.map(drop),
        in_session(&mut router, at(session, 6, 6), noop.clone()).await.map(drop),
    ] {
        let expired = refusal(&expired.expect_err("it is gone"));
        assert_eq!(expired, ("Expired".to_owned(), Certainty::Unknown));
    }
    for (wrong, field) in
        [(at(0, 1, 1), "session.session"), (at(session, 0, 0), "session.seq"), (at(session, 1, 2), "session.floor")]
    {
        let status = in_session(&mut router, wrong, noop.clone()).await;
        let invalid: Invalid = detail(&status.expect_err("invalid")).expect("detail");
        assert_eq!(invalid.field, field);
    }
    one.stop().await;
}

#[tokio::test]
async fn reads_reflect_the_requested_consistency() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Writer).await;
    for n in 0..20 {
        let index = propose(&mut router, sidecar(&format!("s-{n}"))).await;
        let index = index.expect("applied").index;
        for (consistency, at_least_index) in [
            (Consistency::Unspecified, index),
            (Consistency::AtLeastIndex, index),
            (Consistency::Lease, 0),
            (Consistency::Linearizable, 0),
        ] {
            let consistency = consistency as i32;
            let request = SummaryRequest { at_least_index, consistency };
            let summary = router.summary(request).await.expect("read").into_inner();
            assert!(summary.index >= index, "{consistency}");
            let request = GetStateRequest { at_least_index, consistency };
            let mut state = router.get_state(request).await.expect("read").into_inner();
            let part = state.message().await.expect("part").expect("one");
            assert!(part.index >= index);
        }
    }
    for consistency in [Consistency::Local, Consistency::Lease, Consistency::Linearizable] {
        let request = SummaryRequest { at_least_index: 1, consistency: consistency as i32 };
        let status = router.summary(request).await.expect_err("both");
        assert_eq!(status.code(), Code::InvalidArgument);
    }
    one.node.shutdown().await;
    let mut request = Request::new(SummaryRequest { at_least_index: 0, consistency: Consistency::Linearizable as i32 });
    request.set_timeout(Duration::from_secs(2));
    let status = router.summary(request).await.expect_err("stopped");
    assert_eq!(status.code(), Code::Unavailable);
    detail::<ReplicaFailed>(&status).expect("detail");
    one.edge.shutdown().await;
}

#[tokio::test]
async fn readers_neither_stream_nor_open_sessions() {
    let one = One::start().await;
    let mut router = one.router(ClientRole::Reader).await;
    let stream = Caller::open(&mut router).await.map(drop);
    let open = router.open_session(OpenSessionRequest::default()).await.map(drop);
    let close = CloseSessionRequest { session: 1, forward: false };
    let close = router.close_session(close).await.map(drop);
    let keep = KeepAliveRequest { session: 1, forward: false };
    let keep = router.keep_alive(keep).await.map(drop);
    for refused in [stream, open, keep, close] {
        assert_eq!(refused.expect_err("refused").code(), Code::PermissionDenied);
    }
    // A rewind needs more than a writer, on a stream too.
    let mut router = one.router(ClientRole::Writer).await;
    let mut caller = Caller::open(&mut router).await.expect("stream");
    let rewind =
        RouterCommand::CommitSourceOffset { source_id: "orders".into(), partition: 0, offset: 0, rewind: true };
    caller.send(vec![item(1, rewind)]).await;
    let (outcomes, _) = caller.finish().await;
    assert_matches!(&outcomes[&1], Outcome::Invalid(why) if why.field == "rewind");
    one.stop().await;
}

/// Sends commands on a new stream, and returns once the edge has started the first one.
async fn begin(router: &mut RouterClient<Channel>, count: u64) -> Caller {
    let mut caller = Caller::open(router).await.expect("stream");
    // The refusal of an item without a command leaves together with the start of its neighbour.
    let mut items = vec![ProposeItem { unordered: true, ..ProposeItem::default() }];
    items.extend((1..=count).map(|id| ProposeItem { timeout_ms: 60_000, ..item(id, RouterCommand::Noop) }));
    caller.send(items).await;
    caller.answers.message().await.expect("a refusal");
    caller
}

#[tokio::test]
async fn a_quiet_caller_waits_behind_few_commands_of_the_streams_and_batches_of_a_busy_one() {
    let certs = certificates();
    let dir = folder();
    let (node, held) = held_up(&certs, &dir).await;
    let one = One::over(node, certs, dir, |_| {}).await;
    let router_of = async |name| {
        let pair = one.certs.ca.issue_client(ClientRole::Writer, name).expect("a certificate");
        let channel = tls_client::channel(&one.certs, Some(&pair), one.edge.local_addr().expect("over TCP")).await;
        RouterClient::new(channel.expect("TLS"))
    };
    let mut busy = router_of("busy").await;
    let mut quiet = router_of("quiet").await;
    let before = propose(&mut quiet, RouterCommand::Noop).await.expect("applied").index;

    held.hold().await;
    let first = begin(&mut busy, 1000).await;
    let mut batch =
        Request::new(ProposeBatchRequest { commands: vec![RouterCommand::Noop.into(); 1000], ..Default::default() });
    batch.set_timeout(TIMEOUT);
    let mut batcher = busy.clone();
    let batch = tokio::spawn(async move { batcher.propose_batch(batch).await });
    // By the time that this has started, the edge has read the batch on the same connection.
    let second = begin(&mut busy, 1000).await;
    let single = begin(&mut quiet, 1).await;
    held.let_go();

    let outcome = single.finish().await.0.remove(&1);
    let Some(Outcome::Response(response)) = outcome else { panic!("{outcome:?}") };
    assert!(response.index - before <= 2 * 256 + 4, "it was command {}", response.index - before);

    for flood in [first, second] {
        assert_eq!(flood.finish().await.0.len(), 1000);
    }
    batch.await.expect("no panic").expect("it is answered");
    one.stop().await;
}
