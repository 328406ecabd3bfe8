//! What a node promises a store on disk: its views, exports as a stream, failing commands, seeding and shutdowns.

use std::assert_matches;
use std::time::{Duration, Instant};

use conveyor_raft::node::recover::seed;
use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::testing::TestCluster;
use conveyor_raft::{
    Change, ChangeError, ChangeOptions, NodeId, OnDisk, ProposeOptions, RaftConfig, RaftNode, ReadConsistency,
    ReadError, ReadOptions,
};

use crate::common;
use crate::common::clusters::{self, Places, patient, until};
use crate::common::rest::{Rest, watched};
use crate::toy_store::{Disks, Toy};

const TIMEOUT: Duration = Duration::from_secs(60);
const PATIENT: ProposeOptions = ProposeOptions { deadline: Some(TIMEOUT), forward: false };

type Node<const STREAM: bool> = RaftNode<OnDisk<Toy<STREAM>>>;
type Cluster<const STREAM: bool> = TestCluster<OnDisk<Toy<STREAM>>>;

fn without_tail() -> SnapshotOptions {
    SnapshotOptions { keep_tail_entries: 0, keep_for_peers_entries: 0, ..SnapshotOptions::default() }
}

async fn start<const STREAM: bool>(nodes: u64) -> (Cluster<STREAM>, Disks) {
    let disks = Disks::default();
    let builder = |config: RaftConfig| clusters::builder(patient(config.node_id)).snapshots(without_tail());
    let cluster = TestCluster::start_with(nodes, builder, disks.opener()).await;
    (cluster, disks)
}

async fn compact<const STREAM: bool>(node: &Node<STREAM>) {
    let last = node.take_snapshot(TIMEOUT).await.expect("synced");
    until("compaction", || node.status().log_start.index >= last.index).await;
}

/// The views that are open while two readers hold the same state.
async fn views_of_two_readers<const STREAM: bool>() -> usize {
    let (cluster, disks) = start::<STREAM>(1).await;
    let node = cluster.node(1);
    for note in ["a", "b"] {
        cluster.propose(note.into()).await.expect("applied");
        assert!(node.state().await.notes.contains(&note.into()));
    }
    compact(&node).await;
    assert_eq!(node.digest().await.0, node.applied_index());
    let unread = disks.with(1, |disk| (disk.open_views(), disk.views_while_writing));
    assert_eq!(unread, (0, 0));
    let _readers = [node.applied(), node.applied()];
    disks.with(1, |disk| disk.open_views())
}

#[tokio::test]
async fn only_readers_hold_views_and_they_share_one_if_the_store_allows_it() {
    assert_eq!(views_of_two_readers::<false>().await, 1);
    assert_eq!(views_of_two_readers::<true>().await, 2);
}

#[tokio::test]
async fn readers_of_a_busy_store_get_whole_transactions_with_their_index() {
    let (cluster, disks) = start::<true>(1).await;
    let node = cluster.node(1);
    let write = async {
        disks.with(1, |disk| disk.delay = Duration::from_millis(20));
        for note in ["a", "b", "c", "d", "e"] {
            cluster.propose(note.into()).await.expect("applied");
        }
    };
    let read = async || {
        let mut seen = 0;
        while seen < 5 {
            let answered = node.applied_index();
            let state = node.read(ReadConsistency::Local).await.expect("read");
            assert!(state.id.index >= answered);
            let covered = |index: &u64| *index <= state.id.index;
            seen = disks.with(1, |disk| disk.indexes.partition_point(covered));
            assert_eq!(state.view.notes.len(), seen);
            tokio::time::sleep(Duration::from_millis(1)).await;
        }
    };
    tokio::join!(write, read(), read());
    drop(Rest::of(&node));
    assert_eq!(disks.with(1, |disk| disk.open_views()), 0);
}

/// One worker answers all queries of the stream, and the second one waits for a command.
#[cfg(feature = "grpc")]
#[tokio::test]
async fn a_streamed_query_gets_no_view_from_before_a_command_and_leaves_none_open() {
    use conveyor_raft::grpc::{EdgeBuilder, EdgeOptions, EdgeSecurity, Role, connect};
    use conveyor_raft::proto::machine_streams_client::MachineStreamsClient;
    use conveyor_raft::proto::{ReadItem, ReadItems};

    let (cluster, disks) = start::<false>(1).await;
    let (node, handle) = (cluster.leader().await, tokio::runtime::Handle::current());
    let writer = node.clone();
    let answer = move |view: &crate::toy_store::View, query: &[u8]| {
        if query == b"write" {
            let written = handle.block_on(writer.propose_with("a".into(), PATIENT));
            written.expect("applied");
        }
        Ok(format!("{:?}", view.notes).into_bytes())
    };
    let runtime = common::runtime_with_one_blocking_thread();
    let serving = runtime.spawn(async move {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await;
        let options = EdgeOptions::new(EdgeSecurity::PlainLoopback { role: Role::Reader });
        let empty = || Ok(Disks::default().opener::<false>()(1));
        EdgeBuilder::new(options).serve_machine(node, listener.expect("a port"), empty, answer)
    });
    let edge = serving.await.expect("no panic").expect("it serves");

    let mut message = ReadItems::default();
    for query in ["read", "write", "read"] {
        let item = ReadItem { query: query.into(), timeout_ms: 60_000, ..Default::default() };
        message.items.push(item);
    }
    let channel = connect(&format!("http://{}", edge.address()), None).await;
    let mut service = MachineStreamsClient::new(channel.expect("a channel"));
    let response = service.read(tokio_stream::once(message)).await;
    let (mut stream, mut seen) = (response.expect("accepted").into_inner(), Vec::new());
    while let Some(message) = stream.message().await.expect("the stream ends well") {
        let answers = message.outcomes.iter().map(|outcome| outcome.data());
        seen.extend(answers.map(|answer| String::from_utf8_lossy(answer).into_owned()));
    }
    assert_eq!(seen, ["[]", "[]", r#"["a"]"#]);
    let is_closed = || disks.with(1, |disk| disk.open_views()) == 0;
    until("the worker closes its view", is_closed).await;
    drop(edge);
    runtime.shutdown_background();
}

#[tokio::test]
async fn a_view_that_cannot_be_opened_fails_only_its_read() {
    let (cluster, disks) = start::<true>(1).await;
    let node = cluster.node(1);
    disks.with(1, |disk| disk.failing.push("view"));
    cluster.propose("a".into()).await.expect("applied");
    let refused = node.read(ReadConsistency::Local).await.err();
    assert_matches!(refused, Some(ReadError::Failed(why)) if why.contains("view is refused"));
    disks.with(1, |disk| disk.failing.clear());
    cluster.propose("b".into()).await.expect("applied");
    node.shutdown().await;
    assert_eq!(node.state().await.notes, ["a", "b"]);
}

#[tokio::test]
async fn a_stream_is_sent_from_a_file_with_its_view_closed() {
    let (mut cluster, disks) = start::<true>(1).await;
    let leader = cluster.node(1);
    let long = "x".repeat(700_000);
    cluster.propose(long.clone()).await.expect("applied");
    leader.open_session(PATIENT).await.expect("opened");
    compact(&leader).await;
    assert!(cluster.add().await.status().snapshots.installed > 0);
    assert_eq!(disks.with(1, |disk| disk.open_views()), 0);
    cluster.restart(2).await;
    let notes = cluster.assert_converged_by(|view| view.notes.clone()).await;
    assert!(notes == [long]);
    assert_eq!(cluster.node(2).sessions(), 1);
}

/// Proposes a command that stops the state machines of these nodes, and returns its index.
async fn stop_at(cluster: &Cluster<false>, disks: &Disks, nodes: &[NodeId]) -> u64 {
    for id in nodes {
        disks.with(*id, |disk| disk.failing.push("bad"));
    }
    let leader = cluster.leader().await;
    // In one batch with the command before it, which the store rolls back too.
    let both = ["before", "bad"].map(|note| leader.submit(note.into(), PATIENT));
    let stopped = |id: &NodeId| cluster.node(*id).status().stopped_at;
    until("the stops", || nodes.iter().all(|id| stopped(id).is_some())).await;
    drop(both);
    stopped(&nodes[0]).expect("it has stopped")
}

#[tokio::test]
async fn a_command_that_fails_is_named_and_can_be_skipped() {
    let (mut cluster, disks) = start::<false>(3).await;
    let index = stop_at(&cluster, &disks, &[1, 2, 3]).await;
    let why = cluster.node(1).status().failure.expect("it has failed");
    assert!(why.contains(&format!("entry {index}: bad is refused")), "{why}");
    let begun = Instant::now();
    while !cluster.nodes().iter().all(|node| node.status().to_restart) {
        let refused = cluster.leader().await.skip_entry(index).await;
        assert!(begun.elapsed() < TIMEOUT, "{refused:?}");
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    for id in 1..=3 {
        cluster.kill(id).await;
    }
    for id in 1..=3 {
        cluster.restart(id).await;
    }
    cluster.propose("after".into()).await.expect("applied");
    let notes = cluster.assert_converged_by(|view| view.notes.clone()).await;
    assert_eq!(notes, ["before", "after"]);
}

#[tokio::test]
async fn a_command_that_a_learner_has_applied_is_not_skipped() {
    let (mut cluster, disks) = start::<false>(1).await;
    let (leader, learner) = (cluster.node(1), cluster.add().await);
    let begun = Instant::now();
    while leader.membership().is_some_and(|(_, membership)| membership.learners.is_empty()) {
        let demote = vec![Change::Demote(2)];
        let node = cluster.leader().await;
        let refused = node.change_members(demote, ChangeOptions::default()).await;
        assert!(begun.elapsed() < TIMEOUT, "{refused:?}");
    }
    let index = stop_at(&cluster, &disks, &[1]).await;
    let applied = learner.wait_applied(index, TIMEOUT).await;
    drop(applied.expect("its program works"));
    // The leader hears of it with the answer to one of these twenty heartbeats.
    tokio::time::sleep(Duration::from_secs(1)).await;
    let refused = leader.skip_entry(index).await;
    assert_matches!(refused, Err(ChangeError::Invalid(why)) if why.contains("has applied"));
}

#[tokio::test]
async fn a_failed_commit_ends_the_replica_and_cannot_be_skipped() {
    let (cluster, disks) = start::<false>(1).await;
    let node = cluster.node(1);
    cluster.propose("a".into()).await.expect("applied");
    disks.with(1, |disk| disk.failing.push("commit"));
    cluster.propose("b".into()).await.expect_err("it fails");
    until("the failure", || node.status().failure.is_some()).await;
    assert_eq!(node.status().stopped_at, None);
    let last = node.status().last.index;
    node.skip_entry(last).await.expect_err("refused");
    assert_eq!(node.state().await.notes, ["a"]);
}

#[tokio::test]
async fn an_unmarked_full_disk_gets_the_advice_to_make_room() {
    for failing in ["a", "commit"] {
        let (cluster, disks) = start::<false>(1).await;
        let node = cluster.leader().await;
        node.propose_with("before".into(), PATIENT).await.expect("applied");
        disks.with(1, |disk| {
            disk.is_full = true;
            disk.failing.push(failing);
        });
        node.propose_with("a".into(), PATIENT).await.expect_err("it fails");
        until("the failure", || node.status().failure.is_some()).await;
        let why = node.status().failure.expect("it has failed");
        assert!(why.contains("make room") && !why.contains("skip"), "{why}");
    }
}

#[tokio::test]
async fn during_a_temporary_error_a_node_is_unready_but_reads_and_can_be_shut_down() {
    let (cluster, disks) = start::<false>(1).await;
    let node = cluster.leader().await;
    cluster.propose("a".into()).await.expect("applied");
    disks.with(1, |disk| {
        disk.marks_errors = true;
        disk.failing = vec!["c", "b"];
    });
    let says = |why| node.status().advice.is_some_and(|text| text.contains(why));
    let (answer, ()) = tokio::join!(node.propose_with("b".into(), PATIENT), async {
        until("the cause", || says("b is refused")).await;
        assert_eq!(node.state().await.notes, ["a"]);
        #[cfg(feature = "grpc")]
        {
            let mut probe = conveyor_raft::grpc::Probe::default();
            assert_eq!(probe.look(&node, Instant::now()), (true, false));
            assert!(probe.why_not().is_some_and(|why| why.contains("store")));
        }
        disks.with(1, |disk| disk.failing.pop());
    });
    answer.expect("applied");
    assert!(!says("b is refused"));
    let (answer, ()) = tokio::join!(node.propose_with("c".into(), PATIENT), async {
        until("the cause", || says("c is refused")).await;
        let stopped = tokio::time::timeout(SHUTDOWN, node.shutdown()).await;
        stopped.expect("in time");
    });
    answer.expect_err("it is left to the next start");
    assert_eq!(node.state().await.notes, ["a", "b"]);
}

#[tokio::test]
async fn a_store_with_data_is_refused_until_it_has_seeded_a_cluster_that_others_join() {
    let _guard = common::waiting_guard();
    let (places, disks) = (Places::growing(1, 2), Disks::default());
    let start = async |id, cluster| {
        let builder = clusters::builder(patient(id)).auto_join(true);
        builder.start(disks.opener::<true>()(id), cluster).await
    };
    disks.with(1, |disk| disk.notes.push("old".into()));
    let refused = start(1, places.cluster(1)).await.expect_err("refused");
    assert!(refused.to_string().contains("recover::seed"), "{refused}");

    std::fs::remove_dir_all(places.dir(1)).expect("removed");
    let unreachable = seed(disks.opener::<true>()(1), &places.cluster(1));
    assert!(unreachable.is_err_and(|error| error.to_string().contains("cannot dial")));
    let first = places.cluster(1).listen(places.address(1));
    seed(disks.opener::<true>()(1), &first).expect("seeded");
    let credentials = places.certs.credentials(2).expect("credentials");
    let members = [(1, places.address(1).to_string())];
    let second = conveyor_raft::Cluster::joining(places.dir(2), credentials, places.address(2), members);
    let nodes = [start(1, first).await, start(2, second).await];
    let [first, second] = nodes.map(|node| watched(node.expect("starts")));
    let joined = second.wait_applied(2, TIMEOUT).await.expect("it joins");
    assert_eq!(joined.view.notes, ["old"]);
    let (_, members) = second.membership().expect("a member");
    let address = &members.member(1).expect("the first").peer_address;
    assert_eq!(*address, places.address(1).to_string());
    let has_snapshot = || crate::common::has_file(&places.dir(1), "snap-");
    until("the export is removed", || !has_snapshot()).await;
    second.shutdown().await;
    first.shutdown().await;
}

/// Far above the second or two that it takes, and far below the minute that the work would.
const SHUTDOWN: Duration = Duration::from_secs(15);

/// Node 3 has begun an import that takes a minute.
async fn importing<const STREAM: bool>() -> (Cluster<STREAM>, Disks) {
    let (mut cluster, disks) = start(3).await;
    cluster.kill(3).await;
    cluster.propose("x".repeat(6_000)).await.expect("applied");
    for node in cluster.nodes() {
        compact(&node).await;
    }
    disks.with(3, |disk| disk.import_delay = Duration::from_millis(10));
    cluster.restart(3).await;
    until("the import", || disks.with(3, |disk| disk.importing)).await;
    (cluster, disks)
}

#[tokio::test]
async fn a_store_can_let_readers_wait_for_its_import_however_that_ends() {
    for end in ["success", "failure", "shutdown"] {
        let (cluster, disks) = importing::<true>().await;
        let node = cluster.node(3);
        let mut read = std::pin::pin!(
            node.read_with(ReadOptions { consistency: ReadConsistency::Local, deadline: Some(TIMEOUT) })
        );
        let early = tokio::time::timeout(Duration::from_millis(50), &mut read);
        assert!(early.await.is_err(), "the reader waits");
        assert_eq!(disks.with(3, |disk| disk.open_views()), 0);
        match end {
            "failure" => disks.with(3, |disk| disk.failing.push("import")),
            "shutdown" => node.shutdown().await,
            _ => {}
        }
        disks.with(3, |disk| disk.import_delay = Duration::ZERO);
        match (end, read.await.map(|state| state.view.notes.len())) {
            ("success", Ok(1)) | ("failure" | "shutdown", Err(ReadError::Failed(_))) => {}
            wrong => panic!("{wrong:?}"),
        }
    }
}

#[tokio::test]
async fn a_shutdown_leaves_an_import_to_the_next_start() {
    let (mut cluster, disks) = importing::<false>().await;
    assert!(cluster.node(3).state().await.notes.is_empty());
    let stopped = tokio::time::timeout(SHUTDOWN, cluster.node(3).shutdown()).await;
    stopped.expect("in time");
    disks.with(3, |disk| disk.import_delay = Duration::ZERO);
    cluster.restart(3).await;
    assert_eq!(cluster.assert_converged_by(|state| state.notes.len()).await, 1);
}

#[tokio::test]
async fn a_shutdown_leaves_a_backlog_of_commands_to_the_next_start() {
    let (mut cluster, disks) = start::<false>(3).await;
    let follower = cluster.leader().await.id() % 3 + 1;
    disks.with(follower, |disk| disk.delay = Duration::from_millis(600));
    cluster.isolate(follower);
    for _ in 0..100 {
        cluster.propose("a".into()).await.expect("applied");
    }
    cluster.heal();
    let (node, last) = (cluster.node(follower), cluster.leader().await.applied_index());
    until("the backlog", || node.status().commit_index >= last).await;
    let stopped = tokio::time::timeout(SHUTDOWN, node.shutdown()).await;
    stopped.expect("in time");
    disks.with(follower, |disk| disk.delay = Duration::ZERO);
    cluster.restart(follower).await;
    assert_eq!(cluster.assert_converged_by(|state| state.notes.len()).await, 100);
}

/// Starts a node, compacts its log, stops it, and removes its snapshot. Returns whether `wal verify` accepts the rest.
#[cfg(feature = "cli")]
async fn verifies_without_a_snapshot(machine: impl conveyor_raft::StateMachine) -> bool {
    let places = Places::new(1);
    let builder = clusters::builder(patient(1)).snapshots(without_tail());
    let node = builder.start(machine, places.cluster(1)).await;
    let node = watched(node.expect("starts"));
    let last = node.take_snapshot(TIMEOUT).await.expect("a snapshot");
    until("compaction", || node.status().log_start.index >= last.index).await;
    node.shutdown().await;
    let dir = places.dir(1);
    let names = common::files_of(&dir).into_keys();
    for name in names.filter(|name| name.starts_with("snap-")) {
        std::fs::remove_file(dir.join(name)).expect("removed");
    }
    let verified = common::processes::run(&["wal", "verify", dir.to_str().expect("UTF-8")]);
    verified.status.success()
}

#[cfg(feature = "cli")]
#[tokio::test]
async fn wal_verify_misses_the_snapshot_of_a_serde_state_and_not_that_of_a_store() {
    #[derive(Clone, serde::Serialize, serde::Deserialize)]
    struct Empty;

    impl conveyor_raft::SerdeStateMachine for Empty {
        type Command = ();
        type Response = ();

        fn apply(&mut self, _: &conveyor_raft::ApplyContext, (): ()) {}
    }

    let _guard = common::waiting_guard();
    assert!(!verifies_without_a_snapshot(conveyor_raft::InMemory::new(Empty)).await);
    let disks = Disks::default();
    assert!(verifies_without_a_snapshot(disks.opener::<true>()(1)).await);
}
