//! Recognises a full disk in the error of a store. This decides only the advice, and never whether work is repeated.

use std::error::Error;
use std::io::{self, ErrorKind};

use crate::state_machine::StoreError;

/// The wordings of the C libraries, of `io::ErrorKind` and of SQLite. Neither redb nor SQLite gives an `io::Error` as
/// the source of its own, and a panic has only a text.
const WORDINGS: [&str; 4] = ["no space left on device", "disk quota exceeded", "no storage space", "disk is full"];

pub(crate) fn names_full_disk(text: &str) -> bool {
    let text = text.to_lowercase();
    WORDINGS.iter().any(|wording| text.contains(wording))
}

/// The message of `error`, which [names a full disk](names_full_disk) if that is among its causes.
pub(super) fn describe(error: &StoreError) -> String {
    let text = error.to_string();
    let outermost: &(dyn Error + 'static) = &**error;
    let mut causes = std::iter::successors(Some(outermost), |&cause| cause.source());
    if !names_full_disk(&text) && causes.any(is_full_disk) { format!("{text} (the disk is full)") } else { text }
}

fn is_full_disk(error: &(dyn Error + 'static)) -> bool {
    let kind = error.downcast_ref().map(io::Error::kind);
    matches!(kind, Some(ErrorKind::StorageFull | ErrorKind::QuotaExceeded)) || names_full_disk(&error.to_string())
}

#[cfg(test)]
mod tests {
    use rustix::io::Errno;

    use super::*;

    #[derive(Debug, thiserror::Error)]
    #[error("cannot insert")]
    struct Wrapped(#[source] io::Error);

    #[test]
    fn a_full_disk_is_recognised_by_its_kind_its_text_or_its_source() {
        let is_full = |error: StoreError| names_full_disk(&describe(&error));
        assert!(is_full(io::Error::new(ErrorKind::StorageFull, "a").into()));
        assert!(is_full(io::Error::from(Errno::DQUOT).to_string().into()));
        assert!(is_full(redb::StorageError::Io(Errno::NOSPC.into()).into()));
        assert!(is_full(Wrapped(Errno::NOSPC.into()).into()));
        assert!(!is_full("tenant quota exceeded".into()));
        assert!(!is_full(Wrapped(Errno::IO.into()).into()));
    }
}
