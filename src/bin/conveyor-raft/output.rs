//! Printing to standard output.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::OnceLock;

use clap::{ArgMatches, Args, ValueEnum};
use indicatif::{ProgressBar, ProgressStyle};
use serde::Serialize;
use serde_json::Value;

use crate::failure::Failure;

// The flags of every command that reports. A doc comment here would become the help of commands.
#[derive(Debug, Args)]
pub(crate) struct FormatArgs {
    /// Output format
    #[arg(
        short,
        long,
        global = true,
        value_name = "FORMAT",
        default_value = "text"
    )]
    output: Format,

    /// The same as -o json
    #[arg(long, global = true)]
    json: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
enum Format {
    Text,
    Json,
    Yaml,
}

impl FormatArgs {
    /// Whether the output is for programs. [`document`] writes it as JSON or YAML.
    pub(crate) fn json(&self) -> bool {
        self.json || self.output != Format::Text
    }
}

static FORMAT: OnceLock<Format> = OnceLock::new();

/// Remembers the `--output` of whichever command runs.
pub(crate) fn choose_format(matches: &ArgMatches) {
    if let Some((_, command)) = matches.subcommand() {
        choose_format(command);
    } else if let Ok(Some(format)) = matches.try_get_one("output") {
        FORMAT.get_or_init(|| *format);
    }
}

/// Shows a value as JSON, or as a YAML document with `-o yaml`.
pub(crate) fn document(value: Value) -> impl fmt::Display {
    fmt::from_fn(move |f| match FORMAT.get() {
        Some(Format::Yaml) => f.write_str(&crate::yaml::document(&value)),
        _ => fmt::Display::fmt(&value, f),
    })
}

/// For commands that ask before they act: a program cannot answer, so JSON needs a flag of the group `decided`.
pub(crate) fn json_needs_decision(arg: clap::Arg) -> clap::Arg {
    match arg.get_id().as_str() {
        "json" => arg.requires("decided"),
        "output" => (arg.requires_ifs([("json", "decided"), ("yaml", "decided")]))
            .help("Output format; json and yaml need --yes or --dry-run"),
        _ => arg,
    }
}

/// Clears the terminal.
pub(crate) const CLEAR: &str = "\x1b[H\x1b[2J";

/// Why standard output takes no more; empty if its reader closed the pipe.
static CLOSED: OnceLock<String> = OnceLock::new();

/// Prints a line to standard output. What went wrong is for [`finish`].
macro_rules! say {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        $crate::output::written(writeln!(std::io::stdout(), $($text)*));
    }};
}
pub(crate) use say;

/// Prints a line to standard error, and ignores errors.
macro_rules! note {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        let _ = writeln!(std::io::stderr(), $($text)*);
    }};
}
pub(crate) use note;

/// Takes the result of a write to standard output. Returns whether to continue writing.
pub(crate) fn written(result: io::Result<()>) -> bool {
    let Err(error) = result else {
        return true;
    };
    CLOSED.get_or_init(|| match error.kind() {
        io::ErrorKind::BrokenPipe => String::new(),
        _ => error.to_string(),
    });
    false
}

/// Whether standard output takes no more.
pub(crate) fn is_closed() -> bool {
    CLOSED.get().is_some()
}

/// Ends the output.
///
/// # Errors
/// If not everything could be written. A closed pipe, as behind `head`, is not an error.
pub(crate) fn finish() -> Result<(), Failure> {
    written(io::stdout().flush());
    match CLOSED.get() {
        Some(why) if !why.is_empty() => Err(Failure::new(format!(
            "cannot write to standard output: {why}"
        ))),
        _ => Ok(()),
    }
}

/// A progress bar on standard error. Without a known size, or without a terminal, it is hidden.
pub(crate) fn progress_bar(size: Option<u64>, template: &str) -> ProgressBar {
    let size = size.filter(|_| io::stderr().is_terminal());
    let bar = size.map_or_else(ProgressBar::hidden, ProgressBar::new);
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// Asks for the answer `yes` on the terminal.
///
/// # Errors
/// If standard input is not a terminal.
pub(crate) fn confirm(question: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::new(
            "standard input is not a terminal: give --yes to confirm; nothing was changed",
        ));
    }
    eprint!("{question}");
    let mut answer = String::new();
    io::stdin().read_line(&mut answer)?;
    Ok(answer.trim() == "yes")
}

/// A [`document`] without null and empty fields.
pub(crate) fn json(value: &impl Serialize) -> Result<String, Failure> {
    Ok(document(prune(serde_json::to_value(value)?)).to_string())
}

fn prune(value: Value) -> Value {
    let is_set = |value: &Value| match value {
        Value::Null => false,
        Value::Array(items) => !items.is_empty(),
        Value::Object(fields) => !fields.is_empty(),
        _ => true,
    };
    match value {
        Value::Object(fields) => {
            let fields = fields.into_iter().map(|(key, value)| (key, prune(value)));
            Value::Object(fields.filter(|(_, value)| is_set(value)).collect())
        }
        Value::Array(items) => Value::Array(items.into_iter().map(prune).collect()),
        value => value,
    }
}

/// A number with thousands separators: `1,234,567`.
pub(crate) fn count(number: u64) -> String {
    let digits = number.to_string();
    let mut out = String::with_capacity(digits.len() + digits.len() / 3);
    for (at, digit) in digits.chars().enumerate() {
        if at > 0 && (digits.len() - at).is_multiple_of(3) {
            out.push(',');
        }
        out.push(digit);
    }
    out
}

/// The columns that `text` takes on a terminal.
pub(crate) fn width_of(text: &str) -> usize {
    console::measure_text_width(text)
}

/// The width that `COLUMNS` gives, or that of the terminal. Output to a file or a pipe has no limit otherwise.
pub(crate) fn terminal_width() -> Option<usize> {
    let given = std::env::var("COLUMNS").ok().and_then(|it| it.parse().ok());
    let measured = || console::Term::stdout().size_checked();
    (given.filter(|width| *width > 0)).or_else(|| measured().map(|(_, width)| width.into()))
}

/// Escapes control characters: ids come from clients, and must not steer the operator's terminal.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for char in text.chars() {
        match char.is_control() {
            true => shown.extend(char.escape_default()),
            false => shown.push(char),
        }
    }
    shown
}

/// The spaces between two columns.
const GAP: usize = 2;
/// No column is shortened below this width.
const NARROWEST: usize = 11;

/// A [`table`] that fits `width` if it can, with `-` in empty cells.
///
/// The widest columns are shortened first. The first column comes last, since its ids are copied into other commands.
/// Numbers are never shortened.
pub(crate) fn fitted_table<const N: usize>(
    titles: [&str; N],
    mut rows: Vec<[String; N]>,
    width: Option<usize>,
) -> String {
    let (mut widths, mut least) = (
        titles.map(width_of),
        titles.map(|it| width_of(it).max(NARROWEST)),
    );
    for row in &mut rows {
        for (at, cell) in row.iter_mut().enumerate() {
            *cell = if cell.is_empty() {
                "-".to_owned()
            } else {
                printable(cell)
            };
            widths[at] = widths[at].max(width_of(cell));
            if cell.bytes().all(|it| it.is_ascii_digit()) {
                least[at] = least[at].max(cell.len());
            }
        }
    }
    while width.is_some_and(|width| widths.iter().sum::<usize>() + GAP * (N - 1) > width) {
        let shrinkable = (0..N).filter(|at| widths[*at] > least[*at]);
        let Some(at) = shrinkable.max_by_key(|at| (*at > 0, widths[*at])) else {
            break;
        };
        widths[at] -= 1;
    }
    for row in &mut rows {
        for (cell, width) in row.iter_mut().zip(widths) {
            if width_of(cell) > width {
                *cell = without_middle(cell, width);
            }
        }
    }
    table(titles, &rows)
}

/// Replaces the middle of `text` by dots, so that it takes at most `width`. The names of pods differ at their end.
fn without_middle(text: &str, width: usize) -> String {
    let fitting = |chars: &mut dyn Iterator<Item = char>, mut room: usize| -> Vec<char> {
        let fits = |char: &char| {
            let left = room.checked_sub(width_of(char.encode_utf8(&mut [0; 4])));
            left.inspect(|left| room = *left).is_some()
        };
        chars.take_while(fits).collect()
    };
    let room = width - "...".len();
    let head = fitting(&mut text.chars(), room.div_ceil(2));
    let tail = fitting(&mut text.chars().rev(), room / 2);
    (head
        .into_iter()
        .chain(['.'; 3])
        .chain(tail.into_iter().rev()))
    .collect()
}

/// Aligned columns under their titles, without trailing spaces.
pub(crate) fn table<const N: usize>(titles: [&str; N], rows: &[[String; N]]) -> String {
    let titles = titles.map(str::to_owned);
    let lines = || std::iter::once(&titles).chain(rows);
    let mut widths = [0; N];
    for line in lines() {
        for (width, cell) in widths.iter_mut().zip(line) {
            *width = width_of(cell).max(*width);
        }
    }
    let mut text = String::new();
    for line in lines() {
        for (cell, width) in line.iter().zip(widths) {
            text += cell;
            text += &" ".repeat(width - width_of(cell) + GAP);
        }
        text.truncate(text.trim_end().len());
        text.push('\n');
    }
    text
}

/// At most `limit` characters, the last of them dots if some are left out.
pub(crate) fn shortened(text: &str, limit: usize) -> String {
    match text.chars().nth(limit) {
        Some(_) => text.chars().take(limit - 3).chain(['.'; 3]).collect(),
        None => text.to_owned(),
    }
}

/// Unix time in milliseconds as an RFC 3339 timestamp.
pub(crate) fn time(ms: u64) -> String {
    let time = i64::try_from(ms).ok();
    let time = time.and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
    time.map_or_else(|| format!("{ms} ms"), |time| time.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn empty_fields_are_omitted_and_zeros_are_kept() {
        let value = serde_json::json!({
            "a": null, "b": [], "c": {"d": null}, "e": 0, "f": "", "g": [{"h": null}]
        });
        let pruned = json(&value).expect("json");
        assert_eq!(pruned, r#"{"e":0,"f":"","g":[{}]}"#);
    }

    #[test]
    fn numbers_have_separators() {
        let text: Vec<_> = [0, 999, 1_000, 26_201, 1_234_567].map(count).into();
        assert_eq!(text, ["0", "999", "1,000", "26,201", "1,234,567"]);
    }

    #[test]
    fn a_narrow_table_keeps_numbers_and_shortens_ids_last() {
        let row = [
            "shop/mask-7d9f8b6c5-x2x9z",
            "18446744073709551615",
            "源源源源源源源源源源",
            "",
        ];
        let fitted = |width| {
            let table = fitted_table(["A", "B", "C", "D"], vec![row.map(str::to_owned)], width);
            table.lines().nth(1).expect("a row").to_owned()
        };
        assert_eq!(fitted(None), row[..3].join("  ") + "  -");
        assert_eq!(
            fitted(Some(63)),
            "shop/mask-7d9f8b6c5-x2x9z  18446744073709551615  源源...源源  -"
        );
        assert_eq!(
            fitted(Some(52)),
            "shop/m...x2x9z  18446744073709551615  源源...源源  -"
        );
        assert_eq!(printable("a\u{1b}[2J\n"), "a\\u{1b}[2J\\n");
    }

    #[test]
    fn columns_fit_their_longest_cell() {
        let rows = [
            ["a".to_owned(), String::new()],
            ["long".to_owned(), "b".to_owned()],
        ];
        assert_eq!(table(["N", "WHAT"], &rows), "N     WHAT\na\nlong  b\n");
    }
}
