//! Commands and readers take turns at a state in memory.
//!
//! A command must copy whatever a view still shares with the state, which for a std collection is all of it. So views are
//! made on demand, and the applier takes the view back before it goes on. [`Patience`](super::patience::Patience) decides
//! how long it waits for that.

use std::sync::Arc;
use std::time::Duration;

use super::applied::{Applied, Summary};
use super::patience::{Patience, TakenBack};
use super::replica_error::{ApplyError, ViewError};
use super::store_views::{Opened, Reader};
use super::sync::{AtomicBool, Mutex, MutexGuard, Ordering, PoisonError};
use crate::types::LogIndex;

/// A view that the state machine has just made.
pub(crate) struct View<V> {
    applied: Arc<Applied<V>>,
    /// The references to the state machine's `Arc` that are no reader's.
    owners: usize,
    /// How long it took to make.
    took: Duration,
    /// It stays until it is out of date.
    kept: bool,
}

impl<V> View<V> {
    pub(crate) fn new(applied: Arc<Applied<V>>, took: Duration) -> Self {
        let owners = Arc::strong_count(&applied.view);
        Self {
            applied,
            owners,
            took,
            kept: false,
        }
    }

    /// Keeps the view for readers that may come during the next commands.
    pub(crate) fn kept(self) -> Self {
        Self { kept: true, ..self }
    }

    /// Whether the state machine has built it, so that its count does not tell what a command would copy. Such a view
    /// stays until the next one, which the state machine may fail to build.
    fn is_built(&self) -> bool {
        self.owners == 1
    }

    fn index(&self) -> LogIndex {
        self.applied.id.index
    }

    /// This is only a hint. A wrong answer costs a copy or a wait, and changes no view.
    fn is_held(&self) -> bool {
        Arc::strong_count(&self.applied) > 1 || Arc::strong_count(&self.applied.view) > self.owners
    }

    /// Whether neither a reader nor the state machine shares it.
    fn is_last(&self) -> bool {
        Arc::strong_count(&self.applied) == 1 && Arc::strong_count(&self.applied.view) == 1
    }
}

/// Hands views of type `V` to readers, and takes them back.
pub(crate) struct Turns<V> {
    readers: Mutex<Readers<V>>,
    /// A reader waits. The applier looks at this before each entry, so it is outside the lock.
    wanted: AtomicBool,
}

struct Readers<V> {
    newest: Option<View<V>>,
    /// The summary of the last view, which outlasts it.
    summary: Summary,
    waiting: Vec<Reader<Applied<V>>>,
    /// The applier waits for the view. New readers wait for their turn, or it might never get the view back.
    closed: bool,
    /// No reader has come since the last [offer](Turns::is_offer_due).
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
        Self {
            why: ViewError::Lost(why.to_string()),
            is_rebuilding: true,
            last_resort: None,
        }
    }
}

impl<V> Readers<V> {
    fn at_least(&self, index: LogIndex) -> Option<&View<V>> {
        self.newest.as_ref().filter(|view| view.index() >= index)
    }

    /// Takes a view that is older than entry `index`, unless it may be all that is left after a failure.
    fn take_outdated(&mut self, index: LogIndex) -> Option<View<V>> {
        let is_sound = self.failure.is_none();
        (self.newest).take_if(|view| is_sound && view.index() < index && !view.is_built())
    }

    /// Returns the previous view. It may be the last of a large state, so drop it without the lock.
    fn replace(&mut self, view: View<V>) -> Option<View<V>> {
        self.summary = view.applied.summary();
        self.newest.replace(view)
    }
}

impl<V> Turns<V> {
    pub(crate) fn new(view: View<V>) -> Self {
        let readers = Readers {
            summary: view.applied.summary(),
            newest: Some(view),
            waiting: Vec::new(),
            closed: false,
            unread: false,
            has_applier: false,
            failure: None,
        };
        Self {
            readers: Mutex::new(readers),
            wanted: AtomicBool::new(false),
        }
    }

    fn readers(&self) -> MutexGuard<'_, Readers<V>> {
        self.readers.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns a view of entry `index` at least, or lets `reader` wait for one.
    ///
    /// `make` returns `None` while the applier holds the state. It runs under the lock that [`serve`](Self::serve) takes,
    /// so the applier cannot miss the reader. A reader that `blocks` its thread does not wait while the applier does,
    /// since the task that holds the view may need that thread.
    pub(crate) fn request(
        &self,
        (index, blocks): (LogIndex, bool),
        make: impl FnOnce() -> Option<Result<View<V>, ViewError>>,
        reader: impl FnOnce() -> Reader<Applied<V>>,
    ) -> Option<Opened<Applied<V>>> {
        let mut readers = self.readers();
        readers.unread = false;
        match (readers.at_least(index), &readers.failure) {
            (Some(view), _) if blocks || !readers.closed => {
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
            _ => {}
        }
        reader().join(&mut readers.waiting);
        self.wanted.store(true, Ordering::Relaxed);
        None
    }

    /// Whether a reader waits. One that has just come may be missed.
    #[inline]
    pub(crate) fn is_wanted(&self) -> bool {
        self.wanted.load(Ordering::Relaxed)
    }

    /// The number of readers that wait, exactly.
    pub(crate) fn waiting(&self) -> usize {
        let readers = self.readers();
        readers.waiting.iter().filter(|it| !it.has_left()).count()
    }

    /// Gives the view to the readers that wait, and to later ones.
    pub(crate) fn serve(&self, view: View<V>) {
        let answer = Ok(Arc::clone(&view.applied));
        let mut readers = self.readers();
        let _older = readers.replace(view);
        self.answer(readers, &answer);
    }

    fn answer(&self, mut readers: MutexGuard<'_, Readers<V>>, answer: &Opened<Applied<V>>) {
        let waiting = std::mem::take(&mut readers.waiting);
        self.wanted.store(false, Ordering::Relaxed);
        drop(readers);
        for reader in waiting {
            reader.answer(answer.clone());
        }
    }

    /// Whether to make a view before a reader asks: not if the last such view went unread, or if it would cause a costly
    /// copy that taking turns avoids.
    pub(crate) fn is_offer_due(&self, patience: &Patience) -> bool {
        let mut readers = self.readers();
        let is_built = readers.newest.as_ref().is_some_and(View::is_built);
        (is_built || patience.is_copy_minor()) && !std::mem::replace(&mut readers.unread, true)
    }

    /// Drops the view before the next command, unless readers of entry `index` are better off with it. While readers hold
    /// it, `wait` is called until it returns `false`.
    pub(crate) fn take_back(
        &self,
        index: LogIndex,
        patience: &mut Patience,
        mut wait: impl FnMut(&mut Patience) -> bool,
    ) -> TakenBack {
        let mut readers = self.readers();
        let Some(view) = readers.at_least(index) else {
            let _outdated = readers.take_outdated(index);
            drop(readers);
            return TakenBack::Nothing;
        };
        if view.kept || view.is_built() || patience.is_worth_keeping(view.took) {
            return TakenBack::Kept;
        }
        let is_held = |readers: &Readers<V>| readers.newest.as_ref().is_some_and(View::is_held);
        let mut goes_on = true;
        while goes_on && is_held(&readers) {
            readers.closed = true;
            drop(readers);
            goes_on = wait(patience);
            readers = self.readers();
        }
        readers.closed = false;
        let held = readers.newest.as_ref().filter(|view| view.is_held());
        let taken = held.map_or(TakenBack::Returned, |_| TakenBack::Held);
        match held.filter(|_| !patience.is_copy_minor()) {
            // The copy cannot be avoided, so it serves all readers until the next commands are answered.
            Some(view) => {
                let answer = Ok(Arc::clone(&view.applied));
                self.answer(readers, &answer);
            }
            // A persistent collection stops copying when the last reader is done.
            None => {
                let _view = readers.newest.take();
                drop(readers);
            }
        }
        taken
    }

    /// Gives up a view that is older than entry `index`, so that its copy of the state ends with its last reader. If it
    /// has none, it is returned, since dropping it may take long.
    pub(crate) fn retire(&self, index: LogIndex) -> Option<View<V>> {
        let outdated = self.readers().take_outdated(index);
        outdated.filter(View::is_last)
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
        (self.readers().failure.as_ref()).is_some_and(|failure| failure.is_rebuilding)
    }

    /// Answers the readers of entry `index` with the `rebuilt` view, or with an error if that is older. `last_resort` is
    /// called if there is no view at all.
    pub(crate) fn end_rebuild(
        &self,
        index: LogIndex,
        rebuilt: Option<View<V>>,
        last_resort: impl FnOnce() -> Option<View<V>>,
    ) {
        let mut readers = self.readers();
        if let Some(view) = rebuilt.filter(|view| readers.at_least(view.index()).is_none()) {
            readers.replace(view);
        }
        let is_lost = readers.newest.is_none();
        let current = (readers.at_least(index)).map(|view| Arc::clone(&view.applied));
        let Some(failure) = &mut readers.failure else {
            return;
        };
        failure.is_rebuilding = false;
        failure.last_resort = is_lost.then(last_resort).flatten().map(|it| it.applied);
        let answer = current.ok_or_else(|| failure.why.clone());
        self.answer(readers, &answer);
    }

    /// The newest view that is left after a failure.
    pub(crate) fn older(&self) -> Option<Arc<Applied<V>>> {
        let readers = self.readers();
        let newest = readers.newest.as_ref().map(|it| Arc::clone(&it.applied));
        newest.or_else(|| readers.failure.as_ref()?.last_resort.clone())
    }
}
