//! The database of `examples/sqlite`, tested as its author would: on a [`TestCluster`].

#[path = "../../examples/sqlite/store.rs"]
mod store;

use std::assert_matches;
use std::path::Path;
use std::time::Duration;

use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::testing::{TestCluster, check_store};
use conveyor_raft::{ApplyContext, DiskStateMachine, OnDisk, ProposeError, RaftNode, ReadConsistency, StateMachine};
use store::{Sqlite, outcome, query};

use crate::common::clusters::{folder, until};
use crate::common::rest::Rest;

const CREATE: &str = "CREATE TABLE t (k INTEGER PRIMARY KEY, v)";
const TIMEOUT: Duration = Duration::from_secs(60);

type Cluster = TestCluster<OnDisk<Sqlite>>;

async fn start(nodes: u64, dir: &Path) -> Cluster {
    let snapshots = SnapshotOptions { keep_tail_entries: 0, ..SnapshotOptions::default() };
    let builder = move |config| crate::common::clusters::threaded(config).snapshots(snapshots.clone());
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
        "DELETE FROM t; /* then */ Pragma foreign_keys = OFF",
        "DELETE FROM t;; EXPLAIN PRAGMA case_sensitive_like = ON",
        "INSERT OR ROLLBACK INTO t VALUES (1, 1)",
        "INSERT INTO t VALUES (2, Random())",
        "INSERT INTO t VALUES (2, date('now'))",
    ] {
        let refused = cluster.propose(sql.into()).await;
        assert_matches!(refused, Err(ProposeError::Invalid(_)), "{sql}");
    }
    for sql in [
        "INSERT INTO t VALUES (2, 2), (1, 1)",
        "INSERT INTO t VALUES ('text', 1)",
        "INSERT OR FAIL INTO t VALUES (2, 2), (1, 1)",
        "REPLACE INTO t VALUES (2, 2), ('text', 1)",
        "INSERT INTO t VALUES (2, 2), (1, 1) RETURNING k",
        "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i FROM n) SELECT i FROM n",
        "INSERT INTO missing VALUES (1)",
        "DELETE FROM t; COMMIT",
        "DELETE everything",
    ] {
        let response = cluster.propose(sql.into()).await.expect("applied");
        assert!(response.is_err(), "{sql}");
    }
    assert_eq!(rows(&cluster, "SELECT k FROM t").await, "[Integer(1)]\n");
}

#[test]
fn only_expressions_that_depend_on_the_node_are_refused() {
    let passes = |value| Sqlite::encode(&format!("UPDATE t SET v = {value}"), &mut Vec::new()).is_ok();
    for value in [
        "unixepoch()",
        "Date ( /* today */ )",
        "[julianday]()",
        "time(*)",
        "strftime('%s, %f')",
        "unixepoch('subsec')",
        "datetime(\"now\")",
        "timediff(v, 'n' || 'ow')",
        "datetime(abs(v), 'unixepoch', 'localtime')",
        "date(v, 'UTC')",
        "/* it's */ random()",
        "-- it's\n random()",
        "sqlite_version()",
        "(SELECT rootpage FROM sqlite_schema)",
        "(SELECT file FROM t, pragma_database_list)",
    ] {
        assert!(!passes(value), "{value}");
    }
    for value in [
        "unixepoch('2024-05-01', 'subsec')",
        "date(v, '+' || k || ' days')",
        "strftime('%Y', 0, 'unixepoch')",
        "date || time || 'UTC'",
        "pragma_id + rootpage",
        "pragma || '; pragma';",
        "'it''s unixepoch() für dich'",
    ] {
        assert!(passes(value), "{value}");
    }
    let into_table = "INSERT INTO time (id, utc) VALUES (1, 2)".to_owned();
    Sqlite::encode(&into_table, &mut Vec::new()).expect("no function");
}

#[test]
fn a_database_with_a_lagging_text_index_is_imported_without_a_second_copy() {
    let dirs = [folder(), folder()];
    let [from, mut to] = dirs.each_ref().map(|dir| Sqlite::open(dir.path()).expect("opens"));
    let fill = "CREATE TABLE t (v); CREATE VIRTUAL TABLE words USING fts4(content=t, v);
        INSERT INTO t VALUES ('unindexed'), (zeroblob(1000000))";
    from.0.execute_batch(fill).expect("filled");
    let mut bytes = Vec::new();
    Sqlite::export_stream(&from.view().expect("a view"), &mut bytes).expect("exported");
    to.import(&mut &bytes[..]).expect("imported");
    let len = |name| dirs[1].path().join(name).metadata().expect("a file").len();
    assert!(len("db") > 1_000_000 && len("db-wal") < 100_000);
}

#[tokio::test]
async fn a_statement_that_returns_rows_succeeds_exactly_if_it_takes_effect() {
    let dir = folder();
    let cluster = start(1, dir.path()).await;
    cluster.node(1).take_snapshot(TIMEOUT).await.expect("synced");
    write(&cluster, "INSERT INTO t (v) VALUES (1), (2) RETURNING k").await;
    write(&cluster, "CREATE TABLE child (k REFERENCES t)").await;
    let orphan = cluster.propose("INSERT INTO child VALUES (9) RETURNING k".into());
    let why = orphan.await.expect("applied").expect_err("refused");
    assert!(why.contains("FOREIGN KEY"), "{why}");
    let all = rows(&cluster, "SELECT k FROM t UNION SELECT k FROM child").await;
    assert_eq!(all, "[Integer(1)]\n[Integer(2)]\n");
}

#[tokio::test]
async fn failed_statements_leave_nothing_and_keep_the_rest_of_their_batch() {
    let dir = folder();
    let cluster = start(1, dir.path()).await;
    write(&cluster, "INSERT INTO t VALUES (0, 0)").await;
    let node = cluster.node(1);
    let inserts = (1..=100).map(|k| {
        let duplicate = if k % 10 == 0 { ", (0, 0)" } else { "" };
        node.propose(format!("INSERT OR FAIL INTO t VALUES ({k}, 0){duplicate}"))
    });
    for (k, response) in (1..).zip(futures_util::future::join_all(inserts).await) {
        assert_eq!(response.expect("applied").is_err(), k % 10 == 0);
    }
    let kept = rows(&cluster, "SELECT count(*), sum(k) FROM t").await;
    assert_eq!(kept, "[Integer(91), Integer(4500)]\n");
}

/// Applies a statement that is already in the log.
fn apply_logged(store: &mut OnDisk<Sqlite>, sql: &str) -> Result<(), String> {
    let context = ApplyContext { index: 1, term: 1, time_us: 0 };
    let command = Sqlite::decode(sql.as_bytes()).expect("decoded");
    store.apply(&context, command)
}

#[test]
fn the_pragma_of_an_older_client_has_no_effect_after_the_upgrade() {
    let dir = folder();
    let mut store = OnDisk::new(Sqlite::open(dir.path()).expect("opens")).expect("a view");
    for (sql, succeeds) in [
        (&*Sqlite::upgrade(2).expect("a statement"), true),
        ("CREATE TABLE t (v CHECK (v > 0))", true),
        ("DELETE FROM t; PRAGMA ignore_check_constraints = ON", false),
        ("INSERT INTO t VALUES (0)", false),
    ] {
        assert_eq!(apply_logged(&mut store, sql).is_ok(), succeeds, "{sql}");
    }
}

#[test]
fn the_upgrade_survives_the_sync_of_an_older_program_and_an_export() {
    let dirs = [folder(), folder()];
    let [from, mut to] = dirs.each_ref().map(|dir| Sqlite::open(dir.path()).expect("opens"));
    let upgrade = Sqlite::upgrade(2).expect("a statement");
    let history = format!("{CREATE}; {upgrade}; PRAGMA user_version = 0");
    from.0.execute_batch(&history).expect("executed");
    let mut bytes = Vec::new();
    Sqlite::export_stream(&from.view().expect("a view"), &mut bytes).expect("exported");
    to.import(&mut &bytes[..]).expect("imported");
    for store in [from, to] {
        let mut store = OnDisk::new(store).expect("a view");
        apply_logged(&mut store, "INSERT OR FAIL INTO t VALUES (1, 1), (1, 1)").expect_err("a duplicate");
        assert_eq!(query(&store.view(), "SELECT k FROM t").expect("valid"), "");
    }
}

#[test]
fn entries_from_before_the_upgrade_apply_as_they_did() {
    let dir = folder();
    let mut store = OnDisk::new(Sqlite::open(dir.path()).expect("opens")).expect("a view");
    for (sql, succeeds) in [
        (CREATE, true),
        ("INSERT INTO t VALUES (1, unixepoch())", true),
        ("INSERT INTO t VALUES (2, 2) RETURNING k", false),
        ("INSERT OR FAIL INTO t VALUES (3, 3), (1, 1)", false),
    ] {
        assert_eq!(apply_logged(&mut store, sql).is_ok(), succeeds, "{sql}");
    }
    let count = query(&store.view(), "SELECT count(*) FROM t");
    assert_eq!(count.expect("valid"), "[Integer(3)]\n");
    for (sql, succeeds) in [
        ("CREATE TABLE child (k REFERENCES t)", true),
        ("INSERT INTO child VALUES (1) RETURNING k", true),
        ("INSERT INTO child VALUES (9) RETURNING k", false),
        ("WITH n AS (SELECT 1) SELECT * FROM n", false),
    ] {
        assert_eq!(Sqlite::command_version(&sql.into()), 1);
        assert_eq!(outcome(sql, apply_logged(&mut store, sql)).is_ok(), succeeds, "{sql}");
    }
    let children = query(&store.view(), "SELECT k FROM child");
    assert_eq!(children.expect("valid"), "[Integer(1)]\n");
}

#[tokio::test]
async fn a_statement_that_finds_the_database_full_is_applied_once_there_is_room() {
    let dir = folder();
    let path = dir.path().to_owned();
    let cluster = TestCluster::start_with(1, crate::common::clusters::threaded, move |_| {
        let store = Sqlite::open(&path).expect("opens");
        let limited = store.0.execute_batch("PRAGMA max_page_count = 100");
        limited.expect("limited");
        OnDisk::new(store).expect("a view")
    });
    let cluster = cluster.await;
    write(&cluster, CREATE).await;
    write(&cluster, "CREATE TABLE filler AS SELECT zeroblob(300000)").await;
    let node = cluster.node(1);
    let insert = node.propose_once_within("INSERT INTO t (v) VALUES (zeroblob(300000))".into(), TIMEOUT);
    let (response, ()) = tokio::join!(insert, async {
        let advice = || node.status().advice.unwrap_or_default();
        until("the cause", || advice().contains("disk is full")).await;
        let other = rusqlite::Connection::open(dir.path().join("db")).expect("opens");
        other.execute_batch("DROP TABLE filler").expect("dropped");
    });
    assert_eq!(response, Ok(Ok(())));
    assert_eq!(rows(&cluster, "SELECT k FROM t").await, "[Integer(1)]\n");
}

/// The generated column fails for the first row of `docs`. The last row of each table has a mark.
fn database_with_a_failing_expression() -> (tempfile::TempDir, Vec<u8>) {
    let dir = folder();
    let store = Sqlite::open(dir.path()).expect("opens");
    let fill = r#"CREATE TABLE "1" (k INTEGER PRIMARY KEY, v); INSERT INTO "1" VALUES (1, 'mark 1');
        CREATE TABLE "the ""docs""" (k INTEGER PRIMARY KEY, v TEXT);
        INSERT INTO "the ""docs""" VALUES (1, ''), (2, 'mark 2');
        ALTER TABLE "the ""docs""" ADD COLUMN kind TEXT AS (json_extract(v, '$.kind'));
        CREATE TABLE later (k INTEGER PRIMARY KEY, v); INSERT INTO later VALUES (1, 'mark 3')"#;
    store.0.execute_batch(fill).expect("filled");
    drop(store);
    let bytes = std::fs::read(dir.path().join("db")).expect("read");
    (dir, bytes)
}

#[test]
fn a_generated_column_that_fails_for_a_row_is_no_damage() {
    let (dir, bytes) = database_with_a_failing_expression();
    let mut store = Sqlite::open(dir.path()).expect("opens");
    Sqlite::export_stream(&store.view().expect("a view"), &mut Vec::new()).expect("exported");
    store.import(&mut &bytes[..]).expect("imported");
}

#[test]
fn a_generated_column_that_fails_hides_no_damage() {
    let (dir, sound) = database_with_a_failing_expression();
    let mut store = Sqlite::open(dir.path()).expect("opens");
    let mut last_page = sound.clone();
    last_page[sound.len() - 4096..].fill(0xff);
    let rows = [b"mark 1", b"mark 2", b"mark 3"].map(|mark| {
        let at = sound.windows(6).position(|bytes| bytes == mark);
        let mut bytes = sound.clone();
        // The row's header now gives the text more bytes than the row has.
        bytes[at.expect("the mark") - 1] = 0x7f;
        bytes
    });
    for damaged in rows.into_iter().chain([last_page]) {
        let why = store.import(&mut &damaged[..]).expect_err("refused").to_string();
        assert!(why.contains("is damaged") || why.contains("is malformed"), "{why}");
    }
}

#[test]
fn a_damaged_database_is_neither_exported_nor_imported() {
    let dir = folder();
    let store = Sqlite::open(dir.path()).expect("opens");
    store.0.execute_batch(CREATE).expect("created");
    drop(store);
    let file = dir.path().join("db");
    let mut bytes = std::fs::read(&file).expect("read");
    // The third page is the root of the table.
    bytes[2 * 4096..].fill(0xff);
    std::fs::write(&file, &bytes).expect("written");
    let mut store = Sqlite::open(dir.path()).expect("opens");
    let exported = Sqlite::export_stream(&store.view().expect("a view"), &mut Vec::new());
    for copied in [exported, store.import(&mut &bytes[..])] {
        let why = copied.expect_err("refused").to_string();
        assert!(why.contains("is damaged"), "{why}");
    }
}

#[tokio::test]
async fn rows_survive_kills_and_reach_a_node_that_joins_by_snapshot() {
    let dir = folder();
    let mut cluster = start(3, dir.path()).await;
    for key in 1..=3 {
        let leader = cluster.leader().await.id();
        write(&cluster, &format!("INSERT INTO t VALUES ({key}, zeroblob(300000))")).await;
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
    assert_eq!(rows(&cluster, "PRAGMA integrity_check").await, "[Text(\"ok\")]\n");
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
    use conveyor_raft::grpc::{BackupOptions, EdgeBuilder, EdgeOptions, EdgeSecurity, Role, UnixSocket};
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
    let edge = edge.serve_machine(cluster.node(1), socket, empty.clone(), |_, _| Ok(Vec::new()));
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
    let verified = verify_file(&files()[0].path(), empty().expect("made"), Default::default());
    let new = NewCluster::new(places.certs.ca.cluster(), 1);
    let verified = verified.expect("whole");
    let link = dir.path().join("link");
    let disk = tempfile::tempdir().expect("a directory");
    std::os::unix::fs::symlink(disk.path(), &link).expect("linked");
    verified.check(&link, &new).expect("it is empty");
    let _scratch = OnDisk::scratch(&link, Sqlite::open).expect("made");
    std::fs::write(link.join("nightly.snapshot"), "backup").expect("written");
    verified.check(&link, &new).expect("neither is the node's store");
    std::fs::write(link.join("own.db"), "rows").expect("written");
    let refused = verified.check(&link, &new).expect_err("that may be the store");
    assert!(refused.to_string().contains("own.db"), "{refused}");

    let founded = verified.found(&places.dir(1), &new);
    founded.expect("founded");
    assert_eq!(files().len(), 1, "{:?}", files());
    let store = OnDisk::new(Sqlite::open(dir.path()).expect("opens")).expect("a view");
    let node = RaftNode::new(config(1), store, places.cluster(1)).await;
    let node = node.expect("starts");
    let restored = query(&*node.state().await, "SELECT * FROM t").expect("valid");
    assert_eq!(restored, "[Integer(7), Text(\"kept\")]\n");
    node.shutdown().await;
}
