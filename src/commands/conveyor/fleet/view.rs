//! What the commands that show something have in common: their flags, tables and descriptions.

use std::cell::RefCell;
use std::collections::BTreeSet;
use std::io::{self, IsTerminal as _, Write as _};
use std::time::{Duration, Instant};

use clap::{Args, ValueEnum};
use jiff::Timestamp;
use serde::Serialize;
use serde_json::Value;

use crate::commands::client::{Client, ClientArgs};
use crate::commands::output::{self, note, say, wrapped};
use crate::server::failure::{Exit, Failure};

/// The width of the labels of a description.
const LABEL: usize = 13;
/// The shortest pause between two reads of `--watch`.
const POLL: Duration = Duration::from_secs(1);

#[derive(Debug, Args)]
pub(super) struct ViewArgs {
    /// Do not shorten cells to fit the terminal
    #[arg(long)]
    wide: bool,

    /// Show it again whenever it changes, until Ctrl-C
    #[arg(short, long)]
    watch: bool,

    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
pub(super) struct ListViewArgs {
    /// List all namespaces, which is the default
    #[arg(short = 'A', long)]
    pub(super) all_namespaces: bool,

    #[command(flatten)]
    pub(super) view: ViewArgs,
}

pub(super) struct View {
    pub(super) client: Client,
    /// The columns that a line may take; `None` for any number.
    pub(super) width: Option<usize>,
    watch: bool,
    /// What `--watch` printed last.
    printed: RefCell<Value>,
}

impl View {
    pub(super) fn new(args: ViewArgs) -> Result<Self, Failure> {
        Ok(Self {
            client: Client::new(args.client)?,
            width: output::terminal_width().filter(|_| !args.wide),
            watch: args.watch,
            printed: RefCell::default(),
        })
    }

    /// Runs `show` once, or with `--watch` until Ctrl-C. A watch that has begun outlasts elections and restarts.
    pub(super) async fn run(&self, show: impl AsyncFn() -> Result<(), Failure>) -> Result<(), Failure> {
        show().await?;
        if !self.watch {
            return Ok(());
        }

        let watch = async {
            let mut pause = POLL;
            let mut is_failing = false;
            while !output::is_closed() {
                tokio::time::sleep(pause).await;
                let began = Instant::now();
                (pause, is_failing) = match show().await {
                    // Long lists are read less often, so that a forgotten watch does not keep a node busy.
                    Ok(()) => ((4 * began.elapsed()).clamp(POLL, 10 * POLL), false),
                    Err(failure) if failure.exit() != Exit::Unavailable => return Err(failure),
                    Err(failure) => {
                        if !is_failing {
                            note!("warning: {failure}; trying again");
                            self.printed.take();
                        }
                        (POLL, true)
                    }
                };
            }
            Ok(())
        };

        tokio::select! {
            ended = watch => ended,
            _ = tokio::signal::ctrl_c() => Ok(()),
        }
    }

    /// Prints a value as JSON or by `text`. A watch redraws a terminal, and gives other outputs only what is new.
    pub(super) fn print<T: Serialize>(&self, value: &T, text: impl FnOnce(&T)) -> Result<(), Failure> {
        let is_text = !self.client.json;
        if self.watch && is_text && io::stdout().is_terminal() {
            output::written(write!(io::stdout(), "{}", output::CLEAR).and(io::stdout().flush()));
        } else if self.watch {
            let before = self.printed.replace(without_clock(serde_json::to_value(value)?));
            if before == *self.printed.borrow() {
                return Ok(());
            }
            if is_text && !before.is_null() {
                say!("");
            }
        }
        self.client.print(value, text)
    }

    /// Prints records as a JSON array or as a table. `what` names them if there are none.
    pub(super) fn list<T: Serialize, const N: usize>(
        &self,
        what: &str,
        records: &[T],
        titles: [&str; N],
        row: impl Fn(&T) -> [String; N],
    ) -> Result<(), Failure> {
        self.print(&records, |records| match records {
            [] => note!("no {what} found"),
            _ => self.table(titles, records.iter().map(row)),
        })
    }

    pub(super) fn table<const N: usize>(&self, titles: [&str; N], rows: impl IntoIterator<Item = [String; N]>) {
        let table = fitted(titles, rows.into_iter().collect(), self.width, Timestamp::now());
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

/// Leaves out the time since a sidecar's last heartbeat, which differs at every read.
fn without_clock(value: Value) -> Value {
    match value {
        Value::Array(records) => records.into_iter().map(without_clock).collect(),
        Value::Object(fields) => fields.into_iter().filter(|(name, _)| name != "silent_ms").collect(),
        other => other,
    }
}

/// A table whose column `TIME` becomes `AGE` if it is too wide, since a shortened timestamp says nothing.
fn fitted<const N: usize>(
    mut titles: [&str; N],
    mut rows: Vec<[String; N]>,
    width: Option<usize>,
    now: Timestamp,
) -> String {
    if let Some((at, width)) = titles.iter().position(|title| *title == "TIME").zip(width) {
        let whole = output::fitted_table(titles, rows.clone(), None);
        if whole.lines().all(|line| output::width_of(line) <= width) {
            return whole;
        }

        titles[at] = "AGE";
        for row in &mut rows {
            if let Ok(time) = row[at].parse::<Timestamp>() {
                let ms = now.as_millisecond() - time.as_millisecond();
                let sign = if ms <= -1000 { "-" } else { "" };
                row[at] = format!("{sign}{}", age(ms.unsigned_abs()));
            }
        }
    }

    output::fitted_table(titles, rows, width)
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
    fn a_narrow_table_shows_ages() {
        let times = ["1969-12-31T21:00:00Z", "1970-01-01T00:05:00Z", ""];
        let rows = times.map(|time| ["a", time].map(str::to_owned));
        let table = |width| fitted(["ID", "TIME"], rows.to_vec(), Some(width), Timestamp::UNIX_EPOCH);
        assert!(table(24).contains(times[0]));
        assert_eq!(table(23), "ID  AGE\na   3h\na   -5m\na   -\n");
    }

    #[test]
    fn ages_and_partitions_are_short() {
        let ages = [999, 119_000, 120_000, 7_200_000, 172_800_000].map(age);
        assert_eq!(ages, ["0s", "119s", "2m", "2h", "2d"]);
        assert_eq!(ranges(&[7, 0, 1, 2, u32::MAX]), "0-2,7,4294967295");
    }
}
