//! The processes of a cluster, and its directory, which outlives the test.

use std::fs::{self, File};
use std::io::Write;
use std::net::{TcpListener, UdpSocket};
use std::os::unix::process::ExitStatusExt;
use std::path::{Path, PathBuf};
use std::process::{Command, ExitStatus, Output, Stdio};
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use conveyor_raft::client::{Client, ClientOptions};
use conveyor_raft::grpc::{EdgeFiles, EdgeIdentity};
use rustix::process::{Pid, Signal, kill_process};
use serde::{Deserialize, Serialize};

use super::disk::{Disk, is_btrfs};
use crate::common::clusters::NETWORK_THREADS;
use crate::common::open_log::is_direct;
use crate::common::processes::{BINARY, Running, shared_settings};

/// The program: that of this build, or another one, say of a release.
fn program() -> Command {
    let other = std::env::var_os("CONVEYOR_TORTURE_PROGRAM");
    Command::new(other.unwrap_or_else(|| BINARY.into()))
}

/// The nodes that found the cluster; the others come and go.
pub(crate) const FOUNDERS: u64 = 3;
pub(crate) const NODES: u64 = 5;
/// From SIGTERM to the end of the process.
const ENDS_WITHIN: Duration = Duration::from_secs(30);
const CLOSES_LATE: &str = "error: the node did not close within 5 s";
pub(crate) const NO_ROOM: &str = "No space left on device";
/// The line in a node's log before those of each process.
const STARTED: &str = "-- started";
/// From the start of a process until it takes SIGTERM as a wish to leave.
const LISTENS_WITHIN: Duration = Duration::from_secs(10);

/// Where a node is reached. Kept over runs: the members' addresses stand in the log.
#[derive(Clone, Copy, Debug, Serialize, Deserialize)]
pub(crate) struct Ports {
    /// The node's own listener for peers.
    pub(crate) peers: u16,
    /// The node's client edge.
    edge: u16,
    /// Where peers dial it.
    pub(crate) front: u16,
}

impl Ports {
    /// Below those that the system gives to connections, so that they are still free in the next run.
    pub(crate) fn draw(mut draw: impl FnMut() -> u64) -> Vec<Self> {
        let mut taken = Vec::new();
        let mut port = || loop {
            let port = 10_000 + (draw() % 20_000) as u16;
            let free = UdpSocket::bind(("127.0.0.1", port)).is_ok() && TcpListener::bind(("127.0.0.1", port)).is_ok();
            if free && !taken.contains(&port) {
                taken.push(port);
                return port;
            }
        };
        let ports = (0..NODES).map(|_| Self { peers: port(), edge: port(), front: port() });
        ports.collect()
    }
}

pub(crate) struct Processes {
    pub(crate) dir: PathBuf,
    pub(crate) ports: Vec<Ports>,
    disks: Vec<Disk>,
    /// How often each node was started.
    lives: Vec<AtomicU64>,
}

impl Processes {
    /// Makes the directory, or takes up the one that is there.
    pub(crate) fn open(dir: &Path, ports: Vec<Ports>, lasting: bool) -> Self {
        end_orphans(dir);
        let disks = (1..=NODES).map(|node| Disk::open(dir, &format!("disk-{node}"), lasting));
        let processes = Self {
            dir: dir.to_owned(),
            disks: disks.collect(),
            lives: (0..NODES).map(|_| AtomicU64::new(0)).collect(),
            ports,
        };
        if !processes.certs().exists() {
            let mut args = vec!["init".into(), "--cluster".into(), "torture".into()];
            args.extend((1..=NODES).flat_map(|node| ["--node".into(), node.to_string()]));
            let made = processes.program_certs(&args);
            assert!(made.status.success(), "{}", text(&made.stderr));
        }
        (1..=NODES).for_each(|node| processes.write_settings(node));
        processes
    }

    fn certs(&self) -> PathBuf {
        self.dir.join("certs")
    }

    pub(crate) fn disk(&self, node: u64) -> &Disk {
        &self.disks[node as usize - 1]
    }

    pub(crate) fn life(&self, node: u64) -> u64 {
        self.lives[node as usize - 1].load(Ordering::SeqCst)
    }

    pub(crate) fn endpoint(&self, node: u64) -> String {
        format!("https://127.0.0.1:{}", self.ports[node as usize - 1].edge)
    }

    pub(crate) fn log(&self, node: u64) -> PathBuf {
        self.dir.join(format!("log-{node}"))
    }

    /// With an empty directory a founder founds the cluster, and any node is to be added later: then
    /// `founded` is there.
    fn write_settings(&self, node: u64) {
        let Ports { peers, edge, front } = self.ports[node as usize - 1];
        let join = node > FOUNDERS || self.is_founded();
        let last = if join { NODES } else { FOUNDERS };
        let list = (1..=last).zip(&self.ports);
        let list = list.map(|(id, ports)| {
            let front = ports.front;
            format!("{{ id = {id}, addr = \"127.0.0.1:{front}\" }}")
        });
        let list = list.collect::<Vec<_>>().join(", ");
        let members = format!("advertise = \"127.0.0.1:{front}\"\nlist = [{list}]\njoin = {join}");
        let mut shared = shared_settings(node, "certs", (peers, edge), &members);
        if is_direct() {
            shared += "direct_writes = true\n";
        }
        let data = self.disk(node).data();
        let text = format!(
            "[node]\nid = {node}\ndata_dir = {data:?}\nnetwork_threads = {NETWORK_THREADS}\n\
             [raft]\nelection_timeout_min_ms = 400\nelection_timeout_max_ms = 800\n\
             heartbeat_interval_ms = 100\nlease_drift_ppm = 1000\n\
             {shared}[snapshots]\nevery_entries = 500\ntimes_last = 0\n\
             keep_tail_entries = 50\nkeep_for_peers_entries = 125\n"
        );
        fs::write(self.settings(node), text).expect("settings");
    }

    pub(crate) fn is_founded(&self) -> bool {
        self.dir.join("founded").exists()
    }

    /// From now on a node with an empty directory waits to be added.
    pub(crate) fn founded(&self) {
        fs::write(self.dir.join("founded"), "").expect("a file");
        (1..=NODES).for_each(|node| self.write_settings(node));
    }

    fn settings(&self, node: u64) -> PathBuf {
        self.dir.join(format!("node-{node}.toml"))
    }

    fn pid_file(&self, node: u64) -> PathBuf {
        self.dir.join(format!("pid-{node}"))
    }

    fn program_certs(&self, args: &[String]) -> Output {
        let mut certs = program();
        certs.arg("certs").args(args).arg("--dir").arg(self.certs());
        certs.output().expect("the program runs")
    }

    /// New certificates for a node, by the same CAs.
    pub(crate) fn renew(&self, node: u64) {
        let renewed = self.program_certs(&["renew".into(), "--node".into(), node.to_string()]);
        assert!(renewed.status.success(), "{}", text(&renewed.stderr));
    }

    /// The program as an operator calls it, with the endpoints of these nodes.
    pub(crate) async fn operate(&self, nodes: &[u64], args: &[&str]) -> Result<String, String> {
        let endpoints: Vec<_> = nodes.iter().map(|node| self.endpoint(*node)).collect();
        let mut program = program();
        program.args(args).arg("--endpoint").arg(endpoints.join(","));
        program.arg("--certs").arg(self.certs());
        program.args(["--timeout", "20"]).stdin(Stdio::null());
        let output = tokio::task::spawn_blocking(move || program.output().expect("it runs"));
        let output = output.await.expect("it ended");
        if output.status.success() { Ok(text(&output.stdout)) } else { Err(text(&output.stderr)) }
    }

    /// The logs of what was judged go.
    pub(crate) fn begin_logs(&self) {
        for node in 1..=NODES {
            if let Ok(log) = File::options().write(true).open(self.log(node)) {
                log.set_len(0).expect("emptied");
            }
        }
    }

    /// Moves logs and data of all nodes, none of which runs, to another directory. The next cluster
    /// begins with nothing.
    pub(crate) fn put_aside(&self, to: &Path) {
        fs::create_dir_all(to).expect("a directory");
        for node in 1..=NODES {
            self.disk(node).make_room();
            let data = self.disk(node).data();
            if data.exists() {
                let mut copy = Command::new("cp");
                copy.arg("-r").arg(&data).arg(to.join(format!("data-{node}")));
                let copied = copy.status();
                assert!(copied.is_ok_and(|status| status.success()), "data is kept");
                fs::remove_dir_all(data).expect("removed");
            }
            let log = self.log(node);
            if log.exists() {
                fs::rename(&log, to.join(format!("log-{node}"))).expect("moved");
            }
        }
        let _ = fs::remove_file(self.dir.join("founded"));
    }

    pub(crate) fn identity(&self) -> EdgeIdentity {
        let certs = self.certs();
        let files = EdgeFiles {
            ca: certs.join("client-ca.pem"),
            cert: certs.join("clients/operator.pem"),
            key: certs.join("clients/operator.key"),
            crl: Some(certs.join("client-ca.crl")),
        };
        EdgeIdentity::load(&files).expect("the operator's certificate")
    }

    /// The crate's own client of these nodes.
    pub(crate) fn client(&self, nodes: &[u64], deadline: Duration) -> Client {
        let endpoints = nodes.iter().map(|node| self.endpoint(*node));
        let mut options = ClientOptions::new(endpoints, Some(self.identity()));
        options.deadline = deadline;
        Client::new(options).expect("a client")
    }
}

pub(crate) fn text(bytes: &[u8]) -> String {
    String::from_utf8_lossy(bytes).into_owned()
}

/// A run that was killed leaves its nodes behind: they end before their data is used again.
fn end_orphans(dir: &Path) {
    for node in 1..=NODES {
        let written = fs::read_to_string(dir.join(format!("pid-{node}"))).unwrap_or_default();
        let Some(pid) = written.parse().ok().and_then(Pid::from_raw) else {
            continue;
        };
        // The process ID may belong to another process by now.
        let settings = dir.join(format!("node-{node}.toml"));
        let process = PathBuf::from(format!("/proc/{pid}/cmdline"));
        let is_ours = || {
            let line = fs::read(&process).unwrap_or_default();
            text(&line).contains(settings.to_str().expect("UTF-8"))
        };
        let begun = Instant::now();
        while is_ours() {
            assert!(begun.elapsed() < ENDS_WITHIN, "process {pid} does not end");
            let _ = kill_process(pid, Signal::KILL);
            std::thread::sleep(Duration::from_millis(20));
        }
    }
}

/// A node, running or not.
pub(crate) struct Node {
    pub(crate) id: u64,
    process: Option<Running>,
    started: Instant,
}

/// What a process uses.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    pub(crate) memory_mib: u64,
    pub(crate) descriptors: u64,
    pub(crate) threads: u64,
}

impl Usage {
    pub(crate) fn max(self, other: Self) -> Self {
        Self {
            memory_mib: self.memory_mib.max(other.memory_mib),
            descriptors: self.descriptors.max(other.descriptors),
            threads: self.threads.max(other.threads),
        }
    }

    /// By more than what comes and goes.
    pub(crate) fn is_far_over(self, usual: Self) -> bool {
        self.memory_mib > 2 * usual.memory_mib + 64
            || self.descriptors > usual.descriptors + 50
            || self.threads > usual.threads + 10
    }
}

impl Node {
    pub(crate) fn new(id: u64) -> Self {
        Self { id, process: None, started: Instant::now() }
    }

    pub(crate) fn runs(&self) -> bool {
        self.process.is_some()
    }

    pub(crate) fn start(&mut self, processes: &Processes) {
        assert!(self.process.is_none(), "node {} runs", self.id);
        let log = File::options().create(true).append(true).open(processes.log(self.id));
        let mut log = log.expect("a log");
        writeln!(log, "{STARTED}").expect("written");
        let mut serve = program();
        serve.args(["serve", "--config"]).arg(processes.settings(self.id));
        let process = Running::spawn(&mut serve, self.id, log);
        fs::write(processes.pid_file(self.id), process.pid().to_string()).expect("a file");
        processes.lives[self.id as usize - 1].fetch_add(1, Ordering::SeqCst);
        (self.process, self.started) = (Some(process), Instant::now());
    }

    pub(crate) fn process(&self) -> &Running {
        self.process.as_ref().expect("it runs")
    }

    /// No process ends before it is told to, unless it found no room: then another one tries.
    pub(crate) fn supervise(&mut self, processes: &Processes) {
        let ended = self.process.as_mut().and_then(Running::exit_status);
        if let Some(status) = ended {
            let refused = self.found_no_room(processes, status);
            assert!(refused, "node {} ended by itself: {status}", self.id);
            println!("  node {} found no room, and is started again", self.id);
            self.process = None;
            self.start(processes);
        }
    }

    /// Whether the process ended since its disk was full. Only btrfs lets that happen to one that is up.
    fn found_no_room(&self, processes: &Processes, status: ExitStatus) -> bool {
        let log = text(&fs::read(processes.log(self.id)).unwrap_or_default());
        // Each piece begins a new log, which lacks the start of a process that was up by then.
        let starting = |(_, own): (&str, &str)| !own.contains("node is up");
        let may_end = is_btrfs() || log.rsplit_once(STARTED).is_some_and(starting);
        let last = log.lines().last().unwrap_or_default();
        status.code() == Some(1) && may_end && last.contains(NO_ROOM)
    }

    /// Sends SIGHUP, unless the process is still starting and might die of it. It then finds the new files by itself.
    pub(crate) fn reload(&self, processes: &Processes) {
        let log = text(&fs::read(processes.log(self.id)).unwrap_or_default());
        let starting = |(_, own): (&str, &str)| !own.contains("node is up");
        if !log.rsplit_once(STARTED).is_some_and(starting) {
            self.process().hang_up();
        }
    }

    /// As a crash: no handler runs, nothing is closed.
    pub(crate) fn kill(&mut self, processes: &Processes) {
        self.supervise(processes);
        self.end();
    }

    /// As an operator or a supervisor does.
    pub(crate) async fn terminate(&mut self, processes: &Processes) {
        self.supervise(processes);
        if self.process.is_none() {
            return;
        }
        let asked = self.started.elapsed();
        self.process().ask_to_end();
        let begun = Instant::now();
        loop {
            if let Some(status) = self.process.as_mut().and_then(Running::exit_status) {
                // Before it has begun to listen to signals, this one ends it at once.
                let early = asked < LISTENS_WITHIN && status.signal() == Some(15);
                // Where the machine is too busy it says so, and ends all the same.
                let log = fs::read(processes.log(self.id)).unwrap_or_default();
                let late = status.code() == Some(1) && text(&log).contains(CLOSES_LATE);
                let ended = status.success() || early || late || self.found_no_room(processes, status);
                assert!(ended, "node {} at SIGTERM: {status}", self.id);
                self.process = None;
                return;
            }
            let late = begun.elapsed() > ENDS_WITHIN;
            assert!(!late, "node {} does not end at SIGTERM", self.id);
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }

    pub(crate) fn usage(&self) -> Usage {
        let process = self.process();
        let descriptors = fs::read_dir(format!("/proc/{}/fd", process.pid())).expect("it runs");
        Usage {
            memory_mib: process.memory("VmRSS") >> 20,
            descriptors: descriptors.count() as u64,
            threads: process.figure("Threads"),
        }
    }

    /// Kills the process, if there is one.
    pub(crate) fn end(&mut self) {
        self.process = None;
    }
}
