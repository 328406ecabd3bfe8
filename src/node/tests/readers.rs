//! The applier copies a costly state only for a reader that holds on to it, and leaves readers the view of a cheap one.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;

use crate::entry::frame;
use crate::node::apply::applied::Applied;
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::apply::rebuild::History;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::apply::snapshotter::{SnapshotEvent, SnapshotJob, Snapshotter};
use crate::node::context::{ContextParts, NodeContext};
use crate::node::inbox::Queues;
use crate::node::options::NodeOptions;
use crate::node::proposal::envelope::encode;
use crate::node::start::one_thread::simulated_context;
use crate::snapshot::SnapshotFolder;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine};
use crate::types::{EntryKind, LogId, ReplicaId};
use crate::wal::MemoryDisk;

thread_local! {
    /// The copies that the applier of this test has made.
    static COPIES: Cell<u32> = const { Cell::new(0) };
    /// How long a copy seems to take.
    static COST: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// A view that is dropped during the next copy.
    static HELD_UNTIL_COPY: Cell<Option<Arc<Count>>> = const { Cell::new(None) };
    /// What the next command does besides counting.
    static DURING_APPLY: Cell<Option<Box<dyn FnOnce()>>> = const { Cell::new(None) };
    /// The count that commands have to reach before that.
    static FROM_COUNT: Cell<u64> = const { Cell::new(0) };
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Count(u64);

impl Clone for Count {
    fn clone(&self) -> Self {
        COPIES.set(COPIES.get() + 1);
        HELD_UNTIL_COPY.take();
        std::thread::sleep(COST.get());
        Self(self.0)
    }
}

impl SerdeStateMachine for Count {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {
        self.0 += 1;
        if self.0 >= FROM_COUNT.get()
            && let Some(work) = DURING_APPLY.take()
        {
            work();
        }
    }
}

type Machine = InMemory<Count>;

fn commands(first: u64, last: u64) -> Vec<Bytes> {
    let payload = encode::<Machine>(None, &()).expect("a command");
    let run = |index| frame(LogId::new(1, index), EntryKind::Command, index, &payload);
    (first..=last).map(run).collect()
}

/// An applier on the test's thread.
struct Fixture {
    context: Arc<NodeContext>,
    applier: Applier<Machine>,
}

impl Fixture {
    /// A fixture that has seen that a copy takes `cost`, from the one that keeps its initial state.
    fn taught(cost: Duration) -> Self {
        COST.set(cost);
        let mut fixture = Self::restored(0, 0);
        fixture.apply(1);
        assert_eq!(COPIES.take(), 1);
        fixture
    }

    /// A fixture that starts from a snapshot of `bytes` at entry `index`, and has timed no copy.
    fn restored(index: u64, bytes: u64) -> Self {
        let me = ReplicaId::default();
        let start = (LogId::new(index.min(1), index), 0);
        let mut state = ReplicaState::new(InMemory::new(Count(index)));
        state.restored_bytes = bytes;
        let context = Arc::new(simulated_context(me, state, start, NodeOptions::default(), ContextParts::default()));
        let applier = Applier::new(Arc::clone(&context));
        Self { context, applier }
    }

    fn apply(&mut self, count: u64) {
        let before = self.context.applied_index();
        let last = before + count;
        let runs = commands(before + 1, last);
        assert_eq!(self.applier.run(ApplyJob::Entries { runs, last }), Ok(()));
    }

    fn read(&self) -> Arc<Applied<Count>> {
        self.context.applied::<Machine>()
    }
}

#[test]
fn neither_finished_reads_nor_many_entries_cause_a_copy() {
    let mut fixture = Fixture::taught(Duration::from_millis(400));
    for job in 0..100 {
        assert_eq!(fixture.read().view.0, 1 + job * 10);
        fixture.apply(10);
    }
    assert_eq!(COPIES.get(), 0);
}

#[test]
fn a_short_read_is_waited_for_and_that_is_no_apply_time() {
    let mut fixture = Fixture::taught(Duration::from_millis(400));
    let (view, held) = (Arc::clone(&fixture.read().view), Duration::from_millis(50));
    fixture.context.apply_time.take();
    let reader = std::thread::spawn(move || {
        std::thread::sleep(held);
        view.0
    });
    fixture.apply(1);
    assert_eq!((reader.join().expect("no panic"), COPIES.get()), (1, 0));
    let work = fixture.context.apply_time.take().expect("measured");
    assert!(work.took < held / 2, "{work:?}");
}

#[test]
fn a_view_that_is_held_stays_as_it_was_and_costs_one_copy() {
    let mut fixture = Fixture::taught(Duration::from_millis(50));
    let held = fixture.read();
    (0..3).for_each(|_| fixture.apply(10));
    assert_eq!((held.view.0, fixture.read().view.0), (1, 31));
    assert_eq!(COPIES.get(), 1);
}

#[test]
fn the_copy_for_a_held_view_ends_with_its_reader() {
    let mut fixture = Fixture::taught(Duration::from_millis(50));
    let held = Arc::clone(&fixture.read().view);
    fixture.apply(1);
    assert_eq!(Arc::strong_count(&held), 1);
}

#[test]
fn a_copy_whose_reader_has_left_meanwhile_is_freed_without_another_read() {
    let mut fixture = Fixture::taught(Duration::from_millis(50));
    let held = Arc::clone(&fixture.read().view);
    let copy = Arc::downgrade(&held);
    HELD_UNTIL_COPY.set(Some(held));
    fixture.apply(1);
    assert_eq!((COPIES.get(), copy.strong_count()), (1, 0));
}

#[test]
fn a_reader_is_waited_for_only_briefly_if_a_snapshot_shares_the_state() {
    let cost = Duration::from_millis(400);
    let mut fixture = Fixture::taught(cost);
    COST.take();
    let _held = fixture.read();
    assert_eq!(fixture.applier.run(ApplyJob::Freeze(Box::new(drop))), Ok(()));
    let begun = Instant::now();
    fixture.apply(1);
    assert!(begun.elapsed() < cost / 2, "{:?}", begun.elapsed());
}

/// Lets the command that reaches `count` check that a read would not wait for it.
fn read_during_command(context: Arc<NodeContext>, count: u64) {
    FROM_COUNT.set(count);
    DURING_APPLY.set(Some(Box::new(move || {
        let mut answer = context.typed_view::<Machine>().applied_later();
        let read = answer.try_recv().expect("it does not wait for the command");
        assert!(read.expect("no panic").view.0 < count);
    })));
}

#[test]
fn a_cheap_state_is_read_during_a_command_also_after_a_restart() {
    for mut fixture in [Fixture::taught(Duration::ZERO), Fixture::restored(1, 1000)] {
        fixture.read();
        read_during_command(Arc::clone(&fixture.context), 2);
        fixture.apply(1);
        assert!(DURING_APPLY.take().is_none(), "the command has read");
    }
}

#[test]
fn a_cheap_state_is_read_during_a_burst_that_outlasts_a_slice() {
    let mut fixture = Fixture::restored(1, 1000);
    fixture.read();
    let context = Arc::clone(&fixture.context);
    FROM_COUNT.set(120);
    DURING_APPLY.set(Some(Box::new(move || {
        // This ends the slice, whose commands are still fast on average.
        std::thread::sleep(Duration::from_millis(55));
        let mut answer = context.typed_view::<Machine>().applied_later();
        answer.try_recv().expect("the view is kept").expect("no panic");
        read_during_command(context, 140);
    })));
    fixture.apply(150);
    assert!(DURING_APPLY.take().is_none(), "a later command has read");
}

#[test]
fn a_large_state_is_not_copied_after_a_restart_for_readers_that_overlap() {
    let mut fixture = Fixture::restored(1, 1 << 30);
    let readers = [(); 4].map(|()| {
        let context = Arc::clone(&fixture.context);
        std::thread::spawn(move || {
            while let Ok(held) = context.try_applied::<Machine>()
                && held.view.0 < 20
            {
                std::thread::sleep(Duration::from_millis(1));
            }
        })
    });

    for _ in 0..20 {
        std::thread::sleep(Duration::from_millis(1));
        fixture.apply(1);
    }

    for reader in readers {
        reader.join().expect("no panic");
    }
    assert_eq!(COPIES.get(), 0);
}

#[test]
fn a_command_cancels_the_fingerprint_of_a_costly_state_instead_of_copying_it() {
    let mut fixture = Fixture::restored(1, 1 << 40);
    assert_eq!(fixture.applier.run(ApplyJob::Fingerprint), Ok(()));
    let mut queues = Queues::default();
    fixture.context.inbox.take(&mut queues);
    let Some(SnapshotEvent::Resting(resting)) = queues.snapshots.pop() else {
        panic!("the applier has passed no state on");
    };

    let fingerprint = std::thread::spawn(move || {
        let folder = SnapshotFolder::new(&Arc::new(MemoryDisk::new()));
        let mut snapshotter = Snapshotter::new(folder, Box::new(|_| Ok(())));
        let begun = Instant::now();
        while !resting.is_cancelled() && begun.elapsed() < Duration::from_secs(20) {
            std::thread::sleep(Duration::from_millis(1));
        }
        snapshotter.push(SnapshotJob::Fingerprint(resting));
        matches!(snapshotter.step(), Some(SnapshotEvent::Fingerprinted(None)))
    });

    fixture.apply(1);
    assert!(fingerprint.join().expect("no panic"), "it was not cancelled");
    assert_eq!(COPIES.get(), 0);
}

/// Panics halfway through entry 201, and does `during_replay` in the first command of the rebuild. Returns what `read`
/// and `state` show.
fn after_a_rebuild(during_replay: fn(&NodeContext)) -> (Option<u64>, u64) {
    let mut fixture = Fixture::taught(Duration::from_millis(50));
    fixture.apply(199);
    assert_eq!(fixture.read().view.0, 200);
    DURING_APPLY.set(Some(Box::new(|| panic!("told to"))));
    let runs = commands(201, 201);
    fixture.applier.run(ApplyJob::Entries { runs, last: 201 }).expect_err("it panics");
    let context = Arc::clone(&fixture.context);
    DURING_APPLY.set(Some(Box::new(move || during_replay(&context))));
    let history = History { snapshot: None, runs: Box::new(commands(1, 201).into_iter().map(Ok)) };
    assert_eq!(fixture.applier.run(ApplyJob::Rebuild(history)), Ok(()));
    let read = fixture.context.try_applied::<Machine>().ok();
    (read.map(|read| read.view.0), fixture.read().view.0)
}

#[test]
fn the_state_never_goes_back_if_its_rebuild_panics_or_a_stop_cancels_it() {
    assert_eq!(after_a_rebuild(|_| ()), (Some(200), 200));
    assert_eq!(after_a_rebuild(|_| panic!("again")), (None, 201));
    let stop = |context: &NodeContext| {
        context.halt_after(Duration::ZERO);
        while !context.is_halted() {}
    };
    assert_eq!(after_a_rebuild(stop), (None, 201));
}
