//! openraft's state machine: a counter, with or without a map.
//!
//! As in openraft's examples, the state is behind an asynchronous lock that is taken once for a batch of entries, for a
//! read, and while a snapshot is encoded. So it is never copied.

use std::fs::{self, File};
use std::io::{self, Write};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use futures_util::{Stream, TryStreamExt};
use openraft::OptionalSend;
use openraft::alias::{LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf};
use openraft::impls::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::Mutex;
use tokio::task::spawn_blocking;

use crate::map::Tree;
use crate::openraft_store::{Command, Types};

pub(crate) type Snapshot = SnapshotOf<Types, Bytes>;

/// The command that gives a key of the map a value.
pub(crate) fn put(key: &str, value: &str) -> Command {
    let pair = (key, value);
    let mut bytes = Vec::with_capacity(postcard::serialized_size(&pair).expect("two strings"));
    postcard::to_extend(&pair, &mut bytes).expect("two strings");
    Command(bytes.into())
}

/// A batch as one command. Its parts share an index, and get one response.
pub(crate) fn pack(commands: impl Iterator<Item = Bytes>) -> Command {
    let commands: Vec<Bytes> = commands.collect();
    let mut bytes = Vec::with_capacity(postcard::serialized_size(&commands).expect("a list"));
    postcard::to_extend(&commands, &mut bytes).expect("a list");
    Command(bytes.into())
}

#[derive(Default)]
struct State {
    applied: Option<LogIdOf<Types>>,
    membership: StoredMembershipOf<Types>,
    commands: u64,
    map: Option<Tree>,
}

impl State {
    fn apply(&mut self, command: &Command) -> io::Result<Option<String>> {
        self.commands += 1;
        let Some(map) = &mut self.map else {
            return Ok(None);
        };
        let (key, value) = postcard::from_bytes(&command.0).map_err(io::Error::other)?;
        Ok(map.0.insert(key, value))
    }

    fn apply_packed(&mut self, packed: &Command) -> io::Result<Option<String>> {
        let commands: Vec<&[u8]> = postcard::from_bytes(&packed.0).map_err(io::Error::other)?;
        for command in commands {
            // The other sides also decode each command into a value of its own.
            self.apply(&std::hint::black_box(Command(Bytes::copy_from_slice(command))))?;
        }
        Ok(None)
    }
}

#[derive(Default)]
struct Shared {
    state: Mutex<State>,
    newest: Mutex<Option<Snapshot>>,
    /// Where a map's snapshot is written. A counter's is only kept in memory.
    file: Option<PathBuf>,
    /// Whether its commands are made by [`pack`].
    unpacks: bool,
    /// The state's count, for those who must not wait for its lock.
    commands: AtomicU64,
    snapshots: AtomicU64,
}

/// The default only counts.
#[derive(Clone, Default)]
pub(crate) struct Machine(Arc<Shared>);

impl Machine {
    pub(crate) fn with_map(map: Tree, snapshot_file: PathBuf) -> Self {
        Self(Arc::new(Shared {
            state: Mutex::new(State { map: Some(map), ..State::default() }),
            file: Some(snapshot_file),
            ..Shared::default()
        }))
    }

    pub(crate) fn unpacking() -> Self {
        Self(Arc::new(Shared { unpacks: true, ..Shared::default() }))
    }

    /// Commands applied so far.
    pub(crate) fn commands(&self) -> u64 {
        self.0.commands.load(Ordering::Relaxed)
    }

    /// Snapshots built so far.
    pub(crate) fn snapshots(&self) -> u64 {
        self.0.snapshots.load(Ordering::Relaxed)
    }

    pub(crate) async fn has(&self, key: &str) -> bool {
        let state = self.0.state.lock().await;
        state.map.as_ref().is_some_and(|tree| tree.0.contains_key(key))
    }

    pub(crate) async fn has_the_map_of(&self, other: &Self) -> bool {
        self.0.state.lock().await.map == other.0.state.lock().await.map
    }

    fn encode(&self) -> io::Result<Snapshot> {
        let state = self.0.state.blocking_lock();
        let bytes = postcard::to_vec(&(state.commands, &state.map));
        Ok(Snapshot {
            meta: SnapshotMetaOf::<Types> { last_log_id: state.applied, last_membership: state.membership.clone() },
            snapshot: bytes.map_err(io::Error::other)?.into(),
        })
    }

    /// Blocks until the snapshot is durable, since openraft then drops the log before it.
    fn keep(&self, snapshot: Snapshot) -> io::Result<()> {
        let mut newest = self.0.newest.blocking_lock();
        let last = snapshot.meta.last_log_id;
        // One may have been installed while this one was built.
        if newest.as_ref().is_some_and(|newest| newest.meta.last_log_id > last) {
            return Ok(());
        }
        if let Some(file) = &self.0.file {
            replace(file, &snapshot)?;
        }
        *newest = Some(snapshot);
        Ok(())
    }
}

fn replace(path: &Path, snapshot: &Snapshot) -> io::Result<()> {
    let new = path.with_extension("new");
    let mut file = File::create(&new)?;
    file.write_all(&postcard::to_vec(&snapshot.meta).map_err(io::Error::other)?)?;
    file.write_all(&snapshot.snapshot)?;
    file.sync_all()?;
    fs::rename(new, path)?;
    File::open(path.parent().expect("a folder"))?.sync_all()
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Bytes;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        let this = self.clone();
        let build = move || {
            let snapshot = this.encode()?;
            this.keep(snapshot.clone())?;
            this.0.snapshots.fetch_add(1, Ordering::Relaxed);
            Ok(snapshot)
        };
        spawn_blocking(build).await?
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Bytes;
    type SnapshotBuilder = Self;

    async fn applied_state(&mut self) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let state = self.0.state.lock().await;
        Ok((state.applied, state.membership.clone()))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + OptionalSend,
    {
        let mut state = self.0.state.lock().await;
        while let Some((entry, responder)) = entries.try_next().await? {
            state.applied = Some(entry.log_id);
            let previous = match entry.payload {
                EntryPayload::Blank => None,
                EntryPayload::Normal(packed) if self.0.unpacks => state.apply_packed(&packed)?,
                EntryPayload::Normal(command) => state.apply(&command)?,
                EntryPayload::Membership(members) => {
                    state.membership = StoredMembershipOf::<Types>::new(Some(entry.log_id), members);
                    None
                }
            };
            if let Some(responder) = responder {
                responder.send(previous);
            }
        }
        self.0.commands.store(state.commands, Ordering::Relaxed);
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMetaOf<Types>, snapshot: Bytes) -> io::Result<()> {
        let this = self.clone();
        let meta = meta.clone();
        let install = move || {
            let (commands, map) = postcard::from_bytes(&snapshot).map_err(io::Error::other)?;
            *this.0.state.blocking_lock() =
                State { applied: meta.last_log_id, membership: meta.last_membership.clone(), commands, map };
            this.0.commands.store(commands, Ordering::Relaxed);
            this.keep(Snapshot { meta, snapshot })
        };
        spawn_blocking(install).await?
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        Ok(self.0.newest.lock().await.clone())
    }
}
