//! A loom model of streams that wait for room and the driver that returns it.

use std::sync::Arc;

use crate::concurrency::modelled as sync;
use crate::quic::limits::{UNREAD_BYTES, UNREAD_FRAMES};
use sync::{block_on, check, thread};

#[allow(clippy::duplicate_mod, dead_code, reason = "the transport's own, with loom's primitives")]
#[path = "credit.rs"]
mod credit;

use credit::Credits;

#[test]
fn room_given_back_wakes_every_stream_that_it_is_enough_for() {
    check(|| {
        let credits = Credits::new(UNREAD_FRAMES, UNREAD_BYTES);
        let handled = credits.try_take(UNREAD_BYTES).expect("an only frame fits");
        let streams = [1, 2].map(|_| {
            let credits = Arc::clone(&credits);
            thread::spawn(move || block_on(credits.take(UNREAD_BYTES / 2)))
        });
        drop(handled);
        let held = streams.map(|stream| stream.join().expect("no panic"));
        assert!(credits.try_take(1).is_none(), "no room is left");
        drop(held);
        assert!(credits.try_take(UNREAD_BYTES).is_some());
    });
}
