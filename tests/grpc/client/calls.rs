//! The Rust client against scripted nodes: what its requests say, and what it does after each kind of answer.

use std::assert_matches;
use std::path::PathBuf;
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
use tonic::{Code, Status};

use super::retries::{applied, commands, leader_is, session, settle, settle_next};
use crate::support::scripted::{Call, Scripted, assert_idle, in_time, with_detail};

const fn ms(millis: u64) -> Duration {
    Duration::from_millis(millis)
}

fn answer_batch(mut call: Call, outcomes: &[Outcome]) {
    let outcomes = outcomes.iter().cloned().map(Some);
    let outcomes = outcomes.map(|outcome| proto::ProposeOutcome { outcome }).collect();
    call.send(&proto::ProposeBatchResponse { outcomes });
}

async fn status_at_leader(client: &Client) -> Result<(), ClientError> {
    let ask = |channel| async { ClusterClient::new(channel).status(proto::StatusRequest {}).await };
    client.at_leader(ask).await.map(drop)
}

/// Answers the next call with an empty message, and returns its request. The node must learn how long the client waits.
async fn asked<M: prost::Message + Default>(nodes: &mut Scripted, method: &str) -> M {
    let mut call = nodes.call(method).await;
    let timeout = &call.headers["grpc-timeout"];
    let micros = timeout.to_str().expect("text").trim_end_matches('u');
    assert!(micros.parse::<u64>().expect("a number") > 4_900_000);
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
            let [one, list] = [one.read, list.read].map(|read| read.expect("options"));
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
async fn a_session_states_its_numbers_and_is_kept_alive_only_while_idle() {
    for forward in [false, true] {
        let mut nodes = Scripted::start(1);
        let keep_sessions = Some(ms(1000));
        let client = Client::new(ClientOptions { forward, keep_sessions, ..nodes.options() });
        let client = client.expect("a client");
        let (opened, open) = join!(client.open_session(), asked(&mut nodes, "OpenSession"));
        assert_eq!(proto::OpenSessionRequest { forward }, open);
        let opened = opened.expect("a session");
        let (session, mut first) = (opened.id(), opened.number(Noop).await.expect("a number"));
        let at = |seq| Some(proto::InSession { session, seq, floor: 1 });
        for seq in [2, 4, 6, 8] {
            let (batch, ()) = join!(opened.propose_batch(vec![Noop; 2]), async {
                let again = Outcome::NotAppended(Default::default());
                for (seq, outcomes) in [(seq, &[applied(), again][..]), (seq + 1, &[applied()])] {
                    let mut call = nodes.call("ProposeBatch").await;
                    let (commands, session) = (vec![Noop.into(); outcomes.len()], at(seq));
                    let expected = proto::ProposeBatchRequest { commands, session, forward };
                    assert_eq!(expected, call.read().await);
                    answer_batch(call, outcomes);
                }
            });
            assert_matches!(batch.as_deref(), Ok([Ok(_), Ok(_)]), "{batch:?}");
            nodes.assert_quiet(ms(300)).await;
        }
        let (sent, ()) = join!(first.send(), async {
            let mut stream = nodes.call("ProposeStream").await;
            stream.accept();
            let item = stream.read::<proto::ProposeStreamRequest>().await.items.remove(0);
            assert_eq!((item.session, item.forward), (at(1), forward));
            assert!((4900..=5000).contains(&item.timeout_ms));
            let used: Vec<_> = client.in_use().iter().map(|budget| budget.1).collect();
            assert_eq!(used, [1; 3], "a permit, a waiting command and a number");
            settle(&mut stream, item.id, applied());
        });
        sent.expect("applied");
        drop(first);
        let keep = proto::KeepAliveRequest { session, forward };
        assert_eq!(keep, asked(&mut nodes, "KeepAlive").await);
        let (closed, close) = join!(opened.close(), asked(&mut nodes, "CloseSession"));
        assert_eq!(proto::CloseSessionRequest { session, forward }, close);
        closed.expect("closed");
        nodes.assert_quiet(ms(2000)).await;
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
            let hint = proto::NotLeader { leader_endpoint: leader_endpoint.clone(), ..Default::default() };
            let certainty = Certainty::NotApplied.into();
            let failed = proto::ReplicaFailed { leader_endpoint, certainty, ..Default::default() };
            let (status, outcome) = match round % 2 {
                0 => (with_detail(Code::Unavailable, &hint), Outcome::NotLeader(hint)),
                _ => (with_detail(Code::Unavailable, &failed), Outcome::ReplicaFailed(failed)),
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
                assert!(new.node == to && begun.elapsed() < ms(100), "{method} {round}");
                match method {
                    "ProposeStream" => {
                        settle_next(stream.insert(new), Outcome::Rejected(Default::default())).await;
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
async fn an_unknown_outcome_is_not_retried_and_a_broken_connection_not_reused() {
    let failed = proto::ReplicaFailed { certainty: Certainty::Unknown.into(), ..Default::default() };
    let mut nodes = Scripted::start(1);
    let (client, mut connections) = (nodes.client(), 1);
    // Without a status the node is silent.
    for (status, broken) in [
        (Some(Status::unavailable("cut")), true),
        (None, true),
        (Some(with_detail(Code::Unavailable, &failed)), false),
        (Some(Status::unavailable("cut")), true),
    ] {
        let (ended, _silent) = join!(status_at_leader(&client), async {
            let call = nodes.call("Status").await;
            assert_eq!(call.connections, connections);
            let Some(status) = status else {
                return Some(call);
            };
            call.fail(status);
            None
        });
        assert_eq!(ended.expect_err("failed").certainty(), Certainty::Unknown);
        connections += usize::from(broken);
    }
}

#[tokio::test(start_paused = true)]
async fn a_command_without_a_session_is_repeated_only_while_it_entered_no_log() {
    let mut nodes = Scripted::start(3);
    let client = Client::new(ClientOptions { forward: true, ..nodes.options() });
    let client = client.expect("a client");
    let (unknown, mut stream) = join!(client.propose(Noop), async {
        let hint = leader_is(&nodes.endpoints[2]);
        settle_next(&mut nodes.call("ProposeStream").await, hint).await;
        let mut stream = nodes.call("ProposeStream").await;
        assert_eq!(stream.node, 1, "a client that forwards follows no hint");
        settle_next(&mut stream, Outcome::NotAppended(Default::default())).await;
        let overloaded = proto::Overloaded { retry_after_ms: 300, ..Default::default() };
        settle_next(&mut stream, Outcome::Overloaded(overloaded)).await;
        let begun = Instant::now();
        settle_next(&mut stream, Outcome::Unknown(Default::default())).await;
        assert!((ms(300)..ms(400)).contains(&begun.elapsed()));
        stream
    });
    assert_eq!(unknown.expect_err("unknown").certainty(), Certainty::Unknown);
    // The next message is that of the next command, whose deadline holds although the stream was idle.
    sleep(ms(200)).await;
    let (lost, _) = join!(in_time("an end", client.propose(Noop)), commands(&mut stream, 1));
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

#[tokio::test(start_paused = true)]
async fn the_error_at_the_deadline_names_the_last_failure() {
    let nodes = Scripted::start(1);
    let down = format!("{}-down", nodes.endpoints[0]);
    let client = Client::new(ClientOptions { deadline: ms(300), ..ClientOptions::new([&down], None) });
    let client = client.expect("a client");
    for late in [client.propose(Noop).await.map(drop), client.summary(ReadConsistency::Local).await.map(drop)] {
        let named = matches!(&late, Err(ClientError::Deadline { why }) if why.contains(&down));
        assert!(named, "{late:?}");
    }
    assert!(Client::new(ClientOptions::new([&down, "nowhere"], None)).is_err());
}

#[tokio::test(start_paused = true)]
async fn the_status_of_all_has_each_member_in_order_and_waits_half_the_deadline() {
    let mut nodes = Scripted::start(2);
    let client = Client::new(ClientOptions::new([&nodes.endpoints[0]], None)).expect("a client");
    let members = [(3, &*nodes.endpoints[0]), (1, &nodes.endpoints[1]), (2, "")];
    let members = members.map(|(node_id, endpoint)| proto::Member {
        node_id,
        client_endpoint: endpoint.to_owned(),
        ..Default::default()
    });
    let in_force = Some(proto::Configuration { members: members.into(), ..Default::default() });
    let membership = proto::MembershipResponse { in_force, ..Default::default() };
    for round in 1..=2 {
        let begun = Instant::now();
        let (all, _silent) = join!(client.status_of_all(), async {
            nodes.call("Membership").await.send(&membership);
            let mut calls = [nodes.call("Status").await, nodes.call("Status").await];
            calls.sort_by_key(|call| call.node);
            let [mut answering, silent] = calls;
            assert_eq!((answering.connections, silent.connections), (1, round));
            answering.send(&proto::StatusResponse { node_id: 3, ..Default::default() });
            drop(answering);
            nodes.call("StatusOfAll").await.cut();
            silent
        });
        assert!((ms(2500)..ms(2700)).contains(&begun.elapsed()));
        let all = all.expect("the members").nodes;
        let answered: Vec<_> = all.iter().map(|node| (node.node_id, node.status.is_ok())).collect();
        assert_eq!(answered, [(1, false), (2, false), (3, true)]);
        assert_eq!(all[1].status, Err("its client endpoint is not known".into()));
    }
}

const BACKUP: [u8; 1000] = [7; 1000];

/// Begins to upload [`BACKUP`]. Returns its file, and the upload.
fn upload(nodes: &Scripted) -> (PathBuf, impl Future<Output = Result<(), ClientError>> + use<>) {
    let (file, endpoint) = (nodes.dir.path().join("backup"), nodes.endpoints[0].clone());
    std::fs::write(&file, BACKUP).expect("written");
    (file.clone(), async move {
        let channel = connect(&endpoint, None).await.expect("channel");
        let upload = upload_backup(channel, file, "a", Default::default());
        in_time("the upload", upload).await.map(drop)
    })
}

#[tokio::test(start_paused = true)]
async fn an_upload_resumes_only_its_own_file_and_pauses_longer_without_progress() {
    type Change = fn(&mut proto::GetUploadResponse);
    // What the node knows, where the client continues, and its pause when that fails.
    let attempts: [(Change, Option<u64>, u64); 9] = [
        (|known| known.finished = Some(Default::default()), Some(0), 100),
        (|known| known.total_size += 1, Some(0), 200),
        (|known| known.sha256[0] ^= 1, Some(0), 400),
        (|known| known.received = 1001, Some(0), 800),
        (|known| known.under_way = true, None, 1600),
        (|known| (known.finished, known.total_size) = (Some(Default::default()), 1), Some(0), 3200),
        (|known| known.received = 0, Some(0), 5000),
        (|_| (), Some(600), 100),
        (|_| (), Some(600), 200),
    ];
    let mut nodes = Scripted::start(1);
    let sha256 = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &BACKUP).as_ref().to_vec();
    let mut same = proto::GetUploadResponse { received: 600, total_size: 1000, sha256, ..Default::default() };
    let (taken, ()) = join!(upload(&nodes).1, async {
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
            assert!((ms(pause)..ms(pause + 100)).contains(&paused), "{paused:?} for {pause}");
        }
        same.finished = Some(Default::default());
        asking.send(&same);
    });
    taken.expect("an earlier attempt has arrived");
}

#[tokio::test(start_paused = true)]
async fn an_upload_is_repeated_only_after_failures_that_may_pass() {
    let overloaded =
        proto::Overloaded { certainty: Certainty::NotApplied.into(), retry_after_ms: 300, ..Default::default() };
    let mut nodes = Scripted::start(1);
    for (status, pause) in [
        (Status::cancelled(""), Some(100)),
        (Status::unknown(""), Some(100)),
        (Status::deadline_exceeded(""), Some(100)),
        (Status::internal(""), Some(100)),
        (with_detail(Code::ResourceExhausted, &overloaded), Some(300)),
        (with_detail(Code::Internal, &proto::BackupFailed::default()), None),
        (Status::resource_exhausted(""), None),
        (Status::invalid_argument(""), None),
    ] {
        let (file, upload) = upload(&nodes);
        let (ended, ()) = join!(upload, async {
            nodes.call("GetUpload").await.send(&());
            let mut call = nodes.call("UploadSnapshot").await;
            while !call.read::<proto::SnapshotChunk>().await.is_last {}
            call.fail(status.clone());
            if let Some(pause) = pause {
                nodes.assert_quiet(ms(pause - 1)).await;
                // The next attempt ends because the file has become shorter.
                std::fs::write(file, []).expect("written");
                nodes.call("GetUpload").await.send(&());
                nodes.call("UploadSnapshot").await.cut();
            }
        });
        match (ended, pause) {
            // Only the overloaded node has said that it did not take the whole file.
            (Err(ClientError::Invalid { .. }), Some(300))
            | (Err(ClientError::Unknown { .. }), Some(100))
            | (Err(ClientError::Refused(_)), None) => {}
            other => panic!("{status:?}: {other:?}"),
        }
    }
}

#[tokio::test(start_paused = true)]
async fn an_upload_asks_a_silent_node_again() {
    let mut nodes = Scripted::start(1);
    let (taken, ()) = join!(upload(&nodes).1, async {
        let _silent = nodes.call("GetUpload").await;
        nodes.call("GetUpload").await.send(&());
        nodes.call("UploadSnapshot").await.send(&());
    });
    taken.expect("taken");
}

#[tokio::test(start_paused = true)]
async fn an_expired_session_is_no_longer_kept_alive_and_closes_without_an_error() {
    let expired = with_detail(Code::FailedPrecondition, &proto::SessionRefused::default());
    let mut nodes = Scripted::start(1);
    let mut options = nodes.options();
    options.keep_sessions = Some(ms(200));
    let client = Client::new(options).expect("a client");
    let session = session(&mut nodes, &client).await;
    nodes.call("KeepAlive").await.fail(expired.clone());
    nodes.assert_quiet(ms(400)).await;
    let (closed, ()) = join!(session.close(), async {
        nodes.call("CloseSession").await.cut();
        nodes.call("CloseSession").await.fail(expired);
    });
    closed.expect("closed");
}
