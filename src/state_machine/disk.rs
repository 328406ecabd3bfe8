//! State machines that keep their state in a store on disk.

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use super::{ApplyContext, CommandError, Frozen, RestoreError, StateMachine};

/// A failure of a store. It ends the replica, as a failure of its log does.
pub type StoreError = Box<dyn std::error::Error + Send + Sync>;

/// A change of one of the node's records in a store: its key, and its new value or `None` to remove it.
pub type RecordChange = (u64, Option<Vec<u8>>);

/// The record of the store's replica and last entry. It is empty while the state is not that of a replica.
pub(crate) const PROGRESS: u64 = 0;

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
    /// A read transaction or snapshot of the store: later changes must not show in it.
    type View: Send + Sync + 'static;

    /// As [`StateMachine::encode`].
    fn encode(command: &Self::Command, out: &mut Vec<u8>) -> Result<(), CommandError>;

    /// As [`StateMachine::decode`].
    fn decode(payload: &[u8]) -> Result<Self::Command, CommandError>;

    /// As [`StateMachine::encode_response`].
    fn encode_response(_response: &Self::Response) -> Option<Vec<u8>> {
        None
    }

    /// As [`StateMachine::decode_response`].
    fn decode_response(_bytes: &[u8]) -> Option<Self::Response> {
        None
    }

    /// All records of the node; none in a new store.
    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>, StoreError>;

    /// In one transaction: calls [`Batch::run`], and makes the changes of records that it returns. After an error
    /// nothing may be committed.
    ///
    /// The transaction need not be synced. A crash may undo it, whole and with all later ones.
    fn apply(&mut self, batch: Batch<'_, Self::Command, Self::Response>) -> Result<(), StoreError>;

    /// Makes everything in the store durable, including what an earlier process left unsynced.
    fn sync(&mut self) -> Result<(), StoreError>;

    /// The current state. Called after each transaction.
    fn view(&self) -> Result<Self::View, StoreError>;

    /// Appends a part of the state, without the records, to `out`; 64 KiB to 1 MiB are a good size. Returns the
    /// position of the next part, such as its first key, or `None` after the last. `from` is such a position, or
    /// empty for the first part.
    ///
    /// Parts are read more than once: the same view and position must give the same bytes.
    fn export(
        view: &Self::View,
        from: &[u8],
        out: &mut Vec<u8>,
    ) -> Result<Option<Vec<u8>>, StoreError>;

    /// Replaces the state, but not the records, by all parts of an export. It need be neither atomic nor synced:
    /// after a crash the node repeats it before anything is read.
    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError>;

    /// As [`StateMachine::digest`], called after each transaction. Without it, states are not compared.
    fn digest(&self) -> u128 {
        0
    }
}

/// Applies a command within a transaction.
pub(crate) type Apply<'a, C, R> = dyn FnMut(&ApplyContext, C) -> Result<R, StoreError> + 'a;

/// The node's part of a transaction.
type Run<'a, C, R> = dyn FnMut(&mut Apply<'_, C, R>) -> Result<Vec<RecordChange>, StoreError> + 'a;

/// [`DiskStateMachine::export`] of one view.
pub(crate) type ExportParts =
    Box<dyn Fn(&[u8], &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> + Send + Sync>;

/// The committed commands `C` of one transaction, with responses `R`; there may be none.
pub struct Batch<'a, C, R>(&'a mut Run<'a, C, R>);

impl<C, R> Batch<'_, C, R> {
    /// Calls `apply` for each command in order, except those that a session repeats. Returns the changes of the
    /// node's records, which belong in the same transaction.
    ///
    /// # Errors
    /// If `apply` fails or panics, or a command cannot be decoded. The transaction has to be rolled back.
    pub fn run(
        self,
        mut apply: impl FnMut(&ApplyContext, C) -> Result<R, StoreError>,
    ) -> Result<Vec<RecordChange>, StoreError> {
        (self.0)(&mut apply)
    }
}

/// A [`DiskStateMachine`] as the [`StateMachine`] of a node, which drops the store when it stops.
///
/// Without a node, `apply` and `restore` prepare a state that a [new cluster](crate::node::recover::SavedState) starts
/// with; the store then belongs to no replica. There `apply` panics if the store fails, and a `restore` that fails
/// closes it, maybe with a part of the state.
pub struct OnDisk<D: DiskStateMachine> {
    store: Option<D>,
    view: Arc<D::View>,
    digest: u128,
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
        Ok(Self {
            view: Arc::new(store.view()?),
            digest: store.digest(),
            store: Some(store),
        })
    }

    fn store(&mut self) -> Result<&mut D, StoreError> {
        Ok(self.store.as_mut().ok_or("it is closed")?)
    }

    fn refresh(&mut self) -> Result<(), StoreError> {
        let store = self.store()?;
        (self.view, self.digest) = (Arc::new(store.view()?), store.digest());
        Ok(())
    }
}

/// An [`OnDisk`] as a node uses it. Other crates cannot name it.
pub trait Store<C, R> {
    /// See [`DiskStateMachine::records`].
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, StoreError>;
    /// Calls `run` once, in a transaction.
    fn transact(&mut self, run: &mut Run<'_, C, R>) -> Result<(), StoreError>;
    /// See [`DiskStateMachine::sync`].
    fn sync(&mut self) -> Result<(), StoreError>;
    /// The current state.
    fn export(&self) -> ExportParts;
    /// Replaces the state durably. From its first change on, the store belongs to no replica.
    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError>;
    /// Drops the store; later calls fail.
    fn close(&mut self);
}

impl<D: DiskStateMachine> Store<D::Command, D::Response> for OnDisk<D> {
    fn records(&mut self) -> Result<Vec<(u64, Vec<u8>)>, StoreError> {
        self.store()?.records()
    }

    fn transact(&mut self, run: &mut Run<'_, D::Command, D::Response>) -> Result<(), StoreError> {
        let mut complete = false;
        self.store()?
            .apply(Batch(&mut |apply| run(apply).inspect(|_| complete = true)))?;
        if !complete {
            return Err("its `apply` did not run the batch, or ignored an error".into());
        }
        self.refresh()
    }

    fn sync(&mut self) -> Result<(), StoreError> {
        self.store()?.sync()
    }

    fn export(&self) -> ExportParts {
        let view = Arc::clone(&self.view);
        Box::new(move |from, out| D::export(&view, from, out))
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<(), StoreError> {
        let keys = self.records()?.into_iter().map(|(key, _)| key);
        let removed = keys.filter(|key| *key != PROGRESS).map(|key| (key, None));
        let mut changes: Vec<_> = removed.chain([(PROGRESS, Some(Vec::new()))]).collect();
        self.transact(&mut |_| Ok(std::mem::take(&mut changes)))?;
        self.sync()?;
        self.store()?.import(parts)?;
        self.sync()?;
        self.refresh()
    }

    fn close(&mut self) {
        self.store = None;
    }
}

impl<D: DiskStateMachine> StateMachine for OnDisk<D> {
    type Command = D::Command;
    type Response = D::Response;
    type View = D::View;

    const ON_DISK: bool = true;

    fn disk_store(&mut self) -> Option<&mut dyn Store<D::Command, D::Response>> {
        Some(self)
    }

    fn encode(command: &D::Command, out: &mut Vec<u8>) -> Result<(), CommandError> {
        D::encode(command, out)
    }

    fn decode(payload: &[u8]) -> Result<D::Command, CommandError> {
        D::decode(payload)
    }

    fn encode_response(response: &D::Response) -> Option<Vec<u8>> {
        D::encode_response(response)
    }

    fn decode_response(bytes: &[u8]) -> Option<D::Response> {
        D::decode_response(bytes)
    }

    fn apply(&mut self, context: &ApplyContext, command: D::Command) -> D::Response {
        let (mut command, mut response) = (Some(command), None);
        let done = self.transact(&mut |apply| {
            response = command.take().map(|it| apply(context, it)).transpose()?;
            Ok(vec![(PROGRESS, Some(Vec::new()))])
        });
        done.expect("the store works");
        response.expect("the batch has run")
    }

    fn view(&self) -> Arc<D::View> {
        Arc::clone(&self.view)
    }

    fn freeze(&self) -> Box<dyn Frozen> {
        Box::new(FrozenView(self.export()))
    }

    fn restore(&mut self, reader: &mut dyn Read) -> Result<(), RestoreError> {
        let imported = self.import(reader).inspect_err(|_| self.close());
        Ok(imported.map_err(io::Error::other)?)
    }

    fn digest(&self) -> u128 {
        self.digest
    }
}

struct FrozenView(ExportParts);

impl Frozen for FrozenView {
    fn write(self: Box<Self>, out: &mut dyn Write) -> io::Result<()> {
        let (mut next, mut part) = (Some(Vec::new()), Vec::new());
        while let Some(from) = next {
            part.clear();
            next = (self.0)(&from, &mut part).map_err(io::Error::other)?;
            out.write_all(&part)?;
        }
        Ok(())
    }
}
