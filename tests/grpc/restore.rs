//! Restoring backups, their limits and rates, and calls that are cancelled or late.

use std::fs;
use std::io::Write;
use std::path::Path;
use std::time::{Duration, Instant};

use conveyor_raft::backup::{Automatic, BackupLimits, Waiting, restored_directory, take_up};
use conveyor_raft::grpc::{BackupOptions, Edge, EdgeOptions, EdgeSecurity, connect, detail, serve};
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::cluster_client::ClusterClient;
use conveyor_raft::proto::{
    BackupFailed, Certainty, CreateSnapshotRequest, DeleteSnapshotRequest, GetStateMetadataRequest,
    GetUploadRequest, Invalid, ListSnapshotsRequest, OpenSessionRequest, Overloaded,
    RestoreSnapshotRequest, SnapshotChunk, StatusRequest, StreamSnapshotRequest,
    TriggerSnapshotRequest,
};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::quic::certs::GeneratedCerts;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, RaftConfig, RaftNode, RouterCommand, RouterStateMachine};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Response, Status};

use crate::common::counters::counters;
use crate::common::noise::noise;
use crate::common::own_process::in_own_process;
use crate::support::{One, certificates, identity, propose, sidecar};

const CHUNK: usize = 256 << 10;

async fn client(one: &One) -> BackupClient<Channel> {
    BackupClient::new(one.channel(ClientRole::Operator).await)
}

fn create(id: &str, compression: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest {
        snapshot_id: id.into(),
        compression: compression.into(),
    }
}

fn restore(id: &str, validate_only: bool, target: &str) -> RestoreSnapshotRequest {
    RestoreSnapshotRequest {
        snapshot_id: id.into(),
        validate_only,
        target_cluster_id: target.into(),
    }
}

/// A state of some hundred kilobytes that do not compress.
async fn fill(one: &One) {
    let mut router = one.router(ClientRole::Writer).await;
    propose(&mut router, sidecar("shop/a"))
        .await
        .expect("applied");
    for n in 0..3 {
        let command = RouterCommand::CreatePipeline {
            pipeline_id: format!("p-{n}"),
            name: String::new(),
            config: noise(n + 1, 200 << 10),
        };
        propose(&mut router, command).await.expect("applied");
    }
}

async fn fetched(client: &mut BackupClient<Channel>, id: &str) -> Vec<u8> {
    let request = StreamSnapshotRequest {
        snapshot_id: id.into(),
        offset: 0,
    };
    let stream = client.stream_snapshot(request).await.expect("stream");
    let (mut stream, mut bytes) = (stream.into_inner(), Vec::new());
    while let Some(chunk) = stream.message().await.expect("chunk") {
        bytes.extend(chunk.data);
    }
    bytes
}

fn chunks(id: &str, bytes: &[u8]) -> Vec<SnapshotChunk> {
    let sha256 = ring::digest::digest(&ring::digest::SHA256, bytes);
    let last = bytes.len().div_ceil(CHUNK).max(1) - 1;
    let mut chunks: Vec<_> = (0..=last)
        .map(|n| {
            let data = &bytes[n * CHUNK..bytes.len().min((n + 1) * CHUNK)];
            SnapshotChunk {
                snapshot_id: id.into(),
                offset: (n * CHUNK) as u64,
                data: data.to_vec(),
                crc32: crc32fast::hash(data),
                is_last: n == last,
                ..SnapshotChunk::default()
            }
        })
        .collect();
    chunks[0].total_size = bytes.len() as u64;
    chunks[0].sha256 = sha256.as_ref().to_vec();
    chunks
}

async fn send(
    client: &mut BackupClient<Channel>,
    chunks: Vec<SnapshotChunk>,
) -> Result<conveyor_raft::proto::SnapshotMetadata, Status> {
    let answer = client.upload_snapshot(tokio_stream::iter(chunks)).await;
    answer.map(Response::into_inner)
}

fn code<T>(result: Result<T, Status>) -> Code {
    result.map_or_else(|status| status.code(), |_| Code::Ok)
}

/// Within a few seconds.
async fn settles(one: &One, expected: &[&str]) {
    let give_up = Instant::now() + Duration::from_secs(20);
    while one.backups() != expected {
        assert!(Instant::now() < give_up, "{:?}", one.backups());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

#[tokio::test]
async fn every_backup_call_needs_the_operator_role() {
    let one = One::start().await;
    for role in [ClientRole::Reader, ClientRole::Writer] {
        let channel = one.channel(role).await;
        let mut client = BackupClient::new(channel.clone());
        let codes = [
            code(client.get_state_metadata(GetStateMetadataRequest {}).await),
            code(client.create_snapshot(create("a", "")).await),
            code(client.list_snapshots(ListSnapshotsRequest {}).await),
            code(
                client
                    .stream_snapshot(StreamSnapshotRequest::default())
                    .await,
            ),
            code(
                client
                    .delete_snapshot(DeleteSnapshotRequest::default())
                    .await,
            ),
            code(send(&mut client, chunks("a", b"x")).await),
            code(client.restore_snapshot(restore("a", true, "")).await),
            code(client.get_upload(GetUploadRequest::default()).await),
            code(
                ClusterClient::new(channel)
                    .trigger_snapshot(TriggerSnapshotRequest {})
                    .await,
            ),
        ];
        assert_eq!(codes, [Code::PermissionDenied; 9], "{role:?}");
    }
    assert!(one.backups().is_empty());
    one.stop().await;
}

#[tokio::test]
async fn another_cluster_accepts_a_backup_with_any_compression() {
    let (one, two) = (One::start().await, One::start().await);
    fill(&one).await;
    let (mut here, mut there) = (client(&one).await, client(&two).await);
    for compression in ["none", "gzip", "zstd"] {
        let made = here.create_snapshot(create(compression, compression)).await;
        let made = made.expect("made").into_inner();
        assert_eq!(made.compression, compression);
        let file = fetched(&mut here, compression).await;
        let taken = send(&mut there, chunks(compression, &file))
            .await
            .expect("taken");
        assert_eq!(taken, made);
        assert_eq!(fetched(&mut there, compression).await, file);

        let mut packed = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        packed.write_all(&file).expect("packed");
        let packed = packed.finish().expect("packed");
        let id = format!("{compression}.gz");
        send(&mut there, chunks(&id, &packed)).await.expect("taken");
        assert_eq!(fetched(&mut there, &id).await, file);
    }
    let checked = there.restore_snapshot(restore("zstd", true, "")).await;
    let checked = checked.expect("whole").into_inner();
    assert!(!checked.restored);
    assert_eq!((checked.service_count, checked.pipeline_count), (0, 3));
    assert_eq!(checked.snapshot.expect("metadata").sidecar_count, 1);
    one.stop().await;
    two.stop().await;
}

#[tokio::test]
async fn an_upload_that_is_no_backup_is_refused_and_deleted() {
    let one = One::start().await;
    fill(&one).await;
    let mut client = client(&one).await;
    client
        .create_snapshot(create("made", "zstd"))
        .await
        .expect("made");
    let file = fetched(&mut client, "made").await;
    let good = || chunks("a", &file);
    assert!(good().len() > 2);
    let changed = |change: &dyn Fn(&mut Vec<SnapshotChunk>)| {
        let mut chunks = good();
        change(&mut chunks);
        chunks
    };
    let flipped = |at: usize| {
        let mut bytes = file.clone();
        bytes[at] ^= 4;
        chunks("a", &bytes)
    };
    let bomb = zstd::encode_all(&vec![0; 64 << 20][..], 3).expect("packed");
    let tries = [
        (Code::InvalidArgument, vec![]),
        (Code::InvalidArgument, chunks("../a", &file)),
        (Code::InvalidArgument, chunks("a\0", &file)),
        (Code::InvalidArgument, chunks("/etc/a", &file)),
        (Code::InvalidArgument, chunks("", &file)),
        (Code::InvalidArgument, changed(&|all| all[0].sha256.clear())),
        (Code::InvalidArgument, changed(&|all| all[1].offset += 1)),
        (
            Code::InvalidArgument,
            changed(&|all| all[1].snapshot_id = "b".into()),
        ),
        (
            Code::InvalidArgument,
            changed(&|all| {
                let more = all[1].data.clone();
                all[0].data.extend(more);
                all[0].crc32 = crc32fast::hash(&all[0].data);
                all.remove(1);
            }),
        ),
        (Code::DataLoss, changed(&|all| all[1].data[7] ^= 1)),
        (Code::DataLoss, changed(&|all| all[0].sha256[3] ^= 1)),
        (Code::DataLoss, changed(&|all| all[0].total_size += 1)),
        (Code::DataLoss, changed(&|all| all[0].total_size -= 1)),
        (Code::DataLoss, flipped(3)),
        (Code::DataLoss, flipped(40)),
        (Code::DataLoss, flipped(file.len() / 2)),
        (Code::DataLoss, chunks("a", &file[..file.len() - 1])),
        (Code::DataLoss, chunks("a", b"")),
        (Code::ResourceExhausted, chunks("a", &bomb)),
        (
            Code::ResourceExhausted,
            changed(&|all| all[0].total_size = 1 << 50),
        ),
        (Code::AlreadyExists, chunks("made", &file)),
    ];
    for (number, (expected, chunks)) in tries.into_iter().enumerate() {
        let refused = send(&mut client, chunks).await.expect_err("refused");
        assert_eq!(refused.code(), expected, "try {number}: {refused}");
        settles(&one, &["made.snapshot"]).await;
    }
    // What ends too early may have broken off: it can be gone on with, and takes no name.
    let short = send(&mut client, changed(&|all| all.truncate(2))).await;
    assert_eq!(code(short), Code::InvalidArgument);
    settles(&one, &["a.partial", "made.snapshot"]).await;
    // Before the rest of the file has come.
    let early = send(&mut client, changed(&|all| all[1].data[7] ^= 1)).await;
    let why = early.expect_err("damaged").message().to_owned();
    assert!(why.contains("the chunk at 262144"), "{why}");
    let named_once = changed(&|all| all[1].snapshot_id.clear());
    assert_eq!(code(send(&mut client, named_once).await), Code::Ok);
    one.stop().await;
}

#[tokio::test]
async fn a_disconnected_upload_frees_its_slot_and_can_resume() {
    let one = One::start().await;
    fill(&one).await;
    let mut client = client(&one).await;
    client
        .create_snapshot(create("made", "none"))
        .await
        .expect("made");
    let file = fetched(&mut client, "made").await;
    // Two that send a little and no more.
    let mut idle = Vec::new();
    for id in ["a", "b"] {
        let (send, chunks_of) = mpsc::channel(4);
        send.send(chunks(id, &file)[0].clone()).await.expect("sent");
        let mut client = client.clone();
        let call = tokio::spawn(async move {
            client
                .upload_snapshot(ReceiverStream::new(chunks_of))
                .await
                .map(drop)
        });
        idle.push((send, call));
    }
    settles(&one, &["a.partial", "b.partial", "made.snapshot"]).await;
    let refused = client
        .create_snapshot(create("c", ""))
        .await
        .expect_err("no room");
    assert_eq!(refused.code(), Code::ResourceExhausted);
    let budget: Overloaded = detail(&refused).expect("detail");
    assert!(budget.retry_after_ms > 0);
    for (_, call) in &idle {
        call.abort();
    }
    let give_up = Instant::now() + Duration::from_secs(20);
    while code(client.create_snapshot(create("c", "")).await) != Code::Ok {
        assert!(Instant::now() < give_up, "no place was given back");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    // The uploaded part stays for the client to resume, unless the client gives it up.
    for snapshot_id in ["a", "b"].map(str::to_owned) {
        let known = GetUploadRequest {
            snapshot_id: snapshot_id.clone(),
        };
        loop {
            let known = client.get_upload(known.clone()).await;
            if !known.expect("answered").into_inner().under_way {
                break;
            }
            assert!(Instant::now() < give_up, "it has seen the end");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        let given_up = client.delete_snapshot(DeleteSnapshotRequest { snapshot_id });
        given_up.await.expect("given up");
    }
    settles(&one, &["c.snapshot", "made.snapshot"]).await;
    one.stop().await;
}

fn limited(change: impl Fn(&mut BackupLimits)) -> impl FnOnce(&mut EdgeOptions) {
    move |options| {
        if let Some(backup) = &mut options.backup {
            change(&mut backup.limits);
        }
    }
}

#[tokio::test]
async fn a_backup_keeps_to_its_rate_limit() {
    let one = One::start_with(limited(|limits| limits.bytes_per_second = 1 << 20)).await;
    fill(&one).await;
    let mut client = client(&one).await;
    let began = Instant::now();
    client
        .create_snapshot(create("a", "none"))
        .await
        .expect("made");
    // 600 KiB; the first piece goes at once.
    assert!(
        began.elapsed() > Duration::from_millis(250),
        "{:?}",
        began.elapsed()
    );
    one.stop().await;
}

fn why(status: &Status) -> BackupFailed {
    let why: BackupFailed = detail(status).unwrap_or_else(|| panic!("no detail: {status:?}"));
    assert_eq!(why.certainty(), Certainty::NotApplied);
    why
}

/// Within a few seconds, there is a place for another backup.
async fn has_room(client: &mut BackupClient<Channel>) {
    let give_up = Instant::now() + Duration::from_secs(20);
    while code(client.restore_snapshot(restore("none", true, "")).await) != Code::NotFound {
        assert!(Instant::now() < give_up, "no place was given back");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

/// Makes a call that takes longer than its caller waits, and is told so.
async fn late<M: Default>(mut call: impl AsyncFnMut(tonic::Request<M>) -> Result<(), Status>) {
    // An answer that is held up on its way is overtaken by the caller's own timer.
    for _ in 0..5 {
        let mut request = tonic::Request::new(M::default());
        request.set_timeout(Duration::from_secs(2));
        let status = call(request).await.expect_err("late");
        if status.code() == Code::DeadlineExceeded {
            let late = why(&status);
            assert!(late.reason == "Late" && late.retryable, "{late:?}");
            return;
        }
        assert_eq!(status.code(), Code::Cancelled, "{status:?}");
        // What it began may be there for a moment longer.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("no answer in time");
}

/// The calls would take over ten seconds. A cancelled one keeps its slot until its work has ended, which limits the
/// states in memory.
#[tokio::test]
async fn cancelled_and_late_backups_leave_no_file_and_free_their_slot() {
    if !in_own_process() {
        return;
    }
    let counted = counters();
    let one = One::start_with(limited(|limits| limits.bytes_per_second = 60 << 10)).await;
    fill(&one).await;
    let mut client = client(&one).await;
    late(async |mut request| {
        *request.get_mut() = create("late", "none");
        client.create_snapshot(request).await.map(drop)
    })
    .await;
    settles(&one, &[]).await;

    let cancelled = || counted.sum("grpc_requests_total", "Backup/CreateSnapshot/CANCELLED");
    let before = cancelled();
    let calls: Vec<_> = ["b", "c"]
        .map(|id| {
            let mut client = client.clone();
            tokio::spawn(async move { client.create_snapshot(create(id, "none")).await.map(drop) })
        })
        .into();
    settles(&one, &["b.partial", "c.partial"]).await;
    let full = client.restore_snapshot(restore("none", true, "")).await;
    assert_eq!(code(full), Code::ResourceExhausted);
    calls.iter().for_each(|call| call.abort());
    has_room(&mut client).await;
    settles(&one, &[]).await;
    assert!(cancelled() >= before + 2);
    one.stop().await;
}

#[tokio::test]
async fn a_silent_upload_is_ended_and_can_resume() {
    let one = One::start_with(|options| {
        if let Some(backup) = &mut options.backup {
            backup.patience = Duration::from_millis(300);
        }
    })
    .await;
    fill(&one).await;
    let mut client = client(&one).await;
    let made = client.create_snapshot(create("made", "none")).await;
    made.expect("made");
    let file = fetched(&mut client, "made").await;
    let (send, sent) = mpsc::channel(4);
    send.send(chunks("a", &file)[0].clone())
        .await
        .expect("sent");
    let silent = client.upload_snapshot(ReceiverStream::new(sent)).await;
    let silent = silent.expect_err("silent");
    assert_eq!(silent.code(), Code::DeadlineExceeded);
    assert_eq!(why(&silent).reason, "Silent");
    let snapshot_id = "a".to_owned();
    let known = client.get_upload(GetUploadRequest { snapshot_id }).await;
    let known = known.expect("answered").into_inner();
    assert_eq!((known.received, known.under_way), (CHUNK as u64, false));
    drop(send);
    one.stop().await;
}

/// A node that waits with an empty directory, its edge, and a caller of it.
async fn waiting(
    certs: &GeneratedCerts,
    dir: &Path,
    bytes_per_second: u64,
) -> (RaftNode, Edge, BackupClient<Channel>) {
    let data_dir = dir.join("data");
    let credentials = certs.credentials(1).expect("node 1");
    let listen = "127.0.0.1:0".parse().expect("an address");
    let log = LogOptions {
        segment_bytes: 8 << 20,
        allow_unsupported_fs: true,
        ..LogOptions::default()
    };
    let node = RaftNode::builder(RaftConfig::default())
        .log(log)
        .start(
            RouterStateMachine::new(),
            Cluster::joining(&data_dir, credentials, listen, []),
        )
        .await
        .expect("node");
    let server = identity(certs, &certs.nodes[0].edge);
    let mut options = EdgeOptions::new(EdgeSecurity::Tls(server));
    let mut backup = BackupOptions::new(dir.join("backups"));
    backup.limits.bytes_per_second = bytes_per_second;
    backup.waiting = Some(Waiting {
        data_dir,
        peer_address: "127.0.0.1:1".to_owned(),
        client_endpoint: String::new(),
    });
    options.backup = Some(backup);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let edge = serve(node.clone(), options, listener).await.expect("edge");
    let operator = identity(certs, &certs.operator);
    let endpoint = format!("https://{}", edge.address());
    let channel = connect(&endpoint, Some(&operator)).await.expect("channel");
    (node, edge, BackupClient::new(channel))
}

/// The second restore leaves alone the directory that the first is writing.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_concurrent_restore_is_refused_without_effect_on_the_first() {
    let old = One::start().await;
    fill(&old).await;
    let mut here = client(&old).await;
    let made = here.create_snapshot(create("a", "none")).await;
    let made = made.expect("made").into_inner();
    let file = fetched(&mut here, "a").await;
    let (certs, dir) = (certificates(), tempfile::tempdir().expect("directory"));
    let (node, edge, mut there) = waiting(&certs, dir.path(), 64 << 20).await;
    send(&mut there, chunks("a", &file)).await.expect("taken");
    let nothing = there.create_snapshot(create("b", "")).await;
    assert_eq!(code(nothing), Code::FailedPrecondition, "no state yet");
    let data_dir = dir.path().join("data");
    let own = certs.ca.cluster().to_string();
    let other = certificates().ca.cluster().to_string();
    let wrong = there.restore_snapshot(restore("a", false, &other)).await;
    let wrong: Invalid = detail(&wrong.expect_err("another cluster's")).expect("detail");
    assert_eq!(wrong.field, "target_cluster_id");

    let calls: Vec<_> = (0..2)
        .map(|_| {
            let (mut there, own) = (there.clone(), own.clone());
            tokio::spawn(async move { there.restore_snapshot(restore("a", false, &own)).await })
        })
        .collect();
    let mut restored = Vec::new();
    for call in calls {
        match call.await.expect("no panic") {
            Ok(done) => restored.push(done.into_inner()),
            Err(status) => {
                assert_eq!(status.code(), Code::Aborted, "{status:?}");
                assert_eq!(why(&status).reason, "Restoring");
            }
        }
    }
    let [restored] = &restored[..] else {
        panic!("{restored:?}");
    };
    assert!(restored.restored);
    assert_eq!(
        edge.restored().await.incarnation.to_string(),
        restored.incarnation
    );
    let again = there.restore_snapshot(restore("a", false, &own)).await;
    assert_eq!(code(again), Code::Aborted, "its result waits");
    edge.shutdown().await;
    node.shutdown().await;
    assert!(restored_directory(&data_dir).is_dir());
    let taken_up = take_up(&data_dir, RouterStateMachine::new()).expect("whole");
    assert!(taken_up && made.commit_index > 0);
    old.stop().await;
}

/// Until the new directory has its name: it would take ten seconds and more.
#[tokio::test]
async fn a_cancelled_or_late_restore_leaves_the_node_uninitialized() {
    let old = One::start().await;
    fill(&old).await;
    let made = client(&old)
        .await
        .create_snapshot(create("a", "none"))
        .await;
    made.expect("made");
    let (certs, dir) = (certificates(), tempfile::tempdir().expect("directory"));
    let (node, edge, mut there) = waiting(&certs, dir.path(), 60 << 10).await;
    let file = "backups/a.snapshot";
    fs::copy(old.dir.path().join(file), dir.path().join(file)).expect("copied");
    let own = certs.ca.cluster().to_string();
    let restored = restored_directory(&dir.path().join("data"));
    let begun = dir.path().join("data.restored.partial");
    late(async |mut request| {
        *request.get_mut() = restore("a", false, &own);
        there.restore_snapshot(request).await.map(drop)
    })
    .await;
    let give_up = Instant::now() + Duration::from_secs(20);
    let becomes = async |there: bool| {
        while begun.exists() != there {
            assert!(Instant::now() < give_up, "{there}");
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    becomes(false).await;
    let request = restore("a", false, &own);
    let call = tokio::spawn(async move { there.restore_snapshot(request).await.map(drop) });
    becomes(true).await;
    call.abort();
    becomes(false).await;
    assert!(!restored.exists() && node.membership().is_none());
    edge.shutdown().await;
    node.shutdown().await;
    old.stop().await;
}

/// An incomplete directory from before a crash does not prevent a later restore.
#[tokio::test]
async fn a_restore_interrupted_by_a_crash_is_discarded_at_the_next_start() {
    let (certs, dir) = (certificates(), tempfile::tempdir().expect("directory"));
    let (node, edge, _) = waiting(&certs, dir.path(), 64 << 20).await;
    let data_dir = dir.path().join("data");
    let begun = dir.path().join("data.restored.partial");
    fs::create_dir(&begun).expect("made");
    fs::write(begun.join("half"), "half").expect("written");
    // A second node started there by mistake must not harm the first.
    let nothing = take_up(&data_dir, RouterStateMachine::new()).expect("nothing waits");
    assert!(!nothing && begun.exists());
    edge.shutdown().await;
    node.shutdown().await;
    let nothing = take_up(&data_dir, RouterStateMachine::new()).expect("nothing waits");
    assert!(!nothing && !begun.exists());
}

#[tokio::test]
async fn the_size_limit_holds_for_uploaded_and_created_backups() {
    let one = One::start_with(limited(|limits| limits.max_bytes = 100_000)).await;
    let mut client = client(&one).await;
    client
        .create_snapshot(create("small", "none"))
        .await
        .expect("made");
    fill(&one).await;
    for compression in ["none", "zstd"] {
        let refused = client.create_snapshot(create("a", compression)).await;
        assert_eq!(code(refused), Code::ResourceExhausted);
    }
    let refused = client.create_snapshot(create("a", "lzma")).await;
    let status = refused.expect_err("unknown");
    let invalid: Invalid = detail(&status).expect("detail");
    assert_eq!(invalid.field, "compression");
    assert_eq!(one.backups(), ["small.snapshot"]);
    one.stop().await;
}

#[tokio::test]
async fn a_member_refuses_a_restore_and_keeps_its_state() {
    let one = One::start().await;
    fill(&one).await;
    let own = one.certs.ca.cluster().to_string();
    let mut client = client(&one).await;
    client.create_snapshot(create("a", "")).await.expect("made");
    let digest = one.node.digest().await;
    for (expected, request) in [
        (Code::NotFound, restore("b", true, "")),
        (Code::InvalidArgument, restore("../a", true, "")),
        (Code::InvalidArgument, restore("a", false, "")),
        (Code::InvalidArgument, restore("a", false, &own[..31])),
        (
            Code::InvalidArgument,
            restore("a", false, &certificates().ca.cluster().to_string()),
        ),
        (Code::FailedPrecondition, restore("a", false, &own)),
    ] {
        assert_eq!(
            code(client.restore_snapshot(request.clone()).await),
            expected,
            "{request:?}"
        );
    }
    let refused = client.restore_snapshot(restore("a", false, &own)).await;
    let why = refused.expect_err("a member").message().to_owned();
    assert!(why.contains("belongs to a cluster"), "{why}");
    let path = one.dir.path().join("backups/a.snapshot");
    let mut bytes = fs::read(&path).expect("file");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, bytes).expect("written");
    let damaged = client.restore_snapshot(restore("a", true, "")).await;
    assert_eq!(code(damaged), Code::DataLoss);
    assert_eq!(one.node.digest().await, digest);
    one.stop().await;
}

#[tokio::test]
async fn automatic_backups_are_made_and_old_ones_deleted() {
    let automatic = Automatic {
        every: Duration::from_millis(300),
        keep: 2,
    };
    let one = One::start_with(|options| {
        if let Some(backup) = &mut options.backup {
            backup.automatic = Some(automatic);
        }
    })
    .await;
    let mut client = client(&one).await;
    client
        .create_snapshot(create("named", ""))
        .await
        .expect("made");
    let mut router = one.router(ClientRole::Writer).await;
    let give_up = Instant::now() + Duration::from_secs(30);
    let mut seen = std::collections::BTreeSet::new();
    for number in 0.. {
        propose(&mut router, sidecar(&format!("shop/{number}")))
            .await
            .expect("applied");
        let files = one
            .backups()
            .into_iter()
            .filter(|name| name.ends_with(".snapshot"));
        let files: Vec<_> = files.collect();
        assert!(files.contains(&"named.snapshot".to_owned()), "{files:?}");
        assert!(files.len() <= 4, "{files:?}");
        seen.extend(files);
        if seen.len() >= 6 {
            break;
        }
        assert!(Instant::now() < give_up, "{seen:?}");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
    one.stop().await;
}

#[tokio::test]
async fn an_operator_can_trigger_a_snapshot() {
    let one = One::start().await;
    fill(&one).await;
    let mut cluster = ClusterClient::new(one.channel(ClientRole::Operator).await);
    assert!(one.node.status().snapshot.is_none());
    let before = one.node.applied_index();
    let taken = cluster.trigger_snapshot(TriggerSnapshotRequest {}).await;
    let taken = taken.expect("taken").into_inner();
    assert!(taken.index >= before && taken.term > 0);
    assert_eq!(
        one.node.status().snapshot.map(|last| last.index),
        Some(taken.index)
    );
    // Nothing new: the same one.
    let again = cluster.trigger_snapshot(TriggerSnapshotRequest {}).await;
    assert_eq!(again.expect("there").into_inner().index, taken.index);
    assert_eq!(one.node.status().snapshots.taken, 1);
    assert!(cluster.status(StatusRequest {}).await.is_ok());
    one.stop().await;
}

/// The digest of `GetStateMetadata` equals that of a backup, even while a session is open.
#[tokio::test]
async fn sessions_do_not_change_the_content_of_a_backup() {
    let one = One::start().await;
    let mut client = client(&one).await;
    let mut router = one.router(ClientRole::Writer).await;
    let open = router.open_session(OpenSessionRequest::default()).await;
    open.expect("a session");
    let now = client.get_state_metadata(GetStateMetadataRequest {}).await;
    let now = now.expect("metadata").into_inner();
    let made = client.create_snapshot(create("a", "")).await;
    let made = made.expect("made").into_inner();
    assert_eq!(
        (now.commit_index, now.digest),
        (made.commit_index, made.digest)
    );
    one.stop().await;
}
