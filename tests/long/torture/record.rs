//! The state and results of a run, in files that survive a crash at any moment.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::Write;
use std::path::Path;

use serde::{Deserialize, Serialize};

use super::piece;
use super::processes::{Ports, Usage};

/// Where a run stands.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct State {
    pub(crate) seed: u64,
    /// The piece that comes next; one that was cut off is begun again.
    pub(crate) next: u64,
    /// The piece after which the cluster was left as it is.
    pub(crate) finished: Option<u64>,
    pub(crate) ports: Vec<Ports>,
    /// The most that a process used after the first pieces, which later ones are held to.
    pub(crate) usual: Usage,
    /// How many pieces that was learned from.
    pub(crate) learned: u64,
}

impl State {
    pub(crate) fn new(seed: u64, ports: Vec<Ports>) -> Self {
        Self { seed, next: 0, finished: None, ports, usual: Usage::default(), learned: 0 }
    }

    pub(crate) fn load(dir: &Path) -> Option<Self> {
        let text = fs::read_to_string(dir.join("state.json")).ok()?;
        Some(serde_json::from_str(&text).expect("state.json of this test"))
    }

    pub(crate) fn save(&self, dir: &Path) {
        let (new, path) = (dir.join("state.new"), dir.join("state.json"));
        let text = serde_json::to_string_pretty(self).expect("JSON");
        let mut file = File::create(&new).expect("a file");
        file.write_all(text.as_bytes()).expect("written");
        file.sync_all().expect("synced");
        fs::rename(new, path).expect("renamed");
    }
}

/// A line of the results.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Line {
    pub(crate) piece: u64,
    pub(crate) seed: u64,
    /// Of the sources that the test was built from, where git tells.
    pub(crate) commit: String,
    pub(crate) seconds: f64,
    pub(crate) faults: BTreeMap<String, u64>,
    pub(crate) operations: BTreeMap<String, u64>,
    /// Until the cluster served again, after the worst of the rounds.
    pub(crate) recovery_ms: u64,
    pub(crate) usage: Vec<Usage>,
    /// `ok`, or what was wrong.
    pub(crate) verdict: String,
}

impl Line {
    /// Takes up what a piece came to.
    pub(crate) fn take(&mut self, result: Result<piece::Result, String>) -> Result<(), ()> {
        let result = match result {
            Ok(result) => result,
            Err(why) => {
                self.verdict = why;
                return Err(());
            }
        };
        self.recovery_ms = result.recovery.as_millis() as u64;
        self.usage = result.usage;
        for (name, count) in [
            ("judged", result.operations),
            ("searched_keys", result.searched_keys),
            ("local_reads", result.local_reads),
        ] {
            self.operations.insert(name.into(), count as u64);
        }
        self.verdict = "ok".into();
        Ok(())
    }
}

pub(crate) fn append(dir: &Path, line: &Line) {
    let file = OpenOptions::new().create(true).append(true).open(dir.join("results.ndjson"));
    let text = serde_json::to_string(line).expect("JSON") + "\n";
    file.expect("results").write_all(text.as_bytes()).expect("written");
}

/// Pieces, hours and failures so far.
pub(crate) fn sum(dir: &Path) -> (usize, f64, usize) {
    let text = fs::read_to_string(dir.join("results.ndjson")).unwrap_or_default();
    let lines = text.lines().filter_map(|line| serde_json::from_str(line).ok());
    let lines: Vec<Line> = lines.collect();
    let seconds: f64 = lines.iter().map(|line| line.seconds).sum();
    let failed = lines.iter().filter(|line| line.verdict != "ok").count();
    (lines.len(), seconds / 3600.0, failed)
}

/// The commit of the sources, as far as git knows.
pub(crate) fn commit() -> String {
    let mut git = std::process::Command::new("git");
    git.current_dir(env!("CARGO_MANIFEST_DIR"));
    let output = git.args(["describe", "--always", "--dirty"]).output();
    let said = output.map(|output| super::processes::text(&output.stdout));
    said.unwrap_or_default().trim().to_owned()
}
