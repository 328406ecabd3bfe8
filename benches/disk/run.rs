//! Starts the processes, and measures.

use std::fs;
use std::io::{BufRead, BufReader, Write};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use crate::common;
use crate::orders::{self, CALLERS, FOUNDERS, PAIR, Replica, Setup};

const AS_NODE: &str = "--node";
const KINDS: [&str; 2] = ["writes", "reads"];
/// Writes, and as many reads, a second. Below saturation: a new member applies no faster than the others, so it catches
/// up only by what they leave unused.
const RATE: u32 = 500;
/// Windows of the load without pauses.
const FULL_WINDOWS: u32 = 6;
/// Windows of the steady load, which is the measure for the minutes that a member takes to join.
const STEADY_WINDOWS: u32 = 36;

/// A cgroup with a memory limit, of version 1 or 2.
struct MemoryLimit(PathBuf);

impl MemoryLimit {
    fn new(id: u64) -> Option<Self> {
        let mib = std::env::var("CONVEYOR_DISK_MEMORY").ok()?;
        let own = fs::read_to_string("/proc/self/cgroup").expect("cgroups");
        let find = |mark| own.lines().find_map(|line| Some(line.split_once(mark)?.1));
        let (own, file) = match find(":memory:") {
            Some(own) => (format!("/memory{own}"), "memory.limit_in_bytes"),
            None => (find("0::").expect("a cgroup").to_owned(), "memory.max"),
        };
        let parent =
            std::env::var("CONVEYOR_DISK_CGROUP").unwrap_or(format!("/sys/fs/cgroup{own}"));
        let limit = Self(format!("{parent}/conveyor-disk-{}-{id}", std::process::id()).into());
        let made = fs::create_dir(&limit.0)
            .and_then(|()| fs::write(limit.0.join(file), format!("{mib}M")));
        made.unwrap_or_else(|error| panic!("no memory limit below {parent}: {error}"));
        Some(limit)
    }
}

impl Drop for MemoryLimit {
    fn drop(&mut self) {
        let _ = fs::remove_dir(&self.0);
    }
}

/// A node's process, with what outlives a restart.
struct Process {
    command: Command,
    child: Child,
    limit: Option<MemoryLimit>,
    _data: tempfile::TempDir,
}

impl Process {
    fn start(id: u64, keys: u64, certs: &Path, folder: &Path, addresses: &[String]) -> Self {
        let data = tempfile::tempdir_in(folder).expect("a folder");
        let mut command = Command::new(std::env::current_exe().expect("this program"));
        command.args([AS_NODE, &id.to_string(), &keys.to_string()]);
        command.args([certs, data.path()]).args(addresses);
        // Otherwise glibc keeps up to the size of the store's cache for each thread that reads.
        command.env("MALLOC_ARENA_MAX", "1");
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut process = Self {
            limit: MemoryLimit::new(id),
            child: command.spawn().expect("a process"),
            command,
            _data: data,
        };
        process.open();
        process
    }

    fn open(&mut self) {
        if let Some(MemoryLimit(cgroup)) = &self.limit {
            fs::write(cgroup.join("cgroup.procs"), self.child.id().to_string()).expect("limited");
        }
        self.ask("start");
    }

    fn kill(&mut self) {
        let _ = self.child.kill().and_then(|()| self.child.wait());
    }

    fn ask(&mut self, order: &str) -> Vec<u64> {
        writeln!(self.child.stdin.as_mut().expect("piped"), "{order}").expect("the node runs");
        let mut lines = BufReader::new(self.child.stdout.as_mut().expect("piped")).lines();
        let line = lines.next().expect("the node runs").expect("text");
        let words = line.split_whitespace();
        words.map(|word| word.parse().expect("a number")).collect()
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        self.kill();
    }
}

/// Reports the calls until `done`, which is asked after each `window`. Returns the p99 of writes and reads, ms.
///
/// One stall of the disk can decide a p99, so the median of the windows' stands beside it.
fn observe(
    what: &str,
    caller: &mut Process,
    window: Duration,
    mut done: impl FnMut(&mut Process) -> bool,
) -> [f64; 2] {
    let quantile = |times: &mut [u64], share: usize| {
        times.sort_unstable();
        let time = times.get(times.len() * share / 100);
        time.map_or(f64::INFINITY, |micros| *micros as f64 / 1e3)
    };
    // Earlier calls do not count.
    drop(KINDS.map(|kind| caller.ask(kind)));
    let (begun, mut all) = (
        Instant::now(),
        KINDS.map(|kind| (kind, Vec::new(), Vec::new())),
    );
    loop {
        std::thread::sleep(window);
        for (kind, times, windows) in &mut all {
            let mut new = caller.ask(kind);
            windows.push(quantile(&mut new, 99));
            times.append(&mut new);
        }
        if done(caller) {
            break;
        }
    }
    let seconds = begun.elapsed().as_secs_f64();
    all.map(|(kind, mut times, mut windows)| {
        windows.sort_by(f64::total_cmp);
        let (median, worst) = (windows[windows.len() / 2], windows[windows.len() - 1]);
        let [p50, p99] = [50, 99].map(|share| quantile(&mut times, share));
        let rate = times.len() as f64 / seconds;
        println!("{what}: {rate:.0} {kind}/s, p50 {p50:.1} ms, p99 {p99:.1} ms, in the median {window:?} {median:.1} ms, in the worst {worst:.1} ms");
        p99
    })
}

fn restart(follower: &mut Process) {
    follower.kill();
    let begun = Instant::now();
    follower.child = follower.command.spawn().expect("a process");
    follower.open();
    let started = begun.elapsed();
    follower.ask("catch up");
    println!(
        "killed follower: started after {started:.1?}, caught up after {:.1?}",
        begun.elapsed()
    );
}

fn measure(mib: u64, window: Duration) {
    let [_, disk] = common::medium::media();
    let (folder, keys) = (disk.folder(), (mib << 20) / PAIR);
    let scratch = tempfile::tempdir().expect("a folder");
    let certs = scratch.path().join("certs");
    let made = conveyor_raft::quic::certs::generate("disk", &[1, 2, 3, 4], &[]);
    common::write_certs(&certs, &made.expect("certificates")).expect("written");
    let addresses = common::free_addresses(4);
    let addresses: Vec<_> = addresses.iter().map(ToString::to_string).collect();
    let start = |id, folder: &Path| Process::start(id, keys, &certs, folder, &addresses);
    let mut nodes: Vec<_> = (1..=FOUNDERS).map(|id| start(id, &folder)).collect();
    let leader = |nodes: &mut [Process]| nodes[0].ask("leader")[0] as usize - 1;

    let (loader, begun) = (leader(&mut nodes), Instant::now());
    nodes[loader].ask("load");
    for node in &mut nodes {
        node.ask("catch up");
        node.ask("sync");
    }
    println!(
        "{mib} MiB in {keys} pairs: loaded in {:.1?}",
        begun.elapsed()
    );

    let rate = std::env::var("CONVEYOR_DISK_RATE").map_or(RATE, |it| it.parse().expect("a rate"));
    let caller = leader(&mut nodes);
    let mut serve = |what: &str, rate: u32, windows: u32| {
        nodes[caller].ask(&format!("call {rate}"));
        let mut windows = 1..windows;
        observe(what, &mut nodes[caller], window, |_| {
            windows.next().is_none()
        })
    };
    let full = format!("{CALLERS} writers and {CALLERS} readers");
    serve(&full, 0, FULL_WINDOWS);
    let usual = serve("steady load", rate, STEADY_WINDOWS);
    restart(&mut nodes[(caller + 1) % FOUNDERS as usize]);

    let folder = std::env::var_os("CONVEYOR_DISK_NEW_MEMBER").map_or(folder, PathBuf::from);
    let mut new = start(FOUNDERS + 1, &folder);
    nodes.iter_mut().for_each(|node| drop(node.ask("add")));
    let joining = join(&mut new, &mut nodes[caller], window);
    let [writes, reads] = [0, 1].map(|kind| joining[kind] / usual[kind]);
    println!("p99 of writes {writes:.2} and of reads {reads:.2} times the usual");
}

/// Waits until the new member votes and has caught up. Returns the p99 of writes and reads meanwhile.
fn join(new: &mut Process, caller: &mut Process, window: Duration) -> [f64; 2] {
    let (begun, mut target, mut restored) = (Instant::now(), u64::MAX, false);
    let joining = observe("while a member joins", caller, window, |caller| {
        let progress = new.ask("progress");
        let (applied, votes) = (progress[0], progress[1] == 1);
        if applied > 0 && !std::mem::replace(&mut restored, true) {
            println!("new member: has a state after {:.1?}", begun.elapsed());
        }
        // It is less than a window behind.
        votes & (applied >= std::mem::replace(&mut target, caller.ask("progress")[0]))
    });
    new.ask("catch up");
    let (took, snapshots) = (begun.elapsed(), new.ask("progress")[2]);
    println!("new member: votes and has caught up after {took:.1?}, by {snapshots} snapshot(s)");
    joining
}

pub(crate) fn main<R: Replica>() {
    let arguments: Vec<_> = std::env::args().skip(1).collect();
    let has = |flag| arguments.iter().any(|argument| argument == flag);
    if has(AS_NODE) {
        // A task that fails must end the run.
        std::panic::set_hook(Box::new(|panic| {
            eprintln!("{panic}");
            std::process::exit(1);
        }));
        let [id, keys] = [1, 2].map(|nth| arguments[nth].parse().expect("a number"));
        let [certs, data] = [3, 4].map(|nth| PathBuf::from(&arguments[nth]));
        let addresses = arguments[5..].to_vec();
        orders::serve::<R>(Setup {
            id,
            keys,
            certs,
            data,
            addresses,
        });
    } else if has("--test") {
        measure(1, Duration::from_millis(50));
    } else if has("--bench") {
        // Any other word is a filter for other benches.
        let size = arguments.iter().find(|argument| !argument.starts_with('-'));
        if let Ok(mib @ 1..) = size.map_or(Ok(256), |size| size.parse()) {
            measure(mib, Duration::from_secs(5));
        }
    }
}
