use std::assert_matches;
use std::fs;

use super::super::compression::Compression;
use super::super::store::{BackupStore, SUFFIX};
use super::super::tests::{LIMITS, id, info, job, names, store, sum};
use super::*;
use crate::router::{RouterCommand, RouterStateMachine};
use crate::state_machine::{ApplyContext, StateMachine};
use crate::types::random::Random;

/// The bytes of a backup of a state that does not compress, and that state's digest.
fn backup(seed: u32) -> (Vec<u8>, u128) {
    let (dir, store) = store(LIMITS);
    let mut machine = RouterStateMachine::new();
    let command = RouterCommand::CreatePipeline {
        pipeline_id: "p".to_owned(),
        name: String::new(),
        config: Random::new(seed.into()).bytes(900_000),
    };
    let context = ApplyContext { index: 1, term: 1, time_us: 1 };
    machine.apply(&context, command);
    let info = info(9, machine.digest());
    store.create(&id("a"), machine.freeze(), Compression::None, &job(), |_| Ok(info.clone())).expect("made");
    (fs::read(dir.path().join("backups").join(format!("a{SUFFIX}"))).expect("file"), machine.digest())
}

/// Gives what it has in pieces of all sizes, and breaks off behind it.
struct Breaking<'a>(&'a [u8], usize);

impl Read for Breaking<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.1 = self.1 * 7 % 65_537 + 1;
        let now = self.0.len().min(out.len()).min(self.1);
        if now == 0 {
            return Err(io::ErrorKind::ConnectionAborted.into());
        }
        let (piece, rest) = self.0.split_at(now);
        out[..now].copy_from_slice(piece);
        self.0 = rest;
        Ok(now)
    }
}

fn sent(store: &BackupStore, name: &str, (from, piece): (usize, &[u8]), whole: &[u8]) -> Result<u128, BackupError> {
    let mut all = piece;
    let mut breaking = Breaking(piece, 1);
    let input: &mut dyn Read = if from + piece.len() < whole.len() { &mut breaking } else { &mut all };
    let (job, mut machine) = (job(), RouterStateMachine::new());
    let taken = store.receive(&id(name), (from as u64, input), sum(whole), &job, &mut machine);
    taken.map(|_| machine.digest())
}

fn breaks_off(store: &BackupStore, name: &str, to: usize, whole: &[u8]) {
    let broken = sent(store, name, (0, &whole[..to]), whole);
    assert_matches!(broken, Err(BackupError::Cancelled(_)));
}

#[test]
fn an_upload_that_breaks_off_anywhere_goes_on_to_the_same_state() {
    let (whole, digest) = backup(1);
    let (dir, store) = store(LIMITS);
    let end = whole.len();
    for cuts in [vec![1], vec![119, 120, 121], vec![BUFFER - 1, BUFFER, BUFFER + 1], vec![end / 3, end / 2, end - 1]] {
        let mut at = 0;
        for cut in &cuts {
            let broken = sent(&store, "a", (at, &whole[at..*cut]), &whole);
            assert_matches!(broken, Err(BackupError::Cancelled(_)));
            at = *cut;
            let known = store.upload(&id("a")).expect("kept");
            assert_eq!((known.received, known.sum), (at as u64, sum(&whole)));
            assert!(!known.under_way && known.finished.is_none());
        }

        assert_eq!(sent(&store, "a", (at, &whole[at..]), &whole).expect("whole"), digest, "{cuts:?}");
        assert_eq!(names(dir.path()), ["a.snapshot"]);
        let finished = store.upload(&id("a")).expect("remembered").finished;
        assert_eq!(finished.expect("it ended").size, end as u64);

        store.delete(&id("a")).expect("deleted");
        assert_eq!(store.upload(&id("a")), None);
    }
}

#[test]
fn an_upload_that_is_given_up_while_it_is_checked_goes_on_with_nothing_more() {
    let (whole, digest) = backup(1);
    let (dir, store) = store(LIMITS);
    let job = job();

    /// The caller goes away with the last byte.
    struct Leaving<'a>(&'a [u8], Option<super::super::job::CancelOnDrop>);
    impl Read for Leaving<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            let got = self.0.read(out)?;
            if got == 0 {
                self.1 = None;
            }
            Ok(got)
        }
    }

    let mut leaving = Leaving(&whole, Some(job.cancel_on_drop()));
    let mut machine = RouterStateMachine::new();
    let ended = store.receive(&id("a"), (0, &mut leaving), sum(&whole), &job, &mut machine);
    assert_matches!(ended, Err(BackupError::Cancelled(_)));

    let known = store.upload(&id("a")).expect("kept");
    assert_eq!(known.received, whole.len() as u64);
    assert_eq!(sent(&store, "a", (whole.len(), &[]), &whole).expect("whole"), digest);
    assert_eq!(names(dir.path()), ["a.snapshot"]);
}

#[test]
fn two_files_are_never_mixed() {
    let ((whole, digest), (other, other_digest)) = (backup(1), backup(2));
    let (dir, store) = store(LIMITS);
    let half = whole.len() / 2;
    let refused = |name: &str, from: usize, file: &[u8]| {
        let refused = sent(&store, name, (from, &file[from..]), file);
        matches!(refused, Err(BackupError::NotGoneOn { .. }))
    };

    assert!(refused("a", half, &whole), "nothing is kept");
    breaks_off(&store, "a", half, &whole);
    assert!(refused("b", half, &whole), "of another name");
    assert!(refused("a", half, &other), "another file");
    assert!(refused("a", half - 1, &whole), "some of it is there");
    assert!(refused("a", half + 1, &whole), "something is missing");

    // What was refused took nothing away.
    assert_eq!(sent(&store, "a", (half, &whole[half..]), &whole).expect("whole"), digest);
    store.delete(&id("a")).expect("deleted");

    // Another file that begins at 0 takes the place of what is kept.
    breaks_off(&store, "a", half, &whole);
    breaks_off(&store, "a", 1000, &other);
    assert!(refused("a", half, &whole), "it gave way");
    assert_eq!(sent(&store, "a", (1000, &other[1000..]), &other).expect("whole"), other_digest);
    store.delete(&id("a")).expect("deleted");

    // The right place in the wrong bytes: the sum is over the whole.
    breaks_off(&store, "a", half, &whole);
    let taken = sent(&store, "a", (half, &other[half..]), &whole);
    assert_matches!(taken, Err(BackupError::Damaged { .. }));
    assert_eq!(names(dir.path()), [""; 0], "and what is damaged is gone");

    // Another process wrote to the file.
    breaks_off(&store, "a", half, &whole);
    let partial = store.incomplete(&id("a")).expect("listed").remove(0);
    fs::write(partial, b"x").expect("written");
    assert!(refused("a", half, &whole), "it is not what came");
    assert_eq!(names(dir.path()), [""; 0]);
}

#[test]
fn what_is_kept_is_bounded_in_number_bytes_and_time() {
    let (whole, _) = backup(1);
    let (dir, few) = store(LIMITS);
    for name in ["a", "b", "c", "d", "e"] {
        breaks_off(&few, name, 1000, &whole);
    }
    let kept = ["b.partial", "c.partial", "d.partial", "e.partial"];
    assert_eq!(names(dir.path()), kept, "the first gave way");

    few.delete(&id("c")).expect("it is given up");
    assert_eq!(names(dir.path()).len(), 3);

    // A backup made here takes the place of what is kept under its name.
    let taken = sent(&few, "b", (0, &whole), &whole);
    assert!(taken.is_ok(), "{taken:?}");
    assert_eq!(names(dir.path()), ["b.snapshot", "d.partial", "e.partial"]);
    drop(few);
    assert_eq!(names(dir.path()), ["b.snapshot"], "it goes with its store");

    let (dir, small) = store(BackupLimits { max_bytes: 1_000_000, ..LIMITS });
    breaks_off(&small, "a", 400_000, &whole);
    breaks_off(&small, "b", 400_000, &whole);
    assert_eq!(names(dir.path()).len(), 2);
    breaks_off(&small, "c", 400_000, &whole);
    assert_eq!(names(dir.path()), ["b.partial", "c.partial"]);

    let (dir, brief) = store(BackupLimits { keep_uploads: Duration::from_millis(1), ..LIMITS });
    breaks_off(&brief, "a", 1000, &whole);
    std::thread::sleep(Duration::from_millis(5));
    brief.forget_old_uploads();
    assert_eq!(names(dir.path()), [""; 0]);

    let (dir, never) = store(BackupLimits { keep_uploads: Duration::ZERO, ..LIMITS });
    breaks_off(&never, "a", 1000, &whole);
    assert_eq!(names(dir.path()), [""; 0]);
}

#[test]
fn what_a_crash_left_of_an_upload_is_gone_at_the_next_start() {
    let (whole, _) = backup(1);
    let (dir, first) = store(LIMITS);
    breaks_off(&first, "a", 1000, &whole);
    assert_eq!(names(dir.path()), ["a.partial"]);
    // A killed process removes nothing, but its locks are gone.
    let partial = first.incomplete(&id("a")).expect("listed").remove(0);
    let bytes = fs::read(&partial).expect("there");
    drop(first);
    fs::write(&partial, bytes).expect("written");
    let again = BackupStore::open(dir.path().join("backups"), LIMITS).expect("store");
    assert_eq!(names(dir.path()), [""; 0]);
    assert_eq!(again.upload(&id("a")), None);
}

#[test]
fn one_at_a_time_under_one_name() {
    let (whole, _) = backup(1);
    let (dir, store) = store(LIMITS);

    /// Looks at the store while it gives its bytes.
    struct Looking<'a>(&'a BackupStore, &'a [u8], &'a [u8]);
    impl Read for Looking<'_> {
        fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
            let known = self.0.upload(&id("a")).expect("known");
            assert!(known.under_way);
            for from in [0, 1000] {
                let second = sent(self.0, "a", (from, &self.2[from..]), self.2);
                assert_matches!(second, Err(BackupError::Exists(_)));
            }
            self.1.read(out)
        }
    }

    let mut input = Looking(&store, &whole, &whole);
    let (job, mut machine) = (job(), RouterStateMachine::new());
    let taken = store.receive(&id("a"), (0, &mut input), sum(&whole), &job, &mut machine);
    assert!(taken.is_ok(), "{taken:?}");
    assert_eq!(names(dir.path()), ["a.snapshot"]);

    for number in 0..=FINISHED {
        let name = format!("n-{number}");
        sent(&store, &name, (0, &whole), &whole).expect("taken");
    }
    assert_eq!(store.upload(&id("a")), None, "so many are remembered");
    assert!(store.upload(&id("n-1")).is_some());
}
