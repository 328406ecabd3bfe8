//! Tables and progress bars, beside the printing that the program shares with the commands of hosts.

use std::io::{self, IsTerminal as _};

pub(crate) use crate::server::program::output::*;
use indicatif::{ProgressBar, ProgressStyle};

/// Clears the terminal.
pub(crate) const CLEAR: &str = "\x1b[H\x1b[2J";

/// A progress bar on standard error. Without a known size, or without a terminal, it is hidden.
pub(crate) fn progress_bar(size: Option<u64>, template: &str) -> ProgressBar {
    let size = size.filter(|_| io::stderr().is_terminal());
    let bar = size.map_or_else(ProgressBar::hidden, ProgressBar::new);
    match ProgressStyle::with_template(template) {
        Ok(style) => bar.with_style(style),
        Err(_) => bar,
    }
}

/// The columns that `text` takes on a terminal.
pub(crate) fn width_of(text: &str) -> usize {
    console::measure_text_width(text)
}

/// The width that `COLUMNS` gives, or that of the terminal. Output to a file or a pipe has no limit otherwise.
pub(crate) fn terminal_width() -> Option<usize> {
    let given = std::env::var("COLUMNS").ok().and_then(|columns| columns.parse().ok());
    let measured = || console::Term::stdout().size_checked();
    given.filter(|width| *width > 0).or_else(|| measured().map(|(_, width)| width.into()))
}

/// Escapes control characters: ids come from clients, and must not steer the operator's terminal.
pub(crate) fn printable(text: &str) -> String {
    let mut shown = String::with_capacity(text.len());
    for char in text.chars() {
        if char.is_control() { shown.extend(char.escape_default()) } else { shown.push(char) }
    }
    shown
}

/// Breaks `text` between words. Its first line begins with `first`, and the others with `rest`.
pub(crate) fn wrapped(first: &str, rest: &str, text: &str, width: Option<usize>) -> String {
    let mut lines = String::new();
    let mut line = first.to_owned();
    let mut is_empty = true;
    for word in printable(text).split(' ') {
        let needed = width_of(&line) + 1 + width_of(word);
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

/// Escapes the control characters that JSON leaves as they are, which a terminal would interpret.
pub(crate) fn printable_json(json: &str) -> String {
    let mut shown = String::with_capacity(json.len());
    for char in json.chars() {
        if char.is_control() {
            shown += &format!("\\u{:04x}", u32::from(char));
        } else {
            shown.push(char);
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
    let mut widths = titles.map(width_of);
    let mut least = titles.map(|title| width_of(title).max(NARROWEST));
    for row in &mut rows {
        for (at, cell) in row.iter_mut().enumerate() {
            *cell = if cell.is_empty() { "-".to_owned() } else { printable(cell) };
            widths[at] = widths[at].max(width_of(cell));
            if cell.bytes().all(|byte| byte.is_ascii_digit()) {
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
    head.into_iter().chain(['.'; 3]).chain(tail.into_iter().rev()).collect()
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_narrow_table_keeps_numbers_and_shortens_ids_last() {
        let row = ["shop/mask-7d9f8b6c5-x2x9z", "18446744073709551615", "源源源源源源源源源源", ""];
        let fitted = |width| {
            let table = fitted_table(["A", "B", "C", "D"], vec![row.map(str::to_owned)], width);
            table.lines().nth(1).expect("a row").to_owned()
        };
        assert_eq!(fitted(None), row[..3].join("  ") + "  -");
        assert_eq!(fitted(Some(63)), "shop/mask-7d9f8b6c5-x2x9z  18446744073709551615  源源...源源  -");
        assert_eq!(fitted(Some(52)), "shop/m...x2x9z  18446744073709551615  源源...源源  -");
        assert_eq!(printable("a\u{1b}[2J\n"), "a\\u{1b}[2J\\n");
    }

    #[test]
    fn long_text_is_broken_between_words() {
        let text = "one two a-word-that-is-too-long end";
        assert_eq!(wrapped("> ", "  ", text, Some(9)), "> one two\n  a-word-that-is-too-long\n  end");
        assert_eq!(wrapped("> ", "  ", text, None), format!("> {text}"));
    }

    #[test]
    fn columns_fit_their_longest_cell() {
        let rows = [["a".to_owned(), String::new()], ["long".to_owned(), "b".to_owned()]];
        assert_eq!(table(["N", "WHAT"], &rows), "N     WHAT\na\nlong  b\n");
    }
}
