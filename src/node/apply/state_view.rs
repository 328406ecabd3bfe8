//! The state as the applier changes it, and as readers see it.
//!
//! A view shares its nodes with the state; the applier copies each node that it changes while a view holds it, which
//! costs more than the change. So views are made on demand and not after every batch. A store on disk has its own
//! [reasons and rules](super::store_views).

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::pin::pin;
use std::sync::atomic::AtomicBool;
use std::sync::{Arc, mpsc};

use tokio::sync::oneshot;

use super::applied_index::{AppliedIndex, Waiting};
use super::replica_error::{ApplyError, ViewError};
use super::replica_state::ReplicaState;
use super::store_views::{Opened, Reader, StoreViews};
use super::sync::{
    AtomicUsize, Condvar, Mutex, MutexGuard, Notify, Ordering, PoisonError, TryLockError, fence,
};
use crate::node::panics::panic_text;
use crate::state_machine::StateMachine;
use crate::types::{LogId, LogIndex, Micros};

/// The state at one applied index. It does not change while it is held.
#[derive(Debug)]
pub struct Applied<V> {
    /// The last entry applied.
    pub id: LogId,
    /// The log time of that entry, in microseconds.
    pub time_us: Micros,
    /// Digest of the state and the client sessions; equal on all nodes at the same index.
    pub digest: u128,
    /// Digest of the state alone, as in a backup.
    pub state_digest: u128,
    /// The state.
    pub view: Arc<V>,
}

/// Identifies an applied state.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Summary {
    pub(crate) id: LogId,
    pub(crate) time_us: Micros,
    pub(crate) digest: u128,
}

impl<V> Applied<V> {
    pub(crate) fn summary(&self) -> Summary {
        Summary {
            id: self.id,
            time_us: self.time_us,
            digest: self.digest,
        }
    }
}

type View<S> = Arc<Applied<<S as StateMachine>::View>>;
type Views<S> = StoreViews<Applied<<S as StateMachine>::View>>;

/// A view, or the reason why there is none. If a state machine in memory panicked while it made one, the error also
/// has the previous view.
pub(crate) type ViewResult<V> = Result<Arc<Applied<V>>, (Option<Arc<Applied<V>>>, ViewError)>;

/// The state and the entry that it reflects.
pub(crate) struct CurrentState<S: StateMachine> {
    pub(crate) state: ReplicaState<S>,
    /// The last entry applied.
    pub(crate) at: LogId,
    /// The log time of that entry, in microseconds.
    pub(crate) time_us: Micros,
    /// Readers must not see it: it is incomplete, or the log does not start at it yet.
    pub(crate) hidden: bool,
}

impl<S: StateMachine> CurrentState<S> {
    fn summary(&self) -> Summary {
        Summary {
            id: self.at,
            time_us: self.time_us,
            digest: self.state.digest(),
        }
    }

    fn view(&self) -> View<S> {
        self.with_index(self.state.machine.view())
    }

    /// Opens a view of a store. If that fails, only this reader is refused: a shortage of file descriptors, for
    /// example, must not end the replica.
    fn open_view(&self) -> Opened<Applied<S::View>> {
        let opened = if self.hidden {
            Ok(Err("its state is incomplete".into()))
        } else {
            catch_unwind(AssertUnwindSafe(|| self.state.machine.open_view()))
        };
        match opened.unwrap_or_else(|panic| Err(panic_text(&panic).into())) {
            Ok(view) => Ok(self.with_index(view)),
            Err(why) => Err(ViewError::Store(why.to_string())),
        }
    }

    fn with_index(&self, view: Arc<S::View>) -> View<S> {
        Arc::new(Applied {
            id: self.at,
            time_us: self.time_us,
            digest: self.state.digest(),
            state_digest: self.state.machine.digest(),
            view,
        })
    }
}

/// Shares the state between the applier and its readers.
pub(crate) struct StateView<S: StateMachine> {
    /// Locked by the applier during a piece of work.
    current: Mutex<CurrentState<S>>,
    /// The newest view of a state in memory.
    latest: Mutex<Option<View<S>>>,
    /// No reader has come since the last [offer](Self::offer). It is only a hint, and orders nothing.
    unread: AtomicBool,
    /// The readers of a store, and the summary of its state after the last transaction.
    store: Option<(Views<S>, Mutex<Summary>)>,
    /// There is a newer view, or the state is free to make one.
    changed: Condvar,
    /// Wakes readers that are tasks, as `changed` wakes threads.
    changed_for_tasks: Notify,
    /// Readers that wait for that.
    waiting: AtomicUsize,
    /// Readers see this entry at least.
    pub(crate) reached: AppliedIndex,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: StateMachine> StateView<S> {
    /// `at` and `time_us`: the entry that the state reflects, and its log time.
    pub(crate) fn new(state: ReplicaState<S>, (at, time_us): (LogId, Micros)) -> Self {
        let current = CurrentState {
            state,
            at,
            time_us,
            hidden: false,
        };
        let store = || {
            (
                StoreViews::new(S::SHARES_VIEWS),
                Mutex::new(current.summary()),
            )
        };
        Self {
            latest: Mutex::new((!S::ON_DISK).then(|| current.view())),
            unread: AtomicBool::new(false),
            store: S::ON_DISK.then(store),
            current: Mutex::new(current),
            changed: Condvar::new(),
            changed_for_tasks: Notify::new(),
            waiting: AtomicUsize::new(0),
            reached: AppliedIndex::new(at.index, time_us),
        }
    }

    /// Locks the state, for the applier. Call [`release`](Self::release) afterwards.
    pub(crate) fn current(&self) -> MutexGuard<'_, CurrentState<S>> {
        lock(&self.current)
    }

    pub(crate) fn waiting(&self) -> usize {
        let for_store = self.store.as_ref().map_or(0, |(views, _)| views.waiting());
        self.waiting.load(Ordering::Relaxed) + for_store
    }

    /// Whether a reader waits for a view, of whichever entry.
    pub(crate) fn is_wanted(&self) -> bool {
        self.waiting.load(Ordering::Relaxed) > 0
    }

    /// Publishes a view of a state in memory, or opens views of a store for the readers that wait. Panics if a state
    /// machine in memory does.
    pub(crate) fn update(&self, current: &CurrentState<S>) {
        if let Some((views, summary)) = &self.store {
            *lock(summary) = current.summary();
            views.keep(None);
            return views.serve(|| current.open_view());
        }
        *lock(&self.latest) = Some(current.view());
        if self.is_wanted() {
            self.wake();
        }
    }

    /// Makes a view before a reader asks, unless the last such view went unread. The copy that a view forces may be
    /// all that makes commands slow, and then each view would cause the next.
    pub(crate) fn offer(&self, current: &CurrentState<S>) {
        if S::ON_DISK || self.is_wanted() || !self.unread.swap(true, Ordering::Relaxed) {
            self.update(current);
        }
    }

    /// Makes readers see this state until the next [`update`](Self::update), while a snapshot replaces it.
    pub(crate) fn keep(&self, current: &CurrentState<S>) {
        let Some((views, _)) = &self.store else {
            return self.update(current);
        };
        let opened = current.open_view();
        views.keep(opened.clone().ok());
        views.serve(|| opened.clone());
    }

    fn wake(&self) {
        self.changed.notify_all();
        self.changed_for_tasks.notify_waiters();
    }

    /// The applier has unlocked the state: a reader that found it locked may make a view.
    pub(crate) fn release(&self) {
        if let Some((views, _)) = &self.store {
            return views.serve(|| self.current().open_view());
        }
        // Either this sees the reader, or the reader sees that the state is unlocked.
        fence(Ordering::SeqCst);
        if self.is_wanted() {
            let _latest = lock(&self.latest);
            self.wake();
        }
    }

    /// The lowest index that [`applied`](Self::applied) returns.
    pub(crate) fn index(&self) -> LogIndex {
        self.reached.get()
    }

    /// The summary of the latest view if no entry was applied since. Never waits, not even for a state machine that
    /// hangs.
    pub(crate) fn latest(&self) -> Option<Summary> {
        if let Some((_, summary)) = &self.store {
            return Some(*lock(summary));
        }
        let wanted = self.index();
        let latest = self.latest.try_lock().ok()?.as_ref()?.summary();
        Some(latest).filter(|latest| latest.id.index >= wanted)
    }

    /// The state at the last entry applied, or a later one. If there is no view of it yet, waits for the command that is
    /// being applied at most, or for the transaction or sync of a store.
    ///
    /// # Errors
    /// See [`ViewResult`].
    pub(crate) fn applied(&self) -> ViewResult<S::View> {
        if let Some((views, _)) = &self.store {
            let (reply, answer) = mpsc::channel();
            self.request(views, Reader::Thread(reply));
            let opened = answer.recv().unwrap_or_else(|_| Err(ViewError::Ended));
            return opened.map_err(|why| (None, why));
        }
        let wanted = self.index();
        let mut latest = lock(&self.latest);
        if let Some(view) = self.try_view(&mut latest, wanted) {
            return view;
        }
        let _waiting = Waiting::announce(&self.waiting);
        loop {
            if let Some(view) = self.try_view(&mut latest, wanted) {
                return view;
            }
            let waited = self.changed.wait(latest);
            latest = waited.unwrap_or_else(PoisonError::into_inner);
        }
    }

    /// Returns the applied state without blocking a thread.
    ///
    /// # Errors
    /// If a store on disk cannot open a view.
    pub(crate) async fn applied_async(&self) -> ViewResult<S::View> {
        if let Some((views, _)) = &self.store {
            let (reply, answer) = oneshot::channel();
            self.request(views, Reader::Task(reply));
            let opened = answer.await.unwrap_or_else(|_| Err(ViewError::Ended));
            return opened.map_err(|why| (None, why));
        }
        let wanted = self.index();
        if let Some(view) = self.try_view(&mut lock(&self.latest), wanted) {
            return view;
        }
        let _waiting = Waiting::announce(&self.waiting);
        loop {
            let mut changed = pin!(self.changed_for_tasks.notified());
            changed.as_mut().enable();
            if let Some(view) = self.try_view(&mut lock(&self.latest), wanted) {
                return view;
            }
            changed.await;
        }
    }

    fn request(&self, views: &Views<S>, reader: Reader<Applied<S::View>>) {
        let wanted = self.index();
        let open = || Some(self.try_current()?.open_view());
        views.request(reader, |view| view.id.index >= wanted, open);
    }

    /// The state, unless the applier holds it.
    fn try_current(&self) -> Option<MutexGuard<'_, CurrentState<S>>> {
        match self.current.try_lock() {
            Ok(current) => Some(current),
            Err(TryLockError::Poisoned(current)) => Some(current.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }

    /// A view of entry `wanted` at least; `None` if it has to be made and the applier holds the state.
    fn try_view(
        &self,
        latest: &mut Option<View<S>>,
        wanted: LogIndex,
    ) -> Option<ViewResult<S::View>> {
        let latest = latest.as_mut().expect("a state in memory has a view");
        self.unread.store(false, Ordering::Relaxed);
        if latest.id.index < wanted {
            let mut current = self.try_current()?;
            if !current.hidden {
                match catch_unwind(AssertUnwindSafe(|| current.view())) {
                    Ok(view) => *latest = view,
                    Err(panic) => {
                        current.hidden = true;
                        let why = failed_after(current.at.index, &panic);
                        return Some(Err((Some(Arc::clone(latest)), why.into())));
                    }
                }
            }
        }
        Some(Ok(Arc::clone(latest)))
    }
}

/// The error for a state machine that panicked between two entries.
pub(super) fn failed_after(index: LogIndex, panic: &Box<dyn std::any::Any + Send>) -> ApplyError {
    let why = panic_text(panic);
    ApplyError::Panicked { after: index, why }
}
