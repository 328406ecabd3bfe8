use std::sync::Arc;

use super::*;
use crate::types::random::Random;
use crate::wal::MemoryDisk;

struct Text(Vec<u8>);

impl Frozen for Text {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        // In pieces that are no chunks.
        self.0.chunks(777).try_for_each(|piece| out.write_all(piece))
    }
}

fn head() -> SnapshotHead {
    SnapshotHead {
        cluster: ClusterId([1; 16]),
        genesis: Incarnation([2; 16]),
        last: LogId::new(3, 4),
        time_us: 5,
        digest: 6,
        session_bytes: 0,
        configuration: (7, vec![8; 9]),
    }
}

fn written(disk: &Arc<MemoryDisk>, state: &[u8]) -> SnapshotSum {
    let state = Box::new(Text(state.to_vec()));
    write(&**disk, "a", &head(), state, &mut |_| Ok(())).expect("written")
}

fn read(disk: &Arc<MemoryDisk>) -> Result<(SnapshotHead, Vec<u8>), String> {
    let mut file = SnapshotFile::open(disk, "a").map_err(|error| error.to_string())?;
    let mut state = Vec::new();
    file.read_to_end(&mut state).map_err(|error| error.to_string())?;
    if !file.is_read() {
        return Err("bytes follow".to_owned());
    }
    Ok((file.head, state))
}

#[test]
fn a_state_of_any_length_comes_back_with_its_head() {
    for len in [0, 1, CHUNK - 1, CHUNK, CHUNK + 1, 3 * CHUNK + 5] {
        let disk = Arc::new(MemoryDisk::new());
        let state: Vec<u8> = (0..len).map(|at| (at % 251) as u8).collect();
        let whole = written(&disk, &state);
        assert_eq!(read(&disk).expect("whole"), (head(), state), "{len}");
        assert_eq!(sum(&*disk, "a").expect("read"), whole);
        assert_eq!(whole.len, disk.size("a").expect("there"));
    }
}

/// A buffered writer ignores an error when it is dropped, and an incomplete snapshot must not replace the log.
#[test]
fn an_error_that_the_state_ignores_fails_the_snapshot() {
    struct Careless;
    impl Frozen for Careless {
        fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
            io::BufWriter::with_capacity(2 * CHUNK, out).write_all(&vec![7; CHUNK + 1])
        }
    }

    // Only one write fails: of the head, the full chunk, the rest or the end.
    for (failing, whole) in (1..=5).map(|nth| (nth, nth == 5)) {
        let mut writes = 0;
        let mut pace = move |_: usize| {
            writes += 1;
            if writes == failing { Err(io::Error::from(io::ErrorKind::StorageFull)) } else { Ok(()) }
        };
        let disk = MemoryDisk::new();
        let written = write(&disk, "a", &head(), Box::new(Careless), &mut pace);
        assert_eq!(written.is_ok(), whole);
    }
}

/// Bytes of version 1, pinned: a change here is a new version of the format.
#[test]
fn golden_replica_snapshot() {
    let disk = Arc::new(MemoryDisk::new());
    written(&disk, b"state");
    let image = disk.image();
    let hex: String = image["a"].iter().map(|byte| format!("{byte:02x}")).collect();
    let head = "636e767972657073010000008000000001010101010101010101010101010101\
                0202020202020202020202020202020204000000000000000300000000000000\
                0500000000000000060000000000000000000000000000000700000000000000\
                01000000";
    assert!(hex.starts_with(head), "{hex}");
    assert!(hex[208..].starts_with("0100000009000000080808080808080808"), "{hex}");
    assert!(hex[256..].starts_with("05000000"), "{hex}");
    assert_eq!(hex.len() / 2, 128 + 8 + 5 + 8);
}

/// Sessions add their section and nothing else.
#[test]
fn the_section_of_sessions_keeps_its_encoding() {
    let disk = Arc::new(MemoryDisk::new());
    let head = SnapshotHead { session_bytes: 3, ..head() };
    let state = Box::new(Text(b"one, two".to_vec()));
    write(&*disk, "a", &head, state, &mut |_| Ok(())).expect("written");
    assert_eq!(read(&disk).expect("whole"), (head, b"one, two".to_vec()));
    let image = disk.image();
    let section = [2, 0, 0, 0, 8, 0, 0, 0, 3, 0, 0, 0, 0, 0, 0, 0];
    assert_eq!(image["a"][12], 144, "bytes of the head");
    assert_eq!(image["a"][96], 2, "sections");
    assert_eq!(image["a"][128..144], section);
}

#[test]
fn every_damaged_byte_is_noticed_before_anything_behind_it_is_given_out() {
    let disk = Arc::new(MemoryDisk::new());
    let state = vec![7; 300];
    written(&disk, &state);
    let image = disk.image();
    let len = image["a"].len();

    for at in 0..len {
        let mut damaged = image.clone();
        damaged.get_mut("a").expect("there")[at] ^= 0x10;
        let damaged = Arc::new(MemoryDisk::from_image(&damaged));
        assert!(read(&damaged).is_err(), "byte {at}");
    }

    for cut in 0..len {
        let mut short = image.clone();
        short.get_mut("a").expect("there").truncate(cut);
        assert!(read(&Arc::new(MemoryDisk::from_image(&short))).is_err(), "cut {cut}");
    }

    let mut long = image.clone();
    long.get_mut("a").expect("there").push(0);
    assert!(read(&Arc::new(MemoryDisk::from_image(&long))).is_err());
}

/// A read after an error must not return the bytes of the damaged chunk.
#[test]
fn nothing_is_read_behind_a_damaged_chunk() {
    let disk = Arc::new(MemoryDisk::new());
    written(&disk, &[7; 2 * CHUNK]);
    let mut image = disk.image();
    image.get_mut("a").expect("there")[200] ^= 1;
    let disk = Arc::new(MemoryDisk::from_image(&image));
    let mut file = SnapshotFile::open(&disk, "a").expect("its head is whole");
    let mut state = Vec::new();
    for _ in 0..3 {
        assert!(file.read_to_end(&mut state).is_err());
    }
    assert!(state.is_empty() && !file.is_read());
}

#[test]
fn a_version_or_section_of_a_newer_release_is_refused_by_name() {
    let disk = Arc::new(MemoryDisk::new());
    written(&disk, b"state");
    let mut newer = disk.image();
    newer.get_mut("a").expect("there")[8] = 2;
    let why = read(&Arc::new(MemoryDisk::from_image(&newer))).expect_err("refused");
    assert_eq!(why, "its format version is 2, this program reads 1");
    let mut bytes = head().encode();
    bytes[FIXED] = 9;
    let crc = crc_of(&bytes);
    bytes[CRC_AT..FIXED].copy_from_slice(&crc.to_le_bytes());
    let why = SnapshotHead::decode(&bytes).expect_err("refused").to_string();
    assert_eq!(why, "it has a section of kind 9, which this release cannot read");
}

#[test]
fn arbitrary_bytes_are_refused_without_a_panic() {
    let mut random = Random::new(1);
    for len in 0..600 {
        let mut bytes = random.bytes(len);
        if len > 16 && len % 2 == 0 {
            bytes[..8].copy_from_slice(&MAGIC);
            bytes[8..12].copy_from_slice(&REPLICA_FORMAT.to_le_bytes());
        }
        let image = [("a".to_owned(), bytes)].into();
        assert!(read(&Arc::new(MemoryDisk::from_image(&image))).is_err(), "{len}");
    }
}

#[test]
fn a_writer_that_is_stopped_leaves_an_error() {
    let disk = Arc::new(MemoryDisk::new());
    let state = Box::new(Text(vec![1; 4 * CHUNK]));
    let mut pieces = 0;
    let stopped = write(&*disk, "a", &head(), state, &mut move |_| {
        pieces += 1;
        if pieces < 3 { Ok(()) } else { Err(io::Error::other("the node stops")) }
    });
    assert_eq!(stopped.expect_err("stopped").to_string(), "the node stops");
}

#[test]
fn a_file_is_read_only_after_a_valid_end() {
    let disk = Arc::new(MemoryDisk::new());
    let len = written(&disk, b"state").len;
    for damaged in [false, true] {
        if damaged {
            disk.write("a", len - 4, &[0; 4]).expect("written");
        }
        let mut file = SnapshotFile::open(&disk, "a").expect("its head is whole");
        file.read_exact(&mut [0; 5]).expect("the state");
        assert!(!file.is_read());
        assert_eq!(file.read(&mut [0]).ok(), (!damaged).then_some(0));
        assert_eq!(file.is_read(), !damaged);
    }
}

#[test]
fn wrong_lengths_and_other_files_are_refused_before_they_are_read() {
    for (at, number, why) in [
        (0, 0, "it is not a snapshot"),
        (12, 8, "the length of its head is wrong"),
        (12, 1000, "the length of its head is wrong"),
        (128, CHUNK as u32 + 1, "the checksum of a snapshot's chunk does not match"),
    ] {
        let disk = Arc::new(MemoryDisk::new());
        written(&disk, b"state");
        disk.write("a", at, &number.to_le_bytes()).expect("written");
        assert_eq!(read(&disk).expect_err("refused"), why);
    }
}
