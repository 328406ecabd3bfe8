//! The feed of changes, from the applier to the watchers.

use std::sync::Arc;

use tokio::sync::Notify;

use super::segment::{History, Segment};
use super::sync::{Mutex, MutexGuard, PoisonError};
use super::topics::{Filter, NextSegment, Positions, TopicId, Topics};
use crate::state_machine::Changes;
use crate::types::{LogIndex, Micros};

/// Passes changes from the applier to the watchers. Its lock is held briefly, never while anything is sent.
pub(crate) struct Feed {
    state: Mutex<State>,
    /// Bytes that may wait for a slow watcher.
    most_behind: usize,
    /// Each watch of the node itself holds a clone of this.
    pub(super) own_watches: Arc<()>,
}

struct State {
    history: History,
    topics: Topics,
    /// Everything up to here was published.
    index: LogIndex,
    time_us: Micros,
    /// How often a snapshot replaced the state.
    restored: u64,
}

/// The position of a watcher in its topic.
#[derive(Debug)]
pub(super) struct Cursor {
    pub(super) topic: TopicId,
    at: u64,
    restored: u64,
    pub(super) news: Arc<Notify>,
}

/// What comes next for a watcher.
pub(super) enum Next {
    /// Nothing. Everything up to this index and time was delivered.
    Nothing(LogIndex, Micros),
    Segment(Segment, Positions),
    /// The next changes were dropped.
    Behind,
    /// A snapshot replaced the state; there are no changes up to its index.
    Restored(LogIndex),
}

impl Feed {
    /// A feed of the changes after `start`. `behind`: bytes that may wait for a slow watcher.
    pub(crate) fn with_limits(start: LogIndex, time_us: Micros, history: usize, behind: usize) -> Self {
        Self {
            state: Mutex::new(State {
                history: History::new(start, history),
                topics: Topics::default(),
                index: start,
                time_us,
                restored: 0,
            }),
            own_watches: Arc::new(()),
            most_behind: behind,
        }
    }

    fn state(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether the applier has to record renewals.
    pub(crate) fn hears_renewals(&self) -> bool {
        self.state().topics.hears_renewals()
    }

    /// Publishes the changes up to `index`.
    ///
    /// To be called once readers can see them: a watcher joins its topic, then reads the state, then takes newer
    /// changes, and must not miss any that were published before it joined.
    pub(crate) fn publish(&self, changes: &mut Changes, index: LogIndex, time_us: Micros) {
        let woken = {
            let mut state = self.state();
            state.index = index;
            state.time_us = time_us;
            if changes.is_empty() {
                return;
            }
            let number = state.history.next();
            let woken = state.topics.publish(number, changes, self.most_behind);
            // The copy has no spare capacity, and the applier keeps its own.
            state.history.push(changes.clone());
            woken
        };
        woken.into_iter().for_each(|news| news.notify_waiters());
    }

    /// A snapshot up to `index` has replaced the state, and readers can see it.
    pub(crate) fn restored(&self, index: LogIndex, time_us: Micros) {
        let woken = {
            let mut state = self.state();
            state.index = index;
            state.time_us = time_us;
            state.restored += 1;
            state.history.clear(index);
            state.topics.clear()
        };
        woken.into_iter().for_each(|news| news.notify_waiters());
    }

    /// Watchers, without the node itself.
    pub(crate) fn watchers(&self) -> usize {
        let state = self.state();
        state.topics.watchers().saturating_sub(Arc::strong_count(&self.own_watches) - 1)
    }

    /// Watchers and the entries that are kept for them.
    pub(crate) fn held(&self) -> usize {
        self.state().topics.held()
    }

    /// The index after which the history is complete.
    pub(super) fn start(&self) -> LogIndex {
        self.state().history.start()
    }

    /// Adds a watcher for the changes from here on.
    pub(super) fn join(&self, filter: &Filter) -> Cursor {
        let mut state = self.state();
        let (topic, at) = state.topics.join(filter);
        Cursor { topic, at, restored: state.restored, news: Arc::clone(&state.topics.get(topic).news) }
    }

    pub(super) fn leave(&self, cursor: &Cursor) {
        self.state().topics.leave(cursor.topic, cursor.at);
    }

    /// Takes what comes next.
    pub(super) fn take(&self, cursor: &mut Cursor) -> Next {
        let mut state = self.state();
        if let Some(restored) = state.restored_since(cursor) {
            return restored;
        }
        match state.topics.get(cursor.topic).take(&mut cursor.at) {
            NextSegment::None => Next::Nothing(state.index, state.time_us),
            NextSegment::Segment(number, positions) => match state.history.get(number) {
                Some(segment) => Next::Segment(segment, positions),
                None => Next::Behind,
            },
            NextSegment::Behind => Next::Behind,
        }
    }

    /// Checks that a watcher which reads the state at `index` can get the changes afterwards, if need be by resuming.
    pub(super) fn check(&self, cursor: &mut Cursor, index: LogIndex) -> Next {
        let mut state = self.state();
        if let Some(restored) = state.restored_since(cursor) {
            return restored;
        }
        if index < state.history.start() && state.topics.get(cursor.topic).is_behind(cursor.at) {
            Next::Behind
        } else {
            Next::Nothing(state.index, state.time_us)
        }
    }

    /// Whether more changes wait for a watcher than its topic keeps.
    #[cfg(feature = "grpc")]
    pub(super) fn is_behind(&self, cursor: &Cursor) -> bool {
        self.state().topics.get(cursor.topic).is_behind(cursor.at)
    }

    /// Takes the segment `number` of the history, or without a number the first with a change after `index`. After
    /// [`Next::Nothing`] the watcher has caught up, and continues with [`take`](Self::take).
    pub(super) fn replay(&self, cursor: &mut Cursor, number: &mut Option<u64>, index: LogIndex) -> Next {
        let mut state = self.state();
        if let Some(restored) = state.restored_since(cursor) {
            return restored;
        }
        if number.is_none() && index < state.history.start() {
            return Next::Behind;
        }

        let next = number.unwrap_or_else(|| state.history.after(index));
        if next >= state.history.next() {
            state.topics.get(cursor.topic).catch_up(&mut cursor.at);
            return Next::Nothing(state.index, state.time_us);
        }
        match state.history.get(next) {
            Some(segment) => {
                *number = Some(next + 1);
                Next::Segment(segment, None)
            }
            None => Next::Behind,
        }
    }
}

impl State {
    fn restored_since(&mut self, cursor: &mut Cursor) -> Option<Next> {
        if cursor.restored == self.restored {
            return None;
        }
        cursor.restored = self.restored;
        let topic = self.topics.get(cursor.topic);
        // Changes from before the snapshot were dropped.
        cursor.at = cursor.at.max(topic.begin());
        if topic.has_dropped_since_clear() {
            // So were later ones, which even a watcher that is ahead of the snapshot may lack.
            return Some(Next::Restored(self.index));
        }
        Some(Next::Restored(self.history.start()))
    }
}
