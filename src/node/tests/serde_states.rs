//! The checks of a serde state, and the digests and fingerprints that are taken when writes pause.

use std::assert_matches;
use std::collections::{HashMap, HashSet};
use std::ops::RangeInclusive;

use serde::{Deserialize, Serialize};
use tokio::sync::oneshot;

use super::drivers::Drivers;
use super::fault_isolation::others;
use crate::core::{Change, FEATURES};
use crate::node::apply::applier::ApplyJob;
use crate::node::inbox::Request;
use crate::node::untyped::info::MachineInfo;
use crate::state_machine::{ApplyContext, Detail, InMemory, SerdeStateMachine, StateMachine};
use crate::types::{Micros, NodeId};
use crate::wal::LogOptions;
use crate::wire::query::FINGERPRINT_QUERY;

const SECOND: Micros = 1_000_000;

thread_local! {
    /// How often a snapshot or a fingerprint has gone through a state.
    static PASSES: std::cell::Cell<u32> = const { std::cell::Cell::new(0) };
}

fn count_pass<S: serde::Serializer>((): &(), out: S) -> Result<S::Ok, S::Error> {
    PASSES.set(PASSES.get() + 1);
    out.serialize_unit()
}

#[derive(Clone, Default, Serialize, Deserialize)]
struct Item {
    #[serde(skip_serializing_if = "HashSet::is_empty")]
    tags: HashSet<u8>,
}

/// A state machine that is correct until a command brings one of its mistakes out.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Shop {
    items: HashMap<u8, Item>,
    note: Option<serde_json::Value>,
    #[serde(skip)]
    digest: u8,
    #[serde(skip_deserializing)]
    forgotten: u8,
    #[serde(serialize_with = "count_pass")]
    counted: (),
}

#[derive(Serialize, Deserialize)]
enum Command {
    Tags(u8),
    Null(bool),
    Digest,
    Forgotten(u8),
}

impl SerdeStateMachine for Shop {
    type Command = Command;
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, command: Command) {
        match command {
            Command::Tags(count) => {
                let item = |key| (key, Item { tags: (0..count).collect() });
                self.items = (0..9).map(item).collect();
            }
            Command::Null(is) => self.note = is.then_some(serde_json::Value::Null),
            Command::Digest => self.digest += 1,
            Command::Forgotten(value) => self.forgotten = value,
        }
    }

    fn digest(&self) -> u128 {
        self.digest.into()
    }
}

type Shops = Drivers<InMemory<Shop>>;

impl Shops {
    fn after(nodes: usize, command: Command) -> Self {
        let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
        let mut drivers = Self::of(InMemory::default, nodes, options, |_| ());
        drivers.commit_command(command);
        drivers
    }

    fn commit_command(&mut self, command: Command) {
        assert!(self.run(10 * SECOND, |drivers| drivers.leader().is_some()));
        self.run(SECOND / 5, |_| false);
        let leader = self.node(self.leader().expect("a leader"));
        leader.context.propose_due::<InMemory<Shop>>(&command).expect("valid");
        self.run(SECOND / 5, |_| false);
    }

    /// Returns whether the snapshot has replaced the log.
    fn try_snapshot(&mut self, id: NodeId) -> bool {
        let index = self.node(id).context.applied_index();
        self.node(id).context.inbox.request(Request::Snapshot(index));
        self.run(SECOND / 2, |drivers| drivers.node(id).context.published().log_start.index == index)
    }

    fn advice_of(&self, id: NodeId) -> String {
        let published = self.node(id).context.published();
        assert_eq!(published.failure, None);
        published.all_advice().unwrap_or_default()
    }

    #[track_caller]
    fn assert_advice(&self, id: NodeId, words: &str) {
        assert!(self.advice_of(id).contains(words), "{}", self.advice_of(id));
    }

    /// Gives a node a state that no command has made, and that its digest does not show.
    fn corrupt(&self, id: NodeId, note: u64) {
        let mut current = self.node(id).view().current();
        let shop = Shop { note: Some(note.into()), ..Shop::clone(&current.state.machine.view()) };
        current.state.machine = InMemory::new(shop);
    }

    /// The running nodes whose state machines have stopped.
    fn stopped(&self) -> Vec<NodeId> {
        let contexts = self.nodes.iter().flatten().map(|node| &node.context);
        contexts.filter(|context| context.published().failure.is_some()).map(|context| context.me.node).collect()
    }

    /// Restarts a follower from a new snapshot, and lets the writes pause.
    fn restore_follower(&mut self) -> NodeId {
        let id = self.leader().expect("a leader") % 3 + 1;
        assert!(self.try_snapshot(id));
        self.stop(id);
        self.start(id);
        self.run(3 * SECOND, |_| false);
        id
    }
}

#[test]
fn an_unreadable_snapshot_keeps_the_log_and_is_retried_ever_more_rarely() {
    let mut drivers = Shops::after(1, Command::Tags(0));
    assert!(!drivers.try_snapshot(1));
    drivers.assert_advice(1, "missing field `tags` (at `items.tags`)");
    drivers.stop(1);
    drivers.start(1);
    drivers.commit_command(Command::Null(false));
    PASSES.set(0);
    assert!((0..40).all(|_| !drivers.try_snapshot(1)));
    assert_eq!(PASSES.get(), 3 * 4, "attempts after 0, 2, 6 and 14 s");
    drivers.commit_command(Command::Tags(1));
    assert!(drivers.try_snapshot(1));
    assert_eq!(drivers.advice_of(1), "");
}

#[test]
fn a_snapshot_that_would_restore_with_another_digest_keeps_the_log() {
    let mut drivers = Shops::after(1, Command::Digest);
    assert!(!drivers.try_snapshot(1));
    drivers.assert_advice(1, "`digest` depends on");
}

#[test]
fn a_snapshot_that_changes_a_value_keeps_the_log() {
    let mut drivers = Shops::after(1, Command::Forgotten(1));
    assert!(!drivers.try_snapshot(1));
    for words in ["reads back as another state", "(at `forgotten`)", "correct its type", "skip_serializing"] {
        drivers.assert_advice(1, words);
    }

    drivers.commit_command(Command::Forgotten(0));
    drivers.run(2 * SECOND, |_| false);
    assert!(drivers.try_snapshot(1));
    assert_eq!(drivers.advice_of(1), "");
}

#[test]
fn a_null_in_an_option_keeps_the_log_until_the_level_has_risen_and_is_then_stored() {
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut drivers = Shops::of(InMemory::default, 3, options, |_| ());
    (1..=3).for_each(|id| drivers.node_mut(id).upgrade((1, 3)));
    drivers.commit_command(Command::Null(true));
    assert!(!drivers.try_snapshot(1));
    for words in ["reads back as another state", "(at `note`)", "feature level 5"] {
        drivers.assert_advice(1, words);
    }

    (1..=3).for_each(|id| drivers.node_mut(id).upgrade(FEATURES));
    drivers.run(10 * SECOND, |_| false);
    let restored = drivers.restore_follower();
    let note = drivers.node(restored).view().current().state.machine.view().note.clone();
    assert_eq!(note, Some(serde_json::Value::Null));
    assert!(drivers.try_snapshot(1));
    assert_eq!([1, 2, 3].map(|id| drivers.advice_of(id)), ["", "", ""]);
}

#[test]
fn replicas_that_differ_without_a_quorum_get_advice_until_they_are_equal() {
    let mut drivers = Shops::after(3, Command::Tags(1));
    (1..=3).for_each(|id| drivers.corrupt(id, id));
    drivers.run(3 * SECOND, |_| false);
    drivers.assert_advice(1, "differs from that of nodes 2, 3,");
    drivers.assert_advice(2, "differs from that of nodes 1, 3,");
    drivers.commit_command(Command::Null(false));
    drivers.run(3 * SECOND, |_| false);
    assert_eq!([1, 2, 3].map(|id| drivers.advice_of(id)), ["", "", ""]);
}

#[test]
fn a_replica_that_differs_from_a_quorum_stops_its_state_machine_and_still_votes() {
    for leads in [false, true] {
        let mut drivers = Shops::after(3, Command::Tags(1));
        let first = drivers.leader().expect("a leader");
        let odd = if leads { first } else { first % 3 + 1 };
        drivers.corrupt(odd, 7);
        drivers.run(3 * SECOND, |_| false);

        let status = drivers.node(odd).context.status();
        assert_eq!((drivers.stopped(), status.stopped_at), (vec![odd], Some(status.applied_index + 1)));
        let failure = status.failure.expect("a reason");
        assert!(failure.contains("Keep this node's data directory") && !failure.contains("members skip"), "{failure}");
        let (reply, mut frozen) = oneshot::channel();
        drivers.node_mut(odd).applier.run(ApplyJob::Freeze(Box::new(|_| _ = reply.send(())))).expect("no failure");
        assert!(frozen.try_recv().is_err(), "it makes no backup");

        let leader = drivers.leader().expect("a leader");
        assert_ne!(leader, odd);
        drivers.stop(6 - leader - odd);
        let before = drivers.node(leader).context.applied_index();
        drivers.commit_command(Command::Tags(2));
        assert_eq!(drivers.node(leader).context.applied_index(), before + 1);
        assert_eq!(drivers.node(odd).context.applied_index(), status.applied_index);
    }
}

#[test]
fn stopped_replicas_do_not_help_to_stop_a_majority() {
    let mut drivers = Shops::after(5, Command::Tags(1));
    let leader = drivers.leader().expect("a leader");
    let followers: Vec<_> = (1..=5).filter(|id| *id != leader).collect();
    followers[..2].iter().for_each(|id| drivers.corrupt(*id, 7));
    drivers.run(3 * SECOND, |_| false);
    assert_eq!(drivers.stopped(), followers[..2]);

    // The other two restart, and so compare again at the same index. One of them comes to agree with the stopped ones.
    for id in &followers[2..] {
        drivers.stop(*id);
        drivers.start(*id);
    }
    drivers.run(SECOND / 2, |_| false);
    drivers.corrupt(followers[2], 7);
    drivers.run(4 * SECOND, |_| false);

    drivers.assert_advice(followers[3], &format!("differs from that of node {},", followers[2]));
    assert_eq!(drivers.stopped(), followers[..2]);
}

#[test]
fn a_replica_is_not_judged_by_members_that_have_changed_since_its_fingerprint() {
    let mut drivers = Shops::after(3, Command::Tags(1));
    let leader = drivers.leader().expect("a leader");
    let [odd, absent] = others(leader);
    drivers.stop(absent);
    drivers.corrupt(odd, 7);
    drivers.run(3 * SECOND, |_| false);
    drivers.assert_advice(odd, &format!("differs from that of node {leader},"));

    // The leader becomes a quorum by itself, while writes go on and the old fingerprints are still compared.
    for change in [Change::Remove(absent), Change::Demote(odd)] {
        let (reply, mut done) = oneshot::channel();
        let request = Request::Change { expected: None, changes: vec![change], reply };
        drivers.node(leader).context.inbox.request(request);
        drivers.run(SECOND / 2, |_| false);
        assert_matches!(done.try_recv(), Ok(Ok(_)));
    }
    (0..5).for_each(|count| drivers.commit_command(Command::Tags(count + 1)));
    assert_eq!(drivers.stopped(), [0; 0]);

    drivers.run(3 * SECOND, |_| false);
    assert_eq!(drivers.stopped(), [odd]);
}

/// A program whose newest version is 2.
#[derive(Clone, Default, Serialize, Deserialize)]
struct Newer(u64);

impl SerdeStateMachine for Newer {
    type Command = ();
    type Response = ();
    const VERSIONS: RangeInclusive<u16> = 1..=2;

    fn apply(&mut self, _: &ApplyContext, (): ()) {}
}

#[test]
fn a_difference_stops_no_replica_until_the_cluster_has_reached_the_version_of_its_program() {
    let options = LogOptions { segment_bytes: 8 << 20, ..LogOptions::default() };
    let mut drivers = Drivers::of(InMemory::<Newer>::default, 3, options, |_| ());
    // The cluster stays at version 1, as in a held upgrade.
    (1..=3).for_each(|id| drivers.node_mut(id).upgrade(FEATURES));
    assert!(drivers.run(10 * SECOND, |drivers| drivers.leader().is_some()));
    let odd = drivers.leader().expect("a leader") % 3 + 1;
    drivers.node(odd).view().current().state.machine = InMemory::new(Newer(7));
    drivers.run(3 * SECOND, |_| false);

    let status = drivers.node(odd).context.status();
    assert!(status.advice.is_some_and(|advice| advice.contains("the state differs from")));
    assert_eq!(status.failure, None);

    let newest = MachineInfo::of::<InMemory<Newer>>().offered(false).pack();
    (1..=3).for_each(|id| drivers.node_mut(id).upgrade((FEATURES.0, newest)));
    assert!(drivers.run(20 * SECOND, |drivers| drivers.node(odd).context.published().stopped_at.is_some()));
}

/// A release that hashed the same state differently under the same query would stop its nodes in a rolling upgrade.
#[test]
fn the_fingerprint_of_a_state_changes_only_with_its_query() {
    assert_eq!(FINGERPRINT_QUERY, [0, 9]);
    let items = HashMap::from([(1, Item { tags: HashSet::from([2, 3]) }), (4, Item::default())]);
    let note = Some(serde_json::json!({"text": "a", "values": [-1, 0.5, true, null]}));
    let state = InMemory::new(Shop { items, note, ..Shop::default() }).freeze().as_serde_state().expect("serde");
    assert_eq!(state.fingerprint(Detail::Stored, &mut |_| true).expect("hashed").hash, 9_523_690_965_633_725_003);
}

#[test]
fn a_correct_state_gets_no_advice_and_one_fingerprint_in_a_pause() {
    let mut drivers = Shops::after(3, Command::Tags(9));
    drivers.restore_follower();
    PASSES.set(0);
    (1..9).for_each(|count| drivers.commit_command(Command::Tags(count)));
    assert_eq!(PASSES.get(), 0);
    assert!(!drivers.run(5 * SECOND, |drivers| { (1..=3).any(|id| !drivers.advice_of(id).is_empty()) }));
    assert_eq!(PASSES.get(), 3);
}

/// A state is hidden while a snapshot replaces it, and may then belong to no index.
#[test]
fn a_pause_compares_the_digest_of_a_state_unless_it_is_hidden() {
    for hidden in [false, true] {
        let mut drivers = Shops::after(3, Command::Digest);
        let odd = drivers.leader().expect("a leader") % 3 + 1;
        let mut current = drivers.node(odd).view().current();
        (current.state.machine, current.hidden) = (InMemory::default(), hidden);
        drop(current);
        PASSES.set(0);
        drivers.run(3 * SECOND, |_| false);
        let failed = [1, 2, 3].map(|id| drivers.node(id).context.published().failure.is_some());
        assert_eq!(failed, [1, 2, 3].map(|id| id == odd && !hidden));
        assert_eq!(PASSES.get(), 3 - u32::from(hidden));
    }
}

#[test]
fn a_state_does_not_rest_alone_or_before_the_end_of_its_log() {
    PASSES.set(0);
    Shops::after(1, Command::Tags(1)).run(3 * SECOND, |_| false);
    let mut drivers = Shops::after(3, Command::Tags(1));
    (1..=3).for_each(|id| drivers.node_mut(id).next_work = drivers.now + 9 * SECOND);
    drivers.commit_command(Command::Tags(2));
    drivers.run(3 * SECOND, |_| false);
    (1..=3).for_each(|id| drivers.node_mut(id).next_work = 0);
    drivers.run(SECOND / 2, |_| false);
    assert_eq!(PASSES.get(), 0);
}

#[test]
fn a_replica_that_has_failed_is_asked_for_no_digest() {
    let mut drivers = Shops::after(3, Command::Tags(1));
    let failed = drivers.leader().expect("a leader") % 3 + 1;
    drivers.node(failed).context.inbox.request(Request::Fail("told to".to_owned()));
    drivers.node_mut(failed).next_work = drivers.now + 9 * SECOND;
    for _ in 0..20 {
        drivers.node(failed).context.inbox.request_turn();
        drivers.run(SECOND / 10, |_| false);
    }
    assert!(!drivers.node(failed).has_work());
}
