//! What a history keeps. `tests/node/history.rs` has nodes with real files.

use super::*;
use crate::wal::Link;

const MIB: u64 = 1 << 20;
const SEGMENT: u64 = 64 * MIB;
/// The entries of a segment, if each is synced alone.
const ENTRIES: u64 = 16_384;

/// The entries by which a default history reaches back right after each of 30 snapshots of this size, which are taken
/// in the middle of each segment. Also returns the most bases that it has kept.
fn reaches(snapshot_bytes: u64) -> (Vec<u64>, usize) {
    let limit = SnapshotOptions::default().history_bytes;
    let lineage = Lineage { owner: Default::default(), segments: Vec::new(), written: Vec::new() };
    let mut past = Past { bases: Vec::new(), lineage, sizes: BTreeMap::new(), trouble: None };
    let mut reaches = Vec::new();
    let mut most = 0;

    for nth in 0..30 {
        if let Some((segment, base)) = past.lineage.segments.last_mut().zip(past.bases.last_mut()) {
            segment.is_history = true;
            base.bytes = snapshot_bytes;
            past.sizes.extend([(segment.name.clone(), SEGMENT), (name_of(base.last), snapshot_bytes)]);
        }
        let last = LogId::new(1, nth * ENTRIES + ENTRIES / 2);
        past.lineage.segments.push(Link { name: nth.to_string(), after: nth * ENTRIES, is_history: false });
        past.bases.push(Base { last, ..Base::default() });

        past.bases = past.within(limit);
        assert!(past.bytes_for(&past.bases) <= limit);
        reaches.push(last.index - past.bases[0].last.index);
        most = most.max(past.bases.len());
    }
    (reaches.split_off(10), most)
}

#[test]
fn snapshots_are_thinned_so_that_the_log_gets_most_of_the_space() {
    assert_eq!(reaches(1000), (vec![7 * ENTRIES; 20], 8));

    // Seven segments leave room for only six of these snapshots.
    let (reached, _) = reaches(10_000_000);
    assert!(reached.iter().all(|entries| *entries >= 6 * ENTRIES), "{reached:?}");
    assert!(reached.iter().filter(|entries| **entries == 7 * ENTRIES).count() >= 16, "{reached:?}");

    assert_eq!(reaches(500 * MIB), (vec![0; 20], 1), "a snapshot without its entries is of no use");
}

#[test]
fn many_small_snapshots_are_thinned_but_the_oldest_stays() {
    let lineage = Lineage { owner: Default::default(), segments: Vec::new(), written: Vec::new() };
    let bases = (1..=100).map(|index| Base { last: LogId::new(1, index), time_us: 0, bytes: u64::from(index < 100) });
    let past = Past { bases: bases.collect(), lineage, sizes: BTreeMap::new(), trouble: None };

    let kept = Vec::from_iter(past.within(MIB).iter().map(|base| base.last.index));
    assert_eq!((kept.len(), kept[0], kept[MAX_STATES - 1]), (MAX_STATES, 1, 100));
    assert!(kept.is_sorted_by(|one, next| next - one <= 12), "{kept:?}");
}

#[test]
fn a_few_large_entries_keep_their_snapshots_beside_many_small_ones() {
    let link = |after: u64| Link { name: after.to_string(), after, is_history: false };
    let segments = [0, 1, 2, 3].map(link).into();
    let lineage = Lineage { owner: Default::default(), segments, written: Vec::new() };
    let indexes = (1..=4).chain((1..=MAX_STATES as u64).map(|nth| nth * 1000));
    let bases = indexes.map(|index| Base { last: LogId::new(1, index), time_us: 0, bytes: 1 });
    let past = Past { bases: bases.collect(), lineage, sizes: BTreeMap::new(), trouble: None };

    let kept = Vec::from_iter(past.within(MIB).iter().map(|base| base.last.index));
    assert_eq!(kept[..4], [1, 2, 3, 4]);
}

#[test]
fn the_limit_follows_the_volume_and_its_free_space() {
    // The setting, the volume, its free space, what the node needs, and the limit beside 100 that are held, in MiB.
    for (setting, size, free, keep_free, limit) in [
        (512, 100_000, 50_000, 500, 512),
        (512, 2000, 1500, 500, 200),
        (1000, 2000, 1500, 500, 1000),
        (512, 100_000, 450, 500, 50),
        (512, 100_000, 200, 0, 44),
        (512, 100_000, 0, 500, 0),
        (512, 0, 0, 500, 512),
    ] {
        let folder = HistoryFolder::new(Path::new(""), setting * MIB);
        let room = DiskRoom { free: free * MIB, size: size * MIB };
        assert_eq!(folder.limit(100 * MIB, Some(room), keep_free * MIB), limit * MIB, "{free} of {size}");
    }
}

#[test]
fn a_history_that_cannot_be_read_goes_only_once_that_has_lasted_beyond_its_limit() {
    // Without a log beside it, each reading fails.
    let dir = tempfile::tempdir().expect("a folder");
    let history = HistoryFolder::new(dir.path(), 150);
    let surplus = [1, 2].map(|index| {
        let name = name_of(LogId::new(1, index));
        fs::write(dir.path().join(&name), [0; 100]).expect("written");
        assert!(history.take(&name));
        (0..=READINGS).position(|_| history.surplus(None, 0).len() == 2)
    });
    assert_eq!(surplus, [None, Some(READINGS as usize)]);
}
