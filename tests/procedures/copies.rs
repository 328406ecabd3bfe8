//! Exports and backups of a store on a disk that is too small for them, and what the operator is told.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering::SeqCst};
use std::time::{Duration, Instant};

use conveyor_raft::backup::Automatic;
use conveyor_raft::grpc::{BackupOptions, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket, connect};
use conveyor_raft::node::MemberInfo;
use conveyor_raft::proto::backup_client::BackupClient;
use conveyor_raft::proto::{CreateSnapshotRequest, RestoreSnapshotRequest, SnapshotChunk};
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::state_machine::{Batch, CommandError, StoreError};
use conveyor_raft::testing::TestCluster;
use conveyor_raft::wal::LogOptions;
use conveyor_raft::{Change, Cluster, DiskStateMachine, OnDisk, RaftNode};
use tempfile::TempDir;
use tonic::transport::Channel;
use tonic::{Code, Status};

use crate::common;
use crate::common::advice::has_no_advice;
use crate::common::clusters::{self, Places, patient, until};
use crate::common::has_file;
use crate::common::rest::watched;
use crate::common::small_disk::SmallDisk;

const MIB: u64 = 1 << 20;
const TIMEOUT: Duration = Duration::from_secs(60);
/// The size of an export.
const SIZE: u64 = 6 * MIB;

type Result<T, E = StoreError> = std::result::Result<T, E>;
type Node<const GROWS: bool = false> = RaftNode<OnDisk<Zeros<GROWS>>>;

/// What a test shares with its stores.
#[derive(Default)]
struct Controls {
    exports: AtomicU64,
    exported_bytes: AtomicU64,
    export_fails: AtomicBool,
    /// Exports and imports wait half way while these are set.
    holds_export: AtomicBool,
    holds_import: AtomicBool,
}

fn wait_while(flag: &AtomicBool) {
    let began = Instant::now();
    while flag.load(SeqCst) && began.elapsed() < TIMEOUT {
        std::thread::sleep(Duration::from_millis(5));
    }
}

/// Exports zeros, and imports them into its file. A command is the length of its padding, and 0 cannot be applied.
struct Zeros<const GROWS: bool = false>(Arc<Controls>, PathBuf);

impl<const GROWS: bool> DiskStateMachine for Zeros<GROWS> {
    type Command = u64;
    type Response = ();
    type View = Arc<Controls>;
    const EXPORTS_STREAM: bool = true;
    const IMPORT_NEEDS_ROOM: bool = GROWS;

    fn encode(command: &u64, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend_from_slice(&vec![0; 1 + *command as usize]);
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<u64, CommandError> {
        Ok(payload.len() as u64 - 1)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>> {
        Ok(Vec::new())
    }

    fn is_empty(&self) -> Result<bool> {
        Ok(true)
    }

    fn apply(&mut self, batch: Batch<'_, u64, ()>) -> Result<()> {
        batch.run(|_, padding| Ok((padding > 0).then_some(()).ok_or("a bad command")?))?;
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        Ok(())
    }

    fn view(&self) -> Result<Self::View> {
        Ok(Arc::clone(&self.0))
    }

    fn export_stream(controls: &Self::View, out: &mut dyn Write) -> Result<()> {
        controls.exports.fetch_add(1, SeqCst);
        if controls.export_fails.load(SeqCst) {
            return Err(io::Error::new(io::ErrorKind::NotFound, "a lost table").into());
        }
        for nth in 0..SIZE / MIB {
            if nth * MIB == SIZE / 2 {
                wait_while(&controls.holds_export);
            }
            out.write_all(&vec![0; MIB as usize]).map_err(|_| "the cause is hidden")?;
            controls.exported_bytes.fetch_add(MIB, SeqCst);
        }
        Ok(())
    }

    fn import(&mut self, stream: &mut dyn Read) -> Result<()> {
        let mut file = File::create(&self.1)?;
        io::copy(&mut stream.take(SIZE / 2), &mut file)?;
        wait_while(&self.0.holds_import);
        Ok(io::copy(stream, &mut file).map(drop)?)
    }
}

fn store<const GROWS: bool>(controls: &Arc<Controls>) -> OnDisk<Zeros<GROWS>> {
    OnDisk::new(Zeros(Arc::clone(controls), "/dev/null".into())).expect("a view")
}

fn small_disk() -> Option<SmallDisk> {
    let disk = SmallDisk::tmpfs();
    common::needs("root, to mount a small file system", disk.is_some());
    disk
}

/// Sizes a disk so that it has this many MiB beside the two segments of a log.
fn leave(disk: &SmallDisk, mebibytes: u64) {
    assert!(disk.remount(&format!("size={}m", 16 + mebibytes)));
}

async fn start<const GROWS: bool>(id: u64, cluster: Cluster, controls: &Arc<Controls>) -> Node<GROWS> {
    let log = LogOptions { segment_bytes: 8 * MIB, ..LogOptions::default() };
    let snapshots = SnapshotOptions { keep_tail_entries: 0, ..SnapshotOptions::default() };
    let builder = clusters::builder(patient(id)).log(log).snapshots(snapshots);
    let node = builder.auto_join(true).start(store(controls), cluster);
    watched(node.await.expect("starts"))
}

/// Starts node 1 as a leader whose next member needs an export.
async fn start_compacted(places: &Places, dir: PathBuf, controls: &Arc<Controls>) -> Node {
    let cluster = places.cluster_in(dir, 1).listen(places.address(1));
    let leader = start(1, cluster, controls).await;
    leader.wait_applied(2, TIMEOUT).await.expect("it leads");
    let last = leader.take_snapshot(TIMEOUT).await.expect("synced");
    until("compaction", || leader.status().log_start == last).await;
    leader
}

async fn join<const GROWS: bool>(places: &Places, dir: PathBuf, controls: &Arc<Controls>) -> Node<GROWS> {
    let credentials = places.certs.credentials(2).expect("credentials");
    let members = [(1, places.address(1).to_string())];
    let cluster = Cluster::joining(dir, credentials, places.address(2), members);
    start(2, cluster, controls).await
}

async fn says<const GROWS: bool>(node: &Node<GROWS>, text: &str) -> String {
    let mut advice = String::new();
    until(text, || {
        advice = node.status().advice.unwrap_or_default();
        advice.contains(text)
    })
    .await;
    advice
}

/// The node shows this progress, and so do the commands that ask it.
async fn shows(node: &Node, text: &str) {
    until(text, || node.status().copy_progress.is_some_and(|progress| progress.contains(text))).await;
    #[cfg(feature = "cli")]
    {
        let dir = clusters::folder();
        let ((edge, _sockets), _) = serve(node, BackupOptions::new(dir.path())).await;
        let endpoint = edge.address().to_string();
        for command in ["status", "status --all", "status -o json", "top --once"] {
            let mut run = tokio::process::Command::new(env!("CARGO_BIN_EXE_conveyor-raft"));
            run.args(command.split(' ')).args(["--endpoint", &endpoint]);
            // A copy that was under way before its hold shows this progress only in passing. The next one stays there.
            let began = Instant::now();
            loop {
                let output = run.output().await.expect("runs");
                let printed = String::from_utf8_lossy(&output.stdout).replace("\n  ", " ");
                if printed.contains(text) {
                    break;
                }
                assert!(began.elapsed() < TIMEOUT, "{command}: {output:?}");
            }
        }
    }
}

#[tokio::test]
async fn an_export_spares_both_disks_and_goes_on_once_they_have_room() {
    let Some((sending, receiving)) = small_disk().zip(small_disk()) else {
        return;
    };
    let _guard = common::waiting_guard();
    let controls = Arc::new(Controls::default());
    let places = Places::growing(1, 2);
    // The export would fit on either disk, but leave it almost nothing.
    let [first_dir, second_dir] = [&sending, &receiving].map(|disk| {
        leave(disk, 7);
        disk.path().join("data")
    });
    let leader = start_compacted(&places, first_dir.clone(), &controls).await;
    let last = leader.status().log_start;
    let learner = join(&places, second_dir.clone(), &controls).await;

    says(&leader, &format!("{} is too full", first_dir.display())).await;
    until("no part", || !has_file(&first_dir, "snap-")).await;
    controls.holds_export.store(true, SeqCst);
    sending.grow();
    shows(&leader, "exporting its store for node 2: 3.0 MiB so far").await;
    controls.holds_export.store(false, SeqCst);

    let full = format!("{} is too full", second_dir.display());
    assert!(says(&leader, &full).await.contains("node 2 has no room"));
    says(&learner, &full).await;
    until("no export", || !has_file(&first_dir, "snap-") && !has_file(&second_dir, "snap-")).await;
    controls.holds_import.store(true, SeqCst);
    receiving.grow();
    shows(&learner, "importing an export: it has read 3.0 MiB of 6.0 MiB (50 %)").await;
    let advice = learner.status().advice.unwrap_or_default();
    assert!(!advice.contains("importing"), "{advice}");
    controls.holds_import.store(false, SeqCst);
    learner.wait_applied(last.index, TIMEOUT).await.expect("it joins");
    let nodes = [learner, leader];
    until("no advice", || nodes.iter().all(has_no_advice)).await;
    for node in nodes {
        node.shutdown().await;
    }
}

/// A new member gets an export that fits only by taking the reserve. Its `DATA_DIR/store` leads to `store_dir`.
async fn join_on_a_tight_disk<const GROWS: bool>(store_dir: Option<&str>, waits: bool) {
    let Some(disk) = small_disk() else { return };
    let controls = Arc::new(Controls::default());
    let places = Places::growing(1, 2);
    let leader = start_compacted(&places, places.dir(1), &controls).await;
    controls.holds_export.store(true, SeqCst);
    leave(&disk, 9);
    let dir = disk.path().join("data");
    let learner = join::<GROWS>(&places, dir.clone(), &controls).await;
    if let Some(store_dir) = store_dir {
        std::os::unix::fs::symlink(store_dir, dir.join("store")).expect("linked");
    }
    controls.holds_export.store(false, SeqCst);
    if waits {
        says(&learner, "is too full").await;
        disk.grow();
    }
    let joined = learner.wait_applied(leader.applied_index(), TIMEOUT);
    joined.await.expect("it joins");
    learner.shutdown().await;
    leader.shutdown().await;
}

#[tokio::test]
async fn a_receiver_takes_the_reserve_unless_its_import_needs_room() {
    let _guard = common::waiting_guard();
    join_on_a_tight_disk::<false>(None, false).await;
    join_on_a_tight_disk::<false>(Some(".."), true).await;
    join_on_a_tight_disk::<true>(None, true).await;
    let other_disk = clusters::folder();
    join_on_a_tight_disk::<true>(other_disk.path().to_str(), false).await;
}

async fn serve(node: &Node, backup: BackupOptions) -> ((Edge, TempDir), BackupClient<Channel>) {
    let dir = backup.dir.clone();
    let empty = move || OnDisk::scratch(&dir, |dir| Ok(Zeros::<false>(Arc::default(), dir.join("data"))));
    let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix { role: Role::Operator });
    options.backup = Some(backup);
    let sockets = clusters::folder();
    let listener = UnixSocket::bind(sockets.path().join("edge")).expect("bound");
    let edge = EdgeBuilder::new(options).serve_machine(node.clone(), listener, empty, |_, _| Ok(Vec::new()));
    let edge = edge.expect("it serves");
    let channel = connect(&edge.address().to_string(), None).await;
    ((edge, sockets), BackupClient::new(channel.expect("a channel")))
}

async fn create(client: &mut BackupClient<Channel>, name: &str) -> Result<(), Status> {
    let request = CreateSnapshotRequest { snapshot_id: name.into(), compression: "zstd".into() };
    client.create_snapshot(request).await.map(drop)
}

async fn upload(client: &mut BackupClient<Channel>, file: &Path) -> Result<(), Status> {
    let data = fs::read(file).expect("a backup");
    let chunk = SnapshotChunk {
        snapshot_id: "uploaded".into(),
        total_size: data.len() as u64,
        sha256: aws_lc_rs::digest::digest(&aws_lc_rs::digest::SHA256, &data).as_ref().into(),
        crc32: crc32fast::hash(&data),
        is_last: true,
        offset: 0,
        data,
    };
    client.upload_snapshot(tokio_stream::once(chunk)).await.map(drop)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn backups_checks_and_uploads_spare_only_the_disk_of_the_log() {
    let Some((disk, other)) = small_disk().zip(small_disk()) else {
        return;
    };
    let _guard = common::waiting_guard();
    disk.grow();
    let cluster = Places::new(1).cluster_in(disk.path().join("data"), 1);
    let node = start(1, cluster, &Arc::default()).await;
    node.wait_applied(2, TIMEOUT).await.expect("it leads");
    let dir = disk.path().join("backups");
    let mut options = BackupOptions::new(&dir);
    options.limits.max_ratio = u64::MAX;
    let (_edge, mut client) = serve(&node, options).await;
    create(&mut client, "a").await.expect("made");
    let assert_stopped = |result: Result<(), Status>| {
        let status = result.expect_err("stopped");
        assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
        assert!(status.message().contains(&*dir.to_string_lossy()));
        assert_eq!(fs::read_dir(&dir).expect("readable").count(), 1);
    };

    // Each of these would fit.
    leave(&disk, 16);
    assert_stopped(create(&mut client, "b").await);
    leave(&disk, 8);
    assert_stopped(upload(&mut client, &dir.join("a.snapshot")).await);
    let check =
        RestoreSnapshotRequest { snapshot_id: "a".into(), validate_only: true, target_cluster_id: String::new() };
    assert_stopped(client.restore_snapshot(check).await.map(drop));
    drop(client);

    let (_edge, mut client) = serve(&node, BackupOptions::new(other.path())).await;
    create(&mut client, "b").await.expect("it fits in 16 MiB");
    drop(client);
    node.shutdown().await;
}

async fn single(controls: &Arc<Controls>) -> TestCluster<OnDisk<Zeros>> {
    let controls = Arc::clone(controls);
    TestCluster::start_with(1, clusters::builder, move |_| store(&controls)).await
}

#[tokio::test]
async fn a_backup_names_a_failed_export_and_a_stopped_state_machine() {
    let controls = Arc::new(Controls::default());
    let cluster = single(&controls).await;
    let node = cluster.leader().await;
    let dir = clusters::folder();
    let (_edge, mut client) = serve(&node, BackupOptions::new(dir.path())).await;
    controls.export_fails.store(true, SeqCst);
    let failed = create(&mut client, "a").await.expect_err("no export");
    assert!(failed.message().contains("a lost table"), "{failed}");

    node.propose(0).await.expect_err("it stops");
    until("the stop", || node.status().failure.is_some()).await;
    let failed = create(&mut client, "unconfirmed-a").await.expect_err("no state");
    assert!(failed.message().contains("a bad command"), "{failed}");
}

#[tokio::test]
async fn an_automatic_backup_above_its_limit_ends_there_and_is_tried_ever_more_rarely() {
    let dir = clusters::folder();
    let controls = Arc::new(Controls::default());
    let cluster = single(&controls).await;
    let node = cluster.leader().await;
    let every = Duration::from_millis(200);
    let mut options = BackupOptions::new(dir.path());
    options.limits.max_bytes = MIB;
    options.automatic = Some(Automatic { every, keep: 1 });
    let began = Instant::now();
    let _served = serve(&node, options).await;
    until("five attempts", || controls.exports.load(SeqCst) >= 5).await;
    assert!(began.elapsed() >= (1 + 2 + 4 + 8) * every);
    assert!(controls.exported_bytes.load(SeqCst) <= controls.exports.load(SeqCst) * MIB);
}

#[tokio::test]
async fn the_log_for_an_absent_member_leaves_most_of_the_free_space() {
    keeps_log_until(|disk| leave(disk, 36)).await;
}

#[tokio::test]
async fn the_log_for_an_absent_member_is_no_larger_than_the_store() {
    keeps_log_until(|disk| {
        let dir = disk.path().join("data/store");
        fs::create_dir(&dir).expect("created");
        fs::write(dir.join("data"), [0; 4096]).expect("written");
    })
    .await;
}

/// Checks that a node keeps about 3 MiB of log for an absent member, and gives a part of it up after `change`.
async fn keeps_log_until(change: impl FnOnce(&SmallDisk)) {
    let Some(disk) = small_disk() else {
        return;
    };
    let _guard = common::waiting_guard();
    leave(&disk, 1024);
    let places = Places::growing(1, 2);
    let log = LogOptions { segment_bytes: 8 * MIB, ..LogOptions::default() };
    let cluster = places.cluster_in(disk.path().join("data"), 1).listen(places.address(1));
    let node = clusters::builder(patient(1)).log(log).start(store::<false>(&Arc::default()), cluster);
    let node = watched(node.await.expect("starts"));
    node.wait_applied(2, TIMEOUT).await.expect("it leads");
    let mut absent =
        MemberInfo { replica: node.status().id, peer_address: places.address(2).to_string(), ..MemberInfo::default() };
    absent.replica.node = 2;
    absent.replica.incarnation.0[0] ^= 1;
    let added = node.change_members(vec![Change::AddLearner(absent)], Default::default());
    added.await.expect("added");
    for _ in 0..12 {
        let commands = (0..1_000).map(|_| node.propose(220));
        futures_util::future::try_join_all(commands).await.expect("applied");
    }
    node.take_snapshot(TIMEOUT).await.expect("synced");
    assert_eq!(node.status().log_start.index, 0);
    change(&disk);
    node.propose(1).await.expect("applied");
    node.take_snapshot(TIMEOUT).await.expect("synced");
    until("compaction", || node.status().log_start.index > 0).await;
    node.shutdown().await;
}

#[tokio::test]
async fn an_export_that_the_log_outgrows_is_made_again_without_a_failure() {
    let controls = Arc::new(Controls::default());
    let snapshots = SnapshotOptions {
        every_bytes: MIB,
        times_last: 0,
        keep_tail_entries: 0,
        keep_tail_bytes: 0,
        keep_for_peers_entries: 0,
        send_bytes_per_second: MIB,
        ..SnapshotOptions::default()
    };
    let builder = move |config: conveyor_raft::RaftConfig| {
        clusters::builder(patient(config.node_id)).snapshots(snapshots.clone())
    };
    let shared = Arc::clone(&controls);
    let mut cluster = TestCluster::start_with(3, builder, move |_| store::<false>(&shared)).await;
    let leader = cluster.leader().await;
    let late = leader.id() % 3 + 1;
    cluster.kill(late).await;
    for _ in 0..2 {
        leader.propose(1).await.expect("applied");
    }
    let last = leader.take_snapshot(TIMEOUT).await.expect("synced");
    until("compaction", || leader.status().log_start == last).await;
    controls.holds_export.store(true, SeqCst);
    cluster.restart(late).await;
    until("the export", || controls.exports.load(SeqCst) == 1).await;
    for _ in 0..SIZE / MIB + 2 {
        leader.propose(MIB).await.expect("applied");
    }
    controls.holds_export.store(false, SeqCst);
    until("the next export", || {
        let advice = leader.status().advice.unwrap_or_default();
        assert!(!advice.contains("could not be exported"), "{advice}");
        controls.exports.load(SeqCst) > 1
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_by_root_uses_the_space_that_is_reserved_for_root() {
    // The portable form does not know the type of a file system.
    if option_env!("CONVEYOR_PORTABLE").is_some() {
        return;
    }
    let disk = SmallDisk::ext4_reserving(50);
    common::needs("root and mkfs.ext4, to mount a small file system", disk.is_some());
    let Some(disk) = disk else { return };
    let _guard = common::waiting_guard();
    // The log takes all that other users may have.
    let cluster = Places::new(1).cluster_in(disk.path().join("data"), 1);
    let node = start(1, cluster, &Arc::default()).await;
    node.wait_applied(2, TIMEOUT).await.expect("it leads");
    let (_edge, mut client) = serve(&node, BackupOptions::new(disk.path().join("backups"))).await;
    create(&mut client, "a").await.expect("made");
    drop(client);
    node.shutdown().await;
}
