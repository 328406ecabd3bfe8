//! Reads the JSON that people hand to the program: commands, and lists for other commands.

mod problems;
mod unique_keys;
mod values;

use std::fmt;
use std::fs::File;
use std::io::{self, Cursor, Seek, SeekFrom};
use std::os::fd::AsFd;
use std::path::Path;

use indicatif::ProgressBar;
use serde::Serialize;
use serde_json::Value;
use tokio::sync::mpsc;

use crate::commands::output::{self, note};
use crate::server::failure::{Context, Failure};
use crate::text::{Bytes, unreadable};

pub(crate) use problems::Problems;
use unique_keys::AnyValue;
pub(crate) use values::Shape;
use values::split;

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
pub(crate) struct Item<T> {
    pub(crate) place: Place,
    /// The value, or why it is invalid.
    pub(crate) value: Result<T, String>,
}

/// Takes an item, and returns whether it wants more.
type Take<'a> = &'a mut dyn FnMut(Item<Value>) -> bool;

/// An input, of which nothing is handed on before it is asked.
pub(crate) struct Source {
    read: Box<dyn FnOnce(Take<'_>) + Send>,
    /// Shows how much of a regular file has been read.
    pub(crate) bar: ProgressBar,
}

impl Source {
    /// Opens a file, or standard input for `-`. A regular file is read through first, so that nothing of an unreadable
    /// one is applied; a pipe is taken as it comes.
    pub(crate) fn open(path: &Path, shape: Shape) -> Result<Self, Failure> {
        let name = if path == Path::new("-") { Path::new("standard input") } else { path };
        open(path).and_then(|file| Self::of_file(file, shape)).context(format!("cannot read {}", name.display()))
    }

    /// Reads what a command has printed with `-o json` or `-o yaml`, from a file or from standard input for `-`.
    #[cfg(feature = "cli")]
    pub(crate) fn saved(path: &Path) -> Result<Self, Failure> {
        let mut text = crate::text::Lines::new(Box::new(open(path)?))?.join(usize::MAX)?;
        // No line of JSON looks like the start of a YAML document or list item.
        if text.lines().map(str::trim).any(|line| line == "---" || line.starts_with("- ")) {
            // The default budget ends at a million values, and a list of offsets may have more. Names such as `no`,
            // `089` and `2024_01` stay text, also if another program has written them without quotes.
            let options = serde_saphyr::options! {
                budget: None,
                strict_booleans: true,
                leading_zero_numbers_as_strings: true,
                allow_numeric_underscores: false,
                lowercase_radix_prefixes_only: true,
                with_snippet: false,
            };
            text = serde_saphyr::from_str_with_options::<Value>(&text, options)?.to_string();
        }
        Ok(Self::of_bytes(Box::new(Cursor::new(text)), Shape::Object, ProgressBar::hidden()))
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

        let size = metadata.is_file().then_some(metadata.len());
        let bar = output::progress_bar(size, "{bar:30} {percent}%  {elapsed}, {eta} left");
        Ok(Self::of_bytes(Box::new(bar.wrap_read(file)), shape, bar))
    }

    /// An error that ends the input is its last item.
    fn of_bytes(bytes: Bytes, shape: Shape, bar: ProgressBar) -> Self {
        let read = move |take: Take<'_>| {
            let ended = split(bytes, shape, &mut |place, value| take(Item { place, value: Ok(value) }));
            if let Err((place, why)) = ended {
                take(Item { place, value: Err(format!("{why}; the rest of the input is not read")) });
            }
        };
        Self { read: Box::new(read), bar }
    }

    /// Commands from the command line; each argument counts as a line.
    pub(crate) fn of_arguments(arguments: Vec<String>, shape: Shape) -> Self {
        let read = move |take: Take<'_>| {
            (1..).zip(arguments).flat_map(|(line, text)| items_of_argument(line, text, shape)).all(take);
        };
        Self { read: Box::new(read), bar: ProgressBar::hidden() }
    }

    /// All items at once.
    pub(crate) fn items(self) -> Vec<Item<Value>> {
        let mut all = Vec::new();
        (self.read)(&mut |item| {
            all.push(item);
            true
        });
        all
    }

    /// Reads commands on a separate thread, since a pipe may block for ever. It does not read beyond a large command
    /// until that was taken, or a file of them would be in memory at once.
    pub(crate) fn spawn<T: Send + 'static>(
        self,
        parse: fn(Value) -> Result<T, String>,
        is_large: fn(&T) -> bool,
    ) -> Result<mpsc::Receiver<Item<T>>, Failure> {
        let (send, receive) = mpsc::channel(AHEAD);
        let runtime = tokio::runtime::Handle::current();
        let mut pass_on = move |Item { place, value }: Item<Value>| {
            let value = value.and_then(parse);
            let must_wait = value.as_ref().is_ok_and(is_large);
            send.blocking_send(Item { place, value }).is_ok()
                && (!must_wait || runtime.block_on(send.reserve_many(AHEAD)).is_ok())
        };

        let read = self.read;
        let thread = std::thread::Builder::new().name("input".to_owned());
        thread.spawn(move || read(&mut pass_on)).context("cannot start a thread")?;
        Ok(receive)
    }
}

/// Parses a single value, such as a query, in which no key may be repeated.
pub(crate) fn single_value(text: &str) -> serde_json::Result<Value> {
    serde_json::from_str(text).map(|AnyValue(value)| value)
}

fn open(path: &Path) -> io::Result<File> {
    if path == Path::new("-") { io::stdin().as_fd().try_clone_to_owned().map(File::from) } else { File::open(path) }
}

/// Reads an argument as a regular file would be read. It gives at least one item.
fn items_of_argument(line: u64, text: String, shape: Shape) -> Vec<Item<Value>> {
    let mut all = Vec::new();
    let ended = split(Box::new(Cursor::new(text)), shape, &mut |place, value| {
        all.push(Item { place: Place { line, ..place }, value: Ok(value) });
        true
    });

    let why = match ended {
        Ok(()) if !all.is_empty() => return all,
        Ok(()) => "the argument has no command".to_owned(),
        Err((_, why)) => format!("{why}; nothing of this argument is proposed"),
    };
    vec![Item { place: Place::at_line(line), value: Err(why) }]
}

/// Refuses broken JSON before anything is applied, since later commands may depend on the broken one.
fn check(bytes: Bytes, shape: Shape) -> io::Result<()> {
    let mut is_empty = true;
    let ended = split(bytes, shape, &mut |_, _| {
        is_empty = false;
        true
    });

    ended.map_err(|(place, why)| unreadable(format!("{place}: {why}")))?;
    if is_empty {
        note!("note: the input is empty");
    }
    Ok(())
}

#[cfg(test)]
mod tests;
