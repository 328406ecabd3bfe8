//! Refuses SQL that cannot be replicated. This catches mistakes, not attacks: writers have to send deterministic SQL.
use Token::{Symbol, Text, Word};

const VERBS: &str = "create alter drop insert replace update delete with";
/// Words that would end the node's transaction, reach its records, or give each node another result.
const REFUSED: &str = "rollback deferred raft temp temporary random randomblob changes total_changes \
    last_insert_rowid current_date current_time current_timestamp sqlite_version sqlite_source_id fts5_source_id \
    sqlite_compileoption_get sqlite_compileoption_used dbstat";
/// The words after which a name with a parenthesis is a table with its columns, and no function.
const BEFORE_TABLES: &str = "into table exists references view";
const DATE_FUNCTIONS: &str = "date time datetime julianday unixepoch strftime timediff";
/// The time values that read the node's clock, and the modifiers that read its time zone.
const CLOCK_VALUES: &str = "now subsec subsecond";
const ZONE_MODIFIERS: &str = "localtime utc";
pub(super) const NO_PRAGMA: &str = "must not have a pragma after a semicolon";

#[derive(Clone, Copy, PartialEq)]
enum Token<'a> {
    /// A keyword, a number or a name, without its quotes.
    Word(&'a str),
    Text(&'a str),
    Symbol(char),
}

/// Why a statement must not be proposed, if so.
pub(super) fn refusal(sql: &str) -> Option<String> {
    let sql = sql.to_lowercase();
    let tokens = tokens(&sql);
    let first = tokens.iter().find(|token| **token != Symbol(';'));
    if !matches!(first, Some(Word(verb)) if among(VERBS, verb)) {
        return Some(format!("must begin with one of: {VERBS}"));
    }
    if has_pragma(&sql) {
        return Some(NO_PRAGMA.into());
    }

    let follows = |at: usize, words| matches!(tokens[..at], [.., Word(word)] if among(words, word));
    let reads_schema = sql.contains("sqlite_schema") || sql.contains("sqlite_master");
    (0..tokens.len()).find_map(|at| match &tokens[at..] {
        [Word(word), ..]
            if among(REFUSED, word)
                || word.strip_prefix("pragma_").is_some_and(is_pragma)
                || (*word == "rootpage" && reads_schema) =>
        {
            Some(format!("must not use {word}"))
        }
        // From a column, it could reach a date function later.
        [Text("now"), ..] => Some("must not use 'now'".into()),
        [Word(name), Symbol('('), rest @ ..]
            if among(DATE_FUNCTIONS, name) && !follows(at, BEFORE_TABLES) && reads_clock(name, rest) =>
        {
            Some(format!("{name}() must not use the clock or the time zone of a node"))
        }
        _ => None,
    })
}

/// A command of several statements fails. But SQLite has parsed them by then, which puts a pragma into effect until the
/// node restarts, also after `EXPLAIN`.
pub(super) fn has_pragma(sql: &str) -> bool {
    let begins = |pair: &[Token]| matches!(pair, [Symbol(';'), Word("pragma" | "explain")]);
    sql.contains(';') && tokens(&sql.to_lowercase()).windows(2).any(begins)
}

pub(super) fn returns_rows(sql: &str) -> bool {
    tokens(&sql.to_lowercase()).contains(&Word("returning"))
}

/// Whether SQLite has a pragma of this name, which a statement could read as a table.
fn is_pragma(name: &str) -> bool {
    let sql = "SELECT 1 FROM pragma_pragma_list WHERE name = ?";
    let db = rusqlite::Connection::open_in_memory();
    db.and_then(|db| db.prepare(sql)?.exists([name])).unwrap_or(true)
}

fn among(list: &str, word: &str) -> bool {
    // The search is much quicker than the split, and rules out most words.
    word.len() > 1 && list.contains(word) && list.split(' ').any(|listed| listed == word)
}

/// Whether a call of a date function depends on the node. Without a time value, it takes the present time.
fn reads_clock(function: &str, after_parenthesis: &[Token]) -> bool {
    let mut depth = 0;
    // The words and texts of each argument are joined, since SQLite takes an unknown name in double quotes as a text.
    let mut arguments = vec![None::<String>];
    for token in after_parenthesis {
        match token {
            Symbol(')') if depth == 0 => break,
            Symbol(',') if depth == 0 => arguments.push(None),
            Symbol('(') => depth += 1,
            Symbol(')') => depth -= 1,
            Symbol(_) => {}
            Word(text) | Text(text) => {
                let argument = arguments.last_mut().expect("there is one from the start");
                argument.get_or_insert_default().push_str(text);
            }
        }
    }

    let times = match function {
        "strftime" => 1..2,
        "timediff" => 0..2,
        _ => 0..1,
    };
    let arguments: Vec<_> = arguments.into_iter().flatten().collect();
    let has = |list, some: &[String]| some.iter().any(|argument| among(list, argument));
    arguments.len() < times.end || has(ZONE_MODIFIERS, &arguments[times.end..]) || has(CLOCK_VALUES, &arguments[times])
}

/// Splits a statement, and drops its comments. A doubled quote gives two tokens, which does no harm here.
fn tokens(mut sql: &str) -> Vec<Token<'_>> {
    let is_word = |letter: char| letter.is_alphanumeric() || letter == '_';
    let mut tokens = Vec::new();
    while let Some(first) = sql.chars().next() {
        let start = sql;
        sql = &sql[first.len_utf8()..];
        match first {
            '-' if sql.starts_with('-') => _ = take_until(&mut sql, "\n"),
            '/' if sql.starts_with('*') => sql = sql[1..].split_once("*/").unwrap_or_default().1,
            '\'' => tokens.push(Text(take_until(&mut sql, "'"))),
            '"' | '`' => tokens.push(Word(take_until(&mut sql, &start[..1]))),
            '[' => tokens.push(Word(take_until(&mut sql, "]"))),
            _ if is_word(first) => {
                sql = sql.trim_start_matches(is_word);
                tokens.push(Word(&start[..start.len() - sql.len()]));
            }
            '(' | ')' | ',' | ';' => tokens.push(Symbol(first)),
            _ => {}
        }
    }
    tokens
}

fn take_until<'a>(sql: &mut &'a str, end: &str) -> &'a str {
    let (taken, rest) = sql.split_once(end).unwrap_or((sql, ""));
    *sql = rest;
    taken
}
