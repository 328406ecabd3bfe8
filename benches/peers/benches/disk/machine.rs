//! openraft's state machine: a thread that owns the store.
//!
//! openraft calls `apply` once for each advance of the commit index. Here that only queues the entries, so that one
//! transaction takes all that wait, as on this crate. Writes are answered after their transaction, and reads wait for
//! [`State`] instead of openraft's applied index.

use std::io;
use std::path::Path;

use futures_util::{Stream, TryStreamExt};
use openraft::alias::{LogIdOf, SnapshotOf, StoredMembershipOf};
use openraft::impls::EntryPayload;
use openraft::storage::{EntryResponder, RaftSnapshotBuilder, RaftStateMachine};
use tokio::sync::{mpsc, oneshot, watch};

use crate::openraft_store::Types;
use crate::orders::View;
use crate::snapshot::Snapshot;
use crate::store::{Meta, Result, Store};

/// Entries of a transaction at most, and as many may wait.
const BATCH: usize = 4096;

/// The store after its last transaction.
#[derive(Clone)]
pub(crate) struct State {
    pub(crate) meta: Meta,
    pub(crate) view: View,
    pub(crate) snapshots_installed: u64,
}

impl State {
    pub(crate) fn applied(&self) -> u64 {
        self.meta.last_log_id.map_or(0, |id| id.index)
    }

    fn snapshot(self) -> SnapshotOf<Types, Snapshot> {
        SnapshotOf::<Types, Snapshot> {
            meta: self.meta,
            snapshot: Snapshot::Outgoing(self.view),
        }
    }
}

enum Job {
    Apply(EntryResponder<Types>),
    /// Installs the snapshot, if any, and answers with the durable state.
    Sync(Option<(Meta, Snapshot)>, oneshot::Sender<State>),
}

struct Worker {
    store: Store,
    state: watch::Sender<State>,
}

impl Worker {
    fn run(&self, mut queue: mpsc::Receiver<Job>) -> Result<()> {
        let (mut jobs, mut entries) = (Vec::new(), Vec::new());
        while queue.blocking_recv_many(&mut jobs, BATCH) > 0 {
            for job in jobs.drain(..) {
                match job {
                    Job::Apply(entry) => entries.push(entry),
                    Job::Sync(snapshot, done) => {
                        self.apply(&mut entries)?;
                        // The receiver is gone only if the node has stopped.
                        drop(done.send(self.sync(snapshot)?));
                    }
                }
            }
            self.apply(&mut entries)?;
        }
        Ok(())
    }

    fn apply(&self, entries: &mut Vec<EntryResponder<Types>>) -> Result<()> {
        if entries.is_empty() {
            return Ok(());
        }
        let mut state = self.state.borrow().clone();
        let (mut commands, mut responders) = (Vec::new(), Vec::new());
        for (entry, responder) in entries.drain(..) {
            let id = Some(entry.log_id);
            state.meta.last_log_id = id;
            responders.extend(responder);
            match entry.payload {
                EntryPayload::Blank => {}
                EntryPayload::Normal(command) => commands.push(command),
                EntryPayload::Membership(members) => {
                    state.meta.last_membership = StoredMembershipOf::<Types>::new(id, members);
                }
            }
        }
        self.store.apply(commands, &state.meta)?;
        state.view = self.store.view()?;
        self.state.send_replace(state);
        responders.into_iter().for_each(|it| it.send(()));
        Ok(())
    }

    fn sync(&self, snapshot: Option<(Meta, Snapshot)>) -> Result<State> {
        let mut state = self.state.borrow().clone();
        if let Some((meta, snapshot)) = snapshot {
            self.store.import(snapshot.commands()?, &meta)?;
            state.meta = meta;
            state.snapshots_installed += 1;
        }
        self.store.sync()?;
        state.view = self.store.view()?;
        self.state.send_replace(state.clone());
        Ok(state)
    }
}

#[derive(Clone)]
pub(crate) struct Machine {
    jobs: mpsc::Sender<Job>,
    pub(crate) state: watch::Receiver<State>,
}

impl Machine {
    pub(crate) fn open(file: &Path) -> Result<Self> {
        let (store, meta) = Store::open(file)?;
        let (publisher, state) = watch::channel(State {
            meta,
            view: store.view()?,
            snapshots_installed: 0,
        });
        let worker = Worker {
            store,
            state: publisher,
        };
        let (jobs, queue) = mpsc::channel(BATCH);
        std::thread::spawn(move || worker.run(queue).expect("the store works"));
        Ok(Self { jobs, state })
    }

    async fn submit(&self, job: Job) -> io::Result<()> {
        let sent = self.jobs.send(job).await;
        sent.map_err(|_| io::ErrorKind::BrokenPipe.into())
    }

    async fn sync(&self, snapshot: Option<(Meta, Snapshot)>) -> io::Result<State> {
        let (done, state) = oneshot::channel();
        self.submit(Job::Sync(snapshot, done)).await?;
        state.await.map_err(io::Error::other)
    }
}

impl RaftSnapshotBuilder<Types> for Machine {
    type SnapshotData = Snapshot;

    /// The synced store is the snapshot: nothing is copied.
    async fn build_snapshot(&mut self) -> io::Result<SnapshotOf<Types, Snapshot>> {
        Ok(self.sync(None).await?.snapshot())
    }
}

impl RaftStateMachine<Types> for Machine {
    type SnapshotData = Snapshot;
    type SnapshotBuilder = Self;

    async fn applied_state(
        &mut self,
    ) -> io::Result<(Option<LogIdOf<Types>>, StoredMembershipOf<Types>)> {
        let meta = self.state.borrow().meta.clone();
        Ok((meta.last_log_id, meta.last_membership))
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<Types>>> + Unpin + Send,
    {
        while let Some(entry) = entries.try_next().await? {
            self.submit(Job::Apply(entry)).await?;
        }
        Ok(())
    }

    async fn get_snapshot_builder(&mut self) -> Self {
        self.clone()
    }

    async fn install_snapshot(&mut self, meta: &Meta, snapshot: Snapshot) -> io::Result<()> {
        self.sync(Some((meta.clone(), snapshot))).await.map(drop)
    }

    /// The newest view: one that was kept since the last sync would keep redb from reusing pages.
    async fn get_current_snapshot(&mut self) -> io::Result<Option<SnapshotOf<Types, Snapshot>>> {
        let state = self.state.borrow().clone();
        Ok(state.meta.last_log_id.is_some().then(|| state.snapshot()))
    }
}
