//! Logs and nodes with direct writes on ext4 and XFS, and logs whose file system fails.

use std::assert_matches;
use std::fs;
use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::time::Duration;

use bytes::Bytes;
use conveyor_raft::RouterCommand;
use conveyor_raft::client::ClientError;
use conveyor_raft::types::{EntryKind, LogId, LogIndex, WriteId};
use conveyor_raft::wal::{LogOptions, NewEntry, Write};
use rustix::fs::OFlags;

use crate::common;
use crate::common::open_log::{IDENTITY, Node};
use crate::common::own_process::in_own_process;
use crate::common::processes::{BINARY, Running, Site, TIMEOUT};
use crate::common::random::Random;
use crate::common::small_disk::SmallDisk;
use crate::common::wait::retry;
use crate::support::client::{Caller, library};
use crate::support::volumes::commit;

const MIB: u64 = 1 << 20;
const NOT_USED: &str = "direct writes are not used";

fn disk(kind: &str) -> Option<SmallDisk> {
    let disk = SmallDisk::of_kind(kind);
    common::needs(&format!("root and mkfs.{kind}"), disk.is_some());
    disk
}

/// The file systems that have direct writes on this machine.
fn disks() -> impl Iterator<Item = SmallDisk> {
    let has_them = rustix::param::page_size() == 4096 && option_env!("CONVEYOR_PORTABLE").is_none();
    ["ext4", "xfs"].into_iter().filter(move |_| has_them).filter_map(disk)
}

fn open(dir: &Path, direct: bool) -> Node {
    let options = LogOptions { segment_bytes: 8 * MIB, ..LogOptions::default() };
    Node::open(dir, IDENTITY, options, direct).expect("no damage")
}

/// Four of these take about 1 MiB. One is too small for a direct write, so both kinds of writes meet.
fn payload(index: LogIndex) -> Bytes {
    vec![index as u8; [100, 700_000, 70_000, 270_000][index as usize % 4]].into()
}

fn append(node: &mut Node) -> WriteId {
    let index = node.log.last().index + 1;
    let entry = NewEntry::new(EntryKind::Command, index, payload(index));
    node.append(1, &[entry])
}

fn append_durably(node: &mut Node, count: u64) {
    for _ in 0..count {
        let id = append(node);
        node.wait(id);
    }
}

fn assert_whole(node: &Node) {
    assert!(node.all().iter().all(|entry| entry.payload == payload(entry.id.index)));
}

/// The value in a line such as `flags: 01` of a file in `/proc`.
fn field(file: impl AsRef<Path>, name: &str) -> Option<String> {
    let text = fs::read_to_string(file).ok()?;
    text.lines().find_map(|line| Some(line.strip_prefix(name)?.trim().to_owned()))
}

fn read_from_disk(thread: &Path) -> u64 {
    let bytes = field(thread.join("io"), "read_bytes:").expect("a counter");
    bytes.parse().expect("a number")
}

fn paths_in(dir: &str) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(dir).expect("a directory").flatten().map(|entry| entry.path())
}

fn direct_descriptors() -> usize {
    let flags = paths_in("/proc/self/fdinfo").filter_map(|file| field(file, "flags:"));
    let flags = flags.map(|flags| u32::from_str_radix(&flags, 8).expect("octal"));
    flags.filter(|flags| flags & OFlags::DIRECT.bits() != 0).count()
}

#[test]
fn as_many_segments_are_reused_as_without_direct_writes() {
    // The child of another test would hold a copy of each descriptor for a moment.
    if !in_own_process() {
        return;
    }
    for disk in disks() {
        let reused = [false, true].map(|direct| {
            let mut node = open(&disk.path().join(direct.to_string()), direct);
            // A log that is continued keeps the mapping of its segment for longer.
            append_durably(&mut node, 1);
            node.log.close().expect("closes");
            // An event that was not handled may hold the descriptor of a prepared segment.
            drop(node.events);
            let mut node = open(&disk.path().join(direct.to_string()), direct);

            // Whether this segment is a reused one depends on how far its preparation had come before the restart.
            while node.log.counters().segments_prepared == 0 {
                node.step();
            }
            let at_start = node.log.counters().segments_recycled;

            for round in 1..=6 {
                while node.log.segments() < 2 {
                    append_durably(&mut node, 1);
                }
                while node.log.counters().segments_prepared <= round {
                    node.step();
                }
                assert_eq!(direct_descriptors(), 2 * usize::from(direct), "this segment and the next");
                node.log.compact(node.log.last()).expect("compacted");
                node.log.pump();
                handle_until(&mut node, "Trimmed");
            }
            node.log.counters().segments_recycled - at_start
        });
        assert_eq!(reused, [5, 5]);
    }
}

/// Handles events up to one of this kind.
fn handle_until(node: &mut Node, kind: &str) {
    loop {
        let event = node.events.recv_timeout(TIMEOUT).expect(kind);
        let is_awaited = format!("{event:?}").contains(kind);
        node.log.handle(event).expect("no failure");
        if is_awaited {
            return;
        }
    }
}

/// Lets the log find that it is quiet, and waits until it has released its memory.
fn rest(node: &mut Node) {
    node.log.tick(60_000_000);
    handle_until(node, "Unmapped");
}

#[test]
fn a_reader_keeps_its_bytes_when_the_disk_fails_before_or_after_their_release() {
    if !in_own_process() {
        return;
    }
    for (direct, fails_first) in [(false, true), (true, true), (true, false)] {
        for disk in disks() {
            let mut node = open(disk.path(), direct);
            append_durably(&mut node, 4);
            node.log.close().expect("closes");
            let mut node = open(disk.path(), direct);
            append_durably(&mut node, 56);
            while node.log.counters().segments_prepared < 2 {
                node.step();
            }
            // One from before the start, one in a finished segment, and one in the current segment.
            let read = |index| node.log.read(index, index, 1).expect("readable").runs.remove(0);
            let held = [1, 13, 37].map(|index| (index, read(index)));
            if fails_first {
                disk.fail();
            }
            rest(&mut node);
            if !fails_first {
                disk.fail();
            }
            for (index, frame) in held {
                assert!(frame.ends_with(&payload(index)));
            }
            assert!(node.log.read(13, 13, 1).is_err(), "it was released");
            append(&mut node);
            node.log.close().expect_err("the write fails");
        }
    }
}

#[test]
fn a_truncation_keeps_the_later_log_time_instead_of_reading_the_disk() {
    for disk in disks() {
        let mut node = open(disk.path(), true);
        append_durably(&mut node, 44);
        rest(&mut node);
        let write = Write { id: node.next + 1, truncate_from: Some(4), ..Write::default() };
        node.log.write(write).expect("truncated");
        assert_eq!((node.log.last().index, node.log.last_time_us()), (3, 44));
        assert_whole(&node);
    }
}

/// Writes until the process is killed, and prints each index that is durable.
fn write_for_ever(dir: &Path) -> ! {
    let mut node = open(dir, true);
    loop {
        append_durably(&mut node, 1);
        let durable = node.log.durable();
        println!("\ndurable {durable}");
        if durable.is_multiple_of(16) {
            node.log.compact(LogId::new(1, durable - 8)).expect("compacted");
        }
    }
}

#[test]
fn no_start_finds_damage_after_a_hundred_kills_during_large_writes() {
    const DIRECTORY: &str = "CONVEYOR_TEST_WRITE_IN";
    if let Some(dir) = std::env::var_os(DIRECTORY) {
        write_for_ever(Path::new(&dir));
    }
    let mut random = Random::new(1);
    for disk in disks() {
        for kill in 0..100 {
            let mut writer = Command::new(std::env::current_exe().expect("this program"));
            writer.args(["--nocapture", "after_a_hundred_kills_during_large_writes"]);
            writer.env(DIRECTORY, disk.path()).stdout(Stdio::piped());
            let mut writer = writer.spawn().expect("it runs");
            let lines = BufReader::new(writer.stdout.take().expect("a pipe")).lines();
            let mut durable =
                lines.map_while(Result::ok).filter_map(|line| line.strip_prefix("durable ")?.parse::<u64>().ok());
            let seen = durable.nth(random.index(12));
            // This spreads the kills over the steps of a write.
            std::thread::sleep(Duration::from_micros(random.below(3000)));
            writer.kill().expect("killed");
            writer.wait().expect("ended");
            let acknowledged = durable.last().or(seen).expect("the writer has started");
            let node = open(disk.path(), kill % 2 == 0);
            assert!(node.log.last().index >= acknowledged, "kill {kill}");
            assert_whole(&node);
            node.log.close().expect("closes");
        }
    }
}

fn site_on(disk: &SmallDisk, nodes: u64) -> Site {
    let site = Site::new(nodes);
    for node in 1..=nodes {
        site.put_data_in(node, disk.path());
        site.reset(node, "[wal]\n", "[wal]\nsegment_bytes = '16MiB'\ndirect_writes = true\n");
    }
    site
}

/// Adds 12 MiB to the log, which is too little to make it busy. Returns the last index.
async fn write_much(site: &Site) -> u64 {
    let client = library(site, TIMEOUT);
    let session = client.open_session().await.expect("a session");
    for _ in 0..48 {
        let command = RouterCommand::UpdatePipeline {
            pipeline_id: "none".to_owned(),
            config: vec![7; 256 << 10],
            expected_version: None,
        };
        let outcome = session.propose(command).await;
        assert_matches!(outcome, Err(ClientError::Rejected(_)));
    }
    commit(site).await
}

/// The bytes of segments that a node maps, by a figure of proc_pid_smaps(5).
fn mapped(node: &Running, figure: &str) -> u64 {
    let maps = fs::read_to_string(format!("/proc/{}/smaps", node.pid())).expect("it runs");
    let kib = maps.split(".wal\n").skip(1).map(|about| {
        let mut words = about.split_whitespace().skip_while(|word| *word != figure);
        words.nth(1).expect(figure).parse::<u64>().expect("a number")
    });
    kib.sum::<u64>() << 10
}

#[tokio::test]
async fn a_follower_that_returns_after_a_rest_is_served_by_the_thread_that_fetches() {
    let _guard = common::waiting_guard();
    for disk in disks() {
        let site = site_on(&disk, 3);
        let mut nodes = Vec::from_iter((1..=3).map(|node| site.start(node)));
        let caller = Caller::new(&site);
        caller.agree(commit(&site).await).await;
        let follower = caller.leader().await % 3 + 1;
        nodes.remove(follower as usize - 1).kill();
        let index = write_much(&site).await;
        // This includes the pages that the leader's connection to the dead follower held at first.
        let has_rested = |node| mapped(node, "Size:") >= 6 * MIB;
        retry(TIMEOUT, || nodes.iter().all(has_rested).then_some(()).ok_or("no release"));

        let _follower = site.start(follower);
        caller.agree(index).await;
        let threads = nodes.iter().flat_map(|node| paths_in(&format!("/proc/{}/task", node.pid())));
        let fetchers = threads.filter(|thread| field(thread.join("comm"), "wal-read").is_some());
        let fetched: u64 = fetchers.map(|thread| read_from_disk(&thread)).sum();
        assert!(fetched > 5 * MIB, "the cache had all but {fetched} bytes");
        for node in &nodes {
            assert_eq!(mapped(node, "Rss:"), 0, "a thread has faulted from the disk");
            assert!(!site.log(node.node).contains(NOT_USED));
        }
    }
}

/// `CONVEYOR_ROLL_FROM` names that release; by default it is today's program.
#[tokio::test]
async fn the_previous_release_opens_the_log_after_a_kill() {
    let _guard = common::waiting_guard();
    let before = std::env::var("CONVEYOR_ROLL_FROM").unwrap_or(BINARY.to_owned());
    for disk in disks() {
        let site = site_on(&disk, 1);
        // The cluster is founded at a feature level that the release knows, and stays there.
        site.reset(1, "[node]\n", "[node]\nhold_upgrades = true\n");
        site.reset(1, "direct_writes", "#direct_writes");
        let node = site.start_program(&before, 1);
        commit(&site).await;
        node.kill();
        site.reset(1, "#direct_writes", "direct_writes");
        let node = site.start(1);
        write_much(&site).await;
        let index = write_much(&site).await;
        node.kill();
        site.reset(1, "direct_writes", "#direct_writes");
        let _node = site.start_program(&before, 1);
        assert!(commit(&site).await > index);
    }
}

#[tokio::test]
async fn elsewhere_a_node_says_once_why_it_writes_through_the_cache() {
    let _guard = common::waiting_guard();
    let Some(disk) = disk("btrfs") else { return };
    let site = site_on(&disk, 1);
    let _node = site.start(1);
    write_much(&site).await;
    let log = site.log(1);
    assert_eq!(log.matches(NOT_USED).count(), 1, "{log}");
    assert!(log.contains("they need ext4 or XFS"), "{log}");
}
