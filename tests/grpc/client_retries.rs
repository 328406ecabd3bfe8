//! Calls of the Rust client against scripted nodes: what it keeps and forgets from one attempt to the next.

use std::time::Duration;

use conveyor_raft::RouterCommand::Noop;
use conveyor_raft::client::{Client, Session, UploadOptions, upload_backup};
use conveyor_raft::grpc::connect;
use conveyor_raft::node::ReadConsistency::Local;
use conveyor_raft::node::WatchOptions;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::{
    Certainty, GetUploadResponse, GroupRecord, ItemOutcome, KeepAliveResponse, ListGroupsRequest,
    ListGroupsResponse, NotLeader, OpenSessionResponse, ProposeBatchResponse, ProposeOutcome,
    ProposeStreamRequest, ProposeStreamResponse, SessionRefused, SnapshotChunk, SnapshotMetadata,
    StatePart, StateRecord,
};
use tokio::join;
use tokio::time::Instant;
use tonic::Status;

use crate::support::scripted::{Call, Scripted, assert_idle, in_time};

pub(crate) async fn session(nodes: &mut Scripted, client: &Client) -> Session {
    let (session, ()) = join!(client.open_session(), async {
        let opened = OpenSessionResponse { session: 1 };
        nodes.call("OpenSession").await.send(&opened);
    });
    session.expect("a session")
}

/// The ids of the next `count` commands of a stream.
pub(crate) async fn commands(stream: &mut Call, count: usize) -> Vec<u64> {
    stream.accept();
    let mut ids = Vec::new();
    while ids.len() < count {
        let message: ProposeStreamRequest = stream.read().await;
        ids.extend(message.items.iter().map(|item| item.id));
    }
    assert_eq!(ids.len(), count);
    ids
}

pub(crate) fn settle(stream: &mut Call, id: u64, outcome: Outcome) {
    let outcome = Some(outcome);
    let outcome = Some(ProposeOutcome { outcome });
    let outcomes = vec![ItemOutcome { id, outcome }];
    stream.send(&ProposeStreamResponse { outcomes });
}

pub(crate) async fn settle_next(stream: &mut Call, outcome: Outcome) {
    let id = commands(stream, 1).await[0];
    settle(stream, id, outcome);
}

pub(crate) fn applied() -> Outcome {
    Outcome::Response(Default::default())
}

pub(crate) fn leader_is(endpoint: &str) -> Outcome {
    Outcome::NotLeader(NotLeader {
        leader_endpoint: endpoint.to_owned(),
        ..NotLeader::default()
    })
}

/// Such a connection may be dead without an error, and every further attempt on it would be lost too.
#[tokio::test(start_paused = true)]
async fn every_call_is_repeated_on_a_new_connection_after_silence() {
    let methods = "ProposeStream ProposeBatch OpenSession Summary GetState ListGroups Watch";
    for method in methods.split(' ') {
        let mut nodes = Scripted::start(1);
        let client = nodes.client();
        let session = session(&mut nodes, &client).await;
        let fails = async || match method {
            "ProposeStream" => session.propose(Noop).await.is_err(),
            "ProposeBatch" => session.propose_batch(vec![Noop]).await.expect("sent")[0].is_err(),
            "OpenSession" => client.open_session().await.is_err(),
            "Summary" => client.summary(Local).await.is_err(),
            "GetState" => client.state(Local).await.is_err(),
            "ListGroups" => client.list_groups(Local).all().await.is_err(),
            _ => client.watch(WatchOptions::default()).next().await.is_err(),
        };
        for _ in 0..2 {
            let (failed, ()) = join!(in_time(method, fails()), async {
                let mut silent = nodes.call(method).await;
                silent.accept();
                let again = nodes.call(method).await;
                assert!(again.connections > silent.connections, "{method}");
                again.fail(Status::permission_denied("enough"));
            });
            assert!(failed, "{method}");
            assert_idle(&client);
        }
    }
}

#[tokio::test(start_paused = true)]
async fn commands_follow_each_new_leader_at_once_and_no_outdated_hint() {
    let mut nodes = Scripted::start(3);
    let (client, endpoints) = (nodes.client(), nodes.endpoints.clone());
    let mut stream = None;
    // Enough changes for pauses that are never reset to show.
    for to in [2, 1, 0].repeat(3) {
        let (a, b, new) = join!(client.propose(Noop), client.propose(Noop), async {
            let mut old = match stream.take() {
                Some(old) => old,
                None => nodes.call("ProposeStream").await,
            };
            let (ids, begun) = (commands(&mut old, 2).await, Instant::now());
            settle(&mut old, ids[0], leader_is(&endpoints[to]));
            let mut new = nodes.call("ProposeStream").await;
            assert_eq!(new.node, to);
            assert!(begun.elapsed() < Duration::from_millis(100));
            settle_next(&mut new, applied()).await;
            // A late refusal of the old leader says nothing about the new one.
            settle(&mut old, ids[1], leader_is(&endpoints[(to + 2) % 3]));
            settle_next(&mut new, applied()).await;
            new
        });
        a.and(b).expect("applied");
        stream = Some(new);
    }
    // A hint at a node that is down is followed only once.
    let mut old = stream.expect("a stream");
    let (answer, ()) = join!(client.propose(Noop), async {
        settle_next(&mut old, leader_is(&format!("{}-down", endpoints[0]))).await;
        settle_next(&mut nodes.call("ProposeStream").await, applied()).await;
    });
    answer.expect("applied");
    assert_idle(&client);
}

/// The node that refuses cannot know what became of an earlier attempt.
#[tokio::test(start_paused = true)]
async fn a_command_whose_outcome_was_unknown_is_never_reported_as_not_applied() {
    let expired = Outcome::SessionRefused(SessionRefused::default());
    let unknown = Outcome::Unknown(Default::default());
    let overloaded = Outcome::Overloaded(Default::default());
    // Without an outcome the call breaks.
    for (first, certainty) in [
        (None, Certainty::Unknown),
        (Some(unknown), Certainty::Unknown),
        (Some(overloaded), Certainty::NotApplied),
    ] {
        let mut nodes = Scripted::start(1);
        let client = nodes.client();
        let session = session(&mut nodes, &client).await;
        let (batch, ()) = join!(session.propose_batch(vec![Noop; 2]), async {
            for outcome in [first.clone(), Some(expired.clone())] {
                let mut call = nodes.call("ProposeBatch").await;
                if outcome.is_none() {
                    call.cut();
                } else {
                    let outcomes = vec![ProposeOutcome { outcome }; 2];
                    call.send(&ProposeBatchResponse { outcomes });
                }
            }
        });
        let mut numbered = session.number(Noop).await.expect("a number");
        let twice = async { [numbered.send().await, numbered.send().await] };
        let (twice, ()) = join!(twice, async {
            let mut stream = nodes.call("ProposeStream").await;
            let id = commands(&mut stream, 1).await[0];
            if let Some(outcome) = first.clone() {
                settle(&mut stream, id, outcome);
            } else {
                stream.cut();
                stream = nodes.call("ProposeStream").await;
            }
            for _ in 0..2 {
                settle_next(&mut stream, expired.clone()).await;
            }
        });
        let results = batch.expect("sent").into_iter().chain(twice);
        let told = results.map(|result| result.expect_err("refused").certainty());
        assert_eq!(told.collect::<Vec<_>>(), [certainty; 4], "{first:?}");
        drop(numbered);
        assert_idle(&client);
    }
}

#[tokio::test(start_paused = true)]
async fn a_session_is_kept_alive_again_after_every_outage() {
    let mut nodes = Scripted::start(1);
    let mut options = nodes.options();
    let deadline = Duration::from_millis(500);
    (options.deadline, options.keep_sessions) = (deadline, Some(deadline));
    let client = Client::new(options).expect("a client");
    let _session = session(&mut nodes, &client).await;
    for _ in 0..2 {
        let mut call = nodes.call("KeepAlive").await;
        let begun = Instant::now();
        while begun.elapsed() < 2 * deadline {
            call.cut();
            call = nodes.call("KeepAlive").await;
        }
        call.send(&KeepAliveResponse::default());
    }
}

#[tokio::test(start_paused = true)]
async fn a_state_that_breaks_after_any_part_is_read_anew() {
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let part = |index| StatePart {
        index,
        records: vec![StateRecord::default()],
        ..StatePart::default()
    };
    for parts in 0..=3 {
        let (state, ()) = join!(client.state(Local), async {
            let mut broken = nodes.call("GetState").await;
            (0..parts).for_each(|_| broken.send(&part(1)));
            broken.cut();
            let mut whole = nodes.call("GetState").await;
            (0..3).for_each(|_| whole.send(&part(2)));
        });
        let state = state.expect("a state");
        assert_eq!((state.index, state.records.len()), (2, 3), "{parts}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_list_that_breaks_after_any_page_is_read_anew_at_another_node() {
    const TOKENS: [&str; 4] = ["", "second", "third", ""];
    let mut nodes = Scripted::start(2);
    let client = nodes.client();
    let (list, ()) = join!(client.list_groups(Local).all(), async {
        // The nodes take turns, and each gets one page further.
        for (node, pages) in [(0, 0), (1, 1), (0, 2), (1, 3)] {
            for page in 0..3.min(pages + 1) {
                let mut call = nodes.call("ListGroups").await;
                let request: ListGroupsRequest = call.read().await;
                let token = request.page.unwrap_or_default().token;
                assert_eq!((call.node, token.as_str()), (node, TOKENS[page]));
                if page == pages {
                    call.cut();
                } else {
                    call.send(&ListGroupsResponse {
                        at: None,
                        groups: vec![GroupRecord::default()],
                        next_page_token: TOKENS[page + 1].to_owned(),
                    });
                }
            }
        }
    });
    assert_eq!(list.expect("a list").groups.len(), 3);
}

#[tokio::test(start_paused = true)]
async fn an_upload_goes_on_while_it_makes_progress_and_after_the_node_lost_its_part() {
    // The clock stands while the file is read, so all chunks must fit into what is read ahead.
    const CHUNK: u64 = 256 << 10;
    let mut nodes = Scripted::start(1);
    let file = nodes.dir.path().join("backup");
    std::fs::write(&file, vec![7; 3 * CHUNK as usize]).expect("written");
    let channel = connect(&nodes.endpoints[0], None).await.expect("channel");
    let patience = Duration::from_secs(2);
    let options = UploadOptions {
        patience,
        ..UploadOptions::default()
    };
    let upload = in_time("the upload", upload_backup(channel, file, "a", options));
    let (taken, ()) = join!(upload, async {
        let mut known = GetUploadResponse::default();
        for (received, end) in [
            (0, Some(Status::unavailable("cut"))),
            (CHUNK, Some(Status::unavailable("cut"))),
            (2 * CHUNK, Some(Status::invalid_argument("begin at 0"))),
            (0, None),
        ] {
            known.received = received;
            nodes.call("GetUpload").await.send(&known);
            let mut call = nodes.call("UploadSnapshot").await;
            let first: SnapshotChunk = call.read().await;
            assert_eq!((first.offset, first.total_size), (received, 3 * CHUNK));
            (known.total_size, known.sha256) = (first.total_size, first.sha256);
            // Two attempts together outlast the patience.
            tokio::time::sleep(patience * 3 / 5).await;
            match end {
                Some(status) => call.fail(status),
                None => call.send(&SnapshotMetadata::default()),
            }
        }
    });
    taken.expect("taken");
}
