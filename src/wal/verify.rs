//! Checks whether a log would open, without changing it.

use std::io;

use super::io::Files;
use super::survey::Verified;
use super::{OfflineLog, OpenError};

/// In a log that is in use, what looks damaged may be a change under way. It counts if it stays.
const PASSES: usize = 4;

/// Checks everything that opening does, and changes nothing. Of a running node's log it reports the state at
/// some moment of the call.
///
/// # Errors
/// Those that opening would return.
pub fn verify<F: Files>(files: &F, distrust_page_cache: bool) -> Result<Verified, OpenError> {
    let mut seen = None;
    let mut pass = 1;
    loop {
        let result = OfflineLog::read(files, distrust_page_cache).map(|log| log.verified);
        let trouble = match &result {
            Err(OpenError::Corrupt(damage)) => damage.to_string(),
            // A running node removed the file meanwhile.
            Err(OpenError::Io { source, what }) if source.kind() == io::ErrorKind::NotFound => what.clone(),
            _ => return result,
        };

        // Trouble that a running node's writes cause differs between passes, whereas damage stays the same.
        if pass == PASSES || seen.as_ref() == Some(&trouble) {
            return result;
        }
        seen = Some(trouble);
        pass += 1;
    }
}
