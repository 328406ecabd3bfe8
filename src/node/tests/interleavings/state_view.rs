//! Readers come and go while the applier changes the state.

use std::pin::pin;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use crate::concurrency::modelled as sync;
use crate::node::apply::{replica_error, replica_state, store_views};
use crate::node::tests::drivers::Journal;
use crate::state_machine::{ApplyContext, StateMachine};
use crate::types::{LogId, LogIndex};
use replica_state::ReplicaState;
use sync::{block_on, check, thread};

#[allow(
    clippy::duplicate_mod,
    dead_code,
    reason = "the node's own, with loom's primitives"
)]
#[path = "../../apply/applied_index.rs"]
mod applied_index;
#[allow(
    clippy::duplicate_mod,
    clippy::module_inception,
    dead_code,
    unreachable_pub,
    reason = "the node's own, with loom's primitives"
)]
#[path = "../../apply/state_view.rs"]
mod state_view;

use state_view::{Applied, StateView};

fn state() -> Arc<StateView<Journal>> {
    let state = ReplicaState::new(Journal::default());
    Arc::new(StateView::new(state, (LogId::default(), 0)))
}

/// Applies one entry for each command, in one piece of work, as the applier does.
fn apply(state: &StateView<Journal>, entries: std::ops::RangeInclusive<LogIndex>) {
    let mut current = state.current();
    for index in entries {
        let (term, time_us) = (1, index);
        let context = ApplyContext {
            index,
            term,
            time_us,
        };
        current.state.machine.apply(&context, String::new());
        current.at = LogId::new(term, index);
        if state.is_wanted() {
            state.update(&current);
        }
    }
    let _ = state.reached.raise(current.at.index, current.at.index);
    drop(current);
    state.release();
}

/// A state of one whole entry, and not older than what was answered before the read.
fn assert_current(applied: &Applied<Vec<String>>, answered: LogIndex) {
    assert_eq!(applied.view.len() as LogIndex, applied.id.index);
    assert!(applied.id.index >= answered, "an old state");
}

#[test]
fn a_reader_thread_sees_acknowledged_entries_and_is_woken() {
    check(|| {
        let state = state();
        let theirs = Arc::clone(&state);
        let reader = thread::spawn(move || {
            let answered = theirs.index();
            assert_current(&theirs.applied().expect("no panic"), answered);
        });
        apply(&state, 1..=1);
        apply(&state, 2..=2);
        reader.join().expect("no panic");
        assert!(!state.is_wanted(), "the applier copies for no reader");
        assert_current(&state.applied().expect("no panic"), 2);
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
        assert!(!state.is_wanted());
    });
}
