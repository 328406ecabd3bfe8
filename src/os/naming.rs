//! Gives finished files their names, also on SMB shares and mounts of object stores, which can do less than a disk.

use std::fs::{self, File};
use std::io::{self, ErrorKind};
use std::path::Path;

/// Renames a file, but never over another one.
///
/// Some file systems can neither link a file nor rename it on that condition. The name is then looked up before a plain
/// rename, so of two callers that want it at the same moment, the second may replace the file of the first.
///
/// # Errors
/// [`ErrorKind::AlreadyExists`] if the name is taken.
pub(crate) fn rename_new(from: &Path, to: &Path) -> io::Result<()> {
    rename_by(&[link_and_remove, rename_exclusively], from, to)
}

/// A way to give a name that the file system refuses atomically if the name is taken.
type Atomic = fn(&Path, &Path) -> io::Result<()>;

fn rename_by(ways: &[Atomic], from: &Path, to: &Path) -> io::Result<()> {
    for way in ways {
        match way(from, to) {
            // File systems refuse with various numbers, and a real fault also stops the last way.
            Err(error) if error.kind() != ErrorKind::AlreadyExists => {}
            done => return done,
        }
    }
    match to.symlink_metadata() {
        Ok(_) => Err(ErrorKind::AlreadyExists.into()),
        Err(error) if error.kind() == ErrorKind::NotFound => fs::rename(from, to),
        Err(error) => Err(error),
    }
}

fn link_and_remove(from: &Path, to: &Path) -> io::Result<()> {
    fs::hard_link(from, to)?;
    // The file has its name, whether or not the old one goes.
    let _ = fs::remove_file(from);
    Ok(())
}

#[cfg(target_os = "linux")]
fn rename_exclusively(from: &Path, to: &Path) -> io::Result<()> {
    use rustix::fs::{CWD, RenameFlags, renameat_with};
    Ok(renameat_with(CWD, from, CWD, to, RenameFlags::NOREPLACE)?)
}

#[cfg(not(target_os = "linux"))]
fn rename_exclusively(_: &Path, _: &Path) -> io::Result<()> {
    Err(ErrorKind::Unsupported.into())
}

/// Makes the names in a directory durable, unless its file system has no such call. That is too weak for a log.
///
/// # Errors
/// Those of the file system.
pub(crate) fn sync_names(dir: &Path) -> io::Result<()> {
    let lacking = [ErrorKind::InvalidInput, ErrorKind::Unsupported];
    match File::open(dir)?.sync_all() {
        Err(error) if lacking.contains(&error.kind()) => Ok(()),
        synced => synced,
    }
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[test]
    fn no_way_of_naming_replaces_a_file() {
        let refusals: [Atomic; 5] = [
            |_, _| Err(Errno::PERM.into()),
            |_, _| Err(Errno::OPNOTSUPP.into()),
            |_, _| Err(Errno::NOSYS.into()),
            |_, _| Err(Errno::INVAL.into()),
            |_, _| Err(Errno::IO.into()),
        ];
        let without_links = refusals.map(|refused| [refused, rename_exclusively]);
        let without_both = refusals.map(|refused| [refused; 2]);
        let all: [Atomic; 2] = [link_and_remove, rename_exclusively];

        for ways in [all].into_iter().chain(without_links).chain(without_both) {
            let dir = tempfile::tempdir().expect("a directory");
            let [from, to] = ["from", "to"].map(|name| dir.path().join(name));
            let refused = || rename_by(&ways, &from, &to).expect_err("refused").kind();
            assert_eq!(refused(), ErrorKind::NotFound);

            fs::write(&from, "first").expect("written");
            rename_by(&ways, &from, &to).expect("renamed");
            assert!(!from.exists());

            fs::write(&from, "second").expect("written");
            assert_eq!(refused(), ErrorKind::AlreadyExists);
            assert_eq!(fs::read_to_string(&to).expect("there"), "first");
        }
    }

    #[cfg(target_os = "linux")]
    #[test]
    fn a_directory_that_cannot_be_synced_is_no_error_but_a_missing_one_is() {
        let proc = Path::new("/proc");
        assert!(File::open(proc).expect("opens").sync_all().is_err());
        sync_names(proc).expect("there is nothing to do");
        sync_names(&proc.join("missing")).expect_err("missing");
    }
}
