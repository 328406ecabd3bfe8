//! Tasks that read and watch, and check what they see.

use std::sync::Arc;
use std::time::Duration;

use conveyor_raft::node::{WatchEnded, WatchError, WatchEvent};
use conveyor_raft::{LogIndex, ReadConsistency, ReadError, ReadOptions, StateWatch, WatchFrom};

use super::machine::{Ledger, Record, record};
use super::site::{Draw, LIMIT, Site, ends};

/// Reads with each consistency.
pub(crate) async fn read(site: Arc<Site>, mut draw: Draw) {
    while !site.is_over() {
        let node = site.any(&mut draw).await;
        let acknowledged = site.acknowledged();
        let (consistency, least) = match draw.below(4) {
            0 => (ReadConsistency::Local, node.applied_index()),
            1 => (ReadConsistency::AtLeast(acknowledged), acknowledged),
            2 => (ReadConsistency::Lease, acknowledged),
            _ => (ReadConsistency::Linearizable, acknowledged),
        };
        let deadline = draw.one_in(4).then(|| draw.time(Duration::from_millis(20)));
        let options = ReadOptions { consistency, deadline };
        let call = ends("a read", node.read_with(options));
        let answer = if draw.one_in(6) {
            tokio::time::timeout(draw.time(Duration::from_millis(2)), call).await
        } else {
            Ok(call.await)
        };
        match answer {
            Ok(Ok(applied)) => {
                let at = applied.id.index;
                assert!(at >= least, "{consistency:?} shows {at}, not {least}");
                let newest = applied.view.back().map_or(0, |record| record.1);
                assert!(newest <= at, "entry {newest} is shown at {at}");
            }
            Ok(Err(error)) => {
                let fits = matches!(error, ReadError::Deadline | ReadError::Stopped);
                assert!(fits, "{error}");
            }
            Err(_) => {}
        }
        draw.pause().await;
    }
}

/// What a watcher was told so far.
#[derive(Default)]
struct Copy {
    records: Vec<Record>,
    /// None while the state is still being told.
    seen: Option<LogIndex>,
}

impl Copy {
    fn take(&mut self, told: &WatchEvent) {
        match told {
            WatchEvent::State(part) => {
                let records = part.records();
                self.records.extend(records.map(|(key, value)| record(key, value)));
                self.seen = part.complete.then_some(part.index);
            }
            WatchEvent::Changes(entry) => {
                let seen = self.seen.expect("the state comes first");
                let at = entry.index;
                assert!(at > seen, "entry {at} is told after {seen}");
                for change in entry.changes() {
                    let value = change.value.expect("nothing is removed");
                    self.records.push(record(&change.key, &value));
                }
                self.seen = Some(at);
            }
            WatchEvent::Progress { index, .. } => self.seen = self.seen.max(Some(*index)),
            WatchEvent::Reset { .. } => *self = Self::default(),
        }
    }

    /// A watch ended and can be resumed from here: at most entries without changes were not told.
    fn end(&mut self, resume_from: Option<LogIndex>) {
        assert!(resume_from >= self.seen, "{resume_from:?} is told already");
        self.seen = resume_from;
    }
}

/// Begins, or goes on after what the copy has.
async fn begin(site: &Site, copy: &mut Copy, draw: &mut Draw) -> StateWatch<Ledger> {
    loop {
        let node = site.any(draw).await;
        let from = copy.seen.map_or(WatchFrom::State, WatchFrom::After);
        if from == WatchFrom::State {
            *copy = Copy::default();
        }
        match node.watch([""; 0], from) {
            Ok(watch) => return watch,
            Err(WatchError::Compacted { .. }) => *copy = Copy::default(),
            Err(error) => panic!("{error}"),
        }
    }
}

/// Keeps a copy of the state by watching one node after the other. Returns the copy once it has entry
/// `last`, which is known when all calls have ended.
pub(crate) async fn watch(
    site: Arc<Site>,
    mut draw: Draw,
    last: tokio::sync::watch::Receiver<LogIndex>,
) -> Vec<Record> {
    let mut copy = Copy::default();
    loop {
        let mut watch = begin(&site, &mut copy, &mut draw).await;
        loop {
            let wanted = *last.borrow();
            if wanted > 0 && copy.seen >= Some(wanted) {
                return copy.records;
            }
            if wanted == 0 && draw.one_in(100) {
                copy.end(watch.resume_from());
                break;
            }
            let timeout = match wanted {
                0 => draw.time(Duration::from_millis(50)),
                _ => LIMIT,
            };
            // Nothing is lost with a call that is dropped.
            match tokio::time::timeout(timeout, watch.next()).await {
                Ok(Ok(told)) => copy.take(&told),
                Ok(Err(WatchEnded::Stopped { resume_from } | WatchEnded::Behind { resume_from })) => {
                    copy.end(resume_from);
                    break;
                }
                Err(_) => assert_eq!(wanted, 0, "a watcher waits for entry {wanted}"),
            }
        }
    }
}

/// Waits for single entries on every node while they are applied.
pub(crate) async fn follow(site: Arc<Site>, mut draw: Draw) {
    while !site.is_over() {
        let node = site.any(&mut draw).await;
        let next = node.applied_index() + 1;
        let timeout = draw.time(Duration::from_millis(100));
        if let Ok(applied) = ends("a wait", node.wait_applied(next, timeout)).await {
            assert!(applied.id.index >= next);
        }
        drop(node);
        draw.pause().await;
    }
}
