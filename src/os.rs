//! The calls that only Linux has, each with a portable form for other Unix systems.
//!
//! The portable form is for development: it lacks the checks of the file system and the evidence that recovery takes
//! from the kernel. Syncs need no form of their own, since the standard library uses `F_FULLFSYNC` where that exists.

#![cfg_attr(not(target_os = "linux"), allow(unused_variables))]

pub(crate) mod addresses;
pub(crate) mod heap;
pub(crate) mod mounts;
pub(crate) mod naming;
pub(crate) mod open_elsewhere;
pub(crate) mod removal;
pub(crate) mod steps;

use std::fs::{File, Metadata};
use std::io;
use std::net::SocketAddr;
use std::ops::Range;

use memmap2::MmapRaw;
use rustix::io::Errno;
use rustix::time::{ClockId, Timespec, clock_gettime};

/// Whether the portable form is in use. To test it on Linux, build with the variable `CONVEYOR_PORTABLE` set.
pub(crate) const PORTABLE: bool = !cfg!(target_os = "linux") || option_env!("CONVEYOR_PORTABLE").is_some();

/// Magic numbers that [`file_system`] returns.
pub(crate) const EXT4: u64 = 0xef53;
pub(crate) const XFS: u64 = 0x5846_5342;

/// Evaluates the Linux form, which other systems do not compile, or the portable one.
macro_rules! either {
    (linux: $linux:expr, portable: $portable:expr $(,)?) => {{
        #[cfg(target_os = "linux")]
        if !PORTABLE {
            return $linux;
        }
        $portable
    }};
}

/// A monotonic clock. On Linux it includes the time that the machine is suspended.
#[inline]
pub(crate) fn monotonic_time() -> Timespec {
    either! {
        linux: clock_gettime(ClockId::Boottime),
        portable: clock_gettime(ClockId::Monotonic),
    }
}

/// The kernel's ID of this boot, if it has one.
pub(crate) fn boot_id() -> Option<[u8; 16]> {
    either! { linux: linux::boot_id(), portable: None }
}

/// The magic number of the file system that holds `dir`, if the system has such numbers.
pub(crate) fn file_system(dir: &File) -> io::Result<Option<u64>> {
    either! {
        // The field's type differs between platforms; the magic numbers are 32 bits wide.
        linux: Ok(Some(rustix::fs::fstatfs(dir)?.f_type as u64 & 0xffff_ffff)),
        portable: Ok(None),
    }
}

/// The free bytes that this process can write to the file system of `dir`. For root, they include what ext4 reserves.
pub(crate) fn usable_bytes(dir: &File) -> Option<u64> {
    let disk = rustix::fs::fstatvfs(dir).ok()?;
    // The root of a user namespace may be another user outside it.
    let maps_root = |map: String| map.split_whitespace().take(2).eq(["0", "0"]);
    let mut blocks = disk.f_bavail;
    if rustix::process::geteuid().is_root()
        && matches!(file_system(dir), Ok(Some(EXT4)))
        && std::fs::read_to_string("/proc/self/uid_map").is_ok_and(maps_root)
    {
        // `ext4_set_resv_clusters` keeps these for the file system itself.
        let own = (disk.f_blocks / 50).min(4096);
        blocks = blocks.max(disk.f_bfree.saturating_sub(own));
    }
    Some(blocks.saturating_mul(disk.f_frsize))
}

/// The process that holds a `flock` of this file, if the system tells.
pub(crate) fn lock_holder(file: &Metadata) -> Option<u32> {
    either! { linux: linux::lock_holder(file), portable: None }
}

/// Whether the kernel says that a path is the root of a mount. Linux 5.8 and later know that of bind mounts too.
#[cfg(feature = "backup")]
pub(crate) fn is_mount_root(path: &std::path::Path) -> bool {
    either! { linux: linux::is_mount_root(path), portable: false }
}

/// The MTU of the route to an address, if the system tells. No packet is sent.
pub(crate) fn route_mtu(to: SocketAddr) -> Option<u32> {
    either! { linux: linux::route_mtu(to).ok(), portable: None }
}

/// Makes the pages of a range present and writable. In the portable form the first store into each page does that.
pub(crate) fn populate(map: &MmapRaw, range: &Range<usize>) -> io::Result<()> {
    either! {
        linux: map.advise_range(memmap2::Advice::PopulateWrite, range.start, range.len()),
        portable: Ok(()),
    }
}

/// Asks for transparent huge pages in a range of anonymous memory. The kernel may lack them, or be set to give none.
pub(crate) fn prefer_huge_pages(map: &MmapRaw, range: &Range<usize>) {
    either! {
        linux: _ = map.advise_range(memmap2::Advice::HugePage, range.start, range.len()),
        portable: {},
    }
}

/// Keeps reads and mappings of a file from updating its access time, if the system allows that. The update may wait for
/// the file system's journal, and `mmap` would hold the lock of the address space meanwhile.
pub(crate) fn keep_access_time(file: &File) {
    either! { linux: linux::keep_access_time(file), portable: {} }
}

/// Opens `file` again by its `path`, for writes past the page cache whose addresses, offsets and lengths are multiples
/// of `unit`.
pub(crate) fn open_direct(path: &std::path::Path, file: &File, unit: u32) -> io::Result<File> {
    either! {
        linux: linux::open_direct(path, file, unit),
        portable: Err(io::ErrorKind::Unsupported.into()),
    }
}

/// Begins to read a range of a file into the page cache, if the system can.
pub(crate) fn read_ahead(file: &File, range: Range<u64>) {
    either! { linux: linux::read_ahead(file, range), portable: {} }
}

/// Whether an error of [`populate`] means that a store into those pages would kill the process.
pub(crate) fn is_fatal(error: &io::Error) -> bool {
    let number = error.raw_os_error().map(Errno::from_raw_os_error);
    either! {
        linux: matches!(number, Some(Errno::FAULT | Errno::HWPOISON)),
        portable: number == Some(Errno::FAULT),
    }
}

#[cfg(target_os = "linux")]
mod linux {
    use std::fs::{self, File, Metadata};
    use std::io;
    use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
    use std::num::NonZero;
    use std::ops::Range;
    use std::os::unix::fs::MetadataExt;
    use std::path::Path;

    use rustix::fs::{major, minor};
    use rustix::net::sockopt::{ip_mtu, ipv6_mtu};

    pub(super) fn boot_id() -> Option<[u8; 16]> {
        let text = fs::read_to_string("/proc/sys/kernel/random/boot_id").ok()?;
        let digits: String = text.trim().chars().filter(|&c| c != '-').collect();
        let id: crate::types::Incarnation = digits.parse().ok()?;
        Some(id.0)
    }

    pub(super) fn keep_access_time(file: &File) {
        use rustix::fs::{OFlags, fcntl_getfl, fcntl_setfl};
        // Only the file's owner may do this.
        let _ = fcntl_getfl(file).and_then(|flags| fcntl_setfl(file, flags | OFlags::NOATIME));
    }

    pub(super) fn open_direct(path: &Path, file: &File, unit: u32) -> io::Result<File> {
        use rustix::fs::{AtFlags, Mode, OFlags, StatxFlags, open, statx};
        let flags = OFlags::WRONLY | OFlags::DIRECT | OFlags::CLOEXEC;
        let direct = File::from(open(path, flags, Mode::empty())?);
        let id = |file: &File| file.metadata().map(|found| (found.dev(), found.ino()));
        if id(&direct)? != id(file)? {
            return Err(io::Error::other("another file has taken its name"));
        }

        // Linux tells this from 6.1 on. Before, ext4 and XFS ask for no more than the size of their blocks.
        if let Ok(found) = statx(&direct, "", AtFlags::EMPTY_PATH, StatxFlags::DIOALIGN)
            && found.stx_mask & StatxFlags::DIOALIGN.bits() != 0
        {
            let needed = found.stx_dio_mem_align.max(found.stx_dio_offset_align);
            if needed == 0 {
                return Err(io::Error::other("its file system would buffer them, as ext4 does with data=journal"));
            }
            if !unit.is_multiple_of(needed) {
                return Err(io::Error::other(format!("it needs an alignment of {needed} bytes")));
            }
        }
        Ok(direct)
    }

    pub(super) fn read_ahead(file: &File, range: Range<u64>) {
        // The kernel cuts each call to the device's largest request or to its readahead, which by default is at least
        // this.
        const PIECE: u64 = 128 << 10;
        for at in (range.start / PIECE * PIECE..range.end).step_by(PIECE as usize) {
            let _ = rustix::fs::fadvise(file, at, NonZero::new(PIECE), rustix::fs::Advice::WillNeed);
        }
    }

    #[cfg(feature = "backup")]
    pub(super) fn is_mount_root(path: &std::path::Path) -> bool {
        use rustix::fs::{AtFlags, CWD, StatxAttributes, StatxFlags, statx};
        let found = statx(CWD, path, AtFlags::empty(), StatxFlags::empty());
        found.is_ok_and(|found| found.stx_attributes.contains(StatxAttributes::MOUNT_ROOT))
    }

    /// Only a connected socket has a route, see ip(7).
    pub(super) fn route_mtu(to: SocketAddr) -> std::io::Result<u32> {
        let socket = match to {
            SocketAddr::V4(_) => UdpSocket::bind((Ipv4Addr::UNSPECIFIED, 0))?,
            SocketAddr::V6(_) => UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0))?,
        };
        socket.connect(to)?;
        let mtu = if to.is_ipv4() { ip_mtu } else { ipv6_mtu };
        Ok(mtu(socket)?)
    }

    pub(super) fn lock_holder(file: &Metadata) -> Option<u32> {
        let locks = fs::read_to_string("/proc/locks").ok()?;
        holder(&locks, file.dev(), file.ino())
    }

    /// The process with a `flock` of this file in `/proc/locks`, which has lines such as
    /// `1: FLOCK  ADVISORY  WRITE 4711 08:01:131 0 EOF`.
    fn holder(locks: &str, device: u64, inode: u64) -> Option<u32> {
        let major = major(device);
        let minor = minor(device);
        let file_id = format!("{major:02x}:{minor:02x}:{inode}");
        locks.lines().find_map(|line| {
            let mut words = line.split_whitespace().skip(1);
            let is_flock = words.next() == Some("FLOCK");
            let process = words.nth(2)?.parse().ok()?;
            (is_flock && words.next() == Some(&file_id)).then_some(process)
        })
    }

    #[cfg(test)]
    mod tests {
        use super::*;

        #[test]
        fn the_holder_of_a_lock_is_found_by_device_and_inode() {
            let locks = "1: POSIX  ADVISORY  WRITE 11 08:01:131 0 EOF\n\
                     2: FLOCK  ADVISORY  WRITE 4711 08:01:131 0 EOF\n\
                     3: FLOCK  ADVISORY  WRITE 12 08:02:131 0 EOF\n\
                     3: -> FLOCK  ADVISORY  WRITE 13 08:03:131 0 EOF\n";
            let device = rustix::fs::makedev(8, 1);
            assert_eq!(holder(locks, device, 131), Some(4711));
            assert_eq!(holder(locks, device, 132), None);
            assert_eq!(holder(locks, rustix::fs::makedev(8, 2), 131), Some(12));
            assert_eq!(holder(locks, rustix::fs::makedev(8, 3), 131), None);
            assert_eq!(holder("garbage\n\n1:", device, 131), None);
        }
    }
}
