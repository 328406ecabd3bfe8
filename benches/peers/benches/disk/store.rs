//! The store of `examples/disk.rs` with openraft's metadata in place of the node's records. The example's `Map` applies
//! only this crate's batches, so its settings are repeated here.

use std::path::Path;
use std::sync::Arc;

use conveyor_raft::DiskStateMachine;
use conveyor_raft::state_machine::StoreError;
use openraft::alias::SnapshotMetaOf;
use redb::{
    Database, Durability, ReadableDatabase, ReadableTable, TableDefinition, WriteTransaction,
};

use crate::example::{Map, Put};
use crate::openraft_store::{Command, Types};
use crate::orders::View;

const PAIRS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("pairs");
const META: TableDefinition<(), &[u8]> = TableDefinition::new("raft");
const CACHE: usize = 128 << 20;

pub(crate) type Result<T> = std::result::Result<T, StoreError>;
/// The last applied entry and membership.
pub(crate) type Meta = SnapshotMetaOf<Types>;

pub(crate) fn command(put: &Put) -> Result<Command> {
    let mut bytes = Vec::with_capacity(8 + put.0.len() + put.1.len());
    Map::encode(put, &mut bytes)?;
    Ok(Command(bytes.into()))
}

pub(crate) struct Store(Database);

impl Store {
    pub(crate) fn open(file: &Path) -> Result<(Self, Meta)> {
        let store = Self(Database::builder().set_cache_size(CACHE).create(file)?);
        std::fs::File::open(file.parent().ok_or("no directory")?)?.sync_all()?;
        let transaction = store.begin()?;
        transaction.open_table(PAIRS)?;
        transaction.open_table(META)?;
        transaction.commit()?;
        let meta = match store.0.begin_read()?.open_table(META)?.get(())? {
            Some(bytes) => postcard::from_bytes(bytes.value())?,
            None => Meta::default(),
        };
        Ok((store, meta))
    }

    /// A transaction that is not synced: the log has its commands.
    fn begin(&self) -> Result<WriteTransaction> {
        let mut transaction = self.0.begin_write()?;
        transaction.set_durability(Durability::None)?;
        Ok(transaction)
    }

    pub(crate) fn apply(&self, commands: Vec<Command>, meta: &Meta) -> Result<()> {
        commit(self.begin()?, commands.into_iter().map(Ok), meta)
    }

    /// Replaces all pairs.
    pub(crate) fn import(
        &self,
        commands: impl Iterator<Item = Result<Command>>,
        meta: &Meta,
    ) -> Result<()> {
        let transaction = self.begin()?;
        transaction.delete_table(PAIRS)?;
        commit(transaction, commands, meta)
    }

    pub(crate) fn sync(&self) -> Result<()> {
        let mut transaction = self.0.begin_write()?;
        // Otherwise redb reads the whole file after a crash.
        transaction.set_quick_repair(true);
        Ok(transaction.commit()?)
    }

    pub(crate) fn view(&self) -> Result<View> {
        Ok(Arc::new(self.0.begin_read()?.open_table(PAIRS)?))
    }
}

fn commit(
    transaction: WriteTransaction,
    commands: impl Iterator<Item = Result<Command>>,
    meta: &Meta,
) -> Result<()> {
    let mut pairs = transaction.open_table(PAIRS)?;
    for command in commands {
        let Put(key, value) = Map::decode(&command?.0)?;
        pairs.insert(&*key, &*value)?;
    }
    drop(pairs);
    let meta = postcard::to_stdvec(meta)?;
    transaction.open_table(META)?.insert((), &*meta)?;
    Ok(transaction.commit()?)
}
