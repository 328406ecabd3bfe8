//! Limits the clusters that run at once.
//!
//! Unoptimised, an idle cluster takes a tenth of a core or more. A dozen of them would leave two cores no time for the
//! tests themselves, and their nodes would miss their timeouts.

use std::cell::RefCell;
use std::fs::{self, File, TryLockError};
use std::path::Path;
use std::thread::{available_parallelism, sleep};
use std::time::Duration;

const PAUSE: Duration = Duration::from_millis(20);

thread_local! {
    /// Set while the test of this thread has a [`Permit`], with the lock file once it has a cluster.
    static HELD: RefCell<Option<Option<File>>> = const { RefCell::new(None) };
}

/// Lets the test of this thread [`take`] a permit, and gives that back when it is dropped.
pub(crate) struct Permit(());

impl Permit {
    pub(crate) fn when_needed() -> Self {
        HELD.set(Some(None));
        Self(())
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        HELD.take();
    }
}

/// Waits until there is room for the clusters of this test. It takes only one permit, so tests cannot block each other
/// for good.
pub(crate) fn take() {
    let cores = available_parallelism().map_or(1, usize::from);
    // The program `long` keeps its clusters under load, and runs builds and further tests beside them.
    let per_core = if env!("CARGO_CRATE_NAME") == "long" { 1 } else { 3 };

    HELD.with_borrow_mut(|held| {
        if let Some(held @ None) = held {
            *held = Some(lock_one_of(per_core * cores, Path::new(env!("CARGO_TARGET_TMPDIR"))));
        }
    });
}

/// Waits for one of `count` lock files in `dir`, which all threads and processes share.
pub(crate) fn lock_one_of(count: usize, dir: &Path) -> File {
    fs::create_dir_all(dir).expect("the target directory can be written");
    let create = |nth| File::create(dir.join(format!("cluster-{nth}.lock"))).expect("the lock file can be made");
    let mut files: Vec<_> = (0..count).map(create).collect();
    let is_taken_now = |file: &File| match file.try_lock() {
        Ok(()) => true,
        Err(TryLockError::WouldBlock) => false,
        Err(TryLockError::Error(error)) => panic!("the lock file cannot be locked: {error}"),
    };

    loop {
        if let Some(nth) = files.iter().position(is_taken_now) {
            return files.swap_remove(nth);
        }
        sleep(PAUSE);
    }
}
