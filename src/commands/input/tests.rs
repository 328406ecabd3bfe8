use std::assert_matches;
use std::io::{Read, Write};

use serde_json::json;

use super::values::MAX_VALUE;
use super::*;
use crate::text::test_forms::{gzip, saved, utf16};
use crate::text::{parse_toml, read_text};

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

/// What a pipe gives that is closed after these bytes.
fn piped(bytes: impl Into<Vec<u8>>, shape: Shape) -> Vec<Result<Value, String>> {
    let source = Source::of_bytes(Box::new(Cursor::new(bytes.into())), shape, ProgressBar::hidden());
    source.items().into_iter().map(|item| item.value).collect()
}

#[test]
fn every_form_gives_the_same_values_from_files_and_without_delay_from_pipes() {
    let a = json!({ "A": { "name": "é 🚚 ]}\",#" } });
    let b = json!({ "B": [{ "Noop": {} }] });
    let both = json!([a, b]);

    for (text, lines) in [
        (format!("# two\n{a}\n\n  {b}\n"), [2, 4]),
        (format!("{a}\n\u{feff}{b}\n"), [1, 2]),
        (format!("{a:#}\n{b:#}\n"), [1, 6]),
        (format!("{a:#}{b:#}\n").replace("  ", ""), [1, 5]),
        (format!("{a}\n{{\"B\":\n  # inside\n[{{\"Noop\":{{}}}}]}}\n"), [1, 2]),
        (format!("{both}\n"), [1, 1]),
        (format!("{both:#}\n"), [2, 7]),
        (format!("[{a}]\n[]\n[\n# more\n{b}]\n"), [1, 5]),
    ] {
        let expected = [(lines[0], a.clone()), (lines[1], b.clone())];
        for bytes in saved(&text).into_iter().chain(saved(text.trim_end())) {
            let items = Source::open(file(&bytes).path(), Shape::Object).expect(&text).items();
            let all = Vec::from_iter(items.into_iter().map(|item| (item.place.line, item.value.expect(&text))));
            assert_eq!(all, expected, "{text}");
        }
        for bytes in saved(&text) {
            let mut all = Vec::new();
            let _ = split(Box::new(Pipe(Cursor::new(bytes))), Shape::Any, &mut |place, value| {
                all.push((place.line, value));
                all.len() < 2
            });
            assert_eq!(all, expected, "{text}");
        }
    }
}

#[test]
fn a_file_without_commands_is_empty_in_every_form() {
    for bytes in ["", "\n\n", "# nothing", "[]"].into_iter().flat_map(saved) {
        assert_eq!(piped(bytes, Shape::Any), []);
    }
}

#[test]
fn a_line_may_be_cut_into_pieces_at_any_byte() {
    // The first piece of 64 KiB ends at each byte of the lorry and of the line end in turn.
    for length in 65_525..65_536 {
        let long = "x".repeat(length) + "🚚";
        let text = format!("\"{long}\"\r\n#{long} 1\r\n2");
        assert_eq!(piped(text, Shape::Any), [Ok(json!(long)), Ok(json!(2))]);
        let lone = piped(format!("\"{long}\"\r2"), Shape::Any);
        assert_matches!(lone.last(), Some(Err(why)) if why.contains("CR"), "{length}");
    }
}

#[test]
fn settings_are_refused_with_their_line_and_cause() {
    let refusal = |bytes: &[u8]| read_text(file(bytes).path()).expect_err("refused").to_string();
    assert!(refusal(b"[node]\n# donn\xe9es\n").contains("line 2: not UTF-8"));
    assert!(refusal(b"# all of it\r[node]\r").contains("line 1: a CR"));
    assert_eq!(read_text(file("a = '\u{fffd}'".as_bytes()).path()).expect("valid"), "a = '\u{fffd}'");
}

#[test]
fn an_unreadable_file_is_refused_whole_with_its_cause_and_a_pipe_ends_there() {
    let packed = gzip(b"{}\n{}\n");
    let wide = utf16("\u{feff}{}\n{}\n", u16::to_le_bytes);
    let surrogate = [&wide[..8], b"\"\0\x00\xd8\"\0"].concat();
    for (bytes, before, cause) in [
        (&packed[..packed.len() - 3], 2, "gzip data is damaged"),
        (&packed[..5], 0, "gzip data is damaged"),
        (&wide[..wide.len() - 1], 1, "line 2: the UTF-16 is damaged"),
        (&surrogate, 1, "line 2: the UTF-16 is damaged"),
        (&wide[2..], 0, "line 1: not UTF-8"),
        (&[b"{}\n", &wide[2..]].concat(), 1, "line 2: not UTF-8"),
        (b"\xff\xfe\0\0{\0\0\0", 0, "line 1: not UTF-8"),
        (b"{}\n{\"caf\xe9\":1}\n", 1, "line 2: not UTF-8"),
        (b"{}\n\0\0\0\0", 1, "line 2: not UTF-8"),
        (b"PK\x03\x04\x14\0", 0, "unpack"),
        (b"\x28\xb5\x2f\xfd...", 0, "unpack"),
        (b"# two\r{}\r{}\r", 0, "line 1: a CR stands without an LF"),
        (b"[{},\n{}", 2, "cut off"),
        (b"{}\n{\n \"a\": {\n", 1, "begins in line 2 (is the input cut off?)"),
        (b"{}\n{\"A\":{\"b\":1}\n{}\n", 1, "line 3: broken JSON at column 1: expected `,` or `}`, in the value that"),
        (b"{\"A\":{\"b\":1,\"b\":2}}\n{}\n", 0, "in one object twice"),
        (b"[{},\n1]", 1, "expected a JSON object"),
        (b"{},\n{}\n", 0, "line 1: broken JSON at column 3"),
        (b"{}\n{\"a\":1},\"if\":2}\n", 1, "line 2: broken JSON"),
        (b"{}\n// two\n{}\n", 1, "a line that begins with #"),
        (b"{}\n[INFO] done\n{}\n", 1, "line 2: broken JSON"),
        (b"command;id\nNoop;1\n", 0, "line 1: broken JSON"),
        (b"2027-01-05\n", 0, "a line of its own"),
        (b"\"Clear\": {}\n", 0, "a line of its own"),
        ("{\u{201c}a\u{201d}:1}".as_bytes(), 0, "U+201C"),
    ] {
        for shape in [Shape::Object, Shape::Any] {
            let refused = Source::open(file(bytes).path(), shape).err().expect(cause);
            assert!(refused.to_string().contains(cause), "{cause}: {refused}");
            let are_valid = Vec::from_iter(piped(bytes, shape).iter().map(Result::is_ok));
            assert_eq!(are_valid, [vec![true; before], vec![false]].concat(), "{cause}");
        }
    }
}

#[test]
fn the_length_of_a_value_is_limited_but_not_that_of_a_list() {
    let text = "x".repeat(MAX_VALUE / 2);
    assert_eq!(piped(json!([text, text, text, text]).to_string(), Shape::Object), vec![Ok(json!(text)); 4]);
    let read = piped(json!(text.repeat(4)).to_string(), Shape::Object);
    assert_matches!(&read[..], [Err(why)] if why.contains("longer than"));
}

#[test]
fn the_first_item_decides_whether_an_array_is_a_tuple() {
    for (text, values) in [
        ("[\"a\",\n1]\n[{},2]\n[]", json!([["a", 1], [{}, 2], []])),
        ("[[\"a\",1],\n{},\"Clear\"]", json!([["a", 1], {}, "Clear"])),
        ("5\nnull\n[[1]]", json!([5, null, [[1]]])),
    ] {
        assert_eq!(piped(text, Shape::Any).into_iter().collect::<Result<Value, _>>(), Ok(values));
    }
}

#[test]
fn an_argument_counts_as_a_line() {
    let arguments = vec!["{\"Noop\":\n{}}".into(), "[\"Noop\", \"Noop\"]".into()];
    let places: Vec<_> =
        Source::of_arguments(arguments, Shape::Object).items().iter().map(|item| item.place.to_string()).collect();
    assert_eq!(places, ["line 1", "line 2, item 1", "line 2, item 2"]);
}

fn of_argument(text: &str) -> Vec<Result<Value, String>> {
    Source::of_arguments(vec![text.to_owned()], Shape::Any).items().into_iter().map(|item| item.value).collect()
}

#[test]
fn an_argument_may_have_several_lines_and_comments() {
    let command = || Ok(json!({ "All": ["a\nb"] }));
    for end in ["\n", "\r\n"] {
        for (text, count) in [
            ("{\"All\": [\n\"a\\nb\"\n]}\n", 1),
            ("\u{feff}{\"All\":\n[\"a\\nb\"]}\r", 1),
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
        ("{\"Set\":\"one\rtwo\"}", "a CR"),
        ("[\"key\",\"one\ntwo\"]", "write a line end as \\n"),
        ("{\"Set\":\"one\n\"Clear\"\n2\n\"}", "nothing of this argument"),
    ] {
        let read = of_argument(text);
        let is_refused = matches!(&read[..], [Err(why)] if why.contains(cause));
        assert!(is_refused, "{text:?}: {read:?}");
    }
}

#[cfg(feature = "conveyor")]
#[test]
fn a_whole_number_may_have_a_point_unless_it_may_be_rounded() {
    let read = |number: f64| crate::router::json::parse(json!({ "Noop": {}, "at_ms": number })).ok()?.at_ms;
    assert_eq!([88120.0, 1.5, -1.0, 1e15].map(read), [Some(88120), None, None, None]);
}

#[test]
fn a_no_break_space_in_settings_is_named() {
    let refused = parse_toml::<toml::Table>("[node]\nid =\u{a0}1\n").expect_err("no space");
    assert!(refused.to_string().contains("U+00A0"), "{refused}");
}

#[test]
fn no_part_of_a_serde_command_passes_for_a_command() {
    for (text, is_valid) in [
        ("{\"All\": [\n{\"Set\":1},\n{\"Set\":2}\n]}\n", true),
        ("{\"Unless\":\n{\"Set\":1}\n}\n", true),
        ("{\"All\":{\"if\":\"a]\",\"then\":[\n{\"Set\":1}\n]}}\n", true),
        ("{\"All: [{\"Set\":1},\n{\"Set\":2}\n]}\n", false),
        ("{\"All\":{\"if\":1,\"if\":2,\"then\":[\n  {\"Set\":1}\n]}}\n", false),
        ("{\"Unless\": // locked\n  {\"Set\":1}\n}\n", false),
    ] {
        let whole = single_value(text).ok().filter(|_| is_valid);
        assert_eq!(Vec::from_iter(piped(text, Shape::Any).into_iter().map(Result::ok)), [whole], "{text}");
    }
}

#[cfg(feature = "cli")]
#[test]
fn names_in_saved_yaml_that_resemble_numbers_stay_text() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    std::fs::write(&file, "- names: [no, 089, 2024_01, 0X1F]\n  offset: 5\n").expect("written");
    let items = Source::saved(file.path()).expect("YAML").items();
    let values = Vec::from_iter(items.into_iter().map(|item| item.value.expect("valid")));
    assert_eq!(values, [json!({"names": ["no", "089", "2024_01", "0X1F"], "offset": 5})]);
}
