//! Calls of the program at nodes that a test has started.

use std::process::{Command, Output, Stdio};
use std::time::{Duration, Instant};

use serde_json::Value;

use crate::common::processes::{BINARY, Running, Site, TIMEOUT, stderr, stdout};

/// A site whose leaders a busy machine keeps.
pub(crate) fn patient(site: Site) -> Site {
    let raft = "[raft]\nelection_timeout_min_ms = 3000\nelection_timeout_max_ms = 4000\n";
    (1..=site.ports.len() as u64).for_each(|node| site.add_settings(node, raft));
    site
}

/// A cluster of one that is ready.
pub(crate) fn single() -> (Site, Running) {
    let site = patient(Site::new(1));
    let node = site.start(1);
    until(&site, "health", |output| output.status.success());
    (site, node)
}

/// The program in the site's directory, as an operator of node 1.
pub(crate) fn command(site: &Site, args: &str) -> Command {
    let mut command = Command::new(BINARY);
    command.current_dir(site.dir.path()).stdin(Stdio::null());
    command.args(args.split(' ')).args(["-e", &site.endpoint(1)]);
    command.args(["--certs", "certs", "--timeout", "60"]);
    command
}

pub(crate) fn exits(site: &Site, args: &str, code: i32) -> Output {
    let output = command(site, args).output().expect("runs");
    assert_eq!(output.status.code(), Some(code), "{args}: {output:?}");
    output
}

/// Repeats a call until its output is as wanted.
pub(crate) fn until(site: &Site, args: &str, wanted: impl Fn(&Output) -> bool) -> Output {
    let give_up = Instant::now() + 2 * TIMEOUT;
    loop {
        let output = command(site, args).output().expect("runs");
        if wanted(&output) {
            return output;
        }
        assert!(Instant::now() < give_up, "{args}: {output:?}");
        std::thread::sleep(Duration::from_millis(50));
    }
}

pub(crate) fn json(output: &Output) -> Value {
    serde_json::from_str(&stdout(output)).unwrap_or_else(|_| panic!("{}", stderr(output)))
}
