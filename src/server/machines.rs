//! Makes the host's state machines: that of the node, and temporary ones for backups and recovery.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use crate::node::footprint::STORE;
use crate::node::untyped::replica::{AnyReplica, any_replica};
use crate::state_machine::{DiskStateMachine, OnDisk, StateMachine, StoreError};
use crate::wal::{DirReader, OpenError};

pub(super) trait Machines: Send + Sync {
    fn is_on_disk(&self) -> bool;

    /// The state machine of the node that has this data directory.
    fn of_node(&self, data_dir: &Path) -> io::Result<AnyReplica>;

    /// A temporary state machine. A store lies below `parent`, and is empty or a copy of that in a data directory.
    fn temporary(&self, parent: &Path, copy_of: Option<&Path>) -> io::Result<AnyReplica>;
}

/// A function that makes an empty state machine in memory.
pub(super) struct Make<F>(pub(super) F);

impl<S: StateMachine, F: Fn() -> S + Send + Sync> Machines for Make<F> {
    fn is_on_disk(&self) -> bool {
        S::INTERNALS.on_disk
    }

    fn of_node(&self, _: &Path) -> io::Result<AnyReplica> {
        Ok(any_replica(self.0()))
    }

    fn temporary(&self, _: &Path, _: Option<&Path>) -> io::Result<AnyReplica> {
        Ok(any_replica(self.0()))
    }
}

/// A function that opens a store in a directory.
pub(super) struct Open<F>(pub(super) Arc<F>);

impl<D, F> Machines for Open<F>
where
    D: DiskStateMachine,
    F: Fn(&Path) -> Result<D, StoreError> + Send + Sync + 'static,
{
    fn is_on_disk(&self) -> bool {
        true
    }

    fn of_node(&self, data_dir: &Path) -> io::Result<AnyReplica> {
        // The log is locked only later, and a store may have no lock of its own. Holding the lock while the store is
        // opened keeps the readers of a stopped node from opening it first.
        let locked = DirReader::open(data_dir).and_then(|dir| dir.lock());
        if let Err(error @ OpenError::Locked { .. }) = &locked {
            return Err(io::Error::other(error.to_string()));
        }

        let dir = data_dir.join(STORE);
        let open = || {
            DirBuilder::new().recursive(true).mode(0o700).create(&dir)?;
            let store = self.0(&dir)?;
            // Not every store makes the names of its new files durable.
            File::open(&dir)?.sync_all()?;
            File::open(data_dir)?.sync_all()?;
            OnDisk::new(store)
        };

        let open_again = Arc::clone(&self.0);
        let closed = ClosedStore::new(data_dir);
        let reopen = Box::new(move || closed.open(&*open_again));
        let opened = open().map(|store| any_replica(store.reopened_by(reopen)));
        opened.map_err(|why| io::Error::other(format!("cannot open the store in {}: {why}", dir.display())))
    }

    fn temporary(&self, parent: &Path, copy_of: Option<&Path>) -> io::Result<AnyReplica> {
        let opened = OnDisk::scratch(parent, |dir| {
            // Other users may be able to read `parent`. Some file systems for backups have no modes.
            let _ = fs::set_permissions(dir, Permissions::from_mode(0o700));
            // A restored directory has no store before its first start.
            if let Some(store) = copy_of.map(|data_dir| data_dir.join(STORE))
                && store.try_exists()?
            {
                copy_content(&store, dir)?;
            }
            self.0(dir)
        });
        opened.map(any_replica).map_err(|why| {
            let text = format!("cannot make a temporary store in {}: {why}", parent.display());
            io::Error::new(why.kind(), text)
        })
    }
}

/// The store of a node that has stopped.
struct ClosedStore {
    data_dir: PathBuf,
    /// The last reader has found the directory in use.
    was_in_use: AtomicBool,
}

impl ClosedStore {
    fn new(data_dir: &Path) -> Self {
        Self { data_dir: data_dir.to_owned(), was_in_use: AtomicBool::new(false) }
    }

    /// Returns the store, and the lock of the data directory.
    fn open<D>(&self, open: impl Fn(&Path) -> Result<D, StoreError>) -> Result<(D, File), StoreError> {
        let locked = self.lock();
        self.was_in_use.store(locked.is_err(), Ordering::Relaxed);
        let locked = locked?;
        let dir = self.data_dir.join(STORE);
        // `open` would create a new store.
        if !fs::read_dir(&dir).is_ok_and(|mut files| files.next().is_some()) {
            return Err(format!("there is no store in {}", dir.display()).into());
        }
        Ok((open(&dir)?, locked))
    }

    /// A child process that is just being started has the lock for a moment, so a reader waits a little. Those after it
    /// do not, or each would block its thread for as long as another node runs.
    fn lock(&self) -> Result<File, StoreError> {
        let dir = DirReader::open(&self.data_dir)?;
        if self.was_in_use.load(Ordering::Relaxed) {
            return Ok(dir.lock_within(Duration::ZERO)?);
        }
        Ok(dir.lock()?)
    }
}

fn copy_content(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let from = from.join(&name);
        let to = to.join(&name);
        if from.is_dir() {
            fs::create_dir(&to)?;
            copy_content(&from, &to)?;
        } else {
            io::copy(&mut File::open(from)?, &mut File::create(to)?)?;
        }
    }
    Ok(())
}
