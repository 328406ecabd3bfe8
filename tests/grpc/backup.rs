//! Backups through gRPC.

use std::fs;
use std::io::Write;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::backup::{BackupLimits, verify};
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::{
    CreateSnapshotRequest, DeleteSnapshotRequest, GetStateMetadataRequest, GetUploadRequest, ListSnapshotsRequest,
    OpenSessionRequest, RestoreSnapshotRequest, SnapshotChunk, StreamSnapshotRequest,
};
use conveyor_raft::quic::ClientRole;
use conveyor_raft::{RouterCommand, RouterStateMachine, StateMachine};
use tonic::Code;
use tonic::transport::Channel;

use crate::common;
use crate::common::clusters::lasting;
use crate::common::clusters::until;
use crate::common::small_disk::SmallDisk;
use crate::common::test_tier::by_tier;
use crate::support::backups::{client, failed, fetch, is};
use crate::support::{One, propose, sidecar};

fn create(id: &str) -> CreateSnapshotRequest {
    CreateSnapshotRequest { snapshot_id: id.into(), compression: "none".into() }
}

async fn chunks(client: &mut BackupClient<Channel>, request: StreamSnapshotRequest) -> Vec<SnapshotChunk> {
    let mut stream = client.stream_snapshot(request).await.expect("stream").into_inner();
    let mut chunks = Vec::new();
    while let Some(chunk) = stream.message().await.expect("chunk") {
        assert!(chunk.data.len() <= 256 << 10);
        assert_eq!(chunk.crc32, crc32fast::hash(&chunk.data));
        chunks.push(chunk);
    }
    chunks
}

fn joined(chunks: &[SnapshotChunk]) -> Vec<u8> {
    chunks.iter().flat_map(|chunk| chunk.data.clone()).collect()
}

/// A state of more than one chunk.
async fn fill(one: &One) {
    let mut router = one.router(ClientRole::Writer).await;
    propose(&mut router, sidecar("shop/a")).await.expect("applied");
    for n in 0..3 {
        let command = RouterCommand::CreatePipeline {
            pipeline_id: format!("p-{n}"),
            name: String::new(),
            config: vec![n; 200 << 10],
        };
        propose(&mut router, command).await.expect("applied");
    }
}

#[tokio::test]
async fn a_backup_restores_the_same_state() {
    let one = One::start().await;
    fill(&one).await;
    let mut client = client(&one).await;
    let now = client.get_state_metadata(GetStateMetadataRequest {}).await;
    let now = now.expect("metadata").into_inner();
    assert_eq!((now.sidecar_count, now.group_count), (1, 0));

    let made = client.create_snapshot(create("nightly-1")).await.expect("made").into_inner();
    assert_eq!((made.commit_index, &made.digest), (now.commit_index, &now.digest));
    assert_eq!((made.sidecar_count, &made.cluster_id), (1, &now.cluster_id));

    let got = chunks(&mut client, fetch("nightly-1", 0)).await;
    assert!(got.len() > 1);
    assert_eq!(got[0].total_size, made.size_bytes);
    let last = got.iter().map(|chunk| chunk.is_last).collect::<Vec<_>>();
    assert!(last.ends_with(&[true]) && !last[..last.len() - 1].contains(&true));
    let file = joined(&got);
    assert_eq!(file.len() as u64, made.size_bytes);
    let sha256 = aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &file);
    assert_eq!(got[0].sha256, sha256.as_ref());

    let scratch = RouterStateMachine::new();
    let restored = verify(&mut file.as_slice(), scratch, BackupLimits::default());
    let digest = restored.expect("restored").machine.digest();
    assert_eq!(format!("{digest:032x}"), made.digest);

    // From an offset on, as after a broken connection; and from the very end.
    let half = file.len() as u64 / 2;
    assert_eq!(joined(&chunks(&mut client, fetch("nightly-1", half)).await), file[half as usize..]);
    let end = chunks(&mut client, fetch("nightly-1", file.len() as u64)).await;
    assert!(end.len() == 1 && end[0].is_last && end[0].data.is_empty());
    let beyond = client.stream_snapshot(fetch("nightly-1", file.len() as u64 + 1)).await;
    assert_eq!(beyond.expect_err("beyond").code(), Code::InvalidArgument);
    one.stop().await;
}

#[tokio::test]
async fn a_slow_backup_claims_no_later_command_and_is_sent_at_the_same_rate() {
    let one = One::start_with(|options| {
        let backup = options.backup.as_mut().expect("backups");
        backup.limits.bytes_per_second = 1 << 20;
    })
    .await;
    fill(&one).await;
    let mut client = client(&one).await;
    let before = one.node.applied_index();
    let (made, later) = tokio::join!(client.create_snapshot(create("a")), async {
        until("its file", || !one.backups().is_empty()).await;
        tokio::time::sleep(Duration::from_millis(2)).await;
        one.node.propose(sidecar("shop/b")).await.expect("applied")
    });
    let made = made.expect("made").into_inner();
    assert!((before..later.index).contains(&made.commit_index), "{made:?}");
    assert!(made.timestamp < one.node.applied().time_us / 1000);
    assert_eq!(made.sidecar_count, 1);
    let begun = Instant::now();
    // The first of the three goes at once.
    assert_eq!(chunks(&mut client, fetch("a", 0)).await.len(), 3);
    assert!(begun.elapsed() > Duration::from_millis(450));
    one.stop().await;
}

#[tokio::test]
async fn backups_are_listed_by_name_and_names_are_unique() {
    let one = One::start().await;
    let mut client = client(&one).await;
    for id in ["b", "a"] {
        client.create_snapshot(create(id)).await.expect("made");
    }
    let by_server = client.create_snapshot(create("")).await.expect("made").into_inner();
    let taken = client.create_snapshot(create("a")).await;
    assert_eq!(taken.expect_err("taken").code(), Code::AlreadyExists);

    let list = client.list_snapshots(ListSnapshotsRequest {}).await.expect("list").into_inner();
    let names: Vec<_> = list.snapshots.iter().map(|snapshot| snapshot.snapshot_id.as_str()).collect();
    assert_eq!(names, ["a", by_server.snapshot_id.as_str(), "b"]);
    assert!(list.snapshots.iter().all(|snapshot| snapshot.commit_index > 0 && snapshot.term > 0));

    let delete = |id: &str| DeleteSnapshotRequest { snapshot_id: id.into() };
    client.delete_snapshot(delete("a")).await.expect("deleted");
    let again = client.delete_snapshot(delete("a")).await;
    assert_eq!(again.expect_err("gone").code(), Code::NotFound);
    let gone = client.stream_snapshot(fetch("a", 0)).await;
    assert_eq!(gone.expect_err("gone").code(), Code::NotFound);
    one.stop().await;
}

#[tokio::test]
async fn backup_names_that_are_paths_are_refused() {
    let one = One::start().await;
    let mut client = client(&one).await;
    let outside = one.dir.path().join("outside.snapshot");
    fs::write(&outside, "mine").expect("write");
    for id in ["../outside", "/etc/passwd", "a/b", "..", "a\0", "A", ".x", "a..b"] {
        let codes = [
            client.create_snapshot(create(id)).await.err().map(|status| status.code()),
            client.stream_snapshot(fetch(id, 0)).await.err().map(|status| status.code()),
            client
                .delete_snapshot(DeleteSnapshotRequest { snapshot_id: id.into() })
                .await
                .err()
                .map(|status| status.code()),
            client.get_upload(GetUploadRequest { snapshot_id: id.into() }).await.err().map(|status| status.code()),
        ];
        assert_eq!(codes, [Some(Code::InvalidArgument); 4], "{id:?}");
    }
    assert_eq!(fs::read_to_string(&outside).expect("still there"), "mine");
    assert_eq!(fs::read_dir(one.dir.path().join("backups")).expect("list").count(), 0);
    one.stop().await;
}

#[tokio::test]
async fn a_damaged_backup_is_listed_as_damaged_and_not_sent() {
    let one = One::start().await;
    fill(&one).await;
    let mut client = client(&one).await;
    client.create_snapshot(create("a")).await.expect("made");
    let path = one.dir.path().join("backups/a.snapshot");
    let mut bytes = fs::read(&path).expect("read");
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    fs::write(&path, &bytes).expect("write");
    let refused = client.stream_snapshot(fetch("a", 0)).await.expect_err("damaged");
    assert_eq!(refused.code(), Code::DataLoss);
    fs::write(&path, &bytes[..middle]).expect("write");
    let list = client.list_snapshots(ListSnapshotsRequest {}).await.expect("list").into_inner();
    assert_eq!((list.snapshots.len(), list.damaged.len()), (0, 1));
    one.stop().await;
}

/// The index, the digest and the counts belong to one state. Not every entry registers a sidecar: once the first ones
/// are overdue, the leader adds entries of its own.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn state_metadata_is_consistent_under_concurrent_writes() {
    const WRITERS: usize = 32;
    let one = One::start().await;
    let (mut caller, mut asker) = (client(&one).await, client(&one).await);
    let mut told = async || {
        let now = asker.get_state_metadata(GetStateMetadataRequest {}).await;
        now.expect("metadata").into_inner()
    };
    let router = one.router(ClientRole::Writer).await;
    let stop = Arc::new(AtomicBool::new(false));
    let writers: Vec<_> = (0..WRITERS)
        .map(|writer| {
            let (mut router, stop) = (router.clone(), Arc::clone(&stop));
            tokio::spawn(async move {
                let mut indexes = Vec::new();
                while !stop.load(Ordering::Relaxed) {
                    let id = format!("shop/{writer}-{}", indexes.len());
                    let register = lasting(sidecar(&id));
                    indexes.push(propose(&mut router, register).await.expect("applied").index);
                }
                indexes
            })
        })
        .collect();
    let mut seen = std::collections::BTreeMap::new();
    while seen.len() < by_tier(50, 200) {
        let now = told().await;
        let state = (now.sidecar_count, now.digest);
        assert_eq!(*seen.entry(now.commit_index).or_insert(state.clone()), state);
    }
    stop.store(true, Ordering::Relaxed);
    let mut registered_at = Vec::new();
    for writer in writers {
        registered_at.extend(writer.await.expect("no panic"));
    }
    for (index, (sidecars, _)) in seen {
        let registered = registered_at.iter().filter(|at| **at <= index).count();
        assert_eq!(sidecars, registered as u64, "at index {index}");
    }
    // A backup has the digest of its state, which is known if no entry came while it was made.
    for attempt in 0.. {
        let before = told().await;
        assert_eq!(before.sidecar_count, registered_at.len() as u64);
        let made = caller.create_snapshot(create(&format!("a{attempt}"))).await;
        let digest = made.expect("made").into_inner().digest;
        if told().await.commit_index == before.commit_index {
            assert_eq!(digest, before.digest);
            break;
        }
    }
    one.stop().await;
}

#[tokio::test]
async fn backup_refusals_have_reason_advice_and_certainty() {
    let one = One::start_with(|options| {
        if let Some(backup) = &mut options.backup {
            backup.limits.max_bytes = 100_000;
        }
    })
    .await;
    let mut caller = client(&one).await;
    caller.create_snapshot(create("a")).await.expect("made");
    let check = |id: &str, validate_only, cluster: &str| RestoreSnapshotRequest {
        snapshot_id: id.to_owned(),
        validate_only,
        target_cluster_id: cluster.to_owned(),
    };
    let unknown = DeleteSnapshotRequest { snapshot_id: "b".to_owned() };
    let not_found = is(Code::NotFound, "NotFound", false);
    assert_eq!(failed(caller.delete_snapshot(unknown).await), not_found);
    assert_eq!(failed(caller.stream_snapshot(fetch("b", 0)).await), not_found);
    let restored = caller.restore_snapshot(check("b", true, "")).await;
    assert_eq!(failed(restored), not_found);
    let taken = caller.create_snapshot(create("a")).await;
    assert_eq!(failed(taken), is(Code::AlreadyExists, "Exists", false));
    let own = one.certs.ca.cluster().to_string();
    let member = caller.restore_snapshot(check("a", false, &own)).await;
    assert_eq!(failed(member), is(Code::FailedPrecondition, "Refused", false));

    let path = one.dir.path().join("backups/a.snapshot");
    let mut bytes = fs::read(&path).expect("file");
    *bytes.last_mut().expect("a byte") ^= 1;
    fs::write(&path, bytes).expect("written");
    let damaged = is(Code::DataLoss, "Damaged", false);
    assert_eq!(failed(caller.stream_snapshot(fetch("a", 0)).await), damaged);
    let restored = caller.restore_snapshot(check("a", true, "")).await;
    assert_eq!(failed(restored), damaged);
    fill(&one).await;
    let large = caller.create_snapshot(create("large")).await;
    assert_eq!(failed(large), is(Code::ResourceExhausted, "TooLarge", false));
    one.stop().await;
}

/// A missing directory is reported as such, and not as a missing backup.
#[tokio::test]
async fn every_call_reports_an_unusable_backup_directory() {
    let one = One::start().await;
    let mut caller = client(&one).await;
    caller.create_snapshot(create("a")).await.expect("made");
    let dir = one.dir.path().join("backups");
    let elsewhere = one.dir.path().join("elsewhere");
    fs::rename(&dir, &elsewhere).expect("moved");
    for in_its_place in ["nothing", "a file"] {
        let unusable = is(Code::Internal, "Directory", true);
        let list = caller.list_snapshots(ListSnapshotsRequest {}).await;
        assert_eq!(failed(list), unusable, "{in_its_place}");
        let delete = DeleteSnapshotRequest { snapshot_id: "a".to_owned() };
        assert_eq!(failed(caller.delete_snapshot(delete).await), unusable);
        assert_eq!(failed(caller.stream_snapshot(fetch("a", 0)).await), unusable);
        assert_eq!(failed(caller.create_snapshot(create("b")).await), unusable);
        let chunk = SnapshotChunk {
            snapshot_id: "c".to_owned(),
            total_size: 9,
            sha256: vec![0; 32],
            ..SnapshotChunk::default()
        };
        let upload = caller.upload_snapshot(tokio_stream::iter([chunk])).await;
        assert_eq!(failed(upload), unusable);
        let _ = fs::write(&dir, "in its place");
    }
    fs::remove_file(&dir).expect("removed");
    fs::rename(&elsewhere, &dir).expect("moved back");
    caller.create_snapshot(create("b")).await.expect("made");
    one.stop().await;
}

#[tokio::test]
async fn a_failed_backup_on_a_full_or_read_only_disk_leaves_no_file() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let disk = disk.expect("there is one");
    let dir = disk.path().join("backups");
    let one = One::start_with(|options| {
        if let Some(backup) = &mut options.backup {
            backup.dir = dir.clone();
        }
    })
    .await;
    fill(&one).await;
    let mut caller = client(&one).await;
    let ballast = disk.path().join("ballast");
    let mut file = fs::File::create(&ballast).expect("room");
    while file.write_all(&[1; 4096]).is_ok() {}
    let full = caller.create_snapshot(create("a")).await;
    assert_eq!(failed(full), is(Code::ResourceExhausted, "DiskFull", true));
    assert_eq!(fs::read_dir(&dir).expect("there").count(), 0);
    fs::remove_file(&ballast).expect("removed");
    drop(file);
    assert!(disk.remount("ro"));
    let read_only = caller.create_snapshot(create("a")).await;
    assert_eq!(failed(read_only), is(Code::Internal, "Directory", true));
    assert!(disk.remount("rw"));
    caller.create_snapshot(create("a")).await.expect("made");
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
    let made = client.create_snapshot(create("a")).await;
    let made = made.expect("made").into_inner();
    assert_eq!((now.commit_index, now.digest), (made.commit_index, made.digest));
    one.stop().await;
}
