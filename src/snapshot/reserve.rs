//! The free space that a copy of the state leaves to the store and the log.
//!
//! Only measured space stops a copy. The size of a copy says little in advance, since stores and file systems may compress.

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

/// Whether the `rest` of a received export of `len` bytes may take the reserve. Its size is exact, and its node gets no
/// entries meanwhile, so only the import could need that room.
///
/// A store may import in place or on another disk. So the reserve holds only if the export does not fit, or if
/// `store_bytes` finds a store on this disk that could not grow to the export's size.
pub(super) fn may_take_reserve(
    room: DiskRoom,
    len: u64,
    rest: u64,
    store_bytes: impl FnOnce() -> Option<u64>,
) -> bool {
    let left = room.free.saturating_sub(rest);
    left >= SMALL_COPY && store_bytes().is_none_or(|store| store.saturating_add(left) >= len)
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
    for (size, free, allowed) in [
        (100_000, 1_000, 872),
        (1_024, 400, 336),
        (120, 44, 28),
        (100_000, 60, 30),
    ] {
        let stops = |taken: &u64| {
            let room = DiskRoom {
                free: (free - taken) * MIB,
                size: size * MIB,
            };
            takes_reserve(room, taken * MIB)
        };
        assert_eq!((0..free).find(stops), Some(allowed + 1));
    }
    assert!(!takes_reserve(
        DiskRoom { free: 0, size: MIB },
        SMALL_COPY - 1
    ));
    assert!(!takes_reserve(DiskRoom { free: 0, size: 0 }, u64::MAX));
}

#[cfg(test)]
#[test]
fn a_received_export_takes_the_reserve_only_if_it_fits_and_its_import_may() {
    let room = DiskRoom {
        free: 15 * MIB,
        size: 150 * MIB,
    };
    for (rest, store, may) in [
        (5, Some(50), true),
        (5, Some(49), false),
        (14, None, true),
        (15, None, false),
        (15, Some(100), false),
    ] {
        let store_bytes = || store.map(|mebibytes| mebibytes * MIB);
        assert_eq!(
            may_take_reserve(room, 60 * MIB, rest * MIB, store_bytes),
            may,
            "{rest} {store:?}"
        );
    }
}
