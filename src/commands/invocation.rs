//! How a host's process was started, so that its help can name it and `dev` can start it again.

use std::ffi::{OsStr, OsString};
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::Command;

use crate::server::failure::{Context, Failure};

pub(super) struct Invocation {
    /// The first argument of the process.
    program: OsString,
    /// The arguments that the host has taken for itself. None if the host has not passed on the process's last ones.
    prefix: Option<Vec<OsString>>,
}

impl Invocation {
    /// `given` are the arguments that the host has passed on.
    pub(super) fn of_process(given: &[OsString]) -> Self {
        Self::new(std::env::args_os().collect(), given)
    }

    pub(super) fn new(process: Vec<OsString>, given: &[OsString]) -> Self {
        let Some((program, args)) = process.split_first() else {
            return Self { program: OsString::new(), prefix: None };
        };
        Self { program: program.clone(), prefix: args.strip_suffix(given).map(<[_]>::to_vec) }
    }

    /// The name of the program's file.
    pub(super) fn name(&self) -> String {
        Path::new(&self.program).file_name().unwrap_or_default().to_string_lossy().into_owned()
    }

    /// The name, and the prefix up to its first flag. A later word may be the value of a flag.
    pub(super) fn commands(&self) -> Vec<String> {
        let prefix = self.prefix.iter().flatten().map(|word| word.to_string_lossy().into_owned());
        [self.name()].into_iter().chain(prefix.take_while(|word| !word.starts_with('-'))).collect()
    }

    /// The words before a command, for help and hints.
    pub(super) fn for_help(&self) -> String {
        self.with_prefix(self.name())
    }

    /// The words before a command, for a shell in any directory.
    pub(super) fn for_shell(&self) -> String {
        let is_from_path = !self.program.as_encoded_bytes().contains(&b'/');
        let absolute = std::path::absolute(&self.program).ok().filter(|_| !is_from_path);
        self.with_prefix(absolute.map_or_else(|| quoted(&self.program), quoted))
    }

    fn with_prefix(&self, program: String) -> String {
        self.prefix.iter().flatten().fold(program, |words, word| format!("{words} {}", quoted(word)))
    }

    /// Another process of this program, which lacks only its command.
    pub(super) fn again(&self) -> Result<Command, Failure> {
        let Some(prefix) = &self.prefix else {
            return Err(Failure::new(
                "`dev` cannot tell with which arguments to start its nodes: the program must give `run_with` the last \
                 arguments of the process, unchanged",
            ));
        };

        let mut command = Command::new(std::env::current_exe().context("cannot find this program's file")?);
        command.arg0(&self.program).args(prefix);
        Ok(command)
    }
}

/// A word as a shell must be given it.
pub(super) fn quoted(word: impl AsRef<OsStr>) -> String {
    let word = word.as_ref().to_string_lossy();
    let is_plain = !word.is_empty() && word.chars().all(|char| char.is_alphanumeric() || "_-./:,=+@".contains(char));
    if is_plain { word.into_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn invocation(process: &[&str], given: &[&str]) -> Invocation {
        let given: Vec<_> = given.iter().map(OsString::from).collect();
        Invocation::new(process.iter().map(OsString::from).collect(), &given)
    }

    #[test]
    fn the_prefix_is_what_precedes_the_given_arguments() {
        let known = invocation(&["shop", "node", "--region", "it's here", "dev"], &["dev"]);
        assert_eq!(known.for_shell(), r"shop node --region 'it'\''s here'");
        assert_eq!(known.commands(), ["shop", "node"]);
        assert_eq!(Vec::from_iter(known.again().expect("a command").get_args()), ["node", "--region", "it's here"]);

        for (process, given) in [
            (&["shop", "trial"][..], &["dev"][..]),
            (&["shop", "dev", "--verbose"], &["dev"]),
            (&["shop", "dev"], &["dev", "--nodes", "1"]),
            (&["dev"], &["dev"]),
        ] {
            assert!(invocation(process, given).again().is_err(), "{process:?}");
        }
    }

    #[test]
    fn a_relative_path_of_the_program_is_made_absolute_for_a_shell() {
        let relative = invocation(&["target/debug/shop", "dev"], &["dev"]);
        assert_eq!(relative.for_help(), "shop");
        assert_eq!(relative.for_shell(), quoted(std::env::current_dir().expect("a path").join("target/debug/shop")));
    }
}
