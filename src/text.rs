//! Turns files as editors and shells save them into UTF-8 with `\n` line ends.

use std::fs::File;
use std::io::{self, BufRead, BufReader, Cursor, Read};
use std::path::Path;

#[cfg(feature = "backup")]
use flate2::read::MultiGzDecoder;
use serde::de::DeserializeOwned;

/// The longest text that is read as a whole.
const MAX_VALUE: u64 = 16 << 20;

pub(crate) const NOT_UTF8: &str = "not UTF-8: save the whole file as UTF-8";

pub(crate) type Bytes = Box<dyn Read + Send>;

/// The text of a small file, such as settings.
pub(crate) fn read_text(path: &Path) -> io::Result<String> {
    File::open(path)
        .and_then(|file| whole_text(Box::new(file)))
        .map_err(|error| io::Error::new(error.kind(), format!("cannot read {}: {error}", path.display())))
}

pub(crate) fn unreadable(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(crate) fn whole_text(saved: Bytes) -> io::Result<String> {
    let mut bytes = Vec::new();
    if decode(saved)?.take(MAX_VALUE).read_to_end(&mut bytes)? as u64 == MAX_VALUE {
        return Err(unreadable(format!("it is longer than {MAX_VALUE} bytes")));
    }
    let mut lines = bytes.split(|byte| *byte == b'\n');
    match lines.position(|line| as_text(line).is_none()) {
        Some(at) => Err(unreadable(format!("line {}: {NOT_UTF8}", at + 1))),
        None => String::from_utf8(bytes).map_err(io::Error::other),
    }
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

/// Zero bytes are valid UTF-8, but come from UTF-16 that was appended, as by PowerShell's `>>`.
pub(crate) fn as_text(line: &[u8]) -> Option<&str> {
    str::from_utf8(line).ok().filter(|_| !line.contains(&0))
}

/// Recognises compression and encoding by the first bytes, and waits for no more than these.
pub(crate) fn decode(bytes: Bytes) -> io::Result<Bytes> {
    let (start, bytes) = peek(bytes)?;
    // A client alone does not depend on a decompressor.
    let (start, mut bytes) = match start[..] {
        #[cfg(feature = "backup")]
        [0x1f, 0x8b, ..] => peek(Box::new(Gzip(MultiGzDecoder::new(bytes))))?,
        _ => (start, bytes),
    };
    if let Some(why) = other_format(&start) {
        return Err(unreadable(why));
    }

    let (mark, unit): (usize, Option<Unit>) = match start[..] {
        [0xef, 0xbb, 0xbf, ..] => (3, None),
        [0xff, 0xfe, ..] => (2, Some(u16::from_le_bytes)),
        [0xfe, 0xff, ..] => (2, Some(u16::from_be_bytes)),
        [1..=255, 0, ..] => (0, Some(u16::from_le_bytes)),
        [0, 1..=255, ..] => (0, Some(u16::from_be_bytes)),
        _ => (0, None),
    };
    bytes.read_exact(&mut [0; 3][..mark])?;
    if let Some(unit) = unit {
        bytes = Box::new(Utf16 { bytes: BufReader::new(bytes), unit, decoded: Cursor::default() });
    }

    let after_cr = false;
    Ok(Box::new(LineEnds { bytes, after_cr }))
}

fn peek(mut bytes: Bytes) -> io::Result<(Vec<u8>, Bytes)> {
    let mut start = Vec::new();
    bytes.by_ref().take(4).read_to_end(&mut start)?;
    Ok((start.clone(), Box::new(Cursor::new(start).chain(bytes))))
}

fn other_format(start: &[u8]) -> Option<&'static str> {
    Some(match start {
        [0x1f, 0x8b, ..] if cfg!(not(feature = "backup")) => "it is compressed with gzip: decompress it first",
        [0x1f, 0x8b, ..] => "it is compressed with gzip twice: decompress it first",
        b"\x28\xb5\x2f\xfd" => "it is compressed with zstd: decompress it first",
        b"\xfd7zX" => "it is compressed with xz: decompress it first",
        [b'B', b'Z', b'h', b'1'..=b'9'] => "it is compressed with bzip2: decompress it first",
        b"PK\x03\x04" => "it is a zip archive or an office file: unpack it, or save it as text",
        b"{\\rt" => "it is rich text (RTF): save it as plain text",
        [1..=255, _, 0, 0] | [0, 0, _, 1..=255] => "it is UTF-32 or binary: save it as UTF-8",
        _ => return None,
    })
}

/// Names gzip in the decoder's errors, which do not.
#[cfg(feature = "backup")]
struct Gzip(MultiGzDecoder<Bytes>);

#[cfg(feature = "backup")]
impl Read for Gzip {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.0.read(out).map_err(|error| match error.raw_os_error() {
            Some(_) => error,
            None => unreadable(format!("its gzip data is damaged or cut off ({error}): copy it again")),
        })
    }
}

type Unit = fn([u8; 2]) -> u16;

struct Utf16 {
    bytes: BufReader<Bytes>,
    unit: Unit,
    decoded: Cursor<String>,
}

impl Utf16 {
    fn next_char(&mut self) -> Option<char> {
        let units = std::iter::from_fn(|| {
            let mut pair = [0; 2];
            self.bytes.read_exact(&mut pair).ok()?;
            Some((self.unit)(pair))
        });
        char::decode_utf16(units).next()?.ok()
    }
}

impl Read for Utf16 {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        if self.decoded.fill_buf()?.is_empty() {
            let damaged = || unreadable("its UTF-16 is damaged or cut off: save it again as UTF-8");
            // Only what has arrived, since a pipe may pause.
            let mut arrived = self.bytes.fill_buf()?.len();
            let mut text = String::with_capacity(arrived);
            while arrived > 0 {
                let char = self.next_char().ok_or_else(damaged)?;
                arrived = arrived.saturating_sub(2 * char.len_utf16());
                text.push(char);
            }
            self.decoded = Cursor::new(text);
        }
        self.decoded.read(out)
    }
}

/// Replaces `\r\n` and `\r` by `\n`.
struct LineEnds {
    bytes: Bytes,
    after_cr: bool,
}

impl Read for LineEnds {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        loop {
            let read = self.bytes.read(out)?;
            if read == 0 || !(self.after_cr || out[..read].contains(&b'\r')) {
                return Ok(read);
            }

            let mut kept = 0;
            for at in 0..read {
                let byte = out[at];
                if !(self.after_cr && byte == b'\n') {
                    out[kept] = if byte == b'\r' { b'\n' } else { byte };
                    kept += 1;
                }
                self.after_cr = byte == b'\r';
            }
            if kept > 0 {
                return Ok(kept);
            }
        }
    }
}
