//! Cuts the names and texts that come from an input, before they are kept or copied.
//!
//! A long key is part of the path of every field below it, and an error quotes a value in full and escaped.

use std::borrow::Cow;

/// The bytes of a path that are kept.
const PATH: usize = 256;
/// The same for an error. It has room for the names of a large enum's variants.
const ERROR: usize = 4 << 10;

pub(super) fn of_path(path: &str) -> Cow<'_, str> {
    excerpt(path, PATH)
}

pub(super) fn of_error(error: &str) -> Cow<'_, str> {
    excerpt(error, ERROR)
}

/// Leaves out the middle, since a path ends with the field at fault, and an error with what was expected.
fn excerpt(text: &str, most: usize) -> Cow<'_, str> {
    if text.len() <= most {
        return text.into();
    }
    let head = &text[..text.floor_char_boundary(most / 2)];
    let tail = &text[text.ceil_char_boundary(text.len() - most / 2)..];
    [head, "...", tail].concat().into()
}
