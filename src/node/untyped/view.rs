//! The state of a running node, as its readers see it.

use std::any::Any;
#[cfg(feature = "grpc")]
use std::sync::Arc;

#[cfg(feature = "grpc")]
use futures_util::future::BoxFuture;

use super::info::MachineInfo;
#[cfg(feature = "grpc")]
use crate::node::apply::applied::Applied;
use crate::node::apply::applied::Summary;
use crate::node::apply::applied_index::AppliedIndex;
use crate::node::apply::sessions::SessionSummary;
use crate::node::apply::state_view::StateView;
#[cfg(feature = "grpc")]
use crate::node::apply::store_views::Opened;
use crate::state_machine::StateMachine;

/// A view of any state machine. It holds the whole [`Applied`], which the readers of a store share while one holds it.
#[cfg(feature = "grpc")]
pub(crate) struct AnyView(Arc<dyn Any + Send + Sync>);

#[cfg(feature = "grpc")]
impl AnyView {
    fn of<V: Send + Sync + 'static>(applied: Arc<Applied<V>>) -> Arc<Applied<Self>> {
        Arc::new(Applied {
            id: applied.id,
            time_us: applied.time_us,
            digest: applied.digest,
            state_digest: applied.state_digest,
            view: Arc::new(Self(applied)),
        })
    }

    pub(crate) fn typed<V: 'static>(&self) -> &V {
        &self.applied::<V>().view
    }

    fn applied<V: 'static>(&self) -> &Applied<V> {
        self.0.downcast_ref().expect("a node has one type of view")
    }
}

/// Any [`StateView`], which describes the methods of the same names.
pub(crate) trait DynView: Any + Send + Sync {
    fn machine(&self) -> &'static MachineInfo;
    fn reached(&self) -> &AppliedIndex;
    fn latest(&self) -> Option<Summary>;
    fn last_summary(&self) -> Summary;
    fn is_rebuilding(&self) -> bool;
    fn waiting(&self) -> usize;
    /// It waits for the applier.
    fn sessions(&self) -> SessionSummary;
    #[cfg(feature = "grpc")]
    fn applied_async(&self) -> BoxFuture<'_, Opened<Applied<AnyView>>>;
    #[cfg(feature = "grpc")]
    fn is_current(&self, view: &AnyView) -> bool;
    /// The number of records in a section of `view`.
    #[cfg(feature = "grpc")]
    fn count_section(&self, view: &AnyView, section: &str) -> u64;
    /// Closes the views that a closed store has left for readers.
    #[cfg(feature = "server")]
    fn release_store(&self, stays_readable: bool);
}

impl<S: StateMachine> DynView for StateView<S> {
    fn machine(&self) -> &'static MachineInfo {
        MachineInfo::of::<S>()
    }

    fn reached(&self) -> &AppliedIndex {
        &self.reached
    }

    fn latest(&self) -> Option<Summary> {
        StateView::latest(self)
    }

    fn last_summary(&self) -> Summary {
        StateView::last_summary(self)
    }

    fn is_rebuilding(&self) -> bool {
        StateView::is_rebuilding(self)
    }

    fn waiting(&self) -> usize {
        StateView::waiting(self)
    }

    fn sessions(&self) -> SessionSummary {
        let state = &self.current().state;
        state.sessions.summary(state.level)
    }

    #[cfg(feature = "grpc")]
    fn applied_async(&self) -> BoxFuture<'_, Opened<Applied<AnyView>>> {
        Box::pin(async { StateView::applied_async(self).await.map(AnyView::of) })
    }

    #[cfg(feature = "grpc")]
    fn is_current(&self, view: &AnyView) -> bool {
        StateView::is_current(self, view.applied())
    }

    #[cfg(feature = "grpc")]
    fn count_section(&self, view: &AnyView, section: &str) -> u64 {
        (S::INTERNALS.count_records)(view.typed(), section)
    }

    #[cfg(feature = "server")]
    fn release_store(&self, stays_readable: bool) {
        let mut current = self.current();
        current.state.untyped().release_store(stays_readable);
        // This also drops the view that was kept for an unfinished import.
        self.update(&current);
        drop(current);
        self.release();
    }
}
