//! The next release is tried on the directory of a node.

use std::assert_matches;
use std::cell::Cell;
use std::fs;
use std::path::{Path, PathBuf};

use conveyor_raft::node::recover::{RecoverError, UpgradeCheck, check_upgrade};
use conveyor_raft::{OnDisk, ProposeOptions, RaftNode, RouterStateMachine};

use super::forms::Form;
use super::releases::{Program, Release, Release1, Release2, Release3, program};
use super::{TIMEOUT, rare_command};
use crate::common::clusters::{Places, builder, leader, patient, until};
use crate::common::rest::watched;
use crate::common::{files_of, waiting_guard};
use crate::toy_store::Toy;

type Node = RaftNode<Program<Release2>>;

async fn start(places: &Places, id: u64) -> Node {
    watched(builder(patient(id)).start(program(id), places.cluster(id)).await.expect("starts"))
}

fn check<R: Release>(dir: &Path) -> Result<UpgradeCheck, RecoverError> {
    check_upgrade(dir, || program::<R>(0))
}

#[track_caller]
fn assert_refused(result: Result<UpgradeCheck, RecoverError>, words: &str) {
    assert_matches!(result, Err(RecoverError::State(why)) if why.contains(words) && !why.contains("--until"));
}

/// The batch of a further command records that the earlier ones are committed.
async fn write(node: &Node, number: u32) {
    node.propose_once_within(Form::in_command(number, 2), TIMEOUT).await.expect("applied");
}

fn snapshot_file(dir: &Path) -> PathBuf {
    let mut files = fs::read_dir(dir).expect("a directory").map(|file| file.expect("a file"));
    files.find(|file| file.file_name().to_string_lossy().starts_with("snap-0")).expect("a snapshot").path()
}

#[tokio::test]
async fn a_check_beside_a_node_names_what_would_stop_the_program_and_passes_after_the_cure() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let dir = places.dir(1);
    let node = start(&places, 1).await;
    node.propose_once_within(rare_command(1), TIMEOUT).await.expect("applied");
    let rare = node.applied_index();
    write(&node, 2).await;

    let same = check::<Release2>(&dir).expect("the node's own program");
    assert!(same.snapshot.is_none() && same.replayed() >= rare, "{same:?}");
    assert_refused(check::<Release3>(&dir), &format!("cannot apply entry {rare}"));
    assert_refused(check::<Release1>(&dir), "supports version 2");

    let snapshot = node.take_snapshot(TIMEOUT).await.expect("taken");
    write(&node, 3).await;
    write(&node, 4).await;
    let cured = check::<Release3>(&dir).expect("the snapshot covers the command");
    assert!(cured.snapshot == Some(snapshot) && cured.replayed() >= 1, "{cured:?}");
    node.shutdown().await;

    let before = files_of(&dir);
    assert!(check::<Release3>(&dir).is_ok());
    assert!(files_of(&dir) == before, "a file has changed");
}

#[tokio::test]
async fn a_snapshot_that_cannot_be_restored_counts_although_the_log_is_whole() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let node = builder(patient(1)).start(program::<Release1>(1), places.cluster(1)).await;
    let node = watched(node.expect("starts"));
    node.wait_until_leading().await.expect("it leads");
    node.take_snapshot(TIMEOUT).await.expect("taken");

    // The log has no command, so any program could replay it.
    assert_refused(check_upgrade(places.dir(1), RouterStateMachine::new), "is intact, but");
    assert_refused(check::<Release3>(&places.dir(1)), "versions from 2 on");
    node.shutdown().await;
}

#[tokio::test]
async fn a_command_that_is_not_committed_is_not_tried() {
    let _guard = waiting_guard();
    let places = Places::new(2);
    let nodes = [start(&places, 1).await, start(&places, 2).await];
    let node = leader(&nodes).await;
    write(&node, 1).await;
    nodes[2 - node.id() as usize].shutdown().await;

    let committed = node.applied_index();
    let _waits = node.submit(rare_command(2), ProposeOptions::default()).expect("queued");
    until("the command in the log", || node.status().durable_index > committed).await;
    let checked = check::<Release3>(&places.dir(node.id())).expect("it passes");
    assert_eq!((checked.last.index, checked.untried_commands), (committed, 1));
    node.shutdown().await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_check_keeps_a_snapshot_that_the_node_removes() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let dir = places.dir(1);
    let node = start(&places, 1).await;
    write(&node, 1).await;
    let first = node.take_snapshot(TIMEOUT).await.expect("taken");
    let file = snapshot_file(&dir);

    // The state machine is made after the log was read, and before the snapshot is.
    let replace_snapshot = async || {
        write(&node, 2).await;
        node.take_snapshot(TIMEOUT).await.expect("taken");
        until("its removal", || !file.exists()).await;
        program::<Release3>(0)
    };
    let runtime = tokio::runtime::Handle::current();
    let checked = tokio::task::block_in_place(|| check_upgrade(&dir, || runtime.block_on(replace_snapshot())));
    assert_eq!(checked.expect("it passes").snapshot, Some(first));
    node.shutdown().await;
}

#[tokio::test]
async fn a_check_begins_again_if_a_file_fails_and_reports_no_damage() {
    let _guard = waiting_guard();
    let places = Places::new(1);
    let dir = places.dir(1);
    let node = start(&places, 1).await;
    write(&node, 1).await;
    node.take_snapshot(TIMEOUT).await.expect("taken");
    node.shutdown().await;

    // A node may shorten a file that it removes, if it cannot tell that the file is open.
    let file = snapshot_file(&dir);
    let whole = fs::read(&file).expect("read");
    let attempts = Cell::new(0);
    let machine = || {
        attempts.update(|count| count + 1);
        let cut = if attempts.get() == 1 { 20 } else { 0 };
        fs::write(&file, &whole[..whole.len() - cut]).expect("written");
        program::<Release3>(0)
    };
    assert_matches!((check_upgrade(&dir, machine), attempts.get()), (Ok(_), 2));

    let assert_unsettled = || {
        let error = check::<Release3>(&dir).expect_err("unread");
        assert!(matches!(error, RecoverError::Unsettled(_)) && !error.to_string().contains("damage"), "{error}");
    };
    let segment = dir.join(files_of(&dir).into_keys().find(|name| name.starts_with("seg-")).expect("a segment"));
    fs::remove_file(&segment).expect("removed");
    assert_unsettled();
    // The name is listed, and then the file is gone.
    std::os::unix::fs::symlink("gone", &segment).expect("linked");
    assert_unsettled();
}

#[test]
fn a_store_is_not_opened_and_its_refusal_names_the_backup() {
    let error = check_upgrade("data", || -> OnDisk<Toy<false>> { panic!("the store is opened") }).expect_err("refused");
    assert!(error.to_string().contains("`backup verify`"), "{error}");
}
