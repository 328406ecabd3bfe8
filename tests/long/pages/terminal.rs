//! A shell into which a test types as a reader does, so that variables and jobs last from one block to the next.

use std::fs::{self, File};
use std::io::Write;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use rustix::process::Pid;

use super::{Jobs, KilledOnDrop};
use crate::common::processes::TIMEOUT;
use crate::common::wait::retry;

/// What the shell prints after each command, before its exit code.
const PROMPT: &str = "exit code: ";

pub(super) struct Terminal {
    _jobs: Jobs,
    shell: KilledOnDrop,
    /// The file with all that the shell and its jobs have printed.
    screen: PathBuf,
    commands: usize,
}

impl Terminal {
    pub(super) fn open(shell: &mut Command, dir: &Path) -> Self {
        let screen = dir.join("screen");
        let output = File::create(&screen).expect("a file");
        shell.stdin(Stdio::piped()).stdout(output.try_clone().expect("a copy")).stderr(output);
        let shell = KilledOnDrop(shell.current_dir(dir).process_group(0).spawn().expect("it starts"));
        Self { _jobs: Jobs(Pid::from_child(&shell.0)), shell, screen, commands: 0 }
    }

    /// Waits until a text has appeared so many times, and returns all whole lines of the screen.
    pub(super) fn wait_for(&self, text: &str, times: usize) -> String {
        retry(4 * TIMEOUT, || {
            let mut screen = fs::read_to_string(&self.screen).expect("the screen");
            screen.truncate(screen.rfind('\n').unwrap_or(0));
            if screen.matches(text).count() >= times { Ok(screen) } else { Err(screen) }
        })
    }

    /// Repeats a command until it exits with `code`, since a reader is slower than an election. Returns its output.
    pub(super) fn repeat_until(&mut self, command: &str, code: i32) -> String {
        retry(4 * TIMEOUT, || {
            let input = self.shell.0.stdin.as_mut().expect("a pipe");
            writeln!(input, "{command}\necho \"{PROMPT}$?\"").expect("typed");
            self.commands += 1;

            let screen = self.wait_for(PROMPT, self.commands);
            let mut parts = screen.rsplit(PROMPT);
            let exit = parts.next().and_then(|last| last.lines().next()?.parse().ok());
            let printed = parts.next().expect("the output").to_owned();
            if exit == Some(code) { Ok(printed) } else { Err(format!("{command}: {exit:?} after {screen}")) }
        })
    }
}
