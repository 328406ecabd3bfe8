//! A store whose "disk" is memory that outlives its node, and which counts its open views.

use std::collections::BTreeMap;
use std::io::{Error, ErrorKind, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use conveyor_raft::state_machine::{Batch, CommandError, StoreError, TemporaryError};
use conveyor_raft::{DiskStateMachine, NodeId, OnDisk};

type Result<T, E = StoreError> = std::result::Result<T, E>;

#[derive(Default)]
pub(crate) struct Disk {
    pub(crate) notes: Vec<String>,
    /// The index of each command that was run.
    pub(crate) indexes: Vec<u64>,
    pub(crate) records: BTreeMap<u64, Vec<u8>>,
    /// Each open view holds a clone.
    views: Arc<()>,
    /// The most views that were open during a transaction or a sync.
    pub(crate) views_while_writing: usize,
    /// These commands fail, and so do the calls `commit`, `view` and `import` if they are named.
    pub(crate) failing: Vec<&'static str>,
    /// Whether they fail as on a full disk, and whether their error is marked as temporary.
    pub(crate) is_full: bool,
    pub(crate) marks_errors: bool,
    /// The time that each command takes.
    pub(crate) delay: Duration,
    /// An import has begun. It then takes this long for each byte.
    pub(crate) importing: bool,
    pub(crate) import_delay: Duration,
}

impl Disk {
    pub(crate) fn open_views(&self) -> usize {
        Arc::strong_count(&self.views) - 1
    }

    fn check(&self, what: &str) -> Result<()> {
        if !self.failing.contains(&what) {
            return Ok(());
        }
        let kind = if self.is_full { ErrorKind::StorageFull } else { ErrorKind::Other };
        let error = Error::new(kind, format!("{what} is refused"));
        Err(if self.marks_errors { TemporaryError::new(error).into() } else { error.into() })
    }
}

/// The disks of a cluster's nodes.
#[derive(Clone, Default)]
pub(crate) struct Disks(Arc<Mutex<BTreeMap<NodeId, Arc<Mutex<Disk>>>>>);

impl Disks {
    pub(crate) fn of(&self, id: NodeId) -> Arc<Mutex<Disk>> {
        Arc::clone(self.0.lock().expect("no panic").entry(id).or_default())
    }

    pub(crate) fn with<T>(&self, id: NodeId, work: impl FnOnce(&mut Disk) -> T) -> T {
        work(&mut self.of(id).lock().expect("no panic"))
    }

    pub(crate) fn opener<const STREAM: bool>(&self) -> impl Fn(NodeId) -> OnDisk<Toy<STREAM>> + use<STREAM> {
        let disks = self.clone();
        move |id| OnDisk::new(Toy(disks.of(id))).expect("a view")
    }
}

/// Keeps each command as a note. With `STREAM` it exports a stream, shares no views and lets readers wait for an
/// import. `V` is its newest version.
pub(crate) struct Toy<const STREAM: bool, const V: u16 = 1>(pub(crate) Arc<Mutex<Disk>>);

pub(crate) struct View {
    pub(crate) notes: Vec<String>,
    _open: Arc<()>,
}

impl<const STREAM: bool, const V: u16> Toy<STREAM, V> {
    fn disk(&self) -> MutexGuard<'_, Disk> {
        self.0.lock().expect("no panic")
    }

    fn disk_to_write(&self) -> MutexGuard<'_, Disk> {
        let mut disk = self.disk();
        disk.views_while_writing = disk.views_while_writing.max(disk.open_views());
        disk
    }
}

impl<const STREAM: bool, const V: u16> DiskStateMachine for Toy<STREAM, V> {
    type Command = String;
    type Response = ();
    type View = View;

    const EXPORTS_STREAM: bool = STREAM;
    const SHARES_VIEWS: bool = !STREAM;
    const KEEPS_VIEW_DURING_IMPORT: bool = !STREAM;
    const VERSIONS: std::ops::RangeInclusive<u16> = 1..=V;

    fn command_version(note: &String) -> u16 {
        if note == "newest" { V } else { 1 }
    }

    fn upgrade(version: u16) -> Option<String> {
        Some(format!("version {version}"))
    }

    fn encode(command: &String, out: &mut Vec<u8>) -> Result<(), CommandError> {
        out.extend(command.bytes());
        Ok(())
    }

    fn decode(payload: &[u8]) -> Result<String, CommandError> {
        Ok(String::from_utf8_lossy(payload).into())
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>> {
        Ok(self.disk().records.clone().into_iter().collect())
    }

    fn is_empty(&self) -> Result<bool> {
        Ok(self.disk().notes.is_empty())
    }

    fn apply(&mut self, batch: Batch<'_, String, ()>) -> Result<()> {
        let mut notes = Vec::new();
        let changes = batch.run(|context, note| {
            self.disk().indexes.push(context.index);
            self.disk().check(&note)?;
            let delay = self.disk().delay;
            std::thread::sleep(delay);
            notes.push(note);
            Ok(())
        })?;
        let mut disk = self.disk_to_write();
        disk.check("commit")?;
        disk.notes.extend(notes);
        for (key, value) in changes {
            match value {
                Some(value) => disk.records.insert(key, value),
                None => disk.records.remove(&key),
            };
        }
        Ok(())
    }

    fn sync(&mut self) -> Result<()> {
        drop(self.disk_to_write());
        Ok(())
    }

    fn view(&self) -> Result<View> {
        let disk = self.disk();
        disk.check("view")?;
        Ok(View { notes: disk.notes.clone(), _open: Arc::clone(&disk.views) })
    }

    fn export(view: &View, _: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>> {
        assert!(!STREAM, "a stream has no parts");
        Self::export_stream(view, out).map(|()| None)
    }

    fn export_stream(view: &View, out: &mut dyn Write) -> Result<()> {
        for note in &view.notes {
            writeln!(out, "{note}")?;
        }
        Ok(())
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<()> {
        self.disk().importing = true;
        let delay = self.disk().import_delay;
        let (mut text, mut buffer) = (Vec::new(), [0; 4096]);
        let step = if delay.is_zero() { buffer.len() } else { 1 };
        while let read @ 1.. = parts.read(&mut buffer[..step])? {
            text.extend(&buffer[..read]);
            let delay = self.disk().import_delay;
            std::thread::sleep(delay);
        }
        let mut disk = self.disk();
        disk.check("import")?;
        disk.notes = String::from_utf8(text)?.lines().map(From::from).collect();
        if STREAM {
            // As a store whose whole file is replaced.
            disk.records.clear();
        }
        Ok(())
    }
}
