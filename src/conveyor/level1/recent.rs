//! Assignments that changed lately, for the answers to heartbeats. At feature level 2 the state keeps them.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::concurrency::lock;
use crate::node::{RaftNode, WatchError, WatchEvent, WatchFrom};
use crate::router::StateKey;

use crate::conveyor::watched::Watched;

/// A heartbeat's answer can be lost, so each change is repeated for so long after its first answer.
const REPEATED: Duration = Duration::from_secs(60);
/// And in so many answers at least: the first may be the last one before a long silence.
const ANSWERS: u32 = 3;
const ASSIGNMENTS: &str = "/assignments/";
/// A sidecar that has not asked for so long has to register again.
const KEPT: Duration = Duration::from_secs(24 * 60 * 60);
/// Time between searches for changes that are too old.
const TIDIED: Duration = Duration::from_secs(60);

/// The pipelines whose assignment to a sidecar has changed, by sidecar.
#[derive(Debug, Default)]
pub(in crate::conveyor) struct RecentChanges(Mutex<HashMap<String, HashMap<String, Change>>>);

#[derive(Debug)]
struct Change {
    at: Instant,
    answered: Option<Instant>,
    answers: u32,
}

impl Change {
    fn is_over(&self, now: Instant) -> bool {
        let since = |then| now.saturating_duration_since(then);
        let is_repeated = self.answered.is_some_and(|first| since(first) > REPEATED);
        since(self.at) > KEPT || (is_repeated && self.answers >= ANSWERS)
    }
}

impl RecentChanges {
    fn note(&self, key: &str, now: Instant) {
        let Some(StateKey::Assignment(sidecar, pipeline)) = StateKey::parse(key) else {
            return;
        };
        let change = Change {
            at: now,
            answered: None,
            answers: 0,
        };
        let mut changes = lock(&self.0);
        let own = changes.entry(sidecar.into_owned()).or_default();
        own.insert(pipeline.into_owned(), change);
    }

    /// The pipelines to tell a sidecar of, in order.
    pub(in crate::conveyor) fn of(&self, sidecar: &str, now: Instant) -> Vec<String> {
        let mut changes = lock(&self.0);
        let Some(own) = changes.get_mut(sidecar) else {
            return Vec::new();
        };
        own.retain(|_, change| !change.is_over(now));
        for change in own.values_mut() {
            change.answered.get_or_insert(now);
            change.answers += 1;
        }
        let mut pipelines: Vec<_> = own.keys().cloned().collect();
        pipelines.sort_unstable();
        if pipelines.is_empty() {
            changes.remove(sidecar);
        }
        pipelines
    }

    fn tidy(&self, now: Instant) {
        lock(&self.0).retain(|_, own| {
            own.retain(|_, change| !change.is_over(now));
            !own.is_empty()
        });
    }
}

/// Notes changed assignments until the node stops, or the state does that itself.
pub(in crate::conveyor) async fn note(node: RaftNode, recent: Arc<RecentChanges>) {
    let Ok(mut watched) = Watched::new(node.clone(), vec![ASSIGNMENTS.to_owned()]) else {
        return;
    };
    // After the watch, and dropped before it: a caller's watch is never taken for this one.
    let _own = node.own_watch();
    if node.state().await.level2.in_use {
        return;
    }
    note_history(&node, &recent).await;
    let mut tidied = Instant::now();
    while let Some(changes) = watched.next().await {
        let state = match node.committed_level() {
            0 | 1 => None,
            _ => Some(node.state().await).filter(|state| state.level2.in_use),
        };
        let now = Instant::now();
        // Some of these changes may be from before the state began to keep them.
        let is_kept = |key: &String| match (&state, StateKey::parse(key)) {
            (Some(state), Some(StateKey::Assignment(sidecar, pipeline))) => {
                state.level2.heartbeats_since(&sidecar, &pipeline).is_some()
            }
            _ => false,
        };
        for key in changes.iter().filter(|key| !is_kept(key)) {
            recent.note(key, now);
        }
        if state.is_some() {
            return;
        }
        if now.saturating_duration_since(tidied) > TIDIED {
            recent.tidy(now);
            tidied = now;
        }
    }
}

/// Notes what the node applied at its start: the state does not show revocations that a sidecar has yet to hear of.
async fn note_history(node: &RaftNode, recent: &RecentChanges) {
    let mut after = 0;
    let mut watch = loop {
        match node.watch([ASSIGNMENTS], WatchFrom::After(after)) {
            Ok(watch) => break watch,
            Err(WatchError::Compacted { oldest }) => after = oldest,
            Err(_) => return,
        }
    };
    let _own = node.own_watch();
    // A progress event marks the end of the history.
    while let Ok(WatchEvent::Changes(entry)) = watch.next().await {
        for change in entry.changes() {
            recent.note(&change.key, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_change_is_repeated_for_a_minute_after_the_first_answer() {
        let (recent, start) = (RecentChanges::default(), Instant::now());
        let at = |secs| start + Duration::from_secs(secs);
        recent.note("/assignments/a/flow", at(0));
        assert_eq!(recent.of("b", at(1)), [""; 0]);
        assert_eq!(recent.of("a", at(3000)), ["flow"]);
        for secs in [3010, 3020, 3060] {
            assert_eq!(recent.of("a", at(secs)), ["flow"]);
        }
        assert_eq!(recent.of("a", at(3061)), [""; 0]);
        assert!(lock(&recent.0).is_empty());
    }

    #[test]
    fn a_change_is_repeated_after_a_silence_that_began_with_its_first_answer() {
        let (recent, start) = (RecentChanges::default(), Instant::now());
        recent.note("/assignments/a/flow", start);
        assert_eq!(recent.of("a", start), ["flow"]);
        assert_eq!(recent.of("a", start + 10 * REPEATED), ["flow"]);
    }

    #[test]
    fn changes_that_are_never_asked_for_are_dropped_after_a_day() {
        let (recent, start) = (RecentChanges::default(), Instant::now());
        recent.note("/assignments/a/flow", start);
        recent.tidy(start + KEPT);
        assert_eq!(lock(&recent.0).len(), 1);
        recent.tidy(start + KEPT + Duration::from_secs(1));
        assert!(lock(&recent.0).is_empty());
    }

    #[test]
    fn a_second_change_is_told_like_the_first() {
        for answers in 0..=ANSWERS {
            for later in [Duration::ZERO, REPEATED, 2 * REPEATED, KEPT] {
                let (recent, start) = (RecentChanges::default(), Instant::now());
                recent.note("/assignments/a/flow", start);
                for _ in 0..answers {
                    recent.of("a", start);
                }
                let again = start + later;
                recent.note("/assignments/a/flow", again);
                recent.note("/assignments/b/flow", again);
                let told = |sidecar, pause| {
                    let is_told = |nth: &u32| !recent.of(sidecar, again + pause * *nth).is_empty();
                    (1..100).take_while(is_told).count()
                };
                assert_eq!(told("a", REPEATED / 10), 11, "{answers}, {later:?}");
                recent.note("/assignments/a/flow", again);
                assert_eq!([told("a", 2 * REPEATED), told("b", 2 * REPEATED)], [3, 3]);
            }
        }
    }

    #[test]
    fn each_change_of_a_sidecar_is_repeated_for_its_own_time() {
        let (recent, start) = (RecentChanges::default(), Instant::now());
        recent.note("/assignments/a/old", start);
        assert_eq!(recent.of("a", start), ["old"]);
        recent.note("/assignments/a/new", start + REPEATED);
        for _ in 0..ANSWERS {
            assert_eq!(recent.of("a", start + REPEATED), ["new", "old"]);
        }
        recent.tidy(start + 2 * REPEATED);
        assert_eq!(recent.of("a", start + 2 * REPEATED), ["new"]);
    }
}
