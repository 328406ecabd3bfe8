//! The Rust client against scripted nodes: what its requests say, and what it does after each kind of answer.

use std::time::Duration;

use conveyor_raft::RouterCommand::Noop;
use conveyor_raft::client::{Client, ClientError, ClientOptions, upload_backup};
use conveyor_raft::grpc::connect;
use conveyor_raft::node::ReadConsistency;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::propose_outcome::Outcome;
use conveyor_raft::proto::{self, Certainty, Consistency};
use tokio::join;
use tokio::time::{Instant, sleep};
use tonic::Code;

use crate::client_retries::{applied, commands, leader_is, session, settle_next};
use crate::support::scripted::{Call, Scripted, assert_idle, in_time, with_detail};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn answer_batch(mut call: Call, outcomes: &[Outcome]) {
    let outcomes = outcomes.iter().cloned().map(Some);
    let outcomes = outcomes
        .map(|outcome| proto::ProposeOutcome { outcome })
        .collect();
    call.send(&proto::ProposeBatchResponse { outcomes });
}

async fn status_at_leader(client: &Client) -> Result<(), ClientError> {
    let ask = |channel| async {
        ClusterClient::new(channel)
            .status(proto::StatusRequest {})
            .await
    };
    client.at_leader(ask).await.map(drop)
}

/// Answers the next call with an empty message, and returns its request. The node must learn how long the client waits.
async fn asked<M: prost::Message + Default>(nodes: &mut Scripted, method: &str) -> M {
    let mut call = nodes.call(method).await;
    assert_eq!(call.timeout.take().expect("a timeout"), "2000000u");
    let request = call.read().await;
    call.send(&());
    request
}

#[tokio::test(start_paused = true)]
async fn every_read_states_its_consistency() {
    let mut nodes = Scripted::start(1);
    let client = nodes.client();
    for (wanted, consistency, index) in [
        (ReadConsistency::Local, Consistency::Local, 0),
        (ReadConsistency::AtLeast(7), Consistency::AtLeastIndex, 7),
        (ReadConsistency::Lease, Consistency::Lease, 0),
        (ReadConsistency::Linearizable, Consistency::Linearizable, 0),
    ] {
        let read = async {
            client.summary(wanted).await?;
            client.state(wanted).await?;
            client.get_group("g", wanted).await?;
            client.list_groups(wanted).all().await
        };
        let (read, ()) = join!(read, async {
            let summary: proto::SummaryRequest = asked(&mut nodes, "Summary").await;
            let state: proto::GetStateRequest = asked(&mut nodes, "GetState").await;
            let one: proto::GetGroupRequest = asked(&mut nodes, "GetGroup").await;
            let list: proto::ListGroupsRequest = asked(&mut nodes, "ListGroups").await;
            let [one, list] = [one.read, list.read].map(|it| it.expect("options"));
            let stated = [
                (summary.consistency(), summary.at_least_index),
                (state.consistency(), state.at_least_index),
                (one.consistency(), one.at_least_index),
                (list.consistency(), list.at_least_index),
            ];
            assert_eq!(stated, [(consistency, index); 4]);
        });
        read.expect("answered");
    }
}

#[tokio::test(start_paused = true)]
async fn every_call_follows_each_new_leader_at_once() {
    for method in ["OpenSession", "Status", "ProposeBatch", "ProposeStream"] {
        let mut nodes = Scripted::start(3);
        let client = nodes.client();
        let (session, mut stream) = (session(&mut nodes, &client).await, None);
        let call = async || match method {
            "OpenSession" => client.open_session().await.is_ok(),
            "Status" => status_at_leader(&client).await.is_ok(),
            "ProposeBatch" => session.propose_batch(vec![Noop]).await.expect("sent")[0].is_ok(),
            _ => matches!(client.propose(Noop).await, Err(ClientError::Rejected(_))),
        };
        // Enough changes for pauses that are never reset to show.
        for (round, to) in [2, 1, 0].repeat(3).into_iter().enumerate() {
            let leader_endpoint = nodes.endpoints[to].clone();
            let hint = proto::NotLeader {
                leader_endpoint: leader_endpoint.clone(),
                ..Default::default()
            };
            let certainty = Certainty::NotApplied.into();
            let failed = proto::ReplicaFailed {
                leader_endpoint,
                certainty,
                ..Default::default()
            };
            let (status, outcome) = match round % 2 {
                0 => (
                    with_detail(Code::Unavailable, &hint),
                    Outcome::NotLeader(hint),
                ),
                _ => (
                    with_detail(Code::Unavailable, &failed),
                    Outcome::ReplicaFailed(failed),
                ),
            };
            let (answered, ()) = join!(call(), async {
                let mut old = match stream.take() {
                    Some(old) => old,
                    None => nodes.call(method).await,
                };
                match method {
                    "ProposeStream" => settle_next(&mut old, outcome).await,
                    "ProposeBatch" => answer_batch(old, &[outcome]),
                    _ => old.fail(status),
                }
                let begun = Instant::now();
                let mut new = nodes.call(method).await;
                assert!(
                    new.node == to && begun.elapsed() < ms(100),
                    "{method} {round}"
                );
                match method {
                    "ProposeStream" => {
                        settle_next(stream.insert(new), Outcome::Rejected(Default::default()))
                            .await;
                    }
                    "ProposeBatch" => answer_batch(new, &[applied()]),
                    _ => new.send(&()),
                }
            });
            assert!(answered, "{method} {round}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_without_a_session_is_repeated_only_while_it_entered_no_log() {
    let mut nodes = Scripted::start(3);
    let client = Client::new(ClientOptions {
        forward: true,
        ..nodes.options()
    });
    let client = client.expect("a client");
    let (unknown, mut stream) = join!(client.propose(Noop), async {
        let hint = leader_is(&nodes.endpoints[2]);
        settle_next(&mut nodes.call("ProposeStream").await, hint).await;
        let mut stream = nodes.call("ProposeStream").await;
        assert_eq!(stream.node, 1, "a client that forwards follows no hint");
        settle_next(&mut stream, Outcome::NotAppended(Default::default())).await;
        let overloaded = proto::Overloaded {
            retry_after_ms: 300,
            ..Default::default()
        };
        settle_next(&mut stream, Outcome::Overloaded(overloaded)).await;
        let begun = Instant::now();
        settle_next(&mut stream, Outcome::Unknown(Default::default())).await;
        assert!((ms(300)..ms(400)).contains(&begun.elapsed()));
        stream
    });
    assert_eq!(
        unknown.expect_err("unknown").certainty(),
        Certainty::Unknown
    );
    // The next message is that of the next command, whose deadline holds although the stream was idle.
    sleep(ms(200)).await;
    let (lost, _) = join!(
        in_time("an end", client.propose(Noop)),
        commands(&mut stream, 1)
    );
    assert_eq!(lost.expect_err("unknown").certainty(), Certainty::Unknown);
    stream.ended().await;
    // A stream that breaks while it is idle loses no command.
    for node in [2, 0] {
        let (answer, stream) = join!(client.propose(Noop), async {
            let mut stream = nodes.call("ProposeStream").await;
            settle_next(&mut stream, applied()).await;
            stream
        });
        assert!(answer.is_ok() && stream.node == node, "{answer:?}");
        stream.cut();
        sleep(ms(100)).await;
    }
    assert_idle(&client);
}

const BACKUP: [u8; 1000] = [7; 1000];

/// Begins to upload [`BACKUP`].
fn upload(nodes: &Scripted) -> impl Future<Output = Result<(), ClientError>> + use<> {
    let (file, endpoint) = (nodes.dir.path().join("backup"), nodes.endpoints[0].clone());
    std::fs::write(&file, BACKUP).expect("written");
    async move {
        let channel = connect(&endpoint, None).await.expect("channel");
        let upload = upload_backup(channel, file, "a", Default::default());
        in_time("the upload", upload).await.map(drop)
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_resumes_only_its_own_file_and_pauses_longer_without_progress() {
    type Change = fn(&mut proto::GetUploadResponse);
    // What the node knows, where the client continues, and its pause when that fails.
    let attempts: [(Change, Option<u64>, u64); 9] = [
        (|it| it.finished = Some(Default::default()), Some(0), 100),
        (|it| it.total_size += 1, Some(0), 200),
        (|it| it.sha256[0] ^= 1, Some(0), 400),
        (|it| it.received = 1001, Some(0), 800),
        (|it| it.under_way = true, None, 1600),
        (
            |it| (it.finished, it.total_size) = (Some(Default::default()), 1),
            Some(0),
            3200,
        ),
        (|it| it.received = 0, Some(0), 5000),
        (|_| (), Some(600), 100),
        (|_| (), Some(600), 200),
    ];
    let mut nodes = Scripted::start(1);
    let sha256 = ring::digest::digest(&ring::digest::SHA256, &BACKUP)
        .as_ref()
        .to_vec();
    let mut same = proto::GetUploadResponse {
        received: 600,
        total_size: 1000,
        sha256,
        ..Default::default()
    };
    let (taken, ()) = join!(upload(&nodes), async {
        let mut asking = nodes.call("GetUpload").await;
        for (change, from, pause) in attempts {
            let mut known = same.clone();
            change(&mut known);
            asking.send(&known);
            drop(asking);
            if let Some(from) = from {
                let mut call = nodes.call("UploadSnapshot").await;
                let chunk: proto::SnapshotChunk = call.read().await;
                assert_eq!((chunk.offset, chunk.data.len() as u64), (from, 1000 - from));
                call.cut();
            }
            let begun = Instant::now();
            asking = nodes.call("GetUpload").await;
            let paused = begun.elapsed();
            assert!(
                (ms(pause)..ms(pause + 100)).contains(&paused),
                "{paused:?} for {pause}"
            );
        }
        same.finished = Some(Default::default());
        asking.send(&same);
    });
    taken.expect("an earlier attempt has arrived");
}
