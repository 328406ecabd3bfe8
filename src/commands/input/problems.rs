//! Lists of the lines of an input that had no effect.

use std::fmt;

use serde::Serialize;

use super::Place;
use crate::commands::output::count;

/// Lines that are listed for people.
const LISTED: usize = 10;

/// A line, and what is wrong with it.
#[derive(Debug, Serialize)]
pub(crate) struct Problem {
    #[serde(flatten)]
    place: Place,
    why: String,
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}: {}", self.place, self.why)
    }
}

/// Counts problems, and by default keeps the first ten.
#[derive(Debug, Default, Serialize)]
#[serde(transparent)]
pub(crate) struct Problems {
    kept: Vec<Problem>,
    #[serde(skip)]
    pub(crate) count: u64,
    #[serde(skip)]
    pub(crate) keep_all: bool,
}

impl Problems {
    /// Returns the problem if it is kept.
    pub(crate) fn add(&mut self, place: Place, why: impl fmt::Display) -> Option<&Problem> {
        self.count += 1;
        if self.kept.len() >= LISTED && !self.keep_all {
            return None;
        }
        let why = why.to_string();
        self.kept.push(Problem { place, why });
        self.kept.last()
    }

    /// The count, and how to see those that are not kept.
    pub(crate) fn total(&self) -> String {
        let total = count(self.count);
        if self.count > self.kept.len() as u64 {
            format!("{total} (the first {LISTED} are listed, all with -o json)")
        } else {
            total
        }
    }
}

impl fmt::Display for Problems {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.total())?;
        self.kept.iter().try_for_each(|problem| write!(f, "\n  {problem}"))
    }
}
