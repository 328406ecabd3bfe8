//! Real logs, in plain directories and in links. A mount point differs from a link only in how it is recognised.

use std::collections::BTreeMap;

use super::*;
use crate::node::recover::{NewCluster, SavedState};
use crate::node::start::restore::IN_MEMORY_FILE;
use crate::pki::certs::{self, GeneratedCerts};
use crate::types::{ClusterId, LogId, ReplicaId};
use crate::wal::{HISTORY_DIR, LogOptions};
use crate::{Cluster, RaftConfig, RaftNode, RouterStateMachine};

/// Files of a user, most of which begin like those of a log.
const OTHERS: [&str; 7] =
    ["HINTS.txt", "backups/a.snapshot", "pool-party", "seg-notes", "snap-export-a", "snap-monday", "snap-receiving-a"];

struct Place {
    dir: tempfile::TempDir,
    certs: GeneratedCerts,
    data: PathBuf,
    restored: PathBuf,
}

impl Place {
    fn new(is_link: bool) -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        let data = dir.path().join("data");
        fs::create_dir(if is_link { dir.path().join("disk") } else { data.clone() }).expect("made");
        if is_link {
            std::os::unix::fs::symlink("disk", &data).expect("linked");
        }
        let certs = certs::generate("new", &[1], &[]).expect("certificates");
        Self { restored: restored_directory(&data), data, dir, certs }
    }

    fn restore(&self, into: &Path) -> ReplicaId {
        let saved = SavedState {
            machine: RouterStateMachine::new(),
            cluster: ClusterId([1; 16]),
            last: LogId::new(3, 9),
            time_us: 0,
            feature_level: 1,
        };
        saved.found(into, &NewCluster::new(self.certs.ca.cluster(), 1)).expect("founded")
    }

    /// The node is blank unless the directory has a restored log.
    async fn start(&self, dir: &Path) -> RaftNode {
        let credentials = self.certs.credentials(1).expect("credentials");
        let cluster = Cluster::joining(dir, credentials, ([127, 0, 0, 1], 0).into(), []);
        let log = LogOptions { segment_bytes: 8 << 20, allow_unsupported_fs: true, ..LogOptions::default() };
        let builder = RaftNode::builder(RaftConfig::default()).log(log);
        builder.start(RouterStateMachine::new(), cluster).await.expect("it starts")
    }

    fn write(&self, name: &str) {
        let path = self.data.join(name);
        fs::create_dir_all(parent(&path)).expect("made");
        fs::write(path, name).expect("written");
    }

    fn has(&self, name: &str) -> bool {
        fs::read(self.data.join(name)).is_ok_and(|text| text == name.as_bytes())
    }

    fn install_restored(&self) -> Result<bool, RestoreError> {
        replace_blank(&self.data, Some(LogIdentity { cluster: self.certs.ca.cluster(), node: 1 }))
    }

    /// The answer of a call that must change nothing.
    fn without_change(&self) -> Result<bool, String> {
        let before = files(self.dir.path());
        let answer = self.install_restored().map_err(|error| error.to_string());
        assert_eq!(files(self.dir.path()), before, "{answer:?}");
        answer
    }
}

/// The inode of everything below a directory.
fn files(dir: &Path) -> BTreeMap<PathBuf, u64> {
    let mut all = BTreeMap::new();
    for entry in fs::read_dir(dir).expect("listed").flatten() {
        all.insert(entry.path(), std::os::unix::fs::DirEntryExt::ino(&entry));
        if is_directory(&entry.path()) {
            all.extend(files(&entry.path()));
        }
    }
    all
}

/// Hard links are enough, since no step writes to a file of a log.
fn link_files(from: &Path, to: &Path) {
    fs::create_dir_all(to).expect("made");
    for name in names_in(from).expect("listed") {
        // A node has its empty folder of history only once it has run for a moment.
        if name != HISTORY_DIR {
            fs::hard_link(from.join(&name), to.join(&name)).expect("linked");
        }
    }
}

#[tokio::test]
async fn only_the_files_of_a_blank_log_are_replaced_also_after_a_crash_at_any_step() {
    let source = Place::new(false);
    source.start(&source.data).await.shutdown().await;
    for name in ["STRAY", "pool-00000000000000ff.wal", &format!("snap-receiving-{:032x}.partial", 7)] {
        source.write(name);
    }
    let me = source.restore(&source.restored);
    let expected = Vec::from_iter(files(&source.restored).into_iter().filter(|(path, _)| !path.ends_with(LOCK_FILE)));

    for (is_link, has_log) in [(false, true), (true, true), (true, false)] {
        for crash in 0.. {
            let place = Place::new(is_link);
            let mut others = OTHERS.to_vec();
            if has_log {
                link_files(&source.data, &place.data);
                others.push("store/empty.db");
            }
            others.iter().for_each(|name| place.write(name));
            link_files(&source.restored, &place.restored);

            let steps = replacement(&place.data, &place.restored).expect("planned");
            run(&steps[..crash], &place.data).expect("done");
            let is_last = crash + 1 == steps.len();
            assert_eq!(replace_blank(&place.data, None).expect("taken up"), !is_last, "{crash} of {steps:?}");

            assert_eq!(read_log(&place.data).expect("whole").incarnation, me.incarnation);
            assert!(others.iter().all(|name| place.has(name)), "{crash} of {steps:?}");
            let mut found = files(&place.data);
            for (path, inode) in &expected {
                assert_eq!(found.remove(&place.data.join(path.file_name().expect("a name"))), Some(*inode));
            }
            found.retain(|path, _| path.is_file() && !others.iter().any(|name| path.ends_with(name)));
            assert_eq!(Vec::from_iter(found.into_keys()), [place.data.join(LOCK_FILE)], "{crash} of {steps:?}");
            assert_eq!(place.restored.exists(), is_last);
            if is_last {
                break;
            }
        }
    }
}

/// Release 0.1.13 renamed the blank directory first.
#[test]
fn a_restore_is_taken_up_if_the_data_directory_is_gone() {
    let place = Place::new(false);
    let me = place.restore(&place.restored);
    fs::rename(&place.data, place.dir.path().join("data.blank")).expect("renamed");
    assert!(place.install_restored().expect("taken up") && place.dir.path().join("data.blank").exists());
    assert_eq!(read_log(&place.data).expect("whole").incarnation, me.incarnation);
    assert_eq!(place.without_change(), Ok(false));
}

#[test]
fn a_restore_waits_while_it_would_destroy_data_or_is_not_whole() {
    for is_link in [false, true] {
        let place = Place::new(is_link);
        place.restore(&place.restored);
        let refused_for = |words: &str| {
            let said = place.without_change().expect_err(words);
            assert!(said.contains(words) && said.contains("nothing was changed"), "{said}");
        };

        for name in ["store/ledger.db", "seg-0000000000000001.wal", "snap-0000000000000002-000000000002", "META"] {
            place.write(name);
            refused_for(&format!("data/{}", name.trim_end_matches("/ledger.db")));
            fs::remove_file(place.data.join(name)).expect("removed");
        }

        for name in ["notes", "META.copy"] {
            fs::write(place.restored.join(name), "notes").expect("written");
            refused_for(&format!("has written {name}"));
            fs::remove_file(place.restored.join(name)).expect("removed");
        }

        // As release 0.1.13 leaves it after a crash between two moves.
        let snapshot = names_in(&place.restored).expect("listed").into_iter().find(|name| is_snapshot(name));
        let [there, here] = [&place.restored, &place.data].map(|dir| dir.join(snapshot.as_ref().expect("a snapshot")));
        fs::rename(&there, &here).expect("moved");
        refused_for("move them back");
        fs::rename(&here, &there).expect("moved");

        assert!(place.install_restored().expect("nothing is in the way"));
    }
}

#[tokio::test]
async fn the_directory_of_another_node_is_left_alone() {
    let place = Place::new(true);
    for dir in [place.restored.clone(), aside(&place.restored)] {
        place.restore(&dir);
        let rehearsal = place.start(&dir).await;
        rehearsal.wait_until_leading().await.expect("it leads");
        assert!(!place.install_restored().expect("it is running") && dir.join(META_FILE).exists());
        rehearsal.shutdown().await;
        assert_eq!(place.without_change(), Ok(false));

        // A node whose store is elsewhere leaves no mark.
        fs::remove_file(dir.join(IN_MEMORY_FILE)).expect("removed");
        assert_eq!(place.without_change(), Ok(false));
        fs::remove_dir_all(dir).expect("removed");
    }

    Place::new(false).restore(&place.restored);
    assert_eq!(place.without_change(), Ok(false), "it is for another cluster");
}

#[test]
fn files_and_folders_of_a_user_are_left_alone_whatever_their_names() {
    for names in [["restored", "restored.partial"], ["restored/notes", "restored.partial/notes"]] {
        let place = Place::new(true);
        names.iter().for_each(|name| place.write(name));
        assert_eq!(place.without_change(), Ok(false));
    }
}

#[tokio::test]
async fn a_member_and_a_running_node_keep_their_logs() {
    for is_link in [false, true] {
        let place = Place::new(is_link);
        place.restore(&place.restored);
        let blank = place.start(&place.data).await;
        assert!(place.install_restored().expect_err("it runs").to_string().contains("in use"));
        blank.shutdown().await;
        assert!(place.install_restored().expect("it has stopped"));

        place.restore(&place.restored);
        match place.without_change() {
            Ok(is_taken) => assert!(is_link && !is_taken),
            Err(said) => assert!(!is_link && said.contains("not blank"), "{said}"),
        }

        fs::write(place.restored.join(META_FILE), "damaged").expect("written");
        assert_eq!(place.without_change(), Ok(false), "a member does not depend on it");
    }
}

#[tokio::test]
async fn files_that_cannot_be_renamed_into_the_data_directory_are_copied() {
    let place = Place::new(false);
    place.start(&place.data).await.shutdown().await;
    // Another file system refuses the renames as a project quota does.
    let elsewhere = tempfile::tempdir_in("/dev/shm").expect("a directory");
    let restored = elsewhere.path().join("restored");
    let me = place.restore(&restored);

    run(&replacement(&place.data, &restored).expect("planned"), &place.data).expect("done");
    assert!(!restored.exists());
    assert_eq!(read_log(&place.data).expect("whole").incarnation, me.incarnation);
    place.start(&place.data).await.shutdown().await;
}

#[tokio::test]
async fn a_restore_is_taken_up_after_a_crash_within_any_copy() {
    let source = Place::new(false);
    source.start(&source.data).await.shutdown().await;
    let me = source.restore(&source.restored);
    let count = replacement(&source.data, &source.restored).expect("planned").len();

    for crash in 0..count {
        for has_name in [false, true] {
            let place = Place::new(false);
            link_files(&source.data, &place.data);
            link_files(&source.restored, &place.restored);
            let steps = replacement(&place.data, &place.restored).expect("planned");
            let Step::Move(from, to) = &steps[crash] else { continue };
            run(&steps[..crash], &place.data).expect("done");
            if has_name {
                fs::copy(from, to).expect("copied");
            } else {
                fs::write(to.with_added_extension("copy"), "a part").expect("written");
            }

            assert!(replace_blank(&place.data, None).expect("taken up"), "{:?}", steps[crash]);
            assert_eq!(read_log(&place.data).expect("whole").incarnation, me.incarnation);
            assert!(!place.restored.exists(), "{:?}", steps[crash]);
        }
    }
}
