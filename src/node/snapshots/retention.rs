//! Decides which entries the log keeps although a snapshot covers them.

use crate::snapshot::SnapshotOptions;
use crate::types::{LogIndex, Micros};

/// The log for absent members takes at most the free space divided by this, since the store and backups need it more.
const FREE_DIVISOR: u64 = 16;
/// The log may take this many times its share of the disk for recent entries. By default, that holds over a second of
/// ten million short commands.
const RECENT_SHARES: u64 = 3;
const SECOND: Micros = 1_000_000;

/// Where the log ended one to two seconds ago.
#[derive(Debug, Default)]
pub(super) struct RecentEntries {
    /// In a node's first second, where it ended at the start.
    pub(super) after: LogIndex,
    /// The next value of `after`, and when the log ended there.
    next: Option<(LogIndex, Micros)>,
}

impl RecentEntries {
    #[inline]
    pub(super) fn note(&mut self, now: Micros, last: LogIndex) {
        if self.next.is_none_or(|(_, since)| now >= since + SECOND) {
            self.after = self.next.replace((last, now)).map_or(last, |(index, _)| index);
        }
    }
}

/// What has decided where the log starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Bound {
    /// Entries after the newest snapshot always stay.
    Snapshot,
    TailEntries,
    TailBytes,
    /// A member needs the entries after this one.
    Peer,
    /// A member needs more than `keep_for_peers_entries`.
    PeerEntries,
    /// A member needs more than the entries of the last seconds.
    Recent,
    /// The log has reached its share of the disk.
    LogBytes,
    FreeSpace,
    /// A copy of the store costs less than more entries.
    StoreSize,
    /// The receivers of an export need the entries after it.
    Export,
}

/// An index after which the log may start, with its reason.
pub(super) type Start = (LogIndex, Bound);

/// The options, with what they mean at their defaults.
#[derive(Debug)]
pub(super) struct Retention {
    options: SnapshotOptions,
    /// `None`: the tail is fixed, and absent members get no more.
    for_absent: Option<AbsentLimits>,
}

/// The user's own limits of the entries for absent members.
#[derive(Debug)]
struct AbsentLimits {
    entries: Option<u64>,
    bytes: Option<u64>,
}

/// What is known of the log, the snapshots and the members.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Situation {
    /// The last entry of the newest snapshot, and that of the log.
    pub(super) snapshot: LogIndex,
    pub(super) last: LogIndex,
    /// The size of the newest snapshot file, and that of the latest export.
    pub(super) snapshot_bytes: u64,
    pub(super) export_bytes: u64,
    /// The index after which a live peer of this leader needs entries.
    pub(super) needed: Option<LogIndex>,
    /// The index after which the entries are [recent](RecentEntries), if the disk has room.
    pub(super) recent: Option<LogIndex>,
    /// The index after which the receivers of the present export need entries.
    pub(super) export: Option<LogIndex>,
    pub(super) absent: Option<Absent>,
}

/// Members that are absent or behind, as a node with a store and with room on its disk sees them.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Absent {
    /// The index after which they may need entries.
    pub(super) needed: LogIndex,
    pub(super) free_bytes: Option<u64>,
    pub(super) store_bytes: Option<u64>,
    /// The entries after this index are applied within a few seconds.
    pub(super) quick_replay: LogIndex,
}

impl Retention {
    /// The options are public and cannot tell a default from a choice,
    /// so a value that equals its default counts as unset.
    pub(super) fn new(options: &SnapshotOptions) -> Self {
        let defaults = SnapshotOptions::default();
        let chosen = |value, default| (value != default).then_some(value);
        let limits = AbsentLimits {
            entries: chosen(options.keep_for_peers_entries, defaults.keep_for_peers_entries),
            bytes: chosen(options.keep_tail_bytes, defaults.keep_tail_bytes),
        };
        let has_default_tail = options.keep_tail_entries == defaults.keep_tail_entries;
        Self { options: options.clone(), for_absent: has_default_tail.then_some(limits) }
    }

    /// Where the log is to start. `within(last, bytes)` is the index after which the entries up to `last` take at most
    /// `bytes`.
    pub(super) fn start(&self, situation: &Situation, within: impl Fn(LogIndex, u64) -> LogIndex) -> Start {
        let options = &self.options;
        let snapshot = situation.snapshot;
        let covered = (snapshot, Bound::Snapshot);
        let tail = later(
            (snapshot.saturating_sub(options.keep_tail_entries), Bound::TailEntries),
            (within(snapshot, options.keep_tail_bytes), Bound::TailBytes),
        );
        let mut start = earlier(tail, self.for_absent(situation, &within).unwrap_or(covered));
        if let Some(needed) = situation.needed.filter(|needed| *needed < start.0) {
            start = earlier(start, self.for_live_peer(situation, needed, &within));
        }
        earlier(start, situation.export.map_or(covered, |after| (after, Bound::Export)))
    }

    /// The start for a reachable peer that is behind the tail.
    fn for_live_peer(
        &self,
        situation: &Situation,
        needed: LogIndex,
        within: impl Fn(LogIndex, u64) -> LogIndex,
    ) -> Start {
        let by_entries = situation.snapshot.saturating_sub(self.options.keep_for_peers_entries);
        let mut limit = (by_entries, Bound::PeerEntries);
        if situation.export_bytes > 0 {
            // Many entries come while a large store is sent. They are kept until they outgrow it.
            limit = earlier(limit, (within(situation.snapshot, situation.export_bytes), Bound::StoreSize));
        }
        // A peer that is slower than the writes must not fill this node's disk.
        let most = self.options.max_log_bytes(situation.snapshot_bytes.max(situation.export_bytes));
        limit = later(limit, (within(situation.last, most), Bound::LogBytes));

        // At millions of entries a second, those limits would not cover a peer's short pause.
        let default = SnapshotOptions::default().keep_for_peers_entries;
        if let Some(recent) = situation.recent
            && self.options.keep_for_peers_entries == default
            && situation.last.saturating_sub(recent) > default
        {
            let by_bytes = within(situation.last, most.saturating_mul(RECENT_SHARES));
            limit = earlier(limit, later((recent, Bound::Recent), (by_bytes, Bound::LogBytes)));
        }
        later((needed, Bound::Peer), limit)
    }

    /// The start for members that are absent or behind. A store is synced often and is costly to copy, so the log may
    /// use its whole share of the disk for them.
    fn for_absent(&self, situation: &Situation, within: impl Fn(LogIndex, u64) -> LogIndex) -> Option<Start> {
        let limits = self.for_absent.as_ref()?;
        let absent = situation.absent?;
        let of_log = |bytes| within(situation.last, bytes);
        // It is quicker to copy a small store than to apply a longer log, and a store of unknown size may be small.
        let worthwhile = match absent.store_bytes {
            Some(bytes) => of_log(bytes),
            None => of_log(situation.export_bytes).min(absent.quick_replay),
        };

        let limits = [
            limits.bytes.map(|bytes| (within(situation.snapshot, bytes), Bound::TailBytes)),
            limits.entries.map(|entries| (situation.snapshot.saturating_sub(entries), Bound::PeerEntries)),
            absent.free_bytes.map(|free| (of_log(free / FREE_DIVISOR), Bound::FreeSpace)),
            Some((of_log(self.options.max_log_bytes(0)), Bound::LogBytes)),
            Some((worthwhile, Bound::StoreSize)),
        ];
        Some(limits.into_iter().flatten().fold((absent.needed, Bound::Peer), later))
    }
}

/// The start that keeps fewer entries; the first of equal ones.
fn later(one: Start, other: Start) -> Start {
    if other.0 > one.0 { other } else { one }
}

/// The start that keeps more entries; the first of equal ones.
fn earlier(one: Start, other: Start) -> Start {
    if other.0 < one.0 { other } else { one }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    /// With entries of 128 bytes, the default share of the log, 80 MiB, holds 655,360 of them.
    const SMALL: u64 = 128;
    const SNAPSHOT: LogIndex = 1_000_000;

    type Change = fn(&mut SnapshotOptions, &mut Situation);

    /// Checks how many entries before the snapshot each case keeps, and why. The log ends with the snapshot.
    fn check(base: Situation, cases: &[(Change, u64, u64, Bound)]) {
        for (row, (change, entry_bytes, kept, bound)) in cases.iter().enumerate() {
            let mut options = SnapshotOptions::default();
            let mut situation = Situation { snapshot: SNAPSHOT, last: SNAPSHOT, ..base };
            change(&mut options, &mut situation);
            let within = |last: LogIndex, bytes: u64| last.saturating_sub(bytes / entry_bytes);
            let start = Retention::new(&options).start(&situation, within);
            assert_eq!(start, (SNAPSHOT - kept, *bound), "row {row}");
        }
    }

    #[test]
    fn the_tail_has_two_limits_and_grows_for_an_export() {
        let cases: [(Change, _, _, _); _] = [
            (|_, _| {}, SMALL, 10_000, Bound::TailEntries),
            (|_, _| {}, MIB, 16, Bound::TailBytes),
            (|_, situation| situation.export = Some(0), SMALL, SNAPSHOT, Bound::Export),
            (|_, situation| situation.needed = Some(SNAPSHOT - 5), SMALL, 10_000, Bound::TailEntries),
        ];
        check(Situation::default(), &cases);
    }

    #[test]
    fn a_live_peer_gets_entries_up_to_their_number_and_the_share_of_the_disk() {
        let base = Situation { needed: Some(0), ..Situation::default() };
        let cases: [(Change, _, _, _); _] = [
            (|_, situation| situation.needed = Some(900_000), SMALL, 100_000, Bound::Peer),
            (|_, _| {}, SMALL, 400_000, Bound::PeerEntries),
            (|_, _| {}, MIB, 80, Bound::LogBytes),
            (|_, situation| situation.snapshot_bytes = 100 * MIB, MIB, 500, Bound::LogBytes),
            (|_, situation| situation.last += 70, MIB, 16, Bound::TailBytes),
            (|_, situation| situation.export_bytes = 64 * MIB, SMALL, 524_288, Bound::StoreSize),
        ];
        check(base, &cases);
    }

    #[test]
    fn a_live_peer_gets_the_recent_entries_if_they_are_more_than_the_default_number() {
        let base = Situation { needed: Some(0), recent: Some(100_000), ..Situation::default() };
        let cases: [(Change, _, _, _); _] = [
            (|_, _| {}, SMALL, 900_000, Bound::Recent),
            (|_, _| {}, 4 * SMALL, 491_520, Bound::LogBytes),
            (|_, situation| situation.recent = Some(600_000), MIB, 80, Bound::LogBytes),
            (|options, _| options.keep_for_peers_entries = 20_000, SMALL, 20_000, Bound::PeerEntries),
        ];
        check(base, &cases);
    }

    #[test]
    fn recent_entries_are_those_of_one_to_two_seconds() {
        let mut recent = RecentEntries::default();
        let found = [0, 9, 10, 19, 20].map(|tenths| {
            recent.note(tenths * SECOND / 10, 500 + tenths);
            recent.after
        });
        assert_eq!(found, [500, 500, 500, 500, 510]);
    }

    #[test]
    fn an_absent_member_gets_more_than_the_default_tail_within_the_limits_that_were_chosen() {
        fn absent(situation: &mut Situation) -> &mut Absent {
            situation.absent.as_mut().expect("an absent member")
        }
        let base = Situation { absent: Some(Absent::default()), ..Situation::default() };
        let cases: [(Change, _, _, _); _] = [
            (|_, _| {}, SMALL, 655_360, Bound::LogBytes),
            (|_, situation| absent(situation).needed = 900_000, SMALL, 100_000, Bound::Peer),
            (|_, situation| absent(situation).free_bytes = Some(64 * MIB), SMALL, 32_768, Bound::FreeSpace),
            (|_, situation| absent(situation).store_bytes = Some(8 * MIB), SMALL, 65_536, Bound::StoreSize),
            (|_, situation| absent(situation).store_bytes = Some(1), SMALL, 10_000, Bound::TailEntries),
            (|_, situation| absent(situation).quick_replay = 950_000, SMALL, 50_000, Bound::StoreSize),
            (|options, _| options.keep_tail_entries += 1, SMALL, 10_001, Bound::TailEntries),
            (|options, _| options.keep_tail_bytes = 4 * MIB, SMALL, 32_768, Bound::TailBytes),
            (|options, _| options.keep_for_peers_entries = 20_000, SMALL, 20_000, Bound::PeerEntries),
        ];
        check(base, &cases);
    }
}
