//! Markdown tables, and the numbers in them.

use std::fmt::{self, Display};

/// Rows of cells, starting with the heading.
pub(crate) struct Table(Vec<Vec<String>>);

impl Table {
    pub(crate) fn of_pairs(heading: [&str; 2], rows: impl IntoIterator<Item = (impl Into<String>, String)>) -> Self {
        let rows = rows.into_iter().map(|(name, value)| vec![name.into(), value]);
        Self::new(&heading, rows)
    }

    pub(crate) fn new(heading: &[&str], rows: impl Iterator<Item = Vec<String>>) -> Self {
        let heading = heading.iter().map(|title| (*title).to_owned()).collect();
        Self(std::iter::once(heading).chain(rows).collect())
    }
}

impl Display for Table {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (nth, row) in self.0.iter().enumerate() {
            writeln!(out, "| {} |", row.join(" | "))?;
            if nth == 0 {
                writeln!(out, "{}|", "|---".repeat(row.len()))?;
            }
        }
        Ok(())
    }
}

pub(crate) fn thousands(number: f64) -> String {
    match number.round() as u64 {
        small @ ..1000 => small.to_string(),
        large => format!("{},{:03}", thousands((large / 1000) as f64), large % 1000),
    }
}
