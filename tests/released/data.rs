//! Directories and backups that a release wrote open whole.

use std::collections::BTreeSet;
use std::fs::{self, File};
use std::io::Read;
use std::path::Path;
use std::process::Command;

use conveyor_raft::backup::{BackupLimits, verify_file};
use conveyor_raft::node::recover::{NewCluster, Survivor};
use conveyor_raft::quic::certs::ClusterCa;
use conveyor_raft::types::ClusterId;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{
    Cluster, Credentials, InSession, ProposeOptions, RaftConfig, RaftNode, ReadConsistency, RouterState,
    RouterStateMachine, StateMachine,
};
use flate2::read::GzDecoder;
use tempfile::TempDir;

use crate::common::certs::{Leaf, ca_of};
use crate::common::clusters::leader;
use crate::common::test_tier::by_tier;
use crate::told::{Release, releases_with};
use crate::{common, told, write};

/// A file that is kept compressed.
pub(crate) fn unpacked(path: &Path) -> Vec<u8> {
    let mut bytes = Vec::new();
    let file = File::open(path).expect("it is kept");
    GzDecoder::new(file).read_to_end(&mut bytes).expect("whole");
    bytes
}

/// The files of an archive that is kept.
pub(crate) fn extracted(archive: &Path) -> TempDir {
    let dir = tempfile::tempdir().expect("a directory");
    let tar = Command::new("tar").arg("-xzf").arg(archive).arg("-C").arg(dir.path()).status();
    assert!(tar.expect("tar runs").success());
    dir
}

/// Of node 1 in this cluster, whose own CA was not kept.
fn credentials(cluster: ClusterId) -> Credentials {
    let ca = ClusterCa::generate("released").expect("a CA");
    let own = Leaf::peer(cluster, 1).signed_by(&ca_of(ca.peer_ca()));
    let credentials = Credentials::from_pem(
        ca.peer_ca().cert.as_bytes(),
        own.cert.as_bytes(),
        own.key.as_bytes(),
        ca.peer_crl().as_bytes(),
    );
    credentials.expect("credentials")
}

async fn start(dir: &Path, cluster: ClusterId) -> RaftNode {
    // A node fills two segments with zeros as it starts, and each release has four starts.
    let segment_bytes = by_tier(8 << 20, LogOptions::default().segment_bytes);
    let log = LogOptions { segment_bytes, allow_unsupported_fs: true, ..LogOptions::default() };
    let node = RaftNode::builder(RaftConfig::default()).log(log);
    let alone = Cluster::single(dir, credentials(cluster));
    let node = node.start(RouterStateMachine::new(), alone).await;
    leader(&[common::rest::watched(node.expect("it opens"))]).await
}

/// What does not run out while the test looks.
fn records(state: &RouterState) -> BTreeSet<String> {
    let services = state.services.iter().filter(|(_, service)| service.lease.lease_ms > 10_000);
    let services = services.map(|(id, service)| format!("{id} {} {}", service.endpoint, service.revision));
    let pipelines = state.pipelines.iter().map(|(id, pipeline)| format!("{id} {}", pipeline.version));
    services.chain(pipelines).collect()
}

/// The records of everything that is committed.
async fn applied(node: &RaftNode) -> BTreeSet<String> {
    let now = node.read(ReadConsistency::Linearizable).await;
    records(&now.expect("it leads").view)
}

#[track_caller]
fn assert_same(now: &BTreeSet<String>, before: &BTreeSet<String>) {
    let changed: Vec<_> = now.symmetric_difference(before).take(10).collect();
    assert!(changed.is_empty(), "{changed:?}");
}

#[test]
fn the_program_reads_released_directories_and_backups() {
    for release in releases_with("cluster.tar.gz") {
        let dir = extracted(&release.kept("cluster.tar.gz"));
        told::follow(&release.kept("data.txt"), dir.path(), &str::to_owned, &mut |line| panic!("{line}"));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_killed_leader_goes_on_with_its_state_and_sessions() {
    let _guard = common::waiting_guard();
    for release in releases_with("cluster.tar.gz") {
        go_on(&release).await;
    }
}

async fn go_on(release: &Release) {
    let dir = extracted(&release.kept("cluster.tar.gz"));
    let killed = dir.path().join("killed");
    let read = || {
        let survivor = Survivor::read(&killed, RouterStateMachine::new()).expect("it is whole");
        (survivor.plan().cluster, records(&survivor.machine().view()))
    };
    let (cluster, before) = read();
    assert!(before.len() > 200);

    let node = start(&killed, cluster).await;
    assert_same(&applied(&node).await, &before);
    let sessions = fs::read_to_string(dir.path().join("sessions")).expect("it is there");
    for line in sessions.lines() {
        let mut fields = line.splitn(5, ' ');
        let mut field = || fields.next().expect("five fields");
        let mut number = || field().parse().expect("a number");
        let at = InSession { session: number(), seq: number(), floor: number() };
        let (fate, command) = (field(), field());
        let command = conveyor_raft::router::json::parse_line(command);
        let command = command.expect("a command").expect("one").command;
        if fate.starts_with("ahead:") {
            // The window widens once this node has raised the feature level.
            let again = node.propose_in(at.after(write::WIDEST_WINDOW), command, ProposeOptions::default()).await;
            assert!(write::fate(&again).starts_with(&format!("ahead:{}:", at.floor)), "{line}");
        } else {
            let again = node.propose_in(at, command, ProposeOptions::default()).await;
            assert_eq!(write::fate(&again), fate, "{line}");
        }
    }
    assert!(sessions.lines().count() > 5);
    assert_same(&applied(&node).await, &before);
    node.shutdown().await;
    assert_same(&read().1, &before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_cluster_begins_with_a_released_backup() {
    let _guard = common::waiting_guard();
    for release in releases_with("cluster.tar.gz") {
        begin_with_backups(&release).await;
    }
}

async fn begin_with_backups(release: &Release) {
    let dir = extracted(&release.kept("cluster.tar.gz"));
    for name in ["plain", "gzip", "zstd"] {
        let file = dir.path().join(format!("backups/{name}.snapshot"));
        let backup = verify_file(&file, RouterStateMachine::new(), BackupLimits::default());
        let backup = backup.expect("it is whole");
        let before = records(&backup.machine.view());
        assert!(before.len() > 200);
        let (into, new) = (dir.path().join(name), ClusterId([7; 16]));
        backup.found(&into, &NewCluster::new(new, 1)).expect("it is made");
        let node = start(&into, new).await;
        assert_same(&applied(&node).await, &before);
        node.shutdown().await;
    }
}
