//! Splits text into JSON values, which follow each other or stand in an array.
//!
//! Broken JSON ends the input: the start of the next value would be a guess, and a part of a command could be taken for
//! a command.

use std::cell::RefCell;
use std::fmt;
use std::io::{self, BufReader, Cursor, Read};

use serde::de::{self, Deserialize, DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_json::Value;

use super::Place;
use super::unique_keys::{AnyValue, UniqueKeys, visit_scalars};
use crate::config::limits::MAX_LARGE_COMMAND;
use crate::text::{Bytes, Lines, pasted_character, unreadable};

/// The longest value. JSON may need several characters for each byte of the largest command.
pub(super) const MAX_VALUE: usize = if cfg!(test) { 1 << 18 } else { 5 * MAX_LARGE_COMMAND };

/// What a value of the input looks like.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Shape {
    /// An object or a string, so an array is always a list of values.
    Object,
    /// Any JSON value, since serde writes a tuple as an array. An array is a list of values only if it is empty or
    /// begins with an object or another array, and no value stands outside of a list before it.
    Any,
}

/// Takes a value, and returns whether it wants more.
type Take<'a> = &'a mut dyn FnMut(Place, Value) -> bool;

/// Hands each value to `take` as soon as the line in which it ends has proved valid.
///
/// # Errors
/// The line at which the input cannot be read any further, and the cause.
pub(super) fn split(bytes: Bytes, shape: Shape, take: Take<'_>) -> Result<(), (Place, String)> {
    let lines = Lines::new(bytes).map_err(|error| (Place::at_line(1), error.to_string()))?;
    let text = RefCell::new(Text {
        lines,
        piece: Cursor::default(),
        is_comment: false,
        is_long: false,
        taken: 0,
        complete: Vec::new(),
    });
    let mut parser = serde_json::Deserializer::from_reader(BufReader::new(Shared { text: &text, take }));
    let mut splitter = Splitter { text: &text, shape, begun: None, has_single: false };

    // `StreamDeserializer` has this loop too, but takes no visitor with a state.
    let error = loop {
        match parser.end() {
            Ok(()) => return Ok(()),
            Err(error) if error.is_io() => break error,
            Err(_) => splitter.begin(),
        }
        if let Err(error) = parser.deserialize_any(&mut splitter) {
            break error;
        }
    };
    Err(splitter.explain(error))
}

/// The text without its comments. A read gives at most one line, so the parser is in the line that was read last.
struct Text {
    lines: Lines,
    piece: Cursor<String>,
    is_comment: bool,
    /// Whether the line has several pieces.
    is_long: bool,
    /// The bytes since the last value began.
    taken: usize,
    /// The values that have ended in this piece. A brace too many would make the front of a command look like one.
    complete: Vec<(Place, Value)>,
}

/// Lets the parser read the text while its visitor asks for the line.
struct Shared<'a> {
    text: &'a RefCell<Text>,
    take: Take<'a>,
}

impl Read for Shared<'_> {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        let text = &mut *self.text.borrow_mut();
        if text.piece.position() == text.piece.get_ref().len() as u64 {
            if !text.complete.drain(..).all(|(place, value)| (self.take)(place, value)) {
                return Err(io::Error::other("no more values are wanted"));
            }
            if text.taken > MAX_VALUE {
                return Err(unreadable(format!("a value is longer than {MAX_VALUE} bytes")));
            }
            let continues = text.lines.is_cut;
            let piece = text.lines.next_piece()?;
            if piece.is_empty() {
                return Ok(0);
            }

            text.is_long = continues || text.lines.is_cut;
            text.is_comment = if continues { text.is_comment } else { piece.trim_start().starts_with('#') };
            text.piece = Cursor::new(if text.is_comment { "\n".to_owned() } else { piece });
            text.taken += text.piece.get_ref().len();
        }
        text.piece.read(out)
    }
}

/// Visits the outermost values, and hands on the items of a list one by one.
struct Splitter<'a> {
    text: &'a RefCell<Text>,
    shape: Shape,
    /// The first line of the value that is being read.
    begun: Option<u64>,
    /// Whether there was a value outside of lists.
    has_single: bool,
}

impl Splitter<'_> {
    fn begin(&mut self) {
        let mut text = self.text.borrow_mut();
        text.taken = 0;
        self.begun = Some(text.lines.number);
    }

    fn hand_on(&mut self, item: Option<u64>, value: Value) {
        self.has_single |= item.is_none();
        let line = self.begun.take().expect("each value has begun");
        self.text.borrow_mut().complete.push((Place { line, item }, value));
    }

    /// The start of `2027-01-05` or of `"Clear": {}` would be a value too.
    fn scalar<E: de::Error>(&mut self, value: Value) -> Result<(), E> {
        let text = self.text.borrow();
        if !text.is_long && serde_json::from_str::<IgnoredAny>(text.piece.get_ref()).is_err() {
            return Err(E::custom("a string or a number needs a line of its own"));
        }
        drop(text);
        self.hand_on(None, value);
        Ok(())
    }

    fn explain(&self, error: serde_json::Error) -> (Place, String) {
        let text = self.text.borrow();
        let line = text.lines.number;
        if error.is_io() {
            return (Place::at_line(line), io::Error::from(error).to_string());
        }

        let mut cause = error.to_string();
        cause.truncate(cause.rfind(" at line ").unwrap_or(cause.len()));
        let mut why = format!("broken JSON at column {}: {cause}", error.column());
        if let Some(begun) = self.begun.filter(|begun| *begun != line) {
            why += &format!(", in the value that begins in line {begun}");
        }
        let cure = match pasted_character(text.piece.get_ref()) {
            _ if error.is_eof() => "(is the input cut off?)".to_owned(),
            _ if cause.starts_with("control character") => "(within a string, write a line end as \\n)".to_owned(),
            Some(cure) => cure,
            None => {
                "(write JSON as in the examples of --help, and put a comment on a line that begins with #)".to_owned()
            }
        };
        (Place::at_line(line), format!("{why} {cure}"))
    }
}

impl<'de> Visitor<'de> for &mut Splitter<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("JSON")
    }

    visit_scalars!();

    fn visit_map<A: MapAccess<'de>>(self, entries: A) -> Result<(), A::Error> {
        self.hand_on(None, UniqueKeys.visit_map(entries)?);
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<(), A::Error> {
        let begun = self.begun;
        let mut next = items.next_element_seed(ListItem(&mut *self))?;
        let is_nested = |value: &Value| value.is_object() || value.is_array();
        if self.shape == Shape::Any && (self.has_single || !next.as_ref().is_none_or(is_nested)) {
            self.begun = begun;
            let mut tuple = Vec::from_iter(next);
            while let Some(AnyValue(item)) = items.next_element()? {
                tuple.push(item);
            }
            self.hand_on(None, tuple.into());
            return Ok(());
        }

        let mut number = 0;
        while let Some(value) = next {
            // This may be a tuple that begins with an object, whose parts must not pass for commands.
            if !(value.is_object() || value.is_string() || (value.is_array() && self.shape == Shape::Any)) {
                return Err(de::Error::custom("expected a JSON object in the list"));
            }
            number += 1;
            self.hand_on(Some(number), value);
            next = items.next_element_seed(ListItem(&mut *self))?;
        }
        Ok(())
    }
}

/// Reads an item of an array, and notes the line in which it begins.
struct ListItem<'a, 'b>(&'a mut Splitter<'b>);

impl<'de> DeserializeSeed<'de> for ListItem<'_, '_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, parser: D) -> Result<Value, D::Error> {
        self.0.begin();
        AnyValue::deserialize(parser).map(|AnyValue(value)| value)
    }
}
