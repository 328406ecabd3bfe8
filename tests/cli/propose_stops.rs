//! Where `propose` stops, and what it says then.

use std::fs;
use std::io::{BufRead, BufReader, Lines, Read, Write};
use std::os::fd::OwnedFd;
use std::os::unix::net::UnixStream;
use std::os::unix::process::ExitStatusExt;
use std::process::{Child, ChildStdin, ChildStdout, Command, ExitStatus, Stdio};

use rustix::process::{Pid, Signal, kill_process};
use serde_json::json;

use crate::common::processes::{BINARY, Site, TIMEOUT, stderr, stdout};
use crate::node::{command, exits, json, single, until};

fn create(id: &str) -> String {
    json!({ "CreatePipeline": { "pipeline_id": id } }).to_string()
}

fn pipelines(site: &Site) -> u64 {
    json(&exits(site, "state --json", 0))["counts"]["pipelines"].as_u64().expect("a count")
}

/// `propose --file -`, whose lines the test writes and reads one by one.
struct Piped {
    child: Child,
    input: ChildStdin,
    output: Lines<BufReader<ChildStdout>>,
}

impl Piped {
    /// Returns once line 1 is applied.
    fn start(mut propose: Command) -> Self {
        let mut child =
            propose.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("runs");
        let input = child.stdin.take().expect("stdin");
        let output = BufReader::new(child.stdout.take().expect("stdout")).lines();
        let mut piped = Self { child, input, output };
        assert!(piped.ask("\"Noop\"").starts_with("line 1: "));
        piped
    }

    fn ask(&mut self, line: &str) -> String {
        writeln!(self.input, "{line}").expect("written");
        self.output.next().expect("an outcome").expect("text")
    }

    fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("it runs");
    }

    /// Waits for the end, while the input is still open.
    fn ended(mut self) -> (ExitStatus, String) {
        let output = self.child.stderr.take().expect("stderr");
        let said = std::io::read_to_string(output).expect("text");
        (self.child.wait().expect("it ends"), said)
    }
}

#[test]
fn no_line_behind_an_invalid_one_is_applied_unless_the_user_asks_for_that() {
    let (site, _node) = single();
    // The program finds the first fault itself. The node finds the other, when the later lines are in flight too.
    for (run, invalid) in ["{\"Nop\":{}}".to_owned(), create("a\u{a0}")].into_iter().enumerate() {
        let mut lines: Vec<_> = (0..250).map(|nth| create(&format!("{run}-{nth}"))).collect();
        lines[10].clone_from(&invalid);
        lines[20] = invalid;
        fs::write(site.path("input"), lines.join("\n")).expect("written");
        let before = pipelines(&site);

        let stopped = exits(&site, "propose --file input", 1);
        assert_eq!((stdout(&stopped).lines().count(), pipelines(&site)), (10, before + 10));
        let said = stderr(&stopped);
        assert!(said.contains("not proposed: 1; nothing after line 11 was applied"), "{said}");
        assert!(said.contains("--keep-going"), "{said}");

        let kept_going = exits(&site, "propose --file input --keep-going", 1);
        assert_eq!(pipelines(&site), before + 248);
        assert!(!stderr(&kept_going).contains("nothing after"), "{kept_going:?}");
    }
}

#[test]
fn a_rejection_stops_nothing() {
    let (site, _node) = single();
    let lines = [create("a"), r#"{"RenewLease":{"service_id":"absent"}}"#.to_owned(), create("b")];
    let output = exits(&site, &format!("propose {}", lines.join(" ")), 1);
    assert!(stdout(&output).contains("line 2: rejected"), "{output:?}");
    assert_eq!(pipelines(&site), 2);
}

#[test]
fn no_line_is_read_after_an_unknown_outcome() {
    let (site, node) = single();
    let mut propose = Command::new(BINARY);
    propose.current_dir(site.dir.path());
    propose.args(["propose", "--file", "-", "--certs", "certs", "--timeout", "5", "-e", &site.endpoint(1)]);
    let mut piped = Piped::start(propose);

    node.freeze();
    let outcome = piped.ask(&create("a"));
    node.thaw();
    assert!(outcome.starts_with("line 2: outcome unknown"), "{outcome}");

    let (status, said) = piped.ended();
    assert_eq!(status.code(), Some(5), "{said}");
    assert!(said.contains("nothing after line 2 was applied: check the state"), "{said}");
}

#[test]
fn a_signal_is_reported_and_then_ends_the_process_unless_that_ignores_it() {
    let (site, _node) = single();
    let propose = command(&site, "propose --file -");
    let mut shell = Command::new("sh");
    shell.args(["-c", "trap '' INT; exec \"$0\" \"$@\"", BINARY]).args(propose.get_args());
    shell.current_dir(site.dir.path());
    let mut piped = Piped::start(shell);

    piped.signal(Signal::INT);
    assert!(piped.ask(&create("a")).starts_with("line 2: applied"));

    piped.signal(Signal::TERM);
    let (status, said) = piped.ended();
    assert_eq!(status.signal(), Some(Signal::TERM.as_raw()), "{said}");
    assert!(said.contains("interrupted after line 2 (applied: ") && said.contains("no later line is"), "{said}");
}

/// The output is not read, so the lines in flight cannot be reported one by one.
#[test]
fn a_signal_names_the_lines_in_flight_even_if_the_output_blocks() {
    let (site, _node) = single();
    let offset = |offset| json!({ "CommitSourceOffset": { "source_id": "s", "partition": 0, "offset": offset } });
    let lines = (1..=5_000).map(|nth| format!("{}\n", offset(nth)));
    fs::write(site.path("input"), lines.collect::<String>()).expect("written");
    let mut propose = command(&site, "propose --file input --json");
    let mut child = propose.stdout(Stdio::piped()).stderr(Stdio::piped()).spawn().expect("runs");
    let mut output = child.stdout.take().expect("stdout");
    output.read_exact(&mut [0]).expect("the first outcome");

    // Once the pipe is full, the offset stays where it is.
    let committed = || stdout(&exits(&site, "watch --once --prefix /offsets/", 0));
    let seen = std::cell::RefCell::new(String::new());
    until(&site, "health", |_| seen.replace(committed()) == *seen.borrow());
    kill_process(Pid::from_child(&child), Signal::TERM).expect("it runs");
    let ended = child.wait_with_output().expect("it ends");

    let said = stderr(&ended);
    let last = said.rsplit("line ").find_map(|rest| rest.split([' ', ':']).next()?.parse::<u64>().ok());
    assert_eq!(ended.status.signal(), Some(Signal::TERM.as_raw()), "{said}");
    let state = committed();
    let mut numbers = state.split(|char: char| !char.is_ascii_digit()).filter_map(|digits| digits.parse::<u64>().ok());
    assert!(numbers.any(|number| Some(number) == last), "{said}: {state}");
}

#[test]
fn a_signal_ends_the_process_even_if_its_report_cannot_be_written() {
    let (site, _node) = single();
    let (mut full, _unread) = UnixStream::pair().expect("sockets");
    full.set_nonblocking(true).expect("a socket");
    while full.write_all(&[0; 1024]).is_ok() {}
    full.set_nonblocking(false).expect("a socket");

    let mut propose = command(&site, "propose --file -");
    propose.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(OwnedFd::from(full));
    let mut child = propose.spawn().expect("runs");
    let mut input = child.stdin.take().expect("stdin");
    let mut output = child.stdout.take().expect("stdout");
    writeln!(input, "{}", create("a")).expect("written");
    output.read_exact(&mut [0]).expect("the first outcome");

    kill_process(Pid::from_child(&child), Signal::TERM).expect("it runs");
    let (send, ended) = std::sync::mpsc::channel();
    std::thread::spawn(move || send.send(child.wait()).is_ok());
    let status = ended.recv_timeout(TIMEOUT).expect("it ends").expect("a status");
    assert_eq!(status.signal(), Some(Signal::TERM.as_raw()));
}
