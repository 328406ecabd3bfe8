//! The paths that Rust code names, in `use` declarations and elsewhere.

use std::collections::BTreeSet;

use super::source::{is_word, words};

/// One leaf of a use tree.
pub(crate) struct Import {
    /// The segments of the path. The last one of a glob is `*`.
    pub(crate) path: Vec<String>,
    /// The name that it has in the importing file.
    pub(crate) name: String,
}

/// The file `wal/map.rs` is module `[wal, map]`; `lib.rs` is `[]`.
pub(crate) fn module_path(path: &str) -> Vec<String> {
    let path = path.strip_prefix("src/").unwrap_or(path);
    let path = path.strip_suffix(".rs").unwrap_or(path);
    // Conveyor's folder also has the module `router`, and the parts that Conveyor adds to other modules.
    let path = match path.strip_prefix("conveyor/").and_then(|rest| rest.split_once('/')) {
        Some(("router", rest)) => format!("router/{rest}"),
        Some((module @ ("client" | "server" | "sim"), rest)) => format!("{module}/conveyor/{rest}"),
        _ => path.to_owned(),
    };
    let parts = path.split('/').filter(|part| !["mod", "lib", "main"].contains(part));
    parts.map(str::to_owned).collect()
}

/// What the `use` declarations of `code` import.
pub(crate) fn imports(code: &str) -> Vec<Import> {
    let trees = words(code, "use").map(|at| use_tree(&code[at + "use".len()..]).0);
    trees.flatten().collect()
}

/// Every path that `code` names outside its re-exports. A single name is a path too, unless it is
/// that of a field or a method.
pub(crate) fn paths(code: &str) -> BTreeSet<Vec<String>> {
    let (mut found, mut at) = (BTreeSet::new(), 0);
    while let Some(skipped) = code[at..].bytes().position(is_word) {
        at += skipped;
        let line = code[..at].rsplit('\n').next().unwrap_or_default();
        let (tree, length) = use_tree(&code[at..]);
        let rest = &code[at + length..];
        if &code[at..at + length] == "use" && line.trim_start().starts_with("pub") {
            at += rest.find(';').unwrap_or_default();
        } else if !line.ends_with(['.', ':']) && !rest.starts_with(':') {
            found.extend(tree.into_iter().map(|import| import.path));
        }
        at += length;
    }
    found
}

/// The leaves of the use tree or the path at the start of `code`, and its length.
pub(crate) fn use_tree(code: &str) -> (Vec<Import>, usize) {
    let mut leaves = Vec::new();
    let length = expand(code, &[], &mut leaves);
    (leaves, length)
}

fn expand(code: &str, prefix: &[String], leaves: &mut Vec<Import>) -> usize {
    let start = skip_space(code, 0);
    if code[start..].starts_with('{') {
        return expand_group(code, start + 1, prefix, leaves);
    }
    let segment = if code[start..].starts_with('*') { "*" } else { word(&code[start..]) };
    let end = start + segment.len();
    let mut path = prefix.to_vec();
    if !segment.is_empty() && (segment != "self" || prefix.is_empty()) {
        path.push(segment.to_owned());
    }
    if code[end..].starts_with("::") {
        return end + 2 + expand(&code[end + 2..], &path, leaves);
    }
    // A macro is defined at the root by the language, wherever it belongs.
    if let Some(last) = path.last().filter(|_| !code[end..].starts_with('!')) {
        let name = code[end..].strip_prefix(" as ").map_or(last.as_str(), word);
        let name = name.to_owned();
        leaves.push(Import { path, name });
    }
    end
}

fn expand_group(code: &str, mut at: usize, prefix: &[String], leaves: &mut Vec<Import>) -> usize {
    loop {
        at = skip_space(code, at);
        match code[at..].bytes().next() {
            None => return at,
            Some(b'}') => return at + 1,
            Some(byte) if is_word(byte) || byte == b'{' || byte == b'*' => {
                at += expand(&code[at..], prefix, leaves);
                // A renamed import: `name as other`.
                at += code[at..].find([',', '}']).unwrap_or_default();
            }
            Some(_) => at += 1,
        }
    }
}

fn word(code: &str) -> &str {
    &code[..code.bytes().take_while(|byte| is_word(*byte)).count()]
}

fn skip_space(code: &str, at: usize) -> usize {
    code.len() - code[at..].trim_start().len()
}
