use std::assert_matches;

use super::super::compression;
use super::super::tests::{LIMITS, files, id, info, job, sum};
use super::*;
use crate::router::{RouterCommand, RouterStateMachine};
use crate::state_machine::{ApplyContext, InMemory, SerdeStateMachine, StateMachine};
use crate::types::random::Random;

fn store() -> (tempfile::TempDir, BackupStore) {
    super::super::tests::store(LIMITS)
}

/// With this many bytes that compress by nothing, or by a lot.
fn machine(bytes: u32, random: bool) -> RouterStateMachine {
    let mut machine = RouterStateMachine::new();
    let config = if random { Random::new(1).bytes(bytes as usize) } else { vec![0; bytes as usize] };
    for (index, piece) in config.chunks(1 << 20).enumerate() {
        let context = ApplyContext { index: index as u64 + 1, term: 1, time_us: 1 };
        let command = RouterCommand::CreatePipeline {
            pipeline_id: format!("p-{index}"),
            name: String::new(),
            config: piece.to_vec(),
        };
        machine.apply(&context, command);
    }
    machine
}

fn made(store: &BackupStore, name: &str, state: &RouterStateMachine, how: Compression) -> Listed {
    let info = info(9, state.digest());
    store.create(&id(name), state.freeze(), how, &job(), |_| Ok(info.clone())).expect("made")
}

fn bytes(store: &BackupStore, name: &str) -> Vec<u8> {
    fs::read(store.path(&id(name), SUFFIX)).expect("file")
}

fn sent(store: &BackupStore, name: &str, bytes: &[u8]) -> Result<Listed, BackupError> {
    let input = &mut &*bytes;
    store.receive(&id(name), (0, input), sum(bytes), &job(), &mut RouterStateMachine::new())
}

#[test]
fn every_compression_is_read_back() {
    let (_dir, store) = store();
    let state = machine(300_000, false);
    let mut sizes = Vec::new();
    for how in [Compression::None, Compression::Gzip, Compression::Zstd] {
        let name = how.to_string();
        let listed = made(&store, &name, &state, how);
        assert_eq!(listed.compression, how);
        let mut again = RouterStateMachine::new();
        store.verify(&id(&name), &job(), &mut again).expect("whole");
        assert_eq!(again.digest(), state.digest());
        assert_eq!(listed.size, bytes(&store, &name).len() as u64);
        sizes.push(listed.size);
    }
    assert!(sizes[1] < sizes[0] / 10 && sizes[2] < sizes[0] / 10);
    assert_eq!(files(&store).len(), 3);
}

#[test]
fn a_state_that_shrinks_too_much_stays_as_it_is() {
    let (_dir, store) = store();
    let state = machine(16 << 20, false);
    let listed = made(&store, "a", &state, Compression::Zstd);
    assert_eq!(listed.compression, Compression::None);
    assert!(store.verify(&id("a"), &job(), &mut RouterStateMachine::new()).is_ok());
    assert_eq!(files(&store).len(), 1);
}

#[test]
fn what_comes_is_kept_as_it_was_before_somebody_compressed_it() {
    let (_dir, store) = store();
    let state = machine(300_000, true);
    made(&store, "here", &state, Compression::Zstd);
    let plain = bytes(&store, "here");
    for how in [Compression::None, Compression::Gzip, Compression::Zstd] {
        let mut wrapped = Vec::new();
        compression::compress(how, &mut &*plain, &mut wrapped).expect("wrapped");
        let name = format!("there-{how}");
        let listed = sent(&store, &name, &wrapped).expect("taken");
        assert_eq!(listed.info.digest, state.digest());
        assert_eq!(bytes(&store, &name), plain);
    }
    let again = sent(&store, "here", &plain);
    assert_matches!(again, Err(BackupError::Exists(_)));
    assert_eq!(files(&store).len(), 4);
}

#[test]
fn what_is_damaged_or_too_large_leaves_nothing() {
    let (_dir, store) = store();
    made(&store, "a", &machine(3000, true), Compression::Zstd);
    let whole = bytes(&store, "a");
    store.delete(&id("a")).expect("deleted");
    let damaged = |bytes: &[u8]| {
        let refused = sent(&store, "a", bytes);
        matches!(refused, Err(BackupError::Damaged { .. }))
    };

    for at in (0..whole.len()).filter(|at| *at < HEAD_LEN || at % 13 == 0) {
        let mut flipped = whole.clone();
        flipped[at] ^= 0x10;
        assert!(damaged(&flipped), "byte {at}");
    }
    for len in (0..whole.len()).step_by(31) {
        assert!(damaged(&whole[..len]), "cut to {len}");
    }
    assert!(damaged(&[whole.as_slice(), b"x"].concat()));

    let mut bomb = Vec::new();
    compression::compress(Compression::Zstd, &mut &*vec![0; 32 << 20], &mut bomb).expect("packed");
    let refused = sent(&store, "a", &bomb);
    assert_matches!(refused, Err(BackupError::TooLarge { .. }));

    assert_eq!(files(&store).len(), 0);
    assert!(sent(&store, "a", &whole).is_ok());
}

#[test]
fn a_bomb_within_a_snapshot_is_refused_by_its_own_head_and_by_what_comes_of_it() {
    let (_dir, store) = store();
    let mut packed = Vec::new();
    compression::compress(Compression::Zstd, &mut &*vec![0; 32 << 20], &mut packed).expect("packed");
    for state_len in [32 << 20, 1000] {
        let info = info(9, 1);
        let body =
            Body { compression: Compression::Zstd, len: packed.len() as u64, state_len, crc: crc32fast::hash(&packed) };
        let file = [Head::seal(&info, &body).as_bytes(), &packed].concat();
        let refused = sent(&store, "a", &file).expect_err("refused");
        let by_its_head = matches!(refused, BackupError::TooLarge { .. });
        assert_eq!(by_its_head, state_len > 1000, "{refused}");
    }
    assert_eq!(files(&store).len(), 0);
}

#[test]
fn a_cancelled_job_leaves_nothing() {
    let (_dir, store) = store();
    let state = machine(3000, true);
    let job = job();
    drop(job.cancel_on_drop());
    let how = Compression::Zstd;
    let ended = store.create(&id("a"), state.freeze(), how, &job, |_| Err(std::io::Error::other("never asked")));
    assert_matches!(ended, Err(BackupError::Cancelled(_)));
    assert_eq!(files(&store).len(), 0);
}

#[test]
fn a_newer_cluster_s_state_is_refused() {
    let (_dir, store) = store();
    let state = machine(10, true);
    let info = BackupInfo { feature_level: 999, ..info(9, state.digest()) };
    let how = Compression::None;
    store.create(&id("a"), state.freeze(), how, &job(), |_| Ok(info.clone())).expect("made");
    let refused = store.verify(&id("a"), &job(), &mut RouterStateMachine::new());
    let why = refused.expect_err("refused").to_string();
    assert!(why.contains("feature level 999"), "{why}");
}

/// A state that asks for a borrowed string behind much other data.
#[derive(Clone, Default, serde::Serialize, serde::Deserialize)]
struct Borrowing {
    padding: String,
    #[serde(deserialize_with = "borrowed")]
    name: String,
}

fn borrowed<'de, D: serde::Deserializer<'de>>(from: D) -> Result<String, D::Error> {
    <&str as serde::Deserialize>::deserialize(from).map(str::to_owned)
}

impl SerdeStateMachine for Borrowing {
    type Command = ();
    type Response = ();

    fn apply(&mut self, _: &ApplyContext, (): ()) {}
}

#[test]
fn a_state_that_borrows_strings_is_checked_and_verified() {
    let (_dir, store) = store();
    let empty = InMemory::<Borrowing>::default;
    let state = InMemory::new(Borrowing { padding: "a".repeat(2 << 20), name: "ann".to_owned() });
    let mut scratch = empty();
    let check = |written: &mut dyn Read| {
        let restored = scratch.restore(written).map_err(io::Error::other);
        restored.map(|()| info(9, scratch.digest()))
    };
    store.create(&id("a"), state.freeze(), Compression::None, &job(), check).expect("made");
    let mut again = empty();
    store.verify(&id("a"), &job(), &mut again).expect("verified");
    assert_eq!(again.view().name, "ann");
    let verified = crate::backup::verify_file(&store.path(&id("a"), SUFFIX), empty(), LIMITS);
    assert_eq!(verified.expect("verified").machine.view().name, "ann");
}

/// Begins the backup `a` as a node does whose locks no other node sees.
fn begin_unseen(store: &BackupStore, suffix: &str, content: &str) -> Partial {
    let mut partial = store.begin_file(&id("a"), suffix).expect("begun");
    partial.file.unlock().expect("unlocked");
    partial.file.write_all(content.as_bytes()).expect("written");
    partial
}

#[test]
fn without_locks_a_node_gives_the_name_only_to_its_own_file() {
    for suffix in [PARTIAL, PACKING] {
        let (_dir, store) = store();
        let first = begin_unseen(&store, suffix, "whole");
        let second = begin_unseen(&store, suffix, "half");
        store.publish(&id("a"), &first.path, &job()).expect("named");
        let late = store.publish(&id("a"), &second.path, &job());
        assert_matches!(late, Err(BackupError::Exists(_)));
        drop((first, second));
        assert_eq!(bytes(&store, "a"), b"whole");
        assert_eq!(files(&store), ["a.snapshot"]);
    }
}

#[test]
fn a_backup_fails_if_a_starting_node_has_removed_its_file() {
    let (_dir, store) = store();
    let first = begin_unseen(&store, PARTIAL, "whole");
    let other = BackupStore::open(store.dir(), LIMITS).expect("opened");
    let _second = begin_unseen(&other, PARTIAL, "half");
    let why = store.publish(&id("a"), &first.path, &job()).expect_err("its file is gone").to_string();
    assert!(why.contains("was removed"), "{why}");
    drop(first);
    assert_eq!(files(&store), ["a.partial"]);
}

#[test]
fn a_backup_gets_the_room_of_what_a_crashed_node_has_left_under_its_name() {
    let (_dir, store) = store();
    for (name, suffix) in [("a", PARTIAL), ("a", PACKING), ("b", PACKING)] {
        let name = unique_name(&id(name), suffix).expect("a name");
        let left = File::create(store.dir().join(name)).expect("created");
        left.set_len(1 << 43).expect("a sparse file");
    }
    let _begun = store.begin_file(&id("a"), PARTIAL).expect("begun");
    assert_eq!(files(&store), ["a.partial", "b.packing"]);
}

const GROWING: &str = "a~0000000000000001.packing";

/// A state or an upload that fails with this error, while two nodes that are alive write the same backup. The lock of
/// one does not show.
struct Fails {
    kind: io::ErrorKind,
    other: std::sync::mpsc::Sender<File>,
    dir: std::path::PathBuf,
}

impl Read for Fails {
    fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
        let locked = create_locked(&self.dir.join("a.packing"))?;
        fs::write(self.dir.join(GROWING), "more")?;
        self.other.send(locked).expect("the test keeps it");
        Err(self.kind.into())
    }
}

impl Frozen for Fails {
    fn write(mut self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        io::copy(&mut self, out).map(drop)
    }
}

#[test]
fn a_backup_that_lacked_space_removes_the_unlocked_files_of_its_name() {
    for is_upload in [false, true] {
        for (kind, left) in [
            (io::ErrorKind::StorageFull, &["a.packing", "a.packing", "b.partial"][..]),
            (io::ErrorKind::Other, &["a.packing", "a.packing", "a.partial", "b.partial"]),
        ] {
            let (_dir, store) = store();
            for name in ["a.partial", "b.partial", GROWING] {
                File::create(store.dir().join(name)).expect("created");
            }
            let (other, _locked) = std::sync::mpsc::channel();
            let dir = store.dir().to_owned();
            let mut fails = Fails { kind, other, dir };

            let failed = if is_upload {
                let mut machine = RouterStateMachine::new();
                store.receive(&id("a"), (0, &mut fails), sum(b"a"), &job(), &mut machine)
            } else {
                let check = |_: &mut dyn Read| Err(std::io::Error::other("never asked"));
                store.create(&id("a"), Box::new(fails), Compression::None, &job(), check)
            };

            failed.expect_err("it fails");
            assert_eq!(files(&store), left, "{kind}, upload: {is_upload}");
        }
    }
}
