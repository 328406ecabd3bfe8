//! The words with which a user calls this program, for hints that name one of its commands.

use std::sync::OnceLock;

static OWN_COMMAND: OnceLock<String> = OnceLock::new();

/// Makes hints name a host that has all commands itself.
#[cfg(feature = "commands")]
pub(crate) fn set_own_command(words: String) {
    OWN_COMMAND.get_or_init(|| words);
}

pub(crate) fn own_command() -> &'static str {
    OWN_COMMAND.get().map_or("conveyor-raft", String::as_str)
}
