//! Automatic backups, and what the metrics say of them. Edges run on the test's thread, which has its own recorder.

use std::fs::{self, File};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use conveyor_raft::RouterCommand;
use conveyor_raft::backup::Automatic;
use conveyor_raft::grpc::{BackupOptions, Edge, EdgeBuilder, EdgeOptions, EdgeSecurity, Role};
use conveyor_raft::quic::ClientRole;
use metrics_exporter_prometheus::{PrometheusBuilder, PrometheusRecorder};
use tokio::net::TcpListener;

use crate::common::clusters::until;
use crate::support::backups::{client, create};
use crate::support::{One, propose, settled, sidecar};

const LAST_SUCCESS: &str = "conveyor_raft_backup_last_success_timestamp_seconds";
const DUE: &str = "conveyor_raft_backup_due_timestamp_seconds";
const FAILURES: &str = "conveyor_raft_backup_failures_total";

fn figure(recorder: &PrometheusRecorder, name: &str) -> Option<u64> {
    let all = recorder.handle().render();
    let line = all.lines().find(|line| line.starts_with(name))?;
    line.rsplit(' ').next()?.parse().ok()
}

/// Another edge of the node, which makes a backup an hour in the same directory.
async fn hourly(one: &One, change: impl FnOnce(&mut BackupOptions)) -> Edge {
    let mut backup = BackupOptions::new(one.dir.path().join("backups"));
    backup.automatic = Some(Automatic { every: Duration::from_secs(3600), keep: 2 });
    change(&mut backup);
    let mut options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Reader });
    options.backup = Some(backup);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("listener");
    EdgeBuilder::new(options).serve(one.node.clone(), listener).expect("edge")
}

#[tokio::test]
async fn the_last_success_is_told_at_once_and_after_a_restart() {
    let one = One::start().await;
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let now = SystemTime::now().duration_since(UNIX_EPOCH);
    let now = now.expect("a clock").as_secs();
    let edge = hourly(&one, |_| {}).await;
    until("a backup", || figure(&recorder, DUE) == Some(0)).await;
    assert!(figure(&recorder, LAST_SUCCESS) >= Some(now));
    edge.shutdown().await;

    let (made, written) = (one.backups(), now - 600);
    let file = File::open(one.dir.path().join("backups").join(&made[0])).expect("file");
    file.set_modified(UNIX_EPOCH + Duration::from_secs(written)).expect("set");
    one.node.propose(RouterCommand::Noop).await.expect("applied");
    let edge = hourly(&one, |_| {}).await;
    until("the next", || figure(&recorder, DUE) == Some(written + 3600)).await;
    assert_eq!(figure(&recorder, LAST_SUCCESS), Some(written));
    assert_eq!(one.backups(), made);
    edge.shutdown().await;
    one.stop().await;
}

#[tokio::test]
async fn a_backup_that_is_not_made_is_a_failure_unless_another_member_makes_it() {
    let one = One::start().await;
    settled(&one.node).await;
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let edge = hourly(&one, |backup| backup.limits.max_bytes = 1).await;
    until("too large", || figure(&recorder, FAILURES) == Some(1)).await;
    edge.shutdown().await;

    // Only a backup shows the name that this state gets.
    let edge = hourly(&one, |_| {}).await;
    until("a backup", || figure(&recorder, DUE) == Some(0)).await;
    edge.shutdown().await;
    let path = one.dir.path().join("backups").join(&one.backups()[0]);
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    fs::write(&path, "damaged").expect("written");
    let edge = hourly(&one, |_| {}).await;
    until("its name is taken", || figure(&recorder, FAILURES) == Some(1)).await;
    edge.shutdown().await;
    assert_eq!(figure(&recorder, LAST_SUCCESS), None);

    fs::remove_file(&path).expect("removed");
    let both = [hourly(&one, |_| {}).await, hourly(&one, |_| {}).await];
    until("a backup", || figure(&recorder, LAST_SUCCESS).is_some()).await;
    tokio::time::sleep(Duration::from_millis(200)).await;
    assert_eq!(figure(&recorder, FAILURES), Some(1));
    for edge in both {
        edge.shutdown().await;
    }
    one.stop().await;
}

#[tokio::test]
async fn automatic_backups_are_made_and_old_ones_deleted() {
    let automatic = Automatic { every: Duration::from_millis(300), keep: 2 };
    let one = One::start_with(|options| {
        if let Some(backup) = &mut options.backup {
            backup.automatic = Some(automatic);
        }
    })
    .await;
    let mut client = client(&one).await;
    client.create_snapshot(create("named", "")).await.expect("made");
    let mut router = one.router(ClientRole::Writer).await;
    let give_up = Instant::now() + Duration::from_secs(30);
    let mut seen = std::collections::BTreeSet::new();
    for number in 0.. {
        propose(&mut router, sidecar(&format!("shop/{number}"))).await.expect("applied");
        let files = one.backups().into_iter().filter(|name| name.ends_with(".snapshot"));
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
async fn backups_that_are_dated_in_the_future_keep_their_interval() {
    let one = One::start().await;
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let date_ahead = |seconds| {
        let newest = one.backups().pop().expect("a backup");
        let file = File::open(one.dir.path().join("backups").join(newest));
        let date = SystemTime::now() + Duration::from_secs(seconds);
        file.expect("file").set_modified(date).expect("set");
        date.duration_since(UNIX_EPOCH).expect("a clock").as_secs()
    };
    let change = async || one.node.propose(RouterCommand::Noop).await.expect("applied");
    let edge = hourly(&one, |_| {}).await;
    until("a backup", || figure(&recorder, DUE) == Some(0)).await;
    edge.shutdown().await;

    let written = date_ahead(120);
    change().await;
    let edge = hourly(&one, |_| {}).await;
    until("the next", || figure(&recorder, DUE) == Some(written + 3600)).await;
    assert_eq!(one.backups().len(), 1);
    edge.shutdown().await;

    // A date that is far ahead says nothing, so a node goes by its own last backup once it has made one.
    date_ahead(86_400);
    let edge = hourly(&one, |_| {}).await;
    until("another", || figure(&recorder, DUE) == Some(0)).await;
    let (written, made) = (date_ahead(86_400), one.backups());
    change().await;
    // The node takes the time of its backup a little after it has published it.
    let in_an_hour = Some(written - 86_400 + 3000)..Some(written - 86_400 + 3660);
    until("the next", || in_an_hour.contains(&figure(&recorder, DUE))).await;
    assert_eq!((made.len(), one.backups()), (2, made));
    edge.shutdown().await;
    one.stop().await;
}
