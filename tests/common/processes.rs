//! Clusters of `conveyor-raft` processes: a directory of certificates and settings, and nodes started from it.

use std::fs::{self, File};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Output, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process};

use super::clusters::network_threads;
use super::ports::reserve;

pub(crate) const BINARY: &str = env!("CARGO_BIN_EXE_conveyor-raft");

/// Enough for a loaded machine; a healthy one needs a fraction.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(30);

/// For clusters without `[raft]` settings: with the default timeouts a busy machine changes leaders.
const PATIENT_ELECTIONS: [(&str, &str); 3] = [
    ("CONVEYOR_RAFT__RAFT__HEARTBEAT_INTERVAL_MS", "200"),
    ("CONVEYOR_RAFT__RAFT__ELECTION_TIMEOUT_MIN_MS", "1000"),
    ("CONVEYOR_RAFT__RAFT__ELECTION_TIMEOUT_MAX_MS", "1400"),
];

/// Names a host of the router, which then runs the commands that it shares with the program.
pub(crate) const HOST_VARIABLE: &str = "CONVEYOR_TEST_HOST";

/// The program that runs the nodes.
pub(crate) fn host() -> String {
    std::env::var(HOST_VARIABLE).unwrap_or_else(|_| BINARY.to_owned())
}

pub(crate) fn run(args: &[&str]) -> Output {
    let program = match args {
        ["config" | "recover", ..] | ["backup", "verify" | "restore", ..] => host(),
        _ => BINARY.to_owned(),
    };
    Command::new(program).args(args).stdin(Stdio::null()).output().expect("the program runs")
}

pub(crate) fn stderr(output: &Output) -> String {
    String::from_utf8_lossy(&output.stderr).into_owned()
}

pub(crate) fn stdout(output: &Output) -> String {
    String::from_utf8_lossy(&output.stdout).into_owned()
}

pub(crate) fn certs_init(dir: &Path, nodes: &[u64]) {
    let dir = dir.to_str().expect("UTF-8");
    let nodes: Vec<String> = nodes.iter().map(u64::to_string).collect();
    let mut args = vec!["certs", "init", "--cluster", "test", "--dir", dir];
    for node in &nodes {
        args.extend(["--node", node]);
    }
    let output = run(&args);
    assert!(output.status.success(), "{}", stderr(&output));
}

/// The sections `[peers]`, `[edge]` and `[wal]` of a node with these two ports. `members` is part of the first.
pub(crate) fn shared_settings(node: u64, certs: &str, (peers, clients): (u16, u16), members: &str) -> String {
    format!(
        "[peers]\nlisten = \"127.0.0.1:{peers}\"\n{members}\n\
         ca = \"{certs}/peer-ca.pem\"\ncrl = \"{certs}/peer-ca.crl\"\n\
         cert = \"{certs}/node-{node}/peer.pem\"\nkey = \"{certs}/node-{node}/peer.key\"\n\
         [edge]\nlisten = \"127.0.0.1:{clients}\"\n\
         client_ca = \"{certs}/client-ca.pem\"\ncrl = \"{certs}/client-ca.crl\"\n\
         cert = \"{certs}/node-{node}/edge.pem\"\nkey = \"{certs}/node-{node}/edge.key\"\n\
         [wal]\nsegment_bytes = 8388608\nallow_unsupported_fs = true\n"
    )
}

/// A cluster's directory: certificates, settings, data, output of the nodes.
pub(crate) struct Site {
    pub(crate) dir: tempfile::TempDir,
    /// By node, from 1: the peer port and the client port.
    pub(crate) ports: Vec<(u16, u16)>,
    /// By node, from 1: the port at which peers reach it, if that is not its own.
    fronts: Vec<u16>,
}

impl Site {
    pub(crate) fn new(nodes: u64) -> Self {
        super::permits::take();
        let dir = super::clusters::folder();
        let all: Vec<u64> = (1..=nodes).collect();
        certs_init(&dir.path().join("certs"), &all);
        let site = Self { ports: all.iter().map(|_| (reserve(), reserve())).collect(), fronts: Vec::new(), dir };
        for node in all {
            site.write_config(node, "certs");
        }
        site
    }

    /// The first `founders` found the cluster, the others, whose certificates are made later, wait to be
    /// added.
    pub(crate) fn growing(founders: u64, all: u64) -> Self {
        let site = Self::new(all);
        let certs = site.path("certs");
        let mut args = vec!["certs", "add", "--dir", certs.to_str().expect("UTF-8")];
        let later: Vec<_> = (founders + 1..=all).map(|node| node.to_string()).collect();
        for (node, number) in (founders + 1..=all).zip(&later) {
            fs::remove_dir_all(certs.join(format!("node-{node}"))).expect("its certificates");
            args.extend(["--node", number]);
        }
        let output = run(&args);
        assert!(output.status.success(), "{}", stderr(&output));
        for node in 1..=all {
            site.write(node, "certs", founders, node > founders);
        }
        site
    }

    /// Nodes that list each other, and all wait to be added.
    pub(crate) fn waiting(nodes: u64) -> Self {
        let site = Self::new(nodes);
        (1..=nodes).for_each(|node| site.write(node, "certs", nodes, true));
        site
    }

    pub(crate) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    /// Peers find each other at these ports, by node, from the next start on.
    pub(crate) fn found_at(&mut self, fronts: Vec<u16>) {
        self.fronts = fronts;
        (1..=self.ports.len() as u64).for_each(|node| self.write_config(node, "certs"));
    }

    /// Where peers find a node.
    fn front(&self, node: u64) -> u16 {
        let at = node as usize - 1;
        self.fronts.get(at).copied().unwrap_or(self.ports[at].0)
    }

    pub(crate) fn write_config(&self, node: u64, certs: &str) {
        self.write(node, certs, self.ports.len() as u64, false);
    }

    fn write(&self, node: u64, certs: &str, founders: u64, join: bool) {
        let (peers, clients) = self.ports[node as usize - 1];
        let list = (1..=founders).map(|id| {
            let front = self.front(id);
            format!("{{ id = {id}, addr = \"127.0.0.1:{front}\" }}")
        });
        let list = match self.ports.len() {
            1 => "single = true".to_owned(),
            _ => format!("list = [{}]", list.collect::<Vec<_>>().join(", ")),
        };
        let advertise = match self.fronts.get(node as usize - 1) {
            Some(front) => format!("advertise = \"127.0.0.1:{front}\"\n"),
            None => String::new(),
        };
        let members = format!("{advertise}{list}\njoin = {join}");
        let rest = shared_settings(node, certs, (peers, clients), &members);
        let text = format!("[node]\nid = {node}\ndata_dir = \"data-{node}\"\n{rest}");
        fs::write(self.config(node), text).expect("settings");
    }

    /// Has all nodes take a snapshot after so few entries and keep little of the log behind it, so that a node
    /// that is away for a moment is sent one.
    pub(crate) fn snapshots_every(&self, entries: u64) {
        let (tail, for_peers) = (entries / 10, entries / 4);
        let text = format!(
            "[snapshots]\nevery_entries = {entries}\ntimes_last = 0\n\
             keep_tail_entries = {tail}\nkeep_for_peers_entries = {for_peers}\n"
        );
        for node in 1..=self.ports.len() as u64 {
            self.add_settings(node, &text);
        }
    }

    /// Adds a section to a node's settings.
    pub(crate) fn add_settings(&self, node: u64, section: &str) {
        let text = fs::read_to_string(self.config(node)).expect("settings");
        fs::write(self.config(node), text + section).expect("settings");
    }

    pub(crate) fn config(&self, node: u64) -> PathBuf {
        self.path(&format!("node-{node}.toml"))
    }

    pub(crate) fn log(&self, node: u64) -> String {
        fs::read_to_string(self.path(&format!("log-{node}"))).unwrap_or_default()
    }

    pub(crate) fn endpoint(&self, node: u64) -> String {
        format!("https://127.0.0.1:{}", self.ports[node as usize - 1].1)
    }

    /// Replaces the text `from` by `to` in a node's settings.
    pub(crate) fn reset(&self, node: u64, from: &str, to: &str) {
        let text = fs::read_to_string(self.config(node)).expect("settings");
        assert!(text.contains(from), "{text}");
        fs::write(self.config(node), text.replace(from, to)).expect("settings");
    }

    /// Keeps a node's data below `dir`, in segments of the default size.
    pub(crate) fn put_data_in(&self, node: u64, dir: &Path) {
        self.reset(node, "\"data-", &format!("\"{}/", dir.display()));
        self.reset(node, "segment_bytes = 8388608\n", "");
    }

    /// Starts a node; its output is appended to the node's log.
    pub(crate) fn start(&self, node: u64) -> Running {
        self.start_program(&host(), node)
    }

    /// Starts a node with another build of the program.
    pub(crate) fn start_program(&self, program: &str, node: u64) -> Running {
        let mut command = Command::new(program);
        command.env("CONVEYOR_RAFT__NODE__NETWORK_THREADS", network_threads(node).to_string());
        self.spawn(command.args(["serve", "--config"]).arg(self.config(node)), node)
    }

    /// Runs any command as a node.
    pub(crate) fn spawn(&self, command: &mut Command, node: u64) -> Running {
        let log = File::options().create(true).append(true).open(self.path(&format!("log-{node}"))).expect("log");
        let settings = fs::read_to_string(self.config(node)).unwrap_or_default();
        let patient = self.ports.len() > 1 && !settings.contains("[raft]");
        command.envs(PATIENT_ELECTIONS.into_iter().filter(|_| patient));
        Running::spawn(command, node, log)
    }

    /// Runs a node that is expected to end by itself, and returns what it said.
    pub(crate) fn refused(&self, node: u64) -> String {
        let mut child = Command::new(host())
            .arg("serve")
            .arg("--config")
            .arg(self.config(node))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program runs");
        let give_up = Instant::now() + TIMEOUT;
        while child.try_wait().expect("wait").is_none() && Instant::now() < give_up {
            std::thread::sleep(Duration::from_millis(10));
        }
        let _ = child.kill();
        let output = child.wait_with_output().expect("output");
        assert_eq!(output.status.code(), Some(1), "{}", stderr(&output));
        let text = stderr(&output);
        let errors = text.lines().filter(|line| line.starts_with("error: "));
        assert_eq!(errors.count(), 1, "one clear line, but: {text}");
        text
    }
}

/// A node's process; killed when dropped.
pub(crate) struct Running {
    pub(crate) node: u64,
    child: Child,
}

impl Running {
    /// Runs a command as a node that writes to `log`.
    pub(crate) fn spawn(command: &mut Command, node: u64, log: File) -> Self {
        let command = command.stdin(Stdio::null()).stdout(Stdio::null());
        let child = command.stderr(log).spawn().expect("the program runs");
        Self { node, child }
    }

    /// Kills the process, so that no handler runs and nothing is closed.
    pub(crate) fn kill(mut self) {
        self.child.kill().expect("kill");
        self.child.wait().expect("wait");
    }

    pub(crate) fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Sends SIGHUP, which reloads the certificates at once.
    pub(crate) fn hang_up(&self) {
        kill_process(self.pid(), Signal::HUP).expect("signal");
    }

    /// Pauses the process without closing its connections.
    pub(crate) fn freeze(&self) {
        kill_process(self.pid(), Signal::STOP).expect("signal");
    }

    /// Resumes a frozen process.
    pub(crate) fn thaw(&self) {
        kill_process(self.pid(), Signal::CONT).expect("signal");
    }

    /// A figure of `/proc/PID/status`, such as `Threads`.
    pub(crate) fn figure(&self, name: &str) -> u64 {
        let path = format!("/proc/{}/status", self.pid());
        let status = fs::read_to_string(path).expect("it runs");
        let mut lines = status.lines();
        let line = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(':'));
        let number = line.and_then(|line| line.split_whitespace().next());
        number.expect(name).parse().expect("a number")
    }

    /// A [figure](Self::figure) that is given in kB, such as `VmRSS`; in bytes.
    pub(crate) fn memory(&self, name: &str) -> u64 {
        self.figure(name) << 10
    }

    /// Sends SIGTERM.
    pub(crate) fn ask_to_end(&self) {
        kill_process(self.pid(), Signal::TERM).expect("signal");
    }

    /// Sends SIGTERM, and waits for the process to exit. Wait for an answer of this very process first: one that has
    /// only just started has no handler yet, and a quorum can serve without it.
    pub(crate) fn terminate(mut self) -> ExitStatus {
        self.ask_to_end();
        let give_up = Instant::now() + TIMEOUT;
        loop {
            if let Some(status) = self.exit_status() {
                return status;
            }
            assert!(Instant::now() < give_up, "SIGTERM did not end node {}", self.node);
            std::thread::sleep(Duration::from_millis(10));
        }
    }

    pub(crate) fn exit_status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("wait")
    }

    pub(crate) fn has_ended(&mut self) -> bool {
        self.exit_status().is_some()
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // Neither does anything to a process that has been waited for.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
