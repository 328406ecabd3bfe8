//! The one reader of what people hand to the program: commands, lists for `import`, manifests, settings.

mod problems;
mod unique_keys;
mod values;

use std::fs::File;
use std::io::{self, Read, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::{fmt, iter};

use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::commands::output::note;
use crate::config::limits::MAX_LARGE_COMMAND;
use crate::router::json::{self, Line};
use crate::server::failure::{Context, Failure};
use crate::text;

pub(crate) use problems::Problems;
use text::{Bytes, NOT_UTF8, unreadable};
#[cfg(feature = "cli")]
pub(crate) use text::{pasted_character, read_text};
use unique_keys::AnyValue;
pub(crate) use values::Shape;
use values::Values;

/// The longest line or value. JSON may need several characters for each byte of the largest command.
const MAX_VALUE: u64 = 5 * MAX_LARGE_COMMAND as u64;
/// Commands parsed ahead.
const AHEAD: usize = 1024;

/// Where a value begins, counted from 1.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub(crate) struct Place {
    line: u64,
    /// The position in an array, whose items may all be on one line.
    item: Option<u64>,
}

impl Place {
    pub(crate) fn at_line(line: u64) -> Self {
        Self { line, item: None }
    }
}

impl fmt::Display for Place {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "line {}", self.line)?;
        self.item.map_or(Ok(()), |item| write!(f, ", item {item}"))
    }
}

/// A value of the input.
#[derive(Debug)]
pub(crate) struct Item<T = Line> {
    pub(crate) place: Place,
    /// Bytes of the file that were read so far.
    pub(crate) position: u64,
    /// The value, or why it is invalid.
    pub(crate) value: Result<T, String>,
}

/// An input, with the size of its file.
pub(crate) struct Source {
    pub(crate) items: Box<dyn Iterator<Item = Item<Value>> + Send>,
    pub(crate) size: Option<u64>,
}

impl Source {
    /// Opens a file, or standard input for `-`. A regular file is read through first, so that nothing of an unreadable
    /// one is applied; a pipe is taken as it comes.
    pub(crate) fn open(path: &Path) -> Result<Self, Failure> {
        Self::open_as(path, Shape::Object)
    }

    /// As [`open`](Self::open), for values of any shape.
    pub(crate) fn open_as(path: &Path, shape: Shape) -> Result<Self, Failure> {
        let of_file = |file| Self::of_file(file, shape);
        if path == Path::new("-") {
            let file = io::stdin().as_fd().try_clone_to_owned().map(File::from);
            return file.and_then(of_file).context("cannot read standard input");
        }
        File::open(path).and_then(of_file).context(format!("cannot read {}", path.display()))
    }

    /// Reads what a command has printed with `-o json` or `-o yaml`, from a file or from standard input for `-`.
    #[cfg(feature = "cli")]
    pub(crate) fn saved(path: &Path) -> Result<Self, Failure> {
        let file: Bytes = if path == Path::new("-") { Box::new(io::stdin()) } else { Box::new(File::open(path)?) };
        let mut bytes = Vec::new();
        text::decode(file)?.read_to_end(&mut bytes)?;
        // No line of JSON looks like the start of a YAML document or list item.
        let mut lines = bytes.split(|byte| *byte == b'\n').map(<[u8]>::trim_ascii);
        if lines.any(|line| line == b"---" || line.starts_with(b"- ")) {
            bytes = serde_json::to_vec(&serde_yaml_ng::from_slice::<Value>(&bytes)?)?;
        }
        Ok(Self { items: Box::new(items(Box::new(io::Cursor::new(bytes)), Shape::Object)), size: None })
    }

    fn of_file(mut file: File, shape: Shape) -> io::Result<Self> {
        let metadata = file.metadata()?;
        if metadata.is_dir() {
            return Err(io::ErrorKind::IsADirectory.into());
        }
        if metadata.is_file() {
            let start = file.stream_position()?;
            check(Box::new(file.try_clone()?), shape)?;
            file.seek(SeekFrom::Start(start))?;
        }
        Ok(Self { items: Box::new(items(Box::new(file), shape)), size: metadata.is_file().then_some(metadata.len()) })
    }

    /// Commands from the command line; each argument counts as a line.
    pub(crate) fn of_arguments(arguments: Vec<String>, shape: Shape) -> Self {
        let each = (1..).zip(arguments).flat_map(move |(line, text)| {
            items_of_argument(&text, shape).into_iter().map(move |mut item| {
                item.place.line = line;
                item
            })
        });
        Self { items: Box::new(each), size: None }
    }

    /// Reads commands on a separate thread, since a pipe may block for ever. It does not read beyond a large command
    /// until that was taken, or a file of them would be in memory at once.
    pub(crate) fn spawn<T: Send + 'static>(
        self,
        parse: fn(Value) -> Result<T, String>,
        is_large: fn(&T) -> bool,
    ) -> Result<mpsc::Receiver<Item<T>>, Failure> {
        let (send, receive) = mpsc::channel(AHEAD);
        let mut commands = self.items.map(move |item| Item {
            place: item.place,
            position: item.position,
            value: item.value.and_then(parse),
        });

        let runtime = tokio::runtime::Handle::current();
        let pass_on = move |item: Item<T>| {
            let must_wait = item.value.as_ref().is_ok_and(is_large);
            send.blocking_send(item).is_ok() && (!must_wait || runtime.block_on(send.reserve_many(AHEAD)).is_ok())
        };

        std::thread::Builder::new()
            .name("input".to_owned())
            .spawn(move || commands.all(pass_on))
            .context("cannot start a thread")?;
        Ok(receive)
    }
}

pub(crate) fn router_command(value: Value) -> Result<Line, String> {
    json::parse(value).map_err(|error| error.to_string())
}

/// Parses a single value, such as a query, in which no key may be repeated.
pub(crate) fn single_value(text: &str) -> serde_json::Result<Value> {
    serde_json::from_str(text).map(|AnyValue(value)| value)
}

/// Reads an argument as a file would be read. It gives at least one item.
fn items_of_argument(text: &str, shape: Shape) -> Vec<Item<Value>> {
    const LINE_ENDS: [char; 2] = ['\n', '\r'];
    let invalid = |why| Item { place: Place::at_line(1), position: 0, value: Err(why) };

    // The text of a file from Windows may have a byte-order mark or Ctrl-Z.
    let bare = text.trim_matches(|c: char| c.is_whitespace() || matches!(c, '\u{feff}' | '\u{1a}'));
    // Valid JSON has no line end within a string. On a single line, it needs no indentation.
    let text = match serde_json::from_str::<IgnoredAny>(bare.trim_end_matches(',')) {
        Ok(_) => text.replace(LINE_ENDS, " "),
        Err(_) => text.to_owned(),
    };

    let has_lines = text.trim().contains(LINE_ENDS);
    let all: Vec<_> = items(Box::new(io::Cursor::new(text)), shape).collect();
    match all.iter().find_map(|item| item.value.as_ref().err()) {
        None if all.is_empty() => vec![invalid("the argument has no command".to_owned())],
        // The other lines may be a text that was pasted into a string, and must not pass for commands.
        Some(why) if has_lines => vec![invalid(format!(
            "{why}; nothing of this argument is proposed (within a string, write a line end as \\n)"
        ))],
        _ => all,
    }
}

/// Finds what is wrong with a file as a whole, rather than with one of its lines.
fn check(bytes: Bytes, shape: Shape) -> io::Result<()> {
    let mut values = Values::new(text::decode(bytes)?, shape);
    let mut first_error = None;
    let mut has_json = false;
    loop {
        match values.next_value() {
            Err(error) => return Err(unreadable(format!("line {}: {error}", values.line))),
            Ok(Some((place, Err(why)))) if why == NOT_UTF8 => {
                return Err(unreadable(format!("{place}: {why}")));
            }
            Ok(Some((place, Err(why)))) => _ = first_error.get_or_insert((place, why)),
            Ok(Some((_, Ok(_)))) => has_json = true,
            Ok(None) => break,
        }
    }

    match first_error.filter(|_| !has_json) {
        Some((place, why)) => Err(unreadable(format!(
            "no line of it is valid ({place}: {why}): write JSON objects, as in the examples of --help"
        ))),
        None if has_json => Ok(()),
        None => {
            note!("note: the input is empty");
            Ok(())
        }
    }
}

/// Reads nothing before it is asked. An error that ends the input is its last item.
fn items(bytes: Bytes, shape: Shape) -> impl Iterator<Item = Item<Value>> + Send {
    let position = Arc::new(AtomicU64::new(0));
    let counted = Box::new(Counted(bytes, Arc::clone(&position)));
    let last = |line, error| {
        let why = format!("{error} (the rest of the input is not read)");
        (Place::at_line(line), Err(why))
    };

    let parsed = iter::once_with(|| text::decode(counted)).flat_map(move |text| {
        let mut rest = Some(text.map(|text| Values::new(text, shape)));
        iter::from_fn(move || match rest.take()? {
            Err(error) => Some(last(1, error)),
            Ok(mut values) => match values.next_value() {
                Err(error) => Some(last(values.line, error)),
                Ok(next) => {
                    rest = Some(Ok(values));
                    next
                }
            },
        })
    });
    parsed.map(move |(place, value)| Item { place, position: position.load(Ordering::Relaxed), value })
}

/// Counts bytes before they are decoded, for a progress bar.
struct Counted(Bytes, Arc<AtomicU64>);

impl Read for Counted {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.0.read(out)?;
        self.1.fetch_add(read as u64, Ordering::Relaxed);
        Ok(read)
    }
}

#[cfg(test)]
mod tests;
