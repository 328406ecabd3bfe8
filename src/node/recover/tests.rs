//! Directories of real nodes and some made by hand, and what is recovered from them.

use std::assert_matches;
use std::collections::BTreeMap;
use std::fs;
use std::path::{Path, PathBuf};
use std::sync::{Arc, Barrier, mpsc};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use super::new_cluster::start_above;
use super::{LogPoint, NewCluster, RecoverError, SavedState, SurvivingDirectory, Survivor, seed};
use crate::core::{Configuration, MemberInfo};
use crate::node::apply::replica_state::ReplicaState;
use crate::node::proposal::envelope;
use crate::node::{InSession, ProposeOptions};
use crate::pki::certs::{self, GeneratedCerts};
use crate::snapshot::{HistoryFolder, SnapshotFolder, SnapshotHead, SnapshotOptions};
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine};
use crate::types::{ClusterId, EntryKind, Incarnation, LogId, LogIndex, NodeId, ReplicaId};
use crate::wal::{
    Append, DirReader, EventSink, Files, HISTORY_DIR, History, LogIdentity, LogOptions, LogStorage, MappedDir,
    MediumEvent, NewEntry, Write, verify,
};
use crate::{Cluster, RaftConfig, RaftNode, RouterCommand, RouterStateMachine, StateMachine};

struct Place {
    dir: tempfile::TempDir,
    certs: GeneratedCerts,
}

fn certificates() -> GeneratedCerts {
    certs::generate("recovery", &[1, 2], &[]).expect("certificates")
}

impl Place {
    fn new() -> Self {
        Self { dir: tempfile::tempdir().expect("a folder"), certs: certificates() }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    async fn start(&self, name: &str, certs: &GeneratedCerts) -> RaftNode {
        let credentials = certs.credentials(1).expect("credentials");
        let cluster = Cluster::single(self.path(name), credentials);
        let snapshots =
            SnapshotOptions { every_entries: 30, times_last: 0, keep_tail_entries: 5, ..SnapshotOptions::default() };
        let node = builder().snapshots(snapshots).start(RouterStateMachine::new(), cluster).await;
        let node = node.expect("starts");
        while !node.is_leader() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        node
    }

    /// A directory with this many services, and the digest of its state.
    async fn filled(&self, name: &str, services: u32) -> u128 {
        let node = self.start(name, &self.certs).await;
        for number in 0..services {
            let service = format!("mask-{number}");
            let command = RouterCommand::register_service(service, "transform", "10.0.1.5:8081");
            node.propose(command).await.expect("applied");
        }
        // The snapshot is written beside the commands: on a busy machine perhaps after the last of them.
        while services > 50 && node.status().snapshot.is_none() {
            tokio::time::sleep(Duration::from_millis(2)).await;
        }
        let (_, digest) = node.digest().await;
        node.shutdown().await;
        digest
    }
}

fn survivor(dir: &Path) -> Result<Survivor<RouterStateMachine>, RecoverError> {
    Survivor::read(dir, RouterStateMachine::new())
}

fn until(dir: &Path, index: LogIndex) -> Result<Survivor<RouterStateMachine>, RecoverError> {
    Survivor::read_until(dir, RouterStateMachine::new(), index)
}

/// The wall clock as a term and an index.
fn clock() -> LogId {
    let now = SystemTime::now().duration_since(UNIX_EPOCH).expect("after 1970");
    LogId::new(now.as_millis() as u64, now.as_micros() as u64)
}

fn refusal(dir: &Path) -> String {
    survivor(dir).expect_err("refused").to_string()
}

fn bytes(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(dir).expect("directory").map(|entry| entry.expect("entry"));
    let entries = entries.filter(|entry| entry.path().is_file()).map(|entry| {
        let name = entry.file_name().into_string().expect("UTF-8");
        (name, fs::read(entry.path()).expect("readable"))
    });
    entries.collect()
}

fn copy(from: &Path, to: &Path) {
    fs::create_dir(to).expect("a folder");
    for (name, bytes) in bytes(from) {
        fs::write(to.join(name), bytes).expect("written");
    }
}

fn builder() -> crate::NodeBuilder {
    RaftNode::builder(RaftConfig::default()).log(LogOptions {
        segment_bytes: 8 << 20,
        allow_unsupported_fs: true,
        ..LogOptions::default()
    })
}

#[tokio::test]
async fn a_recovery_keeps_the_state_and_leaves_the_old_directory_unchanged() {
    // Without a snapshot, and with one and entries behind it.
    for services in [10, 100] {
        let place = Place::new();
        let (old, new) = (place.path("old"), place.path("new"));
        let digest = place.filled("old", services).await;
        let before = bytes(&old);

        let found = survivor(&old).expect("whole");
        let plan = found.plan().clone();
        assert_eq!(plan.digest, digest, "of {services}");
        assert_eq!(plan.snapshot.is_some(), services > 50, "{plan:?}");
        let log = verify(&DirReader::open(&old).expect("opens"), false).expect("whole");
        assert_eq!((plan.last, plan.log_last), (log.last, log.last));
        assert!(plan.superseded().is_none() && !plan.repaired, "{plan:?}");
        assert_eq!(plan.members.1.len(), 1);

        let certs = certificates();
        let cluster = NewCluster::new(certs.ca.cluster(), 1);
        let clock = clock();
        let me = found.found(&new, &cluster).expect("recovered");
        assert!(bytes(&old) == before, "the old directory is changed");
        assert!(!place.path("new.partial").exists());
        assert_ne!(me.incarnation, plan.replica.incarnation);
        let made = verify(&DirReader::open(&new).expect("opens"), false).expect("whole");
        assert_eq!((made.cluster, made.incarnation), (certs.ca.cluster(), me.incarnation));
        assert_eq!((made.last, made.hard_state.term), (made.start, made.start.term));
        assert!(made.start.term >= clock.term && made.start.index >= clock.index, "{}", made.start);

        let node = place.start("new", &certs).await;
        let state = node.state().await;
        assert_eq!(state.services.len(), services as usize);
        node.propose(RouterCommand::Noop).await.expect("applied");
        assert!(node.applied_index() > made.start.index);
        node.shutdown().await;
    }
}

#[tokio::test]
async fn a_recovery_until_an_entry_has_the_state_and_the_sessions_of_that_entry() {
    let place = Place::new();
    let old = place.path("old");
    let credentials = place.certs.credentials(1).expect("credentials");
    let without_history = builder().snapshots(SnapshotOptions { history_bytes: 0, ..SnapshotOptions::default() });
    let node = without_history.start(RouterStateMachine::new(), Cluster::single(&old, credentials)).await;
    let node = node.expect("starts");
    node.wait_until_leading().await.expect("it leads");
    let snapshot = node.take_snapshot(Duration::from_secs(30)).await.expect("taken").index;

    let options = ProposeOptions::default;
    let register = |name: &str| RouterCommand::register_service(name, "transform", "10.0.1.5:8081");
    let session = node.open_session(options()).await.expect("opened");
    let at = |seq| InSession { session, seq, floor: 1 };
    let mut states = vec![node.digest().await];
    for (command, seq) in [register("a"), register("b"), RouterCommand::deregister_service("a")].into_iter().zip(1..) {
        node.propose_in(at(seq), command, options()).await.expect("applied");
        states.push(node.digest().await);
    }
    node.close_session(session, options()).await.expect("closed");
    states.push(node.digest().await);
    node.shutdown().await;

    let before = bytes(&old);
    let end = survivor(&old).expect("whole").plan().last.index;
    for ((index, digest), commands) in states.iter().zip([3, 2, 1, 0, 0]) {
        let plan = until(&old, *index).expect("in the range").plan().clone();
        assert_eq!((plan.last.index, plan.digest, plan.range), (*index, *digest, (snapshot, end)));
        assert_eq!((plan.undone(), plan.undone_commands), ((*index < end).then_some((index + 1, end)), commands));
        assert_eq!(plan.superseded(), None);
    }
    for (index, why) in [(0, "history"), (snapshot - 1, "history"), (end + 1, "log ends")] {
        let said = until(&old, index).expect_err("outside the range").to_string();
        assert!(said.contains(&format!("{snapshot}..={end}")) && said.contains(why), "{said}");
    }

    let certs = certificates();
    let found = until(&old, states[1].0).expect("in the range");
    found.found(place.path("new"), &NewCluster::new(certs.ca.cluster(), 1)).expect("recovered");
    assert!(bytes(&old) == before, "the old directory is changed");

    // The session is open again, and has used only its first number.
    let node = place.start("new", &certs).await;
    node.propose_in(at(1), register("repeated"), options()).await.expect("answered");
    node.propose_in(at(2), register("c"), options()).await.expect("applied");
    assert_eq!(Vec::from_iter(node.state().await.services.keys().map(|name| name.to_string())), ["a", "c"]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_recovery_ends_at_a_command_within_a_run() {
    let place = Place::new();
    let old = place.path("old");
    let node = place.start("old", &place.certs).await;
    while node.committed_level() < crate::core::LEVEL_5 {
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
    let commands = ["a", "b", "c", "d"].map(|name| RouterCommand::register_service(name, "transform", "10.0.1.5:8081"));
    node.propose_batch(commands.into()).await.expect("applied");
    node.shutdown().await;

    let mut commands = Vec::new();
    let mut each = |item: crate::wal::Item<'_>| {
        if let crate::wal::Item::Entry(entry) = item
            && entry.kind == "command"
        {
            commands.push((entry.index, entry.offset));
        }
        std::ops::ControlFlow::Continue(())
    };
    crate::wal::inspect(&DirReader::open(&old).expect("opens"), 1..=LogIndex::MAX, &mut each).expect("readable");
    assert_eq!((commands.len(), commands[1].1), (4, commands[2].1), "two commands share a frame");

    let certs = certificates();
    let found = until(&old, commands[1].0).expect("in the range");
    assert_eq!(found.plan().undone_commands, 2);
    found.found(place.path("new"), &NewCluster::new(certs.ca.cluster(), 1)).expect("recovered");
    let node = place.start("new", &certs).await;
    assert_eq!(Vec::from_iter(node.state().await.services.keys().map(|name| name.to_string())), ["a", "b"]);
    node.shutdown().await;
}

#[tokio::test]
async fn a_directory_in_use_damaged_or_without_state_is_refused() {
    let place = Place::new();
    let old = place.path("old");
    place.filled("old", 10).await;
    let damaged = place.path("damaged");
    copy(&old, &damaged);

    let node = place.start("old", &place.certs).await;
    assert!(refusal(&old).contains("in use"));
    node.shutdown().await;
    let held = survivor(&old).expect("free again");
    assert!(refusal(&old).contains("in use"), "a survivor holds the lock");
    drop(held);

    let segment = damaged.join("seg-0000000000000001.wal");
    let mut all = fs::read(&segment).expect("readable");
    let unit = DirReader::open(&damaged).expect("there").unit();
    all[4 * unit as usize + 100] ^= 4;
    fs::write(&segment, all).expect("written");
    let before = bytes(&damaged);
    let said = refusal(&damaged);
    assert!(said.contains("wal repair") && !said.contains("replace"), "{said}");
    assert!(bytes(&damaged) == before);

    assert!(refusal(&place.path("nothing")).contains("nothing"));
    assert!(!place.path("nothing").exists());

    let credentials = certificates().credentials(1).expect("credentials");
    let waits = Cluster::joining(place.path("blank"), credentials, ([127, 0, 0, 1], 0).into(), []);
    builder().start(RouterStateMachine::new(), waits).await.expect("starts").shutdown().await;
    assert!(refusal(&place.path("blank")).contains("never a member"));
}

#[tokio::test]
async fn the_old_id_and_existing_directories_are_refused() {
    let place = Place::new();
    let old = place.path("old");
    place.filled("old", 3).await;
    let cluster = NewCluster::new(ClusterId([9; 16]), 1);
    let check = |into: &str, cluster: &NewCluster| {
        let found = survivor(&old).expect("whole");
        let before = bytes(&old);
        let said = found.found(place.path(into), cluster).expect_err(into);
        assert!(bytes(&old) == before, "{into}");
        said
    };

    let same = NewCluster::new(place.certs.ca.cluster(), 1);
    let said = check("new", &same);
    assert_matches!(said, RecoverError::SameCluster(_));
    let zero = NewCluster::new(ClusterId([9; 16]), 0);
    assert_matches!(check("new", &zero), RecoverError::ZeroNodeId);
    let within = check("old/new", &cluster);
    assert!(matches!(within, RecoverError::Within(_)) && within.to_string().contains("into a subdirectory"));

    fs::create_dir(place.path("there")).expect("a folder");
    assert_matches!(check("there", &cluster), RecoverError::Exists(_));
    // As a crash leaves it.
    fs::create_dir(place.path("new.partial")).expect("a folder");
    for name in ["new", "new/"] {
        assert_matches!(check(name, &cluster), RecoverError::Exists(_));
    }
    assert_matches!(check("no/new", &cluster), RecoverError::Io { .. });

    let long = NewCluster { peer_address: Some("a".repeat(1000)), ..cluster };
    assert_matches!(check("other", &long), RecoverError::Member(_));
    assert!(!place.path("other").exists() && !place.path("other.partial").exists());
}

const BY_HAND: LogIdentity = LogIdentity { cluster: ClusterId([1; 16]), node: 7 };

fn open_log(dir: &Path) -> (LogStorage<MappedDir>, mpsc::Receiver<MediumEvent>) {
    let (sender, events) = mpsc::channel();
    let sink: EventSink = Arc::new(move |event| _ = sender.send(event));
    let options = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
    let medium = MappedDir::open(dir, sink, &options).expect("a directory");
    (LogStorage::open(medium, BY_HAND, options).expect("opens"), events)
}

/// A log with these entries of term 1, and a snapshot of a blank state at `snapshot`.
fn by_hand(dir: &Path, entries: &[NewEntry], snapshots: impl IntoIterator<Item = LogId>) {
    let (mut log, events) = open_log(dir);
    let founder = log.incarnation();
    log.write(Write {
        id: 1,
        now: 0,
        hard_state: None,
        genesis: Some(founder),
        truncate_from: None,
        append: Append::Entries { first: 1, term: 1, entries },
    })
    .expect("room");
    let durable = |log: &mut LogStorage<MappedDir>| {
        log.pump();
        let event = events.recv_timeout(Duration::from_secs(20)).expect("event");
        log.handle(event).expect("no failure") == Some(1)
    };
    while !durable(&mut log) {}

    for last in snapshots {
        let head = SnapshotHead {
            cluster: BY_HAND.cluster,
            genesis: founder,
            last,
            digest: RouterStateMachine::new().digest(),
            configuration: (1, members(&[])),
            ..SnapshotHead::default()
        };
        let folder = SnapshotFolder::new(log.files());
        let blank = RouterStateMachine::new().freeze();
        folder.write(&head, blank, &mut |_| Ok(())).expect("written");
        folder.name_written(last).expect("named");
    }

    log.close().expect("closes");
}

fn members(skipped: &[LogIndex]) -> Vec<u8> {
    let member = |node: NodeId| MemberInfo {
        replica: ReplicaId::new(node, Incarnation([node as u8; 16])),
        peer_address: format!("host-{node}:1"),
        ..MemberInfo::default()
    };
    Configuration { incoming: [7, 8, 9].map(member).into(), skipped: skipped.to_vec(), ..Configuration::default() }
        .encode()
}

fn entry(kind: EntryKind, payload: Vec<u8>) -> NewEntry {
    NewEntry::new(kind, 5, payload.into())
}

/// Entry 3 is one that no state machine can apply.
fn poisoned() -> Vec<NewEntry> {
    vec![
        entry(EntryKind::Configuration, members(&[])),
        entry(EntryKind::Noop, Vec::new()),
        entry(EntryKind::Command, vec![0xff; 9]),
    ]
}

#[test]
fn skips_are_kept_and_uncertain_entries_are_listed() {
    let dir = tempfile::tempdir().expect("a folder");
    let (bad, good) = (dir.path().join("bad"), dir.path().join("good"));
    by_hand(&bad, &poisoned(), None);
    let said = refusal(&bad);
    assert!(said.contains("cannot apply entry 3"), "{said}");

    let mut entries = poisoned();
    entries.push(entry(EntryKind::Configuration, members(&[3])));
    by_hand(&good, &entries, None);
    let found = survivor(&good).expect("entry 3 is skipped");
    let plan = found.plan();
    assert_eq!((plan.last, &plan.skipped), (LogId::new(1, 4), &vec![3]));
    assert_eq!(plan.uncertain(), Some((1, 4)), "none is known to be committed");
    assert_eq!((plan.members.0, plan.members.1.len()), (4, 3));

    // The new one has one member, with the address of the old one, and skips nothing.
    let new = dir.path().join("new");
    let cluster = NewCluster::new(ClusterId([2; 16]), 7);
    let me = found.found(&new, &cluster).expect("recovered");
    let again = survivor(&new).expect("whole");
    let (index, members) = &again.plan().members;
    assert_eq!((*index, members.len()), (again.plan().last.index, 1));
    assert_eq!((members[0].replica, &*members[0].peer_address), (me, "host-7:1"));
    assert!(again.plan().skipped.is_empty() && again.plan().uncertain().is_none());
}

#[test]
fn an_entry_that_cannot_be_applied_is_undone_and_a_later_skip_counts() {
    let dir = tempfile::tempdir().expect("a folder");
    let (stopped, skipped) = (dir.path().join("stopped"), dir.path().join("skipped"));
    by_hand(&stopped, &poisoned(), None);
    assert!(refusal(&stopped).contains("this directory has entries 1..=2"), "{}", refusal(&stopped));
    let plan = until(&stopped, 2).expect("entry 3 is left out").plan().clone();
    assert_eq!((plan.uncertain(), plan.undone()), (Some((1, 2)), Some((3, 3))));

    let mut entries = poisoned();
    entries.push(entry(EntryKind::Configuration, members(&[3])));
    by_hand(&skipped, &entries, None);
    assert_eq!(until(&skipped, 3).expect("entry 3 is skipped").plan().skipped, [3]);
    assert!(until(&skipped, 2).expect("whole").plan().skipped.is_empty());
}

#[test]
fn entries_that_a_snapshot_replaces_are_not_recovered_after_a_crash_in_its_install() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path();
    let mut entries = vec![entry(EntryKind::Configuration, members(&[]))];
    entries.extend((0..3).map(|_| entry(EntryKind::Noop, Vec::new())));
    let received = LogId::new(2, 3);
    by_hand(dir, &entries, Some(received));
    fs::create_dir(dir.join(HISTORY_DIR)).expect("made");

    // The first sync writes the new start to META, and only the second would begin the new log.
    let (mut log, events) = open_log(dir);
    while log.install_snapshot(1, 0, received).is_err() {
        log.handle(events.recv_timeout(Duration::from_secs(20)).expect("event")).expect("no failure");
    }
    log.pump();
    drop(log);

    let plan = survivor(dir).expect("whole").plan().clone();
    assert_eq!((plan.log_start, plan.last), (received, received));
    let said = until(dir, 2).expect_err("entry 1.2 may never have been committed").to_string();
    assert!(said.contains("has replaced its entries"), "{said}");
}

#[test]
fn an_undone_upgrade_leaves_the_older_versions_but_the_newest_addresses_and_indexes() {
    let dir = tempfile::tempdir().expect("a folder");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let configuration = |level, address: &str| {
        let mut configuration = Configuration::decode(&members(&[])).expect("valid");
        configuration.feature_level = level;
        configuration.incoming[0].peer_address = address.to_owned();
        entry(EntryKind::Configuration, configuration.encode())
    };
    by_hand(&old, &[configuration(1, "a:1"), configuration(2, "a:1"), configuration(99, "b:1")], None);
    assert!(refusal(&old).contains("feature level 99"), "{}", refusal(&old));
    assert_eq!(until(&old, 1).expect("whole").directory.versions.level, 1);

    let found = until(&old, 2).expect("this release has that level");
    assert_eq!(found.directory.highest(), LogId::new(1, 3));
    found.found(&new, &NewCluster::new(ClusterId([2; 16]), 7)).expect("recovered");
    let again = survivor(&new).expect("whole").directory;
    assert_eq!((again.versions.level, &*again.plan.members.1[0].peer_address), (2, "b:1"));
}

#[test]
fn a_recovery_below_level_5_keeps_a_some_of_a_nil() {
    #[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
    struct Note {
        previous: Option<serde_json::Value>,
    }
    impl SerdeStateMachine for Note {
        type Command = u8;
        type Response = ();

        fn apply(&mut self, _: &ApplyContext, _: u8) {
            self.previous = Some(serde_json::Value::Null);
        }
    }

    let dir = tempfile::tempdir().expect("a folder");
    let (old, new) = (dir.path().join("old"), dir.path().join("new"));
    let mut configuration = Configuration::decode(&members(&[])).expect("valid");
    configuration.feature_level = 3;
    let mut command = Vec::new();
    envelope::seal(None, &mut command);
    InMemory::<Note>::encode(&1, &mut command).expect("encoded");
    by_hand(&old, &[entry(EntryKind::Configuration, configuration.encode()), entry(EntryKind::Command, command)], None);

    let read = |dir: &Path| Survivor::read(dir, InMemory::<Note>::default()).expect("whole");
    read(&old).found(&new, &NewCluster::new(ClusterId([2; 16]), 7)).expect("recovered");
    let again = read(&new);
    assert_eq!(again.directory.versions.level, 3);
    assert_eq!(again.machine().view().previous, Some(serde_json::Value::Null));
}

/// The last entry that a recovery keeps, with the hint "HINT".
fn kept_until(dir: &Path, until: Option<LogPoint>) -> Result<LogIndex, RecoverError> {
    let make = || Ok(Box::new(ReplicaState::new(RouterStateMachine::new())));
    SurvivingDirectory::read(dir, until, "HINT", make).map(|(directory, _)| directory.plan.last.index)
}

#[test]
fn a_time_after_the_log_is_refused() {
    let dir = tempfile::tempdir().expect("a folder");
    by_hand(dir.path(), &poisoned()[..2], None);
    let by = |time_us| kept_until(dir.path(), Some(LogPoint::Time(time_us)));
    assert_matches!(
        [4, 5, 6].map(by),
        [Err(RecoverError::TooEarly { .. }), Ok(2), Err(RecoverError::TooLate { last: 2 })]
    );
}

#[test]
fn only_what_the_state_machine_refuses_suggests_another_program() {
    let no_members = vec![entry(EntryKind::Configuration, vec![0xff; 3])];
    for (entries, has_hint) in [(poisoned(), true), (no_members, false)] {
        let dir = tempfile::tempdir().expect("a folder");
        by_hand(dir.path(), &entries, None);
        let refused = kept_until(dir.path(), None);
        assert_matches!(refused, Err(RecoverError::State(why)) if why.ends_with("HINT") == has_hint);
    }
}

#[test]
fn a_full_history_loses_nothing_while_a_snapshot_cannot_be_read() {
    let dir = tempfile::tempdir().expect("a folder");
    by_hand(dir.path(), &poisoned(), Some(LogId::new(1, 2)));
    let [live, older, aside] = ["snap-0000000000000002-000000000001", "snap-0000000000000001-000000000001", "aside"]
        .map(|name| dir.path().join(name));
    let history = HistoryFolder::new(dir.path(), 1);
    fs::write(&older, [0; 100]).expect("written");
    assert!(history.take(older.file_name().and_then(|name| name.to_str()).expect("a name")));

    fs::rename(&live, &aside).expect("moved");
    std::os::unix::fs::symlink("nowhere", &live).expect("a link");
    assert!(history.surplus(None, 0).is_empty());

    fs::rename(&aside, &live).expect("moved");
    assert_eq!(history.surplus(None, 0).len(), 1, "it is beyond its limit");
}

#[test]
fn a_full_history_keeps_its_other_states_and_its_limit_if_a_snapshot_stays_unreadable() {
    let folder = tempfile::tempdir().expect("a folder");
    let dir = folder.path();
    by_hand(dir, &poisoned(), [1, 2, 3].map(|index| LogId::new(1, index)));
    let [oldest, older, live] = [1, 2, 3].map(|index| format!("snap-{index:016x}-000000000001"));
    let history = HistoryFolder::new(dir, fs::metadata(dir.join(&older)).expect("its size").len());
    assert!(history.take(&older));

    // The second error is tolerated for as long as the first.
    for unreadable in [&live, &oldest] {
        fs::rename(dir.join(unreadable), dir.join("aside")).expect("moved");
        std::os::unix::fs::symlink("nowhere", dir.join(unreadable)).expect("a link");
        assert!(history.take(&oldest));

        let path = format!("{HISTORY_DIR}/{oldest}");
        assert!((0..10).all(|_| history.surplus(None, 0).is_empty()), "{unreadable}");
        assert_eq!(history.surplus(None, 0), [(path.clone(), None)], "{unreadable}");
        assert_eq!(until(dir, 1).expect("the log has that entry").plan().snapshot, None);

        fs::rename(dir.join(path), dir.join(&oldest)).expect("moved");
        fs::rename(dir.join("aside"), dir.join(unreadable)).expect("moved");
    }
}

#[test]
fn a_newer_snapshot_counts_more_than_the_log() {
    let dir = tempfile::tempdir().expect("a folder");
    let none = || entry(EntryKind::Noop, Vec::new());
    let entries = [entry(EntryKind::Configuration, members(&[])), none(), none()];

    for (nth, last, superseded) in [
        // Within the log; behind its end; and where the log holds an entry of another term.
        (0, LogId::new(1, 2), None),
        (1, LogId::new(2, 9), None),
        (2, LogId::new(2, 2), Some((3, 3))),
    ] {
        let old = dir.path().join(format!("{nth}"));
        by_hand(&old, &entries, Some(last));
        let found = survivor(&old).expect("whole");
        let plan = found.plan();
        let end = if nth == 0 { LogId::new(1, 3) } else { last };
        assert_eq!((plan.snapshot, plan.last), (Some(last), end));
        assert_eq!(plan.committed, last.index);
        assert_eq!(plan.superseded(), superseded);
        assert_eq!((plan.range, plan.undone()), ((last.index, end.index), None));
    }
}

/// The second caller leaves alone the directory that the first is writing.
#[test]
fn only_one_of_two_concurrent_recoveries_creates_the_directory() {
    let place = Place::new();
    let new = NewCluster { peer_address: Some("host-1:1".to_owned()), ..NewCluster::new(place.certs.ca.cluster(), 1) };
    for round in 0..10 {
        let into = place.path(&format!("new-{round}"));
        let at_once = Barrier::new(3);

        let tries: Vec<_> = std::thread::scope(|scope| {
            let found = || {
                let saved = SavedState {
                    machine: RouterStateMachine::new(),
                    cluster: ClusterId([1; 16]),
                    last: LogId::new(3, 9),
                    time_us: 5,
                    feature_level: 1,
                };
                at_once.wait();
                saved.found(&into, &new)
            };
            let tries: Vec<_> = (0..3).map(|_| scope.spawn(found)).collect();
            tries.into_iter().map(|each| each.join().expect("no panic")).collect()
        });

        let (made, refused): (Vec<_>, Vec<_>) = tries.into_iter().partition(Result::is_ok);
        assert_eq!(made.len(), 1, "{refused:?}");
        let in_the_way = |one| matches!(one, &Err(RecoverError::Exists(_)));
        assert!(refused.iter().all(in_the_way), "{refused:?}");

        let whole = Survivor::read(&into, RouterStateMachine::new()).expect("whole");
        assert_eq!(Some(whole.plan().replica), made[0].as_ref().ok().copied());
    }
}

#[test]
fn a_new_log_begins_above_the_old_figures_whatever_the_clock_shows() {
    let old = LogId::new(7, 900);
    let after = |seconds| UNIX_EPOCH + Duration::from_secs(seconds);
    assert_eq!(start_above(old, after(1_790_000_000)), LogId::new(1_790_000_000_000, 1_790_000_000_000_000));
    let [earlier, later] = [1_800_000_000, 1_800_000_001].map(|seconds| start_above(old, after(seconds)).index);
    assert_eq!((earlier, later - earlier), (1_811_145_600_000_000, 10_000_000));
    assert_eq!(start_above(old, UNIX_EPOCH - Duration::from_secs(1)), LogId::new(8, 901));
    assert_eq!(start_above(LogId::new(1 << 47, 900), after(1)), LogId::new((1 << 47) + 1, 1_000_000));
    assert_eq!(start_above(old, after(1 << 40)).index, 7 << 50);
}

#[test]
fn a_second_restore_is_ahead_of_the_first_and_only_a_seed_begins_at_the_first_entry() {
    let place = Place::new();
    let start_of = |name| survivor(&place.path(name)).expect("whole").plan().log_start;
    let restore = |name| {
        let saved = SavedState {
            machine: RouterStateMachine::new(),
            cluster: ClusterId([1; 16]),
            last: LogId::new(1, 1),
            time_us: 0,
            feature_level: 1,
        };
        saved.found(place.path(name), &NewCluster::new(place.certs.ca.cluster(), 1)).expect("founded");
        start_of(name)
    };

    let first = restore("first");
    // No election is faster.
    std::thread::sleep(Duration::from_millis(1));
    let second = restore("second");
    assert!(second.term > first.term && second.index > first.index, "{second} after {first}");

    let cluster = Cluster::single(place.path("seeded"), place.certs.credentials(1).expect("credentials"));
    seed(RouterStateMachine::new(), &cluster.advertise("host-1:1")).expect("seeded");
    assert_eq!(start_of("seeded"), LogId::new(1, 1));
}
