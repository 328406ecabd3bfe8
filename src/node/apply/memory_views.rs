//! Views of a state in memory, which are made on demand and withdrawn before commands would have to copy the state.
//!
//! The node holds at most one view. The [policy](super::copy_policy) decides what the applier does with it.
//!
//! | the node's view is | a new reader | until |
//! |---|---|---|
//! | absent | makes one if the applier is idle, and otherwise waits | a reader or the applier makes one |
//! | current | gets it | the applier withdraws it, or answers later entries |
//! | closed | waits, so that the applier gets it back | its readers are done (absent), or the wait is in vain (current) |
//! | outdated | as if it were absent | the applier retires it, or a newer view replaces a detached one |
//!
//! After a panic of the state machine, a reader gets a view that is still current. Otherwise it waits for the
//! [rebuild](super::rebuild).

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::applied::{Applied, Summary};
use super::copy_policy::{Treatment, Withdrawal};
use super::replica_error::{ApplyError, ViewError};
use super::store_views::{Opened, Reader};
use super::sync::{AtomicBool, Mutex, MutexGuard, Ordering, PoisonError};
use crate::types::LogIndex;

/// A view as the node holds it.
pub(crate) struct View<V> {
    applied: Arc<Applied<V>>,
    /// The state machine has built it and keeps no reference, so its count does not tell what a command would copy.
    /// Such a view stays until the next one, which the state machine may fail to build.
    is_detached: bool,
}

impl<V> View<V> {
    /// Takes a view that the state machine has just made.
    pub(crate) fn new(applied: Arc<Applied<V>>) -> Self {
        let is_detached = Arc::strong_count(&applied.view) == 1;
        Self { applied, is_detached }
    }

    fn index(&self) -> LogIndex {
        self.applied.id.index
    }

    /// Whether more than the node and the state machine refer to it. This is only a hint: a wrong answer costs a copy
    /// or a wait, and changes no view.
    fn is_held(&self) -> bool {
        Arc::strong_count(&self.applied) > 1 || Arc::strong_count(&self.applied.view) > 2
    }

    /// Drops the view. Returns how long that took if it has freed a copy of the state.
    pub(crate) fn free(self) -> Option<Duration> {
        let state = Arc::into_inner(Arc::into_inner(self.applied)?.view)?;
        let begun = Instant::now();
        drop(state);
        Some(begun.elapsed())
    }
}

/// What a reader does about a view that is closed.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum IfClosed {
    /// The reader waits for the next view. Readers that overlap would otherwise never leave the state to the applier.
    Wait,
    /// The reader takes the view all the same, because waiting would block a thread that the view's holder may need.
    Take,
}

/// Hands views of type `V` to readers, and withdraws them.
pub(crate) struct MemoryViews<V> {
    readers: Mutex<Readers<V>>,
    /// Whether `Readers::waiting` has a reader. The applier looks at this before each entry, so it is outside the lock.
    wanted: AtomicBool,
}

struct Readers<V> {
    newest: Option<View<V>>,
    /// The summary of the last view, which outlasts it. Its index never falls.
    summary: Summary,
    waiting: Vec<Reader<Applied<V>>>,
    /// The applier waits for the readers of `newest`.
    closed: bool,
    /// No reader has come since the last [offer](MemoryViews::is_offer_due).
    unread: bool,
    /// The applier has a thread of its own, so that a reader can wait for a rebuild.
    has_applier: bool,
    failure: Option<Failure<V>>,
}

/// The state machine has panicked, and its state makes no more views.
struct Failure<V> {
    why: ViewError,
    is_rebuilding: bool,
    /// What is left if no whole state can be had.
    last_resort: Option<Arc<Applied<V>>>,
}

impl<V> Failure<V> {
    fn new(why: &ApplyError) -> Self {
        Self { why: ViewError::Lost(why.to_string()), is_rebuilding: true, last_resort: None }
    }
}

impl<V> Readers<V> {
    fn at_least(&self, index: LogIndex) -> Option<&View<V>> {
        self.newest.as_ref().filter(|view| view.index() >= index)
    }

    /// Returns the previous view. It may be the last of a large state, so drop it without the lock.
    fn replace(&mut self, view: View<V>) -> Option<View<V>> {
        debug_assert!(view.index() >= self.summary.id.index, "views never go back");
        self.summary = view.applied.summary();
        self.newest.replace(view)
    }
}

impl<V> MemoryViews<V> {
    pub(crate) fn new(view: View<V>) -> Self {
        let readers = Readers {
            summary: view.applied.summary(),
            // An offer may cost a copy, which is wasted on a node that has no readers.
            unread: !view.is_detached,
            newest: Some(view),
            waiting: Vec::new(),
            closed: false,
            has_applier: false,
            failure: None,
        };
        Self { readers: Mutex::new(readers), wanted: AtomicBool::new(false) }
    }

    fn readers(&self) -> MutexGuard<'_, Readers<V>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a view of entry `index` at least, or lets `reader` wait for one.
    ///
    /// `make` returns `None` while the applier holds the state. It runs under the lock that [`serve`](Self::serve)
    /// takes, so the applier cannot miss the reader.
    pub(crate) fn request(
        &self,
        index: LogIndex,
        if_closed: IfClosed,
        make: impl FnOnce() -> Option<Result<View<V>, ViewError>>,
        reader: impl FnOnce() -> Reader<Applied<V>>,
    ) -> Option<Opened<Applied<V>>> {
        let mut readers = self.readers();
        readers.unread = false;
        match (readers.at_least(index), &readers.failure) {
            (Some(view), _) if if_closed == IfClosed::Take || !readers.closed => {
                return Some(Ok(Arc::clone(&view.applied)));
            }
            (None, Some(failure)) if !failure.is_rebuilding || !readers.has_applier => {
                return Some(Err(failure.why.clone()));
            }
            (None, None) => match make() {
                Some(Ok(view)) => {
                    let applied = Arc::clone(&view.applied);
                    let _older = readers.replace(view);
                    drop(readers);
                    return Some(Ok(applied));
                }
                Some(Err(why)) => {
                    if let ViewError::Apply(panic) = &why {
                        readers.failure = Some(Failure::new(panic));
                    }
                    return Some(Err(why));
                }
                None => {}
            },
            // The view is closed, or the state is being rebuilt.
            _ => {}
        }

        reader().join(&mut readers.waiting);
        self.wanted.store(true, Ordering::Relaxed);
        None
    }

    /// Whether a [`request`](Self::request) for entry `index` would get this view at once.
    #[cfg(feature = "grpc")]
    pub(crate) fn is_current(&self, index: LogIndex, view: &Applied<V>) -> bool {
        let readers = self.readers();
        let is_same = |newest: &View<V>| std::ptr::eq(&*newest.applied, view);
        !readers.closed && readers.at_least(index).is_some_and(is_same)
    }

    /// Whether a reader waits. One that has just come may be missed.
    #[inline]
    pub(crate) fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::Relaxed)
    }

    /// The number of readers that wait, exactly.
    pub(crate) fn waiting(&self) -> usize {
        let readers = self.readers();
        readers.waiting.iter().filter(|reader| !reader.has_left()).count()
    }

    /// Gives the view to the readers that wait, and to later ones. Returns the previous view.
    pub(crate) fn serve(&self, view: View<V>) -> Option<View<V>> {
        let answer = Ok(Arc::clone(&view.applied));
        let mut readers = self.readers();
        let older = readers.replace(view);
        self.answer(readers, &answer);
        older
    }

    fn answer(&self, mut readers: MutexGuard<'_, Readers<V>>, answer: &Opened<Applied<V>>) {
        let waiting = std::mem::take(&mut readers.waiting);
        self.wanted.store(false, Ordering::Relaxed);
        drop(readers);
        for reader in waiting {
            reader.answer(answer.clone());
        }
    }

    /// Whether to make a view before a reader asks: not if the last such view went unread,
    /// or if it would cause a costly copy.
    pub(crate) fn is_offer_due(&self, is_copy_cheap: bool) -> bool {
        let mut readers = self.readers();
        let is_detached = readers.newest.as_ref().is_some_and(|view| view.is_detached);
        (is_detached || is_copy_cheap) && !std::mem::replace(&mut readers.unread, true)
    }

    /// Gives the view its `treatment` before the next command. To await readers, it calls `wait` until they are done or
    /// that returns `false`.
    pub(crate) fn withdraw(&self, treatment: Treatment, mut wait: impl FnMut() -> bool) -> Withdrawal {
        let mut readers = self.readers();
        if readers.newest.as_ref().is_none_or(|view| view.is_detached) {
            return Withdrawal::NotNeeded;
        }
        if treatment == Treatment::Keep {
            return Withdrawal::Kept;
        }

        let mut waits = treatment == Treatment::Await;
        while waits && readers.newest.as_ref().is_some_and(View::is_held) {
            readers.closed = true;
            drop(readers);
            waits = wait();
            readers = self.readers();
        }
        readers.closed = false;

        let held = readers.newest.as_ref().filter(|view| view.is_held());
        let withdrawal = held.map_or(Withdrawal::Returned, |_| Withdrawal::Held);
        if let (Some(view), Treatment::Await) = (held, treatment) {
            // The copy cannot be avoided, so it serves all readers until the next commands are answered.
            let answer = Ok(Arc::clone(&view.applied));
            self.answer(readers, &answer);
        } else {
            let _dropped_without_the_lock = readers.newest.take();
            drop(readers);
        }
        withdrawal
    }

    /// Takes a view that is older than entry `index`, so that its copy of the state ends with its last reader.
    pub(crate) fn retire(&self, index: LogIndex) -> Option<View<V>> {
        let mut readers = self.readers();
        // After a failure, the view may be all that is left.
        let is_sound = readers.failure.is_none();
        readers.newest.take_if(|view| is_sound && view.index() < index && !view.is_detached)
    }

    /// The summary of the last view. It waits for a reader that makes a view.
    pub(crate) fn summary(&self) -> Summary {
        self.readers().summary
    }

    /// The summary of entry `index` or a later one, if that needs no wait.
    pub(crate) fn try_summary(&self, index: LogIndex) -> Option<Summary> {
        let summary = self.readers.try_lock().ok()?.summary;
        Some(summary).filter(|summary| summary.id.index >= index)
    }

    pub(crate) fn set_has_applier(&self, has_applier: bool) {
        self.readers().has_applier = has_applier;
    }

    /// The state machine has panicked. Unless there is a view of entry `index`, readers wait for
    /// [`end_rebuild`](Self::end_rebuild).
    pub(crate) fn fail(&self, index: LogIndex, why: &ApplyError) {
        let mut readers = self.readers();
        if let Some(view) = readers.at_least(index) {
            let answer = Ok(Arc::clone(&view.applied));
            return self.answer(readers, &answer);
        }
        readers.failure.get_or_insert_with(|| Failure::new(why));
    }

    pub(crate) fn is_rebuilding(&self) -> bool {
        self.readers().failure.as_ref().is_some_and(|failure| failure.is_rebuilding)
    }

    /// Answers the readers of entry `index` with the `rebuilt` view, or with an error if that is older. A view that is
    /// older than the last one is never served. `last_resort` is used if no other view is left.
    pub(crate) fn end_rebuild(&self, index: LogIndex, rebuilt: Option<View<V>>, last_resort: Option<View<V>>) {
        let mut readers = self.readers();
        let served = readers.summary.id.index;
        if let Some(view) = rebuilt.filter(|view| view.index() >= served) {
            readers.replace(view);
        }

        let is_lost = readers.newest.is_none();
        let current = readers.at_least(index).map(|view| Arc::clone(&view.applied));
        let Some(failure) = &mut readers.failure else {
            return;
        };

        failure.is_rebuilding = false;
        if is_lost {
            failure.last_resort = last_resort.map(|view| view.applied);
        }
        let answer = current.ok_or_else(|| failure.why.clone());
        self.answer(readers, &answer);
    }

    /// The newest view that is left after a failure.
    pub(crate) fn older(&self) -> Option<Arc<Applied<V>>> {
        let readers = self.readers();
        let newest = readers.newest.as_ref().map(|view| Arc::clone(&view.applied));
        newest.or_else(|| readers.failure.as_ref()?.last_resort.clone())
    }
}
