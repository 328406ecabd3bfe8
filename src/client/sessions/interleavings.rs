//! A loom model of callers that wait for sequence numbers and those that release them.

use std::sync::Arc;

use crate::concurrency::modelled as sync;
use sync::{block_on, check, thread};

#[allow(clippy::duplicate_mod, dead_code, unreachable_pub, reason = "the client's own, with loom's primitives")]
#[path = "numbers.rs"]
mod numbers;

use numbers::{BATCH, SequenceNumbers};

#[test]
fn a_release_wakes_every_caller_that_it_makes_room_for() {
    check(|| {
        let numbers = Arc::new(SequenceNumbers::default());
        let all = block_on(numbers.take(BATCH as u64));
        let callers = [1, 2].map(|_| {
            let numbers = Arc::clone(&numbers);
            thread::spawn(move || block_on(numbers.take(BATCH as u64 / 2)))
        });
        drop(all);
        let held = callers.map(|caller| caller.join().expect("no panic"));
        assert_eq!(held[0].first.abs_diff(held[1].first), BATCH as u64 / 2);
        assert_eq!((numbers.floor(), numbers.open()), (101, BATCH));
    });
}
