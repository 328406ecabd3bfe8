//! Readers come and go while the applier changes the state.

use std::pin::pin;
use std::sync::{Arc, mpsc};
use std::task::{Context, Poll, Waker};

use crate::concurrency::modelled as sync;
use crate::node::apply::{applied, copy_policy, replica_error, replica_state, store_views};
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine, StateMachine};
use crate::types::{LogId, LogIndex};
use applied::Applied;
use copy_policy::{Treatment, Withdrawal};
use replica_state::ReplicaState;
use store_views::{Opened, Reader};
use sync::{block_on, check, thread};

#[allow(clippy::duplicate_mod, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "../../apply/applied_index.rs"]
mod applied_index;
#[allow(clippy::duplicate_mod, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "../../apply/memory_views.rs"]
mod memory_views;
#[allow(clippy::duplicate_mod, clippy::module_inception, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "../../apply/state_view.rs"]
mod state_view;

use memory_views::IfClosed;
use state_view::{CurrentState, StateView};

/// The number of its commands.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Count(LogIndex);

impl SerdeStateMachine for Count {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {
        self.0 += 1;
    }
}

/// loom takes a thread that is about to try a lock for blocked when another one takes that lock. So the applier does
/// not lock the state during a reader's request, which loses no case:
/// the request ends the same if the lock comes first.
struct State {
    view: StateView<InMemory<Count>>,
    request: sync::Mutex<()>,
}

impl std::ops::Deref for State {
    type Target = StateView<InMemory<Count>>;

    fn deref(&self) -> &Self::Target {
        &self.view
    }
}

impl State {
    fn current(&self) -> sync::MutexGuard<'_, CurrentState<InMemory<Count>>> {
        let _no_request = self.request.lock();
        self.view.current()
    }

    async fn applied_async(&self) -> Opened<Applied<Count>> {
        let mut applied = pin!(self.view.applied_async());
        std::future::poll_fn(|context| {
            let _request = self.request.lock();
            applied.as_mut().poll(context)
        })
        .await
    }
}

fn state() -> Arc<State> {
    let state = ReplicaState::new(InMemory::default());
    let (view, request) = (StateView::new(state, Default::default()), sync::Mutex::new(()));
    Arc::new(State { view, request })
}

/// Withdraws the view of a costly state, and looks once more if it is held.
fn withdraw(state: &State, mut meanwhile: impl FnMut()) -> Withdrawal {
    let views = state.memory_views().expect("it is in memory");
    views.withdraw(Treatment::Await, || {
        meanwhile();
        false
    })
}

/// Applies one entry for each command, in one piece of work, as the applier does.
fn apply(state: &State, entries: std::ops::RangeInclusive<LogIndex>) {
    let mut current = state.current();
    withdraw(state, || ());

    for index in entries {
        if state.is_wanted() {
            state.update(&current);
            withdraw(state, || ());
        }
        let (term, time_us) = (1, index);
        let context = ApplyContext { index, term, time_us };
        current.state.machine.apply(&context, ());
        current.at = LogId::new(term, index);
    }

    let _ = state.reached.raise(current.at.index, current.at.index);
    state.memory_views().expect("in memory").retire(state.index());
    drop(current);
    assert_eq!(state.release(), None);
}

/// A state of one whole entry, and not older than what was answered before the read.
fn assert_current(applied: &Applied<Count>, answered: LogIndex) {
    assert_eq!(applied.view.0, applied.id.index);
    assert!(applied.id.index >= answered, "an old state");
}

#[cfg(feature = "grpc")]
#[test]
fn a_held_view_is_not_current_while_the_applier_waits_for_it_or_after_a_command() {
    check(|| {
        let state = state();
        let held = state.applied().expect("no panic");
        assert!(state.is_current(&held));
        let withdrawal = withdraw(&state, || assert!(!state.is_current(&held)));
        assert_eq!(withdrawal, Withdrawal::Held);
        assert!(state.is_current(&held), "the wait was in vain");
        apply(&state, 1..=1);
        assert!(!state.is_current(&held));
    });
}

#[test]
fn a_held_view_never_changes_and_blocks_no_command() {
    check(|| {
        let state = state();
        let theirs = Arc::clone(&state);
        let reader = thread::spawn(move || block_on(theirs.applied_async()).expect("no panic"));
        apply(&state, 1..=1);
        apply(&state, 2..=2);
        assert_current(&reader.join().expect("no panic"), 0);
        assert!(!state.is_wanted(), "the applier makes a view for no reader");
        assert_current(&state.applied().expect("no panic"), 2);
    });
}

/// The task that holds the view may need the thread that the other reader would block.
#[test]
fn while_the_applier_waits_only_readers_on_shared_threads_get_the_view() {
    check(|| {
        let state = state();
        let _current = state.current();
        let views = state.memory_views().expect("it is in memory");
        let (reply, answer) = mpsc::channel();
        let request = |if_closed| views.request(0, if_closed, || None, || Reader::Thread(reply.clone()));
        let _held = request(IfClosed::Wait).expect("at once");
        let taken = withdraw(&state, || {
            assert!(request(IfClosed::Take).is_some() && request(IfClosed::Wait).is_none());
        });
        assert_eq!(taken, Withdrawal::Held);
        let answer = answer.try_recv().expect("it shares the copy");
        assert_current(&answer.expect("no panic"), 0);
    });
}

#[test]
fn a_reader_gets_the_rebuilt_state_and_never_half_a_change() {
    check(|| {
        let state = state();
        state.memory_views().expect("in memory").set_has_applier(true);
        apply(&state, 1..=1);
        let theirs = Arc::clone(&state);
        let reader = thread::spawn(move || block_on(theirs.applied_async()).expect("rebuilt"));

        let with = |count| InMemory::new(Count(count));
        let mut current = state.current();
        withdraw(&state, || ());
        (current.state.machine, current.hidden) = (with(7), true);
        state.fail(&replica_error::ApplyError::AppliedSkipped(2));
        drop(current);
        assert_eq!(state.release(), None);

        let mut current = state.current();
        current.state.machine = with(1);
        state.end_rebuild(current.try_view().ok(), None);
        drop(current);

        assert_current(&reader.join().expect("no panic"), 1);
    });
}

#[test]
fn a_reader_task_sees_acknowledged_entries_and_is_woken() {
    check(|| {
        let state = state();
        let theirs = Arc::clone(&state);
        let reader = thread::spawn(move || {
            let answered = theirs.index();
            let applied = block_on(theirs.applied_async()).expect("no panic");
            assert_current(&applied, answered);
        });
        apply(&state, 1..=2);
        reader.join().expect("no panic");
    });
}

#[test]
fn a_reader_that_gives_up_is_not_waited_for() {
    check(|| {
        let state = state();
        let theirs = Arc::clone(&state);
        let reader = thread::spawn(move || {
            let mut reader = pin!(theirs.applied_async());
            let mut context = Context::from_waker(Waker::noop());
            if let Poll::Ready(applied) = reader.as_mut().poll(&mut context) {
                assert_current(&applied.expect("no panic"), 0);
            }
        });
        apply(&state, 1..=1);
        reader.join().expect("no panic");
        assert_eq!(state.waiting(), 0);
    });
}
