//! The tables of what a node and the Rust client report for each sequence of up to three replies.
//!
//! A reply is that of the first command of an attempt. A batch has two commands, of which the second shares an unknown
//! outcome or an expiry, and is otherwise not appended. After the last reply, the cluster stays overloaded.
//!
//! `UPDATE_REPLIES=1` rewrites a table.

use std::cell::Cell;
use std::fmt::Write;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(crate) enum Reply {
    Response,
    NotKept,
    Unknown,
    Overloaded,
    NotAppended,
    Expired,
    Invalid,
    /// Overloaded for longer than the call waits.
    Full,
}

impl Reply {
    /// The reply to the `nth` command of the attempt.
    pub(crate) fn to(self, nth: usize) -> Self {
        if nth == 0 || matches!(self, Self::Unknown | Self::Expired) { self } else { Self::NotAppended }
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) enum Way {
    Once,
    Session,
    Batch,
}

/// The replies to the attempts of one call.
pub(crate) struct Script {
    replies: Vec<Reply>,
    attempts: Cell<usize>,
    new_sessions: Cell<usize>,
}

impl Script {
    pub(crate) fn next(&self) -> Reply {
        let nth = self.attempts.replace(self.attempts.get() + 1);
        self.replies.get(nth).copied().unwrap_or(Reply::Full)
    }

    /// A session that is opened before the first attempt replaces none of this call.
    pub(crate) fn note_new_session(&self) {
        self.new_sessions.update(|count| count + usize::from(self.attempts.get() > 0));
    }
}

/// The name of an enum's variant.
pub(crate) fn variant(value: &impl std::fmt::Debug) -> String {
    format!("{value:?}").chars().take_while(char::is_ascii_alphabetic).collect()
}

/// Shows a response as `R`, a lost one as `N`, and a command that may be applied as `?`.
pub(crate) fn commands<R>(outcomes: &[Option<R>], unknown: usize) -> String {
    let known = outcomes.iter().map(|outcome| if outcome.is_some() { 'R' } else { 'N' });
    format!("[{}{}]", String::from_iter(known), "?".repeat(unknown))
}

/// Compares what `call` reports with the table in the file `name`. A cell is empty if the call has ended before the
/// last reply, and has a `+` for each session that the call has replaced.
pub(crate) async fn check(name: &str, mut call: impl AsyncFnMut(Way, &Script) -> String) {
    use Reply::{Expired, Invalid, NotAppended, NotKept, Overloaded, Response, Unknown};

    let mut table = String::new();
    let mut add_row = |replies: &str, [once, session, batch]: [&str; 3]| {
        let row = format!("{replies:36}| {once:26}| {session:24}| {batch}");
        writeln!(table, "{}", row.trim_end()).expect("a string");
    };
    add_row("replies", ["propose_once", "a session's propose", "propose_batch"]);

    let mut pending = vec![(Vec::new(), [true; 3])];
    while let Some((replies, mut goes_on)) = pending.pop() {
        let mut cells = [const { String::new() }; 3];
        for (nth, way) in [Way::Once, Way::Session, Way::Batch].into_iter().enumerate() {
            if goes_on[nth] {
                let script = Script { replies: replies.clone(), attempts: Cell::new(0), new_sessions: Cell::new(0) };
                cells[nth] = call(way, &script).await + &" +".repeat(script.new_sessions.get());
                goes_on[nth] = script.attempts.get() > replies.len();
            }
        }
        add_row(&Vec::from_iter(replies.iter().map(variant)).join(" "), cells.each_ref().map(String::as_str));

        if replies.len() < 3 && goes_on.contains(&true) {
            let next = [Invalid, Expired, NotAppended, Overloaded, Unknown, NotKept, Response];
            pending.extend(next.map(|reply| ([&replies[..], &[reply]].concat(), goes_on)));
        }
    }

    let path = format!("{}/tests/replies/{name}", env!("CARGO_MANIFEST_DIR"));
    if std::env::var_os("UPDATE_REPLIES").is_some() {
        std::fs::write(&path, &table).expect("written");
    }
    let expected = std::fs::read_to_string(path).expect("the table");
    for (found, expected) in table.lines().zip(expected.lines()) {
        assert_eq!(found, expected);
    }
    assert_eq!(table.lines().count(), expected.lines().count());
}
