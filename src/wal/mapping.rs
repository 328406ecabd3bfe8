//! Memory that one writer fills while others read what it published.
//!
//! Sharing the memory is sound by these rules, which are enforced here at run time:
//! * a mapping has at most one [`Writer`] in its life, whose methods take `&mut self`;
//! * readers see only `data..readable` without the open batch's header (`hole`); the writer never
//!   stores into that range again, and everything in it was stored before `readable` was raised;
//! * the writer stores through raw pointers, so that no `&mut [u8]` overlaps a reader's slice.
//!
//! A private mapping has anonymous pages for the part of its file that is still to be written, so that nothing is read
//! in order to be overwritten. These rules keep it sound:
//! * only pages that are final and durable are released, so the file has the same bytes;
//! * the file's pages replace them read-only and in one call, so a reader never finds them missing;
//! * pages go to another mapping only from a sole holder, and only if none of them is the file's.
//!
//! The log does not reuse a file while readers hold its bytes. A mapping keeps its file open, so that is not truncated
//! either.
//!
//! Another process that changed a mapped file would break these rules. The directory's lock file prevents that.
#![allow(unsafe_code)]

use std::ffi::c_void;
use std::fs::File;
use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, AtomicUsize, Ordering};

use bytes::Bytes;
use memmap2::{MmapMut, MmapOptions, MmapRaw, UncheckedAdvice};
use rustix::mm::{MapFlags, MsyncFlags, ProtFlags, mmap};
use rustix::param::page_size;

use super::direct::DirectSegment;
use super::layout::BATCH_HEADER;
use super::published::Published;
use crate::entry::{FRAME_HEADER, frame_len};
use crate::os;

/// A mapped file, or memory in place of one. Only the log writes to it; readers get published bytes through the
/// log.
#[derive(Debug)]
pub struct Mapping {
    raw: MmapRaw,
    backing: Backing,
    marks: Published,
    writer_taken: AtomicBool,
    /// Runs of bytes that readers hold.
    runs: AtomicUsize,
    /// Pages below this were made writable once, also before [`renew`](Self::renew).
    touched: AtomicUsize,
    /// The file has all bytes below this, durably.
    durable: AtomicUsize,
    /// The pages below this are the file's and read-only, except for those that `direct` has kept for readers. It stays
    /// 0 unless the mapping is private.
    read_only: AtomicUsize,
    /// Present if the file is written past the page cache.
    direct: Option<DirectSegment>,
}

/// Where the pages of a mapping come from.
#[derive(Debug)]
enum Backing {
    /// There is no file.
    Memory,
    /// The kernel takes each page from the file.
    File,
    /// Pages are anonymous until they are released, and then those of this file.
    Private(Arc<File>),
}

/// The anonymous memory of a whole segment, which belongs to no file and has no reader or writer.
#[derive(Debug)]
pub(super) struct Pages {
    raw: MmapRaw,
    touched: usize,
}

impl Pages {
    pub(super) fn len(&self) -> usize {
        self.raw.len()
    }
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
    pub(crate) fn anonymous_with(len: usize, fill: impl FnOnce(&mut [u8])) -> io::Result<Arc<Self>> {
        let mut memory = MmapMut::map_anon(len)?;
        fill(&mut memory);
        Ok(Self::new(MmapRaw::from(memory), Backing::Memory, 0))
    }

    /// Maps all of `file`, shared: a store changes the file.
    ///
    /// # Errors
    /// Those of `mmap`.
    pub fn of_file(file: &File) -> io::Result<Arc<Self>> {
        Ok(Self::new(MmapRaw::map_raw(file)?, Backing::File, 0))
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
        Ok(Self::new(MmapRaw::from(copy), Backing::File, 0))
    }

    /// Maps the first `written` bytes of `file`, which are final and durable, and anonymous pages in place of the rest.
    /// What is stored there is to be written to the file.
    ///
    /// # Errors
    /// Those of `mmap`, or if `written` is not the end of a page of the file.
    pub(super) fn private(file: &Arc<File>, written: usize) -> io::Result<Arc<Self>> {
        let len = usize::try_from(file.metadata()?.len()).map_err(io::Error::other)?;
        if written > len || !written.is_multiple_of(page_size()) {
            return Err(io::Error::other("the log does not end at a page of its file"));
        }
        os::keep_access_time(file);
        // The memory comes first, since a call that replaces no pages can fail without harm.
        let raw = MmapRaw::from(MmapMut::map_anon(len)?);
        let map = Self::new(raw, Backing::Private(Arc::clone(file)), 0);
        // SAFETY: these are whole pages of the mapping, as was just checked. It has had no reader, and `writer` refuses
        // to begin in read-only pages.
        unsafe { map.map_file(file, 0..written)? };
        Ok(map)
    }

    /// Sets how a new private mapping is written to its file.
    pub(super) fn with_direct(mut self: Arc<Self>, direct: Option<DirectSegment>) -> Arc<Self> {
        let map = Arc::get_mut(&mut self).expect("the mapping is new");
        if direct.is_some() {
            // The device gets each run of adjacent pages as a piece of its own, and scattered ones make a write much
            // slower.
            let anonymous = *map.read_only.get_mut()..map.len();
            os::prefer_huge_pages(&map.raw, &anonymous);
        }
        map.direct = direct;
        self
    }

    pub(super) fn direct(&self) -> Option<&DirectSegment> {
        self.direct.as_ref()
    }

    /// Resets the mapping for the reuse of its file: nothing is published, as if it was just mapped. The sole
    /// holder knows that no reader, writer or job is left that could see the new bytes.
    ///
    /// # Errors
    /// The unchanged mapping, if it has other holders. Also if it is private, since its pages can serve any file: see
    /// [`into_pages`](Self::into_pages).
    pub(crate) fn renew(self: Arc<Self>) -> Result<Arc<Self>, Arc<Self>> {
        if self.is_private() {
            return Err(self);
        }
        let old = Arc::try_unwrap(self)?;
        Ok(Self::new(old.raw, old.backing, old.touched.into_inner()))
    }

    /// Takes the memory of a private mapping for another segment.
    ///
    /// # Errors
    /// The unchanged mapping, if it has other holders or any page of its file.
    pub(super) fn into_pages(self: Arc<Self>) -> Result<Pages, Arc<Self>> {
        if !self.is_anonymous() {
            return Err(self);
        }
        let old = Arc::try_unwrap(self)?;
        // Another holder may have released pages just before it let go.
        if !old.is_anonymous() {
            return Err(Arc::new(old));
        }
        let raw = old.raw;
        let touched = old.touched.into_inner();
        Ok(Pages { raw, touched })
    }

    /// Gives a new private mapping these pages, and returns its own. Any other mapping returns the same pages.
    pub(super) fn exchange_pages(self: &mut Arc<Self>, mut pages: Pages) -> Pages {
        if let Some(map) = Arc::get_mut(self)
            && map.is_anonymous()
            && !*map.writer_taken.get_mut()
            && map.len() == pages.len()
        {
            std::mem::swap(&mut map.raw, &mut pages.raw);
            std::mem::swap(map.touched.get_mut(), &mut pages.touched);
        }
        pages
    }

    fn new(raw: MmapRaw, backing: Backing, touched: usize) -> Arc<Self> {
        Arc::new(Self {
            raw,
            backing,
            marks: Published::nothing(),
            writer_taken: AtomicBool::new(false),
            runs: AtomicUsize::new(0),
            touched: AtomicUsize::new(touched),
            durable: AtomicUsize::new(0),
            read_only: AtomicUsize::new(0),
            direct: None,
        })
    }

    /// Bytes of the mapping.
    pub(crate) fn len(&self) -> usize {
        self.raw.len()
    }

    /// The writer, for the first caller. Bytes from `data` to `end` count as published.
    pub(crate) fn writer(self: &Arc<Self>, data: usize, end: usize) -> Option<Writer> {
        let read_only = self.read_only.load(Ordering::Relaxed);
        let fits = (data.max(read_only)..=self.len()).contains(&end);
        if !fits || self.writer_taken.swap(true, Ordering::AcqRel) {
            return None;
        }
        self.marks.begin(data, end);
        if read_only > 0 {
            self.marks.set_head_final();
        }
        Some(Writer { map: Arc::clone(self), readable: end })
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
        if let Some(direct) = &self.direct {
            direct.holds.add(&range);
        }
        Some(Bytes::from_owner(Run { map: Arc::clone(self), range }))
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
        let fits = at.checked_add(bytes.len()).is_some_and(|end| end <= self.len());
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
            return if os::is_fatal(&error) { Err(error) } else { Ok(()) };
        }
        let extend = |touched| (range.start <= touched).then_some(range.end.max(touched));
        let _ = self.touched.try_update(Ordering::Relaxed, Ordering::Relaxed, extend);
        Ok(())
    }

    pub(super) fn has_file(&self) -> bool {
        !matches!(self.backing, Backing::Memory)
    }

    /// Whether the kernel cannot reclaim the pages until they are released.
    pub(super) fn is_private(&self) -> bool {
        matches!(self.backing, Backing::Private(_))
    }

    fn is_anonymous(&self) -> bool {
        self.is_private() && self.read_only.load(Ordering::Relaxed) == 0
    }

    /// Frees the pages below `end`, as far as they are durable. A reader that still holds such bytes gets them from the
    /// page cache, or with direct writes keeps their pages until a later call. After an error the pages merely stay.
    pub(super) fn release(&self, end: usize) {
        let end = end.min(self.durable.load(Ordering::Acquire));
        let end = end - end % page_size();
        match &self.backing {
            Backing::Memory => {}
            Backing::File => {
                self.touched.store(0, Ordering::Relaxed);
                // SAFETY: by the check in `set_durable` these are whole pages of the mapping that are never stored to
                // again. The file has the same bytes, and is not reused while readers hold any, so no slice changes.
                let _ = unsafe { self.raw.unchecked_advise_range(UncheckedAdvice::DontNeed, 0, end) };
            }
            Backing::Private(file) => {
                let replace = |range| {
                    // SAFETY: as above. The log writes every byte below `durable` to the file, with the padding.
                    let _ = unsafe { self.map_file(file, range) };
                };
                match &self.direct {
                    Some(direct) => direct.holds.take_free(end).for_each(replace),
                    None => replace(self.read_only.load(Ordering::Relaxed)..end),
                }
            }
        }
    }

    /// Whether a [`release`](Self::release) up to `end` has kept pages for readers that have gone since.
    pub(super) fn has_abandoned_pages(&self, end: usize) -> bool {
        let end = end.min(self.durable.load(Ordering::Relaxed));
        self.direct().is_some_and(|direct| direct.holds.has_free(end))
    }

    /// Replaces the anonymous pages of a range by those of `file`, read-only.
    ///
    /// # Safety
    /// These are whole pages of this mapping and of the file. Nothing is stored below their end any more, and the file
    /// has the same bytes as any slice of them.
    unsafe fn map_file(&self, file: &File, Range { start, end }: Range<usize>) -> io::Result<()> {
        if end <= start {
            return Ok(());
        }
        let at = self.raw.as_mut_ptr().wrapping_add(start).cast();
        // SAFETY: the range lies within this mapping, which unmaps it at its end. The kernel replaces the pages under
        // the lock of the address space, for which a reader's fault waits, and the caller vouches that no byte changes.
        // So it does no harm either if two threads replace the same pages.
        unsafe { map_over(at, end - start, file, start as u64)? };
        self.read_only.fetch_max(end, Ordering::Relaxed);
        Ok(())
    }

    /// The bytes above `at` whose pages were made writable.
    pub(super) fn populated_above(&self, at: usize) -> usize {
        self.touched.load(Ordering::Relaxed).saturating_sub(at)
    }

    /// Whether all pages below `end` were made writable once. Private pages and those of a RAM file system stay
    /// writable; those of a file on a disk are protected when they are written back.
    pub(crate) fn was_populated(&self, end: usize) -> bool {
        end <= self.touched.load(Ordering::Relaxed)
    }
}

/// Replaces the `len` bytes of pages at `at` by those of `file` from `offset` on, read-only. After an error they are
/// unchanged.
///
/// # Safety
/// The caller owns these pages and stores to them no more, and the file has the same bytes as any slice of them.
unsafe fn map_over(at: *mut c_void, len: usize, file: &File, offset: u64) -> io::Result<()> {
    let read = ProtFlags::READ;
    let private = MapFlags::PRIVATE;
    // With `MAP_FIXED`, Linux removes the old pages before it asks the file system, which refuses once it has failed.
    #[cfg(target_os = "linux")]
    if !os::PORTABLE {
        use rustix::mm::{MremapFlags, mremap_fixed, munmap};
        // SAFETY: the kernel chooses a free address.
        let new = unsafe { mmap(std::ptr::null_mut(), len, read, private, file, offset)? };
        // SAFETY: nothing refers to the new pages, and the caller vouches for the old ones.
        match unsafe { mremap_fixed(new, len, len, MremapFlags::MAYMOVE, at) } {
            Ok(_) => return Ok(()),
            Err(error) => check_failed_move(error, at, len),
        }
        // SAFETY: a failed move leaves the new pages where they were.
        let _ = unsafe { munmap(new, len) };
        // A sandbox may refuse the move. The file system has just agreed, so the call below is the next best.
    }

    // SAFETY: the caller vouches for the old pages.
    let mapped = unsafe { mmap(at, len, read, private | MapFlags::FIXED, file, offset) };
    mapped.inspect_err(|_| abort_if_unmapped(at, len))?;
    Ok(())
}

/// Looks for a hole after a failed `mremap`, unless the call was refused and so has removed nothing. A sandbox that
/// refuses it may refuse the check too, which would pass for a hole.
#[cfg(any(target_os = "linux", test))]
fn check_failed_move(error: rustix::io::Errno, at: *mut c_void, len: usize) {
    use rustix::io::Errno;
    if !matches!(error, Errno::PERM | Errno::NOSYS) {
        abort_if_unmapped(at, len);
    }
}

/// Ends the process if a failed call has left a hole, in which readers would get whatever is mapped next. The kernel
/// checks its limits before it removes the old pages, but may run out of memory after that.
fn abort_if_unmapped(at: *mut c_void, len: usize) {
    // SAFETY: this changes no memory. It fails if a part of the range is not mapped, see msync(2).
    if unsafe { rustix::mm::msync(at, len, MsyncFlags::ASYNC) }.is_err() {
        // An allocation could land in the hole, and another thread may hold the lock of standard error.
        let line = b"conveyor-raft: aborting, since the kernel removed pages of the log and failed to map their file\n";
        let _ = rustix::io::write(io::stderr(), line);
        std::process::abort();
    }
}

/// A run of published bytes.
struct Run {
    map: Arc<Mapping>,
    range: Range<usize>,
}

impl Drop for Run {
    fn drop(&mut self) {
        if let Some(direct) = &self.map.direct {
            direct.holds.remove(&self.range);
        }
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
        assert!(fits && !self.head_is_final(), "segment header written twice");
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

    /// Records that the file has all bytes below `end`, durably, so that their pages may be released.
    ///
    /// # Panics
    /// If any of them may still change.
    pub(crate) fn set_durable(&mut self, end: usize) {
        assert!(self.map.marks.is_final(&(0..end)), "durable before final");
        self.map.durable.store(end, Ordering::Release);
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
        assert!(end >= self.readable && end <= self.map.len(), "publishing backwards");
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
mod tests;
