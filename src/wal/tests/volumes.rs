//! Volumes that need room to overwrite a file, and volumes that are attached again without a reboot.

use std::assert_matches;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use super::harness::*;
use crate::types::Entry;
use crate::wal::layout::BATCH_MAGIC;
use crate::wal::write_back::write_back;
use crate::wal::{
    Crash, Files, Lane, LogEnd, LogStorage, Mapping, Medium, Memory, MemoryDisk, OpenError, Task, meta, verify,
};

/// A disk on which every page that is written takes room.
struct Volume {
    disk: MemoryDisk,
    free_pages: AtomicU64,
    sequence: Option<u64>,
}

macro_rules! of_the_disk {
    ($($name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($arg: $type),*) -> $result { self.disk.$name($($arg),*) })*
    };
}

impl Files for Volume {
    fn disk_sequence(&self) -> Option<u64> {
        self.sequence
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        for (at, page) in (offset..).step_by(4096).zip(bytes.chunks(4096)) {
            let free = self.free_pages.load(Ordering::Relaxed).checked_sub(1).ok_or(io::ErrorKind::StorageFull)?;
            self.free_pages.store(free, Ordering::Relaxed);
            self.disk.write(name, at, page)?;
        }
        Ok(())
    }

    fn write_map(&self, name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()> {
        write_back(mapping, range, |at, bytes| self.write(name, at as u64, bytes))
    }

    of_the_disk! {
        place() -> String;
        unit() -> u32;
        boot_id() -> Option<[u8; 16]>;
        list() -> io::Result<Vec<String>>;
        size(name: &str) -> io::Result<u64>;
        read(name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()>;
        sync(name: &str) -> io::Result<()>;
        allocate(name: &str, len: u64) -> io::Result<()>;
        rename(from: &str, to: &str) -> io::Result<()>;
        remove(name: &str) -> io::Result<()>;
        sync_dir() -> io::Result<()>;
        map(name: &str) -> io::Result<Arc<Mapping>>;
        sync_map(name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
        warm(mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
    }
}

struct Mounted(Memory, Arc<Volume>);

impl Medium for Mounted {
    type Files = Volume;

    fn files(&self) -> &Arc<Volume> {
        &self.1
    }

    fn submit(&mut self, lane: Lane, delay: Duration, task: Task) {
        self.0.submit(lane, delay, task);
    }

    fn stop(&mut self) {
        self.0.stop();
    }
}

fn volume(disk: &MemoryDisk, sequence: Option<u64>) -> Arc<Volume> {
    disk.set_through(true);
    Arc::new(Volume { disk: disk.clone(), free_pages: u64::MAX.into(), sequence })
}

fn open_on(volume: &Arc<Volume>) -> Result<Rig<Mounted>, OpenError> {
    let events = Events::default();
    let queue = Arc::clone(&events);
    let sink = Arc::new(move |event| queue.lock().expect("lock").push_back(event));
    let medium = Mounted(Memory::new(&volume.disk, sink), Arc::clone(volume));
    let log = LogStorage::open_checked(medium, IDENTITY, small())?;
    Ok(Rig::over(log, events))
}

/// A log on a disk that had room for only `pages` more.
struct Filled {
    disk: MemoryDisk,
    acknowledged: Vec<Entry>,
    written: Vec<Entry>,
    /// The last term that was reported durable.
    term: u64,
    failure: String,
}

/// Votes and appends until the log fails. The entries take several pages each, and the segment is nearly full.
fn fill(pages: u64) -> Filled {
    let disk = MemoryDisk::new();
    let volume = volume(&disk, None);
    let mut rig = open_on(&volume).expect("opens");
    rig.vote(1, 2);
    (0..11).for_each(|_| rig.append_durably(1, &[7000]));

    volume.free_pages.store(pages, Ordering::Relaxed);
    let mut term = 1;
    loop {
        let acknowledged = rig.read_all();
        rig.vote(term + 1, 2);
        rig.append(term + 1, &[8000, 8000, 3000]);
        if let Err(failure) = rig.try_settle() {
            volume.free_pages.store(u64::MAX, Ordering::Relaxed);
            let before = disk.operations();
            rig.log.pump();
            assert_eq!(disk.operations(), before, "nothing is tried again");
            return Filled { written: rig.read_all(), failure: failure.to_string(), disk, acknowledged, term };
        }
        term += 1;
    }
}

#[test]
fn a_write_that_a_full_disk_stops_at_any_page_loses_nothing() {
    let mut failures = String::new();
    for pages in 0..22 {
        let filled = fill(pages);
        for words in ["the disk of memory is full", "make room", "restart the node"] {
            assert!(filled.failure.contains(words), "{}", filled.failure);
        }
        failures += &filled.failure;

        for crash in [Crash::Kill, Crash::PowerCut, Crash::Subset(pages)] {
            let disk = filled.disk.fork();
            disk.crash(crash);
            let volume = volume(&disk, None);

            // The first start comes before there is room enough.
            volume.free_pages.store(pages % 6, Ordering::Relaxed);
            let said = open_on(&volume).err().expect("no room").to_string();
            assert!(said.contains("make room on it and start again"), "{said}");

            volume.free_pages.store(u64::MAX, Ordering::Relaxed);
            let rig = open_on(&volume).unwrap_or_else(|why| panic!("{pages}, {crash:?}: {why}"));
            let (found, vote) = (rig.read_all(), rig.log.hard_state());
            assert!(found.starts_with(&filled.acknowledged), "{pages}, {crash:?}");
            assert!(filled.written.starts_with(&found), "{pages}, {crash:?}");
            let votes = [state(filled.term, 2), state(filled.term + 1, 2)];
            assert!(votes.contains(&vote), "{pages}, {crash:?}");

            // What the restarted log has reported counts from now on.
            drop(rig);
            disk.crash(Crash::PowerCut);
            let rig = open(&disk);
            assert_eq!((rig.read_all(), rig.log.hard_state()), (found, vote));
        }
    }

    for place in ["META: ", "writing seg-0000000000000001", "writing seg-0000000000000002"] {
        assert!(failures.contains(place), "none failed at {place}");
    }
}

/// A log of three batches that was open on a device with this number. The body of the `nth` is damaged.
fn damaged(sequence: Option<u64>, nth: usize) -> MemoryDisk {
    let disk = MemoryDisk::new();
    let mut rig = open_on(&volume(&disk, sequence)).expect("opens");
    (0..3).for_each(|_| rig.append_durably(1, &[100]));
    drop(rig);
    disk.crash(Crash::Kill);
    let image = disk.image();
    let name = segments(&image).remove(0);
    let at = (2 + nth) * 4096;
    assert_eq!(image[&name][at..at + 4], BATCH_MAGIC.to_le_bytes());
    assert!(disk.rot(&name, at as u64 + 120, 1));
    disk
}

/// The number of entries, if the log opens. `verify` must agree.
fn entries_on(disk: &MemoryDisk, sequence: Option<u64>) -> Option<usize> {
    let volume = volume(disk, sequence);
    let verified = verify(&*volume, false);
    match open_on(&volume) {
        Ok(rig) => {
            let end = verified.expect("it would open").end;
            assert_matches!(end, LogEnd::Unclean { torn: Some(_), .. });
            Some(rig.read_all().len())
        }
        Err(OpenError::Corrupt(_)) => {
            assert_matches!(verified, Err(OpenError::Corrupt(_)));
            None
        }
        Err(error) => panic!("{error}"),
    }
}

#[test]
fn only_two_known_and_different_devices_make_a_damaged_end_a_torn_one() {
    for (before, now, entries) in [
        (Some(5), Some(6), Some(2)),
        (Some(5), Some(5), None),
        (Some(5), None, None),
        (None, Some(6), None),
        (None, None, None),
    ] {
        let found = entries_on(&damaged(before, 2), now);
        assert_eq!(found, entries, "{before:?}, then {now:?}");
    }
}

#[test]
fn damage_below_what_is_known_to_be_durable_is_refused_on_another_device_too() {
    assert_eq!(entries_on(&damaged(Some(5), 1), Some(6)), None);
}

/// An earlier release renews the boot id, and keeps the bytes that it does not know.
#[test]
fn the_number_of_a_device_counts_only_in_its_own_boot() {
    let disk = damaged(Some(5), 2);
    disk.crash(Crash::PowerCut);
    let (mut slot, _) = meta::read_valid(&disk).expect("valid");
    assert_eq!(slot.disk_sequence(), Some(5));
    slot.boot_id = disk.boot_id().expect("known");
    meta::write_both(&disk, &slot.to_bytes(), true).expect("written");
    assert_eq!(entries_on(&disk, Some(6)), None);
}
