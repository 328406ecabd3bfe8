//! A log for openraft as deployments have it: the crate raft-log, by openraft's author, from which a node can restart.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, RangeBounds};
use std::path::Path;
use std::sync::{Arc, RwLock, RwLockReadGuard, RwLockWriteGuard};
use std::time::Duration;

use openraft::alias::{EntryOf, LogIdOf, PayloadOf, VoteOf};
use openraft::impls::EntryPayload;
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::codeq::{Decode, Encode};
use raft_log::{Config, RaftLog};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::oneshot;

use crate::openraft_store::Types;
use crate::postcard_io;

/// A value that is stored with its length.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Stored<T>(T);

impl<T: Serialize> Encode for Stored<T> {
    fn encode<W: io::Write>(&self, mut to: W) -> io::Result<usize> {
        let length = postcard::serialized_size(&self.0).map_err(io::Error::other)?;
        let head = (length as u32).encode(&mut to)?;
        postcard_io::write(&self.0, to)?;
        Ok(head + length)
    }
}

impl<T: DeserializeOwned> Decode for Stored<T> {
    fn decode<R: io::Read>(mut from: R) -> io::Result<Self> {
        let mut bytes = vec![0; u32::decode(&mut from)? as usize];
        from.read_exact(&mut bytes)?;
        postcard::from_bytes(&bytes).map(Self).map_err(io::Error::other)
    }
}

/// Called once the earlier writes are durable.
struct Done(Box<dyn FnOnce(io::Result<()>) + Send>);

impl raft_log::Callback for Done {
    fn send(self, result: io::Result<()>) {
        self.0(result);
    }
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Records;

impl raft_log::Types for Records {
    type LogId = Stored<LogIdOf<Types>>;
    type LogPayload = Stored<PayloadOf<Types>>;
    type Vote = Stored<VoteOf<Types>>;
    type Callback = Done;
    type UserData = Stored<()>;

    fn log_index(id: &Self::LogId) -> u64 {
        id.0.index()
    }

    fn payload_size(payload: &Self::LogPayload) -> u64 {
        match &payload.0 {
            EntryPayload::Normal(command) => command.0.len() as u64,
            _ => 0,
        }
    }
}

#[derive(Clone)]
pub(crate) struct DurableLog(Arc<RwLock<RaftLog<Records>>>);

impl DurableLog {
    pub(crate) fn open(folder: &Path, clients: usize) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let mut config = Config::new(folder.display());
        // As large as conveyor-raft's segments.
        config.wal.chunk_max_size = Some(64 << 20);
        // By default each sync first waits a millisecond for more writes, which a lone client never sends.
        config.wal.flush_batch_wait = (clients == 1).then_some(Duration::ZERO);
        let log = RaftLog::open(Arc::new(config))?;
        Ok(Self(Arc::new(RwLock::new(log))))
    }

    /// The syncs of batches since the start.
    pub(crate) fn syncs(&self) -> u64 {
        self.read().stat().flush_metrics.sync_batch_count
    }

    fn read(&self) -> RwLockReadGuard<'_, RaftLog<Records>> {
        self.0.read().expect("no panic")
    }

    fn write(&self) -> RwLockWriteGuard<'_, RaftLog<Records>> {
        self.0.write().expect("no panic")
    }
}

impl RaftLogReader<Types> for DurableLog {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        let from = match range.start_bound() {
            Bound::Included(index) => *index,
            Bound::Excluded(index) => index + 1,
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(index) => index + 1,
            Bound::Excluded(index) => *index,
            Bound::Unbounded => u64::MAX,
        };
        let entry = |(Stored(log_id), Stored(payload))| EntryOf::<Types> { log_id, payload };
        self.read().read(from, to).map(|result| result.map(entry)).collect()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.read().log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<Types> for DurableLog {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.read();
        Ok(LogState {
            last_purged_log_id: log.log_state().purged().map(|log_id| log_id.0),
            last_log_id: log.log_state().last().map(|log_id| log_id.0),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let (tell, told) = oneshot::channel();
        let done = Done(Box::new(|result| drop(tell.send(result))));
        self.write().save_vote(Stored(*vote))?;
        self.write().flush(true, Some(done))?;
        told.await.map_err(io::Error::other)?
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let mut log = self.write();
        let entries = entries.into_iter();
        log.append(entries.map(|entry| (Stored(entry.log_id), Stored(entry.payload))))?;
        log.flush(true, Some(Done(Box::new(|result| callback.io_completed(result)))))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let from = last.map_or(0, |last| last.index() + 1);
        self.write().truncate(from).map(drop)
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        self.write().purge(Stored(last)).map(drop)
    }
}
