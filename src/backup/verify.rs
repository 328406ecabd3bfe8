//! Verifies a backup by restoring it into a new state machine.

use std::fs::File;
use std::io::{self, BufReader, Read, Seek, SeekFrom};
use std::os::unix::fs::FileExt;
use std::path::Path;

use flate2::CrcReader;

use super::compression::{BUFFER, BackupLimits, Compression, decompress, unwrap};
use super::format::{BackupInfo, HEAD_LEN, Head};
use super::job::Job;
use crate::core::{READ_LEVEL, Versions, digests_conflict};
use crate::node::apply::memory::Memory;
use crate::node::apply::within_memory::WithinMemory;
use crate::node::untyped::machine::DynMachine;
use crate::os::heap;
use crate::state_machine::{RestoreError, StateMachine, with_second_pass, with_stored_digest};

/// A backup that passed every check.
#[derive(Debug)]
#[non_exhaustive]
pub struct Verified<S> {
    /// What the backup contains.
    pub info: BackupInfo,
    /// How the backup is compressed.
    pub compression: Compression,
    /// Bytes of its file in a directory of backups.
    pub size: u64,
    /// The state.
    pub machine: S,
}

impl Verified<()> {
    /// Adds the state machine that the backup was restored into.
    pub(super) fn with<S>(self, machine: S) -> Verified<S> {
        Verified { info: self.info, compression: self.compression, size: self.size, machine }
    }
}

/// Restores a backup from a file, which may be compressed as a whole, into `machine`, which is new.
///
/// # Errors
/// `InvalidData` if it is damaged or a serde state would ignore stored values, `FileTooLarge` if it exceeds the limits,
/// `OutOfMemory` if its state does not fit into memory, otherwise those of the file.
pub fn verify_file<S: StateMachine>(path: &Path, mut machine: S, limits: BackupLimits) -> io::Result<Verified<S>> {
    Ok(verify_file_into(path, &mut machine, limits).map_err(unmarked)?.with(machine))
}

/// [`verify_file`] for any state machine. An error may be marked as an [`UnreadableState`].
pub(crate) fn verify_file_into(
    path: &Path,
    machine: &mut dyn DynMachine,
    limits: BackupLimits,
) -> io::Result<Verified<()>> {
    with_second_pass(|_| {
        let file = File::open(path)?;
        let (wrapping, mut plain) = unwrap(&file, limits)?;
        verify_into(&mut plain, known_len(&file, wrapping), machine, limits, None)
    })
}

/// [`verify`] for a job, of a whole file. `wrapping` is the compression of the whole file that it was unpacked from.
pub(super) fn verify_for(
    mut file: &File,
    wrapping: Compression,
    job: &Job,
    machine: &mut dyn DynMachine,
    limits: BackupLimits,
) -> io::Result<Verified<()>> {
    let verified = with_second_pass(|_| {
        file.seek(SeekFrom::Start(0))?;
        // Freed memory must not count as used.
        if heap::may_trim(state_bytes(file)) {
            heap::trim();
        }
        let mut input = BufReader::with_capacity(BUFFER, job.watched(file));
        verify_into(&mut input, known_len(file, wrapping), machine, limits, Some(job))
    });

    // A cancelled job looks like a file that ends too early.
    job.go_on().and(verified.map_err(unmarked))
}

/// The bytes that a backup really has. A pipe does not tell, and a small file can unpack to a large one.
fn known_len(file: &File, wrapping: Compression) -> Option<u64> {
    let metadata = file.metadata().ok()?;
    (metadata.is_file() && wrapping == Compression::None).then_some(metadata.len())
}

/// The bytes of a file's state without compression; 0 if its head is damaged, which the verification reports.
fn state_bytes(file: &File) -> u64 {
    let mut head = [0; HEAD_LEN];
    let head = file.read_exact_at(&mut head, 0).ok().and_then(|()| Head::open(&head).ok());
    head.map_or(0, |head| head.body().state_len)
}

/// Restores a backup into `machine`, which is new.
///
/// A large serde state has to be read twice if it borrows strings from its input, or converts values within `flatten`,
/// `tag` or `untagged`. It may also have to if its types have changed. Only [`verify_file`] can do that.
/// Only that call knows the length of a file, too, so here each prefix must keep to [`BackupLimits::max_ratio`].
///
/// # Errors
/// Those of [`verify_file`].
pub fn verify<S: StateMachine>(input: &mut dyn Read, mut machine: S, limits: BackupLimits) -> io::Result<Verified<S>> {
    Ok(verify_into(input, None, &mut machine, limits, None).map_err(unmarked)?.with(machine))
}

fn verify_into(
    input: &mut dyn Read,
    input_len: Option<u64>,
    machine: &mut dyn DynMachine,
    limits: BackupLimits,
    job: Option<&Job>,
) -> io::Result<Verified<()>> {
    let mut head = [0; HEAD_LEN];
    input.read_exact(&mut head).map_err(cut_short)?;
    let head = Head::open(&head).map_err(|error| invalid(error.to_string()))?;
    let info = head.info();
    let body = head.body();
    let versions = Versions::unpack(info.feature_level);
    let supported = machine.info().check_versions(versions, READ_LEVEL);
    supported.map_err(|why| unreadable(invalid(why.to_string())))?;
    limits.allow(body.state_len, body.len)?;

    // The writer judges the ratio of the whole body, whose beginning may compress far better than the rest. A head
    // proves that ratio only if the body is really there.
    let has_body = input_len.is_some_and(|len| len >= body.file_len());
    let prefix_limits = if has_body { BackupLimits { max_ratio: u64::MAX, ..limits } } else { limits };
    let mut packed = CrcReader::new((&mut *input).take(body.len));
    let unpacked = decompress(body.compression, &mut packed, prefix_limits)?;
    // One further byte shows that the state is longer than its head says.
    let most = body.state_len.saturating_add(1);
    let mut state = unpacked.take(most);
    let mut watched = WithinMemory::new(&mut state, Memory::now);
    let restored = with_stored_digest(info.digest, || match job {
        // A temporary store grows with the decompressed bytes, which may be hundreds of times those of the file.
        Some(job) => machine.restore(&mut job.watched(&mut watched)),
        None => machine.restore(&mut watched),
    });
    watched.had_enough()?;
    let rest = match &restored {
        Ok(()) => io::copy(&mut state, &mut io::sink()),
        Err(_) => Ok(0),
    };
    let state_len = most - state.limit();
    drop(state);
    let drained = io::copy(&mut packed, &mut io::sink());

    // A wrong checksum explains any error of the state machine.
    if drained.is_ok() && (packed.get_ref().limit() > 0 || packed.crc().sum() != body.crc) {
        return Err(invalid("the checksum of its content does not match"));
    }
    if state_len > body.state_len {
        return Err(invalid("its state is longer than its head says"));
    }
    restored.map_err(|error| match error {
        RestoreError::Io(error) if drained.is_ok() && is_about_content(&error) => unreadable(error),
        RestoreError::Io(error) => error,
        RestoreError::Invalid(why) if drained.is_ok() => unreadable(invalid(why)),
        RestoreError::Invalid(why) => invalid(why),
    })?;
    if rest? > 0 || state_len != body.state_len || input.read(&mut [0])? > 0 {
        return Err(invalid("bytes are left over after its state"));
    }
    if digests_conflict(machine.digest(), info.digest, machine.info().digest_tag) {
        return Err(invalid("the digest of its state does not match"));
    }
    Ok(Verified { info, compression: body.compression, size: body.file_len(), machine: () })
}

/// Why the state machine refuses a backup whose checksums have matched so far. Another program may read that state.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(crate) struct UnreadableState(io::Error);

fn unreadable(error: io::Error) -> io::Error {
    io::Error::new(error.kind(), UnreadableState(error))
}

/// The error as the state machine has returned it, since a caller may look for its own type in it.
fn unmarked(error: io::Error) -> io::Error {
    error.downcast().map_or_else(|error| error, |UnreadableState(error)| error)
}

/// Whether a state machine has refused the bytes themselves, and not run out of space or memory.
fn is_about_content(error: &io::Error) -> bool {
    matches!(error.kind(), io::ErrorKind::InvalidData | io::ErrorKind::UnexpectedEof)
}

pub(super) fn invalid(why: impl Into<String>) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, why.into())
}

pub(super) fn cut_short(error: io::Error) -> io::Error {
    match error.kind() {
        io::ErrorKind::UnexpectedEof => invalid("it is cut short"),
        _ => error,
    }
}

#[cfg(test)]
mod tests;
