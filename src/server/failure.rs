//! Errors of servers and commands: one line of text, and an exit code for scripts.

use std::error::Error;
use std::fmt;

/// The exit code of a failure. Code 2 is clap's, for an invalid command line.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[repr(u8)]
#[cfg_attr(not(feature = "commands"), allow(dead_code, reason = "only calls of a cluster have the other codes"))]
pub(crate) enum Exit {
    /// A permanent error; see the text.
    Failed = 1,
    /// Unavailable, and nothing was done: retry later.
    Unavailable = 3,
    /// The certificate is not accepted, or its role is not sufficient.
    Denied = 4,
    /// The outcome is unknown: check before retrying.
    Unknown = 5,
}

/// Why a command failed, in one line.
#[derive(Clone, Debug)]
pub(crate) struct Failure {
    text: String,
    exit: Exit,
}

impl Failure {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        // Texts of causes may contain line breaks.
        let text = text.into();
        Self { text: text.split_whitespace().collect::<Vec<_>>().join(" "), exit: Exit::Failed }
    }

    /// Sets the exit code.
    pub(crate) fn with(self, exit: Exit) -> Self {
        Self { exit, ..self }
    }

    pub(crate) fn exit(&self) -> Exit {
        self.exit
    }
}

impl fmt::Display for Failure {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)
    }
}

impl<E: Error> From<E> for Failure {
    /// The error with its causes, unless its text already contains them.
    fn from(error: E) -> Self {
        let mut text = error.to_string();
        for cause in std::iter::successors(error.source(), |&cause| cause.source()).map(ToString::to_string) {
            if !text.contains(&cause) {
                text = format!("{text}: {cause}");
            }
        }
        Self::new(text)
    }
}

/// Adds what was being done to an error.
pub(crate) trait Context<T> {
    fn context(self, what: impl fmt::Display) -> Result<T, Failure>;
}

impl<T, E: Into<Failure>> Context<T> for Result<T, E> {
    fn context(self, what: impl fmt::Display) -> Result<T, Failure> {
        self.map_err(|error| {
            let Failure { text, exit } = error.into();
            Failure::new(format!("{what}: {text}")).with(exit)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_failure_is_one_line() {
        assert_eq!(Failure::new("a\n  b\r\nc").to_string(), "a b c");
        let error = std::io::Error::other("disk on fire");
        let result: Result<(), _> = Err(error);
        let failure = result.context("cannot read x").expect_err("failure");
        assert_eq!(failure.to_string(), "cannot read x: disk on fire");
        assert_eq!(failure.exit(), Exit::Failed);
        let away: Result<(), _> = Err(Failure::new("away").with(Exit::Unavailable));
        let failure = away.context("node 3").expect_err("failure");
        assert_eq!(failure.exit(), Exit::Unavailable);
    }
}
