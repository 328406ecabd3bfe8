//! Views of a store on disk, which are opened only for readers.
//!
//! An open view keeps a store from reusing space: SQLite cannot reset its WAL, and redb frees no page. So the node
//! holds no view itself. Each view is opened between two transactions, by its reader if the applier is idle, and
//! otherwise by the applier when its transaction ends.

use std::sync::{Arc, Mutex, Weak, mpsc};

use tokio::sync::oneshot;

use super::replica_error::ViewError;
use crate::concurrency::lock;

/// A view, or the reason why the store cannot open one.
pub(crate) type Opened<T> = Result<Arc<T>, ViewError>;

/// A reader that waits for the applier.
pub(crate) enum Reader<T> {
    Thread(mpsc::Sender<Opened<T>>),
    Task(oneshot::Sender<Opened<T>>),
}

impl<T> Reader<T> {
    pub(crate) fn has_left(&self) -> bool {
        matches!(self, Self::Task(reply) if reply.is_closed())
    }

    /// Adds this reader to those that wait. A state machine that hangs must not make the list grow with
    /// readers that have given up.
    pub(crate) fn join(self, waiting: &mut Vec<Self>) {
        if waiting.len() == waiting.capacity() {
            waiting.retain(|reader| !reader.has_left());
        }
        waiting.push(self);
    }

    pub(crate) fn answer(self, view: Opened<T>) {
        // A reader that has given up closes the view by this.
        match self {
            Self::Thread(reply) => drop(reply.send(view)),
            Self::Task(reply) => drop(reply.send(view)),
        }
    }
}

/// Hands views of type `T` to readers.
pub(crate) struct StoreViews<T> {
    /// Whether readers of the same state get the same view.
    shares: bool,
    readers: Mutex<Readers<T>>,
}

struct Readers<T> {
    /// The newest view, for as long as a reader holds it.
    shared: Weak<T>,
    /// The state before an import, during which the store is incomplete.
    kept: Option<Arc<T>>,
    /// An import runs without a kept view. No reader is answered while this is set.
    suspended: bool,
    waiting: Vec<Reader<T>>,
}

impl<T> StoreViews<T> {
    pub(crate) fn new(shares: bool) -> Self {
        let readers = Mutex::new(Readers { shared: Weak::new(), kept: None, suspended: false, waiting: Vec::new() });
        Self { shares, readers }
    }

    /// Answers a reader, now or when the applier calls [`serve`](Self::serve). `open` returns `None` while the
    /// applier holds the store. It runs under the lock that `serve` takes, so the applier cannot miss the reader.
    pub(crate) fn request(
        &self,
        reader: Reader<T>,
        is_recent: impl FnOnce(&Arc<T>) -> bool,
        open: impl FnOnce() -> Option<Opened<T>>,
    ) {
        let mut readers = lock(&self.readers);
        if readers.suspended {
            return reader.join(&mut readers.waiting);
        }

        let shared = || readers.shared.upgrade().filter(is_recent);
        if let Some(view) = readers.kept.clone().or_else(shared) {
            return reader.answer(Ok(view));
        }
        if let Some(opened) = open() {
            return reader.answer(self.share(&mut readers, opened));
        }

        reader.join(&mut readers.waiting);
    }

    /// Whether this is the view that readers share.
    #[cfg(feature = "grpc")]
    pub(crate) fn is_shared(&self, view: &T) -> bool {
        std::ptr::eq(lock(&self.readers).shared.as_ptr(), view)
    }

    /// Gives each waiting reader a view that `open` returns.
    pub(crate) fn serve(&self, open: impl Fn() -> Opened<T>) {
        let mut readers = lock(&self.readers);
        if readers.suspended {
            return;
        }

        let mut common = readers.kept.clone().map(Ok);
        for reader in std::mem::take(&mut readers.waiting) {
            if reader.has_left() {
                continue;
            }
            let opened = match &common {
                Some(common) => common.clone(),
                None => self.share(&mut readers, open()),
            };
            if self.shares {
                common = Some(opened.clone());
            }
            reader.answer(opened);
        }
    }

    /// Sets the view that all readers get during an import, or ends that with `None`.
    pub(crate) fn keep(&self, view: Option<Arc<T>>) {
        let mut readers = lock(&self.readers);
        readers.kept = view;
        readers.suspended = false;
    }

    /// Makes readers wait until [`keep`](Self::keep) or [`resume`](Self::resume), so that their views close.
    pub(crate) fn suspend(&self) {
        let mut readers = lock(&self.readers);
        readers.shared = Weak::new();
        readers.suspended = true;
    }

    /// Lets the next [`serve`](Self::serve) answer the readers again.
    pub(crate) fn resume(&self) {
        lock(&self.readers).suspended = false;
    }

    /// The number of readers that wait.
    pub(crate) fn waiting(&self) -> usize {
        let readers = lock(&self.readers);
        readers.waiting.iter().filter(|reader| !reader.has_left()).count()
    }

    fn share(&self, readers: &mut Readers<T>, opened: Opened<T>) -> Opened<T> {
        if let (Ok(view), true) = (&opened, self.shares) {
            readers.shared = Arc::downgrade(view);
        }
        opened
    }
}
