//! State machines that keep their state in a store on disk.

mod machine;

use std::cell::Cell;
use std::fmt;
use std::fs::File;
use std::io::{self, Read, Write};
use std::ops::RangeInclusive;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::sync::{Arc, Mutex, Weak};

#[cfg(doc)]
use super::StateMachine;
use super::scratch::ScratchDir;
use super::store_error::StoreError;
use super::{ApplyContext, Changes, CommandError, Frozen, RecordVisitor};
use crate::concurrency::lock;
use crate::types::Micros;

/// A change of one of the node's records in a store: its key, and its new value or `None` to remove it.
pub type RecordChange = (u64, Option<Vec<u8>>);

/// The record of the store's replica and last entry. It is empty while the state is not that of a replica.
pub(crate) const PROGRESS: u64 = 0;

thread_local! {
    /// Is set during [`wraps_used_store`], and then becomes its answer.
    static FOUND_USED_STORE: Cell<Option<bool>> = const { Cell::new(None) };
}

/// Whether the state that `freeze` captures lies in an [`OnDisk`] that has applied commands or belongs to a replica.
/// A host's wrapper does not pass the store on, but it cannot freeze the state without a view of the store.
pub(crate) fn wraps_used_store(freeze: impl FnOnce() -> Box<dyn Frozen>) -> bool {
    FOUND_USED_STORE.set(Some(false));
    // The node reports such a panic when it needs the result.
    let _ = catch_unwind(AssertUnwindSafe(freeze));
    FOUND_USED_STORE.take() == Some(true)
}

/// A replicated state machine in a transactional store, such as redb, RocksDB or SQLite. Start a node with it in an
/// [`OnDisk`]. It must be deterministic, as a [`StateMachine`].
///
/// Beside the state, the store keeps *records* for the node, in a table from `u64` to bytes: its identity, the last
/// entry applied, the members and the client sessions. A start continues from them.
pub trait DiskStateMachine: Sized + Send + 'static {
    /// The command type.
    type Command: Send + 'static;
    /// The result of a command. A refusal by the state machine is a response, not a [`StoreError`].
    type Response: Send + 'static;
    /// A read transaction or snapshot of the store: later changes must not show in it. Readers of a node that has
    /// stopped use it after the store is dropped, so it should own what it needs, such as an `Arc` of the database.
    /// After `Server::stop`, a read opens the store again, which can fail.
    type View: Send + Sync + 'static;

    /// Whether readers of the same state share one view. Set it to `false` if a view serves one thread at a time, as
    /// a SQLite connection does: each read then gets a view of its own.
    const SHARES_VIEWS: bool = true;

    /// Whether the node keeps a view of the old state for readers during an [`import`](Self::import). The store then
    /// holds both states at once, and its file may stay twice as large.
    ///
    /// With `false`, readers wait for the new state. They get no view if the import fails or a shutdown ends it.
    const KEEPS_VIEW_DURING_IMPORT: bool = true;

    /// Set this if [`import`](Self::import) writes the new state beside the old one, on the disk of the data directory.
    /// A node then waits for room rather than let a received export take that disk's reserve. The import itself can
    /// still fill the disk. A store in `DATA_DIR/store` that is mounted from another disk is not affected.
    const IMPORT_NEEDS_ROOM: bool = false;

    /// Whether the store implements [`export_stream`](Self::export_stream) in place of [`export`](Self::export).
    const EXPORTS_STREAM: bool = false;

    /// Appends the encoded `command` to `out`, as [`StateMachine::encode`] does.
    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError>;

    /// Decodes a command, as [`StateMachine::decode`] does.
    fn decode(payload: &[u8]) -> Result<Self::Command, CommandError>;

    /// Encodes a response for a client that repeats its command, as [`StateMachine::encode_response`] does.
    fn encode_response(_response: &Self::Response) -> Option<Vec<u8>> {
        None
    }

    /// Decodes what [`encode_response`](Self::encode_response) returned.
    fn decode_response(_bytes: &[u8]) -> Option<Self::Response> {
        None
    }

    /// All records of the node; none in a new store.
    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError>;

    /// Whether the state is that of a new store. A node refuses to start with a store that has data but no records,
    /// because no other node would have that data.
    fn is_empty(&self) -> Result<bool, StoreError>;

    /// In one transaction: calls [`Batch::run`], and makes the changes of records that it returns. After an error
    /// nothing may be committed. The node tries again only after a [`TemporaryError`](super::TemporaryError).
    ///
    /// The transaction need not be synced. A crash may undo it, whole and with all later ones.
    fn apply(&mut self, batch: Batch<'_, Self::Command, Self::Response>) -> Result<(), StoreError>;

    /// Makes everything in the store durable, including what an earlier process left unsynced.
    ///
    /// Never mark a failed `fsync` as [temporary](super::TemporaryError): the next one may succeed without the data.
    fn sync(&mut self) -> Result<(), StoreError>;

    /// Opens a view of the current state. It is called between transactions, on any thread, when a reader or an
    /// export needs a view. The view is dropped when they are done with it.
    fn view(&self) -> Result<Self::View, StoreError>;

    /// Appends a part of the state, without the records, to `out`; 64 KiB to 1 MiB are a good size. Returns the
    /// position of the next part, such as its first key, or `None` after the last. `from` is such a position, or
    /// empty for the first part.
    ///
    /// Parts are read more than once: the same view and position must give the same bytes.
    ///
    /// The view stays open until the transfer ends. With redb, commands can pause for seconds at the end of a very
    /// large transfer.
    fn export(_view: &Self::View, _from: &[u8], _out: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
        Err("it has to implement `export`, or `export_stream` and set `EXPORTS_STREAM`".into())
    }

    /// Writes the whole state, without the records, to `out`. Implement it, and set
    /// [`EXPORTS_STREAM`](Self::EXPORTS_STREAM), if the store copies itself in one piece, as with SQLite's backup API.
    ///
    /// This method is called once for an export, and the bytes may differ between calls. The node keeps them in a file
    /// of its data directory, from which transfers resume. Writing to `out` or flushing it fails once the node shuts
    /// down.
    fn export_stream(view: &Self::View, out: &mut dyn Write) -> Result<(), StoreError> {
        let mut next = Some(Vec::new());
        let mut part = Vec::new();
        while let Some(from) = next {
            part.clear();
            next = Self::export(view, &from, &mut part)?;
            out.write_all(&part)?;
        }
        Ok(())
    }

    /// Replaces the state, but not the records, by all parts of an export. It need be neither atomic nor synced:
    /// after a crash the node repeats it before anything is read. Reading from `parts` fails once the node shuts down.
    ///
    /// A store that exports a stream may lose the records here, as it does when it replaces its whole file.
    ///
    /// A shutdown cannot interrupt other work inside the store, such as a single command or a sync.
    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError>;

    /// Returns a [digest](StateMachine::digest) after each transaction. Without it, states are not compared.
    fn digest(&self) -> u128 {
        0
    }

    /// Whether the store can be watched. It then uses [`Batch::run_and_tell`] and implements [`scan`](Self::scan).
    const TELLS_CHANGES: bool = false;

    /// Lists the state for a new watcher, as [`StateMachine::scan`] does. An error ends that watch.
    ///
    /// The watcher's first event waits for the running transaction or sync. `scan` runs in the watcher's task, or for a
    /// remote watcher on a thread for blocking work.
    fn scan(
        _view: &Self::View,
        _prefix: &str,
        _after: Option<&str>,
        _visit: &mut RecordVisitor<'_>,
    ) -> Result<(), StoreError> {
        Err("it has to implement `scan` if it sets `TELLS_CHANGES`".into())
    }

    /// Returns the command that does the work of [`StateMachine::begin_term`]. Every node passes it to the closure of
    /// its [`Batch`], so that it runs within a transaction. It is never encoded, and its response is dropped.
    fn begin_term() -> Option<Self::Command> {
        None
    }

    /// Returns the command that is due, as [`StateMachine::due`] does. It is called between transactions. After an
    /// error, which the node's status shows, it is called again a second later.
    fn due(&self, _time_us: Micros) -> Result<Option<Self::Command>, StoreError> {
        Ok(None)
    }

    /// The versions that this program can run, as [`StateMachine::VERSIONS`].
    const VERSIONS: RangeInclusive<u16> = 1..=1;

    /// Returns the version that a command needs, as [`StateMachine::command_version`] does.
    fn command_version(_command: &Self::Command) -> u16 {
        1
    }

    /// Returns the command that does the work of [`StateMachine::upgrade`]. It is applied as that of
    /// [`begin_term`](Self::begin_term) is.
    fn upgrade(_version: u16) -> Option<Self::Command> {
        None
    }
}

/// A store has to say whether it is empty. A default would let one node keep data that the others lack.
///
/// ```compile_fail,E0046
/// use conveyor_raft::state_machine::{Batch, CommandError, StoreError};
///
/// struct Store;
///
/// impl conveyor_raft::DiskStateMachine for Store {
///     type Command = ();
///     type Response = ();
///     type View = ();
///
///     fn encode((): &(), _: &mut Vec<u8>) -> Result<(), CommandError> { Ok(()) }
///     fn decode(_: &[u8]) -> Result<(), CommandError> { Ok(()) }
///     fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> { Ok(Vec::new()) }
///     fn apply(&mut self, _: Batch<'_, (), ()>) -> Result<(), StoreError> { Ok(()) }
///     fn sync(&mut self) -> Result<(), StoreError> { Ok(()) }
///     fn view(&self) -> Result<(), StoreError> { Ok(()) }
///     fn import(&mut self, _: &mut dyn std::io::Read) -> Result<(), StoreError> { Ok(()) }
/// }
/// ```
#[cfg(doctest)]
struct IsEmptyIsRequired;

/// Applies a command within a transaction.
pub(crate) type Apply<'a, C, R> = dyn FnMut(&ApplyContext, C, &mut Changes) -> Result<R, StoreError> + 'a;

/// The node's part of a transaction.
type Run<'a, C, R> = dyn FnMut(&mut Apply<'_, C, R>) -> Result<Vec<RecordChange>, StoreError> + 'a;

/// [`DiskStateMachine::export`] of one view.
pub(crate) type ExportParts = Box<dyn Fn(&[u8], &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> + Send + Sync>;

/// Opens a closed store again. The file keeps nodes out of its directory.
pub(crate) type Reopen<D> = Box<dyn Fn() -> Result<(D, File), StoreError> + Send + Sync>;

/// Tells whether the records of a store are those that its node left.
pub(crate) type IsLast = Box<dyn Fn(Vec<(u64, Vec<u8>)>) -> bool + Send + Sync>;

/// A view of a store, in the form in which the store exports it.
pub(crate) enum Exported {
    /// Parts that can be read in any order.
    Parts(ExportParts),
    /// A stream that can be written once.
    Stream(Box<dyn Frozen>),
}

/// The committed commands `C` of one transaction, with responses `R`; there may be none.
pub struct Batch<'a, C, R>(&'a mut Run<'a, C, R>);

impl<C, R> Batch<'_, C, R> {
    /// Calls `apply` for each command in order, except those that a session repeats. Returns the changes of the
    /// node's records, which belong in the same transaction.
    ///
    /// # Errors
    /// If `apply` fails or panics, or a command cannot be decoded. The transaction has to be rolled back. The state
    /// machine stops at that command, which the cluster can [skip](crate::RaftNode::skip_entry).
    ///
    /// An error of `apply` is returned unchanged. The store may mark it as [temporary](super::TemporaryError), within
    /// `apply` or after the rollback.
    pub fn run(
        self,
        mut apply: impl FnMut(&ApplyContext, C) -> Result<R, StoreError>,
    ) -> Result<Vec<RecordChange>, StoreError> {
        self.run_and_tell(|context, command, _| apply(context, command))
    }

    /// As [`run`](Self::run), and `apply` reports what it changes, as [`StateMachine::apply_and_tell`] does. Watchers
    /// receive the changes only after the transaction is committed.
    ///
    /// # Errors
    /// As `run`.
    pub fn run_and_tell(
        self,
        mut apply: impl FnMut(&ApplyContext, C, &mut Changes) -> Result<R, StoreError>,
    ) -> Result<Vec<RecordChange>, StoreError> {
        (self.0)(&mut apply)
    }
}

/// A [`DiskStateMachine`] as the [`StateMachine`] of a node, which drops the store when it stops.
///
/// Without a node, `apply` and `restore` prepare a state that a [new cluster](crate::node::recover::SavedState) starts
/// with; the store then belongs to no replica. There `apply` and `view` panic if the store fails, and a `restore` that
/// fails closes it, maybe with a part of the state.
///
/// **Do not wrap this type in another [`StateMachine`]**, but wrap the [`DiskStateMachine`] within it. A node takes
/// such a wrapper for a state in memory, and refuses a start that would apply its log to the store a second time.
pub struct OnDisk<D: DiskStateMachine> {
    store: Option<D>,
    /// The state when the store was closed, for readers of a node that has stopped.
    last: Option<Arc<D::View>>,
    /// A view of the present state, while a reader holds it. It may keep the store from being opened again.
    held: Mutex<Weak<D::View>>,
    reopen: Option<Reopen<D>>,
    /// Set once readers may open the closed store again.
    is_last: Option<IsLast>,
    digest: u128,
    /// Last, so that it is removed after the store is closed.
    _scratch: Option<ScratchDir>,
}

impl<D: DiskStateMachine> fmt::Debug for OnDisk<D> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OnDisk").finish_non_exhaustive()
    }
}

impl<D: DiskStateMachine> OnDisk<D> {
    /// Takes a store that is empty, or that the same node has used.
    ///
    /// # Errors
    /// Those of [`DiskStateMachine::view`].
    pub fn new(store: D) -> Result<Self, StoreError> {
        store.view()?;
        Ok(Self {
            last: None,
            held: Mutex::default(),
            reopen: None,
            is_last: None,
            digest: store.digest(),
            store: Some(store),
            _scratch: None,
        })
    }

    /// A store in which a backup is checked. `open` creates it in the empty directory that it is given, which lies
    /// within `parent` and has mode 0700. That directory is removed when the result is dropped, or after a crash by the
    /// next call.
    ///
    /// # Errors
    /// Those of the file system and of `open`.
    pub fn scratch(parent: impl AsRef<Path>, open: impl FnOnce(&Path) -> Result<D, StoreError>) -> io::Result<Self> {
        let dir = ScratchDir::new(parent.as_ref())?;
        let opened = open(&dir.path).and_then(Self::new);
        Ok(Self { _scratch: Some(dir), ..opened.map_err(io::Error::other)? })
    }

    /// Lets readers open the store again after it is [released](StoreControl::release).
    #[cfg(feature = "server")]
    pub(crate) fn reopened_by(self, reopen: Reopen<D>) -> Self {
        Self { reopen: Some(reopen), ..self }
    }

    fn open_view(&self) -> Result<Arc<D::View>, StoreError> {
        if let (Some(false), Some(store)) = (FOUND_USED_STORE.get(), &self.store) {
            FOUND_USED_STORE.set(Some(!store.records().is_ok_and(|records| records.is_empty())));
        }

        let view = match &self.store {
            Some(store) => Arc::new(store.view()?),
            None => self.late_view()?,
        };
        let mut held = lock(&self.held);
        // `Arc::get_mut` would fail for a reader that has a view of its own.
        if (D::SHARES_VIEWS || self.store.is_none()) && held.strong_count() == 0 {
            *held = Arc::downgrade(&view);
        }
        Ok(view)
    }

    /// A view of the closed store. The store is open only during this call, so that the host can open it at any other
    /// time.
    fn late_view(&self) -> Result<Arc<D::View>, StoreError> {
        if let Some(view) = self.last.clone().or_else(|| lock(&self.held).upgrade()) {
            return Ok(view);
        }
        let (Some(reopen), Some(is_last)) = (&self.reopen, &self.is_last) else {
            return Err("it is closed".into());
        };
        // A tuple drops its fields in order, so the lock outlasts the store.
        let opened = reopen().map_err(|why| format!("it is closed: {why}"))?;
        if !is_last(opened.0.records()?) {
            return Err("it is closed, and no longer has the last state of this node".into());
        }
        opened.0.view().map(Arc::new)
    }

    fn store(&mut self) -> Result<&mut D, StoreError> {
        Ok(self.store.as_mut().ok_or("it is closed")?)
    }

    fn refresh(&mut self) -> Result<(), StoreError> {
        self.digest = self.store()?.digest();
        Ok(())
    }

    /// Replaces the records by the one that says that the state belongs to no replica.
    fn disown(&mut self) -> Result<(), StoreError> {
        let keys = self.records()?.into_iter().map(|(key, _)| key);
        let removed = keys.filter(|key| *key != PROGRESS).map(|key| (key, None));
        let mut changes: Vec<_> = removed.chain([(PROGRESS, Some(Vec::new()))]).collect();
        self.transact(&mut |_| Ok(std::mem::take(&mut changes)))
    }
}

/// The commands that a store applies for entries that carry none.
pub(crate) struct Hooks<C> {
    pub(crate) begin_term: fn() -> Option<C>,
    pub(crate) upgrade: fn(u16) -> Option<C>,
}

/// The part of [`Store`] that needs no commands.
pub(crate) trait StoreControl {
    /// Calls [`DiskStateMachine::records`].
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, StoreError>;
    /// Makes the `changes` of records in a transaction without commands.
    fn change_records(&mut self, changes: &dyn Fn() -> Vec<RecordChange>) -> Result<(), StoreError>;
    /// Calls [`DiskStateMachine::is_empty`].
    fn is_empty(&mut self) -> Result<bool, StoreError>;
    /// Calls [`DiskStateMachine::sync`].
    fn sync(&mut self) -> Result<(), StoreError>;
    /// The current state.
    fn export(&self) -> Result<Exported, StoreError>;
    /// Replaces the state durably. From its first change on, the store belongs to no replica.
    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError>;
    /// Drops the store; later calls fail.
    fn close(&mut self);
    /// Drops the view that `close` has kept for readers. With `is_last`, they open the store again if they can.
    #[cfg_attr(not(feature = "server"), allow(dead_code))]
    fn release(&mut self, is_last: Option<IsLast>);
}

/// An [`OnDisk`] as a node uses it.
pub(crate) trait Store<C, R>: StoreControl {
    /// Calls `run` once, in a transaction.
    fn transact(&mut self, run: &mut Run<'_, C, R>) -> Result<(), StoreError>;
    /// Returns the functions that are called while a transaction borrows the store.
    fn hooks(&self) -> Hooks<C>;
    /// Calls [`DiskStateMachine::due`].
    fn due_command(&self, time_us: Micros) -> Result<Option<C>, StoreError>;
}

impl<D: DiskStateMachine> Store<D::Command, D::Response> for OnDisk<D> {
    fn transact(&mut self, run: &mut Run<'_, D::Command, D::Response>) -> Result<(), StoreError> {
        let mut complete = false;
        self.held = Mutex::default();
        self.store()?.apply(Batch(&mut |apply| run(apply).inspect(|_| complete = true)))?;
        if !complete {
            return Err("its `apply` did not run the batch, or ignored an error".into());
        }
        self.refresh()
    }

    fn hooks(&self) -> Hooks<D::Command> {
        Hooks { begin_term: D::begin_term, upgrade: D::upgrade }
    }

    fn due_command(&self, time_us: Micros) -> Result<Option<D::Command>, StoreError> {
        self.store.as_ref().ok_or("it is closed")?.due(time_us)
    }
}

impl<D: DiskStateMachine> StoreControl for OnDisk<D> {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        self.store()?.records()
    }

    fn is_empty(&mut self) -> Result<bool, StoreError> {
        self.store()?.is_empty()
    }

    fn change_records(&mut self, changes: &dyn Fn() -> Vec<RecordChange>) -> Result<(), StoreError> {
        self.transact(&mut |_| Ok(changes()))
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.store()?.sync()
    }

    fn export(&self) -> Result<Exported, StoreError> {
        let view = self.open_view()?;
        Ok(if D::EXPORTS_STREAM {
            Exported::Stream(Box::new(FrozenView::<D>(Ok(view))))
        } else {
            Exported::Parts(Box::new(move |from, out| D::export(&view, from, out)))
        })
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError> {
        self.disown()?;
        self.sync()?;
        self.store()?.import(parts)?;
        if D::EXPORTS_STREAM {
            // A copy of a whole store has replaced the records, by none or even by the sender's.
            self.disown()?;
        }
        self.sync()?;
        self.refresh()
    }

    fn close(&mut self) {
        if let Some(store) = self.store.take() {
            let last = catch_unwind(AssertUnwindSafe(|| store.view()));
            self.last = last.ok().and_then(Result::ok).map(Arc::new);
        }
    }

    fn release(&mut self, is_last: Option<IsLast>) {
        self.last = None;
        self.is_last = is_last;
    }
}

/// A view, or the error of opening it, which [`StateMachine::freeze`] cannot return.
struct FrozenView<D: DiskStateMachine>(Result<Arc<D::View>, StoreError>);

impl<D: DiskStateMachine> Frozen for FrozenView<D> {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let written = self.0.and_then(|view| D::export_stream(&view, out));
        // The error of `out` keeps its kind, so that a full disk is reported as one.
        written.map_err(|error| error.downcast().map_or_else(io::Error::other, |io| *io))
    }
}
