//! The log in a real directory, which others can change.

use std::fs;
use std::path::Path;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use super::harness::{self, IDENTITY, is_direct, real_unit, small_for};
use crate::os;
use crate::wal::io::{Event, Files};
use crate::wal::{DirReader, Lane, LogStorage, MappedDir, Medium, MediumEvent, MemoryDisk, OpenError};

const SECOND: u64 = 1_000_000;

fn open(dir: &Path) -> Result<(LogStorage<MappedDir>, Receiver<MediumEvent>), OpenError> {
    let (sender, events) = channel();
    let sink = Arc::new(move |event| _ = sender.send(event));
    let mut options = small_for(real_unit());
    options.allow_unsupported_fs = true;
    let medium = MappedDir::open(dir, sink, &options)?.with_direct_writes(is_direct());
    Ok((LogStorage::open_checked(medium, IDENTITY, options)?, events))
}

/// The looks at the disk that were begun since the last call.
fn looks(log: &mut LogStorage<MappedDir>, events: &Receiver<MediumEvent>) -> Vec<MediumEvent> {
    // The lane keeps its order.
    let end = || MediumEvent(Event::Disk { room: None, usable: None, replaced: None });
    (log.medium).submit(Lane::Prepare, Duration::ZERO, Box::new(end));
    let before = events.iter().take_while(|event| !matches!(event.0, Event::Disk { room: None, .. }));
    before.filter(|event| matches!(event.0, Event::Disk { .. })).collect()
}

#[test]
fn the_disk_is_looked_at_once_a_second_and_once_at_a_time() {
    let dir = tempfile::tempdir().expect("directory");
    let (mut log, events) = open(dir.path()).expect("opens");
    let ticks = [(&[0, 2 * SECOND][..], 1), (&[SECOND - 1], 0), (&[SECOND], 1)];
    for (times, count) in ticks {
        times.iter().for_each(|now| log.tick(*now));
        let looks = looks(&mut log, &events);
        assert_eq!(looks.len(), count, "at {times:?}");
        for look in looks {
            log.handle(look).expect("it is there");
        }
    }
    assert!(log.disk_room().is_some());
}

#[test]
fn a_disk_in_memory_reports_no_free_space_figure() {
    assert!(MemoryDisk::new().disk_room().is_none());
}

#[test]
fn a_moved_directory_is_named_as_the_cause_of_any_failure() {
    let in_memory = harness::open(&MemoryDisk::new());
    assert_eq!(in_memory.log.cause("no luck".into()), "no luck");
    let dir = tempfile::tempdir().expect("directory");
    let (here, there) = (dir.path().join("here"), dir.path().join("there"));
    let (mut log, _events) = open(&here).expect("opens");
    assert_eq!(log.cause("no luck".into()), "no luck");
    fs::rename(&here, there).expect("moved");
    let said = log.fail("no luck".into()).to_string();
    let named = format!("{} was deleted, moved", here.display());
    assert!(said.contains(&named), "{said}");
}

#[test]
fn each_new_directory_has_an_identity_of_its_own_and_names_its_user() {
    let dirs = [(); 2].map(|()| tempfile::tempdir().expect("directory"));
    let [one, other] = dirs.each_ref().map(|dir| open(dir.path()).expect("opens").0);
    assert_ne!(one.incarnation(), other.incarnation());
    let reader = DirReader::open(dirs[0].path()).expect("opens");
    // The kernel's list is read in pieces, and skips a lock while others come and go.
    let user = (0..100).find_map(|_| reader.in_use_by());
    assert_eq!(user, (!os::PORTABLE).then(std::process::id));
}

#[test]
fn only_a_whole_database_of_the_former_node_is_refused() {
    let cases: [(&[&str], bool); 5] = [
        (&["CURRENT", "MANIFEST-5"], true),
        (&["raft-log-1/CURRENT", "raft-log-1/MANIFEST-5"], true),
        (&["other/CURRENT", "other/MANIFEST-5"], false),
        (&["CURRENT"], false),
        (&["MANIFEST-5"], false),
    ];

    for (files, refused) in cases {
        let dir = tempfile::tempdir().expect("directory");
        for file in files.iter().map(|name| dir.path().join(name)) {
            fs::create_dir_all(file.parent().expect("a parent")).expect("made");
            fs::write(file, "").expect("written");
        }

        let former = matches!(open(dir.path()), Err(OpenError::FormerNode { .. }));
        assert_eq!(former, refused, "{files:?}");
    }
}
