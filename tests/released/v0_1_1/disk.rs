//! A replicated map in redb: the state may be larger than memory, and a restart continues from the store.
use std::io::{BufRead, BufReader, Read};
use std::path::Path;

use conveyor_raft::state_machine::{Batch, CommandError, StoreError};
use conveyor_raft::{Cluster, DiskStateMachine, OnDisk, RaftConfig, RaftNode, ReadConsistency};
use redb::{Database, Durability, ReadOnlyTable, ReadableDatabase, ReadableTable, TableDefinition};

const PAIRS: TableDefinition<&[u8], &[u8]> = TableDefinition::new("pairs");
/// The node's own records.
const RECORDS: TableDefinition<u64, &[u8]> = TableDefinition::new("raft");

type Result<T, E = StoreError> = std::result::Result<T, E>;

/// The command: sets a key to a value.
pub(crate) struct Put(pub(crate) Vec<u8>, pub(crate) Vec<u8>);

pub(crate) struct Map(Database);

impl Map {
    pub(crate) fn open(file: &Path) -> Result<Self> {
        let map = Self(Database::builder().set_cache_size(128 << 20).create(file)?);
        // The name of a new file has to be durable too.
        let file = file.canonicalize()?;
        std::fs::File::open(file.parent().ok_or("no directory")?)?.sync_all()?;
        let transaction = map.begin()?;
        transaction.open_table(PAIRS)?;
        transaction.open_table(RECORDS)?;
        transaction.commit()?;
        Ok(map)
    }

    /// A transaction that is not synced: the log has its commands.
    fn begin(&self) -> Result<redb::WriteTransaction> {
        let mut transaction = self.0.begin_write()?;
        transaction.set_durability(Durability::None)?;
        Ok(transaction)
    }
}

impl DiskStateMachine for Map {
    type Command = Put;
    type Response = bool; // Whether the key is new.
    type View = ReadOnlyTable<&'static [u8], &'static [u8]>;

    fn encode(Put(key, value): &Put, out: &mut Vec<u8>) -> Result<(), CommandError> {
        write_pair(key, value, out);
        Ok(())
    }

    fn decode(mut payload: &[u8]) -> Result<Put, CommandError> {
        read_pair(&mut payload).map_err(|error| CommandError {
            field: "command".into(),
            why: error.to_string(),
        })
    }

    fn encode_response(new: &bool) -> Option<Vec<u8>> {
        Some(vec![u8::from(*new)])
    }

    fn decode_response(bytes: &[u8]) -> Option<bool> {
        bytes.first().map(|new| *new == 1)
    }

    fn records(&self) -> Result<Vec<(u64, Vec<u8>)>> {
        let mut records = Vec::new();
        for record in self.0.begin_read()?.open_table(RECORDS)?.iter()? {
            let (key, value) = record?;
            records.push((key.value(), value.value().to_vec()));
        }
        Ok(records)
    }

    fn is_empty(&self) -> Result<bool> {
        Ok(self.view()?.first()?.is_none())
    }

    fn apply(&mut self, batch: Batch<'_, Put, bool>) -> Result<()> {
        let transaction = self.begin()?;
        let mut pairs = transaction.open_table(PAIRS)?;
        let mut records = transaction.open_table(RECORDS)?;
        let changes = batch.run(|_, Put(key, value)| Ok(pairs.insert(&*key, &*value)?.is_none()));
        for (key, value) in changes? {
            match value {
                Some(value) => records.insert(key, &*value)?,
                None => records.remove(key)?,
            };
        }
        drop((pairs, records));
        Ok(transaction.commit()?)
    }

    fn sync(&mut self) -> Result<()> {
        let mut transaction = self.0.begin_write()?;
        // Otherwise redb reads the whole file after a crash.
        transaction.set_quick_repair(true);
        Ok(transaction.commit()?)
    }

    fn view(&self) -> Result<Self::View> {
        Ok(self.0.begin_read()?.open_table(PAIRS)?)
    }

    fn export(view: &Self::View, from: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>> {
        for pair in view.range(from..)? {
            let (key, value) = pair?;
            if out.len() >= 256 << 10 {
                return Ok(Some(key.value().to_vec()));
            }
            write_pair(key.value(), value.value(), out);
        }
        Ok(None)
    }

    fn import(&mut self, parts: &mut dyn Read) -> Result<()> {
        let transaction = self.begin()?;
        transaction.delete_table(PAIRS)?;
        transaction.open_table(PAIRS)?;
        transaction.commit()?;
        let mut parts = BufReader::new(parts);
        // In pieces: a sync of the whole state would hold up the log on the same disk.
        while !parts.fill_buf()?.is_empty() {
            let (transaction, mut bytes) = (self.begin()?, 0);
            let mut pairs = transaction.open_table(PAIRS)?;
            while bytes < 8 << 20 && !parts.fill_buf()?.is_empty() {
                let Put(key, value) = read_pair(&mut parts)?;
                pairs.insert(&*key, &*value)?;
                bytes += key.len() + value.len();
            }
            drop(pairs);
            transaction.commit()?;
            self.sync()?;
        }
        Ok(())
    }
}

fn write_pair(key: &[u8], value: &[u8], out: &mut Vec<u8>) {
    for bytes in [key, value] {
        out.extend_from_slice(&(bytes.len() as u32).to_le_bytes());
        out.extend_from_slice(bytes);
    }
}

fn read_pair(from: &mut impl Read) -> Result<Put> {
    let mut field = || -> Result<Vec<u8>> {
        let mut len = [0; 4];
        from.read_exact(&mut len)?;
        let len = u32::from_le_bytes(len) as usize;
        if len > conveyor_raft::config::limits::MAX_COMMAND {
            return Err("a field is longer than a command".into());
        }
        let mut bytes = vec![0; len];
        from.read_exact(&mut bytes)?;
        Ok(bytes)
    };
    Ok(Put(field()?, field()?))
}

#[tokio::main]
async fn main() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let certs = conveyor_raft::quic::certs::generate("disk", &[1], &[])?;
    for colour in ["red", "blue"] {
        let map = OnDisk::new(Map::open(&dir.path().join("map.redb"))?)?;
        let cluster = Cluster::single(dir.path().join("log"), certs.credentials(1)?);
        let node = RaftNode::new(RaftConfig::default(), map, cluster).await?;
        node.wait_for_leader().await?;
        let new = node.propose(Put("colour".into(), colour.into())).await?;
        assert_eq!(new, colour == "red", "the second start finds the key");
        let state = node.read(ReadConsistency::Linearizable).await?;
        let value = state.view.get(b"colour".as_slice())?.ok_or("no colour")?;
        println!("{} at {}", value.value().escape_ascii(), state.id);
        node.shutdown().await;
    }
    Ok(())
}
