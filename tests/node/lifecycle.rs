//! Start, shutdown and restart of one node.

use std::assert_matches;
use std::sync::Arc;
use std::time::{Duration, Instant};

use conveyor_raft::wal::{DirReader, LogOptions, MappedDir, Medium, plan_repair, repair};
use conveyor_raft::{
    Budgets, Certainty, ProposeError, ProposeOptions, RaftConfig, RaftNode, RouterCommand, RouterStateMachine,
    StartError,
};

use crate::common;
use crate::common::clusters::{Places, config, leader};

async fn start(places: &Places) -> Result<RaftNode, StartError> {
    places.start(config(1)).await
}

async fn start_leader(places: &Places) -> RaftNode {
    leader(&[start(places).await.expect("starts")]).await
}

fn service(id: &str) -> RouterCommand {
    RouterCommand::register_service(id, "transform", "10.0.1.5:8081")
}

/// A proposal is answered only once its effect can be read, and a node that is shut down does not claim to lead.
#[tokio::test]
async fn a_stopped_node_refuses_calls_and_restarts_with_its_state() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let node = start_leader(&places).await;
    let response = node.propose(service("mask-0")).await.expect("applied");
    // What was answered can be read at once.
    assert!(node.applied_index() >= response.index);
    assert!(node.state().await.services.contains_key("mask-0"));

    node.shutdown().await;
    assert!(!node.is_leader());
    assert!(node.status().stopping);
    let late = node.propose(service("mask-1")).await.expect_err("too late");
    assert_eq!(late, ProposeError::ShuttingDown);
    assert_eq!(late.certainty(), Certainty::NotApplied);
    let state = node.state().await;
    assert!(state.services.contains_key("mask-0"), "reads go on");

    let again = start_leader(&places).await;
    let wait = Duration::from_secs(5);
    let applied = again.wait_applied(response.index, wait).await;
    let applied = applied.expect("applied again");
    assert!(applied.view.services.contains_key("mask-0"));
    again.shutdown().await;
}

/// Probes detect a hanging driver by its turns, so an idle driver takes one each second and a stopped one takes none.
#[tokio::test]
async fn an_idle_driver_counts_its_turns_until_it_stops() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let node = start_leader(&places).await;
    for _ in 0..2 {
        let before = node.status().turns;
        let begun = Instant::now();
        while node.status().turns == before {
            assert!(begun.elapsed() < Duration::from_secs(5), "it hangs");
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
    assert!(!node.status().disk_full);
    node.shutdown().await;
    let before = node.status().turns;
    tokio::time::sleep(Duration::from_millis(1500)).await;
    assert_eq!(node.status().turns, before);
}

#[tokio::test]
async fn a_directory_is_locked_while_its_node_runs() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let node = start_leader(&places).await;
    let second = start(&places).await;
    let error = second.expect_err("the directory is in use");
    assert_matches!(error, StartError::Storage(_));
    // Dropping the last handle closes the node in the background.
    drop(node);
    let begun = Instant::now();
    loop {
        match start(&places).await {
            Ok(node) => return node.shutdown().await,
            Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
        }
        assert!(begun.elapsed() < Duration::from_secs(10), "still in use");
    }
}

#[tokio::test]
async fn a_node_with_a_repaired_log_does_not_vote() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let node = start_leader(&places).await;
    node.propose(service("mask-0")).await.expect("applied");
    node.shutdown().await;

    let dir = places.dir(1);
    let segment = dir.join("seg-0000000000000001.wal");
    let mut bytes = std::fs::read(&segment).expect("the first segment");
    // Behind two copies of the segment's header, in the first batch.
    bytes[2 * common::log_unit(&dir) + 70] ^= 1;
    std::fs::write(&segment, bytes).expect("damaged");
    let refused = start(&places).await.expect_err("refused");
    assert!(refused.to_string().contains("wal verify"), "{refused}");
    let plan = plan_repair(&DirReader::open(&dir).expect("there")).expect("a plan");
    let medium = MappedDir::open(&dir, Arc::new(drop), &LogOptions::default());
    let medium = medium.expect("not in use");
    repair(&**medium.files(), &plan, "test").expect("repaired");
    drop(medium);

    let alone = start(&places).await.expect("starts");
    let begun = Instant::now();
    while alone.status().advice.is_none() {
        assert!(begun.elapsed() < Duration::from_secs(10), "no advice");
        assert!(!alone.is_leader(), "it leads with what it has forgotten");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    let said = alone.status().advice.unwrap_or_default();
    assert!(said.contains("under repair"), "{said}");
    assert_eq!(alone.status().leader.node, None);
    alone.shutdown().await;
}

#[tokio::test]
async fn proposals_over_the_queue_limit_are_refused_as_overload() {
    let _guard = common::waiting_guard();
    let places = Places::new(1);
    let begin = async |queued: usize| {
        let budgets = Budgets { queued, ..Budgets::default() };
        let builder = RaftNode::builder(config(1)).budgets(budgets);
        let node = builder.start(RouterStateMachine::new(), places.cluster(1)).await;
        node.map(common::rest::watched)
    };
    let none = begin(0).await.map(drop).expect_err("refused");
    assert!(none.to_string().contains("queued"), "{none}");
    let node = leader(&[begin(1).await.expect("starts")]).await;
    // Far more than the driver takes away one by one meanwhile.
    let tries = (0..10_000).map(|_| node.submit(RouterCommand::Noop, ProposeOptions::default()));
    let refusals: Vec<_> = tries.filter_map(Result::err).collect();
    assert!(!refusals.is_empty());
    for refusal in refusals {
        let full = matches!(refusal, ProposeError::Overloaded { limit: conveyor_raft::Limit::Queue, .. });
        assert!(full, "{refusal}");
    }
    node.shutdown().await;
}

/// With election timeouts of minutes a leader does not notice that it is alone, and gives no command up.
#[tokio::test]
async fn a_leader_without_a_majority_does_not_wait_for_its_commands_to_shut_down() {
    let _guard = common::waiting_guard();
    let places = Places::new(3);
    let mut nodes = Vec::new();
    for id in 1..=3 {
        let patient = RaftConfig { election_timeout_min_ms: 300_000, election_timeout_max_ms: 400_000, ..config(id) };
        nodes.push(places.start(patient).await.expect("starts"));
    }
    let alone = leader(&nodes).await;
    alone.propose(service("mask-0")).await.expect("applied");
    for node in nodes.iter().filter(|node| node.id() != alone.id()) {
        node.shutdown().await;
    }
    let options = ProposeOptions { deadline: Some(Duration::from_secs(300)), ..ProposeOptions::default() };
    let waits = alone.propose_with(service("mask-1"), options);
    let shuts_down = async {
        // The command is in the log by then.
        tokio::time::sleep(Duration::from_millis(500)).await;
        let shut_down = tokio::time::timeout(Duration::from_secs(60), alone.shutdown()).await;
        shut_down.expect("in time");
    };
    let (outcome, ()) = tokio::join!(waits, shuts_down);
    let error = outcome.expect_err("nothing is committed");
    assert_eq!(error.certainty(), Certainty::Unknown);
}

#[cfg(feature = "server")]
#[tokio::test]
async fn a_new_log_beside_the_files_of_another_library_is_warned_of_once() {
    if !common::own_process::in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let log = tempfile::NamedTempFile::new().expect("a file");
    let writer = log.reopen().expect("opened");
    tracing_subscriber::fmt().with_writer(writer).init();
    let places = Places::new(1);
    std::fs::create_dir(places.dir(1)).expect("made");
    std::fs::write(places.dir(1).join("ballot.dat"), "a vote").expect("written");
    for _ in 0..2 {
        start_leader(&places).await.shutdown().await;
        let said = std::fs::read_to_string(log.path()).expect("read");
        let warns = |line: &&str| line.contains("WARN") && line.contains("ballot.dat");
        assert_eq!(said.lines().filter(warns).count(), 1, "{said}");
    }
}

#[cfg(feature = "server")]
#[tokio::test]
async fn an_embedded_node_logs_its_start_before_it_opens_its_directory() {
    if !common::own_process::in_own_process() {
        return;
    }
    let _guard = common::waiting_guard();
    let log = tempfile::NamedTempFile::new().expect("a file");
    tracing_subscriber::fmt().with_writer(log.reopen().expect("opened")).init();
    let places = Places::new(1);
    for _ in 0..2 {
        start_leader(&places).await.shutdown().await;
    }

    let said = std::fs::read_to_string(log.path()).expect("read");
    let lines = Vec::from_iter(said.lines().filter(|line| line.contains("node::start::lines")));
    let expected = ["this node starts", "the log is new", "this node starts", "the log was closed cleanly"];
    assert!(lines.len() == 4 && lines.iter().zip(expected).all(|(line, text)| line.contains(text)), "{said}");
    assert_eq!(said.lines().next(), Some(lines[0]));
}
