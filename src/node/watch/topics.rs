//! Topics: which watchers receive which changes.
//!
//! Watchers with the same prefixes share a topic. A change finds its topics by the prefixes of its key, so that its
//! cost does not depend on the number of other topics.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::sync::Arc;

use tokio::sync::Notify;

use crate::state_machine::{Cause, Change, Changes};

/// A watcher searches a segment with up to this many changes, which is cheaper than a list of its own.
const SEARCHED: usize = 32;

/// The positions of a topic's changes in a segment, or `None` if the watcher has to search for them.
pub(super) type Positions = Option<Arc<[u32]>>;

/// What a watcher receives.
#[derive(Clone, Default, PartialEq, Eq, Hash, Debug)]
pub(super) struct Filter {
    /// Sorted; none starts with another.
    pub(super) prefixes: Arc<[Box<str>]>,
    renewals: bool,
    /// Whether a prefix can match a record that is [deferred](Changes::put_deferred).
    pub(super) deferred: bool,
}

impl Filter {
    /// A filter for these prefixes, or for everything without any. `deferred`: the prefixes of deferred records.
    pub(super) fn new(prefixes: &[String], renewals: bool, deferred: &[&str]) -> Self {
        let mut prefixes: Vec<&str> = prefixes.iter().map(String::as_str).collect();
        if prefixes.is_empty() {
            prefixes.push("/");
        }
        prefixes.sort_unstable();
        // After sorting, the strings that start with a prefix follow it directly.
        prefixes.dedup_by(|next, kept| next.starts_with(*kept));
        let overlaps = |own: &&str| deferred.iter().any(|other| own.starts_with(other) || other.starts_with(own));
        Self {
            deferred: prefixes.iter().any(overlaps),
            prefixes: prefixes.into_iter().map(Box::from).collect(),
            renewals,
        }
    }

    pub(super) fn matches(&self, change: &Change<'_>) -> bool {
        if change.cause == Cause::Renewal && !self.renewals {
            return false;
        }
        // Only the last prefix that is not above the key can match.
        let nth = self.prefixes.partition_point(|prefix| **prefix <= *change.key);
        let before = nth.checked_sub(1).and_then(|nth| self.prefixes.get(nth));
        before.is_some_and(|prefix| change.key.starts_with(&**prefix))
    }
}

pub(super) type TopicId = u64;

/// The segments of the history that have changes for some watchers.
#[derive(Default)]
pub(super) struct Topic {
    filter: Filter,
    pub(super) news: Arc<Notify>,
    watchers: usize,
    waiting: VecDeque<Waiting>,
    /// The position of the first segment that waits.
    base: u64,
    /// The position of the first segment after the last snapshot.
    cleared: u64,
    /// Bytes that wait.
    bytes: usize,
    /// Bytes for this topic in the segment that is being published.
    fresh: usize,
    /// The positions of those changes, unless the segment is short.
    fresh_positions: Vec<u32>,
}

/// A segment that some watchers have not taken.
struct Waiting {
    segment: u64,
    positions: Positions,
    bytes: usize,
    watchers: usize,
}

/// What comes next in a topic.
pub(super) enum NextSegment {
    None,
    Segment(u64, Positions),
    /// The next segment was dropped.
    Behind,
}

#[derive(Default)]
pub(super) struct Topics {
    topics: HashMap<TopicId, Topic>,
    by_filter: HashMap<Filter, TopicId>,
    by_prefix: HashMap<Box<[u8]>, Vec<TopicId>>,
    /// The number of prefixes of each length.
    lengths: BTreeMap<usize, usize>,
    last: TopicId,
    /// Topics with changes in the segment that is being published.
    touched: Vec<TopicId>,
    with_renewals: usize,
    with_deferred: usize,
    watchers: usize,
}

impl Topics {
    pub(super) fn watchers(&self) -> usize {
        self.watchers
    }

    /// Watchers and the entries that are kept for them.
    pub(super) fn held(&self) -> usize {
        let Self { topics, by_filter, by_prefix, lengths, last: _, touched, with_renewals, with_deferred, watchers } =
            self;
        let found = by_filter.len() + by_prefix.len() + lengths.len();
        topics.len() + found + touched.len() + with_renewals + with_deferred + watchers
    }

    /// Whether any watcher wants renewals.
    pub(super) fn hears_renewals(&self) -> bool {
        self.with_renewals > 0
    }

    /// Adds a watcher. Returns its topic and its position there.
    pub(super) fn join(&mut self, filter: &Filter) -> (TopicId, u64) {
        let id = match self.by_filter.get(filter) {
            Some(id) => *id,
            None => self.open(filter),
        };
        self.watchers += 1;
        self.with_renewals += usize::from(filter.renewals);
        self.with_deferred += usize::from(filter.deferred);
        let topic = self.get(id);
        topic.watchers += 1;
        (id, topic.end())
    }

    fn open(&mut self, filter: &Filter) -> TopicId {
        self.last += 1;
        let id = self.last;
        for prefix in filter.prefixes.iter() {
            let topics = self.by_prefix.entry(prefix.as_bytes().into()).or_default();
            if topics.is_empty() {
                *self.lengths.entry(prefix.len()).or_default() += 1;
            }
            topics.push(id);
        }

        self.topics.insert(id, Topic { filter: filter.clone(), ..Topic::default() });
        self.by_filter.insert(filter.clone(), id);
        id
    }

    /// Removes a watcher that was at `position`.
    pub(super) fn leave(&mut self, id: TopicId, position: u64) {
        let Some(topic) = self.topics.get_mut(&id) else {
            return;
        };
        self.watchers -= 1;
        self.with_renewals -= usize::from(topic.filter.renewals);
        self.with_deferred -= usize::from(topic.filter.deferred);
        topic.watchers -= 1;
        if topic.watchers > 0 {
            topic.skip(position);
        } else if let Some(topic) = self.topics.remove(&id) {
            self.close(id, &topic);
        }
    }

    fn close(&mut self, id: TopicId, topic: &Topic) {
        self.by_filter.remove(&topic.filter);
        for prefix in topic.filter.prefixes.iter() {
            let Some(topics) = self.by_prefix.get_mut(prefix.as_bytes()) else {
                continue;
            };
            topics.retain(|other| *other != id);
            if !topics.is_empty() {
                continue;
            }

            self.by_prefix.remove(prefix.as_bytes());
            if let Some(count) = self.lengths.get_mut(&prefix.len()) {
                *count -= 1;
                if *count == 0 {
                    self.lengths.remove(&prefix.len());
                }
            }
        }
    }

    /// Adds a segment to the topics that it has changes for. Returns whom to wake.
    pub(super) fn publish(&mut self, segment: u64, changes: &mut Changes, most: usize) -> Vec<Arc<Notify>> {
        if self.topics.is_empty() {
            return Vec::new();
        }

        if self.with_deferred > 0 {
            changes.encode_deferred();
        }
        let is_long = changes.len() > SEARCHED;
        for (nth, change) in changes.encoded() {
            let key = change.key.as_bytes();
            let size = 1 + key.len() + change.value.map_or(0, |value| value.len());
            for &length in self.lengths.range(..=key.len()).map(|(length, _)| length) {
                let Some(topics) = self.by_prefix.get(&key[..length]) else {
                    continue;
                };
                for id in topics {
                    let Some(topic) = self.topics.get_mut(id) else {
                        continue;
                    };
                    if change.cause == Cause::Renewal && !topic.filter.renewals {
                        continue;
                    }
                    if topic.fresh == 0 {
                        self.touched.push(*id);
                    }
                    topic.fresh += size;
                    if is_long {
                        topic.fresh_positions.push(nth);
                    }
                }
            }
        }

        let topics = &mut self.topics;
        let woken = self.touched.drain(..).filter_map(|id| {
            let topic = topics.get_mut(&id)?;
            topic.push(segment, most);
            Some(Arc::clone(&topic.news))
        });
        woken.collect()
    }

    /// The topic of a watcher that has not left.
    pub(super) fn get(&mut self, id: TopicId) -> &mut Topic {
        self.topics.get_mut(&id).expect("a topic stays until its last watcher leaves")
    }

    /// Drops everything that waits. Returns whom to wake.
    pub(super) fn clear(&mut self) -> Vec<Arc<Notify>> {
        self.topics
            .values_mut()
            .map(|topic| {
                topic.base = topic.end();
                topic.cleared = topic.base;
                topic.waiting.clear();
                topic.bytes = 0;
                Arc::clone(&topic.news)
            })
            .collect()
    }
}

impl Topic {
    /// The position of the first segment that waits.
    pub(super) fn begin(&self) -> u64 {
        self.base
    }

    fn end(&self) -> u64 {
        self.base + self.waiting.len() as u64
    }

    /// Whether the next segment at `position` was dropped.
    pub(super) fn is_behind(&self, position: u64) -> bool {
        position < self.base
    }

    /// Whether the first segment after the last snapshot waits no more.
    pub(super) fn has_dropped_since_clear(&self) -> bool {
        self.cleared < self.base
    }

    /// Advances a watcher that has read everything from the history.
    pub(super) fn catch_up(&mut self, position: &mut u64) {
        self.skip(*position);
        *position = self.end();
    }

    fn push(&mut self, segment: u64, most: usize) {
        let bytes = std::mem::take(&mut self.fresh);
        let positions = std::mem::take(&mut self.fresh_positions);
        let positions = (!positions.is_empty()).then(|| positions.into());
        self.bytes += bytes;
        self.waiting.push_back(Waiting { segment, positions, bytes, watchers: self.watchers });
        // A single segment never makes a watcher fall behind, however large it is.
        while self.bytes > most && self.waiting.len() > 1 {
            self.pop();
        }
    }

    fn pop(&mut self) {
        if let Some(gone) = self.waiting.pop_front() {
            self.bytes -= gone.bytes;
            self.base += 1;
        }
    }

    /// Takes the next segment and advances `position`.
    pub(super) fn take(&mut self, position: &mut u64) -> NextSegment {
        let Some(nth) = position.checked_sub(self.base) else {
            return NextSegment::Behind;
        };
        let Some(waiting) = self.waiting.get_mut(nth as usize) else {
            return NextSegment::None;
        };
        *position += 1;
        waiting.watchers -= 1;
        let next = NextSegment::Segment(waiting.segment, waiting.positions.clone());
        self.forget_taken();
        next
    }

    /// A watcher at `position` takes nothing more.
    fn skip(&mut self, position: u64) {
        let nth = position.saturating_sub(self.base) as usize;
        for waiting in self.waiting.iter_mut().skip(nth) {
            waiting.watchers -= 1;
        }
        self.forget_taken();
    }

    fn forget_taken(&mut self) {
        while self.waiting.front().is_some_and(|first| first.watchers == 0) {
            self.pop();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn changes(keys: &[&str]) -> Changes {
        let mut changes = Changes::recording(true);
        changes.begin(1, 1);
        for key in keys {
            let cause = if key.starts_with("/r") { Cause::Renewal } else { Cause::Command };
            changes.put(cause, key, |out| out.extend([0; 100]));
        }
        changes.end();
        changes
    }

    fn join(topics: &mut Topics, prefixes: &[&str], renewals: bool) -> (TopicId, u64) {
        let prefixes: Vec<String> = prefixes.iter().map(ToString::to_string).collect();
        topics.join(&Filter::new(&prefixes, renewals, &[]))
    }

    fn take(topics: &mut Topics, (id, position): &mut (TopicId, u64)) -> Option<u64> {
        match topics.get(*id).take(position) {
            NextSegment::None => None,
            NextSegment::Segment(number, _) => Some(number),
            NextSegment::Behind => panic!("behind"),
        }
    }

    #[test]
    fn redundant_prefixes_are_dropped() {
        let of = |prefixes: &[&str]| {
            let prefixes: Vec<String> = prefixes.iter().map(ToString::to_string).collect();
            Filter::new(&prefixes, false, &[]).prefixes.join(" ")
        };
        assert_eq!(of(&[]), "/");
        assert_eq!(of(&["/b", "/a/c", "/a/", "/b"]), "/a/ /b");
        assert_eq!(of(&["/a/1", "/a/", "/a-"]), "/a- /a/");
        assert_eq!(of(&["/x", ""]), "");
    }

    #[test]
    fn a_change_reaches_the_watchers_of_its_prefixes() {
        let mut topics = Topics::default();
        let mut all = join(&mut topics, &[], false);
        let mut one = join(&mut topics, &["/a/1", "/b"], false);
        let mut other = join(&mut topics, &["/a/2"], false);
        let mut renewals = join(&mut topics, &["/r"], true);
        let woken = topics.publish(7, &mut changes(&["/a/1", "/a/11", "/b"]), 1000);
        assert_eq!(woken.len(), 2);
        assert_eq!(take(&mut topics, &mut all), Some(7));
        assert_eq!(take(&mut topics, &mut one), Some(7));
        assert_eq!(take(&mut topics, &mut one), None);
        assert_eq!(take(&mut topics, &mut other), None);
        // `/` watches `/r/1` too, but no renewals.
        let woken = topics.publish(8, &mut changes(&["/r/1"]), 1000);
        assert_eq!((woken.len(), take(&mut topics, &mut all)), (1, None));
        assert_eq!(take(&mut topics, &mut renewals), Some(8));
    }

    #[test]
    fn a_watcher_of_a_long_segment_is_given_only_its_own_changes() {
        let mut topics = Topics::default();
        let (id, mut position) = join(&mut topics, &["/a/07", "/a/99", "/r"], false);
        let keys = Vec::from_iter((0..100).map(|key| format!("/a/{key:02}")).chain(["/r".to_owned()]));
        topics.publish(0, &mut changes(&Vec::from_iter(keys.iter().map(String::as_str))), 1000);
        let next = topics.get(id).take(&mut position);
        assert!(matches!(next, NextSegment::Segment(0, Some(own)) if *own == [7, 99]));
    }

    #[test]
    fn segments_and_topics_are_dropped_once_unused() {
        let mut topics = Topics::default();
        let mut one = join(&mut topics, &["/a"], false);
        let mut other = join(&mut topics, &["/a"], true);
        let mut third = join(&mut topics, &["/a"], false);
        assert_eq!(one.0, third.0);

        topics.publish(1, &mut changes(&["/a"]), 1000);
        topics.publish(2, &mut changes(&["/a"]), 1000);
        assert_eq!(take(&mut topics, &mut one), Some(1));
        assert_eq!(topics.topics[&one.0].waiting.len(), 2);
        assert_eq!(take(&mut topics, &mut third), Some(1));
        assert_eq!(topics.topics[&one.0].waiting.len(), 1);

        // A watcher that has left is not waited for.
        assert_eq!(take(&mut topics, &mut one), Some(2));
        topics.leave(third.0, third.1);
        assert_eq!(topics.topics[&one.0].waiting.len(), 0);
        assert_eq!(topics.topics[&one.0].bytes, 0);

        assert!(topics.hears_renewals());
        assert_eq!(take(&mut topics, &mut other), Some(1));
        topics.leave(other.0, other.1);
        assert!(!topics.hears_renewals());

        topics.leave(one.0, one.1);
        assert_eq!(topics.watchers(), 0);
        assert!(topics.topics.is_empty() && topics.by_filter.is_empty());
        assert!(topics.by_prefix.is_empty() && topics.lengths.is_empty());
    }

    #[test]
    fn a_slow_watcher_falls_behind_and_delays_no_other() {
        let mut topics = Topics::default();
        let mut quick = join(&mut topics, &["/a"], false);
        let (id, mut slow) = join(&mut topics, &["/a"], false);
        for number in 0..10 {
            topics.publish(number, &mut changes(&["/a"]), 500);
            assert_eq!(take(&mut topics, &mut quick), Some(number));
            assert!(topics.topics[&id].bytes <= 500);
        }
        assert!(matches!(topics.get(id).take(&mut slow), NextSegment::Behind));
        topics.leave(id, slow);
        assert_eq!(topics.topics[&id].waiting.len(), 0);
        // One large change is not.
        topics.publish(10, &mut changes(&["/a1", "/a2", "/a3", "/a4", "/a5", "/a6"]), 500);
        assert_eq!(take(&mut topics, &mut quick), Some(10));
    }

    /// Each watcher has a plain queue of its own, of segments and their bytes; none once it is behind.
    #[test]
    fn watchers_that_come_and_go_are_served_as_by_queues_of_their_own() {
        const MOST: usize = 450;
        const FILTERS: [&[&str]; 4] = [&["/a"], &["/b"], &["/a1", "/b"], &["/"]];
        let (mut random, mut topics) = (crate::sim::Random::named(1, "topics", 0), Topics::default());
        let mut all = Vec::new();

        for number in 0..5000 {
            let nth = random.below(7) as usize;
            match (random.below(20), all.get_mut(nth)) {
                (0..=5, _) => {
                    let keys: Vec<_> = ["/a1", "/a2", "/b1"].into_iter().filter(|_| random.chance(400)).collect();
                    topics.publish(number, &mut changes(&keys), MOST);
                    all.iter_mut().for_each(|watcher: &mut Watcher| watcher.add(number, &keys, MOST));
                }
                (_, None) => {
                    let prefixes = random.pick(&FILTERS).expect("one");
                    all.push(Watcher(join(&mut topics, prefixes, false), prefixes, Some([].into())));
                }
                (6 | 7, Some(_)) => {
                    let Watcher((id, position), ..) = all.remove(nth);
                    topics.leave(id, position);
                }
                (8, Some(Watcher((id, position), _, queue))) => {
                    topics.get(*id).catch_up(position);
                    *queue = Some([].into());
                }
                (9, _) if nth == 0 => {
                    assert_eq!(topics.clear().len(), topics.topics.len());
                    for Watcher((id, position), _, queue) in &mut all {
                        assert!(*position <= topics.get(*id).begin());
                        (*position, *queue) = (topics.get(*id).begin(), Some([].into()));
                    }
                }
                (_, Some(Watcher(at, _, Some(queue)))) => {
                    assert_eq!(take(&mut topics, at), queue.pop_front().map(|queued| queued.0));
                }
                _ => {}
            }

            assert_eq!(topics.watchers(), all.len());
            for Watcher((id, position), _, queue) in &all {
                assert_eq!(topics.get(*id).is_behind(*position), queue.is_none());
            }
            for (id, topic) in &topics.topics {
                assert_eq!(topic.bytes, topic.waiting.iter().map(|waiting| waiting.bytes).sum::<usize>());
                for (waiting, position) in topic.waiting.iter().zip(topic.base..) {
                    let lacking = all.iter().filter(|watcher| watcher.0.0 == *id && watcher.0.1 <= position);
                    assert!(waiting.watchers > 0 && waiting.watchers == lacking.count());
                }
            }
        }

        all.iter().for_each(|watcher| topics.leave(watcher.0.0, watcher.0.1));
        assert_eq!(topics.held(), 0);
    }

    struct Watcher((TopicId, u64), &'static [&'static str], Option<VecDeque<(u64, usize)>>);

    impl Watcher {
        fn add(&mut self, segment: u64, keys: &[&str], most: usize) {
            let watched = |key: &&&str| self.1.iter().any(|prefix| key.starts_with(prefix));
            let bytes = 104 * keys.iter().filter(watched).count();
            if let Some(queue) = self.2.as_mut().filter(|_| bytes > 0) {
                queue.push_back((segment, bytes));
            }
            self.2.take_if(|queue| queue.iter().map(|queued| queued.1).sum::<usize>() > most);
        }
    }
}
