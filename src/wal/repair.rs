//! Repair of a corrupt log: the intact part before the damage is kept, and META flags the log as under repair.
//!
//! Such a replica may have lost entries that it acknowledged. It must not vote, campaign or count until it holds
//! everything up to the repair floor in META.
//!
//! Each step is durable before the next:
//! 1. copies of the files that stay in place but lose their meaning;
//! 2. the flag in META, before which the log is refused as before;
//! 3. new names for the files behind the damage, newest first;
//! 4. a new segment behind the kept part, whose header is the commit point, as in recovery.

use super::io::{Files, Medium};
use super::layout::{BATCH_HEADER, BatchHeader, HINT_FILE, MAX_SEGMENT, META_FILE, MIN_UNIT, MetaSlot, pool_name};
use super::log::LogStorage;
use super::replay::Recovered;
use super::rewrite::Recovery;
use super::scan::{self, Listing, Reader, io_error};
use super::survey::survey;
use super::{Damage, LogOptions, OpenError, RepairError, WriteError, meta};
use crate::entry::verify_frame;
use crate::types::{LogId, LogIndex, Micros, Term, WriteId};

/// What a repair would keep, and what it would lose.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RepairPlan {
    /// Why the log is refused.
    pub damage: Damage,
    /// The last entry that is kept, or the log start.
    pub kept: LogId,
    /// The last index that any file names. Everything between `kept` and it is lost.
    pub lost_upto: LogIndex,
    /// Lowest and highest term among lost entries that can still be read.
    pub lost_terms: Option<(Term, Term)>,
    /// Lost entries that can still be read, and bytes of their batches. They stay in the files set aside.
    pub readable: (u64, u64),
    /// The highest index known to have been committed, from HINT and the batches.
    pub commit: LogIndex,
    /// Files that get another name.
    pub set_aside: Vec<String>,
    /// Files that stay in use, and of which a copy is kept.
    pub copied: Vec<String>,
}

impl RepairPlan {
    /// The first and the last index that are known to be lost.
    pub fn lost(&self) -> Option<(LogIndex, LogIndex)> {
        let first = self.kept.index + 1;
        (self.lost_upto >= first).then_some((first, self.lost_upto))
    }

    /// Whether lost entries are known to be committed.
    pub fn loses_committed(&self) -> bool {
        self.commit > self.kept.index
    }
}

/// Plans a [`repair`]. Changes nothing.
///
/// # Errors
/// If the log needs no repair, or cannot be repaired because META is invalid or a file cannot be read.
pub fn plan_repair<F: Files>(files: &F) -> Result<RepairPlan, RepairError> {
    Ok(Damaged::find(files)?.plan)
}

/// Repairs a log as planned. Copies and files set aside stay in the directory as `repair-<stamp>-<name>`. The caller
/// holds the directory's lock.
///
/// # Errors
/// Those of [`plan_repair`]; also if the log has changed since the plan, or on an error of the operating system. The
/// log is then refused as before, or under repair.
pub fn repair<F: Files>(files: &F, plan: &RepairPlan, stamp: &str) -> Result<(), RepairError> {
    let damaged = Damaged::find(files)?;
    let prefix = format!("repair-{stamp}-");
    let names = files.list().map_err(io_error(files, "reading names"))?;
    if damaged.plan != *plan || names.iter().any(|name| name.starts_with(&prefix)) {
        return Err(RepairError::Changed(files.place()));
    }
    for name in &plan.copied {
        copy(files, name, &format!("{prefix}{name}"))?;
    }
    files.sync_dir().map_err(io_error(files, "copying"))?;
    Ok(damaged.rebuild(files, &prefix)?)
}

fn copy<F: Files>(files: &F, from: &str, to: &str) -> Result<(), OpenError> {
    const PIECE: u64 = 1 << 20;
    let failed = || io_error(files, &format!("copying {from} to {to}"));
    let size = files.size(from).map_err(failed())?;
    // Creates the copy even if HINT is empty, as it can be because it is never synced.
    files.write(to, 0, &[]).map_err(failed())?;
    let mut at = 0;
    while at < size {
        let mut piece = vec![0; PIECE.min(size - at) as usize];
        files.read(from, at, &mut piece).map_err(failed())?;
        files.write(to, at, &piece).map_err(failed())?;
        at += piece.len() as u64;
    }
    files.sync(to).map_err(failed())
}

/// A damaged log, and what can be kept of it.
struct Damaged {
    meta: MetaSlot,
    listing: Listing,
    kept: Recovered,
    plan: RepairPlan,
}

impl Damaged {
    fn find<F: Files>(files: &F) -> Result<Self, RepairError> {
        let (mut meta, listing, replayer) = survey(files, false)?;
        let damage = match replayer.replay(&listing) {
            Ok(_) => return Err(RepairError::NotNeeded(files.place())),
            Err(OpenError::Corrupt(damage)) => *damage,
            Err(error) => return Err(error.into()),
        };

        let kept = replayer.intact_prefix(&listing)?;
        let mut whole = kept.clone();
        whole.add_pending(files)?;
        let contents = whole.contents;
        let start = meta.start();
        let last = if contents.terms.term_at(start.index) == Some(start.term) {
            contents.last()
        } else {
            // The intact part does not reach the log start, so nothing of it is kept.
            start
        };

        let losses = Losses::count(files, &meta, &listing, &kept)?;
        let hinted = replayer.hinted_commit();
        let named = [damage.last.unwrap_or(0), hinted, losses.last, last.index];
        let mut copied: Vec<String> = kept.chain.last().iter().map(|live| live.name.clone()).collect();
        copied.push(META_FILE.to_owned());
        if files.size(HINT_FILE).is_ok() {
            copied.push(HINT_FILE.to_owned());
        }

        let plan = RepairPlan {
            damage,
            kept: last,
            lost_upto: named.into_iter().max().unwrap_or(0),
            lost_terms: losses.terms,
            readable: (losses.entries, losses.bytes),
            commit: hinted.max(losses.commit).max(contents.commit),
            set_aside: losses.files,
            copied,
        };

        // Above the segment in HINT, which would otherwise be evidence against the new one.
        let used = listing.highest.max(replayer.reached().segment());
        meta.next_segment = meta.next_segment.get().max(used + 1).into();
        Ok(Self { meta, listing, kept, plan })
    }

    /// All steps from the flag in META on.
    fn rebuild<F: Files>(mut self, files: &F, prefix: &str) -> Result<(), OpenError> {
        let options = LogOptions { segment_bytes: self.segment_bytes(), ..LogOptions::default() };
        let free = self.free_file(files, options.segment_bytes)?;
        self.mark(files)?;
        for name in self.plan.set_aside.iter().rev() {
            files.sync(name).map_err(io_error(files, name))?;
            let aside = format!("{prefix}{name}");
            files.rename(name, &aside).map_err(io_error(files, name))?;
            files.sync_dir().map_err(io_error(files, name))?;
        }
        let mut recovery = Recovery { files, options: &options, meta: self.meta, pool: vec![free] };
        recovery.rewrite_tail(&mut self.kept)
    }

    fn segment_bytes(&self) -> u64 {
        self.listing.live.last().map_or(LogOptions::default().segment_bytes, |live| u64::from(live.size))
    }

    /// A file for the new segment, before anything is changed, so that a full disk cannot interrupt the repair.
    fn free_file<F: Files>(&mut self, files: &F, size: u64) -> Result<String, OpenError> {
        if let Some((name, _)) = self.listing.pool.iter().find(|free| free.1 == size) {
            return Ok(name.clone());
        }
        let name = pool_name(self.meta.take_segment_seq());
        files.allocate(&name, size).map_err(io_error(files, "making a segment"))?;
        files.sync_dir().map_err(io_error(files, "making a segment"))?;
        Ok(name)
    }

    /// Sets the flag in META. The floor is unknown even if the log was under repair before, since more is lost now.
    fn mark<F: Files>(&mut self, files: &F) -> Result<(), OpenError> {
        let failed = || io_error(files, "writing META");
        let (slot, found) = meta::read_valid(files)?;
        meta::settle(files, &slot, &found).map_err(failed())?;
        // A lost entry proves its term too.
        let seen = self.plan.lost_terms.map_or(0, |terms| terms.1);
        self.meta.raise_term(seen);
        // A repair does not bring back a vote that was lost before.
        let vote_lost = self.meta.repairing().filter(|floor| *floor == LogId::VOTE_LOST);
        self.meta.set_repairing(Some(vote_lost.unwrap_or_default()));
        self.meta.clean_end = 0.into();
        self.meta.seq = (self.meta.seq.get() + 1).into();
        meta::write_both(files, &self.meta.to_bytes(), true).map_err(failed())
    }
}

/// What follows the part that is kept.
#[derive(Default)]
struct Losses {
    last: LogIndex,
    commit: LogIndex,
    terms: Option<(Term, Term)>,
    entries: u64,
    bytes: u64,
    files: Vec<String>,
}

impl Losses {
    fn count<F: Files>(files: &F, meta: &MetaSlot, listing: &Listing, kept: &Recovered) -> Result<Self, OpenError> {
        let mut losses = Self::default();
        let mut lost: Vec<(u64, String)> = Vec::new();
        let newest = kept.chain.last().map_or(0, |live| live.seq);
        for live in listing.live.iter().filter(|live| live.seq > newest) {
            losses.last = losses.last.max(live.header.prev_last_index.get());
            lost.push((live.seq, live.name.clone()));
        }
        for (name, _) in &listing.invalid {
            losses.files.push(name.clone());
        }

        for unused in &listing.unused {
            let mut found = Self::default();
            found.read(files, meta, &unused.1, unused.0, 0)?;
            if found.bytes > 0 {
                lost.push(unused.clone());
            }
        }

        if let Some(last) = kept.chain.last() {
            losses.read(files, meta, &last.name, last.seq, kept.end)?;
        }
        lost.sort_unstable();
        for (seq, name) in lost {
            losses.read(files, meta, &name, seq, 0)?;
            losses.files.push(name);
        }
        Ok(losses)
    }

    /// Adds the valid batches of a file from `at` on.
    fn read<F: Files>(
        &mut self,
        files: &F,
        meta: &MetaSlot,
        name: &str,
        seq: u64,
        mut at: u32,
    ) -> Result<(), OpenError> {
        let size = files.size(name).map_err(io_error(files, name))?.min(MAX_SEGMENT) as u32;
        // The file may have been written in any unit.
        let unit = MIN_UNIT;

        let mut reader = Reader::new(files, name, size);
        while let Some(batch) = scan::next_header(&mut reader, (seq, unit), at, &meta.secret)? {
            if let Some(body) = reader.bytes(batch.body())? {
                self.add(&batch.header, body);
            }
            at = batch.at + unit;
        }
        Ok(())
    }

    fn add(&mut self, header: &BatchHeader, body: &[u8]) {
        self.commit = self.commit.max(header.commit_hint.get());
        self.bytes += (BATCH_HEADER + body.len()) as u64;
        let mut rest = body;
        while let Ok(entry) = verify_frame(rest, rest.len()) {
            let id = entry.id();
            self.entries += u64::from(entry.count());
            self.last = self.last.max(entry.end() - 1);
            let (low, high) = self.terms.unwrap_or((id.term, id.term));
            self.terms = Some((low.min(id.term), high.max(id.term)));
            rest = rest.get(entry.frame_len()..).unwrap_or_default();
        }
    }
}

impl<M: Medium> LogStorage<M> {
    /// The repair floor, if the log lost entries and was repaired: the replica may vote and count again once the log
    /// holds everything up to it. Its index is 0 while it is unknown.
    pub fn repairing(&self) -> Option<LogId> {
        self.meta.repairing()
    }

    /// Records the repair floor, as write `id` (see [`write`](Self::write)). The floor 1.0 begins a repair: the replica
    /// has found that it has lost entries, term and vote.
    ///
    /// # Errors
    /// If the log failed or is not under repair.
    pub(crate) fn set_repair_floor(&mut self, id: WriteId, now: Micros, floor: LogId) -> Result<(), WriteError> {
        if floor != LogId::VOTE_LOST || self.poison.is_some() {
            self.under_repair()?;
        }
        self.meta.set_repairing(Some(floor));
        self.meta_dirty = true;
        self.note_write(id, now);
        Ok(())
    }

    /// Ends the repair, as write `id` (see [`write`](Self::write)).
    ///
    /// # Errors
    /// If the log failed, is not under repair, or is not durable up to the floor.
    pub(crate) fn end_repair(&mut self, id: WriteId, now: Micros) -> Result<(), WriteError> {
        let floor = self.under_repair()?;
        let covered = floor.index < self.snapshot().index;
        let held = covered || self.term(floor.index) == Some(floor.term);
        if floor.index == 0 || !held || self.durable < floor.index {
            let why = format!("it cannot end: the log is durable up to {}, and the floor is {floor}", self.durable);
            return Err(WriteError::Repair(why));
        }
        self.meta.set_repairing(None);
        self.meta_dirty = true;
        self.note_write(id, now);
        Ok(())
    }

    fn under_repair(&self) -> Result<LogId, WriteError> {
        if let Some(why) = &self.poison {
            return Err(WriteError::Poisoned(why.clone()));
        }
        let none = || WriteError::Repair("the log is not under repair".to_owned());
        self.repairing().ok_or_else(none)
    }
}
