//! What the commands that show something have in common: their flags, tables and descriptions.

use std::collections::BTreeSet;

use clap::{Args, ValueEnum};
use serde::Serialize;

use crate::client::{Client, ClientArgs};
use crate::failure::Failure;
use crate::output::{self, note, say};

/// The width of the labels of a description.
const LABEL: usize = 13;

#[derive(Debug, Args)]
pub(super) struct ViewArgs {
    /// Do not shorten cells to fit the terminal
    #[arg(long)]
    wide: bool,

    #[command(flatten)]
    client: ClientArgs,
}

pub(super) struct View {
    pub(super) client: Client,
    /// The columns that a line may take; `None` for any number.
    pub(super) width: Option<usize>,
}

impl View {
    pub(super) fn new(args: ViewArgs) -> Result<Self, Failure> {
        Ok(Self {
            client: Client::new(args.client)?,
            width: output::terminal_width().filter(|_| !args.wide),
        })
    }

    /// Prints records as a JSON array or as a table. `what` names them if there are none.
    pub(super) fn list<T: Serialize, const N: usize>(
        &self,
        what: &str,
        records: &[T],
        titles: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<(), Failure> {
        self.client.print(&records, |records| match records {
            [] => note!("no {what} found"),
            _ => self.table(titles, records.iter().map(row)),
        })
    }

    pub(super) fn table<const N: usize>(
        &self,
        titles: [&str; N],
        rows: impl IntoIterator<Item = [String; N]>,
    ) {
        let table = output::fitted_table(titles, rows.into_iter().collect(), self.width);
        say!("{}", table.trim_end());
    }

    /// Prints a line of a description, unless the value is empty.
    pub(super) fn field(&self, label: &str, value: &str) {
        if !value.is_empty() {
            let label = format!("{:LABEL$}", format!("{label}:"));
            say!("{}", wrapped(&label, &" ".repeat(LABEL), value, self.width));
        }
    }
}

/// Breaks `text` between words. Its first line begins with `first`, and the others with `rest`.
pub(super) fn wrapped(first: &str, rest: &str, text: &str, width: Option<usize>) -> String {
    let (mut lines, mut line, mut is_empty) = (String::new(), first.to_owned(), true);
    for word in output::printable(text).split(' ') {
        let needed = output::width_of(&line) + 1 + output::width_of(word);
        if !is_empty && width.is_some_and(|width| needed > width) {
            lines += &std::mem::replace(&mut line, rest.to_owned());
            lines.push('\n');
        } else if !is_empty {
            line.push(' ');
        }
        line += word;
        is_empty = false;
    }
    lines + &line
}

/// The name of a value on the command line.
pub(super) fn word(value: &impl ValueEnum) -> String {
    let value = value.to_possible_value();
    value.map_or_else(String::new, |value| value.get_name().to_owned())
}

/// Whether a filter that may be given several times lets `value` pass. An empty one lets all pass.
pub(super) fn passes<T: PartialEq>(filter: &[T], value: &T) -> bool {
    filter.is_empty() || filter.contains(value)
}

/// Whether `id` contains `part`, in any letter case.
pub(super) fn contains(id: &str, part: Option<&str>) -> bool {
    part.is_none_or(|part| id.to_lowercase().contains(&part.to_lowercase()))
}

/// A duration in its largest whole unit, such as `45s` or `3h`.
pub(super) fn age(ms: u64) -> String {
    match ms / 1000 {
        seconds @ 0..120 => format!("{seconds}s"),
        seconds @ 120..7_200 => format!("{}m", seconds / 60),
        seconds @ 7_200..172_800 => format!("{}h", seconds / 3_600),
        seconds => format!("{}d", seconds / 86_400),
    }
}

/// Partitions with runs as ranges, such as `0-3,7`.
pub(super) fn ranges(partitions: &[u32]) -> String {
    let sorted = Vec::from_iter(partitions.iter().copied().collect::<BTreeSet<_>>());
    let runs = sorted.chunk_by(|a, b| a + 1 == *b).map(|run| match run {
        [first, .., last] => format!("{first}-{last}"),
        one => one[0].to_string(),
    });
    runs.collect::<Vec<_>>().join(",")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_text_is_broken_between_words() {
        let text = "one two a-word-that-is-too-long end";
        assert_eq!(
            wrapped("> ", "  ", text, Some(9)),
            "> one two\n  a-word-that-is-too-long\n  end"
        );
        assert_eq!(wrapped("> ", "  ", text, None), format!("> {text}"));
    }

    #[test]
    fn ages_and_partitions_are_short() {
        let ages = [999, 119_000, 120_000, 7_200_000, 172_800_000].map(age);
        assert_eq!(ages, ["0s", "119s", "2m", "2h", "2d"]);
        assert_eq!(ranges(&[7, 0, 1, 2, u32::MAX]), "0-2,7,4294967295");
    }
}
