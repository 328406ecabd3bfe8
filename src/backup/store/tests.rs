use std::assert_matches;
use std::io::Write;
use std::os::unix::fs::PermissionsExt;

use super::super::compression::Compression;
use super::super::format::BackupInfo;
use super::super::partial::PARTIAL;
use super::super::tests::{self, files, id, job};
use super::*;
use crate::state_machine::Frozen;
use crate::wal::leads_to;

struct Bytes(Vec<u8>);

impl Frozen for Bytes {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        // In pieces, as a state machine writes.
        self.0.chunks(1000).try_for_each(|piece| out.write_all(piece))
    }
}

struct Fails(io::ErrorKind);

impl Frozen for Fails {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        out.write_all(b"half")?;
        Err(self.0.into())
    }
}

fn info(index: u64) -> BackupInfo {
    tests::info(index, u128::MAX - 5)
}

fn store() -> (tempfile::TempDir, BackupStore) {
    tests::store(BackupLimits::default())
}

#[test]
fn what_is_written_is_read_back() {
    let (_dir, store) = store();
    let body: Vec<u8> = (0..700_000u32).map(|n| (n * 7) as u8).collect();
    let listed = store
        .create(&id("a"), Box::new(Bytes(body.clone())), Compression::None, &job(), |written| {
            let mut read_back = Vec::new();
            written.read_to_end(&mut read_back).expect("read back");
            assert_eq!(read_back, body);
            Ok(info(9))
        })
        .expect("create");

    let size = listed.size;
    assert_eq!(size, (HEAD_LEN + body.len()) as u64);
    let mut reader = store.read(&id("a")).expect("read");
    assert_eq!(reader.size, size);

    let mut whole = Vec::new();
    while (whole.len() as u64) < size {
        whole.extend(reader.chunk(whole.len() as u64, BUFFER).expect("chunk"));
    }
    let digest = aws_lc_rs::digest::digest(&SHA256, &whole);
    assert_eq!(digest.as_ref(), reader.sha256);
    assert!(reader.chunk(size + 1, 10).expect("beyond").is_empty());
    assert_eq!(whole[HEAD_LEN..], body);

    assert_eq!(fs::metadata(store.path(&id("a"), SUFFIX)).expect("metadata").permissions().mode() & 0o777, 0o600);
}

#[test]
fn names_are_never_overwritten_and_lists_are_sorted() {
    let (_dir, store) = store();
    for (name, index) in [("b", 2), ("a", 1), ("a.1", 3)] {
        let state = Box::new(Bytes(vec![1; 10]));
        store.create(&id(name), state, Compression::None, &job(), |_| Ok(info(index))).expect("create");
    }
    let again = store.create(&id("a"), Box::new(Bytes(vec![])), Compression::None, &job(), |_| Ok(info(8)));
    assert_matches!(again, Err(BackupError::Exists(_)));
    let list = store.list().expect("list");
    let names: Vec<_> = list.whole.iter().map(|listed| (listed.id.as_str(), listed.info.applied.index)).collect();
    assert_eq!(names, [("a", 1), ("a.1", 3), ("b", 2)]);
    assert!(list.damaged.is_empty());

    store.delete(&id("a")).expect("delete");
    assert_matches!(store.delete(&id("a")), Err(BackupError::NotFound(_)));
    assert_eq!(files(&store), ["a.1.snapshot", "b.snapshot"]);
}

#[test]
fn a_failed_write_leaves_nothing_and_names_a_full_disk() {
    let (_dir, store) = store();
    let full = Fails(io::ErrorKind::StorageFull);
    assert_matches!(
        store.create(&id("a"), Box::new(full), Compression::None, &job(), |_| Ok(info(1))),
        Err(BackupError::Full { .. })
    );
    let broken = Fails(io::ErrorKind::Other);
    assert_matches!(
        store.create(&id("a"), Box::new(broken), Compression::None, &job(), |_| Ok(info(1))),
        Err(BackupError::Io { .. })
    );
    let wrong = store.create(&id("a"), Box::new(Bytes(vec![1])), Compression::None, &job(), |_| {
        Err(crate::backup::verify::invalid("digest"))
    });
    assert_matches!(wrong, Err(BackupError::Damaged { .. }));
    assert!(files(&store).is_empty());
}

#[test]
fn leftovers_of_a_crash_are_removed_at_the_next_start() {
    let (_dir, store) = store();
    let partial = store.path(&id("a"), PARTIAL);
    fs::write(&partial, b"half").expect("write");
    BackupStore::open(&store.dir, store.limits).expect("open");
    assert!(files(&store).is_empty());
    // Nor does one that is still there hold its name.
    fs::write(&partial, b"half").expect("write");
    let state = Box::new(Bytes(vec![1]));
    let made = store.create(&id("a"), state, Compression::None, &job(), |_| Ok(info(1)));
    assert!(made.is_ok());
    assert_eq!(files(&store), ["a.snapshot"]);
}

/// A starting node leaves alone the backup that another one is writing to their common directory.
#[test]
fn what_another_node_is_writing_stays() {
    let (_dir, one) = store();
    let state = Box::new(Bytes(vec![1; 10]));
    let made = one.create(&id("a"), state, Compression::None, &job(), |_| {
        let other = BackupStore::open(&one.dir, one.limits).expect("opens");
        assert_eq!(files(&other), ["a.partial"]);
        let state = Box::new(Bytes(vec![2; 10]));
        let same = other.create(&id("a"), state, Compression::None, &job(), |_| Ok(info(2)));
        assert_matches!(same, Err(BackupError::Exists(_)));
        Ok(info(1))
    });
    assert_eq!(made.expect("made").info, info(1));
    assert_eq!(files(&one), ["a.snapshot"]);
}

#[test]
fn every_flipped_bit_and_every_cut_is_found() {
    let (_dir, store) = store();
    let state = Box::new(Bytes(vec![42; 64]));
    store.create(&id("a"), state, Compression::None, &job(), |_| Ok(info(1))).expect("create");
    let path = store.path(&id("a"), SUFFIX);
    let good = fs::read(&path).expect("read");
    let damaged = |bytes: &[u8]| {
        fs::write(&path, bytes).expect("write");
        matches!(store.read(&id("a")), Err(BackupError::Damaged { .. }))
    };

    for bit in 0..good.len() * 8 {
        let mut bad = good.clone();
        bad[bit / 8] ^= 1 << (bit % 8);
        assert!(damaged(&bad), "bit {bit}");
    }

    for len in 0..good.len() {
        assert!(damaged(&good[..len]), "cut to {len}");
    }

    let longer = [good.as_slice(), b"x"].concat();
    assert!(damaged(&longer));
    assert!(!damaged(&good));
}

#[test]
fn a_symbolic_link_is_not_followed() {
    let (dir, store) = store();
    let state = Box::new(Bytes(vec![42; 64]));
    store.create(&id("a"), state, Compression::None, &job(), |_| Ok(info(1))).expect("create");
    let outside = dir.path().join("outside");
    fs::rename(store.path(&id("a"), SUFFIX), &outside).expect("move");
    std::os::unix::fs::symlink(&outside, store.path(&id("a"), SUFFIX)).expect("link");
    assert!(store.read(&id("a")).is_err());
    let list = store.list().expect("list");
    assert_eq!((list.whole.len(), list.damaged.len()), (0, 1));
}

/// Nodes that start together must not remove each other's new files.
#[test]
fn a_new_file_of_the_same_name_is_told_from_the_open_one() {
    let (dir, _store) = store();
    let path = dir.path().join("a.partial");
    let old = File::create(&path).expect("created");
    assert!(leads_to(&path, &old).expect("found"));
    fs::remove_file(&path).expect("removed");
    assert!(!leads_to(&path, &old).expect("missing"));
    let new = File::create(&path).expect("created");
    assert!(!leads_to(&path, &old).expect("found"));
    assert!(leads_to(&path, &new).expect("found"));
}

/// Like a bind mount, a descriptor with `O_PATH` keeps a file without opening it.
#[cfg(target_os = "linux")]
#[test]
fn a_removed_backup_stays_whole_where_it_is_mounted() {
    use rustix::fs::{Mode, OFlags, fstat, open};

    const LEN: u64 = 64 << 20;
    let (_dir, store) = store();
    // After a crash, a complete backup may also have the name of an incomplete one.
    for suffix in [SUFFIX, PARTIAL] {
        let path = store.path(&id("a"), suffix);
        let file = fs::File::create(&path);
        file.and_then(|file| file.set_len(LEN)).expect("created");
        let mounted = open(&path, OFlags::PATH, Mode::empty()).expect("found");

        match suffix {
            SUFFIX => store.delete(&id("a")).expect("deleted"),
            _ => remove_unlocked(&path).expect("removed"),
        }
        assert!(!path.exists());
        assert_eq!(fstat(mounted).expect("its length").st_size as u64, LEN);
    }
}

#[cfg(feature = "server")]
#[test]
fn the_search_for_a_cluster_finds_its_newest_backup_and_fails_only_if_it_may_have_missed_one() {
    use std::os::unix::fs::symlink;

    let (dir, store) = store();
    let newest = |dir: &Path, cluster| newest_of(dir, crate::types::ClusterId([cluster; 16])).map_err(drop);
    for (name, index) in [("a", 2), ("unconfirmed-b", 3), ("c", 1)] {
        let state = Box::new(Bytes(vec![1]));
        store.create(&id(name), state, Compression::None, &job(), |_| Ok(info(index))).expect("made");
    }
    let torn = store.dir().join("torn.snapshot");
    fs::write(&torn, "damaged").expect("written");
    symlink("a.snapshot", store.dir().join("latest.snapshot")).expect("linked");
    symlink("unmounted", dir.path().join("share")).expect("linked");

    assert_eq!(newest(store.dir(), 7), Ok(Some("unconfirmed-b".to_owned())));
    assert_eq!(newest(store.dir(), 8), Ok(None));
    assert_eq!(newest(&dir.path().join("not/made/yet"), 7), Ok(None));
    for unlisted in [torn, dir.path().join("share"), dir.path().join("share/backups")] {
        assert_eq!(newest(&unlisted, 7), Err(()), "{unlisted:?}");
    }
}
