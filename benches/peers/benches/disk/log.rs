//! A durable log for openraft on `raft-log`, whose own thread writes and syncs what is appended together.

use std::fmt::Debug;
use std::io::{self, Read, Write};
use std::ops::{Bound, Range, RangeBounds};
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use openraft::alias::{EntryOf, LogIdOf, VoteOf};
use openraft::impls::{Entry, EntryPayload};
use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{LogIdOptionExt, RaftLogReader, RaftTypeConfig};
use raft_log::RaftLog;
use raft_log::api::raft_log_writer::RaftLogWriter;
use raft_log::codeq::{Decode, Encode};
use serde::Serialize;
use serde::de::DeserializeOwned;
use tokio::sync::{RwLock, oneshot};

use crate::openraft_store::Types;

/// The newest entries, which stay in memory.
const CACHED: u64 = 16 << 10;
/// Bytes of a file. The entries of the open file stay in memory too.
const CHUNK: usize = 16 << 20;
/// Entries that are read at a time to be applied.
const PAGE: u64 = 1024;

/// A value as its length and its `postcard` encoding.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Framed<T>(pub(crate) T);

impl<T: Serialize> Encode for Framed<T> {
    fn encode<W: Write>(&self, mut to: W) -> io::Result<usize> {
        let bytes = postcard::to_stdvec(&self.0).map_err(io::Error::other)?;
        let length = u32::try_from(bytes.len()).map_err(io::Error::other)?;
        let head = length.encode(&mut to)?;
        to.write_all(&bytes)?;
        Ok(head + bytes.len())
    }
}

impl<T: DeserializeOwned> Decode for Framed<T> {
    fn decode<R: Read>(mut from: R) -> io::Result<Self> {
        let mut bytes = vec![0; u32::decode(&mut from)? as usize];
        from.read_exact(&mut bytes)?;
        let value = postcard::from_bytes(&bytes);
        value.map(Self).map_err(io::Error::other)
    }
}

/// Receives the result of a sync.
pub(crate) enum Synced {
    Entries(IOFlushed<Types>),
    Vote(oneshot::Sender<io::Result<()>>),
}

impl raft_log::Callback for Synced {
    fn send(self, result: io::Result<()>) {
        match self {
            Self::Entries(callback) => callback.io_completed(result),
            // The receiver is gone only if the node has stopped.
            Self::Vote(sender) => drop(sender.send(result)),
        }
    }
}

impl raft_log::Types for Types {
    type LogId = Framed<LogIdOf<Self>>;
    type LogPayload = Framed<<Self as RaftTypeConfig>::Payload>;
    type Vote = Framed<VoteOf<Self>>;
    type Callback = Synced;
    type UserData = String;

    fn log_index(id: &Self::LogId) -> u64 {
        id.0.index
    }

    fn payload_size(payload: &Self::LogPayload) -> u64 {
        match &payload.0 {
            EntryPayload::Normal(command) => command.0.len() as u64,
            _ => 0,
        }
    }
}

#[derive(Clone)]
pub(crate) struct Log(Arc<RwLock<RaftLog<Types>>>);

impl Log {
    pub(crate) fn open(folder: &Path) -> io::Result<Self> {
        std::fs::create_dir_all(folder)?;
        let mut config = raft_log::Config::new(folder.display());
        config.log_cache_max_items = Some(CACHED as usize);
        config.wal.chunk_max_size = Some(CHUNK);
        config.wal.read_buffer_size = Some(1 << 20);
        // By default each sync waits a millisecond for more entries.
        config.wal.flush_batch_wait = Some(Duration::ZERO);
        let log = RaftLog::open(Arc::new(config))?;
        Ok(Self(Arc::new(RwLock::new(log))))
    }

    async fn read(self, range: Range<u64>) -> io::Result<Vec<EntryOf<Types>>> {
        let log = self.0.read_owned().await;
        let last = log.log_state().last().map_or(0, |id| id.0.index);
        let cached = last < range.start + CACHED;
        let read = move || {
            let entry = |(Framed(log_id), Framed(payload))| Entry { log_id, payload };
            let entries = log.read(range.start, range.end);
            entries.map(|it| it.map(entry)).collect()
        };
        match cached {
            true => read(),
            false => tokio::task::spawn_blocking(read).await?,
        }
    }
}

fn half_open(range: &impl RangeBounds<u64>) -> Range<u64> {
    let start = match range.start_bound() {
        Bound::Included(index) => *index,
        Bound::Excluded(index) => index + 1,
        Bound::Unbounded => 0,
    };
    let end = match range.end_bound() {
        Bound::Included(index) => index + 1,
        Bound::Excluded(index) => *index,
        Bound::Unbounded => u64::MAX,
    };
    start..end.max(start)
}

impl RaftLogReader<Types> for Log {
    async fn try_get_log_entries<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> io::Result<Vec<EntryOf<Types>>> {
        self.clone().read(half_open(&range)).await
    }

    /// By default the whole range is read at once, which may exceed the memory of a node that is far behind.
    async fn entries_stream<R: RangeBounds<u64> + Clone + Debug + Send>(
        &mut self,
        range: R,
    ) -> impl Stream<Item = io::Result<EntryOf<Types>>> + Send {
        let (log, Range { start, end }) = (self.clone(), half_open(&range));
        stream::iter((start..end).step_by(PAGE as usize))
            .then(move |from| log.clone().read(from..end.min(from + PAGE)))
            .map_ok(|page| stream::iter(page).map(Ok))
            .try_flatten()
    }

    async fn read_vote(&mut self) -> io::Result<Option<VoteOf<Types>>> {
        Ok(self.0.read().await.log_state().vote().map(|vote| vote.0))
    }
}

impl RaftLogStorage<Types> for Log {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<Types>> {
        let log = self.0.read().await;
        Ok(LogState {
            last_purged_log_id: log.log_state().purged().map(|id| id.0),
            last_log_id: log.log_state().last().map(|id| id.0),
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &VoteOf<Types>) -> io::Result<()> {
        let (sender, synced) = oneshot::channel();
        let mut log = self.0.write().await;
        log.save_vote(Framed(*vote))?;
        log.flush(true, Some(Synced::Vote(sender)))?;
        drop(log);
        synced.await.map_err(io::Error::other)?
    }

    async fn append<I>(&mut self, entries: I, callback: IOFlushed<Types>) -> io::Result<()>
    where
        I: IntoIterator<Item = EntryOf<Types>> + Send,
        I::IntoIter: Send,
    {
        let mut log = self.0.write().await;
        let framed = |entry: EntryOf<Types>| (Framed(entry.log_id), Framed(entry.payload));
        log.append(entries.into_iter().map(framed))?;
        log.flush(true, Some(Synced::Entries(callback)))
    }

    async fn truncate_after(&mut self, last: Option<LogIdOf<Types>>) -> io::Result<()> {
        let mut log = self.0.write().await;
        log.truncate(last.next_index())?;
        log.flush(true, None)
    }

    async fn purge(&mut self, last: LogIdOf<Types>) -> io::Result<()> {
        let mut log = self.0.write().await;
        log.purge(Framed(last))?;
        log.flush(true, None)
    }
}
