//! Turns files as editors and shells save them into UTF-8 with `\n` line ends.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

use encoding_rs_io::DecodeReaderBytesBuilder;
use serde::de::DeserializeOwned;

/// The longest file of settings.
const MAX_SETTINGS: usize = 16 << 20;
/// A longer line is read in pieces, since it may hold an array of any length.
const PIECE: u64 = 64 << 10;

pub(crate) type Bytes = Box<dyn Read + Send>;

/// The text of a small file, such as settings.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    File::open(path)
        .and_then(|file| whole_text(Box::new(file)))
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())))
}

pub(crate) fn whole_text(saved: Bytes) -> io::Result<String> {
    Lines::new(saved)?.join(MAX_SETTINGS)
}

pub(crate) fn unreadable(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

/// Parses settings. An error is one line, and names a [pasted character](pasted_character) of its line.
pub(crate) fn parse_toml<T: DeserializeOwned>(text: &str) -> io::Result<T> {
    toml::from_str(text).map_err(|error| {
        let before = error.span().and_then(|span| text.get(..span.start));
        let line = before.and_then(|before| text.lines().nth(before.matches('\n').count()));
        let cure = line.and_then(pasted_character);
        let text = format!("{error} {}", cure.unwrap_or_default());
        unreadable(text.split_whitespace().collect::<Vec<_>>().join(" "))
    })
}

/// Names a character of `line` that comes with pasting and looks like a valid one.
pub(crate) fn pasted_character(line: &str) -> Option<String> {
    let is_odd = |character: &char| matches!(character, '\u{a0}' | '\u{2000}'..='\u{202f}' | '\u{3000}' | '\u{feff}');
    let odd = u32::from(line.chars().find(is_odd)?);
    Some(format!("(the line has U+{odd:04X}: type its spaces and quotes again)"))
}

/// The lines of a file or a pipe.
pub(crate) struct Lines {
    text: BufReader<Bytes>,
    is_utf16: bool,
    /// The line that was read last, counted from 1.
    pub(crate) number: u64,
    /// Whether that line continues in the next piece.
    pub(crate) is_cut: bool,
}

impl Lines {
    /// Recognises gzip and UTF-16 by their first bytes.
    pub(crate) fn new(saved: Bytes) -> io::Result<Self> {
        let (start, bytes) = peek(saved)?;
        // A client alone does not depend on a decompressor.
        #[cfg(feature = "backup")]
        let (start, bytes) = match start[..] {
            [0x1f, 0x8b] => peek(Box::new(flate2::read::MultiGzDecoder::new(bytes))).map_err(blame_gzip)?,
            _ => (start, bytes),
        };

        let text: Bytes = Box::new(DecodeReaderBytesBuilder::new().utf8_passthru(true).strip_bom(true).build(bytes));
        let is_utf16 = matches!(start[..], [0xff, 0xfe] | [0xfe, 0xff]);
        Ok(Self { text: BufReader::new(text), is_utf16, number: 0, is_cut: false })
    }

    /// Returns the next line with its `\n`, or the next piece of a long one. It is empty only at the end.
    pub(crate) fn next_piece(&mut self) -> io::Result<String> {
        let begins_line = !self.is_cut;
        let bytes = self.next_bytes();
        self.number += u64::from(begins_line && !bytes.as_ref().is_ok_and(Vec::is_empty));

        // Zero bytes are valid UTF-8, but come from UTF-16 without a mark, such as PowerShell's `>>` appends.
        let text = String::from_utf8(bytes.map_err(blame_gzip)?).ok().filter(|text| !text.contains('\0'));
        let Some(text) = text else {
            return Err(unreadable("not UTF-8: save the whole file as UTF-8 text, and unpack any archive but gzip"));
        };
        // The decoder puts this character in place of what it cannot read.
        if self.is_utf16 && text.contains('\u{fffd}') {
            return Err(unreadable("the UTF-16 is damaged or cut off, or has U+FFFD: save the file as UTF-8"));
        }

        let content = text.trim_end_matches(['\r', '\n']);
        if content.contains('\r') {
            return Err(unreadable("a CR stands without an LF: save the file with LF or CRLF as line ends"));
        }
        let end = if content.len() < text.len() { "\n" } else { "" };
        // Files that were joined have further byte-order marks.
        Ok([if begins_line { content.trim_start_matches('\u{feff}') } else { content }, end].concat())
    }

    fn next_bytes(&mut self) -> io::Result<Vec<u8>> {
        let mut bytes = Vec::new();
        let is_full = self.text.by_ref().take(PIECE).read_until(b'\n', &mut bytes)? as u64 == PIECE;
        // A piece must not end within a character, which has at most three further bytes, or within a CRLF.
        for _ in 0..3 {
            if is_full && !bytes.ends_with(b"\n") && (bytes.ends_with(b"\r") || str::from_utf8(&bytes).is_err()) {
                self.text.by_ref().take(1).read_to_end(&mut bytes)?;
            }
        }
        self.is_cut = is_full && !bytes.ends_with(b"\n");
        Ok(bytes)
    }

    /// The whole text, unless it has more than `limit` bytes.
    pub(crate) fn join(mut self, limit: usize) -> io::Result<String> {
        let mut text = String::new();
        while text.len() <= limit {
            match self.next_piece() {
                Ok(piece) if piece.is_empty() => return Ok(text),
                Ok(piece) => text += &piece,
                Err(error) => return Err(io::Error::new(error.kind(), format!("line {}: {error}", self.number))),
            }
        }
        Err(unreadable(format!("it is longer than {limit} bytes")))
    }
}

fn peek(mut bytes: Bytes) -> io::Result<(Vec<u8>, Bytes)> {
    let mut start = Vec::new();
    bytes.by_ref().take(2).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(bytes))))
}

/// An error that is not the system's comes from the decompressor, which does not name itself.
fn blame_gzip(error: io::Error) -> io::Error {
    match error.raw_os_error() {
        Some(_) => error,
        None => unreadable(format!("the gzip data is damaged or cut off ({error}): copy the file again")),
    }
}

/// The forms in which people save a text.
#[cfg(all(test, feature = "server"))]
pub(crate) mod test_forms {
    use std::io::Write;

    pub(crate) fn gzip(bytes: &[u8]) -> Vec<u8> {
        let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
        encoder.write_all(bytes).expect("memory");
        encoder.finish().expect("memory")
    }

    pub(crate) fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
        text.encode_utf16().flat_map(unit).collect()
    }

    /// The text with every line end, encoding and compression.
    pub(crate) fn saved(text: &str) -> Vec<Vec<u8>> {
        let mut all = Vec::new();
        for text in [text.to_owned(), text.replace('\n', "\r\n")] {
            let marked = format!("\u{feff}{text}");
            let [little, big] = [u16::to_le_bytes, u16::to_be_bytes].map(|unit| utf16(&marked, unit));
            for bytes in [text.into_bytes(), marked.into_bytes(), little, big] {
                all.extend([gzip(&bytes), bytes]);
            }
        }
        all
    }
}
