//! Log readers that hang or end, crowds of clients, and outputs that cannot be written.

use std::fs;
use std::io::Read;
use std::net::TcpStream;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use conveyor_raft::RouterCommand;
use rustix::io::ioctl_fionread;
use rustix::process::{Pid, Signal, kill_process};

use crate::common;
use crate::common::processes::{BINARY, Site, TIMEOUT, stderr};
use crate::support::client::{Caller, Fate};

/// Killed when it is dropped.
struct Node(Child);

impl Drop for Node {
    fn drop(&mut self) {
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn serve(site: &Site, filter: &str) -> Node {
    let mut command = Command::new(BINARY);
    command.args(["serve", "--log", filter, "--config"]);
    command.arg(site.config(1)).stderr(Stdio::piped());
    Node(command.spawn().expect("the program runs"))
}

async fn propose(site: &Site) {
    let mut caller = Caller::new(site);
    let give_up = Instant::now() + TIMEOUT;
    while !matches!(caller.propose(RouterCommand::Noop).await, Fate::Applied(_)) {
        assert!(Instant::now() < give_up, "no command is applied");
    }
}

#[tokio::test]
async fn a_node_works_while_the_reader_of_its_log_hangs_and_after_it_ended() {
    let _guard = common::waiting_guard();
    for hangs in [true, false] {
        let site = Site::new(1);
        let mut node = serve(&site, "trace");
        let mut reader = node.0.stderr.take().expect("a pipe");
        let mut first = [0; 1];
        reader.read_exact(&mut first).expect("a line");
        let reader = hangs.then_some(reader);
        let (mut waiting, give_up) = (0, Instant::now() + TIMEOUT);
        loop {
            for _ in 0..20 {
                propose(&site).await;
            }
            let before = waiting;
            waiting = reader.as_ref().map_or(1, |pipe| ioctl_fionread(pipe).expect("a pipe"));
            // Each command is logged, so a pipe that gets no more is full.
            if waiting == before || !hangs {
                break;
            }
            assert!(Instant::now() < give_up, "the pipe does not fill: {waiting} bytes");
        }
        kill_process(Pid::from_child(&node.0), Signal::TERM).expect("signal");
        let ended = tokio::task::spawn_blocking(move || node.0.wait().expect("an exit code"));
        let ended = tokio::time::timeout(TIMEOUT, ended).await.expect("it ends");
        assert!(ended.expect("no panic").success(), "hangs: {hangs}");
        drop(reader);
    }
}

#[tokio::test]
async fn clients_leave_open_files_to_the_log() {
    const LIMIT: usize = 128;
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let log = fs::File::create(site.path("log-1")).expect("a file");
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit -n {LIMIT}; exec \"$0\" serve --config \"$1\"")]);
    command.arg(BINARY).arg(site.config(1)).stderr(log);
    let node = Node(command.spawn().expect("the program runs"));
    propose(&site).await;
    assert!(site.log(1).contains("limit of open files"), "{}", site.log(1));
    let address = ("127.0.0.1", site.ports[0].1);
    let crowd: Vec<_> = (0..LIMIT).map(|_| TcpStream::connect(address)).collect();
    tokio::time::sleep(Duration::from_millis(500)).await;
    let open = fs::read_dir(format!("/proc/{}/fd", node.0.id())).expect("it runs");
    let open = open.count();
    assert!(open <= LIMIT - LIMIT / 4, "{open} files are open");
    drop(crowd);
    propose(&site).await;
    assert!(site.log(1).contains("too many connections: the limit of 128 open files allows 64,"), "{}", site.log(1));
}

/// The program as on a machine of 128 cores, where about `threads` can be started. Their stacks fill a limit of memory,
/// since a limit of processes does not hold for root.
#[cfg(target_os = "linux")]
fn on_a_large_host(threads: u64) -> Command {
    const STACK_KIB: u64 = 512 << 10;
    let limit = threads * STACK_KIB + STACK_KIB * 3 / 4;
    let mut command = Command::new("sh");
    command.args(["-c", &format!("ulimit -v {limit}; exec \"$0\" \"$@\""), BINARY]);
    command.env("RUST_MIN_STACK", (STACK_KIB << 10).to_string());
    command.envs([("TOKIO_WORKER_THREADS", "128"), ("MALLOC_ARENA_MAX", "1")]);
    command
}

#[cfg(target_os = "linux")]
#[tokio::test]
async fn a_node_and_its_health_check_take_the_threads_that_there_are() {
    let _guard = common::waiting_guard();
    let site = Site::new(1);
    let mut serve = on_a_large_host(60);
    let node = site.spawn(serve.args(["serve", "--config"]).arg(site.config(1)), 1);
    propose(&site).await;
    assert!(site.log(1).contains("fewer workers"), "{}", site.log(1));
    assert!((20..50).contains(&node.figure("Threads")));
    for (threads, code) in [(4, 0), (1, 1)] {
        let mut health = on_a_large_host(threads);
        health.args(["health", "--live", "--timeout", "30", "--certs", "certs", "-e"]);
        let output = health.arg(site.endpoint(1)).current_dir(&site.dir).output();
        let output = output.expect("it runs");
        let said = stderr(&output);
        assert_eq!(output.status.code(), Some(code), "{said}");
        assert!(!said.contains("panicked"), "{said}");
        assert_eq!(said.contains("no more threads"), code == 1, "{said}");
    }
    assert!(node.terminate().success());
}

#[test]
fn output_that_cannot_be_written_is_a_failure_and_a_closed_pipe_is_not() {
    let site = Site::new(1);
    let certs = site.path("certs");
    let show = |out: Stdio| {
        let mut command = Command::new(BINARY);
        command.args(["certs", "show", "--dir"]).arg(&certs).stdout(out);
        command.stderr(Stdio::piped()).spawn().expect("the program runs")
    };
    let full = fs::File::options().write(true).open("/dev/full").expect("a device");
    let output = show(full.into()).wait_with_output().expect("output");
    assert_eq!(output.status.code(), Some(1));
    assert!(stderr(&output).contains("cannot write"), "{}", stderr(&output));
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    let output = show(writer.into()).wait_with_output().expect("output");
    assert!(output.status.success() && output.stderr.is_empty(), "{}", stderr(&output));
}

/// Load balancers connect and say nothing; nodes are started and stopped every day.
#[tokio::test]
async fn ordinary_events_are_no_warnings() {
    let _guard = common::waiting_guard();
    for count in [1, 3] {
        let site = Site::new(count);
        for node in 1..=count {
            // A busy machine keeps these.
            let patient = "[raft]\nelection_timeout_min_ms = 2000\nelection_timeout_max_ms = 4000\n";
            site.add_settings(node, patient);
        }
        let nodes: Vec<_> = (1..=count).map(|node| site.start(node)).collect();
        propose(&site).await;
        Caller::new(&site).agree(1).await;
        for (_, clients) in &site.ports {
            drop(TcpStream::connect(("127.0.0.1", *clients)).expect("connected"));
        }
        for node in nodes {
            assert!(node.terminate().success());
        }
        for node in 1..=count {
            let log = site.log(node);
            let is_told = |line: &&str| line.contains("WARN") || line.contains("ERROR");
            let told: Vec<_> = log.lines().filter(is_told).collect();
            let on_ram = site.dir.path().starts_with("/dev/shm");
            // The portable form cannot tell the file system, and always warns of itself.
            let portable = !cfg!(target_os = "linux") || option_env!("CONVEYOR_PORTABLE").is_some();
            let expected = usize::from(on_ram || portable);
            assert_eq!(told.len(), expected, "node {node} of {count}: {told:#?}");
            let why =
                if portable { "this portable build is for development" } else { "the log is on a RAM file system" };
            assert!(told.iter().all(|line| line.contains(why)), "{told:#?}");
        }
    }
}
