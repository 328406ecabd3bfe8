//! Where the pages of a mapping come from, and what a refusal of the kernel leaves of them.

use std::os::unix::fs::FileExt;
use std::os::unix::process::ExitStatusExt;
use std::process::Command;

use rustix::io::Errno;
use rustix::process::{Resource, Rlimit, Signal, setrlimit};

use super::*;
use crate::wal::holds::STEP;

impl Mapping {
    /// Marks a new mapping of a simulated disk as one with direct writes, if it `is_direct`.
    pub(in crate::wal) fn pretending_direct(self: Arc<Self>, is_direct: bool) -> Arc<Self> {
        let direct = is_direct.then(|| {
            let file = tempfile::tempfile().expect("a file");
            file.set_len(self.len() as u64).expect("sized");
            DirectSegment::new(file).expect("a descriptor")
        });
        self.with_direct(direct)
    }
}

/// Populating fails for pages beyond the end of the file, since a store there would raise SIGBUS.
#[test]
fn pages_that_would_kill_the_process_are_reported() {
    let page = page_size();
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

/// A file of four pages of sevens, and a private mapping of it with ones from the second page on.
fn filled() -> (Arc<File>, Writer) {
    let page = page_size();
    let file = Arc::new(tempfile::tempfile().expect("a file"));
    file.write_all_at(&vec![7; 4 * page], 0).expect("written");
    let writer = fill(&Mapping::private(&file, 0).expect("mapped"));
    (file, writer)
}

fn fill(map: &Arc<Mapping>) -> Writer {
    let page = page_size();
    let mut writer = map.writer(page, page).expect("the first");
    writer.set_head_final();
    writer.open_header(page);
    writer.put_bytes(page + BATCH_HEADER, &vec![1; map.len() - page - BATCH_HEADER]);
    writer.close_header(&[1; BATCH_HEADER], map.len());
    writer
}

fn first_bytes(map: &Mapping) -> [u8; 4] {
    let bytes = map.final_bytes(0..map.len()).expect("final");
    [0, 1, 2, 3].map(|nth| bytes[nth * page_size()])
}

/// The file differs from the mapping here, which shows where each page comes from.
#[test]
fn only_durable_pages_are_replaced_by_those_of_the_file() {
    let (page, (_, mut writer)) = (page_size(), filled());
    let map = Arc::clone(writer.map());
    map.release(4 * page);
    assert_eq!(first_bytes(&map), [0, 1, 1, 1], "nothing was read");
    writer.set_durable(3 * page);
    map.release(2 * page + 1);
    assert_eq!(first_bytes(&map), [7, 7, 1, 1]);
    drop(writer);
    map.release(4 * page);
    assert_eq!(first_bytes(&map), [7, 7, 7, 1]);
    let map = map.into_pages().expect_err("some are read-only");
    assert!(map.renew().is_err());
}

#[test]
fn a_segment_that_is_continued_reads_only_its_written_part() {
    let (page, (file, _)) = (page_size(), filled());
    let map = Mapping::private(&file, 2 * page).expect("mapped");
    assert!(map.writer(page, page).is_none(), "that page is read-only");
    drop(map.writer(page, 2 * page).expect("behind them"));
    assert_eq!(first_bytes(&map), [7, 7, 0, 0]);
    for written in [page + 1, 5 * page] {
        assert!(Mapping::private(&file, written).is_err());
    }
}

#[test]
fn pages_go_only_from_a_sole_holder_to_a_mapping_without_a_writer() {
    let (page, (file, writer)) = (page_size(), filled());
    let map = Arc::clone(writer.map());
    drop(writer);
    let held = map.run(page..2 * page).expect("published");
    let map = map.into_pages().expect_err("it is read");
    drop(held);
    let pages = map.into_pages().expect("the sole holder");
    let [mut used, mut new] = [(); 2].map(|()| Mapping::private(&file, 0).expect("mapped"));
    drop(used.writer(page, page));
    let pages = used.exchange_pages(pages);
    drop(new.exchange_pages(pages));
    drop(new.writer(page, page));
    assert_eq!([&*used, &*new].map(first_bytes), [[0; 4], [0, 1, 1, 1]]);
}

/// procfs refuses a mapping at the same late point as a file system that has failed.
#[test]
fn pages_stay_if_the_file_system_refuses_to_map_their_file() {
    if os::PORTABLE {
        return;
    }
    let file = Arc::new(File::open("/proc/version").expect("a file"));
    let memory = MmapMut::map_anon(4 * page_size()).expect("memory");
    let map = Mapping::new(memory.into(), Backing::Private(file), 0);
    fill(&map).set_durable(map.len());
    map.release(map.len());
    assert_eq!(first_bytes(&map), [0, 1, 1, 1]);
    assert!(map.into_pages().is_ok());
}

#[test]
fn a_hole_ends_the_process_with_one_line() {
    const IS_CHILD: &str = "CONVEYOR_TEST_IN_OWN_PROCESS";
    if std::env::var_os(IS_CHILD).is_some() {
        let (current, maximum) = (Some(0), Some(0));
        setrlimit(Resource::Core, Rlimit { current, maximum }).expect("no core file");
        return check_failed_move(Errno::NOMEM, std::ptr::null_mut(), page_size());
    }
    let memory = Mapping::anonymous(page_size()).expect("memory");
    abort_if_unmapped(memory.raw.as_mut_ptr().cast(), memory.len());
    let mut child = Command::new(std::env::current_exe().expect("this program"));
    child.arg("a_hole_ends_the_process_with_one_line");
    let ended = child.env(IS_CHILD, "1").output().expect("it runs");
    assert_eq!(ended.status.signal(), Some(Signal::ABORT.as_raw()));
    let said = String::from_utf8_lossy(&ended.stderr);
    assert!(said.starts_with("conveyor-raft: aborting, since"), "{said}");
}

/// The check fails at this address, as it does everywhere in a sandbox that refuses `msync`. It would end the process.
#[test]
fn a_refused_move_is_not_checked_for_a_hole() {
    for refusal in [Errno::PERM, Errno::NOSYS] {
        check_failed_move(refusal, std::ptr::null_mut(), page_size());
    }
}

/// The file has only zeros, which shows where each step comes from.
#[test]
fn with_direct_writes_only_the_pages_of_readers_stay() {
    let (step, file) = (STEP as usize, tempfile::tempfile().expect("a file"));
    file.set_len(5 * u64::from(STEP)).expect("sized");
    let direct = file.try_clone().and_then(DirectSegment::new).ok();
    let map = Mapping::private(&Arc::new(file), 0).expect("mapped").with_direct(direct);
    fill(&map).set_durable(5 * step - page_size());
    let stay = || {
        assert!(map.has_abandoned_pages(map.len()));
        map.release(map.len());
        assert!(!map.has_abandoned_pages(map.len()));
        let bytes = map.final_bytes(0..map.len()).expect("final");
        [0, 1, 2, 3, 4].map(|nth| bytes[nth * step + step / 2])
    };

    let across = map.run(2 * step - 8..2 * step + 8).expect("published");
    assert_eq!(stay(), [0, 1, 1, 0, 1]);

    let within = map.run(2 * step..3 * step).expect("published");
    drop(across);
    assert_eq!(stay(), [0, 0, 1, 0, 1]);

    drop(within);
    assert_eq!(stay(), [0, 0, 0, 0, 1]);
    assert!(map.into_pages().is_err(), "some are read-only");
}

/// Whether the mapping at this address has the flag `hg`, see proc_pid_smaps(5).
fn prefers_huge_pages(address: usize) -> bool {
    let smaps = std::fs::read_to_string("/proc/self/smaps").expect("the mappings");
    let range = |line: &str| {
        let (start, end) = line.split(' ').next()?.split_once('-')?;
        Some(usize::from_str_radix(start, 16).ok()?..usize::from_str_radix(end, 16).ok()?)
    };
    let is_other = |line: &&str| !range(line).is_some_and(|range| range.contains(&address));
    let flags = smaps.lines().skip_while(is_other).find(|line| line.starts_with("VmFlags:"));
    flags.expect("flags").split(' ').any(|flag| flag == "hg")
}

#[test]
fn only_memory_that_is_written_directly_asks_for_huge_pages() {
    let exist = !os::PORTABLE && std::path::Path::new("/sys/kernel/mm/transparent_hugepage").exists();
    let (page, (file, _)) = (page_size(), filled());
    for is_direct in [false, true] {
        let direct = is_direct.then(|| file.try_clone().and_then(DirectSegment::new));
        let map = Mapping::private(&file, page).expect("mapped").with_direct(direct.transpose().expect("a descriptor"));
        let asks = [0, 1, 3].map(|nth| prefers_huge_pages(map.raw.as_ptr().addr() + nth * page));
        assert_eq!(asks, [false, is_direct && exist, is_direct && exist]);
    }
}
