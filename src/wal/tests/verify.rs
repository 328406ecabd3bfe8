//! `verify` says what opening would do, and changes nothing.

use std::assert_matches;
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex};

use super::harness::*;
use crate::entry::frame_len;
use crate::types::EntryKind;
use crate::types::random::Random;
use crate::wal::layout::segment_name;
use crate::wal::{Crash, Files, LogEnd, Mapping, MemoryDisk, OfflineLog, OpenError, verify};

/// A log over several segments.
fn image(rounds: usize, clean: bool) -> Image {
    let disk = MemoryDisk::new();
    let mut rig = try_open(&disk, tiny()).expect("opens");
    for _ in 0..rounds {
        rig.append_durably(3, &[1500, 40]);
    }
    if clean {
        rig.log.close().expect("closes");
    } else {
        drop(rig);
    }
    disk.crash(Crash::PowerCut);
    disk.image()
}

/// What `verify` says must be what opening does, on the same bytes; and it changes none of them.
fn same_as_opening(image: &Image, what: &str) -> bool {
    let disk = MemoryDisk::from_image(image);
    let said = verify(&disk, false);
    assert_eq!(&disk.image(), image, "{what}: changed");
    match (said, try_open(&disk, tiny())) {
        (Ok(verified), Ok(rig)) => {
            assert_eq!(verified.last, rig.log.last(), "{what}");
            assert_eq!(verified.start, rig.log.snapshot(), "{what}");
            assert_eq!(verified.hard_state, rig.log.hard_state(), "{what}");
            assert_eq!(verified.incarnation, rig.log.incarnation(), "{what}");
            true
        }
        (Err(said), Err(done)) => {
            assert_eq!(said.to_string(), done.to_string(), "{what}");
            false
        }
        (Err(OpenError::NoLog { .. }), Ok(_)) => false,
        (said, done) => panic!("{what}: {said:?}, but opening: {:?}", done.err()),
    }
}

#[test]
fn a_clean_log_and_an_unclean_one_are_told_apart() {
    let clean = verify(&MemoryDisk::from_image(&image(60, true)), false).expect("opens");
    assert_eq!(clean.end, LogEnd::Clean);
    assert_eq!((clean.last.index, clean.node), (120, 3));
    assert!(clean.segments.len() > 2, "{:?}", clean.segments);
    let ranges: Vec<_> = clean.segments.iter().filter_map(|segment| segment.range).collect();
    assert_eq!((ranges[0].0, ranges[ranges.len() - 1].1), (1, 120));
    assert!(ranges.windows(2).all(|pair| pair[0].1 + 1 == pair[1].0));
    let unclean = verify(&MemoryDisk::from_image(&image(60, false)), false).expect("opens");
    let (torn_bytes, torn) = (0, None);
    assert_eq!(unclean.end, LogEnd::Unclean { torn_bytes, torn });
    let empty = verify(&MemoryDisk::new(), false).expect_err("nothing there");
    assert_matches!(empty, OpenError::NoLog { .. });
}

#[test]
fn a_torn_tail_is_measured() {
    let disk = MemoryDisk::from_image(&image(4, false));
    disk.crash(Crash::PowerCut);
    let mut image = disk.image();
    let name = segments(&image).remove(0);

    // The last of four batches of one unit each: its body, while its header stays.
    let at = 8192 + 3 * 4096;
    image.get_mut(&name).expect("there")[at + 64..at + 512].fill(0);
    let disk = MemoryDisk::from_image(&image);
    disk.crash(Crash::PowerCut);

    let verified = verify(&disk, false).expect("opens");
    assert_eq!(verified.last.index, 6);
    let LogEnd::Unclean { torn_bytes, torn } = verified.end else {
        panic!("not clean");
    };
    assert_eq!(torn_bytes, 4096);
    assert!(torn.is_some());
}

#[test]
fn verify_and_opening_agree_on_damaged_and_on_arbitrary_bytes() {
    let image = image(40, false);
    let mut random = Random::new(7);
    let (mut opens, mut refused) = (0, 0);
    for round in 0..400 {
        let mut damaged = image.clone();
        let name = damage(&mut damaged, &mut random, 300);
        if same_as_opening(&damaged, &format!("round {round}, {name}")) { opens += 1 } else { refused += 1 }
    }
    assert!(opens > 20 && refused > 100, "{opens} {refused}");
}

#[test]
fn a_log_in_use_is_never_called_damaged() {
    let disk = MemoryDisk::new();
    let mut rig = try_open(&disk, tiny()).expect("opens");
    for round in 0..120 {
        rig.append(3, &[1500, 40]);
        if round % 3 == 0 {
            rig.settle();
        }
        if round == 80 {
            rig.compact(3, 60);
            rig.settle();
        }
        let verified = verify(&disk, false).expect("in use, not damaged");
        assert!(verified.last.index <= rig.log.last().index);
        assert!(verified.last.index >= rig.log.durable(), "what is durable is seen");
    }
}

#[test]
fn a_segment_that_says_it_follows_itself_is_refused() {
    use crate::wal::layout::{SegmentHeader, parse_name};
    use zerocopy::{FromZeros, IntoBytes};

    let mut image = image(4, false);
    let name = segments(&image).remove(0);
    let seq = parse_name(&name, "seg-").expect("number");
    let bytes = image.get_mut(&name).expect("there");
    let header = SegmentHeader {
        unit: 4096.into(),
        log_id: bytes[24..40].try_into().expect("16 bytes"),
        segment_seq: seq.into(),
        segment_size: (bytes.len() as u64).into(),
        first_batch_seq: 1.into(),
        prev_segment_seq: seq.into(),
        ..SegmentHeader::new_zeroed()
    };
    let header = header.behind(crate::types::LogId::new(3, 5)).sealed();
    bytes[..128].copy_from_slice(header.as_bytes());

    assert!(!same_as_opening(&image, "a circle"));
}

/// The remaining frames of a truncated batch count too.
#[test]
fn all_frames_are_counted_after_a_truncation() {
    let disk = MemoryDisk::new();
    let mut rig = try_open(&disk, tiny()).expect("opens");
    rig.append_durably(3, &[100, 200, 300]);
    rig.replace(3, 4, &[40]);
    rig.settle();
    let verified = verify(&disk, false).expect("opens");
    let bytes: u64 = verified.segments.iter().map(|segment| segment.frame_bytes).sum();
    let expected = [100, 200, 40].map(|len| frame_len(len) as u64);
    assert_eq!(bytes, expected.iter().sum::<u64>());
    assert_eq!(rig.log.extent(), (1, bytes));
}

/// A node starts there with a new log, so the directory does not count as damaged.
#[test]
fn a_log_that_was_never_completely_created_is_none() {
    let image = Image::from([("META".to_owned(), vec![0; 100])]);
    let said = verify(&MemoryDisk::from_image(&image), false).expect_err("no log");
    assert_matches!(said, OpenError::NoLog { .. });
    assert!(!same_as_opening(&image, "META alone"));
}

/// A disk whose first listings are out of date, as beside a running node.
struct ListedEarly(MemoryDisk, Mutex<Vec<Vec<String>>>);

macro_rules! of_the_disk {
    ($($name:ident($($arg:ident: $type:ty),*) -> $result:ty;)*) => {
        $(fn $name(&self, $($arg: $type),*) -> $result { self.0.$name($($arg),*) })*
    };
}

impl Files for ListedEarly {
    fn list(&self) -> io::Result<Vec<String>> {
        let early = self.1.lock().expect("no panic").pop();
        early.map_or_else(|| self.0.list(), Ok)
    }

    of_the_disk! {
        place() -> String;
        unit() -> u32;
        boot_id() -> Option<[u8; 16]>;
        size(name: &str) -> io::Result<u64>;
        read(name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()>;
        write(name: &str, offset: u64, bytes: &[u8]) -> io::Result<()>;
        sync(name: &str) -> io::Result<()>;
        allocate(name: &str, len: u64) -> io::Result<()>;
        rename(from: &str, to: &str) -> io::Result<()>;
        remove(name: &str) -> io::Result<()>;
        sync_dir() -> io::Result<()>;
        map(name: &str) -> io::Result<Arc<Mapping>>;
        write_map(name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
        sync_map(name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
        warm(mapping: &Mapping, range: Range<usize>) -> io::Result<()>;
    }
}

#[test]
fn segments_that_come_or_go_meanwhile_are_no_damage() {
    let image = image(60, true);
    let names = segments(&image);
    let without_the_newest = names[..2].to_vec();
    let with_a_removed_one = [&names[..], &[segment_name(99)]].concat();
    for early in [without_the_newest, with_a_removed_one] {
        let files = || ListedEarly(MemoryDisk::from_image(&image), vec![early.clone()].into());
        assert!(OfflineLog::read(&files(), false).is_err(), "{early:?}");
        assert_eq!(verify(&files(), false).expect("read again").last.index, 120);
    }
}

#[test]
fn a_last_segment_that_is_all_zeros_is_refused_after_a_clean_close() {
    let mut image = image(20, true);
    let has_header = |name: &String| image[name][..8] != [0; 8];
    let last = segments(&image).into_iter().rfind(has_header);
    image.get_mut(&last.expect("in use")).expect("there").fill(0);
    let said = refused(&image).to_string();
    assert!(said.contains("neither copy of its header"), "{said}");
}

#[test]
fn a_read_that_fails_is_reported_and_not_tried_again() {
    let disk = MemoryDisk::from_image(&image(4, true));
    disk.fail_read(0);
    let said = verify(&disk, false).expect_err("unreadable");
    assert_matches!(said, OpenError::Io { .. });
}

#[test]
fn a_log_that_never_stops_changing_is_read_four_times() {
    let image = image(4, true);
    let stale = |number| [segments(&image), vec![segment_name(number)]].concat();
    for (changes, read) in [(3, true), (4, false)] {
        let listings: Vec<_> = (90..90 + changes).map(stale).collect();
        let files = ListedEarly(MemoryDisk::from_image(&image), listings.into());
        assert_eq!(verify(&files, false).is_ok(), read, "{changes} changes");
    }
}

#[test]
fn a_stopped_log_tells_the_terms_and_configurations_behind_its_start() {
    let disk = MemoryDisk::new();
    let mut rig = open(&disk);
    for index in 1..=4 {
        let mut list = entries(index, &[20]);
        list[0].kind = EntryKind::Configuration;
        rig.try_write(None, None, own(index, index + 10, &list)).expect("written");
    }
    rig.settle();
    rig.compact(12, 2);
    rig.settle();
    rig.log.close().expect("closes");

    let log = OfflineLog::read(&disk, false).expect("whole");
    let terms = [1, 2, 3, 4, 5].map(|index| log.term(index));
    assert_eq!(terms, [None, Some(12), Some(13), Some(14), None]);
    let indexes: Vec<_> = log.configurations().map(|entry| entry.id.index).collect();
    assert_eq!(indexes, [3, 4]);
}
