//! Automatic backups that fail: they are counted and logged with advice, and recover with their directory.

use std::collections::BTreeSet;
use std::fs::{self, OpenOptions};
use std::io::Write;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use conveyor_raft::RouterCommand;
use rustix::fs::{CWD, FileType, Mode, mknodat};

use crate::common;
use crate::common::processes::{self, Running, Site, stderr};
use crate::common::small_disk::SmallDisk;
use crate::support::client::{Caller, Fate};
use crate::support::metrics::{assert_all_have_help, get, scraped, until, value};

const FAILURES: &str = "conveyor_raft_backup_failures_total{node=\"1\"}";
const DUE: &str = "conveyor_raft_backup_due_timestamp_seconds{node=\"1\"}";
const ADVICE: &str = "see that the directory of [backup] is there, can be written and has room";

fn files(dir: &Path) -> Vec<String> {
    let entries = fs::read_dir(dir).expect("the directory");
    entries.map(|entry| entry.expect("an entry").file_name().into_string().expect("UTF-8")).collect()
}

/// Waits until there is a backup of this index or a later one.
fn wait_for_backup(dir: &Path, index: u64) {
    until("a backup", || {
        files(dir).iter().find_map(|name| {
            let of = name.strip_suffix(".snapshot")?.rsplit('-').next()?;
            (of.parse::<u64>().ok()? >= index).then_some(())
        })
    });
}

/// A node that makes a backup a second, if there is something new.
struct Node {
    running: Running,
    site: Site,
    caller: Caller,
    port: u16,
    dir: PathBuf,
}

impl Node {
    async fn start(dir: Option<&Path>) -> Self {
        let site = Site::new(1);
        let dir = dir.map_or_else(|| site.path("backups"), |dir| dir.join("backups"));
        let port = scraped(&site, 1);
        let settings = format!("[backup]\ndir = {dir:?}\nevery_s = 1\n");
        let file = OpenOptions::new().append(true).open(site.config(1));
        let written = file.expect("settings").write_all(settings.as_bytes());
        written.expect("settings");
        let running = site.start(1);
        let caller = Caller::new(&site);
        caller.leader().await;
        Self { running, site, caller, port, dir }
    }

    /// Applies a command: the node goes on, and there is something new to keep. Returns its index.
    async fn goes_on(&mut self) -> u64 {
        match self.caller.propose(RouterCommand::Noop).await {
            Fate::Applied(response) => response.index,
            Fate::Unknown => panic!("not applied: {}", self.site.log(1)),
        }
    }

    fn failures(&self) -> f64 {
        self.figure(FAILURES).expect("told from the start")
    }

    fn figure(&self, series: &str) -> Option<f64> {
        let (_, figures) = get(self.port, "GET /metrics").expect("figures");
        assert_all_have_help(&figures);
        value(&figures, series)
    }

    fn files(&self) -> Vec<String> {
        files(&self.dir)
    }

    /// From now on backups fail; returns how many did so before.
    async fn fails(&mut self, why: &str) {
        let before = self.failures();
        let said = self.site.log(1).matches(ADVICE).count();
        self.goes_on().await;
        // Not the first only: it tries again.
        until(why, || (self.failures() >= before + 2.0).then_some(()));
        // A try can fail between the readings of the counter and of the log.
        let log = until("the advice is repeated", || {
            Some(self.site.log(1)).filter(|log| log.matches(ADVICE).count() >= said + 2)
        });
        assert!(log.contains(why), "{why}: {log}");
        assert!(log.contains(&format!("dir={}", self.dir.display())), "{log}");
        self.goes_on().await;
        // The backup was due a while ago, and tries do not put that off.
        let due = self.figure(DUE).expect("told");
        let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH);
        assert!(due > 0.0 && due <= now.expect("a clock").as_secs_f64());
        let before = self.failures();
        until(why, || (self.failures() > before).then_some(()));
        assert_eq!(self.figure(DUE), Some(due));
    }

    /// Calls that need the directory fail for this reason, and may be repeated.
    fn refuses_calls(&self, why: &str) {
        let (endpoint, certs) = (self.site.endpoint(1), self.site.path("certs"));
        let client = ["-e", &endpoint, "--certs", certs.to_str().expect("UTF-8")];
        for call in ["create a", "list", "delete a", "restore-node a --validate-only"] {
            let words = ["backup"].into_iter().chain(call.split(' ')).chain(client);
            let refused = processes::run(&Vec::from_iter(words));
            assert_eq!(refused.status.code(), Some(3), "{refused:?}");
            assert!(stderr(&refused).contains(why), "{refused:?}");
        }
    }

    /// The directory can be used again: one is made, and no more fail.
    async fn is_well(&mut self) {
        let index = self.goes_on().await;
        wait_for_backup(&self.dir, index);
        let failures = self.failures();
        let index = self.goes_on().await;
        wait_for_backup(&self.dir, index);
        assert_eq!(self.failures(), failures, "{}", self.site.log(1));
        until("nothing is due", || (self.figure(DUE) == Some(0.0)).then_some(()));
        let files = self.files();
        let whole = |name: &String| name.ends_with(".snapshot");
        assert!(files.iter().all(whole), "left behind: {files:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_missing_backup_directory_is_reported_and_not_created() {
    let _guard = common::waiting_guard();
    let mut node = Node::start(None).await;
    node.is_well().await;
    assert_eq!(node.failures(), 0.0);
    let elsewhere = node.site.path("elsewhere");
    fs::rename(&node.dir, &elsewhere).expect("moved");
    node.fails("No such file or directory").await;
    // The directory may be the place of a disk that is not mounted.
    assert!(!node.dir.exists());
    fs::rename(&elsewhere, &node.dir).expect("moved back");
    node.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn automatic_backups_recover_from_a_full_or_read_only_disk() {
    let disk = SmallDisk::tmpfs();
    if !common::needs("root, to mount a small file system", disk.is_some()) {
        return;
    }
    let disk = disk.expect("there is one");
    let _guard = common::waiting_guard();
    let mut node = Node::start(Some(disk.path())).await;
    node.is_well().await;
    let ballast = disk.path().join("ballast");
    let mut file = fs::File::create(&ballast).expect("room");
    // Until nothing more goes in; what is left of the last piece does not either.
    while file.write_all(&[1; 4096]).is_ok() {}
    node.fails("is full; free some space or delete backups").await;
    fs::remove_file(&ballast).expect("removed");
    drop(file);
    node.is_well().await;

    assert!(disk.remount("ro"));
    node.fails("Read-only file system").await;
    assert!(disk.remount("rw"));
    node.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_starts_although_its_backup_directory_fails() {
    let _guard = common::waiting_guard();
    let mut node = Node::start(None).await;
    node.running.terminate();
    fs::remove_dir_all(&node.dir).expect("removed");
    fs::write(&node.dir, "in its place").expect("written");
    node.running = node.site.start(1);
    node.caller = Caller::new(&node.site);
    node.caller.leader().await;
    node.fails("Not a directory").await;
    node.refuses_calls("Not a directory");
    fs::remove_file(&node.dir).expect("removed");
    fs::create_dir(&node.dir).expect("made");
    node.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_starts_although_its_backup_directory_hangs() {
    let _guard = common::waiting_guard();
    let share = tempfile::tempdir().expect("a directory");
    fs::create_dir(share.path().join("backups")).expect("made");
    // A start opens incomplete backups to remove them, and opening a pipe hangs until it has a reader.
    let pipe = share.path().join("backups/left.partial");
    mknodat(CWD, &pipe, FileType::Fifo, Mode::RUSR | Mode::WUSR, 0).expect("a pipe");
    let mut node = Node::start(Some(share.path())).await;
    node.fails("has not answered").await;
    node.refuses_calls("has not answered");
    let _reader = fs::File::open(&pipe).expect("opened");
    node.is_well().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_second_restore_under_one_name_makes_backups_and_deletes_none_of_the_first() {
    let _guard = common::waiting_guard();
    let mut origin = Node::start(None).await;
    let mut to_restore = Vec::new();
    for commands in [0, 20] {
        for _ in 0..commands {
            origin.goes_on().await;
        }
        let index = origin.goes_on().await;
        wait_for_backup(&origin.dir, index);
        let newest = origin.files().into_iter().filter(|name| name.ends_with(".snapshot")).max();
        to_restore.push(origin.dir.join(newest.expect("a backup")).display().to_string());
    }
    origin.running.terminate();

    let site = Site::new(1);
    let dir = origin.dir;
    site.add_settings(1, &format!("[backup]\ndir = {dir:?}\nevery_s = 1\nkeep = 1\n"));
    let [config, certs] = [site.config(1), site.path("certs")].map(|path| path.display().to_string());
    let endpoint = site.endpoint(1);
    let succeeds = |args: &[&str]| {
        let output = processes::run(args);
        assert!(output.status.success(), "{args:?}: {}", stderr(&output));
    };
    let backup = |args: &str| {
        let words = ["backup"].into_iter().chain(args.split(' ')).chain(["-e", &endpoint, "--certs", &certs]);
        succeeds(&Vec::from_iter(words));
    };
    let whole = || BTreeSet::from_iter(files(&dir).into_iter().filter(|name| name.ends_with(".snapshot")));

    for (file, name) in to_restore.iter().zip(["unconfirmed-last", "last"]) {
        let old = whole();
        succeeds(&["backup", "restore", file, "--config", &config]);
        let running = site.start(1);
        let mut caller = Caller::new(&site);
        let first = until("a backup", || whole().difference(&old).next().cloned());
        while let Fate::Unknown = caller.propose(RouterCommand::Noop).await {}
        until("it is rotated away", || (!whole().contains(&first)).then_some(()));

        backup(&format!("create {name}"));
        // At the second time, `cleanup` would find older backups with its own cluster id.
        if name != "last" {
            backup("cleanup --keep 1");
        }
        assert!(whole().is_superset(&old), "{old:?} {:?}", whole());
        running.terminate();
        fs::remove_dir_all(site.path("data-1")).expect("removed");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_lags_behind_a_shared_directory_makes_no_backup_of_its_old_state() {
    let _guard = common::waiting_guard();
    let site = Site::new(3);
    let port = scraped(&site, 1);
    for node in 1..=3 {
        site.add_settings(node, "[backup]\ndir = \"backups\"\nevery_s = 1\n");
    }
    let [lagging, second, third] = [1, 2, 3].map(|node| site.start(node));
    let due = || value(&get(port, "GET /metrics")?.1, DUE);
    let mut caller = Caller::new(&site);
    caller.leader().await;
    wait_for_backup(&site.path("backups"), 1);
    lagging.terminate();

    let index = loop {
        if let Fate::Applied(response) = caller.propose(RouterCommand::Noop).await {
            break response.index;
        }
    };
    wait_for_backup(&site.path("backups"), index);
    second.terminate();
    third.terminate();

    let _lagging = site.start(1);
    until("a read has failed", || due().filter(|due| *due > 0.0));
    let _second = site.start(2);
    until("it has caught up", || due().filter(|due| *due == 0.0));
    assert!(!site.log(1).contains("snapshot=unconfirmed-"), "{}", site.log(1));
}

#[tokio::test]
async fn a_start_from_an_old_directory_keeps_the_later_backups_also_if_they_appear_late() {
    const WARNING: &str = "has commands that this node's log lacks";
    let _guard = common::waiting_guard();
    let Node { running, site, dir, .. } = Node::start(None).await;
    site.reset(1, "every_s = 1\n", "every_s = 1\nkeep = 1\n");
    assert!(running.terminate().success());
    let copied = std::process::Command::new("cp").arg("-a").args([site.path("data-1"), site.path("old")]).status();
    assert!(copied.expect("cp runs").success());

    // An ordinary restart rotates its backups as before.
    let running = site.start(1);
    let commit = async || crate::support::volumes::commit(&site).await;
    let only_backup = |index| {
        wait_for_backup(&dir, index);
        until("the rotation", || <[String; 1]>::try_from(files(&dir)).ok())
    };
    commit().await;
    let [later] = only_backup(commit().await);
    let create = |name| {
        let certs = site.path("certs");
        let certs = certs.to_str().expect("UTF-8");
        let made = processes::run(&["backup", "create", name, "--certs", certs, "-e", &site.endpoint(1)]);
        assert!(made.status.success(), "{}", stderr(&made));
    };
    create("unconfirmed-nightly");
    assert!(running.terminate().success());
    assert!(later.starts_with("auto-") && !site.log(1).contains(WARNING), "{}", site.log(1));

    // The share is not mounted at the start, and meanwhile the log passes the index of that backup.
    let hidden = [later.as_str(), "unconfirmed-nightly.snapshot"];
    hidden.iter().for_each(|name| fs::rename(dir.join(name), site.path(name)).expect("moved"));
    fs::remove_dir_all(site.path("data-1")).expect("removed");
    fs::rename(site.path("old"), site.path("data-1")).expect("moved");
    let _running = site.start(1);
    for _ in 0..5 {
        commit().await;
    }
    only_backup(commit().await);
    hidden.iter().for_each(|name| fs::rename(site.path(name), dir.join(name)).expect("moved"));

    until("a warning", || site.log(1).contains(WARNING).then_some(()));
    wait_for_backup(&dir, commit().await);
    assert!(files(&dir).contains(&later.replace("auto", "lost-history")), "{:?}", files(&dir));
    assert_eq!(site.log(1).matches(WARNING).count(), 1);

    create("nightly");
    assert!(dir.join(hidden[1]).exists(), "a backup replaces no unconfirmed one of a lost history");
}
