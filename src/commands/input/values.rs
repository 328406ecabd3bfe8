//! Splits text into JSON values: one a line, over several lines each, or in an array.
//!
//! A syntax error in a value of one line costs that line. Elsewhere it ends the input: the start of the next value
//! would be a guess, and a part of a command could be taken for a command.

use std::io::{self, BufRead, BufReader, Read};

use serde::Deserialize;
use serde_json::Value;

use super::text::{Bytes, NOT_UTF8, as_text};
use super::unique_keys::{AnyValue, Outermost};
use super::{MAX_VALUE, Place, unreadable};

/// A value, or why its line has none.
type Parsed = Result<Value, String>;

/// What a value of the input looks like.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Shape {
    /// An object or a string, so an array is always a list of values.
    Object,
    /// Any JSON value, since serde writes a tuple as an array. An array is a list of values only if it is empty or
    /// begins with an object or another array, and no value stands outside of a list before it.
    Any,
}

pub(super) struct Values {
    shape: Shape,
    text: BufReader<Bytes>,
    /// The line of the next byte.
    pub(super) line: u64,
    /// Blanks that were skipped since the last line end.
    indent: usize,
    /// Inside an array: its items so far.
    items: Option<u64>,
    /// Whether there was a value outside of arrays. From then on `[` begins no list: it may be a log message.
    has_lines: bool,
}

impl Values {
    pub(super) fn new(text: Bytes, shape: Shape) -> Self {
        Self { shape, text: BufReader::new(text), line: 1, indent: 0, items: None, has_lines: false }
    }

    /// Returns a value as soon as it is complete.
    ///
    /// # Errors
    /// If the text cannot be read beyond [`line`](Self::line).
    pub(super) fn next_value(&mut self) -> io::Result<Option<(Place, Parsed)>> {
        loop {
            let next = self.skip_blanks()?;
            let line = self.line;
            let item = self.items.map(|items| items + 1);
            let place = Place { line, item };
            match (next, item) {
                (None, None) => return Ok(None),
                (None, Some(_)) => {
                    return Err(unreadable("the array lacks its ]: is the file cut off?"));
                }
                (Some(b'['), None) if !self.has_lines => match self.begin_array()? {
                    Some(parsed) => {
                        self.has_lines |= parsed.is_ok();
                        return Ok(Some((place, parsed)));
                    }
                    None => continue,
                },
                (Some(b']'), Some(_)) => self.items = None,
                (Some(b','), _) => {}
                (Some(first @ (b'{' | b'"' | b'[')), Some(_)) if first != b'[' || self.shape == Shape::Any => {
                    self.items = item;
                    return Ok(Some((place, Ok(self.rest_of_value("", line)?))));
                }
                (Some(_), Some(_)) => {
                    return Err(unreadable("expected a JSON object or ] in the array"));
                }
                (Some(_), None) => match self.next_line("")? {
                    Some(parsed) => {
                        self.has_lines |= parsed.is_ok();
                        return Ok(Some((place, parsed)));
                    }
                    None => continue,
                },
            }
            self.text.consume(1);
        }
    }

    /// Takes a `[`. Returns the value that it begins, unless it begins a list of values.
    fn begin_array(&mut self) -> io::Result<Option<Parsed>> {
        let line = self.line;
        self.text.consume(1);
        if self.shape == Shape::Object || matches!(self.skip_blanks()?, None | Some(b'{' | b'[' | b']')) {
            self.items = Some(0);
            return Ok(None);
        }
        if self.line == line {
            return self.next_line("[");
        }
        Ok(Some(Ok(self.rest_of_value("[", line)?)))
    }

    /// Skips white space and comments, and shows the byte behind them.
    fn skip_blanks(&mut self) -> io::Result<Option<u8>> {
        loop {
            match self.text.fill_buf()?.first().copied() {
                Some(b'\n' | b'#') => {
                    self.text.skip_until(b'\n')?;
                    self.line += 1;
                    self.indent = 0;
                }
                Some(b' ' | b'\t') => {
                    self.text.consume(1);
                    self.indent += 1;
                }
                next => return Ok(next),
            }
        }
    }

    /// The value that begins in this line, if any. `start` has been taken from the line already.
    fn next_line(&mut self, start: &str) -> io::Result<Option<Parsed>> {
        let mut bytes = Vec::from(start);
        let mut limited = self.text.by_ref().take(MAX_VALUE);
        let read = limited.read_until(b'\n', &mut bytes)? as u64;
        let line = self.line;
        let indent = self.indent;
        self.line += 1;
        self.indent = 0;

        if read == MAX_VALUE && bytes.last() != Some(&b'\n') {
            self.text.skip_until(b'\n')?;
            let why = format!("the line is longer than {MAX_VALUE} bytes");
            return Ok(Some(Err(why)));
        }
        let Some(text) = as_text(&bytes) else {
            return Ok(Some(Err(NOT_UTF8.to_owned())));
        };

        // Files that were joined have byte-order marks inside, and by Windows' `copy` a Ctrl-Z at the end.
        let text = text.trim_matches(|character: char| character.is_whitespace() || "\u{feff}\x1a".contains(character));
        if text.is_empty() || ["#", "//", "```"].iter().any(|marker| text.starts_with(marker)) {
            return Ok(None);
        }

        let is_object = self.shape == Shape::Object || text.starts_with('{');
        let whole = text.trim_end_matches(',');
        let parsed = match self.shape {
            Shape::Object => serde_json::from_str(whole).map(|Outermost(value)| value),
            Shape::Any => serde_json::from_str(whole).map(|AnyValue(value)| value),
        };
        let error = match parsed {
            Ok(value) => return Ok(Some(Ok(value))),
            Err(error) => error,
        };

        // A serde command can contain others, and the lines that follow would be applied without it.
        let opens_more = self.shape == Shape::Any && opens_value(text);
        if error.is_data() && text.starts_with('{') && !opens_more {
            return Ok(Some(Err(cause(&error))));
        }
        // Unlike a line that was cut off, a value that continues does so further in, or after a bracket alone.
        if error.is_eof()
            && text.starts_with(if is_object { '{' } else { '[' })
            && let Some(next) = self.skip_blanks()?
            && (self.indent > indent
                || next == b'}'
                || (text == "{" && next == b'"')
                || (!is_object && (next == b']' || text == "[")))
        {
            return Ok(Some(Ok(self.rest_of_value(&format!("{text}\n"), line)?)));
        }

        let why = cause(&error);
        if opens_more {
            return Err(unreadable(format!(
                "the JSON value that begins in line {line} is invalid, cut off or not indented: {why}"
            )));
        }
        let column = indent + error.column();
        let cure = if text.contains(['\u{201c}', '\u{201d}']) { ": replace curly quotes by \"" } else { "" };
        let expected = if is_object { "a JSON object" } else { "JSON" };
        let why = format!("not {expected}: {why} at column {column}{cure}");
        Ok(Some(Err(why)))
    }

    /// Reads the object, array or string that begins with `start` in line `first`, and nothing behind it.
    fn rest_of_value(&mut self, start: &str, first: u64) -> io::Result<Value> {
        let shape = self.shape;
        let mut text = start.as_bytes().chain(self).take(MAX_VALUE);
        let mut parser = serde_json::Deserializer::from_reader(&mut text);
        let value = match shape {
            Shape::Object => Outermost::deserialize(&mut parser).map(|Outermost(value)| value),
            Shape::Any => AnyValue::deserialize(&mut parser).map(|AnyValue(value)| value),
        };

        value.map_err(|error| {
            let value = format!("the JSON value that begins in line {first}");
            unreadable(match cause(&error).as_str() {
                _ if error.is_io() => return error.into(),
                _ if text.limit() == 0 => format!("{value} is longer than {MAX_VALUE} bytes"),
                _ if error.is_eof() => format!("{value} has no end: is the file cut off?"),
                "invalid unicode code point" => NOT_UTF8.to_owned(),
                why => format!("{why}: correct {value}"),
            })
        })
    }
}

/// Counts the lines that the JSON parser takes.
impl Read for Values {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let read = self.text.read(out)?;
        for byte in &out[..read] {
            self.line += u64::from(*byte == b'\n');
        }
        Ok(read)
    }
}

/// Whether the next line could be a value inside the one that `text` begins. The line is not valid JSON, so its strings
/// and its comment are guesses: a quote may be missing, and a URL looks like a comment.
fn opens_value(text: &str) -> bool {
    let (syntax, ends_in_string) = without_strings_and_comment(text);
    if is_unclosed(&syntax, '[', ']') || text.ends_with([':', '[']) {
        return true;
    }
    // Weaker signs count only if the line has not closed what it has opened.
    let is_cut_off = ends_in_string || is_unclosed(text, '{', '}');
    is_cut_off && (syntax.trim_end().ends_with(':') || is_unclosed(text, '[', ']'))
}

fn is_unclosed(text: &str, open: char, close: char) -> bool {
    text.matches(open).count() > text.matches(close).count()
}

/// Returns a line with its strings emptied and its comment removed, and whether it ends inside a string.
fn without_strings_and_comment(text: &str) -> (String, bool) {
    let mut syntax = String::new();
    let mut is_in_string = false;
    let mut is_escaped = false;
    for character in text.chars() {
        match character {
            _ if is_escaped => is_escaped = false,
            '\\' if is_in_string => is_escaped = true,
            '"' => {
                is_in_string = !is_in_string;
                syntax.push(character);
            }
            _ if is_in_string => {}
            '#' | '/' => break,
            _ => syntax.push(character),
        }
    }
    (syntax, is_in_string)
}

/// The parser's error without its position, which counts from the value's start.
fn cause(error: &serde_json::Error) -> String {
    let mut text = error.to_string();
    text.truncate(text.rfind(" at line ").unwrap_or(text.len()));
    text
}
