//! Watchers that pause while they hold a view of the state.

use super::*;

/// A watch of `/sidecars/` misses nothing here, but holds a view of the offsets until it has read the state.
#[cfg(feature = "grpc")]
#[tokio::test(start_paused = true)]
async fn a_stalled_watch_ends_once_it_is_behind_or_holds_an_outdated_state() {
    let mut node = Alone::with_limits(100_000, 1000);
    let all = node.watch(&[], WatchFrom::State);
    let [unread, mut read] = [(); 2].map(|()| node.watch(&["/sidecars/"], WatchFrom::State));
    while read.try_next().expect("open").is_some() {}
    for (offsets, expected) in [(1..2, [false; 3]), (2..100, [true, false, false]), (100..5000, [true, true, false])] {
        for number in offsets {
            node.apply([offset("orders", number)]);
        }
        for (watch, ends) in [&all, &unread, &read].into_iter().zip(expected) {
            let ended = tokio::time::timeout(std::time::Duration::from_secs(60), watch.until_stalled(|_| false));
            assert_eq!(ended.await.is_ok(), ends, "{watch:?}");
        }
    }
    assert_eq!(node.behind.load(Ordering::Relaxed), 3);
}

#[test]
fn a_watcher_gives_up_a_state_whose_next_changes_are_gone() {
    let mut alone = Alone::with_limits(2000, 200);
    let mut reads = alone.watch(&["/offsets/"], WatchFrom::State);
    for number in 1..100 {
        alone.apply([offset("s", number)]);
    }
    assert_eq!(words(&mut reads), ["Behind { resume_from: None }"]);
}
