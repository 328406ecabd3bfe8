//! Which records appear, change and go, also across a watch that fell behind.

use std::collections::HashSet;

use crate::node::{RaftNode, StateWatch, WatchEnded, WatchError, WatchEvent, WatchFrom};

/// Watches records by the prefixes of their [keys](crate::router::StateKey), beginning with those that are there.
#[derive(Debug)]
pub(super) struct Watched {
    node: RaftNode,
    prefixes: Vec<String>,
    watch: StateWatch,
    present: HashSet<String>,
    /// While the state is read again: the records that were present and were not seen yet.
    before: HashSet<String>,
}

impl Watched {
    pub(super) fn new(node: RaftNode, prefixes: Vec<String>) -> Result<Self, WatchError> {
        Ok(Self {
            watch: node.watch(&prefixes, WatchFrom::State)?,
            node,
            prefixes,
            present: HashSet::new(),
            before: HashSet::new(),
        })
    }

    /// Waits for changes and returns the keys of all that are known by then; a key may come without a change. `None`
    /// once the node has stopped. Cancel-safe.
    pub(super) async fn next(&mut self) -> Option<Vec<String>> {
        let mut found = Vec::new();
        while found.is_empty() {
            let event = self.watch.next().await;
            self.take(event, &mut found)?;
        }
        while let Some(event) = self.watch.next_if_ready().transpose() {
            self.take(event, &mut found)?;
        }
        Some(found)
    }

    /// See [`StateWatch::until_stalled`].
    pub(super) async fn until_stalled(&self) {
        self.watch.until_stalled(|_| false).await;
    }

    fn take(&mut self, event: Result<WatchEvent, WatchEnded>, found: &mut Vec<String>) -> Option<()> {
        match event {
            Ok(WatchEvent::State(part)) => {
                for (key, _) in part.records() {
                    self.before.remove(key);
                    self.present.insert(key.to_owned());
                    found.push(key.to_owned());
                }
                if part.complete {
                    found.extend(self.before.drain());
                }
            }
            Ok(WatchEvent::Changes(entry)) => {
                for change in entry.changes() {
                    let key = change.key.into_owned();
                    match change.value {
                        Some(_) => self.present.insert(key.clone()),
                        None => self.present.remove(&key),
                    };
                    found.push(key);
                }
            }
            Ok(WatchEvent::Progress { .. }) => {}
            Ok(WatchEvent::Reset { .. }) => self.before.extend(self.present.drain()),
            Err(WatchEnded::Behind { .. }) => {
                self.watch = self.node.watch(&self.prefixes, WatchFrom::State).ok()?;
                self.before.extend(self.present.drain());
            }
            Err(WatchEnded::Stopped { .. }) => return None,
        }
        Some(())
    }
}
