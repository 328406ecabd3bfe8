//! Answers to commands of a pipeline arrive while the driver decides on the next one.

use std::sync::Arc;

use crate::concurrency::modelled as sync;
use sync::{AtomicBool, Ordering, check, thread};

#[allow(clippy::duplicate_mod, clippy::module_inception, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "../../proposal/ordering.rs"]
mod ordering;

use ordering::StreamPosition;

/// The first command is on its way to node 2 when this node becomes the leader.
fn second_is_appended(outcome: impl Fn(&StreamPosition, &AtomicBool) + Send + Sync + Copy + 'static) {
    check(move || {
        let stream = Arc::default();
        let (first, second) = (StreamPosition::next_of(&stream), StreamPosition::next_of(&stream));
        assert!(first.forward_to(2, None).is_some());
        let appended = Arc::new(AtomicBool::new(false));
        let theirs = Arc::clone(&appended);
        let network = thread::spawn(move || outcome(&first, &theirs));
        if second.may_append() {
            assert!(appended.load(Ordering::Relaxed), "it overtakes the first");
        }
        network.join().expect("no panic");
    });
}

#[test]
fn a_command_enters_after_the_one_before_it_was_appended_elsewhere() {
    second_is_appended(|first, appended| {
        appended.store(true, Ordering::Relaxed);
        first.settle(true);
    });
}

#[test]
fn a_command_does_not_enter_after_a_refused_one() {
    second_is_appended(|first, _| first.settle(false));
}
