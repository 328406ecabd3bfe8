//! What the integration test programs share: the lock of real-time tests, skipped tests, and clusters.
#![allow(dead_code, reason = "each test program uses a part of it")]

pub(crate) mod advice;
pub(crate) mod any_bytes;
pub(crate) mod breaking_proxy;
pub(crate) mod certs;
pub(crate) mod clock;
pub(crate) mod clusters;
pub(crate) mod counters;
pub(crate) mod noise;
pub(crate) mod open_log;
pub(crate) mod own_process;
pub(crate) mod permits;
pub(crate) mod ports;
#[cfg(feature = "cli")]
pub(crate) mod processes;
#[path = "../../src/types/random.rs"]
pub(crate) mod random;
pub(crate) mod rest;
pub(crate) mod small_disk;
#[path = "../../src/test_recorder.rs"]
pub(crate) mod test_recorder;
#[path = "../../src/types/test_tier.rs"]
pub(crate) mod test_tier;
#[cfg(feature = "grpc")]
pub(crate) mod three;
#[cfg(feature = "grpc")]
pub(crate) mod typed;
pub(crate) mod wait;

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::path::Path;

/// The unit in which a log in this directory is written. It follows the size of this machine's pages.
pub(crate) fn log_unit(dir: &Path) -> usize {
    use conveyor_raft::wal::{DirReader, Files};
    DirReader::open(dir).expect("a directory").unit() as usize
}

/// A runtime on which a client edge has a single thread for queries.
pub(crate) fn runtime_with_one_blocking_thread() -> tokio::runtime::Runtime {
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    builder.worker_threads(1).max_blocking_threads(1);
    builder.enable_all().build().expect("a runtime")
}

/// Held by a test that runs nodes. At its end the [`watched`](rest::watched) ones are checked.
#[must_use = "the test must keep the guard until its end"]
pub(crate) struct TestGuard {
    // Dropped in this order: the next test gets the lock when the nodes of this one are at rest.
    _watched: rest::Watched,
    _lock: Option<File>,
    _permit: Option<permits::Permit>,
}

/// Takes the lock for a test that asserts a short time or keeps processors busy. At most one such test runs at
/// a time on this target directory, in all threads and processes of all test runners.
///
/// The lock belongs to the open file: threads of one process exclude each other as well, and the kernel
/// releases it when a test is killed.
pub(crate) fn real_time_guard() -> TestGuard {
    guard_at(Path::new(env!("CARGO_TARGET_TMPDIR")))
}

/// For a test that mostly waits, with timeouts that a busy machine keeps: it runs beside others. Its first cluster
/// waits for a [permit](permits).
pub(crate) fn waiting_guard() -> TestGuard {
    TestGuard { _watched: rest::Watched::begin(), _lock: None, _permit: Some(permits::Permit::when_needed()) }
}

/// The same as [`real_time_guard`] with a lock in `dir`.
pub(crate) fn guard_at(dir: &Path) -> TestGuard {
    fs::create_dir_all(dir).expect("the target directory can be written");
    let lock = File::create(dir.join("real-time.lock")).expect("the lock file can be made");
    lock.lock().expect("the lock file can be locked");
    TestGuard { _watched: rest::Watched::begin(), _lock: Some(lock), _permit: None }
}

/// Whether a test can go on: it prints `skipped: needs ...` and the test should return if not.
///
/// On CI everything that a test may need is expected to be there, so there a skip fails.
pub(crate) fn needs(what: &str, there: bool) -> bool {
    if !there {
        let on_ci = std::env::var_os("CI").is_some_and(|value| !value.is_empty());
        assert!(!on_ci, "skipped: needs {what}, and CI must have it");
        println!("skipped: needs {what}");
    }
    there
}

/// Whether `program` is found in `PATH`.
pub(crate) fn has_program(program: &str) -> bool {
    let path = std::env::var_os("PATH").unwrap_or_default();
    std::env::split_paths(&path).any(|dir| dir.join(program).is_file())
}

/// The files of a directory and of its folders, by their paths within it.
pub(crate) fn files_of(dir: &Path) -> BTreeMap<String, Vec<u8>> {
    let entries = fs::read_dir(dir).expect("directory").flat_map(|entry| {
        let entry = entry.expect("entry");
        let name = entry.file_name().into_string().expect("UTF-8");
        if entry.path().is_dir() {
            let below = files_of(&entry.path()).into_iter();
            return below.map(|(file, bytes)| (format!("{name}/{file}"), bytes)).collect();
        }
        vec![(name, fs::read(entry.path()).expect("readable"))]
    });
    entries.collect()
}

/// Whether the name of a file in `dir` begins with `prefix`.
pub(crate) fn has_file(dir: &Path, prefix: &str) -> bool {
    let mut files = std::fs::read_dir(dir).into_iter().flatten().flatten();
    files.any(|file| file.file_name().to_string_lossy().starts_with(prefix))
}
