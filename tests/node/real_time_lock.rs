//! The lock of real-time tests, and the permits of clusters, in `tests/common`.

use std::path::Path;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use crate::common;

#[test]
fn only_one_thread_holds_the_lock() {
    // A folder of its own: this must not wait behind the real tests.
    let dir = Path::new(env!("CARGO_TARGET_TMPDIR")).join("lock_of_threads");
    let (inside, most) = (AtomicU32::new(0), AtomicU32::new(0));
    std::thread::scope(|scope| {
        for _ in 0..4 {
            scope.spawn(|| {
                let _guard = common::guard_at(&dir);
                let now = inside.fetch_add(1, Ordering::SeqCst) + 1;
                most.fetch_max(now, Ordering::SeqCst);
                std::thread::sleep(Duration::from_millis(5));
                inside.fetch_sub(1, Ordering::SeqCst);
            });
        }
    });
    assert_eq!(most.load(Ordering::SeqCst), 1);
}

#[test]
fn a_cluster_waits_until_a_permit_is_given_back() {
    let dir = tempfile::tempdir().expect("a directory");
    let take = || common::permits::lock_one_of(2, dir.path());
    let [first, _second] = [take(), take()];
    std::thread::scope(|scope| {
        let third = scope.spawn(take);
        std::thread::sleep(Duration::from_millis(50));
        assert!(!third.is_finished());
        drop(first);
    });
}

#[test]
fn the_lock_can_be_taken_again() {
    drop(common::real_time_guard());
    drop(common::real_time_guard());
}

#[test]
fn programs_are_found_in_the_path() {
    assert!(common::has_program("sh"));
    assert!(!common::has_program("no-such-program-anywhere"));
}
