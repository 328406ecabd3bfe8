use std::io::{Cursor, Write};

use serde_json::json;

use super::*;

fn gzip(bytes: &[u8]) -> Vec<u8> {
    let mut encoder = flate2::write::GzEncoder::new(Vec::new(), flate2::Compression::fast());
    encoder.write_all(bytes).expect("memory");
    encoder.finish().expect("memory")
}

fn utf16(text: &str, unit: fn(u16) -> [u8; 2]) -> Vec<u8> {
    text.encode_utf16().flat_map(unit).collect()
}

/// The text with every line end, encoding and compression.
fn saved(text: &str) -> Vec<Vec<u8>> {
    let mut all = Vec::new();
    for end in ["\n", "\r\n", "\r"] {
        for mark in ["", "\u{feff}"] {
            let text = format!("{mark}{}", text.replace('\n', end));
            let [little, big] = [u16::to_le_bytes, u16::to_be_bytes].map(|to_bytes| utf16(&text, to_bytes));
            for bytes in [text.into_bytes(), little, big] {
                all.extend([gzip(&bytes), bytes]);
            }
        }
    }
    all
}

/// A pipe that delivers a byte at a time, and must not be asked for more than it has.
struct Pipe(Cursor<Vec<u8>>);

impl Read for Pipe {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        assert_eq!(self.0.read(&mut out[..1])?, 1, "it would block");
        Ok(1)
    }
}

fn file(bytes: &[u8]) -> tempfile::NamedTempFile {
    let mut file = tempfile::NamedTempFile::new().expect("a file");
    file.write_all(bytes).expect("written");
    file
}

fn lines(bytes: &[u8]) -> Vec<(u64, bool)> {
    items(Box::new(Cursor::new(bytes.to_vec())), Shape::Object)
        .map(|item| (item.place.line, item.value.is_ok()))
        .collect()
}

#[test]
fn every_form_gives_the_same_values_from_files_and_without_delay_from_pipes() {
    let a = json!({ "A": { "name": "é 🚚 ]}\",#" } });
    let b = json!({ "B": [{ "Noop": {} }] });
    let both = json!([a, b]);

    for (text, lines) in [
        (format!("# two\n{a}\n\n  {b}\n"), [2, 4]),
        (format!("{a},\n\u{feff}{b}\n\x1a"), [1, 2]),
        (format!("{a:#}\n{b:#}"), [1, 6]),
        (format!("{a:#},{b:#}").replace("  ", ""), [1, 5]),
        (format!("{a}\n{{\"B\":\n [{{\"Noop\":{{}}}}]}}"), [1, 2]),
        (format!("{both}"), [1, 1]),
        (format!("```json\n// two\n{both}\n```"), [3, 3]),
        (format!("{both:#}"), [2, 7]),
        (format!("[{a},]\n[]\n[\n# more\n{b}]"), [1, 5]),
    ] {
        let expected = [(lines[0], Ok(a.clone())), (lines[1], Ok(b.clone()))];
        let found = |item: Item<Value>| (item.place.line, item.value);
        for bytes in saved(&text) {
            let source = Source::open(file(&bytes).path()).expect(&text);
            let all: Vec<_> = source.items.map(found).collect();
            assert_eq!(all, expected, "{text}");
            let piped = items(Box::new(Pipe(Cursor::new(bytes))), Shape::Object).take(2);
            assert_eq!(piped.map(found).collect::<Vec<_>>(), expected, "{text}");
        }
    }
}

#[test]
fn settings_take_the_same_encodings() {
    let text = "[node]\ndata_dir = \"données\"\n";
    for bytes in saved(text) {
        assert_eq!(read_text(file(&bytes).path()).expect("readable"), text);
    }
    let refused = read_text(file(b"[node]\n# donn\xe9es\n").path()).expect_err("Latin-1");
    assert!(refused.to_string().contains("line 2: not UTF-8"));
}

#[test]
fn an_invalid_line_costs_no_other_line() {
    for invalid in
        [&b"{\"A\":"[..], b"{\"A\":{\"b\":1}", b"{\"A\":\"b", b"{} {}", b"{\"A\":1,\"A\":2}", b"[INFO] done", b"\xff"]
    {
        let text = [b"{}\n", invalid, b"\n{}\n", invalid, b"\n\"Noop\"\n{"].concat();
        let expected: Vec<_> = (1..=6).map(|line| (line, line % 2 == 1)).collect();
        assert_eq!(lines(&text), expected, "{}", invalid.escape_ascii());
    }
}

#[test]
fn an_unreadable_file_is_refused_whole_with_its_cause() {
    let (packed, wide) = (gzip(b"{}\n{}\n"), utf16("{}\n{}\n", u16::to_le_bytes));
    for (bytes, cause) in [
        (&packed[..packed.len() - 3], "gzip data is damaged"),
        (&wide[..wide.len() - 1], "UTF-16 is damaged"),
        (&[b"{}\n", &wide[..]].concat(), "line 2: not UTF-8"),
        (b"{}\n{\"caf\xe9\":1}\n", "line 2: not UTF-8"),
        (b"[{},\n{\"caf\xe9\":1}]", "line 2: not UTF-8"),
        (b"[{},\n{}", "lacks its ]"),
        (b"{\n \"A\": 1,\n \"A\": 2}", "in one object twice"),
        (b"[1]", "expected a JSON object"),
        (b"{}\n{\n \"a\": {\n", "begins in line 2 has no end"),
        (b"{}\n{\n \"a\": 1\n \"b\": 2}", "line 4: expected `,`"),
        (b"command;id\nNoop;1\n", "no line of it is valid"),
        ("{\u{201c}a\u{201d}:1}".as_bytes(), "curly quotes"),
        (b"PK\x03\x04...", "zip archive"),
        (b"\x28\xb5\x2f\xfd...", "zstd"),
        (b"\xff\xfe\0\0{\0\0\0", "UTF-32"),
    ] {
        let refused = Source::open(file(bytes).path()).err().expect(cause);
        assert!(refused.to_string().contains(cause), "{cause}: {refused}");
        assert!(lines(bytes).iter().any(|(_, valid)| !valid), "{cause}");
    }
}

#[test]
fn nothing_is_guessed_behind_an_error_in_a_value_of_several_lines() {
    let text = b"{}\n{\n \"a\" [\n{\"Noop\":{}}\n]}\n{}\n";
    assert_eq!(lines(text), [(1, true), (3, false)]);
}

#[test]
fn a_very_long_line_takes_bounded_memory() {
    let mut text = vec![b'x'; MAX_VALUE as usize + 100];
    text.extend_from_slice(b"\n\"Noop\"\n");
    assert_eq!(lines(&text), [(1, false), (2, true)]);
}

#[test]
fn an_argument_counts_as_a_line() {
    let arguments = vec!["{\"Noop\":\n{}}".into(), "[\"Noop\", \"Noop\"]".into()];
    let places: Vec<_> =
        Source::of_arguments(arguments, Shape::Object).items.map(|item| item.place.to_string()).collect();
    assert_eq!(places, ["line 1", "line 2, item 1", "line 2, item 2"]);
}

fn of_argument(text: &str) -> Vec<Result<Value, String>> {
    Source::of_arguments(vec![text.to_owned()], Shape::Any).items.map(|item| item.value).collect()
}

#[test]
fn an_argument_may_have_several_lines_and_comments() {
    let command = || Ok(json!({ "All": ["a\nb"] }));
    for end in ["\n", "\r\n", "\r"] {
        for (text, count) in [
            ("{\"All\": [\n\"a\\nb\"\n]},\n", 1),
            ("\u{feff}{\"All\":\n[\"a\\nb\"]}\n\u{1a}", 1),
            ("# saved\n{\"All\":[\"a\\nb\"]}", 1),
            ("{\"All\":[\"a\\nb\"]}\n\n{\"All\":[\"a\\nb\"]}\n# two", 2),
        ] {
            let text = text.replace('\n', end);
            assert_eq!(of_argument(&text), vec![command(); count], "{text}");
        }
    }
}

#[test]
fn an_argument_without_a_command_or_with_a_line_end_in_a_string_is_refused_whole() {
    for (text, cause) in [
        ("", "no command"),
        (" \n", "no command"),
        ("# nothing", "no command"),
        ("[]", "no command"),
        ("{\"Set\":\"one\ntwo\"}", "write a line end as \\n"),
        ("{\"Set\":\"one\rtwo\"}", "write a line end as \\n"),
        ("[\"key\",\"one\ntwo\"]", "write a line end as \\n"),
        ("{\"Set\":\"one\n\"Clear\"\n2\n\"}", "nothing of this argument"),
    ] {
        let read = of_argument(text);
        let is_refused = matches!(&read[..], [Err(why)] if why.contains(cause));
        assert!(is_refused, "{text:?}: {read:?}");
    }
}

#[test]
fn a_whole_number_may_have_a_point_unless_it_may_be_rounded() {
    let read = |number: f64| router_command(json!({ "Noop": {}, "at_ms": number })).ok()?.at_ms;
    assert_eq!([88120.0, 1.5, -1.0, 1e15].map(read), [Some(88120), None, None, None]);
}

#[test]
fn a_no_break_space_in_settings_is_named() {
    let refused = text::parse_toml::<toml::Table>("[node]\nid =\u{a0}1\n").expect_err("no space");
    assert!(refused.to_string().contains("U+00A0"), "{refused}");
}

#[test]
fn a_bad_line_with_a_url_costs_only_that_line() {
    for line in ["{'Set':'http://x'}", "connecting to https://x"] {
        let text = format!("{line}\n{{\"Set\":1}}\n");
        let read = items(Box::new(Cursor::new(text)), Shape::Any);
        let are_valid: Vec<_> = read.map(|item| item.value.is_ok()).collect();
        assert_eq!(are_valid, [false, true], "{line}");
    }
}

#[test]
fn no_part_of_a_serde_command_passes_for_a_command() {
    for text in [
        "{\"All\": [\n{\"Set\":1},\n{\"Set\":2}\n]}\n",
        "{\"Unless\":\n{\"Set\":1}\n}\n",
        "{\"All: [{\"Set\":1},\n{\"Set\":2}\n]}\n",
        "{\"All\":{\"if\":1,\"if\":2,\"then\":[\n  {\"Set\":1}\n]}}\n",
        "{\"Unless\": // locked\n  {\"Set\":1}\n}\n",
        "{\"All\":{\"if\":\"a]\",\"then\":[\n{\"Set\":1}\n]}}\n",
    ] {
        let read: Vec<_> = items(Box::new(Cursor::new(text)), Shape::Any).collect();
        assert_eq!(read.len(), 1, "{read:?}");
        let why = read[0].value.as_ref().expect_err("refused");
        assert!(why.contains("not indented"), "{why}");
    }
}
