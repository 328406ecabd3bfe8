//! The checks of a serde state, and the digests and fingerprints that are taken when writes pause.

use std::collections::{HashMap, HashSet};

use serde::{Deserialize, Serialize};

use super::drivers::Drivers;
use crate::node::inbox::Request;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine};
use crate::types::{Micros, NodeId};
use crate::wal::LogOptions;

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
    Forgotten,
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
            Command::Forgotten => self.forgotten += 1,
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
    assert_eq!(PASSES.get(), 2 * 4, "attempts after 0, 2, 6 and 14 s");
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
fn a_snapshot_that_changes_a_value_is_used_with_advice() {
    let mut drivers = Shops::after(1, Command::Null(true));
    assert!(drivers.try_snapshot(1));
    drivers.assert_advice(1, "reads back as another state (`note`)");
    drivers.commit_command(Command::Null(false));
    assert!(drivers.try_snapshot(1));
    assert_eq!(drivers.advice_of(1), "");
}

#[test]
fn replicas_that_differ_get_advice_until_they_are_equal() {
    let mut drivers = Shops::after(3, Command::Null(true));
    let odd = drivers.restore_follower();
    drivers.assert_advice(odd, "differs from that of nodes ");
    drivers.assert_advice(odd % 3 + 1, &format!("differs from that of node {odd},"));
    drivers.commit_command(Command::Null(false));
    drivers.run(3 * SECOND, |_| false);
    assert_eq!([1, 2, 3].map(|id| drivers.advice_of(id)), ["", "", ""]);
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

#[test]
fn ignored_fields_are_advice_after_a_start_and_after_an_install() {
    let mut drivers = Shops::after(3, Command::Forgotten);
    let (leader, started) = (drivers.leader().expect("a leader"), drivers.restore_follower());
    let behind = 6 - leader - started;
    drivers.stop(behind);
    drivers.commit_command(Command::Forgotten);
    assert!(drivers.try_snapshot(leader));
    drivers.start(behind);
    drivers.run(3 * SECOND, |_| false);
    for id in [started, behind] {
        drivers.assert_advice(id, "ignored stored fields that held values (`forgotten`)");
    }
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
