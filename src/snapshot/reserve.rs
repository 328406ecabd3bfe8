//! The free space that a copy of the state leaves to the store and the log.
//!
//! Only measured space counts. The size of a copy says little in advance, since stores and file systems may compress.

use std::{fmt, io};

use crate::wal::{DiskRoom, Files};

const MIB: u64 = 1 << 20;
/// The reserve is the size of the disk divided by this, so that a small disk stays usable.
const DISK_DIVISOR: u64 = 16;
/// The smallest reserve. A store that checks a backup writes several MiB between two looks at the disk.
const MIN_RESERVE: u64 = 16 * MIB;
/// The largest reserve: a default segment for the log, and as much again for the store.
const MAX_RESERVE: u64 = 128 * MIB;
/// A copy below this size is never stopped, since it takes no more than a large command does.
const SMALL_COPY: u64 = MIB;

/// The bytes that a large copy leaves free on this disk. A file system without a limit reports a size of 0.
pub(crate) fn reserve(room: DiskRoom) -> u64 {
    if room.size == 0 {
        return 0;
    }
    (room.size / DISK_DIVISOR).clamp(MIN_RESERVE, MAX_RESERVE)
}

/// Whether a copy that has `taken` these bytes must stop. It may always take half of the space that it found, so a
/// nearly full disk still allows copies that hardly matter to it.
pub(crate) fn takes_reserve(room: DiskRoom, taken: u64) -> bool {
    taken >= SMALL_COPY && room.free < reserve(room).min(taken)
}

/// Whether the `rest` of a copy fits if it takes the reserve, and still leaves room for a large command.
pub(super) fn fits(room: DiskRoom, rest: u64) -> bool {
    room.free.saturating_sub(rest) >= SMALL_COPY
}

/// Looks at the disk of a copy that has `taken` these bytes.
///
/// # Errors
/// `StorageFull` if the copy must stop.
pub(crate) fn check_reserve(files: &impl Files, taken: u64) -> io::Result<()> {
    match files.usable_room() {
        Some(room) if takes_reserve(room, taken) => Err(no_room(files, room, taken)),
        _ => Ok(()),
    }
}

/// The error of a copy that has reached the reserve.
pub(crate) fn no_room(files: &impl Files, room: DiskRoom, taken: u64) -> io::Error {
    let why = format!(
        "the disk of {} is too full: the copy was stopped at {}, to leave the last {} to the store and the log",
        files.place(),
        Size(taken),
        Size(room.free),
    );
    io::Error::new(io::ErrorKind::StorageFull, why)
}

/// Displays bytes for an operator.
pub(crate) struct Size(pub(crate) u64);

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.0 {
            bytes @ ..MIB => write!(f, "{bytes} bytes"),
            bytes => write!(f, "{:.1} MiB", bytes as f64 / MIB as f64),
        }
    }
}

#[cfg(test)]
#[test]
fn a_copy_stops_at_the_reserve_or_at_half_of_what_was_free() {
    // The disk, its free space at the beginning, and what the copy may take, in MiB.
    for (size, free, allowed) in [(100_000, 1_000, 872), (1_024, 400, 336), (120, 44, 28), (100_000, 60, 30)] {
        let stops = |taken: &u64| {
            let room = DiskRoom { free: (free - taken) * MIB, size: size * MIB };
            takes_reserve(room, taken * MIB)
        };
        assert_eq!((0..free).find(stops), Some(allowed + 1));
    }
    assert!(!takes_reserve(DiskRoom { free: 0, size: MIB }, SMALL_COPY - 1));
    assert!(!takes_reserve(DiskRoom { free: 0, size: 0 }, u64::MAX));
}
