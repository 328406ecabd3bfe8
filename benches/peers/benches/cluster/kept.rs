//! What was measured, a line for each number of clients, kept in a file: so one of them can be measured
//! anew, and the page and its plots are always of all.

use std::fs;
use std::io;
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::closed::Came;
use crate::common::ratios::quartiles;

/// All sides in turns at one number of clients.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct Measured {
    pub(crate) clients: usize,
    /// When it ended, UTC.
    pub(crate) date: String,
    /// The machine and its media, before and after.
    pub(crate) surroundings: [String; 2],
    pub(crate) versions: String,
    /// A line for each side that was left out.
    pub(crate) skipped: Vec<String>,
    pub(crate) sides: Vec<OfSide>,
}

/// One side, by round.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(crate) struct OfSide {
    pub(crate) name: String,
    /// Whether it writes to the disk.
    pub(crate) disk: bool,
    pub(crate) rounds: Vec<Came>,
}

impl OfSide {
    /// Whether its clients call it from another process. Such sides are not shown beside the libraries.
    pub(crate) fn is_over_grpc(&self) -> bool {
        self.name.starts_with("etcd") || self.name.contains("gRPC")
    }

    /// The median over the rounds.
    pub(crate) fn median(&self, of: impl Fn(&Came) -> f64) -> f64 {
        let [_, median, _] = quartiles(self.rounds.iter().map(of).collect());
        median
    }

    /// How many times as many commands it committed as `other`, round by round: quartiles.
    pub(crate) fn ratio(&self, other: &Self) -> [f64; 3] {
        let rounds = self.rounds.iter().zip(&other.rounds);
        let ratios = rounds.map(|(one, other)| one.per_second / other.per_second);
        quartiles(ratios.collect())
    }
}

impl Measured {
    pub(crate) fn side(&self, name: &str) -> Option<&OfSide> {
        self.sides.iter().find(|side| side.name == name)
    }

    pub(crate) fn ratio(&self, one: &str, other: &str) -> Option<[f64; 3]> {
        Some(self.side(one)?.ratio(self.side(other)?))
    }
}

/// All that is kept, by number of clients.
pub(crate) fn read(file: &Path) -> io::Result<Vec<Measured>> {
    let text = match fs::read_to_string(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        text => text?,
    };
    let lines = text.lines().map(serde_json::from_str);
    Ok(lines.collect::<Result<_, _>>()?)
}

/// Puts `new` in the place of what was kept for as many clients, and returns all.
pub(crate) fn keep(file: &Path, new: Vec<Measured>) -> io::Result<Vec<Measured>> {
    let mut all = read(file)?;
    all.retain(|old| new.iter().all(|new| new.clients != old.clients));
    all.extend(new);
    all.sort_by_key(|it| it.clients);
    let lines = all.iter().map(serde_json::to_string);
    let lines: Vec<String> = lines.collect::<Result<_, _>>()?;
    fs::write(file, lines.join("\n") + "\n")?;
    Ok(all)
}
