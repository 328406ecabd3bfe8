//! The conformance test of the rules that only a store on disk has.

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::Range;
use std::path::Path;

use super::conformance::{Reference, context, upgraded};
use super::rules::{Checked, Rule, Violation};
use crate::state_machine::{
    Apply, Changes, DiskStateMachine, OnDisk, RecordChange, ScratchDir, StateMachine, Store, StoreControl, StoreError,
};

/// The value of a record that is looked for in exports.
const MARK: &[u8] = b"a record of the node, which no export may carry";
/// The key of a session in a cluster that has run for long.
const SESSION: u64 = 1 << 40;

type Records = BTreeMap<u64, Vec<u8>>;

/// Checks a store against the rules of [`DiskStateMachine`]: all that
/// [`check_state_machine`](super::check_state_machine) checks, and also transactions, the node's records, reopening,
/// export and import.
///
/// `open` opens the store in a directory, or creates it there if the directory is empty. The check makes these
/// directories among the system's temporary files and removes them. It cuts no power, so it cannot tell whether `sync`
/// reaches the disk.
///
/// # Errors
/// The first rule that is broken, with the command or the step that shows it.
///
/// # Panics
/// As `check_state_machine`, or if no temporary directory can be made.
pub fn check_store<D, T>(
    open: impl Fn(&Path) -> Result<D, StoreError>,
    commands: impl IntoIterator<Item = D::Command>,
    read: impl Fn(&D::View) -> T,
) -> Result<(), Violation>
where
    D: DiskStateMachine<Response: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    let new = || Rule::Reopening.works("open", OnDisk::scratch(std::env::temp_dir(), &open));
    let check = StoreCheck { reference: Reference::check(&new, commands.into_iter().collect(), &read)?, open: &open };
    Rule::Emptiness.guard("with a new store", || check.emptiness())?;
    Rule::Transaction.guard("with a batch", || check.transactions())?;
    Rule::Reopening.guard("with a store that was opened again", || check.reopening())?;
    Rule::Snapshot.guard("with an export", || check.export_and_import())
}

struct StoreCheck<'a, D: DiskStateMachine, T> {
    reference: Reference<'a, OnDisk<D>, T>,
    open: &'a dyn Fn(&Path) -> Result<D, StoreError>,
}

fn directory() -> ScratchDir {
    ScratchDir::new(&std::env::temp_dir()).expect("a temporary directory can be made")
}

fn records<D: DiskStateMachine>(store: &mut OnDisk<D>) -> Checked<Records> {
    Ok(Rule::Records.works("records", store.records())?.into_iter().collect())
}

/// Records as a node has them: one that is empty, and one with a large key.
fn some_records(value: &[u8]) -> Records {
    [(0, Vec::new()), (1, vec![1]), (SESSION, value.to_vec())].into()
}

fn put(records: Records) -> Vec<RecordChange> {
    records.into_iter().map(|(key, value)| (key, Some(value))).collect()
}

impl<D, T> StoreCheck<'_, D, T>
where
    D: DiskStateMachine<Response: PartialEq + Debug>,
    T: PartialEq + Debug,
{
    fn open(&self, dir: &ScratchDir) -> Checked<OnDisk<D>> {
        Rule::Reopening.works("open", (self.open)(&dir.path).and_then(OnDisk::new))
    }

    fn count(&self) -> usize {
        self.reference.payloads.len()
    }

    fn run(
        &self,
        commands: Range<usize>,
        apply: &mut Apply<'_, D::Command, D::Response>,
    ) -> Result<Vec<D::Response>, StoreError> {
        let payloads = &self.reference.payloads;
        let changes = &mut Changes::disabled();
        commands.map(|nth| apply(&context(nth), D::decode(&payloads[nth])?, changes)).collect()
    }

    /// Applies these commands and changes of records in one transaction.
    fn commit(&self, store: &mut OnDisk<D>, commands: Range<usize>, changes: Vec<RecordChange>) -> Checked {
        let mut responses = Vec::new();
        let done = store.transact(&mut |apply| {
            responses = self.run(commands.clone(), apply)?;
            Ok(changes.clone())
        });
        Rule::Transaction.works("apply", done)?;
        for (nth, response) in commands.zip(&responses) {
            let what = format!("in a batch, the response to command {}", nth + 1);
            Rule::Determinism.equal(&what, response, &self.reference.responses[nth])?;
        }
        Ok(())
    }

    fn emptiness(&self) -> Checked {
        let dir = directory();
        let rule = Rule::Emptiness;
        let mut store = self.open(&dir)?;
        Rule::Records.require(records(&mut store)?.is_empty(), "a new store has records")?;
        let empty = rule.works("is_empty", store.is_empty())?;
        rule.require(empty, "it is false for a new store")?;
        let mut store = upgraded(store);
        let states = &self.reference.states;
        let changed = states.iter().position(|state| state.0 != states[0].0);
        self.commit(&mut store, 0..changed.unwrap_or_default(), Vec::new())?;
        let empty = rule.works("is_empty", store.is_empty())?;
        rule.require(!empty, "it is true for a store with data; is it implemented?")
    }

    fn transactions(&self) -> Checked {
        let dir = directory();
        let rule = Rule::Transaction;
        let all = 0..self.count();
        let mut store = upgraded(self.open(&dir)?);
        self.commit(&mut store, 0..0, put(some_records(b"first")))?;
        let what = "after a batch without commands, the table of records";
        Rule::Records.equal(what, &records(&mut store)?, &some_records(b"first"))?;

        // As when the last command of a batch panics, or cannot be decoded.
        let failed = store.transact(&mut |apply| {
            self.run(all.clone(), apply)?;
            Err("the check makes this batch fail".into())
        });
        rule.require(failed.is_err(), "`apply` ignored an error of `Batch::run`")?;
        // Brings the digest up to date.
        self.commit(&mut store, 0..0, Vec::new())?;
        let reference = &self.reference;
        reference.expect(&store, 0, rule, "after a batch that failed")?;

        let changes = vec![(1, None), (7, None), (SESSION, Some(b"second".to_vec()))];
        self.commit(&mut store, all, changes)?;
        let when = "with all commands in one batch";
        reference.expect(&store, self.count(), Rule::Determinism, when)?;
        let mut expected = some_records(b"second");
        expected.remove(&1);
        let what = "after one record was replaced and one removed, the table of records";
        Rule::Records.equal(what, &records(&mut store)?, &expected)
    }

    fn reopening(&self) -> Checked {
        let dir = directory();
        let rule = Rule::Reopening;
        let half = self.count().div_ceil(2);
        let mut store = upgraded(self.open(&dir)?);
        self.commit(&mut store, 0..half, put(some_records(b"kept")))?;
        rule.works("sync", store.sync())?;
        drop(store);
        let mut store = self.open(&dir)?;
        let what = "the table of records";
        rule.equal(what, &records(&mut store)?, &some_records(b"kept"))?;
        self.reference.replay(&mut store, half, rule, "opened again")
    }

    fn export_and_import(&self) -> Checked {
        let dirs = [directory(), directory()];
        let rule = Rule::Snapshot;
        let mut sender = upgraded(self.open(&dirs[0])?);
        let mut receiver = self.open(&dirs[1])?;
        self.commit(&mut sender, 0..self.count(), put(some_records(MARK)))?;

        let view = sender.view();
        let mut bytes = Vec::new();
        rule.works("export", D::export_stream(&view, &mut bytes))?;
        let carried = bytes.windows(MARK.len()).any(|window| window == MARK);
        Rule::Records.require(!carried, "an export contains a record of its sender")?;
        if !D::EXPORTS_STREAM {
            rule.require(parts::<D>(&view)? == bytes, "`export` gave other bytes the second time")?;
        }
        drop(view);

        // Without `OnDisk`, which would remove the records.
        self.commit(&mut receiver, 0..0, put(some_records(b"own")))?;
        Rule::Reopening.works("sync", receiver.sync())?;
        drop(receiver);

        let mut receiver = Rule::Reopening.works("open", (self.open)(&dirs[1].path))?;
        rule.works("import", receiver.import(&mut bytes.as_slice()))?;
        Rule::Reopening.works("sync", receiver.sync())?;
        drop(receiver);

        let mut receiver = self.open(&dirs[1])?;
        let found = records(&mut receiver)?;
        if !(D::EXPORTS_STREAM && found.is_empty()) {
            let what = "after an import, the table of records";
            Rule::Records.equal(what, &found, &some_records(b"own"))?;
        }
        let when = "imported and opened again";
        self.reference.expect(&receiver, self.count(), Rule::Reopening, when)
    }
}

/// All parts of an export. Each is read twice, the second time in reverse order, as transfers that resume do.
fn parts<D: DiskStateMachine>(view: &D::View) -> Checked<Vec<u8>> {
    let mut positions = vec![Vec::new()];
    let mut parts = Vec::new();
    while let Some(from) = positions.last() {
        match Rule::Snapshot.works("export", D::export(view, from, &mut Vec::new()))? {
            Some(next) => positions.push(next),
            None => break,
        }
    }
    for from in positions.iter().rev() {
        let mut part = Vec::new();
        Rule::Snapshot.works("export", D::export(view, from, &mut part))?;
        parts.push(part);
    }
    Ok(parts.into_iter().rev().flatten().collect())
}
