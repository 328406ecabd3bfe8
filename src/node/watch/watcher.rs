//! [`StateWatch`]: a watcher of parts of the state.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::oneshot::error::TryRecvError;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep_until};

use super::blocking::block_within;
use super::feed::{Cursor, Next};
use super::segment::Segment;
use super::topics::{Filter, Positions};
use crate::config::limits;
use crate::node::DefaultStateMachine;
use crate::node::apply::applied::Applied;
use crate::node::apply::replica_error::ViewError;
use crate::node::apply::store_views::Opened;
use crate::node::context::NodeContext;
use crate::node::handle::RaftNode;
use crate::node::panics::guarded;
use crate::state_machine::{Cause, Change, Changes, StateMachine, StoreError};
use crate::types::{LogIndex, Micros};

/// The longest time without [`WatchEvent::Progress`] or another event.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(5);
/// How long the first [`StateWatch::try_next`] waits for a view of the state.
const FIRST_VIEW_WAIT: Duration = Duration::from_millis(50);
/// Bytes of records in one [`WatchEvent::State`].
const PART: usize = 256 << 10;
/// Segments that are searched before other tasks get their turn.
const SEGMENTS_PER_YIELD: usize = 64;

/// Where a watch starts.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum WatchFrom {
    /// The present state, then changes.
    #[default]
    State,
    /// Changes after this index.
    After(LogIndex),
}

/// Options of a watch. See [`RaftNode::watch_with`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchOptions {
    /// Records whose key starts with one of these; all if empty. For the router's state see
    /// [`StateKey`](crate::router::StateKey).
    pub prefixes: Vec<String>,
    /// Where to start.
    pub from: WatchFrom,
    /// Include renewals of leases and heartbeats, from the start of the watch on.
    pub renewals: bool,
    /// Leave out the records and changes with keys up to this one, also after a reset. A consumer of a journal resumes
    /// with it, however far it is behind.
    ///
    /// The watch must have one prefix, with which the key starts. The state machine's [`scan`](StateMachine::scan) must
    /// visit records in the order of their keys, which the router's does not. A client passes over nodes before 0.2.0.
    pub after_key: Option<String>,
}

/// Why a watch cannot start.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum WatchError {
    /// This node has dropped some changes after the index.
    #[error("changes are available after index {oldest} only: read the state and watch from there")]
    Compacted {
        /// The lowest index to resume from.
        oldest: LogIndex,
    },
    /// A prefix that no key can have, too many prefixes, or an [`after_key`](WatchOptions::after_key) that does not fit.
    #[error("prefixes: {0}")]
    Prefixes(String),
    /// The state machine does not report its changes.
    #[error("this state machine does not report its changes")]
    NotTold,
}

/// Why a watch ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WatchEnded {
    /// The watcher was too slow, and the next changes were dropped.
    #[error("the watcher fell behind")]
    Behind {
        /// Resume after this index; without one, start from the state.
        resume_from: Option<LogIndex>,
    },
    /// The node has stopped. A watch also ends so if the state cannot be read, and the node then logs the cause.
    #[error("the node has stopped, or cannot read its state")]
    Stopped {
        /// The index after which to resume at another node. Without one, start from the state.
        resume_from: Option<LogIndex>,
    },
}

/// An event of a watch.
#[derive(Clone, Debug)]
pub enum WatchEvent {
    /// A part of the state at one index.
    State(StateRecords),
    /// The watched changes of one log entry.
    Changes(ChangedEntry),
    /// Everything up to this index was delivered.
    Progress {
        /// The index.
        index: LogIndex,
        /// The log time at that index, in microseconds.
        time_us: Micros,
    },
    /// The node installed a snapshot, and changes up to this index are not available. The state follows, and replaces
    /// everything that was delivered before.
    Reset {
        /// The index.
        index: LogIndex,
    },
}

/// Records of the state at one index.
#[derive(Clone, Debug)]
pub struct StateRecords {
    /// The index.
    pub index: LogIndex,
    /// The log time at that index, in microseconds.
    pub time_us: Micros,
    /// Whether these were the last records. Changes after `index` follow.
    pub complete: bool,
    records: Changes,
}

impl StateRecords {
    /// Keys and values.
    pub fn records(&self) -> impl Iterator<Item = (&str, &[u8])> {
        self.records.written()
    }
}

/// The changes of one log entry. Cheap to clone.
#[derive(Clone, Debug)]
pub struct ChangedEntry {
    /// The index of the entry.
    pub index: LogIndex,
    /// The log time of that entry, in microseconds.
    pub time_us: Micros,
    segment: Segment,
    which: Vec<u32>,
}

impl ChangedEntry {
    /// The changes, one for each record.
    pub fn changes(&self) -> impl ExactSizeIterator<Item = Change<'_>> {
        let nothing =
            Change { index: self.index, time_us: self.time_us, key: "".into(), value: None, cause: Cause::Command };
        self.which.iter().map(move |nth| self.segment.get(*nth as usize).unwrap_or_else(|| nothing.clone()))
    }
}

/// Reports changes in parts of the state. See [`RaftNode::watch`].
///
/// A watch does not keep the node alive. Dropping it ends the watch. Until it has delivered the whole state, it holds a
/// view of that state, so drop a watch that you no longer read.
pub struct StateWatch<S: StateMachine = DefaultStateMachine> {
    context: Arc<NodeContext>,
    stopped: watch::Receiver<bool>,
    filter: Filter,
    /// This is no part of the filter, so that the consumers of a journal share one topic.
    after_key: Option<String>,
    cursor: Cursor,
    phase: Phase<S>,
    /// The segment that is being delivered, and the next position in it.
    segment: Option<(Segment, Positions, usize)>,
    /// Everything up to here was delivered.
    seen: LogIndex,
    /// Log time there or later.
    time_us: Micros,
    progress_due: Instant,
    /// [`try_next`](Self::try_next) has been called, and never blocks again.
    was_tried: bool,
}

enum Phase<S: StateMachine> {
    /// Waits for a view of the state, since the applier was busy.
    Opening(oneshot::Receiver<Opened<Applied<S::View>>>),
    /// Reads the state: the records of this prefix, after this key.
    Reading { state: Arc<Applied<S::View>>, prefix: usize, after: Option<String> },
    /// Searches the history from this segment on.
    Replaying(Option<u64>),
    /// Takes changes as they are published.
    Following,
    /// The state could not be read.
    Failed,
}

enum Step {
    Event(WatchEvent),
    /// There is more to search.
    Again,
    Idle,
}

impl<S: StateMachine> std::fmt::Debug for StateWatch<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StateWatch").field("filter", &self.filter).field("seen", &self.seen).finish_non_exhaustive()
    }
}

impl<S: StateMachine> Drop for StateWatch<S> {
    fn drop(&mut self) {
        self.context.feed.leave(&self.cursor);
    }
}

/// # Watches
impl<S> RaftNode<S> {
    /// Watches the records whose keys start with one of `prefixes` (all if empty), on any node. Delivers every change
    /// once and in order, or ends with an error.
    ///
    /// The state machine has to [report its changes](StateMachine#watches).
    ///
    /// ```
    /// # #[cfg(feature = "testing")] conveyor_raft::testing::example::on_node(async |node| {
    /// use conveyor_raft::{WatchFrom, node::WatchEvent};
    ///
    /// let mut watch = node.watch(["/colours/"], WatchFrom::State)?;
    /// node.propose(("/colours/sky".into(), "blue".into())).await?;
    /// loop {
    ///     // The existing records arrive first, as `WatchEvent::State`.
    ///     if let WatchEvent::Changes(entry) = watch.next().await? {
    ///         assert!(entry.changes().any(|change| change.key == "/colours/sky"));
    ///         break;
    ///     }
    /// }
    /// # Ok(()) });
    /// ```
    ///
    /// # Errors
    /// See [`WatchError`].
    pub fn watch(
        &self,
        prefixes: impl IntoIterator<Item = impl Into<String>>,
        from: WatchFrom,
    ) -> Result<StateWatch<S>, WatchError>
    where
        S: StateMachine,
    {
        self.watch_with(WatchOptions {
            prefixes: prefixes.into_iter().map(Into::into).collect(),
            from,
            ..WatchOptions::default()
        })
    }

    /// Starts a [`watch`](Self::watch) with options, for example to include renewals of leases.
    ///
    /// # Errors
    /// As `watch`.
    pub fn watch_with(&self, options: WatchOptions) -> Result<StateWatch<S>, WatchError>
    where
        S: StateMachine,
    {
        StateWatch::new(self.context_handle(), &options)
    }

    /// The number of watches of parts of the state, without those of the node itself.
    pub fn watchers(&self) -> usize {
        self.context().feed.watchers()
    }

    /// Leaves one watch out of [`watchers`](Self::watchers) until this is dropped, which has to live while the watch
    /// does.
    #[cfg(feature = "conveyor")]
    pub(crate) fn own_watch(&self) -> Arc<()> {
        Arc::clone(&self.context().feed.own_watches)
    }
}

impl<S: StateMachine> StateWatch<S> {
    pub(crate) fn new(context: Arc<NodeContext>, options: &WatchOptions) -> Result<Self, WatchError> {
        if !S::TELLS_CHANGES {
            return Err(WatchError::NotTold);
        }
        options.check()?;

        let filter = Filter::new(&options.prefixes, options.renewals, S::INTERNALS.deferred_prefixes);
        // Joins first and then reads the state, so that no change in between is missed.
        let cursor = context.feed.join(&filter);
        let mut watch = Self {
            stopped: context.stopped.subscribe(),
            filter,
            after_key: options.after_key.clone(),
            cursor,
            phase: Phase::Following,
            segment: None,
            seen: 0,
            time_us: 0,
            progress_due: Instant::now() + PROGRESS_INTERVAL,
            was_tried: false,
            context,
        };

        match options.from {
            WatchFrom::State => watch.read(),
            WatchFrom::After(index) => {
                let oldest = watch.context.feed.start();
                if index < oldest {
                    return Err(WatchError::Compacted { oldest });
                }
                watch.seen = index;
                watch.phase = Phase::Replaying(None);
            }
        }
        Ok(watch)
    }

    /// Asks for a view of the state. It never waits, since the caller may be a runtime's worker.
    fn read(&mut self) {
        self.segment = None;
        self.phase = Phase::Opening(self.context.typed_view::<S>().applied_later());
        self.take_view();
    }

    /// Begins to read the view that was asked for, if it has arrived.
    fn take_view(&mut self) {
        let Phase::Opening(answer) = &mut self.phase else {
            return;
        };
        match answer.try_recv() {
            Ok(opened) => self.begin_reading(opened),
            Err(TryRecvError::Closed) => self.begin_reading(Err(ViewError::Ended)),
            Err(TryRecvError::Empty) => {}
        }
    }

    /// Waits for the view that was asked for, if one was. Cancel safe.
    pub(crate) async fn wait_for_view(&mut self) {
        if let Phase::Opening(answer) = &mut self.phase {
            let opened = answer.await.unwrap_or(Err(ViewError::Ended));
            self.begin_reading(opened);
        }
    }

    fn begin_reading(&mut self, opened: Opened<Applied<S::View>>) {
        match self.context.reported(opened) {
            Ok(state) => {
                self.phase = Phase::Reading { state, prefix: 0, after: self.after_key.clone() };
            }
            Err(why) => self.fail(&why.into()),
        }
    }

    fn fail(&mut self, why: &StoreError) {
        tracing::error!(node = self.context.me.node, %why, "a watch ends, since the state cannot be read");
        self.phase = Phase::Failed;
    }

    /// Waits for the next event. Cancel-safe.
    ///
    /// # Errors
    /// See [`WatchEnded`].
    pub async fn next(&mut self) -> Result<WatchEvent, WatchEnded> {
        loop {
            let news = Arc::clone(&self.cursor.news);
            let mut news = pin!(news.notified());
            news.as_mut().enable();

            match self.step()? {
                Step::Event(told) => return Ok(told),
                Step::Again => {
                    tokio::task::yield_now().await;
                    continue;
                }
                Step::Idle => {}
            }

            // There is no progress to report before the state.
            if matches!(self.phase, Phase::Opening(_)) {
                self.wait_for_view().await;
                continue;
            }
            if self.progress_due <= Instant::now() {
                return Ok(self.progress());
            }

            let stopped = tokio::select! {
                () = news => false,
                _ = self.stopped.wait_for(|stopped| *stopped) => true,
                () = sleep_until(self.progress_due) => false,
            };
            if stopped {
                let resume_from = self.resume_from();
                return Err(WatchEnded::Stopped { resume_from });
            }
        }
    }

    /// Returns the next event if one is available.
    ///
    /// The first call blocks for up to 50 ms while the node applies a command, so that draining a new watch yields the
    /// state. After a longer command, the state comes with a later call. It is whole once a part is
    /// [`complete`](StateRecords::complete).
    ///
    /// # Errors
    /// As [`next`](Self::next).
    pub fn try_next(&mut self) -> Result<Option<WatchEvent>, WatchEnded> {
        if !std::mem::replace(&mut self.was_tried, true) {
            self.block_for_view();
        }
        self.next_if_ready()
    }

    fn block_for_view(&mut self) {
        self.take_view();
        let Phase::Opening(answer) = &mut self.phase else {
            return;
        };
        // The first request waits for the readers of the present view, which may need this very thread.
        *answer = self.context.typed_view::<S>().applied_later_on_shared_thread();
        block_within(FIRST_VIEW_WAIT, self.wait_for_view());
    }

    /// As [`try_next`](Self::try_next), but never blocks.
    pub(crate) fn next_if_ready(&mut self) -> Result<Option<WatchEvent>, WatchEnded> {
        Ok(match self.step()? {
            Step::Event(told) => Some(told),
            Step::Again | Step::Idle => None,
        })
    }

    /// The index to resume from; none before the whole state was delivered.
    pub fn resume_from(&self) -> Option<LogIndex> {
        match self.phase {
            Phase::Opening(_) | Phase::Reading { .. } | Phase::Failed => None,
            Phase::Replaying(_) | Phase::Following => Some(self.seen),
        }
    }

    fn progress(&mut self) -> WatchEvent {
        self.progress_due = Instant::now() + PROGRESS_INTERVAL;
        WatchEvent::Progress { index: self.seen, time_us: self.time_us }
    }

    fn step(&mut self) -> Result<Step, WatchEnded> {
        self.take_view();
        for _ in 0..SEGMENTS_PER_YIELD {
            if let Some(entry) = self.next_entry() {
                self.seen = entry.index;
                self.progress_due = Instant::now() + PROGRESS_INTERVAL;
                return Ok(Step::Event(WatchEvent::Changes(entry)));
            }

            let feed = &self.context.feed;
            let next = match &mut self.phase {
                Phase::Opening(_) => return Ok(Step::Idle),
                Phase::Reading { state, .. } => feed.check(&mut self.cursor, state.id.index),
                Phase::Replaying(number) => feed.replay(&mut self.cursor, number, self.seen),
                Phase::Following => feed.take(&mut self.cursor),
                Phase::Failed => return Err(WatchEnded::Stopped { resume_from: None }),
            };
            match next {
                Next::Segment(segment, positions) => self.segment = Some((segment, positions, 0)),
                Next::Behind => {
                    self.context.metrics.watches_behind.increment(1);
                    let resume_from = self.resume_from();
                    return Err(WatchEnded::Behind { resume_from });
                }
                Next::Restored(index) => {
                    if let Some(told) = self.restored(index) {
                        return Ok(Step::Event(told));
                    }
                }
                Next::Nothing(index, time_us) => return Ok(self.nothing(index, time_us)),
            }
        }
        Ok(Step::Again)
    }

    /// The feed has nothing new up to `index`.
    fn nothing(&mut self, index: LogIndex, time_us: Micros) -> Step {
        match self.phase {
            Phase::Reading { .. } => self.read_some().map_or(Step::Again, Step::Event),
            Phase::Opening(_) | Phase::Failed => Step::Again,
            Phase::Replaying(_) => {
                self.seen = self.seen.max(index);
                self.time_us = time_us;
                self.phase = Phase::Following;
                Step::Event(self.progress())
            }
            Phase::Following => {
                self.seen = self.seen.max(index);
                self.time_us = time_us;
                Step::Idle
            }
        }
    }

    /// A snapshot up to `index` has replaced the state.
    fn restored(&mut self, index: LogIndex) -> Option<WatchEvent> {
        let known = match &self.phase {
            Phase::Reading { state, .. } => state.id.index,
            Phase::Opening(_) | Phase::Replaying(_) | Phase::Following | Phase::Failed => self.seen,
        };
        if known >= index {
            // These changes were delivered or read: none is missing.
            if let Phase::Replaying(number) = &mut self.phase {
                *number = None;
            }
            return None;
        }
        self.read();
        self.progress_due = Instant::now() + PROGRESS_INTERVAL;
        Some(WatchEvent::Reset { index })
    }

    /// The next entry of the present segment with watched changes that were not delivered.
    fn next_entry(&mut self) -> Option<ChangedEntry> {
        let (segment, positions, done) = self.segment.as_mut()?;
        let position = |done: usize| positions.as_ref().map_or(Some(done), |own| Some(*own.get(done)? as usize));

        let mut which = Vec::new();
        let mut at = None;
        while let Some(nth) = position(*done) {
            if !self.filter.deferred && segment.is_deferred(nth) {
                *done += 1;
                continue;
            }
            let Some(change) = segment.get(nth) else {
                break;
            };
            if at.is_some_and(|(index, _)| index != change.index) {
                break;
            }
            let is_behind_key = self.after_key.as_deref().is_none_or(|after| *change.key > *after);
            if change.index > self.seen && is_behind_key && self.filter.matches(&change) {
                at = Some((change.index, change.time_us));
                which.push(nth as u32);
            }
            *done += 1;
        }

        let Some((index, time_us)) = at else {
            self.segment = None;
            return None;
        };
        Some(ChangedEntry { index, time_us, segment: Arc::clone(segment), which })
    }

    /// The next part of the state.
    fn read_some(&mut self) -> Option<WatchEvent> {
        let Phase::Reading { state, prefix, after } = &mut self.phase else {
            return None;
        };

        let index = state.id.index;
        let time_us = state.time_us;
        let mut records = Changes::recording(false);
        records.begin(index, time_us);
        let mut bytes = 0;
        while bytes < PART
            && let Some(below) = self.filter.prefixes.get(*prefix)
        {
            let from = after.take();
            let mut last = None;
            let mut visit = |key: &str, write: &mut dyn FnMut(&mut Vec<u8>)| {
                records.put(Cause::Command, key, |out| {
                    let before = out.len();
                    write(out);
                    bytes += key.len() + out.len() - before;
                });
                let more = bytes < PART;
                if !more {
                    last = Some(key.to_owned());
                }
                more
            };

            let scan = || (S::INTERNALS.try_scan)(&state.view, below, from.as_deref(), &mut visit);
            if let Err(why) = guarded("scan", scan).unwrap_or_else(|panic| Err(panic.into())) {
                self.fail(&why);
                return None;
            }
            match last {
                Some(key) => *after = Some(key),
                None => *prefix += 1,
            }
        }

        let complete = *prefix == self.filter.prefixes.len();
        if complete {
            self.seen = index;
            self.time_us = time_us;
            self.phase = Phase::Following;
        }
        self.progress_due = Instant::now() + PROGRESS_INTERVAL;
        Some(WatchEvent::State(StateRecords { index, time_us, complete, records }))
    }
}

/// How long a client may read nothing while it holds on to memory. A slow link causes shorter pauses.
#[cfg(feature = "grpc")]
pub(crate) const STALL: Duration = Duration::from_secs(10);

#[cfg(feature = "grpc")]
impl<S: StateMachine> StateWatch<S> {
    /// Waits until a watch from which nothing is taken meanwhile has to end, and counts it as behind. It polls, so that
    /// changes do not wake stalled watchers.
    ///
    /// A view is kept until the history no longer reaches back to it, unless `must_give_up_view` says otherwise. That
    /// is told whether entries have been applied since the view was taken.
    pub(crate) async fn until_stalled(&self, must_give_up_view: impl Fn(bool) -> bool) {
        let feed = &self.context.feed;
        // A view that has yet to be taken is of about this entry.
        let asked_at = self.context.applied_index();
        loop {
            tokio::time::sleep(STALL).await;
            // The view also holds the records that are not watched, so changes of any key make it cost memory.
            let is_costly =
                |index: LogIndex| index < feed.start() || must_give_up_view(index < self.context.applied_index());
            let holds_costly_view = match &self.phase {
                Phase::Opening(answer) => !answer.is_empty() && is_costly(asked_at),
                Phase::Reading { state, .. } => is_costly(state.id.index),
                _ => false,
            };
            if holds_costly_view || feed.is_behind(&self.cursor) {
                return self.context.metrics.watches_behind.increment(1);
            }
        }
    }
}

#[cfg(feature = "grpc")]
impl<S> RaftNode<S> {
    /// Waits until a client that reads nothing meanwhile has to give up its view of the state at `index`. That is when
    /// the changes since then exceed the history, whose size thus limits what all such views cost together.
    pub(crate) async fn until_outdated(&self, index: LogIndex) {
        tokio::time::sleep(STALL).await;
        while self.context().feed.start() <= index {
            tokio::time::sleep(STALL).await;
        }
    }
}

impl WatchOptions {
    pub(crate) fn check(&self) -> Result<(), WatchError> {
        let refuse = |why: String| Err(WatchError::Prefixes(why));
        let Self { prefixes, after_key, .. } = self;
        if prefixes.len() > limits::WATCH_PREFIXES {
            let most = limits::WATCH_PREFIXES;
            return refuse(format!("are {}, at most {most} are taken", prefixes.len()));
        }

        let most = limits::WATCH_PREFIX_BYTES;
        for prefix in prefixes {
            if !prefix.starts_with('/') {
                return refuse(format!("{prefix:?} does not begin with a slash, as all keys do"));
            }
            if prefix.len() > most {
                return refuse(format!("one has {} bytes, at most {most} are taken", prefix.len()));
            }
        }

        match (after_key, &prefixes[..]) {
            (None, _) => Ok(()),
            (Some(key), _) if key.len() > most => {
                refuse(format!("`after_key` has {} bytes, at most {most} are taken", key.len()))
            }
            (Some(key), [prefix]) if key.starts_with(prefix) => Ok(()),
            (Some(_), _) => refuse("`after_key` needs exactly one prefix, and must start with it".to_owned()),
        }
    }
}
