//! Every interleaving of a watcher that joins or resumes with the applier that publishes changes.

use std::pin::pin;
use std::sync::Arc;

use super::{segment, topics};
use crate::concurrency::modelled as sync;
use crate::state_machine::{Cause, Changes};
use crate::types::LogIndex;
use sync::{AtomicU64, Ordering, block_on, check, thread};

#[allow(clippy::duplicate_mod, dead_code, reason = "the node's own, with loom's primitives")]
#[path = "feed.rs"]
mod feed;

use feed::{Cursor, Feed, Next};

const LAST: LogIndex = 2;

struct Node {
    feed: Feed,
    /// The last entry that a reader of the state sees.
    state: AtomicU64,
}

impl Node {
    fn new() -> Arc<Self> {
        Arc::new(Self { feed: Feed::with_limits(0, 0, 1 << 20, 1 << 20), state: AtomicU64::new(0) })
    }

    /// Shows each entry in the state, then tells its change, as the applier does.
    fn apply(&self) {
        for index in 1..=LAST {
            self.state.store(index, Ordering::Release);
            let mut changes = Changes::recording(false);
            changes.begin(index, index);
            changes.put(Cause::Command, "/a", |_| {});
            changes.end();
            self.feed.publish(&mut changes, index, index);
        }
    }

    /// Waits for every change after `seen`, and fails if one is missing or comes twice.
    async fn follow(&self, mut cursor: Cursor, mut seen: LogIndex, mut replay: bool) {
        let mut number = None;
        while seen < LAST {
            let news = Arc::clone(&cursor.news);
            let mut news = pin!(news.notified());
            news.as_mut().enable();

            let found =
                if replay { self.feed.replay(&mut cursor, &mut number, seen) } else { self.feed.take(&mut cursor) };
            match found {
                Next::Segment(segment, _) => {
                    for change in segment.iter() {
                        if change.index > seen {
                            assert_eq!(change.index, seen + 1, "a change is missing");
                            seen = change.index;
                        }
                    }
                }
                Next::Nothing(index, _) => {
                    assert!(index <= seen, "changes up to {index} are not told");
                    if !std::mem::take(&mut replay) {
                        news.await;
                    }
                }
                Next::Behind | Next::Restored(_) => panic!("it is not behind"),
            }
        }

        self.feed.leave(&cursor);
    }
}

#[test]
fn a_watcher_that_joins_misses_nothing_after_the_state_that_it_read() {
    check(|| {
        let node = Node::new();
        let theirs = Arc::clone(&node);
        let applier = thread::spawn(move || theirs.apply());
        let cursor = node.feed.join(&topics::Filter::new(&[], false, &["/"]));
        let seen = node.state.load(Ordering::Acquire);
        block_on(node.follow(cursor, seen, false));
        applier.join().expect("no panic");
        assert_eq!(node.feed.watchers(), 0);
    });
}

#[test]
fn a_watcher_that_resumes_gets_each_change_once() {
    check(|| {
        let node = Node::new();
        let theirs = Arc::clone(&node);
        let applier = thread::spawn(move || theirs.apply());
        let cursor = node.feed.join(&topics::Filter::new(&[], false, &["/"]));
        block_on(node.follow(cursor, 0, true));
        applier.join().expect("no panic");
    });
}
