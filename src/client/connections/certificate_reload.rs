//! Certificates that are read again for each new connection, for commands of the program that outlast them.

use std::sync::{Mutex, OnceLock};

use crate::concurrency::lock;
use crate::grpc::{EdgeFiles, EdgeIdentity, check};

#[derive(Debug, Default)]
pub(in crate::client) struct Renewal {
    files: OnceLock<EdgeFiles>,
    /// What the files held when they were last usable.
    latest: Mutex<Option<EdgeIdentity>>,
}

impl Renewal {
    pub(in crate::client) fn read_from(&self, files: EdgeFiles) {
        self.files.get_or_init(|| files);
    }

    /// The identity for a new connection to `endpoint`, if there is a later one than the client began with.
    ///
    /// Files that are missing or do not match are ignored, since they may be in the middle of their replacement.
    pub(in crate::client) fn identity(&self, endpoint: &str) -> Option<EdgeIdentity> {
        let files = self.files.get()?;
        // A pipe can be read only once, and opening it again may block.
        let paths = [&files.ca, &files.cert, &files.key];
        if !paths.into_iter().chain(&files.crl).all(|path| path.is_file()) {
            return lock(&self.latest).clone();
        }
        let usable = EdgeIdentity::load(files).ok().filter(|identity| check(endpoint, Some(identity)).is_ok());
        let mut latest = lock(&self.latest);
        if usable.is_some() {
            *latest = usable;
        }
        latest.clone()
    }
}
