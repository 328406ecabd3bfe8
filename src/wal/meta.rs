//! META, whose two slots are written and synced one after the other, and HINT.

use std::io;

use super::OpenError;
use super::io::{Files, Medium};
use super::layout::{HINT_FILE, HintRecord, META_FILE, META_SLOT, META_STRIDE, META_WITH_RUNS, MetaSlot, Record};
use super::log::LogStorage;
use super::scan::{io_error, is_segment};

/// Writes both slots. The first is durable before the second is begun, so that one is valid after any crash.
pub(crate) fn write_both<F: Files>(files: &F, slot: &[u8], sync: bool) -> io::Result<()> {
    write_slots(files, [0, META_STRIDE], slot, sync)
}

fn write_slots<F: Files>(files: &F, offsets: [u64; 2], slot: &[u8], sync: bool) -> io::Result<()> {
    for offset in offsets {
        files.write(META_FILE, offset, slot)?;
        if sync {
            files.sync(META_FILE)?;
        }
    }
    Ok(())
}

/// The two slots of META.
pub(crate) struct MetaSlots {
    pub(crate) newest: Option<MetaSlot>,
    /// Offset of the newest.
    offset: u64,
    /// What is wrong with the invalid slots.
    pub(crate) trouble: String,
}

/// Reads META; a file that is too short counts as damaged.
pub(crate) fn read<F: Files>(files: &F) -> Result<MetaSlots, OpenError> {
    let fail = |source| OpenError::Io { what: format!("reading META in {}", files.place()), source };
    let size = files.size(META_FILE).map_err(fail)?;
    let mut trouble = Vec::new();
    let mut newest: Option<(MetaSlot, u64)> = None;
    for (nth, offset) in [0, META_STRIDE].into_iter().enumerate() {
        if size < offset + META_SLOT as u64 {
            trouble.push(format!("slot {nth} is missing, the file has {size} bytes"));
            continue;
        }

        let mut bytes = [0; META_SLOT];
        files.read(META_FILE, offset, &mut bytes).map_err(fail)?;
        match MetaSlot::parse(&bytes) {
            Record::Valid(slot) if newest.is_none_or(|(other, _)| slot.seq.get() > other.seq.get()) => {
                newest = Some((slot, offset));
            }
            Record::Valid(_) => {}
            Record::Damaged => trouble.push(format!("slot {nth} has a wrong checksum")),
            Record::Newer(found) => {
                let file = format!("META in {}", files.place());
                return Err(OpenError::Version { file, found, known: META_WITH_RUNS });
            }
        }
    }

    Ok(MetaSlots {
        newest: newest.map(|(slot, _)| slot),
        offset: newest.map_or(0, |(_, offset)| offset),
        trouble: trouble.join("; "),
    })
}

/// The newest valid slot of META.
///
/// # Errors
/// [`OpenError::NoLog`] if there is none and no segment either: then a crash may have cut off the creation of the log.
pub(crate) fn read_valid<F: Files>(files: &F) -> Result<(MetaSlot, MetaSlots), OpenError> {
    let why = match read(files) {
        Ok(found) => match found.newest {
            Some(slot) => return Ok((slot, found)),
            None => found.trouble,
        },
        Err(OpenError::Io { source, .. }) if source.kind() == io::ErrorKind::NotFound => {
            "the file is missing".to_owned()
        }
        Err(error) => return Err(error),
    };

    let names = files.list().map_err(io_error(files, "reading names"))?;
    if names.iter().any(|name| is_segment(name)) {
        let file = format!("META in {}", files.place());
        return Err(OpenError::MetaDamaged { file, why });
    }
    Err(OpenError::NoLog { directory: files.place() })
}

/// Writes the newest slot over the other one, then over itself. This is needed even if both are equal: after a failed
/// sync the page cache may show what the disk does not hold.
pub(crate) fn settle<F: Files>(files: &F, slot: &MetaSlot, found: &MetaSlots) -> io::Result<()> {
    let offsets = [META_STRIDE - found.offset, found.offset];
    write_slots(files, offsets, &slot.to_bytes(), true)
}

/// HINT, if it holds a whole record of this log. Errors are ignored: HINT only adds evidence.
pub(crate) fn read_hint<F: Files>(files: &F, log_id: &[u8; 16]) -> Option<HintRecord> {
    let mut bytes = [0; META_SLOT];
    files.read(HINT_FILE, 0, &mut bytes).ok()?;
    HintRecord::parse(&bytes, log_id)
}

impl<M: Medium> LogStorage<M> {
    /// The bytes of META's next update.
    pub(super) fn next_meta(&mut self) -> [u8; META_SLOT] {
        self.meta.seq = (self.meta.seq.get() + 1).into();
        self.trim.in_meta = true;
        self.meta.to_bytes()
    }
}
