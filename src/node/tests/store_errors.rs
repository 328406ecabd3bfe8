//! Temporary errors of a store: the applier's retries, and what the driver does meanwhile.

use std::assert_matches;
use std::io::Read;
use std::sync::atomic::{AtomicUsize, Ordering::SeqCst};
use std::sync::{Arc, OnceLock, Weak};

use super::drivers::{Answer, Drivers, Journal, led};
use super::members::change;
use super::quarantine::{commit, failure, poison, skip};
use crate::core::{Change, Configuration};
use crate::entry::frame;
use crate::error::ChangeError;
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::apply::replica_error::ApplyError;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::context::{ContextParts, NodeContext};
use crate::node::options::NodeOptions;
use crate::node::proposal::envelope::encode;
use crate::node::proposal::pending::PendingProposal;
use crate::node::start::one_thread::simulated_context;
use crate::node::watch::{StateWatch, WatchEvent, WatchFrom, WatchOptions};
use crate::state_machine::{Batch, Cause, CommandError, DiskStateMachine, OnDisk, StoreError, TemporaryError};
use crate::types::{EntryKind, Limit, LogId, Micros, NodeId, ReplicaId};

const SECOND: Micros = 1_000_000;

/// Decides about a commit or a sync, given its number and the text after it.
type Verdict = Box<dyn Fn(usize, &str) -> Result<(), StoreError> + Send>;

/// Appends commands to a text. Responses and changes carry the number of their attempt, to tell where they are from.
struct Text {
    text: String,
    attempts: Arc<AtomicUsize>,
    verdict: Verdict,
}

impl DiskStateMachine for Text {
    type Command = String;
    type Response = usize;
    type View = String;
    const TELLS_CHANGES: bool = true;

    fn encode(command: &String, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend(command.bytes());
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<String, CommandError> {
        Ok(String::from_utf8_lossy(payload).into())
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        Ok(Vec::new())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.text.is_empty())
    }

    fn apply(&mut self, batch: Batch<'_, String, usize>) -> Result<(), StoreError> {
        let attempt = self.attempts.fetch_add(1, SeqCst) + 1;
        let mut text = self.text.clone();
        let run = batch.run_and_tell(|_, command, changes| {
            assert_ne!(command, "!", "told to");
            changes.put(Cause::Command, format!("/{command}{attempt}"), |_| {});
            text += &command;
            full_if(command == "?").map(|()| attempt)
        });
        (self.verdict)(attempt, &text)?;
        run?;
        self.text = text;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        (self.verdict)(self.attempts.fetch_add(1, SeqCst) + 1, &self.text)
    }

    fn view(&self) -> Result<String, StoreError> {
        Ok(self.text.clone())
    }

    fn import(&mut self, _: &mut dyn Read) -> Result<(), StoreError> {
        Err("it gets no snapshot".into())
    }
}

fn full_if(is_full: bool) -> Result<(), StoreError> {
    if is_full { Err(TemporaryError::new("the disk is full").into()) } else { Ok(()) }
}

/// An applier that counts its pauses without waiting them out.
struct Fixture {
    context: Arc<NodeContext>,
    applier: Applier<OnDisk<Text>>,
    attempts: Arc<AtomicUsize>,
}

impl Fixture {
    fn new(verdict: impl Fn(usize, &str) -> Result<(), StoreError> + Send + 'static) -> Self {
        let attempts = Arc::default();
        let store = Text { text: String::new(), attempts: Arc::clone(&attempts), verdict: Box::new(verdict) };
        let state = ReplicaState::new(OnDisk::new(store).expect("a view"));
        let options = NodeOptions { digest_every: Some(1_000), ..NodeOptions::default() };
        let me = ReplicaId::default();
        let context = simulated_context(me, state, Default::default(), options, ContextParts::default());
        context.published().standing.log_is_current = true;
        let context = Arc::new(context);
        Self { applier: Applier::alone(Arc::clone(&context)), context, attempts }
    }

    /// Applies each letter as an entry, all in one job.
    fn apply(&mut self, letters: &str) -> Result<(), ApplyError> {
        let frames = letters.chars().zip(1..).map(|(letter, index)| {
            let payload = encode::<Journal>(None, &letter.to_string()).expect("a command");
            frame(LogId::new(1, index), EntryKind::Command, index, &payload)
        });
        self.applier.run(ApplyJob::Entries { runs: frames.collect(), last: letters.len() as u64 })
    }

    fn text(&self) -> String {
        self.context.applied::<OnDisk<Text>>().view.to_string()
    }
}

#[test]
fn no_response_or_change_of_a_failed_attempt_gets_out() {
    // The attempts are abcd, a, bc, b and cd.
    let mut node = Fixture::new(|attempt, _| full_if([1, 3].contains(&attempt)));
    let options = WatchOptions { prefixes: vec!["/".into()], from: WatchFrom::After(0), ..WatchOptions::default() };
    let mut watch = StateWatch::<OnDisk<Text>>::new(Arc::clone(&node.context), &options).expect("a watch");
    let answers = [1, 2, 3, 4].map(|index| {
        let (reply, answer): (_, Answer) = tokio::sync::oneshot::channel();
        let mut proposal = PendingProposal::new(EntryKind::Command, "".into(), reply, Micros::MAX);
        proposal.id = LogId::new(1, index);
        node.context.pending.add(std::iter::once(proposal));
        answer
    });

    assert_eq!(node.apply("abcd"), Ok(()));
    assert_eq!(node.text(), "abcd");
    let responses = answers.map(|mut answer| answer.try_recv().expect("answered"));
    assert_eq!(responses, [2, 4, 5, 5].map(Ok));

    let mut keys = Vec::new();
    while let Some(event) = watch.try_next().expect("it goes on") {
        if let WatchEvent::Changes(entry) = event {
            keys.extend(entry.changes().map(|change| change.key.into_owned()));
        }
    }
    assert_eq!(keys, ["/a2", "/b4", "/c5", "/d5"]);
}

#[test]
fn after_ten_minutes_the_state_machine_stops_at_the_entry_that_never_fits() {
    for (letters, fails_in) in [("abcd?ef", "the command"), ("abcdXef", "the commit")] {
        let mut node = Fixture::new(|_, text| full_if(text.contains('X')));
        let why = node.apply(letters).expect_err("it gives up").to_string();
        assert!(why.contains("temporary error: the disk is full"), "{why}");
        assert_eq!(node.context.stopped_at(), Some(5), "{fails_in}");
        assert_eq!(node.text(), "abcd");
        assert!((500..620).contains(&node.attempts.load(SeqCst)));
        assert!(node.context.stopped_retrying.load(SeqCst));
        assert_eq!(node.context.status().advice, None);
    }
}

#[test]
fn an_unmarked_error_or_a_panic_is_never_repeated() {
    let unmarked = || Fixture::new(|_, _| Err("the disk is full".into()));
    for (mut node, letters, stopped_at) in [
        (unmarked(), "a", None),
        // The command's error is marked, but that of the rollback is not.
        (unmarked(), "?", Some(1)),
        (Fixture::new(|_, _| full_if(true)), "!", Some(1)),
    ] {
        node.apply(letters).expect_err("it fails");
        assert_eq!(node.attempts.load(SeqCst), 1, "{letters}");
        assert_eq!(node.context.stopped_at(), stopped_at, "{letters}");
    }
}

#[test]
fn a_sync_is_repeated_but_not_for_ever() {
    let mut node = Fixture::new(|attempt, _| full_if(attempt != 100));
    assert_eq!(node.applier.run(ApplyJob::Sync), Ok(()));
    assert_eq!(node.attempts.load(SeqCst), 100);
    let why = node.applier.run(ApplyJob::Sync).expect_err("it gives up");
    assert!(why.to_string().contains("make room"), "{why}");
    assert_eq!(node.context.stopped_at(), None);
}

#[test]
fn no_attempt_follows_once_the_log_has_a_skip() {
    let context = Arc::<OnceLock<Weak<NodeContext>>>::default();
    let of_store = Arc::clone(&context);
    let mut node = Fixture::new(move |attempt, _| {
        let skipping = Configuration { skipped: vec![2], ..Configuration::default() };
        let context = of_store.get().and_then(Weak::upgrade).expect("a node");
        context.published().configuration = Some(Arc::new(skipping));
        full_if(attempt == 1)
    });
    context.get_or_init(|| Arc::downgrade(&node.context));
    node.apply("abc").expect_err("it stops");
    assert_eq!(node.context.stopped_at(), Some(2));
    assert_eq!(node.attempts.load(SeqCst), 1);
}

#[test]
fn a_node_whose_log_may_lack_a_skip_repeats_only_syncs() {
    let mut node = Fixture::new(|attempt, _| full_if([1, 3].contains(&attempt)));
    node.context.published().standing.log_is_current = false;
    assert_eq!(node.applier.run(ApplyJob::Sync), Ok(()));
    node.apply("a").expect_err("it gives up");
    assert_eq!(node.attempts.load(SeqCst), 3);
}

#[test]
fn the_log_of_a_node_that_returns_becomes_current_without_its_applier() {
    let (mut drivers, leader) = led();
    let away = leader % 3 + 1;
    drivers.pass(SECOND);
    drivers.node_mut(away).next_work = Micros::MAX;
    for is_isolated in [true, false] {
        drivers.hub.isolate(away, is_isolated);
        commit(&mut drivers, leader, "a");
        drivers.pass(10 * SECOND);
        let standing = drivers.node(away).context.published().standing;
        assert_eq!(standing.log_is_current, !is_isolated);
        assert!(!standing.caught_up);
    }
    drivers.node_mut(away).next_work = 0;
}

#[test]
fn an_entry_is_not_skipped_while_a_member_still_tries_it() {
    let (mut drivers, leader) = led();
    let trying = leader % 3 + 1;
    let stopped = [leader, trying % 3 + 1];
    drivers.node_mut(trying).next_work = Micros::MAX;
    set_failing(&mut drivers, &[trying], true);
    let index = poison(&mut drivers, leader, "panic", &stopped);

    // The first to stop may have handed over to the second.
    drivers.pass(5 * SECOND);
    let leader = drivers.leader().expect("a leader");
    assert_ne!(leader, trying);

    drivers.node(leader).context.stopped_retrying.store(true, SeqCst);
    drivers.pass(SECOND);
    let refused = change(&mut drivers, leader, Change::Skip(index));
    assert_matches!(refused, Some(Err(ChangeError::Invalid(why))) if why.contains("still trying"));

    drivers.node_mut(trying).next_work = 0;
    set_failing(&mut drivers, &[trying], false);
    assert!(failure(&drivers, trying).is_some());
    skip(&mut drivers, index);
}

fn set_failing(drivers: &mut Drivers, nodes: &[NodeId], is_failing: bool) {
    for node in nodes {
        drivers.node(*node).context.store_is_failing.store(is_failing, SeqCst);
    }
    drivers.pass(3 * SECOND);
}

#[test]
fn a_leader_whose_store_fails_refuses_commands_until_it_can_hand_over() {
    let (mut drivers, leader) = led();
    set_failing(&mut drivers, &[1, 2, 3], true);
    assert_eq!(drivers.leader(), Some(leader));
    assert_eq!(drivers.command(leader, "a"), Err(Limit::Store.reached()));
    let with_room = leader % 3 + 1;
    set_failing(&mut drivers, &[with_room], false);
    assert_eq!(drivers.leader(), Some(with_room));
    commit(&mut drivers, with_room, "b");
}
