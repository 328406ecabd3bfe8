//! A store or a serde state that a release wrote continues, and a secret gives the certificates that it gave.

use std::fs;

use conveyor_raft::backup::{BackupLimits, verify_file};
use conveyor_raft::node::recover::NewCluster;
use conveyor_raft::{Credentials, InMemory, RaftNode, ReadConsistency};
use redb::ReadableTable;

use crate::common;
use crate::data::extracted;
use crate::told::{promised, releases_with};
use crate::write_store::{COMMANDS, credentials, derived, put, secret, start};
use crate::{write_large, write_serde};

#[test]
fn a_secret_gives_the_released_cluster_id_and_cas() {
    let before = fs::read_to_string(promised("derived.txt")).expect("it is kept");
    assert_eq!(derived().expect("the secret is taken"), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_store_goes_on_with_its_state_and_sessions() {
    let _guard = common::waiting_guard();
    for release in releases_with("store.tar.gz") {
        let dir = extracted(&release.kept("store.tar.gz"));
        let session = fs::read_to_string(dir.path().join("session")).expect("it is there");
        let session = session.parse().expect("a number");
        let node = common::rest::watched(start(dir.path()).await.expect("it opens"));
        let state = node.read(ReadConsistency::Linearizable).await;
        let state = state.expect("it leads");
        for seq in 1..=COMMANDS {
            let value = state.view.get(format!("key-{seq}").as_bytes());
            let value = value.expect("it is read").expect("the key is there");
            assert_eq!(value.value(), format!("value-{seq}").as_bytes());
        }
        // A command that was applied a second time would find its key.
        for seq in [1, COMMANDS / 2, COMMANDS, COMMANDS + 1] {
            assert!(put(&node, session, seq).await.expect("an answer"), "{seq}");
        }
        drop(state);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_serde_state_goes_on_and_is_encoded_as_before() {
    let _guard = common::waiting_guard();
    for release in releases_with("serde.tar.gz") {
        let dir = extracted(&release.kept("serde.tar.gz"));
        let session = fs::read_to_string(dir.path().join("session")).expect("it is there");
        let session = session.parse().expect("a number");
        let node = common::rest::watched(write_serde::start(dir.path()).await.expect("it opens"));
        let commands = write_serde::commands();
        for seq in 1..=commands.len() {
            let again = write_serde::send(&node, session, seq).await;
            assert_eq!(again.expect("an answer"), seq);
        }
        let state = node.read(ReadConsistency::Linearizable).await;
        let state = state.expect("it leads").view.clone();
        assert_eq!((&state.all, &state.upgrades), (&commands, &vec![2]));
        let before = fs::read(dir.path().join("encoded")).expect("it is there");
        assert_eq!(write_serde::encoded(&state).expect("it encodes"), before);
        node.shutdown().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_released_directory_and_backup_with_large_commands_go_on() {
    let _guard = common::waiting_guard();
    for release in releases_with("large.tar.gz") {
        let dir = extracted(&release.kept("large.tar.gz"));
        let session = fs::read_to_string(dir.path().join("session")).expect("it is there");
        let session = session.parse().expect("a number");
        let log = dir.path().join("log");
        let node = write_large::start(&log, credentials().expect("credentials")).await;
        let node = common::rest::watched(node.expect("it opens"));
        // A command that was applied a second time would get a higher number.
        for seq in 1..=write_large::COMMANDS {
            let again = write_large::send(&node, session, seq).await;
            assert_eq!(again.expect("an answer"), seq);
        }
        assert_has_large_commands(&node).await;
        node.shutdown().await;

        let file = dir.path().join("backups/large.snapshot");
        let machine = InMemory::<write_large::Texts>::default();
        let backup = verify_file(&file, machine, BackupLimits::default()).expect("it is whole");
        let restored = dir.path().join("restored");
        let other = Credentials::from_secret(&secret().expect("a secret"), "restored", 1).expect("credentials");
        let founded = backup.found(&restored, &NewCluster::new(other.cluster(), 1));
        founded.expect("it is made");
        let node = common::rest::watched(write_large::start(&restored, other).await.expect("it opens"));
        assert_has_large_commands(&node).await;
        node.shutdown().await;
    }
}

async fn assert_has_large_commands(node: &RaftNode<InMemory<write_large::Texts>>) {
    let state = node.read(ReadConsistency::Linearizable).await;
    let commands: Vec<_> = (1..=write_large::COMMANDS).map(write_large::command).collect();
    assert!(state.expect("it leads").view.0 == commands, "the texts differ");
    common::clusters::until("the rise from level 4", || node.status().feature_level == 6).await;
}
