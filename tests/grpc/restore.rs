//! Restoring backups.

use std::fs;
use std::path::Path;
use std::time::{Duration, Instant};

use conveyor_raft::backup::{Waiting, install_restored, restored_directory};
use conveyor_raft::grpc::{BackupOptions, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, connect, detail};
use conveyor_raft::proto::Invalid;
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::quic::certs::GeneratedCerts;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Cluster, RaftConfig, RaftNode, RouterStateMachine};
use tokio::net::TcpListener;
use tonic::Code;
use tonic::transport::Channel;

use crate::support::backups::{chunks, client, code, create, fetched, fill, late, restore, send, why};
use crate::support::{One, certificates, identity};

/// A node that waits with an empty directory, its edge, and a caller of it.
async fn waiting(certs: &GeneratedCerts, dir: &Path, bytes_per_second: u64) -> (RaftNode, Edge, BackupClient<Channel>) {
    let data_dir = dir.join("data");
    let credentials = certs.credentials(1).expect("node 1");
    let listen = "127.0.0.1:0".parse().expect("an address");
    let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
    let node = RaftNode::builder(RaftConfig::default())
        .log(log)
        .start(RouterStateMachine::new(), Cluster::joining(&data_dir, credentials, listen, []))
        .await
        .expect("node");
    let server = identity(certs, &certs.nodes[0].edge);
    let mut options = EdgeOptions::new(EdgeSecurity::Tls(server));
    let mut backup = BackupOptions::new(dir.join("backups"));
    backup.limits.bytes_per_second = bytes_per_second;
    backup.waiting = Some(Waiting { data_dir, peer_address: "127.0.0.1:1".to_owned(), client_endpoint: String::new() });
    options.backup = Some(backup);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    let edge = EdgeBuilder::new(options).serve(node.clone(), listener).expect("edge");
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
    assert_eq!(edge.restored().await.incarnation.to_string(), restored.incarnation);
    let again = there.restore_snapshot(restore("a", false, &own)).await;
    assert_eq!(code(again), Code::Aborted, "its result waits");
    edge.shutdown().await;
    node.shutdown().await;
    assert!(restored_directory(&data_dir).is_dir());
    let taken_up = install_restored(&data_dir).expect("whole");
    assert!(taken_up && made.commit_index > 0);
    old.stop().await;
}

/// Until the new directory has its name: it would take ten seconds and more.
#[tokio::test]
async fn a_cancelled_or_late_restore_leaves_the_node_uninitialized() {
    let old = One::start().await;
    fill(&old).await;
    let made = client(&old).await.create_snapshot(create("a", "none")).await;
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
    fs::write(begun.join("snap-writing.partial"), "half").expect("written");
    // A second node started there by mistake must not harm the first.
    let nothing = install_restored(&data_dir).expect("nothing waits");
    assert!(!nothing && begun.exists());
    edge.shutdown().await;
    node.shutdown().await;
    let nothing = install_restored(&data_dir).expect("nothing waits");
    assert!(!nothing && !begun.exists());
}

#[tokio::test]
async fn an_earlier_result_is_kept_and_the_restore_works_once_it_is_moved_away() {
    let old = One::start().await;
    client(&old).await.create_snapshot(create("a", "none")).await.expect("made");
    let (certs, dir) = (certificates(), tempfile::tempdir().expect("directory"));
    let (node, edge, mut there) = waiting(&certs, dir.path(), 64 << 20).await;
    let file = "backups/a.snapshot";
    fs::copy(old.dir.path().join(file), dir.path().join(file)).expect("copied");
    let earlier = restored_directory(&dir.path().join("data"));
    fs::create_dir(&earlier).expect("made");
    fs::write(earlier.join("result"), "result").expect("written");

    let request = restore("a", false, &certs.ca.cluster().to_string());
    let refused = there.restore_snapshot(request.clone()).await.expect_err("in the way");
    assert_eq!(refused.code(), Code::Aborted);
    assert!(refused.message().contains("move that result away"), "{refused:?}");
    assert!(earlier.join("result").exists());

    fs::rename(&earlier, dir.path().join("away")).expect("moved");
    assert!(there.restore_snapshot(request).await.expect("restored").into_inner().restored);

    edge.shutdown().await;
    node.shutdown().await;
    old.stop().await;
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
        (Code::InvalidArgument, restore("a", false, &certificates().ca.cluster().to_string())),
        (Code::FailedPrecondition, restore("a", false, &own)),
    ] {
        assert_eq!(code(client.restore_snapshot(request.clone()).await), expected, "{request:?}");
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
