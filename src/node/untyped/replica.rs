//! A replicated state that no node runs yet.

use std::sync::Arc;

use super::machine::DynMachine;
use super::view::DynView;
use crate::entry::EntryRef;
use crate::node::apply::applier::{Applier, NewApplier};
use crate::node::apply::replica_error::EntryError;
use crate::node::apply::replica_state::ReplicaState;
use crate::node::apply::state_view::StateView;
use crate::state_machine::{Changes, StateMachine, replaying};
use crate::types::{LogId, Micros};

pub(crate) type AnyReplica = Box<dyn DynReplica>;

/// The state of a new state machine, without sessions.
pub(crate) fn any_replica<S: StateMachine>(machine: S) -> AnyReplica {
    Box::new(ReplicaState::new(machine))
}

/// Any [`ReplicaState`].
pub(crate) trait DynReplica: Send + 'static {
    fn state(&mut self) -> &mut ReplicaState<dyn DynMachine>;

    /// Applies an entry whose proposer is gone. `before_us` is the log time of the previous one.
    fn replay(&mut self, entry: EntryRef<'_>, before_us: Micros) -> Result<(), EntryError>;

    /// Hands the state to a node. `applied` is the entry that it reflects, with the log time there.
    fn into_view(self: Box<Self>, applied: (LogId, Micros)) -> (Arc<dyn DynView>, NewApplier);
}

impl<S: StateMachine> DynReplica for ReplicaState<S> {
    fn state(&mut self) -> &mut ReplicaState<dyn DynMachine> {
        self
    }

    fn replay(&mut self, entry: EntryRef<'_>, before_us: Micros) -> Result<(), EntryError> {
        replaying(|| self.apply(entry, before_us, &mut Changes::disabled())).map(drop)
    }

    fn into_view(self: Box<Self>, applied: (LogId, Micros)) -> (Arc<dyn DynView>, NewApplier) {
        let view = Arc::new(StateView::new(*self, applied));
        (view, Applier::<S>::boxed)
    }
}
