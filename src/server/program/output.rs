//! Printing to standard output.

use std::fmt;
use std::io::{self, IsTerminal as _, Write as _};
use std::sync::OnceLock;

use clap::{ArgMatches, Args, ValueEnum};
use serde::Serialize;
use serde_json::Value;

use crate::server::failure::Failure;

// The flags of every command that reports. A doc comment here would become the help of commands.
#[derive(Debug, Args)]
pub(crate) struct FormatArgs {
    /// Output format
    #[arg(short, long, global = true, value_name = "FORMAT", default_value = "text")]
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
        Some(Format::Yaml) => f.write_str(&super::yaml::document(&value)),
        _ => fmt::Display::fmt(&value, f),
    })
}

/// For commands that ask before they act: a program cannot answer, so JSON needs a flag of the group `decided`.
pub(crate) fn json_needs_decision(arg: clap::Arg) -> clap::Arg {
    match arg.get_id().as_str() {
        "json" => arg.requires("decided"),
        "output" => arg
            .requires_ifs([("json", "decided"), ("yaml", "decided")])
            .help("Output format; json and yaml need --yes or --dry-run"),
        _ => arg,
    }
}

/// Why standard output takes no more; empty if its reader closed the pipe.
static CLOSED: OnceLock<String> = OnceLock::new();

/// Prints a line to standard output. What went wrong is for [`finish`].
macro_rules! say {
    ($($text:tt)*) => {{
        use std::io::Write as _;
        $crate::server::program::output::written(writeln!(std::io::stdout(), $($text)*));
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
#[cfg(feature = "commands")]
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
        Some(why) if !why.is_empty() => Err(Failure::new(format!("cannot write to standard output: {why}"))),
        _ => Ok(()),
    }
}

/// Asks for the answer `yes` on the terminal.
///
/// # Errors
/// If standard input is not a terminal.
pub(crate) fn confirm(question: &str) -> Result<bool, Failure> {
    if !io::stdin().is_terminal() {
        return Err(Failure::new("standard input is not a terminal: give --yes to confirm; nothing was changed"));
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

/// Removes null and empty fields.
pub(crate) fn prune(value: Value) -> Value {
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

/// A digest of 32 hexadecimal digits for people: "none" if the state has no digest, since equal zeros prove nothing.
/// The first four digits may be the tag of a version.
pub(crate) fn digest(hex: &str) -> &str {
    let is_none = hex.len() == 32 && hex.bytes().skip(4).all(|digit| digit == b'0');
    if is_none { "none" } else { hex }
}

/// Unix time in milliseconds as an RFC 3339 timestamp.
pub(crate) fn time(ms: u64) -> String {
    let time = i64::try_from(ms).ok().and_then(|ms| jiff::Timestamp::from_millisecond(ms).ok());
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
    fn a_digest_of_zeros_is_none_also_after_a_version() {
        for (number, is_none) in [(0, true), (0xffff << 112, true), (1, false), (1_u128 << 111, false)] {
            let digits = format!("{number:032x}");
            assert_eq!(digest(&digits), if is_none { "none" } else { &digits });
        }
    }

    #[test]
    fn numbers_have_separators() {
        let text: Vec<_> = [0, 999, 1_000, 26_201, 1_234_567].map(count).into();
        assert_eq!(text, ["0", "999", "1,000", "26,201", "1,234,567"]);
    }
}
