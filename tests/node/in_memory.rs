//! The adapter for states that serde encodes.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use conveyor_raft::snapshot::SnapshotOptions;
use conveyor_raft::testing::{TestCluster, check_state_machine};
use conveyor_raft::{ApplyContext, InMemory, RaftNode, SerdeStateMachine, StateMachine};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use crate::common::advice::has_no_advice;
use crate::common::clusters::until;
use crate::common::rest::Rest;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps each command, and answers with it.
#[derive(Clone, Serialize, Deserialize)]
struct List<T>(Vec<T>);

type Machine<T> = InMemory<List<T>>;

trait Value: Clone + Serialize + DeserializeOwned + Send + Sync + 'static {}
impl<T: Clone + Serialize + DeserializeOwned + Send + Sync + 'static> Value for T {}

impl<T: Value> SerdeStateMachine for List<T> {
    type Command = T;
    type Response = T;

    fn apply(&mut self, _: &ApplyContext, value: T) -> T {
        self.0.push(value.clone());
        value
    }
}

fn empty<T: Value>() -> Machine<T> {
    InMemory::new(List(Vec::new()))
}

fn encoded<T: Value>(value: &T) -> Vec<u8> {
    let mut bytes = Vec::new();
    Machine::<T>::encode(value, &mut bytes).expect("encoded");
    bytes
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
enum Odd {
    Unit,
    Wide(i128, u128, char),
    Text(String),
    Keys(BTreeMap<(u8, IpAddr), Option<Odd>>),
    Json {
        value: serde_json::Value,
    },
    Flat {
        #[serde(flatten)]
        hosts: BTreeMap<String, IpAddr>,
    },
    Nested(Box<Odd>),
}

#[test]
fn odd_values_survive_commands_responses_and_snapshots() {
    let mut values = vec![
        Odd::Unit,
        Odd::Flat { hosts: [("a".into(), [10, 0, 0, 1].into())].into() },
        Odd::Wide(i128::MIN, u128::MAX, '€'),
        Odd::Text("€".repeat(10_000)),
        Odd::Keys([((1, [10, 0, 0, 1].into()), Some(Odd::Unit))].into()),
        Odd::Json { value: serde_json::json!({ "a": [1, -2, 0.5, null, "b", {}] }) },
    ];
    // As deep as a command may be, which a snapshot must still hold.
    let deeper = std::iter::successors(Some(Odd::Unit), |inner| Some(Odd::Nested(inner.clone().into())));
    let accepted = deeper.take_while(|value| Machine::<Odd>::decode(&encoded(value)).is_ok());
    values.extend(accepted.last());
    check_state_machine(empty, values, |list| list.0.clone()).expect("it conforms");
}

#[test]
fn floats_keep_every_bit() {
    let signalling = (f32::from_bits(0x7f80_0001), f64::from_bits(0xfff0_0000_0000_0001));
    for pair in [signalling, (f32::NAN, f64::NAN), (-0.0, f64::INFINITY), (0.1, 5e-324)] {
        let read = Machine::<(f32, f64)>::decode(&encoded(&pair)).expect("decoded");
        assert_eq!((read.0.to_bits(), read.1.to_bits()), (pair.0.to_bits(), pair.1.to_bits()));
    }
}

/// Commands in this encoding are in users' logs.
#[test]
fn commands_keep_their_encoding_and_other_bytes_are_refused() {
    let bytes = b"\x81\xa4Json\x81\xa5value\x07";
    assert_eq!(encoded(&Odd::Json { value: 7.into() }), bytes);
    let (longer, endless) = ([&bytes[..], &[0]].concat(), b"\x81\xa4Text\xdb\xff\xff\xff\xff");
    for wrong in [&bytes[..9], &longer, endless, &b"\x81\xa6Nested".repeat(100_000)] {
        Machine::<Odd>::decode(wrong).expect_err("refused");
    }
}

#[tokio::test]
async fn a_hash_set_in_a_stored_response_does_not_make_digests_differ() {
    let mut cluster = TestCluster::start(3, |_| empty::<HashSet<u8>>()).await;
    let (node, set) = (cluster.node(1), HashSet::from_iter(0..50));
    let session = node.session().await.expect("opened").id();
    for _ in 0..2 {
        let response = node.resume_session(session, 1).propose(set.clone()).await;
        assert_eq!(response.expect("answered"), set);
    }
    node.take_snapshot(Duration::from_secs(30)).await.expect("taken");
    cluster.restart(1).await;
    assert_eq!(cluster.assert_converged_by(|list| list.0.clone()).await, [set]);
    assert_eq!(cluster.node(1).digest().await.1, cluster.node(2).digest().await.1);
}

static COPIES: AtomicUsize = AtomicUsize::new(0);

/// A state whose copy takes this many milliseconds.
#[derive(Serialize, Deserialize)]
struct Large(u64);

impl Clone for Large {
    fn clone(&self) -> Self {
        COPIES.fetch_add(1, Ordering::Relaxed);
        std::thread::sleep(Duration::from_millis(self.0));
        Self(self.0)
    }
}

impl SerdeStateMachine for Large {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {}
}

#[tokio::test]
async fn a_state_without_readers_is_not_copied_for_each_command() {
    // The second is longer than the applier works before it answers.
    for copy_ms in [2, 60] {
        let cluster = TestCluster::start(1, move |_| InMemory::new(Large(copy_ms))).await;
        drop(cluster.node(1).state().await);
        COPIES.store(0, Ordering::Relaxed);
        for _ in 0..20 {
            cluster.propose(()).await.expect("applied");
        }
        assert!(COPIES.load(Ordering::Relaxed) <= 2, "{COPIES:?}");
    }
}

static TABLE_COPIES: AtomicUsize = AtomicUsize::new(0);

#[derive(Default, Serialize, Deserialize)]
struct Table(BTreeMap<u32, String>);

impl Clone for Table {
    fn clone(&self) -> Self {
        TABLE_COPIES.fetch_add(1, Ordering::Relaxed);
        Self(self.0.clone())
    }
}

/// A table whose `clone` is cheap, and leaves the copy to `apply`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct SharedTable(Arc<Table>);

impl SerdeStateMachine for SharedTable {
    type Command = Range<u32>;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, keys: Range<u32>) {
        let records = keys.map(|key| (key, key.to_string()));
        Arc::make_mut(&mut self.0).0.extend(records);
    }
}

#[tokio::test]
async fn finished_reads_soon_cause_no_copies_of_a_map_within_an_arc() {
    let cluster = TestCluster::start(1, |_| InMemory::<SharedTable>::default()).await;
    cluster.propose(0..100_000).await.expect("applied");
    TABLE_COPIES.store(0, Ordering::Relaxed);
    for key in 0..100 {
        cluster.propose(key..key + 1).await.expect("applied");
        drop(cluster.node(1).state().await);
    }
    let copies = TABLE_COPIES.load(Ordering::Relaxed);
    assert!(copies < 20, "{copies}");
}

/// An item cannot be decoded if its list is empty.
#[derive(Clone, Serialize, Deserialize)]
struct Item {
    #[serde(skip_serializing_if = "Vec::is_empty")]
    tags: Vec<u8>,
}

#[tokio::test]
async fn an_intact_snapshot_that_was_not_read_back_needs_only_a_corrected_type() {
    let unchecked = |config| crate::common::clusters::threaded(config).read_back_snapshots(false).snapshots(no_tail());
    let mut cluster = TestCluster::start_with(1, unchecked, |_| empty::<Item>()).await;
    cluster.propose(Item { tags: vec![1] }).await.expect("applied");
    let mut lenient = cluster.with_version(|_| empty::<BTreeMap<String, Vec<u8>>>());
    let mut mistaken = cluster.with_version(|_| InMemory::new(List(vec![Item { tags: vec![] }])));
    mistaken.restart(1).await;
    compact(mistaken.leader().await).await;
    let why = cluster.try_restart(1).await.expect_err("unreadable").to_string();
    assert!(why.contains("`tags`") && why.contains("correct the state's type"), "{why}");
    assert!(!why.contains("replace"), "{why}");
    lenient.restart(1).await;
    assert_eq!(lenient.assert_converged_by(|list| list.0.len()).await, 2);
    drop(Rest::of(&lenient.node(1)));
}

/// A name that asks its decoder for a borrowed string.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "&str")]
struct Name(String);

impl From<&str> for Name {
    fn from(text: &str) -> Self {
        Self(text.to_owned())
    }
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "kind")]
enum Record {
    Padding { text: String },
    Named { name: Name },
}

/// The borrowed string is met at once, or only behind the part of a snapshot that a restore keeps.
fn records_that_borrow(padding: usize) -> Vec<Record> {
    let text = "a".repeat(padding);
    vec![Record::Padding { text }, Record::Named { name: "ann".into() }]
}

#[test]
fn a_small_state_that_borrows_strings_is_restored_by_one_call() {
    let names = vec![Name::from("ann")];
    let mut bytes = Vec::new();
    let frozen = InMemory::new(List(names.clone())).freeze();
    frozen.write(&mut bytes).expect("written");
    let mut machine = empty::<Name>();
    machine.restore(&mut &*bytes).expect("restored");
    assert_eq!(machine.view().0, names);
}

#[tokio::test]
async fn a_state_that_borrows_strings_is_read_back_installed_and_loaded() {
    for padding in [0, 3 << 19] {
        let builder = |config| crate::common::clusters::threaded(config).snapshots(no_tail());
        let mut cluster = TestCluster::start_with(3, builder, |_| empty::<Record>()).await;
        let absent = cluster.leader().await.id() % 3 + 1;
        cluster.kill(absent).await;
        let records = records_that_borrow(padding);
        for record in &records {
            cluster.propose(record.clone()).await.expect("applied");
        }
        let leader = cluster.leader().await;
        compact(leader.clone()).await;
        cluster.restart(absent).await;
        cluster.restart(leader.id()).await;
        assert!(cluster.assert_converged_by(|list| list.0.clone()).await == records);
    }
}

#[cfg(all(target_os = "linux", target_env = "gnu"))]
#[tokio::test]
async fn freed_memory_goes_back_to_the_system_only_if_the_state_is_large() {
    if !crate::common::own_process::in_own_process() {
        return;
    }
    let resident_mib = || {
        let status = std::fs::read_to_string("/proc/self/status").expect("its status");
        let (_, rest) = status.split_once("RssAnon:").expect("its memory");
        let kib = rest.split_whitespace().next().expect("a number");
        kib.parse::<u64>().expect("a number") >> 10
    };
    let cluster = TestCluster::start(1, |_| empty::<String>()).await;
    // The blocks that stay keep the allocator from shrinking its heap.
    let blocks: Vec<_> = (0..4096).map(|_| vec![1_u8; 64 << 10]).collect();
    let before = resident_mib();
    let kept: Vec<_> = blocks.into_iter().step_by(32).collect();
    // A node looks at the memory ten times a second.
    tokio::time::sleep(Duration::from_millis(500)).await;
    assert!(resident_mib() > before - 40, "a small state trims nothing");

    for _ in 0..40 {
        let text = "x".repeat(512 << 10);
        cluster.propose(text).await.expect("applied");
    }
    let leader = cluster.leader().await;
    leader.take_snapshot(TIMEOUT).await.expect("taken");
    until("a trim", || resident_mib() < before - 40).await;
    std::hint::black_box(kept);
}

fn no_tail() -> SnapshotOptions {
    SnapshotOptions { keep_tail_entries: 0, ..SnapshotOptions::default() }
}

async fn compact<S: StateMachine>(node: RaftNode<S>) {
    let last = node.take_snapshot(TIMEOUT).await.expect("taken");
    until("compaction", || node.status().log_start == last).await;
}

/// A program whose digest function is `DIGEST`.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Program<const NEWEST: u16, const DIGEST: u128>;

impl<const NEWEST: u16, const DIGEST: u128> SerdeStateMachine for Program<NEWEST, DIGEST> {
    type Command = ();
    type Response = ();

    const VERSIONS: std::ops::RangeInclusive<u16> = 1..=NEWEST;

    fn apply(&mut self, _: &ApplyContext, (): ()) {}

    fn digest(&self) -> u128 {
        DIGEST
    }
}

#[tokio::test]
async fn a_changed_digest_is_advice_until_the_upgrade_is_finalised() {
    let held =
        |config| crate::common::clusters::threaded(config).hold_upgrades(true).digest_every(1).snapshots(no_tail());
    let old = TestCluster::start_with(3, held, |_| InMemory::new(Program::<1, 0>)).await;
    let mut draft = old.with_version(|_| InMemory::new(Program::<2, 1>));
    let mut new = old.with_version(|_| InMemory::new(Program::<2, 2>));
    draft.restart(3).await;
    old.propose(()).await.expect("applied");
    let advice = || draft.node(3).status().advice.unwrap_or_default();
    until("advice", || advice().contains("changed digest function")).await;
    compact(draft.node(3)).await;
    for id in [3, 2, 1] {
        new.restart(id).await;
    }
    new.leader().await.finalize_upgrade(TIMEOUT).await.expect("finalised");
    new.assert_converged().await;
    until("no advice", || new.nodes().iter().all(has_no_advice)).await;
    compact(new.node(3)).await;
    let why = draft.try_restart(3).await.expect_err("refused").to_string();
    assert!(why.contains("does not match its digest"), "{why}");
}
