//! The applier raises the index while a reader or the driver begins to wait for it.

use std::sync::Arc;

use crate::concurrency::modelled as sync;
use sync::{AtomicU64, Ordering, block_on, check, thread};

#[allow(clippy::duplicate_mod, clippy::module_inception, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "../../apply/applied_index.rs"]
mod applied_index;

use applied_index::AppliedIndex;

#[test]
fn a_waiting_reader_is_woken_and_sees_the_applied_entry() {
    check(|| {
        let index = Arc::new(AppliedIndex::new(0, 0));
        let state = Arc::new(AtomicU64::new(0));
        let (theirs, machine) = (Arc::clone(&index), Arc::clone(&state));
        let applier = thread::spawn(move || {
            for entry in 1..=2 {
                machine.store(entry, Ordering::Relaxed);
                assert!(!theirs.raise(entry, entry), "no driver waits");
            }
        });
        block_on(index.reach(2));
        assert_eq!(state.load(Ordering::Relaxed), 2);
        applier.join().expect("no panic");
    });
}

#[test]
fn the_driver_is_woken_for_room_or_sees_it() {
    check(|| {
        let index = Arc::new(AppliedIndex::new(0, 0));
        let theirs = Arc::clone(&index);
        let applier = thread::spawn(move || theirs.raise(1, 1));
        let seen = index.get();
        let in_vain = index.set_driver_waits(true, seen);
        let told = applier.join().expect("no panic");
        assert!(told || in_vain || seen == 1, "it sleeps beside free room");
    });
}
