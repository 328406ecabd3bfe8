//! Tests that measure or change what a whole process has, such as its heap, its threads or its log subscriber.

use std::process::{Command, Stdio};

const VARIABLE: &str = "CONVEYOR_TEST_IN_OWN_PROCESS";

/// A process that runs only the calling test.
pub(crate) fn this_test() -> Command {
    let mut program = Command::new(std::env::current_exe().expect("this program"));
    program.args(["--exact", std::thread::current().name().expect("a name"), "--nocapture"]);
    program
}

/// `true` in a process that runs only the calling test. Elsewhere it runs the test in such a process, fails if
/// that fails, and returns `false`: the caller returns then.
pub(crate) fn in_own_process() -> bool {
    in_own_process_under(&[])
}

/// The same in a process that this command starts, such as one that makes a namespace.
pub(crate) fn in_own_process_under(command: &[&str]) -> bool {
    if std::env::var_os(VARIABLE).is_some() {
        return true;
    }
    let thread = std::thread::current();
    let test = thread.name().expect("the test runner names its threads");
    let output = Command::new("env")
        .args(command)
        .arg(std::env::current_exe().expect("this program"))
        .args(["--exact", test, "--nocapture"])
        .env(VARIABLE, "1")
        .stdin(Stdio::null())
        .output()
        .expect("this program runs");
    let text = String::from_utf8_lossy(&output.stdout);
    print!("{text}");
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    assert!(text.contains("running 1 test"), "there is no test {test}");
    assert!(output.status.success(), "{test}: {}", output.status);
    false
}
