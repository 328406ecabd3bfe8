//! Interrupted uploads, which are kept for a while so that clients can resume them.
//!
//! Only the process knows them. Their incomplete files are removed when it ends, or at the next start.

use std::collections::{BTreeMap, VecDeque};
use std::io::{self, Read, Write};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::{Duration, Instant};

use aws_lc_rs::digest::{Context, SHA256};

use super::compression::{BUFFER, BackupLimits};
use super::error::BackupError;
use super::id::BackupId;
use super::job::Job;
use super::listing::Listed;
use super::partial::{Partial, SteppedWriter};
use super::verify::invalid;
use crate::concurrency::lock;

/// Interrupted uploads that are kept; one more replaces the oldest.
const KEPT: usize = 4;
/// Complete uploads that are remembered.
const FINISHED: usize = 16;

/// Length and hash of an upload, announced by the client.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Sum {
    /// The length in bytes.
    pub(crate) len: u64,
    /// The SHA-256 of the whole file.
    pub(crate) sha256: [u8; 32],
}

/// The state of an upload.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct Upload {
    /// The announced length and hash.
    pub(crate) sum: Sum,
    /// Bytes received: the offset at which to resume.
    pub(crate) received: u64,
    /// Whether the upload is in progress.
    pub(crate) under_way: bool,
    /// The backup, if the upload is complete.
    pub(crate) finished: Option<Listed>,
}

/// The uploads of one directory.
#[derive(Clone, Default)]
pub(super) struct Uploads(Arc<Mutex<Known>>);

#[derive(Default)]
struct Known {
    /// The uploads that were interrupted, with the time of the interruption.
    kept: BTreeMap<BackupId, (Arrived, Instant)>,
    under_way: BTreeMap<BackupId, Sum>,
    finished: VecDeque<(BackupId, Sum, Listed)>,
}

/// The received part of a file. Between two calls, file, hash and length agree.
pub(super) struct Arrived {
    pub(super) partial: Partial,
    expected: Sum,
    hash: Context,
    len: u64,
}

impl Arrived {
    pub(super) fn new(partial: Partial, expected: Sum) -> Self {
        Self { partial, expected, hash: Context::new(&SHA256), len: 0 }
    }

    /// Receives the rest of the announced file.
    pub(super) fn take(&mut self, input: &mut dyn Read, job: &Job) -> io::Result<()> {
        let mut buffer = vec![0; BUFFER];
        let mut out = SteppedWriter::new(&self.partial.file);
        loop {
            let got = input.read(&mut buffer)?;
            let piece = buffer.get(..got).unwrap_or_default();
            if got == 0 {
                break;
            }
            if self.len + got as u64 > self.expected.len {
                return Err(invalid("it is longer than announced"));
            }

            out.write_all(piece)?;
            self.hash.update(piece);
            self.len += got as u64;
            job.step(got)?;
        }

        // A clone, since an interrupted upload continues the hash.
        let sha256 = self.hash.clone().finish();
        if self.len != self.expected.len || sha256.as_ref() != self.expected.sha256 {
            return Err(invalid("its length or hash differs from what was announced"));
        }
        self.partial.file.sync_all()
    }
}

impl Uploads {
    fn lock(&self) -> MutexGuard<'_, Known> {
        lock(&self.0)
    }

    /// Drops an interrupted upload of `id`. Returns whether there was one.
    pub(super) fn forget(&self, id: &BackupId) -> bool {
        let mut known = self.lock();
        known.finished.retain(|(finished, ..)| finished != id);
        known.kept.remove(id).is_some()
    }

    /// The upload of this name, if one is known.
    pub(super) fn get(&self, id: &BackupId) -> Option<Upload> {
        let known = self.lock();
        if let Some((kept, _)) = known.kept.get(id) {
            return Some(Upload { sum: kept.expected, received: kept.len, under_way: false, finished: None });
        }
        if let Some(sum) = known.under_way.get(id) {
            return Some(Upload { sum: *sum, received: 0, under_way: true, finished: None });
        }
        let finished = known.finished.iter().find(|(finished, ..)| finished == id);
        finished.map(|(_, sum, listed)| Upload {
            sum: *sum,
            received: sum.len,
            under_way: false,
            finished: Some(listed.clone()),
        })
    }

    /// The number of uploads in progress.
    pub(super) fn in_progress(&self) -> usize {
        self.lock().under_way.len()
    }

    /// Removes interrupted uploads older than `keep`.
    pub(super) fn forget_old(&self, keep: Duration) {
        let mut known = self.lock();
        known.kept.retain(|_, kept| kept.1.elapsed() < keep);
    }

    /// Takes what is kept of an interrupted upload, if it ends at `from`.
    pub(super) fn resume(&self, id: &BackupId, from: u64, expected: Sum) -> Result<Arrived, BackupError> {
        let mut known = self.lock();
        let why = match known.kept.get(id) {
            None => "no part of it is kept; begin at 0".to_owned(),
            Some((kept, _)) if kept.expected != expected => {
                "the part that is kept belongs to another file; begin at 0, or use another id".to_owned()
            }
            Some((kept, _)) if kept.len != from => format!("{} bytes are kept; continue at that offset", kept.len),
            Some(_) => match known.kept.remove(id) {
                Some((kept, _)) if kept.partial.file.metadata().is_ok_and(|file| file.len() == from) => {
                    return Ok(kept);
                }
                _ => "the part that was kept is damaged; begin at 0".to_owned(),
            },
        };
        Err(BackupError::NotGoneOn { id: id.clone(), why })
    }

    /// Reserves the name for an upload.
    pub(super) fn reserve(&self, id: &BackupId, expected: Sum) -> Result<UnderWay, BackupError> {
        let mut known = self.lock();
        if known.under_way.contains_key(id) {
            return Err(BackupError::Exists(id.clone()));
        }
        known.under_way.insert(id.clone(), expected);
        Ok(UnderWay { id: id.clone(), expected, uploads: self.clone(), let_go: false })
    }
}

/// Reserves a name for an upload in progress, until it is dropped.
pub(super) struct UnderWay {
    id: BackupId,
    expected: Sum,
    uploads: Uploads,
    let_go: bool,
}

impl UnderWay {
    /// Keeps an interrupted upload, and releases the name at the same time, so that it can be resumed.
    pub(super) fn broke_off(mut self, arrived: Arrived, limits: BackupLimits) {
        if arrived.len == 0 || limits.keep_uploads == Duration::ZERO {
            return drop(arrived);
        }
        let mut known = self.uploads.lock();
        self.let_go = known.under_way.remove(&self.id).is_some();
        known.kept.insert(self.id.clone(), (arrived, Instant::now()));
        known.hold_limits(limits.max_bytes);
    }

    /// Remembers a complete upload.
    pub(super) fn finished(self, arrived: Arrived, listed: &Listed) {
        drop(arrived);
        let mut known = self.uploads.lock();
        known.finished.retain(|(id, ..)| *id != self.id);
        known.finished.push_back((self.id.clone(), self.expected, listed.clone()));
        if known.finished.len() > FINISHED {
            known.finished.pop_front();
        }
    }
}

impl Drop for UnderWay {
    fn drop(&mut self) {
        if !self.let_go {
            self.uploads.lock().under_way.remove(&self.id);
        }
    }
}

impl Known {
    fn hold_limits(&mut self, max_bytes: u64) {
        let bytes = |known: &Self| known.kept.values().map(|kept| kept.0.len).sum::<u64>();
        while self.kept.len() > KEPT || bytes(self) > max_bytes {
            let oldest = self.kept.iter().min_by_key(|(_, kept)| kept.1);
            let Some(oldest) = oldest.map(|(id, _)| id.clone()) else {
                return;
            };
            self.kept.remove(&oldest);
        }
    }
}

#[cfg(test)]
mod tests;
