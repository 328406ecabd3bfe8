//! Regular looks at the disk: its free space, and whether the directory is still there.

use std::io;
use std::time::Duration;

use super::LogFailure;
use super::error::advice;
use super::io::{DiskRoom, Event, Files, Lane, Medium, MediumEvent};
use super::log::LogStorage;
use crate::types::Micros;

/// Time between two looks.
const EVERY: Micros = 1_000_000;

impl<M: Medium> LogStorage<M> {
    /// Free space and size of the disk, if they are known.
    pub fn disk_room(&self) -> Option<DiskRoom> {
        self.disk.room
    }

    /// The latest [`Files::usable_room`].
    pub(crate) fn usable_room(&self) -> Option<DiskRoom> {
        self.disk.usable
    }

    /// Looks at the disk if it is time to. On a lane, since a disk that hangs blocks `statfs` too.
    pub(super) fn look_at_disk(&mut self, now: Micros) {
        if !M::Files::TELLS_ROOM || self.disk.looking || now < self.disk.next_look {
            return;
        }

        self.disk.looking = true;
        self.disk.next_look = now + EVERY;
        let files = self.files.clone();
        let segment = self.tails.back().map(|tail| tail.name.clone());
        // The lane also removes old segments, in order: this one is removed only later.
        let task = move || {
            MediumEvent(Event::Disk {
                room: files.disk_room(),
                usable: files.usable_room(),
                replaced: files.replaced(&segment.unwrap_or_default()),
            })
        };
        self.medium.submit(Lane::Prepare, Duration::ZERO, Box::new(task));
        self.trim_history();
    }

    pub(super) fn looked_at_disk(
        &mut self,
        room: Option<DiskRoom>,
        usable: Option<DiskRoom>,
        replaced: Option<String>,
    ) -> Result<(), LogFailure> {
        self.disk.looking = false;
        self.disk.room = room.or(self.disk.room);
        self.disk.usable = usable.or(self.disk.usable);
        match replaced {
            Some(path) => Err(self.fail(gone(&path))),
            None => Ok(()),
        }
    }

    /// Fails the log because of an error in this work.
    pub(super) fn fail_at(&mut self, work: &str, error: &io::Error) -> LogFailure {
        let advice = advice(error, &self.files.place());
        self.fail(format!("{work}: {error}{advice}"))
    }

    /// Why the log fails: files that are gone explain any other error.
    pub(super) fn cause(&self, why: String) -> String {
        let segment = self.tails.back().map_or("", |tail| &tail.name);
        self.files.replaced(segment).map_or(why, |path| gone(&path))
    }
}

fn gone(path: &str) -> String {
    format!(
        "{path} was deleted, moved or replaced while the node was running, so new entries would be lost; \
         put it back before the next start"
    )
}
