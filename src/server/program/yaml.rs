//! Writes YAML for `-o yaml`.
//!
//! It quotes strings such as `no` or `10:30`, which YAML 1.2 allows without quotes. Readers of YAML 1.1, such as
//! kubectl and PyYAML, would take those for booleans and numbers.

use serde_json::Value;

const KEYWORDS: [&str; 9] = ["true", "false", "yes", "no", "y", "n", "on", "off", "null"];

/// A document that begins with `---`, so that several can follow each other.
pub(crate) fn document(value: &Value) -> String {
    format!("---\n{}", block(value))
}

fn block(value: &Value) -> String {
    let indented = |value: &Value| block(value).replace('\n', "\n  ");
    let field = |(key, value): (&String, &Value)| match value {
        Value::Array(items) if !items.is_empty() => format!("{}:\n{}", string(key), block(value)),
        Value::Object(all) if !all.is_empty() => format!("{}:\n  {}", string(key), indented(value)),
        _ => format!("{}: {}", string(key), block(value)),
    };
    let lines: Vec<_> = match value {
        Value::Array(all) if !all.is_empty() => all.iter().map(|element| format!("- {}", indented(element))).collect(),
        Value::Object(all) if !all.is_empty() => all.iter().map(field).collect(),
        Value::String(text) => return string(text),
        other => return other.to_string(),
    };
    lines.join("\n")
}

fn string(text: &str) -> String {
    let is_plain = text.starts_with(|character: char| character.is_ascii_alphabetic())
        && text.chars().all(|character| character.is_ascii_alphanumeric() || "-_./".contains(character))
        && !KEYWORDS.iter().any(|keyword| text.eq_ignore_ascii_case(keyword));
    if is_plain {
        return text.to_owned();
    }

    let mut quoted = String::new();
    for char in Value::from(text).to_string().chars() {
        // JSON allows these as they are, but YAML refuses them or takes them for line breaks.
        if char.is_control() || "\u{2028}\u{2029}\u{feff}\u{fffe}\u{ffff}".contains(char) {
            quoted += &format!("\\u{:04x}", u32::from(char))
        } else {
            quoted.push(char)
        }
    }
    quoted
}

#[cfg(feature = "cli")]
#[cfg(test)]
#[test]
fn a_document_reads_back_and_quotes_what_is_ambiguous() {
    let value = serde_json::json!([{ "a": ["No", "10:30"], "b": { "c": "shop/x" } }]);
    assert_eq!(document(&value), "---\n- a:\n  - \"No\"\n  - \"10:30\"\n  b:\n    c: shop/x");
    let value = serde_json::json!({ "1": [[], {}, [[null, u64::MAX], -0.5]], "": "a\n\u{85}\u{7f} #源\"" });
    assert_eq!(serde_saphyr::from_str(&document(&value)).ok(), Some(value));
}
