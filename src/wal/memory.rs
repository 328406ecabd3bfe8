//! A simulated disk in memory. It keeps what a process sees (the cache image) apart from what a power cut leaves
//! (the durable image), so a test can crash the log with any subset of the unsynced pages.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};
use std::io;
use std::ops::Range;
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use super::io::{EventSink, Files, Lane, Medium, Task};
use super::layout::MIN_UNIT;
use super::mapping::Mapping;
use super::write_back::write_back;
use crate::concurrency::lock;
use crate::types::random::Random;

const PAGE: usize = 4096;
const SECTOR: usize = 512;
const EIO: i32 = 5;
const ZEROS: [u8; PAGE] = [0; PAGE];

/// The effect of a crash on a [`MemoryDisk`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// The process is killed; kernel and page cache are not affected.
    Kill,
    /// The power fails: only what was synced is left.
    PowerCut,
    /// The power fails, and this seed decides which unsynced pages, parts of pages and names had been written
    /// back.
    Subset(u64),
}

/// The effect of a failed sync.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SyncFault {
    /// The sync reports the error once. The pages stay in the cache, count as clean and are never written (ext4,
    /// XFS).
    Keep,
    /// The sync reports the error once, and the cache has the old bytes again (btrfs).
    Revert,
    /// The sync reports success but loses the pages; the next sync reports the error.
    Late,
}

/// A disk in memory. Clones share it, and it outlives the [`Memory`] over it.
#[derive(Clone, Debug)]
pub struct MemoryDisk(Arc<Mutex<Disk>>);

#[derive(Debug, Default)]
struct Disk {
    files: HashMap<u64, Inode>,
    next_inode: u64,
    /// Names as the process sees them, and as a power cut leaves them.
    names: BTreeMap<String, u64>,
    durable_names: BTreeMap<String, u64>,
    boot: u8,
    /// Limit of all allocated bytes.
    quota: Option<u64>,
    syncs: u64,
    fault: Option<(u64, SyncFault)>,
    late: bool,
    /// Reads before the one that fails.
    read_fault: Option<u64>,
    /// The number of operations after which all fail, as if the process had been killed.
    fuse: Option<u64>,
    operations: u64,
    /// Reads of files fail; mappings can be read.
    unreadable: bool,
    /// Mappings are copies, which are written to their files.
    through: bool,
    /// Source of the identity of a new directory, instead of the operating system.
    random: Option<Random>,
    /// Creating and mapping files fails with this error.
    shortage: Option<i32>,
    /// Mappings from now on whose pages cannot be written.
    bad_pages: u32,
    /// The unit of writing, if it is not the smallest.
    unit: Option<u32>,
    /// Mappings are marked as with direct writes.
    #[cfg(test)]
    direct: bool,
}

#[derive(Debug, Default)]
struct Inode {
    /// The bytes as the process sees them, but for stores into a mapping. Shared with `durable` and with copies
    /// of the disk until one of them changes.
    cache: Arc<Vec<u8>>,
    durable: Arc<Vec<u8>>,
    map: Option<Arc<Mapping>>,
    /// The mapping is a copy, not the file.
    copied: bool,
    /// Pages that a failed sync gave up, and their bytes.
    given_up: HashMap<usize, Vec<u8>>,
    /// The pages among them that a sync reported as written.
    lied: HashSet<usize>,
}

impl Inode {
    /// A file with these bytes, all of them durable.
    fn durable(bytes: &Arc<Vec<u8>>) -> Self {
        Self { cache: Arc::clone(bytes), durable: Arc::clone(bytes), ..Self::default() }
    }

    fn settle_range(&mut self, range: Range<usize>) {
        // The mapping has what the log stored, the cache the rest.
        if let Some(map) = &self.map
            && !self.copied
            && range.end <= self.cache.len()
            && let Some(stored) = map.final_bytes(range.clone())
            && let Some(to) = Arc::make_mut(&mut self.cache).get_mut(range)
        {
            to.copy_from_slice(stored);
        }
    }

    fn settle_all(&mut self) {
        self.settle_range(0..self.cache.len());
    }

    fn dirty_pages(&self, range: Range<usize>) -> Vec<usize> {
        if Arc::ptr_eq(&self.cache, &self.durable) {
            return Vec::new();
        }
        let page_differs = |page: &usize| {
            let span = page * PAGE..((page + 1) * PAGE).min(self.cache.len());
            self.cache.get(span.clone()) != self.durable.get(span)
        };
        (range.start / PAGE..range.end.div_ceil(PAGE)).filter(page_differs).collect()
    }

    fn page(&self, page: usize) -> &[u8] {
        let end = ((page + 1) * PAGE).min(self.cache.len());
        self.cache.get(page * PAGE..end).unwrap_or_default()
    }

    /// Writes these pages back, as a successful sync does.
    fn write_back(&mut self, range: Range<usize>) {
        Arc::make_mut(&mut self.durable).resize(self.cache.len(), 0);
        for page in self.dirty_pages(range) {
            let now = self.page(page).to_vec();
            if self.given_up.get(&page) == Some(&now) {
                continue;
            }
            let at = page * PAGE;
            if let Some(to) = Arc::make_mut(&mut self.durable).get_mut(at..at + now.len()) {
                to.copy_from_slice(&now);
            }
        }
    }

    fn lose(&mut self, range: Range<usize>, fault: SyncFault) {
        Arc::make_mut(&mut self.durable).resize(self.cache.len(), 0);
        for page in self.dirty_pages(range) {
            let now = self.page(page).to_vec();
            if fault == SyncFault::Revert && self.map.is_none() {
                let at = page * PAGE;
                let old = self.durable.get(at..at + now.len()).map(<[u8]>::to_vec);
                let cache = Arc::make_mut(&mut self.cache);
                if let (Some(old), Some(to)) = (old, cache.get_mut(at..at + now.len())) {
                    to.copy_from_slice(&old);
                }
            } else {
                self.given_up.insert(page, now);
                if fault == SyncFault::Late {
                    self.lied.insert(page);
                }
            }
        }
    }

    /// Whether the process sees bytes that a sync wrongly reported durable and that no later one will write.
    fn deceives(&mut self) -> bool {
        self.settle_all();
        self.lied.iter().any(|page| {
            let now = self.page(*page);
            self.given_up.get(page).is_some_and(|held| held == now)
        })
    }

    fn after_crash(&mut self, crash: Crash, random: &mut Random) {
        self.settle_all();
        self.map = None;
        if let Crash::Subset(_) = crash {
            Arc::make_mut(&mut self.durable).resize(self.cache.len(), 0);
            for page in self.dirty_pages(0..self.cache.len()) {
                self.tear(page, random);
            }
        }
        if crash != Crash::Kill {
            self.cache = Arc::clone(&self.durable);
            self.given_up.clear();
            self.lied.clear();
        }
    }

    /// One dirty page: written, not written, or some of its sectors.
    fn tear(&mut self, page: usize, random: &mut Random) {
        let now = self.page(page).to_vec();
        if self.given_up.get(&page) == Some(&now) {
            return;
        }

        let sectors = match random.below(4) {
            0 => 0,
            1 | 2 => u64::MAX,
            _ => random.next(),
        };
        for (nth, sector) in now.chunks(SECTOR).enumerate() {
            let at = page * PAGE + nth * SECTOR;
            if sectors >> nth & 1 == 1
                && let Some(to) = Arc::make_mut(&mut self.durable).get_mut(at..at + sector.len())
            {
                to.copy_from_slice(sector);
            }
        }
    }
}

impl Default for MemoryDisk {
    fn default() -> Self {
        Self::new()
    }
}

impl MemoryDisk {
    /// An empty disk.
    pub fn new() -> Self {
        Self(Arc::default())
    }

    /// An empty disk on which `seed` decides the identity of a new directory, so that a run can be repeated bit
    /// for bit. With an odd seed, mappings are copies of their files.
    pub fn seeded(seed: u64) -> Self {
        let disk = Self::new();
        disk.lock().random = Some(Random::new(seed));
        disk.set_through(!seed.is_multiple_of(2));
        disk
    }

    /// Whether new mappings are copies of their files, as with
    /// [`WriteMode::Through`](super::WriteMode::Through).
    pub fn set_through(&self, through: bool) {
        self.lock().through = through;
    }

    fn lock(&self) -> MutexGuard<'_, Disk> {
        // After a panic of a test's thread the disk is as after a crash.
        lock(&self.0)
    }

    /// Crashes the machine or the process. The log over this disk must have been dropped.
    pub fn crash(&self, crash: Crash) {
        let mut disk = self.lock();
        let disk = &mut *disk;
        let mut random = match crash {
            Crash::Subset(seed) => Random::new(seed),
            _ => Random::new(0),
        };

        let mut inodes: Vec<_> = disk.files.iter_mut().collect();
        inodes.sort_by_key(|(number, _)| **number);
        for (_, inode) in inodes {
            inode.after_crash(crash, &mut random);
        }

        if crash != Crash::Kill {
            disk.boot = disk.boot.wrapping_add(1);
            // A small directory is one block, so it is written back as a whole or not at all.
            if matches!(crash, Crash::Subset(_)) && random.below(2) == 0 {
                disk.durable_names.clone_from(&disk.names);
            }
            disk.names.clone_from(&disk.durable_names);
            disk.late = false;
        }

        disk.drop_unnamed();
        disk.fuse = None;
        disk.fault = None;
        disk.read_fault = None;
    }

    /// Makes the `nth` sync from now (0 = the next) fail.
    pub fn fail_sync(&self, nth: u64, fault: SyncFault) {
        let mut disk = self.lock();
        disk.fault = Some((disk.syncs + nth, fault));
    }

    /// Whether a file holds bytes that a sync wrongly reported durable and that were not rewritten since: a power
    /// cut would lose acknowledged data. The log over this disk must have been dropped.
    pub fn deceives(&self) -> bool {
        let mut disk = self.lock();
        let numbers: Vec<u64> = disk.names.values().copied().collect();
        let mut lies = false;
        for number in numbers {
            lies |= disk.files.get_mut(&number).is_some_and(Inode::deceives);
        }
        lies
    }

    /// Limits the bytes that can be allocated.
    pub fn set_quota(&self, bytes: Option<u64>) {
        self.lock().quota = bytes;
    }

    /// Makes creating and mapping files fail with this error, and this many mappings have unusable pages.
    #[cfg(test)]
    pub(super) fn set_shortage(&self, number: Option<i32>, bad_pages: u32) {
        let mut disk = self.lock();
        (disk.shortage, disk.bad_pages) = (number, bad_pages);
    }

    /// Moves the disk to a machine with this unit of writing. The log over this disk must have been dropped.
    #[cfg(test)]
    pub(crate) fn set_unit(&self, unit: u32) {
        self.lock().unit = Some(unit);
    }

    /// Marks new mappings as with direct writes.
    #[cfg(test)]
    pub(crate) fn set_direct(&self) {
        self.lock().direct = true;
    }

    /// Makes every change after `operations` more fail, as if the process was killed there.
    pub fn fail_after(&self, operations: u64) {
        let mut disk = self.lock();
        disk.fuse = Some(disk.operations + operations);
    }

    /// Makes every read of a file fail from now on. Mappings can still be read.
    pub fn fail_reads(&self) {
        self.lock().unreadable = true;
    }

    /// Changes made so far.
    pub fn operations(&self) -> u64 {
        self.lock().operations
    }

    /// Syncs so far.
    pub fn syncs(&self) -> u64 {
        self.lock().syncs
    }

    /// The files and their bytes as the process sees them. The log must have been dropped.
    pub fn image(&self) -> BTreeMap<String, Vec<u8>> {
        let mut disk = self.lock();
        let disk = &mut *disk;
        let names = disk.names.clone();
        let mut bytes = |inode: &u64| {
            let inode = disk.files.entry(*inode).or_default();
            inode.settle_all();
            inode.cache.to_vec()
        };
        names.iter().map(|(name, inode)| (name.clone(), bytes(inode))).collect()
    }

    /// An independent copy. The log over this disk must have been dropped.
    pub fn fork(&self) -> Self {
        let mut disk = self.lock();
        let mut copy = disk.settings();
        for (number, inode) in &mut disk.files {
            inode.settle_all();
            let twin = Inode {
                cache: Arc::clone(&inode.cache),
                durable: Arc::clone(&inode.durable),
                given_up: inode.given_up.clone(),
                lied: inode.lied.clone(),
                ..Inode::default()
            };
            copy.files.insert(*number, twin);
        }
        drop(disk);
        Self(Arc::new(Mutex::new(copy)))
    }

    /// An independent copy of what a power cut at this moment would leave. Copies no file, and the
    /// log over this disk may be in use.
    pub fn after_power_cut(&self) -> Self {
        let disk = self.lock();
        let mut copy =
            Disk { names: disk.durable_names.clone(), boot: disk.boot.wrapping_add(1), quota: None, ..disk.settings() };
        for number in disk.durable_names.values() {
            let inode = disk.files.get(number);
            let twin = inode.map(|inode| Inode::durable(&inode.durable));
            copy.files.insert(*number, twin.unwrap_or_default());
        }
        drop(disk);
        Self(Arc::new(Mutex::new(copy)))
    }

    /// Flips these bits of a byte, in both images, as bit rot does. Returns whether the byte exists. The log over
    /// this disk must have been dropped.
    pub fn rot(&self, name: &str, offset: u64, bits: u8) -> bool {
        let mut disk = self.lock();
        let Ok(inode) = disk.inode(name) else {
            return false;
        };
        inode.settle_all();
        for image in [&mut inode.cache, &mut inode.durable] {
            match Arc::make_mut(image).get_mut(offset as usize) {
                Some(byte) => *byte ^= bits,
                None => return false,
            }
        }
        true
    }

    /// Makes the `nth` read of a file from now (0 = the next) fail.
    pub fn fail_read(&self, nth: u64) {
        self.lock().read_fault = Some(nth);
    }

    /// A disk that holds these files, durably.
    pub fn from_image(image: &BTreeMap<String, Vec<u8>>) -> Self {
        let disk = Self::new();
        let mut inner = disk.lock();
        for (name, bytes) in image {
            *inner.create(name) = Inode::durable(&Arc::new(bytes.clone()));
        }
        inner.durable_names = inner.names.clone();
        drop(inner);
        disk
    }
}

impl Disk {
    fn changes(&mut self) -> io::Result<()> {
        self.operations += 1;
        match self.fuse {
            Some(fuse) if self.operations > fuse => Err(io::Error::other("the test's fuse blew")),
            _ => Ok(()),
        }
    }

    /// Drops files without a name in either image.
    fn drop_unnamed(&mut self) {
        let named: HashSet<u64> = self.names.values().chain(self.durable_names.values()).copied().collect();
        self.files.retain(|number, _| named.contains(number));
    }

    /// A copy without files and faults.
    fn settings(&self) -> Self {
        Self {
            next_inode: self.next_inode,
            names: self.names.clone(),
            durable_names: self.durable_names.clone(),
            boot: self.boot,
            quota: self.quota,
            through: self.through,
            unit: self.unit,
            ..Self::default()
        }
    }

    fn allocates(&self) -> io::Result<()> {
        match self.shortage {
            Some(number) => Err(io::Error::from_raw_os_error(number)),
            None => Ok(()),
        }
    }

    fn reads(&mut self) -> io::Result<()> {
        let left = self.read_fault.take();
        self.read_fault = left.and_then(|left| left.checked_sub(1));
        if left == Some(0) || self.unreadable {
            return Err(io::Error::from_raw_os_error(EIO));
        }
        Ok(())
    }

    fn inode(&mut self, name: &str) -> io::Result<&mut Inode> {
        let missing = || io::Error::new(io::ErrorKind::NotFound, format!("no file {name}"));
        let number = self.names.get(name).ok_or_else(missing)?;
        self.files.get_mut(number).ok_or_else(missing)
    }

    fn create(&mut self, name: &str) -> &mut Inode {
        let fresh = self.next_inode;
        let number = *self.names.entry(name.to_owned()).or_insert(fresh);
        if number == fresh {
            self.next_inode += 1;
        }
        self.files.entry(number).or_default()
    }

    fn sync(&mut self, name: &str, range: Option<Range<usize>>) -> io::Result<()> {
        self.changes()?;
        let error = || io::Error::from_raw_os_error(EIO);
        let fault = self.fault.filter(|fault| fault.0 == self.syncs);
        self.syncs += 1;
        let late = std::mem::take(&mut self.late);

        let inode = self.inode(name)?;
        let range = range.unwrap_or(0..inode.cache.len());
        inode.settle_range(range.clone());

        if let Some((_, fault)) = fault {
            inode.lose(range, fault);
            if fault == SyncFault::Late {
                self.late = true;
                return Ok(());
            }
            return Err(error());
        }
        if late {
            return Err(error());
        }

        inode.write_back(range);
        Ok(())
    }
}

impl Files for MemoryDisk {
    fn place(&self) -> String {
        "memory".to_owned()
    }

    fn unit(&self) -> u32 {
        self.lock().unit.unwrap_or(MIN_UNIT)
    }

    fn boot_id(&self) -> Option<[u8; 16]> {
        Some([self.lock().boot.wrapping_add(1); 16])
    }

    fn list(&self) -> io::Result<Vec<String>> {
        Ok(self.lock().names.keys().cloned().collect())
    }

    fn size(&self, name: &str) -> io::Result<u64> {
        self.lock().inode(name).map(|inode| inode.cache.len() as u64)
    }

    fn read(&self, name: &str, offset: u64, buf: &mut [u8]) -> io::Result<()> {
        let mut disk = self.lock();
        disk.reads()?;
        let inode = disk.inode(name)?;
        let range = offset as usize..offset as usize + buf.len();
        inode.settle_range(range.clone());
        let from = inode.cache.get(range).ok_or(io::ErrorKind::UnexpectedEof)?;
        buf.copy_from_slice(from);
        Ok(())
    }

    fn write(&self, name: &str, offset: u64, bytes: &[u8]) -> io::Result<()> {
        let mut disk = self.lock();
        disk.changes()?;
        let inode = disk.create(name);
        let end = offset as usize + bytes.len();
        // A page written anew is dirty anew, even with the same bytes.
        inode.given_up.retain(|page, _| page * PAGE >= end || (page + 1) * PAGE <= offset as usize);
        let cache = Arc::make_mut(&mut inode.cache);
        if cache.len() < end {
            cache.resize(end, 0);
        }
        if let Some(to) = cache.get_mut(offset as usize..end) {
            to.copy_from_slice(bytes);
        }
        Ok(())
    }

    fn sync(&self, name: &str) -> io::Result<()> {
        self.lock().sync(name, None)
    }

    fn allocate(&self, name: &str, len: u64) -> io::Result<()> {
        let mut disk = self.lock();
        disk.changes()?;
        disk.allocates()?;
        let used: u64 = disk.files.values().map(|inode| inode.cache.len() as u64).sum();
        if disk.quota.is_some_and(|quota| used + len > quota) {
            return Err(io::ErrorKind::StorageFull.into());
        }
        // Two images of zeros take no memory until they are written, whereas a copy of one would.
        let inode = disk.create(name);
        let zeros = || Arc::new(vec![0; len as usize]);
        *inode = Inode::durable(&zeros());
        inode.cache = zeros();
        Ok(())
    }

    fn rename(&self, from: &str, to: &str) -> io::Result<()> {
        let mut disk = self.lock();
        disk.changes()?;
        let number = disk.names.remove(from).ok_or(io::ErrorKind::NotFound)?;
        disk.names.insert(to.to_owned(), number);
        Ok(())
    }

    fn remove(&self, name: &str) -> io::Result<()> {
        let mut disk = self.lock();
        disk.changes()?;
        disk.names.remove(name).ok_or(io::ErrorKind::NotFound)?;
        disk.drop_unnamed();
        Ok(())
    }

    fn sync_dir(&self) -> io::Result<()> {
        let mut disk = self.lock();
        disk.changes()?;
        disk.syncs += 1;
        disk.durable_names = disk.names.clone();
        Ok(())
    }

    fn map(&self, name: &str) -> io::Result<Arc<Mapping>> {
        let mut disk = self.lock();
        disk.allocates()?;
        let through = disk.through;
        #[cfg(test)]
        let is_direct = disk.direct;
        let inode = disk.inode(name)?;
        inode.settle_all();
        inode.copied = through;

        let map = Mapping::anonymous_with(inode.cache.len(), |memory| {
            for (to, page) in memory.chunks_mut(PAGE).zip(inode.cache.chunks(PAGE)) {
                // Compared at once, since byte by byte it dominates the time of unoptimised tests.
                if ZEROS.get(..page.len()) != Some(page) {
                    to.copy_from_slice(page);
                }
            }
        })?;
        #[cfg(test)]
        let map = map.pretending_direct(is_direct);

        inode.map = Some(Arc::clone(&map));
        Ok(map)
    }

    fn renew(&self, name: &str, mapping: Arc<Mapping>) -> Option<Arc<Mapping>> {
        let mut disk = self.lock();
        let inode = disk.inode(name).ok()?;
        inode.settle_all();
        inode.map = None;
        let renewed = mapping.renew();
        // Another holder may still store into the old mapping.
        let (Ok(now) | Err(now)) = &renewed;
        inode.map = Some(Arc::clone(now));
        renewed.ok()
    }

    fn write_map(&self, name: &str, mapping: &Mapping, range: Range<usize>) -> io::Result<()> {
        if !self.lock().inode(name)?.copied {
            return Ok(());
        }
        // Page by page, since a killed process may leave a write incomplete.
        write_back(mapping, range, |at, bytes| {
            let mut pages = bytes.chunks(PAGE).enumerate().map(|(nth, page)| (at + nth * PAGE, page));
            pages.try_for_each(|(at, page)| self.write(name, at as u64, page))
        })
    }

    fn sync_map(&self, name: &str, _: &Mapping, range: Range<usize>) -> io::Result<()> {
        self.lock().sync(name, Some(range))
    }

    fn warm(&self, _: &Mapping, _: Range<usize>) -> io::Result<()> {
        let mut disk = self.lock();
        if disk.bad_pages == 0 {
            return Ok(());
        }
        disk.bad_pages -= 1;
        Err(rustix::io::Errno::FAULT.into())
    }

    fn random(&self, bytes: &mut [u8]) -> io::Result<()> {
        match &mut self.lock().random {
            Some(random) => {
                let mut words = std::iter::repeat_with(|| random.next().to_le_bytes()).flatten();
                bytes.fill_with(|| words.next().unwrap_or_default());
                Ok(())
            }
            None => getrandom::fill(bytes).map_err(io::Error::other),
        }
    }
}

type Queue = Arc<Mutex<VecDeque<(Lane, Task)>>>;

/// The medium over a [`MemoryDisk`]. It has no threads: a task runs within the call that submits it, or when the
/// test runs it.
pub struct Memory {
    disk: Arc<MemoryDisk>,
    sink: EventSink,
    stepped: bool,
    queue: Queue,
}

/// Runs the tasks of a [`Memory`] on request.
#[derive(Clone)]
pub struct Stepper {
    queue: Queue,
    sink: EventSink,
}

impl Stepper {
    /// Tasks waiting on a lane.
    pub fn pending(&self, lane: Lane) -> usize {
        let queue = lock(&self.queue);
        queue.iter().filter(|task| task.0 == lane).count()
    }

    /// Runs the oldest task of a lane, if there is one, and hands its event to the sink.
    pub fn run(&self, lane: Lane) -> bool {
        let mut queue = lock(&self.queue);
        let Some(nth) = queue.iter().position(|task| task.0 == lane) else {
            return false;
        };
        let task = queue.remove(nth);
        drop(queue);
        if let Some((_, task)) = task {
            (self.sink)(task());
        }
        true
    }

    /// Runs all waiting tasks, and those that they submit.
    pub fn run_all(&self) {
        while [Lane::Sync, Lane::Prepare, Lane::Warm].iter().any(|&lane| self.run(lane)) {}
    }
}

impl Memory {
    /// A medium whose tasks run at once. Those with a delay, such as retries after a shortage, wait for the
    /// stepper.
    pub fn new(disk: &MemoryDisk, sink: EventSink) -> Self {
        Self { disk: Arc::new(disk.clone()), sink, stepped: false, queue: Queue::default() }
    }

    /// A medium whose tasks wait for the stepper.
    pub fn stepped(disk: &MemoryDisk, sink: EventSink) -> Self {
        Self { stepped: true, ..Self::new(disk, sink) }
    }

    /// The stepper of this medium.
    pub fn stepper(&self) -> Stepper {
        Stepper { queue: Arc::clone(&self.queue), sink: Arc::clone(&self.sink) }
    }
}

impl Medium for Memory {
    type Files = MemoryDisk;

    fn files(&self) -> &Arc<MemoryDisk> {
        &self.disk
    }

    fn submit(&mut self, lane: Lane, delay: Duration, task: Task) {
        if self.stepped || !delay.is_zero() {
            let mut queue = lock(&self.queue);
            queue.push_back((lane, task));
        } else {
            (self.sink)(task());
        }
    }

    fn stop(&mut self) {
        let stepper = self.stepper();
        while stepper.run(Lane::Sync) {}
        let mut queue = lock(&self.queue);
        queue.clear();
    }
}
