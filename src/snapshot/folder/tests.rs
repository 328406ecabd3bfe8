use std::io::{Read, Write};

use super::*;
use crate::os::steps::MIN_STEP;
use crate::snapshot::Export;
use crate::wal::{Crash, MemoryDisk, SyncFault};

struct Text(&'static str);

impl Frozen for Text {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(self.0.as_bytes())
    }
}

fn folder(disk: &MemoryDisk) -> SnapshotFolder<MemoryDisk> {
    SnapshotFolder::new(&Arc::new(disk.clone()))
}

/// Does the first `steps` of the four steps of a new snapshot.
fn take(disk: &MemoryDisk, last: LogId, text: &'static str, steps: usize) {
    let folder = folder(disk);
    let head = SnapshotHead { last, configuration: (1, vec![1]), ..SnapshotHead::default() };
    folder.write(&head, Box::new(Text(text)), &mut |_| Ok(())).expect("written");
    let rest: [&dyn Fn() -> io::Result<()>; 3] =
        [&|| folder.sync_written(), &|| folder.name_written(last), &|| folder.sync_names()];
    rest.iter().take(steps.saturating_sub(1)).for_each(|step| step().expect("done"));
}

fn chosen(disk: &MemoryDisk, start: LogId, log_ends: u64) -> Result<Option<String>, String> {
    let mut text = String::new();
    let fits = |last: LogId| last.index <= log_ends;
    let chosen = folder(disk).choose(start, fits, |mut file| {
        text.clear();
        Ok(file.read_to_string(&mut text).map(drop)?)
    });
    let chosen = chosen.map_err(|error| error.to_string())?;
    Ok(chosen.map(|_| text))
}

#[test]
fn a_crash_at_any_step_of_a_new_snapshot_leaves_the_one_before() {
    for steps in 0..=4 {
        for seed in 0..40 {
            let disk = MemoryDisk::seeded(seed);
            take(&disk, LogId::new(1, 10), "old", 4);
            take(&disk, LogId::new(1, 20), "new", steps);
            disk.crash(if seed == 0 { Crash::PowerCut } else { Crash::Subset(seed) });
            let text = chosen(&disk, LogId::new(1, 10), 30).expect("one of them");
            let text = text.expect("one of them");
            assert!(text == "old" || text == "new");
            assert!(steps < 4 || text == "new", "step {steps}, seed {seed}");
            let names = disk.list().expect("names");
            let partial = names.iter().any(|name| name.ends_with(PARTIAL));
            assert!(!partial, "{names:?}");
        }
    }
}

#[test]
fn the_newest_that_the_log_goes_on_from_is_chosen() {
    let disk = MemoryDisk::new();
    for (index, text) in [(10, "ten"), (20, "twenty"), (30, "thirty")] {
        take(&disk, LogId::new(1, index), text, 4);
    }
    let at = |log_ends| chosen(&disk, LogId::new(1, 10), log_ends).expect("one").expect("one");
    assert_eq!((at(50), at(25), at(10)), ("thirty".into(), "twenty".into(), "ten".into()));
    let why = chosen(&disk, LogId::new(1, 15), 15).expect_err("none covers the start");
    assert!(why.contains("begins after entry 15") && why.contains("does not continue"), "{why}");
}

#[test]
fn a_damaged_snapshot_is_passed_over_and_deletes_nothing() {
    let disk = MemoryDisk::new();
    take(&disk, LogId::new(1, 10), "old", 4);
    take(&disk, LogId::new(1, 20), "new", 4);
    assert!(disk.rot(&name_of(LogId::new(1, 20)), 124, 1));
    assert_eq!(chosen(&disk, LogId::new(1, 5), 30), Ok(Some("old".to_owned())));
    assert_eq!(disk.list().expect("names").len(), 2);
    let why = chosen(&disk, LogId::new(1, 15), 30).expect_err("the old one is too old");
    assert!(why.contains("checksum") && why.contains("replace the node"), "{why}");
}

#[test]
fn without_snapshots_a_log_that_begins_at_its_first_entry_needs_none() {
    let disk = MemoryDisk::new();
    assert_eq!(chosen(&disk, LogId::default(), 0), Ok(None));
    let why = chosen(&disk, LogId::new(2, 7), 9).expect_err("the front is gone");
    assert!(why.contains("begins after entry 7") && why.contains("there is none"), "{why}");
}

#[test]
fn an_attempt_that_was_given_up_or_failed_leaves_nothing_behind() {
    let (disk, last) = (MemoryDisk::new(), LogId::new(1, 20));
    take(&disk, LogId::new(1, 10), "longer than the next one", 1);
    let (folder, time_us) = (folder(&disk), 7);
    let head = SnapshotHead { last, time_us, ..SnapshotHead::default() };
    let sum = folder.write(&head, Box::new(Text("new")), &mut |_| Ok(())).expect("written");
    folder.name_written(last).expect("named");
    let mut stop = |_| Err(io::Error::other("the node stops"));
    folder.write(&head, Box::new(Text("newer")), &mut stop).expect_err("stopped");
    assert_eq!(disk.list().expect("names"), [name_of(last)]);
    let chosen = folder.choose(last, |_| true, |_| Ok(()));
    assert_eq!(chosen.expect("usable"), Some(StoredSnapshot { last, time_us, sum }));
}

#[test]
fn a_snapshot_under_another_name_is_not_used() {
    let last = LogId::new(1, 10);
    for (name, why) in [
        (name_of(LogId::new(1, 20)), "its head names entry"),
        (name_of(LogId::new(2, 10)), "its head names entry"),
        ("snap-a-1".to_owned(), "there is none"),
    ] {
        let disk = MemoryDisk::new();
        take(&disk, last, "ten", 4);
        disk.rename(&name_of(last), &name).expect("renamed");
        let error = chosen(&disk, last, 30).expect_err("refused");
        assert!(error.contains(why), "{error}");
    }
}

/// A state of two steps and a half, which ignores the errors of its writes.
struct Careless;

impl Frozen for Careless {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let piece = vec![b'x'; MIN_STEP as usize / 2];
        for _ in 0..5 {
            let _ = out.write_all(&piece);
        }
        Ok(())
    }
}

fn write_large(disk: &MemoryDisk) -> io::Result<SnapshotSum> {
    folder(disk).write(&SnapshotHead::default(), Box::new(Careless), &mut |_| Ok(()))
}

#[test]
fn large_snapshots_and_exports_are_synced_in_steps_and_dropped_if_one_fails() {
    for failing in [Some(0), Some(1), None] {
        for is_export in [false, true] {
            let disk = MemoryDisk::new();
            if let Some(nth) = failing {
                disk.fail_sync(nth, SyncFault::Keep);
            }

            let is_written = if is_export {
                let file = (&Arc::new(disk.clone()), 1);
                let head = SnapshotHead::default();
                Export::of_stream(&head, Box::new(Careless), file, &mut |_| Ok(())).is_ok()
            } else {
                write_large(&disk).is_ok()
            };

            assert_eq!(is_written, failing.is_none());
            assert_eq!(disk.syncs(), failing.map_or(2, |nth| nth + 1));
            assert!(is_written || disk.list().expect("names").is_empty());
        }
    }
}

#[test]
fn a_crash_between_the_syncs_of_a_large_snapshot_leaves_the_one_before() {
    // A step takes 32 writes.
    for operations in [20, 34, 35, 50, 70] {
        let disk = MemoryDisk::seeded(operations);
        let old = LogId::new(1, 10);
        take(&disk, old, "old", 4);
        disk.fail_after(operations);
        write_large(&disk).expect_err("cut off");
        disk.crash(Crash::Subset(operations));
        assert_eq!(chosen(&disk, old, 30), Ok(Some("old".to_owned())));
        assert_eq!(disk.list().expect("names"), [name_of(old)]);
    }
}
