//! Memory that one writer fills while others read what it published.
//!
//! It is sound by these rules, which are enforced here at run time:
//! * a mapping has at most one [`Writer`] in its life, whose methods take `&mut self`;
//! * readers see only `data..readable` without the open batch's header (`hole`); the writer never
//!   stores into that range again, and everything in it was stored before `readable` was raised;
//! * the writer stores through raw pointers, so that no `&mut [u8]` overlaps a reader's slice.
//!
//! Pages are released only after the log has written them to the file, from which readers then get the same bytes.
//!
//! Another process that changed a mapped file would break them. The directory's lock file prevents that.
#![allow(unsafe_code)]

use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use memmap2::{MmapMut, MmapOptions, MmapRaw, UncheckedAdvice};

use super::layout::BATCH_HEADER;
use super::published::Published;
use crate::entry::{FRAME_HEADER, frame_len};
use crate::os;

/// A mapped file, or memory in place of one. Only the log writes to it; readers get published bytes through the
/// log.
#[derive(Debug)]
pub struct Mapping {
    raw: MmapRaw,
    has_file: bool,
    marks: Published,
    writer_taken: AtomicBool,
    /// Runs of bytes that readers hold.
    runs: AtomicUsize,
    /// Pages below this were made writable once, also before [`renew`](Self::renew).
    touched: AtomicUsize,
}

impl Mapping {
    /// Zeroed memory of `len` bytes, for media without files.
    ///
    /// # Errors
    /// If the operating system is out of memory.
    pub fn anonymous(len: usize) -> io::Result<Arc<Self>> {
        Self::anonymous_with(len, |_| ())
    }

    /// Memory in place of a file, with what `fill` stores.
    pub(crate) fn anonymous_with(
        len: usize,
        fill: impl FnOnce(&mut [u8]),
    ) -> io::Result<Arc<Self>> {
        let mut memory = MmapMut::map_anon(len)?;
        fill(&mut memory);
        Ok(Self::new(MmapRaw::from(memory), false, 0))
    }

    /// Maps all of `file`, shared: a store changes the file.
    ///
    /// # Errors
    /// Those of `mmap`.
    pub fn of_file(file: &File) -> io::Result<Arc<Self>> {
        Ok(Self::new(MmapRaw::map_raw(file)?, true, 0))
    }

    /// Maps all of `file`, private: a store changes the process's copy of the page, which is to be written to
    /// the file.
    ///
    /// # Errors
    /// Those of `mmap`.
    pub fn copy_of_file(file: &File) -> io::Result<Arc<Self>> {
        // SAFETY: only this process writes to the file (see the directory's lock file), only bytes that were
        // stored here before, and the file is never truncated while it is mapped.
        let copy = unsafe { MmapOptions::new().map_copy(file)? };
        Ok(Self::new(MmapRaw::from(copy), true, 0))
    }

    /// Resets the mapping for the reuse of its file: nothing is published, as if it was just mapped. The sole
    /// holder knows that no reader, writer or job is left that could see the new bytes.
    ///
    /// # Errors
    /// The unchanged mapping, if it has other holders.
    pub(crate) fn renew(self: Arc<Self>) -> Result<Arc<Self>, Arc<Self>> {
        let Self {
            raw,
            has_file,
            touched,
            ..
        } = Arc::try_unwrap(self)?;
        Ok(Self::new(raw, has_file, touched.into_inner()))
    }

    fn new(raw: MmapRaw, has_file: bool, touched: usize) -> Arc<Self> {
        Arc::new(Self {
            raw,
            has_file,
            marks: Published::nothing(),
            writer_taken: AtomicBool::new(false),
            runs: AtomicUsize::new(0),
            touched: AtomicUsize::new(touched),
        })
    }

    /// Bytes of the mapping.
    pub(crate) fn len(&self) -> usize {
        self.raw.len()
    }

    /// The writer, for the first caller. Bytes from `data` to `end` count as published.
    pub(crate) fn writer(self: &Arc<Self>, data: usize, end: usize) -> Option<Writer> {
        if end > self.len() || data > end || self.writer_taken.swap(true, Ordering::AcqRel) {
            return None;
        }
        self.marks.begin(data, end);
        Some(Writer {
            map: Arc::clone(self),
            readable: end,
        })
    }

    /// Published bytes; `None` if part of the range is not.
    pub(crate) fn bytes(&self, range: Range<usize>) -> Option<&[u8]> {
        if !self.marks.shows(&range, BATCH_HEADER) {
            return None;
        }
        // SAFETY: the range lies within the mapping (`readable` never exceeds its length), which
        // lives as long as `self`. The writer stores only at or above `readable`, in the hole, or
        // below `data`; the range touches none of them, now or later, since `readable` never
        // falls and a new hole opens above it. Its bytes were stored before the Release store
        // that the Acquire load above saw.
        Some(unsafe { std::slice::from_raw_parts(self.raw.as_ptr().add(range.start), range.len()) })
    }

    /// Published bytes that keep the mapping alive: no copy.
    pub(crate) fn run(self: &Arc<Self>, range: Range<usize>) -> Option<Bytes> {
        self.bytes(range.clone())?;
        self.runs.fetch_add(1, Ordering::Relaxed);
        Some(Bytes::from_owner(Run {
            map: Arc::clone(self),
            range,
        }))
    }

    /// Whether readers hold bytes of this mapping.
    pub(crate) fn is_read(&self) -> bool {
        self.runs.load(Ordering::Acquire) > 0
    }

    /// Where data begins, behind both copies of the segment header.
    pub(crate) fn data(&self) -> usize {
        self.marks.data()
    }

    /// Bytes that never change again; `None` if some may, or no writer was taken.
    pub(crate) fn final_bytes(&self, range: Range<usize>) -> Option<&[u8]> {
        let is_final = self.marks.is_final(&range) && self.writer_taken.load(Ordering::Acquire);
        if !is_final || range.start > range.end {
            return None;
        }
        // SAFETY: the range lies within the mapping (`closed` never exceeds its length), which
        // lives as long as `self`. Nothing is stored below `closed` any more, nor below `data` once
        // `head_final` is set; what was stored happened before the Release stores that the Acquire
        // loads above saw.
        Some(unsafe { std::slice::from_raw_parts(self.raw.as_ptr().add(range.start), range.len()) })
    }

    /// Stores bytes. The caller is the writer, of which there is one, and has checked that the bytes are not
    /// published.
    #[inline]
    fn store(&self, at: usize, bytes: &[u8]) {
        let fits = at
            .checked_add(bytes.len())
            .is_some_and(|end| end <= self.len());
        assert!(fits, "store outside of the mapping");
        // SAFETY: the range lies within the mapping, as was just checked. By the callers' checks no other
        // thread stores or reads there. `bytes` cannot overlap, since no slice covers memory that is still
        // to be stored to.
        unsafe {
            let to = self.raw.as_mut_ptr().add(at);
            std::ptr::copy_nonoverlapping(bytes.as_ptr(), to, bytes.len());
        }
    }

    /// `msync` of a range.
    pub(crate) fn flush(&self, range: Range<usize>) -> io::Result<()> {
        self.raw.flush_range(range.start, range.len())
    }

    /// Makes a range's pages present and writable.
    ///
    /// # Errors
    /// If a store into the range would kill the process. Otherwise a store into a page that is not present
    /// is only slower.
    pub(crate) fn populate(&self, range: Range<usize>) -> io::Result<()> {
        if let Err(error) = os::populate(&self.raw, &range) {
            return if os::is_fatal(&error) {
                Err(error)
            } else {
                Ok(())
            };
        }
        let extend = |touched| (range.start <= touched).then_some(range.end.max(touched));
        let _ = (self.touched).fetch_update(Ordering::Relaxed, Ordering::Relaxed, extend);
        Ok(())
    }

    pub(super) fn has_file(&self) -> bool {
        self.has_file
    }

    /// Frees the pages below `end`, which must have been written to the file. A reader that still holds such bytes gets
    /// them from the page cache.
    pub(super) fn release(&self, end: usize) {
        let end = end - end % rustix::param::page_size();
        if !self.has_file || self.final_bytes(0..end).is_none() {
            return;
        }
        self.touched.store(0, Ordering::Relaxed);
        // SAFETY: these are whole pages of the mapping that are never stored to again, as was just checked. The file has the
        // same bytes, and is not reused while readers hold any, so no slice changes. After an error the pages merely stay.
        let _ = unsafe { (self.raw).unchecked_advise_range(UncheckedAdvice::DontNeed, 0, end) };
    }

    /// Whether all pages below `end` were made writable once. Private pages and those of a RAM file system stay
    /// writable; those of a file on a disk are protected when they are written back.
    pub(crate) fn was_populated(&self, end: usize) -> bool {
        end <= self.touched.load(Ordering::Relaxed)
    }
}

/// A run of published bytes.
struct Run {
    map: Arc<Mapping>,
    range: Range<usize>,
}

impl Drop for Run {
    fn drop(&mut self) {
        // Release: reads of the bytes happen before their file is reused.
        self.map.runs.fetch_sub(1, Ordering::Release);
    }
}

impl AsRef<[u8]> for Run {
    fn as_ref(&self) -> &[u8] {
        // Published bytes stay published, and `run` has checked this range.
        self.map.bytes(self.range.clone()).unwrap_or_default()
    }
}

/// The only writer of a mapping.
#[derive(Debug)]
pub(crate) struct Writer {
    map: Arc<Mapping>,
    readable: usize,
}

impl Writer {
    pub(crate) fn map(&self) -> &Arc<Mapping> {
        &self.map
    }

    /// Stores `bytes` at `at`, above everything published.
    ///
    /// # Panics
    /// If the place is published or outside: the check is what makes this sound.
    #[inline]
    pub(crate) fn put_bytes(&mut self, at: usize, bytes: &[u8]) {
        assert!(at >= self.readable, "store over published bytes");
        self.map.store(at, bytes);
    }

    /// Stores a frame at `at`, above everything published: its header, the payload, and zeros up to
    /// a multiple of 8. One check for the three of them.
    ///
    /// # Panics
    /// If the place is published or outside.
    #[inline]
    pub(crate) fn put_frame(&mut self, at: usize, header: &[u8; FRAME_HEADER], payload: &[u8]) {
        let len = frame_len(payload.len());
        let fits = at.checked_add(len).is_some_and(|end| end <= self.map.len());
        assert!(at >= self.readable && fits, "frame over published bytes");
        // SAFETY: the frame lies within the mapping and above what is published, as was just
        // checked, so no thread reads there, and `&mut self` of the only writer excludes other stores.
        // A payload that is no multiple of 8 ends within the frame's last 8 bytes, which lie behind
        // its header. Neither source can overlap memory that is still to be stored to.
        unsafe {
            let to = self.map.raw.as_mut_ptr().add(at);
            std::ptr::copy_nonoverlapping(header.as_ptr(), to, FRAME_HEADER);
            if !payload.len().is_multiple_of(8) {
                to.add(len - 8).cast::<[u8; 8]>().write([0; 8]);
            }
            let body = to.add(FRAME_HEADER);
            std::ptr::copy_nonoverlapping(payload.as_ptr(), body, payload.len());
        }
    }

    /// Stores both copies of the segment header, below the data, once.
    ///
    /// # Panics
    /// If that was done before or does not fit.
    pub(crate) fn put_head(&mut self, copy_at: usize, header: &[u8]) {
        let data = self.map.marks.data();
        let fits = header.len() <= copy_at && copy_at + header.len() <= data;
        assert!(
            fits && !self.head_is_final(),
            "segment header written twice"
        );
        self.map.store(0, header);
        self.map.store(copy_at, header);
        self.set_head_final();
    }

    pub(crate) fn set_head_final(&mut self) {
        self.map.marks.set_head_final();
    }

    fn head_is_final(&self) -> bool {
        self.map.marks.head_is_final()
    }

    /// Opens a batch at `at`: its header's first 8 bytes become zero, so that an open batch can be
    /// told from a closed one after the process was killed.
    pub(crate) fn open_header(&mut self, at: usize) {
        assert!(at.is_multiple_of(8), "batch header not aligned");
        self.put_bytes(at, &[0; 8]);
        let end = at + BATCH_HEADER;
        assert!(end <= self.map.len(), "batch header outside");
        self.map.marks.open(at);
        self.publish(end);
    }

    /// Shows everything below `end` to readers.
    #[inline]
    pub(crate) fn publish(&mut self, end: usize) {
        assert!(
            end >= self.readable && end <= self.map.len(),
            "publishing backwards"
        );
        self.readable = end;
        self.map.marks.publish(end);
    }

    /// Closes the open batch; nothing below `end` is stored again. The first 8 bytes are stored last and at
    /// once, so that after a kill the page cache never holds a header that is half closed.
    pub(crate) fn close_header(&mut self, header: &[u8; BATCH_HEADER], end: usize) {
        assert!(end >= self.readable, "publishing backwards");
        let at = self.map.marks.opened().expect("a batch is open");
        let (first, rest) = header.split_at(8);
        let mut magic = [0; 8];
        magic.copy_from_slice(first);
        self.map.store(at + 8, rest);
        // SAFETY: `open_header` has checked that the hole lies within the mapping and is 8-aligned
        // (mappings begin at a page). Readers leave the hole out; `&mut self` of the only writer
        // excludes other stores.
        unsafe {
            let to = self.map.raw.as_mut_ptr().add(at);
            AtomicU64::from_ptr(to.cast()).store(u64::from_ne_bytes(magic), Ordering::Release);
        }
        assert!(end <= self.map.len(), "publishing outside");
        self.readable = end;
        self.map.marks.close(end);
    }
}

impl Drop for Writer {
    fn drop(&mut self) {
        self.map.marks.end(self.map.len());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Populating fails for pages beyond the end of the file, since a store there would raise SIGBUS.
    #[test]
    fn pages_that_would_kill_the_process_are_reported() {
        let page = rustix::param::page_size();
        let file = tempfile::tempfile().expect("a file");
        file.set_len(16 * page as u64).expect("sized");
        for map in [Mapping::of_file(&file), Mapping::copy_of_file(&file)] {
            let map = map.expect("mapped");
            assert!(map.populate(0..16 * page).is_ok() && map.was_populated(16 * page));
        }
        let maps = [Mapping::of_file(&file), Mapping::copy_of_file(&file)];
        file.set_len(4 * page as u64).expect("truncated");
        for map in maps {
            let map = map.expect("mapped");
            assert_eq!(map.populate(0..16 * page).is_err(), !os::PORTABLE);
            assert!(map.populate(0..4 * page).is_ok(), "the rest can be used");
        }
    }
}
