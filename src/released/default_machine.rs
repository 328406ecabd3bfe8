//! The one name that the engine takes from its application, since released programs rely on it.

/// The state machine of a [`RaftNode`](crate::RaftNode) and its kin where a type names none.
pub(crate) type DefaultStateMachine = crate::router::RouterStateMachine;
