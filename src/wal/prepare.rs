//! Segments and pages that are prepared ahead of the append position.
//!
//! The thread that appends must never wait for the disk, but the first store into a clean page can block
//! while the kernel throttles writers. So entries are appended only to pages prepared here.

use std::io;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use rustix::io::Errno;

use super::LogFailure;
use super::error::is_full;
use super::io::{Event, Files, FreeSegment, Lane, Medium, MediumEvent, PreparedSegment};
use super::layout::{pool_name, segment_name};
use super::log::{LogStorage, PrepareRequest};
use super::mapping::{Mapping, Pages};
use crate::os::is_fatal;

/// Time until the next attempt after a shortage.
const RETRY: Duration = Duration::from_millis(500);
/// Time until the next attempt if the log is giving up memory for it, or has got a free file.
const RETRY_SOON: Duration = Duration::from_millis(10);
/// Files that are tried until one has pages that can be stored to.
const FILES: usize = 3;

/// Takes the free file, unless an earlier attempt removed it, or creates one.
fn free_file<F: Files>(files: &F, request: &PrepareRequest) -> io::Result<FreeSegment> {
    let name = pool_name(request.seq);
    // An earlier attempt may have created it, and then met a shortage.
    let exists = files.size(&name).is_ok_and(|size| size == request.size);
    if let Some(free) = &request.reuse
        && files.size(&free.name).is_ok()
    {
        if exists {
            files.remove(&name)?;
        }
        return Ok(free.clone());
    }
    if !exists {
        files.allocate(&name, request.size)?;
    }
    Ok(FreeSegment::unmapped(name))
}

/// Gives a free file the name of its segment, durably.
fn name_segment<F: Files>(files: &F, free: &str, seq: u64) -> io::Result<String> {
    let name = segment_name(seq);
    files.rename(free, &name)?;
    files.sync_dir()?;
    Ok(name)
}

/// Makes pages writable in advance. Fails only if a store into them would kill the process.
pub(super) fn make_writable<F: Files>(files: &F, map: &Mapping, range: Range<usize>) -> io::Result<()> {
    match files.warm(map, range) {
        Err(error) if is_fatal(&error) => Err(error),
        _ => Ok(()),
    }
}

/// Makes a segment file. Its name is durable.
pub(super) fn make_file<F: Files>(files: &F, request: &PrepareRequest) -> io::Result<String> {
    let free = free_file(files, request)?;
    name_segment(files, &free.name, request.seq)
}

/// Makes a segment file and maps it. Its header is written only when the segment before it is sealed and
/// synced.
pub(super) fn prepare<F: Files>(files: &F, request: &PrepareRequest) -> io::Result<PreparedSegment> {
    prepare_with(files, request, None)
}

/// As [`prepare`], with `pages` that are present already.
fn prepare_with<F: Files>(
    files: &F,
    request: &PrepareRequest,
    mut pages: Option<Pages>,
) -> io::Result<PreparedSegment> {
    let mut request = request.clone();
    for _ in 0..FILES {
        let free = free_file(files, &request)?;
        // Mapped before it is renamed: after a shortage here the next attempt finds the same free file.
        let mut map = match free.map {
            Some(map) => map,
            None => files.map_to_append(&free.name, 0)?,
        };
        if let Some(pages) = pages.take() {
            drop(map.exchange_pages(pages));
        }

        let warm = request.window.min(map.len());
        if let Err(error) = make_writable(files, &map, 0..warm) {
            tracing::warn!(%error, file = free.name, place = files.place(), "unusable segment file removed");
            files.remove(&free.name)?;
            request.reuse = None;
            continue;
        }

        name_segment(files, &free.name, request.seq)?;
        return Ok(PreparedSegment { seq: request.seq, map, warm: warm as u32, recycled: request.reuse.is_some() });
    }

    let why = format!("{FILES} files in a row have pages that cannot be written");
    Err(io::Error::other(why))
}

/// Whether an error of opening, creating, allocating or mapping a file may go away by itself. The error of
/// a sync counts only for the zeros of a new file: [`Files`] returns any other without its number.
pub(super) fn is_shortage(error: &io::Error) -> bool {
    let number = error.raw_os_error().map(Errno::from_raw_os_error);
    let short = [Errno::MFILE, Errno::NFILE, Errno::NOMEM, Errno::AGAIN];
    is_full(error) || number.is_some_and(|number| short.contains(&number))
}

impl<M: Medium> LogStorage<M> {
    /// Requests the next segment, unless it is there or under way.
    pub(super) fn order_segment(&mut self, delay: Duration) {
        if self.next.is_some() || self.preparing.is_some() || self.poison.is_some() {
            return;
        }
        let request = PrepareRequest {
            seq: self.meta.take_segment_seq(),
            size: self.options.segment_bytes,
            reuse: self.pool.pop(),
            window: self.options.ready_window_bytes,
        };
        self.submit_request(request, delay);
    }

    fn submit_request(&mut self, request: PrepareRequest, delay: Duration) {
        self.preparing = Some(request.clone());
        let files = Arc::clone(&self.files);
        let pages = self.spare.for_next.take();
        let task = move || MediumEvent(Event::Prepared(prepare_with(&*files, &request, pages)));
        self.medium.submit(Lane::Prepare, delay, Box::new(task));
    }

    pub(super) fn prepared(&mut self, result: io::Result<PreparedSegment>) -> Result<(), LogFailure> {
        let request = self.preparing.take();

        // Unmapping finished segments may end a lack of memory, so this does not count as a shortage yet.
        if let (Err(error), Some(request)) = (&result, &request)
            && error.kind() == io::ErrorKind::OutOfMemory
            // An earlier tail is finished after its next syncs.
            && (self.unmap_finished() || self.tails.len() > 1)
        {
            self.submit_request(request.clone(), RETRY_SOON);
            return Ok(());
        }

        match result {
            Ok(prepared) => {
                self.shortage = false;
                self.disk_full = false;
                self.counters.segments_prepared += 1;
                self.counters.segments_recycled += u64::from(prepared.recycled);
                self.next = Some(prepared);
                Ok(())
            }
            Err(error) if is_shortage(&error) => {
                if !self.shortage {
                    tracing::warn!(%error, place = self.files.place(), "no new segment yet; retrying");
                }

                self.shortage = true;
                self.disk_full = is_full(&error);
                self.counters.disk_full += u64::from(self.disk_full);
                if let Some(mut request) = request {
                    // The history may just have given up a file.
                    let has_new_file = self.disk_full && request.reuse.is_none() && !self.pool.is_empty();
                    request.reuse = request.reuse.or_else(|| self.pool.pop());
                    self.submit_request(request, if has_new_file { RETRY_SOON } else { RETRY });
                }
                Ok(())
            }
            Err(error) => Err(self.fail_at("preparing a segment", &error)),
        }
    }

    /// Keeps `ready_window_bytes` ahead of the append position writable.
    pub(super) fn order_pages(&mut self) {
        let window = self.options.ready_window_bytes;
        let enough = self.options.usable(window, self.files.unit()) / 2;
        let Some(tail) = self.tails.back_mut() else {
            return;
        };
        let ahead = tail.warm.saturating_sub(tail.at) as usize;
        let ready = self.options.usable(ahead, tail.unit);
        if tail.warming || tail.warm >= tail.end || ready >= enough {
            return;
        }

        tail.warming = true;
        let from = tail.warm.max(tail.at);
        let seq = tail.seq;
        let upto = (tail.at as usize + window).min(tail.end as usize) as u32;
        let map = Arc::clone(tail.writer.map());
        let files = Arc::clone(&self.files);
        let task = move || {
            let result = make_writable(&*files, &map, from as usize..upto as usize);
            MediumEvent(Event::Warmed { seq, upto, result })
        };
        self.medium.submit(Lane::Warm, Duration::ZERO, Box::new(task));
    }

    pub(super) fn warmed(&mut self, seq: u64, upto: u32, result: io::Result<()>) {
        let Some(tail) = self.tails.iter_mut().find(|tail| tail.seq == seq) else {
            return;
        };
        tail.warming = false;
        match result {
            Ok(()) => tail.warm = tail.warm.max(upto),
            Err(error) => {
                tracing::warn!(%error, file = tail.name, "pages ahead cannot be written; the segment ends early");
                // Room for the seal is left: every write keeps more than a unit below `warm` free.
                tail.end = tail.warm / tail.unit * tail.unit;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::wal::{DirReader, MemoryDisk};

    #[test]
    fn pages_that_cannot_be_prepared_are_used_all_the_same() {
        let dir = tempfile::tempdir().expect("directory");
        let files = DirReader::open(dir.path()).expect("opens");
        let map = Mapping::anonymous(4096).expect("mapped");
        assert!(files.warm(&map, 0..4096).is_err());
        assert!(make_writable(&files, &map, 0..4096).is_ok());
    }

    /// A later attempt does not write the zeros again, and leaves no unused file behind.
    #[test]
    fn a_file_that_could_not_be_mapped_is_used_or_removed() {
        let request = |reuse: Option<&str>| PrepareRequest {
            seq: 7,
            size: 64 << 10,
            reuse: reuse.map(|name| FreeSegment::unmapped(name.to_owned())),
            window: 4096,
        };
        let (own, free) = (pool_name(7), pool_name(3));

        for reuse in [None, Some(free.as_str())] {
            let disk = MemoryDisk::new();
            for name in [Some(own.as_str()), reuse].into_iter().flatten() {
                disk.allocate(name, 64 << 10).expect("allocated");
            }
            disk.set_quota(Some(0));

            prepare(&disk, &request(reuse)).expect("prepared");
            assert_eq!(disk.list().expect("names"), [segment_name(7)]);
        }
    }
}
