//! Watches that begin behind a key, and the consumer of `examples/ledger`.

use std::assert_matches;
use std::fs::{self, File};
use std::io::Write;
use std::path::PathBuf;

use conveyor_raft::ReadConsistency::Linearizable;
use conveyor_raft::client::{MachineNews, WatchFailure};
use conveyor_raft::grpc::Role;
use conveyor_raft::node::{WatchError, WatchEvent};
use conveyor_raft::server::{Server, ServerBuilder, TestServer};
use conveyor_raft::{WatchFrom, WatchOptions};
use tokio::task::JoinHandle;

use crate::common::clusters::until;
use crate::common::processes::{Site, stderr};
use crate::common::waiting_guard;
use crate::ledger::example::state::{Action, LedgerClient, OUTBOX};
use crate::ledger::example::{self, consumer::consume};
use crate::ledger::{Machine, charge, client, client_of, deposit, fund, funded, open, prepare, shell, start};
use crate::test_server::Outcome;

fn behind(key: &str) -> WatchOptions {
    WatchOptions { prefixes: vec![OUTBOX.into()], after_key: Some(key.into()), ..WatchOptions::default() }
}

async fn keys(server: &Server<Machine>) -> Vec<String> {
    let state = server.node().await.expect("it runs").read(Linearizable).await.expect("read");
    state.view.outbox.keys().cloned().collect()
}

#[tokio::test]
async fn a_watch_leaves_out_the_records_and_changes_up_to_its_key() -> Outcome {
    let _guard = waiting_guard();
    let server = funded(example::server(), "").await;
    let node = server.node().await;
    // These events fill several parts of a state.
    let long = "x".repeat(150 << 10);
    let ann = client(&server, Role::Writer, "ann");
    for command in [open(&long), charge(&long), charge(&long), charge(&long)] {
        assert_eq!(ann.propose_once(&command).await?, Ok(()));
    }
    let all = keys(server.server()).await;

    // The key is the first of an entry's two.
    let mut local = node.watch_with(behind(&all[1]))?;
    let mut remote = client(&server, Role::Reader, "audit").watch(behind(&all[1]));
    let mut replayed = node.watch_with(WatchOptions { from: WatchFrom::After(1), ..behind(&all[1]) })?;
    let mut seen = [Vec::new(), Vec::new(), Vec::new()];
    for round in 1..=2 {
        // The second round has the deletions of all events.
        let expected = [&all[2..]].repeat(round).concat();
        for (watch, seen) in [&mut local, &mut replayed].into_iter().zip(&mut seen) {
            while seen.len() < expected.len() {
                match watch.next().await? {
                    WatchEvent::State(part) => seen.extend(part.records().map(|(key, _)| key.to_owned())),
                    WatchEvent::Changes(entry) => seen.extend(entry.changes().map(|change| change.key.into_owned())),
                    _ => {}
                }
            }
        }
        while seen[2].len() < expected.len() {
            match remote.next().await? {
                MachineNews::State(part) => seen[2].extend(part.records.into_iter().map(|record| record.key)),
                MachineNews::Changes(entry) => seen[2].extend(entry.changes.into_iter().map(|change| change.key)),
                _ => {}
            }
        }
        assert!(seen.iter().all(|seen| *seen == expected), "{seen:?}");

        for name in ["audit", "mail"] {
            assert_eq!(keys(server.server()).await.is_empty(), round == 2, "only what both have is deleted");
            let consumed = Action::Consumed { key: all[all.len() - 1].clone() };
            assert_eq!(client(&server, Role::Writer, name).propose_once(&consumed.into()).await?, Ok(()));
        }
    }
    Ok(())
}

#[tokio::test]
async fn a_key_that_does_not_fit_the_prefixes_is_refused() {
    let _guard = waiting_guard();
    let server = TestServer::start(example::server()).await;
    let node = server.node().await;
    let with = |prefixes| WatchOptions { prefixes, ..behind(OUTBOX) };
    let long = OUTBOX.repeat(1000);
    for options in [behind("/accounts/"), behind(""), behind(&long), with(vec![]), with(vec![OUTBOX.into(); 2])] {
        assert_matches!(node.watch_with(options.clone()), Err(WatchError::Prefixes(_)));
        let refused = client(&server, Role::Reader, "audit").watch(options).next().await;
        assert!(refused.is_err_and(|error| error.to_string().contains("`after_key`")));
    }
}

/// The router lacks the method, as an older node does.
#[tokio::test]
async fn a_node_that_cannot_begin_behind_a_key_says_so() {
    let _guard = waiting_guard();
    let server = TestServer::start(ServerBuilder::router()).await;
    let refused = server.client(Role::Reader).watch(behind(OUTBOX)).next().await;
    assert_matches!(&refused, Err(WatchFailure::Refused(error)) if error.to_string().contains("0.2.0"));
}

/// A running consumer, and its file.
struct Consumer(JoinHandle<()>, PathBuf);

impl Consumer {
    fn start(site: &Site, name: &str, file: PathBuf) -> Self {
        let client = client_of(site, name);
        let path = file.clone();
        let consume = async move {
            let Err(error) = consume(&client, &path).await;
            panic!("the consumer has failed: {error}");
        };
        Self(tokio::spawn(consume), file)
    }

    /// Leaves half a line behind, as a crash may.
    async fn kill(self) -> PathBuf {
        self.0.abort();
        assert!(self.0.await.is_err_and(|error| error.is_cancelled()));
        let mut file = File::options().create(true).append(true).open(&self.1).expect("opened");
        file.write_all(b"/outbox/9").expect("written");
        self.1
    }

    /// Waits for the deposit of `last`, and checks that the file has those from 1 on, each once.
    async fn has_all_up_to(&self, last: u64) {
        let amounts = || -> Vec<u64> {
            let text = fs::read_to_string(&self.1).unwrap_or_default();
            let deposits = text.lines().filter_map(|line| line.split_once("\"shop\", amount: ")?.1.strip_suffix(" }"));
            deposits.map(|amount| amount.parse().expect("a number")).collect()
        };
        until("the consumer has the last event", || amounts().contains(&last) || self.0.is_finished()).await;
        assert_eq!(amounts(), Vec::from_iter(1..=last));
    }
}

#[tokio::test]
async fn a_consumer_misses_and_repeats_nothing_through_kills_restarts_and_a_restore() -> Outcome {
    let _guard = waiting_guard();
    let old = Site::new(3);
    prepare(&old).await;
    old.snapshots_every(10);
    let backups = format!("[backup]\ndir = {:?}\n", old.path("backups"));
    old.add_settings(1, &backups);
    let mut servers = vec![start(&old, 1).await, start(&old, 2).await, start(&old, 3).await];
    let mut bank = client_of(&old, "operator");
    fund(&client_of(&old, "ann"), &bank).await;

    let mut last = 0;
    let mut pay = async |bank: &LedgerClient| {
        for _ in 0..12 {
            last += 1;
            assert_eq!(bank.propose_once(&deposit("shop", last)).await.expect("applied"), Ok(()));
        }
        last
    };

    // One consumer runs through a rolling restart. The other is away, and its changes are then in no node's history.
    let audit = Consumer::start(&old, "audit", old.path("audit"));
    let mut mail = Consumer::start(&old, "mail", old.path("mail"));
    for _ in 0..3 {
        pay(&bank).await;
        mail = Consumer::start(&old, "mail", mail.kill().await);
    }
    mail.has_all_up_to(pay(&bank).await).await;
    let away = mail.kill().await;
    let killed_at = servers[0].node().await?.applied_index();
    for node in 1..=3 {
        pay(&bank).await;
        servers.remove(0).stop().await?;
        pay(&bank).await;
        servers.push(start(&old, node).await);
    }
    let resumed = servers[2].node().await?.watch([OUTBOX], WatchFrom::After(killed_at));
    assert_matches!(resumed, Err(WatchError::Compacted { .. }));
    let mail = Consumer::start(&old, "mail", away);

    // Both consumers also have events that the backup lacks.
    let created = shell(&old, "backup create nightly").await;
    assert!(created.status.success(), "{}", stderr(&created));
    let paid = pay(&bank).await;
    audit.has_all_up_to(paid).await;
    mail.has_all_up_to(paid).await;
    let files = [audit.kill().await, mail.kill().await];
    for server in servers {
        server.stop().await?;
    }

    let new = Site::waiting(2);
    prepare(&new).await;
    new.add_settings(1, &backups);
    let server = start(&new, 1).await;
    let cluster = server.node().await?.status().cluster;
    let restored = shell(&new, &format!("backup restore-node nightly --cluster {cluster}")).await;
    assert!(restored.status.success(), "{}", stderr(&restored));
    bank = client_of(&new, "operator");
    let paid = pay(&bank).await;
    let node = server.node().await?;
    for (name, file) in ["audit", "mail"].into_iter().zip(files) {
        Consumer::start(&new, name, file).has_all_up_to(paid).await;
    }
    let mut watch = node.watch([OUTBOX], WatchFrom::State)?;
    while !keys(&server).await.is_empty() {
        watch.next().await?;
    }
    Ok(server.stop().await?)
}
