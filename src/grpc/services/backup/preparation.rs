//! Prepares the directory of backups beside the start of a node, because it may lie on a file server that
//! hangs or fails.

use std::io;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use tokio::sync::watch;
use tokio::time::{Instant, timeout_at};
use tonic::Status;

use crate::backup::BackupStore;

use super::errors;

/// How long a start waits, so that a working directory exists when the node is up.
const START_WAIT: Duration = Duration::from_secs(1);
/// Until this long after the start, calls wait for a slow directory. Later they fail at once.
const CALL_WAIT: Duration = Duration::from_secs(5);

/// The preparation of a directory, which may never end.
#[derive(Clone)]
pub(super) struct Preparation {
    /// Closed when it has ended, also by an error: each call then finds out itself what is wrong.
    running: watch::Receiver<()>,
    give_up: Instant,
}

impl Preparation {
    pub(super) fn start(store: &Arc<BackupStore>) -> Self {
        let (for_calls, running) = watch::channel(());
        let give_up = Instant::now() + CALL_WAIT;
        let (for_start, result) = mpsc::channel();
        let prepared = Arc::clone(store);
        let span = tracing::Span::current();

        let prepare = move || {
            let _entered = span.enter();
            if let Err(error) = prepared.prepare() {
                tracing::error!(
                    %error,
                    "the directory of backups cannot be used; the node runs, but its backups may fail"
                );
            }
            drop(for_calls);
            let _ = for_start.send(());
        };

        // A runtime would wait for a blocking task of its own when it ends.
        let thread = std::thread::Builder::new().name("raft-backup-dir".to_owned());
        let dir = store.dir().display();
        if let Err(error) = thread.spawn(prepare) {
            tracing::error!(%error, %dir, "no thread could be started to prepare the directory of backups");
        } else if result.recv_timeout(START_WAIT).is_err() {
            tracing::warn!(
                %dir,
                "the directory of backups does not answer; the node runs, but its backups fail until it does"
            );
        }
        Self { running, give_up }
    }

    /// Fails while the directory hangs, so that no further thread gets stuck in it.
    pub(super) async fn finished(&self) -> Result<(), Status> {
        let mut running = self.running.clone();
        let ended = timeout_at(self.give_up, running.changed()).await;
        ended.map(drop).map_err(|_| errors::directory(&io::Error::other("it has not answered since the node started")))
    }
}
