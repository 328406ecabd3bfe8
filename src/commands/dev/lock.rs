//! The locks that tie the nodes of a trial to their `dev`, however that ends and whoever has started them.
//!
//! `dev` holds the lock of a file, for which each node waits in order to end. The nodes share a lock of the directory
//! itself, by which `dev` knows that all of them have ended.

use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use rustix::process::{Signal, getpid, kill_process};

use crate::server::failure::{Context, Failure};

const FILE: &str = "dev.lock";
/// How long a node may take to stop once its `dev` is gone.
const GRACE: Duration = Duration::from_secs(3);
/// How long `dev` waits for nodes that are in their time of grace.
const NODES_TIMEOUT: Duration = Duration::from_secs(15);
const POLL: Duration = Duration::from_millis(20);

/// The lock of a running `dev`.
pub(super) struct Lock {
    file: File,
    dir: PathBuf,
}

impl Lock {
    pub(super) async fn take(dir: &Path) -> Result<Self, Failure> {
        let in_use = || Failure::new(format!("another `dev` runs in {}", dir.display()));
        let path = dir.join(FILE);
        let file = File::options().create(true).append(true).read(true).open(&path).context(path.display())?;
        if is_held(&file).context(path.display())? {
            return Err(in_use());
        }

        // The nodes of a `dev` that was just killed still have their ports and logs.
        wait_for_nodes(dir).await?;
        if !has_locked(file.try_lock()).context(path.display())? {
            return Err(in_use());
        }
        Ok(Self { file, dir: dir.to_owned() })
    }

    /// Returns once all nodes have ended, also those that were started by hand.
    pub(super) async fn release(self) -> Result<(), Failure> {
        drop(self.file);
        // A directory that the user has removed has no lock to wait for.
        if !self.dir.exists() {
            return Ok(());
        }
        wait_for_nodes(&self.dir).await
    }
}

/// Makes this process, a node, end when the `dev` of `dir` does.
pub(super) fn end_with_holder(dir: &Path) -> Result<(), Failure> {
    let no_dev = || Failure::new(format!("no `dev` runs in {}: start it there without --node", dir.display()));
    let path = dir.join(FILE);
    let file = match File::open(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Err(no_dev()),
        opened => opened.context(path.display())?,
    };
    let presence = File::open(dir).context(dir.display())?;
    presence.lock_shared().context(dir.display())?;
    if !is_held(&file).context(path.display())? {
        return Err(no_dev());
    }

    let watch = move || {
        let _presence = presence;
        while file.lock_shared().is_err_and(|error| error.kind() == ErrorKind::Interrupted) {}
        let _ = kill_process(getpid(), Signal::TERM);
        std::thread::sleep(GRACE);
        let _ = kill_process(getpid(), Signal::KILL);
    };
    std::thread::Builder::new().name("dev".to_owned()).spawn(watch).context("cannot start a thread")?;
    Ok(())
}

async fn wait_for_nodes(dir: &Path) -> Result<(), Failure> {
    let presence = File::open(dir).context(dir.display())?;
    let give_up = Instant::now() + NODES_TIMEOUT;
    while !has_locked(presence.try_lock()).context(dir.display())? {
        if Instant::now() > give_up {
            return Err(Failure::new(format!("a node in {} has not ended: is its process stopped?", dir.display())));
        }
        tokio::time::sleep(POLL).await;
    }
    Ok(())
}

/// Whether a `dev` has the lock of this file.
fn is_held(file: &File) -> std::io::Result<bool> {
    let is_free = has_locked(file.try_lock_shared())?;
    file.unlock()?;
    Ok(!is_free)
}

/// Whether an attempt has got its lock.
fn has_locked(attempt: Result<(), TryLockError>) -> std::io::Result<bool> {
    match attempt {
        Ok(()) => Ok(true),
        Err(TryLockError::WouldBlock) => Ok(false),
        Err(TryLockError::Error(error)) => Err(error),
    }
}
