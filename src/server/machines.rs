//! Makes the host's state machines: that of the node, and temporary ones for backups and recovery.

use std::fs::{self, DirBuilder, File, Permissions};
use std::io;
use std::os::unix::fs::{DirBuilderExt, PermissionsExt};
use std::path::Path;

use crate::node::untyped::replica::{AnyReplica, any_replica};
use crate::state_machine::{DiskStateMachine, OnDisk, StateMachine, StoreError};
use crate::wal::{DirReader, OpenError};

/// The directory of a store. It lies within the data directory, because a store is of no use without its log.
const STORE: &str = "store";

pub(super) trait Machines: Send + Sync {
    /// The state machine of the node that has this data directory.
    fn of_node(&self, data_dir: &Path) -> io::Result<AnyReplica>;

    /// A temporary state machine. A store lies below `parent`, and is empty or a copy of that in a data directory.
    fn temporary(&self, parent: &Path, copy_of: Option<&Path>) -> io::Result<AnyReplica>;
}

/// A function that makes an empty state machine in memory.
pub(super) struct Make<F>(pub(super) F);

impl<S: StateMachine, F: Fn() -> S + Send + Sync> Machines for Make<F> {
    fn of_node(&self, _: &Path) -> io::Result<AnyReplica> {
        Ok(any_replica(self.0()))
    }

    fn temporary(&self, _: &Path, _: Option<&Path>) -> io::Result<AnyReplica> {
        Ok(any_replica(self.0()))
    }
}

/// A function that opens a store in a directory.
pub(super) struct Open<F>(pub(super) F);

impl<D, F> Machines for Open<F>
where
    D: DiskStateMachine,
    F: Fn(&Path) -> Result<D, StoreError> + Send + Sync,
{
    fn of_node(&self, data_dir: &Path) -> io::Result<AnyReplica> {
        // The log is locked only later, and a store may have no lock of its own.
        let locked = DirReader::open(data_dir).and_then(|dir| dir.lock().map(drop));
        if let Err(error @ OpenError::Locked { .. }) = locked {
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
        open().map(any_replica).map_err(|why| {
            io::Error::other(format!("cannot open the store in {}: {why}", dir.display()))
        })
    }

    fn temporary(&self, parent: &Path, copy_of: Option<&Path>) -> io::Result<AnyReplica> {
        let opened = OnDisk::scratch(parent, |dir| {
            // Other users may be able to read `parent`. Some file systems for backups have no modes.
            let _ = fs::set_permissions(dir, Permissions::from_mode(0o700));
            // A restored directory has no store before its first start.
            if let Some(store) = copy_of.map(|it| it.join(STORE))
                && store.try_exists()?
            {
                copy_content(&store, dir)?;
            }
            self.0(dir)
        });
        opened.map(any_replica).map_err(|why| {
            let text = format!(
                "cannot make a temporary store in {}: {why}",
                parent.display()
            );
            io::Error::new(why.kind(), text)
        })
    }
}

fn copy_content(from: &Path, to: &Path) -> io::Result<()> {
    for entry in fs::read_dir(from)? {
        let name = entry?.file_name();
        let (from, to) = (from.join(&name), to.join(&name));
        if from.is_dir() {
            fs::create_dir(&to)?;
            copy_content(&from, &to)?;
        } else {
            io::copy(&mut File::open(from)?, &mut File::create(to)?)?;
        }
    }
    Ok(())
}
