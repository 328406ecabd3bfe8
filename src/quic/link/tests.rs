//! Tests of the limit on received appends.

use std::sync::Arc;

use super::credit::Credits;
use crate::quic::limits::{UNREAD_BYTES, UNREAD_FRAMES};

#[test]
fn an_only_frame_fits_and_the_bound_holds() {
    let credits = Credits::new(UNREAD_FRAMES, UNREAD_BYTES);
    let big = credits.try_take(10 * UNREAD_BYTES).expect("alone");
    assert!(credits.try_take(1).is_none());
    drop(big);
    for _ in 0..2 {
        let held: Vec<_> = (0..UNREAD_FRAMES).map(|_| credits.try_take(1).expect("room")).collect();
        assert!(credits.try_take(1).is_none());
        drop(held);
    }
    assert!(credits.try_take(UNREAD_BYTES).is_some());
}

#[test]
fn a_reader_that_waits_is_woken() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
    runtime.block_on(async {
        let credits = Credits::new(UNREAD_FRAMES, UNREAD_BYTES);
        let first = credits.take(UNREAD_BYTES).await;
        let thread = std::thread::spawn(move || drop(first));
        credits.take(UNREAD_BYTES).await;
        thread.join().expect("joined");
    });
}

#[test]
fn both_streams_of_a_peer_go_on_when_there_is_room_for_both() {
    let runtime = tokio::runtime::Builder::new_current_thread().build().expect("runtime");
    runtime.block_on(async {
        let credits = Credits::new(UNREAD_FRAMES, UNREAD_BYTES);
        let handled = credits.take(UNREAD_BYTES).await;
        let streams = [1, 2].map(|_| {
            let credits = Arc::clone(&credits);
            tokio::spawn(async move { credits.take(1).await })
        });
        // Both wait now.
        tokio::task::yield_now().await;

        drop(handled);
        for _ in 0..10 {
            tokio::task::yield_now().await;
        }
        assert!(streams.iter().all(tokio::task::JoinHandle::is_finished));
    });
}
