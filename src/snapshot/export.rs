//! A view of a store, presented as a snapshot file.
//!
//! An offer names length and hash, so the view is read once in advance. If the store exports parts, that pass notes
//! where each begins, and no file is written. If it exports a stream, that pass writes the file, and the view is
//! closed. Either way a transfer can then start or resume at any offset.

use std::io;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, Mutex};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;

use super::file::{self, BorrowingPace, CHUNK, SnapshotHead, SnapshotSum, chunk_head, end_mark, finished};
use super::folder::{EXPORTED, StoredSnapshot};
use crate::concurrency::lock;
use crate::state_machine::{ExportParts, Frozen, StoreError};
use crate::wal::Files;

/// The state of a store at one entry, which can be read as a snapshot file.
pub(crate) struct Export {
    pub(crate) snapshot: StoredSnapshot,
    source: Source,
}

enum Source {
    View(IndexedView),
    File(Box<dyn ReadAt>),
}

trait ReadAt: Send + Sync {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()>;
}

/// The file of a stream, which is removed when this is dropped.
struct StreamFile<F: Files> {
    files: Arc<F>,
    name: String,
}

impl<F: Files> ReadAt for StreamFile<F> {
    fn read_at(&self, offset: u64, out: &mut [u8]) -> io::Result<()> {
        self.files.read(&self.name, offset, out)
    }
}

impl<F: Files> Drop for StreamFile<F> {
    fn drop(&mut self) {
        // If this fails, the next start removes it.
        let _ = self.files.remove(&self.name);
    }
}

/// A view, and where each of its parts belongs in the file.
struct IndexedView {
    parts: ExportParts,
    /// Each with its offset in the file.
    pieces: Vec<(u64, Piece)>,
    /// The part that was read last, and its offset: the next chunk begins in it.
    cached: Mutex<Option<(u64, Bytes)>>,
}

enum Piece {
    Held(Bytes),
    Part { from: Vec<u8>, crc: u32 },
}

impl Export {
    /// Reads the whole state once. `sessions` precede it.
    ///
    /// # Errors
    /// Those of the store and of `pace`.
    pub(crate) fn new(
        head: &SnapshotHead,
        sessions: &[u8],
        parts: ExportParts,
        pace: &mut BorrowingPace<'_>,
    ) -> Result<Self, StoreError> {
        let mut pieces = Vec::new();
        let mut len = 0;
        let mut whole = Context::new(&SHA256);
        let mut add = |bytes: Bytes, part: Option<Piece>| {
            if bytes.is_empty() {
                return;
            }
            let at = len;
            len += bytes.len() as u64;
            whole.update(&bytes);
            pieces.push((at, part.unwrap_or(Piece::Held(bytes))));
        };

        add(head.encode().into(), None);
        add(in_chunks(sessions), None);
        let mut all = crc32fast::Hasher::new();
        all.update(sessions);

        let mut next = Some(Vec::new());
        while let Some(from) = next {
            let mut part = Vec::new();
            next = read_part(&parts, &from, &mut part)?;
            all.update(&part);
            let crc = crc32fast::hash(&part);
            add(in_chunks(&part), Some(Piece::Part { from, crc }));
            pace(part.len())?;
        }
        add(Bytes::copy_from_slice(&end_mark(all.finalize())), None);

        let hash = finished(whole);
        let view = IndexedView { parts, pieces, cached: Mutex::default() };
        Ok(Self::of(head, SnapshotSum { len, hash }, Source::View(view)))
    }

    /// Writes `state` to a file. `number` tells it from the files of earlier exports, which may still be read.
    ///
    /// # Errors
    /// Those of the store, of the files and of `pace`.
    pub(crate) fn of_stream<F: Files>(
        head: &SnapshotHead,
        state: Box<dyn Frozen>,
        (files, number): (&Arc<F>, u64),
        pace: &mut BorrowingPace<'_>,
    ) -> Result<Self, StoreError> {
        let file = StreamFile { files: Arc::clone(files), name: format!("{EXPORTED}{number}") };
        let write = || file::write(&**files, &file.name, head, state, pace);
        let sum = catch_unwind(AssertUnwindSafe(write)).map_err(|_| "its `export_stream` panicked")??;
        Ok(Self::of(head, sum, Source::File(Box::new(file))))
    }

    fn of(head: &SnapshotHead, sum: SnapshotSum, source: Source) -> Self {
        let snapshot = StoredSnapshot { last: head.last, time_us: head.time_us, sum };
        Self { snapshot, source }
    }

    /// Whether dropping it removes a file, which may take long.
    pub(crate) fn is_file(&self) -> bool {
        matches!(self.source, Source::File(_))
    }

    /// Up to `len` bytes of the file.
    ///
    /// # Errors
    /// If the store fails, or gives other bytes than before.
    pub(crate) fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        match &self.source {
            Source::View(view) => view.read(offset, len),
            Source::File(file) => {
                let left = self.snapshot.sum.len.saturating_sub(offset);
                let mut out = vec![0; left.min(len as u64) as usize];
                file.read_at(offset, &mut out)?;
                Ok(out)
            }
        }
    }
}

impl IndexedView {
    fn read(&self, offset: u64, len: usize) -> Result<Vec<u8>, StoreError> {
        let mut out = Vec::with_capacity(len);
        let first = self.pieces.partition_point(|(at, _)| *at <= offset) - 1;
        for (at, piece) in self.pieces.iter().skip(first) {
            if out.len() == len {
                break;
            }
            let bytes = match piece {
                Piece::Held(bytes) => bytes.clone(),
                Piece::Part { from, crc } => self.part(*at, from, *crc)?,
            };
            let rest = bytes.get(offset.saturating_sub(*at) as usize..).unwrap_or_default();
            out.extend_from_slice(&rest[..rest.len().min(len - out.len())]);
        }
        Ok(out)
    }

    fn part(&self, at: u64, from: &[u8], crc: u32) -> Result<Bytes, StoreError> {
        let mut cached = lock(&self.cached);
        if let Some((_, bytes)) = cached.as_ref().filter(|(of, _)| *of == at) {
            return Ok(bytes.clone());
        }
        let mut part = Vec::new();
        read_part(&self.parts, from, &mut part)?;
        if crc32fast::hash(&part) != crc {
            return Err("its `export` gave other bytes for the same view and position".into());
        }
        Ok(cached.insert((at, in_chunks(&part))).1.clone())
    }
}

fn read_part(parts: &ExportParts, from: &[u8], out: &mut Vec<u8>) -> Result<Option<Vec<u8>>, StoreError> {
    let next = catch_unwind(AssertUnwindSafe(|| parts(from, out)));
    match next.map_err(|_| "its `export` panicked")?? {
        Some(next) if next == from => Err("its `export` does not advance".into()),
        next => Ok(next),
    }
}

fn in_chunks(bytes: &[u8]) -> Bytes {
    let mut out = Vec::with_capacity(bytes.len() + bytes.len().div_ceil(CHUNK) * 8);
    for body in bytes.chunks(CHUNK) {
        out.extend_from_slice(&chunk_head(body));
        out.extend_from_slice(body);
    }
    out.into()
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::sync::atomic::{AtomicU8, Ordering};

    use super::super::file::{SnapshotFile, sum};
    use super::*;
    use crate::wal::MemoryDisk;

    fn export(parts: ExportParts) -> Result<Export, StoreError> {
        Export::new(&SnapshotHead::default(), b"sessions", parts, &mut |_| Ok(()))
    }

    #[test]
    fn chunks_read_in_any_order_make_a_snapshot_file() {
        let part = |nth: usize| vec![nth as u8; [5, 0, 2 * CHUNK + 1, 0, 700][nth]];
        let export = export(Box::new(move |from, out| {
            out.extend(part(from.len()));
            Ok((from.len() < 4).then(|| vec![0; from.len() + 1]))
        }));
        let (export, disk) = (export.expect("read"), Arc::new(MemoryDisk::new()));

        for nth in (0..export.snapshot.sum.len.div_ceil(999)).rev() {
            let bytes = export.read(nth * 999, 999).expect("read");
            disk.write("file", nth * 999, &bytes).expect("written");
        }
        assert_eq!(sum(&*disk, "file").ok(), Some(export.snapshot.sum));

        let mut file = SnapshotFile::open(&disk, "file").expect("valid");
        let mut state = Vec::new();
        file.read_to_end(&mut state).expect("valid");
        assert!(file.is_read());
        assert!(state == [b"sessions".into(), part(0), part(2), part(4)].concat());
    }

    #[test]
    fn an_export_that_changes_or_never_ends_is_an_error() {
        let calls = AtomicU8::new(0);
        let changing = export(Box::new(move |_, out| {
            out.push(calls.fetch_add(1, Ordering::Relaxed));
            Ok(None)
        }));
        assert!(changing.expect("read once").read(0, 999).is_err());
        assert!(export(Box::new(|_, _| Ok(Some(vec![1])))).is_err());
    }

    #[test]
    fn an_export_is_paced_by_the_length_of_its_parts() {
        let parts: ExportParts = Box::new(|_, out| {
            out.extend([7; 5]);
            Ok(None)
        });
        let mut stop = |len| Err(std::io::Error::other(format!("stopped after {len}")));
        let stopped = Export::new(&SnapshotHead::default(), b"", parts, &mut stop);
        let why = stopped.map(drop).expect_err("stopped").to_string();
        assert!(why.contains("stopped after 5"), "{why}");
    }
}
