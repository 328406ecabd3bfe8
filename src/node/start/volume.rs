//! Keeps a node from beginning a log that would vanish with its container, or at a restart of its machine.

use std::path::Path;

use super::abstention::has_run;
use super::founding::RECOVERED;
use crate::wal::{LogOptions, META_FILE, OpenError, ephemeral_refusal};

/// Refuses a new log on overlayfs or tmpfs. A debug build and the temporary directory are for trials, so they pass.
pub(crate) fn check_volume(dir: &Path, options: &LogOptions) -> Result<(), OpenError> {
    check_in_build(!cfg!(debug_assertions), dir, &std::env::temp_dir(), options)
}

fn check_in_build(is_optimised: bool, dir: &Path, temporary: &Path, options: &LogOptions) -> Result<(), OpenError> {
    if !is_optimised || options.allow_unsupported_fs {
        return Ok(());
    }
    // A restore, a recovery or a seed has no options of the log, so its directory is new until a node has run in it.
    let is_new = || !dir.join(META_FILE).exists() || (dir.join(RECOVERED).exists() && !has_run(dir));
    ephemeral_refusal(dir, temporary).filter(|_| is_new()).map_or(Ok(()), Err)
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;
    use crate::node::start::restore::IN_MEMORY_FILE;

    #[test]
    fn an_optimised_build_begins_a_log_in_memory_only_in_the_temporary_directory_or_if_allowed() {
        if crate::os::PORTABLE {
            return;
        }
        let ram = tempfile::tempdir_in("/dev/shm").expect("a directory");
        let [data, temporary] = ["data", "tmp"].map(|name| ram.path().join(name));
        fs::create_dir(&temporary).expect("made");
        let default = LogOptions::default();
        let passes = |dir: &Path| check_in_build(true, dir, &temporary, &default).is_ok();

        let said = check_in_build(true, &data, &temporary, &default).expect_err("refused").to_string();
        assert!(
            ["on tmpfs", "use a volume", "allow_unsupported_fs"].iter().all(|words| said.contains(words)),
            "{said}"
        );
        let allowed = LogOptions { allow_unsupported_fs: true, ..LogOptions::default() };
        check_in_build(true, &data, &temporary, &allowed).expect("allowed");
        check_in_build(false, &data, &temporary, &default).expect("a debug build");
        assert!(passes(&temporary.join("a/b")) && !passes(&ram.path().join("tmp-2")));

        // The place counts, and not its name.
        fs::create_dir(&data).expect("made");
        std::os::unix::fs::symlink(&data, temporary.join("link")).expect("linked");
        assert!(!passes(&data) && !passes(&temporary.join("link")) && !passes(&temporary.join("../data")));

        for (file, is_in_use) in [(META_FILE, true), (RECOVERED, false), (IN_MEMORY_FILE, true)] {
            fs::write(data.join(file), "").expect("written");
            assert_eq!(passes(&data), is_in_use, "{file}");
        }
    }
}
