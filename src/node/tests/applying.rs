//! The applier alone: digests, snapshots and panics, with states in memory and on disk.

use std::io::{Read, Write};
use std::sync::Arc;

use bytes::Bytes;

use super::drivers::Journal;
use crate::entry::{entries_in, frame};
use crate::node::apply::applier::{Applier, ApplyJob};
use crate::node::apply::rebuild::History;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::context::ContextParts;
use crate::node::options::NodeOptions;
use crate::node::proposal::envelope::{InSession, encode};
use crate::node::proposal::system_entry::SystemEntry;
use crate::node::start::one_thread::simulated_context;
use crate::snapshot::{SnapshotFolder, SnapshotHead};
use crate::state_machine::{ApplyContext, Batch, Cause, Changes, CommandError, DiskStateMachine};
use crate::state_machine::{Frozen, OnDisk, RestoreError, StateMachine, StoreError};
use crate::types::{EntryKind, LogId, LogIndex, ReplicaId};
use crate::wal::{Files, MemoryDisk};

/// The length of all commands, in a store that forgets the node's records. Has a digest if `.1`.
struct Length(u8, bool);

impl DiskStateMachine for Length {
    type Command = String;
    type Response = ();
    type View = u8;

    fn encode(command: &String, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Journal::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<String, CommandError> {
        Journal::decode(payload)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        Ok(Vec::new())
    }

    fn is_empty(&self) -> Result<bool, StoreError> {
        Ok(self.0 == 0)
    }

    fn apply(&mut self, batch: Batch<'_, String, ()>) -> Result<(), StoreError> {
        let mut length = self.0;
        batch.run(|_, command| {
            assert_ne!(command, "half", "told to");
            length += command.len() as u8;
            Ok(())
        })?;
        self.0 = length;
        Ok(())
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        Ok(())
    }

    fn view(&self) -> Result<u8, StoreError> {
        Ok(self.0)
    }

    fn export(view: &u8, _: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
        out.push(*view);
        Ok(None)
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError> {
        Ok(parts.read_exact(std::slice::from_mut(&mut self.0))?)
    }

    fn digest(&self) -> u128 {
        u128::from(self.0) * u128::from(self.1)
    }
}

fn on_disk(digests: bool) -> OnDisk<Length> {
    OnDisk::new(Length(0, digests)).expect("a view")
}

/// Entries 1 to 10 change the sessions in every way. Entry 4 is to be skipped, and 10 panics.
fn entries() -> Vec<Bytes> {
    let command = |seq: Option<u64>, text: &str| {
        let at = seq.map(|seq| InSession { session: 1, seq, floor: 1 });
        (EntryKind::Command, encode::<Journal>(at, &text.to_owned()).expect("a command"))
    };
    let all = [
        (EntryKind::System, SystemEntry::OpenSession.encode()),
        command(Some(1), "a"),
        (EntryKind::Noop, Bytes::new()),
        command(None, "skipped"),
        command(Some(1), "a"),
        (EntryKind::Noop, Bytes::new()),
        command(Some(2), "bb"),
        command(None, "ccc"),
        command(Some(3), "dddd"),
        command(None, "half"),
    ];
    all.into_iter().zip(1..).map(|((kind, payload), n)| frame(LogId::new(1, n), kind, n * n, &payload)).collect()
}

/// Applies entries 1 to 8, `batch` at a time, with a snapshot after entry `frozen`; then 9 and 10 if it `panics`.
/// Returns the digests for the peers, and what readers see.
fn replica<S: StateMachine>(
    machine: S,
    (batch, frozen, panics): (usize, LogIndex, bool),
) -> (Vec<(LogIndex, u128)>, (LogId, u64, u128)) {
    let (me, state) = (ReplicaId::default(), ReplicaState::new(machine));
    let options = NodeOptions { digest_every: Some(2), ..NodeOptions::default() };
    let context = simulated_context(me, state, Default::default(), options, ContextParts::default());
    let (context, entries) = (Arc::new(context), entries());
    let mut applier = Applier::<S>::alone(Arc::clone(&context));

    assert_eq!(applier.run(ApplyJob::Skip(4)), Ok(()));
    for runs in entries[..8].chunks(batch).map(<[_]>::to_vec) {
        let last = context.applied_index() + runs.len() as LogIndex;
        assert_eq!(applier.run(ApplyJob::Entries { runs, last }), Ok(()));
        if last == frozen {
            assert_eq!(applier.run(ApplyJob::Freeze(Box::new(drop))), Ok(()));
        }
    }

    if panics {
        let (runs, last) = (entries[8..].to_vec(), 10);
        applier.run(ApplyJob::Entries { runs, last }).expect_err("it panics");
        assert_eq!(context.stopped_at(), Some(10));
        let (snapshot, runs) = (None, Box::new(entries.into_iter().map(Ok)));
        let rebuild = ApplyJob::Rebuild(History { snapshot, runs });
        assert_eq!(applier.run(rebuild), Ok(()));
    }

    let seen = context.applied::<S>();
    (context.digests.take(), (seen.id, seen.time_us, seen.digest))
}

fn is_the_same_in_every_way<S: StateMachine>(machine: impl Fn() -> S) {
    let expected = replica(machine(), (1, 0, false));
    let (digests, seen) = &expected;
    assert!(digests.iter().map(|(index, _)| *index).eq([2, 4, 6, 8]));
    assert_eq!(*seen, (LogId::new(1, 8), 64, digests[3].1));
    for way in [(3, 0, false), (8, 0, true), (1, 2, true), (5, 5, true), (4, 8, true)] {
        assert_eq!(replica(machine(), way), expected, "{way:?}");
    }
}

#[test]
fn state_and_digests_depend_neither_on_batches_nor_on_a_later_panic() {
    is_the_same_in_every_way(Journal::default);
    is_the_same_in_every_way(|| on_disk(true));
}

struct Raw(&'static [u8]);

impl Frozen for Raw {
    fn write(self: Box<Self>, out: &mut dyn Write) -> std::io::Result<()> {
        out.write_all(self.0)
    }
}

/// Restores a snapshot with this state and digest, whose file goes on with `tail`.
fn restore<S: StateMachine>(machine: S, state: &'static [u8], digest: u128, tail: &[u8]) -> String {
    let disk = Arc::new(MemoryDisk::new());
    let folder = SnapshotFolder::new(&disk);
    let head = SnapshotHead { digest, ..SnapshotHead::default() };
    let sum = folder.write(&head, Box::new(Raw(state)), &mut |_| Ok(())).expect("written");
    folder.name_written(head.last).expect("named");
    let name = disk.list().expect("its name").remove(0);
    Files::write(&*disk, &name, sum.len, tail).expect("appended");
    let restored = ReplicaState::new(machine).untyped().restore(&mut folder.open(head.last).expect("opens"));
    restored.map_or_else(|why| why.to_string(), |taken| format!("{taken:?}"))
}

#[test]
fn a_snapshot_is_restored_only_whole_and_with_its_digest_if_the_store_has_one() {
    let (taken, left_over) = ("Ok(())", "bytes are left over after its state");
    let differs = "its state does not match its digest";
    assert_eq!(restore(on_disk(true), &[7], 7, &[]), taken);
    assert_eq!(restore(on_disk(true), &[7, 0], 7, &[]), left_over);
    assert_eq!(restore(on_disk(true), &[7], 7, &[0]), left_over);
    assert_eq!(restore(on_disk(true), &[7], 8, &[]), differs);
    assert_eq!(restore(on_disk(false), &[7], 8, &[]), taken);
    assert_eq!(restore(Journal::default(), &[], 8, &[]), differs);
}

/// Sets one record to each byte of a command in turn.
struct Overwrites;

impl StateMachine for Overwrites {
    type Command = String;
    type Response = ();
    type View = ();

    fn encode(command: &String, out: &mut Vec<u8>) -> Result<(), CommandError> {
        Journal::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<String, CommandError> {
        Journal::decode(payload)
    }

    fn apply(&mut self, _: &ApplyContext, _: String) {}

    fn apply_and_tell(&mut self, _: &ApplyContext, command: String, changes: &mut Changes) {
        for byte in command.bytes() {
            changes.put(Cause::Command, "/a", |out| out.push(byte));
        }
    }

    fn view(&self) -> Arc<()> {
        Arc::new(())
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(Raw(&[]))
    }

    fn restore(&mut self, _: &mut dyn Read) -> Result<(), RestoreError> {
        Ok(())
    }

    fn digest(&self) -> u128 {
        0
    }
}

#[test]
fn an_entry_reports_one_change_for_each_record() {
    let (mut state, mut changes) = (ReplicaState::new(Overwrites), Changes::recording(false));
    for run in entries() {
        let entry = entries_in(&run).next().expect("one").expect("intact");
        assert!(state.apply(entry, 0, &mut changes).is_ok());
    }
    assert!(changes.iter().map(|change| change.index).eq([2, 4, 7, 8, 9, 10]));
}
