//! A directory of backups. Several nodes may share it.

use std::fs::{self, File, OpenOptions};
use std::io::{self, Read, Seek, SeekFrom};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use aws_lc_rs::digest::{Context, SHA256};
use rustix::fs::OFlags;
use zerocopy::IntoBytes;

use super::compression::{BUFFER, BackupLimits, Compression};
use super::error::BackupError;
use super::format::{HEAD_LEN, Head};
use super::id::BackupId;
use super::job::Job;
use super::listing::{Damaged, Listed, Listing};
use super::partial::{id_of_incomplete, remove_unlocked};
use super::uploads::{Upload, Uploads};
use super::verify::{Verified, verify_for};
use crate::node::untyped::machine::DynMachine;
use crate::os::naming::sync_names;
use crate::state_machine::ignores_values;

pub(super) const SUFFIX: &str = ".snapshot";

/// A directory of backups.
#[derive(Clone)]
pub(crate) struct BackupStore {
    dir: PathBuf,
    limits: BackupLimits,
    pub(super) uploads: Uploads,
}

impl BackupStore {
    /// Opens the directory, which is created if it is missing, and removes incomplete files that a crash left. Those
    /// that another node is writing stay, if its locks reach this machine. Otherwise its backup fails.
    ///
    /// # Errors
    /// If it cannot be created or read.
    pub(crate) fn open(dir: impl Into<PathBuf>, limits: BackupLimits) -> Result<Self, BackupError> {
        let store = Self::unprepared(dir.into(), limits);
        store.prepare()?;
        Ok(store)
    }

    /// A store that has not touched its directory yet.
    pub(crate) fn unprepared(dir: PathBuf, limits: BackupLimits) -> Self {
        Self { dir, limits, uploads: Uploads::default() }
    }

    /// Creates the directory if it is missing, and removes what a crash left.
    pub(crate) fn prepare(&self) -> Result<(), BackupError> {
        fs::create_dir_all(&self.dir).map_err(|error| self.fail(&self.dir, error))?;
        for name in self.names()? {
            if id_of_incomplete(&name).is_some() {
                let path = self.dir.join(&name);
                remove_unlocked(&path).map_err(|error| self.fail(&path, error))?;
            }
        }
        Ok(())
    }

    /// The directory.
    pub(crate) fn dir(&self) -> &Path {
        &self.dir
    }

    /// The limits that it was opened with.
    pub(crate) fn limits(&self) -> BackupLimits {
        self.limits
    }

    /// All backups. Only their heads are read.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub(crate) fn list(&self) -> Result<Listing, BackupError> {
        let mut list = Listing::default();
        for id in self.ids()? {
            match self.open_file(&id) {
                Ok((_, head, size)) => {
                    list.whole.push(Listed { id, size, info: head.info(), compression: head.body().compression })
                }
                // Deleted since the directory was read.
                Err(BackupError::NotFound(_)) => {}
                Err(BackupError::Damaged { id, why }) => {
                    list.damaged.push(Damaged { id, why });
                }
                Err(error) => list.damaged.push(Damaged { id, why: error.to_string() }),
            }
        }

        list.whole.sort_by(|a, b| a.id.cmp(&b.id));
        list.damaged.sort_by(|a, b| a.id.cmp(&b.id));
        Ok(list)
    }

    /// Verifies the checksum of a backup and opens it for reading.
    ///
    /// # Errors
    /// If there is none of this name, or it is damaged.
    pub(crate) fn read(&self, id: &BackupId) -> Result<BackupReader, BackupError> {
        let (file, head, size) = self.open_file(id)?;
        let path = self.path(id, SUFFIX);
        let (crc, sha256) = hash_file(&head, &file).map_err(|error| self.fail(&path, error))?;
        if crc != head.body().crc {
            return Err(BackupError::Damaged {
                id: id.clone(),
                why: "the checksum of its content does not match".to_owned(),
            });
        }
        Ok(BackupReader { file, size, sha256 })
    }

    /// Restores a backup into `machine`, which is new, and checks everything.
    ///
    /// # Errors
    /// If there is none of this name, a check fails, or the job is cancelled.
    pub(crate) fn verify(
        &self,
        id: &BackupId,
        job: &Job,
        machine: &mut dyn DynMachine,
    ) -> Result<Verified<()>, BackupError> {
        let (file, _, _) = self.open_file(id)?;
        let verified = verify_for(&file, Compression::None, job, machine, self.limits);
        verified.map_err(|error| self.explain(id, &self.path(id, SUFFIX), error))
    }

    /// Whether the file of this name is damaged.
    pub(crate) fn is_damaged(&self, id: &BackupId) -> bool {
        matches!(self.open_file(id), Err(BackupError::Damaged { .. }))
    }

    /// The bytes of a backup's state without compression.
    #[cfg(feature = "grpc")]
    pub(crate) fn state_bytes(&self, id: &BackupId) -> Result<u64, BackupError> {
        Ok(self.open_file(id)?.1.body().state_len)
    }

    /// When a backup was written.
    ///
    /// # Errors
    /// If there is none of this name, or on an error of the file system.
    pub(crate) fn written(&self, id: &BackupId) -> Result<SystemTime, BackupError> {
        let path = self.path(id, SUFFIX);
        let written = fs::symlink_metadata(&path).and_then(|metadata| metadata.modified());
        written.map_err(|error| self.explain(id, &path, error))
    }

    /// Deletes a backup, and an interrupted upload of this name. Open readers are not affected.
    ///
    /// # Errors
    /// If there is none of this name, or on an error of the file system.
    pub(crate) fn delete(&self, id: &BackupId) -> Result<(), BackupError> {
        let path = self.path(id, SUFFIX);
        let kept = self.uploads.forget(id);
        // The file is not freed in steps, which would empty a bind mount of it.
        match fs::remove_file(&path) {
            Ok(()) => {
                // If a power failure undoes this, the backup can be deleted again.
                let _ = self.sync_dir();
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::NotFound && kept => Ok(()),
            Err(error) => Err(self.explain(id, &path, error)),
        }
    }

    /// Gives a backup another name, in place of any that has it.
    #[cfg(feature = "grpc")]
    pub(super) fn rename(&self, from: &BackupId, to: &BackupId) -> Result<(), BackupError> {
        let path = self.path(from, SUFFIX);
        fs::rename(&path, self.path(to, SUFFIX)).map_err(|error| self.explain(from, &path, error))?;
        self.sync_dir()
    }

    /// The upload of this name, if one is known.
    pub(crate) fn upload(&self, id: &BackupId) -> Option<Upload> {
        self.forget_old_uploads();
        self.uploads.get(id)
    }

    /// Uploads in progress.
    pub(crate) fn uploads_under_way(&self) -> usize {
        self.uploads.in_progress()
    }

    /// Removes interrupted uploads older than [`BackupLimits::keep_uploads`], as every
    /// call about uploads does.
    pub(crate) fn forget_old_uploads(&self) {
        self.uploads.forget_old(self.limits().keep_uploads);
    }

    fn open_file(&self, id: &BackupId) -> Result<(File, Head, u64), BackupError> {
        let path = self.path(id, SUFFIX);
        let fail = |error: io::Error| self.explain(id, &path, error);
        let damaged = |why: String| BackupError::Damaged { id: id.clone(), why };

        // A symbolic link here could lead to any file of the machine, and a pipe could block the call.
        let mut file = OpenOptions::new()
            .read(true)
            .custom_flags((OFlags::NOFOLLOW | OFlags::NONBLOCK).bits() as i32)
            .open(&path)
            .map_err(fail)?;
        let metadata = file.metadata().map_err(fail)?;
        if !metadata.is_file() {
            return Err(damaged("it is no file".to_owned()));
        }

        let mut head = [0; HEAD_LEN];
        file.read_exact(&mut head).map_err(|error| match error.kind() {
            io::ErrorKind::UnexpectedEof => damaged("it is cut short".to_owned()),
            _ => fail(error),
        })?;
        let head = Head::open(&head).map_err(|error| damaged(error.to_string()))?;
        if head.body().file_len() != metadata.len() {
            return Err(damaged("its length is not what its head says".to_owned()));
        }
        Ok((file, head, metadata.len()))
    }

    fn ids(&self) -> Result<Vec<BackupId>, BackupError> {
        Ok(self.names()?.iter().filter_map(|name| name.strip_suffix(SUFFIX)?.parse().ok()).collect())
    }

    fn names(&self) -> Result<Vec<String>, BackupError> {
        let entries = fs::read_dir(&self.dir).map_err(|error| self.fail(&self.dir, error))?;
        let mut names = Vec::new();
        for entry in entries {
            let entry = entry.map_err(|error| self.fail(&self.dir, error))?;
            // Other names than UTF-8 are not backups.
            names.extend(entry.file_name().into_string().ok());
        }
        Ok(names)
    }

    /// The incomplete files of this backup, of all nodes.
    pub(super) fn incomplete(&self, id: &BackupId) -> Result<Vec<PathBuf>, BackupError> {
        let mut names = self.names()?;
        names.retain(|name| id_of_incomplete(name) == Some(id.as_str()));
        Ok(names.iter().map(|name| self.dir.join(name)).collect())
    }

    pub(super) fn path(&self, id: &BackupId, suffix: &str) -> PathBuf {
        self.dir.join(format!("{id}{suffix}"))
    }

    pub(super) fn sync_dir(&self) -> Result<(), BackupError> {
        sync_names(&self.dir).map_err(|error| self.fail(&self.dir, error))
    }

    /// The error of an operation on `id`, from that of a file.
    pub(super) fn explain(&self, id: &BackupId, path: &Path, error: io::Error) -> BackupError {
        let id = id.clone();
        match error.kind() {
            io::ErrorKind::AlreadyExists => BackupError::Exists(id),
            // If the directory is missing, the backup may exist on an unmounted disk.
            io::ErrorKind::NotFound if self.dir.is_dir() => BackupError::NotFound(id),
            io::ErrorKind::ConnectionAborted => BackupError::Cancelled(id),
            _ if ignores_values(&error) => BackupError::IgnoredValues { id, why: error.to_string() },
            io::ErrorKind::InvalidData => BackupError::Damaged { id, why: error.to_string() },
            io::ErrorKind::FileTooLarge => BackupError::TooLarge { id, why: error.to_string() },
            _ => self.fail(path, error),
        }
    }

    fn fail(&self, path: &Path, source: io::Error) -> BackupError {
        match source.kind() {
            io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded => BackupError::Full { dir: self.dir.clone() },
            _ => BackupError::Io { path: path.to_owned(), source },
        }
    }
}

/// The name of the newest backup of `cluster` in `dir`, which need not exist yet.
///
/// # Errors
/// If the directory cannot be listed, or a file cannot be read that may be such a backup.
#[cfg(feature = "server")]
pub(crate) fn newest_of(dir: &Path, cluster: crate::types::ClusterId) -> io::Result<Option<String>> {
    // A link that leads nowhere stands for a disk that is not mounted.
    let is_dangling = |path: &Path| path.is_symlink() && !path.exists();
    if !dir.try_exists()? && !dir.ancestors().any(is_dangling) {
        return Ok(None);
    }

    let store = BackupStore::unprepared(dir.to_owned(), BackupLimits::default());
    let mut own = Vec::new();
    let mut unread = None;
    for id in store.ids().map_err(io::Error::other)? {
        match store.open_file(&id).map(|(_, head, _)| head.info()) {
            Ok(info) if info.cluster == cluster => own.push((info.time_us, id)),
            Ok(_) | Err(BackupError::NotFound(_) | BackupError::Damaged { .. }) => {}
            // The store follows no link, so none is a backup.
            Err(_) if store.path(&id, SUFFIX).is_symlink() => {}
            Err(error) => unread = Some(error),
        }
    }

    match own.into_iter().max() {
        Some((_, id)) => Ok(Some(id.to_string())),
        None => unread.map_or(Ok(None), |error| Err(io::Error::other(error))),
    }
}

/// A verified backup, open for reading.
#[derive(Debug)]
pub(crate) struct BackupReader {
    file: File,
    /// Bytes of the whole file.
    pub(crate) size: u64,
    /// SHA-256 of the whole file.
    pub(crate) sha256: [u8; 32],
}

impl BackupReader {
    /// Up to `len` bytes of the file from `offset`; fewer only at its end.
    ///
    /// # Errors
    /// Those of the file system.
    pub(crate) fn chunk(&mut self, offset: u64, len: usize) -> io::Result<Vec<u8>> {
        self.file.seek(SeekFrom::Start(offset))?;
        let left = self.size.saturating_sub(offset).min(len as u64);
        let mut chunk = Vec::with_capacity(left as usize);
        (&mut self.file).take(left).read_to_end(&mut chunk)?;
        Ok(chunk)
    }
}

/// Checksum of the body, and SHA-256 of the whole file, which has been read as far as its `head`.
fn hash_file(head: &Head, file: &File) -> io::Result<(u32, [u8; 32])> {
    let mut whole = Context::new(&SHA256);
    whole.update(head.as_bytes());

    let mut body = crc32fast::Hasher::new();
    let mut piece = Vec::with_capacity(BUFFER);
    while file.take(BUFFER as u64).read_to_end(&mut piece)? > 0 {
        whole.update(&piece);
        body.update(&piece);
        piece.clear();
    }
    Ok((body.finalize(), whole.finish().as_ref().try_into().expect("SHA-256 has 32 bytes")))
}

#[cfg(test)]
mod tests;
