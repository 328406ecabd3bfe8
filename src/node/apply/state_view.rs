//! The state as the applier changes it, and as readers see it.
//!
//! Views of a [state in memory](super::memory_views) and of a
//! [store on disk](super::store_views) follow different rules.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::{Arc, mpsc};

use tokio::sync::oneshot;

use super::applied::{Applied, Summary};
use super::applied_index::AppliedIndex;
use super::memory_views::{IfClosed, MemoryViews, View};
use super::replica_error::{ApplyError, ViewError};
use super::replica_state::ReplicaState;
use super::store_views::{Opened, Reader, StoreViews};
use super::sync::{Mutex, MutexGuard, PoisonError, TryLockError};
use crate::node::panics::panic_text;
use crate::state_machine::StateMachine;
use crate::types::{LogId, LogIndex, Micros};

/// The state and the entry that it reflects.
pub(crate) struct CurrentState<S: StateMachine> {
    pub(crate) state: ReplicaState<S>,
    /// The last entry applied.
    pub(crate) at: LogId,
    /// The log time of that entry, in microseconds.
    pub(crate) time_us: Micros,
    /// Readers must not see it: it may be incomplete, or the log does not start at it yet.
    pub(crate) hidden: bool,
}

impl<S: StateMachine> CurrentState<S> {
    fn summary(&self) -> Summary {
        Summary { id: self.at, time_us: self.time_us, digest: self.state.digest() }
    }

    /// Makes a view of a state in memory. Panics if the state machine does.
    pub(super) fn view(&self) -> View<S::View> {
        View::new(self.with_index(self.state.machine.view()))
    }

    /// Makes a view of a state in memory, unless the state machine panics.
    pub(super) fn try_view(&self) -> Result<View<S::View>, ApplyError> {
        catch_unwind(AssertUnwindSafe(|| self.view())).map_err(|panic| failed_after(self.at.index, &panic))
    }

    /// Opens a view of a store. If that fails, only this reader is refused: a shortage of file descriptors, for
    /// example, must not end the replica.
    fn open_view(&self) -> Opened<Applied<S::View>> {
        let opened = if self.hidden {
            Ok(Err("its state is incomplete".into()))
        } else {
            catch_unwind(AssertUnwindSafe(|| (S::INTERNALS.open_view)(&self.state.machine)))
        };
        match opened.unwrap_or_else(|panic| Err(panic_text(&panic).into())) {
            Ok(view) => Ok(self.with_index(view)),
            Err(why) => Err(ViewError::Store(why.to_string())),
        }
    }

    fn with_index(&self, view: Arc<S::View>) -> Arc<Applied<S::View>> {
        Arc::new(Applied {
            id: self.at,
            time_us: self.time_us,
            digest: self.state.digest(),
            state_digest: self.state.machine.digest(),
            view,
        })
    }
}

/// The readers of a state.
enum Readers<V> {
    Memory(MemoryViews<V>),
    /// With the summary of the state after the last transaction.
    Store(StoreViews<Applied<V>>, Mutex<Summary>),
}

/// Shares the state between the applier and its readers.
pub(crate) struct StateView<S: StateMachine> {
    /// Locked by the applier during a piece of work.
    current: Mutex<CurrentState<S>>,
    readers: Readers<S::View>,
    /// Readers see this entry at least.
    pub(crate) reached: AppliedIndex,
}

fn lock<T>(mutex: &Mutex<T>) -> MutexGuard<'_, T> {
    mutex.lock().unwrap_or_else(PoisonError::into_inner)
}

impl<S: StateMachine> StateView<S> {
    /// `at` and `time_us`: the entry that the state reflects, and its log time.
    pub(crate) fn new(state: ReplicaState<S>, (at, time_us): (LogId, Micros)) -> Self {
        let current = CurrentState { state, at, time_us, hidden: false };
        let readers = if S::INTERNALS.on_disk {
            let summary = Mutex::new(current.summary());
            Readers::Store(StoreViews::new(S::INTERNALS.shares_views), summary)
        } else {
            Readers::Memory(MemoryViews::new(current.view()))
        };
        Self { readers, current: Mutex::new(current), reached: AppliedIndex::new(at.index, time_us) }
    }

    /// The readers of a state in memory.
    #[inline]
    pub(super) fn memory_views(&self) -> Option<&MemoryViews<S::View>> {
        match &self.readers {
            Readers::Memory(views) => Some(views),
            Readers::Store(..) => None,
        }
    }

    /// Locks the state, for the applier. Call [`release`](Self::release) afterwards.
    pub(crate) fn current(&self) -> MutexGuard<'_, CurrentState<S>> {
        lock(&self.current)
    }

    /// The number of readers that wait for a view.
    pub(crate) fn waiting(&self) -> usize {
        match &self.readers {
            Readers::Memory(views) => views.waiting(),
            Readers::Store(views, _) => views.waiting(),
        }
    }

    /// Whether a reader waits for a view of a state in memory.
    #[inline]
    pub(crate) fn is_wanted(&self) -> bool {
        self.memory_views().is_some_and(MemoryViews::is_wanted)
    }

    /// Publishes a view of a state in memory, or opens views of a store for the readers that wait. Panics if a state
    /// machine in memory does.
    pub(crate) fn update(&self, current: &CurrentState<S>) {
        match &self.readers {
            Readers::Memory(_) if current.hidden => {}
            Readers::Memory(views) => drop(views.serve(current.view())),
            Readers::Store(views, summary) => {
                *lock(summary) = current.summary();
                views.keep(None);
                views.serve(|| current.open_view());
            }
        }
    }

    /// Makes readers see this state until the next [`update`](Self::update), while a snapshot replaces it.
    pub(crate) fn keep(&self, current: &CurrentState<S>) {
        let Readers::Store(views, _) = &self.readers else {
            return self.update(current);
        };
        let opened = current.open_view();
        views.keep(opened.clone().ok());
        views.serve(|| opened.clone());
    }

    /// Makes the readers of a store wait until the next [`update`](Self::update), while a snapshot replaces it.
    pub(crate) fn suspend_readers(&self) {
        if let Readers::Store(views, _) = &self.readers {
            views.suspend();
        }
    }

    /// No update will end the wait of suspended readers, so the next [`release`](Self::release) refuses them.
    pub(crate) fn resume_readers(&self) {
        if let Readers::Store(views, _) = &self.readers {
            views.resume();
        }
    }

    /// The applier has unlocked the state, and serves the readers that found it locked. Returns the error if a state
    /// machine in memory panics.
    pub(crate) fn release(&self) -> Option<ApplyError> {
        match &self.readers {
            Readers::Store(views, _) => views.serve(|| self.current().open_view()),
            Readers::Memory(views) if views.waiting() > 0 => {
                let mut current = self.current();
                match (!current.hidden).then(|| current.try_view())? {
                    Ok(view) => drop(views.serve(view)),
                    Err(why) => {
                        current.hidden = true;
                        self.fail(&why);
                        return Some(why);
                    }
                }
            }
            Readers::Memory(_) => {}
        }
        None
    }

    /// The state is hidden for good. If it is in memory, its readers need a rebuilt one.
    pub(crate) fn fail(&self, why: &ApplyError) {
        self.resume_readers();
        if let Some(views) = self.memory_views() {
            views.fail(self.index(), why);
        }
    }

    /// Whether readers wait for [`end_rebuild`](Self::end_rebuild).
    pub(crate) fn is_rebuilding(&self) -> bool {
        self.memory_views().is_some_and(MemoryViews::is_rebuilding)
    }

    /// Gives readers the `rebuilt` view. If no whole state is left, [`older`](Self::older) returns the `last_resort`.
    pub(super) fn end_rebuild(&self, rebuilt: Option<View<S::View>>, last_resort: Option<View<S::View>>) {
        if let Some(views) = self.memory_views() {
            views.end_rebuild(self.index(), rebuilt, last_resort);
        }
    }

    /// The newest view that is left of a state in memory whose reads fail.
    pub(crate) fn older(&self) -> Option<Arc<Applied<S::View>>> {
        self.memory_views()?.older()
    }

    /// The lowest index that [`applied`](Self::applied) returns.
    pub(crate) fn index(&self) -> LogIndex {
        self.reached.get()
    }

    /// The summary of the latest view if no entry was applied since. Never waits, not even for a state machine that
    /// hangs.
    pub(crate) fn latest(&self) -> Option<Summary> {
        match &self.readers {
            Readers::Memory(views) => views.try_summary(self.index()),
            Readers::Store(_, summary) => Some(*lock(summary)),
        }
    }

    /// The summary of the latest view, however old that is.
    pub(crate) fn last_summary(&self) -> Summary {
        match &self.readers {
            Readers::Memory(views) => views.summary(),
            Readers::Store(_, summary) => *lock(summary),
        }
    }

    /// The state at the last entry applied, or a later one. If there is no view of it, waits for the next view, or
    /// for the transaction or sync of a store.
    ///
    /// # Errors
    /// If a store on disk cannot open a view, or the state machine has panicked and this state cannot be had.
    pub(crate) fn applied(&self) -> Opened<Applied<S::View>> {
        self.block_for_view(IfClosed::Wait)
    }

    /// As [`applied`](Self::applied), on a thread that other readers may need in order to drop their views, such as a
    /// runtime's worker. It does not wait while the applier waits for those.
    pub(crate) fn applied_on_shared_thread(&self) -> Opened<Applied<S::View>> {
        self.block_for_view(IfClosed::Take)
    }

    fn block_for_view(&self, if_closed: IfClosed) -> Opened<Applied<S::View>> {
        let mut answer = None;
        let at_once = self.request(if_closed, || {
            let (reply, receiver) = mpsc::channel();
            answer = Some(receiver);
            Reader::Thread(reply)
        });
        let opened = at_once.or_else(|| answer?.recv().ok());
        opened.unwrap_or(Err(ViewError::Ended))
    }

    /// As [`applied`](Self::applied), without blocking a thread.
    pub(crate) async fn applied_async(&self) -> Opened<Applied<S::View>> {
        let mut answer = None;
        let at_once = self.request(IfClosed::Wait, || {
            let (reply, receiver) = oneshot::channel();
            answer = Some(receiver);
            Reader::Task(reply)
        });
        let opened = match answer {
            Some(answer) => answer.await.ok(),
            None => at_once,
        };
        opened.unwrap_or(Err(ViewError::Ended))
    }

    /// Asks for what [`applied`](Self::applied) returns, and leaves the wait to the caller.
    pub(crate) fn applied_later(&self) -> oneshot::Receiver<Opened<Applied<S::View>>> {
        self.ask_for_view(IfClosed::Wait)
    }

    /// As [`applied_later`](Self::applied_later), for a caller that blocks a
    /// [shared thread](Self::applied_on_shared_thread) meanwhile.
    pub(crate) fn applied_later_on_shared_thread(&self) -> oneshot::Receiver<Opened<Applied<S::View>>> {
        self.ask_for_view(IfClosed::Take)
    }

    fn ask_for_view(&self, if_closed: IfClosed) -> oneshot::Receiver<Opened<Applied<S::View>>> {
        let (reply, answer) = oneshot::channel();
        let mut reply = Some(Reader::Task(reply));
        let mut reader = || reply.take().expect("a request is answered in one way");
        if let Some(opened) = self.request(if_closed, &mut reader) {
            reader().answer(opened);
        }
        answer
    }

    /// Whether the holder of this view may use it for a new read, since no later view is due or was handed out.
    #[cfg(feature = "grpc")]
    pub(crate) fn is_current(&self, view: &Applied<S::View>) -> bool {
        let wanted = self.index();
        match &self.readers {
            Readers::Memory(views) => views.is_current(wanted, view),
            Readers::Store(views, _) => view.id.index >= wanted && views.is_shared(view),
        }
    }

    /// Returns the view, or has it sent to `reader`.
    fn request(
        &self,
        if_closed: IfClosed,
        reader: impl FnOnce() -> Reader<Applied<S::View>>,
    ) -> Option<Opened<Applied<S::View>>> {
        let wanted = self.index();
        let views = match &self.readers {
            Readers::Memory(views) => views,
            Readers::Store(views, _) => {
                let open = || Some(self.try_current()?.open_view());
                views.request(reader(), |view| view.id.index >= wanted, open);
                return None;
            }
        };

        let make = || {
            let mut current = self.try_current()?;
            if current.hidden {
                return Some(Err(ViewError::Lost("it is incomplete".into())));
            }
            let view = current.try_view();
            current.hidden = view.is_err();
            Some(view.map_err(ViewError::Apply))
        };
        views.request(wanted, if_closed, make, reader)
    }

    /// The state, unless the applier holds it.
    fn try_current(&self) -> Option<MutexGuard<'_, CurrentState<S>>> {
        match self.current.try_lock() {
            Ok(current) => Some(current),
            Err(TryLockError::Poisoned(current)) => Some(current.into_inner()),
            Err(TryLockError::WouldBlock) => None,
        }
    }
}

/// The error for a state machine that panicked between two entries.
pub(super) fn failed_after(index: LogIndex, panic: &Box<dyn std::any::Any + Send>) -> ApplyError {
    let why = panic_text(panic);
    ApplyError::Panicked { after: index, why }
}
