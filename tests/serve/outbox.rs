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
use conveyor_raft::state_machine::Changes;
use conveyor_raft::{ApplyContext, SerdeStateMachine, WatchFrom, WatchOptions};
use tokio::task::JoinHandle;

use crate::common::clusters::until;
use crate::common::processes::{Site, stderr};
use crate::common::waiting_guard;
use crate::ledger::example::state::{Action, CONSUMERS, Command, Ledger, LedgerClient, OUTBOX, Refusal};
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

/// A ledger without a node. Each command has the next index, and a later time.
#[derive(Clone)]
struct Log(Ledger, ApplyContext);

impl Log {
    fn new(version: u16, time_us: u64, events: usize) -> Self {
        let mut log = Self(Ledger::default(), ApplyContext { index: 1, term: 1, time_us });
        if version > 1 {
            log.0.upgrade(&log.1, version, &mut Changes::disabled());
        }
        assert_eq!(log.apply(open("shop")), Ok(()));
        log.add(events);
        log
    }

    fn apply(&mut self, command: Command) -> Result<(), Refusal> {
        self.1.index += 1;
        self.1.time_us += 1;
        self.0.apply(&self.1, command)
    }

    fn add(&mut self, events: usize) {
        (0..events).for_each(|_| assert_eq!(self.apply(deposit("shop", 1)), Ok(())));
    }

    fn last(&self) -> String {
        self.0.outbox.keys().next_back().expect("an event").clone()
    }

    /// All consumers report a key. Returns the last response, and the number of events that are left.
    fn report(&mut self, key: &str) -> (Result<(), Refusal>, usize) {
        let command = |name: &str| Command { caller: name.into(), action: Action::Consumed { key: key.into() } };
        let [.., response] = CONSUMERS.map(|name| self.apply(command(name)));
        (response, self.0.outbox.len())
    }
}

#[test]
fn the_keys_of_a_large_command_keep_their_order() {
    let Log(ledger, at) = Log::new(2, 0, 0);
    assert!([0, 9_999, 10_000, 999_999_999, u32::MAX as usize].map(|nth| ledger.key(&at, nth)).is_sorted());
}

#[test]
fn a_position_is_refused_by_a_new_cluster_of_any_length_but_not_by_a_restored_one() {
    let mut old = Log::new(2, 1_000, 10);
    let mut restored = old.clone();
    old.add(10);
    for events in [5, 20, 50] {
        assert_eq!(Log::new(2, 2_000, events).report(&old.last()), (Err(Refusal::PositionOfAnotherLog), events));
    }

    restored.1 = ApplyContext { index: 2_000, term: 2, time_us: 2_000 };
    restored.add(3);
    assert_eq!(restored.report(&old.last()), (Ok(()), 3));
    assert_eq!(old.report(&old.last()), (Ok(()), 0));
}

#[test]
fn events_are_deleted_in_steps_and_only_up_to_the_position() {
    let mut log = Log::new(2, 0, 2_500);
    let position = log.last();
    log.add(7);
    assert!(log.0.due(0).is_none());

    let mut left = vec![log.report(&position).1];
    while let Some(command) = log.0.due(0) {
        assert_eq!(log.apply(command), Ok(()));
        left.push(log.0.outbox.len());
    }
    assert_eq!(left, [1_507, 507, 7]);
}

#[test]
fn keys_and_trimming_change_only_with_the_upgrade() {
    let mut log = Log::new(1, 0, 1_500);
    let position = log.last();
    assert_eq!(position, "/outbox/00000000000000001502/0000");

    let mut misled = log.clone();
    assert_eq!(misled.report("/outbox/9"), (Ok(()), 0));
    misled.add(1);
    assert!(misled.0.due(0).is_none());
    misled.0.upgrade(&misled.1, 2, &mut Changes::disabled());
    assert!(misled.0.due(0).is_none());

    log.0.upgrade(&log.1, 2, &mut Changes::disabled());
    log.add(1);
    assert!(log.last() > position);
    assert_eq!(log.report(&position), (Ok(()), 501));
}

#[tokio::test]
async fn a_consumer_stops_at_a_new_cluster_and_gets_all_events_with_a_new_file() -> Outcome {
    let _guard = waiting_guard();
    let old = Log::new(2, 0, 10).last();
    let site = Site::new(1);
    prepare(&site).await;
    let server = start(&site, 1).await;
    let bank = client_of(&site, "operator");
    fund(&client_of(&site, "ann"), &bank).await;
    // The new log has passed the old position, so events follow it.
    for amount in 1..=12 {
        assert_eq!(bank.propose_once(&deposit("shop", amount)).await?, Ok(()));
    }

    let file = site.path("audit");
    fs::write(&file, format!("{old} an event\n"))?;
    let Err(error) = consume(&client_of(&site, "audit"), &file).await;
    assert!(error.to_string().contains("move the file away"), "{error}");
    assert_eq!(fs::read_to_string(&file)?.lines().count(), 1);

    fs::remove_file(&file)?;
    let consumer = Consumer::start(&site, "audit", file);
    consumer.has_all_up_to(12).await;
    consumer.kill().await;
    Ok(server.stop().await?)
}
