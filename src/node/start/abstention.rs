//! Keeps a blank node from founding an empty cluster beside the saved state of the real one.
//!
//! Such a node *abstains*: it neither creates entry 1 nor stores it for a founder. A leader can still add it, and a
//! backup can be restored on it.

use std::io;
use std::path::{Path, PathBuf};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use super::restore::IN_MEMORY_FILE;
use crate::config::Cluster;
use crate::error::StartError;
use crate::node::footprint::STORE;
use crate::node::inbox::{Inbox, Request};
use crate::types::{ClusterId, ReplicaId};
use crate::wal::{DirReader, META_FILE, Verified, verify};

/// How long a start waits for the directory of backups, which may lie on a file server that hangs.
const FIRST_WAIT: Duration = Duration::from_secs(1);
/// The pause after a search that has failed.
const PAUSE: Duration = Duration::from_millis(500);

/// A node's directory of backups.
#[derive(Clone, Debug)]
#[cfg_attr(not(feature = "server"), allow(dead_code))]
pub(crate) struct Backups {
    pub(crate) dir: PathBuf,
    /// Returns the name of the newest backup of a cluster. The engine does not know their format.
    pub(crate) newest_of: fn(&Path, ClusterId) -> io::Result<Option<String>>,
}

/// Returns why a blank node abstains, if it does.
///
/// # Errors
/// If the node is set to found a cluster although a restore waits, or a thread cannot be started.
pub(super) fn reason(
    cluster: &Cluster,
    backups: Option<Backups>,
    inbox: &Arc<Inbox>,
) -> Result<Option<String>, StartError> {
    if let Some(restored) = waiting_restore(&cluster.data_dir) {
        let why = format!(
            "this node founds no cluster, because its data directory is empty and {} holds a restored one. A \
             program without a settings file must call `backup::install_restored` before the start. Otherwise that \
             restore is for another node, cluster name or place: correct the settings, or move it away",
            restored.display()
        );
        return if cluster.joins { Ok(Some(why)) } else { Err(StartError::Storage(why)) };
    }

    let search = |backups: Backups| backups.search(cluster.credentials.cluster(), inbox);
    backups.map_or(Ok(None), search).map_err(StartError::Thread)
}

/// A restored log waits within the data directory if that is a link or a mount point, and otherwise beside it.
fn waiting_restore(data_dir: &Path) -> Option<PathBuf> {
    let places = [data_dir.join("restored"), beside(data_dir, "restored")];
    places.into_iter().find(|place| place.join(META_FILE).exists() && !has_run(place))
}

/// `path` with a further extension. Unlike [`Path::with_added_extension`], this also changes a path such as `.`.
pub(crate) fn beside(path: &Path, extension: &str) -> PathBuf {
    // Without a trailing slash.
    let mut name = path.components().as_path().as_os_str().to_owned();
    name.push(".");
    name.push(extension);
    name.into()
}

/// Whether a directory is that of a node, such as a rehearsal. A restore writes a snapshot, and no entry or vote.
pub(crate) fn has_run(dir: &Path) -> bool {
    let is_used = |log: Verified| log.last != log.start || log.hard_state.voted_for != ReplicaId::default();
    [IN_MEMORY_FILE, STORE].iter().any(|name| dir.join(name).symlink_metadata().is_ok())
        || DirReader::open(dir).and_then(|files| verify(&files, false)).is_ok_and(is_used)
}

impl Backups {
    /// Searches on a thread until the directory can be listed, and returns the first verdict. The driver gets the later
    /// ones. A backup that was found counts until the next start, since the operator may move it to restore it.
    fn search(self, cluster: ClusterId, inbox: &Arc<Inbox>) -> io::Result<Option<String>> {
        let hangs = self.unlisted(&io::Error::other("it has not answered"));
        let (for_start, first) = mpsc::sync_channel(1);
        let inbox = Arc::downgrade(inbox);

        let search = move || {
            loop {
                let found = (self.newest_of)(&self.dir, cluster);
                let why = match &found {
                    Ok(newest) => newest.as_ref().map(|name| self.found(name)),
                    Err(error) => Some(self.unlisted(error)),
                };
                let _ = for_start.try_send(why.clone());

                let (still_blank, answer) = mpsc::channel();
                if let Some(inbox) = inbox.upgrade() {
                    inbox.request(Request::Abstain { why, still_blank });
                } else {
                    return;
                }
                if found.is_ok() || answer.recv().is_err() {
                    return;
                }
                std::thread::sleep(PAUSE);
            }
        };

        std::thread::Builder::new().name("raft-backup-dir".to_owned()).spawn(search)?;
        Ok(first.recv_timeout(FIRST_WAIT).unwrap_or(Some(hangs)))
    }

    fn found(&self, name: &str) -> String {
        let dir = self.dir.display();
        format!(
            "this node founds no cluster, because its data directory is empty and {dir} has the backup {name} of this \
             cluster. If the data directory is only missing, mount it and restart. If the cluster still runs, add or \
             replace this node there. Otherwise restore the backup under a new cluster name (`backup \
             restore`, docs/operations/backups.md). To begin anew with an empty state, move this cluster's backups \
             out of {dir} and restart"
        )
    }

    fn unlisted(&self, error: &io::Error) -> String {
        format!(
            "this node founds no cluster yet, because its data directory is empty and {} cannot be listed ({error}), \
             which may have backups to restore. Make that directory and its backups readable, or to begin anew, \
             restart with another `dir` under [backup]",
            self.dir.display()
        )
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use crate::node::RaftNode;
    use crate::node::recover::seed;
    use crate::router::RouterStateMachine;
    use crate::wal::LogOptions;
    use crate::{Cluster, RaftConfig};

    #[tokio::test]
    async fn a_node_founds_nothing_beside_a_restore_that_waits() {
        let certs = crate::pki::certs::generate("test", &[1], &[]).expect("certificates");
        let credentials = || certs.credentials(1).expect("credentials");
        let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
        let start = |cluster| {
            let builder = RaftNode::builder(RaftConfig::default()).log(log.clone());
            builder.start(RouterStateMachine::new(), cluster)
        };

        for place in ["data.restored", "data/restored"] {
            let dir = tempfile::tempdir().expect("a directory");
            let restored = dir.path().join(place);
            let founder = Cluster::single(dir.path().join("data"), credentials());
            fs::create_dir(dir.path().join("disk")).expect("made");
            if place == "data/restored" {
                std::os::unix::fs::symlink("disk", &founder.data_dir).expect("linked");
            }
            let seeded = Cluster::single(&restored, credentials()).advertise("127.0.0.1:1");
            seed(RouterStateMachine::new(), &seeded).expect("seeded");

            let why = start(founder.clone()).await.map(drop).expect_err("refused").to_string();
            assert!(why.contains("install_restored"), "{why}");
            let joining = Cluster::joining(&founder.data_dir, credentials(), founder.listen, []);
            start(joining).await.expect("it may still be added").shutdown().await;

            fs::rename(&restored, dir.path().join("away")).expect("moved");
            let node = start(founder.clone()).await.expect("nothing waits");
            node.wait_until_leading().await.expect("founded");
            node.shutdown().await;

            fs::rename(dir.path().join("away"), &restored).expect("moved back");
            start(founder).await.expect("a member starts").shutdown().await;

            let other = tempfile::tempdir().expect("a directory");
            start(seeded).await.expect("a rehearsal").shutdown().await;
            fs::rename(&restored, other.path().join("data.restored")).expect("moved");
            let beside = Cluster::single(other.path().join("data"), credentials());
            start(beside).await.expect("a directory that has run is no restore").shutdown().await;
        }
    }

    #[tokio::test]
    async fn a_data_directory_without_a_file_name_is_not_taken_for_its_own_restore() {
        let certs = crate::pki::certs::generate("test", &[1], &[]).expect("certificates");
        let dir = tempfile::tempdir().expect("a directory");
        fs::create_dir(dir.path().join("below")).expect("made");
        // Like `.`, this has no file name, and it needs no change of the working directory that all tests share.
        let cluster = Cluster::single(dir.path().join("below/.."), certs.credentials(1).expect("credentials"));

        let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
        let builder = RaftNode::builder(RaftConfig::default()).log(log);
        let node = builder.start(RouterStateMachine::new(), cluster).await.expect("nothing waits");
        node.wait_until_leading().await.expect("founded");
        node.shutdown().await;
    }
}
