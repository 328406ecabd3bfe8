//! Writes backups: of this node's state, or uploaded by a client.
//!
//! A file gets its name only after it was written under another one, synced and read back.

use std::fs::{self, File};
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::{Path, PathBuf};

use zerocopy::IntoBytes;

use super::compression::{BUFFER, BackupLimits, Compression, compress, decompress, unwrap};
use super::error::BackupError;
use super::format::{BackupInfo, Body, HEAD_LEN, Head};
use super::id::BackupId;
use super::job::Job;
use super::listing::Listed;
use super::partial::{
    Blocks, PACKING, PARTIAL, Partial, SteppedWriter, create_locked, is_in_use, remove_unlocked, unique_name,
};
use super::store::{BackupStore, SUFFIX};
use super::uploads::{Arrived, Sum, UnderWay};
use super::verify::{Verified, invalid, verify_for};
use crate::node::apply::memory::Memory;
use crate::node::apply::within_memory::WithinMemory;
use crate::node::untyped::machine;
use crate::os::heap;
use crate::os::naming::rename_new;
use crate::os::removal::LargeFile;
use crate::state_machine::{Frozen, with_second_pass};

/// An incomplete file matters little to the next backup if the free room is this many times its size.
const AMPLE_ROOM: u64 = 8;

impl BackupStore {
    /// Writes a backup. It is durable when this returns.
    ///
    /// `check` restores what was written, so that a backup which cannot be restored is reported now, and returns its
    /// contents. The state stays uncompressed if its compression exceeds the limits for reading.
    ///
    /// `check` is called again if a serde state asks for a second pass.
    ///
    /// # Errors
    /// If the name is taken, on an error of the disk or of `check`, if `check` runs short of memory, or if the job is
    /// cancelled. Nothing is left behind then.
    pub(crate) fn create(
        &self,
        id: &BackupId,
        state: Box<dyn Frozen>,
        how: Compression,
        job: &Job,
        check: impl FnMut(&mut dyn Read) -> io::Result<BackupInfo>,
    ) -> Result<Listed, BackupError> {
        let earlier = self.incomplete_now(id);
        self.write_and_publish(id, state, how, job, check).inspect_err(|error| free_space_after(error, &earlier))
    }

    fn write_and_publish(
        &self,
        id: &BackupId,
        state: Box<dyn Frozen>,
        how: Compression,
        job: &Job,
        check: impl FnMut(&mut dyn Read) -> io::Result<BackupInfo>,
    ) -> Result<Listed, BackupError> {
        let plain = self.begin_file(id, PARTIAL)?;
        let limits = self.limits();
        let (info, body) = write_state(&plain.file, state, job, limits, check)
            .map_err(|error| self.explain_write(id, &plain.path, error))?;
        if how == Compression::None {
            return self.seal_and_publish(id, plain, (info, body), job);
        }

        let packed = self.begin_file(id, PACKING)?;
        let smaller = pack(&plain.file, &packed.file, (&info, &body), how, job)
            .map_err(|error| self.explain_write(id, &packed.path, error))?;
        if check_readable(&smaller, limits).is_err() {
            return self.seal_and_publish(id, plain, (info, body), job);
        }

        let listed = self.seal_and_publish(id, packed, (info, smaller), job)?;
        if let Some(uncompressed) = LargeFile::open(&plain.path) {
            drop(plain);
            let _ = uncompressed.free(|| job.go_on().is_err());
        }
        Ok(listed)
    }

    /// Receives the file of a backup, which may be compressed as a whole, and restores it into `machine`, which is new,
    /// to check it. It is durable when this returns.
    ///
    /// `from` is the offset of `input` in the file: 0, or where [`upload`](Self::upload) says that an interrupted
    /// upload of the same file ends.
    ///
    /// # Errors
    /// If the name is taken, on an error of the disk, if the file is not the announced one, or if `from` is
    /// wrong. Nothing of this call is left behind then. An interrupted upload
    /// ([`Cancelled`](BackupError::Cancelled)) is kept for a while.
    pub(crate) fn receive(
        &self,
        id: &BackupId,
        (from, input): (u64, &mut dyn Read),
        expected: Sum,
        job: &Job,
        machine: &mut dyn machine::DynMachine,
    ) -> Result<Listed, BackupError> {
        let limits = self.limits();
        limits.allow(expected.len, expected.len).map_err(|error| self.explain(id, self.dir(), error))?;
        let earlier = self.incomplete_now(id);
        let free_space = |error: &BackupError| free_space_after(error, &earlier);
        let (mut arrived, under_way) = self.open_upload(id, from, expected).inspect_err(free_space)?;

        let taken = arrived.take(input, job);
        let taken = taken.map_err(|error| self.explain_write(id, &arrived.partial.path, error));
        let taken = taken.and_then(|()| self.verify_and_publish(id, &arrived.partial, job, machine));

        match &taken {
            Ok(listed) => under_way.finished(arrived, listed),
            Err(BackupError::Cancelled(_)) => under_way.broke_off(arrived, limits),
            // Removed before the name is released, for an upload that begins anew.
            Err(_) => drop(arrived),
        }
        taken.inspect_err(free_space)
    }

    /// Begins an upload, or resumes an interrupted one.
    fn open_upload(&self, id: &BackupId, from: u64, expected: Sum) -> Result<(Arrived, UnderWay), BackupError> {
        self.forget_old_uploads();
        let under_way = self.uploads.reserve(id, expected)?;
        let arrived = match from {
            0 => Arrived::new(self.begin_file(id, PARTIAL)?, expected),
            _ => self.uploads.resume(id, from, expected)?,
        };
        Ok((arrived, under_way))
    }

    /// Checks a complete file and gives it its name.
    fn verify_and_publish(
        &self,
        id: &BackupId,
        arrived: &Partial,
        job: &Job,
        machine: &mut dyn machine::DynMachine,
    ) -> Result<Listed, BackupError> {
        let limits = self.limits();
        let explain = |error| self.explain_write(id, &arrived.path, error);
        let (how, plain) = unwrap(rewound(&arrived.file).map_err(explain)?, limits).map_err(explain)?;
        let mut unpacked = None;
        if how != Compression::None {
            let partial = unpacked.insert(self.begin_file(id, PACKING)?);
            copy(plain, &partial.file, job).map_err(explain)?;
        }

        let Partial { file, path, .. } = unpacked.as_ref().unwrap_or(arrived);
        let Verified { size, info, compression, .. } = verify_for(file, how, job, machine, limits).map_err(explain)?;
        self.publish(id, path, job)?;
        Ok(Listed { id: id.clone(), size, info, compression })
    }

    fn begin_file(&self, id: &BackupId, suffix: &str) -> Result<Partial, BackupError> {
        if self.path(id, SUFFIX).symlink_metadata().is_ok() {
            return Err(BackupError::Exists(id.clone()));
        }

        if suffix == PARTIAL {
            // A new file of this name replaces an interrupted upload.
            self.uploads.forget(id);
            for other in self.incomplete(id)? {
                // This only saves work. Of two calls that both pass, only one gets the name.
                if is_in_use(&other) {
                    return Err(BackupError::Exists(id.clone()));
                }
                if self.is_in_the_way(&other) {
                    let _ = remove_unlocked(&other);
                }
            }
        }

        let name = unique_name(id, suffix).map_err(|error| self.explain(id, self.dir(), error))?;
        let path = self.dir().join(name);
        match create_locked(&path) {
            Ok(file) => Ok(Partial { file, path, blocks: Blocks::default() }),
            Err(error) => Err(self.explain(id, &path, error)),
        }
    }

    /// Whether a new backup may need the room of this file.
    fn is_in_the_way(&self, path: &Path) -> bool {
        let len = path.metadata().map_or(0, |file| file.len());
        let free = rustix::fs::statvfs(self.dir());
        free.is_ok_and(|free| free.f_bavail.saturating_mul(free.f_frsize) / AMPLE_ROOM < len)
    }

    /// Seals the head and gives the file its name.
    fn seal_and_publish(
        &self,
        id: &BackupId,
        partial: Partial,
        (info, body): (BackupInfo, Body),
        job: &Job,
    ) -> Result<Listed, BackupError> {
        check_readable(&body, self.limits()).map_err(|error| self.explain(id, &partial.path, error))?;

        let mut file = &partial.file;
        file.seek(SeekFrom::Start(0))
            .and_then(|_| file.write_all(Head::seal(&info, &body).as_bytes()))
            .and_then(|()| file.sync_all())
            .map_err(|error| self.explain_write(id, &partial.path, error))?;
        self.publish(id, &partial.path, job)?;
        Ok(Listed { id: id.clone(), size: body.file_len(), info, compression: body.compression })
    }

    /// Gives the file at `path` its name, durably.
    fn publish(&self, id: &BackupId, path: &Path, job: &Job) -> Result<(), BackupError> {
        // The caller may have cancelled during the checks.
        job.step(0).map_err(|error| self.explain(id, path, error))?;
        let named = self.path(id, SUFFIX);
        rename_new(path, &named).map_err(|error| self.explain_write(id, path, error))?;
        self.sync_dir().inspect_err(|_| {
            // A failed call leaves no backup.
            let _ = fs::remove_file(&named);
        })?;
        // A node that has crashed may not come back. If its files were always removed sooner, two nodes that cannot see
        // each other's locks could keep each other from ever finishing.
        for left in self.incomplete(id).unwrap_or_default().iter().filter(|left| !is_in_use(left)) {
            let _ = remove_unlocked(left);
        }
        Ok(())
    }

    /// The incomplete files of this backup, with their lengths.
    fn incomplete_now(&self, id: &BackupId) -> Vec<(PathBuf, Option<u64>)> {
        let paths = self.incomplete(id).unwrap_or_default();
        paths.iter().map(|path| (path.clone(), len_of(path))).collect()
    }

    /// As [`explain`](Self::explain), for an incomplete file, which another node may have removed.
    fn explain_write(&self, id: &BackupId, path: &Path, error: io::Error) -> BackupError {
        use io::ErrorKind::{NotFound, StaleNetworkFileHandle};
        if !matches!(error.kind(), NotFound | StaleNetworkFileHandle) || path.exists() {
            return self.explain(id, path, error);
        }
        if self.path(id, SUFFIX).exists() {
            return BackupError::Exists(id.clone());
        }
        let why = "the incomplete file was removed, perhaps by a node that cannot see this one's locks";
        self.explain(id, path, io::Error::other(why))
    }
}

/// Checks that a reader with these limits takes a file with this body. The head counts for the size of a file.
fn check_readable(body: &Body, limits: BackupLimits) -> io::Result<()> {
    limits.allow(body.file_len(), body.file_len())?;
    limits.allow(body.state_len, body.len)
}

/// If a backup has lacked space, gives its next attempt the space that a crashed one still takes. A file that is new
/// or has grown since the attempt began is that of a living node, even if its lock does not show here.
fn free_space_after(error: &BackupError, earlier: &[(PathBuf, Option<u64>)]) {
    if matches!(error, BackupError::Full { .. }) {
        for (path, _) in earlier.iter().filter(|(path, len)| len_of(path) == *len && !is_in_use(path)) {
            let _ = remove_unlocked(path);
        }
    }
}

/// Opening the file makes NFS ask its server.
fn len_of(path: &Path) -> Option<u64> {
    Some(File::open(path).ok()?.metadata().ok()?.len())
}

fn rewound(mut file: &File) -> io::Result<&File> {
    file.seek(SeekFrom::Start(0))?;
    Ok(file)
}

fn body_of(mut file: &File) -> io::Result<&File> {
    file.seek(SeekFrom::Start(HEAD_LEN as u64))?;
    Ok(file)
}

fn buffered(file: &File) -> BufWriter<SteppedWriter<'_>> {
    BufWriter::with_capacity(BUFFER, SteppedWriter::new(file))
}

fn write_state(
    mut file: &File,
    state: Box<dyn Frozen>,
    job: &Job,
    limits: BackupLimits,
    mut check: impl FnMut(&mut dyn Read) -> io::Result<BackupInfo>,
) -> io::Result<(BackupInfo, Body)> {
    file.write_all(&[0; HEAD_LEN])?;
    let mut out = Checked::new(buffered(file), job);
    out.max_len = limits.max_bytes;
    let written = state.write(&mut out).and_then(|()| out.flush());
    // A serializer may hide why the job has ended.
    job.go_on()?;
    limits.allow(out.len, out.len)?;
    written?;

    let body = Body { compression: Compression::None, len: out.len, state_len: out.len, crc: out.crc.finalize() };
    let info = with_second_pass(|_| {
        // Freed memory must not count as used.
        if heap::may_trim(body.state_len) {
            heap::trim();
        }
        let written = WithinMemory::new(job.watched(body_of(file)?), Memory::now);
        let mut written = BufReader::with_capacity(BUFFER, written);
        let info = check(&mut written);
        written.get_ref().had_enough().and(info)
    });
    // A cancelled job looks like a file that ends too early.
    Ok((job.go_on().and(info)?, body))
}

/// Writes the same backup compressed, and reads it back.
fn pack(
    from: &File,
    mut into: &File,
    (info, plain): (&BackupInfo, &Body),
    how: Compression,
    job: &Job,
) -> io::Result<Body> {
    into.write_all(&[0; HEAD_LEN])?;
    let mut out = Checked::new(buffered(into), job);
    let mut state = BufReader::with_capacity(BUFFER, body_of(from)?);
    compress(how, &mut state, &mut out)?;
    out.flush()?;
    let body = Body { compression: how, len: out.len, state_len: plain.state_len, crc: out.crc.finalize() };

    let unbounded = BackupLimits { max_bytes: u64::MAX, max_ratio: u64::MAX, ..BackupLimits::default() };
    let packed = BufReader::with_capacity(BUFFER, body_of(into)?);
    let reading = job.without_files();
    let mut again = Checked::new(io::sink(), &reading);
    io::copy(&mut decompress(how, packed, unbounded)?, &mut again)?;

    if (again.len, again.crc.finalize()) == (plain.state_len, plain.crc) {
        Ok(body)
    } else {
        Err(invalid(format!(
            "the compressed state at index {} does not decompress to the original",
            info.applied.index
        )))
    }
}

fn copy(mut from: impl Read, file: &File, job: &Job) -> io::Result<()> {
    let mut out = Checked::new(buffered(file), job);
    io::copy(&mut from, &mut out)?;
    out.flush()?;
    file.sync_all()
}

/// Writes at the rate of a job, and computes length and checksum.
struct Checked<'a, W> {
    out: W,
    job: &'a Job,
    crc: crc32fast::Hasher,
    len: u64,
    /// Writes fail once `len` has passed this.
    max_len: u64,
}

impl<'a, W> Checked<'a, W> {
    fn new(out: W, job: &'a Job) -> Self {
        Self { out, job, crc: crc32fast::Hasher::new(), len: 0, max_len: u64::MAX }
    }
}

impl<W: Write> Write for Checked<'_, W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.len > self.max_len {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        // In pieces, so that the job can stop a state that writes itself in one call.
        let piece = bytes.get(..BUFFER).unwrap_or(bytes);
        self.job.step(piece.len())?;
        self.out.write_all(piece)?;
        self.crc.update(piece);
        self.len += piece.len() as u64;
        Ok(piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}

#[cfg(test)]
mod tests;
