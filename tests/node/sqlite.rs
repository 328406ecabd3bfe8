//! The database of `examples/sqlite`, tested as its author would: on a [`TestCluster`].

#[path = "../../examples/sqlite/store.rs"]
mod store;

use std::path::Path;
use std::time::Duration;

use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::testing::{TestCluster, check_store};
use conveyor_raft::{OnDisk, ProposeError, RaftNode, ReadConsistency};
use store::{Sqlite, query};

use crate::common::clusters::{folder, until};
use crate::common::rest::Rest;

const CREATE: &str = "CREATE TABLE t (k INTEGER PRIMARY KEY, v)";
const TIMEOUT: Duration = Duration::from_secs(60);

type Cluster = TestCluster<OnDisk<Sqlite>>;

async fn start(nodes: u64, dir: &Path) -> Cluster {
    let snapshots = SnapshotOptions {
        keep_tail_entries: 0,
        ..SnapshotOptions::default()
    };
    let builder =
        move |config| crate::common::clusters::threaded(config).snapshots(snapshots.clone());
    let dir = dir.to_owned();
    let cluster = TestCluster::start_with(nodes, builder, move |id| {
        let dir = dir.join(id.to_string());
        std::fs::create_dir_all(&dir).expect("made");
        OnDisk::new(Sqlite::open(&dir).expect("opens")).expect("a view")
    });
    let cluster = cluster.await;
    write(&cluster, CREATE).await;
    cluster
}

async fn write(cluster: &Cluster, sql: &str) {
    let response = cluster.propose(sql.into()).await.expect("applied");
    response.expect("accepted");
}

async fn rows(cluster: &Cluster, sql: &str) -> String {
    let rows = cluster.assert_converged_by(|view| query(view, sql).expect("valid"));
    rows.await
}

#[test]
fn the_store_conforms() {
    let insert = "INSERT INTO t VALUES (1, 'a')";
    let commands = [CREATE, insert, insert, "UPDATE t SET v = 2"];
    let read = |view: &_| query(view, "SELECT * FROM t").ok();
    check_store(Sqlite::open, commands.map(String::from), read).expect("it conforms");
}

#[tokio::test]
async fn bad_statements_are_refused_and_stop_no_node() {
    let dir = folder();
    let cluster = start(1, dir.path()).await;
    write(&cluster, "INSERT INTO t VALUES (1, 'a random rollback')").await;
    for sql in [
        "COMMIT",
        "DROP TABLE raft",
        "INSERT OR ROLLBACK INTO t VALUES (1, 1)",
        "INSERT INTO t VALUES (2, Random())",
        "INSERT INTO t VALUES (2, date('now'))",
    ] {
        let refused = cluster.propose(sql.into()).await;
        assert!(matches!(refused, Err(ProposeError::Invalid(_))), "{sql}");
    }
    for sql in [
        "INSERT INTO t VALUES (2, 2), (1, 1)",
        "INSERT INTO t VALUES ('text', 1)",
        "INSERT INTO missing VALUES (1)",
        "DELETE FROM t; COMMIT",
        "DELETE everything",
    ] {
        let response = cluster.propose(sql.into()).await.expect("applied");
        assert!(response.is_err(), "{sql}");
    }
    assert_eq!(rows(&cluster, "SELECT k FROM t").await, "[Integer(1)]\n");
}

#[tokio::test]
async fn rows_survive_kills_and_reach_a_node_that_joins_by_snapshot() {
    let dir = folder();
    let mut cluster = start(3, dir.path()).await;
    for key in 1..=3 {
        let leader = cluster.leader().await.id();
        write(
            &cluster,
            &format!("INSERT INTO t VALUES ({key}, zeroblob(300000))"),
        )
        .await;
        cluster.kill(leader).await;
        write(&cluster, "UPDATE t SET k = k + 10").await;
        cluster.restart(leader).await;
    }
    let keys = "[Integer(13)]\n[Integer(22)]\n[Integer(31)]\n";
    assert_eq!(rows(&cluster, "SELECT k FROM t").await, keys);
    for node in cluster.nodes() {
        node.take_snapshot(TIMEOUT).await.expect("synced");
        until("compaction", || node.status().log_start.index > 0).await;
    }
    assert!(cluster.add().await.status().snapshots.installed > 0);
    cluster.kill(4).await;
    cluster.restart(4).await;
    assert_eq!(rows(&cluster, "SELECT k FROM t").await, keys);
    assert_eq!(
        rows(&cluster, "PRAGMA integrity_check").await,
        "[Text(\"ok\")]\n"
    );
}

#[tokio::test]
async fn the_wal_stays_bounded() {
    let dir = folder();
    let cluster = start(1, dir.path()).await;
    let (node, wal) = (cluster.node(1), dir.path().join("1/db-wal"));
    // 20 MB in all. SQLite starts its WAL over after 4 MB, unless a view is open.
    for round in 0..100 {
        let value = format!("replace(hex(zeroblob(100000)), '00', '{round:02}')");
        write(&cluster, &format!("REPLACE INTO t VALUES (1, {value})")).await;
        let state = node.read(ReadConsistency::Local).await.expect("read");
        let read = query(&state.view, "SELECT substr(v, 1, 2) FROM t");
        assert_eq!(read.expect("valid"), format!("[Text(\"{round:02}\")]\n"));
        assert!(wal.metadata().expect("a WAL").len() < 5 << 20, "{round}");
    }
    drop(Rest::of(&node));
}

#[cfg(feature = "grpc")]
#[tokio::test]
async fn a_backup_is_restored_as_a_new_cluster_and_leaves_no_scratch_store() {
    use conveyor_raft::backup::verify_file;
    use conveyor_raft::client::{Client, ClientOptions};
    use conveyor_raft::grpc::{
        BackupOptions, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket,
    };
    use conveyor_raft::node::recover::NewCluster;
    use conveyor_raft::proto::{CreateSnapshotRequest, backup_client::BackupClient};

    use crate::common::clusters::{Places, config};

    let (dir, places) = (folder(), Places::new(1));
    let cluster = start(1, dir.path()).await;
    write(&cluster, "INSERT INTO t VALUES (7, 'kept')").await;
    let (backups, role) = (dir.path().join("backups"), Role::Operator);
    let mut options = EdgeOptions::new(EdgeSecurity::PlainUnix { role });
    options.backup = Some(BackupOptions::new(&backups));
    let socket = UnixSocket::bind(dir.path().join("socket")).expect("bound");
    let parent = backups.clone();
    let empty = move || OnDisk::scratch(&parent, Sqlite::open);
    let edge = EdgeBuilder::new(options);
    let edge = edge.serve_machine(
        cluster.node(1),
        socket,
        empty.clone(),
        |_, _| Ok(Vec::new()),
    );
    let edge = edge.expect("serves");
    let mut options = ClientOptions::new([edge.address().to_string()], None);
    options.deadline = TIMEOUT;
    let client = Client::new(options).expect("a client");
    let create = async |channel| {
        let request = CreateSnapshotRequest::default();
        BackupClient::new(channel).create_snapshot(request).await
    };
    client.at_leader(create).await.expect("created");
    edge.shutdown().await;

    let files = || Vec::from_iter(backups.read_dir().expect("listed").flatten());
    assert_eq!(files().len(), 1, "{:?}", files());
    let verified = verify_file(
        &files()[0].path(),
        empty().expect("made"),
        Default::default(),
    );
    let new = NewCluster::new(places.certs.ca.cluster(), 1);
    let founded = verified.expect("whole").found(&places.dir(1), &new);
    founded.expect("founded");
    assert_eq!(files().len(), 1, "{:?}", files());
    let store = OnDisk::new(Sqlite::open(dir.path()).expect("opens")).expect("a view");
    let node = RaftNode::new(config(1), store, places.cluster(1)).await;
    let node = node.expect("starts");
    let restored = query(&*node.state().await, "SELECT * FROM t").expect("valid");
    assert_eq!(restored, "[Integer(7), Text(\"kept\")]\n");
    node.shutdown().await;
}
