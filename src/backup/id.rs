//! Names of backups.

use std::fmt;
use std::str::FromStr;

const MAX_LEN: usize = 128;

/// The name of a backup: `[a-z0-9][a-z0-9._-]{0,127}` without `..`.
///
/// Clients choose names and the store joins them to its path, so no name may lead out of the directory.
///
/// A name is safe as a part of a path: it holds no separator or NUL, and names no parent directory or hidden file.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct BackupId(String);

/// A text that is no valid name of a backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "a backup id is 1 to 128 characters of a-z, 0-9, '.', '_' and '-', begins with a letter or \
     digit, and holds no \"..\""
)]
pub struct BackupIdError;

impl BackupId {
    /// The prefix of backups that no quorum has confirmed, and which may therefore lack acknowledged commands.
    pub const UNCONFIRMED: &str = "unconfirmed-";

    /// Whether the name starts with [`UNCONFIRMED`](Self::UNCONFIRMED).
    ///
    /// ```
    /// let id: conveyor_raft::backup::BackupId = "unconfirmed-nightly".parse()?;
    /// assert!(id.is_unconfirmed());
    /// # Ok::<_, conveyor_raft::backup::BackupIdError>(())
    /// ```
    pub fn is_unconfirmed(&self) -> bool {
        self.0.starts_with(Self::UNCONFIRMED)
    }

    /// The id as text.
    pub fn as_str(&self) -> &str {
        &self.0
    }
}

impl FromStr for BackupId {
    type Err = BackupIdError;

    fn from_str(text: &str) -> Result<Self, BackupIdError> {
        let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
        let first = text.bytes().next().is_some_and(plain);
        let rest = text.bytes().all(|byte| plain(byte) || matches!(byte, b'.' | b'_' | b'-'));
        if first && rest && text.len() <= MAX_LEN && !text.contains("..") {
            Ok(Self(text.to_owned()))
        } else {
            Err(BackupIdError)
        }
    }
}

impl fmt::Display for BackupId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ids_are_names_and_never_paths() {
        for good in ["a", "0", "nightly-2026.01.02_3", &"x".repeat(128)] {
            assert!(good.parse::<BackupId>().is_ok(), "{good}");
        }

        for bad in [
            "",
            ".",
            "..",
            "../x",
            "a/../b",
            "a..b",
            "/etc/passwd",
            "a/b",
            "a\\b",
            ".hidden",
            "-rf",
            "_x",
            "A",
            "a b",
            "a\0",
            "ä",
            "a\n",
            &"x".repeat(129),
        ] {
            assert!(bad.parse::<BackupId>().is_err(), "{bad:?}");
        }
    }

    #[test]
    fn no_text_of_few_bytes_escapes_the_alphabet() {
        for first in 0..=u8::MAX {
            for second in 0..=u8::MAX {
                let Ok(text) = String::from_utf8(vec![first, second]) else {
                    continue;
                };
                let accepted = text.parse::<BackupId>().is_ok();
                let plain = |byte: u8| byte.is_ascii_lowercase() || byte.is_ascii_digit();
                let expected = plain(first) && (plain(second) || b"._-".contains(&second));
                assert_eq!(accepted, expected, "{text:?}");
            }
        }
    }
}
