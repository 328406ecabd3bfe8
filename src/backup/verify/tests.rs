use std::assert_matches;
use std::fs;
use std::io::Write;
use std::os::fd::AsRawFd;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use zerocopy::IntoBytes;

use super::super::compression::compress;
use super::super::format::Body;
use super::super::store::SUFFIX;
use super::super::tests::{LIMITS, files, id, info, job, store, sum};
use super::*;
use crate::backup::{BackupError, BackupStore, Listed};
use crate::state_machine::{ApplyContext, CommandError, Frozen};
use crate::types::random::Random;
use crate::types::test_tier::by_tier;

const MIB: usize = 1 << 20;

/// A state of any bytes, of which only the checksum is kept.
#[derive(Debug, Default)]
struct Checksum {
    crc: u32,
    /// The bytes that a restore has read, also if it failed.
    read: Arc<AtomicU64>,
    /// Whether a restore fails with [`OwnError`].
    refuses: bool,
}

#[derive(Debug, thiserror::Error)]
#[error("the schema is too old")]
struct OwnError;

impl StateMachine for Checksum {
    type Command = ();
    type Response = ();
    type View = ();

    fn encode((): &(), _: &mut Vec<u8>) -> Result<(), CommandError> {
        Ok(())
    }

    fn decode(_: &[u8]) -> Result<(), CommandError> {
        Ok(())
    }

    fn apply(&mut self, _: &ApplyContext, (): ()) {}

    fn view(&self) -> Arc<()> {
        Arc::new(())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        unreachable!("the tests write their states themselves")
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        if self.refuses {
            return Err(io::Error::new(io::ErrorKind::InvalidData, OwnError).into());
        }

        let mut state = CrcReader::new(reader);
        let copied = io::copy(&mut state, &mut io::sink());
        self.read.store(state.crc().amount().into(), Ordering::Relaxed);
        self.crc = state.crc().sum();
        copied.map(drop).map_err(RestoreError::Io)
    }

    fn digest(&self) -> u128 {
        self.crc.into()
    }
}

struct Raw(Vec<u8>);

impl Frozen for Raw {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(&self.0)
    }
}

fn create(store: &BackupStore, state: &[u8], how: Compression) -> Result<Listed, BackupError> {
    let info = info(9, crc32fast::hash(state).into());
    store.create(&id("made"), Box::new(Raw(state.to_vec())), how, &job(), |_| Ok(info.clone()))
}

fn upload(store: &BackupStore, file: &[u8], mut machine: Checksum) -> Result<Listed, BackupError> {
    store.receive(&id("sent"), (0, &mut &*file), sum(file), &job(), &mut machine)
}

/// Each reader also compares the digest of the state with that in the head.
fn assert_readers_take(store: &BackupStore, made: &Listed, case: &str) {
    let path = store.path(&made.id, SUFFIX);
    let offline = verify_file(&path, Checksum::default(), store.limits());
    assert_eq!(offline.expect(case).info, made.info, "{case}");
    let stored = store.verify(&made.id, &job(), &mut Checksum::default());
    assert_eq!(stored.expect(case).info, made.info, "{case}");
    let sent = upload(store, &fs::read(path).expect("a file"), Checksum::default());
    assert_eq!(sent.expect(case).info, made.info, "{case}");
}

fn packed(how: Compression, bytes: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    compress(how, &mut &*bytes, &mut out).expect("compressed");
    out
}

/// A run of one byte that is long enough for the ratio to count, at `position` among two runs of noise. The noise is
/// this many `percent` of what the state needs to keep to `max_ratio`.
fn uneven_state(random: &mut Random, position: usize, max_ratio: u64, percent: u64) -> Vec<u8> {
    let run = vec![random.next() as u8; 8 * MIB + 1 + random.index(MIB)];
    let noise = (run.len() as u64 / (max_ratio - 1) * percent / 100) as usize;
    let first = random.index(noise);

    let mut parts = vec![random.bytes(first), random.bytes(noise - first)];
    parts.insert(position, run);
    parts.concat()
}

#[test]
fn every_backup_that_was_made_is_verified_restored_and_uploaded() {
    for seed in 0..by_tier(4, 60) {
        let mut random = Random::named(seed, "uneven state", 0);
        // With a larger limit, the bytes that a decompressor reads ahead would cover the run.
        let max_ratio = random.between(16, 48);
        let shrinks_too_much = seed % 4 == 3;
        let percent = if shrinks_too_much { random.between(1, 90) } else { random.between(101, 200) };
        let state = uneven_state(&mut random, seed as usize % 3, max_ratio, percent);

        for how in Compression::ALL {
            let (_dir, store) = store(BackupLimits { max_ratio, ..LIMITS });
            let case = format!("seed {seed}, {how}");
            let made = create(&store, &state, how).expect(&case);
            assert_eq!(made.compression, if shrinks_too_much { Compression::None } else { how }, "{case}");
            assert_readers_take(&store, &made, &case);
        }
    }
}

#[test]
fn a_backup_at_the_limit_of_size_is_either_readable_or_not_made() {
    const MAX: usize = 5000;
    for how in Compression::ALL {
        for (len, is_noise) in
            [MAX - HEAD_LEN, MAX - HEAD_LEN + 1, MAX].into_iter().flat_map(|len| [(len, false), (len, true)])
        {
            let (_dir, store) = store(BackupLimits { max_bytes: MAX as u64, ..LIMITS });
            let state = if is_noise { Random::new(1).bytes(len) } else { vec![0; len] };
            let case = format!("{len} bytes, {how}, noise: {is_noise}");

            let made = create(&store, &state, how);
            if len + HEAD_LEN <= MAX || !is_noise && how != Compression::None {
                assert_readers_take(&store, &made.expect(&case), &case);
            } else {
                assert_matches!(made, Err(BackupError::TooLarge { .. }), "{case}: {made:?}");
                assert_eq!(files(&store).len(), 0, "{case}");
            }
        }
    }
}

#[test]
fn the_caller_gets_the_error_of_its_state_machine_with_its_type() {
    let (_dir, store) = store(LIMITS);
    let made = create(&store, b"state", Compression::None).expect("made");
    let path = store.path(&made.id, SUFFIX);
    let machine = || Checksum { refuses: true, ..Checksum::default() };

    let mut file = File::open(&path).expect("a file");
    for verified in [verify(&mut file, machine(), LIMITS), verify_file(&path, machine(), LIMITS)] {
        verified.expect_err("refused").downcast::<OwnError>().expect("its own error");
    }
}

#[test]
fn a_head_that_lies_about_a_length_gets_little_decompressed() {
    let (dir, store) = store(LIMITS);
    let path = dir.path().join("lying");
    let bomb = packed(Compression::Zstd, &vec![0; 32 * MIB]);
    // The first claims a body that the file lacks, and the second a small state.
    for (len, state_len, most) in [(MIB, 32 * MIB, 9 * MIB), (bomb.len(), 1000, 1001)] {
        let crc = crc32fast::hash(&bomb);
        let body = Body { compression: Compression::Zstd, len: len as u64, state_len: state_len as u64, crc };
        let file = [Head::seal(&info(9, 1), &body).as_bytes(), &bomb].concat();
        fs::write(&path, &file).expect("written");

        for is_upload in [false, true] {
            let machine = Checksum::default();
            let read = Arc::clone(&machine.read);
            if is_upload {
                let refused = upload(&store, &file, machine);
                assert_matches!(refused, Err(BackupError::Damaged { .. }));
            } else {
                let refused = verify_file(&path, machine, LIMITS).expect_err("refused");
                assert_eq!(refused.kind(), io::ErrorKind::InvalidData);
            }
            assert!(read.load(Ordering::Relaxed) <= most as u64, "{read:?} of {state_len}");
        }
    }
}

#[test]
fn without_a_known_length_each_prefix_keeps_to_the_ratio() {
    let (dir, store) = store(LIMITS);
    // The zeros outweigh even the bytes that the decompressor reads ahead.
    let state = [vec![0; 36 * MIB], Random::new(1).bytes(MIB / 4)].concat();
    let made = create(&store, &state, Compression::Zstd).expect("made");
    let file = fs::read(store.path(&made.id, SUFFIX)).expect("a file");
    let assert_refused = |verified: io::Result<Verified<Checksum>>| {
        assert_eq!(verified.expect_err("refused").kind(), io::ErrorKind::FileTooLarge);
    };

    assert_refused(verify(&mut file.as_slice(), Checksum::default(), LIMITS));

    let (reader, mut writer) = io::pipe().expect("a pipe");
    let pipe = format!("/dev/fd/{}", reader.as_raw_fd());
    std::thread::scope(|scope| {
        let file = &file;
        scope.spawn(move || writer.write_all(file));
        let verified = verify_file(Path::new(&pipe), Checksum::default(), LIMITS);
        // A writer that still waits ends with the last reader.
        drop(reader);
        assert_refused(verified);
    });

    let wrapped = packed(Compression::Zstd, &file);
    let path = dir.path().join("wrapped");
    fs::write(&path, &wrapped).expect("written");
    assert_refused(verify_file(&path, Checksum::default(), LIMITS));
    let refused = upload(&store, &wrapped, Checksum::default());
    assert_matches!(refused, Err(BackupError::TooLarge { .. }));

    assert_readers_take(&store, &made, "the file itself");
}
