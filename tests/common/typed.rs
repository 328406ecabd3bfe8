//! The calls of a [`TypedClient`] on a shared [`Client`], for tests that use several types or none.

use conveyor_raft::client::{Client, ClientError, MachineWatcher, TypedClient};
use conveyor_raft::{ReadConsistency, RouterStateMachine, StateMachine, WatchOptions};
use serde::Serialize;
use serde::de::DeserializeOwned;

/// Queries and watches use only the version of their state machine, so any of version 1 will do.
type AtVersion1 = RouterStateMachine;

pub(crate) trait Typed {
    async fn propose_to<S: StateMachine>(&self, command: &S::Command) -> Result<S::Response, ClientError>;

    async fn propose_once_to<S: StateMachine>(&self, command: &S::Command) -> Result<S::Response, ClientError>;

    async fn typed_query<A: DeserializeOwned>(
        &self,
        query: &(impl Serialize + ?Sized),
        consistency: ReadConsistency,
    ) -> Result<(u64, A), ClientError>;

    fn watch_machine(&self, options: WatchOptions) -> MachineWatcher;
}

impl Typed for Client {
    async fn propose_to<S: StateMachine>(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        TypedClient::<S>::from(self.clone()).propose(command).await
    }

    async fn propose_once_to<S: StateMachine>(&self, command: &S::Command) -> Result<S::Response, ClientError> {
        TypedClient::<S>::from(self.clone()).propose_once(command).await
    }

    async fn typed_query<A: DeserializeOwned>(
        &self,
        query: &(impl Serialize + ?Sized),
        consistency: ReadConsistency,
    ) -> Result<(u64, A), ClientError> {
        TypedClient::<AtVersion1, _, A>::from(self.clone()).query(query, consistency).await
    }

    fn watch_machine(&self, options: WatchOptions) -> MachineWatcher {
        TypedClient::<AtVersion1>::from(self.clone()).watch(options)
    }
}
