//! The applier copies the state only for a reader that holds on to it.

use std::cell::Cell;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::entry::frame;
use crate::node::apply::applied::Applied;
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::apply::replica_state::ReplicaState;
use crate::node::apply::state_view::StateView;
use crate::node::clock::Clock;
use crate::node::context::NodeContext;
use crate::node::proposal::envelope::encode;
use crate::node::start::one_thread::CLUSTER;
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine};
use crate::types::{EntryKind, LogId, ReplicaId};

thread_local! {
    /// The copies that the applier of this test has made.
    static COPIES: Cell<u32> = const { Cell::new(0) };
    /// How long a copy seems to take.
    static COST: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    /// A view that is dropped during the next copy.
    static HELD_UNTIL_COPY: Cell<Option<Arc<Count>>> = const { Cell::new(None) };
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
    }
}

type Machine = InMemory<Count>;

/// An applier on the test's thread.
struct Fixture {
    shared: Arc<NodeContext>,
    applier: Applier<Machine>,
}

impl Fixture {
    /// It has seen that a copy takes `cost`, from the one that keeps its initial state.
    fn taught(cost: Duration) -> Self {
        COST.set(cost);
        let (me, at, start) = (
            ReplicaId::default(),
            ([127, 0, 0, 1], 1),
            Default::default(),
        );
        let view = Arc::new(StateView::new(ReplicaState::new(Machine::default()), start));
        let (clock, inbox) = (Clock::start(), Arc::default());
        let shared = Arc::new(NodeContext::new(
            me,
            CLUSTER,
            at.into(),
            clock,
            inbox,
            view,
            start,
        ));
        let applier = Applier::new(Arc::clone(&shared));
        let mut fixture = Self { shared, applier };
        fixture.apply(1);
        assert_eq!(COPIES.take(), 1);
        fixture
    }

    fn apply(&mut self, count: u64) {
        let payload = encode::<Machine>(None, &()).expect("a command");
        let before = self.shared.applied_index();
        let run = |index| frame(LogId::new(1, index), EntryKind::Command, index, &payload);
        let last = before + count;
        let runs = (before + 1..=last).map(run).collect();
        assert_eq!(self.applier.run(ApplyJob::Entries { runs, last }), Ok(()));
    }

    fn read(&self) -> Arc<Applied<Count>> {
        self.shared.applied::<Machine>()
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
    fixture.shared.apply_time.take();
    let reader = std::thread::spawn(move || {
        std::thread::sleep(held);
        view.0
    });
    fixture.apply(1);
    assert_eq!((reader.join().expect("no panic"), COPIES.get()), (1, 0));
    let work = fixture.shared.apply_time.take().expect("measured");
    assert!(work.took < held / 2, "{work:?}");
}

#[test]
fn a_view_that_is_held_stays_as_it_was_and_costs_one_copy() {
    let mut fixture = Fixture::taught(Duration::from_millis(5));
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
fn no_reader_is_waited_for_if_a_snapshot_shares_the_state() {
    let cost = Duration::from_millis(400);
    let mut fixture = Fixture::taught(cost);
    COST.take();
    let _held = fixture.read();
    assert_eq!(
        fixture.applier.run(ApplyJob::Freeze(Box::new(drop))),
        Ok(())
    );
    let begun = Instant::now();
    fixture.apply(1);
    assert!(begun.elapsed() < cost / 2, "{:?}", begun.elapsed());
}
