//! The history of registers, and whether one order of the log explains it.
//!
//! A register is a pipeline whose settings are a number. Every number is written once in a piece, so a
//! value names its command, and the index of a value is the same for all that see it.

use std::collections::BTreeMap;
use std::fmt::Write;
use std::sync::{Mutex, MutexGuard};

use conveyor_raft::proto::PipelineRecord;

use super::linear::{self, Action, Answer, History, LocalRead, LocalReads, Observation};

/// What a node showed without asking the others.
#[derive(Clone, Copy, Debug)]
struct Local {
    node: u64,
    index: u64,
    key: u64,
    value: u64,
}

/// Where in the log an operation took effect: a read after the entry that its answer reflects.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct At {
    index: u64,
    read: bool,
}

#[derive(Default)]
struct Told {
    history: History,
    /// By the number of the command, from 1.
    places: Vec<Option<At>>,
    /// By value: the index of the entry that wrote it.
    written: BTreeMap<u64, u64>,
    /// By key and index: the version that a write was answered with.
    versions: BTreeMap<(u64, u64), u64>,
    /// By node and life of its process: the newest index that it showed.
    floors: BTreeMap<(u64, u64), u64>,
    local: Vec<Local>,
    /// The first thing that cannot be, seen before the end.
    wrong: Option<String>,
}

#[derive(Default)]
pub(crate) struct Story(Mutex<Told>);

/// An operation under way.
pub(crate) struct Begun {
    nth: usize,
    key: u64,
    /// The number of its command, which is the value that it writes.
    pub(crate) id: u64,
}

/// How much was judged.
#[derive(Debug)]
pub(crate) struct Judged {
    pub(crate) operations: usize,
    pub(crate) searched_keys: usize,
    pub(crate) local_reads: usize,
}

pub(crate) fn value_of(config: &[u8]) -> u64 {
    let bytes = config.try_into().unwrap_or([0; 8]);
    u64::from_le_bytes(bytes)
}

impl Told {
    fn complain(&mut self, why: String) {
        self.wrong.get_or_insert(why);
    }

    /// An entry wrote this value. Another entry that did so means that a command was applied twice.
    fn learn(&mut self, value: u64, index: u64) {
        if value == 0 {
            return;
        }
        let before = *self.written.entry(value).or_insert(index);
        if before != index {
            self.complain(format!("command {value} stands at {before} and at {index}"));
        }
    }

    fn took_effect(&mut self, begun: &Begun, answer: Answer, at: At) {
        self.places[begun.id as usize - 1] = Some(at);
        self.history.answer(begun.nth, answer);
    }
}

impl Story {
    fn told(&self) -> MutexGuard<'_, Told> {
        self.0.lock().expect("no client panicked here")
    }

    /// A client begins; `action` is made for the number of the command.
    pub(crate) fn begin(&self, client: u64, key: u64, action: impl FnOnce(u64) -> Action) -> Begun {
        let mut told = self.told();
        told.places.push(None);
        let id = told.places.len() as u64;
        let action = action(id);
        let nth = told.history.invoke(client, id, Observation { key, action });
        Begun { nth, key, id }
    }

    /// A write was applied, by the entry at `index`, and made this version.
    pub(crate) fn wrote(&self, begun: &Begun, answer: Answer, index: u64, version: u64) {
        let mut told = self.told();
        told.learn(begun.id, index);
        told.versions.insert((begun.key, index), version);
        told.took_effect(begun, answer, At { index, read: false });
    }

    /// A write on a condition was refused by the state at `index`, in which the register had `version`.
    pub(crate) fn refused_at(&self, begun: &Begun, index: u64, version: u64) {
        let mut told = self.told();
        let mut before = told.versions.range((begun.key, 0)..(begun.key, index));
        // The write of that version may never become known, and the log's judge would then miss the reason.
        if before.next_back().is_none_or(|(_, made)| *made < version) {
            return told.history.refuse(begun.nth);
        }
        told.took_effect(begun, Answer::Set(false), At { index, read: false });
    }

    /// Nothing entered a log.
    pub(crate) fn not_applied(&self, begun: &Begun) {
        self.told().history.refuse(begun.nth);
    }

    /// A read that shows everything that was acknowledged before it began.
    pub(crate) fn read(&self, begun: &Begun, index: u64, record: &PipelineRecord) {
        let (mut told, value) = (self.told(), value_of(&record.config));
        told.learn(value, record.revision);
        told.took_effect(begun, Answer::Value(value), At { index, read: true });
    }

    /// The newest state that a process has shown so far.
    pub(crate) fn floor(&self, process: (u64, u64)) -> u64 {
        self.told().floors.get(&process).copied().unwrap_or(0)
    }

    /// A process showed its state at `index`, and an older one at `floor` before it was asked.
    pub(crate) fn never_goes_back(&self, process: (u64, u64), floor: u64, index: u64) {
        let mut told = self.told();
        let newest = told.floors.entry(process).or_default();
        *newest = index.max(*newest);
        if index < floor {
            let node = process.0;
            told.complain(format!("node {node} showed {floor}, and then {index}"));
        }
    }

    /// A node showed its own state, which may be old.
    pub(crate) fn saw(&self, node: u64, key: u64, index: u64, record: &PipelineRecord) {
        let (mut told, value) = (self.told(), value_of(&record.config));
        told.learn(value, record.revision);
        told.local.push(Local { node, index, key, value });
    }

    /// A watcher was told of a change.
    pub(crate) fn heard(&self, record: &PipelineRecord) {
        self.told().learn(value_of(&record.config), record.revision);
    }

    pub(crate) fn judge(&self) -> Result<Judged, String> {
        let told = self.told();
        if let Some(why) = &told.wrong {
            return Err(why.clone());
        }
        told.judge()
    }

    /// Everything, for a person to look at.
    pub(crate) fn print(&self) -> String {
        let (told, mut text) = (self.told(), String::new());
        let _ = writeln!(text, "{:#?}", told.history);
        let _ = writeln!(text, "places {:#?}\nlocal {:#?}", told.places, told.local);
        text
    }
}

impl Told {
    fn judge(&self) -> Result<Judged, String> {
        self.versions_rise()?;
        // A command with an unknown outcome has its place from a reader that saw its value.
        let mut places: Vec<(At, u64)> = Vec::new();
        for (place, id) in self.places.iter().zip(1..) {
            let index = self.written.get(&id).copied();
            let learned = index.map(|index| At { index, read: false });
            places.extend(place.or(learned).map(|at| (at, id)));
        }
        places.sort_unstable();
        for two in places.windows(2) {
            let [(first, one), (second, other)] = two else {
                continue;
            };
            if !first.read && first == second {
                return Err(format!("commands {one} and {other} are both at {first:?}"));
            }
        }
        // The judge of the log wants a place of its own for each operation.
        let ranks: BTreeMap<u64, u64> = places.iter().map(|(_, id)| *id).zip(1..).collect();
        let mut shown = LocalReads::default();
        for local in &self.local {
            let place = places.partition_point(|(at, _)| at.index <= local.index);
            shown.add(LocalRead { node: local.node, position: place as u64, key: local.key, value: local.value });
        }
        let searched = linear::judge(&self.history, &shown, |id| ranks.get(&id).copied())?;
        Ok(Judged { operations: self.places.len(), searched_keys: searched, local_reads: self.local.len() })
    }

    fn versions_rise(&self) -> Result<(), String> {
        let mut last = (0, 0);
        for ((key, index), version) in &self.versions {
            if last.0 == *key && *version <= last.1 {
                let before = last.1;
                return Err(format!("key {key}: version {version} at {index} after {before}"));
            }
            last = (*key, *version);
        }
        Ok(())
    }
}
